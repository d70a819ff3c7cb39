//! Conditional updates of one partition.
//!
//! The partition's only replica evaluates the update under its lock, like any read-before-write.
//! Every other coordinator [proposes](Paxos::propose_update) it.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, WriteType};
use helenus_coordinator::read::{Read, ReadTask, RequestMonitor};
use helenus_coordinator::{
    Coordinator, LockKey, Partition, PartitionGuard, PartitionRows, ReadSelection, SelectedRows,
    Update, UpdateOutcome, UpdateParams, UpdateStart, WriteGuard, WriteOptions, WriteStart,
    lock_timeout,
};
use helenus_platform::meter::{Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus};

use crate::Paxos;
use crate::group::ConditionalUpdate;

/// A conditional update that needs Paxos rounds, its lock, disk I/O or more work budget.
pub struct PendingCas<U: Update> {
    request: ConditionalUpdate<U>,
    partition: Partition,
    serial_consistency: Consistency,
    /// The metadata epoch before the first read. Data read earlier must not survive a truncation.
    epoch: u64,
    /// Held only by an update that skips Paxos.
    locks: Option<PartitionGuard>,
    /// The lowest timestamp that it may use without Paxos.
    earliest_timestamp: i64,
    /// The time to wait before it reads again, because data from the future would shadow its write.
    retry_delay: Duration,
    /// The sum of its earlier delays.
    conflict_wait: Duration,
    current_read: Option<(Read, PartitionRows)>,
    rows: SelectedRows,
    /// Limits the memory of the rows while they are read.
    meter: Meter,
    /// The status with which the update left the fast path.
    status: Poll<ReadStatus>,
    result: Option<(U::Output, Result<WriteStart>)>,
    /// Present once the update is deferred.
    guard: Option<WriteGuard>,
}

impl Paxos {
    /// Like [`Coordinator::update`], but linearizable at `serial_consistency`. `selection` must
    /// cover one partition, and `params.consistency` applies to the commit.
    ///
    /// # Errors
    ///
    /// After Unavailable or InvalidRequest, nothing was written. After a write timeout, a write
    /// failure or `CAS_WRITE_UNKNOWN`, the update may still take effect.
    pub fn cas<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        selection: ReadSelection,
        update: U,
        params: UpdateParams,
        serial_consistency: Consistency,
        budget: &mut Budget,
    ) -> Result<UpdateStart<UpdateOutcome<U>, PendingCas<U>>> {
        let coordinator = &self.coordinator;
        let params = UpdateParams { write_type: WriteType::Cas, ..params };
        let Some(partition) = selection.first() else {
            // There is nothing to order, to lock or to read.
            return match coordinator.update(context, selection, update, params, budget)? {
                UpdateStart::Ready(outcome) => Ok(UpdateStart::Ready(outcome)),
                UpdateStart::Deferred(_) => Err(Error::server("an empty update was deferred")),
            };
        };
        let mut pending = PendingCas {
            request: ConditionalUpdate { update, selection, params },
            partition,
            serial_consistency,
            epoch: coordinator.metadata.epoch(),
            locks: None,
            earliest_timestamp: i64::MIN,
            retry_delay: Duration::ZERO,
            conflict_wait: Duration::ZERO,
            current_read: None,
            rows: SelectedRows::default(),
            meter: Meter::new(WorkClass::Exempt, context.account.clone()),
            status: Poll::Pending,
            result: None,
            guard: None,
        };
        if self.is_only_voter(&pending.partition) {
            context.trace_event(|| "Acquiring partition locks for read-before-write".to_owned());
            pending.locks = coordinator.locks.try_lock(pending.request.selection.lock_keys());
            // The lock keeps this answer valid.
            pending.locks.take_if(|_| !self.can_skip_paxos(&pending.partition));
        }
        if pending.locks.is_some() {
            pending.status = pending.read_and_write(self, context, budget)?;
        }
        if pending.result.is_some() {
            return pending.into_outcome().map(UpdateStart::Ready);
        }
        pending.guard = Some(coordinator.in_flight_writes.enter());
        Ok(UpdateStart::Deferred(Box::new(pending)))
    }
}

impl<U: Update> PendingCas<U> {
    /// Returns whether the update was deferred because it exhausted its work budget.
    pub fn has_exhausted_budget(&self) -> bool {
        matches!(self.status, Poll::Ready(ReadStatus::Yield))
    }

    /// Completes the update. Dropping the future releases its lock.
    ///
    /// # Errors
    ///
    /// See [`Paxos::cas`].
    pub async fn complete(
        mut self: Box<Self>,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        monitor: &mut impl RequestMonitor,
    ) -> Result<UpdateOutcome<U>> {
        let coordinator = &paxos.coordinator;
        let _guard = self.guard.take();
        let timeout = coordinator.write_timeout(context, WriteType::Cas);
        let lock_deadline = context.deadline.min(coordinator.clock.monotonic() + timeout);
        while self.result.is_none() {
            if !self.retry_delay.is_zero() {
                let delay = std::mem::take(&mut self.retry_delay);
                coordinator.runtime.sleep(delay).await;
                self.conflict_wait += delay;
                self.status = Poll::Pending;
            }
            if self.locks.is_none() && paxos.is_only_voter(&self.partition) {
                context.trace_event(|| "Waiting for a partition lock".to_owned());
                let keys: Vec<LockKey> = self.request.selection.lock_keys().collect();
                let remaining = lock_deadline.saturating_sub(coordinator.clock.monotonic());
                let granted = coordinator.runtime.timeout(remaining, coordinator.locks.lock(&keys));
                let Some(locks) = granted.await else {
                    let selection = &self.request.selection;
                    let consistency = self.serial_consistency;
                    return Err(lock_timeout(coordinator, selection, consistency, WriteType::Cas));
                };
                if paxos.can_skip_paxos(&self.partition) {
                    self.locks = Some(locks);
                }
            }
            if self.locks.is_none() {
                let PendingCas { request, partition, serial_consistency, .. } = *self;
                return paxos.propose_update(context, partition, serial_consistency, request).await;
            }
            let status = std::mem::replace(&mut self.status, Poll::Pending);
            let task = SoleReplicaTask { paxos: paxos.clone(), cas: self };
            self = coordinator.complete_read(context, task, status, monitor).await?.cas;
        }
        self.into_outcome()
    }

