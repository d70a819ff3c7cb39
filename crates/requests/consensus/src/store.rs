//! An acceptor's durable state: a row for each partition with recent transactions, and bounds for
//! each keyspace.
//!
//! A Paxos repair raises a keyspace's floor, resolves all rounds up to it, and records it in the
//! metadata log for the ranges in which that has succeeded. Only then are their rows up to that
//! bound purged.

mod bounds;
mod lost_votes;
mod purge;
mod row;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use helenus_cluster::range_ballots::RangeBallots;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::Partition;
use helenus_platform::clock::Clock;
use helenus_platform::codec::Reader;
use helenus_replica::paxos_table::{self, Ballot, Column, TABLE};
use helenus_replica::{LocalReplica, ReplicaError, ReplicaWrite, WriteSpace};
use helenus_storage::model::{
    KeyspaceId, LogPosition, PartitionBound, PartitionKey, RowRef, Slice, TableId, Token,
};
use helenus_storage::{Budget, Cursor, Flow, Partitions, ReadCommand, ReadStatus};
use parking_lot::RwLock;

pub use self::bounds::Bounds;
use self::bounds::KeyspaceBounds;
pub(super) use self::bounds::earliest_shadowing_seconds;
use self::lost_votes::lost_bound;
use self::row::{RowVisitor, encode_accepted, for_each_cell, row_range};
pub use self::row::{Scope, StoredPartition, logged_state};
use crate::message::{AcceptorState, Proposal};
use crate::tombstone_holds::TombstoneHolds;

/// Distance by which the ceiling is stored ahead of the highest ballot, so that few votes write it.
const CEILING_AHEAD_MICROS: i64 = 10_000;
/// Clock skew that is assumed where a ballot is compared with the clock of another node.
const CLOCK_SKEW_MAX_MICROS: i64 = 10_000_000;
const LOCAL_TIMESTAMP_STRIPES: usize = 1024;
/// The bounds are stored like the state of a partition that no user table has.
const BOUNDS_TABLE: TableId = TABLE;
/// The oldest timestamp of a range in which no value may still be committed.
pub(super) const NO_VALUE: i64 = i64::MAX;

type Result<T> = std::result::Result<T, ReplicaError>;

/// The Paxos state of this node.
pub struct PaxosStore {
    replica: LocalReplica,
    clock: Arc<dyn Clock>,
    bounds: RwLock<BTreeMap<KeyspaceId, KeyspaceBounds>>,
    /// The highest timestamp that the fast path of a sole replica has written, striped by token.
    local_timestamps: Vec<AtomicI64>,
    /// A `lost` bound for all keyspaces, including those that this node does not know yet.
    distrusted: AtomicI64,
    holds: TombstoneHolds,
}

/// Reads a partition's state and the newest commit log position that it depends on. Returns `None`
/// if that needs disk I/O, unless `may_block` is set.
pub(super) fn load(
    replica: &LocalReplica,
    partition: &Partition,
    may_block: bool,
) -> Result<Option<(AcceptorState, LogPosition)>> {
    let key = Partitions::Single(partition.key.clone());
    let command = ReadCommand::of_slices(TABLE, key, vec![row_range(partition.table)], 0);
    let mut cursor = Cursor::new(&command);
    let mut stored = Ok(StoredPartition::default());
    let mut sink = |_: &[u8], row: RowRef<'_>| {
        stored = StoredPartition::decode(row.bytes());
        Flow::Continue
    };
    loop {
        match replica.read_rows(&command, &mut cursor, &mut sink, &mut Budget::UNLIMITED.clone())? {
            ReadStatus::Done => return Ok(Some((stored?.state, cursor.newest_log_position()))),
            ReadStatus::NeedsBlocks(blocks) if may_block => replica.fetch(blocks, &mut cursor)?,
            _ => return Ok(None),
        }
    }
}

fn bounds_key() -> PartitionKey {
    PartitionKey { token: Token(i64::MIN), key: Slice::copy(&[]) }
}

