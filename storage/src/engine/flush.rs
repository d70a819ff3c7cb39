//! Memtable flush: switch the memtable, wait for its writers, write and index SSTables, commit
//! them to the manifest and recycle the log.
//!
//! Several memtables of one table may be written at once, but they are committed oldest first, so
//! the SSTables always hold a prefix of the table's writes.
//!
//! A crash before the manifest commit leaves orphan files, and the log still has all the data.
//! After the commit the log interval is covered, and replay skips it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::flush_scheduler::FlushClaim;
use super::memory::MemtableHandle;
use super::{EngineInner, JobStep, Table, UnindexedOutput};
use crate::compaction::{FlushWindows, PurgePolicy, Rewriter, ShardedWriter, TimeWindowStrategy};
use crate::error::Result;
use crate::manifest::{Edit, TableEdit};
use crate::model::{LogPosition, TableId};
use crate::options::{BlockLayout, StrategyOptions};
use crate::read::Budget;
use crate::sstable::{BlockingAccess, SsTable};

/// Poll interval while waiting for writers. They finish within microseconds, and the last one also
/// notifies the flush signal.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Poll interval while waiting for an earlier flush, whose end also notifies the flush signal.
const TURN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A flush in progress.
pub(super) struct FlushJob {
    /// For a memtable filled by replay, the log intervals whose data is in that memtable or already
    /// in SSTables.
    replayed_intervals: Option<Vec<LogInterval>>,
    stage: FlushStage,
    claim: FlushClaim,
}

/// Start and end of a range of log positions.
type LogInterval = (LogPosition, LogPosition);

enum FlushStage {
    Switch,
    AwaitWriters(FlushTarget),
    Write(FlushTarget, Box<Rewriter>),
    Index(FlushTarget, Box<UnindexedOutput>),
    /// This flush or an earlier one has failed. The memtable is written again later.
    Abandoned,
}

/// The memtable being flushed and the log intervals that its SSTables cover.
#[derive(Clone)]
struct FlushTarget {
    handle: Arc<MemtableHandle>,
    end: LogPosition,
    log_intervals: Vec<LogInterval>,
    /// The value of [`Table::cleanup_count`] when writing started.
    cleanup_count: u64,
}

impl FlushJob {
    pub(super) fn new(claim: FlushClaim, replayed_intervals: Option<Vec<LogInterval>>) -> FlushJob {
        FlushJob { replayed_intervals, stage: FlushStage::Switch, claim }
    }

    pub(super) fn step(
        &mut self,
        inner: &Arc<EngineInner>,
        budget: &mut Budget,
    ) -> Result<JobStep> {
        if let Some(retry_at) = self.claim.retry_at
            && inner.clock.monotonic() < retry_at
        {
            return Ok(JobStep::WaitUntil(retry_at));
        }
        let result = self.advance(inner, budget);
        let result = self.claim.table.finish_step(result);
        match &result {
            Ok(JobStep::Done) if matches!(self.stage, FlushStage::Abandoned) => {}
            Ok(JobStep::Done) => self.claim.record_success(),
            Ok(JobStep::Again | JobStep::WaitUntil(_)) => {}
            Err(error) => {
                // Deletes the output now, since the caller may keep the job while it backs off.
                self.stage = FlushStage::Abandoned;
                inner.metrics.flush_failures.add(1);
                self.claim.record_failure(error);
            }
        }
        if matches!(result, Ok(JobStep::Done) | Err(_)) {
            inner.memory.progress_signal.notify_all();
        }
        result
    }

