//! The records of a CSV file.
//!
//! Unless the options choose, the records show how the file escapes its quotes: each rules out the
//! escapings in which it is invalid.

use helenus_client::terminal::errln;

use super::fields::{Fields, Meaning};
use super::files::InputFile;
use super::header::{Layout, find_layout};
use super::input::Input;
use super::split::{Escaping, Flaw, Readings, SplitField, Splitter};
use super::{Origin, Row, Source};
use crate::copy::format::{Format, TEXT_MARK};
use crate::copy::notes;
use crate::copy::options::CopyOptions;
use crate::copy::row_error::RowError;
use crate::copy::value::{Converter, Program, is_text};
use crate::error::ShellError;

/// How far ahead the escaping is sought in a pipe, which can be read only once.
const LOOKAHEAD_BYTES: usize = 8 << 20;

pub(super) struct CsvSource<'a> {
    input: Input<'a>,
    file: Option<&'a InputFile>,
    options: &'a CopyOptions,
    fields: &'a Fields,
    layout: Layout,
    /// The escapings that the file may have.
    candidates: Vec<Escaping>,
    has_looked_ahead: bool,
    /// Whether the file is taken as cqlsh's only because nothing shows otherwise.
    is_assumed: bool,
    /// Whether the current record has several readings.
    is_ambiguous: bool,
    /// Whether all fields are text, so that the header could be a row.
    has_only_text: bool,
}

impl<'a> CsvSource<'a> {
    pub(super) fn open(
        mut input: Input<'a>,
        file: Option<&'a InputFile>,
        options: &'a CopyOptions,
        fields: &'a Fields,
    ) -> Result<Self, ShellError> {
        let mut layout = find_layout(&mut input, options, fields)?;
        layout.splitter.length = 0;
        let escaping =
            Escaping::chosen_by(options).or(layout.has_text_marks.then_some(Escaping::Standard));
        let candidates = escaping.map_or(Escaping::DETECTED.into(), |chosen| vec![chosen]);
        let is_other_type = |column: &Option<Meaning>| match column {
            Some(Meaning::Field(index)) => !is_text(&fields.all[*index].ty),
            _ => false,
        };
        let has_only_text = !layout.columns.iter().any(is_other_type);
        Ok(CsvSource {
            input,
            file,
            options,
            fields,
            layout,
            candidates,
            has_looked_ahead: false,
            is_assumed: false,
            is_ambiguous: false,
            has_only_text,
        })
    }

    /// Narrows the candidates by the records that have not been read yet.
    fn look_ahead(&mut self) -> Result<(), ShellError> {
        self.has_looked_ahead = true;
        let mut splitter = self.layout.splitter.duplicate();
        let width = self.layout.columns.len();
        match self.file.filter(|file| file.can_reopen()) {
            Some(file) => {
                let mut again = Input::from_file(file, self.options)?;
                narrow(&mut self.candidates, &mut again, &mut splitter, width);
            }
            None => {
                while self.input.bytes().len() < LOOKAHEAD_BYTES && !self.input.is_complete {
                    self.input.fill()?;
                }
                let mut bytes = self.input.bytes();
                if !self.input.is_complete {
                    bytes = &bytes[..memchr::memrchr(self.input.line_end, bytes).unwrap_or(0)];
                }
                let mut decoded = self.options.clone();
                decoded.encoding = None;
                if let Ok(mut rest) = Input::new(String::new(), bytes, &decoded) {
                    narrow(&mut self.candidates, &mut rest, &mut splitter, width);
                }
            }
        }
        self.is_assumed = self.candidates.len() > 1
            && self.candidates.contains(&Escaping::Escaped)
            && !self.layout.is_foreign;
        if self.is_assumed {
            self.candidates = vec![Escaping::Escaped];
            errln!(
                "{}: a pair of backslashes is read as one, as in cqlsh; for other CSV, specify \
                 FORMAT = 'RFC4180' or its SOURCE",
                self.input.name
            );
        }
        Ok(())
    }

