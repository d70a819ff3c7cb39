//! The per-connection task: moves bytes between the socket and the state machine, and polls
//! deferred requests and offloaded batches. Each poll does all available work and batches its
//! output.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use helenus_platform::channel::bounded;
use helenus_platform::cpu_shares::CpuShares;
use helenus_platform::net::Stream;
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_platform::signal::WaiterSlot;
use helenus_platform::stretch;
use helenus_platform::stripe::LocalArc;

use super::connection::{
    CompletedRequest, Connection, DeferredRequest, ExpensiveRequest, OffloadedBatch, ReadCapacity,
    TURN_TIME_MAX, TurnOutcome,
};
use super::share::ConnectionShare;

/// Execute and read rounds per poll before yielding.
const ROUNDS_MAX: usize = 4;

/// How often a connection that is not reading checks whether its client has left.
const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The task that drives one connection.
pub(super) struct ConnectionTask {
    stream: Box<dyn Stream>,
    connection: Connection,
    /// In-flight deferred requests. They are cancelled when the task is dropped.
    deferred: FuturesUnordered<DeferredRequest>,
    /// Completed requests waiting for output capacity.
    completed: VecDeque<CompletedRequest>,
    /// Batches running on other tasks. `None` means that the task panicked or was dropped.
    batches: FuturesUnordered<BoxFuture<'static, Option<OffloadedBatch>>>,
    /// The expensive request that is on a worker. `None` means that the worker dropped it.
    expensive: Option<BoxFuture<'static, Option<Box<ExpensiveRequest>>>>,
    /// Set once a paused connection has requests in flight.
    disconnect_timer: Option<BoxFuture<'static, ()>>,
    server_tasks: Supervisor,
    stop_slot: WaiterSlot,
    /// Set until STARTUP and login complete.
    startup_timer: Option<BoxFuture<'static, ()>>,
    /// Set while the connection holds buffers.
    idle_check: Option<IdleCheck>,
    /// The timer and deadline for the end of the connection's backoff.
    backoff_timer: Option<(BoxFuture<'static, ()>, Duration)>,
    /// Whether a limit has paused request processing.
    is_paused: bool,
    cpu_shares: Option<LocalArc<CpuShares>>,
    share: Option<ConnectionShare>,
}

/// A periodic check on a connection that holds memory. An idle connection frees its buffers, and a
/// stalled one is closed if other connections need its memory.
struct IdleCheck {
    /// Retained to wake the task at the deadline.
    _timer: BoxFuture<'static, ()>,
    deadline: Duration,
    /// Bytes transferred when the interval began.
    transferred_bytes: u64,
    /// Idle time before the interval began.
    idle_for: Duration,
}

/// A connection that is idle for this long frees its buffers.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl ConnectionTask {
    pub(super) fn new(
        stream: Box<dyn Stream>,
        connection: Connection,
        server_tasks: Supervisor,
    ) -> Self {
        let startup_timer =
            Some(server_tasks.runtime().sleep(connection.limits().config.startup_timeout));
        ConnectionTask {
            cpu_shares: connection.services.handler.cpu_shares().map(LocalArc::from),
            share: None,
            stream,
            connection,
            deferred: FuturesUnordered::new(),
            completed: VecDeque::new(),
            batches: FuturesUnordered::new(),
            expensive: None,
            disconnect_timer: None,
            server_tasks,
            stop_slot: WaiterSlot::default(),
            startup_timer,
            idle_check: None,
            backoff_timer: None,
            is_paused: false,
        }
    }

