//! Collections, tuples, vectors and user-defined types.
//!
//! One parser follows the type through all of these:
//!
//! | Writer | Example | Escapes |
//! | --- | --- | --- |
//! | CQL | `{'it''s': [1, 2]}` | A doubled single quote |
//! | JSON | `{"it's": [1, 2]}` | Backslashes |
//! | Python | `{"it's": (1, None)}`, `[1.5 2.]` | Backslashes, also within single quotes |
//! | DuckDB | `{'it\'s'=[a, b]}` | The same. Plain text has no quotes |
//! | PostgreSQL | `{it's,"a b"}`, `(1,"a ""b""")` | Backslashes, or a doubled double quote |
//!
//! They disagree only about single quotes.

use std::borrow::Cow;

use cql_lite::types::serialization::{put_length_prefixed, put_vector_element};
use cql_lite::types::{CqlType, UdtType};

use super::{Converter, InvalidValue, Problem, Program, excerpt, is_composite, is_text};

type Result<T> = std::result::Result<T, Failure>;

enum Failure {
    Structure(Problem),
    Element(InvalidValue),
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Failure::Structure(problem)
    }
}

/// What single quotes mean.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SingleQuotes {
    /// They enclose text, in which they are doubled.
    Doubled,
    /// They enclose text with backslash escapes.
    Escaped,
    /// They are ordinary characters.
    Ordinary,
}

/// Parses a whole field.
pub(super) fn parse(
    converter: Converter<'_>,
    ty: &CqlType,
    field: &str,
) -> std::result::Result<Vec<u8>, InvalidValue> {
    let read = |single_quotes| Parser::parse_all(converter, single_quotes, ty, field);
    let result = match converter.program {
        Some(Program::Pandas | Program::DuckDb) => read(SingleQuotes::Escaped),
        Some(Program::Postgres) => read(SingleQuotes::Ordinary),
        None if field.contains('\\') && field.contains('\'') => {
            match (read(SingleQuotes::Doubled), read(SingleQuotes::Escaped)) {
                (Ok(first), Ok(second)) if first != second => Err(Problem::Quoting.into()),
                (first, second) => first.or(second),
            }
        }
        Some(Program::Helenus | Program::Dsbulk) | None => read(SingleQuotes::Doubled),
    };
    result.map_err(|failure| match failure {
        Failure::Structure(problem) => problem.of(field, ty),
        Failure::Element(invalid) => invalid,
    })
}

/// Where a value stands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Element,
    Key,
    /// In a tuple or a user-defined type, where it may be null.
    Component,
}

