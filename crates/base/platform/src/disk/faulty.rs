//! An in-memory disk with fault injection that loses unsynced data.
//!
//! For each file and directory entry it tracks the cached state, the durable state and the changes
//! between them. [`FaultyDisk::power_loss`] drops changes as a real device may;
//! [`FaultyDisk::crash_process`] drops none, like `kill -9`. The model provides only the guarantees
//! that POSIX requires: syncing a file does not make its name durable, only syncing its directory
//! does, and a directory whose own entry was not synced is lost with all its contents.
//!
//! Not modeled: sectors that hold neither the old nor the new bytes, reads that return different
//! bytes at different times, and cache eviction of data lost by a failed sync.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::tree::Node;
use super::{Advice, Disk, DiskLock, Entry, File, LockError};
use crate::random::{Random as _, SeededRandom};

mod control;
mod inode;
mod namespace;

use control::{Faults, IoHook};
pub use control::{IoOpKind, PowerLossOptions};
use inode::Inode;
use namespace::Namespace;
use parking_lot::{Mutex, MutexGuard};

type Shared<T> = Arc<Mutex<T>>;

struct State {
    namespace: Namespace<Shared<Inode>>,
    locks: BTreeMap<PathBuf, String>,
    faults: Faults,
    random: SeededRandom,
}

impl State {
    /// Returns the space of the files that have a name. Hard links count once.
    fn used_bytes(&self) -> u64 {
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        for file in self.namespace.cached.files() {
            if seen.insert(Arc::as_ptr(file)) {
                bytes += file.lock().used_bytes();
            }
        }
        bytes
    }

    /// Returns the free space, if the capacity is limited. No inode may be locked.
    fn remaining_bytes(&self) -> Option<u64> {
        Some(self.faults.capacity?.saturating_sub(self.used_bytes()))
    }

    fn check_space(&self, bytes: u64) -> io::Result<()> {
        if bytes > 0 && self.remaining_bytes().is_some_and(|remaining| remaining < bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Returns the prefix of `out` to fill, which is shorter if a short read is injected.
    fn shorten_read<'a>(&self, out: &'a mut [u8]) -> &'a mut [u8] {
        let probability = self.faults.short_read_probability;
        if probability == 0.0 || out.is_empty() || !self.random.next_bool(probability) {
            return out;
        }
        let max_len = 1 + self.random.below(out.len() as u64) as usize;
        out.get_mut(..max_len).unwrap_or_default()
    }
}

/// An in-memory file system with fault injection. Clones share their state.
///
/// A clone keeps working after a crash, which suits a test harness. Give the process under test a
/// handle from [`FaultyDisk::for_process`] instead.
#[derive(Clone)]
pub struct FaultyDisk {
    state: Shared<State>,
    /// The generation of the process that holds this handle; `None` for the harness.
    generation: Option<u64>,
    blocking_hook: Option<IoHook>,
}

