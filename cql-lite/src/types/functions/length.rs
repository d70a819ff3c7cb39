//! `length` and `octet_length`.

use super::ScalarFunction;
use crate::types::CqlType;

/// Returns `length`. It counts UTF-16 code units, as Cassandra does.
pub(super) fn length() -> ScalarFunction {
    counting("length", CqlType::Text, |bytes| String::from_utf8_lossy(bytes).encode_utf16().count())
}

/// Returns `octet_length`, the size of a serialized value of type `argument`.
pub(super) fn octet_length(argument: CqlType) -> ScalarFunction {
    counting("octet_length", argument, <[u8]>::len)
}

fn counting(name: &str, argument: CqlType, count: fn(&[u8]) -> usize) -> ScalarFunction {
    ScalarFunction::new(name, vec![argument], CqlType::Int, move |values| {
        let Some(bytes) = values.first().copied().flatten() else { return Ok(None) };
        let count = i32::try_from(count(bytes)).unwrap_or(i32::MAX);
        Ok(Some(count.to_be_bytes().to_vec()))
    })
}
