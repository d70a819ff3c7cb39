//! A file system that several machines mount, like NFS.

use std::io;
use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::{Disk, DiskLock, Entry, File, LockError};

/// Directs the paths below `/shared` to another disk.
pub(super) struct MountedDisk {
    pub(super) local: Arc<dyn Disk>,
    pub(super) shared: Arc<dyn Disk>,
}

impl MountedDisk {
    fn at(&self, path: &Path) -> &dyn Disk {
        if path.starts_with("/shared") { &*self.shared } else { &*self.local }
    }
}

impl Disk for MountedDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.at(path).create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.at(path).open(path)
    }

    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.at(path).open_write(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.at(from).rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.at(path).remove(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.at(path).exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.at(dir).list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.at(dir).create_dir_all(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.at(dir).remove_dir_all(dir)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.at(from).hard_link(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.at(dir).sync_dir(dir)
    }

    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        self.at(path).lock(path, owner)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.at(path).free_bytes(path)
    }
}
