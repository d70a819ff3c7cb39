//! The persistent identity of a data directory: host id, cluster id, tokens and generations.
//!
//! # File `IDENTITY`
//!
//! Replaced atomically, by rename after sync. Integers are little endian.
//!
//! ```text
//! "HMID" | u16 format version (5) | identity | u32 CRC-32 of all preceding bytes
//! ```
//!
//! The [`Identity`] uses [`helenus_platform::encoding`]. A node reads this file first, so an obsolete
//! version here rejects the whole directory before any data is modified.
//!
//! # The metadata epoch
//!
//! A schema change is first committed to the metadata log, then its epoch is recorded here, and
//! then the engine applies it. A metadata log that ends before this epoch is therefore truncated
//! and is rejected, and a table that is in the engine but not in the log was dropped.
#![deny(clippy::indexing_slicing)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::crc32;
use helenus_platform::codec::{Put, Reader};
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use helenus_platform::random::Random;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::feature_level::RequiredLevel;
use crate::ring::TOKENS_MAX;

const MAGIC: &[u8; 4] = b"HMID";
const FORMAT_VERSION: u16 = 5;
const FILE_NAME: &str = "IDENTITY";
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The persistent identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Identity {
    /// The cluster that this node initialized or joined.
    #[n(0)]
    pub cluster_id: ClusterId,
    /// The node's permanent host id.
    #[n(1)]
    pub host_id: HostId,
    /// Distinguishes this node's counter shards across an unclean shutdown or a restore from an
    /// older copy of the data directory.
    #[n(2)]
    pub counter_generation: u32,
    /// Upper bound on every timestamp that this node has issued, in microseconds.
    #[n(3)]
    pub timestamp_ceiling: i64,
    /// Upper bound on the epoch of the schema changes that the engine has applied.
    #[n(4)]
    pub metadata_epoch: u64,
    /// The node's most recent gossip generation. The next one is higher.
    #[n(5)]
    pub gossip_generation: u64,
    /// The latest generation that peers may have observed. If peers report a higher generation, the
    /// node has since been started from another copy of this data directory.
    #[n(6)]
    pub announced_generation: u64,
    /// Whether the last shutdown was clean.
    #[n(7)]
    pub stopped_cleanly: bool,
    /// The node's initial tokens. Its member record has the current ones.
    #[cbor(n(8), decode_with = "encoding::bounded::<TOKENS_MAX, _>")]
    pub tokens: Vec<i64>,
    /// The feature level of the other files. It is stored before any of them uses that level.
    #[cbor(n(9), default)]
    pub required_level: RequiredLevel,
}

/// An error reading or writing the identity file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O operation failed.
    #[error("identity file: {operation} {path}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is corrupt.
    #[error("{path} is corrupt: {reason}")]
    Corrupt {
        /// The file's path.
        path: PathBuf,
        /// Description of the corruption.
        reason: &'static str,
    },
    /// The data directory has a format that this build no longer reads.
    #[error(
        "data directory {dir} has format version {version}, but this build reads \
         {FORMAT_VERSION}: serve it with the build that wrote it and run `helenus backup URL`, \
         then start this build on another directory and run `helenus restore URL` (with --roles \
         to keep the roles)"
    )]
    ObsoleteVersion {
        /// The data directory.
        dir: PathBuf,
        /// The identity file's format version.
        version: u16,
    },
    /// The file was written by a newer release.
    #[error(
        "{path} has format version {version}, but this build supports up to {FORMAT_VERSION}: use \
         a newer release"
    )]
    UnsupportedVersion {
        /// The file's path.
        path: PathBuf,
        /// The file's format version.
        version: u16,
    },
}

