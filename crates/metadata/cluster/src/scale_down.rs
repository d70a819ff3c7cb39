//! Decides whether the cluster can do without some of its members, for a restart or for good.

use std::collections::BTreeSet;

use helenus_gossip::HostId;
use helenus_platform::encoding;
use helenus_schema::Keyspace;
use minicbor::{Decode, Encode};

use crate::change::Change;
use crate::error::MembershipError;
use crate::members::{Member, MemberState};
use crate::operation::OperationKind;
use crate::operation_plan::transition_member;
use crate::quorums::quorum;
use crate::ring::{NAME_BYTES_MAX, ReplicaMap, Strategy};
use crate::state::ClusterState;

/// The wanted size of a group of numbered members, such as the pods of a StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScaleDown {
    /// The data center of the group. All its members must have names.
    #[cbor(n(0), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub data_center: String,
    /// The name of each member of the group is this, followed by its ordinal.
    #[cbor(n(1), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub prefix: String,
    /// The members with this ordinal or a higher one are decommissioned.
    #[n(2)]
    pub replicas: u32,
}

impl ScaleDown {
    fn ordinal(&self, member: &Member) -> Option<u32> {
        if member.data_center != self.data_center {
            return None;
        }
        member.name.as_ref()?.strip_prefix(&self.prefix)?.parse().ok()
    }

    pub(crate) fn is_surplus(&self, member: &Member) -> bool {
        self.ordinal(member) >= Some(self.replicas)
    }

    /// Returns the members that have yet to leave.
    pub(crate) fn surplus<'a>(&self, state: &'a ClusterState) -> Vec<&'a Member> {
        let members = state.members.active().map(|member| &**member);
        members.filter(|member| self.is_surplus(member)).collect()
    }

    /// Returns whether a surplus member is normal again, other than in order to be replaced.
    pub(crate) fn is_aborted(&self, state: &ClusterState) -> bool {
        self.surplus(state).into_iter().any(|member| {
            let decommission = OperationKind::Decommission { host: member.host_id };
            member.state == MemberState::Normal
                && !state.is_fenced(&member.host_id)
                && state.operations.all().any(|operation| operation.kind == decommission)
        })
    }

    /// Starts all decommissions in one entry, so that a rejection leaves none half done. Returns no
    /// changes once they have started.
    pub(crate) fn plan(
        &self,
        state: &ClusterState,
        live: &BTreeSet<HostId>,
    ) -> Result<Vec<Change>, MembershipError> {
        if let Some(member) = state.members.unnamed(&self.data_center).next() {
            return Err(MembershipError::UnnamedMember(member.internode_address));
        }
        // A mistyped prefix, or a seed of another cluster, must not look like a success.
        if !state.members.all().any(|member| self.ordinal(member).is_some()) {
            return Err(MembershipError::UnknownPrefix {
                prefix: self.prefix.clone(),
                data_center: self.data_center.clone(),
            });
        }
        let mut surplus = self.surplus(state);
        surplus.retain(|m| !matches!(m.state, MemberState::Leaving | MemberState::LeftRing));
        if surplus.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(member) = state.members.active().find(|member| member.is_joining()) {
            return Err(MembershipError::MemberIsJoining(member.label()));
        }
        if let Some(member) = state.members.active().find(|m| !live.contains(&m.host_id)) {
            return Err(MembershipError::MemberIsDown(member.label()));
        }
        let hosts: Vec<HostId> = surplus.iter().map(|member| member.host_id).collect();
        state.check_remaining_replicas(&hosts)?;
        let mut changes = Vec::new();
        for member in surplus {
            let leaving = transition_member(state, member, MemberState::Leaving)?;
            changes.push(Change::PutMember(leaving));
        }
        Ok(changes)
    }
}

impl ClusterState {
    /// Checks that the members in `leaving` can be decommissioned.
    ///
    /// # Errors
    ///
    /// Fails if no member would remain, or fewer than a keyspace's replication factor.
    pub fn check_remaining_replicas(&self, leaving: &[HostId]) -> Result<(), MembershipError> {
        let (leaving, mut others): (Vec<_>, Vec<_>) =
            self.members.active().partition(|member| leaving.contains(&member.host_id));
        others.retain(|member| member.state == MemberState::Normal);
        if others.is_empty() {
            return Err(MembershipError::LastMember);
        }
        for keyspace in self.user_keyspaces() {
            for member in &leaving {
                let (factor, remaining) = match Strategy::parse(&keyspace.options.replication) {
                    Ok(Strategy::Simple { factor }) => (factor, others.len()),
                    Ok(Strategy::NetworkTopology { factors }) => {
                        let local = others.iter().filter(|m| m.data_center == member.data_center);
                        (factors.get(&member.data_center).copied().unwrap_or(0), local.count())
                    }
                    _ => continue,
                };
                if factor > remaining {
                    let keyspace = keyspace.name.clone();
                    return Err(MembershipError::TooFewNodes { keyspace, factor, remaining });
                }
            }
        }
        Ok(())
    }

