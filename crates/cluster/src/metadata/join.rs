//! Joining and leaving. A node with an empty directory asks any member; that one has it taken in,
//! with tokens of its own, and from then on the leader sends it the log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::runtime::Runtime;

use super::{Changed, Inner, Metadata};
use crate::change::Change;
use crate::identity::TOKENS_DEFAULT;
use crate::members::{Member, MemberState};
use crate::ring::{MEMBERS_MAX, allocate_tokens};
use crate::state::ClusterState;
use crate::transport::{MemberAddress, MetadataTransport, Reply, Request, RequestBody};
use crate::wait::within;
use helenus_common::error::{Error, Result};

/// How long a member may take to answer who wants to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A node was taken in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The cluster that it belongs to now.
    pub cluster_id: [u8; 16],
    /// The version since which it does.
    pub version: u64,
    /// The node as the cluster knows it, with its tokens.
    pub member: Member,
}

/// Asks the member at `seed` to take a node in. Asking again is safe: who has been taken in is
/// told so again, with the same tokens.
///
/// # Errors
/// The member cannot be reached, or refuses; the sentence says why.
pub async fn join(
    runtime: &Arc<dyn Runtime>,
    transport: &dyn MetadataTransport,
    seed: SocketAddr,
    newcomer: &Member,
) -> Result<Joined> {
    let request = Request {
        cluster_id: [0; 16],
        from: newcomer.host_id,
        from_address: newcomer.internode_address,
        to: [0; 16],
        body: RequestBody::Join(newcomer.clone()),
    };
    let to = MemberAddress { host_id: None, address: seed };
    let failed = |why: &dyn std::fmt::Display| {
        Error::server(format!("cannot join the cluster by way of {seed}: {why}"))
    };
    let call = transport.call(to, request.encode());
    let reply = within(runtime, Some(JOIN_TIMEOUT), call).await;
    let reply = reply.ok_or_else(|| failed(&"it does not answer"))?.map_err(|e| failed(&e))?;
    match Reply::decode(&reply).map_err(|error| failed(&error))? {
        Reply::Joined { cluster_id, version, member } => Ok(Joined { cluster_id, version, member }),
        Reply::Refused(sentence) => Err(failed(&sentence)),
        Reply::Left => Err(failed(
            &"a node of this host id has left the cluster: it can join again with an empty directory",
        )),
        _ => Err(failed(&"its answer makes no sense")),
    }
}

impl Metadata {
    /// Raises a member to `state`, the next one in its life.
    ///
    /// # Errors
    /// There is no such member, or its life does not go that way; and as for any change.
    pub async fn set_member_state(&self, host: [u8; 16], state: MemberState) -> Result<Changed> {
        self.set_member_state_if(host, state, |_| Ok(())).await
    }

    /// As [`Metadata::set_member_state`], if `may` says so of the state that it is decided by: others may
    /// change theirs at the same moment.
    pub async fn set_member_state_if(
        &self,
        host: [u8; 16],
        state: MemberState,
        may: impl Fn(&ClusterState) -> Result<()> + Send,
    ) -> Result<Changed> {
        self.change(move |now| {
            let Some(known) = now.members.get(&host) else {
                return Err(Error::invalid("there is no member of that host id"));
            };
            if known.state == state {
                return Ok(Vec::new());
            }
            may(now)?;
            Ok(vec![Change::PutMember(next_member(now, known, state)?)])
        })
        .await
    }

    /// Removes a member that is lost while it owns nothing: before it had its data, or after others
    /// had taken it over.
    ///
    /// # Errors
    /// There is no such member, or it owns ranges; and as for any change.
    pub async fn remove_lost(&self, host: [u8; 16]) -> Result<Changed> {
        self.change(move |now| {
            let Some(known) = now.members.get(&host) else {
                return Err(Error::invalid("there is no member of that host id"));
            };
            match known.state {
                MemberState::Left => Ok(Vec::new()),
                MemberState::Arriving | MemberState::Joining | MemberState::Released => {
                    Ok(vec![Change::PutMember(next_member(now, known, MemberState::Left)?)])
                }
                MemberState::Normal | MemberState::Leaving => Err(Error::invalid(format!(
                    "the node is {} and owns ranges: others cannot take them over from a node that is \
                     down yet. Start it again, and decommission it there",
                    known.state
                ))),
            }
        })
        .await
    }
}

/// A member as it is in `state`, the next one in its life.
///
/// # Errors
/// Its life does not go that way, or it cannot be spared yet.
pub fn next_member(now: &ClusterState, known: &Member, state: MemberState) -> Result<Member> {
    let goes = matches!(
        (known.state, state),
        (MemberState::Arriving, MemberState::Joining | MemberState::Left)
            | (MemberState::Joining, MemberState::Normal | MemberState::Left)
            | (MemberState::Normal, MemberState::Leaving | MemberState::Left)
            | (MemberState::Leaving, MemberState::Normal | MemberState::Released)
            | (MemberState::Released, MemberState::Left)
    );
    if !goes {
        let was = known.state;
        return Err(Error::invalid(format!("a member that is {was} cannot become {state}")));
    }
    let mut member = Member { state, ..Member::clone(known) };
    if matches!(state, MemberState::Released | MemberState::Left) {
        let is_other = |other: &&Arc<Member>| {
            other.host_id != known.host_id && other.state == MemberState::Normal
        };
        let mut others = now.members.present().filter(is_other).peekable();
        if others.peek().is_none() {
            return Err(Error::invalid("the last member cannot leave"));
        }
        if known.voter && !others.any(|other| other.voter) {
            let what = "nobody else votes on the metadata yet; try again in a moment";
            return Err(Error::invalid(what));
        }
    }
    if state == MemberState::Left {
        member.voter = false;
        member.tokens.clear();
    }
    Ok(member)
}

