//! Memory accounting: a shared pool with a byte limit, and permits that hold part of it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::signal::Signal;
use crate::stripe::CachePadded;
use crate::sync::{AtomicBool, AtomicUsize};

/// A byte limit shared by [`MemoryPermit`]s.
///
/// To wait for memory, register with [`MemoryPool::freed`] and then retry.
#[derive(Debug)]
pub struct MemoryPool {
    limit: usize,
    resume_threshold: usize,
    reserved: CachePadded<AtomicUsize>,
    /// Set when a reservation fails; cleared by a release to `resume_threshold` or below.
    exhausted: CachePadded<AtomicBool>,
    freed: Signal,
    /// Bytes beyond `limit` that only [`MemoryPermit::try_grow_with_reserve`] can obtain.
    reserve_limit: usize,
    reserve_used: AtomicUsize,
}

impl MemoryPool {
    /// Creates a pool of `limit` bytes that wakes its waiters on any release.
    pub fn new(limit: usize) -> Arc<MemoryPool> {
        MemoryPool::with_reserve(limit, limit, 0)
    }

    /// Creates a pool of `limit` bytes that wakes its waiters only once usage has fallen to
    /// `resume_threshold`. It has a separate reserve of `reserve_limit` bytes for small consumers,
    /// which large ones therefore cannot starve.
    pub fn with_reserve(
        limit: usize,
        resume_threshold: usize,
        reserve_limit: usize,
    ) -> Arc<MemoryPool> {
        Arc::new(MemoryPool {
            reserve_limit,
            reserve_used: AtomicUsize::new(0),
            limit,
            resume_threshold,
            reserved: CachePadded::default(),
            exhausted: CachePadded::default(),
            freed: Signal::new(),
        })
    }

    /// Returns a permit for zero bytes.
    pub fn empty_permit(self: &Arc<Self>) -> MemoryPermit {
        MemoryPermit { pool: self.clone(), bytes: 0, reserve_bytes: 0 }
    }

    /// Returns a permit for `bytes`, or `None` if the pool has insufficient capacity.
    pub fn try_acquire(self: &Arc<Self>, bytes: usize) -> Option<MemoryPermit> {
        self.try_reserve(bytes).then(|| MemoryPermit {
            pool: self.clone(),
            bytes,
            reserve_bytes: 0,
        })
    }

    /// Returns the size of the pool in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the size of the reserve in bytes.
    pub fn reserve_limit(&self) -> usize {
        self.reserve_limit
    }

    /// Returns the bytes held by permits, excluding those from the reserve.
    #[inline]
    pub fn reserved(&self) -> usize {
        self.reserved.0.load(Ordering::SeqCst)
    }

    /// Returns whether a reservation has failed since waiters were last woken.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.exhausted.0.load(Ordering::SeqCst)
    }

    /// Returns whether a reservation has failed and usage is still above the resume threshold.
    #[inline]
    pub fn is_low(&self) -> bool {
        self.is_exhausted() && self.reserved() > self.resume_threshold
    }

    /// Returns the signal that is notified when a failed reservation is worth retrying.
    pub fn freed(&self) -> &Signal {
        &self.freed
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let add = |reserved: usize| reserved.checked_add(bytes).filter(|sum| *sum <= self.limit);
        let try_add = || self.reserved.0.try_update(Ordering::SeqCst, Ordering::SeqCst, add);
        if try_add().is_ok() {
            return true;
        }
        // Set the flag, then retry: either the retry sees a concurrent release, or the releasing
        // thread sees the flag. A retry that fails only reads, so adding zero publishes the flag in
        // a way that loom can check.
        self.exhausted.0.swap(true, Ordering::SeqCst);
        self.reserved.0.fetch_add(0, Ordering::SeqCst);
        try_add().is_ok()
    }

    fn release(&self, bytes: usize) {
        let reserved_bytes =
            self.reserved.0.fetch_sub(bytes, Ordering::SeqCst).saturating_sub(bytes);
        if self.is_exhausted()
            && reserved_bytes <= self.resume_threshold
            && self.exhausted.0.swap(false, Ordering::SeqCst)
        {
            self.freed.notify_all();
        }
    }
}

