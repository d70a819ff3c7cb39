//! The log worker, which writes and syncs the log in steps.
//!
//! ```text
//! durable <= written <= tail
//!    |          |         |
//!    |          |         position of the next byte; guarded by the append lock
//!    |          everything before it is in the page cache: survives kill -9
//!    everything before it is synced: survives a power loss
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_platform::encryption::active_key;
use helenus_platform::invariant;
use parking_lot::MutexGuard;

use super::options::{Durability, SEGMENT_BYTES_MIN};
use super::segment::Segment;
use super::tail::{RecordGroup, SmallSegmentRequest};
use super::{CommitLog, LogState};
use crate::error::{Error, ErrorKind, Result};
use crate::worklist::JobStep;

/// The size of a small segment, unless a record needs more.
const SMALL_SEGMENT_BYTES: u64 = 256 << 10;
/// In a log that starts small, each segment is this many times as large as its predecessor.
const SEGMENT_GROWTH_FACTOR: u64 = 4;

/// Buffered bytes at which a write starts regardless of the group interval.
const URGENT_BYTES: usize = 1 << 20;

/// Idle time before a sync marker is written. The marker records the durable position, so that
/// corruption of the last groups is not mistaken for a torn tail.
const SYNC_MARKER_DELAY: Duration = Duration::from_secs(1);

/// Delay before retrying segment creation without disk space or file descriptors.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Writes are padded to whole pages. A partial write to an uncached page of a recycled segment would
/// make the kernel read the page from disk and block the writer.
const PAGE_BYTES: u64 = 4 << 10;

/// The padding in a new segment. Syncing the first write to preallocated space also updates the
/// file's extents, which doubles its cost on ext4. With zeros written ahead, most syncs only
/// overwrite data.
const ZERO_AHEAD_BYTES: u64 = 256 << 10;
/// Larger groups update the extents so often anyway that the zeros would only take disk bandwidth.
const ZERO_AHEAD_GROUP_BYTES_MAX: usize = 64 << 10;

const RETAINED_BUFFER_BYTES_MAX: usize = 4 << 20;

/// The writer's state. Lock it before the append lock.
#[derive(Default)]
pub(crate) struct Worker {
    /// Expected batch size: the records in the last write, plus those that arrived during its sync
    /// if responses wait for syncs. Acknowledged writers tend to write again promptly, so the batch
    /// is complete once this many records are waiting.
    in_flight: usize,
    /// Time of the worker's next poll, set when the last batch had several records. Appends need
    /// not wake the worker until then.
    poll_at: Option<Duration>,
    /// Deadline for writing the waiting records, even if the batch is incomplete.
    write_deadline: Duration,
    /// Time at which the last write or sync ended.
    pub(crate) idle_since: Duration,
    /// Segments with written but unsynced bytes, in order.
    pub(crate) unsynced: Vec<Arc<Segment>>,
    /// Time at which `unsynced` became non-empty.
    unsynced_since: Duration,
    /// Log position just past the last written byte, excluding sync markers.
    pub(crate) written: u64,
    /// The durable position in the last header written.
    recorded_durable: u64,
    /// Earliest time to retry segment creation.
    retry_at: Duration,
    /// Consecutive slow inline writes.
    pub(crate) slow_writes: u32,
    /// Inline writes are disabled until this time because the disk was slow.
    pub(crate) slow_until: Duration,
    /// An empty buffer for the next group.
    buffer: Vec<u8>,
    /// A write failed and left a hole. Set under the worker lock, because another writer may take
    /// the lock before the log is marked as failed and must not acknowledge records after the hole.
    has_write_failed: bool,
}

impl Worker {
    /// Marks a write as failed until it has succeeded. Fails if an earlier one left a hole.
    fn begin_write(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.has_write_failed, true) {
            return Err(Error::new(ErrorKind::Closed, "an earlier commit log write failed"));
        }
        Ok(())
    }

    pub(crate) fn new(position: u64) -> Self {
        Worker { written: position, recorded_durable: position, ..Worker::default() }
    }

    fn take_unsynced(&mut self) -> UnsyncedSegments {
        UnsyncedSegments { segments: std::mem::take(&mut self.unsynced), end: self.written }
    }
}

/// The outcome of one step under the worker lock.
enum WorkerAction {
    /// Sync these segments after releasing the worker lock.
    Sync(UnsyncedSegments),
    /// A write is due at this time.
    Delay(Duration),
    Next(JobStep),
}

