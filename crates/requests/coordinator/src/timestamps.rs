//! Server-side timestamps for writes that do not supply one.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use helenus_platform::clock::Clock;

/// Generates strictly increasing timestamps from the wall clock, in microseconds, even if the clock
/// steps back.
pub struct TimestampGenerator {
    clock: Arc<dyn Clock>,
    last: AtomicI64,
}

impl TimestampGenerator {
    /// Creates a generator that starts above `floor`, the highest timestamp that a previous run may
    /// have issued.
    pub fn new(clock: Arc<dyn Clock>, floor: i64) -> Self {
        Self { clock, last: AtomicI64::new(floor) }
    }

    /// Returns the next timestamp.
    pub fn next(&self) -> i64 {
        self.next_from(self.clock.wall_micros())
    }

    /// Returns the next timestamp that is at least `earliest`.
    ///
    /// `earliest` must be a time that the clock has reached, or all later writes of this node get
    /// timestamps in the future.
    pub fn next_from(&self, earliest: i64) -> i64 {
        let next_after = |last: i64| earliest.max(last.saturating_add(1));
        next_after(self.last.update(Ordering::Relaxed, Ordering::Relaxed, next_after))
    }

    /// Continues from the current time, even if later timestamps have been issued.
    pub fn reset(&self) {
        self.last.store(self.clock.wall_micros(), Ordering::Relaxed);
    }

    /// Returns the highest timestamp issued so far, or the floor.
    #[inline]
    pub fn last(&self) -> i64 {
        self.last.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::clock::ManualClock;

    #[test]
    fn timestamps_increase_despite_clock_steps() {
        let clock = Arc::new(ManualClock::new(1_000));
        let timestamps = TimestampGenerator::new(clock.clone(), 5_000);
        assert_eq!((timestamps.next(), timestamps.next()), (5_001, 5_002));
        clock.set_wall_micros(9_000);
        assert_eq!((timestamps.next(), timestamps.next()), (9_000, 9_001));
        clock.set_wall_micros(10);
        assert_eq!(timestamps.next(), 9_002);
        assert_eq!(timestamps.last(), 9_002);
    }
}