impl PaxosStore {
    pub(super) fn open(replica: LocalReplica, clock: Arc<dyn Clock>) -> PaxosStore {
        let now_micros = clock.wall_micros();
        let local_timestamps = (0..LOCAL_TIMESTAMP_STRIPES).map(|_| AtomicI64::new(0)).collect();
        let store = PaxosStore {
            holds: TombstoneHolds::new(replica.engine().clone(), clock.clone()),
            replica,
            clock,
            bounds: RwLock::default(),
            local_timestamps,
            distrusted: AtomicI64::new(Ballot::NONE.0),
        };
        let mut all = BTreeMap::<KeyspaceId, KeyspaceBounds>::new();
        let result = store.visit(Partitions::Single(bounds_key()), |_, _, row| {
            for_each_cell(row, |keyspace, column, ballot, value| {
                let now = store.clock.monotonic();
                all.entry(keyspace).or_default().load(column, ballot, value, now)
            })?;
            Ok(true)
        });
        if let Err(error) = &result {
            tracing::error!(%error, "cannot load the Paxos bounds");
        }
        if result.is_err() || !store.replica.engine().integrity().log_corruption().is_empty() {
            for keyspace in store.replicated_keyspaces() {
                let bounds = &mut all.entry(keyspace).or_default().common;
                bounds.raise(Column::Lost, lost_bound(bounds, now_micros));
                bounds.mark_lost_as_estimated();
            }
        }
        for KeyspaceBounds { common: bounds, .. } in all.values_mut() {
            // The disk does not record whether the last run had confirmed its estimate.
            if bounds.is_incomplete() {
                bounds.mark_lost_as_estimated();
            }
            (bounds.oldest, bounds.initial_ceiling) = (bounds.repaired, bounds.ceiling);
        }
        if let Err(error) = store.load_reproposals(&mut all) {
            tracing::warn!(%error, "cannot read the Paxos state; its tombstones wait for a Paxos repair");
            for bounds in all.values_mut() {
                bounds.common.oldest = Ballot::NONE;
                if let Some(ranges) = &mut bounds.ranges {
                    ranges.oldest = RangeBallots::default();
                }
            }
        }
        *store.bounds.write() = all;
        store
    }

    /// Finds the stored values that were proposed again above their bound, and may predate it.
    fn load_reproposals(&self, all: &mut BTreeMap<KeyspaceId, KeyspaceBounds>) -> Result<()> {
        if all.values().all(|bounds| bounds.common.oldest_unrepaired().is_none()) {
            return Ok(());
        }
        let whole_table =
            Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        self.visit(whole_table, |key, _, row| {
            for_each_cell(row, |keyspace, column, ballot, value| {
                let Some(bounds) = all.get_mut(&keyspace) else { return Ok(()) };
                if column != Column::Accepted || ballot <= bounds.at(key.token).repaired {
                    return Ok(());
                }
                let reader = &mut Reader::new(value);
                Scope::read(reader)?;
                let proposal = Proposal::decode(reader)?;
                if proposal.origin < ballot && !proposal.mutation.is_empty() {
                    bounds.lower_oldest(key.token, proposal.origin);
                    bounds.add_reproposal(ballot, proposal.origin);
                }
                Ok(())
            })?;
            Ok(true)
        })?;
        Ok(())
    }

    /// Keeps the tombstones that may shadow a value from before the start, until a Paxos repair.
    /// Call it before compactions start.
    pub fn hold_tombstones_of_earlier_votes(&self) {
        for (table, keyspace) in self.replica.engine().table_keyspaces() {
            let bounds = self.stored(keyspace).common;
            if let Some(oldest) = bounds.oldest_unrepaired() {
                self.holds.add(keyspace, table, Token(i64::MIN), oldest, bounds.ceiling);
            }
        }
    }

    fn stored(&self, keyspace: KeyspaceId) -> KeyspaceBounds {
        self.bounds.read().get(&keyspace).cloned().unwrap_or_default()
    }

    #[inline]
    fn stored_at(&self, keyspace: KeyspaceId, token: Token) -> Bounds {
        self.bounds.read().get(&keyspace).map(|stored| stored.at(token)).unwrap_or_default()
    }

    fn replicated_keyspaces(&self) -> Vec<KeyspaceId> {
        let schema = self.replica.metadata().schema();
        let keyspaces = schema.keyspaces().values();
        let user = keyspaces.filter(|keyspace| keyspace.kind == helenus_schema::KeyspaceKind::User);
        user.map(|keyspace| keyspace.id).collect()
    }

    /// Returns the bounds that hold for a whole keyspace, including the repairs that `state`
    /// records. Votes need [`Self::bounds_at`], because some ranges may be purged further.
    pub fn bounds(&self, state: &ClusterState, keyspace: KeyspaceId) -> Bounds {
        self.with_repair(self.stored(keyspace).common, state.paxos_repaired(keyspace))
    }

