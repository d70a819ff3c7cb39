//! Long-running operations with an id, progress and cooperative cancellation.
//!
//! The code that does the work holds a [`Task`]. Operators observe and cancel it through the node's
//! [`TaskRegistry`]. Tasks are kept in memory only.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::signal::Signal;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The limit applies per kind, so that frequent background tasks do not evict an operator's.
const FINISHED_PER_KIND_MAX: usize = 20;

/// Identifies a task on one node until that node restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId(pub u64);

impl fmt::Display for TaskId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The lifecycle state of a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// In progress or waiting.
    #[default]
    Running,
    /// Cancellation was requested, but the task has not stopped yet.
    Cancelling,
    /// Finished with a result.
    Completed,
    /// Finished with an error.
    Failed,
    /// Finished with an error after cancellation was requested.
    Cancelled,
}

impl TaskState {
    /// Returns whether the state is final.
    #[must_use]
    pub fn is_finished(self) -> bool {
        !matches!(self, TaskState::Running | TaskState::Cancelling)
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            TaskState::Running => "running",
            TaskState::Cancelling => "cancelling",
            TaskState::Completed => "completed",
            TaskState::Failed => "failed",
            TaskState::Cancelled => "cancelled",
        })
    }
}

/// A snapshot of a task.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The task's id.
    pub id: TaskId,
    /// The type of operation, such as `repair`.
    pub kind: String,
    /// What the task operates on.
    pub description: String,
    /// The lifecycle state.
    pub state: TaskState,
    /// The start time, in microseconds since the Unix epoch.
    pub started_at_micros: i64,
    /// Time from the start until now, or until the task finished.
    pub elapsed_millis: u64,
    /// Units of work done.
    pub completed: u64,
    /// Units of work in total, if known.
    pub total: Option<u64>,
    /// The unit of `completed` and `total`, in the plural.
    pub unit: String,
    /// Bytes transferred or processed.
    pub bytes: u64,
    /// The current step, such as a table name.
    pub activity: Option<String>,
    /// What the task is waiting for.
    pub waiting: Option<String>,
    /// The result of a completed task.
    pub result: Option<Value>,
    /// The error of a failed or cancelled task.
    pub error: Option<String>,
}

impl TaskStatus {
    /// Returns the result or error of a finished task, or `None` if it has not finished.
    #[must_use]
    pub fn into_outcome(self) -> Option<Result<Value, String>> {
        let outcome = self.error.map_or(Ok(self.result.unwrap_or_default()), Err);
        self.state.is_finished().then_some(outcome)
    }
}

