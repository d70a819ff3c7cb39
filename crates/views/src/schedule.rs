//! Decides when a view needs a fill, a sweep or a compaction.
//!
//! Each node observes its own replica of the view and of the base table. Any node may start a scan,
//! in which all then take part. The decisions here affect only cost, never the result of a read.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{ScanKind, ViewBuild, ViewScan};
use helenus_platform::clock::Clock;
use helenus_storage::Engine;
use helenus_storage::model::TableId;

use crate::config::ViewConfig;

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

/// Returns the time between two wall clock readings in microseconds, or zero if it is negative.
pub(crate) fn time_since(earlier_micros: i64, now_micros: i64) -> Duration {
    Duration::from_micros(now_micros.saturating_sub(earlier_micros).max(0).cast_unsigned())
}

/// The statistics of this node's replica.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The estimated number of stored pointers, with duplicates and tombstones.
    pointers: u64,
    tombstones: u64,
    /// A batch counts as one write.
    view_writes: u64,
    base_writes: u64,
}

impl Sample {
    fn take(engine: &Engine, view: TableId, base: TableId) -> Option<Sample> {
        let stats = engine.table_stats(view)?;
        Some(Sample {
            pointers: stats.rows + stats.memtable_bytes / MEMTABLE_POINTER_BYTES,
            tombstones: stats.tombstones,
            view_writes: stats.writes,
            base_writes: engine.table_stats(base)?.writes,
        })
    }
}

/// The last scan of one kind that a [`Tracker`] has seen.
struct SeenScan {
    start_epoch: Option<u64>,
    /// Whether the base table may have changed since then. That is unknown after a restart.
    has_base_changed: bool,
}

impl SeenScan {
    fn new(scan: Option<&ViewScan>) -> SeenScan {
        SeenScan { start_epoch: scan.map(|scan| scan.start_epoch), has_base_changed: true }
    }

    /// Returns whether `scan` is new.
    fn observe(&mut self, scan: Option<&ViewScan>, has_base_writes: bool) -> bool {
        let is_new = !self.is(scan);
        self.start_epoch = scan.map(|scan| scan.start_epoch);
        self.has_base_changed = has_base_writes || (self.has_base_changed && !is_new);
        is_new
    }

    fn is(&self, scan: Option<&ViewScan>) -> bool {
        self.start_epoch == scan.map(|scan| scan.start_epoch)
    }
}

/// What has happened to this node's replica of one view. Times are monotonic.
struct Tracker {
    sample: Sample,
    /// The lowest number of stored pointers since the last sweep and its compaction.
    size: u64,
    /// The pointers written since the last sweep started.
    unswept: u64,
    /// The pointers and tombstones written since the last compaction.
    uncompacted: u64,
    written_at: Duration,
    /// Whether the view was built at the last sample.
    was_built: bool,
    fill: SeenScan,
    sweep: SeenScan,
    /// Whether the end of the last sweep has been seen.
    has_sweep_ended: bool,
    compact_at: Option<Duration>,
    /// The files of the view and its base table that this node has ever quarantined.
    lost_files: u64,
}

impl Tracker {
    fn new(sample: Sample, build: &ViewBuild, now: Duration) -> Tracker {
        let sweep = build.scan(ScanKind::Sweep);
        let mut size = sample.pointers;
        if build.is_built() {
            // After a restart, what exceeds the whole view's last known size has been written since.
            size = size.min(sweep.unwrap_or(build.fill()).live_pointers);
        }
        Tracker {
            sample,
            size,
            unswept: sample.pointers - size,
            uncompacted: sample.tombstones.max(sample.pointers - size),
            written_at: now,
            was_built: build.is_built(),
            fill: SeenScan::new(Some(build.fill())),
            sweep: SeenScan::new(sweep),
            has_sweep_ended: sample.tombstones == 0 && build.running(ScanKind::Sweep).is_none(),
            compact_at: None,
            lost_files: 0,
        }
    }

    fn observe(&mut self, sample: Sample, build: &ViewBuild, now: Duration) {
        let previous = std::mem::replace(&mut self.sample, sample);
        let has_base_writes = sample.base_writes != previous.base_writes;
        let writes = sample.view_writes.saturating_sub(previous.view_writes);
        let growth = sample.pointers.saturating_sub(previous.pointers);
        let mut written = writes.max(growth);
        // The pointers of a build make no others stale.
        if !self.was_built && !has_base_writes {
            self.size += growth;
            written = 0;
        }
        self.was_built = build.is_built();
        if written > 0 {
            self.written_at = now;
        }
        self.size = self.size.min(sample.pointers);
        self.fill.observe(Some(build.fill()), has_base_writes);
        let sweep = build.scan(ScanKind::Sweep);
        if self.sweep.observe(sweep, has_base_writes) {
            self.unswept = 0;
            self.has_sweep_ended = false;
        }
        self.unswept += written;
        self.uncompacted += written;
        if let Some(sweep) = sweep.filter(|sweep| sweep.is_complete() && !self.has_sweep_ended) {
            self.has_sweep_ended = true;
            if is_fruitful(sweep) || self.uncompacted > self.size / GROWTH_DIVISOR {
                self.compact_at = Some(now + COMPACTION_DELAY);
            }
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
        if !self.sweep.is(sweep) || !build.is_built() || !last.is_complete() {
            return false;
        }
        // The compaction first removes the last sweep's tombstones.
        if age < config.sweep_delay || self.compact_at.is_some() {
            return false;
        }
        let may_be_stale = self.unswept > 0 || self.sweep.has_base_changed || last.needs_another;
        if may_be_stale && age >= config.sweep_interval {
            return true;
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
            && self.fill.is(Some(fill))
            && self.fill.has_base_changed
            && time_since(fill.updated_at_micros, clock.wall_micros()) >= config.rebuild_interval
    }
}

fn is_fruitful(sweep: &ViewScan) -> bool {
    sweep.discarded > sweep.live_pointers / GROWTH_DIVISOR
}

/// The trackers of all views.
#[derive(Default)]
pub(crate) struct Schedule {
    trackers: BTreeMap<TableId, Tracker>,
}

impl Schedule {
    /// Samples this node's replicas of the views in `state`.
    pub(crate) fn observe(&mut self, engine: &Engine, state: &ClusterState, now: Duration) {
        self.trackers.retain(|view, _| state.schema.view_mapping(*view).is_some());
        for mapping in state.schema.views().filter_map(|view| state.schema.view_mapping(view.id)) {
            let view = mapping.view.id;
            let base = mapping.base.id;
            // The engine drops a table before the new state is published.
            let Some(sample) = Sample::take(engine, view, base) else { continue };
            let build = state.view_build(view);
            let tracker =
                self.trackers.entry(view).or_insert_with(|| Tracker::new(sample, build, now));
            tracker.observe(sample, build, now);
            let lost_files = engine.quarantined_count(view) + engine.quarantined_count(base);
            tracker.lost_files = lost_files as u64;
        }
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
