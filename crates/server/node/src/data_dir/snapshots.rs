//! Creating, listing and deleting snapshots. `helenus_backup` restores them.
//!
//! ```text
//! snapshots/<tag>/manifest.json                 written last: commits the snapshot
//! snapshots/<tag>/schema.cql                    its tables as a CQL script, for reference
//! snapshots/<tag>/keys/<id>.keys                the wrapped data keys, if it is encrypted
//! snapshots/<tag>/<keyspace>/<table>-<id>/      hard links to the SSTables
//! ```
//!
//! A directory without a manifest is partly created or partly deleted, and is removed on the next
//! start.

mod automatic;
pub(crate) mod deferred;
mod error;

use std::collections::BTreeMap;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cql_lite::types::text::hex;
use helenus_backup::keys::DirectoryKeys;
use helenus_backup::manifest::{FileEntry, Manifest, NodeEntry, SNAPSHOT_FILE_NAME, with_views};
use helenus_backup::second_cluster::describe_saved_rows;
use helenus_cluster::state::ClusterState;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_platform::signal::wait_for;
use helenus_schema::Table;
use helenus_storage::model::TableId;
use helenus_storage::{Engine, JobKind, SnapshotFile};
use parking_lot::Mutex;

use automatic::RecentSnapshot;
use deferred::DeferredSnapshots;
pub use error::SnapshotError;
use error::{Result, io_error};

/// Describes the snapshot whose manifest is at `path`, calling `write_line` once per output line.
/// Blocks on disk I/O.
///
/// # Errors
///
/// Fails if the manifest is corrupt or has a newer format.
pub fn inspect_snapshot(
    disk: &dyn Disk,
    path: &Path,
    write_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let manifest = Manifest::load_snapshot(disk, path.parent().unwrap_or(Path::new(".")))?;
    for node in &manifest.nodes {
        write_line(&format!("snapshot {} of host {}", manifest.name, node.host_id));
        write_line(&format!(
            "  taken at {}, by version {}",
            manifest.created_at(),
            manifest.program
        ));
        for table in &node.tables {
            write_line(&format!("  {}.{}, table {}", table.keyspace, table.table, table.id));
            for file in &table.files {
                write_line(&format!("    {} of {} bytes", file.path, file.bytes));
            }
        }
    }
    Ok(())
}

const DIR_NAME: &str = "snapshots";
pub(crate) const DEFERRED_DIR_NAME: &str = "deferred-snapshots";
const SCHEMA_FILE_NAME: &str = "schema.cql";
/// Maximum tag length, which is the file name length limit. Automatic tags contain a table name of
/// up to 222 characters.
const TAG_CHARS_MAX: usize = 255;

/// The snapshots of one data directory.
pub struct Snapshots {
    /// The file system of the data directory.
    pub disk: Arc<dyn Disk>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) engine: Engine,
    pub(crate) cluster_id: ClusterId,
    pub(crate) host_id: HostId,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) recent: Mutex<Vec<RecentSnapshot>>,
    /// Held while a table is truncated or dropped.
    pub(crate) deferred: Mutex<DeferredSnapshots>,
    /// Whether a worker retries them. Changed only under their lock.
    pub(crate) is_retrying: AtomicBool,
    /// See [`describe_saved_rows`]. It is kept in memory, because `helenus status` must not block.
    pub second_cluster_rows: Mutex<Vec<String>>,
}

type BeginSnapshot =
    fn(&Engine, &[(TableId, PathBuf)]) -> helenus_storage::Result<helenus_storage::Snapshot>;

/// A snapshot that is waiting for its flushes.
pub struct PendingSnapshot {
    pub(crate) snapshot: helenus_storage::Snapshot,
    manifest: Manifest,
    node: NodeEntry,
    dir: PathBuf,
}

/// One table in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ListedSnapshot {
    /// The snapshot's tag.
    pub snapshot_name: String,
    /// The table's keyspace.
    pub keyspace_name: String,
    /// The table.
    pub column_family_name: String,
    /// Bytes not shared with live SSTables, which deleting the snapshot would free.
    pub true_size: u64,
    /// Total size of the table's files in the snapshot.
    pub size_on_disk: u64,
    /// The time at which the snapshot was taken.
    pub creation_time: String,
    /// The same in microseconds since the Unix epoch, or the time at which it was deferred.
    #[serde(skip)]
    pub created_at_micros: i64,
}

