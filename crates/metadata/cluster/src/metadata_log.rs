//! The on-disk metadata log: the ordered history of schema and membership changes, plus Raft's
//! persistent term and vote.
//!
//! It is stored in separate files outside the storage engine, so that a node knows its tables
//! before it opens them. `metadata_log/format.rs` defines the layout.
//!
//! # Durability
//!
//! Records are appended in a single write and synced, followed by a synced marker. Only then does
//! the member act on them or respond. The marker distinguishes a torn record, which was never
//! acknowledged and is dropped, from a corrupt one, which is reported with its file and offset. It
//! also stores the commit index; a sole voter treats all entries as committed. Files are created
//! atomically by rename.
//!
//! Recovered records become visible to peers, so recovery first makes them durable by rewriting the
//! last marker and everything after it. A failed sync in the previous process may have lost those
//! bytes, even though reads still return them and a second sync would succeed.
#![deny(clippy::indexing_slicing)]

mod format;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_gossip::ClusterId;
use helenus_platform::codec::Reader;
use helenus_platform::disk::{Disk, File};
use helenus_platform::open_files::is_descriptor_shortage;

use self::format::{
    FORMAT_VERSION, FileScanner, LOG_MAGIC, SNAPSHOT_MAGIC, ScannedLog, cluster_salt,
    encode_header, encode_marker, encode_snapshot_file, put_entry, put_vote,
};
use super::raft::{Entry, HardState, Log, Snapshot};

pub use super::raft::ENTRY_BYTES_MAX;

/// An error from the metadata log.
#[derive(Debug, thiserror::Error)]
pub enum MetadataLogError {
    /// An I/O operation failed.
    #[error("metadata log: {operation} {path}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file is corrupt.
    #[error("metadata log: {path} is corrupt at offset {offset}: {reason}")]
    Corrupt {
        /// The file's path.
        path: PathBuf,
        /// The byte offset of the corruption.
        offset: u64,
        /// Description of the corruption.
        reason: &'static str,
    },
    /// A file has an unsupported format version.
    #[error(
        "metadata log: {path} has format version {version}, but this build supports up to \
         {FORMAT_VERSION}: use the release that wrote it"
    )]
    UnsupportedVersion {
        /// The file's path.
        path: PathBuf,
        /// The file's format version.
        version: u16,
    },
    /// The log ends before a committed entry.
    #[error(
        "metadata log: {path} ends at epoch {last_index}, but epoch {committed} was committed: \
         the file is truncated; restore it from a backup"
    )]
    Truncated {
        /// The file's path.
        path: PathBuf,
        /// The index of the last entry in the file.
        last_index: u64,
        /// The index known to be committed.
        committed: u64,
    },
    /// There is no disk space or no file descriptor. The operation can be retried.
    #[error("metadata log: cannot access {path} for now: {source}")]
    Shortage {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// An entry was larger than [`ENTRY_BYTES_MAX`].
    #[error("metadata log: a change of {bytes} bytes exceeds the limit of {ENTRY_BYTES_MAX} bytes")]
    TooLarge {
        /// The entry's size in bytes.
        bytes: usize,
    },
    /// An earlier write or sync failed, so the on-disk state is unknown.
    #[error("metadata log: rejecting changes after a failed write; restart the node")]
    Failed,
}

type Result<T> = std::result::Result<T, MetadataLogError>;

/// The state recovered from disk when the log is opened.
#[derive(Debug)]
pub struct Recovered {
    /// The newest snapshot, if there is one.
    pub snapshot: Option<Snapshot>,
    /// The entries after the snapshot.
    pub log: Log,
    /// The latest term and vote.
    pub vote: HardState,
    /// The highest index known to be committed.
    pub commit_index: u64,
}

/// An open metadata log. Writes block on disk I/O, so call them from a worker.
pub struct MetadataLog {
    // Immutable after open.
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cluster_id: ClusterId,
    salt: u32,
    // Updated by writes.
    base_index: u64,
    snapshot_bytes: u64,
    file: Arc<dyn File>,
    path: PathBuf,
    end_offset: u64,
    failed: bool,
    /// Whether a power loss could still bring back the previous snapshot and its log.
    is_install_pending: bool,
}

/// A log that has been read but not written, so that its contents can still be rejected.
pub(crate) struct UnrecoveredLog {
    log: MetadataLog,
    /// The last marker and everything after it, without a torn record.
    unsynced_tail: Vec<u8>,
    /// The commit index, if the log does not end with a marker.
    unmarked_commit: Option<u64>,
    file_names: Vec<String>,
}