    /// Returns the bounds of one token, including the repairs that `state` records.
    #[inline]
    pub fn bounds_at(&self, state: &ClusterState, keyspace: KeyspaceId, token: Token) -> Bounds {
        self.with_repair(self.stored_at(keyspace, token), state.paxos_repaired_at(keyspace, token))
    }

    #[inline]
    fn with_repair(&self, mut bounds: Bounds, recorded: i64) -> Bounds {
        bounds.raise(Column::Repaired, Ballot(recorded));
        let distrusted = Ballot(self.distrusted.load(Ordering::SeqCst));
        if distrusted != Ballot::NONE {
            bounds.raise(Column::Lost, distrusted);
            bounds.mark_lost_as_estimated();
        }
        if bounds.is_lost_estimated {
            bounds.raise(Column::Lost, bounds.repaired.next());
        }
        bounds
    }

    /// Returns the deletion time, in seconds, from which a tombstone in the inclusive ranges `tokens`
    /// may shadow a value that can still be committed from this node's state, if there is one.
    pub fn earliest_needed_tombstone(
        &self,
        state: &ClusterState,
        keyspace: KeyspaceId,
        tokens: &[(Token, Token)],
    ) -> Option<i64> {
        let mut stored = self.stored(keyspace);
        stored.common = self.with_repair(stored.common, state.paxos_repaired(keyspace));
        let repaired = stored.repaired().combine(&state.paxos_bounds(keyspace), i64::max);
        let unrepaired = stored.oldest_unrepaired(&repaired);
        let oldest = tokens.iter().map(|range| unrepaired.lowest_in(*range)).min()?;
        (oldest != NO_VALUE).then(|| earliest_shadowing_seconds(Ballot(oldest)))
    }

    fn write(
        &self,
        mutation: helenus_storage::Result<Vec<u8>>,
        space: WriteSpace,
    ) -> Result<LogPosition> {
        let mutation = mutation.map_err(ReplicaError::Write)?;
        self.replica.apply(&ReplicaWrite {
            deferred: true,
            space,
            ..ReplicaWrite::local(&[&mutation])
        })
    }

    /// Raises a bound of a Paxos repair, also on a full disk. The caller must submit the returned
    /// position.
    fn raise(&self, keyspace: KeyspaceId, column: Column, ballot: Ballot) -> Result<LogPosition> {
        self.raise_in(WriteSpace::Reserve, keyspace, column, ballot)
    }

    fn raise_in(
        &self,
        space: WriteSpace,
        keyspace: KeyspaceId,
        column: Column,
        ballot: Ballot,
    ) -> Result<LogPosition> {
        debug_assert!(
            matches!(column, Column::Ceiling | Column::Floor | Column::Repaired | Column::Lost),
            "the row of the bounds holds no votes"
        );
        let key = bounds_key();
        let id = column.id(keyspace);
        let mutation = paxos_table::mutation(key.as_ref(), BOUNDS_TABLE, id, ballot, &[]);
        let position = self.write(mutation, space)?;
        // Publish it only now, so that a write that relies on it follows it in the commit log.
        self.bounds.write().entry(keyspace).or_default().common.raise(column, ballot);
        Ok(position)
    }

    /// Stores the bounds of a keyspace's ranges, also on a full disk. The caller must submit the
    /// returned position.
    fn store_ranges(&self, keyspace: KeyspaceId, repaired: &RangeBallots) -> Result<LogPosition> {
        let version = {
            let mut all = self.bounds.write();
            let version = &mut all.entry(keyspace).or_default().ranges_version;
            // Following the bounds, it soon exceeds a version that a corrupt file has hidden.
            *version = version.next().max(Ballot(repaired.highest()));
            *version
        };
        let key = bounds_key();
        let id = Column::RepairedRanges.id(keyspace);
        let value = helenus_platform::encoding::encode(&repaired.by_ballot());
        let mutation = paxos_table::mutation(key.as_ref(), BOUNDS_TABLE, id, version, &value);
        self.write(mutation, WriteSpace::Reserve)
    }

    /// Extends the bounds to include `ballot`, and a value with timestamp `origin`.
    fn extend(
        &self,
        partition: &Partition,
        ballot: Ballot,
        origin: Ballot,
        space: WriteSpace,
    ) -> Result<()> {
        let keyspace = partition.keyspace;
        let token = partition.key.token;
        let bounds = self.stored_at(keyspace, token);
        if bounds.oldest_unrepaired().is_none_or(|oldest| origin < oldest) {
            self.bounds.write().entry(keyspace).or_default().lower_oldest(token, origin);
        }
        if ballot > bounds.ceiling {
            let ceiling = Ballot(ballot.0.saturating_add(CEILING_AHEAD_MICROS));
            self.raise_in(space, keyspace, Column::Ceiling, ceiling)?;
        }
        debug_assert!(
            self.stored_at(keyspace, token).ceiling >= ballot,
            "the ceiling is raised before a ballot is used"
        );
        Ok(())
    }

