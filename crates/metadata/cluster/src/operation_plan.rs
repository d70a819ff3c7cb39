//! Plans the changes that move a member to another state, or abort or resume an operation.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_schema::{KeyspaceDefinition, KeyspaceOptions};

use crate::change::Change;
use crate::error::MembershipError;
use crate::members::{Member, MemberState};
use crate::operation::{OperationId, OperationKind, OperationPhase, TopologyOperation};
use crate::state::ClusterState;

/// Returns the member record after a transition to `state`.
///
/// # Errors
///
/// Fails if the transition is invalid or would remove the last member or the last voter.
pub fn transition_member(
    cluster_state: &ClusterState,
    existing: &Member,
    state: MemberState,
) -> Result<Member, MembershipError> {
    use MemberState::{Joining, Leaving, Left, LeftRing, Normal, Registered, Removing};
    let is_valid = match existing.state {
        Registered => matches!(state, Joining | Left),
        Joining | Removing => matches!(state, Normal | Left),
        Normal => matches!(state, Leaving | Removing | Left),
        Leaving => matches!(state, Normal | LeftRing | Removing | Left),
        LeftRing => state == Left,
        Left => false,
    };
    if !is_valid {
        return Err(MembershipError::InvalidTransition { from: existing.state, to: state });
    }
    let mut member = Member { state, ..Member::clone(existing) };
    let is_departure = matches!(state, LeftRing | Removing | Left);
    if is_departure && !existing.is_joining() {
        let is_normal_peer =
            |other: &&Arc<Member>| other.host_id != existing.host_id && other.state == Normal;
        let mut normal_peers = cluster_state.members.active().filter(is_normal_peer).peekable();
        if normal_peers.peek().is_none() {
            return Err(MembershipError::LastMember);
        }
        if existing.voter && !normal_peers.any(|other| other.voter) {
            return Err(MembershipError::LastVoter);
        }
    }
    if is_departure || state == Leaving {
        member.token_steps.clear();
    }
    if state == Left {
        member.voter = false;
        member.tokens.clear();
    }
    Ok(member)
}

/// Returns the changes that abort the bootstrap, replacement, weight change, decommission or removal
/// of `host`. Empty if it is in none that can be aborted. A joining member is removed, a moving one
/// keeps the tokens that it has, and a leaving one returns to normal.
pub fn abort_member_operation(state: &ClusterState, host: &HostId) -> Vec<Change> {
    let aborted = state.members.get(host).and_then(|member| {
        if member.is_moving() {
            return Some(Member { token_steps: Vec::new(), ..Member::clone(member) });
        }
        let next_state = match member.state {
            MemberState::Registered | MemberState::Joining => MemberState::Left,
            MemberState::Leaving | MemberState::Removing => MemberState::Normal,
            _ => return None,
        };
        transition_member(state, member, next_state).ok()
    });
    aborted.map(Change::PutMember).into_iter().collect()
}

/// Returns the changes that abort an operation. Empty if it is already aborted.
///
/// # Errors
///
/// Fails if the operation is unknown or has changed ownership.
pub fn abort(state: &ClusterState, id: OperationId) -> Result<Vec<Change>, MembershipError> {
    let operation = state.operations.get(id).ok_or(MembershipError::UnknownOperation(id))?;
    match operation.phase {
        OperationPhase::Registered | OperationPhase::Streaming => {}
        OperationPhase::Transition => return Err(MembershipError::OwnershipChanged(id)),
        OperationPhase::Completed => {
            return Err(MembershipError::OperationFinished(id, operation.phase));
        }
        OperationPhase::Aborted => return Ok(Vec::new()),
    }
    Ok(match &operation.kind {
        OperationKind::Rebuild { .. } => {
            let aborted = TopologyOperation { phase: OperationPhase::Aborted, ..operation.clone() };
            vec![Change::PutOperation(aborted)]
        }
        OperationKind::ReplicationChange { keyspace } => {
            let definition = state.schema.keyspaces().values().find(|k| k.id == *keyspace);
            let restored = definition.zip(state.previous_replication.get(keyspace));
            let restored = restored.map(|(keyspace, replication)| KeyspaceDefinition {
                id: keyspace.id,
                name: keyspace.name.clone(),
                kind: keyspace.kind,
                options: KeyspaceOptions {
                    replication: replication.clone(),
                    ..keyspace.options.clone()
                },
            });
            restored.map(|k| helenus_schema::Change::PutKeyspace(k).into()).into_iter().collect()
        }
        OperationKind::Bootstrap { host }
        | OperationKind::Replace { host, .. }
        | OperationKind::SetWeight { host }
        | OperationKind::Decommission { host }
        | OperationKind::RemoveNode { host } => abort_member_operation(state, host),
    })
}

/// Returns the changes that make every participant of an operation retry at once. `force` accepts
/// the loss of writes that only unreachable replicas hold.
///
/// # Errors
///
/// Fails if the operation is unknown or has finished.
pub fn resume(
    state: &ClusterState,
    id: OperationId,
    force: bool,
) -> Result<Vec<Change>, MembershipError> {
    let operation = state.operations.get(id).ok_or(MembershipError::UnknownOperation(id))?;
    if operation.phase.is_finished() {
        return Err(MembershipError::OperationFinished(id, operation.phase));
    }
    // Any log entry ends the participants' backoff, so the record need not change.
    let is_forced = operation.is_forced || force;
    Ok(vec![Change::PutOperation(TopologyOperation { is_forced, ..operation.clone() })])
}
