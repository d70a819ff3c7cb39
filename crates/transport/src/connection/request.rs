//! Request processing: validates a frame, dispatches it and queues its response.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cql_lite::wire::compression::decompress_body;
use cql_lite::wire::frame::{Direction, HEADER_BYTES, flags};
use cql_lite::wire::{
    DetachedResponse, ErrorBody, EventKind, FrameHeader, Opcode, ProtocolVersion, Request,
    RequestBody, Response, ResponseWriter, StatementSource, decode_request,
};
use helenus_platform::budget::Budget;
use helenus_platform::runtime::BoxFuture;

use super::handshake;
use super::input::Framing;
use super::{Connection, Stage, overloaded};
use crate::handler::{ConnectionContext, DeferredResponse, Handled, Position};
use crate::memory::{BASE_BYTES, ConnectionReservation, ResponseMemory};
use crate::metadata_refresh::MetadataRefresh;
use crate::metrics::{RequestKind, ServerMetrics, Timing};
use helenus_telemetry::{OperationType, RequestTables};

/// Fixed budget cost of every request.
const REQUEST_UNITS: u64 = 16;

/// Estimated memory that a deferred request retains per frame byte: bound values are kept as they
/// are, while literals expand into terms. Small requests are not tracked.
const RETAINED_PER_BOUND_BYTE: usize = 2;
const RETAINED_PER_TEXT_BYTE: usize = 8;
const UNTRACKED_REQUEST_BYTES: usize = 4 << 10;

/// A request that left the fast path and completes asynchronously.
pub(crate) struct DeferredRequest {
    version: ProtocolVersion,
    stream: i16,
    timing: Timing,
    metrics: Arc<ServerMetrics>,
    memory: Arc<ResponseMemory>,
    /// Memory reserved for the request's own state.
    reservation: Option<ConnectionReservation>,
    future: BoxFuture<'static, DeferredResponse>,
}

/// A deferred request's response and timing.
pub(crate) struct CompletedRequest {
    pub(super) response: DeferredResponse,
    pub(super) timing: Timing,
}

impl fmt::Debug for DeferredRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("DeferredRequest").field("stream", &self.stream).finish()
    }
}

impl Future for DeferredRequest {
    type Output = CompletedRequest;

    /// Converts a panic into an error response.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CompletedRequest> {
        let (version, stream) = (self.version, self.stream);
        let future = self.future.as_mut();
        match catch_unwind(AssertUnwindSafe(|| future.poll(context))) {
            Ok(Poll::Ready(response)) => {
                debug_assert_eq!(response.stream, stream);
                self.reservation = None;
                let response = self.reserve_or_reject(DeferredResponse { stream, ..response });
                Poll::Ready(CompletedRequest { response, timing: self.timing.clone() })
            }
            Ok(Poll::Pending) => Poll::Pending,
            Err(panic) => {
                let mut detached = DetachedResponse::new(version, stream);
                let error = panic_error(panic.as_ref(), &self.metrics);
                detached.with(|writer| writer.error(&error));
                let response = DeferredResponse::new(detached, None);
                Poll::Ready(CompletedRequest { response, timing: self.timing.clone() })
            }
        }
    }
}

impl DeferredRequest {
    /// Reserves memory for the response, or replaces it with OVERLOADED if there is none.
    fn reserve_or_reject(&self, mut response: DeferredResponse) -> DeferredResponse {
        let mut reserved = response.reservation.take().unwrap_or_else(|| self.memory.reserve());
        if reserved.try_resize(response.frame.capacity()) {
            return DeferredResponse { reservation: Some(reserved), ..response };
        }
        let mut detached = DetachedResponse::new(self.version, self.stream);
        detached.with(|writer| writer.error(&overloaded()));
        DeferredResponse::new(detached, None)
    }
}

/// Logs a panic and returns the error for the client.
fn panic_error(panic: &(dyn Any + Send), metrics: &ServerMetrics) -> ErrorBody {
    metrics.panics.increment();
    let cause = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message");
    tracing::error!(cause, "request handler panicked");
    ErrorBody::server(format!("internal error: {cause}"))
}

