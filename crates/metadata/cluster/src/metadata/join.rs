//! Joining and leaving. A node with an empty data directory sends a join request to any member,
//! which registers it and allocates its tokens. The leader then replicates the log to it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::{ClusterId, HostId};
use helenus_internode::Target;
use helenus_platform::runtime::Runtime;

use super::propose::{COMMIT_TIMEOUT, Proposer};
use super::replace;
use super::shared::{Inner, Result};
use super::survey::Survey;
use crate::change::Change;
use crate::error::{MembershipError, MetadataError, StateError};
use crate::members::{Member, MemberState};
use crate::ring::{MEMBERS_MAX, allocate_tokens};
use crate::state::ClusterState;
use crate::transport::{
    JoinRequest, MemberReport, MetadataTransport, Request, RequestBody, Response, TransportError,
};

const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a successful join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinResponse {
    /// The cluster that the node now belongs to.
    pub cluster_id: ClusterId,
    /// An epoch at which the node is a member.
    pub epoch: u64,
    /// The node's member record, including its tokens.
    pub member: Member,
}

/// Sends a join request to the member at `seed`. The request is idempotent: a registered node
/// receives the same tokens again.
///
/// # Errors
///
/// Fails if the member is unreachable or rejects the request.
pub async fn join(
    runtime: &Arc<dyn Runtime>,
    transport: &dyn MetadataTransport,
    seed: SocketAddr,
    request: &JoinRequest,
) -> Result<JoinResponse> {
    let sender = (request.member.host_id, request.member.internode_address);
    let join_error =
        |reason: &dyn std::fmt::Display| MetadataError::Join { seed, reason: reason.to_string() };
    let reply =
        call_seed(runtime, transport, sender, seed, RequestBody::Join(Box::new(request.clone())));
    let reply = reply.await.map_err(|error| join_error(&error))?;
    match reply {
        Response::Joined { cluster_id, epoch, member } => {
            Ok(JoinResponse { cluster_id, epoch, member: *member })
        }
        Response::Rejected(reason) => Err(MetadataError::Rejected(reason)),
        Response::Suspect(host) | Response::SuspectNamesake(host) => {
            Err(MetadataError::PredecessorSuspected(host))
        }
        Response::InvalidReplacement(reason) => Err(MetadataError::InvalidReplacement(reason)),
        Response::UnsupportedLevel(error) => Err(MetadataError::UnsupportedLevel(error)),
        Response::Left => Err(join_error(&MembershipError::HostIdRetired)),
        _ => Err(join_error(&"unexpected response")),
    }
}

/// Sends a request from outside the cluster to whichever member is at `seed`.
pub(super) async fn call_seed(
    runtime: &Arc<dyn Runtime>,
    transport: &dyn MetadataTransport,
    (from, from_address): (HostId, SocketAddr),
    seed: SocketAddr,
    body: RequestBody,
) -> Result<Response, TransportError> {
    let request = Request {
        relay: None,
        required_level: None,
        cluster_id: ClusterId::NIL,
        from,
        from_address,
        to: HostId::NIL,
        body,
    };
    let call = transport.call(Target { host_id: None, address: seed }, request);
    let reply = runtime.timeout(JOIN_TIMEOUT, call).await;
    reply.ok_or_else(|| TransportError("request timed out".to_owned()))?
}

/// Returns the record for which `request` applies, with the rack that it would get.
fn candidate_record(
    state: &ClusterState,
    request: &JoinRequest,
) -> Result<Member, MembershipError> {
    let mut candidate = request.member.clone();
    if candidate.name.is_none() {
        return Ok(candidate);
    }
    let registered = state.members.get(&candidate.host_id);
    if let Some(former) = registered.or(replace::find_predecessor(state, request)?) {
        // In another rack, the same tokens would replicate other ranges.
        candidate.rack.clone_from(&former.rack);
    } else if let Some(zone) = &request.zone {
        let local = state.members.active().filter(|m| m.data_center == candidate.data_center);
        let racks: BTreeSet<&String> = local.map(|member| &member.rack).collect();
        // Beside one rack that predates the zones, a single node would get a replica of every range.
        if racks != BTreeSet::from([&candidate.rack]) {
            candidate.rack.clone_from(zone);
        }
    }
    Ok(candidate)
}

