//! How long ago each table was repaired.

use std::collections::BTreeMap;

use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_schema::{Schema, Table};
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use crate::job::{Tokens, replicated_ranges};
use crate::service::RepairService;

/// How long the ranges of a member or a table have gone without repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairAge {
    /// Seconds since the last repair of the oldest range. A range that was never repaired counts
    /// from the creation of its table or the start of this process, whichever is later.
    pub seconds: u64,
    /// The table of the oldest range.
    pub table: String,
    /// Number of ranges that were never repaired. Each token range counts once per table.
    pub ranges_never_repaired: u64,
}

/// When this process first saw a table.
#[derive(Clone, Copy)]
pub(crate) struct FirstSeen {
    /// Seconds since the Unix epoch.
    pub(crate) at: i64,
    /// Whether the table was created after this process started.
    pub(crate) is_new: bool,
}

impl RepairService {
    /// Returns the repair age of each member that shares a range with another replica, or only that
    /// of `member`.
    pub fn repair_ages(&self, member: Option<HostId>) -> BTreeMap<HostId, RepairAge> {
        let state = self.metadata().state();
        let mut ages: BTreeMap<HostId, RepairAge> = BTreeMap::new();
        for keyspace in state.user_keyspaces() {
            let tables: TableSet = keyspace.stored_tables().map(|table| table.id).collect();
            for mut range in replicated_ranges(self, &state, keyspace) {
                range.natural.retain(|host| member.is_none_or(|member| member == *host));
                if range.natural.is_empty() {
                    continue;
                }
                for group in state.repairs.group(&tables, &[range.tokens]) {
                    let oldest = group.first().and_then(|id| state.schema.table_by_id(id));
                    let Some(oldest) = oldest else { continue };
                    let group_age =
                        self.age(oldest, oldest_repair(&state, oldest.id, &[range.tokens]));
                    for host in &range.natural {
                        let age = ages.entry(*host).or_default();
                        age.ranges_never_repaired +=
                            group_age.ranges_never_repaired * group.len() as u64;
                        if group_age.seconds > age.seconds || age.table.is_empty() {
                            age.seconds = group_age.seconds;
                            age.table.clone_from(&group_age.table);
                        }
                    }
                }
            }
        }
        ages
    }

    /// Returns the repair age of each table that has more than one replica.
    pub fn table_repair_ages(&self) -> Vec<RepairAge> {
        let state = self.metadata().state();
        let mut ages = BTreeMap::new();
        for keyspace in state.user_keyspaces() {
            let tables: TableSet = keyspace.stored_tables().map(|table| table.id).collect();
            let ranges = replicated_ranges(self, &state, keyspace);
            let tokens: Vec<Tokens> = ranges.iter().map(|range| range.tokens).collect();
            if tokens.is_empty() {
                continue;
            }
            for group in state.repairs.group(&tables, &tokens) {
                let Some(first) = group.first() else { continue };
                let oldest = oldest_repair(&state, first, &tokens);
                for table in group.iter().filter_map(|id| state.schema.table_by_id(id)) {
                    ages.insert(table.id, self.age(table, oldest));
                }
            }
        }
        ages.into_values().collect()
    }

    /// Converts a result of [`oldest_repair`].
    pub(crate) fn age(
        &self,
        table: &Table,
        (mut since, ranges_never_repaired): (i64, u64),
    ) -> RepairAge {
        if ranges_never_repaired > 0 {
            since = since.min(self.first_seen(table.id).at);
        }
        let seconds = u64::try_from(self.now_seconds().saturating_sub(since)).unwrap_or(0);
        RepairAge { seconds, table: table.qualified_name(), ranges_never_repaired }
    }

    pub(crate) fn track_tables(&self, old_schema: &Schema, schema: &Schema) {
        let at = self.now_seconds();
        let mut first_seen = self.first_seen.lock();
        for entry in schema.changed_tables(old_schema) {
            if entry.new.is_some() {
                first_seen.entry(*entry.key).or_insert(FirstSeen { at, is_new: true });
            }
        }
        if first_seen.len() > 2 * schema.tables().size() {
            first_seen.retain(|table, _| schema.table_by_id(*table).is_some());
        }
    }

    pub(crate) fn first_seen(&self, table: TableId) -> FirstSeen {
        let at = self.now_seconds();
        let mut tables = self.first_seen.lock();
        let first_seen = tables.entry(table).or_insert(FirstSeen { at, is_new: true });
        // The clock may have been set back, which must not postpone the table's first repair.
        first_seen.at = first_seen.at.min(at);
        *first_seen
    }
}

/// Returns the oldest time of the repaired ranges among `tokens`, and the number of the others.
pub(crate) fn oldest_repair(state: &ClusterState, table: TableId, tokens: &[Tokens]) -> (i64, u64) {
    let mut oldest = i64::MAX;
    let mut never_repaired = 0;
    for (first, last) in tokens {
        // A replica that has lost its Paxos state limits a repair to the lowest ballot.
        match state.repairs.repaired_at(table, *first, *last).filter(|time| *time > 0) {
            Some(time) => oldest = oldest.min(time),
            None => never_repaired += 1,
        }
    }
    (oldest, never_repaired)
}
