//! The leader of an update of counters: it adds the differences to its own shards, one update of a
//! partition at a time, and the shards are what is written to all replicas.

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
use helenus_storage::{Cursor, Engine, Read};

use super::message::{Count, encode_error, of_nobody};
use super::own::OwnCounterId;
use crate::failure;
use crate::locks::PartitionLocks;
use crate::partition_rows::{PartitionRows, WantedRows};
use crate::replica::{catch_up, old_ring};
use crate::requests::Coordinator;
use crate::workers::Workers;
use crate::write::{WriteOptions, Written};
use helenus_cluster::metadata::Metadata;
use helenus_common::error::{Error, Result};
use helenus_internode::{Answer, Failure, Incoming, Received};

/// What a leader needs of its node.
pub struct CounterLeader {
    /// Where its shards are.
    pub engine: Engine,
    /// Who has which partitions.
    pub metadata: Arc<Metadata>,
    /// The same as those of its own clients' updates.
    pub locks: Arc<PartitionLocks>,
    /// Where shards are read.
    pub workers: Arc<Workers>,
    /// Deadlines are on its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Its shards.
    pub counter_id: Arc<OwnCounterId>,
    /// Tombstones that reading them may step over.
    pub tombstones_max: u64,
    /// Writes them to the replicas. The coordinator knows of this leader, so this is weak.
    pub coordinator: Weak<Coordinator>,
}

impl std::fmt::Debug for CounterLeader {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("CounterLeader")
    }
}

/// Why an update was not led.
enum Refused {
    /// Nothing was counted; the sender may have to choose another leader.
    Failure(Failure),
    /// What the client is told.
    Client(Error),
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Refused {
        Refused::Failure(failure)
    }
}

impl From<Error> for Refused {
    fn from(error: Error) -> Refused {
        Refused::Client(error)
    }
}

impl CounterLeader {
    /// Handles one message of `Verb::Count`.
    pub fn receive(self: &Arc<Self>, message: &Incoming) -> Received {
        Received::Pending(Box::pin(self.clone().answer(message.clone())))
    }

    async fn answer(self: Arc<Self>, message: Incoming) -> Answer {
        let result = match self.lead_message(&message).await {
            Ok(position) => {
                let hold_until = position.map(|position| position.0);
                return Answer { result: Ok(Bytes::new()), hold_until };
            }
            Err(Refused::Failure(failure)) => Err(failure),
            Err(Refused::Client(error)) => Ok(encode_error(error)),
        };
        Answer { result, hold_until: None }
    }

    async fn lead_message(
        &self,
        message: &Incoming,
    ) -> std::result::Result<Option<LogPosition>, Refused> {
        let malformed = |error: &dyn std::fmt::Display| {
            Failure::new(failure::MALFORMED, format!("an update of counters: {error}"))
        };
        let count = Count::decode(&message.payload).map_err(|error| malformed(&error))?;
        let mutation = MutationRef::parse(count.mutation);
        let mutation = mutation.map_err(|error| malformed(&error))?;
        mutation.validate().map_err(|error| malformed(&error))?;
        let left = message.deadline.saturating_sub(self.clock.monotonic());
        catch_up(&self.metadata, count.placed_at, left).await?;
        let ring_version = self.metadata.ring_version();
        let coordinator = self.coordinator()?;
        if !coordinator.leads(mutation.keyspace(), mutation.key().token)? {
            // Chosen by a ring that is not this node's any more, or its disk is full: somebody else leads.
            return Err(old_ring(count.placed_at, ring_version).into());
        }
        Ok(self.lead(&count).await?)
    }

    fn coordinator(&self) -> Result<Arc<Coordinator>> {
        self.coordinator.upgrade().ok_or_else(|| Error::server("the node is closed"))
    }

