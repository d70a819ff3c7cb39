//! Node-wide memory limit for large inbound frames.
//!
//! Each connection may buffer [`UNRESERVED_BYTES`] of input. A larger frame reserves its full size
//! from a shared pool before it is read, and releases it once its messages are handled. While the
//! pool is exhausted, large frames stay in the socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;

use helenus_platform::signal::{Signal, WaiterSlot};

/// Input that a connection may buffer without a reservation.
pub(super) const UNRESERVED_BYTES: usize = 192 << 10;

/// The shared pool.
#[derive(Debug)]
pub(super) struct ReceiveMemory {
    max: usize,
    reserved: AtomicUsize,
    freed: Signal,
}

impl ReceiveMemory {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(ReceiveMemory { max, reserved: AtomicUsize::new(0), freed: Signal::new() })
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let add_within_limit =
            |reserved: usize| reserved.checked_add(bytes).filter(|after| *after <= self.max);
        self.reserved.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add_within_limit).is_ok()
    }

    pub(super) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::SeqCst)
    }
}

/// One connection's reservation from the pool.
#[derive(Debug)]
pub(super) struct Reservation {
    memory: Arc<ReceiveMemory>,
    reserved: usize,
    slot: WaiterSlot,
}

impl Reservation {
    pub(super) fn new(memory: Arc<ReceiveMemory>) -> Self {
        Reservation { memory, reserved: 0, slot: WaiterSlot::default() }
    }

    /// Reserves memory for a frame of `bytes`. On failure, `waker` is woken when memory is
    /// released.
    pub(super) fn poll_reserve(&mut self, bytes: usize, waker: &Waker) -> bool {
        if bytes <= UNRESERVED_BYTES || bytes <= self.reserved {
            return true;
        }
        let additional = bytes - self.reserved;
        if !self.memory.try_reserve(additional) {
            self.memory.freed.register(&mut self.slot, waker);
            if !self.memory.try_reserve(additional) {
                return false;
            }
        }
        self.reserved = bytes;
        true
    }

    pub(super) fn is_active(&self) -> bool {
        self.reserved > 0
    }

    pub(super) fn release(&mut self) {
        if self.reserved > 0 {
            self.memory.reserved.fetch_sub(std::mem::take(&mut self.reserved), Ordering::SeqCst);
            self.memory.freed.notify_all();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
        self.memory.freed.unregister(&mut self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_frames_reserve_from_pool() {
        let memory = ReceiveMemory::new(1 << 20);
        let (mut first, mut second) =
            (Reservation::new(memory.clone()), Reservation::new(memory.clone()));
        let waker = Waker::noop();
        assert!(first.poll_reserve(UNRESERVED_BYTES, waker) && !first.is_active());
        assert!(first.poll_reserve(600 << 10, waker) && first.poll_reserve(600 << 10, waker));
        assert_eq!(memory.reserved(), 600 << 10);
        assert!(!second.poll_reserve(600 << 10, waker));
        assert!(second.poll_reserve(UNRESERVED_BYTES, waker));
        first.release();
        assert!(second.poll_reserve(600 << 10, waker));
        drop(second);
        assert_eq!(memory.reserved(), 0);
    }
}
