//! Paxos repair: resolves all Paxos rounds of a keyspace up to a ballot, so that their state can be
//! purged and new replicas can vote without it.
//!
//! The metadata leader runs it periodically, and before it ends an ownership transition:
//!
//! ```text
//! Status    each member reports its clock and the ceiling of its ballots
//! Resolve   each member raises its floor to the bound, then runs a Paxos round for every partition
//!           whose local state is unfinished
//! commit    one metadata log entry records the bound, and every member purges up to it
//! ```
//!
//! The members that take part must intersect every quorum of a range. Then one of them holds each
//! value that was chosen below the bound, and no further one can be chosen there. The bound is
//! recorded for each such range in which all rounds have succeeded.
//!
//! A transition can wait for a dead node indefinitely. Other repairs therefore continue meanwhile,
//! in the ranges that it does not move.

mod cut;
mod error;
mod message;
mod periodic;
mod purge;
mod ranges;
mod server;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_internode::{Failure, VerbRegistry};
use helenus_jobs::task::TaskRegistry;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::{ClusterContext, ReplicaError, failure};
use helenus_storage::model::KeyspaceId;

pub use self::cut::BallotCut;
pub use self::error::PaxosRepairError;
use self::error::Result;
pub(crate) use self::message::{Request, Response};
use self::periodic::PeriodicRepair;
use self::purge::Purge;
use self::ranges::{fellow_voters, moved_ranges, voted_ranges};
use self::server::serve;
use self::session::Session;
use crate::{Ballot, Paxos};

const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
const SKEW_WARNING_SECONDS: i64 = 60;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

type KeyspaceBallots = BTreeMap<KeyspaceId, Ballot>;

/// Runs Paxos repairs, takes part in those of other nodes, and purges the repaired state.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct PaxosRepair {
    pub cluster: ClusterContext,
    pub paxos: Arc<Paxos>,
    pub task_registry: Arc<TaskRegistry>,
}

impl PaxosRepair {
    /// Serves [`Verb::PaxosRepair`](helenus_internode::Verb::PaxosRepair), and spawns the periodic
    /// repair and the purge. Called once.
    pub fn start(self: &Arc<Self>, verbs: &VerbRegistry) {
        let context = Arc::downgrade(self);
        verbs.serve(move |request: Request, _, responder| {
            let context =
                context.upgrade().ok_or_else(|| Failure::new(failure::STOPPING, "stopping"))?;
            responder.defer(async move { Ok(serve(&context, request).await?) })
        });
        let tasks = &self.cluster.tasks;
        let context = self.clone();
        let repair = Box::pin(async move {
            context.cluster.tasks.runtime().sleep(REPAIR_INTERVAL).await;
            context.cluster.run_job(PeriodicRepair { context: &context, wait: None }).await;
        });
        tasks.spawn("Paxos repair", tasks.cancel_on_stop(repair));
        let context = self.clone();
        let purge = Box::pin(async move {
            let state = context.cluster.metadata().state();
            context.cluster.run_job(Purge { context: &context, state }).await;
        });
        tasks.spawn_worker("helenus-paxos", tasks.cancel_on_stop(purge));
    }

