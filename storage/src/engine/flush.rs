//! Memtable flush: switch the memtable, wait for its writers, write SSTables, commit them to the
//! manifest and recycle the log.
//!
//! A crash before the manifest commit leaves orphan files, and the log still has all the data.
//! After the commit the log interval is covered, and replay skips it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::flush_scheduler::FlushClaim;
use super::memory::MemtableGeneration;
use super::{EngineInner, JobStep, Table};
use crate::compaction::{PurgePolicy, Rewriter, ShardedWriter};
use crate::error::Result;
use crate::manifest::Edit;
use crate::model::{LogPosition, TableId};
use crate::read::Budget;
use crate::sstable::{BlockingAccess, SsTable};

/// Poll interval while waiting for writers. They finish within microseconds, and the last one also
/// notifies the flush signal.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A flush in progress.
pub(super) struct FlushJob {
    /// For a memtable filled by replay, the log intervals contained in it or in SSTables.
    replayed: Option<Vec<LogInterval>>,
    stage: FlushStage,
    claim: FlushClaim,
}

/// Start and end of a range of log positions.
type LogInterval = (LogPosition, LogPosition);

enum FlushStage {
    Switch,
    AwaitWriters(FlushTarget),
    /// Includes the value of [`Table::cleanup_count`] when writing started.
    Write(FlushTarget, Box<Rewriter>, u64),
}

/// The memtable being flushed and the log intervals that its SSTables cover.
#[derive(Clone)]
struct FlushTarget {
    generation: Arc<MemtableGeneration>,
    end: LogPosition,
    covered: Vec<LogInterval>,
}

impl FlushJob {
    pub(super) fn new(claim: FlushClaim) -> FlushJob {
        FlushJob { replayed: None, stage: FlushStage::Switch, claim }
    }

    /// Creates the flush of a switched memtable that was filled by replay. `covered` lists the log
    /// intervals contained in it or in SSTables.
    pub(super) fn for_replay(claim: FlushClaim, covered: Vec<LogInterval>) -> FlushJob {
        FlushJob { replayed: Some(covered), ..FlushJob::new(claim) }
    }

    pub(super) fn step(
        &mut self,
        shared: &Arc<EngineInner>,
        budget: &mut Budget,
    ) -> Result<JobStep> {
        if let Some(at) = self.claim.not_before
            && shared.clock.monotonic() < at
        {
            return Ok(JobStep::WaitUntil(at));
        }
        let result = self.advance(shared, budget);
        let result = self.claim.table.finish_step(result);
        match &result {
            Ok(JobStep::Done) => self.claim.record_success(),
            Ok(JobStep::Again | JobStep::WaitUntil(_)) => {}
            Err(error) => {
                shared.metrics.flush_failures.add(1);
                self.claim.record_failure(error);
            }
        }
        if matches!(result, Ok(JobStep::Done) | Err(_)) {
            shared.memory.progress_signal.notify_all();
        }
        result
    }

    fn advance(&mut self, shared: &Arc<EngineInner>, budget: &mut Budget) -> Result<JobStep> {
        if self.claim.table.is_dropped() {
            return Ok(JobStep::Done);
        }
        match &mut self.stage {
            FlushStage::Switch => {
                let Some(mut flushing) = switch(shared, &self.claim.table) else {
                    return Ok(JobStep::Done);
                };
                if let Some(replayed) = self.replayed.take() {
                    flushing.covered = replayed;
                }
                self.stage = FlushStage::AwaitWriters(flushing);
                Ok(JobStep::Again)
            }
            FlushStage::AwaitWriters(flushing) => {
                if !flushing.generation.is_quiescent() {
                    return Ok(JobStep::WaitUntil(shared.clock.monotonic() + WRITER_POLL_INTERVAL));
                }
                // A record may span several tables, so no SSTable may contain part of a record that
                // a power loss could remove from the log.
                if shared.log.durable() < flushing.end {
                    shared.log.sync()?;
                }
                let flushing = flushing.clone();
                let cleanup_count = self.claim.table.cleanup_count.load(Ordering::SeqCst);
                let rewrite = start_rewrite(shared, &self.claim.table, &flushing);
                self.stage = FlushStage::Write(flushing, Box::new(rewrite), cleanup_count);
                Ok(JobStep::Again)
            }
            FlushStage::Write(flushing, rewrite, cleanup_count) => {
                let blocks = BlockingAccess::new(None);
                if !rewrite.step(&blocks, &|_| PurgePolicy::NOTHING, budget)? {
                    return Ok(JobStep::Again);
                }
                let files = rewrite.output.finish()?;
                if finish(shared, &self.claim.table, flushing, files, *cleanup_count)? {
                    return Ok(JobStep::Done);
                }
                self.stage = FlushStage::AwaitWriters(flushing.clone());
                Ok(JobStep::Again)
            }
        }
    }
}

