//! Errors of the metadata service, and their mapping to native protocol errors.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::encoding::DecodeError;
use helenus_request::error::Error as ClientError;
use helenus_schema::SchemaError;

use crate::feature_level::UnsupportedLevel;
use crate::members::MemberState;
use crate::metadata_log::MetadataLogError;
use crate::operation::{OperationId, OperationPhase};
use crate::raft::ENTRY_BYTES_MAX;
use crate::ring::RingError;

/// An entry or snapshot cannot be decoded or applied. A retry with the same input always fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum StateError {
    #[error("metadata log: {0}")]
    Malformed(#[from] DecodeError),
    #[error(
        "metadata log: {subject} has format version {version}, but this build supports up to \
         {supported}: use the release that wrote it"
    )]
    UnsupportedVersion { subject: &'static str, version: u8, supported: u8 },
    #[error("metadata log: entry {index} does not follow epoch {epoch}")]
    OutOfOrder { index: u64, epoch: u64 },
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error(transparent)]
    Schema(#[from] SchemaError),
    #[error(transparent)]
    Role(#[from] helenus_auth::RoleError),
}

/// A join request or member state transition is not allowed in the current cluster state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MembershipError {
    #[error("no member has that host id")]
    UnknownMember,
    #[error("invalid member state transition from {from} to {to}")]
    InvalidTransition { from: MemberState, to: MemberState },
    #[error("the last member cannot leave")]
    LastMember,
    #[error("no other member is a metadata voter yet; retry shortly")]
    LastVoter,
    #[error("there is no operation {0}; `helenus operations` lists them")]
    UnknownOperation(OperationId),
    #[error("operation {0} is already {1}")]
    OperationFinished(OperationId, OperationPhase),
    #[error(
        "operation {0} cannot be aborted: ownership has changed and the new replicas serve reads; \
         let it complete, then reverse it with another operation"
    )]
    OwnershipChanged(OperationId),
    #[error(
        "the node belongs to another cluster, whose only copy it may hold: check cluster.seeds, or \
         join with a new data directory and keep this one"
    )]
    ForeignCluster,
    #[error(
        "member {host} has the address {address} and is alive; if it has moved, this node joins \
         once it has announced its new address"
    )]
    AddressInUse { host: HostId, address: SocketAddr },
    #[error("cluster.replace_address: {0} is alive: stop it permanently, or unset the option")]
    ReplacingLiveMember(String),
    #[error(
        "cluster.replace_address: no member has the name, address or host id {0}: choose one from \
         `helenus status`, or unset the option"
    )]
    NothingToReplace(String),
    #[error(
        "members {0} and {1} have the same address: set cluster.replace_address to the host id \
         of the one to replace"
    )]
    AmbiguousPredecessor(HostId, HostId),
    #[error(
        "node_name {name} belongs to the member at {address}: give each node a name of its own, or \
         stop that member permanently and start this node with an empty data directory to replace it"
    )]
    NameInUse { name: String, address: SocketAddr },
    #[error(
        "member {0} is down and has no name, so it may be this node's former self. Start it or, if \
         its data is lost, run `helenus removenode {0}` on another node, after which this node \
         joins as a new member"
    )]
    UnnamedMemberIsDown(HostId),
    #[error("the member at {0} has no name: give it a node_name that no other member has")]
    UnnamedMember(SocketAddr),
    #[error(
        "no name in data center {data_center} consists of '{prefix}' and a number: `helenus status` \
         lists the names"
    )]
    UnknownPrefix { prefix: String, data_center: String },
    #[error("{0} is down: start it, or remove it with `helenus removenode`, and try again")]
    MemberIsDown(String),
    #[error("{0} is drained, so it cannot take over data: restart it")]
    MemberIsDrained(String),
    #[error("{0} cannot take over data, because its disk is full or failing: see `helenus status`")]
    MemberCannotWrite(String),
    #[error("{0} is joining: try again once `helenus operations` shows that it has finished")]
    MemberIsJoining(String),
    #[error(
        "keyspace {keyspace} has replication factor {factor}, but only {remaining} nodes would \
         remain: lower the replication factor"
    )]
    TooFewNodes { keyspace: String, factor: usize, remaining: usize },
    #[error("{subject} would have no quorum without this node: wait for {absent}")]
    NeededForQuorum { subject: String, absent: String },
    #[error(
        "this node is the only replica of rows of keyspace {keyspaces}, which are lost with its \
         disk: raise the replication factor and wait for that in `helenus operations` or, for a \
         restart, pass --allow-unavailable"
    )]
    OnlyReplica { keyspaces: String },
    #[error("member {0} is being removed; this node joins as a new member afterwards")]
    BeingRemoved(HostId),
    #[error(
        "cannot replace member {host}, which is in data center {data_center}, rack {rack}: set \
         data_center and rack to these values, or run `helenus removenode {host}` on another \
         node, after which this node joins as a new member"
    )]
    LocationMismatch { host: HostId, data_center: String, rack: String },
    #[error(
        "cannot replace member {host}: its ranges lack a live quorum in keyspaces {keyspaces} \
         (replicas down: {down}). Start the other replicas, if there are any, or accept the loss \
         of data with `helenus removenode --force {host}` on another node, after which this node \
         joins as a new member"
    )]
    NoLiveQuorum { host: HostId, keyspaces: String, down: String },
    #[error(
        "only {reachable} of {voters} metadata voters are reachable: start {absent} or, if they \
         are lost permanently, run `helenus recovermetadata` on a surviving node"
    )]
    NoMajority { reachable: usize, voters: usize, absent: String },
    #[error("a majority of the metadata voters is reachable, so no recovery is needed")]
    MajorityIsAlive,
    #[error("{0} is alive: name only nodes that are lost permanently")]
    LostMemberIsAlive(String),
    #[error(
        "these members are unreachable: {0}. Start each of them, or declare it lost permanently by \
         adding it to the arguments of `helenus recovermetadata`"
    )]
    UnaccountedMembers(String),
    #[error("the metadata log changed during the recovery: run the command again")]
    RecoveryRaced,
    #[error(
        "{0}, which has the newest metadata, did not confirm the recovery: check its log, and run \
         the command again"
    )]
    RecoveryUnconfirmed(String),
    #[error(
        "cannot finalize the upgrade to feature level {level}: {members}. Start every member with \
         the new release, or remove those that are lost, and run the command again"
    )]
    UpgradeIncomplete { level: u32, members: String },
    #[error("the cluster has reached the maximum number of members")]
    TooManyMembers,
    #[error(
        "a node that began as an embedded database has the only copy of keyspace {keyspace}, whose \
         replication does not name its data center: run `ALTER KEYSPACE \"{keyspace}\" WITH \
         replication = {{'class': 'NetworkTopologyStrategy', '{data_center}': 1}}` on it, and \
         raise the factor once other nodes have joined (keyspaces to alter: {count})"
    )]
    UnownedSingleCopy { keyspace: String, data_center: String, count: usize },
    #[error(
        "a node that began as an embedded database has the only copy of keyspace {keyspace}, which \
         could not reach a quorum on that node and the joining one: run `ALTER KEYSPACE \
         \"{keyspace}\" WITH replication = {{'class': 'NetworkTopologyStrategy', '{data_center}': \
         1}}` on it, and raise the factor once the nodes have joined (keyspaces to alter: {count})"
    )]
    SingleCopyWouldLoseQuorum { keyspace: String, data_center: String, count: usize },
    #[error(
        "the node at {peer} is joining a node that began as an embedded database, and those two \
         could not serve a quorum of keyspace {keyspace} with this replication: use a factor of 1 \
         and change it once the nodes have joined, or end the join with `helenus operations abort`"
    )]
    ReplicationDuringFirstJoin { keyspace: String, peer: SocketAddr },
    #[error(
        "a node with this host id has left the cluster: to rejoin, move its data directory aside"
    )]
    HostIdRetired,
    #[error(
        "a node with this host id is up at {0}: two nodes must not run from copies of one data \
         directory"
    )]
    HostIdInUse(SocketAddr),
    #[error(
        "a node with this host id is a member but has lost its data directory: restore that, or \
         move what is left of it aside to replace the member"
    )]
    DataDirectoryLost,
}

