//! Continuous detection of the partitions that clients access most often.
//!
//! Requests are sampled at a rate that adapts to the load, so the counts are exact on a quiet node
//! and the cost is constant on a busy one. A frequent-items sketch bounds the memory: Space-Saving
//! (Metwally et al., 2005) with the batched eviction of Anderson et al. (2017).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_storage::model::{PartitionKeyRef, PartitionLabel, TableId, Token};
use helenus_telemetry::next_random;
use parking_lot::Mutex;

/// Counters per sketch. A partition with more than 2 / `COUNTERS_MAX` of the samples is retained.
const COUNTERS_MAX: usize = 1024;
/// The continuous counts cover the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(30);
/// The sampling rate is adjusted to yield about `SAMPLES_PER_TICK` samples in this time.
const TICK: Duration = Duration::from_millis(100);
const SAMPLES_PER_TICK: u64 = 200;
const SAMPLE_INTERVAL_MAX: u64 = 1024;

/// The kind of an access to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartitionAccess {
    /// A read by key. Scans are not counted.
    Read,
    /// A write, whether or not its condition holds.
    Write,
}

/// The estimated number of accesses to a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionCount {
    /// The partition.
    pub partition: PartitionLabel,
    /// Accesses since the partition entered the sketch.
    pub count: u64,
    /// An upper bound on the accesses before that.
    pub error: u64,
}

/// The most frequently accessed partitions in a period.
#[derive(Debug, Clone, Default)]
pub struct PartitionCounts {
    /// The estimated number of all accesses to each table.
    pub totals: BTreeMap<(PartitionAccess, TableId), u64>,
    /// The partitions with a counter.
    pub partitions: BTreeMap<(PartitionAccess, TableId, Token), PartitionCount>,
    /// An upper bound on the accesses to any partition without a counter.
    floor: u64,
}

impl PartitionCounts {
    fn add(&mut self, access: PartitionAccess, table: TableId, key: PartitionKeyRef<'_>, n: u64) {
        *self.totals.entry((access, table)).or_default() += n;
        let new_counter =
            || PartitionCount { partition: PartitionLabel::new(key), count: 0, error: self.floor };
        self.partitions.entry((access, table, key.token)).or_insert_with(new_counter).count += n;
        if self.partitions.len() > COUNTERS_MAX {
            let mut bounds: Vec<_> = self.partitions.values().map(|c| c.count + c.error).collect();
            self.floor = *bounds.select_nth_unstable(COUNTERS_MAX / 2).1;
            self.partitions.retain(|_, counter| counter.count + counter.error > self.floor);
        }
    }

    fn merge(&mut self, other: &PartitionCounts) {
        for (table, total) in &other.totals {
            *self.totals.entry(*table).or_default() += total;
        }
        for (id, counter) in &mut self.partitions {
            let absent = (0, other.floor);
            let (count, error) = other.partitions.get(id).map_or(absent, |c| (c.count, c.error));
            counter.count += count;
            counter.error += error;
        }
        for (id, counter) in &other.partitions {
            let error = counter.error + self.floor;
            self.partitions.entry(*id).or_insert(PartitionCount { error, ..counter.clone() });
        }
        self.floor += other.floor;
    }
}

/// Samples the partitions that a coordinator's clients access.
pub struct PartitionSampler {
    clock: Arc<dyn Clock>,
    /// The monotonic time at which the sampler was created.
    created_at: Duration,
    /// The position of that moment within its window. Windows start at multiples of their length on
    /// the wall clock, so that the counts of all nodes cover the same period.
    phase: Duration,
    /// One in this many accesses is sampled. A power of two.
    interval: AtomicU64,
    state: Mutex<SamplerState>,
}

/// Times count from the start of the first window.
#[derive(Default)]
struct SamplerState {
    tick_start: Duration,
    tick_samples: u64,
    window_start: Duration,
    current: PartitionCounts,
    /// The counts of the window before `window_start`.
    previous: PartitionCounts,
    sessions: Vec<(Arc<[TableId]>, PartitionCounts)>,
}

impl PartitionSampler {
    /// Creates a sampler without counts.
    pub fn new(clock: Arc<dyn Clock>) -> PartitionSampler {
        let phase_micros = clock.wall_micros().unsigned_abs() % WINDOW.as_micros() as u64;
        PartitionSampler {
            created_at: clock.monotonic(),
            phase: Duration::from_micros(phase_micros),
            clock,
            interval: AtomicU64::new(1),
            state: Mutex::default(),
        }
    }

