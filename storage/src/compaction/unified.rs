//! Unified compaction strategy (UCS): assigns SSTables to levels by density and compacts a level
//! where too many of them overlap.
//!
//! With fan factor F, level 0 holds densities below F times the base size (about one flush), and
//! each further level's bound is F times the previous one, using that level's F. A read may have to
//! consult all SSTables that overlap at a token. When their number within a level reaches the
//! threshold, they are merged along with the SSTables that overlap them. The output is about F
//! times as dense and belongs to the next level. In a tiered level, the SSTables of one run have
//! their common density.
//!
//! The scaling parameter W determines both values. For W >= 0, F = threshold = W + 2 (tiered: lower
//! write amplification). For W < 0, F = 2 - W and the threshold is 2 (leveled: lower read
//! amplification).
//!
//! When no level needs compaction, or space amplification is high, SSTables with duplicate rows are
//! merged (see `reclaim`). So are small SSTables, whether or not they overlap: a table with few writes
//! would otherwise gain a file with every flush, and keep its deleted rows.
//!
//! Outputs are split at shard boundaries (see `shards`), so SSTables of one level either share a
//! shard or do not overlap, and shards are compacted independently.

use super::density::{density, merged_density, run_densities};
use super::overlaps::{deepest_bucket, max_depth, oldest_within_depth};
use super::reclaim::{DUPLICATE_RATIO_MAX, DUPLICATE_RATIO_URGENT, most_duplicated};
use super::shards::Sharding;
use super::strategy::{Candidate, Plan, Reason, Strategy};
use crate::options::{Options, OverlapInclusion, UnifiedOptions};

/// Maximum inputs per compaction; each holds a few blocks in memory.
const INPUTS_MAX: usize = 512;
/// Highest level. With F = 2 it is reached at base × 2^40.
const LEVEL_MAX: usize = 40;
/// Lower bound of the default flush size used to compute levels.
const BASE_BYTES_MIN: u64 = 64 << 10;
/// An SSTable is small if it is below this size, a flush, and its share of the target size.
const SMALL_BYTES_MAX: u64 = 128 << 10;
const SMALL_FILES_PER_TARGET: u64 = 1024;
/// Fewer small SSTables are left alone.
const SMALL_FILES_MIN: usize = 4;

/// Unified compaction strategy (UCS).
#[derive(Clone, Debug, PartialEq)]
pub struct UnifiedStrategy {
    /// Scaling parameter W per level; the last entry applies to all higher levels.
    scaling: Vec<i32>,
    /// Approximate size of a flushed SSTable.
    base_bytes: u64,
    sharding: Sharding,
    overlap_max: usize,
    overlaps: OverlapInclusion,
}

impl UnifiedStrategy {
    /// Creates the strategy for a table. Options that the table leaves unset come from `engine`.
    pub fn new(table: &UnifiedOptions, engine: &Options) -> UnifiedStrategy {
        let default_flush_bytes = (engine.memtable_bytes_max as u64 / 4).max(BASE_BYTES_MIN);
        UnifiedStrategy {
            scaling: table.scaling.clone(),
            base_bytes: table.flush_bytes.unwrap_or(default_flush_bytes).max(1),
            sharding: Sharding {
                target_bytes: table.target_bytes.unwrap_or(engine.sstable_bytes_target),
                min_bytes: table.min_bytes.unwrap_or(engine.sstable_bytes_min),
                base_shards: table.base_shards,
                growth: table.sstable_growth.clamp(0.0, 1.0),
            },
            overlap_max: table.overlap_max,
            overlaps: table.overlap_inclusion,
        }
    }

    fn scaling(&self, level: usize) -> i32 {
        self.scaling.get(level).or(self.scaling.last()).copied().unwrap_or(2)
    }

    fn fan_factor(&self, level: usize) -> u32 {
        self.scaling(level).unsigned_abs().saturating_add(2)
    }

