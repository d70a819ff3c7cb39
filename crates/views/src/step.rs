//! What the bounded steps of fills and sweeps have in common: preconditions, pacing and writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::wire::{Consistency, WriteType};
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{ScanKind, ViewScan};
use helenus_coordinator::WriteOptions;
use helenus_coordinator::views::ViewPosition;
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::io_budget::Work;
use helenus_request::context::RequestContext;
use helenus_schema::ViewMapping;
use helenus_storage::model::{KeyspaceId, LogPosition, TableId};
use helenus_storage::{Downtime, Partitions};

use crate::error::{Result, ViewError};
use crate::service::ViewService;

/// A scan pauses only after this many steps, so that a small view is built at once.
const UNPACED_STEPS: u64 = 32;

/// The outcome of a step.
pub(crate) struct StepOutcome {
    /// The counts of the step, without tokens.
    pub(crate) counts: ViewScan,
    /// The place in the scanned table after which to continue, or `None` at the end.
    pub(crate) next: Option<ViewPosition>,
}

/// One step on one view, planned against one state.
pub(crate) struct ViewScanStep<'a> {
    pub(crate) service: &'a ViewService,
    pub(crate) state: Arc<ClusterState>,
    pub(crate) mapping: Arc<ViewMapping>,
    pub(crate) keyspace: KeyspaceId,
    /// The level that reaches every replica that exists.
    pub(crate) consistency: Consistency,
    pub(crate) request: RequestContext,
}

impl ViewService {
    /// Returns the keyspace of a view and its replicas.
    pub(crate) fn placement(
        &self,
        state: &Arc<ClusterState>,
        view: TableId,
    ) -> Result<(KeyspaceId, Arc<Placement>)> {
        let table = state.schema.table_by_id(view).ok_or(ViewError::Dropped)?;
        let keyspace = state.schema.keyspace(&table.keyspace).ok_or(ViewError::Dropped)?;
        Ok((keyspace.id, self.context.locator.placement(state, keyspace.id)?))
    }

    /// Plans a step against the latest state.
    ///
    /// # Errors
    ///
    /// [`ViewError::Blocked`] unless every replica can take part, and the replicas are stable.
    pub(crate) fn plan_step(&self, view: TableId) -> Result<ViewScanStep<'_>> {
        let state = self.context.metadata.state();
        let mapping = state.schema.view_mapping(view).ok_or(ViewError::Dropped)?.clone();
        let (keyspace, placement) = self.placement(&state, view)?;
        if let Some(load) = state.bulk_load_of(mapping.base.id) {
            let node = state.address_of(&load.host);
            return Err(ViewError::Blocked(format!("a restore or import on node {node}")));
        }
        if state.ring != state.pending_ring
            || state.transition.is_some()
            || state.previous_replication.contains_key(&keyspace)
        {
            let reason = "a range movement; see `helenus operations`";
            return Err(ViewError::Blocked(reason.to_owned()));
        }
        let down = self.down_replicas(&placement);
        if !down.is_empty() {
            return Err(ViewError::Blocked(format!("replicas that are down: {}", down.join(", "))));
        }
        // A single node has no peers, with which to run a replicated read or write.
        let has_one_replica = placement.replicas(0).natural.len() == 1;
        let consistency = if has_one_replica { Consistency::One } else { Consistency::All };
        let request = RequestContext::new(self.context.clock.wall_micros());
        Ok(ViewScanStep { service: self, state, mapping, keyspace, consistency, request })
    }

    /// Returns the addresses of the keyspace's replicas that are down.
    fn down_replicas(&self, placement: &Placement) -> Vec<String> {
        let locator = &self.context.locator;
        if placement.nodes.iter().all(|node| locator.is_member_up(&node.host_id)) {
            return Vec::new();
        }
        let mut down = BTreeSet::new();
        for range in placement.ranges() {
            for node in placement.resolve_nodes(&range.replicas.natural) {
                if !locator.is_member_up(&node.host_id) {
                    down.insert(node.target.address.ip());
                }
            }
        }
        down.iter().map(ToString::to_string).collect()
    }

    /// Runs the step of `partitions` that follows `from`, and then pauses. `steps_done` counts the
    /// earlier steps of the caller.
    ///
    /// A node runs one step of a build and one of any other scan at a time. The I/O budget
    /// chooses the pause, which a sweep omits while it falls behind the writes.
    pub(crate) async fn run_step(
        &self,
        view: TableId,
        kind: ScanKind,
        partitions: Partitions,
        from: Option<&ViewPosition>,
        steps_done: u64,
    ) -> Result<StepOutcome> {
        let context = &self.context;
        let is_build =
            kind == ScanKind::Fill && !context.metadata.state().view_build(view).is_built();
        let turn = if is_build { &self.build_turn } else { &self.upkeep_turn };
        let _permit = turn.acquire().await;
        let started_at = context.clock.monotonic();
        let step = self.plan_step(view)?;
        let outcome = match kind {
            ScanKind::Fill => step.fill(partitions, from).await?,
            ScanKind::Sweep => step.sweep(partitions, from).await?,
        };
        let pause = context.replica.engine().io_budget().charge(Work::Views, started_at, 0);
        let is_behind = kind == ScanKind::Sweep && self.schedule.lock().is_behind(view);
        if steps_done >= UNPACED_STEPS && !is_behind {
            context.tasks.runtime().sleep(pause).await;
        }
        Ok(outcome)
    }
}

