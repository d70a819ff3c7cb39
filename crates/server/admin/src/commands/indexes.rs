//! The `rebuild_index` command.

use std::sync::Arc;

use clap::Args;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::pending_build;
use helenus_schema::Table;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Reply};
use crate::commands::tasks::{begin_table, spawn_task};
use crate::error::{AdminError, Result};
use crate::selection::resolve_table;

/// Checks that `table` has indexes, including those in `names`.
fn check_names(table: &Table, names: &[String]) -> Result<()> {
    let table_name = format!("{}.{}", table.keyspace, table.name);
    match names.iter().find(|name| table.indexes.iter().all(|index| index.name != **name)) {
        Some(name) => Err(AdminError::UnknownIndex { table: table_name, index: name.clone() }),
        None if table.indexes.is_empty() => Err(AdminError::NoIndexes(table_name)),
        None => Ok(()),
    }
}

/// Rebuild the secondary indexes of a table on this node
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Rarely needed: missing and corrupt index files are rebuilt automatically. The \
    indexes of a table share their files, so all of them are rebuilt. Queries remain complete \
    meanwhile, but are slower.\n\nExamples:\n  helenus rebuild_index shop orders\n  helenus \
    rebuild_index shop orders orders_status_idx"
)]
pub struct RebuildIndex {
    /// Keyspace name
    pub keyspace: String,
    /// Table name
    pub table: String,
    /// Index names, which must exist
    #[arg(value_name = "INDEX", value_delimiter = ',')]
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
        // Discards the table's index files and waits for their replacements. Blocks on disk I/O.
        spawn_task(node, "rebuild_index", description, |node, task| async move {
            begin_table(&task, &table)?;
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
        })
    }
}
