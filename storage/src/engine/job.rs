//! Background jobs and their step-wise execution.

use std::sync::Arc;
use std::time::Duration;

use super::EngineInner;
use super::flush::FlushJob;
use super::indexes::IndexBuildJob;
use super::verify::VerifyJob;
use crate::compaction::CompactionJob;
use crate::error::Result;
use crate::log::SyncStep;
use crate::read::Budget;

/// A category of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Writes and syncs the commit log. Runs on a single worker; all acknowledgements depend on it.
    LogSync,
    /// Writes memtables out as SSTables.
    Flush,
    /// Merges SSTables. Poll at least once a minute, since data becomes purgeable as time passes.
    Compaction,
    /// Builds missing index files. Poll at least once a minute, to retry failed builds.
    IndexBuild,
    /// Verifies SSTable checksums on request.
    Verification,
}

impl JobKind {
    /// All job kinds.
    pub const ALL: [JobKind; 5] = [
        JobKind::LogSync,
        JobKind::Flush,
        JobKind::Compaction,
        JobKind::IndexBuild,
        JobKind::Verification,
    ];
}

/// The outcome of one job step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobStep {
    /// Call again.
    Again,
    /// Call again at this monotonic time, or when `work_signal` is notified.
    WaitUntil(Duration),
    /// The job has finished.
    Done,
}

/// A background job in progress. It is safe to drop an unfinished job.
pub struct Job {
    /// Declared first, so that partial output is deleted before the directory lock is released.
    state: JobState,
    inner: Arc<EngineInner>,
}

/// Kind-specific job state.
pub(super) enum JobState {
    LogSync,
    Flush(Box<FlushJob>),
    Compaction(Box<CompactionJob>),
    /// Deletes obsolete files after their last reader.
    Deletion,
    IndexBuild(Box<IndexBuildJob>),
    Verification(Box<VerifyJob>),
}

impl Job {
    pub(super) fn new(inner: &Arc<EngineInner>, state: JobState) -> Job {
        Job { inner: inner.clone(), state }
    }

    /// Runs one step of the job. An error ends the job, and its work is rescheduled later.
    pub fn step(&mut self, budget: &mut Budget) -> Result<JobStep> {
        let _close_guard = self.inner.lifecycle.block_close();
        if self.inner.lifecycle.is_closed() {
            return Ok(JobStep::Done);
        }
        match &mut self.state {
            JobState::LogSync => Ok(match self.inner.log.sync_step() {
                SyncStep::Idle => JobStep::Done,
                SyncStep::Again => JobStep::Again,
                SyncStep::WaitUntil(deadline) => JobStep::WaitUntil(deadline),
            }),
            JobState::Flush(job) => job.step(&self.inner, budget),
            JobState::Compaction(job) => {
                // Long compactions may occupy every worker.
                self.inner.files.delete_unused();
                job.step(&self.inner, budget)
            }
            JobState::Deletion => {
                Ok(if self.inner.files.delete_unused() { JobStep::Again } else { JobStep::Done })
            }
            JobState::IndexBuild(job) => job.step(&self.inner, budget),
            JobState::Verification(job) => job.step(&self.inner),
        }
    }
}
