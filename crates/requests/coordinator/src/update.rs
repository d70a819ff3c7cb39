//! Read-before-write: a read, plus a pure function from the rows read to mutations.
//!
//! The coordinator locks the selected partitions, reads them, applies the [`Update`] and submits
//! its mutations. The locks are held until the mutations are applied locally. Counter leaders
//! (`counters/`) build on this.

use std::sync::Arc;
use std::task::Poll;

use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use helenus_platform::meter::{Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::Schema;
use helenus_storage::model::TableId;
use helenus_storage::{Budget, ReadStatus};

use crate::drain::WriteGuard;
use crate::error::response_counts;
use crate::locks::{LockKey, PartitionGuard};
use crate::read::{Read, ReadParams, ReadTask, RequestMonitor, Turn};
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

/// A read-before-write request that has been started. `P` holds what remains to be done.
pub enum UpdateStart<T, P> {
    /// The mutations were submitted without waiting.
    Ready(T),
    /// Nothing is written until the request is completed.
    Deferred(Box<P>),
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
    /// The partitions that have not been read yet.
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
    /// coordinator, so they are not linearizable.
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
    ) -> Result<UpdateStart<UpdateOutcome<U>, PendingUpdate<U>>> {
        let mut pending = PendingUpdate {
            update,
            params,
            epoch: self.metadata.epoch(),
            locks: None,
            selection,
            current_read: None,
            rows: SelectedRows::default(),
            meter: Meter::new(WorkClass::Exempt, context.account.clone()),
            status: Poll::Pending,
            result: None,
            guard: None,
        };
        context.trace_event(|| "Acquiring partition locks for read-before-write".to_owned());
        pending.locks = self.locks.try_lock(pending.selection.lock_keys());
        if pending.locks.is_some() {
            pending.status = pending.read_and_write(Turn { coordinator: self, context, budget })?;
        }
        if pending.result.is_some() {
            return pending.into_outcome().map(UpdateStart::Ready);
        }
        pending.guard = Some(self.in_flight_writes.enter());
        Ok(UpdateStart::Deferred(Box::new(pending)))
    }

    /// Returns the error for an update whose locks on `selection` were not granted in time.
    #[cold]
    pub fn lock_timeout(
        &self,
        selection: &ReadSelection,
        consistency: Consistency,
        write_type: WriteType,
    ) -> Error {
        let state = self.metadata.state();
        let keyspace = selection.first().map(|partition| partition.keyspace);
        let placement = keyspace.and_then(|id| self.locator.placement(&state, id).ok());
        let required = placement.map_or(1, |placement| placement.block_for(consistency).total());
        let kind = ErrorKind::WriteTimeout {
            counts: response_counts(consistency, 0, required),
            write_type,
            contentions: (write_type == WriteType::Cas).then_some(0),
        };
        Error::new(kind, "Operation timed out while waiting for a partition lock")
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
            if self.locks.is_none() {
                context.trace_event(|| "Waiting for a partition lock".to_owned());
                let keys: Vec<LockKey> = self.selection.lock_keys().collect();
                let remaining = lock_deadline.saturating_sub(coordinator.clock.monotonic());
                let granted = coordinator.runtime.timeout(remaining, coordinator.locks.lock(&keys));
                let Some(locks) = granted.await else {
                    let UpdateParams { consistency, write_type, .. } = self.params;
                    return Err(coordinator.lock_timeout(&self.selection, consistency, write_type));
                };
                self.locks = Some(locks);
            }
            let status = std::mem::replace(&mut self.status, Poll::Pending);
            self = coordinator.complete_read(context, self, status, monitor).await?;
        }
        self.into_outcome()
    }

    /// Advances the reads without blocking. After the last one, submits the mutations.
    fn read_and_write(&mut self, turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        let Turn { coordinator, context, budget } = turn;
        let UpdateParams { consistency, write_type, now_seconds, tombstones_max, .. } = self.params;
        // This node updates only its own shards.
        let is_local = write_type == WriteType::Counter;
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
                self.rows.insert_read(read, rows, None);
            }
            let next = self.selection.pop(now_seconds, tombstones_max);
            let Some((keyspace, command)) = next else { break };
            let read = if is_local {
                Read::local(keyspace, command)
            } else {
                let schema = coordinator.metadata.schema();
                let params = read_params(&schema, command.table, consistency)?;
                coordinator.read(context, keyspace, command, params)?
            };
            self.current_read = Some((read, PartitionRows::default()));
        }
        self.rows.retain_memory(&self.meter);
        let (mutations, output) = self.update.apply(&self.rows, self.params.timestamp)?;
        self.result = Some((output, self.write(coordinator, context, &mutations)));
        Ok(Poll::Ready(ReadStatus::Done))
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
    let speculative_retry = &table.options.speculative_retry;
    Ok(ReadParams { speculative_retry, ..ReadParams::new(consistency) })
}

impl<U: Update, M> ReadTask<M> for Box<PendingUpdate<U>> {
    fn read(&mut self) -> Option<&mut Read> {
        self.current_read.as_mut().map(|(read, _)| read)
    }

    fn advance(&mut self, _: &mut M, turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        self.read_and_write(turn)
    }
}
