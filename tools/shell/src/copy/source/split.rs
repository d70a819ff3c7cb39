//! Splits a record of delimited text into fields.
//!
//! `csv-core` reads standard CSV. It honors an escape character only inside quotes, whereas cqlsh and
//! PostgreSQL also write one outside, so those records are read here.

use std::ops::Range;

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};

use crate::copy::format::Format;
use crate::copy::options::CopyOptions;

/// If one reading of a record is right, another that is still open this far behind it is wrong.
const OVERRUN_BYTES: usize = 1 << 20;
/// More fields than any table has columns.
const FIELDS_MAX: usize = 1 << 20;
/// The letters that follow a backslash in the text format of PostgreSQL and MySQL, and what they stand for.
const CONTROL_ESCAPES: [(u8, u8); 8] = [
    (b'0', 0),
    (b'Z', 0x1a),
    (b'b', 0x8),
    (b't', b'\t'),
    (b'n', b'\n'),
    (b'v', 0xb),
    (b'f', 0xc),
    (b'r', b'\r'),
];

/// How a field contains quotes and delimiters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Escaping {
    /// In quotes, where a quote is doubled.
    Standard,
    /// After the escape character, as in cqlsh.
    Escaped,
    /// After a backslash, which also spells control characters. There are no quotes.
    Text,
}

impl Escaping {
    /// Returns the escaping that the options ask for, if any.
    pub(super) fn chosen_by(options: &CopyOptions) -> Option<Escaping> {
        match options.format {
            Format::Detected => None,
            Format::Text => Some(Escaping::Text),
            _ if options.escape() == options.quote => Some(Escaping::Standard),
            _ => Some(Escaping::Escaped),
        }
    }
}

/// Something that no writer of a dialect produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    /// An escape character before a letter that PostgreSQL escapes.
    ControlEscape,
    /// An escape character before another ordinary character.
    StrayEscape,
    TextAfterQuote,
    UnclosedQuote,
}

/// What a record says about the escaping of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// Its readings are the same, or all wrong.
    None,
    Only(Escaping),
    /// It has several readings.
    Ambiguous,
}

pub(super) struct SplitField {
    /// The contents in [`Splitter::all_text`].
    pub(super) range: Range<usize>,
    pub(super) is_quoted: bool,
    /// Whether it is the text of the option `NULL` before it is unescaped.
    pub(super) is_null_marker: bool,
}

/// Holds the fields of the last record that it has read.
pub(super) struct Splitter {
    pub(super) delimiter: u8,
    quote: u8,
    escape: u8,
    line_end: u8,
    null: Vec<u8>,
    /// Whether spaces around a field are not part of it.
    pub(super) is_padded: bool,
    parser: csv_core::Reader,
    /// The contents of the fields, followed by unused bytes.
    text: Vec<u8>,
    pub(super) fields: Vec<SplitField>,
    /// The size of the record, with its line end.
    pub(super) length: usize,
    pub(super) flaw: Option<Flaw>,
    has_doubled_quote: bool,
}

impl Splitter {
    pub(super) fn new([delimiter, quote, escape, line_end]: [u8; 4], null: &str) -> Splitter {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(delimiter).quote(quote).terminator(Terminator::Any(line_end));
        Splitter {
            delimiter,
            quote,
            escape,
            line_end,
            null: null.into(),
            is_padded: false,
            parser: builder.build(),
            text: vec![0; 4096],
            fields: Vec::new(),
            length: 0,
            flaw: None,
            has_doubled_quote: false,
        }
    }

    /// Returns a splitter with the same settings.
    pub(super) fn duplicate(&self) -> Splitter {
        let fresh = Splitter::new([self.delimiter, self.quote, self.escape, self.line_end], "");
        Splitter { null: self.null.clone(), is_padded: self.is_padded, ..fresh }
    }

