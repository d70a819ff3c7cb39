//! Operator controls for requesting, monitoring and stopping compactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_platform::io_budget::Work;

use super::EngineInner;
use crate::compaction::{
    Candidate, CompactionPlanner, CompactionScope, Reason, RingBoundaries, candidate,
};
use crate::error::Result;
use crate::model::{TableId, Token};

/// A table with more pending compactions than this has a backlog.
const BACKLOG_THRESHOLD: usize = 2;
/// Minimum progress required to estimate the remaining time.
const ESTIMATE_PROGRESS_MIN: f64 = 0.001;

/// Progress of a running compaction.
#[derive(Clone, Debug, PartialEq)]
pub struct RunningCompaction {
    /// Identifier, unique within this process.
    pub id: u64,
    /// The table being compacted.
    pub table: TableId,
    /// The reason it was started.
    pub reason: Reason,
    /// Number of input SSTables.
    pub sstables: usize,
    /// Total input size in bytes.
    pub bytes: u64,
    /// Estimated input bytes processed.
    pub bytes_done: u64,
    /// Start time in microseconds since the Unix epoch.
    pub started_at: i64,
    /// Time since it started.
    pub elapsed: Duration,
    /// Estimated time to completion at the average rate so far, or `None` if it has only just
    /// started.
    pub remaining: Option<Duration>,
}

/// A compaction that has replaced its inputs.
#[derive(Clone, Debug, PartialEq)]
pub struct FinishedCompaction {
    /// The identifier that it had as a [`RunningCompaction`].
    pub id: u64,
    /// The compacted table.
    pub table: TableId,
    /// The reason it was started.
    pub reason: Reason,
    /// Total input size in bytes.
    pub bytes_in: u64,
    /// Total output size in bytes.
    pub bytes_out: u64,
    /// Start time in microseconds since the Unix epoch.
    pub started_at: i64,
    /// End time in microseconds since the Unix epoch.
    pub finished_at: i64,
}

/// Counts of a table's compactions that did not complete since the table was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AbortedCompactions {
    /// Compactions that failed.
    pub failed: u64,
    /// Compactions stopped by an operator.
    pub stopped: u64,
}

impl EngineInner {
    pub(crate) fn has_compaction_backlog(&self) -> bool {
        let now = self.purge_clock.now().seconds;
        for (table, entry) in self.tables.listed(&self.worklists.backlog) {
            if self.compactions.is_postponed(table.id) {
                continue;
            }
            if table.compacts_automatically() {
                let view = table.view.load();
                let files: Vec<Candidate> =
                    view.sstables().iter().map(|file| candidate(file)).collect();
                self.metrics.sstables_planned.add(files.len() as u64);
                let planner = CompactionPlanner::new(self, &table);
                if planner.strategy().pending_compactions(&files, now) > BACKLOG_THRESHOLD {
                    return true;
                }
            }
            entry.remove();
        }
        false
    }
}

/// The compactions of an engine, from [`Engine::compactions`](super::Engine::compactions).
#[derive(Clone, Copy)]
pub struct Compactions<'a> {
    pub(super) inner: &'a EngineInner,
}