struct Parser<'a> {
    converter: Converter<'a>,
    single_quotes: SingleQuotes,
    /// Whether spaces separate the elements, as in NumPy's arrays.
    has_spaced_elements: bool,
    /// Whether `=>` follows each key, as in PostgreSQL's `hstore`.
    has_arrows: bool,
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn parse_all(
        converter: Converter<'_>,
        single_quotes: SingleQuotes,
        ty: &CqlType,
        text: &str,
    ) -> Result<Vec<u8>> {
        let has_arrows = text.starts_with('"') && text.contains("\"=>");
        let text = match text.trim() {
            "set()" => Cow::Borrowed("{}"),
            pairs if has_arrows => Cow::Owned(format!("{{{pairs}}}")),
            text => Cow::Borrowed(text),
        };
        let has_spaced_elements =
            !text.contains(',') && converter.syntax.style.thousands_separator.is_none();
        let mut parser =
            Parser { converter, single_quotes, has_spaced_elements, has_arrows, rest: &text };
        let value = parser.composite(ty)?;
        if !parser.rest.is_empty() {
            return Err(Problem::Expected("nothing after the closing bracket").into());
        }
        Ok(value)
    }

    fn eat(&mut self, token: char) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn composite(&mut self, ty: &CqlType) -> Result<Vec<u8>> {
        let brackets = [('[', ']'), ('{', '}'), ('(', ')')];
        let found = brackets.into_iter().find(|(open, _)| self.eat(*open));
        let (_, close) = found.ok_or(Problem::Expected("brackets around the elements"))?;
        let mut out = Vec::new();
        match (ty.unfrozen(), close) {
            (CqlType::List(element) | CqlType::Set(element), _) => {
                let elements = self.elements(element, close)?;
                out.extend((elements.len() as i32).to_be_bytes());
                for element in &elements {
                    put_length_prefixed(&mut out, Some(element));
                }
            }
            (CqlType::Vector(element, dimension), _) => {
                let elements = self.elements(element, close)?;
                if elements.len() != *dimension {
                    return Err(Problem::ElementCount(elements.len()).into());
                }
                for value in &elements {
                    put_vector_element(&mut out, element, value);
                }
            }
            (CqlType::Map(key, value), '}') => return self.map(key, value),
            (CqlType::Udt(udt), '}') => return self.named_fields(udt),
            (CqlType::Udt(_) | CqlType::Tuple(_), ')' | ']') => return self.components(ty, close),
            (CqlType::Tuple(_), _) => return Err(Problem::Expected("'(' at the start").into()),
            _ => return Err(Problem::Expected("'{' at the start").into()),
        }
        Ok(out)
    }

    /// Calls `item` for each item, up to and including the bracket `close`.
    fn items(&mut self, close: char, mut item: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        if self.eat(close) {
            return Ok(());
        }
        loop {
            item(self)?;
            if self.eat(close) {
                return Ok(());
            }
            let is_spaced = self.has_spaced_elements
                && close == ']'
                && self.rest.starts_with(char::is_whitespace);
            if !is_spaced && !self.eat(',') {
                return Err(Problem::Expected("a comma or the closing bracket").into());
            }
        }
    }

    fn elements(&mut self, ty: &CqlType, close: char) -> Result<Vec<Vec<u8>>> {
        let mut elements = Vec::new();
        let (mut single_quoted, mut has_unspaced_comma) = (0, false);
        self.items(close, |parser| {
            // Python ends a tuple of one element with a comma.
            if close == ')' && elements.len() == 1 && parser.rest.starts_with(')') {
                return Ok(());
            }
            has_unspaced_comma |= !elements.is_empty() && !parser.rest.starts_with(' ');
            single_quoted += usize::from(parser.rest.trim_start().starts_with('\''));
            elements.push(parser.value(ty, close, Role::Element)?.ok_or(Problem::NullElement)?);
            Ok(())
        })?;
        // In an array of PostgreSQL, the single quotes would be part of the text.
        let may_be_postgres =
            close == '}' && has_unspaced_comma && self.converter.program.is_none();
        if may_be_postgres && (1..elements.len()).contains(&single_quoted) {
            return Err(Problem::Quoting.into());
        }
        Ok(elements)
    }

    fn map(&mut self, key: &CqlType, value: &CqlType) -> Result<Vec<u8>> {
        let mut entries = Vec::new();
        let mut count = 0_i32;
        self.items('}', |parser| {
            let key = parser.value(key, '}', Role::Key)?.ok_or(Problem::NullElement)?;
            parser.key_separator()?;
            let value = parser.value(value, '}', Role::Element)?.ok_or(Problem::NullElement)?;
            put_length_prefixed(&mut entries, Some(&key));
            put_length_prefixed(&mut entries, Some(&value));
            count += 1;
            Ok(())
        })?;
        Ok([&count.to_be_bytes(), entries.as_slice()].concat())
    }

    fn key_separator(&mut self) -> Result<()> {
        if self.eat(':') || self.eat('=') && (!self.has_arrows || self.eat('>')) {
            return Ok(());
        }
        Err(Problem::Expected("':' after a key").into())
    }

    fn components(&mut self, ty: &CqlType, close: char) -> Result<Vec<u8>> {
        let types = ty.unfrozen().children();
        let mut out = Vec::new();
        let mut count = 0;
        // PostgreSQL writes a row of one null like this.
        if close == ')' && types.len() == 1 && self.eat(close) {
            put_length_prefixed(&mut out, None);
            return Ok(out);
        }
        self.items(close, |parser| {
            if count == 1 && types.len() == 1 && parser.rest.starts_with(')') {
                return Ok(());
            }
            let ty = types.get(count).ok_or(Problem::Expected("fewer components"))?;
            put_length_prefixed(&mut out, parser.value(ty, close, Role::Component)?.as_deref());
            count += 1;
            Ok(())
        })?;
        // Only a CQL literal may leave out the last components.
        if count < types.len() && (close != ')' || !ty.unfrozen().is_tuple()) {
            return Err(Problem::ElementCount(count).into());
        }
        Ok(out)
    }

    fn named_fields(&mut self, udt: &UdtType) -> Result<Vec<u8>> {
        let mut values = vec![None; udt.fields.len()];
        self.items('}', |parser| {
            let name = match parser.quoted()? {
                Some(name) => name,
                None => parser.unquoted(&CqlType::Text, '}', Role::Key).to_owned(),
            };
            parser.key_separator()?;
            // `SELECT JSON` puts a name with capitals in a second pair of quotes.
            let field = udt.field(&name).or_else(|| udt.field(name.trim_matches('"')));
            let field = field.or_else(|| udt.field(&name.to_lowercase()));
            let (index, ty) = field.ok_or_else(|| Problem::UnknownField(excerpt(&name)))?;
            values[index] = parser.value(ty, '}', Role::Component)?;
            Ok(())
        })?;
        let mut out = Vec::new();
        for value in &values {
            put_length_prefixed(&mut out, value.as_deref());
        }
        Ok(out)
    }

    /// Parses a value within the brackets that end with `close`. Returns `None` for null.
    fn value(&mut self, ty: &CqlType, close: char, role: Role) -> Result<Option<Vec<u8>>> {
        self.rest = self.rest.trim_start();
        let in_string = Converter { is_json: false, ..self.converter };
        let text = if is_composite(ty) { self.quoted()? } else { self.enclosed(ty)? };
        match text {
            Some(text) if is_composite(ty) => {
                return Parser::parse_all(self.converter, self.single_quotes, ty, &text).map(Some);
            }
            Some(text) if text.is_empty() && ty.allows_empty() => return Ok(Some(Vec::new())),
            Some(text) => return scalar(in_string, ty, &text).map(Some),
            None if is_composite(ty) && self.rest.starts_with(['[', '{', '(']) => {
                return self.composite(ty).map(Some);
            }
            None => {}
        }
        let text = self.unquoted(ty, close, role);
        if self.is_null(text, close) {
            return Ok(None);
        }
        if ty.is_numeric() && self.continues_after_comma(ty) {
            return Err(Problem::CommaInNumber.into());
        }
        // cqlsh writes the text of the option NULL here too.
        let is_marker = role == Role::Component && text == self.converter.syntax.style.null;
        let value = if is_composite(ty) {
            Parser::parse_all(self.converter, self.single_quotes, ty, text)
        } else {
            scalar(self.converter, ty, text)
        };
        if is_marker && (value.is_err() || is_text(ty)) { Ok(None) } else { value.map(Some) }
    }

    fn is_null(&self, unquoted: &str, close: char) -> bool {
        match (self.converter.program, unquoted) {
            (_, "") => true,
            (Some(Program::Postgres), _) if close == ')' => false,
            (Some(Program::Postgres | Program::DuckDb), "None") => false,
            (_, text) => text == "None" || text.eq_ignore_ascii_case("null"),
        }
    }

    /// Returns whether the comma that follows a number may be a part of it.
    fn continues_after_comma(&self, ty: &CqlType) -> bool {
        let style = &self.converter.syntax.style;
        let is_separator = style.thousands_separator == Some(',')
            || style.decimal_separator == ',' && !ty.is_integer();
        is_separator
            && !self.converter.is_json
            && matches!(self.rest.as_bytes(), [b',', b'0'..=b'9', ..])
    }

    fn unquoted(&mut self, ty: &CqlType, close: char, role: Role) -> &'a str {
        let text = self.rest.trim_start();
        let ends_at_space =
            self.has_spaced_elements && (ty.is_numeric() || *ty == CqlType::Boolean);
        let is_end = |character: char| {
            character == ','
                || character == close
                || role == Role::Key && matches!(character, ':' | '=')
                || ends_at_space && character.is_whitespace()
        };
        let start = if text.starts_with("set()") { "set()".len() } else { 0 };
        let end = text[start..].find(is_end).map_or(text.len(), |end| start + end);
        self.rest = &text[end..];
        text[..end].trim_end()
    }

    /// Reads a string, if one is next.
    fn quoted(&mut self) -> Result<Option<String>> {
        let start = self.rest.trim_start();
        let unquoted = match (start.as_bytes().first(), self.single_quotes) {
            (Some(b'"'), _) | (Some(b'\''), SingleQuotes::Escaped) => unquote_escaped(start),
            (Some(b'\''), SingleQuotes::Doubled) => unquote_doubled(start),
            _ => return Ok(None),
        };
        let (text, rest) =
            unquoted.ok_or(Problem::Expected("a closing quote, or a valid escape"))?;
        self.rest = rest;
        Ok(Some(text))
    }

    /// Reads the text of a scalar that is in quotes, or in a constructor such as `UUID('…')`.
    fn enclosed(&mut self, ty: &CqlType) -> Result<Option<String>> {
        let start = self.rest;
        if *ty == CqlType::Blob
            && let Some((_, rest)) = start.strip_prefix('b').and_then(unquote_escaped)
        {
            self.rest = rest;
            return Ok(Some(start[..start.len() - rest.len()].to_owned()));
        }
        let rest =
            start.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "._".contains(c));
        let name = &start[..start.len() - rest.len()];
        let is_constructor = !name.is_empty() && (!is_text(ty) || name == "np.str_");
        let Some(arguments) = rest.strip_prefix('(').filter(|_| is_constructor) else {
            return self.quoted();
        };
        self.rest = arguments;
        let first = self.quoted()?;
        let (others, rest) = self.rest.split_once(')').ok_or(Problem::Expected("')'"))?;
        self.rest = rest;
        Ok(Some(first.or_else(|| python_time(name, others)).unwrap_or_else(|| others.to_owned())))
    }
}

