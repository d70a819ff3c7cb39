//! Selection of a table's next compaction.

use std::cell::{LazyCell, OnceCell};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::disk_space::select_fitting;
use super::expiry::{
    DataBounds, ExpiredSsTable, Expiry, droppable_sstables, has_live_data, rewrite_inputs,
    shadowed_timestamp_max,
};
use super::overlaps::{IntervalTree, deepest_token};
use super::request::CompactionRequest;
use super::strategy::{Candidate, Plan, Reason, Strategy};
use super::unified::UnifiedStrategy;
use super::window::TimeWindowStrategy;
use crate::engine::{CompactionState, EngineInner, PurgeTime, Table, TableView};
use crate::error::Error;
use crate::model::{SsTableId, Token};
use crate::options::StrategyOptions;
use crate::sstable::SsTable;

/// Increase in the purgeable ratio required before a tombstone compaction of a file is retried.
const TOMBSTONE_RETRY_DELTA: f64 = 0.25;
/// Expired fraction of its cells from which a time window is rewritten once no more will expire.
const FINAL_EXPIRED_RATIO_MIN: f64 = 0.01;
/// Age from which a file whose expired data had to stay is rewritten again, since the data that it
/// shadowed may be gone.
const EXPIRED_RETRY_SECONDS: i64 = 24 * 3600;
/// Number of pending compactions above which regular compactions preempt the next step of a
/// requested or space-reclaiming compaction. With a lower value, the preempted compaction would
/// never finish under full load.
const PREEMPTION_THRESHOLD: usize = 6;

/// Limits the sum of the inputs' largest rows, which may all be versions of one row.
const ROW_VERSION_BYTES_MAX: u64 = 64 << 20;

/// Chooses among a table's cleanups, requested compactions, expired SSTables and strategy.
pub(crate) struct CompactionPlanner<'a> {
    engine: &'a EngineInner,
    table: &'a Table,
    /// Read once, instead of several times for each SSTable.
    now: OnceCell<PurgeTime>,
}

/// A plan with its input files.
pub(super) struct PlannedCompaction {
    pub(super) plan: Plan,
    pub(super) inputs: Vec<Arc<SsTable>>,
    /// Set if the output does not fit on disk, in which case the job fails with this error.
    pub(super) space_error: Option<Error>,
}

