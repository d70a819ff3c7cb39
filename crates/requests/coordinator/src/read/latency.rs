//! The health of each node as this coordinator observes it, which orders every choice of a peer and
//! times speculative retries.
//!
//! Client requests supply latencies and failures, whose effect expires. They also trigger health
//! probes (`probe.rs`), whose verdict lasts until later probes revise it.
//!
//! Lock-free except when a node is first seen. Concurrent updates for one node may lose samples,
//! which is harmless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use helenus_gossip::HostId;
use helenus_platform::histogram::Histogram;
use helenus_platform::signal::Signal;

use super::probe::{FAILING, ProbeState};

/// Samples required before percentiles are used.
const SAMPLES_MIN: u64 = 20;
/// The default of `speculative_retry`.
const DEFAULT_PERCENT: f64 = 99.0;
/// Sample count at which all buckets are halved, so that recent samples dominate.
const DECAY_THRESHOLD: u64 = 1024;
/// Weight of a new sample in the moving average, as a shift: 1/8.
const MEAN_SHIFT: u32 = 3;
/// A node's score is reset after this long without a sample.
const SCORE_TTL: Duration = Duration::from_secs(10);
/// Latencies below this rank equally.
const LATENCY_FLOOR_MICROS: u64 = 16_000;
/// A node that missed a write ranks last for this long.
const STALE_PENALTY_DURATION: Duration = Duration::from_secs(10);
/// Minimum latency recorded for a failure. One failure lifts any node's mean to the latency floor.
const FAILURE_PENALTY: Duration = Duration::from_micros(LATENCY_FLOOR_MICROS << MEAN_SHIFT);

/// A latency from which a replica in this node's rack is worse than the traffic to another one.
const SUSPENSION_LATENCY_MICROS: u64 = 4 * LATENCY_FLOOR_MICROS;
/// The first suspension. It doubles, up to [`SCORE_TTL`], for as long as the node stays slow.
const SUSPENSION_MIN: Duration = Duration::from_millis(5);

/// Speculative retry delay for a node with too few samples.
const DELAY_DEFAULT: Duration = Duration::from_millis(20);
const DELAY_MIN: Duration = Duration::from_millis(2);

/// Speculative retry policy: when to contact a spare because a replica has not responded.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SpeculativeRetryPolicy {
    /// After this percentile of the node's recent latencies.
    Percentile(f64),
    /// After a fixed delay.
    Fixed(Duration),
    /// After the shorter of a percentile and a fixed delay.
    Min(f64, Duration),
    /// After the longer of a percentile and a fixed delay.
    Max(f64, Duration),
    /// Immediately.
    Always,
    /// Only when a replica fails.
    Never,
}

/// The order of preference among equally close nodes; lower is better.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaRank {
    /// 0 for a healthy node. It grows with the evidence that the node is slow or failing.
    pub sickness: u8,
    /// Whether the node has recently missed a write.
    pub is_stale: bool,
    /// Its read latency, in powers of two.
    pub latency: u32,
}

impl ReplicaRank {
    /// Returns whether the node is slow or failing.
    pub fn is_sick(self) -> bool {
        self.sickness > 0
    }

    /// Returns whether the node is worse than a healthy one in another data center.
    pub fn is_failing(self) -> bool {
        self.sickness >= FAILING
    }
}

/// The observed health of all contacted nodes.
#[derive(Default)]
pub struct LatencyTracker {
    hosts: ArcSwap<BTreeMap<HostId, Arc<HostLatency>>>,
    /// Notified when a health probe ends.
    pub(super) probe_ended: Signal,
}

