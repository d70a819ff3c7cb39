//! Partition locks that serialize conditional writes, counter updates and other read-before-write
//! requests.
//!
//! Partitions share a fixed number of stripes, which bounds memory at the cost of rare false
//! contention.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Signal;

const STRIPES: usize = 1024;

#[derive(Default)]
struct Stripe {
    is_locked: AtomicBool,
    released: Signal,
}

/// A node's striped partition locks.
pub(crate) struct PartitionLocks {
    stripes: Arc<Vec<Stripe>>,
}

/// Holds one request's partition locks and releases them on drop.
#[must_use]
pub(crate) struct PartitionGuard {
    stripes: Arc<Vec<Stripe>>,
    acquired: BTreeSet<usize>,
}

impl PartitionLocks {
    /// Creates a set of unlocked stripes.
    pub(crate) fn new() -> Self {
        Self { stripes: Arc::new((0..STRIPES).map(|_| Stripe::default()).collect()) }
    }

    /// Locks the given `(table, key)` partitions, or returns `None` if any is already locked.
    pub(crate) fn try_lock<'a>(
        &self,
        partitions: impl IntoIterator<Item = (u32, &'a [u8])>,
    ) -> Option<PartitionGuard> {
        let mut guard = self.guard();
        let indexes: BTreeSet<usize> = partitions.into_iter().map(stripe_index).collect();
        for index in indexes {
            let stripe = self.stripes.get(index)?;
            if stripe.is_locked.swap(true, Ordering::Acquire) {
                // Dropping the guard releases the stripes acquired so far.
                return None;
            }
            guard.acquired.insert(index);
        }
        Some(guard)
    }

    /// Locks the given partitions, acquiring stripes in order to avoid deadlock.
    pub(crate) fn lock<'a>(
        &self,
        partitions: impl IntoIterator<Item = (u32, &'a [u8])>,
    ) -> BoxFuture<'static, PartitionGuard> {
        let indexes: BTreeSet<usize> = partitions.into_iter().map(stripe_index).collect();
        let mut guard = self.guard();
        Box::pin(async move {
            let stripes = guard.stripes.clone();
            for index in indexes {
                let Some(stripe) = stripes.get(index) else { continue };
                loop {
                    let version = stripe.released.version();
                    if !stripe.is_locked.swap(true, Ordering::Acquire) {
                        break;
                    }
                    stripe.released.changed_since(version).await;
                }
                guard.acquired.insert(index);
            }
            guard
        })
    }

    fn guard(&self) -> PartitionGuard {
        PartitionGuard { stripes: self.stripes.clone(), acquired: BTreeSet::new() }
    }
}

impl Drop for PartitionGuard {
    fn drop(&mut self) {
        for index in &self.acquired {
            if let Some(stripe) = self.stripes.get(*index) {
                stripe.is_locked.store(false, Ordering::Release);
                stripe.released.notify_all();
            }
        }
    }
}

/// Hashes with FNV-1a, which is stable across runs and keeps simulations deterministic.
fn stripe_index((table, key): (u32, &[u8])) -> usize {
    struct Fnv(u64);
    impl Hasher for Fnv {
        fn finish(&self) -> u64 {
            self.0
        }
        fn write(&mut self, bytes: &[u8]) {
            for byte in bytes {
                self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
            }
        }
    }
    let mut hasher = Fnv(0xcbf2_9ce4_8422_2325);
    hasher.write_u32(table);
    hasher.write(key);
    let hash = hasher.finish();
    usize::try_from((hash ^ (hash >> 32)) % STRIPES as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::time::Duration;

    use super::*;
    use helenus_platform::clock::ManualClock;
    use helenus_platform::runtime::{Runtime, SimRuntime};

    #[test]
    fn failed_try_lock_releases_all_stripes() {
        let locks = PartitionLocks::new();
        let guard = locks.try_lock([(1, &b"a"[..])]).unwrap();
        assert!(locks.try_lock([(1, &b"b"[..]), (1, &b"a"[..])]).is_none());
        assert!(locks.try_lock([(1, &b"b"[..])]).is_some());
        drop(guard);
        assert!(locks.try_lock([(1, &b"a"[..]), (1, &b"a"[..])]).is_some());
    }

    #[test]
    fn lock_is_exclusive_and_every_waiter_acquires_it() {
        for seed in 0..20 {
            let runtime = SimRuntime::new(seed, Arc::new(ManualClock::new(0)));
            let locks = Arc::new(PartitionLocks::new());
            let counters = Arc::new(Mutex::new((0, 0)));
            for request in 0..20u8 {
                let (locks, counters, sleeper) = (locks.clone(), counters.clone(), runtime.clone());
                let work = async move {
                    let keys = [[0], [request % 3], [2 - request % 3]];
                    let guard = locks.lock(keys.iter().map(|key| (7, &key[..]))).await;
                    counters.lock().0 += 1;
                    assert_eq!(counters.lock().0, 1);
                    sleeper.sleep(Duration::from_millis(1)).await;
                    counters.lock().0 -= 1;
                    counters.lock().1 += 1;
                    drop(guard);
                };
                runtime.spawn("request", Box::pin(work));
            }
            runtime.run_for(Duration::from_secs(1));
            assert_eq!(*counters.lock(), (0, 20));
        }
    }
}
