//! Segment file naming, creation and recycling.
//!
//! `segment-<hex base>.log` is a live segment. `spare-<hex base>.log` is a preallocated file kept
//! for reuse. `corrupt-<hex base>.log` is a corrupt segment preserved for diagnosis.
//!
//! A segment starts as a spare. Its header is written and synced before the file is renamed and the
//! directory synced, so a segment name never refers to another segment's header. Recycling reverses
//! this: the file is renamed to a spare and the directory synced before anything is overwritten.
//!
//! Every use of a file gets a new key, so overwriting it repeats no nonce. Once encryption is on, a
//! file that may hold plaintext is deleted instead of being reused.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, File};
use helenus_platform::encryption::{FileCipher, KeyId, active_key, new_cipher};
use helenus_platform::random::Random;
use parking_lot::Mutex;

use super::format::{GROUP_HEADER_BYTES, SEGMENT_HEADER_BYTES_MAX, SegmentHeader};
use crate::error::{Error, Result};

const SEGMENT_PREFIX: &str = "segment-";
const SPARE_PREFIX: &str = "spare-";
const CORRUPT_PREFIX: &str = "corrupt-";
const SUFFIX: &str = ".log";

/// Returns the file name of the segment that starts at `base`.
pub(crate) fn segment_name(base: u64) -> String {
    format!("{SEGMENT_PREFIX}{base:016x}{SUFFIX}")
}

fn spare_name(base: u64) -> String {
    format!("{SPARE_PREFIX}{base:016x}{SUFFIX}")
}

/// Parses the base position from a segment file name.
pub(crate) fn parse_segment_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(SEGMENT_PREFIX)?.strip_suffix(SUFFIX)?;
    let base = u64::from_str_radix(digits, 16).ok()?;
    (segment_name(base) == name).then_some(base)
}

/// An open segment with a durable header.
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) salt: u32,
    pub(crate) cipher: Option<FileCipher>,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
    /// Whether the file was just allocated or enlarged, as opposed to recycled or recovered.
    pub(crate) is_new: bool,
}

impl Segment {
    pub(crate) fn new(
        header: SegmentHeader,
        cipher: Option<FileCipher>,
        path: PathBuf,
        file: Arc<dyn File>,
    ) -> Self {
        Segment { salt: header.salt(), cipher, header, path, file, is_new: false }
    }

    pub(crate) fn data_key(&self) -> Option<KeyId> {
        self.header.encryption.map(|encryption| encryption.key)
    }

    pub(crate) fn base(&self) -> u64 {
        self.header.base
    }

    /// Returns the log position just past the segment's capacity.
    pub(crate) fn limit(&self) -> u64 {
        self.header.base.saturating_add(self.header.capacity)
    }

    /// Returns the log position of the first group.
    pub(crate) fn data_start(&self) -> u64 {
        self.header.base + self.header.size() as u64
    }

    /// Returns the base of the previous segment, if any.
    pub(crate) fn previous(&self) -> Option<u64> {
        (self.header.previous != self.header.base).then_some(self.header.previous)
    }

    /// Returns a corruption error for a log position in this segment.
    pub(crate) fn corruption_error(&self, message: &'static str, position: u64) -> Error {
        let offset = position.saturating_sub(self.base());
        Error::corrupt(format!("corrupt commit log: {message}")).at_file(&self.path, Some(offset))
    }
}

/// Creates and recycles segment files.
pub(crate) struct SegmentStore {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    random: Arc<dyn Random>,
    clock: Arc<dyn Clock>,
    spares_max: usize,
    /// File names of the spares available for reuse.
    spares: Mutex<BTreeSet<String>>,
    /// The segments whose removal is not durable yet, and the spares that they became.
    unsynced_retirements: Mutex<BTreeMap<u64, Option<String>>>,
}

