//! Ends ownership transitions. The metadata leader polls members until enough of the previous
//! replicas have observed the new owners, and then runs a Paxos repair.

use std::sync::Arc;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_consensus::PaxosRepair;
use helenus_gossip::HostId;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;

use crate::coverage::is_transition_complete;
use crate::error::Result;

/// Ends the transition that began at `start_epoch`, if enough previous replicas have observed it.
pub(crate) async fn try_complete(
    paxos: &PaxosRepair,
    state: &Arc<ClusterState>,
    start_epoch: u64,
) -> Result<()> {
    let context = &paxos.cluster;
    let metadata = context.metadata();
    let acknowledged_by = metadata.applied_by(start_epoch).await?;
    // A member that cannot write cannot apply the ownership change either.
    let is_up = |host: &HostId| context.locator.is_member_writable(host);
    if is_transition_complete(state, |host| acknowledged_by.contains(host), is_up) {
        let repair = paxos.repair_before_transition_ends(state);
        #[cfg(feature = "fault-injection")]
        let repair = async {
            if InjectedFault::SkipPaxosRepairOnRangeMovement.is_active() {
                Ok(())
            } else {
                repair.await
            }
        };
        context.tasks.unless_stopped(repair).await??;
        // The repair is recorded only if the ring is unchanged.
        let changes = |current: &ClusterState| {
            let transition = current.transition.iter().filter(|t| t.start_epoch == start_epoch);
            transition.map(|_| Change::TransitionComplete { start_epoch }).collect()
        };
        context.commit_if_ring_unchanged(state.ring_epoch, changes).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use cql_lite::wire::Consistency;
    use helenus_cluster::change::ProposalId;
    use helenus_cluster::fixtures::{member, simple_strategy, state};
    use helenus_cluster::locator::ReplicaLocator;
    use helenus_cluster::members::{Member, MemberState};
    use helenus_cluster::placement::Placement;
    use helenus_schema::fixtures::sample_table;
    use helenus_schema::{KeyspaceDefinition, KeyspaceOptions};

    const TOKENS: [i64; 6] = [i64::MIN, -7, 1_500, i64::MAX / 5 + 3_500, i64::MAX / 2, i64::MAX];

    fn apply(state: &ClusterState, change: Change) -> ClusterState {
        state.with_changes(state.epoch + 1, ProposalId([2; 16]), &[change]).unwrap()
    }

    fn placement(state: &ClusterState) -> Arc<Placement> {
        let keyspace = state.schema.keyspace("ks").unwrap().id;
        Arc::clone(
            &ReplicaLocator::new(HostId([1; 16]), None)
                .placement(&Arc::new(state.clone()), keyspace)
                .unwrap(),
        )
    }

    /// Returns the cluster state before and after a fifth member joins.
    fn after_bootstrap() -> (ClusterState, ClusterState) {
        let member = |number: u8| {
            let state = if number == 5 { MemberState::Joining } else { MemberState::Normal };
            member(number, "a", state)
        };
        let table = Change::Schema(helenus_schema::Change::PutTable(Arc::new(sample_table())));
        let before = apply(&state(&simple_strategy(3), (1..=5).map(member).collect()), table);
        assert_eq!(before.transition, None);
        let joined = Member { state: MemberState::Normal, ..member(5) };
        let after = apply(&before, Change::PutMember(joined));
        (before, after)
    }

    #[test]
    fn former_replicas_receive_writes_until_transition_completes() {
        let (before, after) = after_bootstrap();
        let decoded = ClusterState::decode(&after.encode(), after.epoch).unwrap();
        assert_eq!(decoded.transition, after.transition);
        let old = placement(&before);
        let new = placement(&decoded);
        let mut former_count = 0;
        for token in TOKENS {
            let old_replicas = old.replicas(token);
            let new_replicas = new.replicas(token);
            former_count += new_replicas.former.len();
            assert!(
                old_replicas
                    .natural
                    .iter()
                    .all(|n| new_replicas.natural.contains(n) || new_replicas.former.contains(n))
            );
            assert_eq!(new_replicas.pending, new_replicas.former);
            assert_eq!(new_replicas.streaming_targets().count(), 0);
            let block_for =
                new.block_for_write(Consistency::Quorum, new_replicas, &new_replicas.natural);
            assert_eq!(block_for.total(), 2 + new_replicas.former.len());
        }
        assert!(former_count > 0, "the new member took over no ranges");
        let completed = apply(&after, Change::TransitionComplete { start_epoch: after.epoch });
        assert!(
            TOKENS.iter().all(|token| placement(&completed).replicas(*token).pending.is_empty())
        );
        assert_eq!((completed.ownership_epoch, completed.ring_epoch), (after.epoch, after.epoch));
    }

    #[test]
    fn transition_completes_once_no_quorum_can_read_old_ring() {
        let (before, after) = after_bootstrap();
        let is_complete = |unacknowledged: &[u8], down: &[u8]| {
            let has_acknowledged = |host: &HostId| !unacknowledged.contains(&host.0[0]);
            is_transition_complete(&after, has_acknowledged, |host| !down.contains(&host.0[0]))
        };
        assert!(is_transition_complete(&before, |_| false, |_| true));
        assert!(is_complete(&[], &[]) && is_complete(&[5], &[]));
        assert!(!is_complete(&[1, 2, 3, 4], &[]));
        // A live former replica would still serve reads at ONE, so it must acknowledge.
        let former_replica =
            |token: &i64| placement(&after).replicas(*token).former.first().copied();
        let former = TOKENS.iter().find_map(former_replica).unwrap();
        let former = u8::try_from(former).unwrap() + 1;
        assert!(!is_complete(&[former], &[]));
        assert!(is_complete(&[former], &[former]));
    }

    #[test]
    fn raised_replication_factor_blocks_for_all_until_transition_completes() {
        let members = (1..=3).map(|number| member(number, "a", MemberState::Normal)).collect();
        let before = state(&simple_strategy(1), members);
        let keyspace = before.schema.keyspace("ks").unwrap();
        let raised = KeyspaceDefinition {
            id: keyspace.id,
            name: "ks".to_owned(),
            kind: keyspace.kind,
            options: KeyspaceOptions::new(simple_strategy(3), true),
        };
        let pending = apply(&before, Change::Schema(helenus_schema::Change::PutKeyspace(raised)));
        let in_transition =
            apply(&pending, Change::ReplicationChangeComplete { keyspace: keyspace.id });
        let completed =
            apply(&in_transition, Change::TransitionComplete { start_epoch: in_transition.epoch });
        let block_for = |state: &ClusterState, consistency| {
            let placement = placement(state);
            let replicas = placement.replicas(7);
            placement.block_for_write(consistency, replicas, &replicas.natural).total()
        };
        for consistency in [Consistency::One, Consistency::Quorum] {
            assert_eq!(
                (block_for(&pending, consistency), block_for(&in_transition, consistency)),
                (3, 3)
            );
        }
        assert_eq!(block_for(&completed, Consistency::Quorum), 2);
    }
}
