//! Inbound connection task: reads frames, dispatches messages and writes responses in batches.
//!
//! A response is sent immediately, when the watermark reaches its position, or when its
//! deferred request completes. The connection stops reading while too many responses are held,
//! unsent or in progress, or while no memory is available for the next frame. Memory is therefore
//! bounded regardless of the peer's behavior, and backpressure fills the peer's queue.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::codec::Put;
use helenus_platform::held_responses::HeldResponses;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::WaiterSlot;
use helenus_platform::stop::StopFlag;
use helenus_telemetry::Span;

use super::Target;
use super::error::{Failure, RequestError};
use super::fragment;
use super::frame::Decoded;
use super::handler::{HandlerOutcome, IncomingMessage, Response, ResponseWriter};
use super::link::Link;
use super::message::{Message, MessageHeader, RESPONSE_HEADER_BYTES, next_message, put_failure};
use super::outbound::OutgoingMessage;
use super::registry::{InboundState, Registration};
use super::rpc::{Payload, Pong};
use super::shared::Shared;
use super::traffic::TrafficKind;
use super::verb::Verb;
use super::verb_registry::VerbRegistry;

/// Read and dispatch rounds per poll before yielding.
const ROUNDS_MAX: usize = 4;
/// Size of one socket read.
const READ_BYTES: usize = 64 << 10;
/// Input that a connection may buffer without a permit. A larger frame reserves its full size from
/// the node-wide pool before it is read, and stays in the socket while the pool is exhausted.
const UNRESERVED_BYTES: usize = 192 << 10;
/// Completed deferred requests that can be queued. Further ones wait on their own tasks.
const COMPLETION_QUEUE_CAPACITY: usize = 64;
/// Minimum time between the requests of a connection whose latency is measured.
const LATENCY_SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// Times one replica request of a connection at a time, including its wait for the commit log.
#[derive(Default)]
struct LatencySampler {
    request_id: Option<u64>,
    received_at: Duration,
}

impl LatencySampler {
    fn is_due(&self, verb: Verb, received_at: Duration) -> bool {
        self.request_id.is_none()
            && matches!(verb, Verb::Mutation | Verb::Read | Verb::Paxos)
            && received_at >= self.received_at + LATENCY_SAMPLE_INTERVAL
    }

    fn finish(&mut self, id: Option<u64>, shared: &Shared) {
        if id.is_some() && self.request_id == id {
            self.request_id = None;
            shared.metrics.replica_latency.record(shared.now().saturating_sub(self.received_at));
        }
    }
}

/// The outcome of a turn.
enum TurnOutcome {
    /// More messages are ready.
    More,
    /// `missing_bytes` more bytes are needed for a frame that requires `frame_bytes` of memory.
    NeedInput { missing_bytes: usize, frame_bytes: usize },
    /// A limit was reached; responses must drain first.
    Blocked,
}

/// A completed deferred request.
struct CompletedRequest {
    id: Option<u64>,
    kind: TrafficKind,
    deadline: Duration,
    payload_bytes: usize,
    response: Response,
    span: Option<Span>,
}

pub(super) struct InboundConnection {
    shared: Arc<Shared>,
    handler: Arc<VerbRegistry>,
    registration: Registration,
    link: Link,
    /// The rest of the frame being processed and its arrival time.
    frame: Option<(Bytes, Duration)>,
    /// Responses waiting for the commit log watermark, tagged with their request ids.
    held_responses: HeldResponses<(u64, TrafficKind, Option<Span>)>,
    latency: LatencySampler,
    completion_rx: Receiver<CompletedRequest>,
    /// Cloned for each deferred request.
    completion_tx: Sender<CompletedRequest>,
    deferred_count: usize,
    deferred_bytes: usize,
    /// Triggered on drop to cancel deferred requests.
    closed: Arc<StopFlag>,
    /// Memory reserved for a large frame until its messages are handled.
    frame_permit: MemoryPermit,
    /// Set while waiting for the rest of a large frame.
    frame_timer: Option<BoxFuture<'static, ()>>,
    /// Fires at the next idle check.
    idle_timer: BoxFuture<'static, ()>,
    idle_deadline: Duration,
    /// The waker registered with the stop and close signals and the idle timer.
    waker: Option<Waker>,
    /// Set at shutdown to bound the wait for outstanding responses.
    drain_timer: Option<BoxFuture<'static, ()>>,
    watermark_slot: WaiterSlot,
    memory_slot: WaiterSlot,
    stop_slot: WaiterSlot,
    close_slot: WaiterSlot,
}

