//! Formats serialized values as JSON.

use crate::types::error::Result;
use crate::types::value::{Value, decode_result};
use crate::types::{CqlType, UdtType};

use super::super::{
    hex, java_double, java_float, print_date, print_inet, print_time, print_timestamp_json,
    print_uuid,
};

/// Formats a serialized value as JSON, like `toJson`. `None` becomes `null`.
pub fn to_json(ty: &CqlType, value: Option<&[u8]>) -> Result<String> {
    print(ty, value, NonFiniteFormat::Null)
}

/// Formats a serialized value as JSON that round-trips through [`from_json`](super::from_json). NaN
/// and infinities become strings, where [`to_json`] writes `null`.
pub fn to_json_with_nan(ty: &CqlType, value: Option<&[u8]>) -> Result<String> {
    print(ty, value, NonFiniteFormat::String)
}

/// The representation of NaN and infinities, which JSON numbers cannot express.
#[derive(Clone, Copy)]
enum NonFiniteFormat {
    Null,
    String,
}

fn print(ty: &CqlType, value: Option<&[u8]>, non_finite: NonFiniteFormat) -> Result<String> {
    let mut out = String::new();
    match value {
        Some(bytes) => write(ty, &decode_result(ty, bytes)?, non_finite, &mut out),
        None => out.push_str("null"),
    }
    Ok(out)
}

/// Formats `text` as an escaped JSON string.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    out.push_str(&escape(text));
    out.push('"');
    out
}

fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c < ' ' => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c => out.push(c),
        }
    }
    out
}

fn write(ty: &CqlType, value: &Value, non_finite: NonFiniteFormat, out: &mut String) {
    match (value, ty.unfrozen()) {
        (Value::List(elements) | Value::Set(elements), CqlType::List(ty) | CqlType::Set(ty)) => {
            write_array(elements.iter().map(|element| (&**ty, Some(element))), non_finite, out);
        }
        (Value::Vector(elements), CqlType::Vector(ty, _)) => {
            write_array(elements.iter().map(|element| (&**ty, Some(element))), non_finite, out);
        }
        (Value::Tuple(components), CqlType::Tuple(types)) => {
            write_array(types.iter().zip(components.iter().map(Option::as_ref)), non_finite, out);
        }
        (Value::Map(entries), CqlType::Map(key, value)) => {
            out.push('{');
            for (index, (k, v)) in entries.iter().enumerate() {
                if index > 0 {
                    out.push_str(", ");
                }
                write_key(key, k, non_finite, out);
                out.push_str(": ");
                write(value, v, non_finite, out);
            }
            out.push('}');
        }
        (Value::Udt(fields), CqlType::Udt(udt)) => write_udt(udt, fields, non_finite, out),
        (scalar, _) => write_scalar(scalar, non_finite, out),
    }
}

fn write_array<'a>(
    elements: impl Iterator<Item = (&'a CqlType, Option<&'a Value>)>,
    non_finite: NonFiniteFormat,
    out: &mut String,
) {
    out.push('[');
    for (index, (ty, element)) in elements.enumerate() {
        if index > 0 {
            out.push_str(", ");
        }
        write_nullable(ty, element, non_finite, out);
    }
    out.push(']');
}

fn write_nullable(
    ty: &CqlType,
    value: Option<&Value>,
    non_finite: NonFiniteFormat,
    out: &mut String,
) {
    match value {
        Some(value) => write(ty, value, non_finite, out),
        None => out.push_str("null"),
    }
}

/// Writes a map key. JSON keys must be strings, so other values are quoted.
fn write_key(ty: &CqlType, key: &Value, non_finite: NonFiniteFormat, out: &mut String) {
    let mut text = String::new();
    write(ty, key, non_finite, &mut text);
    if text.starts_with('"') {
        out.push_str(&text);
    } else if text.contains(r"\\\") && has_nested_map_keys(ty) {
        // Each level of keys would double the backslashes. These escapes keep their number.
        out.push('"');
        out.push_str(&text.replace('\\', r"\u005C").replace('"', r"\u0022"));
        out.push('"');
    } else {
        out.push_str(&quote(&text));
    }
}

