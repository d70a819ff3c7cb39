//! A worker pool for blocking work, such as reading uncached blocks or syncing files for a request.
//! The queue is bounded, and excess jobs are rejected so that callers can report overload.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::runtime::Runtime;
use crate::signal::Signal;

type Job = Box<dyn FnOnce() + Send>;

/// The reason a job did not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolError {
    /// The queue is at capacity.
    Full,
    /// The pool has been closed.
    Closed,
    /// The job panicked. The worker survives.
    Panicked,
}

impl std::fmt::Display for PoolError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            PoolError::Full => "the disk I/O queue is full",
            PoolError::Closed => "the node is stopping",
            PoolError::Panicked => "the job panicked",
        })
    }
}

impl std::error::Error for PoolError {}

#[derive(Default)]
struct Queue {
    pending: VecDeque<Job>,
    closed: bool,
}

struct Shared {
    workers: usize,
    active: AtomicU64,
    completed: AtomicU64,
    rejected: AtomicU64,
    capacity: usize,
    /// The length of `queue`, readable without its lock.
    pending: AtomicUsize,
    queue: Mutex<Queue>,
    not_empty: Signal,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    async fn run_worker(&self) {
        loop {
            let version = self.not_empty.version();
            let (job, closed) = {
                let mut queue = self.lock();
                let job = queue.pending.pop_front();
                self.pending.store(queue.pending.len(), Ordering::Relaxed);
                (job, queue.closed)
            };
            match job {
                Some(job) => {
                    self.active.fetch_add(1, Ordering::Relaxed);
                    job();
                    self.active.fetch_sub(1, Ordering::Relaxed);
                    self.completed.fetch_add(1, Ordering::Relaxed);
                }
                None if closed => return,
                None => self.not_empty.changed_since(version).await,
            }
        }
    }
}

/// Statistics of a [`BlockingPool`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolStats {
    /// Number of workers.
    pub workers: usize,
    /// Number of queued jobs.
    pub pending: usize,
    /// Number of running jobs.
    pub active: u64,
    /// Number of completed jobs.
    pub completed: u64,
    /// Number of jobs rejected because the queue was full.
    pub rejected: u64,
}

/// Workers that run jobs from one FIFO queue. Queued jobs still run after the pool is dropped.
pub struct BlockingPool {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for BlockingPool {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("BlockingPool").field("capacity", &self.shared.capacity).finish()
    }
}

impl BlockingPool {
    /// Starts `workers` workers (at least one) with a queue of `capacity` jobs.
    pub fn new(runtime: &dyn Runtime, name: &'static str, workers: usize, capacity: usize) -> Self {
        let queue = Mutex::new(Queue::default());
        let workers = workers.max(1);
        let shared = Arc::new(Shared {
            workers,
            active: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            capacity,
            pending: AtomicUsize::new(0),
            queue,
            not_empty: Signal::new(),
        });
        for _ in 0..workers {
            let shared = shared.clone();
            runtime.spawn_background(name, Box::pin(async move { shared.run_worker().await }));
        }
        Self { shared }
    }

    /// Returns the number of queued jobs.
    pub fn pending(&self) -> usize {
        self.shared.pending.load(Ordering::Relaxed)
    }

    /// Returns the pool's statistics.
    pub fn stats(&self) -> PoolStats {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PoolStats {
            workers: self.shared.workers,
            pending: self.pending(),
            active: count(&self.shared.active),
            completed: count(&self.shared.completed),
            rejected: count(&self.shared.rejected),
        }
    }

    /// Runs `job` on a worker and returns its result. Dropping the future does not cancel the job.
    ///
    /// # Errors
    ///
    /// See [`PoolError`]. `Full` and `Closed` are returned immediately.
    pub async fn run<T, F>(&self, job: F) -> Result<T, PoolError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (sender, mut receiver) = crate::channel::bounded(1);
        self.submit(move || {
            // The caller may have stopped waiting.
            drop(sender.try_send(job()));
        })?;
        receiver.recv().await.ok_or(PoolError::Panicked)
    }

    /// Queues `job` without waiting for its result.
    ///
    /// # Errors
    ///
    /// Returns [`PoolError::Full`] or [`PoolError::Closed`] if the job was not queued.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) -> Result<(), PoolError> {
        // The job owns everything it touches, so a panic cannot leave shared state inconsistent.
        let boxed: Job = Box::new(move || drop(catch_unwind(AssertUnwindSafe(job))));
        {
            let mut queue = self.shared.lock();
            if queue.closed {
                return Err(PoolError::Closed);
            }
            if queue.pending.len() >= self.shared.capacity {
                self.shared.rejected.fetch_add(1, Ordering::Relaxed);
                return Err(PoolError::Full);
            }
            queue.pending.push_back(boxed);
            self.shared.pending.store(queue.pending.len(), Ordering::Relaxed);
        }
        self.shared.not_empty.notify_all();
        Ok(())
    }

    /// Stops accepting jobs. Queued jobs still run.
    pub fn close(&self) {
        self.shared.lock().closed = true;
        self.shared.not_empty.notify_all();
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::TokioRuntime;

    #[test]
    fn runs_jobs_reports_panics_and_rejects_after_close() {
        let runtime = TokioRuntime::new(1).unwrap();
        let pool = BlockingPool::new(&runtime, "test", 1, 1);
        let result = runtime.block_on(async {
            assert_eq!(
                pool.run(|| panic!("expected panic")).await,
                Err::<(), _>(PoolError::Panicked)
            );
            pool.run(|| 6 * 7).await
        });
        assert_eq!(result, Ok(42));
        pool.close();
        assert_eq!(runtime.block_on(pool.run(|| 1)), Err(PoolError::Closed));
    }
}
