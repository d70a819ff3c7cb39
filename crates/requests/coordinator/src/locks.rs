//! Partition locks that serialize read-before-write requests and Paxos rounds.
//!
//! Locks are granted in arrival order, so no waiter starves. A request joins the queues of all its
//! partitions at once, so it waits only for earlier requests, and cannot deadlock. A partition
//! takes memory only while it is locked.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use helenus_storage::model::{TableId, Token};
use parking_lot::Mutex;
use smallvec::SmallVec;

const SHARDS: usize = 64;
/// An idle shard keeps the memory of this many queues.
const IDLE_QUEUES_MAX: usize = 16;

/// Identifies a lock. Partitions whose tokens collide share one.
pub type LockKey = (TableId, Token);

/// The ticket numbers of a lock, ascending, with the wakers of the waiters. The first one holds it.
type Queue = SmallVec<(u64, Option<Waker>), 1>;

#[derive(Default)]
struct Shard {
    next_ticket: u64,
    /// Sorted by key. A shard usually has at most one, for which a map would cost more.
    queues: Vec<(LockKey, Queue)>,
}

impl Shard {
    /// Returns the index of the queue for `key`, or else the index at which it belongs.
    fn find(&self, key: LockKey) -> Result<usize, usize> {
        self.queues.binary_search_by_key(&key, |(key, _)| *key)
    }
}

/// A set of partition locks.
pub struct PartitionLocks {
    shards: [Arc<Mutex<Shard>>; SHARDS],
    /// Held while a request joins several queues, so that all queues agree on the order.
    arrival: Mutex<()>,
}

/// A place in the queue of one lock. Dropping it releases the lock or leaves the queue.
struct Ticket {
    shard: Arc<Mutex<Shard>>,
    key: LockKey,
    number: u64,
}

/// Holds one request's partition locks and releases them on drop.
#[must_use]
pub struct PartitionGuard(SmallVec<Ticket, 1>);

impl PartitionLocks {
    /// Creates the set, with no partition locked.
    #[expect(clippy::new_without_default, reason = "allocates its shards")]
    pub fn new() -> Self {
        Self { shards: std::array::from_fn(|_| Arc::default()), arrival: Mutex::new(()) }
    }

    /// Locks the given partitions, or returns `None` if any is already locked. `keys` must be
    /// sorted.
    pub fn try_lock(&self, keys: impl IntoIterator<Item = LockKey>) -> Option<PartitionGuard> {
        let mut guard = PartitionGuard(SmallVec::new());
        for key in keys {
            if !guard.ends_with(key) {
                let (ticket, is_granted) = self.enqueue(key);
                guard.0.push(is_granted.then_some(ticket)?);
            }
        }
        Some(guard)
    }

    /// Locks the given partitions. `keys` must be sorted.
    pub async fn lock(&self, keys: &[LockKey]) -> PartitionGuard {
        let (guard, is_granted) = self.enqueue_all(keys);
        if !is_granted {
            for ticket in &guard.0 {
                ticket.granted().await;
            }
        }
        guard
    }

    /// Takes a ticket for each key, and returns whether all hold their locks.
    fn enqueue_all(&self, keys: &[LockKey]) -> (PartitionGuard, bool) {
        let _arrival = (keys.len() > 1).then(|| self.arrival.lock());
        let mut guard = PartitionGuard(SmallVec::new());
        let mut are_granted = true;
        for key in keys {
            if !guard.ends_with(*key) {
                let (ticket, is_granted) = self.enqueue(*key);
                are_granted &= is_granted;
                guard.0.push(ticket);
            }
        }
        (guard, are_granted)
    }

    /// Returns whether the partition is locked.
    pub fn is_locked(&self, key: LockKey) -> bool {
        self.shards[key.1.0 as usize % SHARDS].lock().find(key).is_ok()
    }