impl<'a> CompactionPlanner<'a> {
    pub(crate) fn new(engine: &'a EngineInner, table: &'a Table) -> CompactionPlanner<'a> {
        CompactionPlanner { engine, table, now: OnceCell::new() }
    }

    fn now(&self) -> &PurgeTime {
        self.now.get_or_init(|| self.engine.purge_clock.now())
    }

    /// Plans the most urgent compaction that is not already running.
    pub(super) fn next(&self, compactions: &mut CompactionState) -> Option<PlannedCompaction> {
        // Clear the flag before inspecting the table, so that a concurrent change is not lost.
        let needs_full_plan = self.table.needs_full_plan.swap(false, Ordering::SeqCst);
        if !needs_full_plan && compactions.requested.is_empty() {
            return self.next_among_recent(compactions);
        }
        compactions.full_plans += 1;
        let planned = self.next_among_all(compactions)?;
        // The remaining files may allow another compaction.
        self.table.needs_full_plan.store(true, Ordering::SeqCst);
        Some(planned)
    }

    /// Plans a merge of recent SSTables, when nothing else has changed. Whatever needs more than
    /// the strategy, such as a shortage of space, is left to the next full plan.
    fn next_among_recent(&self, compactions: &CompactionState) -> Option<PlannedCompaction> {
        if !self.table.compacts_automatically() {
            return None;
        }
        let view = self.table.view.load_full();
        let mut available = Vec::from_iter(view.sstables.recent());
        self.engine.metrics.sstables_planned.add(available.len() as u64);
        available.retain(|file| {
            !compactions.compacting_sstables.contains(&file.id())
                && !compactions.excluded_until.contains_key(&file.id())
                && !self.table.corruption.contains(file.id())
        });
        let candidates: Vec<Candidate> = available.iter().map(|file| candidate(file)).collect();
        let mut plan = self.strategy().plan(&candidates, self.now().seconds)?;
        debug_assert!(
            !plan.reason.drops_inputs(),
            "only a full plan can tell that a file is droppable"
        );
        limit_row_versions(&mut plan, &available, self.engine);
        self.engine.trim_plan_to_fit(self.table, &mut plan, &available).ok()?;
        let inputs = find_sstables(&available, &plan.inputs).cloned().collect();
        Some(PlannedCompaction { plan, inputs, space_error: None })
    }

    fn next_among_all(&self, compactions: &mut CompactionState) -> Option<PlannedCompaction> {
        // Load the view under the lock, because files replaced by a finished compaction are no
        // longer marked busy.
        let view = self.table.view.load_full();
        let now = self.engine.clock.monotonic();
        compactions.excluded_until.retain(|id, until| now < *until && view.contains(*id));
        let needs_cleanup = |id| {
            !self.engine.manifest.state().cleanup_ranges_in_sstable(self.table.id, id).is_empty()
        };
        let is_available = |sstable: &&Arc<SsTable>| {
            let id = sstable.id();
            let is_excluded = compactions.excluded_until.contains_key(&id) && !needs_cleanup(id);
            !compactions.compacting_sstables.contains(&id)
                && !self.table.corruption.contains(id)
                && !is_excluded
        };
        let available: Vec<&Arc<SsTable>> = view.sstables().iter().filter(is_available).collect();
        debug_assert!(
            available.is_sorted_by_key(|file| file.id()),
            "inputs are found by binary search"
        );
        self.engine.metrics.sstables_planned.add(view.sstables().len() as u64);
        let mut rejected_plan = None;
        let (plan, space_error) = loop {
            let is_low_on_space = rejected_plan.is_some();
            let Some(mut plan) = self.choose_plan(&view, &available, compactions, is_low_on_space)
            else {
                break rejected_plan.or_else(|| self.cleanup_blocked_on_space(&available))?;
            };
            let planned_inputs: BTreeSet<SsTableId> = plan.inputs.iter().copied().collect();
            limit_row_versions(&mut plan, &available, self.engine);
            let fit_result = self.engine.trim_plan_to_fit(self.table, &mut plan, &available);
            let has_running_compactions = !compactions.running.is_empty();
            let requested = compactions.requested.front_mut().filter(|entry| entry.is_automatic());
            match (fit_result, requested) {
                (Ok(()), requested) => {
                    if let Some(requested) = requested {
                        let kept = BTreeSet::from_iter(&plan.inputs);
                        requested.exclude(|id| planned_inputs.contains(&id) && !kept.contains(&id));
                    }
                    break (plan, None);
                }
                // A running compaction frees space when it finishes, and triggers another attempt.
                (Err(_), _) if has_running_compactions => return None,
                (Err(error), Some(requested))
                    if planned_inputs.iter().all(|id| requested.includes_input(*id)) =>
                {
                    requested.exclude(|id| planned_inputs.contains(&id));
                    rejected_plan = Some((plan, Some(error)));
                }
                (Err(error), _) => break (plan, Some(error)),
            }
        };
        let inputs = find_sstables(&available, &plan.inputs).cloned().collect();
        compactions.last_purgeable_ratios.retain(|id, _| view.sstables.contains(*id));
        Some(PlannedCompaction { plan, inputs, space_error })
    }

    /// Returns the files that still need cleanup, smallest first.
    fn sstables_needing_cleanup<'f>(&self, files: &[&'f Arc<SsTable>]) -> Vec<&'f Arc<SsTable>> {
        let state = self.engine.manifest.state();
        let Some(state) = state.tables.get(&self.table.id) else { return Vec::new() };
        let mut files = files.to_vec();
        files.retain(|file| state.needs_cleanup(file.id()));
        files.sort_by_key(|file| file.file_bytes());
        files
    }

    /// Returns whether a cleanup removes all partitions of the file.
    fn is_unowned(&self, file: &SsTable) -> bool {
        let ranges =
            self.engine.manifest.state().cleanup_ranges_in_sstable(self.table.id, file.id());
        ranges.covers(DataBounds::from_sstable(file).tokens())
    }

    /// Returns the cleanup plan for the smallest affected file and its error, if it does not fit on
    /// disk.
    fn cleanup_blocked_on_space(
        &self,
        available: &[&Arc<SsTable>],
    ) -> Option<(Plan, Option<Error>)> {
        let smallest = self.sstables_needing_cleanup(available).into_iter().next()?;
        let mut plan = Plan::new(&[&candidate(smallest)], 1, Reason::Cleanup);
        let error = self.engine.trim_plan_to_fit(self.table, &mut plan, available).err()?;
        Some((plan, Some(error)))
    }

    /// Chooses the next compaction. `is_low_on_space` means that a space-saving compaction did not
    /// fit.
    fn choose_plan(
        &self,
        view: &TableView,
        available: &[&Arc<SsTable>],
        compactions: &mut CompactionState,
        is_low_on_space: bool,
    ) -> Option<Plan> {
        let is_enabled = self.table.compacts_automatically();
        let unclaimed = |compactions: &CompactionState| -> Vec<&Arc<SsTable>> {
            let requested = compactions.requested.front();
            let is_claimed = |id| requested.is_some_and(|entry| entry.includes_input(id));
            available.iter().copied().filter(|file| !is_claimed(file.id())).collect()
        };
        if is_enabled && compactions.requested.front().is_some_and(CompactionRequest::has_started) {
            // Do not let flushed SSTables accumulate while a long request is running.
            let strategy = self.strategy();
            let now = self.now().seconds;
            let candidates = Vec::from_iter(unclaimed(compactions).iter().map(|f| candidate(f)));
            if strategy.pending_compactions(&candidates, now) > PREEMPTION_THRESHOLD
                && let Some(plan) = strategy.plan_without_reclaim(&candidates, now)
            {
                return Some(plan);
            }
        }
        // Cleanup runs even if compaction is disabled, since a caller is waiting for it. If it does
        // not fit, other compactions may free space.
        let needing_cleanup = self.sstables_needing_cleanup(&unclaimed(compactions));
        let unowned = needing_cleanup.iter().filter(|file| self.is_unowned(file));
        let inputs: Vec<SsTableId> = unowned.map(|file| file.id()).collect();
        if !inputs.is_empty() {
            return Some(Plan { inputs, shards: 1, reason: Reason::Unowned });
        }
        for file in needing_cleanup {
            let mut plan = self.strategy().plan_merge(&[&candidate(file)], Reason::Cleanup);
            if self.engine.trim_plan_to_fit(self.table, &mut plan, available).is_ok() {
                return Some(plan);
            }
        }
        match self.plan_requested(available, compactions) {
            ControlFlow::Break(plan) => return plan,
            ControlFlow::Continue(()) if !is_enabled => return None,
            ControlFlow::Continue(()) => {}
        }
        let unclaimed = unclaimed(compactions);
        let no_pending_requests = compactions.requested.is_empty();
        let expired = self.plan_expired(view, &unclaimed, compactions);
        let plan = expired
            .or_else(|| self.plan_by_strategy(view, &unclaimed, compactions, is_low_on_space))?;
        if plan.reason != Reason::Duplicates || plan.shards <= 1 || !no_pending_requests {
            return Some(plan);
        }
        // The plan may cover the whole table, so run it one token range at a time.
        compactions.requested.push_back(CompactionRequest::from_plan(&plan));
        match self.plan_requested(&unclaimed, compactions) {
            ControlFlow::Break(plan) => plan,
            ControlFlow::Continue(()) => None,
        }
    }

    /// Returns `Break` with the next plan of a requested compaction, `Break(None)` if the request
    /// must wait, or `Continue` if automatic compactions may run.
    fn plan_requested(
        &self,
        available: &[&Arc<SsTable>],
        compactions: &mut CompactionState,
    ) -> ControlFlow<Option<Plan>> {
        let CompactionState { requested, compacting_sstables: busy, running, .. } = compactions;
        while let Some(request) = requested.front_mut() {
            if !request.has_started() && !busy.is_empty() {
                // The request must also include the outputs of running compactions.
                return ControlFlow::Break(None);
            }
            let candidates: Vec<Candidate> = available.iter().map(|file| candidate(file)).collect();
            request.refresh(&candidates, busy);
            if running.iter().any(|entry| entry.reason == Reason::Split) {
                break;
            }
            if let Some(plan) = request.plan(&candidates, self.strategy().as_ref()) {
                debug_assert!(
                    plan.inputs.iter().all(|id| request.includes_input(*id)),
                    "a step of a request counts toward that request"
                );
                return ControlFlow::Break(Some(plan));
            }
            if !request.is_done() {
                // The request's remaining inputs are already being compacted.
                break;
            }
            requested.pop_front();
        }
        ControlFlow::Continue(())
    }

    /// Returns the strategy's plan, or else a rewrite of the file with the most purgeable
    /// tombstones.
    fn plan_by_strategy(
        &self,
        view: &TableView,
        available: &[&Arc<SsTable>],
        compactions: &CompactionState,
        is_low_on_space: bool,
    ) -> Option<Plan> {
        let others = LazyCell::new(|| OtherData::new(view));
        let purgeable = |file: &Arc<SsTable>| {
            self.tombstone_compaction_score(file, compactions, |ratio_max| {
                others.overlap_ratio(file, ratio_max)
            })
        };
        let candidates: Vec<Candidate> = available
            .iter()
            .map(|file| Candidate { purgeable_ratio: purgeable(file), ..candidate(file) })
            .collect();
        let strategy = self.strategy();
        let now = self.now().seconds;
        let plan = if is_low_on_space {
            strategy.plan_without_reclaim(&candidates, now)
        } else {
            strategy.plan(&candidates, now)
        };
        plan.or_else(|| {
            let ratio_max = self.table.options.load().compaction.tombstone_ratio_max?;
            let over_threshold = candidates.iter().filter(|file| file.purgeable_ratio > ratio_max);
            let most_purgeable =
                over_threshold.max_by(|a, b| a.purgeable_ratio.total_cmp(&b.purgeable_ratio))?;
            Some(strategy.plan_merge(&[most_purgeable], Reason::Tombstones))
        })
    }

    /// Periodically checks for SSTables that have fully or largely expired.
    fn plan_expired(
        &self,
        view: &TableView,
        available: &[&Arc<SsTable>],
        compactions: &mut CompactionState,
    ) -> Option<Plan> {
        let interval =
            self.table.options.load().compaction.expired_check_seconds.max(0).unsigned_abs();
        let now = self.engine.clock.monotonic();
        let last_check = compactions.last_expired_check;
        if last_check.is_some_and(|last_check| now < last_check + Duration::from_secs(interval)) {
            return None;
        }
        if !self.table.ingests.is_empty() {
            // Nothing can be purged, so this must not count as a check.
            return None;
        }
        compactions.last_expired_check = Some(now);
        let is_available = |id| available.binary_search_by_key(&id, |file| file.id()).is_ok();
        let inputs = self.droppable_sstables(view, &is_available);
        if inputs.is_empty() {
            return self.plan_expired_rows(available, compactions);
        }
        Some(Plan { inputs, shards: 1, reason: Reason::Expired })
    }

    /// Plans a rewrite of the SSTable with the most expired data, if any is due.
    fn plan_expired_rows(
        &self,
        available: &[&Arc<SsTable>],
        compactions: &CompactionState,
    ) -> Option<Plan> {
        let expiry = |file: &&Arc<SsTable>| Expiry {
            id: file.id(),
            file_bytes: file.file_bytes(),
            timestamp_max: file.stats().max_timestamp,
            purgeable_ratio: self.purgeable_ratio(file),
        };
        let files: Vec<Expiry> = available.iter().map(expiry).collect();
        let mut due = Vec::new();
        for (file, expiry) in available.iter().zip(&files) {
            if self.is_rewrite_due(file, expiry, compactions) {
                due.push(expiry);
            }
        }
        if due.is_empty() {
            return None;
        }
        let available_bytes = self.engine.available_disk_bytes();
        due.retain(|file| file.remaining_bytes() <= available_bytes);
        let due = due.into_iter().max_by_key(|file| file.expired_bytes())?;
        let ids = rewrite_inputs(due, &files, available_bytes);
        let inputs = find_sstables(available, &ids);
        let inputs: Vec<Candidate> = inputs.map(|file| candidate(file)).collect();
        debug_assert_eq!(inputs.len(), ids.len(), "a rewrite takes only available files");
        let inputs: Vec<&Candidate> = inputs.iter().collect();
        Some(self.strategy().plan_merge(&inputs, Reason::ExpiredRows))
    }

    fn is_rewrite_due(
        &self,
        file: &SsTable,
        expiry: &Expiry,
        compactions: &CompactionState,
    ) -> bool {
        let options = self.table.options.load();
        let stats = file.stats();
        let window_seconds = match &options.compaction.strategy {
            StrategyOptions::TimeWindow(windows) => windows.window_seconds,
            // Levels merge deletions with the data that they shadow.
            StrategyOptions::Unified(_) if stats.expiring == 0 => return false,
            StrategyOptions::Unified(_) => 0,
        };
        let age = self.now().seconds.saturating_sub(file.header().written_at.into());
        if self.has_little_more_to_purge(file, expiry.purgeable_ratio, compactions)
            && age < EXPIRED_RETRY_SECONDS
        {
            return false;
        }
        let last_drop_time = stats.drop_times.bins().last().map_or(i64::MIN, |(time, _)| time);
        let last_drop_time = last_drop_time.min(stats.max_local_deletion_time);
        let remaining_seconds =
            last_drop_time.saturating_add(1).saturating_sub(self.gc_before(file));
        // No level will merge a closed window, and its few expired cells may be most of its bytes.
        if window_seconds > 0 && stats.expiring > 0 && remaining_seconds <= 0 {
            return expiry.purgeable_ratio >= FINAL_EXPIRED_RATIO_MIN;
        }
        // A file that spans up to two windows is left to expire as a whole.
        let check_seconds = options.compaction.expired_check_seconds;
        let patience_seconds = (window_seconds as f64 / 2.0).max(check_seconds as f64);
        // Time stands still in a range that a dead replica blocks, so a wait that is overdue is
        // expected to last as long again.
        let overdue_seconds = self.past_grace_before().saturating_sub(last_drop_time);
        expiry.is_worth_rewriting(remaining_seconds, patience_seconds)
            || overdue_seconds > 0 && expiry.is_worth_rewriting(overdue_seconds, patience_seconds)
    }

    /// Returns the eligible SSTables that are fully expired and can be dropped without a rewrite.
    pub(super) fn droppable_sstables(
        &self,
        view: &TableView,
        is_eligible: &dyn Fn(SsTableId) -> bool,
    ) -> Vec<SsTableId> {
        let mut expired = Vec::new();
        let mut live = Vec::new();
        let now = self.now().before(self.engine.options.expiry_margin_seconds);
        for file in view.sstables() {
            let bounds = DataBounds::from_sstable(file);
            if has_live_data(file, now) {
                live.push(bounds);
            } else if !has_live_data(file, self.gc_before(file)) && is_eligible(file.id()) {
                let timestamp_max = shadowed_timestamp_max(file);
                expired.push(ExpiredSsTable { id: file.id(), bounds, timestamp_max });
            }
        }
        if expired.is_empty() || self.table.options.load().compaction.unsafe_aggressive_expiration {
            return expired.iter().map(|file| file.id).collect();
        }
        if !self.table.ingests.is_empty() {
            return Vec::new();
        }
        // Be conservative: the contents of unreadable files are unknown, and finding a memtable's
        // token range would require a scan.
        live.extend(view.unreadable.iter().map(|file| file.bounds()));
        let non_empty = view.memtables().filter(|memtable| !memtable.is_empty());
        live.extend(non_empty.map(|memtable| DataBounds {
            token_min: Token(i64::MIN),
            token_max: Token(i64::MAX),
            timestamp_min: memtable.min_timestamp(),
        }));
        droppable_sstables(&expired, &live)
    }

    /// Returns the time in seconds before which the file's tombstones and expired cells may be
    /// purged.
    fn gc_before(&self, file: &SsTable) -> i64 {
        let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(file);
        self.gc_before_in_range(file, token_min, token_max)
    }

    /// Like [`Self::gc_before`], for the part of the file in an inclusive token range.
    fn gc_before_in_range(&self, file: &SsTable, first: Token, last: Token) -> i64 {
        let time = self.now();
        let repaired_before = self.table.settled_before(first, last, time);
        // A repair covers a whole file that predates it, including cells that expire later.
        if i64::from(file.header().written_at) < repaired_before {
            return self.past_grace_before();
        }
        self.past_grace_before().min(repaired_before)
    }

    /// Returns the time in seconds before which tombstones are past their grace period.
    fn past_grace_before(&self) -> i64 {
        let time = self.now();
        let past_grace = time.past_grace_before(&self.table.options.load());
        past_grace.min(time.before(self.engine.options.expiry_margin_seconds))
    }

    /// Estimates the file's tombstones that are past their grace period but wait for a repair.
    pub(crate) fn tombstones_awaiting_repair(&self, file: &SsTable) -> u64 {
        let count_before = |seconds| file.stats().drop_times.count_before(seconds);
        count_before(self.past_grace_before()).saturating_sub(count_before(self.gc_before(file)))
    }

    /// Builds the compaction strategy from the table's current options.
    pub(crate) fn strategy(&self) -> Box<dyn Strategy> {
        match &self.table.options.load().compaction.strategy {
            StrategyOptions::Unified(options) => {
                Box::new(UnifiedStrategy::new(options, &self.engine.options))
            }
            StrategyOptions::TimeWindow(options) => {
                Box::new(TimeWindowStrategy::new(options, &self.engine.options))
            }
        }
    }

    /// Estimates the fraction of a file that a single-SSTable compaction would purge, or 0 if the
    /// file is not eligible. `overlap_ratio` is [`OtherData::overlap_ratio`] for the file.
    fn tombstone_compaction_score(
        &self,
        file: &SsTable,
        compactions: &CompactionState,
        overlap_ratio: impl Fn(f64) -> Option<f64>,
    ) -> f64 {
        let options = self.table.options.load();
        let compaction = &options.compaction;
        let written_at = i64::from(file.header().written_at);
        let age = self.now().seconds.saturating_sub(written_at);
        let Some(threshold) = compaction.tombstone_ratio_max else { return 0.0 };
        if age < compaction.tombstone_interval_seconds {
            return 0.0;
        }
        let ratio = self.purgeable_ratio(file);
        debug_assert!((0.0..=1.0).contains(&ratio), "the purgeable part of a file is a fraction");
        if ratio <= threshold || self.has_little_more_to_purge(file, ratio, compactions) {
            return 0.0;
        }
        if compaction.unchecked_tombstone_compaction {
            return ratio;
        }
        overlap_ratio(1.0 - threshold / ratio).map_or(0.0, |overlap| ratio * (1.0 - overlap))
    }

    /// Returns a file's [`Self::purgeable_ratio`], and the lower ratio that all its ranges allow.
    pub(crate) fn purgeable_ratios(&self, file: &SsTable) -> (f64, f64) {
        (self.purgeable_ratio(file), ratio_dropped_before(file, self.gc_before(file)))
    }

    /// Returns whether a purge has produced `file`, and another would achieve little at `ratio`.
    fn has_little_more_to_purge(
        &self,
        file: &SsTable,
        ratio: f64,
        compactions: &CompactionState,
    ) -> bool {
        let Some((retained, retained_everywhere)) =
            compactions.last_purgeable_ratios.get(&file.id())
        else {
            return false;
        };
        // The first ratio was too high if the purge left tombstones only in unrepaired ranges.
        let everywhere = ratio_dropped_before(file, self.gc_before(file));
        ratio < retained + TOMBSTONE_RETRY_DELTA
            && everywhere < retained_everywhere + TOMBSTONE_RETRY_DELTA
    }

    /// Returns the fraction of a file's contents that are purgeable tombstones.
    pub(crate) fn purgeable_ratio(&self, sstable: &SsTable) -> f64 {
        let ratio = ratio_dropped_before(sstable, self.gc_before(sstable));
        if ratio >= ratio_dropped_before(sstable, self.past_grace_before()) {
            return ratio;
        }
        // Some ranges wait for a repair or are held, as those of a dead replica are. The others still
        // count, on the assumption that tombstones are spread evenly over the replicated tokens.
        let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(sstable);
        let mut purgeable_width = 0.0;
        let mut total_width = 0.0;
        for (first, last) in self.table.repairs.purge_ranges(token_min, token_max) {
            let width = last.0.abs_diff(first.0) as f64 + 1.0;
            let gc_before = self.gc_before_in_range(sstable, first, last);
            purgeable_width += width * ratio_dropped_before(sstable, gc_before);
            total_width += width;
        }
        debug_assert!(purgeable_width <= total_width, "a range purges at most all of its contents");
        if total_width > 0.0 { purgeable_width / total_width } else { ratio }
    }
}

