//! Deletes the rows whose rounds a Paxos repair has resolved.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_cluster::range_ballots::RangeBallots;
use helenus_cluster::state::ClusterState;
use helenus_replica::paxos_table::{self, Ballot, Column, TABLE};
use helenus_replica::{ReplicaError, WriteSpace, local_tables};
use helenus_storage::model::{
    ColumnDrop, DroppedColumns, KeyspaceId, LogPosition, PartitionBound, PartitionKey, TableId,
    TokenRanges,
};
use helenus_storage::{Partitions, TableOptions};

use super::bounds::KeyspaceBounds;
use super::row::for_each_cell;
use super::{BOUNDS_TABLE, NO_VALUE, PaxosStore, Result};
use crate::tombstone_holds::RepairProgress;

/// Rows are deleted one by one once a keyspace's lowest bound has not moved for this long. A range
/// that has only missed one repair catches up sooner, and purging then needs no writes.
const DELETION_DELAY: Duration = Duration::from_secs(15);
const DELETION_PAGE_ROWS_MAX: usize = 1024;

impl PaxosStore {
    /// Hides the state that the repairs in `state` have made obsolete, and that of dropped
    /// keyspaces. Returns whether there is any new such state, which a compaction then removes.
    /// Blocks on disk I/O.
    ///
    /// `voted_ranges` returns the ranges of a keyspace for which this node votes at that moment.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read, or the engine rejects a change.
    pub(crate) async fn purge(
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
}
