//! Coordinator side of writes.
//!
//! A write whose only replica is this node goes straight to the engine. Any other is sent to all
//! replicas at once and completes when the consistency level is met. Replicas that are down or time
//! out get a hint. A single [`WriteResponseHandler`] collects all acknowledgements of a request. It
//! needs no task or timer, because the internode layer reports timeouts.

mod cross_dc;
mod plan;
mod pointer_write;
mod response_handler;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::{
    Outdated, ReplicaError, ReplicaWrite, WriteOrigin, WriteSpace, outbox, storage_error,
};
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp};
use parking_lot::Mutex;

use super::batchlog::Batchlog;
use super::drain::WriteGuard;
use super::error::CoordinatorError;
use super::locks::PartitionGuard;
use super::requests::{Coordinator, Peers};
use helenus_cluster::health::Condition;
use helenus_cluster::members::DISK_RESERVE_LEVEL;
use helenus_cluster::placement::Replicas;
use helenus_cluster::state::ClusterState;
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_internode::{Callback, ResponseCallback};
use helenus_replica::mutation_message::{self, MutationMessage};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};

use cross_dc::CrossDcSender;
use plan::WritePlan;
pub use plan::WriteRoute;
pub use pointer_write::{PointerMetrics, PointerWriter};
use response_handler::{
    HandlerState, MUTATIONS_MAX, MutationState, MutationStatus, PerMutation, ReplicationOutcome,
    WriteResponseHandler, encode_tag,
};

/// Maximum wait for this node to observe a ring change.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of replanning attempts after ring changes.
pub(super) const REPLAN_ATTEMPTS_MAX: u32 = 3;
/// Maximum number of view fences after which a write is repeated. They need no ring change, so many
/// can follow each other.
const FENCES_MAX: u32 = 16;
/// No timeout is shorter, so a request that is this young is not checked against them.
const PROMPT_MICROS: i64 = 10_000;
const FENCED_REPEATEDLY: &str = "the table's materialized views kept changing during the write";

/// Options for a coordinated write.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions {
    /// Consistency level.
    pub consistency: Consistency,
    /// Write type reported in errors.
    pub write_type: WriteType,
    /// Creation time in microseconds since the Unix epoch, or `None` for now. Hints inherit it.
    pub created_micros: Option<i64>,
    /// The time of the mutations' [`RequestStamp`], or `None` for now. It must not precede that of
    /// any write that they depend on.
    pub request_micros: Option<i64>,
    /// Whether the caller batches I/O at the end of its connection turn. It must then call
    /// `LocalReplica::submit` for a local write, or [`Coordinator::end_turn`] otherwise. Valid only
    /// for blind writes.
    pub deferred: bool,
    /// Whether the write depends on no prior read, and so can be ordered after a concurrent
    /// truncation. `deferred` implies it.
    pub is_blind: bool,
    /// For a Paxos commit, the ballot of the chosen proposal.
    pub paxos_ballot: Option<Ballot>,
    /// Whether to skip the previous replicas of an ownership transition. Valid only once no read
    /// can use them.
    pub skips_previous_replicas: bool,
    /// An epoch at or after which the mutations' view pointers were planned and then written, or 0
    /// for a new write.
    pub pointer_epoch: u64,
    /// A quorum level that pointers must reach as well if they are written again, because the write
    /// takes effect even if it misses `consistency`.
    pub pointer_quorum: Option<Consistency>,
    /// Whether an unlogged write settles for all replicas if fewer exist than `consistency` needs,
    /// because the replication factor exceeds the number of nodes.
    pub is_capped_to_replicas: bool,
    /// Whether the mutations are those of an abandoned logged batch.
    pub is_replay: bool,
    /// The space that the mutations and their view pointers may use on the replicas.
    pub space: WriteSpace,
}

impl WriteOptions {
    /// Returns the options for a non-deferred write of `mutation_count` mutations. A batch that
    /// reduces to one mutation is a simple write.
    pub fn new(
        consistency: Consistency,
        write_type: WriteType,
        mutation_count: usize,
    ) -> WriteOptions {
        let write_type = match write_type {
            WriteType::Batch | WriteType::UnloggedBatch if mutation_count <= 1 => WriteType::Simple,
            write_type => write_type,
        };
        WriteOptions {
            consistency,
            write_type,
            created_micros: None,
            request_micros: None,
            deferred: false,
            is_blind: false,
            paxos_ballot: None,
            skips_previous_replicas: false,
            pointer_epoch: 0,
            pointer_quorum: None,
            is_capped_to_replicas: false,
            is_replay: false,
            space: WriteSpace::Free,
        }
    }

    /// Returns the options for a repetition that runs outside a connection turn.
    fn outside_turn(self) -> WriteOptions {
        WriteOptions { deferred: false, is_blind: self.is_blind || self.deferred, ..self }
    }
}

