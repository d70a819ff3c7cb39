//! Topology operations: the records of bootstraps, decommissions, removals, replacements, rebuilds,
//! weight changes and replication changes.
//!
//! Member states and replication options determine replica placement. A record adds an id, the
//! operator's `--force` and a history. Its phase is recomputed from the cluster state with every log
//! entry (`Operations::advance`), so the two cannot disagree. Only a rebuild, which changes no
//! placement, is started and ended by writing its record. An operation of several
//! [steps](crate::token_steps) stays in the streaming phase until its last one changes ownership.
//!
//! ```text
//! Registered -> Streaming -> Transition -> Completed
//!     \------------\-> Aborted
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::fmt;
use std::iter::zip;

use helenus_gossip::HostId;
use helenus_platform::encoding;
use helenus_storage::model::KeyspaceId;
use minicbor::{Decode, Encode};

use crate::members::{Member, MemberState, Members};
use crate::ring::NAME_BYTES_MAX;
use crate::topology_snapshot::TopologySnapshot;

/// Number of finished operations that are kept.
const HISTORY_MAX: usize = 32;

/// Identifies an operation within its cluster. Ids count up from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct OperationId(pub u64);

impl fmt::Display for OperationId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum OperationKind {
    /// `host` joins the ring with new tokens.
    #[n(0)]
    Bootstrap {
        #[n(0)]
        host: HostId,
    },
    /// The live member `host` hands over its ranges and leaves.
    #[n(1)]
    Decommission {
        #[n(0)]
        host: HostId,
    },
    /// The dead member `host` is removed, and other members take over its ranges.
    #[n(2)]
    RemoveNode {
        #[n(0)]
        host: HostId,
    },
    /// `host` takes over the tokens of the dead member `replaced`.
    #[n(3)]
    Replace {
        #[n(0)]
        host: HostId,
        #[n(1)]
        replaced: HostId,
    },
    /// `host` fetches what it lacks of its own ranges, optionally only from one data center or for
    /// one keyspace.
    #[n(4)]
    Rebuild {
        #[n(0)]
        host: HostId,
        #[cbor(n(1), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
        source_data_center: Option<String>,
        #[n(2)]
        keyspace: Option<KeyspaceId>,
    },
    /// The replication options of `keyspace` change.
    #[n(5)]
    ReplicationChange {
        #[n(0)]
        keyspace: KeyspaceId,
    },
    /// The normal member `host` gains or gives up tokens.
    #[n(6)]
    SetWeight {
        #[n(0)]
        host: HostId,
    },
}

impl OperationKind {
    /// Returns the name that commands and logs use.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Bootstrap { .. } => "bootstrap",
            Self::Decommission { .. } => "decommission",
            Self::RemoveNode { .. } => "removenode",
            Self::Replace { .. } => "replace",
            Self::Rebuild { .. } => "rebuild",
            Self::ReplicationChange { .. } => "replication change",
            Self::SetWeight { .. } => "setweight",
        }
    }

    /// Returns whether the operation is a rebuild, which moves no range.
    pub fn is_rebuild(&self) -> bool {
        matches!(self, Self::Rebuild { .. })
    }

    /// Returns the member that joins, leaves, changes its weight or is rebuilt.
    pub fn host(&self) -> Option<HostId> {
        match self {
            Self::Bootstrap { host }
            | Self::Decommission { host }
            | Self::RemoveNode { host }
            | Self::Replace { host, .. }
            | Self::SetWeight { host }
            | Self::Rebuild { host, .. } => Some(*host),
            Self::ReplicationChange { .. } => None,
        }
    }

    /// Returns the member whose [steps](crate::token_steps) belong to this operation.
    pub fn stepping_host(&self) -> Option<HostId> {
        match self {
            Self::Bootstrap { host } | Self::Replace { host, .. } | Self::SetWeight { host } => {
                Some(*host)
            }
            _ => None,
        }
    }

    /// Returns whether `movement` is part of this operation. The later steps of a join look like a
    /// weight change.
    fn includes(&self, movement: &OperationKind) -> bool {
        match movement {
            Self::SetWeight { host } => self.stepping_host() == Some(*host),
            _ => self == movement,
        }
    }
}

