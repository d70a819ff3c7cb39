//! A client connection as an I/O-free state machine.
//!
//! Bytes enter through [`Connection::input`], are processed by [`Connection::run_turn`] and leave
//! through [`Connection::output`]. Requests start in order, except for the batches of a saturated
//! connection (`offload.rs`) and expensive reads (`expensive.rs`). A response is sent:
//! - immediately, after the responses that are already ready,
//! - when the commit log watermark reaches its position (held in `output.rs`), or
//! - when its deferred request completes ([`Connection::complete`]).
//!
//! [`Connection`] sequences these parts, each of which owns its state:
//!
//! | Part | Responsibility |
//! | --- | --- |
//! | `Input`, `Backlog` | Buffer and frame the received bytes, and measure how long they wait |
//! | `Login` | Authenticates the client |
//! | `Admission` | Sheds late requests, and pauses after rejections |
//! | `InFlight` | Counts and limits the requests that have no response yet |
//! | `Offload`, `ExpensiveQueue` | Hand requests to other threads |
//! | `Output` | Holds responses for the commit log, records their latency and encodes them |
//!
//! A connection stops accepting input while it has too many deferred requests, held responses or
//! unsent bytes, so its memory is bounded regardless of the client's behavior. Total memory across
//! connections is bounded too (`memory.rs`). At a memory limit, a client that set
//! `THROW_ON_OVERLOAD` in STARTUP receives OVERLOADED errors; otherwise the connection pauses. A
//! client that does not read its responses is paused in either case. Any client receives OVERLOADED
//! for requests that keep queueing for most of their timeout (`shedding.rs`).

mod admission;
mod backlog;
mod backoff;
mod backpressure;
mod deferred;
mod dispatch;
mod expensive;
mod handshake;
mod in_flight;
mod input;
mod login;
mod offload;
mod output;
mod requests;
mod shedding;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::frame::EVENT_STREAM;
use cql_lite::wire::{ErrorBody, EventKind, FrameHeader, ProtocolVersion, Response};
use helenus_platform::budget::Budget;
use helenus_platform::clock::Clock;
use helenus_platform::memory::MemoryPool;
use helenus_platform::signal::WaiterSlot;
use helenus_request::workload::TableRecorder;

pub(super) use backoff::ResumeSchedule;
pub(super) use deferred::{CompletedRequest, DeferredRequest};
pub(super) use expensive::ExpensiveRequest;
pub(super) use offload::OffloadedBatch;

use crate::authenticator::{Authenticator, Refusal};
use crate::clients::{ClientRegistration, Clients};
use crate::events::{EventHub, Subscription};
use crate::handler::{Client, DeferredResponse, Handler};
use crate::limits::Limits;
use crate::memory::{ConnectionReservation, ResponseMemory};
use crate::metrics::ServerMetrics;
use admission::Admission;
use backlog::Backlog;
use dispatch::WrittenResponse;
use expensive::ExpensiveQueue;
use in_flight::InFlight;
use input::{Decoded, Input};
use login::{LOGIN_FRAME_BYTES_MAX, Login};
use offload::Offload;
use output::{Output, put_error};
pub use shedding::shed_error;

/// Fixed budget cost of every request.
const REQUEST_WORK_UNITS: u64 = 16;

/// The time after which a turn ends, even if it has work units left.
pub(super) const TURN_TIME_MAX: Duration = Duration::from_millis(2);

/// Services shared by all connections of a server.
#[derive(Clone)]
pub struct Services {
    /// Executes requests.
    pub handler: Arc<dyn Handler>,
    /// Verifies credentials. Without one, clients are anonymous and need not log in.
    pub authenticator: Option<Arc<dyn Authenticator>>,
    /// Decides whether clients are refused. Without it, they never are.
    pub refusal: Option<Refusal>,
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

/// The outcome of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnOutcome {
    /// More work is ready, but other tasks should run first.
    Yield,
    /// Approximately this many more bytes must be read.
    NeedInput(usize),
    /// A limit was reached: responses must be sent or deferred requests must complete.
    Blocked,
    /// No further requests are accepted.
    Closing,
}