/// The data covered by one sync round.
struct UnsyncedSegments {
    segments: Vec<Arc<Segment>>,
    /// Log position just past the last byte written to them.
    end: u64,
}

impl CommitLog {
    /// Runs the writes and syncs that are due. After [`JobStep::Done`], there is no work until
    /// [`CommitLog::work_signal`] is notified.
    ///
    /// One or two workers may call this. With two, writing continues during a slow periodic sync.
    pub fn sync_step(&self) -> JobStep {
        let mut worker = self.worker.lock();
        let result = self.step(&mut worker).and_then(|step| match step {
            // Take the sync lock before releasing the worker lock, so that syncs complete in write
            // order.
            WorkerAction::Sync(unsynced) => {
                let sync_guard = self.has_sync_failed.lock();
                // The sync may be slow, so hand any newly appended records to the other worker.
                self.unlock_and_wake_worker(worker);
                self.sync_segments(sync_guard, &unsynced, || ())?;
                Ok(JobStep::Again)
            }
            // The next step handles all waiting records, whenever they were appended.
            WorkerAction::Delay(until) => Ok(JobStep::WaitUntil(until)),
            WorkerAction::Next(next) => {
                drop(worker);
                // Check only after releasing the lock; see the `inline_write` module.
                Ok(if self.has_waiting_records() { JobStep::Again } else { next })
            }
        });
        result.unwrap_or_else(|error| {
            self.fail(error);
            JobStep::Done
        })
    }

    fn step(&self, worker: &mut Worker) -> Result<WorkerAction> {
        let now = self.clock.monotonic();
        debug_assert!(self.durable().0 <= worker.written, "only written bytes are durable");
        let status = self.tail.lock().status();
        if !status.is_open {
            return Ok(WorkerAction::Next(JobStep::Done));
        }
        if status.has_data {
            // Concurrent writers arrive one by one, so a single waiting record skips the group
            // commit delay only if the last batch also had at most one record.
            let is_single_writer = status.waiting_records <= 1 && worker.in_flight <= 1;
            let is_batch_full = self.durability.acknowledges_after_sync()
                && worker.in_flight > 1
                && status.waiting_records >= worker.in_flight;
            if !is_single_writer
                && !is_batch_full
                && status.bytes < URGENT_BYTES
                && now < worker.write_deadline
            {
                return Ok(WorkerAction::Delay(worker.write_deadline));
            }
            let interval = self.durability.interval_after(worker.in_flight);
            worker.write_deadline = now + interval;
            self.write(worker)?;
            if self.durability.acknowledges_after_sync() {
                self.sync_written(worker)?;
                // Even after a slow sync, give the acknowledged writers time to write again.
                // Otherwise the first record would be synced alone while the others wait.
                worker.write_deadline = worker.write_deadline.max(worker.idle_since + interval / 2);
                worker.poll_at = None;
                if worker.in_flight > 1 && !interval.is_zero() {
                    self.tail.lock().suppress_wakeup();
                    worker.poll_at = Some(worker.write_deadline);
                }
            }
        }
        let mut wake_at = None;
        if let Some(due_at) = worker.poll_at {
            if now < due_at {
                wake_at = Some(due_at);
            } else {
                worker.poll_at = None;
                worker.in_flight = 0;
                self.tail.lock().enable_wakeup();
            }
        }
        if let Durability::Periodic { sync_every, .. } = self.durability
            && !worker.unsynced.is_empty()
        {
            let due_at = worker.unsynced_since + sync_every;
            if now >= due_at || self.sync_requested.load(Ordering::SeqCst) > self.durable().0 {
                return Ok(WorkerAction::Sync(worker.take_unsynced()));
            }
            wake_at = Some(wake_at.unwrap_or(due_at).min(due_at));
        }
        self.prepare_next_segment(worker, now)?;
        self.create_small_segment()?;
        let status = self.tail.lock().status();
        if status.has_data {
            return Ok(WorkerAction::Next(JobStep::Again));
        }
        if status.needs_next_segment {
            wake_at = Some(wake_at.unwrap_or(worker.retry_at).min(worker.retry_at));
        }
        if wake_at.is_none() && worker.recorded_durable < self.durable().0 {
            let due_at = worker.idle_since + SYNC_MARKER_DELAY;
            if now < due_at {
                wake_at = Some(due_at);
            } else {
                self.write_sync_marker(worker)?;
            }
        }
        Ok(WorkerAction::Next(wake_at.map_or(JobStep::Done, JobStep::WaitUntil)))
    }