/// State of a write after it has been started.
pub enum WriteStart {
    /// Applied on its only replica, this node. The response must wait for this commit log position.
    Local(LogPosition),
    /// Waiting for replicas.
    Pending(ReplicatedWrite),
}

impl WriteStart {
    /// Waits until the consistency level is met, like [`ReplicatedWrite::outcome`]. A local write
    /// is ready at once.
    #[inline]
    pub async fn outcome(self) -> Result<Option<LogPosition>> {
        match self {
            WriteStart::Local(position) => Ok(Some(position)),
            WriteStart::Pending(write) => write.outcome().await,
        }
    }
}

/// The reason that an attempt to start a write failed.
enum StartError {
    /// Nothing was written, and the attempt may be repeated once a flush has freed space.
    MemtablesFull,
    /// The attempt may be repeated once the view pointers have been written under this epoch or a
    /// later one. It may have been applied locally.
    NeedsPointers(u64),
    Other(Error),
}

impl StartError {
    fn is_memtable_full(&self) -> bool {
        matches!(self, StartError::MemtablesFull)
    }

    /// Applies [`to_indeterminate`] to an error that ends the write.
    fn into_indeterminate(self, kind: WriteType, counts: ResponseCounts) -> StartError {
        match self {
            StartError::NeedsPointers(_) => self,
            error => to_indeterminate(error.into(), kind, counts).into(),
        }
    }
}

impl From<Error> for StartError {
    fn from(error: Error) -> StartError {
        StartError::Other(error)
    }
}

impl From<ReplicaError> for StartError {
    fn from(error: ReplicaError) -> StartError {
        match error {
            ReplicaError::MemtablesFull => StartError::MemtablesFull,
            ReplicaError::Outdated(Outdated::Pointers { fence_epoch, .. }) => {
                StartError::NeedsPointers(fence_epoch)
            }
            error => StartError::Other(error.into()),
        }
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Error {
        match error {
            StartError::MemtablesFull => ReplicaError::MemtablesFull.into(),
            StartError::NeedsPointers(epoch) => {
                debug_assert!(false, "the caller writes the pointers");
                Error::server(format!("a materialized view was fenced at epoch {epoch}"))
            }
            StartError::Other(error) => error,
        }
    }
}

type StartResult = std::result::Result<WriteStart, StartError>;

/// A write that is waiting for its replicas.
pub struct ReplicatedWrite {
    pending: PendingWrite,
    guard: Option<WriteGuard>,
}

enum PendingWrite {
    Replicas(Box<InFlightWrite>),
    /// Driven by a future: a logged batch, a forwarded counter update, a write that follows its view
    /// pointers, or a wait for memtable space.
    Delegated(BoxFuture<'static, Result<Option<LogPosition>>>),
}

/// A write that has been sent to its replicas.
struct InFlightWrite {
    handler: Arc<WriteResponseHandler>,
    /// Commit log position of the local mutations.
    position: Option<LogPosition>,
    coordinator: Arc<Coordinator>,
    options: WriteOptions,
    placement_epoch: u64,
    /// Metadata epoch at which the write was created.
    write_epoch: u64,
    /// Remaining replanning attempts.
    attempts_remaining: u32,
    /// The replanning attempts that view fences have caused. They count separately.
    fences: u32,
}

impl std::fmt::Debug for ReplicatedWrite {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReplicatedWrite").finish_non_exhaustive()
    }
}

impl ReplicatedWrite {
    /// Wraps a future that performs the write.
    pub fn from_future(
        write: impl Future<Output = Result<Option<LogPosition>>> + Send + 'static,
    ) -> ReplicatedWrite {
        ReplicatedWrite { pending: PendingWrite::Delegated(Box::pin(write)), guard: None }
    }

    /// Waits until the consistency level is met or becomes unreachable.
    ///
    /// Returns the commit log position, if any, that the response must wait for. Dropping the
    /// future does not cancel the write.
    pub async fn outcome(self) -> Result<Option<LogPosition>> {
        let _guard = self.guard;
        match self.pending {
            PendingWrite::Replicas(in_flight) => in_flight.outcome().await,
            PendingWrite::Delegated(outcome) => outcome.await,
        }
    }
}

impl InFlightWrite {
    async fn outcome(mut self: Box<Self>) -> Result<Option<LogPosition>> {
        loop {
            match self.wait_for_outcome().await {
                #[cfg(feature = "fault-injection")]
                ReplicationOutcome::Satisfied
                    if InjectedFault::LocalAckBeforeCommitLog.is_active() =>
                {
                    return Ok(None);
                }
                ReplicationOutcome::Satisfied => return Ok(self.position),
                ReplicationOutcome::Failed(error) => return Err(error),
                ReplicationOutcome::Hinted => {
                    // The hint is the only copy, so it must be durable.
                    self.handler.hints.wait_for_flush().await?;
                    return Ok(self.position);
                }
                ReplicationOutcome::StalePlan => match Box::pin(self.replan()).await? {
                    WriteStart::Local(position) => return Ok(Some(position)),
                    WriteStart::Pending(write) => match write.pending {
                        PendingWrite::Replicas(retry) => self = retry,
                        PendingWrite::Delegated(outcome) => return outcome.await,
                    },
                },
            }
        }
    }

