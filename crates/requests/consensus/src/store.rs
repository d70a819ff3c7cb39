//! An acceptor's durable state: a row for each partition with recent transactions, and bounds for
//! each keyspace.
//!
//! A Paxos repair raises a keyspace's floor, resolves all rounds up to it, and records it in the
//! metadata log for the ranges in which that has succeeded. Only then are their rows up to that
//! bound purged.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use helenus_cluster::range_ballots::RangeBallots;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::Partition;
use helenus_platform::clock::Clock;
use helenus_platform::codec::{Put, Reader};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::paxos_table::{self, Ballot, Column, TABLE};
use helenus_replica::{LocalReplica, ReplicaError, ReplicaWrite, WriteSpace, local_tables};
use helenus_storage::model::{
    ColumnDrop, DroppedColumns, Entry, KeyspaceId, LogPosition, MutationRef, PartitionBound,
    PartitionKey, PositionRange, RowRef, Slice, TableId, Token, TokenRanges, position,
};
use helenus_storage::{
    Budget, Cursor, Flow, Partitions, ReadCommand, ReadStatus, SalvageMode, Sink, TableOptions,
};
use parking_lot::RwLock;

use crate::message::{AcceptorState, Proposal};
use crate::tombstone_holds::{RepairProgress, TombstoneHolds};

/// Distance by which the ceiling is stored ahead of the highest ballot, so that few votes write it.
const CEILING_AHEAD_MICROS: i64 = 10_000;
/// Clock skew that is assumed where a ballot is compared with the clock of another node.
const CLOCK_SKEW_MAX_MICROS: i64 = 10_000_000;
/// An accepted value that is further ahead of the clock is stored with the time of its acceptance.
const UNRECORDED_LEAD_MAX_MICROS: i64 = 1_000_000;
const LOCAL_TIMESTAMP_STRIPES: usize = 1024;
/// The bounds are stored like the state of a partition that no user table has.
const BOUNDS_TABLE: TableId = TABLE;
/// Rows are deleted one by one once a keyspace's lowest bound has not moved for this long. A range
/// that has only missed one repair catches up sooner, and purging then needs no writes.
const DELETION_DELAY: Duration = Duration::from_secs(15);
const DELETION_PAGE_ROWS_MAX: usize = 1024;
/// Values that are proposed again within the same interval are tracked together.
const REPROPOSAL_INTERVAL_MICROS: i64 = 1_000_000;
/// Covers far more time than lies between a ballot and the first bound that can pass it.
const REPROPOSALS_MAX: usize = 1024;
/// The oldest timestamp of a range in which no value may still be committed.
pub(super) const NO_VALUE: i64 = i64::MAX;

type Result<T> = std::result::Result<T, ReplicaError>;

/// The ballots that bound the Paxos state of a keyspace, or of one of its tokens, on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// No ballot that this node has voted for or written with is higher.
    pub ceiling: Ballot,
    /// Ballots up to this one are rejected.
    pub floor: Ballot,
    /// All rounds up to this ballot are resolved.
    pub repaired: Ballot,
    /// State up to this ballot may have been lost to corruption.
    lost: Ballot,
    /// Whether higher ballots may be lost too, because `lost` is only an estimate from the clock.
    /// Until the other replicas have reported their ceilings, `lost` stays above `repaired`.
    is_lost_estimated: bool,
    /// No value that may still be committed has a lower timestamp. Not persisted.
    oldest: Ballot,
    /// The ceiling at startup.
    initial_ceiling: Ballot,
}

impl Bounds {
    /// Returns whether this node may have forgotten votes that still matter.
    pub fn is_incomplete(&self) -> bool {
        self.lost > self.repaired
    }

    /// Returns a lower bound for the timestamps of the values that may still be committed from this
    /// node's state, or `None` if there are none.
    pub fn oldest_unrepaired(&self) -> Option<Ballot> {
        (self.ceiling > self.repaired).then_some(self.oldest)
    }

    fn mark_lost_as_estimated(&mut self) {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::LostBallotsFollowClock.is_active() {
            return;
        }
        self.is_lost_estimated = true;
    }

