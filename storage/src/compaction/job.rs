//! Execution of a compaction plan.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use helenus_platform::io_budget::Work;

use super::expiry::{DataBounds, shadowed_timestamp_max};
use super::output::ShardedWriter;
use super::planner::{CompactionPlanner, PlannedCompaction};
use super::progress::CompactionProgress;
use super::purge::{OverlapFilters, PurgePolicy, min_overlap_timestamp};
use super::rewrite::Rewriter;
use super::shadowed::ShadowedData;
use super::strategy::{Plan, Reason};
use crate::engine::{
    CompactionState, EngineInner, FinishedCompaction, JobStep, Table, TableView, UnindexedOutput,
    sstable_added_edits, total_bytes,
};
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::{Edit, TableEdit};
use crate::model::{LogPosition, PartitionKey, SsTableId};
use crate::read::Budget;
use crate::sstable::{BlockAccess, BlockingAccess, PinnedMetadata, SsTable};

const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Retry delay for SSTables whose merge produces an oversized row. By then, part of the row may
/// have been deleted or have expired.
const OVERSIZED_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// A running compaction. Releases its inputs when dropped.
pub(crate) struct CompactionJob {
    shared: Arc<EngineInner>,
    table: Arc<Table>,
    /// Its inputs are sorted.
    plan: Plan,
    inputs: Vec<Arc<SsTable>>,
    /// The latest view that is known to contain all inputs.
    checked_view: Weak<TableView>,
    progress: Arc<CompactionProgress>,
    /// Set if disk space is insufficient; returned by the first step.
    space_error: Option<Error>,
    /// Created by the first step.
    rewriter: Option<Box<Rewriter>>,
    filters: OverlapFilters,
    /// Set once the rewrite is complete.
    output: Option<UnindexedOutput>,
    /// Value of [`Table::cleanup_count`] when the rewrite started.
    cleanup_count: u64,
    /// Bytes already charged to the I/O budget.
    charged_bytes: u64,
    /// The end of the pause that the I/O budget asked for after the last step.
    resume_at: Duration,
    /// The engine's number of flushes when the job was planned.
    flushes_before: u64,
    /// Value of [`CompactionState::full_plans`] before the job was planned.
    full_plans_before: u64,
    /// Whether the job has stopped pausing, so that compaction keeps up with writes.
    is_behind: bool,
}

impl CompactionJob {
    /// Plans the table's next compaction and marks its inputs as busy.
    pub(crate) fn plan(
        shared: &Arc<EngineInner>,
        table: &Arc<Table>,
        compactions: &mut CompactionState,
    ) -> Option<CompactionJob> {
        let full_plans_before = compactions.full_plans;
        let PlannedCompaction { mut plan, inputs, space_error } =
            CompactionPlanner::new(shared, table).next(compactions)?;
        plan.inputs.sort();
        debug_assert!(!plan.inputs.is_empty(), "a compaction has inputs");
        debug_assert!(
            inputs.iter().map(|file| file.id()).eq(plan.inputs.iter().copied()),
            "a compaction removes exactly the files that it reads"
        );
        debug_assert!(
            !plan.inputs.iter().any(|id| compactions.compacting_sstables.contains(id)),
            "an SSTable is in one compaction at a time"
        );
        debug_assert!(plan.shards >= 1, "the output has at least one shard");
        compactions.compacting_sstables.extend(&plan.inputs);
        let remaining = shared.compacting_bytes.clone();
        let progress =
            Arc::new(CompactionProgress::new(plan.reason, &inputs, &*shared.clock, remaining));
        compactions.running.push(progress.clone());
        Some(CompactionJob {
            shared: shared.clone(),
            table: table.clone(),
            plan,
            inputs,
            checked_view: Weak::new(),
            progress,
            space_error,
            rewriter: None,
            filters: OverlapFilters::default(),
            output: None,
            cleanup_count: 0,
            charged_bytes: 0,
            resume_at: Duration::ZERO,
            flushes_before: shared.metrics.flushes.get(),
            full_plans_before,
            is_behind: false,
        })
    }

