//! Per-connection memory accounting and backpressure.
//!
//! Beyond a limit, a client that set `THROW_ON_OVERLOAD` in STARTUP receives OVERLOADED errors; for
//! other clients the connection stops reading. A client that does not read its responses is paused
//! in either case.

use std::task::Waker;
use std::time::Duration;

use cql_lite::wire::{ErrorBody, ErrorKind};

use super::Connection;
use super::input::Input;
use crate::memory::{BASE_BYTES, SMALL_RESPONSE_BYTES};

/// Pause after a response is rejected for lack of memory, unless memory is freed sooner. Keeps a
/// retrying client from delaying others with requests that would only be rejected.
const REJECTION_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum useful read size.
const READ_BYTES_MIN: usize = 4 << 10;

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

/// Returns Cassandra's OVERLOADED error.
pub fn overloaded() -> ErrorBody {
    let message = "Server is in overloaded state. Cannot accept more requests at this point";
    ErrorBody::new(ErrorKind::Overloaded, message)
}

impl Connection {
    fn buffer_bytes(&self) -> usize {
        self.input.buffer_bytes() + self.output.buffer_bytes() + self.scratch.capacity()
    }

    pub(super) fn is_output_full(&self) -> bool {
        self.output.unsent_bytes() >= self.services.limits.output_bytes_max
    }

    /// Returns whether another request would exceed a connection or node limit.
    ///
    /// Only true while responses are in flight or unsent, so a connection with neither can always
    /// make progress.
    pub(super) fn is_overloaded(&self) -> bool {
        let limits = &self.services.limits;
        let held = self.output.held_bytes();
        let response_bytes = held + self.output.unsent_bytes();
        if self.pending > 0 {
            let node_pending = self.services.metrics.deferred.get();
            let expected = self.pending.saturating_mul(self.expected_response_bytes);
            if self.pending >= limits.pending_max
                || usize::try_from(node_pending).is_ok_and(|count| count >= limits.node_pending_max)
                || response_bytes.saturating_add(expected) >= limits.connection_bytes_in_flight_max
                || self.services.handler.is_backlogged()
            {
                return true;
            }
        }
        let uses_shared_memory =
            self.pending > 0 || self.client_is_behind || response_bytes > BASE_BYTES / 2;
        held >= limits.held_bytes_max || (uses_shared_memory && self.services.memory.is_low())
    }

