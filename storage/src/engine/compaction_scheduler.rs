//! Decides when each table is considered for compaction.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use helenus_platform::clock::Clock;
use helenus_platform::io_budget::IoBudget;
use parking_lot::Mutex;

use super::FinishedCompaction;
use super::indexes::is_up_to_date;
use super::registry::TableRegistry;
use super::table::{CompactionState, Table};
use crate::compaction::{CompactionRequest, CompactionScope, RingBoundaries};
use crate::model::TableId;
use crate::worklist::Worklists;

/// The number of finished compactions that are remembered.
const HISTORY_MAX: usize = 256;
/// Interval at which tables are re-evaluated even if their SSTables have not changed.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before automatic compaction resumes after a failure or a stop.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Wakes, postpones and throttles the compactions of all tables.
pub(crate) struct CompactionScheduler {
    clock: Arc<dyn Clock>,
    worklists: Arc<Worklists>,
    pub(crate) io_budget: IoBudget,
    pub(crate) ring: ArcSwapOption<RingBoundaries>,
    /// No other lock is acquired while this one is held.
    state: Mutex<State>,
    /// Likewise.
    pub(super) history: Mutex<VecDeque<FinishedCompaction>>,
}

/// Times are on the monotonic clock.
#[derive(Default)]
struct State {
    postponed_until: BTreeMap<TableId, Duration>,
    last_full_scan: Option<Duration>,
}

impl CompactionScheduler {
    pub(super) fn new(clock: Arc<dyn Clock>, worklists: Arc<Worklists>) -> CompactionScheduler {
        let io_budget = IoBudget::new(clock.clone());
        let (ring, state, history) = Default::default();
        CompactionScheduler { clock, worklists, io_budget, ring, state, history }
    }

    pub(crate) fn record_finished(&self, compaction: FinishedCompaction) {
        let history = &mut self.history.lock();
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back(compaction);
    }

    /// Schedules the table for re-evaluation after its SSTables or options have changed.
    pub(crate) fn schedule(&self, table: &Table) {
        self.reevaluate(table);
        self.worklists.compaction_signal.notify_all();
    }

    /// Like [`Self::schedule`], after a flush or a merge of recent SSTables. If the table still has
    /// recent SSTables, the others are unchanged and wait for the next scan of all tables.
    pub(crate) fn schedule_recent(&self, table: &Table) {
        let view = table.view.load();
        let recent = view.sstables.recent();
        if recent.is_empty() || !recent.iter().all(|file| is_up_to_date(file, &view.indexes)) {
            self.reevaluate(table);
        } else {
            self.worklists.compaction.insert(table.id);
        }
        self.worklists.compaction_signal.notify_all();
    }

    fn reevaluate(&self, table: &Table) {
        table.needs_full_plan.store(true, Ordering::SeqCst);
        self.worklists.reevaluate(table.id);
    }

    /// Queues an operator's request, and ends any postponement of the table or its SSTables.
    pub(super) fn request(&self, table: &Table, scope: CompactionScope) {
        let mut compactions = table.compactions();
        // The operator may have deleted the oversized row.
        compactions.excluded_until.clear();
        let is_waiting = |entry: &CompactionRequest| !entry.has_started() && entry.scope == scope;
        if !compactions.requested.iter().any(is_waiting) {
            compactions.requested.push_back(CompactionRequest::new(scope));
        }
        drop(compactions);
        self.state.lock().postponed_until.remove(&table.id);
        self.schedule(table);
    }

    /// Suspends automatic compaction of the table for [`RETRY_AFTER`].
    pub(crate) fn postpone(&self, table: TableId) {
        let until = self.clock.monotonic() + RETRY_AFTER;
        self.state.lock().postponed_until.insert(table, until);
    }

    pub(super) fn is_postponed(&self, table: TableId) -> bool {
        let until = self.state.lock().postponed_until.get(&table).copied();
        until.is_some_and(|until| self.clock.monotonic() < until)
    }

    /// Calls `plan` for each table that is due, and returns the first job it produces.
    pub(super) fn next_job<J>(
        &self,
        tables: &TableRegistry,
        plan: impl Fn(&Arc<Table>, &mut CompactionState) -> Option<J>,
    ) -> Option<J> {
        if self.begin_full_scan() {
            for table in tables.load_full().values() {
                self.reevaluate(table);
            }
        }
        for (table, entry) in tables.listed(&self.worklists.compaction) {
            let mut compactions = table.compactions();
            // Checked under the lock, so that no compaction starts after `stop_compactions`.
            if self.is_postponed(table.id) {
                continue;
            }
            if let Some(job) = plan(&table, &mut compactions) {
                // The table stays listed, since the remaining files may allow another compaction.
                return Some(job);
            }
            entry.remove();
        }
        None
    }

    /// Returns whether a scan of all tables is due, and restarts the interval if so.
    fn begin_full_scan(&self) -> bool {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let last_scan = state.last_full_scan.get_or_insert(now);
        let is_due = now >= *last_scan + FULL_SCAN_INTERVAL;
        if is_due {
            *last_scan = now;
        }
        is_due
    }
}
