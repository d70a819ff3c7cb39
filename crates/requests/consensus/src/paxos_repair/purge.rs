//! The job with which each member purges its Paxos state up to the recorded bounds.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::wait_for;
use helenus_replica::{ReplicaError, paxos_table};
use helenus_storage::JobKind;

use super::error::Result;
use super::ranges::voted_ranges;
use super::{PaxosRepair, REPAIR_INTERVAL};

/// Purges this node's Paxos state after each repair. Blocks on disk I/O.
pub(super) struct Purge<'a> {
    pub(super) context: &'a PaxosRepair,
    /// The state at the start of the last step.
    pub(super) state: Arc<ClusterState>,
}

impl Job for Purge<'_> {
    type Error = ReplicaError;
    const KIND: &'static str = "purge of Paxos state";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, ReplicaError> {
        let PaxosRepair { cluster, paxos, .. } = self.context;
        let engine = cluster.replica.engine();
        self.state = cluster.metadata().state();
        paxos.store.recover_from_corruption(cluster.clock.wall_micros()).await?;
        self.context.confirm_lost_ballots().await?;
        let own_ranges = |keyspace| {
            let metadata = cluster.metadata();
            let placement = cluster.locator.placement(&metadata.state(), keyspace);
            placement
                .map(|placement| voted_ranges(&placement, metadata.host_id()))
                .unwrap_or_default()
        };
        if paxos.store.purge(&cluster.metadata().state(), own_ranges).await? {
            let table = Some(paxos_table::TABLE);
            let position = engine.flush(table).map_err(ReplicaError::Write)?;
            let signals = [engine.work_signal(JobKind::Flush), engine.progress_signal()];
            wait_for(signals, || engine.is_flushed(table, position).then_some(())).await;
            engine.compactions().compact(paxos_table::TABLE).map_err(ReplicaError::Write)?;
        }
        Ok(Next::After(REPAIR_INTERVAL))
    }

    async fn changed(&self) {
        let metadata = self.context.cluster.metadata();
        metadata
            .signal()
            .wait_until(|| metadata.state().has_paxos_repairs_since(&self.state))
            .await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(REPAIR_INTERVAL, REPAIR_INTERVAL)
    }
}
