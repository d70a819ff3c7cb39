//! A Paxos repair up to the present, which divides all transactions into finished and later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::KeyspaceId;

use super::{KeyspaceBallots, PaxosRepair, Session};
use crate::Ballot;

/// The time that running rounds get to finish, since the repair would preempt them.
const ROUND_GRACE: Duration = Duration::from_millis(250);

/// The outcome of [`PaxosRepair::cut`].
#[derive(Debug, Default)]
pub struct BallotCut {
    /// The bound of each keyspace, in microseconds since the Unix epoch. A value up to it is either
    /// committed at a quorum of all its partitions, or will never be chosen.
    pub bounds: BTreeMap<KeyspaceId, i64>,
    /// The keyspaces for which that does not hold.
    pub unfinished: BTreeSet<KeyspaceId>,
    /// The reason for one of those.
    pub failure: Option<String>,
}

impl PaxosRepair {
    /// Finishes every value of `keyspaces` that was chosen before the call.
    ///
    /// All keyspaces get the same bound, which is not behind any participant's clock. The exception
    /// is one whose ballots are over `clock_skew_max` ahead, and must not push the others there.
    pub fn cut<'a>(
        &'a self,
        keyspaces: &'a BTreeSet<KeyspaceId>,
        clock_skew_max: Duration,
    ) -> BoxFuture<'a, BallotCut> {
        Box::pin(async move {
            let cluster = &self.cluster;
            let state = cluster.metadata().state();
            let session = Session::begin(self, &state).await;
            let now = cluster.clock.wall_micros();
            let horizon = now.saturating_add_unsigned(clock_skew_max.as_micros() as u64);
            let ceilings = session.ceilings();
            let highest_ballot = |keyspace: &KeyspaceId| {
                let ceiling = ceilings.get(keyspace).copied().unwrap_or_default();
                ceiling.0.max(state.paxos_bounds(*keyspace).highest())
            };
            let clocks = session.participants.values().map(|status| status.now_micros);
            let times = clocks.chain(keyspaces.iter().map(highest_ballot));
            let common = times.filter(|time| *time <= horizon).fold(now, i64::max);

            let mut cut = BallotCut::default();
            let mut bounds = KeyspaceBallots::new();
            for keyspace in keyspaces {
                let bound = common.max(highest_ballot(keyspace));
                cut.bounds.insert(*keyspace, bound);
                if session.covers(*keyspace, false) {
                    bounds.insert(*keyspace, Ballot(bound));
                } else {
                    cut.unfinished.insert(*keyspace);
                }
            }
            let coverage = session.check(cut.unfinished.first().copied());
            // Ballots are write timestamps, so the bound must not be ahead of the clock.
            let lead = Duration::from_micros(common.abs_diff(now));
            cluster.tasks.runtime().sleep(lead + ROUND_GRACE).await;
            let repaired = session.repair(bounds.clone()).await;

            let current = cluster.metadata().state();
            for (keyspace, bound) in bounds {
                if current.paxos_bounds(keyspace).lowest() < bound.0 {
                    cut.unfinished.insert(keyspace);
                }
            }
            if !cut.unfinished.is_empty() {
                cut.failure = Some(match coverage.and(repaired) {
                    Ok(()) => "the ownership of ranges is changing".to_owned(),
                    Err(error) => error.to_string(),
                });
            }
            cut
        })
    }
}
