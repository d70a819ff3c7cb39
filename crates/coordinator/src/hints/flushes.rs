//! Which flushes of the hints have begun, ended and succeeded.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts flushes, of which one worker makes one after the other.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    begun: AtomicU64,
    ended: AtomicU64,
    /// The last one that succeeded.
    succeeded: AtomicU64,
}

impl Flushes {
    /// The first one that has all that was taken before this call: one that has begun may have passed
    /// it.
    pub(super) fn next(&self) -> u64 {
        self.begun.load(Ordering::SeqCst) + 1
    }

    pub(super) fn begin(&self) -> u64 {
        self.begun.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(super) fn end(&self, number: u64, has_succeeded: bool) {
        if has_succeeded {
            self.succeeded.store(number, Ordering::SeqCst);
        }
        self.ended.store(number, Ordering::SeqCst);
    }

    /// Whether this flush or a later one has succeeded; none as long as it has not ended.
    pub(super) fn has_succeeded(&self, number: u64) -> Option<bool> {
        // Before `succeeded`, which is written first.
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
    fn a_flush_that_is_under_way_has_not_failed() {
        let flushes = Flushes::default();
        let first = flushes.begin();
        let wanted = flushes.next();
        flushes.end(first, true);
        assert_eq!(flushes.has_succeeded(wanted), None);
        let second = flushes.begin();
        assert_eq!((second, flushes.has_succeeded(wanted)), (wanted, None));
        flushes.end(second, false);
        assert_eq!(flushes.has_succeeded(wanted), Some(false));
        flushes.end(flushes.begin(), true);
        assert_eq!(flushes.has_succeeded(wanted), Some(true));
    }
}