    /// Performs up to `budget` of work.
    pub(crate) fn step(
        &mut self,
        shared: &Arc<EngineInner>,
        budget: &mut Budget,
    ) -> Result<JobStep> {
        let result = self.advance(shared, budget);
        let result = self.table.finish_step(result);
        if let Err(error) = &result {
            shared.metrics.compaction_failures.add(1);
            shared.compactions.postpone(self.table.id);
            let oversized = (error.kind() == ErrorKind::TooLarge).then(|| self.oversized_inputs());
            let mut compactions = self.table.compactions();
            compactions.aborted.failed += 1;
            if let Some(inputs) = oversized {
                // A request continues with its other inputs.
                self.exclude_inputs(&inputs, &mut compactions);
            } else if self.is_manual_compaction(&compactions) {
                compactions.requested.pop_front();
            }
        }
        result
    }

    fn advance(&mut self, shared: &Arc<EngineInner>, budget: &mut Budget) -> Result<JobStep> {
        // Stale inputs were truncated or dropped. Dropping the job deletes its partial output.
        if self.is_stale() || self.progress.is_stopped() {
            return Ok(JobStep::Done);
        }
        if let Some(error) = self.space_error.take() {
            shared.release_recent_inputs();
            return Err(error);
        }
        if self.output.is_some() {
            return self.index_output(shared, budget);
        }
        if self.plan.reason == Reason::Expired {
            shared.raise_purge_horizon(&self.table, &shared.purge_clock.now());
            if !self.table.has_applied_admitted_writes() {
                return Ok(JobStep::WaitUntil(shared.clock.monotonic() + WRITER_POLL_INTERVAL));
            }
        }
        if self.plan.reason.drops_inputs() {
            return self.drop_inputs(shared).map(|()| JobStep::Done);
        }
        let started_at = shared.clock.monotonic();
        if let Some(resume_at) = self.paused_until(shared, started_at) {
            return Ok(JobStep::WaitUntil(resume_at));
        }
        let rewriter = match self.rewriter.take() {
            Some(rewriter) => rewriter,
            None => Box::new(self.start_rewrite(shared)?),
        };
        let rewriter = self.rewriter.insert(rewriter);
        let blocks = BlockingAccess::for_compaction(&shared.cache);
        let is_finished = {
            let (table, inputs, filters) = (&self.table, &self.plan.inputs, &self.filters);
            let purge_for = purge_policy_fn(shared, table, inputs, &self.inputs, filters, &blocks);
            let shadowed = (self.plan.reason == Reason::ExpiredRows).then(|| {
                let timestamps = self.inputs.iter().map(|file| shadowed_timestamp_max(file));
                let timestamp_max = timestamps.max().unwrap_or(i64::MAX);
                ShadowedData::new(table, inputs, timestamp_max, &blocks, filters)
            });
            let result = rewriter.step(&blocks, &purge_for, shadowed, budget);
            result.map_err(|error| explain_oversized_row(error, rewriter.current_key()))?
        };
        if let Some(token) = rewriter.last_token() {
            self.progress.advance_to(token);
        }
        let bytes_written = rewriter.output.bytes_written();
        let bytes = bytes_written.saturating_sub(self.charged_bytes);
        let io_budget = &shared.compactions.io_budget;
        let now = shared.clock.monotonic();
        io_budget.cap(Work::Compaction).consume(bytes, now);
        self.resume_at = now + io_budget.charge(Work::Compaction, started_at, bytes);
        self.charged_bytes = bytes_written;
        if !is_finished {
            return Ok(JobStep::Again);
        }
        let files = rewriter.output.finish()?;
        debug_assert!(
            files.is_sorted_by(|file, next| DataBounds::from_sstable(file).token_max
                < DataBounds::from_sstable(next).token_min),
            "the outputs of a compaction form one sorted run"
        );
        drop(blocks);
        self.filters = OverlapFilters::default();
        self.output = Some(UnindexedOutput::new(shared, files));
        self.index_output(shared, budget)
    }

    /// Returns the time until which the cap or the I/O budget holds back the rewrite, if any.
    ///
    /// A job that the next flush overtakes, or that finds a backlog, obeys only the cap. The budget
    /// thus spends only the time in which compaction would have been idle.
    fn paused_until(&mut self, shared: &EngineInner, now: Duration) -> Option<Duration> {
        if now < self.resume_at && !self.is_behind {
            self.is_behind = shared.metrics.flushes.get() > self.flushes_before
                || shared.has_compaction_backlog();
            if !self.is_behind {
                return Some(self.resume_at);
            }
        }
        shared.compactions.io_budget.cap(Work::Compaction).wait_until(now)
    }

