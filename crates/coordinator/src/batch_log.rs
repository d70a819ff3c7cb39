//! The batch log: what makes a logged batch happen as a whole although it is on several nodes.
//!
//! Before a coordinator sends the mutations of a logged batch, two other nodes keep all of them (or it
//! does itself, if it is alone in its data centre);
//! when enough replicas have acknowledged, they forget them again. If the coordinator dies in
//! between, or gives up, those two send the mutations themselves some time later. As in Cassandra,
//! the batch is not isolated: some of it may be seen before the rest.
//!
//! A node keeps batches in a table of its own engine that no schema names, one partition a batch:
//!
//! ```text
//! key    16 bytes id of the batch
//! value  of the static row: u8 version (2) | i64 LE microseconds when it was made | u64 LE metadata version at that
//!        moment | varint count | that many times varint length, mutation (storage)
//! ```
//!
//! A node that leaves the cluster hands the batches that it keeps to others first.
//!
//! Messages: `BatchStore` is the id and the value, `BatchRemove` the id.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, Progress, WriteType};
use helenus_platform::codec::{Put, Reader};
use helenus_platform::murmur3;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Entry, KeyspaceId, Liveness, LogPosition, MutationBuilder,
    MutationRef, PartitionBound, PartitionKey, PartitionKeyRef, RowBuilder, RowRef, TableId, Token,
};
use helenus_storage::{
    Cursor, Engine, Flow, Partitions, Read, ReadCommand, Sink, TableOptions, Write,
};

use super::hints::{Graces, SmallestGrace};
use super::locks::PartitionGuard;
use super::moving::has_received;
use super::placement::ReplicaNode;
use super::requests::{Coordinator, Peers};
use super::write::{WriteOptions, Written, uncertain};
use helenus_cluster::members::MemberState;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, Request, RequestError, Verb};

/// The table of batches: an id that no schema gives out.
pub const TABLE: TableId = TableId(u32::MAX - 1);
/// The keyspace that it is in.
pub const KEYSPACE: KeyspaceId = KeyspaceId(u32::MAX - 1);
const COLUMN: ColumnId = ColumnId(1);
const VERSION: u8 = 2;
const ID_BYTES: usize = 16;
/// A batch is left behind when it is older than so many timeouts of a write.
const AGE_IN_TIMEOUTS: u32 = 2;
/// Batches that are replayed in one look.
const REPLAYED_MAX: usize = 128;

/// The table as the engine is to open it.
pub fn engine_table() -> (TableId, KeyspaceId, TableOptions) {
    // What is forgotten here is nowhere else.
    (TABLE, KEYSPACE, TableOptions { gc_grace_seconds: 0, ..TableOptions::default() })
}

fn key_of(id: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(murmur3::token(id)), key: id }
}

/// A batch as it is kept.
#[derive(Debug, PartialEq)]
struct Batch<'a> {
    /// When it was made.
    made_micros: i64,
    /// The metadata version at that moment.
    decided_at: u64,
    /// Its mutations.
    records: Vec<&'a [u8]>,
}

fn encode(made_micros: i64, decided_at: u64, records: &[&[u8]]) -> Vec<u8> {
    let mut value = vec![VERSION];
    value.put_i64_le(made_micros);
    value.put_u64_le(decided_at);
    value.put_varint(records.len() as u64);
    records.iter().for_each(|record| value.put_bytes_varint(record));
    value
}

fn decode(value: &[u8]) -> Result<Batch<'_>> {
    let read = || {
        let mut reader = Reader::new(value);
        let unknown = reader.error("batch of version 2");
        if reader.u8()? != VERSION {
            return Err(unknown);
        }
        let (made_micros, decided_at) = (reader.i64_le()?, reader.u64_le()?);
        let count = reader.varint()?;
        let mut records = Vec::new();
        for _ in 0..count {
            records.push(reader.bytes_varint(value.len())?);
        }
        Ok(Batch { made_micros, decided_at, records })
    };
    read().map_err(|error| Error::server(format!("a batch of the batch log: {error}")))
}