/// Numbers of tasks by kind and state.
pub type TaskCounts = BTreeMap<(&'static str, TaskState), u64>;

/// The running and recently finished tasks of a node.
pub struct TaskRegistry {
    pub(crate) clock: Arc<dyn Clock>,
    state: Mutex<RegistryState>,
}

#[derive(Default)]
struct RegistryState {
    entries: BTreeMap<TaskId, Arc<Entry>>,
    last_id: u64,
    evicted: TaskCounts,
    is_shut_down: bool,
}

impl TaskRegistry {
    /// Creates an empty registry.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> TaskRegistry {
        TaskRegistry { clock, state: Mutex::default() }
    }

    /// Registers a running task. After [`TaskRegistry::shut_down`], it starts out cancelled.
    pub fn start(&self, kind: &'static str, description: String) -> Task {
        let mut state = self.state.lock();
        state.evict_finished(kind);
        state.last_id += 1;
        let task = Task::new(self.clock.clone(), TaskId(state.last_id), kind, description);
        state.entries.insert(task.id(), task.entry().clone());
        if state.is_shut_down {
            task.cancel();
        }
        task
    }

    /// Returns all tasks, oldest first. Results are omitted, because they can be large.
    pub fn list(&self) -> Vec<TaskStatus> {
        self.state.lock().entries.values().map(|entry| entry.summary()).collect()
    }

    /// Returns a task with its result, or `None` if it is unknown or was evicted.
    pub fn get(&self, id: TaskId) -> Option<TaskStatus> {
        Some(self.entry(id)?.status())
    }

    /// Waits until a task has finished. Returns immediately if it is unknown.
    pub async fn finished(&self, id: TaskId) {
        if let Some(entry) = self.entry(id) {
            entry.finished.changed_since(0).await;
        }
    }

    /// Requests cancellation of a task and returns its status, or `None` if it is unknown.
    pub fn cancel(&self, id: TaskId) -> Option<TaskStatus> {
        let entry = self.entry(id)?;
        entry.cancel();
        Some(entry.status())
    }

    /// Returns what an operator should do instead, if the task is running and cannot be cancelled.
    pub fn cancellation_remedy(&self, id: TaskId) -> Option<String> {
        let entry = self.entry(id).filter(|entry| entry.finished.version() == 0)?;
        entry.cancellation_remedy.get().cloned()
    }

    /// Cancels all current and future tasks.
    pub fn shut_down(&self) {
        let mut state = self.state.lock();
        state.is_shut_down = true;
        for entry in state.entries.values() {
            entry.cancel();
        }
    }

    /// Counts all tasks since startup, including evicted ones.
    pub fn counts(&self) -> TaskCounts {
        let state = self.state.lock();
        let mut counts = state.evicted.clone();
        for entry in state.entries.values() {
            *counts.entry((entry.kind, entry.progress.lock().status.state)).or_default() += 1;
        }
        counts
    }

    fn entry(&self, id: TaskId) -> Option<Arc<Entry>> {
        self.state.lock().entries.get(&id).cloned()
    }
}

impl RegistryState {
    /// Evicts the tasks of `kind` that finished first, until the limit is met.
    fn evict_finished(&mut self, kind: &'static str) {
        let entries = self.entries.iter().filter(|(_, entry)| entry.kind == kind);
        let mut finished: Vec<_> = entries
            .filter_map(|(id, entry)| {
                let progress = entry.progress.lock();
                Some((progress.finished_at?, *id, progress.status.state))
            })
            .collect();
        finished.sort();
        for (_, id, state) in finished.into_iter().rev().skip(FINISHED_PER_KIND_MAX) {
            self.entries.remove(&id);
            *self.evicted.entry((kind, state)).or_default() += 1;
        }
    }
}

/// The state shared by a task's handles and the registry.
struct Entry {
    kind: &'static str,
    clock: Arc<dyn Clock>,
    started_at: Duration,
    progress: Mutex<Progress>,
    /// Notified when cancellation is requested, and never before.
    cancelled: Signal,
    cancellation_remedy: OnceLock<String>,
    /// Notified when the task finishes, and never before.
    finished: Signal,
}

struct Progress {
    /// `elapsed_millis` and `result` are filled in when a snapshot is taken.
    status: TaskStatus,
    result: Option<Value>,
    finished_at: Option<Duration>,
}

impl Entry {
    fn summary(&self) -> TaskStatus {
        let progress = self.progress.lock();
        let end = progress.finished_at.unwrap_or_else(|| self.clock.monotonic());
        let elapsed_millis = end.saturating_sub(self.started_at).as_millis() as u64;
        TaskStatus { elapsed_millis, ..progress.status.clone() }
    }

    fn status(&self) -> TaskStatus {
        let mut status = self.summary();
        if status.state.is_finished() {
            status.result.clone_from(&self.progress.lock().result);
        }
        status
    }

    /// Applies `change` unless the task has finished.
    fn update(&self, change: impl FnOnce(&mut TaskStatus)) {
        let status = &mut self.progress.lock().status;
        if !status.state.is_finished() {
            change(status);
        }
    }

    fn cancel(&self) {
        self.update(|status| status.state = TaskState::Cancelling);
        self.cancelled.notify_all();
    }