fn scalar(converter: Converter<'_>, ty: &CqlType, text: &str) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    match converter.scalar(ty.unfrozen(), text, &mut out) {
        Ok(()) => Ok(out),
        Err(problem) => Err(Failure::Element(problem.of(text, ty))),
    }
}

/// Spells out the arguments of Python's `datetime.datetime`, `datetime.date` or `datetime.time`.
fn python_time(name: &str, arguments: &str) -> Option<String> {
    let arguments = arguments.strip_suffix(", tzinfo=datetime.timezone.utc").unwrap_or(arguments);
    let numbers = arguments.split(", ").map(|number| number.parse().ok());
    let mut numbers = numbers.collect::<Option<Vec<u32>>>()?;
    numbers.resize(7, 0);
    let time = |n: &[u32]| format!("{}:{}:{}.{:06}", n[0], n[1], n[2], n[3]);
    match name {
        "datetime.time" => Some(time(&numbers)),
        "datetime.date" | "datetime.datetime" => {
            Some(format!("{:04}-{}-{} {}", numbers[0], numbers[1], numbers[2], time(&numbers[3..])))
        }
        _ => None,
    }
}

/// Reads the CQL string at the start of `text`, and returns it with the rest.
fn unquote_doubled(text: &str) -> Option<(String, &str)> {
    let mut out = String::new();
    let mut rest = text;
    while let Some(opened) = rest.strip_prefix('\'') {
        if rest.len() < text.len() {
            out.push('\'');
        }
        let (part, after) = opened.split_once('\'')?;
        out.push_str(part);
        rest = after;
    }
    Some((out, rest))
}

