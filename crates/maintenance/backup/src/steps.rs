//! Runs one step of a backup or restore on several nodes.
//!
//! A step can take hours, so the coordinator polls. The first request starts the step as a task, and
//! each response carries that task's status. Steps are idempotent: a node that has restarted simply
//! begins again. A node cancels a step that is no longer polled.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use helenus_cluster::health::Condition;
use helenus_cluster::members::Member;
use helenus_internode::{Failure, VerbRegistry};
use helenus_jobs::task::{Task, TaskStatus};
use helenus_jobs::{Job, Next, PolledJobs, Retry};
use helenus_platform::BoxError;
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::BoxFuture;
use parking_lot::Mutex;

use crate::archive::Archiver;
use crate::bulk_load::BulkLoads;
use crate::context::{BackupContext, check_cancelled};
use crate::downloads::Downloads;
use crate::error::{BackupError, Result};
use crate::lease::Lease;
use crate::manifest::absent::list_names;
use crate::message::{BackupStep, StepOutput, StepProgress, StepRequest, StepStatus};
use crate::snapshot::HeldSnapshots;

/// A node delays its response by this long unless the step finishes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which the coordinator retries a node that is up but does not respond.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without progress after which a node with a stalled or failed disk fails its step.
const DISK_FAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for any node of a backup, which may hang on the repository. Verifying a large file and
/// waiting for compactions report no progress.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(1800);
/// Time without a request after which a node cancels a step.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);
/// Each step occupies a thread.
const STEPS_MAX: usize = 16;

/// The kind of the task that runs a step of a restore.
pub(crate) const RESTORE_STEP: &str = "restore step";

/// Performs this node's part of a step.
pub(crate) type StepExecutor =
    for<'a> fn(&'a StepRunner, BackupStep, &'a Task) -> BoxFuture<'a, Result<StepOutput>>;

/// Runs steps on this node and requests them from others.
pub(crate) struct StepRunner {
    pub(crate) context: BackupContext,
    pub(crate) archiver: Archiver,
    pub(crate) loads: BulkLoads,
    pub(crate) snapshots: HeldSnapshots,
    pub(crate) downloads: Downloads,
    executor: StepExecutor,
    /// The steps that this node runs or whose results it still holds, by id.
    steps: PolledJobs<u64, StepOutput>,
}

impl StepRunner {
    pub(crate) fn new(context: BackupContext, archiver: Archiver, executor: StepExecutor) -> Self {
        let steps =
            PolledJobs::new(context.task_registry.clone(), context.tasks.clone(), STEPS_MAX);
        let downloads = Downloads::new(&context);
        let (loads, snapshots) = Default::default();
        StepRunner { context, archiver, loads, snapshots, downloads, executor, steps }
    }
}

pub(crate) fn register_verbs(runner: &Arc<StepRunner>, verbs: &VerbRegistry) {
    // Weak because the runner owns internode messaging, which owns this handler.
    let runner = Arc::downgrade(runner);
    verbs.serve(move |request: StepRequest, _, responder| {
        let failure = |error: BackupError| Failure::new(FAILURE_CODE, error.to_string());
        let runner = runner.upgrade().ok_or_else(|| failure(BackupError::Cancelled))?;
        responder.defer(async move { handle(&runner, request).await.map_err(failure) })
    });
}

const FAILURE_CODE: u16 = Failure::FIRST_VERB_CODE + 2;