impl ViewScanStep<'_> {
    /// Returns the time at which TTLs are evaluated, in seconds since the Unix epoch. A reader with
    /// a slower clock must find the pointer of every row that it considers live, also once a jump of
    /// this node's clock has been corrected.
    pub(crate) fn ttl_now(&self) -> i64 {
        let context = &self.service.context;
        let margin = context.clock_skew_max.as_secs().cast_signed() + 1;
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SweepByUnguardedClock.is_active() {
            return self.request.timestamp_micros.div_euclid(1_000_000) - margin;
        }
        context.replica.engine().guarded_micros(Downtime::Doubted).div_euclid(1_000_000) - margin
    }

    /// Fails if the replicas have changed since the step was planned, so that its reads may have
    /// missed one.
    pub(crate) fn check_ring(&self) -> Result<()> {
        if !has_same_ring(&self.state, &self.service.context.metadata.state()) {
            return Err(ViewError::RingChanged);
        }
        Ok(())
    }

    /// Writes mutations of the view to all its replicas, and waits until the local ones are durable.
    pub(crate) async fn write(&self, mutations: &[Vec<u8>]) -> Result<()> {
        let context = &self.service.context;
        // The rest is room for the stamps and the framing.
        let bytes_max = context.coordinator.write_bytes_max() / 4;
        let mut position = LogPosition::START;
        let mut remaining = mutations.iter().peekable();
        while remaining.peek().is_some() {
            let mut records: Vec<&[u8]> = Vec::new();
            let mut bytes = 0;
            while let Some(record) =
                remaining.next_if(|r| bytes == 0 || bytes + r.len() <= bytes_max)
            {
                bytes += record.len();
                records.push(record);
            }
            let write_type = WriteType::UnloggedBatch;
            let options = WriteOptions {
                is_capped_to_replicas: true,
                ..WriteOptions::new(self.consistency, write_type, records.len())
            };
            let epoch = self.state.required_epoch();
            let write = context.coordinator.write(&self.request, &records, epoch, options)?;
            position = position.max(write.outcome().await?.unwrap_or(LogPosition::START));
        }
        Ok(context.replica.wait_until_durable(position).await?)
    }
}

/// Returns whether no replica placement has changed between the states.
pub(crate) fn has_same_ring(old: &ClusterState, new: &ClusterState) -> bool {
    (old.ring_epoch, old.ownership_epoch) == (new.ring_epoch, new.ownership_epoch)
}