    fn start_rewrite(&mut self, shared: &EngineInner) -> Result<Rewriter> {
        debug_assert!(!self.plan.reason.drops_inputs(), "dropped inputs are not rewritten");
        debug_assert!(self.space_error.is_none(), "a rewrite starts only if its output fits");
        let mut options = shared.writer_options(&self.table);
        options.log_intervals = Vec::from_iter(log_span(&self.inputs));
        if self.plan.reason != Reason::Cleanup {
            options.row_bytes_max = merged_row_bytes_max(shared, &self.inputs);
        }
        let mut cuts = None;
        if let Some(ring) = shared.compactions.ring.load_full() {
            let view = self.table.view.load_full();
            cuts = ring.for_output(shared, &view, &self.inputs, self.plan.reason)?;
            // Pieces that are too small to cut again still merge into a piece.
            options.shards = self.inputs.iter().map(|file| file.header().shards).min().unwrap_or(0);
        }
        let mut output =
            ShardedWriter::new(&shared.manifest, &shared.cache, options, self.plan.shards);
        output.cuts = cuts;
        self.cleanup_count = self.table.cleanup_count.load(Ordering::SeqCst);
        let state = shared.manifest.state();
        let cleanup_ranges = |id| state.cleanup_ranges_in_sstable(self.table.id, id);
        let dropped_columns = &self.table.options.load().dropped_columns;
        Ok(Rewriter::new(self.inputs.clone(), cleanup_ranges, output, dropped_columns))
    }

    /// Indexes the output, and then commits it.
    fn index_output(&mut self, shared: &Arc<EngineInner>, budget: &mut Budget) -> Result<JobStep> {
        debug_assert!(self.output.is_some(), "only a complete rewrite is committed");
        let Some(output) = &mut self.output else { return Ok(JobStep::Again) };
        if !output.step(&self.table, budget) {
            return Ok(JobStep::Again);
        }
        let files = output.take_files();
        let rows_purged = self.rewriter.as_ref().map_or(0, |rewriter| rewriter.rows_purged);
        self.finish(shared, files)?;
        shared.metrics.rows_purged.add(rows_purged);
        Ok(JobStep::Done)
    }

    /// Returns the inputs that may contain the partition with the oversized row. Reads filters.
    fn oversized_inputs(&self) -> Vec<SsTableId> {
        let partition = self.rewriter.as_ref().and_then(|rewriter| rewriter.current_key());
        let blocks = BlockingAccess::new(Some(&self.shared.cache));
        let has_partition = |file: &&Arc<SsTable>| {
            let probe = |key| PinnedMetadata::default().may_contain(file, &blocks, key);
            partition.is_none_or(|key| probe(key).unwrap_or(true))
        };
        self.inputs.iter().filter(has_partition).map(|file| file.id()).collect()
    }

    /// Temporarily excludes `inputs`, so that they do not block compaction of the other SSTables.
    fn exclude_inputs(&self, inputs: &[SsTableId], compactions: &mut CompactionState) {
        let until = self.shared.clock.monotonic() + OVERSIZED_RETRY_DELAY;
        for &input in inputs {
            compactions.excluded_until.insert(input, until);
            if let Some(request) = compactions.requested.front_mut() {
                request.exclude(|id| id == input);
            }
        }
    }

    /// Returns whether this job is part of the compaction request at the head of the queue.
    fn is_manual_compaction(&self, compactions: &CompactionState) -> bool {
        let requested = compactions.requested.front();
        requested
            .is_some_and(|request| self.plan.inputs.iter().all(|id| request.includes_input(*id)))
    }

    /// Returns whether an input is no longer live, or a cleanup since the start may have
    /// invalidated the output. A stale job is abandoned and planned again.
    fn is_stale(&mut self) -> bool {
        if self.rewriter.is_some()
            && self.table.cleanup_count.load(Ordering::SeqCst) != self.cleanup_count
        {
            return true;
        }
        let view = self.table.view.load();
        // Every step calls this, and there may be hundreds of inputs.
        if self.checked_view.as_ptr() != Arc::as_ptr(&view) {
            if !self.plan.inputs.iter().all(|id| view.sstables.contains(*id)) {
                return true;
            }
            self.checked_view = Arc::downgrade(&view);
        }
        self.table.is_dropped()
    }

