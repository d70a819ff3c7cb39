//! Selects the files of one backup of ScyllaDB Manager.
//!
//! ```text
//! meta/<node>/task_<id>_tag_<tag>_manifest.json.gz     with .tmp until the upload is complete
//! sst/<node>/keyspace/<name>/table/<name>/<id>/        the SSTables of all backups
//! schema/cluster/<id>/task_<id>_tag_<tag>_schema_with_internals.json.gz
//!
//! <node> = cluster/<id>/dc/<name>/node/<id>
//! <tag>  = sm_<time>UTC, which sorts by time
//! ```
//!
//! An SSTable of an older backup may hold rows whose tombstones were purged since, so only the
//! manifests decide what is read. A backup that uploads another file under an existing name first
//! appends its own tag to the name of the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use helenus_backup::describe_invalid_json;
use helenus_platform::disk::{Disk, Entry};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::discovery::{self, SYSTEM_KEYSPACES, Sources, TableDirectory};
use crate::error::{ImportError, Result, rejected};
use crate::files;
use crate::sstable::Descriptor;

const MANIFEST_SUFFIX: &str = "_manifest.json.gz";
const SCHEMA_SUFFIX: &str = "_schema_with_internals.json.gz";
const COPY_AGAIN: &str = "copy the backup again, or choose another with --snapshot";

/// What one node contributes to a backup.
#[derive(Deserialize)]
struct NodeManifest {
    index: Vec<TableFiles>,
    /// The path of the schema file in the bucket, if there is one.
    #[serde(default)]
    schema: String,
}

#[derive(Deserialize)]
struct TableFiles {
    keyspace: String,
    table: String,
    /// The table's id.
    version: String,
    files: Option<Vec<String>>,
    /// Files that recent releases store beside the SSTables.
    scylla_manifests: Option<Vec<String>>,
    size: u64,
}

/// A row of `DESCRIBE SCHEMA WITH INTERNALS`.
#[derive(Deserialize)]
struct SchemaRow {
    keyspace: String,
    #[serde(rename = "type")]
    kind: String,
    name: String,
    cql_stmt: String,
}

struct Node {
    /// The directory that holds `meta`, `sst` and `schema`.
    root: PathBuf,
    /// `cluster/<id>`
    cluster: PathBuf,
    meta_dir: PathBuf,
    sst_dir: PathBuf,
    /// The names of the files in `meta_dir`.
    manifests: Vec<String>,
}

impl Node {
    /// Returns whether one of `dirs` holds some of the node's files.
    fn is_selected(&self, dirs: &[PathBuf]) -> bool {
        dirs.iter().any(|dir| self.sst_dir.starts_with(dir) || dir.starts_with(&self.sst_dir))
    }

    /// Returns the name of the complete manifest of a backup.
    fn manifest(&self, tag: &str) -> Option<&String> {
        let suffix = format!("_tag_{tag}{MANIFEST_SUFFIX}");
        self.manifests.iter().find(|name| name.ends_with(&suffix))
    }

    /// Returns the tags of the node's backups, including the incomplete ones.
    fn tags(&self) -> impl Iterator<Item = &str> {
        self.manifests.iter().filter_map(|name| {
            let stem = name.trim_end_matches(".tmp").strip_suffix(MANIFEST_SUFFIX)?;
            Some(stem.rsplit_once("_tag_")?.1)
        })
    }

    fn is_uploading(&self, tag: &str) -> bool {
        self.manifest(tag).is_none() && self.tags().any(|other| other == tag)
    }
}

/// Returns the directory with `meta` and `sst`, if `dir` is at or below that `sst`.
pub(crate) fn root<'a>(disk: &dyn Disk, dir: &'a Path) -> Result<Option<&'a Path>> {
    for sst in dir.ancestors().filter(|ancestor| ancestor.ends_with("sst")) {
        if exists(disk, &sst.with_file_name("meta").join("cluster"))? {
            return Ok(sst.parent());
        }
    }
    Ok(None)
}

/// Rejects a directory of Manager's SSTables for which [`root`] has found no manifests.
pub(crate) fn check_unlisted(disk: &dyn Disk, dir: &Path, entries: &[Entry]) -> Result<()> {
    if !entries.iter().any(|entry| entry.name.contains("-Data.db")) {
        return Ok(());
    }
    let has_tag = |entry: &Entry| entry.name.contains(".sm_") || entry.name.starts_with("tag_sm_");
    // `..` leads to the real parents, even if `dir` is a symbolic link.
    let has_layout = exists(disk, &dir.join("../../../table"))?
        && exists(disk, &dir.join("../../../../../keyspace"))?;
    let is_named_by_id = discovery::file_name(dir).is_some_and(discovery::is_table_id);
    if !has_layout && !is_named_by_id && !entries.iter().any(has_tag) {
        return Ok(());
    }
    rejected(format!(
        "{} looks like a directory of ScyllaDB Manager, which mixes the files of several backups, \
         so deleted rows could return: copy the directories meta, schema and sst from the bucket \
         into one directory, and pass a path through that directory",
        dir.display()
    ))
}

