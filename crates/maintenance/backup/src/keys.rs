//! The wrapped data keys that a repository or a snapshot carries, so that the master key suffices
//! to restore it.
//!
//! `keys/<data key>.keys` holds all data keys of a cluster, and is named after the newest. Every
//! rotation adds a key, so a node can tell the objects that its own supersedes from newer ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::encryption::{KeyError, KeyId, Keyring, WrappedKey, existing_cipher};
use helenus_platform::random::Random;
use helenus_platform::runtime::block_on;
use helenus_storage::sstable::Header;

use crate::error::{BackupError, Result};
use crate::manifest::FileEntry;
use crate::store::{DirectoryStore, Store};

/// The directory of the key objects in a repository or snapshot.
pub const KEYS: &str = "keys";
const SUFFIX: &str = ".keys";
/// A copy of all key objects of a snapshot, for nodes that can read its files but cannot list them.
const BUNDLE: &str = "keys/bundle";
/// Enough for ten thousand rotations.
const OBJECT_BYTES_MAX: u64 = 1 << 20;
/// The size of the largest SSTable header, rounded up.
const HEADER_BYTES_MAX: u64 = (1 << 20) + 1024;

fn object_key(newest: &WrappedKey) -> String {
    format!("{KEYS}/{}{SUFFIX}", newest.id())
}

fn installed_keys(disk: &dyn Disk) -> Vec<WrappedKey> {
    disk.keyring().map(Keyring::installed).unwrap_or_default()
}

/// Stores the cluster's data keys, if it has any, and deletes their copies under retired master
/// keys. Call it after choosing the encrypted objects that need them, and before committing those.
pub(crate) async fn publish(disk: &dyn Disk, store: &dyn Store) -> Result<()> {
    let keys = installed_keys(disk);
    let Some((newest, older)) = keys.split_last() else { return Ok(()) };
    let existing = store.list(KEYS).await?;
    let key = object_key(newest);
    let bytes: Vec<u8> = keys.iter().flat_map(WrappedKey::encode).collect();
    let is_intact = existing.contains_key(&key)
        && store.get_all(&key, OBJECT_BYTES_MAX).await.is_ok_and(|stored| stored == bytes);
    if !is_intact {
        store.put_all(&key, bytes).await?;
    }
    for superseded in older.iter().map(object_key) {
        if existing.contains_key(&superseded) {
            store.delete(&superseded).await?;
        }
    }
    Ok(())
}

/// Like [`publish`], but only if `store` has keys of this cluster. Returns whether it has.
pub(crate) async fn rewrap(disk: &dyn Disk, store: &dyn Store) -> Result<bool> {
    let existing = store.list(KEYS).await?;
    let has_keys = installed_keys(disk).iter().any(|key| existing.contains_key(&object_key(key)));
    if has_keys {
        publish(disk, store).await?;
    }
    Ok(has_keys)
}

/// The data keys in a repository or snapshot.
#[derive(Default)]
pub(crate) struct StoredKeys {
    imported: BTreeSet<KeyId>,
    /// The keys that no configured master key unwraps, each with the one that does.
    locked: BTreeMap<KeyId, KeyId>,
}

impl StoredKeys {
    /// Adds the keys of one object to `keyring`.
    fn import(&mut self, keyring: &Keyring, bytes: &[u8], location: &str) {
        for encoded in bytes.chunks(WrappedKey::BYTES) {
            match WrappedKey::decode(encoded).map(|wrapped| (keyring.import(&wrapped), wrapped)) {
                Ok((Ok(()), wrapped)) => {
                    self.imported.insert(wrapped.id());
                }
                Ok((Err(KeyError::WrongMasterKey { .. }), wrapped)) => {
                    self.locked.insert(wrapped.id(), wrapped.master());
                }
                _ => tracing::warn!(object = location, "skipping a corrupt data key"),
            }
        }
    }
}

