//! What a node keeps of a restore until it has succeeded, so that a repetition continues there.
//!
//! The nodes divide the objects of an object store among them. Each downloads its share once, while
//! it verifies it, and the others then read from that *holder*.
//!
//! ```text
//! restore/objects/<key>                      an object, or its beginning
//! restore/progress/<key>/verified            the restore has passed its checks on this node
//! restore/progress/<key>/loading             it has begun to load; the text is the flags that
//!                                            select its source
//! restore/progress/<key>/<source>-<target>   this node has loaded a table
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_lock::MutexGuard;
use helenus_config::units::{DAY, HOUR};
use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, File};
use parking_lot::Mutex;

use crate::config::RESTORE_DIR;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::store::{self, Store};

const OBJECTS: &str = "objects";
const PROGRESS: &str = "progress";
const VERIFIED: &str = "verified";
const LOADING: &str = "loading";
const MARK_BYTES_MAX: u64 = 1024;
/// The time after which a restore that has not been repeated is forgotten.
const RETENTION: Duration = DAY;

/// Returns the directory with the objects that a node holds.
pub(crate) fn objects_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(RESTORE_DIR).join(OBJECTS)
}

/// The `restore` directory of this node. The methods block on disk I/O.
pub(crate) struct Downloads {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    root: PathBuf,
    files: Box<dyn Store>,
    /// Held while objects are written, moved or deleted.
    objects_lock: Arc<async_lock::Mutex<()>>,
    /// The monotonic time of the last use, or `None` if the directory has been removed since.
    used_at: Mutex<Option<Duration>>,
}

impl Downloads {
    pub(crate) fn new(context: &BackupContext) -> Downloads {
        let root = context.data_dir.join(RESTORE_DIR);
        Downloads {
            disk: context.disk.clone(),
            clock: context.clock.clone(),
            files: store::directory(context, &root),
            root,
            objects_lock: Arc::default(),
            used_at: Mutex::new(Some(context.clock.monotonic())),
        }
    }

    /// Postpones the removal of the directory.
    pub(crate) fn touch(&self) {
        *self.used_at.lock() = Some(self.clock.monotonic());
    }

    /// Removes the directory whenever no restore has used it for a day. Never completes, and does
    /// not block.
    pub(crate) async fn expire(&self, context: &BackupContext) {
        loop {
            context.tasks.runtime().sleep(HOUR).await;
            let Some(guard) = self.objects_lock.try_lock_arc() else { continue };
            let is_expired =
                |used_at: &mut Duration| self.clock.monotonic() >= *used_at + RETENTION;
            if self.used_at.lock().take_if(is_expired).is_none() {
                continue;
            }
            let disk = self.disk.clone();
            let root = self.root.clone();
            context.spawn_worker(Box::pin(async move {
                if let Err(error) = remove_dir(&*disk, &root) {
                    tracing::warn!(%error, "cannot remove the downloads of an abandoned restore");
                }
                drop(guard);
            }));
        }
    }

