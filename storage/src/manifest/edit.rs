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

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};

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
pub(crate) type LateWrites = BTreeMap<(i64, (Token, Token)), i64>;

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

/// Token ranges whose data is being removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingCleanup {
    /// Applies to log records that end at or before this position.
    pub(crate) position: LogPosition,
    pub(crate) tokens: Vec<(Token, Token)>,
    /// The SSTables that contained any of the ranges when the cleanup started.
    pub(crate) sstables: Vec<SsTableId>,
}

/// One change to the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    Instance([u8; 8]),
    /// The first SSTable sequence number that is not reserved yet.
    ReserveIds(u64),
    /// In seconds since the Unix epoch.
    TrustedTime(i64),
    /// Replaces the previous value.
    ClockDoubt(ClockDoubt),
    LogCreated,
    LogDurable(LogPosition),
    LogClosed(Vec<String>),
    LogGaps(BTreeSet<LogPosition>),
    /// Ignored if the SSTable is no longer live.
    SsTableProperties(Arc<SsTableProperties>),
    Table(TableId, TableEdit),
}

/// One change to a table. Its encoding has the table's id between its kind and its fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TableEdit {
    Create {
        keyspace: KeyspaceId,
        position: LogPosition,
    },
    Drop(LogPosition),
    Truncate {
        position: LogPosition,
        sstables: Vec<SsTableId>,
    },
    AddSsTable {
        id: SsTableId,
        file_bytes: u64,
    },
    RemoveSsTable(SsTableId),
    FlushedInterval(LogPosition, LogPosition),
    /// Replaces the previous value. In microseconds since the Unix epoch.
    PurgeHorizon(i64),
    SsTableTokens(SsTableId, (Token, Token)),
    Quarantine(SsTableId),
    Cleanup(PendingCleanup),
    CleanupComplete(LogPosition),
    /// In seconds since the Unix epoch. Ignored if the table was dropped.
    RepairStarted(i64),
    /// Replaces the previous value.
    LateWrites(LateWrites),
    /// Replaces the previous arrivals, and never lowers the repair start.
    LateTombstones(LateTombstones),
    /// Replaces the previous value.
    IncompleteRanges(Vec<(Token, Token)>),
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
            Edit::ReserveIds(next) => put_varints(out, RESERVE_IDS, &[*next]),
            Edit::TrustedTime(seconds) => put_zigzags(out, TIME, &[*seconds]),
            Edit::ClockDoubt(ClockDoubt { confirmed, until, new_until }) => {
                put_zigzags(out, CLOCK_DOUBT, &[*confirmed, *until, *new_until]);
            }
            Edit::LogCreated => out.put_u8(LOG_CREATED),
            Edit::LogDurable(position) => put_varints(out, LOG_DURABLE, &[position.0]),
            Edit::LogClosed(files) => {
                put_varints(out, LOG_CLOSED, &[files.len() as u64]);
                for name in files {
                    out.put_bytes_varint(name.as_bytes());
                }
            }
            Edit::LogGaps(positions) => {
                put_varints(out, LOG_GAPS, &[positions.len() as u64]);
                for position in positions {
                    out.put_varint(position.0);
                }
            }
            Edit::SsTableProperties(properties) => {
                out.put_u8(SSTABLE_PROPERTIES);
                properties.encode(out);
            }
            Edit::Table(table, edit) => edit.encode(table.0.into(), out),
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Edit, CodecError> {
        let kind = reader.u8()?;
        Ok(match kind {
            INSTANCE => Edit::Instance(reader.array()?),
            RESERVE_IDS => Edit::ReserveIds(reader.varint()?),
            TIME => Edit::TrustedTime(reader.zigzag()?),
            CLOCK_DOUBT => Edit::ClockDoubt(ClockDoubt {
                confirmed: reader.zigzag()?,
                until: reader.zigzag()?,
                new_until: reader.zigzag()?,
            }),
            LOG_CREATED => Edit::LogCreated,
            LOG_DURABLE => Edit::LogDurable(read_position(reader)?),
            LOG_CLOSED => {
                let count = read_count(reader, 1, "file name count exceeds the remaining bytes")?;
                let names = (0..count).map(|_| read_file_name(reader));
                Edit::LogClosed(names.collect::<Result<_, _>>()?)
            }
            LOG_GAPS => {
                let count =
                    read_count(reader, 1, "log position count exceeds the remaining bytes")?;
                Edit::LogGaps((0..count).map(|_| read_position(reader)).collect::<Result<_, _>>()?)
            }
            SSTABLE_PROPERTIES => {
                Edit::SsTableProperties(SsTableProperties::decode(reader)?.into())
            }
            CREATE_TABLE..=FLUSHED_INTERVAL
            | TOKENS..=CLEANUP_COMPLETE
            | LATE_TOMBSTONES..=REPAIR_STARTED
            | PURGE_HORIZON => {
                Edit::Table(TableId(read_u32(reader)?), TableEdit::decode(kind, reader)?)
            }
            _ => return Err(reader.error("unknown kind of manifest edit")),
        })
    }
}

