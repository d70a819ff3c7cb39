//! A worker pool for blocking work, such as reading uncached blocks or syncing files for a request.
//! The queue is bounded, and excess jobs are rejected so that callers can report overload.
//!
//! Clients share the workers' time equally, however many jobs each has queued, by start-time fair
//! queuing (Goyal, Vin and Cheng, SIGCOMM 1996). The jobs of one client run in FIFO order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::Clock;
use crate::runtime::Runtime;
use crate::signal::Signal;

type Job = Box<dyn FnOnce() + Send>;

/// Identifies the connection on whose behalf a job runs. A coordinator sends it to replicas, so that
/// its clients have separate shares there too. Connections with the same id have one share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u64);

impl ClientId {
    /// Work that no client has requested.
    pub const BACKGROUND: ClientId = ClientId(0);
}

impl From<SocketAddr> for ClientId {
    #[inline]
    fn from(address: SocketAddr) -> ClientId {
        let host = match address.ip() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64 ^ ip.to_bits() as u64,
        };
        ClientId(host.rotate_left(16) ^ u64::from(address.port()))
    }
}

/// Charged when a job starts, so that the concurrent jobs of one client do not precede all others.
const START_CHARGE: Duration = Duration::from_micros(100);
/// The number of clients above which idle ones are forgotten.
const IDLE_CLIENTS_MIN: usize = 64;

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
            PoolError::Full => "the worker queue is full",
            PoolError::Closed => "the node is stopping",
            PoolError::Panicked => "the job panicked",
        })
    }
}

impl std::error::Error for PoolError {}

#[derive(Default)]
struct ClientQueue {
    jobs: VecDeque<Job>,
    /// The virtual time at which the client's next job is due.
    due_at: Duration,
}

#[derive(Default)]
struct Queue {
    clients: BTreeMap<ClientId, ClientQueue>,
    /// The clients that have queued jobs, ordered by `due_at`.
    schedule: BTreeSet<(Duration, ClientId)>,
    /// The `due_at` of the job that started last.
    virtual_time: Duration,
    len: usize,
    /// The size of `clients` after idle ones were last removed.
    retained_clients: usize,
    closed: bool,
}

impl Queue {
    fn push(&mut self, id: ClientId, job: Job) {
        if self.clients.len() > IDLE_CLIENTS_MIN + 2 * self.retained_clients {
            self.clients.retain(|_, client| !client.jobs.is_empty());
            self.retained_clients = self.clients.len();
        }
        let client = self.clients.entry(id).or_default();
        if client.jobs.is_empty() {
            // An idle client earns no credit.
            client.due_at = client.due_at.max(self.virtual_time);
            self.schedule.insert((client.due_at, id));
        }
        client.jobs.push_back(job);
        self.len += 1;
    }

    fn pop(&mut self) -> Option<(ClientId, Job)> {
        let (due_at, id) = self.schedule.pop_first()?;
        let job = self.clients.get_mut(&id)?.jobs.pop_front()?;
        self.virtual_time = due_at;
        self.len -= 1;
        self.charge(id, START_CHARGE);
        Some((id, job))
    }

    fn charge(&mut self, id: ClientId, time: Duration) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        self.schedule.remove(&(client.due_at, id));
        client.due_at += time;
        if !client.jobs.is_empty() {
            self.schedule.insert((client.due_at, id));
        }
    }
}

