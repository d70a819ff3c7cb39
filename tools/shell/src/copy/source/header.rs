//! Finds the delimiter and the header of a CSV file, by looking for the names of the table's columns.

use std::path::Path;

use helenus_client::terminal::{counted, errln};

use super::fields::{Fields, Meaning};
use super::input::Input;
use super::split::{Escaping, Flaw, Splitter};
use crate::copy::error::{CopyUsageError, InputError};
use crate::copy::format::{Format, TEXT_MARK};
use crate::copy::notes;
use crate::copy::options::CopyOptions;
use crate::copy::value::{Converter, has_decimal_comma, is_text};
use crate::error::ShellError;

const DELIMITERS: [u8; 4] = *b",;\t|";
/// The number of records in which the header is expected.
pub(in crate::copy) const SAMPLE_RECORDS: usize = 50;

/// How the records of a file are laid out.
pub(super) struct Layout {
    pub(super) splitter: Splitter,
    /// The meaning of each position, or `None` if it has no name, and must be empty.
    pub(super) columns: Vec<Option<Meaning>>,
    /// The line of the header, if there is one.
    pub(super) header: Vec<u8>,
    /// Whether [`TEXT_MARK`] may precede a field.
    pub(super) has_text_marks: bool,
    /// Whether the first records have a number with a decimal comma.
    pub(super) has_decimal_commas: bool,
    /// Whether all names of the header are in quotes.
    pub(super) has_quoted_header: bool,
    /// Whether the layout shows that neither cqlsh nor Helenus has written the file.
    pub(super) is_foreign: bool,
}

/// One of the first records of a file.
struct Line {
    /// Offsets in [`Input::bytes`].
    start: usize,
    end: usize,
    texts: Vec<String>,
    is_quoted: Vec<bool>,
    is_flawed: bool,
}

impl Line {
    fn is_all_quoted(&self) -> bool {
        !self.is_quoted.contains(&false)
    }
}

/// The first records of a file, split at one delimiter.
struct Sample {
    splitter: Splitter,
    lines: Vec<Line>,
    /// Whether an export with the same options and file name would have this delimiter.
    is_default: bool,
}

/// How well a line would do as the header, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    None,
    /// It has several of the names.
    Some,
    /// It has all the required names, and unknown ones.
    Required,
    Exact,
}

/// Finds the layout of `input`, and moves it past the header.
pub(super) fn find_layout(
    input: &mut Input<'_>,
    options: &CopyOptions,
    fields: &Fields,
) -> Result<Layout, ShellError> {
    let noted;
    let mut options = options;
    if input.has_notes {
        let is_noted = |delimiter: &u8| input.has_note(&notes::delimiter(*delimiter));
        let mut copy = options.clone();
        copy.delimiter.get_or_insert((0..128).find(is_noted).unwrap_or(b','));
        copy.header = Some(input.has_note(notes::HEADER));
        noted = copy;
        options = &noted;
    }
    let width = fields.positional.len();
    let mut samples: Vec<Sample> = delimiters(input, options)
        .map(|delimiter| Sample::read(input, options, delimiter, width))
        .collect();
    drop_samples_that_split_values(&mut samples, width);
    // `SKIPROWS` counts from the first line, or from the one after it with `HEADER = true`.
    let candidates = match (options.header, options.skip_rows) {
        (Some(false), _) | (None, 1..) => 0,
        (Some(true), 1..) => 1,
        (_, 0) => SAMPLE_RECORDS,
    };
    let is_expected = options.header == Some(true);
    let mut best = (Fit::None, 0, 0);
    for index in 0..candidates {
        for (number, sample) in samples.iter().enumerate() {
            let fit = sample.lines.get(index).map_or(Fit::None, |line| fit(line, fields));
            let may_be_header =
                || sample.may_have_header_at(index, fit) && !sample.is_row(index, options, fields);
            if fit > best.0 && (is_expected || may_be_header()) {
                best = (fit, number, index);
            }
        }
    }
    let (fit, number, index) = best;
    if fit == Fit::None || (fit == Fit::Some && index > 0 && fields.is_listed) {
        let number =
            (0..samples.len()).rev().max_by_key(|number| samples[*number].count_width(width));
        let sample = samples.swap_remove(number.unwrap_or(0));
        if let Some(other) = samples.iter().find(|other| other.rivals(&sample, fields)) {
            return Err(input.error(InputError::TwoDelimiters(other.splitter.delimiter)));
        }
        return sample.without_names(input, options, fields);
    }
    let sample = samples.swap_remove(number);
    if !is_expected && !sample.has_title_above(index) {
        return Err(input.error(InputError::LateHeader(index + 1)));
    }
    sample.with_header_at(index, input, options, fields)
}

