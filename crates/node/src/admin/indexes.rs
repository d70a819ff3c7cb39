//! The state of secondary indexes, and the `rebuild_index` command.

use helenus_common::task::Task;
use helenus_schema::{Index, Table};
use helenus_storage::{Engine, IndexStatus};

use super::AdminService;
use super::error::{AdminError, Result};
use super::service::begin_table;

/// Returns the state of `index`. An index without files, or of a dropped table, counts as built.
pub(crate) fn index_status(engine: &Engine, table: &Table, index: &Index) -> IndexStatus {
    let options = index.engine_options(table);
    options.and_then(|options| engine.index_status(table.id, options.id).ok()).unwrap_or_default()
}

/// Returns the state of the table's least advanced index, or `None` if all are built.
pub(super) fn pending_build(engine: &Engine, table: &Table) -> Option<IndexStatus> {
    let statuses = table.indexes.iter().map(|index| index_status(engine, table, index));
    statuses.filter(|status| !status.is_built()).min_by_key(|status| status.data_bytes_indexed)
}

/// Checks that `table` has indexes, including those in `names`.
pub(super) fn check_names(table: &Table, names: &[String]) -> Result<()> {
    let table_name = format!("{}.{}", table.keyspace, table.name);
    match names.iter().find(|name| table.indexes.iter().all(|index| index.name != **name)) {
        Some(name) => Err(AdminError::UnknownIndex { table: table_name, index: name.clone() }),
        None if table.indexes.is_empty() => Err(AdminError::NoIndexes(table_name)),
        None => Ok(()),
    }
}

impl AdminService {
    /// Discards the table's index files and waits for their replacements. Blocks on disk I/O.
    pub(super) async fn rebuild_indexes(&self, table: &Table, task: &Task) -> Result<()> {
        begin_table(task, table)?;
        let rebuild = self.maintenance.rebuild_indexes(table.id, || {
            // An index may be dropped during the rebuild.
            let schema = self.store.metadata.schema();
            let table = schema.table_by_id(table.id);
            let pending = table.and_then(|table| pending_build(&self.store.engine, table));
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
}
