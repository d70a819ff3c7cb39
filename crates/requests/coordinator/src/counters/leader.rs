//! The counter leader, which adds deltas to its own shards under the partition lock and replicates
//! the resulting shards.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cql_lite::wire::{ErrorKind, WriteType};
use helenus_cluster::metadata::Metadata;
use helenus_config::Live;
use helenus_internode::{Encoded, Failure, VerbRegistry};
use helenus_replica::{Outdated, ReplicaError, request_context, storage_error};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::Budget;
use helenus_storage::model::counter::{self, CounterId, Shard};
use helenus_storage::model::{
    Cell, CellKind, Entry, LogPosition, MutationBuilder, MutationRef, PositionRange, RequestStamp,
    RowBuilder, RowRef, Slice, TableUpdateRef,
};

use super::CounterWriter;
use super::message::{CounterMutation, LeaderResponse, unassigned_counter_id};
use crate::counter_id::LocalCounterId;
use crate::error::CoordinatorError;
use crate::read::SMALL_BUDGET_UNITS;
use crate::requests::Coordinator;
use crate::selection::{PartitionRows, ReadSelection, SelectedRows};
use crate::update::{PendingUpdate, Update, UpdateOutcome, UpdateParams, UpdateStart};

/// Registers the handler for the [`CounterMutation`]s that peers forward to this node as their
/// leader. Their reads may scan `tombstones_max` tombstones.
pub fn register_verbs(
    coordinator: &Arc<Coordinator>,
    tombstones_max: Live<u64>,
    verbs: &VerbRegistry,
) {
    // The coordinator owns internode messaging, which owns the handler.
    let coordinator = Arc::downgrade(coordinator);
    verbs.serve(move |request: Encoded<CounterMutation<'static>>, caller, responder| {
        let context = request_context(caller);
        let coordinator = coordinator.clone();
        let tombstones_max = *tombstones_max;
        responder.defer_held(async move {
            match apply_message(&coordinator, context, &request, tombstones_max).await {
                Ok(Ok(position)) => {
                    Ok((LeaderResponse(Ok(())), position.map(|position| position.0)))
                }
                Ok(Err(error)) => Ok((LeaderResponse(Err(error)), None)),
                Err(error) => Err(Failure::from(error)),
            }
        })
    });
}

/// Returns the outcome for the client. After the outer error, nothing was applied, and the sender
/// may choose another leader.
async fn apply_message(
    coordinator: &Weak<Coordinator>,
    context: RequestContext,
    payload: &[u8],
    tombstones_max: u64,
) -> std::result::Result<Result<Option<LogPosition>>, ReplicaError> {
    let malformed =
        |error: &dyn std::fmt::Display| ReplicaError::malformed("counter mutation", error);
    let request = CounterMutation::decode(payload).map_err(|error| malformed(&error))?;
    let mutation = MutationRef::parse(request.mutation);
    let mutation = mutation.map_err(|error| malformed(&error))?;
    mutation.validate().map_err(|error| malformed(&error))?;
    let Some(coordinator) = coordinator.upgrade() else {
        return Ok(Err(CoordinatorError::Stopping.into()));
    };
    let time_remaining = context.deadline.saturating_sub(coordinator.clock.monotonic());
    let placement_epoch = request.placement_epoch;
    coordinator.replica.catch_up(placement_epoch, time_remaining).await?;
    let ring_epoch = coordinator.metadata.ring_epoch();
    match coordinator.is_counter_leader(&mutation) {
        Ok(true) => Ok(lead(&coordinator, context, request, time_remaining, tombstones_max).await),
        // The sender used an outdated ring, or the local disk is full or has lost data.
        // Another replica must lead.
        Ok(false) => Err(Outdated::Placement { placement_epoch, fence_epoch: ring_epoch }.into()),
        Err(error) => Ok(Err(error)),
    }
}

async fn lead(
    coordinator: &Arc<Coordinator>,
    context: RequestContext,
    request: CounterMutation<'_>,
    time_remaining: Duration,
    tombstones_max: u64,
) -> Result<Option<LogPosition>> {
    if request.may_decline
        && !coordinator.can_reach_replicas(request.mutation, request.consistency).await?
    {
        return Err(Error::overloaded("the counter leader cannot reach enough replicas"));
    }
    // The message's deadline does not apply: once the local shard is written, replicating it
    // is useful even if the sender has stopped waiting. It can only extend the timeout.
    let now_micros = coordinator.clock.wall_micros();
    let mut context = RequestContext { trace: context.trace, ..RequestContext::new(now_micros) };
    // The shards inherit the age of the request.
    if let (Some(stamp), _) = RequestStamp::split(request.mutation) {
        context.timestamp_micros = stamp.micros;
    }
    if time_remaining > coordinator.timeouts.counter_write {
        let timeout = time_remaining.min(coordinator.write_timeout_max());
        coordinator.record_write_timeout(timeout);
        context.timeout = Some(timeout);
    }
    let params = UpdateParams {
        consistency: request.consistency,
        write_type: WriteType::Counter,
        timestamp: now_micros,
        client_timestamp: None,
        now_seconds: now_micros.div_euclid(1_000_000),
        tombstones_max,
    };
    let writer = CounterWriter { coordinator, context: &context, params };
    match writer.apply_as_leader(request.mutation).await {
        Ok(outcome) => outcome.write?.outcome().await,
        // The local read failed. Overloaded tells the sender that nothing was applied.
        Err(error) if request.may_decline && *error.kind == ErrorKind::Server => {
            Err(Error::overloaded(error.message))
        }
        Err(error) => Err(error),
    }
}

