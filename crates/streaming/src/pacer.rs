//! Adapts a node's streaming rate, inbound and outbound together, to its foreground latency.
//!
//! The *baseline* is the latency while nothing is streamed. A request is *slow* if it takes a quarter
//! longer than the baseline's 99th percentile. The rate grows while at most 1% of requests are
//! slow, and halves once those beyond 1% add up to more than chance explains (CUSUM; Page, 1954).
//!
//! Requests queue behind a whole chunk on the network and the disk, so chunks shrink with the rate.
//!
//! A node that lacks a baseline, as a joining one does, pauses to measure it. So does one that stays
//! slow at the minimum rate, because its workload may have changed. BBR's ProbeRTT does the same
//! (Cardwell et al., 2016). A baseline that was measured while streaming would rise with the rate.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::histogram::{BUCKETS, Histogram, bucket_index, bucket_upper_bound};
use helenus_replica::ClusterContext;
use helenus_telemetry::LatencyHistogram;
use parking_lot::Mutex;

use super::message::CHUNK_BYTES_MAX;

const MIB: f64 = 1_048_576.0;
/// Rates are in bytes per second. The minimum guarantees progress under any load. A receiver
/// may get it from each of several sources.
const RATE_MIN: f64 = 4.0 * MIB;
/// The first rate on a node that is serving requests.
const RATE_INITIAL: f64 = 8.0 * MIB;
const RATE_MAX: f64 = 65_536.0 * MIB;
/// Growth per interval with and without foreground requests.
const GROWTH_BUSY: f64 = 1.1;
const GROWTH_IDLE: f64 = 2.0;
/// Time between adjustments while streaming.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time between samples of the baseline.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The length of a pause that measures the baseline, and the minimum time between two.
const PROBE_TIME: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A chunk holds this much of the rate.
const CHUNK_SECONDS: f64 = 0.002;
const CHUNK_BYTES_MIN: usize = 64 << 10;
/// Timers are late by up to this much, which the following chunks may make up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// A client cannot tell shorter latencies from the network's jitter.
const SLOW_NANOS_MIN: u64 = 250_000;
const SLOW_FRACTION_MAX: f64 = 0.01;
/// An interval may have few requests, of which one is slow now and then without any streaming.
const EXCESS_SLOW_MAX: f64 = 1.5;
/// The baseline is unknown below the first number of samples, and decays above the second.
const BASELINE_SAMPLES_MIN: u64 = 50;
const BASELINE_SAMPLES_MAX: u64 = 2_000;
/// A node with fewer requests counts as idle, because their 99th percentile takes too long to measure.
const REQUESTS_PER_SECOND_MIN: f64 = 50.0;

pub(super) struct Pacer {
    context: Arc<ClusterContext>,
    controller: Mutex<Controller>,
}

impl Pacer {
    pub(super) fn new(context: Arc<ClusterContext>) -> Pacer {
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

    /// Records a transfer that is exempt from the rate, so that it does not distort the baseline.
    pub(super) fn record_exempt(&self) {
        self.controller.lock().had_exempt_transfer = true;
    }

    /// Returns the size of a chunk at the current rate.
    pub(super) fn chunk_bytes(&self) -> usize {
        self.controller.lock().chunk_bytes()
    }

    /// Returns once the node is stopping.
    pub(super) async fn sample_baseline(&self) {
        while self.context.tasks.sleep(IDLE_INTERVAL).await.is_ok() {
            // Requests also wait for other replicas, which may be streaming.
            let is_quiet = self.context.metadata().state().operations.active().next().is_none();
            self.controller.lock().sample_if_idle(self.context.clock.monotonic(), is_quiet);
        }
    }
}

/// What the requests of an interval call for, in ascending order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Load {
    Idle,
    Healthy,
    NoBaseline,
    Uncertain,
    Slow,
}

