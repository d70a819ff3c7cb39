//! Outbound connection task: connects, performs the handshake, writes queued messages in batches
//! and reads responses.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_platform::net::Stream;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::WaiterSlot;

use super::{OutboundConnection, OutgoingMessage};
use crate::compression::{Compression, Decompressor};
use crate::error::{Failure, Rejection, RequestError};
use crate::fragment::Reassembler;
use crate::frame::{Decoded, FrameWriter, body_bytes_max, next_frame};
use crate::handler::Peer;
use crate::handshake::validate_welcome;
use crate::message::{self, Message, MessageHeader, MessageReader};
use crate::pending::PendingRequest;
use crate::progress::ProgressExchange;
use crate::shared::Shared;
use crate::traffic_meter::TrafficMeter;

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
    let connect_result = with_timeout(
        &connection.shared,
        connection.shared.limits.connect_timeout,
        connect(&connection),
    )
    .await;
    let close_reason = match connect_result {
        Ok(Ok((stream, input, peer, compression))) => {
            connection.on_connected(peer.clone());
            tracing::debug!(peer = %connection.target.address, channel = connection.channel.name(), "connected");
            SocketTask::new(connection.clone(), stream, input, compression, &peer).await
        }
        Ok(Err(close_reason)) | Err(close_reason) => close_reason,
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

/// Runs `future` until it completes, `limit` elapses or the node shuts down.
async fn with_timeout<T>(
    shared: &Shared,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Result<T, CloseReason> {
    let mut future = std::pin::pin!(future);
    let mut timeout = shared.runtime.sleep(limit);
    let mut slot = WaiterSlot::default();
    let result = poll_fn(|context| {
        if shared.tasks.stop_flag().poll(&mut slot, context.waker()) {
            return Poll::Ready(Err(CloseReason::Stopped));
        }
        if let Poll::Ready(result) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(result));
        }
        timeout.as_mut().poll(context).map(|()| {
            Err(CloseReason::Failed(Arc::from(format!("no handshake response within {limit:?}"))))
        })
    })
    .await;
    shared.tasks.stop_flag().unregister(&mut slot);
    result
}

type EstablishedConnection = (Box<dyn Stream>, BytesMut, Peer, Compression);

async fn connect(connection: &OutboundConnection) -> Result<EstablishedConnection, CloseReason> {
    let shared = &connection.shared;
    let address = connection.target.address;
    let mut stream = match shared.network.connect(address).await {
        Ok(stream) => stream,
        Err(error) => return Err(CloseReason::io("cannot connect", &error)),
    };
    let mut compression = Compression::default();
    if connection.may_compress {
        compression = shared.compression_for(connection.target.host_id, None);
    }
    let hello = shared.hello(connection.target.host_id, connection.channel, compression.codecs);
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
    let peer = Peer {
        host_id: welcome.identity.host_id,
        address: welcome.identity.address,
        remote: address,
        cluster_id: welcome.identity.cluster_id,
        feature_level: welcome.identity.feature_level,
        channel: connection.channel,
    };
    compression.restrict(welcome.codecs);
    Ok((stream, input, peer, compression))
}

