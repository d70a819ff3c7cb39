//! The data directory: locking, format version and layout.
//!
//! ```text
//! <dir>/FORMAT                  "helenus-storage 1\n": identifies the directory and its version
//! <dir>/LOCK                    locked while a process has the directory open
//! <dir>/CURRENT                 names the active manifest (see `file`)
//! <dir>/manifest-0000000007     the active manifest
//! <dir>/log/                    the commit log
//! <dir>/tables/0000002a/        the SSTables of table 42
//! <dir>/quarantine/0000002a/    quarantined SSTables of table 42
//! <dir>/obsolete/               files that have left their table, but may still have readers
//! ```
//!
//! A directory without FORMAT is initialized only if it is empty. FORMAT is written first, via a
//! temporary file. A directory with FORMAT but no CURRENT is an interrupted initialization,
//! provided that `log` and `tables` do not exist, since they are created only after CURRENT is
//! durable. Anything else is rejected with an error naming the file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::{Disk, DiskLock, Entry, File};
use parking_lot::Mutex;

use crate::error::{Error, ErrorKind, Result};
use crate::model::TableId;

/// The newest directory format version that this build reads and writes.
pub(crate) const FORMAT_VERSION: u32 = 1;
const FORMAT_PREFIX: &str = "helenus-storage ";
const FORMAT: &str = "FORMAT";
const LOCK: &str = "LOCK";
pub(super) const CURRENT: &str = "CURRENT";
/// Suffix of files that have not yet been renamed into place.
const TEMPORARY_SUFFIX: &str = ".tmp";
/// FORMAT and CURRENT are one short line.
const SMALL_FILE_BYTES_MAX: u64 = 4096;

/// A data directory, locked for this process.
pub(crate) struct Directory {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    /// `None` after `unlock`.
    lock: Mutex<Option<Box<dyn DiskLock>>>,
}

impl Directory {
    /// Locks `path` and initializes it if it is empty. Fails if it is not a Helenus data directory.
    pub(crate) fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Directory> {
        let io_error = |message: &'static str| move |error| Error::io(message, path, error);
        disk.create_dir_all(path).map_err(io_error("creating the data directory"))?;
        check_is_data_directory(disk.as_ref(), path)?;
        let lock_path = path.join(LOCK);
        let lock = disk.lock(&lock_path, "helenus storage engine").map_err(|error| {
            let kind = match error.source {
                None => ErrorKind::Locked,
                Some(_) => ErrorKind::Io,
            };
            Error::new(kind, "opening the data directory").at_file(path, None).caused_by(error)
        })?;
        let directory = Directory { disk, path: path.to_owned(), lock: Mutex::new(Some(lock)) };
        directory.initialize_or_check()?;
        Ok(directory)
    }

    /// Returns a handle for reading, without locking or initializing anything.
    pub(crate) fn for_reading(disk: Arc<dyn Disk>, path: &Path) -> Directory {
        Directory { disk, path: path.to_owned(), lock: Mutex::new(None) }
    }

    /// Releases the lock, so that the directory can be reopened. Nothing may be written afterwards.
    pub(crate) fn unlock(&self) {
        drop(self.lock.lock().take());
    }

    /// Returns the commit log directory.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Returns the parent of all table directories.
    pub(crate) fn tables_dir(&self) -> PathBuf {
        self.path.join("tables")
    }

    /// Returns a table's SSTable directory.
    pub(crate) fn table_dir(&self, table: TableId) -> PathBuf {
        self.tables_dir().join(format!("{:08x}", table.0))
    }

    /// Returns the directory for a table's quarantined SSTables.
    pub(crate) fn quarantine_dir(&self, table: TableId) -> PathBuf {
        self.path.join("quarantine").join(format!("{:08x}", table.0))
    }

    /// Returns the directory for files that have left their table, but may still have readers.
    pub(crate) fn obsolete_dir(&self) -> PathBuf {
        self.path.join("obsolete")
    }

    fn initialize_or_check(&self) -> Result<()> {
        if self.exists(&self.path.join(FORMAT))? {
            return self.check_version();
        }
        self.sync_ancestors()?;
        let text = format!("{FORMAT_PREFIX}{FORMAT_VERSION}\n");
        self.replace_file(FORMAT, text.as_bytes())
    }

    pub(super) fn check_version(&self) -> Result<()> {
        let path = self.path.join(FORMAT);
        check_format(&path, &read_small_file(self.disk.as_ref(), &path)?).map(drop)
    }

    /// Syncs all ancestors, since they may have been created along with this directory.
    fn sync_ancestors(&self) -> Result<()> {
        let ancestors = self.path.ancestors().skip(1);
        for (index, ancestor) in ancestors.filter(|path| !path.as_os_str().is_empty()).enumerate() {
            match self.disk.sync_dir(ancestor) {
                Ok(()) => {}
                // A directory that we cannot open is not one that we created.
                Err(error) if index > 0 && error.kind() == io::ErrorKind::PermissionDenied => {}
                Err(error) => {
                    return Err(Error::io("initializing the data directory", ancestor, error));
                }
            }
        }
        Ok(())
    }