/// Registers a joining node, or fails with the reason for rejecting it.
pub(super) async fn register(
    inner: &Inner,
    cluster_id: ClusterId,
    request: JoinRequest,
) -> Result<Response> {
    let proposer = Proposer::new(inner)?;
    if cluster_id.non_nil().is_some_and(|id| id != inner.cluster_id) {
        return Err(MembershipError::ForeignCluster.into());
    }
    let host = request.member.host_id;
    let dead = match check_predecessor(&proposer, &request).await? {
        Predecessor::None => None,
        Predecessor::Dead { host, live } => Some((host, live)),
        Predecessor::Respond(response) => return Ok(response),
    };
    let token_seed = proposer.context.random.next_u64();
    let liveness = &proposer.context.liveness;
    let plan = |cluster_state: &ClusterState| -> Result<Vec<Change>> {
        let candidate = &candidate_record(cluster_state, &request)?;
        let required = cluster_state.written_level();
        required.check(candidate.feature_level).map_err(MetadataError::UnsupportedLevel)?;
        if let Some(existing) = cluster_state.members.get(&host) {
            let changes = handle_repeated_join(existing, candidate, liveness.is_up(&host))?;
            if existing.data_center != candidate.data_center {
                cluster_state.check_single_copy_can_grow(&candidate.data_center)?;
            }
            return Ok(changes);
        }
        cluster_state.check_single_copy_can_grow(&candidate.data_center)?;
        if cluster_state.members.all().count() >= MEMBERS_MAX {
            return Err(MembershipError::TooManyMembers.into());
        }
        if let Some(predecessor) = replace::find_predecessor(cluster_state, &request)? {
            let dead = dead.as_ref().filter(|(host, _)| *host == predecessor.host_id);
            let (_, live) = dead.ok_or(MetadataError::PredecessorSuspected(predecessor.host_id))?;
            return Ok(replace::plan(cluster_state, predecessor, candidate, live)?);
        }
        let ring = cluster_state.members.full_ring().map_err(StateError::from)?;
        let tokens =
            allocate_tokens(&ring, &candidate.to_ring_member(), request.tokens, token_seed);
        let member = Member {
            tokens,
            state: MemberState::Registered,
            voter: false,
            replaces: None,
            token_steps: Vec::new(),
            ..candidate.clone()
        };
        Ok(vec![Change::PutMember(member)])
    };
    // Wait for the local commit only: the joining node cannot acknowledge yet.
    proposer.commit(COMMIT_TIMEOUT, &plan).await?;
    if inner.state.load().members.get(&host).is_none() {
        // That entry only removed a predecessor that owned no ranges.
        proposer.commit(COMMIT_TIMEOUT, &plan).await?;
    }
    let state = inner.state.load_full();
    let member = state.members.get(&host).ok_or(MembershipError::UnknownMember)?;
    let member = Box::new(Member::clone(member));
    Ok(Response::Joined { cluster_id: inner.cluster_id, epoch: state.epoch, member })
}

/// The cluster's finding about the member that a joining node would succeed.
enum Predecessor {
    None,
    /// It is dead, and the `live` members are the sources of its data.
    Dead {
        host: HostId,
        live: BTreeSet<HostId>,
    },
    /// The request cannot proceed, and gets this response.
    Respond(Response),
}

/// Finds the predecessor of the node that sent `request`, and checks that no member can reach it.
async fn check_predecessor(proposer: &Proposer<'_>, request: &JoinRequest) -> Result<Predecessor> {
    let inner = proposer.inner;
    let invalid = |error: MembershipError| {
        Ok(Predecessor::Respond(Response::InvalidReplacement(error.to_string())))
    };
    let state = inner.state.load_full();
    let predecessor = match replace::find_predecessor(&state, request) {
        Ok(Some(predecessor)) => predecessor,
        Ok(None) => {
            check_unnamed_members(proposer, &state, request).await?;
            return Ok(Predecessor::None);
        }
        Err(error @ (MembershipError::NothingToReplace(_) | MembershipError::NameInUse { .. })) => {
            // The node gives up on this response, so it must not rest on outdated metadata.
            let survey = Survey::run(proposer, &[]).await;
            survey.check_majority(inner)?;
            let is_current = |(_, report): (_, &MemberReport)| report.last_entry.1 <= state.epoch;
            return if survey.most_up_to_date().is_some_and(is_current) {
                invalid(error)
            } else {
                Err(error.into())
            };
        }
        Err(error) => return Err(error.into()),
    };
    let host = predecessor.host_id;
    let address = predecessor.internode_address;
    let survey = Survey::run(proposer, &[host]).await;
    if survey.has_reached(&host) {
        return match (&request.replace_address, request.member.name.clone()) {
            (Some(_), _) => {
                invalid(MembershipError::ReplacingLiveMember(inner.describe_peer(&host)))
            }
            (None, Some(name)) => invalid(MembershipError::NameInUse { name, address }),
            (None, None) => Err(MembershipError::AddressInUse { host, address }.into()),
        };
    }
    survey.check_majority(inner)?;
    let live = survey.responders();
    // Report obstacles at once rather than after the delay.
    replace::plan(&state, predecessor, &candidate_record(&state, request)?, &live)?;
    Ok(if request.confirmed_dead == Some(host) {
        Predecessor::Dead { host, live }
    } else if request.replaces_by_name() {
        Predecessor::Respond(Response::SuspectNamesake(host))
    } else {
        Predecessor::Respond(Response::Suspect(host))
    })
}

