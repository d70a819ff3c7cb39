//! SSTable density: file size divided by the fraction of the token ring that the file covers.

use std::collections::BTreeMap;

use super::overlaps::overlapping_groups;
use super::strategy::Candidate;

/// Below this partition count, the key range is not a reliable estimate of ring coverage.
const PARTITIONS_MIN_FOR_SPAN: u64 = 16;
/// An SSTable whose density differs from its run's by more than this factor does not differ by chance.
const RUN_SKEW_MAX: f64 = 2.0;

/// Returns the density of each candidate's run, or its own if that is very different.
pub(super) fn run_densities(candidates: &[Candidate]) -> Vec<f64> {
    let mut runs = BTreeMap::new();
    for candidate in candidates {
        let (bytes, fraction) = runs.entry(candidate.log_interval).or_insert((0.0, 0.0));
        *bytes += candidate.file_bytes as f64;
        *fraction += ring_fraction(candidate);
    }
    let run_density = |candidate: &Candidate| {
        let own = density(candidate);
        let (bytes, fraction) = runs[&candidate.log_interval];
        let shared: f64 = bytes / fraction;
        let skew = own.max(shared) / own.min(shared);
        if candidate.log_interval.is_some() && skew <= RUN_SKEW_MAX { shared } else { own }
    };
    candidates.iter().map(run_density).collect()
}

/// Returns the density of one SSTable, in bytes.
pub(super) fn density(candidate: &Candidate) -> f64 {
    candidate.file_bytes as f64 / ring_fraction(candidate)
}

/// Returns the density of the merged output, assuming no overwrites.
pub(super) fn merged_density(candidates: &[&Candidate]) -> f64 {
    let mut covered_fraction = 0.0;
    for group in overlapping_groups(candidates.to_vec()) {
        let last = group.iter().map(|file| file.token_max.0).fold(i64::MIN, i64::max);
        covered_fraction += span_fraction(group[0].token_min.0, last);
    }
    let fraction = candidates.iter().map(|c| ring_fraction(c)).fold(covered_fraction, f64::max);
    let bytes: u64 = candidates.iter().map(|c| c.file_bytes).sum();
    if fraction > 0.0 { bytes as f64 / fraction } else { 0.0 }
}

/// Returns the fraction of the ring that an SSTable covers. With few partitions the key range
/// underestimates it, so the width of the shard it was written for is the lower bound.
fn ring_fraction(candidate: &Candidate) -> f64 {
    let key_fraction = span_fraction(candidate.token_min.0, candidate.token_max.0);
    if candidate.partitions >= PARTITIONS_MIN_FOR_SPAN {
        return key_fraction;
    }
    key_fraction.max(1.0 / f64::from(candidate.shards.max(1)))
}

fn span_fraction(from: i64, to: i64) -> f64 {
    let tokens = to.wrapping_sub(from) as u64;
    (tokens as f64 + 1.0) / 2f64.powi(64)
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{file, full_ring};
    use super::*;
    use crate::model::LogPosition;

    #[test]
    fn density_is_size_over_ring_fraction() {
        let quarter = i64::MIN + (1 << 62);
        assert!((density(&file(1, 8, i64::MIN, quarter - 1)) / 32e6 - 1.048_576).abs() < 1e-3);
        let few_partitions = Candidate { partitions: 2, shards: 4, ..file(1, 8, 5, 9) };
        assert!((density(&few_partitions) - f64::from(32 << 20)).abs() < 1.0);
        let unknown_shards = Candidate { shards: 0, ..few_partitions };
        assert!((density(&unknown_shards) - f64::from(8 << 20)).abs() < 1.0);
    }

    #[test]
    fn similar_sstables_of_a_run_share_its_density() {
        let densities = |mib: [u64; 2], log_interval| {
            let halves = [file(1, mib[0], i64::MIN, -1), file(2, mib[1], 0, i64::MAX)];
            let densities = run_densities(&halves.map(|half| Candidate { log_interval, ..half }));
            Vec::from_iter(densities.iter().map(|bytes| *bytes as u64 >> 20))
        };
        let run = Some((LogPosition(1), LogPosition(9)));
        assert_eq!(densities([7, 9], run), [16, 16]);
        assert_eq!(densities([7, 9], None), [14, 18]);
        assert_eq!(densities([1, 15], run), [2, 16]);
    }

    #[test]
    fn merging_adjacent_sstables_preserves_density() {
        let halves = (file(1, 8, i64::MIN, -1), file(2, 8, 0, i64::MAX));
        let merged = merged_density(&[&halves.0, &halves.1]);
        assert!((merged - density(&halves.0)).abs() < 1.0);
        let overlapping = merged_density(&[&halves.0, &full_ring(3, 8)]);
        assert!((overlapping - f64::from(16 << 20)).abs() < 1.0);
    }
}
