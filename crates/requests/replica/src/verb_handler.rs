//! Serves the mutations, reads and batchlog requests of remote coordinators.
//!
//! A request runs inline on its connection's task. It is deferred if it was planned at a newer
//! epoch, finds the memtables full, needs disk I/O or exceeds the turn's budget. A response is held
//! until the commit log has reached everything that it acknowledges or returns.

use std::sync::Arc;

use bytes::Bytes;
use helenus_internode::{
    Ack, Caller, Encoded, Failure, Payload, Position, Responder, Rpc, Served, Verb, VerbRegistry,
};
use helenus_platform::clock::Clock;
use helenus_platform::codec::Put;
use helenus_platform::cpu_shares::LevelId;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::pool::ClientId;
use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_request::context::RequestContext;
use helenus_storage::model::{LogPosition, MutationRef};
use helenus_storage::read::RowSelection;
use helenus_storage::replica::{ReplicaRead, digest};
use helenus_storage::{Budget, ReadStatus};
use helenus_telemetry::Span;

use crate::backpressure::WriteWaitQueue;
use crate::batchlog::{BatchRemove, BatchStore};
use crate::error::ReplicaError;
use crate::fence::{Outdated, check_placement};
use crate::local::{LocalReplica, check_reached};
use crate::mutation_message::{HintedMutation, Mutation};
use crate::read_message::{ReadKind, ReadRequest, ReadResponse, put_digest, put_page};
use crate::remote_clients::{ClientLeft, RemoteClients, client_key};
use crate::workers::Workers;
use crate::write::{ReplicaWrite, WriteOrigin};
use crate::{batchlog, mutation_message};

/// Work budget for an inline read: tens of microseconds.
const INLINE_BUDGET_UNITS: u64 = 256;

/// The response to a read, and the commit log position that it waits for.
type DeferredRead = Result<(Encoded<ReadResponse>, Option<Position>), Failure>;

/// Creates the context of a request from a peer. If the request is traced, records the receipt.
///
/// Its timestamp is 0, because a replica takes all times from the request.
#[inline]
pub fn request_context(caller: &Caller<'_>) -> RequestContext {
    let from = caller.peer;
    let context = RequestContext {
        deadline: caller.deadline,
        origin: Some(from.address),
        client: from.address.into(),
        trace: caller.trace.clone(),
        ..RequestContext::new(0)
    };
    context.trace_event(|| {
        format!("{} message received from /{}", caller.verb.name().to_uppercase(), from.address)
    });
    context
}

/// A [`Mutation`], [`HintedMutation`] or [`BatchStore`].
struct PeerWrite {
    verb: Verb,
    payload: Bytes,
}

/// Handles the verbs that remote coordinators send to a replica.
pub struct ReplicaVerbHandler {
    replica: LocalReplica,
    workers: Arc<Workers>,
    clock: Arc<dyn Clock>,
    write_queue: WriteWaitQueue,
    clients: RemoteClients,
}

impl ReplicaVerbHandler {
    /// Creates a handler that offloads long reads to `workers`.
    pub fn new(
        replica: LocalReplica,
        workers: Arc<Workers>,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> Arc<ReplicaVerbHandler> {
        let write_queue = WriteWaitQueue::for_peers(replica.clone(), clock.clone(), runtime);
        Arc::new(ReplicaVerbHandler {
            replica,
            workers,
            clock,
            write_queue,
            clients: RemoteClients::default(),
        })
    }

    /// Registers the commit log and the mutation, read and batchlog verbs.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        verbs.set_commit_log(self.replica.clone());
        let handler = self.clone();
        verbs.set_background_filter(move |verb, payload| match verb {
            Verb::Read => ReadRequest::is_background(payload),
            Verb::Mutation => handler.writes_view(payload) == Some(true),
            _ => false,
        });
        self.serve_writes::<Mutation>(verbs);
        self.serve_writes::<HintedMutation>(verbs);
        self.serve_writes::<BatchStore>(verbs);
        let handler = self.clone();
        verbs.serve(move |request: Encoded<ReadRequest>, caller, responder| {
            handler.read(&request, caller, responder)
        });
        let handler = self.clone();
        verbs.serve(move |left: ClientLeft, caller, responder| {
            let key = client_key(caller.peer.address, ClientId(left.client));
            handler.clients.close(key, handler.clock.monotonic());
            responder.no_response()
        });
        let handler = self.clone();
        verbs.serve(move |id: Encoded<BatchRemove>, caller, responder| {
            let now = handler.clock.wall_micros();
            if let Err(error) = batchlog::remove(&handler.replica, &id, now)
                && !error.is_memtable_full()
            {
                let peer = caller.peer.address;
                tracing::warn!(%peer, %error, "failed to remove completed batch from batchlog");
            }
            responder.no_response()
        });
    }

