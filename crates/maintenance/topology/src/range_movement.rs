//! Range movements: streams pending ranges and records completion in the metadata log.
//!
//! When the ring or a keyspace's replication changes, some nodes become *pending* replicas of some
//! ranges (`Placement`) and receive all new writes. Each first removes any data left from an
//! earlier ownership (see [`helenus_cluster::regained_ranges`]), then streams existing data from
//! the current replicas (`receiver.rs`), and finally commits [`Change::StreamingComplete`]. A
//! leaving node commits the same change after transferring its batchlog. Once all have done so, the
//! metadata leader changes ownership (`driver.rs`):
//!
//! - a joining node becomes a normal member, and the member that it replaces leaves the cluster;
//! - a normal member takes its next [step](helenus_cluster::token_steps);
//! - a leaving node leaves the ring, and then the cluster;
//! - a node that is being removed leaves the cluster;
//! - a keyspace switches to its new replication.
//!
//! The previous replicas keep receiving writes until enough of them have observed the change
//! (`progress_barrier.rs`). No other movement completes before then. Afterwards they remove the
//! data that they no longer replicate (`cleanup.rs`).
//!
//! Each step commits only if the ring is unchanged since it was planned and every resulting replica
//! has its data (`completion.rs`).
//!
//! Every write acknowledged at a quorum ends up on a quorum of the new replicas. An unacknowledged
//! write that arrived after its range was streamed may exist only on the old replicas. A quorum
//! read can then return it before the movement completes but not afterwards, until a hint delivers
//! it.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cql_lite::wire::Consistency;
use futures_util::future::{Either, join_all, select};
use helenus_cluster::change::Change;
use helenus_cluster::config::RangeMovementConfig;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::MemberState;
use helenus_cluster::operation::{OperationPhase, TopologyOperation};
use helenus_cluster::operation_plan::transition_member;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_consensus::PaxosRepair;
use helenus_coordinator::hints::Hints;
use helenus_coordinator::{Coordinator, CoordinatorError};
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Failure, Rpc, Verb, VerbRegistry};
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next, Retry};
use helenus_platform::backoff::Backoff;
use helenus_repair::RepairService;
use helenus_repair::streaming::StreamService;
use helenus_replica::{ClusterContext, failure};
use helenus_schema::Keyspace;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::cleanup::{AutomaticCleanup, PlacementVersion};
use crate::disk_usage::{ClusterUsage, GetDiskUsage, NodeUsage};
use crate::driver::Leader;
use crate::error::{Result, TopologyError};
use crate::receiver::{StreamingProgress, StreamingStats};

const FORCED_OUTBOX_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a leaving node gives its peers to ask whether it has published the changes that
/// they copied from it. They publish the unconfirmed ones again.
const CHANGE_CONFIRMATION_TIME: Duration = Duration::from_secs(6);
/// The time that a leaving node gives the reads in flight. Its peers reject it once it has left.
const READ_DRAIN_TIME: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// An estimate queries every member, so short transfers do without one.
const ESTIMATE_DELAY: Duration = Duration::from_millis(200);
/// Bounds the reason in a status response.
const STATUS_TEXT_BYTES_MAX: usize = 4096;

/// Queries the progress of a node's inbound streaming.
#[derive(Encode, Decode)]
pub(crate) struct GetStreamStatus;

impl Rpc for GetStreamStatus {
    const VERB: Verb = Verb::StreamStatus;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = StreamStatus;
}

/// The inbound streaming of one or more nodes, over all steps of their operations.
#[derive(Debug, Default, Encode, Decode)]
pub struct StreamStatus {
    /// Bytes received so far.
    #[n(0)]
    pub bytes_received: u64,
    /// The reason that streaming is stalled, if it is.
    #[n(1)]
    pub blocked_on: Option<String>,
    /// An estimate of the bytes left to receive, once there is one.
    #[n(2)]
    pub bytes_remaining: Option<u64>,
    /// The time that those take at the average rate so far.
    #[n(3)]
    pub remaining_seconds: Option<u64>,
}

/// What this node expects to receive.
#[derive(Clone, Copy)]
struct Estimate {
    /// The monotonic time at which streaming started.
    started_at: Duration,
    bytes_total: u64,
}

const GOSSIP_SETTLE_TIME: Duration = Duration::from_secs(3);

