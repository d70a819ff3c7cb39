//! Wire format of replica commands. The decoder treats its input as untrusted.
//!
//! ```text
//! u8      version: 1
//! varint  table id
//! u8      flags: 01 REVERSED  02 DISTINCT  04 DIGEST  08 SOME_COLUMNS  10 FROM  20 FILTER
//!         40 LISTED  80 BYPASS_CACHE
//! zigzag  now
//! varint  rows_per_partition_max; varint tombstones_max; varint rows_max; varint bytes_max;
//!         varint work_max
//! u8      partitions: 1 ONE, a key; 2 MANY, varint count, keys;
//!         3 RANGE, a bound, a bound
//! varint  count, slices: each varint length, bytes of its start, and of its end
//! if SOME_COLUMNS: varint count, varint column ids, strictly ascending
//! if FILTER: varint length, bytes: the application's filter
//! if LISTED: varint count, ascending partitions: each a key, varint count, ascending positions;
//!         u8 1 and the paging position at which the list ends, or u8 0
//! if FROM: a paging position
//! if DIGEST: u8 0 if it covers the whole read, or u8 1, a key, varint length, the position at which it ends
//!
//! paging position: a key, varint rows, u8 progress: 0 BEFORE_ROWS; 1 UP_TO, varint length,
//!         position; 2 COMPLETE
//! key:    i64 token, big-endian; varint length, bytes
//! bound:  u8: 0 MIN; 1 BEFORE, i64 token, big-endian; 2 AT_KEY, key; 3 AFTER_KEY, key;
//!         4 AFTER, i64 token, big-endian; 5 MAX
//! ```
//!
//! Trailing bytes are rejected. Counts are at most [`COMMAND_ITEMS_MAX`].
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_platform::codec::{Put, Reader};

use super::command::{DigestEnd, PagingPosition, ReplicaCommand};
use crate::error::Result;
use crate::model::mutation::check_version;
use crate::model::{
    ColumnId, ColumnSet, ElementSet, MAX_KEY_BYTES, PartitionBound, PartitionKey, PositionRange,
    Slice, TableId, Token,
};
use crate::read::{
    FilterDecoder, PartitionProgress, Partitions, ReadCommand, RowKey, RowList, RowSelection,
};

/// The current command format version.
pub const COMMAND_VERSION: u8 = 1;

/// Maximum number of partitions, slices or columns in a command.
pub const COMMAND_ITEMS_MAX: usize = 1 << 20;

const REVERSED: u8 = 0x01;
const DISTINCT: u8 = 0x02;
const DIGEST: u8 = 0x04;
const SOME_COLUMNS: u8 = 0x08;
const FROM: u8 = 0x10;
const FILTER: u8 = 0x20;
const LISTED: u8 = 0x40;
const BYPASS_CACHE: u8 = 0x80;

const ONE: u8 = 1;
const MANY: u8 = 2;
const RANGE: u8 = 3;

const MIN: u8 = 0;
const BEFORE: u8 = 1;
const AT_KEY: u8 = 2;
const AFTER_KEY: u8 = 3;
const AFTER: u8 = 4;
const MAX: u8 = 5;

const BEFORE_ROWS: u8 = 0;
const UP_TO: u8 = 1;
const COMPLETE: u8 = 2;