    fn uptime(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.created_at)
    }

    /// Decides whether to sample an access. If so, pass it to [`PartitionSampler::record`].
    #[inline]
    pub fn should_sample(&self) -> bool {
        (next_random() >> 32) & (self.interval.load(Relaxed) - 1) == 0
    }

    /// Records a sampled access.
    pub fn record(&self, access: PartitionAccess, table: TableId, key: PartitionKeyRef<'_>) {
        let now = self.phase + self.uptime();
        let state = &mut *self.state.lock();
        let mut weight = self.interval.load(Relaxed);
        let elapsed = now.saturating_sub(state.tick_start);
        state.tick_samples += 1;
        if elapsed >= TICK || state.tick_samples >= 2 * SAMPLES_PER_TICK {
            let ticks = elapsed.div_duration_f64(TICK).max(0.01);
            let accesses_per_tick = (state.tick_samples * weight) as f64 / ticks;
            let interval = (accesses_per_tick as u64 / SAMPLES_PER_TICK).min(SAMPLE_INTERVAL_MAX);
            // Rising slowly keeps a short burst from giving the next few samples a large weight.
            let interval = interval.next_power_of_two().min(2 * weight);
            self.interval.store(interval, Relaxed);
            (state.tick_start, state.tick_samples) = (now, 0);
            // Likewise, the first sample after the load has dropped is not a hot partition.
            weight = weight.min(interval);
        }
        state.advance_window(now);
        state.current.add(access, table, key, weight);
        for (_, counts) in state.sessions.iter_mut().filter(|(ids, _)| ids.contains(&table)) {
            counts.add(access, table, key, weight);
        }
    }

    /// Returns the counts of the last 30 to 60 seconds, and the length of that period.
    pub fn recent(&self) -> (PartitionCounts, Duration) {
        let uptime = self.uptime();
        let now = self.phase + uptime;
        let mut state = self.state.lock();
        state.advance_window(now);
        let mut counts = state.current.clone();
        let previous = state.previous.clone();
        let elapsed = now.saturating_sub(state.window_start);
        drop(state);
        counts.merge(&previous);
        (counts, uptime.min(elapsed + WINDOW))
    }

    /// Counts the accesses to `tables` until `period` completes. They have a sketch of their own, so
    /// busier tables cannot displace their partitions.
    pub async fn sample_during(
        &self,
        tables: Arc<[TableId]>,
        period: impl Future<Output = ()>,
    ) -> PartitionCounts {
        /// Ends the session even if the future is dropped.
        struct Session<'a>(&'a PartitionSampler, Arc<[TableId]>);

        impl Session<'_> {
            fn end(&self) -> Option<PartitionCounts> {
                let sessions = &mut self.0.state.lock().sessions;
                let index = sessions.iter().position(|(ids, _)| Arc::ptr_eq(ids, &self.1))?;
                Some(sessions.swap_remove(index).1)
            }
        }

        impl Drop for Session<'_> {
            fn drop(&mut self) {
                self.end();
            }
        }

        self.state.lock().sessions.push((tables.clone(), PartitionCounts::default()));
        let session = Session(self, tables);
        period.await;
        session.end().unwrap_or_default()
    }
}

impl SamplerState {
    fn advance_window(&mut self, now: Duration) {
        let windows = now.saturating_sub(self.window_start).as_secs() / WINDOW.as_secs();
        if windows > 0 {
            let ended = std::mem::take(&mut self.current);
            self.previous = if windows == 1 { ended } else { PartitionCounts::default() };
            self.window_start += Duration::from_secs(windows * WINDOW.as_secs());
        }
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;

    use super::*;

    const TABLE: TableId = TableId(1);

    /// Reads `keys` at the given pace and returns the number of samples.
    fn read(
        (sampler, clock): &(PartitionSampler, Arc<ManualClock>),
        keys: impl Iterator<Item = i64>,
        pause: Duration,
    ) -> usize {
        let sampled = keys.inspect(|_| clock.advance(pause)).filter(|_| sampler.should_sample());
        let record = |key: i64| {
            let key = PartitionKeyRef { token: Token(key), key: &key.to_be_bytes() };
            sampler.record(PartitionAccess::Read, TABLE, key);
        };
        sampled.map(record).count()
    }

    fn fixture() -> (PartitionSampler, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::new(0));
        (PartitionSampler::new(clock.clone()), clock)
    }

    fn count(counts: &PartitionCounts, key: i64) -> u64 {
        let counter = counts.partitions.get(&(PartitionAccess::Read, TABLE, Token(key)));
        counter.map_or(0, |counter| counter.count)
    }

    #[test]
    fn finds_a_hot_partition_among_a_million_with_bounded_work() {
        let fixture = fixture();
        let keys = (1..=1_000_000).map(|n| if n % 20 == 0 { 0 } else { n });
        let samples = read(&fixture, keys, Duration::from_micros(10));
        let (counts, period) = fixture.0.recent();
        assert_eq!(period, Duration::from_secs(10));
        assert!(samples < 40_000 && counts.partitions.len() <= COUNTERS_MAX, "{samples}");
        assert!((35_000..65_000).contains(&count(&counts, 0)), "{}", count(&counts, 0));
        assert_eq!(counts.partitions.values().filter(|counter| counter.count > 500).count(), 1);
        let total = counts.totals[&(PartitionAccess::Read, TABLE)];
        assert!((900_000..1_100_000).contains(&total), "{total}");
    }

    #[test]
    fn counts_are_exact_at_low_load_and_expire() {
        let fixture = fixture();
        read(&fixture, (0..4500).map(|n| n % 3), Duration::from_millis(10));
        let (counts, period) = fixture.0.recent();
        assert_eq!((count(&counts, 2), period), (1500, Duration::from_secs(45)));
        fixture.1.advance(2 * WINDOW);
        assert!(fixture.0.recent().0.partitions.is_empty());
    }
}
