//! Decides which table to flush next, and tracks running and failed flushes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::memory::{MemtableHandle, MemtablePool};
use super::registry::TableRegistry;
use super::table::Table;
use crate::error::{Error, ErrorKind};
use crate::log::CommitLog;
use crate::model::{LogPosition, TableId};
use crate::options::Options;
use crate::worklist::Worklists;

/// Fraction of memtable space that active memtables may use before the largest is flushed. The rest
/// is reserved for memtables being flushed.
const ACTIVE_RATIO_MAX: f64 = 0.4;
/// A search for the largest memtable may select one more for every this many tables that it visits,
/// which keeps its cost per flush constant.
const TABLES_PER_EXTRA_FLUSH: usize = 64;
/// Backoff after a failure, such as a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Schedules flushes on request, under memory pressure and under commit log pressure.
pub(super) struct FlushScheduler {
    clock: Arc<dyn Clock>,
    memory: Arc<MemtablePool>,
    worklists: Arc<Worklists>,
    active_bytes_max: f64,
    memtable_bytes_max: usize,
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
    /// The running flushes of each table that has any.
    running: BTreeMap<TableId, RunningFlushes>,
    /// The tables whose last flush failed.
    failures: BTreeMap<TableId, Failure>,
}

#[derive(Clone)]
struct Failure {
    /// Earliest retry, on the monotonic clock.
    retry_at: Duration,
    cause: Arc<Error>,
}

#[derive(Default)]
struct RunningFlushes {
    count: usize,
    /// Whether one of them has yet to choose its memtable. No other starts until then.
    is_choosing: bool,
}

/// The right to flush one memtable of a table. Released on drop.
pub(super) struct FlushClaim {
    scheduler: Arc<FlushScheduler>,
    pub(super) table: Arc<Table>,
    /// Earliest start, if the previous flush failed.
    pub(super) retry_at: Option<Duration>,
    memtable: Option<Arc<MemtableHandle>>,
}

impl FlushClaim {
    /// Claims a switched memtable. Requires the table's view lock.
    pub(super) fn choose(&mut self, memtable: Arc<MemtableHandle>) {
        let was_claimed = memtable.is_claimed.swap(true, Ordering::SeqCst);
        debug_assert!(!was_claimed && self.memtable.is_none());
        self.memtable = Some(memtable);
        if let Some(running) = self.scheduler.state.lock().running.get_mut(&self.table.id) {
            debug_assert!(
                running.is_choosing,
                "one flush of a table chooses its memtable at a time"
            );
            running.is_choosing = false;
        }
    }

    pub(super) fn record_success(&self) {
        self.scheduler.state.lock().failures.remove(&self.table.id);
    }

    pub(super) fn record_failure(&self, error: &Error) {
        let retry_at = self.scheduler.clock.monotonic() + RETRY_AFTER;
        let cause = Arc::new(Error::new(error.kind(), error.to_string()));
        self.scheduler.state.lock().failures.insert(self.table.id, Failure { retry_at, cause });
        // Let waiters observe the failure.
        self.scheduler.signal.notify_all();
    }
}

impl Drop for FlushClaim {
    fn drop(&mut self) {
        if let Some(memtable) = &self.memtable {
            debug_assert!(
                memtable.is_claimed.load(Ordering::SeqCst),
                "a claim lasts as long as its flush"
            );
            memtable.is_claimed.store(false, Ordering::SeqCst);
        }
        let mut state = self.scheduler.state.lock();
        let running = state.running.entry(self.table.id).or_default();
        running.count -= 1;
        running.is_choosing &= self.memtable.is_some();
        if running.count == 0 {
            state.running.remove(&self.table.id);
        }
        drop(state);
        self.scheduler.signal.notify_all();
    }
}

impl FlushScheduler {
    pub(super) fn new(
        options: &Options,
        clock: Arc<dyn Clock>,
        memory: Arc<MemtablePool>,
        worklists: Arc<Worklists>,
    ) -> Arc<FlushScheduler> {
        Arc::new(FlushScheduler {
            clock,
            memory,
            worklists,
            active_bytes_max: options.memtable_total_bytes_max as f64 * ACTIVE_RATIO_MAX,
            memtable_bytes_max: options.memtable_bytes_max,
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
            table.request_flush();
        }
        self.signal.notify_all();
    }

    /// Wakes the flush workers, at most once until one of them next polls.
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
        let start = log.oldest_dirty().map_or_else(|| log.written(), |(segment, _)| segment.start);
        self.log_start.store(start.0, Ordering::Relaxed);
    }

    /// Returns the error of the table's last flush, if it failed.
    pub(super) fn failure(&self, table: TableId) -> Option<Arc<Error>> {
        self.state.lock().failures.get(&table).map(|failure| failure.cause.clone())
    }

    /// Forgets the failed flush of a table whose memtables have been discarded, and wakes waiters.
    pub(super) fn forget_failure(&self, table: TableId) {
        self.state.lock().failures.remove(&table);
        self.signal.notify_all();
    }

    /// Returns whether the table has a running flush that is not the retry of a failed one.
    fn is_progressing(&self, table: TableId) -> bool {
        let state = self.state.lock();
        state.running.contains_key(&table) && !state.failures.contains_key(&table)
    }

    /// Returns the error of a pending flush that failed with a shortage of this `kind`, if any.
    pub(super) fn shortage(&self, kind: ErrorKind, tables: &TableRegistry) -> Option<Arc<Error>> {
        let mut failures = self.state.lock().failures.clone();
        failures.retain(|_, failure| failure.cause.kind() == kind);
        // The table may have been dropped or truncated while the flush failed.
        let is_pending = |id| tables.get(id).is_ok_and(|t| !t.view.load().flushing.is_empty());
        failures.into_iter().find_map(|(id, failure)| is_pending(id).then_some(failure.cause))
    }

