//! The local batchlog table, which holds logged batches until their coordinator has written them.
//!
//! Batches are stored in a local table that is not part of the schema, one partition per batch:
//!
//! ```text
//! key    16 bytes batch id
//! value  static row: u8 version (2) | i64 LE creation time, microseconds | u64 LE write epoch
//!        | varint count | count x (varint length, mutation in storage format)
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_cluster::members::MemberState;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_internode::{Ack, BASE_LEVEL, Encoded, OneWay, Rpc, Verb};
use helenus_platform::codec::{Put, Reader};
use helenus_platform::murmur3;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Entry, Liveness, LogPosition, MutationBuilder, MutationRef,
    PartitionBound, PartitionKey, PartitionKeyRef, RowBuilder, RowRef, Slice, TableId, Token,
};
use helenus_storage::{Cursor, Flow, Partitions, ReadCommand, ReadStatus, Sink};

use crate::error::ReplicaError;
use crate::local::LocalReplica;
use crate::local_tables::{BATCHLOG, KEYSPACE};
use crate::write::{ReplicaWrite, WriteSpace};

/// Id of the batchlog table.
pub const TABLE: TableId = BATCHLOG.id;
const COLUMN: ColumnId = ColumnId(1);
const VERSION: u8 = 2;
const ID_BYTES: usize = 16;
/// Maximum number of batches per scan.
pub const SCAN_BATCHES_MAX: usize = 128;

fn partition_key(id: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(murmur3::token(id)), key: id }
}

/// Stores a batch. The payload is the batch id followed by the entry, which is stored unchanged.
pub enum BatchStore {}

impl Rpc for BatchStore {
    const VERB: Verb = Verb::BatchStore;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Ack;
}

impl BatchStore {
    /// Encodes the request for an entry from [`encode`].
    pub fn encode(id: &[u8], entry: &[u8]) -> Encoded<BatchStore> {
        Encoded::from_bytes([id, entry].concat())
    }
}

/// Removes a completed batch. The payload is the batch id.
pub enum BatchRemove {}

impl Rpc for BatchRemove {
    const VERB: Verb = Verb::BatchRemove;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = OneWay;
}

impl BatchRemove {
    /// Encodes the message.
    pub fn encode(id: &[u8]) -> Encoded<BatchRemove> {
        Encoded::from_bytes(id.to_vec())
    }
}

/// A decoded batchlog entry.
#[derive(Debug, PartialEq)]
pub struct Batch<'a> {
    /// Creation time in microseconds since the Unix epoch.
    pub created_micros: i64,
    /// Metadata epoch at which the batch was created.
    pub write_epoch: u64,
    /// Serialized mutations.
    pub records: Vec<&'a [u8]>,
}

/// Encodes a batchlog entry.
pub fn encode(created_micros: i64, write_epoch: u64, records: &[&[u8]]) -> Vec<u8> {
    let mut value = vec![VERSION];
    value.put_i64_le(created_micros);
    value.put_u64_le(write_epoch);
    value.put_varint(records.len() as u64);
    for record in records.iter() {
        value.put_bytes_varint(record);
    }
    value
}

/// Decodes a batchlog entry.
pub fn decode(value: &[u8]) -> Result<Batch<'_>, ReplicaError> {
    let parse = || {
        let mut reader = Reader::new(value);
        let bad_version = reader.error("batchlog entry version 2");
        if reader.u8()? != VERSION {
            return Err(bad_version);
        }
        let created_micros = reader.i64_le()?;
        let write_epoch = reader.u64_le()?;
        let count = reader.varint()?;
        let mut records = Vec::new();
        for _ in 0..count {
            records.push(reader.bytes_varint(value.len())?);
        }
        Ok(Batch { created_micros, write_epoch, records })
    };
    parse().map_err(|error| ReplicaError::malformed("batchlog entry", error))
}

