//! Outbound connection task: connects, performs the handshake, writes queued messages in batches
//! and reads responses.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::WaiterSlot;

use super::{OutboundConnection, OutgoingMessage};
use crate::compression::Compression;
use crate::error::{Failure, Rejection, RequestError};
use crate::fragment::Reassembler;
use crate::frame::Decoded;
use crate::handler::Peer;
use crate::handshake::{Hello, SUPPORTED_VERSIONS, validate_welcome};
use crate::link::Link;
use crate::message::{self, Message, MessageHeader, next_message};
use crate::pending::PendingRequest;

/// Write and read rounds per poll before yielding.
const ROUNDS_MAX: usize = 4;
/// Size of one socket read.
const READ_BYTES: usize = 64 << 10;

/// The reason a connection closed.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The idle timeout expired.
    Idle,
    /// The connection broke or could not be opened.
    Failed(Arc<str>),
    /// Either side rejected the handshake.
    Rejected(Rejection),
    /// The peer sent corrupt or malformed data.
    Corrupt(Arc<str>),
    /// This node is shutting down.
    Stopped,
}

impl CloseReason {
    pub(super) fn message(&self) -> Arc<str> {
        match self {
            CloseReason::Idle => Arc::from("connection idle"),
            CloseReason::Failed(message) | CloseReason::Corrupt(message) => message.clone(),
            CloseReason::Rejected(rejection) => Arc::from(rejection.text.as_str()),
            CloseReason::Stopped => Arc::from("this node is shutting down"),
        }
    }

    fn io(context: &str, error: &io::Error) -> CloseReason {
        CloseReason::Failed(Arc::from(format!("{context}: {error}")))
    }
}

/// Connects and drives the socket until it closes.
pub(super) async fn run(connection: Arc<OutboundConnection>) {
    let close_reason = match connect_in_time(&connection).await {
        Ok((link, peer)) => {
            connection.on_connected(peer);
            tracing::debug!(peer = %connection.target.address, channel = connection.channel.name(), "connected");
            let mut task = SocketTask::new(connection.clone(), link);
            poll_fn(|context| task.poll_io(context).unwrap_or_else(Poll::Ready)).await
        }
        Err(close_reason) => close_reason,
    };
    if !matches!(close_reason, CloseReason::Idle) {
        log_close(&connection, &close_reason);
        connection.on_disconnected(&close_reason);
    }
}

fn log_close(connection: &OutboundConnection, close_reason: &CloseReason) {
    let peer = connection.target.address;
    let channel = connection.channel.name();
    match close_reason {
        CloseReason::Idle | CloseReason::Stopped => {}
        // Routine whenever a peer joins or restarts. Gossip logs the peers that go down.
        CloseReason::Failed(message) => {
            tracing::debug!(%peer, channel, "outbound connection failed: {message}")
        }
        CloseReason::Rejected(Rejection { reason, text, .. }) => {
            if reason.is_some_and(|reason| !reason.needs_operator_action()) {
                tracing::debug!(%peer, channel, "handshake rejected: {text}");
            } else if let Some(suppressed) = connection.shared.check_log_rate_limit() {
                tracing::warn!(%peer, channel, suppressed, "handshake rejected: {text}");
            }
        }
        CloseReason::Corrupt(message) => {
            connection.shared.metrics.corrupted.increment();
            if let Some(suppressed) = connection.shared.check_log_rate_limit() {
                tracing::warn!(
                    %peer, channel, suppressed,
                    "closed outbound connection: {message}; if this recurs, check the network \
                     and the peer's memory"
                );
            }
        }
    }
}

/// Connects, unless the timeout elapses or the node shuts down first.
async fn connect_in_time(connection: &OutboundConnection) -> Result<(Link, Peer), CloseReason> {
    let shared = &connection.shared;
    let limit = shared.limits.connect_timeout;
    let connecting = pin!(connect(connection));
    match shared.tasks.unless_stopped(select(connecting, shared.runtime.sleep(limit))).await {
        Ok(Either::Left((result, _))) => result,
        Ok(Either::Right(_)) => {
            Err(CloseReason::Failed(Arc::from(format!("no handshake response within {limit:?}"))))
        }
        Err(_) => Err(CloseReason::Stopped),
    }
}

