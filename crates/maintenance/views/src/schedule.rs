//! Decides when a view needs a fill, a sweep or a compaction.
//!
//! Each node observes its own replica of the view and of the base table. Any node may start a scan,
//! in which all then take part. The decisions here affect only cost, never the result of a read.
//!
//! A sweep reads every pointer, so it must be paid for: it starts only once the rows that have
//! changed or expired since the last one amount to a tenth of the view. Each node extrapolates
//! that from its own share of the ring.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{ScanKind, ViewBuild, ViewScan};
use helenus_coordinator::Coordinator;
use helenus_coordinator::views::ScanReplicas;
use helenus_platform::clock::Clock;
use helenus_schema::ViewMapping;
use helenus_storage::Engine;
use helenus_storage::model::TableId;

use crate::config::ViewConfig;
use crate::service::ViewContext;

/// A view is swept and compacted after writes of this fraction of its size: 1/10.
const GROWTH_DIVISOR: u64 = 10;
/// Fewer new pointers wait for the periodic sweep.
const IDLE_POINTERS_MIN: u64 = 100;
/// The same for a view that keeps receiving writes.
const BUSY_POINTERS_MIN: u64 = 10_000;
/// After a sweep that found little, a busy view must receive this many times its size.
const FRUITLESS_FACTOR: u64 = 4;
/// The approximate size of a pointer in a memtable.
const MEMTABLE_POINTER_BYTES: u64 = 128;
/// A compaction purges no tombstone of the current second.
const COMPACTION_DELAY: Duration = Duration::from_secs(2);
/// An expiry time is rounded up by at most this fraction of the time until then: 1/8.
const EXPIRY_DIVISOR: u64 = 8;

/// Returns the time between two wall clock readings in microseconds, or zero if it is negative.
fn time_since(earlier_micros: i64, now_micros: i64) -> Duration {
    Duration::from_micros(now_micros.saturating_sub(earlier_micros).max(0).cast_unsigned())
}

/// The statistics of this node's replica.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The estimated number of stored pointers, with duplicates and tombstones.
    pointers: u64,
    tombstones: u64,
    pointers_written: u64,
    base_rows_written: u64,
    /// The deletions of partitions and ranges in a base table with clustering columns.
    range_deletions: u64,
    /// The average size of a base partition, or `None` if none has been flushed.
    rows_per_partition: Option<u64>,
}

impl Sample {
    fn take(engine: &Engine, mapping: &ViewMapping) -> Option<Sample> {
        let view = engine.statistics().table_stats(mapping.view.id)?;
        let base = engine.statistics().table_stats(mapping.base.id)?;
        Some(Sample {
            pointers: view.rows + view.memtable_bytes / MEMTABLE_POINTER_BYTES,
            tombstones: view.tombstones,
            pointers_written: view.rows_written,
            base_rows_written: base.rows_written,
            range_deletions: if mapping.base.is_clustered() { base.range_deletions } else { 0 },
            rows_per_partition: base.rows.checked_div(base.partitions),
        })
    }
}

/// This node's part of a keyspace.
#[derive(Clone, Copy)]
struct Share {
    ring_epoch: u64,
    /// The fraction of the ring that it replicates, or 1 if that is nothing.
    fraction: f64,
    members: u64,
}

impl Share {
    fn new(context: &ViewContext, state: &Arc<ClusterState>, keyspace: &str) -> Option<Share> {
        let placement =
            context.locator.placement(state, state.schema.keyspace(keyspace)?.id).ok()?;
        let tokens = placement.natural_ranges(&context.metadata.host_id());
        let fraction = tokens.width() as f64 / (1_u128 << 64) as f64;
        Some(Share {
            ring_epoch: state.ring_epoch,
            fraction: if tokens.is_empty() { 1.0 } else { fraction },
            members: placement.nodes.len() as u64,
        })
    }

    /// Estimates the total of which this node has seen `count`.
    fn extrapolate(self, count: u64) -> u64 {
        (count as f64 / self.fraction) as u64
    }
}