    fn wait_for_outcome(&self) -> impl Future<Output = ReplicationOutcome> + '_ {
        poll_fn(|context| {
            let mut state = self.handler.lock();
            match self.handler.outcome(&state.mutations) {
                Some(outcome) => Poll::Ready(outcome),
                None => {
                    state.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    /// Sends the write again using the current ring.
    async fn replan(&self) -> Result<WriteStart> {
        let metadata = &self.coordinator.metadata;
        let is_newer = |state: &ClusterState| state.required_epoch() > self.placement_epoch;
        self.coordinator.catch_up_until(&is_newer).await;
        let (payloads, is_truncated, counts) = {
            let mutations = &self.handler.lock().mutations;
            let payloads: Vec<_> =
                mutations.iter().map(|mutation| mutation.payload.clone()).collect();
            let is_truncated = mutations.iter().any(|mutation| mutation.is_truncated);
            (payloads, is_truncated, self.handler.response_counts(mutations))
        };
        let kind = self.options.write_type;
        let options =
            WriteOptions { pointer_epoch: self.placement_epoch, ..self.options.outside_turn() };
        if is_truncated && !options.is_blind {
            let reason = "a table was truncated while the write was in flight";
            return Err(indeterminate_error(reason, kind, counts));
        }
        // The write is concurrent with or later than the truncation, so it can be ordered after it.
        let write_epoch = if is_truncated { metadata.epoch() } else { self.write_epoch };
        let decode = |payload| mutation_message::decode(payload).map(|m| m.mutation);
        let mut restamped = Vec::with_capacity(payloads.len());
        for record in payloads.iter().filter_map(|payload| decode(payload).ok()) {
            restamped.push(match RequestStamp::split(record) {
                (Some(stamp), rest) if is_truncated => {
                    RequestStamp { epoch: write_epoch, ..stamp }.add_to(rest)
                }
                _ => record.to_vec(),
            });
        }
        let records: Vec<&[u8]> = restamped.iter().map(Vec::as_slice).collect();
        let is_fenced = metadata.state().has_view_fence_after(self.placement_epoch, &records);
        if is_fenced && self.fences == FENCES_MAX {
            return Err(indeterminate_error(FENCED_REPEATEDLY, kind, counts));
        }
        if !is_fenced && self.attempts_remaining == 0 {
            let reason = "the ring kept changing during the write";
            return Err(indeterminate_error(reason, kind, counts));
        }
        let context = &self.handler.context;
        let write =
            |options| self.coordinator.write_to_replicas(context, &records, write_epoch, options);
        let result = self.coordinator.retry_write(context, &records, options, None, write).await;
        let mut result = result.map_err(|error| to_indeterminate(error, kind, counts))?;
        if let WriteStart::Pending(write) = &mut result
            && let PendingWrite::Replicas(retry) = &mut write.pending
        {
            retry.attempts_remaining = self.attempts_remaining - u32::from(!is_fenced);
            retry.fences = self.fences + u32::from(is_fenced);
        }
        Ok(result)
    }
}

impl Coordinator {
    /// Writes single-partition mutations created at `write_epoch`. Updates to tables truncated
    /// since then are discarded.
    ///
    /// If the memtables are full, waits up to the write timeout for a flush, so a client that
    /// outpaces the disk gets backpressure rather than errors. The pointers of materialized views
    /// are written first, and the mutations only if that succeeds.
    ///
    /// # Errors
    ///
    /// Returns Unavailable, with nothing written, if too few replicas are up. Also propagates
    /// engine errors.
    #[inline]
    pub fn write(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
    ) -> Result<WriteStart> {
        self.write_locked(context, records, write_epoch, options, None)
    }

    /// Like [`Self::write`], but holds `locks` until the local mutations are applied. A
    /// read-before-write must capture `write_epoch` before its read.
    pub fn write_locked(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
        mut locks: Option<PartitionGuard>,
    ) -> Result<WriteStart> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::RejectWrites.is_active() {
            return Err(Error::new(ErrorKind::Bootstrapping, "injected fault"));
        }
        self.check_open()?;
        match self.try_write(context, records, write_epoch, options, &mut locks) {
            Err(StartError::Other(error)) => Err(error),
            Err(cause) => {
                Ok(self.write_later(context, records, write_epoch, options, locks, &cause))
            }
            Ok(write) => Ok(write),
        }
    }

    /// Returns the space for a write that finishes a request in this node's batchlog or outbox.
    ///
    /// It may use the replicas' reserves only while this node's disk is full. Until then, the node
    /// accepts further requests, which would pass new data into the reserves without a limit.
    pub fn space_for_backlog(&self) -> WriteSpace {
        let is_full = self.replica.engine().disk_full().is_some();
        if is_full && self.metadata.state().feature_level >= DISK_RESERVE_LEVEL {
            WriteSpace::Reserve
        } else {
            WriteSpace::Free
        }
    }

    /// Returns whether this node has stopped coordinating client writes.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Rejects writes once this node is about to leave the cluster.
    #[inline]
    pub fn check_open(&self) -> Result<()> {
        if self.is_closed() {
            // Drivers retry this error on the next node.
            Err(Error::new(
                ErrorKind::Bootstrapping,
                "this node is leaving the cluster and nothing was written: retry on \
                 another node",
            ))
        } else {
            Ok(())
        }
    }

    /// Writes if there is memtable space, and otherwise writes nothing. Takes `locks` if the local
    /// write happens later.
    fn try_write(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        mut write_epoch: u64,
        options: WriteOptions,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        if records.len() > MUTATIONS_MAX {
            let message = format!(
                "The batch writes {} partitions, the maximum is {MUTATIONS_MAX}: split it",
                records.len()
            );
            return Err(Error::invalid(message).into());
        }
        let state = self.metadata.borrow_state();
        // Any other member may archive its commit log.
        if state.pending_ring.members().len() <= 1 && !self.replica.engine().is_archiving() {
            if state.transaction_fence_epoch() > 0 {
                write_epoch = self.admit(records, write_epoch, options, None)?;
            }
            return self.route_write(context, &state, records, write_epoch, options, locks);
        }
        let guard = self.in_flight_writes.enter();
        if state.transaction_fence_epoch() > 0 || guard.is_after_drain() {
            write_epoch = self.admit(records, write_epoch, options, Some(&guard))?;
        }
        let stamped = self.stamp(context, records, write_epoch, options);
        let records: PerMutation<&[u8]> = stamped.iter().map(Vec::as_slice).collect();
        let mut start = self.route_write(context, &state, &records, write_epoch, options, locks);
        if let Ok(WriteStart::Pending(write)) = &mut start {
            write.guard = Some(guard);
        }
        start
    }

    /// Adds a [`RequestStamp`] to each of `records` that has none.
    ///
    /// Its time is now, which follows whatever the request has read. But a request that was held up
    /// beyond its timeouts must not appear new, or replicas would apply it over purged tombstones.
    #[inline]
    fn stamp(
        &self,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
    ) -> PerMutation<Vec<u8>> {
        let micros = options.request_micros.unwrap_or_else(|| {
            let now = self.clock.wall_micros();
            let waited = now.saturating_sub(context.timestamp_micros);
            if waited <= PROMPT_MICROS {
                return now;
            }
            let wait_max = self.timeouts.wait_before_write().as_micros() as i64;
            now.min(context.timestamp_micros.saturating_add(wait_max))
        });
        let stamp = RequestStamp { micros, epoch: write_epoch };
        records.iter().map(|record| stamp.add_to(record)).collect()
    }

    /// Passes a write to the engine, the batchlog or the replicas.
    fn route_write(
        self: &Arc<Self>,
        context: &RequestContext,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        write_epoch: u64,
        mut options: WriteOptions,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        if options.paxos_ballot.is_none() {
            self.check_capture_size(state, records, 0)?;
        }
        if state.has_view_fence_after(options.pointer_epoch, records) {
            let writer = PointerWriter { coordinator: self, context };
            return writer.write_with_pointers(state, records, write_epoch, options, locks);
        }
        options.pointer_epoch = state.epoch;
        let is_logged = options.write_type == WriteType::Batch && records.len() > 1;
        if self.is_local_write(state, records, options.consistency)? {
            let position = self.append(context, records, write_epoch, options)?;
            if self.is_ring_unchanged(state) {
                return Ok(WriteStart::Local(position));
            }
            // The ring changed, so a new replica may have missed the write. From here on, no error
            // may claim that nothing was applied.
            let kind = options.write_type;
            let counts = self.initial_response_counts(records, options.consistency);
            let stamped = self.stamp(context, records, write_epoch, options);
            let records: &PerMutation<&[u8]> = &stamped.iter().map(Vec::as_slice).collect();
            if is_logged {
                let write = self.write_logged(context, records, write_epoch, options, locks.take());
                return Ok(WriteStart::Pending(ReplicatedWrite::from_future(async move {
                    write.await.map_err(|error| to_indeterminate(error, kind, counts))
                })));
            }
            let retry = self.write_to_replicas(context, records, write_epoch, options);
            return retry.map_err(|error| error.into_indeterminate(kind, counts));
        }
        if options.write_type == WriteType::Cas {
            let ResponseCounts { consistency, block_for, .. } =
                self.check_replicas(state, records, options.consistency)?;
            // The condition was evaluated without Paxos, but this node is no longer the only replica.
            return Err(Error::new(
                ErrorKind::Unavailable { consistency, required: block_for, alive: 0 },
                "the partition has started to move and nothing was written: try again",
            )
            .into());
        }
        if is_logged {
            let write = self.write_logged(context, records, write_epoch, options, locks.take());
            return Ok(WriteStart::Pending(ReplicatedWrite::from_future(write)));
        }
        self.write_to_replicas(context, records, write_epoch, options)
    }

    /// Rejects a write that does not fit in a commit log record together with its outbox entries
    /// and `overhead` bytes.
    #[inline]
    pub fn check_capture_size(
        &self,
        state: &ClusterState,
        records: &[&[u8]],
        overhead: usize,
    ) -> Result<()> {
        if !state.schema.has_change_logs() {
            return Ok(());
        }
        let max = self.write_bytes_max();
        if !outbox::exceeds(state, records, 1, max.saturating_sub(overhead)) {
            return Ok(());
        }
        let bytes = outbox::record_bytes(state, records, 1) + overhead;
        Err(Error::invalid(format!(
            "Rejected an oversized mutation ({bytes}/{max}). The maximum is half of \
             commit_log.segment_size, and changes to a table with cdc count twice"
        )))
    }

    /// Returns this node's interface to the batchlog.
    ///
    /// # Errors
    ///
    /// Fails on a standalone node.
    pub fn batchlog(&self) -> std::result::Result<Batchlog<'_>, CoordinatorError> {
        let Peers { internode, liveness, reads, .. } = self.require_peers()?;
        Ok(Batchlog {
            replica: &self.replica,
            write_queue: &self.write_queue,
            internode,
            liveness: &**liveness,
            reads,
            clock: &*self.clock,
            random: &*self.random,
            timeout: self.timeouts.write,
        })
    }

    /// Writes a multi-partition logged batch. Holds `locks` until the local mutations are applied.
    fn write_logged(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
        locks: Option<PartitionGuard>,
    ) -> impl Future<Output = Result<Option<LogPosition>>> + Send + use<> {
        let records: Vec<Bytes> = records.iter().map(|r| Bytes::copy_from_slice(r)).collect();
        let coordinator = self.clone();
        let context = context.clone();
        async move {
            let batchlog = coordinator.batchlog()?;
            let state = coordinator.metadata.state();
            let records: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
            let WriteOptions { consistency, write_type: kind, .. } = options;
            // Check availability first: a batch rejected as unavailable must never be replayed.
            let counts = coordinator.check_replicas(&state, &records, consistency)?;
            let logged_batch = batchlog.store(&context, &state, &records, write_epoch).await?;
            let write =
                |options| coordinator.write_to_replicas(&context, &records, write_epoch, options);
            let write_result =
                coordinator.retry_write(&context, &records, options, None, write).await;
            drop(locks);
            // The batchlog replicas replay the batch regardless of any failure from here on.
            let write = write_result.map_err(|error| to_indeterminate(error, kind, counts))?;
            let position = write.outcome().await?;
            if let Some(position) = position {
                // Wait for the commit log before removing the entry: losing the local part to a
                // power failure would leave the batch partially applied.
                coordinator.replica.wait_until_logged(position).await?;
            }
            batchlog.remove(logged_batch);
            Ok(position)
        }
    }

    /// Returns whether the ring is unchanged since `state`. Otherwise a new replica may have
    /// streamed from this node before the write landed.
    fn is_ring_unchanged(&self, state: &ClusterState) -> bool {
        self.metadata.ring_epoch() <= state.epoch
    }

    /// Returns whether this node is the only replica of all `records` and satisfies `consistency`
    /// alone.
    fn is_local_write(
        &self,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        consistency: Consistency,
    ) -> Result<bool> {
        for record in records {
            let mutation = MutationRef::parse(record).map_err(storage_error)?;
            let placement = self.locator.placement(state, mutation.keyspace())?;
            if !plan::is_local(&placement, mutation.key().token, consistency) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn write_to_replicas(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
    ) -> StartResult {
        let state = self.metadata.borrow_state();
        // Replicas take the placement epoch as proof that the pointers follow every fence up to it.
        if state.has_view_fence_after(options.pointer_epoch, records) {
            return Err(StartError::NeedsPointers(state.epoch));
        }
        let consistency = options.consistency;
        let mut mutations = PerMutation::with_capacity(records.len());
        let mut replica_sets = PerMutation::with_capacity(records.len());
        let mut local_records = PerMutation::<&[u8]>::new();
        for record in records {
            let mut plan =
                self.plan_write(&state, record, consistency, options.skips_previous_replicas)?;
            if options.is_capped_to_replicas {
                plan.cap_to_replicas();
            }
            plan.ensure_available(consistency)?;
            let WritePlan { placement, replicas, mut alive, block_for } = plan;
            let local_index =
                placement.local_index().filter(|local_index| alive.contains(local_index));
            // A counter leader must store its shard for later increments, even if it is no longer a
            // replica of the partition.
            if local_index.is_some() || options.write_type == WriteType::Counter {
                local_records.push(record);
            }
            alive.retain(|node_index| Some(*node_index) != local_index);
            mutations.push(MutationState {
                payload: mutation_message::encode(&MutationMessage {
                    placement_epoch: state.required_epoch(),
                    write_epoch,
                    paxos_ballot: options.paxos_ballot,
                    sources: &[],
                    space: options.space,
                    mutation: record,
                }),
                block_for,
                acked: local_index.into_iter().collect(),
                waiting: alive,
                failures: Vec::new(),
                hinted: false,
                is_plan_stale: false,
                is_truncated: false,
                status: MutationStatus::Pending,
                placement,
            });
            replica_sets.push(replicas);
        }
        let peers = self.require_peers().map_err(Error::from)?;
        // Write locally first, so that full memtables reject the write before any replica has it.
        let mut position = match local_records.as_slice() {
            [] => None,
            local_records => match self.write_locally(context, local_records, write_epoch, options)
            {
                Ok(position) => Some(position),
                Err(error)
                    if (self.replica.is_disk_fault(&error)
                        || error.is_memtable_full()
                            && self.is_only_stalled_replica(&mutations))
                        && try_skip_local_replica(options.write_type, &mut mutations) =>
                {
                    None
                }
                Err(error) => return Err(error.into()),
            },
        };
        if !self.is_ring_unchanged(&state) {
            // Rewriting the local mutations is idempotent.
            let retry = self.write_to_replicas(context, records, write_epoch, options);
            return retry.map_err(|error| match position {
                Some(_) => {
                    let counts = self.initial_response_counts(records, consistency);
                    error.into_indeterminate(options.write_type, counts)
                }
                None => error,
            });
        }
        // The response to a blind write needs the local commit log only as an acknowledgement.
        if options.deferred
            && self.is_only_stalled_replica(&mutations)
            && try_skip_local_replica(options.write_type, &mut mutations)
        {
            position = None;
        }
        let handler = Arc::new(WriteResponseHandler {
            context: context.clone(),
            consistency,
            write_type: options.write_type,
            created_micros: options.created_micros.unwrap_or_else(|| self.clock.wall_micros()),
            hints: peers.hints.clone(),
            reads: peers.reads.clone(),
            state: Mutex::new(HandlerState { first_unsatisfied: 0, mutations, waker: None }),
            _unanswered: self.unanswered_writes.enter(),
        });
        self.hint_down_replicas(&handler, &replica_sets);
        self.send(peers, &handler, options);
        let in_flight = InFlightWrite {
            handler,
            position,
            coordinator: self.clone(),
            options,
            placement_epoch: state.epoch,
            write_epoch,
            attempts_remaining: REPLAN_ATTEMPTS_MAX,
            fences: 0,
        };
        let pending = PendingWrite::Replicas(Box::new(in_flight));
        Ok(WriteStart::Pending(ReplicatedWrite { pending, guard: None }))
    }

    /// Returns whether this node's disk is stalled, and no remote replica reports a disk fault.
    fn is_only_stalled_replica(&self, mutations: &[MutationState]) -> bool {
        if !self.locator.conditions(&self.metadata.host_id()).contains(Condition::DiskStalled) {
            return false;
        }
        let mut replicas =
            mutations.iter().flat_map(|state| state.placement.resolve_nodes(&state.waiting));
        replicas.all(|node| !self.locator.conditions(&node.host_id).impairs_writes())
    }

    fn append(
        &self,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
    ) -> std::result::Result<LogPosition, ReplicaError> {
        context.trace_event(|| {
            let bytes: usize = records.iter().map(|record| record.len()).sum();
            format!("Appending to commitlog: {} mutations, {bytes} bytes", records.len())
        });
        let _span = context.span("storage.write");
        let is_serial = options.write_type == WriteType::Cas;
        let position = self.replica.apply(&ReplicaWrite {
            mutations: records,
            origin: WriteOrigin::Coordinator {
                is_serial,
                request_micros: context.timestamp_micros,
            },
            write_epoch,
            placement_epoch: options.pointer_epoch,
            paxos_ballot: options.paxos_ballot,
            sources: None,
            space: options.space,
            deferred: options.deferred,
        })?;
        context.trace_event(|| format!("Added to memtable at log position {}", position.0));
        Ok(position)
    }

    fn write_locally(
        &self,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
    ) -> std::result::Result<LogPosition, ReplicaError> {
        let position = self.append(context, records, write_epoch, options)?;
        if options.deferred {
            self.has_deferred_writes.store(true, Ordering::SeqCst);
        }
        Ok(position)
    }

    /// Flushes the outbound requests and commit log records of [`WriteOptions::deferred`] writes,
    /// once per turn. Cheap if there are none.
    pub fn end_turn(&self) {
        if let Some(peers) = self.peers() {
            peers.internode.flush();
        }
        if self.has_deferred_writes.load(Ordering::Relaxed)
            && self.has_deferred_writes.swap(false, Ordering::SeqCst)
        {
            // Write out all deferred records, including those of other turns.
            self.replica.submit(LogPosition(u64::MAX));
        }
    }

    /// Returns the timeout of a write of this `kind`, unless the request has its own.
    #[inline]
    pub fn write_timeout(&self, context: &RequestContext, kind: WriteType) -> Duration {
        context.timeout_or(match kind {
            WriteType::Counter => self.timeouts.counter_write,
            _ => self.timeouts.write,
        })
    }

    /// Stores hints for replicas that are not contacted.
    fn hint_down_replicas(&self, handler: &WriteResponseHandler, replica_sets: &[Arc<Replicas>]) {
        let mut state = handler.lock();
        for (mutation, replicas) in state.mutations.iter_mut().zip(replica_sets) {
            for node_index in replicas.natural.iter().chain(&replicas.pending) {
                if !mutation.waiting.contains(node_index) && !mutation.acked.contains(node_index) {
                    handler.store_hint(mutation, *node_index);
                }
            }
            mutation.update_status();
        }
    }

    fn send(&self, peers: &Peers, handler: &Arc<WriteResponseHandler>, options: WriteOptions) {
        let internode = &peers.internode;
        let context = &handler.context;
        let now = self.clock.monotonic();
        let deadline = context.deadline.min(now + self.write_timeout(context, options.write_type));
        let trace = context.trace.as_ref();
        // Copy and unlock: responses may arrive before the last request is sent.
        let copy = |mutation: &MutationState| {
            (mutation.placement.clone(), mutation.waiting.clone(), mutation.payload.clone())
        };
        let requests: PerMutation<_> = handler.lock().mutations.iter().map(copy).collect();
        let cross_dc = CrossDcSender { internode, random: &*self.random, handler, now, deadline };
        for (index, (placement, mut node_indexes, request)) in requests.into_iter().enumerate() {
            if let Some(trace) = trace {
                for node in placement.resolve_nodes(&node_indexes) {
                    trace
                        .event(format!("Sending MUTATION message to {}", node.target.address.ip()));
                }
            }
            for remote_group in cross_dc::take_remote_groups(&placement, &mut node_indexes) {
                if remote_group.len() == 1
                    || !cross_dc.send(index, &placement, &remote_group, &request)
                {
                    node_indexes.extend(remote_group);
                } else if !options.deferred {
                    internode.flush();
                }
            }
            for node_index in node_indexes {
                let Some(node) = placement.node(node_index) else {
                    debug_assert!(false, "a replica is in its placement");
                    continue;
                };
                let request = request.clone();
                let tag = encode_tag(index, node_index);
                let mut callback = Callback::new(handler.clone(), tag);
                callback.defer_flush = options.deferred;
                let result = internode.call_with(&node.target, request, deadline, trace, callback);
                if let Err(error) = result {
                    handler.respond(tag, Err(error));
                }
            }
        }
    }

    /// Repeats an attempt that failed with `cause`, holding `locks` until the local mutations are
    /// applied.
    #[cold]
    fn write_later(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        write_epoch: u64,
        options: WriteOptions,
        mut locks: Option<PartitionGuard>,
        cause: &StartError,
    ) -> WriteStart {
        let fence_epoch = match cause {
            StartError::NeedsPointers(epoch) => Some(*epoch),
            _ => None,
        };
        let records: Vec<Bytes> =
            records.iter().map(|record| Bytes::copy_from_slice(record)).collect();
        let coordinator = self.clone();
        let context = context.clone();
        let options = options.outside_turn();
        let guard = self.in_flight_writes.enter();
        WriteStart::Pending(ReplicatedWrite::from_future(async move {
            let _guard = guard;
            let records: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
            let write = |options| {
                coordinator.try_write(&context, &records, write_epoch, options, &mut locks)
            };
            let result =
                coordinator.retry_write(&context, &records, options, fence_epoch, write).await;
            drop(locks);
            result?.outcome().await
        }))
    }

    /// Retries `write` until memtable space is available or the write timeout expires, and writes
    /// the view pointers whenever it needs them. With a `fence_epoch`, it needs them first.
    async fn retry_write(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        mut options: WriteOptions,
        mut fence_epoch: Option<u64>,
        mut write: impl FnMut(WriteOptions) -> StartResult,
    ) -> Result<WriteStart> {
        let bytes = records.iter().map(|record| record.len()).sum();
        let WriteOptions { consistency, write_type: kind, .. } = options;
        let counts = || self.initial_response_counts(records, consistency);
        for _ in 0..FENCES_MAX {
            if let Some(epoch) = fence_epoch {
                let writer = PointerWriter { coordinator: self, context };
                let renewed = writer.renew_pointers(records, options, epoch).await;
                options.pointer_epoch =
                    renewed.map_err(|error| to_indeterminate(error, kind, counts()))?;
            }
            let deadline =
                context.deadline.min(self.clock.monotonic() + self.write_timeout(context, kind));
            let is_full = StartError::is_memtable_full;
            match self.write_queue.retry(bytes, deadline, is_full, || write(options)).await {
                Err(StartError::NeedsPointers(epoch)) => fence_epoch = Some(epoch),
                Err(error) if fence_epoch.is_some() => {
                    return Err(to_indeterminate(error.into(), kind, counts()));
                }
                result => return Ok(result?),
            }
        }
        Err(indeterminate_error(FENCED_REPEATEDLY, kind, counts()))
    }

    /// Waits up to [`CATCH_UP_TIMEOUT`] for a state that a replica has already applied.
    async fn catch_up_until(&self, is_reached: &(dyn Fn(&ClusterState) -> bool + Sync)) {
        let deadline = self.clock.monotonic() + CATCH_UP_TIMEOUT;
        loop {
            let state = self.metadata.state();
            let remaining = deadline.saturating_sub(self.clock.monotonic());
            if is_reached(&state)
                || self.metadata.wait_for_epoch(state.epoch + 1, remaining).await <= state.epoch
            {
                return;
            }
        }
    }
}

/// Converts Unavailable into a write timeout for a write that may be partially applied.
fn unavailable_to_timeout(error: Error, write_type: WriteType, counts: ResponseCounts) -> Error {
    if !matches!(*error.kind, ErrorKind::Unavailable { .. }) {
        return error;
    }
    let kind = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
    let reason = "but the write had already started when the ring changed and may take effect";
    Error::new(kind, format!("{}, {reason}", error.message))
}

/// Like `unavailable_to_timeout`, but also converts Overloaded. Clients retry that error, which
/// would apply a non-idempotent write twice.
pub(super) fn to_indeterminate(error: Error, kind: WriteType, counts: ResponseCounts) -> Error {
    if error.is_overloaded() {
        indeterminate_error("memtable space is exhausted until a flush completes", kind, counts)
    } else {
        unavailable_to_timeout(error, kind, counts)
    }
}

/// Builds the timeout error for a write that may be partially applied and is not retried.
pub fn indeterminate_error(reason: &str, write_type: WriteType, counts: ResponseCounts) -> Error {
    let kind = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
    Error::new(kind, format!("the write had already started and may take effect: {reason}"))
}

/// Returns whether the write can proceed without the local replica, whose disk is faulty.
///
/// If the remote replicas suffice, this node is marked as a failed replica, so clients need not
/// switch coordinators.
fn try_skip_local_replica(kind: WriteType, mutations: &mut [MutationState]) -> bool {
    // A counter leader must store its own shard.
    let is_skippable = kind != WriteType::Counter;
    let has_enough_replicas = |mutation: &MutationState| {
        mutation.placement.is_satisfied(&mutation.block_for, &mutation.waiting)
    };
    if !is_skippable || !mutations.iter().all(has_enough_replicas) {
        return false;
    }
    mutations.iter_mut().for_each(MutationState::mark_local_failed);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn started_write_is_never_reported_as_unapplied() {
        let consistency = Consistency::Quorum;
        let counts = ResponseCounts { consistency, received: 1, block_for: 3 };
        let unavailable = ErrorKind::Unavailable { consistency, required: 2, alive: 1 };
        let kind = WriteType::Counter;
        let timeout =
            ErrorKind::WriteTimeout { counts, write_type: WriteType::Counter, contentions: None };
        assert_eq!(
            *unavailable_to_timeout(Error::new(unavailable, "too few replicas"), kind, counts).kind,
            timeout
        );
        assert_eq!(*to_indeterminate(Error::overloaded("full"), kind, counts).kind, timeout);
        // Other errors pass through.
        assert_eq!(
            *unavailable_to_timeout(Error::overloaded("full"), kind, counts).kind,
            ErrorKind::Overloaded
        );
        assert_eq!(
            *to_indeterminate(Error::invalid("wrong"), kind, counts).kind,
            ErrorKind::Invalid
        );
    }
}
