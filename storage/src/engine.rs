//! The [`Engine`], the main entry point of this crate.
//!
//! The engine owns no threads. The caller polls it for jobs (log sync, flush, compaction) and runs
//! them in steps.
//!
//! Commit log positions for one table:
//!
//! ```text
//!   covered by SSTables | flushing memtables | active memtable       |
//!   0 ---------------- s1 --------- s2 ----- s3 ------------------- tail
//!                                        durable <= written <= tail
//!   the log may be recycled up to s1, as far as this table is concerned;
//!   a flush goes to the manifest only once durable has reached the end of its memtable
//! ```
//!
//! Every record lands in exactly one memtable of each table it touches, because writers look up the
//! active memtable, and a switch replaces it, under the log's append lock. A flush waits for
//! writers that have registered with its memtable but not yet applied their update.
//!
//! Lock order: a table's view lock, the log's append lock, the manifest. Reads and writes never
//! take the first or the last.

mod archive;
mod cleanup;
mod clock;
mod compaction_scheduler;
mod compactions;
mod corruption;
mod ddl;
mod delayed_writes;
mod digest;
mod disk_status;
mod encryption;
mod export;
#[cfg(any(test, feature = "fault-injection"))]
mod fault_injection;
mod flush;
mod flush_scheduler;
mod indexes;
mod ingest;
mod integrity;
mod job;
mod late_writes;
mod layout;
mod lifecycle;
mod memory;
mod open;
mod operations;
mod quarantine;
mod range_export;
mod recent_inputs;
mod registry;
mod repair;
mod replay;
mod scan;
mod snapshot;
mod sstable_set;
mod stats;
mod table;
mod verify;
mod withhold;
mod write;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::io_budget::IoBudget;
use helenus_platform::signal::Signal;

pub use archive::LogPin;
pub use clock::{Downtime, TrustedClock};
pub use compactions::{AbortedCompactions, Compactions, FinishedCompaction, RunningCompaction};
pub use corruption::CorruptSsTable;
pub use delayed_writes::RequestTime;
pub use digest::{Digest, SpanDigester};
pub use disk_status::SpaceShortage;
pub use indexes::IndexStatus;
pub use ingest::{Ingest, IngestOutcome};
pub use integrity::Integrity;
pub use job::{Job, JobKind};
pub use late_writes::UnrepairedData;
pub use layout::CompressionStats;
pub use operations::{ReadTracker, TableLatencies};
pub use quarantine::{Quarantine, QuarantineReport, SalvageMode};
pub use range_export::{ExportMode, ExportedFile, RangeExport};
pub use scan::{ScanOptions, SpanScanner, SpanSink};
pub use snapshot::{Snapshot, SnapshotFile};
pub use stats::{Statistics, TableStats};
pub(crate) use table::TableView;
pub use write::WriteOutcome;

use crate::error::{Error, ErrorKind, Result, table_not_found};
use crate::log::CommitLog;
pub use crate::log::LogHandle;
use crate::manifest::{Edit, Manifest};
use crate::metrics::Metrics;
use crate::model::{LogPosition, ReadTime, RowRef, TableId};
use crate::options::{BlockLayout, Compression, Options};
use crate::read::{
    BlockList, Budget, Cursor, Flow, LookupKeys, LookupStatus, ReadCommand, ReadContext,
    ReadExplanation, ReadStatus, RowLookup, Sink,
};
use crate::replica::ReplicaRead;
use crate::sstable::{BlockCache, FileCache, SsTable, WriterOptions};
pub use crate::worklist::JobStep;
use crate::worklist::Worklists;
pub(crate) use clock::PurgeTime;
use compaction_scheduler::CompactionScheduler;
pub(crate) use corruption::UnreadableSsTable;
pub(crate) use flush::sstable_added_edits;
use flush_scheduler::FlushScheduler;
pub(crate) use indexes::UnindexedOutput;
use lifecycle::Lifecycle;
use memory::MemtablePool;
use registry::TableRegistry;
pub(crate) use sstable_set::{ReadOrder, total_bytes};
pub(crate) use table::{CompactionState, Table};

