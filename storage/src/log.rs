//! The commit log, which makes acknowledged writes durable.
//!
//! [`CommitLog::append`] only copies the record into a buffer. A single worker calls
//! [`CommitLog::sync_step`] to write and sync. In periodic mode, callers of
//! [`CommitLog::submit_deferred`] write the buffer themselves. The `written` and `durable`
//! watermarks track progress, and a write is acknowledged once the watermark for the durability
//! mode reaches the end of its record. Records are opaque: serialized mutations plus the ids of the
//! tables they touch.
//!
//! Suggested reading order: `format` (on-disk layout), `tail` (appending), `append_lock` and
//! `append_window` (appending from many threads), `worker` (writing and syncing),
//! `inline_write` (writing without the worker), `segment` (files), `recovery` (finding
//! the end of the log), `replay` (reading records), `retention` (segment retention), `reader`
//! (reading for the archive), `handle` (what other crates may do), `inspect` (text dump).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::invariant;
use helenus_platform::random::Random;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use crate::error::{Error, ErrorKind, Result};
use crate::model::{LogPosition, TableId};

mod append_lock;
mod append_window;
mod chain;
mod format;
mod handle;
mod inline_write;
mod inspect;
mod options;
mod reader;
mod recovery;
mod replay;
mod retention;
mod segment;
mod tail;
mod worker;

pub(crate) use chain::check_segment_header;
pub use format::{LogRecord, is_unencrypted};
pub use handle::LogHandle;
pub use inspect::inspect;
pub use options::{
    Durability, GROUP_INTERVAL_DEFAULT, GROUP_INTERVAL_MAX, LogOptions, PERIODIC_SYNC_DEFAULT,
    PERIODIC_WRITE_INTERVAL_DEFAULT, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
};
pub use replay::{Records, Replay, ReplaySegment};
pub(crate) use segment::parse_segment_name;

use append_lock::AppendLock;
use append_window::TryAppendError;
use format::RecordPrefix;
use retention::{SealedSegment, SealedSegments};
use segment::SegmentStore;
use tail::{LogState, Placement, Tail, log_failed};
use worker::Worker;

/// A commit log that is open for writing.
pub struct CommitLog {
    // Immutable after open.
    durability: Durability,
    segment_bytes: u64,
    starts_small: bool,
    /// The maximum total mutation size of one record.
    pub(crate) record_bytes_max: usize,
    clock: Arc<dyn Clock>,
    store: SegmentStore,
    recovered_end: LogPosition,
    recovered_data_end: LogPosition,
    /// The position of this run's first group.
    run_start: LogPosition,
    /// See [`InjectedFault::SkipLogSync`](crate::options::InjectedFault::SkipLogSync).
    #[cfg(any(test, feature = "fault-injection"))]
    skips_syncs: bool,

    // Internally synchronized.
    written: AtomicU64,
    durable: AtomicU64,
    /// In periodic mode, the position up to which a sync is due at once.
    sync_requested: AtomicU64,
    archived: AtomicU64,
    archive_bytes_max: AtomicU64,
    /// The positions from which readers other than the archive need the log.
    pins: Mutex<Vec<LogPosition>>,
    pinned_bytes_max: AtomicU64,
    watermark_signal: Signal,
    work_signal: Signal,
    failure: OnceLock<Arc<Error>>,
    sync_count: AtomicU64,
    sealed_segments: Arc<SealedSegments>,

    // Lock order: recycle_lock, worker, has_sync_failed, tail, sealed_segments.
    recycle_lock: Mutex<()>,
    worker: Mutex<Worker>,
    /// Its lock serializes syncs.
    has_sync_failed: Mutex<bool>,
    tail: AppendLock,
}

/// The outcome of [`CommitLog::append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendOutcome<T> {
    /// The record was appended.
    Done(AppendedRecord<T>),
    /// The write buffer or the segment is full. Retry after [`CommitLog::signal`] is notified.
    Full,
    /// The caller's precondition did not hold, so nothing was appended.
    PreconditionFailed,
}

