//! Worker pools for request work that does not fit in a connection turn.

use helenus_platform::cpu::yield_cpu;
use helenus_platform::pool::{BlockingPool, PoolStats};
use helenus_platform::runtime::Runtime;
use helenus_storage::ReadStatus;

/// Work units that a request may run on a worker before it is requeued.
const ROUND_UNITS: u64 = 100_000;
/// Work units between CPU yields: about 100 partitions of a scan, or 0.1 ms.
const SLICE_UNITS: u64 = 500;

/// Separate pools for disk I/O and computation, so that a hung disk does not block work such as
/// merging remote responses.
#[derive(Debug)]
pub struct Workers {
    disk: BlockingPool,
    compute: BlockingPool,
}

impl Workers {
    /// Creates both pools, each with `threads` threads and a queue of `queue_capacity` tasks.
    pub fn new(runtime: &dyn Runtime, threads: usize, queue_capacity: usize) -> Workers {
        let pool = |name| BlockingPool::new(runtime, name, threads, queue_capacity);
        Workers { disk: pool("helenus-disk"), compute: pool("helenus-compute") }
    }

    /// Returns the pool for work that may block on disk I/O.
    pub fn disk(&self) -> &BlockingPool {
        &self.disk
    }

    /// Returns the pool for long-running work that starts from data in memory.
    pub fn compute(&self) -> &BlockingPool {
        &self.compute
    }

    /// Returns the pool that continues a read after `status`.
    pub fn for_read(&self, status: &ReadStatus) -> &BlockingPool {
        if matches!(status, ReadStatus::NeedsBlocks(_)) { &self.disk } else { &self.compute }
    }

    /// Runs one round of work on the calling thread, yielding the CPU between slices.
    ///
    /// Calls `slice` with a budget while `should_continue` holds for its result, and returns the
    /// last result.
    pub fn run_in_slices<T>(
        mut slice: impl FnMut(u64) -> T,
        should_continue: impl Fn(&T) -> bool,
    ) -> T {
        for _ in 1..ROUND_UNITS / SLICE_UNITS {
            let outcome = slice(SLICE_UNITS);
            if !should_continue(&outcome) {
                return outcome;
            }
            yield_cpu();
        }
        slice(SLICE_UNITS)
    }

    /// Returns whether either pool has `threshold` client tasks queued.
    ///
    /// The disk pool is allowed twice as many, because tasks from peers should not throttle
    /// clients.
    pub fn is_backlogged(&self, threshold: usize) -> bool {
        self.compute.pending() >= threshold || self.disk.pending() >= 2 * threshold
    }

    /// Returns each pool's name and statistics.
    pub fn stats(&self) -> [(&'static str, PoolStats); 2] {
        [("disk", self.disk.stats()), ("compute", self.compute.stats())]
    }

    /// Stops accepting tasks. Queued tasks still run.
    pub fn close(&self) {
        self.disk.close();
        self.compute.close();
    }
}
