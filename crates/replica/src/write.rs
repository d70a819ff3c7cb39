//! Applies mutations from remote coordinators.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_storage::model::{LogPosition, MutationRef};
use helenus_storage::{Engine, ErrorKind, WriteOutcome};

use super::backpressure::WriteWaitQueue;
use super::mutation_message::{self, MutationMessage};
use super::{batchlog, failure};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
#[cfg(feature = "fault-injection")]
use helenus_common::fault_injection::InjectedFault;
use helenus_internode::{Failure, HandlerOutcome, IncomingMessage, Response, ResponseWriter, Verb};

/// Applies mutations from remote coordinators.
pub struct ReplicaWrites {
    /// Local storage engine.
    pub engine: Engine,
    /// Cluster metadata, for epoch and ring checks.
    pub metadata: Arc<Metadata>,
    /// Clock. Deadlines use its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Writes waiting for memtable space.
    pub write_queue: Arc<WriteWaitQueue>,
}

/// Applies a message payload to the engine.
type Apply = fn(&Engine, &Metadata, &[u8]) -> Result<LogPosition, Failure>;

impl std::fmt::Debug for ReplicaWrites {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReplicaWrites")
    }
}

impl ReplicaWrites {
    /// Applies a regular or hinted mutation. The empty response is held until the commit log
    /// reaches it.
    pub fn receive(
        &self,
        message: &IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let Ok(decoded) = mutation_message::decode(&message.payload) else {
            reply.fail(&malformed());
            return HandlerOutcome::RESPONDED;
        };
        let epoch = decoded.placement_epoch;
        // A hint that predates a truncation is silently skipped rather than rejected.
        let apply = if message.verb == Verb::Mutation { apply_live } else { apply };
        if self.metadata.epoch() < epoch {
            return HandlerOutcome::Pending(Box::pin(self.write_deferred(
                message.clone(),
                epoch,
                apply,
            )));
        }
        self.write(message, epoch, apply, reply)
    }

    /// Stores a batchlog entry.
    pub fn store_batch(
        &self,
        message: &IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        self.write(message, 0, store_batch, reply)
    }

    fn write(
        &self,
        message: &IncomingMessage,
        epoch: u64,
        apply: Apply,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        match apply(&self.engine, &self.metadata, &message.payload) {
            #[cfg(feature = "fault-injection")]
            Ok(position) if InjectedFault::RemoteAckBeforeCommitLog.is_active() => {
                self.engine.submit_deferred_writes(position);
                HandlerOutcome::RESPONDED
            }
            Ok(position) => HandlerOutcome::Responded { hold_until: Some(position.0) },
            Err(failure) if is_full(&failure) => HandlerOutcome::Pending(Box::pin(
                self.write_deferred(message.clone(), epoch, apply),
            )),
            Err(failure) => {
                reply.fail(&failure);
                HandlerOutcome::RESPONDED
            }
        }
    }

    /// Removes a batchlog entry.
    pub fn remove_batch(&self, message: &IncomingMessage) -> HandlerOutcome {
        let now = self.clock.wall_micros();
        if let Err(error) = batchlog::remove(&self.engine, &message.payload, now) {
            tracing::warn!(%error, "failed to remove completed batch from batchlog");
        }
        HandlerOutcome::NoResponse
    }

    /// Applies a write once there is memtable space and this node has reached its epoch, which may
    /// create the table.
    fn write_deferred(
        &self,
        message: IncomingMessage,
        epoch: u64,
        apply: Apply,
    ) -> impl Future<Output = Response> + Send + 'static {
        let (engine, metadata) = (self.engine.clone(), self.metadata.clone());
        let write_queue = self.write_queue.clone();
        let remaining = message.deadline.saturating_sub(self.clock.monotonic());
        async move {
            let (bytes, deadline) = (message.payload.len(), message.deadline);
            let write = || apply(&engine, &metadata, &message.payload);
            let result = match catch_up(&metadata, epoch, remaining).await {
                Ok(()) => write_queue.retry(bytes, deadline, is_full, write).await,
                Err(failure) => Err(failure),
            };
            match result {
                Ok(position) => {
                    // No connection turn flushes the commit log for a deferred response.
                    engine.submit_deferred_writes(position);
                    Response { result: Ok(bytes::Bytes::new()), hold_until: Some(position.0) }
                }
                Err(failure) => Response { result: Err(failure), hold_until: None },
            }
        }
    }
}

/// Waits until this node has reached `epoch`.
pub async fn catch_up(metadata: &Metadata, epoch: u64, timeout: Duration) -> Result<(), Failure> {
    let reached = metadata.wait_for_epoch(epoch, timeout).await;
    if reached >= epoch {
        return Ok(());
    }
    let reason =
        format!("replica is at metadata epoch {reached}, but the request requires epoch {epoch}");
    Err(Failure::new(failure::EPOCH_BEHIND, reason))
}

