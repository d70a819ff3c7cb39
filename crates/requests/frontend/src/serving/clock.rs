//! The node's wall clock, which keeps a wrong system clock from reaching any service.
//!
//! A clock's *origin* is its wall time at local monotonic time zero. It is constant while the clock
//! runs normally, so jumps and offsets are both differences between origins. The system clock is
//! *suspect* while its origin is too far from the trusted one, and the node's time then advances
//! from the trusted origin instead. The `ClockMonitor` of `helenus-node` decides which
//! origin to trust.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use helenus_platform::clock::{Clock, CpuTimes};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

/// Fewer clocks cannot tell which of them is wrong.
pub const VOTERS_MIN: usize = 3;
/// Time for which the system clock must run steadily after a jump before it counts. Statements may
/// wait this long, so it is below the default read timeout.
pub const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Twice the largest error of a measurement.
const TOLERANCE_MIN: Duration = Duration::from_secs(1);
/// A reading of both clocks that takes longer was interrupted.
const READING_TIME_MAX: Duration = Duration::from_millis(10);
/// A longer downtime may be a wrong clock.
const DOWNTIME_MAX_MICROS: i64 = 24 * 3600 * 1_000_000;
/// Timestamps that lead the clock by this much more than the tolerance came from a wrong clock.
const TIMESTAMP_LEAD_MAX_MICROS: u64 = 60_000_000;

/// Checks every reading of the system clock against the monotonic clock.
pub struct GuardedClock {
    system: Arc<dyn Clock>,
    tolerance_micros: u64,
    trusted_origin: AtomicI64,
    /// Whether the last vote found a majority.
    has_majority: AtomicBool,
    observation: Mutex<Observation>,
    trusted: Signal,
    /// Notified when a reading finds the system clock suspect.
    suspected: Signal,
}

#[derive(Clone, Copy)]
struct Observation {
    origin: i64,
    /// The monotonic time from which the last jump is old enough.
    settles_at: Duration,
}

/// Returns the origin of a clock that showed `wall_micros` at the local time `monotonic`.
#[inline]
pub fn origin(wall_micros: i64, monotonic: Duration) -> i64 {
    wall_micros.saturating_sub(monotonic.as_micros() as i64)
}

fn read_origin(clock: &dyn Clock) -> i64 {
    loop {
        let before = clock.monotonic();
        let wall_micros = clock.wall_micros();
        if clock.monotonic().saturating_sub(before) <= READING_TIME_MAX {
            return origin(wall_micros, before);
        }
    }
}

impl GuardedClock {
    /// Wraps `system` and trusts its current time. A `max_offset` of zero disables the checks.
    pub fn new(system: Arc<dyn Clock>, max_offset: Duration) -> Arc<GuardedClock> {
        let is_disabled = max_offset.is_zero();
        #[cfg(feature = "fault-injection")]
        let is_disabled = is_disabled || InjectedFault::SkipClockCheck.is_active();
        let tolerance_micros =
            if is_disabled { u64::MAX } else { max_offset.max(TOLERANCE_MIN).as_micros() as u64 };
        let origin = read_origin(system.as_ref());
        Arc::new(GuardedClock {
            system,
            tolerance_micros,
            trusted_origin: AtomicI64::new(origin),
            has_majority: AtomicBool::new(false),
            observation: Mutex::new(Observation { origin, settles_at: Duration::ZERO }),
            trusted: Signal::new(),
            suspected: Signal::new(),
        })
    }

    /// Returns the system time in microseconds since the Unix epoch, or `None` if it is suspect.
    #[inline]
    pub fn checked_micros(&self) -> Option<i64> {
        self.checked_reading().map(|(wall_micros, _)| wall_micros)
    }

    /// Like [`Self::checked_micros`], but also returns a monotonic time that was read afterwards.
    #[inline]
    pub fn checked_reading(&self) -> Option<(i64, Duration)> {
        let wall_micros = self.system.wall_micros();
        let monotonic = self.system.monotonic();
        if self.is_trusted(origin(wall_micros, monotonic)) {
            return Some((wall_micros, monotonic));
        }
        // The thread may only have been paused between the two readings.
        let origin = self.system_origin();
        if !self.is_trusted(origin) {
            self.suspected.notify_all();
            return None;
        }
        Some((self.time_from(origin), self.system.monotonic()))
    }

    /// Returns whether the system clock is suspect.
    #[inline]
    pub fn is_suspect(&self) -> bool {
        self.checked_micros().is_none()
    }

    /// Waits until the system clock is not suspect.
    pub async fn wait_until_trusted(&self) {
        self.trusted.wait_until(|| !self.is_suspect()).await;
    }

    /// Waits until the system clock is found to be suspect, by this call or by any later reading.
    pub async fn wait_until_suspect(&self) {
        let version = self.suspected.version();
        if !self.is_suspect() {
            self.suspected.changed_since(version).await;
        }
    }