/// The reason that a change was not committed in time, as far as its proposer can tell.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CommitObstacle {
    #[error(
        "it needs a majority of the metadata voters, {majority} of {voters}, and these are down: \
         {down}. Start them or, if they are lost permanently, run `helenus recovermetadata`"
    )]
    NoMajority { majority: usize, voters: usize, down: String },
    #[error("this node's disk is stalled, full or has failed: use another node")]
    LocalDisk,
    #[error(
        "this node knows no metadata leader: check the voters' disks and links with `helenus status`"
    )]
    NoLeader,
    #[error(
        "the metadata leader, {0}, or this node is busy or slow: check them with `helenus status`, \
         and try again"
    )]
    SlowLeader(String),
    #[error("the node is stopping")]
    Stopping,
}

/// An error from opening or changing the cluster metadata.
#[derive(Clone, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MetadataError {
    #[error("cannot change cluster metadata: the metadata service is not running")]
    NotRunning,
    #[error("the node is stopping")]
    Stopping,
    #[error("this node has left the cluster")]
    Left,
    #[error(
        "the change was not committed within {timeout:?}: {obstacle}{}",
        if *.may_commit { "; it may still take effect" } else { "" }
    )]
    CommitTimeout { timeout: Duration, obstacle: CommitObstacle, may_commit: bool },
    /// The leader rejected the proposal, for the given reason.
    #[error("{0}")]
    Rejected(String),
    /// A seed was unreachable or rejected the join request.
    #[error("cannot join the cluster through {seed}: {reason}")]
    Join { seed: SocketAddr, reason: String },
    /// The join may proceed once it is confirmed that this member has stayed unreachable.
    #[error("member {0} is unreachable, but may be restarting")]
    PredecessorSuspected(HostId),
    /// `cluster.replace_address` or `node_name` names no member that can be replaced.
    #[error("{0}")]
    InvalidReplacement(String),
    #[error("the cluster {0}")]
    UnsupportedLevel(UnsupportedLevel),
    /// This node has met a member that serves at a level below the lowest of this build.
    #[error(
        "the cluster still runs at feature level {0}, which this release does not serve: upgrade it \
         first, as docs/operate/upgrade.md describes, or run the cluster's release on this node. \
         If `helenus operations` lists a join of this node, abort it"
    )]
    LegacyCluster(u32),
    #[error("the column types contain too many nested types")]
    TypeTooComplex,
    #[error("a name, option or type exceeds its size limit: {0}")]
    FieldTooLarge(StateError),
    #[error("a change of {0} bytes exceeds the limit of {ENTRY_BYTES_MAX} bytes")]
    ChangeTooLarge(usize),
    #[error(
        "the schema would take {bytes} bytes, exceeding the limit of {max}: drop \
         unused schema objects"
    )]
    SchemaTooLarge { bytes: usize, max: usize },
    #[error(
        "the schema would have {columns} columns and fields, above the limit of {max}; drop unused \
         tables or types"
    )]
    TooManyColumns { columns: usize, max: usize },
    #[error(
        "Cannot drop {table}, because other tables may depend on its unfinished transactions and \
         {reason}; see docs/build/transactions.md"
    )]
    UnresolvedTransactions { table: String, reason: String },
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    State(#[from] StateError),
    /// A file passes its checksums, but its contents cannot be decoded or applied.
    #[error("{path}: {source}")]
    Replay { path: PathBuf, source: StateError },
    #[error(transparent)]
    Log(Arc<MetadataLogError>),
    /// The [`Applier`](crate::metadata::Applier) failed. Its error reaches the client unchanged.
    #[error(transparent)]
    Applier(ClientError),
}

