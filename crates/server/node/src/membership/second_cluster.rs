//! Saves the rows of a node that was erased, initialized a second cluster, and served clients there.
//!
//! They are never merged automatically: an application that saw an empty database may have written
//! its defaults. The node keeps them as a snapshot, which the operator can load under another name.

use std::path::{Path, PathBuf};

use helenus_backup::manifest::{Manifest, SECOND_CLUSTER_TAG_PREFIX};
use helenus_platform::BoxError;
use helenus_platform::collections::SortedSet;
use helenus_platform::disk::Disk;

use crate::data_dir::snapshots::DIR_NAME;
use crate::managed::ManagedServices;

/// Returns the path, within a data directory, of the snapshot of the cluster with this id.
pub(crate) fn snapshot_path(cluster_id: &str) -> PathBuf {
    Path::new(DIR_NAME).join(tag(cluster_id))
}

fn tag(cluster_id: &str) -> String {
    format!("{SECOND_CLUSTER_TAG_PREFIX}{cluster_id}")
}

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
    let tag = tag(&node.store.metadata.cluster_id().to_string());
    // The node may have served again since an earlier snapshot.
    if snapshots.disk.exists(&node.config.data_dir.join(DIR_NAME).join(&tag))? {
        snapshots.clear(Some(&tag))?;
    }
    let pending = snapshots.begin(&state, &tag, &tables)?;
    let files = snapshots.await_flushes(&pending).await;
    Ok(snapshots.finish(pending, files)?)
}

/// Says how to load and then delete each such snapshot in `data_dir`. Blocks on disk I/O.
pub(crate) fn describe_saved_rows(disk: &dyn Disk, data_dir: &Path) -> Vec<String> {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let root = data_dir.join(DIR_NAME);
    let mut descriptions = Vec::new();
    for entry in disk.list(&root).unwrap_or_default() {
        let dir = root.join(&entry.name);
        if !entry.name.starts_with(SECOND_CLUSTER_TAG_PREFIX) {
            continue;
        }
        // A snapshot has no manifest until it is complete.
        let Ok(manifest) = Manifest::load_snapshot(disk, &dir) else { continue };
        let tables = manifest.nodes.iter().flat_map(|node| &node.tables);
        let keyspaces: SortedSet<&str> = tables.map(|table| table.keyspace.as_str()).collect();
        let command = |keyspace: &str| {
            // A keyspace's name has at most 48 characters.
            format!(
                "`helenus restore {} --only {keyspace} --as {keyspace:.40}_rescued --data-dir {}`",
                dir.display(),
                data_dir.display()
            )
        };
        let commands: Vec<String> = keyspaces.into_iter().map(command).collect();
        if !commands.is_empty() {
            descriptions.push(format!(
                "To load its rows into a separate keyspace, run {} on this node. Then delete them \
                 with `helenus clearsnapshot -t {}`",
                commands.join(" and "),
                entry.name
            ));
        }
    }
    descriptions
}