#[derive(Default)]
struct HostLatency {
    /// Recent latencies in microseconds.
    histogram: Histogram,
    count: AtomicU64,
    /// The [`DEFAULT_PERCENT`] percentile of `histogram`, updated every [`SAMPLES_MIN`] samples.
    default_percentile: AtomicU64,
    /// Exponential moving average in microseconds.
    mean: AtomicU64,
    /// `mean` with hysteresis, used for ranking.
    score: AtomicU64,
    /// Monotonic time of the last sample, in microseconds.
    last_sample_at: AtomicU64,
    /// Monotonic time until which the node ranks as stale, in microseconds.
    stale_until: AtomicU64,
    /// See [`LatencyTracker::is_suspended`]. Monotonic time, in microseconds.
    suspended_until: AtomicU64,
    /// The length of the last suspension in microseconds, or 0 if the node has recovered since.
    suspension: AtomicU64,
    probes: Arc<ProbeState>,
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl HostLatency {
    fn add_sample(&self, latency: Duration) {
        self.histogram.record(micros(latency), 1);
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_multiple_of(SAMPLES_MIN) {
            let percentile = self.histogram.quantile(DEFAULT_PERCENT / 100.0);
            self.default_percentile.store(percentile, Ordering::Relaxed);
        }
        if count >= DECAY_THRESHOLD {
            self.histogram.halve(1);
            self.count.store(self.histogram.counts().sum(), Ordering::Relaxed);
        }
    }

    fn update_mean(&self, latency: Duration, now: Duration) {
        let latency = micros(latency);
        let mean = if self.is_expired(now) {
            latency
        } else {
            let mean = self.mean.load(Ordering::Relaxed);
            mean - (mean >> MEAN_SHIFT) + (latency >> MEAN_SHIFT)
        };
        self.mean.store(mean, Ordering::Relaxed);
        let score = self.score.load(Ordering::Relaxed);
        if mean.abs_diff(score) > score / 4 {
            self.score.store(mean, Ordering::Relaxed);
        }
        self.last_sample_at.store(micros(now).max(1), Ordering::Relaxed);
        let suspension = self.suspension.load(Ordering::Relaxed);
        if latency >= SUSPENSION_LATENCY_MICROS {
            if micros(now) >= self.suspended_until.load(Ordering::Relaxed) {
                let suspension = (2 * suspension).clamp(micros(SUSPENSION_MIN), micros(SCORE_TTL));
                self.suspension.store(suspension, Ordering::Relaxed);
                self.suspended_until.store(micros(now) + suspension, Ordering::Relaxed);
            }
        } else if suspension > 0 && mean < SUSPENSION_LATENCY_MICROS / 2 {
            self.suspension.store(0, Ordering::Relaxed);
        }
    }

    fn is_expired(&self, now: Duration) -> bool {
        let last_sample_at = self.last_sample_at.load(Ordering::Relaxed);
        last_sample_at == 0 || micros(now).saturating_sub(last_sample_at) > micros(SCORE_TTL)
    }

    fn percentile(&self, percent: f64) -> Option<Duration> {
        if self.count.load(Ordering::Relaxed) < SAMPLES_MIN {
            return None;
        }
        if percent.total_cmp(&DEFAULT_PERCENT).is_eq() {
            return Some(Duration::from_micros(self.default_percentile.load(Ordering::Relaxed)));
        }
        Some(Duration::from_micros(self.histogram.quantile(percent / 100.0)))
    }
}

impl LatencyTracker {
    /// Records the latency of a response.
    pub fn record(&self, host_id: &HostId, latency: Duration, now: Duration) {
        self.with_host(host_id, |host| {
            host.add_sample(latency);
            host.update_mean(latency, now);
        });
    }

    /// Records a response that arrived after the read stopped waiting for it.
    ///
    /// Affects ranking only. In the histogram it would delay speculation for the very nodes that
    /// need it.
    pub(super) fn record_abandoned(&self, host_id: &HostId, latency: Duration, now: Duration) {
        self.with_host(host_id, |host| host.update_mean(latency, now));
    }

    /// Records the response to a request that is slower than a read by nature, such as a vote.
    ///
    /// It can only lower the mean. Without it, a node that receives no reads would keep the
    /// penalty of one failure, and rank no better than a node that has stopped responding.
    #[inline]
    pub fn record_success(&self, host_id: &HostId, latency: Duration, now: Duration) {
        if let Some(host) = self.hosts.load().get(host_id)
            && !host.is_expired(now)
            && micros(latency) < host.mean.load(Ordering::Relaxed)
        {
            host.update_mean(latency, now);
        }
    }

    /// Records a failure, or a request still outstanding after `elapsed`.
    ///
    /// Affects ranking only. In the histogram it would delay speculation for the very nodes that
    /// need it.
    pub fn record_failure(&self, host_id: &HostId, elapsed: Duration, now: Duration) {
        self.with_host(host_id, |host| {
            host.update_mean(elapsed.max(FAILURE_PENALTY), now);
            host.probes.suspect();
        });
    }

    /// Marks a node that missed a write or rejected a read repair, and would therefore cause digest
    /// mismatches.
    pub fn mark_stale(&self, host_id: &HostId, now: Duration) {
        let until = micros(now + STALE_PENALTY_DURATION);
        self.with_host(host_id, |host| {
            host.stale_until.store(until, Ordering::Relaxed);
            host.probes.suspect();
        });
    }

    pub(super) fn probes(&self, host_id: &HostId) -> Arc<ProbeState> {
        self.with_host(host_id, |host| host.probes.clone())
    }

    /// Returns the mean of a node's recent read latencies in microseconds, if it has any.
    pub(super) fn mean_micros(&self, host_id: &HostId, now: Duration) -> Option<u64> {
        self.with_host(host_id, |host| {
            (!host.is_expired(now)).then(|| host.mean.load(Ordering::Relaxed))
        })
    }

