//! Joining and leaving. A node with an empty data directory sends a join request to any member,
//! which registers it and allocates its tokens. The leader then replicates the log to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_common::{ClusterId, HostId};
use helenus_platform::runtime::Runtime;

use super::{ChangeOutcome, Inner, Metadata};
use crate::change::Change;
use crate::identity::TOKENS_DEFAULT;
use crate::members::{Member, MemberState};
use crate::ring::{MEMBERS_MAX, allocate_tokens};
use crate::state::ClusterState;
use crate::transport::{MemberAddress, MetadataTransport, Request, RequestBody, Response};
use crate::wait::with_timeout;
use helenus_common::error::{Error, Result};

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
    candidate: &Member,
) -> Result<JoinResponse> {
    let request = Request {
        cluster_id: ClusterId::NIL,
        from: candidate.host_id,
        from_address: candidate.internode_address,
        to: HostId::NIL,
        body: RequestBody::Join(candidate.clone()),
    };
    let to = MemberAddress { host_id: None, address: seed };
    let join_error = |reason: &dyn std::fmt::Display| {
        Error::server(format!("cannot join the cluster through {seed}: {reason}"))
    };
    let call = transport.call(to, request.encode());
    let reply = with_timeout(runtime, Some(JOIN_TIMEOUT), call).await;
    let reply =
        reply.ok_or_else(|| join_error(&"request timed out"))?.map_err(|e| join_error(&e))?;
    match Response::decode(&reply).map_err(|error| join_error(&error))? {
        Response::Joined { cluster_id, epoch, member } => {
            Ok(JoinResponse { cluster_id, epoch, member })
        }
        Response::Rejected(reason) => Err(join_error(&reason)),
        Response::Left => Err(join_error(
            &"a node with this host id has left the cluster: it can rejoin with an empty \
                data directory",
        )),
        _ => Err(join_error(&"unexpected response")),
    }
}

impl Metadata {
    /// Moves a member to the lifecycle state `state`.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown or the transition is invalid, or as [`Metadata::change`]
    /// does.
    pub async fn set_member_state(
        &self,
        host: HostId,
        state: MemberState,
    ) -> Result<ChangeOutcome> {
        self.set_member_state_if(host, state, |_| Ok(())).await
    }

    /// Like [`Metadata::set_member_state`], but first checks `precondition` against the state that
    /// the change is planned on, since other members may change state concurrently.
    pub async fn set_member_state_if(
        &self,
        host: HostId,
        state: MemberState,
        precondition: impl Fn(&ClusterState) -> Result<()> + Send,
    ) -> Result<ChangeOutcome> {
        self.change(move |current| {
            let Some(existing) = current.members.get(&host) else {
                return Err(Error::invalid("no member has that host id"));
            };
            if existing.state == state {
                return Ok(Vec::new());
            }
            precondition(current)?;
            Ok(vec![Change::PutMember(transition_member(current, existing, state)?)])
        })
        .await
    }

    /// Removes a dead member that owns no ranges: it never finished bootstrap, or its ranges have
    /// already moved.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown or owns ranges, or as [`Metadata::change`] does.
    pub async fn remove_dead_member(&self, host: HostId) -> Result<ChangeOutcome> {
        self.change(move |current| {
            let Some(existing) = current.members.get(&host) else {
                return Err(Error::invalid("no member has that host id"));
            };
            match existing.state {
                MemberState::Left => Ok(Vec::new()),
                MemberState::Registered | MemberState::Joining | MemberState::LeftRing => {
                    Ok(vec![Change::PutMember(transition_member(
                        current,
                        existing,
                        MemberState::Left,
                    )?)])
                }
                MemberState::Normal | MemberState::Leaving => Err(Error::invalid(format!(
                    "the node is {} and owns ranges, and moving ranges away from a down \
                     node is not supported yet: restart the node and decommission it",
                    existing.state
                ))),
            }
        })
        .await
    }
}

