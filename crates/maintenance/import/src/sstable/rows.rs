//! Converts the body of a row: its liveness, its deletion and its cells.

use cql_lite::types::key::path;
use helenus_platform::codec::Reader;
use helenus_storage::model::counter::{CounterId, Shard};
use helenus_storage::model::{Cell, CellKind, ColumnId, Liveness, RowBuilder};

use super::layout::{Shape, StoredColumn};
use super::statistics::TimeBases;
use super::{Result, vint};
use crate::error::SsTableError;

// The flags of a row.
const HAS_TIMESTAMP: u8 = 0x04;
const HAS_TTL: u8 = 0x08;
const HAS_DELETION: u8 = 0x10;
pub(super) const HAS_ALL_COLUMNS: u8 = 0x20;
const HAS_COLUMN_DELETIONS: u8 = 0x40;

// The flags of a cell.
const IS_DELETED: u8 = 0x01;
const IS_EXPIRING: u8 = 0x02;
const HAS_EMPTY_VALUE: u8 = 0x04;
const USES_ROW_TIMESTAMP: u8 = 0x08;
const USES_ROW_TTL: u8 = 0x10;

/// The TTL of a row whose liveness is a tombstone. Its expiry time is the time of the deletion.
const EXPIRED_TTL: u32 = i32::MAX as u32;

/// From this many columns onwards, a row lists its columns by index instead of in a bitmap.
const INDEXED_COLUMNS_MIN: usize = 64;

/// Returns the row in Helenus's encoding, or `None` if it has nothing but dropped columns.
pub(super) fn convert(
    body: Reader<'_>,
    flags: u8,
    original_key: Option<&[u8]>,
    columns: &[StoredColumn],
    bases: TimeBases,
) -> Result<Option<Vec<u8>>> {
    let row = RowBuilder::with_capacity(body.remaining() * 2);
    let mut decoder = RowDecoder { body, bases, liveness: None, row };
    if let Some(original_key) = original_key {
        decoder.row.original_key(original_key);
    }
    decoder.header(flags)?;
    let presence = if flags & HAS_ALL_COLUMNS == 0 {
        Some(read_presence(&mut decoder.body, columns.len())?)
    } else {
        None
    };
    for (index, column) in columns.iter().enumerate() {
        if presence.as_ref().is_none_or(|presence| presence.get(index) == Some(&true)) {
            decoder.column(column, flags & HAS_COLUMN_DELETIONS != 0)?;
        }
    }
    if !decoder.body.is_empty() {
        return Err(SsTableError::corrupt("a row is longer than its cells"));
    }
    if decoder.row.is_empty() {
        return Ok(None);
    }
    Ok(Some(decoder.row.finish()?))
}

/// Reads which of the header's `count` columns a row has.
fn read_presence(body: &mut Reader<'_>, count: usize) -> Result<Vec<bool>> {
    let invalid = || SsTableError::corrupt("a row has a column that the header lacks");
    if count < INDEXED_COLUMNS_MIN {
        let missing = vint::read(body)?;
        if missing >> count != 0 {
            return Err(invalid());
        }
        return Ok((0..count).map(|index| missing & (1 << index) == 0).collect());
    }
    let missing_count = vint::read_length(body)?;
    let present_count = count.checked_sub(missing_count).ok_or_else(invalid)?;
    let lists_present = present_count < count / 2;
    let mut presence = vec![!lists_present; count];
    let listed_count = if lists_present { present_count } else { missing_count };
    for _ in 0..listed_count {
        let index = vint::read_length(body)?;
        *presence.get_mut(index).ok_or_else(invalid)? = lists_present;
    }
    Ok(presence)
}

struct RowDecoder<'a> {
    body: Reader<'a>,
    bases: TimeBases,
    liveness: Option<Liveness>,
    row: RowBuilder,
}

