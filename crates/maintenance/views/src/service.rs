//! The [`ViewService`]: starts this node's jobs when the metadata changes or work becomes due.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_lock::Semaphore;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use helenus_cluster::change::Change;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind};
use helenus_coordinator::Coordinator;
use helenus_jobs::WARNING_INTERVAL;
use helenus_jobs::task::TaskRegistry;
use helenus_platform::BoxError;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_replica::LocalReplica;
use helenus_storage::model::{TableId, Token};
use helenus_telemetry::Registry;
use parking_lot::Mutex;

use crate::config::ViewConfig;
use crate::error::ViewError;
use crate::metrics::UpkeepMetrics;
use crate::partition_compaction::SweptPartitions;
use crate::schedule::Schedule;
use crate::sweep::fence;

/// The interval at which a node with views samples its local statistics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Flushes a table, compacts all its files or those that may hold a token, and waits for that.
pub type Compactor =
    Box<dyn Fn(TableId, Option<Token>) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// Dependencies of the [`ViewService`].
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct ViewContext {
    pub config: ViewConfig,
    /// The largest difference between the clocks of two nodes that serve clients.
    pub clock_skew_max: Duration,
    /// Whether the last shutdown may have lost acknowledged writes, and so pointers.
    pub may_have_lost_writes: bool,
    pub compact: Compactor,
    pub coordinator: Arc<Coordinator>,
    pub locator: Arc<ReplicaLocator>,
    pub replica: LocalReplica,
    pub metadata: Arc<Metadata>,
    pub task_registry: Arc<TaskRegistry>,
    pub clock: Arc<dyn Clock>,
    pub tasks: Supervisor,
}

/// Builds materialized views and sweeps their stale pointers.
pub struct ViewService {
    pub(crate) context: ViewContext,
    pub(crate) metrics: UpkeepMetrics,
    pub(crate) schedule: Mutex<Schedule>,
    pub(crate) swept_partitions: SweptPartitions,
    /// Held during a step of a view that is not built.
    pub(crate) build_turn: Semaphore,
    /// Held during any other step.
    pub(crate) upkeep_turn: Semaphore,
    /// Set until a fill of every view has started after a loss of writes or a wrong clock.
    must_refill: AtomicBool,
    /// The monotonic time before which a further failure is only counted.
    next_warning: Mutex<Duration>,
}

/// Identifies a job, of which one instance runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobId {
    /// This node's part of the scan that started at an epoch.
    Scan(TableId, ScanKind, u64),
    Compaction(TableId),
    StartScans,
    SweepPartitions,
    CompactPartitions,
}

#[derive(Default)]
struct RunningJobs<'a> {
    running: BTreeSet<JobId>,
    futures: FuturesUnordered<BoxFuture<'a, JobId>>,
}

impl<'a> RunningJobs<'a> {
    /// Starts `work`, unless `job` is running.
    fn start(&mut self, job: JobId, work: impl Future<Output = ()> + Send + 'a) {
        if self.running.insert(job) {
            self.futures.push(Box::pin(async move {
                work.await;
                job
            }));
        }
    }

    /// Runs the jobs until one of them ends or `event` occurs.
    async fn run_until(&mut self, event: impl Future) {
        if self.futures.is_empty() {
            event.await;
        } else if let Either::Left((Some(job), _)) = select(self.futures.next(), pin!(event)).await
        {
            self.running.remove(&job);
        }
    }
}

impl ViewService {
    /// Creates the service and registers its metrics. It works while [`ViewService::run`] runs.
    pub fn new(context: ViewContext, registry: &Registry) -> Arc<ViewService> {
        let must_refill = context.may_have_lost_writes && context.metadata.schema().has_views();
        Arc::new(ViewService {
            metrics: UpkeepMetrics::new(registry, &context.metadata),
            context,
            schedule: Mutex::default(),
            swept_partitions: SweptPartitions::default(),
            build_turn: Semaphore::new(1),
            upkeep_turn: Semaphore::new(1),
            must_refill: AtomicBool::new(must_refill),
            next_warning: Mutex::default(),
        })
    }