    /// Returns whether a mutation message writes a view, as builds and sweeps do, or `None` if it
    /// is malformed. A client that causes such a write also writes the base table.
    fn writes_view(&self, payload: &[u8]) -> Option<bool> {
        let message = mutation_message::decode(payload).ok()?;
        let update = MutationRef::parse(message.mutation).ok()?.tables().next()?.ok()?;
        Some(self.replica.metadata().state().schema.view_mapping(update.table()).is_some())
    }

    fn serve_writes<R: Rpc<Response = Ack>>(self: &Arc<Self>, verbs: &VerbRegistry) {
        let handler = self.clone();
        verbs.serve(move |request: Encoded<R>, caller, responder| {
            let message = PeerWrite { verb: R::VERB, payload: request.into_payload() };
            handler.write(message, caller, responder)
        });
    }

    fn write(
        self: &Arc<Self>,
        message: PeerWrite,
        caller: &Caller<'_>,
        responder: Responder<'_, '_, Ack>,
    ) -> Served {
        let context = request_context(caller);
        match self.try_write(&context, &message) {
            #[cfg(feature = "fault-injection")]
            Ok(position) if InjectedFault::RemoteAckBeforeCommitLog.is_active() => {
                self.replica.submit(position);
                responder.respond(Ack)
            }
            Err(error @ (ReplicaError::MemtablesFull | ReplicaError::EpochBehind { .. })) => {
                context.trace_event(|| format!("Deferring the write: {error}"));
                let handler = self.clone();
                responder.defer_held(async move {
                    let result = handler.write_deferred(&context, &message, error).await;
                    handler.acknowledge(&context, &message, result).await
                })
            }
            result if self.needs_sync(&message) => {
                let handler = self.clone();
                responder.defer_held(async move {
                    handler.acknowledge(&context, &message, result).await
                })
            }
            result => responder.respond_held(|_| conclude(&context, result)),
        }
    }

    /// Returns whether `message` is a Paxos commit, which must be synced, in a commit log mode that
    /// would acknowledge it earlier.
    fn needs_sync(&self, message: &PeerWrite) -> bool {
        !self.replica.engine().commit_log().acknowledges_after_sync()
            && message.verb == Verb::Mutation
            && mutation_message::decode(&message.payload).is_ok_and(|m| m.paxos_ballot.is_some())
    }

    async fn acknowledge(
        &self,
        context: &RequestContext,
        message: &PeerWrite,
        mut result: Result<LogPosition, ReplicaError>,
    ) -> Result<(Ack, Option<Position>), Failure> {
        if let Ok(position) = result
            && self.needs_sync(message)
        {
            result = self.replica.wait_until_durable(position).await.map(|()| position);
        }
        self.deferred_response(context, result, Ack)
    }

    fn try_write(
        &self,
        context: &RequestContext,
        message: &PeerWrite,
    ) -> Result<LogPosition, ReplicaError> {
        let metadata = self.replica.metadata();
        if message.verb == Verb::BatchStore {
            // Until it has applied its own registration, a node may lack the cluster's data keys.
            let state = metadata.state();
            if state.members.get(&metadata.host_id()).is_none() {
                let current_epoch = state.epoch;
                let required_epoch = current_epoch + 1;
                return Err(ReplicaError::EpochBehind { current_epoch, required_epoch });
            }
            context.trace_event(|| "Appending to batchlog".to_owned());
            let result = batchlog::store(&self.replica, &message.payload);
            // Check after storing, so that the batchlog transfer sees every acknowledged batch.
            let is_closed = batchlog::is_closed(&metadata.state(), &metadata.host_id());
            return if is_closed { Err(ReplicaError::Leaving) } else { result };
        }
        let decoded = mutation_message::decode(&message.payload)
            .map_err(|error| ReplicaError::malformed("mutation message", error))?;
        // The table may have been created in an epoch that this node has not applied yet.
        check_reached(metadata.epoch(), decoded.placement_epoch)?;
        let is_hint = message.verb == Verb::HintedMutation;
        context.trace_event(|| "Appending to commitlog".to_owned());
        let _span = context.span("storage.write");
        let position = self.replica.apply(&ReplicaWrite {
            mutations: &[decoded.mutation],
            origin: if is_hint { WriteOrigin::Hint } else { WriteOrigin::Peer },
            write_epoch: decoded.write_epoch,
            placement_epoch: decoded.placement_epoch,
            paxos_ballot: decoded.paxos_ballot,
            sources: Some(decoded.sources).filter(|sources| !sources.is_empty()),
            space: decoded.space,
            deferred: true,
        })?;
        context.trace_event(|| format!("Added to memtable at log position {}", position.0));
        Ok(position)
    }

