//! The input backlog: measures how long requests wait before they start.
//!
//! Socket buffers can hold seconds of work and do not reveal its age. A connection that falls
//! behind therefore reads ahead into timestamped chunks. One that keeps up never does.
//!
//! A connection is *suspended* while its client does not read its responses. That holds up its
//! requests too, here and in the sockets at both ends, and a write can become too old to execute.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;

use super::{Connection, TurnOutcome};

/// A connection reads ahead when it has not drained its socket for this long.
const READ_AHEAD_INTERVAL: Duration = Duration::from_millis(50);
const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_PER_TURN_MAX: usize = 16;
/// An empty socket may only be waiting for a round trip. If less than any TCP window arrives in an
/// interval that is longer than that, nothing is waiting in the client's socket either.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
const QUIET_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, Default, Clone, Copy)]
struct Arrival {
    read_at: Duration,
    /// An upper bound on the time spent in socket buffers.
    socket_delay_max: Duration,
    /// The time for which the connection had been suspended before the input can have arrived.
    suspended_before: Duration,
}

/// Input that was read ahead, and the arrival time of the input being decoded.
///
/// Stored times exclude the periods in which the client did not read its responses, since that
/// delay is not caused by load.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    chunks: VecDeque<(BytesMut, Arrival)>,
    pub(super) buffer_bytes: usize,
    /// The arrival of the last bytes passed to the decoder, which complete all its frames.
    current: Arrival,
    /// When the socket was last empty, or `None` while the connection waits for input.
    drained_at: Option<Duration>,
    suspended_at: Option<Duration>,
    suspended_for: Duration,
    /// The part of `suspended_for` that has not held up the input that is still to be read.
    suspended_before_unread: Duration,
    /// Meaningful while those two differ.
    interval: InputInterval,
}

/// The input since some time, which shows whether the client's socket holds more.
#[derive(Debug, Default)]
struct InputInterval {
    started_at: Duration,
    suspended_before: Duration,
    bytes: usize,
}

impl Backlog {
    /// Stops the clock until [`Backlog::resume`].
    pub(super) fn suspend(&mut self, now: Duration) {
        if !self.may_hold_up_unread() {
            self.start_interval(now);
        }
        self.drained_at.get_or_insert(self.time(now));
        self.suspended_at.get_or_insert(now);
    }

    fn may_hold_up_unread(&self) -> bool {
        self.suspended_before_unread < self.suspended_for
    }

    fn start_interval(&mut self, now: Duration) {
        let suspended_before = self.suspended_for;
        self.interval = InputInterval { started_at: now, suspended_before, bytes: 0 };
    }

    /// Records that the socket is empty, which lowers the delay of the input that follows.
    fn record_empty_socket(&mut self, now: Duration) {
        if !self.may_hold_up_unread() {
            return;
        }
        let elapsed = now.saturating_sub(self.interval.started_at);
        if elapsed < QUIET_INTERVAL {
            return;
        }
        self.suspended_before_unread = if self.interval.bytes < QUIET_BYTES_MAX {
            self.suspended_for
        } else {
            // A busy client makes up for its suspensions in the time between them.
            let suspended = self.suspended_for - self.interval.suspended_before;
            let running = elapsed.saturating_sub(suspended);
            self.suspended_for.min(self.suspended_before_unread + running)
        };
        self.start_interval(now);
    }

    pub(super) fn resume(&mut self, now: Duration) {
        if let Some(suspended_at) = self.suspended_at.take() {
            self.suspended_for += now.saturating_sub(suspended_at);
        }
    }

    fn time(&self, now: Duration) -> Duration {
        now.saturating_sub(self.suspended_for)
    }

    fn arrival(&mut self, now: Duration, bytes: usize) -> Arrival {
        if self.drained_at.is_none() {
            self.record_empty_socket(now);
        }
        self.interval.bytes = self.interval.bytes.saturating_add(bytes);
        let read_at = self.time(now);
        let socket_delay_max = read_at.saturating_sub(*self.drained_at.get_or_insert(read_at));
        Arrival { read_at, socket_delay_max, suspended_before: self.suspended_before_unread }
    }