    /// Stores a promise. The caller must hold the partition's lock and submit the returned position.
    pub(super) fn promise(
        &self,
        partition: &Partition,
        ballot: Ballot,
        scope: Scope,
        space: WriteSpace,
    ) -> Result<LogPosition> {
        let Partition { keyspace, table, key } = partition;
        self.extend(partition, ballot, ballot, space)?;
        self.holds.add(*keyspace, *table, key.token, ballot, ballot);
        let column = Column::Promised.id(*keyspace);
        let value = [scope as u8];
        self.write(paxos_table::mutation(key.as_ref(), *table, column, ballot, &value), space)
    }

    /// Stores an accepted proposal, like [`Self::promise`].
    pub(super) fn accept(
        &self,
        partition: &Partition,
        ballot: Ballot,
        proposal: &Proposal,
        scope: Scope,
        space: WriteSpace,
        now_micros: i64,
    ) -> Result<LogPosition> {
        let Partition { keyspace, table, key } = partition;
        if proposal.origin < ballot && !proposal.mutation.is_empty() {
            self.bounds
                .write()
                .entry(*keyspace)
                .or_default()
                .add_reproposal(ballot, proposal.origin);
        }
        self.extend(partition, ballot, proposal.origin, space)?;
        self.holds.add(*keyspace, *table, key.token, proposal.origin, ballot);
        let value = encode_accepted(scope, proposal, now_micros);
        let column = Column::Accepted.id(*keyspace);
        self.write(paxos_table::mutation(key.as_ref(), *table, column, ballot, &value), space)
    }

    fn local_timestamp(&self, token: Token) -> &AtomicI64 {
        &self.local_timestamps[token.0 as usize % LOCAL_TIMESTAMP_STRIPES]
    }

    /// Returns the floor for a partition that the fast path of a sole replica may have written.
    pub(super) fn sole_replica_floor(&self, bounds: &Bounds, token: Token) -> Ballot {
        let written = Ballot(self.local_timestamp(token).load(Ordering::SeqCst));
        bounds.floor.max(bounds.initial_ceiling).max(written)
    }

    /// Records that the fast path writes with `timestamp`, so that later ballots exceed it.
    pub(super) fn record_local_write(
        &self,
        partition: &Partition,
        timestamp: Ballot,
    ) -> Result<()> {
        self.local_timestamp(partition.key.token).fetch_max(timestamp.0, Ordering::SeqCst);
        self.extend(partition, timestamp, timestamp, WriteSpace::Free)
    }

    /// Durably rejects all further votes with ballots up to `floor`.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects the write.
    pub async fn raise_floor(&self, keyspace: KeyspaceId, floor: Ballot) -> Result<()> {
        self.replica.wait_until_durable(self.raise(keyspace, Column::Floor, floor)?).await
    }

    /// Visits the stored partitions that follow `after`, until `visit` returns `false`. Returns the
    /// last key visited, or `None` at the end, and the newest commit log position read. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub fn scan(
        &self,
        after: Option<PartitionKey>,
        mut visit: impl FnMut(&PartitionKey, TableId, StoredPartition) -> bool,
    ) -> Result<(Option<PartitionKey>, LogPosition)> {
        let start = after.map_or(PartitionBound::Min, PartitionBound::AfterKey);
        self.visit(Partitions::Range { start, end: PartitionBound::Max }, |key, table, row| {
            Ok(table == BOUNDS_TABLE || visit(key, table, StoredPartition::decode(row)?))
        })
    }

    fn visit(
        &self,
        partitions: Partitions,
        visit: impl FnMut(&PartitionKey, TableId, &[u8]) -> Result<bool>,
    ) -> Result<(Option<PartitionKey>, LogPosition)> {
        let command = ReadCommand::new(TABLE, partitions, 0);
        let mut cursor = Cursor::new(&command);
        let mut sink = RowVisitor { visit, key: None, result: Ok(true) };
        let status = self.replica.read_rows_blocking(&command, &mut cursor, &mut sink)?;
        sink.result?;
        let is_complete = matches!(status, ReadStatus::Done);
        Ok((sink.key.filter(|_| !is_complete), cursor.newest_log_position()))
    }
}