/// Starts, polls or ends a step. Does not block.
async fn handle(runner: &Arc<StepRunner>, request: StepRequest) -> Result<StepStatus> {
    let StepRequest { id, step } = request;
    let Some(step) = step else {
        runner.steps.remove_if(|other, _| *other == id);
        return Ok(StepStatus::default());
    };
    runner.steps.remove_if(|other, idle| *other != id && idle >= ABANDONED_TIMEOUT);
    let kind = if step.needs_every_node() { RESTORE_STEP } else { "backup step" };
    let is_started = runner.steps.start(id, kind, step.description().to_owned(), |task| {
        Box::pin(run_locally(runner.clone(), id, step, task))
    });
    if !is_started {
        return Err(BackupError::Rejected("too many concurrent backups and restores".to_owned()));
    }
    let polled = runner.steps.poll(&id, POLL_INTERVAL).await;
    let (status, output) = polled.ok_or(BackupError::Cancelled)?;
    let TaskStatus { completed, total, bytes, waiting, error, state, .. } = status;
    let outcome = if state.is_finished() { output.map(Ok).or(error.map(Err)) } else { None };
    Ok(StepStatus { progress: StepProgress { completed, total, bytes, waiting }, outcome })
}

async fn run_locally(
    runner: Arc<StepRunner>,
    id: u64,
    step: BackupStep,
    task: Task,
) -> Result<StepOutput, String> {
    let context = &runner.context;
    let abandoned = async {
        while runner.steps.idle_time(&id).is_some_and(|idle| idle < ABANDONED_TIMEOUT) {
            context.tasks.runtime().sleep(REQUEST_TIMEOUT).await;
        }
    };
    let work = context.with_cancellation(&task, (runner.executor)(&runner, step, &task));
    task.cancel_on(abandoned, work).await.map_err(|error| error.to_string())
}

/// The outcome of a step.
#[derive(Default)]
pub(crate) struct StepResults {
    pub(crate) succeeded: Vec<(Arc<Member>, StepOutput)>,
    pub(crate) failures: Vec<NodeFailure>,
}

/// A step that has failed on a member.
pub(crate) struct NodeFailure {
    pub(crate) member: Arc<Member>,
    pub(crate) error: String,
    /// Whether the member returned the error, rather than being down or silent.
    pub(crate) is_reported: bool,
}

impl fmt::Display for NodeFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", address(&self.member), self.error)
    }
}

/// Returns a line for each distinct error, after the nodes that had it.
pub(crate) fn describe_failures(failures: &[NodeFailure]) -> String {
    let mut nodes_by_error = BTreeMap::<&str, Vec<String>>::new();
    for NodeFailure { member, error, .. } in failures {
        nodes_by_error.entry(error).or_default().push(member.internode_address.to_string());
    }
    let mut lines = Vec::new();
    for (error, nodes) in nodes_by_error {
        let noun = if nodes.len() == 1 { "node" } else { "nodes" };
        lines.push(format!("{noun} {}: {error}", list_names(&nodes)));
    }
    lines.join("\n")
}

impl StepResults {
    pub(crate) fn require_all(self) -> Result<Vec<StepOutput>> {
        if !self.failures.is_empty() {
            return Err(BackupError::NodesFailed(describe_failures(&self.failures)));
        }
        Ok(self.succeeded.into_iter().map(|(_, value)| value).collect())
    }
}

pub(crate) fn unexpected_output() -> BackupError {
    BackupError::NodesFailed("a node returned the output of another step".to_owned())
}

/// Polls one member until its step has ended. Times are monotonic.
struct MemberStep<'a> {
    driver: &'a StepDriver<'a>,
    member: &'a Member,
    step: BackupStep,
    /// `None` until the end, and after a cancellation or another member's failure.
    outcome: Option<Result<StepOutput, String>>,
    /// Whether the member has returned the outcome.
    is_reported: bool,
    completed: u64,
    responded_at: Duration,
    progressed_at: Duration,
    healthy_at: Duration,
}

