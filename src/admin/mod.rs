//! Admin commands. Each sends a request to a running node, over its admin socket or its native
//! protocol port, and prints the response in nodetool's format or as JSON.

mod backup;
mod client;
mod command;
mod nodetool;
mod operations;
mod render;
mod statements;
mod tasks;

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;

use helenus_node::admin::protocol::{Command, Password, StartedTask, TableSelection};
use helenus_node::admin::{NodeInfo, TableStatsReport};
use helenus_node::config::Config;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use client::AdminClient;
pub(super) use command::AdminCommand;
use command::{CompactArgs, NodeArgs, SnapshotArgs, TableStatsArgs};
pub(super) use nodetool::translate_arguments;

/// Sends the command to the node and prints the result.
///
/// # Errors
///
/// Fails if the node is unreachable or returns an error.
#[expect(clippy::too_many_lines, reason = "one match arm per command")]
pub(super) fn run(command: AdminCommand) -> Result<(), String> {
    use AdminCommand as Cli;
    match command {
        Cli::Status { node, keyspace } => node
            .execute_and_print(Command::Status { keyspace }, |out, nodes| {
                render::status(out, nodes, node.print_port)
            }),
        Cli::Ring { node, keyspace } => node
            .execute_and_print(Command::Ring { keyspace }, |out, tokens| {
                render::ring(out, tokens, node.print_port)
            }),
        Cli::Info { node, tokens } => {
            node.execute_and_print(Command::Info, |out, info| render::info(out, info, tokens))
        }
        Cli::Describecluster(node) => {
            node.execute_and_print(Command::DescribeCluster, render::describecluster)
        }
        Cli::Getendpoints { node, keyspace, table, key } => {
            let command = Command::GetEndpoints { keyspace, table, key };
            node.execute_and_print(command, |out, replicas| {
                render::getendpoints(out, replicas, node.print_port)
            })
        }
        Cli::Gossipinfo(node) => node.execute_and_print(Command::GossipInfo, render::gossipinfo),
        Cli::Netstats { node, sizes } => node
            .execute_and_print(Command::NetStats, |out, stats| render::netstats(out, stats, sizes)),
        Cli::Tpstats { node, format: None } => {
            node.execute_and_print(Command::TpStats, render::tpstats)
        }
        Cli::Tpstats { node, format: Some(_) } => {
            node.execute_and_print(Command::TpStats, render::tpstats_json)
        }
        Cli::Proxyhistograms(node) => {
            node.execute_and_print(Command::ProxyHistograms, render::proxyhistograms)
        }
        Cli::Statusbinary(node) => print_running(&node, |info| info.native_transport_active),
        Cli::Statusgossip(node) => print_running(&node, |info| info.gossip_active),
        Cli::Statushandoff(node) => {
            node.execute_and_print(Command::StatusHandoff, render::statushandoff)
        }
        Cli::Enablehandoff(node) => node.execute(Command::EnableHandoff),
        Cli::Disablehandoff(node) => node.execute(Command::DisableHandoff),
        Cli::Getmaxhintwindow(node) => {
            node.execute_and_print(Command::GetMaxHintWindow, render::getmaxhintwindow)
        }
        Cli::Setmaxhintwindow { node, millis } => {
            node.execute(Command::SetMaxHintWindow { millis })
        }
        Cli::Listpendinghints(node) => {
            node.execute_and_print(Command::ListPendingHints, render::listpendinghints)
        }
        Cli::Truncatehints { node, endpoints } if endpoints.is_empty() => {
            node.execute(Command::TruncateHints { target: None })
        }
        Cli::Truncatehints { node, endpoints } => endpoints
            .into_iter()
            .try_for_each(|target| node.execute(Command::TruncateHints { target: Some(target) })),
        Cli::Ready(node) => {
            node.execute_and_print(Command::Ready, |out, text: String| writeln!(out, "{text}"))
        }
        Cli::Tasks { node, action } => tasks::run(&node, action),
        Cli::Repair { node, args } => {
            node.execute_and_print(Command::Repair(args.into()), render::repair)
        }
        Cli::Flush { node, tables } => node.execute(Command::Flush(tables.into())),
        Cli::Compact { node, args } => node.execute(compact_request(args)),
        Cli::Compactionstats { node, sizes } => node
            .execute_and_print(Command::CompactionStats, |out, stats| {
                render::compactionstats(out, stats, sizes)
            }),
        Cli::Stop { node, .. } => node.execute(Command::StopCompaction),
        Cli::Setcompactionthroughput { node, mib_per_second } => {
            let bytes_per_second = u64::from(mib_per_second) << 20;
            node.execute(Command::SetCompactionThroughput { bytes_per_second })
        }
        Cli::Setstreamthroughput { node, limit, mib } => {
            let bytes_per_second = u64::from(limit) * render::stream_rate_unit(mib).0;
            node.execute(Command::SetStreamThroughput { bytes_per_second })
        }
        Cli::Getstreamthroughput { node, mib } => node
            .execute_and_print(Command::GetStreamThroughput, |out, limit| {
                render::getstreamthroughput(out, limit, mib)
            }),
        Cli::Verify { node, tables, .. } => node.execute(Command::Verify(tables.into())),
        Cli::Scrub { node, tables, .. } => {
            node.execute_and_print(Command::Scrub(tables.into()), render::scrub)
        }
        Cli::RebuildIndex { node, keyspace, table, indexes } => {
            node.execute(Command::RebuildIndex { keyspace, table, indexes })
        }
        Cli::Drain(node) => node.execute(Command::Drain),
        Cli::Reloadssl(node) => node.execute(Command::ReloadSsl),
        Cli::Resetpassword { node, role, create } => resetpassword(&node, role, create),
        Cli::Decommission { node, force } => node.execute(Command::Decommission { force }),
        Cli::Removenode { node, target, force } => operations::removenode(&node, target, force),
        Cli::Rebuild { node, source_dc, keyspace } => {
            node.execute(Command::Rebuild { source_data_center: source_dc, keyspace })
        }
        Cli::Cleanup { node, tables, .. } => {
            node.execute_and_print(Command::Cleanup(tables.into()), render::cleanup)
        }
        Cli::Operations { node, action } => operations::run(&node, action),
        Cli::Recovermetadata { node, lost } => {
            node.execute_and_print(Command::RecoverMetadata { lost }, render::recovermetadata)
        }
        Cli::Tablestats { node, args } => tablestats(&node, args),
        Cli::Tablehistograms { node, name } => {
            let names = if name.len() == 2 { vec![name.join(".")] } else { name };
            node.execute_and_print(Command::TableHistograms { names }, render::tablehistograms)
        }
        Cli::Statementstats { node, args } => statements::statementstats(&node, &args),
        Cli::Trace { node, id } => statements::trace(&node, id),
        Cli::Toppartitions { node, args } => statements::toppartitions(&node, args),
        Cli::Gettraceprobability(node) => node
            .execute_and_print(Command::GetTraceProbability, |out, probability: f64| {
                writeln!(out, "Current trace probability: {probability:?}")
            }),
        Cli::Settraceprobability { node, probability } => {
            node.execute(Command::SetTraceProbability { probability })
        }
        Cli::Quarantine { node, files } => {
            node.execute_and_print(Command::Quarantine { files }, render::quarantine)
        }
        Cli::Backup(args) => backup::backup(*args),
        Cli::Restore(args) => backup::restore(args),
        Cli::Snapshot { node, args } => snapshot(&node, args),
        Cli::Listsnapshots { node, .. } => {
            node.execute_and_print(Command::ListSnapshots, render::listsnapshots)
        }
        Cli::Clearsnapshot { keyspaces, .. } if !keyspaces.is_empty() => {
            Err(nodetool::unsupported("clearing part of a snapshot"))
        }
        Cli::Clearsnapshot { node, tag, .. } => {
            let command = Command::ClearSnapshot { tag: tag.clone() };
            node.execute_and_print(command, |out, _: Value| {
                render::clearsnapshot(out, tag.as_deref())
            })
        }
    }
}

