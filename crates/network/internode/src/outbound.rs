//! Outbound connection state for one peer and channel: send queue, in-flight requests and backoff.
//!
//! The socket is driven by a task (`socket.rs`) that runs only while connecting or connected.

mod socket;

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::stripe::stripe;
use helenus_telemetry::Counter;
use parking_lot::Mutex;

use super::Target;
use super::error::{Rejection, RequestError};
use super::frame::FRAME_BYTES_TARGET;
use super::handler::Peer;
use super::message::ForwardTarget;
use super::pending::{PendingRequest, PendingRequests};
use super::request::{Callback, ForwardingInfo};
use super::shared::Shared;
use super::status::{ConnectionCounters, ConnectionInfo, ConnectionState, Direction};
use super::verb::{Channel, Verb};
use socket::CloseReason;

/// Bytes charged per queued message in addition to its payload.
const MESSAGE_OVERHEAD: usize = 64;
/// Each stripe of threads may hide this part of a queue's limit from the others.
const QUEUE_BATCH_DIVISOR: usize = 1024;

/// A message queued for sending.
pub(super) struct OutgoingMessage {
    pub(super) verb: Verb,
    /// The verb-specific payload. Cheap to clone, so it can be shared among recipients.
    pub(super) payload: Bytes,
    /// See [`Payload::token`](crate::Payload::token).
    pub(super) token: i64,
    /// The response deadline, on this node's monotonic clock.
    pub(super) deadline: Duration,
    pub(super) trace: Option<Box<helenus_telemetry::SpanContext>>,
    /// The request id, assigned on enqueue; `None` for one-way messages.
    pub(super) id: Option<u64>,
    /// Additional recipients that the peer forwards the request to. Set on enqueue.
    pub(super) forward_to: Vec<ForwardTarget>,
    /// Set on enqueue.
    pub(super) queued_at: Duration,
}

impl OutgoingMessage {
    pub(super) fn new(verb: Verb, token: i64, payload: Bytes, deadline: Duration) -> Self {
        OutgoingMessage {
            verb,
            payload,
            token,
            deadline,
            trace: None,
            id: None,
            forward_to: Vec::new(),
            queued_at: Duration::ZERO,
        }
    }

    fn accounted_bytes(&self) -> usize {
        self.payload.len() + MESSAGE_OVERHEAD
    }
}

#[derive(Default)]
enum LinkState {
    /// Not connected. The next message opens a connection.
    #[default]
    Idle,
    Connecting,
    Up {
        peer: Peer,
        since: Duration,
    },
    /// Removed from the connection table. Holders must look the connection up again.
    Removed,
}

#[derive(Default)]
struct OutboundState {
    link: LinkState,
    queue: VecDeque<OutgoingMessage>,
    /// Accounted size of queued messages, including those being written.
    queued_bytes: usize,
    writing_bytes: usize,
    pending: PendingRequests,
    /// The connection task's waker while it is idle.
    waker: Option<Waker>,
    /// The task is blocked on the socket, so new messages need not wake it.
    is_blocked: bool,
    /// A bit for each stripe of threads that has undertaken to [flush](OutboundConnection::flush).
    flushing_stripes: u32,
    /// Set to make the task close the socket.
    abort_reason: Option<Arc<str>>,
    /// Reset by a stable connection.
    backoff: Backoff,
    retry_at: Duration,
    last_error: Arc<str>,
    /// Set if the last handshake was rejected by either side.
    rejection: Option<Rejection>,
    /// Time of the first send since anything was last received.
    awaiting_response_since: Option<Duration>,
    is_probing: bool,
    last_used_at: Duration,
}

pub(super) struct OutboundConnection {
    pub(super) target: Target,
    pub(super) channel: Channel,
    pub(super) shared: Arc<Shared>,
    /// The queued bytes of all connections to the peer on this channel, which share one limit.
    pub(super) channel_bytes: Arc<Counter>,
    may_compress: bool,
    state: Mutex<OutboundState>,
    pub(super) counters: Arc<ConnectionCounters>,
}

/// The reason a message was not enqueued.
pub(super) enum EnqueueError {
    Error(RequestError),
    /// The connection was removed from the table. Retry with a fresh lookup.
    Removed(Box<(OutgoingMessage, Option<Callback>)>),
}