    /// Drops the inputs after checking again that this is safe.
    fn drop_inputs(&mut self, shared: &Arc<EngineInner>) -> Result<()> {
        debug_assert!(
            self.rewriter.is_none(),
            "a compaction with output does not just drop its inputs"
        );
        let table = &self.table.clone();
        let sstables_guard = table.lock_view();
        if self.is_stale() {
            return Ok(());
        }
        let is_expiry = self.plan.reason == Reason::Expired;
        let inputs = &self.plan.inputs;
        debug_assert!(
            is_expiry
                || shared
                    .manifest
                    .state()
                    .tables
                    .get(&table.id)
                    .is_none_or(|state| inputs.iter().all(|id| state.needs_cleanup(*id))),
            "live data is dropped only by a recorded cleanup"
        );
        if is_expiry {
            let is_input = |id| inputs.binary_search(&id).is_ok();
            let planner = CompactionPlanner::new(shared, table);
            if planner.droppable_sstables(&table.view.load(), &is_input).len() < self.inputs.len() {
                return Ok(());
            }
        }
        shared.commit(self.removal_edits(shared))?;
        debug_assert!(
            self.is_committed(shared, &[]),
            "files are deleted after the manifest drops them"
        );
        table.install_compaction(&sstables_guard, &self.plan.inputs, &[]);
        drop(sstables_guard);
        if is_expiry {
            shared.metrics.sstables_expired.add(self.inputs.len() as u64);
            table.compactions().last_expired_check = None;
        }
        shared.remove_files(&self.inputs)
    }

    fn removal_edits(&self, shared: &EngineInner) -> Vec<Edit> {
        let input_ids = self.plan.inputs.iter();
        let removals =
            input_ids.map(|&id| Edit::Table(self.table.id, TableEdit::RemoveSsTable(id)));
        removals.chain(shared.purge_horizon_edit(&self.table)).collect()
    }

    /// Returns whether the manifest lists `outputs` in place of the inputs.
    fn is_committed(&self, shared: &EngineInner, outputs: &[Arc<SsTable>]) -> bool {
        shared.manifest.state().tables.get(&self.table.id).is_none_or(|table| {
            outputs.iter().all(|file| table.sstables.contains_key(&file.id()))
                && !self.plan.inputs.iter().any(|id| table.sstables.contains_key(id))
        })
    }

    fn finish(&mut self, shared: &Arc<EngineInner>, files: Vec<Arc<SsTable>>) -> Result<()> {
        let table = &self.table.clone();
        let sstables_guard = table.lock_view();
        if self.is_stale() {
            return shared.remove_files(&files);
        }
        let mut edits = self.removal_edits(shared);
        edits.extend(files.iter().flat_map(|file| sstable_added_edits(table.id, file)));
        shared.commit_files(edits, &files)?;
        debug_assert!(
            self.is_committed(shared, &files),
            "inputs are deleted only once the manifest lists their outputs"
        );
        shared.keep_recent_inputs(&sstables_guard, table, &self.inputs, &files);
        table.install_compaction(&sstables_guard, &self.plan.inputs, &files);
        drop(sstables_guard);
        shared.remove_files(&self.inputs)?;
        let mut compactions = table.compactions();
        if self.plan.reason == Reason::ExpiredRows {
            // Further SSTables may have expired.
            compactions.last_expired_check = None;
        }
        if matches!(self.plan.reason, Reason::Tombstones | Reason::ExpiredRows | Reason::Manual) {
            for file in &files {
                let ratios = CompactionPlanner::new(shared, table).purgeable_ratios(file);
                compactions.last_purgeable_ratios.insert(file.id(), ratios);
            }
        }
        if self.is_manual_compaction(&compactions) {
            let outputs: Vec<SsTableId> = files.iter().map(|file| file.id()).collect();
            if let Some(requested) = compactions.requested.front_mut() {
                requested.record_completed(&self.plan, &outputs);
            }
        }
        drop(compactions);
        shared.metrics.compactions.add(1);
        shared.metrics.compaction_bytes_read.add(total_bytes(&self.inputs));
        shared.metrics.compaction_bytes_written.add(total_bytes(&files));
        shared.compactions.record_finished(FinishedCompaction {
            id: self.progress.id,
            table: table.id,
            reason: self.plan.reason,
            bytes_in: total_bytes(&self.inputs),
            bytes_out: total_bytes(&files),
            started_at: self.progress.started_at,
            finished_at: shared.clock.wall_micros(),
        });
        Ok(())
    }
}