    /// Maintains the views. Never completes; drop the future to stop. May block on the engine's
    /// locks, so it must run on a worker thread.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let context = &self.context;
            let signal = context.metadata.signal();
            let interval = SAMPLE_INTERVAL.min(context.config.sweep_delay);
            let mut jobs = RunningJobs::default();
            let mut sample_at = Duration::ZERO;
            let mut clock_origin = i64::MAX;
            loop {
                let changed = signal.changed_since(signal.version());
                let state = context.metadata.state();
                self.start_scan_jobs(&state, &mut jobs);
                if !state.schema.has_views() {
                    jobs.run_until(changed).await;
                    continue;
                }
                let now = context.clock.monotonic();
                if now >= sample_at {
                    sample_at = now + interval;
                    self.schedule.lock().observe(context, &state, now);
                    self.refill_if_clock_went_back(&state, &mut clock_origin);
                    self.start_due_jobs(&state, &mut jobs);
                }
                jobs.run_until(context.tasks.runtime().timeout(sample_at - now, changed)).await;
            }
        })
    }

    /// Requests a fill if the clock has gone back to before a scan, or has started there.
    ///
    /// The guarded time cannot detect every wrong clock: a new node has nothing to compare it with.
    /// Such a scan may have dropped the pointers of rows that had not expired. `last_origin` is the
    /// difference between the wall and monotonic times at the previous call.
    fn refill_if_clock_went_back(&self, state: &ClusterState, last_origin: &mut i64) {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::SweepByUnguardedClock.is_active() {
            return;
        }
        let ViewContext { clock, clock_skew_max, .. } = &self.context;
        let skew_micros = clock_skew_max.as_micros() as i64;
        let now_micros = clock.wall_micros();
        let origin = now_micros - clock.monotonic().as_micros() as i64;
        if origin + skew_micros >= std::mem::replace(last_origin, origin) {
            return;
        }
        for view in state.schema.views() {
            let build = state.view_build(view.id);
            let scans = ScanKind::ALL.into_iter().filter_map(|kind| build.scan(kind));
            // The fence is the only record of a sweep of single partitions. It never decreases, so
            // every restart requests a fill until the clock has passed it.
            let fenced_at = state.view_state(view.id).map(|fence| fence.fence_micros);
            let mut times = scans.map(|scan| scan.updated_at_micros).chain(fenced_at);
            if times.any(|micros| micros > now_micros + skew_micros) {
                self.must_refill.store(true, Ordering::Relaxed);
            }
        }
    }

    fn start_scan_jobs<'a>(&'a self, state: &Arc<ClusterState>, jobs: &mut RunningJobs<'a>) {
        for view in state.schema.views() {
            for kind in ScanKind::ALL {
                let Some(scan) = state.view_build(view.id).running(kind) else { continue };
                let job = JobId::Scan(view.id, kind, scan.start_epoch);
                if !jobs.running.contains(&job) && self.has_work(state, view.id, scan) {
                    jobs.start(job, self.run_scan(view.id, kind, scan.start_epoch));
                }
            }
        }
    }

    fn start_due_jobs<'a>(&'a self, state: &ClusterState, jobs: &mut RunningJobs<'a>) {
        let compactions = self.schedule.lock().due_compactions(self.context.clock.monotonic());
        for view in compactions {
            jobs.start(JobId::Compaction(view), async move {
                self.compact(view, None).await;
                self.schedule.lock().finish_compaction(view);
            });
        }
        if !self.plan_scans(state).is_empty() {
            jobs.start(JobId::StartScans, self.start_scans());
        }
        jobs.start(JobId::SweepPartitions, self.sweep_partitions());
        jobs.start(JobId::CompactPartitions, self.compact_partitions());
    }

    /// Returns the changes that start the scans that are due. The sweeps share one fence.
    fn plan_scans(&self, state: &ClusterState) -> Vec<Change> {
        let ViewContext { config, clock, metadata, .. } = &self.context;
        let schedule = self.schedule.lock();
        let mut changes = self.plan_refills(state);
        if self.must_refill.load(Ordering::Relaxed) {
            changes.extend(state.refill_views());
        }
        let host = metadata.host_id();
        for (view, count) in schedule.lost_files() {
            let exists = state.schema.view_mapping(view).is_some();
            if exists && count != state.view_build(view).lost_files(&host) {
                changes.push(BuildChange::FilesLost { view, host, count }.into());
            }
        }
        for kind in [ScanKind::Fill, ScanKind::Sweep] {
            let views = schedule.due(kind, state, config, &**clock);
            for &view in &views {
                changes.push(BuildChange::StartScan { view, kind }.into());
            }
            if kind == ScanKind::Sweep {
                changes.extend(fence(state, views, clock.wall_micros()));
            }
        }
        changes
    }

    async fn start_scans(&self) {
        let metadata = &self.context.metadata;
        match metadata.commit::<ViewError>(|state| Ok(self.plan_scans(state))).await {
            Ok(()) => self.must_refill.store(false, Ordering::Relaxed),
            Err(error) => self.report_failure(None, &error),
        }
    }

    /// Frees the space of the pointers that a sweep has deleted, unless the operator has disabled
    /// the view's automatic compaction.
    pub(crate) async fn compact(&self, view: TableId, token: Option<Token>) {
        let engine = self.context.replica.engine();
        if engine.compactions().compacts_automatically(view).is_ok_and(|is_enabled| is_enabled)
            && let Err(error) = (self.context.compact)(view, token).await
            && self.is_warning_due()
        {
            tracing::warn!(view = self.view_name(view), error, "cannot compact a swept view");
        }
    }

    /// Counts and logs an error, unless it is an expected reason to wait or to stop.
    pub(crate) fn report_failure(&self, view: Option<TableId>, error: &ViewError) {
        let name = view.and_then(|view| self.view_name(view));
        let is_dropped = view.is_some() && name.is_none();
        if is_dropped || matches!(error, ViewError::Blocked(_) | ViewError::RingChanged) {
            return;
        }
        self.metrics.failures.increment();
        if self.is_warning_due() {
            tracing::warn!(view = name, %error, "view upkeep failed, retrying");
        }
    }

    /// Returns `true` at most once per [`WARNING_INTERVAL`].
    fn is_warning_due(&self) -> bool {
        let now = self.context.clock.monotonic();
        let mut next_warning = self.next_warning.lock();
        let is_due = now >= *next_warning;
        if is_due {
            *next_warning = now + WARNING_INTERVAL;
        }
        is_due
    }

    /// Returns `keyspace.view`, or `None` if the view has been dropped.
    pub(crate) fn view_name(&self, view: TableId) -> Option<String> {
        Some(self.context.metadata.schema().table_by_id(view)?.qualified_name())
    }
}
