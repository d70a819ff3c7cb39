//! Finds SSTables in the directory layout of Cassandra and ScyllaDB.
//!
//! ```text
//! <keyspace>/<table>-<id>/                     live SSTables
//! <keyspace>/<table>-<id>/.<index>/            the SSTables of a secondary index
//! <keyspace>/<table>-<id>/backups/             incremental backups
//! <keyspace>/<table>-<id>/snapshots/<tag>/     a snapshot, with schema.cql
//! <keyspace>/<table>-<id>/upload/              ScyllaDB: files that it has not loaded
//! <keyspace>/<table>-<id>/<name>.sstable/      ScyllaDB: an SSTable that it is writing
//! <keyspace>/<table>-<id>/pending_delete/      ScyllaDB: lists of SSTables that it is deleting
//! ```
//!
//! [`manager`] reads the layout of ScyllaDB Manager.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use helenus_backup::describe_invalid_json;
use helenus_config::text;
use helenus_platform::disk::{Disk, Entry, LOST_AND_FOUND};
use helenus_platform::open_files::is_descriptor_shortage;
use serde::Deserialize;

use crate::ImportOptions;
use crate::error::{ImportError, Result, rejected};
use crate::sstable::Descriptor;
use crate::{files, manager};

const SNAPSHOTS: &str = "snapshots";
const BACKUPS: &str = "backups";
const UPLOAD: &str = "upload";
const PENDING_DELETE: &str = "pending_delete";
const SCHEMA_FILE_NAME: &str = "schema.cql";
const MANIFEST_FILE_NAME: &str = "manifest.json";
/// The id of a system table is derived from its name.
pub(crate) const DROPPED_COLUMNS: &str = "dropped_columns-5e7583b5f3f43af19a39b7e1d6f5f11f";
pub(crate) const SCHEMA_TABLES: &str = "tables-afddfb9dbc1e30688056eed6c302ba09";
pub(crate) const SYSTEM_KEYSPACES: [&str; 10] = [
    "system",
    "system_accord",
    "system_auth",
    "system_auth_v2",
    "system_cluster_metadata",
    "system_distributed",
    "system_distributed_everywhere",
    "system_replicated_keys",
    "system_schema",
    "system_traces",
];
/// Hexadecimal digits of the id in the name of a table's directory.
const TABLE_ID_DIGITS: usize = 32;
/// Maximum depth of a directory below one that the command names.
const DEPTH_MAX: usize = 16;

/// What an import reads.
#[derive(Default)]
pub(crate) struct Sources {
    pub(crate) tables: Vec<TableDirectory>,
    /// Each node's SSTables of `system_schema.dropped_columns`, if a backup lists them.
    pub(crate) dropped_columns: Vec<(PathBuf, Vec<Descriptor>)>,
    pub(crate) warnings: Vec<String>,
}

/// A directory with the SSTables or the schema of one table.
pub(crate) struct TableDirectory {
    pub(crate) path: PathBuf,
    /// The keyspace and table, if the path follows Cassandra's layout.
    pub(crate) name: Option<(String, String)>,
    /// The id in the path. A table that is dropped and created again gets another.
    pub(crate) table_id: Option<String>,
    /// The path and the contents of `schema.cql`, or of its equivalent.
    pub(crate) schema: Option<(PathBuf, String)>,
    pub(crate) sstables: Vec<Descriptor>,
}

/// The `manifest.json` of a snapshot.
#[derive(Deserialize)]
struct SnapshotManifest {
    /// The data file of each SSTable, relative to the snapshot. Beside `sstables`, it lists other
    /// kinds of files.
    files: Option<Vec<String>>,
    /// The list in recent releases of ScyllaDB.
    sstables: Option<Vec<ManifestEntry>>,
}

#[derive(Deserialize)]
struct ManifestEntry {
    toc_name: String,
}

impl SnapshotManifest {
    /// Returns the data files of the table's SSTables, or `None` if there is no list.
    fn data_files(self) -> Option<Vec<String>> {
        if let Some(sstables) = self.sstables {
            let data_file = |entry: &ManifestEntry| entry.toc_name.replace("-TOC.txt", "-Data.db");
            return Some(sstables.iter().map(data_file).collect());
        }
        // The files of an index are in a subdirectory.
        Some(self.files?.into_iter().filter(|file| !file.contains('/')).collect())
    }
}

/// Returns the table directories at or below `options.directories`, ordered by path.
pub(crate) fn find(disk: &dyn Disk, options: &ImportOptions) -> Result<Sources> {
    let tag = options.snapshot.as_deref();
    let mut found = BTreeMap::new();
    let mut manager_dirs = Vec::new();
    for root in &options.directories {
        let mut search = Search::new(disk, tag);
        search.visit(Path::new(root), 0)?;
        if search.found.is_empty() && search.manager_dirs.is_empty() {
            return Err(search.nothing_found(root));
        }
        found.extend(search.found.into_iter().map(|dir| (dir.path.clone(), dir)));
        manager_dirs.extend(search.manager_dirs);
    }
    let Some(manager_dir) = manager_dirs.first() else {
        return Ok(Sources { tables: found.into_values().collect(), ..Sources::default() });
    };
    if let Some(other) = found.keys().next() {
        return rejected(format!(
            "{} holds backups of ScyllaDB Manager, and {} is not part of them: pass only one of \
             these directories",
            manager_dir.display(),
            other.display()
        ));
    }
    manager::find(disk, &manager_dirs, tag)
}

