//! The [`LocalReplica`]: the single path by which mutations and reads reach the storage engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_internode::{CommitLog, Failure, Position};
use helenus_platform::clock::Clock;
use helenus_platform::signal::{Signal, any_notified, wait_for};
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp};
use helenus_storage::replica::ReplicaRead;
use helenus_storage::{
    BlockList, Budget, Cursor, Engine, ErrorKind, Ingest, ReadCommand, ReadStatus, RequestTime,
    Sink, WriteOutcome,
};
use smallvec::SmallVec;

use crate::error::ReplicaError;
use crate::failure;
use crate::outbox::{self, Outbox};
use crate::paxos_table::{self, Ballot};
use crate::workers::Workers;

/// The disk space that a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSpace {
    /// Only what is left within the limits. The write is rejected while the disk counts as full.
    Free,
    /// Also the reserve. For work that frees space, or without which an earlier request cannot be
    /// finished. New data must never get here, since only the reserve's end limits these writes.
    Reserve,
}

/// The source of a mutation, which determines how it is checked and submitted.
///
/// | Origin        | Outdated ring | Dropped table | Truncated table | Commit log write |
/// |---------------|---------------|---------------|-----------------|------------------|
/// | `Coordinator` | caller checks | error         | skipped         | as requested     |
/// | `Peer`        | error         | skipped       | error           | deferred         |
/// | `Hint`        | error         | skipped       | skipped         | deferred         |
/// | `ReadRepair`  | ignored       | error         | skipped         | immediate        |
/// | `Local`       | ignored       | n/a           | n/a             | as requested     |
///
/// The first three are also rejected if they predate a [fence](helenus_cluster::views) of one of
/// their tables' views. A read repair is not, because another replica already has its data.
/// The same holds for the [seal](helenus_cluster::transactions) of a transactional table.
///
/// All but the last are rejected if tombstones that followed their [`RequestStamp`] may be purged.
///
/// After a deferred write, the caller must pass its position to [`LocalReplica::submit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOrigin {
    /// A write that this node coordinates: a client's mutation, a counter shard or a replayed
    /// batch.
    Coordinator {
        /// Whether to defer the commit log write.
        deferred: bool,
        /// Metadata epoch at which the write's view pointers were planned.
        pointer_epoch: u64,
        /// Whether this node, as the sole replica, has ordered the write in place of Paxos.
        is_serial: bool,
        /// When this node received the request, in microseconds since the Unix epoch. It replaces
        /// the [`RequestStamp`], which a node without peers omits.
        request_micros: i64,
        /// The space that it may use.
        space: WriteSpace,
    },
    /// A write or read repair that a remote coordinator is waiting for.
    Peer {
        /// Metadata epoch whose ring selected this replica.
        placement_epoch: u64,
        /// The space that it may use.
        space: WriteSpace,
    },
    /// A hint, delivered by a peer or redirected by this node.
    Hint {
        /// Metadata epoch whose ring selected this replica.
        placement_epoch: u64,
    },
    /// A read repair for a read that this node coordinates.
    ReadRepair,
    /// An update of a table that is local to this node: the batchlog or the Paxos state.
    Local {
        /// Whether to defer the commit log write.
        deferred: bool,
        /// The space that it may use.
        space: WriteSpace,
    },
}

impl WriteOrigin {
    /// Returns the epoch of the ring that selected this replica, if the replica must validate it.
    fn placement_epoch(self) -> Option<u64> {
        match self {
            Self::Peer { placement_epoch, .. } | Self::Hint { placement_epoch } => {
                Some(placement_epoch)
            }
            _ => None,
        }
    }

    /// Returns the epoch up to which the write's view pointers follow all fences, if it needs any.
    #[inline]
    fn pointer_epoch(self) -> Option<u64> {
        match self {
            Self::Coordinator { pointer_epoch, .. } => Some(pointer_epoch),
            _ => self.placement_epoch(),
        }
    }

