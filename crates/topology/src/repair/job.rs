//! Divides tables into repair jobs: token ranges that share their replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_schema::{Keyspace, KeyspaceKind, Table, TableSource};
use helenus_storage::model::Token;

use super::RepairService;

/// A table above this size gets one job per token range, so that a failure loses less work.
const GROUPED_TABLE_BYTES_MAX: u64 = 1 << 30;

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
}

/// Token ranges of one table that are repaired together.
pub(super) struct RepairJob {
    pub(super) table: Arc<Table>,
    /// Sorted and disjoint.
    pub(super) tokens: Vec<Tokens>,
    /// The natural and pending replicas, including this node.
    pub(super) replicas: BTreeSet<HostId>,
}

impl RepairJob {
    /// Returns the oldest repair time of the ranges, or `None` if one was never repaired.
    pub(super) fn repaired_at(&self, state: &ClusterState) -> Option<i64> {
        let times = self.tokens.iter();
        times.map(|(first, last)| state.repairs.repaired_at(self.table.id, *first, *last)).min()?
    }
}

pub(super) fn table_name(table: &Table) -> String {
    format!("{}.{}", table.keyspace, table.name)
}

pub(super) fn user_keyspaces(state: &ClusterState) -> impl Iterator<Item = &Arc<Keyspace>> {
    state.schema.keyspaces().values().filter(|keyspace| keyspace.kind == KeyspaceKind::User)
}

pub(super) fn stored_tables(keyspace: &Keyspace) -> impl Iterator<Item = &Arc<Table>> {
    keyspace.tables.values().filter(|table| table.source == TableSource::Stored)
}

/// Returns the keyspace's ranges that need repair, in token order.
pub(super) fn replicated_ranges(
    service: &RepairService,
    state: &Arc<ClusterState>,
    keyspace: &Keyspace,
) -> Vec<ReplicatedRange> {
    // The keyspace comes from `state`, so it has a placement.
    let Ok(placement) = service.locator.placement(state, keyspace.id) else {
        return Vec::new();
    };
    let host_id = |index: &u16| Some(placement.node(*index)?.host_id);
    let mut ranges = Vec::new();
    for range in placement.ranges().into_iter().filter(|range| range.replicas.natural.len() > 1) {
        let Some(tokens) = range.tokens() else { continue };
        let replicas = &range.replicas;
        let pending = replicas.pending.iter().filter(|index| !replicas.former.contains(index));
        ranges.push(ReplicatedRange {
            tokens,
            natural: replicas.natural.iter().filter_map(host_id).collect(),
            pending: pending.filter_map(host_id).collect(),
        });
    }
    ranges
}

/// Returns the jobs that repair `ranges`, which must be in token order, of `table`.
pub(super) fn jobs(
    service: &RepairService,
    table: &Arc<Table>,
    ranges: &[ReplicatedRange],
) -> Vec<RepairJob> {
    let is_large = service.table_bytes(table.id) > GROUPED_TABLE_BYTES_MAX;
    let mut groups: BTreeMap<(Option<Tokens>, BTreeSet<HostId>), Vec<Tokens>> = BTreeMap::new();
    for range in ranges {
        let replicas = range.natural.iter().chain(&range.pending).copied().collect();
        groups.entry((is_large.then_some(range.tokens), replicas)).or_default().push(range.tokens);
    }
    let job = |((_, replicas), tokens)| RepairJob { table: table.clone(), tokens, replicas };
    groups.into_iter().map(job).collect()
}

pub(super) fn intersection(first: Tokens, second: Tokens) -> Option<Tokens> {
    let tokens = (first.0.max(second.0), first.1.min(second.1));
    (tokens.0 <= tokens.1).then_some(tokens)
}

/// Converts the ring range `(start, end]`, which wraps around if `start >= end`, to inclusive
/// ranges.
pub(super) fn unwrap_range(start: i64, end: i64) -> Vec<Tokens> {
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
    fn wrapping_range_splits_in_two() {
        assert_eq!(unwrap_range(1, 5), tokens(&[(2, 5)]));
        assert_eq!(unwrap_range(5, 1), tokens(&[(i64::MIN, 1), (6, i64::MAX)]));
        assert_eq!(unwrap_range(i64::MAX, 1), tokens(&[(i64::MIN, 1)]));
    }
}
