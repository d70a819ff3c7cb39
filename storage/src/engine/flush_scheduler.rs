//! Decides which table to flush next, and tracks running and failed flushes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::registry::{TableRegistry, Tables};
use super::table::Table;
use crate::error::{Error, ErrorKind};
use crate::log::CommitLog;
use crate::model::{LogPosition, TableId};
use crate::options::Options;

/// Fraction of memtable space that active memtables may use before the largest is flushed. The rest
/// is reserved for memtables being flushed.
const ACTIVE_RATIO_MAX: f64 = 0.4;
/// Backoff after a failure, such as a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Schedules flushes on request, under memory pressure and under commit log pressure.
pub(super) struct FlushScheduler {
    clock: Arc<dyn Clock>,
    active_bytes_max: f64,
    log_bytes_max: u64,
    /// Notified when a flush may be available, has finished or has failed.
    pub(super) signal: Signal,
    /// Set when a writer signals memory or log pressure; cleared when the flush worker next polls.
    is_wakeup_pending: AtomicBool,
    /// Oldest log position still needed. Used only to compute the log's size.
    log_start: AtomicU64,
    /// No other lock is acquired while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    claimed: BTreeSet<TableId>,
    /// Earliest retry after a failure, on the monotonic clock.
    retry_at: BTreeMap<TableId, Duration>,
    /// The error of each table whose last flush ran out of disk space.
    disk_full_errors: BTreeMap<TableId, Arc<Error>>,
}

/// The exclusive right to flush one table. Released on drop.
pub(super) struct FlushClaim {
    scheduler: Arc<FlushScheduler>,
    pub(super) table: Arc<Table>,
    /// Earliest start, if the previous flush failed.
    pub(super) retry_at: Option<Duration>,
}

impl FlushClaim {
    pub(super) fn record_success(&self) {
        let mut state = self.scheduler.state.lock();
        state.retry_at.remove(&self.table.id);
        state.disk_full_errors.remove(&self.table.id);
    }

    pub(super) fn record_failure(&self, error: &Error) {
        let retry_at = self.scheduler.clock.monotonic() + RETRY_AFTER;
        let mut state = self.scheduler.state.lock();
        state.retry_at.insert(self.table.id, retry_at);
        if error.kind() == ErrorKind::DiskFull {
            let cause = Error::new(ErrorKind::DiskFull, error.to_string());
            state.disk_full_errors.insert(self.table.id, Arc::new(cause));
        }
        drop(state);
        // Let waiters observe the failure.
        self.scheduler.signal.notify_all();
    }
}

impl Drop for FlushClaim {
    fn drop(&mut self) {
        self.scheduler.state.lock().claimed.remove(&self.table.id);
        self.scheduler.signal.notify_all();
    }
}

impl FlushScheduler {
    pub(super) fn new(options: &Options, clock: Arc<dyn Clock>) -> Arc<FlushScheduler> {
        Arc::new(FlushScheduler {
            clock,
            active_bytes_max: options.memtable_total_bytes_max as f64 * ACTIVE_RATIO_MAX,
            log_bytes_max: options.log_bytes_max,
            signal: Signal::new(),
            is_wakeup_pending: AtomicBool::new(false),
            log_start: AtomicU64::new(0),
            state: Mutex::default(),
        })
    }