/// Removes the readings that take the lines of a quoted value for records. A quote opens a value only
/// after the right delimiter, so the other readings do not notice it.
fn drop_samples_that_split_values(samples: &mut Vec<Sample>, width: usize) {
    let mut records = Vec::new();
    for sample in samples.iter() {
        let first_width = sample.lines.first().map_or(width, |first| first.texts.len());
        let is_whole = |line: &&Line| {
            let found = line.texts.len();
            !line.is_flawed && found > 1 && (found == width || found == first_width)
        };
        records.extend(sample.lines.iter().filter(is_whole).map(|line| line.start + 1..line.end));
    }
    let is_sound = |sample: &Sample| {
        !sample.lines.iter().any(|line| records.iter().any(|record| record.contains(&line.start)))
    };
    if samples.iter().any(is_sound) {
        samples.retain(is_sound);
    }
}

/// Returns the delimiters that the file may have, the likeliest first.
fn delimiters(input: &Input<'_>, options: &CopyOptions) -> impl Iterator<Item = u8> + use<> {
    let default = options.default_delimiter(Path::new(&input.name));
    let is_chosen = options.delimiter.is_some() || options.format == Format::Text;
    let only = if is_chosen { Some(default) } else { announced_delimiter(input.bytes()) };
    let others = DELIMITERS.into_iter().filter(move |other| only.is_none() && *other != default);
    [only.unwrap_or(default)].into_iter().chain(others)
}

/// Reads the line `sep=;`, which tells Excel the delimiter.
fn announced_delimiter(bytes: &[u8]) -> Option<u8> {
    match bytes.strip_prefix(b"sep=")? {
        [delimiter, b'\r' | b'\n', ..] if DELIMITERS.contains(delimiter) => Some(*delimiter),
        _ => None,
    }
}

/// Returns whether `name` is what pandas and R call the column of row numbers.
fn is_index(position: usize, name: &str) -> bool {
    position == 0 && matches!(name, "" | "Unnamed: 0")
}

fn resolve(fields: &Fields, position: usize, name: &str) -> Option<Meaning> {
    let unmarked = name.strip_prefix(TEXT_MARK);
    let meaning = fields.resolve(name).or_else(|| fields.resolve(unmarked?));
    meaning.or(is_index(position, name).then_some(Meaning::Skipped))
}

fn fit(line: &Line, fields: &Fields) -> Fit {
    let named = line.texts.iter().enumerate().filter(|(_, name)| !name.trim().is_empty());
    let meanings: Vec<_> = named.map(|(position, name)| resolve(fields, position, name)).collect();
    let known = meanings.iter().flatten().count();
    let has_field = |index: &usize| meanings.contains(&Some(Meaning::Field(*index)));
    let has_required = known > 0 && fields.required.iter().all(has_field);
    match (has_required, known) {
        (true, _) if known == meanings.len() => Fit::Exact,
        (true, 2..) => Fit::Required,
        (false, 2..) => Fit::Some,
        _ => Fit::None,
    }
}

/// Returns whether `line`, read as a row, has a valid value of another type than text.
fn has_typed_value(line: &Line, options: &CopyOptions, fields: &Fields) -> bool {
    let converter = Converter::new(&options.syntax);
    let is_value = |(text, meaning): (&String, &Meaning)| {
        let Meaning::Field(index) = meaning else { return false };
        let ty = &fields.all[*index].ty;
        !is_text(ty)
            && fields.resolve(text).is_none()
            && converter.convert(ty, text, &mut Vec::new()).is_ok()
    };
    line.texts.len() == fields.positional.len()
        && line.texts.iter().zip(&fields.positional).any(is_value)
}