    /// Returns the time by which the engine decides whether a write has been delayed for too long.
    #[inline]
    fn request_time(self, mutations: &[&[u8]], is_read_repair: bool) -> RequestTime {
        #[cfg(feature = "fault-injection")]
        if helenus_fault_injection::InjectedFault::AcceptDelayedWrite.is_active() {
            return RequestTime::EXEMPT;
        }
        // The mutations of one write share their stamp.
        let stamp = mutations.first().and_then(|mutation| RequestStamp::split(mutation).0);
        match (stamp, self) {
            (Some(stamp), _) if is_read_repair => RequestTime::Read(stamp.micros),
            (Some(stamp), _) => RequestTime::Written(stamp.micros),
            (None, Self::Coordinator { request_micros, .. }) => {
                RequestTime::Written(request_micros)
            }
            (None, _) => RequestTime::EXEMPT,
        }
    }

    fn uses_reserve(self) -> bool {
        #[cfg(feature = "fault-injection")]
        if helenus_fault_injection::InjectedFault::FullDiskRejectsPaxosRecovery.is_active() {
            return false;
        }
        match self {
            Self::Coordinator { space, .. }
            | Self::Peer { space, .. }
            | Self::Local { space, .. } => space == WriteSpace::Reserve,
            Self::Hint { .. } | Self::ReadRepair => false,
        }
    }

    fn is_deferred(self) -> bool {
        match self {
            Self::Coordinator { deferred, .. } | Self::Local { deferred, .. } => deferred,
            Self::Peer { .. } | Self::Hint { .. } => true,
            Self::ReadRepair => false,
        }
    }

    /// Returns whether updates to tables that this node has dropped are skipped, so that they do
    /// not block the other updates of a mutation that was created under an older schema.
    fn skips_dropped_tables(self) -> bool {
        matches!(self, Self::Peer { .. } | Self::Hint { .. })
    }

    /// Returns whether a write that a truncation discarded fails instead of being acknowledged, so
    /// that its coordinator can order it after the truncation.
    fn reports_truncation(self) -> bool {
        matches!(self, Self::Peer { .. })
    }
}

/// This node's copy of its token ranges. Clones share state.
#[derive(Clone)]
pub struct LocalReplica {
    engine: Engine,
    metadata: Arc<Metadata>,
    /// The last ownership epoch after which cleanup may have removed data.
    cleanup_epoch: Arc<AtomicU64>,
    outbox: Option<Arc<Outbox>>,
}

impl std::fmt::Debug for LocalReplica {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("LocalReplica")
    }
}

impl LocalReplica {
    /// Creates the replica that stores its data in `engine`.
    pub fn new(engine: Engine, metadata: Arc<Metadata>) -> LocalReplica {
        let cleanup_epoch = Arc::new(AtomicU64::new(metadata.state().ownership_epoch));
        LocalReplica { engine, metadata, cleanup_epoch, outbox: None }
    }

    /// Captures the changes to tables that have a change log in `outbox`.
    #[must_use]
    pub fn with_outbox(self, outbox: Arc<Outbox>) -> LocalReplica {
        LocalReplica { outbox: Some(outbox), ..self }
    }

    /// Returns the outbox, if this replica captures changes.
    pub fn outbox(&self) -> Option<&Arc<Outbox>> {
        self.outbox.as_ref()
    }

    /// Makes [`LocalReplica::check_cleanup`] fail for reads planned before `ownership_epoch`. Call
    /// it before removing the data of ranges that this node has lost.
    pub fn reject_reads_before(&self, ownership_epoch: u64) {
        self.cleanup_epoch.fetch_max(ownership_epoch, Ordering::SeqCst);
    }

    /// Checks that a read planned at `placement_epoch` may fetch another page.
    ///
    /// # Errors
    ///
    /// Fails if cleanup may have removed part of its range since.
    #[inline]
    pub fn check_cleanup(&self, placement_epoch: u64) -> Result<(), ReplicaError> {
        match self.cleanup_epoch.load(Ordering::SeqCst) {
            ring_epoch if placement_epoch < ring_epoch => {
                Err(ReplicaError::StaleRing { placement_epoch, ring_epoch })
            }
            _ => Ok(()),
        }
    }

