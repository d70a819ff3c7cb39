//! Divides tables into repair jobs: batches of tables in token ranges that share their replicas.
//!
//! A job with more than about a gigabyte has one table and one range. It is compared and recorded
//! in *parts* of that size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_cluster::change::FullRepair;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_schema::Keyspace;
use helenus_storage::model::{TableId, Token, TokenRanges};

use super::RepairService;
use super::message::ITEMS_MAX;

const JOB_TABLES_MAX: usize = 4096;

/// Which data a repair compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairKind {
    Full,
    /// Only what has arrived since the last repair.
    Incremental,
}

impl RepairKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            RepairKind::Full => "full",
            RepairKind::Incremental => "incremental",
        }
    }
}

/// An inclusive token range.
pub(super) type Tokens = (Token, Token);

/// A token range with more than one replica.
#[derive(Clone)]
pub(super) struct ReplicatedRange {
    pub(super) tokens: Tokens,
    /// Primary first.
    pub(super) natural: Vec<HostId>,
    /// Future replicas. Former ones are omitted: they must stream again before they serve reads.
    pub(super) pending: Vec<HostId>,
    /// The ballot up to which Paxos repair has covered all of the range.
    pub(super) paxos_bound: i64,
}

/// Tables and token ranges that are repaired together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RepairJob {
    /// Of one keyspace, and not empty.
    pub(super) tables: TableSet,
    /// Sorted and disjoint.
    pub(super) tokens: Vec<Tokens>,
    /// The natural and pending replicas, including this node.
    pub(super) replicas: BTreeSet<HostId>,
}

impl RepairJob {
    pub(super) fn oldest_table(&self) -> TableId {
        self.tables.first().unwrap_or_else(|| unreachable!("a job has a table"))
    }

    /// Divides the job into jobs whose tables have the same repair times.
    pub(super) fn split_by_history(&self, state: &ClusterState) -> Vec<RepairJob> {
        let groups = state.repairs.group(&self.tables, &self.tokens).into_iter();
        groups.map(|tables| RepairJob { tables, ..self.clone() }).collect()
    }

    /// Returns the oldest repair time of the ranges, or `None` if one was never repaired. The job
    /// must come from [`Self::split_by_history`].
    pub(super) fn repaired_at(&self, state: &ClusterState) -> Option<i64> {
        let table = self.oldest_table();
        let repaired_at = |(first, last): &Tokens| state.repairs.repaired_at(table, *first, *last);
        self.tokens.iter().map(repaired_at).min()?
    }

    /// Returns the tables for which an incremental repair among all replicas is not enough.
    pub(super) fn tables_needing_full_repair(
        &self,
        service: &RepairService,
        state: &ClusterState,
    ) -> TableSet {
        let now = service.now_seconds();
        let current = FullRepair::new(now, &self.replicas);
        let mut tables = state.repairs.without_full_repair(&self.tables, &self.tokens, |repair| {
            repair.replicas_hash == current.replicas_hash
                && now.abs_diff(repair.repaired_at) < service.context.config.full_interval.as_secs()
        });
        for job in self.split_by_history(state) {
            let repaired_at = job.repaired_at(state);
            for table in job.tables.iter().filter_map(|id| state.schema.table_by_id(id)) {
                // A replica may have purged a tombstone that the others never received. In a view,
                // that only leaves a stale pointer.
                let past_grace = now.saturating_sub(table.purge_delay_seconds());
                if !table.is_view()
                    && !table.purge_requires_repair()
                    && repaired_at < Some(past_grace)
                {
                    tables.insert(table.id);
                }
            }
        }
        tables
    }

    /// Divides a job of one table into *sections*: jobs whose tokens need the same kind of repair,
    /// since the same time. They differ after an interrupted repair, and what that did not reach
    /// comes first.
    ///
    /// Also returns the time of the newest full repair that is still valid for any of them.
    pub(super) fn sections(
        &self,
        service: &RepairService,
        state: &ClusterState,
    ) -> (Vec<RepairJob>, Option<i64>) {
        let table = self.oldest_table();
        let mut groups: BTreeMap<(Option<i64>, bool), Vec<Tokens>> = BTreeMap::new();
        let mut fully_repaired_at = None;
        let pieces = self.tokens.iter().flat_map(|range| state.repairs.pieces(table, *range));
        for (first, last, full_repair) in pieces {
            let piece = RepairJob { tokens: vec![(first, last)], ..self.clone() };
            let is_incremental = piece.tables_needing_full_repair(service, state).is_empty();
            if is_incremental {
                fully_repaired_at = fully_repaired_at.max(full_repair.map(|full| full.repaired_at));
            }
            let group = groups.entry((piece.repaired_at(state), is_incremental)).or_default();
            group.push((first, last));
        }
        let mut sections = Vec::new();
        for tokens in groups.values() {
            for tokens in TokenRanges::new(tokens).chunks(ITEMS_MAX) {
                sections.push(RepairJob { tokens: tokens.to_vec(), ..self.clone() });
            }
        }
        (sections, fully_repaired_at)
    }

    /// Names the tables for a message.
    pub(super) fn describe(&self, state: &ClusterState) -> String {
        let table = state.schema.table_by_id(self.oldest_table());
        let name = table.map(|table| table.qualified_name()).unwrap_or_default();
        match self.tables.len() {
            1 => name,
            count => format!("{name} and {} more", count - 1),
        }
    }
}

