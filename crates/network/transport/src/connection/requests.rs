//! The path of a request: from its frame, through the checks of the protocol, to its response.

use std::sync::Arc;

use cql_lite::wire::compression::decompress_body;
use cql_lite::wire::frame::{Direction, flags};
use cql_lite::wire::{
    ErrorBody, EventKind, FrameHeader, Opcode, ProtocolVersion, Request, RequestBody, Response,
    StatementSource, decode_request,
};
use helenus_platform::budget::Budget;
use helenus_platform::meter::WorkClass;

use super::deferred::DeferredRequest;
use super::dispatch::{AdmittedRequest, Dispatched, Dispatcher, WrittenResponse};
use super::output::put_error;
use super::{Connection, ConnectionStage, handshake};
use crate::memory::overloaded_error;

/// Maximum retained capacity of the decompression buffer.
const RETAINED_SCRATCH_BYTES: usize = 128 << 10;

impl Connection {
    /// Processes and consumes the frame at the front of the input.
    pub(super) fn process_frame(&mut self, header: FrameHeader, budget: &mut Budget) {
        self.offload.pipelined_bytes = self.input.len().saturating_sub(header.frame_bytes());
        let buffer = self.input.take();
        if let Err(error) = self.decode_and_execute(&header, buffer.body(&header), budget) {
            self.respond(header.stream, &Response::Error(error));
        }
        // A request that waits for earlier writes is decoded again afterwards.
        let consumed = if self.offload.is_at_barrier { 0 } else { header.frame_bytes() };
        self.input.restore(buffer, consumed);
    }

