//! Disk space that the node keeps for the writes that it cannot do without.
//!
//! The space is a preallocated file, so no other process can take it. When an essential operation
//! finds the disk full, the file shrinks by about as much as the operation needs, and the operation
//! is repeated. The file grows back as soon as there is free space.
//!
//! The reserve also has room to flush the memtables. It stays one commit log segment ahead of them,
//! and grows with each new segment, so that no burst of writes outruns it. That holds wherever the
//! log is, but the log itself can use the reserve only if they share a file system.
//!
//! | Writes | May use |
//! | --- | --- |
//! | Identity, metadata log, manifest, directories, snapshots, a minimal commit log segment | All of it |
//! | Flushes of small memtables that pin much of the commit log | All but a quarter of `Reserve::base_bytes` |
//! | Other flushes, and small commit log segments for the recovery of transactions | All but half of `Reserve::base_bytes` |
//! | Compactions, streaming, hints, full commit log segments, the audit log | None |

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use helenus_platform::Platform;
use helenus_platform::disk::{Advice, Disk, DiskLock, Entry, File, LockError};
use helenus_storage::log::SEGMENT_BYTES_MIN;
use parking_lot::Mutex;

use crate::config::Config;

/// The file in the data directory that occupies the reserved space.
pub const FILE_NAME: &str = "RESERVE";
/// Released in addition to an operation's own bytes, for the file system's metadata.
const OVERHEAD_BYTES: u64 = 16 << 10;
/// A configured size takes at most this fraction of a small file system.
const FILE_SYSTEM_DIVISOR: u64 = 16;
/// The reserve of an empty node that starts small, and the step in which it grows.
const SMALL_BYTES: u64 = 256 << 10;

thread_local! {
    static IS_FLUSHING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `flush`, and lets the SSTables that it creates use the reserve. Their paths do not
/// distinguish them from the output of a compaction.
pub(crate) fn for_flush<T>(flush: impl FnOnce() -> T) -> T {
    let was_flushing = IS_FLUSHING.replace(true);
    let result = flush();
    IS_FLUSHING.set(was_flushing);
    result
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn ignore_out_of_space(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_out_of_space(&error) => Ok(()),
        result => result,
    }
}

#[derive(Clone, Copy)]
enum Purpose {
    Metadata,
    Flush,
    /// A minimal commit log segment, or another file in the log's directory.
    Log,
    /// A commit log segment that is neither minimal nor full.
    SmallSegment,
}

/// The reserve of one data directory. All methods block on disk I/O.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log_dir: PathBuf,
    path: PathBuf,
    configured_bytes: u64,
    /// Limits `configured_bytes` on a node that starts small.
    bytes_max: AtomicU64,
    segment_bytes: u64,
    /// The size of the newest commit log segment.
    newest_segment_bytes: AtomicU64,
    /// The size to grow back to. Held while released space is used, so that it is not taken back.
    target_bytes: Mutex<u64>,
    is_below_target: AtomicBool,
    /// Whether the memtables fit in a quarter of `base_bytes`, and a flush would free more.
    pub(crate) does_flush_free_space: AtomicBool,
}

impl Reserve {
    /// Replaces the platform's disk with one that falls back on the returned reserve.
    pub fn install(platform: &mut Platform, config: &Config) -> Arc<Reserve> {
        let reserve = Arc::new(Reserve {
            disk: platform.disk.clone(),
            dir: config.data_dir.clone(),
            log_dir: crate::data_dir::commit_log_dir::path(config),
            path: config.data_dir.join(FILE_NAME),
            configured_bytes: config.disk.reserved_space,
            bytes_max: AtomicU64::new(if config.starts_small { SMALL_BYTES } else { u64::MAX }),
            segment_bytes: config.commit_log.segment_size,
            newest_segment_bytes: AtomicU64::new(0),
            target_bytes: Mutex::new(0),
            is_below_target: AtomicBool::new(false),
            does_flush_free_space: AtomicBool::new(false),
        });
        platform.disk = Arc::new(ReservedDisk(reserve.clone()));
        reserve
    }