/// For `helenus inspect`.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edit::Instance(instance) => write!(f, "instance {}", instance.escape_ascii()),
            Edit::ReserveIds(next) => write!(f, "reserve SSTable ids below {next}"),
            Edit::TrustedTime(seconds) => write!(f, "time {seconds} s"),
            Edit::ClockDoubt(ClockDoubt { confirmed, until, new_until }) => {
                write!(f, "time {confirmed} s confirmed until {until} s, new until {new_until} s")
            }
            Edit::LogCreated => write!(f, "commit log created"),
            Edit::LogDurable(position) => write!(f, "commit log durable up to {}", position.0),
            Edit::LogClosed(files) => write!(f, "commit log closed with files {files:?}"),
            Edit::LogGaps(positions) => {
                let positions: Vec<u64> = positions.iter().map(|position| position.0).collect();
                write!(f, "commit log segments recycled at {positions:?}")
            }
            Edit::SsTableProperties(properties) => {
                let header = properties.header();
                write!(f, "table {}: properties of SSTable {}", header.table.0, header.id)
            }
            Edit::Table(table, edit) => edit.describe(table.0, f),
        }
    }
}

impl TableEdit {
    fn encode(&self, table: u64, out: &mut Vec<u8>) {
        match self {
            Self::Create { keyspace, position } => {
                put_varints(out, CREATE_TABLE, &[table, keyspace.0.into(), position.0])
            }
            Self::Drop(position) => put_varints(out, DROP_TABLE, &[table, position.0]),
            Self::Truncate { position, sstables } => {
                put_varints(out, TRUNCATE_TABLE, &[table, position.0]);
                put_sstable_ids(out, sstables);
            }
            Self::AddSsTable { id, file_bytes } => {
                put_sstable(out, ADD_SSTABLE, table, id);
                out.put_varint(*file_bytes);
            }
            Self::RemoveSsTable(id) => put_sstable(out, REMOVE_SSTABLE, table, id),
            Self::FlushedInterval(start, end) => {
                put_varints(out, FLUSHED_INTERVAL, &[table, start.0, end.0])
            }
            Self::PurgeHorizon(micros) => {
                put_varints(out, PURGE_HORIZON, &[table]);
                out.put_zigzag(*micros);
            }
            Self::SsTableTokens(id, (first, last)) => {
                put_sstable(out, TOKENS, table, id);
                out.put_zigzag(first.0);
                out.put_zigzag(last.0);
            }
            Self::Quarantine(id) => put_sstable(out, QUARANTINE, table, id),
            Self::Cleanup(PendingCleanup { position, tokens, sstables }) => {
                put_varints(out, CLEANUP, &[table, position.0]);
                put_pairs(out, &to_numbers(tokens));
                put_sstable_ids(out, sstables);
            }
            Self::CleanupComplete(end) => put_varints(out, CLEANUP_COMPLETE, &[table, end.0]),
            Self::RepairStarted(seconds) => {
                put_varints(out, REPAIR_STARTED, &[table]);
                out.put_zigzag(*seconds);
            }
            Self::LateWrites(late) => {
                put_varints(out, LATE_WRITES, &[table, late.len() as u64]);
                for (&(start, (first, last)), &timestamp) in late {
                    for number in [start, first.0, last.0, timestamp] {
                        out.put_zigzag(number);
                    }
                }
            }
            Self::LateTombstones(late) => {
                put_varints(out, LATE_TOMBSTONES, &[table]);
                out.put_zigzag(late.repair_started_at);
                put_pairs(out, &late.arrivals);
            }
            Self::IncompleteRanges(tokens) => {
                put_varints(out, INCOMPLETE_RANGES, &[table]);
                put_pairs(out, &to_numbers(tokens));
            }
        }
    }

    fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<TableEdit, CodecError> {
        Ok(match kind {
            CREATE_TABLE => Self::Create {
                keyspace: KeyspaceId(read_u32(reader)?),
                position: read_position(reader)?,
            },
            DROP_TABLE => Self::Drop(read_position(reader)?),
            TRUNCATE_TABLE => {
                Self::Truncate { position: read_position(reader)?, sstables: read_ids(reader)? }
            }
            ADD_SSTABLE => Self::AddSsTable { id: read_id(reader)?, file_bytes: reader.varint()? },
            REMOVE_SSTABLE => Self::RemoveSsTable(read_id(reader)?),
            FLUSHED_INTERVAL => {
                Self::FlushedInterval(read_position(reader)?, read_position(reader)?)
            }
            PURGE_HORIZON => Self::PurgeHorizon(reader.zigzag()?),
            TOKENS => Self::SsTableTokens(read_id(reader)?, read_pair(reader, Token)?),
            QUARANTINE => Self::Quarantine(read_id(reader)?),
            CLEANUP => Self::Cleanup(PendingCleanup {
                position: read_position(reader)?,
                tokens: read_pairs(reader, Token)?,
                sstables: read_ids(reader)?,
            }),
            CLEANUP_COMPLETE => Self::CleanupComplete(read_position(reader)?),
            REPAIR_STARTED => Self::RepairStarted(reader.zigzag()?),
            LATE_WRITES => Self::LateWrites(read_late_writes(reader)?),
            LATE_TOMBSTONES => Self::LateTombstones(LateTombstones {
                repair_started_at: reader.zigzag()?,
                arrivals: read_pairs(reader, |seconds| seconds)?,
            }),
            INCOMPLETE_RANGES => Self::IncompleteRanges(read_pairs(reader, Token)?),
            _ => unreachable!("kind {kind} is not that of a table edit"),
        })
    }

    fn describe(&self, table: u32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { keyspace: KeyspaceId(keyspace), position: LogPosition(position) } => {
                write!(f, "create table {table} of keyspace {keyspace} at position {position}")
            }
            Self::Drop(position) => write!(f, "drop table {table} at position {}", position.0),
            Self::Truncate { position, sstables } => {
                write!(f, "truncate table {table} at position {}", position.0)?;
                write!(f, ", removing SSTables {sstables:?}")
            }
            Self::AddSsTable { id, file_bytes } => {
                write!(f, "table {table}: add SSTable {id}, {file_bytes} bytes")
            }
            Self::RemoveSsTable(id) => write!(f, "table {table}: remove SSTable {id}"),
            Self::FlushedInterval(start, end) => {
                write!(f, "table {table}: log positions {} to {} covered", start.0, end.0)
            }
            Self::PurgeHorizon(micros) => write!(f, "table {table}: purge horizon at {micros} us"),
            Self::SsTableTokens(id, (first, last)) => {
                write!(f, "table {table}: SSTable {id} has tokens {} to {}", first.0, last.0)
            }
            Self::Quarantine(id) => write!(f, "quarantine corrupt SSTable {id} of table {table}"),
            Self::Cleanup(PendingCleanup { position, tokens, sstables }) => {
                write!(f, "clean up table {table} before position {}", position.0)?;
                write!(f, " and in SSTables {sstables:?}, token ranges {:?}", to_numbers(tokens))
            }
            Self::CleanupComplete(position) => {
                write!(f, "cleanup of table {table} complete up to position {}", position.0)
            }
            Self::RepairStarted(time) => write!(f, "table {table}: repair started at {time} s"),
            Self::LateWrites(late) => write!(f, "table {table}: late writes {late:?}"),
            Self::LateTombstones(late) => {
                write!(f, "table {table}: repair started at {} s", late.repair_started_at)?;
                write!(f, ", late tombstones {:?}", late.arrivals)
            }
            Self::IncompleteRanges(tokens) => {
                write!(f, "table {table}: incomplete token ranges {:?}", to_numbers(tokens))
            }
        }
    }
}

fn to_numbers(tokens: &[(Token, Token)]) -> Vec<(i64, i64)> {
    tokens.iter().map(|(first, last)| (first.0, last.0)).collect()
}

fn put_sstable(out: &mut Vec<u8>, kind: u8, table: u64, id: &SsTableId) {
    put_varints(out, kind, &[table]);
    out.put_bytes(&id.0);
}

