//! Where the data of each table came from, which tells a restore what the table may have purged.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_storage::model::TableId;
use minicbor::{Decode, Encode};

use crate::change::{Change, TableCopy};
use crate::legacy::PROVENANCE_LEVEL;
use crate::state::ClusterState;

/// Any source differs from one of two origins, so further ones would decide nothing.
const ORIGINS_MAX: usize = 2;

/// The history of a table since it was created or last truncated.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Provenance {
    /// The epoch of the creation or truncation.
    #[n(0)]
    pub epoch: u64,
    /// Its time, in microseconds since the Unix epoch.
    #[n(1)]
    pub since_micros: i64,
    /// The newest copy of each of the last origins that were loaded, with the time of the load.
    #[n(2)]
    pub loads: Vec<(TableCopy, i64)>,
}

impl Provenance {
    fn add_load(&mut self, mut copy: TableCopy, now_micros: i64) {
        if let Some(index) = self.loads.iter().position(|(other, _)| other.origin == copy.origin) {
            let (earlier, _) = self.loads.remove(index);
            copy.taken_at_micros = copy.taken_at_micros.max(earlier.taken_at_micros);
        }
        self.loads.push((copy, now_micros));
        if self.loads.len() > ORIGINS_MAX {
            self.loads.remove(0);
        }
    }
}

impl ClusterState {
    /// Returns a table's provenance, unless it was created, and last truncated, below
    /// feature level 3.
    pub fn provenance(&self, table: TableId) -> Option<&Provenance> {
        self.provenances.get(&table)
    }

    /// Records the `changes` that led here from `old_state`, in an entry of time `now_micros`.
    pub(crate) fn advance_provenances(
        &mut self,
        old_state: &ClusterState,
        changes: &[Change],
        now_micros: i64,
    ) {
        use helenus_schema::Change::{PutTable, Truncate};
        if self.feature_level < PROVENANCE_LEVEL {
            return;
        }
        for change in changes {
            let emptied = match change {
                Change::Schema(PutTable(table))
                    if old_state.schema.table_by_id(table.id).is_none() =>
                {
                    table.id
                }
                Change::Schema(Truncate { table }) => *table,
                Change::LoadCopy { table, copy } => {
                    if let Some(provenance) = Arc::make_mut(&mut self.provenances).get_mut(table) {
                        provenance.add_load(*copy, now_micros);
                    }
                    continue;
                }
                _ => continue,
            };
            if self.schema.table_by_id(emptied).is_some_and(|table| !table.is_derived()) {
                let provenance =
                    Provenance { epoch: self.epoch, since_micros: now_micros, loads: Vec::new() };
                Arc::make_mut(&mut self.provenances).insert_mut(emptied, provenance);
            }
        }
    }
}
