//! Runs this node's part of a scan: the unfinished ranges of which it is the first live replica.
//!
//! Nodes that disagree on who is up may both scan a range, which is harmless.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind, ViewScan};
use helenus_coordinator::views::ViewPosition;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next, Retry};
use helenus_platform::backoff::Backoff;
use helenus_storage::Partitions;
use helenus_storage::model::{PartitionBound, TableId, Token};
use serde_json::Value;

use crate::error::{Result, ViewError};
use crate::service::ViewService;

/// The most work that a restart repeats.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a cancelled scan resumes.
const CANCELLED_PAUSE: Duration = Duration::from_secs(60);
/// The total of a task that reports a fraction.
pub(crate) const PERCENT: u64 = 100;

impl ViewService {
    /// Returns whether `scan` has ranges left for this node.
    pub(crate) fn has_work(
        &self,
        state: &Arc<ClusterState>,
        view: TableId,
        scan: &ViewScan,
    ) -> bool {
        let Ok(replicas) = self.replicas(state, view) else { return false };
        !replicas.assigned().difference(&scan.finished()).is_empty()
    }

    /// Runs this node's part of the scan that started at `start_epoch`, as a task. Returns once
    /// nothing is left, or the scan has been replaced.
    pub(crate) async fn run_scan(&self, view: TableId, kind: ScanKind, start_epoch: u64) {
        let context = &self.context;
        let Some(name) = self.view_name(view) else { return };
        let task_kind = match kind {
            ScanKind::Fill => "view build",
            ScanKind::Sweep => "view sweep",
            ScanKind::Refill => "view refill",
        };
        let task = context.task_registry.start(task_kind, name);
        task.set_total(PERCENT, "percent");
        let mut scan = LocalScan {
            service: self,
            view,
            kind,
            state: context.metadata.state(),
            from: None,
            unrecorded: ViewScan::new(start_epoch),
            steps_done: 0,
            version: 0,
        };
        let work = helenus_jobs::run(&mut scan, &task, &context.tasks, &*context.clock);
        if task.unless_cancelled(work).await.flatten().is_some() {
            task.finish(Ok(Value::Null));
            return;
        }
        task.finish(Err(format!("cancelled; it resumes in {CANCELLED_PAUSE:?}")));
        context.tasks.runtime().sleep(CANCELLED_PAUSE).await;
    }
}

struct LocalScan<'a> {
    service: &'a ViewService,
    view: TableId,
    kind: ScanKind,
    /// A state with the ring in which `from` was reached.
    state: Arc<ClusterState>,
    /// The place at which to continue, within the first unfinished token.
    from: Option<ViewPosition>,
    /// The progress that the metadata log does not have yet.
    unrecorded: ViewScan,
    steps_done: u64,
    /// The version of the metadata's signal at the start of the last step.
    version: u64,
}

impl Job for LocalScan<'_> {
    type Error = ViewError;
    const KIND: &'static str = "view scan";
    const QUIET_PERIOD: Duration = Duration::from_secs(10);

    async fn step(&mut self, task: &Task) -> Result<Next> {
        let metadata = &self.service.context.metadata;
        self.version = metadata.signal().version();
        let state = metadata.state();
        let Some(recorded) = self.recorded(&state) else { return Ok(Next::Done) };
        let finished = recorded.finished().union(&self.unrecorded.finished());
        let has_unrecorded = finished != recorded.finished();
        let replicas = self.service.replicas(&state, self.view)?;
        if !self.state.has_same_ring(&state) {
            self.state = state;
            self.from = None;
        }
        let assigned = replicas.assigned();
        let remaining = assigned.difference(&finished);
        let Some(&first) = remaining.first() else {
            task.set_completed(PERCENT);
            return Ok(Next::Done);
        };
        let fraction = 1.0 - remaining.width() as f64 / assigned.width() as f64;
        task.set_completed((fraction * PERCENT as f64) as u64);
        // If no range is available, the step for the first one reports what it waits for.
        let available = remaining.difference(replicas.unavailable(self.kind));
        let result = self.scan_range(available.first().copied().unwrap_or(first)).await;
        // The wait may be long, and the runner records nothing after an error.
        if has_unrecorded && let Err(ViewError::Blocked(reason)) = &result {
            task.set_waiting(Some(reason.clone()));
            if let Err(error) = self.checkpoint(task).await {
                self.service.report_failure(Some(self.view), &error);
            }
        }
        result.map(|()| Next::Step)
    }

    async fn changed(&self) {
        self.service.context.metadata.signal().changed_since(self.version).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(20), Duration::from_secs(1))
    }

    fn on_failure(&mut self, error: &ViewError) -> Retry {
        if matches!(error, ViewError::Blocked(_)) {
            return Retry::Failed;
        }
        // The scans of all views share one limit on warnings about failures.
        self.service.report_failure(Some(self.view), error);
        Retry::Expected
    }

    fn awaited(error: &ViewError) -> Option<&str> {
        match error {
            ViewError::Blocked(reason) => Some(reason),
            _ => None,
        }
    }

    fn is_checkpoint_due(&self, elapsed: Duration) -> bool {
        elapsed >= RECORD_INTERVAL
    }

    async fn checkpoint(&mut self, _: &Task) -> Result<()> {
        let context = &self.service.context;
        if self.recorded(&context.metadata.state()).is_none() {
            return Ok(());
        }
        self.unrecorded.updated_at_micros = context.clock.wall_micros();
        let LocalScan { view, kind, .. } = *self;
        let progress = self.unrecorded.clone();
        let plan = move |state: &ClusterState| -> Vec<Change> {
            let recorded = state.view_build(view).running(kind);
            let recorded = recorded.filter(|scan| scan.start_epoch == progress.start_epoch);
            let finished = progress.finished();
            if state.schema.view_mapping(view).is_none()
                || recorded.is_none_or(|scan| finished.difference(&scan.finished()).is_empty())
            {
                return Vec::new();
            }
            vec![BuildChange::RangesScanned { view, kind, progress: progress.clone() }.into()]
        };
        let is_new = context.metadata.commit_in_batch(plan).await?;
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

impl LocalScan<'_> {
    /// Returns the recorded progress, or `None` if the scan is no longer running.
    fn recorded<'s>(&self, state: &'s ClusterState) -> Option<&'s ViewScan> {
        state.schema.view_mapping(self.view)?;
        let scan = state.view_build(self.view).running(self.kind)?;
        (scan.start_epoch == self.unrecorded.start_epoch).then_some(scan)
    }

    /// Scans the next part of the first unfinished range.
    async fn scan_range(&mut self, (first, last): (Token, Token)) -> Result<()> {
        // The place is void if another replica has recorded its token meanwhile.
        let from = self.from.as_ref().filter(|from| from.partition.token == first);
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
        self.from = outcome.next;
        Ok(())
    }
}