impl OutboundConnection {
    pub(super) fn new(
        target: Target,
        channel: Channel,
        may_compress: bool,
        shared: Arc<Shared>,
        channel_bytes: Arc<Counter>,
    ) -> Arc<Self> {
        let state = OutboundState {
            backoff: Backoff::new(shared.limits.backoff_min, shared.limits.backoff_max),
            last_error: Arc::from("not yet connected"),
            last_used_at: shared.now(),
            ..OutboundState::default()
        };
        Arc::new(OutboundConnection {
            target,
            channel,
            shared,
            channel_bytes,
            may_compress,
            state: Mutex::new(state),
            counters: Arc::default(),
        })
    }

    /// Enqueues a message, connecting if necessary. With [`Callback::defer_flush`], the task is not
    /// woken until [`OutboundConnection::flush`].
    pub(super) fn send(
        self: &Arc<Self>,
        mut message: OutgoingMessage,
        reply_to: Option<Callback>,
    ) -> Result<(), EnqueueError> {
        let defer_flush = reply_to.as_ref().is_some_and(|callback| callback.defer_flush);
        let now = self.shared.now();
        let mut state = self.state.lock();
        if matches!(state.link, LinkState::Removed) {
            return Err(EnqueueError::Removed(Box::new((message, reply_to))));
        }
        self.check_admission(&state, &message, now).map_err(EnqueueError::Error)?;
        state.last_used_at = now;
        let had_deadlines = state.has_deadlines();
        let accounted_bytes = message.accounted_bytes();
        if let Some(Callback { handler, tag, forwarding, .. }) = reply_to {
            message.id = Some(state.pending.add(Some(handler), tag, message.deadline));
            if let Some(ForwardingInfo { callback, nodes, deadline }) = forwarding {
                let forward = |(target, tag): (Target, u32)| {
                    let id = state.pending.add(Some(callback.clone()), tag, deadline);
                    let host_id = target.host_id.unwrap_or(HostId::NIL);
                    ForwardTarget { id, host_id, address: target.address }
                };
                message.forward_to = nodes.into_iter().map(forward).collect();
            }
        }
        message.queued_at = now;
        state.queue.push_back(message);
        self.add_queued_bytes(&mut state, accounted_bytes);
        let should_connect = matches!(state.link, LinkState::Idle);
        if should_connect {
            state.link = LinkState::Connecting;
            state.abort_reason = None;
        }
        let mut is_flush_due = false;
        let waker = match (state.is_blocked, defer_flush) {
            (true, _) => None,
            (false, true) => {
                let bit = 1 << stripe();
                is_flush_due = state.flushing_stripes & bit == 0;
                state.flushing_stripes |= bit;
                None
            }
            (false, false) => state.waker.take(),
        };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        if !had_deadlines && self.shared.is_sweep_idle.load(Ordering::SeqCst) {
            self.shared.sweep_signal.notify_all();
        }
        if should_connect {
            let task = socket::run(self.clone());
            if self.channel == Channel::Urgent {
                self.shared.tasks.spawn_urgent("internode", Box::pin(task));
            } else {
                self.shared.tasks.spawn("internode", task);
            }
        }
        if is_flush_due {
            self.shared.unflushed.local().add(self.clone());
        }
        Ok(())
    }

