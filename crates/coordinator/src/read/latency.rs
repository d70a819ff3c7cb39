//! How fast nodes answer reads, this one included: whom to ask first, and when to ask another one as
//! well.
//!
//! Nothing here takes a lock, except when a node is met for the first time. Counts are not exact
//! when two answers of one node are recorded at once, which does not matter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;

/// Four buckets for each power of two of microseconds, up to some two minutes.
const BUCKETS: usize = 108;
/// Answers by which a node's percentiles are known.
const KNOWN_FROM: u32 = 20;
/// Once so many answers are counted, all counts are halved: the newest weigh most.
const HALVED_AT: u32 = 1024;
/// The share of a new answer in the mean, as a shift: an eighth.
const MEAN_SHIFT: u32 = 3;
/// A node of which nothing was heard for so long may be fast again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);
/// Nodes whose latencies are below this are alike.
const ALIKE_MICROS: u64 = 16_000;
/// A node that has missed a write is read from last for so long, unless it misses another one.
const BEHIND_FOR: Duration = Duration::from_secs(10);
/// What a failed request counts as, at least: a single one is enough for a node not to be among those
/// that are alike, however fast it was.
const FAILURE_COSTS: Duration = Duration::from_micros(ALIKE_MICROS << MEAN_SHIFT);

/// The delay before another replica is asked as well, while a node's own is not known.
const DELAY_UNKNOWN: Duration = Duration::from_millis(20);
const DELAY_MIN: Duration = Duration::from_millis(2);

/// When a spare replica is asked because another one has not answered.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Speculation {
    /// When so many percent of the node's recent answers would have come.
    Percentile(f64),
    /// After this.
    Fixed(Duration),
    /// When either would be: what comes first.
    Earlier(f64, Duration),
    /// When both would have been: what comes last.
    Later(f64, Duration),
    /// At once.
    Always,
    /// Only when a replica fails.
    Never,
}

/// The latencies of all nodes that were asked.
#[derive(Default)]
pub struct Latencies {
    hosts: ArcSwap<BTreeMap<[u8; 16], Arc<Host>>>,
}

impl std::fmt::Debug for Latencies {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Latencies").field("hosts", &self.hosts.load().len()).finish()
    }
}

struct Host {
    buckets: [AtomicU32; BUCKETS],
    count: AtomicU32,
    /// Microseconds, decaying.
    mean: AtomicU64,
    /// What `mean` was when it was last far from this: what order goes by.
    shown: AtomicU64,
    /// Microseconds of the monotonic clock at which the last answer came.
    last: AtomicU64,
    /// The same clock: until then it counts as behind.
    behind_until: AtomicU64,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn bucket_of(micros: u64) -> usize {
    let micros = micros.max(4);
    let power = micros.ilog2();
    let bucket = (power as usize - 1) * 4 + ((micros >> (power - 2)) & 3) as usize;
    bucket.min(BUCKETS - 1)
}

/// The longest time that falls into a bucket.
fn bucket_end(bucket: usize) -> Duration {
    let (power, quarter) = (bucket / 4 + 1, (bucket % 4) as u64);
    Duration::from_micros(((5 + quarter) << power.saturating_sub(2)) - 1)
}

impl Host {
    fn new() -> Host {
        let zero = AtomicU64::default;
        let buckets = std::array::from_fn(|_| AtomicU32::new(0));
        Host {
            buckets,
            count: AtomicU32::new(0),
            mean: zero(),
            shown: zero(),
            last: zero(),
            behind_until: zero(),
        }
    }

    /// Counts an answer for the percentiles.
    fn count(&self, took: Duration) {
        let took = micros(took);
        if let Some(bucket) = self.buckets.get(bucket_of(took)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        if count >= HALVED_AT {
            let mut left = 0;
            for bucket in &self.buckets {
                let half = bucket.load(Ordering::Relaxed) / 2;
                bucket.store(half, Ordering::Relaxed);
                left += half;
            }
            self.count.store(left, Ordering::Relaxed);
        }
    }

    /// Takes a latency into the mean.
    fn weigh(&self, took: Duration, now: Duration) {
        let took = micros(took);
        let mean = match self.is_forgotten(now) {
            true => took,
            false => {
                let mean = self.mean.load(Ordering::Relaxed);
                mean - (mean >> MEAN_SHIFT) + (took >> MEAN_SHIFT)
            }
        };
        self.mean.store(mean, Ordering::Relaxed);
        let shown = self.shown.load(Ordering::Relaxed);
        if mean.abs_diff(shown) > shown / 4 {
            self.shown.store(mean, Ordering::Relaxed);
        }
        self.last.store(micros(now).max(1), Ordering::Relaxed);
    }

    fn is_forgotten(&self, now: Duration) -> bool {
        let last = self.last.load(Ordering::Relaxed);
        last == 0 || micros(now).saturating_sub(last) > micros(FORGOTTEN_AFTER)
    }

    fn percentile(&self, percent: f64) -> Option<Duration> {
        if self.count.load(Ordering::Relaxed) < KNOWN_FROM {
            return None;
        }
        let counts = || self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
        let all: u32 = counts().sum();
        let wanted = f64::from(all) * percent / 100.0;
        let mut seen = 0.0;
        for (bucket, count) in counts().enumerate() {
            seen += f64::from(count);
            if count > 0 && seen >= wanted {
                return Some(bucket_end(bucket));
            }
        }
        None
    }
}

impl Latencies {
    /// A node answered after so long.
    pub fn record(&self, host_id: &[u8; 16], took: Duration, now: Duration) {
        self.with(host_id, |host| {
            host.count(took);
            host.weigh(took, now);
        });
    }

