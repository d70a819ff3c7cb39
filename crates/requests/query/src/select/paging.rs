//! The paging state: the position at which a page ended.
//!
//! It round-trips through the client, so it has a stable format and is not trusted.
//!
//! ```text
//! u8      version: 2
//! varint  table id
//! u8      flags: 01 a position follows, 02 a remaining limit follows, 04 a token follows,
//!         08 a filter has discarded rows of that partition (since feature level 5)
//! varint  length, bytes: the partition key of the last row
//! if 04:  i64 BE: the token, if it is not that of the key
//! if 01:  varint length, bytes: the position of the last row; else its partition is finished
//! if 02:  varint: remaining LIMIT, in rows
//! varint  rows of that partition in earlier pages, for PER PARTITION LIMIT
//! u32 LE  CRC-32 of all preceding bytes, salted with "page"
//! ```
//!
//! A short page ends wherever its read has paused, so there need not be such a row or partition.
//!
//! The state refers to no node or file, so any node can resume from it. As in Cassandra, another
//! query of the same table can too: Temporal lists its Nexus endpoints that way.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::checksum::crc32_salted;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::{MAX_KEY_BYTES, TableId, Token};

use helenus_request::error::{Error, Result};

const VERSION: u8 = 2;
const SALT: u32 = 0x7061_6765;
const HAS_POSITION: u8 = 1;
const HAS_LIMIT: u8 = 2;
const HAS_TOKEN: u8 = 4;
const HAS_DISCARDED_ROWS: u8 = 8;
/// Each clustering component is below 64 KiB before escaping, as in Cassandra, so no valid position
/// approaches this limit.
const POSITION_BYTES_MAX: usize = 16 << 20;

/// The position at which a page ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PagingState {
    /// The queried table.
    pub(crate) table: TableId,
    /// The partition key of the last row.
    pub(crate) key: Vec<u8>,
    /// Set if the page ended between partitions, at a token that is not that of `key`.
    pub(crate) token: Option<Token>,
    /// The clustering position of the last row, or `None` if its partition is finished.
    pub(crate) position: Option<Vec<u8>>,
    /// The remaining `LIMIT`, in rows.
    pub(crate) remaining_limit: Option<u64>,
    /// Whether the partition is known to have more than a static row, although it may have returned
    /// no row yet.
    pub(crate) has_discarded_rows: bool,
    /// The partition's rows returned by earlier pages.
    pub(crate) rows_returned: u32,
}

impl PagingState {
    /// Serializes the state for the client.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(48 + self.key.len());
        out.put_u8(VERSION);
        out.put_varint(u64::from(self.table.0));
        let position_flag = if self.position.is_some() { HAS_POSITION } else { 0 };
        let limit_flag = if self.remaining_limit.is_some() { HAS_LIMIT } else { 0 };
        let token_flag = if self.token.is_some() { HAS_TOKEN } else { 0 };
        let discarded_flag = if self.has_discarded_rows { HAS_DISCARDED_ROWS } else { 0 };
        out.put_u8(position_flag | limit_flag | token_flag | discarded_flag);
        out.put_bytes_varint(&self.key);
        if let Some(token) = self.token {
            out.put_i64_be(token.0);
        }
        if let Some(position) = &self.position {
            out.put_bytes_varint(position);
        }
        if let Some(limit) = self.remaining_limit {
            out.put_varint(limit);
        }
        out.put_varint(u64::from(self.rows_returned));
        let checksum = crc32_salted(SALT, &out);
        out.put_u32_le(checksum);
        out
    }

    /// Decodes a client's paging state and checks that it belongs to `table`.
    ///
    /// # Errors
    ///
    /// Fails as an invalid request. After Cassandra's protocol error, drivers close the connection.
    pub(crate) fn decode(bytes: &[u8], table: TableId) -> Result<PagingState> {
        let invalid = || {
            Error::invalid(
                "Invalid value for the paging state: it is damaged, or from another kind of \
                 server; run the query again from its first page",
            )
        };
        let Some((body, checksum)) = bytes.split_last_chunk::<4>() else { return Err(invalid()) };
        if Reader::new(checksum).u32_le() != Ok(crc32_salted(SALT, body)) {
            return Err(invalid());
        }
        let state = Self::read(body).map_err(|_| invalid())?;
        if state.table != table {
            return Err(Error::invalid(
                "Invalid value for the paging state: it belongs to another table, or to one that \
                 was dropped; run the query again from its first page",
            ));
        }
        Ok(state)
    }

    fn read(body: &[u8]) -> std::result::Result<PagingState, CodecError> {
        let mut reader = Reader::new(body);
        let version = reader.u8()?;
        if version != VERSION {
            return Err(reader.error("a known version"));
        }
        let table = u32::try_from(reader.varint()?).map_err(|_| reader.error("a table id"))?;
        let flags = reader.u8()?;
        let key = reader.bytes_varint(MAX_KEY_BYTES)?.to_vec();
        let token = if flags & HAS_TOKEN == 0 { None } else { Some(Token(reader.i64_be()?)) };
        let position = match flags & HAS_POSITION {
            0 => None,
            _ => Some(reader.bytes_varint(POSITION_BYTES_MAX)?.to_vec()),
        };
        if position.as_ref().is_some_and(Vec::is_empty) {
            return Err(reader.error("a clustering position"));
        }
        let remaining_limit = if flags & HAS_LIMIT == 0 { None } else { Some(reader.varint()?) };
        let rows_returned = u32::try_from(reader.varint()?).map_err(|_| reader.error("a count"))?;
        if !reader.is_empty()
            || flags & !(HAS_POSITION | HAS_LIMIT | HAS_TOKEN | HAS_DISCARDED_ROWS) != 0
        {
            return Err(reader.error("the end of a paging state"));
        }
        let table = TableId(table);
        let has_discarded_rows = flags & HAS_DISCARDED_ROWS != 0;
        Ok(PagingState {
            table,
            key,
            token,
            position,
            remaining_limit,
            has_discarded_rows,
            rows_returned,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> PagingState {
        PagingState {
            table: TableId(1030),
            key: b"key".to_vec(),
            token: Some(Token(-5)),
            position: Some(vec![0x30, 1, 2, 0x80]),
            remaining_limit: Some(300),
            has_discarded_rows: true,
            rows_returned: 7,
        }
    }

    #[test]
    fn round_trips_only_for_its_own_table() {
        let state = sample();
        let bytes = state.encode();
        assert_eq!(PagingState::decode(&bytes, state.table).unwrap(), state);
        assert!(PagingState::decode(&bytes, TableId(1)).is_err());
        let empty = PagingState { position: Some(Vec::new()), ..sample() }.encode();
        assert!(PagingState::decode(&empty, state.table).is_err());
        let minimal =
            PagingState { token: None, position: None, remaining_limit: None, ..sample() };
        assert_eq!(PagingState::decode(&minimal.encode(), minimal.table).unwrap(), minimal);
    }

    #[test]
    fn corrupt_state_is_rejected() {
        let state = sample();
        let bytes = state.encode();
        for offset in 0..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.clone();
                corrupted[offset] ^= 1 << bit;
                assert!(PagingState::decode(&corrupted, state.table).is_err());
            }
            assert!(PagingState::decode(&bytes[..offset], state.table).is_err());
        }
    }
}
