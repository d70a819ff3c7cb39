//! Gossip events and metrics counters.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::id::{ClusterId, Generation, HostId};
use crate::shadow::ShadowReport;
use crate::state::StateKey;

/// A change in endpoint state or liveness.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A new node was discovered. `Up` follows separately if it is alive.
    Discovered(HostId),
    /// A known node has a new generation, which replaces all of its previous state.
    Restarted(HostId),
    /// The node was marked up.
    Up(HostId),
    /// The node was marked down.
    Down(HostId),
    /// One of a node's application states changed.
    Changed {
        /// The node.
        host: HostId,
        /// The changed application state.
        key: StateKey,
    },
    /// The node has permanently left the cluster.
    Left(HostId),
    /// The node was removed from the cluster.
    Removed(HostId),
    /// The node's endpoint state was evicted.
    Evicted(HostId),
    /// Another process announces a newer generation of our host id. One of the two must stop.
    DuplicateHostId {
        /// The other process's generation.
        generation: Generation,
    },
    /// A message arrived from a node with a different cluster name.
    ClusterNameMismatch {
        /// The node's address.
        address: SocketAddr,
        /// The node's cluster name.
        name: Arc<str>,
    },
    /// Peers have removed this node. It stops gossiping, and its host id cannot be reused.
    LocalNodeRemoved,
    /// The shadow round has ended. Call `announce` next.
    ShadowRoundComplete(ShadowReport),
    /// Events were dropped. Reread the view and assume that anything may have changed.
    Overflow,
}

/// A seed's response in the shadow round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SeedResponse {
    /// The seed's address.
    pub address: SocketAddr,
    /// The seed's host id.
    pub host: HostId,
    /// The seed's cluster, or `None` if its data directory belongs to none yet.
    pub cluster_id: Option<ClusterId>,
    /// Whether the seed is itself in shadow mode, and so has no endpoint states to share.
    pub in_shadow: bool,
}

/// Gossip counters since startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Gossip rounds run.
    pub rounds: u64,
    /// Exchanges that timed out.
    pub exchanges_timed_out: u64,
    /// Incoming SYNs responded to.
    pub responses: u64,
    /// Incoming SYNs dropped by the per-interval limit.
    pub responses_throttled: u64,
    /// Messages from another cluster.
    pub rejected_cluster: u64,
    /// Messages that arrived after their exchange ended. Their states were still applied.
    pub late_messages: u64,
    /// States whose generation is too far in the future.
    pub rejected_generation: u64,
    /// Nodes rejected because of the node limit.
    pub rejected_node_limit: u64,
    /// Local process pauses longer than a few rounds.
    pub local_pauses: u64,
    /// Nodes convicted by the failure detector.
    pub convictions: u64,
    /// Outgoing messages dropped because the caller did not take them.
    pub outputs_dropped: u64,
    /// The longest heartbeat gap, in microseconds, of a node that stayed up.
    pub silence_micros_max: u64,
}