    /// An answer came after so long, when nobody waited for it any more: it counts for the order only. By
    /// the percentiles, others would be asked the later the slower this node is.
    pub(super) fn weigh(&self, host_id: &[u8; 16], took: Duration, now: Duration) {
        self.with(host_id, |host| host.weigh(took, now));
    }

    /// A node failed, or had not answered after so long. The percentiles are those of answers: by
    /// them others are asked instead, which must not come the later the more it is needed.
    pub fn record_failure(&self, host_id: &[u8; 16], after: Duration, now: Duration) {
        self.with(host_id, |host| host.weigh(after.max(FAILURE_COSTS), now));
    }

    /// A node has missed a write, or refuses what it lacks: reads that ask it would find that it differs.
    pub fn note_behind(&self, host_id: &[u8; 16], now: Duration) {
        let until = micros(now + BEHIND_FOR);
        self.with(host_id, |host| host.behind_until.store(until, Ordering::Relaxed));
    }

    fn with(&self, host_id: &[u8; 16], record: impl Fn(&Host)) {
        if let Some(host) = self.hosts.load().get(host_id) {
            return record(host);
        }
        let host = Arc::new(Host::new());
        record(&host);
        self.hosts.rcu(|hosts| {
            let mut hosts = BTreeMap::clone(hosts);
            hosts.entry(*host_id).or_insert_with(|| host.clone());
            hosts
        });
    }

    /// Forgets all nodes but these.
    pub fn retain(&self, mut is_member: impl FnMut(&[u8; 16]) -> bool) {
        self.hosts.rcu(|hosts| {
            let mut hosts = BTreeMap::clone(hosts);
            hosts.retain(|host_id, _| is_member(host_id));
            hosts
        });
    }

    /// What nodes that are equally near are asked by, the least first: who has missed a write comes
    /// last, then who is slow, by powers of two. Below some milliseconds all are alike: if the fastest
    /// one was asked for everything, it would be the slowest soon. One of which nothing is known, or
    /// nothing new, counts as fast.
    pub fn standing(&self, host_id: &[u8; 16], now: Duration) -> (bool, u32) {
        let hosts = self.hosts.load();
        let Some(host) = hosts.get(host_id) else { return (false, 0) };
        let is_behind = host.behind_until.load(Ordering::Relaxed) > micros(now);
        let shown = if host.is_forgotten(now) { 0 } else { host.shown.load(Ordering::Relaxed) };
        (is_behind, (shown / ALIKE_MICROS).checked_ilog2().map_or(0, |power| power + 1))
    }

    /// How long to wait for a node before another one is asked as well; none for ever.
    pub fn delay(
        &self,
        host_id: &[u8; 16],
        speculation: Speculation,
        timeout: Duration,
    ) -> Option<Duration> {
        match speculation {
            Speculation::Never => None,
            Speculation::Always => Some(Duration::ZERO),
            Speculation::Fixed(delay) => Some(delay),
            Speculation::Percentile(percent) => Some(self.usual(host_id, percent, timeout)),
            Speculation::Earlier(percent, delay) => {
                Some(self.usual(host_id, percent, timeout).min(delay))
            }
            Speculation::Later(percent, delay) => {
                Some(self.usual(host_id, percent, timeout).max(delay))
            }
        }
    }