    /// Returns whether request processing is paused.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_output_full()
            || (!self.throws_on_overload && (self.is_overloaded() || self.is_backing_off()))
    }

    /// Starts a backoff if a response was rejected for lack of memory.
    pub(super) fn back_off_if_rejected(&mut self) {
        if self.response_memory.take_rejection() {
            self.backoff_until = self.now + REJECTION_BACKOFF;
        }
    }

    fn is_backing_off(&self) -> bool {
        self.now < self.backoff_until && self.services.memory.is_low()
    }

    /// Returns the remaining backoff. The caller must set a timer: nothing else signals its end.
    pub(crate) fn remaining_backoff(&self) -> Option<Duration> {
        let is_waiting = self.is_backing_off() && !self.throws_on_overload;
        is_waiting.then(|| self.backoff_until.saturating_sub(self.now))
    }

    /// Returns whether to reject a request immediately.
    pub(super) fn should_reject(&self) -> bool {
        self.throws_on_overload && self.is_overloaded()
    }

    /// Reserves memory for the response just written at `start`. Returns `false` if there is none,
    /// in which case the response must be replaced.
    pub(super) fn try_reserve_response(&mut self, start: usize) -> bool {
        let held = self.buffer_bytes();
        if held <= self.reservation.capacity() || self.reservation.try_grow(held) {
            return true;
        }
        let is_small = self.output.ready.len().saturating_sub(start) <= SMALL_RESPONSE_BYTES;
        if is_small {
            self.reservation.force_grow(held);
        }
        if !is_small {
            self.response_memory.record_rejection();
        }
        is_small
    }

    /// Reserves the memory that the buffers already use, even beyond the limit.
    pub(super) fn account_memory(&mut self) {
        self.reservation.force_grow(self.buffer_bytes());
    }

    /// The estimate rises to a large response immediately and halves with each smaller one.
    pub(super) fn update_response_estimate(&mut self, bytes: usize) {
        self.expected_response_bytes = bytes.max(self.expected_response_bytes / 2);
    }

    /// Returns how much may be read after [`Turn::NeedInput`](super::Turn::NeedInput). Memory is
    /// reserved for a whole frame at once, so that partial frames cannot deadlock.
    pub(crate) fn reserve_read(&mut self, missing: usize, waker: &Waker) -> ReadCapacity {
        if !self.try_reserve_read(missing) {
            // Free empty buffers and retry.
            self.release_buffers();
            if self.throws_on_overload
                && !self.try_reserve_read(missing)
                && let Some(header) = self.input.skip_partial()
            {
                self.respond_error(&header, &overloaded());
                return ReadCapacity::Rejected;
            }
            self.services.memory.freed().register(&mut self.memory_slot, waker);
            if !self.try_reserve_read(missing) {
                return ReadCapacity::Exhausted;
            }
        }
        self.input.reserve(missing);
        self.reserved_read_bytes = self.input.additional_capacity(missing).max(READ_BYTES_MIN);
        let capacity =
            self.reservation.capacity().saturating_sub(self.buffer_bytes()).max(READ_BYTES_MIN);
        ReadCapacity::Bytes(Input::read_bytes(missing).min(capacity))
    }

    fn try_reserve_read(&mut self, missing: usize) -> bool {
        let needed = self.input.additional_capacity(missing).max(READ_BYTES_MIN);
        self.reservation.try_grow(self.buffer_bytes() + needed)
    }

    /// Records whether the socket accepted all output. While memory is low, requests of a client
    /// that is behind are not executed, since their responses would be discarded.
    pub(crate) fn record_write(&mut self, all_sent: bool) {
        self.client_is_behind = !all_sent;
    }

    /// Returns whether a blocked connection can proceed. If memory is low, `waker` is woken when
    /// some is freed.
    pub(crate) fn poll_unblocked(&mut self, waker: &Waker) -> bool {
        if !self.services.memory.is_low() {
            return self.can_make_progress();
        }
        self.services.memory.freed().register(&mut self.memory_slot, waker);
        self.can_make_progress()
    }

    /// Releases excess reservation and updates the paused gauge before the task sleeps.
    pub(crate) fn prepare_to_park(&mut self, is_paused: bool) {
        self.reservation.shrink(self.buffer_bytes() + self.reserved_read_bytes);
        if is_paused != self.is_paused {
            self.is_paused = is_paused;
            self.services.metrics.paused.add(if is_paused { 1 } else { -1 });
        }
    }

    /// Frees empty buffers and shrinks the reservation accordingly.
    pub(crate) fn release_buffers(&mut self) {
        self.input.release_buffers();
        self.output.release_buffers();
        self.scratch = Vec::new();
        self.new_deferred = Vec::new();
        self.tables.release();
        self.reservation.shrink(self.buffer_bytes() + self.reserved_read_bytes);
    }

    pub(crate) fn has_buffers(&self) -> bool {
        self.buffer_bytes() > 0
    }

    /// Returns the total bytes received and sent.
    pub(crate) fn transferred_bytes(&self) -> u64 {
        self.transferred_bytes
    }

    /// Returns whether this connection waits for its client while holding memory that others need.
    pub(crate) fn is_starving_others(&self) -> bool {
        let waits_for_client = self.output.unsent_bytes() > 0 || self.input.is_partial();
        waits_for_client
            && self.reservation.capacity() > BASE_BYTES
            && self.services.memory.is_exhausted()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.services.handler.watermark_signal().unregister(&mut self.watermark_slot);
        self.services.memory.freed().unregister(&mut self.memory_slot);
        self.services.metrics.deferred.add(-(self.pending as i64));
        if self.is_paused {
            self.services.metrics.paused.add(-1);
        }
    }
}
