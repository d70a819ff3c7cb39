//! When a move is over. Whoever is a replica afterwards must be one already, or be pending and have
//! received what it is to have. Moves that go on at the same time are prepared for the ring that
//! all of them lead to; one of them alone may lead to another one, with replicas that nobody has
//! sent anything. Then they are over together, or in another order. While owners are handed over,
//! nothing else is over.

use std::sync::Arc;

use crate::coverage::is_covered;
use helenus_cluster::change::Change;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::next_member;
use helenus_cluster::state::ClusterState;
use helenus_common::error::Result;

/// What this node has to propose for its own move to be over, or, as the leader of the metadata,
/// for those of keyspaces. Nothing if something is still to be received.
pub(super) fn completion(
    state: &ClusterState,
    own: &[u8; 16],
    is_leader: bool,
) -> Result<Vec<Change>> {
    if state.handover.is_some() {
        return Ok(Vec::new());
    }
    let is_released = |member: &&Arc<Member>| member.state == MemberState::Released;
    let own = state.members.get(own);
    if let Some(released) = own.filter(is_released) {
        // It owns nothing, and nobody takes it for an owner.
        let left = next_member(state, released, MemberState::Left);
        return Ok(left.ok().map(Change::PutMember).into_iter().collect());
    }
    let own = own.and_then(|member| over(state, member));
    let settled = || state.moving.keys().map(|keyspace| Change::Settled { keyspace: *keyspace });
    let mut wanted: Vec<Change> = own.into_iter().collect();
    if is_leader {
        wanted.extend(settled());
    }
    if wanted.is_empty() {
        return Ok(wanted);
    }
    for change in wanted {
        let alone = vec![change];
        if is_over(state, &alone)? {
            return Ok(alone);
        }
    }
    let members = state.members.present().filter_map(|member| over(state, member));
    let all: Vec<Change> = members.chain(settled()).collect();
    Ok(if is_over(state, &all)? { all } else { Vec::new() })
}

/// What ends the move of a member; none if it is not on the move, or may not leave yet.
fn over(state: &ClusterState, member: &Member) -> Option<Change> {
    let next = match member.state {
        MemberState::Joining => MemberState::Normal,
        // What it keeps for others would go with it.
        MemberState::Leaving if super::has_received(state, &member.host_id) => {
            MemberState::Released
        }
        _ => return None,
    };
    next_member(state, member, next).ok().map(Change::PutMember)
}

fn is_over(state: &ClusterState, changes: &[Change]) -> Result<bool> {
    let after = state.with(state.version + 1, [0; 16], changes)?;
    Ok(is_covered(state, &after, |host| super::has_received(state, host)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{member, simple, state};

    const SELF: u8 = 4;

    fn with(state: &ClusterState, changes: &[Change]) -> ClusterState {
        state.with(state.version + 1, [2; 16], changes).unwrap()
    }

    fn received(state: &ClusterState, hosts: &[u8]) -> ClusterState {
        let ring_version = state.ring_version;
        let received = |host: &u8| Change::Received { host: [*host; 16], ring_version };
        with(state, &hosts.iter().map(received).collect::<Vec<_>>())
    }

    /// Three normal members and these.
    fn cluster(others: &[(u8, MemberState)]) -> ClusterState {
        let normal = (1..=3).map(|number| (number, MemberState::Normal));
        let members = normal.chain(others.iter().copied());
        state(&simple(2), members.map(|(number, state)| member(number, "a", state)).collect())
    }

    fn states(changes: &[Change]) -> Vec<(u8, MemberState)> {
        let state = |change: &Change| match change {
            Change::PutMember(member) => (member.host_id[0], member.state),
            other => panic!("{other:?}"),
        };
        changes.iter().map(state).collect()
    }

    #[test]
    fn who_joins_is_normal_once_it_has_received() {
        let cluster = cluster(&[(SELF, MemberState::Joining)]);
        assert_eq!(completion(&cluster, &[SELF; 16], true).unwrap(), []);
        let cluster = received(&cluster, &[SELF]);
        let done = completion(&cluster, &[SELF; 16], false).unwrap();
        assert_eq!(states(&done), [(SELF, MemberState::Normal)]);
        assert_eq!(completion(&cluster, &[1; 16], true).unwrap(), []);
    }

    #[test]
    fn moves_of_several_nodes_never_make_a_replica_of_one_that_has_received_nothing() {
        let movers = [(SELF, MemberState::Joining), (5, MemberState::Joining)];
        let before = cluster(&movers);
        // Alone, the one behind would have ranges that the one before it is about to have.
        let one = received(&before, &[5]);
        assert_eq!(completion(&one, &[5; 16], false).unwrap(), []);
        let all = received(&before, &[SELF, 5]);
        let done = completion(&all, &[5; 16], false).unwrap();
        let both = [(SELF, MemberState::Normal), (5, MemberState::Normal)];
        assert_eq!(states(&done), both);
    }

    #[test]
    fn who_leaves_stays_as_long_as_its_heir_is_one_who_has_yet_to_join() {
        let before = cluster(&[(SELF, MemberState::Joining), (5, MemberState::Leaving)]);
        // Without the one that joins, somebody else would be the heir, and has nothing.
        let all = received(&before, &[1, 2, 3, SELF, 5]);
        let alone = with(&all, &[over(&all, all.members.get(&[5; 16]).unwrap()).unwrap()]);
        assert!(!is_covered(&all, &alone, |_| true));
        let done = completion(&all, &[5; 16], false).unwrap();
        assert_eq!(states(&done), [(SELF, MemberState::Normal), (5, MemberState::Released)]);
    }

    /// As `decommission --force` does.
    #[test]
    fn who_leaves_fewer_nodes_than_there_are_to_be_replicas_can_leave() {
        let member = |number, state| member(number, "a", state);
        let (normal, leaving) = (MemberState::Normal, MemberState::Leaving);
        let members = vec![member(1, normal), member(2, normal), member(3, leaving)];
        let before = state(&simple(3), members);
        assert_eq!(completion(&before, &[3; 16], false).unwrap(), []);
        // Those that stay have had everything only now.
        let copied = received(&before, &[1, 2, 3]);
        let done = completion(&copied, &[3; 16], false).unwrap();
        assert_eq!(states(&done), [(3, MemberState::Released)]);
    }

    #[test]
    fn who_leaves_stays_until_it_has_handed_over_what_it_keeps() {
        let before = cluster(&[(5, MemberState::Leaving)]);
        let kept = received(&before, &[1, 2, 3]);
        assert_eq!(completion(&kept, &[5; 16], true).unwrap(), []);
        let handed_over = received(&kept, &[5]);
        let done = completion(&handed_over, &[5; 16], false).unwrap();
        assert_eq!(states(&done), [(5, MemberState::Released)]);
        // Not before nobody reads its ranges here any more.
        let released = with(&handed_over, &done);
        let since = released.version;
        assert_eq!(completion(&released, &[5; 16], true).unwrap(), []);
        let known = with(&released, &[Change::HandedOver { since }]);
        let left = completion(&known, &[5; 16], false).unwrap();
        assert_eq!(states(&left), [(5, MemberState::Left)]);
    }
}