impl ReplicaCommand {
    /// Appends the encoded command to `out`.
    pub fn encode(&self, out: &mut impl Put) {
        let read = &self.read;
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let columns = match &read.columns {
            ColumnSet::All => None,
            ColumnSet::Some(columns, _) => Some(columns),
        };
        out.put_u8(COMMAND_VERSION);
        out.put_varint(u64::from(read.table.0));
        out.put_u8(
            flag(read.reversed, REVERSED)
                | flag(read.distinct, DISTINCT)
                | flag(self.digest_until.is_some(), DIGEST)
                | flag(columns.is_some(), SOME_COLUMNS)
                | flag(self.resume_from.is_some(), FROM)
                | flag(matches!(read.selection, RowSelection::Filter(_)), FILTER)
                | flag(matches!(read.selection, RowSelection::Listed(_)), LISTED)
                | flag(read.bypass_cache, BYPASS_CACHE),
        );
        out.put_zigzag(read.now);
        out.put_varint(u64::from(read.rows_per_partition_max));
        out.put_varint(read.tombstones_max);
        out.put_varint(self.rows_max);
        out.put_varint(self.bytes_max as u64);
        out.put_varint(self.work_max);
        put_partitions(out, &read.partitions);
        out.put_varint(read.slices.len() as u64);
        for slice in &read.slices {
            out.put_bytes_varint(&slice.start);
            out.put_bytes_varint(&slice.end);
        }
        if let Some(columns) = columns {
            out.put_varint(columns.len() as u64);
            for column in columns.iter() {
                out.put_varint(u64::from(column.0));
            }
        }
        put_selection(out, &read.selection);
        if let Some(paging_position) = &self.resume_from {
            put_paging_position(out, paging_position);
        }
        match &self.digest_until {
            None => {}
            Some(DigestEnd::Read) => out.put_u8(0),
            Some(DigestEnd::Position(end)) => {
                out.put_u8(1);
                put_key(out, &end.partition);
                out.put_bytes_varint(&end.position);
            }
        }
    }

    /// Decodes and validates a command that occupies all of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the command has a newer version or is malformed.
    pub fn decode(bytes: &[u8], decode_filter: FilterDecoder) -> Result<ReplicaCommand> {
        // Copy once, and let keys and positions share the block.
        let block = Slice::copy(bytes);
        let mut decoder = Decoder { block: &block, reader: Reader::new(&block) };
        let command = decoder.command(decode_filter)?;
        command.read.validate()?;
        if !decoder.reader.is_empty() {
            return Err(decoder.reader.error("trailing bytes in replica command").into());
        }
        Ok(command)
    }
}

fn put_selection(out: &mut impl Put, selection: &RowSelection) {
    match selection {
        RowSelection::All => {}
        RowSelection::Filter(filter) => {
            let mut bytes = Vec::new();
            filter.encode(&mut bytes);
            out.put_bytes_varint(&bytes);
        }
        RowSelection::Listed(list) => {
            // Each key is written once, so that the list is no larger than the pages it came from.
            let partitions = || list.rows.chunk_by(|a, b| a.partition == b.partition);
            out.put_varint(partitions().count() as u64);
            for rows in partitions() {
                for row in rows.iter().take(1) {
                    put_key(out, &row.partition);
                }
                out.put_varint(rows.len() as u64);
                for row in rows.iter() {
                    out.put_bytes_varint(&row.position);
                }
            }
            out.put_u8(u8::from(list.end.is_some()));
            for end in list.end.iter() {
                put_paging_position(out, end);
            }
        }
    }
}

fn put_partitions(out: &mut impl Put, partitions: &Partitions) {
    match partitions {
        Partitions::Single(key) => {
            out.put_u8(ONE);
            put_key(out, key);
        }
        Partitions::Many(keys) => {
            out.put_u8(MANY);
            out.put_varint(keys.len() as u64);
            for key in keys.iter() {
                put_key(out, key);
            }
        }
        Partitions::Range { start, end } => {
            out.put_u8(RANGE);
            put_bound(out, start);
            put_bound(out, end);
        }
    }
}

fn put_key(out: &mut impl Put, key: &PartitionKey) {
    out.put_i64_be(key.token.0);
    out.put_bytes_varint(&key.key);
}

