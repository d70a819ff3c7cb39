//! The metadata leader's part of topology operations: changes ownership once the receivers have
//! streamed, ends ownership transitions, and aborts joins whose node stays down.
//!
//! Every decision is derived from the cluster state, so a new leader continues where the previous
//! one stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::operation::Operations;
use helenus_cluster::operation_plan::abort_member_operation;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_consensus::PaxosRepair;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};

use crate::completion::completion_changes;
use crate::error::{Result, TopologyError};
use crate::progress_barrier;

/// Drives all operations while this node is the metadata leader.
pub(crate) struct Leader<'a> {
    paxos: &'a PaxosRepair,
    bootstrap_timeout: Duration,
    /// The time since which each joining member has been down, as observed by this leader.
    down_since: BTreeMap<HostId, Duration>,
    /// The state, and the version of the metadata's signal, at the start of the last step.
    state: Arc<ClusterState>,
    version: u64,
}

impl Job for Leader<'_> {
    type Error = TopologyError;
    const KIND: &'static str = "coordination of topology operations";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next> {
        let metadata = self.paxos.cluster.metadata();
        self.version = metadata.signal().version();
        let state = metadata.state();
        let previous = std::mem::replace(&mut self.state, state.clone());
        if previous.epoch != state.epoch {
            log_phase_changes(&previous.operations, &state);
            // Progress restarts the backoff.
            return Ok(Next::Step);
        }
        let has_work = state.transition.is_some() || state.operations.active().next().is_some();
        if metadata.raft_status().role != Role::Leader || !has_work {
            self.down_since.clear();
            return Ok(Next::Idle);
        }
        self.advance(&state).await?;
        // Members do not announce the epochs that they apply. Liveness is polled too.
        Ok(Next::Poll)
    }

    async fn changed(&self) {
        // Also notified when the leadership changes.
        self.paxos.cluster.metadata().signal().changed_since(self.version).await;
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

impl<'a> Leader<'a> {
    pub(crate) fn new(paxos: &'a PaxosRepair, bootstrap_timeout: Duration) -> Leader<'a> {
        let state = paxos.cluster.metadata().state();
        Leader { paxos, bootstrap_timeout, down_since: BTreeMap::new(), state, version: 0 }
    }

    async fn advance(&mut self, state: &Arc<ClusterState>) -> Result<()> {
        self.abort_dead_joins(state).await?;
        let context = &self.paxos.cluster;
        if let Some(transition) = &state.transition {
            return progress_barrier::try_complete(self.paxos, state, transition.start_epoch).await;
        }
        let is_up = |host: &HostId| context.locator.is_member_writable(host);
        context.metadata().commit(|current| completion_changes(current, &is_up)).await
    }

    async fn abort_dead_joins(&mut self, state: &ClusterState) -> Result<()> {
        let context = &self.paxos.cluster;
        let is_joining = |state: &ClusterState, host: &HostId| {
            let Some(member) = state.members.get(host) else { return false };
            // Its remaining steps could keep other operations from completing.
            member.is_growing() || member.is_joining()
        };
        let now = context.clock.monotonic();
        let down =
            state.members.hosts().filter(|host| is_joining(state, host) && !context.is_up(host));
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
        context.metadata().commit(plan).await
    }
}