    /// Returns the contents of all fields, one after another.
    pub(super) fn all_text(&self) -> &[u8] {
        &self.text[..self.fields.last().map_or(0, |field| field.range.end)]
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &[u8]> {
        self.fields.iter().map(|field| &self.text[field.range.clone()])
    }

    pub(super) fn is_all_quoted(&self) -> bool {
        self.fields.iter().all(|field| field.is_quoted)
    }

    pub(super) fn has_escape(&self, record: &[u8]) -> bool {
        memchr::memchr(self.escape, record).is_some()
    }

    /// Reads the record at the start of `bytes`. Returns `None` if it may continue after them, which
    /// it cannot if the input `is_complete`.
    pub(super) fn read(
        &mut self,
        escaping: Escaping,
        bytes: &[u8],
        is_complete: bool,
    ) -> Option<()> {
        self.fields.clear();
        self.flaw = None;
        self.has_doubled_quote = false;
        let length = match escaping {
            Escaping::Standard => self.read_standard(bytes),
            Escaping::Escaped | Escaping::Text => self.read_escaped(escaping, bytes),
        };
        if length.is_none() {
            self.flaw = Some(Flaw::UnclosedQuote);
        }
        self.length = length.unwrap_or(bytes.len());
        (length.is_some() || is_complete).then_some(())
    }

    /// Like [`Self::read`], for a file whose records have `width` fields, and whose escaping is not
    /// known. Leaves the standard reading, unless only the other is right.
    pub(super) fn examine(
        &mut self,
        bytes: &[u8],
        is_complete: bool,
        width: usize,
    ) -> Option<Evidence> {
        let has_ended = self.read(Escaping::Standard, bytes, is_complete).is_some();
        if !self.has_doubled_quote && !self.has_escape(&bytes[..self.length]) {
            return has_ended.then_some(Evidence::None);
        }
        let is_right = |this: &Self| this.flaw.is_none() && this.fields.len() == width;
        let standard_length = is_right(self).then_some(self.length);
        // cqlsh writes a quote outside quotes, after a backslash. A standard writer does not.
        let is_bare =
            |(field, text): (&SplitField, &[u8])| !field.is_quoted && text.contains(&self.quote);
        let has_bare_quote = self.fields.iter().zip(self.texts()).any(is_bare);
        let has_other_ended = self.read(Escaping::Escaped, bytes, is_complete).is_some();
        let escaped_length = is_right(self).then_some(self.length);
        let right_length = standard_length.or(escaped_length);
        let is_settled = right_length.is_some_and(|length| length + OVERRUN_BYTES < bytes.len());
        if !(has_ended && has_other_ended || is_settled) {
            return None;
        }
        let may_be_text = self.flaw == Some(Flaw::ControlEscape)
            && (self.delimiter == b'\t' || self.null == b"\\N");
        let count_escapes = |bytes| memchr::memchr_iter(self.escape, bytes).count();
        let markers = self.fields.iter().filter(|field| field.is_null_marker).count();
        let escapes_only_markers =
            count_escapes(&bytes[..self.length]) == markers * count_escapes(&self.null);
        let evidence = match (standard_length, escaped_length) {
            (None, Some(_)) => return Some(Evidence::Only(Escaping::Escaped)),
            (Some(_), Some(_)) if has_bare_quote => return Some(Evidence::Only(Escaping::Escaped)),
            (Some(_), Some(_)) if escapes_only_markers => Evidence::None,
            (Some(_), Some(_)) => Evidence::Ambiguous,
            (Some(_), None) if may_be_text => Evidence::Ambiguous,
            (Some(_), None) => Evidence::Only(Escaping::Standard),
            (None, None) => Evidence::None,
        };
        self.read(Escaping::Standard, bytes, true);
        Some(evidence)
    }

    fn push_field(&mut self, field: SplitField) {
        if self.fields.len() < FIELDS_MAX {
            self.fields.push(field);
        }
    }

    /// Makes room for more text of a record that is within `bytes`.
    fn grow(&mut self, bytes: &[u8]) {
        let length = self.text.len();
        // A record of this size is likely to take all the bytes.
        let wanted = if length >= OVERRUN_BYTES { bytes.len() } else { 2 * length };
        let wanted = wanted.max(length + 1);
        self.text.reserve_exact(wanted - length);
        self.text.resize(wanted, 0);
    }

    /// Returns the length of the record, if it ends.
    fn read_standard(&mut self, bytes: &[u8]) -> Option<usize> {
        // The parser would skip a blank line, which `SKIPROWS` counts.
        if bytes.first() == Some(&self.line_end) {
            return Some(1);
        }
        self.parser.reset();
        let (mut offset, mut written) = (0, 0);
        loop {
            if self.is_padded && offset > 0 {
                offset += bytes[offset..].iter().take_while(|byte| **byte == b' ').count();
            }
            let (raw_start, text_start) = (offset, written);
            let is_last = loop {
                let rest = bytes.get(offset..).filter(|rest| !rest.is_empty())?;
                let (result, read, wrote) = self.parser.read_field(rest, &mut self.text[written..]);
                offset += read;
                written += wrote;
                match result {
                    ReadFieldResult::Field { record_end } => break record_end,
                    ReadFieldResult::OutputFull => self.grow(bytes),
                    ReadFieldResult::InputEmpty | ReadFieldResult::End => return None,
                }
            };
            let raw = &bytes[raw_start..offset - 1];
            let excess = self.excess_length(raw, is_last).min(written - text_start);
            let raw = &raw[..raw.len() - excess];
            written -= excess;
            let is_quoted = raw.first() == Some(&self.quote);
            if is_quoted {
                let text = &self.text[text_start..written];
                let quotes = memchr::memchr_iter(self.quote, text).count();
                self.has_doubled_quote |= quotes > 0;
                if raw.len() != text.len() + quotes + 2 || raw.last() != Some(&self.quote) {
                    self.flaw = Some(Flaw::TextAfterQuote);
                }
            }
            let is_null_marker = raw == self.null;
            self.push_field(SplitField { range: text_start..written, is_quoted, is_null_marker });
            if is_last {
                return Some(offset);
            }
        }
    }

    /// Returns the number of carriage returns and padding spaces at the end of a field.
    fn excess_length(&self, raw: &[u8], is_last: bool) -> usize {
        let is_excess = |byte: &&u8| is_last && **byte == b'\r' || self.is_padded && **byte == b' ';
        raw.iter().rev().take_while(is_excess).count()
    }

    /// Returns the length of the record, if it ends.
    fn read_escaped(&mut self, escaping: Escaping, bytes: &[u8]) -> Option<usize> {
        let (mut offset, mut written) = (0, 0);
        loop {
            if self.is_padded && offset > 0 {
                offset += bytes[offset..].iter().take_while(|byte| **byte == b' ').count();
            }
            let (raw_start, text_start) = (offset, written);
            let is_quoted = escaping == Escaping::Escaped && *bytes.get(offset)? == self.quote;
            offset += usize::from(is_quoted);
            let mut is_open = is_quoted;
            // The offset after the last byte that was quoted or escaped.
            let mut literal_end = offset;
            let mut quoted_end = offset;
            let mut flaw = None;
            let terminator = loop {
                let mut byte = *bytes.get(offset)?;
                offset += 1;
                if byte == self.escape {
                    let escaped;
                    (byte, escaped) = self.unescape(escaping, *bytes.get(offset)?);
                    flaw = flaw.max(escaped);
                    offset += 1;
                    literal_end = offset;
                } else if is_open && byte == self.quote {
                    is_open = false;
                    (literal_end, quoted_end) = (offset, offset);
                    continue;
                } else if !is_open && (byte == self.delimiter || byte == self.line_end) {
                    break byte;
                }
                if written == self.text.len() {
                    self.grow(bytes);
                }
                self.text[written] = byte;
                written += 1;
            };
            let is_last = terminator == self.line_end;
            let excess = self.excess_length(&bytes[literal_end..offset - 1], is_last);
            let raw = &bytes[raw_start..offset - 1 - excess];
            written -= excess;
            if is_quoted && raw_start + raw.len() != quoted_end {
                flaw = Some(Flaw::TextAfterQuote);
            }
            let is_null_marker = raw == self.null;
            self.flaw = self.flaw.max(flaw.filter(|_| !is_null_marker));
            self.push_field(SplitField { range: text_start..written, is_quoted, is_null_marker });
            if is_last {
                return Some(offset);
            }
        }
    }

    /// Returns what `byte` stands for after the escape character.
    fn unescape(&self, escaping: Escaping, byte: u8) -> (u8, Option<Flaw>) {
        if [self.delimiter, self.quote, self.escape, b'\n', b'\r'].contains(&byte) {
            return (byte, None);
        }
        match CONTROL_ESCAPES.iter().find(|(letter, _)| *letter == byte) {
            Some((_, control)) if escaping == Escaping::Text => (*control, None),
            Some(_) => (byte, Some(Flaw::ControlEscape)),
            None if byte == b'N' => (byte, Some(Flaw::ControlEscape)),
            None => (byte, Some(Flaw::StrayEscape)),
        }
    }
}