/// One class of foreground requests.
struct Foreground {
    histograms: Vec<Arc<LatencyHistogram>>,
    /// The combined counts at the start of the interval.
    previous: [u64; BUCKETS],
    baseline: Histogram,
    /// The slow requests beyond the tolerated fraction, since the rate last changed.
    excess_slow: f64,
    /// Per second. It is a moving average, so that stalled requests are not mistaken for none.
    request_rate: f64,
}

impl Foreground {
    fn end_interval(&mut self, elapsed: Duration, is_baseline: bool) -> Load {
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
        if is_baseline {
            while self.baseline_samples() > BASELINE_SAMPLES_MAX.saturating_sub(requests) {
                self.baseline.halve(1);
            }
            for (bucket, count) in counts.iter().enumerate() {
                self.baseline.record(bucket_upper_bound(bucket), *count);
            }
        }
        let weight = elapsed.div_duration_f64(IDLE_INTERVAL).min(1.0);
        let request_rate = requests as f64 / elapsed.as_secs_f64();
        self.request_rate += weight * (request_rate - self.request_rate);
        if self.request_rate < REQUESTS_PER_SECOND_MIN {
            return Load::Idle;
        }
        if self.baseline_samples() < BASELINE_SAMPLES_MIN {
            return Load::NoBaseline;
        }
        let slow_nanos = (self.baseline.quantile(0.99) * 5 / 4).max(SLOW_NANOS_MIN);
        let slow: u64 = counts[bucket_index(slow_nanos) + 1..].iter().sum();
        let tolerated = requests as f64 * SLOW_FRACTION_MAX;
        let excess = std::mem::take(&mut self.excess_slow) + slow as f64 - tolerated;
        if excess <= 0.0 {
            return Load::Healthy;
        }
        if excess > EXCESS_SLOW_MAX {
            return Load::Slow;
        }
        self.excess_slow = excess;
        Load::Uncertain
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
    had_exempt_transfer: bool,
    next_free_at: Duration,
    next_probe_at: Duration,
    /// Whether the current interval is a pause that measures the baseline.
    is_probing: bool,
}

impl Controller {
    fn new() -> Controller {
        Controller {
            foreground: Vec::new(),
            rate: RATE_MAX,
            interval_start: Duration::ZERO,
            interval_bytes: 0,
            had_exempt_transfer: false,
            next_free_at: Duration::ZERO,
            next_probe_at: Duration::ZERO,
            is_probing: false,
        }
    }

    fn watch(&mut self, histograms: Vec<Arc<LatencyHistogram>>) {
        let baseline = Histogram::default();
        self.foreground.push(Foreground {
            histograms,
            previous: [0; BUCKETS],
            baseline,
            excess_slow: 0.0,
            request_rate: 0.0,
        });
    }

    /// Returns how long the caller must pause after transferring `bytes`.
    fn charge(&mut self, bytes: u64, now: Duration) -> Duration {
        let interval = if self.is_probing { PROBE_TIME } else { INTERVAL };
        if now >= self.interval_start + interval {
            self.adjust(now, false);
        }
        self.interval_bytes += bytes;
        let start = self.next_free_at.max(now.saturating_sub(TIMER_SLACK));
        self.next_free_at = start + Duration::from_secs_f64(bytes as f64 / self.rate);
        self.next_free_at.saturating_sub(now)
    }