    fn raise(&mut self, column: Column, ballot: Ballot) {
        let bound = match column {
            Column::Ceiling => &mut self.ceiling,
            Column::Floor => &mut self.floor,
            Column::Repaired => &mut self.repaired,
            Column::Lost => &mut self.lost,
            Column::Promised | Column::Accepted | Column::Committed | Column::RepairedRanges => {
                return;
            }
        };
        *bound = ballot.max(*bound);
        self.floor = self.floor.max(self.repaired);
        self.ceiling = self.ceiling.max(self.lost);
    }
}

/// The bounds of a keyspace and of its ranges.
#[derive(Clone, Default)]
struct KeyspaceBounds {
    /// The bounds that hold for every token.
    common: Bounds,
    /// Set while Paxos repairs have got further in some ranges than in others.
    ranges: Option<RangeBounds>,
    /// The timestamp of the last [`Column::RepairedRanges`] cell.
    ranges_version: Ballot,
    /// The lowest timestamp of the values that were proposed again, by their new ballot, rounded up.
    reproposals: BTreeMap<i64, i64>,
}

#[derive(Clone)]
struct RangeBounds {
    /// Raises [`Bounds::repaired`].
    repaired: RangeBallots,
    /// Raises [`Bounds::oldest`].
    oldest: RangeBallots,
    /// The monotonic time since which the lowest bound has not moved.
    lagging_since: Duration,
    /// Whether rows up to `repaired` may remain.
    has_obsolete_rows: bool,
}

impl KeyspaceBounds {
    #[inline]
    fn at(&self, token: Token) -> Bounds {
        let mut bounds = self.common;
        if let Some(ranges) = &self.ranges {
            bounds.raise(Column::Repaired, Ballot(ranges.repaired.at(token)));
            bounds.oldest = bounds.oldest.max(Ballot(ranges.oldest.at(token)));
        }
        bounds
    }

    fn repaired(&self) -> RangeBallots {
        let common = RangeBallots::uniform(self.common.repaired.0);
        let Some(ranges) = &self.ranges else { return common };
        ranges.repaired.combine(&common, i64::max)
    }

    fn oldest(&self) -> RangeBallots {
        let common = RangeBallots::uniform(self.common.oldest.0);
        let Some(ranges) = &self.ranges else { return common };
        ranges.oldest.combine(&common, i64::max)
    }

    /// Returns [`Bounds::oldest_unrepaired`] or [`NO_VALUE`] for each token, given its bound.
    fn oldest_unrepaired(&self, repaired: &RangeBallots) -> RangeBallots {
        let ceiling = self.common.ceiling.0;
        let unrepaired = |bound, oldest| if ceiling > bound { oldest } else { NO_VALUE };
        repaired.combine(&self.oldest(), unrepaired)
    }

    /// Records that a value with timestamp `origin` may still be committed on `token`.
    fn lower_oldest(&mut self, token: Token, origin: Ballot) {
        let oldest = self.common.oldest_unrepaired();
        self.common.oldest = oldest.map_or(origin, |oldest| oldest.min(origin));
        if let Some(ranges) = &mut self.ranges {
            let range = ranges.oldest.range_of(token);
            ranges.oldest.lower(range, origin.0);
        }
        debug_assert!(self.at(token).oldest <= origin, "no pending value is older than the bound");
    }

    /// Records that a value with timestamp `origin` may be committed until a bound passes `ballot`.
    fn add_reproposal(&mut self, ballot: Ballot, origin: Ballot) {
        let interval = ballot.0 / REPROPOSAL_INTERVAL_MICROS + 1;
        let rounded = interval.saturating_mul(REPROPOSAL_INTERVAL_MICROS);
        let lowest = self.reproposals.entry(rounded).or_insert(NO_VALUE);
        *lowest = origin.0.min(*lowest);
        if self.reproposals.len() > REPROPOSALS_MAX
            && let Some((_, dropped)) = self.reproposals.pop_first()
            && let Some(mut next) = self.reproposals.first_entry()
        {
            *next.get_mut() = dropped.min(*next.get());
        }
        debug_assert!(self.reproposals.len() <= REPROPOSALS_MAX, "the reproposals are bounded");
        debug_assert!(
            self.oldest_reproposal_above(ballot.0.saturating_sub(1)) <= origin.0,
            "a value is tracked until a bound passes its new ballot"
        );
    }