    fn finish(&self, outcome: Result<Value, String>) {
        let mut progress = self.progress.lock();
        if progress.finished_at.is_some() {
            return;
        }
        progress.finished_at = Some(self.clock.monotonic());
        let Progress { status, result, .. } = &mut *progress;
        (status.activity, status.waiting) = (None, None);
        status.state = match (&outcome, status.state) {
            (Ok(_), _) => TaskState::Completed,
            (Err(_), TaskState::Cancelling) => TaskState::Cancelled,
            (Err(_), _) => TaskState::Failed,
        };
        match outcome {
            Ok(value) => *result = Some(value),
            Err(error) => status.error = Some(error),
        }
        drop(progress);
        self.finished.notify_all();
    }
}

/// The handle through which an operation reports progress and observes cancellation.
///
/// Clones refer to the same task. If all are dropped before [`Task::finish`], the task fails.
#[derive(Clone)]
pub struct Task(Arc<FinishOnDrop>);

struct FinishOnDrop(Arc<Entry>);

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        self.0.finish(Err("the task ended without a result; check the node's log".to_owned()));
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Task({} {})", self.entry().kind, self.id())
    }
}

impl Task {
    fn new(clock: Arc<dyn Clock>, id: TaskId, kind: &'static str, description: String) -> Task {
        let status = TaskStatus {
            id,
            kind: kind.to_owned(),
            description,
            started_at_micros: clock.wall_micros(),
            ..TaskStatus::default()
        };
        Task(Arc::new(FinishOnDrop(Arc::new(Entry {
            kind,
            started_at: clock.monotonic(),
            clock,
            progress: Mutex::new(Progress { status, result: None, finished_at: None }),
            cancelled: Signal::new(),
            cancellation_remedy: OnceLock::new(),
            finished: Signal::new(),
        }))))
    }

    /// Creates a task that is in no registry. Only [`Task::cancel`] cancels it.
    #[must_use]
    pub fn detached() -> Task {
        Task::new(Arc::new(ManualClock::default()), TaskId(0), "detached", String::new())
    }

    fn entry(&self) -> &Arc<Entry> {
        &self.0.0
    }

    /// Returns the task's id.
    #[must_use]
    pub fn id(&self) -> TaskId {
        self.entry().progress.lock().status.id
    }

    /// Returns a snapshot of the task.
    #[must_use]
    pub fn status(&self) -> TaskStatus {
        self.entry().status()
    }

    /// Sets the total amount of work. `unit` is a plural noun, such as `ranges` or `bytes`.
    ///
    /// Changing the unit resets the completed amount.
    pub fn set_total(&self, total: u64, unit: &'static str) {
        self.entry().update(|status| {
            if status.total.replace(total).is_some() && status.unit != unit {
                status.completed = 0;
            }
            unit.clone_into(&mut status.unit);
        });
    }

    /// Adds `completed` units to the work done.
    pub fn advance(&self, completed: u64) {
        self.entry().update(|status| status.completed = status.completed.saturating_add(completed));
    }

    /// Sets the work done, for operations that observe their progress rather than count it.
    pub fn set_completed(&self, completed: u64) {
        self.entry().update(|status| status.completed = completed);
    }

    /// Adds to the bytes transferred or processed.
    pub fn add_bytes(&self, bytes: u64) {
        self.entry().update(|status| status.bytes = status.bytes.saturating_add(bytes));
    }

    /// Names the current step, such as `shop.orders`.
    pub fn set_activity(&self, activity: impl Into<String>) {
        let activity = Some(activity.into());
        self.entry().update(|status| status.activity = activity);
    }

    /// Sets or clears the reason why the task is not progressing. It is shown after `waiting: `.
    pub fn set_waiting(&self, reason: Option<String>) {
        self.entry().update(|status| status.waiting = reason);
    }

    pub(crate) fn refuse_cancellation(&self, remedy: String) {
        self.entry().cancellation_remedy.get_or_init(|| remedy);
    }

    /// Requests cancellation.
    pub fn cancel(&self) {
        self.entry().cancel();
    }