/// The bounds of all SSTables of a table, readable or not.
struct OtherData {
    files: Vec<(SsTableId, DataBounds)>,
    tree: IntervalTree,
}

impl OtherData {
    fn new(view: &TableView) -> OtherData {
        let readable =
            view.sstables().iter().map(|file| (file.id(), DataBounds::from_sstable(file)));
        let unreadable = view.unreadable.iter().map(|file| (file.id, file.bounds()));
        let files: Vec<_> = readable.chain(unreadable).collect();
        let tree = IntervalTree::new(files.iter().map(|(_, bounds)| bounds.tokens()));
        OtherData { files, tree }
    }

    /// Returns the fraction of a file's token range in which older data in other files prevents its
    /// tombstones from being purged, or `None` as soon as that exceeds `ratio_max`.
    fn overlap_ratio(&self, file: &SsTable, ratio_max: f64) -> Option<f64> {
        let (first, last) = DataBounds::from_sstable(file).tokens();
        let total = last.0.abs_diff(first.0) as f64 + 1.0;
        let mut overlap = 0.0;
        let mut covered_to = i128::from(first.0);
        for index in self.tree.overlapping((first, last)) {
            let (id, other) = &self.files[index];
            debug_assert!(
                other.token_min <= last && first <= other.token_max,
                "only overlapping files hold back a purge"
            );
            if *id == file.id() || other.timestamp_min > file.stats().max_timestamp {
                continue;
            }
            let from = i128::from(other.token_min.0).max(covered_to);
            let to = i128::from(other.token_max.min(last).0) + 1;
            overlap += (to - from).max(0) as f64;
            covered_to = covered_to.max(to);
            if overlap / total > ratio_max {
                return None;
            }
        }
        Some((overlap / total).min(1.0))
    }
}

