//! The snapshot in which a node keeps the rows of a cluster that it has initialized by mistake.
//!
//! They are never merged automatically: an application that saw an empty database may have written
//! its defaults. The operator can load them under another name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use helenus_platform::disk::Disk;

use crate::manifest::Manifest;

pub(crate) const TAG_PREFIX: &str = "second-cluster-";
pub(crate) const SNAPSHOTS_DIR: &str = "snapshots";

/// Returns the tag of the snapshot of the cluster with this id.
pub fn tag(cluster_id: &str) -> String {
    format!("{TAG_PREFIX}{cluster_id}")
}

/// Returns the path of that snapshot within a data directory.
pub fn snapshot_path(cluster_id: &str) -> PathBuf {
    Path::new(SNAPSHOTS_DIR).join(tag(cluster_id))
}

/// Says how to load and then delete each such snapshot in `data_dir`. Blocks on disk I/O.
pub fn describe_saved_rows(disk: &dyn Disk, data_dir: &Path) -> Vec<String> {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let root = data_dir.join(SNAPSHOTS_DIR);
    let mut descriptions = Vec::new();
    for entry in disk.list(&root).unwrap_or_default() {
        let dir = root.join(&entry.name);
        if !entry.name.starts_with(TAG_PREFIX) {
            continue;
        }
        // A snapshot has no manifest until it is complete.
        let Ok(manifest) = Manifest::load_snapshot(disk, &dir) else { continue };
        let tables = manifest.nodes.iter().flat_map(|node| &node.tables);
        let keyspaces: BTreeSet<&str> = tables.map(|table| table.keyspace.as_str()).collect();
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