/// Keeps a batch of another coordinator; the payload is that of `BatchStore`.
///
/// # Errors
/// The payload makes no sense, or the engine refuses.
pub fn store(engine: &Engine, payload: &[u8]) -> Result<Write> {
    let split = payload.split_at_checked(ID_BYTES);
    let (id, value) = split.ok_or_else(|| Error::server("a batch without an id"))?;
    let Batch { made_micros, records, .. } = decode(value)?;
    for record in records {
        MutationRef::parse(record)?.validate()?;
    }
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(made_micros)).cell(Cell::live(COLUMN, made_micros, value));
    let mut mutation = MutationBuilder::new(KEYSPACE, key_of(id));
    mutation.table(TABLE).static_row(&row.finish()?)?;
    Ok(engine.write_deferred(&[&mutation.finish()?])?)
}

/// Forgets a batch.
///
/// # Errors
/// The engine refuses.
pub fn remove(engine: &Engine, id: &[u8], now_micros: i64) -> Result<()> {
    if id.len() != ID_BYTES {
        return Err(Error::server("a batch without an id"));
    }
    let mut mutation = MutationBuilder::new(KEYSPACE, key_of(id));
    // Whatever the clocks say, it was stored before.
    let deletion = Deletion::new(i64::MAX - 1, now_micros.div_euclid(1_000_000).max(0));
    mutation.table(TABLE).partition_deletion(deletion);
    // If there is no memory for it now, the batch is replayed, which changes nothing.
    let _ = engine.write(&[&mutation.finish()?])?;
    Ok(())
}