impl SegmentStore {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        random: Arc<dyn Random>,
        clock: Arc<dyn Clock>,
        spares_max: usize,
    ) -> Self {
        let spares = Mutex::new(BTreeSet::new());
        let unsynced_retirements = Mutex::default();
        let dir = dir.to_path_buf();
        SegmentStore { disk, dir, random, clock, spares_max, spares, unsynced_retirements }
    }

    /// Returns the bases of all segments in order. Registers spares and deletes those over the
    /// limit. Other files are ignored.
    pub(crate) fn scan(&self) -> Result<Vec<u64>> {
        let entries =
            self.disk.list(&self.dir).map_err(io_error("listing the commit log", &self.dir))?;
        let mut bases = Vec::new();
        for entry in entries.into_iter().filter(|entry| !entry.is_dir) {
            if let Some(base) = parse_segment_name(&entry.name) {
                bases.push(base);
            } else if entry.name.starts_with(SPARE_PREFIX) && entry.name.ends_with(SUFFIX) {
                let spare_count = self.spares.lock().len();
                if spare_count < self.spares_max {
                    self.spares.lock().insert(entry.name);
                } else {
                    self.remove_spare(&entry.name)?;
                }
            }
        }
        if !self.spares.lock().is_empty() {
            // A killed process may have renamed spares without syncing the directory. A power loss
            // would then restore the old names over newly written data.
            let result = self.disk.sync_dir(&self.dir);
            result.map_err(io_error("syncing the commit log's directory", &self.dir))?;
        }
        bases.sort();
        Ok(bases)
    }

    /// Durably creates the segment that starts at `base`, following the one at `previous`, if any.
    pub(crate) fn create(
        &self,
        base: u64,
        capacity: u64,
        previous: Option<u64>,
    ) -> Result<Arc<Segment>> {
        debug_assert!(
            previous.is_none_or(|previous| previous < base),
            "a segment follows its predecessor"
        );
        let cipher = new_cipher(self.disk.as_ref());
        let reused_name = self.take_spare()?;
        let is_new = reused_name.is_none();
        let name = reused_name.unwrap_or_else(|| spare_name(base));
        debug_assert!(
            !self.unsynced_retirements.lock().values().flatten().any(|spare| *spare == name),
            "a spare is reused only after its rename is durable"
        );
        let mut id = [0; 16];
        self.random.fill(&mut id);
        let created_micros = self.clock.wall_micros();
        let previous = previous.unwrap_or(base);
        let encryption = cipher.as_ref().map(FileCipher::header);
        let header = SegmentHeader { id, base, capacity, created_micros, previous, encryption };
        debug_assert!(
            capacity > (header.size() + GROUP_HEADER_BYTES) as u64,
            "a segment has space for its seal"
        );
        let result = self.initialize(&name, is_new, header, cipher);
        if result.is_err() {
            // The file may be partially initialized. Keep it as a spare for the next attempt or the
            // next start.
            let exists = self.disk.exists(&self.dir.join(&name)).unwrap_or(true);
            if exists {
                self.spares.lock().insert(name);
            }
        }
        result
    }

    /// Takes a spare that may be reused, and deletes the others that it meets.
    fn take_spare(&self) -> Result<Option<String>> {
        loop {
            let Some(name) = self.spares.lock().pop_first() else { return Ok(None) };
            let path = self.dir.join(&name);
            if self.is_reusable(&path) {
                return Ok(Some(name));
            }
            let result = self.disk.remove(&path);
            result.map_err(io_error("removing an unencrypted commit log file", &path))?;
        }
    }

    /// Deletes the spares that may hold plaintext, if encryption is on. No segment may be created
    /// concurrently.
    pub(crate) fn remove_unencrypted_spares(&self) -> Result<()> {
        let mut reusable = Vec::new();
        while let Some(name) = self.take_spare()? {
            reusable.push(name);
        }
        self.spares.lock().extend(reusable);
        Ok(())
    }

    /// Deletes all spares. No segment may be created concurrently.
    pub(crate) fn remove_spares(&self) -> Result<()> {
        while let Some(name) = self.take_spare()? {
            self.remove_spare(&name)?;
        }
        Ok(())
    }

    fn remove_spare(&self, name: &str) -> Result<()> {
        let path = self.dir.join(name);
        self.disk.remove(&path).map_err(io_error("removing a spare commit log file", &path))
    }

    /// Returns whether encryption is off, or the file has only ever held encrypted records.
    fn is_reusable(&self, path: &Path) -> bool {
        if active_key(self.disk.as_ref()).is_none() {
            return true;
        }
        let mut start = [0; SEGMENT_HEADER_BYTES_MAX];
        let read = self.disk.open(path).and_then(|file| file.read_exact_at(0, &mut start));
        read.is_ok()
            && SegmentHeader::decode(&start).is_ok_and(|header| header.encryption.is_some())
    }

    fn initialize(
        &self,
        name: &str,
        is_new: bool,
        header: SegmentHeader,
        cipher: Option<FileCipher>,
    ) -> Result<Arc<Segment>> {
        let SegmentHeader { base, capacity, .. } = header;
        let spare = self.dir.join(name);
        let path = self.dir.join(segment_name(base));
        let open_result =
            if is_new { self.disk.create(&spare) } else { self.disk.open_write(&spare) };
        let file = open_result.map_err(io_error("creating a commit log segment", &spare))?;
        let is_new = is_new || file.len().is_ok_and(|len| len < capacity);
        // Write the last byte to persist the length. After a failed sync, a spare may report a
        // length that is not on disk, and allocating the same size again would not fix that.
        let prepare_result = allocate_exactly(file.as_ref(), capacity)
            .and_then(|()| file.write_all_at(capacity.saturating_sub(1), &[0]))
            .and_then(|()| file.write_all_at(0, &header.encode()))
            .and_then(|()| file.sync_data());
        prepare_result.map_err(io_error("preparing a commit log segment", &spare))?;
        self.disk
            .rename(&spare, &path)
            .and_then(|()| self.disk.sync_dir(&self.dir))
            .map_err(io_error("renaming a commit log segment", &path))?;
        Ok(Arc::new(Segment { is_new, ..Segment::new(header, cipher, path, file) }))
    }

    /// Permanently removes a segment from the log by turning it into a spare or deleting it. With
    /// `preserve`, the file is kept under a name that scans ignore.
    pub(crate) fn retire(&self, path: &Path, base: u64, preserve: bool) -> Result<()> {
        debug_assert!(path.ends_with(segment_name(base)), "only a live segment is retired");
        let earlier_attempt = self.unsynced_retirements.lock().remove(&base);
        let spare = match earlier_attempt {
            Some(spare) => spare,
            None => self.rename_or_remove(path, base, preserve)?,
        };
        if let Err(error) = self.disk.sync_dir(&self.dir) {
            self.unsynced_retirements.lock().insert(base, spare);
            return Err(Error::io("recycling a commit log segment", path, error));
        }
        // The spare may be reused only after the rename is durable.
        self.spares.lock().extend(spare);
        Ok(())
    }

    /// Returns the segment's new name if it has become a spare.
    fn rename_or_remove(&self, path: &Path, base: u64, preserve: bool) -> Result<Option<String>> {
        let spare_count = self.spares.lock().len();
        let is_recycled = !preserve && spare_count < self.spares_max && self.is_reusable(path);
        let spare = is_recycled.then(|| spare_name(base));
        let result = match &spare {
            Some(name) => self.disk.rename(path, &self.dir.join(name)),
            None if preserve => {
                let name = format!("{CORRUPT_PREFIX}{base:016x}{SUFFIX}");
                self.disk.rename(path, &self.dir.join(name))
            }
            None => self.disk.remove(path),
        };
        result.map_err(io_error("recycling a commit log segment", path))?;
        Ok(spare)
    }
}

fn io_error(message: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::io(message, path, error)
}

fn allocate_exactly(file: &dyn File, capacity: u64) -> io::Result<()> {
    let len = file.len()?;
    if len > capacity {
        file.set_len(capacity)?;
    }
    let result = file.allocate(capacity);
    if result.is_err() && len < capacity {
        // ext4 keeps a partial allocation, which would take the last free space. The first error
        // is the more informative one.
        let _ = file.set_len(len);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_by_position_and_parse_strictly() {
        assert_eq!(segment_name(0x1f), "segment-000000000000001f.log");
        assert_eq!(parse_segment_name(&segment_name(u64::MAX)), Some(u64::MAX));
        assert_eq!(parse_segment_name("segment-1f.log"), None);
        assert_eq!(parse_segment_name("segment-000000000000001F.log"), None);
        assert_eq!(parse_segment_name("segment-+00000000000001f.log"), None);
        assert_eq!(parse_segment_name("spare-000000000000001f.log"), None);
    }
}
