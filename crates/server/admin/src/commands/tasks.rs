//! Admin commands that run as tasks, and the commands that observe them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use helenus_jobs::task::{Task, TaskId, TaskState, TaskStatus};
use helenus_node::managed::ManagedServices;
use helenus_request::error::Error;
use helenus_schema::Table;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::{Access, RemoteClient};
use crate::cli::args::{NodeArgs, follow};
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out, write_json};
use crate::cli::progress::{details, elapsed};
use crate::command::{Command, EncodedOutput, Filter, Reply, Scope};
use crate::error::{AdminError, Result};
use crate::protocol::{WAIT_TASK, WaitTask};
use crate::redaction::without_secrets;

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
    let tasks = node.store.task_registry.list();
    if tasks.iter().filter(|task| !task.state.is_finished()).count() >= RUNNING_TASKS_MAX {
        return Err(AdminError::TooManyTasks(RUNNING_TASKS_MAX));
    }
    let task = node.store.task_registry.start(kind, description.clone());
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

/// List, follow or cancel long-running operations
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Long-running commands run as tasks on the node, and continue if the command is \
    interrupted. A restart ends all tasks and resets their ids.\n\nExamples:\n  helenus \
    tasks\n  helenus tasks wait 3\n  helenus tasks cancel 3",
    mut_args = |argument| argument.global(true)
)]
pub struct ListTasks {
    #[command(subcommand)]
    #[serde(skip)]
    action: Option<TaskAction>,
}

impl Command for ListTasks {
    const NAME: &str = "listtasks";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|_, _, tasks| {
        for task in tasks.iter_mut().filter(|task| is_backup_task(&task.kind)) {
            let texts = [&mut task.activity, &mut task.waiting, &mut task.error];
            for text in texts.into_iter().flatten().chain([&mut task.description]) {
                *text = without_secrets(text);
            }
        }
        Ok(())
    });
    type Output = Vec<TaskStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut tasks = node.store.task_registry.list();
        tasks.retain(|task| !(is_step(&task.kind) && task.state.is_finished()));
        Ok(Reply::Done(tasks))
    }

    fn print(&self, out: Out<'_>, mut tasks: Self::Output) -> io::Result<()> {
        if tasks.is_empty() {
            return writeln!(out, "There are no tasks");
        }
        // The running tasks come last, where a terminal shows them however many have finished.
        tasks.sort_by_key(|task| !task.state.is_finished());
        let mut columns = Columns::new(&tasks);
        columns.add("ID", &|task| task.id.to_string());
        columns.add("Kind", &|task| task.kind.clone());
        columns.add("Description", &|task| task.description.clone());
        columns.add("State", &|task| task.state.to_string());
        columns.add("Elapsed", &elapsed);
        columns.add("Progress", &|task| details(task).join(", "));
        columns.write(out)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        match self.action {
            None => node.execute(self),
            Some(TaskAction::Wait { id }) => {
                node.print(follow(node, TaskId(id))?, |out, result| match result {
                    Value::Null => Ok(()),
                    result => write_json(out, &result),
                })
            }
            Some(TaskAction::Cancel { id }) => node.execute(CancelTask { id: TaskId(id) }),
        }
    }
}

impl Command for WaitTask {
    const NAME: &str = WAIT_TASK;
    const ACCESS: Access = Access::Read;
    const SCOPE: Scope<Self> = Scope::Direct;
    const IS_POLLED: bool = true;
    type Output = TaskStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let timeout = Duration::from_millis(self.timeout_millis).min(WAIT_MAX);
        let registry = &node.store.task_registry;
        node.supervisor.runtime().timeout(timeout, registry.finished(self.id)).await;
        Ok(Reply::Done(registry.get(self.id).ok_or(AdminError::UnknownTask(self.id))?))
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
        let registry = &node.store.task_registry;
        if let Some(remedy) = registry.cancellation_remedy(self.id) {
            return Err(AdminError::CancellationRefused(self.id, remedy));
        }
        Ok(Reply::Done(registry.cancel(self.id).ok_or(AdminError::UnknownTask(self.id))?))
    }

    fn authorize(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        client.require(Self::ACCESS)?;
        authorize_task(node, client, self.id)
    }

    fn print(&self, out: Out<'_>, task: Self::Output) -> io::Result<()> {
        let TaskStatus { id, kind, state, .. } = task;
        match state {
            TaskState::Completed | TaskState::Failed => {
                writeln!(out, "Task {id} ({kind}) has already {state}")
            }
            _ => writeln!(out, "Requested cancellation of task {id} ({kind})"),
        }
    }
}

/// Returns whether a task is one node's part of a backup or restore, whose task reports its outcome.
pub(super) fn is_step(kind: &str) -> bool {
    matches!(kind, "backup step" | "restore step")
}

/// Returns whether only a superuser may cancel a task of this kind, or get its result. Others see
/// its texts [`without_secrets`].
pub(super) fn is_backup_task(kind: &str) -> bool {
    ["backup", "restore", "undrop", "import"].iter().any(|prefix| kind.starts_with(prefix))
}

fn authorize_task(
    node: &ManagedServices,
    client: &RemoteClient<'_>,
    id: TaskId,
) -> Result<(), Error> {
    // An unknown task is rejected here, because a backup could take its id after the check.
    let Some(task) = node.store.task_registry.get(id) else {
        return Err(Error::invalid(AdminError::UnknownTask(id).to_string()));
    };
    if is_backup_task(&task.kind) {
        client.require(Access::Superuser)?;
    }
    Ok(())
}

#[derive(Debug, clap::Subcommand)]
enum TaskAction {
    /// Follow a task until it finishes and print its result; exit with 1 unless it completes
    Wait {
        /// Task id, as shown by `helenus tasks`
        id: u64,
    },
    /// Request cancellation of a task
    Cancel {
        /// Task id, as shown by `helenus tasks`
        id: u64,
    },
}