impl IdentityError {
    /// Returns whether there was no disk space or no file descriptor, so that a retry may succeed.
    pub fn is_shortage(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let IdentityError::Io { source, .. } = self else { return false };
        matches!(source.kind(), StorageFull | QuotaExceeded)
            || helenus_platform::open_files::is_descriptor_shortage(source)
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl Fn(std::io::Error) -> IdentityError {
    move |source| IdentityError::Io { operation, path: path.to_owned(), source }
}

impl Identity {
    /// Generates the identity of the first node of a new cluster.
    #[must_use]
    pub fn generate(random: &dyn Random, num_tokens: usize) -> Self {
        let tokens = crate::ring::evenly_spaced_tokens(num_tokens, random.next_u64());
        Self {
            cluster_id: ClusterId(random.uuid_v4()),
            host_id: HostId(random.uuid_v4()),
            counter_generation: 1,
            timestamp_ceiling: 0,
            metadata_epoch: 0,
            gossip_generation: 0,
            announced_generation: 0,
            stopped_cleanly: true,
            tokens,
            required_level: RequiredLevel::default(),
        }
    }

    /// Advances the gossip generation, given the wall-clock time in microseconds, and returns it.
    pub fn next_generation(&mut self, micros: i64) -> u64 {
        let seconds = u64::try_from(micros / 1_000_000).unwrap_or(0);
        self.gossip_generation = seconds.max(self.gossip_generation.saturating_add(1));
        self.gossip_generation
    }

    /// Starts a counter generation that no copy of this directory can have used, by advancing it to
    /// at least the current time in seconds. Otherwise it is only incremented.
    pub fn renew_counter_generation(&mut self, micros: i64) {
        let seconds = u32::try_from(micros / 1_000_000).unwrap_or(0);
        self.counter_generation = seconds.max(self.counter_generation.saturating_add(1));
    }

    /// Loads the identity of the data directory `dir`, or returns `None` if it has none yet.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors and if the file is corrupt or has another version. An unreadable file is
    /// never regenerated.
    pub fn load(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = dir.join(FILE_NAME);
        if !disk.exists(&path).map_err(io_error("checking for", &path))? {
            return Ok(None);
        }
        let file = disk.open(&path).map_err(io_error("opening", &path))?;
        let len = file.len().map_err(io_error("reading the size of", &path))?;
        let corrupt = |reason| IdentityError::Corrupt { path: path.clone(), reason };
        if len > FILE_BYTES_MAX {
            return Err(corrupt("file too large"));
        }
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        file.read_exact_at(0, &mut bytes).map_err(io_error("reading", &path))?;
        let Some((body, checksum)) = bytes.split_last_chunk::<4>() else {
            return Err(corrupt("file truncated"));
        };
        if Reader::new(checksum).u32_le() != Ok(crc32(body)) {
            return Err(corrupt("checksum mismatch"));
        }
        let mut reader = Reader::new(body);
        if reader.bytes(4) != Ok(MAGIC) {
            return Err(corrupt("bad magic number"));
        }
        let version = reader.u16_le().map_err(|_| corrupt("file truncated"))?;
        if version < FORMAT_VERSION {
            return Err(IdentityError::ObsoleteVersion { dir: dir.to_owned(), version });
        }
        if version > FORMAT_VERSION {
            return Err(IdentityError::UnsupportedVersion { path, version });
        }
        encoding::decode(reader.rest()).map(Some).map_err(|_| corrupt("malformed identity"))
    }

    /// Atomically and durably writes the identity of the data directory `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if a disk operation fails.
    pub fn store(&self, disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE_NAME);
        let temporary = dir.join(format!("{FILE_NAME}.tmp"));
        if disk.exists(&temporary).map_err(io_error("checking for the temporary file of", &path))? {
            disk.remove(&temporary).map_err(io_error("removing the temporary file of", &path))?;
        }
        let file = disk.create(&temporary).map_err(io_error("creating", &path))?;
        if let Err(error) = file.write_all_at(0, &self.encode()) {
            // If this fails too, the next attempt removes the file.
            let _ = disk.remove(&temporary);
            return Err(io_error("writing", &path)(error));
        }
        file.sync_data().map_err(io_error("syncing", &path))?;
        disk.rename(&temporary, &path).map_err(io_error("renaming to", &path))?;
        disk.sync_dir(dir).map_err(io_error("syncing the directory of", &path))
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u16_le(FORMAT_VERSION);
        encoding::encode_into(self, &mut bytes);
        let checksum = crc32(&bytes);
        bytes.put_u32_le(checksum);
        bytes
    }
}

/// The identity file of an open data directory, with an in-memory copy of its contents.
pub struct IdentityFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Mutex<Identity>,
    /// Held during I/O instead of `identity`, so that a stalled disk blocks no reader.
    write_lock: Mutex<()>,
}

impl IdentityFile {
    /// Wraps `identity`, which must already be stored in `dir`.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, identity: Identity) -> Self {
        Self { disk, dir, identity: Mutex::new(identity), write_lock: Mutex::new(()) }
    }

    /// Returns the most recently stored identity.
    pub fn get(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Applies `change` and stores the result, blocking on disk I/O. The in-memory copy changes
    /// only on success.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if a disk operation fails.
    pub fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<(), IdentityError> {
        let _write_guard = self.write_lock.lock();
        let mut updated = self.get();
        change(&mut updated);
        updated.store(self.disk.as_ref(), &self.dir)?;
        *self.identity.lock() = updated;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::disk::MemoryDisk;
    use helenus_platform::random::SeededRandom;

    #[test]
    fn round_trips_and_detects_every_bit_flip() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        disk.create_dir_all(dir).unwrap();
        assert_eq!(Identity::load(&disk, dir).unwrap(), None);
        let identity = Identity::generate(&SeededRandom::new(7), 16);
        assert_eq!(identity.tokens.len(), 16);
        identity.store(&disk, dir).unwrap();
        identity.store(&disk, dir).unwrap();
        assert_eq!(Identity::load(&disk, dir).unwrap(), Some(identity.clone()));
        let bytes = identity.encode();
        let file = disk.open_write(&dir.join(FILE_NAME)).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            file.write_all_at(0, &corrupted).unwrap();
            assert!(Identity::load(&disk, dir).is_err(), "bit {bit}");
        }
    }
}
