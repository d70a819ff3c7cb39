//! Manifest edits and their encoding.
//!
//! An edit is a `u8` kind followed by a body. Integers are LEB128 unless noted, and ids are 16
//! bytes.
//!
//! | kind | name | body |
//! | --- | --- | --- |
//! | 1 | instance | 8 random bytes chosen at initialization; the first half of every SSTable id |
//! | 2 | create table | table, keyspace, log position |
//! | 3 | drop table | table, log position |
//! | 4 | truncate table | table, log position, count, ids of the removed SSTables |
//! | 5 | add SSTable | table, id, file length |
//! | 6 | remove SSTable | table, id |
//! | 7 | flushed interval | table, start position, end position: the log interval is in SSTables |
//! | 8 | reserve ids | first SSTable sequence number not yet reserved |
//! | 9 | time | zigzag varint: the latest trusted wall clock, seconds since the epoch |
//! | 10 | log created | empty: the commit log was created, so it must exist |
//! | 11 | log durable | position up to which the commit log is known to be durable |
//! | 12 | log closed | count, then length-prefixed names of the files that must exist at the next open |
//! | 13 | log gaps | count, then the base positions of the recycled segments |
//! | 14 | tokens | table, id, two zigzag varints: tokens of the SSTable's first and last partition |
//! | 15 | quarantine | table, id: the corrupt SSTable was removed from the table |
//! | 16 | cleanup | table, log position, count, tokens, count, SSTable ids; see below |
//! | 17 | cleanup complete | table, log position: all cleanups up to it have finished |
//! | 20 | late tombstones | table, zigzag latest repair start, count, pairs of zigzag times |
//! | 21 | incomplete ranges | table, count, token ranges that lost data to corruption |
//! | 22 | late writes | table, count, each with zigzag repair start, two tokens and a timestamp |
//! | 23 | repair started | table, zigzag time: raises the latest repair start |
//! | 24 | clock doubt | three zigzag times: see [`ClockDoubt`] |
//! | 25 | purge horizon | table, zigzag time: the earliest request time that the table accepts |
//! | 26 | SSTable properties | see [`SsTableProperties`], whose header names the SSTable |
//!
//! In a cleanup, each token range is a pair of zigzag varints. Partitions in those inclusive ranges
//! are removed from log records before the position and from the listed SSTables.
//!
//! Worked example, kind 7 for table 3 and positions 0 to 300: `07 03 00 ac 02`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::fmt;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::collections::{SortedMap, SortedSet};

use crate::model::{KeyspaceId, LogPosition, SsTableId, TableId, Token};
use crate::sstable::SsTableProperties;

/// Tombstones that arrived after a repair with a later time had started (see `engine::repair`).
/// Times are in seconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LateTombstones {
    /// The start of the table's latest repair.
    pub(crate) repair_started_at: i64,
    /// Pairs of a repair start and the earliest deletion time that arrived after it.
    pub(crate) arrivals: Vec<(i64, i64)>,
}

/// The lowest timestamp that arrived after a repair start, in seconds since the Unix epoch, in an
/// inclusive token range (see `engine::late_writes`).
pub(crate) type LateWrites = SortedMap<(i64, (Token, Token)), i64>;

/// An advance of the wall clock that may be a jump (see `engine::clock`). Times are in seconds since
/// the Unix epoch, and are 0 if they do not apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClockDoubt {
    /// The time without the advance.
    pub(crate) confirmed: i64,
    /// The wall time from which the advance counts.
    pub(crate) until: i64,
    /// The wall time until which the engine is new, and expires nothing.
    pub(crate) new_until: i64,
}

