//! A fast in-memory file system without faults or durability.
//!
//! It returns the same errors as a real one where callers depend on them: a missing parent
//! directory, an existing name, or a write to a read-only handle.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};

use super::tree::{Node, Tree};
use super::{Advice, Disk, DiskLock, Entry, File, LockError};

type SharedContent = Arc<RwLock<Content>>;

/// A file's contents. Bytes between the end of `written` and `len` are implicit zeros, so
/// preallocation uses no memory.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    written: Vec<u8>,
    len: usize,
}

impl Content {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn read_at(&self, offset: usize, out: &mut [u8]) -> usize {
        let n = self.len.saturating_sub(offset).min(out.len());
        let out = out.get_mut(..n).unwrap_or_default();
        let written = self.written.get(offset..).unwrap_or_default();
        let written = written.get(..n).unwrap_or(written);
        let (from_written, zeros) = out.split_at_mut(written.len());
        from_written.copy_from_slice(written);
        zeros.fill(0);
        n
    }

    pub(super) fn write_at(&mut self, start: usize, bytes: &[u8]) {
        let end = start.saturating_add(bytes.len());
        if self.written.len() < end {
            self.written.resize(end, 0);
        }
        self.written[start..end].copy_from_slice(bytes);
        self.len = self.len.max(end);
    }

    pub(super) fn set_len(&mut self, len: usize) {
        self.written.truncate(len);
        self.len = len;
    }
}

#[derive(Default)]
struct Namespace {
    tree: Tree<SharedContent>,
    locks: BTreeMap<PathBuf, String>,
}

/// An in-memory file system. Clones share their state.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    namespace: Arc<Mutex<Namespace>>,
}

impl MemoryDisk {
    /// Creates an empty file system, in which only `/` and the empty path exist as directories.
    #[must_use]
    pub fn new() -> Self {
        MemoryDisk::default()
    }

    fn open_as(&self, path: &Path, writable: bool) -> io::Result<Arc<dyn File>> {
        let bytes = self.namespace.lock().tree.file(path)?;
        Ok(Arc::new(MemoryFile { content: bytes, writable }))
    }
}

impl Disk for MemoryDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let tree = &mut self.namespace.lock().tree;
        tree.check_absent(path)?;
        let bytes = SharedContent::default();
        tree.set(path, Some(Node::File(bytes.clone())));
        Ok(Arc::new(MemoryFile { content: bytes, writable: true }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_as(path, false)
    }

    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open_as(path, true)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let tree = &mut self.namespace.lock().tree;
        let bytes = tree.file(from)?;
        tree.check_file_target(to)?;
        tree.set(from, None);
        tree.set(to, Some(Node::File(bytes)));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let tree = &mut self.namespace.lock().tree;
        tree.file(path)?;
        tree.set(path, None);
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.namespace.lock().tree.exists(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.namespace.lock().tree.list(dir, |bytes| bytes.read().len() as u64)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let tree = &mut self.namespace.lock().tree;
        for missing in tree.missing_dirs(dir)? {
            tree.set(&missing, Some(Node::Dir));
        }
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let tree = &mut self.namespace.lock().tree;
        tree.check_dir(dir)?;
        for path in tree.removal_order(dir) {
            tree.set(&path, None);
        }
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let tree = &mut self.namespace.lock().tree;
        let bytes = tree.file(from)?;
        tree.check_absent(to)?;
        tree.set(to, Some(Node::File(bytes)));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.namespace.lock().tree.check_dir(dir)
    }

    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        let lock_error = |held_by, source| LockError { path: path.to_path_buf(), held_by, source };
        let mut namespace = self.namespace.lock();
        if let Some(holder) = namespace.locks.get(path) {
            return Err(lock_error(Some(holder.clone()), None));
        }
        namespace.tree.check_file_target(path).map_err(|error| lock_error(None, Some(error)))?;
        if !namespace.tree.exists(path) {
            namespace.tree.set(path, Some(Node::File(SharedContent::default())));
        }
        namespace.locks.insert(path.to_path_buf(), owner.to_owned());
        Ok(Box::new(MemoryLock { disk: self.clone(), path: path.to_path_buf() }))
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.disk.namespace.lock().locks.remove(&self.path);
    }
}

struct MemoryFile {
    content: SharedContent,
    writable: bool,
}

impl MemoryFile {
    fn modify(&self, modify: impl FnOnce(&mut Content)) -> io::Result<()> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        modify(&mut self.content.write());
        Ok(())
    }
}

pub(super) fn to_index(n: u64) -> io::Result<usize> {
    usize::try_from(n).map_err(|_| io::ErrorKind::InvalidInput.into())
}

impl File for MemoryFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        Ok(self.content.read().read_at(to_index(offset)?, out))
    }

    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
        self.read_at(offset, out).map(Some)
    }

    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let start = to_index(offset)?;
        start.checked_add(bytes.len()).ok_or(io::ErrorKind::InvalidInput)?;
        self.modify(|content| content.write_at(start, bytes))
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content.read().len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let len = to_index(len)?;
        self.modify(|content| content.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let len = to_index(len)?;
        self.modify(|content| content.len = content.len.max(len))
    }

    fn advise(&self, _advice: Advice) {}
}