/// Bytes reserved from a [`MemoryPool`] and released on drop. A call that does not change the size
/// touches no shared state.
#[derive(Debug)]
pub struct MemoryPermit {
    pool: Arc<MemoryPool>,
    bytes: usize,
    /// The part of `bytes` that came from the pool's reserve.
    reserve_bytes: usize,
}

impl MemoryPermit {
    /// Returns the reserved bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows the permit to at least `bytes`. Returns `false` if the pool has insufficient capacity.
    #[inline]
    #[must_use]
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes && self.pool.try_reserve(bytes - self.bytes) {
            self.bytes = bytes;
        }
        self.bytes >= bytes
    }

    /// Like [`MemoryPermit::try_grow`], but uses the pool's reserve if the pool is exhausted.
    #[inline]
    #[must_use]
    pub fn try_grow_with_reserve(&mut self, bytes: usize) -> bool {
        if self.try_grow(bytes) {
            return true;
        }
        let missing = bytes - self.bytes;
        let limit = self.pool.reserve_limit;
        let add = |used: usize| used.checked_add(missing).filter(|sum| *sum <= limit);
        if self.pool.reserve_used.try_update(Ordering::SeqCst, Ordering::SeqCst, add).is_err() {
            return false;
        }
        self.reserve_bytes += missing;
        self.bytes = bytes;
        true
    }

    /// Grows the permit to at least `bytes`, even beyond the limit. Use this to account for memory
    /// that is already allocated.
    #[inline]
    pub fn force_grow(&mut self, bytes: usize) {
        if !self.try_grow(bytes) {
            self.pool.reserved.0.fetch_add(bytes - self.bytes, Ordering::SeqCst);
            self.bytes = bytes;
        }
    }

    /// Shrinks the permit to at most `bytes`.
    #[inline]
    pub fn shrink(&mut self, bytes: usize) {
        if bytes >= self.bytes {
            return;
        }
        let excess = self.bytes - bytes;
        let from_reserve = excess.min(self.reserve_bytes);
        if from_reserve > 0 {
            self.pool.reserve_used.fetch_sub(from_reserve, Ordering::SeqCst);
            self.reserve_bytes -= from_reserve;
        }
        self.pool.release(excess - from_reserve);
        self.bytes = bytes;
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_outlasts_an_overdrawn_pool() {
        let pool = MemoryPool::with_reserve(100, 100, 10);
        let mut large = pool.empty_permit();
        large.force_grow(500);
        let mut small = pool.empty_permit();
        assert!(!small.try_grow(8));
        assert!(small.try_grow_with_reserve(8));
        assert!(!pool.empty_permit().try_grow_with_reserve(3));
        drop(small);
        assert!(pool.empty_permit().try_grow_with_reserve(10));
        assert_eq!(pool.reserved(), 500);
    }

    #[test]
    fn permits_share_the_limit_and_release_wakes_waiters() {
        let pool = MemoryPool::new(100);
        let mut first = pool.try_acquire(60).unwrap();
        assert!(first.try_grow(60) && first.try_grow(10));
        assert_eq!((first.bytes(), pool.reserved()), (60, 60));
        let mut second = pool.empty_permit();
        assert!(!second.try_grow(41) && pool.try_acquire(usize::MAX).is_none());
        let version = pool.freed().version();
        first.shrink(59);
        assert_eq!(pool.freed().version(), version + 1);
        assert!(second.try_grow(41));
        second.force_grow(50);
        assert_eq!(pool.reserved(), 109);
        drop((first, second));
        assert_eq!(pool.reserved(), 0);
    }
}