    /// Returns the lowest timestamp of the values that were proposed again above `bound`.
    fn oldest_reproposal_above(&self, bound: i64) -> i64 {
        let above = self.reproposals.range((Bound::Excluded(bound), Bound::Unbounded));
        above.map(|(_, origin)| *origin).min().unwrap_or(NO_VALUE)
    }

    /// Takes over the `repaired` bounds, which are durable and replace the `previous` ones.
    fn advance(&mut self, previous: &RangeBallots, repaired: RangeBallots, now: Duration) {
        debug_assert!(repaired.combine(previous, i64::max) == repaired, "a repair is never undone");
        debug_assert!(
            self.common.floor.0 >= repaired.lowest(),
            "ballots are rejected before their state is purged"
        );
        // A repair may have proposed a value again, which keeps it until a bound passes that ballot.
        let settled = repaired.combine(previous, |new, old| {
            if new > old { old.min(self.oldest_reproposal_above(new)) } else { 0 }
        });
        self.reproposals.retain(|ballot, _| *ballot > repaired.lowest());
        let oldest = self.oldest().combine(&settled, i64::max);
        self.common.oldest = Ballot(oldest.lowest());
        let earlier = self.ranges.take();
        if !repaired.is_uniform() {
            let lagging_since = match earlier {
                Some(ranges) if repaired.lowest() == previous.lowest() => ranges.lagging_since,
                _ => now,
            };
            self.ranges =
                Some(RangeBounds { repaired, oldest, lagging_since, has_obsolete_rows: true });
        }
    }

    /// Loads a cell of the row that stores the bounds.
    fn load(
        &mut self,
        column: Column,
        ballot: Ballot,
        value: &[u8],
        now: Duration,
    ) -> helenus_storage::Result<()> {
        self.common.raise(column, ballot);
        if column != Column::RepairedRanges {
            return Ok(());
        }
        self.ranges_version = ballot;
        let groups: BTreeMap<i64, Vec<(Token, Token)>> = helenus_platform::encoding::decode(value)
            .map_err(|_| Reader::new(value).error("Paxos bounds of ranges"))?;
        let mut repaired = RangeBallots::default();
        for (bound, tokens) in groups {
            repaired.raise(&tokens, bound);
        }
        // The cell outlives its use, and follows the keyspace's bound in the row.
        if repaired.highest() > self.common.repaired.0 {
            let oldest = repaired.clone();
            self.ranges =
                Some(RangeBounds { repaired, oldest, lagging_since: now, has_obsolete_rows: true });
        }
        Ok(())
    }
}

/// Returns the earliest deletion time of a tombstone that was written after a value with `timestamp`.
pub(super) fn earliest_shadowing_seconds(timestamp: Ballot) -> i64 {
    timestamp.0.saturating_sub(CLOCK_SKEW_MAX_MICROS) / 1_000_000
}

/// The replicas among which a vote counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// All of them.
    #[default]
    Global = 0,
    /// Those in this node's data center.
    Local = 1,
    /// Those in another data center. This node votes only while the keyspace changes its strategy.
    Remote = 2,
}

impl Scope {
    fn read(reader: &mut Reader<'_>) -> helenus_storage::Result<Scope> {
        let scope = [Scope::Global, Scope::Local, Scope::Remote].get(usize::from(reader.u8()?));
        Ok(*scope.ok_or_else(|| reader.error("Paxos scope"))?)
    }
}

/// The stored state of one partition.
#[derive(Debug, Default)]
pub struct StoredPartition {
    state: AcceptorState,
    promise_scope: Scope,
    proposal_scope: Scope,
    /// This node's time when it accepted, in microseconds since the Unix epoch, if the value's first
    /// ballot was over a second ahead of that.
    pub accepted_early_at: Option<i64>,
}

