//! A client connection as an I/O-free state machine.
//!
//! Bytes enter through [`Connection::input`], are processed by [`Connection::turn`] and leave
//! through [`Connection::output`]. Requests execute in order. A response is sent:
//! - immediately, after the responses that are already ready,
//! - when the commit log watermark reaches its position (held in `output.rs`), or
//! - when its deferred request completes ([`Connection::complete`]).
//!
//! A connection stops accepting input while it has too many deferred requests, held responses or
//! unsent bytes, so its memory is bounded regardless of the client's behavior. Total memory across
//! connections is bounded too (`backpressure.rs`).

mod backpressure;
mod handshake;
mod input;
mod output;
mod request;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::frame::EVENT_STREAM;
use cql_lite::wire::{
    ErrorBody, Event, EventKind, FrameHeader, ProtocolVersion, Response, ResponseWriter,
};
use helenus_platform::budget::Budget;
use helenus_platform::clock::Clock;
use helenus_platform::memory::MemoryPool;
use helenus_platform::signal::WaiterSlot;

pub(super) use backpressure::ReadCapacity;
pub use backpressure::overloaded;
pub use handshake::CQL_VERSION;
pub(super) use request::{CompletedRequest, DeferredRequest};

use super::clients::{ClientRegistration, Clients};
use super::events::{EventHub, Subscription};
use super::handler::{Client, Handler};
use super::limits::Limits;
use super::memory::{ConnectionReservation, ResponseMemory};
use super::metrics::ServerMetrics;
use helenus_telemetry::TableRecorder;
use input::{Decoded, Input};
use output::Output;

/// Services shared by all connections of a server.
#[derive(Clone)]
pub struct Services {
    /// Executes requests.
    pub handler: Arc<dyn Handler>,
    /// The source of events pushed to clients.
    pub events: Arc<EventHub>,
    /// The registry of connected clients.
    pub clients: Arc<Clients>,
    /// Resource limits.
    pub limits: Arc<Limits>,
    /// The memory pool shared by all connections.
    pub memory: Arc<MemoryPool>,
    /// Measures request latency.
    pub clock: Arc<dyn Clock>,
    /// Server metrics.
    pub metrics: Arc<ServerMetrics>,
}

impl std::fmt::Debug for Services {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Services").field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The outcome of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// More work is ready, but other tasks should run first.
    Yield,
    /// Approximately this many more bytes must be read.
    NeedInput(usize),
    /// A limit was reached: responses must be sent or deferred requests must complete.
    Blocked,
    /// No further requests are accepted.
    Closing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    AwaitingStartup,
    Ready,
    /// New requests are not accepted; accepted ones still get responses.
    Draining,
    /// Protocol violation: only responses that are already ready are sent.
    Closing,
}

/// The state machine of one client connection.
#[derive(Debug)]
pub struct Connection {
    services: Services,
    client: Client,
    stage: Stage,
    input: Input,
    output: Output,
    /// Buffer for decompressed frame bodies.
    scratch: Vec<u8>,
    /// Number of deferred requests in flight.
    pending: usize,
    /// Deferred requests that have not been handed to the socket task yet.
    new_deferred: Vec<DeferredRequest>,
    /// The time at which the current request started.
    now: Duration,
    /// No requests are accepted before this time while memory is low.
    backoff_until: Duration,
    subscription: Option<(Subscription, Vec<EventKind>)>,
    watermark_slot: WaiterSlot,
    registration: ClientRegistration,
    /// Records request latency per table.
    tables: TableRecorder,
    /// Memory reserved for this connection's buffers.
    reservation: ConnectionReservation,
    /// Memory account for deferred responses.
    response_memory: Arc<ResponseMemory>,
    /// Estimated size of the next deferred response, based on recent ones.
    expected_response_bytes: usize,
    /// Unread bytes of a frame whose memory is already reserved.
    reserved_read_bytes: usize,
    /// Whether the client prefers OVERLOADED errors to backpressure.
    throws_on_overload: bool,
    /// Whether a limit has paused request processing.
    is_paused: bool,
    /// Whether the socket failed to accept all pending output.
    client_is_behind: bool,
    memory_slot: WaiterSlot,
    /// Total bytes received and sent.
    transferred_bytes: u64,
}

