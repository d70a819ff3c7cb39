//! Hints whose target is no replica of them any more, because the ring has changed or it has left: they
//! become hints for those that are now, as old as before. What this node is to have itself it writes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_storage::model::{LogPosition, MutationRef};

use super::service::{Batch, Hints, delivery};
use super::store::{Hint, HostId};
use crate::placement::ReplicaNode;
use crate::requests::Coordinator;
use crate::{batch_log, failure, replica};
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, RequestError, Responses};

/// How long after a failure, or without room, it is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Those that are to have what a hint says, if its target is none of them; nobody, if its keyspace is gone.
pub(super) fn replicas_of_now(
    coordinator: &Coordinator,
    state: &Arc<ClusterState>,
    target: HostId,
    hint: &Hint,
) -> Option<Vec<ReplicaNode>> {
    if hint.decided_at > state.version {
        // Its target may have the partition since then.
        return None;
    }
    let Ok(mutation) = MutationRef::parse(&hint.mutation) else {
        return state.members.has_left(&target.0).then(Vec::new);
    };
    let Ok(placement) = coordinator.placement(state, mutation.keyspace()) else {
        return Some(Vec::new());
    };
    let replicas = placement.replicas(mutation.key().token.0);
    let written = replicas.natural.iter().chain(&replicas.pending);
    let written: Vec<ReplicaNode> =
        written.filter_map(|number| placement.node(*number)).cloned().collect();
    written.iter().all(|node| node.host_id != target.0).then_some(written)
}

/// A hint, and the replicas that are to have it.
pub(super) type Moved = (Hint, Vec<ReplicaNode>);

/// Who has what: changes whenever other replicas may be those of now.
pub(super) type Ownership = (u64, u64, bool);

pub(super) fn ownership(state: &ClusterState) -> Ownership {
    (state.ring_version, state.owners_version, state.handover.is_some())
}

/// Gives all of them to their replicas, which are those of `state`; then they are done for the target of
/// `batch`.
pub(super) async fn pass_on(
    hints: Arc<Hints>,
    coordinator: Arc<Coordinator>,
    moved: Vec<Moved>,
    batch: Arc<Batch>,
    state: Arc<ClusterState>,
) {
    let done = keep_all(&hints, &coordinator, &moved, batch.target, &state).await;
    match &done {
        Ok(()) => hints.have_moved(&batch, ownership(&state)),
        Err(error) => {
            tracing::warn!(%error, "hints whose partitions have moved have to wait");
        }
    }
    for _ in moved {
        batch.respond(0, if done.is_ok() { Ok(Bytes::new()) } else { Err(RequestError::Timeout) });
    }
}

/// Done when all of it survives a power cut. Once anything is kept it does not fail any more unless the node
/// stops: another try would keep the same again.
async fn keep_all(
    hints: &Hints,
    coordinator: &Coordinator,
    moved: &[Moved],
    target: HostId,
    state: &ClusterState,
) -> Result<()> {
    let mut newest = None;
    for (hint, _) in moved.iter().filter(|(_, replicas)| replicas.iter().any(|node| node.is_self)) {
        newest = newest.max(write_here(coordinator, state, hint)?);
    }
    if let Some(position) = newest {
        batch_log::logged(&coordinator.engine, position).await?;
    }
    for (hint, replicas) in moved {
        for node in replicas.iter().filter(|node| !node.is_self) {
            let mut is_kept = hints.keep(node.host_id, &hint.as_new());
            while !is_kept {
                // There may be room for it once others are written.
                flushed(hints).await?;
                is_kept = hints.keep(node.host_id, &hint.as_new());
                if is_kept || !state.members.has_left(&target.0) {
                    // As any hint that there is no room for: what else its target is to have waits behind it.
                    break;
                }
                hints.world.runtime.sleep(RETRY).await;
                if hints.is_stopping() {
                    return Err(Error::server("this node is stopping"));
                }
            }
        }
    }
    flushed(hints).await
}

/// Waits until what was kept is written, however often that fails.
async fn flushed(hints: &Hints) -> Result<()> {
    while let Err(error) = hints.flushed().await {
        if hints.is_stopping() {
            return Err(error);
        }
        hints.world.runtime.sleep(RETRY).await;
    }
    Ok(())
}

/// As if the hint had come from another node. By the ring that its replicas were found by: who copies a range
/// from here must not have passed its place.
fn write_here(
    coordinator: &Coordinator,
    state: &ClusterState,
    hint: &Hint,
) -> Result<Option<LogPosition>> {
    match replica::apply(&coordinator.engine, &coordinator.metadata, &delivery(state, hint)) {
        Ok(position) => Ok(Some(position)),
        Err(Failure { code: failure::UNKNOWN_TABLE | failure::MALFORMED, .. }) => Ok(None),
        Err(failure) => Err(Error::server(failure.text)),
    }
}