/// Drives the range movements that involve this node.
pub struct RangeMovementDriver {
    pub(crate) config: RangeMovementConfig,
    pub(crate) context: ClusterContext,
    /// Closed and drained before this node leaves.
    pub(crate) coordinator: Arc<Coordinator>,
    hints: Arc<Hints>,
    paxos_repair: Arc<PaxosRepair>,
    pub(crate) streams: Arc<StreamService>,
    pub(crate) repair: Arc<RepairService>,
    /// Collects the progress of all attempts, and keeps the reason of the last failure.
    pub(crate) streaming_task: Mutex<Option<Task>>,
    pub(crate) stats: StreamingStats,
    estimate: Mutex<Option<Estimate>>,
    /// How much more this node can store before it rejects writes.
    available_bytes: Arc<AtomicU64>,
    /// The latest placement, and the monotonic time at which cleanup first observed it.
    pub(crate) observed_placement: Mutex<Option<(PlacementVersion, Duration)>>,
}

/// This node's part of all operations. Blocks on disk I/O.
struct RangeMovement<'a> {
    driver: &'a RangeMovementDriver,
    /// Until this monotonic time, a peer may be down only because gossip has not reached it yet.
    settled_at: Duration,
    /// The metadata epoch and the version of the liveness signal at the start of the last step.
    epoch: u64,
    liveness_version: u64,
    /// Whether the last step failed because a peer was down.
    awaits_peer: bool,
}

impl Job for RangeMovement<'_> {
    type Error = TopologyError;
    const KIND: &'static str = "range movement";

    async fn step(&mut self, task: &Task) -> Result<Next> {
        let context = &self.driver.context;
        self.liveness_version = context.liveness_signal().version();
        let state = context.metadata().state();
        self.epoch = state.epoch;
        let result = self.driver.step(&state).await;
        self.awaits_peer = matches!(
            result,
            Err(TopologyError::TooFewSources { .. }
                | TopologyError::GiverDown { .. }
                | TopologyError::SourceDown(_))
        );
        if let Some(table) = self.driver.progress().and_then(|progress| progress.table) {
            task.set_activity(table);
        }
        if context.metadata().has_left() { Ok(Next::Done) } else { result }
    }

    async fn changed(&self) {
        // Any log entry ends the backoff, which is how `operations resume` retries.
        let next_entry = self.driver.wait_until(|current| current.epoch != self.epoch);
        if !self.awaits_peer {
            return next_entry.await;
        }
        let liveness = self.driver.context.liveness_signal();
        select(pin!(next_entry), liveness.changed_since(self.liveness_version)).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_secs(1), Duration::from_secs(8))
    }

    fn on_failure(&mut self, error: &TopologyError) -> Retry {
        let is_settled = self.driver.context.clock.monotonic() >= self.settled_at;
        match error {
            // This error advises accepting a loss of data, so it must not be logged early.
            TopologyError::TooFewSources { .. } if !is_settled => Retry::Expected,
            error => error.retry(),
        }
    }
}

impl RangeMovementDriver {
    /// Creates the driver. `available_bytes` tracks the space that is left for this node's writes.
    pub fn new(
        config: RangeMovementConfig,
        paxos_repair: Arc<PaxosRepair>,
        coordinator: Arc<Coordinator>,
        hints: Arc<Hints>,
        streams: Arc<StreamService>,
        repair: Arc<RepairService>,
        available_bytes: Arc<AtomicU64>,
    ) -> RangeMovementDriver {
        RangeMovementDriver {
            context: paxos_repair.cluster.clone(),
            streaming_task: Mutex::new(None),
            stats: StreamingStats::default(),
            estimate: Mutex::new(None),
            observed_placement: Mutex::new(None),
            config,
            streams,
            repair,
            coordinator,
            hints,
            paxos_repair,
            available_bytes,
        }
    }

    /// Returns the counters since startup.
    pub fn stats(&self) -> &StreamingStats {
        &self.stats
    }

    pub(crate) async fn disk_usage(&self) -> ClusterUsage {
        ClusterUsage::collect(&self.context, &self.available_bytes).await
    }

