//! The append lock, whose holder has the [`Tail`] to itself, and the appends that do without it.

use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::stripe::CachePadded;
use parking_lot::{Mutex, MutexGuard};

use super::append_window::{AppendWindow, TryAppendError, WINDOW_BYTES_MAX};
use super::format::RecordPrefix;
use super::tail::{StagedRecords, Tail};
use crate::error::Error;
use crate::model::TableId;

/// A larger record takes the lock, which then costs less than a second copy.
const STAGED_RECORD_BYTES_MAX: usize = 16 << 10;

/// A mutex for the tail. While it is free, small records are appended through an [`AppendWindow`].
pub(super) struct AppendLock {
    window: AppendWindow<StagedRecords>,
    has_segment_error: AtomicBool,
    tail: CachePadded<Mutex<Tail>>,
}

/// The tail, with every record that has been appended.
pub(super) struct TailGuard<'a> {
    lock: &'a AppendLock,
    tail: MutexGuard<'a, Tail>,
}

impl AppendLock {
    pub(super) fn new(tail: Tail) -> AppendLock {
        let tail = CachePadded(Mutex::new(tail));
        AppendLock { window: AppendWindow::default(), has_segment_error: false.into(), tail }
    }

    pub(super) fn lock(&self) -> TailGuard<'_> {
        let mut tail = self.tail.0.lock();
        self.window.close(|end, records| tail.add_staged(end, records));
        TailGuard { lock: self, tail }
    }

    /// Like [`Self::lock`], for a holder that changes what the preconditions of appends depend on.
    pub(super) fn lock_against_preconditions(&self) -> TailGuard<'_> {
        let tail = self.lock();
        self.window.wait_for_appenders();
        tail
    }

    /// Returns [`Tail::next_segment_error`]. It takes the lock only if there is one.
    pub(super) fn next_segment_error(&self) -> Option<Arc<Error>> {
        if !self.has_segment_error.load(Ordering::SeqCst) {
            return None;
        }
        self.lock().next_segment_error()
    }

    /// Returns whether [`Tail::should_wake_worker`] would certainly return `false`.
    #[inline]
    pub(super) fn is_quiet(&self) -> bool {
        self.window.is_quiet()
    }

    /// Appends a record if `precondition` holds, and passes its extent to `on_append`. The next
    /// holder of the lock waits for that call.
    ///
    /// After [`TryAppendError::Full`], the caller must take the lock to append.
    #[inline]
    pub(super) fn try_append<T>(
        &self,
        (prefix, mutations, tables): (&RecordPrefix, &[&[u8]], &[TableId]),
        precondition: &mut impl FnMut() -> bool,
        on_append: &mut impl FnMut(Range<u64>) -> T,
    ) -> Result<T, TryAppendError> {
        let size = prefix.size();
        if size > STAGED_RECORD_BYTES_MAX {
            return Err(TryAppendError::Full);
        }
        loop {
            let write = |records: &mut StagedRecords, start: u64| {
                let end = start + size as u64;
                records.push(prefix, mutations, tables, start);
                on_append(start..end)
            };
            match self.window.append(size as u64, &mut *precondition, write) {
                // Waiting must not close the window again, or appenders would keep each other out.
                Err(TryAppendError::Closed) => drop(self.tail.0.lock()),
                result => return result,
            }
        }
    }
}

impl Deref for TailGuard<'_> {
    type Target = Tail;

    fn deref(&self) -> &Tail {
        &self.tail
    }
}

impl DerefMut for TailGuard<'_> {
    fn deref_mut(&mut self) -> &mut Tail {
        &mut self.tail
    }
}

impl Drop for TailGuard<'_> {
    fn drop(&mut self) {
        let TailGuard { lock, tail } = self;
        let has_segment_error = tail.next_segment_error().is_some();
        if lock.has_segment_error.load(Ordering::Relaxed) != has_segment_error {
            lock.has_segment_error.store(has_segment_error, Ordering::SeqCst);
        }
        lock.window.open(tail.free_positions(WINDOW_BYTES_MAX), tail.wake_at_records());
    }
}