/// The pointers that one step of a sweep has not deleted.
pub(crate) struct KeptPointers<'a> {
    pub(crate) count: u64,
    /// Those that were newer than the fence, and may already be stale.
    pub(crate) unchecked: u64,
    /// The times at which the rows of others expire, in seconds since the Unix epoch.
    pub(crate) expiries: &'a [i64],
    /// The time for which a sweep keeps the pointer of an expired row.
    pub(crate) margin_seconds: i64,
}

/// When the pointers that this node has kept in one sweep become stale without a write.
#[derive(Default)]
struct Expiries {
    sweep_epoch: u64,
    kept: u64,
    /// The numbers of pointers by rounded time, in seconds since the Unix epoch.
    counts: BTreeMap<i64, u64>,
}

impl Expiries {
    fn add(&mut self, kept: &KeptPointers<'_>, now_seconds: i64) {
        self.kept += kept.count;
        // Merging what has passed bounds the number of times.
        let future = self.counts.split_off(&now_seconds);
        let passed: u64 = std::mem::replace(&mut self.counts, future).into_values().sum();
        self.counts.insert(0, passed + kept.unchecked);
        for expiry in kept.expiries {
            let expiry = expiry.saturating_add(kept.margin_seconds);
            let remaining = expiry.saturating_sub(now_seconds).max(0).cast_unsigned();
            let resolution = 1_u64 << (remaining / EXPIRY_DIVISOR).max(1).ilog2();
            let rounded = expiry.max(0).cast_unsigned().next_multiple_of(resolution);
            *self.counts.entry(rounded.cast_signed()).or_default() += 1;
        }
    }

    /// Estimates how many of all pointers that `sweep` has kept have expired.
    fn expired(&self, sweep: &ViewScan, share: Share, now_seconds: i64) -> u64 {
        if self.sweep_epoch != sweep.start_epoch || self.kept == 0 {
            return 0;
        }
        let expired: u64 = self.counts.range(..=now_seconds).map(|(_, count)| count).sum();
        // A few pointers, as in one small partition, do not stand for the whole view.
        let factor = (sweep.live_pointers as f64 / self.kept as f64).min(share.members as f64);
        (expired as f64 * factor) as u64
    }
}

/// What the counts of a [`Tracker`] have missed since the last sweep started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Uncounted {
    Nothing,
    /// Changes before a restart, or the actual size of a deleted range.
    Changes,
    /// When the rows expire, after a build or a restart.
    Expiries,
}

/// What writes pointers besides the clients.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Build,
    /// A sweep, a refill, or the fill of a built view.
    Scan,
    Nothing,
}

impl Activity {
    fn of(build: &ViewBuild) -> Activity {
        if !build.is_built() {
            return Activity::Build;
        }
        let is_scanning = ScanKind::ALL.iter().any(|kind| build.running(*kind).is_some());
        if is_scanning { Activity::Scan } else { Activity::Nothing }
    }
}

/// What has happened to this node's replica of one view. Times are monotonic.
struct Tracker {
    sample: Sample,
    share: Share,
    /// The lowest number of stored pointers since the last sweep and its compaction.
    size: u64,
    /// The pointers written since the last sweep started.
    unswept: u64,
    /// The base rows written or deleted since then.
    changed_rows: u64,
    expiries: Expiries,
    uncounted: Uncounted,
    /// The pointers and tombstones written since the last compaction.
    uncompacted: u64,
    written_at: Duration,
    /// The view's state at the last sample.
    activity: Activity,
    /// The epoch at which the last fill that has been seen started.
    fill_epoch: u64,
    /// Whether the base table may have changed since then. That is unknown after a restart.
    has_base_changed: bool,
    /// The epoch at which the last sweep that has been seen started.
    sweep_epoch: Option<u64>,
    /// The same for refills.
    refill_epoch: Option<u64>,
    /// Whether the running sweep has finished all ranges but those that lack a quorum.
    is_sweep_blocked: bool,
    /// Whether the end of the last sweep has been seen.
    has_sweep_ended: bool,
    compact_at: Option<Duration>,
    /// The files of the view and its base table that this node has ever quarantined.
    lost_files: u64,
}