impl UnrecoveredLog {
    /// Returns the paths of the log file and of the snapshot that it follows.
    pub(crate) fn paths(&self) -> (PathBuf, PathBuf) {
        (self.log.path.clone(), self.log.dir.join(snapshot_name(self.log.base_index)))
    }

    /// Makes what was read durable, and removes a torn record and obsolete files.
    pub(crate) fn recover(self) -> Result<MetadataLog> {
        let UnrecoveredLog { mut log, unsynced_tail, unmarked_commit, file_names } = self;
        let MetadataLog { file, path, end_offset, .. } = &log;
        file.set_len(*end_offset).map_err(io_error("truncating the torn tail of", path))?;
        // The last marker and everything after it may exist only in the page cache. After a failed
        // sync, another sync would succeed without writing them.
        file.write_all_at(end_offset - unsynced_tail.len() as u64, &unsynced_tail)
            .map_err(io_error("rewriting the tail of", path))?;
        file.sync_data().map_err(io_error("syncing", path))?;
        if let Some(commit) = unmarked_commit {
            log.write_marker(commit)?;
        }
        log.remove_obsolete_files(&file_names)?;
        Ok(log)
    }
}

/// Writes snapshot files, which may take long, while the log remains in use.
pub struct SnapshotWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    cluster_id: ClusterId,
}

/// A snapshot in a synced temporary file, for [`MetadataLog::install`] or [`MetadataLog::discard`].
pub struct StagedSnapshot {
    /// The file's contents.
    pub snapshot: Snapshot,
    path: PathBuf,
}

