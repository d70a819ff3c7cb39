//! Conditional updates and transactions on the only replica of all their partitions.
//!
//! They need no rounds: the replica evaluates them under the partitions' locks, which exclude its
//! votes, and writes all mutations as one commit log record. The reads are polled by hand, so that
//! most conditional updates complete inline.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::Either;
use helenus_coordinator::read::{Read, ReadTask, RequestMonitor, SMALL_BUDGET_UNITS, Turn};
use helenus_coordinator::{
    Coordinator, LockKey, Partition, PartitionGuard, PartitionRead, PartitionRows, SelectedRows,
    Update, UpdateOutcome, UpdateParams, WriteOptions, WriteStart,
};
use helenus_platform::meter::{Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::{Budget, ReadStatus};
use smallvec::SmallVec;

use crate::Paxos;
use crate::checks::{Writes, check_tables, find_conflict, records};
use crate::proposer::Proposer;
use crate::transaction::{TransactionAccess, TransactionRequest};

/// An update that skips Paxos.
pub(super) struct SoleReplicaUpdate<U: Update> {
    request: TransactionRequest<U>,
    /// At least one, in the order of their locks.
    partitions: SmallVec<Partition, 1>,
    /// The metadata epoch before the first read. Data read earlier must not survive a truncation.
    epoch: u64,
    /// Held from the first read until the update is written or has to wait.
    locks: Option<PartitionGuard>,
    /// The lowest timestamp that it may use.
    earliest_timestamp: i64,
    /// The time to wait before it reads again, because data from the future would shadow its write.
    retry_delay: Duration,
    /// The sum of its earlier delays.
    conflict_wait: Duration,
    /// The reads that have not started, last first, each with its index among its partition's.
    queued_reads: Vec<(usize, PartitionRead)>,
    /// The read in progress, its rows, and the index of its query.
    current_read: Option<(Read, PartitionRows, Option<usize>)>,
    rows: SelectedRows,
    /// Limits the memory of the rows while they are read.
    meter: Meter,
    /// The timestamp, writes and output of an evaluation that waits for the data it overwrites.
    evaluation: Option<(i64, Writes, U::Output)>,
    /// The status with which the update left the fast path.
    status: Poll<ReadStatus>,
    result: Option<(U::Output, Result<WriteStart>)>,
}

impl<U: Update> SoleReplicaUpdate<U> {
    #[inline]
    pub(super) fn new(
        paxos: &Paxos,
        context: &RequestContext,
        request: TransactionRequest<U>,
        partitions: SmallVec<Partition, 1>,
    ) -> SoleReplicaUpdate<U> {
        SoleReplicaUpdate {
            request,
            partitions,
            epoch: paxos.metadata.epoch(),
            locks: None,
            earliest_timestamp: i64::MIN,
            retry_delay: Duration::ZERO,
            conflict_wait: Duration::ZERO,
            queued_reads: Vec::new(),
            current_read: None,
            rows: SelectedRows::default(),
            meter: Meter::new(WorkClass::Exempt, context.account.clone()),
            evaluation: None,
            status: Poll::Pending,
            result: None,
        }
    }

    /// Runs a conditional update as far as it can without waiting. Returns whether it has a result.
    #[inline]
    pub(super) fn run_inline(
        &mut self,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        budget: &mut Budget,
    ) -> Result<bool> {
        context.trace_event(|| "Acquiring partition locks for read-before-write".to_owned());
        if let Some(locks) = paxos.coordinator.locks().try_lock(self.request.selection.lock_keys())
            && self.begin(paxos, locks)?
        {
            self.status = self.advance(paxos, context, budget)?;
        }
        Ok(self.result.is_some())
    }

    pub(super) fn has_exhausted_budget(&self) -> bool {
        matches!(self.status, Poll::Ready(ReadStatus::Yield))
    }

    /// Completes the update, or returns its request if a partition needs Paxos. A transaction
    /// passes the `proposer` that builds its errors. Dropping the future releases the locks.
    pub(super) async fn complete(
        mut self: Box<Self>,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        proposer: Option<&Proposer>,
        monitor: &mut impl RequestMonitor,
    ) -> Result<Either<UpdateOutcome<U>, TransactionRequest<U>>> {
        let Paxos { clock, runtime, .. } = &**paxos;
        let locks = paxos.coordinator.locks();
        let mut lock_deadline = context.deadline;
        if proposer.is_none() {
            let timeout = paxos.coordinator.write_timeout(context, WriteType::Cas);
            lock_deadline = lock_deadline.min(clock.monotonic() + timeout);
        }
        while self.result.is_none() {
            if !self.retry_delay.is_zero() {
                let delay = std::mem::take(&mut self.retry_delay);
                runtime.sleep(delay).await;
                self.conflict_wait += delay;
                self.status = Poll::Pending;
            }
            if self.locks.is_none() {
                context.trace_event(|| match proposer {
                    Some(_) => "Acquiring partition locks for the transaction".to_owned(),
                    None => "Waiting for a partition lock".to_owned(),
                });
                let keys: Vec<LockKey> = self.partitions.iter().map(Partition::lock_key).collect();
                let remaining = lock_deadline.saturating_sub(clock.monotonic());
                let granted = runtime.timeout(remaining, locks.lock(&keys)).await;
                let granted = granted.ok_or_else(|| match proposer {
                    Some(proposer) => proposer.contention_timeout(),
                    None => self.lock_timeout(&paxos.coordinator),
                })?;
                if !self.begin(paxos, granted)? {
                    return Ok(Either::Right(self.request));
                }
            }
            let mut status = std::mem::replace(&mut self.status, Poll::Pending);
            if let Some(proposer) = proposer {
                if self.queued_reads.last().is_some_and(|(index, _)| *index > 0) {
                    proposer.check_time_to_read()?;
                }
                status = self.advance(paxos, context, &mut Budget::new(SMALL_BUDGET_UNITS))?;
            }
            let task = SoleReplicaTask { paxos: paxos.clone(), update: self };
            self = paxos.coordinator.complete_read(context, task, status, monitor).await?.update;
        }
        self.into_outcome().map(Either::Left)
    }

    #[cold]
    fn lock_timeout(&self, coordinator: &Coordinator) -> Error {
        let consistency = self.request.access.serial_consistency();
        coordinator.lock_timeout(&self.request.selection, consistency, WriteType::Cas)
    }

    /// Plans the reads under `locks`. Returns `false` if a partition needs Paxos.
    fn begin(&mut self, paxos: &Paxos, locks: PartitionGuard) -> Result<bool> {
        debug_assert!(
            self.current_read.is_none()
                && self.queued_reads.is_empty()
                && self.evaluation.is_none(),
            "no read survives a release of the locks"
        );
        // The locks keep this answer valid.
        if !self.partitions.iter().all(|partition| paxos.can_skip_paxos(partition)) {
            return Ok(false);
        }
        self.locks = Some(locks);
        let UpdateParams { now_seconds, tombstones_max, client_timestamp, .. } =
            self.request.params;
        self.earliest_timestamp = paxos.earliest_timestamp(client_timestamp);
        if self.request.access.is_conditional() {
            if let Some(read) = self.request.selection.peek(now_seconds, tombstones_max) {
                self.start_read(read);
            }
            return Ok(true);
        }
        let state = paxos.metadata.state();
        check_tables(&state, &self.partitions, self.request.access)?;
        self.epoch = state.epoch;
        for reads in self.request.selection.reads(now_seconds, tombstones_max) {
            self.queued_reads.extend(reads.into_iter().enumerate());
        }
        self.queued_reads.reverse();
        Ok(true)
    }

    #[inline]
    fn start_read(&mut self, read: PartitionRead) {
        debug_assert!(self.locks.is_some(), "the condition is read under the locks");
        debug_assert!(self.current_read.is_none(), "no read is abandoned halfway");
        let TransactionRequest { update, access, .. } = &self.request;
        let keeps_rows =
            self.evaluation.is_none() && (access.is_conditional() || update.reads_rows());
        let rows = read.collector(self.earliest_timestamp, keeps_rows);
        let local = Read::local(read.partition.keyspace, read.command);
        self.current_read = Some((local, rows, read.query));
    }

    /// Advances the reads without blocking. After the last one, submits the mutations.
    ///
    /// A transaction stops after each read, so that its caller can check the deadline.
    fn advance(
        &mut self,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let coordinator = &paxos.coordinator;
        let is_conditional = self.request.access.is_conditional();
        while self.locks.is_some() {
            let Some((read, rows, _)) = &mut self.current_read else {
                match self.queued_reads.pop() {
                    Some((_, read)) => self.start_read(read),
                    None => self.try_write(paxos, context)?,
                }
                continue;
            };
            match rows.collect(coordinator, read, &self.meter, budget)? {
                Poll::Ready(ReadStatus::Done | ReadStatus::Stopped) => {}
                Poll::Ready(ReadStatus::TombstoneLimit) if is_conditional => {
                    return Err(coordinator.too_many_tombstones(self.request.params.consistency));
                }
                Poll::Ready(ReadStatus::TombstoneLimit) => {
                    return Err(coordinator.too_many_tombstones(Consistency::Serial));
                }
                status => return Ok(status),
            }
            if let Some((read, rows, query)) = self.current_read.take() {
                self.rows.insert_read(read, rows, query);
            }
            if !is_conditional {
                break;
            }
        }
        Ok(Poll::Ready(ReadStatus::Done))
    }

    /// Submits the writes with a timestamp above the data that they replace. If the clock has not
    /// reached that yet, releases the locks and sets `retry_delay` instead. If some of that data has
    /// not been read, queues its reads instead.
    fn try_write(&mut self, paxos: &Arc<Paxos>, context: &RequestContext) -> Result<()> {
        debug_assert!(self.result.is_none(), "an update is written once");
        debug_assert!(self.queued_reads.is_empty(), "an update is evaluated after all its reads");
        let UpdateParams { consistency, client_timestamp, .. } = self.request.params;
        let mut evaluation = self.evaluation.take();
        let has_overwritten_data = evaluation.is_some();
        if !has_overwritten_data {
            self.rows.retain_memory(&self.meter);
        }
        loop {
            let (timestamp, writes, output) = match evaluation.take() {
                Some(evaluation) => evaluation,
                None => self.evaluate(paxos)?,
            };
            if !has_overwritten_data && self.queue_overwritten(&writes)? {
                self.evaluation = Some((timestamp, writes, output));
                return Ok(());
            }
            let records = records(&writes);
            if records.is_empty() {
                self.locks = None;
                self.result = Some((output, Ok(WriteStart::Local(self.rows.newest_position()))));
                return Ok(());
            }
            let Some((index, conflict)) = find_conflict(&self.rows, &writes, timestamp)? else {
                let locks = self.locks.take();
                let options = WriteOptions::new(consistency, WriteType::Cas, records.len());
                let write =
                    paxos.coordinator.write_locked(context, &records, self.epoch, options, locks);
                let write =
                    write.map(|write| paxos.delay_response(write, timestamp, client_timestamp));
                self.result = Some((output, write));
                return Ok(());
            };
            context.trace_event(|| format!("Data with timestamp {conflict} shadows the update"));
            let table = self.partitions[index].table;
            self.retry_delay =
                paxos.conflict_delay(context, table, conflict, self.conflict_wait)?;
            if !self.retry_delay.is_zero() {
                self.locks = None;
                self.rows = SelectedRows::default();
                return Ok(());
            }
            self.earliest_timestamp = conflict.saturating_add(1);
        }
    }

    /// Applies the update to the rows. Returns its timestamp, writes and output.
    #[inline]
    fn evaluate(&self, paxos: &Paxos) -> Result<(i64, Writes, U::Output)> {
        let TransactionRequest { update, params, access, .. } = &self.request;
        let state = (!access.is_conditional()).then(|| paxos.metadata.state());
        if let Some(state) = &state {
            // Plain writes take no locks, and resume as soon as the mode is off.
            check_tables(state, &self.partitions, *access)?;
        }
        let mut timestamp = self.earliest_timestamp;
        if *access != TransactionAccess::ReadOnly {
            // Assigned under the locks, so that a later conditional write has a higher timestamp.
            timestamp = paxos.sole_replica_timestamp(&self.partitions, timestamp)?;
        }
        let (mutations, output) = update.apply(&self.rows, timestamp)?;
        let writes = match &state {
            Some(state) => {
                paxos.assign_writes(state, &self.partitions, &mutations, params.consistency)?
            }
            None => mutations.into_iter().map(Bytes::from).collect(),
        };
        Ok((timestamp, writes, output))
    }

    /// Queues the reads of the data that `writes` overwrite outside the selection. Returns whether
    /// there are any.
    #[inline]
    fn queue_overwritten(&mut self, writes: &Writes) -> Result<bool> {
        let TransactionRequest { selection, params, .. } = &self.request;
        for (partition, mutation) in self.partitions.iter().zip(writes) {
            if !mutation.is_empty()
                && let Some(command) = selection.overwritten(mutation, params.now_seconds)?
            {
                let partition = partition.clone();
                let read = PartitionRead { partition, command, query: None, bytes_max: None };
                self.queued_reads.push((0, read));
            }
        }
        Ok(!self.queued_reads.is_empty())
    }

    #[inline]
    pub(super) fn into_outcome(self) -> Result<UpdateOutcome<U>> {
        let (output, write) = self.result.ok_or_else(|| Error::server("update has no result"))?;
        Ok(UpdateOutcome { update: self.request.update, rows: self.rows, output, write })
    }
}

/// An update that skips Paxos, while it may move to a worker thread.
struct SoleReplicaTask<U: Update> {
    paxos: Arc<Paxos>,
    update: Box<SoleReplicaUpdate<U>>,
}

impl<U: Update, M> ReadTask<M> for SoleReplicaTask<U> {
    fn read(&mut self) -> Option<&mut Read> {
        self.update.current_read.as_mut().map(|(read, ..)| read)
    }

    fn advance(&mut self, _: &mut M, turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        self.update.advance(&self.paxos, turn.context, turn.budget)
    }
}
