//! Formats CQL values as cqlsh does.

use std::iter::repeat;

use cql_lite::types::duration::Duration;

use cql_lite::types::text::{hex, json, print_date, print_time, print_uuid};
use cql_lite::types::{CqlType, Value, decode, serialization};
use helenus_client::terminal::printable;

use super::color::{Highlight, push_colored};
use super::datetime;
use super::float::{print_float, push_shortest, shortest};

/// Value formatting options.
#[derive(Debug, Clone)]
pub(crate) struct ValueStyle {
    /// Whether to use colors.
    pub(crate) colors: bool,
    /// Whether to escape control characters for display.
    pub(crate) escape: bool,
    /// Precision of `float` values, or `None` for the shortest form that round-trips.
    pub(crate) float_precision: Option<usize>,
    /// Precision of `double` values, or `None` for the shortest form that round-trips.
    pub(crate) double_precision: Option<usize>,
    /// The decimal point.
    pub(crate) decimal_separator: char,
    /// The thousands separator, if any.
    pub(crate) thousands_separator: Option<char>,
    /// The text for true and false.
    pub(crate) booleans: (String, String),
    /// A `strftime` pattern.
    pub(crate) timestamp_format: String,
    /// Whether the text is for `COPY FROM` to read back, rather than for people.
    pub(crate) is_file: bool,
    /// Whether nested text with a backslash is written as a JSON string. Within single quotes,
    /// a reader could not tell it from an escape of Python's.
    pub(crate) escapes_backslashes: bool,
    /// The text for null.
    pub(crate) null: String,
    /// The text for a zero-length value of a type such as `int` or `timestamp`.
    pub(crate) empty: &'static str,
}

impl ValueStyle {
    /// Returns the style for tables on a terminal.
    pub(crate) fn table(colors: bool) -> Self {
        ValueStyle {
            colors,
            escape: true,
            float_precision: Some(5),
            double_precision: Some(12),
            decimal_separator: '.',
            thousands_separator: None,
            booleans: ("True".to_owned(), "False".to_owned()),
            timestamp_format: datetime::TABLE_FORMAT.to_owned(),
            is_file: false,
            escapes_backslashes: false,
            null: "null".to_owned(),
            empty: "",
        }
    }

    /// Returns the style for export files, in which every value round-trips.
    pub(crate) fn file() -> Self {
        ValueStyle {
            escape: false,
            float_precision: None,
            double_precision: None,
            is_file: true,
            null: String::new(),
            ..Self::table(false)
        }
    }