/// Returns the keyspace's ranges that need repair, in token order.
pub(super) fn replicated_ranges(
    service: &RepairService,
    state: &Arc<ClusterState>,
    keyspace: &Keyspace,
) -> Vec<ReplicatedRange> {
    // The keyspace comes from `state`, so it has a placement.
    let Ok(placement) = service.cluster.locator.placement(state, keyspace.id) else {
        return Vec::new();
    };
    if placement.is_local_only() {
        return Vec::new();
    }
    let host_id = |index: &u16| Some(placement.node(*index)?.host_id);
    let paxos_bounds = state.paxos_bounds(keyspace.id);
    let mut ranges = Vec::new();
    for range in placement.ranges().into_iter().filter(|range| range.replicas.natural.len() > 1) {
        let Some(tokens) = range.tokens() else { continue };
        let replicas = &range.replicas;
        let pending = replicas.pending.iter().filter(|index| !replicas.former.contains(index));
        ranges.push(ReplicatedRange {
            tokens,
            natural: replicas.natural.iter().filter_map(host_id).collect(),
            pending: pending.filter_map(host_id).collect(),
            paxos_bound: paxos_bounds.lowest_in(tokens),
        });
    }
    ranges
}

/// Returns the jobs that repair `ranges`, which must be in token order, of `tables`.
pub(super) fn jobs(
    service: &RepairService,
    tables: &TableSet,
    ranges: &[ReplicatedRange],
) -> Vec<RepairJob> {
    // A job records one time for all its ranges, which the lowest Paxos bound holds back.
    let mut groups: BTreeMap<(BTreeSet<HostId>, i64), Vec<Tokens>> = BTreeMap::new();
    for range in ranges {
        let replicas = range.natural.iter().chain(&range.pending).copied().collect();
        groups.entry((replicas, range.paxos_bound)).or_default().push(range.tokens);
    }
    let mut batches: Vec<(Vec<TableId>, u64)> = Vec::new();
    for table in tables.iter() {
        let bytes = service.table_bytes(table);
        match batches.last_mut() {
            Some((batch, total))
                if batch.len() < JOB_TABLES_MAX && *total + bytes <= service.context.part_bytes =>
            {
                batch.push(table);
                *total += bytes;
            }
            _ => batches.push((vec![table], bytes)),
        }
    }
    let mut jobs = Vec::new();
    for (batch, bytes) in batches {
        let tables = TableSet::from_iter(batch);
        let ranges_per_job = if bytes > service.context.part_bytes { 1 } else { ITEMS_MAX };
        for ((replicas, _), tokens) in &groups {
            for tokens in tokens.chunks(ranges_per_job) {
                jobs.push(RepairJob {
                    tables: tables.clone(),
                    tokens: tokens.to_vec(),
                    replicas: replicas.clone(),
                });
            }
        }
    }
    jobs
}

/// Returns the parts of `ranges` that lie within `tokens`.
pub(super) fn clip(ranges: &[ReplicatedRange], tokens: &TokenRanges) -> Vec<ReplicatedRange> {
    let mut clipped = Vec::new();
    for range in ranges {
        let limits = tokens.overlapping(range.tokens).iter();
        let parts = limits.filter_map(|limit| intersection(*limit, range.tokens));
        clipped.extend(parts.map(|tokens| ReplicatedRange { tokens, ..range.clone() }));
    }
    clipped
}

/// Divides a range into parts of at most `width` tokens, which must be positive.
pub(super) fn divide((mut first, last): Tokens, width: u64) -> Vec<Tokens> {
    let mut parts = Vec::new();
    loop {
        let end = Token(first.0.saturating_add_unsigned(width - 1)).min(last);
        parts.push((first, end));
        if end == last {
            return parts;
        }
        first = Token(end.0 + 1);
    }
}

pub(super) fn intersection(first: Tokens, second: Tokens) -> Option<Tokens> {
    let tokens = (first.0.max(second.0), first.1.min(second.1));
    (tokens.0 <= tokens.1).then_some(tokens)
}

/// Converts the ring range `(start, end]`, which wraps around if `start >= end`, to inclusive
/// ranges. As in CQL, a range that starts at the minimum token includes it.
pub(super) fn unwrap_range(start: i64, end: i64) -> Vec<Tokens> {
    if start == i64::MIN && start < end {
        return vec![(Token(start), Token(end))];
    }
    let first = start.checked_add(1).map(Token);
    if start < end {
        return first.map(|first| (first, Token(end))).into_iter().collect();
    }
    let upper = first.map(|first| (first, Token(i64::MAX)));
    [(Token(i64::MIN), Token(end))].into_iter().chain(upper).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(ranges: &[(i64, i64)]) -> Vec<Tokens> {
        ranges.iter().map(|(first, last)| (Token(*first), Token(*last))).collect()
    }

    #[test]
    fn parts_cover_their_range() {
        assert_eq!(divide((Token(1), Token(7)), 3), tokens(&[(1, 3), (4, 6), (7, 7)]));
        let halves = tokens(&[(i64::MIN, -1), (0, i64::MAX)]);
        assert_eq!(divide(TokenRanges::WHOLE_RING, 1 << 63), halves);
    }

    #[test]
    fn wrapping_range_splits_in_two() {
        assert_eq!(unwrap_range(1, 5), tokens(&[(2, 5)]));
        assert_eq!(unwrap_range(i64::MIN, 5), tokens(&[(i64::MIN, 5)]));
        assert_eq!(unwrap_range(5, 1), tokens(&[(i64::MIN, 1), (6, i64::MAX)]));
        assert_eq!(unwrap_range(i64::MAX, 1), tokens(&[(i64::MIN, 1)]));
    }
}
