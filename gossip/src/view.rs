//! Immutable snapshots of gossip state for readers. They omit heartbeats and other rapidly changing
//! fields.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::id::{Generation, HostId};
use crate::state::{
    ApplicationStates, StateKey, Status, VersionedValue, decode_address, decode_u64,
};

/// A snapshot of one node's endpoint state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointView {
    /// The node's host id.
    pub host: HostId,
    /// The node's generation.
    pub generation: Generation,
    /// Whether the node is marked up. Always true for the local node.
    pub up: bool,
    /// The node's status; `None` if it is unset or from a newer release.
    pub status: Option<Status>,
    /// The internode address.
    pub address: Option<SocketAddr>,
    /// The client address.
    pub client_address: Option<SocketAddr>,
    /// The data center.
    pub data_center: Option<Arc<str>>,
    /// The rack.
    pub rack: Option<Arc<str>>,
    /// Bytes of data stored.
    pub load: Option<u64>,
    /// The latest metadata epoch applied.
    pub metadata_epoch: Option<u64>,
    /// The metadata epoch that peers must have applied to serve this node's requests.
    pub required_epoch: Option<u64>,
    /// The highest feature level supported.
    pub feature_level: Option<u64>,
    /// The bits of [`StateKey::CONDITIONS`]; 0 if it is unset.
    pub conditions: u64,
    /// All application states, including unknown keys, in ascending version order.
    pub values: Vec<VersionedValue>,
}

impl EndpointView {
    pub(crate) fn new(
        host: HostId,
        generation: Generation,
        up: bool,
        entries: &ApplicationStates,
    ) -> Self {
        let value = |key| entries.get(key).map(|entry| &*entry.value);
        let text = |key| value(key).and_then(|v| std::str::from_utf8(v).ok()).map(Arc::from);
        let number = |key| value(key).and_then(decode_u64);
        EndpointView {
            host,
            generation,
            up,
            status: value(StateKey::STATUS).and_then(Status::from_value),
            address: value(StateKey::ADDRESS).and_then(decode_address),
            client_address: value(StateKey::CLIENT_ADDRESS).and_then(decode_address),
            data_center: text(StateKey::DATA_CENTER),
            rack: text(StateKey::RACK),
            load: number(StateKey::LOAD),
            metadata_epoch: number(StateKey::METADATA_EPOCH),
            required_epoch: number(StateKey::REQUIRED_EPOCH),
            feature_level: number(StateKey::FEATURE_LEVEL),
            conditions: number(StateKey::CONDITIONS).unwrap_or(0),
            values: entries.iter().cloned().collect(),
        }
    }
}

/// A node's heartbeat and failure detector status at one instant.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct HeartbeatStatus {
    /// The node's host id.
    pub host: HostId,
    /// The heartbeat version.
    pub heartbeat: u64,
    /// Time since the last heartbeat arrived.
    pub silence: Duration,
    /// The suspicion level; see [`crate::Config::phi_threshold`]. `None` for the local node and
    /// departed nodes, which are not monitored.
    pub phi: Option<f64>,
}

/// A snapshot of all nodes, sorted by host id. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GossipView {
    nodes: Arc<[Arc<EndpointView>]>,
}

impl GossipView {
    pub(crate) fn new(nodes: Vec<Arc<EndpointView>>) -> Self {
        GossipView { nodes: nodes.into() }
    }

    /// Iterates over all nodes, including the local node and departed nodes that are not yet
    /// evicted.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &EndpointView> {
        self.nodes.iter().map(|node| &**node)
    }

    /// Returns whether both views are the same snapshot, rather than merely equal.
    #[must_use]
    pub fn ptr_eq(&self, other: &GossipView) -> bool {
        Arc::ptr_eq(&self.nodes, &other.nodes)
    }

    /// Returns whether both views have the same nodes, generations, liveness and addresses.
    #[must_use]
    pub fn has_same_endpoints(&self, other: &GossipView) -> bool {
        let endpoint = |node: &EndpointView| {
            (node.host, node.generation, node.up, node.address, node.client_address)
        };
        let mut pairs = self.nodes.iter().zip(other.nodes.iter());
        self.nodes.len() == other.nodes.len()
            && pairs.all(|(own, other)| Arc::ptr_eq(own, other) || endpoint(own) == endpoint(other))
    }

    /// Returns the node with the given host id.
    #[must_use]
    pub fn get(&self, host: HostId) -> Option<&EndpointView> {
        let index = self.nodes.binary_search_by_key(&host, |node| node.host).ok()?;
        self.nodes.get(index).map(|node| &**node)
    }
}