impl InboundConnection {
    pub(super) fn new(
        shared: Arc<Shared>,
        handler: Arc<VerbRegistry>,
        registration: Registration,
        link: Link,
    ) -> Self {
        let (completion_tx, completion_rx) = bounded(COMPLETION_QUEUE_CAPACITY);
        InboundConnection {
            handler,
            registration,
            link,
            frame: None,
            held_responses: HeldResponses::default(),
            latency: LatencySampler::default(),
            completion_rx,
            completion_tx,
            deferred_count: 0,
            deferred_bytes: 0,
            closed: Arc::default(),
            frame_permit: shared.receive_memory.empty_permit(),
            frame_timer: None,
            // Computed before the timer is created, so the timer cannot fire before it.
            idle_deadline: shared.now() + max_idle_time(&shared),
            idle_timer: shared.runtime.sleep(max_idle_time(&shared)),
            waker: None,
            drain_timer: None,
            watermark_slot: WaiterSlot::default(),
            memory_slot: WaiterSlot::default(),
            stop_slot: WaiterSlot::default(),
            close_slot: WaiterSlot::default(),
            shared,
        }
    }

    fn state(&self) -> &InboundState {
        &self.registration.state
    }

    fn is_blocked(&self) -> bool {
        let limits = &self.shared.limits;
        self.drain_timer.is_some()
            || self.deferred_count >= limits.pending_max
            || self.deferred_bytes >= limits.response_buffer_bytes
            || self.held_responses.bytes() >= limits.response_buffer_bytes
            || self.link.out.len() >= limits.response_buffer_bytes
    }

    /// Handles up to one turn's worth of messages.
    fn run_turn(&mut self) -> io::Result<TurnOutcome> {
        let now = self.shared.now();
        let mut handled = 0;
        while handled < self.shared.limits.turn_messages_max {
            if self.is_blocked() {
                self.link.count_received(handled);
                return Ok(TurnOutcome::Blocked);
            }
            let Some((messages, received_at)) = &mut self.frame else {
                let memory = self.frame_permit.bytes().max(UNRESERVED_BYTES);
                match self.link.next_frame(memory).map_err(invalid_data)? {
                    Decoded::Body(body) => {
                        self.frame_timer = None;
                        self.frame = Some((body, now));
                        continue;
                    }
                    Decoded::Incomplete { missing_bytes, frame_bytes } => {
                        self.link.count_received(handled);
                        return Ok(TurnOutcome::NeedInput { missing_bytes, frame_bytes });
                    }
                }
            };
            let received_at = *received_at;
            let message = next_message(messages).map_err(invalid_data)?;
            if messages.is_empty() {
                self.frame = None;
                self.frame_permit.shrink(0);
            }
            match message {
                Some(Message::Request(header, payload)) => {
                    self.handle(&header, payload, received_at, now)
                }
                Some(Message::Progress(progress)) => {
                    self.link.receive_progress(progress);
                    continue;
                }
                Some(Message::Response(..) | Message::Fragment(..)) => {
                    return Err(invalid_data("unexpected response on an inbound connection"));
                }
                None => continue,
            }
            handled += 1;
        }
        self.link.count_received(handled);
        Ok(TurnOutcome::More)
    }

