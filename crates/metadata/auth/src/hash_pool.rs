//! Runs bcrypt on a low-priority thread, and bounds the CPU time that failed logins can consume.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Once};
use std::time::Duration;

use helenus_platform::channel;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_request::error::Error;
use parking_lot::Mutex;

use crate::password;

/// Capacity of each of the two queues.
const QUEUED_JOBS_MAX: usize = 1024;
/// A failed check is charged this multiple of its duration, so failures use 5% of a core.
const FAILURE_CHARGE_FACTOR: u32 = 20;
/// Checks pause while the outstanding charge exceeds this.
const CHARGE_MAX: Duration = Duration::from_secs(10);
/// The limit for one check, so that a mistyped password never pauses others, however costly its hash.
const CHECK_CHARGE_MAX: Duration = Duration::from_secs(5);
/// The higher limit for checks of rank 0, which therefore do not wait while others are paused.
const TRUSTED_CHARGE_MAX: Duration = Duration::from_secs(60);

/// The reason a job did not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashPoolError {
    /// The queue is at capacity.
    #[error("too many passwords are waiting to be hashed; retry later")]
    Full,
    /// The pool has been closed.
    #[error("the node is stopping")]
    Closed,
}

impl From<HashPoolError> for Error {
    fn from(error: HashPoolError) -> Error {
        Error::overloaded(error.to_string())
    }
}

/// Returns whether it was a failed check.
type Job = Box<dyn FnOnce() -> bool + Send>;

#[derive(Default)]
struct Queues {
    hashes: VecDeque<Job>,
    /// Ordered by rank, then newest first: during a flood, the oldest have been abandoned.
    checks: BTreeMap<(u32, Reverse<u64>), Job>,
    next_sequence: u64,
    is_closed: bool,
}

struct Shared {
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    queues: Mutex<Queues>,
    changed: Signal,
}

/// Bounded queues of password hashes and checks. They take turns, so neither starves the other.
///
/// The thread starts with the first job. A job whose future has been dropped is skipped.
pub struct HashPool {
    shared: Arc<Shared>,
    random: Arc<dyn Random>,
    cost: u32,
    worker: Once,
}

impl std::fmt::Debug for HashPool {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("HashPool").field("cost", &self.cost).finish_non_exhaustive()
    }
}

impl HashPool {
    /// Creates a pool whose new hashes have the bcrypt cost `cost`.
    pub fn new(
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        cost: u32,
    ) -> HashPool {
        let shared = Shared { runtime, clock, queues: Mutex::default(), changed: Signal::new() };
        HashPool { shared: Arc::new(shared), random, cost, worker: Once::new() }
    }

    /// Hashes a password with a random salt.
    ///
    /// # Errors
    ///
    /// See [`HashPoolError`].
    pub async fn hash(&self, password: &str) -> Result<String, HashPoolError> {
        let password = password.to_owned();
        let cost = self.cost;
        let mut salt = [0; 16];
        self.random.fill(&mut salt);
        let enqueue = |queues: &mut Queues, job| {
            queues.hashes.push_back(job);
            queues.hashes.truncate(QUEUED_JOBS_MAX);
        };
        self.run(enqueue, move || Some(password::hash(password, cost, salt)))
            .await
            .map(Option::unwrap_or_default)
    }

    /// Runs a blocking password check and returns its result.
    ///
    /// Checks of lower `rank` run first, and displace others from a full queue. Once failed checks
    /// have used up their share of CPU time, further checks wait; those of rank 0 wait last.
    ///
    /// # Errors
    ///
    /// See [`HashPoolError`].
    pub async fn check(
        &self,
        rank: u32,
        is_valid: impl FnOnce() -> bool + Send + 'static,
    ) -> Result<bool, HashPoolError> {
        let enqueue = |queues: &mut Queues, job| {
            queues.next_sequence += 1;
            queues.checks.insert((rank, Reverse(queues.next_sequence)), job);
            if queues.checks.len() > QUEUED_JOBS_MAX {
                queues.checks.pop_last();
            }
        };
        Ok(self.run(enqueue, move || is_valid().then_some(())).await?.is_some())
    }

    /// Returns the number of queued jobs.
    pub fn pending(&self) -> usize {
        let queues = self.shared.queues.lock();
        queues.hashes.len() + queues.checks.len()
    }

    /// Fails all queued and future jobs, and stops the thread.
    pub fn close(&self) {
        *self.shared.queues.lock() = Queues { is_closed: true, ..Queues::default() };
        self.shared.changed.notify_all();
    }

    /// Runs `work`, which returns `None` for a failed check.
    async fn run<T: Send + 'static>(
        &self,
        enqueue: impl FnOnce(&mut Queues, Job),
        work: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<Option<T>, HashPoolError> {
        let (sender, mut receiver) = channel::bounded(1);
        let job = Box::new(move || {
            if sender.is_closed() {
                return false;
            }
            let result = work();
            let has_failed = result.is_none();
            drop(sender.try_send(result));
            has_failed
        });
        {
            let mut queues = self.shared.queues.lock();
            if queues.is_closed {
                return Err(HashPoolError::Closed);
            }
            enqueue(&mut queues, job);
        }
        self.worker.call_once(|| {
            let worker = Box::pin(self.shared.clone().run_worker());
            self.shared.runtime.spawn_background("helenus-bcrypt", worker);
        });
        self.shared.changed.notify_all();
        receiver.recv().await.ok_or_else(|| {
            if self.shared.queues.lock().is_closed {
                HashPoolError::Closed
            } else {
                HashPoolError::Full
            }
        })
    }
}

impl Drop for HashPool {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    async fn run_worker(self: Arc<Self>) {
        // The time at which the charge for all failed checks will have expired.
        let mut charged_until = Duration::ZERO;
        loop {
            let version = self.changed.version();
            let charge = charged_until.saturating_sub(self.clock.monotonic());
            let (jobs, pause) = {
                let mut queues = self.queues.lock();
                if queues.is_closed {
                    return;
                }
                let pause = queues.checks.first_key_value().map(|((rank, _), _)| {
                    charge.saturating_sub(if *rank == 0 { TRUSTED_CHARGE_MAX } else { CHARGE_MAX })
                });
                let check = pause.filter(Duration::is_zero).and_then(|_| queues.checks.pop_first());
                ([check.map(|(_, job)| job), queues.hashes.pop_front()], pause)
            };
            if jobs.iter().all(Option::is_none) {
                let changed = self.changed.changed_since(version);
                match pause {
                    Some(pause) => drop(self.runtime.timeout(pause, changed).await),
                    None => changed.await,
                }
            }
            for job in jobs.into_iter().flatten() {
                let started_at = self.clock.monotonic();
                if job() {
                    let elapsed = self.clock.monotonic().saturating_sub(started_at);
                    let charge = CHECK_CHARGE_MAX.min(elapsed * FAILURE_CHARGE_FACTOR);
                    charged_until = charged_until.max(started_at) + charge;
                }
            }
        }
    }
}