fn print_running(node: &NodeArgs, is_running: fn(&NodeInfo) -> bool) -> Result<(), String> {
    node.print(is_running(&node.request(Command::Info)?), |out, is_running| {
        writeln!(out, "{}", if is_running { "running" } else { "not running" })
    })
}

fn compact_request(args: CompactArgs) -> Command {
    let scope = TableSelection::from(args.tables);
    if args.user_defined {
        let files = scope.keyspace.into_iter().chain(scope.tables).collect();
        return Command::CompactFiles { files };
    }
    // nodetool's range includes its start; the request's does not. No key has the minimum token.
    let tokens = args.start_token.or(args.end_token).map(|_| {
        let start = args.start_token.unwrap_or(i64::MIN).saturating_sub(1);
        (start, args.end_token.unwrap_or(i64::MAX))
    });
    Command::Compact { scope, tokens }
}

fn resetpassword(node: &NodeArgs, role: Option<String>, create: bool) -> Result<(), String> {
    if node.host.is_some() {
        return Err("resetpassword does not work with --host; run it on a node's host".to_owned());
    }
    let read_error = |error| format!("cannot read the password: {error}");
    let password = if io::stdin().is_terminal() {
        let password = rpassword::prompt_password("New password: ").map_err(read_error)?;
        if rpassword::prompt_password("Repeat the password: ").map_err(read_error)? != password {
            return Err("the passwords differ".to_owned());
        }
        password
    } else {
        let mut line = Vec::new();
        io::BufRead::read_until(&mut io::stdin().lock(), b'\n', &mut line).map_err(read_error)?;
        let text = helenus_common::text::decode(&line).map_err(io::Error::other);
        text.map_err(read_error)?.trim_end_matches(['\r', '\n']).to_owned()
    };
    let command = Command::ResetPassword { role, create, password: Password(password) };
    node.execute_and_print(command, |out, role: String| {
        writeln!(out, "Role {role} is a superuser and can log in with the new password")
    })
}