/// Returns the tables at or below `dirs` that belong to the backup `tag`, or to the only backup.
/// [`root`] must have accepted each of `dirs`.
pub(crate) fn find(disk: &dyn Disk, dirs: &[PathBuf], tag: Option<&str>) -> Result<Sources> {
    let nodes = list_cluster(disk, dirs)?;
    let tag = choose_tag(&nodes, tag)?;
    let mut backup = Backup {
        disk,
        tag,
        dirs,
        unused_dirs: dirs.iter().collect(),
        tables: BTreeMap::new(),
        omitted: BTreeSet::new(),
        schema_file: None,
        dropped_columns: Vec::new(),
    };
    for node in &nodes {
        let meta_dir = node.meta_dir.display();
        if let Some(name) = node.manifest(tag) {
            backup.add_node(node, name)?;
        } else if node.is_uploading(tag) {
            return rejected(format!(
                "backup {tag} is incomplete, because its manifest in {meta_dir} ends with .tmp: \
                 once ScyllaDB Manager has finished it, {COPY_AGAIN}"
            ));
        } else if node.is_selected(dirs) {
            return rejected(format!(
                "{meta_dir} has no manifest of backup {tag}: {COPY_AGAIN}. If that node was not \
                 part of the backup, pass the other nodes' directories below {}",
                node.root.join("sst").display()
            ));
        }
    }
    backup.finish()
}

/// Returns all nodes of the cluster whose files are in `dirs`. Its data centers may have separate
/// roots.
fn list_cluster(disk: &dyn Disk, dirs: &[PathBuf]) -> Result<Vec<Node>> {
    let mut roots = BTreeSet::new();
    for dir in dirs {
        roots.extend(root(disk, dir)?);
    }
    let mut nodes = Vec::new();
    for root in roots {
        // An incomplete copy may lack a node on either side.
        let mut paths = BTreeSet::new();
        paths.extend(list_nodes(disk, &root.join("meta"))?);
        paths.extend(list_nodes(disk, &root.join("sst"))?);
        for path in paths {
            let meta_dir = root.join("meta").join(&path);
            nodes.push(Node {
                root: root.to_owned(),
                cluster: path.iter().take(2).collect(),
                manifests: list(disk, &meta_dir)?,
                meta_dir,
                sst_dir: root.join("sst").join(&path),
            });
        }
    }
    let mut selected = nodes.iter().filter(|node| node.is_selected(dirs));
    let Some(first) = selected.next() else {
        return rejected(format!(
            "{} holds no node of ScyllaDB Manager's backups: pass the directory that holds sst",
            dirs.first().map_or(Path::new(""), |dir| dir).display()
        ));
    };
    if let Some(other) = selected.find(|node| node.cluster != first.cluster) {
        let [first, other] = [first, other].map(|node| node.root.join("sst").join(&node.cluster));
        return rejected(format!(
            "{} and {} hold the backups of different clusters: pass one of these directories",
            first.display(),
            other.display()
        ));
    }
    let cluster = first.cluster.clone();
    nodes.retain(|node| node.cluster == cluster);
    Ok(nodes)
}

/// Returns the directories of the nodes, relative to `dir`.
fn list_nodes(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = vec![PathBuf::new()];
    for level in ["cluster", "dc", "node"] {
        for parent in std::mem::take(&mut paths) {
            let parent = parent.join(level);
            paths.extend(list(disk, &dir.join(&parent))?.iter().map(|name| parent.join(name)));
        }
    }
    Ok(paths)
}

/// The newest backup is no safe default. It may cover other keyspaces than the one before, and a
/// repeated import could find a newer one.
fn choose_tag<'a>(nodes: &'a [Node], wanted: Option<&str>) -> Result<&'a str> {
    let tags: BTreeSet<&str> = nodes.iter().flat_map(Node::tags).collect();
    let is_only = wanted.is_none() && tags.len() == 1;
    if let Some(tag) = tags.iter().find(|tag| is_only || Some(**tag) == wanted) {
        return Ok(tag);
    }
    let mut complete: Vec<&str> = tags.into_iter().collect();
    complete.retain(|tag| !nodes.iter().any(|node| node.is_uploading(tag)));
    let problem = match wanted {
        _ if complete.is_empty() => {
            let remedy = "copy its directory meta again, once a backup has finished";
            return rejected(format!("ScyllaDB Manager has no complete backup here: {remedy}"));
        }
        Some(tag) => format!("ScyllaDB Manager has no backup named {tag} here"),
        None => "ScyllaDB Manager has several backups here".to_owned(),
    };
    rejected(format!("{problem}; pass --snapshot with one of: {}", complete.join(", ")))
}