    fn advance(&mut self, inner: &Arc<EngineInner>, budget: &mut Budget) -> Result<JobStep> {
        if self.claim.table.is_dropped() {
            return Ok(JobStep::Done);
        }
        match &mut self.stage {
            FlushStage::Switch => {
                let Some(mut target) = claim_memtable(inner, &mut self.claim) else {
                    return Ok(JobStep::Done);
                };
                if let Some(replayed_intervals) = self.replayed_intervals.take() {
                    target.log_intervals = replayed_intervals;
                }
                self.stage = FlushStage::AwaitWriters(target);
                Ok(JobStep::Again)
            }
            FlushStage::AwaitWriters(target) => {
                if !target.handle.is_quiescent() {
                    return Ok(JobStep::WaitUntil(inner.clock.monotonic() + WRITER_POLL_INTERVAL));
                }
                // A record may span several tables, so no SSTable may contain part of a record that
                // a power loss could remove from the log.
                if inner.log.durable() < target.end {
                    inner.log.sync()?;
                }
                target.cleanup_count = self.claim.table.cleanup_count.load(Ordering::SeqCst);
                debug_assert!(
                    target.handle.is_claimed.load(Ordering::SeqCst),
                    "one flush writes a memtable"
                );
                let rewriter = start_rewrite(inner, &self.claim.table, target);
                self.stage = FlushStage::Write(target.clone(), Box::new(rewriter));
                Ok(JobStep::Again)
            }
            FlushStage::Write(target, rewriter) => {
                let blocks = BlockingAccess::new(Some(&inner.cache));
                if !rewriter.step(&blocks, &|_| PurgePolicy::NEVER_PURGE, None, budget)? {
                    return Ok(JobStep::Again);
                }
                let files = rewriter.output.finish()?;
                let memtable = &target.handle.memtable;
                debug_assert!(
                    files.iter().all(|file| file.stats().min_timestamp >= memtable.min_timestamp()),
                    "a memtable's minimum timestamp protects all its data from a purge"
                );
                debug_assert!(
                    files.iter().all(|file| file.stats().max_timestamp <= memtable.max_timestamp()),
                    "a read that skips a memtable by timestamp misses nothing"
                );
                drop(blocks);
                let output = Box::new(UnindexedOutput::new(inner, files));
                self.stage = FlushStage::Index(target.clone(), output);
                self.advance(inner, budget)
            }
            FlushStage::Index(target, output) => {
                if !output.step(&self.claim.table, budget) {
                    return Ok(JobStep::Again);
                }
                match commit_turn(&self.claim.table, target) {
                    CommitTurn::Now => {}
                    CommitTurn::AfterRunningFlush => {
                        let poll_at = inner.clock.monotonic() + TURN_POLL_INTERVAL;
                        return Ok(JobStep::WaitUntil(poll_at));
                    }
                    CommitTurn::AfterRetry => {
                        // Waiting could occupy the worker that the retry needs.
                        self.stage = FlushStage::Abandoned;
                        return Ok(JobStep::Done);
                    }
                }
                let files = output.take_files();
                if commit_flush(inner, &self.claim.table, target, files)? {
                    return Ok(JobStep::Done);
                }
                self.stage = FlushStage::AwaitWriters(target.clone());
                Ok(JobStep::Again)
            }
            FlushStage::Abandoned => Ok(JobStep::Done),
        }
    }
}

/// Claims the oldest switched memtable that no flush is writing. If there is none, switches out the
/// active memtable unless it is empty.
fn claim_memtable(inner: &EngineInner, claim: &mut FlushClaim) -> Option<FlushTarget> {
    let table = claim.table.clone();
    let change_guard = table.lock_view();
    let view = table.view.load_full();
    let unclaimed = view.flushing.iter().position(|m| !m.is_claimed.load(Ordering::SeqCst));
    if unclaimed.is_none() {
        table.needs_flush.store(false, Ordering::Release);
        if view.active.is_idle() {
            return None;
        }
        inner.log.with_lock(|tail| {
            table.switch_memtable(&change_guard, inner.memory.new_memtable(table.id, tail))
        });
    }
    let index = unclaimed.unwrap_or(view.flushing.len());
    let view = table.view.load();
    let handle = view.flushing.get(index)?.clone();
    let start = handle.start;
    let end = view.flushing.get(index + 1).unwrap_or(&view.active).start;
    claim.choose(handle.clone());
    Some(FlushTarget { handle, end, log_intervals: vec![(start, end)], cleanup_count: 0 })
}

/// When a written memtable may be committed.
enum CommitTurn {
    Now,
    AfterRunningFlush,
    /// After an earlier memtable that no flush is writing.
    AfterRetry,
}

