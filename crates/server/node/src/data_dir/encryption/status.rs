//! The state of encryption on one node, and the search for files that predate it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use helenus_platform::disk::Disk;
use serde::{Deserialize, Serialize};

/// Covers the field of each format that tells whether the file is encrypted.
const FILE_START_BYTES: u64 = 128;
/// The directories that hold user data.
const DATA_DIRS: [&str; 7] = [
    "abandoned",
    "engine/log",
    "engine/obsolete",
    "engine/quarantine",
    "engine/tables",
    "hints",
    "snapshots",
];

/// The state of encryption at rest, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionReport {
    /// The id of the master key that wraps the cluster's data keys, or `None` if encryption is off.
    pub master_key: Option<String>,
    /// The id of the data key of new files.
    pub data_key: Option<String>,
    /// The id of this node's current master key.
    pub configured_master_key: Option<String>,
    /// The addresses of the members that do not have that key yet. It takes effect once all have.
    pub awaited_members: Vec<String>,
    /// The number of unencrypted files in each directory that has any.
    pub unencrypted_files: BTreeMap<String, u64>,
    /// The number of live SSTables that do not use the data key of new files.
    pub sstables_to_rewrite: usize,
}

/// Counts the unencrypted files of the data directory `root`. Those of `log_dir` count as being
/// in `engine/log`. Blocks on disk I/O.
pub(super) fn count_unencrypted(
    disk: &dyn Disk,
    root: &Path,
    log_dir: &Path,
) -> io::Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    for name in DATA_DIRS {
        let is_log = name == "engine/log";
        let mut dirs = vec![if is_log { log_dir.to_owned() } else { root.join(name) }];
        while let Some(dir) = dirs.pop() {
            for entry in unless_removed(disk.list(&dir))? {
                let path = dir.join(&entry.name);
                if is_log && path.extension().is_none_or(|extension| extension != "log") {
                    // The root of the log's own disk has other entries, such as `lost+found`.
                    continue;
                }
                if entry.is_dir {
                    dirs.push(path);
                } else if unless_removed(is_unencrypted(disk, &path))? {
                    *counts.entry(name.to_owned()).or_default() += 1;
                }
            }
        }
    }
    Ok(counts)
}

fn unless_removed<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

fn is_unencrypted(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let start = disk.read_file(path, FILE_START_BYTES)?;
    Ok(helenus_storage::sstable::Header::is_unencrypted(&start)
        || helenus_storage::log::is_unencrypted(&start)
        || helenus_coordinator::hints::is_unencrypted(&start))
}