    /// Writes and syncs everything appended so far, regardless of the durability mode.
    pub fn sync(&self) -> Result<()> {
        let mut worker = self.worker.lock();
        self.tail.lock().state.check_open()?;
        let result = self.write_and_sync(&mut worker);
        self.unlock_and_wake_worker(worker);
        result.map_err(|error| self.fail(error))
    }

    /// Leaves the segments that do not have the keyring's active data key, and deletes the spares that
    /// may hold plaintext.
    ///
    /// # Errors
    ///
    /// A [shortage](ErrorKind::is_shortage) if no segment can be created. Others fail the log.
    pub fn switch_data_key(&self) -> Result<()> {
        self.switch_with(|worker| {
            let key = active_key(self.store.disk.as_ref());
            // The next segment may be outdated too, so this can take two rounds.
            while self.tail.lock().active.data_key() != key {
                self.leave_segment(worker)?;
            }
            self.store.remove_unencrypted_spares()
        })
    }

    /// Seals the active segment, so that it can be recycled. Fails like
    /// [`CommitLog::switch_data_key`].
    pub(crate) fn switch_segment(&self) -> Result<()> {
        self.switch_with(|worker| self.leave_segment(worker))
    }

    fn switch_with(&self, switch: impl FnOnce(&mut Worker) -> Result<()>) -> Result<()> {
        let mut worker = self.worker.lock();
        let result = switch(&mut worker);
        self.unlock_and_wake_worker(worker);
        // The worker prepares the next segment.
        self.work_signal.notify_all();
        result
    }

    fn leave_segment(&self, worker: &mut Worker) -> Result<()> {
        self.tail.lock().state.check_open()?;
        worker.retry_at = Duration::ZERO;
        let prepared = self.prepare_next_segment(worker, self.clock.monotonic());
        prepared.map_err(|error| self.fail(error))?;
        // This does nothing if an append has just taken the next segment.
        self.tail.lock().switch_segment(&self.sealed_segments)?;
        self.write_and_sync(worker).map_err(|error| self.fail(error))
    }

    /// Rejects further records and syncs the log, so that the next start finds no torn tail.
    pub fn close(&self) -> Result<()> {
        let worker = &mut *self.worker.lock();
        match &self.tail.lock().state {
            LogState::Closed => return Ok(()),
            state => state.check_open()?,
        }
        // Sync twice, so that the seal records everything before it as durable.
        self.write_and_sync(worker).map_err(|error| self.fail(error))?;
        self.tail.lock().close(&self.sealed_segments);
        self.write_and_sync(worker).map_err(|error| self.fail(error))?;
        debug_assert_eq!(
            self.durable().0,
            self.tail.lock().position,
            "a closed log is durable up to its seal"
        );
        if self.starts_small {
            self.free_unused_space(worker.written)?;
        }
        Ok(())
    }

    /// Shortens the last segment, whose seal is durable up to `end`, and deletes the unused files.
    /// Recovery accepts the log with or without each of these changes, so none needs a sync.
    fn free_unused_space(&self, end: u64) -> Result<()> {
        let (last, unused) = self.tail.lock().take_last_segments();
        invariant!(end == self.durable().0, "only a durably sealed segment is shortened");
        let result = last.file.set_len(end - last.base());
        result.map_err(|error| Error::io("shortening a commit log segment", &last.path, error))?;
        if let Some(path) = unused.map(|segment| segment.path.clone()) {
            let result = self.store.disk.remove(&path);
            result
                .map_err(|error| Error::io("removing an empty commit log segment", &path, error))?;
        }
        self.store.remove_spares()
    }

