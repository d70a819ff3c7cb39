//! Adapts a node's streaming rate, inbound and outbound together, to its foreground latency.
//!
//! The *baseline* is the latency while nothing is streamed. A request is *slow* if it takes half as
//! long again as the baseline's 99th percentile. The rate halves after an interval in which more
//! than 1% of requests were slow, and otherwise grows.
//!
//! Latency at the minimum rate also counts toward the baseline. That gives a joining node one, and
//! keeps a change of workload from being blamed on streaming for long.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::histogram::{BUCKETS, Histogram, bucket_index, bucket_upper_bound};
use helenus_telemetry::LatencyHistogram;
use parking_lot::Mutex;

use crate::context::TopologyContext;

const MIB: f64 = 1_048_576.0;
/// Rates are in bytes per second. The minimum guarantees progress under any load.
const RATE_MIN: f64 = 16.0 * MIB;
/// The first rate on a node that is serving requests.
const RATE_INITIAL: f64 = 128.0 * MIB;
const RATE_MAX: f64 = 65_536.0 * MIB;
/// Growth per interval with and without foreground requests.
const GROWTH_BUSY: f64 = 1.2;
const GROWTH_IDLE: f64 = 2.0;
/// Time between adjustments while streaming.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time between samples of the baseline.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Timers are late by up to this much, which the following chunks may make up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// A client cannot tell shorter latencies from the network's jitter.
const SLOW_NANOS_MIN: u64 = 250_000;
/// The baseline is unknown below the first number of samples, and decays above the second.
const BASELINE_SAMPLES_MIN: u64 = 50;
const BASELINE_SAMPLES_MAX: u64 = 2_000;
/// With fewer requests per interval, measuring a baseline would hold up streaming for too long.
const MEASURABLE_REQUESTS_MIN: u64 = 5;

pub(super) struct Pacer {
    context: Arc<TopologyContext>,
    controller: Mutex<Controller>,
}

impl Pacer {
    pub(super) fn new(context: Arc<TopologyContext>) -> Pacer {
        Pacer { context, controller: Mutex::new(Controller::new()) }
    }

    pub(super) fn watch(&self, histograms: Vec<Arc<LatencyHistogram>>) {
        self.controller.lock().watch(histograms);
    }

    /// Charges `bytes` against the rate, and waits until they are within it.
    pub(super) async fn pace(&self, bytes: u64) {
        let delay = self.controller.lock().charge(bytes, self.context.clock.monotonic());
        if delay >= TIMER_SLACK / 2 {
            self.context.tasks.runtime().sleep(delay).await;
        }
    }

    /// Returns once the node is stopping.
    pub(super) async fn sample_baseline(&self) {
        while self.context.tasks.sleep(IDLE_INTERVAL).await.is_ok() {
            self.controller.lock().sample_if_idle(self.context.clock.monotonic());
        }
    }
}

/// What the requests of an interval call for, in ascending order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Load {
    Idle,
    Healthy,
    Slow,
    NoBaseline,
}

/// One class of foreground requests.
struct Foreground {
    histograms: Vec<Arc<LatencyHistogram>>,
    /// The combined counts at the start of the interval.
    previous: [u64; BUCKETS],
    baseline: Histogram,
}

impl Foreground {
    fn end_interval(&mut self, is_baseline: bool) -> Load {
        let mut current = [0; BUCKETS];
        for histogram in &self.histograms {
            for (bucket, count) in histogram.snapshot().bins() {
                current[bucket] += count;
            }
        }
        let counts: [u64; BUCKETS] =
            std::array::from_fn(|bucket| current[bucket] - self.previous[bucket]);
        self.previous = current;
        let requests: u64 = counts.iter().sum();
        if requests == 0 {
            return Load::Idle;
        }
        if is_baseline {
            while self.baseline_samples() > BASELINE_SAMPLES_MAX.saturating_sub(requests) {
                self.baseline.halve(1);
            }
            for (bucket, count) in counts.iter().enumerate() {
                self.baseline.record(bucket_upper_bound(bucket), *count);
            }
        }
        if self.baseline_samples() < BASELINE_SAMPLES_MIN {
            let is_measurable = requests >= MEASURABLE_REQUESTS_MIN;
            return if is_measurable { Load::NoBaseline } else { Load::Idle };
        }
        let slow_nanos = (self.baseline.quantile(0.99) * 3 / 2).max(SLOW_NANOS_MIN);
        let slow: u64 = counts[bucket_index(slow_nanos) + 1..].iter().sum();
        if slow * 100 > requests { Load::Slow } else { Load::Healthy }
    }

    fn baseline_samples(&self) -> u64 {
        self.baseline.counts().sum()
    }
}

/// Times are monotonic.
struct Controller {
    foreground: Vec<Foreground>,
    rate: f64,
    interval_start: Duration,
    interval_bytes: u64,
    next_free_at: Duration,
}