fn snapshot(node: &NodeArgs, args: SnapshotArgs) -> Result<(), String> {
    let requested = [args.keyspaces, args.kt_list].concat();
    let names = match (args.table, requested.as_slice()) {
        (None, _) => requested.clone(),
        (Some(table), [keyspace]) => vec![format!("{keyspace}.{table}")],
        (Some(_), _) => return Err("--table requires exactly one keyspace".to_owned()),
    };
    let command = Command::Snapshot { tag: args.tag, names };
    node.execute_and_print(command, |out, tag: String| render::snapshot(out, &requested, &tag))
}

fn tablestats(node: &NodeArgs, args: TableStatsArgs) -> Result<(), String> {
    let (names, ignored) = if args.ignore { (vec![], args.names) } else { (args.names, vec![]) };
    let mut tables: Vec<TableStatsReport> = node.request(Command::TableStats { names })?;
    let full_name = |stats: &TableStatsReport| format!("{}.{}", stats.keyspace, stats.table);
    tables
        .retain(|stats| !ignored.contains(&stats.keyspace) && !ignored.contains(&full_name(stats)));
    if let Some(key) = args.sort {
        // Descending, as in nodetool.
        tables.sort_by(|a, b| {
            key(b).total_cmp(&key(a)).then_with(|| full_name(b).cmp(&full_name(a)))
        });
        tables.truncate(args.top.map_or(usize::MAX, usize::from));
    }
    node.print(tables, |out, tables| match (args.format, args.sort) {
        (Some(_), _) => render::tablestats_json(out, &tables),
        (None, Some(_)) => render::tablestats_sorted(out, &tables, args.sizes),
        (None, None) => render::tablestats(out, &tables, args.sizes),
    })
}

impl NodeArgs {
    fn resolve_data_dir(&self) -> PathBuf {
        let from_environment = || std::env::var_os("HELENUS_DATA_DIR").map(PathBuf::from);
        self.data_dir.clone().or_else(from_environment).unwrap_or(Config::default().data_dir)
    }

    /// Returns the client for the selected node, connecting on first use.
    fn client(&self) -> Result<&AdminClient, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let connection = &self.connection;
        let client = match &self.host {
            Some(host) => {
                AdminClient::connect(connection.endpoint(host)?, &connection.credentials()?)?
            }
            None if connection.is_empty() => AdminClient::local(self.resolve_data_dir())?,
            None => return Err("credentials and TLS options require --host".to_owned()),
        };
        Ok(self.client.get_or_init(|| client))
    }

    fn send(&self, command: Command) -> Result<Value, String> {
        let client = self.client()?;
        client.runtime.block_on(client.send(command))
    }

    /// Decodes `result`. If it refers to a task, follows that task and decodes its result instead.
    fn await_result<T: DeserializeOwned>(&self, result: Value) -> Result<T, String> {
        match StartedTask::from_result(&result) {
            Some(started) => decode(tasks::follow(self, started.task)?),
            None => decode(result),
        }
    }

    /// Runs a command to completion and returns its result.
    fn request<T: DeserializeOwned>(&self, command: Command) -> Result<T, String> {
        self.await_result(self.send(command)?)
    }

    /// Prints `result` with `render`, or as JSON if `--json` is given.
    fn print<T: Serialize>(
        &self,
        result: T,
        render: impl FnOnce(&mut dyn Write, T) -> io::Result<()>,
    ) -> Result<(), String> {
        let mut out = io::stdout().lock();
        match if self.json { render::json(&mut out, &result) } else { render(&mut out, result) } {
            // The reader (for example `head`) closed the pipe.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            write_result => {
                write_result.map_err(|error| format!("failed to write output: {error}"))
            }
        }
    }

    /// Runs a command and prints its result, or with `--detach` the task that it started.
    fn execute_and_print<T: Serialize + DeserializeOwned>(
        &self,
        command: Command,
        render: impl FnOnce(&mut dyn Write, T) -> io::Result<()>,
    ) -> Result<(), String> {
        let result = self.send(command)?;
        match StartedTask::from_result(&result).filter(|_| self.detach) {
            Some(started) => self.print(started, |out, StartedTask { task }| {
                writeln!(out, "Started task {task}\n{}", tasks::instructions(self, task))
            }),
            None => self.print(self.await_result(result)?, render),
        }
    }

    /// Runs a command whose result is printed only with `--json`.
    fn execute(&self, command: Command) -> Result<(), String> {
        self.execute_and_print(command, |_, _: Value| Ok(()))
    }
}

fn decode<T: DeserializeOwned>(result: Value) -> Result<T, String> {
    serde_json::from_value(result).map_err(|error| malformed_response(&error))
}

fn malformed_response(error: &serde_json::Error) -> String {
    format!("malformed response from the node: {error}")
}