/// Returns the SSTables in a directory of a system table, which [`find`] skips.
pub(crate) fn sstables(disk: &dyn Disk, dir: &Path) -> Result<Vec<Descriptor>> {
    let entries = disk.list(dir).map_err(ImportError::io("list", dir))?;
    Search::new(disk, None).sstables(dir, &entries)
}

/// Returns the directory of `system_schema.dropped_columns` that belongs with a table's `dir`.
///
/// A snapshot needs one with the same tag, because the live files of a running node may lack a drop
/// that is only in its commit log.
pub(crate) fn dropped_columns_dir(disk: &dyn Disk, dir: &Path) -> Result<Option<PathBuf>> {
    let is_table = |path: &&Path| file_name(path).and_then(strip_table_id).is_some();
    let Some(table) = dir.ancestors().take(3).find(is_table) else { return Ok(None) };
    let Some(data_dir) = table.ancestors().nth(2) else { return Ok(None) };
    let exists = |path: &Path| disk.exists(path).map_err(ImportError::io("read", path));
    let system_schema = data_dir.join("system_schema");
    let live = system_schema.join(DROPPED_COLUMNS);
    if let Ok(tag) = dir.strip_prefix(table.join(SNAPSHOTS)) {
        let snapshot = live.join(SNAPSHOTS).join(tag);
        // Only the manifest tells an empty table from an incomplete copy.
        return Ok(exists(&snapshot.join(MANIFEST_FILE_NAME))?.then_some(snapshot));
    }
    // Incremental backups are copied without the live files, so those prove nothing.
    if dir != table || !exists(&live)? {
        return Ok(None);
    }
    // The directory also exists if only its snapshots were copied. It shows that nothing was
    // dropped only if the copy includes live files, which `system_schema.tables` always has.
    for witness in [live.clone(), system_schema.join(SCHEMA_TABLES)] {
        if exists(&witness)? && !sstables(disk, &witness)?.is_empty() {
            return Ok(Some(live));
        }
    }
    Ok(None)
}

struct Search<'a> {
    disk: &'a dyn Disk,
    tag: Option<&'a str>,
    /// The snapshots that were skipped.
    other_tags: BTreeSet<String>,
    found: Vec<TableDirectory>,
    /// The directories whose files only the manifests of ScyllaDB Manager can select.
    manager_dirs: Vec<PathBuf>,
}

impl<'a> Search<'a> {
    fn new(disk: &'a dyn Disk, tag: Option<&'a str>) -> Self {
        let other_tags = BTreeSet::new();
        Search { disk, tag, other_tags, found: Vec::new(), manager_dirs: Vec::new() }
    }

    fn visit(&mut self, dir: &Path, depth: usize) -> Result<()> {
        if depth > DEPTH_MAX {
            return Err(ImportError::Rejected(format!(
                "{} is nested too deeply: name a directory closer to the SSTables",
                dir.display()
            )));
        }
        if manager::root(self.disk, dir)?.is_some() {
            self.manager_dirs.push(dir.to_owned());
            return Ok(());
        }
        let name = table_name(dir);
        if name.as_ref().is_some_and(|(keyspace, _)| SYSTEM_KEYSPACES.contains(&&**keyspace)) {
            return Ok(());
        }
        let mut entries = self.disk.list(dir).map_err(ImportError::io("list", dir))?;
        entries.retain(|entry| entry.name != LOST_AND_FOUND);
        manager::check_unlisted(self.disk, dir, &entries)?;
        for entry in entries.iter_mut().filter(|entry| !entry.is_dir) {
            // A listing does not follow symbolic links.
            let path = dir.join(&entry.name);
            entry.is_dir = match self.disk.list(&path) {
                Err(error) if is_descriptor_shortage(&error) => {
                    return Err(ImportError::io("list", &path)(error));
                }
                result => result.is_ok(),
            };
        }
        let holds_snapshots = file_name(dir) == Some(SNAPSHOTS)
            && dir.parent().and_then(file_name).and_then(strip_table_id).is_some();
        let is_table = file_name(dir).and_then(strip_table_id).is_some();
        for entry in entries.iter().filter(|entry| entry.is_dir) {
            if holds_snapshots && self.tag != Some(&entry.name) {
                self.other_tags.insert(entry.name.clone());
            } else if !(entry.name.starts_with('.') || is_table && is_not_live(&entry.name)) {
                self.visit(&dir.join(&entry.name), depth + 1)?;
            }
        }
        if self.tag.is_some_and(|tag| !dir.ends_with(Path::new(SNAPSHOTS).join(tag))) {
            return Ok(());
        }

        let sstables = self.sstables(dir, &entries)?;
        let path = dir.join(SCHEMA_FILE_NAME);
        let schema =
            files::read_optional(self.disk, &path).map_err(ImportError::io("read", &path))?;
        let decode = |bytes: Vec<u8>| text::decode(&bytes).map(String::from);
        let schema = schema.map(decode).transpose().map_err(std::io::Error::other);
        let schema = schema.map_err(ImportError::io("read", &path))?.map(|text| (path, text));
        if !sstables.is_empty() || (schema.is_some() && name.is_some()) {
            let table_id = table_id(dir);
            let path = dir.to_owned();
            self.found.push(TableDirectory { path, name, table_id, schema, sstables });
        }
        Ok(())
    }

