//! Time-window compaction strategy (TWCS): merges each window's data into one sorted run, which can
//! be dropped once it is fully expired.
//!
//! An SSTable belongs to the window of its maximum timestamp. The newest window uses tiered UCS, so
//! that a burst of writes is not rewritten on every flush. Once a later window has an SSTable, the
//! earlier window is closed, and its runs are merged. The newest window is capped by the clock, so
//! an SSTable with future timestamps does not close the current window.
//!
//! A flush puts late rows into SSTables of their own windows (see `split`). The largest run of a
//! closed window is rewritten only if the others add a quarter to it or delete rows, and the same
//! rule applies among those. A window thus has a logarithmic number of runs, and usually one or two.

use std::collections::BTreeMap;

use super::overlaps::{oldest_within_depth, overlapping_groups};
use super::strategy::{Candidate, Plan, Reason, Strategy};
use super::unified::UnifiedStrategy;
use crate::options::{Options, TimeWindowOptions, UnifiedOptions};

/// A run of a closed window is merged with smaller ones if it is at most this many times as large
/// as all of them together.
const SIZE_RATIO_MAX: u64 = 4;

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
    pub(super) fn window(&self, timestamp: i64) -> i64 {
        let seconds = u128::from(self.options.window_seconds.max(1));
        let length = seconds * u128::from(self.options.timestamps_per_second.max(1));
        let length = i128::try_from(length).unwrap_or(i128::MAX);
        i64::try_from(i128::from(timestamp).div_euclid(length)).unwrap_or(i64::MAX)
    }

    /// Returns the index of the window that contains `now`.
    pub(super) fn current_window(&self, now: i64) -> i64 {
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
        debug_assert!(
            files.windows(2).all(
                |pair| self.window(pair[0].timestamp_max) == self.window(pair[1].timestamp_max)
            ),
            "a merge stays within its time window"
        );
        // Files that were cut at ring boundaries are merged only where they overlap others.
        let is_cut = |file: &&Candidate| file.shards > 1;
        let mut groups = overlapping_groups(files.iter().collect());
        while let Some(group) = groups.pop() {
            if group.len() < 2 || !group.iter().any(is_cut) {
                continue;
            }
            let (run_bytes, others) = remove_largest_run(group.clone());
            debug_assert!(
                others.len() < group.len() || run_bytes == 0,
                "the groups shrink, so the search ends"
            );
            if is_worth_merging(run_bytes, &others) {
                let inputs = oldest_within_depth(group, self.options.files_max.max(2));
                debug_assert!(inputs.len() >= 2, "a closed window's lone run is left alone");
                return Some(self.plan_merge(&inputs, Reason::Window));
            }
            groups.extend(overlapping_groups(others));
        }
        let mut files: Vec<&Candidate> = files.iter().filter(|file| !is_cut(file)).collect();
        files.sort_by_key(|file| (file.file_bytes, file.id));
        while let [_, .., largest] = files[..] {
            if is_worth_merging(largest.file_bytes, &files[..files.len() - 1]) {
                files.truncate(self.options.files_max.max(2));
                return Some(self.plan_merge(&files, Reason::Window));
            }
            files.pop();
        }
        None
    }
}

fn is_worth_merging(run_bytes: u64, others: &[&Candidate]) -> bool {
    let other_bytes: u64 = others.iter().map(|file| file.file_bytes).sum();
    // Nothing else would free the space of the deleted rows.
    others.iter().any(|file| file.has_deletions)
        || run_bytes <= other_bytes.saturating_mul(SIZE_RATIO_MAX)
}

/// Returns the size of the largest set of files that do not overlap, and the other files.
fn remove_largest_run(mut files: Vec<&Candidate>) -> (u64, Vec<&Candidate>) {
    files.sort_by_key(|file| (file.token_max, file.id));
    let count_before =
        |file: &Candidate| files.partition_point(|other| other.token_max < file.token_min);
    // Element `n` is the size of the largest run among the first `n` files.
    let mut run_bytes = vec![0; files.len() + 1];
    for (index, file) in files.iter().enumerate() {
        run_bytes[index + 1] =
            run_bytes[index].max(run_bytes[count_before(file)] + file.file_bytes);
    }
    let mut others = Vec::new();
    let mut end = files.len();
    for (index, file) in files.iter().enumerate().rev() {
        if index < end && run_bytes[index + 1] > run_bytes[index] {
            end = count_before(file);
        } else {
            others.push(*file);
        }
    }
    debug_assert_eq!(
        run_bytes[files.len()] + others.iter().map(|file| file.file_bytes).sum::<u64>(),
        files.iter().map(|file| file.file_bytes).sum::<u64>(),
        "each file is either in the largest run or among the others"
    );
    (run_bytes[files.len()], others)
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
    use super::super::fixtures::{file, full_ring};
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
    fn closed_window_is_merged_with_late_data_of_a_quarter_its_size() {
        let strategy = hourly_windows(1_000_000);
        let piece = |n: u8| {
            let from = i64::from(n) * 10;
            Candidate { shards: 4, ..file(n, 25, from, from + 9) }
        };
        for window in [vec![full_ring(0, 100)], (0..4).map(piece).collect()] {
            let merged = |late_mib: &[u64]| {
                let late = (10..).zip(late_mib).map(|(n, mib)| full_ring(n, *mib));
                let files: Vec<_> = window.iter().cloned().chain(late).collect();
                ids(strategy.plan_closed_window(&files)).len()
            };
            assert_eq!([merged(&[24]), merged(&[20, 4]), merged(&[20, 2, 2])], [0, 0, 2]);
            assert_eq!(merged(&[21, 4]), window.len() + 2);
        }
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