impl MetadataError {
    /// Returns whether the same operation may succeed later on this node, without a restart or
    /// operator action.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::CommitTimeout { .. }
            | Self::Rejected(_)
            | Self::Join { .. }
            | Self::Membership(MembershipError::LastVoter) => true,
            Self::Log(error) => matches!(**error, MetadataLogError::Shortage { .. }),
            Self::Applier(error) => error.is_overloaded(),
            _ => false,
        }
    }
}

impl From<MetadataLogError> for MetadataError {
    fn from(error: MetadataLogError) -> MetadataError {
        MetadataError::Log(Arc::new(error))
    }
}

impl From<MetadataError> for ClientError {
    fn from(error: MetadataError) -> ClientError {
        match error {
            MetadataError::Applier(error) => error,
            MetadataError::TypeTooComplex
            | MetadataError::FieldTooLarge(_)
            | MetadataError::ChangeTooLarge(_)
            | MetadataError::SchemaTooLarge { .. }
            | MetadataError::TooManyColumns { .. }
            | MetadataError::UnresolvedTransactions { .. }
            | MetadataError::Membership(_) => ClientError::invalid(error.to_string()),
            _ => ClientError::server(error.to_string()),
        }
    }
}

impl From<StateError> for ClientError {
    fn from(error: StateError) -> ClientError {
        MetadataError::State(error).into()
    }
}

#[cfg(test)]
mod tests {
    use helenus_request::error::ErrorKind;

    use super::*;

    #[test]
    fn errors_map_to_protocol_codes_and_retryability() {
        let timeout = Duration::from_secs(10);
        let obstacle = CommitObstacle::NoLeader;
        let timed_out = MetadataError::CommitTimeout { timeout, obstacle, may_commit: true };
        assert!(timed_out.to_string().ends_with("`helenus status`; it may still take effect"));
        for (error, kind, is_retryable) in [
            (timed_out, ErrorKind::Server, true),
            (MetadataError::Left, ErrorKind::Server, false),
            (StateError::from(DecodeError::invalid("entry")).into(), ErrorKind::Server, false),
            (MetadataError::ChangeTooLarge(1 << 30), ErrorKind::Invalid, false),
            (MembershipError::LastMember.into(), ErrorKind::Invalid, false),
            (MembershipError::LastVoter.into(), ErrorKind::Invalid, true),
            (MetadataError::Applier(ClientError::overloaded("full")), ErrorKind::Overloaded, true),
        ] {
            assert_eq!(error.is_retryable(), is_retryable, "{error}");
            let message = error.to_string();
            assert_eq!(ClientError::from(error), ClientError::new(kind, message));
        }
    }
}