impl Drop for CompactionJob {
    fn drop(&mut self) {
        let mut compactions = self.table.compactions();
        debug_assert!(
            self.plan.inputs.iter().all(|id| compactions.compacting_sstables.contains(id)),
            "a job holds its inputs until it ends"
        );
        for id in self.plan.inputs.iter() {
            compactions.compacting_sstables.remove(id);
        }
        compactions.running.retain(|other| !Arc::ptr_eq(other, &self.progress));
        debug_assert_eq!(
            compactions.running.is_empty(),
            compactions.compacting_sstables.is_empty(),
            "only running compactions hold files"
        );
        // A plan for the whole table may have been waiting for these inputs.
        let needs_full_plan = compactions.full_plans != self.full_plans_before;
        drop(compactions);
        if needs_full_plan {
            self.shared.compactions.schedule(&self.table);
        } else {
            self.shared.compactions.schedule_recent(&self.table);
        }
        self.shared.memory.progress_signal.notify_all();
    }
}

/// Returns the size limit of an output row. A row that is already stored never exceeds it.
fn merged_row_bytes_max(shared: &EngineInner, inputs: &[Arc<SsTable>]) -> usize {
    let stored_bytes = inputs.iter().map(|file| file.stats().largest_row_bytes as usize).max();
    shared.options.merged_row_bytes_max.max(stored_bytes.unwrap_or(0))
}

fn explain_oversized_row(error: Error, partition: Option<&PartitionKey>) -> Error {
    match partition {
        Some(key) if error.kind() == ErrorKind::TooLarge => error.context(format!(
            "SSTables that contain the partition with token {} stay unmerged; delete its largest \
             row, flush and compact the table, or raise cache.file_cache_size",
            key.token.0
        )),
        _ => error,
    }
}

/// Returns the span of the inputs' commit log intervals. Their union would grow with every flush.
fn log_span(inputs: &[Arc<SsTable>]) -> Option<(LogPosition, LogPosition)> {
    let intervals = inputs.iter().flat_map(|input| &input.header().log_intervals).copied();
    intervals.reduce(|span, (start, end)| (span.0.min(start), span.1.max(end)))
}

/// Returns a function that computes a partition's purge policy from the table's state at call time.
fn purge_policy_fn<'a>(
    shared: &'a EngineInner,
    table: &'a Table,
    inputs: &'a [SsTableId],
    input_files: &[Arc<SsTable>],
    filters: &'a OverlapFilters,
    blocks: &'a dyn BlockAccess,
) -> impl Fn(&PartitionKey) -> PurgePolicy + 'a {
    let time = shared.purge_clock.now();
    let options = table.options.load();
    let past_grace = if time.is_suspended { i64::MIN } else { time.past_grace_before(&options) };
    shared.raise_purge_horizon(table, &time);
    let has_applied_writes = Cell::new(false);
    let now = time.before(shared.options.expiry_margin_seconds);
    debug_assert!(inputs.is_sorted(), "the overlap check recognizes the inputs by binary search");
    debug_assert!(past_grace <= time.seconds, "a grace period never ends before the deletion");
    debug_assert!(now <= time.seconds, "a cell is never expired early");
    // Otherwise no policy can purge anything, and reading the other files' filters would be wasted.
    let has_purgeable_data = input_files.iter().map(|file| file.stats()).any(|stats| {
        let earliest = stats.min_local_deletion_time;
        // The grace period of an expired cell starts when it was written.
        let may_have_ttls = stats.expiring > 0 || stats.cell_tombstones > 0;
        earliest < past_grace || may_have_ttls && earliest <= now
    });
    move |key| {
        let gc_before = past_grace.min(table.settled_before(key.token, key.token, &time));
        has_applied_writes.set(has_applied_writes.get() || table.has_applied_admitted_writes());
        #[cfg(any(test, feature = "fault-injection"))]
        if shared.options.injected_fault == Some(crate::options::InjectedFault::PurgeTooEarly) {
            return PurgePolicy { now, gc_before, min_overlap_timestamp: None };
        }
        let min_overlap_timestamp =
            if !has_purgeable_data || !table.ingests.is_empty() || !has_applied_writes.get() {
                // A tombstone may also shadow data that is about to be ingested or applied.
                Some(i64::MIN)
            } else {
                let may_contain = |file: &SsTable| filters.may_contain(table, file, blocks, key);
                min_overlap_timestamp(&table.view.load(), inputs, key, now, may_contain)
            };
        PurgePolicy { now, gc_before, min_overlap_timestamp }
    }
}