/// Returns the oldest memtable awaiting a flush. If there is none, switches out the active memtable
/// unless it is empty.
fn switch(shared: &EngineInner, table: &Table) -> Option<FlushTarget> {
    let change = table.lock_for_change();
    let view = table.view.load_full();
    if view.flushing.is_empty() {
        table.needs_flush.store(false, Ordering::Release);
        if view.active.is_idle() {
            return None;
        }
        shared
            .log
            .with_lock(|tail| table.switch(&change, shared.memory.new_generation(table.id, tail)));
    }
    let view = table.view.load();
    let generation = view.flushing.first()?.clone();
    let next = view.flushing.get(1).unwrap_or(&view.active);
    let (start, end) = (generation.start, next.start);
    Some(FlushTarget { generation, end, covered: vec![(start, end)] })
}

fn start_rewrite(shared: &EngineInner, table: &Table, flushing: &FlushTarget) -> Rewriter {
    let mut options = shared.writer_options(table);
    options.log_intervals.clone_from(&flushing.covered);
    let (manifest, cache) = (shared.manifest.clone(), shared.cache.clone());
    let output = ShardedWriter::new(manifest, cache, options, 1);
    // A memtable filled by replay may end anywhere, but replay has already omitted cleaned-up
    // ranges.
    let end = flushing.covered.iter().map(|(_, end)| *end).max().unwrap_or(flushing.end);
    let cleanup_ranges = shared.manifest.state().cleanup_ranges_in_log(table.id, end);
    Rewriter::flush(flushing.generation.memtable.clone(), output)
        .with_cleanup_ranges(vec![cleanup_ranges])
}

/// Replaces the memtable with its SSTables. Returns `false` if a cleanup started in the meantime,
/// in which case the memtable must be written again.
fn finish(
    shared: &EngineInner,
    table: &Table,
    flushing: &FlushTarget,
    files: Vec<Arc<SsTable>>,
    cleanup_count: u64,
) -> Result<bool> {
    let change = table.lock_for_change();
    let view = table.view.load_full();
    let is_current = view.flushing.iter().any(|other| Arc::ptr_eq(other, &flushing.generation));
    if !is_current || table.is_dropped() {
        // The table was truncated or dropped during the flush, so the files are orphans.
        return shared.remove_files(&files).map(|()| true);
    }
    if table.cleanup_count.load(Ordering::SeqCst) != cleanup_count {
        return shared.remove_files(&files).map(|()| false);
    }
    shared.recycle_too_early(table.id, flushing.end)?;
    let mut edits: Vec<Edit> =
        files.iter().flat_map(|file| sstable_added_edits(table.id, file)).collect();
    let covered = |&(start, end): &LogInterval| Edit::Covered { table: table.id, start, end };
    edits.extend(flushing.covered.iter().map(covered));
    shared.commit_files(edits, &files)?;
    table.install_flush(&change, &flushing.generation, &files);
    table.link_pins(&change, shared.manifest.directory().disk.as_ref());
    drop(change);
    shared.metrics.flushes.add(1);
    shared.metrics.flush_bytes.add(files.iter().map(|file| file.file_bytes()).sum());
    shared.compactions.schedule(table);
    shared.recycle_log().map(|()| true)
}

/// Returns the manifest edits that add an SSTable.
pub(crate) fn sstable_added_edits(
    table: TableId,
    file: &SsTable,
) -> impl Iterator<Item = Edit> + use<> {
    let (id, file_bytes) = (file.id(), file.file_bytes());
    let tokens = file.stats().keys.as_ref().map(|(first, last)| Edit::Tokens {
        table,
        id,
        first: first.token,
        last: last.token,
    });
    std::iter::once(Edit::AddSsTable { table, id, file_bytes }).chain(tokens)
}
