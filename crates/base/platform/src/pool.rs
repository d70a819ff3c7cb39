//! A worker pool for blocking work, such as reading uncached blocks or syncing files for a request.
//! The queue is bounded, and excess jobs are rejected so that callers can report overload.
//!
//! A pool starts with one worker. A job that finds none idle starts another, up to a limit, and a
//! worker exits once it has been idle for a while. The number of workers therefore follows the rate
//! of jobs multiplied by their duration, whatever the latency of the disk.
//!
//! Clients share the workers' time equally, however many jobs each has queued, by start-time fair
//! queuing (Goyal, Vin and Cheng, SIGCOMM 1996). The jobs of one client run in FIFO order.
//! Service levels share the time in the same way, in proportion to their shares, and each divides
//! its part among its own clients. A job that computes for long [leaves](crate::stretch) the pool,
//! which then starts a worker beyond its limit.
//!
//! While no job waits, there is nothing to order, so a job goes straight to an idle worker.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::clock::Clock;
use crate::counter::Counter;
use crate::cpu_shares::{CpuShares, LEVELS_MAX, LevelId, Ticket};
use crate::runtime::Runtime;
use crate::signal::Signal;
use crate::stretch::{LeavePool, Stretch};
use crate::stripe::CachePadded;

type Job = Box<dyn FnOnce() + Send>;

/// Identifies the connection on whose behalf a job runs. A coordinator sends it to replicas, so that
/// its clients have separate shares there too. Connections with the same id have one share.
///
/// The highest byte is the id of the connection's service level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u64);

impl ClientId {
    /// Work that no client has requested.
    pub const BACKGROUND: ClientId = ClientId(0);
    const LEVEL_SHIFT: u32 = 56;

    /// Returns the id of the same connection in `level`.
    #[inline]
    #[must_use]
    pub fn in_level(self, level: LevelId) -> ClientId {
        let connection = self.0 & ((1 << Self::LEVEL_SHIFT) - 1);
        ClientId(connection | (u64::from(level.0) << Self::LEVEL_SHIFT))
    }

    /// Returns the connection's service level.
    #[inline]
    pub fn level(self) -> LevelId {
        LevelId((self.0 >> Self::LEVEL_SHIFT) as u8)
    }
}

impl From<SocketAddr> for ClientId {
    #[inline]
    fn from(address: SocketAddr) -> ClientId {
        let host = match address.ip() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() >> 64) as u64 ^ ip.to_bits() as u64,
        };
        ClientId(host.rotate_left(16) ^ u64::from(address.port())).in_level(LevelId::DEFAULT)
    }
}

/// Charged when a job starts, so that the concurrent jobs of one client do not precede all others.
const START_CHARGE: Duration = Duration::from_micros(100);
/// The number of clients above which idle ones are forgotten.
const IDLE_CLIENTS_MIN: usize = 64;
/// The time without a job after which a worker exits, unless it is the pool's first.
const WORKER_IDLE_TIME: Duration = Duration::from_secs(10);

/// The reason a job did not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The queue is at capacity.
    #[error("the worker queue is full")]
    Full,
    /// The pool has been closed.
    #[error("the node is stopping")]
    Closed,
    /// The job panicked. The worker survives.
    #[error("the job panicked")]
    Panicked,
}

#[derive(Default)]
struct ClientQueue {
    jobs: VecDeque<Job>,
    /// The virtual time at which the client's next job is due.
    due_at: Duration,
}

/// The jobs of one service level.
#[derive(Default)]
struct LevelQueue {
    clients: BTreeMap<ClientId, ClientQueue>,
    /// The clients that have queued jobs, ordered by `due_at`.
    schedule: BTreeSet<(Duration, ClientId)>,
    /// The `due_at` of the job that started last.
    virtual_time: Duration,
    len: usize,
    /// The size of `clients` after idle ones were last removed.
    retained_clients: usize,
    /// The pool's virtual time at which the level's next job is due.
    due_at: Duration,
    /// Present while the level is throttled.
    ticket: Option<Ticket>,
}

#[derive(Default)]
struct Queue {
    /// Indexed by the id of the level, up to the highest one that has had a job.
    levels: Vec<LevelQueue>,
    /// The latest `due_at` of a level that has started a job.
    virtual_time: Duration,
    len: usize,
    /// A job wakes the last of these, so that the others stay idle for long enough to exit.
    idle_workers: Vec<Arc<IdleState>>,
    closed: bool,
}

