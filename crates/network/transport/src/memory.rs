//! Node-wide memory accounting for client connections.
//!
//! ```text
//! limits.bytes_in_flight  =  BASE_BYTES per allowed connection (preallocated)
//!                         +  the shared pool: frames being read, unsent responses,
//!                            held responses and deferred responses
//! ```
//!
//! A connection reserves memory beyond its base allowance from the shared pool, in fixed
//! increments. A lightly loaded connection thus never touches a shared counter and always makes
//! progress, and a busy one touches it rarely. While the pool is exhausted, a connection that needs
//! more memory waits or receives OVERLOADED, unless it needs little: a quarter of the base allowances
//! doubles as a reserve, so that heavy clients cannot fail the pages of light ones. The total can exceed
//! the limit by that quarter, but only if nearly all allowed connections are open. A connection's small
//! deferred responses have a base allowance and increments of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cql_lite::wire::{ErrorBody, ErrorKind};
use helenus_platform::memory::{MemoryPermit, MemoryPool};
use helenus_platform::meter::ClientAccount;
use parking_lot::Mutex;

use super::limits::Limits;
use crate::config::CONNECTION_BYTES;

/// Memory that each connection may use without a reservation.
pub(super) const BASE_BYTES: usize = CONNECTION_BYTES;
/// Granularity of reservations from the shared pool.
const RESERVATION_STEP_BYTES: usize = 64 << 10;
/// Responses up to this size are never rejected, because they may acknowledge a write that cannot
/// be undone. The limit can therefore be exceeded by this much per in-flight request.
pub(super) const SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// A connection may use the reserve while it needs at most this much: a full page in a buffer that
/// has doubled.
const LIGHT_CLIENT_BYTES: usize = 2 << 20;

/// Grows `permit` to `bytes`, for a connection whose buffers, or whose responses, then use
/// `connection_bytes`. The two qualify for the reserve separately.
#[inline]
fn try_grow_permit(permit: &mut MemoryPermit, bytes: usize, connection_bytes: usize) -> bool {
    if connection_bytes <= LIGHT_CLIENT_BYTES {
        return permit.try_grow_with_reserve(bytes);
    }
    permit.try_grow(bytes)
}

/// Returns Cassandra's OVERLOADED error.
pub fn overloaded_error() -> ErrorBody {
    let message = "Server is in overloaded state. Cannot accept more requests at this point";
    ErrorBody::new(ErrorKind::Overloaded, message)
}

impl Limits {
    /// Creates the pool shared by all connections: the memory left after their base allowances.
    pub fn memory_pool(&self) -> Arc<MemoryPool> {
        let base_total = self.config.connections_max.saturating_mul(BASE_BYTES);
        let limit = self.config.bytes_in_flight_max.bytes.saturating_sub(base_total);
        MemoryPool::with_reserve(limit, limit - limit / 8, base_total / 4)
    }
}

/// The memory of one connection's buffers: [`BASE_BYTES`] plus a multiple of [`RESERVATION_STEP_BYTES`] from
/// the pool.
#[derive(Debug)]
pub(super) struct ConnectionReservation(MemoryPermit);

fn shared_bytes_for(bytes: usize) -> usize {
    bytes.saturating_sub(BASE_BYTES).next_multiple_of(RESERVATION_STEP_BYTES)
}

impl ConnectionReservation {
    pub(super) fn new(pool: &Arc<MemoryPool>) -> Self {
        ConnectionReservation(pool.empty_permit())
    }

    /// Returns the bytes that the connection may currently use.
    pub(super) fn capacity(&self) -> usize {
        BASE_BYTES + self.0.bytes()
    }

    /// Grows the capacity to at least `bytes`. Returns `false` if the pool has too little left.
    #[inline]
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let shared_bytes = shared_bytes_for(bytes);
        try_grow_permit(&mut self.0, shared_bytes, shared_bytes)
    }

    /// Grows the capacity to `bytes` that are already in use, even beyond the limit.
    pub(super) fn force_grow(&mut self, bytes: usize) {
        self.0.force_grow(shared_bytes_for(bytes));
    }

    /// Releases the reservation in excess of `bytes`.
    pub(super) fn shrink(&mut self, bytes: usize) {
        self.0.shrink(shared_bytes_for(bytes));
    }
}