/// One change to the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    Instance([u8; 8]),
    CreateTable {
        table: TableId,
        keyspace: KeyspaceId,
        position: LogPosition,
    },
    DropTable {
        table: TableId,
        position: LogPosition,
    },
    TruncateTable {
        table: TableId,
        position: LogPosition,
        sstables: Vec<SsTableId>,
    },
    AddSsTable {
        table: TableId,
        id: SsTableId,
        file_bytes: u64,
    },
    RemoveSsTable {
        table: TableId,
        id: SsTableId,
    },
    FlushedInterval {
        table: TableId,
        start: LogPosition,
        end: LogPosition,
    },
    ReserveIds {
        next: u64,
    },
    TrustedTime {
        seconds: i64,
    },
    /// Replaces the previous value.
    ClockDoubt(ClockDoubt),
    /// Replaces the previous value. In microseconds since the Unix epoch.
    PurgeHorizon {
        table: TableId,
        micros: i64,
    },
    LogCreated,
    LogDurable {
        position: LogPosition,
    },
    LogClosed {
        files: Vec<String>,
    },
    LogGaps {
        positions: SortedSet<LogPosition>,
    },
    SsTableTokens {
        table: TableId,
        id: SsTableId,
        first: Token,
        last: Token,
    },
    /// Ignored if the SSTable is no longer live.
    SsTableProperties(Arc<SsTableProperties>),
    Quarantine {
        table: TableId,
        id: SsTableId,
    },
    Cleanup {
        table: TableId,
        position: LogPosition,
        tokens: Vec<(Token, Token)>,
        /// The SSTables that contain any of the tokens.
        sstables: Vec<SsTableId>,
    },
    CleanupComplete {
        table: TableId,
        position: LogPosition,
    },
    /// Ignored if the table was dropped.
    RepairStarted {
        table: TableId,
        seconds: i64,
    },
    /// Replaces the previous value.
    LateWrites {
        table: TableId,
        late: LateWrites,
    },
    /// Replaces the previous arrivals, and never lowers the repair start.
    LateTombstones {
        table: TableId,
        late: LateTombstones,
    },
    /// Replaces the previous value.
    IncompleteRanges {
        table: TableId,
        tokens: Vec<(Token, Token)>,
    },
}

const INSTANCE: u8 = 1;
const CREATE_TABLE: u8 = 2;
const DROP_TABLE: u8 = 3;
const TRUNCATE_TABLE: u8 = 4;
const ADD_SSTABLE: u8 = 5;
const REMOVE_SSTABLE: u8 = 6;
const FLUSHED_INTERVAL: u8 = 7;
const RESERVE_IDS: u8 = 8;
const TIME: u8 = 9;
const LOG_CREATED: u8 = 10;
const LOG_DURABLE: u8 = 11;
const LOG_CLOSED: u8 = 12;
const LOG_GAPS: u8 = 13;
const TOKENS: u8 = 14;
const QUARANTINE: u8 = 15;
const CLEANUP: u8 = 16;
const CLEANUP_COMPLETE: u8 = 17;
const LATE_TOMBSTONES: u8 = 20;
const INCOMPLETE_RANGES: u8 = 21;
const LATE_WRITES: u8 = 22;
const REPAIR_STARTED: u8 = 23;
const CLOCK_DOUBT: u8 = 24;
const PURGE_HORIZON: u8 = 25;
const SSTABLE_PROPERTIES: u8 = 26;
/// Maximum length of a commit log file name.
const NAME_BYTES_MAX: usize = 255;

