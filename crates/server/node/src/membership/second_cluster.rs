//! Saves the rows of a node that was erased, initialized a second cluster, and served clients there.

use helenus_backup::second_cluster::{snapshot_path, tag};
use helenus_platform::BoxError;

use crate::managed::ManagedServices;

/// Drains the node, and takes the snapshot if it has a keyspace. Blocks on disk I/O.
pub(crate) async fn save_rows(node: &ManagedServices) -> Result<(), BoxError> {
    node.drain().await?;
    let state = node.store.metadata.state();
    if state.user_keyspaces().next().is_none() {
        return Ok(());
    }
    let tables = state.user_keyspaces().flat_map(|keyspace| keyspace.tables.values());
    let tables: Vec<_> = tables.filter(|table| !table.is_derived()).cloned().collect();
    let snapshots = &node.store.snapshots;
    let cluster_id = node.store.metadata.cluster_id().to_string();
    let tag = tag(&cluster_id);
    // The node may have served again since an earlier snapshot.
    if snapshots.disk.exists(&node.config.data_dir.join(snapshot_path(&cluster_id)))? {
        snapshots.clear(Some(&tag))?;
    }
    let pending = snapshots.begin(&state, &tag, &tables)?;
    let files = snapshots.await_flushes(&pending).await;
    Ok(snapshots.finish(pending, files)?)
}
