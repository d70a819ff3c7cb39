//! Admin command errors.

use std::io;

use helenus_cluster::operation::OperationId;
use helenus_cluster::ring::StrategyError;
use helenus_jobs::task::TaskId;
use helenus_node::NotReady;
use helenus_node::data_dir::maintenance::MaintenanceError;
use helenus_node::data_dir::snapshots::SnapshotError;
use helenus_node::membership::MembershipCommandError;
use helenus_node::recovery::corruption::RecoveryError;
use helenus_platform::pool::PoolError;
use helenus_topology::TopologyError;

pub(crate) type Result<T, E = AdminError> = std::result::Result<T, E>;

/// The reason an admin command failed. The operator receives its message.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AdminError {
    #[error("reading the request: {0}")]
    ReadRequest(io::Error),
    #[error("malformed request: {0}")]
    MalformedRequest(serde_json::Error),
    #[error(
        "the node supports admin protocol version {supported}, not {}: use a matching helenus binary",
        requested.map_or("none".to_owned(), |version| version.to_string())
    )]
    UnsupportedVersion { supported: u32, requested: Option<u64> },
    #[error("too many concurrent admin commands (limit {0})")]
    TooManyCommands(usize),
    #[error("the node is down")]
    PeerDown,
    #[error("this node has no internode port")]
    NoInternodePort,
    #[error("its release is too old to accept this command from a peer")]
    PeerTooOld,
    #[error(transparent)]
    Peer(#[from] helenus_internode::RequestError),
    #[error("malformed response: {0}")]
    MalformedResponse(serde_json::Error),
    #[error("not ready: {0}")]
    Waiting(String),
    #[error(
        "the node is still starting: run `helenus netstats` for streaming progress and \
         `helenus ready` to check readiness"
    )]
    Starting,
    #[error("no repository was given, and backup.url is not set on the node: pass a URL or set it")]
    NoBackupUrl,
    #[error(transparent)]
    CannotStop(helenus_cluster::error::MembershipError),
    #[error("the node is shutting down")]
    Stopping,
    #[error("stopped before all tables were processed")]
    TablesSkipped,
    #[error(
        "{0} SSTables were not rewritten: check `helenus tablestats` for corrupt files, and run \
         the command again"
    )]
    SsTablesNotRewritten(usize),
    #[error("task {0} does not exist; `helenus tasks` lists the recent tasks of this node")]
    UnknownTask(TaskId),
    #[error("task {0} cannot be cancelled: {1}")]
    CancellationRefused(TaskId, String),
    #[error("{0} tasks are already running; wait for one or cancel it with `helenus tasks`")]
    TooManyTasks(usize),
    #[error("Keyspace [{0}] does not exist.")]
    UnknownKeyspace(String),
    #[error("Unknown keyspace/cf pair ({keyspace}.{table})")]
    UnknownTable { keyspace: String, table: String },
    #[error("table {table} has no index named {index}")]
    UnknownIndex { table: String, index: String },
    #[error("materialized view {0} does not exist; `helenus viewbuildstatus` lists the views")]
    UnknownView(String),
    #[error("table {0} has no indexes")]
    NoIndexes(String),
    #[error("the index build continues in the background; see `helenus compactionstats`")]
    IndexBuildDetached,
    #[error("{0}")]
    Tls(Box<dyn std::error::Error + Send + Sync>),
    #[error("invalid key component {0}: {1}")]
    InvalidKeyComponent(String, cql_lite::types::ValueError),
    #[error(transparent)]
    InvalidPartitionKey(#[from] cql_lite::types::partition_key::PartitionKeyError),
    #[error("cannot read the data directory: {0}")]
    ReadDataDir(io::Error),
    #[error(
        "task {0} is already importing on this node: wait for it, or cancel it with \
         `helenus tasks cancel {0}`"
    )]
    ImportRunning(TaskId),
    /// The arguments cannot be carried out.
    #[error("{0}")]
    Invalid(String),
    #[error("the configuration was rejected, and no setting has changed: {0}")]
    Reload(String),
    #[error(transparent)]
    NativeTransport(#[from] helenus_node::NativeTransportError),
    #[error("{0}")]
    TaskFailed(String),
    #[error("a standalone node has no peers to stream data to or from")]
    Standalone,
    #[error("operation {0} was aborted")]
    OperationAborted(OperationId),
    #[error(
        "stopped following operation {0}, which continues; `helenus operations abort {0}` ends it"
    )]
    OperationDetached(OperationId),
    #[error("operation {0} has finished and is no longer listed")]
    OperationExpired(OperationId),
    #[error("no removal is in progress; use `helenus removenode --force ID`")]
    NoRemoval,
    #[error("cleanup was cancelled; the current table continues in the background")]
    CleanupCancelled,
    #[error("cannot clean up: {0}")]
    CleanupRefused(helenus_cluster::error::MembershipError),
    #[error("cleanup failed: {0}")]
    Cleanup(#[from] TopologyError),
    #[error("cannot remove the local node: use `helenus decommission`")]
    RemovesLocalNode,
    #[error(
        "{0} is up: run `helenus decommission` on that node instead. A node that has just stopped \
         is marked down within a few seconds; retry then"
    )]
    NodeIsUp(String),
    /// The metadata log rejected a change of the topology, or could not commit it.
    #[error(transparent)]
    TopologyChange(helenus_request::error::Error),
    #[error("hinted handoff is unavailable: internode messaging is disabled on this node")]
    HandoffUnavailable,
    #[error("streaming is unavailable: internode messaging is disabled on this node")]
    StreamingUnavailable,
    #[error(
        "{corrupt} of {verified} SSTables are corrupt; those with other replicas are recovered \
         automatically; restore the rest from a backup or run `helenus scrub`:\n{}",
        details.join("\n")
    )]
    CorruptSsTables { corrupt: usize, verified: usize, details: Vec<String> },
    #[error("index files are corrupt or missing; no data was lost, but check the disk:\n{0}")]
    CorruptIndexFiles(String),
    #[error("no member is in data center {0}; `helenus status` lists the data centers")]
    UnknownDataCenter(String),
    #[error(
        "the selected hosts or data centers must include this node, which coordinates the repair"
    )]
    RepairExcludesLocalNode,
    #[error(transparent)]
    Repair(#[from] helenus_repair::RepairError),
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error("cannot remove hints: {0}")]
    Hints(#[from] helenus_coordinator::hints::HintFileError),
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    #[error(transparent)]
    Membership(#[from] MembershipCommandError),
    #[error(transparent)]
    Backup(#[from] helenus_backup::BackupError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Import(#[from] helenus_import::ImportError),
    #[error(transparent)]
    View(#[from] helenus_views::ViewError),
    #[error(transparent)]
    Engine(#[from] helenus_storage::Error),
    #[error(transparent)]
    Cluster(#[from] helenus_request::error::Error),
    #[error(transparent)]
    Strategy(#[from] StrategyError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}
