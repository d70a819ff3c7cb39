//! Lets threads append to the log without taking the append lock.
//!
//! While nobody holds that lock, a *window* of the log is open. An appender takes its position from
//! one atomic word, and copies its record to a buffer of its own stripe. Whoever takes the lock
//! closes the window and collects the buffers, and so sees every record that has a position.
//!
//! An appender holds its stripe's lock from before it looks at the window until its record is
//! complete, and marks the stripe in the word. So the window cannot move under an appender that has
//! a position. `tests/simulation/loom` checks this.

use std::ops::Range;
use std::sync::atomic::Ordering;

use helenus_platform::stripe::{CachePadded, STRIPES, Striped, stripe};
use helenus_platform::sync::{AtomicU64, Mutex};

/// The most that one window holds.
pub(super) const WINDOW_BYTES_MAX: u64 = (1 << 24) - 1;

// The fields of the word, from its lowest bit: the free bytes, then these.
/// One of the records that may still be appended before the worker must be woken.
const QUIET_RECORD: u64 = WINDOW_BYTES_MAX + 1;
const QUIET_RECORDS_MAX: u64 = (1 << 20) - 1;
/// The mark of the first stripe.
const FIRST_STRIPE: u64 = QUIET_RECORD * (QUIET_RECORDS_MAX + 1);
const CLOSED: u64 = FIRST_STRIPE << STRIPES;

/// The reason that a record was not appended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TryAppendError {
    /// Somebody holds the append lock.
    Closed,
    /// The record does not fit the window.
    Full,
    PreconditionFailed,
}

/// The open window of a log, and a buffer of type `B` for each stripe.
pub(super) struct AppendWindow<B> {
    word: CachePadded<AtomicU64>,
    /// The position at which the window ends. It changes only while the window is closed.
    end: AtomicU64,
    buffers: Striped<Mutex<B>>,
}

impl<B: Default> Default for AppendWindow<B> {
    /// Returns an open window without space.
    fn default() -> AppendWindow<B> {
        let word = CachePadded(AtomicU64::new(0));
        AppendWindow { word, end: AtomicU64::new(0), buffers: Striped::default() }
    }
}

impl<B> AppendWindow<B> {
    /// Takes the next `size` bytes of the window if `precondition` holds, and passes their position
    /// to `write`. Neither function runs between a [`Self::wait_for_appenders`] and the next
    /// [`Self::open`], and no such pair comes between them.
    #[inline]
    pub(super) fn append<T>(
        &self,
        size: u64,
        precondition: impl FnOnce() -> bool,
        write: impl FnOnce(&mut B, u64) -> T,
    ) -> Result<T, TryAppendError> {
        let stripe = stripe();
        let mut buffer = self.buffers[stripe].lock();
        let mut word = self.word.0.load(Ordering::SeqCst);
        if word == CLOSED {
            return Err(TryAppendError::Closed);
        }
        if !precondition() {
            return Err(TryAppendError::PreconditionFailed);
        }
        loop {
            if word & WINDOW_BYTES_MAX < size {
                return Err(if word == CLOSED {
                    TryAppendError::Closed
                } else {
                    TryAppendError::Full
                });
            }
            let quiet_record = if quiet_records(word) > 0 { QUIET_RECORD } else { 0 };
            let next = (word - size - quiet_record) | (FIRST_STRIPE << stripe);
            match self.word.0.compare_exchange(word, next, Ordering::SeqCst, Ordering::SeqCst) {
                Ok(_) => break,
                Err(current) => word = current,
            }
        }
        let position = self.end.load(Ordering::Relaxed) - (word & WINDOW_BYTES_MAX);
        Ok(write(&mut buffer, position))
    }

    /// Returns whether the worker certainly needs no wake-up for the records appended so far.
    #[inline]
    pub(super) fn is_quiet(&self) -> bool {
        quiet_records(self.word.0.load(Ordering::SeqCst)) > 0
    }

    /// Closes the window. If it has records, passes the position after the last one and each buffer
    /// that has some to `collect`. Requires the append lock.
    #[inline]
    pub(super) fn close(&self, mut collect: impl FnMut(u64, &mut B)) {
        let word = self.word.0.swap(CLOSED, Ordering::SeqCst);
        debug_assert_ne!(word, CLOSED, "the append lock has one holder");
        let position = self.end.load(Ordering::Relaxed) - (word & WINDOW_BYTES_MAX);
        let mut stripes = word / FIRST_STRIPE;
        while stripes != 0 {
            collect(position, &mut self.buffers[stripes.trailing_zeros() as usize].lock());
            stripes &= stripes - 1;
        }
    }

    /// Waits for the appenders that are checking their precondition. The window must be closed.
    pub(super) fn wait_for_appenders(&self) {
        for buffer in self.buffers.iter() {
            drop(buffer.lock());
        }
    }

    /// Opens the closed window for `positions`. It stays [quiet](Self::is_quiet) while it has fewer
    /// than `wake_at_records`.
    #[inline]
    pub(super) fn open(&self, positions: Range<u64>, wake_at_records: usize) {
        let bytes = positions.end - positions.start;
        debug_assert!(bytes <= WINDOW_BYTES_MAX, "the free bytes fit their field");
        self.end.store(positions.end, Ordering::Relaxed);
        let quiet_records = (wake_at_records as u64).min(QUIET_RECORDS_MAX);
        self.word.0.store(bytes + quiet_records * QUIET_RECORD, Ordering::SeqCst);
    }
}

#[inline]
fn quiet_records(word: u64) -> u64 {
    (word / QUIET_RECORD) & QUIET_RECORDS_MAX
}