    /// Handles timeouts, shutdown, completed requests and events since the last poll.
    fn poll_notifications(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(timer) = &mut self.startup_timer {
            self.connection.set_tls(self.stream.tls());
            if self.connection.is_ready() {
                self.startup_timer = None;
            } else if timer.as_mut().poll(context).is_ready() {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "timed out waiting for STARTUP or login",
                ));
            }
        }
        if self.server_tasks.stop_flag().poll(&mut self.stop_slot, context.waker()) {
            self.connection.drain();
        }
        self.poll_deferred(context);
        self.poll_batches(context)?;
        self.poll_expensive(context)?;
        self.connection.forward_events(context.waker());
        Ok(())
    }

    /// Polls deferred requests and passes completed ones to the connection.
    fn poll_deferred(&mut self, context: &mut Context<'_>) {
        // Poll even if the client is not reading: a request may hold resources that others need.
        while let Poll::Ready(Some(request)) = self.deferred.poll_next_unpin(context) {
            self.completed.push_back(request);
            // The client may have left during a long update, and others may be queued behind it.
            if stretch::has_left() {
                context.waker().wake_by_ref();
                break;
            }
        }
        while self.connection.can_accept_responses() {
            let Some(request) = self.completed.pop_front() else { break };
            self.connection.complete(request);
        }
    }

    fn start_deferred(&mut self, context: &mut Context<'_>) {
        let new_requests = self.connection.drain_new_deferred();
        if new_requests.len() == 0 {
            return;
        }
        self.deferred.extend(new_requests);
        self.poll_deferred(context);
    }

    fn poll_batches(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while !self.batches.is_empty()
            && let Poll::Ready(Some(batch)) = self.batches.poll_next_unpin(context)
        {
            let batch = batch.ok_or_else(|| io::Error::other("an offloaded batch was lost"))?;
            self.connection.complete_batch(batch);
        }
        Ok(())
    }

    /// Spawns a task for each runnable batch, and returns whether there was any.
    fn spawn_batches(&mut self) -> bool {
        let mut has_spawned = false;
        while let Some(mut batch) = self.connection.next_batch() {
            let (sender, mut receiver) = bounded(1);
            let share = self.share.as_ref().map(|share| (share.task.clone(), share.task.demand()));
            let task = async move {
                let _charge = share.as_ref().map(|(task, _)| task.shares.charge(task.level));
                // Later writes may already have run.
                if batch.has_writes || !sender.is_closed() {
                    batch.run();
                    // The connection may have closed in the meantime.
                    drop(sender.try_send(batch));
                }
            };
            self.server_tasks.runtime().spawn_isolated("offloaded-batch", Box::pin(task));
            self.batches.push(Box::pin(async move { receiver.recv().await }));
            has_spawned = true;
        }
        has_spawned
    }

    fn poll_expensive(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(running) = &mut self.expensive
            && let Poll::Ready(request) = running.as_mut().poll(context)
        {
            self.expensive = None;
            let request = request.ok_or_else(|| io::Error::other("no worker is available"))?;
            self.connection.complete_expensive(*request);
        }
        Ok(())
    }

    /// Passes the next expensive request to a worker, and returns whether there was one.
    fn start_expensive(&mut self) -> bool {
        let Some(mut request) = self.connection.next_expensive() else { return false };
        let (handler, client) = request.destination();
        let (sender, mut receiver) = bounded(1);
        let job = move || {
            if !sender.is_closed() {
                request.run();
                // The connection may have closed in the meantime.
                drop(sender.try_send(request));
            }
        };
        handler.run_expensive(client, Box::new(job));
        self.expensive = Some(Box::pin(async move { receiver.recv().await }));
        true
    }

    /// Fails if the client of a paused connection has left. Such a connection does not read, so it
    /// would otherwise notice only when it next writes.
    fn check_disconnect(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        // A batch returns at once, and then the connection reads again.
        if !self.batches.is_empty() {
            return Ok(());
        }
        while self.is_paused && self.connection.has_requests_in_flight() {
            let timer = (self.disconnect_timer).get_or_insert_with(|| {
                self.server_tasks.runtime().sleep(DISCONNECT_CHECK_INTERVAL)
            });
            if timer.as_mut().poll(context).is_pending() {
                break;
            }
            self.disconnect_timer = None;
            if self.stream.is_closed_by_peer() {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        }
        Ok(())
    }

    /// Writes as much as possible and returns whether the output is empty.
    fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        loop {
            let output = self.connection.output();
            if output.is_empty() {
                return Ok(true);
            }
            match self.stream.poll_write(context, output)? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => self.connection.record_sent(sent),
                Poll::Pending => return Ok(false),
            }
        }
    }

    /// Schedules a wake-up for the end of the connection's backoff.
    fn arm_backoff_timer(&mut self, context: &mut Context<'_>) {
        let Some(remaining) = self.connection.remaining_backoff() else { return };
        let now = self.connection.now;
        if self.backoff_timer.as_ref().is_none_or(|(_, deadline)| *deadline != now + remaining) {
            self.backoff_timer =
                Some((self.server_tasks.runtime().sleep(remaining), now + remaining));
        }
        if let Some((timer, _)) = &mut self.backoff_timer
            && timer.as_mut().poll(context).is_ready()
        {
            context.waker().wake_by_ref();
        }
    }

    /// Runs before the task sleeps: frees idle buffers and detects stalls.
    fn check_idle(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.connection.prepare_to_park(self.is_paused);
        let mut idle_for = Duration::ZERO;
        if let Some(idle_check) = &self.idle_check {
            if self.connection.now < idle_check.deadline {
                return Ok(());
            }
            if self.connection.transferred_bytes == idle_check.transferred_bytes {
                self.connection.release_buffers();
                idle_for = idle_check.idle_for + IDLE_CHECK_INTERVAL;
            }
            self.idle_check = None;
            if idle_for >= self.connection.limits().config.stall_timeout
                && self.connection.is_starving_others()
            {
                self.connection.services.metrics.stalled.increment();
                let message = "client stalled while memory was low";
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
        }
        if self.connection.has_buffers() {
            let mut timer = self.server_tasks.runtime().sleep(IDLE_CHECK_INTERVAL);
            if timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
            self.idle_check = Some(IdleCheck {
                _timer: timer,
                deadline: self.connection.now + IDLE_CHECK_INTERVAL,
                transferred_bytes: self.connection.transferred_bytes,
                idle_for,
            });
        }
        Ok(())
    }

    /// Like [`Self::poll_io`], within the CPU share of the client's service level.
    ///
    /// Only new requests wait for that share. Those in flight may hold locks that others need.
    #[inline(never)]
    fn poll_in_level(
        &mut self,
        shares: LocalArc<CpuShares>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let version = shares.version();
        if self.share.as_ref().is_none_or(|share| share.version != version) {
            self.connection.refresh_service_level();
        }
        if version == 0 {
            self.share = None;
            self.connection.set_throttled(false);
            return self.poll_io(context);
        }
        let level = self.connection.client.id.level();
        let threads = self.connection.limits().request_threads;
        self.share.take_if(|share| share.task.level != level);
        let new_share = || ConnectionShare::new(shares.clone(), version, level, threads);
        let share = self.share.get_or_insert_with(new_share);
        share.version = version;
        let task = share.task.clone();
        let waker = task.begin_poll(context.waker());
        let is_admitted = shares.try_admit(level, &mut share.ticket, &waker);
        self.connection.set_throttled(!is_admitted);

        let _charge = shares.charge(level);
        let polled = self.poll_io(&mut Context::from_waker(&waker));
        if let Some(share) = &mut self.share {
            let held = usize::from(self.connection.has_held_responses());
            share.set_in_flight(self.deferred.len() + held);
        }
        task.end_poll();
        polled
    }

    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_paused = false;
        let mut busy_time = Duration::ZERO;
        for _ in 0..ROUNDS_MAX {
            self.poll_notifications(context)?;
            // With a full output, responses and events stay queued and no waker is registered for
            // them, so poll again once there is capacity.
            let was_output_full = !self.connection.can_accept_responses();
            let turn = self.connection.run_turn();
            busy_time += self.connection.turn_time();
            self.connection.poll_login(context);
            self.start_deferred(context);
            self.connection.services.handler.end_turn();
            self.connection.release_held_responses(context.waker());
            let all_sent = self.write(context)?;
            self.connection.record_write(all_sent);
            if self.connection.is_done() {
                return self.stream.poll_shutdown(context);
            }
            self.connection
                .read_ahead(turn, |chunk, max| self.stream.poll_read(context, chunk, max))?;
            // Yield after spawning: tokio reserves the last spawned task for this thread, and lets
            // another thread take over the connection. The next poll also registers the waker.
            let has_spawned = self.spawn_batches();
            if self.start_expensive() || has_spawned || busy_time >= TURN_TIME_MAX {
                break;
            }
            match turn {
                _ if was_output_full && self.connection.can_accept_responses() => {}
                // The write above may have unblocked the connection.
                TurnOutcome::Blocked if self.connection.can_make_progress() => {}
                TurnOutcome::Blocked if self.connection.poll_unblocked(context.waker()) => {}
                TurnOutcome::Yield if all_sent || self.connection.can_make_progress() => break,
                // Woken by the socket, a completed request, the commit log or freed memory.
                TurnOutcome::Yield | TurnOutcome::Blocked | TurnOutcome::Closing => {
                    self.is_paused = turn == TurnOutcome::Blocked;
                    self.arm_backoff_timer(context);
                    return Poll::Pending;
                }
                TurnOutcome::NeedInput(_) if self.connection.refill_from_backlog() => {}
                TurnOutcome::NeedInput(missing_bytes) => {
                    let max = match self.connection.reserve_read(missing_bytes, context.waker()) {
                        ReadCapacity::Bytes(max) => max,
                        ReadCapacity::Rejected => continue,
                        ReadCapacity::Exhausted => {
                            self.is_paused = true;
                            return Poll::Pending;
                        }
                    };
                    let input = self.connection.input();
                    let Poll::Ready(bytes_read) = self.stream.poll_read(context, input, max)?
                    else {
                        self.connection.record_drained();
                        return Poll::Pending;
                    };
                    if bytes_read == 0 {
                        return Poll::Ready(Ok(()));
                    }
                    self.connection.record_received(bytes_read);
                }
            }
        }
        if busy_time >= TURN_TIME_MAX / 2 {
            // The executor delays this wake-up.
            if let Some(share) = &self.share {
                share.task.mark_runnable();
            }
            self.server_tasks.runtime().yield_to_io(context);
        } else {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Future for ConnectionTask {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = match &self.cpu_shares {
            Some(shares) if shares.is_enabled() || self.share.is_some() => {
                let shares = shares.clone();
                self.poll_in_level(shares, context)
            }
            _ => self.poll_io(context),
        };
        if polled.is_pending() {
            self.check_disconnect(context)?;
            self.check_idle(context)?;
        } else {
            // A failed socket may leave a batch of writes behind.
            self.spawn_batches();
        }
        polled
    }
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.server_tasks.stop_flag().unregister(&mut self.stop_slot);
    }
}