    /// Counts, and writes the shards to the replicas.
    pub(super) async fn lead(&self, count: &Count<'_>) -> Result<Option<LogPosition>> {
        let coordinator = self.coordinator()?;
        let decided_at = self.metadata.version();
        let mutation = MutationRef::parse(count.mutation)?;
        let key =
            PartitionKey { token: mutation.key().token, key: Slice::copy(mutation.key().key) };
        let updates = mutation.tables().collect::<std::result::Result<Vec<_>, _>>()?;
        let partitions = updates.iter().map(|update| (update.table().0, &*key.key));
        let guard = self.locks.lock(partitions).await;
        let mut led = MutationBuilder::new(mutation.keyspace(), key.as_ref());
        for update in updates {
            let before = self.read(&key, &update).await?;
            let mut shards = Shards { id: self.counter_id.get(), before, raised: BTreeMap::new() };
            shards.lead(&update, &mut led)?;
        }
        let led = led.finish()?;
        let options = WriteOptions {
            consistency: count.consistency,
            kind: WriteType::Counter,
            made_micros: None,
            deferred: false,
        };
        match coordinator.write(&[&led], decided_at, options, Some(guard))? {
            Written::Here(position) => Ok(Some(position)),
            Written::Asked(write) => write.outcome().await,
        }
    }

    /// The rows that an update is about, as they are here.
    async fn read(&self, key: &PartitionKey, update: &TableUpdateRef<'_>) -> Result<PartitionRows> {
        let mut wanted = WantedRows::default();
        for row in update.rows() {
            wanted.row(row?.0);
        }
        let now = self.clock.wall_micros().div_euclid(1_000_000);
        let command = wanted.command(update.table(), key.clone(), now, self.tombstones_max);
        let engine = self.engine.clone();
        let read = self.workers.disk().run(move || {
            let mut rows = PartitionRows::default();
            let ended = engine.read_blocking(&command, &mut Cursor::new(&command), &mut rows)?;
            Ok::<_, helenus_storage::Error>((rows, ended))
        });
        let full = |error: helenus_platform::pool::PoolError| Error::overloaded(error.to_string());
        match read.await.map_err(full)?? {
            (rows, Read::Done | Read::Stopped) => Ok(rows),
            (_, Read::TombstoneLimit) => Err(Error::server(format!(
                "reading a counter stepped over more than {} tombstones",
                self.tombstones_max
            ))),
            (_, ended) => Err(Error::server(format!("reading a counter ended as {ended:?}"))),
        }
    }
}

/// A row of a table: none for the static one.
type At = Option<Vec<u8>>;

/// The leader's shards of one table's counters.
struct Shards {
    id: CounterId,
    before: PartitionRows,
    /// As this update has raised them already.
    raised: BTreeMap<(At, ColumnId), Shard>,
}

impl Shards {
    /// Adds what `update` says to a mutation, with shards of the leader for those of nobody.
    fn lead(&mut self, update: &TableUpdateRef<'_>, out: &mut MutationBuilder) -> Result<()> {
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
        let mut led = RowBuilder::new();
        if let Some(liveness) = row.liveness() {
            led.liveness(liveness);
        }
        led.deletion(row.deletion());
        if let Some(spelling) = row.spelling() {
            led.spelling(spelling);
        }
        let mut value = Vec::new();
        for entry in row.entries() {
            match entry? {
                Entry::ColumnDeletion(column, deletion) => {
                    led.column_deletion(column, deletion);
                }
                Entry::Cell(cell) if cell.kind == CellKind::Counter => {
                    let Some(added) = counter::find(cell.value, of_nobody())? else {
                        return Err(Error::invalid("an update of counters that adds nothing"));
                    };
                    let shard = self.raise(position, cell.column, &added)?;
                    value.clear();
                    shard.encode(&mut value);
                    led.cell(Cell::counter(cell.column, shard.clock, &value));
                }
                Entry::Cell(cell) => {
                    led.cell(cell);
                }
            }
        }
        Ok(led.finish()?)
    }

    fn raise(&mut self, position: Option<&[u8]>, column: ColumnId, added: &Shard) -> Result<Shard> {
        let place = (position.map(<[u8]>::to_vec), column);
        let before = match self.raised.get(&place) {
            Some(shard) => Some(*shard),
            None => self.before.shard(position, column, self.id)?,
        };
        let shard = Shard::after(before, self.id, added.count, added.clock);
        self.raised.insert(place, shard);
        Ok(shard)
    }
}
