//! Formats serialized values as JSON.

use helenus_platform::meter::Meter;

use crate::types::error::Result;
use crate::types::value::{Value, decode_result};
use crate::types::{CqlType, UdtType, cost, serialization};

use super::super::print::format_scalar;
use super::super::{hex, print_timestamp_json};

/// The cost of formatting a value, apart from its length, in nanoseconds.
const VALUE_COST: usize = 100;
/// The cost of escaping a byte of text or formatting one of a blob, in nanoseconds.
const BYTE_COST: usize = 4;
/// Long strings are converted in pieces of this size, to bound the temporary copies.
const CHUNK_BYTES: usize = 16 << 10;

/// Formats a serialized value as JSON, like `toJson`. `None` becomes `null`.
pub fn to_json(ty: &CqlType, value: Option<&[u8]>) -> Result<String> {
    print(ty, value, Format::Cassandra)
}

/// Formats a serialized value as JSON that round-trips through [`from_json`](super::from_json). NaN
/// and infinities become strings, where [`to_json`] writes `null`, and a zero duration is `"0s"`.
pub fn to_json_with_nan(ty: &CqlType, value: Option<&[u8]>) -> Result<String> {
    print(ty, value, Format::Lossless)
}

/// The representation of the values that Cassandra's JSON loses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Cassandra,
    Lossless,
}

fn print(ty: &CqlType, value: Option<&[u8]>, format: Format) -> Result<String> {
    let meter = Meter::unlimited();
    let mut writer = JsonWriter { format, ..JsonWriter::new(&meter) };
    writer.value(ty, value)?;
    Ok(writer.finish())
}

/// Formats `text` as an escaped JSON string.
pub fn quote(text: &str) -> String {
    ["\"", &escape(text), "\""].concat()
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

/// Builds JSON text within the limits of a [`Meter`], in which the text remains allocated.
///
/// The text can be far longer than the value, since it names every field of every UDT. Each method
/// fails if a value is malformed or exceeds a limit.
pub struct JsonWriter<'a> {
    out: String,
    format: Format,
    meter: &'a Meter,
}

impl<'a> JsonWriter<'a> {
    /// Creates a writer that formats like [`to_json`].
    pub fn new(meter: &'a Meter) -> JsonWriter<'a> {
        JsonWriter { out: String::new(), format: Format::Cassandra, meter }
    }

    /// Returns the text.
    pub fn finish(self) -> String {
        self.out
    }

    /// Appends `text` unchanged.
    pub fn raw(&mut self, text: &str) -> Result<()> {
        let required = self.out.len() + text.len();
        if required > self.out.capacity() {
            let capacity = required.max(2 * self.out.capacity()).max(32);
            self.meter.allocate(capacity - self.out.capacity())?;
            self.out.reserve_exact(capacity - self.out.len());
        }
        self.out.push_str(text);
        Ok(())
    }

    /// Appends `text` as an escaped string.
    pub fn string(&mut self, mut text: &str) -> Result<()> {
        self.raw("\"")?;
        while !text.is_empty() {
            let (chunk, rest) = text.split_at(text.floor_char_boundary(CHUNK_BYTES));
            let escaped = escape(chunk);
            self.meter.charge(BYTE_COST * escaped.len())?;
            self.raw(&escaped)?;
            text = rest;
        }
        self.raw("\"")
    }

    /// Appends a serialized value. `None` becomes `null`.
    pub fn value(&mut self, ty: &CqlType, value: Option<&[u8]>) -> Result<()> {
        self.meter.charge(VALUE_COST)?;
        let Some(bytes) = value else { return self.raw("null") };
        let ty = ty.unfrozen();
        let is_container = matches!(
            ty,
            CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) | CqlType::Vector(..)
        );
        // The list of elements takes 16 bytes for each, which takes at least four in the value.
        let temporary_bytes = if is_container { 4 * bytes.len() } else { bytes.len() };
        self.meter.allocate(temporary_bytes)?;
        match ty {
            CqlType::List(element) | CqlType::Set(element) => {
                let elements = serialization::nullable_list_elements(bytes)?;
                self.array(elements.into_iter().map(|value| (&**element, value)))?;
            }
            CqlType::Vector(element, dimension) => {
                let elements = serialization::vector_elements(bytes, element, *dimension)?;
                self.array(elements.into_iter().map(|value| (&**element, Some(value))))?;
            }
            CqlType::Tuple(_) => self.array(serialization::typed_components(ty, bytes)?)?,
            CqlType::Map(key, value) => self.map(key, value, bytes)?,
            CqlType::Udt(udt) => self.udt(udt, bytes)?,
            CqlType::Legacy(legacy) if legacy.scalar_type().is_some() && bytes.len() == 16 => {
                self.string(&legacy.to_text(bytes)?)?;
            }
            CqlType::Empty => self.string("")?,
            scalar => self.scalar(scalar, bytes)?,
        }
        self.meter.release(temporary_bytes);
        Ok(())
    }

