//! The admin protocol: one JSON request line and one JSON response line per connection.
//!
//! ```text
//! -> {"version":1,"command":"flush","keyspace":"shop","tables":["orders"]}
//! <- {"version":1,"result":null}
//! <- {"version":1,"error":"..."}
//! ```
//!
//! A remote client uses the native protocol instead, which provides login and TLS. It sends the
//! request as the only value of a `QUERY` for [`REMOTE_STATEMENT`], and receives the response as the
//! only cell of a `ROWS` result. A denied command fails with the `UNAUTHORIZED` error.
//!
//! Requests are limited to [`REQUEST_BYTES_MAX`] and responses to [`RESPONSE_BYTES_MAX`]. A request
//! with an unsupported version receives an error that names the supported one.
//!
//! A long-running command responds with a [`StartedTask`] at once. The client then repeats
//! [`Command::WaitTask`] until the task has finished with the command's result.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

pub use helenus_backup::RestoreOptions;
use helenus_common::task::TaskId;
use serde::{Deserialize, Serialize};

/// The protocol version.
pub const VERSION: u32 = 1;
/// The text of a native protocol `QUERY` that carries an admin request.
pub const REMOTE_STATEMENT: &str = "HELENUS ADMIN ?";
/// Maximum request size, including the newline.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum response size.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Returns the path of the admin socket in `data_dir`.
#[must_use]
pub fn socket_path(data_dir: &Path) -> PathBuf {
    data_dir.join("admin.sock")
}

/// An admin request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// See [`VERSION`].
    pub version: u32,
    /// The command to execute.
    #[serde(flatten)]
    pub command: Command,
}

/// A password, which `Debug` omits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl std::fmt::Debug for Password {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("*******")
    }
}

