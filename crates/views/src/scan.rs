//! Runs this node's part of a fill or sweep: the unfinished ranges of which it is the first replica.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::placement::PlacedRange;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind, ViewScan};
use helenus_coordinator::views::ViewPosition;
use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_storage::Partitions;
use helenus_storage::model::{PartitionBound, TableId, Token, TokenRanges};
use serde_json::Value;

use crate::error::{Result, ViewError};
use crate::service::ViewService;
use crate::step::has_same_ring;

/// The most work that a restart repeats.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The time after which a cancelled scan resumes.
const CANCELLED_PAUSE: Duration = Duration::from_secs(60);
/// The total of a task that reports a fraction.
pub(crate) const PERCENT: u64 = 100;

impl ViewService {
    /// Returns the ranges of a view's keyspace of which this node is the first replica.
    fn primary_ranges(&self, state: &Arc<ClusterState>, view: TableId) -> TokenRanges {
        let Ok((_, placement)) = self.placement(state, view) else { return TokenRanges::default() };
        let Some(local) = placement.local_index() else { return TokenRanges::default() };
        let mut ranges = placement.ranges();
        ranges.retain(|range| range.replicas.natural.first() == Some(&local));
        ranges.iter().filter_map(PlacedRange::tokens).collect()
    }

    /// Returns whether `scan` has ranges left for this node.
    pub(crate) fn has_work(
        &self,
        state: &Arc<ClusterState>,
        view: TableId,
        scan: &ViewScan,
    ) -> bool {
        !self.primary_ranges(state, view).difference(&scan.finished()).is_empty()
    }

    /// Runs this node's part of the scan that started at `start_epoch`, as a task. Returns once
    /// nothing is left, or the scan has been replaced.
    pub(crate) async fn run_scan(&self, view: TableId, kind: ScanKind, start_epoch: u64) {
        let context = &self.context;
        let Some(name) = self.view_name(view) else { return };
        let task_kind = match kind {
            ScanKind::Fill => "view build",
            ScanKind::Sweep => "view sweep",
        };
        let task = context.task_registry.start(task_kind, name);
        task.set_total(PERCENT, "percent");
        let mut scan = LocalScan {
            service: self,
            view,
            kind,
            task: &task,
            unrecorded: ViewScan::new(start_epoch),
            recorded_at: context.clock.monotonic(),
            steps_done: 0,
            backoff: BACKOFF,
        };
        if task.unless_cancelled(scan.run()).await.is_some() {
            task.finish(Ok(Value::Null));
            return;
        }
        task.finish(Err(format!("cancelled; it resumes in {CANCELLED_PAUSE:?}")));
        context.runtime.sleep(CANCELLED_PAUSE).await;
    }
}

struct LocalScan<'a> {
    service: &'a ViewService,
    view: TableId,
    kind: ScanKind,
    task: &'a Task,
    /// The progress that the metadata log does not have yet.
    unrecorded: ViewScan,
    /// On the monotonic clock.
    recorded_at: Duration,
    steps_done: u64,
    backoff: Backoff,
}