impl Edit {
    /// Returns whether the edit has the properties of an unencrypted SSTable, which include keys.
    pub(super) fn has_plaintext(&self) -> bool {
        matches!(self, Edit::SsTableProperties(file) if file.header().encryption.is_none())
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Edit::Instance(instance) => {
                out.put_u8(INSTANCE);
                out.put_bytes(instance);
            }
            Edit::CreateTable { table, keyspace, position } => {
                put_varints(out, CREATE_TABLE, &[table.0.into(), keyspace.0.into(), position.0]);
            }
            Edit::DropTable { table, position } => {
                put_varints(out, DROP_TABLE, &[table.0.into(), position.0]);
            }
            Edit::TruncateTable { table, position, sstables } => {
                let count = sstables.len() as u64;
                put_varints(out, TRUNCATE_TABLE, &[table.0.into(), position.0, count]);
                for id in sstables.iter() {
                    out.put_bytes(&id.0);
                }
            }
            Edit::AddSsTable { table, id, file_bytes } => {
                put_varints(out, ADD_SSTABLE, &[table.0.into()]);
                out.put_bytes(&id.0);
                out.put_varint(*file_bytes);
            }
            Edit::RemoveSsTable { table, id } => {
                put_varints(out, REMOVE_SSTABLE, &[table.0.into()]);
                out.put_bytes(&id.0);
            }
            Edit::FlushedInterval { table, start, end } => {
                put_varints(out, FLUSHED_INTERVAL, &[table.0.into(), start.0, end.0]);
            }
            Edit::ReserveIds { next } => put_varints(out, RESERVE_IDS, &[*next]),
            Edit::TrustedTime { seconds } => put_zigzags(out, TIME, &[*seconds]),
            Edit::LogCreated => out.put_u8(LOG_CREATED),
            Edit::LogDurable { position } => put_varints(out, LOG_DURABLE, &[position.0]),
            Edit::LogClosed { files } => {
                put_varints(out, LOG_CLOSED, &[files.len() as u64]);
                for name in files.iter() {
                    out.put_bytes_varint(name.as_bytes());
                }
            }
            Edit::LogGaps { positions } => {
                put_varints(out, LOG_GAPS, &[positions.len() as u64]);
                for position in positions.iter() {
                    out.put_varint(position.0);
                }
            }
            Edit::SsTableTokens { table, id, first, last } => {
                put_varints(out, TOKENS, &[table.0.into()]);
                out.put_bytes(&id.0);
                out.put_zigzag(first.0);
                out.put_zigzag(last.0);
            }
            Edit::SsTableProperties(properties) => {
                out.put_u8(SSTABLE_PROPERTIES);
                properties.encode(out);
            }
            Edit::Quarantine { table, id } => {
                put_varints(out, QUARANTINE, &[table.0.into()]);
                out.put_bytes(&id.0);
            }
            Edit::Cleanup { table, position, tokens, sstables } => {
                put_varints(out, CLEANUP, &[table.0.into(), position.0]);
                put_pairs(out, tokens.iter().map(|(first, last)| (first.0, last.0)));
                out.put_varint(sstables.len() as u64);
                for id in sstables.iter() {
                    out.put_bytes(&id.0);
                }
            }
            Edit::CleanupComplete { table, position } => {
                put_varints(out, CLEANUP_COMPLETE, &[table.0.into(), position.0]);
            }
            Edit::RepairStarted { table, seconds } => {
                put_varints(out, REPAIR_STARTED, &[table.0.into()]);
                out.put_zigzag(*seconds);
            }
            Edit::ClockDoubt(ClockDoubt { confirmed, until, new_until }) => {
                put_zigzags(out, CLOCK_DOUBT, &[*confirmed, *until, *new_until]);
            }
            Edit::PurgeHorizon { table, micros } => {
                put_varints(out, PURGE_HORIZON, &[table.0.into()]);
                out.put_zigzag(*micros);
            }
            Edit::LateWrites { table, late } => {
                put_varints(out, LATE_WRITES, &[table.0.into(), late.len() as u64]);
                for (&(start, (first, last)), &timestamp) in late {
                    for number in [start, first.0, last.0, timestamp] {
                        out.put_zigzag(number);
                    }
                }
            }
            Edit::LateTombstones { table, late } => {
                put_varints(out, LATE_TOMBSTONES, &[table.0.into()]);
                out.put_zigzag(late.repair_started_at);
                put_pairs(out, late.arrivals.iter().copied());
            }
            Edit::IncompleteRanges { table, tokens } => {
                put_varints(out, INCOMPLETE_RANGES, &[table.0.into()]);
                put_pairs(out, tokens.iter().map(|(first, last)| (first.0, last.0)));
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Edit, CodecError> {
        let kind = reader.u8()?;
        Ok(match kind {
            INSTANCE => Edit::Instance(read_array(reader)?),
            CREATE_TABLE => Edit::CreateTable {
                table: read_table_id(reader)?,
                keyspace: KeyspaceId(read_u32(reader)?),
                position: read_position(reader)?,
            },
            DROP_TABLE => {
                Edit::DropTable { table: read_table_id(reader)?, position: read_position(reader)? }
            }
            TRUNCATE_TABLE => {
                let table = read_table_id(reader)?;
                let position = read_position(reader)?;
                Edit::TruncateTable { table, position, sstables: read_sstable_ids(reader)? }
            }
            ADD_SSTABLE => Edit::AddSsTable {
                table: read_table_id(reader)?,
                id: SsTableId(read_array(reader)?),
                file_bytes: reader.varint()?,
            },
            REMOVE_SSTABLE => Edit::RemoveSsTable {
                table: read_table_id(reader)?,
                id: SsTableId(read_array(reader)?),
            },
            FLUSHED_INTERVAL => Edit::FlushedInterval {
                table: read_table_id(reader)?,
                start: read_position(reader)?,
                end: read_position(reader)?,
            },
            RESERVE_IDS => Edit::ReserveIds { next: reader.varint()? },
            TIME => Edit::TrustedTime { seconds: reader.zigzag()? },
            LOG_CREATED => Edit::LogCreated,
            LOG_DURABLE => Edit::LogDurable { position: read_position(reader)? },
            LOG_CLOSED => {
                let count = reader.varint()?;
                if count > reader.remaining() as u64 {
                    return Err(reader.error("file name count exceeds the remaining bytes"));
                }
                let names = (0..count).map(|_| read_file_name(reader));
                Edit::LogClosed { files: names.collect::<Result<_, _>>()? }
            }
            LOG_GAPS => {
                let count = reader.varint()?;
                if count > reader.remaining() as u64 {
                    return Err(reader.error("log position count exceeds the remaining bytes"));
                }
                let positions = (0..count).map(|_| read_position(reader));
                Edit::LogGaps { positions: positions.collect::<Result<_, _>>()? }
            }
            TOKENS => Edit::SsTableTokens {
                table: read_table_id(reader)?,
                id: SsTableId(read_array(reader)?),
                first: Token(reader.zigzag()?),
                last: Token(reader.zigzag()?),
            },
            SSTABLE_PROPERTIES => {
                Edit::SsTableProperties(Arc::new(SsTableProperties::decode(reader)?))
            }
            QUARANTINE => Edit::Quarantine {
                table: read_table_id(reader)?,
                id: SsTableId(read_array(reader)?),
            },
            CLEANUP => {
                let table = read_table_id(reader)?;
                let position = read_position(reader)?;
                let tokens = read_pairs(reader, Token)?;
                Edit::Cleanup { table, position, tokens, sstables: read_sstable_ids(reader)? }
            }
            CLEANUP_COMPLETE => Edit::CleanupComplete {
                table: read_table_id(reader)?,
                position: read_position(reader)?,
            },
            REPAIR_STARTED => {
                Edit::RepairStarted { table: read_table_id(reader)?, seconds: reader.zigzag()? }
            }
            CLOCK_DOUBT => Edit::ClockDoubt(ClockDoubt {
                confirmed: reader.zigzag()?,
                until: reader.zigzag()?,
                new_until: reader.zigzag()?,
            }),
            PURGE_HORIZON => {
                Edit::PurgeHorizon { table: read_table_id(reader)?, micros: reader.zigzag()? }
            }
            LATE_WRITES => {
                Edit::LateWrites { table: read_table_id(reader)?, late: read_late_writes(reader)? }
            }
            LATE_TOMBSTONES => Edit::LateTombstones {
                table: read_table_id(reader)?,
                late: LateTombstones {
                    repair_started_at: reader.zigzag()?,
                    arrivals: read_pairs(reader, |seconds| seconds)?,
                },
            },
            INCOMPLETE_RANGES => Edit::IncompleteRanges {
                table: read_table_id(reader)?,
                tokens: read_pairs(reader, Token)?,
            },
            _ => return Err(reader.error("unknown kind of manifest edit")),
        })
    }
}

/// For `helenus inspect`.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edit::Instance(instance) => write!(f, "instance {}", instance.escape_ascii()),
            Edit::CreateTable { table, keyspace, position } => {
                write!(f, "create table {} of keyspace {}", table.0, keyspace.0)?;
                write!(f, " at position {}", position.0)
            }
            Edit::DropTable { table, position } => {
                write!(f, "drop table {} at position {}", table.0, position.0)
            }
            Edit::TruncateTable { table, position, sstables } => {
                write!(f, "truncate table {} at position {}", table.0, position.0)?;
                write!(f, ", removing SSTables {sstables:?}")
            }
            Edit::AddSsTable { table, id, file_bytes } => {
                write!(f, "table {}: add SSTable {id}, {file_bytes} bytes", table.0)
            }
            Edit::RemoveSsTable { table, id } => {
                write!(f, "table {}: remove SSTable {id}", table.0)
            }
            Edit::FlushedInterval { table, start, end } => {
                write!(f, "table {}: log positions {} to {} covered", table.0, start.0, end.0)
            }
            Edit::ReserveIds { next } => write!(f, "reserve SSTable ids below {next}"),
            Edit::TrustedTime { seconds } => write!(f, "time {seconds} s"),
            Edit::ClockDoubt(ClockDoubt { confirmed, until, new_until }) => {
                write!(f, "time {confirmed} s confirmed until {until} s, new until {new_until} s")
            }
            Edit::PurgeHorizon { table, micros } => {
                write!(f, "table {}: purge horizon at {micros} us", table.0)
            }
            Edit::LogCreated => write!(f, "commit log created"),
            Edit::LogDurable { position } => {
                write!(f, "commit log durable up to {}", position.0)
            }
            Edit::LogClosed { files } => write!(f, "commit log closed with files {files:?}"),
            Edit::LogGaps { positions } => {
                let positions: Vec<u64> = positions.iter().map(|position| position.0).collect();
                write!(f, "commit log segments recycled at {positions:?}")
            }
            Edit::SsTableTokens { table, id, first, last } => {
                write!(f, "table {}: SSTable {id} has tokens", table.0)?;
                write!(f, " {} to {}", first.0, last.0)
            }
            Edit::SsTableProperties(properties) => {
                let header = properties.header();
                write!(f, "table {}: properties of SSTable {}", header.table.0, header.id)
            }
            Edit::Quarantine { table, id } => {
                write!(f, "quarantine corrupt SSTable {id} of table {}", table.0)
            }
            Edit::Cleanup { table, position, tokens, sstables } => {
                write!(f, "clean up table {} before position {}", table.0, position.0)?;
                write!(f, " and in SSTables {sstables:?}")?;
                let tokens: Vec<(i64, i64)> = tokens.iter().map(|(a, b)| (a.0, b.0)).collect();
                write!(f, ", token ranges {tokens:?}")
            }
            Edit::CleanupComplete { table, position } => {
                write!(f, "cleanup of table {} complete up to position {}", table.0, position.0)
            }
            Edit::RepairStarted { table, seconds } => {
                write!(f, "table {}: repair started at {seconds} s", table.0)
            }
            Edit::LateWrites { table, late } => {
                write!(f, "table {}: late writes {late:?}", table.0)
            }
            Edit::LateTombstones { table, late } => {
                write!(f, "table {}: repair started at {} s", table.0, late.repair_started_at)?;
                write!(f, ", late tombstones {:?}", late.arrivals)
            }
            Edit::IncompleteRanges { table, tokens } => {
                let tokens: Vec<(i64, i64)> = tokens.iter().map(|(a, b)| (a.0, b.0)).collect();
                write!(f, "table {}: incomplete token ranges {tokens:?}", table.0)
            }
        }
    }
}