impl SnapshotWriter {
    /// Writes `snapshot` to a temporary file, which is removed when the log is next opened.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, which leave the log unchanged.
    pub fn stage(&self, snapshot: Snapshot) -> Result<StagedSnapshot> {
        let bytes = encode_snapshot_file(&snapshot, &self.cluster_id);
        let path =
            write_temporary(self.disk.as_ref(), &self.dir, &snapshot_name(snapshot.index), &bytes)?;
        Ok(StagedSnapshot { snapshot, path })
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> MetadataLogError {
    move |source| {
        let path = path.to_path_buf();
        if is_descriptor_shortage(&source) {
            return MetadataLogError::Shortage { path, source };
        }
        MetadataLogError::Io { operation, path, source }
    }
}

/// Like [`io_error`], for operations that have no effect if the disk is full.
fn io_or_disk_full(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> MetadataLogError {
    move |source| match source.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            MetadataLogError::Shortage { path: path.to_path_buf(), source }
        }
        _ => io_error(operation, path)(source),
    }
}

fn log_name(base: u64) -> String {
    format!("log-{base:016x}")
}

fn snapshot_name(base: u64) -> String {
    format!("snapshot-{base:016x}")
}

fn parse_base(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
}

impl MetadataLog {
    /// Creates a log in a directory that has none, from an optional snapshot and committed
    /// `entries`.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn create(
        disk: &dyn Disk,
        dir: &Path,
        cluster_id: ClusterId,
        snapshot: Option<&Snapshot>,
        vote: &HardState,
        entries: &[Entry],
    ) -> Result<()> {
        let base = snapshot.map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));
        let commit = entries.last().map_or(base.0, |entry| entry.index);
        let bytes = encode_log_file(&cluster_id, base, vote, entries, commit);
        write_atomically(disk, dir, &log_name(base.0), &bytes)?;
        match snapshot {
            Some(snapshot) => {
                let bytes = encode_snapshot_file(snapshot, &cluster_id);
                write_atomically(disk, dir, &snapshot_name(base.0), &bytes)
            }
            None => Ok(()),
        }
    }

    /// Reads the log in `dir`, which must extend at least to `committed`, and changes no file.
    ///
    /// # Errors
    ///
    /// Fails if a file is corrupt, has an unsupported format version or belongs to another cluster.
    /// The error names the file, which is left untouched.
    pub(crate) fn read(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster_id: ClusterId,
        committed: u64,
    ) -> Result<(UnrecoveredLog, Recovered)> {
        let names = list_file_names(disk.as_ref(), dir)?;
        let newest_snapshot = names.iter().filter_map(|name| parse_base(name, "snapshot-")).max();
        let base = newest_snapshot.unwrap_or(0);
        let path = dir.join(log_name(base));
        if !disk.exists(&path).map_err(io_error("checking for", &path))? {
            let reason = "the file that holds the schema is missing";
            // If a log with a nonzero base exists, the missing file is its snapshot.
            let newest_log = names.iter().filter_map(|name| parse_base(name, "log-")).max();
            let missing_snapshot = newest_log.filter(|_| newest_snapshot.is_none());
            let path = missing_snapshot.map_or(path, |base| dir.join(snapshot_name(base)));
            return Err(MetadataLogError::Corrupt { path, offset: 0, reason });
        }
        let snapshot = newest_snapshot.map(|index| read_snapshot(&*disk, dir, &cluster_id, index));
        let snapshot = snapshot.transpose()?;
        let bytes = read_file(disk.as_ref(), &path)?;
        let snapshot_bytes = snapshot.as_ref().map_or(0, |snapshot| snapshot.state.len() as u64);
        let scanner = FileScanner { path: &path, cluster_id: &cluster_id, index: base };
        let ScannedLog { mut contents, end_offset, ends_with_marker, durable_end } =
            scanner.read_log(&bytes, snapshot)?;
        let last_index = contents.log.last_index();
        if last_index < committed {
            return Err(MetadataLogError::Truncated { path, last_index, committed });
        }
        contents.commit_index = contents.commit_index.max(committed);
        debug_assert!(
            (base..=last_index).contains(&contents.commit_index),
            "recovery keeps every committed entry"
        );
        let file = disk.open_write(&path).map_err(io_error("opening", &path))?;
        let unsynced_tail =
            bytes.get(durable_end as usize..end_offset as usize).unwrap_or_default();
        let log = Self {
            disk,
            dir: dir.to_path_buf(),
            cluster_id,
            salt: cluster_salt(&cluster_id),
            base_index: base,
            snapshot_bytes,
            file,
            path,
            end_offset,
            failed: false,
            is_install_pending: false,
        };
        let log = UnrecoveredLog {
            log,
            unsynced_tail: unsynced_tail.to_vec(),
            unmarked_commit: (!ends_with_marker).then_some(contents.commit_index),
            file_names: names,
        };
        Ok((log, contents))
    }

    /// Returns whether the log exceeds both `bytes_min` and half of its snapshot. Compaction then
    /// costs a constant amount per appended byte.
    #[must_use]
    pub fn needs_compaction(&self, bytes_min: u64) -> bool {
        self.end_offset > bytes_min.max(self.snapshot_bytes / 2)
    }

    /// Returns a handle with which another worker can write a snapshot for this log.
    #[must_use]
    pub fn snapshot_writer(&self) -> SnapshotWriter {
        SnapshotWriter {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            cluster_id: self.cluster_id,
        }
    }

    /// Durably writes a vote and entries. Call [`Self::write_marker`] next.
    ///
    /// # Errors
    ///
    /// After a failed write or sync, every later call fails too, unless the cause was a full disk.
    pub fn save(&mut self, vote: Option<&HardState>, entries: &[Entry]) -> Result<()> {
        debug_assert!(
            entries.is_sorted_by(|entry, next| entry.index + 1 == next.index),
            "entries are written without gaps"
        );
        debug_assert!(
            entries.first().is_none_or(|entry| entry.index > self.base_index),
            "entries follow the snapshot"
        );
        let mut bytes = Vec::new();
        if let Some(vote) = vote {
            put_vote(&mut bytes, vote, self.salt);
        }
        for entry in entries {
            if entry.payload.len() > ENTRY_BYTES_MAX {
                return Err(MetadataLogError::TooLarge { bytes: entry.payload.len() });
            }
            put_entry(&mut bytes, entry, self.salt);
        }
        if bytes.is_empty() { Ok(()) } else { self.write(&bytes) }
    }

    /// Writes a marker that certifies all preceding records as durable and stores the commit index.
    ///
    /// # Errors
    ///
    /// See [`Self::save`].
    pub fn write_marker(&mut self, commit: u64) -> Result<()> {
        debug_assert!(commit >= self.base_index, "the snapshot is committed");
        self.write(&encode_marker(commit, self.end_offset, self.salt))
    }

    /// Replaces the log with `snapshot` and the `entries` that follow it.
    ///
    /// # Errors
    ///
    /// See [`Self::save`].
    pub fn replace(
        &mut self,
        snapshot: &Snapshot,
        vote: &HardState,
        entries: &[Entry],
        commit: u64,
    ) -> Result<()> {
        let is_retry = self.is_install_pending && snapshot.index == self.base_index;
        if !is_retry {
            let staged = self.snapshot_writer().stage(snapshot.clone())?;
            self.install(&staged, vote, entries, commit)?;
        }
        self.finish_install()
    }

    /// Like [`Self::replace`], for a snapshot that is already written. It must be newer than the
    /// current one. The switch may become durable only with the next write.
    ///
    /// # Errors
    ///
    /// See [`Self::save`]. After a shortage, `staged` is discarded.
    pub fn install(
        &mut self,
        staged: &StagedSnapshot,
        vote: &HardState,
        entries: &[Entry],
        commit: u64,
    ) -> Result<()> {
        debug_assert!(staged.snapshot.index > self.base_index);
        if self.failed {
            return Err(MetadataLogError::Failed);
        }
        let result = self.try_install(staged, vote, entries, commit);
        self.failed |= leaves_unknown_state(&result);
        if matches!(result, Err(MetadataLogError::Shortage { .. })) {
            self.discard(staged)?;
        }
        result?;
        match self.finish_install() {
            Err(MetadataLogError::Shortage { .. }) => Ok(()),
            result => result,
        }
    }

    /// Makes the last installed snapshot durable, and removes the files that it supersedes.
    fn finish_install(&mut self) -> Result<()> {
        if !self.is_install_pending {
            return Ok(());
        }
        let synced = self.disk.sync_dir(&self.dir).map_err(io_error("syncing", &self.dir));
        let result = synced.and_then(|()| {
            let mut names = list_file_names(self.disk.as_ref(), &self.dir)?;
            // Another worker may be staging a snapshot.
            names.retain(|name| !name.ends_with(".tmp"));
            self.remove_obsolete_files(&names)
        });
        self.is_install_pending = result.is_err();
        self.failed |= leaves_unknown_state(&result);
        result
    }

    /// Removes the file of a snapshot that will not be installed.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn discard(&self, staged: &StagedSnapshot) -> Result<()> {
        self.disk.remove(&staged.path).map_err(io_error("removing", &staged.path))
    }

    fn try_install(
        &mut self,
        staged: &StagedSnapshot,
        vote: &HardState,
        entries: &[Entry],
        commit: u64,
    ) -> Result<()> {
        self.finish_install()?;
        let snapshot = &staged.snapshot;
        let disk = self.disk.clone();
        let base = snapshot.index;
        // Write the log first: if recovery finds the snapshot, it must find the log that follows
        // it.
        let bytes = encode_log_file(&self.cluster_id, (base, snapshot.term), vote, entries, commit);
        write_atomically(disk.as_ref(), &self.dir, &log_name(base), &bytes)?;
        let path = self.dir.join(log_name(base));
        let file = disk.open_write(&path).map_err(io_error("opening", &path))?;
        let snapshot_path = self.dir.join(snapshot_name(base));
        let renamed = disk.rename(&staged.path, &snapshot_path);
        renamed.map_err(io_error("renaming to", &snapshot_path))?;
        self.file = file;
        (self.path, self.base_index, self.end_offset) = (path, base, bytes.len() as u64);
        self.snapshot_bytes = snapshot.state.len() as u64;
        self.is_install_pending = true;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.failed {
            return Err(MetadataLogError::Failed);
        }
        self.finish_install()?;
        let result = self.try_write(bytes);
        self.failed |= leaves_unknown_state(&result);
        result
    }

    fn try_write(&mut self, bytes: &[u8]) -> Result<()> {
        debug_assert!(!self.failed, "nothing is appended to a file in an unknown state");
        debug_assert!(!self.is_install_pending, "a log file is durable before it is appended to");
        if let Err(error) = self.file.write_all_at(self.end_offset, bytes) {
            // The write may have been partial.
            self.file.set_len(self.end_offset).map_err(io_error("truncating", &self.path))?;
            return Err(io_or_disk_full("writing", &self.path)(error));
        }
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::MetadataAckBeforeSync.is_active() {
            self.end_offset += bytes.len() as u64;
            return Ok(());
        }
        self.file.sync_data().map_err(io_error("syncing", &self.path))?;
        self.end_offset += bytes.len() as u64;
        Ok(())
    }

    /// Removes files superseded by a snapshot or left by an interrupted compaction.
    fn remove_obsolete_files(&self, names: &[String]) -> Result<()> {
        for name in names {
            let base = parse_base(name, "log-").or_else(|| parse_base(name, "snapshot-"));
            if name.ends_with(".tmp") || base.is_some_and(|base| base != self.base_index) {
                let path = self.dir.join(name);
                self.disk.remove(&path).map_err(io_error("removing", &path))?;
            }
        }
        Ok(())
    }
}