#[derive(Default)]
struct IdleState {
    /// Cleared by whoever has removed the worker from [`Queue::idle_workers`].
    is_idle: AtomicBool,
    /// A job that has bypassed the queue.
    job: Mutex<Option<(ClientId, Job)>>,
    woken: Signal,
}

impl IdleState {
    fn wake(&self) {
        self.is_idle.store(false, Ordering::SeqCst);
        self.woken.notify_all();
    }
}

impl LevelQueue {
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

/// What the jobs of a pool spend their time on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// They mostly compute, so those of a throttled service level wait.
    Compute,
    /// They mostly wait for the disk, and are never throttled.
    Disk,
}

/// Wakes a worker when a throttled level may start a job.
struct PoolWaker(Weak<Shared>);

impl Wake for PoolWaker {
    fn wake(self: Arc<Self>) {
        if let Some(shared) = self.0.upgrade() {
            shared.wake_worker(shared.queue.0.lock());
        }
    }
}

struct Shared {
    cpu_shares: Option<(Arc<CpuShares>, JobKind)>,
    waker: Waker,
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    name: &'static str,
    workers_max: usize,
    workers: AtomicUsize,
    /// The workers whose job has left the pool, and which do not count toward `workers_max`.
    left: AtomicUsize,
    /// After the system has refused a thread, the monotonic second at which to ask again.
    grows_from_second: AtomicU64,
    started: Counter,
    completed: Counter,
    rejected: AtomicU64,
    capacity: usize,
    /// The length of `queue`, readable without its lock.
    pending: AtomicUsize,
    /// The same for each level.
    pending_by_level: [AtomicUsize; LEVELS_MAX],
    queue: CachePadded<Mutex<Queue>>,
}

impl Shared {
    /// Returns the shares if there are service levels.
    fn enabled_shares(&self) -> Option<&(Arc<CpuShares>, JobKind)> {
        self.cpu_shares.as_ref().filter(|(shares, _)| shares.is_enabled())
    }

    fn may_throttle(&self) -> bool {
        matches!(self.enabled_shares(), Some((_, JobKind::Compute)))
    }

    fn push(&self, queue: &mut Queue, client: ClientId, job: Job) {
        let index = client.level().index();
        if queue.levels.len() <= index {
            queue.levels.resize_with(index + 1, LevelQueue::default);
        }
        let level = &mut queue.levels[index];
        level.push(client, job);
        queue.len += 1;
        self.pending_by_level[index].store(level.len, Ordering::Relaxed);
        self.pending.store(queue.len, Ordering::Relaxed);
    }

    fn pop(&self, queue: &mut Queue) -> Option<(ClientId, Job)> {
        let index = match self.enabled_shares() {
            Some((shares, kind)) if !queue.closed => self.next_level(queue, shares, *kind)?,
            // Jobs of dropped levels go first, because no more of them arrive.
            _ => queue.levels.iter().rposition(|level| level.len > 0)?,
        };
        let level = &mut queue.levels[index];
        let job = level.pop()?;
        queue.len -= 1;
        self.pending_by_level[index].store(level.len, Ordering::Relaxed);
        self.pending.store(queue.len, Ordering::Relaxed);
        Some(job)
    }

    /// Chooses the level that is due first, among those that have a job and may start it.
    fn next_level(
        &self,
        queue: &mut Queue,
        shares: &Arc<CpuShares>,
        kind: JobKind,
    ) -> Option<usize> {
        let mut is_throttled = [false; LEVELS_MAX];
        loop {
            let levels = queue.levels.iter_mut().enumerate();
            let ready = levels.filter(|(index, level)| level.len > 0 && !is_throttled[*index]);
            let (index, level) = ready.min_by_key(|(_, level)| level.due_at)?;
            let id = LevelId(index as u8);
            if kind == JobKind::Disk || shares.try_admit(id, &mut level.ticket, &self.waker) {
                // An idle level earns no credit.
                queue.virtual_time = queue.virtual_time.max(level.due_at);
                level.due_at = queue.virtual_time + shares.virtual_time(id, START_CHARGE);
                return Some(index);
            }
            is_throttled[index] = true;
        }
    }