    /// Serves [`Verb::DiskUsage`] and [`Verb::StreamStatus`], whose payloads docs/format specifies,
    /// and spawns the jobs. Called once.
    pub fn start(self: &Arc<Self>, verbs: &VerbRegistry) {
        let driver = Arc::downgrade(self);
        verbs.serve(move |_: GetDiskUsage, _, responder| {
            let driver =
                driver.upgrade().ok_or_else(|| Failure::new(failure::STOPPING, "stopping"))?;
            responder.respond(NodeUsage::local(&driver.context, &driver.available_bytes))
        });
        let driver = Arc::downgrade(self);
        verbs.serve(move |_: GetStreamStatus, _, responder| {
            let status = driver.upgrade().map(|driver| driver.local_status());
            responder.respond(status.unwrap_or_default())
        });
        // Each has its own task, because the others may wait long for a stream or a failed node.
        let tasks = &self.context.tasks;
        let driver = self.clone();
        tasks.spawn_worker("helenus-stream", async move {
            let job = RangeMovement {
                driver: &driver,
                settled_at: driver.context.clock.monotonic() + GOSSIP_SETTLE_TIME,
                epoch: 0,
                liveness_version: 0,
                awaits_peer: false,
            };
            driver.context.run_job(job).await;
        });
        let driver = self.clone();
        tasks.spawn_worker("helenus-cleanup", async move {
            let job = AutomaticCleanup { driver: &driver, cleaned: None, version: 0 };
            driver.context.run_job(job).await;
        });
        let driver = self.clone();
        tasks.spawn("topology operations", async move {
            let job = Leader::new(&driver.paxos_repair, driver.config.bootstrap_timeout);
            driver.context.run_job(job).await;
        });
        let context = self.context.clone();
        let reports = async move { crate::skipped_ranges::report_repairs(&context).await };
        tasks.spawn("skipped ranges", tasks.cancel_on_stop(Box::pin(reports)));
        let context = self.context.clone();
        let timeout = self.config.pending_replica_timeout;
        let monitor = async move { crate::receiver_monitor::run(&context, timeout).await };
        tasks.spawn("receiver monitor", tasks.cancel_on_stop(Box::pin(monitor)));
    }

    fn local_status(&self) -> StreamStatus {
        let StreamingProgress { bytes_received, blocked_on, .. } =
            self.progress().unwrap_or_default();
        let mut status = StreamStatus { bytes_received, blocked_on, ..StreamStatus::default() };
        let Some(estimate) = *self.estimate.lock() else { return status };
        let bytes_remaining = estimate.bytes_total.saturating_sub(bytes_received);
        status.bytes_remaining = Some(bytes_remaining);
        if bytes_received > 0 {
            let elapsed = self.context.clock.monotonic().saturating_sub(estimate.started_at);
            let seconds = elapsed.as_secs_f64() * bytes_remaining as f64 / bytes_received as f64;
            status.remaining_seconds = Some(seconds.ceil() as u64);
        }
        status
    }

    /// Returns the combined status of `hosts`. Those that do not respond promptly are omitted.
    pub async fn query_receivers(&self, hosts: &BTreeSet<HostId>) -> StreamStatus {
        let state = self.context.metadata().state();
        let queries = hosts.iter().map(|host| self.query_receiver(&state, *host));
        let mut total = StreamStatus::default();
        for status in join_all(queries).await.into_iter().flatten() {
            total.bytes_received = total.bytes_received.saturating_add(status.bytes_received);
            total.blocked_on = total.blocked_on.or(status.blocked_on);
            total.remaining_seconds = total.remaining_seconds.max(status.remaining_seconds);
            if let Some(bytes) = status.bytes_remaining {
                let sum = total.bytes_remaining.get_or_insert(0);
                *sum = sum.saturating_add(bytes);
            }
        }
        total
    }

    async fn query_receiver(&self, state: &ClusterState, host: HostId) -> Option<StreamStatus> {
        if !self.context.is_up(&host) {
            return None;
        }
        let member = state.members.get(&host)?;
        let address = member.internode_address;
        let mut status = if host == self.context.metadata().host_id() {
            self.local_status()
        } else {
            self.context.call(member, GetStreamStatus, STATUS_TIMEOUT).await.ok()?
        };
        if let Some(reason) = &mut status.blocked_on {
            reason.truncate(reason.floor_char_boundary(STATUS_TEXT_BYTES_MAX));
            *reason = format!("{address}: {reason}");
        }
        Some(status)
    }

