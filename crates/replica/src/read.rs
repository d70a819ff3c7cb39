//! The replica side of `Verb::Read`.
//!
//! Small reads are served inline on the connection's task. A read that needs disk I/O or exceeds
//! the turn's budget continues on a worker pool. A read planned at a newer epoch first waits for
//! this node to catch up.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::pool::PoolError;
use helenus_storage::replica::{ReplicaRead, digest};
use helenus_storage::{Budget, Engine, Error, ErrorKind, ErrorLocation, ReadStatus};

use super::failure;
use super::read_message::{ReadKind, ReadRequest, put_digest, put_page};
use super::workers::Workers;
use super::write::{catch_up, stale_ring, truncated};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_internode::{Failure, HandlerOutcome, IncomingMessage, Response, ResponseWriter};

/// Work budget for an inline read: tens of microseconds.
const TURN_UNITS: u64 = 256;
/// Pool queue length at which reads that need a worker are rejected. Each queued read may hold a
/// page.
const POOL_BACKLOG_MAX: usize = 256;

/// Serves reads for remote coordinators. Clones share state.
#[derive(Clone)]
pub struct ReplicaReader {
    engine: Engine,
    metadata: Arc<Metadata>,
    workers: Arc<Workers>,
    clock: Arc<dyn Clock>,
}

impl std::fmt::Debug for ReplicaReader {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReplicaReader")
    }
}

impl ReplicaReader {
    /// Creates a reader that offloads long reads to `workers`.
    pub fn new(
        engine: Engine,
        metadata: Arc<Metadata>,
        workers: Arc<Workers>,
        clock: Arc<dyn Clock>,
    ) -> ReplicaReader {
        ReplicaReader { engine, metadata, workers, clock }
    }

    /// Handles a `Verb::Read` message on its connection's task.
    pub fn receive(
        &self,
        message: &IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let request = match ReadRequest::decode(&message.payload) {
            Ok(request) => request,
            Err(error) => {
                let reason = format!("malformed read request: {error}");
                reply.fail(&Failure::new(failure::MALFORMED, reason));
                return HandlerOutcome::RESPONDED;
            }
        };
        let deadline = message.deadline;
        let state = self.metadata.state();
        if request.placement_epoch > state.epoch {
            let reader = self.clone();
            return HandlerOutcome::Pending(Box::pin(reader.catch_up_and_read(request, deadline)));
        }
        if let Err(failure) = check_current(&state, &request) {
            reply.fail(&failure);
            return HandlerOutcome::RESPONDED;
        }
        let ReadRequest { kind, command, .. } = request;
        let mut read = ReplicaRead::new(command);
        match self.engine.read_replica(&mut read, &mut Budget::new(TURN_UNITS)) {
            Ok(ReadStatus::Done | ReadStatus::Stopped) => {
                put_response(reply, kind, read.page().unwrap_or_default());
                HandlerOutcome::Responded { hold_until: Some(read.newest_log_position().0) }
            }
            Ok(ReadStatus::TombstoneLimit) => {
                reply.fail(&tombstone_failure(&read));
                HandlerOutcome::RESPONDED
            }
            Ok(next) => {
                let reader = self.clone();
                HandlerOutcome::Pending(Box::pin(reader.finish_on_pool(kind, read, next, deadline)))
            }
            Err(error) => {
                reply.fail(&read_failure(&error));
                HandlerOutcome::RESPONDED
            }
        }
    }

    async fn catch_up_and_read(self, request: ReadRequest, deadline: Duration) -> Response {
        let remaining = deadline.saturating_sub(self.clock.monotonic());
        if let Err(failure) = catch_up(&self.metadata, request.placement_epoch, remaining).await {
            return failure_response(failure);
        }
        if let Err(failure) = check_current(&self.metadata.state(), &request) {
            return failure_response(failure);
        }
        let read = ReplicaRead::new(request.command);
        self.finish_on_pool(request.kind, read, ReadStatus::Yield, deadline).await
    }