    fn check_structure(&self) -> Result<(), RowError> {
        let Layout { splitter, columns, .. } = &self.layout;
        match splitter.flaw {
            Some(_) if self.record().1.starts_with(b"{\"") => return Err(RowError::JsonAsCsv),
            Some(Flaw::UnclosedQuote) => {
                let lines = memchr::memchr_iter(self.input.line_end, self.record().1).count();
                return Err(RowError::UnclosedQuote(lines as u64));
            }
            Some(Flaw::TextAfterQuote) => return Err(RowError::TextAfterQuote),
            Some(Flaw::ControlEscape | Flaw::StrayEscape) => return Err(RowError::InvalidEscape),
            None if self.is_ambiguous => return Err(RowError::Backslash),
            None => {}
        }
        let found = splitter.fields.len();
        // A row need not have the unnamed columns at the end.
        if columns.get(found..).is_some_and(|missing| missing.iter().all(Option::is_none)) {
            return Ok(());
        }
        let (_, record) = self.record();
        let is_other_delimiter = |byte: &u8| b",;\t|".contains(byte) && *byte != splitter.delimiter;
        let advice = match record.trim_ascii() {
            [b'{' | b'[', .., b'}' | b']' | b','] | [b'{' | b'['] => {
                "; for JSON, specify FORMAT = 'JSON'"
            }
            line if line.contains(&b'\r') => "; the file may have mixed line ends",
            line if found == 1 && line.iter().any(is_other_delimiter) => "; check the DELIMITER",
            _ if found > columns.len() => "; put values that contain the delimiter in quotes",
            _ if self.layout.header.is_empty() => {
                "; list the file's columns after the table's name, with HEADER = true if it has one"
            }
            _ => "",
        };
        Err(RowError::FieldCount { expected: columns.len(), found, advice })
    }

    /// Returns whether the record has no values, like the rows that a spreadsheet leaves at its end.
    fn is_blank(&self) -> bool {
        let Layout { splitter, columns, .. } = &self.layout;
        let is_blank = match splitter.fields.len() {
            1 if columns.len() > 1 => splitter.all_text().trim_ascii().is_empty(),
            _ => splitter.all_text().is_empty(),
        };
        // One empty field may be an empty key of a view, or a part of a composite one.
        let may_be_key = |field: &SplitField| field.is_quoted && !self.layout.is_foreign;
        is_blank && splitter.flaw.is_none() && !splitter.fields.iter().any(may_be_key)
    }

    fn converter(&self) -> Converter<'a> {
        let mut converter = Converter::new(&self.options.syntax);
        converter.has_decimal_commas = self.layout.has_decimal_commas;
        if self.layout.splitter.escaping == Escaping::Escaped {
            converter.program.get_or_insert(Program::Helenus);
        }
        converter
    }

    /// Returns whether the file's writer quotes every field, numbers included, and so also a null.
    fn quotes_nulls(&self) -> bool {
        let Layout { splitter, has_quoted_header, has_text_marks, .. } = &self.layout;
        *has_quoted_header
            && splitter.is_all_quoted()
            && !has_text_marks
            && !self.has_only_text
            && matches!(self.options.syntax.program, None | Some(Program::Pandas))
    }
}

fn narrow(
    candidates: &mut Vec<Escaping>,
    input: &mut Input<'_>,
    splitter: &mut Splitter,
    width: usize,
) {
    while candidates.len() > 1 {
        let examined = input
            .parse(|bytes, is_complete| splitter.examine(candidates, bytes, is_complete, width));
        // The import reports an error when it gets there.
        let Ok(Some(_)) = examined else { return };
        input.consume(splitter.length);
    }
}

/// Returns whether a field that was read as `text` by cqlsh's rules may be a name such as `\\host`.
fn may_be_host(field: &SplitField, text: &str) -> bool {
    let name = text.strip_prefix('\\').filter(|_| !field.is_quoted);
    name.is_some_and(|name| name.starts_with(char::is_alphanumeric))
}

