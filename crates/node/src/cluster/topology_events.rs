//! Topology and status events for drivers, derived from the cluster metadata and gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cql_lite::wire::{Event, StatusChangeKind, TopologyChangeKind};
use helenus_common::HostId;
use helenus_gossip::GossipView;

use helenus_cluster::members::MemberState;
use helenus_cluster::state::ClusterState;

/// The state of a node as last reported to drivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NotifiedNode {
    /// The native protocol address.
    address: SocketAddr,
    /// Whether the node is up and has published a client address.
    is_serving: bool,
}

/// The cluster state as last reported to drivers.
#[derive(Debug, Default)]
pub(super) struct NotifiedState {
    nodes: Option<BTreeMap<HostId, NotifiedNode>>,
}

impl NotifiedState {
    /// Returns the events since the previous call. The first call only records a baseline, which
    /// drivers read when they connect.
    pub(super) fn diff(
        &mut self,
        local_id: &HostId,
        state: &ClusterState,
        view: &GossipView,
    ) -> Vec<Event> {
        let mut current = BTreeMap::new();
        for member in state.members.all().filter(|member| member.host_id != *local_id) {
            if !matches!(member.state, MemberState::Normal | MemberState::Leaving) {
                continue;
            }
            let endpoint_state = view.get(member.host_id);
            let is_serving =
                endpoint_state.is_some_and(|node| node.up && node.client_address.is_some());
            current
                .insert(member.host_id, NotifiedNode { address: member.cql_address, is_serving });
        }
        let Some(previous) = self.nodes.replace(current.clone()) else { return Vec::new() };
        let mut events = Vec::new();
        for (host_id, old) in &previous {
            let new = current.get(host_id);
            if old.is_serving && new.is_none_or(|new| !new.is_serving) {
                events.push(Event::Status(StatusChangeKind::Down, old.address));
            }
            if new.is_none_or(|new| new.address != old.address) {
                events.push(Event::Topology(TopologyChangeKind::RemovedNode, old.address));
            }
        }
        for (host_id, new) in &current {
            let old = previous.get(host_id).filter(|old| old.address == new.address);
            if old.is_none() {
                events.push(Event::Topology(TopologyChangeKind::NewNode, new.address));
            }
            if new.is_serving && old.is_none_or(|old| !old.is_serving) {
                events.push(Event::Status(StatusChangeKind::Up, new.address));
            }
        }
        events
    }
}
