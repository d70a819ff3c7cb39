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
//! Corruption is reported as in a sequential replay. After a failure only older segments continue,
//! and the oldest failure is returned.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::fork::ForkJob;
use parking_lot::{Mutex, MutexGuard};

use super::flush::FlushJob;
use super::registry::Tables;
use super::{EngineInner, JobStep};
use crate::error::{Error, Result};
use crate::log::{RecordView, Records, Replay, ReplaySegment};
use crate::manifest::{IntervalSet, ManifestState};
use crate::model::{LogPosition, MutationRef};
use crate::read::Budget;

/// Log bytes that a worker applies between checks for memory pressure and other workers' failures.
const SLICE_BYTES: u64 = 16 << 10;
/// Limit on the segment bytes buffered by all workers. At least one worker always runs.
const BUFFERED_BYTES_MAX: u64 = 256 << 20;

struct PendingSegment {
    /// Index in log order.
    index: usize,
    /// The log interval attributed to this segment, which extends to the start of the next.
    start: LogPosition,
    end: LogPosition,
    segment: ReplaySegment,
}

struct ActiveSegment {
    index: usize,
    start: LogPosition,
    end: LogPosition,
    records: Records,
}

#[derive(Default)]
struct ReplayWorker {
    current: Option<ActiveSegment>,
    /// Reused for the next segment.
    buffer: Vec<u8>,
}

/// State shared by all replay workers.
struct Replayer<'a> {
    shared: &'a Arc<EngineInner>,
    tables: &'a Tables,
    state: &'a ManifestState,
    /// Set when the memtables are full. All workers pause until a flush.
    is_full: AtomicBool,
    /// Segments not yet started, oldest first.
    pending: Mutex<VecDeque<PendingSegment>>,
    progress: Mutex<ReplayProgress>,
}

#[derive(Default)]
struct ReplayProgress {
    /// Log intervals already applied.
    applied: IntervalSet,
    /// The failure in the oldest segment.
    failed: Option<(usize, Error)>,
    /// Skipped corruption, with its segment index.
    skipped: Vec<(usize, Error)>,
}

/// Applies the log records that are not yet in SSTables. Returns the corruption that the options
/// allowed it to skip, in log order.
pub(super) fn replay(
    shared: &Arc<EngineInner>,
    replay: Replay,
    state: &ManifestState,
) -> Result<Vec<Error>> {
    let (segments, mut skipped) = replay.into_parts();
    let largest = segments.iter().map(ReplaySegment::bytes).max().unwrap_or(0);
    let workers_max = (BUFFERED_BYTES_MAX / largest.max(1)).max(1);
    let fork = shared.options.fork.clone();
    let count =
        fork.parallelism().min(segments.len()).min(usize::try_from(workers_max).unwrap_or(1));
    let tables = shared.tables.load_full();
    let replayer = Replayer {
        shared,
        tables: &tables,
        state,
        is_full: AtomicBool::new(false),
        pending: Mutex::new(pending_segments(segments)),
        progress: Mutex::default(),
    };
    let mut workers: Vec<ReplayWorker> = (0..count).map(|_| ReplayWorker::default()).collect();
    loop {
        let task = |worker| -> ForkJob<'_> {
            let replayer = &replayer;
            let worker: &mut ReplayWorker = worker;
            Box::new(move || replayer.step(worker))
        };
        fork.fork_join("helenus-replay", workers.iter_mut().map(task).collect());
        if !replayer.is_full.swap(false, Ordering::AcqRel) {
            break;
        }
        replayer.flush()?;
    }
    let mut progress = replayer.progress();
    if let Some((_, error)) = progress.failed.take() {
        return Err(error);
    }
    progress.skipped.sort_by_key(|(index, _)| *index);
    skipped.extend(progress.skipped.drain(..).map(|(_, error)| error));
    Ok(skipped)
}

/// Numbers the segments and assigns each the log interval up to the next.
fn pending_segments(segments: Vec<ReplaySegment>) -> VecDeque<PendingSegment> {
    let bases: Vec<LogPosition> = segments.iter().map(ReplaySegment::base).collect();
    let to_pending = |(index, segment): (usize, ReplaySegment)| {
        let end = LogPosition(segment.base().0 + segment.bytes());
        PendingSegment {
            index,
            start: if index == 0 { LogPosition::START } else { segment.base() },
            end: bases.get(index + 1).copied().unwrap_or(end),
            segment,
        }
    };
    segments.into_iter().enumerate().map(to_pending).collect()
}