impl Connection {
    /// Processes and consumes the frame at the front of the input.
    pub(super) fn process_frame(&mut self, header: FrameHeader, budget: &mut Budget) {
        budget.spend(REQUEST_UNITS);
        let buffer = self.input.take();
        if let Err(error) = self.decode(&header, buffer.body(&header), budget) {
            self.respond_error(&header, &error);
        }
        self.input.restore(buffer, header.frame_bytes());
    }

    fn decode(
        &mut self,
        header: &FrameHeader,
        body: &[u8],
        budget: &mut Budget,
    ) -> Result<(), ErrorBody> {
        let version = self.check_header(header)?;
        let opcode = Opcode::from_byte(header.opcode)
            .ok_or_else(|| ErrorBody::protocol(format!("Unknown opcode {}", header.opcode)))?;
        self.check_opcode(header, opcode)?;
        let compressed = header.flags & flags::COMPRESSED != 0 && !version.has_segments();
        if !compressed {
            return self.execute(version, header, opcode, body, budget);
        }
        let Some(compression) = self.output.compression() else {
            return Err(ErrorBody::protocol(
                "a compressed frame on a connection without compression",
            ));
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        let max = self.services.limits.frame_bytes_max;
        let result = decompress_body(compression, body, max, &mut scratch)
            .map_err(|error| ErrorBody::protocol(error.to_string()))
            .and_then(|()| self.execute(version, header, opcode, &scratch, budget));
        scratch.clear();
        scratch.shrink_to(RETAINED_SCRATCH_BYTES);
        self.scratch = scratch;
        result
    }

    /// Checks that the version matches the negotiated one. Before STARTUP, any supported version is
    /// accepted.
    fn check_header(&mut self, header: &FrameHeader) -> Result<ProtocolVersion, ErrorBody> {
        // Unsupported versions were rejected earlier.
        let version = ProtocolVersion::from_number(header.version).unwrap_or(self.client.version);
        match self.stage {
            Stage::AwaitingStartup => self.client.version = version,
            _ if version != self.client.version => {
                let negotiated = self.client.version;
                self.close();
                return Err(ErrorBody::protocol(format!(
                    "Invalid message version. Got {version} but previous messages on this \
                     connection had version {negotiated}"
                )));
            }
            _ => {}
        }
        Ok(version)
    }

    /// Checks that the message is a request that is valid in the current stage.
    fn check_opcode(&mut self, header: &FrameHeader, opcode: Opcode) -> Result<(), ErrorBody> {
        if header.direction != Direction::Request || !opcode.is_request() {
            if self.stage == Stage::AwaitingStartup {
                self.close();
            }
            return Err(ErrorBody::protocol(format!(
                "Wrong protocol direction (expected REQUEST, got RESPONSE) for opcode {} ({opcode})",
                header.opcode
            )));
        }
        match (self.stage, opcode) {
            (Stage::AwaitingStartup, Opcode::Startup | Opcode::Options) => Ok(()),
            (Stage::AwaitingStartup, other) => Err(ErrorBody::protocol(format!(
                "Unexpected message {other}, expecting STARTUP or OPTIONS"
            ))),
            (_, Opcode::Startup) => Err(ErrorBody::protocol(
                "Unexpected message STARTUP, the connection is already initialized",
            )),
            (_, Opcode::AuthResponse) => Err(ErrorBody::protocol(
                "Unexpected message AUTH_RESPONSE, the connection needs no authentication",
            )),
            _ => Ok(()),
        }
    }

    fn execute(
        &mut self,
        version: ProtocolVersion,
        header: &FrameHeader,
        opcode: Opcode,
        body: &[u8],
        budget: &mut Budget,
    ) -> Result<(), ErrorBody> {
        let decoded = decode_request(version, header.flags, opcode, body)
            .map_err(|error| ErrorBody::protocol(error.to_string()))?;
        match &decoded.request {
            Request::Startup(options) => self.handle_startup(version, header.stream, options),
            Request::Options => {
                self.respond(header.stream, &handshake::supported());
                Ok(())
            }
            Request::Register(kinds) => {
                self.register(kinds);
                self.respond(header.stream, &Response::Ready);
                Ok(())
            }
            _ => {
                self.check_statement(&decoded.request, body.len())?;
                if self.should_reject() {
                    return Err(overloaded());
                }
                if let Some(kind) = RequestKind::from_opcode(opcode) {
                    self.dispatch(header.stream, kind, &decoded, body.len(), budget);
                }
                Ok(())
            }
        }
    }

    /// Enforces the statement length limit.
    fn check_statement(&self, request: &Request<'_>, body_bytes: usize) -> Result<(), ErrorBody> {
        let max = self.services.limits.statement_bytes_max;
        if body_bytes <= max {
            return Ok(());
        }
        let longest = match request {
            Request::Query(query) => query.text.len(),
            Request::Prepare(prepare) => prepare.text.len(),
            Request::Batch(batch) => {
                let text = |source| match source {
                    StatementSource::Text(text) => text.len(),
                    StatementSource::Prepared(_) => 0,
                };
                batch.statements.iter().map(|statement| text(statement.source)).max().unwrap_or(0)
            }
            _ => 0,
        };
        if longest <= max {
            return Ok(());
        }
        Err(ErrorBody::invalid(format!(
            "Statement is too long: its text has {longest} bytes, and limits.statement_bytes \
             allows {max}; bind values instead of writing them into the text"
        )))
    }

    /// The response to STARTUP still uses the previous framing (v5 §2.3.1).
    fn handle_startup(
        &mut self,
        version: ProtocolVersion,
        stream: i16,
        options: &[(&str, &str)],
    ) -> Result<(), ErrorBody> {
        let negotiated = handshake::startup(version, options)?;
        self.respond(stream, &Response::Ready);
        self.client.version = version;
        self.throws_on_overload = negotiated.throws_on_overload;
        self.client.metadata_refresh = MetadataRefresh::for_client(version, &negotiated.options);
        self.client.options = negotiated.options.into();
        self.registration.set_ready(version, &self.client.options);
        self.output.set_framing(negotiated.framing, negotiated.compression);
        self.input.set_framing(negotiated.framing);
        debug_assert!(version.has_segments() || negotiated.framing == Framing::Bare);
        self.stage = Stage::Ready;
        Ok(())
    }

    fn register(&mut self, kinds: &[EventKind]) {
        let events = self.services.events.clone();
        let (_, registered) =
            self.subscription.get_or_insert_with(|| (events.subscribe(), Vec::new()));
        for kind in kinds {
            if !registered.contains(kind) {
                registered.push(*kind);
            }
        }
    }

    /// Reserves the memory that a deferred request retains. The request has already started, so
    /// this never fails; instead, connections stop reading large requests while memory is low.
    fn reserve_request(
        &self,
        body: &RequestBody<'_>,
        body_bytes: usize,
    ) -> Option<ConnectionReservation> {
        let factor = match body.request {
            Request::Execute(_) => RETAINED_PER_BOUND_BYTE,
            _ => RETAINED_PER_TEXT_BYTE,
        };
        (body_bytes > UNTRACKED_REQUEST_BYTES).then(|| {
            let mut reservation = ConnectionReservation::new(&self.services.memory);
            reservation.force_grow(BASE_BYTES.saturating_add(body_bytes.saturating_mul(factor)));
            reservation
        })
    }

    fn dispatch(
        &mut self,
        stream: i16,
        kind: RequestKind,
        body: &RequestBody<'_>,
        body_bytes: usize,
        budget: &mut Budget,
    ) {
        self.registration.count_request();
        let since = self.now;
        let metrics = &self.services.metrics;
        let version = self.client.version;
        let handler = &*self.services.handler;
        let mut out = ResponseWriter::new(&mut self.output.ready, version, stream);
        let mut context = ConnectionContext {
            client: &self.client,
            stream,
            tracing: body.tracing,
            budget,
            memory: Some(&self.response_memory),
            work: OperationType::default(),
            tables: RequestTables::None,
        };
        let handled = catch_unwind(AssertUnwindSafe(|| match &body.request {
            Request::Query(query) => handler.query(&mut context, query, &mut out),
            Request::Prepare(prepare) => handler.prepare(&mut context, prepare, &mut out),
            Request::Execute(execute) => handler.execute(&mut context, execute, &mut out),
            Request::Batch(batch) => handler.batch(&mut context, batch, &mut out),
            // Handled before dispatch.
            Request::Startup(_)
            | Request::Options
            | Request::Register(_)
            | Request::AuthResponse(_) => Handled::RESPONDED,
        }));
        let timing = Timing { kind, work: context.work, tables: context.tables, started_at: since };
        let hold_until = match handled {
            Ok(Handled::Responded { hold_until }) => {
                if out.is_empty() {
                    out.error(&ErrorBody::server("the handler produced no response"));
                }
                hold_until
            }
            Ok(Handled::Pending(future)) => {
                out.abandon();
                self.pending += 1;
                metrics.deferred.add(1);
                let metrics = metrics.clone();
                let memory = self.response_memory.clone();
                let reservation = self.reserve_request(body, body_bytes);
                let request = DeferredRequest {
                    version,
                    stream,
                    timing,
                    metrics,
                    memory,
                    reservation,
                    future,
                };
                self.new_deferred.push(request);
                return;
            }
            Err(panic) => {
                out.error(&panic_error(panic.as_ref(), metrics));
                None
            }
        };
        let finished = out.finish();
        self.now = self.services.clock.monotonic();
        if !self.try_reserve_response(finished.start) {
            self.output.discard_frame(finished.start);
            let mut out = ResponseWriter::new(&mut self.output.ready, version, stream);
            out.error(&overloaded());
            out.finish();
            return self.finish_response(finished.start, stream, None, None, timing);
        }
        self.finish_response(finished.start, stream, hold_until, finished.keyspace, timing);
    }

    /// Sends or holds the response at offset `start` of the ready frames.
    pub(super) fn finish_response(
        &mut self,
        start: usize,
        stream: i16,
        hold_until: Option<Position>,
        keyspace: Option<String>,
        timing: Timing,
    ) {
        if let Some(keyspace) = keyspace {
            let keyspace: Arc<str> = Arc::from(keyspace);
            self.registration.set_keyspace(&keyspace);
            self.client.keyspace = Some(keyspace);
        }
        self.count_error(start);
        self.output.finish_frame(start);
        match hold_until.filter(|until| *until > self.services.handler.watermark()) {
            Some(until) => self.output.hold(start, until, stream, timing),
            None => {
                let now = self.now;
                self.tables.record(
                    &timing.tables,
                    timing.work,
                    now.saturating_sub(timing.started_at),
                    now,
                );
                self.services.metrics.record_response(&timing, now);
            }
        }
    }

    fn count_error(&self, start: usize) {
        let header = self.output.ready.get(start..).and_then(FrameHeader::parse);
        if header.is_some_and(|header| header.opcode == Opcode::Error as u8) {
            self.services.metrics.errors.increment();
            let code = self.output.ready.get(start + HEADER_BYTES..).and_then(<[u8]>::first_chunk);
            if code == Some(&OVERLOADED_CODE) {
                self.services.metrics.overloaded.increment();
            }
        }
    }

    fn respond(&mut self, stream: i16, response: &Response) {
        let mut out = ResponseWriter::new(&mut self.output.ready, self.client.version, stream);
        out.response(response);
        let start = out.finish().start;
        self.count_error(start);
        self.output.finish_frame(start);
    }

    pub(super) fn respond_error(&mut self, header: &FrameHeader, error: &ErrorBody) {
        self.respond(header.stream, &Response::Error(error.clone()));
    }
}

/// The error code that starts an OVERLOADED body.
const OVERLOADED_CODE: [u8; 4] = [0, 0, 0x10, 0x01];

/// Maximum retained capacity of the decompression buffer.
const RETAINED_SCRATCH_BYTES: usize = 128 << 10;