    fn decode_and_execute(
        &mut self,
        header: &FrameHeader,
        body: &[u8],
        budget: &mut Budget,
    ) -> Result<(), ErrorBody> {
        if self.needs_login() {
            self.count_login_frame()?;
        }
        self.check_header(header)?;
        let opcode = Opcode::from_code(header.opcode)
            .ok_or_else(|| ErrorBody::protocol(format!("Unknown opcode {}", header.opcode)))?;
        self.check_opcode(header, opcode)?;
        let compressed =
            header.flags & flags::COMPRESSED != 0 && !self.client.version.has_segments();
        if !compressed {
            return self.execute(header, opcode, body, budget);
        }
        let Some(compression) = self.output.compression else {
            return Err(ErrorBody::protocol(
                "received a compressed frame on a connection without compression",
            ));
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        let max = self.body_bytes_max();
        let result = decompress_body(compression, body, max, &mut scratch)
            .map_err(|error| ErrorBody::protocol(error.to_string()))
            .and_then(|()| self.execute(header, opcode, &scratch, budget));
        scratch.clear();
        scratch.shrink_to(RETAINED_SCRATCH_BYTES);
        self.scratch = scratch;
        result
    }

    /// Checks that the version matches the negotiated one. Before STARTUP, any supported version is
    /// accepted.
    fn check_header(&mut self, header: &FrameHeader) -> Result<(), ErrorBody> {
        // Unsupported versions were rejected earlier.
        let version = ProtocolVersion::from_number(header.version).unwrap_or(self.client.version);
        match self.stage {
            ConnectionStage::AwaitingStartup => self.client.version = version,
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
        Ok(())
    }

    /// Checks that the message is a request that is valid in the current stage.
    fn check_opcode(&mut self, header: &FrameHeader, opcode: Opcode) -> Result<(), ErrorBody> {
        if header.direction != Direction::Request || !opcode.is_request() {
            if !self.is_ready() {
                self.close();
            }
            return Err(ErrorBody::protocol(format!(
                "Wrong protocol direction (expected REQUEST, got RESPONSE) for opcode {} ({opcode})",
                header.opcode
            )));
        }
        if let Some(error) = self.refusal()
            && opcode != Opcode::Options
        {
            return Err(error);
        }
        match (self.stage, opcode) {
            (ConnectionStage::AwaitingStartup, Opcode::Startup | Opcode::Options) => Ok(()),
            (ConnectionStage::AwaitingStartup, other) => Err(ErrorBody::protocol(format!(
                "Unexpected message {other}, expecting STARTUP or OPTIONS"
            ))),
            (ConnectionStage::Authenticating, Opcode::AuthResponse | Opcode::Options) => Ok(()),
            (ConnectionStage::Authenticating, other) => Err(ErrorBody::protocol(format!(
                "Unexpected message {other}, expecting SASL_RESPONSE"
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
        header: &FrameHeader,
        opcode: Opcode,
        body: &[u8],
        budget: &mut Budget,
    ) -> Result<(), ErrorBody> {
        let decoded = decode_request(self.client.version, header.flags, opcode, body)
            .map_err(|error| ErrorBody::protocol(error.to_string()))?;
        match &decoded.request {
            Request::Startup(options) => self.handle_startup(header.stream, options)?,
            Request::Options => self.respond(header.stream, &handshake::supported_response()),
            Request::AuthResponse(token) => {
                self.handle_auth_response(header.stream, token.unwrap_or_default());
            }
            Request::Register(kinds) => {
                self.register_for_events(kinds);
                self.respond(header.stream, &Response::Ready);
            }
            _ => {
                self.check_statement(&decoded.request, body.len())?;
                let timestamp =
                    self.offload.order_after_writes(&self.services, &self.client, &decoded.request);
                if self.offload.is_at_barrier {
                    return Ok(());
                }
                self.admit(&decoded.request)?;
                self.registration.count_request();
                let request = AdmittedRequest {
                    stream: header.stream,
                    flags: header.flags,
                    opcode,
                    body_bytes: body.len(),
                    started_at: self.now,
                    timestamp,
                };
                self.offload_or_execute(request, header.frame_bytes(), body, &decoded, budget);
            }
        }
        Ok(())
    }

    /// Enforces the statement length limit.
    fn check_statement(&self, request: &Request<'_>, body_bytes: usize) -> Result<(), ErrorBody> {
        let max = self.services.limits.config.statement_bytes_max;
        if body_bytes <= max {
            return Ok(());
        }
        let longest_text_bytes = match request {
            Request::Query(query) => query.text.len(),
            Request::Prepare(prepare) => prepare.text.len(),
            Request::Batch(batch) => {
                let text_bytes = |source| match source {
                    StatementSource::Text(text) => text.len(),
                    StatementSource::Prepared(_) => 0,
                };
                batch
                    .statements
                    .iter()
                    .map(|statement| text_bytes(statement.source))
                    .max()
                    .unwrap_or(0)
            }
            _ => 0,
        };
        if longest_text_bytes <= max {
            return Ok(());
        }
        Err(ErrorBody::invalid(format!(
            "Statement is too long: its text has {longest_text_bytes} bytes, and limits.max_statement_size \
             allows {max}; bind values instead of writing them into the text"
        )))
    }

    fn register_for_events(&mut self, kinds: &[EventKind]) {
        let events = self.services.events.clone();
        let (_, registered) =
            self.subscription.get_or_insert_with(|| (events.subscribe(), Vec::new()));
        for kind in kinds {
            if !registered.contains(kind) {
                registered.push(*kind);
            }
        }
    }

    fn offload_or_execute(
        &mut self,
        request: AdmittedRequest,
        frame_bytes: usize,
        bytes: &[u8],
        body: &RequestBody<'_>,
        budget: &mut Budget,
    ) {
        let Connection { services, client, response_memory: memory, offload, in_flight, .. } = self;
        let dispatcher = Dispatcher { services, client, memory, class: WorkClass::Inline };
        if offload.try_add(&dispatcher, in_flight, request, frame_bytes, bytes, &body.request) {
            if offload.should_end_turn(services, in_flight, frame_bytes) {
                *budget = Budget::new(0);
            }
            return;
        }
        let start = self.output.ready.len();
        let result = dispatcher.dispatch(request, bytes, body, budget, &mut self.output.ready);
        self.now = self.services.clock.monotonic();
        if let Dispatched::Responded(WrittenResponse { timing, .. })
        | Dispatched::Deferred(DeferredRequest { timing, .. }) = &result
        {
            let elapsed = self.now.saturating_sub(request.started_at);
            self.offload.load.record(timing.operation_type, 1, elapsed);
        }
        self.accept(start, result);
    }

    /// Accepts a deferred request, or the response at offset `start` of the ready frames.
    #[inline]
    pub(super) fn accept(&mut self, start: usize, result: Dispatched) {
        match result {
            Dispatched::Deferred(request) => self.in_flight.defer(request, &self.services.metrics),
            Dispatched::Expensive(saved) => self.queue_expensive(*saved),
            Dispatched::Responded(mut response) => {
                if !self.try_reserve_response(start) {
                    self.output.discard_frame(start);
                    let error = overloaded_error();
                    put_error(&mut self.output.ready, self.client.version, response.stream, &error);
                    response = WrittenResponse { hold_until: None, keyspace: None, ..response };
                }
                self.finish_response(start, response);
            }
        }
    }

    /// Sends or holds the response at offset `start` of the ready frames.
    pub(super) fn finish_response(&mut self, start: usize, mut response: WrittenResponse) {
        if let Some(keyspace) = response.keyspace.take() {
            // The open batch has a copy of the previous keyspace.
            self.offload.seal_batch(&self.services, &mut self.in_flight);
            let keyspace: Arc<str> = Arc::from(keyspace);
            self.registration.state().keyspace = Some(keyspace.clone());
            self.client.keyspace = Some(keyspace);
        }
        self.send_or_hold(start, response);
    }
}