/// Stores the batch in a `BatchStore` payload. The commit log write is deferred.
///
/// # Errors
///
/// Fails if the payload is malformed or the engine rejects the write.
pub fn store(replica: &LocalReplica, payload: &[u8]) -> Result<LogPosition, ReplicaError> {
    let (id, value) = payload.split_at_checked(ID_BYTES).ok_or_else(invalid_id)?;
    let Batch { created_micros, records, .. } = decode(value)?;
    let build = || {
        for record in records {
            MutationRef::parse(record)?.validate()?;
        }
        let mut row = RowBuilder::new();
        row.liveness(Liveness::new(created_micros)).cell(Cell::live(COLUMN, created_micros, value));
        let mut mutation = MutationBuilder::new(KEYSPACE, partition_key(id));
        mutation.table(TABLE).static_row(&row.finish()?)?;
        mutation.finish()
    };
    let mutation = build().map_err(ReplicaError::Write)?;
    replica.apply(&ReplicaWrite { deferred: true, ..ReplicaWrite::local(&[&mutation]) })
}

/// Returns the batch that a mutation of the batchlog table stores, or `None` if it removes one.
pub fn stored_by<'a>(mutation: &MutationRef<'a>) -> Option<Batch<'a>> {
    let update = mutation.tables().flatten().find(|update| update.table() == TABLE)?;
    let row = RowRef::parse(update.static_row()?).ok()?;
    row.entries().find_map(|entry| match entry {
        Ok(Entry::Cell(cell)) if cell.column == COLUMN => decode(cell.value).ok(),
        _ => None,
    })
}

fn invalid_id() -> ReplicaError {
    ReplicaError::malformed("batchlog message", "invalid batch id")
}

/// Removes a batch from the batchlog, and returns the commit log position of the deletion.
///
/// # Errors
///
/// Fails if `id` is malformed or the engine rejects the write. The batch is then replayed, which is
/// idempotent.
pub fn remove(
    replica: &LocalReplica,
    id: &[u8],
    now_micros: i64,
) -> Result<LogPosition, ReplicaError> {
    if id.len() != ID_BYTES {
        return Err(invalid_id());
    }
    let mut mutation = MutationBuilder::new(KEYSPACE, partition_key(id));
    // Use a maximal timestamp so that the deletion wins regardless of clock skew.
    let deletion = Deletion::new(i64::MAX - 1, now_micros.div_euclid(1_000_000).max(0));
    mutation.table(TABLE).partition_deletion(deletion);
    let mutation = mutation.finish().map_err(ReplicaError::Write)?;
    replica.apply(&ReplicaWrite { space: WriteSpace::Reserve, ..ReplicaWrite::local(&[&mutation]) })
}

/// The id and encoded entry of a batch.
pub type StoredBatch = (Vec<u8>, Vec<u8>);

/// Collects only the selected batches, so that those in flight do not crowd out abandoned ones.
struct BatchCollector<F> {
    is_selected: F,
    batches: Vec<StoredBatch>,
}

impl<F: Fn(&Batch<'_>) -> bool> Sink for BatchCollector<F> {
    fn partition(&mut self, key: &PartitionKey, row: Option<RowRef<'_>>) -> Flow {
        let entries = row.into_iter().flat_map(|row| row.entries());
        let cells = entries.filter_map(|entry| match entry {
            Ok(Entry::Cell(cell)) if cell.column == COLUMN => Some(cell.value.to_vec()),
            _ => None,
        });
        let is_selected = |value: &Vec<u8>| {
            // Keep undecodable entries so that replay reports them.
            decode(value).map_or(true, |batch| (self.is_selected)(&batch))
        };
        if let Some(value) = cells.last().filter(is_selected) {
            self.batches.push((key.key.to_vec(), value));
        }
        if self.batches.len() >= SCAN_BATCHES_MAX { Flow::Stop } else { Flow::Continue }
    }

    fn row(&mut self, _: &[u8], _: RowRef<'_>) -> Flow {
        Flow::Continue
    }
}

/// Returns whether `host` is leaving and has already transferred its batches, and therefore accepts
/// no more.
pub fn is_closed(state: &ClusterState, host: &HostId) -> bool {
    match state.members.get(host).map(|member| member.state) {
        Some(MemberState::Leaving) => state.has_finished_streaming(host),
        Some(MemberState::LeftRing | MemberState::Left) => true,
        _ => false,
    }
}

