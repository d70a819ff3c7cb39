//! The positions of the commit log, and the requests that advance them.

use std::sync::atomic::Ordering;

use helenus_platform::signal::Signal;

use super::{CommitLog, LogRecord};
use crate::error::{ErrorKind, Result};
use crate::model::LogPosition;

/// The commit log of an engine, from [`Engine::commit_log`](crate::Engine::commit_log).
///
/// It cannot append to the log or recycle it, which the engine orders with its tables.
#[derive(Clone, Copy)]
pub struct LogHandle<'a> {
    pub(crate) log: &'a CommitLog,
}

impl<'a> LogHandle<'a> {
    /// Submits deferred writes up to `position` to the commit log, so that they can be
    /// acknowledged.
    pub fn submit_deferred_writes(self, position: LogPosition) {
        self.log.submit_deferred(position);
    }

    /// Returns the log position up to which responses may be sent: the durable position, or the
    /// written position in periodic mode.
    pub fn acknowledged_position(self) -> LogPosition {
        self.log.acknowledged_position()
    }

    /// Returns whether [`LogHandle::acknowledged_position`] implies durability.
    pub fn acknowledges_after_sync(self) -> bool {
        self.log.durability.acknowledges_after_sync()
    }

    /// Like [`LogHandle::submit_deferred_writes`], but [`LogHandle::durable_position`]
    /// reaches `position` promptly in every commit log mode. Concurrent requests share a sync.
    pub fn request_sync(self, position: LogPosition) {
        self.log.submit_deferred(position);
        if !self.acknowledges_after_sync()
            && self.log.sync_requested.fetch_max(position.0, Ordering::SeqCst) < position.0
        {
            self.log.work_signal.notify_all();
        }
    }

    /// Returns the log position at which the previous run ended. It is at least that run's
    /// [`LogHandle::durable_position`], unless synced data was lost or replaced by an older copy.
    pub fn recovered_position(self) -> LogPosition {
        self.log.recovered_end
    }

    /// Like [`LogHandle::recovered_position`], but ignores runs that wrote nothing.
    pub fn recovered_data_position(self) -> LogPosition {
        self.log.recovered_data_end
    }

    /// Returns the log position up to which writes survive a power loss.
    pub fn durable_position(self) -> LogPosition {
        self.log.durable()
    }

    /// Returns the signal that is notified when the acknowledged or durable position advances, when
    /// commit log space is freed, or when the commit log fails.
    pub fn watermark_signal(self) -> &'a Signal {
        self.log.signal()
    }

    /// Returns whether the commit log has more segments or used bytes than these.
    pub fn is_larger_than(self, segments: u64, bytes: u64) -> bool {
        if self.log.segment_count() > segments {
            return true;
        }
        let tail = self.log.tail.lock();
        tail.position - tail.active.base() + self.log.sealed_segments.used_bytes() > bytes
    }

    /// Returns the position from which [`LogHandle::read`] yields all writes of this run.
    pub fn run_start(self) -> LogPosition {
        self.log.run_start
    }

    /// Visits about 1 MiB of the records from `start`, and returns the position at which to
    /// continue. Blocks on disk I/O.
    ///
    /// `start` must be an earlier result, possibly of another run, [`LogHandle::run_start`] or
    /// [`LogHandle::durable_position`]. It must precede `end`, a result of
    /// [`Engine::sync_log_tail`](crate::Engine::sync_log_tail).
    ///
    /// # Errors
    ///
    /// Fails if the records have been recycled or are unreadable.
    pub fn read(
        self,
        start: LogPosition,
        end: LogPosition,
        visit: &mut dyn FnMut(LogRecord<'_>),
    ) -> Result<LogPosition> {
        self.log.read(start, end, visit)
    }

    /// Returns whether the commit log's disk has no space for its next segment.
    pub fn is_full(self) -> bool {
        self.log.next_segment_error().is_some_and(|error| error.kind() == ErrorKind::DiskFull)
    }

    /// Asks for a commit log segment that holds `mutations`, after their write has failed because
    /// the disk has no space for a whole one. Returns whether to wait for it, as after
    /// [`WriteOutcome::Full`](crate::WriteOutcome::Full): not if none is needed, or if the last
    /// such request has failed too.
    #[cold]
    pub fn request_small_segment(self, mutations: &[&[u8]]) -> bool {
        let bytes = mutations.iter().map(|mutation| mutation.len() as u64).sum();
        let mut tail = self.log.tail.lock();
        if tail.next_segment_error().is_none() {
            return false;
        }
        tail.small_segment.wanted_bytes = tail.small_segment.wanted_bytes.max(bytes);
        let has_failed = tail.small_segment.has_failed;
        drop(tail);
        self.log.work_signal.notify_all();
        !has_failed
    }

    /// Blocks for as long as the commit log's current write does. Performs no I/O itself.
    pub fn wait_for_writer(self) {
        self.log.unlock_and_wake_worker(self.log.worker.lock());
    }
}
