//! Hint file storage: buffering, flushing, ordered reads and removal after delivery.
#![deny(clippy::indexing_slicing)]

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::disk::{Disk, File};
use helenus_platform::encryption::{FileCipher, active_key, new_cipher};
use helenus_platform::random::Random;
use parking_lot::Mutex;

use super::format::{
    HEADER_BYTES, HEADER_BYTES_MAX, HINT_HEADER_BYTES, HINT_OVERHEAD_BYTES, Header, HintFileError,
    HintHeader, HintRecord, MUTATION_BYTES_MAX, corrupt, io_error, put_hint, read_record,
    seal_mutation,
};
use crate::config::HintConfig;

/// Location and limits of a hint store.
#[derive(Clone, Debug)]
pub struct HintOptions {
    /// The `hints/` subdirectory of the data directory.
    pub dir: PathBuf,
    /// The configured settings.
    pub config: HintConfig,
    /// Bytes of hints that each target may have however little disk space is free, so that a few
    /// timeouts on a full disk do not cost a repair.
    pub target_bytes_min: u64,
    /// Maximum bytes of unflushed hints across all targets.
    pub pending_bytes_max: u64,
    /// Size at which a file is closed and a new one started.
    pub file_bytes_max: u64,
}

impl HintOptions {
    /// Returns the default settings and size limits for moderate load.
    pub fn new(dir: PathBuf) -> HintOptions {
        HintOptions {
            dir,
            config: HintConfig::default(),
            target_bytes_min: 1 << 20,
            pending_bytes_max: 32 << 20,
            file_bytes_max: 8 << 20,
        }
    }
}

/// Result of offering a hint to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptResult {
    /// The hint is buffered and becomes durable with the next [`HintStore::flush`].
    Accepted,
    /// The target has been down for longer than the hint window.
    WindowExpired,
    /// The target has its share of the disk space, or the limit on unflushed hints is reached.
    Full,
    /// The mutation exceeds the maximum mutation size.
    TooLarge,
}

/// A stored hint awaiting delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint<M = Vec<u8>> {
    /// Creation time in microseconds since the Unix epoch.
    pub created_micros: i64,
    /// Metadata epoch at which the mutation was created. Updates to tables truncated later are
    /// discarded.
    pub write_epoch: u64,
    /// Serialized mutation.
    pub mutation: M,
}

/// A mutation to store as a hint.
pub type NewHint<'a> = Hint<&'a [u8]>;

impl Hint {
    pub(super) fn as_new(&self) -> NewHint<'_> {
        let Hint { created_micros, write_epoch, ref mutation } = *self;
        NewHint { mutation, created_micros, write_epoch }
    }
}

/// A position in one target's hints: file sequence number and offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HintCursor {
    sequence: u64,
    offset: u64,
}

/// The next hints for a target, in the order they were accepted.
#[derive(Debug, Default)]
pub struct HintBatch {
    /// The hints. Empty if none remain.
    pub hints: Vec<Hint>,
    /// Cursor to pass to [`HintStore::acknowledge`] once all hints are delivered.
    pub cursor: HintCursor,
    /// Hints skipped because they expired or their tables were dropped.
    pub expired: u64,
    /// Corruption that destroyed synced hints, for the caller to log.
    pub corruptions: Vec<HintFileError>,
    /// Bytes skipped due to corruption.
    pub corrupt_bytes: u64,
}

/// The stored and unflushed hints of one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintBacklog {
    /// Number of hint files.
    pub files: u64,
    /// Total size of the files in bytes.
    pub bytes: u64,
    /// Number of unflushed hints.
    pub pending: u64,
    /// Size of the unflushed hints in bytes.
    pub pending_bytes: u64,
    /// Creation time of the oldest file's first hint, in microseconds since the Unix epoch.
    pub oldest_micros: Option<i64>,
    /// Creation time of the newest file's first hint, in microseconds since the Unix epoch.
    pub newest_micros: Option<i64>,
}

type Result<T, E = HintFileError> = std::result::Result<T, E>;

