//! Fenced members: those that the cluster no longer communicates with, because their data or their
//! metadata log may be out of date.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use helenus_gossip::HostId;

use crate::members::{Member, MemberState};
use crate::state::ClusterState;

/// The reason a member is fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// It was decommissioned or removed, or its join was aborted.
    Left,
    /// The member at this address has replaced it.
    Replaced(SocketAddr),
    /// An operator declared it lost when recovering the Raft group.
    Lost,
    /// The member at this address is replacing it.
    BeingReplaced(SocketAddr),
    /// It is being removed.
    BeingRemoved,
}

impl Fence {
    /// Returns `false` if aborting an operation lifts the fence.
    pub fn is_permanent(self) -> bool {
        !matches!(self, Fence::BeingReplaced(_) | Fence::BeingRemoved)
    }

    /// Describes the fence to the operator of `host`.
    pub fn describe(self, host: HostId) -> String {
        let cause = match self {
            Fence::Left => "it was decommissioned or removed, or its join was aborted".to_owned(),
            Fence::Replaced(by) => format!("it was replaced by the node at {by}"),
            Fence::Lost => "it was declared lost in `helenus recovermetadata`".to_owned(),
            Fence::BeingReplaced(by) => format!("it is being replaced by the node at {by}"),
            Fence::BeingRemoved => "it is being removed".to_owned(),
        };
        format!("node {host} has left its cluster: {cause}")
    }
}

impl ClusterState {
    /// Returns whether `host` is a fenced member.
    pub fn is_fenced(&self, host: &HostId) -> bool {
        let replacement = self.members.replacement_of(host).map(|m| m.internode_address);
        self.members.get(host).is_some_and(|member| self.fence(member, replacement).is_some())
    }

    /// Returns all fenced members, including those that have left.
    pub fn fenced_members(&self) -> BTreeMap<HostId, Fence> {
        let replacements: BTreeMap<HostId, SocketAddr> = (self.members.active())
            .filter_map(|member| Some((member.replaces?, member.internode_address)))
            .collect();
        let fences = self.members.all().filter_map(|member| {
            let replacement = replacements.get(&member.host_id).copied();
            Some((member.host_id, self.fence(member, replacement)?))
        });
        fences.collect()
    }

    fn fence(&self, member: &Member, replacement: Option<SocketAddr>) -> Option<Fence> {
        match (member.state, replacement) {
            (MemberState::Left, by) => Some(by.map_or(Fence::Left, Fence::Replaced)),
            _ if self.lost_members.contains(&member.host_id) => Some(Fence::Lost),
            (MemberState::Removing, _) => Some(Fence::BeingRemoved),
            (_, by) => by.map(Fence::BeingReplaced),
        }
    }
}
