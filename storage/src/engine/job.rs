//! Background jobs and their step-wise execution.

use std::sync::Arc;

use helenus_platform::signal::Signal;

use super::flush::FlushJob;
use super::indexes::IndexBuildJob;
use super::verify::VerifyJob;
use super::{Engine, EngineInner, JobStep};
use crate::compaction::CompactionJob;
use crate::error::Result;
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

/// A background job in progress. It is safe to drop an unfinished job.
pub struct Job {
    /// Declared first, so that partial output is deleted before the directory lock is released.
    state: JobState,
    inner: Arc<EngineInner>,
}

/// Kind-specific job state.
enum JobState {
    LogSync,
    Flush(Box<FlushJob>),
    Compaction(Box<CompactionJob>),
    /// Deletes obsolete files after their last reader.
    Deletion,
    IndexBuild(Box<IndexBuildJob>),
    Verification(Box<VerifyJob>),
}

impl Engine {
    /// Returns the next job of the given kind, if one is due.
    pub fn next_job(&self, kind: JobKind) -> Option<Job> {
        let inner = &self.inner;
        if inner.lifecycle.is_closed() {
            return None;
        }
        let state = match kind {
            JobKind::LogSync => JobState::LogSync,
            JobKind::Flush => {
                let claim = inner.flushes.claim_next(&inner.tables, &inner.log)?;
                JobState::Flush(Box::new(FlushJob::new(claim, None)))
            }
            JobKind::Compaction if inner.files.has_unused() => JobState::Deletion,
            JobKind::Compaction => {
                let plan = |table: &_, state: &mut _| CompactionJob::plan(inner, table, state);
                JobState::Compaction(Box::new(inner.compactions.next_job(&inner.tables, plan)?))
            }
            JobKind::IndexBuild => JobState::IndexBuild(IndexBuildJob::claim_next(inner)?.into()),
            JobKind::Verification => JobState::Verification(VerifyJob::claim_next(inner)?.into()),
        };
        Some(Job { state, inner: inner.clone() })
    }

    /// Returns the signal notified when a job of the given kind may be available.
    pub fn work_signal(&self, kind: JobKind) -> &Signal {
        match kind {
            JobKind::LogSync => self.inner.log.work_signal(),
            JobKind::Flush => &self.inner.flushes.signal,
            JobKind::Compaction | JobKind::IndexBuild => &self.inner.worklists.compaction_signal,
            JobKind::Verification => &self.inner.verify_signal,
        }
    }
}

impl Job {
    /// Runs one step of the job. An error ends the job, and its work is rescheduled later.
    pub fn step(&mut self, budget: &mut Budget) -> Result<JobStep> {
        let _close_guard = self.inner.lifecycle.block_close();
        if self.inner.lifecycle.is_closed() {
            return Ok(JobStep::Done);
        }
        match &mut self.state {
            JobState::LogSync => Ok(self.inner.log.sync_step()),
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