impl Replayer<'_> {
    fn progress(&self) -> MutexGuard<'_, ReplayProgress> {
        self.progress.lock()
    }

    /// Replays one slice. Returns `false` when the worker is out of segments or memory is full.
    fn step(&self, worker: &mut ReplayWorker) -> bool {
        if self.is_full.load(Ordering::Acquire)
            || worker.current.is_none() && !self.start_next_segment(worker)
        {
            return false;
        }
        let Some(mut current) = worker.current.take() else { return true };
        if self.progress().failed.as_ref().is_some_and(|(index, _)| *index < current.index) {
            return true;
        }
        match self.replay_slice(&mut current) {
            Ok(true) => worker.current = Some(current),
            Ok(false) => worker.buffer = current.records.into_buffer(),
            Err(error) => self.fail(current.index, error),
        }
        true
    }

    /// Starts the next segment. Returns `false` if none is left or replay has failed.
    fn start_next_segment(&self, worker: &mut ReplayWorker) -> bool {
        let next = {
            let mut pending = self.pending.lock();
            if self.progress().failed.is_some() { None } else { pending.pop_front() }
        };
        let Some(PendingSegment { index, start, end, segment }) = next else { return false };
        match segment.read(std::mem::take(&mut worker.buffer)) {
            Ok(records) => worker.current = Some(ActiveSegment { index, start, end, records }),
            Err(error) => self.fail(index, error),
        }
        true
    }

    fn fail(&self, index: usize, error: Error) {
        let mut progress = self.progress();
        if progress.failed.as_ref().is_none_or(|(other, _)| index < *other) {
            progress.failed = Some((index, error));
        }
    }

    /// Applies about [`SLICE_BYTES`] of records and returns whether the segment has more.
    fn replay_slice(&self, current: &mut ActiveSegment) -> Result<bool> {
        let begin = current.records.position();
        let (mut applied, mut skipped_records) = (0, 0);
        let has_more = loop {
            let Some(record) = current.records.next_with(|record| self.apply(&record)) else {
                break false;
            };
            if record? {
                applied += 1;
            } else {
                skipped_records += 1;
            }
            if current.records.position().0 - begin.0 >= SLICE_BYTES {
                break true;
            }
        };
        self.shared.metrics.replayed_records.add(applied);
        self.shared.metrics.replay_skipped.add(skipped_records);
        let mut progress = self.progress();
        if has_more {
            progress.applied.insert(current.start, current.records.position());
        } else {
            progress.applied.insert(current.start, current.end);
            let skipped = current.records.take_skipped();
            progress.skipped.extend(skipped.into_iter().map(|error| (current.index, error)));
        }
        drop(progress);
        self.tables.values().for_each(|table| {
            table.view.load().active.update_accounting();
        });
        if self.shared.memory.is_full() {
            self.is_full.store(true, Ordering::Release);
        }
        Ok(has_more)
    }

    /// Applies the updates of a record that are not covered, and returns whether there were any.
    fn apply(&self, record: &RecordView<'_>) -> Result<bool> {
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
                let generation = &table.view.load().active;
                generation.memtable.apply(mutation.key(), &update, record.end)?;
                is_applied = true;
            }
        }
        Ok(is_applied)
    }

    /// Flushes everything applied so far.
    fn flush(&self) -> Result<()> {
        let covered: Vec<_> = self.progress().applied.iter().collect();
        // All records that remain to be applied lie after the first gap.
        let start = covered.first().filter(|(start, _)| *start == LogPosition::START);
        let start = start.map_or(LogPosition::START, |(_, end)| *end);
        for table in self.tables.values() {
            if table.view.load().active.memtable.is_empty() {
                continue;
            }
            let Some(claim) = self.shared.flushes.claim(table) else { continue };
            let change = table.lock_for_change();
            table.switch(&change, self.shared.memory.new_generation(table.id, start));
            drop(change);
            let mut job = FlushJob::for_replay(claim, covered.clone());
            while job.step(self.shared, &mut Budget::UNLIMITED.clone())? != JobStep::Done {}
            table.needs_flush.store(false, Ordering::Release);
        }
        Ok(())
    }
}