/// Returns whether `ty` contains a map whose keys contain a map.
fn has_nested_map_keys(ty: &CqlType) -> bool {
    let is_map = |ty: &CqlType| matches!(ty, CqlType::Map(..));
    ty.any(&|ty| matches!(ty, CqlType::Map(key, _) if key.any(&is_map)))
}

fn write_udt(
    udt: &UdtType,
    fields: &[Option<Value>],
    non_finite: NonFiniteFormat,
    out: &mut String,
) {
    out.push('{');
    for (index, ((name, ty), value)) in udt.fields.iter().zip(fields).enumerate() {
        if index > 0 {
            out.push_str(", ");
        }
        // A name that is not all lower case keeps its own quotes inside the JSON string.
        let is_lowercase = *name == name.to_lowercase();
        out.push_str(&if is_lowercase { quote(name) } else { quote(&format!("\"{name}\"")) });
        out.push_str(": ");
        write_nullable(ty, value.as_ref(), non_finite, out);
    }
    out.push('}');
}

fn write_scalar(value: &Value, non_finite: NonFiniteFormat, out: &mut String) {
    match value {
        Value::Ascii(text) | Value::Text(text) => out.push_str(&quote(text)),
        Value::Blob(bytes) => out.push_str(&format!("\"0x{}\"", hex(bytes))),
        Value::Boolean(value) => out.push_str(&value.to_string()),
        Value::Tinyint(value) => out.push_str(&value.to_string()),
        Value::Smallint(value) => out.push_str(&value.to_string()),
        Value::Int(value) => out.push_str(&value.to_string()),
        Value::Bigint(value) | Value::Counter(value) => out.push_str(&value.to_string()),
        Value::Varint(value) => out.push_str(&value.to_string()),
        Value::Decimal(value) => out.push_str(&value.to_string()),
        Value::Float(value) if !value.is_finite() => {
            write_non_finite(&java_float(*value), non_finite, out);
        }
        Value::Double(value) if !value.is_finite() => {
            write_non_finite(&java_double(*value), non_finite, out);
        }
        Value::Float(value) => out.push_str(&java_float(*value)),
        Value::Double(value) => out.push_str(&java_double(*value)),
        Value::Date(value) => out.push_str(&quote(&print_date(*value))),
        Value::Time(value) => out.push_str(&quote(&print_time(*value))),
        Value::Timestamp(value) => out.push_str(&quote(&print_timestamp_json(*value))),
        Value::Timeuuid(value) | Value::Uuid(value) => out.push_str(&quote(&print_uuid(value))),
        Value::Inet(value) => out.push_str(&quote(&print_inet(value))),
        Value::Duration(value) => out.push_str(&quote(&value.to_string())),
        Value::Null => out.push_str("null"),
        // Empty values are empty strings.
        _ => out.push_str("\"\""),
    }
}

fn write_non_finite(name: &str, non_finite: NonFiniteFormat, out: &mut String) {
    match non_finite {
        NonFiniteFormat::Null => out.push_str("null"),
        NonFiniteFormat::String => out.push_str(&quote(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{from_json, parse_json};
    use super::*;

    #[test]
    fn nan_and_infinities_read_back_from_strings() {
        let key = Box::new(CqlType::Float);
        let ty = CqlType::Map(key, Box::new(CqlType::List(Box::new(CqlType::Double))));
        let text = r#"{"NaN": ["NaN", "Infinity", "-Infinity", 1.5]}"#;
        let bytes = from_json(&ty, &parse_json(text).unwrap()).unwrap().unwrap();
        assert_eq!(to_json_with_nan(&ty, Some(&bytes)).unwrap(), text);
        let plain = to_json(&ty, Some(&bytes)).unwrap();
        assert_eq!(plain, r#"{"null": [null, null, null, 1.5]}"#);
    }
}