/// A handle to an open data directory. Cheap to clone.
///
/// It reads, writes, changes tables and hands out jobs. Each other responsibility has a handle of
/// its own: [`Engine::commit_log`], [`Engine::compactions`], [`Engine::integrity`],
/// [`Engine::statistics`] and [`Engine::purge_clock`].
///
/// The directory lock is released by [`Engine::close`], or when the last handle and job are
/// dropped.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<EngineInner>,
}

/// The components shared by all [`Engine`] handles and jobs.
///
/// Each component owns and synchronizes its state. The methods of this type are the operations that
/// must order changes across the commit log, the manifest and a table.
pub(crate) struct EngineInner {
    // Immutable after open.
    pub(crate) options: Options,
    pub(crate) clock: Arc<dyn Clock>,

    // Internally synchronized.
    pub(crate) log: CommitLog,
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) cache: Arc<BlockCache>,
    files: Arc<FileCache>,
    pub(crate) memory: Arc<MemtablePool>,
    pub(crate) purge_clock: TrustedClock,
    /// See [`EngineInner::record_missing_properties`].
    has_checked_properties: AtomicBool,
    pub(crate) metrics: Metrics,
    pub(crate) tables: TableRegistry,
    pub(crate) compactions: CompactionScheduler,
    /// Input bytes that running compactions have yet to process.
    pub(crate) compacting_bytes: Arc<AtomicU64>,
    space_shortage: disk_status::ShortageCell,
    /// Set once any table is incomplete or withheld, so that healthy nodes skip the lookup.
    has_had_incomplete: AtomicBool,
    worklists: Arc<Worklists>,
    flushes: Arc<FlushScheduler>,
    lifecycle: Lifecycle,
    verify_signal: Signal,
    /// Set once log replay has finished.
    log_corruption: OnceLock<Vec<Error>>,
    discarded_index_files: Vec<Error>,
}

impl EngineInner {
    /// Returns the error from the latest segment allocation or flush, if it is a shortage of this
    /// `kind`. Both retry every second.
    fn shortage(&self, kind: ErrorKind) -> Option<Arc<Error>> {
        let log_error = self.log.next_segment_error().filter(|error| error.kind() == kind);
        log_error.or_else(|| self.flushes.shortage(kind, &self.tables))
    }

    /// Returns the tables with a corrupt SSTable or an incomplete range.
    fn corrupt_tables(&self) -> Vec<Arc<Table>> {
        let mut tables = Vec::new();
        for (table, entry) in self.tables.listed(&self.worklists.corrupt) {
            if table.corrupt_sstable_count() == 0 && table.view.load().incomplete.is_empty() {
                entry.remove();
            } else {
                tables.push(table);
            }
        }
        tables
    }

    /// Recycles commit log segments that are no longer needed.
    pub(crate) fn recycle_log(&self) -> Result<()> {
        let state = self.manifest.state();
        let tables = self.tables.load_full();
        // A record is obsolete if the manifest marks it as flushed, or if every non-empty memtable
        // starts after it, in which case no memtable holds its data.
        let is_flushed = |id: TableId, end: LogPosition| {
            let oldest = tables.get(&id).map(|table| table.view.load().oldest_unflushed());
            oldest.is_some_and(|oldest| oldest.is_none_or(|oldest| oldest >= end))
        };
        let is_obsolete = |id, start, end| state.covers(id, start, end) || is_flushed(id, end);
        self.limit_unread_log();
        match self.log.recycle(&is_obsolete, &|gaps| self.commit_gaps(gaps)) {
            // The caller's own work is complete, and the next flush recycles the segments.
            Err(error) if error.kind() == ErrorKind::TooManyOpenFiles => {}
            Err(error) => return Err(error),
            Ok(_) => {}
        }
        self.flushes.update_log_start(&self.log);
        Ok(())
    }