/// Returns whether `line` has the width of a row, and the name of a column.
fn is_partly_header(line: &Line, fields: &Fields) -> bool {
    line.texts.len() == fields.positional.len()
        && line.texts.iter().any(|text| fields.resolve(text).is_some())
}

impl Sample {
    fn read(input: &Input<'_>, options: &CopyOptions, delimiter: u8, width: usize) -> Sample {
        let characters = [delimiter, options.quote, options.escape(), input.line_end];
        let mut splitter = Splitter::new(characters, &options.syntax.style.null);
        let escaping = Escaping::chosen_by(options).unwrap_or(Escaping::Standard);
        let bytes = input.bytes();
        let mut lines = Vec::new();
        let mut start = input.preamble_length(0);
        while lines.len() < SAMPLE_RECORDS && start < bytes.len() {
            splitter.read(escaping, &bytes[start..], true);
            let is_flawed = splitter.flaw.is_some();
            let has_escape = splitter.has_escape(&bytes[start..][..splitter.length]);
            let is_doubtful = is_flawed || has_escape && splitter.fields.len() != width;
            if is_doubtful && options.format == Format::Detected {
                splitter.read(Escaping::Escaped, &bytes[start..], true);
                if !is_flawed && (splitter.flaw.is_some() || splitter.fields.len() != width) {
                    splitter.read(escaping, &bytes[start..], true);
                }
            }
            if splitter.flaw == Some(Flaw::UnclosedQuote) {
                break;
            }
            let texts = splitter.texts().map(|text| String::from_utf8_lossy(text).into_owned());
            let end = start + splitter.length;
            let is_quoted = splitter.fields.iter().map(|field| field.is_quoted).collect();
            lines.push(Line {
                start,
                end,
                texts: texts.collect(),
                is_quoted,
                is_flawed: splitter.flaw.is_some(),
            });
            start = end + input.preamble_length(end);
        }
        let is_default = delimiter == options.default_delimiter(Path::new(&input.name));
        Sample { splitter, lines, is_default }
    }

    fn count_width(&self, width: usize) -> usize {
        self.lines.iter().filter(|line| line.texts.len() == width).count()
    }

    /// Returns whether all lines fit a table of text like this too, and the commas of the `chosen`
    /// reading look like a part of the text.
    fn rivals(&self, chosen: &Sample, fields: &Fields) -> bool {
        let is_prose = |line: &Line| line.texts.iter().skip(1).all(|text| text.starts_with(' '));
        chosen.splitter.delimiter == b','
            && fields.all[..fields.first_time_field].iter().all(|field| is_text(&field.ty))
            && fields.positional.len() > 1
            && self.lines.len() > 1
            && self.count_width(fields.positional.len()) == self.lines.len()
            && (self.splitter.delimiter == b'\t' || chosen.lines.iter().all(is_prose))
    }

    /// Returns whether a line that fits can be the header, although the command announces none. Rows
    /// may happen to contain some names, and a list of words may contain any one.
    fn may_have_header_at(&self, index: usize, fit: Fit) -> bool {
        match fit {
            Fit::None | Fit::Some => false,
            _ if index == 0 => true,
            Fit::Required => self.has_title_above(index),
            Fit::Exact => self.lines[index].texts.len() > 1,
        }
    }

    /// Returns whether the line at `index` is a row, although it has names of columns.
    fn is_row(&self, index: usize, options: &CopyOptions, fields: &Fields) -> bool {
        has_typed_value(&self.lines[index], options, fields) || self.is_marked_as_row(index, fields)
    }

