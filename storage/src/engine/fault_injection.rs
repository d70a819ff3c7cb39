//! Injected faults that prove the test harness detects bugs; see `InjectedFault`. All hooks are
//! no-ops without the `fault-injection` feature.

use std::sync::Arc;

use helenus_platform::disk::Disk;

use super::EngineInner;
use crate::error::Result;
use crate::model::{LogPosition, TableId};
use crate::options::Options;

#[cfg(not(any(test, feature = "fault-injection")))]
mod disabled {
    use super::*;

    impl EngineInner {
        #[inline]
        pub(crate) fn recycle_too_early(&self, _: TableId, _: LogPosition) -> Result<()> {
            Ok(())
        }

        #[inline]
        pub(crate) fn skips_overlap_check(&self) -> bool {
            false
        }
    }

    pub(crate) fn log_disk(_: &Options, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        disk
    }
}

#[cfg(not(any(test, feature = "fault-injection")))]
pub(super) use disabled::log_disk;

#[cfg(any(test, feature = "fault-injection"))]
pub(super) use enabled::log_disk;

#[cfg(any(test, feature = "fault-injection"))]
mod enabled {
    use std::io;
    use std::path::Path;

    use helenus_platform::disk::{DiskLock, Entry, File, LockError};

    use super::*;
    use crate::options::InjectedFault;

    impl EngineInner {
        /// Recycles the log as if the flush of `table` up to `end` were already in the manifest.
        pub(crate) fn recycle_too_early(&self, table: TableId, end: LogPosition) -> Result<()> {
            if self.options.injected_fault != Some(InjectedFault::RecycleTooEarly) {
                return Ok(());
            }
            let state = self.manifest.state();
            let covers = |record_table, start, record_end| {
                record_table == table && record_end <= end
                    || state.covers(record_table, start, record_end)
            };
            self.log.recycle(&covers, &|gaps| self.commit_gaps(gaps)).map(|_| ())
        }

        /// Returns whether to purge tombstones without checking for shadowed data.
        pub(crate) fn skips_overlap_check(&self) -> bool {
            self.options.injected_fault == Some(InjectedFault::PurgeTooEarly)
        }
    }

    /// Returns the disk to use for the commit log.
    pub(crate) fn log_disk(options: &Options, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        match options.injected_fault {
            Some(InjectedFault::SkipLogSync) => Arc::new(NoSyncDisk(disk)),
            _ => disk,
        }
    }

    /// A disk whose files report successful syncs without syncing.
    struct NoSyncDisk(Arc<dyn Disk>);

    struct NoSyncFile(Arc<dyn File>);

    fn without_sync(file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(NoSyncFile(file))
    }

    impl Disk for NoSyncDisk {
        fn keyring(&self) -> Option<&helenus_platform::encryption::Keyring> {
            self.0.keyring()
        }
        fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
            self.0.create(path).map(without_sync)
        }
        fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
            self.0.open(path).map(without_sync)
        }
        fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
            self.0.open_write(path).map(without_sync)
        }
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.0.rename(from, to)
        }
        fn remove(&self, path: &Path) -> io::Result<()> {
            self.0.remove(path)
        }
        fn exists(&self, path: &Path) -> io::Result<bool> {
            self.0.exists(path)
        }
        fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
            self.0.list(dir)
        }
        fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
            self.0.create_dir_all(dir)
        }
        fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
            self.0.remove_dir_all(dir)
        }
        fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.0.hard_link(from, to)
        }
        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            self.0.sync_dir(dir)
        }
        fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
            self.0.lock(path, owner)
        }
        fn free_bytes(&self, path: &Path) -> io::Result<u64> {
            self.0.free_bytes(path)
        }
    }

    impl File for NoSyncFile {
        fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
            self.0.read_at(offset, out)
        }
        fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
            self.0.try_read_at(offset, out)
        }
        fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            self.0.write_all_at(offset, bytes)
        }
        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }
        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }
        fn set_len(&self, len: u64) -> io::Result<()> {
            self.0.set_len(len)
        }
        fn allocate(&self, len: u64) -> io::Result<()> {
            self.0.allocate(len)
        }
        fn drop_cache(&self, offset: u64, len: u64) {
            self.0.drop_cache(offset, len);
        }
    }
}