impl<'a> RowDecoder<'a> {
    fn header(&mut self, flags: u8) -> Result<()> {
        if flags & HAS_TIMESTAMP != 0 {
            let timestamp = self.bases.timestamp(&mut self.body)?;
            let mut liveness = Liveness::new(timestamp);
            if flags & HAS_TTL != 0 {
                let ttl = self.bases.ttl(&mut self.body)?;
                let expiry = self.bases.local_time(&mut self.body)?;
                // The grace period starts at the expiry time minus the TTL.
                let ttl = if ttl == EXPIRED_TTL { 1 } else { ttl };
                liveness = Liveness::expiring(timestamp, ttl, expiry);
            }
            self.liveness = Some(liveness);
            self.row.liveness(liveness);
        }
        if flags & HAS_DELETION != 0 {
            self.row.deletion(self.bases.deletion(&mut self.body)?);
        }
        Ok(())
    }

    fn column(&mut self, column: &StoredColumn, has_deletion: bool) -> Result<()> {
        if !column.shape.is_multi_cell() {
            return self.cell(column);
        }
        if has_deletion {
            let deletion = self.bases.deletion(&mut self.body)?;
            if let Some(id) = column.id
                && !deletion.is_none()
            {
                self.row.column_deletion(id, deletion);
            }
        }
        for _ in 0..vint::read(&mut self.body)? {
            self.cell(column)?;
        }
        Ok(())
    }

    fn cell(&mut self, column: &StoredColumn) -> Result<()> {
        let flags = self.body.u8()?;
        let timestamp = if flags & USES_ROW_TIMESTAMP == 0 {
            self.bases.timestamp(&mut self.body)?
        } else {
            self.row_liveness()?.timestamp
        };
        let kind = self.cell_kind(flags)?;
        let stored_path = match column.shape {
            Shape::Single(_) | Shape::Counter => &[],
            Shape::Collection(_) | Shape::Fields => vint::read_bytes(&mut self.body)?,
        };
        let value: &'a [u8] = match column.shape {
            _ if flags & HAS_EMPTY_VALUE != 0 => &[],
            Shape::Single(Some(length)) => self.body.bytes(length)?,
            _ => vint::read_bytes(&mut self.body)?,
        };
        let Some(id) = column.id else { return Ok(()) };

        let value = if flags & IS_DELETED == 0 { value } else { &[] };
        let cell = Cell { kind, ..Cell::live(id, timestamp, value) };
        match &column.shape {
            Shape::Single(_) => {
                self.row.cell(cell);
            }
            Shape::Collection(ty) => {
                let element = path::element(ty, stored_path)?;
                let original_path = path::original_key(ty, stored_path);
                self.row.cell(Cell { original_path, ..cell.with_path(&element) });
            }
            Shape::Fields => {
                // Both formats identify a field by its 16-bit index.
                path::decode_field(stored_path)?;
                self.row.cell(cell.with_path(stored_path));
            }
            Shape::Counter => self.counter(id, &cell)?,
        }
        Ok(())
    }

    fn row_liveness(&self) -> Result<Liveness> {
        self.liveness
            .ok_or_else(|| SsTableError::corrupt("a cell refers to a missing row timestamp"))
    }

    fn cell_kind(&mut self, flags: u8) -> Result<CellKind> {
        let (ttl, expiry) = match flags & (IS_DELETED | IS_EXPIRING | USES_ROW_TTL) {
            0 => return Ok(CellKind::Live),
            IS_DELETED => {
                let local_deletion_time = self.bases.local_time(&mut self.body)?;
                return Ok(CellKind::Tombstone { local_deletion_time });
            }
            IS_EXPIRING => {
                let expiry = self.bases.local_time(&mut self.body)?;
                (self.bases.ttl(&mut self.body)?, expiry)
            }
            both if both == IS_EXPIRING | USES_ROW_TTL => {
                let liveness = self.row_liveness()?;
                (liveness.ttl, liveness.expiry)
            }
            _ => return Err(SsTableError::corrupt("a cell has invalid flags")),
        };
        if ttl == 0 {
            return Err(SsTableError::corrupt("an expiring cell has no TTL"));
        }
        Ok(CellKind::Expiring { ttl, expiry })
    }

    fn counter(&mut self, column: ColumnId, cell: &Cell<'_>) -> Result<()> {
        match cell.kind {
            CellKind::Tombstone { local_deletion_time } => {
                self.row.cell(Cell::counter_tombstone(column, cell.timestamp, local_deletion_time));
            }
            CellKind::Live => {
                let shards = read_shards(cell.value, cell.timestamp)?;
                let mut value = Vec::new();
                for shard in &shards {
                    shard.encode(&mut value);
                }
                self.row.cell(Cell::counter(column, cell.timestamp, &value));
            }
            _ => return Err(SsTableError::corrupt("a counter has a TTL")),
        }
        Ok(())
    }
}