/// The amount that a connection may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCapacity {
    /// Read at most this many bytes.
    Bytes(usize),
    /// The partial frame was rejected. Run another turn.
    Rejected,
    /// No memory is available. The waker is woken when some may be.
    Exhausted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionStage {
    AwaitingStartup,
    /// AUTHENTICATE has been sent.
    Authenticating,
    Ready,
    /// New requests are not accepted; accepted ones still get responses.
    Draining,
    /// Protocol violation: only responses that are already ready are sent.
    Closing,
}

/// The state machine of one client connection.
pub struct Connection {
    pub(super) services: Services,
    pub(super) client: Client,
    stage: ConnectionStage,
    login: Login,
    input: Input,
    output: Output,
    /// Buffer for decompressed frame bodies.
    scratch: Vec<u8>,
    offload: Offload,
    expensive: ExpensiveQueue,
    backlog: Backlog,
    admission: Admission,
    in_flight: InFlight,
    /// The time at which the current request started.
    pub(super) now: Duration,
    turn_started_at: Duration,
    subscription: Option<(Subscription, Vec<EventKind>)>,
    registration: ClientRegistration,
    /// Memory reserved for this connection's buffers.
    reservation: ConnectionReservation,
    /// Memory account for deferred responses.
    response_memory: Arc<ResponseMemory>,
    /// Unread bytes of a frame whose memory is already reserved.
    reserved_read_bytes: usize,
    /// Whether the socket failed to accept all pending output.
    has_unsent_output: bool,
    memory_slot: WaiterSlot,
    /// Total bytes received and sent.
    pub(super) transferred_bytes: u64,
}

impl Connection {
    /// Creates a connection for the client at `address`, awaiting STARTUP.
    pub fn new(services: Services, address: SocketAddr) -> Self {
        let version = ProtocolVersion::LATEST;
        let registration = services.clients.register(address);
        let now = services.clock.monotonic();
        Connection {
            reservation: ConnectionReservation::new(&services.memory),
            response_memory: ResponseMemory::new(
                services.memory.clone(),
                services.limits.config.connection_bytes_in_flight_max,
            ),
            reserved_read_bytes: 0,
            has_unsent_output: false,
            memory_slot: WaiterSlot::default(),
            transferred_bytes: 0,
            in_flight: InFlight::new(&services.limits, now),
            output: Output::new(TableRecorder::new(services.metrics.tables.clone())),
            services,
            client: Client {
                address,
                id: address.into(),
                identity: helenus_request::identity::Identity::Anonymous,
                version,
                keyspace: None,
                options: Arc::new([]),
                metadata_refresh: Default::default(),
                timeout: None,
                driver_timeout: None,
                connected_at: Some(now),
            },
            stage: ConnectionStage::AwaitingStartup,
            login: Login::default(),
            input: Input::default(),
            scratch: Vec::new(),
            offload: Offload::default(),
            expensive: ExpensiveQueue::default(),
            backlog: Backlog::default(),
            admission: Admission::default(),
            now: Duration::ZERO,
            turn_started_at: Duration::ZERO,
            subscription: None,
            registration,
        }
    }

    /// Returns the buffer to append received bytes to.
    pub fn input(&mut self) -> &mut BytesMut {
        self.input.raw()
    }

    /// Returns whether STARTUP and login have completed and requests are being accepted.
    pub fn is_ready(&self) -> bool {
        self.stage == ConnectionStage::Ready
    }

    /// Stops accepting requests. Accepted requests still get responses.
    pub fn drain(&mut self) {
        if self.stage != ConnectionStage::Closing {
            self.stage = ConnectionStage::Draining;
        }
    }

    /// Stops accepting requests and abandons those in flight.
    fn close(&mut self) {
        self.stage = ConnectionStage::Closing;
    }

