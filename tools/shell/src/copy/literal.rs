//! Parses COPY fields into serialized values; the inverse of value formatting.

use cql_lite::types::serialization::{CollectionBuilder, put_length_prefixed, put_vector_element};
use cql_lite::types::{CqlType, ValueError, text};

use crate::print::datetime;
use crate::print::value::ValueStyle;

/// Maximum nesting depth of a value.
const DEPTH_MAX: usize = 64;
/// A zero-length value of any type but text. `""` cannot be used, because some writers quote null.
pub(super) const EMPTY_VALUE: &str = "0x";

/// A field that is not a value of its column's type.
#[derive(Debug, thiserror::Error)]
pub(super) enum LiteralError {
    #[error(transparent)]
    Value(ValueError),
    #[error("'{0}' is not a valid {1}")]
    Invalid(String, CqlType),
    #[error("an empty string is not a valid {0}")]
    Empty(CqlType),
    #[error("'{0}' is not a valid blob: missing 0x prefix")]
    BlobPrefix(String),
    #[error("unexpected trailing input '{0}'")]
    TrailingInput(String),
    #[error("expected '{token}' before '{rest}'")]
    Expected { token: char, rest: String },
    #[error("expected ':' after a field name")]
    MissingColon,
    #[error("value is nested too deeply")]
    TooDeep,
    #[error("wrong number of elements for {0}: {1}")]
    Dimension(CqlType, usize),
    #[error("the tuple has too many components")]
    TupleTooLong,
    #[error("the type {udt} has no field {field}")]
    UnknownField { udt: String, field: String },
    #[error("null is not allowed inside a collection")]
    NullElement,
}

/// Parses `field` as a value of type `ty` and returns its serialized form.
pub(super) fn parse(
    style: &ValueStyle,
    ty: &CqlType,
    field: &str,
) -> Result<Vec<u8>, LiteralError> {
    match ty.unfrozen() {
        CqlType::List(_)
        | CqlType::Set(_)
        | CqlType::Map(..)
        | CqlType::Tuple(_)
        | CqlType::Udt(_)
        | CqlType::Vector(..) => {
            let mut parser = LiteralParser { style, rest: field };
            let value = parser.value(ty, DEPTH_MAX)?;
            parser.skip_whitespace();
            let value = value.ok_or_else(|| LiteralError::Invalid(field.to_owned(), ty.clone()))?;
            if parser.rest.is_empty() {
                Ok(value)
            } else {
                Err(LiteralError::TrailingInput(parser.rest.to_owned()))
            }
        }
        ty => parse_scalar(style, ty, field),
    }
}

fn parse_scalar(style: &ValueStyle, ty: &CqlType, field: &str) -> Result<Vec<u8>, LiteralError> {
    let parse_plain = |field: &str| text::parse(ty, field).map_err(LiteralError::Value);
    match ty {
        CqlType::Text | CqlType::Ascii => parse_plain(field),
        _ if field.is_empty() => Err(LiteralError::Empty(ty.clone())),
        _ if field == EMPTY_VALUE && ty.allows_empty() => Ok(Vec::new()),
        CqlType::Boolean => match field {
            field if field == style.booleans.0 => Ok(vec![1]),
            field if field == style.booleans.1 => Ok(vec![0]),
            field if field.eq_ignore_ascii_case("true") => Ok(vec![1]),
            field if field.eq_ignore_ascii_case("false") => Ok(vec![0]),
            _ => Err(LiteralError::Invalid(field.to_owned(), CqlType::Boolean)),
        },
        CqlType::Legacy(_) if !field.starts_with("0x") => parse_plain(field),
        CqlType::Blob | CqlType::Legacy(_) | CqlType::Empty => {
            let digits = field.strip_prefix("0x").or_else(|| field.strip_prefix("0X"));
            let digits = digits.ok_or_else(|| LiteralError::BlobPrefix(field.to_owned()))?;
            text::parse_hex(digits)
                .ok_or_else(|| LiteralError::Invalid(field.to_owned(), CqlType::Blob))
        }
        // The default format is also a valid CQL literal.
        CqlType::Timestamp if style.timestamp_format == datetime::TABLE_FORMAT => {
            parse_plain(field)
        }
        CqlType::Timestamp => match datetime::parse(&style.timestamp_format, field) {
            Some(millis) => Ok(millis.to_be_bytes().to_vec()),
            None => parse_plain(field),
        },
        ty if ty.is_numeric() || ty.is_counter() => {
            if style.thousands_separator.is_none() && style.decimal_separator == '.' {
                return parse_plain(field.trim());
            }
            let digits = field.trim().chars().filter(|c| Some(*c) != style.thousands_separator);
            let point = style.decimal_separator;
            parse_plain(&digits.map(|c| if c == point { '.' } else { c }).collect::<String>())
        }
        _ => parse_plain(field.trim()),
    }
}

struct LiteralParser<'a> {
    style: &'a ValueStyle,
    rest: &'a str,
}