/// Stores hints for all targets. Accepting a hint never blocks on disk I/O; all other methods may.
pub struct HintStore {
    // Immutable after open.
    disk: Arc<dyn Disk>,
    random: Arc<dyn Random>,
    options: HintOptions,
    /// Initially `options.config.window`.
    window: Mutex<Duration>,
    // Lock order: `files`, then `pending`.
    files: Mutex<HintFiles>,
    pending: Mutex<PendingHints>,
    reported_backlog: Mutex<BTreeMap<HostId, HintBacklog>>,
}

#[derive(Default)]
struct PendingHints {
    targets: BTreeMap<HostId, PendingQueue>,
    /// Total across all targets, including hints being flushed.
    bytes: u64,
    /// The unused part of the disk space for hints, or `None` before it is measured.
    spare_bytes: Option<u64>,
}

#[derive(Default)]
struct PendingQueue {
    hints: Vec<Hint>,
    bytes: u64,
    stored_bytes: u64,
}

#[derive(Default)]
struct HintFiles {
    next_sequence: u64,
    targets: BTreeMap<HostId, TargetFiles>,
}

#[derive(Default)]
struct TargetFiles {
    /// Oldest first; the last one may be `open_file`.
    files: VecDeque<HintFile>,
    open_file: Option<OpenFile>,
    read_cursor: HintCursor,
    acknowledged_cursor: HintCursor,
    /// The file currently being read.
    loaded_file: Option<LoadedFile>,
}

struct HintFile {
    sequence: u64,
    path: PathBuf,
    bytes: u64,
    /// Creation time of the first hint, or `None` if it is unreadable.
    first_hint_micros: Option<i64>,
    /// The lowest write epoch of its hints, or 0 if the file predates this process.
    write_epoch_min: u64,
}

struct OpenFile {
    file: Arc<dyn File>,
    salt: u32,
    cipher: Option<FileCipher>,
    end: u64,
}

struct LoadedFile {
    sequence: u64,
    bytes: Vec<u8>,
    /// `None` if the header is missing or corrupt.
    salt: Option<u32>,
    cipher: Option<FileCipher>,
}

fn hint_bytes(mutation: &[u8]) -> u64 {
    (mutation.len() + HINT_OVERHEAD_BYTES) as u64
}