/// Builds the failure for a request planned on an outdated ring.
///
/// Its sender may not know of a pending replica. Rejecting such writes guarantees that a later
/// stream from this node includes every write sent only to the old replicas.
pub fn stale_ring(epoch: u64, ring_version: u64) -> Failure {
    let reason = format!(
        "request was planned at epoch {epoch}, but the ring changed at epoch {ring_version}"
    );
    Failure::new(failure::STALE_RING, reason)
}

/// Builds the failure for a sender that has not seen a truncation.
pub(crate) fn truncated(epoch: u64) -> Failure {
    let reason = format!("table was truncated after epoch {epoch}");
    Failure::new(failure::TRUNCATED, reason)
}

fn malformed() -> Failure {
    Failure::new(failure::MALFORMED, "malformed mutation message")
}

/// Applies a mutation unless it was planned on an outdated ring.
pub fn apply(engine: &Engine, metadata: &Metadata, payload: &[u8]) -> Result<LogPosition, Failure> {
    write(engine, metadata, &mutation_message::decode(payload).map_err(|_| malformed())?)
}

fn write(
    engine: &Engine,
    metadata: &Metadata,
    message: &MutationMessage<'_>,
) -> Result<LogPosition, Failure> {
    let check = || {
        let (placement_epoch, ring_version) = (message.placement_epoch, metadata.ring_epoch());
        if placement_epoch < ring_version {
            Err(stale_ring(placement_epoch, ring_version))
        } else {
            Ok(())
        }
    };
    check()?;
    let write = |mutation: &[u8]| engine.write_as_of(&[mutation], message.write_epoch, true);
    let written = write(message.mutation).or_else(|error| match error.kind() {
        // A table already dropped here must not block updates to the other tables.
        ErrorKind::NotFound => {
            retain_known_tables(engine, message.mutation).map_or(Err(error), |rest| write(&rest))
        }
        _ => Err(error),
    });
    let position = match written {
        Ok(WriteOutcome::Done { position }) => position,
        Ok(WriteOutcome::Full) => return Err(memtable_full()),
        Err(error) => return Err(engine_failure(&error)),
    };
    // If the ring changed during the write, a stream may already have passed this token. Reject, so
    // that the sender retries and includes the pending replica.
    check().inspect_err(|_| engine.submit_deferred_writes(position))?;
    Ok(position)
}

/// Returns the mutation restricted to tables that exist locally, or `None` if there are none.
fn retain_known_tables(engine: &Engine, mutation: &[u8]) -> Option<Vec<u8>> {
    let known = engine.tables();
    MutationRef::parse(mutation).ok()?.without(|table| !known.contains(&table)).ok()?
}

/// Like [`apply`], for a write that a client is waiting for. Fails if the write was discarded by a
/// truncation that the coordinator has not seen, instead of acknowledging it.
fn apply_live(
    engine: &Engine,
    metadata: &Metadata,
    payload: &[u8],
) -> Result<LogPosition, Failure> {
    let message = mutation_message::decode(payload).map_err(|_| malformed())?;
    let position = write(engine, metadata, &message)?;
    if message.write_epoch < metadata.epoch()
        && is_truncated(&metadata.state(), message.mutation, message.write_epoch)
    {
        engine.submit_deferred_writes(position);
        return Err(truncated(message.write_epoch));
    }
    Ok(position)
}

/// Returns whether any of the mutation's tables was truncated after epoch `after`.
fn is_truncated(state: &ClusterState, mutation: &[u8], after: u64) -> bool {
    let Ok(mutation) = MutationRef::parse(mutation) else { return false };
    mutation.tables().flatten().any(|update| state.truncated_at(update.table()) > after)
}

/// Stores a batch for a remote coordinator.
fn store_batch(
    engine: &Engine,
    metadata: &Metadata,
    payload: &[u8],
) -> Result<LogPosition, Failure> {
    let stored = batchlog::store(engine, payload);
    // Check after storing, so that the batchlog transfer sees every acknowledged batch.
    if batchlog::is_closed(&metadata.state(), &metadata.host_id()) {
        let reason = "this node is leaving the cluster and no longer accepts batchlog entries";
        return Err(Failure::new(failure::STOPPING, reason));
    }
    match stored {
        Ok(WriteOutcome::Done { position }) => Ok(position),
        Ok(WriteOutcome::Full) => Err(memtable_full()),
        Err(error) => Err(Failure::new(failure::ENGINE, error.message)),
    }
}

fn is_full(failure: &Failure) -> bool {
    failure.code == failure::OVERLOADED
}

fn memtable_full() -> Failure {
    let reason = "memtable space is exhausted until a flush completes";
    Failure::new(failure::OVERLOADED, reason)
}

/// Maps an engine error to the failure sent to the coordinator.
fn engine_failure(error: &helenus_storage::Error) -> Failure {
    let code = match error.kind() {
        ErrorKind::NotFound => failure::UNKNOWN_TABLE,
        ErrorKind::Full | ErrorKind::Overloaded => failure::OVERLOADED,
        ErrorKind::Corrupt | ErrorKind::Invalid | ErrorKind::TooLarge => failure::MALFORMED,
        ErrorKind::Closed => failure::STOPPING,
        _ => failure::ENGINE,
    };
    Failure::new(code, error.to_string())
}
