//! Commands that take, list and delete snapshots.

use std::sync::Arc;

use helenus_data_dir::snapshots::ListedSnapshot;
use helenus_data_dir::store::LocalStore;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register, run_blocking};
use crate::error::Result;
use crate::selection::resolve_names;

pub(super) static COMMANDS: &[Registration] =
    &[register::<Snapshot>(), register::<ListSnapshots>(), register::<ClearSnapshot>()];

/// Takes a snapshot and returns its tag.
#[derive(Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot name. Defaults to the current time in milliseconds.
    pub tag: Option<String>,
    /// Keyspace or `keyspace.table` names. Empty selects all.
    pub names: Vec<String>,
}

impl Command for Snapshot {
    const NAME: &str = "snapshot";
    const ACCESS: Access = Access::Execute;
    type Output = String;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let millis = node.store.clock.wall_micros() / 1000;
        let tag = self.tag.clone().unwrap_or_else(|| millis.to_string());
        while !try_snapshot(node, &tag, self.names.clone()).await? {
            node.maintenance.check_running()?;
        }
        Ok(Reply::Done(tag))
    }
}

/// Takes a snapshot. Returns `false`, leaving nothing on disk, if a concurrent DROP or TRUNCATE
/// discarded a memtable that the snapshot needed.
async fn try_snapshot(node: &ManagedServices, tag: &str, names: Vec<String>) -> Result<bool> {
    let owned_tag = tag.to_string();
    let begin = move |store: &LocalStore| {
        // Pause metadata changes so that the saved schema matches the set of tables in the
        // snapshot.
        store.metadata.with_apply_paused(|state| {
            let tables = resolve_names(&state.schema, &names)?;
            Ok((store.snapshots.begin(state, &owned_tag, &tables)?, tables, state.epoch))
        })
    };
    let (snapshot, tables, epoch) = run_blocking(node, begin).await?;
    let files = node.store.snapshots.await_flushes(&snapshot).await;
    let finish = move |store: &LocalStore| {
        let Err(error) = store.snapshots.finish(snapshot, files) else { return Ok(true) };
        // The engine applies a change before it is published, so wait for the applier to finish
        // before checking for a concurrent DROP or TRUNCATE.
        let interrupted = store.metadata.with_apply_paused(|state| {
            tables.iter().any(|table| {
                state.schema.table_by_id(table.id).is_none() || state.truncated_at(table.id) > epoch
            })
        });
        if interrupted { Ok(false) } else { Err(error.into()) }
    };
    let created = run_blocking(node, finish).await?;
    if created {
        tracing::info!(snapshot = tag, "snapshot created");
    }
    Ok(created)
}

/// Returns a list of [`ListedSnapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ListSnapshots;

impl Command for ListSnapshots {
    const NAME: &str = "listsnapshots";
    const ACCESS: Access = Access::Read;
    type Output = Vec<ListedSnapshot>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(run_blocking(node, |store| Ok(store.snapshots.list()?)).await?))
    }
}

/// Deletes snapshots and returns their tags.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClearSnapshot {
    /// The snapshot to delete, or `None` for all.
    pub tag: Option<String>,
}

impl Command for ClearSnapshot {
    const NAME: &str = "clearsnapshot";
    const ACCESS: Access = Access::Execute;
    type Output = Vec<String>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tag = self.tag.clone();
        let clear = move |store: &LocalStore| Ok(store.snapshots.clear(tag.as_deref())?);
        Ok(Reply::Done(run_blocking(node, clear).await?))
    }
}
