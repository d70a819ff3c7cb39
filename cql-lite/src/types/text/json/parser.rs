//! Parses JSON with `serde_json`, keeping the digits of numbers and duplicate keys, and limiting
//! nesting depth and value count.

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::Json;
use crate::types::error::ValueError;

/// Maximum nesting depth of arrays and objects.
pub const DEPTH_MAX: usize = 200;

/// Maximum number of values in a document, excluding keys. Bounds the memory used.
pub const VALUES_MAX: usize = 1 << 19;

/// Maximum length of the input quoted in an error.
const QUOTED_CHARS_MAX: usize = 200;

/// Parses `text` as exactly one JSON value.
pub fn parse_json(text: &str) -> Result<Json, ValueError> {
    let mut deserializer = serde_json::Deserializer::from_str(text);
    deserializer.disable_recursion_limit();
    let parsed = JsonSeed { rest: text, depth: 0, value_count: 0 }.deserialize(&mut deserializer);
    parsed.and_then(|json| deserializer.end().map(|()| json)).map_err(|error| {
        let ellipsis = if text.chars().nth(QUOTED_CHARS_MAX).is_some() { "…" } else { "" };
        ValueError::invalid(format!(
            "Could not decode JSON string '{text:.QUOTED_CHARS_MAX$}{ellipsis}': {error}"
        ))
    })
}

/// Builds a [`Json`] in one pass.
///
/// Scalars are read as [`RawValue`]s to keep their digits. Reading containers that way would rescan
/// the input at every level, so `rest` tracks the deserializer's position to determine whether a
/// scalar or a container is next.
struct JsonSeed<'a> {
    rest: &'a str,
    depth: usize,
    value_count: usize,
}

impl JsonSeed<'_> {
    /// Advances to the next key or value.
    fn skip_punctuation(&mut self) {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\n', '\r', ',', ':', ']', '}']);
    }

    /// Advances past a key or scalar that the deserializer has read, and returns its text.
    fn consume<'a>(&mut self, token: &'a RawValue) -> &'a str {
        self.skip_punctuation();
        self.rest = self.rest.get(token.get().len()..).unwrap_or_default();
        token.get()
    }
}

fn unescape<E: Error>(string: &str) -> Result<String, E> {
    serde_json::from_str(string).map_err(E::custom)
}

impl<'de> DeserializeSeed<'de> for &mut JsonSeed<'de> {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        if self.depth > DEPTH_MAX {
            return Err(Error::custom("nesting is too deep"));
        }
        self.value_count += 1;
        if self.value_count > VALUES_MAX {
            return Err(Error::custom(format_args!("more than {VALUES_MAX} values")));
        }
        self.skip_punctuation();
        if let Some(rest) = self.rest.strip_prefix(['[', '{']) {
            self.rest = rest;
            self.depth += 1;
            let container = deserializer.deserialize_any(&mut *self);
            self.depth -= 1;
            return container;
        }
        Ok(match self.consume(<&RawValue>::deserialize(deserializer)?) {
            "null" => Json::Null,
            "true" => Json::Boolean(true),
            "false" => Json::Boolean(false),
            string if string.starts_with('"') => Json::String(unescape(string)?),
            number => Json::Number(number.to_owned()),
        })
    }
}

impl<'de> Visitor<'de> for &mut JsonSeed<'de> {
    type Value = Json;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Json, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = array.next_element_seed(&mut *self)? {
            elements.push(element);
        }
        Ok(Json::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Json, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = object.next_key()? {
            let key = unescape(self.consume(key))?;
            entries.push((key, object.next_value_seed(&mut *self)?));
        }
        Ok(Json::Object(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_digits_and_duplicate_keys() {
        let text = r#" {"a" : [[], {}, 1.10, -0], "[": "]", "a": {"b": [1E999, [12345678901234567890123]]}}"#;
        let expected = "{a=[[], {}, 1.10, -0], [=], a={b=[1E999, [12345678901234567890123]]}}";
        assert_eq!(parse_json(text).unwrap().to_string(), expected);
    }

    #[test]
    fn limits_depth_and_value_count() {
        let nested = |depth| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
        assert!(parse_json(&nested(DEPTH_MAX)).is_ok());
        assert!(parse_json(&nested(DEPTH_MAX + 1)).unwrap_err().message.contains("too deep"));
        let flat = |count: usize| format!("[{}1]", "1,".repeat(count - 2));
        assert!(parse_json(&flat(VALUES_MAX)).is_ok());
        assert!(parse_json(&flat(VALUES_MAX + 1)).unwrap_err().message.contains("…': more than"));
    }
}
