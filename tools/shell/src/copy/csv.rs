//! CSV reader and writer.
//!
//! Fields are quoted only where necessary. Text that equals the null marker is also quoted, which
//! distinguishes it from null.
//!
//! A byte order mark before a record is not part of it, since files may have been concatenated.
//! Text that starts with that character is quoted.
//!
//! The `csv` crates cannot read this dialect: they honor the escape character only inside quotes,
//! while cqlsh also writes it in unquoted fields.

use cql_lite::types::CqlType;
use helenus_config::text::{BYTE_ORDER_MARK, strip_byte_order_mark};

use crate::print::value::ValueStyle;

/// The delimiter, quote and escape characters of a CSV file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialect {
    /// Separates fields.
    pub(crate) delimiter: u8,
    /// Encloses fields.
    pub(crate) quote: u8,
    /// Escapes a quote or itself within a field.
    pub(crate) escape: u8,
    /// Ends a written record. The reader accepts both LF and CRLF.
    pub(crate) line_ending: &'static str,
}

impl Default for Dialect {
    /// The spreadsheet convention: quotes within fields are doubled.
    fn default() -> Self {
        Dialect { delimiter: b',', quote: b'"', escape: b'"', line_ending: "\n" }
    }
}

/// A parsed field.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Field {
    /// The contents, unquoted and unescaped.
    pub(crate) text: Vec<u8>,
    /// Whether the field was quoted. A quoted field is never null.
    pub(crate) quoted: bool,
    /// Whether the input ended before the closing quote.
    pub(crate) is_unterminated: bool,
    /// Whether the field has something that a writer of this dialect does not produce: text after
    /// the closing quote, or an escape character before an ordinary one.
    pub(crate) is_irregular: bool,
}

/// The scanner's state within a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ScanState {
    /// At the start of a record.
    #[default]
    RecordStart,
    /// After this many bytes of an incomplete byte order mark.
    ByteOrderMark(usize),
    /// At the start of a field, the only position where a quote opens a quoted field.
    Start,
    /// In an unquoted field.
    Unquoted,
    /// In a quoted field.
    Quoted,
    /// After a closing quote, or after the first of a doubled quote.
    AfterQuote,
    /// After an escape character.
    Escaped { in_quotes: bool },
}