    /// Requests a flush of these tables.
    pub(super) fn request<'a>(&self, tables: impl IntoIterator<Item = &'a Arc<Table>>) {
        for table in tables {
            table.needs_flush.store(true, Ordering::Release);
        }
        self.signal.notify_all();
    }

    /// Wakes the flush worker, at most once until it next polls.
    pub(super) fn signal_pressure(&self) {
        if !self.is_wakeup_pending.swap(true, Ordering::AcqRel) {
            self.signal.notify_all();
        }
    }

    /// Returns whether the log ending at `tail` exceeds its size limit.
    #[inline]
    pub(super) fn log_exceeds_limit(&self, tail: LogPosition) -> bool {
        tail.0.saturating_sub(self.log_start.load(Ordering::Relaxed)) > self.log_bytes_max
    }

    /// Updates the log's size after segments were recycled.
    pub(super) fn update_log_start(&self, log: &CommitLog) {
        let start = log.oldest_dirty().map_or_else(|| log.written(), |(start, _)| start);
        self.log_start.store(start.0, Ordering::Relaxed);
    }

    /// Returns whether the table's last flush failed.
    pub(super) fn has_failed(&self, table: TableId) -> bool {
        self.state.lock().retry_at.contains_key(&table)
    }

    /// Returns the error of a pending flush that ran out of disk space, if any.
    pub(super) fn disk_full_error(&self, tables: &TableRegistry) -> Option<Arc<Error>> {
        let errors = self.state.lock().disk_full_errors.clone();
        // The table may have been dropped or truncated since the flush failed.
        let is_pending = |id| tables.get(id).is_ok_and(|t| !t.view.load().flushing.is_empty());
        errors.into_iter().find_map(|(id, cause)| is_pending(id).then_some(cause))
    }

    /// Claims a table, unless it is already being flushed.
    pub(super) fn claim(self: &Arc<Self>, table: &Arc<Table>) -> Option<FlushClaim> {
        let mut state = self.state.lock();
        let retry_at = state.retry_at.get(&table.id).copied();
        let is_new = state.claimed.insert(table.id);
        is_new.then(|| FlushClaim { scheduler: self.clone(), table: table.clone(), retry_at })
    }

    /// Claims the most urgent flush that is not already running.
    pub(super) fn claim_next(
        self: &Arc<Self>,
        tables: &TableRegistry,
        log: &CommitLog,
    ) -> Option<FlushClaim> {
        self.is_wakeup_pending.store(false, Ordering::Release);
        let tables = tables.load_full();
        let (claimed, retry_at) = {
            let state = self.state.lock();
            (state.claimed.clone(), state.retry_at.clone())
        };
        let unclaimed = tables.values().filter(|table| !claimed.contains(&table.id));
        // A table backing off after a failed flush must not delay the others.
        let now = self.clock.monotonic();
        let is_backing_off =
            |table: &&Arc<Table>| retry_at.get(&table.id).is_some_and(|until| now < *until);
        let (backing_off, ready): (Vec<&Arc<Table>>, Vec<&Arc<Table>>) =
            unclaimed.partition(is_backing_off);
        let pick = |unclaimed| self.pick(unclaimed, &tables, log);
        self.claim(pick(&ready).or_else(|| pick(&backing_off))?)
    }

    fn pick<'a>(
        &self,
        unclaimed: &[&'a Arc<Table>],
        tables: &Tables,
        log: &CommitLog,
    ) -> Option<&'a Arc<Table>> {
        let has_work = |table: &&&Arc<Table>| {
            // Clear the flag before inspecting the memtable, so that a concurrent request for a
            // newer write is not lost.
            let is_requested = table.needs_flush.swap(false, Ordering::AcqRel);
            let view = table.view.load();
            if view.active.is_idle() && view.flushing.is_empty() {
                return false;
            }
            if is_requested {
                table.needs_flush.store(true, Ordering::Release);
            }
            !view.flushing.is_empty() || is_requested
        };
        unclaimed
            .iter()
            .find(has_work)
            .or_else(|| self.pick_for_memory_pressure(unclaimed, tables))
            .or_else(|| self.pick_for_log_pressure(unclaimed, log))
            .copied()
    }

    /// Picks the table with the largest active memtable if their total size exceeds the limit.
    fn pick_for_memory_pressure<'b, 'a>(
        &self,
        unclaimed: &'b [&'a Arc<Table>],
        tables: &Tables,
    ) -> Option<&'b &'a Arc<Table>> {
        let active_bytes = |table: &Arc<Table>| table.view.load().active.update_accounting();
        let total: usize = tables.values().map(active_bytes).sum();
        if (total as f64) < self.active_bytes_max {
            return None;
        }
        let largest = unclaimed.iter().max_by_key(|table| active_bytes(table))?;
        (!largest.view.load().active.memtable.is_empty()).then_some(largest)
    }

    /// Picks a table that pins the oldest segment if the log exceeds its size limit.
    fn pick_for_log_pressure<'b, 'a>(
        &self,
        unclaimed: &'b [&'a Arc<Table>],
        log: &CommitLog,
    ) -> Option<&'b &'a Arc<Table>> {
        if !self.log_exceeds_limit(log.written()) {
            return None;
        }
        let (_, dirty_tables) = log.oldest_dirty()?;
        unclaimed.iter().find(|table| {
            dirty_tables.contains(&table.id) && table.view.load().oldest_unflushed().is_some()
        })
    }
}