    /// Wakes the connection task if messages are still queued.
    pub(super) fn flush(&self) {
        let mut state = self.state.lock();
        state.flushing_stripes = 0;
        let waker = if state.queue.is_empty() { None } else { state.waker.take() };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn add_queued_bytes(&self, state: &mut OutboundState, bytes: usize) {
        state.queued_bytes += bytes;
        self.count_queued_bytes(bytes as i64);
    }

    fn subtract_queued_bytes(&self, state: &mut OutboundState, bytes: usize) {
        let bytes = bytes.min(state.queued_bytes);
        if bytes > 0 {
            state.queued_bytes -= bytes;
            self.count_queued_bytes(-(bytes as i64));
        }
    }

    fn count_queued_bytes(&self, delta: i64) {
        let batch = (self.shared.limits.queue_bytes / QUEUE_BATCH_DIVISOR) as u64;
        self.channel_bytes.add_batched(delta, batch);
        self.shared.queued_bytes.add_batched(delta, batch);
    }

    fn check_admission(
        &self,
        state: &OutboundState,
        message: &OutgoingMessage,
        now: Duration,
    ) -> Result<(), RequestError> {
        let limits = &self.shared.limits;
        if self.shared.tasks.is_stopping() {
            return Err(RequestError::Stopped);
        }
        let metrics = &self.shared.metrics;
        if message.deadline <= now {
            self.count_dropped(&metrics.expired_before_sending, 1);
            metrics.record_drop(message.verb);
            return Err(RequestError::Timeout);
        }
        if matches!(state.link, LinkState::Idle) && now < state.retry_at {
            return Err(RequestError::Unreachable {
                reason: state.last_error.clone(),
                sent: false,
            });
        }
        let accounted_bytes = message.accounted_bytes();
        let node_bytes = self.shared.queued_bytes.estimate() + accounted_bytes;
        let is_queue_empty = state.queued_bytes == 0;
        let channel_bytes = self.channel_bytes.estimate() + accounted_bytes;
        if (channel_bytes > limits.queue_bytes && !is_queue_empty)
            || node_bytes > limits.node_queue_bytes
            || state.pending.len() >= limits.requests_max
        {
            self.count_dropped(&metrics.queue_full, 1);
            metrics.record_drop(message.verb);
            return Err(RequestError::QueueFull);
        }
        Ok(())
    }

    /// Adds `count` to the per-connection counter and the node-wide total.
    fn increment_counters(&self, counter: &AtomicU64, totals: &[Arc<Counter>; 4], count: u64) {
        if count > 0 {
            counter.fetch_add(count, Ordering::Relaxed);
            totals[self.channel.index()].add(count);
        }
    }

    fn count_dropped(&self, reason: &[Arc<Counter>; 4], count: u64) {
        self.increment_counters(&self.counters.dropped, reason, count);
    }

    fn on_connected(&self, peer: Peer) {
        let since = self.shared.now();
        self.increment_counters(&self.counters.opened, &self.shared.metrics.connections_opened, 1);
        let mut state = self.state.lock();
        state.link = LinkState::Up { peer, since };
        state.rejection = None;
        (state.awaiting_response_since, state.is_probing) = (None, false);
    }

    /// Moves up to one frame's worth of messages into `batch` if the previous batch has been
    /// written (`is_written`). `waker` is woken when more are queued. Fails if the connection
    /// has been aborted.
    fn next_batch(
        &self,
        batch: &mut Vec<OutgoingMessage>,
        is_written: bool,
        waker: &Waker,
    ) -> Result<(), CloseReason> {
        let now = self.shared.now();
        let mut expired_count = 0;
        let mut state = self.state.lock();
        if let Some(reason) = state.abort_reason.take() {
            return Err(CloseReason::Failed(reason));
        }
        if is_written {
            self.release_queue_capacity(&mut state);
            let mut bytes = 0;
            while bytes < FRAME_BYTES_TARGET {
                let Some(message) = state.queue.pop_front() else { break };
                state.writing_bytes += message.accounted_bytes();
                if message.deadline <= now {
                    // The sweep reports the timeout to the caller.
                    expired_count += 1;
                    self.shared.metrics.record_drop(message.verb);
                    continue;
                }
                bytes += message.accounted_bytes();
                let queue_time = now.saturating_sub(message.queued_at);
                self.shared.metrics.record_queue_time(message.verb, queue_time);
                if let Some(id) = message.id {
                    state.pending.mark_sent(id);
                }
                for forward in message.forward_to.iter() {
                    state.pending.mark_sent(forward.id);
                }
                batch.push(message);
            }
            if !batch.is_empty() {
                state.awaiting_response_since.get_or_insert(now);
            } else if expired_count > 0 {
                self.release_queue_capacity(&mut state);
            }
        }
        state.is_blocked = !is_written;
        if !state.waker.as_ref().is_some_and(|registered| registered.will_wake(waker)) {
            state.waker = Some(waker.clone());
        }
        drop(state);
        self.count_dropped(&self.shared.metrics.expired_before_sending, expired_count);
        Ok(())
    }

    /// Releases the queue capacity of messages that have been written.
    fn release_queue_capacity(&self, state: &mut OutboundState) {
        let bytes = std::mem::take(&mut state.writing_bytes);
        self.subtract_queued_bytes(state, bytes);
    }

    /// Records activity from the peer and moves the requests matching `response_ids` into
    /// `requests`.
    fn on_responses(&self, response_ids: &[u64], requests: &mut Vec<Option<PendingRequest>>) {
        let mut state = self.state.lock();
        (state.awaiting_response_since, state.is_probing) = (None, false);
        requests.extend(response_ids.iter().map(|id| state.pending.take(*id)));
    }

    /// Marks the connection idle if nothing is queued or in flight. Returns whether it did.
    fn try_close_idle(&self) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.queue.is_empty() && state.pending.len() == 0;
        if is_idle {
            state.link = LinkState::Idle;
            (state.waker, state.awaiting_response_since) = (None, None);
        }
        is_idle
    }