/// Returns the member record after a transition to `state`.
///
/// # Errors
///
/// Fails if the transition is invalid or the cluster cannot yet do without the member.
pub fn transition_member(
    current: &ClusterState,
    existing: &Member,
    state: MemberState,
) -> Result<Member> {
    let is_valid = matches!(
        (existing.state, state),
        (MemberState::Registered, MemberState::Joining | MemberState::Left)
            | (MemberState::Joining, MemberState::Normal | MemberState::Left)
            | (MemberState::Normal, MemberState::Leaving | MemberState::Left)
            | (MemberState::Leaving, MemberState::Normal | MemberState::LeftRing)
            | (MemberState::LeftRing, MemberState::Left)
    );
    if !is_valid {
        let from = existing.state;
        return Err(Error::invalid(format!(
            "invalid member state transition from {from} to {state}"
        )));
    }
    let mut member = Member { state, ..Member::clone(existing) };
    if matches!(state, MemberState::LeftRing | MemberState::Left) {
        let is_other = |other: &&Arc<Member>| {
            other.host_id != existing.host_id && other.state == MemberState::Normal
        };
        let mut others = current.members.active().filter(is_other).peekable();
        if others.peek().is_none() {
            return Err(Error::invalid("the last member cannot leave"));
        }
        if existing.voter && !others.any(|other| other.voter) {
            let message = "no other member is a metadata voter yet; retry shortly";
            return Err(Error::invalid(message));
        }
    }
    if state == MemberState::Left {
        member.voter = false;
        member.tokens.clear();
    }
    Ok(member)
}

impl Inner {
    /// Registers a joining node, or fails with the reason for rejecting it.
    pub(super) async fn register(
        &self,
        cluster_id: ClusterId,
        candidate: Member,
    ) -> Result<Response> {
        let random = self.context()?.0.random.clone();
        if cluster_id != ClusterId::NIL && cluster_id != self.cluster_id {
            return Err(Error::invalid(
                "the node belongs to another cluster; it can join with an empty data \
                 directory",
            ));
        }
        let host = candidate.host_id;
        let token_seed = random.next_u64();
        let liveness = self.context()?.0.liveness.clone();
        let plan = move |current: &ClusterState| {
            let address = candidate.internode_address;
            let has_same_address =
                |other: &&Arc<Member>| other.internode_address == address && other.host_id != host;
            if let Some(other) = current.members.active().find(has_same_address)
                && liveness.is_up(&other.host_id)
            {
                return Err(Error::invalid(format!(
                    "host {} already has the address {address}",
                    other.host_id
                )));
            }
            if candidate.feature_level < current.feature_level {
                return Err(Error::invalid(format!(
                    "the cluster is at feature level {}, but the node supports only {}: \
                     use a newer release",
                    current.feature_level, candidate.feature_level
                )));
            }
            if let Some(existing) = current.members.get(&host) {
                return handle_repeated_join(existing, &candidate, liveness.is_up(&host));
            }
            if current.members.all().count() >= MEMBERS_MAX {
                return Err(Error::invalid(
                    "the cluster has reached the maximum number of members",
                ));
            }
            let ring =
                current.members.full_ring().map_err(|error| Error::server(error.to_string()))?;
            let tokens =
                allocate_tokens(&ring, &candidate.to_ring_member(), TOKENS_DEFAULT, token_seed);
            let state = MemberState::Registered;
            let member = Member { tokens, state, voter: false, ..candidate.clone() };
            Ok(vec![Change::PutMember(member)])
        };
        // Wait for the local commit only: the joining node cannot acknowledge yet.
        let state = self.commit(plan).await?;
        let member = state.members.get(&host).map(|member| Member::clone(member));
        let member = member.ok_or_else(|| Error::server("the node was not registered"))?;
        let (cluster_id, epoch) = (self.cluster_id, state.epoch);
        Ok(Response::Joined { cluster_id, epoch, member })
    }
}

/// Plans the changes for a join request from a host id that is already registered.
fn handle_repeated_join(existing: &Member, candidate: &Member, is_up: bool) -> Result<Vec<Change>> {
    let same_address = existing.internode_address == candidate.internode_address;
    let same_rack =
        (&existing.data_center, &existing.rack) == (&candidate.data_center, &candidate.rack);
    match existing.state {
        MemberState::Left => Err(Error::invalid(
            "a node with this host id has left the cluster: it can rejoin with an empty \
             data directory",
        )),
        // A retry after our response was lost.
        MemberState::Joining if same_address => Ok(Vec::new()),
        MemberState::Registered if same_address && same_rack => Ok(Vec::new()),
        _ if is_up && !same_address => Err(Error::invalid(format!(
            "a node with this host id is up at {}: two nodes must not run from copies of \
             one data directory",
            existing.internode_address
        ))),
        // It crashed before learning of its registration and restarted at another location.
        MemberState::Registered => {
            let (tokens, state) = (existing.tokens.clone(), existing.state);
            let member = Member { tokens, state, voter: existing.voter, ..candidate.clone() };
            Ok(vec![Change::PutMember(member)])
        }
        _ => Err(Error::invalid(
            "a node with this host id is a member but has lost its data directory: join \
             as a new node with an empty directory; `helenus removenode` removes the old \
             member if it had not finished joining",
        )),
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
