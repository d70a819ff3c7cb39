//! Read-before-write: a read, plus a pure function from the rows read to mutations.
//!
//! The coordinator locks the selected partitions, reads them, applies the [`Update`] and submits
//! its mutations. The locks are held until the mutations are applied locally. Counter leaders
//! (`counters/`) build on this, and so do conditional updates on a partition's only replica. All
//! other conditional updates use Paxos (`paxos/`).

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_platform::meter::{Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::{ReadRepair, Schema};
use helenus_storage::model::TableId;
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus};

use crate::drain::WriteGuard;
use crate::locks::{LockKey, PartitionGuard};
use crate::paxos::ConditionalUpdate;
use crate::paxos::message::Partition;
use crate::read::{Read, ReadParams, ReadTask, RequestMonitor};
use crate::requests::Coordinator;
use crate::selection::{PartitionRows, ReadSelection, SelectedRows};
use crate::write::{WriteOptions, WriteStart};

/// A function from stored rows to mutations.
pub trait Update: Send + 'static {
    /// An additional result for the caller, such as whether a condition held.
    type Output: Send + 'static;

    /// Returns how many consecutive timestamps [`Update::apply`] uses, from the one that it is given.
    fn timestamp_count(&self) -> i64 {
        1
    }

    /// Returns whether the result depends on the selected rows. If not, they only show what would
    /// shadow the write, and [`Update::apply`] may be given none.
    fn reads_rows(&self) -> bool {
        true
    }

    /// Returns the encoded mutations to write with `timestamp`, possibly none.
    ///
    /// Must have no side effects: it may be called on any thread, and more than once.
    ///
    /// # Errors
    ///
    /// An error fails the request with nothing written.
    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Self::Output)>;
}

/// Parameters of a read-before-write request.
#[derive(Debug, Clone, Copy)]
pub struct UpdateParams {
    /// Consistency level of the write.
    pub consistency: Consistency,
    /// The type of the write, if it has several mutations.
    pub write_type: WriteType,
    /// The write timestamp, in microseconds. Ignored for CAS, where the coordinator assigns it.
    pub timestamp: i64,
    /// The default timestamp of the request, if the client sent one. CAS uses it to order its write
    /// before the client's next one.
    pub client_timestamp: Option<i64>,
    /// The time at which cells are considered expired, in seconds.
    pub now_seconds: i64,
    /// Maximum number of tombstones that the read of one partition may scan.
    pub tombstones_max: u64,
}

/// A read-before-write request that has been started.
pub enum UpdateStart<U: Update, T = UpdateOutcome<U>> {
    /// The mutations were submitted without waiting.
    Ready(T),
    /// Nothing is written until the request is completed.
    Deferred(Box<PendingUpdate<U>>),
}

/// An update that has been evaluated and whose mutations were submitted.
pub struct UpdateOutcome<U: Update> {
    /// The update function.
    pub update: U,
    /// The rows that it was applied to.
    pub rows: SelectedRows,
    /// Its output.
    pub output: U::Output,
    /// The result of starting the write. If there were no mutations, it holds the newest commit log
    /// position that the reads observed.
    pub write: Result<WriteStart>,
}

/// An update that needs its partition locks, disk I/O, replica responses or more work budget.
pub struct PendingUpdate<U: Update> {
    update: U,
    params: UpdateParams,
    /// The metadata epoch before the first read. Data read earlier must not survive a truncation.
    epoch: u64,
    locks: Option<PartitionGuard>,
    /// For a conditional update, its partition and serial consistency level.
    condition: Option<(Partition, Consistency)>,
    /// For a conditional update that skips Paxos, the lowest timestamp that it may use.
    earliest_timestamp: i64,
    /// The time to wait before it reads again, because data from the future would shadow its write.
    retry_delay: Duration,
    /// The sum of its earlier delays.
    conflict_wait: Duration,
    /// The partitions that have not been read yet. That of a conditional update stays.
    selection: ReadSelection,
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

impl Coordinator {
    /// Reads `selection` and writes the mutations that `update` derives from it. Works inline as
    /// far as `budget` allows.
    ///
    /// The read uses the write's consistency level. Requests are serialized only on this
    /// coordinator: use [`Self::cas`] for linearizable updates.
    ///
    /// # Errors
    ///
    /// Fails, with nothing written, if the read or `update` fails.
    pub fn update<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        selection: ReadSelection,
        update: U,
        params: UpdateParams,
        budget: &mut Budget,
    ) -> Result<UpdateStart<U>> {
        self.start_update(context, selection, update, params, None, budget)
    }