    /// Returns the number of overlapping SSTables that triggers compaction of `level`.
    fn threshold(&self, level: usize) -> usize {
        if self.scaling(level) >= 0 { self.fan_factor(level) as usize } else { 2 }
    }

    fn level(&self, density: f64) -> usize {
        let mut bound = self.base_bytes as f64;
        (0..LEVEL_MAX)
            .find(|&level| {
                bound *= f64::from(self.fan_factor(level));
                density < bound
            })
            .unwrap_or(LEVEL_MAX)
    }

    /// Groups the candidates by level.
    fn levels<'a>(&self, candidates: &'a [Candidate]) -> Vec<Vec<&'a Candidate>> {
        let mut levels: Vec<Vec<&Candidate>> = Vec::new();
        for (candidate, run_density) in candidates.iter().zip(run_densities(candidates)) {
            // The SSTables of a run differ by chance. If a tiered level kept the sparser ones, they
            // would make it compact early. A leveled one compacts on every arrival anyway.
            let mut level = self.level(density(candidate));
            if self.threshold(level) > 2 {
                level = self.level(run_density);
            }
            if levels.len() <= level {
                levels.resize(level + 1, Vec::new());
            }
            levels[level].push(candidate);
        }
        debug_assert_eq!(
            levels.iter().map(Vec::len).sum::<usize>(),
            candidates.len(),
            "every SSTable is in one level"
        );
        levels
    }

    fn plan_small_files(&self, candidates: &[Candidate]) -> Option<Plan> {
        let target_share = self.sharding.target_bytes / SMALL_FILES_PER_TARGET;
        let bytes_max = SMALL_BYTES_MAX.min(self.base_bytes).min(target_share);
        // The pieces of a sharded output would only be split again.
        let is_small = |file: &&Candidate| file.file_bytes < bytes_max && file.shards <= 1;
        let inputs: Vec<&Candidate> = candidates.iter().filter(is_small).take(INPUTS_MAX).collect();
        let is_due = inputs.len() >= self.threshold(0).max(SMALL_FILES_MIN);
        is_due.then(|| Plan::new(&inputs, 1, Reason::Overlap))
    }
}

impl Strategy for UnifiedStrategy {
    fn plan(&self, candidates: &[Candidate], now: i64) -> Option<Plan> {
        // Level 0 may hold this much extra data anyway, so reclaiming less does not justify a
        // rewrite.
        let flushes = self.threshold(0).saturating_sub(1).max(1);
        let bytes_min = self.base_bytes.saturating_mul(flushes as u64);
        let plan_reclaim = |ratio_max| {
            let inputs = most_duplicated(candidates, bytes_min, ratio_max)?;
            Some(self.plan_merge(&inputs, Reason::Duplicates))
        };
        // The estimate is costly, and usually finds nothing even at the lower ratio.
        let reclaim_plan = plan_reclaim(DUPLICATE_RATIO_MAX);
        let urgent_plan = reclaim_plan.as_ref().and_then(|_| plan_reclaim(DUPLICATE_RATIO_URGENT));
        let plan =
            urgent_plan.or_else(|| self.plan_without_reclaim(candidates, now)).or(reclaim_plan);
        plan.or_else(|| self.plan_small_files(candidates))
    }

    fn plan_without_reclaim(&self, candidates: &[Candidate], _: i64) -> Option<Plan> {
        let levels = self.levels(candidates);
        let eligible_buckets = levels.iter().enumerate().filter_map(|(level, files)| {
            let bucket = deepest_bucket(files, self.threshold(level), self.overlaps)?;
            Some((level, bucket))
        });
        let (level, bucket) = eligible_buckets
            .max_by_key(|(level, bucket)| (bucket.core.len(), std::cmp::Reverse(*level)))?;
        // Merging fewer SSTables than the threshold would not promote them to the next level.
        let depth_max = self.overlap_max.max(self.threshold(level));
        let mut inputs = oldest_within_depth(bucket.members, depth_max);
        if inputs.len() > INPUTS_MAX {
            inputs = oldest_within_depth(bucket.core, depth_max);
            inputs.truncate(INPUTS_MAX);
        }
        debug_assert!(inputs.len() >= 2, "rewriting one file would not reduce the overlap");
        Some(self.plan_merge(&inputs, Reason::Overlap))
    }