    /// Returns whether all work is finished and the socket can be closed.
    pub fn is_done(&self) -> bool {
        let is_flushed = self.output.unsent_bytes() == 0;
        match self.stage {
            ConnectionStage::AwaitingStartup
            | ConnectionStage::Authenticating
            | ConnectionStage::Ready => false,
            ConnectionStage::Draining => {
                is_flushed && self.in_flight.count() == 0 && !self.output.has_held()
            }
            ConnectionStage::Closing => is_flushed,
        }
    }

    /// Executes buffered requests, up to the limits of one turn.
    pub fn run_turn(&mut self) -> TurnOutcome {
        self.now = self.services.clock.monotonic();
        self.turn_started_at = self.now;
        self.reserved_read_bytes = 0;
        self.backlog.resume(self.now);
        self.offload.load.advance(self.now);
        let outcome = self.process_frames();
        self.offload.seal_batch(&self.services, &mut self.in_flight);
        outcome
    }

    fn process_frames(&mut self) -> TurnOutcome {
        let mut budget = Budget::new(self.services.limits.turn_work_units);
        let mut inline_requests = 0;
        while inline_requests < self.services.limits.turn_requests_max {
            let offloaded_requests = self.offload.total_requests;
            if self.is_closing() {
                return TurnOutcome::Closing;
            }
            if self.response_memory.take_rejection() && !self.admission.throws_on_overload {
                self.admission.backoff.start(&self.services, self.now);
            }
            if self.is_blocked() {
                return TurnOutcome::Blocked;
            }
            let segment_bytes_max =
                if self.needs_login() { LOGIN_FRAME_BYTES_MAX } else { usize::MAX };
            match self.input.next(self.body_bytes_max(), segment_bytes_max) {
                Decoded::Frame(header) => self.process_frame(header, &mut budget),
                Decoded::TooLong(header) => self.reject_oversized(&header),
                Decoded::UnknownVersion { version, stream } => {
                    handshake::reject_version(version, stream, &mut self.output);
                    self.close();
                }
                Decoded::Incomplete(missing_bytes) => return TurnOutcome::NeedInput(missing_bytes),
                Decoded::Corrupt(error) => self.reject_corrupt(&error.message),
            }
            // Offloaded requests are limited by the number of batches instead.
            if self.offload.total_requests == offloaded_requests {
                inline_requests += 1;
                budget.spend(REQUEST_WORK_UNITS);
            }
            if budget.is_exhausted() || self.turn_time() >= TURN_TIME_MAX {
                break;
            }
        }
        if self.is_closing() { TurnOutcome::Closing } else { TurnOutcome::Yield }
    }

    fn is_closing(&self) -> bool {
        matches!(self.stage, ConnectionStage::Draining | ConnectionStage::Closing)
    }

    fn body_bytes_max(&self) -> usize {
        let limits = &self.services.limits;
        match self.stage {
            ConnectionStage::Ready => limits.config.frame_bytes_max,
            _ if self.needs_login() => LOGIN_FRAME_BYTES_MAX.min(limits.config.frame_bytes_max),
            _ => limits.first_frame_bytes_max.min(limits.config.frame_bytes_max),
        }
    }

    /// Returns whether another turn would execute a request or report missing input.
    pub fn can_make_progress(&self) -> bool {
        !self.is_closing() && !self.is_blocked()
    }

    /// Returns how long the latest turn has run.
    pub(super) fn turn_time(&self) -> Duration {
        self.now.saturating_sub(self.turn_started_at)
    }

    /// Applies the client's current service level to its further requests.
    pub(super) fn refresh_service_level(&mut self) {
        let level = self.services.handler.service_level(&self.client.identity).unwrap_or_default();
        self.client.id = self.client.id.in_level(level.id);
        self.client.timeout = level.timeout;
        self.admission.shedder.set_level(&level);
    }

    pub(super) fn set_throttled(&mut self, is_throttled: bool) {
        self.admission.is_throttled = is_throttled;
    }

    /// Returns whether any request is deferred or running on another thread.
    pub(super) fn has_requests_in_flight(&self) -> bool {
        self.in_flight.count() > 0
    }

    pub(super) fn has_held_responses(&self) -> bool {
        self.output.has_held()
    }

