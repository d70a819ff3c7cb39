//! The [`LocalReplica`]: the single path by which mutations and reads reach the storage engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_cluster::metadata::Metadata;
use helenus_internode::{CommitLog, Failure, Position};
use helenus_platform::clock::Clock;
use helenus_platform::meter::{ClientAccount, LimitExceeded, Meter, WorkClass};
use helenus_platform::runtime::block_in_place;
use helenus_platform::signal::{Signal, any_notified, wait_for};
use helenus_storage::model::{LogPosition, MutationRef, RowRef};
use helenus_storage::read::{Flow, LookupKeys, LookupStatus, RowLookup, RowSelection};
use helenus_storage::replica::ReplicaRead;
use helenus_storage::{
    BlockList, Budget, Cursor, Engine, ErrorKind, Ingest, LogHandle, ReadCommand, ReadStatus,
    RequestTime, Sink, WriteOutcome,
};
use smallvec::SmallVec;

use crate::error::ReplicaError;
use crate::failure;
use crate::fence::check_placement;
use crate::outbox::{self, Outbox};
use crate::paxos_table::{self, Ballot};
use crate::workers::Workers;
use crate::write::ReplicaWrite;

/// Validating and applying this many bytes of small cells takes several milliseconds.
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// This node's copy of its token ranges. Clones share state.
#[derive(Clone)]
pub struct LocalReplica {
    engine: Engine,
    metadata: Arc<Metadata>,
    /// The last ownership epoch after which cleanup may have removed data.
    cleanup_epoch: Arc<AtomicU64>,
    outbox: Option<Arc<Outbox>>,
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
        Ok(check_placement(placement_epoch, self.cleanup_epoch.load(Ordering::SeqCst))?)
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

    /// Applies `write`, and returns the commit log position that an acknowledgement must wait for.
    /// Never blocks.
    ///
    /// Updates to tables truncated after its write epoch are discarded. Those to tables with a
    /// change log are captured in the same commit log record.
    ///
    /// # Errors
    ///
    /// An [`Outdated`](crate::Outdated) write may have been applied. After
    /// [`ReplicaError::MemtablesFull`] it has not; see [`LocalReplica::space_freed`].
    #[inline]
    pub fn apply(&self, write: &ReplicaWrite<'_>) -> Result<LogPosition, ReplicaError> {
        match write.paxos_ballot {
            None => self.check_and_write(write),
            Some(ballot) => self.apply_commit(write, ballot),
        }
    }

    fn apply_commit(
        &self,
        write: &ReplicaWrite<'_>,
        ballot: Ballot,
    ) -> Result<LogPosition, ReplicaError> {
        let mutation = match write.mutations {
            [mutation] if write.sources.is_none() => mutation,
            _ => return self.check_and_write(&ReplicaWrite { paxos_ballot: None, ..*write }),
        };
        let marker = paxos_table::commit_marker(mutation, ballot).map_err(ReplicaError::Write)?;
        // The marker comes last, so that a reader who sees it also sees the data.
        self.check_and_write(&ReplicaWrite { mutations: &[mutation, &marker], ..*write })
    }

    fn check_and_write(&self, write: &ReplicaWrite<'_>) -> Result<LogPosition, ReplicaError> {
        let mutations = write.mutations;
        if let Err(error) = self.engine.check_disk_space(write.sources.is_some())
            && !write.uses_reserve()
        {
            return Err(ReplicaError::Write(error));
        }
        // The permit is held until the mutations are readable.
        let permit = self.metadata.write_permit();
        write.check_fences(&permit)?;
        let mut requested_at = write.request_time();
        let purge_guard = match (write.paxos_ballot, mutations) {
            (Some(ballot), [mutation, ..]) => self.exempt_commit(mutation, ballot, requested_at),
            _ => None,
        };
        if purge_guard.is_some() {
            requested_at = RequestTime::EXEMPT;
        }
        let may_capture = outbox::may_capture(&permit, mutations);
        #[cfg(feature = "fault-injection")]
        let may_capture = may_capture
            && !(write.origin == crate::WriteOrigin::Hint
                && helenus_platform::fault_injection::InjectedFault::SkipCaptureOfHints
                    .is_active());
        let Some(outbox) = self.outbox.as_ref().filter(|_| may_capture) else {
            return self.write(write, requested_at);
        };
        let capture = outbox.capture(mutations, write.write_epoch, write.sources);
        let capture = capture.map_err(ReplicaError::Write)?;
        let entries = capture.records.iter().map(Vec::as_slice);
        let records: SmallVec<&[u8], 4> = mutations.iter().copied().chain(entries).collect();
        self.write(&ReplicaWrite { mutations: &records, ..*write }, requested_at)
    }

