//! Converts parsed JSON to serialized values.

use std::borrow::Cow;

use helenus_platform::meter::Meter;

use super::{Json, parse_json};
use crate::types::error::{Result, ValueError};
use crate::types::serialization::{CollectionBuilder, put_length_prefixed, put_vector_element};
use crate::types::{CqlType, UdtType, try_normalize, validate};

use super::super::{parse, parse_hex};

/// Converts `json` to a serialized value of type `ty`. Returns `None` for null.
pub fn from_json(ty: &CqlType, json: &Json) -> Result<Option<Vec<u8>>> {
    try_from_json(ty, json, &Meter::unlimited())
}

/// Like [`from_json`], but charges the sorting of sets and maps to `meter`.
pub fn try_from_json(ty: &CqlType, json: &Json, meter: &Meter) -> Result<Option<Vec<u8>>> {
    if *json == Json::Null {
        return Ok(None);
    }
    let bytes = read(ty, json)?;
    let normalized = try_normalize(ty, &bytes, meter)?.into_owned();
    Ok(Some(normalized))
}

/// Converts a JSON object key to an identifier: verbatim if it has inner quotes, lower-cased
/// otherwise.
pub fn key_to_identifier(key: &str) -> String {
    match key.strip_prefix('"').and_then(|key| key.strip_suffix('"')) {
        Some(quoted) => quoted.to_owned(),
        None => key.to_lowercase(),
    }
}

fn type_mismatch(description: &str, json: &Json) -> ValueError {
    let message = format!("Expected {description}, but got a {}: {json}", json.class_name());
    ValueError::invalid(message)
}

fn read(ty: &CqlType, json: &Json) -> Result<Vec<u8>> {
    let embedded = || parse_embedded_json(json);
    match ty {
        CqlType::Frozen(inner) => read(inner, json),
        CqlType::List(element) => {
            read_collection(element, &*embedded()?, "a list", "Invalid null element in list")
        }
        CqlType::Set(element) => {
            let description = "a list (representing a set)";
            read_collection(element, &*embedded()?, description, "Invalid null element in set")
        }
        CqlType::Map(key, value) => read_map(key, value, &*embedded()?),
        CqlType::Tuple(types) => read_tuple(types, &*embedded()?),
        CqlType::Udt(udt) => read_udt(udt, &*embedded()?),
        CqlType::Vector(element, dimension) => read_vector(element, *dimension, &*embedded()?),
        scalar => {
            let bytes = read_scalar(scalar, json)?;
            validate(scalar, &bytes)?;
            Ok(bytes)
        }
    }
}

/// Parses a nested value given as a string of JSON, which is the only form available to map keys.
fn parse_embedded_json(json: &Json) -> Result<Cow<'_, Json>> {
    match json {
        Json::String(text) => parse_json(text).map(Cow::Owned),
        other => Ok(Cow::Borrowed(other)),
    }
}

fn read_collection(
    ty: &CqlType,
    json: &Json,
    description: &str,
    null_message: &str,
) -> Result<Vec<u8>> {
    let Json::Array(elements) = json else { return Err(type_mismatch(description, json)) };
    let mut builder = CollectionBuilder::new();
    for element in elements {
        if *element == Json::Null {
            return Err(ValueError::invalid(null_message));
        }
        builder.element(&read(ty, element)?);
    }
    Ok(builder.finish())
}

fn read_map(key: &CqlType, value: &CqlType, json: &Json) -> Result<Vec<u8>> {
    let Json::Object(entries) = json else { return Err(type_mismatch("a map", json)) };
    let mut builder = CollectionBuilder::new();
    for (k, v) in entries {
        if *v == Json::Null {
            return Err(ValueError::invalid("Invalid null value in map"));
        }
        builder.entry(&read(key, &Json::String(k.clone()))?, &read(value, v)?);
    }
    Ok(builder.finish())
}

fn read_tuple(types: &[CqlType], json: &Json) -> Result<Vec<u8>> {
    let Json::Array(elements) = json else {
        return Err(type_mismatch("a list representation of a tuple", json));
    };
    let problem = match elements.len().cmp(&types.len()) {
        std::cmp::Ordering::Greater => "contains extra",
        std::cmp::Ordering::Less => "is missing",
        std::cmp::Ordering::Equal => return read_components(types.iter().zip(elements)),
    };
    let count = types.len();
    Err(ValueError::invalid(format!("Tuple {problem} items (expected {count}): {json}")))
}

fn read_components<'a>(
    components: impl Iterator<Item = (&'a CqlType, &'a Json)>,
) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    for (ty, json) in components {
        let bytes = if *json == Json::Null { None } else { Some(read(ty, json)?) };
        put_length_prefixed(&mut out, bytes.as_deref());
    }
    Ok(out)
}