    /// Repairs every ballot that was used before the ownership transition in `state`, at least in
    /// the ranges that it moves.
    ///
    /// A member reports its ceiling only after it has applied the ownership change, and from then
    /// on rejects the rounds that were planned without the new replicas.
    ///
    /// # Errors
    ///
    /// Fails if such a range has too few live replicas, or the metadata has no majority.
    pub fn repair_before_transition_ends<'a>(
        &'a self,
        state: &'a Arc<ClusterState>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            debug_assert!(
                state.transition.is_some(),
                "only a transition may skip previous replicas"
            );
            let mut session = Session::begin(self, state).await;
            session.ends_transition = true;
            session.is_forced = state.operations.active().any(|operation| operation.is_forced);
            session.check_all_covered(true)?;
            let mut bounds = session.ceilings();
            bounds.retain(|keyspace, _| {
                let placement = self.cluster.locator.placement(state, *keyspace);
                // A lock that is abandoned may have its decision in any keyspace.
                session.is_forced
                    || placement.is_ok_and(|placement| !moved_ranges(&placement).is_empty())
            });
            let now = self.cluster.clock.wall_micros();
            let lead = bounds.values().map(|bound| bound.0.saturating_sub(now) / 1_000_000).max();
            if let Some(seconds) = lead.filter(|seconds| *seconds > SKEW_WARNING_SECONDS) {
                tracing::warn!(
                    seconds,
                    "Paxos ballots are in the future because a clock was ahead: plain writes \
                 cannot overwrite conditional ones until then; see docs/operate/maintenance.md#clocks"
                );
            }
            session.repair(bounds).await
        })
    }

    /// Repairs every ballot of `keyspace` that was used before the fences in `state`. Returns
    /// `false` if an ownership transition affects the keyspace. Nothing is recorded if the ring changes.
    pub(crate) async fn repair_keyspace(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Result<bool> {
        let session = Session::begin(self, state).await;
        if !session.left_to_transition(keyspace).is_empty() {
            return Ok(false);
        }
        session.check(Some(keyspace).filter(|keyspace| !session.covers(*keyspace, false)))?;
        let mut bounds = session.ceilings();
        bounds.retain(|id, _| *id == keyspace);
        session.repair(bounds).await?;
        Ok(true)
    }

    /// Learns from the other replicas how high the ballots of this node's lost votes can be.
    ///
    /// The clock cannot tell, because ballots stay in the future after a clock is set back. A vote
    /// matters only as part of a quorum, so another member of that quorum has a ceiling above it.
    async fn confirm_lost_ballots(&self) -> Result<(), ReplicaError> {
        let store = &self.paxos.store;
        let keyspaces = store.keyspaces_with_estimated_loss();
        if keyspaces.is_empty() {
            return Ok(());
        }
        let metadata = self.cluster.metadata();
        let state = metadata.state();
        let session = Session::begin(self, &state).await;
        for keyspace in keyspaces {
            let Ok(placement) = self.cluster.locator.placement(&state, keyspace) else { continue };
            let uncovered = session.uncovered(keyspace, &placement, false);
            if !uncovered.intersection(&voted_ranges(&placement, metadata.host_id())).is_empty() {
                continue;
            }
            // Only a later repair makes up for the lost commits of the ballots up to the bound.
            let mut lost = Ballot(metadata.state().paxos_bounds(keyspace).highest()).next();
            for host in fellow_voters(&placement) {
                let status = session.participants.get(&host);
                let ceiling = status.and_then(|status| status.ceilings.get(&keyspace));
                lost = lost.max(ceiling.copied().unwrap_or_default());
            }
            store.raise_lost(keyspace, lost).await?;
            // Otherwise the replicas were chosen from an outdated ring, as after a rollback.
            if metadata.state().ring_epoch == state.ring_epoch {
                store.confirm_lost(keyspace);
            }
        }
        Ok(())
    }

    /// Runs the periodic repair now, on any member. Returns `false` if a change of the ring has
    /// prevented it.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if a keyspace has too few live replicas, even if
    /// only the absent ones may have unrepaired ballots.
    pub fn repair_old_ballots(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let metadata = self.cluster.metadata();
            let state = metadata.state();
            if state.transition.is_some() {
                return Ok(false);
            }
            let session = Session::begin(self, &state).await;
            session.check_all_covered(false)?;
            repair_old_ballots_where(session, |_| true).await?;
            Ok(metadata.state().ring_epoch == state.ring_epoch)
        })
    }

    /// Like [`PaxosRepair::repair_old_ballots`], but only for `keyspaces`.
    ///
    /// # Errors
    ///
    /// Fails if the metadata has no majority, or if one of `keyspaces` has too few live replicas.
    pub fn repair_old_ballots_of<'a>(
        &'a self,
        keyspaces: &'a BTreeSet<KeyspaceId>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let metadata = self.cluster.metadata();
            let state = metadata.state();
            let session = Session::begin(self, &state).await;
            if keyspaces.iter().any(|id| !session.left_to_transition(*id).is_empty()) {
                return Ok(false);
            }
            session.check(keyspaces.iter().copied().find(|id| !session.covers(*id, false)))?;
            repair_old_ballots_where(session, |id| keyspaces.contains(id)).await?;
            Ok(metadata.state().ring_epoch == state.ring_epoch)
        })
    }
}

/// Repairs the ballots that are too old to belong to a running transaction.
async fn repair_old_ballots_where(
    session: Session<'_>,
    is_selected: impl Fn(&KeyspaceId) -> bool,
) -> Result<()> {
    let Session { context, state, .. } = session;
    #[cfg(feature = "fault-injection")]
    if InjectedFault::JobsWaitForAllNodes.is_active()
        && session.participants.len() < state.members.active().count()
    {
        return Ok(());
    }
    // The median keeps one fast clock from pushing the timestamps of a whole keyspace ahead.
    let mut clocks: Vec<i64> =
        session.participants.values().map(|status| status.now_micros).collect();
    clocks.sort();
    let Some(now) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return Ok(()) };
    let write_timeout = context.paxos.coordinator.longest_timeouts().write;
    let age = i64::try_from((write_timeout * 2).as_micros()).unwrap_or(i64::MAX);
    let ceilings = session.ceilings();
    let mut bounds = KeyspaceBallots::new();
    for keyspace in state.user_keyspaces().map(|keyspace| keyspace.id) {
        let repaired = state.paxos_bounds(keyspace);
        let highest = repaired.highest();
        // Once a transition has repaired ballots from the future, all new ones exceed those.
        let limit = if highest > now.saturating_add(age) {
            highest.saturating_add(REPAIR_INTERVAL.as_micros() as i64)
        } else {
            now.saturating_sub(age)
        };
        let ceiling = ceilings.get(&keyspace).copied().unwrap_or_default();
        // The ranges that lag catch up with the others, so that the keyspace has one bound again.
        let bound = ceiling.0.min(limit).max(highest);
        if bound > repaired.lowest() {
            bounds.insert(keyspace, Ballot(bound));
        }
    }
    bounds.retain(|keyspace, _| is_selected(keyspace));
    session.repair(bounds).await
}