impl Controller {
    fn new() -> Controller {
        Controller {
            foreground: Vec::new(),
            rate: RATE_MAX,
            interval_start: Duration::ZERO,
            interval_bytes: 0,
            next_free_at: Duration::ZERO,
        }
    }

    fn watch(&mut self, histograms: Vec<Arc<LatencyHistogram>>) {
        let baseline = Histogram::default();
        self.foreground.push(Foreground { histograms, previous: [0; BUCKETS], baseline });
    }

    /// Returns how long the caller must pause after transferring `bytes`.
    fn charge(&mut self, bytes: u64, now: Duration) -> Duration {
        if now >= self.interval_start + INTERVAL {
            self.adjust(now);
        }
        self.interval_bytes += bytes;
        let start = self.next_free_at.max(now.saturating_sub(TIMER_SLACK));
        self.next_free_at = start + Duration::from_secs_f64(bytes as f64 / self.rate);
        self.next_free_at.saturating_sub(now)
    }

    fn sample_if_idle(&mut self, now: Duration) {
        if now >= self.interval_start + IDLE_INTERVAL / 2 {
            self.adjust(now);
        }
    }

    fn adjust(&mut self, now: Duration) {
        let bytes = std::mem::take(&mut self.interval_bytes);
        let elapsed = now - self.interval_start;
        // A longer interval ended with a pause, which says nothing about the rate.
        let achieved = bytes as f64 / elapsed.min(2 * INTERVAL).as_secs_f64();
        let was_paused = bytes == 0 && elapsed >= IDLE_INTERVAL / 2;
        self.interval_start = now;
        let is_baseline = achieved.min(self.rate) <= RATE_MIN;
        let mut load = Load::Idle;
        for foreground in &mut self.foreground {
            load = load.max(foreground.end_interval(is_baseline));
        }
        let rate = match load {
            Load::Idle if was_paused => RATE_MAX,
            _ if was_paused => RATE_INITIAL,
            _ if bytes == 0 => self.rate,
            Load::Idle => self.rate * GROWTH_IDLE,
            // A rate that is not reached has not been tested.
            Load::Healthy if achieved < self.rate / 2.0 => self.rate,
            Load::Healthy => self.rate * GROWTH_BUSY,
            Load::Slow => achieved.min(self.rate) / 2.0,
            Load::NoBaseline => RATE_MIN,
        };
        self.rate = rate.clamp(RATE_MIN, RATE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_BYTES: u64 = 256 << 10;
    /// The time that a chunk occupies the node, which thus streams at most 1,000 MiB/s.
    const CHUNK_TIME: Duration = Duration::from_micros(250);

    /// Streams for 20 s, with a request in each millisecond. `latency` maps the rate in MiB/s and
    /// the request's number to its latency in milliseconds. Returns the mean rate and the p99.
    fn stream(has_baseline: bool, latency: impl Fn(f64, u64) -> Option<u64>) -> (f64, Duration) {
        let histogram = Arc::new(LatencyHistogram::default());
        let mut controller = Controller::new();
        controller.watch(vec![histogram.clone()]);
        if has_baseline {
            for _ in 0..200 {
                histogram.record(Duration::from_millis(1));
            }
        }
        controller.sample_if_idle(IDLE_INTERVAL);
        let mut elapsed = Duration::ZERO;
        let mut requests = 0;
        let mut bytes = 0;
        while elapsed.as_secs() < 20 {
            elapsed += controller.charge(CHUNK_BYTES, IDLE_INTERVAL + elapsed).max(CHUNK_TIME);
            bytes += CHUNK_BYTES;
            while requests < elapsed.as_millis() as u64 {
                requests += 1;
                if let Some(millis) = latency(controller.rate / MIB, requests) {
                    histogram.record(Duration::from_millis(millis));
                }
            }
        }
        (bytes as f64 / MIB / 20.0, Duration::from_nanos(histogram.snapshot().quantile(0.99)))
    }

    #[test]
    fn streams_at_full_speed_unless_requests_suffer() {
        assert!(stream(false, |_, _| None).0 > 999.0);
        assert!(stream(true, |_, _| Some(1)).0 > 950.0);
    }

    #[test]
    fn settles_near_the_rate_at_which_requests_suffer() {
        for has_baseline in [true, false] {
            let latency =
                |rate, n: u64| Some(if rate > 200.0 && n.is_multiple_of(25) { 9 } else { 1 });
            let (rate, p99) = stream(has_baseline, latency);
            assert!((120.0..200.0).contains(&rate), "{rate}");
            assert!(p99 < Duration::from_millis(2), "{p99:?}");
        }
    }

    #[test]
    fn progresses_under_any_load_and_adapts_to_a_slower_workload() {
        let (rate, _) = stream(true, |rate, _| Some(if rate > 16.0 { 50 } else { 1 }));
        assert!((16.0..20.0).contains(&rate), "{rate}");
        assert!(stream(true, |_, _| Some(50)).0 > 800.0);
    }
}
