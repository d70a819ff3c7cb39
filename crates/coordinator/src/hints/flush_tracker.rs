//! Tracks the progress and outcome of hint flushes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Assigns sequence numbers to the flushes that a single worker runs one at a time.
#[derive(Debug, Default)]
pub(super) struct FlushTracker {
    last_started: AtomicU64,
    last_ended: AtomicU64,
    last_succeeded: AtomicU64,
}

impl FlushTracker {
    /// Returns the first flush guaranteed to include all hints accepted so far. A flush in progress
    /// may have missed some.
    pub(super) fn next_flush_number(&self) -> u64 {
        self.last_started.load(Ordering::SeqCst) + 1
    }

    pub(super) fn begin(&self) -> u64 {
        self.last_started.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(super) fn end(&self, number: u64, has_succeeded: bool) {
        if has_succeeded {
            self.last_succeeded.store(number, Ordering::SeqCst);
        }
        self.last_ended.store(number, Ordering::SeqCst);
    }

    /// Returns whether this flush or a later one succeeded, or `None` if it has not ended.
    pub(super) fn has_succeeded(&self, number: u64) -> Option<bool> {
        // Load `last_ended` first, because `end` stores it after `last_succeeded`.
        let has_ended = self.last_ended.load(Ordering::SeqCst) >= number;
        if self.last_succeeded.load(Ordering::SeqCst) >= number {
            Some(true)
        } else {
            has_ended.then_some(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_in_progress_is_not_reported_as_failed() {
        let flushes = FlushTracker::default();
        let first = flushes.begin();
        let flush_number = flushes.next_flush_number();
        flushes.end(first, true);
        assert_eq!(flushes.has_succeeded(flush_number), None);
        let second = flushes.begin();
        assert_eq!((second, flushes.has_succeeded(flush_number)), (flush_number, None));
        flushes.end(second, false);
        assert_eq!(flushes.has_succeeded(flush_number), Some(false));
        flushes.end(flushes.begin(), true);
        assert_eq!(flushes.has_succeeded(flush_number), Some(true));
    }
}
