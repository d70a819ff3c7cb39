//! The table option `allow_future_timestamps`, and the tables that need it.
//!
//! A cell that is dated far ahead ignores every later write, so such timestamps are rejected. An
//! application whose table already has some probably relies on them, for example because it counts in
//! nanoseconds. Whatever brings such a table under the rule therefore sets its option.

use std::sync::Arc;

use helenus_schema::Table;
use helenus_storage::Engine;
use helenus_storage::model::TableId;

use crate::change::Change;
use crate::state::ClusterState;

/// The feature level from which the option exists, and the timestamps are rejected without it.
pub const LEVEL: u32 = 5;
/// The time by which a timestamp may be ahead of the coordinator's clock: three days, as in ScyllaDB.
pub const LEAD_MICROS_MAX: i64 = 3 * 86_400_000_000;

/// Returns the tables that lack the option, and have such a timestamp on this node.
pub fn find(state: &ClusterState, engine: &Engine, now_micros: i64) -> Vec<TableId> {
    let latest = now_micros.saturating_add(LEAD_MICROS_MAX);
    let mut found = Vec::new();
    for table in state.user_keyspaces().flat_map(|keyspace| keyspace.tables.values()) {
        if !table.is_derived()
            && !table.counter
            && !table.options.allows_future_timestamps()
            && engine.statistics().max_timestamp(table.id) > latest
        {
            found.push(table.id);
        }
    }
    found
}

/// Returns the changes that set the option of those of `tables` that exist and lack it.
pub fn allow(state: &ClusterState, tables: &[TableId]) -> Vec<Change> {
    let mut changes = Vec::new();
    for table in state.user_keyspaces().flat_map(|keyspace| keyspace.tables.values()) {
        if tables.contains(&table.id) && !table.options.allows_future_timestamps() {
            let mut table = Table::clone(table);
            table.options.allow_future_timestamps = Some(true);
            changes.push(helenus_schema::Change::PutTable(Arc::new(table)).into());
        }
    }
    changes
}