    /// Returns whether a flush of the table may start. It runs beside others only if the next
    /// memtable has filled in the meantime, because small flushes would otherwise multiply.
    fn may_start(&self, state: &State, table: &Table) -> bool {
        let Some(running) = state.running.get(&table.id) else { return true };
        !running.is_choosing
            && !state.failures.contains_key(&table.id)
            && table.view.load().active.memtable.bytes() >= self.memtable_bytes_max
    }

    /// Claims a flush of the table, unless the running ones suffice.
    pub(super) fn claim(self: &Arc<Self>, table: &Arc<Table>) -> Option<FlushClaim> {
        let mut state = self.state.lock();
        if !self.may_start(&state, table) {
            return None;
        }
        let running = state.running.entry(table.id).or_default();
        running.count += 1;
        running.is_choosing = true;
        let retry_at = state.failures.get(&table.id).map(|failure| failure.retry_at);
        Some(FlushClaim { scheduler: self.clone(), table: table.clone(), retry_at, memtable: None })
    }

    /// Claims the most urgent flush that is not already running.
    pub(super) fn claim_next(
        self: &Arc<Self>,
        tables: &TableRegistry,
        log: &CommitLog,
    ) -> Option<FlushClaim> {
        // A writer that found the flag set has not notified. Unlike a store, a swap guarantees that
        // the checks below see the pressure that it caused.
        self.is_wakeup_pending.swap(false, Ordering::AcqRel);
        // A table backing off after a failed flush must not delay the others.
        let now = self.clock.monotonic();
        for wants_backing_off in [false, true] {
            let is_eligible = |table: &Table| {
                let state = self.state.lock();
                let is_backing_off =
                    state.failures.get(&table.id).is_some_and(|failure| now < failure.retry_at);
                is_backing_off == wants_backing_off && self.may_start(&state, table)
            };
            let table = self
                .pick_requested(tables, is_eligible)
                .or_else(|| self.pick_for_memory_pressure(tables, is_eligible))
                .or_else(|| self.pick_for_log_pressure(tables, log, is_eligible));
            if let Some(table) = table {
                let claim = self.claim(&table);
                if claim.is_none() {
                    // Another worker was faster. This one then looks at the other tables.
                    self.signal.notify_all();
                }
                return claim;
            }
            if self.state.lock().failures.is_empty() {
                break;
            }
        }
        None
    }

    /// Picks a table with a requested flush or a switched memtable.
    fn pick_requested(
        &self,
        tables: &TableRegistry,
        is_eligible: impl Fn(&Table) -> bool,
    ) -> Option<Arc<Table>> {
        for (table, entry) in tables.listed(&self.worklists.flush) {
            if !is_eligible(&table) {
                continue;
            }
            // Clear the flag before inspecting the memtable, so that a concurrent request for a
            // newer write is not lost.
            let is_requested = table.needs_flush.swap(false, Ordering::AcqRel);
            let view = table.view.load();
            if view.flushing.is_empty() && (!is_requested || view.active.is_idle()) {
                entry.remove();
                continue;
            }
            if is_requested {
                table.request_flush();
            }
            return Some(table);
        }
        None
    }

    /// Picks the table with the largest active memtable if their total size exceeds the limit. Among
    /// many tables, also requests flushes of a few that are at least half as large.
    fn pick_for_memory_pressure(
        &self,
        tables: &TableRegistry,
        is_eligible: impl Fn(&Table) -> bool,
    ) -> Option<Arc<Table>> {
        if (self.memory.bytes() as f64) < self.active_bytes_max {
            return None;
        }
        let tables = tables.load_full();
        let mut total_bytes = 0;
        let mut candidates = Vec::new();
        let mut largest_waiting_bytes = 0;
        for table in tables.values() {
            let active = &table.view.load().active;
            let bytes = active.update_accounting();
            total_bytes += bytes;
            if bytes > 0 && !active.memtable.is_empty() && is_eligible(table) {
                candidates.push((bytes, table));
            } else if bytes > largest_waiting_bytes && self.is_progressing(table.id) {
                largest_waiting_bytes = bytes;
            }
        }
        if (total_bytes as f64) < self.active_bytes_max {
            return None;
        }
        candidates.sort_by_key(|(bytes, table)| Reverse((*bytes, table.id)));
        let ((largest_bytes, largest), others) = candidates.split_first()?;
        if *largest_bytes < largest_waiting_bytes / 2 {
            // The pressure comes from a table whose turn follows its running flush.
            return None;
        }
        for (bytes, table) in others.iter().take(tables.size() / TABLES_PER_EXTRA_FLUSH) {
            if *bytes >= largest_bytes / 2 {
                table.request_flush();
            }
        }
        Some(Arc::clone(largest))
    }

    /// Picks a table that pins the oldest segment if the log exceeds its size limit.
    fn pick_for_log_pressure(
        &self,
        tables: &TableRegistry,
        log: &CommitLog,
        is_eligible: impl Fn(&Table) -> bool,
    ) -> Option<Arc<Table>> {
        if !self.log_exceeds_limit(log.written()) {
            return None;
        }
        let (segment, dirty_ids) = log.oldest_dirty()?;
        let mut dirty_tables = dirty_ids.into_iter().filter_map(|id| tables.get(id).ok());
        // A table that has been flushed stays listed until those before it are.
        let pins_segment = |table: &Table| {
            table.view.load().oldest_unflushed().is_some_and(|start| start < segment.end)
        };
        dirty_tables.find(|table| is_eligible(table) && pins_segment(table))
    }
}