    /// Completes the page on the worker pools.
    async fn finish_on_pool(
        self,
        kind: ReadKind,
        mut read: ReplicaRead,
        mut next: ReadStatus,
        deadline: Duration,
    ) -> Response {
        loop {
            let pool = match next {
                ReadStatus::Done | ReadStatus::Stopped => {
                    // No connection turn flushes the commit log for a deferred response.
                    self.engine.submit_deferred_writes(read.newest_log_position());
                    let hold_until = Some(read.newest_log_position().0);
                    let mut out = Vec::new();
                    put_response(&mut out, kind, read.page().unwrap_or_default());
                    return Response { result: Ok(out.into()), hold_until };
                }
                ReadStatus::TombstoneLimit => return failure_response(tombstone_failure(&read)),
                ReadStatus::NeedsBlocks(_) => self.workers.disk(),
                ReadStatus::Yield => self.workers.compute(),
            };
            if self.clock.monotonic() >= deadline {
                return failure_response(Failure::new(
                    failure::ENGINE,
                    "the read exceeded its deadline",
                ));
            }
            if pool.pending() >= POOL_BACKLOG_MAX {
                return failure_response(Failure::new(
                    failure::OVERLOADED,
                    PoolError::Full.to_string(),
                ));
            }
            let (engine, clock) = (self.engine.clone(), self.clock.clone());
            let task = pool.run(move || {
                // Skip the work if the coordinator has already timed out.
                let is_late = clock.monotonic() >= deadline;
                let result = if is_late { Ok(next) } else { step(&engine, &mut read, next) };
                (read, result)
            });
            match task.await {
                Ok((returned, Ok(result))) => (read, next) = (returned, result),
                Ok((_, Err(error))) => return failure_response(read_failure(&error)),
                Err(error) => return failure_response(read_failure(&pool_error(error))),
            }
        }
    }
}

/// Rejects a read planned before an ownership change, since the old replicas may lack newer writes,
/// or before a truncation, since replicas that have not seen it still return the rows.
fn check_current(state: &ClusterState, request: &ReadRequest) -> Result<(), Failure> {
    let placement_epoch = request.placement_epoch;
    if !request.is_initial {
        return Ok(());
    }
    if placement_epoch < state.ownership_epoch {
        return Err(stale_ring(placement_epoch, state.ownership_epoch));
    }
    match placement_epoch < state.truncated_at(request.command.read.table) {
        true => Err(truncated(placement_epoch)),
        false => Ok(()),
    }
}

/// Runs one step of a read on a thread that may block on disk I/O.
pub fn step(
    engine: &Engine,
    read: &mut ReplicaRead,
    previous: ReadStatus,
) -> Result<ReadStatus, Error> {
    if let ReadStatus::NeedsBlocks(blocks) = previous {
        engine.fetch_replica(blocks, read)?;
    }
    let run_slice = |units| engine.read_replica(read, &mut Budget::new(units));
    Workers::run_in_slices(run_slice, |read| matches!(read, Ok(ReadStatus::Yield)))
}

fn put_response(out: &mut impl helenus_platform::codec::Put, kind: ReadKind, page: &[u8]) {
    match kind {
        ReadKind::Page => put_page(out, page),
        ReadKind::Digest => put_digest(out, digest(page)),
    }
}

fn failure_response(failure: Failure) -> Response {
    Response { result: Err(failure), hold_until: None }
}

fn tombstone_failure(read: &ReplicaRead) -> Failure {
    let reason = format!(
        "the read scanned {} tombstones, exceeding the limit of {}",
        read.tombstones(),
        read.command().read.tombstones_max
    );
    Failure::new(failure::TOMBSTONES, reason)
}

/// Maps a read error to the failure sent to the coordinator.
pub fn read_failure(error: &Error) -> Failure {
    let code = match (error.kind(), error.location()) {
        (ErrorKind::NotFound, ErrorLocation::File { .. }) => failure::ENGINE,
        (ErrorKind::NotFound, _) => failure::UNKNOWN_TABLE,
        (ErrorKind::Overloaded | ErrorKind::Full, _) => failure::OVERLOADED,
        (ErrorKind::Invalid, _) => failure::MALFORMED,
        (ErrorKind::Closed, _) => failure::STOPPING,
        _ => failure::ENGINE,
    };
    Failure::new(code, error.to_string())
}

/// Maps a worker pool error to a storage error.
pub fn pool_error(error: PoolError) -> Error {
    let kind = match error {
        PoolError::Full => ErrorKind::Overloaded,
        PoolError::Closed => ErrorKind::Closed,
        PoolError::Panicked => ErrorKind::Io,
    };
    Error::new(kind, error.to_string())
}