fn put_bound(out: &mut impl Put, bound: &PartitionBound) {
    let tag = match bound {
        PartitionBound::Min => MIN,
        PartitionBound::Before(_) => BEFORE,
        PartitionBound::AtKey(_) => AT_KEY,
        PartitionBound::AfterKey(_) => AFTER_KEY,
        PartitionBound::After(_) => AFTER,
        PartitionBound::Max => MAX,
    };
    out.put_u8(tag);
    match bound {
        PartitionBound::Min | PartitionBound::Max => {}
        PartitionBound::Before(token) | PartitionBound::After(token) => out.put_i64_be(token.0),
        PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => put_key(out, key),
    }
}

fn put_paging_position(out: &mut impl Put, paging_position: &PagingPosition) {
    put_key(out, &paging_position.key);
    out.put_varint(u64::from(paging_position.partition_rows));
    match &paging_position.progress {
        PartitionProgress::BeforeRows => out.put_u8(BEFORE_ROWS),
        PartitionProgress::UpTo(position) => {
            out.put_u8(UP_TO);
            out.put_bytes_varint(position);
        }
        PartitionProgress::Complete => out.put_u8(COMPLETE),
    }
}

struct Decoder<'a> {
    /// The whole encoded command.
    block: &'a Slice,
    reader: Reader<'a>,
}