/// How far an operation has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum OperationPhase {
    /// The new member has tokens, but receives no writes yet.
    #[n(1)]
    Registered = 1,
    /// Pending replicas receive writes and stream the existing data.
    #[n(2)]
    Streaming = 2,
    /// Ownership has changed, and the previous replicas have yet to observe it.
    #[n(3)]
    Transition = 3,
    /// The operation has taken effect.
    #[n(4)]
    Completed = 4,
    /// The operation ended early. Only its completed steps have changed ownership.
    #[n(5)]
    Aborted = 5,
}

impl OperationPhase {
    /// Returns whether the operation has ended.
    pub fn is_finished(self) -> bool {
        self >= Self::Completed
    }
}

impl fmt::Display for OperationPhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Registered => "registered",
            Self::Streaming => "streaming",
            Self::Transition => "transition",
            Self::Completed => "completed",
            Self::Aborted => "aborted",
        })
    }
}

/// The record of a topology operation. Its ranges are those whose replicas it changes;
/// [`Checkpoints`](crate::checkpoint::Checkpoints) holds the ones that have been streamed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TopologyOperation {
    /// The id that operators refer to.
    #[n(0)]
    pub id: OperationId,
    /// What the operation does.
    #[n(1)]
    pub kind: OperationKind,
    /// How far it has progressed.
    #[n(2)]
    pub phase: OperationPhase,
    /// Whether an operator has accepted the loss of writes that only unreachable replicas hold.
    #[n(3)]
    pub is_forced: bool,
}

impl TopologyOperation {
    /// Returns whether the log entry that led from `old_members` to `state` made this operation's
    /// last ownership change.
    fn has_changed_ownership(
        &self,
        old_members: &Members,
        state: &TopologySnapshot<'_>,
        completed: &[KeyspaceId],
    ) -> bool {
        let is_in = |host, member_state| {
            state.members.get(host).is_some_and(|member| member.state == member_state)
        };
        match &self.kind {
            OperationKind::Bootstrap { host }
            | OperationKind::Replace { host, .. }
            | OperationKind::SetWeight { host } => {
                let target = old_members.get(host).map(|member| member.target_tokens());
                let tokens = state.members.get(host).map(|member| member.tokens.as_slice());
                is_in(host, MemberState::Normal) && tokens == target
            }
            OperationKind::RemoveNode { host } => is_in(host, MemberState::Left),
            OperationKind::ReplicationChange { keyspace } => completed.contains(keyspace),
            OperationKind::Decommission { host } => is_in(host, MemberState::LeftRing),
            OperationKind::Rebuild { .. } => false,
        }
    }
}

/// The operations in progress and the most recent finished ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    by_id: BTreeMap<OperationId, TopologyOperation>,
}

impl Operations {
    /// Returns the operation with the given id, unless it has left the history.
    pub fn get(&self, id: OperationId) -> Option<&TopologyOperation> {
        self.by_id.get(&id)
    }