/// Checks that `tag` is a portable directory name.
fn check_tag(tag: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    if tag.is_empty()
        || tag.len() > TAG_CHARS_MAX
        || tag.starts_with('.')
        || !tag.chars().all(is_allowed)
    {
        return Err(SnapshotError::InvalidTag(tag.to_owned()));
    }
    Ok(())
}

/// Adds to `manifest` the definitions of `tables` and their views, and a node without files.
fn describe(
    mut manifest: Manifest,
    state: &ClusterState,
    host_id: HostId,
    tables: &[Arc<Table>],
) -> Manifest {
    let mut by_keyspace = BTreeMap::<&str, Vec<Arc<Table>>>::new();
    let definitions = with_views(state, tables);
    for table in &definitions {
        by_keyspace.entry(&table.keyspace).or_default().push(table.clone());
    }
    for (name, tables) in by_keyspace {
        if let Some(keyspace) = state.schema.keyspace(name) {
            manifest.add_keyspace(state, keyspace, &tables);
        }
    }
    manifest.nodes.push(NodeEntry::new(state, host_id, tables));
    manifest
}

fn write_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<()> {
    let write = || {
        let file = disk.create(path)?;
        file.write_all_at(0, bytes)?;
        file.sync_data()
    };
    write().map_err(|error| io_error("cannot write", path, error))
}

impl Snapshots {
    fn root(&self) -> PathBuf {
        self.dir.join(DIR_NAME)
    }

    /// Starts a snapshot of `tables`, which must be in the schema of `state`, by switching their
    /// memtables. Blocks on disk I/O.
    ///
    /// The snapshot has the definitions of their materialized views, and no pointers.
    pub fn begin(
        &self,
        state: &ClusterState,
        tag: &str,
        tables: &[Arc<Table>],
    ) -> Result<PendingSnapshot> {
        check_tag(tag)?;
        let dir = self.root().join(tag);
        let disk = self.disk.as_ref();
        if disk.exists(&dir).map_err(|error| io_error("cannot access", &dir, error))? {
            return Err(SnapshotError::AlreadyExists(tag.to_owned()));
        }
        let (views, tables): (Vec<_>, Vec<_>) = tables.iter().cloned().partition(|t| t.is_view());
        let is_included = |view: &&Arc<Table>| {
            let mapping = state.schema.view_mapping(view.id);
            mapping.is_some_and(|mapping| tables.iter().any(|table| table.id == mapping.base.id))
        };
        if let Some(view) = views.iter().find(|view| !is_included(view)) {
            return Err(SnapshotError::View(format!("{}.{}", view.keyspace, view.name)));
        }
        self.begin_described(self.describe(state, tag, &tables), &[], Engine::begin_snapshot)
    }

    fn describe(&self, state: &ClusterState, tag: &str, tables: &[Arc<Table>]) -> Manifest {
        let manifest = Manifest::new(tag, self.clock.wall_micros(), self.cluster_id, state);
        describe(manifest, state, self.host_id, tables)
    }

    /// Links the files of the tables that `manifest` lists, except for those in `empty`.
    fn begin_described(
        &self,
        manifest: Manifest,
        empty: &[TableId],
        begin: BeginSnapshot,
    ) -> Result<PendingSnapshot> {
        let dir = self.root().join(&manifest.name);
        let result = self.begin_in_dir(manifest, empty, begin, &dir);
        if result.is_err() {
            self.remove_incomplete_dir(&dir);
        }
        result
    }

    fn begin_in_dir(
        &self,
        mut manifest: Manifest,
        empty: &[TableId],
        begin: BeginSnapshot,
        dir: &Path,
    ) -> Result<PendingSnapshot> {
        let disk = self.disk.as_ref();
        let create_dir = |path: &Path| {
            disk.create_dir_all(path).map_err(|error| io_error("cannot create", path, error))
        };
        create_dir(dir)?;
        let mut node = manifest.nodes.remove(0);
        node.record_incomplete_ranges(&self.engine);
        let schema = manifest.schema()?;
        let script = helenus_schema::describe::script(&schema);
        write_file(disk, &dir.join(SCHEMA_FILE_NAME), script.as_bytes())?;
        let mut targets = Vec::new();
        for table in node.tables.iter().filter_map(|entry| schema.table_by_id(TableId(entry.id))) {
            let path = dir.join(format!("{}/{}-{}", table.keyspace, table.name, hex(&table.uuid)));
            create_dir(&path)?;
            targets.push((table.id, path));
        }
        assert_eq!(targets.len(), node.tables.len(), "a manifest defines all of its tables");
        targets.retain(|(table, _)| !empty.contains(table));
        let snapshot = begin(&self.engine, &targets)?;
        Ok(PendingSnapshot { snapshot, manifest, node, dir: dir.to_path_buf() })
    }

