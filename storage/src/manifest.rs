//! The manifest: the live SSTables and the log intervals they cover.
//!
//! An SSTable is live if and only if the manifest lists it, regardless of the files on disk.
//! `directory` defines the directory layout, `file` the storage of edits, `edit` their encoding,
//! and `state` the result of applying them.

mod directory;
mod edit;
mod file;
mod inspect;
mod intervals;
mod state;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::encryption::active_key;
use helenus_platform::invariant;
use helenus_platform::random::Random;
use parking_lot::{Mutex, MutexGuard};

pub(crate) use directory::Directory;
pub(crate) use edit::{ClockDoubt, Edit, LateTombstones, LateWrites, PendingCleanup, TableEdit};
pub use inspect::{inspect, inspect_current, inspect_format};
pub(crate) use intervals::IntervalSet;
pub(crate) use state::{ManifestState, SsTableState};

use crate::error::{Error, ErrorKind, Result};
use crate::model::SsTableId;
use file::{AppendError, LoadedManifest, ManifestFile};

/// SSTable sequence numbers reserved per synced edit.
const ID_RESERVATION_BATCH: u64 = 1024;

/// The manifest of an open data directory.
pub(crate) struct Manifest {
    directory: Directory,
    random: Arc<dyn Random>,
    /// Held during a commit's disk I/O. Never taken by reads or writes.
    writer: Mutex<ManifestWriter>,
    /// The result of all durable edits. The lock is held only to clone or replace the pointer.
    state: Mutex<Arc<ManifestState>>,
}

struct ManifestWriter {
    file: ManifestFile,
    /// Sequence number of the next SSTable.
    next_id: u64,
    /// Set when the outcome of the last edit is unknown. No further edits are accepted.
    failure: Option<Arc<Error>>,
    /// Whether a power loss could still bring back the previous file, which has the same state.
    is_rollover_pending: bool,
    /// Whether the file has held the properties of an unencrypted SSTable, which include keys.
    has_plaintext: bool,
}

impl ManifestWriter {
    fn check_not_failed(&self) -> Result<()> {
        let Some(cause) = &self.failure else { return Ok(()) };
        let message = format!("the manifest is unusable after an earlier failure: {cause}");
        Err(Error::new(ErrorKind::Closed, message).at_file(&self.file.path, None))
    }
}

/// Disk space reserved for one commit, for callers that must not fail between an in-memory change
/// and its edits.
pub(crate) struct Reservation<'a> {
    manifest: &'a Manifest,
    writer: MutexGuard<'a, ManifestWriter>,
}

impl Reservation<'_> {
    /// Like `Manifest::commit`. The edits must be about as large as those passed to
    /// `Manifest::reserve`.
    pub(crate) fn commit(mut self, edits: &[Edit]) -> Result<()> {
        self.manifest.commit_locked(&mut self.writer, edits)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.writer.failure.is_none() {
            self.writer.file.release_reservation();
        }
    }
}