/// Returns the `files` that have one of `ids`. Both `files` and the result are sorted by id.
pub(super) fn find_sstables<'f>(
    files: &[&'f Arc<SsTable>],
    ids: &[SsTableId],
) -> impl Iterator<Item = &'f Arc<SsTable>> {
    let ids: BTreeSet<SsTableId> = ids.iter().copied().collect();
    ids.into_iter().filter_map(move |id| {
        let index = files.binary_search_by_key(&id, |file| file.id()).ok()?;
        Some(files[index])
    })
}

/// Returns the fraction of a file's contents that was deleted or had expired before `seconds`.
fn ratio_dropped_before(sstable: &SsTable, seconds: i64) -> f64 {
    let stats = sstable.stats();
    if !has_live_data(sstable, seconds) {
        return 1.0;
    }
    let total = if stats.max_local_deletion_time == i64::MAX {
        stats.cells + stats.rows + stats.markers + stats.partition_deletions
    } else {
        stats.drop_times.total()
    };
    (stats.drop_times.count_before(seconds) as f64 / total.max(1) as f64).min(1.0)
}

/// Describes an SSTable for a compaction strategy, leaving `purgeable` at zero.
pub(crate) fn candidate(sstable: &SsTable) -> Candidate {
    let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(sstable);
    let stats = sstable.stats();
    let intervals = &sstable.header().log_intervals;
    let log_start = intervals.first().map(|(start, _)| *start);
    let log_end = intervals.last().map(|(_, end)| *end);
    Candidate {
        id: sstable.id(),
        file_bytes: sstable.file_bytes(),
        partitions: stats.partitions,
        rows: stats.rows.saturating_add(stats.static_rows),
        has_deletions: stats.partition_deletions > 0
            || stats.markers > 0
            || stats.row_deletions > 0,
        row_sketch: stats.row_sketch.clone(),
        token_min,
        token_max,
        shards: sstable.header().shards,
        log_interval: log_start.zip(log_end),
        timestamp_max: stats.max_timestamp,
        purgeable_ratio: 0.0,
    }
}

