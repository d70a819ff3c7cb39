//! Inline writes that bypass the worker. In periodic mode a response only needs a write to the page
//! cache, and waking a thread costs several times as much as that write.
//!
//! The holder of the worker lock does the writing, possibly on behalf of other writers. One rule
//! ensures that no record is left unwritten: **after releasing the worker lock, check the tail**
//! and handle any waiting records. When a writer's `try_lock` fails, the append lock, which both
//! threads take, orders the events in one of two ways:
//! - The record was appended before the holder's check, so the holder sees it.
//! - The record was appended after the check. The holder had then already released the lock, so the
//!   `try_lock` failed against a later holder, to which the same argument applies.
//!
//! Checking while still holding the lock would miss a record appended between the check and the
//! release.

use std::time::Duration;

use helenus_platform::disk::allow_inline_io;
use parking_lot::MutexGuard;

use super::CommitLog;
use super::worker::Worker;
use crate::model::LogPosition;

/// Larger writes are left to the worker, since copying them takes longer than waking a thread and
/// delays the caller's other requests.
const INLINE_WRITE_BYTES_MAX: usize = 256 << 10;
/// A page cache write slower than this was blocked on the disk or preempted. The two are
/// indistinguishable here.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(2);
/// Consecutive slow writes that indicate a slow disk. Preemption hits about one 10 µs write in a
/// few hundred, not three in a row.
const SLOW_WRITES_MAX: u32 = 3;
/// Time for which inline writes are disabled once the disk is considered slow.
const SLOW_DISK_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of times that one caller writes other writers' records before handing over to the
/// worker. Such a write is cheaper than a wake-up.
const ROUNDS_MAX: usize = 8;

impl Worker {
    fn record_write_latency(&mut self, latency: Duration, now: Duration) {
        self.slow_writes = if latency > SLOW_WRITE_THRESHOLD { self.slow_writes + 1 } else { 0 };
        if self.slow_writes >= SLOW_WRITES_MAX {
            self.slow_writes = 0;
            self.slow_until = now + SLOW_DISK_BACKOFF;
        }
    }
}

impl CommitLog {
    /// Submits the records up to `position` whose [append](CommitLog::append_if) was deferred.
    ///
    /// In periodic mode they are written inline unless another thread is writing. Otherwise the
    /// worker is woken. Never waits for a lock held across a sync, and blocks on the disk only if a
    /// page cache write does.
    pub fn submit_deferred(&self, position: LogPosition) {
        if self.written() >= position {
            return;
        }
        if self.durability.acknowledges_after_sync() {
            return self.wake_worker();
        }
        let mut status = self.tail.lock().status();
        for _ in 0..ROUNDS_MAX {
            if !status.has_data || !status.is_open {
                return;
            }
            if status.bytes > INLINE_WRITE_BYTES_MAX {
                break;
            }
            // The holder checks the tail after releasing the lock.
            let Some(mut worker) = self.worker.try_lock() else { return };
            let started_at = self.clock.monotonic();
            if started_at < worker.slow_until {
                self.unlock_and_wake_worker(worker);
                break;
            }
            if !self.tail.lock().status().is_open {
                return self.unlock_and_wake_worker(worker);
            }
            let was_synced = worker.unsynced.is_empty();
            let result = allow_inline_io("commit log append", || self.write(&mut worker));
            let ended_at = worker.idle_since.max(started_at);
            worker.record_write_latency(ended_at - started_at, ended_at);
            drop(worker);
            if let Err(error) = result {
                self.fail(error);
                return;
            }
            // Check only after releasing the lock; see the module documentation.
            status = self.tail.lock().status();
            // The worker schedules the sync and creates the next segment.
            if was_synced || status.needs_next_segment {
                self.work_signal.notify_all();
            }
        }
        // Hand any remaining records to the worker.
        self.wake_worker();
    }

    /// Wakes the worker if it has not been notified of the waiting records.
    pub(super) fn wake_worker(&self) {
        let should_wake = !self.tail.is_quiet() && self.tail.lock().should_wake_worker();
        if should_wake {
            self.work_signal.notify_all();
        }
    }

    /// Releases the worker lock and wakes the worker for records appended in the meantime. A caller
    /// that stops writing must release the lock this way.
    pub(super) fn unlock_and_wake_worker(&self, worker: MutexGuard<'_, Worker>) {
        drop(worker);
        self.wake_worker();
    }

    /// Returns whether records are waiting that the worker may not have been woken for.
    pub(super) fn has_waiting_records(&self) -> bool {
        let status = self.tail.lock().status();
        status.is_open && status.waiting_records > 0
    }
}
