//! The `rebuild_index` command.

use std::sync::Arc;

use helenus_frontend::reports::pending_build;
use helenus_jobs::task::Task;
use helenus_node::managed::ManagedServices;
use helenus_schema::Table;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::tasks::{begin_table, spawn_task};
use crate::error::{AdminError, Result};
use crate::selection::resolve_table;

pub(super) static COMMANDS: &[Registration] = &[register::<RebuildIndex>()];

/// Checks that `table` has indexes, including those in `names`.
fn check_names(table: &Table, names: &[String]) -> Result<()> {
    let table_name = format!("{}.{}", table.keyspace, table.name);
    match names.iter().find(|name| table.indexes.iter().all(|index| index.name != **name)) {
        Some(name) => Err(AdminError::UnknownIndex { table: table_name, index: name.clone() }),
        None if table.indexes.is_empty() => Err(AdminError::NoIndexes(table_name)),
        None => Ok(()),
    }
}

/// Discards the table's index files and waits for their replacements. Blocks on disk I/O.
async fn rebuild_indexes(node: &ManagedServices, table: &Table, task: &Task) -> Result<()> {
    begin_table(task, table)?;
    let rebuild = node.maintenance.rebuild_indexes(table.id, || {
        // An index may be dropped during the rebuild.
        let schema = node.store.metadata.schema();
        let table = schema.table_by_id(table.id);
        let pending = table.and_then(|table| pending_build(&node.store.engine, table));
        if let Some(status) = pending {
            task.set_total(status.data_bytes, "bytes");
            task.set_completed(status.data_bytes_indexed);
        }
        pending.is_none()
    });
    task.unless_cancelled(rebuild).await.ok_or(AdminError::IndexBuildDetached)??;
    task.set_completed(task.status().total.unwrap_or_default());
    Ok(())
}

/// Rebuilds all indexes of a table, as a task.
#[derive(Debug, Serialize, Deserialize)]
pub struct RebuildIndex {
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// Indexes that the table must have.
    pub indexes: Vec<String>,
}

impl Command for RebuildIndex {
    const NAME: &str = "rebuildindex";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let table = resolve_table(&node.store.metadata.schema(), &self.keyspace, &self.table)?;
        check_names(&table, &self.indexes)?;
        let description = format!("{}.{}", self.keyspace, table.name);
        spawn_task(node, "rebuild_index", description, |node, task| async move {
            rebuild_indexes(&node, &table, &task).await
        })
    }
}
