//! Restoring a snapshot: builds a new data directory from existing SSTables.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::random::Random;

use super::sstable_added_edits;
use crate::error::{Error, Result};
use crate::manifest::{Directory, Edit, Manifest};
use crate::model::{KeyspaceId, LogPosition, TableId};
use crate::sstable::{BlockCache, SsTable, file_name};

/// Buffer size for copying a file that cannot be hard-linked.
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Initializes a data directory in `dir`, which must be empty or absent, from the SSTables of
/// `tables`.
///
/// Each file is fully verified, then hard-linked, or copied if linking fails. Blocks on disk I/O.
///
/// # Errors
///
/// Fails with the file's path if an SSTable is corrupt or belongs to another table. Files created
/// so far are not removed.
pub fn restore(
    disk: &Arc<dyn Disk>,
    random: Arc<dyn Random>,
    dir: &Path,
    tables: &[(TableId, KeyspaceId, Vec<PathBuf>)],
) -> Result<()> {
    let manifest = Manifest::open(disk.clone(), dir, random)?;
    if !manifest.state().tables.is_empty() || manifest.state().has_log {
        let message = "a snapshot can only be restored into an empty directory";
        return Err(Error::invalid(message).at_file(dir, None));
    }
    let cache = BlockCache::new(0);
    let mut edits = Vec::new();
    // The new log must start after every position that the SSTables refer to.
    let mut position = LogPosition::START;
    for (table, _, files) in tables {
        let table_dir = manifest.directory().table_dir(*table);
        disk.create_dir_all(&table_dir)
            .map_err(|e| Error::io("creating a directory", &table_dir, e))?;
        for path in files {
            let file = SsTable::open(disk.as_ref(), path, &cache)?;
            if file.header().table != *table {
                let actual = file.header().table.0;
                let message =
                    format!("SSTable belongs to table {actual}, expected table {}", table.0);
                return Err(Error::corrupt(message).at_file(path, None));
            }
            file.verify().map_err(|error| error.context("verifying a snapshot file"))?;
            let ends = file.header().log_intervals.iter().map(|(_, end)| *end);
            position = position.max(ends.max().unwrap_or_default());
            link_or_copy(disk.as_ref(), path, &table_dir.join(file_name(file.id())))?;
            edits.extend(sstable_added_edits(*table, &file));
        }
        sync(disk.as_ref(), &table_dir)?;
    }
    sync_parents(disk.as_ref(), manifest.directory())?;
    let create_edits = tables.iter().map(|(table, keyspace, _)| Edit::CreateTable {
        table: *table,
        keyspace: *keyspace,
        position,
    });
    manifest.commit(&create_edits.chain(edits).collect::<Vec<_>>())
}

fn sync_parents(disk: &dyn Disk, directory: &Directory) -> Result<()> {
    disk.create_dir_all(&directory.tables_dir())
        .map_err(|e| Error::io("creating a directory", &directory.tables_dir(), e))?;
    sync(disk, &directory.tables_dir())?;
    sync(disk, &directory.path)
}

fn sync(disk: &dyn Disk, dir: &Path) -> Result<()> {
    disk.sync_dir(dir).map_err(|error| Error::io("syncing a directory", dir, error))
}

fn link_or_copy(disk: &dyn Disk, from: &Path, to: &Path) -> Result<()> {
    if disk.hard_link(from, to).is_ok() {
        return Ok(());
    }
    // The target is on another file system, or hard links are unsupported.
    let io_error = |error| Error::io("copying a snapshot file", to, error);
    let source = disk.open(from).map_err(io_error)?;
    let target = disk.create(to).map_err(io_error)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut offset = 0;
    loop {
        let bytes_read = source.read_at(offset, &mut buffer).map_err(io_error)?;
        let Some(bytes) = buffer.get(..bytes_read).filter(|bytes| !bytes.is_empty()) else { break };
        target.write_all_at(offset, bytes).map_err(io_error)?;
        offset += bytes_read as u64;
    }
    target.sync_data().map_err(io_error)
}