fn commit_turn(table: &Table, target: &FlushTarget) -> CommitTurn {
    let _change_guard = table.lock_view();
    let flushing = &table.view.load().flushing;
    let is_claimed = |handle: &Arc<MemtableHandle>| handle.is_claimed.load(Ordering::SeqCst);
    match flushing.iter().position(|handle| Arc::ptr_eq(handle, &target.handle)) {
        // After a truncation, the commit only removes the files.
        None | Some(0) => CommitTurn::Now,
        Some(index) if flushing[..index].iter().all(is_claimed) => CommitTurn::AfterRunningFlush,
        Some(_) => CommitTurn::AfterRetry,
    }
}

fn start_rewrite(inner: &EngineInner, table: &Table, target: &FlushTarget) -> Rewriter {
    let mut options = inner.writer_options(table);
    options.log_intervals.clone_from(&target.log_intervals);
    if options.layout == BlockLayout::Adaptive {
        // Writes may be waiting for this flush, and its file will soon be compacted.
        options.layout = BlockLayout::Rows;
        options.has_small_blocks = true;
    }
    let output = ShardedWriter::new(&inner.manifest, &inner.cache, options, 1);
    // The end position of a memtable filled by replay is arbitrary. That is safe, because replay
    // has already omitted cleaned-up ranges.
    let end = target.log_intervals.iter().map(|(_, end)| *end).max().unwrap_or(target.end);
    let cleanup_ranges = inner.manifest.state().cleanup_ranges_in_log(table.id, end);
    let memtable = &target.handle.memtable;
    let windows = match &table.options.load().compaction.strategy {
        StrategyOptions::TimeWindow(options) => {
            let strategy = TimeWindowStrategy::new(options, &inner.options);
            FlushWindows::new(strategy, memtable, inner.purge_clock.now().seconds)
        }
        StrategyOptions::Unified(_) => None,
    };
    Rewriter::flush(Arc::clone(memtable), output, windows).with_cleanup_ranges(vec![cleanup_ranges])
}

/// Replaces the memtable with its SSTables. Returns `false` if a cleanup started in the meantime,
/// in which case the memtable must be written again.
fn commit_flush(
    inner: &EngineInner,
    table: &Table,
    target: &FlushTarget,
    files: Vec<Arc<SsTable>>,
) -> Result<bool> {
    let change_guard = table.lock_view();
    let view = table.view.load_full();
    let is_current = view.flushing.iter().any(|queued| Arc::ptr_eq(queued, &target.handle));
    if !is_current || table.is_dropped() {
        // The table was truncated or dropped during the flush, so the files are orphans.
        return inner.remove_files(&files).map(|()| true);
    }
    if table.cleanup_count.load(Ordering::SeqCst) != target.cleanup_count {
        return inner.remove_files(&files).map(|()| false);
    }
    debug_assert!(target.handle.is_quiescent(), "a flush misses no write");
    #[cfg(any(test, feature = "fault-injection"))]
    inner.recycle_too_early(table.id, target.end)?;
    let mut edits: Vec<Edit> =
        files.iter().flat_map(|file| sstable_added_edits(table.id, file)).collect();
    let to_covered_edit =
        |&(start, end): &LogInterval| Edit::Table(table.id, TableEdit::FlushedInterval(start, end));
    edits.extend(target.log_intervals.iter().map(to_covered_edit));
    edits.extend(table.late_arrival_edits(&inner.manifest.state()));
    inner.commit_files(edits, &files)?;
    table.install_flush(&change_guard, &target.handle, &files);
    table.link_ready_snapshots(&change_guard, inner.disk());
    drop(change_guard);
    inner.metrics.flushes.add(1);
    inner.metrics.flush_bytes.add(files.iter().map(|file| file.file_bytes()).sum());
    inner.compactions.schedule_recent(table);
    inner.recycle_log().map(|()| true)
}

/// Returns the manifest edits that add an SSTable.
pub(crate) fn sstable_added_edits(
    table: TableId,
    file: &SsTable,
) -> impl Iterator<Item = Edit> + use<> {
    let id = file.id();
    let keys = file.stats().keys.as_ref();
    let tokens = keys.map(|(first, last)| TableEdit::SsTableTokens(id, (first.token, last.token)));
    let added = TableEdit::AddSsTable { id, file_bytes: file.file_bytes() };
    std::iter::once(added).chain(tokens).map(move |edit| Edit::Table(table, edit))
}
