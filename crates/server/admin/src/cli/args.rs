//! The arguments that admin commands share, and how a command is sent and its output printed.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::pin;
use std::task::Poll;

use clap::Args;
use helenus_client::terminal::{ConnectionArgs, DEFAULT_PORT, Host};
use helenus_config::format::PATH;
use helenus_jobs::task::TaskId;
use helenus_node::config::Config;
use helenus_platform::runtime::Interrupts;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::client::AdminClient;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Out, address_formatter, write_json};
use crate::cli::progress::await_outcome;
use crate::protocol::{ALL_NODES, NodeResult, Request, StartedTask};

const DATA_DIR_VARIABLE: &str = "HELENUS_DATA_DIR";

/// Options shared by all admin commands: the target node and the output format.
#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Data directory of the node [default: HELENUS_DATA_DIR, or ./helenus-data]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Send the command to the node's native protocol port instead of its admin socket
    /// [default without a data directory: 127.0.0.1:9042]
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with = "data_dir")]
    pub(crate) host: Option<Host>,
    /// Print the node's full response as JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Show node addresses with their ports (also -pp)
    #[arg(long)]
    pub(crate) print_port: bool,
    /// If the command starts a task, print its id instead of waiting for it
    #[arg(long)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    /// `--all-nodes`, which only the commands that change a setting declare.
    #[arg(skip)]
    pub(crate) all_nodes: bool,
    #[arg(skip)]
    client: OnceCell<AdminClient>,
}

impl NodeArgs {
    pub(crate) fn resolve_data_dir(&self) -> CliResult<PathBuf> {
        let from_environment = || std::env::var_os(DATA_DIR_VARIABLE).map(PathBuf::from);
        let Some(dir) = self.data_dir.clone().or_else(from_environment) else {
            return Ok(Config::default().data_dir);
        };
        // Later errors would show the credentials in a URL.
        if (PATH.parse)(&dir.to_string_lossy()).is_none() {
            return Err(CliError::DataDirIsNotPath);
        }
        Ok(dir)
    }

    /// Returns whether nothing selects a node, so that the command goes where the shell would.
    pub(crate) fn uses_local_port(&self) -> bool {
        self.host.is_none()
            && self.data_dir.is_none()
            && std::env::var_os(DATA_DIR_VARIABLE).is_none()
            && !Config::default().data_dir.exists()
    }

    fn connect(&self, host: &Host) -> CliResult<AdminClient> {
        let endpoint = self.connection.endpoint(host)?;
        let credentials = self.connection.credentials()?;
        AdminClient::connect(endpoint, &credentials)
    }

