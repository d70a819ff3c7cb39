//! The `rebuild_index` command.

use std::sync::Arc;

use clap::Args;
use helenus_cluster::change::Change;
use helenus_cluster::members::FOLDING_LEVEL;
use helenus_cluster::state::ClusterState;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::pending_build;
use helenus_request::error::Error as ClientError;
use helenus_schema::Table;
use helenus_storage::model::TableId;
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

/// Returns the change that gives the text indexes in `names`, or all if there are none, the latest
/// version of their analyzers.
fn upgrade_analyzers(state: &ClusterState, table: TableId, names: &[String]) -> Option<Change> {
    if state.feature_level < FOLDING_LEVEL {
        return None;
    }
    let mut table = Table::clone(state.schema.table_by_id(table)?);
    let mut is_changed = false;
    for index in &mut table.indexes {
        if names.is_empty() || names.contains(&index.name) {
            is_changed |= index.upgrade_analyzer();
        }
    }
    is_changed.then(|| helenus_schema::Change::PutTable(Arc::new(table)).into())
}

/// Rebuild the secondary indexes of a table on this node
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Rarely needed: missing and corrupt index files are rebuilt automatically. The \
    indexes of a table share their files, so all of them are rebuilt. Queries remain complete \
    meanwhile, but are slower. A text index that has an older version of its analyzer gets the \
    latest, and every node then rebuilds it.\n\nExamples:\n  helenus rebuild_index shop \
    orders\n  helenus rebuild_index shop orders orders_status_idx"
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
        let metadata = &node.store.metadata;
        let upgrade = |state: &ClusterState| upgrade_analyzers(state, table.id, &self.indexes);
        // Any other rebuild needs no quorum.
        let needs_upgrade = upgrade(&metadata.state()).is_some();
        if needs_upgrade {
            metadata.change(|state| Ok::<_, ClientError>(Vec::from_iter(upgrade(state)))).await?;
        }
        let description = format!("{}.{}", self.keyspace, table.name);
        // Discards the table's index files and waits for their replacements. Blocks on disk I/O.
        spawn_task(node, "rebuild_index", description, move |node, task| async move {
            begin_table(&task, &table)?;
            // The new analyzer has started a build already, whose file must not be deleted.
            if !needs_upgrade {
                node.maintenance.discard_indexes(table.id)?;
            }
            let rebuild = node.maintenance.await_indexes(table.id, || {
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