    /// Returns the storage engine, for its limits and status.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns the cluster metadata against which requests are validated.
    #[inline]
    pub fn metadata(&self) -> &Arc<Metadata> {
        &self.metadata
    }

    /// Atomically applies mutations created at `write_epoch`, and returns the commit log position
    /// that an acknowledgement must wait for. Never blocks.
    ///
    /// Updates to tables truncated after `write_epoch` are discarded. Those to tables with a change
    /// log are captured in the same commit log record.
    ///
    /// # Errors
    ///
    /// After [`ReplicaError::StaleRing`] and [`ReplicaError::Truncated`] the mutations may have
    /// been applied. After [`ReplicaError::MemtablesFull`] they have not; see
    /// [`LocalReplica::space_freed`].
    #[inline]
    pub fn apply(
        &self,
        mutations: &[&[u8]],
        write_epoch: u64,
        origin: WriteOrigin,
    ) -> Result<LogPosition, ReplicaError> {
        self.capture_and_write(mutations, None, write_epoch, origin, None)
    }

    /// Like [`LocalReplica::apply`], for data that a read found on the replicas with the host ids `sources`. It is
    /// not a new change, so its capture is only provisional.
    ///
    /// # Errors
    ///
    /// See [`LocalReplica::apply`].
    pub fn apply_read_repair(
        &self,
        mutation: &[u8],
        sources: &[[u8; 16]],
        write_epoch: u64,
        origin: WriteOrigin,
    ) -> Result<LogPosition, ReplicaError> {
        self.capture_and_write(&[mutation], None, write_epoch, origin, Some(sources))
    }

    #[inline]
    fn capture_and_write(
        &self,
        mutations: &[&[u8]],
        paxos_ballot: Option<Ballot>,
        write_epoch: u64,
        origin: WriteOrigin,
        sources: Option<&[[u8; 16]]>,
    ) -> Result<LogPosition, ReplicaError> {
        if let Err(error) = self.engine.check_disk_space(sources.is_some())
            && !origin.uses_reserve()
        {
            return Err(ReplicaError::Write(error));
        }
        // The permit is held until the mutations are readable.
        let permit = self.metadata.write_permit();
        if permit.view_fence_epoch() > 0 && sources.is_none() {
            check_fences(&permit, mutations, write_epoch, origin)?;
        }
        if write_epoch < permit.sealed_epoch() && sources.is_none() {
            check_seals(&permit, mutations, paxos_ballot, write_epoch, origin)?;
        }
        let mut requested_at = origin.request_time(mutations, sources.is_some());
        let purge_guard = match (paxos_ballot, mutations) {
            (Some(ballot), [mutation, ..]) => self.exempt_commit(mutation, ballot, requested_at),
            _ => None,
        };
        if purge_guard.is_some() {
            requested_at = RequestTime::EXEMPT;
        }
        let may_capture = outbox::may_capture(&permit, mutations);
        #[cfg(feature = "fault-injection")]
        let may_capture = may_capture
            && !(matches!(origin, WriteOrigin::Hint { .. })
                && helenus_fault_injection::InjectedFault::SkipCaptureOfHints.is_active());
        let Some(outbox) = self.outbox.as_ref().filter(|_| may_capture) else {
            return self.write(mutations, write_epoch, requested_at, origin);
        };
        let capture =
            outbox.capture(mutations, write_epoch, sources).map_err(ReplicaError::Write)?;
        let entries = capture.records.iter().map(Vec::as_slice);
        let records: SmallVec<[&[u8]; 4]> = mutations.iter().copied().chain(entries).collect();
        self.write(&records, write_epoch, requested_at, origin)
    }