async fn connect(connection: &OutboundConnection) -> Result<(Link, Peer), CloseReason> {
    let shared = &connection.shared;
    let address = connection.target.address;
    let stream = shared.network.connect(address).await;
    let mut stream = stream.map_err(|error| CloseReason::io("cannot connect", &error))?;
    let mut compression = Compression::default();
    if connection.may_compress {
        compression = shared.compression_for(connection.target.host_id, None);
    }
    let hello = Hello {
        versions: SUPPORTED_VERSIONS,
        identity: shared.identity(),
        instance: shared.instance,
        expected_host_id: connection.target.host_id,
        channel: connection.channel as u8,
        codecs: compression.codecs,
        cluster_name_crc: shared.admission.cluster_name_crc(),
        nonce: None,
    };
    let mut input = BytesMut::new();
    let authentication = &shared.limits.authentication;
    let response = authentication.initiate(&mut *stream, &mut input, hello, &*shared.random).await;
    let welcome = match response {
        Ok(Ok(welcome)) => welcome,
        Ok(Err(rejection)) => {
            shared.admission.observe_rejection(address, &rejection);
            return Err(CloseReason::Rejected(rejection));
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            let context = "invalid handshake response; check the peer's address and port";
            return Err(CloseReason::Corrupt(Arc::from(format!("{context} ({error})"))));
        }
        Err(error) => {
            return Err(CloseReason::io("peer closed the connection during the handshake", &error));
        }
    };
    validate_welcome(&hello, &welcome).map_err(CloseReason::Rejected)?;
    shared.admission.check(welcome.identity.host_id).map_err(CloseReason::Rejected)?;
    let peer = Peer::new(welcome.identity, address, connection.channel);
    compression.restrict(welcome.codecs);
    let counters = connection.counters.clone();
    Ok((Link::new(shared.clone(), &peer, counters, stream, input, compression), peer))
}

/// Drives the socket of an established connection.
struct SocketTask {
    connection: Arc<OutboundConnection>,
    link: Link,
    batch: Vec<OutgoingMessage>,
    /// Scratch buffers: the ids, results and matching requests of received responses.
    response_ids: Vec<u64>,
    results: Vec<Result<Bytes, Failure>>,
    requests: Vec<Option<PendingRequest>>,
    reassembler: Reassembler,
    stop_slot: WaiterSlot,
    /// Fires at the next idle check.
    idle_timer: BoxFuture<'static, ()>,
    idle_deadline: Duration,
    /// The waker registered with the stop signal and the idle timer.
    waker: Option<Waker>,
}

impl SocketTask {
    fn new(connection: Arc<OutboundConnection>, link: Link) -> Self {
        let idle_timeout = connection.shared.limits.idle_timeout;
        // Computed before the timer is created, so the timer cannot fire before it.
        let idle_deadline = connection.shared.now() + idle_timeout;
        let idle_timer = connection.shared.runtime.sleep(idle_timeout);
        SocketTask {
            connection,
            link,
            batch: Vec::new(),
            response_ids: Vec::new(),
            results: Vec::new(),
            requests: Vec::new(),
            reassembler: Reassembler::default(),
            stop_slot: WaiterSlot::default(),
            idle_timer,
            idle_deadline,
            waker: None,
        }
    }

    /// Encodes the next batch of queued messages and returns whether there were any.
    fn encode_batch(&mut self, context: &mut Context<'_>) -> Result<bool, CloseReason> {
        let is_written = self.link.out.len() == 0;
        self.connection.next_batch(&mut self.batch, is_written, context.waker())?;
        if self.batch.is_empty() {
            return Ok(false);
        }
        let now = self.connection.shared.now();
        let count = self.batch.len();
        for message in self.batch.drain(..) {
            let header = MessageHeader {
                verb: message.verb as u8,
                id: message.id,
                remaining: message.deadline.saturating_sub(now),
                trace: message.trace,
                forward_to: message.forward_to,
            };
            message::put_request(self.link.out.begin(), &header, &message.payload);
            self.link.out.kind = message.verb.into();
            self.link.out.end();
        }
        self.link.finish_frames();
        self.link.count_sent(count);
        Ok(true)
    }