    fn sstables(&self, dir: &Path, entries: &[Entry]) -> Result<Vec<Descriptor>> {
        let mut sstables = Vec::new();
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            if marks_unfinished_work(dir, &entry.name) {
                return Err(ImportError::Rejected(format!(
                    "{} holds an unfinished flush or compaction ({}): import a snapshot instead",
                    dir.display(),
                    entry.name
                )));
            }
            sstables.extend(Descriptor::open(self.disk, dir, &entry.name)?);
        }
        // Two files identify each SSTable, so that one that lacks either is reported.
        sstables.sort();
        sstables.dedup();
        self.check_manifest(dir, &sstables)?;
        Ok(sstables)
    }

    /// Rejects a snapshot that lacks an SSTable, whose tombstones may delete rows in the others.
    fn check_manifest(&self, dir: &Path, sstables: &[Descriptor]) -> Result<()> {
        let path = dir.join(MANIFEST_FILE_NAME);
        let bytes =
            files::read_optional(self.disk, &path).map_err(ImportError::io("read", &path))?;
        let Some(bytes) = bytes else {
            return Ok(());
        };
        let remedy = format!(
            "copy the snapshot again or, to import the remaining SSTables, delete {}",
            path.display()
        );
        let manifest: SnapshotManifest = serde_json::from_slice(&bytes).map_err(|error| {
            let error = describe_invalid_json(&error);
            ImportError::Rejected(format!("a snapshot's manifest is invalid ({error}): {remedy}"))
        })?;
        let present: BTreeSet<&str> = sstables.iter().map(|input| input.name.as_str()).collect();
        let mut missing = match manifest.data_files() {
            Some(files) => files,
            // ScyllaDB may omit an empty list.
            None if sstables.is_empty() => return Ok(()),
            None => {
                let message = format!("a snapshot's manifest has no list of SSTables: {remedy}");
                return Err(ImportError::Rejected(message));
            }
        };
        missing.retain(|file| !present.contains(file.strip_suffix("-Data.db").unwrap_or(file)));
        if missing.is_empty() {
            return Ok(());
        }
        let missing = missing.join(", ");
        Err(ImportError::Rejected(format!("{} lacks {missing}: {remedy}", dir.display())))
    }

    fn nothing_found(&self, root: &str) -> ImportError {
        let mut message = match self.tag {
            Some(tag) => format!("{root} contains no snapshot named {tag}"),
            None => format!("{root} contains no SSTables outside snapshots and system keyspaces"),
        };
        if !self.other_tags.is_empty() {
            let tags: Vec<&str> = self.other_tags.iter().map(String::as_str).collect();
            message.push_str(&format!("; pass --snapshot with one of: {}", tags.join(", ")));
        }
        ImportError::Rejected(message)
    }
}

/// Returns whether the source does not read the SSTables in this subdirectory of a table.
fn is_not_live(name: &str) -> bool {
    name == BACKUPS || name == UPLOAD || name.ends_with(".sstable")
}

/// Returns whether the file shows that some SSTables are incomplete, or are partly deleted inputs
/// of a compaction, whose rows may have lost their tombstones.
fn marks_unfinished_work(dir: &Path, name: &str) -> bool {
    let is_log = name.contains("_txn_") || file_name(dir) == Some(PENDING_DELETE);
    (is_log && name.ends_with(".log")) || name.ends_with("-TOC.txt.tmp")
}

pub(crate) fn file_name(path: &Path) -> Option<&str> {
    path.file_name().and_then(OsStr::to_str)
}

/// Returns the table in a directory name of the form `<table>-<id>`.
fn strip_table_id(name: &str) -> Option<&str> {
    let (table, id) = name.rsplit_once('-')?;
    is_table_id(id).then_some(table)
}

pub(crate) fn is_table_id(text: &str) -> bool {
    text.len() == TABLE_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the keyspace and table of a table's directory, or of its snapshots or backups.
pub(crate) fn table_name(dir: &Path) -> Option<(String, String)> {
    dir.ancestors().take(3).find_map(|ancestor| {
        let table = strip_table_id(file_name(ancestor)?)?;
        let keyspace = file_name(ancestor.parent()?)?;
        Some((keyspace.to_owned(), table.to_owned()))
    })
}

/// Returns the id in the name of the directory that [`table_name`] reads.
fn table_id(dir: &Path) -> Option<String> {
    let mut names = dir.ancestors().take(3).filter_map(file_name);
    let name = names.find(|name| strip_table_id(name).is_some())?;
    let (_, id) = name.rsplit_once('-')?;
    Some(id.to_owned())
}
