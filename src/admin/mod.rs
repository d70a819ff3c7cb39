//! The operator's commands: each asks the node that runs on a data directory, over its admin
//! socket, and shows the answer as nodetool would, or as JSON.

mod show;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use helenus_platform::net::{connect_local, write_all};
use helenus_platform::runtime::TokioRuntime;
use serde_json::Value;

use helenus_common::config::{Config, parse_size};
use helenus_node::admin::protocol::{
    Command, RESPONSE_BYTES_MAX, Request, Response, Scope, VERSION, socket_path,
};
use helenus_node::admin::read_line;

/// Commands for the node that runs on a data directory.
#[derive(Debug, Subcommand)]
pub(super) enum Operate {
    /// Show the nodes of the cluster: up or down, load, tokens
    #[command(after_help = "Owns is the part of a keyspace's rows that a node has a replica of, \
                            if all keyspaces are replicated alike or one is named.\n\n\
                            Examples:\n  helenus status\n  helenus status shop\n  \
                            helenus status --json | jq '.[].status'")]
    Status {
        #[command(flatten)]
        node: Node,
        /// Count the replicas of this keyspace
        keyspace: Option<String>,
    },
    /// Show the tokens of all nodes in their order
    #[command(
        after_help = "Owns is what `helenus status` says.\n\nExamples:\n  helenus ring\n  helenus ring shop"
    )]
    Ring {
        #[command(flatten)]
        node: Node,
        /// Count the replicas of this keyspace
        keyspace: Option<String>,
    },
    /// Show what there is to know of the node
    #[command(after_help = "Examples:\n  helenus info\n  helenus info --tokens")]
    Info {
        #[command(flatten)]
        node: Node,
        /// List all tokens
        #[arg(short = 'T', long)]
        tokens: bool,
    },
    /// Show the cluster: its name, schema versions, members and who keeps the metadata
    #[command(after_help = "Examples:\n  helenus describecluster")]
    Describecluster(Node),
    /// Show which nodes have a partition
    #[command(after_help = "The key is text as for cqlsh, without quotes. Components of a key of \
                            several columns stand between colons; \\: is a colon in one of \
                            them.\n\n\
                            Examples:\n  helenus getendpoints shop orders 42\n  \
                            helenus getendpoints shop visits berlin:2024-01-31")]
    Getendpoints {
        #[command(flatten)]
        node: Node,
        /// The keyspace
        keyspace: String,
        /// The table
        table: String,
        /// The partition key
        #[arg(allow_hyphen_values = true)]
        key: String,
    },
    /// Show what gossip knows of every node
    #[command(
        after_help = "Phi says how suspicious a node's silence is; a node is taken for down \
                            at 4.\n\nExamples:\n  helenus gossipinfo"
    )]
    Gossipinfo(Node),
    /// Show the connections to other nodes, and data that is moving between nodes
    #[command(after_help = "Examples:\n  helenus netstats")]
    Netstats(Node),
    /// Show what is being worked on, and what waits
    #[command(after_help = "Examples:\n  helenus tpstats")]
    Tpstats(Node),
    /// Show how long requests of clients took, all replicas included
    #[command(
        after_help = "From reading a request to the moment when its answer may leave, in the \
                            last minutes; the count is that since the start.\n\nExamples:\n  helenus proxyhistograms"
    )]
    Proxyhistograms(Node),
    /// Show whether hints are kept for nodes that are away
    Statushandoff(Node),
    /// Keep hints for nodes that are away
    Enablehandoff(Node),
    /// Keep no more hints until the node is restarted; what is kept is still delivered
    Disablehandoff(Node),
    /// Show what is kept for nodes that were away
    Listpendinghints(Node),
    /// Remove hints
    #[command(after_help = "What they held is on the other replicas still; a read at a quorum \
                            brings it to the node that missed it.\n\n\
                            Examples:\n  helenus truncatehints\n  helenus truncatehints 10.0.0.3")]
    Truncatehints {
        #[command(flatten)]
        node: Node,
        /// Address or host id of the node that they are for [default: all]
        target: Option<String>,
    },
    /// Say whether the node serves clients as a member of its cluster; exit code 1 if not
    #[command(after_help = "For probes; GET /ready of the metrics port says the same.\n\n\
                            Examples:\n  helenus ready")]
    Ready(Node),
    /// Write memtables to SSTables, and wait for it
    #[command(after_help = "Examples:\n  helenus flush\n  helenus flush shop\n  \
                            helenus flush shop orders customers")]
    Flush(Tables),
    /// Merge all SSTables of each table into one run, and wait for it
    #[command(
        after_help = "Purges what is deleted for longer than gc_grace_seconds. A large table is \
                      merged part by part of the token ring, and needs room for one of them.\n\n\
                      Examples:\n  helenus compact shop orders\n  helenus compact\n  \
                      helenus compact --start-token 0 --end-token 4611686018427387904 shop\n  \
                      helenus compact --user-defined \
                      helenus-data/engine/tables/00000400/\
                      c34d0bff901502800000000000000000.sst"
    )]
    Compact {
        #[command(flatten)]
        tables: Tables,
        /// Only SSTables with tokens above this one; needs --end-token
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, requires = "end_token")]
        start_token: Option<i64>,
        /// Only SSTables with tokens up to this one; needs --start-token
        #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, requires = "start_token")]
        end_token: Option<i64>,
        /// Merge the SSTables with these paths or file names, which stand for KEYSPACE and TABLES
        #[arg(long, conflicts_with = "start_token", requires = "keyspace")]
        user_defined: bool,
    },
    /// Show what is being compacted, how far it is, and what waits
    #[command(after_help = "Examples:\n  helenus compactionstats")]
    Compactionstats(Node),
    /// Stop what is being compacted; the node itself goes on
    #[command(after_help = "Nothing is changed by what was done so far. Compactions begin again \
                            after a minute; ALTER TABLE … WITH compaction = {…, 'enabled': false} \
                            keeps a table from it.\n\nExamples:\n  helenus stop COMPACTION")]
    Stop {
        #[command(flatten)]
        node: Node,
        /// What to stop
        #[arg(value_enum, ignore_case = true)]
        what: Stoppable,
    },
    /// Say how fast compactions write, all together, until the node is restarted
    #[command(after_help = "compaction.bytes_per_second of the configuration is for good.\n\n\
                            Examples:\n  helenus setcompactionthroughput 64MiB\n  \
                            helenus setcompactionthroughput 0")]
    Setcompactionthroughput {
        #[command(flatten)]
        node: Node,
        /// Bytes a second, with a unit (KiB, MiB, GiB) or without; 0 is as fast as they can
        #[arg(value_parser = size, value_name = "SIZE")]
        bytes_per_second: u64,
    },
    /// Read every byte of the SSTables of each table, and name those that are damaged
    #[command(after_help = "Reads in the background, beside requests; what is in memtables still \
                            is not looked at. Exit code 1 if anything is damaged.\n\n\
                            Examples:\n  helenus verify\n  helenus verify shop orders")]
    Verify(Tables),
    /// Serve no more requests, and flush everything; before an upgrade
    #[command(after_help = "The node goes on running and answers every request with an error \
                            that makes drivers try another node, until it is restarted.\n\n\
                            Examples:\n  helenus drain && systemctl restart helenus")]
    Drain(Node),
    /// Hand this node's data to the others, and leave the cluster for good
    #[command(
        after_help = "The node serves until its ranges are on the others, and then ends. It can \
                            only come back with an empty data directory.\n\n\
                            Examples:\n  helenus decommission\n  helenus decommission --force"
    )]
    Decommission {
        #[command(flatten)]
        node: Node,
        /// Also if a keyspace cannot keep all the replicas that it asks for
        #[arg(long)]
        force: bool,
    },
    /// Remove another node that was lost while it joined, or when it had just left
    #[command(after_help = "Writes, and others that join or leave, may wait for such a node. One \
                            that owns ranges cannot be removed yet: start it again.\n\n\
                            Examples:\n  helenus removenode 10.0.0.4")]
    Removenode {
        #[command(flatten)]
        node: Node,
        /// Its address or host id
        target: String,
    },
    /// Show figures of tables
    #[command(after_help = "Examples:\n  helenus tablestats shop\n  \
                            helenus tablestats shop.orders --json")]
    Tablestats {
        #[command(flatten)]
        node: Node,
        /// Keyspaces, and tables as KEYSPACE.TABLE [default: all]
        names: Vec<String>,
    },
    /// Show how tables are read and written, and how large their partitions are
    #[command(
        after_help = "Latencies are the engine's, without the way to the client, and SSTables \
                            those that a read of one partition looks at; both are of the last \
                            minutes. Partitions are counted in every SSTable that has them.\n\n\
                            Examples:\n  helenus tablehistograms shop orders\n  \
                            helenus tablehistograms shop.orders"
    )]
    Tablehistograms {
        #[command(flatten)]
        node: Node,
        /// A keyspace and a table, or KEYSPACE.TABLE [default: all]
        #[arg(num_args = 0..=2, value_name = "KEYSPACE TABLE")]
        name: Vec<String>,
    },
    /// Take damaged SSTables out of their tables, and keep their files
    #[command(after_help = "A damaged SSTable is named by the log, `helenus info` and `helenus \
                            tablestats`; reads that need it fail. Better than to set it aside is \
                            to stop the node and to put the file back from a copy. What only it \
                            held is missing afterwards, and rows that it deleted may be back; the \
                            file is kept in DATA_DIR/engine/damaged.\n\n\
                            Examples:\n  helenus setaside \
                            helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst")]
    Setaside {
        #[command(flatten)]
        node: Node,
        /// Paths or names of their files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Keep the rows as they are now, by hard links, under a name
    #[command(after_help = "The snapshot is of one instant, over all its tables. It stands in \
                            DATA_DIR/snapshots/TAG; `helenus restore` is the way back.\n\n\
                            Examples:\n  helenus snapshot -t before-upgrade\n  \
                            helenus snapshot -t orders shop.orders shop.customers")]
    Snapshot {
        #[command(flatten)]
        node: Node,
        /// Its name [default: the time in milliseconds]
        #[arg(short, long, value_name = "TAG")]
        tag: Option<String>,
        /// Keyspaces, and tables as KEYSPACE.TABLE [default: all]
        names: Vec<String>,
    },
    /// List snapshots with the space that they take
    #[command(after_help = "True size is what clearing the snapshot would free.\n\n\
                            Examples:\n  helenus listsnapshots")]
    Listsnapshots(Node),
    /// Remove a snapshot, or all
    #[command(after_help = "Examples:\n  helenus clearsnapshot -t before-upgrade\n  \
                            helenus clearsnapshot --all")]
    Clearsnapshot {
        #[command(flatten)]
        node: Node,
        /// The snapshot's name
        #[arg(short, long, value_name = "TAG", required_unless_present = "all")]
        tag: Option<String>,
        /// Remove every snapshot
        #[arg(long, conflicts_with = "tag")]
        all: bool,
    },
}

/// What an operator can stop.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Stoppable {
    /// All compactions
    #[value(name = "COMPACTION")]
    Compaction,
}

fn size(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| "not a size, such as 64MiB".to_owned())
}

/// Which node, and how the answer is shown.
#[derive(Debug, Args)]
pub(super) struct Node {
    /// The node's data directory [default: HELENUS_DATA_DIR, else ./helenus-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Some tables of a node.
#[derive(Debug, Args)]
pub(super) struct Tables {
    #[command(flatten)]
    node: Node,
    /// Only of this keyspace
    keyspace: Option<String>,
    /// Only these of its tables
    tables: Vec<String>,
}

impl Tables {
    fn split(self) -> (Node, Scope) {
        (self.node, Scope { keyspace: self.keyspace, tables: self.tables })
    }
}

/// How an answer is shown to a person.
type Show = fn(&mut dyn Write, Value) -> io::Result<()>;

/// Asks the node, and prints what it answers.
///
/// # Errors
/// What the node says, or that there is none.
pub(super) fn run(operate: Operate) -> Result<(), String> {
    let (node, command, show): (Node, Command, Show) = match operate {
        Operate::Status { node, keyspace } => (node, Command::Status { keyspace }, show::status),
        Operate::Describecluster(node) => (node, Command::DescribeCluster, show::describecluster),
        Operate::Gossipinfo(node) => (node, Command::GossipInfo, show::gossipinfo),
        Operate::Netstats(node) => (node, Command::NetStats, show::netstats),
        Operate::Tpstats(node) => (node, Command::TpStats, show::tpstats),
        Operate::Proxyhistograms(node) => (node, Command::ProxyHistograms, show::proxyhistograms),
        Operate::Statushandoff(node) => (node, Command::StatusHandoff, show::statushandoff),
        Operate::Enablehandoff(node) => (node, Command::EnableHandoff, show::nothing),
        Operate::Disablehandoff(node) => (node, Command::DisableHandoff, show::nothing),
        Operate::Listpendinghints(node) => {
            (node, Command::ListPendingHints, show::listpendinghints)
        }
        Operate::Truncatehints { node, target } => {
            (node, Command::TruncateHints { target }, show::nothing)
        }
        Operate::Ready(node) => (node, Command::Ready, show::ready),
        Operate::Getendpoints { node, keyspace, table, key } => {
            (node, Command::GetEndpoints { keyspace, table, key }, show::getendpoints)
        }
        Operate::Ring { node, keyspace } => (node, Command::Ring { keyspace }, show::ring),
        Operate::Info { node, tokens: false } => (node, Command::Info, show::info),
        Operate::Info { node, tokens: true } => (node, Command::Info, show::info_with_tokens),
        Operate::Flush(tables) => {
            let (node, scope) = tables.split();
            (node, Command::Flush(scope), show::nothing)
        }
        Operate::Compact { tables, start_token, end_token, user_defined } => {
            let (node, scope) = tables.split();
            let command = match user_defined {
                true => Command::CompactFiles {
                    files: scope.keyspace.into_iter().chain(scope.tables).collect(),
                },
                false => Command::Compact { scope, tokens: start_token.zip(end_token) },
            };
            (node, command, show::nothing)
        }
        Operate::Compactionstats(node) => (node, Command::CompactionStats, show::compactionstats),
        Operate::Stop { node, what: Stoppable::Compaction } => {
            (node, Command::StopCompaction, show::stopped)
        }
        Operate::Setcompactionthroughput { node, bytes_per_second } => {
            (node, Command::SetCompactionThroughput { bytes_per_second }, show::nothing)
        }
        Operate::Verify(tables) => {
            let (node, scope) = tables.split();
            (node, Command::Verify(scope), show::verified)
        }
        Operate::Drain(node) => (node, Command::Drain, show::nothing),
        Operate::Decommission { node, force } => {
            (node, Command::Decommission { force }, show::nothing)
        }
        Operate::Removenode { node, target } => {
            (node, Command::RemoveNode { target }, show::nothing)
        }
        Operate::Tablestats { node, names } => {
            (node, Command::TableStats { names }, show::tablestats)
        }
        Operate::Tablehistograms { node, name } => {
            let names = if name.len() == 2 { vec![name.join(".")] } else { name };
            (node, Command::TableHistograms { names }, show::tablehistograms)
        }
        Operate::Setaside { node, files } => (node, Command::SetAside { files }, show::setaside),
        Operate::Snapshot { node, tag, names } => {
            (node, Command::Snapshot { tag, names }, show::snapshot)
        }
        Operate::Listsnapshots(node) => (node, Command::ListSnapshots, show::listsnapshots),
        Operate::Clearsnapshot { node, tag, all: _ } => {
            (node, Command::ClearSnapshot { tag }, show::clearsnapshot)
        }
    };
    let from_environment = std::env::var_os("HELENUS_DATA_DIR").map(PathBuf::from);
    let data_dir = node.data_dir.or(from_environment).unwrap_or(Config::default().data_dir);
    let result = ask(&data_dir, command)?;
    let mut out = io::stdout().lock();
    let printed = if node.json {
        serde_json::to_writer_pretty(&mut out, &result)
            .map_err(io::Error::from)
            .and_then(|()| writeln!(out))
    } else {
        show(&mut out, result)
    };
    match printed {
        // Somebody like `head` has read enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        printed => printed.map_err(|error| format!("printing: {error}")),
    }
}

/// Asks the node on `data_dir`; its result.
fn ask(data_dir: &Path, command: Command) -> Result<Value, String> {
    let request = Request { version: VERSION, command };
    let mut line = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
    line.push(b'\n');
    let runtime = TokioRuntime::new(1).map_err(|e| format!("cannot start a thread: {e}"))?;
    let path = socket_path(data_dir);
    let answer = runtime.block_on(async {
        let mut stream = connect_local(&path).await.map_err(|e| nobody(data_dir, &path, &e))?;
        let lost = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                "the node ended before it had answered; its log says why".to_string()
            }
            _ => format!("talking to the node through {}: {error}", path.display()),
        };
        write_all(&mut *stream, &line).await.map_err(lost)?;
        read_line(&mut *stream, RESPONSE_BYTES_MAX).await.map_err(lost)
    })?;
    let response: Response = serde_json::from_slice(&answer)
        .map_err(|error| format!("the node's answer cannot be understood: {error}"))?;
    match response.error {
        Some(error) => Err(error),
        None => Ok(response.result.unwrap_or(Value::Null)),
    }
}

/// Why nobody could be asked.
fn nobody(data_dir: &Path, socket: &Path, error: &io::Error) -> String {
    let dir = data_dir.display();
    if !data_dir.exists() {
        return format!(
            "there is no data directory {dir}: say where the node's is with --data-dir"
        );
    }
    match error.kind() {
        io::ErrorKind::NotFound => format!(
            "no node runs on {dir} (a program that embeds the database cannot be asked); start \
             one with `helenus serve --data-dir {dir}`"
        ),
        io::ErrorKind::ConnectionRefused => format!(
            "no node runs on {dir}: the last one was killed; start it again with `helenus serve \
             --data-dir {dir}`"
        ),
        io::ErrorKind::PermissionDenied => format!(
            "the node on {dir} takes commands only from the user who runs it ({})",
            socket.display()
        ),
        _ => format!("cannot reach the node on {dir} through {}: {error}", socket.display()),
    }
}