    #[inline]
    fn write(
        &self,
        write: &ReplicaWrite<'_>,
        requested_at: RequestTime,
    ) -> Result<LogPosition, ReplicaError> {
        let mutations = write.mutations;
        let append = |mutations: &[&[u8]]| {
            let apply = || {
                self.engine.write_as_of(mutations, write.write_epoch, requested_at, write.deferred)
            };
            let bytes: usize = mutations.iter().map(|mutation| mutation.len()).sum();
            if bytes < LARGE_WRITE_BYTES { apply() } else { block_in_place(apply) }
        };
        let result = append(mutations).or_else(|error| {
            if error.kind() == ErrorKind::DiskFull
                && write.uses_reserve()
                && self.engine.commit_log().request_small_segment(mutations)
            {
                return Ok(WriteOutcome::Full);
            }
            if error.kind() != ErrorKind::NotFound || !write.origin.is_remote() {
                return Err(error);
            }
            // A dropped table must not block the other updates of a mutation from an older schema.
            match self.without_dropped_tables(mutations).as_slice() {
                [] => Err(error),
                remaining => append(&remaining.iter().map(Vec::as_slice).collect::<Vec<_>>()),
            }
        });
        let WriteOutcome::Done { position } = result.map_err(ReplicaError::Write)? else {
            return Err(ReplicaError::MemtablesFull);
        };
        if write.origin.is_remote()
            && let Err(outdated) = write.check_overtaken(&self.metadata.borrow_state())
        {
            self.submit(position);
            return Err(outdated.into());
        }
        Ok(position)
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
        let token = mutation.key().token;
        let repaired = self.metadata.state().paxos_repaired_at(mutation.keyspace(), token);
        (ballot.0 > repaired).then_some(purge_guard)
    }

    #[cold]
    fn without_dropped_tables(&self, mutations: &[&[u8]]) -> Vec<Vec<u8>> {
        let known_tables = self.engine.tables();
        let parsed = mutations.iter().filter_map(|mutation| MutationRef::parse(mutation).ok());
        parsed
            .filter_map(|m| m.without_tables(|table| !known_tables.contains(&table)).ok()?)
            .collect()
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
        self.engine.commit_log().submit_deferred_writes(position);
    }