    /// Dispatches the responses in every complete frame.
    fn dispatch_responses(&mut self) -> Result<(), CloseReason> {
        while let Decoded::Body(mut body) = self.link.next_frame(usize::MAX).map_err(corruption)? {
            while let Some(message) = next_message(&mut body).map_err(corruption)? {
                match message {
                    Message::Response(id, result) => {
                        self.response_ids.push(id);
                        self.results.push(self.reassembler.finish(id, result));
                    }
                    Message::Fragment(id, fragment) => {
                        let max = self.connection.shared.limits.reassembly_bytes_max;
                        if let Some(failure) = self.reassembler.add(id, &fragment, max) {
                            self.response_ids.push(id);
                            self.results.push(Err(failure));
                        }
                    }
                    Message::Progress(progress) => self.link.receive_progress(progress),
                    Message::Request(..) => {
                        return Err(corruption("unexpected request on an outbound connection"));
                    }
                }
            }
        }
        self.connection.on_responses(&self.response_ids, &mut self.requests);
        self.link.count_received(self.response_ids.len());
        self.response_ids.clear();
        for (request, result) in self.requests.drain(..).zip(self.results.drain(..)) {
            if let Some(request) = request {
                self.connection.respond(request, result.map_err(RequestError::Failed));
            }
        }
        Ok(())
    }

    fn poll_io(&mut self, context: &mut Context<'_>) -> Result<Poll<CloseReason>, CloseReason> {
        let tasks = &self.connection.shared.tasks;
        // Register with the stop signal only when the waker has changed.
        let is_new_waker =
            self.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker()));
        let is_stopped = if is_new_waker {
            self.waker = Some(context.waker().clone());
            tasks.stop_flag().poll(&mut self.stop_slot, context.waker())
        } else {
            tasks.is_stopping()
        };
        if is_stopped {
            return Ok(Poll::Ready(CloseReason::Stopped));
        }
        for _ in 0..ROUNDS_MAX {
            // Nothing is dequeued while the socket is full.
            let was_full = self.link.out.len() > 0;
            let has_batch = self.encode_batch(context)?;
            let written = self.link.write(context);
            let is_written = written.map_err(|error| CloseReason::io("cannot write", &error))?;
            match self.link.poll_read(context, READ_BYTES) {
                Poll::Ready(Ok(0)) => {
                    return Err(CloseReason::Failed(Arc::from("peer closed the connection")));
                }
                Poll::Ready(Ok(_)) => self.dispatch_responses()?,
                Poll::Ready(Err(error)) => return Err(CloseReason::io("cannot read", &error)),
                // Poll the queue again, to fetch more messages or to register as idle.
                Poll::Pending if (has_batch || was_full) && is_written => {}
                Poll::Pending if self.poll_idle(is_new_waker, context) => {
                    return Ok(Poll::Ready(CloseReason::Idle));
                }
                Poll::Pending => return Ok(Poll::Pending),
            }
        }
        context.waker().wake_by_ref();
        Ok(Poll::Pending)
    }

    /// Returns whether the connection was closed as idle. Polls the timer only when it is due or
    /// the waker has changed.
    fn poll_idle(&mut self, is_new_waker: bool, context: &mut Context<'_>) -> bool {
        let shared = &self.connection.shared;
        let now = shared.now();
        if !is_new_waker && now < self.idle_deadline {
            return false;
        }
        while self.idle_timer.as_mut().poll(context).is_ready() {
            let idle_time = now.saturating_sub(self.connection.state.lock().last_used_at);
            let remaining = shared.limits.idle_timeout.saturating_sub(idle_time);
            if remaining.is_zero() && self.connection.try_close_idle() {
                return true;
            }
            let remaining = remaining.max(Duration::from_secs(1));
            (self.idle_timer, self.idle_deadline) =
                (shared.runtime.sleep(remaining), now + remaining);
        }
        false
    }
}

fn corruption(error: impl std::fmt::Display) -> CloseReason {
    CloseReason::Corrupt(Arc::from(error.to_string()))
}

impl Drop for SocketTask {
    fn drop(&mut self) {
        self.connection.shared.tasks.stop_flag().unregister(&mut self.stop_slot);
    }
}