/// Collects the files of one backup from its manifests.
struct Backup<'a> {
    disk: &'a dyn Disk,
    tag: &'a str,
    dirs: &'a [PathBuf],
    unused_dirs: Vec<&'a PathBuf>,
    /// The SSTables of all nodes, by keyspace, table and id.
    tables: BTreeMap<(String, String, String), TableDirectory>,
    /// The keyspaces and tables that have files outside `dirs`.
    omitted: BTreeSet<(String, String)>,
    schema_file: Option<PathBuf>,
    dropped_columns: Vec<(PathBuf, Vec<Descriptor>)>,
}

impl Backup<'_> {
    fn add_node(&mut self, node: &Node, manifest_name: &str) -> Result<()> {
        let path = node.meta_dir.join(manifest_name);
        let manifest: NodeManifest = read_json(self.disk, &path)?;
        let has_schema = manifest.schema.ends_with(SCHEMA_SUFFIX);
        if has_schema {
            let name = manifest_name.replace(MANIFEST_SUFFIX, SCHEMA_SUFFIX);
            self.schema_file = Some(node.root.join("schema").join(&node.cluster).join(name));
        }
        for entry in &manifest.index {
            let TableFiles { keyspace, table, version, .. } = entry;
            if ![keyspace, table, version].into_iter().all(|name| is_file_name(name)) {
                let path = path.display();
                return rejected(format!("{path} has an invalid name of a table: {COPY_AGAIN}"));
            }
            let dir = node.sst_dir.join(format!("keyspace/{keyspace}/table/{table}/{version}"));
            if SYSTEM_KEYSPACES.contains(&keyspace.as_str()) {
                let has_drops = keyspace == "system_schema" && table == "dropped_columns";
                if has_drops && !has_schema && node.is_selected(self.dirs) {
                    self.dropped_columns.push((dir.clone(), self.sstables(&dir, entry)?));
                }
                continue;
            }
            let name = (keyspace.clone(), table.clone());
            if !self.dirs.iter().any(|selected| dir.starts_with(selected)) {
                if entry.files.as_ref().is_some_and(|files| !files.is_empty()) {
                    self.omitted.insert(name);
                }
                continue;
            }
            self.unused_dirs.retain(|selected| !dir.starts_with(selected));
            let sstables = self.sstables(&dir, entry)?;
            let key = (keyspace.clone(), table.clone(), version.clone());
            let found = self.tables.entry(key).or_insert_with(|| TableDirectory {
                path: dir,
                name: Some(name),
                table_id: Some(version.clone()),
                schema: None,
                sstables: Vec::new(),
            });
            found.sstables.extend(sstables);
        }
        Ok(())
    }

    /// Returns the SSTables that `entry` lists. Its names are only compared with those in `dir`, so
    /// they cannot lead elsewhere.
    fn sstables(&self, dir: &Path, entry: &TableFiles) -> Result<Vec<Descriptor>> {
        let tag = self.tag;
        let names = list(self.disk, dir)?;
        let versions = versions(&names, tag);
        let size = |file: &String| {
            let Some(stored) = versions.get(file.as_str()) else {
                let dir = dir.display();
                return rejected(format!("{dir} lacks {file:?} of backup {tag}: {COPY_AGAIN}"));
            };
            let path = dir.join(stored);
            let length = self.disk.open_regular(&path).and_then(|file| file.len());
            Ok((*stored, length.map_err(ImportError::io("read", &path))?))
        };
        let mut sstables: BTreeMap<&str, Descriptor> = BTreeMap::new();
        let mut total_bytes = 0_u64;
        for file in entry.files.iter().flatten() {
            let (stored, bytes) = size(file)?;
            total_bytes = total_bytes.saturating_add(bytes);
            let Some((name, component)) = file.rsplit_once('-') else { continue };
            let sstable = sstables.entry(name).or_insert_with(|| Descriptor::new(dir, name));
            sstable.add_component(component, stored, bytes);
        }
        // The size may include these files, which the import does not need.
        let extra_files = entry.scylla_manifests.iter().flatten();
        let extra_sizes = extra_files.filter_map(|file| Some(size(file).ok()?.1));
        let bytes_with_extras = extra_sizes.fold(total_bytes, u64::saturating_add);
        // If a renamed file was not copied, only the size shows that another has taken its place.
        if entry.size != total_bytes && entry.size != bytes_with_extras {
            return rejected(format!(
                "the files of backup {tag} in {} have {total_bytes} bytes instead of {}, so some \
                 are truncated or belong to another backup: {COPY_AGAIN}",
                dir.display(),
                entry.size
            ));
        }
        Ok(sstables.into_values().collect())
    }

    fn finish(self) -> Result<Sources> {
        let Backup { disk, tag, omitted, dropped_columns, .. } = self;
        if let Some(dir) = self.unused_dirs.first() {
            return rejected(format!(
                "backup {tag} has no table in {}, apart from system tables: pass another \
                 directory, or choose another backup with --snapshot",
                dir.display()
            ));
        }
        let mut tables: Vec<TableDirectory> = self.tables.into_values().collect();
        if let Some(path) = &self.schema_file {
            add_scripts(&mut tables, path, read_json(disk, path)?);
        }
        let mut warnings = Vec::new();
        for name in tables.iter().filter_map(|table| table.name.as_ref()) {
            if omitted.contains(name) {
                warnings.push(format!(
                    "backup {tag} has files of {}.{} outside these directories, so rows and \
                     deletions may be missing; repeat the import with the directories of all nodes",
                    name.0, name.1
                ));
            }
        }
        Ok(Sources { tables, dropped_columns, warnings })
    }
}