/// An admin command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "lowercase")]
pub enum Command {
    /// Returns a [`super::NodeStatus`] for each member.
    Status {
        /// The keyspace for effective ownership. If `None`, all keyspaces, provided they are
        /// replicated identically.
        keyspace: Option<String>,
    },
    /// Returns a [`super::RingToken`] for each token in the ring.
    Ring {
        /// See [`Command::Status`].
        keyspace: Option<String>,
    },
    /// Returns [`super::NodeInfo`].
    Info,
    /// Returns a [`super::ClusterDescription`].
    DescribeCluster,
    /// Returns [`super::GossipInfo`] for each known endpoint.
    GossipInfo,
    /// Returns an [`super::Endpoint`] for each replica of a partition.
    GetEndpoints {
        /// The keyspace.
        keyspace: String,
        /// The table.
        table: String,
        /// The partition key, with components separated by colons.
        key: String,
    },
    /// Returns streaming and internode statistics as [`super::NetStats`].
    NetStats,
    /// Returns thread pool statistics as [`super::PoolStats`].
    TpStats,
    /// Returns coordinator latencies as [`super::ProxyHistograms`].
    ProxyHistograms,
    /// Returns this node's latest [`super::RequestSample`]s, oldest first. It keeps ten minutes of
    /// them if it serves the console, and otherwise none.
    RequestHistory {
        /// The maximum number of samples.
        count: usize,
    },
    /// Returns the cluster's [`super::RepairStatus`].
    RepairStatus,
    /// Returns whether hinted handoff is enabled.
    StatusHandoff,
    /// Enables hinted handoff.
    EnableHandoff,
    /// Stops storing new hints until re-enabled or restarted. Stored hints are still delivered.
    DisableHandoff,
    /// Returns the hint window in milliseconds.
    GetMaxHintWindow,
    /// Sets the hint window until the next restart.
    SetMaxHintWindow {
        /// The window; 0 disables hints.
        millis: u64,
    },
    /// Returns [`super::PendingHints`] for each node with stored hints.
    ListPendingHints,
    /// Deletes stored hints.
    TruncateHints {
        /// The address or host id of the hints' target, or `None` for all.
        target: Option<String>,
    },
    /// Checks that the node serves clients as a cluster member. Both the result and the error are a
    /// status message.
    Ready,
    /// Returns a [`helenus_common::task::TaskStatus`] for each running or recent task.
    ListTasks,
    /// Returns a task's status as soon as it has finished, or after a timeout.
    WaitTask {
        /// The task.
        id: TaskId,
        /// The maximum time to wait. The node waits for at most ten seconds.
        timeout_millis: u64,
    },
    /// Requests cancellation of a task and returns its status.
    CancelTask {
        /// The task.
        id: TaskId,
    },
    /// Starts a task that repairs this node's ranges and returns a [`super::RepairSummary`].
    Repair(RepairOptions),
    /// Flushes memtables and waits for completion.
    Flush(TableSelection),
    /// Runs a major compaction of each table, as a task.
    Compact {
        /// The tables to compact.
        #[serde(flatten)]
        scope: TableSelection,
        /// Limits the compaction to SSTables that overlap the token range `(start, end]`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tokens: Option<(i64, i64)>,
    },
    /// Compacts the given SSTables, grouped by table, and waits for completion.
    CompactFiles {
        /// SSTable paths or file names.
        files: Vec<String>,
    },
    /// Returns [`super::CompactionStats`].
    CompactionStats,
    /// Stops the running compactions and returns their number.
    StopCompaction,
    /// Sets the compaction rate limit until the next restart.
    SetCompactionThroughput {
        /// The limit; 0 is unlimited.
        bytes_per_second: u64,
    },
    /// Sets the inbound streaming rate limit until the next restart.
    SetStreamThroughput {
        /// The limit; 0 is unlimited.
        bytes_per_second: u64,
    },
    /// Returns the inbound streaming rate limit.
    GetStreamThroughput,
    /// Verifies the SSTables of each table in full, as a task. Returns their number, or an error
    /// that lists the corrupt ones.
    Verify(TableSelection),
    /// Rewrites the corrupt SSTables of each table without their unreadable blocks, as a task.
    /// Returns a [`ScrubReport`](super::ScrubReport).
    Scrub(TableSelection),
    /// Rebuilds all indexes of a table, as a task.
    RebuildIndex {
        /// The keyspace.
        keyspace: String,
        /// The table.
        table: String,
        /// Indexes that the table must have.
        indexes: Vec<String>,
    },
    /// Stops accepting requests and flushes all memtables.
    Drain,
    /// Reloads the TLS certificate, key and CA files.
    ReloadSsl,
    /// Lets a superuser log in with a new password, and returns its name.
    ResetPassword {
        /// The role. Defaults to `auth.superuser_name`.
        role: Option<String>,
        /// Creates the role or makes it a superuser, if necessary.
        #[serde(default)]
        create: bool,
        /// The new password.
        password: Password,
    },
    /// Decommissions this node, as a task.
    Decommission {
        /// Proceeds even if fewer nodes remain than a keyspace's replication factor.
        force: bool,
    },
    /// Removes a dead node, as a task.
    RemoveNode {
        /// The node's address or host id.
        target: String,
        /// Proceeds even if acknowledged writes may be lost.
        #[serde(default)]
        force: bool,
    },
    /// Forces all removals in progress, as a task.
    ForceRemovals,
    /// Fetches what this node lacks of its ranges, as a task.
    Rebuild {
        /// The data center to fetch from, or `None` for all.
        source_data_center: Option<String>,
        /// The keyspace, or `None` for all.
        keyspace: Option<String>,
    },
    /// Removes the data that this node no longer replicates, as a task. Returns a
    /// [`super::CleanupReport`].
    Cleanup(TableSelection),
    /// Returns an [`super::OperationStatus`] for each running or recent topology operation.
    Operations,
    /// Retries a topology operation at once and follows it, as a task.
    ResumeOperation {
        /// The operation.
        id: u64,
        /// Proceeds even if acknowledged writes may be lost.
        force: bool,
    },
    /// Aborts a topology operation.
    AbortOperation {
        /// The operation.
        id: u64,
    },
    /// Restores the Raft group after the loss of its majority. Returns a
    /// [`super::MetadataRecovery`].
    RecoverMetadata {
        /// The addresses or host ids of all members that are permanently lost.
        lost: Vec<String>,
    },
    /// Returns a [`super::TableStatsReport`] for each table.
    TableStats {
        /// Keyspace or `keyspace.table` names. Empty selects all.
        names: Vec<String>,
    },
    /// Returns [`super::TableHistograms`] for each table.
    TableHistograms {
        /// Keyspace or `keyspace.table` names. Empty selects all.
        names: Vec<String>,
    },
    /// Runs a read-only command on every member, and returns a [`super::NodeResult`] for each. A
    /// member has two seconds to respond.
    AllNodes {
        /// A command that reports on one node.
        inner: Box<Command>,
    },
    /// Returns a [`super::StatementReport`].
    StatementStats {
        /// Merges the statistics of all members.
        #[serde(default)]
        cluster: bool,
    },
    /// Makes every member trace its next execution of a statement.
    TraceStatement {
        /// See [`super::StatementSummary::id`].
        id: String,
    },
    /// Returns a [`super::TraceReport`] with the spans of all members. A client needs no permission
    /// for a trace that it started.
    Trace {
        /// The tracing session id, a UUID.
        id: String,
    },
    /// Returns [`super::TopPartitions`].
    TopPartitions(TopPartitionsOptions),
    /// Returns the fraction of requests that are traced.
    GetTraceProbability,
    /// Sets the fraction of requests that are traced until the next restart.
    SetTraceProbability {
        /// A number from 0 to 1.
        probability: f64,
    },
    /// Quarantines corrupt SSTables and returns their new paths.
    Quarantine {
        /// SSTable paths or file names.
        files: Vec<String>,
    },
    /// Takes a snapshot and returns its tag.
    Snapshot {
        /// The snapshot name. Defaults to the current time in milliseconds.
        tag: Option<String>,
        /// Keyspace or `keyspace.table` names. Empty selects all.
        names: Vec<String>,
    },
    /// Starts a task that operates on a backup repository.
    Backup {
        /// `s3://bucket/prefix` or an absolute path.
        url: String,
        /// The operation.
        action: BackupAction,
    },
    /// Starts a task that restores a backup or snapshots. Its result is a
    /// [`helenus_backup::RestoreSummary`].
    Restore(RestoreOptions),
    /// Returns a list of [`super::super::ListedSnapshot`].
    ListSnapshots,
    /// Deletes snapshots and returns their tags.
    ClearSnapshot {
        /// The snapshot to delete, or `None` for all.
        tag: Option<String>,
    },
}