impl Source for CsvSource<'_> {
    fn origin(&self) -> Origin {
        let Layout { splitter, columns, header, .. } = &self.layout;
        let mut preamble = Vec::new();
        if splitter.delimiter != b',' {
            preamble.extend(notes::line(&notes::delimiter(splitter.delimiter)));
        }
        if !header.is_empty() {
            preamble.extend(notes::line(notes::HEADER));
            let length = header.iter().rposition(|byte| !b"\r\n".contains(byte));
            preamble.extend(&header[..length.map_or(0, |last| last + 1)]);
            preamble.push(b'\n');
        } else if columns.last() == Some(&None) {
            preamble.extend(notes::line(notes::TRAILING_DELIMITER));
        }
        Origin { name: self.input.name.clone(), preamble, binary_columns: None }
    }

    fn fields(&self) -> Vec<usize> {
        let mut indexes = Vec::new();
        for column in &self.layout.columns {
            if let Some(Meaning::Field(index)) = column {
                indexes.push(*index);
            }
        }
        indexes
    }

    fn advance(&mut self) -> Result<bool, ShellError> {
        let width = self.layout.columns.len();
        let splitter = &mut self.layout.splitter;
        self.input.consume(std::mem::take(&mut splitter.length));
        self.is_ambiguous = false;
        if let [escaping] = self.candidates[..] {
            let read =
                self.input.parse(|bytes, is_complete| splitter.read(escaping, bytes, is_complete));
            return Ok(read?.is_some());
        }
        let candidates = &mut self.candidates;
        let readings = self
            .input
            .parse(|bytes, is_complete| splitter.examine(candidates, bytes, is_complete, width))?;
        self.is_ambiguous = readings == Some(Readings::Several);
        if self.is_ambiguous && !self.has_looked_ahead {
            self.look_ahead()?;
            self.layout.splitter.length = 0;
            return self.advance();
        }
        Ok(readings.is_some())
    }

    fn record(&self) -> (u64, &[u8]) {
        (self.input.line, &self.input.bytes()[..self.layout.splitter.length])
    }

    fn convert(&mut self, row: &mut Row) -> Result<bool, RowError> {
        let Layout { splitter, columns, header, has_text_marks, .. } = &self.layout;
        if self.is_blank() {
            return Ok(false);
        }
        // Files may have been concatenated.
        if self.record().1 == header && columns.len() > 1 {
            return if self.has_only_text { Err(RowError::RepeatedHeader) } else { Ok(false) };
        }
        self.check_structure()?;
        let all_text = self.input.text(splitter.all_text())?;
        let converter = self.converter();
        let null = self.options.syntax.style.null.as_str();
        let is_escaped = splitter.escaping == Escaping::Escaped;
        let quotes_nulls = self.quotes_nulls();
        let is_detected = self.options.format == Format::Detected && !has_text_marks;
        for (position, (split, column)) in splitter.fields.iter().zip(columns).enumerate() {
            let text = all_text.get(split.range.clone()).ok_or(RowError::Encoding("UTF-8"))?;
            let index = match column {
                Some(Meaning::Field(index)) => *index,
                None if !text.trim().is_empty() => {
                    return Err(RowError::UnnamedField(position + 1));
                }
                Some(Meaning::Skipped) | None => continue,
            };
            // An export escapes the special characters of the marker.
            let may_be_null = if split.is_quoted {
                quotes_nulls && !self.fields.keys.contains(&index)
            } else {
                is_escaped
            };
            if split.is_null_marker || (may_be_null && text == null) {
                row.set(index, None);
                continue;
            }
            if text == "\\N" && !split.is_quoted && !is_escaped && is_detected {
                return Err(RowError::NullMarker);
            }
            if self.is_assumed && may_be_host(split, text) {
                return Err(RowError::Backslash);
            }
            let field = &self.fields.all[index];
            let text = text.strip_prefix(TEXT_MARK).filter(|_| *has_text_marks).unwrap_or(text);
            match row.write(index, |out| converter.convert(&field.ty, text, out)) {
                Ok(()) => {}
                // Some writers quote every field, or pad it. A blank has no other meaning.
                Err(_) if [null, ""].contains(&text.trim()) => row.set(index, None),
                Err(cause) => return Err(RowError::Field { column: field.name.clone(), cause }),
            }
        }
        Ok(true)
    }

    fn bytes_read(&self) -> u64 {
        self.input.bytes_read.get()
    }
}