impl CounterWriter<'_> {
    /// Starts adding the deltas in `records` to the local shards.
    pub(super) fn start_as_leader(
        self,
        records: Vec<Vec<u8>>,
        budget: &mut Budget,
    ) -> Result<UpdateStart<UpdateOutcome<CounterUpdate>, PendingUpdate<CounterUpdate>>> {
        let CounterWriter { context, params, .. } = self;
        let mut selection = ReadSelection::default();
        for record in &records {
            let mutation = MutationRef::parse(record).map_err(storage_error)?;
            for update in mutation.tables() {
                let update = update.map_err(storage_error)?;
                let key = mutation.key().to_key();
                let rows = selection.partition(mutation.keyspace(), update.table(), key);
                for row in update.rows() {
                    rows.select_row(row.map_err(storage_error)?.0);
                }
            }
        }
        let update = CounterUpdate {
            records,
            counter_id: self.coordinator.counter_id.clone(),
            metadata: self.coordinator.metadata.clone(),
        };
        let params = UpdateParams { write_type: WriteType::Counter, ..params };
        self.coordinator.update(context, selection, update, params, budget)
    }

    /// Adds the deltas in `record` to the local shards and starts to replicate them. After an error,
    /// nothing was written.
    pub(super) async fn apply_as_leader(
        self,
        record: &[u8],
    ) -> Result<UpdateOutcome<CounterUpdate>> {
        let CounterWriter { context, .. } = self;
        let mut budget = Budget::new(SMALL_BUDGET_UNITS);
        match self.start_as_leader(vec![record.to_vec()], &mut budget)? {
            UpdateStart::Ready(outcome) => Ok(outcome),
            UpdateStart::Deferred(update) => {
                update.complete(self.coordinator, context, &mut ()).await
            }
        }
    }
}

/// Turns counter deltas into increments of this node's shards.
pub struct CounterUpdate {
    /// Mutations with unassigned shards, at most one per partition.
    records: Vec<Vec<u8>>,
    counter_id: Arc<LocalCounterId>,
    metadata: Arc<Metadata>,
}

impl Update for CounterUpdate {
    type Output = ();

    /// Ignores the timestamp, because each delta carries its own.
    fn apply(&self, rows: &SelectedRows, _: i64) -> Result<(Vec<Vec<u8>>, ())> {
        // A truncation that this state lacks follows the read, and so discards the update.
        let state = self.metadata.borrow_state();
        let mut records = Vec::with_capacity(self.records.len());
        for record in &self.records {
            let mutation = MutationRef::parse(record).map_err(storage_error)?;
            let key = mutation.key().to_key();
            let mut record = MutationBuilder::new(mutation.keyspace(), key.as_ref());
            for update in mutation.tables() {
                let update = update.map_err(storage_error)?;
                let previous = rows.partition(update.table(), &key);
                let id = self.counter_id.for_table(state.truncated_at(update.table()));
                LocalShards { id, previous }.apply(&update, &mut record)?;
            }
            records.push(record.finish().map_err(storage_error)?);
        }
        Ok((records, ()))
    }
}

/// The leader's counter shards in one table and partition.
struct LocalShards<'a> {
    id: CounterId,
    previous: Option<&'a PartitionRows>,
}

impl LocalShards<'_> {
    /// Copies `update` into `out`, replacing unassigned shards with the leader's incremented
    /// shards.
    fn apply(&self, update: &TableUpdateRef<'_>, out: &mut MutationBuilder) -> Result<()> {
        let table = out.table(update.table());
        table.partition_deletion(update.partition_deletion());
        if let Some(row) = update.static_row() {
            let row = RowRef::parse(row).map_err(storage_error)?;
            table.static_row(&self.convert_row(None, row)?).map_err(storage_error)?;
        }
        for row in update.rows() {
            let (position, row) = row.map_err(storage_error)?;
            table.row(position, &self.convert_row(Some(position), row)?);
        }
        for range in update.range_tombstones() {
            let (start, end, deletion) = range.map_err(storage_error)?;
            table.range_tombstone(
                &PositionRange { start: Slice::copy(start), end: Slice::copy(end) },
                deletion,
            );
        }
        Ok(())
    }

    fn convert_row(&self, position: Option<&[u8]>, row: RowRef<'_>) -> Result<Vec<u8>> {
        let mut builder = RowBuilder::new();
        if let Some(liveness) = row.liveness() {
            builder.liveness(liveness);
        }
        builder.deletion(row.deletion());
        if let Some(original_key) = row.original_key() {
            builder.original_key(original_key);
        }
        let mut value = Vec::new();
        for entry in row.entries() {
            match entry.map_err(storage_error)? {
                Entry::ColumnDeletion(column, deletion) => {
                    builder.column_deletion(column, deletion);
                }
                Entry::Cell(cell) if cell.kind == CellKind::Counter => {
                    let Some(delta) = counter::find(cell.value, unassigned_counter_id())
                        .map_err(storage_error)?
                    else {
                        return Err(Error::invalid("counter update contains no delta"));
                    };
                    let previous = match self.previous {
                        Some(rows) => rows.shard(position, cell.column, self.id)?,
                        None => None,
                    };
                    let shard = Shard::incremented(previous, self.id, delta.count, delta.clock);
                    value.clear();
                    shard.encode(&mut value);
                    builder.cell(Cell::counter(cell.column, shard.clock, &value));
                }
                Entry::Cell(cell) => {
                    builder.cell(cell);
                }
            }
        }
        builder.finish().map_err(storage_error)
    }
}
