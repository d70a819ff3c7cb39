//! Runs one step of a backup or restore on several nodes.
//!
//! A step can take hours, so the coordinator polls. The first request starts the step as a task, and
//! each response carries that task's status. Steps are idempotent: a node that has restarted simply
//! begins again. A node cancels a step that is no longer polled.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use helenus_cluster::health::Condition;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::state::ClusterState;
use helenus_internode::{Failure, Target, VerbRegistry};
use helenus_jobs::task::{Task, TaskId};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;

use crate::context::{BackupContext, check_cancelled};
use crate::error::{BackupError, Result};
use crate::lease::Lease;
use crate::message::{BackupStep, StepOutput, StepProgress, StepRequest, StepStatus};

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
pub(crate) trait StepExecutor: Send + Sync {
    fn execute<'a>(
        &'a self,
        context: &'a BackupContext,
        step: BackupStep,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<StepOutput>>;
}

/// Runs steps on this node and requests them from others.
pub(crate) struct StepRunner {
    pub(crate) context: BackupContext,
    executor: Box<dyn StepExecutor>,
    /// The steps that this node runs or whose results it still holds, by id.
    steps: Mutex<BTreeMap<u64, RunningStep>>,
}

impl StepRunner {
    pub(crate) fn new(context: BackupContext, executor: Box<dyn StepExecutor>) -> StepRunner {
        StepRunner { context, executor, steps: Mutex::default() }
    }
}

struct RunningStep {
    task: TaskId,
    polled_at: Duration,
    /// Kept out of the task registry, which would retain long file lists.
    result: Option<StepOutput>,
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
    let context = &runner.context;
    let StepRequest { id, step } = request;
    let Some(step) = step else {
        let step = runner.steps.lock().remove(&id);
        if let Some(step) = step {
            context.task_registry.cancel(step.task);
        }
        return Ok(StepStatus::default());
    };
    let task = start(runner, id, step)?;
    context.tasks.runtime().timeout(POLL_INTERVAL, context.task_registry.finished(task)).await;
    let status = context.task_registry.get(task).ok_or(BackupError::Cancelled)?;
    let progress = StepProgress {
        completed: status.completed,
        total: status.total,
        bytes: status.bytes,
        waiting: status.waiting.clone(),
    };
    let outcome = match status.into_outcome() {
        None => None,
        Some(Err(error)) => Some(Err(error)),
        Some(Ok(_)) => {
            let output = runner.steps.lock().get(&id).and_then(|step| step.result.clone());
            Some(Ok(output.ok_or(BackupError::Cancelled)?))
        }
    };
    Ok(StepStatus { progress, outcome })
}

/// Returns the task of a step, starting it if it is new.
fn start(runner: &Arc<StepRunner>, id: u64, step: BackupStep) -> Result<TaskId> {
    let context = &runner.context;
    let now = context.clock.monotonic();
    let mut steps = runner.steps.lock();
    if let Some(step) = steps.get_mut(&id) {
        step.polled_at = now;
        return Ok(step.task);
    }
    steps.retain(|_, step| now.saturating_sub(step.polled_at) < ABANDONED_TIMEOUT);
    if steps.len() >= STEPS_MAX {
        return Err(BackupError::Rejected("too many concurrent backups and restores".to_owned()));
    }
    let kind = if step.needs_every_node() { RESTORE_STEP } else { "backup step" };
    let task = context.task_registry.start(kind, step.description().to_owned());
    let task_id = task.id();
    steps.insert(id, RunningStep { task: task_id, polled_at: now, result: None });
    drop(steps);
    context.spawn_worker(Box::pin(run_locally(runner.clone(), id, step, task)));
    Ok(task_id)
}

async fn run_locally(runner: Arc<StepRunner>, id: u64, step: BackupStep, task: Task) {
    let context = &runner.context;
    let cancel_when_abandoned = async {
        let is_polled = |step: &RunningStep| {
            context.clock.monotonic().saturating_sub(step.polled_at) < ABANDONED_TIMEOUT
        };
        while runner.steps.lock().get(&id).is_some_and(is_polled) {
            context.tasks.runtime().sleep(REQUEST_TIMEOUT).await;
        }
        task.cancel();
    };
    let work = runner.executor.execute(context, step, &task);
    let work = Box::pin(context.with_cancellation(&task, work));
    let result = match select(work, pin!(cancel_when_abandoned)).await {
        Either::Left((result, _)) => result,
        Either::Right(((), work)) => work.await,
    };
    let outcome = match result {
        Ok(output) => {
            if let Some(step) = runner.steps.lock().get_mut(&id) {
                step.result = Some(output);
            }
            Ok(Value::Null)
        }
        Err(error) => Err(error.to_string()),
    };
    task.finish(outcome);
}