impl StoredPartition {
    fn decode(row: &[u8]) -> Result<StoredPartition> {
        let mut stored = StoredPartition::default();
        for_each_cell(row, |_, column, ballot, value| {
            let reader = &mut Reader::new(value);
            match column {
                Column::Promised => {
                    (stored.state.promised, stored.promise_scope) = (ballot, Scope::read(reader)?);
                }
                Column::Accepted => {
                    stored.proposal_scope = Scope::read(reader)?;
                    let proposal = Proposal::decode(reader)?;
                    stored.state.accepted = Some((ballot, proposal));
                    if !reader.is_empty() {
                        stored.accepted_early_at = Some(reader.i64_le()?);
                    }
                }
                Column::Committed => stored.state.committed = ballot,
                _ => {}
            }
            Ok(())
        })?;
        Ok(stored)
    }

    /// Returns the last value that this node has accepted.
    pub fn proposal(&self) -> Option<&Proposal> {
        self.state.accepted.as_ref().map(|(_, proposal)| proposal)
    }

    /// Returns the ballot that a Paxos repair must reach before this state is purged.
    pub fn highest_ballot(&self) -> Ballot {
        self.state.highest()
    }

    /// Returns whether a Paxos repair up to `bound` must run a round for this partition and, if so,
    /// in which scope.
    ///
    /// If every replica takes part, a committed value needs none: each replica that accepted it
    /// either has applied it or runs the round. Otherwise `verify_commit` must be set.
    pub fn unresolved_round(
        &self,
        bound: Ballot,
        verify_commit: impl FnOnce() -> bool,
    ) -> Option<Scope> {
        let AcceptorState { promised, accepted, committed } = &self.state;
        if let Some((ballot, proposal)) = accepted
            && !proposal.mutation.is_empty()
            && proposal.origin <= bound
            && (committed < ballot || verify_commit())
        {
            return Some(self.proposal_scope);
        }
        // Another replica may have accepted a proposal with the promised ballot.
        let is_open = *promised > self.state.accepted_ballot().max(*committed);
        (is_open && *promised <= bound).then_some(self.promise_scope)
    }
}

/// Returns the Paxos state that a mutation from the commit log stores, if it stores any.
///
/// # Errors
///
/// Fails if the mutation is malformed.
pub fn logged_state(mutation: &MutationRef<'_>) -> Result<Option<StoredPartition>> {
    for update in mutation.tables() {
        let update = update.map_err(ReplicaError::Read)?;
        if update.table() == TABLE
            && let Some(row) = update.rows().next()
        {
            let (_, row) = row.map_err(ReplicaError::Read)?;
            return StoredPartition::decode(row.bytes()).map(Some);
        }
    }
    Ok(None)
}

fn for_each_cell(
    row: &[u8],
    mut visit: impl FnMut(KeyspaceId, Column, Ballot, &[u8]) -> helenus_storage::Result<()>,
) -> Result<()> {
    let mut run = || {
        for entry in RowRef::parse(row)?.entries() {
            if let Entry::Cell(cell) = entry?
                && let Some((keyspace, column)) = Column::from_id(cell.column)
            {
                visit(keyspace, column, Ballot(cell.timestamp), cell.value)?;
            }
        }
        Ok(())
    };
    run().map_err(ReplicaError::Read)
}

/// Passes each row to a closure, and stops between partitions once that has returned `false`.
struct RowVisitor<F> {
    visit: F,
    key: Option<PartitionKey>,
    result: Result<bool>,
}

impl<F: FnMut(&PartitionKey, TableId, &[u8]) -> Result<bool>> Sink for RowVisitor<F> {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.key = Some(key.clone());
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        if let (Some(key), Some(table), Ok(wants_more)) =
            (&self.key, paxos_table::table_at(position), &self.result)
        {
            let wants_more = *wants_more;
            self.result = (self.visit)(key, table, row.bytes()).map(|more| more && wants_more);
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        if matches!(self.result, Ok(true)) { Flow::Continue } else { Flow::Stop }
    }
}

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

