//! Compactions that change hands: from a thread of low priority to one that helps it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use helenus_storage::Job;

/// Compactions that threads of lower priority pass on to those of usual priority.
#[derive(Default)]
pub(super) struct PassedJobs {
    /// What `Passed::is_wanted` was a moment ago, for those who look at every step.
    may_be_wanted: AtomicBool,
    passed: Mutex<Passed>,
}

#[derive(Default)]
struct Passed {
    /// Somebody has nothing to do and will take a job.
    is_wanted: bool,
    jobs: Vec<Job>,
}

impl PassedJobs {
    /// Gives up what nobody has taken; before the engine is closed.
    pub(super) fn clear(&self) {
        self.passed().jobs.clear();
    }

    /// Takes a job. Whoever asks has something to do now, or asks again.
    pub(super) fn take(&self) -> Option<Job> {
        let mut passed = self.passed();
        passed.is_wanted = false;
        passed.jobs.pop()
    }

    pub(super) fn ask(&self) {
        self.passed().is_wanted = true;
        self.may_be_wanted.store(true, Ordering::Relaxed);
    }

    /// Passes a job on if somebody waits for one; gives it back otherwise.
    pub(super) fn pass(&self, job: Job) -> Option<Job> {
        if !self.may_be_wanted.load(Ordering::Relaxed) {
            return Some(job);
        }
        let mut passed = self.passed();
        self.may_be_wanted.store(false, Ordering::Relaxed);
        if !std::mem::take(&mut passed.is_wanted) {
            return Some(job);
        }
        passed.jobs.push(job);
        None
    }

    fn passed(&self) -> MutexGuard<'_, Passed> {
        self.passed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
