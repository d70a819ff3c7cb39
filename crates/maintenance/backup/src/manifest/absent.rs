//! The tables that a backup does not contain in full, although they existed when it was taken.

use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_schema::{Change, Table};
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use super::{Manifest, user_tables, with_views};

/// Number of tables that a message names.
const NAMES_MAX: usize = 10;

/// A table that a backup does not contain in full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AbsentTable {
    pub(crate) keyspace: String,
    pub(crate) table: String,
    pub(crate) id: u32,
    /// What it lacks, or `None` if the operator omitted its keyspace.
    pub(crate) gap: Option<String>,
    /// Whether the backup has its definition and the readable part of its data. Otherwise it has
    /// neither. From feature level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_partly_saved: bool,
}

impl AbsentTable {
    pub(crate) fn qualified_name(&self) -> String {
        format!("{}.{}", self.keyspace, self.table)
    }
}

/// Returns whether the argument of `--only`, if there is one, selects a table.
pub(crate) fn is_selected(only: Option<&str>, keyspace: &str, table: &str) -> bool {
    only.is_none_or(|name| name == keyspace || name.split_once('.') == Some((keyspace, table)))
}

/// Lists the first few of `names` for a message, and counts the others.
pub fn list_names(names: &[String]) -> String {
    let (listed, others) = names.split_at(names.len().min(NAMES_MAX));
    if others.is_empty() {
        return listed.join(", ");
    }
    format!("{} and {} more", listed.join(", "), others.len())
}

/// Removes the `excluded` tables and their views from the `definitions` of one keyspace. Returns none
/// if that removes its last table.
pub(super) fn exclude_tables(mut definitions: Vec<Change>, excluded: &TableSet) -> Vec<Change> {
    let mut names = Vec::new();
    for change in &definitions {
        if let Change::PutTable(table) = change
            && excluded.contains(table.id)
        {
            names.push(table.name.clone());
        }
    }
    definitions.retain(|change| match change {
        Change::PutTable(table) => {
            !names.contains(table.view.as_ref().map_or(&table.name, |view| &view.base))
        }
        _ => true,
    });
    let has_tables = definitions.iter().any(|change| matches!(change, Change::PutTable(_)));
    if has_tables || names.is_empty() { definitions } else { Vec::new() }
}

impl Manifest {
    /// Records that the backup does not contain `table`. Call [`Manifest::define_tables`] next.
    pub(crate) fn mark_absent(
        &mut self,
        table: &Table,
        gap: Option<String>,
        is_partly_saved: bool,
    ) {
        self.absent.push(AbsentTable {
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            id: table.id.0,
            gap,
            is_partly_saved,
        });
    }

    pub(crate) fn absent_ids(&self) -> TableSet {
        self.absent.iter().map(|table| TableId(table.id)).collect()
    }

    /// Returns the absent tables of which the backup has nothing.
    pub(crate) fn unsaved_ids(&self) -> TableSet {
        let unsaved = self.absent.iter().filter(|table| !table.is_partly_saved);
        unsaved.map(|table| TableId(table.id)).collect()
    }

    /// Describes everything that the backup should have contained, and may not.
    pub(crate) fn shortfalls(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.absent.iter().filter_map(|t| t.gap.clone()).collect();
        let others = lines.split_off(lines.len().min(NAMES_MAX));
        if !others.is_empty() {
            lines.push(format!("{} more tables are incomplete", others.len()));
        }
        lines.extend(self.defects.iter().cloned());
        lines
    }

    /// Returns the names of the absent tables that the argument of `--only` selects.
    pub(crate) fn absent_names(&self, only: Option<&str>) -> Vec<String> {
        let selected = self.absent.iter().filter(|t| is_selected(only, &t.keyspace, &t.table));
        selected.map(AbsentTable::qualified_name).collect()
    }

    /// Iterates over the absent tables that the backup should have contained.
    pub(crate) fn missing_tables(&self) -> impl Iterator<Item = &AbsentTable> {
        self.absent.iter().filter(|table| table.gap.is_some())
    }

    /// Returns the tables of `state` that hold data, and that the backup saves at least in part.
    pub(crate) fn saved_tables(&self, state: &ClusterState) -> Vec<Arc<Table>> {
        let absent = self.unsaved_ids();
        let mut tables = user_tables(state);
        tables.retain(|table| !absent.contains(table.id));
        tables
    }

    /// Replaces the definitions with those of `state`. A table that is not saved keeps neither a
    /// definition nor files, so that no restore can create it empty.
    pub(crate) fn define_tables(&mut self, state: &ClusterState) {
        let absent = self.unsaved_ids();
        let tables = with_views(state, &self.saved_tables(state));
        self.keyspaces.clear();
        for keyspace in state.user_keyspaces() {
            let has_absent = keyspace.tables.values().any(|table| absent.contains(table.id));
            if !has_absent || tables.iter().any(|table| table.keyspace == keyspace.name) {
                self.add_keyspace(state, keyspace, &tables);
            }
        }
        for node in &mut self.nodes {
            node.tables.retain(|table| !absent.contains(TableId(table.id)));
        }
    }
}
