//! The metadata leader's part of topology operations: changes ownership once the receivers have
//! streamed, ends ownership transitions, and aborts joins whose node stays down.
//!
//! Every decision is derived from the cluster state, so a new leader continues where the previous
//! one stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_cluster::operation::Operations;
use helenus_cluster::operation_plan::abort_member_operation;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_consensus::PaxosRepair;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::any_notified;
use helenus_replica::ClusterContext;

use crate::completion::completion_changes;
use crate::error::{Result, TopologyError};
use crate::progress_barrier;

/// Drives all operations while this node is the metadata leader, until stopped.
pub(crate) async fn run(
    context: &ClusterContext,
    paxos: &PaxosRepair,
    bootstrap_timeout: Duration,
) {
    let metadata = context.metadata();
    let mut leader = Leader { context, paxos, bootstrap_timeout, down_since: BTreeMap::new() };
    let mut logged = metadata.state().operations.clone();
    // Members do not announce the epochs that they apply, so the leader polls them during a
    // transition. It also checks liveness.
    let mut backoff = Backoff::default();
    loop {
        // Also notified when the leadership changes.
        let changed = any_notified([metadata.signal()]);
        let state = metadata.state();
        log_phase_changes(&logged, &state);
        logged = state.operations.clone();
        let has_work = metadata.raft_status().role == Role::Leader
            && (state.transition.is_some() || state.operations.active().next().is_some());
        if !has_work || context.tasks.is_stopping() {
            leader.down_since.clear();
        } else if let Err(error) = leader.step(&state).await {
            tracing::debug!(%error, "cannot advance topology operations, retrying");
        }
        let delay = backoff.next_delay();
        if context.tasks.wait(changed, has_work.then_some(delay)).await.is_err() {
            return;
        }
        if !has_work || metadata.epoch() != state.epoch {
            backoff.reset();
        }
    }
}

fn log_phase_changes(previous: &Operations, state: &ClusterState) {
    for operation in state.operations.all().filter(|op| previous.get(op.id) != Some(op)) {
        tracing::info!(
            id = %operation.id,
            subject = crate::operations::subject(state, operation),
            phase = %operation.phase,
            forced = operation.is_forced,
            "{} operation",
            operation.kind.name()
        );
    }
}

struct Leader<'a> {
    context: &'a ClusterContext,
    paxos: &'a PaxosRepair,
    bootstrap_timeout: Duration,
    /// The time since which each joining member has been down, as observed by this leader.
    down_since: BTreeMap<HostId, Duration>,
}

impl Leader<'_> {
    async fn step(&mut self, state: &Arc<ClusterState>) -> Result<()> {
        self.abort_dead_joins(state).await?;
        let context = self.context;
        if let Some(transition) = &state.transition {
            let start_epoch = transition.start_epoch;
            return progress_barrier::try_complete(context, self.paxos, state, start_epoch).await;
        }
        let is_up = |host: &HostId| context.locator.is_member_writable(host);
        context.metadata().commit(|current| completion_changes(current, &is_up)).await
    }

    async fn abort_dead_joins(&mut self, state: &ClusterState) -> Result<()> {
        let is_joining = |state: &ClusterState, host: &HostId| {
            let Some(member) = state.members.get(host) else { return false };
            // Its remaining steps could keep other operations from completing.
            member.is_growing()
                || matches!(member.state, MemberState::Registered | MemberState::Joining)
        };
        let now = self.context.clock.monotonic();
        let hosts = state.members.active().map(|member| member.host_id);
        let down = hosts.filter(|host| is_joining(state, host) && !self.context.is_up(host));
        self.down_since =
            down.map(|host| (host, self.down_since.get(&host).copied().unwrap_or(now))).collect();
        let timeout = self.bootstrap_timeout;
        let expired = self.down_since.iter().find(|(_, since)| now >= **since + timeout);
        let Some((host, _)) = expired else { return Ok(()) };
        tracing::warn!(host_id = %host, ?timeout, "node is down, aborting its bootstrap or weight change");
        let plan = |current: &ClusterState| {
            if is_joining(current, host) {
                Ok::<_, TopologyError>(abort_member_operation(current, host))
            } else {
                Ok(Vec::new())
            }
        };
        self.context.metadata().commit(plan).await
    }
}