    /// Estimates what this node has left to receive in `state`, unless that arrives quickly.
    async fn update_estimate(&self, state: &ClusterState) {
        let now = self.context.clock.monotonic();
        let bytes_received = self.progress().map_or(0, |progress| progress.bytes_received);
        self.context.tasks.runtime().sleep(ESTIMATE_DELAY).await;
        let usage = self.disk_usage().await;
        let incoming = match usage.incoming_bytes(state) {
            Ok(incoming) => incoming,
            Err(error) => {
                tracing::warn!(%error, "cannot estimate the data that is left to stream");
                return;
            }
        };
        // A repair transfers only the differences, which cannot be estimated.
        let Some(bytes) = incoming.get(&self.context.metadata().host_id()) else { return };
        let mut estimate = self.estimate.lock();
        let started_at = estimate.map_or(now, |estimate| estimate.started_at);
        let bytes_total = bytes_received.saturating_add(*bytes);
        *estimate = Some(Estimate { started_at, bytes_total });
    }

    async fn wait_until(&self, condition: impl Fn(&ClusterState) -> bool) {
        let metadata = self.context.metadata();
        metadata.signal().wait_until(move || condition(&metadata.state())).await;
    }

    async fn step(&self, state: &Arc<ClusterState>) -> Result<Next> {
        let context = &self.context;
        let metadata = self.context.metadata();
        let host = metadata.host_id();
        let ring_epoch = state.ring_epoch;
        let Some(member) = state.members.get(&host).filter(|_| !metadata.has_left()) else {
            return Ok(Next::Idle);
        };
        let is_moving = match member.state {
            MemberState::Joining => !state.suspended.contains(&host),
            MemberState::Normal => member.is_growing() && !state.suspended.contains(&host),
            MemberState::Leaving => true,
            _ => false,
        };
        if !state.has_finished_streaming(&host) && (is_moving || self.is_receiver(state)) {
            if self.receive(state, None).await? {
                if member.state == MemberState::Leaving {
                    self.transfer_batchlog_and_hints().await?;
                }
                let change = Change::StreamingComplete { host, ring_epoch };
                context.commit_if_ring_unchanged(ring_epoch, |_| vec![change.clone()]).await?;
            }
            return Ok(Next::Step);
        }
        let is_own_rebuild = |operation: &&TopologyOperation| {
            operation.kind.is_rebuild() && operation.kind.host() == Some(host)
        };
        if let Some(rebuild) = state.operations.active().find(is_own_rebuild) {
            if self.receive(state, Some(rebuild)).await? {
                let phase = OperationPhase::Completed;
                let complete = |current: &ClusterState| {
                    let active = current.operations.active().filter(|op| op.id == rebuild.id);
                    let completed = active.map(|op| TopologyOperation { phase, ..op.clone() });
                    completed.map(Change::PutOperation).collect()
                };
                context.commit_if_ring_unchanged(ring_epoch, complete).await?;
            }
            return Ok(Next::Step);
        }
        // The progress covers all steps.
        if state.members.active().all(|member| member.token_steps.is_empty()) {
            self.clear_progress();
            *self.estimate.lock() = None;
        }
        if member.state != MemberState::LeftRing || state.transition.is_some() {
            return Ok(Next::Idle);
        }
        debug_assert!(
            state.ring.index_of(&host).is_none() && state.pending_ring.index_of(&host).is_none(),
            "a node leaves the cluster only after the ring"
        );
        // The node owns no ranges, and no peer still treats it as a replica.
        self.drain_outbox().await?;
        drain_writes(context, &self.coordinator).await?;
        context.tasks.sleep(READ_DRAIN_TIME).await?;
        if state.schema.tables().values().any(|table| table.has_change_log()) {
            context.tasks.sleep(CHANGE_CONFIRMATION_TIME).await?;
        }
        self.transfer_batchlog_and_hints().await?;
        let leave = |current: &ClusterState| -> Result<Vec<Change>, MetadataError> {
            let member = current.members.get(&host).filter(|m| m.state == MemberState::LeftRing);
            let left = member.map(|member| transition_member(current, member, MemberState::Left));
            Ok(left.transpose()?.map(Change::PutMember).into_iter().collect())
        };
        metadata.change(leave).await?;
        tracing::info!("this node has left the cluster");
        Ok(Next::Step)
    }