    fn array<'v>(
        &mut self,
        elements: impl Iterator<Item = (&'v CqlType, Option<&'v [u8]>)>,
    ) -> Result<()> {
        self.raw("[")?;
        for (index, (ty, element)) in elements.enumerate() {
            if index > 0 {
                self.raw(", ")?;
            }
            self.value(ty, element)?;
        }
        self.raw("]")
    }

    fn map(&mut self, key_type: &CqlType, value_type: &CqlType, bytes: &[u8]) -> Result<()> {
        let elements = serialization::map_elements(bytes)?.collect_nullable()?;
        self.raw("{")?;
        for (index, [key, value]) in elements.as_chunks().0.iter().enumerate() {
            if index > 0 {
                self.raw(", ")?;
            }
            self.key(key_type, *key)?;
            self.raw(": ")?;
            self.value(value_type, *value)?;
        }
        self.raw("}")
    }

    /// Appends a map key. JSON keys must be strings, so other values are quoted.
    fn key(&mut self, ty: &CqlType, key: Option<&[u8]>) -> Result<()> {
        let mut writer = JsonWriter { out: String::new(), ..*self };
        writer.value(ty, key)?;
        let text = writer.finish();
        if text.starts_with('"') {
            self.raw(&text)?;
        } else if text.contains('\\') && has_nested_map_keys(ty) {
            // Each level of keys would double the backslashes. These escapes keep their number.
            self.meter.allocate(12 * text.len())?;
            self.raw("\"")?;
            self.raw(&text.replace('\\', r"\u005C").replace('"', r"\u0022"))?;
            self.raw("\"")?;
            self.meter.release(12 * text.len());
        } else {
            self.string(&text)?;
        }
        self.meter.release(text.capacity());
        Ok(())
    }

    fn udt(&mut self, udt: &UdtType, bytes: &[u8]) -> Result<()> {
        let values = serialization::udt_fields(bytes, udt)?;
        self.raw("{")?;
        for (index, ((name, ty), value)) in udt.fields.iter().zip(values).enumerate() {
            if index > 0 {
                self.raw(", ")?;
            }
            // A name that is not all lower case keeps its own quotes inside the JSON string.
            if *name == name.to_lowercase() {
                self.string(name)?;
            } else {
                self.string(&format!("\"{name}\""))?;
            }
            self.raw(": ")?;
            self.value(ty, value)?;
        }
        self.raw("}")
    }

    fn scalar(&mut self, ty: &CqlType, bytes: &[u8]) -> Result<()> {
        if matches!(ty, CqlType::Varint | CqlType::Decimal) {
            // A large scale is printed as an exponent.
            self.meter.charge(cost::arithmetic(cost::digits(&CqlType::Varint, bytes)))?;
        }
        match decode_result(ty, bytes)? {
            Value::Ascii(text) | Value::Text(text) => self.string(&text),
            Value::Blob(blob) => {
                self.raw("\"0x")?;
                for chunk in blob.chunks(CHUNK_BYTES) {
                    self.meter.charge(2 * BYTE_COST * chunk.len())?;
                    self.raw(&hex(chunk))?;
                }
                self.raw("\"")
            }
            value => self.raw(&scalar_text(&value, self.format)),
        }
    }
}

/// Returns whether `ty` contains a map whose keys contain a map.
fn has_nested_map_keys(ty: &CqlType) -> bool {
    let is_map = |ty: &CqlType| matches!(ty, CqlType::Map(..));
    ty.any(&|ty| matches!(ty, CqlType::Map(key, _) if key.any(&is_map)))
}

fn scalar_text(value: &Value, format: Format) -> String {
    let non_finite = || match format {
        Format::Cassandra => "null".to_owned(),
        Format::Lossless => quote(&format_scalar(value)),
    };
    match value {
        Value::Float(number) if !number.is_finite() => non_finite(),
        Value::Double(number) if !number.is_finite() => non_finite(),
        Value::Decimal(value) => value.to_string(),
        Value::Timestamp(value) => quote(&print_timestamp_json(*value)),
        // Cassandra prints a zero duration as an empty string, which it cannot read back.
        Value::Duration(value) if format == Format::Lossless && *value == Default::default() => {
            quote("0s")
        }
        Value::Date(_) | Value::Time(_) | Value::Duration(_) => quote(&format_scalar(value)),
        Value::Timeuuid(_) | Value::Uuid(_) | Value::Inet(_) => quote(&format_scalar(value)),
        // Empty values are empty strings.
        Value::Empty => quote(""),
        _ => format_scalar(value),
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

    #[test]
    fn zero_duration_reads_back() {
        let ty = CqlType::List(Box::new(CqlType::Duration));
        let bytes = from_json(&ty, &parse_json(r#"["0s", "1h"]"#).unwrap()).unwrap().unwrap();
        assert_eq!(to_json_with_nan(&ty, Some(&bytes)).unwrap(), r#"["0s", "1h"]"#);
        assert_eq!(to_json(&ty, Some(&bytes)).unwrap(), r#"["", "1h"]"#);
    }
}