/// Accounts for one connection's deferred responses until the connection consumes them.
#[derive(Debug)]
pub struct ResponseMemory {
    memory: Arc<MemoryPool>,
    client: Arc<ClientAccount>,
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The bytes of the reservations that have no permit, and what covers them.
    small: Mutex<(usize, ConnectionReservation)>,
    /// Whether the last large response was rejected.
    was_last_rejected: AtomicBool,
    /// Whether a response was rejected since the connection last checked.
    has_rejection: AtomicBool,
}

impl ResponseMemory {
    pub(super) fn new(memory: Arc<MemoryPool>, bytes_max: usize) -> Arc<Self> {
        Arc::new(ResponseMemory {
            client: ClientAccount::new(memory.clone()),
            small: Mutex::new((0, ConnectionReservation::new(&memory))),
            memory,
            bytes: AtomicUsize::new(0),
            bytes_max,
            was_last_rejected: AtomicBool::new(false),
            has_rejection: AtomicBool::new(false),
        })
    }

    /// Returns the account against which the connection's statements are metered.
    #[inline]
    pub fn client(&self) -> &Arc<ClientAccount> {
        &self.client
    }

    /// Records that a response was rejected.
    pub fn record_rejection(&self) {
        self.set_last_rejected(true);
        self.has_rejection.store(true, Ordering::Relaxed);
    }

    /// Returns whether a response was rejected since the last call.
    pub(super) fn take_rejection(&self) -> bool {
        self.has_rejection.load(Ordering::Relaxed)
            && self.has_rejection.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the last large response was rejected and memory is still low. If so,
    /// executing another large request is pointless.
    pub fn is_starved(&self) -> bool {
        self.was_last_rejected.load(Ordering::Relaxed) && self.memory.is_low()
    }

    fn set_last_rejected(&self, is_rejected: bool) {
        if self.was_last_rejected.load(Ordering::Relaxed) != is_rejected {
            self.was_last_rejected.store(is_rejected, Ordering::Relaxed);
        }
    }

    /// Returns an empty reservation for a new response.
    pub fn reserve(self: &Arc<Self>) -> ResponseReservation {
        ResponseReservation { account: self.clone(), permit: None, total: 0, bytes: 0 }
    }

    /// Replaces a small reservation of `before` bytes with one of `after`, even beyond the limit.
    fn resize_small(&self, before: usize, after: usize) {
        if before != after {
            let (bytes, reservation) = &mut *self.small.lock();
            *bytes = *bytes + after - before;
            reservation.force_grow(*bytes);
            reservation.shrink(*bytes);
        }
    }
}

/// The memory reserved for one response. Released on drop.
#[derive(Debug)]
pub struct ResponseReservation {
    account: Arc<ResponseMemory>,
    /// Covers `total`, once the response or its working memory has been large.
    permit: Option<MemoryPermit>,
    /// The sum of `bytes` and the working memory; see [`Self::try_resize_working`].
    total: usize,
    /// The size of the response.
    bytes: usize,
}

impl ResponseReservation {
    /// Grows the reservation to at least `bytes`. Returns `false` if the node or connection limit
    /// would be exceeded. Small responses always succeed, and a connection's only response is
    /// exempt from the connection limit, since no retry could make it fit.
    #[must_use]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let additional = bytes.saturating_sub(self.bytes);
        if additional == 0 {
            return true;
        }
        let total = self.total + additional;
        let connection_bytes = self.account.bytes.load(Ordering::Relaxed) + additional;
        let is_only_response = connection_bytes == bytes;
        if bytes > SMALL_RESPONSE_BYTES {
            if connection_bytes > self.account.bytes_max && !is_only_response
                || !try_grow_permit(self.permit(), total, connection_bytes)
            {
                self.account.record_rejection();
                return false;
            }
            self.account.set_last_rejected(false);
        }
        self.set_total(total);
        self.account.bytes.fetch_add(additional, Ordering::Relaxed);
        self.bytes += additional;
        true
    }

    /// Resizes the working memory used to build the response to `bytes`. It counts only toward the
    /// node limit.
    #[must_use]
    pub fn try_resize_working(&mut self, bytes: usize) -> bool {
        let total = self.bytes + bytes;
        if bytes > SMALL_RESPONSE_BYTES && !self.permit().try_grow(total) {
            self.account.record_rejection();
            return false;
        }
        self.set_total(total);
        true
    }

    fn permit(&mut self) -> &mut MemoryPermit {
        self.permit.get_or_insert_with(|| {
            self.account.resize_small(self.total, 0);
            let mut permit = self.account.memory.empty_permit();
            permit.force_grow(self.total);
            permit
        })
    }

