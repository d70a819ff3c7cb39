//! Admin commands. Each sends a request to a running node over the admin socket in its data
//! directory and prints the response in nodetool's format or as JSON.

mod render;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use helenus_platform::net::{connect_unix, write_all};
use helenus_platform::runtime::TokioRuntime;
use serde_json::Value;

use helenus_common::config::{Config, parse_size};
use helenus_node::admin::protocol::{
    Command, RESPONSE_BYTES_MAX, Request, Response, TableSelection, VERSION, socket_path,
};
use helenus_node::admin::read_line;

/// Commands that operate on a running node.
#[derive(Debug, Subcommand)]
pub(super) enum AdminCommand {
    /// Show the status, load and token count of each node in the cluster
    #[command(
        after_help = "Owns is the share of a keyspace's data that a node replicates. It is shown if a \
        keyspace is given or all keyspaces have the same replication \
        settings.\n\nExamples:\n  helenus status\n  helenus status shop\n  helenus status \
        --json | jq '.[].status'"
    )]
    Status {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace for which to compute effective ownership
        keyspace: Option<String>,
    },
    /// Show the token ring
    #[command(
        after_help = "Owns has the same meaning as in `helenus status`.\n\nExamples:\n  helenus ring\n  \
            helenus ring shop"
    )]
    Ring {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace for which to compute effective ownership
        keyspace: Option<String>,
    },
    /// Show node information (uptime, load, memory usage, ...)
    #[command(after_help = "Examples:\n  helenus info\n  helenus info --tokens")]
    Info {
        #[command(flatten)]
        node: NodeArgs,
        /// List all tokens
        #[arg(short = 'T', long)]
        tokens: bool,
    },
    /// Show the cluster name, schema versions, members and metadata log roles
    #[command(after_help = "Examples:\n  helenus describecluster")]
    Describecluster(NodeArgs),
    /// Show the replicas that own a partition key
    #[command(
        after_help = "Write the key as in cqlsh, without quotes. Separate the components of a composite \
        key with colons, and escape a literal colon as \\:.\n\nExamples:\n  helenus \
        getendpoints shop orders 42\n  helenus getendpoints shop visits berlin:2024-01-31"
    )]
    Getendpoints {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace name
        keyspace: String,
        /// Table name
        table: String,
        /// Partition key
        #[arg(allow_hyphen_values = true)]
        key: String,
    },
    /// Show the gossip state of every node
    #[command(
        after_help = "Phi is the failure detector's suspicion level; a node is marked down when it \
            reaches 4.\n\nExamples:\n  helenus gossipinfo"
    )]
    Gossipinfo(NodeArgs),
    /// Show internode connections and streaming progress
    #[command(after_help = "Examples:\n  helenus netstats")]
    Netstats(NodeArgs),
    /// Show active and pending tasks per thread pool
    #[command(after_help = "Examples:\n  helenus tpstats")]
    Tpstats(NodeArgs),
    /// Show latency histograms of coordinated client requests
    #[command(
        after_help = "Latency is measured from reading a request until its response can be sent, over \
            the last few minutes. Counts are totals since startup.\n\nExamples:\n  helenus \
            proxyhistograms"
    )]
    Proxyhistograms(NodeArgs),
    /// Show whether hinted handoff is enabled
    Statushandoff(NodeArgs),
    /// Resume storing hints for unavailable nodes
    Enablehandoff(NodeArgs),
    /// Stop storing new hints until restart; existing hints are still delivered
    Disablehandoff(NodeArgs),
    /// List the pending hints stored on this node
    Listpendinghints(NodeArgs),
    /// Delete all hints on this node, or those for one target node
    #[command(
        after_help = "The hinted writes remain on the other replicas; a QUORUM read propagates them to the \
        replica that missed them through read repair.\n\nExamples:\n  helenus \
        truncatehints\n  helenus truncatehints 10.0.0.3"
    )]
    Truncatehints {
        #[command(flatten)]
        node: NodeArgs,
        /// Address or host id of the target node [default: all]
        target: Option<String>,
    },
    /// Check that the node is a cluster member and serving clients; exit with 1 if not
    #[command(
        after_help = "Intended for readiness probes; equivalent to GET /ready on the metrics \
        port.\n\nExamples:\n  helenus ready"
    )]
    Ready(NodeArgs),
    /// Flush memtables to SSTables and wait for completion
    #[command(after_help = "Examples:\n  helenus flush\n  helenus flush shop\n  \
                            helenus flush shop orders customers")]
    Flush(TableArgs),
    /// Force a major compaction and wait for completion
    #[command(
        after_help = "Purges tombstones older than gc_grace_seconds. A large table is compacted one \
            token range at a time and needs free disk space for one range.\n\nExamples:\n  \
            helenus compact shop orders\n  helenus compact\n  helenus compact --start-token \
            0 --end-token 4611686018427387904 shop\n  helenus compact --user-defined \
            helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
    )]
    Compact {
        #[command(flatten)]
        tables: TableArgs,
        /// Start of the token range to compact (exclusive); requires --end-token
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, requires = "end_token")]
        start_token: Option<i64>,
        /// End of the token range to compact (inclusive); requires --start-token
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, requires = "start_token")]
        end_token: Option<i64>,
        /// Treat the positional arguments as paths or file names of the SSTables to compact
        #[arg(long, conflicts_with = "start_token", requires = "keyspace")]
        user_defined: bool,
    },
    /// Show active and pending compactions
    #[command(after_help = "Examples:\n  helenus compactionstats")]
    Compactionstats(NodeArgs),
    /// Stop running compactions
    #[command(
        after_help = "Partial output is discarded. Compactions resume after one minute; to disable them \
        for a table, use ALTER TABLE … WITH compaction = {…, 'enabled': \
        false}.\n\nExamples:\n  helenus stop COMPACTION"
    )]
    Stop {
        #[command(flatten)]
        node: NodeArgs,
        /// Type of operation to stop
        #[arg(value_enum, ignore_case = true)]
        operation: OperationType,
    },
    /// Set the total compaction throughput limit until the next restart
    #[command(after_help = "To persist the limit, configure compaction.bytes_per_second.\n\n\
                            Examples:\n  helenus setcompactionthroughput 64MiB\n  \
                            helenus setcompactionthroughput 0")]
    Setcompactionthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Bytes per second, with an optional unit (KiB, MiB, GiB); 0 disables throttling
        #[arg(value_parser = parse_size_arg, value_name = "SIZE")]
        bytes_per_second: u64,
    },
    /// Verify SSTables in full and report corrupt files
    #[command(
        after_help = "Runs in the background while the node serves requests. Memtables are not checked. \
        Exits with 1 if corruption is found.\n\nExamples:\n  helenus verify\n  helenus \
        verify shop orders"
    )]
    Verify(TableArgs),
    /// Stop serving requests and flush all tables, for example before an upgrade
    #[command(
        after_help = "The process keeps running. Until it is restarted, it rejects every request with an \
        error that makes drivers retry on another node.\n\nExamples:\n  helenus drain && \
        systemctl restart helenus"
    )]
    Drain(NodeArgs),
    /// Stream this node's data to other nodes and remove it from the cluster
    #[command(
        after_help = "The node serves requests until its ranges have been streamed, and then exits. It \
            can rejoin only with an empty data directory.\n\nExamples:\n  helenus \
            decommission\n  helenus decommission --force"
    )]
    Decommission {
        #[command(flatten)]
        node: NodeArgs,
        /// Decommission even if a keyspace would fall below its replication factor
        #[arg(long)]
        force: bool,
    },
    /// Remove a node that failed while bootstrapping or just after leaving the ring
    #[command(
        after_help = "Such a node can block writes and other topology changes. Removing a node that owns \
        ranges is not supported yet; restart it instead.\n\nExamples:\n  helenus removenode \
        10.0.0.4"
    )]
    Removenode {
        #[command(flatten)]
        node: NodeArgs,
        /// Address or host id of the node to remove
        target: String,
    },
    /// Show table statistics
    #[command(after_help = "Examples:\n  helenus tablestats shop\n  \
                            helenus tablestats shop.orders --json")]
    Tablestats {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspaces, or tables as KEYSPACE.TABLE [default: all]
        names: Vec<String>,
    },
    /// Show latency and partition size histograms for tables
    #[command(
        after_help = "Latencies are local to the storage engine. SSTables is the number consulted per \
            single-partition read. Both cover the last few minutes. A partition is counted \
            once for each SSTable that contains it.\n\nExamples:\n  helenus tablehistograms \
            shop orders\n  helenus tablehistograms shop.orders"
    )]
    Tablehistograms {
        #[command(flatten)]
        node: NodeArgs,
        /// A keyspace and a table, or KEYSPACE.TABLE [default: all]
        #[arg(num_args = 0..=2, value_name = "KEYSPACE TABLE")]
        name: Vec<String>,
    },
    /// Remove corrupt SSTables from service without deleting the files
    #[command(
        after_help = "Corrupt SSTables are reported in the log and by `helenus info` and `helenus \
        tablestats`; reads that need them fail. If you have a backup, stop the node and \
        restore the file instead. After quarantine, data stored only in that file is missing \
        and rows that it deleted may reappear. The file is moved to \
        DATA_DIR/engine/damaged.\n\nExamples:\n  helenus quarantine \
        helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
    )]
    Quarantine {
        #[command(flatten)]
        node: NodeArgs,
        /// Paths or file names of the SSTables
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Take a snapshot of keyspaces or tables using hard links
    #[command(
        after_help = "The snapshot is point-in-time consistent across its tables. It is stored in \
        DATA_DIR/snapshots/TAG; use `helenus restore` to restore it.\n\nExamples:\n  helenus \
        snapshot -t before-upgrade\n  helenus snapshot -t orders shop.orders shop.customers"
    )]
    Snapshot {
        #[command(flatten)]
        node: NodeArgs,
        /// Snapshot name [default: the current time in milliseconds]
        #[arg(short, long, value_name = "TAG")]
        tag: Option<String>,
        /// Keyspaces, or tables as KEYSPACE.TABLE [default: all]
        names: Vec<String>,
    },
    /// List snapshots and their disk usage
    #[command(after_help = "True size is the space that clearing the snapshot would free.\n\n\
                            Examples:\n  helenus listsnapshots")]
    Listsnapshots(NodeArgs),
    /// Remove one snapshot or all snapshots
    #[command(after_help = "Examples:\n  helenus clearsnapshot -t before-upgrade\n  \
                            helenus clearsnapshot --all")]
    Clearsnapshot {
        #[command(flatten)]
        node: NodeArgs,
        /// Name of the snapshot to remove
        #[arg(short, long, value_name = "TAG", required_unless_present = "all")]
        tag: Option<String>,
        /// Remove all snapshots
        #[arg(long, conflicts_with = "tag")]
        all: bool,
    },
}

