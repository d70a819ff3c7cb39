//! Compactions that bound space amplification by merging SSTables with duplicate rows, across
//! levels.
//!
//! Levels bound read and write amplification, but space amplification depends on where the table's
//! size falls between two level boundaries: just above one, the level below may hold a second copy
//! of the whole table. The SSTables' row sketches estimate how many rows they share. Overlapping
//! SSTables are merged when the ratio of duplicate to unique bytes exceeds a threshold. Workloads
//! without overwrites have no duplicates and incur no extra compaction.

use super::overlaps::{IntervalTree, overlap_count};
use super::strategy::Candidate;
use crate::sstable::RowSketch;

/// Tolerated ratio of duplicate to unique bytes.
pub(super) const DUPLICATE_RATIO_MAX: f64 = 0.33;
/// Ratio above which reclaiming space takes priority over level compactions.
pub(super) const DUPLICATE_RATIO_URGENT: f64 = 0.5;
/// With more overlaps than this for each SSTable, only a sample of the groups is estimated. They
/// then have most of their members in common.
const OVERLAPS_PER_FILE_MAX: usize = 64;

/// Returns the group of overlapping SSTables with the highest duplicate ratio, provided that the
/// ratio exceeds `ratio_max` and merging frees at least `bytes_min`.
pub(super) fn most_duplicated(
    candidates: &[Candidate],
    bytes_min: u64,
    ratio_max: f64,
) -> Option<Vec<&Candidate>> {
    let mut best: Option<(f64, Vec<&Candidate>)> = None;
    for (pivot, group) in groups(candidates) {
        let bytes: f64 = group.iter().map(|file| prorate(pivot, file, file.file_bytes)).sum();
        // Duplicates cannot exceed the size of all files other than the largest.
        let other_bytes = bytes - pivot.file_bytes as f64;
        if group.len() < 2 || other_bytes <= ratio_max * pivot.file_bytes as f64 {
            continue;
        }
        // Most files that were cut at ring boundaries end here, before the costly estimate.
        if bytes < bytes_min as f64 {
            continue;
        }
        let duplicated_bytes = duplicate_bytes(pivot, &group);
        let ratio = duplicated_bytes / (bytes - duplicated_bytes).max(1.0);
        let exceeds_threshold = ratio > ratio_max && duplicated_bytes >= bytes_min as f64;
        if exceeds_threshold && best.as_ref().is_none_or(|(best_ratio, _)| ratio > *best_ratio) {
            best = Some((ratio, group));
        }
    }
    best.map(|(_, group)| group)
}

/// Returns each SSTable with those that overlap it, or a sample of these groups if they are large.
fn groups(candidates: &[Candidate]) -> impl Iterator<Item = (&Candidate, Vec<&Candidate>)> {
    let ranges: Vec<_> = candidates.iter().map(Candidate::tokens).collect();
    let step = overlap_count(&ranges) / (OVERLAPS_PER_FILE_MAX * ranges.len()).max(1) + 1;
    let tree = IntervalTree::new(ranges.into_iter());
    candidates.iter().step_by(step).map(move |pivot| {
        let mut members: Vec<usize> = tree.overlapping(pivot.tokens()).collect();
        members.sort();
        (pivot, members.into_iter().map(|index| &candidates[index]).collect())
    })
}

/// Estimates the group's duplicate bytes within the token range of `pivot`.
fn duplicate_bytes(pivot: &Candidate, group: &[&Candidate]) -> f64 {
    let others: Vec<&Candidate> =
        group.iter().copied().filter(|file| file.id != pivot.id).collect();
    let duplicates_among_others = duplicate_rows(&others);
    // Only some of the duplicates among the other files fall within that range.
    let total_rows: f64 = others.iter().map(|file| file.rows as f64).sum();
    let rows_in_range: f64 = others.iter().map(|file| prorate(pivot, file, file.rows)).sum();
    let fraction_in_range = if total_rows > 0.0 { rows_in_range / total_rows } else { 0.0 };
    let rows = (duplicate_rows(group) - duplicates_among_others).max(0.0)
        + duplicates_among_others * fraction_in_range;
    // Assume that the smaller version is the one dropped: files of partial updates have small rows.
    let row_bytes = |file: &&Candidate| file.file_bytes as f64 / file.rows.max(1) as f64;
    let min_row_bytes = group.iter().map(row_bytes).fold(f64::INFINITY, f64::min);
    rows * min_row_bytes
}