    /// Persists the gaps left by recycled segments, so that recovery does not report them as lost.
    pub(crate) fn commit_gaps(&self, positions: BTreeSet<LogPosition>) -> Result<()> {
        if self.manifest.state().log_gaps == positions {
            return Ok(());
        }
        self.commit(vec![Edit::LogGaps(positions)])
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        self.manifest.directory().disk.as_ref()
    }

    pub(crate) fn writer_options(&self, table: &Table) -> WriterOptions {
        let options = table.options.load();
        // A file must not appear to predate a repair, even if the clock has gone back.
        let written_at = self.purge_clock.now().seconds.max(table.repairs.latest_start());
        let layout = match self.options.block_layout {
            BlockLayout::Adaptive if options.compression == Compression::None => BlockLayout::Rows,
            layout => layout,
        };
        WriterOptions {
            layout,
            compression: options.compression,
            compression_level: options.compression_level,
            compress_ratio_min: options.compress_ratio_min,
            bloom_fp_chance: options.bloom_fp_chance,
            block_bytes: options.block_bytes.unwrap_or(self.options.block_bytes),
            origin: self.options.host_id,
            written_at: u32::try_from(written_at).unwrap_or(0),
            ..WriterOptions::new(table.id)
        }
    }

    /// Commits edits that add `files`, and deletes the files if the commit definitely did not take
    /// effect.
    pub(crate) fn commit_files(&self, mut edits: Vec<Edit>, files: &[Arc<SsTable>]) -> Result<()> {
        edits.extend(files.iter().map(|file| Edit::SsTableProperties(file.properties().clone())));
        let result = self.commit(edits);
        if result.is_err() && self.manifest.failure().is_none() {
            // The commit error is more informative than a removal error.
            let _ = self.remove_files(files);
        }
        result
    }

    /// Appends the trusted time and the durable log position to `edits`.
    fn with_clock_and_log_edits(&self, mut edits: Vec<Edit>) -> Vec<Edit> {
        let time = self.purge_clock.now();
        if !time.is_suspended {
            edits.push(Edit::TrustedTime(time.seconds));
        }
        let doubt = self.purge_clock.doubt();
        if self.manifest.state().clock_doubt != Some(doubt) {
            edits.push(Edit::ClockDoubt(doubt));
        }
        edits.push(Edit::LogDurable(self.log.durable()));
        edits
    }

    /// Commits `edits` along with the trusted time and the durable log position.
    pub(crate) fn commit(&self, edits: Vec<Edit>) -> Result<()> {
        let result = self.manifest.commit(&self.with_clock_and_log_edits(edits));
        if result.is_ok() && !self.has_checked_properties.swap(true, Ordering::Relaxed) {
            // The next run tries again, and opens the files meanwhile.
            let _ = self.record_missing_properties();
        }
        self.propagate_manifest_failure();
        result
    }

    /// Adds the properties of the SSTables that were written before the manifest could hold them.
    fn record_missing_properties(&self) -> Result<()> {
        const EDITS_PER_COMMIT: usize = 1024;
        let state = self.manifest.state();
        let mut edits = Vec::new();
        for table in self.tables.load_full().values() {
            let Some(table_state) = state.tables.get(&table.id) else { continue };
            for file in table.view.load().sstables() {
                if table_state.sstables.get(&file.id()).is_some_and(|s| s.properties.is_none()) {
                    edits.push(Edit::SsTableProperties(file.properties().clone()));
                }
            }
        }
        edits.chunks(EDITS_PER_COMMIT).try_for_each(|edits| self.manifest.commit(edits))
    }

    /// Fails the engine if the manifest has failed, which can happen even after a successful
    /// commit.
    fn propagate_manifest_failure(&self) {
        if let Some(cause) = self.manifest.failure() {
            self.lifecycle.fail(cause);
        }
    }

    /// Deletes SSTables that neither the engine nor the manifest references. Reads continue.
    pub(crate) fn remove_files(&self, files: &[Arc<SsTable>]) -> Result<()> {
        for file in files {
            self.remove_index_file(file);
            self.cache.evict_table(file);
            file.file().remove()?;
        }
        Ok(())
    }
}