impl<'a> LiteralParser<'a> {
    fn skip_whitespace(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn eat(&mut self, token: char) -> bool {
        self.skip_whitespace();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, token: char) -> Result<(), LiteralError> {
        if self.eat(token) {
            Ok(())
        } else {
            Err(LiteralError::Expected { token, rest: self.rest.to_owned() })
        }
    }

    /// Parses a value. Returns `None` for null.
    fn value(&mut self, ty: &CqlType, depth: usize) -> Result<Option<Vec<u8>>, LiteralError> {
        let depth = depth.checked_sub(1).ok_or(LiteralError::TooDeep)?;
        self.skip_whitespace();
        if self.eat_null() {
            return Ok(None);
        }
        Ok(Some(match ty.unfrozen() {
            CqlType::List(element) => self.elements('[', ']', element, depth)?,
            CqlType::Set(element) => self.elements('{', '}', element, depth)?,
            CqlType::Map(key, value) => {
                let mut builder = CollectionBuilder::new();
                self.delimited_list('{', '}', |parser| {
                    let key = parser.non_null_value(key, depth)?;
                    parser.expect(':')?;
                    builder.entry(&key, &parser.non_null_value(value, depth)?);
                    Ok(())
                })?;
                builder.finish()
            }
            CqlType::Vector(element, dimension) => {
                let mut bytes = Vec::new();
                let mut count = 0;
                self.delimited_list('[', ']', |parser| {
                    let value = parser.non_null_value(element, depth)?;
                    put_vector_element(&mut bytes, element, &value);
                    count += 1;
                    Ok(())
                })?;
                if count != *dimension {
                    return Err(LiteralError::Dimension(ty.clone(), count));
                }
                bytes
            }
            CqlType::Tuple(types) => {
                let mut bytes = Vec::new();
                let mut types = types.iter();
                self.delimited_list('(', ')', |parser| {
                    let ty = types.next().ok_or(LiteralError::TupleTooLong)?;
                    put_length_prefixed(&mut bytes, parser.value(ty, depth)?.as_deref());
                    Ok(())
                })?;
                bytes
            }
            CqlType::Udt(udt) => {
                let mut values = vec![None; udt.fields.len()];
                self.delimited_list('{', '}', |parser| {
                    let name = parser.field_name()?;
                    parser.expect(':')?;
                    let Some((index, ty)) = udt.field(&name) else {
                        return Err(LiteralError::UnknownField {
                            udt: udt.name.clone(),
                            field: name,
                        });
                    };
                    values[index] = parser.value(ty, depth)?;
                    Ok(())
                })?;
                let mut bytes = Vec::new();
                for value in &values {
                    put_length_prefixed(&mut bytes, value.as_deref());
                }
                bytes
            }
            scalar_type => {
                let text = self.constant();
                parse_scalar(self.style, scalar_type, &text)?
            }
        }))
    }

    fn non_null_value(&mut self, ty: &CqlType, depth: usize) -> Result<Vec<u8>, LiteralError> {
        self.value(ty, depth)?.ok_or(LiteralError::NullElement)
    }

    fn elements(
        &mut self,
        open: char,
        close: char,
        ty: &CqlType,
        depth: usize,
    ) -> Result<Vec<u8>, LiteralError> {
        let mut builder = CollectionBuilder::new();
        self.delimited_list(open, close, |parser| {
            builder.element(&parser.non_null_value(ty, depth)?);
            Ok(())
        })?;
        Ok(builder.finish())
    }

    /// Parses comma-separated items between `open` and `close`.
    fn delimited_list(
        &mut self,
        open: char,
        close: char,
        mut item: impl FnMut(&mut Self) -> Result<(), LiteralError>,
    ) -> Result<(), LiteralError> {
        self.expect(open)?;
        if self.eat(close) {
            return Ok(());
        }
        loop {
            item(self)?;
            if self.eat(close) {
                return Ok(());
            }
            self.expect(',')?;
        }
    }

    /// Consumes a null if one is next. Accepts `null` and the value of the NULL option (empty by
    /// default), which cqlsh writes even inside nested values.
    fn eat_null(&mut self) -> bool {
        let (text, rest) = self.split_unquoted();
        let text = text.trim_end();
        let is_null = text.is_empty() || text == "null" || text == self.style.null;
        if is_null && !text.starts_with('\'') {
            self.rest = rest;
            return true;
        }
        false
    }

    /// Splits the input at the first character that terminates an unquoted constant.
    fn split_unquoted(&self) -> (&'a str, &'a str) {
        self.rest.split_at(self.rest.find([',', ']', '}', ')', ':']).unwrap_or(self.rest.len()))
    }

    /// Parses a quoted or unquoted constant and returns its text.
    fn constant(&mut self) -> String {
        if let Some(rest) = self.rest.strip_prefix('\'') {
            return self.quoted(rest, '\'');
        }
        let (text, rest) = self.split_unquoted();
        self.rest = rest;
        text.trim().to_owned()
    }

    fn quoted(&mut self, mut rest: &'a str, quote: char) -> String {
        let mut text = String::new();
        while let Some((part, after)) = rest.split_once(quote) {
            text.push_str(part);
            rest = after;
            let Some(after_second) = rest.strip_prefix(quote) else { break };
            text.push(quote);
            rest = after_second;
        }
        self.rest = rest;
        text
    }

    fn field_name(&mut self) -> Result<String, LiteralError> {
        self.skip_whitespace();
        if let Some(rest) = self.rest.strip_prefix('"') {
            return Ok(self.quoted(rest, '"'));
        }
        let end = self.rest.find(':').ok_or(LiteralError::MissingColon)?;
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest;
        Ok(name.trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cql_lite::types::UdtType;

    use super::*;

    fn round_trip(ty: &CqlType, field: &str) -> String {
        let style = ValueStyle::file();
        let bytes = parse(&style, ty, field).unwrap_or_else(|error| panic!("{field}: {error}"));
        let mut out = String::new();
        style.print(&mut out, ty, Some(&bytes));
        out
    }

    #[test]
    fn formatted_values_round_trip() {
        let text = || Box::new(CqlType::Text);
        let fields = vec![("a".to_owned(), CqlType::Int), ("B".to_owned(), CqlType::Text)];
        let udt = UdtType { keyspace: "k".to_owned(), name: "u".to_owned(), fields };
        let cases = [
            (CqlType::Int, "-5"),
            (CqlType::Boolean, "True"),
            (CqlType::Text, "it's, \"quoted\" {x}"),
            (CqlType::Blob, "0xcafe"),
            (CqlType::Timestamp, "2024-02-29 12:30:00.123+0000"),
            (CqlType::Duration, "1y2mo3d4h"),
            (CqlType::Inet, "10.0.0.1"),
            (CqlType::Double, "0.1"),
            (CqlType::List(text()), "['a', 'it''s, [b]', '']"),
            (CqlType::Set(Box::new(CqlType::Int)), "{1, 2}"),
            (
                CqlType::Map(text(), Box::new(CqlType::List(Box::new(CqlType::Timestamp)))),
                "{'k:1': ['2024-02-29 12:30:00.123+0000'], 'l': []}",
            ),
            (CqlType::Tuple(vec![CqlType::Int, CqlType::Text]), "(1, null)"),
            (CqlType::Udt(Arc::new(udt)), "{a: 1, B: 'x'}"),
            (CqlType::Vector(Box::new(CqlType::Float), 2), "[1, -2.5]"),
        ];
        for (ty, field) in cases {
            assert_eq!(round_trip(&ty, field), field, "{ty}");
        }
    }

    #[test]
    fn nested_nulls_parse_in_standard_and_cqlsh_form() {
        let tags = CqlType::Frozen(Box::new(CqlType::Set(Box::new(CqlType::Text))));
        let fields = vec![("street".to_owned(), CqlType::Text), ("tags".to_owned(), tags.clone())];
        let udt = UdtType { keyspace: "k".to_owned(), name: "u".to_owned(), fields };
        let udt = CqlType::Udt(Arc::new(udt));
        let tuple = CqlType::Tuple(vec![udt.clone(), CqlType::Int, tags]);
        for (ty, field, expected) in [
            (&udt, "{street: 'x', tags: null}", "{street: 'x', tags: null}"),
            (&udt, "{street: , tags: {'a'}}", "{street: null, tags: {'a'}}"),
            (&udt, "{street: '', tags: }", "{street: '', tags: null}"),
            (&udt, "{street: 'null', tags: {}}", "{street: 'null', tags: {}}"),
            (&tuple, "(null, null, null)", "(null, null, null)"),
            (&tuple, "(, , )", "(null, null, null)"),
            (&tuple, "({street: , tags: }, 1, {})", "({street: null, tags: null}, 1, {})"),
        ] {
            assert_eq!(round_trip(ty, field), expected, "{field}");
        }
        let style = ValueStyle { null: "-".to_owned(), ..ValueStyle::file() };
        let with_custom_null = parse(&style, &udt, "{street: -, tags: -}").unwrap();
        assert_eq!(with_custom_null, parse(&style, &udt, "{street: null, tags: null}").unwrap());
    }

    #[test]
    fn invalid_literals_are_rejected() {
        let style = ValueStyle::file();
        let list = CqlType::List(Box::new(CqlType::Int));
        for (ty, field) in [
            (&list, "[1, 2"),
            (&list, "[1] 2"),
            (&list, "[null]"),
            (&list, "[1, , 2]"),
            (&list, "null"),
            (&list, ""),
            (&CqlType::Int, "1.5"),
            (&CqlType::Int, ""),
            (&CqlType::Blob, "cafe"),
            (&CqlType::Vector(Box::new(CqlType::Int), 3), "[1, 2]"),
        ] {
            assert!(parse(&style, ty, field).is_err(), "{field} as {ty}");
        }
    }

    #[test]
    fn custom_number_separators_are_parsed() {
        let style = ValueStyle {
            thousands_separator: Some('.'),
            decimal_separator: ',',
            ..ValueStyle::file()
        };
        assert_eq!(parse(&style, &CqlType::Double, "1.234,5").unwrap(), 1234.5_f64.to_be_bytes());
    }
}