/// Operation types that `helenus stop` can cancel.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum OperationType {
    /// All compactions
    #[value(name = "COMPACTION")]
    Compaction,
}

fn parse_size_arg(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| "expected a size such as 64MiB".to_owned())
}

/// Options shared by all admin commands: the target node and the output format.
#[derive(Debug, Args)]
pub(super) struct NodeArgs {
    /// Data directory of the node [default: HELENUS_DATA_DIR, or ./helenus-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print the output as JSON
    #[arg(long)]
    json: bool,
}

/// Selects tables on a node.
#[derive(Debug, Args)]
pub(super) struct TableArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Keyspace [default: all]
    keyspace: Option<String>,
    /// Tables in the keyspace [default: all]
    tables: Vec<String>,
}

impl TableArgs {
    fn into_parts(self) -> (NodeArgs, TableSelection) {
        (self.node, TableSelection { keyspace: self.keyspace, tables: self.tables })
    }
}

/// Renders a command's result as human-readable text.
type RenderFn = fn(&mut dyn Write, Value) -> io::Result<()>;

/// Sends the command to the node and prints the result.
///
/// # Errors
///
/// Fails if the node is unreachable or returns an error.
pub(super) fn run(admin_command: AdminCommand) -> Result<(), String> {
    let (node, command, show): (NodeArgs, Command, RenderFn) = match admin_command {
        AdminCommand::Status { node, keyspace } => {
            (node, Command::Status { keyspace }, render::status)
        }
        AdminCommand::Describecluster(node) => {
            (node, Command::DescribeCluster, render::describecluster)
        }
        AdminCommand::Gossipinfo(node) => (node, Command::GossipInfo, render::gossipinfo),
        AdminCommand::Netstats(node) => (node, Command::NetStats, render::netstats),
        AdminCommand::Tpstats(node) => (node, Command::TpStats, render::tpstats),
        AdminCommand::Proxyhistograms(node) => {
            (node, Command::ProxyHistograms, render::proxyhistograms)
        }
        AdminCommand::Statushandoff(node) => (node, Command::StatusHandoff, render::statushandoff),
        AdminCommand::Enablehandoff(node) => (node, Command::EnableHandoff, render::no_output),
        AdminCommand::Disablehandoff(node) => (node, Command::DisableHandoff, render::no_output),
        AdminCommand::Listpendinghints(node) => {
            (node, Command::ListPendingHints, render::listpendinghints)
        }
        AdminCommand::Truncatehints { node, target } => {
            (node, Command::TruncateHints { target }, render::no_output)
        }
        AdminCommand::Ready(node) => (node, Command::Ready, render::ready),
        AdminCommand::Getendpoints { node, keyspace, table, key } => {
            (node, Command::GetEndpoints { keyspace, table, key }, render::getendpoints)
        }
        AdminCommand::Ring { node, keyspace } => (node, Command::Ring { keyspace }, render::ring),
        AdminCommand::Info { node, tokens: false } => (node, Command::Info, render::info),
        AdminCommand::Info { node, tokens: true } => {
            (node, Command::Info, render::info_with_tokens)
        }
        AdminCommand::Flush(tables) => {
            let (node, scope) = tables.into_parts();
            (node, Command::Flush(scope), render::no_output)
        }
        AdminCommand::Compact { tables, start_token, end_token, user_defined } => {
            let (node, scope) = tables.into_parts();
            let command = match user_defined {
                true => Command::CompactFiles {
                    files: scope.keyspace.into_iter().chain(scope.tables).collect(),
                },
                false => Command::Compact { scope, tokens: start_token.zip(end_token) },
            };
            (node, command, render::no_output)
        }
        AdminCommand::Compactionstats(node) => {
            (node, Command::CompactionStats, render::compactionstats)
        }
        AdminCommand::Stop { node, operation: OperationType::Compaction } => {
            (node, Command::StopCompaction, render::stop)
        }
        AdminCommand::Setcompactionthroughput { node, bytes_per_second } => {
            (node, Command::SetCompactionThroughput { bytes_per_second }, render::no_output)
        }
        AdminCommand::Verify(tables) => {
            let (node, scope) = tables.into_parts();
            (node, Command::Verify(scope), render::verify)
        }
        AdminCommand::Drain(node) => (node, Command::Drain, render::no_output),
        AdminCommand::Decommission { node, force } => {
            (node, Command::Decommission { force }, render::no_output)
        }
        AdminCommand::Removenode { node, target } => {
            (node, Command::RemoveNode { target }, render::no_output)
        }
        AdminCommand::Tablestats { node, names } => {
            (node, Command::TableStats { names }, render::tablestats)
        }
        AdminCommand::Tablehistograms { node, name } => {
            let names = if name.len() == 2 { vec![name.join(".")] } else { name };
            (node, Command::TableHistograms { names }, render::tablehistograms)
        }
        AdminCommand::Quarantine { node, files } => {
            (node, Command::Quarantine { files }, render::quarantine)
        }
        AdminCommand::Snapshot { node, tag, names } => {
            (node, Command::Snapshot { tag, names }, render::snapshot)
        }
        AdminCommand::Listsnapshots(node) => (node, Command::ListSnapshots, render::listsnapshots),
        AdminCommand::Clearsnapshot { node, tag, all: _ } => {
            (node, Command::ClearSnapshot { tag }, render::clearsnapshot)
        }
    };
    let env_data_dir = std::env::var_os("HELENUS_DATA_DIR").map(PathBuf::from);
    let data_dir = node.data_dir.or(env_data_dir).unwrap_or(Config::default().data_dir);
    let result = send_command(&data_dir, command)?;
    let mut out = io::stdout().lock();
    let write_result = if node.json {
        serde_json::to_writer_pretty(&mut out, &result)
            .map_err(io::Error::from)
            .and_then(|()| writeln!(out))
    } else {
        show(&mut out, result)
    };
    match write_result {
        // The reader (for example `head`) closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        write_result => write_result.map_err(|error| format!("failed to write output: {error}")),
    }
}