impl Connection {
    /// Creates a connection for the client at `address`, awaiting STARTUP.
    pub fn new(services: Services, address: SocketAddr) -> Self {
        let version = ProtocolVersion::LATEST;
        let registration = services.clients.register(address);
        Connection {
            tables: TableRecorder::new(services.metrics.tables.clone()),
            reservation: ConnectionReservation::new(&services.memory),
            response_memory: ResponseMemory::new(
                services.memory.clone(),
                services.limits.connection_bytes_in_flight_max,
            ),
            expected_response_bytes: services.limits.expected_response_bytes,
            reserved_read_bytes: 0,
            throws_on_overload: false,
            is_paused: false,
            client_is_behind: false,
            memory_slot: WaiterSlot::default(),
            transferred_bytes: 0,
            services,
            client: Client {
                address,
                version,
                keyspace: None,
                options: Arc::new([]),
                metadata_refresh: Default::default(),
            },
            stage: Stage::AwaitingStartup,
            input: Input::new(),
            output: Output::new(),
            scratch: Vec::new(),
            pending: 0,
            new_deferred: Vec::new(),
            now: Duration::ZERO,
            backoff_until: Duration::ZERO,
            subscription: None,
            watermark_slot: WaiterSlot::default(),
            registration,
        }
    }

    /// Returns the buffer to append received bytes to.
    pub fn input(&mut self) -> &mut BytesMut {
        self.input.raw()
    }

    /// Returns whether STARTUP has completed and requests are being accepted.
    pub fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// Stops accepting requests. Accepted requests still get responses.
    pub fn drain(&mut self) {
        if self.stage != Stage::Closing {
            self.stage = Stage::Draining;
        }
    }

    /// Stops accepting requests and abandons those in flight.
    fn close(&mut self) {
        self.stage = Stage::Closing;
    }

    /// Returns whether all work is finished and the socket can be closed.
    pub fn is_done(&self) -> bool {
        let is_flushed = self.output.unsent_bytes() == 0;
        match self.stage {
            Stage::AwaitingStartup | Stage::Ready => false,
            Stage::Draining => is_flushed && self.pending == 0 && !self.output.has_held(),
            Stage::Closing => is_flushed,
        }
    }

    /// Executes buffered requests, up to the limits of one turn.
    pub fn turn(&mut self) -> Turn {
        let mut budget = Budget::new(self.services.limits.turn_units);
        self.now = self.services.clock.monotonic();
        self.reserved_read_bytes = 0;
        for _ in 0..self.services.limits.turn_requests_max {
            if self.is_closing() {
                return Turn::Closing;
            }
            self.back_off_if_rejected();
            if self.is_blocked() {
                return Turn::Blocked;
            }
            match self.input.next(self.body_bytes_max()) {
                Decoded::Frame(header) => self.process_frame(header, &mut budget),
                Decoded::TooLong(header) => self.reject_oversized(&header),
                Decoded::UnknownVersion { version, stream } => {
                    handshake::reject_version(version, stream, &mut self.output);
                    self.close();
                }
                Decoded::Incomplete(missing) => return Turn::NeedInput(missing),
                Decoded::Corrupt(error) => self.reject_corrupt(&error.message),
            }
            if budget.is_exhausted() {
                break;
            }
        }
        if self.is_closing() { Turn::Closing } else { Turn::Yield }
    }

    fn is_closing(&self) -> bool {
        matches!(self.stage, Stage::Draining | Stage::Closing)
    }

    fn body_bytes_max(&self) -> usize {
        let limits = &self.services.limits;
        match self.stage {
            Stage::AwaitingStartup => limits.first_frame_bytes_max.min(limits.frame_bytes_max),
            Stage::Ready | Stage::Draining | Stage::Closing => limits.frame_bytes_max,
        }
    }

    /// Returns whether another turn would execute a request or report missing input.
    pub fn can_make_progress(&self) -> bool {
        !self.is_closing() && !self.is_blocked()
    }

    /// Returns the cached time of the latest turn or request.
    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn metrics(&self) -> &ServerMetrics {
        &self.services.metrics
    }

    /// Returns the limits that apply to this connection.
    pub fn limits(&self) -> &Limits {
        &self.services.limits
    }

    /// Returns whether any deferred requests are in flight.
    pub fn has_pending(&self) -> bool {
        self.pending > 0
    }

    /// Returns whether the output has capacity for deferred responses and events.
    pub fn can_accept_responses(&self) -> bool {
        !self.is_output_full()
    }