impl Tracker {
    fn new(sample: Sample, share: Share, build: &ViewBuild, now: Duration) -> Tracker {
        let sweep = build.scan(ScanKind::Sweep);
        let mut size = sample.pointers;
        if build.is_built() {
            // After a restart, what exceeds the whole view's last known size has been written since.
            size = size.min(sweep.unwrap_or(build.fill()).live_pointers);
        }
        let may_expire = sweep.is_none_or(|sweep| sweep.needs_another || !sweep.is_complete());
        Tracker {
            sample,
            share,
            size,
            unswept: sample.pointers - size,
            changed_rows: sample.pointers - size,
            expiries: Expiries::default(),
            uncounted: if may_expire { Uncounted::Expiries } else { Uncounted::Changes },
            uncompacted: sample.tombstones.max(sample.pointers - size),
            written_at: now,
            activity: Activity::of(build),
            fill_epoch: build.fill().start_epoch,
            has_base_changed: true,
            sweep_epoch: sweep.map(|sweep| sweep.start_epoch),
            refill_epoch: build.scan(ScanKind::Refill).map(|refill| refill.start_epoch),
            is_sweep_blocked: false,
            has_sweep_ended: sample.tombstones == 0 && build.running(ScanKind::Sweep).is_none(),
            compact_at: None,
            lost_files: 0,
        }
    }

    fn observe(&mut self, sample: Sample, build: &ViewBuild, now: Duration) {
        let previous = std::mem::replace(&mut self.sample, sample);
        let previous_activity = std::mem::replace(&mut self.activity, Activity::of(build));
        let base_rows = sample.base_rows_written.saturating_sub(previous.base_rows_written);
        let fill_epoch = build.fill().start_epoch;
        let is_new_fill = std::mem::replace(&mut self.fill_epoch, fill_epoch) != fill_epoch;
        self.has_base_changed = base_rows > 0 || (self.has_base_changed && !is_new_fill);
        let sweep = build.scan(ScanKind::Sweep);
        let sweep_epoch = sweep.map(|sweep| sweep.start_epoch);
        let is_new_sweep = std::mem::replace(&mut self.sweep_epoch, sweep_epoch) != sweep_epoch;
        let refill_epoch = build.scan(ScanKind::Refill).map(|refill| refill.start_epoch);
        let is_new_refill = std::mem::replace(&mut self.refill_epoch, refill_epoch) != refill_epoch;
        if is_new_sweep {
            self.unswept = 0;
            self.changed_rows = 0;
            self.uncounted = Uncounted::Nothing;
            self.has_sweep_ended = false;
        }
        self.changed_rows = self.changed_rows.saturating_add(base_rows);
        self.count_range_deletions(sample.range_deletions.saturating_sub(previous.range_deletions));

        let growth = sample.pointers.saturating_sub(previous.pointers);
        let mut written =
            sample.pointers_written.saturating_sub(previous.pointers_written).max(growth);
        if previous_activity == Activity::Build {
            self.uncounted = Uncounted::Expiries;
            // The pointers of a build make no others stale.
            if base_rows == 0 {
                self.size += growth;
                written = 0;
            }
        }
        self.size = self.size.min(sample.pointers);
        self.uncompacted += written;
        // Neither do those of a later fill, or the tombstones of a sweep.
        if is_new_fill
            || is_new_refill
            || is_new_sweep
            || [previous_activity, self.activity].contains(&Activity::Scan)
        {
            written = written.min(self.share.extrapolate(base_rows));
        }
        if written > 0 {
            self.written_at = now;
        }
        self.unswept += written;
        if let Some(sweep) = sweep.filter(|sweep| self.has_ended(sweep) && !self.has_sweep_ended) {
            self.has_sweep_ended = true;
            if is_fruitful(sweep) || self.uncompacted > self.size / GROWTH_DIVISOR {
                self.compact_at = Some(now + COMPACTION_DELAY);
            }
        }
    }

    /// A range without a quorum must not postpone the next sweep of the others.
    fn has_ended(&self, scan: &ViewScan) -> bool {
        scan.is_complete() || self.is_sweep_blocked
    }

