//! Admin commands that run as tasks, and the commands that observe them.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use helenus_common::task::{Task, TaskId, TaskStatus};
use serde_json::Value;

use super::AdminService;
use super::error::{AdminError, Result};
use super::protocol::StartedTask;

/// Each task that a command starts occupies a thread.
const RUNNING_TASKS_MAX: usize = 64;
/// Bounds the time for which a client that has disconnected occupies a command slot.
const WAIT_MAX: Duration = Duration::from_secs(10);

impl AdminService {
    /// Runs a command as a task on its own thread, which may block, and returns a [`StartedTask`].
    ///
    /// The future should fail soon after its task is cancelled. It is dropped if the node closes.
    pub(crate) fn spawn_task<F>(
        &self,
        kind: &'static str,
        description: String,
        run: impl FnOnce(Task) -> F,
    ) -> Result<Value>
    where
        F: Future<Output = Result<Value>> + Send + 'static,
    {
        let tasks = self.task_registry.list();
        if tasks.iter().filter(|task| !task.state.is_finished()).count() >= RUNNING_TASKS_MAX {
            return Err(AdminError::TooManyTasks(RUNNING_TASKS_MAX));
        }
        let task = self.task_registry.start(kind, description.clone());
        let id = task.id();
        tracing::info!(task = %id, kind, description, "task started");
        let work = run(task.clone());
        let tracker = self.tracker.clone();
        self.tracker.spawn_worker("helenus-task", async move {
            let mut work = pin!(work);
            let mut stopped = pin!(tracker.stopped());
            let outcome = poll_fn(|context| match work.as_mut().poll(context) {
                Poll::Pending => stopped.as_mut().poll(context).map(|()| Err(AdminError::Stopping)),
                ready => ready,
            });
            let outcome = outcome.await.map_err(|error| error.to_string());
            match &outcome {
                Ok(_) => tracing::info!(task = %id, kind, "task completed"),
                Err(_) if task.is_cancelled() => tracing::info!(task = %id, kind, "task cancelled"),
                Err(error) => tracing::warn!(task = %id, kind, error, "task failed"),
            }
            task.finish(outcome);
        });
        Ok(serde_json::to_value(StartedTask { task: id })?)
    }

    /// Returns the status of a task once it has finished or `timeout` has elapsed.
    pub(super) async fn wait_for_task(&self, id: TaskId, timeout: Duration) -> Result<TaskStatus> {
        let finished = self.task_registry.finished(id);
        self.tracker.runtime().timeout(timeout.min(WAIT_MAX), finished).await;
        self.task_registry.get(id).ok_or(AdminError::UnknownTask(id))
    }
}