impl FaultyDisk {
    /// Creates an empty, healthy disk. `seed` drives all random choices.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        FaultyDisk::from_namespace(Namespace::default(), seed)
    }

    fn from_namespace(namespace: Namespace<Shared<Inode>>, seed: u64) -> Self {
        let faults = Faults::default();
        let random = SeededRandom::new(seed);
        let state = State { namespace, locks: BTreeMap::new(), faults, random };
        FaultyDisk { state: Arc::new(Mutex::new(state)), generation: None, blocking_hook: None }
    }

    /// Returns an independent copy of the contents, with its own seed and no faults.
    #[must_use]
    pub fn deep_copy(&self, seed: u64) -> Self {
        let mut copies: HashMap<*const Mutex<Inode>, Shared<Inode>> = HashMap::new();
        let namespace = self.state.lock().namespace.map(|file| {
            let copy = || Arc::new(Mutex::new(file.lock().clone()));
            copies.entry(Arc::as_ptr(file)).or_insert_with(copy).clone()
        });
        FaultyDisk::from_namespace(namespace, seed)
    }

    /// Replaces the contents with a copy of `image`, and invalidates open files, locks and process
    /// handles.
    pub fn overwrite_with(&self, image: &FaultyDisk) {
        let namespace = std::mem::take(&mut image.deep_copy(0).state.lock().namespace);
        self.state.lock().namespace = namespace;
        self.crash_process();
    }

    /// Returns a handle that stops working at the next crash.
    #[must_use]
    pub fn for_process(&self) -> Self {
        let generation = self.state.lock().faults.generation;
        FaultyDisk { generation: Some(generation), ..self.clone() }
    }

    /// Makes this handle and its files call `hook` before each operation that could block on a real
    /// disk, except within [`allow_inline_io`](super::allow_inline_io).
    #[must_use]
    pub fn with_blocking_hook(self, hook: impl Fn(IoOpKind) + Send + Sync + 'static) -> Self {
        FaultyDisk { blocking_hook: Some(Arc::new(hook)), ..self }
    }

    /// Simulates a power cycle. Invalidates open files, locks and process handles, and clears
    /// scheduled faults. `options` determine which unsynced changes may survive.
    pub fn power_loss(&self, options: PowerLossOptions) {
        let state = &mut *self.state.lock();
        state.namespace.power_loss(options, &state.random);
        // Process hard-linked files only once.
        let mut seen = BTreeSet::new();
        for file in state.namespace.durable.files() {
            if seen.insert(Arc::as_ptr(file)) {
                file.lock().power_loss(options, &state.random);
            }
        }
        state.locks.clear();
        state.faults.next_generation();
        state.faults.clear_scheduled();
    }

    /// Simulates `kill -9`: written data stays, and open handles are invalidated. Scheduled faults
    /// remain, and power is restored if a scheduled power loss had occurred.
    pub fn crash_process(&self) {
        let state = &mut *self.state.lock();
        state.locks.clear();
        state.faults.next_generation();
    }

    /// Flips one bit of a file. Bit 0 is the least significant bit of the first byte.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> io::Result<()> {
        let file = self.state.lock().namespace.cached.file(path)?;
        file.lock().flip_bit(bit)
    }

    /// Counts an I/O operation and determines whether a fault is due.
    fn begin_op(&self, op_kind: IoOpKind) -> io::Result<ActiveOp<'_>> {
        if let Some(hook) = &self.blocking_hook
            && !super::inline_io::IS_ALLOWED.get()
        {
            hook(op_kind);
        }
        let delay_hook = self.state.lock().faults.delay_hook.clone();
        if let Some(delay_hook) = delay_hook {
            delay_hook(op_kind);
        }
        let mut state = self.state.lock();
        let injected = state.faults.begin_op(op_kind, self.generation)?;
        Ok(ActiveOp { state, injected })
    }

    /// Like `begin_op`, for operations that have no effect when they fail.
    fn begin_atomic_op(&self, op_kind: IoOpKind) -> io::Result<MutexGuard<'_, State>> {
        self.begin_op(op_kind)?.fail_if_injected()
    }

    /// Like `begin_atomic_op`, for operations that need a new file descriptor.
    fn begin_opening_op(&self, op_kind: IoOpKind) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.begin_atomic_op(op_kind)?;
        state.faults.take_descriptor()?;
        Ok(state)
    }

    fn open_as(&self, path: &Path, writable: bool) -> io::Result<Arc<dyn File>> {
        let state = self.begin_opening_op(IoOpKind::Lookup)?;
        let inode = state.namespace.cached.file(path)?;
        if writable {
            state.faults.check_writable()?;
        }
        Ok(self.new_file_handle(&state, inode, writable))
    }

    fn new_file_handle(
        &self,
        state: &State,
        inode: Shared<Inode>,
        writable: bool,
    ) -> Arc<dyn File> {
        let mut disk = self.clone();
        disk.generation = Some(state.faults.generation);
        Arc::new(FaultyFile { disk, inode, writable })
    }
}

/// An I/O operation in progress.
struct ActiveOp<'a> {
    state: MutexGuard<'a, State>,
    /// The error to fail the operation with.
    injected: Option<io::ErrorKind>,
}

impl<'a> ActiveOp<'a> {
    fn fail_if_injected(self) -> io::Result<MutexGuard<'a, State>> {
        match self.injected {
            Some(kind) => Err(injected_error(kind)),
            None => Ok(self.state),
        }
    }
}

fn injected_error(kind: io::ErrorKind) -> io::Error {
    io::Error::new(kind, "injected fault")
}