    /// Iterates over all records, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &TopologyOperation> {
        self.by_id.values()
    }

    /// Iterates over the unfinished operations, oldest first.
    pub fn active(&self) -> impl Iterator<Item = &TopologyOperation> {
        self.all().filter(|operation| !operation.phase.is_finished())
    }

    /// Returns the record of the next operation, in the streaming phase.
    pub fn new_record(&self, kind: OperationKind) -> TopologyOperation {
        let last_id = self.by_id.keys().next_back().map_or(0, |id| id.0);
        let id = OperationId(last_id.saturating_add(1));
        TopologyOperation { id, kind, phase: OperationPhase::Streaming, is_forced: false }
    }

    pub(super) fn put(&mut self, operation: TopologyOperation) {
        self.by_id.insert(operation.id, operation);
    }

    /// Updates the records to match `state`. `completed` lists the keyspaces whose replication
    /// change was completed by the same log entry.
    pub(super) fn advance(
        &mut self,
        old_members: &Members,
        state: &TopologySnapshot<'_>,
        completed: &[KeyspaceId],
    ) {
        use OperationPhase::{Aborted, Completed, Transition};
        let previous = self.clone();
        let mut unrecorded = range_movements(state);
        for operation in self.by_id.values_mut().filter(|record| !record.phase.is_finished()) {
            let member = operation.kind.host().and_then(|host| state.members.get(&host));
            let member_state = member.map(|member| member.state);
            let movement = unrecorded.iter().position(|(kind, _)| operation.kind.includes(kind));
            let has_changed_ownership = operation.phase == Transition
                || operation.has_changed_ownership(old_members, state, completed);
            operation.phase = match (&operation.kind, movement) {
                (OperationKind::Rebuild { host, .. }, _) => {
                    let is_rebuildable = member_state == Some(MemberState::Normal)
                        && !state.members.is_being_removed(host);
                    if is_rebuildable { operation.phase } else { Aborted }
                }
                (OperationKind::Decommission { .. }, _) if has_changed_ownership => {
                    if member_state == Some(MemberState::Left) { Completed } else { Transition }
                }
                _ if has_changed_ownership && state.is_in_transition => Transition,
                _ if has_changed_ownership => Completed,
                (_, Some(index)) => unrecorded.remove(index).1,
                (_, None) => Aborted,
            };
        }
        debug_assert!(
            zip(previous.all(), self.all())
                .all(|(old, new)| old.phase < Transition || new.phase >= old.phase),
            "an operation that has changed ownership never streams again"
        );
        for (kind, phase) in unrecorded {
            self.put(TopologyOperation { phase, ..self.new_record(kind) });
        }
        // Drop records by age, but never those that just finished: commands are waiting for them.
        let finished = self.all().rev().filter(|operation| operation.phase.is_finished());
        let was_finished = |operation: &&TopologyOperation| {
            previous.get(operation.id).is_some_and(|old| old.phase.is_finished())
        };
        let expired = finished.skip(HISTORY_MAX).filter(was_finished);
        for id in expired.map(|operation| operation.id).collect::<Vec<_>>() {
            self.by_id.remove(&id);
        }
        debug_assert!(
            previous.active().all(|operation| self.get(operation.id).is_some()),
            "a record outlives the entry that finishes it"
        );
    }
}

/// Returns the operations that `state` implies and that have not changed ownership yet.
fn range_movements(state: &TopologySnapshot<'_>) -> Vec<(OperationKind, OperationPhase)> {
    let member_movement = |member: &Member| {
        let host = member.host_id;
        let join = match member.replaces {
            Some(replaced) => OperationKind::Replace { host, replaced },
            None => OperationKind::Bootstrap { host },
        };
        let kind = match member.state {
            MemberState::Registered => return Some((join, OperationPhase::Registered)),
            MemberState::Joining => join,
            MemberState::Leaving => OperationKind::Decommission { host },
            MemberState::Removing => OperationKind::RemoveNode { host },
            MemberState::Normal if member.is_moving() => OperationKind::SetWeight { host },
            MemberState::Normal | MemberState::LeftRing | MemberState::Left => return None,
        };
        // A replacement supersedes the operation of the member that it replaces.
        (!state.members.is_being_replaced(&host)).then_some((kind, OperationPhase::Streaming))
    };
    let replication_changes = state.previous_replication.keys().map(|keyspace| {
        (OperationKind::ReplicationChange { keyspace: *keyspace }, OperationPhase::Streaming)
    });
    let members = state.members.active().filter_map(|member| member_movement(member));
    members.chain(replication_changes).collect()
}
