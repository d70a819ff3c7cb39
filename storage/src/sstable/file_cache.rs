//! The descriptors of SSTables and index files, which are opened on demand and within a limit.
//!
//! Each [`CachedFile`] holds its own descriptor, so a hit takes no lock. The [`FileCache`] closes
//! the descriptors that were not used recently, by the CLOCK algorithm.
//!
//! A file that leaves its table must stay readable for the readers that still refer to it. It is
//! unlinked at once if its descriptor can stay open, which half of the limit is allowed to. Any
//! other file is moved to a directory for obsolete files, and a background job deletes it after its
//! last reader. That directory is deleted whenever the engine is opened.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use helenus_platform::disk::{Advice, Disk, File};
use helenus_platform::open_files::is_descriptor_shortage;
use parking_lot::Mutex;

use super::properties::SsTableProperties;
use super::section_reader::{SectionReader, missing_file};
use crate::error::{Error, ErrorKind, Result};
use crate::worklist::Worklists;

/// An open that finds no free descriptor closes at most this many others, one per attempt.
const SHORTAGE_EVICTIONS_MAX: usize = 4;
/// Obsolete files that one job step deletes.
const DELETIONS_PER_STEP: usize = 64;

/// Limits the open descriptors of an engine's SSTables and index files.
///
/// A descriptor that is in use is not closed, so each reading thread may exceed the limit by one.
pub(crate) struct FileCache {
    disk: Arc<dyn Disk>,
    open_max: usize,
    open_count: AtomicUsize,
    /// The part of `open_count` that belongs to unlinked files.
    unlinked_count: AtomicUsize,
    /// The open files in the order in which eviction visits them, and some that no longer exist.
    clock: Mutex<VecDeque<Weak<CachedFile>>>,
    obsolete_dir: PathBuf,
    next_obsolete_number: AtomicU64,
    /// The obsolete files that have no reader.
    unused: Mutex<Vec<PathBuf>>,
    worklists: Arc<Worklists>,
}

impl FileCache {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        open_max: usize,
        obsolete_dir: PathBuf,
        worklists: Arc<Worklists>,
    ) -> Arc<FileCache> {
        Arc::new(FileCache {
            disk,
            open_max,
            open_count: AtomicUsize::new(0),
            unlinked_count: AtomicUsize::new(0),
            clock: Mutex::default(),
            obsolete_dir,
            next_obsolete_number: AtomicU64::new(0),
            unused: Mutex::default(),
            worklists,
        })
    }

    /// Returns whether [`FileCache::delete_unused`] has work.
    pub(crate) fn has_unused(&self) -> bool {
        !self.unused.lock().is_empty()
    }

    /// Deletes some obsolete files that have no reader, and returns whether more may remain. The
    /// data directory must be locked.
    pub(crate) fn delete_unused(&self) -> bool {
        for _ in 0..DELETIONS_PER_STEP {
            let Some(path) = self.unused.lock().pop() else { return false };
            // A leftover file is removed when the engine is next opened.
            let _ = self.disk.remove(&path);
        }
        true
    }

    /// Opens a file, after closing others to make room for it.
    pub(super) fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        while self.open_count.load(Ordering::Relaxed) >= self.open_max {
            if !self.evict() {
                break;
            }
        }
        for _ in 0..SHORTAGE_EVICTIONS_MAX {
            match self.disk.open(path) {
                Err(error) if is_descriptor_shortage(&error) && self.evict() => {}
                result => return result,
            }
        }
        self.disk.open(path)
    }

    /// Closes one descriptor. Returns `false` if all are in use.
    fn evict(&self) -> bool {
        // The first round may only clear the marks.
        let visits_max = 2 * self.clock.lock().len();
        for _ in 0..visits_max {
            let Some(entry) = self.clock.lock().pop_front() else { break };
            let Some(file) = entry.upgrade() else { continue };
            match file.location.try_lock().as_deref() {
                Some(Location::Replaceable | Location::Unlinked) => continue,
                Some(_) if file.close_if_idle() => {
                    self.open_count.fetch_sub(1, Ordering::Relaxed);
                    return true;
                }
                _ => {}
            }
            self.clock.lock().push_back(entry);
        }
        false
    }

    fn track(&self, file: Weak<CachedFile>) {
        let open_count = self.open_count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut clock = self.clock.lock();
        clock.push_back(file);
        if clock.len() > 2 * open_count {
            clock.retain(|file| file.strong_count() > 0);
        }
    }

    fn move_aside(&self, path: &Path) -> io::Result<PathBuf> {
        let number = self.next_obsolete_number.fetch_add(1, Ordering::Relaxed);
        let new_path = self.obsolete_dir.join(number.to_string());
        self.disk.create_dir_all(&self.obsolete_dir)?;
        self.disk.rename(path, &new_path)?;
        Ok(new_path)
    }
}

