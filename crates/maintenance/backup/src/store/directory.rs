//! A [`Store`] in a directory. An object is written to a temporary file, synced and renamed.

#[cfg(unix)]
mod sharing;
/// New files inherit the permissions of their directory.
#[cfg(not(unix))]
mod sharing {
    use std::path::Path;

    pub(super) fn is_shared(_dir: &Path) -> bool {
        false
    }

    pub(super) fn inherit(_path: &Path) {}

    pub(super) fn explain(error: &std::io::Error, _path: &Path) -> String {
        error.to_string()
    }
}

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use helenus_platform::disk::{Disk, File};
use helenus_platform::random::Random;
use helenus_platform::runtime::BoxFuture;

use super::{Chunks, Store, Visitor};
use crate::error::{BackupError, Result};

/// The size and alignment of the writes that bypass the page cache.
const DIRECT_WRITE_BYTES: usize = 256 << 10;
const TEMPORARY_SUFFIX: &str = ".tmp";

#[cfg(feature = "simulation")]
thread_local! {
    /// A repository that simulations on this thread download from, as from an object store.
    pub static REMOTE_DIRECTORY: std::cell::Cell<Option<&'static str>> =
        const { std::cell::Cell::new(None) };
}

pub(crate) struct DirectoryStore {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) root: PathBuf,
}

impl DirectoryStore {
    /// Creates `dir` and its missing parents durably.
    ///
    /// A directory below the root is synced into its parent even if it exists, because whoever
    /// created it may have failed to. The root's parent need not be accessible.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let Some(parent) = dir.parent() else { return Ok(()) };
        let is_missing = !self.disk.exists(dir)?;
        if is_missing || parent.starts_with(&self.root) {
            self.create_dir(parent)?;
            if is_missing && sharing::is_shared(parent) {
                self.create_shared_dir(dir)?;
            } else if is_missing {
                self.disk.create_dir_all(dir)?;
            }
            self.disk.sync_dir(parent)?;
        }
        Ok(())
    }

    /// Creates `dir` under another name first, so that no other node ever finds it private, not
    /// even after a crash.
    fn create_shared_dir(&self, dir: &Path) -> io::Result<()> {
        let temp_path = self.temporary_path(dir);
        self.disk.create_dir_all(&temp_path)?;
        sharing::inherit(&temp_path);
        let Err(error) = self.disk.rename(&temp_path, dir) else { return Ok(()) };
        self.disk.remove_dir_all(&temp_path)?;
        // Another node may have been faster.
        if self.disk.exists(dir)? { Ok(()) } else { Err(error) }
    }

    fn temporary_path(&self, path: &Path) -> PathBuf {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{:016x}{TEMPORARY_SUFFIX}", self.random.next_u64()));
        name.into()
    }

    fn create_file(&self, dir: &Path, path: &Path) -> io::Result<Arc<dyn File>> {
        let create = || self.create_dir(dir).and_then(|()| self.disk.create(path));
        let file = match create() {
            // Another node that was creating the directory has replaced it while it was empty.
            Err(error) if error.kind() == io::ErrorKind::NotFound => create()?,
            result => result?,
        };
        sharing::inherit(path);
        Ok(file)
    }

    async fn write(&self, path: &Path, temp_path: &Path, mut chunks: Chunks<'_>) -> Result<()> {
        let dir = path.parent().unwrap_or(&self.root);
        let failed =
            |error| BackupError::store("write", path.display(), sharing::explain(&error, dir));
        let file = self.create_file(dir, temp_path).map_err(failed)?;
        let mut offset = 0;
        while let Some(chunk) = chunks.next().await.transpose()? {
            write_uncached(&*file, offset, &chunk).map_err(failed)?;
            offset += chunk.len() as u64;
        }
        file.sync_data().map_err(failed)?;
        self.disk.rename(temp_path, path).and_then(|()| self.disk.sync_dir(dir)).map_err(failed)
    }

    fn read_error(&self, key: &str, error: &io::Error) -> BackupError {
        match error.kind() {
            io::ErrorKind::NotFound => BackupError::Missing(self.location(key)),
            _ => {
                let cause = sharing::explain(error, &self.root.join(key));
                BackupError::store("read", self.location(key), cause)
            }
        }
    }
}

