//! What the bounded steps of fills and sweeps have in common: preconditions, pacing and writes.

use std::sync::Arc;

use cql_lite::wire::{ErrorKind, WriteType};
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{ScanKind, ViewScan};
use helenus_coordinator::WriteOptions;
use helenus_coordinator::views::{ScanReplicas, ViewPosition};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::io_budget::Work;
use helenus_request::context::RequestContext;
use helenus_request::error::Error;
use helenus_schema::ViewMapping;
use helenus_storage::model::{LogPosition, TableId, TokenRanges};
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
    pub(crate) replicas: Arc<ScanReplicas>,
    pub(crate) request: RequestContext,
}

impl ViewService {
    /// Returns the replicas that a scan of `view` can use now.
    pub(crate) fn replicas(
        &self,
        state: &Arc<ClusterState>,
        view: TableId,
    ) -> Result<ScanReplicas> {
        let table = state.schema.table_by_id(view).ok_or(ViewError::Dropped)?;
        let keyspace = state.schema.keyspace(&table.keyspace).ok_or(ViewError::Dropped)?;
        Ok(ScanReplicas::new(&self.context.coordinator, state, keyspace.id)?)
    }

    /// Plans a step that scans `partitions`, against the latest state.
    ///
    /// # Errors
    ///
    /// [`ViewError::Blocked`] if they lack the replicas for a scan of `kind`, or during a bulk load.
    pub(crate) fn plan_step(
        &self,
        view: TableId,
        kind: ScanKind,
        partitions: &Partitions,
    ) -> Result<ViewScanStep<'_>> {
        let state = self.context.metadata.state();
        let mapping = state.schema.view_mapping(view).ok_or(ViewError::Dropped)?.clone();
        if let Some(load) = state.bulk_load_of(mapping.base.id) {
            return Err(ViewError::Blocked(load.describe(&state)));
        }
        let replicas = Arc::new(self.replicas(&state, view)?);
        let tokens = TokenRanges::new(&[partitions.token_bounds()]);
        if let Some(reason) = replicas.obstacle(kind, &tokens) {
            return Err(ViewError::Blocked(reason));
        }
        let request = RequestContext::new(self.context.clock.wall_micros());
        Ok(ViewScanStep { service: self, state, mapping, replicas, request })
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
        let step = self.plan_step(view, kind, &partitions)?;
        let outcome = match kind {
            ScanKind::Fill | ScanKind::Refill => step.fill(partitions, from).await?,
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
    /// Returns the seconds by which [`Self::ttl_now`] lags behind a correct clock.
    pub(crate) fn ttl_margin(&self) -> i64 {
        self.service.context.clock_skew_max.as_secs().cast_signed() + 1
    }

    /// Returns the time at which TTLs are evaluated, in seconds since the Unix epoch. A reader with
    /// a slower clock must find the pointer of every row that it considers live, also once a jump of
    /// this node's clock has been corrected.
    pub(crate) fn ttl_now(&self) -> i64 {
        let context = &self.service.context;
        let margin = self.ttl_margin();
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SweepByUnguardedClock.is_active() {
            return self.request.timestamp_micros.div_euclid(1_000_000) - margin;
        }
        let now_micros = context.replica.engine().purge_clock().guarded_micros(Downtime::Doubted);
        now_micros.div_euclid(1_000_000) - margin
    }

    /// Fails if the replicas have changed since the step was planned, so that its reads may have
    /// missed one.
    pub(crate) fn check_ring(&self) -> Result<()> {
        if !self.state.has_same_ring(&self.service.context.metadata.state()) {
            return Err(ViewError::RingChanged);
        }
        Ok(())
    }

    /// Writes mutations of the view to its live replicas, and waits until the local ones are durable.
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
                ..WriteOptions::new(self.replicas.write_consistency(), write_type, records.len())
            };
            let epoch = self.state.required_epoch();
            let write = context.coordinator.write(&self.request, &records, epoch, options);
            let write = write.map_err(|error| self.explain(error))?;
            let local_position = write.outcome().await.map_err(|error| self.explain(error))?;
            position = position.max(local_position.unwrap_or(LogPosition::START));
        }
        Ok(context.replica.wait_until_durable(position).await?)
    }

    /// Names the nodes because of which a write has failed. Pointers can be in any range.
    fn explain(&self, error: Error) -> ViewError {
        use ErrorKind::{Unavailable, WriteFailure, WriteTimeout};
        let ring = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
        let lacks_replicas =
            matches!(*error.kind, Unavailable { .. } | WriteTimeout { .. } | WriteFailure { .. });
        match self.replicas.obstacle(ScanKind::Fill, &ring) {
            Some(reason) if lacks_replicas => ViewError::Blocked(reason),
            _ => error.into(),
        }
    }
}
