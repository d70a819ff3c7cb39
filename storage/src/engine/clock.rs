//! A wall clock that protects tombstone purging from clock jumps.
//!
//! Purging is irreversible, so a sudden jump must not purge anything. The wall clock is trusted
//! while it tracks the monotonic clock and, after a restart, if it is not too far past the last
//! time recorded in the manifest. After a forward jump, time advances from the last trusted reading
//! at the monotonic rate, and purging is suspended until the wall clock is corrected, stays stable
//! for a day, or is confirmed by an operator. A backward jump only delays purging.
//!
//! Smaller jumps, and downtimes, are trusted at once, and compaction allows for the former with its
//! expiry margin. For other users, the *guarded time* leaves them out for an hour. A new engine has
//! no earlier time to compare with, so it expires nothing at first. The manifest records a
//! [`ClockDoubt`], so that a restart does not end either wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;
use parking_lot::Mutex;

use crate::manifest::{ClockDoubt, ManifestState};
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
pub struct TrustedClock {
    clock: Arc<dyn Clock>,
    jump_max_seconds: i64,
    startup: StartupProbation,
    /// No request from before a [`Correction`] has a later time, in microseconds.
    corrected_until_micros: AtomicI64,
    state: Mutex<ClockState>,
}

/// Leaves out the advance of the wall clock before this run.
#[derive(Clone, Copy)]
struct StartupProbation {
    /// The last confirmed time of the earlier runs, as of the start of this one.
    confirmed: Option<ClockReading>,
    /// The monotonic time at which the probation ends.
    ends_at: i64,
    /// The monotonic time until which the engine is new, and expires nothing.
    new_until: i64,
}

/// A backward step of the wall clock. Times are in seconds since the Unix epoch.
#[derive(Clone, Copy)]
struct Correction {
    /// The corrected time just before the step.
    at: i64,
    /// The time that the clock had reached.
    from: i64,
}

/// A simultaneous reading of both clocks, in seconds.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    wall: i64,
    monotonic: i64,
}

struct ClockState {
    last_trusted: ClockReading,
    last_reading: ClockReading,
    correction: Option<Correction>,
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

impl StartupProbation {
    fn new(now: ClockReading, manifest: &ManifestState, options: &Options) -> StartupProbation {
        let doubt = manifest.clock_doubt.unwrap_or_default();
        let mut confirmed = manifest.trusted_time;
        let mut seconds = PROBATION_SECONDS;
        let remaining = doubt.until.saturating_sub(now.wall);
        // A later end means that the clock has been corrected.
        if (1..=STABLE_SECONDS).contains(&remaining) {
            // A short downtime must not renew the doubt, or frequent restarts would never end it.
            let is_short = now.wall.saturating_sub(confirmed) <= options.clock_jump_max_seconds;
            seconds = if is_short { remaining } else { remaining.max(seconds) };
            confirmed = confirmed.min(doubt.confirmed);
        }
        let mut new_seconds = doubt.new_until.saturating_sub(now.wall).min(PROBATION_SECONDS);
        let has_data = manifest.tables.values().any(|table| !table.sstables.is_empty());
        if manifest.trusted_time == 0 || manifest.clock_doubt.is_none() && !has_data {
            // Only data from elsewhere can pass the expiry margin sooner, so no other is held up.
            new_seconds = PROBATION_SECONDS.min(options.expiry_margin_seconds);
        }
        StartupProbation {
            confirmed: (confirmed > 0).then_some(ClockReading { wall: confirmed, ..now }),
            ends_at: now.monotonic.saturating_add(seconds),
            new_until: now.monotonic.saturating_add(new_seconds),
        }
    }

    /// Returns the confirmed time while the probation lasts.
    fn confirmed_at(self, monotonic: i64) -> Option<i64> {
        let confirmed = self.confirmed.filter(|_| monotonic < self.ends_at)?;
        Some(confirmed.wall_at(monotonic))
    }
}

impl TrustedClock {
    /// Creates the clock from what the earlier runs have recorded.
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        manifest: &ManifestState,
        options: &Options,
    ) -> TrustedClock {
        let now = ClockReading::now(clock.as_ref());
        let last_trusted_time = manifest.trusted_time;
        let previous_run =
            (last_trusted_time > 0).then_some(ClockReading { wall: last_trusted_time, ..now });
        let downtime = previous_run.map_or(0, |previous| now.wall.saturating_sub(previous.wall));
        let is_suspect = downtime > options.clock_gap_max_seconds;
        let state = ClockState {
            last_trusted: previous_run.filter(|_| is_suspect).unwrap_or(now),
            last_reading: previous_run.unwrap_or(now),
            correction: None,
            jump_observed_at: is_suspect.then_some(now),
            jumps: u64::from(is_suspect),
            is_suspended_by_owner: false,
            small_jumps: VecDeque::new(),
            untrusted_downtime: if is_suspect { downtime } else { 0 },
            delay: options.purge_delay,
        };
        TrustedClock {
            clock,
            jump_max_seconds: options.clock_jump_max_seconds,
            startup: StartupProbation::new(now, manifest, options),
            corrected_until_micros: i64::MIN.into(),
            state: Mutex::new(state),
        }
    }