impl Decoder<'_> {
    fn command(&mut self, decode_filter: FilterDecoder) -> Result<ReplicaCommand> {
        check_version("replica command", self.reader.u8()?, COMMAND_VERSION)?;
        let table = TableId(self.u32("invalid table id")?);
        let flags = self.reader.u8()?;
        let now = self.reader.zigzag()?;
        let rows_per_partition_max = self.u32("invalid per-partition row limit")?;
        let tombstones_max = self.reader.varint()?;
        let rows_max = self.reader.varint()?;
        let bytes_max = usize::try_from(self.reader.varint()?).unwrap_or(usize::MAX);
        let work_max = self.reader.varint()?;
        let mut read = ReadCommand {
            table,
            partitions: self.partitions()?,
            slices: self.slices()?,
            reversed: flags & REVERSED != 0,
            columns: if flags & SOME_COLUMNS != 0 { self.columns()? } else { ColumnSet::All },
            now,
            rows_per_partition_max,
            distinct: flags & DISTINCT != 0,
            tombstones_max,
            selection: RowSelection::All,
            bypass_cache: flags & BYPASS_CACHE != 0,
        };
        read.selection = match flags & (FILTER | LISTED) {
            0 => RowSelection::All,
            FILTER => RowSelection::Filter(decode_filter(self.reader.bytes_varint(usize::MAX)?)?),
            LISTED => RowSelection::Listed(Arc::new(self.row_list(&read.partitions)?)),
            _ => return Err(self.reader.error("conflicting row selections").into()),
        };
        let resume_from =
            if flags & FROM != 0 { Some(self.paging_position(&read.partitions)?) } else { None };
        let digest_until = if flags & DIGEST != 0 { Some(self.digest_end()?) } else { None };
        Ok(ReplicaCommand { read, resume_from, rows_max, bytes_max, work_max, digest_until })
    }

    fn digest_end(&mut self) -> Result<DigestEnd> {
        Ok(match self.reader.u8()? {
            0 => DigestEnd::Read,
            1 => DigestEnd::Position(RowKey { partition: self.key()?, position: self.position()? }),
            _ => return Err(self.reader.error("unknown end of a digest").into()),
        })
    }

    fn partitions(&mut self) -> Result<Partitions> {
        Ok(match self.reader.u8()? {
            ONE => Partitions::Single(self.key()?),
            MANY => {
                // Each key takes at least a token and a length.
                let count = self.count(9, "invalid partition count")?;
                let mut keys = Vec::with_capacity(count);
                for _ in 0..count {
                    keys.push(self.key()?);
                }
                Partitions::Many(keys)
            }
            RANGE => Partitions::Range { start: self.bound()?, end: self.bound()? },
            _ => return Err(self.reader.error("unknown partition selection kind").into()),
        })
    }

    fn row_list(&mut self, partitions: &Partitions) -> Result<RowList> {
        let mut rows: Vec<RowKey> = Vec::new();
        for _ in 0..self.count(10, "invalid partition count")? {
            let partition = self.key()?;
            for _ in 0..self.count(1, "invalid row count")? {
                let row = RowKey { partition: partition.clone(), position: self.position()? };
                if rows.last().is_some_and(|last| *last >= row) || rows.len() == COMMAND_ITEMS_MAX {
                    return Err(self.reader.error("too many or unordered listed rows").into());
                }
                rows.push(row);
            }
        }
        let end = match self.reader.u8()? {
            0 => None,
            1 => Some(self.paging_position(partitions)?),
            _ => return Err(self.reader.error("unknown end of a row list").into()),
        };
        Ok(RowList { rows, end })
    }

    fn slices(&mut self) -> Result<Vec<PositionRange>> {
        let count = self.count(2, "invalid slice count")?;
        let mut slices = Vec::with_capacity(count);
        for _ in 0..count {
            slices.push(PositionRange { start: self.position()?, end: self.position()? });
        }
        Ok(slices)
    }

    fn columns(&mut self) -> Result<ColumnSet> {
        let count = self.count(1, "invalid column count")?;
        let mut columns: Vec<ColumnId> = Vec::with_capacity(count);
        for _ in 0..count {
            let column = ColumnId(self.u32("invalid column id")?);
            if columns.last().is_some_and(|last| *last >= column) {
                return Err(self.reader.error("column ids are out of order").into());
            }
            columns.push(column);
        }
        Ok(ColumnSet::Some(columns.into(), ElementSet::default()))
    }

    /// Decodes a paging position, which must lie within `partitions`.
    fn paging_position(&mut self, partitions: &Partitions) -> Result<PagingPosition> {
        let key = self.key()?;
        if !partitions.contains(&key) {
            let message = "paging position is outside the selected partitions";
            return Err(self.reader.error(message).into());
        }
        let rows = self.u32("invalid row count in paging position")?;
        let progress = match self.reader.u8()? {
            BEFORE_ROWS => PartitionProgress::BeforeRows,
            UP_TO => PartitionProgress::UpTo(self.position()?),
            COMPLETE => PartitionProgress::Complete,
            _ => return Err(self.reader.error("unknown partition progress kind").into()),
        };
        Ok(PagingPosition { key, progress, partition_rows: rows })
    }

    fn bound(&mut self) -> Result<PartitionBound> {
        Ok(match self.reader.u8()? {
            MIN => PartitionBound::Min,
            BEFORE => PartitionBound::Before(Token(self.reader.i64_be()?)),
            AT_KEY => PartitionBound::AtKey(self.key()?),
            AFTER_KEY => PartitionBound::AfterKey(self.key()?),
            AFTER => PartitionBound::After(Token(self.reader.i64_be()?)),
            MAX => PartitionBound::Max,
            _ => return Err(self.reader.error("unknown partition bound kind").into()),
        })
    }

    fn key(&mut self) -> Result<PartitionKey> {
        let token = Token(self.reader.i64_be()?);
        let key = self.block.slice_ref(self.reader.bytes_varint(MAX_KEY_BYTES)?);
        Ok(PartitionKey { token, key })
    }

    fn position(&mut self) -> Result<Slice> {
        Ok(self.block.slice_ref(self.reader.bytes_varint(usize::MAX)?))
    }

    fn u32(&mut self, message: &'static str) -> Result<u32> {
        let value = self.reader.varint()?;
        u32::try_from(value).map_err(|_| self.reader.error(message).into())
    }

    /// Decodes an item count, and checks that the remaining bytes can hold `bytes_min` per item.
    fn count(&mut self, bytes_min: usize, message: &'static str) -> Result<usize> {
        let count = usize::try_from(self.reader.varint()?).unwrap_or(usize::MAX);
        if count > COMMAND_ITEMS_MAX || count > self.reader.remaining() / bytes_min {
            return Err(self.reader.error(message).into());
        }
        Ok(count)
    }
}
