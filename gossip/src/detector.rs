//! The phi accrual failure detector.
//!
//! See N. Hayashibara, X. Défago, R. Yared, T. Katayama, "The φ Accrual Failure Detector", 2004. A
//! detector tracks the intervals between a node's recent heartbeat arrivals. `phi` is `-log10` of
//! the probability that a live node stays silent for the observed time. As in Cassandra, intervals
//! are modeled as exponential, so `phi = silence / (mean × ln 10)`: gossiped heartbeats arrive
//! irregularly, and a normal distribution's tail is far too thin. A node is convicted when phi
//! exceeds a threshold. The corresponding timeout is precomputed on arrival, so each check is one
//! comparison.

/// Intervals per half of the arrival window. The mean covers the latest 32 to 64 intervals.
const HALF_WINDOW: u32 = 32;
/// The conviction timeout is recomputed once per this many intervals. It changes slowly, and a node
/// in a large cluster sees thousands of arrivals per second.
const RECOMPUTE_EVERY: u32 = 4;
/// The weight of the initial mean, in samples.
const INITIAL_MEAN_WEIGHT: u32 = 8;

/// Parameters shared by all of a node's detectors. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DetectorConfig {
    /// The phi at which a node is convicted.
    pub(crate) threshold: f64,
    /// The mean interval assumed before any arrivals.
    pub(crate) initial_mean: u64,
    /// Lower bound on the mean, so that a burst of heartbeats cannot cause early convictions.
    pub(crate) mean_min: u64,
    /// Longer intervals are clamped to this, so that one outage does not desensitize the detector.
    pub(crate) interval_max: u64,
}

/// One node's arrival window, kept as two halves. When the newer half fills, it replaces the older,
/// which bounds memory and ages out old samples.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureDetector {
    last_arrival: u64,
    conviction_timeout_micros: u64,
    newer_sum: u64,
    older_sum: u64,
    newer_count: u32,
    older_count: u32,
}

impl FailureDetector {
    /// Creates a detector whose first arrival is at `now`.
    pub(crate) fn new(now: u64, config: &DetectorConfig) -> Self {
        let mut detector = FailureDetector {
            last_arrival: now,
            conviction_timeout_micros: 0,
            newer_sum: 0,
            older_sum: config.initial_mean.saturating_mul(u64::from(INITIAL_MEAN_WEIGHT)),
            newer_count: 0,
            older_count: INITIAL_MEAN_WEIGHT,
        };
        detector.conviction_timeout_micros = detector.conviction_timeout(config);
        detector
    }

    /// Records a heartbeat arrival. The interval enters the window only if `sample_interval` is
    /// set.
    pub(crate) fn report(&mut self, now: u64, sample_interval: bool, config: &DetectorConfig) {
        let interval = now.saturating_sub(self.last_arrival).min(config.interval_max);
        self.last_arrival = self.last_arrival.max(now);
        if !sample_interval {
            return;
        }
        if self.newer_count == HALF_WINDOW {
            (self.older_sum, self.older_count) = (self.newer_sum, self.newer_count);
            (self.newer_sum, self.newer_count) = (0, 0);
        }
        self.newer_sum += interval;
        self.newer_count += 1;
        if self.newer_count.is_multiple_of(RECOMPUTE_EVERY) {
            self.conviction_timeout_micros = self.conviction_timeout(config);
        }
    }

    /// Mean of the intervals in the window.
    pub(crate) fn mean(&self, config: &DetectorConfig) -> u64 {
        let count = u64::from(self.newer_count + self.older_count).max(1);
        ((self.newer_sum + self.older_sum) / count).max(config.mean_min)
    }

    fn conviction_timeout(&self, config: &DetectorConfig) -> u64 {
        (self.mean(config) as f64 * config.threshold * std::f64::consts::LN_10) as u64
    }

    /// Returns the time since the last arrival.
    pub(crate) fn silence(&self, now: u64) -> u64 {
        now.saturating_sub(self.last_arrival)
    }

    /// Returns whether phi exceeds the threshold.
    pub(crate) fn should_convict(&self, now: u64) -> bool {
        self.silence(now) > self.conviction_timeout_micros
    }