    #[inline]
    fn write(
        &self,
        mutations: &[&[u8]],
        write_epoch: u64,
        requested_at: RequestTime,
        origin: WriteOrigin,
    ) -> Result<LogPosition, ReplicaError> {
        self.check_ring(origin)?;
        let write = |mutations: &[&[u8]]| {
            self.engine.write_as_of(mutations, write_epoch, requested_at, origin.is_deferred())
        };
        let result = write(mutations).or_else(|error| {
            if error.kind() == ErrorKind::DiskFull
                && origin.uses_reserve()
                && self.engine.request_small_segment(mutations)
            {
                return Ok(WriteOutcome::Full);
            }
            if error.kind() != ErrorKind::NotFound || !origin.skips_dropped_tables() {
                return Err(error);
            }
            match self.without_dropped_tables(mutations).as_slice() {
                [] => Err(error),
                remaining => write(&remaining.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            }
        });
        let WriteOutcome::Done { position } = result.map_err(ReplicaError::Write)? else {
            return Err(ReplicaError::MemtablesFull);
        };
        // If the ring changed during the write, this token may already have been streamed to a new
        // replica.
        self.check_ring(origin).inspect_err(|_| self.submit(position))?;
        if origin.reports_truncation() && self.is_truncated(mutations, write_epoch) {
            self.submit(position);
            return Err(ReplicaError::Truncated(write_epoch));
        }
        Ok(position)
    }

    /// Like [`LocalReplica::apply`]. With a `paxos_ballot`, the only mutation is the commit of the
    /// proposal with that ballot, which is recorded atomically with it.
    ///
    /// # Errors
    ///
    /// See [`LocalReplica::apply`].
    #[inline]
    pub fn apply_with_ballot(
        &self,
        mutations: &[&[u8]],
        paxos_ballot: Option<Ballot>,
        write_epoch: u64,
        origin: WriteOrigin,
    ) -> Result<LogPosition, ReplicaError> {
        let (Some(ballot), [mutation]) = (paxos_ballot, mutations) else {
            return self.apply(mutations, write_epoch, origin);
        };
        let marker = paxos_table::commit_marker(mutation, ballot).map_err(ReplicaError::Write)?;
        // The marker comes last, so that a reader who sees it also sees the data.
        self.capture_and_write(&[mutation, &marker], paxos_ballot, write_epoch, origin, None)
    }

    /// Returns a guard that suspends purging if `mutation` is an old Paxos commit that must be
    /// applied nevertheless.
    ///
    /// Until a Paxos repair covers its ballot, the value may be chosen but not yet committed, and
    /// purging waits for it. Afterwards a quorum has applied it, and it is an ordinary write.
    fn exempt_commit(
        &self,
        mutation: &[u8],
        ballot: Ballot,
        requested_at: RequestTime,
    ) -> Option<Ingest> {
        let mutation = MutationRef::parse(mutation).ok()?;
        let table = mutation.tables().next()?.ok()?.table();
        if !self.engine.is_delayed(table, requested_at) {
            return None;
        }
        let purge_guard = self.engine.begin_ingest(table).ok()?;
        let repaired = self.metadata.state().paxos_repaired(mutation.keyspace());
        (ballot.0 > repaired).then_some(purge_guard)
    }

    /// Rejects a write planned on an outdated ring, whose sender may not know of a pending replica.
    ///
    /// This guarantees that a later stream from this node includes every write that was sent only
    /// to the old replicas.
    #[inline]
    fn check_ring(&self, origin: WriteOrigin) -> Result<(), ReplicaError> {
        let Some(placement_epoch) = origin.placement_epoch() else { return Ok(()) };
        match self.metadata.ring_epoch() {
            ring_epoch if placement_epoch < ring_epoch => {
                Err(ReplicaError::StaleRing { placement_epoch, ring_epoch })
            }
            _ => Ok(()),
        }
    }

    #[cold]
    fn without_dropped_tables(&self, mutations: &[&[u8]]) -> Vec<Vec<u8>> {
        let known_tables = self.engine.tables();
        let parsed = mutations.iter().filter_map(|mutation| MutationRef::parse(mutation).ok());
        parsed
            .filter_map(|m| m.without_tables(|table| !known_tables.contains(&table)).ok()?)
            .collect()
    }

    /// Returns whether any of the mutations' tables was truncated after `write_epoch`.
    fn is_truncated(&self, mutations: &[&[u8]], write_epoch: u64) -> bool {
        write_epoch < self.metadata.epoch()
            && is_truncated_in(&self.metadata.state(), mutations, write_epoch)
    }

    /// Returns whether a write failed with `error` because this node's disk is full, has failed or
    /// has lost data, so that other replicas can still accept it.
    pub fn is_disk_fault(&self, error: &ReplicaError) -> bool {
        let is_rejected = error.is_memtable_full() || error.code() == failure::STOPPING;
        error.is_shortage()
            || error.code() == failure::INCOMPLETE
            || is_rejected && self.engine.failure().is_some()
    }

    /// Submits deferred writes up to `position` to the commit log.
    #[inline]
    pub fn submit(&self, position: LogPosition) {
        self.engine.submit_deferred_writes(position);
    }

    /// Returns a future that completes when memtable space may have been freed. Create it before
    /// the write, and await it if the write fails with [`ReplicaError::MemtablesFull`].
    pub fn space_freed(&self) -> impl Future<Output = ()> + Unpin + '_ {
        any_notified([self.engine.progress_signal(), self.engine.watermark_signal()])
    }

