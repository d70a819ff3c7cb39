//! The counter leader, which adds deltas to its own shards under the partition lock and replicates
//! the resulting shards.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use cql_lite::wire::WriteType;
use helenus_platform::clock::Clock;
use helenus_storage::model::counter::{self, CounterId, Shard};
use helenus_storage::model::{
    Cell, CellKind, ColumnId, Entry, LogPosition, MutationBuilder, MutationRef, PartitionKey,
    PositionRange, RowBuilder, RowRef, Slice, TableUpdateRef,
};
use helenus_storage::{Cursor, Engine, ReadStatus};

use super::local_id::LocalCounterId;
use super::message::{CounterMutation, encode_error, unassigned_counter_id};
use crate::locks::PartitionLocks;
use crate::partition_rows::{PartitionRows, RowSelection};
use crate::requests::Coordinator;
use crate::write::{WriteOptions, WriteStart};
use helenus_cluster::metadata::Metadata;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, HandlerOutcome, IncomingMessage, Response};
use helenus_replica::Workers;
use helenus_replica::failure;
use helenus_replica::write::{catch_up, stale_ring};

/// Applies counter updates for which this node is the leader.
pub struct CounterLeader {
    /// Storage engine that holds the shards.
    pub engine: Engine,
    /// Cluster metadata, used for replica placement.
    pub metadata: Arc<Metadata>,
    /// Partition locks, shared with updates from this node's own clients.
    pub locks: Arc<PartitionLocks>,
    /// Thread pools that run the read-before-write.
    pub workers: Arc<Workers>,
    /// Clock. Deadlines use its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Id of this node's shards.
    pub counter_id: Arc<LocalCounterId>,
    /// Maximum number of tombstones that the read-before-write may scan.
    pub tombstones_max: u64,
    /// Replicates the shards. Weak because the coordinator owns this leader.
    pub coordinator: Weak<Coordinator>,
}

impl std::fmt::Debug for CounterLeader {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("CounterLeader")
    }
}

/// Reason a forwarded counter update failed.
enum LeaderError {
    /// Nothing was applied. The sender may choose another leader.
    Failure(Failure),
    /// An error to relay to the client.
    Client(Error),
}

impl From<Failure> for LeaderError {
    fn from(failure: Failure) -> LeaderError {
        LeaderError::Failure(failure)
    }
}

impl From<Error> for LeaderError {
    fn from(error: Error) -> LeaderError {
        LeaderError::Client(error)
    }
}

impl CounterLeader {
    /// Handles a `Verb::CounterMutation` message.
    pub fn receive(self: &Arc<Self>, message: &IncomingMessage) -> HandlerOutcome {
        HandlerOutcome::Pending(Box::pin(self.clone().respond(message.clone())))
    }

    async fn respond(self: Arc<Self>, message: IncomingMessage) -> Response {
        let result = match self.apply_message(&message).await {
            Ok(position) => {
                let hold_until = position.map(|position| position.0);
                return Response { result: Ok(Bytes::new()), hold_until };
            }
            Err(LeaderError::Failure(failure)) => Err(failure),
            Err(LeaderError::Client(error)) => Ok(encode_error(error)),
        };
        Response { result, hold_until: None }
    }

    async fn apply_message(
        &self,
        message: &IncomingMessage,
    ) -> std::result::Result<Option<LogPosition>, LeaderError> {
        let malformed = |error: &dyn std::fmt::Display| {
            Failure::new(failure::MALFORMED, format!("malformed counter mutation: {error}"))
        };
        let request =
            CounterMutation::decode(&message.payload).map_err(|error| malformed(&error))?;
        let mutation = MutationRef::parse(request.mutation);
        let mutation = mutation.map_err(|error| malformed(&error))?;
        mutation.validate().map_err(|error| malformed(&error))?;
        let remaining = message.deadline.saturating_sub(self.clock.monotonic());
        catch_up(&self.metadata, request.placement_epoch, remaining).await?;
        let ring_version = self.metadata.ring_epoch();
        let coordinator = self.coordinator()?;
        if !coordinator.is_counter_leader(mutation.keyspace(), mutation.key().token)? {
            // The sender used an outdated ring, or the local disk is full. Another replica must
            // lead.
            return Err(stale_ring(request.placement_epoch, ring_version).into());
        }
        Ok(self.apply(&request).await?)
    }

    fn coordinator(&self) -> Result<Arc<Coordinator>> {
        self.coordinator.upgrade().ok_or_else(|| Error::server("the node is closed"))
    }