    /// Returns the current suspicion level.
    pub(crate) fn phi(&self, now: u64, config: &DetectorConfig) -> f64 {
        self.silence(now) as f64 / (self.mean(config) as f64 * std::f64::consts::LN_10)
    }
}

/// The failure detectors' clock, which excludes local pauses.
///
/// A paused process receives no heartbeats and must not convict its peers for that on resuming. A
/// clock step longer than a few rounds therefore counts as only that many rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActiveTime {
    last_clock_micros: u64,
    active_micros: u64,
    step_max: u64,
}

impl ActiveTime {
    pub(crate) fn new(now: u64, step_max: u64) -> Self {
        ActiveTime { last_clock_micros: now, active_micros: 0, step_max }
    }

    /// Advances to `now` and returns whether the step was a local pause.
    pub(crate) fn advance(&mut self, now: u64) -> bool {
        let step = now.saturating_sub(self.last_clock_micros);
        self.last_clock_micros = self.last_clock_micros.max(now);
        self.active_micros += step.min(self.step_max);
        step > self.step_max
    }

    pub(crate) fn now(&self) -> u64 {
        self.active_micros
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const CONFIG: DetectorConfig = DetectorConfig {
        threshold: 5.0,
        initial_mean: SECOND,
        mean_min: SECOND / 4,
        interval_max: 10 * SECOND,
    };

    fn detector_after(intervals: impl IntoIterator<Item = u64>) -> (FailureDetector, u64) {
        let mut detector = FailureDetector::new(0, &CONFIG);
        let mut now = 0;
        for interval in intervals {
            now += interval;
            detector.report(now, true, &CONFIG);
        }
        (detector, now)
    }

    #[test]
    fn phi_follows_exponential_distribution() {
        let (detector, now) = detector_after([SECOND; 100]);
        for silence in 0..20 {
            let phi = detector.phi(now + silence * SECOND, &CONFIG);
            let probability = (-(silence as f64)).exp();
            assert!((phi + probability.log10()).abs() < 1e-9, "{silence} s: {phi}");
        }
        // 5 × ln 10 = 11.5
        assert!(!detector.should_convict(now + 11 * SECOND));
        assert!(detector.should_convict(now + 12 * SECOND));
    }

    #[test]
    fn mean_adapts_and_ages_out_old_intervals() {
        let (slow_detector, _) = detector_after([2 * SECOND; 100]);
        let (fast_detector, _) = detector_after([SECOND / 2; 100]);
        assert_eq!(slow_detector.mean(&CONFIG), 2 * SECOND);
        assert_eq!(fast_detector.mean(&CONFIG), SECOND / 2);
        let (adapted_detector, _) =
            detector_after([2 * SECOND; 100].into_iter().chain([SECOND / 2; 64]));
        assert_eq!(adapted_detector.mean(&CONFIG), SECOND / 2);
        let (one_outage, _) = detector_after([SECOND; 50].into_iter().chain([3600 * SECOND]));
        assert!(one_outage.mean(&CONFIG) <= 3 * SECOND / 2);
    }

    #[test]
    fn initial_and_minimum_mean_apply() {
        let (new_detector, _) = detector_after([]);
        assert_eq!(new_detector.mean(&CONFIG), SECOND);
        assert!(
            !new_detector.should_convict(11 * SECOND) && new_detector.should_convict(12 * SECOND)
        );
        let (burst, _) = detector_after([1_000; 100]);
        assert_eq!(burst.mean(&CONFIG), CONFIG.mean_min);
    }

    #[test]
    fn unsampled_arrival_only_resets_silence() {
        let (mut detector, now) = detector_after([SECOND; 64]);
        detector.report(now + 9 * SECOND, false, &CONFIG);
        assert_eq!(detector.mean(&CONFIG), SECOND);
        assert_eq!(detector.silence(now + 9 * SECOND), 0);
    }

    #[test]
    fn active_time_excludes_local_pauses() {
        let mut time = ActiveTime::new(5 * SECOND, SECOND);
        assert!(!time.advance(6 * SECOND));
        assert!(time.advance(60 * SECOND));
        assert!(!time.advance(59 * SECOND), "a backward clock step must be ignored");
        assert!(!time.advance(60 * SECOND + 1));
        assert_eq!(time.now(), 2 * SECOND + 1);
    }
}
