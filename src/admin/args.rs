//! The arguments that admin commands share, and how a command is sent and its output printed.

use std::cell::OnceCell;
use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use helenus_admin::protocol::{Request, StartedTask};
use helenus_admin::{Command, TableSelection};
use helenus_node::config::Config;
use helenus_terminal::{ConnectionArgs, Host};
use serde::Serialize;
use serde_json::Value;

use super::client::{AdminClient, decode};
use super::layout::write_json;
use super::tasks::{follow, instructions};
use crate::options::check_path;

/// Options shared by all admin commands: the target node and the output format.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Data directory of the node [default: HELENUS_DATA_DIR, or ./helenus-data]
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Send the command to the node's native protocol port instead of its admin socket
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with = "data_dir")]
    pub(super) host: Option<Host>,
    /// Print the node's full response as JSON
    #[arg(long)]
    pub(super) json: bool,
    /// Show node addresses with their ports (also -pp)
    #[arg(long)]
    pub(super) print_port: bool,
    /// If the command starts a task, print its id instead of waiting for it
    #[arg(long)]
    pub(super) detach: bool,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
    #[arg(skip)]
    client: OnceCell<AdminClient>,
}

#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// Keyspace [default: all]
    pub(super) keyspace: Option<String>,
    /// Tables in the keyspace [default: all]
    pub(super) tables: Vec<String>,
}

impl From<TableArgs> for TableSelection {
    fn from(TableArgs { keyspace, tables }: TableArgs) -> Self {
        TableSelection { keyspace, tables }
    }
}

impl NodeArgs {
    fn resolve_data_dir(&self) -> Result<PathBuf, String> {
        let from_environment = || std::env::var_os("HELENUS_DATA_DIR").map(PathBuf::from);
        let Some(dir) = self.data_dir.clone().or_else(from_environment) else {
            return Ok(Config::default().data_dir);
        };
        check_path("--data-dir or HELENUS_DATA_DIR", &dir).map_err(|error| error.to_string())?;
        Ok(dir)
    }

    /// Returns the client for the selected node, connecting on first use.
    pub(super) fn client(&self) -> Result<&AdminClient, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let connection = &self.connection;
        let client = match &self.host {
            Some(host) => {
                let endpoint = connection.endpoint(host).map_err(|error| error.to_string())?;
                let credentials = connection.credentials().map_err(|error| error.to_string())?;
                AdminClient::connect(endpoint, &credentials)?
            }
            None if connection.is_empty() => AdminClient::local(self.resolve_data_dir()?)?,
            None => return Err("credentials and TLS options require --host".to_owned()),
        };
        Ok(self.client.get_or_init(|| client))
    }

    fn send(&self, request: Request) -> Result<Value, String> {
        let client = self.client()?;
        client.runtime.block_on(client.send(request))
    }

    /// Returns `result` or, if it refers to a task, follows that task and returns its result.
    fn await_result(&self, result: Value) -> Result<Value, String> {
        match StartedTask::from_result(&result) {
            Some(started) => follow(self, started.task),
            None => Ok(result),
        }
    }

    /// Runs a command to completion and returns its output.
    pub(super) fn request<C: Command>(&self, command: C) -> Result<C::Output, String> {
        decode(self.await_result(self.send(command.into())?)?)
    }

    /// Prints `result` with `render`, or as JSON if `--json` is given.
    pub(super) fn print<T: Serialize>(
        &self,
        result: T,
        render: impl FnOnce(&mut dyn Write, T) -> io::Result<()>,
    ) -> Result<(), String> {
        let mut out = io::stdout().lock();
        match if self.json { write_json(&mut out, &result) } else { render(&mut out, result) } {
            // The reader (for example `head`) closed the pipe.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            write_result => {
                write_result.map_err(|error| format!("failed to write output: {error}"))
            }
        }
    }

    /// Runs a request to completion. With `--detach`, prints any task that it starts and returns
    /// `None`.
    fn complete_or_detach(&self, request: Request) -> Result<Option<Value>, String> {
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

    /// Runs a command and prints its output, or with `--detach` the task that it started.
    pub(super) fn execute_and_print<C: Command>(
        &self,
        command: C,
        render: impl FnOnce(&mut dyn Write, C::Output) -> io::Result<()>,
    ) -> Result<(), String> {
        match self.complete_or_detach(command.into())? {
            Some(output) => self.print(decode(output)?, render),
            None => Ok(()),
        }
    }

    /// Runs a command whose result is printed only with `--json`.
    pub(super) fn execute(&self, command: impl Command) -> Result<(), String> {
        self.execute_and_print(command, |_, _| Ok(()))
    }
}