    /// Checks that `host` can restart now. A keyspace with fewer than three replicas loses its
    /// quorum in any restart, so it objects only while another of its replicas is unavailable.
    ///
    /// # Errors
    ///
    /// Names the unavailable members without which the metadata voters, or the replicas of a range
    /// overall or in this data center, would lack a quorum.
    pub fn check_can_stop(
        &self,
        host: &HostId,
        is_available: &dyn Fn(&HostId) -> bool,
    ) -> Result<(), MembershipError> {
        let check = |subject: &str, group: &[HostId]| {
            let absent = group.iter().filter(|other| *other != host && !is_available(other));
            let absent = absent.filter_map(|other| self.members.get(other));
            let absent: Vec<String> = absent.map(|member| member.label()).collect();
            if absent.is_empty() || group.len() - absent.len() > quorum(group.len()) {
                return Ok(());
            }
            let subject = subject.to_owned();
            Err(MembershipError::NeededForQuorum { subject, absent: absent.join(", ") })
        };
        let Some(member) = self.members.get(host) else { return Ok(()) };
        for keyspace in self.user_keyspaces() {
            let subject = format!("keyspace {}", keyspace.name);
            for replicas in self.replica_sets(keyspace, member) {
                check(&subject, &replicas.all)?;
                check(&subject, &replicas.local)?;
            }
        }
        if member.voter {
            check("the metadata log", &Vec::from_iter(self.members.raft_config().voters))?;
        }
        Ok(())
    }

    /// Returns the keyspaces that have rows of which `host` is the only replica.
    pub fn keyspaces_only_on(&self, host: &HostId) -> Vec<String> {
        let Some(member) = self.members.get(host) else { return Vec::new() };
        let mut names = Vec::new();
        for keyspace in self.user_keyspaces() {
            if self.replica_sets(keyspace, member).iter().any(|replicas| replicas.all.len() == 1) {
                names.push(keyspace.name.clone());
            }
        }
        names
    }

    /// Returns the current replicas of each range of `keyspace` that `member` replicates. A keyspace
    /// without tables has none.
    pub(crate) fn replica_sets(&self, keyspace: &Keyspace, member: &Member) -> Vec<ReplicaHosts> {
        let mut sets = Vec::new();
        let replication = self.previous_replication.get(&keyspace.id);
        let strategy = self.strategy(replication.unwrap_or(&keyspace.options.replication));
        let Ok(strategy) = strategy else { return sets };
        if keyspace.tables.is_empty() {
            return sets;
        }
        let map = ReplicaMap::new(self.ring.clone(), &strategy);
        for range in self.ring.ranges() {
            let replicas = map.replicas(range.end).iter().filter_map(|at| self.ring.member(*at));
            let all: Vec<HostId> = replicas.clone().map(|replica| replica.host_id).collect();
            if all.contains(&member.host_id) {
                let local = replicas.filter(|replica| replica.data_center == member.data_center);
                let local = local.map(|replica| replica.host_id).collect();
                sets.push(ReplicaHosts { all, local });
            }
        }
        sets
    }
}

/// The replicas of one of a member's ranges.
pub(crate) struct ReplicaHosts {
    pub(crate) all: Vec<HostId>,
    /// Those in the member's data center.
    pub(crate) local: Vec<HostId>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{member, simple_strategy, state};

    fn named(names: &[&str]) -> ClusterState {
        let named = |(number, name): (u8, &&str)| Member {
            name: Some((*name).to_owned()),
            ..member(number, "a", MemberState::Normal)
        };
        state(&simple_strategy(3), (1..).zip(names).map(named).collect())
    }

    #[test]
    fn only_the_highest_ordinals_of_the_group_leave() {
        let state = named(&["db-0", "db-1", "db-2", "db-10", "db-2-7", "other-9"]);
        let live = state.members.active().map(|member| member.host_id).collect();
        let target = |prefix: &str, replicas| ScaleDown {
            data_center: "a".to_owned(),
            prefix: prefix.to_owned(),
            replicas,
        };
        let surplus = target("db-", 2).surplus(&state);
        assert_eq!(Vec::from_iter(surplus.into_iter().map(Member::label)), ["db-2", "db-10"]);
        assert_eq!(target("db-", 1).plan(&state, &live).unwrap().len(), 3);
        let error = target("db-", 0).plan(&state, &live).unwrap_err();
        assert!(matches!(error, MembershipError::TooFewNodes { remaining: 2, .. }), "{error}");
        let error = target("bd-", 2).plan(&state, &live).unwrap_err();
        assert!(matches!(error, MembershipError::UnknownPrefix { .. }), "{error}");
    }

    #[test]
    fn voter_stops_unless_waiting_would_save_the_majority() {
        for (voters, down, can_stop) in
            [(1, 0, true), (2, 0, true), (3, 1, false), (4, 1, false), (5, 1, true), (5, 2, false)]
        {
            let state = named(&["a", "b", "c", "d", "e"][..voters]);
            let is_available = |host: &HostId| usize::from(host.0[0]) <= voters - down;
            let result = state.check_can_stop(&HostId([1; 16]), &is_available);
            assert_eq!(result.is_ok(), can_stop, "{down} of {voters} down: {result:?}");
        }
    }
}
