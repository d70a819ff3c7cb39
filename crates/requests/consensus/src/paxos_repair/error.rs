//! Why a Paxos repair has failed, and what it waits for.

use std::net::SocketAddr;

use helenus_cluster::error::MetadataError;

/// Removing only the nodes would leave their replicas counted in every global quorum.
const DATA_CENTER_REMEDY: &str = "start its nodes or, if it is lost, set its replication factor to 0 \
    in every keyspace (see \"Remove a lost data center\" in docs/operate/scale.md)";

pub(super) type Result<T, E = PaxosRepairError> = std::result::Result<T, E>;

/// The reason that a Paxos repair was not recorded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PaxosRepairError {
    #[error(
        "the Paxos repair of keyspace {keyspace} needs a quorum of every range (unavailable \
         nodes: {unavailable:?}): start or remove them"
    )]
    NoQuorum { keyspace: String, unavailable: Vec<SocketAddr> },
    #[error(
        "the Paxos repair of keyspace {keyspace} needs data center {data_center} (unavailable \
         nodes: {unavailable:?}): {DATA_CENTER_REMEDY}"
    )]
    DataCenterDown { keyspace: String, data_center: String, unavailable: Vec<SocketAddr> },
    #[error(
        "the Paxos repair of keyspace {keyspace} did not finish on {nodes:?}, which are up: try \
         again, and look for a fault of their disks or links in `helenus status` and their logs"
    )]
    Unfinished { keyspace: String, nodes: Vec<SocketAddr> },
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

impl PaxosRepairError {
    /// Returns whether the repair may succeed later without a restart or an upgrade.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoQuorum { .. } | Self::DataCenterDown { .. } | Self::Unfinished { .. } => true,
            Self::Metadata(error) => error.is_retryable(),
        }
    }

    /// Describes what the periodic repair waits for, and the remedy.
    pub(super) fn describe_wait(&self) -> String {
        let list = |nodes: &[SocketAddr]| {
            nodes.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(", ")
        };
        let reason = match self {
            Self::NoQuorum { keyspace, unavailable } => format!(
                "{}, which some ranges of keyspace {keyspace} need: start or remove each node",
                list(unavailable)
            ),
            Self::DataCenterDown { keyspace, data_center, unavailable } => format!(
                "data center {data_center}, which replicates keyspace {keyspace} (unavailable \
                 nodes: {}): {DATA_CENTER_REMEDY}",
                list(unavailable)
            ),
            Self::Unfinished { keyspace, nodes } => format!(
                "{} to finish the rounds of keyspace {keyspace}: look for a fault of disks or \
                 links in `helenus status` and the logs",
                list(nodes)
            ),
            Self::Metadata(error) => format!("the metadata log: {error}"),
        };
        format!("{reason}. Until then, some Paxos state cannot be purged")
    }
}
