//! Moves running compactions from low-priority threads to normal-priority ones when compaction
//! falls behind.

use std::sync::atomic::{AtomicBool, Ordering};

use helenus_storage::Job;
use parking_lot::Mutex;

/// Hands compaction jobs from low-priority threads to normal-priority threads.
#[derive(Default)]
pub struct CompactionPriorityBoost {
    /// A lock-free hint of `BoostState::is_requested`, checked after every compaction step.
    maybe_requested: AtomicBool,
    state: Mutex<BoostState>,
}

#[derive(Default)]
struct BoostState {
    /// Whether an idle normal-priority thread is waiting for a job.
    is_requested: bool,
    jobs: Vec<Job>,
}

impl CompactionPriorityBoost {
    /// Drops unclaimed jobs. Called before the engine is closed.
    pub fn clear(&self) {
        self.state.lock().jobs.clear();
    }

    /// Claims an offered job and cancels the request. A caller that stays idle must request again.
    pub fn take_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        state.is_requested = false;
        state.jobs.pop()
    }

    /// Asks the low-priority threads to hand over a job after their current step.
    pub fn request_job(&self) {
        self.state.lock().is_requested = true;
        self.maybe_requested.store(true, Ordering::Relaxed);
    }

    /// Hands over `job` if a thread has requested one, and otherwise returns it.
    pub fn offer(&self, job: Job) -> Option<Job> {
        if !self.maybe_requested.load(Ordering::Relaxed) {
            return Some(job);
        }
        let mut state = self.state.lock();
        self.maybe_requested.store(false, Ordering::Relaxed);
        if !std::mem::take(&mut state.is_requested) {
            return Some(job);
        }
        state.jobs.push(job);
        None
    }
}