    /// Like [`Self::update`], but linearizable at `serial_consistency`. `selection` must cover one
    /// partition, and `params.consistency` applies to the commit.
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
    ) -> Result<UpdateStart<U>> {
        let condition = selection.first().map(|partition| (partition, serial_consistency));
        let params = UpdateParams { write_type: WriteType::Cas, ..params };
        self.start_update(context, selection, update, params, condition, budget)
    }

    fn start_update<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        selection: ReadSelection,
        update: U,
        params: UpdateParams,
        condition: Option<(Partition, Consistency)>,
        budget: &mut Budget,
    ) -> Result<UpdateStart<U>> {
        let mut pending = PendingUpdate {
            update,
            params,
            epoch: self.metadata.epoch(),
            locks: None,
            condition,
            earliest_timestamp: i64::MIN,
            retry_delay: Duration::ZERO,
            conflict_wait: Duration::ZERO,
            selection,
            current_read: None,
            rows: SelectedRows::default(),
            meter: Meter::new(WorkClass::Exempt, context.account.clone()),
            status: Poll::Pending,
            result: None,
            guard: None,
        };
        if pending.is_lockable(self) {
            context.trace_event(|| "Acquiring partition locks for read-before-write".to_owned());
            pending.locks = self.locks.try_lock(pending.selection.lock_keys());
            pending.locks.take_if(|_| needs_paxos(self, &pending.condition));
        }
        if pending.locks.is_some() {
            pending.status = pending.read_and_write(self, context, budget)?;
        }
        if pending.result.is_some() {
            return pending.into_outcome().map(UpdateStart::Ready);
        }
        pending.guard = Some(self.in_flight_writes.enter());
        Ok(UpdateStart::Deferred(Box::new(pending)))
    }
}

impl<U: Update> PendingUpdate<U> {
    /// Returns whether the update was deferred because it exhausted its work budget.
    pub fn has_exhausted_budget(&self) -> bool {
        matches!(self.status, Poll::Ready(ReadStatus::Yield))
    }

    /// Completes the read and submits the mutations. Dropping the future releases the locks.
    ///
    /// # Errors
    ///
    /// Fails, with nothing written, if the read or the update function fails, or with a write
    /// timeout if the locks are not granted in time.
    pub async fn complete(
        mut self: Box<Self>,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        monitor: &mut impl RequestMonitor,
    ) -> Result<UpdateOutcome<U>> {
        let _guard = self.guard.take();
        let timeout = coordinator.write_timeout(context, self.params.write_type);
        let lock_deadline = context.deadline.min(coordinator.clock.monotonic() + timeout);
        while self.result.is_none() {
            if !self.retry_delay.is_zero() {
                let delay = std::mem::take(&mut self.retry_delay);
                coordinator.runtime.sleep(delay).await;
                self.conflict_wait += delay;
                self.status = Poll::Pending;
            }
            if self.locks.is_none() && self.is_lockable(coordinator) {
                context.trace_event(|| "Waiting for a partition lock".to_owned());
                let keys: Vec<LockKey> = self.selection.lock_keys().collect();
                let remaining = lock_deadline.saturating_sub(coordinator.clock.monotonic());
                let granted = coordinator.runtime.timeout(remaining, coordinator.locks.lock(&keys));
                let Some(locks) = granted.await else { return Err(self.lock_timeout(coordinator)) };
                if !needs_paxos(coordinator, &self.condition) {
                    self.locks = Some(locks);
                }
            }
            if self.locks.is_none()
                && let Some((partition, consistency)) = self.condition.take()
            {
                let PendingUpdate { update, selection, params, .. } = *self;
                let request = ConditionalUpdate { update, selection, params };
                return coordinator.propose_update(context, partition, consistency, request).await;
            }
            let status = std::mem::replace(&mut self.status, Poll::Pending);
            self = coordinator.complete_read(context, self, status, monitor).await?;
        }
        self.into_outcome()
    }

