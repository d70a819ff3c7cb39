//! Cleanup: removes the data of token ranges that this node no longer replicates.
//!
//! The ranges are computed and handed to the engine while no metadata change can be applied, so a
//! range cannot be regained in between. Regaining it later waits for the cleanup to finish, and
//! renews the counter id.
//!
//! Cleanup starts one request timeout after the last ownership change, so that requests planned on
//! the old ring can finish. The replica rejects reads that take longer, and streams of the ranges.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::checkpoint::split_tokens;
use helenus_cluster::members::MemberState;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::any_notified;
use helenus_replica::{ClusterContext, ReplicaError};
use helenus_schema::{Table, TableSource};
use helenus_storage::model::{TableId, TokenRanges};

use crate::error::{Result, TopologyError};
use crate::range_movement::RangeMovementDriver;

/// Detecting or quarantining a corrupt SSTable affects cleanup, but notifies no signal.
const CORRUPTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A value that changes whenever this node may have stopped replicating a range.
pub(crate) type PlacementVersion = (u64, bool);

fn placement_version(state: &ClusterState) -> PlacementVersion {
    (state.ring_epoch, state.transition.is_some())
}

/// Cleans up all tables at startup and after each change of placement. Blocks on disk I/O.
pub(crate) struct AutomaticCleanup<'a> {
    pub(crate) driver: &'a RangeMovementDriver,
    pub(crate) cleaned: Option<PlacementVersion>,
    /// The version of the metadata's signal at the start of the last step.
    pub(crate) version: u64,
}

impl Job for AutomaticCleanup<'_> {
    type Error = TopologyError;
    const KIND: &'static str = "cleanup";

    async fn step(&mut self, task: &Task) -> Result<Next> {
        let metadata = self.driver.context.metadata();
        self.version = metadata.signal().version();
        let state = metadata.state();
        let placement = placement_version(&state);
        if self.cleaned == Some(placement) {
            return Ok(Next::Idle);
        }
        // A transition usually ends before the drain time does. A transition that waits for a dead
        // node holds back only its own ranges, whose former replicas are still pending.
        let wait = self.driver.drain_time(placement);
        if state.transition.is_some() && !wait.is_zero() {
            return Ok(Next::After(wait));
        }
        let tables = state.schema.tables().values();
        let tables: Vec<_> =
            tables.filter(|table| table.source == TableSource::Stored).cloned().collect();
        self.driver.cleanup(&tables, task).await?;
        self.cleaned = Some(placement);
        Ok(Next::Idle)
    }

    async fn changed(&self) {
        self.driver.context.metadata().signal().changed_since(self.version).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_secs(15), Duration::from_secs(60))
    }
}

impl RangeMovementDriver {
    /// Removes the data of `tables` that this node no longer replicates, and returns the number of
    /// bytes freed. A table that fails does not stop the others. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the node is stopping or an affected SSTable is corrupt.
    pub async fn cleanup(&self, tables: &[Arc<Table>], task: &Task) -> Result<u64> {
        let mut bytes_freed = 0;
        let mut outcome = Ok(());
        task.set_total(tables.len() as u64, "tables");
        for table in tables {
            let name = table.qualified_name();
            task.set_activity(name.clone());
            match self.clean_table(table, task).await {
                Ok(0) => {}
                Ok(bytes) => {
                    tracing::info!(table = name, bytes_freed = bytes, "cleanup complete");
                    task.add_bytes(bytes);
                    bytes_freed += bytes;
                }
                Err(TopologyError::Stopping) => return Err(TopologyError::Stopping),
                Err(_) if self.context.metadata().schema().table_by_id(table.id).is_none() => {}
                Err(error) => outcome = outcome.and(Err(error)),
            }
            task.advance(1);
        }
        outcome.map(|()| bytes_freed)
    }

    async fn clean_table(&self, table: &Table, task: &Task) -> Result<u64> {
        let context = &self.context;
        let replica = &self.context.replica;
        let engine = replica.engine();
        let size = || engine.statistics().sstable_bytes(table.id);
        let size_before = size();
        // Starting another cleanup would restart the compactions of one that is in progress.
        wait_for_cleanup(context, table.id).await?;
        loop {
            let state = context.metadata().state();
            let Some(keyspace) = state.schema.keyspace(&table.keyspace) else { return Ok(0) };
            let placement = context.locator.placement(&state, keyspace.id);
            let host = context.metadata().host_id();
            let tokens = placement.map(|p| unowned_tokens(&state, &p, &host)).unwrap_or_default();
            if tokens.is_empty() {
                break;
            }
            let version = placement_version(&state);
            let reason = "requests that started before the last topology change to time out";
            task.set_waiting(Some(reason.to_owned()));
            context.tasks.sleep(self.drain_time(version)).await?;
            task.set_waiting(None);
            let started = context.metadata().with_apply_paused(|current| {
                if placement_version(current) != version {
                    return None;
                }
                debug_assert_eq!(
                    current.ownership_epoch, state.ownership_epoch,
                    "no range was regained since the cleanup was planned"
                );
                replica.reject_reads_before(current.ownership_epoch);
                Some(engine.cleanup(table.id, &tokens))
            });
            if started.transpose().map_err(ReplicaError::Write)?.is_some() {
                wait_for_cleanup(context, table.id).await?;
                break;
            }
        }
        Ok(size_before.saturating_sub(size()))
    }

    /// Returns how much longer requests that were planned before `version` may take.
    fn drain_time(&self, version: PlacementVersion) -> Duration {
        let now = self.context.clock.monotonic();
        let timeouts = self.coordinator.longest_timeouts();
        let mut observed = self.observed_placement.lock();
        observed.take_if(|(observed, _)| *observed != version);
        let (_, since) = observed.get_or_insert((version, now));
        (*since + timeouts.read.max(timeouts.range).max(timeouts.counter_write)).saturating_sub(now)
    }
}

/// Returns the token ranges that other nodes replicate and `host` receives no writes for.
fn unowned_tokens(state: &ClusterState, placement: &Placement, host: &HostId) -> TokenRanges {
    // A node that is being removed or replaced keeps its files.
    let is_normal = state.members.get(host).is_some_and(|m| m.state == MemberState::Normal)
        && state.members.replacement_of(host).is_none();
    if !is_normal {
        return TokenRanges::default();
    }
    let Some(local) = placement.local_index() else { return TokenRanges::default() };
    TokenRanges::from_iter(split_tokens(placement.end_tokens()).filter(|(_, last)| {
        let replicas = placement.replicas(last.0);
        // Without replicas, as after losing a data center, this may be the only copy.
        !replicas.natural.is_empty()
            && !replicas.natural.contains(&local)
            && !replicas.pending.contains(&local)
    }))
}

/// Waits until the engine has finished every cleanup of the table.
pub(crate) async fn wait_for_cleanup(context: &ClusterContext, table: TableId) -> Result<()> {
    let engine = context.replica.engine();
    loop {
        // Dropping or truncating the table also ends its cleanup.
        let changed = any_notified([engine.progress_signal(), context.metadata().signal()]);
        if !engine.has_pending_cleanup(table).map_err(ReplicaError::Read)? {
            return Ok(());
        }
        context.tasks.wait(changed, Some(CORRUPTION_CHECK_INTERVAL)).await?;
    }
}
