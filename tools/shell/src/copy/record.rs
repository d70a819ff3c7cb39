//! Binary records, in which the rows of a Parquet file pass between the stages of COPY.
//!
//! A record has the serialization of a tuple with one component per column.

use cql_lite::types::serialization::put_length_prefixed;
use helenus_platform::codec::Reader;

/// Maximum size of a record.
#[cfg(feature = "parquet")]
pub(super) const RECORD_BYTES_MAX: usize = 256 << 20;

/// Appends a record.
pub(super) fn write<'a>(out: &mut Vec<u8>, values: impl Iterator<Item = Option<&'a [u8]>>) {
    for value in values {
        put_length_prefixed(out, value);
    }
}

/// Returns the length and the `count` values of the first record of `bytes`.
pub(super) fn read(bytes: &[u8], count: usize) -> (usize, Vec<Option<&[u8]>>) {
    let mut reader = Reader::new(bytes);
    let mut values = Vec::with_capacity(count);
    for _ in 0..count {
        let length = reader.i32_be();
        debug_assert!(length.is_ok(), "records are written whole by this process");
        let length = length.ok().and_then(|length| usize::try_from(length).ok());
        values.push(length.and_then(|length| reader.bytes(length).ok()));
    }
    (reader.position(), values)
}