    /// Returns whether the line at `index` has a name in quotes that nothing but its being a name
    /// explains. That is how an export marks a row that resembles a header.
    fn is_marked_as_row(&self, index: usize, fields: &Fields) -> bool {
        let line = &self.lines[index];
        let has_space = |text: &String| text.trim().contains(char::is_whitespace);
        let bare = line.texts.iter().zip(&line.is_quoted).filter(|(_, is_quoted)| !**is_quoted);
        let bare: Vec<_> = bare.map(|(text, _)| text).filter(|text| !text.is_empty()).collect();
        // Some writers quote every field that has a space.
        let may_quote_spaces = !bare.is_empty() && !bare.into_iter().any(has_space);
        let is_mark = |((text, is_quoted), meaning): ((&String, &bool), &Meaning)| {
            *is_quoted
                && matches!(meaning, Meaning::Field(index) if is_text(&fields.all[*index].ty))
                && !(may_quote_spaces && has_space(text))
                && fields.resolve(text).is_some()
        };
        let quotes_everything = match line.texts.len() {
            1 => self.lines.get(index + 1).is_some_and(Line::is_all_quoted),
            _ => line.is_all_quoted(),
        };
        !quotes_everything
            && line.texts.iter().zip(&line.is_quoted).zip(&fields.positional).any(is_mark)
    }

    /// Fails if the first line to import may be a header, although none has been found.
    fn check_first_row(
        &self,
        input: &Input<'_>,
        options: &CopyOptions,
        fields: &Fields,
    ) -> Result<(), ShellError> {
        let index = usize::try_from(options.skip_rows).unwrap_or(usize::MAX);
        let Some(line) = self.lines.get(index) else { return Ok(()) };
        if !is_partly_header(line, fields) || has_typed_value(line, options, fields) {
            return Ok(());
        }
        if self.is_marked_as_row(index, fields) {
            errln!(
                "{}: the quotes in its first line mark a row; if it is a header, specify HEADER = true",
                input.name
            );
            return Ok(());
        }
        let cause =
            if index == 0 { InputError::PartialHeader } else { InputError::HeaderAfterSkip };
        Err(input.error(cause))
    }

    /// Returns whether no line before the one at `index` looks like a row.
    fn has_title_above(&self, index: usize) -> bool {
        let width = self.lines[index].texts.len();
        self.lines[..index].iter().all(|line| {
            let values = line.texts.iter().filter(|text| !text.trim().is_empty()).count();
            line.texts.len() != width || values < 2 || values * 2 <= width
        })
    }

    /// Assigns the fields by their position.
    fn without_names(
        self,
        input: &mut Input<'_>,
        options: &CopyOptions,
        fields: &Fields,
    ) -> Result<Layout, ShellError> {
        let has_announcement = announced_delimiter(input.bytes()).is_some();
        if options.header == Some(true) && self.lines.len() > usize::from(has_announcement) {
            return self.with_header_at(has_announcement.into(), input, options, fields);
        }
        if has_announcement && options.skip_rows == 0 {
            input.consume(self.lines[0].end);
        } else if options.header == Some(true) && self.lines.is_empty() && !input.bytes().is_empty()
        {
            return Err(input.error(InputError::UnendedHeader));
        }
        if options.header.is_none() && !has_announcement {
            self.check_first_row(input, options, fields)?;
        }
        let mut columns: Vec<_> = fields.positional.iter().copied().map(Some).collect();
        let ends_with_delimiter = |line: &Line| {
            line.texts.len() == columns.len() + 1 && line.texts[columns.len()].is_empty()
        };
        let is_usual = self.lines.len() > 1 && self.lines.iter().all(ends_with_delimiter);
        if is_usual && !input.has_notes || input.has_note(notes::TRAILING_DELIMITER) {
            columns.push(None);
        }
        Ok(self.into_layout(columns, input, options, fields))
    }

