//! Replay of the commit log into memtables at startup.
//!
//! Mutations commute, so workers replay segments in parallel, oldest first and each sequentially.
//! Flushed, truncated, dropped and cleaned-up data is skipped by log position alone, which is also
//! independent of order.
//!
//! Each worker holds one segment in memory. When the memtables are full, all workers pause at a
//! record boundary while everything is flushed. That flush covers exactly what has been applied:
//! all completed segments and the replayed prefix of the others.
//!
//! Corruption is reported as in a sequential replay: after a failure, only older segments are still
//! replayed, and the earliest failure in log order is returned.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::fork_join::SteppedJob;
use parking_lot::Mutex;

use super::flush::FlushJob;
use super::registry::Tables;
use super::{EngineInner, JobStep};
use crate::error::{Error, Result};
use crate::log::{LogRecord, Records, Replay, ReplaySegment};
use crate::manifest::{IntervalSet, ManifestState};
use crate::memtable::UpdateSummary;
use crate::model::{LogPosition, MutationRef};
use crate::read::Budget;

/// Log bytes that a worker applies between checks for memory pressure and other workers' failures.
const BATCH_BYTES: u64 = 16 << 10;
/// Limit on the segment bytes buffered by all workers. At least one worker always runs.
const BUFFERED_BYTES_MAX: u64 = 256 << 20;

/// A segment that is either waiting (`ReplaySegment`) or being read (`Records`).
struct NumberedSegment<S> {
    /// Index in log order.
    index: usize,
    /// The log interval attributed to this segment, which extends to the start of the next.
    start: LogPosition,
    end: LogPosition,
    segment: S,
}

#[derive(Default)]
struct ReplayWorker {
    current: Option<NumberedSegment<Records>>,
    /// Reused for the next segment.
    buffer: Vec<u8>,
}

/// State shared by all replay workers.
struct Replayer<'a> {
    inner: &'a Arc<EngineInner>,
    tables: &'a Tables,
    state: &'a ManifestState,
    /// Set when the memtables are full. All workers pause until a flush.
    is_full: AtomicBool,
    /// Segments not yet started, oldest first.
    pending: Mutex<VecDeque<NumberedSegment<ReplaySegment>>>,
    progress: Mutex<ReplayProgress>,
}

#[derive(Default)]
struct ReplayProgress {
    /// Log intervals already applied.
    applied: IntervalSet,
    /// The earliest failure in log order, with its segment index.
    failure: Option<(usize, Error)>,
    /// Skipped corruption, with its segment index.
    skipped_errors: Vec<(usize, Error)>,
}

/// Applies the log records that are not yet in SSTables. Returns the corruption that the options
/// allowed it to skip, in log order.
pub(super) fn replay(
    inner: &Arc<EngineInner>,
    replay: Replay,
    state: &ManifestState,
) -> Result<Vec<Error>> {
    let Replay { segments, mut skipped } = replay;
    let largest_segment_bytes = segments.iter().map(ReplaySegment::bytes).max().unwrap_or(0);
    let workers_max = (BUFFERED_BYTES_MAX / largest_segment_bytes.max(1)).max(1);
    let executor = inner.options.executor.clone();
    let worker_count =
        executor.parallelism().min(segments.len()).min(usize::try_from(workers_max).unwrap_or(1));
    let tables = inner.tables.load_full();
    let replayer = Replayer {
        inner,
        tables: &tables,
        state,
        is_full: AtomicBool::new(false),
        pending: Mutex::new(pending_segments(segments)),
        progress: Mutex::default(),
    };
    let mut workers: Vec<_> = (0..worker_count).map(|_| ReplayWorker::default()).collect();
    loop {
        let task = |worker| -> SteppedJob<'_> {
            let replayer = &replayer;
            let worker: &mut ReplayWorker = worker;
            Box::new(move || replayer.step(worker))
        };
        executor.fork_join("helenus-replay", workers.iter_mut().map(task).collect());
        if !replayer.is_full.swap(false, Ordering::AcqRel) {
            break;
        }
        replayer.flush()?;
    }
    let mut progress = replayer.progress.lock();
    if let Some((_, error)) = progress.failure.take() {
        return Err(error);
    }
    progress.skipped_errors.sort_by_key(|(index, _)| *index);
    skipped.extend(progress.skipped_errors.drain(..).map(|(_, error)| error));
    Ok(skipped)
}

/// Numbers the segments and assigns each the log interval that extends to the start of the next
/// segment.
fn pending_segments(segments: Vec<ReplaySegment>) -> VecDeque<NumberedSegment<ReplaySegment>> {
    let mut pending = VecDeque::<NumberedSegment<ReplaySegment>>::new();
    for (index, segment) in segments.into_iter().enumerate() {
        let mut start = LogPosition::START;
        if let Some(previous) = pending.back_mut() {
            start = segment.base();
            previous.end = start;
        }
        let end = LogPosition(segment.base().0 + segment.bytes());
        pending.push_back(NumberedSegment { index, start, end, segment });
    }
    pending
}

