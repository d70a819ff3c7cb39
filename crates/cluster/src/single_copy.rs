//! Single-copy mode: one node stands in for all replicas that a production schema asks for.
//!
//! The mode is part of the cluster state, so everything that computes a
//! [`Placement`](crate::placement::Placement) agrees on it, including the reader of a backup. Only
//! the first log entry of an embedded or ephemeral node enters it, so opening an existing directory
//! never weakens its quorums. The entry that registers a second member ends it for good.

use helenus_schema::Keyspace;

use crate::error::MembershipError;
use crate::ownership_transition::Replication;
use crate::ring::{Strategy, StrategyError};
use crate::state::ClusterState;

impl ClusterState {
    /// Returns whether the only member is the one replica of every keyspace, and satisfies every
    /// consistency level.
    pub fn is_single_copy(&self) -> bool {
        self.is_single_copy
    }

    /// Returns the data center of the only member, in single-copy mode.
    pub fn single_copy_data_center(&self) -> Option<&str> {
        if !self.is_single_copy {
            return None;
        }
        self.members.active().next().map(|member| member.data_center.as_str())
    }

    /// Returns the strategy that places the replicas of a keyspace with these options.
    ///
    /// # Errors
    ///
    /// See [`Strategy::parse`].
    pub fn strategy(&self, replication: &Replication) -> Result<Strategy, StrategyError> {
        let strategy = Strategy::parse(replication)?;
        if self.is_single_copy && strategy != Strategy::Local {
            return Ok(Strategy::Simple { factor: 1 });
        }
        Ok(strategy)
    }

    /// Checks that the node would still own all its data without single-copy mode.
    ///
    /// # Errors
    ///
    /// Names a keyspace that places no replica on the node, and the statement that corrects it.
    pub fn check_single_copy_is_owned(&self) -> Result<(), MembershipError> {
        let Some(data_center) = self.single_copy_data_center() else { return Ok(()) };
        let is_owned = |keyspace: &Keyspace| {
            let strategy = Strategy::parse(&keyspace.options.replication);
            strategy.is_ok_and(|strategy| strategy.replica_count(&self.ring) > 0)
        };
        let mut unowned = self.user_keyspaces().filter(|keyspace| !is_owned(keyspace));
        let Some(first) = unowned.next() else { return Ok(()) };
        Err(MembershipError::UnownedSingleCopy {
            keyspace: first.name.clone(),
            data_center: data_center.to_owned(),
            count: 1 + unowned.count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use cql_lite::wire::Consistency;
    use helenus_gossip::HostId;

    use super::*;
    use crate::change::{Change, ProposalId};
    use crate::fixtures::{member, network_topology_strategy, simple_strategy, state};
    use crate::members::MemberState;
    use crate::placement::Placement;

    fn apply(state: &ClusterState, change: Change) -> ClusterState {
        let next = state.with_changes(state.epoch + 1, ProposalId::default(), &[change]).unwrap();
        ClusterState::decode(&next.encode(), next.epoch).unwrap()
    }

    fn single_copy(replication: &Replication) -> ClusterState {
        apply(&state(replication, vec![member(1, "a", MemberState::Normal)]), Change::SingleCopy)
    }

    fn required_responses(state: &ClusterState) -> [usize; 4] {
        let keyspace = state.schema.keyspace("ks").unwrap();
        let placement = Placement::new(state, keyspace, &HostId([1; 16]));
        let levels = [Consistency::Two, Consistency::Three, Consistency::Quorum, Consistency::All];
        levels.map(|level| placement.block_for(level).total())
    }

    #[test]
    fn second_member_ends_the_mode_for_good() {
        let alone = single_copy(&simple_strategy(5));
        let renamed = apply(&alone, Change::PutMember(member(1, "b", MemberState::Normal)));
        assert_eq!(required_responses(&renamed), [1, 1, 1, 1]);
        let joined = apply(&alone, Change::PutMember(member(2, "a", MemberState::Registered)));
        assert_eq!(required_responses(&joined), [2, 3, 3, 5]);
        assert_eq!(joined.ring_epoch, joined.epoch);
        let left = apply(&joined, Change::PutMember(member(2, "a", MemberState::Left)));
        assert_eq!(required_responses(&left), [2, 3, 3, 5]);
    }

    #[test]
    fn copy_is_owned_if_the_keyspace_places_a_replica_on_it() {
        for (replication, is_owned) in [
            (simple_strategy(3), true),
            (simple_strategy(0), false),
            (network_topology_strategy(&[("a", 3), ("b", 3)]), true),
            (network_topology_strategy(&[("a", 0), ("b", 3)]), false),
            (network_topology_strategy(&[("b", 3)]), false),
        ] {
            let result = single_copy(&replication).check_single_copy_is_owned();
            assert_eq!(result.is_ok(), is_owned, "{replication:?}");
        }
    }
}
