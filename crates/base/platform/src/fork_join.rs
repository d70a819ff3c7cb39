//! Fork-join parallelism: the caller splits work into jobs and waits for all of them. Production
//! uses threads; simulation uses one thread and a seeded interleaving.

use std::fmt;
use std::thread;

use parking_lot::Mutex;

/// A job that runs in steps. Each call performs one step and returns whether more remain.
pub type SteppedJob<'a> = Box<dyn FnMut() -> bool + Send + 'a>;

/// Runs jobs in parallel.
pub trait ForkJoin: fmt::Debug + Send + Sync {
    /// Returns the number of jobs that can run at once (at least 1).
    fn parallelism(&self) -> usize;

    /// Runs all jobs to completion. A panic in a job propagates to the caller.
    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>);
}

/// Runs jobs one after another on the calling thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct SequentialExecutor;

impl ForkJoin for SequentialExecutor {
    fn parallelism(&self) -> usize {
        1
    }

    fn fork_join(&self, _name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        for mut job in jobs {
            while job() {}
        }
    }
}

/// Runs each job on its own thread, using the calling thread for one of them.
#[derive(Debug, Clone, Copy, Default)]
pub struct ThreadExecutor;

impl ForkJoin for ThreadExecutor {
    fn parallelism(&self) -> usize {
        thread::available_parallelism().map_or(1, usize::from)
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        let helper_threads = jobs.len().saturating_sub(1);
        let queue = Mutex::new(jobs);
        let next_job = || queue.lock().pop();
        let run_jobs = || {
            while let Some(mut job) = next_job() {
                while job() {}
            }
        };
        thread::scope(|scope| {
            for _ in 0..helper_threads {
                let spawn_result =
                    thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, run_jobs);
                if let Err(error) = spawn_result {
                    // The running threads and the caller take the remaining jobs.
                    tracing::warn!(worker = name, %error, "failed to spawn thread");
                    break;
                }
            }
            run_jobs();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use crate::clock::ManualClock;
    use crate::runtime::{Runtime, SimRuntime};

    fn simulated(seed: u64) -> SimRuntime {
        SimRuntime::new(seed, Arc::new(ManualClock::new(0)))
    }

    /// Returns the job index of each step, in execution order.
    fn step_order(executor: &dyn ForkJoin) -> Vec<usize> {
        let steps = Mutex::new(Vec::new());
        let jobs = (0..4).map(|job_index| {
            let steps = &steps;
            let mut remaining = job_index + 1;
            let job: SteppedJob<'_> = Box::new(move || {
                steps.lock().push(job_index);
                remaining -= 1;
                remaining > 0
            });
            job
        });
        executor.fork_join("test", jobs.collect());
        steps.into_inner()
    }

    #[test]
    fn every_step_runs_exactly_once() {
        assert_eq!(step_order(&SequentialExecutor), [0, 1, 1, 2, 2, 2, 3, 3, 3, 3]);
        for executor in [&ThreadExecutor as &dyn ForkJoin, &simulated(3)] {
            let mut order = step_order(executor);
            order.sort_unstable();
            assert_eq!(order, [0, 1, 1, 2, 2, 2, 3, 3, 3, 3], "{executor:?}");
        }
        assert!(ThreadExecutor.parallelism() >= 1 && SequentialExecutor.parallelism() == 1);
    }

    #[test]
    fn threads_run_jobs_concurrently() {
        let arrived = AtomicU64::new(0);
        let jobs = (0..2).map(|_| {
            let arrived = &arrived;
            let mut has_arrived = false;
            let job: SteppedJob<'_> = Box::new(move || {
                if !has_arrived {
                    has_arrived = true;
                    arrived.fetch_add(1, Ordering::SeqCst);
                }
                thread::yield_now();
                // Finishes only once the other job has started.
                arrived.load(Ordering::SeqCst) < 2
            });
            job
        });
        ThreadExecutor.fork_join("test", jobs.collect());
    }

    #[test]
    fn interleaving_is_deterministic_and_traced() {
        let simulated_order = |seed| {
            let runtime = simulated(seed);
            let runtime: Arc<dyn Runtime> = Arc::new(runtime);
            step_order(runtime.as_ref())
        };
        assert_eq!(simulated_order(1), simulated_order(1));
        assert!((2..20).any(|seed| simulated_order(seed) != simulated_order(1)));
        let trace_hash = |seed| {
            let runtime = simulated(seed);
            step_order(&runtime);
            runtime.trace_hash()
        };
        assert_eq!(trace_hash(5), trace_hash(5));
        assert_ne!(trace_hash(5), 0);
    }
}
