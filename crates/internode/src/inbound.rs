//! Inbound connection task: reads frames, dispatches messages and writes responses in batches.
//!
//! A response is sent immediately, when the watermark reaches its position, or when its
//! deferred request completes. The connection stops reading while too many responses are held,
//! unsent or in progress, or while no memory is available for the next frame. Memory is therefore
//! bounded regardless of the peer's behavior, and backpressure fills the peer's queue.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::codec::Put;
use helenus_platform::held::HeldResponses;
use helenus_platform::memory::MemoryPermit;
use helenus_platform::net::Stream;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::WaiterSlot;
use helenus_platform::stop::StopFlag;

use super::Target;
use super::error::{Failure, RequestError};
use super::fragment;
use super::frame::{Decoded, FrameWriter, body_bytes_max, next_frame};
use super::handler::{HandlerOutcome, IncomingMessage, MessageHandler, Response, ResponseWriter};
use super::message::{Message, MessageHeader, MessageReader, RESPONSE_HEADER_BYTES, put_failure};
use super::registry::{InboundState, Registration};
use super::request::Request;
use super::shared::Shared;
use super::verb::Verb;
use helenus_telemetry::Counter;

/// Read and dispatch rounds per poll before yielding.
const ROUNDS_MAX: usize = 4;
/// Size of one socket read.
const READ_BYTES: usize = 64 << 10;
/// Input that a connection may buffer without a permit. A larger frame reserves its full size from
/// the node-wide pool before it is read, and stays in the socket while the pool is exhausted.
const UNRESERVED_BYTES: usize = 192 << 10;
/// Completed deferred requests that can be queued. Further ones wait on their own tasks.
const COMPLETION_QUEUE_CAPACITY: usize = 64;

/// The outcome of a turn.
enum Turn {
    /// More messages are ready.
    More,
    /// `missing` more bytes are needed for a frame that requires `frame` bytes of memory.
    NeedInput { missing: usize, frame: usize },
    /// A limit was reached; responses must drain first.
    Blocked,
}

/// A completed deferred request.
struct Completed {
    id: Option<u64>,
    deadline: Duration,
    payload_bytes: usize,
    response: Response,
}

