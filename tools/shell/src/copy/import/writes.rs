//! The statements of one row, encoded so that many rows share a buffer.
//!
//! Each is a u16 [`StatementId`], a u16 count and a u32 length, followed by the bound values as the
//! protocol has them.

use cql_lite::wire::{BoundValue, Values};
use helenus_platform::codec::{Put, Reader};

use super::plan::StatementId;

const HEAD_BYTES: usize = 8;

/// Appends a statement.
pub(super) fn push<'a>(
    out: &mut Vec<u8>,
    statement: StatementId,
    values: impl Iterator<Item = BoundValue<'a>>,
) {
    let start = out.len();
    out.put_u16_be(statement);
    out.resize(start + HEAD_BYTES, 0);
    let mut count = 0_u16;
    for value in values {
        count += 1;
        match value {
            BoundValue::Null => out.put_i32_be(-1),
            BoundValue::Unset => out.put_i32_be(-2),
            BoundValue::Bytes(bytes) => {
                out.put_i32_be(bytes.len() as i32);
                out.put_bytes(bytes);
            }
        }
    }
    let length = (out.len() - start - HEAD_BYTES) as u32;
    out[start + 2..start + 4].copy_from_slice(&count.to_be_bytes());
    out[start + 4..start + HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Iterates over the statements that [`push`] has appended.
pub(super) fn iter(bytes: &[u8]) -> impl Iterator<Item = (StatementId, Values<'_>)> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(move || {
        if reader.is_empty() {
            return None;
        }
        let statement = read(&mut reader);
        assert!(statement.is_some(), "this process has written the statements");
        statement
    })
}

fn read<'a>(reader: &mut Reader<'a>) -> Option<(StatementId, Values<'a>)> {
    let (statement, count) = (reader.u16_be().ok()?, reader.u16_be().ok()?);
    let length = reader.u32_be().ok()? as usize;
    Some((statement, Values::serialized(count, reader.bytes(length).ok()?).ok()?))
}