    /// Returns the client for the selected node, connecting on first use.
    pub(crate) fn client(&self) -> CliResult<&AdminClient> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = match &self.host {
            Some(host) => self.connect(host)?,
            None if self.uses_local_port() => {
                let host = Host { name: Ipv4Addr::LOCALHOST.to_string(), port: DEFAULT_PORT };
                self.connect(&host).map_err(|error| CliError::LocalPort(Box::new(error)))?
            }
            None if self.connection.is_empty() => AdminClient::local(self.resolve_data_dir()?)?,
            None => {
                let message = "credentials and TLS options require --host if there is a data \
                               directory, whose admin socket needs neither";
                return Err(CliError::usage(message));
            }
        };
        Ok(self.client.get_or_init(|| client))
    }

    fn send(&self, request: Request) -> CliResult<Value> {
        let client = self.client()?;
        client.runtime.block_on(client.send(request))
    }

    /// Returns `result` or, if it refers to a task, follows that task and returns its result.
    fn await_result(&self, result: Value) -> CliResult<Value> {
        match StartedTask::from_result(&result) {
            Some(started) => follow(self, started.task),
            None => Ok(result),
        }
    }

    /// Runs a request to completion and returns its output.
    pub(crate) fn complete(&self, request: Request) -> CliResult<Value> {
        self.await_result(self.send(request)?)
    }

    /// Prints `result` with `render`, or as JSON if `--json` is given.
    pub(crate) fn print<T: Serialize>(
        &self,
        result: T,
        render: impl FnOnce(&mut dyn Write, T) -> io::Result<()>,
    ) -> CliResult {
        let mut out = helenus_client::terminal::stdout();
        check_output(if self.json {
            write_json(&mut out, &result)
        } else {
            render(&mut out, result)
        })
    }

    /// Runs a request to completion. With `--detach`, prints any task that it starts and returns
    /// `None`.
    pub(crate) fn complete_or_detach(&self, request: Request) -> CliResult<Option<Value>> {
        let result = self.send(request)?;
        if self.detach
            && let Some(started) = StartedTask::from_result(&result)
        {
            self.print(started, |out, StartedTask { task }| {
                writeln!(out, "Started task {task}\n{}", instructions(self, task))
            })?;
            return Ok(None);
        }
        self.await_result(result).map(Some)
    }

    /// Runs a request on every member and prints each result. Fails unless all have succeeded.
    pub(crate) fn execute_on_all_nodes(
        &self,
        inner: Request,
        render: &dyn Fn(Out<'_>, Value) -> io::Result<()>,
    ) -> CliResult {
        let request = Request::new(ALL_NODES, Ok(json!({"inner": inner})));
        let members: Vec<NodeResult> = serde_json::from_value(self.complete(request)?)?;
        let addresses = members.iter().map(|member| (member.address.as_str(), member.port));
        let format_address = address_formatter(addresses, self.print_port);
        let name = |member: &NodeResult| format_address(&member.address, member.port);
        self.print(&members, |out, members| {
            for member in members {
                let mut text = Vec::<u8>::new();
                match &member.error {
                    Some(error) => write!(text, "Failed: {error}")?,
                    None => render(&mut text, member.result.clone().unwrap_or_default())?,
                }
                if text.is_empty() {
                    write!(text, "Done")?;
                }
                for line in String::from_utf8_lossy(&text).lines() {
                    writeln!(out, "{}: {line}", name(member))?;
                }
            }
            Ok(())
        })?;
        let failed: Vec<String> =
            members.iter().filter(|member| member.error.is_some()).map(name).collect();
        if failed.is_empty() {
            return Ok(());
        }
        Err(CliError::NotConfirmed(failed))
    }
}

fn check_output(result: io::Result<()>) -> CliResult {
    match result {
        // The reader (for example `head`) closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result.map_err(CliError::Output),
    }
}

/// Returns a value parser that accepts only `supported`, ignoring case.
pub(crate) fn only_value(supported: &'static str) -> impl Fn(&str) -> CliResult<String> + Clone {
    move |value| {
        if value.eq_ignore_ascii_case(supported) {
            Ok(supported.to_owned())
        } else {
            Err(CliError::Replaced(value.to_owned(), supported))
        }
    }
}

/// Shows the progress of a task on standard error until it finishes, and returns its outcome.
pub(crate) fn follow(node: &NodeArgs, id: TaskId) -> CliResult<Value> {
    let client = node.client()?;
    client.runtime.block_on(async {
        let mut interrupts = Interrupts::new().map_err(CliError::Signal)?;
        let mut outcome = pin!(await_outcome(client, id));
        poll_fn(|context| match outcome.as_mut().poll(context) {
            Poll::Pending => interrupts
                .poll_next(context)
                .map(|()| Err(CliError::Interrupted { id, instructions: instructions(node, id) })),
            ready => ready,
        })
        .await
    })
}

/// Returns the commands that follow and cancel a task.
fn instructions(node: &NodeArgs, id: TaskId) -> String {
    let option = match (&node.host, &node.data_dir) {
        (Some(host), _) => format!(" --host {host}{}", node.connection.to_arguments()),
        (None, Some(dir)) => format!(" --data-dir {}", dir.display()),
        (None, None) => node.connection.to_arguments(),
    };
    format!(
        "Follow it with: helenus tasks wait {id}{option}\n\
         Cancel it with: helenus tasks cancel {id}{option}"
    )
}