impl Disk for FaultyDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.begin_opening_op(IoOpKind::Namespace)?;
        state.namespace.cached.check_absent(path)?;
        state.faults.check_writable()?;
        state.check_space(1)?;
        let inode = Arc::new(Mutex::new(Inode::default()));
        state.namespace.set(vec![(path.to_path_buf(), Some(Node::File(inode.clone())))]);
        Ok(self.new_file_handle(&state, inode, true))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_as(path, false)
    }

    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_as(path, true)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin_atomic_op(IoOpKind::Namespace)?;
        let inode = state.namespace.cached.file(from)?;
        state.namespace.cached.check_file_target(to)?;
        state.faults.check_writable()?;
        let target_entry = (to.to_path_buf(), Some(Node::File(inode)));
        state.namespace.set(vec![(from.to_path_buf(), None), target_entry]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.begin_atomic_op(IoOpKind::Namespace)?;
        state.namespace.cached.file(path)?;
        state.faults.check_writable()?;
        state.namespace.set(vec![(path.to_path_buf(), None)]);
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.begin_atomic_op(IoOpKind::Lookup)?.namespace.cached.exists(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let state = self.begin_opening_op(IoOpKind::Lookup)?;
        state.namespace.cached.list(dir, |file| file.lock().len())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.begin_atomic_op(IoOpKind::Namespace)?;
        for missing in state.namespace.cached.missing_dirs(dir)? {
            state.faults.check_writable()?;
            state.check_space(1)?;
            state.namespace.set(vec![(missing, Some(Node::Dir))]);
        }
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.begin_opening_op(IoOpKind::Namespace)?;
        state.namespace.cached.check_dir(dir)?;
        state.faults.check_writable()?;
        for path in state.namespace.cached.removal_order(dir) {
            state.namespace.set(vec![(path, None)]);
        }
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin_atomic_op(IoOpKind::Namespace)?;
        let inode = state.namespace.cached.file(from)?;
        state.namespace.cached.check_absent(to)?;
        state.faults.check_writable()?;
        state.namespace.set(vec![(to.to_path_buf(), Some(Node::File(inode)))]);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // A failed sync leaves the changes pending: they may or may not survive.
        let mut state = self.begin_opening_op(IoOpKind::SyncDir)?;
        state.namespace.cached.check_dir(dir)?;
        state.namespace.sync(dir);
        Ok(())
    }

    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        let lock_error = |held_by, source| LockError { path: path.to_path_buf(), held_by, source };
        let io_error = |error| lock_error(None, Some(error));
        let mut state = self.begin_opening_op(IoOpKind::Namespace).map_err(io_error)?;
        if let Some(holder) = state.locks.get(path) {
            return Err(lock_error(Some(holder.clone()), None));
        }
        state.namespace.cached.check_file_target(path).map_err(io_error)?;
        state.faults.check_writable().map_err(io_error)?;
        if !state.namespace.cached.exists(path) {
            let inode = Arc::new(Mutex::new(Inode::default()));
            state.namespace.set(vec![(path.to_path_buf(), Some(Node::File(inode)))]);
        }
        state.locks.insert(path.to_path_buf(), owner.to_owned());
        let generation = state.faults.generation;
        Ok(Box::new(FaultyLock { disk: self.clone(), generation, path: path.to_path_buf() }))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        let state = self.begin_atomic_op(IoOpKind::Lookup)?;
        let free = state.faults.free_bytes.unwrap_or(DEFAULT_FREE_BYTES);
        Ok(state.remaining_bytes().unwrap_or(free))
    }
}

/// Free space reported by a disk that is not full: 1 TiB.
const DEFAULT_FREE_BYTES: u64 = 1 << 40;

struct FaultyLock {
    disk: FaultyDisk,
    generation: u64,
    path: PathBuf,
}

impl DiskLock for FaultyLock {}

impl Drop for FaultyLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.faults.generation == self.generation {
            state.locks.remove(&self.path);
        }
    }
}

struct FaultyFile {
    disk: FaultyDisk,
    inode: Shared<Inode>,
    writable: bool,
}

impl FaultyFile {
    fn begin_write(&self) -> io::Result<ActiveOp<'_>> {
        let active_op = self.disk.begin_op(IoOpKind::Write)?;
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        active_op.state.faults.check_writable()?;
        Ok(active_op)
    }

    /// Writes a random prefix of at most `max_len` bytes, simulating a write that fails midway.
    fn write_partial(&self, state: &State, offset: u64, bytes: &[u8], max_len: u64) {
        let written = state.random.below(max_len.saturating_add(1)) as usize;
        let prefix = bytes.get(..written).unwrap_or(bytes);
        // An invalid range is reported by the caller.
        let _ = self.inode.lock().write_at(offset, prefix);
    }
}

impl File for FaultyFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        let state = self.disk.begin_atomic_op(IoOpKind::Read)?;
        let buffer = state.shorten_read(out);
        self.inode.lock().read_at(offset, buffer)
    }

    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
        let begin = || self.disk.begin_atomic_op(IoOpKind::Read);
        let state = super::allow_inline_io("page cache read", begin)?;
        if state.random.next_bool(state.faults.cache_miss_probability) {
            return Ok(None);
        }
        let buffer = state.shorten_read(out);
        self.inode.lock().read_at(offset, buffer).map(Some)
    }

    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let ActiveOp { state, injected } = self.begin_write()?;
        if let Some(kind) = injected {
            self.write_partial(&state, offset, bytes, bytes.len() as u64);
            return Err(injected_error(kind));
        }
        let end = offset.checked_add(bytes.len() as u64).ok_or(io::ErrorKind::InvalidInput)?;
        let used = self.inode.lock().used_bytes();
        if let Err(error) = state.check_space(end.saturating_sub(used)) {
            self.write_partial(&state, offset, bytes, used.saturating_sub(offset));
            return Err(error);
        }
        self.inode.lock().write_at(offset, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let ActiveOp { state, injected } = self.disk.begin_op(IoOpKind::Sync)?;
        if let Some(kind) = injected {
            self.inode.lock().fail_sync(&state.random);
            return Err(injected_error(kind));
        }
        self.inode.lock().sync();
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let _state = self.disk.begin_atomic_op(IoOpKind::Lookup)?;
        Ok(self.inode.lock().len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _state = self.begin_write()?.fail_if_injected()?;
        self.inode.lock().set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let state = self.begin_write()?.fail_if_injected()?;
        let used = self.inode.lock().used_bytes();
        state.check_space(len.saturating_sub(used))?;
        self.inode.lock().allocate(len)
    }

    fn advise(&self, advice: Advice) {
        if let Some(log) = &mut self.disk.state.lock().faults.advice_log {
            log.push(advice);
        }
    }
}
