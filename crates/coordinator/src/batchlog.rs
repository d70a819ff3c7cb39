//! The batchlog, which makes a logged batch atomic across nodes.
//!
//! Before sending a logged batch's mutations, the coordinator stores them on two other nodes (or
//! locally, if it is alone in its data center). The copies are removed once enough replicas have
//! acknowledged. If the coordinator dies or gives up in between, the batchlog replicas replay the
//! mutations later. As in Cassandra, batches are not isolated: reads may observe part of one.
//!
//! A decommissioning node transfers its stored batches to peers before it leaves.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_replica::batchlog::{Batch, decode, encode, remove, store, stored_batches};
use helenus_storage::model::{LogPosition, MutationRef};
use helenus_storage::{Engine, WriteOutcome};

use super::hints::{GcGraceLookup, SchemaGcGrace};
use super::locks::PartitionGuard;
use super::placement::ReplicaNode;
use super::requests::{Coordinator, Peers};
use super::write::{WriteOptions, WriteStart, to_indeterminate};
use helenus_cluster::members::MemberState;
use helenus_cluster::state::ClusterState;
use helenus_common::context::RequestContext;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, Request, RequestError, Verb};

/// A batch is replayed once it is older than this many write timeouts.
const REPLAY_AGE_IN_TIMEOUTS: u32 = 2;
/// Returns live peers in order of preference as batchlog replicas: local data center first, then
/// not leaving, then in another rack.
fn ranked_peers(
    coordinator: &Coordinator,
    peers: &Peers,
    state: &ClusterState,
) -> Vec<ReplicaNode> {
    let nodes = super::placement::nodes(state, &coordinator.metadata.host_id());
    let local = state.members.get(&coordinator.metadata.host_id());
    let rack = local.map(|local| local.rack.clone()).unwrap_or_default();
    let live_peers = nodes.iter().filter(|n| !n.is_self && peers.liveness.is_up(&n.host_id));
    let ranked = live_peers.filter_map(|node| {
        let member = state.members.get(&node.host_id)?;
        let is_leaving = matches!(member.state, MemberState::Leaving | MemberState::LeftRing);
        Some((
            (!node.is_local_dc, is_leaving, member.rack == rack, coordinator.random.next_u64()),
            node,
        ))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, node)| node.clone()).collect()
}

/// Transfers batches created before `before_micros` to peers for replay and returns their count.
///
/// Used during decommission. Blocks on disk I/O.
///
/// # Errors
///
/// Fails on engine errors or if no peer accepts a batch. That batch and all later ones stay on this
/// node.
pub async fn transfer_batches(coordinator: &Coordinator, before_micros: i64) -> Result<usize> {
    let mut count = 0;
    loop {
        let batches =
            stored_batches(&coordinator.engine, coordinator.clock.wall_micros(), before_micros)?;
        if batches.is_empty() {
            return Ok(count);
        }
        for (id, value) in batches {
            if let Err(error) = decode(&value) {
                tracing::error!(%error, "dropping malformed batchlog entry during transfer");
                remove(&coordinator.engine, &id, coordinator.clock.wall_micros())?;
                continue;
            }
            transfer_batch(coordinator, &id, &value).await?;
            remove(&coordinator.engine, &id, coordinator.clock.wall_micros())?;
            count += 1;
        }
    }
}