/// Returns the range of the row for `table`. Its bounds share one allocation.
fn row_range(table: TableId) -> PositionRange {
    let [a, b, c, d, e, _] = paxos_table::row_position(table);
    let bounds = Slice::copy(&[a, b, c, d, e, position::BEFORE, a, b, c, d, e, position::AFTER]);
    PositionRange { start: bounds.subslice(0..6), end: bounds.into_subslice(6..12) }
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

    /// Hides the state that the repairs in `state` have made obsolete, and that of dropped
    /// keyspaces. Returns whether there is any new such state, which a compaction then removes.
    /// Blocks on disk I/O.
    ///
    /// `voted_ranges` returns the ranges of a keyspace for which this node votes at that moment.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read, or the engine rejects a change.
    pub(super) async fn purge(
        &self,
        state: &ClusterState,
        voted_ranges: impl Fn(KeyspaceId) -> TokenRanges,
    ) -> Result<bool> {
        let (stored, mut drops, mut has_changed) = (self.bounds.read().clone(), Vec::new(), false);
        let mut keyspaces = self.replicated_keyspaces();
        let existing = std::collections::BTreeSet::from_iter(keyspaces.iter().copied());
        keyspaces.extend(stored.keys().filter(|keyspace| !existing.contains(keyspace)));
        for keyspace in keyspaces {
            let is_dropped =
                !existing.contains(&keyspace) && keyspace < state.schema.next_keyspace_id();
            let previous = stored.get(&keyspace).map(KeyspaceBounds::repaired).unwrap_or_default();
            let repaired = if is_dropped {
                RangeBallots::uniform(i64::MAX)
            } else {
                previous.combine(&state.paxos_bounds(keyspace), i64::max)
            };
            let lowest = repaired.lowest();
            has_changed |= lowest > previous.lowest();
            if repaired != previous {
                if !is_dropped && self.stored(keyspace).common.is_lost_estimated {
                    self.raise(keyspace, Column::Lost, Ballot(lowest).next())?;
                }
                // After a restart, the metadata may briefly be older than what was purged.
                let mut position = self.raise(keyspace, Column::Repaired, Ballot(lowest))?;
                if !repaired.is_uniform() {
                    position = self.store_ranges(keyspace, &repaired)?;
                }
                self.replica.wait_until_durable(position).await?;
                let now = self.clock.monotonic();
                self.bounds.write().entry(keyspace).or_default().advance(&previous, repaired, now);
            }
            let columns = if is_dropped { &Column::ALL[..] } else { &Column::ALL[..3] };
            drops.extend(columns.iter().map(|column| ColumnDrop {
                column: column.id(keyspace),
                timestamp: lowest,
                is_readded: true,
            }));
        }
        self.holds.release(|keyspace| {
            let stored = self.stored(keyspace);
            let repaired = stored.repaired();
            let mut oldest = stored.oldest_unrepaired(&repaired);
            if !repaired.is_uniform() {
                // An SSTable spans the ranges of other nodes, whose bounds must not hold it back.
                let others = RangeBallots::split(&voted_ranges(keyspace), 0, NO_VALUE);
                oldest = oldest.combine(&others, i64::max);
            }
            RepairProgress { repaired, oldest }
        });
        let (.., options) = local_tables::PAXOS.engine_table();
        let options = TableOptions { dropped_columns: DroppedColumns::new(drops), ..options };
        self.replica.engine().alter_table(TABLE, options).map_err(ReplicaError::Write)?;
        Ok(self.delete_obsolete_rows().await? || has_changed)
    }

    /// Deletes the state of the ranges that are ahead of their keyspace's lowest bound, which a
    /// dropped column cannot hide. Returns whether there was any.
    async fn delete_obsolete_rows(&self) -> Result<bool> {
        let now = self.clock.monotonic();
        let mut due = BTreeMap::new();
        for (keyspace, stored) in self.bounds.read().iter() {
            if let Some(ranges) = &stored.ranges
                && ranges.has_obsolete_rows
                && now >= ranges.lagging_since + DELETION_DELAY
            {
                due.insert(*keyspace, ranges.repaired.clone());
            }
        }
        let mut has_deleted = false;
        let mut next = (!due.is_empty()).then_some(PartitionBound::Min);
        while let Some(start) = next {
            let mut rows = Vec::new();
            let partitions = Partitions::Range { start, end: PartitionBound::Max };
            let (last_key, _) = self.visit(partitions, |key, table, row| {
                let mut obsolete_up_to = None;
                for_each_cell(row, |keyspace, _, ballot, _| {
                    let bound = due.get(&keyspace).map(|bounds| Ballot(bounds.at(key.token)));
                    obsolete_up_to = obsolete_up_to.or(bound.filter(|bound| ballot <= *bound));
                    Ok(())
                })?;
                if let Some(bound) = obsolete_up_to
                    && table != BOUNDS_TABLE
                {
                    rows.push((key.clone(), table, bound));
                }
                Ok(rows.len() < DELETION_PAGE_ROWS_MAX)
            })?;
            has_deleted |= !rows.is_empty();
            self.delete_rows(rows).await?;
            next = last_key.map(PartitionBound::AfterKey);
        }
        for (keyspace, stored) in self.bounds.write().iter_mut() {
            if let Some(ranges) = &mut stored.ranges {
                ranges.has_obsolete_rows &= !due.contains_key(keyspace);
            }
        }
        Ok(has_deleted)
    }

    async fn delete_rows(&self, rows: Vec<(PartitionKey, TableId, Ballot)>) -> Result<()> {
        let mut position = LogPosition::START;
        for (key, table, bound) in rows {
            debug_assert_ne!(table, BOUNDS_TABLE, "the bounds are never purged");
            loop {
                let space_freed = self.replica.space_freed();
                let deletion = paxos_table::deletion(key.as_ref(), table, bound);
                match self.write(deletion, WriteSpace::Reserve) {
                    Ok(written) => {
                        position = written;
                        break;
                    }
                    Err(error) => {
                        self.replica.submit(position);
                        if !error.is_memtable_full() {
                            return Err(error);
                        }
                        space_freed.await;
                    }
                }
            }
        }
        self.replica.wait_until_durable(position).await
    }

    /// Treats all votes up to now as possibly forgotten, until a Paxos repair has covered them.
    pub fn distrust_votes(&self, now_micros: i64) {
        self.distrusted.store(lost_bound(&Bounds::default(), now_micros).0, Ordering::SeqCst);
    }

    /// Makes [`Self::distrust_votes`] durable for the current keyspaces, and ends it for later ones.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects a change.
    pub async fn persist_distrust(&self, now_micros: i64) -> Result<()> {
        self.recover_from_corruption(now_micros).await?;
        self.distrusted.store(Ballot::NONE.0, Ordering::SeqCst);
        Ok(())
    }

    fn is_distrusted(&self) -> bool {
        self.distrusted.load(Ordering::SeqCst) != Ballot::NONE.0
    }

    /// Returns the keyspaces that wait for [`Self::confirm_lost`].
    pub(super) fn keyspaces_with_estimated_loss(&self) -> Vec<KeyspaceId> {
        // Until the metadata has caught up, this node does not know which replicas to ask.
        if self.is_distrusted() {
            return Vec::new();
        }
        let mut keyspaces = self.replicated_keyspaces();
        let all = self.bounds.read();
        keyspaces.retain(|id| all.get(id).is_some_and(|bounds| bounds.common.is_lost_estimated));
        keyspaces
    }

    /// Durably records that votes up to `ballot` may be forgotten.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects the write.
    pub(super) async fn raise_lost(&self, keyspace: KeyspaceId, ballot: Ballot) -> Result<()> {
        self.replica.wait_until_durable(self.raise(keyspace, Column::Lost, ballot)?).await
    }

    /// Records that [`Self::raise_lost`] has covered the ceilings of the other replicas.
    pub(super) fn confirm_lost(&self, keyspace: KeyspaceId) {
        self.bounds.write().entry(keyspace).or_default().common.is_lost_estimated = false;
    }

    /// Quarantines corrupt SSTables of the Paxos table. This node's votes then count only together
    /// with those of all other replicas, until a Paxos repair has covered what it may have lost. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects a change.
    pub async fn recover_from_corruption(&self, now_micros: i64) -> Result<()> {
        let engine = self.replica.engine();
        let mut files = engine.integrity().corrupt_sstables();
        files.retain(|file| file.table == TABLE);
        let is_distrusted = self.is_distrusted();
        // The floor and the repaired bound may be stored only in a corrupt file.
        for keyspace in self.replicated_keyspaces() {
            if is_distrusted || !files.is_empty() {
                self.bounds.write().entry(keyspace).or_default().common.mark_lost_as_estimated();
            }
            let bounds = self.bounds(&self.replica.metadata().state(), keyspace);
            let lost = if files.is_empty() { bounds.lost } else { lost_bound(&bounds, now_micros) };
            if lost > bounds.repaired {
                self.raise(keyspace, Column::Lost, lost)?;
                // A higher bound is left to the purge, which skips one that is already stored.
                let stored = self.stored(keyspace);
                self.raise(keyspace, Column::Repaired, stored.common.repaired)?;
                if let Some(ranges) = stored.ranges {
                    self.store_ranges(keyspace, &ranges.repaired)?;
                }
                self.raise_floor(keyspace, bounds.floor).await?;
            }
        }
        for file in files {
            let path = file.path.display().to_string();
            tracing::warn!(
                file = path,
                "quarantining corrupt Paxos state; transactions need the other replicas until the next Paxos repair"
            );
            let quarantine = || {
                let mut quarantine =
                    engine.integrity().begin_quarantine(&path, SalvageMode::SkipUnreadable)?;
                while quarantine.step()? {}
                if quarantine.is_intact() {
                    Ok(())
                } else {
                    quarantine.commit(&[], i64::MIN).map(drop)
                }
            };
            quarantine().map_err(ReplicaError::Write)?;
        }
        Ok(())
    }
}