impl Compactions<'_> {
    /// Requests a major compaction of a table into one sorted run. Background jobs process it one
    /// token range at a time.
    pub fn compact(self, table: TableId) -> Result<()> {
        self.request_compaction(table, CompactionScope::All)
    }

    /// Requests a compaction of the SSTables that overlap the token range `(start, end]`. The range
    /// wraps around the ring if `end <= start`.
    pub fn compact_tokens(self, table: TableId, start: Token, end: Token) -> Result<()> {
        self.request_compaction(table, CompactionScope::Tokens(start, end))
    }

    /// Requests a compaction of the named SSTables, grouped by table, and returns the affected
    /// tables.
    ///
    /// # Errors
    ///
    /// Fails without compacting anything if a name does not match a live SSTable.
    pub fn compact_files(self, files: &[String]) -> Result<Vec<TableId>> {
        let mut by_table = BTreeMap::<TableId, _>::new();
        for file in files {
            let (table, id) = self.inner.tables.find_sstable(file)?;
            by_table.entry(table.id).or_insert_with(BTreeSet::new).insert(id);
        }
        let tables = by_table.keys().copied().collect();
        for (table, files) in by_table {
            self.request_compaction(table, CompactionScope::Files(files))?;
        }
        Ok(tables)
    }

    /// Returns whether a compaction of the table is running or requested.
    pub fn is_compacting(self, table: TableId) -> bool {
        self.inner.tables.get(table).is_ok_and(|table| {
            let compactions = table.compactions();
            !compactions.requested.is_empty() || !compactions.compacting_sstables.is_empty()
        })
    }

    /// Returns each table's aborted compaction counts, so that a waiting caller can detect
    /// failures.
    pub fn aborted(self) -> BTreeMap<TableId, AbortedCompactions> {
        let tables = self.inner.tables.load();
        tables.values().map(|table| (table.id, table.compactions().aborted)).collect()
    }

    /// Returns whether compaction is falling behind writes, that is, whether any table has more
    /// than two pending compactions.
    pub fn has_backlog(self) -> bool {
        self.inner.has_compaction_backlog()
    }

    /// Returns the last 256 compactions since the engine was opened, oldest first.
    pub fn history(self) -> Vec<FinishedCompaction> {
        self.inner.compactions.history.lock().clone().into()
    }

    /// Returns all running compactions, oldest first.
    pub fn running(self) -> Vec<RunningCompaction> {
        let now = self.inner.clock.monotonic();
        let mut running = Vec::new();
        for table in self.inner.tables.load().values() {
            for progress in &table.compactions().running {
                let elapsed = now.saturating_sub(progress.started_monotonic);
                let bytes_done = progress.bytes_completed();
                let fraction_done = bytes_done as f64 / progress.bytes_total.max(1) as f64;
                let remaining = (fraction_done >= ESTIMATE_PROGRESS_MIN)
                    .then(|| elapsed.mul_f64((1.0 - fraction_done) / fraction_done));
                running.push(RunningCompaction {
                    id: progress.id,
                    table: table.id,
                    reason: progress.reason,
                    sstables: progress.sstable_count,
                    bytes: progress.bytes_total,
                    bytes_done,
                    started_at: progress.started_at,
                    elapsed,
                    remaining,
                });
            }
        }
        running.sort_by_key(|entry| entry.id);
        running
    }

    /// Stops the compactions of one table, or of all tables, and cancels pending requests. Their
    /// partial output is discarded.
    ///
    /// Automatic compaction resumes after a minute unless the table's options disable it. Returns
    /// the number of compactions that were running or pending.
    pub fn stop(self, table: Option<TableId>) -> Result<usize> {
        self.inner.lifecycle.check_not_closed()?;
        let mut stopped_count = 0;
        let tables = self.inner.tables.load();
        for table in tables.values().filter(|entry| table.is_none_or(|id| entry.id == id)) {
            // Postpone first, so that no new compaction starts.
            self.inner.compactions.postpone(table.id);
            let mut compactions = table.compactions();
            let queued_count =
                compactions.requested.iter().filter(|entry| !entry.has_started()).count();
            let count = compactions.running.len() + queued_count;
            self.inner.metrics.compactions_stopped.add(count as u64);
            compactions.aborted.stopped += count as u64;
            compactions.requested.clear();
            for entry in compactions.running.iter() {
                entry.stop();
            }
            stopped_count += count;
        }
        self.inner.worklists.compaction_signal.notify_all();
        Ok(stopped_count)
    }

    /// Pauses or resumes the automatic compaction of a table. The state is not persisted. Running
    /// and requested compactions are not affected.
    pub fn set_paused(self, table: TableId, is_paused: bool) -> Result<()> {
        let table = self.inner.tables.get(table)?;
        table.is_compaction_paused.store(is_paused, Ordering::SeqCst);
        self.inner.compactions.schedule(&table);
        Ok(())
    }

    /// Returns whether the table's automatic compaction is enabled in its options and not paused.
    pub fn compacts_automatically(self, table: TableId) -> Result<bool> {
        Ok(self.inner.tables.get(table)?.compacts_automatically())
    }

    /// Sets the boundaries at which later compactions cut their output. They are not persisted.
    pub fn set_ring_boundaries(self, boundaries: Option<RingBoundaries>) {
        self.inner.compactions.ring.store(boundaries.map(Arc::new));
    }

    /// Limits the combined write rate of all compactions. Zero means unlimited.
    pub fn set_rate(self, bytes_per_second: u64) {
        self.inner.compactions.io_budget.set_cap(Work::Compaction, bytes_per_second);
        self.inner.worklists.compaction_signal.notify_all();
    }

    /// Returns the limit set by [`Compactions::set_rate`].
    pub fn rate(self) -> u64 {
        self.inner.compactions.io_budget.cap(Work::Compaction).rate()
    }

    fn request_compaction(self, table: TableId, scope: CompactionScope) -> Result<()> {
        self.inner.lifecycle.check_not_closed()?;
        let table = self.inner.tables.get(table)?;
        self.inner.compactions.request(&table, scope);
        Ok(())
    }
}