    /// Applies the deltas to the local shards and replicates the result.
    pub(super) async fn apply(&self, request: &CounterMutation<'_>) -> Result<Option<LogPosition>> {
        let coordinator = self.coordinator()?;
        let write_epoch = self.metadata.epoch();
        let mutation = MutationRef::parse(request.mutation)?;
        let key =
            PartitionKey { token: mutation.key().token, key: Slice::copy(mutation.key().key) };
        let updates = mutation.tables().collect::<std::result::Result<Vec<_>, _>>()?;
        let partitions = updates.iter().map(|update| (update.table().0, &*key.key));
        let guard = self.locks.lock(partitions).await;
        let mut record = MutationBuilder::new(mutation.keyspace(), key.as_ref());
        for update in updates {
            let previous = self.read(&key, &update).await?;
            let mut shards =
                LocalShards { id: self.counter_id.get(), previous, updated: BTreeMap::new() };
            shards.apply(&update, &mut record)?;
        }
        let record = record.finish()?;
        let options = WriteOptions {
            consistency: request.consistency,
            kind: WriteType::Counter,
            created_micros: None,
            deferred: false,
        };
        match coordinator.write(&[&record], write_epoch, options, Some(guard))? {
            WriteStart::Local(position) => Ok(Some(position)),
            WriteStart::Pending(write) => write.outcome().await,
        }
    }

    /// Reads the local rows that `update` touches.
    async fn read(&self, key: &PartitionKey, update: &TableUpdateRef<'_>) -> Result<PartitionRows> {
        let mut selection = RowSelection::default();
        for row in update.rows() {
            selection.row(row?.0);
        }
        let now = self.clock.wall_micros().div_euclid(1_000_000);
        let command = selection.command(update.table(), key.clone(), now, self.tombstones_max);
        let engine = self.engine.clone();
        let read = self.workers.disk().run(move || {
            let mut rows = PartitionRows::default();
            let outcome = engine.read_blocking(&command, &mut Cursor::new(&command), &mut rows)?;
            Ok::<_, helenus_storage::Error>((rows, outcome))
        });
        let overloaded =
            |error: helenus_platform::pool::PoolError| Error::overloaded(error.to_string());
        match read.await.map_err(overloaded)?? {
            (rows, ReadStatus::Done | ReadStatus::Stopped) => Ok(rows),
            (_, ReadStatus::TombstoneLimit) => Err(Error::server(format!(
                "counter read scanned more than {} tombstones",
                self.tombstones_max
            ))),
            (_, outcome) => {
                Err(Error::server(format!("counter read ended unexpectedly: {outcome:?}")))
            }
        }
    }
}

/// Clustering position of a row, or `None` for the static row.
type RowPosition = Option<Vec<u8>>;

/// The leader's counter shards in one table.
struct LocalShards {
    id: CounterId,
    previous: PartitionRows,
    /// Shards already incremented by this update.
    updated: BTreeMap<(RowPosition, ColumnId), Shard>,
}

impl LocalShards {
    /// Copies `update` into `out`, replacing unassigned shards with the leader's incremented
    /// shards.
    fn apply(&mut self, update: &TableUpdateRef<'_>, out: &mut MutationBuilder) -> Result<()> {
        let table = out.table(update.table());
        table.partition_deletion(update.partition_deletion());
        if let Some(row) = update.static_row() {
            table.static_row(&self.row(None, RowRef::parse(row)?)?)?;
        }
        for row in update.rows() {
            let (position, row) = row?;
            table.row(position, &self.row(Some(position), row)?);
        }
        for range in update.range_tombstones() {
            let (start, end, deletion) = range?;
            table.range_tombstone(
                &PositionRange { start: Slice::copy(start), end: Slice::copy(end) },
                deletion,
            );
        }
        Ok(())
    }

    fn row(&mut self, position: Option<&[u8]>, row: RowRef<'_>) -> Result<Vec<u8>> {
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
            match entry? {
                Entry::ColumnDeletion(column, deletion) => {
                    builder.column_deletion(column, deletion);
                }
                Entry::Cell(cell) if cell.kind == CellKind::Counter => {
                    let Some(delta) = counter::find(cell.value, unassigned_counter_id())? else {
                        return Err(Error::invalid("counter update contains no delta"));
                    };
                    let shard = self.increment(position, cell.column, &delta)?;
                    value.clear();
                    shard.encode(&mut value);
                    builder.cell(Cell::counter(cell.column, shard.clock, &value));
                }
                Entry::Cell(cell) => {
                    builder.cell(cell);
                }
            }
        }
        Ok(builder.finish()?)
    }

    fn increment(
        &mut self,
        position: Option<&[u8]>,
        column: ColumnId,
        delta: &Shard,
    ) -> Result<Shard> {
        let cell_key = (position.map(<[u8]>::to_vec), column);
        let previous = match self.updated.get(&cell_key) {
            Some(shard) => Some(*shard),
            None => self.previous.shard(position, column, self.id)?,
        };
        let shard = Shard::incremented(previous, self.id, delta.count, delta.clock);
        self.updated.insert(cell_key, shard);
        Ok(shard)
    }
}