impl LocalScan<'_> {
    async fn run(&mut self) {
        let context = &self.service.context;
        loop {
            let version = context.metadata.signal().version();
            let state = context.metadata.state();
            let Some(recorded) = self.recorded(&state) else { return };
            let primary = self.service.primary_ranges(&state, self.view);
            let remaining = primary.difference(&recorded.finished());
            if remaining.is_empty() {
                return;
            }
            let remaining = remaining.difference(&self.unrecorded.finished());
            let Err(error) = self.scan_ranges(&state, &remaining, primary.width()).await else {
                continue;
            };
            self.service.report_failure(Some(self.view), &error);
            self.task.set_waiting(Some(match error {
                ViewError::Blocked(reason) => reason,
                error => format!("a retry after an error: {error}"),
            }));
            let changed = context.metadata.signal().changed_since(version);
            context.runtime.timeout(self.backoff.next_delay(), changed).await;
        }
    }

    /// Returns the recorded progress, or `None` if the scan is no longer running.
    fn recorded<'s>(&self, state: &'s ClusterState) -> Option<&'s ViewScan> {
        state.schema.view_mapping(self.view)?;
        let scan = state.view_build(self.view).running(self.kind)?;
        (scan.start_epoch == self.unrecorded.start_epoch).then_some(scan)
    }

    /// Scans and records `ranges`. Returns early if the scan or the ring is no longer as in `state`.
    async fn scan_ranges(
        &mut self,
        state: &ClusterState,
        ranges: &TokenRanges,
        total_width: u128,
    ) -> Result<()> {
        let context = &self.service.context;
        let mut finished_width = total_width - ranges.width();
        for &(first, last) in ranges.iter() {
            let mut from: Option<ViewPosition> = None;
            loop {
                let current = context.metadata.state();
                if self.recorded(&current).is_none() || !has_same_ring(state, &current) {
                    return Ok(());
                }
                from = self.step((first, last), from.as_ref()).await?;
                let reached = from.as_ref().map_or(last, |from| from.partition.token);
                let width = finished_width + TokenRanges::new(&[(first, reached)]).width();
                let fraction = width as f64 / total_width as f64;
                self.task.set_completed((fraction * PERCENT as f64) as u64);
                if context.clock.monotonic() >= self.recorded_at + RECORD_INTERVAL {
                    self.record().await?;
                }
                if from.is_none() {
                    break;
                }
            }
            finished_width += TokenRanges::new(&[(first, last)]).width();
        }
        self.task.set_completed(PERCENT);
        self.record().await
    }

    /// Scans the next part of a range, and returns the place at which to continue.
    async fn step(
        &mut self,
        (first, last): (Token, Token),
        from: Option<&ViewPosition>,
    ) -> Result<Option<ViewPosition>> {
        let start = first.0.checked_sub(1).map(Token);
        let start = start.map_or(PartitionBound::Min, PartitionBound::After);
        let end =
            if last.0 == i64::MAX { PartitionBound::Max } else { PartitionBound::After(last) };
        let partitions = Partitions::Range { start, end };
        let step = self.service.run_step(self.view, self.kind, partitions, from, self.steps_done);
        let mut outcome = step.await?;
        let finished_until = match &outcome.next {
            // The token may have more rows.
            Some(next) => next.partition.token.0.checked_sub(1).map(Token),
            None => Some(last),
        };
        if let Some(until) = finished_until.filter(|until| first <= *until) {
            outcome.counts.tokens.push((first, until.min(last)));
        }
        self.unrecorded.add(&outcome.counts);
        self.steps_done += 1;
        self.backoff.reset();
        self.task.set_waiting(None);
        Ok(outcome.next)
    }

    async fn record(&mut self) -> Result<()> {
        let context = &self.service.context;
        self.unrecorded.updated_at_micros = context.clock.wall_micros();
        let mut is_new = false;
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            let progress = self.unrecorded.clone();
            let finished = progress.finished();
            let recorded = self.recorded(state);
            if recorded.is_none_or(|scan| finished.difference(&scan.finished()).is_empty()) {
                return Ok(Vec::new());
            }
            is_new = true;
            Ok(vec![
                BuildChange::RangesScanned { view: self.view, kind: self.kind, progress }.into(),
            ])
        };
        context.metadata.commit(plan).await?;
        self.recorded_at = context.clock.monotonic();
        // Within one large partition, the counts grow without a further token.
        if !is_new {
            return Ok(());
        }
        if self.kind == ScanKind::Fill && self.unrecorded.discarded > 0 {
            tracing::warn!(
                view = self.service.view_name(self.view),
                rows = self.unrecorded.discarded,
                "left out base rows whose key in the view would be too long"
            );
        }
        self.unrecorded = ViewScan::new(self.unrecorded.start_epoch);
        Ok(())
    }
}