    /// Returns `bytes`, or less on a small file system.
    pub(crate) fn scale_to_file_system(&self, bytes: u64) -> io::Result<u64> {
        Ok(bytes.min(self.disk.total_bytes(&self.dir)? / FILE_SYSTEM_DIVISOR))
    }

    /// Returns the size of the reserve while the memtables are empty.
    pub(crate) fn base_bytes(&self) -> io::Result<u64> {
        self.scale_to_file_system(self.configured_bytes.min(self.bytes_max.load(Ordering::Relaxed)))
    }

    /// Limits [`Reserve::base_bytes`] to about an eighth of `data_bytes`.
    pub(crate) fn limit_by_data(&self, data_bytes: u64) {
        let bytes_max = (data_bytes / 8 + 1).next_multiple_of(SMALL_BYTES);
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Returns how much can be written before the next commit log segment makes the reserve grow.
    pub(crate) fn lead_bytes(&self) -> io::Result<u64> {
        self.scale_to_file_system(self.newest_segment_bytes.load(Ordering::Relaxed))
    }

    /// Grows by the size of a new commit log segment, until the disk monitor next sets the size.
    fn grow_for_segment(&self, bytes: u64) {
        self.newest_segment_bytes.store(bytes, Ordering::Relaxed);
        let mut target_bytes = self.target_bytes.lock();
        // The monitor's first check sets the initial size.
        if *target_bytes > 0
            && let Ok(lead_bytes) = self.lead_bytes()
            && let Ok(file) = self.disk.open_write(&self.path)
        {
            *target_bytes += lead_bytes;
            // The disk monitor repeats this, and reports a failure.
            let _ = self.grow(file.as_ref(), *target_bytes);
        }
    }

    /// Returns the free space outside the reserve.
    pub fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes(&self.dir)
    }

    /// Sets the size of the reserve as far as the free space allows, and returns the size reached.
    pub(crate) fn resize(&self, bytes: u64) -> io::Result<u64> {
        let mut target_bytes = self.target_bytes.lock();
        *target_bytes = bytes;
        if !self.disk.exists(&self.path)? {
            match self.create(bytes) {
                Err(error) if is_out_of_space(&error) => return Ok(0),
                result => result?,
            }
        }
        let file = self.disk.open_write(&self.path)?;
        if file.len()? > bytes {
            file.set_len(bytes)?;
        }
        self.grow(file.as_ref(), bytes)
    }

    /// Writes to the page cache, which blocks on a frozen file system and fails on a broken one.
    pub(crate) fn probe(&self) -> io::Result<()> {
        match self.disk.open_write(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            file => ignore_out_of_space(file?.write_all_at(0, &[0])),
        }
    }

    fn create(&self, bytes: u64) -> io::Result<()> {
        let file = self.disk.create(&self.path)?;
        self.grow(file.as_ref(), bytes)?;
        file.sync_data()?;
        self.disk.sync_dir(&self.dir)
    }

    fn grow(&self, file: &dyn File, target_bytes: u64) -> io::Result<u64> {
        let mut len = file.len()?;
        if len < target_bytes {
            let reachable = target_bytes.min(len.saturating_add(self.free_bytes()?));
            if reachable > len {
                ignore_out_of_space(file.allocate(reachable))?;
                len = file.len()?;
            }
        }
        self.is_below_target.store(len < target_bytes, Ordering::Relaxed);
        Ok(len)
    }

    /// Takes back the space of a replaced file, before a process that keeps filling the disk does.
    fn refill(&self) {
        if !self.is_below_target.load(Ordering::Relaxed) {
            return;
        }
        let target_bytes = self.target_bytes.lock();
        // The disk monitor repeats this, and reports a failure.
        if let Ok(file) = self.disk.open_write(&self.path) {
            let _ = self.grow(file.as_ref(), *target_bytes);
        }
    }