    /// Appends a value. Bytes that are invalid for the type are printed as a blob.
    pub(crate) fn print(&self, out: &mut String, ty: &CqlType, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.print_value(out, ty, bytes, false),
            None => self.push_highlighted(out, Highlight::Error, &self.null),
        }
    }

    fn push_highlighted(&self, out: &mut String, highlight: Highlight, text: &str) {
        push_colored(out, self.colors, highlight, text);
    }

    fn print_value(&self, out: &mut String, ty: &CqlType, bytes: &[u8], nested: bool) {
        if self.is_file && !nested && self.print_plain(out, ty, bytes).is_some() {
            return;
        }
        let length = out.len();
        let printed = self.print_composite(out, ty, bytes);
        if printed.or_else(|| self.print_scalar(out, ty, bytes, nested)).is_none() {
            out.truncate(length);
            self.print_blob(out, bytes);
        }
    }

    /// Appends a value of the commonest types without allocating, unless an option changes it.
    fn print_plain(&self, out: &mut String, ty: &CqlType, bytes: &[u8]) -> Option<()> {
        let has_separators = self.thousands_separator.is_some() || self.decimal_separator != '.';
        match ty {
            CqlType::Text => out.push_str(std::str::from_utf8(bytes).ok()?),
            CqlType::Timestamp => {
                self.print_timestamp(out, i64::from_be_bytes(bytes.try_into().ok()?))
            }
            _ if has_separators => return None,
            CqlType::Int => {
                out.push_str(itoa::Buffer::new().format(i32::from_be_bytes(bytes.try_into().ok()?)))
            }
            CqlType::Bigint => {
                out.push_str(itoa::Buffer::new().format(i64::from_be_bytes(bytes.try_into().ok()?)))
            }
            CqlType::Double if self.double_precision.is_none() => {
                push_shortest(out, f64::from_be_bytes(bytes.try_into().ok()?));
            }
            _ => return None,
        }
        Some(())
    }

    fn print_timestamp(&self, out: &mut String, millis: i64) {
        datetime::print(out, &self.timestamp_format, millis, self.is_file);
    }

    fn print_blob(&self, out: &mut String, bytes: &[u8]) {
        self.push_highlighted(out, Highlight::Blob, &format!("0x{}", hex(bytes)));
    }

    /// Appends a collection, tuple, UDT or vector. Returns `None` for other types and malformed
    /// bytes.
    fn print_composite(&self, out: &mut String, ty: &CqlType, bytes: &[u8]) -> Option<()> {
        match ty {
            CqlType::Frozen(inner) => self.print_value(out, inner, bytes, false),
            CqlType::List(element) => {
                let elements = serialization::list_elements(bytes).ok()?.collect_nullable().ok()?;
                self.print_sequence(out, ["[", "]"], repeat(&**element).zip(elements));
            }
            CqlType::Set(element) => {
                let elements = serialization::set_elements(bytes).ok()?.collect_nullable().ok()?;
                self.print_sequence(out, ["{", "}"], repeat(&**element).zip(elements));
            }
            CqlType::Vector(element, dimension) => {
                let elements = serialization::vector_elements(bytes, element, *dimension).ok()?;
                let elements = elements.into_iter().map(|bytes| (&**element, Some(bytes)));
                self.print_sequence(out, ["[", "]"], elements);
            }
            CqlType::Map(key, value) => {
                let elements = serialization::map_elements(bytes).ok()?.collect_nullable().ok()?;
                self.print_delimited(out, ["{", "}"], elements.as_chunks().0, |out, &[k, v]| {
                    self.print_nullable(out, key, k);
                    self.push_highlighted(out, Highlight::Bracket, ": ");
                    self.print_nullable(out, value, v);
                });
            }
            CqlType::Tuple(types) => {
                let components = serialization::tuple_components(bytes, types.len()).ok()?;
                self.print_sequence(out, ["(", ")"], types.iter().zip(components));
            }
            CqlType::Udt(udt) => {
                let values = serialization::udt_fields(bytes, udt).ok()?;
                let fields = udt.fields.iter().zip(values);
                self.print_delimited(out, ["{", "}"], fields, |out, ((name, ty), value)| {
                    let is_word = name.chars().all(|c| c.is_alphanumeric() || c == '_');
                    let name = match name {
                        name if self.escape => printable(name),
                        name if is_word => name.into(),
                        name => json::quote(name).into(),
                    };
                    self.push_highlighted(out, Highlight::Text, &name);
                    self.push_highlighted(out, Highlight::Bracket, ": ");
                    self.print_nullable(out, ty, value);
                });
            }
            _ => return None,
        }
        Some(())
    }

    fn print_nullable(&self, out: &mut String, ty: &CqlType, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.print_value(out, ty, bytes, true),
            None => self.push_highlighted(out, Highlight::Error, "null"),
        }
    }

    fn print_sequence<'a>(
        &self,
        out: &mut String,
        brackets: [&str; 2],
        elements: impl Iterator<Item = (&'a CqlType, Option<&'a [u8]>)>,
    ) {
        self.print_delimited(out, brackets, elements, |out, (ty, bytes)| {
            self.print_nullable(out, ty, bytes)
        });
    }

    fn print_delimited<T>(
        &self,
        out: &mut String,
        [open, close]: [&str; 2],
        items: impl IntoIterator<Item = T>,
        mut print: impl FnMut(&mut String, T),
    ) {
        self.push_highlighted(out, Highlight::Bracket, open);
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 {
                self.push_highlighted(out, Highlight::Bracket, ", ");
            }
            print(out, item);
        }
        self.push_highlighted(out, Highlight::Bracket, close);
    }

    fn print_scalar(
        &self,
        out: &mut String,
        ty: &CqlType,
        bytes: &[u8],
        nested: bool,
    ) -> Option<()> {
        if let CqlType::Text | CqlType::Ascii = ty {
            self.print_text(out, std::str::from_utf8(bytes).ok()?, nested);
            return Some(());
        }
        if let CqlType::Legacy(legacy) = ty {
            // Only text that `COPY FROM` reads as the same value replaces the hexadecimal form.
            let text = legacy.to_text(bytes).ok()?;
            let is_exact = cql_lite::types::text::parse(ty, &text).ok()? == bytes;
            if !is_exact || text.is_empty() || text.starts_with("0x") {
                return None;
            }
            self.print_text(out, &text, nested);
            return Some(());
        }
        let quoted = |text: String| if nested { format!("'{text}'") } else { text };
        let text = match decode(ty, bytes).ok()? {
            Value::Empty => {
                out.push_str(self.empty);
                return Some(());
            }
            Value::Boolean(value) => {
                let text = if value { &self.booleans.0 } else { &self.booleans.1 };
                self.push_highlighted(out, Highlight::Constant, text);
                return Some(());
            }
            Value::Timestamp(millis) => {
                let mut text = String::new();
                self.print_timestamp(&mut text, millis);
                quoted(text)
            }
            Value::Date(value) => quoted(print_date(value)),
            Value::Time(value) => quoted(print_time(value)),
            Value::Inet(value) => quoted(value.to_string()),
            Value::Tinyint(value) => self.format_integer(value.to_string()),
            Value::Smallint(value) => self.format_integer(value.to_string()),
            Value::Int(value) => self.format_integer(value.to_string()),
            Value::Bigint(value) | Value::Counter(value) => self.format_integer(value.to_string()),
            Value::Varint(value) => self.format_integer(value.to_string()),
            Value::Decimal(value) => self.format_decimal(value.to_string()),
            Value::Float(value) => self.format_decimal(match self.float_precision {
                Some(precision) => print_float(f64::from(value), precision),
                None => shortest(value),
            }),
            Value::Double(value) => self.format_decimal(match self.double_precision {
                Some(precision) => print_float(value, precision),
                None => shortest(value),
            }),
            Value::Uuid(value) | Value::Timeuuid(value) => print_uuid(&value),
            Value::Duration(value) => print_duration(value),
            // The caller prints a blob.
            _ => return None,
        };
        // The separators of a number must not be taken for those of its collection.
        let has_separator =
            ty.is_numeric() && text.contains(|c: char| !c.is_alphanumeric() && !".-+".contains(c));
        let text =
            if nested && has_separator { format!("'{}'", text.replace('\'', "''")) } else { text };
        self.push_highlighted(out, Highlight::Constant, &text);
        Some(())
    }

    fn format_integer(&self, digits: String) -> String {
        let Some(separator) = self.thousands_separator else { return digits };
        let (sign, digits) = match digits.strip_prefix('-') {
            Some(digits) => ("-", digits),
            None => ("", digits.as_str()),
        };
        let mut out = sign.to_owned();
        for (index, digit) in digits.chars().enumerate() {
            if index > 0 && (digits.len() - index) % 3 == 0 {
                out.push(separator);
            }
            out.push(digit);
        }
        out
    }

    fn format_decimal(&self, text: String) -> String {
        if self.thousands_separator.is_none() && self.decimal_separator == '.' {
            return text;
        }
        let (integer_part, rest) = text.split_at(text.find(['.', 'e', 'E']).unwrap_or(text.len()));
        let is_number = integer_part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        let integer_part = if is_number {
            self.format_integer(integer_part.to_owned())
        } else {
            integer_part.to_owned()
        };
        format!("{integer_part}{}", rest.replacen('.', &self.decimal_separator.to_string(), 1))
    }

    fn print_text(&self, out: &mut String, text: &str, nested: bool) {
        let text = match text {
            text if !nested => text.to_owned(),
            text if self.escapes_backslashes && text.contains('\\') => json::quote(text),
            text => format!("'{}'", text.replace('\'', "''")),
        };
        if !self.escape {
            out.push_str(&text);
            return;
        }
        // As in cqlsh, backslashes are doubled only when colors are off.
        let text = if self.colors { text } else { text.replace('\\', "\\\\") };
        self.push_highlighted(out, Highlight::Text, &printable(&text));
    }
}