    /// Describes what is wrong with a suspect clock, and the remedy.
    pub fn describe_suspicion(&self) -> String {
        let offset = self.system_origin().saturating_sub(self.trusted_origin());
        let seconds = offset.unsigned_abs().saturating_add(500_000) / 1_000_000;
        let direction = if offset > 0 { "ahead of" } else { "behind" };
        format!(
            "the system clock is {seconds} s {direction} the trusted time: \
             correct it with NTP or, if it is right, let the node reach peers whose clocks agree, \
             or restart it with --set clock.max_offset=0"
        )
    }

    /// Returns the origin of the system clock.
    pub fn system_origin(&self) -> i64 {
        self.observe().origin
    }

    /// Follows small adjustments of the system clock, so that they do not add up to a jump.
    pub fn follow_adjustments(&self) {
        self.trust(self.trusted_origin());
    }

    /// Trusts the system clock, unless it has jumped within [`SETTLE_TIME`].
    pub fn trust_if_settled(&self) {
        self.trust(self.own_vote());
    }

    /// Trusts the time on which most of this node and the responding peers agree, if there is one.
    /// A single clock is never a majority.
    pub fn count_votes(&self, peer_origins: impl IntoIterator<Item = i64>) {
        let mut votes: Vec<i64> = peer_origins.into_iter().collect();
        votes.push(self.own_vote());
        votes.sort();
        let median = votes[(votes.len() - 1) / 2];
        let agreeing = votes.iter().filter(|vote| self.agree(**vote, median)).count();
        let has_majority = agreeing > votes.len().max(VOTERS_MIN) / 2;
        self.has_majority.store(has_majority, Ordering::Relaxed);
        if has_majority {
            self.trust(median);
        }
    }

    /// Returns whether the last call of [`Self::count_votes`] found a majority.
    pub fn has_majority(&self) -> bool {
        self.has_majority.load(Ordering::Relaxed)
    }

    /// Trusts `origin` if it is earlier, because a time in the past expires nothing.
    pub fn trust_if_earlier(&self, origin: i64) {
        self.trust(origin.min(self.trusted_origin()));
    }

    /// Continues from the previous run's timestamp `ceiling`, if the time is implausibly far from it.
    pub fn check_downtime(&self, ceiling: i64) {
        let is_long_ago = self.wall_micros().saturating_sub(ceiling) > DOWNTIME_MAX_MICROS;
        if ceiling > 0 && (is_long_ago || self.is_far_ahead(ceiling)) {
            self.trust(origin(ceiling, self.monotonic()));
        }
    }

    /// Returns whether no tolerated clock can have issued `timestamp` yet.
    pub fn is_far_ahead(&self, timestamp: i64) -> bool {
        let lead_max = self.tolerance_micros.saturating_add(TIMESTAMP_LEAD_MAX_MICROS);
        timestamp > self.wall_micros().saturating_add_unsigned(lead_max)
    }

    fn own_vote(&self) -> i64 {
        let Observation { origin, settles_at } = self.observe();
        if self.monotonic() >= settles_at { origin } else { self.trusted_origin() }
    }

    fn trust(&self, origin: i64) {
        let system_origin = self.system_origin();
        if self.agree(system_origin, origin) {
            self.trusted_origin.store(system_origin, Ordering::Relaxed);
            self.trusted.notify_all();
        } else {
            self.trusted_origin.store(origin, Ordering::Relaxed);
        }
    }

    #[cold]
    fn observe(&self) -> Observation {
        let mut observation = self.observation.lock();
        let origin = read_origin(self.system.as_ref());
        if !self.agree(origin, observation.origin) {
            observation.settles_at = self.monotonic() + SETTLE_TIME;
        }
        observation.origin = origin;
        *observation
    }

    #[inline]
    fn trusted_origin(&self) -> i64 {
        self.trusted_origin.load(Ordering::Relaxed)
    }

    #[inline]
    fn is_trusted(&self, origin: i64) -> bool {
        self.agree(origin, self.trusted_origin())
    }

    #[inline]
    fn agree(&self, first: i64, second: i64) -> bool {
        first.abs_diff(second) <= self.tolerance_micros
    }

    #[inline]
    fn time_from(&self, origin: i64) -> i64 {
        origin.saturating_add(self.monotonic().as_micros() as i64)
    }
}

impl Clock for GuardedClock {
    fn wall_micros(&self) -> i64 {
        self.checked_micros().unwrap_or_else(|| self.time_from(self.trusted_origin()))
    }

    fn monotonic(&self) -> Duration {
        self.system.monotonic()
    }

    fn thread_time(&self) -> Duration {
        self.system.thread_time()
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        self.system.cpu_times()
    }
}

/// The time that a node reports to its peers: that of its system clock, once it has settled.
///
/// If nodes reported the trusted time, a cluster whose clocks are all stepped would never follow.
pub struct ReportedClock(pub Arc<GuardedClock>);

impl Clock for ReportedClock {
    fn wall_micros(&self) -> i64 {
        self.0.time_from(self.0.own_vote())
    }

    fn monotonic(&self) -> Duration {
        self.0.system.monotonic()
    }
}
