//! Admin commands that run as tasks, and the commands that observe them.

use std::sync::Arc;
use std::time::Duration;

use helenus_jobs::task::{Task, TaskId, TaskStatus};
use helenus_node::managed::ManagedServices;
use helenus_request::error::Error;
use helenus_schema::Table;
use serde::{Deserialize, Serialize};

use crate::access::{Access, RemoteClient};
use crate::command::{Command, EncodedOutput, Filter, Registration, Reply, Scope, register};
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] =
    &[register::<ListTasks>(), register::<WaitTask>(), register::<CancelTask>()];

/// Each task that a command starts occupies a thread.
const RUNNING_TASKS_MAX: usize = 64;
/// Bounds the time for which a client that has disconnected occupies a command slot.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Runs a command as a task on its own thread, which may block.
///
/// The future should fail soon after its task is cancelled. It is dropped if the node closes.
pub(crate) fn spawn_task<T, F>(
    node: &Arc<ManagedServices>,
    kind: &'static str,
    description: String,
    run: impl FnOnce(Arc<ManagedServices>, Task) -> F,
) -> Result<Reply<T>>
where
    T: Serialize,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let task = register_task(node, kind, description)?;
    let id = task.id();
    let work = run(node.clone(), task.clone());
    run_task(node, kind, task, Box::pin(async { Ok(serde_json::to_value(work.await?)?) }));
    Ok(Reply::Started(id))
}

fn register_task(node: &ManagedServices, kind: &'static str, description: String) -> Result<Task> {
    let tasks = node.task_registry.list();
    if tasks.iter().filter(|task| !task.state.is_finished()).count() >= RUNNING_TASKS_MAX {
        return Err(AdminError::TooManyTasks(RUNNING_TASKS_MAX));
    }
    let task = node.task_registry.start(kind, description.clone());
    let id = task.id();
    tracing::info!(task = %id, kind, description, "task started");
    Ok(task)
}

fn run_task(node: &ManagedServices, kind: &'static str, task: Task, work: EncodedOutput<'static>) {
    let id = task.id();
    let supervisor = node.supervisor.clone();
    node.supervisor.spawn_worker("helenus-task", async move {
        let outcome = supervisor.unless_stopped(work).await.unwrap_or(Err(AdminError::Stopping));
        let outcome = outcome.map_err(|error| error.to_string());
        match &outcome {
            Ok(_) => tracing::info!(task = %id, kind, "task completed"),
            Err(_) if task.is_cancelled() => tracing::info!(task = %id, kind, "task cancelled"),
            Err(error) => tracing::warn!(task = %id, kind, error, "task failed"),
        }
        task.finish(outcome);
    });
}

/// Reports `table` as the current activity of `task`. Fails if the task is cancelled.
pub(crate) fn begin_table(task: &Task, table: &Table) -> Result<()> {
    task.set_activity(format!("{}.{}", table.keyspace, table.name));
    if task.is_cancelled() { Err(AdminError::TablesSkipped) } else { Ok(()) }
}

/// Returns the status of each running or recent task.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTasks;

impl Command for ListTasks {
    const NAME: &str = "listtasks";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|_, _, tasks| {
        tasks.retain(|task| !is_backup_task(&task.kind));
        Ok(())
    });
    type Output = Vec<TaskStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.task_registry.list()))
    }
}

/// Returns a task's status as soon as it has finished, or after a timeout.
#[derive(Debug, Serialize, Deserialize)]
pub struct WaitTask {
    /// The task.
    pub id: TaskId,
    /// The maximum time to wait. The node waits for at most ten seconds.
    pub timeout_millis: u64,
}

impl Command for WaitTask {
    const NAME: &str = "waittask";
    const ACCESS: Access = Access::Read;
    const SCOPE: Scope<Self> = Scope::Direct;
    const IS_POLLED: bool = true;
    type Output = TaskStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let timeout = Duration::from_millis(self.timeout_millis).min(WAIT_MAX);
        node.supervisor.runtime().timeout(timeout, node.task_registry.finished(self.id)).await;
        Ok(Reply::Done(node.task_registry.get(self.id).ok_or(AdminError::UnknownTask(self.id))?))
    }

    fn authorize(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        client.require(Self::ACCESS)?;
        authorize_task(node, client, self.id)
    }
}

/// Requests cancellation of a task and returns its status.
#[derive(Debug, Serialize, Deserialize)]
pub struct CancelTask {
    /// The task.
    pub id: TaskId,
}

impl Command for CancelTask {
    const NAME: &str = "canceltask";
    const ACCESS: Access = Access::Execute;
    type Output = TaskStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.task_registry.cancel(self.id).ok_or(AdminError::UnknownTask(self.id))?))
    }

    fn authorize(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        client.require(Self::ACCESS)?;
        authorize_task(node, client, self.id)
    }
}

/// Returns whether only a superuser may see or cancel a task of this kind.
fn is_backup_task(kind: &str) -> bool {
    ["backup", "restore", "undrop", "import"].iter().any(|prefix| kind.starts_with(prefix))
}

fn authorize_task(
    node: &ManagedServices,
    client: &RemoteClient<'_>,
    id: TaskId,
) -> Result<(), Error> {
    // An unknown task is rejected here, because a backup could take its id after the check.
    let Some(task) = node.task_registry.get(id) else {
        return Err(Error::invalid(AdminError::UnknownTask(id).to_string()));
    };
    if is_backup_task(&task.kind) {
        client.require(Access::Superuser)?;
    }
    Ok(())
}
