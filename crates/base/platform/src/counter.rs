//! A counter that many threads can update without sharing a cache line.

use std::sync::atomic::Ordering;

use crate::stripe::Striped;
use crate::sync::{AtomicU64, OnceLock};

/// A wrapping sum. It allocates 1 KiB of stripes when two threads first collide on it.
#[derive(Debug, Default)]
pub struct Counter {
    base: AtomicU64,
    stripes: OnceLock<Striped<AtomicU64>>,
}

impl Counter {
    /// Adds one.
    #[inline]
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `count`.
    #[inline]
    pub fn add(&self, count: u64) {
        if count != 0 {
            self.add_with(count, Ordering::Relaxed);
        }
    }

    /// Adds one, with sequential consistency; see [`Counter::get_ordered`].
    #[inline]
    pub fn increment_ordered(&self) {
        self.add_with(1, Ordering::SeqCst);
    }

    /// Adds `delta`, such that [`Counter::estimate`] lacks less than `batch` for each stripe.
    #[inline]
    pub fn add_batched(&self, delta: i64, batch: u64) {
        if let Some((stripe, pending)) = self.add_with(delta as u64, Ordering::Relaxed)
            && (pending as i64).unsigned_abs() >= batch
        {
            self.base.fetch_add(stripe.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Returns the stripe that it has added to, if any, and that stripe's new value.
    #[inline(always)]
    fn add_with(&self, count: u64, ordering: Ordering) -> Option<(&AtomicU64, u64)> {
        if let Some(stripes) = self.stripes.get() {
            let stripe = stripes.local();
            return Some((stripe, stripe.fetch_add(count, ordering).wrapping_add(count)));
        }
        let expected = self.base.load(Ordering::Relaxed);
        if self.base.fetch_add(count, ordering) != expected {
            self.add_stripes();
        }
        None
    }

    #[cold]
    fn add_stripes(&self) {
        self.stripes.get_or_init(Striped::default);
    }

    /// Sets the value of a counter that serves as a gauge, and is never added to.
    pub fn set(&self, value: u64) {
        debug_assert!(self.stripes.get().is_none(), "only additions create stripes");
        self.base.store(value, Ordering::Relaxed);
    }

    /// Returns the part of the sum to which the calling thread adds. It reads no other thread's
    /// cache line, and serves to select every n-th event.
    #[inline]
    pub fn local(&self) -> u64 {
        let part = self.stripes.get().map_or(&self.base, Striped::local);
        part.load(Ordering::Relaxed)
    }

    /// Returns the sum of a counter that is changed by [`Counter::add_batched`], except for the open
    /// batches. It reads one cache line, which is rarely written.
    #[inline]
    pub fn estimate(&self) -> usize {
        (self.base.load(Ordering::Relaxed) as i64).max(0) as usize
    }

    /// Returns the sum. It may omit concurrent additions.
    pub fn get(&self) -> u64 {
        self.sum(Ordering::Relaxed)
    }

    /// Returns the sum of a counter that also decreases, and would never be negative if all stripes
    /// could be read at once.
    pub fn level(&self) -> usize {
        (self.get() as i64).max(0) as usize
    }

    /// Like [`Counter::get`]. The caller also sees what preceded each
    /// [`Counter::increment_ordered`] in the sum.
    pub fn get_ordered(&self) -> u64 {
        self.sum(Ordering::SeqCst)
    }

    fn sum(&self, ordering: Ordering) -> u64 {
        let mut sum = self.base.load(ordering);
        if let Some(stripes) = self.stripes.get() {
            for stripe in stripes.iter() {
                sum = sum.wrapping_add(stripe.load(ordering));
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stripe::STRIPES;

    #[test]
    fn estimate_lags_by_less_than_a_batch() {
        let counter = Counter::default();
        counter.add_stripes();
        for delta in [7; 100].into_iter().chain([-7; 100]) {
            counter.add_batched(delta, 50);
            assert!(counter.estimate().abs_diff(counter.level()) < 50);
        }
        assert_eq!(counter.level(), 0);
    }

    #[test]
    fn additions_before_and_after_striping_are_summed() {
        let counter = Counter::default();
        std::thread::scope(|scope| {
            for _ in 0..2 * STRIPES {
                scope.spawn(|| {
                    counter.add(2);
                    counter.add_stripes();
                    counter.increment();
                });
            }
        });
        assert_eq!(counter.get(), 6 * STRIPES as u64);
    }
}