    #[cold]
    fn lock_timeout(&self, coordinator: &Coordinator) -> Error {
        let consistency =
            self.condition.as_ref().map_or(self.params.consistency, |(_, serial)| *serial);
        let state = coordinator.metadata.state();
        let keyspace = self.selection.first().map(|partition| partition.keyspace);
        let placement = keyspace.and_then(|id| coordinator.locator.placement(&state, id).ok());
        let required = placement.map_or(1, |placement| placement.block_for(consistency).total());
        let block_for = i32::try_from(required).unwrap_or(i32::MAX);
        let kind = ErrorKind::WriteTimeout {
            counts: ResponseCounts { consistency, received: 0, block_for },
            write_type: self.params.write_type,
            contentions: self.condition.is_some().then_some(0),
        };
        Error::new(kind, "Operation timed out while waiting for a partition lock")
    }

    /// Returns whether this node's locks can serialize the update.
    fn is_lockable(&self, coordinator: &Coordinator) -> bool {
        self.condition.as_ref().is_none_or(|(partition, _)| coordinator.is_only_voter(partition))
    }

    /// Advances the reads without blocking. After the last one, submits the mutations.
    fn read_and_write(
        &mut self,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let UpdateParams { consistency, write_type, now_seconds, tombstones_max, .. } = self.params;
        // This node is the partition's only replica, or it updates only its own shards.
        let is_local = matches!(write_type, WriteType::Cas | WriteType::Counter);
        loop {
            if let Some((read, rows)) = &mut self.current_read {
                let status = rows.collect(coordinator, read, &self.meter, budget);
                let depends_on_disk =
                    matches!(status, Err(_) | Ok(Poll::Ready(ReadStatus::NeedsBlocks(_))));
                if depends_on_disk && !is_local && self.meter.check().is_ok() {
                    let schema = coordinator.metadata.schema();
                    let params = read_params(&schema, read.table(), consistency)?;
                    if coordinator.fail_over(context, read, params)? {
                        continue;
                    }
                }
                match status? {
                    Poll::Ready(ReadStatus::Done | ReadStatus::Stopped) => {}
                    Poll::Ready(ReadStatus::TombstoneLimit) => {
                        return Err(coordinator.too_many_tombstones(consistency));
                    }
                    status => return Ok(status),
                }
            }
            if let Some((read, rows)) = self.current_read.take() {
                let position = read.newest_position();
                if let ReadCommand { table, partitions: Partitions::Single(key), .. } =
                    read.into_command()
                {
                    self.rows.insert(table, key, rows, position);
                }
                if self.condition.is_some() {
                    break;
                }
            }
            let next = match self.condition {
                Some(_) => self.selection.peek(now_seconds, tombstones_max),
                None => self.selection.pop(now_seconds, tombstones_max),
            };
            let Some((keyspace, command)) = next else { break };
            let read = if is_local {
                Read::local(keyspace, command)
            } else {
                let schema = coordinator.metadata.schema();
                let params = read_params(&schema, command.table, consistency)?;
                coordinator.read(context, keyspace, command, params)?
            };
            let mut rows = PartitionRows::default();
            if self.condition.is_some() {
                self.earliest_timestamp =
                    coordinator.earliest_timestamp(self.params.client_timestamp);
                rows = PartitionRows::for_conditional_update(self.earliest_timestamp);
            }
            self.current_read = Some((read, rows));
        }
        if !self.rows.has_overwritten_data() {
            self.rows.retain_memory(&self.meter);
        }
        if self.condition.is_some() {
            self.write_conditional(coordinator, context)?;
            if self.current_read.is_some() {
                return self.read_and_write(coordinator, context, budget);
            }
        } else {
            let (mutations, output) = self.update.apply(&self.rows, self.params.timestamp)?;
            self.result = Some((output, self.write(coordinator, context, &mutations)));
        }
        Ok(Poll::Ready(ReadStatus::Done))
    }