    fn chunk_bytes(&self) -> usize {
        ((self.rate * CHUNK_SECONDS) as usize).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    fn sample_if_idle(&mut self, now: Duration, is_quiet: bool) {
        if now >= self.interval_start + PROBE_TIME {
            self.adjust(now, is_quiet);
        }
    }

    /// `is_quiet` means that no topology operation is running anywhere.
    fn adjust(&mut self, now: Duration, is_quiet: bool) {
        let bytes = std::mem::take(&mut self.interval_bytes);
        let elapsed = now - self.interval_start;
        // A longer interval ended with a pause, which says nothing about the rate.
        let achieved = bytes as f64 / elapsed.min(2 * INTERVAL).as_secs_f64();
        let was_probing = std::mem::take(&mut self.is_probing);
        let was_paused = was_probing || (bytes == 0 && elapsed >= PROBE_TIME);
        self.interval_start = now;
        let had_exempt_transfer = std::mem::take(&mut self.had_exempt_transfer);
        let is_baseline = !had_exempt_transfer && (was_probing || (was_paused && is_quiet));
        let mut load = Load::Idle;
        for foreground in &mut self.foreground {
            load = load.max(foreground.end_interval(elapsed, is_baseline));
        }
        let needs_probe = load == Load::NoBaseline || (load == Load::Slow && self.rate <= RATE_MIN);
        if needs_probe && bytes > 0 && now >= self.next_probe_at {
            self.is_probing = true;
            self.next_free_at = now + PROBE_TIME;
            self.next_probe_at = now + PROBE_INTERVAL;
        }
        // On a long link, the rate is only reached once the chunks have grown.
        let is_untested = achieved < self.rate / 2.0 && self.chunk_bytes() == CHUNK_BYTES_MAX;
        let rate = match load {
            Load::Idle if was_paused => RATE_MAX,
            _ if was_paused => RATE_INITIAL,
            _ if bytes == 0 => self.rate,
            Load::Idle => self.rate * GROWTH_IDLE,
            Load::Healthy | Load::NoBaseline if is_untested => self.rate,
            Load::Healthy | Load::NoBaseline => self.rate * GROWTH_BUSY,
            Load::Uncertain => self.rate,
            Load::Slow => achieved.min(self.rate) / 2.0,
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

    /// Streams for 100 s, with a request in every other millisecond. `latency` maps the rate in MiB/s
    /// and the request's number to its latency in milliseconds. Returns the mean rate and the p99.
    fn stream(has_baseline: bool, latency: impl Fn(f64, u64) -> Option<u64>) -> (f64, Duration) {
        let histogram = Arc::new(LatencyHistogram::default());
        let mut controller = Controller::new();
        controller.watch(vec![histogram.clone()]);
        if has_baseline {
            for _ in 0..200 {
                histogram.record(Duration::from_millis(1));
            }
        }
        controller.sample_if_idle(IDLE_INTERVAL, true);
        let mut elapsed = Duration::ZERO;
        let mut requests = 0;
        let mut bytes = 0;
        while elapsed.as_secs() < 100 {
            elapsed += controller.charge(CHUNK_BYTES, IDLE_INTERVAL + elapsed).max(CHUNK_TIME);
            bytes += CHUNK_BYTES;
            while requests < elapsed.as_millis() as u64 / 2 {
                requests += 1;
                let rate = if controller.is_probing { 0.0 } else { controller.rate / MIB };
                if let Some(millis) = latency(rate, requests) {
                    histogram.record(Duration::from_millis(millis));
                }
            }
        }
        (bytes as f64 / MIB / 100.0, Duration::from_nanos(histogram.snapshot().quantile(0.99)))
    }

    #[test]
    fn streams_at_full_speed_unless_requests_suffer() {
        assert!(stream(false, |_, _| None).0 > 999.0);
        assert!(stream(true, |_, _| Some(1)).0 > 950.0);
        let with_outliers = |_, n: u64| Some(if n.is_multiple_of(200) { 9 } else { 1 });
        assert!(stream(true, with_outliers).0 > 900.0);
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
    fn client_that_streaming_stalls_does_not_appear_idle() {
        let closed_loop = |rate, n: u64| {
            if rate <= 200.0 {
                return Some(1);
            }
            n.is_multiple_of(25).then_some(50)
        };
        let (rate, _) = stream(true, closed_loop);
        assert!(rate < 200.0, "{rate}");
    }

    #[test]
    fn progresses_under_any_load_and_adapts_to_a_slower_workload() {
        let (rate, _) = stream(true, |rate, _| Some(if rate > 0.0 { 50 } else { 1 }));
        assert!((3.0..5.0).contains(&rate), "{rate}");
        assert!(stream(true, |_, _| Some(50)).0 > 800.0);
    }
}
