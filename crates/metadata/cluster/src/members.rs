//! Cluster membership, as recorded in the metadata log.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_internode::Target;
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use super::raft;
use super::ring::{self, MEMBERS_MAX, NAME_BYTES_MAX, Ring, RingError, TOKENS_MAX};

pub use helenus_internode::BASE_LEVEL;

/// The highest feature level (disk and wire formats) that this build supports.
pub const FEATURE_LEVEL: u32 = 5;
/// The level from which the analyzers of text indexes fold accents.
pub const FOLDING_LEVEL: u32 = 5;
/// The level from which a backup has log tails and records what it lacks, and the nodes of a restore
/// share their downloads.
pub const BACKUP_LEVEL: u32 = 5;
/// Maximum number of voters in the metadata Raft group, except while a vote [moves](crate::voters).
/// Other members are learners.
pub const VOTERS_MAX: usize = 5;

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum MemberState {
    /// Bootstrapping: streams its ranges and receives writes as a pending replica, but owns nothing
    /// yet.
    #[n(1)]
    Joining = 1,
    /// Owns its ranges.
    #[n(2)]
    Normal = 2,
    /// Decommissioning: still owns its ranges while they are streamed to other nodes.
    #[n(3)]
    Leaving = 3,
    /// Permanently removed. The host id is never reused.
    #[n(4)]
    Left = 4,
    /// Removed from the ring. Becomes `Left` once the replicas of its former ranges have observed
    /// the removal.
    #[n(5)]
    LeftRing = 5,
    /// Has been assigned tokens but has not started joining. It receives no writes, and no request
    /// waits for it.
    #[n(6)]
    Registered = 6,
    /// Dead and being removed: owns its ranges until other members have streamed them.
    #[n(7)]
    Removing = 7,
}

impl std::fmt::Display for MemberState {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            MemberState::Joining => "joining",
            MemberState::Normal => "normal",
            MemberState::Leaving => "leaving",
            MemberState::Left => "left",
            MemberState::LeftRing => "left ring",
            MemberState::Registered => "registered",
            MemberState::Removing => "removing",
        })
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Member {
    /// The node's permanent host id.
    #[n(0)]
    pub host_id: HostId,
    /// The address for internode connections.
    #[n(1)]
    pub internode_address: SocketAddr,
    /// The address for client connections.
    #[n(2)]
    pub cql_address: SocketAddr,
    /// The member's data center.
    #[cbor(n(3), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub data_center: String,
    /// The member's rack.
    #[cbor(n(4), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub rack: String,
    /// The tokens that the member owns, or will own once it is normal, in ascending order. Empty
    /// once it has left.
    #[cbor(n(5), decode_with = "encoding::bounded::<TOKENS_MAX, _>")]
    pub tokens: Vec<i64>,
    /// The member's lifecycle state.
    #[n(6)]
    pub state: MemberState,
    /// The highest feature level that the member's build supports.
    #[n(7)]
    pub feature_level: u32,
    /// Whether the member is a voter in the metadata Raft group.
    #[n(8)]
    pub voter: bool,
    /// The dead member whose tokens this one takes over. The replaced member keeps its state until
    /// this one becomes `Normal`, and becomes `Left` in the same log entry. Never cleared.
    #[n(9)]
    pub replaces: Option<HostId>,
    /// The member's tokens after each remaining [step](crate::token_steps) of a join or a weight
    /// change. While the member is normal, the first step is a pending range movement.
    #[cbor(n(10), default)]
    pub token_steps: Vec<Vec<i64>>,
    /// The node's `node_name`, which outlives its address and its disk. Among the members that have
    /// not left, only a replacement shares a name, with the member that it replaces.
    #[cbor(n(11), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub name: Option<String>,
}

impl Member {
    /// Returns the member's name for a message, or its address if it has none.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.internode_address.to_string())
    }

    /// Returns the destination of requests to the member.
    pub fn target(&self) -> Target {
        Target { address: self.internode_address, host_id: Some(self.host_id) }
    }

    /// Returns whether the member has yet to own ranges.
    pub fn is_joining(&self) -> bool {
        matches!(self.state, MemberState::Registered | MemberState::Joining)
    }

    /// Returns the member's tokens after its last step.
    pub fn target_tokens(&self) -> &[i64] {
        self.token_steps.last().unwrap_or(&self.tokens)
    }

    /// Returns whether the member owns ranges and has steps left.
    pub fn is_moving(&self) -> bool {
        self.state == MemberState::Normal && !self.token_steps.is_empty()
    }

    /// Returns whether the remaining steps add tokens.
    pub fn is_growing(&self) -> bool {
        self.target_tokens().len() > self.tokens.len()
    }

    fn pending_tokens(&self) -> &[i64] {
        match self.token_steps.first() {
            Some(tokens) if self.is_moving() => tokens,
            _ => &self.tokens,
        }
    }

    /// Returns the tokens that the member has at any step.
    fn reserved_tokens(&self) -> &[i64] {
        if self.is_growing() { self.target_tokens() } else { &self.tokens }
    }

    /// Returns whether `id` is the member's host id, its internode address with or without the
    /// port, or its name with or without the part up to the last slash.
    pub fn is_identified_by(&self, id: &str) -> bool {
        let address = self.internode_address;
        let is_name = |name: &str| id == name || name.rsplit('/').next() == Some(id);
        id == self.host_id.to_string()
            || id == address.to_string()
            || id == address.ip().to_string()
            || self.name.as_deref().is_some_and(is_name)
    }

    /// Returns the member's representation in a ring.
    pub fn to_ring_member(&self) -> ring::Member {
        ring::Member {
            host_id: self.host_id,
            data_center: self.data_center.clone(),
            rack: self.rack.clone(),
            tokens: self.tokens.clone(),
        }
    }
}