    fn shard_count(&self, inputs: &[&Candidate]) -> u32 {
        self.sharding.shard_count(merged_density(inputs))
    }

    fn pending_compactions(&self, candidates: &[Candidate], _: i64) -> usize {
        let levels = self.levels(candidates);
        let pending_in_level = |(level, files): (usize, &Vec<&Candidate>)| {
            max_depth(files) / self.threshold(level).max(2)
        };
        levels.iter().enumerate().map(pending_in_level).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{file, full_ring};
    use super::*;
    use crate::model::SsTableId;

    const MIB: u64 = 1 << 20;

    fn with_scaling_parameter(scaling: &[i32]) -> UnifiedStrategy {
        let engine = Options { memtable_bytes_max: 4 << 20, ..Options::new("") };
        let table = UnifiedOptions {
            scaling: scaling.to_vec(),
            target_bytes: Some(8 * MIB),
            min_bytes: Some(0),
            base_shards: 1,
            sstable_growth: 0.0,
            ..UnifiedOptions::default()
        };
        UnifiedStrategy::new(&table, &engine)
    }

    #[test]
    fn level_is_compacted_at_threshold() {
        let files: Vec<_> = (0..4).map(|n| full_ring(n, 1)).collect();
        assert_eq!(with_scaling_parameter(&[2]).plan(&files[..3], 0), None);
        let plan = with_scaling_parameter(&[2]).plan(&files, 0).unwrap();
        assert_eq!((plan.inputs.len(), plan.shards, plan.reason), (4, 1, Reason::Overlap));
        assert_eq!(with_scaling_parameter(&[-2]).plan(&files[..2], 0).unwrap().inputs.len(), 2);
    }

    #[test]
    fn different_levels_or_ranges_are_not_merged() {
        let levels = [full_ring(0, 1), full_ring(1, 5), full_ring(2, 20), full_ring(3, 90)];
        assert_eq!(with_scaling_parameter(&[2]).plan(&levels, 0), None);
        let quarter = 1i64 << 62;
        let disjoint: Vec<_> = (-2..2)
            .map(|n| file((n + 9) as u8, 1, n * quarter, n * quarter + (quarter - 1)))
            .collect();
        assert_eq!(with_scaling_parameter(&[2]).plan(&disjoint, 0), None);
    }

    #[test]
    fn small_files_are_merged_although_they_do_not_overlap() {
        let strategy = UnifiedStrategy::new(&UnifiedOptions::default(), &Options::new(""));
        let partition = |n: u8| {
            let file = file(n, 1, n.into(), n.into());
            Candidate { file_bytes: 800, partitions: 1, shards: 1, ..file }
        };
        let files: Vec<_> = (0..4).map(partition).collect();
        assert_eq!(strategy.plan(&files[..3], 0), None);
        assert_eq!(strategy.plan(&files, 0).unwrap().inputs.len(), 4);
    }

    #[test]
    fn each_level_has_its_own_scaling_parameter() {
        // T4, L10, N: the level bounds are 4, 40, 80, 160 MiB and so on.
        let strategy = with_scaling_parameter(&[2, -8, 0]);
        let level = |mib| strategy.level(density(&full_ring(0, mib)));
        assert_eq!([1, 3, 4, 39, 40, 79, 80, 160].map(level), [0, 0, 1, 1, 2, 2, 3, 4]);
        assert_eq!([0, 1, 2, 3].map(|level| strategy.threshold(level)), [4, 2, 2, 2]);
        let two_files = |mib| [full_ring(0, mib), full_ring(1, mib)];
        assert_eq!(strategy.plan(&two_files(1), 0), None);
        assert!(strategy.plan(&two_files(20), 0).is_some());
        assert!(strategy.plan(&two_files(50), 0).is_some());
    }

    /// Merging many disjoint SSTables would achieve nothing.
    #[test]
    fn oversized_bucket_is_reduced_to_overlapping_core() {
        let narrow_file = |n: u16| {
            let from = i64::MIN + (i64::from(n) << 50);
            let mut file = file(0, 1, from, from + (1 << 50) - 1);
            file.id.0[..2].copy_from_slice(&n.to_be_bytes());
            Candidate { file_bytes: MIB >> 13, timestamp_max: 0, ..file }
        };
        let mut files: Vec<_> = (0..1000).map(narrow_file).collect();
        files.push(full_ring(7, 2));
        let plan = with_scaling_parameter(&[-2]).plan(&files, 0).unwrap();
        assert!(plan.inputs.len() == 2 && plan.inputs.contains(&SsTableId([7; 16])));
    }

    #[test]
    fn large_output_is_sharded_and_leveled_by_density() {
        let inputs: Vec<_> = (0..4).map(|n| full_ring(n, 16)).collect();
        let refs: Vec<&Candidate> = inputs.iter().collect();
        assert_eq!(with_scaling_parameter(&[2]).shard_count(&refs), 8);
        let eighth = file(9, 8, i64::MIN, i64::MIN + (1 << 61));
        assert_eq!(
            with_scaling_parameter(&[2]).level(density(&eighth)),
            with_scaling_parameter(&[2]).level(density(&full_ring(9, 64)))
        );
    }

    #[test]
    fn shards_are_compacted_independently() {
        let mut files = vec![];
        for n in 0..4 {
            files.push(file(n, 1, i64::MIN, -1));
            files.push(file(10 + n, 1, 0, i64::MAX));
        }
        let strategy = with_scaling_parameter(&[2]);
        let first = strategy.plan(&files, 0).unwrap();
        assert_eq!(first.inputs.len(), 4);
        files.retain(|file| !first.inputs.contains(&file.id));
        let second = strategy.plan(&files, 0).unwrap();
        assert_eq!(second.inputs.len(), 4);
        files.retain(|file| !second.inputs.contains(&file.id));
        assert!(files.is_empty());
    }

    #[test]
    fn overlap_max_limits_inputs() {
        let files: Vec<_> = (0..50).map(|n| full_ring(n, 1)).collect();
        let plan = with_scaling_parameter(&[0]).plan(&files, 0).unwrap();
        let oldest: Vec<SsTableId> = (0..32).map(|n| SsTableId([n; 16])).collect();
        assert_eq!(plan.inputs, oldest);
        let limited = UnifiedStrategy { overlap_max: 3, ..with_scaling_parameter(&[6]) };
        assert_eq!(limited.plan(&files, 0).unwrap().inputs.len(), 8);
    }

    /// Simulates repeated flushes and compactions, and checks that the overlap depth stays
    /// logarithmic.
    #[test]
    fn read_amplification_is_bounded() {
        for scaling in [&[2][..], &[0], &[-2], &[2, -8], &[6, 0]] {
            let strategy = with_scaling_parameter(scaling);
            let mut files: Vec<Candidate> = Vec::new();
            for n in 0..400u32 {
                files.push(Candidate { id: id(n), timestamp_max: n.into(), ..full_ring(0, 1) });
                while let Some(plan) = strategy.plan(&files, 0) {
                    let (inputs, mut remaining): (Vec<_>, Vec<_>) =
                        files.into_iter().partition(|file| plan.inputs.contains(&file.id));
                    let bytes: u64 = inputs.iter().map(|file| file.file_bytes).sum();
                    let merged = Candidate { id: inputs[0].id, ..full_ring(0, bytes / MIB) };
                    remaining.push(merged);
                    files = remaining;
                }
                assert!(files.len() <= 16, "{} files with W = {scaling:?}", files.len());
            }
        }
    }

    fn id(n: u32) -> SsTableId {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        SsTableId(id)
    }
}