    /// Submits a conditional write with a timestamp above the data that it replaces. If the clock
    /// has not reached that yet, releases the lock and sets `retry_delay` instead. If some of that
    /// data has not been read, sets `current_read` instead.
    fn write_conditional(
        &mut self,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
    ) -> Result<()> {
        while let Some((partition, _)) = &self.condition {
            // Assigned under the lock, so that a later conditional write has a higher timestamp.
            let partitions = std::slice::from_ref(partition);
            let timestamp =
                coordinator.sole_replica_timestamp(partitions, self.earliest_timestamp)?;
            let (mutations, output) = self.update.apply(&self.rows, timestamp)?;
            if let Some(mutation) = mutations.first()
                && !self.rows.has_overwritten_data()
                && let Some(command) =
                    self.selection.overwritten(mutation, self.params.now_seconds)?
            {
                let rows = PartitionRows::for_overwritten(self.earliest_timestamp);
                self.current_read = Some((Read::local(partition.keyspace, command), rows));
                break;
            }
            let conflict = match mutations.first() {
                Some(mutation) => self.rows.shadowing_timestamp(mutation, timestamp)?,
                None => None,
            };
            let Some(conflict) = conflict else {
                let mut write = self.write(coordinator, context, &mutations);
                if !mutations.is_empty() {
                    let client = self.params.client_timestamp;
                    write = write.map(|write| coordinator.delay_response(write, timestamp, client));
                }
                self.result = Some((output, write));
                break;
            };
            context.trace_event(|| format!("Data with timestamp {conflict} shadows the update"));
            self.retry_delay = coordinator.conflict_delay(
                context,
                partition.table,
                conflict,
                self.conflict_wait,
            )?;
            if !self.retry_delay.is_zero() {
                self.locks = None;
                self.rows = SelectedRows::default();
                break;
            }
            self.earliest_timestamp = conflict.saturating_add(1);
        }
        Ok(())
    }

    /// Submits `mutations`, and passes the locks to the write.
    fn write(
        &mut self,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        mutations: &[Vec<u8>],
    ) -> Result<WriteStart> {
        let locks = self.locks.take();
        if mutations.is_empty() {
            return Ok(WriteStart::Local(self.rows.newest_position()));
        }
        let UpdateParams { consistency, write_type, .. } = self.params;
        let records: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
        let options = WriteOptions::new(consistency, write_type, records.len());
        coordinator.write_locked(context, &records, self.epoch, options, locks)
    }

    fn into_outcome(self) -> Result<UpdateOutcome<U>> {
        let (output, write) = self.result.ok_or_else(|| Error::server("update has no result"))?;
        Ok(UpdateOutcome { update: self.update, rows: self.rows, output, write })
    }
}

fn read_params(
    schema: &Schema,
    table: TableId,
    consistency: Consistency,
) -> Result<ReadParams<'_>> {
    let table = schema.table_by_id(table);
    let table = table.ok_or_else(|| Error::invalid("the table does not exist"))?;
    Ok(ReadParams {
        consistency,
        speculative_retry: &table.options.speculative_retry,
        read_repair: ReadRepair::Blocking,
        resume_point: None,
        rows_hint: u64::MAX,
        yield_per_page: false,
        deferred: false,
    })
}

/// Call it under the partition's lock, which keeps the result valid.
fn needs_paxos(coordinator: &Coordinator, condition: &Option<(Partition, Consistency)>) -> bool {
    condition.as_ref().is_some_and(|(partition, _)| !coordinator.can_skip_paxos(partition))
}

impl<U: Update, M> ReadTask<M> for Box<PendingUpdate<U>> {
    fn read(&mut self) -> Option<&mut Read> {
        self.current_read.as_mut().map(|(read, _)| read)
    }

    fn advance(
        &mut self,
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        _: &mut M,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        self.read_and_write(coordinator, context, budget)
    }
}