    fn with_header_at(
        mut self,
        index: usize,
        input: &mut Input<'_>,
        options: &CopyOptions,
        fields: &Fields,
    ) -> Result<Layout, ShellError> {
        let line = self.lines.swap_remove(index);
        let names = &line.texts;
        let header = input.bytes()[line.start..line.end].to_vec();
        let columns = assign(&line, fields).map_err(|error| match header.trim_ascii_start() {
            [b'{' | b'[', ..] => input.error(InputError::Json),
            _ => CopyUsageError::InFile { name: input.name.clone(), cause: Box::new(error) }.into(),
        })?;
        let has_text = |line: &&Line| line.texts.iter().any(|text| !text.trim().is_empty());
        if let titles @ 1.. = self.lines[..index].iter().filter(has_text).count() {
            let lines = counted(titles as u64, "line", "lines");
            errln!("{}: skipped {lines} above the header", input.name);
        }
        let listed = fields.positional.iter().copied().map(Some);
        if fields.is_listed && columns.len() == listed.len() && listed.ne(columns.iter().copied()) {
            errln!("Warning: {}: the header's order applies, not that of the list", input.name);
        }
        input.consume(line.end);
        self.splitter.is_padded = names.len() > 1 && names[1..].iter().all(|n| n.starts_with(' '));
        let is_verbatim = |name: &String| fields.index_of(name).is_some();
        let is_foreign = index > 0 || !fields.is_listed && !names.iter().all(is_verbatim);
        let is_marked =
            |name: &String| name.starts_with(TEXT_MARK) && fields.resolve(name).is_none();
        let layout = self.into_layout(columns, input, options, fields);
        Ok(Layout {
            header,
            has_quoted_header: line.is_all_quoted(),
            has_text_marks: layout.has_text_marks || names.first().is_some_and(is_marked),
            is_foreign: layout.is_foreign || is_foreign,
            ..layout
        })
    }

    fn into_layout(
        self,
        columns: Vec<Option<Meaning>>,
        input: &Input<'_>,
        options: &CopyOptions,
        fields: &Fields,
    ) -> Layout {
        let is_foreign = !self.is_default
            || input.line_end != b'\n'
            // The rows that showed the escaping of the original may have been imported.
            || input.has_notes;
        let has_text_marks = options.format == Format::Spreadsheet;
        let is_comma_number = |(column, text): (&Option<Meaning>, &String)| {
            matches!(column, Some(Meaning::Field(index)) if fields.all[*index].ty.is_numeric())
                && has_decimal_comma(text.trim())
        };
        let has_decimal_commas =
            self.lines.iter().any(|line| columns.iter().zip(&line.texts).any(is_comma_number));
        Layout {
            splitter: self.splitter,
            columns,
            header: Vec::new(),
            has_text_marks,
            has_quoted_header: false,
            has_decimal_commas,
            is_foreign,
        }
    }
}

/// Returns the meaning of each position under the header `line`.
fn assign(line: &Line, fields: &Fields) -> Result<Vec<Option<Meaning>>, CopyUsageError> {
    let names = line.texts.iter().enumerate();
    let mut columns: Vec<_> =
        names.map(|(position, name)| resolve(fields, position, name)).collect();
    let is_present = |index: &&usize| columns.contains(&Some(Meaning::Field(**index)));
    if fields.is_listed && !fields.required.iter().all(|index| is_present(&index)) {
        // The list gives other names to the columns, in their order.
        let mut pairs = columns.iter().zip(&fields.positional).zip(&line.texts);
        let misplaced = pairs.find(|((named, listed), _)| {
            matches!(named, Some(meaning @ Meaning::Field(_)) if meaning != *listed)
        });
        return match misplaced {
            Some((_, name)) => Err(CopyUsageError::MisplacedName(name.clone())),
            None => Ok(fields.positional.iter().copied().map(Some).collect()),
        };
    }
    for (position, name) in line.texts.iter().enumerate() {
        match columns[position] {
            None if name.trim().is_empty() => {}
            None if fields.is_listed => columns[position] = Some(Meaning::Skipped),
            None => return Err(fields.unknown(name)),
            Some(field @ Meaning::Field(_)) if columns[..position].contains(&Some(field)) => {
                return Err(CopyUsageError::RepeatedName(name.clone()));
            }
            Some(_) => {}
        }
    }
    Ok(columns)
}