impl HintStore {
    /// Opens the store, creating its directory if needed. The parent directory must exist.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors or if a file has a newer format version or an unavailable key.
    pub fn open(
        disk: Arc<dyn Disk>,
        random: Arc<dyn Random>,
        options: HintOptions,
    ) -> Result<HintStore> {
        let dir = &options.dir;
        disk.create_dir_all(dir).map_err(io_error("creating", dir))?;
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).map_err(io_error("syncing", parent))?;
        }
        let mut files = HintFiles::default();
        let mut pending = PendingHints::default();
        for entry in disk.list(dir).map_err(io_error("listing", dir))? {
            let Some((target, sequence)) = parse_name(&entry.name) else { continue };
            let path = dir.join(&entry.name);
            let file = disk.open(&path).map_err(io_error("opening", &path))?;
            let mut head = vec![0; (HEADER_BYTES_MAX + HINT_HEADER_BYTES).min(entry.len as usize)];
            file.read_exact_at(0, &mut head).map_err(io_error("reading", &path))?;
            let first_hint_micros = match Header::decode(&path, &head) {
                Err(error @ HintFileError::UnsupportedVersion { .. }) => return Err(error),
                // Corruption is reported when the file is read.
                Err(_) | Ok(None) => None,
                Ok(Some((header, salt))) => {
                    header.cipher(disk.as_ref(), &path)?;
                    let first = head.get(header.size()..).unwrap_or_default();
                    HintHeader::decode(first, salt).map(|first| first.created_micros)
                }
            };
            files.next_sequence = files.next_sequence.max(sequence.saturating_add(1));
            let bytes = entry.len;
            let file = HintFile { sequence, path, bytes, first_hint_micros, write_epoch_min: 0 };
            files.targets.entry(target).or_default().files.push_back(file);
            pending.targets.entry(target).or_default().stored_bytes += bytes;
        }
        let files = Mutex::new(files);
        let pending = Mutex::new(pending);
        let window = Mutex::new(options.config.window);
        let reported_backlog = Mutex::default();
        Ok(HintStore { disk, random, options, window, files, pending, reported_backlog })
    }

    /// Returns the hint window.
    pub fn window(&self) -> Duration {
        *self.window.lock()
    }

    /// Sets the hint window for new hints.
    pub fn set_window(&self, window: Duration) {
        *self.window.lock() = window;
    }

    /// Limits new hints by the disk space that the node may still fill.
    ///
    /// All hints together may take half of the space that would be available without them. A target
    /// may have as much as remains unused of that half, so dead targets always leave room for
    /// another (dynamic thresholds; Choudhury and Hahne, 1998).
    pub fn set_available_bytes(&self, available_bytes: u64) {
        let mut pending = self.pending.lock();
        let stored_bytes: u64 = pending.targets.values().map(|queue| queue.stored_bytes).sum();
        let total_max = available_bytes.midpoint(stored_bytes);
        pending.spare_bytes = Some(total_max.saturating_sub(stored_bytes + pending.bytes));
    }

    /// Buffers a hint for a target that has been down for `down_for`.
    pub fn accept(&self, target: HostId, hint: &NewHint<'_>, down_for: Duration) -> AcceptResult {
        if down_for > self.window() {
            return AcceptResult::WindowExpired;
        }
        self.buffer(target, hint, self.options.target_bytes_min)
    }

    /// Buffers a copy of a stored hint that is about to be acknowledged. It needs no further disk
    /// space, and the target's other hints could not be delivered if it were refused.
    pub(super) fn requeue(&self, target: HostId, hint: &NewHint<'_>) -> AcceptResult {
        self.buffer(target, hint, u64::MAX)
    }

    /// Ignores the disk space while the target has less than `target_bytes_min`.
    fn buffer(&self, target: HostId, hint: &NewHint<'_>, target_bytes_min: u64) -> AcceptResult {
        let NewHint { mutation, created_micros, write_epoch } = *hint;
        if mutation.len() > MUTATION_BYTES_MAX {
            return AcceptResult::TooLarge;
        }
        let bytes = hint_bytes(mutation);
        let mut pending = self.pending.lock();
        let queue = pending.targets.entry(target).or_default();
        let used_bytes = queue.stored_bytes + queue.bytes;
        let has_space = used_bytes < target_bytes_min
            || pending.spare_bytes.is_none_or(|spare| used_bytes + bytes <= spare);
        if !has_space || pending.bytes + bytes > self.options.pending_bytes_max {
            return AcceptResult::Full;
        }
        pending.spare_bytes = pending.spare_bytes.map(|spare| spare.saturating_sub(bytes));
        let queue = pending.targets.entry(target).or_default();
        queue.hints.push(Hint { created_micros, write_epoch, mutation: mutation.to_owned() });
        queue.bytes += bytes;
        pending.bytes += bytes;
        AcceptResult::Accepted
    }

    /// Writes and syncs buffered hints. Must be called at least once per second.
    ///
    /// # Errors
    ///
    /// Fails if writing for any target fails. Its unwritten hints stay buffered and go to a new
    /// file on a later call. Other targets are still flushed.
    pub fn flush(&self) -> Result<()> {
        let mut files = self.files.lock();
        let targets: Vec<HostId> = self.pending.lock().targets.keys().copied().collect();
        let mut outcome = Ok(());
        for target in targets {
            let mut hints = match self.pending.lock().targets.get_mut(&target) {
                Some(queue) => std::mem::take(&mut queue.hints),
                None => continue,
            };
            let mut written = 0;
            let mut result = Ok(());
            while written < hints.len() && result.is_ok() {
                let rest = hints.get(written..).unwrap_or_default();
                match self.write_hints(&mut files, target, rest) {
                    Ok(0) => break,
                    Ok(count) => written += count,
                    Err(error) => {
                        // The state of the file's tail is unknown, so stop appending to it.
                        let entry = files.targets.entry(target).or_default();
                        entry.open_file = None;
                        result = Err(error);
                    }
                }
            }
            let unwritten = hints.split_off(written);
            let mut pending = self.pending.lock();
            let freed_bytes: u64 = hints.iter().map(|hint| hint_bytes(&hint.mutation)).sum();
            pending.bytes = pending.bytes.saturating_sub(freed_bytes);
            let queue = pending.targets.entry(target).or_default();
            queue.bytes = queue.bytes.saturating_sub(freed_bytes);
            queue.hints.splice(0..0, unwritten);
            let used_bytes = files.targets.get(&target).map_or(0, TargetFiles::bytes);
            queue.stored_bytes = used_bytes;
            outcome = outcome.and(result);
        }
        outcome
    }

    /// Writes and syncs as many hints as fit in the target's open file, and at least one.
    fn write_hints(&self, files: &mut HintFiles, target: HostId, hints: &[Hint]) -> Result<usize> {
        let is_new = self.open_file(files, target)?;
        let target_files = files.targets.entry(target).or_default();
        let (Some(open), Some(last_file)) =
            (&mut target_files.open_file, target_files.files.back_mut())
        else {
            return Ok(0);
        };
        let mut out = Vec::new();
        let mut count = 0;
        if last_file.first_hint_micros.is_none() {
            last_file.first_hint_micros = hints.first().map(|hint| hint.created_micros);
        }
        for hint in hints {
            if count > 0 && open.end + out.len() as u64 >= self.options.file_bytes_max {
                break;
            }
            last_file.write_epoch_min = last_file.write_epoch_min.min(hint.write_epoch);
            let hint = hint.as_new();
            let mutation = seal_mutation(open.cipher.as_ref(), open.end + out.len() as u64, &hint);
            // Everything already in the file has been synced.
            put_hint(&mut out, open.salt, open.end, &NewHint { mutation: &mutation, ..hint });
            count += 1;
        }
        open.file.write_all_at(open.end, &out).map_err(io_error("writing", &last_file.path))?;
        open.file.sync_data().map_err(io_error("syncing", &last_file.path))?;
        if is_new {
            let dir = &self.options.dir;
            self.disk.sync_dir(dir).map_err(io_error("syncing", dir))?;
        }
        open.end += out.len() as u64;
        last_file.bytes = open.end;
        if open.end >= self.options.file_bytes_max {
            target_files.open_file = None;
        }
        Ok(count)
    }

    /// Ensures that the target has an open file. Returns whether one was created.
    fn open_file(&self, files: &mut HintFiles, target: HostId) -> Result<bool> {
        let target_files = files.targets.entry(target).or_default();
        if let Some(open) = &target_files.open_file
            && open.cipher.as_ref().map(|cipher| cipher.header().key) == active_key(&*self.disk)
        {
            return Ok(false);
        }
        let sequence = files.next_sequence;
        files.next_sequence = sequence.saturating_add(1);
        let cipher = new_cipher(&*self.disk);
        let encryption = cipher.as_ref().map(FileCipher::header);
        let header = Header { target, sequence, nonce: self.random.next_u64() as u32, encryption };
        let path = self.options.dir.join(file_name(target, sequence));
        let file = self.disk.create(&path).map_err(io_error("creating", &path))?;
        let (bytes, salt) = header.encode();
        let end = bytes.len() as u64;
        target_files.files.push_back(HintFile {
            sequence,
            path: path.clone(),
            bytes: end,
            first_hint_micros: None,
            write_epoch_min: u64::MAX,
        });
        file.write_all_at(0, &bytes).map_err(io_error("writing", &path))?;
        target_files.open_file = Some(OpenFile { file, salt, cipher, end });
        Ok(true)
    }

    /// Reads about `bytes_max` bytes of the target's next flushed hints.
    ///
    /// Skips those for which `is_expired` holds, given the mutation and its creation time in
    /// microseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors. The next call retries from the same position.
    pub fn read(
        &self,
        target: HostId,
        bytes_max: u64,
        is_expired: impl Fn(&[u8], i64) -> bool,
    ) -> Result<HintBatch> {
        let mut files = self.files.lock();
        let mut batch = HintBatch::default();
        let Some(target) = files.targets.get_mut(&target) else { return Ok(batch) };
        let mut bytes = 0;
        let start_cursor = target.read_cursor;
        while bytes < bytes_max {
            match self.load(target) {
                Ok(true) => {}
                Err(error) if target.read_cursor == start_cursor => return Err(error),
                // Return the hints read so far. The next call hits the error again.
                Ok(false) | Err(_) => break,
            }
            let TargetFiles { loaded_file: Some(loaded), read_cursor: read, files, .. } = target
            else {
                break;
            };
            let path = files.iter().find(|file| file.sequence == loaded.sequence);
            let path = path.map(|file| file.path.clone()).unwrap_or_default();
            let offset = read.offset as usize;
            let record = match loaded.salt {
                Some(salt) => read_record(&loaded.bytes, offset, salt, loaded.cipher.as_ref()),
                None => {
                    HintRecord::Unreadable { is_corruption: loaded.bytes.len() >= HEADER_BYTES }
                }
            };
            let corrupt = |reason| corrupt(&path, offset, reason);
            match record {
                HintRecord::Hint { header, mutation, end } => {
                    read.offset = end as u64;
                    if is_expired(&mutation, header.created_micros) {
                        batch.expired += 1;
                        continue;
                    }
                    bytes += hint_bytes(&mutation);
                    let HintHeader { created_micros, write_epoch, .. } = header;
                    let mutation = mutation.into_owned();
                    batch.hints.push(Hint { created_micros, write_epoch, mutation });
                }
                HintRecord::Corrupt { end } => {
                    read.offset = end as u64;
                    batch.corruptions.push(corrupt("hint checksum mismatch; skipping the hint"));
                    batch.corrupt_bytes += (end - offset) as u64;
                }
                HintRecord::Unreadable { is_corruption } => {
                    if is_corruption {
                        batch
                            .corruptions
                            .push(corrupt("invalid hint header; skipping the rest of the file"));
                        batch.corrupt_bytes += (loaded.bytes.len() - offset) as u64;
                    }
                    target.next_file();
                }
                HintRecord::End => target.next_file(),
            }
        }
        batch.cursor = target.read_cursor;
        Ok(batch)
    }

    /// Loads the next file to read into memory. Returns `false` if there is none.
    fn load(&self, target: &mut TargetFiles) -> Result<bool> {
        let next = target.files.iter().find(|file| file.sequence >= target.read_cursor.sequence);
        let Some(file) = next else {
            target.loaded_file = None;
            return Ok(false);
        };
        if target.loaded_file.as_ref().is_some_and(|loaded| loaded.sequence == file.sequence) {
            return Ok(true);
        }
        // Never append to a file that is being read.
        if target.files.back().is_some_and(|last| last.sequence == file.sequence) {
            target.open_file = None;
        }
        let path = &file.path;
        let handle = self.disk.open(path).map_err(io_error("opening", path))?;
        let length = handle.len().map_err(io_error("reading", path))?;
        let length_max = self.options.file_bytes_max + (2 * MUTATION_BYTES_MAX) as u64;
        let mut bytes = vec![0; length.min(length_max) as usize];
        handle.read_exact_at(0, &mut bytes).map_err(io_error("reading", path))?;
        let (header, salt) = match Header::decode(path, &bytes) {
            Ok(decoded) => decoded.unzip(),
            Err(HintFileError::Corrupt { .. }) => (None, None),
            Err(error) => return Err(error),
        };
        let cipher = match header {
            Some(header) => header.cipher(&*self.disk, path)?,
            None => None,
        };
        let sequence = file.sequence;
        if target.read_cursor.sequence != sequence || target.read_cursor.offset == 0 {
            let offset = header.map_or(0, |header| header.size() as u64);
            target.read_cursor = HintCursor { sequence, offset };
        }
        target.loaded_file = Some(LoadedFile { sequence, bytes, salt, cipher });
        Ok(true)
    }

    /// Marks all hints before `cursor` as delivered and removes fully delivered files.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be removed. Its hints may be redelivered after a restart.
    pub fn acknowledge(&self, target: HostId, cursor: HintCursor) -> Result<()> {
        let mut files = self.files.lock();
        let Some(target_files) = files.targets.get_mut(&target) else { return Ok(()) };
        target_files.acknowledged_cursor =
            target_files.acknowledged_cursor.max(cursor.min(target_files.read_cursor));
        let mut outcome = Ok(());
        let first_retained = target_files.acknowledged_cursor.sequence;
        while let Some(file) =
            target_files.files.pop_front_if(|file| file.sequence < first_retained)
        {
            outcome =
                outcome.and(self.disk.remove(&file.path).map_err(io_error("removing", &file.path)));
        }
        if let Some(queue) = self.pending.lock().targets.get_mut(&target) {
            queue.stored_bytes = target_files.bytes();
        }
        outcome
    }

    /// Resets the read position to the last acknowledged cursor after a failed delivery.
    pub fn rewind(&self, target: HostId) {
        if let Some(target) = self.files.lock().targets.get_mut(&target) {
            target.read_cursor = target.acknowledged_cursor;
            target.loaded_file = None;
        }
    }

    /// Deletes all hints for `target`, or for all targets if `None`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be removed. Its hints reappear after a restart.
    pub fn truncate(&self, target: Option<HostId>) -> Result<()> {
        let mut files = self.files.lock();
        let is_selected = |id: &HostId| target.is_none_or(|target| target == *id);
        {
            let mut pending = self.pending.lock();
            let queues = pending.targets.extract_if(.., |id, _| is_selected(id));
            let freed_bytes: u64 = queues.map(|(_, queue)| queue.bytes).sum();
            pending.bytes = pending.bytes.saturating_sub(freed_bytes);
        }
        let mut outcome = Ok(());
        for (_, target) in files.targets.extract_if(.., |id, _| is_selected(id)) {
            for file in target.files {
                let removed =
                    self.disk.remove(&file.path).map_err(io_error("removing", &file.path));
                outcome = outcome.and(removed);
            }
        }
        let dir = &self.options.dir;
        outcome.and(self.disk.sync_dir(dir).map_err(io_error("syncing", dir)))
    }

    /// Returns the backlog of each target that has hints. Blocks while hints are read or written.
    pub fn backlog(&self) -> BTreeMap<HostId, HintBacklog> {
        self.backlog_with(&self.files.lock())
    }

    /// Returns a target that may have hints with a write epoch below `epoch`. Blocks while hints
    /// are read or written.
    pub fn target_with_hints_before(&self, epoch: u64) -> Option<HostId> {
        // The lock keeps a flush from moving hints between the two searches.
        let files = self.files.lock();
        for (id, target) in &files.targets {
            if target.files.iter().any(|file| file.write_epoch_min < epoch) {
                return Some(*id);
            }
        }
        for (id, queue) in &self.pending.lock().targets {
            if queue.hints.iter().any(|hint| hint.write_epoch < epoch) {
                return Some(*id);
            }
        }
        None
    }

    /// Like [`HintStore::backlog`], but repeats its last result if the disk is stalled, so that
    /// monitoring does not hold a request thread.
    pub fn report_backlog(&self) -> BTreeMap<HostId, HintBacklog> {
        const WAIT_MAX: Duration = Duration::from_millis(100);
        if let Some(files) = self.files.try_lock_for(WAIT_MAX) {
            *self.reported_backlog.lock() = self.backlog_with(&files);
        }
        self.reported_backlog.lock().clone()
    }

    fn backlog_with(&self, files: &HintFiles) -> BTreeMap<HostId, HintBacklog> {
        let mut backlog: BTreeMap<HostId, HintBacklog> = BTreeMap::new();
        for (id, target) in &files.targets {
            let entry = backlog.entry(*id).or_default();
            entry.files = target.files.len() as u64;
            entry.bytes = target.bytes();
            entry.oldest_micros = target.files.iter().find_map(|file| file.first_hint_micros);
            entry.newest_micros = target.files.iter().rev().find_map(|file| file.first_hint_micros);
        }
        for (id, queue) in &self.pending.lock().targets {
            let entry = backlog.entry(*id).or_default();
            entry.pending = queue.hints.len() as u64;
            entry.pending_bytes = queue.bytes;
        }
        backlog.retain(|_, entry| *entry != HintBacklog::default());
        backlog
    }
}

impl TargetFiles {
    fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Advances the read position to the next file.
    fn next_file(&mut self) {
        self.loaded_file = None;
        self.read_cursor =
            HintCursor { sequence: self.read_cursor.sequence.saturating_add(1), offset: 0 };
    }
}

fn file_name(target: HostId, sequence: u64) -> String {
    format!("{:032x}-{sequence:016x}.hints", target.as_u128())
}

/// Parses a hint file name into its target and sequence number.
fn parse_name(name: &str) -> Option<(HostId, u64)> {
    let (target, sequence) = name.strip_suffix(".hints")?.split_once('-')?;
    let target = HostId::from_u128(u128::from_str_radix(target, 16).ok()?);
    let sequence = u64::from_str_radix(sequence, 16).ok()?;
    (file_name(target, sequence) == name).then_some((target, sequence))
}
