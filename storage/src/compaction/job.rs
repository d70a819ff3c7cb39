//! A compaction being carried out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::output::Output;
use super::progress::Progress;
use super::purge::{Purge, hidden_from};
use super::rewrite::Rewrite;
use super::strategy::{Plan, Reason};
use crate::engine::{Compactions, JobStep, PurgeTime, Shared, Table, added};
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::{Edit, IntervalSet};
use crate::model::{LogPosition, PartitionKey, SsTableId};
use crate::read::{Budget, Source};
use crate::sstable::{BlockingAccess, SsTable};

/// A file's header names at most so many parts of the log.
const LOG_INTERVALS_NAMED_MAX: usize = 64;
/// Files that cannot be merged are tried again after this long: by then some of the row may have
/// been deleted, or have expired.
const APART_FOR: Duration = Duration::from_secs(24 * 3600);

/// A plan being carried out; gives its inputs back when dropped.
pub(crate) struct CompactionJob {
    shared: Arc<Shared>,
    table: Arc<Table>,
    plan: Plan,
    inputs: Vec<Arc<SsTable>>,
    progress: Arc<Progress>,
    /// Why nothing is to be written.
    no_room: Option<Error>,
    /// None before the first step and after the last.
    rewrite: Option<Box<Rewrite>>,
    /// [`Table::discards`] before it was begun.
    discards: u64,
    /// Bytes that it has written, as far as the pace knows of them.
    written: u64,
}

impl CompactionJob {
    /// Marks the inputs as busy. If there is no room for it, its first step says so.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        table: &Arc<Table>,
        compactions: &mut Compactions,
        plan: Plan,
        inputs: Vec<Arc<SsTable>>,
        no_room: Option<Error>,
    ) -> CompactionJob {
        compactions.busy.extend(&plan.inputs);
        let files = inputs.iter().map(Arc::as_ref);
        let left_of_all = shared.compacting_bytes.clone();
        let progress = Arc::new(Progress::new(&plan, files, &*shared.clock, left_of_all));
        compactions.running.push(progress.clone());
        let (shared, table) = (shared.clone(), table.clone());
        let (rewrite, discards, written) = (None, 0, 0);
        CompactionJob { shared, table, plan, inputs, progress, no_room, rewrite, discards, written }
    }

    /// Does a slice of the work.
    pub(crate) fn step(&mut self, shared: &Arc<Shared>, budget: &mut Budget) -> Result<JobStep> {
        let stepped = self.advance(shared, budget);
        let stepped = self.table.cancel_if_dropped(stepped);
        if let Err(error) = &stepped {
            shared.note_damage(error);
            shared.metrics.compaction_failures.add(1);
            shared.put_off_compaction(self.table.id);
            let mut compactions = self.table.compactions();
            compactions.ended_early.failed += 1;
            if error.kind() == ErrorKind::TooLarge {
                self.set_apart(&mut compactions);
            }
            if self.is_asked_for(&compactions) {
                compactions.requested.pop_front();
            }
        }
        stepped
    }

    fn advance(&mut self, shared: &Arc<Shared>, budget: &mut Budget) -> Result<JobStep> {
        if self.is_overtaken() {
            // Truncated or dropped meanwhile: dropping the job removes what it wrote.
            return Ok(JobStep::Done);
        }
        if self.progress.is_stopped() {
            return Ok(JobStep::Done);
        }
        if let Some(error) = self.no_room.take() {
            return Err(error);
        }
        if let Some(at) = shared.compaction_pace.wait_until(shared.clock.monotonic()) {
            return Ok(JobStep::WaitUntil(at));
        }
        if self.plan.reason == Reason::Expired {
            return self.drop_expired(shared).map(|()| JobStep::Done);
        }
        let rewrite = self.rewrite.get_or_insert_with(|| {
            let mut options = shared.writer_options(&self.table);
            options.log_intervals = log_intervals(&self.inputs);
            if self.plan.reason != Reason::Discarded {
                options.row_bytes_max = shared.options.merged_row_bytes_max;
            }
            let (manifest, cache) = (shared.manifest.clone(), shared.cache.clone());
            let output = Output::new(manifest, cache, options, self.plan.shards);
            self.discards = self.table.discards.load(Ordering::SeqCst);
            let sources = self.inputs.iter().map(Source::table).collect();
            let discarded = self.inputs.iter().map(|file| shared.discarded_of(&self.table, file));
            let dropped = self.table.options.load().dropped_columns.clone();
            Box::new(Rewrite::new(sources, output, &dropped).without(discarded.collect()))
        });
        let blocks = BlockingAccess::new(Some(&shared.cache));
        let is_rewritten = {
            let purge_of = purge_rule(shared, &self.table, &self.plan.inputs);
            rewrite.step(&blocks, &purge_of, budget)?
        };
        if let Some(token) = rewrite.reached() {
            self.progress.reach(token);
        }
        let written = rewrite.output.bytes_written();
        shared
            .compaction_pace
            .spend(written.saturating_sub(self.written), shared.clock.monotonic());
        self.written = written;
        if !is_rewritten {
            return Ok(JobStep::Again);
        }
        let files = rewrite.output.finish()?;
        let dropped = rewrite.dropped;
        self.finish(shared, files)?;
        shared.metrics.rows_purged.add(dropped);
        Ok(JobStep::Done)
    }

    /// Notes which files cannot be merged: those with the partition that has a row too long. All
    /// others would have to wait for them otherwise.
    fn set_apart(&self, compactions: &mut Compactions) {
        let partition = self.rewrite.as_ref().and_then(|rewrite| rewrite.partition());
        let has_it = |file: &&Arc<SsTable>| partition.is_none_or(|key| file.may_contain(key));
        let until = self.shared.clock.monotonic() + APART_FOR;
        let files = self.inputs.iter().filter(has_it);
        compactions.apart_until.extend(files.map(|file| (file.id(), until)));
    }

    /// Whether this is a part of what somebody asked for last and still wants.
    fn is_asked_for(&self, compactions: &Compactions) -> bool {
        let requested = compactions.requested.front();
        requested.is_some_and(|one| self.plan.inputs.iter().all(|id| one.claims(*id)))
    }

    /// Whether an input is no part of the table any more, or what was written may have something that was
    /// given up meanwhile: then it is planned again.
    fn is_overtaken(&self) -> bool {
        if self.rewrite.is_some() && self.table.discards.load(Ordering::SeqCst) != self.discards {
            return true;
        }
        let view = self.table.view.load();
        let is_live = |id: &SsTableId| view.sstables().iter().any(|table| table.id() == *id);
        self.table.is_dropped() || !self.plan.inputs.iter().all(is_live)
    }

    /// Drops the inputs, if that is still right.
    fn drop_expired(&mut self, shared: &Arc<Shared>) -> Result<()> {
        let table = &self.table;
        let change = table.begin_change();
        let is_input = |id| self.plan.inputs.contains(&id);
        let droppable = shared.droppable(table, &table.view.load(), &is_input);
        if self.is_overtaken() || droppable.len() < self.plan.inputs.len() {
            return Ok(());
        }
        shared.commit(self.removals())?;
        table.install_compaction(&change, &self.plan.inputs, &[]);
        drop(change);
        shared.metrics.sstables_expired.add(self.inputs.len() as u64);
        shared.remove_files(&self.inputs)
    }

    fn removals(&self) -> Vec<Edit> {
        let removed = self.plan.inputs.iter();
        removed.map(|&id| Edit::RemoveSsTable { table: self.table.id, id }).collect()
    }

    fn finish(&mut self, shared: &Arc<Shared>, files: Vec<Arc<SsTable>>) -> Result<()> {
        let table = &self.table;
        let change = table.begin_change();
        if self.is_overtaken() {
            return shared.remove_files(&files);
        }
        let mut edits = self.removals();
        edits.extend(files.iter().flat_map(|file| added(table.id, file)));
        shared.commit_files(edits, &files)?;
        table.install_compaction(&change, &self.plan.inputs, &files);
        drop(change);
        shared.remove_files(&self.inputs)?;
        let mut compactions = table.compactions();
        if self.plan.reason == Reason::Tombstones || self.plan.reason == Reason::Request {
            for file in &files {
                let share = shared.purgeable_share(table, file);
                compactions.tried_for_tombstones.insert(file.id(), share);
            }
        }
        if self.is_asked_for(&compactions) {
            let outputs: Vec<SsTableId> = files.iter().map(|file| file.id()).collect();
            if let Some(requested) = compactions.requested.front_mut() {
                requested.merged(&self.plan, &outputs);
            }
        }
        drop(compactions);
        let bytes = |files: &[Arc<SsTable>]| files.iter().map(|file| file.file_bytes()).sum();
        shared.metrics.compactions.add(1);
        shared.metrics.compaction_bytes_read.add(bytes(&self.inputs));
        shared.metrics.compaction_bytes_written.add(bytes(&files));
        Ok(())
    }
}