    /// Returns the current time for purge decisions.
    pub(crate) fn now(&self) -> PurgeTime {
        let mut state = self.state.lock();
        let now = ClockReading::now(self.clock.as_ref());
        let seconds = self.observe(&mut state, now);
        let mut doubted_seconds = state.jumped_since(now.monotonic - PROBATION_SECONDS);
        if let Some(confirmed) = self.startup.confirmed_at(now.monotonic) {
            doubted_seconds = doubted_seconds.max(seconds.saturating_sub(confirmed));
        }
        if now.monotonic < self.startup.new_until {
            doubted_seconds = seconds;
        }
        let recent_jumps = state.jumped_since(now.monotonic - state.delay.seconds);
        PurgeTime {
            seconds,
            is_suspended: state.jump_observed_at.is_some() || state.is_suspended_by_owner,
            steady_seconds: seconds - recent_jumps,
            doubted_seconds,
            monotonic: Duration::from_secs(now.monotonic.unsigned_abs()),
            delay: state.delay,
        }
    }

    /// Returns the time by which anything may be deleted for its age, in microseconds since the Unix
    /// epoch.
    ///
    /// It follows a forward jump of the wall clock only after an hour, or a day if the jump suspends
    /// purging.
    pub fn guarded_micros(&self, downtime: Downtime) -> i64 {
        let mut state = self.state.lock();
        // Read first, so that `now` includes any jump that this includes.
        let wall_micros = self.clock.wall_micros();
        let now = ClockReading::now(self.clock.as_ref());
        let mut seconds = self.observe(&mut state, now);
        seconds -= state.jumped_since(now.monotonic - PROBATION_SECONDS);
        match (downtime, self.startup.confirmed_at(now.monotonic)) {
            (Downtime::Trusted, _) => seconds += state.untrusted_downtime,
            (Downtime::Doubted, Some(confirmed)) => seconds = seconds.min(confirmed),
            (Downtime::Doubted, _) => {}
        }
        if seconds >= now.wall { wall_micros } else { wall_micros.min(seconds * 1_000_000) }
    }

    /// Returns the doubt that the next run must take over. It omits what the expiry margin covers.
    pub(crate) fn doubt(&self) -> ClockDoubt {
        let mut state = self.state.lock();
        let now = ClockReading::now(self.clock.as_ref());
        let seconds = self.observe(&mut state, now);
        let mut confirmed = seconds - state.jumped_since(now.monotonic - PROBATION_SECONDS);
        let mut ends_at = state.small_jumps.back().map_or(0, |(at, _)| at + PROBATION_SECONDS);
        if let Some(jump) = state.jump_observed_at {
            ends_at = ends_at.max(jump.monotonic + STABLE_SECONDS);
        }
        if let Some(at_startup) = self.startup.confirmed_at(now.monotonic) {
            confirmed = confirmed.min(at_startup);
            ends_at = ends_at.max(self.startup.ends_at);
        }
        let mut doubt = ClockDoubt::default();
        if now.wall.saturating_sub(confirmed) > self.jump_max_seconds {
            (doubt.confirmed, doubt.until) = (confirmed, now.wall_at(ends_at));
        }
        if now.monotonic < self.startup.new_until {
            doubt.new_until = now.wall_at(self.startup.new_until);
        }
        doubt
    }

    /// Returns whether a request with this time may precede a backward step of the clock.
    #[inline]
    pub(crate) fn may_precede_correction(&self, request_micros: i64) -> bool {
        request_micros < self.corrected_until_micros.load(Ordering::Relaxed)
    }

    /// Returns the time of the last backward step, in corrected seconds since the Unix epoch.
    pub(crate) fn corrected_at(&self) -> Option<i64> {
        self.state.lock().correction.map(|correction| correction.at)
    }

