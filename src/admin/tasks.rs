//! `helenus tasks`, and the progress display of every command that runs as a task.

use std::future::poll_fn;
use std::io::{self, IsTerminal};
use std::pin::pin;
use std::task::Poll;

use clap::Subcommand;
use helenus_common::task::{TaskId, TaskState, TaskStatus};
use helenus_node::admin::protocol::Command;
use helenus_platform::runtime::Interrupts;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use super::client::AdminClient;
use super::command::NodeArgs;
use super::{decode, render};

const BAR_REFRESH_MILLIS: u64 = 200;
/// Without a terminal, the interval at which a new reason for waiting is reported.
const LINE_REFRESH_MILLIS: u64 = 1000;
/// Without a terminal, the interval between progress lines.
const LINE_INTERVAL_MILLIS: u64 = 10_000;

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

pub(super) fn run(node: &NodeArgs, action: Option<TaskAction>) -> Result<(), String> {
    match action {
        None => node.execute_and_print(Command::ListTasks, render::tasks),
        Some(TaskAction::Wait { id }) => {
            node.print(follow(node, TaskId(id))?, |out, result| match result {
                Value::Null => Ok(()),
                result => render::json(out, &result),
            })
        }
        Some(TaskAction::Cancel { id }) => {
            node.execute_and_print(Command::CancelTask { id: TaskId(id) }, render::cancelled_task)
        }
    }
}

/// Shows the progress of a task on standard error until it finishes, and returns its outcome.
pub(super) fn follow(node: &NodeArgs, id: TaskId) -> Result<Value, String> {
    let client = node.client()?;
    client.runtime.block_on(async {
        let mut interrupts =
            Interrupts::new().map_err(|error| format!("cannot handle Ctrl-C: {error}"))?;
        let mut outcome = pin!(await_outcome(client, id));
        poll_fn(|context| match outcome.as_mut().poll(context) {
            Poll::Pending => interrupts.poll_next(context).map(|()| {
                Err(format!("interrupted; task {id} is still running\n{}", instructions(node, id)))
            }),
            ready => ready,
        })
        .await
    })
}

/// Returns the commands that follow and cancel a task.
pub(super) fn instructions(node: &NodeArgs, id: TaskId) -> String {
    let option = match (&node.host, &node.data_dir) {
        (Some(host), _) => format!(" --host {host}{}", node.connection.to_arguments()),
        (None, Some(dir)) => format!(" --data-dir {}", dir.display()),
        (None, None) => String::new(),
    };
    format!(
        "Follow it with: helenus tasks wait {id}{option}\n\
         Cancel it with: helenus tasks cancel {id}{option}"
    )
}

async fn await_outcome(client: &AdminClient, id: TaskId) -> Result<Value, String> {
    let mut display = ProgressDisplay::new();
    loop {
        let command = Command::WaitTask { id, timeout_millis: display.refresh_millis() };
        let status: TaskStatus = decode(client.send(command).await?)?;
        let state = status.state;
        if !state.is_finished() {
            display.update(&status);
        }
        match status.into_outcome() {
            Some(Err(error)) if state == TaskState::Cancelled => {
                return Err(format!("task {id} was cancelled: {error}"));
            }
            Some(outcome) => return outcome,
            None => {}
        }
    }
}

/// Shows nothing for a task that finishes before the first update. The bar is cleared on drop.
enum ProgressDisplay {
    Bar(ProgressBar),
    Lines { next_line_millis: u64, waiting: Option<String> },
}

impl ProgressDisplay {
    fn new() -> ProgressDisplay {
        let bar = ProgressBar::no_length();
        if io::stderr().is_terminal() && !bar.is_hidden() {
            ProgressDisplay::Bar(bar)
        } else {
            ProgressDisplay::Lines { next_line_millis: 0, waiting: None }
        }
    }

    fn refresh_millis(&self) -> u64 {
        match self {
            ProgressDisplay::Bar(_) => BAR_REFRESH_MILLIS,
            ProgressDisplay::Lines { .. } => LINE_REFRESH_MILLIS,
        }
    }

    fn update(&mut self, status: &TaskStatus) {
        let line = render::task_progress(status);
        match self {
            ProgressDisplay::Bar(bar) => {
                let template = match status.total {
                    Some(_) => "{spinner} {bar:20} {percent:>3}%  {msg}",
                    None => "{spinner} {msg}",
                };
                if let Ok(style) = ProgressStyle::with_template(template) {
                    bar.set_style(style.progress_chars("=> "));
                }
                bar.update(|state| {
                    state.set_len(status.total.unwrap_or_default());
                    state.set_pos(status.completed);
                });
                bar.set_message(line);
            }
            ProgressDisplay::Lines { next_line_millis, waiting } => {
                if status.elapsed_millis >= *next_line_millis || status.waiting != *waiting {
                    eprintln!("{line}");
                    *next_line_millis = status.elapsed_millis + LINE_INTERVAL_MILLIS;
                    waiting.clone_from(&status.waiting);
                }
            }
        }
    }
}