/// Estimates the total row count minus the distinct row count.
fn duplicate_rows(files: &[&Candidate]) -> f64 {
    let mut merged = RowSketch::default();
    let mut rows = 0.0;
    for file in files {
        merged.merge(&file.row_sketch.unpack());
        rows += file.rows as f64;
    }
    (rows - merged.count()).max(0.0)
}

/// Scales `total`, a statistic of `file`, to the part that overlaps the token range of `pivot`.
fn prorate(pivot: &Candidate, file: &Candidate, total: u64) -> f64 {
    let length = |from: i64, to: i64| (i128::from(to) - i128::from(from) + 1).max(0) as f64;
    let from = file.token_min.max(pivot.token_min).0;
    let to = file.token_max.min(pivot.token_max).0;
    total as f64 * length(from, to) / length(file.token_min.0, file.token_max.0).max(1.0)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use super::super::fixtures::{file, full_ring};
    use super::*;
    use crate::sstable::{PartitionHash, murmur3_token};

    /// Returns `file` populated with `rows` of 1 KiB each.
    fn with_rows(file: Candidate, rows: Range<u64>) -> Candidate {
        let mut sketch = RowSketch::default();
        for row in rows.clone() {
            sketch.add(PartitionHash::from_token(murmur3_token(b"k")), &row.to_be_bytes());
        }
        let count = rows.end - rows.start;
        Candidate {
            rows: count,
            file_bytes: count << 10,
            row_sketch: Arc::new(sketch.pack()),
            ..file
        }
    }

    fn selected_ids(candidates: &[Candidate]) -> Option<Vec<u8>> {
        most_duplicated(candidates, 1 << 20, DUPLICATE_RATIO_MAX)
            .map(|files| files.iter().map(|file| file.id.0[0]).collect())
    }

    #[test]
    fn duplicates_are_merged_above_threshold() {
        let old = with_rows(full_ring(1, 0), 0..50_000);
        let small_file = |n: u8, from: u64| with_rows(full_ring(n, 0), from..from + 10_000);
        assert_eq!(selected_ids(&[old.clone(), small_file(2, 0)]), None);
        assert_eq!(
            selected_ids(&[old.clone(), small_file(2, 0), small_file(3, 20_000)]),
            Some(vec![1, 2, 3])
        );
        // Distinct rows never trigger a merge.
        let distinct_files: Vec<_> =
            (0..20).map(|n| small_file(n, 1000 * 50 + 10_000 * u64::from(n))).collect();
        assert_eq!(selected_ids(&[&[old.clone()][..], &distinct_files].concat()), None);
        assert_eq!(
            most_duplicated(
                &[old.clone(), small_file(2, 0), small_file(3, 0)],
                1 << 30,
                DUPLICATE_RATIO_MAX
            ),
            None
        );
    }

    #[test]
    fn estimated_groups_are_linear_in_the_number_of_files() {
        let members = |files: &[Candidate]| groups(files).map(|(_, all)| all.len()).sum::<usize>();
        let three_runs: Vec<_> = (0..3000).map(|n| file(0, 1, n / 3, n / 3)).collect();
        assert_eq!(members(&three_runs), 3 * 3000);
        assert!(members(&vec![full_ring(0, 1); 3000]) <= OVERLAPS_PER_FILE_MAX * 3000);
    }

    #[test]
    fn small_updates_of_large_rows_do_not_trigger_merge() {
        let old = with_rows(full_ring(1, 0), 0..50_000);
        let mut update = with_rows(full_ring(2, 0), 0..50_000);
        assert_eq!(selected_ids(&[old.clone(), update.clone()]), Some(vec![1, 2]));
        update.file_bytes /= 20;
        assert_eq!(selected_ids(&[old, update]), None);
    }

    #[test]
    fn only_overlapping_sstables_are_merged() {
        let low = with_rows(file(1, 0, i64::MIN, -1), 0..50_000);
        let high = with_rows(file(2, 0, 0, i64::MAX), 100_000..150_000);
        let overlapping = with_rows(full_ring(3, 0), 0..40_000);
        // The newest file spans both halves of the ring but shares rows only with `low`.
        assert_eq!(
            selected_ids(&[low.clone(), high.clone(), overlapping.clone()]),
            Some(vec![1, 3])
        );
        assert_eq!(selected_ids(&[high, overlapping]), None);
    }
}