/// Objects are rarely read, so caching them would only cost CPU and evict the node's own data.
fn write_uncached(file: &dyn File, mut offset: u64, bytes: &[u8]) -> io::Result<()> {
    for part in bytes.chunks(DIRECT_WRITE_BYTES) {
        let end = offset + part.len() as u64;
        if part.len() == DIRECT_WRITE_BYTES && end.is_multiple_of(DIRECT_WRITE_BYTES as u64) {
            file.write_direct(offset, part, end)?;
        } else {
            file.write_all_at(offset, part)?;
        }
        offset = end;
    }
    Ok(())
}

impl Store for DirectoryStore {
    fn put<'a>(&'a self, key: &'a str, _: u64, chunks: Chunks<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.root.join(key);
            let temp_path = self.temporary_path(&path);
            let result = self.write(&path, &temp_path, chunks).await;
            if result.is_err() {
                // If this fails too, the next prune removes a partial SSTable.
                drop(self.disk.remove(&temp_path));
            }
            result
        })
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let file = self.disk.open(&self.root.join(key));
            let read = file.and_then(|file| file.read_exact_at(range.start, &mut bytes));
            read.map(|()| bytes.into()).map_err(|error| self.read_error(key, &error))
        })
    }

    fn size<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let size = self.disk.open(&self.root.join(key)).and_then(|file| file.len());
            size.map_err(|error| self.read_error(key, &error))
        })
    }

    fn scan<'a>(&'a self, dir: &'a str, visit: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut dirs = vec![dir.to_owned()];
            while let Some(dir) = dirs.pop() {
                let entries = match self.disk.list(&self.root.join(&dir)) {
                    Ok(entries) => entries,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => {
                        let cause = sharing::explain(&error, &self.root.join(&dir));
                        return Err(BackupError::store("list", self.location(&dir), cause));
                    }
                };
                for entry in entries {
                    let key = format!("{dir}/{}", entry.name);
                    if !entry.is_dir {
                        visit(key, entry.len);
                    } else if !key.ends_with(TEMPORARY_SUFFIX) {
                        dirs.push(key);
                    }
                }
            }
            Ok(())
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.root.join(key);
            let dir = path.parent().unwrap_or(&self.root);
            match self.disk.remove(&path).and_then(|()| self.disk.sync_dir(dir)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(BackupError::store("delete", path.display(), sharing::explain(&error, dir)))
                }
                _ => Ok(()),
            }
        })
    }

    fn location(&self, key: &str) -> String {
        self.root.join(key).display().to_string()
    }

    fn local_path(&self, key: &str) -> Option<PathBuf> {
        #[cfg(feature = "simulation")]
        if REMOTE_DIRECTORY.get().is_some_and(|dir| self.root == Path::new(dir)) {
            return None;
        }
        Some(self.root.join(key))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use helenus_platform::disk::{FaultyDisk, PowerLossOptions};
    use helenus_platform::random::SeededRandom;

    use super::*;

    #[test]
    fn object_is_durable_in_a_directory_whose_first_sync_failed() {
        let disk = Arc::new(FaultyDisk::new(1));
        let random = Arc::new(SeededRandom::new(1));
        let store: Box<dyn Store> =
            Box::new(DirectoryStore { disk: disk.clone(), random, root: "/r".into() });
        let put = |key: &str| store.put_all(key, vec![1]).now_or_never().unwrap();
        put("first").unwrap();
        disk.set_descriptors_exhausted(true);
        put("a/b/object").unwrap_err();
        disk.set_descriptors_exhausted(false);
        assert!(disk.exists(Path::new("/r/a")).unwrap());
        put("a/b/object").unwrap();
        disk.power_loss(PowerLossOptions::default());
        assert!(disk.exists(Path::new("/r/a/b/object")).unwrap());
    }
}
