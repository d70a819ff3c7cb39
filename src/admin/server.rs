//! `ready`, `tasks` and `drain`.

use std::io;

use clap::Subcommand;
use helenus_admin::{CancelTask, Drain, ListTasks, Ready};
use helenus_jobs::task::{TaskId, TaskState, TaskStatus};
use serde_json::Value;

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, header_row, write_columns, write_json};
use super::tasks::{details, elapsed, follow};

pub(crate) const TOPIC: Topic =
    Topic { has_command: ServerCommand::has_subcommand, nodetool_commands: &[("drain", &[])] };

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// Check that the node is a cluster member and serving clients; exit with 1 if not
    #[command(after_help = "Intended for readiness probes; equivalent to GET /ready on the HTTP \
        port.\n\nExamples:\n  helenus ready")]
    Ready(NodeArgs),
    /// List, follow or cancel long-running operations
    #[command(
        after_help = "Long-running commands run as tasks on the node, and continue if the command is \
        interrupted. A restart ends all tasks and resets their ids.\n\nExamples:\n  helenus \
        tasks\n  helenus tasks wait 3\n  helenus tasks cancel 3",
        mut_args = |argument| argument.global(true)
    )]
    Tasks {
        #[command(flatten)]
        node: NodeArgs,
        #[command(subcommand)]
        action: Option<TaskAction>,
    },
    /// Stop serving requests and flush all tables, for example before an upgrade
    #[command(
        after_help = "The process keeps running. Until it is restarted, it rejects every request with an \
        error that makes drivers retry on another node.\n\nExamples:\n  helenus drain && \
        systemctl restart helenus"
    )]
    Drain(NodeArgs),
}

impl ServerCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Ready(node) => {
                node.execute_and_print(Ready, |out, text: String| writeln!(out, "{text}"))
            }
            Self::Tasks { node, action } => tasks(&node, action),
            Self::Drain(node) => node.execute(Drain),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum TaskAction {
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

fn tasks(node: &NodeArgs, action: Option<TaskAction>) -> Result<(), String> {
    match action {
        None => node.execute_and_print(ListTasks, write_tasks),
        Some(TaskAction::Wait { id }) => {
            node.print(follow(node, TaskId(id))?, |out, result| match result {
                Value::Null => Ok(()),
                result => write_json(out, &result),
            })
        }
        Some(TaskAction::Cancel { id }) => {
            node.execute_and_print(CancelTask { id: TaskId(id) }, write_cancelled_task)
        }
    }
}

fn write_tasks(out: Out<'_>, tasks: Vec<TaskStatus>) -> io::Result<()> {
    if tasks.is_empty() {
        return writeln!(out, "There are no tasks");
    }
    let mut rows = vec![header_row(["ID", "Kind", "Description", "State", "Elapsed", "Progress"])];
    for task in &tasks {
        rows.push(vec![
            task.id.to_string(),
            task.kind.clone(),
            task.description.clone(),
            task.state.to_string(),
            elapsed(task),
            details(task).join(", "),
        ]);
    }
    write_columns(out, &rows)
}

fn write_cancelled_task(out: Out<'_>, task: TaskStatus) -> io::Result<()> {
    let TaskStatus { id, kind, state, .. } = task;
    match state {
        TaskState::Completed | TaskState::Failed => {
            writeln!(out, "Task {id} ({kind}) has already {state}")
        }
        _ => writeln!(out, "Requested cancellation of task {id} ({kind})"),
    }
}
