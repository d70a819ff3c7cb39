//! Passes the repair history of this node's ranges to the storage engine.
//!
//! Ranges that this node does not share with another replica need no repair. That includes the
//! ranges it no longer replicates, whose data is removed before it can regain them.

use std::collections::BTreeMap;

use helenus_cluster::placement::{PlacedRange, Placement, SharedPlacements};
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_schema::{Change, Keyspace, TableSource};
use helenus_storage::model::{KeyspaceId, TokenRanges};
use helenus_storage::{Engine, Result};

/// Keeps the engine's repair times current. Repairs of other nodes' ranges cost nothing per table.
pub struct RepairTimesApplier {
    engine: Engine,
    local_id: HostId,
    /// The result of [`shared_ranges`] under the current placement.
    shared_ranges: BTreeMap<KeyspaceId, TokenRanges>,
}

impl RepairTimesApplier {
    /// Creates an applier for the ranges of the node `local_id`.
    pub fn new(engine: Engine, local_id: HostId) -> RepairTimesApplier {
        RepairTimesApplier { engine, local_id, shared_ranges: BTreeMap::new() }
    }

    /// Sets the times of all tables.
    pub(crate) fn apply_all(&mut self, state: &ClusterState) -> Result<()> {
        self.shared_ranges.clear();
        let mut placements = SharedPlacements::new(state, self.local_id);
        for keyspace in state.schema.keyspaces().values() {
            let tables = stored_tables(keyspace);
            if !tables.is_empty() {
                self.shared_ranges.insert(keyspace.id, shared_ranges(&placements.get(keyspace)));
                self.set_times(state, keyspace, &tables)?;
            }
        }
        Ok(())
    }

    /// Sets the times of the tables for which they may differ from `old_state`.
    pub(crate) fn apply(
        &mut self,
        old_state: &ClusterState,
        state: &ClusterState,
        changes: &[Change],
    ) -> Result<()> {
        if old_state.ring_epoch != state.ring_epoch
            || old_state.ownership_epoch != state.ownership_epoch
            || old_state.transition != state.transition
        {
            return self.apply_all(state);
        }
        for change in changes {
            if matches!(change, Change::DropKeyspace { .. }) {
                self.shared_ranges.clear();
            }
            if let Change::PutTable(table) = change
                && table.source == TableSource::Stored
                && state.schema.table_by_id(table.id).is_some()
                && let Some(keyspace) = state.schema.keyspace(&table.keyspace)
            {
                self.set_times(state, keyspace, &TableSet::from_iter([table.id]))?;
            }
        }
        if std::sync::Arc::ptr_eq(&old_state.repairs, &state.repairs) {
            return Ok(());
        }
        for keyspace in state.schema.keyspaces().values() {
            if !keyspace.tables.values().any(|table| table.source == TableSource::Stored) {
                continue;
            }
            let changed =
                state.repairs.changed_since(&old_state.repairs, self.ranges(state, keyspace));
            if !changed.is_empty() {
                self.set_times(state, keyspace, &changed.intersection(&stored_tables(keyspace)))?;
            }
        }
        Ok(())
    }

    fn set_times(
        &mut self,
        state: &ClusterState,
        keyspace: &Keyspace,
        tables: &TableSet,
    ) -> Result<()> {
        if tables.is_empty() {
            return Ok(());
        }
        for (group, times) in state.repairs.times(tables, self.ranges(state, keyspace)) {
            self.engine.set_repair_times(group.iter(), times)?;
        }
        Ok(())
    }

    fn ranges(&mut self, state: &ClusterState, keyspace: &Keyspace) -> &TokenRanges {
        let entry = self.shared_ranges.entry(keyspace.id);
        entry.or_insert_with(|| shared_ranges(&Placement::new(state, keyspace, &self.local_id)))
    }
}

fn stored_tables(keyspace: &Keyspace) -> TableSet {
    let stored = keyspace.tables.values().filter(|table| table.source == TableSource::Stored);
    stored.map(|table| table.id).collect()
}

/// Returns the ranges that this node shares with another replica.
fn shared_ranges(placement: &Placement) -> TokenRanges {
    #[cfg(feature = "fault-injection")]
    if helenus_platform::fault_injection::InjectedFault::PurgeBeforeRepair.is_active() {
        return TokenRanges::default();
    }
    let local = placement.local_index();
    let mut ranges = placement.ranges();
    ranges.retain(|range| {
        let mut replicas = range.replicas.natural.iter().chain(&range.replicas.pending);
        replicas.clone().count() > 1 && replicas.any(|replica| Some(*replica) == local)
    });
    ranges.iter().filter_map(PlacedRange::tokens).collect()
}