/// Estimates the highest ballot that this node may have voted for.
fn lost_bound(bounds: &Bounds, now_micros: i64) -> Ballot {
    bounds.ceiling.max(bounds.floor).max(Ballot(now_micros.saturating_add(CLOCK_SKEW_MAX_MICROS)))
}

fn encode_accepted(scope: Scope, proposal: &Proposal, now_micros: i64) -> Vec<u8> {
    let mut value = Vec::with_capacity(proposal.mutation.len() + 64);
    value.push(scope as u8);
    proposal.encode(&mut value);
    if proposal.origin.0.saturating_sub(now_micros) > UNRECORDED_LEAD_MAX_MICROS {
        value.put_i64_le(now_micros);
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{History, Role};

    #[test]
    fn row_range_is_that_of_the_prefix() {
        let [prefix @ .., _] = paxos_table::row_position(TableId(7));
        assert_eq!(row_range(TableId(7)), PositionRange::for_prefix(&prefix));
    }

    #[test]
    fn accepted_value_is_pinned() {
        let history = History::starting_after(Ballot(3));
        let mutation = "m".into();
        let proposal =
            Proposal { origin: Ballot(9), write_epoch: 2, history, mutation, role: Role::Single };
        let encoded = b"\x09\0\0\0\0\0\0\0\x02\x03\0\0\0\0\0\0\0\0\x01m";
        for (scope, byte) in [(Scope::Global, 0), (Scope::Local, 1), (Scope::Remote, 2)] {
            assert_eq!(encode_accepted(scope, &proposal, 0), [&[byte], &encoded[..]].concat());
        }
        let early = [&[0], &encoded[..], &(-2_000_000_i64).to_le_bytes()].concat();
        assert_eq!(encode_accepted(Scope::Global, &proposal, -2_000_000), early);
    }
}
