//! The records of a JSON file: objects one after another, or in one array.
//!
//! `serde_json` parses each object. Its end is found beforehand, so that a broken one fails alone.

use std::borrow::Cow;
use std::fmt;

use cql_lite::types::CqlType;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::fields::{Field, Fields, Meaning};
use super::input::Input;
use super::{Origin, Row, Source};
use crate::copy::error::InputError;
use crate::copy::notes;
use crate::copy::options::CopyOptions;
use crate::copy::row_error::RowError;
use crate::copy::value::{Converter, excerpt};
use crate::error::ShellError;

/// Numbers that JSON lacks, but that Python and DuckDB write.
const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

pub(super) struct JsonSource<'a> {
    input: Input<'a>,
    fields: &'a Fields,
    converter: Converter<'a>,
    /// Whether the records are in an array that has not been closed.
    is_in_array: bool,
    /// Whether the first object has write times or TTLs.
    has_times: bool,
    /// The size of the current record.
    length: usize,
    /// The last key at each position, as it is written, with its meaning.
    keys: Vec<(String, Option<Meaning>)>,
}

impl<'a> JsonSource<'a> {
    pub(super) fn open(
        mut input: Input<'a>,
        options: &'a CopyOptions,
        fields: &'a Fields,
    ) -> Result<Self, ShellError> {
        input.consume(input.preamble_length(0));
        let rest = input.bytes().trim_ascii_start();
        let is_in_array = rest.starts_with(b"[");
        if is_in_array {
            input.consume(input.bytes().len() - rest.len() + 1);
        }
        let converter = Converter { is_json: true, ..Converter::new(&options.syntax) };
        let keys = Vec::new();
        let mut source =
            JsonSource { input, fields, converter, is_in_array, has_times: false, length: 0, keys };
        source.has_times = source.starts_with_times()?;
        Ok(source)
    }

    fn starts_with_times(&mut self) -> Result<bool, ShellError> {
        let first = self.input.parse(|bytes, is_complete| {
            let bytes = bytes.trim_ascii_start();
            let length = value_length(bytes, true).or(is_complete.then_some(bytes.len()))?;
            Some(String::from_utf8_lossy(&bytes[..length]).into_owned())
        });
        let first = first?.unwrap_or_default();
        let is_time = |(key, _): &(&RawValue, _)| {
            let meaning = unquote(key.get()).ok().and_then(|name| self.fields.resolve(&name));
            matches!(meaning, Some(Meaning::Field(index)) if index >= self.fields.first_time_field)
        };
        Ok(members(&first).is_ok_and(|members| members.iter().any(is_time)))
    }

    fn field_count(&self) -> usize {
        if self.has_times { self.fields.all.len() } else { self.fields.first_time_field }
    }

    fn convert_value(
        &self,
        field: &Field,
        raw: &str,
        slot: usize,
        row: &mut Row,
    ) -> Result<(), RowError> {
        let is_string = raw.starts_with('"');
        let text = if is_string { unquote(raw)? } else { Cow::Borrowed(raw) };
        // As in `INSERT JSON`, an empty string is the value of zero bytes, in the types that have one.
        if raw == "null" || text.is_empty() && !matches!(field.ty, CqlType::Frozen(_)) {
            row.set(slot, (is_string && field.ty.allows_empty()).then_some(&[]));
            return Ok(());
        }
        let converter = Converter { is_json: !is_string, ..self.converter };
        let written = row.write(slot, |out| converter.convert(&field.ty, &text, out));
        written.map_err(|cause| RowError::Field { column: field.name.clone(), cause })
    }

    fn convert_members(&self, members: &[Member<'_>], row: &mut Row) -> Result<(), RowError> {
        for ((_, value), (key, meaning)) in members.iter().zip(&self.keys) {
            match *meaning {
                Some(Meaning::Skipped) => {}
                Some(Meaning::Field(index)) if !row.is_absent(index) => {
                    return Err(RowError::DuplicateColumn(self.fields.all[index].name.clone()));
                }
                Some(Meaning::Field(index)) if index < self.field_count() => {
                    self.convert_value(&self.fields.all[index], value.get(), index, row)?;
                }
                _ => return Err(RowError::UnknownColumn(excerpt(&unquote(key)?))),
            }
        }
        Ok(())
    }
}

impl Source for JsonSource<'_> {
    fn origin(&self) -> Origin {
        Origin {
            name: self.input.name.clone(),
            preamble: notes::line(notes::JSON),
            binary_columns: None,
        }
    }

    fn fields(&self) -> Vec<usize> {
        (0..self.field_count()).collect()
    }