    fn with_host<T>(&self, host_id: &HostId, access: impl FnOnce(&HostLatency) -> T) -> T {
        loop {
            if let Some(host) = self.hosts.load().get(host_id) {
                return access(host);
            }
            self.hosts.rcu(|hosts| {
                let mut hosts = BTreeMap::clone(hosts);
                hosts.entry(*host_id).or_default();
                hosts
            });
        }
    }

    /// Drops the statistics of nodes for which `is_member` returns `false`.
    pub fn retain(&self, mut is_member: impl FnMut(&HostId) -> bool) {
        self.hosts.rcu(|hosts| {
            let mut hosts = BTreeMap::clone(hosts);
            hosts.retain(|host_id, _| is_member(host_id));
            hosts
        });
    }

    /// Returns a node's rank, without regard to the conditions that it gossips.
    ///
    /// Latencies below the floor rank equally, so that the fastest node does not attract all reads.
    /// A node without recent samples ranks as fast.
    pub fn rank(&self, host_id: &HostId, now: Duration) -> ReplicaRank {
        let hosts = self.hosts.load();
        let Some(host) = hosts.get(host_id) else { return ReplicaRank::default() };
        let is_stale = host.stale_until.load(Ordering::Relaxed) > micros(now);
        let score = if host.is_expired(now) { 0 } else { host.score.load(Ordering::Relaxed) };
        let latency = (score / LATENCY_FLOOR_MICROS).checked_ilog2().map_or(0, |power| power + 1);
        ReplicaRank { sickness: host.probes.sickness(), is_stale, latency }
    }

    /// Returns whether a node's latency counts against it even if it is in this node's rack.
    ///
    /// A healthy node causes one speculative retry in a hundred reads. Its [rank](Self::rank) then
    /// suffers for seconds, which would send most reads to other racks.
    pub(super) fn is_suspended(&self, host_id: &HostId, now: Duration) -> bool {
        let hosts = self.hosts.load();
        let host = hosts.get(host_id);
        host.is_some_and(|host| micros(now) < host.suspended_until.load(Ordering::Relaxed))
    }

    /// Returns the speculative retry delay for a node, or `None` if speculation is disabled.
    pub fn speculation_delay(
        &self,
        host_id: &HostId,
        speculation: SpeculativeRetryPolicy,
        timeout: Duration,
    ) -> Option<Duration> {
        let percentile = |percent| self.percentile_delay(host_id, percent, timeout);
        match speculation {
            SpeculativeRetryPolicy::Never => None,
            SpeculativeRetryPolicy::Always => Some(Duration::ZERO),
            SpeculativeRetryPolicy::Fixed(delay) => Some(delay),
            SpeculativeRetryPolicy::Percentile(percent) => Some(percentile(percent)),
            SpeculativeRetryPolicy::Min(percent, delay) => Some(percentile(percent).min(delay)),
            SpeculativeRetryPolicy::Max(percent, delay) => Some(percentile(percent).max(delay)),
        }
    }