/// The options of [`Command::TopPartitions`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopPartitionsOptions {
    /// Keyspace or `keyspace.table` names. Empty selects all.
    pub names: Vec<String>,
    /// Partitions per table, from 1 to 256.
    pub count: usize,
    /// The time to sample for, up to five minutes. `None` reports the last 30 to 60 seconds at once.
    pub duration_millis: Option<u64>,
    /// Merges the counts of all members.
    #[serde(default)]
    pub cluster: bool,
}

/// An operation on a backup repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupAction {
    /// Backs up the cluster. The result is a [`helenus_backup::BackupSummary`].
    Create,
    /// The result is a list of [`helenus_backup::ListedBackup`].
    List,
    /// Checks every file of a backup. The result is a [`helenus_backup::ListedBackup`].
    Verify {
        /// The backup's name. Defaults to the latest.
        name: Option<String>,
    },
    /// Deletes old backups. The result is a [`helenus_backup::PruneSummary`].
    Prune {
        /// Number of backups to keep of each cluster. Defaults to `backup.keep`.
        keep: Option<NonZeroUsize>,
    },
}

/// A selection of tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableSelection {
    /// The keyspace, or `None` for all keyspaces.
    pub keyspace: Option<String>,
    /// Tables in the keyspace. Empty selects all.
    pub tables: Vec<String>,
}

impl std::fmt::Display for TableSelection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(keyspace) = &self.keyspace else { return formatter.write_str("all keyspaces") };
        let names: Vec<_> = self.tables.iter().map(|table| format!("{keyspace}.{table}")).collect();
        let names = names.join(", ");
        formatter.write_str(if names.is_empty() { keyspace } else { &names })
    }
}

/// The immediate result of a command that runs as a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StartedTask {
    /// The task that produces the command's result.
    pub task: TaskId,
}

impl StartedTask {
    /// Returns the task that `result` refers to, or `None` if it is an ordinary result.
    #[must_use]
    pub fn from_result(result: &serde_json::Value) -> Option<StartedTask> {
        // Serde would also accept an array of one number.
        StartedTask::deserialize(result).ok().filter(|_| result.is_object())
    }
}

/// The options of a manual repair. The default repairs all ranges of all tables on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairOptions {
    /// The tables to repair.
    #[serde(flatten)]
    pub scope: TableSelection,
    /// Limits the repair to the ranges whose first replica is this node.
    pub primary_only: bool,
    /// Limits the repair to the token range `(start, end]`, which may wrap around.
    pub tokens: Option<(i64, i64)>,
    /// Limits the repair to the replicas in these data centers, unless empty.
    pub data_centers: Vec<String>,
    /// Limits the repair to the replicas in this node's data center.
    pub local_data_center: bool,
    /// Limits the repair to the replicas with these addresses or host ids, unless empty.
    pub hosts: Vec<String>,
    /// Omits down replicas instead of failing.
    pub force: bool,
    /// Only measures the differences.
    pub preview: bool,
}

/// An admin response: either a result or an error.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Response {
    /// See [`VERSION`].
    pub version: u32,
    /// The command's result, on success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<serde_json::Value>,
    /// The error message, on failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_request_round_trips() {
        let line = r#"{"version":1,"command":"flush","keyspace":"shop","tables":["orders"]}"#;
        let request: Request = serde_json::from_str(line).unwrap();
        let scope = TableSelection { keyspace: Some("shop".into()), tables: vec!["orders".into()] };
        assert_eq!(request, Request { version: 1, command: Command::Flush(scope) });
        assert_eq!(serde_json::to_string(&request).unwrap(), line);
        assert!(serde_json::from_str::<Request>(r#"{"version":1,"command":"explode"}"#).is_err());
    }
}
