//! The operating system's file system.
//!
//! The standard library's syncs flush the drive's cache on every system: they are fdatasync on
//! Linux, `F_FULLFSYNC` on macOS, where fsync does not, and `FlushFileBuffers` on Windows.
//!
//! On Linux, `try_read_at` is `preadv2(RWF_NOWAIT)`, which reads only from the page cache. On other
//! systems, and on file systems without that flag, it always returns `None`, so the caller reads the
//! block on a thread that may block.
#![expect(clippy::disallowed_methods, reason = "this module implements the Disk trait")]

mod direct;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{self, OpenOptions, TryLockError};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::{Advice, Disk, DiskLock, Entry, File, LockError, pad};
use crate::open_files::CountedDescriptor;
use direct::DirectWriter;
use system::FileExt as _;
#[cfg(unix)]
use unix as system;
#[cfg(windows)]
use windows as system;

/// Maximum number of bytes read from a lock file to identify its holder.
const LOCK_OWNER_BYTES_MAX: u64 = 256;

/// A [`Disk`] backed by the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Creates a handle to the file system.
    #[must_use]
    pub fn new() -> Self {
        RealDisk
    }
}

fn wrap_file(file: io::Result<fs::File>) -> io::Result<Arc<dyn File>> {
    Ok(Arc::new(RealFile {
        file: file?,
        direct: OnceLock::new(),
        _count: CountedDescriptor::new(),
    }))
}

fn check_regular(metadata: &fs::Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        return Err(io::Error::other(
            "it is a symbolic link; replace it with a copy or a hard link",
        ));
    }
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(())
}

