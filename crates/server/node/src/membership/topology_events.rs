//! Topology and status events for drivers, derived from the cluster metadata and gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use cql_lite::wire::{Event, StatusChangeKind, TopologyChangeKind};
use helenus_gossip::{GossipView, HostId};
use helenus_request::internal_clients::InternalClients;
use helenus_transport::AddressTranslator;

use helenus_cluster::members::{Member, MemberState, Members};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;

use crate::membership::Addresses;

/// Returns the peers that drivers should know, by client address: those that own ranges.
///
/// Drivers expect one node per address. The log lists two while addresses are being reassigned, or
/// if a member has moved to the address of a dead one. The live, most recently started one wins.
pub fn visible_members<'a>(
    local: &Addresses,
    local_id: &HostId,
    state: &'a ClusterState,
    view: &GossipView,
) -> BTreeMap<SocketAddr, &'a Arc<Member>> {
    let rank = |member: &Member| {
        let node = view.get(member.host_id)?;
        Some((node.up && node.address == Some(member.internode_address), node.generation))
    };
    let mut by_address: BTreeMap<SocketAddr, &Arc<Member>> = BTreeMap::new();
    for member in state.members.all() {
        let owns_ranges = matches!(
            member.state,
            MemberState::Normal | MemberState::Leaving | MemberState::Removing
        );
        if owns_ranges && member.host_id != *local_id && member.cql_address != local.clients {
            let entry = by_address.entry(member.cql_address).or_insert(member);
            if rank(member) > rank(entry) {
                *entry = member;
            }
        }
    }
    by_address
}

/// Reports internode IP addresses to the clients in `cluster.internal_client_networks`.
#[derive(Debug)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct InternalAddresses {
    pub clients: InternalClients,
    /// Weak, so that the event hub does not keep the metadata log open.
    pub metadata: Weak<Metadata>,
}

impl AddressTranslator for InternalAddresses {
    fn translate(&self, client: SocketAddr, node: SocketAddr) -> SocketAddr {
        let internal = self.clients.port_for(client.ip()).and_then(|port| {
            let state = self.metadata.upgrade()?.state();
            let members = state.members.all().filter(|member| member.cql_address == node);
            // A replaced member may have had the same client address.
            let member = members.min_by_key(|member| member.state == MemberState::Left)?;
            Some(SocketAddr::new(member.internode_address.ip(), port))
        });
        internal.unwrap_or(node)
    }
}

/// The state of a node as last reported to drivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NotifiedNode {
    host_id: HostId,
    /// Whether the node is up and has published a client address.
    is_serving: bool,
}

/// The cluster state as last reported to drivers.
#[derive(Debug, Default)]
pub(crate) struct NotifiedState {
    /// By client address, which is how events identify a node.
    nodes: Option<BTreeMap<SocketAddr, NotifiedNode>>,
    members: Arc<Members>,
}

impl NotifiedState {
    /// Returns the events since the previous call. The first call only records a baseline, which
    /// drivers read when they connect.
    pub(crate) fn diff(
        &mut self,
        local: &Addresses,
        local_id: &HostId,
        state: &ClusterState,
        view: &GossipView,
    ) -> Vec<Event> {
        let mut current = BTreeMap::new();
        for (address, member) in visible_members(local, local_id, state, view) {
            let host_id = member.host_id;
            let is_serving =
                view.get(host_id).is_some_and(|node| node.up && node.client_address.is_some());
            current.insert(address, NotifiedNode { host_id, is_serving });
        }
        let old_members = std::mem::replace(&mut self.members, state.members.clone());
        let Some(previous) = self.nodes.replace(current.clone()) else { return Vec::new() };
        let mut events = Vec::new();
        for (address, old) in &previous {
            let new = current.get(address).filter(|new| new.host_id == old.host_id);
            if old.is_serving && new.is_none_or(|new| !new.is_serving) {
                events.push(Event::Status(StatusChangeKind::Down, *address));
            }
            if new.is_none() {
                events.push(Event::Topology(TopologyChangeKind::RemovedNode, *address));
            }
        }
        for (address, new) in &current {
            let old = previous.get(address).filter(|old| old.host_id == new.host_id);
            if old.is_none() {
                events.push(Event::Topology(TopologyChangeKind::NewNode, *address));
            }
            if new.is_serving && old.is_none_or(|old| !old.is_serving) {
                events.push(Event::Status(StatusChangeKind::Up, *address));
            }
        }
        // This node may have moved too, and a driver listens to one node only.
        for member in state.members.active() {
            let Some(old) = old_members.get(&member.host_id) else { continue };
            if old.state == MemberState::Normal && old.target_tokens() != member.target_tokens() {
                events.push(Event::Topology(TopologyChangeKind::MovedNode, member.cql_address));
            }
        }
        events
    }
}