    /// Applies a write once this node has reached its epoch and has memtable space.
    async fn write_deferred(
        &self,
        context: &RequestContext,
        message: &PeerWrite,
        cause: ReplicaError,
    ) -> Result<LogPosition, ReplicaError> {
        if let ReplicaError::EpochBehind { required_epoch: required, .. } = cause {
            self.catch_up(context, required).await?;
        }
        let write = || self.try_write(context, message);
        let bytes = message.payload.len();
        self.write_queue.retry(bytes, context.deadline, ReplicaError::is_memtable_full, write).await
    }

    fn read(
        self: &Arc<Self>,
        request: &Encoded<ReadRequest>,
        caller: &Caller<'_>,
        responder: Responder<'_, '_, Encoded<ReadResponse>>,
    ) -> Served {
        let mut context = request_context(caller);
        let request = ReadRequest::decode(request)
            .map_err(|error| reject(&context, ReplicaError::malformed("read request", error)))?;
        context.client = request.client;
        let kind = request.kind;
        let span = self.replica.trace_read(&context, &request.command.read);
        let client = client_key(caller.peer.address, request.client);
        let has_filter = matches!(request.command.read.selection, RowSelection::Filter(_));
        let is_expensive = has_filter && self.clients.is_expensive(client, self.clock.monotonic());
        let (read, status) = match self.validate(&request) {
            Ok(()) if is_expensive => {
                let mut read = ReplicaRead::new(request.command);
                read.restart();
                (read, Ok(ReadStatus::Yield))
            }
            // Its steps, such as scoring a memtable, are too long for the peer's other requests.
            Ok(()) if request.command.read.selection.is_ranked() => {
                (ReplicaRead::new(request.command), Ok(ReadStatus::Yield))
            }
            Ok(()) if self.workers.cpu_shares().is_enabled() => {
                let level = context.client.level();
                let wait_max = context.deadline.saturating_sub(self.clock.monotonic()) / 4;
                if let Some(turn) = self.workers.cpu_shares().delay(level, wait_max) {
                    let response = self.clone().read_after(turn, context, request, span);
                    return responder.defer_held(response);
                }
                let mut read = ReplicaRead::new(request.command);
                let status = self.read_in_level(level, &mut read);
                (read, status)
            }
            Ok(()) => {
                let mut read = ReplicaRead::new(request.command);
                let mut budget = Budget::new(INLINE_BUDGET_UNITS);
                let status = self.replica.read_page(&mut read, &mut budget);
                (read, status)
            }
            Err(ReplicaError::EpochBehind { required_epoch: required, .. }) => {
                let handler = self.clone();
                return responder.defer_held(async move {
                    let catch_up_result = handler.catch_up(&context, required).await;
                    catch_up_result
                        .and_then(|()| handler.validate(&request))
                        .map_err(|error| reject(&context, error))?;
                    let read = ReplicaRead::new(request.command);
                    handler.read_deferred(context, kind, read, ReadStatus::Yield, span).await
                });
            }
            Err(error) => return Err(reject(&context, error)),
        };
        match status {
            Ok(status) if status.is_suspended() => {
                if read.is_restarted() && !is_expensive {
                    self.clients.account(client, true, self.clock.monotonic());
                }
                let response = self.clone().read_deferred(context, kind, read, status, span);
                responder.defer_held(response)
            }
            status => {
                drop(span);
                responder.respond_held(|out| {
                    let result = status.and_then(|s| finish_read(&context, kind, &read, s, out));
                    conclude(&context, result)
                })
            }
        }
    }

