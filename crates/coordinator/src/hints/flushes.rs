//! Tracks the progress and outcome of hint flushes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Numbers the flushes that a single worker runs sequentially.
#[derive(Debug, Default)]
pub(super) struct FlushTracker {
    started: AtomicU64,
    ended: AtomicU64,
    /// Number of the last successful flush.
    succeeded: AtomicU64,
}

impl FlushTracker {
    /// Returns the first flush guaranteed to include all hints accepted so far. A flush in progress
    /// may have missed some.
    pub(super) fn next(&self) -> u64 {
        self.started.load(Ordering::SeqCst) + 1
    }

    pub(super) fn begin(&self) -> u64 {
        self.started.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(super) fn end(&self, number: u64, has_succeeded: bool) {
        if has_succeeded {
            self.succeeded.store(number, Ordering::SeqCst);
        }
        self.ended.store(number, Ordering::SeqCst);
    }

    /// Returns whether this flush or a later one succeeded, or `None` if it has not ended.
    pub(super) fn has_succeeded(&self, number: u64) -> Option<bool> {
        // Load before `succeeded`, which is stored first.
        let has_ended = self.ended.load(Ordering::SeqCst) >= number;
        match self.succeeded.load(Ordering::SeqCst) >= number {
            true => Some(true),
            false => has_ended.then_some(false),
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
        let awaited = flushes.next();
        flushes.end(first, true);
        assert_eq!(flushes.has_succeeded(awaited), None);
        let second = flushes.begin();
        assert_eq!((second, flushes.has_succeeded(awaited)), (awaited, None));
        flushes.end(second, false);
        assert_eq!(flushes.has_succeeded(awaited), Some(false));
        flushes.end(flushes.begin(), true);
        assert_eq!(flushes.has_succeeded(awaited), Some(true));
    }
}