/// Stores a batch on the first peer that accepts it.
async fn transfer_batch(coordinator: &Coordinator, id: &[u8], value: &[u8]) -> Result<()> {
    let no_network = || Error::server("internode messaging is not available");
    let peers = coordinator.peers().ok_or_else(no_network)?;
    let payload = Bytes::from([id, value].concat());
    let mut last_error = "no other node is up".to_owned();
    for node in ranked_peers(coordinator, peers, &coordinator.metadata.state()) {
        let deadline = peers.internode.deadline(coordinator.timeouts.write);
        let (verb, payload) = (Verb::BatchStore, payload.clone());
        let request = Request { verb, payload, deadline, trace: None };
        match peers.internode.request(&node.target, request).await {
            Ok(_) => return Ok(()),
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(Error::server(format!("cannot transfer a batchlog entry to a peer: {last_error}")))
}

/// Stores a batch coordinated by this node in the local batchlog.
async fn store_locally(coordinator: &Coordinator, payload: Bytes) -> Result<()> {
    let write = || match store(&coordinator.engine, &payload)? {
        WriteOutcome::Done { position } => Ok(position),
        WriteOutcome::Full => Err(Error::overloaded("memtable space is exhausted")),
    };
    let position =
        coordinator.await_memtable_space(&[&payload], WriteType::BatchLog, write).await?;
    wait_until_logged(&coordinator.engine, position).await
}

/// Stores a batch on two peers in the local data center, or on one if no second is available, and
/// returns those nodes.
///
/// As in Cassandra, the batch is stored locally if this node is alone in its data center, or if no
/// peer is up and the consistency level is ANY.
async fn store_on_replicas(
    coordinator: &Coordinator,
    context: &RequestContext,
    peers: &Peers,
    state: &ClusterState,
    payload: Bytes,
    consistency_level: Consistency,
) -> Result<Vec<ReplicaNode>> {
    let candidates =
        ranked_peers(coordinator, peers, state).into_iter().filter(|node| node.is_local_dc);
    let mut candidates = candidates.collect::<Vec<_>>().into_iter();
    let timeout = coordinator.timeouts.write;
    let request = coordinator.peer_request(context, Verb::BatchStore, payload.clone(), timeout);
    let send_store = |node: &ReplicaNode| {
        let address = node.target.address.ip();
        context.trace_event(|| format!("Sending BATCH_STORE message to {address}"));
        peers.internode.request(&node.target, request.clone())
    };
    let requests: Vec<_> =
        candidates.by_ref().take(2).map(|node| (send_store(&node), node)).collect();
    if requests.is_empty() {
        let nodes = super::placement::nodes(state, &coordinator.metadata.host_id());
        let is_alone = !nodes.iter().any(|node| node.is_local_dc && !node.is_self);
        if is_alone || consistency_level == Consistency::Any {
            store_locally(coordinator, payload).await?;
            return Ok(nodes.iter().filter(|node| node.is_self).cloned().collect());
        }
        let consistency = Consistency::One;
        let kind = ErrorKind::Unavailable { consistency, required: 1, alive: 0 };
        return Err(Error::new(kind, "Cannot achieve consistency level ONE"));
    }
    let mut block_for = requests.len();
    let mut stored = Vec::with_capacity(block_for);
    let mut rejected = 0;
    for (response, node) in requests {
        match response.await {
            Ok(_) => stored.push(node),
            Err(RequestError::Failed(failure)) if failure.code >= Failure::FIRST_VERB_CODE => {
                rejected += 1
            }
            Err(_) => {}
        }
    }
    // Treat a peer that rejects the batch (full disk, for example) as down and try the next one.
    while rejected > 0 {
        match candidates.next() {
            Some(node) if send_store(&node).await.is_ok() => {
                stored.push(node);
                rejected -= 1;
            }
            Some(_) => {}
            None => {
                block_for = (block_for - rejected).max(1);
                break;
            }
        }
    }
    if stored.len() >= block_for {
        return Ok(stored);
    }
    // Any node that stored the batch will replay it, so it may still be applied.
    let to_i32 = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let consistency = if block_for == 1 { Consistency::One } else { Consistency::Two };
    let (received, block_for) = (to_i32(stored.len()), to_i32(block_for));
    let progress = ResponseCounts { consistency, received, block_for };
    let kind = ErrorKind::WriteTimeout {
        counts: progress,
        write_type: WriteType::BatchLog,
        contentions: None,
    };
    let message = format!("Operation timed out - received only {received} responses.");
    Err(Error::new(kind, message))
}

/// Writes a multi-partition logged batch. Holds `locks` until the local mutations are applied.
pub(super) async fn write(
    coordinator: Arc<Coordinator>,
    context: RequestContext,
    records: Vec<Bytes>,
    write_epoch: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
) -> Result<Option<LogPosition>> {
    let no_network = || Error::server("internode messaging is not available");
    let peers = coordinator.peers().cloned().ok_or_else(no_network)?;
    let state = coordinator.metadata.state();
    let records: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
    // Check availability first: a batch rejected as unavailable must never be replayed.
    let progress = coordinator.check_replicas(&state, &records, options.consistency)?;
    let id = coordinator.random.uuid_v4();
    let mut payload = id.to_vec();
    payload.extend(encode(coordinator.clock.wall_micros(), write_epoch, &records));
    let payload = Bytes::from(payload);
    let batchlog_replicas =
        store_on_replicas(&coordinator, &context, &peers, &state, payload, options.consistency)
            .await?;
    let write = || coordinator.write_to_replicas(&context, &records, write_epoch, options);
    let written = coordinator.await_memtable_space(&records, options.kind, write).await;
    drop(locks);
    // The batchlog replicas replay the batch regardless of any failure from here on.
    let position = match written.map_err(|error| to_indeterminate(error, options.kind, progress))? {
        WriteStart::Local(position) => Some(position),
        WriteStart::Pending(write) => write.outcome().await?,
    };
    if let Some(position) = position {
        // Wait for the commit log before removing the entry: losing the local part to a power
        // failure would leave the batch partially applied.
        wait_until_logged(&coordinator.engine, position).await?;
    }
    let id = Bytes::copy_from_slice(&id);
    // A lost removal only causes an idempotent replay.
    for node in &batchlog_replicas {
        match node.is_self {
            true => drop(remove(&coordinator.engine, &id, coordinator.clock.wall_micros())),
            false => drop(peers.internode.send(&node.target, Verb::BatchRemove, id.clone())),
        }
    }
    Ok(position)
}

/// Waits until the commit log's acknowledged position reaches `position`.
pub(super) async fn wait_until_logged(engine: &Engine, position: LogPosition) -> Result<()> {
    engine.submit_deferred_writes(position);
    let signal = engine.watermark_signal();
    loop {
        let epoch = signal.epoch();
        if engine.acknowledged_position() >= position {
            return Ok(());
        }
        if let Some(error) = engine.failure() {
            return Err(Error::server(format!("the commit log has failed: {error}")));
        }
        signal.wait_past(epoch).await;
    }
}

/// Result of one replay pass, which handles at most `REPLAY_BATCHES_MAX` batches.
#[derive(Debug)]
pub struct Replay {
    /// Batches that were due for replay.
    pub found: usize,
    /// Batches replayed and removed.
    pub replayed: usize,
    /// An error that prevented a replay. Batches that only wait for a newer schema do not set this.
    pub failure: Option<Error>,
}

/// Replays abandoned batches. Call periodically from a thread that may block on disk I/O.
///
/// # Errors
///
/// Fails if the batchlog table cannot be read.
pub async fn replay_batches(coordinator: &Arc<Coordinator>) -> Result<Replay> {
    let now = coordinator.clock.wall_micros();
    let age = coordinator.timeouts.write * REPLAY_AGE_IN_TIMEOUTS;
    let age = i64::try_from(age.as_micros()).unwrap_or(i64::MAX);
    let batches = stored_batches(
        &coordinator.engine,
        coordinator.clock.wall_micros(),
        now.saturating_sub(age),
    )?;
    let mut replay = Replay { found: batches.len(), replayed: 0, failure: None };
    for (id, value) in batches {
        let batch = match decode(&value) {
            Ok(batch) => batch,
            Err(error) => {
                tracing::error!(%error, "dropping malformed batchlog entry during replay");
                replay.failure = remove(&coordinator.engine, &id, now).err().or(replay.failure);
                continue;
            }
        };
        let state = coordinator.metadata.state();
        if state.epoch < batch.write_epoch {
            // The batch may reference tables that this node does not know yet.
            continue;
        }
        // Read the clock again: replaying earlier batches may have been slow.
        let Some(remaining) = replayable_mutations(&state, &batch, coordinator.clock.wall_micros())
        else {
            let created_at = batch.created_micros;
            tracing::warn!(created_at, "dropping logged batch older than gc_grace_seconds");
            replay.failure = remove(&coordinator.engine, &id, now).err().or(replay.failure);
            continue;
        };
        let records: Vec<&[u8]> = remaining.iter().map(Vec::as_slice).collect();
        // A batch that cannot be delivered now must not block the others.
        if let Err(error) =
            replay_mutations(coordinator, &records, state.epoch, batch.created_micros).await
        {
            replay.failure = Some(error);
            continue;
        }
        // On a full disk the removal fails and the batch is replayed again, which is idempotent.
        match remove(&coordinator.engine, &id, now) {
            Ok(_) => replay.replayed += 1,
            Err(error) => replay.failure = Some(error),
        }
    }
    Ok(replay)
}

/// Returns the batch's mutations without updates to tables that were since dropped or truncated.
///
/// Returns `None` if the batch has reached the smallest `gc_grace_seconds` of its tables, because
/// tombstones that shadow it may have been purged.
fn replayable_mutations(
    state: &ClusterState,
    batch: &Batch<'_>,
    now_micros: i64,
) -> Option<Vec<Vec<u8>>> {
    let graces = SchemaGcGrace(state.schema.clone());
    let graces = batch.records.iter().filter_map(|record| graces.smallest_grace_seconds(record));
    let age_seconds = now_micros.saturating_sub(batch.created_micros) / 1_000_000;
    if graces.min().is_some_and(|grace| age_seconds >= grace) {
        return None;
    }
    let is_excluded = |table| {
        let is_dropped = state.schema.table_by_id(table).is_none();
        is_dropped || state.truncated_at(table) > batch.write_epoch
    };
    let remaining = |record: &&[u8]| MutationRef::parse(record).ok()?.without(is_excluded).ok()?;
    Some(batch.records.iter().filter_map(remaining).collect())
}

/// Writes mutations at ANY, so each reaches a replica or is hinted.
async fn replay_mutations(
    coordinator: &Arc<Coordinator>,
    records: &[&[u8]],
    write_epoch: u64,
    created_micros: i64,
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let (consistency, kind) = (Consistency::Any, WriteType::UnloggedBatch);
    let options =
        WriteOptions { consistency, kind, created_micros: Some(created_micros), deferred: false };
    let context = RequestContext::new(created_micros);
    match coordinator.write(&context, records, write_epoch, options)? {
        WriteStart::Local(_) => Ok(()),
        WriteStart::Pending(write) => write.outcome().await.map(drop),
    }
}