    /// Performs a read of a throttled service level at its `turn`.
    ///
    /// The future is boxed here, so that it does not enlarge the stack frame of every read.
    #[cold]
    #[inline(never)]
    fn read_after(
        self: Arc<Self>,
        turn: BoxFuture<'static, ()>,
        context: RequestContext,
        request: ReadRequest,
        span: Option<Span>,
    ) -> BoxFuture<'static, DeferredRead> {
        Box::pin(async move {
            turn.await;
            self.validate(&request).map_err(|error| reject(&context, error))?;
            let mut read = ReplicaRead::new(request.command);
            let status = self.read_in_level(context.client.level(), &mut read);
            let status = status.map_err(|error| reject(&context, error))?;
            self.read_deferred(context, request.kind, read, status, span).await
        })
    }

    /// Starts a read inline, at the expense of its service level.
    #[cold]
    fn read_in_level(
        &self,
        level: LevelId,
        read: &mut ReplicaRead,
    ) -> Result<ReadStatus, ReplicaError> {
        let shares = self.workers.cpu_shares();
        let mut budget = Budget::new(INLINE_BUDGET_UNITS);
        if shares.is_throttled(level) {
            // This read could not wait. If it added to the level's debt, as `run` does, a stream of
            // such reads would keep the level's line from ever moving.
            let _charge = shares.charge(level);
            return self.replica.read_page(read, &mut budget);
        }
        shares.run(level, || self.replica.read_page(read, &mut budget))
    }

    /// Rejects a read planned before an ownership change, since the old replicas may lack newer
    /// writes, or before a truncation, since replicas that have not seen it still return the rows.
    fn validate(&self, request: &ReadRequest) -> Result<(), ReplicaError> {
        let state = self.replica.metadata().borrow_state();
        let placement_epoch = request.placement_epoch;
        check_reached(state.epoch, placement_epoch)?;
        if request.is_initial {
            check_placement(placement_epoch, state.ownership_epoch)?;
            if placement_epoch < state.truncated_at(request.command.read.table) {
                return Err(Outdated::Truncated(placement_epoch).into());
            }
            // The coordinator may have missed a bulk load, whose rows have no pointers yet.
            if placement_epoch < state.view_fence_epoch()
                && let Some(view) = state.view_state(request.command.read.table)
                && !state.view_build(request.command.read.table).is_built()
            {
                check_placement(placement_epoch, view.fence_epoch)?;
            }
        }
        self.replica.check_cleanup(placement_epoch)
    }

    async fn read_deferred(
        self: Arc<Self>,
        mut context: RequestContext,
        kind: ReadKind,
        read: ReplicaRead,
        status: ReadStatus,
        span: Option<Span>,
    ) -> DeferredRead {
        if let Some(span) = &span
            && status.is_suspended()
        {
            crate::trace_resume(span, &status);
        }
        if let (RowSelection::Filter(_), Some(peer)) =
            (&read.command().read.selection, context.origin)
        {
            let client = client_key(peer, context.client);
            context.account = self.clients.account(client, false, self.clock.monotonic());
        }
        let mut out = Vec::new();
        let finish = self.workers.finish_page(&self.replica, &context, read, status);
        let result = finish.await;
        drop(span);
        let result =
            result.and_then(|(read, status)| finish_read(&context, kind, &read, status, &mut out));
        self.deferred_response(&context, result, Encoded::from_bytes(out))
    }

    async fn catch_up(&self, context: &RequestContext, epoch: u64) -> Result<(), ReplicaError> {
        context.trace_event(|| format!("Waiting for metadata epoch {epoch}"));
        self.replica.catch_up(epoch, context.deadline.saturating_sub(self.clock.monotonic())).await
    }

    fn deferred_response<T>(
        &self,
        context: &RequestContext,
        result: Result<LogPosition, ReplicaError>,
        response: T,
    ) -> Result<(T, Option<Position>), Failure> {
        let position = conclude(context, result)?;
        // No connection turn submits the commit log for a deferred response.
        self.replica.submit(LogPosition(position));
        Ok((response, Some(position)))
    }
}

/// Encodes the response to a read that ended with `status`, and returns the commit log position
/// that it must wait for.
fn finish_read(
    context: &RequestContext,
    kind: ReadKind,
    read: &ReplicaRead,
    status: ReadStatus,
    out: &mut impl Put,
) -> Result<LogPosition, ReplicaError> {
    let scanned = read.tombstones();
    if matches!(status, ReadStatus::TombstoneLimit) {
        let limit = read.command().read.tombstones_max;
        return Err(ReplicaError::TooManyTombstones { scanned, limit });
    }
    context.trace_event(|| {
        format!("Read {} live rows and {scanned} tombstone cells", read.live_rows())
    });
    if let Some(span) = &context.trace {
        crate::trace_blocks(span, read.block_counts());
    }
    let page = read.page().unwrap_or_default();
    match kind {
        ReadKind::Page => put_page(out, page, read.scanned()),
        ReadKind::Digest => put_digest(out, digest(page)),
    }
    Ok(read.newest_log_position())
}

/// Traces the end of a request, and returns the position that its response waits for.
#[inline]
fn conclude(
    context: &RequestContext,
    result: Result<LogPosition, ReplicaError>,
) -> Result<Position, Failure> {
    let position = result.map_err(|error| reject(context, error))?;
    if let (Some(span), Some(peer)) = (&context.trace, context.origin) {
        span.event(format!("Enqueuing response to /{peer}"));
    }
    Ok(position.0)
}

#[cold]
fn reject(context: &RequestContext, error: ReplicaError) -> Failure {
    if let (Some(span), Some(peer)) = (&context.trace, context.origin) {
        span.event(format!("Enqueuing failure response to /{peer}: {error}"));
        span.fail(error.to_string());
    }
    error.into()
}