impl Manifest {
    /// Opens the directory's manifest, creating it if needed.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        path: &Path,
        random: Arc<dyn Random>,
    ) -> Result<Manifest> {
        let directory = Directory::open(disk, path)?;
        let loaded = if directory.is_uninitialized()? {
            let mut initial = LoadedManifest::default();
            initial.state.instance = random.next_u64().to_be_bytes();
            initial
        } else {
            file::load_active_manifest(&directory)?
        };
        let resumed_file = ManifestFile::resume(&directory, &loaded);
        let LoadedManifest { number, state, has_plaintext, .. } = loaded;
        let has_plaintext =
            if resumed_file.is_some() { has_plaintext } else { state.has_plaintext() };
        let file = match resumed_file {
            Some(file) => file,
            None => ManifestFile::create(&directory, number + 1, random.next_u64() as u32, &state)?,
        };
        directory.sync()?;
        remove_other_manifests(&directory, file.number)?;
        let next_id = state.reserved_id_limit;
        let writer = ManifestWriter {
            file,
            next_id,
            failure: None,
            is_rollover_pending: false,
            has_plaintext,
        };
        let writer = Mutex::new(writer);
        Ok(Manifest { directory, random, writer, state: Mutex::new(Arc::new(state)) })
    }

    /// Reads the state of an initialized directory without changing any file.
    pub(crate) fn read_state(directory: &Directory) -> Result<ManifestState> {
        directory.check_version()?;
        Ok(file::load_active_manifest(directory)?.state)
    }

    /// Returns the current state.
    pub(crate) fn state(&self) -> Arc<ManifestState> {
        self.state.lock().clone()
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Commits `edits` atomically and durably.
    pub(crate) fn commit(&self, edits: &[Edit]) -> Result<()> {
        self.commit_locked(&mut self.writer.lock(), edits)
    }

    /// Reserves disk space for `edits`, or for other edits of the same size. Other commits block
    /// until the reservation is committed or dropped.
    pub(crate) fn reserve(&self, edits: &[Edit]) -> Result<Reservation<'_>> {
        let mut writer = self.writer.lock();
        writer.check_not_failed()?;
        self.finish_rollover(&mut writer)?;
        writer.file.reserve(edits)?;
        Ok(Reservation { manifest: self, writer })
    }

    fn commit_locked(&self, writer: &mut ManifestWriter, edits: &[Edit]) -> Result<()> {
        writer.check_not_failed()?;
        self.finish_rollover(writer)?;
        invariant!(!writer.is_rollover_pending, "CURRENT durably names the file that gets edits");
        let mut state = ManifestState::clone(&self.state());
        for edit in edits {
            state.apply(edit).map_err(Error::invalid)?;
        }
        state.check_successor_of(&self.state(), edits);
        writer.has_plaintext |= edits.iter().any(Edit::has_plaintext);
        match writer.file.append(&self.directory, edits) {
            Ok(()) => {}
            Err(AppendError::Aborted(error)) => return Err(error),
            Err(AppendError::Indeterminate(error)) => {
                let copy = Error::new(error.kind(), error.to_string()).at(error.location().clone());
                writer.failure = Some(Arc::new(error));
                return Err(copy);
            }
        }
        let state = Arc::new(state);
        *self.state.lock() = state.clone();
        // Once the last unencrypted SSTable is gone, the earlier edits must not reveal its keys.
        let has_stale_plaintext = writer.has_plaintext
            && active_key(self.directory.disk.as_ref()).is_some()
            && !state.has_plaintext();
        if has_stale_plaintext || writer.file.needs_rollover() {
            // The edits are durable in the old file, so this commit has not failed.
            match self.roll_over(writer, &state) {
                Ok(()) => {}
                Err(AppendError::Aborted(_)) => writer.file.postpone_rollover(),
                Err(AppendError::Indeterminate(error)) => writer.failure = Some(Arc::new(error)),
            }
        }
        Ok(())
    }

    /// Returns the fatal error after which edits are rejected, if any.
    pub(crate) fn failure(&self) -> Option<Arc<Error>> {
        self.writer.lock().failure.clone()
    }

    fn roll_over(
        &self,
        writer: &mut ManifestWriter,
        state: &ManifestState,
    ) -> Result<(), AppendError> {
        invariant!(!writer.is_rollover_pending, "the previous file is durably active until then");
        if cfg!(debug_assertions) {
            state.check_snapshot();
        }
        let number = writer.file.number + 1;
        let salt = self.random.next_u64() as u32;
        writer.file = ManifestFile::create(&self.directory, number, salt, state)?;
        writer.is_rollover_pending = true;
        writer.has_plaintext = state.has_plaintext();
        // A failure has been recorded, or else the next commit tries again.
        let _ = self.finish_rollover(writer);
        Ok(())
    }

    /// Makes the switch to a new file durable. Only a shortage of descriptors is not fatal.
    fn finish_rollover(&self, writer: &mut ManifestWriter) -> Result<()> {
        if !writer.is_rollover_pending {
            return Ok(());
        }
        let directory = &self.directory;
        match directory.sync().and_then(|()| remove_other_manifests(directory, writer.file.number))
        {
            Ok(()) => writer.is_rollover_pending = false,
            Err(error) if error.kind() == ErrorKind::TooManyOpenFiles => return Err(error),
            Err(error) => writer.failure = Some(Arc::new(error)),
        }
        writer.check_not_failed()
    }

    /// Allocates a unique SSTable id: the directory's 8-byte instance id, then a big-endian
    /// sequence number.
    pub(crate) fn next_id(&self) -> Result<SsTableId> {
        let mut writer = self.writer.lock();
        if writer.next_id >= self.state().reserved_id_limit {
            let next = writer.next_id + ID_RESERVATION_BATCH;
            self.commit_locked(&mut writer, &[Edit::ReserveIds(next)])?;
        }
        let sequence = writer.next_id;
        writer.next_id += 1;
        let mut id = [0; 16];
        let (instance, number) = id.split_at_mut(8);
        instance.copy_from_slice(&self.state().instance);
        number.copy_from_slice(&sequence.to_be_bytes());
        debug_assert!(
            self.state().is_own_id(&SsTableId(id)),
            "an id is durably reserved before it is used"
        );
        Ok(SsTableId(id))
    }
}

impl ManifestState {
    fn has_plaintext(&self) -> bool {
        let files = self.tables.values().flat_map(|table| table.sstables.values());
        let mut properties = files.filter_map(|file| file.properties.as_ref());
        properties.any(|file| file.header().encryption.is_none())
    }

    /// Returns whether this directory issued the id. If the manifest does not list such an SSTable,
    /// it is an orphan and may be deleted.
    pub(crate) fn is_own_id(&self, id: &SsTableId) -> bool {
        let (instance, sequence) = id.0.split_at(8);
        let sequence = sequence.iter().fold(0u64, |number, &byte| number << 8 | u64::from(byte));
        instance == self.instance && sequence < self.reserved_id_limit
    }
}

/// Deletes obsolete manifest files. CURRENT must already durably name `number`.
fn remove_other_manifests(directory: &Directory, number: u64) -> Result<()> {
    let path = &directory.path;
    let entries =
        directory.disk.list(path).map_err(|e| Error::io("listing the data directory", path, e))?;
    for entry in entries {
        if file::parse_name(&entry.name).is_some_and(|other| other != number) {
            let path = path.join(&entry.name);
            let result = directory.disk.remove(&path);
            result.map_err(|e| Error::io("removing an old manifest", &path, e))?;
        }
    }
    Ok(())
}