    fn advance(&mut self) -> Result<bool, ShellError> {
        loop {
            self.input.consume(std::mem::take(&mut self.length));
            let is_in_array = self.is_in_array;
            let found = self.input.parse(|bytes, is_complete| {
                let is_gap = |byte: &&u8| byte.is_ascii_whitespace() || **byte == b',';
                match bytes.iter().take_while(is_gap).count() {
                    0 if bytes[0] == b']' && is_in_array => Some((1, false)),
                    0 => {
                        let length = value_length(bytes, is_in_array);
                        Some((length.or(is_complete.then_some(bytes.len()))?, true))
                    }
                    gap => Some((gap, false)),
                }
            });
            let Some((length, is_record)) = found? else {
                return if is_in_array {
                    Err(self.input.error(InputError::OpenArray))
                } else {
                    Ok(false)
                };
            };
            self.length = length;
            if is_record {
                return Ok(true);
            }
            self.is_in_array &= self.input.bytes()[0] != b']';
        }
    }

    fn record(&self) -> (u64, &[u8]) {
        (self.input.line, &self.input.bytes()[..self.length])
    }

    fn convert(&mut self, row: &mut Row) -> Result<bool, RowError> {
        let text = self.input.text(&self.input.bytes()[..self.length])?;
        if !text.starts_with('{') {
            return Err(RowError::NotAnObject);
        }
        let quoted;
        let members = match members(text) {
            Ok(members) => members,
            Err(error) => {
                quoted = quote_non_finite(text);
                members(&quoted).map_err(|_| RowError::Json(error))?
            }
        };
        for (position, (key, _)) in members.iter().enumerate() {
            if self.keys.get(position).is_none_or(|(known, _)| known != key.get()) {
                self.keys.truncate(position);
                self.keys.push((key.get().to_owned(), self.fields.resolve(&unquote(key.get())?)));
            }
        }
        self.convert_members(&members, row).map_err(|error| {
            let is_container = |(_, value): &Member<'_>| value.get().starts_with(['{', '[']);
            if members.iter().all(is_container) { RowError::NotOneRow } else { error }
        })?;
        Ok(true)
    }

    fn bytes_read(&self) -> u64 {
        self.input.bytes_read.get()
    }
}

/// A key and a value, as they are written.
type Member<'a> = (&'a RawValue, &'a RawValue);

fn members(object: &str) -> serde_json::Result<Vec<Member<'_>>> {
    struct Members;
    impl<'de> Visitor<'de> for Members {
        type Value = Vec<Member<'de>>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut members = Vec::with_capacity(16);
            while let Some(member) = map.next_entry()? {
                members.push(member);
            }
            Ok(members)
        }
    }
    let mut deserializer = serde_json::Deserializer::from_str(object);
    let members = deserializer.deserialize_map(Members)?;
    deserializer.end().map(|()| members)
}

fn unquote(string: &str) -> Result<Cow<'_, str>, RowError> {
    if string.contains('\\') {
        return serde_json::from_str(string).map(Cow::Owned).map_err(RowError::Json);
    }
    Ok(Cow::Borrowed(&string[1..string.len() - 1]))
}

/// Returns the offsets of the bytes that are not in a string. A line end also ends a string.
fn outside_strings(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        while *bytes.get(offset)? == b'"' {
            offset += 1;
            loop {
                offset += memchr::memchr3(b'"', b'\\', b'\n', bytes.get(offset..)?)?;
                match bytes[offset..] {
                    [b'\n', ..] => break,
                    [b'"', ..] => break offset += 1,
                    [_, b'\n', ..] => offset += 1,
                    _ => offset += 2,
                }
            }
        }
        offset += 1;
        Some(offset - 1)
    })
}

/// Returns the length of the record at the start of `bytes`, if it ends within them.
fn value_length(bytes: &[u8], is_in_array: bool) -> Option<usize> {
    let mut depth = 0_usize;
    for offset in outside_strings(bytes) {
        match bytes[offset..] {
            [b'{' | b'[', ..] => depth += 1,
            [b'}' | b']', ..] if depth == 1 => return Some(offset + 1),
            [b'}' | b']', ..] if depth > 1 => depth -= 1,
            [b'\n' | b'\r', ..] if depth == 0 => return Some(offset),
            [b',' | b']', ..] if depth == 0 && is_in_array => return Some(offset.max(1)),
            // In JSON Lines, the next object starts here even if this one is cut short.
            [b'\n', b'{', ..] if !is_in_array => return Some(offset),
            _ => {}
        }
    }
    None
}

/// Turns the [`NON_FINITE`] numbers in `text` into strings.
fn quote_non_finite(text: &str) -> String {
    let mut out = String::new();
    let mut copied = 0;
    for offset in outside_strings(text.as_bytes()) {
        let starts_here = |word: &&str| text.as_bytes()[offset..].starts_with(word.as_bytes());
        if let Some(word) = NON_FINITE.into_iter().find(starts_here).filter(|_| offset >= copied) {
            out.extend([&text[copied..offset], "\"", word, "\""]);
            copied = offset + word.len();
        }
    }
    out + &text[copied..]
}