fn read_udt(udt: &UdtType, json: &Json) -> Result<Vec<u8>> {
    let Json::Object(entries) = json else { return Err(type_mismatch("a map", json)) };
    let fields: Vec<_> =
        entries.iter().map(|(key, value)| (key_to_identifier(key), value)).collect();
    let unknown = fields.iter().find(|(name, _)| udt.field(name).is_none());
    if let Some((name, _)) = unknown {
        return Err(ValueError::invalid(format!(
            "Unknown field '{name}' in value of user defined type {}",
            udt.name
        )));
    }
    let value_of = |field: &str| {
        let last = fields.iter().rev().find(|(name, _)| name == field);
        last.map_or(&Json::Null, |(_, value)| *value)
    };
    read_components(udt.fields.iter().map(|(name, ty)| (ty, value_of(name))))
}

fn read_vector(element: &CqlType, dimension: usize, json: &Json) -> Result<Vec<u8>> {
    let Json::Array(elements) = json else { return Err(type_mismatch("a list", json)) };
    if elements.len() != dimension {
        return Err(ValueError::invalid(format!(
            "List had incorrect size: expected {dimension} but given {}; {json}",
            elements.len()
        )));
    }
    let mut out = Vec::new();
    for json in elements {
        if *json == Json::Null {
            return Err(ValueError::invalid("Invalid null element in list"));
        }
        let bytes = read(element, json)?;
        if bytes.is_empty() && !element.is_empty_meaningful() {
            return Err(ValueError::invalid("null is not supported inside vectors"));
        }
        put_vector_element(&mut out, element, &bytes);
    }
    Ok(out)
}

fn read_scalar(ty: &CqlType, json: &Json) -> Result<Vec<u8>> {
    match ty {
        CqlType::Tinyint => read_integer(ty, json, "a byte value"),
        CqlType::Smallint => read_integer(ty, json, "a short value"),
        CqlType::Int => read_integer(ty, json, "an int value"),
        CqlType::Bigint | CqlType::Counter => read_integer(ty, json, "a bigint value"),
        CqlType::Float => read_float(ty, json, "a float value"),
        CqlType::Double => read_float(ty, json, "a double value"),
        CqlType::Varint | CqlType::Decimal => match parse::parse(ty, &json.to_string()) {
            Ok(bytes) if !bytes.is_empty() || *ty == CqlType::Decimal => Ok(bytes),
            _ => Err(ValueError::invalid(format!(
                "Value '{json}' is not a valid representation of a {ty} value"
            ))),
        },
        CqlType::Boolean => match json {
            Json::Boolean(value) => Ok(vec![u8::from(*value)]),
            Json::String(text) => parse::parse(ty, text),
            _ => Err(type_mismatch("a boolean value", json)),
        },
        CqlType::Timestamp => match json {
            Json::String(text) => parse::parse(ty, text),
            Json::Number(text) if text.parse::<i64>().is_ok() => parse::parse(ty, text),
            _ => Err(type_mismatch("a long or a datestring representation of a date value", json)),
        },
        CqlType::Empty => match json {
            Json::String(text) if text.is_empty() => Ok(Vec::new()),
            _ => Err(type_mismatch("an empty string", json)),
        },
        CqlType::Blob | CqlType::Custom(_) => read_blob(json),
        CqlType::Legacy(legacy) => match json {
            Json::String(text) if !text.starts_with("0x") => legacy.parse(text),
            _ => read_blob(json),
        },
        _ => {
            let description = match ty {
                CqlType::Ascii => "an ascii string",
                CqlType::Text => "a UTF-8 string",
                CqlType::Uuid => "a string representation of a uuid",
                CqlType::Timeuuid => "a string representation of a timeuuid",
                CqlType::Inet => "a string representation of an inet value",
                CqlType::Date => "a string representation of a date value",
                CqlType::Time => "a string representation of a time value",
                _ => "a string representation of a duration",
            };
            match json {
                Json::String(text) => parse::parse(ty, text),
                _ => Err(type_mismatch(description, json)),
            }
        }
    }
}

/// Reads an integer from a JSON number or string.
fn read_integer(ty: &CqlType, json: &Json, description: &str) -> Result<Vec<u8>> {
    match json {
        Json::String(text) => parse::parse(ty, text),
        Json::Number(text) => parse::parse(ty, text).map_err(|_| type_mismatch(description, json)),
        _ => Err(type_mismatch(description, json)),
    }
}

fn read_float(ty: &CqlType, json: &Json, description: &str) -> Result<Vec<u8>> {
    match json {
        Json::String(text) | Json::Number(text) => parse::parse(ty, text),
        _ => Err(type_mismatch(description, json)),
    }
}

fn read_blob(json: &Json) -> Result<Vec<u8>> {
    let problem = match json {
        Json::String(text) => match text.strip_prefix("0x").map(parse_hex) {
            Some(Some(bytes)) => return Ok(bytes),
            Some(None) => "cannot parse it as hex bytes".to_owned(),
            None => format!("String representation of blob is missing 0x prefix: {text}"),
        },
        _ => format!("{} cannot be cast to String", json.class_name()),
    };
    let message = format!("Value '{json}' is not a valid blob representation: {problem}");
    Err(ValueError::invalid(message))
}