/// Sends `command` to the node running on `data_dir` and returns its result.
fn send_command(data_dir: &Path, command: Command) -> Result<Value, String> {
    let request = Request { version: VERSION, command };
    let mut line = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
    line.push(b'\n');
    let runtime = TokioRuntime::new(1).map_err(|e| format!("cannot start a thread: {e}"))?;
    let path = socket_path(data_dir);
    let response_bytes = runtime.block_on(async {
        let mut stream =
            connect_unix(&path).await.map_err(|e| connect_error(data_dir, &path, &e))?;
        let describe_io_error = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                "the node exited before responding; check its log".to_string()
            }
            _ => format!("failed to communicate with the node through {}: {error}", path.display()),
        };
        write_all(&mut *stream, &line).await.map_err(describe_io_error)?;
        read_line(&mut *stream, RESPONSE_BYTES_MAX).await.map_err(describe_io_error)
    })?;
    let response: Response = serde_json::from_slice(&response_bytes)
        .map_err(|error| format!("malformed response from the node: {error}"))?;
    match response.error {
        Some(error) => Err(error),
        None => Ok(response.result.unwrap_or(Value::Null)),
    }
}

/// Explains a failed connection to the admin socket.
fn connect_error(data_dir: &Path, socket: &Path, error: &io::Error) -> String {
    let dir = data_dir.display();
    if !data_dir.exists() {
        return format!(
            "data directory {dir} does not exist; specify the node's directory with \
             --data-dir"
        );
    }
    match error.kind() {
        io::ErrorKind::NotFound => format!(
            "no node is running on {dir} (embedded databases have no admin socket); start \
             one with `helenus serve --data-dir {dir}`"
        ),
        io::ErrorKind::ConnectionRefused => format!(
            "no node is running on {dir} (the previous process was killed); restart it \
             with `helenus serve --data-dir {dir}`"
        ),
        io::ErrorKind::PermissionDenied => format!(
            "permission denied: the node on {dir} accepts commands only from the user \
             that runs it ({})",
            socket.display()
        ),
        _ => format!("cannot reach the node on {dir} through {}: {error}", socket.display()),
    }
}