/// Collects batches that were made before a moment, so that those under way do not stand before
/// those that were left behind.
struct Found {
    before_micros: i64,
    batches: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Sink for Found {
    fn partition(&mut self, key: &PartitionKey, row: Option<RowRef<'_>>) -> Flow {
        let entries = row.into_iter().flat_map(|row| row.entries());
        let cells = entries.filter_map(|entry| match entry {
            Ok(Entry::Cell(cell)) if cell.column == COLUMN => Some(cell.value.to_vec()),
            _ => None,
        });
        let is_old = |value: &Vec<u8>| {
            // What cannot be read is told of when it is to be replayed.
            decode(value).map_or(true, |batch| batch.made_micros < self.before_micros)
        };
        if let Some(value) = cells.last().filter(is_old) {
            self.batches.push((key.key.to_vec(), value));
        }
        if self.batches.len() >= REPLAYED_MAX { Flow::Stop } else { Flow::Continue }
    }

    fn row(&mut self, _: &[u8], _: RowRef<'_>) -> Flow {
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Other nodes that are up, those first that are to be preferred as keepers: of this data centre,
/// not about to leave, in other racks.
fn others(coordinator: &Coordinator, peers: &Peers, state: &ClusterState) -> Vec<ReplicaNode> {
    let nodes = super::placement::nodes(state, &coordinator.metadata.host_id());
    let own = state.members.get(&coordinator.metadata.host_id());
    let rack = own.map(|own| own.rack.clone()).unwrap_or_default();
    let others = nodes.iter().filter(|n| !n.is_self && peers.liveness.is_up(&n.host_id));
    let ranked = others.filter_map(|node| {
        let member = state.members.get(&node.host_id)?;
        let leaves = matches!(member.state, MemberState::Leaving | MemberState::Released);
        Some(((!node.is_near, leaves, member.rack == rack, coordinator.random.next_u64()), node))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, node)| node.clone()).collect()
}

/// Whether a member takes no batches any more, because it leaves and has handed over those it had.
pub(super) fn is_closed(state: &ClusterState, host: &[u8; 16]) -> bool {
    match state.members.get(host).map(|member| member.state) {
        Some(MemberState::Leaving) => has_received(state, host),
        Some(MemberState::Released | MemberState::Left) => true,
        _ => false,
    }
}

/// Gives the batches that this node keeps, and that were made before a moment, to others, who replay them,
/// and answers how many. For a node that leaves; on a thread that may wait for the disk.
///
/// # Errors
/// Those of the engine; nobody has taken a batch: it and those behind it are still here.
pub(super) async fn hand_over(coordinator: &Coordinator, before_micros: i64) -> Result<usize> {
    let mut count = 0;
    loop {
        let batches = kept_batches(coordinator, before_micros)?;
        if batches.is_empty() {
            return Ok(count);
        }
        for (id, value) in batches {
            if let Err(error) = decode(&value) {
                tracing::error!(%error, "a batch cannot be handed over and is given up");
                remove(&coordinator.engine, &id, coordinator.clock.wall_micros())?;
                continue;
            }
            give_away(coordinator, &id, &value).await?;
            remove(&coordinator.engine, &id, coordinator.clock.wall_micros())?;
            count += 1;
        }
    }
}

/// Has some other node keep a batch.
async fn give_away(coordinator: &Coordinator, id: &[u8], value: &[u8]) -> Result<()> {
    let no_network = || Error::server("this node has no network");
    let peers = coordinator.peers().ok_or_else(no_network)?;
    let payload = Bytes::from([id, value].concat());
    let mut failed = "no other node is up".to_owned();
    for node in others(coordinator, peers, &coordinator.metadata.state()) {
        let deadline = peers.internode.deadline(coordinator.timeouts.write);
        let (verb, payload) = (Verb::BatchStore, payload.clone());
        let request = Request { verb, payload, deadline, trace: None };
        match peers.internode.request(&node.target, request).await {
            Ok(_) => return Ok(()),
            Err(error) => failed = error.to_string(),
        }
    }
    Err(Error::server(format!(
        "a logged batch that this node keeps cannot be given away: {failed}"
    )))
}

/// Some of the batches here that were made before a moment.
fn kept_batches(coordinator: &Coordinator, before_micros: i64) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let now = coordinator.clock.wall_micros();
    let command = ReadCommand::new(TABLE, all, now.div_euclid(1_000_000));
    let mut found = Found { before_micros, batches: Vec::new() };
    match coordinator.engine.read_blocking(&command, &mut Cursor::new(&command), &mut found)? {
        Read::Done | Read::Stopped => Ok(found.batches),
        ended => Err(Error::server(format!("reading the batch log ended as {ended:?}"))),
    }
}

/// Keeps a batch of this node's own here.
async fn keep_here(coordinator: &Coordinator, payload: Bytes) -> Result<()> {
    let write = || match store(&coordinator.engine, &payload)? {
        Write::Done { position } => Ok(position),
        Write::Full => Err(Error::overloaded("memory for writes is exhausted")),
    };
    let kept = coordinator.when_there_is_memory(&[&payload], WriteType::BatchLog, write).await?;
    logged(&coordinator.engine, kept).await
}

/// Has two other nodes of this data centre keep a batch, or one if there is no second that can; who.
/// As in Cassandra, the only node of its data centre keeps it itself, and so does any if nobody else is
/// up and the level is ANY.
async fn keep(
    coordinator: &Coordinator,
    peers: &Peers,
    state: &ClusterState,
    payload: Bytes,
    level: Consistency,
) -> Result<Vec<ReplicaNode>> {
    let near = others(coordinator, peers, state).into_iter().filter(|node| node.is_near);
    let mut near = near.collect::<Vec<_>>().into_iter();
    let deadline = peers.internode.deadline(coordinator.timeouts.write);
    let ask = |node: &ReplicaNode| {
        let (verb, payload) = (Verb::BatchStore, payload.clone());
        peers.internode.request(&node.target, Request { verb, payload, deadline, trace: None })
    };
    let asked: Vec<_> = near.by_ref().take(2).map(|node| (ask(&node), node)).collect();
    if asked.is_empty() {
        let nodes = super::placement::nodes(state, &coordinator.metadata.host_id());
        let is_alone = !nodes.iter().any(|node| node.is_near && !node.is_self);
        if is_alone || level == Consistency::Any {
            keep_here(coordinator, payload).await?;
            return Ok(nodes.iter().filter(|node| node.is_self).cloned().collect());
        }
        let consistency = Consistency::One;
        let kind = ErrorKind::Unavailable { consistency, required: 1, alive: 0 };
        return Err(Error::new(kind, "Cannot achieve consistency level ONE"));
    }
    let mut block_for = asked.len();
    let mut kept = Vec::with_capacity(block_for);
    let mut refused = 0;
    for (answer, node) in asked {
        match answer.await {
            Ok(_) => kept.push(node),
            Err(RequestError::Failed(why)) if why.code >= Failure::OWN_CODES => refused += 1,
            Err(_) => {}
        }
    }
    // Who cannot keep it, because its disk is full for instance, is as good as down.
    while refused > 0 {
        match near.next() {
            Some(node) if ask(&node).await.is_ok() => {
                kept.push(node);
                refused -= 1;
            }
            Some(_) => {}
            None => {
                block_for = (block_for - refused).max(1);
                break;
            }
        }
    }
    if kept.len() >= block_for {
        return Ok(kept);
    }
    // Whoever has it replays it, so the batch may still come.
    let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let consistency = if block_for == 1 { Consistency::One } else { Consistency::Two };
    let (received, block_for) = (number(kept.len()), number(block_for));
    let progress = Progress { consistency, received, block_for };
    let kind =
        ErrorKind::WriteTimeout { progress, write_type: WriteType::BatchLog, contentions: None };
    let only = format!("Operation timed out - received only {received} responses.");
    Err(Error::new(kind, only))
}

/// Writes a logged batch of several partitions; holds `locks` until this node's part is written.
pub(super) async fn write(
    coordinator: Arc<Coordinator>,
    records: Vec<Bytes>,
    decided_at: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
) -> Result<Option<LogPosition>> {
    let no_network = || Error::server("this node has no network");
    let peers = coordinator.peers().cloned().ok_or_else(no_network)?;
    let state = coordinator.metadata.state();
    let records: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
    // What is refused must not come later.
    let progress = coordinator.check_replicas(&state, &records, options.consistency)?;
    let id = coordinator.random.uuid_v4();
    let mut payload = id.to_vec();
    payload.extend(encode(coordinator.clock.wall_micros(), decided_at, &records));
    let payload = Bytes::from(payload);
    let keepers = keep(&coordinator, &peers, &state, payload, options.consistency).await?;
    let write = || coordinator.write_to_replicas(&records, decided_at, options);
    let written = coordinator.when_there_is_memory(&records, options.kind, write).await;
    drop(locks);
    // Who keeps it sends it, whatever has failed here.
    let position = match written.map_err(|error| uncertain(error, options.kind, progress))? {
        Written::Here(position) => Some(position),
        Written::Asked(write) => write.outcome().await?,
    };
    if let Some(position) = position {
        // As the client does: a power cut that took this node's part would leave half a batch.
        logged(&coordinator.engine, position).await?;
    }
    let id = Bytes::copy_from_slice(&id);
    // A batch that is not forgotten is replayed, which changes nothing.
    for node in &keepers {
        match node.is_self {
            true => drop(remove(&coordinator.engine, &id, coordinator.clock.wall_micros())),
            false => drop(peers.internode.send(&node.target, Verb::BatchRemove, id.clone())),
        }
    }
    Ok(position)
}

/// Waits until answers to what was written up to `position` may leave.
pub(super) async fn logged(engine: &Engine, position: LogPosition) -> Result<()> {
    engine.write_out(position);
    let signal = engine.watermark_signal();
    loop {
        let epoch = signal.epoch();
        if engine.answer_position() >= position {
            return Ok(());
        }
        if let Some(error) = engine.failure() {
            return Err(Error::server(format!("the commit log has failed: {error}")));
        }
        signal.wait_past(epoch).await;
    }
}

/// What became of batches that were left behind, of which one look finds so many at most
/// (`REPLAYED_MAX`).
#[derive(Debug)]
pub struct Replay {
    /// So many there were.
    pub found: usize,
    /// So many were sent again, and are done.
    pub replayed: usize,
    /// Why one of them has to wait, if that is not only because this node must hear of a change of the
    /// schema first.
    pub failure: Option<Error>,
}

/// Replays batches that are old enough. To be called now and then, on a thread that may wait for the
/// disk.
///
/// # Errors
/// Those of the engine.
pub async fn replay_some(coordinator: &Arc<Coordinator>) -> Result<Replay> {
    let now = coordinator.clock.wall_micros();
    let age = coordinator.timeouts.write * AGE_IN_TIMEOUTS;
    let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
    let batches = kept_batches(coordinator, now.saturating_sub(age))?;
    let mut replay = Replay { found: batches.len(), replayed: 0, failure: None };
    for (id, value) in batches {
        let batch = match decode(&value) {
            Ok(batch) => batch,
            Err(error) => {
                tracing::error!(%error, "a batch cannot be replayed and is given up");
                replay.failure = remove(&coordinator.engine, &id, now).err().or(replay.failure);
                continue;
            }
        };
        let state = coordinator.metadata.state();
        if state.version < batch.decided_at {
            // It may be about tables that are not here yet.
            continue;
        }
        // Those before it may have taken long.
        let Some(left) = still_wanted(&state, &batch, coordinator.clock.wall_micros()) else {
            let made_at = batch.made_micros;
            tracing::warn!(
                made_at,
                "a logged batch is given up: it is older than gc_grace_seconds"
            );
            replay.failure = remove(&coordinator.engine, &id, now).err().or(replay.failure);
            continue;
        };
        let records: Vec<&[u8]> = left.iter().map(Vec::as_slice).collect();
        // One that cannot be given to anybody now must not stand in the way of the others.
        if let Err(error) =
            send_again(coordinator, &records, state.version, batch.made_micros).await
        {
            replay.failure = Some(error);
            continue;
        }
        // A full disk does not take the removal: the batch is sent again, which changes nothing.
        match remove(&coordinator.engine, &id, now) {
            Ok(_) => replay.replayed += 1,
            Err(error) => replay.failure = Some(error),
        }
    }
    Ok(replay)
}

/// What of a batch is to be sent again: what is of tables that were dropped meanwhile is nobody's any more,
/// and what was truncated since does not come back. All else of the same mutation does. None if the batch
/// is as old as the smallest `gc_grace_seconds` of its tables: that something of it was deleted since may
/// have been forgotten.
fn still_wanted(state: &ClusterState, batch: &Batch<'_>, now_micros: i64) -> Option<Vec<Vec<u8>>> {
    let graces = Graces(state.schema.clone());
    let graces = batch.records.iter().filter_map(|record| graces.smallest_grace_seconds(record));
    let age_seconds = now_micros.saturating_sub(batch.made_micros) / 1_000_000;
    if graces.min().is_some_and(|grace| age_seconds >= grace) {
        return None;
    }
    let is_left_out = |table| {
        let is_dropped = state.schema.table_by_id(table).is_none();
        is_dropped || state.truncated_at(table) > batch.decided_at
    };
    let left = |record: &&[u8]| MutationRef::parse(record).ok()?.without(is_left_out).ok()?;
    Some(batch.records.iter().filter_map(left).collect())
}

/// Brings mutations to a replica each, or to its hints.
async fn send_again(
    coordinator: &Arc<Coordinator>,
    records: &[&[u8]],
    decided_at: u64,
    made_micros: i64,
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let (consistency, kind) = (Consistency::Any, WriteType::UnloggedBatch);
    let options =
        WriteOptions { consistency, kind, made_micros: Some(made_micros), deferred: false };
    match coordinator.write(records, decided_at, options, None)? {
        Written::Here(_) => Ok(()),
        Written::Asked(write) => write.outcome().await.map(drop),
    }
}