    /// Resizes the reservation, even beyond the limit.
    fn set_total(&mut self, total: usize) {
        match &mut self.permit {
            Some(permit) => {
                permit.force_grow(total);
                permit.shrink(total);
            }
            None => self.account.resize_small(self.total, total),
        }
        self.total = total;
    }

    /// Returns whether the response is large while memory is low, and its client too heavy for the
    /// reserve. It would be rejected on completion, so this records the rejection at once.
    pub fn cannot_be_satisfied(&self) -> bool {
        let would_be_rejected = self.bytes > SMALL_RESPONSE_BYTES
            && self.account.memory.is_low()
            && self.account.bytes.load(Ordering::Relaxed)
                > self.account.memory.reserve_limit().min(LIGHT_CLIENT_BYTES);
        if would_be_rejected {
            self.account.record_rejection();
        }
        would_be_rejected
    }

    /// Resizes the reservation to exactly `bytes` for the finished response. Fails like
    /// [`Self::try_grow`].
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let is_reserved = self.try_grow(bytes);
        self.shrink(bytes);
        is_reserved
    }

    fn shrink(&mut self, bytes: usize) {
        let excess = self.bytes.saturating_sub(bytes);
        if excess > 0 {
            self.account.bytes.fetch_sub(excess, Ordering::Relaxed);
            self.set_total(self.total - excess);
            self.bytes -= excess;
        }
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.account.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.set_total(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LimitsConfig;

    /// Returns a pool of ten steps, without a reserve.
    fn memory() -> Arc<MemoryPool> {
        let bytes_in_flight_max = 10 * RESERVATION_STEP_BYTES;
        Limits {
            config: LimitsConfig {
                connections_max: 0,
                bytes_in_flight_max: bytes_in_flight_max.into(),
                ..LimitsConfig::default()
            },
            ..Limits::default()
        }
        .memory_pool()
    }

    #[test]
    fn light_client_gets_a_page_while_heavy_ones_exhaust_the_pool() {
        let memory = Limits::default().memory_pool();
        let mut heavy = ConnectionReservation::new(&memory);
        heavy.force_grow(2 * memory.limit());
        let account = ResponseMemory::new(memory.clone(), usize::MAX);
        let mut page = account.reserve();
        assert!(page.try_grow(1 << 20));
        assert!(!page.cannot_be_satisfied());
        assert!(ConnectionReservation::new(&memory).try_grow(1 << 20));
        assert!(!page.try_grow(3 << 20));
    }

    #[test]
    fn many_small_responses_count_toward_the_pool() {
        let memory = memory();
        let account = ResponseMemory::new(memory.clone(), usize::MAX);
        let mut responses = Vec::new();
        for bytes in (0..2 * BASE_BYTES).step_by(SMALL_RESPONSE_BYTES) {
            assert_eq!(memory.reserved() > 0, bytes > BASE_BYTES);
            let mut response = account.reserve();
            assert!(response.try_grow(SMALL_RESPONSE_BYTES));
            responses.push(response);
        }
        assert!(responses[0].try_resize_working(2 * SMALL_RESPONSE_BYTES));
        drop(responses);
        assert_eq!(memory.reserved(), 0);
    }

    #[test]
    fn light_connection_does_not_use_pool() {
        let memory = memory();
        let mut reservation = ConnectionReservation::new(&memory);
        assert!(reservation.try_grow(BASE_BYTES));
        assert_eq!(memory.reserved(), 0);
        assert!(reservation.try_grow(BASE_BYTES + 1));
        assert_eq!(memory.reserved(), RESERVATION_STEP_BYTES);
        assert!(reservation.try_grow(100));
        assert_eq!(
            memory.reserved(),
            RESERVATION_STEP_BYTES,
            "the reservation persists until it is shrunk"
        );
        reservation.shrink(BASE_BYTES);
        assert_eq!(memory.reserved(), 0);
    }

    #[test]
    fn exhausted_pool_rejects_and_release_wakes_waiters() {
        let memory = memory();
        let mut large_reservation = ConnectionReservation::new(&memory);
        let mut small_reservation = ConnectionReservation::new(&memory);
        assert!(large_reservation.try_grow(BASE_BYTES + 10 * RESERVATION_STEP_BYTES));
        assert!(!memory.is_low(), "no reservation has failed");
        assert!(small_reservation.try_grow(BASE_BYTES));
        assert!(!small_reservation.try_grow(BASE_BYTES + 1));
        assert!(memory.is_low());
        let initial_version = memory.freed().version();
        large_reservation.shrink(BASE_BYTES + 9 * RESERVATION_STEP_BYTES);
        assert_eq!(
            memory.freed().version(),
            initial_version,
            "nine of ten steps are still reserved"
        );
        assert!(memory.is_low());
        large_reservation.shrink(BASE_BYTES + 8 * RESERVATION_STEP_BYTES);
        assert_eq!(memory.freed().version(), initial_version + 1);
        assert!(!memory.is_low());
        assert!(small_reservation.try_grow(BASE_BYTES + 1));
        // Memory already in use is counted even beyond the limit.
        small_reservation.force_grow(BASE_BYTES + 5 * RESERVATION_STEP_BYTES);
        assert_eq!(memory.reserved(), 13 * RESERVATION_STEP_BYTES);
        drop((large_reservation, small_reservation));
        assert_eq!(memory.reserved(), 0);
    }

    #[test]
    fn response_memory_is_bounded_except_for_small_responses() {
        let memory = memory();
        let account = ResponseMemory::new(memory.clone(), 5 * RESERVATION_STEP_BYTES);
        let mut first = account.reserve();
        let mut second = account.reserve();
        assert!(first.try_grow(3 * RESERVATION_STEP_BYTES));
        assert!(second.try_grow(2 * RESERVATION_STEP_BYTES));
        assert!(
            !second.try_grow(2 * RESERVATION_STEP_BYTES + 1),
            "the connection limit is five steps"
        );
        assert!(account.reserve().try_grow(SMALL_RESPONSE_BYTES));
        let other_account = ResponseMemory::new(memory.clone(), 5 * RESERVATION_STEP_BYTES);
        let mut third = other_account.reserve();
        assert!(third.try_grow(5 * RESERVATION_STEP_BYTES));
        assert!(!first.cannot_be_satisfied(), "the pool has not rejected a reservation yet");
        let third_account = ResponseMemory::new(memory.clone(), 5 * RESERVATION_STEP_BYTES);
        assert!(
            !third_account.reserve().try_grow(SMALL_RESPONSE_BYTES + 1),
            "the node limit is ten steps"
        );
        let mut small = third_account.reserve();
        assert!(small.try_grow(SMALL_RESPONSE_BYTES));
        assert!(first.cannot_be_satisfied() && !small.cannot_be_satisfied());
        assert!(account.is_starved() && third_account.is_starved() && !other_account.is_starved());
        drop(small);
        assert!(third.try_resize(RESERVATION_STEP_BYTES));
        assert_eq!(memory.reserved(), 6 * RESERVATION_STEP_BYTES, "the excess is released");
        drop((first, second, third));
        assert_eq!(memory.reserved(), 0);
    }

    #[test]
    fn concurrent_release_loses_no_wakeups() {
        use helenus_platform::runtime::block_on;
        let memory = memory();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..2_000 {
                        let mut reservation = ConnectionReservation::new(&memory);
                        loop {
                            let version = memory.freed().version();
                            if reservation.try_grow(BASE_BYTES + 4 * RESERVATION_STEP_BYTES) {
                                break;
                            }
                            block_on(memory.freed().changed_since(version));
                        }
                    }
                });
            }
        });
        assert_eq!(memory.reserved(), 0);
    }

    #[test]
    fn working_memory_counts_only_toward_node_limit() {
        let memory = memory();
        let account = ResponseMemory::new(memory.clone(), 5 * RESERVATION_STEP_BYTES);
        let mut reservation = account.reserve();
        assert!(
            reservation.try_resize_working(8 * RESERVATION_STEP_BYTES),
            "the five-step connection limit does not apply"
        );
        assert!(reservation.try_grow(RESERVATION_STEP_BYTES));
        assert_eq!(memory.reserved(), 9 * RESERVATION_STEP_BYTES);
        assert!(!account.reserve().try_resize_working(2 * RESERVATION_STEP_BYTES));
        assert!(reservation.try_resize_working(0));
        assert_eq!(memory.reserved(), RESERVATION_STEP_BYTES);
        assert!(reservation.try_resize_working(RESERVATION_STEP_BYTES));
        drop(reservation);
        assert_eq!(memory.reserved(), 0);
    }
}