/// Drives the socket of an established connection.
struct SocketTask {
    connection: Arc<OutboundConnection>,
    stream: Box<dyn Stream>,
    input: BytesMut,
    writer: FrameWriter,
    decompressor: Decompressor,
    traffic: TrafficMeter,
    progress: ProgressExchange,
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
    fn new(
        connection: Arc<OutboundConnection>,
        stream: Box<dyn Stream>,
        input: BytesMut,
        compression: Compression,
        peer: &Peer,
    ) -> Self {
        let idle_timeout = connection.shared.limits.idle_timeout;
        // Computed before the timer is created, so the timer cannot fire before it.
        let idle_deadline = connection.shared.now() + idle_timeout;
        let idle_timer = connection.shared.runtime.sleep(idle_timeout);
        SocketTask {
            connection,
            stream,
            input,
            writer: FrameWriter::new(compression.codecs),
            traffic: TrafficMeter::new(peer.host_id, compression.is_enabled()),
            decompressor: Decompressor::new(compression),
            progress: ProgressExchange::new(peer.host_id),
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
        let is_written = self.writer.len() == 0;
        self.connection.next_batch(&mut self.batch, is_written, context.waker())?;
        if self.batch.is_empty() {
            return Ok(false);
        }
        let now = self.connection.shared.now();
        let count = self.batch.len() as u64;
        for message in self.batch.drain(..) {
            let header = MessageHeader {
                verb: message.verb as u8,
                id: message.id,
                remaining: message.deadline.saturating_sub(now),
                trace: message.trace,
                forward_to: message.forward_to,
            };
            message::put_request(self.writer.begin(), &header, &message.payload);
            self.writer.kind = message.verb.into();
            self.writer.end();
        }
        self.progress.append(&self.connection.shared, &mut self.writer);
        self.traffic.finish_frames(&self.connection.shared, &mut self.writer);
        self.connection.increment_counters(
            &self.connection.counters.sent,
            &self.connection.shared.metrics.sent,
            count,
        );
        Ok(true)
    }

    /// Writes as much as possible and returns whether the output is empty.
    fn write(&mut self, context: &mut Context<'_>) -> Result<bool, CloseReason> {
        while self.writer.len() > 0 {
            match self.stream.poll_write(context, self.writer.bytes()) {
                Poll::Ready(Ok(0)) => {
                    return Err(CloseReason::io("cannot write", &io::ErrorKind::WriteZero.into()));
                }
                Poll::Ready(Ok(sent)) => {
                    let connection = &self.connection;
                    connection.counters.sent_bytes.fetch_add(sent as u64, Ordering::Relaxed);
                    let total = &connection.shared.metrics.sent_bytes[connection.channel.index()];
                    total.add(sent as u64, self.traffic.is_compressed);
                    self.writer.advance(sent);
                }
                Poll::Ready(Err(error)) => return Err(CloseReason::io("cannot write", &error)),
                Poll::Pending => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Dispatches the responses in every complete frame.
    fn dispatch_responses(&mut self) -> Result<(), CloseReason> {
        let max = body_bytes_max(self.connection.shared.limits.message_bytes_max);
        loop {
            let body = match next_frame(&mut self.input, max, usize::MAX, &mut self.decompressor) {
                Ok(Decoded::Body(body)) => body,
                Ok(Decoded::Incomplete { .. }) => break,
                Err(error) => return Err(corruption_error(&error)),
            };
            let mut messages = MessageReader::new(body);
            while let Some(message) = messages.next().map_err(|error| corruption_error(&error))? {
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
                    Message::Progress(progress) => {
                        self.progress.receive(&self.connection.shared, progress);
                    }
                    Message::Request(..) => {
                        return Err(corruption_error(
                            &"unexpected request on an outbound connection",
                        ));
                    }
                }
            }
        }
        self.connection.on_responses(&self.response_ids, &mut self.requests);
        let metrics = &self.connection.shared.metrics;
        let count = self.response_ids.len() as u64;
        self.connection.increment_counters(
            &self.connection.counters.received,
            &metrics.received,
            count,
        );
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
            let was_full = self.writer.len() > 0;
            let has_batch = self.encode_batch(context)?;
            let is_written = self.write(context)?;
            match self.stream.poll_read(context, &mut self.input, READ_BYTES) {
                Poll::Ready(Ok(0)) => {
                    return Err(CloseReason::Failed(Arc::from("peer closed the connection")));
                }
                Poll::Ready(Ok(bytes_read)) => {
                    let OutboundConnection { counters, shared, channel, .. } = &*self.connection;
                    counters.received_bytes.fetch_add(bytes_read as u64, Ordering::Relaxed);
                    let total = &shared.metrics.received_bytes[channel.index()];
                    total.add(bytes_read as u64, self.traffic.is_compressed);
                    self.dispatch_responses()?;
                }
                Poll::Ready(Err(error)) => return Err(CloseReason::io("cannot read", &error)),
                // Poll the queue again, to fetch more messages or to register as idle.
                Poll::Pending if (has_batch || was_full) && is_written => {}
                Poll::Pending => {
                    return Ok(if self.poll_idle(is_new_waker, context) {
                        Poll::Ready(CloseReason::Idle)
                    } else {
                        Poll::Pending
                    });
                }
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
            let idle_time = now.saturating_sub(self.connection.last_used_at());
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

fn corruption_error(error: &dyn std::fmt::Display) -> CloseReason {
    CloseReason::Corrupt(Arc::from(error.to_string()))
}

impl Future for SocketTask {
    type Output = CloseReason;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CloseReason> {
        self.poll_io(context).unwrap_or_else(Poll::Ready)
    }
}

impl Drop for SocketTask {
    fn drop(&mut self) {
        self.connection.shared.tasks.stop_flag().unregister(&mut self.stop_slot);
    }
}