    fn charge(&self, queue: &mut Queue, client: ClientId, time: Duration) {
        let Some(level) = queue.levels.get_mut(client.level().index()) else { return };
        level.charge(client, time);
        if let Some((shares, _)) = self.enabled_shares() {
            level.due_at += shares.virtual_time(client.level(), time);
        }
    }

    fn run(&self, client: ClientId, job: Job) {
        match self.enabled_shares() {
            None => job(),
            Some((shares, JobKind::Compute)) => shares.run(client.level(), job),
            Some((shares, JobKind::Disk)) => {
                let _charge = shares.charge(client.level());
                job();
            }
        }
    }

    /// Wakes an idle worker, or else starts another.
    fn wake_worker(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>) {
        if let Some(worker) = queue.idle_workers.pop() {
            drop(queue);
            worker.wake();
        } else if !queue.closed {
            drop(queue);
            self.add_worker(Some(WORKER_IDLE_TIME));
        }
    }

    fn workers_allowed(&self) -> usize {
        self.workers_max + self.left.load(Ordering::SeqCst)
    }

    fn leave(self: &Arc<Self>) {
        self.left.fetch_add(1, Ordering::SeqCst);
        let queue = self.queue.0.lock();
        if queue.len > 0 {
            self.wake_worker(queue);
        }
    }

    /// Starts a worker unless the pool has its maximum. It exits after `idle_time` without a job.
    fn add_worker(self: &Arc<Self>, idle_time: Option<Duration>) {
        if self.clock.monotonic().as_secs() < self.grows_from_second.load(Ordering::Relaxed) {
            return;
        }
        let increment = |count| (count < self.workers_allowed()).then_some(count + 1);
        if self.workers.try_update(Ordering::SeqCst, Ordering::SeqCst, increment).is_err() {
            return;
        }
        let mut worker =
            Worker { shared: self.clone(), state: Arc::default(), idle_time, has_started: false };
        self.runtime.spawn_background(self.name, Box::pin(async move { worker.run().await }));
    }
}

/// Counts toward the pool's workers until it is dropped, even if its thread never starts.
struct Worker {
    shared: Arc<Shared>,
    state: Arc<IdleState>,
    idle_time: Option<Duration>,
    has_started: bool,
}

impl Worker {
    async fn run(&mut self) {
        self.has_started = true;
        let shared = &self.shared;
        let pool = shared.clone();
        let leave: LeavePool = Arc::new(move || pool.leave());
        let mut last_job = None;
        loop {
            let mut job = {
                let mut queue = shared.queue.0.lock();
                if let Some((client, run_time)) = last_job.take()
                    && queue.len > 0
                {
                    shared.charge(&mut queue, client, run_time);
                }
                let is_surplus = shared.workers.load(Ordering::SeqCst) > shared.workers_allowed();
                if is_surplus && self.idle_time.is_some() {
                    // It may have been woken for a job, which an idle worker must then take.
                    return shared.wake_worker(queue);
                }
                let job = if queue.len > 0 { shared.pop(&mut queue) } else { None };
                if job.is_none() {
                    if queue.closed {
                        return;
                    }
                    self.state.is_idle.store(true, Ordering::SeqCst);
                    queue.idle_workers.push(self.state.clone());
                } else if queue.len > 0 && shared.may_throttle() {
                    // The workers for these jobs may have become idle while they were throttled.
                    shared.wake_worker(queue);
                }
                job
            };
            if job.is_none() {
                if !self.wait_for_job().await {
                    return;
                }
                job = self.state.job.lock().take();
            }
            if let Some((client, job)) = job {
                shared.started.increment();
                let started_at = shared.clock.monotonic();
                if Stretch::run_job(&leave, || shared.run(client, job)) {
                    shared.left.fetch_sub(1, Ordering::SeqCst);
                }
                last_job = Some((client, shared.clock.monotonic().saturating_sub(started_at)));
                shared.completed.increment();
            }
        }
    }