    /// Returns the message's verb, or the failure to respond with if it cannot be dispatched.
    fn validate(&self, header: &MessageHeader) -> Result<Verb, Failure> {
        let Some(verb) = Verb::from_code(header.verb) else {
            return Err(Failure::new(
                Failure::UNKNOWN_VERB,
                format!("unknown verb {}", header.verb),
            ));
        };
        let are_members = self.shared.is_member() && self.state().peer.cluster_id.is_some();
        if !are_members && !verb.is_allowed_before_membership() {
            return Err(Failure::new(
                Failure::NOT_A_MEMBER,
                format!("{verb:?} requires both nodes to be cluster members"),
            ));
        }
        Ok(verb)
    }

    fn handle(
        &mut self,
        header: &MessageHeader,
        payload: Bytes,
        received_at: Duration,
        now: Duration,
    ) {
        let deadline = received_at + header.remaining;
        if header.remaining.is_zero() || deadline <= now {
            if let Some(verb) = Verb::from_code(header.verb) {
                self.shared.metrics.record_drop(verb);
            }
            let channel = self.state().peer.channel.index();
            return self.shared.metrics.expired_before_handling[channel].increment();
        }
        self.link.out.kind =
            Verb::from_code(header.verb).map(TrafficKind::from).unwrap_or_default();
        let verb = match self.validate(header) {
            Ok(Verb::Ping) => {
                let pong = Pong { wall_micros: self.shared.clock.wall_micros() }.into_payload();
                return self.write_response(header.id, Ok(&pong), None, None);
            }
            Ok(verb) => verb,
            Err(failure) => {
                for forward in &header.forward_to {
                    self.write_response(Some(forward.id), Err(&failure), None, None);
                }
                return self.write_response(header.id, Err(&failure), None, None);
            }
        };
        let span = header.trace.as_deref().and_then(|parent| {
            let tracer = self.handler.tracer.get()?;
            Some(tracer.continue_trace(parent, format!("replica.{}", verb.name())))
        });
        if !header.forward_to.is_empty() {
            self.forward_request(verb, header, &payload, deadline, span.as_ref());
        }
        if self.latency.is_due(verb, received_at) && !self.handler.is_background(verb, &payload) {
            self.latency = LatencySampler { request_id: header.id, received_at };
        }
        let payload_bytes = payload.len();
        let trace = span.clone();
        let is_request = header.id.is_some();
        let message = IncomingMessage { verb, payload, deadline, trace, is_request };
        let peer = &self.registration.state.peer;
        let mut reply = ResponseWriter::new(self.link.out.begin(), header.id);
        let handler = &*self.handler;
        let outcome = catch_unwind(AssertUnwindSafe(|| handler.receive(peer, message, &mut reply)));
        match outcome {
            Ok(HandlerOutcome::Responded { hold_until }) if is_request => {
                let start = reply.finish(self.shared.limits.reassembly_bytes_max);
                self.finish_response(header.id, start, hold_until, span);
            }
            Ok(HandlerOutcome::Responded { hold_until }) => {
                reply.discard();
                // No response waits for this write, so start it now instead of leaving it buffered.
                if let Some(position) = hold_until
                    && let Some(log) = handler.commit_log()
                {
                    log.write_out(position);
                }
            }
            Ok(HandlerOutcome::NoResponse) => {
                reply.discard();
                self.latency.finish(header.id, &self.shared);
            }
            Ok(HandlerOutcome::Pending(future)) => {
                reply.discard();
                self.spawn_deferred(header.id, deadline, payload_bytes, future, span);
            }
            Err(_) => {
                reply.fail(&record_panic(&self.shared, peer.address));
                let start = reply.finish(self.shared.limits.reassembly_bytes_max);
                self.finish_response(header.id, start, None, span);
            }
        }
    }