/// An open file. A [`CachedFile`] stays open while a reference to its descriptor is held.
pub(crate) struct Descriptor(Arc<dyn File>);

enum Location {
    Original,
    /// In the directory for obsolete files.
    Obsolete(PathBuf),
    /// Like `Original`, but another file is about to take the name.
    Replaceable,
    /// Only the descriptor remains.
    Unlinked,
}

/// A read-only SSTable file, which a blocking read reopens if its descriptor was closed.
pub(crate) struct CachedFile {
    this: Weak<CachedFile>,
    /// Without one, the descriptor is never closed.
    cache: Option<Arc<FileCache>>,
    path: Arc<Path>,
    /// Their footer distinguishes the file from another that has taken its name.
    properties: Arc<SsTableProperties>,
    descriptor: ArcSwapOption<Descriptor>,
    was_used: AtomicBool,
    /// Held while the file is opened, closed or removed.
    location: Mutex<Location>,
}

impl CachedFile {
    /// Creates a file that is closed, unless `file` is given.
    pub(super) fn new(
        cache: Option<&Arc<FileCache>>,
        path: Arc<Path>,
        properties: Arc<SsTableProperties>,
        file: Option<Arc<dyn File>>,
    ) -> Arc<CachedFile> {
        let cached = Arc::new_cyclic(|this| CachedFile {
            this: this.clone(),
            cache: cache.cloned(),
            path,
            properties,
            descriptor: ArcSwapOption::empty(),
            was_used: AtomicBool::new(false),
            location: Mutex::new(Location::Original),
        });
        if let Some(file) = file {
            cached.install(file);
        }
        cached
    }

    /// Opens the file if necessary, and keeps it open while the result is held.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Corrupt`] if the file is missing or was replaced.
    pub(crate) fn pin(&self) -> Result<Arc<Descriptor>> {
        self.open_at(&self.location.lock())
    }