    /// Returns whether a range movement requires this node to stream.
    fn is_receiver(&self, state: &Arc<ClusterState>) -> bool {
        if !state.has_range_movements() {
            return false;
        }
        let locator = &self.context.locator;
        let mut placements =
            state.user_keyspaces().filter_map(|k| locator.placement(state, k.id).ok());
        placements.any(|placement| placement.is_local_receiver())
    }

    /// Receives this node's ranges. Returns `false` as soon as the ring or `rebuild` has changed.
    async fn receive(
        &self,
        state: &Arc<ClusterState>,
        rebuild: Option<&TopologyOperation>,
    ) -> Result<bool> {
        let is_superseded = |current: &ClusterState| {
            current.ring_epoch != state.ring_epoch
                || rebuild.is_some_and(|op| current.operations.get(op.id) != Some(op))
        };
        let superseded = pin!(self.wait_until(is_superseded));
        let estimate = pin!(async {
            self.update_estimate(state).await;
            std::future::pending::<()>().await;
        });
        let superseded = select(superseded, estimate);
        let received = pin!(self.receive_ranges(state, rebuild));
        match self.context.tasks.unless_stopped(select(superseded, received)).await? {
            Either::Left(_) => Ok(false),
            Either::Right((outcome, _)) => outcome.map(|()| true),
        }
    }

    /// Waits until this node has published its captured changes. Gives up if the operation is
    /// forced, or leaves a keyspace with too few replicas to ever write its change logs.
    async fn drain_outbox(&self) -> Result<()> {
        let context = &self.context;
        let host = self.context.metadata().host_id();
        let Some(outbox) = context.replica.outbox() else { return Ok(()) };
        let give_up = async {
            let lacks_quorum = |state: &ClusterState, keyspace: &Keyspace| {
                let placement = Placement::new(state, keyspace, &host);
                keyspace.tables.values().any(|table| table.has_change_log())
                    && placement.replicas(0).natural.len()
                        < placement.block_for(Consistency::Quorum).total()
            };
            self.wait_until(|state| {
                self.is_forced(state)
                    || state.user_keyspaces().any(|keyspace| lacks_quorum(state, keyspace))
            })
            .await;
            context.tasks.runtime().sleep(FORCED_OUTBOX_DRAIN_TIMEOUT).await;
            tracing::warn!("leaving with captured changes that could not be published");
        };
        context.tasks.unless_stopped(select(pin!(outbox.drain_all()), pin!(give_up))).await?;
        Ok(())
    }

    /// Transfers the batchlog and hints to peers before decommission.
    async fn transfer_batchlog_and_hints(&self) -> Result<()> {
        let coordinator = &self.coordinator;
        // While this node still coordinates writes, some batches are always in flight, so use a
        // cutoff.
        let cutoff_micros =
            if coordinator.is_closed() { i64::MAX } else { self.context.clock.wall_micros() };
        let count = coordinator.batchlog()?.transfer(cutoff_micros).await?;
        if count > 0 {
            tracing::info!(count, "transferred batchlog to peers");
        }
        match self.hints.wait_for_transfer().await {
            Err(CoordinatorError::HintTransfer { bytes })
                if self.is_forced(&self.context.metadata().state()) =>
            {
                tracing::warn!(bytes, "forced decommission: abandoning hints that no peer accepts");
                Ok(())
            }
            outcome => Ok(outcome?),
        }
    }

    /// Returns whether an operator has forced this node's own operation.
    fn is_forced(&self, state: &ClusterState) -> bool {
        let host = self.context.metadata().host_id();
        state.operations.active().any(|op| op.is_forced && op.kind.host() == Some(host))
    }
}

/// Stops coordinating writes and waits for those in flight, so that any hints they create can be
/// transferred.
pub(crate) async fn drain_writes(
    context: &ClusterContext,
    coordinator: &Coordinator,
) -> Result<()> {
    if !coordinator.is_closed() {
        tracing::info!("waiting for writes in flight");
    }
    context.tasks.unless_stopped(coordinator.close()).await?;
    debug_assert!(coordinator.is_closed(), "no write can create a hint after the drain");
    Ok(())
}