/// Returns whether `result` leaves the on-disk state unknown.
fn leaves_unknown_state(result: &Result<()>) -> bool {
    !matches!(result, Ok(()) | Err(MetadataLogError::Shortage { .. }))
}

/// Encodes a complete log file, ending in a marker.
fn encode_log_file(
    cluster_id: &ClusterId,
    base: (u64, u64),
    vote: &HardState,
    entries: &[Entry],
    commit: u64,
) -> Vec<u8> {
    debug_assert!(
        entries.first().is_none_or(|entry| entry.index - 1 == base.0),
        "a log file starts right after its snapshot"
    );
    debug_assert!(
        (base.0..=base.0 + entries.len() as u64).contains(&commit),
        "a log file holds every committed entry after its snapshot"
    );
    let salt = cluster_salt(cluster_id);
    let mut bytes = encode_header(LOG_MAGIC, cluster_id, base.0, base.1);
    put_vote(&mut bytes, vote, salt);
    for entry in entries.iter() {
        put_entry(&mut bytes, entry, salt);
    }
    let marker = encode_marker(commit, bytes.len() as u64, salt);
    bytes.extend_from_slice(&marker);
    bytes
}

fn list_file_names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>> {
    let entries = disk.list(dir).map_err(io_error("listing", dir))?;
    Ok(entries.into_iter().map(|entry| entry.name).collect())
}

