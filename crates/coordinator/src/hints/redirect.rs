//! Redirects hints whose target is no longer a replica, after a ring change or because it left.
//!
//! Each becomes a hint for the current replicas and keeps its creation time. If this node is one of
//! them, it applies the mutation directly.
//!
//! While a range moves, its future replicas get a copy of each hint for a current one. They may
//! already have streamed the range from the target, which will then delete it.

use std::sync::Arc;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_storage::model::{LogPosition, MutationRef};

use super::service::{Hints, InFlightBatch, without_dropped_tables};
use super::store::Hint;
use crate::error::CoordinatorError;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::placement::ReplicaNode;
use helenus_cluster::state::ClusterState;
use helenus_internode::{RequestError, ResponseCallback};
use helenus_replica::{LocalReplica, ReplicaError, ReplicaWrite, WriteOrigin, failure};

/// The nodes that need a hint.
pub(super) struct Route {
    /// Whether the node that it was stored for is one of them.
    pub(super) includes_target: bool,
    pub(super) others: Vec<ReplicaNode>,
}

impl Route {
    pub(super) fn direct() -> Route {
        Route { includes_target: true, others: Vec::new() }
    }
}

/// Returns the nodes that need `hint`, which was stored for `target`. There are none if its keyspace
/// was dropped.
pub(super) fn route(
    locator: &ReplicaLocator,
    state: &Arc<ClusterState>,
    target: HostId,
    hint: &Hint,
) -> Route {
    // The target may have become a replica in an epoch that this node has not seen.
    let is_behind = hint.write_epoch > state.epoch;
    let Ok(mutation) = MutationRef::parse(&hint.mutation) else {
        let includes_target = is_behind || !state.members.has_left(&target);
        return Route { includes_target, others: Vec::new() };
    };
    let Ok(placement) = locator.placement(state, mutation.keyspace()) else {
        return Route { includes_target: is_behind, others: Vec::new() };
    };
    let replicas = placement.replicas(mutation.key().token.0);
    let current = replicas.natural.iter().filter_map(|number| placement.node(*number));
    let future = replicas.pending.iter().filter(|number| !replicas.former.contains(number));
    let future = future.filter_map(|number| placement.node(*number));
    let is_target = |node: &ReplicaNode| node.host_id == target;
    if current.clone().any(is_target) {
        Route { includes_target: true, others: future.cloned().collect() }
    } else if is_behind || future.clone().any(is_target) {
        Route::direct()
    } else {
        // A former replica may serve reads until the ownership transition ends.
        let mut former = replicas.former.iter().filter_map(|number| placement.node(*number));
        let others = current.chain(future).cloned().collect();
        Route { includes_target: former.any(is_target), others }
    }
}

/// A hint and the nodes to store it for.
pub(super) type RedirectedHint = (Hint, Vec<ReplicaNode>);

/// A value that changes whenever any range's replicas may have changed: the epochs of the last
/// changes to the ring and to ownership, and whether an ownership transition is in progress.
pub(super) type OwnershipVersion = (u64, u64, bool);

pub(super) fn ownership_version(state: &ClusterState) -> OwnershipVersion {
    (state.ring_epoch, state.ownership_epoch, state.transition.is_some())
}

/// Redirects hints to their replicas in `state`, then records the outcome as one response in `batch`.
pub(super) async fn redirect_hints(
    hints: Arc<Hints>,
    redirected: Vec<RedirectedHint>,
    batch: Arc<InFlightBatch>,
    state: Arc<ClusterState>,
) {
    let result = store_all(&hints, &redirected, batch.target, &state).await;
    match &result {
        Ok(()) => hints.mark_redirected(&batch, ownership_version(&state)),
        Err(error) => {
            tracing::warn!(%error, "failed to redirect hints to current replicas, will retry");
        }
    }
    // The batch is retried after a transient error.
    batch.respond(0, result.map(|()| Bytes::new()).map_err(|_| RequestError::Timeout));
}

/// Stores all redirected hints and waits until they are durable.
///
/// Once any hint is stored, this fails only on shutdown, because a retry would store duplicates.
async fn store_all(
    hints: &Hints,
    redirected: &[RedirectedHint],
    target: HostId,
    state: &ClusterState,
) -> Result<(), CoordinatorError> {
    let mut last_position = None;
    for (hint, _) in
        redirected.iter().filter(|(_, replicas)| replicas.iter().any(|node| node.is_self))
    {
        last_position = last_position.max(apply_locally(&hints.context.replica, state, hint)?);
    }
    if let Some(position) = last_position {
        hints.context.replica.wait_until_logged(position).await?;
    }
    let mut needs_flush = false;
    for (hint, replicas) in redirected {
        for (index, node) in replicas.iter().filter(|node| !node.is_self).enumerate() {
            // The hint may be the only copy of its write. One copy takes its place on the disk.
            let replaces_original = index == 0;
            let store = if replaces_original { Hints::requeue } else { Hints::store_redirected };
            let mut is_stored = store(hints, node.host_id, &hint.as_new());
            let mut backoff = Backoff::default();
            while !is_stored {
                // Flushing pending hints may free capacity.
                flush_with_retry(hints).await?;
                is_stored = store(hints, node.host_id, &hint.as_new());
                if is_stored || !(replaces_original || state.members.has_left(&target)) {
                    // Drop the hint, as for any other that exceeds the store's limits, so that it
                    // does not block the target's remaining hints.
                    break;
                }
                if hints.context.tasks.sleep(backoff.next_delay()).await.is_err() {
                    return Err(CoordinatorError::Stopping);
                }
            }
            if !is_stored {
                hints.record_lost(node.host_id);
            }
            needs_flush |= is_stored;
        }
    }
    if needs_flush { flush_with_retry(hints).await } else { Ok(()) }
}

/// Waits for a successful flush, retrying until shutdown.
async fn flush_with_retry(hints: &Hints) -> Result<(), CoordinatorError> {
    let mut backoff = Backoff::default();
    while let Err(error) = hints.wait_for_flush().await {
        if hints.context.tasks.sleep(backoff.next_delay()).await.is_err() {
            return Err(error);
        }
    }
    Ok(())
}

/// Applies the hint as if a peer had delivered it.
///
/// Uses the epoch of the ring that selected the replicas, so the write is rejected if this node may
/// since have streamed the token's range to a new replica.
fn apply_locally(
    replica: &LocalReplica,
    state: &ClusterState,
    hint: &Hint,
) -> Result<Option<LogPosition>, ReplicaError> {
    let filtered = without_dropped_tables(state, hint);
    let mutations = [filtered.as_ref().unwrap_or(&hint.mutation).as_slice()];
    let write = ReplicaWrite {
        origin: WriteOrigin::Hint,
        write_epoch: hint.write_epoch,
        placement_epoch: state.required_epoch(),
        deferred: true,
        ..ReplicaWrite::local(&mutations)
    };
    match replica.apply(&write) {
        Err(error)
            if matches!(
                error.code(),
                failure::UNKNOWN_TABLE | failure::MALFORMED | failure::DELAYED | failure::SEALED
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}