/// Formats a duration with all its non-zero units: `1y2mo3d4h5m6s7ms8us9ns`.
fn print_duration(duration: Duration) -> String {
    let text = duration.to_string();
    if text.is_empty() { "0ns".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cql_lite::types::UdtType;
    use cql_lite::types::text::json::{from_json, parse_json, to_json};
    use cql_lite::types::text::{parse, to_literal};

    use super::*;

    fn format_cell(ty: &CqlType, bytes: Option<&[u8]>) -> String {
        let mut out = String::new();
        ValueStyle::table(false).print(&mut out, ty, bytes);
        out
    }

    fn format_from_json(ty: &CqlType, text: &str) -> String {
        format_cell(ty, from_json(ty, &parse_json(text).unwrap()).unwrap().as_deref())
    }

    #[test]
    fn scalars_match_cqlsh() {
        let cases = [
            (CqlType::Int, "-5", "-5"),
            (CqlType::Boolean, "true", "True"),
            (CqlType::Text, "it's \\ a\ttab", "it's \\\\ a\\ttab"),
            (CqlType::Blob, "cafe", "0xcafe"),
            (CqlType::Double, "123456.789", "123456.789"),
            (CqlType::Float, "2.1415927", "2.14159"),
            (CqlType::Decimal, "1.50", "1.50"),
            (CqlType::Timestamp, "2024-02-29 12:30:00.123Z", "2024-02-29 12:30:00.123000+0000"),
            (CqlType::Date, "2024-02-29", "2024-02-29"),
            (CqlType::Time, "12:30:00.5", "12:30:00.500000000"),
            (CqlType::Inet, "::1", "::1"),
            (CqlType::Duration, "1y2mo3d4h", "1y2mo3d4h"),
            (CqlType::Varint, "123456789012345678901234567890", "123456789012345678901234567890"),
        ];
        for (ty, text, expected) in cases {
            assert_eq!(format_cell(&ty, Some(&parse(&ty, text).unwrap())), expected, "{ty}");
        }
        assert_eq!(format_cell(&CqlType::Int, None), "null");
        assert_eq!(format_cell(&CqlType::Int, Some(&[])), "");
        assert_eq!(format_cell(&CqlType::Int, Some(&[1, 2])), "0x0102");
    }

    #[test]
    fn nested_values_are_literals() {
        let text = Box::new(CqlType::Text);
        let list = CqlType::List(text.clone());
        assert_eq!(format_from_json(&list, r#"["a", "it's"]"#), "['a', 'it''s']");
        let map = CqlType::Map(text, Box::new(list));
        assert_eq!(format_from_json(&map, r#"{"k": ["a"], "l": []}"#), "{'k': ['a'], 'l': []}");
        let tuple = CqlType::Tuple(vec![CqlType::Int, CqlType::Inet]);
        assert_eq!(format_from_json(&tuple, r#"[1, null]"#), "(1, null)");
        assert_eq!(format_from_json(&tuple, r#"[1, "10.0.0.1"]"#), "(1, '10.0.0.1')");
        let fields = vec![("a".to_owned(), CqlType::Int), ("b".to_owned(), CqlType::Text)];
        let udt = UdtType { keyspace: "k".to_owned(), name: "u".to_owned(), fields };
        assert_eq!(
            format_from_json(&CqlType::Udt(Arc::new(udt)), r#"{"a": 1, "b": "x"}"#),
            "{a: 1, b: 'x'}"
        );
        let vector = CqlType::Vector(Box::new(CqlType::Float), 3);
        assert_eq!(format_from_json(&vector, "[1, 2.5, -3]"), "[1, 2.5, -3]");
    }

    #[test]
    fn null_elements_print_in_every_collection() {
        let int = || Box::new(CqlType::Int);
        let nested = CqlType::List(Box::new(CqlType::List(int())));
        for (ty, words, literal, json) in [
            (CqlType::List(int()), &[2, -1, 4, 7_i32][..], "[null, 7]", "[null, 7]"),
            (CqlType::Set(int()), &[2, -1, 4, 7], "{null, 7}", "[null, 7]"),
            (CqlType::Map(int(), int()), &[1, 4, 7, -1], "{7: null}", r#"{"7": null}"#),
            (nested, &[1, 8, 1, -1], "[[null]]", "[[null]]"),
        ] {
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
            assert_eq!(format_cell(&ty, Some(&bytes)), literal);
            assert_eq!(to_literal(&ty, Some(&bytes)).unwrap(), literal);
            assert_eq!(to_json(&ty, Some(&bytes)).unwrap(), json);
        }
    }

    #[test]
    fn custom_number_separators_are_applied() {
        let style = ValueStyle {
            thousands_separator: Some('.'),
            decimal_separator: ',',
            ..ValueStyle::file()
        };
        let mut out = String::new();
        style.print(&mut out, &CqlType::Double, Some(&1_234_567.25_f64.to_be_bytes()));
        out.push(' ');
        style.print(&mut out, &CqlType::Int, Some(&(-1_234_567_i32).to_be_bytes()));
        assert_eq!(out, "1.234.567,25 -1.234.567");
    }
}
