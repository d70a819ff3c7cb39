//! What is said over the admin socket: one line of JSON each way, then it is closed.
//!
//! ```text
//! -> {"version":1,"command":"flush","keyspace":"shop","tables":["orders"]}
//! <- {"version":1,"result":null}
//! <- {"version":1,"error":"..."}
//! ```
//!
//! A request has at most [`REQUEST_BYTES_MAX`], an answer at most [`RESPONSE_BYTES_MAX`]. A node
//! answers a version that it does not speak with an error that says which it does.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The version of what is said.
pub const VERSION: u32 = 1;
/// Longest request, its line end included.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Longest answer.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Where the socket of the node on `data_dir` is.
#[must_use]
pub fn socket_path(data_dir: &Path) -> PathBuf {
    data_dir.join("admin.sock")
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// See [`VERSION`].
    pub version: u32,
    /// What to do.
    #[serde(flatten)]
    pub command: Command,
}

/// What a node can be asked to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "lowercase")]
pub enum Command {
    /// The node among the cluster's; answers a list of [`super::NodeStatus`].
    Status {
        /// What is owned counts the replicas of this keyspace; none: of all, if they are alike.
        keyspace: Option<String>,
    },
    /// The tokens of all nodes; answers a list of [`super::RingToken`].
    Ring {
        /// As for [`Command::Status`].
        keyspace: Option<String>,
    },
    /// The node; answers [`super::NodeInfo`].
    Info,
    /// The cluster; answers [`super::ClusterDescription`].
    DescribeCluster,
    /// What gossip knows; answers a list of [`super::GossipInfo`].
    GossipInfo,
    /// Who has a partition; answers a list of [`super::Endpoint`].
    GetEndpoints {
        /// The keyspace.
        keyspace: String,
        /// The table.
        table: String,
        /// The partition key, its components with colons between them.
        key: String,
    },
    /// What goes between nodes; answers [`super::NetStats`].
    NetStats,
    /// What waits inside of the node; answers [`super::PoolStats`].
    TpStats,
    /// How long clients' requests took; answers [`super::ProxyHistograms`].
    ProxyHistograms,
    /// Whether hints are taken; answers a boolean.
    StatusHandoff,
    /// Takes hints from now on.
    EnableHandoff,
    /// Takes no more hints until the node is restarted; what is kept is still delivered.
    DisableHandoff,
    /// What is kept for members that were away; answers a list of [`super::PendingHints`].
    ListPendingHints,
    /// Removes hints.
    TruncateHints {
        /// Of the member with this address or host id; none: of all.
        target: Option<String>,
    },
    /// Whether the node serves clients as a member of its cluster: answers a sentence, or fails
    /// with one.
    Ready,
    /// Writes memtables to SSTables, and waits for it.
    Flush(Scope),
    /// Merges the SSTables of each table, and waits for it.
    Compact {
        /// Which tables.
        #[serde(flatten)]
        scope: Scope,
        /// Only SSTables with partitions whose tokens are above the first and up to the second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tokens: Option<(i64, i64)>,
    },
    /// Merges these SSTables, those of each table by themselves, and waits for it.
    CompactFiles {
        /// Their paths, or the names of their files.
        files: Vec<String>,
    },
    /// What is being compacted; answers [`super::CompactionStats`].
    CompactionStats,
    /// Stops what is being compacted; answers how many compactions these were.
    StopCompaction,
    /// Says how fast compactions may write until the node is restarted.
    SetCompactionThroughput {
        /// 0 is as fast as they can.
        bytes_per_second: u64,
    },
    /// Reads every byte of the SSTables of each table, and waits for it; answers how many there
    /// are, or fails and names those that are damaged.
    Verify(Scope),
    /// Takes no more requests, and flushes everything.
    Drain,
    /// Leaves the cluster for good, and waits for it.
    Decommission {
        /// Also if a keyspace cannot keep all its replicas.
        force: bool,
    },
    /// Removes another node that is lost and owns nothing.
    RemoveNode {
        /// Its address or host id.
        target: String,
    },
    /// Answers a list of [`super::TableFigures`].
    TableStats {
        /// Keyspaces, and tables as `keyspace.table`; none: all.
        names: Vec<String>,
    },
    /// Answers a list of [`super::TableHistograms`].
    TableHistograms {
        /// Keyspaces, and tables as `keyspace.table`; none: all.
        names: Vec<String>,
    },
    /// Takes damaged SSTables out of their tables; answers where their files are now.
    SetAside {
        /// Their paths, or the names of their files.
        files: Vec<String>,
    },
    /// Takes a snapshot; answers its tag.
    Snapshot {
        /// Its name; none: the time in milliseconds.
        tag: Option<String>,
        /// Keyspaces, and tables as `keyspace.table`; none: all.
        names: Vec<String>,
    },
    /// Answers a list of [`super::super::ListedSnapshot`].
    ListSnapshots,
    /// Removes a snapshot, or all; answers which.
    ClearSnapshot {
        /// Which; none: all.
        tag: Option<String>,
    },
}

impl Command {
    /// Whether it only looks: what else there is, is refused by a node that does not serve yet.
    #[must_use]
    pub fn only_looks(&self) -> bool {
        match self {
            Command::Status { .. }
            | Command::Ring { .. }
            | Command::Info
            | Command::DescribeCluster
            | Command::GossipInfo
            | Command::GetEndpoints { .. }
            | Command::NetStats
            | Command::TpStats
            | Command::ProxyHistograms
            | Command::CompactionStats
            | Command::StatusHandoff
            | Command::ListPendingHints
            | Command::Ready
            | Command::TableStats { .. }
            | Command::TableHistograms { .. }
            | Command::ListSnapshots => true,
            Command::EnableHandoff
            | Command::DisableHandoff
            | Command::TruncateHints { .. }
            | Command::Flush(_)
            | Command::Compact { .. }
            | Command::CompactFiles { .. }
            | Command::StopCompaction
            | Command::SetCompactionThroughput { .. }
            | Command::Verify(_)
            | Command::Drain
            | Command::Decommission { .. }
            | Command::RemoveNode { .. }
            | Command::SetAside { .. }
            | Command::Snapshot { .. }
            | Command::ClearSnapshot { .. } => false,
        }
    }
}

/// Some tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Of this keyspace; none: of all.
    pub keyspace: Option<String>,
    /// These; none: all.
    pub tables: Vec<String>,
}

/// An answer: a result or an error.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Response {
    /// See [`VERSION`].
    pub version: u32,
    /// What was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<serde_json::Value>,
    /// Why it could not be done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_lines_are_what_is_said() {
        let line = r#"{"version":1,"command":"flush","keyspace":"shop","tables":["orders"]}"#;
        let request: Request = serde_json::from_str(line).unwrap();
        let scope = Scope { keyspace: Some("shop".into()), tables: vec!["orders".into()] };
        assert_eq!(request, Request { version: 1, command: Command::Flush(scope) });
        assert_eq!(serde_json::to_string(&request).unwrap(), line);
        assert!(serde_json::from_str::<Request>(r#"{"version":1,"command":"explode"}"#).is_err());
    }
}