    /// Waits for the flushes that a snapshot needs.
    pub async fn await_flushes(&self, pending: &PendingSnapshot) -> Result<Vec<SnapshotFile>> {
        let signal = self.engine.work_signal(JobKind::Flush);
        Ok(wait_for([signal], || pending.snapshot.poll()).await?)
    }

    /// Commits a snapshot whose files are all linked, or removes it on failure. Blocks on disk I/O.
    pub fn finish(&self, pending: PendingSnapshot, files: Result<Vec<SnapshotFile>>) -> Result<()> {
        let dir = pending.dir.clone();
        let result = files.and_then(|files| self.write_manifest(pending, files));
        if result.is_err() {
            self.remove_incomplete_dir(&dir);
        }
        result
    }

    fn write_manifest(&self, pending: PendingSnapshot, files: Vec<SnapshotFile>) -> Result<()> {
        let PendingSnapshot { mut manifest, mut node, dir, .. } = pending;
        node.record_incomplete_ranges(&self.engine);
        let mut files_by_table: BTreeMap<TableId, Vec<FileEntry>> = BTreeMap::new();
        for file in files {
            let path = file.path.strip_prefix(&dir).unwrap_or(&file.path).display().to_string();
            let entry =
                FileEntry { path, bytes: file.bytes, crc32: None, tokens: None, is_tail: None };
            files_by_table.entry(file.table).or_default().push(entry);
        }
        let mut dirs_to_sync = vec![dir.clone(), self.root(), self.dir.clone()];
        for table in &mut node.tables {
            table.files = files_by_table.remove(&TableId(table.id)).unwrap_or_default();
            dirs_to_sync.insert(0, dir.join(&table.keyspace));
        }
        dirs_to_sync.dedup();
        for path in &dirs_to_sync {
            self.disk.sync_dir(path).map_err(|error| io_error("cannot sync", path, error))?;
        }
        self.keys(&dir).publish()?;
        manifest.nodes.push(node);
        let path = dir.join(SNAPSHOT_FILE_NAME);
        let temp_path = path.with_added_extension("tmp");
        write_file(&*self.disk, &temp_path, &manifest.encode()?)?;
        let commit = self.disk.rename(&temp_path, &path).and_then(|()| self.disk.sync_dir(&dir));
        commit.map_err(|error| io_error("cannot write", &path, error))?;
        // A rotation in the meantime has skipped the incomplete snapshot.
        Ok(self.keys(&dir).publish()?)
    }

    fn keys(&self, dir: &Path) -> DirectoryKeys {
        DirectoryKeys::new(self.disk.clone(), self.random.clone(), dir)
    }

    /// Wraps the data keys of every snapshot with the cluster's master key. Blocks on disk I/O.
    pub(crate) fn rewrap_keys(&self) -> Result<()> {
        for (dir, is_complete) in self.snapshot_dirs()? {
            if is_complete {
                self.keys(&dir).rewrap()?;
            }
        }
        Ok(())
    }

    fn is_complete(&self, dir: &Path) -> std::io::Result<bool> {
        self.disk.exists(&dir.join(SNAPSHOT_FILE_NAME))
    }

    /// Removes an incomplete snapshot. On failure, the next start removes it.
    fn remove_incomplete_dir(&self, dir: &Path) {
        if self.disk.exists(dir).unwrap_or(false)
            && let Err(error) = self.disk.remove_dir_all(dir)
        {
            tracing::warn!(dir = %dir.display(), %error, "failed to remove incomplete snapshot");
        }
    }

    /// Removes snapshots left incomplete by a previous run. Must be called before any snapshot is
    /// taken.
    pub(crate) fn remove_incomplete(&self) {
        for (dir, is_complete) in self.snapshot_dirs().unwrap_or_default() {
            if !is_complete {
                tracing::info!(dir = %dir.display(), "removing incomplete snapshot");
                self.remove_incomplete_dir(&dir);
            }
        }
    }