    /// Counts each deletion as that of an average partition.
    fn count_range_deletions(&mut self, count: u64) {
        if count > 0 {
            let rows = self.sample.rows_per_partition.unwrap_or(self.size);
            self.changed_rows = self.changed_rows.saturating_add(count.saturating_mul(rows));
            self.uncounted = self.uncounted.max(Uncounted::Changes);
        }
    }

    fn is_behind(&self) -> bool {
        self.unswept >= self.size.max(BUSY_POINTERS_MIN)
    }

    fn needs_sweep(&self, build: &ViewBuild, config: &ViewConfig, clock: &dyn Clock) -> bool {
        let sweep = build.scan(ScanKind::Sweep);
        let last = sweep.unwrap_or(build.fill());
        // A scan that is dated in the future must not postpone the next one.
        let age = Duration::from_micros(clock.wall_micros().abs_diff(last.updated_at_micros));
        if self.sweep_epoch != sweep.map(|sweep| sweep.start_epoch)
            || !build.is_built()
            || !self.has_ended(last)
        {
            return false;
        }
        // The compaction first removes the last sweep's tombstones.
        if age < config.sweep_delay || self.compact_at.is_some() {
            return false;
        }
        // A write that fails after its pointer changes no base row.
        let changed = self.share.extrapolate(self.changed_rows).max(self.unswept);
        let expired = self.expiries.expired(last, self.share, clock.wall_micros() / 1_000_000);
        let is_paid_for = |rows: u64| rows >= (last.live_pointers / GROWTH_DIVISOR).max(1);
        if age >= config.sweep_interval {
            let is_overdue = match self.uncounted {
                Uncounted::Nothing => false,
                Uncounted::Changes => age >= config.rebuild_interval,
                Uncounted::Expiries => true,
            };
            if is_overdue || is_paid_for(changed.saturating_add(expired)) {
                return true;
            }
        }
        // This replica may hold only the small partitions of a view, and receive all its writes.
        if !is_paid_for(changed) {
            return false;
        }
        if clock.monotonic() >= self.written_at + config.sweep_delay {
            return self.unswept >= (self.size / GROWTH_DIVISOR).max(IDLE_POINTERS_MIN);
        }
        let factor = if sweep.is_none_or(is_fruitful) { 1 } else { FRUITLESS_FACTOR };
        self.unswept / factor >= self.size.max(BUSY_POINTERS_MIN)
    }

    fn needs_fill(&self, build: &ViewBuild, config: &ViewConfig, clock: &dyn Clock) -> bool {
        let fill = build.fill();
        fill.is_complete()
            && self.fill_epoch == fill.start_epoch
            && self.has_base_changed
            && time_since(fill.updated_at_micros, clock.wall_micros()) >= config.rebuild_interval
    }
}

/// Returns whether a running sweep has progressed, and only ranges without a quorum are left.
fn is_sweep_blocked(
    coordinator: &Coordinator,
    state: &Arc<ClusterState>,
    mapping: &ViewMapping,
) -> bool {
    let sweep = state.view_build(mapping.view.id).running(ScanKind::Sweep);
    let Some(sweep) = sweep.filter(|sweep| !sweep.tokens.is_empty()) else { return false };
    let Some(keyspace) = state.schema.keyspace(&mapping.view.keyspace) else { return false };
    ScanReplicas::new(coordinator, state, keyspace.id).is_ok_and(|replicas| {
        sweep.unfinished().difference(replicas.unavailable(ScanKind::Sweep)).is_empty()
    })
}

/// Returns whether a sweep has deleted enough pointers to justify reading the others.
pub(crate) fn is_fruitful(sweep: &ViewScan) -> bool {
    sweep.discarded > sweep.live_pointers / GROWTH_DIVISOR
}

/// The trackers of all views.
#[derive(Default)]
pub(crate) struct Schedule {
    trackers: BTreeMap<TableId, Tracker>,
}