/// Makes the data keys in `store` readable that a configured master key unwraps.
///
/// The others may belong to another cluster. They are reported when a file needs them.
pub(crate) async fn import(disk: &dyn Disk, store: &dyn Store) -> Result<StoredKeys> {
    let mut stored = StoredKeys::default();
    let Some(keyring) = disk.keyring() else { return Ok(stored) };
    for key in store.list(KEYS).await?.keys().filter(|key| key.ends_with(SUFFIX)) {
        let bytes = match store.get_all(key, OBJECT_BYTES_MAX).await {
            // A rotation has just replaced it.
            Err(BackupError::Missing(_)) => continue,
            result => result?,
        };
        stored.import(keyring, &bytes, &store.location(key));
    }
    Ok(stored)
}

/// Writes the bundle of the snapshot in `store`, if it has keys.
pub(crate) async fn write_bundle(store: &dyn Store) -> Result<()> {
    let mut bundle = Vec::new();
    for key in store.list(KEYS).await?.keys().filter(|key| key.ends_with(SUFFIX)) {
        bundle.extend_from_slice(&store.get_all(key, OBJECT_BYTES_MAX).await?);
    }
    if bundle.is_empty() {
        return Ok(());
    }
    store.put_all(BUNDLE, bundle).await
}

/// Like [`import`], for the bundle of the snapshot in the directory `dir` of `store`.
pub(crate) async fn import_bundle(disk: &dyn Disk, store: &dyn Store, dir: &str) -> Result<()> {
    let Some(keyring) = disk.keyring() else { return Ok(()) };
    let key = format!("{dir}/{BUNDLE}");
    match store.get_all(&key, OBJECT_BYTES_MAX).await {
        Ok(bytes) => StoredKeys::default().import(keyring, &bytes, &store.location(&key)),
        Err(BackupError::Missing(_)) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Fails if `start` is the beginning of an SSTable that this node cannot decrypt.
pub(crate) fn check_readable(disk: &dyn Disk, start: &[u8], location: &str) -> Result<()> {
    let encryption = Header::from_file_start(start).and_then(|header| header.encryption);
    match existing_cipher(disk, encryption.as_ref()) {
        Ok(_) => Ok(()),
        Err(error) => Err(BackupError::store("decrypt", location, error)),
    }
}

/// Fails unless `store` itself has the data key of each file. This cluster would not miss them, but
/// its successor would.
pub(crate) async fn check_stored(
    disk: &dyn Disk,
    store: &dyn Store,
    files: Vec<&FileEntry>,
) -> Result<()> {
    if disk.keyring().is_none() {
        return Ok(());
    }
    let stored = import(disk, store).await?;
    for file in files {
        let start = store.get(&file.path, 0..file.bytes.min(HEADER_BYTES_MAX)).await?;
        let encryption = Header::from_file_start(&start).and_then(|header| header.encryption);
        if let Some(encryption) = encryption
            && !stored.imported.contains(&encryption.key)
        {
            if let Some(master) = stored.locked.get(&encryption.key) {
                return Err(BackupError::Rejected(format!(
                    "{} needs the master key {master}: if this cluster has retired that key, run \
                     `helenus encryption rewrap` on the repository; otherwise set it as \
                     encryption.previous_key_file",
                    store.location(&file.path)
                )));
            }
            return Err(BackupError::Rejected(format!(
                "{} lacks the data key {} of {}; a new backup stores it again",
                store.location(KEYS),
                encryption.key,
                file.path
            )));
        }
    }
    Ok(())
}

/// The keys of a snapshot, or of a repository in a directory. All methods block on disk I/O.
pub struct DirectoryKeys(DirectoryStore);

impl DirectoryKeys {
    /// Opens the snapshot or repository `dir`, without accessing it.
    pub fn new(disk: Arc<dyn Disk>, random: Arc<dyn Random>, dir: &Path) -> DirectoryKeys {
        DirectoryKeys(DirectoryStore { disk, random, root: dir.to_owned() })
    }

    /// Stores the data keys of the disk's keyring, if it has any.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn publish(&self) -> Result<()> {
        block_on(publish(&*self.0.disk, &self.0))
    }

    /// Replaces the stored keys, if there are any, with those of the disk's keyring.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn rewrap(&self) -> Result<()> {
        block_on(rewrap(&*self.0.disk, &self.0)).map(drop)
    }

    /// Adds the stored keys to the disk's keyring, if its master keys unwrap them.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn import(&self) -> Result<()> {
        block_on(import(&*self.0.disk, &self.0)).map(drop)
    }
}