    /// Returns the node's latency at `percent`, clamped between `DELAY_MIN` and half the timeout.
    fn percentile_delay(&self, host_id: &HostId, percent: f64, timeout: Duration) -> Duration {
        let hosts = self.hosts.load();
        let host = hosts.get(host_id);
        // A scan that was planned earlier would wait for the node in each of its ranges.
        if host.is_some_and(|host| host.probes.sickness() >= FAILING) {
            return DELAY_MIN;
        }
        let measured = host.and_then(|host| host.percentile(percent));
        measured.unwrap_or(DELAY_DEFAULT).max(DELAY_MIN).min(timeout / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P99: SpeculativeRetryPolicy = SpeculativeRetryPolicy::Percentile(99.0);
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn ranked_hosts(latencies: &LatencyTracker, now: Duration) -> [u8; 3] {
        let mut hosts = [1, 2, 3];
        hosts.sort_by_cached_key(|host| latencies.rank(&HostId([*host; 16]), now));
        hosts
    }

    #[test]
    fn delay_is_clamped_percentile_of_recent_samples() {
        let latencies = LatencyTracker::default();
        let delay = |latencies: &LatencyTracker| {
            latencies.speculation_delay(&HostId([1; 16]), P99, TIMEOUT).unwrap()
        };
        assert_eq!(delay(&latencies), DELAY_DEFAULT);
        for _ in 0..980 {
            latencies.record(&HostId([1; 16]), millis(5), millis(1));
        }
        for _ in 0..20 {
            latencies.record(&HostId([1; 16]), millis(50), millis(1));
        }
        assert!(delay(&latencies) >= millis(50) && delay(&latencies) < millis(63));
        // Old slow samples decay.
        for _ in 0..5000 {
            latencies.record(&HostId([1; 16]), millis(1), millis(1));
        }
        assert_eq!(delay(&latencies), DELAY_MIN);
        for _ in 0..5000 {
            latencies.record(&HostId([1; 16]), TIMEOUT, millis(1));
        }
        assert_eq!(delay(&latencies), TIMEOUT / 2);
        assert_eq!(
            latencies.speculation_delay(&HostId([1; 16]), SpeculativeRetryPolicy::Never, TIMEOUT),
            None
        );
        assert_eq!(
            latencies.speculation_delay(
                &HostId([1; 16]),
                SpeculativeRetryPolicy::Fixed(millis(7)),
                TIMEOUT
            ),
            Some(millis(7))
        );
    }

    #[test]
    fn min_and_max_policies_pick_shorter_and_longer_delay() {
        let latencies = LatencyTracker::default();
        for _ in 0..1000 {
            latencies.record(&HostId([1; 16]), millis(30), millis(1));
        }
        let delay = |speculation| {
            latencies.speculation_delay(&HostId([1; 16]), speculation, TIMEOUT).unwrap()
        };
        let p99 = delay(P99);
        assert!(p99 >= millis(30) && p99 < millis(38));
        assert_eq!(delay(SpeculativeRetryPolicy::Min(99.0, millis(10))), millis(10));
        assert_eq!(delay(SpeculativeRetryPolicy::Min(99.0, millis(90))), p99);
        assert_eq!(delay(SpeculativeRetryPolicy::Max(99.0, millis(10))), p99);
        assert_eq!(delay(SpeculativeRetryPolicy::Max(99.0, millis(90))), millis(90));
    }

    #[test]
    fn suspension_is_brief_unless_the_node_stays_slow() {
        let latencies = LatencyTracker::default();
        let host = HostId([1; 16]);
        let mut suspended_millis = [0; 2];
        for (is_hung, time) in (1..=20_000).map(|time| (time > 10_000, millis(time))) {
            if latencies.is_suspended(&host, time) {
                suspended_millis[usize::from(is_hung)] += 1;
            } else if is_hung || time.subsec_millis() == 500 {
                latencies.record_failure(&host, millis(2), time);
            } else {
                latencies.record(&host, millis(1), time);
            }
        }
        assert!(suspended_millis[0] <= 50 && suspended_millis[1] >= 9_980, "{suspended_millis:?}");
    }

    #[test]
    fn order_follows_latency_but_does_not_flap() {
        let latencies = LatencyTracker::default();
        let now = millis(1000);
        assert_eq!(ranked_hosts(&latencies, now), [1, 2, 3]);
        for _ in 0..50 {
            latencies.record(&HostId([1; 16]), millis(12), now);
        }
        for _ in 0..50 {
            latencies.record(&HostId([3; 16]), millis(1), now);
        }
        assert_eq!(ranked_hosts(&latencies, now), [1, 2, 3], "all below the latency floor");
        for _ in 0..50 {
            latencies.record(&HostId([1; 16]), millis(200), now);
        }
        for _ in 0..50 {
            latencies.record(&HostId([2; 16]), millis(40), now);
        }
        assert_eq!(ranked_hosts(&latencies, now), [3, 2, 1]);
        for round in 0..200 {
            latencies.record(&HostId([2; 16]), millis(35 + round % 9), now);
            latencies.record(&HostId([1; 16]), millis(180 + round % 50), now);
            assert_eq!(ranked_hosts(&latencies, now), [3, 2, 1]);
        }
        latencies.mark_stale(&HostId([3; 16]), now);
        assert_eq!(ranked_hosts(&latencies, now), [2, 1, 3], "a fast but stale node ranks last");
        let previous_delay = latencies.speculation_delay(&HostId([2; 16]), P99, TIMEOUT);
        for _ in 0..50 {
            latencies.record_failure(&HostId([2; 16]), millis(900), now);
        }
        assert_eq!(latencies.speculation_delay(&HostId([2; 16]), P99, TIMEOUT), previous_delay);
        assert_eq!(ranked_hosts(&latencies, now), [1, 2, 3]);
        // Scores and stale marks expire.
        let later = now + SCORE_TTL.max(STALE_PENALTY_DURATION) + millis(1);
        for _ in 0..2 {
            latencies.record(&HostId([1; 16]), millis(100), later);
        }
        assert_eq!(ranked_hosts(&latencies, later), [2, 3, 1]);
        latencies.retain(|host| *host == HostId([1; 16]));
        assert_eq!(latencies.hosts.load().len(), 1);
    }
}