impl Dialect {
    /// Appends a record of text fields.
    pub(crate) fn write_record<'a>(&self, out: &mut String, texts: impl Iterator<Item = &'a str>) {
        for (index, text) in texts.enumerate() {
            if index > 0 {
                out.push(char::from(self.delimiter));
            }
            let start = out.len();
            out.push_str(text);
            self.quote_if_needed(out, start, false);
        }
        out.push_str(self.line_ending);
    }

    /// Appends a row.
    pub(crate) fn write_row<'a>(
        &self,
        out: &mut String,
        cells: impl Iterator<Item = (&'a CqlType, Option<&'a [u8]>)>,
        style: &ValueStyle,
    ) {
        for (index, (ty, bytes)) in cells.enumerate() {
            if index > 0 {
                out.push(char::from(self.delimiter));
            }
            let start = out.len();
            if bytes.is_none() {
                self.write_null(out, &style.null);
                continue;
            }
            style.print(out, ty, bytes);
            let looks_null = out.get(start..) == Some(style.null.as_str());
            self.quote_if_needed(out, start, looks_null);
        }
        out.push_str(self.line_ending);
    }

    /// Returns whether `byte` needs quoting or escaping.
    fn is_special(&self, byte: u8) -> bool {
        [self.delimiter, self.quote, self.escape, b'\n', b'\r'].contains(&byte)
    }

    /// Appends the null marker, escaped but not quoted: in quotes it would be read back as text.
    fn write_null(&self, out: &mut String, null: &str) {
        for character in null.chars() {
            if u8::try_from(character).is_ok_and(|byte| self.is_special(byte)) {
                out.push(char::from(self.escape));
            }
            out.push(character);
        }
    }

    /// Returns whether `null` round-trips as the null marker. If the escape character is the quote
    /// character, special characters cannot be escaped outside quotes.
    pub(crate) fn can_write_null(&self, null: &str) -> bool {
        self.escape != self.quote || !null.bytes().any(|byte| self.is_special(byte))
    }

    /// Quotes the field that begins at `start` if it has special characters or `force` is set.
    fn quote_if_needed(&self, out: &mut String, start: usize, force: bool) {
        let field = out.as_bytes().get(start..).unwrap_or_default();
        let has_mark = field.starts_with(BYTE_ORDER_MARK.as_bytes());
        if !force && !has_mark && !field.iter().any(|byte| self.is_special(*byte)) {
            return;
        }
        let field = out.split_off(start);
        out.push(char::from(self.quote));
        for character in field.chars() {
            if u8::try_from(character).is_ok_and(|byte| byte == self.quote || byte == self.escape) {
                out.push(char::from(self.escape));
            }
            out.push(character);
        }
        out.push(char::from(self.quote));
    }

    /// Advances `state` by one byte and returns `true` if that byte ends a record.
    pub(crate) fn ends_record(&self, state: &mut ScanState, byte: u8) -> bool {
        let escapes = byte == self.escape && self.escape != self.quote;
        let mark = BYTE_ORDER_MARK.as_bytes();
        *state = match *state {
            ScanState::RecordStart if mark.first() == Some(&byte) => ScanState::ByteOrderMark(1),
            ScanState::ByteOrderMark(1) if mark.get(1) == Some(&byte) => {
                ScanState::ByteOrderMark(2)
            }
            ScanState::ByteOrderMark(2) if mark.get(2) == Some(&byte) => ScanState::Start,
            ScanState::Escaped { in_quotes: true } => ScanState::Quoted,
            ScanState::Escaped { in_quotes: false } => ScanState::Unquoted,
            ScanState::Quoted if escapes => ScanState::Escaped { in_quotes: true },
            ScanState::Quoted if byte == self.quote => ScanState::AfterQuote,
            ScanState::Quoted => ScanState::Quoted,
            _ if escapes => ScanState::Escaped { in_quotes: false },
            ScanState::RecordStart | ScanState::Start if byte == self.quote => ScanState::Quoted,
            ScanState::AfterQuote if byte == self.quote && self.escape == self.quote => {
                ScanState::Quoted
            }
            _ if byte == self.delimiter => ScanState::Start,
            _ if byte == b'\n' => ScanState::RecordStart,
            _ => ScanState::Unquoted,
        };
        *state == ScanState::RecordStart
    }

    /// Parses the first record in `bytes` into `fields`, whose buffers are reused across calls.
    /// Returns the record's length, including the line terminator, and its number of fields.
    pub(crate) fn read(&self, bytes: &[u8], fields: &mut Vec<Field>) -> (usize, usize) {
        let mut count = 0;
        let mut offset = bytes.len() - strip_byte_order_mark(bytes).len();
        loop {
            if fields.len() == count {
                fields.push(Field::default());
            }
            let Some(field) = fields.get_mut(count) else { return (offset, count) };
            field.text.clear();
            field.quoted = false;
            field.is_unterminated = false;
            field.is_irregular = false;
            count += 1;
            let (end, record_ended) = self.read_field(bytes, offset, field);
            offset = end;
            if record_ended {
                return (offset, count);
            }
        }
    }

    /// Parses the field at `offset`. Returns the next field's offset and whether the record ended.
    fn read_field(&self, bytes: &[u8], mut offset: usize, field: &mut Field) -> (usize, bool) {
        let mut in_quotes = false;
        // Length of the prefix that was quoted or escaped; a `\r` in it is not part of a line
        // ending.
        let mut literal_len = 0;
        while let Some(&byte) = bytes.get(offset) {
            offset += 1;
            if byte == self.escape && self.escape != self.quote {
                // A trailing escape character is literal.
                let escaped = bytes.get(offset).copied().unwrap_or(byte);
                field.is_irregular |= !self.is_special(escaped);
                field.text.push(escaped);
                offset += 1;
                literal_len = field.text.len();
            } else if byte == self.quote {
                if in_quotes && self.escape == self.quote && bytes.get(offset) == Some(&self.quote)
                {
                    field.text.push(byte);
                    offset += 1;
                } else if in_quotes || (field.text.is_empty() && !field.quoted) {
                    in_quotes = !in_quotes;
                    field.quoted = true;
                    literal_len = field.text.len();
                    let ends_field = |next: &u8| [self.delimiter, b'\n', b'\r'].contains(next);
                    field.is_irregular |= !in_quotes && !bytes.get(offset).is_none_or(ends_field);
                } else {
                    field.text.push(byte);
                }
            } else if in_quotes {
                field.text.push(byte);
            } else if byte == self.delimiter {
                return (offset, false);
            } else if byte == b'\n' {
                if field.text.len() > literal_len && field.text.last() == Some(&b'\r') {
                    field.text.pop();
                }
                return (offset, true);
            } else {
                field.text.push(byte);
            }
        }
        field.is_unterminated = in_quotes;
        (bytes.len(), true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPY: Dialect =
        Dialect { delimiter: b',', quote: b'"', escape: b'\\', line_ending: "\n" };

    fn read_all(dialect: Dialect, text: &str) -> Vec<Vec<String>> {
        let mut fields = Vec::new();
        let mut offset = 0;
        let mut records = Vec::new();
        while offset < text.len() {
            let (length, count) = dialect.read(&text.as_bytes()[offset..], &mut fields);
            offset += length;
            let texts = fields[..count].iter();
            records.push(texts.map(|f| String::from_utf8(f.text.clone()).unwrap()).collect());
        }
        records
    }

    #[test]
    fn records_round_trip() {
        let texts =
            ["plain", "a,b", "say \"hi\"", "back\\slash", "two\nlines", "", "é'", "\\\"", "\r"];
        for dialect in [COPY, Dialect::default(), Dialect { delimiter: b'|', ..COPY }] {
            let mut out = String::new();
            dialect.write_record(&mut out, texts.into_iter());
            dialect.write_record(&mut out, ["second"].into_iter());
            assert_eq!(read_all(dialect, &out), [texts.to_vec(), vec!["second"]], "{out}");
        }
    }

    #[test]
    fn null_is_distinct_from_empty_text() {
        let style = ValueStyle::file();
        let mut out = String::new();
        let text = CqlType::Text;
        let cells = [(&text, None), (&text, Some(&b""[..])), (&text, Some(&b"x"[..]))];
        COPY.write_row(&mut out, cells.into_iter(), &style);
        assert_eq!(out, ",\"\",x\n");
        let mut fields = Vec::new();
        COPY.read(out.as_bytes(), &mut fields);
        let quoted: Vec<_> = fields.iter().map(|field| field.quoted).collect();
        assert_eq!(quoted, [false, true, false]);
    }

    #[test]
    fn arbitrary_null_markers_round_trip() {
        let text = CqlType::Text;
        for null in ["\\N", "a,b", "\"", "\"\"", "\n", "\r", "-"] {
            let style = ValueStyle { null: null.to_owned(), ..ValueStyle::file() };
            let mut out = String::new();
            let cells = [(&text, None), (&text, Some(null.as_bytes())), (&text, None)];
            COPY.write_row(&mut out, cells.into_iter(), &style);
            assert_eq!(read_all(COPY, &out), [[null, null, null]], "{out}");
            let mut fields = Vec::new();
            COPY.read(out.as_bytes(), &mut fields);
            let quoted: Vec<_> = fields.iter().map(|field| field.quoted).collect();
            assert_eq!(quoted, [false, true, false], "{out}");
        }
        assert!(!Dialect::default().can_write_null("a,b"));
    }

    #[test]
    fn records_end_at_unquoted_newlines() {
        let bytes = b"a,\"b\nc\"\nd\\\ne\nf";
        let mut state = ScanState::default();
        let ends = (0..bytes.len()).filter(|offset| COPY.ends_record(&mut state, bytes[*offset]));
        assert_eq!(ends.collect::<Vec<_>>(), [7, 12]);
        assert_eq!(read_all(COPY, "a,b\r\nc,d"), [["a", "b"], ["c", "d"]]);
        assert_eq!(read_all(COPY, "5\" pipe,b\nc,d"), [["5\" pipe", "b"], ["c", "d"]]);
    }

    /// Checks every six-character string over the significant characters.
    #[test]
    fn scanner_and_parser_agree_on_record_boundaries() {
        const CHARACTERS: &[u8] = b",\"\\\n\r\xef\xbb\xbf";
        let count = CHARACTERS.len().pow(6);
        for dialect in [COPY, Dialect::default()] {
            let mut fields = Vec::new();
            for number in 0..count {
                let char_at =
                    |digit| CHARACTERS[number / CHARACTERS.len().pow(digit) % CHARACTERS.len()];
                let bytes =
                    [char_at(0), char_at(1), char_at(2), char_at(3), char_at(4), char_at(5)];
                let mut state = ScanState::default();
                let end = bytes.iter().position(|byte| dialect.ends_record(&mut state, *byte));
                let (length, _) = dialect.read(&bytes, &mut fields);
                assert_eq!(end.map_or(6, |end| end + 1), length, "{}", bytes.escape_ascii());
            }
        }
    }
}
