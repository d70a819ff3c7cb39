//! Memory accounting, and the conditions under which a connection pauses.

use std::task::Waker;
use std::time::Duration;

use cql_lite::wire::Response;

use super::input::Input;
use super::{Connection, ReadCapacity};
use crate::memory::{BASE_BYTES, SMALL_RESPONSE_BYTES, overloaded_error};

/// Minimum useful read size.
const READ_BYTES_MIN: usize = 4 << 10;

impl Connection {
    pub(super) fn buffer_bytes(&self) -> usize {
        self.input.buffer_bytes()
            + self.backlog.buffer_bytes
            + self.output.buffer_bytes()
            + self.scratch.capacity()
    }

    pub(super) fn is_output_full(&self) -> bool {
        self.output.unsent_bytes() >= self.services.limits.output_bytes_max
    }

    /// Returns whether another request would exceed a connection's or the node's memory limit.
    ///
    /// Only true while responses are in flight or unsent, so a connection with neither can always
    /// make progress.
    pub(super) fn is_at_memory_limit(&self) -> bool {
        let limits = &self.services.limits;
        let held_bytes = self.output.held_bytes();
        let response_bytes = held_bytes + self.output.unsent_bytes();
        // Batches bound and reserve their own output.
        let deferred_count = self.in_flight.count() - self.offload.requests;
        let expected_bytes = deferred_count.saturating_mul(self.in_flight.expected_response_bytes);
        if deferred_count > 0
            && response_bytes.saturating_add(expected_bytes)
                >= limits.config.connection_bytes_in_flight_max
        {
            return true;
        }
        let uses_shared_memory =
            self.in_flight.count() > 0 || self.has_unsent_output || response_bytes > BASE_BYTES / 2;
        held_bytes >= limits.held_bytes_max || (uses_shared_memory && self.services.memory.is_low())
    }

    /// Returns whether request processing is paused.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_output_full()
            // A request is read even then, so that its queue delay is known.
            || (self.admission.is_throttled && self.input.len() > 0)
            || self.login.is_pending()
            || self.expensive.blocks_connection()
            || self.offload.blocks_connection(&self.services)
            || self.in_flight.is_at_limit(&self.services, self.client.id)
            || (!self.admission.throws_on_overload && self.is_at_memory_limit())
            || self.remaining_backoff().is_some()
    }

    /// Returns the time until the current pause ends. The caller must set a timer: nothing else
    /// signals its end.
    #[inline]
    pub(crate) fn remaining_backoff(&self) -> Option<Duration> {
        self.admission.backoff.remaining(&self.services, self.now)
    }

    /// Reserves memory for the response just written at `start`. Returns `false` if memory is
    /// unavailable, in which case the response must be replaced.
    pub(super) fn try_reserve_response(&mut self, start: usize) -> bool {
        let buffer_bytes = self.buffer_bytes();
        if buffer_bytes <= self.reservation.capacity() || self.reservation.try_grow(buffer_bytes) {
            return true;
        }
        let is_small = self.output.ready.len().saturating_sub(start) <= SMALL_RESPONSE_BYTES;
        if is_small {
            self.reservation.force_grow(buffer_bytes);
        } else {
            self.response_memory.record_rejection();
        }
        is_small
    }

    /// Reserves the memory that the buffers already use, even beyond the limit.
    pub(super) fn account_memory(&mut self) {
        self.reservation.force_grow(self.buffer_bytes());
    }

    /// Returns how much may be read after `TurnOutcome::NeedInput`. Memory is
    /// reserved for a whole frame at once, so that partial frames cannot deadlock.
    pub(crate) fn reserve_read(&mut self, missing_bytes: usize, waker: &Waker) -> ReadCapacity {
        if !self.try_reserve_read(missing_bytes) {
            // Free empty buffers and retry.
            self.release_buffers();
            if self.admission.throws_on_overload
                && !self.try_reserve_read(missing_bytes)
                && let Some(header) = self.input.skip_partial()
            {
                self.respond(header.stream, &Response::Error(overloaded_error()));
                return ReadCapacity::Rejected;
            }
            self.services.memory.freed().register(&mut self.memory_slot, waker);
            if !self.try_reserve_read(missing_bytes) {
                return ReadCapacity::Exhausted;
            }
        }
        self.input.reserve(missing_bytes);
        self.reserved_read_bytes =
            self.input.additional_capacity(missing_bytes).max(READ_BYTES_MIN);
        let capacity =
            self.reservation.capacity().saturating_sub(self.buffer_bytes()).max(READ_BYTES_MIN);
        ReadCapacity::Bytes(Input::read_bytes(missing_bytes).min(capacity))
    }

    fn try_reserve_read(&mut self, missing_bytes: usize) -> bool {
        let needed = self.input.additional_capacity(missing_bytes).max(READ_BYTES_MIN);
        self.reservation.try_grow(self.buffer_bytes() + needed)
    }

    /// Records whether the socket accepted all output. While memory is low, the requests of a
    /// client with unsent output are not executed, since their responses would be discarded.
    pub(crate) fn record_write(&mut self, all_sent: bool) {
        self.has_unsent_output = !all_sent;
    }

    /// Returns whether a blocked connection can proceed. If memory is low, `waker` is woken when
    /// some is freed.
    pub(crate) fn poll_unblocked(&mut self, waker: &Waker) -> bool {
        if self.services.memory.is_low() {
            self.services.memory.freed().register(&mut self.memory_slot, waker);
        }
        self.can_make_progress()
    }

    /// Releases excess reservation and updates the paused gauge before the task sleeps.
    pub(crate) fn prepare_to_park(&mut self, is_paused: bool) {
        self.reservation.shrink(self.buffer_bytes() + self.reserved_read_bytes);
        if self.is_output_full() {
            self.backlog.suspend(self.now);
        }
        self.admission.set_paused(is_paused, &self.services);
    }

    /// Frees empty buffers and shrinks the reservation accordingly.
    pub(crate) fn release_buffers(&mut self) {
        self.input.release_buffers();
        self.output.release_buffers();
        self.scratch = Vec::new();
        self.in_flight.new_deferred = Vec::new();
        self.reservation.shrink(self.buffer_bytes() + self.reserved_read_bytes);
    }

    pub(crate) fn has_buffers(&self) -> bool {
        self.buffer_bytes() > 0
    }

    /// Returns whether this connection is waiting for its client while holding memory that other
    /// connections need.
    pub(crate) fn is_starving_others(&self) -> bool {
        let waits_for_client = self.output.unsent_bytes() > 0 || self.input.is_partial();
        waits_for_client
            && self.reservation.capacity() > BASE_BYTES
            && self.services.memory.is_exhausted()
    }
}