    /// Writes the waiting records and advances the written watermark.
    pub(super) fn write(&self, worker: &mut Worker) -> Result<()> {
        worker.begin_write()?;
        let buffer = std::mem::take(&mut worker.buffer);
        let (mut closed_groups, mut open_group) = self.tail.lock().take_groups(buffer);
        let durable = self.durable().0;
        let mut bytes = 0;
        let mut records = 0;
        for group in closed_groups.iter_mut().chain(&mut open_group) {
            invariant!(group.start >= worker.written, "groups are written in log order");
            group.finish(durable);
            let length = group.bytes.len();
            let end = group.end();
            let result = self.write_group(group);
            let segment = &group.segment;
            let offset = group.offset();
            result.map_err(|error| {
                Error::io("writing the commit log", &segment.path, error)
                    .at_file(&segment.path, Some(offset))
            })?;
            bytes += length;
            records += group.records as usize;
            if worker.unsynced.is_empty() {
                worker.unsynced_since = self.clock.monotonic();
            }
            if worker.unsynced.last().is_none_or(|last_segment| !Arc::ptr_eq(last_segment, segment))
            {
                worker.unsynced.push(segment.clone());
            }
            worker.written = end;
        }
        worker.has_write_failed = false;
        let Some(last_group) = open_group.or_else(|| closed_groups.pop()) else { return Ok(()) };
        worker.in_flight = records;
        worker.recorded_durable = durable;
        worker.idle_since = self.clock.monotonic();
        worker.buffer = last_group.bytes;
        worker.buffer.clear();
        worker.buffer.shrink_to(RETAINED_BUFFER_BYTES_MAX);
        self.tail.lock().mark_written(bytes);
        self.publish_written(worker.written);
        Ok(())
    }

    fn write_and_sync(&self, worker: &mut Worker) -> Result<()> {
        self.write(worker)?;
        self.sync_written(worker)
    }

    /// Writes a group and its padding.
    fn write_group(&self, group: &mut RecordGroup) -> std::io::Result<()> {
        let offset = group.offset();
        if self.durability.acknowledges_after_sync() {
            let is_zeroed_ahead = group.segment.is_new
                && group.bytes.len() <= ZERO_AHEAD_GROUP_BYTES_MAX
                && group.enters_unit(ZERO_AHEAD_BYTES);
            let unit = if is_zeroed_ahead { ZERO_AHEAD_BYTES } else { PAGE_BYTES };
            return group.segment.file.write_direct(offset, &group.bytes, group.aligned_end(unit));
        }
        if group.enters_unit(PAGE_BYTES) {
            let padded_len = group.aligned_end(PAGE_BYTES) - offset;
            group.bytes.resize(padded_len as usize, 0);
        }
        group.segment.file.write_all_at(offset, &group.bytes)
    }

    /// Syncs the written data and advances the durable watermark.
    fn sync_written(&self, worker: &mut Worker) -> Result<()> {
        let unsynced = worker.take_unsynced();
        // Update the count before publishing the watermark, or a writer that immediately writes
        // again would be counted twice.
        let update_in_flight = || {
            if self.durability.acknowledges_after_sync() {
                worker.in_flight = self.tail.lock().on_records_durable(worker.in_flight);
            }
        };
        self.sync_segments(self.has_sync_failed.lock(), &unsynced, update_in_flight)?;
        debug_assert_eq!(
            self.durable().0,
            worker.written,
            "a sync covers everything written before it"
        );
        worker.idle_since = self.clock.monotonic();
        Ok(())
    }

    /// Syncs the segments, then calls `before_publish` before advancing the durable watermark.
    fn sync_segments(
        &self,
        mut has_failed: MutexGuard<'_, bool>,
        unsynced: &UnsyncedSegments,
        before_publish: impl FnOnce(),
    ) -> Result<()> {
        if *has_failed {
            // The failed sync may have lost data that precedes this one.
            return Err(Error::new(ErrorKind::Closed, "an earlier commit log sync failed"));
        }
        debug_assert!(
            unsynced.segments.is_sorted_by(|segment, next| segment.base() < next.base()),
            "each segment is synced once, in log order"
        );
        debug_assert!(
            unsynced.end
                <= unsynced.segments.last().map_or(self.durable().0, |segment| segment.limit()),
            "the durable watermark advances only through synced segments"
        );
        // Sync in order: data is durable only once everything before it is.
        for segment in &unsynced.segments {
            #[cfg(any(test, feature = "fault-injection"))]
            if self.skips_syncs {
                continue;
            }
            let result = segment.file.sync_data();
            *has_failed |= result.is_err();
            result.map_err(|error| Error::io("syncing the commit log", &segment.path, error))?;
            self.sync_count.fetch_add(1, Ordering::Relaxed);
        }
        before_publish();
        self.publish_durable(unsynced.end);
        Ok(())
    }