/// Returns the members that hold or receive data.
pub(crate) fn participants(state: &ClusterState) -> Vec<Arc<Member>> {
    let members = state.members.active();
    members.filter(|member| member.state != MemberState::Registered).cloned().collect()
}

/// The outcome of a step.
#[derive(Default)]
pub(crate) struct StepResults {
    pub(crate) succeeded: Vec<(Arc<Member>, StepOutput)>,
    /// The address and error of each failed node.
    pub(crate) failures: Vec<String>,
}

impl StepResults {
    pub(crate) fn require_all(self) -> Result<Vec<StepOutput>> {
        if !self.failures.is_empty() {
            return Err(BackupError::NodesFailed(self.failures.join("\n")));
        }
        Ok(self.succeeded.into_iter().map(|(_, value)| value).collect())
    }
}

pub(crate) fn unexpected_output() -> BackupError {
    BackupError::NodesFailed("a node returned the output of another step".to_owned())
}

/// Detects a node that responds, but whose step is stuck. Times are monotonic.
struct ProgressWatch {
    completed: u64,
    progressed_at: Duration,
    healthy_at: Duration,
}

impl ProgressWatch {
    /// Records a status, and returns the reason to stop waiting, if any.
    fn observe(
        &mut self,
        context: &BackupContext,
        member: &Member,
        step: &BackupStep,
        completed: u64,
    ) -> Option<&'static str> {
        let now = context.clock.monotonic();
        if completed != self.completed {
            self.completed = completed;
            self.progressed_at = now;
        }
        let conditions = context.locator.conditions(&member.host_id);
        if !conditions.contains(Condition::DiskStalled)
            && !conditions.contains(Condition::DiskFailed)
        {
            self.healthy_at = now;
        }
        if now > self.progressed_at.max(self.healthy_at) + DISK_FAULT_TIMEOUT {
            return Some("its disk has stalled or failed; see `helenus status`");
        }
        if !step.needs_every_node() && now > self.progressed_at + NO_PROGRESS_TIMEOUT {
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
            Some(Err(error)) => results.failures.push(format!("{}: {error}", address(member))),
            None => {}
        }
    }
    Ok(results)
}

pub(crate) fn address(member: &Member) -> String {
    format!("node {}", member.internode_address)
}

impl StepDriver<'_> {
    /// Returns the member's outcome, or `None` after a cancellation or another member's failure.
    async fn run_on(
        &self,
        member: &Member,
        step: BackupStep,
    ) -> Option<std::result::Result<StepOutput, String>> {
        let context = &self.runner.context;
        let mut responded_at = context.clock.monotonic();
        let mut watch =
            ProgressWatch { completed: 0, progressed_at: responded_at, healthy_at: responded_at };
        let mut backoff = Backoff::up_to(POLL_INTERVAL);
        let outcome = loop {
            if self.task.is_cancelled() || self.is_aborted.load(Ordering::SeqCst) {
                break None;
            }
            if !context.locator.is_member_up(&member.host_id) {
                break Some(Err("the node is down".to_owned()));
            }
            match self.request(member, Some(step.clone())).await {
                Ok(status) => {
                    backoff.reset();
                    responded_at = context.clock.monotonic();
                    let completed = status.progress.completed;
                    self.report(member, |latest| *latest = status.progress);
                    if let Some(outcome) = status.outcome {
                        break Some(outcome);
                    }
                    if let Some(reason) = watch.observe(context, member, &step, completed) {
                        break Some(Err(reason.to_owned()));
                    }
                }
                Err(error) if context.clock.monotonic() > responded_at + UNREACHABLE_TIMEOUT => {
                    break Some(Err(error));
                }
                Err(error) => {
                    self.report(member, |latest| {
                        latest.waiting = Some(format!("a response ({error})"))
                    });
                    context.tasks.runtime().sleep(backoff.next_delay()).await;
                }
            }
        };
        if matches!(outcome, Some(Err(_))) && step.needs_every_node() {
            self.is_aborted.store(true, Ordering::SeqCst);
        }
        self.report(member, |latest| latest.waiting = None);
        if context.locator.is_member_up(&member.host_id) {
            // If this request is lost, the node abandons the step by itself.
            drop(self.request(member, None).await);
        }
        outcome
    }

    async fn request(
        &self,
        member: &Member,
        step: Option<BackupStep>,
    ) -> std::result::Result<StepStatus, String> {
        let context = &self.runner.context;
        let request = StepRequest { id: self.id, step };
        if member.host_id == context.metadata.host_id() {
            return handle(self.runner, request).await.map_err(|error| error.to_string());
        }
        let internode = context.internode.as_ref().ok_or("internode messaging is disabled")?;
        let deadline = internode.deadline(REQUEST_TIMEOUT);
        let target = Target { address: member.internode_address, host_id: Some(member.host_id) };
        internode.call(&target, request, deadline, None).await.map_err(|error| error.to_string())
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
