//! Write backpressure: writes that find the memtables full wait for a flush.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_storage::Engine;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Minimum size charged for a waiting write.
const WRITE_BYTES_MIN: usize = 4 << 10;
/// Byte limits for waiting writes from clients and from peers. The peer limit is low because a
/// backlog also blocks reads on those connections.
const CLIENTS_BYTES_MAX: usize = 64 << 20;
const PEERS_BYTES_MAX: usize = 2 << 20;

/// A byte-limited set of writes waiting for memtable space.
pub struct WriteWaitQueue {
    engine: Engine,
    clock: Arc<dyn Clock>,
    runtime: Arc<dyn Runtime>,
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl WriteWaitQueue {
    /// Creates the queue for client writes.
    pub fn for_clients(
        engine: Engine,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> WriteWaitQueue {
        let (bytes, bytes_max) = (AtomicUsize::new(0), CLIENTS_BYTES_MAX);
        WriteWaitQueue { engine, clock, runtime, bytes, bytes_max }
    }

    /// Creates the queue for writes from remote coordinators.
    pub fn for_peers(
        engine: Engine,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> WriteWaitQueue {
        let base = WriteWaitQueue::for_clients(engine, clock, runtime);
        WriteWaitQueue { bytes_max: PEERS_BYTES_MAX, ..base }
    }

    /// Returns the bytes of waiting writes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the limit on waiting bytes, above which writes are rejected.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns whether the senders of writes should be throttled.
    pub fn is_congested(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 4
    }

    /// Retries a write of `bytes` bytes while it fails with an `is_full` error, until `deadline`
    /// passes or the queue is full.
    pub async fn retry<T, E>(
        &self,
        bytes: usize,
        deadline: Duration,
        is_full: impl Fn(&E) -> bool,
        mut write: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let is_expired = || self.clock.monotonic() >= deadline;
        let mut permit = None;
        loop {
            let rejection = match write() {
                Err(error) if is_full(&error) && !is_expired() => error,
                result => return result,
            };
            if permit.is_none() {
                permit = self.acquire(bytes);
            }
            if permit.is_none() {
                return Err(rejection);
            }
            self.runtime.sleep(POLL_INTERVAL).await;
            while self.engine.is_memory_full() && !is_expired() {
                self.runtime.sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Reserves queue capacity for a waiting write, or returns `None` if the queue is full.
    fn acquire(&self, bytes: usize) -> Option<WaitPermit<'_>> {
        let permit = WaitPermit { queue: self, bytes: bytes.max(WRITE_BYTES_MIN) };
        // Add first. If that exceeds the limit, dropping the permit undoes it.
        let before = self.bytes.fetch_add(permit.bytes, Ordering::Relaxed);
        (before + permit.bytes <= self.bytes_max).then_some(permit)
    }
}

/// Queue capacity held by a waiting write and released on drop.
struct WaitPermit<'a> {
    queue: &'a WriteWaitQueue,
    bytes: usize,
}

impl Drop for WaitPermit<'_> {
    fn drop(&mut self) {
        self.queue.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