    /// Advances the local reads without blocking. After the last one, submits the mutation.
    fn read_and_write(
        &mut self,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let coordinator = &paxos.coordinator;
        let params = self.request.params;
        if self.current_read.is_none()
            && let Some((keyspace, command)) =
                self.request.selection.peek(params.now_seconds, params.tombstones_max)
        {
            let read = Read::local(keyspace, command);
            self.earliest_timestamp = paxos.earliest_timestamp(params.client_timestamp);
            let rows = PartitionRows::for_conditional_update(self.earliest_timestamp);
            self.current_read = Some((read, rows));
        }
        while let Some((read, rows)) = &mut self.current_read {
            match rows.collect(coordinator, read, &self.meter, budget)? {
                Poll::Ready(ReadStatus::Done | ReadStatus::Stopped) => {}
                Poll::Ready(ReadStatus::TombstoneLimit) => {
                    return Err(coordinator.too_many_tombstones(params.consistency));
                }
                status => return Ok(status),
            }
            if let Some((read, rows)) = self.current_read.take() {
                let position = read.newest_position();
                if let ReadCommand { table, partitions: Partitions::Single(key), .. } =
                    read.into_command()
                {
                    self.rows.insert(table, key, rows, position);
                }
            }
            if !self.rows.has_overwritten_data() {
                self.rows.retain_memory(&self.meter);
            }
            self.try_write(paxos, context)?;
        }
        Ok(Poll::Ready(ReadStatus::Done))
    }

    /// Submits the write with a timestamp above the data that it replaces. If the clock has not
    /// reached that yet, releases the lock and sets `retry_delay` instead. If some of that data has
    /// not been read, sets `current_read` instead.
    fn try_write(&mut self, paxos: &Arc<Paxos>, context: &RequestContext) -> Result<()> {
        let ConditionalUpdate { update, selection, params } = &self.request;
        let partition = &self.partition;
        loop {
            // Assigned under the lock, so that a later conditional write has a higher timestamp.
            let partitions = std::slice::from_ref(partition);
            let timestamp = paxos.sole_replica_timestamp(partitions, self.earliest_timestamp)?;
            let (mutations, output) = update.apply(&self.rows, timestamp)?;
            let Some(mutation) = mutations.first() else {
                self.locks = None;
                self.result = Some((output, Ok(WriteStart::Local(self.rows.newest_position()))));
                return Ok(());
            };
            if !self.rows.has_overwritten_data()
                && let Some(command) = selection.overwritten(mutation, params.now_seconds)?
            {
                let rows = PartitionRows::for_overwritten(self.earliest_timestamp);
                self.current_read = Some((Read::local(partition.keyspace, command), rows));
                return Ok(());
            }
            let Some(conflict) = self.rows.shadowing_timestamp(mutation, timestamp)? else {
                let locks = self.locks.take();
                let records: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
                let options = WriteOptions::new(params.consistency, WriteType::Cas, records.len());
                let write =
                    paxos.coordinator.write_locked(context, &records, self.epoch, options, locks);
                let client = params.client_timestamp;
                let write = write.map(|write| paxos.delay_response(write, timestamp, client));
                self.result = Some((output, write));
                return Ok(());
            };
            context.trace_event(|| format!("Data with timestamp {conflict} shadows the update"));
            self.retry_delay =
                paxos.conflict_delay(context, partition.table, conflict, self.conflict_wait)?;
            if !self.retry_delay.is_zero() {
                self.locks = None;
                self.rows = SelectedRows::default();
                return Ok(());
            }
            self.earliest_timestamp = conflict.saturating_add(1);
        }
    }

    fn into_outcome(self) -> Result<UpdateOutcome<U>> {
        let (output, write) = self.result.ok_or_else(|| Error::server("update has no result"))?;
        Ok(UpdateOutcome { update: self.request.update, rows: self.rows, output, write })
    }
}

/// An update that skips Paxos, while it may move to a worker thread.
struct SoleReplicaTask<U: Update> {
    paxos: Arc<Paxos>,
    cas: Box<PendingCas<U>>,
}

impl<U: Update, M> ReadTask<M> for SoleReplicaTask<U> {
    fn read(&mut self) -> Option<&mut Read> {
        self.cas.current_read.as_mut().map(|(read, _)| read)
    }

    fn advance(
        &mut self,
        _: &Arc<Coordinator>,
        context: &RequestContext,
        _: &mut M,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        self.cas.read_and_write(&self.paxos, context, budget)
    }
}