fn write_atomically(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    remove_if_present(disk, &dir.join(name))?;
    let temporary = write_temporary(disk, dir, name, bytes)?;
    let path = dir.join(name);
    disk.rename(&temporary, &path).map_err(io_error("renaming to", &path))?;
    disk.sync_dir(dir).map_err(io_error("syncing", dir))
}

fn remove_if_present(disk: &dyn Disk, path: &Path) -> Result<()> {
    if disk.exists(path).map_err(io_error("checking for", path))? {
        disk.remove(path).map_err(io_error("removing", path))?;
    }
    Ok(())
}

fn write_temporary(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<PathBuf> {
    let temporary = dir.join(format!("{name}.tmp"));
    remove_if_present(disk, &temporary)?;
    // The log holds password hashes.
    let file = disk.create(&temporary).map_err(io_or_disk_full("creating", &temporary))?;
    if let Err(error) = file.write_all_at(0, bytes) {
        // On a full disk, the partial file would hold space needed for more important writes. If
        // removal fails, the next attempt removes it.
        drop(disk.remove(&temporary));
        return Err(io_or_disk_full("writing", &temporary)(error));
    }
    file.sync_data().map_err(io_error("syncing", &temporary))?;
    Ok(temporary)
}

fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let file = disk.open(path).map_err(io_error("opening", path))?;
    let len = file.len().map_err(io_error("reading the size of", path))?;
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(len).map_err(io::Error::from).map_err(io_error("reading", path))?;
    bytes.resize(len, 0);
    file.read_exact_at(0, &mut bytes).map_err(io_error("reading", path))?;
    Ok(bytes)
}

fn read_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    cluster_id: &ClusterId,
    index: u64,
) -> Result<Snapshot> {
    let path = dir.join(snapshot_name(index));
    FileScanner { path: &path, cluster_id, index }.read_snapshot(&read_file(disk, &path)?)
}

/// Reads a log or snapshot file without modifying it. A snapshot comes with an empty log.
///
/// # Errors
///
/// Fails if the file is corrupt or has an unsupported format version.
pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<(ClusterId, Recovered)> {
    let bytes = read_file(disk, path)?;
    let truncated_error = |_| {
        let reason = "truncated header";
        MetadataLogError::Corrupt { path: path.to_path_buf(), offset: 0, reason }
    };
    let mut reader = Reader::new(&bytes);
    let is_snapshot = reader.bytes(4).map_err(truncated_error)? == SNAPSHOT_MAGIC;
    reader.skip(4).map_err(truncated_error)?;
    let cluster_id = ClusterId(reader.array().map_err(truncated_error)?);
    let base = reader.u64_le().map_err(truncated_error)?;
    let scanner = FileScanner { path, cluster_id: &cluster_id, index: base };
    if is_snapshot {
        let snapshot = scanner.read_snapshot(&bytes)?;
        let log = Log::new(base, snapshot.term, snapshot.config.clone());
        let vote = HardState::default();
        let contents = Recovered { snapshot: Some(snapshot), log, vote, commit_index: base };
        return Ok((cluster_id, contents));
    }
    Ok((cluster_id, scanner.read_log(&bytes, None)?.contents))
}

#[cfg(test)]
mod tests;