impl Drop for CompactionJob {
    fn drop(&mut self) {
        let mut compactions = self.table.compactions();
        self.plan.inputs.iter().for_each(|id| {
            compactions.busy.remove(id);
        });
        compactions.running.retain(|other| !Arc::ptr_eq(other, &self.progress));
        drop(compactions);
        self.table.wants_compaction.store(true, Ordering::Release);
        self.shared.compaction_signal.notify_all();
    }
}

/// The parts of this host's log that the inputs hold. Too many to name are named as one.
fn log_intervals(inputs: &[Arc<SsTable>]) -> Vec<(LogPosition, LogPosition)> {
    let mut joined = IntervalSet::default();
    for (start, end) in inputs.iter().flat_map(|input| &input.header().log_intervals) {
        joined.insert(*start, *end);
    }
    let intervals: Vec<_> = joined.iter().collect();
    match (intervals.first(), intervals.last()) {
        (Some((start, _)), Some((_, end))) if intervals.len() > LOG_INTERVALS_NAMED_MAX => {
            vec![(*start, *end)]
        }
        _ => intervals,
    }
}

/// What may be purged of a partition, as things stand when its turn comes.
fn purge_rule<'a>(
    shared: &'a Shared,
    table: &'a Table,
    inputs: &'a [SsTableId],
) -> impl Fn(&PartitionKey) -> Purge + 'a {
    let PurgeTime { now, is_suspended } = shared.trusted.now();
    let options = table.options.load();
    // Nothing is repaired yet.
    let purges_nothing = is_suspended || options.compaction.only_purge_repaired;
    let grace_over_before =
        if purges_nothing { i64::MIN } else { now.saturating_sub(options.gc_grace_seconds) };
    let now = now.saturating_sub(shared.options.expiry_margin_seconds);
    move |key| {
        let hidden_from = match shared.purges_too_early() {
            false => hidden_from(&table.view.load(), inputs, key),
            true => None,
        };
        Purge { now, grace_over_before, hidden_from }
    }
}