    /// Returns every snapshot directory and whether it is complete.
    pub fn snapshot_dirs(&self) -> Result<Vec<(PathBuf, bool)>> {
        let disk = self.disk.as_ref();
        let root = self.root();
        let list_error = |error| io_error("cannot list", &root, error);
        if !disk.exists(&root).map_err(list_error)? {
            return Ok(Vec::new());
        }
        let entries = match disk.list(&root) {
            // A file in place of the directory holds no snapshots.
            Err(error) if matches!(error.kind(), NotADirectory | NotFound) => Vec::new(),
            result => result.map_err(list_error)?,
        };
        let mut dirs = Vec::new();
        for entry in entries {
            let dir = root.join(&entry.name);
            if entry.is_dir {
                let is_complete = self.is_complete(&dir).map_err(list_error)?;
                dirs.push((dir, is_complete));
            }
        }
        Ok(dirs)
    }

    /// Lists every table of every snapshot. Blocks on disk I/O.
    ///
    /// Deferred snapshots are listed even if the directory of the others cannot be, since that may
    /// be why they are deferred, and clearing one needs its tag.
    pub fn list(&self) -> Result<Vec<ListedSnapshot>> {
        let mut entries = self.list_deferred();
        let dirs = match self.snapshot_dirs() {
            Err(error) if !entries.is_empty() => {
                tracing::warn!(%error, "listing only the deferred snapshots");
                return Ok(entries);
            }
            result => result?,
        };
        for (dir, is_complete) in dirs {
            if !is_complete {
                continue;
            }
            let manifest = match Manifest::load_snapshot(self.disk.as_ref(), &dir) {
                // The snapshot has just been cleared.
                Err(_) if matches!(self.is_complete(&dir), Ok(false)) => continue,
                result => result?,
            };
            for table in manifest.nodes.iter().flat_map(|node| &node.tables) {
                let live_files = self.engine.statistics().table_files(TableId(table.id));
                let is_live = |file: &&FileEntry| {
                    live_files.iter().any(|(name, _)| file.path.ends_with(name))
                };
                let size_on_disk = table.files.iter().map(|file| file.bytes).sum();
                let shared_bytes: u64 =
                    table.files.iter().filter(is_live).map(|file| file.bytes).sum();
                entries.push(ListedSnapshot {
                    snapshot_name: manifest.name.clone(),
                    keyspace_name: table.keyspace.clone(),
                    column_family_name: table.table.clone(),
                    true_size: size_on_disk - shared_bytes,
                    size_on_disk,
                    creation_time: manifest.created_at(),
                    created_at_micros: manifest.created_at_micros,
                });
            }
        }
        Ok(entries)
    }

    /// Deletes the snapshot `tag`, or all snapshots, and returns the deleted tags. Blocks on disk
    /// I/O.
    pub fn clear(&self, tag: Option<&str>) -> Result<Vec<String>> {
        let mut cleared_tags = self.clear_deferred(tag)?;
        // The directory of the other snapshots may be the reason that this one was deferred.
        if tag.is_some() && !cleared_tags.is_empty() {
            return Ok(cleared_tags);
        }
        let dirs = match self.snapshot_dirs() {
            Err(error) if !cleared_tags.is_empty() => {
                return Err(SnapshotError::OnlyDeferredCleared(Box::new(error)));
            }
            result => result?,
        };
        for (dir, is_complete) in dirs {
            let name = dir.file_name().map(|name| name.to_string_lossy().into_owned());
            let Some(name) = name.filter(|name| is_complete && tag.is_none_or(|tag| tag == name))
            else {
                continue;
            };
            self.remove(&dir)?;
            cleared_tags.push(name);
        }
        let remaining = describe_saved_rows(&*self.disk, &self.dir);
        *self.second_cluster_rows.lock() = remaining;
        match tag {
            Some(tag) if cleared_tags.is_empty() => Err(SnapshotError::NotFound(tag.to_owned())),
            _ => Ok(cleared_tags),
        }
    }

    fn remove(&self, dir: &Path) -> Result<()> {
        let disk = self.disk.as_ref();
        // Delete the manifest first, so that a partly deleted snapshot never looks complete.
        let manifest = dir.join(SNAPSHOT_FILE_NAME);
        let manifest_removal = disk.remove(&manifest).and_then(|()| disk.sync_dir(dir));
        manifest_removal
            .and_then(|()| disk.remove_dir_all(dir))
            .map_err(|error| io_error("cannot remove", dir, error))
    }
}