    /// Handles a lost or failed connection: drops the queue and fails in-flight requests.
    fn on_disconnected(&self, close_reason: &CloseReason) {
        let now = self.shared.now();
        let (failed_requests, dropped_count, reason) = {
            let mut state = self.state.lock();
            let was_stable = matches!(state.link, LinkState::Up { since, .. }
                if now.saturating_sub(since) >= self.shared.limits.backoff_max);
            let was_up = matches!(state.link, LinkState::Up { .. });
            if was_stable {
                state.backoff.reset();
            }
            // Reconnect immediately to a peer that may have restarted; back off from one that is
            // down.
            let is_immediate = was_up && state.backoff.failures() == 0;
            let delay = state.backoff.next_delay_with_jitter(&*self.shared.random);
            state.retry_at = if is_immediate { now } else { now + delay };
            state.link = LinkState::Idle;
            state.last_error = close_reason.message();
            state.rejection = match close_reason {
                CloseReason::Rejected(rejection) => Some(rejection.clone()),
                _ => None,
            };
            state.waker = None;
            state.is_blocked = false;
            (state.awaiting_response_since, state.is_probing) = (None, false);
            let one_way_messages = state.queue.iter().filter(|message| message.id.is_none());
            let dropped_count = one_way_messages
                .map(|message| self.shared.metrics.record_drop(message.verb))
                .count();
            state.queue.clear();
            state.writing_bytes = state.queued_bytes;
            self.release_queue_capacity(&mut state);
            (state.pending.take_all(), dropped_count, state.last_error.clone())
        };
        let metrics = &self.shared.metrics;
        self.count_dropped(&metrics.dropped_on_disconnect, dropped_count as u64);
        metrics.connections_failed[self.channel.index()].increment();
        for request in failed_requests {
            let error = match close_reason {
                CloseReason::Stopped => RequestError::Stopped,
                _ => RequestError::Unreachable { reason: reason.clone(), sent: request.sent },
            };
            self.respond(request, Err(error));
        }
    }

    /// Invokes the request's callback, isolating the connection from panics.
    pub(super) fn respond(&self, request: PendingRequest, response: Result<Bytes, RequestError>) {
        let Some(callback) = request.callback else { return };
        let result = catch_unwind(AssertUnwindSafe(|| callback.respond(request.tag, response)));
        if result.is_err() {
            self.shared.metrics.panics.increment();
            tracing::error!(peer = %self.target.address, "internode response callback panicked");
        }
    }

    /// Allows an immediate reconnect, because the peer is known to be up.
    pub(super) fn reset_backoff(&self) {
        self.state.lock().retry_at = Duration::ZERO;
    }