    /// Returns the objects for writing, once no other restore is downloading. Deletes all but those
    /// with the `wanted` keys. Another restore that misses one reads it from the repository.
    pub(crate) async fn hold(&self, wanted: &BTreeSet<&str>) -> Result<HeldObjects<'_>> {
        let guard = self.objects_lock.lock().await;
        self.touch();
        for path in self.files.list(OBJECTS).await?.keys() {
            let key = path.strip_prefix(OBJECTS).and_then(|rest| rest.strip_prefix('/'));
            if !key.is_some_and(|key| wanted.contains(key)) {
                self.files.delete(path).await?;
            }
        }
        Ok(HeldObjects { downloads: self, _guard: guard })
    }

    /// Returns the objects for moving or deleting, unless another restore is downloading.
    pub(crate) fn try_hold(&self) -> Option<HeldObjects<'_>> {
        Some(HeldObjects { downloads: self, _guard: self.objects_lock.try_lock()? })
    }

    pub(crate) fn path(&self, key: &str) -> PathBuf {
        self.root.join(OBJECTS).join(key)
    }

    /// Returns the size of the part of an object that has been downloaded.
    pub(crate) fn held_bytes(&self, key: &str) -> u64 {
        self.disk.open(&self.path(key)).and_then(|file| file.len()).unwrap_or(0)
    }

    /// Returns the size of all objects, including those that the next restore deletes.
    pub(crate) async fn total_bytes(&self) -> Result<u64> {
        Ok(self.files.list(OBJECTS).await?.values().sum())
    }

    /// Records that a restore has passed its checks.
    pub(crate) async fn mark_verified(&self, restore: u32) -> Result<()> {
        self.touch();
        self.files.put_all(&format!("{PROGRESS}/{restore:08x}/{VERIFIED}"), Vec::new()).await
    }

    /// Records that a restore has begun to load, and the `flags` that select its source.
    pub(crate) async fn mark_loading(&self, restore: u32, flags: String) -> Result<()> {
        self.touch();
        let key = format!("{PROGRESS}/{restore:08x}/{LOADING}");
        self.files.put_all(&key, flags.into_bytes()).await
    }

    /// Returns the `flags` of the restores that have begun to load here, and not finished.
    pub(crate) async fn unfinished(&self) -> Result<BTreeSet<String>> {
        let mut restores = BTreeSet::new();
        for key in self.files.list(PROGRESS).await?.keys() {
            // The restore may have finished since the listing.
            if key.ends_with(LOADING)
                && let Ok(flags) = self.files.get_all(key, MARK_BYTES_MAX).await
            {
                restores.insert(String::from_utf8_lossy(&flags).into_owned());
            }
        }
        Ok(restores)
    }

    /// Returns whether an earlier run of the restore has passed its checks here, and not finished.
    pub(crate) async fn is_unfinished(&self, restore: u32) -> bool {
        self.files.size(&format!("{PROGRESS}/{restore:08x}/{VERIFIED}")).await.is_ok()
    }

    /// Records that a source's table has been loaded into a target, which `version` describes.
    pub(crate) async fn mark_loaded(
        &self,
        restore: u32,
        tables: (u32, u32),
        version: String,
    ) -> Result<()> {
        self.touch();
        self.files.put_all(&loaded_key(restore, tables), version.into_bytes()).await
    }

    /// Returns the `version` that was passed to [`Downloads::mark_loaded`], if any.
    pub(crate) async fn loaded_version(&self, restore: u32, tables: (u32, u32)) -> Option<String> {
        let bytes = self.files.get_all(&loaded_key(restore, tables), MARK_BYTES_MAX).await.ok()?;
        String::from_utf8(bytes.into()).ok()
    }

    /// Forgets a restore that has succeeded, and deletes the objects unless another is downloading.
    pub(crate) async fn finish(&self, restore: u32) -> Result<()> {
        let progress = self.root.join(PROGRESS);
        remove_dir(&*self.disk, &progress.join(format!("{restore:08x}")))?;
        let Some(_held) = self.try_hold() else { return Ok(()) };
        let has_others = !self.files.list(PROGRESS).await?.is_empty();
        remove_dir(
            &*self.disk,
            &if has_others { self.root.join(OBJECTS) } else { self.root.clone() },
        )
    }
}

fn loaded_key(restore: u32, (source, target): (u32, u32)) -> String {
    format!("{PROGRESS}/{restore:08x}/{source}-{target}")
}

/// Removes a directory durably, if it exists.
fn remove_dir(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let removed =
        disk.remove_dir_all(dir).and_then(|()| disk.sync_dir(dir.parent().unwrap_or(dir)));
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BackupError::store("delete", dir.display(), error))
        }
        _ => Ok(()),
    }
}

/// Exclusive access to the objects that this node holds.
pub(crate) struct HeldObjects<'a> {
    pub(crate) downloads: &'a Downloads,
    _guard: MutexGuard<'a, ()>,
}

impl HeldObjects<'_> {
    /// Opens an object, creating it if necessary, and cuts it to `bytes`.
    pub(crate) fn open(&self, key: &str, bytes: u64) -> io::Result<Arc<dyn File>> {
        self.downloads.touch();
        let disk = &self.downloads.disk;
        let path = self.downloads.path(key);
        if !disk.exists(&path)? {
            disk.create_dir_all(path.parent().unwrap_or(&path))?;
            return disk.create(&path);
        }
        let file = disk.open_write(&path)?;
        file.set_len(bytes)?;
        Ok(file)
    }

    pub(crate) async fn discard(&self, key: &str) -> Result<()> {
        self.downloads.files.delete(&format!("{OBJECTS}/{key}")).await
    }
}