    /// Returns whether cancellation was requested or the node is shutting down.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.entry().cancelled.version() > 0
    }

    /// Waits until [`Task::is_cancelled`] returns `true`.
    pub async fn cancelled(&self) {
        self.entry().cancelled.changed_since(0).await;
    }

    /// Returns the output of `future`, or drops it and returns `None` if the task is cancelled.
    pub async fn unless_cancelled<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut cancelled = pin!(self.cancelled());
        poll_fn(|context| match cancelled.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => future.as_mut().poll(context).map(Some),
        })
        .await
    }

    /// Awaits `work`, and cancels the task if `event` occurs first.
    pub async fn cancel_on<F: Future>(&self, event: impl Future, work: F) -> F::Output {
        let mut event = pin!(event);
        let mut work = pin!(work);
        poll_fn(|context| {
            if !self.is_cancelled() && event.as_mut().poll(context).is_ready() {
                self.cancel();
            }
            work.as_mut().poll(context)
        })
        .await
    }

    /// Records the outcome. Later outcomes and progress reports are ignored.
    pub fn finish(&self, outcome: Result<Value, String>) {
        self.entry().finish(outcome);
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use serde_json::json;

    use super::*;

    fn registry() -> (Arc<ManualClock>, TaskRegistry) {
        let clock = Arc::new(ManualClock::new(7));
        (clock.clone(), TaskRegistry::new(clock))
    }

    fn is_ready(future: impl Future) -> bool {
        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn progress_is_visible_and_the_first_outcome_is_final() {
        let (clock, registry) = registry();
        let task = registry.start("repair", "shop".into());
        task.set_total(4, "ranges");
        task.advance(1);
        task.advance(2);
        task.set_waiting(Some("10.0.0.2 is down".into()));
        let status = registry.get(task.id()).unwrap();
        assert_eq!((status.completed, status.total), (3, Some(4)));
        assert_eq!(status.waiting.as_deref(), Some("10.0.0.2 is down"));
        assert_eq!(status.into_outcome(), None);
        assert!(!is_ready(registry.finished(task.id())));

        clock.advance(Duration::from_secs(2));
        task.finish(Ok(json!(5)));
        task.finish(Err("late".into()));
        clock.advance(Duration::from_secs(2));
        let status = registry.cancel(task.id()).unwrap();
        assert_eq!((status.state, status.elapsed_millis), (TaskState::Completed, 2000));
        assert_eq!(status.into_outcome(), Some(Ok(json!(5))));
        assert!(is_ready(registry.finished(task.id())));
    }

    #[test]
    fn task_fails_when_its_last_handle_is_dropped() {
        let (_, registry) = registry();
        let task = registry.start("repair", String::new());
        let id = task.id();
        let clone = task.clone();
        drop(task);
        assert_eq!(registry.get(id).unwrap().state, TaskState::Running);
        drop(clone);
        assert_eq!(registry.get(id).unwrap().state, TaskState::Failed);
    }

    #[test]
    fn cancellation_and_shutdown_reach_the_task() {
        let (_, registry) = registry();
        let [first, second] = [(); 2].map(|()| registry.start("repair", String::new()));
        assert_eq!(registry.cancel(first.id()).unwrap().state, TaskState::Cancelling);
        assert!(is_ready(first.cancelled()) && !is_ready(second.cancelled()));
        first.finish(Err("cancelled".into()));
        assert_eq!(first.status().state, TaskState::Cancelled);
        registry.shut_down();
        assert!(second.is_cancelled() && registry.start("backup", String::new()).is_cancelled());
    }

    #[test]
    fn eviction_spares_running_and_recently_finished_tasks_and_other_kinds() {
        let (clock, registry) = registry();
        let backup = registry.start("backup", String::new()).id();
        let long_repair = registry.start("repair", String::new());
        for _ in 0..100 {
            registry.start("repair", String::new()).finish(Ok(Value::Null));
            clock.advance(Duration::from_secs(1));
        }
        long_repair.finish(Ok(Value::Null));
        let _running = registry.start("repair", String::new());
        assert_eq!(registry.list().len(), FINISHED_PER_KIND_MAX + 2);
        assert!(registry.get(backup).is_some() && registry.get(long_repair.id()).is_some());
        assert_eq!(registry.counts()[&("repair", TaskState::Completed)], 101);
    }
}