struct Shared {
    clock: Arc<dyn Clock>,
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
    async fn run_worker(&self) {
        let mut last_job = None;
        loop {
            let version = self.not_empty.version();
            let (job, closed) = {
                let mut queue = self.queue.lock();
                if let Some((client, run_time)) = last_job.take() {
                    queue.charge(client, run_time);
                }
                let job = queue.pop();
                self.pending.store(queue.len, Ordering::Relaxed);
                (job, queue.closed)
            };
            match job {
                Some((client, job)) => {
                    self.active.fetch_add(1, Ordering::Relaxed);
                    let started_at = self.clock.monotonic();
                    job();
                    last_job = Some((client, self.clock.monotonic().saturating_sub(started_at)));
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

/// Workers that run the jobs of all clients fairly. Queued jobs still run after the pool is dropped.
pub struct BlockingPool {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for BlockingPool {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("BlockingPool").field("capacity", &self.shared.capacity).finish()
    }
}

impl BlockingPool {
    /// Starts `workers` workers (at least one) with a queue of `capacity` jobs. `clock` measures
    /// each client's use of them.
    pub fn new(
        runtime: &dyn Runtime,
        clock: Arc<dyn Clock>,
        name: &'static str,
        workers: usize,
        capacity: usize,
    ) -> Self {
        let queue = Mutex::new(Queue::default());
        let workers = workers.max(1);
        let shared = Arc::new(Shared {
            clock,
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

    /// Runs background work; see [`BlockingPool::run_for`].
    ///
    /// # Errors
    ///
    /// See [`PoolError`].
    pub async fn run<T, F>(&self, job: F) -> Result<T, PoolError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.run_for(ClientId::BACKGROUND, job).await
    }

    /// Runs `job` for `client` and returns its result. Dropping the future does not cancel the job.
    ///
    /// # Errors
    ///
    /// See [`PoolError`]. `Full` and `Closed` are returned immediately.
    pub async fn run_for<T, F>(&self, client: ClientId, job: F) -> Result<T, PoolError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (sender, mut receiver) = crate::channel::bounded(1);
        self.submit(client, move || {
            // The caller may have stopped waiting.
            drop(sender.try_send(job()));
        })?;
        receiver.recv().await.ok_or(PoolError::Panicked)
    }

    /// Queues `job` for `client` without waiting for its result.
    ///
    /// # Errors
    ///
    /// Returns [`PoolError::Full`] or [`PoolError::Closed`] if the job was not queued.
    pub fn submit(
        &self,
        client: ClientId,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), PoolError> {
        // The job owns everything it touches, so a panic cannot leave shared state inconsistent.
        let boxed: Job = Box::new(move || drop(catch_unwind(AssertUnwindSafe(job))));
        {
            let mut queue = self.shared.queue.lock();
            if queue.closed {
                return Err(PoolError::Closed);
            }
            if queue.len >= self.shared.capacity {
                self.shared.rejected.fetch_add(1, Ordering::Relaxed);
                return Err(PoolError::Full);
            }
            queue.push(client, boxed);
            self.shared.pending.store(queue.len, Ordering::Relaxed);
        }
        self.shared.not_empty.notify_all();
        Ok(())
    }

    /// Stops accepting jobs. Queued jobs still run.
    pub fn close(&self) {
        self.shared.queue.lock().closed = true;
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
    use crate::clock::ManualClock;
    use crate::runtime::TokioRuntime;

    #[test]
    fn clients_get_equal_time_regardless_of_their_queue_length() {
        let heavy = ClientId(1);
        let light = ClientId(2);
        let mut queue = Queue::default();
        for _ in 0..64 {
            queue.push(heavy, Box::new(|| {}));
        }
        for _ in 0..10 {
            queue.push(light, Box::new(|| {}));
        }
        let mut heavy_jobs = 0;
        let mut light_jobs = 0;
        while light_jobs < 10 {
            let (client, _) = queue.pop().unwrap();
            if client == heavy {
                heavy_jobs += 1;
                queue.charge(client, Duration::from_millis(5));
            } else {
                light_jobs += 1;
                queue.charge(client, Duration::from_micros(900));
            }
        }
        assert_eq!(heavy_jobs, 2);
        assert_eq!(queue.len, 62);
    }

    #[test]
    fn idle_clients_are_forgotten() {
        let mut queue = Queue::default();
        for port in 0..10_000 {
            queue.push(SocketAddr::from(([127, 0, 0, 1], port)).into(), Box::new(|| {}));
            assert!(queue.pop().is_some());
        }
        assert!(queue.clients.len() <= IDLE_CLIENTS_MIN + 1);
    }

    #[test]
    fn runs_jobs_reports_panics_and_rejects_after_close() {
        let runtime = TokioRuntime::new(1).unwrap();
        let pool = BlockingPool::new(&runtime, Arc::new(ManualClock::new(0)), "test", 1, 1);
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