    /// Takes a ticket, and returns whether it holds the lock.
    fn enqueue(&self, key: LockKey) -> (Ticket, bool) {
        let shard = &self.shards[key.1.0 as usize % SHARDS];
        let mut state = shard.lock();
        let number = state.next_ticket;
        state.next_ticket += 1;
        let place = state.find(key);
        match place {
            Ok(index) => state.queues[index].1.push((number, None)),
            Err(index) => state.queues.insert(index, (key, Queue::from([(number, None)]))),
        }
        (Ticket { shard: shard.clone(), key, number }, place.is_err())
    }
}

impl PartitionGuard {
    /// Moves the lock of `key`, if this guard still holds it, to a guard of its own.
    pub fn split_off(&mut self, key: LockKey) -> PartitionGuard {
        let mut guard = PartitionGuard(SmallVec::new());
        if let Ok(index) = self.0.binary_search_by_key(&key, |ticket| ticket.key) {
            guard.0.push(self.0.remove(index));
        }
        guard
    }

    fn ends_with(&self, key: LockKey) -> bool {
        self.0.last().is_some_and(|ticket| ticket.key == key)
    }
}

impl Ticket {
    fn granted(&self) -> impl Future<Output = ()> + '_ {
        poll_fn(|context| {
            let mut shard = self.shard.lock();
            let Ok(slot) = shard.find(self.key) else {
                debug_assert!(false, "a queue outlives its tickets");
                return Poll::Ready(());
            };
            let queue = &mut shard.queues[slot].1;
            match queue.partition_point(|(number, _)| *number < self.number) {
                0 => Poll::Ready(()),
                index => {
                    queue[index].1 = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut shard = self.shard.lock();
        let Ok(slot) = shard.find(self.key) else {
            debug_assert!(false, "a queue outlives its tickets");
            return;
        };
        let queue = &mut shard.queues[slot].1;
        if queue.len() == 1 {
            shard.queues.remove(slot);
            if shard.queues.is_empty() {
                shard.queues.shrink_to(IDLE_QUEUES_MAX);
            }
            return;
        }
        queue.remove(queue.partition_point(|(number, _)| *number < self.number));
        let waker = queue[0].1.take();
        drop(shard);
        waker.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const A: LockKey = (TableId(1), Token(-1));
    const B: LockKey = (TableId(1), Token(63));

    #[test]
    fn try_lock_takes_all_locks_or_none() {
        let locks = PartitionLocks::new();
        let held = locks.try_lock([B, B]).unwrap();
        assert!(locks.try_lock([A, B]).is_none());
        assert!(locks.try_lock([A]).is_some());
        drop(held);
        assert!(locks.try_lock([A, B]).is_some());
        assert!(locks.shards.iter().all(|shard| shard.lock().queues.is_empty()));
    }

    #[test]
    fn request_for_several_locks_is_not_overtaken_while_it_waits_for_the_first() {
        let locks = PartitionLocks::new();
        let held = locks.try_lock([A]).unwrap();
        let mut both = Box::pin(locks.lock(&[A, B]));
        assert!((&mut both).now_or_never().is_none());
        assert!(locks.try_lock([B]).is_none());
        drop(held);
        let mut both = both.now_or_never().unwrap();
        drop(both.split_off(B));
        assert!(locks.is_locked(A));
        assert!(!locks.is_locked(B));
    }

    #[test]
    fn waiters_acquire_in_arrival_order_and_may_cancel() {
        let locks = PartitionLocks::new();
        let held = locks.try_lock([A]).unwrap();
        let mut waiters = [(); 3].map(|()| Box::pin(locks.lock(&[A])));
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let [cancelled, mut second, mut third] = waiters;
        drop(held);
        assert!(locks.try_lock([A]).is_none(), "a newcomer must not overtake the queue");
        drop(cancelled);
        assert!((&mut third).now_or_never().is_none());
        drop((&mut second).now_or_never().unwrap());
        assert!(third.now_or_never().is_some());
    }
}