/// All members, including those that have left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    by_host: BTreeMap<HostId, Arc<Member>>,
}

impl Members {
    /// Adds or replaces `member`.
    #[must_use]
    pub fn with_member(mut self, member: Member) -> Members {
        self.by_host.insert(member.host_id, Arc::new(member));
        self
    }

    /// Returns the member with the given host id.
    pub fn get(&self, host_id: &HostId) -> Option<&Arc<Member>> {
        self.by_host.get(host_id)
    }

    /// Returns whether the host is a former member.
    pub fn has_left(&self, host_id: &HostId) -> bool {
        self.get(host_id).is_some_and(|member| member.state == MemberState::Left)
    }

    /// Returns the member that has registered to replace `host`, or has replaced it, unless that
    /// member has left.
    pub fn replacement_of(&self, host: &HostId) -> Option<&Arc<Member>> {
        self.active().find(|member| member.replaces == Some(*host))
    }

    /// Returns the member that has `name`. During a replacement, that is the new member.
    pub fn named(&self, name: &str) -> Option<&Arc<Member>> {
        let namesakes = self.active().filter(|member| member.name.as_deref() == Some(name));
        namesakes.min_by_key(|member| self.replacement_of(&member.host_id).is_some())
    }

    /// Iterates over the members of a data center that have no name, and have not left.
    pub fn unnamed(&self, data_center: &str) -> impl Iterator<Item = &Arc<Member>> {
        self.active()
            .filter(move |member| member.name.is_none() && member.data_center == data_center)
    }

    /// Returns whether a replacement is streaming the ranges of `host`.
    pub fn is_being_replaced(&self, host: &HostId) -> bool {
        self.replacement_of(host).is_some_and(|member| member.state == MemberState::Joining)
    }

    /// Returns whether `host` is presumed lost permanently: it is being removed or replaced.
    pub fn is_being_removed(&self, host: &HostId) -> bool {
        self.get(host).is_some_and(|member| member.state == MemberState::Removing)
            || self.is_being_replaced(host)
    }

    /// Iterates over all members in host id order, including those that have left.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.by_host.values()
    }

    /// Iterates over the members that have not left, in host id order.
    pub fn active(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.by_host.values().filter(|member| member.state != MemberState::Left)
    }

    /// Iterates over the host ids of the [active](Self::active) members.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.active().map(|member| member.host_id)
    }

    /// Returns the Raft configuration: voters and learners.
    pub fn raft_config(&self) -> raft::Config {
        let host_ids = |voter: bool| -> BTreeSet<HostId> {
            let matching = self.active().filter(|member| member.voter == voter);
            matching.map(|member| member.host_id).collect()
        };
        raft::Config { voters: host_ids(true), learners: host_ids(false) }
    }

    /// Builds the ring of the members that currently own ranges.
    ///
    /// # Errors
    ///
    /// Fails if a token has two owners or there are too many members.
    pub fn ring(&self) -> Result<Ring, RingError> {
        use MemberState::{Leaving, Normal, Removing};
        let is_owner = |member: &Member| matches!(member.state, Normal | Leaving | Removing);
        self.ring_where(is_owner, |member| &member.tokens)
    }

    /// Builds the ring that results when all topology operations complete their current step.
    ///
    /// # Errors
    ///
    /// See [`Members::ring`].
    pub fn pending_ring(&self) -> Result<Ring, RingError> {
        self.future_ring(Member::pending_tokens)
    }

    /// Builds the ring that results when all topology operations complete their last step.
    ///
    /// # Errors
    ///
    /// See [`Members::ring`].
    pub fn target_ring(&self) -> Result<Ring, RingError> {
        self.future_ring(Member::target_tokens)
    }

    fn future_ring(&self, tokens: fn(&Member) -> &[i64]) -> Result<Ring, RingError> {
        use MemberState::{Joining, Normal};
        let joining = self.active().filter(|member| member.state == Joining);
        let replaced: BTreeSet<HostId> = joining.filter_map(|member| member.replaces).collect();
        let is_owner = |member: &Member| {
            matches!(member.state, Normal | Joining) && !replaced.contains(&member.host_id)
        };
        self.ring_where(is_owner, tokens)
    }

    /// Builds the ring of all members that hold tokens, used to keep tokens unique. A replacement
    /// stands in for the member whose tokens it shares.
    ///
    /// # Errors
    ///
    /// See [`Members::ring`].
    pub fn full_ring(&self) -> Result<Ring, RingError> {
        if self.by_host.len() > MEMBERS_MAX {
            return Err(RingError::TooManyMembers(self.by_host.len()));
        }
        let replaced: BTreeSet<HostId> = self.active().filter_map(|m| m.replaces).collect();
        self.ring_where(|member| !replaced.contains(&member.host_id), Member::reserved_tokens)
    }

    fn ring_where(
        &self,
        include: impl Fn(&Member) -> bool,
        tokens: fn(&Member) -> &[i64],
    ) -> Result<Ring, RingError> {
        let mut members = Vec::new();
        for member in self.active().filter(|member| include(member)) {
            let tokens = tokens(member).to_vec();
            members.push(ring::Member { tokens, ..member.to_ring_member() });
        }
        Ring::new(members)
    }
}
