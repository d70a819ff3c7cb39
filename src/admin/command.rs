//! Arguments of the admin commands, which follow those of Cassandra 5.0's nodetool.

use std::cell::OnceCell;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use helenus_cli::{ConnectionArgs, Host};
use helenus_node::admin::TableStatsReport;
use helenus_node::admin::protocol::{RepairOptions, TableSelection};

use super::backup::{BACKUP_HELP, BackupArgs, RESTORE_HELP, RestoreArgs};
use super::client::AdminClient;
use super::nodetool::unsupported;
use super::operations::OperationAction;
use super::render::SizeFormat;
use super::statements::{StatementStatsArgs, TopPartitionsArgs};
use super::tasks::TaskAction;

/// Commands that operate on a running node.
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Show the status, load and token count of each node in the cluster
    #[command(
        after_help = "The Owns column shows the share of a keyspace's data that a node replicates. It is shown if a \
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
        after_help = "The Owns column is explained in `helenus status`.\n\nExamples:\n  helenus ring\n  \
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
    /// Show the calls, latency, rows and tombstones of each statement
    #[command(
        after_help = "Totals count from the start of the coordinator. Literals are removed.\n\nExamples:\n  \
        helenus statementstats --cluster\n  helenus statementstats --sort tombstones --top 5"
    )]
    Statementstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: StatementStatsArgs,
    },
    /// Show the spans of a trace, or trace the next execution of a statement
    #[command(after_help = "Examples:\n  helenus trace 5f0c2b1e9a7d3c44\n  \
        helenus trace 0b7e5a10-e2f1-11f1-8000-00009c41d2aa")]
    Trace {
        #[command(flatten)]
        node: NodeArgs,
        /// A statement id from `helenus statementstats`, or a tracing session id
        id: String,
    },
    /// Show the most frequently accessed partitions and the largest ones
    #[command(
        after_help = "Counts the client requests that the node coordinates. Without a duration, it reports \
        the last 30 to 60 seconds at once.\n\nExamples:\n  helenus toppartitions --cluster\n  \
        helenus toppartitions -k 3 shop orders 5000"
    )]
    Toppartitions {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: TopPartitionsArgs,
    },
    /// Show the fraction of requests that are traced
    #[command(after_help = "Examples:\n  helenus gettraceprobability")]
    Gettraceprobability(NodeArgs),
    /// Set the fraction of requests that are traced until the next restart
    #[command(after_help = "Examples:\n  helenus settraceprobability 0.01")]
    Settraceprobability {
        #[command(flatten)]
        node: NodeArgs,
        /// From 0 (no request) to 1 (all requests)
        probability: f64,
    },
    /// Show the gossip state of every node
    #[command(
        after_help = "Phi is the failure detector's suspicion level; a node is marked down when it \
            reaches 4.\n\nExamples:\n  helenus gossipinfo"
    )]
    Gossipinfo(NodeArgs),
    /// Show internode connections and streaming progress
    #[command(after_help = "Examples:\n  helenus netstats")]
    Netstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        sizes: SizeFormat,
    },
    /// Show active and pending tasks per thread pool
    #[command(after_help = "Examples:\n  helenus tpstats")]
    Tpstats {
        #[command(flatten)]
        node: NodeArgs,
        /// Print nodetool's JSON layout
        #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
        format: Option<String>,
    },
    /// Show latency histograms of coordinated client requests
    #[command(
        after_help = "Latency is measured from receipt of a request until its response is ready, over \
            the last few minutes. CAS latencies cover all Paxos transactions since startup.\n\n\
            Examples:\n  helenus proxyhistograms"
    )]
    Proxyhistograms(NodeArgs),
    /// Show whether the node accepts client connections
    Statusbinary(NodeArgs),
    /// Show whether gossip is running
    Statusgossip(NodeArgs),
    /// Show whether hinted handoff is enabled
    Statushandoff(NodeArgs),
    /// Resume storing hints for unavailable nodes
    Enablehandoff(NodeArgs),
    /// Stop storing new hints until restart; existing hints are still delivered
    Disablehandoff(NodeArgs),
    /// Show how long a node may be down before no more hints are stored for it
    Getmaxhintwindow(NodeArgs),
    /// Set the hint window until the next restart
    #[command(after_help = "To persist the window, configure cluster.max_hint_window.\n\n\
                            Examples:\n  helenus setmaxhintwindow 21600000")]
    Setmaxhintwindow {
        #[command(flatten)]
        node: NodeArgs,
        /// Window in milliseconds; 0 disables hints
        millis: u64,
    },
    /// List the pending hints stored on this node
    Listpendinghints(NodeArgs),
    /// Delete all hints on this node, or those for the given nodes
    #[command(
        after_help = "The hinted writes remain on the other replicas; a QUORUM read propagates them to the \
        replica that missed them through read repair.\n\nExamples:\n  helenus \
        truncatehints\n  helenus truncatehints 10.0.0.3"
    )]
    Truncatehints {
        #[command(flatten)]
        node: NodeArgs,
        /// Addresses or host ids of the target nodes [default: all]
        endpoints: Vec<String>,
    },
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
    /// Compare this node's ranges with their other replicas and transfer what differs
    #[command(
        after_help = "Nodes repair automatically unless repair.enabled is false. To repair a whole cluster \
        now, run `helenus repair -pr` on every node. A range counts as repaired, which allows \
        its tombstones to be purged, only if all its replicas took part.\n\nExamples:\n  helenus \
        repair\n  helenus repair -pr shop orders\n  helenus repair --preview shop\n  helenus \
        repair -st 0 -et 4611686018427387904 shop"
    )]
    Repair {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: RepairArgs,
    },
    /// Flush memtables to SSTables and wait for completion
    #[command(after_help = "Examples:\n  helenus flush\n  helenus flush shop\n  \
                            helenus flush shop orders customers")]
    Flush {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
    },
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
        node: NodeArgs,
        #[command(flatten)]
        args: CompactArgs,
    },
    /// Show active and pending compactions, and index builds
    #[command(after_help = "Examples:\n  helenus compactionstats")]
    Compactionstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        sizes: SizeFormat,
    },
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
        #[arg(value_name = "COMPACTION", value_parser = only_value("COMPACTION"))]
        operation: String,
    },
    /// Set the total compaction throughput limit until the next restart
    #[command(after_help = "To persist the limit, configure compaction.throughput.\n\n\
                            Examples:\n  helenus setcompactionthroughput 64\n  \
                            helenus setcompactionthroughput 0")]
    Setcompactionthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Limit in MiB/s; 0 disables throttling
        mib_per_second: u32,
    },
    /// Set the inbound streaming rate limit until the next restart
    #[command(
        after_help = "As in nodetool, the limit is in megabits per second unless -m is given. \
                            It applies at once to all streams that this node receives. To persist \
                            it, configure cluster.stream_throughput.\n\n\
                            Examples:\n  helenus setstreamthroughput -m 64\n  \
                            helenus setstreamthroughput 0"
    )]
    Setstreamthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Limit in Mb/s; 0 disables throttling
        limit: u32,
        /// Read the limit as MiB/s
        #[arg(short, long)]
        mib: bool,
    },
    /// Show the inbound streaming rate limit
    #[command(
        after_help = "Examples:\n  helenus getstreamthroughput\n  helenus getstreamthroughput -m"
    )]
    Getstreamthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Show the limit in MiB/s instead of Mb/s
        #[arg(short, long)]
        mib: bool,
    },
    /// Verify SSTables in full and report corrupt files
    #[command(
        after_help = "Runs in the background while the node serves requests. Memtables are not checked. \
        Exits with 1 if corruption is found.\n\nExamples:\n  helenus verify\n  helenus \
        verify shop orders"
    )]
    Verify {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: all data is always read
        #[arg(short, long)]
        extended_verify: bool,
        /// Has no effect: verification is always enabled
        #[arg(short, long)]
        force: bool,
    },
    /// Rewrite corrupt SSTables without their unreadable blocks
    #[command(
        after_help = "Verifies every SSTable, replaces each corrupt one with its readable part, and \
        moves the original to DATA_DIR/engine/quarantine. Lost ranges are repaired from other \
        replicas. Where there is none, the loss is accepted: rows are missing, and rows that they \
        deleted may reappear.\n\nExamples:\n  helenus scrub\n  helenus scrub shop orders"
    )]
    Scrub {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: unreadable blocks are always skipped
        #[arg(short, long)]
        skip_corrupted: bool,
    },
    /// Rebuild the secondary indexes of a table on this node
    #[command(
        name = "rebuild_index",
        after_help = "Rarely needed: missing and corrupt index files are rebuilt automatically. The \
        indexes of a table share their files, so all of them are rebuilt. Queries remain complete \
        meanwhile, but are slower.\n\nExamples:\n  helenus rebuild_index shop orders\n  helenus \
        rebuild_index shop orders orders_status_idx"
    )]
    RebuildIndex {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace name
        keyspace: String,
        /// Table name
        table: String,
        /// Index names, which must exist
        #[arg(value_name = "INDEX", value_delimiter = ',')]
        indexes: Vec<String>,
    },
    /// Stop serving requests and flush all tables, for example before an upgrade
    #[command(
        after_help = "The process keeps running. Until it is restarted, it rejects every request with an \
        error that makes drivers retry on another node.\n\nExamples:\n  helenus drain && \
        systemctl restart helenus"
    )]
    Drain(NodeArgs),
    /// Reload the TLS certificate, key and CA files
    #[command(after_help = "New connections use the new files. If one is invalid, the node keeps \
        the previous certificates. It also checks the files every tls.reload_interval.\n\n\
        Examples:\n  helenus reloadssl")]
    Reloadssl(NodeArgs),
    /// Set a new password for a superuser whose password is lost
    #[command(
        after_help = "Run it on the host of any running node; it does not work with --host. \
        The password is read from a prompt, or from the first line of standard input.\n\n\
        Examples:\n  helenus resetpassword\n  helenus resetpassword admin < password.txt"
    )]
    Resetpassword {
        #[command(flatten)]
        node: NodeArgs,
        /// The role [default: auth.superuser_name]
        role: Option<String>,
        /// Create the role, or make it a superuser, if necessary
        #[arg(long)]
        create: bool,
    },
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
        #[arg(short, long)]
        force: bool,
    },
    /// Remove a dead node; other nodes take over its ranges
    #[command(
        after_help = "Rejected if the node holds the only replica of a range, or if too few other \
        replicas are up, unless it is forced. `removenode status` shows the removals in progress, \
        and `removenode force` forces them.\n\nExamples:\n  helenus removenode 10.0.0.4\n  \
        helenus removenode --force 10.0.0.4\n  helenus removenode status"
    )]
    Removenode {
        #[command(flatten)]
        node: NodeArgs,
        /// Address or host id of the node to remove, `status` or `force`
        #[arg(value_name = "ID")]
        target: String,
        /// Remove the node even if acknowledged writes may be lost
        #[arg(short, long)]
        force: bool,
    },
    /// Fetch the data that this node lacks from the other replicas of its ranges
    #[command(
        after_help = "Not needed after adding a data center to a keyspace: ALTER KEYSPACE streams the \
        data.\n\nExamples:\n  helenus rebuild\n  helenus rebuild --keyspace shop datacenter1"
    )]
    Rebuild {
        #[command(flatten)]
        node: NodeArgs,
        /// Data center to fetch from [default: all]
        source_dc: Option<String>,
        /// Keyspace to rebuild (also -ks) [default: all]
        #[arg(long)]
        keyspace: Option<String>,
    },
    /// Remove the data that this node no longer replicates
    #[command(
        after_help = "Runs automatically after each topology change. The command waits until that has \
        finished and reports the space freed meanwhile.\n\nExamples:\n  helenus cleanup\n  helenus \
        cleanup shop orders"
    )]
    Cleanup {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: the compaction threads do the work
        #[arg(short, long, value_name = "COUNT")]
        jobs: Option<u16>,
    },
    /// List, resume or abort topology operations
    #[command(
        after_help = "Bootstrap, decommission, removenode, replace, rebuild and replication changes are \
        recorded in the metadata log. Any node lists them, with what each is waiting \
        for.\n\nExamples:\n  helenus operations\n  helenus operations resume 7 --force\n  helenus \
        operations abort 7",
        mut_args = |argument| argument.global(true)
    )]
    Operations {
        #[command(flatten)]
        node: NodeArgs,
        #[command(subcommand)]
        action: Option<OperationAction>,
    },
    /// Restore schema and topology changes after losing a majority of the metadata voters
    #[command(
        after_help = "Run it on any surviving node, with all other survivors up. The survivor with the \
        newest metadata becomes the only voter. The lost nodes are fenced permanently, and changes \
        that only they knew are lost. Replace or remove them afterwards. Without arguments, it \
        lists the unreachable nodes.\n\nExamples:\n  helenus recovermetadata\n  helenus \
        recovermetadata 10.0.0.2 10.0.0.3"
    )]
    Recovermetadata {
        #[command(flatten)]
        node: NodeArgs,
        /// Addresses or host ids of all permanently lost nodes
        #[arg(value_name = "ID")]
        lost: Vec<String>,
    },
    /// Show table statistics
    #[command(after_help = "Examples:\n  helenus tablestats shop\n  \
                            helenus tablestats shop.orders --json")]
    Tablestats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: TableStatsArgs,
    },
    /// Show latency and partition size histograms for tables
    #[command(
        after_help = "Latencies are local to the storage engine. The SSTables column counts the files consulted per \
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
        tablestats`; prefer `helenus scrub`, which keeps their readable part. The file's \
        token range is repaired from other replicas. Where there is none, data stored only in \
        that file is missing and rows that it deleted may reappear. The file is moved to \
        DATA_DIR/engine/quarantine.\n\nExamples:\n  helenus quarantine \
        helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
    )]
    Quarantine {
        #[command(flatten)]
        node: NodeArgs,
        /// Paths or file names of the SSTables
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Back up the whole cluster to a directory or S3, or list, verify and prune backups
    #[command(after_help = BACKUP_HELP)]
    Backup(Box<BackupArgs>),
    /// Load a backup or snapshots into the running cluster
    #[command(after_help = RESTORE_HELP)]
    Restore(RestoreArgs),
    /// Take a snapshot of keyspaces or tables using hard links
    #[command(
        after_help = "The snapshot is point-in-time consistent across its tables. It is stored in \
        DATA_DIR/snapshots/TAG; use `helenus restore` to restore it.\n\nExamples:\n  helenus \
        snapshot -t before-upgrade\n  helenus snapshot -t orders -kt shop.orders,shop.customers"
    )]
    Snapshot {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: SnapshotArgs,
    },
    /// List snapshots and their disk usage
    #[command(after_help = "True size is the space that clearing the snapshot would free.\n\n\
                            Examples:\n  helenus listsnapshots")]
    Listsnapshots {
        #[command(flatten)]
        node: NodeArgs,
        /// Has no effect: snapshots have no TTL (also -nt)
        #[arg(long)]
        no_ttl: bool,
        /// Has no effect: there are no ephemeral snapshots
        #[arg(short, long)]
        ephemeral: bool,
    },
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
        #[arg(hide = true)]
        keyspaces: Vec<String>,
    },
}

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
    pub(super) client: OnceCell<AdminClient>,
}

#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// Keyspace [default: all]
    keyspace: Option<String>,
    /// Tables in the keyspace [default: all]
    tables: Vec<String>,
}

impl From<TableArgs> for TableSelection {
    fn from(TableArgs { keyspace, tables }: TableArgs) -> Self {
        TableSelection { keyspace, tables }
    }
}

#[derive(Debug, Args)]
pub(crate) struct CompactArgs {
    #[command(flatten)]
    pub(super) tables: TableArgs,
    /// First token of the range to compact (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    pub(super) start_token: Option<i64>,
    /// Last token of the range to compact (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    pub(super) end_token: Option<i64>,
    /// Treat the positional arguments as paths or file names of the SSTables to compact
    #[arg(long, conflicts_with_all = ["start_token", "end_token"], requires = "keyspace")]
    pub(super) user_defined: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    tables: TableArgs,
    /// Repair only the ranges for which this node is the primary replica (also -pr)
    #[arg(long)]
    partitioner_range: bool,
    /// Report the differences without transferring data (also -prv)
    #[arg(long)]
    preview: bool,
    /// Token after which the range to repair starts (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    start_token: Option<i64>,
    /// Last token of the range to repair (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    end_token: Option<i64>,
    /// Involve only the replicas in these data centers (also -dc)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    in_dc: Vec<String>,
    /// Involve only the replicas in this node's data center (also -local)
    #[arg(long, conflicts_with = "in_dc")]
    in_local_dc: bool,
    /// Involve only the replicas with these addresses or host ids (also -hosts)
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    in_hosts: Vec<String>,
    /// Synchronize the live replicas even if others are down (also -force)
    #[arg(long)]
    force: bool,
    /// Has no effect: every repair is a full repair (also -full)
    #[arg(long)]
    full: bool,
    /// Has no effect: replicas are compared concurrently (also -seq, -dcpar)
    #[arg(long, alias = "dc-parallel")]
    sequential: bool,
    /// Has no effect: tables are repaired one at a time
    #[arg(short, long, value_name = "N")]
    job_threads: Option<u8>,
}

/// Accepts `KEYSPACE.TABLE...` as well as `KEYSPACE TABLE...`.
fn split_qualified_names(args: TableArgs) -> TableSelection {
    let Some((keyspace, first)) = args.keyspace.as_deref().and_then(|name| name.split_once('.'))
    else {
        return args.into();
    };
    let prefix = format!("{keyspace}.");
    let mut tables = vec![first.to_owned()];
    for name in &args.tables {
        tables.push(name.strip_prefix(prefix.as_str()).unwrap_or(name.as_str()).to_owned());
    }
    TableSelection { keyspace: Some(keyspace.to_owned()), tables }
}

impl From<RepairArgs> for RepairOptions {
    fn from(args: RepairArgs) -> Self {
        // No key has the minimum token.
        let start = args.start_token;
        let end = args.end_token;
        RepairOptions {
            scope: split_qualified_names(args.tables),
            primary_only: args.partitioner_range,
            tokens: start.or(end).map(|_| (start.unwrap_or(i64::MIN), end.unwrap_or(i64::MAX))),
            data_centers: args.in_dc,
            local_data_center: args.in_local_dc,
            hosts: args.in_hosts,
            force: args.force,
            preview: args.preview,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// Snapshot name [default: the current time in milliseconds]
    #[arg(short, long, value_name = "TAG")]
    pub(super) tag: Option<String>,
    /// Table to snapshot; requires exactly one keyspace (also -cf)
    #[arg(long, visible_alias = "column-family", conflicts_with = "kt_list")]
    pub(super) table: Option<String>,
    /// Comma-separated tables to snapshot (also -kt, -kc)
    #[arg(long, alias = "kc.list", value_name = "KEYSPACE.TABLE", value_delimiter = ',')]
    pub(super) kt_list: Vec<String>,
    /// Keyspaces [default: all]
    #[arg(conflicts_with = "kt_list")]
    pub(super) keyspaces: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct TableStatsArgs {
    /// Keyspaces, or tables as KEYSPACE.TABLE [default: all]
    pub(super) names: Vec<String>,
    /// Show all tables except the named ones
    #[arg(short)]
    pub(super) ignore: bool,
    #[command(flatten)]
    pub(super) sizes: SizeFormat,
    /// Print nodetool's JSON layout
    #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
    pub(super) format: Option<String>,
    /// Sort in descending order by a statistic, such as space_used_live or read_latency
    #[arg(short, long, value_name = "KEY", value_parser = parse_sort_key)]
    pub(super) sort: Option<SortKey>,
    /// Show only the first K tables of the sort order
    #[arg(short, long, value_name = "K", requires = "sort")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) top: Option<u16>,
}

/// Returns a value parser that accepts only `supported`, ignoring case.
fn only_value(supported: &'static str) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |value| {
        if value.eq_ignore_ascii_case(supported) {
            Ok(supported.to_owned())
        } else {
            Err(format!("{}; use {supported}", unsupported(value)))
        }
    }
}

/// Extracts the statistic by which `tablestats` sorts. Ties are sorted by name.
type SortKey = fn(&TableStatsReport) -> f64;

fn parse_sort_key(key: &str) -> Result<SortKey, String> {
    Ok(match key {
        "bloom_filter_off_heap_memory_used" => |t| t.bloom_filter_off_heap_memory_used as f64,
        "compacted_partition_maximum_bytes" => |t| t.compacted_partition_maximum_bytes as f64,
        "compacted_partition_mean_bytes" => |t| t.compacted_partition_mean_bytes as f64,
        "compacted_partition_minimum_bytes" => |t| t.compacted_partition_minimum_bytes as f64,
        "full_name" => |_| 0.0,
        "index_summary_off_heap_memory_used" => |t| t.index_summary_off_heap_memory_used as f64,
        "local_read_count" | "reads" => |t| t.local_read_count as f64,
        "local_read_latency_ms" | "read_latency" => |t| t.local_read_latency_ms.unwrap_or(0.0),
        "local_write_count" | "writes" => |t| t.local_write_count as f64,
        "local_write_latency_ms" | "write_latency" => |t| t.local_write_latency_ms.unwrap_or(0.0),
        "memtable_data_size" => |t| t.memtable_data_size as f64,
        "number_of_partitions_estimate" => |t| t.number_of_partitions_estimate as f64,
        "pending_flushes" => |t| t.pending_flushes as f64,
        "space_used_by_snapshots_total" => |t| t.space_used_by_snapshots_total as f64,
        "space_used_live" => |t| t.space_used_live as f64,
        "sstable_count" => |t| t.sstable_count as f64,
        _ => return Err(unsupported(&format!("sorting by {key}"))),
    })
}