    fn detect_correction(&self, state: &mut ClockState, now: ClockReading) {
        let last = std::mem::replace(&mut state.last_reading, now);
        let from = last.wall_at(now.monotonic);
        if from.saturating_sub(now.wall) <= READING_ERROR_SECONDS {
            return;
        }
        let mut correction = Correction { at: now.wall_at(last.monotonic), from };
        if let Some(earlier) = state.correction.filter(|earlier| earlier.from > now.wall) {
            correction.at = correction.at.min(earlier.at);
            correction.from = correction.from.max(earlier.from);
        }
        state.correction = Some(correction);
        // Other nodes may have been corrected later.
        let until = correction.from.saturating_add(state.delay.seconds);
        self.corrected_until_micros.store(until.saturating_mul(1_000_000), Ordering::Relaxed);
    }

    /// Checks a reading for a jump, and returns the trusted time.
    fn observe(&self, state: &mut ClockState, now: ClockReading) -> i64 {
        self.detect_correction(state, now);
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

    /// Accepts the current wall clock time, which resumes tombstone purging after a clock jump.
    pub fn trust(&self) {
        let mut state = self.state.lock();
        state.trust(ClockReading::now(self.clock.as_ref()));
        state.jump_observed_at = None;
    }

    /// Suspends purging whatever the clock shows, or ends that. It also reads the clock, so that an
    /// idle engine notices a jump that is corrected later.
    pub fn suspend(&self, is_suspended: bool) {
        let mut state = self.state.lock();
        self.observe(&mut state, ClockReading::now(self.clock.as_ref()));
        state.is_suspended_by_owner = is_suspended;
    }

    /// Changes [`Options::purge_delay`](crate::Options::purge_delay).
    pub fn set_delay(&self, delay: PurgeDelay) {
        self.state.lock().delay = delay;
    }

    /// Returns the number of jumps detected.
    pub(crate) fn jumps(&self) -> u64 {
        self.state.lock().jumps
    }

    /// Returns the deletion time below which tombstones have waited out the purge delay, in seconds
    /// since the Unix epoch.
    pub fn past_delay_before(&self) -> i64 {
        self.now().past_delay_before()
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
        let purge_clock = start(&clock, last_trusted_time, ClockDoubt::default());
        (clock, purge_clock)
    }

    fn start(clock: &Arc<ManualClock>, trusted_time: i64, doubt: ClockDoubt) -> TrustedClock {
        let options = Options {
            clock_gap_max_seconds: 1000,
            clock_jump_max_seconds: 60,
            ..Options::new("/data")
        };
        let manifest =
            ManifestState { trusted_time, clock_doubt: Some(doubt), ..Default::default() };
        TrustedClock::new(clock.clone(), &manifest, &options)
    }

    /// Restarts after a downtime of `seconds`.
    fn restart(clock: &Arc<ManualClock>, previous: &TrustedClock, seconds: u64) -> TrustedClock {
        let (time, doubt) = (previous.now().seconds, previous.doubt());
        clock.advance(Duration::from_secs(seconds));
        start(clock, time, doubt)
    }

    #[test]
    fn restarts_neither_end_nor_prolong_a_doubt() {
        for last_trusted_time in [0, START - 900] {
            let (clock, mut purge_clock) = clocks(last_trusted_time);
            for _ in 1..HOUR / 50 {
                purge_clock = restart(&clock, &purge_clock, 50);
                assert_eq!(purge_clock.now().before(0), last_trusted_time);
            }
            purge_clock = restart(&clock, &purge_clock, 50);
            assert_eq!(purge_clock.now().before(60), START + 3600 - 60);
        }
    }

    #[test]
    fn guarded_time_of_a_new_engine_leaves_out_a_jump_after_restarts() {
        let (clock, mut purge_clock) = clocks(0);
        jump(&clock, 500);
        for _ in 0..2 {
            purge_clock = restart(&clock, &purge_clock, 0);
            assert_eq!(lags(&clock, &purge_clock), [0, 500]);
        }
    }

    #[test]
    fn jump_is_doubted_for_a_day_across_restarts() {
        let (clock, purge_clock) = clocks(START);
        jump(&clock, 500);
        let purge_clock = restart(&clock, &purge_clock, 0);
        let purge_clock = restart(&clock, &purge_clock, 0);
        clock.advance(Duration::from_secs(23 * HOUR));
        assert_eq!(purge_clock.now().before(0), START + 23 * 3600);
        clock.advance(Duration::from_secs(HOUR));
        assert_eq!(purge_clock.now().before(0), START + 24 * 3600 + 500);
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
