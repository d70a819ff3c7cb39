//! Work that this node does for a coordinator, and that outlasts a request.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_platform::runtime::{BoxFuture, Supervisor};
use parking_lot::Mutex;
use serde_json::Value;

use crate::task::{Task, TaskRegistry, TaskStatus};

/// The jobs that coordinators have requested from this node, each with a key `K` and an output `T`.
///
/// A coordinator repeats its request until the response carries the outcome. The first request
/// starts the job, so a node that has restarted simply begins again.
pub struct PolledJobs<K, T> {
    registry: Arc<TaskRegistry>,
    supervisor: Supervisor,
    running_max: usize,
    jobs: Mutex<BTreeMap<K, PolledJob<T>>>,
}

struct PolledJob<T> {
    task: Task,
    /// On the monotonic clock.
    polled_at: Duration,
    /// Kept out of the task registry, which would retain it for long.
    output: Arc<OnceLock<T>>,
}

impl<K: Ord, T: Clone + Send + Sync + 'static> PolledJobs<K, T> {
    /// Creates an empty set, of which at most `running_max` jobs run at a time.
    pub fn new(registry: Arc<TaskRegistry>, supervisor: Supervisor, running_max: usize) -> Self {
        PolledJobs { registry, supervisor, running_max, jobs: Mutex::default() }
    }

    /// Starts `work` as a task on its own thread, unless `key` has a job. Returns `false` if it
    /// cannot start because too many are running.
    pub fn start(
        &self,
        key: K,
        kind: &'static str,
        description: String,
        work: impl FnOnce(Task) -> BoxFuture<'static, Result<T, String>>,
    ) -> bool {
        let mut jobs = self.jobs.lock();
        let polled_at = self.registry.clock.monotonic();
        if let Some(job) = jobs.get_mut(&key) {
            job.polled_at = polled_at;
            return true;
        }
        let running = jobs.values().filter(|job| !job.task.status().state.is_finished());
        if running.count() >= self.running_max {
            return false;
        }
        let task = self.registry.start(kind, description);
        let output = Arc::new(OnceLock::new());
        jobs.insert(key, PolledJob { task: task.clone(), polled_at, output: output.clone() });
        drop(jobs);
        let work = work(task.clone());
        let supervisor = self.supervisor.clone();
        self.supervisor.spawn_worker("helenus-task", async move {
            let result = supervisor.unless_stopped(work).await;
            match result.unwrap_or_else(|_| Err("the node is stopping".to_owned())) {
                Ok(value) => {
                    output.get_or_init(|| value);
                    task.finish(Ok(Value::Null));
                }
                Err(error) => task.finish(Err(error)),
            }
        });
        true
    }

    /// Waits up to `timeout` for a job to finish. Returns its status and, if it has succeeded, its
    /// output. Returns `None` if `key` has no job.
    pub async fn poll(&self, key: &K, timeout: Duration) -> Option<(TaskStatus, Option<T>)> {
        let (task, output) =
            self.jobs.lock().get(key).map(|job| (job.task.clone(), job.output.clone()))?;
        self.supervisor.runtime().timeout(timeout, self.registry.finished(task.id())).await;
        // The output is set before the task finishes, so it is read afterwards.
        let status = task.status();
        Some((status, output.get().cloned()))
    }

    /// Returns the time since a job was last requested, or `None` if `key` has no job.
    pub fn idle_time(&self, key: &K) -> Option<Duration> {
        let polled_at = self.jobs.lock().get(key)?.polled_at;
        Some(self.registry.clock.monotonic().saturating_sub(polled_at))
    }

    /// Cancels and forgets the jobs that are obsolete, given their keys and idle times.
    pub fn remove_if(&self, is_obsolete: impl Fn(&K, Duration) -> bool) {
        let now = self.registry.clock.monotonic();
        let mut jobs = self.jobs.lock();
        let removed =
            jobs.extract_if(.., |key, job| is_obsolete(key, now.saturating_sub(job.polled_at)));
        for (_, job) in removed {
            job.task.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;
    use helenus_platform::runtime::{Runtime, SimRuntime};

    use super::*;
    use crate::task::TaskState;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn job_starts_once_and_keeps_its_output_until_it_is_removed() {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = SimRuntime::new(1, clock.clone());
        let registry = Arc::new(TaskRegistry::new(clock));
        let supervisor = Supervisor::nested(Arc::new(runtime.clone()));
        let jobs = PolledJobs::<u8, u8>::new(registry.clone(), supervisor, 1);
        let timers = runtime.clone();
        let scenario = async move {
            let start = |key: u8, output: u8| {
                let sleep = timers.sleep(3 * SECOND);
                jobs.start(key, "test", String::new(), |task| {
                    Box::pin(async move {
                        task.unless_cancelled(sleep).await.ok_or("cancelled")?;
                        Ok(output)
                    })
                })
            };
            assert!(start(1, 10) && start(1, 11));
            assert!(!start(2, 20), "the limit is one running job");
            assert_eq!(jobs.poll(&1, SECOND).await.unwrap().1, None);
            assert_eq!(jobs.idle_time(&1), Some(SECOND));
            assert_eq!(jobs.poll(&1, 9 * SECOND).await.unwrap().1, Some(10));

            assert!(start(2, 20));
            jobs.remove_if(|_, idle| idle < SECOND);
            assert!(jobs.poll(&2, SECOND).await.is_none());
            assert_eq!(jobs.poll(&1, SECOND).await.unwrap().1, Some(10));
            timers.sleep(SECOND).await;
        };
        runtime.block_on(10_000, scenario).unwrap();
        let states: Vec<_> = registry.list().iter().map(|task| task.state).collect();
        assert_eq!(states, [TaskState::Completed, TaskState::Cancelled]);
    }
}
