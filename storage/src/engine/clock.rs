//! A wall clock that protects tombstone purging from clock jumps.
//!
//! Purging is irreversible, so a sudden jump must not purge anything. The wall clock is trusted
//! while it tracks the monotonic clock and, after a restart, if it is not too far past the last
//! time recorded in the manifest. After a forward jump, time advances from the last trusted reading
//! at the monotonic rate, and purging is suspended until the wall clock is corrected, stays stable
//! for a day, or is confirmed by an operator. A backward jump only delays purging.

use std::sync::Arc;

use helenus_platform::clock::Clock;
use parking_lot::{Mutex, MutexGuard};

/// Time for which a clock must be stable after a jump before it is trusted again.
const STABLE_SECONDS: i64 = 24 * 3600;

/// Guards purging against jumps of the wall clock.
pub(crate) struct TrustedClock {
    clock: Arc<dyn Clock>,
    jump_max_seconds: i64,
    state: Mutex<ClockState>,
}

/// A simultaneous reading of both clocks, in seconds.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    wall: i64,
    monotonic: i64,
}

struct ClockState {
    last_trusted: ClockReading,
    /// The reading at which the current jump was first observed.
    jump_observed_at: Option<ClockReading>,
    jumps: u64,
    is_suspended_by_owner: bool,
}

/// The time to use for purge decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PurgeTime {
    /// Seconds since the Unix epoch; never ahead of the trusted time.
    pub(crate) seconds: i64,
    /// Whether purging is suspended because the clock is in doubt.
    pub(crate) is_suspended: bool,
}

impl ClockReading {
    fn now(clock: &dyn Clock) -> ClockReading {
        ClockReading {
            wall: clock.wall_micros().div_euclid(1_000_000),
            monotonic: i64::try_from(clock.monotonic().as_secs()).unwrap_or(i64::MAX),
        }
    }

    /// Returns the expected wall time at the given monotonic time.
    fn wall_at(self, monotonic: i64) -> i64 {
        self.wall.saturating_add(monotonic.saturating_sub(self.monotonic))
    }
}

impl TrustedClock {
    /// Creates the clock. `last_trusted_time` is the last trusted time of the previous run, or 0 if
    /// there was none.
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        last_trusted_time: i64,
        gap_max_seconds: i64,
        jump_max_seconds: i64,
    ) -> TrustedClock {
        let now = ClockReading::now(clock.as_ref());
        let is_suspect =
            last_trusted_time > 0 && now.wall > last_trusted_time.saturating_add(gap_max_seconds);
        let state = ClockState {
            last_trusted: if is_suspect {
                ClockReading { wall: last_trusted_time, ..now }
            } else {
                now
            },
            jump_observed_at: is_suspect.then_some(now),
            jumps: u64::from(is_suspect),
            is_suspended_by_owner: false,
        };
        TrustedClock { clock, jump_max_seconds, state: Mutex::new(state) }
    }

    /// Returns the current time for purge decisions.
    pub(crate) fn now(&self) -> PurgeTime {
        let mut state = self.lock();
        let now = ClockReading::now(self.clock.as_ref());
        let expected = state.last_trusted.wall_at(now.monotonic);
        if now.wall > expected.saturating_add(self.jump_max_seconds) {
            if !self.is_stable_since_jump(&mut state, now) {
                return PurgeTime { seconds: expected, is_suspended: true };
            }
            state.last_trusted = now;
        } else if now.wall >= expected.saturating_sub(self.jump_max_seconds) {
            state.last_trusted = now;
        }
        // A clock that is far behind does not become the reference, or its correction would look
        // like a jump.
        state.jump_observed_at = None;
        PurgeTime { seconds: now.wall, is_suspended: state.is_suspended_by_owner }
    }

    fn is_stable_since_jump(&self, state: &mut ClockState, now: ClockReading) -> bool {
        let is_in_sync = |jump_reading: ClockReading| {
            (now.wall.saturating_sub(jump_reading.wall_at(now.monotonic))).abs()
                <= self.jump_max_seconds
        };
        match state.jump_observed_at {
            Some(jump_reading) if is_in_sync(jump_reading) => {
                now.monotonic - jump_reading.monotonic >= STABLE_SECONDS
            }
            _ => {
                state.jumps += 1;
                state.jump_observed_at = Some(now);
                false
            }
        }
    }

    /// Accepts the current wall clock time.
    pub(crate) fn trust(&self) {
        let mut state = self.lock();
        state.last_trusted = ClockReading::now(self.clock.as_ref());
        state.jump_observed_at = None;
    }

    /// Suspends purging whatever the clock shows, or ends that.
    pub(crate) fn suspend(&self, is_suspended: bool) {
        self.lock().is_suspended_by_owner = is_suspended;
    }

    /// Returns the number of jumps detected.
    pub(crate) fn jumps(&self) -> u64 {
        self.lock().jumps
    }

    fn lock(&self) -> MutexGuard<'_, ClockState> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use helenus_platform::clock::ManualClock;

    use super::*;

    const START: i64 = 1_700_000_000;
    const HOUR: u64 = 3600;

    fn clocks(last_trusted_time: i64) -> (Arc<ManualClock>, TrustedClock) {
        let clock = Arc::new(ManualClock::new(START * 1_000_000));
        let purge_clock = TrustedClock::new(clock.clone(), last_trusted_time, 1000, 60);
        (clock, purge_clock)
    }

    fn jump(clock: &ManualClock, seconds: i64) {
        clock.set_wall_micros(clock.wall_micros() + seconds * 1_000_000);
    }

    #[test]
    fn stable_clock_is_trusted() {
        let (clock, purge_clock) = clocks(START - 10);
        clock.advance(Duration::from_secs(5 * HOUR));
        jump(&clock, 30);
        let now = START + 5 * 3600 + 30;
        assert_eq!(purge_clock.now(), PurgeTime { seconds: now, is_suspended: false });
    }

    #[test]
    fn forward_jump_suspends_purging_until_corrected() {
        let (clock, purge_clock) = clocks(0);
        jump(&clock, 1_000_000);
        clock.advance(Duration::from_secs(7));
        assert_eq!(purge_clock.now(), PurgeTime { seconds: START + 7, is_suspended: true });
        assert_eq!(purge_clock.jumps(), 1);
        jump(&clock, -1_000_000);
        assert_eq!(purge_clock.now(), PurgeTime { seconds: START + 7, is_suspended: false });
        jump(&clock, -5000);
        assert!(!purge_clock.now().is_suspended);
        jump(&clock, 5000);
        assert!(!purge_clock.now().is_suspended);
        jump(&clock, 5000);
        assert!(purge_clock.now().is_suspended);
        purge_clock.trust();
        assert!(!purge_clock.now().is_suspended);
    }

    #[test]
    fn long_gap_across_restart_suspends_purging_for_a_day() {
        let (clock, purge_clock) = clocks(START - 5000);
        assert_eq!(purge_clock.now(), PurgeTime { seconds: START - 5000, is_suspended: true });
        clock.advance(Duration::from_secs(23 * HOUR));
        assert!(purge_clock.now().is_suspended);
        clock.advance(Duration::from_secs(HOUR));
        assert_eq!(
            purge_clock.now(),
            PurgeTime { seconds: START + 24 * 3600, is_suspended: false }
        );
    }
}