/// Decodes a counter context into shards that were written at `timestamp`, ordered by id.
///
/// The shards keep their ids, so that the copies from several replicas merge. They also keep their
/// clocks, which order the versions of a shard where cell timestamps do not.
fn read_shards(context: &[u8], timestamp: i64) -> Result<Vec<Shard>> {
    let mut reader = Reader::new(context);
    let header_entries = if context.is_empty() { 0 } else { reader.i16_be()?.unsigned_abs() };
    for _ in 0..header_entries {
        // The versions of a local shard add up instead of replacing each other.
        let is_local = reader.i16_be()? >= 0;
        if is_local {
            let reason = "it has counter shards from before Cassandra 2.1; use `helenus migrate`";
            return Err(SsTableError::Unsupported(reason.to_owned()));
        }
    }
    let mut shards = Vec::new();
    while !reader.is_empty() {
        let id = CounterId { host: reader.array()?, generation: CounterId::IMPORTED_GENERATION };
        shards.push(Shard { id, clock: reader.i64_be()?, count: reader.i64_be()?, timestamp });
    }
    if shards.len() < usize::from(header_entries) {
        return Err(SsTableError::corrupt("a counter lacks some of its shards"));
    }
    if shards.is_empty() {
        // ScyllaDB reads a counter without shards as zero, not as null.
        let id = CounterId { host: [0; 16], generation: CounterId::IMPORTED_GENERATION };
        shards.push(Shard { id, clock: 0, count: 0, timestamp });
    }
    shards.sort_by_key(|shard| shard.id);
    if !shards.is_sorted_by(|a, b| a.id < b.id) {
        return Err(SsTableError::corrupt("a counter has two shards with one id"));
    }
    Ok(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(header: &[i16], ids: &[u8]) -> Vec<u8> {
        let mut bytes: Vec<u8> = header.iter().flat_map(|entry| entry.to_be_bytes()).collect();
        for id in ids {
            bytes.extend([*id; 16]);
            bytes.extend([7_i64, -3].map(i64::to_be_bytes).concat());
        }
        bytes
    }

    #[test]
    fn global_and_remote_shards_are_read_and_local_ones_rejected() {
        let shards = read_shards(&context(&[1, i16::MIN], &[0x90, 0x10]), 5).unwrap();
        let id = |byte| CounterId { host: [byte; 16], generation: CounterId::IMPORTED_GENERATION };
        let shard = |byte| Shard { id: id(byte), clock: 7, count: -3, timestamp: 5 };
        assert_eq!(shards, [shard(0x10), shard(0x90)]);
        let local = read_shards(&context(&[1, 0], &[1]), 5);
        assert!(matches!(local, Err(SsTableError::Unsupported(_))));
        let duplicate = read_shards(&context(&[0], &[1, 1]), 5);
        assert!(matches!(duplicate, Err(SsTableError::Corrupt(_))));
    }

    #[test]
    fn a_counter_without_shards_is_zero() {
        for empty in [Vec::new(), context(&[0], &[])] {
            let shards = read_shards(&empty, 5).unwrap();
            assert!(matches!(shards[..], [Shard { count: 0, timestamp: 5, .. }]));
        }
        assert!(read_shards(&context(&[1, i16::MIN], &[]), 5).is_err());
    }
}