impl Job for MemberStep<'_> {
    type Error = BoxError;
    const KIND: &'static str = "request for a backup or restore step";

    async fn step(&mut self, _: &Task) -> Result<Next, BoxError> {
        let MemberStep { driver, member, .. } = *self;
        if driver.task.is_cancelled() || driver.is_aborted.load(Ordering::SeqCst) {
            return Ok(Next::Done);
        }
        if !driver.runner.context.is_up(&member.host_id) {
            self.outcome = Some(Err("the node is down".to_owned()));
            return Ok(Next::Done);
        }
        let request = driver.request(member, Some(self.step.clone()));
        let Some(status) = driver.task.unless_cancelled(request).await else {
            return Ok(Next::Done);
        };
        let status = status?;
        let stall = self.observe(status.progress.completed);
        driver.report(member, |latest| *latest = status.progress);
        self.is_reported = status.outcome.is_some();
        self.outcome = status.outcome.or(stall.map(|reason| Err(reason.to_owned())));
        Ok(if self.outcome.is_some() { Next::Done } else { Next::Step })
    }

    fn backoff(&self) -> Backoff {
        Backoff::up_to(POLL_INTERVAL)
    }

    fn on_failure(&mut self, error: &BoxError) -> Retry {
        if self.driver.runner.context.clock.monotonic() > self.responded_at + UNREACHABLE_TIMEOUT {
            self.outcome = Some(Err(error.to_string()));
            return Retry::Never;
        }
        let waiting = Some(format!("a response ({error}); check that node and its network"));
        self.driver.report(self.member, |latest| latest.waiting = waiting);
        Retry::Expected
    }
}

impl MemberStep<'_> {
    /// Records a response. Returns the reason to stop waiting if the member's step is stuck.
    fn observe(&mut self, completed: u64) -> Option<&'static str> {
        let context = &self.driver.runner.context;
        let now = context.clock.monotonic();
        self.responded_at = now;
        if completed != self.completed {
            self.completed = completed;
            self.progressed_at = now;
        }
        let conditions = context.locator.conditions(&self.member.host_id);
        if !conditions.contains(Condition::DiskStalled)
            && !conditions.contains(Condition::DiskFailed)
        {
            self.healthy_at = now;
        }
        if now > self.progressed_at.max(self.healthy_at) + DISK_FAULT_TIMEOUT {
            return Some("its disk has stalled or failed; see `helenus status`");
        }
        if !self.step.needs_every_node() && now > self.progressed_at + NO_PROGRESS_TIMEOUT {
            return Some("it makes no progress; check its disk and its access to the repository");
        }
        None
    }
}

/// The coordinator's side of one step.
struct StepDriver<'a> {
    runner: &'a Arc<StepRunner>,
    task: &'a Task,
    id: u64,
    is_aborted: AtomicBool,
    /// The latest status of each node, by address.
    statuses: Mutex<BTreeMap<String, StepProgress>>,
}

/// Runs `step_for(index)` on each member and waits for all of them, renewing `lease` meanwhile.
pub(crate) async fn run(
    runner: &Arc<StepRunner>,
    members: &[Arc<Member>],
    step_for: impl Fn(usize) -> BackupStep,
    lease: Option<&mut Lease<'_>>,
    task: &Task,
) -> Result<StepResults> {
    let context = &runner.context;
    let id = context.random.next_u64();
    let is_aborted = AtomicBool::new(false);
    let driver = StepDriver { runner, task, id, is_aborted, statuses: Mutex::default() };
    task.set_activity(step_for(0).description());
    let mut polls = Vec::new();
    for (index, member) in members.iter().enumerate() {
        polls.push(driver.run_on(member, step_for(index)));
    }
    let keep_lease = async {
        let Some(lease) = lease else { return std::future::pending().await };
        loop {
            context.tasks.runtime().sleep(REQUEST_TIMEOUT).await;
            if let Err(error) = lease.renew().await {
                return error;
            }
        }
    };
    let outcomes = match select(Box::pin(join_all(polls)), pin!(keep_lease)).await {
        Either::Left((outcomes, _)) => outcomes,
        Either::Right((error, polls)) => {
            driver.is_aborted.store(true, Ordering::SeqCst);
            polls.await;
            return Err(error);
        }
    };
    task.set_waiting(None);
    check_cancelled(task)?;
    let mut results = StepResults::default();
    for (member, outcome) in members.iter().zip(outcomes) {
        match outcome {
            Some(Ok(value)) => results.succeeded.push((member.clone(), value)),
            Some(Err(error)) => results.failures.push(error),
            None => {}
        }
    }
    Ok(results)
}

