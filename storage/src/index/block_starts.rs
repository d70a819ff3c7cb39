//! The first key of each key block of a segment, in a form that is searched without decoding it.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::error::Result;
use crate::model::{MAX_KEY_BYTES, PartitionKey, Slice, Token};
use crate::read::RowKey;
use crate::sstable::partition_point;

/// Keys per key block.
pub(super) const BLOCK_KEYS: u32 = 128;

/// Appends a key whose token is relative to `previous`.
pub(super) fn put_key(out: &mut Vec<u8>, previous: Token, key: &RowKey) {
    out.put_varint(key.partition.token.0.wrapping_sub(previous.0) as u64);
    out.put_bytes_varint(&key.partition.key);
    out.put_bytes_varint(&key.position);
}

/// Reads the token, partition key and position that [`put_key`] wrote.
#[inline]
pub(super) fn read_key<'a>(
    reader: &mut Reader<'a>,
    previous: Token,
) -> Result<(Token, &'a [u8], &'a [u8]), CodecError> {
    let token = Token(previous.0.wrapping_add(reader.varint()? as i64));
    Ok((token, reader.bytes_varint(MAX_KEY_BYTES)?, reader.bytes_varint(usize::MAX)?))
}

/// The encoded keys. docs/format/index.md specifies the layout.
#[derive(Clone)]
pub(super) struct BlockStarts(pub(super) Slice);

impl BlockStarts {
    pub(super) fn encode(keys: &[RowKey]) -> BlockStarts {
        let keys_offset = size_of::<u32>() * (1 + keys.len());
        let mut bytes = Vec::new();
        let mut key_bytes = Vec::new();
        bytes.put_u32_le(keys.len() as u32);
        for key in keys {
            bytes.put_u32_le((keys_offset + key_bytes.len()) as u32);
            put_key(&mut key_bytes, Token(0), key);
        }
        bytes.extend(key_bytes);
        BlockStarts(bytes.into())
    }

    fn len(&self) -> Result<u32> {
        Ok(Reader::new(&self.0).u32_le()?)
    }

    pub(super) fn key(&self, block: u32) -> Result<RowKey> {
        let mut offsets = Reader::new(&self.0);
        offsets.skip(size_of::<u32>() * (1 + block as usize))?;
        let mut reader = Reader::new(&self.0);
        reader.skip(offsets.u32_le()? as usize)?;
        let (token, key, position) = read_key(&mut reader, Token(0))?;
        let partition = PartitionKey { token, key: self.0.slice_ref(key) };
        Ok(RowKey { partition, position: self.0.slice_ref(position) })
    }

    /// Returns the first row id of the first block whose start does not satisfy `is_before`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&RowKey) -> bool) -> Result<u32> {
        let is_before = |block| self.key(block as u32).map(|start| is_before(&start));
        let block = partition_point(0..self.len()? as usize, is_before)?;
        Ok((block as u32).saturating_mul(BLOCK_KEYS))
    }

    /// If all keys in the block of `row_id` are known to precede `key`, returns a higher row id up
    /// to which all others do too.
    pub(super) fn skip_to(&self, row_id: u32, key: &RowKey) -> Result<Option<u32>> {
        let next_block = row_id / BLOCK_KEYS + 1;
        if next_block >= self.len()? || self.key(next_block)? > *key {
            return Ok(None);
        }
        let end = self.partition_point(|start| start <= key)?;
        Ok(Some(end.saturating_sub(BLOCK_KEYS).max(row_id.saturating_add(1))))
    }
}