    /// Forwards a request to its additional recipients.
    fn forward_request(
        &mut self,
        verb: Verb,
        header: &MessageHeader,
        payload: &[u8],
        deadline: Duration,
        span: Option<&Span>,
    ) {
        // Copy the payload so that the slowest recipient does not pin the read buffer.
        let payload = Bytes::copy_from_slice(payload);
        // The sender has already spread its partitions over its connections.
        let token = self.registration.id as i64;
        for forward in &header.forward_to {
            let message = OutgoingMessage::new(verb, token, payload.clone(), deadline);
            let target = Target { address: forward.address, host_id: Some(forward.host_id) };
            let forwarded = self.shared.request(&target, message, span);
            let response = Box::pin(async move {
                let result = forwarded.await.map_err(|error| match error {
                    RequestError::Failed(failure) => failure,
                    error => Failure::new(Failure::FORWARDING_FAILED, error.to_string()),
                });
                Response { result, hold_until: None }
            });
            self.shared.metrics.forwarded.increment();
            self.spawn_deferred(Some(forward.id), deadline, payload.len(), response, None);
        }
    }

    /// Runs a handler future on its own task. It is cancelled when the connection closes.
    fn spawn_deferred(
        &mut self,
        id: Option<u64>,
        deadline: Duration,
        payload_bytes: usize,
        future: BoxFuture<'static, Response>,
        span: Option<Span>,
    ) {
        self.deferred_count += 1;
        self.deferred_bytes += payload_bytes;
        self.state().pending.store(self.deferred_count, Ordering::Relaxed);
        let peer = self.state().peer.address;
        let closed = self.closed.clone();
        let shared = self.shared.clone();
        let completion_tx = self.completion_tx.clone();
        let kind = self.link.out.kind;
        let task = async move {
            let handled = AssertUnwindSafe(future).catch_unwind();
            let response = match select(closed.triggered(), handled).await {
                Either::Left(_) => return,
                Either::Right((Ok(response), _)) => response,
                Either::Right((Err(_), _)) => {
                    Response { result: Err(record_panic(&shared, peer)), hold_until: None }
                }
            };
            // Sending fails only if the connection has closed, so the response is not needed.
            let completed = CompletedRequest { id, kind, deadline, payload_bytes, response, span };
            let _ = completion_tx.send(completed).await;
        };
        self.shared.spawn_isolated("internode request", self.state().peer.channel, Box::pin(task));
    }

    /// Holds, fragments or commits the response that starts at offset `start` of the output.
    fn finish_response(
        &mut self,
        id: Option<u64>,
        start: usize,
        hold_until: Option<u64>,
        span: Option<Span>,
    ) {
        self.link.count_sent(1);
        let id = id.unwrap_or_default();
        let kind = self.link.out.kind;
        let out = self.link.out.begin();
        let watermark = || self.handler.commit_log().map_or(0, |log| log.watermark());
        let held_until = hold_until.filter(|until| *until > watermark());
        if held_until.is_none() {
            self.latency.finish(Some(id), &self.shared);
        }
        match (&span, held_until) {
            (Some(span), Some(position)) => span.wait_for_commit_log(position),
            (Some(span), None) => span.end(),
            (None, _) => {}
        }
        let needs_fragmenting =
            out.len() - start > RESPONSE_HEADER_BYTES + self.shared.limits.message_bytes_max;
        match held_until {
            _ if needs_fragmenting => {
                for message in fragment::split(out, start, id) {
                    match held_until {
                        Some(until) => {
                            self.held_responses.push(&message, until, (id, kind, span.clone()))
                        }
                        None => {
                            self.link.out.begin().extend_from_slice(&message);
                            self.link.out.end();
                        }
                    }
                }
            }
            Some(until) => {
                self.held_responses.push(
                    out.get(start..).unwrap_or_default(),
                    until,
                    (id, kind, span),
                );
                out.truncate(start);
            }
            None => self.link.out.end(),
        }
    }

    fn write_response(
        &mut self,
        id: Option<u64>,
        result: Result<&[u8], &Failure>,
        hold_until: Option<u64>,
        span: Option<Span>,
    ) {
        if id.is_none() {
            return;
        }
        let mut reply = ResponseWriter::new(self.link.out.begin(), id);
        match result {
            Ok(payload) => reply.put_bytes(payload),
            Err(failure) => reply.fail(failure),
        }
        let start = reply.finish(self.shared.limits.reassembly_bytes_max);
        self.finish_response(id, start, hold_until, span);
    }

