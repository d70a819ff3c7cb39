//! Splits a record of delimited text into fields.
//!
//! `csv-core` reads standard CSV. It honors an escape character only inside quotes, whereas cqlsh and
//! PostgreSQL also write one outside, so those records are read here.

use std::hash::{BuildHasher, Hash, Hasher};
use std::ops::Range;

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};
use foldhash::quality::FixedState;

use crate::copy::format::Format;
use crate::copy::options::CopyOptions;
use crate::copy::value::Program;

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
    /// After the escape character, which is an ordinary character outside quotes, as in DSBulk.
    EscapedInQuotes,
    /// After a backslash, which also spells control characters. There are no quotes.
    Text,
}

impl Escaping {
    /// Those that a file's content can show.
    pub(super) const DETECTED: [Escaping; 3] =
        [Escaping::Standard, Escaping::Escaped, Escaping::EscapedInQuotes];

    /// Returns the escaping that the options ask for, if any.
    pub(super) fn chosen_by(options: &CopyOptions) -> Option<Escaping> {
        match options.format {
            Format::Detected => None,
            Format::Text => Some(Escaping::Text),
            _ if options.escape() == options.quote => Some(Escaping::Standard),
            _ if options.syntax.program == Some(Program::Dsbulk) => Some(Escaping::EscapedInQuotes),
            _ => Some(Escaping::Escaped),
        }
    }
}

/// Something that no writer of a dialect produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    /// An escape character before a letter that PostgreSQL escapes.
    ControlEscape,
    /// An escape character before another ordinary character, or a quote that lacks one.
    StrayEscape,
    TextAfterQuote,
    UnclosedQuote,
}

/// How many meanings a record has under the escapings that its file may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readings {
    AtMostOne,
    Several,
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
    /// The escaping with which the record was read.
    pub(super) escaping: Escaping,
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
            escaping: Escaping::Standard,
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
        self.escaping = escaping;
        self.has_doubled_quote = false;
        let length = match escaping {
            Escaping::Standard => self.read_standard(bytes),
            _ => self.read_escaped(escaping, bytes),
        };
        if length.is_none() {
            self.flaw = Some(Flaw::UnclosedQuote);
        }
        self.length = length.unwrap_or(bytes.len());
        (length.is_some() || is_complete).then_some(())
    }

    /// Like [`Self::read`], for a file whose records have `width` fields, and whose escaping is one of
    /// the `candidates`. If the record is valid in some of them, removes the others.
    pub(super) fn examine(
        &mut self,
        candidates: &mut Vec<Escaping>,
        bytes: &[u8],
        is_complete: bool,
        width: usize,
    ) -> Option<Readings> {
        let mut have_all_ended = self.read(candidates[0], bytes, is_complete).is_some();
        if !self.has_doubled_quote && !self.has_escape(&bytes[..self.length]) {
            return have_all_ended.then_some(Readings::AtMostOne);
        }
        let mut valid = Vec::new();
        let (mut is_settled, mut has_bare_quote, mut may_be_text) = (false, false, false);
        for &escaping in candidates.iter() {
            if escaping != self.escaping {
                have_all_ended &= self.read(escaping, bytes, is_complete).is_some();
            }
            if self.flaw.is_none() && self.fields.len() == width {
                valid.push((escaping, self.hash_values()));
                is_settled |= self.length + OVERRUN_BYTES < bytes.len();
                has_bare_quote |= escaping == Escaping::Standard && self.has_bare_quote();
            }
            may_be_text |= escaping == Escaping::Escaped
                && self.flaw == Some(Flaw::ControlEscape)
                && (self.delimiter == b'\t' || self.null == b"\\N");
        }
        if !have_all_ended && !is_settled {
            return None;
        }
        // cqlsh writes a quote outside quotes, after a backslash. A standard writer does not.
        if has_bare_quote && valid.iter().any(|(escaping, _)| *escaping == Escaping::Escaped) {
            valid.retain(|(escaping, _)| *escaping == Escaping::Escaped);
        }
        let Some(&(first, first_hash)) = valid.first() else {
            self.read(candidates[0], bytes, true);
            return Some(Readings::AtMostOne);
        };
        self.read(first, bytes, true);
        if may_be_text {
            return Some(Readings::Several);
        }
        candidates.retain(|candidate| valid.iter().any(|(escaping, _)| escaping == candidate));
        let are_equal = valid.iter().all(|(_, hash)| *hash == first_hash);
        Some(if are_equal { Readings::AtMostOne } else { Readings::Several })
    }

    fn hash_values(&self) -> u64 {
        let mut hasher = FixedState::default().build_hasher();
        for (field, text) in self.fields.iter().zip(self.texts()) {
            (!field.is_null_marker).then_some(text).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn has_bare_quote(&self) -> bool {
        let mut fields = self.fields.iter().zip(self.texts());
        fields.any(|(field, text)| !field.is_quoted && text.contains(&self.quote))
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
            let is_quoted = escaping != Escaping::Text && *bytes.get(offset)? == self.quote;
            offset += usize::from(is_quoted);
            let mut is_open = is_quoted;
            let has_escapes = is_quoted || escaping != Escaping::EscapedInQuotes;
            // The offset after the last byte that was quoted or escaped.
            let mut literal_end = offset;
            let mut quoted_end = offset;
            let mut flaw = None;
            let terminator = loop {
                let mut byte = *bytes.get(offset)?;
                offset += 1;
                if byte == self.escape && has_escapes {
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
                } else if !has_escapes && byte == self.quote {
                    flaw = Some(Flaw::StrayEscape);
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
