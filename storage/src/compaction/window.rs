//! Time-window compaction strategy (TWCS): merges each window's data into one sorted run, which can
//! be dropped once it is fully expired.
//!
//! An SSTable belongs to the window of its maximum timestamp. The newest window uses tiered UCS, so
//! that a burst of writes is not rewritten on every flush. Once a later window has an SSTable, the
//! earlier window is merged into one run, and is compacted again only if late data arrives. The
//! newest window is capped by the clock, so an SSTable with future timestamps does not close the
//! current window.

use std::collections::BTreeMap;

use super::overlaps::{deepest_bucket, oldest_within_depth};
use super::strategy::{Candidate, Plan, Reason, Strategy};
use super::unified::UnifiedStrategy;
use crate::options::{Options, OverlapInclusion, TimeWindowOptions, UnifiedOptions};

/// Time-window compaction strategy (TWCS).
#[derive(Clone, Debug)]
pub struct TimeWindowStrategy {
    options: TimeWindowOptions,
    active_window_strategy: UnifiedStrategy,
}

impl TimeWindowStrategy {
    /// Creates the strategy for a table.
    pub fn new(table: &TimeWindowOptions, engine: &Options) -> TimeWindowStrategy {
        let tier = i32::try_from(table.min_threshold.max(2)).unwrap_or(i32::MAX);
        let tiers = UnifiedOptions {
            scaling: vec![tier - 2],
            overlap_max: table.files_max,
            ..UnifiedOptions::default()
        };
        TimeWindowStrategy {
            options: table.clone(),
            active_window_strategy: UnifiedStrategy::new(&tiers, engine),
        }
    }

    /// Returns the window index of a write timestamp, given in the table's timestamp resolution.
    fn window(&self, timestamp: i64) -> i64 {
        let seconds = u128::from(self.options.window_seconds.max(1));
        let length = seconds * u128::from(self.options.timestamps_per_second.max(1));
        let length = i128::try_from(length).unwrap_or(i128::MAX);
        i64::try_from(i128::from(timestamp).div_euclid(length)).unwrap_or(i64::MAX)
    }

    /// Returns the index of the window that contains `now`.
    fn current_window(&self, now: i64) -> i64 {
        let seconds = i64::try_from(self.options.window_seconds.max(1)).unwrap_or(i64::MAX);
        now.div_euclid(seconds)
    }

    /// Groups the candidates by window, and returns the index of the first active window.
    fn windows(&self, candidates: &[Candidate], now: i64) -> (BTreeMap<i64, Vec<Candidate>>, i64) {
        let mut windows: BTreeMap<i64, Vec<Candidate>> = BTreeMap::new();
        for candidate in candidates {
            let window = self.window(candidate.timestamp_max);
            windows.entry(window).or_default().push(candidate.clone());
        }
        let newest_window = windows.keys().next_back().copied().unwrap_or(i64::MIN);
        (windows, newest_window.min(self.current_window(now)))
    }

    fn plan_closed_window(&self, files: &[Candidate]) -> Option<Plan> {
        // Files that were cut at ring boundaries are merged only where they overlap others.
        let is_cut = |file: &&Candidate| file.shards > 1;
        let mut files: Vec<&Candidate> = files.iter().collect();
        if let Some(bucket) = deepest_bucket(&files, 2, OverlapInclusion::Transitive)
            && bucket.members.iter().any(is_cut)
        {
            let inputs = oldest_within_depth(bucket.members, self.options.files_max.max(2));
            return Some(Plan::new(&inputs, self.shard_count(&inputs), Reason::Window));
        }
        files.retain(|file| !is_cut(file));
        if files.len() < 2 {
            return None;
        }
        files.sort_by_key(|file| (file.file_bytes, file.id));
        files.truncate(self.options.files_max.max(2));
        Some(Plan::new(&files, self.shard_count(&files), Reason::Window))
    }
}

impl Strategy for TimeWindowStrategy {
    fn plan(&self, candidates: &[Candidate], now: i64) -> Option<Plan> {
        let (windows, first_active) = self.windows(candidates, now);
        // Newest window first, because flushes accumulate there.
        windows.iter().rev().find_map(|(window, files)| {
            if *window < first_active {
                return self.plan_closed_window(files);
            }
            let plan = self.active_window_strategy.plan(files, now)?;
            Some(Plan { shards: 1, ..plan })
        })
    }

    fn shard_count(&self, _: &[&Candidate]) -> u32 {
        1
    }