fn put_varints(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    out.put_u8(kind);
    for number in numbers.iter() {
        out.put_varint(*number);
    }
}

fn put_zigzags(out: &mut Vec<u8>, kind: u8, numbers: &[i64]) {
    out.put_u8(kind);
    for number in numbers {
        out.put_zigzag(*number);
    }
}

fn put_pairs(out: &mut Vec<u8>, pairs: impl ExactSizeIterator<Item = (i64, i64)>) {
    out.put_varint(pairs.len() as u64);
    for (first, second) in pairs {
        out.put_zigzag(first);
        out.put_zigzag(second);
    }
}

fn read_pairs<T>(reader: &mut Reader<'_>, wrap: fn(i64) -> T) -> Result<Vec<(T, T)>, CodecError> {
    let count = reader.varint()?;
    if count > reader.remaining() as u64 / 2 {
        return Err(reader.error("pair count exceeds the remaining bytes"));
    }
    (0..count).map(|_| Ok((wrap(reader.zigzag()?), wrap(reader.zigzag()?)))).collect()
}

fn read_late_writes(reader: &mut Reader<'_>) -> Result<LateWrites, CodecError> {
    let mut late = LateWrites::new();
    for _ in 0..reader.varint()? {
        let start = reader.zigzag()?;
        let tokens = (Token(reader.zigzag()?), Token(reader.zigzag()?));
        late.insert((start, tokens), reader.zigzag()?);
    }
    Ok(late)
}