pub(super) struct InboundConnection {
    shared: Arc<Shared>,
    handler: Arc<dyn MessageHandler>,
    registration: Registration,
    stream: Box<dyn Stream>,
    input: BytesMut,
    /// The frame being processed and its arrival time.
    frame: Option<(MessageReader, Duration)>,
    out: FrameWriter,
    /// Tagged with their request ids.
    held: HeldResponses<u64>,
    completion_rx: Receiver<Completed>,
    /// Cloned for each deferred request.
    completion_tx: Sender<Completed>,
    pending: usize,
    pending_bytes: usize,
    /// Raised on drop to cancel deferred requests.
    closed: Arc<StopFlag>,
    /// Covers a large frame until its messages are handled.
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
        handler: Arc<dyn MessageHandler>,
        registration: Registration,
        stream: Box<dyn Stream>,
        input: BytesMut,
        lz4: bool,
    ) -> Self {
        let (completion_tx, completion_rx) = bounded(COMPLETION_QUEUE_CAPACITY);
        InboundConnection {
            handler,
            registration,
            stream,
            input,
            frame: None,
            out: FrameWriter::new(lz4),
            held: HeldResponses::default(),
            completion_rx,
            completion_tx,
            pending: 0,
            pending_bytes: 0,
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

    fn count(&self, counter: &AtomicU64, totals: &[Arc<Counter>; 4], count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
        self.count_total(totals, count);
    }

    fn count_total(&self, totals: &[Arc<Counter>; 4], count: u64) {
        if let Some(total) = totals.get(self.state().peer.channel.index()) {
            total.add(count);
        }
    }

    fn is_blocked(&self) -> bool {
        let limits = &self.shared.limits;
        self.drain_timer.is_some()
            || self.pending >= limits.pending_max
            || self.pending_bytes >= limits.response_buffer_bytes
            || self.held.bytes() >= limits.response_buffer_bytes
            || self.out.len() >= limits.response_buffer_bytes
    }

    /// Handles up to one turn's worth of messages.
    fn turn(&mut self) -> io::Result<Turn> {
        let max = body_bytes_max(self.shared.limits.message_bytes_max);
        let mut handled = 0;
        while handled < self.shared.limits.turn_messages_max {
            if self.is_blocked() {
                self.count_received(handled);
                return Ok(Turn::Blocked);
            }
            let Some((messages, received_at)) = &mut self.frame else {
                match next_frame(&mut self.input, max).map_err(invalid_data)? {
                    Decoded::Body(body) => {
                        self.frame_timer = None;
                        self.frame = Some((MessageReader::new(body), self.shared.now()));
                        continue;
                    }
                    Decoded::Incomplete { bytes, frame } => {
                        self.count_received(handled);
                        return Ok(Turn::NeedInput { missing: bytes, frame });
                    }
                }
            };
            let received_at = *received_at;
            let message = messages.next().map_err(invalid_data)?;
            if messages.is_empty() {
                self.frame = None;
                self.frame_permit.shrink(0);
            }
            match message {
                Some(Message::Request(head, payload)) => self.handle(&head, payload, received_at),
                Some(Message::Response(..) | Message::Fragment(..)) => {
                    return Err(invalid_data("unexpected response on an inbound connection"));
                }
                None => continue,
            }
            handled += 1;
        }
        self.count_received(handled);
        Ok(Turn::More)
    }

    fn count_received(&self, messages: usize) {
        self.count(&self.state().received, &self.shared.metrics.received, messages as u64);
    }

    /// Returns the message's verb, or the failure to respond with if it cannot be dispatched.
    fn validate(&self, head: &MessageHeader) -> Result<Verb, Failure> {
        let Some(verb) = Verb::from_code(head.verb) else {
            return Err(Failure::new(Failure::UNKNOWN_VERB, format!("unknown verb {}", head.verb)));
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

    fn handle(&mut self, head: &MessageHeader, payload: Bytes, received_at: Duration) {
        let deadline = received_at + head.remaining;
        if head.remaining.is_zero() || deadline <= self.shared.now() {
            if let Some(verb) = Verb::from_code(head.verb) {
                self.shared.metrics.record_drop(verb);
            }
            return self.count_total(&self.shared.metrics.expired_before_handling, 1);
        }
        let verb = match self.validate(head) {
            Ok(Verb::Ping) => {
                let mut clock = Vec::with_capacity(8);
                clock.put_i64_be(self.shared.clock.wall_micros());
                return self.write_response(head.id, Ok(&clock), None);
            }
            Ok(verb) => verb,
            Err(failure) => {
                for relay in &head.relays {
                    self.write_response(Some(relay.id), Err(&failure), None);
                }
                return self.write_response(head.id, Err(&failure), None);
            }
        };
        if !head.relays.is_empty() {
            self.relay_request(verb, head, &payload, deadline);
        }
        let payload_bytes = payload.len();
        let (trace, is_request) = (head.trace, head.id.is_some());
        let message = IncomingMessage { verb, payload, deadline, trace, is_request };
        let peer = &self.registration.state.peer;
        let mut reply = ResponseWriter::new(self.out.begin(), head.id);
        let handler = &*self.handler;
        let received =
            catch_unwind(AssertUnwindSafe(|| handler.receive(peer, message, &mut reply)));
        match received {
            Ok(HandlerOutcome::Responded { hold_until }) if is_request => {
                let start = reply.finish(self.shared.limits.reassembly_bytes_max);
                self.finish_response(head.id, start, hold_until);
            }
            Ok(HandlerOutcome::Responded { hold_until }) => {
                reply.discard();
                // No response waits for this write, so start it now instead of leaving it buffered.
                hold_until.into_iter().for_each(|position| handler.write_out(position));
            }
            Ok(HandlerOutcome::NoResponse) => reply.discard(),
            Ok(HandlerOutcome::Pending(future)) => {
                reply.discard();
                self.spawn_deferred(head.id, deadline, payload_bytes, future);
            }
            Err(_) => {
                reply.fail(&record_panic(&self.shared, peer.address));
                let start = reply.finish(self.shared.limits.reassembly_bytes_max);
                self.finish_response(head.id, start, None);
            }
        }
    }

    /// Forwards a request to its additional recipients.
    fn relay_request(
        &mut self,
        verb: Verb,
        head: &MessageHeader,
        payload: &[u8],
        deadline: Duration,
    ) {
        // Copy the payload so that the slowest recipient does not pin the read buffer.
        let payload = Bytes::copy_from_slice(payload);
        for relay in &head.relays {
            let request = Request { verb, payload: payload.clone(), deadline, trace: head.trace };
            let target = Target { address: relay.address, host_id: Some(relay.host_id) };
            let forwarded = self.shared.request(&target, request);
            let response = Box::pin(async move {
                let result = forwarded.await.map_err(|error| match error {
                    RequestError::Failed(failure) => failure,
                    error => Failure::new(Failure::RELAY_FAILED, error.to_string()),
                });
                Response { result, hold_until: None }
            });
            self.shared.metrics.relayed.increment();
            self.spawn_deferred(Some(relay.id), deadline, payload.len(), response);
        }
    }

    /// Runs a handler future on its own task.
    fn spawn_deferred(
        &mut self,
        id: Option<u64>,
        deadline: Duration,
        payload_bytes: usize,
        future: BoxFuture<'static, Response>,
    ) {
        self.pending += 1;
        self.pending_bytes += payload_bytes;
        self.state().pending.store(self.pending, Ordering::Relaxed);
        let deferred = DeferredRequest {
            future,
            peer: self.state().peer.address,
            closed: self.closed.clone(),
            slot: WaiterSlot::default(),
            shared: self.shared.clone(),
        };
        let completion_tx = self.completion_tx.clone();
        let task = async move {
            if let Some(response) = deferred.await {
                // Sending fails only if the connection has closed, which makes the response moot.
                let completed = Completed { id, deadline, payload_bytes, response };
                let _ = completion_tx.send(completed).await;
            }
        };
        self.shared.spawn("internode request", Box::pin(task));
    }

    /// Holds, fragments or commits the response that starts at offset `start` of the output.
    fn finish_response(&mut self, id: Option<u64>, start: usize, hold_until: Option<u64>) {
        self.count(&self.state().sent, &self.shared.metrics.sent, 1);
        let (id, out) = (id.unwrap_or_default(), self.out.begin());
        let held_until = hold_until.filter(|until| *until > self.handler.watermark());
        let needs_fragmenting =
            out.len() - start > RESPONSE_HEADER_BYTES + self.shared.limits.message_bytes_max;
        match held_until {
            _ if needs_fragmenting => {
                for message in fragment::split(out, start, id) {
                    match held_until {
                        Some(until) => self.held.push(&message, until, id),
                        None => {
                            self.out.begin().extend_from_slice(&message);
                            self.out.end();
                        }
                    }
                }
            }
            Some(until) => {
                self.held.push(out.get(start..).unwrap_or_default(), until, id);
                out.truncate(start);
            }
            None => self.out.end(),
        }
    }

    fn write_response(
        &mut self,
        id: Option<u64>,
        result: Result<&[u8], &Failure>,
        hold_until: Option<u64>,
    ) {
        if id.is_none() {
            return;
        }
        let mut reply = ResponseWriter::new(self.out.begin(), id);
        match result {
            Ok(payload) => reply.put_bytes(payload),
            Err(failure) => reply.fail(failure),
        }
        let start = reply.finish(self.shared.limits.reassembly_bytes_max);
        self.finish_response(id, start, hold_until);
    }

    /// Writes the responses of completed deferred requests while there is capacity. Returns whether
    /// any may remain.
    fn poll_completions(&mut self, context: &mut Context<'_>) -> bool {
        while self.pending > 0 {
            let limit = self.shared.limits.response_buffer_bytes;
            if self.out.len() >= limit || self.held.bytes() >= limit {
                return true;
            }
            let Poll::Ready(Some(completed)) = self.completion_rx.poll_recv(context) else {
                return false;
            };
            self.pending -= 1;
            self.pending_bytes -= completed.payload_bytes.min(self.pending_bytes);
            self.state().pending.store(self.pending, Ordering::Relaxed);
            if completed.id.is_some() && completed.deadline <= self.shared.now() {
                self.count_total(&self.shared.metrics.late_responses, 1);
                continue;
            }
            let Response { result, hold_until } = completed.response;
            self.write_response(completed.id, result.as_deref(), hold_until);
        }
        false
    }

    /// Starts the turn's commit log write and releases responses up to the watermark. If any
    /// remain, `waker` is woken when the watermark advances.
    fn release(&mut self, waker: &Waker) {
        if self.held.is_empty() {
            return;
        }
        self.handler.write_out(self.held.max_position());
        self.release_now();
        if !self.held.is_empty() {
            let handler = self.handler.clone();
            handler.watermark_signal().register(&mut self.watermark_slot, waker);
            self.release_now();
        }
    }

    fn release_now(&mut self) {
        // Read the failure first: positions reached before the log failed are still valid.
        let failure = self.handler.failure();
        self.held.release(self.handler.watermark(), |message, _| {
            self.out.begin().extend_from_slice(message);
            self.out.end();
        });
        if let Some(failure) = failure {
            for id in self.held.discard_all() {
                put_failure(self.out.begin(), id, &failure);
                self.out.end();
            }
        }
    }

    /// Writes as much as possible and returns whether the output is empty.
    fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        self.out.finish();
        while self.out.len() > 0 {
            match self.stream.poll_write(context, self.out.bytes()) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(sent)) => {
                    self.out.advance(sent);
                    let counter = &self.state().sent_bytes;
                    self.count(counter, &self.shared.metrics.sent_bytes, sent as u64);
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => return Ok(false),
            }
        }
        Ok(true)
    }

    fn should_close(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        // Register with the signals only when the waker has changed.
        let is_new_waker =
            self.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker()));
        let (close, stop) = (&self.registration.state.close, &self.shared.stop);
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
            && self.pending == 0
            && self.held.is_empty()
            && self.out.len() == 0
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
        missing: usize,
        frame: usize,
    ) -> Poll<io::Result<bool>> {
        if !self.poll_reserve(frame, context.waker()) {
            self.state().is_paused.store(true, Ordering::Relaxed);
            return Poll::Pending;
        }
        self.state().is_paused.store(false, Ordering::Relaxed);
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
        let max = if is_large { missing } else { READ_BYTES.max(missing) };
        let read = ready!(self.stream.poll_read(context, &mut self.input, max))?;
        self.state().record_activity(self.shared.now());
        let counter = &self.state().received_bytes;
        self.count(counter, &self.shared.metrics.received_bytes, read as u64);
        Poll::Ready(Ok(read > 0))
    }

    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for _ in 0..ROUNDS_MAX {
            if self.should_close(context)? {
                return self.stream.poll_shutdown(context);
            }
            let turn = self.turn()?;
            let has_more_completions = self.poll_completions(context);
            self.release(context.waker());
            let is_written = self.write(context)?;
            if self.is_drained() {
                return self.stream.poll_shutdown(context);
            }
            match turn {
                _ if has_more_completions && is_written && !self.is_blocked() => {}
                Turn::More => {}
                Turn::Blocked if !self.is_blocked() => {}
                // Woken by the socket, the commit log, a completed request or the drain timer.
                Turn::Blocked => return Poll::Pending,
                Turn::NeedInput { missing, frame } => {
                    if !ready!(self.read(context, missing, frame))? {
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

impl Future for InboundConnection {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(context)
    }
}

impl Drop for InboundConnection {
    fn drop(&mut self) {
        self.closed.trigger();
        self.shared.receive_memory.freed().unregister(&mut self.memory_slot);
        self.shared.stop.unregister(&mut self.stop_slot);
        self.handler.watermark_signal().unregister(&mut self.watermark_slot);
    }
}

/// A deferred handler future that is cancelled when its connection closes.
struct DeferredRequest {
    future: BoxFuture<'static, Response>,
    peer: SocketAddr,
    closed: Arc<StopFlag>,
    slot: WaiterSlot,
    shared: Arc<Shared>,
}

impl Future for DeferredRequest {
    type Output = Option<Response>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Response>> {
        let this = &mut *self;
        if this.closed.poll(&mut this.slot, context.waker()) {
            return Poll::Ready(None);
        }
        match catch_unwind(AssertUnwindSafe(|| this.future.as_mut().poll(context))) {
            Ok(polled) => polled.map(Some),
            Err(_) => {
                let result = Err(record_panic(&this.shared, this.peer));
                Poll::Ready(Some(Response { result, hold_until: None }))
            }
        }
    }
}

impl Drop for DeferredRequest {
    fn drop(&mut self) {
        self.closed.unregister(&mut self.slot);
    }
}

/// Records a handler panic and returns the failure to send to the requester.
fn record_panic(shared: &Shared, peer: SocketAddr) -> Failure {
    shared.metrics.panics.increment();
    tracing::error!(%peer, "internode message handler panicked");
    Failure::new(Failure::PANICKED, "request handler panicked; see the log of the receiving node")
}