/// Reads the string at the start of `text`, with the escapes of JSON, Python and PostgreSQL, none of
/// which contradicts another. Returns it with the rest.
pub(super) fn unquote_escaped(text: &str) -> Option<(String, &str)> {
    let quote = text.chars().next().filter(|first| matches!(first, '\'' | '"'))?;
    let mut out = String::new();
    let mut rest = &text[1..];
    loop {
        let (part, special) = rest.split_at(rest.find([quote, '\\'])?);
        out.push_str(part);
        let character;
        (character, rest) = match special.as_bytes() {
            [b'\\', ..] => unescape(&special[1..])?,
            [b'"', b'"', ..] => ('"', &special[2..]),
            _ => return Some((out, &special[1..])),
        };
        out.push(character);
    }
}

/// Reads what follows a backslash, and returns the character with the rest.
fn unescape(text: &str) -> Option<(char, &str)> {
    fn hex(text: &str, width: usize) -> Option<(u32, &str)> {
        let (digits, rest) = text.split_at_checked(width)?;
        Some((u32::from_str_radix(digits, 16).ok()?, rest))
    }
    let (letter, rest) = text.split_at_checked(1)?;
    let (code, rest) = match letter.as_bytes()[0] {
        plain @ (b'\\' | b'\'' | b'"' | b'/') => (plain.into(), rest),
        b'b' => (0x8, rest),
        b't' => (0x9, rest),
        b'n' => (0xa, rest),
        b'f' => (0xc, rest),
        b'r' => (0xd, rest),
        b'x' => hex(rest, 2)?,
        b'u' => hex(rest, 4)?,
        b'U' => hex(rest, 8)?,
        _ => return None,
    };
    if let Some(character) = char::from_u32(code) {
        return Some((character, rest));
    }
    let (low, rest) = hex(rest.strip_prefix("\\u")?, 4)?;
    let pair = [u16::try_from(code).ok()?, u16::try_from(low).ok()?];
    Some((char::decode_utf16(pair).next()?.ok()?, rest))
}