/// Runs a step that only cleans up, without waiting for it.
pub(crate) fn run_in_background(
    runner: &Arc<StepRunner>,
    members: Vec<Arc<Member>>,
    step: BackupStep,
) {
    let tasks = &runner.context.tasks;
    let runner = runner.clone();
    let work = Box::pin(async move {
        // Each node also cleans up by itself, later.
        drop(run(&runner, &members, |_| step.clone(), None, &Task::detached()).await);
    });
    tasks.spawn("backup cleanup", tasks.cancel_on_stop(work));
}

pub(crate) fn address(member: &Member) -> String {
    format!("node {}", member.internode_address)
}

impl StepDriver<'_> {
    /// Returns the member's outcome, or `None` after a cancellation or another member's failure.
    async fn run_on(
        &self,
        member: &Arc<Member>,
        step: BackupStep,
    ) -> Option<Result<StepOutput, NodeFailure>> {
        let context = &self.runner.context;
        let now = context.clock.monotonic();
        let mut job = MemberStep {
            driver: self,
            member,
            step,
            outcome: None,
            is_reported: false,
            completed: 0,
            responded_at: now,
            progressed_at: now,
            healthy_at: now,
        };
        // The members share the operation's task, which `report` updates.
        let ended =
            helenus_jobs::run(&mut job, &Task::detached(), &context.tasks, &*context.clock).await;
        let outcome = match ended {
            Some(_) => job.outcome,
            None => Some(Err("the coordinator is stopping".to_owned())),
        };
        if matches!(outcome, Some(Err(_))) && job.step.needs_every_node() {
            self.is_aborted.store(true, Ordering::SeqCst);
        }
        self.report(member, |latest| latest.waiting = None);
        if context.is_up(&member.host_id) {
            // If this request is lost, the node abandons the step by itself. A frozen node must
            // therefore not delay a cancellation.
            let cancelled = async {
                self.task.cancelled().await;
                context.tasks.runtime().sleep(POLL_INTERVAL).await;
            };
            select(pin!(self.request(member, None)), pin!(cancelled)).await;
        }
        let is_reported = job.is_reported;
        Some(outcome?.map_err(|error| NodeFailure { member: member.clone(), error, is_reported }))
    }

    async fn request(
        &self,
        member: &Member,
        step: Option<BackupStep>,
    ) -> Result<StepStatus, BoxError> {
        let context = &self.runner.context;
        let request = StepRequest { id: self.id, step };
        if member.host_id == context.metadata.host_id() {
            return Ok(handle(self.runner, request).await?);
        }
        context.call(member, request, REQUEST_TIMEOUT).await
    }

    /// Updates a member's status and publishes the sum of all as the task's progress.
    fn report(&self, member: &Member, update: impl FnOnce(&mut StepProgress)) {
        let mut statuses = self.statuses.lock();
        let status = statuses.entry(address(member)).or_default();
        let bytes_before = status.bytes;
        update(status);
        self.task.add_bytes(status.bytes.saturating_sub(bytes_before));
        let sum = |field: fn(&StepProgress) -> u64| {
            statuses.values().map(field).fold(0, u64::saturating_add)
        };
        let total = sum(|status| status.total.unwrap_or(0));
        if total > 0 {
            self.task.set_total(total, "bytes");
            self.task.set_completed(sum(|status| status.completed));
        }
        self.task.set_waiting(statuses.iter().find_map(|(address, status)| {
            Some(format!("{address}: {}", status.waiting.as_ref()?))
        }));
    }
}