impl Engine {
    /// Returns the positions of the commit log.
    #[inline]
    pub fn commit_log(&self) -> LogHandle<'_> {
        LogHandle { log: &self.inner.log }
    }

    /// Returns the controls and the progress of compactions.
    #[inline]
    pub fn compactions(&self) -> Compactions<'_> {
        Compactions { inner: &self.inner }
    }

    /// Returns the means to find corruption and to recover from it.
    #[inline]
    pub fn integrity(&self) -> Integrity<'_> {
        Integrity { inner: &self.inner }
    }

    /// Returns the statistics of the tables.
    #[inline]
    pub fn statistics(&self) -> Statistics<'_> {
        Statistics { inner: &self.inner }
    }

    /// Returns the clock by which tombstones are purged.
    #[inline]
    pub fn purge_clock(&self) -> &TrustedClock {
        &self.inner.purge_clock
    }

    /// Writes mutations atomically, as one commit log record.
    pub fn write(&self, mutations: &[&[u8]]) -> Result<WriteOutcome> {
        self.inner.write(mutations, u64::MAX, RequestTime::EXEMPT, false)
    }

    /// Like [`Engine::write`], but does not wake the log worker. The caller must call
    /// [`LogHandle::submit_deferred_writes`] afterwards; one call covers any number of writes.
    pub fn write_deferred(&self, mutations: &[&[u8]]) -> Result<WriteOutcome> {
        self.inner.write(mutations, u64::MAX, RequestTime::EXEMPT, true)
    }

    /// Like [`Engine::write`] or [`Engine::write_deferred`], for mutations created at `as_of`, a
    /// monotonic logical time chosen by the caller.
    ///
    /// Updates to tables [truncated](Engine::truncate) after `as_of` are dropped, so a delayed
    /// mutation cannot resurrect data. The write succeeds even if all of its updates are dropped.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Delayed`], with nothing applied, if one of the tables
    /// may have purged a tombstone that followed `requested_at`.
    pub fn write_as_of(
        &self,
        mutations: &[&[u8]],
        as_of: u64,
        requested_at: RequestTime,
        deferred: bool,
    ) -> Result<WriteOutcome> {
        self.inner.write(mutations, as_of, requested_at, deferred)
    }

    /// Returns the maximum total size of one write's mutations: half a commit log segment.
    pub fn write_bytes_max(&self) -> usize {
        self.inner.log.record_bytes_max
    }

    /// Resumes a read from `cursor` until the budget is exhausted. Never blocks.
    pub fn read(
        &self,
        command: &ReadCommand,
        cursor: &mut Cursor,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<ReadStatus> {
        let inner = &self.inner;
        let tables = inner.tables.load();
        let table = tables.get(&command.table).ok_or_else(|| table_not_found(command.table))?;
        if !cursor.iterator.is_suspended() {
            command.validate()?;
            inner.metrics.reads.add(1);
        }
        table.begin_read(&mut cursor.tracker, &command.partitions, &*inner.clock);
        let context = self.read_context(table, command);
        let outcome = cursor.run(&table.view, command, sink, budget, &context);
        if !outcome.as_ref().is_ok_and(ReadStatus::is_suspended)
            && let Some(tracker) = cursor.tracker.end(cursor.scanned())
        {
            let sstables = cursor.iterator.progress().sstable_count;
            let scanned = cursor.take_unrecorded();
            table.record_read(tracker, scanned, &command.partitions, sstables, &*inner.clock);
        }
        self.record_read_outcome(table, outcome)
    }

    /// Passes the live rows among `keys` to `sink`, each with the index of its key. Never blocks.
    ///
    /// This is several times faster than a [read](Engine::read) of the same rows. Of `command`, it
    /// uses the table, the columns, the time and `bypass_cache`. Each call sees the latest data.
    pub fn look_up(
        &self,
        command: &ReadCommand,
        keys: &dyn LookupKeys,
        lookup: &mut RowLookup,
        sink: &mut dyn FnMut(usize, RowRef<'_>) -> Flow,
        budget: &mut Budget,
    ) -> LookupStatus {
        let inner = &self.inner;
        let tables = inner.tables.load();
        let Some(table) = tables.get(&command.table) else { return LookupStatus::NeedsRead };
        let view = table.view.load();
        if view.is_withheld || !view.incomplete.is_empty() || !view.unreadable.is_empty() {
            return LookupStatus::NeedsRead;
        }
        if !lookup.tracker.is_counted {
            inner.metrics.reads.add(1);
        }
        table.begin_read(&mut lookup.tracker, &command.partitions, &*inner.clock);
        let context = self.read_context(table, command);
        let status = lookup.run(&view, command, keys, sink, budget, &context);
        if status == LookupStatus::Done
            && let Some(tracker) = lookup.tracker.end(lookup.scanned)
        {
            table.record_read(tracker, lookup.scanned, &command.partitions, 0, &*inner.clock);
        }
        status
    }

    /// Resumes a replica read, like [`Engine::read`].
    ///
    /// The page is ready on `ReadStatus::Done` (complete) and `ReadStatus::Stopped` (a limit was reached).
    pub fn read_replica(&self, read: &mut ReplicaRead, budget: &mut Budget) -> Result<ReadStatus> {
        let inner = &self.inner;
        let tables = inner.tables.load();
        let id = read.command().read.table;
        let table = tables.get(&id).ok_or_else(|| table_not_found(id))?;
        let mut tracker = read.tracker;
        if !read.iterator.is_suspended() {
            read.command().read.validate()?;
            if !tracker.is_counted {
                inner.metrics.reads.add(1);
            }
        }
        table.begin_read(&mut tracker, &read.command().read.partitions, &*inner.clock);
        let context = self.read_context(table, &read.command().read);
        let gc_before = |read: &ReadCommand| {
            let (first, last) = read.partitions.token_bounds();
            context.time.counted_from.min(table.repaired_before(first, last))
        };
        let outcome = read.run(&table.view, gc_before, budget, &context);
        if !outcome.as_ref().is_ok_and(ReadStatus::is_suspended)
            && let Some(tracker) = tracker.end(read.scanned())
        {
            let partitions = &read.command().read.partitions;
            let sstables = read.iterator.progress().sstable_count;
            table.record_read(tracker, read.scanned(), partitions, sstables, &*inner.clock);
        }
        read.tracker = tracker;
        self.record_read_outcome(table, outcome)
    }

    #[inline]
    fn read_context(&self, table: &Table, command: &ReadCommand) -> ReadContext<'_> {
        let counted_from = command.now.saturating_sub(table.options.load().gc_grace_seconds);
        let time = ReadTime { now: command.now, counted_from };
        ReadContext {
            cache: &self.inner.cache,
            metrics: &self.inner.metrics,
            time,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: self.inner.options.injected_fault,
        }
    }

    fn record_read_outcome(
        &self,
        table: &Table,
        outcome: Result<ReadStatus>,
    ) -> Result<ReadStatus> {
        let inner = &self.inner;
        let status = outcome.map_err(|error| table.report_error(error))?;
        match &status {
            ReadStatus::NeedsBlocks(_) => inner.metrics.reads_waited.add(1),
            ReadStatus::TombstoneLimit => inner.metrics.reads_tombstone_limit.add(1),
            ReadStatus::Done | ReadStatus::Stopped | ReadStatus::Yield => {}
        }
        Ok(status)
    }

    /// Fetches blocks for a replica read. Blocks on disk I/O.
    pub fn fetch_replica(&self, blocks: BlockList, read: &mut ReplicaRead) -> Result<()> {
        self.inner.metrics.blocks_fetched.add(blocks.len() as u64);
        let result = read.iterator.fetch(blocks, &self.inner.cache);
        result.map_err(|error| self.inner.tables.report_error(error))
    }

    /// Returns the budget that paces compactions. Other background work on the same disk shares it.
    pub fn io_budget(&self) -> &IoBudget {
        &self.inner.compactions.io_budget
    }

    /// Returns the block cache shared by all tables.
    pub fn block_cache(&self) -> &BlockCache {
        &self.inner.cache
    }

    /// Reports the sources that `command` would currently read, and why the others are skipped.
    pub fn explain_read(&self, command: &ReadCommand) -> Result<ReadExplanation> {
        let table = self.inner.tables.get(command.table)?;
        Ok(ReadExplanation::new(&table.view.load(), command))
    }

    /// Fetches blocks for a read. Blocks on disk I/O.
    pub fn fetch(&self, blocks: BlockList, cursor: &mut Cursor) -> Result<()> {
        self.inner.metrics.blocks_fetched.add(blocks.len() as u64);
        let result = cursor.iterator.fetch(blocks, &self.inner.cache);
        result.map_err(|error| self.inner.tables.report_error(error))
    }

    /// Runs a read to completion, blocking on disk I/O as needed.
    pub fn read_blocking(
        &self,
        command: &ReadCommand,
        cursor: &mut Cursor,
        sink: &mut dyn Sink,
    ) -> Result<ReadStatus> {
        loop {
            match self.read(command, cursor, sink, &mut Budget::UNLIMITED.clone())? {
                ReadStatus::NeedsBlocks(blocks) => self.fetch(blocks, cursor)?,
                ReadStatus::Yield => {}
                status => return Ok(status),
            }
        }
    }

    /// Starts a new commit log segment, so that the next flush of all tables frees the earlier ones.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed, or if no segment can be created.
    pub fn switch_log_segment(&self) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        self.inner.log.switch_segment()?;
        self.inner.recycle_log()
    }

    /// Requests a background flush of one table, or of all tables.
    ///
    /// All earlier writes are in SSTables once `is_flushed` is true for the returned position.
    /// Recheck when `work_signal(JobKind::Flush)` is notified; the request need not be repeated.
    pub fn flush(&self, table: Option<TableId>) -> Result<LogPosition> {
        let inner = &self.inner;
        inner.lifecycle.check_not_closed()?;
        // Read the tail before the request. Otherwise a concurrent memtable switch could clear the
        // request and leave later writes below the returned position unflushed.
        let tail = inner.log.with_lock(|tail| tail);
        match table {
            Some(table) => inner.flushes.request([&inner.tables.get(table)?]),
            None => inner.flushes.request(inner.tables.load().values()),
        }
        Ok(tail)
    }

    /// Returns whether all writes before `position` are in SSTables.
    pub fn is_flushed(&self, table: Option<TableId>, position: LogPosition) -> bool {
        let tables = self.inner.tables.load();
        let is_flushed = |table: &Arc<Table>| table.view.load().is_flushed(position);
        if let Some(table) = table {
            return tables.get(&table).is_none_or(is_flushed);
        }
        // While a flush of all tables is running, the first of these gives the answer.
        let mut pending = self.inner.tables.listed(&self.inner.worklists.flush);
        pending.all(|(table, _)| is_flushed(&table)) && tables.values().all(is_flushed)
    }

    /// Starts a snapshot of exactly the data written so far to the tables in `targets`.
    ///
    /// Each table's SSTables are hard-linked into the directory paired with it, which must exist
    /// and be empty. Blocks on disk I/O.
    pub fn begin_snapshot(&self, targets: &[(TableId, PathBuf)]) -> Result<Snapshot> {
        self.inner.begin_snapshot(targets, false)
    }

    /// Rejects writes and table changes until the engine is reopened. Reads and background work
    /// continue.
    ///
    /// Writes already in flight may still be applied, so keep flushing until `is_flushed` stays
    /// true.
    pub fn drain(&self) {
        self.inner.lifecycle.drain();
    }

    /// Whether [`Engine::drain`] has been called.
    pub fn is_drained(&self) -> bool {
        self.inner.lifecycle.is_drained()
    }

    /// Returns an upper bound for the clock by which any run has purged tombstones, in seconds since
    /// the Unix epoch.
    pub fn latest_purge_time(&self) -> i64 {
        self.inner.purge_clock.now().seconds.max(self.inner.manifest.state().trusted_time)
    }

    /// Returns whether a table has flushed a write since it was created or last truncated.
    pub fn has_flushed(&self, table: TableId) -> bool {
        let state = self.inner.manifest.state();
        state.tables.get(&table).is_some_and(|table| {
            table.flushed_intervals.iter().any(|(_, end)| end > table.truncated_at)
        })
    }

    /// Returns whether a table exists.
    pub fn has_table(&self, table: TableId) -> bool {
        self.inner.tables.load().contains_key(&table)
    }

    /// Returns the ids of all open tables in ascending order.
    pub fn tables(&self) -> Vec<TableId> {
        self.inner.tables.load().keys().copied().collect()
    }

    /// Returns the engine's metrics.
    pub fn metrics(&self) -> &Metrics {
        let inner = &self.inner;
        inner.metrics.memtable_bytes_now.set(inner.memory.bytes() as u64);
        let mut corrupt_count = 0;
        let mut incomplete_count = 0;
        for table in inner.corrupt_tables() {
            corrupt_count += table.corrupt_sstable_count();
            incomplete_count += table.view.load().incomplete.len();
        }
        inner.metrics.sstables_corrupt_now.set(corrupt_count as u64);
        inner.metrics.incomplete_ranges_now.set(incomplete_count as u64);
        inner.metrics.clock_jumps_now.set(inner.purge_clock.jumps());
        &inner.metrics
    }

    /// Returns the fatal error, if any, that makes the engine reject writes until it is reopened.
    pub fn failure(&self) -> Option<Arc<Error>> {
        self.inner.lifecycle.failure().or_else(|| self.inner.log.failure())
    }

    /// Returns whether memtable space is exhausted until a flush completes.
    pub fn is_memory_full(&self) -> bool {
        self.inner.memory.is_full()
    }

    /// Returns the signal notified when memtable space is freed, a flush or compaction ends or
    /// fails, or the engine closes.
    pub fn progress_signal(&self) -> &Signal {
        &self.inner.memory.progress_signal
    }

    /// Returns the disk-full error if writes are being rejected, or soon will be, for lack of disk
    /// space. Writes resume automatically once space is available.
    pub fn disk_full(&self) -> Option<Arc<Error>> {
        self.check_disk_space(false)
            .err()
            .map(Arc::new)
            .or_else(|| self.inner.shortage(ErrorKind::DiskFull))
    }

    /// Stops background work, rejects further writes, syncs the commit log and releases the
    /// directory lock.
    ///
    /// Does not flush memtables, since replay is fast. Waits for job steps running on other
    /// threads.
    pub fn close(&self) -> Result<()> {
        self.close_with(true)
    }

    /// Like [`Engine::close`], but does not write to the manifest, whose state in memory a panic may
    /// have left inconsistent.
    pub fn close_after_panic(&self) -> Result<()> {
        self.close_with(false)
    }

    fn close_with(&self, records_log_files: bool) -> Result<()> {
        let inner = &self.inner;
        if !inner.lifecycle.begin_close() {
            return Ok(());
        }
        inner.flushes.signal.notify_all();
        inner.worklists.compaction_signal.notify_all();
        inner.verify_signal.notify_all();
        inner.memory.progress_signal.notify_all();
        let _exclusive = inner.lifecycle.exclude_writers();
        let mut result = inner.log.close();
        if result.is_ok() && records_log_files {
            // Record the segment list to detect files that go missing before the next open.
            let files = open::log_files(inner.manifest.directory(), &inner.options);
            result = files.and_then(|files| inner.commit(vec![Edit::LogClosed(files)]));
        }
        while inner.files.delete_unused() {}
        inner.manifest.directory().unlock();
        result
    }
}
