//! A wall clock that protects tombstone purging from clock jumps.
//!
//! Purging is irreversible, so a sudden jump must not purge anything. The wall clock is trusted
//! while it tracks the monotonic clock and, after a restart, if it is not too far past the last
//! time recorded in the manifest. After a forward jump, time advances from the last trusted reading
//! at the monotonic rate, and purging is suspended until the wall clock is corrected, stays stable
//! for a day, or is confirmed by an operator. A backward jump only delays purging.
//!
//! Smaller jumps, and downtimes, are trusted at once, and compaction allows for the former with its
//! expiry margin. For other users, the *guarded time* leaves them out for an hour.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use parking_lot::{Mutex, MutexGuard};

use crate::options::{Options, PurgeDelay};

/// Time for which a clock must be stable after a jump before it is trusted again.
const STABLE_SECONDS: i64 = 24 * 3600;
/// Time for which the guarded time leaves out a trusted jump or downtime.
const PROBATION_SECONDS: i64 = 3600;
/// Readings are rounded to seconds, so a difference up to this is no jump.
const READING_ERROR_SECONDS: i64 = 1;

/// How the guarded time treats the time since the previous run. A node cannot tell a downtime from a
/// clock that was set ahead meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Downtime {
    /// It counts at once. For data that does harm if it is kept for too long.
    Trusted,
    /// It counts as a jump.
    Doubted,
}

/// Guards purging against jumps of the wall clock.
pub(crate) struct TrustedClock {
    clock: Arc<dyn Clock>,
    jump_max_seconds: i64,
    /// The last trusted time of the previous run, as of the start of this one.
    previous_run: Option<ClockReading>,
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
    /// The monotonic time and the size of each trusted forward jump that is on probation.
    small_jumps: VecDeque<(i64, i64)>,
    /// The downtime that `last_trusted` leaves out.
    untrusted_downtime: i64,
    delay: PurgeDelay,
}

impl ClockState {
    /// Returns the total size of the small jumps after the given monotonic time.
    fn jumped_since(&self, monotonic: i64) -> i64 {
        let jumps = self.small_jumps.iter().rev();
        jumps.take_while(|(at, _)| *at > monotonic).map(|(_, size)| size).sum()
    }

    fn trust(&mut self, reading: ClockReading) {
        self.last_trusted = reading;
        self.untrusted_downtime = 0;
    }
}

/// The time to use for purge decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PurgeTime {
    /// Seconds since the Unix epoch; never ahead of the trusted time.
    pub(crate) seconds: i64,
    /// Whether purging is suspended because the clock is in doubt.
    pub(crate) is_suspended: bool,
    /// Like `seconds`, but without the jumps during the last purge delay.
    pub(crate) steady_seconds: i64,
    /// The part of `seconds` that is on probation: small jumps, and the downtime before this run.
    doubted_seconds: i64,
    pub(crate) monotonic: Duration,
    pub(crate) delay: PurgeDelay,
}