    /// Creates the next segment if there is none. A shortage is not fatal, and appends continue
    /// while the active segment has space.
    fn prepare_next_segment(&self, worker: &mut Worker, now: Duration) -> Result<()> {
        let tail = self.tail.lock();
        if !tail.status().needs_next_segment || now < worker.retry_at {
            return Ok(());
        }
        let (base, previous) = (tail.active.limit(), tail.active.base());
        drop(tail);
        let mut capacity = self.segment_bytes;
        if self.starts_small {
            capacity = capacity.min(SEGMENT_GROWTH_FACTOR * (base - previous));
        }
        match self.store.create(base, capacity, Some(previous)) {
            Ok(segment) => self.tail.lock().set_next_segment(Ok(segment)),
            Err(error) if error.kind().is_shortage() => {
                worker.retry_at = now + RETRY_AFTER;
                self.tail.lock().set_next_segment(Err(Arc::new(error)));
            }
            Err(error) => return Err(error),
        }
        // Wake writers that were rejected for lack of a segment.
        self.watermark_signal.notify_all();
        Ok(())
    }

    /// Meets a [request](super::LogHandle::request_small_segment) for a small segment, if there is one.
    fn create_small_segment(&self) -> Result<()> {
        let (wanted_bytes, base, previous) = {
            let tail = self.tail.lock();
            (tail.small_segment.wanted_bytes, tail.active.limit(), tail.active.base())
        };
        if wanted_bytes == 0 {
            return Ok(());
        }
        let usual_bytes = SMALL_SEGMENT_BYTES.min(self.segment_bytes / 4);
        let capacity = (wanted_bytes + SEGMENT_BYTES_MIN).max(usual_bytes).min(self.segment_bytes);
        let segment = match self.store.create(base, capacity, Some(previous)) {
            Ok(segment) => Some(segment),
            Err(error) if error.kind().is_shortage() => None,
            Err(error) => return Err(error),
        };
        let mut tail = self.tail.lock();
        tail.small_segment = SmallSegmentRequest { wanted_bytes: 0, has_failed: segment.is_none() };
        if let Some(segment) = segment {
            tail.switch_to_small(segment, &self.sealed_segments);
        }
        drop(tail);
        self.watermark_signal.notify_all();
        Ok(())
    }

    /// Writes an empty group that records the durable position.
    ///
    /// The marker is not synced on its own, but along with the next write. `written` does not
    /// advance past it, so a sync with no new records cannot report it as durable.
    fn write_sync_marker(&self, worker: &mut Worker) -> Result<()> {
        let durable = self.durable().0;
        worker.recorded_durable = durable;
        let Some(mut group) = self.tail.lock().take_sync_marker() else { return Ok(()) };
        group.finish(durable);
        let segment = &group.segment;
        worker.begin_write()?;
        segment
            .file
            .write_all_at(group.offset(), &group.bytes)
            .map_err(|error| Error::io("writing the commit log", &segment.path, error))?;
        worker.has_write_failed = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use helenus_platform::clock::ManualClock;
    use helenus_platform::disk::{Disk, FaultyDisk};
    use helenus_platform::random::SeededRandom;

    use super::super::{AppendOutcome, Durability, LogOptions};
    use super::*;

    #[test]
    fn records_after_a_hole_are_never_acknowledged() {
        let disk = FaultyDisk::new(1);
        disk.create_dir_all(Path::new("/log")).unwrap();
        let options = LogOptions { durability: Durability::PERIODIC, ..LogOptions::default() };
        let clock = Arc::new(ManualClock::new(1));
        let random = Arc::new(SeededRandom::new(1));
        let (log, _) =
            CommitLog::open(Arc::new(disk.clone()), Path::new("/log"), &options, random, clock)
                .unwrap();
        let append = || {
            let appended = log.append_if(&[b"record"], &[], || true, |_| (), false).unwrap();
            let AppendOutcome::Done(appended) = appended else { panic!("the log is full") };
            appended.end
        };
        let first = append();
        disk.fail_one_io_op_after(0, std::io::ErrorKind::Other);
        log.submit_deferred(first);
        assert!(log.failure().is_some());
        assert!(log.written() < first);
        // Simulate a writer that arrives after the failed write but before the log is marked as
        // failed.
        log.tail.lock().state = LogState::Open;
        assert!(log.write_sync_marker(&mut log.worker.lock()).is_err(), "a marker hid the hole");
        let second = append();
        log.submit_deferred(second);
        assert!(log.written() < first);
        log.tail.lock().state = LogState::Open;
        assert!(log.sync().is_err());
        assert!(log.durable() < first);
    }
}