fn read_sstable_ids(reader: &mut Reader<'_>) -> Result<Vec<SsTableId>, CodecError> {
    let count = reader.varint()?;
    if count > reader.remaining() as u64 / 16 {
        return Err(reader.error("SSTable count exceeds the remaining bytes"));
    }
    (0..count).map(|_| Ok(SsTableId(read_array(reader)?))).collect()
}

fn read_u32(reader: &mut Reader<'_>) -> Result<u32, CodecError> {
    u32::try_from(reader.varint()?).map_err(|_| reader.error("id exceeds 32 bits"))
}

fn read_table_id(reader: &mut Reader<'_>) -> Result<TableId, CodecError> {
    read_u32(reader).map(TableId)
}

fn read_position(reader: &mut Reader<'_>) -> Result<LogPosition, CodecError> {
    reader.varint().map(LogPosition)
}

fn read_file_name(reader: &mut Reader<'_>) -> Result<String, CodecError> {
    let bytes = reader.bytes_varint(NAME_BYTES_MAX)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| reader.error("file name is not valid UTF-8"))
}

fn read_array<const N: usize>(reader: &mut Reader<'_>) -> Result<[u8; N], CodecError> {
    let bytes = reader.bytes(N)?;
    bytes.try_into().map_err(|_| reader.error("id too short"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examples() -> Vec<Edit> {
        let table = TableId(3);
        let id = SsTableId([7; 16]);
        let position = LogPosition(1 << 40);
        vec![
            Edit::Instance([9; 8]),
            Edit::CreateTable { table, keyspace: KeyspaceId(2), position },
            Edit::DropTable { table, position },
            Edit::TruncateTable { table, position, sstables: vec![id, SsTableId([8; 16])] },
            Edit::AddSsTable { table, id, file_bytes: 12345 },
            Edit::RemoveSsTable { table, id },
            Edit::FlushedInterval { table, start: LogPosition(0), end: LogPosition(300) },
            Edit::ReserveIds { next: 1025 },
            Edit::TrustedTime { seconds: -5 },
            Edit::ClockDoubt(ClockDoubt { confirmed: 3, until: 700, new_until: 1 }),
            Edit::PurgeHorizon { table, micros: i64::MIN },
            Edit::LogCreated,
            Edit::LogDurable { position },
            Edit::LogClosed { files: vec!["segment-1.log".to_owned(), String::new()] },
            Edit::LogGaps { positions: SortedSet::from([LogPosition(0), position]) },
            Edit::SsTableTokens { table, id, first: Token(i64::MIN), last: Token(7) },
            Edit::Quarantine { table, id },
            Edit::Cleanup {
                table,
                position,
                tokens: vec![(Token(-9), Token(i64::MAX)); 2],
                sstables: vec![id],
            },
            Edit::CleanupComplete { table, position },
            Edit::RepairStarted { table, seconds: 9 },
            Edit::LateWrites { table, late: [((9, (Token(-9), Token(4))), i64::MIN)].into() },
            Edit::LateTombstones {
                table,
                late: LateTombstones { repair_started_at: 9, arrivals: vec![(8, i64::MIN)] },
            },
            Edit::IncompleteRanges { table, tokens: vec![(Token(-9), Token(i64::MAX))] },
        ]
    }

    #[test]
    fn every_edit_round_trips() {
        for edit in examples() {
            let mut bytes = Vec::new();
            edit.encode(&mut bytes);
            let mut reader = Reader::new(&bytes);
            assert_eq!(Edit::decode(&mut reader).unwrap(), edit);
            assert!(reader.is_empty());
            for len in 0..bytes.len() {
                let _ = Edit::decode(&mut Reader::new(&bytes[..len])).unwrap_err();
            }
        }
    }

    #[test]
    fn documented_example_decodes() {
        let edit = Edit::decode(&mut Reader::new(&[0x07, 0x03, 0x00, 0xac, 0x02])).unwrap();
        assert_eq!(edit, examples()[6]);
    }

    #[test]
    fn huge_count_is_rejected_before_allocating() {
        let bytes = [TRUNCATE_TABLE, 3, 0, 0xff, 0xff, 0xff, 0xff, 0x0f];
        let _ = Edit::decode(&mut Reader::new(&bytes)).unwrap_err();
    }
}