    /// Records a read from the socket directly into the decoder.
    pub(super) fn record_read(&mut self, now: Duration, bytes: usize) {
        self.current = self.arrival(now, bytes);
    }

    /// Estimates the queue delay of the request being decoded.
    ///
    /// While the backlog is full, the time in socket buffers is unknown. They hold about as much
    /// as the backlog, so that time is taken to be at most the time spent here.
    #[inline]
    pub(super) fn delay(&self, now: Duration) -> Duration {
        let age = self.time(now).saturating_sub(self.current.read_at);
        age + age.min(self.current.socket_delay_max)
    }

    /// Returns the time for which the request being decoded may have waited for the client
    /// to read earlier responses.
    #[inline]
    pub(super) fn delay_by_client(&self) -> Duration {
        self.suspended_for.saturating_sub(self.current.suspended_before)
    }

    fn is_behind(&self, now: Duration) -> bool {
        self.drained_at.is_some_and(|at| self.time(now) >= at + READ_AHEAD_INTERVAL)
            || self.may_hold_up_unread()
    }

    fn push(&mut self, now: Duration, chunk: BytesMut) {
        let chunk = if chunk.len() < CHUNK_BYTES / 2 { BytesMut::from(&chunk[..]) } else { chunk };
        let arrival = self.arrival(now, chunk.len());
        self.buffer_bytes += chunk.capacity();
        self.chunks.push_back((chunk, arrival));
    }
}

impl Connection {
    /// Reads ahead if the connection is behind. `read` appends at most the given number of bytes.
    /// The end of the stream is left for a later read.
    pub(crate) fn read_ahead<E>(
        &mut self,
        turn: TurnOutcome,
        mut read: impl FnMut(&mut BytesMut, usize) -> Poll<Result<usize, E>>,
    ) -> Result<(), E> {
        // The rest of a large frame must be reserved at once, or partial frames could deadlock.
        if matches!(turn, TurnOutcome::NeedInput(missing_bytes) if missing_bytes > CHUNK_BYTES) {
            return Ok(());
        }
        for _ in 0..CHUNKS_PER_TURN_MAX {
            if !self.backlog.is_behind(self.now) || !self.try_reserve_chunk() {
                break;
            }
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            let mut is_drained = false;
            while !is_drained && chunk.len() < CHUNK_BYTES {
                let max = CHUNK_BYTES - chunk.len();
                is_drained = matches!(read(&mut chunk, max)?, Poll::Pending | Poll::Ready(0));
            }
            if !chunk.is_empty() {
                self.count_received(chunk.len());
                self.backlog.push(self.now, chunk);
            }
            if is_drained {
                self.backlog.drained_at = Some(self.backlog.time(self.now));
                self.backlog.record_empty_socket(self.now);
            }
        }
        Ok(())
    }

    /// Backlogs leave room for the largest frame, and half of the rest for responses.
    fn try_reserve_chunk(&mut self) -> bool {
        let limits = &self.services.limits;
        let memory = &self.services.memory;
        self.is_ready()
            && !self.is_output_full()
            && self.backlog.buffer_bytes < limits.config.connection_bytes_in_flight_max
            && memory.reserved() < memory.limit().saturating_sub(limits.config.frame_bytes_max) / 2
            && self.reservation.try_grow(self.buffer_bytes() + CHUNK_BYTES)
    }

    /// Passes the oldest chunk to the decoder. Returns `false` if the socket must be read instead.
    pub(crate) fn refill_from_backlog(&mut self) -> bool {
        let Some((chunk, arrival)) = self.backlog.chunks.pop_front() else { return false };
        self.backlog.buffer_bytes -= chunk.capacity();
        self.backlog.current = arrival;
        self.input.raw().extend_from_slice(&chunk);
        self.account_memory();
        true
    }

    /// Records that the socket is empty and no complete request is buffered.
    pub(crate) fn record_drained(&mut self) {
        self.backlog.drained_at = None;
        self.admission.backoff.record_drained();
    }
}