/// Returns up to [`SCAN_BATCHES_MAX`] batches that are selected or malformed, from the start of the
/// batchlog or from `after` the batch with that id. Blocks on disk I/O.
///
/// # Errors
///
/// Fails if the table cannot be read.
pub fn select_batches(
    replica: &LocalReplica,
    now_micros: i64,
    after: Option<&[u8]>,
    is_selected: impl Fn(&Batch<'_>) -> bool,
) -> Result<Vec<StoredBatch>, ReplicaError> {
    let key = after.map(|id| PartitionKey { token: partition_key(id).token, key: Slice::copy(id) });
    let start = key.map_or(PartitionBound::Min, PartitionBound::AfterKey);
    let range = Partitions::Range { start, end: PartitionBound::Max };
    let command = ReadCommand::new(TABLE, range, now_micros.div_euclid(1_000_000));
    let mut collector = BatchCollector { is_selected, batches: Vec::new() };
    let engine = replica.engine();
    let mut cursor = Cursor::new(&command);
    match engine.read_blocking(&command, &mut cursor, &mut collector).map_err(ReplicaError::Read)? {
        ReadStatus::Done | ReadStatus::Stopped => Ok(collector.batches),
        status => Err(ReplicaError::malformed("batchlog", format!("scan ended with {status:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::KeyspaceId;

    use super::*;
    use helenus_cluster::change::ProposalId;

    #[test]
    fn leaving_node_accepts_batches_until_transfer_completes() {
        use helenus_cluster::change::Change;
        use helenus_cluster::fixtures::{member, simple_strategy, state};
        let host = HostId([2; 16]);
        let cluster_with = |member_state| {
            state(
                &simple_strategy(1),
                vec![member(1, "a", MemberState::Normal), member(2, "a", member_state)],
            )
        };
        assert!(!is_closed(&cluster_with(MemberState::Normal), &host));
        let leaving = cluster_with(MemberState::Leaving);
        assert!(!is_closed(&leaving, &host));
        let after_streaming = |ring_epoch| {
            let change = Change::StreamingComplete { host, ring_epoch };
            leaving.with_changes(leaving.epoch + 1, ProposalId([2; 16]), &[change]).unwrap()
        };
        assert!(is_closed(&after_streaming(leaving.ring_epoch), &host));
        // A completion for an older ring does not count.
        assert!(!is_closed(&after_streaming(leaving.ring_epoch - 1), &host));
    }

    fn batches(replica: &LocalReplica, before_micros: i64) -> Vec<StoredBatch> {
        select_batches(replica, 5_000_000, None, |batch| batch.created_micros < before_micros)
            .unwrap()
    }

    #[test]
    fn batch_is_stored_until_removed_and_malformed_payloads_are_rejected() {
        let replica = crate::tests::Fixture::new(&[BATCHLOG.engine_table()]).replica;
        let mut row = RowBuilder::new();
        row.liveness(Liveness::new(7));
        let mut mutation = MutationBuilder::new(KeyspaceId(3), partition_key(b"key"));
        mutation.table(TableId(4)).static_row(&row.finish().unwrap()).unwrap();
        let record = mutation.finish().unwrap();
        let value = encode(5_000_000, 12, &[&record, &record]);
        let payload = [&[9; ID_BYTES][..], &value].concat();
        store(&replica, &payload).unwrap();
        assert!(batches(&replica, 5_000_000).is_empty(), "batch is still in flight");
        let stored = batches(&replica, 5_000_001);
        assert_eq!(stored, [(vec![9; ID_BYTES], value)]);
        let records = vec![&record[..], &record[..]];
        let batch = Batch { created_micros: 5_000_000, write_epoch: 12, records };
        assert_eq!(decode(&stored[0].1).unwrap(), batch);
        for end in [0, 10, 20, payload.len() - 1] {
            assert!(store(&replica, &payload[..end]).is_err(), "truncated at {end}");
        }
        remove(&replica, &[9; ID_BYTES], 6_000_000).unwrap();
        assert!(batches(&replica, i64::MAX).is_empty());
        assert!(remove(&replica, b"bad id", 6_000_000).is_err());
    }
}