/// Keeps a node with a new name from joining while it may be a member that lost its data before it
/// could adopt that name.
async fn check_unnamed_members(
    proposer: &Proposer<'_>,
    state: &ClusterState,
    request: &JoinRequest,
) -> Result<(), MembershipError> {
    let candidate = &request.member;
    let unnamed = state.members.unnamed(&candidate.data_center);
    let unnamed: Vec<HostId> = unnamed.map(|member| member.host_id).collect();
    let is_new = state.members.get(&candidate.host_id).is_none();
    if !(request.replaces_by_name() && is_new) || unnamed.is_empty() {
        return Ok(());
    }
    let survey = Survey::run(proposer, &unnamed).await;
    survey.check_majority(proposer.inner)?;
    match unnamed.into_iter().find(|host| !survey.has_reached(host)) {
        Some(host) => Err(MembershipError::UnnamedMemberIsDown(host)),
        None => Ok(()),
    }
}

/// Plans the changes for a join request from a host id that is already registered.
fn handle_repeated_join(
    existing: &Member,
    candidate: &Member,
    is_up: bool,
) -> Result<Vec<Change>, MembershipError> {
    let same_address = existing.internode_address == candidate.internode_address;
    let same_rack =
        (&existing.data_center, &existing.rack) == (&candidate.data_center, &candidate.rack);
    match existing.state {
        MemberState::Left => Err(MembershipError::HostIdRetired),
        // A retry after our response was lost.
        MemberState::Joining if same_address => Ok(Vec::new()),
        MemberState::Registered if same_address && same_rack => Ok(Vec::new()),
        _ if is_up && !same_address => {
            Err(MembershipError::HostIdInUse(existing.internode_address))
        }
        // The node crashed before receiving the join response and restarted with a different
        // address, data center or rack.
        MemberState::Registered => {
            if existing.replaces.is_some() {
                replace::check_location(existing, candidate)?;
            }
            let Member { tokens, state, voter, replaces, token_steps, name, .. } = existing.clone();
            let member =
                Member { tokens, state, voter, replaces, token_steps, name, ..candidate.clone() };
            Ok(vec![Change::PutMember(member)])
        }
        _ => Err(MembershipError::DataDirectoryLost),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u8) -> Member {
        let address = SocketAddr::from(([10, 0, 0, number], 7000));
        Member {
            host_id: HostId([number; 16]),
            internode_address: address,
            cql_address: address,
            data_center: "dc1".to_owned(),
            rack: "rack1".to_owned(),
            tokens: vec![i64::from(number)],
            state: MemberState::Normal,
            feature_level: 1,
            voter: false,
            replaces: None,
            token_steps: Vec::new(),
            name: None,
        }
    }

    #[test]
    fn registered_node_may_retry_join_from_new_address() {
        let existing = Member { state: MemberState::Registered, ..member(1) };
        let moved = Member { tokens: Vec::new(), ..member(2) };
        let moved = Member { host_id: existing.host_id, ..moved };
        let changes = handle_repeated_join(&existing, &moved, false).unwrap();
        let expected = Member {
            tokens: existing.tokens.clone(),
            state: MemberState::Registered,
            voter: existing.voter,
            ..moved.clone()
        };
        assert_eq!(changes, [Change::PutMember(expected)]);
        assert_eq!(handle_repeated_join(&existing, &existing, false).unwrap(), []);
        handle_repeated_join(&existing, &moved, true).unwrap_err();
        let normal = Member { state: MemberState::Normal, ..existing };
        handle_repeated_join(&normal, &moved, false).unwrap_err();
    }
}