    /// Returns `false` if the worker has been idle for too long, and can no longer be woken.
    async fn wait_for_job(&self) -> bool {
        let is_woken = || !self.state.is_idle.load(Ordering::SeqCst);
        let woken = || self.state.woken.wait_until(is_woken);
        if let Some(idle_time) = self.idle_time
            && self.shared.runtime.timeout(idle_time, woken()).await.is_none()
        {
            let idle_workers = &mut self.shared.queue.0.lock().idle_workers;
            let count = idle_workers.len();
            idle_workers.retain(|other| !Arc::ptr_eq(other, &self.state));
            if idle_workers.len() < count {
                return false;
            }
        }
        woken().await;
        true
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if !self.has_started {
            let retry_at = self.shared.clock.monotonic() + WORKER_IDLE_TIME;
            self.shared.grows_from_second.store(retry_at.as_secs(), Ordering::Relaxed);
        }
        self.shared.workers.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Statistics of a [`BlockingPool`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolStats {
    /// Maximum number of workers.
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
    /// Creates a pool of up to `workers` workers (at least one) with a queue of `capacity` jobs.
    /// `clock` measures each client's use of them.
    pub fn new(
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
        name: &'static str,
        workers: usize,
        capacity: usize,
    ) -> Self {
        Self::with_shares(runtime, clock, name, workers, capacity, None)
    }

    /// Like [`BlockingPool::new`], for a pool that service levels share.
    pub fn with_shares(
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
        name: &'static str,
        workers: usize,
        capacity: usize,
        cpu_shares: Option<(Arc<CpuShares>, JobKind)>,
    ) -> Self {
        let shared = Arc::new_cyclic(|shared: &Weak<Shared>| Shared {
            cpu_shares,
            waker: Arc::new(PoolWaker(shared.clone())).into(),
            runtime,
            clock,
            name,
            workers_max: workers.max(1),
            workers: AtomicUsize::new(0),
            left: AtomicUsize::new(0),
            grows_from_second: AtomicU64::new(0),
            started: Counter::default(),
            completed: Counter::default(),
            rejected: AtomicU64::new(0),
            capacity,
            pending: AtomicUsize::new(0),
            pending_by_level: Default::default(),
            queue: CachePadded::default(),
        });
        // Jobs still run if the system refuses every further thread.
        shared.add_worker(None);
        Self { shared }
    }

    /// Returns the number of queued jobs.
    pub fn pending(&self) -> usize {
        self.shared.pending.load(Ordering::Relaxed)
    }

    /// Returns the number of queued jobs in the service level of `client`.
    #[inline]
    pub fn pending_for(&self, client: ClientId) -> usize {
        self.shared.pending_by_level[client.level().index()].load(Ordering::Relaxed)
    }

    /// Returns the pool's statistics.
    pub fn stats(&self) -> PoolStats {
        let completed = self.shared.completed.get();
        PoolStats {
            workers: self.shared.workers_max,
            pending: self.pending(),
            active: self.shared.started.get().saturating_sub(completed),
            completed,
            rejected: self.shared.rejected.load(Ordering::Relaxed),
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
        let mut queue = self.shared.queue.0.lock();
        if queue.closed {
            return Err(PoolError::Closed);
        }
        if queue.len >= self.shared.capacity {
            self.shared.rejected.fetch_add(1, Ordering::Relaxed);
            return Err(PoolError::Full);
        }
        if queue.len == 0
            && !self.shared.may_throttle()
            && let Some(worker) = queue.idle_workers.pop()
        {
            drop(queue);
            *worker.job.lock() = Some((client, boxed));
            worker.wake();
            return Ok(());
        }
        self.shared.push(&mut queue, client, boxed);
        self.shared.wake_worker(queue);
        Ok(())
    }

    /// Stops accepting jobs. Queued jobs still run.
    pub fn close(&self) {
        let mut queue = self.shared.queue.0.lock();
        queue.closed = true;
        let idle_workers = std::mem::take(&mut queue.idle_workers);
        drop(queue);
        for worker in idle_workers {
            worker.wake();
        }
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
        let mut queue = LevelQueue::default();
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

    #[cfg(feature = "simulation")]
    #[test]
    fn levels_get_time_by_their_shares_regardless_of_their_clients() {
        for kind in [JobKind::Compute, JobKind::Disk] {
            let clock = Arc::new(ManualClock::new(0));
            let simulation = crate::runtime::SimRuntime::new(1, clock.clone());
            let runtime: Arc<dyn Runtime> = Arc::new(simulation.clone());
            let shares = CpuShares::new(runtime.clone(), clock.clone(), 1);
            shares.configure(1, &[(LevelId(1), 1000), (LevelId(2), 100)]);
            // Work elsewhere in the node throttles the second level once the first has no jobs.
            let _demand = crate::cpu_shares::Demand::new(shares.clone().into(), LevelId(1), 1);
            let sharing = Some((shares.clone(), kind));
            let pool =
                BlockingPool::with_shares(runtime.clone(), clock.clone(), "test", 1, 200, sharing);
            let order = Arc::new(Mutex::new(Vec::new()));
            for job in 0..100 {
                for (client, level) in [(0, 1), (job % 10, 2)] {
                    let clock = clock.clone();
                    let order = order.clone();
                    let job = move || {
                        clock.advance(Duration::from_millis(1));
                        order.lock().push(level);
                    };
                    pool.submit(ClientId(client).in_level(LevelId(level)), job).unwrap();
                }
            }
            assert_eq!(pool.pending(), 200);
            assert_eq!(pool.pending_for(ClientId::BACKGROUND), 0);
            simulation.block_on(1_000_000, runtime.sleep(Duration::from_secs(20))).unwrap();
            let order = order.lock();
            assert_eq!(order.len(), 200);
            let second = order[..99].iter().filter(|level| **level == 2).count();
            assert!((8..=10).contains(&second), "{second}");
            let was_throttled = shares.stats(LevelId(2)).throttled_time > Duration::from_secs(1);
            assert_eq!(was_throttled, kind == JobKind::Compute);
        }
    }

    #[test]
    fn idle_clients_are_forgotten() {
        let mut queue = LevelQueue::default();
        for port in 0..10_000 {
            queue.push(SocketAddr::from(([127, 0, 0, 1], port)).into(), Box::new(|| {}));
            assert!(queue.pop().is_some());
        }
        assert!(queue.clients.len() <= IDLE_CLIENTS_MIN + 1);
    }

    #[test]
    fn blocked_jobs_add_workers_up_to_the_limit() {
        const WORKERS: usize = 32;
        let runtime = Arc::new(TokioRuntime::new(1).unwrap());
        let clock = Arc::new(ManualClock::new(0));
        let pool = BlockingPool::new(runtime.clone(), clock, "test", WORKERS, 2 * WORKERS);
        assert_eq!(pool.shared.workers.load(Ordering::SeqCst), 1);
        let barrier = Arc::new(std::sync::Barrier::new(WORKERS + 1));
        for _ in 0..2 * WORKERS {
            let barrier = barrier.clone();
            pool.submit(ClientId::BACKGROUND, move || _ = barrier.wait()).unwrap();
        }
        assert_eq!(pool.shared.workers.load(Ordering::SeqCst), WORKERS);
        barrier.wait();
        barrier.wait();
        pool.close();
        runtime.join_workers();
        assert_eq!(pool.stats().completed, 2 * WORKERS as u64);
    }

    #[cfg(feature = "simulation")]
    #[test]
    fn workers_exit_under_a_light_load() {
        let clock = Arc::new(ManualClock::new(0));
        let simulation = crate::runtime::SimRuntime::new(1, clock.clone());
        let runtime: Arc<dyn Runtime> = Arc::new(simulation.clone());
        let pool = Arc::new(BlockingPool::new(runtime.clone(), clock, "test", 8, 8));
        for _ in 0..8 {
            pool.submit(ClientId::BACKGROUND, || ()).unwrap();
        }
        assert_eq!(pool.shared.workers.load(Ordering::SeqCst), 8);
        let loaded_pool = pool.clone();
        let load = async move {
            for _ in 0..20 {
                runtime.sleep(WORKER_IDLE_TIME / 10).await;
                loaded_pool.run(|| ()).await.unwrap();
            }
        };
        simulation.block_on(10_000, load).unwrap();
        assert!(pool.shared.workers.load(Ordering::SeqCst) <= 2);
    }

    #[test]
    fn runs_jobs_reports_panics_and_rejects_after_close() {
        let runtime = Arc::new(TokioRuntime::new(1).unwrap());
        let pool = BlockingPool::new(runtime.clone(), Arc::new(ManualClock::new(0)), "test", 1, 1);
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