    /// Drains the newly deferred requests. Pass each result to [`Connection::complete`].
    pub(super) fn drain_new_deferred(&mut self) -> std::vec::Drain<'_, DeferredRequest> {
        self.new_deferred.drain(..)
    }

    /// Accepts the response of a deferred request.
    pub(super) fn complete(&mut self, CompletedRequest { response, timing }: CompletedRequest) {
        self.pending = self.pending.saturating_sub(1);
        self.services.metrics.deferred.add(-1);
        self.now = self.services.clock.monotonic();
        self.update_response_estimate(response.frame.len());
        let start = self.output.ready.len();
        self.output.put(response.frame);
        self.account_memory();
        self.finish_response(
            start,
            response.stream,
            response.hold_until,
            response.keyspace,
            timing,
        );
    }

    /// Flushes the internode messages queued during this turn.
    pub fn end_turn(&self) {
        self.services.handler.end_turn();
    }

    /// Starts the turn's commit log write and releases held responses up to the watermark. If any
    /// remain, `waker` is woken when the watermark advances.
    pub fn release(&mut self, waker: &Waker) {
        if !self.output.has_held() {
            return;
        }
        self.services.handler.write_out(self.output.max_held_position());
        self.release_now();
        if self.output.has_held() {
            let signal = self.services.handler.watermark_signal();
            signal.register(&mut self.watermark_slot, waker);
            self.release_now();
        }
    }

    fn release_now(&mut self) {
        // Read the failure first: positions reached before the log failed are still valid.
        let failure = self.services.handler.failure();
        let watermark = self.services.handler.watermark();
        let now = self.services.clock.monotonic();
        let Connection { output, tables, services, .. } = self;
        output.release(watermark, |timing| {
            tables.record(&timing.tables, timing.work, now.saturating_sub(timing.started_at), now);
            services.metrics.record_response(timing, now);
        });
        if let Some(error) = failure {
            let failed = self.output.fail_held(&error, self.client.version);
            self.services.metrics.errors.add(failed as u64);
        }
    }

    /// Forwards the events that the client registered for. `waker` is woken on the next event.
    pub fn forward_events(&mut self, waker: &Waker) {
        let Some((mut subscription, kinds)) = self.subscription.take() else { return };
        subscription.register(waker);
        // A client that does not read receives no events, and is closed once it lags too far.
        while self.can_accept_responses() {
            match subscription.try_next() {
                Ok(Some(event)) if kinds.contains(&event.kind()) => self.put_event(&event),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => {
                    tracing::warn!(client = %self.client.address, "closing connection: client is lagging behind events");
                    self.close();
                    return;
                }
            }
        }
        self.subscription = Some((subscription, kinds));
    }

    fn put_event(&mut self, event: &Event) {
        let ready = &mut self.output.ready;
        let mut writer = ResponseWriter::new(ready, self.client.version, EVENT_STREAM);
        writer.response(&Response::Event(event.clone()));
        let start = writer.finish().start;
        self.output.finish_frame(start);
        self.services.metrics.events.increment();
    }

    /// Returns the bytes to send. Report progress with [`Connection::sent`].
    pub fn output(&mut self) -> &[u8] {
        self.output.flush();
        self.output.wire()
    }

    /// Records that `bytes` were received from the client.
    pub fn received(&mut self, bytes: usize) {
        self.transferred_bytes += bytes as u64;
        self.services.metrics.received.add(bytes as u64);
    }

    /// Discards the first `bytes` of the output after they have been sent.
    pub fn sent(&mut self, bytes: usize) {
        self.services.metrics.sent.add(bytes as u64);
        self.transferred_bytes += bytes as u64;
        self.output.sent(bytes);
    }

    fn reject_oversized(&mut self, header: &FrameHeader) {
        let message = format!(
            "Request is too big: length {} exceeds maximum allowed length {}.",
            header.body_bytes,
            self.body_bytes_max()
        );
        self.respond_error(header, &ErrorBody::invalid(message));
        if self.stage == Stage::AwaitingStartup {
            self.close();
        }
    }

    /// The stream id is unknown, so the error is sent on stream 0, as in Cassandra.
    fn reject_corrupt(&mut self, message: &str) {
        tracing::warn!(client = %self.client.address, "closing connection: {message}");
        let mut writer = ResponseWriter::new(&mut self.output.ready, self.client.version, 0);
        writer.error(&ErrorBody::protocol(message));
        writer.finish();
        self.close();
    }
}