    /// Returns a future that completes when memtable space may have been freed. Create it before
    /// the write, and await it if the write fails with [`ReplicaError::MemtablesFull`].
    pub fn space_freed(&self) -> impl Future<Output = ()> + Unpin + '_ {
        any_notified([self.engine.progress_signal(), self.engine.commit_log().watermark_signal()])
    }

    /// Waits until writes up to `position` may be acknowledged in the commit log's mode.
    ///
    /// # Errors
    ///
    /// Fails if the commit log has failed.
    pub async fn wait_until_logged(&self, position: LogPosition) -> Result<(), ReplicaError> {
        self.submit(position);
        self.wait_for_watermark(|log| log.acknowledged_position(), position).await
    }

    /// Waits until writes up to `position` survive a power loss, in every commit log mode.
    ///
    /// # Errors
    ///
    /// Fails if the commit log has failed.
    pub async fn wait_until_durable(&self, position: LogPosition) -> Result<(), ReplicaError> {
        if self.engine.commit_log().durable_position() >= position {
            return Ok(());
        }
        self.engine.commit_log().request_sync(position);
        self.wait_for_watermark(|log| log.durable_position(), position).await
    }

    async fn wait_for_watermark(
        &self,
        watermark: fn(LogHandle<'_>) -> LogPosition,
        position: LogPosition,
    ) -> Result<(), ReplicaError> {
        let outcome = || {
            if watermark(self.engine.commit_log()) >= position {
                return Some(Ok(()));
            }
            self.engine.failure().map(|error| Err(ReplicaError::CommitLog(error)))
        };
        wait_for([self.engine.commit_log().watermark_signal()], outcome).await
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
        check_reached(self.metadata.wait_for_epoch(required_epoch, timeout).await, required_epoch)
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

    /// Passes the live rows among `keys` to `sink`, as far as they are in memory. Never blocks.
    pub fn look_up_rows(
        &self,
        command: &ReadCommand,
        keys: &dyn LookupKeys,
        lookup: &mut RowLookup,
        sink: &mut dyn FnMut(usize, RowRef<'_>) -> Flow,
        budget: &mut Budget,
    ) -> LookupStatus {
        self.engine.look_up(command, keys, lookup, sink, budget)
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
        if read.is_restarted() {
            return Ok(ReadStatus::Yield);
        }
        self.read_metered(read, budget, || Meter::new(WorkClass::Inline, Meter::entered_account()))
    }

    #[inline(always)]
    fn read_metered(
        &self,
        read: &mut ReplicaRead,
        budget: &mut Budget,
        meter: impl FnOnce() -> Meter,
    ) -> Result<ReadStatus, ReplicaError> {
        if matches!(read.command().read.selection, RowSelection::Filter(_)) {
            return self.read_filtered(read, budget, meter());
        }
        self.engine.read_replica(read, budget).map_err(ReplicaError::Read)
    }

    /// Advances a page read. If its filter exceeds the allowance of `meter`, the read restarts, and
    /// must continue on the workers for expensive requests.
    fn read_filtered(
        &self,
        read: &mut ReplicaRead,
        budget: &mut Budget,
        meter: Meter,
    ) -> Result<ReadStatus, ReplicaError> {
        match meter.enter(|| self.engine.read_replica(read, budget)) {
            Ok(status) => status.map_err(ReplicaError::Read),
            Err(LimitExceeded::Allowance) => {
                read.restart();
                Ok(ReadStatus::Yield)
            }
            Err(limit) => Err(ReplicaError::Filter(limit)),
        }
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
        account: Option<&Arc<ClientAccount>>,
    ) -> Result<ReadStatus, ReplicaError> {
        let is_expensive = read.is_restarted();
        let is_long = is_expensive || read.command().read.selection.is_ranked();
        if is_long && account.is_some_and(|account| account.is_closed()) {
            return Err(ReplicaError::Filter(LimitExceeded::Cancelled));
        }
        let round_time = Workers::round_time(&previous_status);
        if let ReadStatus::NeedsBlocks(blocks) = previous_status {
            self.engine.fetch_replica(blocks, read).map_err(ReplicaError::Read)?;
            if is_expensive {
                return Ok(ReadStatus::Yield);
            }
        }
        // One row of an expensive read may take as long as any slice may.
        let (class, units_max) =
            if is_expensive { (WorkClass::Expensive, 1) } else { (WorkClass::Worker, u64::MAX) };
        let run_slice = |units: u64| {
            let budget = &mut Budget::new(units.min(units_max));
            let status = self.read_metered(read, budget, || Meter::new(class, account.cloned()));
            (status, read.is_restarted() != is_expensive)
        };
        let (status, _) =
            Workers::run_in_slices(clock, round_time, run_slice, |(status, must_move)| {
                matches!(status, Ok(ReadStatus::Yield)) && !must_move
            });
        status
    }
}

/// Checks that a node at `current_epoch` has the metadata under which a request was planned.
#[inline]
pub(crate) fn check_reached(current_epoch: u64, required_epoch: u64) -> Result<(), ReplicaError> {
    if current_epoch < required_epoch {
        return Err(ReplicaError::EpochBehind { current_epoch, required_epoch });
    }
    Ok(())
}

impl CommitLog for LocalReplica {
    fn watermark(&self) -> Position {
        self.engine.commit_log().acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.submit(LogPosition(position));
    }

    fn watermark_signal(&self) -> &Signal {
        self.engine.commit_log().watermark_signal()
    }

    fn failure(&self) -> Option<Failure> {
        let cause = self.engine.failure()?;
        let text = format!("the node rejects writes until it is restarted: {cause}");
        Some(Failure::new(failure::ENGINE, text))
    }
}