    /// Removes a file, and keeps its space if the disk is full, until the disk monitor next sets the
    /// size. A flush that a crash has interrupted needs that space again, and a new commit log
    /// segment would take it first.
    fn reclaim(&self, path: &Path) -> io::Result<()> {
        let free_before = self.free_bytes().unwrap_or(u64::MAX);
        self.disk.remove(path)?;
        if free_before >= self.segment_bytes {
            return Ok(());
        }
        let _target_guard = self.target_bytes.lock();
        // The disk monitor repeats this, and reports a failure.
        if let Ok(file) = self.disk.open_write(&self.path)
            && let (Ok(len), Ok(free_bytes)) = (file.len(), self.free_bytes())
        {
            let _ = self.grow(file.as_ref(), len + free_bytes.saturating_sub(free_before));
        }
        Ok(())
    }

    /// Frees up to `bytes`, and returns whether any were left for `purpose`.
    fn release(&self, purpose: Purpose, bytes: u64) -> io::Result<bool> {
        // Free space that the log does not see is on another file system. The log's is read first,
        // so that a concurrent write cannot make one file system look like two.
        if matches!(purpose, Purpose::Log | Purpose::SmallSegment)
            && self.disk.free_bytes(&self.log_dir)? < self.free_bytes()?
        {
            return Ok(false);
        }
        let floor = match purpose {
            Purpose::Metadata | Purpose::Log => 0,
            Purpose::Flush if self.does_flush_free_space.load(Ordering::Relaxed) => {
                self.base_bytes()? / 4
            }
            Purpose::Flush | Purpose::SmallSegment => self.base_bytes()? / 2,
        };
        let file = self.disk.open_write(&self.path)?;
        let len = file.len()?;
        if len <= floor {
            return Ok(false);
        }
        self.is_below_target.store(true, Ordering::Relaxed);
        file.set_len(len.saturating_sub(bytes).max(floor))?;
        // A journaling file system reuses blocks only once their release is durable.
        file.sync_data()?;
        Ok(true)
    }

    /// Runs `operation`, which writes `bytes`, and repeats it with released space while the disk is
    /// full.
    fn run<T>(
        &self,
        purpose: Purpose,
        bytes: u64,
        operation: impl Fn() -> io::Result<T>,
    ) -> io::Result<T> {
        let needs_space = |result: &io::Result<T>| result.as_ref().is_err_and(is_out_of_space);
        let mut result = operation();
        if !needs_space(&result) {
            return result;
        }
        let _target_guard = self.target_bytes.lock();
        let mut step = bytes.next_multiple_of(OVERHEAD_BYTES) + OVERHEAD_BYTES;
        // If no space can be released, the caller sees the full disk.
        while needs_space(&result) && self.release(purpose, step).unwrap_or(false) {
            result = operation();
            step = step.saturating_mul(2);
        }
        result
    }

    /// Runs an operation that adds the directory entry `path`.
    fn add_entry(&self, path: &Path, operation: impl Fn() -> io::Result<()>) -> io::Result<()> {
        if self.is_in_log_dir(path) {
            return self.run(Purpose::Log, 0, operation);
        }
        if !path.starts_with(&self.dir) {
            return operation();
        }
        self.run(Purpose::Metadata, 0, operation)
    }

    fn is_in_log_dir(&self, path: &Path) -> bool {
        path.parent() == Some(&self.log_dir)
    }

    /// Returns why the file at `path` may use the reserve, if it may.
    fn purpose(&self, path: &Path) -> Option<Purpose> {
        if self.is_in_log_dir(path) {
            return Some(Purpose::Log);
        }
        let parent = path.strip_prefix(&self.dir).ok()?.parent()?.to_str()?;
        // The hidden snapshots belong to backups and restores.
        let is_snapshot = parent.starts_with("snapshots/") && !parent.starts_with("snapshots/.")
            || parent == crate::data_dir::snapshots::DEFERRED_DIR_NAME;
        if is_snapshot || matches!(parent, "" | "metadata" | "engine") {
            return Some(Purpose::Metadata);
        }
        IS_FLUSHING.get().then_some(Purpose::Flush)
    }
}

