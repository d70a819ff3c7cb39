//! Worker pools for request work that does not fit in a connection turn.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::cpu::yield_cpu;
use helenus_platform::cpu_shares::CpuShares;
use helenus_platform::pool::{BlockingPool, ClientId, JobKind, PoolError, PoolStats};
use helenus_platform::runtime::Runtime;
use helenus_request::context::RequestContext;
use helenus_storage::ReadStatus;
use helenus_storage::replica::ReplicaRead;

use crate::error::ReplicaError;
use crate::local::LocalReplica;

/// Pool queue length at which page reads that need a worker are rejected. Each queued read may hold
/// a page. This must be well above the length at which connections pause, so that new requests
/// wait before those that other replicas have already worked on are rejected.
const POOL_BACKLOG_MAX: usize = 1024;
/// Even with fewer cores, a short request can run beside several long ones.
const COMPUTE_THREADS_MIN: usize = 4;
/// Work units that a request may run on a worker before it is requeued.
const ROUND_UNITS: u64 = 100_000;
/// The time after which a request is requeued, even if it has work units left.
const ROUND_TIME: Duration = Duration::from_millis(2);
/// The same after the fetch of a lookup, so that long reads do not compute on hundreds of threads.
const LOOKUP_ROUND_TIME: Duration = Duration::from_micros(100);
/// Work units between CPU yields: 100 to 500 rows of a scan, or at most 0.1 ms.
const SLICE_UNITS: u64 = 500;

/// Separate pools for disk I/O and computation, so that a hung disk does not block work such as
/// merging remote responses. Scans have their own pool for disk I/O, so that the cache misses of
/// point reads never queue behind them. So do expensive requests, which may compute for up to a
/// second without yielding.
pub struct Workers {
    clock: Arc<dyn Clock>,
    cpu_shares: Arc<CpuShares>,
    disk: BlockingPool,
    compute: BlockingPool,
    scan: BlockingPool,
    expensive: BlockingPool,
}

impl Workers {
    /// Creates the pools, each with a queue of `queue_capacity` tasks.
    ///
    /// The pool for disk I/O grows to `disk_threads` threads. The others mostly compute, so the
    /// number of cores limits them as well.
    pub fn new(
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
        disk_threads: usize,
        queue_capacity: usize,
    ) -> Workers {
        let cores = runtime.parallelism();
        let cpu_shares = CpuShares::new(runtime.clone(), clock.clone(), cores);
        let pool = |name, threads: usize, kind| {
            let threads = threads.min(disk_threads);
            let shares = Some((cpu_shares.clone(), kind));
            BlockingPool::with_shares(
                runtime.clone(),
                clock.clone(),
                name,
                threads,
                queue_capacity,
                shares,
            )
        };
        Workers {
            disk: pool("helenus-disk", disk_threads, JobKind::Disk),
            compute: pool("helenus-compute", cores.max(COMPUTE_THREADS_MIN), JobKind::Compute),
            scan: pool("helenus-scan", cores.max(COMPUTE_THREADS_MIN), JobKind::Compute),
            expensive: pool("helenus-expensive", cores, JobKind::Compute),
            cpu_shares,
            clock,
        }
    }

    /// Returns the division of the CPU among service levels, which also covers inline work.
    #[inline]
    pub fn cpu_shares(&self) -> &Arc<CpuShares> {
        &self.cpu_shares
    }

    /// Returns the pool for requests that exceed their allowance on other threads.
    pub fn expensive(&self) -> &BlockingPool {
        &self.expensive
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
        match status {
            // More threads would exhaust the memory for large rows, and reads would fail instead
            // of waiting.
            ReadStatus::NeedsBlocks(blocks) if blocks.is_for_scan() || blocks.has_large_row() => {
                &self.scan
            }
            ReadStatus::NeedsBlocks(_) => &self.disk,
            _ => &self.compute,
        }
    }

    /// Like [`Workers::for_read`], for a page of a replica.
    pub fn for_page(&self, read: &ReplicaRead, status: &ReadStatus) -> &BlockingPool {
        match status {
            ReadStatus::Yield if read.is_restarted() => &self.expensive,
            _ => self.for_read(status),
        }
    }

    /// Completes a page read whose last step returned `status`.
    ///
    /// # Errors
    ///
    /// Fails if the read fails, a pool is backlogged, or the request's deadline passes.
    pub async fn finish_page(
        &self,
        replica: &LocalReplica,
        context: &RequestContext,
        mut read: ReplicaRead,
        mut status: ReadStatus,
    ) -> Result<(ReplicaRead, ReadStatus), ReplicaError> {
        while status.is_suspended() {
            let pool = self.for_page(&read, &status);
            if pool.pending_for(context.client) >= POOL_BACKLOG_MAX {
                return Err(ReplicaError::Pool(PoolError::Full));
            }
            let replica = replica.clone();
            let clock = self.clock.clone();
            let deadline = context.deadline;
            let account = context.account.clone();
            let round = pool.run_for(context.client, move || {
                if clock.monotonic() >= deadline {
                    return Err(ReplicaError::DeadlineExceeded);
                }
                let status = replica.resume_page(&*clock, &mut read, status, account.as_ref())?;
                Ok((read, status))
            });
            (read, status) = round.await.map_err(ReplicaError::Pool)??;
        }
        Ok((read, status))
    }

    /// Returns the duration of the round that continues a read after `status`.
    pub fn round_time(status: &ReadStatus) -> Duration {
        match status {
            ReadStatus::NeedsBlocks(blocks) if !blocks.is_for_scan() => LOOKUP_ROUND_TIME,
            _ => ROUND_TIME,
        }
    }

    /// Runs one round of work on the calling thread, yielding the CPU between slices.
    ///
    /// Calls `slice` with a budget while `should_continue` holds for its result, and returns the
    /// last result.
    pub fn run_in_slices<T>(
        clock: &dyn Clock,
        round_time: Duration,
        mut slice: impl FnMut(u64) -> T,
        should_continue: impl Fn(&T) -> bool,
    ) -> T {
        let ends_at = clock.monotonic() + round_time;
        for _ in 1..ROUND_UNITS / SLICE_UNITS {
            let outcome = slice(SLICE_UNITS);
            if !should_continue(&outcome) || clock.monotonic() >= ends_at {
                return outcome;
            }
            yield_cpu();
        }
        slice(SLICE_UNITS)
    }

    /// Returns whether any pool has `threshold` tasks queued in the service level of `client`.
    ///
    /// The pools for disk I/O are allowed twice as many, because tasks from peers should not
    /// throttle clients.
    pub fn is_backlogged(&self, client: ClientId, threshold: usize) -> bool {
        self.compute.pending_for(client) >= threshold
            || self.disk.pending_for(client).max(self.scan.pending_for(client)) >= 2 * threshold
    }

    /// Returns each pool's name and statistics.
    pub fn stats(&self) -> [(&'static str, PoolStats); 4] {
        let pools = [
            ("disk", &self.disk),
            ("compute", &self.compute),
            ("scan", &self.scan),
            ("expensive", &self.expensive),
        ];
        pools.map(|(name, pool)| (name, pool.stats()))
    }

    /// Stops accepting tasks. Queued tasks still run.
    pub fn close(&self) {
        self.disk.close();
        self.compute.close();
        self.scan.close();
        self.expensive.close();
    }
}