    /// Closes the socket if it is open or connecting.
    pub(super) fn abort(&self, reason: &str) {
        let waker = {
            let mut state = self.state.lock();
            if !matches!(state.link, LinkState::Connecting | LinkState::Up { .. }) {
                return;
            }
            state.abort_reason = Some(Arc::from(reason));
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Marks the connection as removed if it is idle and was last used at or before `cutoff`.
    /// Returns whether it was removed.
    pub(super) fn try_remove(&self, cutoff: Duration) -> bool {
        let mut state = self.state.lock();
        let is_unused = matches!(state.link, LinkState::Idle) && state.last_used_at <= cutoff;
        if is_unused {
            state.link = LinkState::Removed;
        }
        is_unused
    }

    /// Expires overdue messages and returns whether any deadlines remain.
    ///
    /// `was_paused` means that the last sweep was so long ago that this process may have been
    /// paused.
    pub(super) fn sweep(
        &self,
        now: Duration,
        was_paused: bool,
        expired: &mut Vec<PendingRequest>,
    ) -> bool {
        let initial_len = expired.len();
        let mut dropped_count = 0;
        let (waker, has_deadlines) = {
            let mut state = self.state.lock();
            state.pending.take_expired(now, expired);
            while state.queue.front().is_some_and(|message| message.deadline <= now)
                && let Some(message) = state.queue.pop_front()
            {
                self.subtract_queued_bytes(&mut state, message.accounted_bytes());
                self.shared.metrics.record_drop(message.verb);
                dropped_count += 1;
            }
            let waker = self.check_liveness(&mut state, now, was_paused);
            (waker, state.has_deadlines())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        let metrics = &self.shared.metrics;
        self.count_dropped(&metrics.expired_before_sending, dropped_count);
        let timeouts =
            expired.iter().skip(initial_len).filter(|request| request.callback.is_some()).count();
        self.increment_counters(&self.counters.timeouts, &metrics.timeouts, timeouts as u64);
        has_deadlines
    }

    fn check_liveness(
        &self,
        state: &mut OutboundState,
        now: Duration,
        was_paused: bool,
    ) -> Option<Waker> {
        let limits = &self.shared.limits;
        if was_paused && state.awaiting_response_since.is_some() {
            state.awaiting_response_since = Some(now);
        }
        let unresponsive_for = now.saturating_sub(state.awaiting_response_since?);
        if unresponsive_for >= limits.liveness_timeout {
            let reason = format!("no response for {} seconds", unresponsive_for.as_secs());
            state.abort_reason = Some(Arc::from(reason));
            return state.waker.take();
        }
        if unresponsive_for < limits.probe_interval || state.is_probing {
            return None;
        }
        state.is_probing = true;
        let deadline = now + limits.liveness_timeout;
        let id = Some(state.pending.add(None, 0, deadline));
        let ping = OutgoingMessage::new(Verb::Ping, 0, Bytes::new(), deadline);
        let probe = OutgoingMessage { id, queued_at: now, ..ping };
        self.add_queued_bytes(state, probe.accounted_bytes());
        state.queue.push_back(probe);
        if state.is_blocked { None } else { state.waker.take() }
    }

    /// Returns the peer, if the connection is up.
    pub(super) fn peer(&self) -> Option<Peer> {
        match &self.state.lock().link {
            LinkState::Up { peer, .. } => Some(peer.clone()),
            _ => None,
        }
    }

    pub(super) fn info(&self) -> ConnectionInfo {
        let state = self.state.lock();
        let expected_id = self.target.host_id;
        let (connection_state, host_id) = match &state.link {
            LinkState::Up { peer, .. } => (ConnectionState::Up, Some(peer.host_id)),
            LinkState::Connecting => (ConnectionState::Connecting, expected_id),
            _ if state.backoff.failures() > 0 => (ConnectionState::Down, expected_id),
            _ => (ConnectionState::Idle, expected_id),
        };
        ConnectionInfo {
            host_id,
            state: connection_state,
            reason: (connection_state == ConnectionState::Down)
                .then(|| state.last_error.to_string()),
            rejection: state.rejection.clone(),
            queued: state.queue.len(),
            queued_bytes: state.queued_bytes,
            pending: state.pending.len(),
            ..self.counters.info(Direction::Outbound, self.target, self.channel)
        }
    }
}

impl OutboundState {
    /// Returns whether a queued message, in-flight request or liveness check has a deadline.
    fn has_deadlines(&self) -> bool {
        !self.queue.is_empty() || self.pending.len() > 0 || self.awaiting_response_since.is_some()
    }
}