/// Maps each original file name to the one of `names` that held it in the backup `tag`: the
/// earliest that a later backup has renamed, or else the one that was never renamed.
fn versions<'a>(names: &'a [String], tag: &str) -> BTreeMap<&'a str, &'a str> {
    let mut versions = BTreeMap::new();
    for name in names {
        let versioned = name.rsplit_once('.').filter(|(_, suffix)| suffix.starts_with("sm_"));
        if versioned.is_some_and(|(_, renamed_by)| renamed_by <= tag) {
            continue;
        }
        let original = versioned.map_or(name.as_str(), |(original, _)| original);
        let chosen = versions.entry(original).or_insert(name.as_str());
        if versioned.is_some() && (*chosen == original || name.as_str() < *chosen) {
            *chosen = name;
        }
    }
    versions
}

/// Gives each table the statements that its snapshot would have in `schema.cql`.
fn add_scripts(tables: &mut [TableDirectory], path: &Path, rows: Vec<SchemaRow>) {
    let mut types: BTreeMap<String, String> = BTreeMap::new();
    let mut statements = BTreeMap::new();
    // A CDC log has an ALTER TABLE, or a comment.
    for row in rows.into_iter().filter(|row| row.cql_stmt.trim_start().starts_with("CREATE")) {
        let [keyspace, name] = [&row.keyspace, &row.name].map(|name| name.replace('"', ""));
        match row.kind.as_str() {
            "type" => types.entry(keyspace).or_default().push_str(&row.cql_stmt),
            "table" | "view" => {
                statements.insert((keyspace, name), row);
            }
            // The row is named after the index or after its table.
            "index" => {
                let table = format!("{name}_index");
                let is_table =
                    |dir: &TableDirectory| dir.name == Some((keyspace.clone(), table.clone()));
                let name = if tables.iter().any(is_table) { table } else { name };
                statements.entry((keyspace, name)).or_insert(row);
            }
            _ => {}
        }
    }
    for table in tables {
        let Some(name) = &table.name else { continue };
        let Some(row) = statements.remove(name) else { continue };
        // The tables of a keyspace share the types of one script.
        let types = if row.kind == "table" { types.remove(&name.0) } else { None };
        table.schema = Some((path.to_owned(), types.unwrap_or_default() + &row.cql_stmt));
    }
}

fn is_file_name(name: &str) -> bool {
    discovery::file_name(Path::new(name)) == Some(name)
}

fn read_json<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Result<T> {
    let problem = match files::read_gzip(disk, path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => describe_invalid_json(&error),
        Err(error) => error.to_string(),
    };
    rejected(format!("cannot read {} ({problem}): {COPY_AGAIN}", path.display()))
}

/// Returns the names in `dir` that are not hidden. A bucket has no empty directories.
fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>> {
    if !exists(disk, dir)? {
        return Ok(Vec::new());
    }
    let mut names = disk.list_names(dir).map_err(ImportError::io("list", dir))?;
    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

fn exists(disk: &dyn Disk, path: &Path) -> Result<bool> {
    disk.exists(path).map_err(ImportError::io("read", path))
}
