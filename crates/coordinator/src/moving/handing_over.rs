//! When a handover is over: the leader of the metadata asks the members whether they know of the new
//! owners, until enough of the old ones do.

use std::sync::Arc;

use super::{LOOK_AGAIN, Mover, RETRY};
use crate::coverage::is_handed_over;
use helenus_cluster::change::Change;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_common::error::Result;

impl Mover {
    /// Ends handovers while this node leads the metadata, until it is stopped. Beside
    /// [`Mover::run`], which may be receiving data for long.
    pub async fn run_handovers(self: Arc<Self>) {
        loop {
            let epochs = self.epochs();
            if self.is_stopping() {
                return;
            }
            let pause = match self.end_handover().await {
                Ok(true) => continue,
                Ok(false) => match self.coordinator.metadata.state().handover {
                    Some(_) => RETRY,
                    None => LOOK_AGAIN,
                },
                Err(error) => {
                    tracing::debug!(%error, "the end of a handover has to wait");
                    RETRY
                }
            };
            self.rest(epochs, pause).await;
        }
    }

    /// Whether a handover has ended here.
    async fn end_handover(&self) -> Result<bool> {
        let metadata = &self.coordinator.metadata;
        let (state, is_leader) = (metadata.state(), metadata.standing().role == Role::Leader);
        let Some(handover) = state.handover.as_ref().filter(|_| is_leader) else {
            return Ok(false);
        };
        let since = handover.since;
        let known_by = metadata.applied_by(since).await?;
        let liveness = self.coordinator.peers().map(|peers| &peers.liveness);
        let is_up = |host: &[u8; 16]| liveness.is_some_and(|liveness| liveness.is_up(host));
        if !is_handed_over(&state, |host| known_by.contains(host), is_up) {
            return Ok(false);
        }
        let is_it = |now: &ClusterState| now.handover.as_ref().is_some_and(|h| h.since == since);
        let ended = Change::HandedOver { since };
        metadata
            .change(|now| Ok(if is_it(now) { vec![ended.clone()] } else { Vec::new() }))
            .await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{member, simple, state};
    use crate::placement::{Placement, Placements};
    use cql_lite::wire::Consistency;
    use helenus_cluster::members::{Member, MemberState};
    use helenus_schema::fixtures::sample_table;
    use helenus_schema::{KeyspaceDefinition, KeyspaceOptions};

    const TOKENS: [i64; 6] = [i64::MIN, -7, 1_500, i64::MAX / 5 + 3_500, i64::MAX / 2, i64::MAX];

    fn with(state: &ClusterState, change: Change) -> ClusterState {
        state.with(state.version + 1, [2; 16], &[change]).unwrap()
    }

    fn placement(state: &ClusterState) -> Arc<Placement> {
        let keyspace = state.schema.keyspace("ks").unwrap().id;
        Placements::new([1; 16]).of(&Arc::new(state.clone()), keyspace).unwrap()
    }

    /// Four members, and a fifth that has just joined them.
    fn grown() -> (ClusterState, ClusterState) {
        let member = |number: u8| {
            let state = if number == 5 { MemberState::Joining } else { MemberState::Normal };
            member(number, "a", state)
        };
        let table = Change::Schema(helenus_schema::Change::PutTable(Arc::new(sample_table())));
        let before = with(&state(&simple(3), (1..=5).map(member).collect()), table);
        assert_eq!(before.handover, None);
        let joined = Member { state: MemberState::Normal, ..member(5) };
        let after = with(&before, Change::PutMember(joined));
        (before, after)
    }

    #[test]
    fn who_had_a_range_is_written_to_until_the_handover_is_over() {
        let (before, after) = grown();
        let again = ClusterState::decode(&after.encode(), after.version).unwrap();
        assert_eq!(again.handover, after.handover);
        let (was, is) = (placement(&before), placement(&again));
        let mut former = 0;
        for token in TOKENS {
            let (had, has) = (was.replicas(token), is.replicas(token));
            former += has.former.len();
            assert!(had.natural.iter().all(|n| has.natural.contains(n) || has.former.contains(n)));
            assert_eq!(has.pending, has.former);
            assert_eq!(has.receiving().count(), 0);
            let needs = is.needs_of_write(Consistency::Quorum, has, &has.natural);
            assert_eq!(needs.total(), 2 + has.former.len());
        }
        assert!(former > 0, "the new member has taken nothing over");
        let over = with(&after, Change::HandedOver { since: after.version });
        assert!(TOKENS.iter().all(|token| placement(&over).replicas(*token).pending.is_empty()));
        assert_eq!((over.owners_version, over.ring_version), (after.version, after.version));
    }

    #[test]
    fn a_handover_is_over_when_no_quorum_reads_by_the_ring_before() {
        let (before, after) = grown();
        let is_over = |ignorant: &[u8], down: &[u8]| {
            let knows = |host: &[u8; 16]| !ignorant.contains(&host[0]);
            is_handed_over(&after, knows, |host| !down.contains(&host[0]))
        };
        assert!(is_handed_over(&before, |_| false, |_| true));
        assert!(is_over(&[], &[]) && is_over(&[5], &[]));
        assert!(!is_over(&[1, 2, 3, 4], &[]));
        // Somebody is a replica no more, answers reads at ONE by itself, and could be told.
        let changed = |token: &i64| placement(&after).replicas(*token).former.first().copied();
        let former = TOKENS.iter().find_map(changed).unwrap();
        let former = u8::try_from(former).unwrap() + 1;
        assert!(!is_over(&[former], &[]));
        assert!(is_over(&[former], &[former]));
    }

    #[test]
    fn more_replicas_are_written_to_as_before_until_nobody_reads_the_old_ones_alone() {
        let members = (1..=3).map(|number| member(number, "a", MemberState::Normal)).collect();
        let before = state(&simple(1), members);
        let keyspace = before.schema.keyspace("ks").unwrap();
        let raised = KeyspaceDefinition {
            id: keyspace.id,
            name: "ks".to_owned(),
            kind: keyspace.kind,
            options: KeyspaceOptions { replication: simple(3), durable_writes: true },
        };
        let moving = with(&before, Change::Schema(helenus_schema::Change::PutKeyspace(raised)));
        let settled = with(&moving, Change::Settled { keyspace: keyspace.id });
        let over = with(&settled, Change::HandedOver { since: settled.version });
        let needs = |state: &ClusterState, level| {
            let placement = placement(state);
            let replicas = placement.replicas(7);
            placement.needs_of_write(level, replicas, &replicas.natural).total()
        };
        for level in [Consistency::One, Consistency::Quorum] {
            assert_eq!((needs(&moving, level), needs(&settled, level)), (3, 3));
        }
        assert_eq!(needs(&over, Consistency::Quorum), 2);
    }
}