/// Removes inputs from a compaction until the versions of any row fit in memory. At least two
/// remain. A requested compaction then takes several stages, so it gets the higher limit of a read.
fn limit_row_versions(plan: &mut Plan, candidates: &[&Arc<SsTable>], engine: &EngineInner) {
    let mut bytes_max = match plan.reason {
        Reason::Overlap | Reason::Duplicates | Reason::Window | Reason::ExpiredRows => {
            ROW_VERSION_BYTES_MAX
        }
        Reason::Manual | Reason::Split => engine.cache.large_rows().row_bytes_max() as u64,
        _ => return,
    };
    let mut files = Vec::new();
    for file in find_sstables(candidates, &plan.inputs) {
        let row_bytes = file.stats().largest_row_bytes;
        bytes_max = bytes_max.max(2 * row_bytes);
        files.push((file.id(), row_bytes, DataBounds::from_sstable(file)));
    }
    // Only files that overlap can hold versions of one row.
    let deepest = deepest_token(files.iter().map(|(_, bytes, bounds)| (bounds.tokens(), *bytes)));
    if deepest.is_none_or(|(_, bytes)| bytes <= bytes_max) {
        return;
    }
    let selected = BTreeSet::from_iter(select_fitting(files, bytes_max));
    // None are selected if no two overlap, and then no row has several versions.
    if selected.is_empty() || selected.len() == plan.inputs.len() {
        return;
    }
    plan.inputs.retain(|id| selected.contains(id));
    debug_assert!(plan.inputs.len() >= 2, "a limited compaction still merges something");
    if plan.reason == Reason::Manual {
        plan.reason = Reason::Split;
    }
}
