//! Restores a snapshot into a data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::checksum::crc32;
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_storage::model::{KeyspaceId, TableId};

use super::error::{Result, SnapshotError, io_error};
use super::manifest::{Manifest, ManifestTable};
use super::{SCHEMA_FILE_NAME, read_file};
use helenus_cluster::identity::Identity;
use helenus_cluster::metadata::Metadata;
use helenus_schema::{Schema, TableSource};

/// Larger than any metadata log file.
const METADATA_BYTES_MAX: u64 = 1 << 30;
const SCHEMA_BYTES_MAX: u64 = 1 << 30;

/// A summary of a restored snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The snapshot's tag.
    pub tag: String,
    /// The time at which the snapshot was taken.
    pub created_at: String,
    /// Number of tables with data.
    pub tables: usize,
    /// Number of SSTables.
    pub files: usize,
    /// Total size of the SSTables.
    pub bytes: u64,
}

/// Restores `snapshot` into `data_dir`, which must be empty or missing.
///
/// Every file is verified in full. The identity is written last, so a node will not open a partly
/// restored directory. Files are hard-linked where the file system allows. Blocks on disk I/O.
///
/// # Errors
///
/// Fails if a file is missing or corrupt, or if `data_dir` is locked or not empty.
pub fn restore(
    disk: &Arc<dyn Disk>,
    clock: &Arc<dyn Clock>,
    random: &Arc<dyn Random>,
    snapshot: &Path,
    data_dir: &Path,
) -> Result<RestoreSummary> {
    let manifest = Manifest::load(disk.as_ref(), snapshot)?;
    check_complete(disk.as_ref(), snapshot, &manifest)?;
    let identity = Identity::load(disk.as_ref(), snapshot)?
        .ok_or_else(|| SnapshotError::MissingIdentity(snapshot.to_owned()))?;
    disk.create_dir_all(data_dir).map_err(|error| io_error("cannot create", data_dir, error))?;
    let _lock = disk.lock(&data_dir.join("LOCK"), "helenus restore")?;
    let entries = disk.list(data_dir).map_err(|error| io_error("cannot list", data_dir, error))?;
    if let Some(entry) = entries.iter().find(|entry| entry.name != "LOCK") {
        return Err(SnapshotError::NotEmpty {
            dir: data_dir.to_owned(),
            entry: entry.name.clone(),
        });
    }
    let schema = copy_metadata(disk, clock, snapshot, data_dir, &identity)?;
    let tables = table_files(&schema, &manifest, snapshot)?;
    helenus_storage::restore(disk, random.clone(), &data_dir.join("engine"), &tables)?;
    disk.sync_dir(data_dir).map_err(|error| io_error("cannot sync", data_dir, error))?;
    identity.store(disk.as_ref(), data_dir)?;
    let files: Vec<_> = manifest.tables.iter().flat_map(|table| &table.files).collect();
    Ok(RestoreSummary {
        tag: manifest.tag.clone(),
        created_at: manifest.created_at.clone(),
        tables: manifest.tables.iter().filter(|table| !table.files.is_empty()).count(),
        files: files.len(),
        bytes: files.iter().map(|file| file.bytes).sum(),
    })
}

/// Checks that every file exists with the expected length. SSTable contents are verified on import.
fn check_complete(disk: &dyn Disk, snapshot: &Path, manifest: &Manifest) -> Result<()> {
    let schema_path = snapshot.join(SCHEMA_FILE_NAME);
    if crc32(&read_file(disk, &schema_path, SCHEMA_BYTES_MAX)?) != manifest.schema_crc32 {
        return Err(SnapshotError::Corrupt {
            path: schema_path,
            detail: "checksum mismatch".to_owned(),
        });
    }
    for table in &manifest.tables {
        for file in &table.files {
            let path = sstable_path(snapshot, table, &file.name);
            let len = disk.open(&path).and_then(|file| file.len());
            let len = len.map_err(|error| io_error("cannot read", &path, error))?;
            if len != file.bytes {
                return Err(SnapshotError::WrongLength { path, actual: len, expected: file.bytes });
            }
        }
    }
    Ok(())
}

fn sstable_path(snapshot: &Path, table: &ManifestTable, name: &str) -> PathBuf {
    snapshot.join(&table.directory).join(name)
}

fn copy_metadata(
    disk: &Arc<dyn Disk>,
    clock: &Arc<dyn Clock>,
    snapshot: &Path,
    data_dir: &Path,
    identity: &Identity,
) -> Result<Arc<Schema>> {
    let (source_dir, target_dir) = (snapshot.join("metadata"), data_dir.join("metadata"));
    disk.create_dir_all(&target_dir)
        .map_err(|error| io_error("cannot create", &target_dir, error))?;
    for entry in
        disk.list(&source_dir).map_err(|error| io_error("cannot list", &source_dir, error))?
    {
        let bytes = read_file(disk.as_ref(), &source_dir.join(&entry.name), METADATA_BYTES_MAX)?;
        let path = target_dir.join(&entry.name);
        let write = || {
            let file = disk.create(&path)?;
            file.write_all_at(0, &bytes)?;
            file.sync_data()
        };
        write().map_err(|error| io_error("cannot write", &path, error))?;
    }
    disk.sync_dir(&target_dir).map_err(|error| io_error("cannot sync", &target_dir, error))?;
    Ok({
        let epoch = identity.metadata_epoch;
        let (cluster_id, host_id) = (identity.cluster_id, identity.host_id);
        Metadata::open(disk.clone(), clock.clone(), &target_dir, cluster_id, host_id, epoch)?
            .schema()
    })
}

/// Returns every stored table of the schema with its files. Tables absent from the snapshot have
/// none.
fn table_files(
    schema: &Schema,
    manifest: &Manifest,
    snapshot: &Path,
) -> Result<Vec<(TableId, KeyspaceId, Vec<PathBuf>)>> {
    if let Some(unknown) =
        manifest.tables.iter().find(|table| schema.table_by_id(TableId(table.id)).is_none())
    {
        let (keyspace, table) = (unknown.keyspace.clone(), unknown.table.clone());
        return Err(SnapshotError::UnknownTable { keyspace, table, id: unknown.id });
    }
    let stored_tables =
        schema.tables().values().filter(|table| table.source == TableSource::Stored);
    Ok(stored_tables
        .map(|table| {
            let entry = manifest.tables.iter().find(|entry| entry.id == table.id.0);
            let files = entry.into_iter().flat_map(|entry| {
                entry.files.iter().map(move |file| sstable_path(snapshot, entry, &file.name))
            });
            let keyspace = schema.keyspace(&table.keyspace).map_or(KeyspaceId(0), |k| k.id);
            (table.id, keyspace, files.collect())
        })
        .collect())
}
