//! Coordinator side of writes.
//!
//! A write whose only replica is this node goes straight to the engine. Any other is sent to all
//! replicas at once and completes when the consistency level is met. Replicas that are down or time
//! out get a hint. A single [`WriteResponseHandler`] collects all acknowledgements of a request. It
//! needs no task or timer, because the internode layer reports timeouts.

mod attempt;
mod cross_dc;
mod plan;
mod pointer_write;
mod response_handler;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_cluster::state::ClusterState;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::{Outdated, ReplicaError, WriteSpace, mutation_message, outbox};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{LogPosition, RequestStamp};

use super::batchlog::Batchlog;
use super::drain::WriteGuard;
use super::error::CoordinatorError;
use super::locks::PartitionGuard;
use super::requests::{Coordinator, Peers};

pub(crate) use attempt::WriteAttempt;
pub use plan::WriteRoute;
use response_handler::{ReplicationOutcome, WriteResponseHandler};

/// Maximum wait for this node to observe a ring change.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of replanning attempts after ring changes.
pub(super) const REPLAN_ATTEMPTS_MAX: u32 = 3;
/// Maximum number of view fences after which a write is repeated. They need no ring change, so many
/// can follow each other.
const FENCES_MAX: u32 = 16;
const FENCED_REPEATEDLY: &str = "the table's materialized views kept changing during the write";

/// What the mutations of a write are derived from, which decides how it may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// They may depend on a read, so the write fails if a table is truncated meanwhile.
    Dependent,
    /// They depend on no read, and so can be ordered after a concurrent truncation.
    Blind,
    /// Like `Blind`, and the caller batches I/O at the end of its connection turn. It must then call
    /// `LocalReplica::submit` for a local write, or [`Coordinator::end_turn`] otherwise.
    Deferred,
    /// They are a value that Paxos has chosen.
    Commit {
        /// The ballot of the chosen proposal.
        ballot: Ballot,
        /// The time of the [`RequestStamp`]. It must not precede that of any write that the value
        /// depends on.
        request_micros: i64,
    },
    /// They are those of an abandoned logged batch.
    Replay,
}

impl WriteMode {
    #[inline]
    fn is_deferred(self) -> bool {
        matches!(self, WriteMode::Deferred)
    }

    #[inline]
    pub(crate) fn paxos_ballot(self) -> Option<Ballot> {
        match self {
            WriteMode::Commit { ballot, .. } => Some(ballot),
            _ => None,
        }
    }
}

/// Options for a coordinated write.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions {
    /// Consistency level.
    pub consistency: Consistency,
    /// Write type reported in errors.
    pub write_type: WriteType,
    /// Creation time in microseconds since the Unix epoch, or `None` for now. Hints inherit it.
    pub created_micros: Option<i64>,
    /// What the mutations are derived from.
    pub mode: WriteMode,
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
            mode: WriteMode::Dependent,
            skips_previous_replicas: false,
            pointer_epoch: 0,
            pointer_quorum: None,
            is_capped_to_replicas: false,
            space: WriteSpace::Free,
        }
    }

    /// Returns the options for a repetition that runs outside a connection turn.
    fn outside_turn(self) -> WriteOptions {
        if self.mode.is_deferred() { WriteOptions { mode: WriteMode::Blind, ..self } } else { self }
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
    /// Wraps a future that performs the write.
    pub fn from_future(
        write: impl Future<Output = Result<Option<LogPosition>>> + Send + 'static,
    ) -> WriteStart {
        let pending = PendingWrite::Delegated(Box::pin(write));
        WriteStart::Pending(ReplicatedWrite { pending, guard: None })
    }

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

type StartResult<T = WriteStart> = std::result::Result<T, StartError>;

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

impl From<Box<InFlightWrite>> for WriteStart {
    #[inline]
    fn from(write: Box<InFlightWrite>) -> WriteStart {
        WriteStart::Pending(ReplicatedWrite { pending: PendingWrite::Replicas(write), guard: None })
    }
}

impl ReplicatedWrite {
    /// Waits until the consistency level is met or becomes unreachable.
    ///
    /// Returns the commit log position, if any, that the response must wait for. Dropping the
    /// future does not cancel the write.
    pub async fn outcome(self) -> Result<Option<LogPosition>> {
        let _guard = self.guard;
        match self.pending {
            PendingWrite::Replicas(mut in_flight) => in_flight.outcome().await,
            PendingWrite::Delegated(outcome) => outcome.await,
        }
    }
}

impl InFlightWrite {
    async fn outcome(&mut self) -> Result<Option<LogPosition>> {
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
                ReplicationOutcome::StalePlan => *self = *Box::pin(self.replan()).await?,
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
    async fn replan(&self) -> Result<Box<InFlightWrite>> {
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
        if is_truncated && options.mode != WriteMode::Blind {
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
        let coordinator = &self.coordinator;
        let context = &self.handler.context;
        let attempt =
            WriteAttempt { coordinator, context, records: &records, write_epoch, options };
        let result = attempt.retry(None, |attempt| attempt.replicate()).await;
        let mut retry = result.map_err(|error| to_indeterminate(error, kind, counts))?;
        retry.attempts_remaining = self.attempts_remaining - u32::from(!is_fenced);
        retry.fences = self.fences + u32::from(is_fenced);
        Ok(retry)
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
        locks: Option<PartitionGuard>,
    ) -> Result<WriteStart> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::RejectWrites.is_active() {
            return Err(Error::new(ErrorKind::Bootstrapping, "injected fault"));
        }
        WriteAttempt { coordinator: self, context, records, write_epoch, options }.start(locks)
    }

    /// Returns the space for a write that finishes a request in this node's batchlog or outbox.
    ///
    /// It may use the replicas' reserves only while this node's disk is full. Until then, the node
    /// accepts further requests, which would pass new data into the reserves without a limit.
    pub fn space_for_backlog(&self) -> WriteSpace {
        if self.replica.engine().disk_full().is_some() {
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

    /// Flushes the outbound requests and commit log records of [`WriteMode::Deferred`] writes,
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
