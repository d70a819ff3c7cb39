//! Drives one connection: sends requests on schedule and matches responses by stream id.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use cql_lite::wire::{Prepared, QueryOptions, Response, ResultBody, ValuesBuilder};
use helenus_client::{ClientError, Connection, execute_request};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::BoxFuture;

use super::workload::{INSERT, SELECT};
use super::{DRAIN_TIMEOUT, Phase, TICK_INTERVAL};

/// Maximum number of requests buffered before a write.
const BURST_REQUESTS_MAX: usize = 64;

/// A connection with its prepared statements.
pub(super) struct Client {
    pub(super) connection: Connection,
    pub(super) prepared: Vec<Prepared>,
}

/// A request that is awaiting its response.
#[derive(Clone, Copy)]
struct InFlight {
    /// The scheduled send time, from which latency is measured.
    scheduled_at: Duration,
    is_read: bool,
}

/// Drives one connection for the duration of a phase.
pub(super) struct LoadDriver {
    phase: Arc<Phase>,
    index: u64,
    client: Client,
    rng: SeededRandom,
    streams: Vec<Option<InFlight>>,
    free_streams: Vec<i16>,
    /// Scheduled time of the next request, if a rate is set.
    next_due: Duration,
    done_sending: bool,
    timer: Option<BoxFuture<'static, ()>>,
}

impl LoadDriver {
    pub(super) fn new(phase: Arc<Phase>, index: u64, client: Client) -> Self {
        let interval = phase.interval.unwrap_or_default();
        // Stagger the connections' schedules across one interval.
        let offset = interval.mul_f64(index as f64 / phase.connections.max(1) as f64);
        LoadDriver {
            index,
            client,
            rng: phase.workload.connection_rng(index),
            streams: vec![None; usize::try_from(phase.in_flight).unwrap_or(1)],
            free_streams: (0..phase.in_flight).rev().collect(),
            next_due: phase.start + offset,
            done_sending: false,
            timer: None,
            phase,
        }
    }

    /// Generates load until the phase ends, then returns the connection for reuse.
    pub(super) async fn run(mut self) -> Result<Client, ClientError> {
        poll_fn(|context| self.poll(context)).await?;
        Ok(self.client)
    }

    fn is_idle(&self) -> bool {
        self.free_streams.len() == self.streams.len()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        loop {
            let received = self.poll_responses(context)?;
            let now = self.phase.clock.monotonic();
            self.send_due(now);
            let wrote = self.write(context)?;
            if self.done_sending && self.is_idle() {
                return Poll::Ready(Ok(()));
            }
            if now > self.phase.end.saturating_add(DRAIN_TIMEOUT) {
                self.fail_outstanding();
                return Poll::Ready(Ok(()));
            }
            // Any progress may have freed a stream or emptied the output buffer.
            let can_send = !self.done_sending
                && !self.free_streams.is_empty()
                && self.client.connection.queued_bytes() == 0
                && (self.phase.interval.is_none() || self.next_due <= now);
            if !received && !wrote && !can_send {
                if self.poll_timer(context, now) {
                    continue;
                }
                return Poll::Pending;
            }
        }
    }

    /// Arms the timer for the next scheduled request or the end of the phase. Returns `true` if it
    /// has already fired.
    fn poll_timer(&mut self, context: &mut Context<'_>, now: Duration) -> bool {
        let next_wakeup = match self.phase.interval {
            Some(_) if !self.free_streams.is_empty() && self.next_due > now => self.next_due,
            _ => now + TICK_INTERVAL,
        };
        let deadline =
            if self.done_sending { now + TICK_INTERVAL } else { next_wakeup.min(self.phase.end) };
        let delay = deadline.saturating_sub(now).max(Duration::from_micros(50));
        let timer = self.timer.insert(self.phase.runtime.sleep(delay));
        Pin::new(timer).poll(context).is_ready()
    }

    /// Records a failure for every request that is still in flight or was scheduled but never sent.
    fn fail_outstanding(&mut self) {
        let mut outstanding = self.streams.len() - self.free_streams.len();
        if let (Some(interval), false) = (self.phase.interval, self.done_sending) {
            let remaining = self.phase.end.saturating_sub(self.next_due).as_secs_f64();
            outstanding += (remaining / interval.as_secs_f64().max(1e-9)).ceil() as usize;
        }
        let mut recorder = self.phase.recorders[self.index as usize].lock();
        for _ in 0..outstanding {
            recorder.record_failure("request timed out");
        }
    }

    fn poll_responses(&mut self, context: &mut Context<'_>) -> Result<bool, ClientError> {
        let mut progressed = false;
        while let Poll::Ready((stream, body)) = self.client.connection.poll_receive(context)? {
            progressed = true;
            self.on_response(stream, &body.response);
        }
        Ok(progressed)
    }

    fn on_response(&mut self, stream: i16, response: &Response) {
        let slot = usize::try_from(stream).ok().and_then(|index| self.streams.get_mut(index));
        let Some(in_flight) = slot.and_then(Option::take) else { return };
        self.free_streams.push(stream);
        let latency = self.phase.clock.monotonic().saturating_sub(in_flight.scheduled_at);
        let mut recorder = self.phase.recorders[self.index as usize].lock();
        match response {
            Response::Error(error) => recorder.record_failure(&error.message),
            Response::Result(ResultBody::Rows(rows)) if rows.is_empty() => {
                recorder.record_success(in_flight.is_read, latency, true);
            }
            _ => recorder.record_success(in_flight.is_read, latency, false),
        }
    }

    /// Encodes the requests that are due, while stream ids are available.
    fn send_due(&mut self, now: Duration) {
        for _ in 0..BURST_REQUESTS_MAX {
            // Send every request scheduled before the end, however late: skipping them would hide
            // the worst latencies.
            let due = if self.phase.interval.is_some() { self.next_due } else { now };
            if self.done_sending || due >= self.phase.end {
                self.done_sending = true;
                return;
            }
            if due > now {
                return;
            }
            let Some(stream) = self.free_streams.pop() else { return };
            let request_number = self.phase.issued.fetch_add(1, Ordering::Relaxed);
            if request_number >= self.phase.requests_max {
                self.free_streams.push(stream);
                self.done_sending = true;
                return;
            }
            if let Some(interval) = self.phase.interval {
                self.next_due += interval;
            }
            let mut values = ValuesBuilder::positional();
            let is_read =
                self.phase.workload.next_operation(request_number, &self.rng, &mut values);
            let statement = &self.client.prepared[if is_read { SELECT } else { INSERT }];
            let options = QueryOptions {
                consistency: self.phase.consistency,
                values: values.values(),
                skip_metadata: true,
                ..QueryOptions::default()
            };
            let request = execute_request(statement, options);
            self.client.connection.queue_with_id(stream, &request, false);
            self.streams[stream as usize] = Some(InFlight { scheduled_at: due, is_read });
        }
    }

    /// Writes buffered requests and returns whether any bytes were accepted.
    fn write(&mut self, context: &mut Context<'_>) -> Result<bool, ClientError> {
        let connection = &mut self.client.connection;
        let queued = connection.queued_bytes();
        Ok(match connection.poll_flush(context)? {
            Poll::Ready(()) => queued > 0,
            Poll::Pending => connection.queued_bytes() < queued,
        })
    }
}