impl Replayer<'_> {
    /// Replays one batch of records. Returns `false` when no segments are left or the memtables are
    /// full.
    fn step(&self, worker: &mut ReplayWorker) -> bool {
        if self.is_full.load(Ordering::Acquire)
            || worker.current.is_none() && !self.start_next_segment(worker)
        {
            return false;
        }
        let Some(mut current) = worker.current.take() else { return true };
        if self.progress.lock().failure.as_ref().is_some_and(|(index, _)| *index < current.index) {
            return true;
        }
        match self.replay_batch(&mut current) {
            Ok(true) => worker.current = Some(current),
            Ok(false) => worker.buffer = current.segment.contents,
            Err(error) => self.fail(current.index, error),
        }
        true
    }

    /// Starts the next segment. Returns `false` if none is left or replay has failed.
    fn start_next_segment(&self, worker: &mut ReplayWorker) -> bool {
        let next = {
            let mut pending = self.pending.lock();
            if self.progress.lock().failure.is_some() { None } else { pending.pop_front() }
        };
        let Some(NumberedSegment { index, start, end, segment }) = next else { return false };
        match segment.read(std::mem::take(&mut worker.buffer)) {
            Ok(segment) => worker.current = Some(NumberedSegment { index, start, end, segment }),
            Err(error) => self.fail(index, error),
        }
        true
    }

    fn fail(&self, index: usize, error: Error) {
        let mut progress = self.progress.lock();
        if progress.failure.as_ref().is_none_or(|(failed_index, _)| index < *failed_index) {
            progress.failure = Some((index, error));
        }
    }

    /// Applies about [`BATCH_BYTES`] of records and returns whether the segment has more.
    fn replay_batch(&self, current: &mut NumberedSegment<Records>) -> Result<bool> {
        let batch_start = current.segment.position();
        debug_assert!(batch_start >= current.start, "a segment's interval covers its records");
        let mut applied_records = 0;
        let mut skipped_records = 0;
        let has_more = loop {
            let Some(record) = current.segment.next_with(|record| self.apply(&record)) else {
                break false;
            };
            if record? {
                applied_records += 1;
            } else {
                skipped_records += 1;
            }
            if current.segment.position().0 - batch_start.0 >= BATCH_BYTES {
                break true;
            }
        };
        self.inner.metrics.replayed_records.add(applied_records);
        self.inner.metrics.replay_skipped.add(skipped_records);
        let mut progress = self.progress.lock();
        if has_more {
            progress.applied.insert(current.start, current.segment.position());
        } else {
            progress.applied.insert(current.start, current.end);
            let skipped = current.segment.skipped.drain(..);
            progress.skipped_errors.extend(skipped.map(|error| (current.index, error)));
        }
        drop(progress);
        if self.inner.memory.is_full() {
            self.is_full.store(true, Ordering::Release);
        }
        Ok(has_more)
    }

    /// Applies the updates of a record that have not been flushed or removed, and returns whether
    /// there were any.
    fn apply(&self, record: &LogRecord<'_>) -> Result<bool> {
        let mut is_applied = false;
        for bytes in &record.mutations {
            let mutation = MutationRef::parse(bytes)?;
            for update in mutation.tables() {
                let update = update?;
                let Some(table) = self.tables.get(&update.table()) else { continue };
                let token = mutation.key().token;
                if self.state.covers(table.id, record.start, record.end)
                    || self.state.is_cleaned_up(table.id, token, record.end)
                {
                    continue;
                }
                let handle = &table.view.load().active;
                let summary = UpdateSummary::new(&update)?;
                handle.memtable.apply_validated(mutation.key(), &update, &summary, record.end)?;
                handle.update_accounting();
                table.record_write(token, &summary);
                is_applied = true;
            }
        }
        Ok(is_applied)
    }

    /// Flushes everything applied so far.
    fn flush(&self) -> Result<()> {
        let applied_intervals: Vec<_> = self.progress.lock().applied.iter().collect();
        debug_assert!(
            !applied_intervals.is_empty(),
            "memtables are filled only by applied records"
        );
        // All records that remain to be applied lie after the first gap.
        let start = applied_intervals.first().filter(|(start, _)| *start == LogPosition::START);
        let start = start.map_or(LogPosition::START, |(_, end)| *end);
        for table in self.tables.values() {
            if table.view.load().active.memtable.is_empty() {
                continue;
            }
            let Some(claim) = self.inner.flushes.claim(table) else { continue };
            let change_guard = table.lock_view();
            table.switch_memtable(&change_guard, self.inner.memory.new_memtable(table.id, start));
            drop(change_guard);
            let mut job = FlushJob::new(claim, Some(applied_intervals.clone()));
            while job.step(self.inner, &mut Budget::UNLIMITED.clone())? != JobStep::Done {}
            table.needs_flush.store(false, Ordering::Release);
        }
        Ok(())
    }
}
