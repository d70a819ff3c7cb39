//! Reads the one number that matters in a collector's response.

use helenus_platform::codec::Reader;

use super::encode::{FIXED64, LENGTH_DELIMITED, VARINT};

const FIXED32: u8 = 5;

/// The value of a protobuf field.
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// Returns `partial_success.rejected_spans` of an `ExportTraceServiceResponse`, or `None` if the
/// message is malformed.
pub(super) fn rejected_spans(response: &[u8]) -> Option<u64> {
    let mut rejected = 0;
    for partial_success in first_fields(response)? {
        let Value::Bytes(partial_success) = partial_success else { return None };
        for count in first_fields(partial_success)? {
            let Value::Number(count) = count else { return None };
            rejected = count.cast_signed().max(0).unsigned_abs();
        }
    }
    Some(rejected)
}

/// Returns each occurrence of field 1 in a message.
fn first_fields(message: &[u8]) -> Option<Vec<Value<'_>>> {
    let mut reader = Reader::new(message);
    let mut values = Vec::new();
    while !reader.is_empty() {
        let tag = read_varint(&mut reader)?;
        let value = match (tag & 7) as u8 {
            VARINT => Value::Number(read_varint(&mut reader)?),
            LENGTH_DELIMITED => {
                let length = usize::try_from(read_varint(&mut reader)?).ok()?;
                Value::Bytes(reader.bytes(length).ok()?)
            }
            FIXED64 => reader.bytes(8).map(|_| Value::Fixed).ok()?,
            FIXED32 => reader.bytes(4).map(|_| Value::Fixed).ok()?,
            _ => return None,
        };
        match tag >> 3 {
            0 => return None,
            1 => values.push(value),
            _ => {}
        }
    }
    Some(values)
}

/// Unlike in Helenus's own formats, a protobuf varint may be padded.
fn read_varint(reader: &mut Reader<'_>) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = reader.u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceResponse,
    };
    use prost::Message;

    use super::*;

    #[test]
    fn responses_of_the_generated_types_are_decoded() {
        assert_eq!(rejected_spans(b""), Some(0));
        for (count, expected) in [(0, 0), (300, 300), (-1, 0)] {
            let error_message = "too many".to_owned();
            let outcome = ExportTracePartialSuccess { rejected_spans: count, error_message };
            let mut bytes =
                ExportTraceServiceResponse { partial_success: Some(outcome) }.encode_to_vec();
            assert_eq!(rejected_spans(&bytes[..bytes.len() - 1]), None);
            // A later version of the protocol may add fields.
            bytes.extend([2 << 3 | FIXED32, 1, 2, 3, 4, 3 << 3 | VARINT, 0x80, 0]);
            assert_eq!(rejected_spans(&bytes), Some(expected));
        }
        for text in ["{}", "OK", "{\"partialSuccess\":{}}", "\0"] {
            assert_eq!(rejected_spans(text.as_bytes()), None, "{text}");
        }
    }
}