    /// Like [`CachedFile::pin`], but accepts an unreadable footer, and returns `None` if the file is
    /// missing. The blocks of another file would fail their salted checksums.
    ///
    /// # Errors
    ///
    /// Fails if the file may be intact, for example if the permission to open it is missing.
    pub(crate) fn pin_for_salvage(&self) -> Result<Option<Arc<Descriptor>>> {
        let location = self.location.lock();
        match self.open_at(&location) {
            Err(error) if error.kind() != ErrorKind::NewerFormat => {}
            result => return result.map(Some),
        }
        let path = self.current_path(&location);
        let dir = path.parent().unwrap_or(path);
        if !matches!(self.cache()?.disk.exists(dir), Ok(true)) {
            let error =
                io::Error::other("its directory is missing; check that the volume is mounted");
            return Err(Error::io("opening an SSTable", path, error));
        }
        match self.open_path(path) {
            Ok(file) => Ok(Some(self.install(file))),
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps the file open from now on, so that another may take its name.
    pub(crate) fn keep_open(&self) -> Result<()> {
        let mut location = self.location.lock();
        if matches!(*location, Location::Original) {
            self.open_at(&location)?;
            *location = Location::Replaceable;
        }
        Ok(())
    }

    fn open_at(&self, location: &Location) -> Result<Arc<Descriptor>> {
        if let Some(descriptor) = self.descriptor.load_full() {
            return Ok(descriptor);
        }
        let path = self.current_path(location);
        let file = self.open_path(path)?;
        SectionReader { path, file: &*file }.check_footer(&self.properties.footer)?;
        Ok(self.install(file))
    }

    fn current_path<'a>(&'a self, location: &'a Location) -> &'a Path {
        if let Location::Obsolete(path) = location { path } else { &self.path }
    }

    fn open_path(&self, path: &Path) -> Result<Arc<dyn File>> {
        self.cache()?.open(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => missing_file(path),
            _ => Error::io("opening an SSTable", path, error),
        })
    }

    fn cache(&self) -> Result<&FileCache> {
        self.cache.as_deref().ok_or_else(|| Error::invalid("the SSTable belongs to no engine"))
    }

    fn install(&self, file: Arc<dyn File>) -> Arc<Descriptor> {
        let descriptor = Arc::new(Descriptor(file));
        self.descriptor.store(Some(descriptor.clone()));
        if let Some(cache) = &self.cache {
            // The system would mistake some point reads for a scan. Scans read ahead explicitly.
            descriptor.0.advise(Advice::Random);
            cache.track(self.this.clone());
        }
        descriptor
    }

    /// Closes the descriptor, unless it is pinned or was used since the last call. The caller holds
    /// `location`.
    fn close_if_idle(&self) -> bool {
        let is_pinned = self.descriptor.load().as_ref().is_some_and(|d| Arc::strong_count(d) > 1);
        if self.was_used.swap(false, Ordering::Relaxed) || is_pinned {
            return false;
        }
        self.descriptor.store(None);
        true
    }

    /// Frees the file's name, and its space after the last reader. Succeeds if the file is missing.
    pub(crate) fn remove(&self) -> Result<()> {
        let cache = self.cache()?;
        let mut location = self.location.lock();
        let may_stay_open = match *location {
            Location::Original => cache.unlinked_count.load(Ordering::Relaxed) < cache.open_max / 2,
            Location::Replaceable => true,
            Location::Obsolete(_) | Location::Unlinked => return Ok(()),
        };
        if !may_stay_open || self.open_at(&location).is_err() {
            if let Ok(path) = cache.move_aside(&self.path) {
                *location = Location::Obsolete(path);
                return Ok(());
            }
            // A full disk may refuse the move, and needs the space more than the limit matters.
            if let Err(error) = self.open_at(&location)
                && error.kind() != ErrorKind::Corrupt
            {
                return Err(error);
            }
        }
        if let Err(error) = cache.disk.remove(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(Error::io("removing an SSTable", &self.path, error));
        }
        *location = Location::Unlinked;
        cache.unlinked_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns a reference that does not keep the file open.
    pub(super) fn downgrade(&self) -> Weak<CachedFile> {
        self.this.clone()
    }

    /// Calls `read` with the file if it is open.
    #[inline]
    fn if_open<T>(&self, read: impl FnOnce(&dyn File) -> T) -> Option<T> {
        let descriptor = self.descriptor.load();
        let file = &descriptor.as_ref()?.0;
        // Readers share the cache line as long as they do not write to it.
        if !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
        Some(read(&**file))
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        let Some(cache) = &self.cache else { return };
        if self.descriptor.load().is_some() {
            cache.open_count.fetch_sub(1, Ordering::Relaxed);
        }
        match self.location.get_mut() {
            Location::Original | Location::Replaceable => {}
            // This may be a request thread, which must not wait for the disk.
            Location::Obsolete(path) => {
                cache.unused.lock().push(std::mem::take(path));
                cache.worklists.compaction_signal.notify_all();
            }
            Location::Unlinked => {
                cache.unlinked_count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

/// A failure to reopen the file is wrapped in the `io::Error`, and [`Error::io`] keeps its kind.
impl File for CachedFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        match self.if_open(|file| file.read_at(offset, out)) {
            Some(result) => result,
            None => self.pin().map_err(io::Error::other)?.0.read_at(offset, out),
        }
    }

    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
        self.if_open(|file| file.try_read_at(offset, out)).unwrap_or(Ok(None))
    }

    fn len(&self) -> io::Result<u64> {
        self.pin().map_err(io::Error::other)?.0.len()
    }

    fn advise(&self, advice: Advice) {
        self.if_open(|file| file.advise(advice));
    }

    fn write_all_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