    /// By when so many percent of a node's answers come, within bounds.
    fn usual(&self, host_id: &[u8; 16], percent: f64, timeout: Duration) -> Duration {
        let hosts = self.hosts.load();
        let known = hosts.get(host_id).and_then(|host| host.percentile(percent));
        known.unwrap_or(DELAY_UNKNOWN).max(DELAY_MIN).min(timeout / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P99: Speculation = Speculation::Percentile(99.0);
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn order(latencies: &Latencies, now: Duration) -> [u8; 3] {
        let mut hosts = [1, 2, 3];
        hosts.sort_by_cached_key(|host| latencies.standing(&[*host; 16], now));
        hosts
    }

    #[test]
    fn buckets_lie_within_a_quarter_of_what_they_hold() {
        for n in [4_u64, 5, 7, 8, 100, 1000, 1023, 1024, 999_999, 60_000_000] {
            let end = micros(bucket_end(bucket_of(n)));
            assert!(end >= n && end <= n + n / 4 + 1, "{n} in a bucket up to {end}");
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn the_delay_is_the_percentile_of_recent_answers_within_bounds() {
        let latencies = Latencies::default();
        let delay = |latencies: &Latencies| latencies.delay(&[1; 16], P99, TIMEOUT).unwrap();
        assert_eq!(delay(&latencies), DELAY_UNKNOWN);
        (0..980).for_each(|_| latencies.record(&[1; 16], millis(5), millis(1)));
        (0..20).for_each(|_| latencies.record(&[1; 16], millis(50), millis(1)));
        assert!(delay(&latencies) >= millis(50) && delay(&latencies) < millis(63));
        // What was slow once is forgotten.
        (0..5000).for_each(|_| latencies.record(&[1; 16], millis(1), millis(1)));
        assert_eq!(delay(&latencies), DELAY_MIN);
        (0..5000).for_each(|_| latencies.record(&[1; 16], TIMEOUT, millis(1)));
        assert_eq!(delay(&latencies), TIMEOUT / 2);
        assert_eq!(latencies.delay(&[1; 16], Speculation::Never, TIMEOUT), None);
        assert_eq!(
            latencies.delay(&[1; 16], Speculation::Fixed(millis(7)), TIMEOUT),
            Some(millis(7))
        );
    }

    #[test]
    fn of_two_delays_the_earlier_or_the_later_one_counts() {
        let latencies = Latencies::default();
        (0..1000).for_each(|_| latencies.record(&[1; 16], millis(30), millis(1)));
        let delay = |speculation| latencies.delay(&[1; 16], speculation, TIMEOUT).unwrap();
        let usual = delay(P99);
        assert!(usual >= millis(30) && usual < millis(38));
        assert_eq!(delay(Speculation::Earlier(99.0, millis(10))), millis(10));
        assert_eq!(delay(Speculation::Earlier(99.0, millis(90))), usual);
        assert_eq!(delay(Speculation::Later(99.0, millis(10))), usual);
        assert_eq!(delay(Speculation::Later(99.0, millis(90))), millis(90));
    }

    #[test]
    fn order_follows_latency_but_does_not_flap() {
        let latencies = Latencies::default();
        let at = millis(1000);
        assert_eq!(order(&latencies, at), [1, 2, 3]);
        (0..50).for_each(|_| latencies.record(&[1; 16], millis(12), at));
        (0..50).for_each(|_| latencies.record(&[3; 16], millis(1), at));
        assert_eq!(order(&latencies, at), [1, 2, 3], "none is slow");
        (0..50).for_each(|_| latencies.record(&[1; 16], millis(200), at));
        (0..50).for_each(|_| latencies.record(&[2; 16], millis(40), at));
        assert_eq!(order(&latencies, at), [3, 2, 1]);
        for round in 0..200 {
            latencies.record(&[2; 16], millis(35 + round % 9), at);
            latencies.record(&[1; 16], millis(180 + round % 50), at);
            assert_eq!(order(&latencies, at), [3, 2, 1]);
        }
        latencies.note_behind(&[3; 16], at);
        assert_eq!(order(&latencies, at), [2, 1, 3], "it is fast, and has missed a write");
        let before = latencies.delay(&[2; 16], P99, TIMEOUT);
        (0..50).for_each(|_| latencies.record_failure(&[2; 16], millis(900), at));
        assert_eq!(latencies.delay(&[2; 16], P99, TIMEOUT), before);
        assert_eq!(order(&latencies, at), [1, 2, 3]);
        // After a while each is given another chance.
        let later = at + FORGOTTEN_AFTER.max(BEHIND_FOR) + millis(1);
        (0..2).for_each(|_| latencies.record(&[1; 16], millis(100), later));
        assert_eq!(order(&latencies, later), [2, 3, 1]);
        latencies.retain(|host| *host == [1; 16]);
        assert_eq!(latencies.hosts.load().len(), 1);
    }
}