impl PurgeTime {
    /// Returns the time before which data has certainly expired, or the earliest time while purging
    /// is suspended. `margin_seconds` covers one small jump, but not several, nor one across a restart.
    pub(crate) fn before(&self, margin_seconds: i64) -> i64 {
        let margin_seconds = margin_seconds.max(self.doubted_seconds);
        if self.is_suspended { i64::MIN } else { self.seconds.saturating_sub(margin_seconds) }
    }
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
        options: &Options,
    ) -> TrustedClock {
        let now = ClockReading::now(clock.as_ref());
        let previous_run =
            (last_trusted_time > 0).then_some(ClockReading { wall: last_trusted_time, ..now });
        let downtime = previous_run.map_or(0, |previous| now.wall.saturating_sub(previous.wall));
        let is_suspect = downtime > options.clock_gap_max_seconds;
        let state = ClockState {
            last_trusted: previous_run.filter(|_| is_suspect).unwrap_or(now),
            jump_observed_at: is_suspect.then_some(now),
            jumps: u64::from(is_suspect),
            is_suspended_by_owner: false,
            small_jumps: VecDeque::new(),
            untrusted_downtime: if is_suspect { downtime } else { 0 },
            delay: options.purge_delay,
        };
        let jump_max_seconds = options.clock_jump_max_seconds;
        TrustedClock { clock, jump_max_seconds, previous_run, state: Mutex::new(state) }
    }

    /// Returns the current time for purge decisions.
    pub(crate) fn now(&self) -> PurgeTime {
        let mut state = self.lock();
        let now = ClockReading::now(self.clock.as_ref());
        let seconds = self.observe(&mut state, now);
        let probation_start = now.monotonic - PROBATION_SECONDS;
        let mut doubted_seconds = state.jumped_since(probation_start);
        if let Some(previous) = self.previous_run
            && previous.monotonic > probation_start
        {
            let downtime = seconds.saturating_sub(previous.wall_at(now.monotonic));
            doubted_seconds = doubted_seconds.max(downtime);
        }
        PurgeTime {
            seconds,
            is_suspended: state.jump_observed_at.is_some() || state.is_suspended_by_owner,
            steady_seconds: seconds - state.jumped_since(now.monotonic - state.delay.seconds),
            doubted_seconds,
            monotonic: Duration::from_secs(now.monotonic.unsigned_abs()),
            delay: state.delay,
        }
    }

    /// See [`Engine::guarded_micros`](super::Engine::guarded_micros).
    pub(crate) fn guarded_micros(&self, downtime: Downtime) -> i64 {
        let mut state = self.lock();
        // Read first, so that `now` includes any jump that this includes.
        let wall_micros = self.clock.wall_micros();
        let now = ClockReading::now(self.clock.as_ref());
        let mut seconds = self.observe(&mut state, now);
        let probation_start = now.monotonic - PROBATION_SECONDS;
        seconds -= state.jumped_since(probation_start);
        match (downtime, self.previous_run) {
            (Downtime::Trusted, _) => seconds += state.untrusted_downtime,
            (Downtime::Doubted, Some(previous)) if previous.monotonic > probation_start => {
                seconds = seconds.min(previous.wall_at(now.monotonic));
            }
            (Downtime::Doubted, _) => {}
        }
        if seconds >= now.wall { wall_micros } else { wall_micros.min(seconds * 1_000_000) }
    }

    /// Checks a reading for a jump, and returns the trusted time.
    fn observe(&self, state: &mut ClockState, now: ClockReading) -> i64 {
        let expected = state.last_trusted.wall_at(now.monotonic);
        let jump = now.wall.saturating_sub(expected);
        if jump > self.jump_max_seconds {
            if !self.is_stable_since_jump(state, now) {
                return expected;
            }
            state.trust(now);
        } else if jump >= -self.jump_max_seconds {
            if jump > READING_ERROR_SECONDS {
                state.small_jumps.retain(|(at, _)| *at > now.monotonic - PROBATION_SECONDS);
                state.small_jumps.push_back((now.monotonic, jump));
            }
            state.trust(now);
        }
        // A clock that is far behind does not become the reference, or its correction would look
        // like a jump.
        state.jump_observed_at = None;
        now.wall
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
        state.trust(ClockReading::now(self.clock.as_ref()));
        state.jump_observed_at = None;
    }

    /// Suspends purging whatever the clock shows, or ends that.
    pub(crate) fn suspend(&self, is_suspended: bool) {
        self.lock().is_suspended_by_owner = is_suspended;
    }

    pub(crate) fn set_delay(&self, delay: PurgeDelay) {
        self.lock().delay = delay;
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
    use helenus_platform::clock::ManualClock;

    use super::*;

    const START: i64 = 1_700_000_000;
    const HOUR: u64 = 3600;

    fn clocks(last_trusted_time: i64) -> (Arc<ManualClock>, TrustedClock) {
        let clock = Arc::new(ManualClock::new(START * 1_000_000));
        let options = Options {
            clock_gap_max_seconds: 1000,
            clock_jump_max_seconds: 60,
            ..Options::new("/data")
        };
        let purge_clock = TrustedClock::new(clock.clone(), last_trusted_time, &options);
        (clock, purge_clock)
    }

    /// Returns the purge time, and whether purging is suspended.
    fn read(purge_clock: &TrustedClock) -> (i64, bool) {
        let time = purge_clock.now();
        (time.seconds, time.is_suspended)
    }

    /// Returns by how many seconds the guarded times with a trusted and a doubted downtime lag.
    fn lags(clock: &ManualClock, purge_clock: &TrustedClock) -> [i64; 2] {
        [Downtime::Trusted, Downtime::Doubted].map(|downtime| {
            (clock.wall_micros() - purge_clock.guarded_micros(downtime)) / 1_000_000
        })
    }

    #[test]
    fn guarded_time_leaves_out_jumps_and_downtime() {
        let (clock, purge_clock) = clocks(START - 500);
        assert_eq!(lags(&clock, &purge_clock), [0, 500]);
        clock.advance(Duration::from_secs(HOUR / 2));
        jump(&clock, 30);
        assert_eq!(lags(&clock, &purge_clock), [30, 530]);
        assert_eq!(purge_clock.now().steady_seconds, purge_clock.now().seconds - 30);
        clock.advance(Duration::from_secs(HOUR / 2));
        assert_eq!(lags(&clock, &purge_clock), [30, 30]);
        assert_eq!(purge_clock.now().steady_seconds, purge_clock.now().seconds);
        clock.advance(Duration::from_secs(HOUR / 2));
        assert_eq!(lags(&clock, &purge_clock), [0, 0]);
        jump(&clock, 9000);
        assert_eq!(lags(&clock, &purge_clock), [9000, 9000]);

        let (clock, purge_clock) = clocks(START - 5000);
        clock.advance(Duration::from_secs(2 * HOUR));
        assert_eq!(lags(&clock, &purge_clock), [0, 5000]);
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
        assert_eq!(read(&purge_clock), (now, false));
    }

    #[test]
    fn forward_jump_suspends_purging_until_corrected() {
        let (clock, purge_clock) = clocks(0);
        jump(&clock, 1_000_000);
        clock.advance(Duration::from_secs(7));
        assert_eq!(read(&purge_clock), (START + 7, true));
        assert_eq!(purge_clock.jumps(), 1);
        jump(&clock, -1_000_000);
        assert_eq!(read(&purge_clock), (START + 7, false));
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
        assert_eq!(read(&purge_clock), (START - 5000, true));
        clock.advance(Duration::from_secs(23 * HOUR));
        assert!(purge_clock.now().is_suspended);
        clock.advance(Duration::from_secs(HOUR));
        assert_eq!(read(&purge_clock), (START + 24 * 3600, false));
    }
}