/// Storage cannot see injected faults, so this makes the error look like that of a broken disk.
#[cfg(feature = "fault-injection")]
fn disguise_descriptor_shortage(error: io::Error) -> io::Error {
    use helenus_platform::fault_injection::InjectedFault;
    let is_disguised = InjectedFault::DescriptorShortageIsPermanent.is_active()
        && helenus_platform::open_files::is_descriptor_shortage(&error);
    if is_disguised { io::Error::other(error.to_string()) } else { error }
}

struct ReservedDisk(Arc<Reserve>);

impl ReservedDisk {
    fn open_with(
        &self,
        path: &Path,
        open: impl Fn() -> io::Result<Arc<dyn File>>,
    ) -> io::Result<Arc<dyn File>> {
        let Some(purpose) = self.0.purpose(path) else { return open() };
        let result = self.0.run(purpose, 0, open);
        #[cfg(feature = "fault-injection")]
        let result = result.map_err(disguise_descriptor_shortage);
        let file = result?;
        Ok(Arc::new(ReservedFile { file, reserve: self.0.clone(), purpose }))
    }
}

impl Disk for ReservedDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_with(path, || self.0.disk.create(path))
    }

    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_with(path, || self.0.disk.open_write(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.add_entry(to, || self.0.disk.rename(from, to))?;
        self.0.refill();
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.add_entry(dir, || self.0.disk.create_dir_all(dir))
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.add_entry(to, || self.0.disk.hard_link(from, to))
    }

    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        let lock = || match self.0.disk.lock(path, owner) {
            Err(LockError { source: Some(error), .. }) => Err(error),
            result => Ok(result),
        };
        let to_lock_error =
            |error| LockError { path: path.to_owned(), held_by: None, source: Some(error) };
        let purpose = if self.0.is_in_log_dir(path) { Purpose::Log } else { Purpose::Metadata };
        self.0.run(purpose, 0, lock).map_err(to_lock_error)?
    }

    fn make_private(&self, path: &Path) -> io::Result<()> {
        self.0.disk.make_private(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.disk.open(path)
    }

    fn open_regular(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.disk.open_regular(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match self.0.purpose(path) {
            Some(Purpose::Flush) => self.0.reclaim(path),
            _ => self.0.disk.remove(path),
        }
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.disk.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.0.disk.list(dir)
    }

    fn list_names(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.disk.list_names(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.sync_dir(dir)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.disk.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.disk.total_bytes(path)
    }
}

struct ReservedFile {
    file: Arc<dyn File>,
    reserve: Arc<Reserve>,
    purpose: Purpose,
}

impl File for ReservedFile {
    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.reserve.run(self.purpose, bytes.len() as u64, || self.file.write_all_at(offset, bytes))
    }

    fn write_direct(&self, offset: u64, bytes: &[u8], padded_end: u64) -> io::Result<()> {
        let write = || self.file.write_direct(offset, bytes, padded_end);
        self.reserve.run(self.purpose, padded_end - offset, write)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        // A whole commit log segment is needed only for new writes.
        if len >= self.reserve.segment_bytes {
            self.file.allocate(len)?;
            self.reserve.grow_for_segment(len);
            return Ok(());
        }
        let purpose = if len > SEGMENT_BYTES_MIN { Purpose::SmallSegment } else { self.purpose };
        self.reserve.run(purpose, len, || self.file.allocate(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        // Never repeated: a second sync would succeed without the data that the first has lost.
        self.file.sync_data()
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, out)
    }

    fn read_exact_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(offset, out)
    }

    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
        self.file.try_read_at(offset, out)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn advise(&self, advice: Advice) {
        self.file.advise(advice);
    }
}
