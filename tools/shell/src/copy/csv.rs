//! The CSV writer.
//!
//! Fields are quoted only where necessary. Text that equals the null marker is also quoted, which
//! distinguishes it from null. So is text that starts like something that a reader skips: a byte
//! order mark, or a note of an error file.

use cql_lite::types::CqlType;
use helenus_config::text::BYTE_ORDER_MARK;

use super::format::TEXT_MARK;
use super::notes;
use crate::print::value::ValueStyle;

/// Spreadsheets round a number to this many digits.
const SPREADSHEET_DIGITS_MAX: usize = 15;

/// The special characters of a CSV file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialect {
    pub(crate) delimiter: u8,
    pub(crate) quote: u8,
    /// Escapes a quote or itself within a field.
    pub(crate) escape: u8,
    pub(crate) line_ending: &'static str,
    /// Whether a [`TEXT_MARK`] precedes the fields that a spreadsheet would change or evaluate.
    pub(crate) marks_text: bool,
}

impl Default for Dialect {
    /// Standard CSV, in which quotes within fields are doubled.
    fn default() -> Self {
        Dialect { delimiter: b',', quote: b'"', escape: b'"', line_ending: "\n", marks_text: false }
    }
}

impl Dialect {
    /// Appends a header. A mark on its first name tells a reader that the file has marks.
    pub(crate) fn write_header<'a>(&self, out: &mut String, names: impl Iterator<Item = &'a str>) {
        for (index, name) in names.enumerate() {
            if index > 0 {
                out.push(char::from(self.delimiter));
            }
            let start = out.len();
            if self.marks_text && (index == 0 || !name.starts_with(char::is_alphabetic)) {
                out.push(TEXT_MARK);
            }
            out.push_str(name);
            self.quote_if_needed(out, start, false);
        }
        out.push_str(self.line_ending);
    }

    /// Appends a row. The field at `quoted` is put in quotes even if it needs none.
    pub(crate) fn write_row<'a>(
        &self,
        out: &mut String,
        cells: impl Iterator<Item = (&'a CqlType, Option<&'a [u8]>)>,
        style: &ValueStyle,
        quoted: Option<usize>,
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
            if self.marks_text && needs_mark(ty, &out[start..]) {
                out.insert(start, TEXT_MARK);
            }
            let looks_null = out[start..] == style.null;
            self.quote_if_needed(out, start, looks_null || quoted == Some(index));
        }
        out.push_str(self.line_ending);
    }

    /// Returns whether `byte` needs quoting or escaping.
    fn is_special(&self, byte: u8) -> bool {
        // Without short circuits, a field is checked with vector instructions.
        (byte == self.delimiter)
            | (byte == self.quote)
            | (byte == self.escape)
            | (byte == b'\n')
            | (byte == b'\r')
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
        let field = &out[start..];
        let has_special = field.bytes().fold(false, |found, byte| found | self.is_special(byte));
        let is_skipped = field.starts_with(BYTE_ORDER_MARK) || field.starts_with(notes::PREFIX);
        // Spreadsheets split at other delimiters too, and evaluate what follows one.
        let may_be_split = self.marks_text && field.contains([',', ';', '\t', '|', ':', ' ']);
        if !force && !has_special && !is_skipped && !may_be_split {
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
}

/// Returns whether a spreadsheet might show `field` as something else, or evaluate it.
fn needs_mark(ty: &CqlType, field: &str) -> bool {
    let digits = field.bytes().filter(u8::is_ascii_digit).count();
    match ty {
        _ if field.is_empty() => false,
        _ if ty.is_numeric() || ty.is_counter() => !(1..=SPREADSHEET_DIGITS_MAX).contains(&digits),
        CqlType::Boolean
        | CqlType::Date
        | CqlType::Timestamp
        | CqlType::Uuid
        | CqlType::Timeuuid => !field.starts_with(char::is_alphanumeric),
        _ if field.starts_with(['[', '{']) => false,
        // Words are safe. With a digit they may be a date or an amount, as in `March 4` and `USD 5`.
        _ => {
            let is_boolean =
                ["true", "false"].iter().any(|word| word.eq_ignore_ascii_case(field.trim()));
            !field.starts_with(char::is_alphabetic)
                || field.contains(char::is_numeric)
                || is_boolean
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dialect: Dialect, null: &str, cells: &[(CqlType, Option<&[u8]>)]) -> String {
        let style = ValueStyle { null: null.to_owned(), ..ValueStyle::file() };
        let mut out = String::new();
        dialect.write_row(&mut out, cells.iter().map(|(ty, bytes)| (ty, *bytes)), &style, None);
        out
    }

    #[test]
    fn null_is_distinct_from_text_that_equals_its_marker() {
        let dialect = Dialect { escape: b'\\', ..Dialect::default() };
        let cells = [None, Some(&b""[..]), Some(b"\\N")].map(|bytes| (CqlType::Text, bytes));
        assert_eq!(write(dialect, "", &cells), ",\"\",\"\\\\N\"\n");
        assert_eq!(write(dialect, "\\N", &cells), "\\\\N,,\"\\\\N\"\n");
        assert!(!Dialect::default().can_write_null("a,b"));
    }

    #[test]
    fn spreadsheets_get_text_as_text_and_numbers_as_numbers() {
        let dialect = Dialect { marks_text: true, ..Dialect::default() };
        let texts = ["=1+1", "+47123", "00123", "@a", "TRUE", "MAR1", "'x", "a;=b", "Oslo"];
        let cells = texts.map(|text| (CqlType::Text, Some(text.as_bytes())));
        let expected = "'=1+1,'+47123,'00123,'@a,'TRUE,'MAR1,''x,\"a;=b\",Oslo\n";
        assert_eq!(write(dialect, "", &cells), expected);
        let numbers = [-5_i64, i64::MAX].map(i64::to_be_bytes);
        let cells = numbers.each_ref().map(|bytes| (CqlType::Bigint, Some(bytes.as_slice())));
        assert_eq!(write(dialect, "", &cells), "-5,'9223372036854775807\n");
    }
}