    /// Returns the limits that apply to this connection.
    pub fn limits(&self) -> &Limits {
        &self.services.limits
    }

    /// Returns whether the output has capacity for deferred responses and events.
    pub fn can_accept_responses(&self) -> bool {
        !self.is_output_full()
    }

    /// Drains the newly deferred requests. Pass each result to [`Connection::complete`].
    pub(super) fn drain_new_deferred(&mut self) -> std::vec::Drain<'_, DeferredRequest> {
        self.in_flight.new_deferred.drain(..)
    }

    /// Accepts the response of a deferred request.
    pub(super) fn complete(&mut self, request: CompletedRequest) {
        let CompletedRequest { response, timing, restart, has_panicked } = request;
        self.in_flight.remove(1, &self.services.metrics);
        self.services.metrics.panics.add(has_panicked.into());
        self.now = self.services.clock.monotonic();
        if let Some(saved) = restart {
            return self.queue_expensive(*saved);
        }
        let DeferredResponse { stream, frame, hold_until, keyspace, .. } = response;
        let latency = self.now.saturating_sub(timing.started_at);
        self.in_flight.record_response(&self.services.limits, self.now, latency, frame.len());
        let start = self.output.ready.len();
        self.output.put(frame);
        self.account_memory();
        self.finish_response(start, WrittenResponse { stream, hold_until, keyspace, timing });
    }

    /// Forwards the events that the client registered for. `waker` is woken on the next event.
    pub fn forward_events(&mut self, waker: &Waker) {
        let Some((mut subscription, kinds)) = self.subscription.take() else { return };
        subscription.register(waker);
        // A client that does not read receives no events, and is closed once it lags too far.
        while self.can_accept_responses() {
            match subscription.try_next() {
                Ok(Some(event)) if kinds.contains(&event.kind()) && self.may_receive_events() => {
                    let event = self.services.events.for_client(&event, self.client.address);
                    self.respond(EVENT_STREAM, &Response::Event(event));
                    self.services.metrics.events.increment();
                }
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

    /// Returns the bytes to send. Report progress with [`Connection::record_sent`].
    pub fn output(&mut self) -> &[u8] {
        self.output.flush();
        &self.output.wire
    }

    /// Records that `bytes` were appended to [`Connection::input`].
    pub fn record_received(&mut self, bytes: usize) {
        self.backlog.record_read(self.now, bytes);
        self.count_received(bytes);
    }

    fn count_received(&mut self, bytes: usize) {
        self.transferred_bytes += bytes as u64;
        self.services.metrics.received.add(bytes as u64);
    }

    /// Discards the first `bytes` of the output after they have been sent.
    pub fn record_sent(&mut self, bytes: usize) {
        self.services.metrics.sent.add(bytes as u64);
        self.transferred_bytes += bytes as u64;
        self.output.record_sent(bytes);
    }

    fn reject_oversized(&mut self, header: &FrameHeader) {
        let message = format!(
            "Request is too big: length {} exceeds maximum allowed length {}.",
            header.body_bytes,
            self.body_bytes_max()
        );
        self.respond(header.stream, &Response::Error(ErrorBody::invalid(message)));
        if !self.is_ready() {
            self.close();
        }
    }

    /// Rejects corrupt input and closes the connection. The stream id is unknown, so the error is
    /// sent on stream 0, as in Cassandra.
    fn reject_corrupt(&mut self, message: &str) {
        // Clients that have not logged in must not be able to flood the log.
        if !self.needs_login() {
            tracing::warn!(client = %self.client.address, "closing connection: {message}");
        }
        put_error(&mut self.output.ready, self.client.version, 0, &ErrorBody::protocol(message));
        self.close();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.response_memory.client().close();
        if self.in_flight.count() > 0 && self.response_memory.client().has_sent_filter() {
            self.services.handler.cancel_remote_work(self.client.id);
        }
        self.output.unregister(&self.services);
        self.services.memory.freed().unregister(&mut self.memory_slot);
        self.in_flight.remove(self.in_flight.count(), &self.services.metrics);
        self.admission.set_paused(false, &self.services);
    }
}