/// The position of an appended record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendedRecord<T> {
    /// Log position of the record's first byte.
    pub start: LogPosition,
    /// Log position just past the record. The record is written, or durable, once that watermark
    /// reaches it.
    pub end: LogPosition,
    /// The return value of `on_append`.
    pub value: T,
}

impl CommitLog {
    /// Opens or creates the log in `dir`, which must exist.
    ///
    /// The [`Replay`] contains the records of earlier runs. Recovery persists the end of the log,
    /// so every later start replays the same records until they are recycled.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &LogOptions,
        random: Arc<dyn Random>,
        clock: Arc<dyn Clock>,
    ) -> Result<(CommitLog, Replay)> {
        options.validate()?;
        let store = SegmentStore::new(disk, dir, random, clock.clone(), options.spares_max);
        let sealed_segments = Arc::new(SealedSegments::default());
        let recovered = recovery::recover(&store, options)?;
        store.remove_unencrypted_spares()?;
        let position = recovered.active.data_start();
        invariant!(position > recovered.end, "log positions are never reused");
        let tail = Tail::new(recovered.active, options.buffer_bytes_max);
        let register = |retained| ReplaySegment::register(retained, options, &sealed_segments);
        let segments = recovered.retained.into_iter().map(register).collect();
        let replay = Replay { segments, skipped: recovered.skipped_errors };
        let log = CommitLog {
            durability: options.durability,
            segment_bytes: options.segment_bytes,
            starts_small: options.starts_small,
            record_bytes_max: options.record_bytes_max(),
            clock,
            store,
            recovered_end: LogPosition(recovered.end),
            recovered_data_end: LogPosition(recovered.data_end),
            run_start: LogPosition(position),
            #[cfg(any(test, feature = "fault-injection"))]
            skips_syncs: false,
            written: AtomicU64::new(position),
            durable: AtomicU64::new(position),
            sync_requested: AtomicU64::new(0),
            archived: AtomicU64::new(0),
            archive_bytes_max: AtomicU64::new(0),
            pins: Mutex::default(),
            pinned_bytes_max: AtomicU64::new(u64::MAX),
            watermark_signal: Signal::for_requests(),
            work_signal: Signal::new(),
            failure: OnceLock::new(),
            sync_count: AtomicU64::new(0),
            sealed_segments,
            recycle_lock: Mutex::new(()),
            worker: Mutex::new(Worker::new(position)),
            has_sync_failed: Mutex::new(false),
            tail: AppendLock::new(tail),
        };
        Ok((log, replay))
    }

    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) fn with_injected_fault(self, fault: Option<crate::options::InjectedFault>) -> Self {
        CommitLog { skips_syncs: fault == Some(crate::options::InjectedFault::SkipLogSync), ..self }
    }

    /// Atomically appends one record of `mutations`, which touch `tables`.
    ///
    /// `on_append` receives the record's end position once. A [`CommitLog::with_lock`] whose
    /// position follows the record sees its effects. Calls for different records may overlap.
    pub fn append<T>(
        &self,
        mutations: &[&[u8]],
        tables: &[TableId],
        on_append: impl FnMut(LogPosition) -> T,
    ) -> Result<AppendOutcome<T>> {
        self.append_if(mutations, tables, || true, on_append, true)
    }

    /// Appends only if `precondition` holds, with no [`CommitLog::with_lock`] in between. The append
    /// is deferred unless `wake_worker` is set: the caller must then call
    /// [`CommitLog::submit_deferred`], and one call covers any number of records.
    pub fn append_if<T>(
        &self,
        mutations: &[&[u8]],
        tables: &[TableId],
        mut precondition: impl FnMut() -> bool,
        mut on_append: impl FnMut(LogPosition) -> T,
        wake_worker: bool,
    ) -> Result<AppendOutcome<T>> {
        let bytes = mutations.iter().map(|mutation| mutation.len()).sum::<usize>();
        if bytes > self.record_bytes_max {
            return Err(self.too_large_error(bytes));
        }
        let prefix = RecordPrefix::new(mutations, tables);
        if prefix.size() > self.record_bytes_max + RECORD_FRAMING_MAX {
            return Err(self.too_large_error(prefix.size()));
        }
        let mut finish = |Range { start, end }| {
            debug_assert!(start >= self.written().0, "no record is acknowledged before its append");
            let end = LogPosition(end);
            AppendedRecord { start: LogPosition(start), end, value: on_append(end) }
        };
        let record = (&prefix, mutations, tables);
        let appended = match self.tail.try_append(record, &mut precondition, &mut finish) {
            Ok(appended) => appended,
            Err(TryAppendError::PreconditionFailed) => {
                return Ok(AppendOutcome::PreconditionFailed);
            }
            Err(TryAppendError::Closed | TryAppendError::Full) => {
                let mut tail = self.tail.lock();
                if !precondition() {
                    return Ok(AppendOutcome::PreconditionFailed);
                }
                match tail.append(&prefix, mutations, tables, &self.sealed_segments)? {
                    Placement::At(extent) => finish(extent),
                    Placement::Full => return Ok(AppendOutcome::Full),
                    Placement::SegmentTooSmall => {
                        drop(tail);
                        self.work_signal.notify_all();
                        return Ok(AppendOutcome::Full);
                    }
                }
            }
        };
        if wake_worker {
            self.wake_worker();
        }
        Ok(AppendOutcome::Done(appended))
    }

    fn too_large_error(&self, bytes: usize) -> Error {
        let message = format!(
            "Mutation of {bytes} bytes is too large for the maximum size of {} bytes",
            self.record_bytes_max
        );
        Error::new(ErrorKind::TooLarge, message)
    }

    /// Runs `action` under the append lock, passing the tail position. Earlier records end at or
    /// before it, and later ones start at or after it.
    pub fn with_lock<T>(&self, action: impl FnOnce(LogPosition) -> T) -> T {
        let tail = self.tail.lock_against_preconditions();
        action(LogPosition(tail.position))
    }

    /// Returns the position up to which records are in the page cache and survive a process crash.
    #[must_use]
    pub fn written(&self) -> LogPosition {
        LogPosition(self.written.load(Ordering::SeqCst))
    }

    /// Returns the position up to which records are synced and survive a power loss.
    #[must_use]
    pub fn durable(&self) -> LogPosition {
        LogPosition(self.durable.load(Ordering::SeqCst))
    }

    /// Returns the watermark that responses wait for in this log's durability mode.
    #[must_use]
    pub fn acknowledged_position(&self) -> LogPosition {
        if self.durability.acknowledges_after_sync() { self.durable() } else { self.written() }
    }

    /// Returns the signal notified when a watermark advances, a segment is allocated or the log
    /// fails.
    #[must_use]
    pub fn signal(&self) -> &Signal {
        &self.watermark_signal
    }

    /// Returns the signal notified when [`CommitLog::sync_step`] has work.
    #[must_use]
    pub fn work_signal(&self) -> &Signal {
        &self.work_signal
    }

    /// Returns the fatal error that stopped the log, if any. The watermarks no longer advance after
    /// it, so pending requests must be failed.
    #[must_use]
    pub fn failure(&self) -> Option<Arc<Error>> {
        self.failure.get().cloned()
    }

    /// Returns the error if the last segment allocation ran out of disk space or file descriptors.
    /// Records that fit in the active segment are still accepted.
    pub fn next_segment_error(&self) -> Option<Arc<Error>> {
        self.tail.next_segment_error()
    }

    /// Removes the segments whose dirty intervals have all been flushed to durable SSTables, and
    /// returns their number.
    ///
    /// `is_flushed` receives a table and the interval from the start of its first record in the
    /// segment to the end of its last. A dropped table counts as flushed.
    ///
    /// `persist_gaps` receives the resulting gaps (see [`CommitLog::gaps`]) before any segment is
    /// removed. If it fails, no segment is removed.
    pub fn recycle(
        &self,
        is_flushed: &dyn Fn(TableId, LogPosition, LogPosition) -> bool,
        persist_gaps: &dyn Fn(BTreeSet<LogPosition>) -> Result<()>,
    ) -> Result<usize> {
        let _recycling_guard = self.recycle_lock.lock();
        let mut segments = self.sealed_segments.recyclable(self.durable().0, is_flushed);
        self.exempt_unread(&mut segments);
        if segments.is_empty() {
            return Ok(0);
        }
        debug_assert!(
            segments.is_sorted_by_key(|sealed| sealed.base),
            "the segments are in log order"
        );
        // Persist both the current and the resulting gaps, since the process may crash before the
        // segments are removed.
        let mut gaps = self.gaps();
        gaps.extend(self.gaps_without(&segments));
        persist_gaps(gaps)?;
        // Remove newest first, so that the only missing predecessors are those passed to
        // `persist_gaps`.
        for sealed in segments.iter().rev() {
            invariant!(sealed.end <= self.durable().0, "a segment is recycled only once durable");
            self.store.retire(&sealed.path, sealed.base, sealed.is_corrupt)?;
            self.sealed_segments.remove(sealed.base);
        }
        Ok(segments.len())
    }

    /// Returns the base positions of removed segments whose successor is still live. Pass these as
    /// [`LogOptions::gaps`] on the next start.
    #[must_use]
    pub fn gaps(&self) -> BTreeSet<LogPosition> {
        self.gaps_without(&[])
    }

    /// Returns the base of each live segment and of its predecessor.
    fn predecessor_links(&self) -> Vec<(u64, Option<u64>)> {
        // The append lock keeps segments from moving from the tail to the list of sealed segments.
        let tail = self.tail.lock();
        let mut links = self.sealed_segments.predecessor_links();
        links.extend(tail.segments().map(|segment| (segment.base(), segment.previous())));
        links
    }

    fn gaps_without(&self, removed: &[SealedSegment]) -> BTreeSet<LogPosition> {
        let mut links = BTreeMap::from_iter(self.predecessor_links());
        links.retain(|base, _| !removed.iter().any(|sealed| sealed.base == *base));
        let missing = links.values().flatten().filter(|base| !links.contains_key(base));
        missing.map(|base| LogPosition(*base)).collect()
    }

    /// Returns the positions of the oldest dirty segment and up to 64 of the tables that pin it.
    #[must_use]
    pub fn oldest_dirty(&self) -> Option<(Range<LogPosition>, Vec<TableId>)> {
        self.sealed_segments.oldest_dirty()
    }

    /// Returns the number of `fdatasync` calls for records since the log was opened.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.sync_count.load(Ordering::Relaxed)
    }

    /// Returns the number of live segments, including the active one.
    #[must_use]
    pub fn segment_count(&self) -> u64 {
        self.sealed_segments.len() as u64 + 1
    }

    fn publish_written(&self, position: u64) {
        invariant!(position >= self.written().0, "the written watermark never moves back");
        self.written.store(position, Ordering::SeqCst);
        if !self.durability.acknowledges_after_sync() {
            self.watermark_signal.notify_all();
        }
    }

    fn publish_durable(&self, position: u64) {
        invariant!(position >= self.durable().0, "syncs complete in write order");
        self.durable.store(position, Ordering::SeqCst);
        self.watermark_signal.notify_all();
    }

    /// Marks the log as permanently failed and returns the error for the caller. The first cause is
    /// retained.
    fn fail(&self, error: Error) -> Error {
        let caller_error = log_failed(&error);
        let error = self.failure.get_or_init(|| Arc::new(error)).clone();
        self.tail.lock().state = LogState::Failed(error);
        self.watermark_signal.notify_all();
        self.work_signal.notify_all();
        caller_error
    }
}

/// Maximum overhead (table ids and lengths) of a maximum-size record. Such a record and all headers
/// still fit in the smallest segment.
const RECORD_FRAMING_MAX: usize = 256;