    fn time_window(&self, timestamp_max: i64) -> Option<i64> {
        Some(self.window(timestamp_max))
    }

    fn pending_compactions(&self, candidates: &[Candidate], now: i64) -> usize {
        let (windows, first_active) = self.windows(candidates, now);
        let window_pending = |(window, files): (&i64, &Vec<Candidate>)| {
            if *window < first_active {
                usize::from(self.plan_closed_window(files).is_some())
            } else {
                self.active_window_strategy.pending_compactions(files, now)
            }
        };
        windows.iter().map(window_pending).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::full_ring;
    use super::*;

    const HOUR: i64 = 3600;
    const MICROS: i64 = 1_000_000;

    fn hourly_windows(per_second: u64) -> TimeWindowStrategy {
        let table = TimeWindowOptions {
            window_seconds: 3600,
            timestamps_per_second: per_second,
            ..TimeWindowOptions::default()
        };
        TimeWindowStrategy::new(
            &table,
            &Options { memtable_bytes_max: 4 << 20, ..Options::new("") },
        )
    }

    /// Returns a candidate whose latest write is at `second`.
    fn file_written_at(n: u8, second: i64) -> Candidate {
        Candidate { timestamp_max: second * MICROS, ..full_ring(n, 1) }
    }

    fn ids(plan: Option<Plan>) -> Vec<u8> {
        plan.map(|plan| plan.inputs.iter().map(|id| id.0[0]).collect()).unwrap_or_default()
    }

    #[test]
    fn newest_window_is_tiered_and_older_windows_fully_merged() {
        let strategy = hourly_windows(1_000_000);
        let mut files: Vec<_> =
            (1..=3).map(|n| file_written_at(n, 10 * HOUR + i64::from(n))).collect();
        assert_eq!(strategy.plan(&files, 10 * HOUR), None);
        // The window has ended, but is not merged until a later window has data.
        assert_eq!(strategy.plan(&files, 11 * HOUR), None);
        files.push(file_written_at(4, 11 * HOUR));
        let plan = strategy.plan(&files, 11 * HOUR).unwrap();
        assert_eq!((plan.shards, plan.reason), (1, Reason::Window));
        assert_eq!(ids(Some(plan)), [1, 2, 3]);
        let compacted = [file_written_at(1, 10 * HOUR), file_written_at(4, 11 * HOUR)];
        assert_eq!(strategy.plan(&compacted, 11 * HOUR), None);
        assert_eq!(strategy.pending_compactions(&compacted, 11 * HOUR), 0);
        let active_files: Vec<_> = (1..=4).map(|n| file_written_at(n, 11 * HOUR)).collect();
        assert_eq!(strategy.plan(&active_files, 11 * HOUR).unwrap().reason, Reason::Overlap);
    }

    #[test]
    fn window_index_rounds_down_including_negative_timestamps() {
        let strategy = hourly_windows(1_000_000);
        assert_eq!(
            [-1, 0, HOUR * MICROS - 1, HOUR * MICROS].map(|t| strategy.window(t)),
            [-1, 0, 0, 1]
        );
        assert_eq!(hourly_windows(1).window(7 * HOUR + 5), 7);
        assert_eq!(hourly_windows(1_000_000_000).window(7 * HOUR * 1_000_000_000), 7);
        let max_window = TimeWindowOptions {
            window_seconds: u64::MAX,
            timestamps_per_second: u64::MAX,
            ..TimeWindowOptions::default()
        };
        assert_eq!(TimeWindowStrategy::new(&max_window, &Options::new("")).window(i64::MIN), -1);
    }

    #[test]
    fn future_timestamp_does_not_close_current_window() {
        let strategy = hourly_windows(1_000_000);
        let mut files: Vec<_> = (1..=3).map(|n| file_written_at(n, 10 * HOUR)).collect();
        files.push(file_written_at(4, 1000 * HOUR));
        assert_eq!(strategy.plan(&files, 10 * HOUR), None);
        files.push(file_written_at(5, 10 * HOUR));
        assert_eq!(strategy.plan(&files, 10 * HOUR).unwrap().reason, Reason::Overlap);
    }

    #[test]
    fn large_window_is_merged_in_batches() {
        let files: Vec<_> = (0..100)
            .map(|n| file_written_at(n, 10 * HOUR))
            .chain([file_written_at(200, 20 * HOUR)])
            .collect();
        assert_eq!(hourly_windows(1_000_000).plan(&files, 20 * HOUR).unwrap().inputs.len(), 32);
    }
}