fn entry_name(dir: &Path, entry: &fs::DirEntry) -> io::Result<String> {
    entry.file_name().into_string().map_err(|name| {
        let message = format!("a file name in {} is not UTF-8: {name:?}", dir.display());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// Returns `None` if the holder has not written its name yet, or has written non-text.
fn lock_holder(path: &Path) -> Option<String> {
    let bytes = RealDisk.read_file(path, LOCK_OWNER_BYTES_MAX).ok()?;
    let holder = str::from_utf8(&bytes).ok()?.trim();
    (!holder.is_empty()).then(|| holder.to_owned())
}

impl Disk for RealDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        wrap_file(system::private_file().create_new(true).open(path))
    }

    fn make_private(&self, path: &Path) -> io::Result<()> {
        system::make_private(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        wrap_file(fs::File::open(path))
    }

    fn open_regular(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        check_regular(&fs::symlink_metadata(path)?)?;
        // The entry may have been replaced since.
        let file = system::open_entry(path)?;
        check_regular(&file.metadata()?)?;
        wrap_file(Ok(file))
    }

    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        wrap_file(OpenOptions::new().read(true).write(true).open(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = match system::entry_metadata(&entry) {
                Ok(metadata) => metadata,
                // The entry was removed after the directory was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let name = entry_name(dir, &entry)?;
            let is_dir = metadata.is_dir();
            entries.push(Entry { name, len: if is_dir { 0 } else { metadata.len() }, is_dir });
        }
        entries.sort_unstable();
        Ok(entries)
    }

    fn list_names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(dir)?.map(|entry| entry_name(dir, &entry?));
        let mut names = names.collect::<io::Result<Vec<String>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        system::create_dir_all(dir)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        system::open_dir(dir)?.sync_all()
    }

    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        let lock_error = |held_by, source| LockError { path: path.to_path_buf(), held_by, source };
        let file = match system::open_locked(path) {
            Ok(file) => file,
            Err(TryLockError::WouldBlock) => return Err(lock_error(lock_holder(path), None)),
            Err(TryLockError::Error(error)) => return Err(lock_error(None, Some(error))),
        };
        let mut previous_text = Vec::new();
        let result = (&file).take(LOCK_OWNER_BYTES_MAX).read_to_end(&mut previous_text);
        result.map_err(|error| lock_error(None, Some(error)))?;
        let lock = RealLock { file, previous_text };
        lock.set_text(format!("{owner} (pid {})\n", std::process::id()).as_bytes());
        Ok(Box::new(lock))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        system::free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        system::total_bytes(path)
    }
}

/// Held until it is dropped. The kernel releases it when the process dies.
struct RealLock {
    file: fs::File,
    /// Restored on release, so that a process that gives up leaves the file as it was.
    previous_text: Vec<u8>,
}

impl RealLock {
    /// Ignores failures, such as a full disk, because the text only serves error messages.
    fn set_text(&self, text: &[u8]) {
        // Truncating first would give up the file's block, which a full disk may not return.
        if self.file.write_all_at(text, 0).is_ok() {
            let _ = self.file.set_len(text.len() as u64);
        }
    }
}

impl Drop for RealLock {
    fn drop(&mut self) {
        self.set_text(&self.previous_text);
        // Closing is not enough: a child process shares the descriptor from its fork to its exec.
        #[cfg(unix)]
        let _ = self.file.unlock();
    }
}

impl DiskLock for RealLock {}

struct RealFile {
    file: fs::File,
    /// Set by the first direct write. It holds `None` if the file system does not support those.
    direct: OnceLock<Mutex<Option<DirectWriter>>>,
    _count: CountedDescriptor,
}

impl RealFile {
    fn before_cached_write(&self) {
        if let Some(direct) = self.direct.get()
            && let Some(writer) = &mut *direct.lock()
        {
            writer.forget_last_page();
        }
    }
}

impl File for RealFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        crate::cpu_shares::wait_for_disk(|| self.file.read_at(out, offset))
    }

    fn read_exact_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        crate::cpu_shares::wait_for_disk(|| self.file.read_exact_at(out, offset))
    }

    #[cfg(target_os = "linux")]
    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<Option<usize>> {
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        let mut buffers = [io::IoSliceMut::new(out)];
        match preadv2(&self.file, &mut buffers, offset, ReadWriteFlags::NOWAIT) {
            Ok(n) => Ok(Some(n)),
            // AGAIN: not cached. OPNOTSUPP, NOSYS, INVAL: the flag or system call is unsupported.
            Err(Errno::AGAIN | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn try_read_at(&self, _offset: u64, _out: &mut [u8]) -> io::Result<Option<usize>> {
        Ok(None)
    }

    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.before_cached_write();
        self.file.write_all_at(bytes, offset)
    }

    fn write_direct(&self, offset: u64, bytes: &[u8], padded_end: u64) -> io::Result<()> {
        let mut direct = self.direct.get_or_init(|| DirectWriter::open(&self.file).into()).lock();
        if let Some(writer) = &mut *direct
            && DirectWriter::supports(padded_end - offset, padded_end)
        {
            match writer.write(&self.file, offset, bytes, padded_end) {
                // The file system needs a larger alignment.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    direct::log_unsupported(&error);
                    *direct = None;
                }
                result => return result,
            }
        }
        drop(direct);
        self.write_all_at(offset, &pad(bytes, padded_end - offset))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.before_cached_write();
        self.file.set_len(len)
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;
        if len == 0 {
            return Ok(());
        }
        match fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // The file system cannot preallocate, so just extend the file.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => grow(&self.file, len),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(target_os = "macos")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;
        // This is `F_PREALLOCATE`, which would add `len` bytes to those that the file already has.
        if len == 0 || !self.is_empty()? {
            return grow(&self.file, len);
        }
        match fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Err(Errno::NOTSUP | Errno::INVAL) => grow(&self.file, len),
            result => Ok(result?),
        }
    }

    /// NTFS allocates the space when a file is extended.
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    fn allocate(&self, len: u64) -> io::Result<()> {
        grow(&self.file, len)
    }

    #[cfg(target_os = "linux")]
    fn advise(&self, advice: Advice) {
        use rustix::fs::{Advice as SystemAdvice, fadvise};
        /// Linux shortens a larger request to the device's readahead, which may be this small.
        const READAHEAD_BYTES: u64 = 128 << 10;
        const PAGE_BYTES: u64 = 4 << 10;

        // Only a hint, so failures are ignored. A length of zero stands for the whole file.
        let advise = |offset, len, advice| {
            _ = fadvise(&self.file, offset, std::num::NonZeroU64::new(len), advice);
        };
        match advice {
            Advice::Random => advise(0, 0, SystemAdvice::Random),
            Advice::WillNeed(range) => {
                for offset in range.clone().step_by(READAHEAD_BYTES as usize) {
                    advise(offset, READAHEAD_BYTES.min(range.end - offset), SystemAdvice::WillNeed);
                }
            }
            Advice::DontNeed(range) if range.is_empty() => {}
            Advice::DontNeed(range) => {
                let start = range.start - range.start % PAGE_BYTES;
                let len = (range.end - start).next_multiple_of(PAGE_BYTES);
                advise(start, len, SystemAdvice::DontNeed);
            }
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn advise(&self, _advice: Advice) {}
}

fn grow(file: &fs::File, len: u64) -> io::Result<()> {
    if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn lock_is_released_while_a_child_process_shares_its_descriptor() {
        let path = std::env::temp_dir().join(format!("helenus-shared-lock-{}", std::process::id()));
        let file = system::open_locked(&path).unwrap();
        let _inherited = file.try_clone().unwrap();
        drop(RealLock { file, previous_text: Vec::new() });
        let second = system::open_locked(&path);
        fs::remove_file(&path).unwrap();
        second.unwrap();
    }
}