impl Inner {
    /// Takes a node in, or refuses with a reason.
    pub(super) async fn take_in(&self, cluster_id: [u8; 16], newcomer: Member) -> Result<Reply> {
        let random = self.running()?.0.random.clone();
        if cluster_id != [0; 16] && cluster_id != self.cluster_id {
            return Err(Error::invalid(
                "the node belongs to another cluster; it can join with an empty directory",
            ));
        }
        let host = newcomer.host_id;
        let draw = random.next_u64();
        let liveness = self.running()?.0.liveness.clone();
        let plan = move |now: &ClusterState| {
            let address = newcomer.internode_address;
            let is_there =
                |other: &&Arc<Member>| other.internode_address == address && other.host_id != host;
            if let Some(other) = now.members.present().find(is_there)
                && liveness.is_up(&other.host_id)
            {
                return Err(Error::invalid(format!(
                    "host {} has the address {address} already",
                    uuid::Uuid::from_bytes(other.host_id)
                )));
            }
            if newcomer.feature_level < now.feature_level {
                return Err(Error::invalid(format!(
                    "the cluster is at feature level {}, and the node supports {}: use a newer \
                     program",
                    now.feature_level, newcomer.feature_level
                )));
            }
            if let Some(known) = now.members.get(&host) {
                return taken_in_before(known, &newcomer, liveness.is_up(&host));
            }
            if now.members.all().count() >= MEMBERS_MAX {
                return Err(Error::invalid("the cluster has as many members as it can have"));
            }
            let ring = now.members.full_ring().map_err(|error| Error::server(error.to_string()))?;
            let tokens = allocate_tokens(&ring, &newcomer.on_ring(), TOKENS_DEFAULT, draw);
            let state = MemberState::Arriving;
            let member = Member { tokens, state, voter: false, ..newcomer.clone() };
            Ok(vec![Change::PutMember(member)])
        };
        // Not waiting for everybody: the newcomer itself is not there yet.
        let changed = self.decided(plan).await?;
        let member = changed.members.get(&host).map(|member| Member::clone(member));
        let member = member.ok_or_else(|| Error::server("the node was not taken in"))?;
        let (cluster_id, version) = (self.cluster_id, changed.version);
        Ok(Reply::Joined { cluster_id, version, member })
    }
}

/// What to do for a host id that is known.
fn taken_in_before(known: &Member, newcomer: &Member, is_up: bool) -> Result<Vec<Change>> {
    let same_place = known.internode_address == newcomer.internode_address;
    let same_rack = (&known.data_center, &known.rack) == (&newcomer.data_center, &newcomer.rack);
    match known.state {
        MemberState::Left => Err(Error::invalid(
            "a node of this host id has left the cluster: it can join again with an empty \
             directory",
        )),
        // It asks again because it has not heard our answer.
        MemberState::Joining if same_place => Ok(Vec::new()),
        MemberState::Arriving if same_place && same_rack => Ok(Vec::new()),
        _ if is_up && !same_place => Err(Error::invalid(format!(
            "a node of this host id is up at {}: two nodes must not have copies of one directory",
            known.internode_address
        ))),
        // It went down before it knew that it had been taken in, and is elsewhere now.
        MemberState::Arriving => {
            let (tokens, state) = (known.tokens.clone(), known.state);
            let member = Member { tokens, state, voter: known.voter, ..newcomer.clone() };
            Ok(vec![Change::PutMember(member)])
        }
        _ => Err(Error::invalid(
            "a node of this host id is a member and has lost its directory: join with an empty one, as \
             a new node; `helenus removenode` removes the old one if it had not joined yet",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u8) -> Member {
        let address = SocketAddr::from(([10, 0, 0, number], 7000));
        Member {
            host_id: [number; 16],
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
    fn who_went_down_before_it_knew_that_it_was_taken_in_may_come_from_another_address() {
        let known = Member { state: MemberState::Arriving, ..member(1) };
        let moved = Member { tokens: Vec::new(), ..member(2) };
        let moved = Member { host_id: known.host_id, ..moved };
        let changes = taken_in_before(&known, &moved, false).unwrap();
        let wanted = Member {
            tokens: known.tokens.clone(),
            state: MemberState::Arriving,
            voter: known.voter,
            ..moved.clone()
        };
        assert_eq!(changes, [Change::PutMember(wanted)]);
        assert_eq!(taken_in_before(&known, &known, false).unwrap(), []);
        taken_in_before(&known, &moved, true).unwrap_err();
        let normal = Member { state: MemberState::Normal, ..known };
        taken_in_before(&normal, &moved, false).unwrap_err();
    }
}