    /// Waits until writes up to `position` may be acknowledged in the commit log's mode.
    ///
    /// # Errors
    ///
    /// Fails if the commit log has failed.
    pub async fn wait_until_logged(&self, position: LogPosition) -> Result<(), ReplicaError> {
        self.submit(position);
        self.wait_for_watermark(Engine::acknowledged_position, position).await
    }

    /// Waits until writes up to `position` survive a power loss, in every commit log mode.
    ///
    /// # Errors
    ///
    /// Fails if the commit log has failed.
    pub async fn wait_until_durable(&self, position: LogPosition) -> Result<(), ReplicaError> {
        if self.engine.durable_position() >= position {
            return Ok(());
        }
        self.engine.request_sync(position);
        self.wait_for_watermark(Engine::durable_position, position).await
    }

    async fn wait_for_watermark(
        &self,
        watermark: fn(&Engine) -> LogPosition,
        position: LogPosition,
    ) -> Result<(), ReplicaError> {
        let outcome = || {
            if watermark(&self.engine) >= position {
                return Some(Ok(()));
            }
            self.engine.failure().map(|error| Err(ReplicaError::CommitLog(error)))
        };
        wait_for([self.engine.watermark_signal()], outcome).await
    }

    /// Waits until this node has reached metadata epoch `required_epoch`.
    ///
    /// # Errors
    ///
    /// Fails if `timeout` elapses first.
    pub async fn catch_up(
        &self,
        required_epoch: u64,
        timeout: Duration,
    ) -> Result<(), ReplicaError> {
        match self.metadata.wait_for_epoch(required_epoch, timeout).await {
            current_epoch if current_epoch < required_epoch => {
                Err(ReplicaError::EpochBehind { current_epoch, required_epoch })
            }
            _ => Ok(()),
        }
    }

