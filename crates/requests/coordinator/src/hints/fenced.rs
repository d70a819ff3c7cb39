//! Hints that predate a [fence](helenus_cluster::views) of one of their table's views.
//!
//! Their pointers may never have been written, or may have been swept since. They are written at
//! `QUORUM` before the hint is delivered. A hint for which that fails moves to the end of its
//! target's queue, so that it does not block the hints of other tables.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::join_all;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_storage::model::MutationRef;

use super::service::Hints;
use super::store::Hint;
use super::transfer;
use crate::requests::Coordinator;
use crate::write::{WriteAttempt, WriteOptions};

const POSTPONE_DELAY: Duration = Duration::from_millis(500);

/// Returns whether `hint` needs its pointers before it is delivered under `state`.
pub(super) fn is_fenced(state: &ClusterState, hint: &Hint) -> bool {
    state.has_view_fence_after(hint.write_epoch, &[&hint.mutation])
}

/// Writes the pointers of `batch`, and returns its hints that may be delivered under `state`. The
/// others have been stored again. Returns `None` if the whole batch must be retried instead.
pub(super) async fn write_pointers(
    hints: &Hints,
    coordinator: &Arc<Coordinator>,
    state: &ClusterState,
    target: HostId,
    batch: Vec<Hint>,
) -> Option<Vec<Hint>> {
    let writes = batch.iter().map(|hint| write_pointers_of(coordinator, state, hint));
    let results = join_all(writes).await;
    let mut ready = Vec::with_capacity(batch.len());
    let mut postponed = Vec::new();
    for (hint, result) in batch.into_iter().zip(results) {
        match result {
            Ok(()) => ready.push(hint),
            Err(error) => {
                tracing::debug!(error = %error.message, "cannot write the view pointers of a hint");
                postponed.push(hint);
            }
        }
    }
    if postponed.is_empty() {
        return Some(ready);
    }
    coordinator.view_metrics.postponed_hints.add(postponed.len() as u64);
    // After a failure, a leaving node transfers the batch to a peer.
    if transfer::is_leaving(state, &hints.local_host) {
        return None;
    }
    for hint in &postponed {
        if !hints.requeue(target, &hint.as_new()) {
            return None;
        }
    }
    hints.wait_for_flush().await.ok()?;
    // The batch succeeds, so no backoff keeps the postponed hints from coming back at once.
    hints.context.tasks.sleep(POSTPONE_DELAY).await.ok()?;
    Some(ready)
}

async fn write_pointers_of(
    coordinator: &Arc<Coordinator>,
    state: &ClusterState,
    hint: &Hint,
) -> Result<()> {
    if !is_fenced(state, hint) {
        return Ok(());
    }
    // The target rejects a malformed hint, and discards the updates of truncated tables.
    let is_truncated = |table| state.truncated_at(table) > hint.write_epoch;
    let mutation = MutationRef::parse(&hint.mutation);
    let Ok(Some(mutation)) = mutation.and_then(|mutation| mutation.without_tables(is_truncated))
    else {
        return Ok(());
    };
    let context = &RequestContext::new(hint.created_micros);
    let options = WriteOptions::new(Consistency::Quorum, WriteType::Simple, 1);
    let records = &[mutation.as_slice()];
    let write_epoch = hint.write_epoch;
    let attempt = WriteAttempt { coordinator, context, records, write_epoch, options };
    attempt.renew_pointers(state.epoch).await.map(drop)
}