impl Schedule {
    /// Samples this node's replicas of the views in `state`.
    pub(crate) fn observe(
        &mut self,
        context: &ViewContext,
        state: &Arc<ClusterState>,
        now: Duration,
    ) {
        let engine = context.replica.engine();
        self.trackers.retain(|view, _| state.schema.view_mapping(*view).is_some());
        for mapping in state.schema.views().filter_map(|view| state.schema.view_mapping(view.id)) {
            let view = mapping.view.id;
            let base = mapping.base.id;
            // The engine drops a table before the new state is published.
            let Some(sample) = Sample::take(engine, mapping) else { continue };
            let share = self.trackers.get(&view).map(|tracker| tracker.share);
            let share = share.filter(|share| share.ring_epoch == state.ring_epoch);
            let share = share.or_else(|| Share::new(context, state, &mapping.view.keyspace));
            let Some(share) = share else { continue };
            let build = state.view_build(view);
            let new_tracker = || Tracker::new(sample, share, build, now);
            let tracker = self.trackers.entry(view).or_insert_with(new_tracker);
            // The node that knew when the rows expire may have left.
            let may_expire = build.scan(ScanKind::Sweep).is_some_and(|sweep| sweep.needs_another);
            if may_expire && share.members < tracker.share.members {
                tracker.uncounted = Uncounted::Expiries;
            }
            tracker.share = share;
            let is_blocked = is_sweep_blocked(&context.coordinator, state, mapping);
            if tracker.is_sweep_blocked && !is_blocked {
                // The remaining ranges need a compaction too.
                tracker.has_sweep_ended = false;
            }
            tracker.is_sweep_blocked = is_blocked;
            tracker.observe(sample, build, now);
            let lost_files = engine.integrity().quarantined_count(view)
                + engine.integrity().quarantined_count(base);
            tracker.lost_files = lost_files as u64;
        }
    }

    /// Records the outcome of a step of the view's running sweep.
    pub(crate) fn record_kept(
        &mut self,
        state: &ClusterState,
        view: TableId,
        kept: &KeptPointers<'_>,
        now_seconds: i64,
    ) {
        let Some(sweep) = state.view_build(view).running(ScanKind::Sweep) else { return };
        let Some(tracker) = self.trackers.get_mut(&view) else { return };
        if tracker.expiries.sweep_epoch != sweep.start_epoch {
            tracker.expiries = Expiries { sweep_epoch: sweep.start_epoch, ..Expiries::default() };
        }
        tracker.expiries.add(kept, now_seconds);
    }

    /// Returns whether a view receives pointers faster than its sweep deletes them.
    pub(crate) fn is_behind(&self, view: TableId) -> bool {
        self.trackers.get(&view).is_some_and(Tracker::is_behind)
    }

    /// Returns the views that need a scan of `kind` in `state`.
    pub(crate) fn due(
        &self,
        kind: ScanKind,
        state: &ClusterState,
        config: &ViewConfig,
        clock: &dyn Clock,
    ) -> Vec<TableId> {
        let is_due = |view: TableId, tracker: &Tracker| match kind {
            ScanKind::Fill => tracker.needs_fill(state.view_build(view), config, clock),
            ScanKind::Sweep => tracker.needs_sweep(state.view_build(view), config, clock),
            ScanKind::Refill => false,
        };
        let due = self.trackers.iter().filter(|(view, tracker)| is_due(**view, tracker));
        due.map(|(view, _)| *view).collect()
    }

    /// Iterates over the views, each with the files that this node has ever quarantined.
    pub(crate) fn lost_files(&self) -> impl Iterator<Item = (TableId, u64)> + '_ {
        self.trackers.iter().map(|(view, tracker)| (*view, tracker.lost_files))
    }

    /// Returns the views whose replica on this node should be compacted.
    pub(crate) fn due_compactions(&self, now: Duration) -> Vec<TableId> {
        let is_due = |tracker: &Tracker| tracker.compact_at.is_some_and(|at| at <= now);
        self.trackers.iter().filter(|(_, tracker)| is_due(tracker)).map(|(view, _)| *view).collect()
    }

    /// Records the end of a compaction, after which the view's size is known again.
    pub(crate) fn finish_compaction(&mut self, view: TableId) {
        if let Some(tracker) = self.trackers.get_mut(&view) {
            tracker.compact_at = None;
            tracker.uncompacted = 0;
            // The next sample lowers it.
            tracker.size = tracker.sample.pointers;
        }
    }
}
