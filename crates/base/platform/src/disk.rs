//! The file system abstraction: files, directories, locks and their durability rules.
//!
//! Every implementation guarantees only the following:
//! - Written bytes are immediately visible to reads and survive a process crash. They survive a
//!   power loss only after [`File::sync_data`] returns.
//! - A created, renamed, linked or removed name survives a power loss only after [`Disk::sync_dir`]
//!   on its directory returns.
//! - After a failed `sync_data`, the bytes written since the last successful sync are undefined.
//!   Syncing again does not recover them.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::encryption::Keyring;

#[cfg(feature = "simulation")]
pub mod faulty;
mod inline_io;
mod memory;
mod real;
mod tree;

#[cfg(feature = "simulation")]
pub use faulty::{FaultyDisk, PowerLossOptions};
pub use inline_io::allow_inline_io;
pub use memory::MemoryDisk;
pub use real::RealDisk;

/// The directory in the root of an ext4 volume that belongs to `fsck`. Usually only root may list it.
pub const LOST_AND_FOUND: &str = "lost+found";

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// File name without the directory.
    pub name: String,
    /// File size in bytes; 0 for a directory.
    pub len: u64,
    /// Whether the entry is a directory.
    pub is_dir: bool,
}

/// A file system. If it has Unix permissions, only the owner may access what it creates.
pub trait Disk: Send + Sync {
    /// Creates a file for reading and writing; it must not exist.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Revokes the access of other users to an existing file or directory, if the disk has Unix
    /// permissions. Fails if `path` belongs to another user or is a shared directory like `/tmp`.
    fn make_private(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Opens an existing file for reading.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Like [`Disk::open`], for a directory that others may have prepared. Fails if `path` is a
    /// symbolic link or a special file. A disk that wraps a [`RealDisk`] must forward this.
    fn open_regular(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }

    /// Opens an existing file for reading and writing.
    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Lists a directory, sorted by name. Fails on names that are not UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>>;

    /// Returns the names that [`Disk::list`] returns, without reading the inode of each file.
    fn list_names(&self, dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.list(dir)?.into_iter().map(|entry| entry.name).collect())
    }

    /// Creates a directory and any missing parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Removes a directory with everything in it.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Creates a hard link at `to`, which must not exist.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Makes the current entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on the file at `path`, creating it if needed, and records `owner` in
    /// it if there is space. The lock is held until the guard is dropped, which restores the file's
    /// contents, or the process dies.
    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError>;

    /// Returns the free space, in bytes, of the file system that contains `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Returns the size, in bytes, of the file system that contains `path`, or `u64::MAX` if it has
    /// no fixed size.
    fn total_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// Returns the keys with which formats encrypt their files on this disk, if a master key is
    /// configured. A disk that wraps a [`KeyringDisk`](crate::encryption::KeyringDisk) must forward
    /// this.
    fn keyring(&self) -> Option<&Keyring> {
        None
    }

    /// Reads a file, or its first `bytes_max` bytes if it is longer.
    fn read_file(&self, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let length = usize::try_from(file.len()?.min(bytes_max)).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(0, &mut bytes)?;
        Ok(bytes)
    }

    /// Creates or replaces a file atomically and durably, by way of `path` with `.tmp` appended.
    fn replace_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_added_extension("tmp");
        if self.exists(&temporary)? {
            self.remove(&temporary)?;
        }
        let file = self.create(&temporary)?;
        file.write_all_at(0, bytes)?;
        file.sync_data()?;
        self.rename(&temporary, path)?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        self.sync_dir(dir.unwrap_or(Path::new(".")))
    }
}

/// An open file. Usable from several threads at once; there is no file position.
pub trait File: Send + Sync {
    /// Reads at most `out.len()` bytes; 0 at or beyond the end.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize>;

    /// Fills `out`, or fails with `UnexpectedEof`.
    fn read_exact_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while let Some(rest) = out.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.read_at(offset + filled as u64, rest) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Like `read_at`, but returns `None` if the read would block on the device, or if the system
    /// cannot tell. Short reads are possible.
    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>>;

    /// Writes all of `bytes`, growing the file if needed; a gap reads as zeros.
    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Like `write_all_at` for `bytes` followed by zeros up to the offset `padded_end`. The
    /// zeros must lie within the file's length.
    ///
    /// This is for data that is synced next and rarely read. If `padded_end` is a multiple of 4 KiB,
    /// the write may bypass the page cache and wait for the device. It still needs `sync_data`.
    fn write_direct(&self, offset: u64, bytes: &[u8], padded_end: u64) -> io::Result<()> {
        self.write_all_at(offset, &pad(bytes, padded_end - offset))
    }

    /// Makes the file's contents and length durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Preallocates space so that writes below `len` cannot fail on a full disk, and extends the
    /// file to at least `len`. Unwritten bytes read as zeros.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Tells the system how the file will be read. This is only a hint, and cannot fail.
    fn advise(&self, advice: Advice);
}

/// A hint for the page cache, as in posix_fadvise(2). Ranges are byte offsets, and may exceed the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Advice {
    /// A read through this handle should load no more than it asks for.
    Random,
    /// The range will be read soon. Starting to load it may block.
    WillNeed(Range<u64>),
    /// The pages that overlap the range can be evicted.
    DontNeed(Range<u64>),
}

fn pad(bytes: &[u8], len: u64) -> Vec<u8> {
    let mut padded = vec![0; len as usize];
    padded[..bytes.len()].copy_from_slice(bytes);
    padded
}

/// A lock guard. Dropping it releases the lock.
pub trait DiskLock: Send + Sync {}

/// A failure to acquire a lock.
#[derive(Debug, thiserror::Error)]
pub struct LockError {
    /// The path of the lock file.
    pub path: PathBuf,
    /// The owner recorded by the current holder, if the lock is held and the file is readable.
    pub held_by: Option<String>,
    /// The I/O error, if the cause was not contention.
    pub source: Option<io::Error>,
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        match (&self.source, &self.held_by) {
            (Some(error), _) => write!(f, "cannot lock {path}: {error}"),
            (None, Some(holder)) => write!(f, "{path} is in use by {holder}"),
            (None, None) => write!(f, "{path} is in use by another process"),
        }
    }
}