    /// Writes the responses of completed deferred requests while there is capacity. Returns whether
    /// any may remain.
    fn poll_completions(&mut self, context: &mut Context<'_>) -> bool {
        while self.deferred_count > 0 {
            let limit = self.shared.limits.response_buffer_bytes;
            if self.link.out.len() >= limit || self.held_responses.bytes() >= limit {
                return true;
            }
            let Poll::Ready(Some(completed)) = self.completion_rx.poll_recv(context) else {
                return false;
            };
            self.deferred_count -= 1;
            self.deferred_bytes -= completed.payload_bytes.min(self.deferred_bytes);
            self.state().pending.store(self.deferred_count, Ordering::Relaxed);
            if completed.id.is_some() && completed.deadline <= self.shared.now() {
                self.shared.metrics.late_responses[self.state().peer.channel.index()].increment();
                self.latency.finish(completed.id, &self.shared);
                continue;
            }
            self.link.out.kind = completed.kind;
            let Response { result, hold_until } = completed.response;
            self.write_response(completed.id, result.as_deref(), hold_until, completed.span);
        }
        false
    }

    /// Starts the turn's commit log write and releases responses up to the watermark. If any
    /// remain, `waker` is woken when the watermark advances.
    fn release_held_responses(&mut self, waker: &Waker) {
        if self.held_responses.is_empty() {
            return;
        }
        let Some(log) = self.handler.commit_log() else { return };
        log.write_out(self.held_responses.max_position());
        self.release_up_to_watermark();
        if !self.held_responses.is_empty()
            && let Some(log) = self.handler.commit_log()
        {
            log.watermark_signal().register(&mut self.watermark_slot, waker);
            self.release_up_to_watermark();
        }
    }

    fn release_up_to_watermark(&mut self) {
        let Some(log) = self.handler.commit_log() else { return };
        // Read the failure first: positions reached before the log failed are still valid.
        let failure = log.failure();
        self.held_responses.release(log.watermark(), |message, (id, kind, span)| {
            self.link.out.kind = *kind;
            self.latency.finish(Some(*id), &self.shared);
            span.iter().for_each(Span::end);
            self.link.out.begin().extend_from_slice(message);
            self.link.out.end();
        });
        if let Some(failure) = failure {
            for (id, _, span) in self.held_responses.discard_all() {
                for span in span.iter() {
                    span.fail(failure.text.to_string());
                }
                put_failure(self.link.out.begin(), id, &failure);
                self.link.out.end();
            }
        }
    }