    /// Continues a read of live rows into `sink` until it completes, needs blocks or exhausts
    /// `budget`. Never blocks.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist or its data is corrupt.
    #[inline]
    pub fn read_rows(
        &self,
        command: &ReadCommand,
        cursor: &mut Cursor,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<ReadStatus, ReplicaError> {
        self.engine.read(command, cursor, sink, budget).map_err(ReplicaError::Read)
    }

    /// Like [`LocalReplica::read_rows`], but runs the read to its end. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist, on I/O errors and on corruption.
    pub fn read_rows_blocking(
        &self,
        command: &ReadCommand,
        cursor: &mut Cursor,
        sink: &mut dyn Sink,
    ) -> Result<ReadStatus, ReplicaError> {
        self.engine.read_blocking(command, cursor, sink).map_err(ReplicaError::Read)
    }

    /// Loads the blocks that [`LocalReplica::read_rows`] requested. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors and corruption.
    pub fn fetch(&self, blocks: BlockList, cursor: &mut Cursor) -> Result<(), ReplicaError> {
        self.engine.fetch(blocks, cursor).map_err(ReplicaError::Read)
    }

    /// Continues a page read until it completes, needs blocks or exhausts `budget`. Never blocks.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist or its data is corrupt.
    #[inline]
    pub fn read_page(
        &self,
        read: &mut ReplicaRead,
        budget: &mut Budget,
    ) -> Result<ReadStatus, ReplicaError> {
        self.engine.read_replica(read, budget).map_err(ReplicaError::Read)
    }

    /// Runs one round of a page read on a worker. `previous_status` is the status that the read
    /// last returned. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails like [`LocalReplica::read_page`], and on I/O errors.
    pub fn resume_page(
        &self,
        clock: &dyn Clock,
        read: &mut ReplicaRead,
        previous_status: ReadStatus,
    ) -> Result<ReadStatus, ReplicaError> {
        if let ReadStatus::NeedsBlocks(blocks) = previous_status {
            self.engine.fetch_replica(blocks, read).map_err(ReplicaError::Read)?;
        }
        let run_slice = |units| self.read_page(read, &mut Budget::new(units));
        Workers::run_in_slices(clock, run_slice, |status| matches!(status, Ok(ReadStatus::Yield)))
    }
}

/// Rejects a write whose view pointers predate a fence, since they may be missing or swept.
#[inline(never)]
fn check_fences(
    state: &ClusterState,
    mutations: &[&[u8]],
    write_epoch: u64,
    origin: WriteOrigin,
) -> Result<(), ReplicaError> {
    let Some(pointer_epoch) = origin.pointer_epoch() else { return Ok(()) };
    if !state.has_view_fence_after(pointer_epoch, mutations) {
        return Ok(());
    }
    if origin.reports_truncation() && is_truncated_in(state, mutations, write_epoch) {
        return Err(ReplicaError::Truncated(write_epoch));
    }
    Err(ReplicaError::Fenced { pointer_epoch, fence_epoch: state.view_fence_epoch() })
}

/// Rejects a write that predates the seal of one of its tables, unless Paxos still orders it.
#[cold]
fn check_seals(
    state: &ClusterState,
    mutations: &[&[u8]],
    paxos_ballot: Option<Ballot>,
    write_epoch: u64,
    origin: WriteOrigin,
) -> Result<(), ReplicaError> {
    if matches!(origin, WriteOrigin::Coordinator { is_serial: true, .. }) {
        return Ok(());
    }
    for mutation in mutations.iter().filter_map(|mutation| MutationRef::parse(mutation).ok()) {
        // A delayed commit at a repaired ballot is redundant, or is that of a `LOCAL_SERIAL` value
        // which another data center's has superseded.
        if paxos_ballot.is_some_and(|ballot| ballot.0 > state.paxos_repaired(mutation.keyspace())) {
            continue;
        }
        let mut updates = mutation.tables().flatten();
        if updates.any(|update| state.is_sealed_against(update.table(), write_epoch)) {
            return Err(ReplicaError::Sealed);
        }
    }
    Ok(())
}

fn is_truncated_in(state: &ClusterState, mutations: &[&[u8]], write_epoch: u64) -> bool {
    let mut parsed = mutations.iter().filter_map(|mutation| MutationRef::parse(mutation).ok());
    parsed.any(|mutation| {
        mutation.tables().flatten().any(|update| state.truncated_at(update.table()) > write_epoch)
    })
}

impl CommitLog for LocalReplica {
    fn watermark(&self) -> Position {
        self.engine.acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.submit(LogPosition(position));
    }

    fn watermark_signal(&self) -> &Signal {
        self.engine.watermark_signal()
    }

    fn failure(&self) -> Option<Failure> {
        let cause = self.engine.failure()?;
        let text = format!("the node rejects writes until it is restarted: {cause}");
        Some(Failure::new(failure::ENGINE, text))
    }
}