    /// Returns whether the directory has no manifest yet, because it is new or its initialization
    /// was interrupted.
    pub(super) fn is_uninitialized(&self) -> Result<bool> {
        if self.exists(&self.path.join(CURRENT))? {
            return Ok(false);
        }
        for must_not_exist in [self.log_dir(), self.tables_dir()] {
            if self.exists(&must_not_exist)? {
                let message = format!("{CURRENT} is missing although {must_not_exist:?} exists");
                return Err(Error::corrupt(message).at_file(&self.path.join(CURRENT), None));
            }
        }
        Ok(true)
    }

    /// Atomically replaces a small file: write a temporary file, sync, rename, sync the directory.
    pub(super) fn replace_file(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.write_temporary(name, bytes)?;
        self.rename_temporary(name)?;
        self.sync()
    }

    /// The first step of `replace_file`. On failure the target file is unchanged.
    pub(super) fn write_temporary(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let temporary = self.path.join(format!("{name}{TEMPORARY_SUFFIX}"));
        let io_error = |error| Error::io("writing a temporary file", &temporary, error);
        self.remove_if_exists(&temporary, "writing a temporary file")?;
        let file = self.disk.create(&temporary).map_err(io_error)?;
        let result = file.write_all_at(0, bytes).and_then(|()| file.sync_data());
        if result.is_err() {
            // If this fails too, the next attempt removes the file.
            let _ = self.disk.remove(&temporary);
        }
        result.map_err(io_error)
    }

    /// The second step of `replace_file`. Until `sync`, either version may survive a power loss.
    pub(super) fn rename_temporary(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        let result = self.disk.rename(&self.path.join(format!("{name}{TEMPORARY_SUFFIX}")), &path);
        result.map_err(|error| Error::io("renaming a temporary file into place", &path, error))
    }

    pub(super) fn sync(&self) -> Result<()> {
        let result = self.disk.sync_dir(&self.path);
        result.map_err(|error| Error::io("syncing the data directory", &self.path, error))
    }

    pub(crate) fn exists(&self, path: &Path) -> Result<bool> {
        self.disk.exists(path).map_err(|e| Error::io("checking whether a file exists", path, e))
    }

    /// `action` describes the removal in its error.
    pub(crate) fn remove_if_exists(&self, path: &Path, action: &'static str) -> Result<()> {
        if self.exists(path)? {
            self.disk.remove(path).map_err(|error| Error::io(action, path, error))?;
        }
        Ok(())
    }
}

/// Checks that a directory without FORMAT contains only leftovers of an interrupted initialization.
fn check_is_data_directory(disk: &dyn Disk, path: &Path) -> Result<()> {
    let entries = disk.list(path).map_err(|e| Error::io("listing a directory", path, e))?;
    if entries.iter().any(|entry| entry.name == FORMAT) {
        return Ok(());
    }
    let format_temporary = format!("{FORMAT}{TEMPORARY_SUFFIX}");
    let unexpected = entries.iter().find(|e| e.name != LOCK && e.name != format_temporary);
    let Some(Entry { name, .. }) = unexpected else { return Ok(()) };
    let message = format!("not a data directory: {FORMAT} is missing but {name:?} exists");
    Err(Error::invalid(message).at_file(path, None))
}

/// Parses the contents of FORMAT and checks that the version is supported.
pub(super) fn check_format(path: &Path, bytes: &[u8]) -> Result<u32> {
    let text = std::str::from_utf8(bytes).ok();
    let version = text
        .and_then(|text| text.strip_prefix(FORMAT_PREFIX)?.strip_suffix('\n')?.parse().ok())
        .ok_or_else(|| Error::corrupt("not a storage format marker").at_file(path, None))?;
    if (1..=FORMAT_VERSION).contains(&version) {
        return Ok(version);
    }
    let message = format!(
        "the data directory has format version {version}; this binary supports versions up to \
         {FORMAT_VERSION}"
    );
    Err(Error::new(ErrorKind::NewerFormat, message).at_file(path, None))
}

/// Reads a file of at most a page.
pub(super) fn read_small_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let file = disk.open(path).map_err(|e| Error::io("opening a file", path, e))?;
    read_bounded(file.as_ref(), path, SMALL_FILE_BYTES_MAX)
}

/// Reads a whole file, failing if it is longer than `bytes_max`.
pub(super) fn read_bounded(file: &dyn File, path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let io_error = |error| Error::io("reading a file", path, error);
    let len = file.len().map_err(io_error)?;
    if len > bytes_max {
        let message = format!("file size of {len} bytes exceeds the maximum of {bytes_max}");
        return Err(Error::corrupt(message).at_file(path, None));
    }
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(0, &mut bytes).map_err(io_error)?;
    Ok(bytes)
}