    fn should_close(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        // Register with the signals only when the waker has changed.
        let is_new_waker =
            self.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker()));
        let close = &self.registration.state.close;
        let stop = self.shared.tasks.stop_flag();
        let (is_closed, is_stopped) = if is_new_waker {
            self.waker = Some(context.waker().clone());
            (
                close.poll(&mut self.close_slot, context.waker()),
                stop.poll(&mut self.stop_slot, context.waker()),
            )
        } else {
            (close.is_triggered(), stop.is_triggered())
        };
        if is_closed {
            return Ok(true);
        }
        if self.drain_timer.is_none() && is_stopped {
            self.drain_timer = Some(self.shared.runtime.sleep(self.shared.limits.drain_timeout));
        }
        if let Some(timer) = &mut self.drain_timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Ok(true);
        }
        if let Some(timer) = &mut self.frame_timer
            && timer.as_mut().poll(context).is_ready()
        {
            let message = "timed out waiting for the rest of a large frame";
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        Ok(self.is_idle_expired(is_new_waker, context))
    }

    /// Returns whether the peer has been idle for too long. Polls the timer only when it is due or
    /// the waker has changed.
    fn is_idle_expired(&mut self, is_new_waker: bool, context: &mut Context<'_>) -> bool {
        let now = self.shared.now();
        if !is_new_waker && now < self.idle_deadline {
            return false;
        }
        while self.idle_timer.as_mut().poll(context).is_ready() {
            let idle_time = self.registration.state.idle_time(now);
            let remaining = max_idle_time(&self.shared).saturating_sub(idle_time);
            if remaining.is_zero() {
                return true;
            }
            (self.idle_timer, self.idle_deadline) =
                (self.shared.runtime.sleep(remaining), now + remaining);
        }
        false
    }

    /// Returns whether shutdown has begun and every accepted request has been responded to.
    fn is_drained(&self) -> bool {
        self.drain_timer.is_some()
            && self.deferred_count == 0
            && self.held_responses.is_empty()
            && self.link.out.len() == 0
    }

    /// Reserves memory for a frame of `bytes`. On failure, `waker` is woken when some is freed.
    fn poll_reserve(&mut self, bytes: usize, waker: &Waker) -> bool {
        if bytes <= UNRESERVED_BYTES || self.frame_permit.try_grow(bytes) {
            return true;
        }
        self.shared.receive_memory.freed().register(&mut self.memory_slot, waker);
        self.frame_permit.try_grow(bytes)
    }

    /// Reads from the socket. Returns `false` at end of stream.
    fn read(
        &mut self,
        context: &mut Context<'_>,
        missing_bytes: usize,
        frame_bytes: usize,
    ) -> Poll<io::Result<bool>> {
        if !self.poll_reserve(frame_bytes, context.waker()) {
            self.state().is_paused.store(true, Ordering::Relaxed);
            return Poll::Pending;
        }
        self.state().is_paused.store(false, Ordering::Relaxed);
        if missing_bytes == 0 {
            return Poll::Ready(Ok(true));
        }
        let is_large = self.frame_permit.bytes() > 0;
        if is_large && self.frame_timer.is_none() {
            let mut timer = self.shared.runtime.sleep(self.shared.limits.frame_timeout);
            // Register the waker. An already expired timer is handled in the next round.
            if timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
            self.frame_timer = Some(timer);
        }
        // Do not read beyond the reserved memory.
        let max = if is_large { missing_bytes } else { READ_BYTES.max(missing_bytes) };
        let bytes_read = ready!(self.link.poll_read(context, max))?;
        self.state().record_activity(self.shared.now());
        Poll::Ready(Ok(bytes_read > 0))
    }

    pub(super) fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for _ in 0..ROUNDS_MAX {
            if self.should_close(context)? {
                return self.link.stream.poll_shutdown(context);
            }
            let turn = self.run_turn()?;
            let has_more_completions = self.poll_completions(context);
            self.release_held_responses(context.waker());
            self.link.finish_frames();
            let is_written = self.link.write(context)?;
            if self.is_drained() {
                return self.link.stream.poll_shutdown(context);
            }
            match turn {
                _ if has_more_completions && is_written && !self.is_blocked() => {}
                TurnOutcome::More => {}
                TurnOutcome::Blocked if !self.is_blocked() => {}
                // Woken by the socket, the commit log, a completed request or the drain timer.
                TurnOutcome::Blocked => return Poll::Pending,
                TurnOutcome::NeedInput { missing_bytes, frame_bytes: frame } => {
                    if !ready!(self.read(context, missing_bytes, frame))? {
                        return Poll::Ready(Ok(()));
                    }
                }
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Returns the inbound idle limit. It exceeds the peer's idle timeout, so the peer closes first.
fn max_idle_time(shared: &Shared) -> Duration {
    shared.limits.idle_timeout * 2
}

fn invalid_data(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

impl Drop for InboundConnection {
    fn drop(&mut self) {
        self.closed.trigger();
        self.shared.receive_memory.freed().unregister(&mut self.memory_slot);
        self.shared.tasks.stop_flag().unregister(&mut self.stop_slot);
        if let Some(log) = self.handler.commit_log() {
            log.watermark_signal().unregister(&mut self.watermark_slot);
        }
    }
}

/// Records a handler panic and returns the failure to send to the requester.
fn record_panic(shared: &Shared, peer: SocketAddr) -> Failure {
    shared.metrics.panics.increment();
    tracing::error!(%peer, "internode message handler panicked");
    Failure::new(Failure::PANICKED, "request handler panicked; see the log of the receiving node")
}