fn put_sstable_ids(out: &mut Vec<u8>, ids: &[SsTableId]) {
    out.put_varint(ids.len() as u64);
    for id in ids {
        out.put_bytes(&id.0);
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

fn put_pairs(out: &mut Vec<u8>, pairs: &[(i64, i64)]) {
    out.put_varint(pairs.len() as u64);
    for &(first, second) in pairs {
        out.put_zigzag(first);
        out.put_zigzag(second);
    }
}

/// Reads a count, and checks that the remaining bytes can hold `bytes_min` per item.
fn read_count(
    reader: &mut Reader<'_>,
    bytes_min: u64,
    error: &'static str,
) -> Result<u64, CodecError> {
    let count = reader.varint()?;
    if count > reader.remaining() as u64 / bytes_min { Err(reader.error(error)) } else { Ok(count) }
}

fn read_pair<T>(reader: &mut Reader<'_>, wrap: fn(i64) -> T) -> Result<(T, T), CodecError> {
    Ok((wrap(reader.zigzag()?), wrap(reader.zigzag()?)))
}

fn read_pairs<T>(reader: &mut Reader<'_>, wrap: fn(i64) -> T) -> Result<Vec<(T, T)>, CodecError> {
    let count = read_count(reader, 2, "pair count exceeds the remaining bytes")?;
    (0..count).map(|_| read_pair(reader, wrap)).collect()
}

fn read_late_writes(reader: &mut Reader<'_>) -> Result<LateWrites, CodecError> {
    let mut late = LateWrites::new();
    for _ in 0..reader.varint()? {
        let start = reader.zigzag()?;
        let tokens = read_pair(reader, Token)?;
        late.insert((start, tokens), reader.zigzag()?);
    }
    Ok(late)
}

fn read_ids(reader: &mut Reader<'_>) -> Result<Vec<SsTableId>, CodecError> {
    let count = read_count(reader, 16, "SSTable count exceeds the remaining bytes")?;
    (0..count).map(|_| read_id(reader)).collect()
}

fn read_u32(reader: &mut Reader<'_>) -> Result<u32, CodecError> {
    u32::try_from(reader.varint()?).map_err(|_| reader.error("id exceeds 32 bits"))
}

fn read_id(reader: &mut Reader<'_>) -> Result<SsTableId, CodecError> {
    reader.array().map(SsTableId)
}

fn read_position(reader: &mut Reader<'_>) -> Result<LogPosition, CodecError> {
    reader.varint().map(LogPosition)
}

fn read_file_name(reader: &mut Reader<'_>) -> Result<String, CodecError> {
    let bytes = reader.bytes_varint(NAME_BYTES_MAX)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| reader.error("file name is not valid UTF-8"))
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
            Edit::Table(table, TableEdit::Create { keyspace: KeyspaceId(2), position }),
            Edit::Table(table, TableEdit::Drop(position)),
            Edit::Table(
                table,
                TableEdit::Truncate { position, sstables: vec![id, SsTableId([8; 16])] },
            ),
            Edit::Table(table, TableEdit::AddSsTable { id, file_bytes: 12345 }),
            Edit::Table(table, TableEdit::RemoveSsTable(id)),
            Edit::Table(table, TableEdit::FlushedInterval(LogPosition(0), LogPosition(300))),
            Edit::ReserveIds(1025),
            Edit::TrustedTime(-5),
            Edit::ClockDoubt(ClockDoubt { confirmed: 3, until: 700, new_until: 1 }),
            Edit::Table(table, TableEdit::PurgeHorizon(i64::MIN)),
            Edit::LogCreated,
            Edit::LogDurable(position),
            Edit::LogClosed(vec!["segment-1.log".to_owned(), String::new()]),
            Edit::LogGaps(BTreeSet::from([LogPosition(0), position])),
            Edit::Table(table, TableEdit::SsTableTokens(id, (Token(i64::MIN), Token(7)))),
            Edit::Table(table, TableEdit::Quarantine(id)),
            Edit::Table(
                table,
                TableEdit::Cleanup(PendingCleanup {
                    position,
                    tokens: vec![(Token(-9), Token(i64::MAX)); 2],
                    sstables: vec![id],
                }),
            ),
            Edit::Table(table, TableEdit::CleanupComplete(position)),
            Edit::Table(table, TableEdit::RepairStarted(9)),
            Edit::Table(
                table,
                TableEdit::LateWrites([((9, (Token(-9), Token(4))), i64::MIN)].into()),
            ),
            Edit::Table(
                table,
                TableEdit::LateTombstones(LateTombstones {
                    repair_started_at: 9,
                    arrivals: vec![(8, i64::MIN)],
                }),
            ),
            Edit::Table(table, TableEdit::IncompleteRanges(vec![(Token(-9), Token(i64::MAX))])),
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
