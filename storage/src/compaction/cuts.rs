//! Cutting compaction output at ring boundaries, so that a file moves between nodes whole.
//!
//! Output is cut at the ring's tokens, and on the grid from which new tokens are chosen. With too
//! little data the grid is coarsened, and with less the output is not cut. Cuts do not affect
//! levels, because a piece is as dense as the data that it was cut from.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::expiry::DataBounds;
use super::overlaps::max_depth;
use super::planner::candidate;
use super::shards::{last_token_of_shard, prev_power_of_two};
use super::strategy::Reason;
use crate::engine::{EngineInner, TableView};
use crate::error::Result;
use crate::model::Token;
use crate::sstable::SsTable;

/// Every SSTable holds a file descriptor, so the minimum size grows with the table. A cut at ring
/// tokens, or on the grid, leaves files of which this many would hold the whole table.
const RANGE_FILES_MAX: u64 = 16_384;
const GRID_FILES_MAX: u64 = 2_048;
/// Major compactions and cleanups are rare, so they can afford this many times more files.
const RARE_COMPACTION_DIVISOR: u64 = 4;
/// An index query searches every file in its token range, so indexed tables get larger files.
const INDEXED_TABLE_FACTOR: u64 = 16;
/// With fewer partitions, the density of files varies so much that many fall to a lower level and
/// are rewritten too often.
const FILE_PARTITIONS_MIN: u64 = 32;

/// The tokens after which ownership changes now, or may change later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingBoundaries {
    /// Ascending. The last one is the maximum token.
    range_ends: Arc<[Token]>,
    /// A power of two, at least 2.
    grid_shards: u32,
}

impl RingBoundaries {
    /// Creates the boundaries of a ring whose future tokens are each the last one of a shard, out of
    /// `grid_shards` equal shards. That number is rounded down to a power of two.
    pub fn new(tokens: impl IntoIterator<Item = Token>, grid_shards: u32) -> RingBoundaries {
        let mut range_ends = BTreeSet::from_iter(tokens);
        range_ends.insert(Token(i64::MAX));
        let grid_shards = prev_power_of_two(f64::from(grid_shards)).max(2);
        RingBoundaries { range_ends: range_ends.into_iter().collect(), grid_shards }
    }

    /// Returns how many pieces as wide as that of `token` would fill the ring; at least 2.
    pub(super) fn equivalent_shards(&self, token: Token) -> u32 {
        let shard_width = u64::MAX / u64::from(self.grid_shards);
        let shard_end = last_token_of_shard(token, self.grid_shards);
        let shard_start = Token(shard_end.0.saturating_sub_unsigned(shard_width));
        let start = shard_start.max(self.range_start(self.range_index(token)));
        debug_assert!(start <= token && token <= self.next(token), "a piece holds its token");
        let shards = u64::MAX / self.next(token).0.abs_diff(start.0).max(1);
        u32::try_from(shards).unwrap_or(u32::MAX)
    }

    /// Returns the first boundary at or after `token`.
    pub(super) fn next(&self, token: Token) -> Token {
        self.range_ends[self.range_index(token)].min(last_token_of_shard(token, self.grid_shards))
    }

    fn range_index(&self, token: Token) -> usize {
        self.range_ends.partition_point(|end| *end < token)
    }

    fn range_start(&self, index: usize) -> Token {
        if index == 0 { Token(i64::MIN) } else { Token(self.range_ends[index - 1].0 + 1) }
    }

    /// Returns the boundaries at which to cut the output of merging `inputs`, or `None` if the files
    /// would be too small. Blocks on disk I/O.
    pub(super) fn for_output(
        &self,
        engine: &EngineInner,
        view: &TableView,
        inputs: &[Arc<SsTable>],
        reason: Reason,
    ) -> Result<Option<RingBoundaries>> {
        let mut bytes_min = engine.options.cut_bytes_min;
        if matches!(reason, Reason::Manual | Reason::Cleanup) {
            bytes_min /= RARE_COMPACTION_DIVISOR;
        }
        if !view.indexes.is_empty() {
            bytes_min = bytes_min.saturating_mul(INDEXED_TABLE_FACTOR);
        }
        let table_bytes = view.sstables.bytes();
        let bytes: u64 = inputs.iter().map(|file| file.file_bytes()).sum();
        if !matches!(reason, Reason::Manual | Reason::Cleanup | Reason::Window) {
            // Simulations scale the minimum size down to a few rows, and this limit with it.
            let partitions_min = FILE_PARTITIONS_MIN.min(bytes_min >> 10);
            bytes_min = bytes_min.max(bytes / merged_partitions(inputs) * partitions_min);
        }
        let ranges_max = bytes / bytes_min.max(table_bytes / RANGE_FILES_MAX).max(1);
        let Some(fraction) = self.occupied_fraction(engine, inputs, ranges_max)? else {
            return Ok(None);
        };
        let shard_bytes_min = bytes_min.max(table_bytes / GRID_FILES_MAX).max(1);
        let shards = prev_power_of_two(bytes as f64 / fraction / shard_bytes_min as f64);
        let grid_shards = shards.clamp(2, self.grid_shards);
        debug_assert!(
            grid_shards.is_power_of_two(),
            "a coarser grid shares its cuts with the finer"
        );
        Ok(Some(RingBoundaries { range_ends: self.range_ends.clone(), grid_shards }))
    }

    /// Returns the fraction of the ring in which `files` have data, or `None` if it comprises more
    /// than `ranges_max` ranges. In a large cluster, most ranges that a file spans are empty.
    fn occupied_fraction(
        &self,
        engine: &EngineInner,
        files: &[Arc<SsTable>],
        ranges_max: u64,
    ) -> Result<Option<f64>> {
        let mut occupied = BTreeSet::new();
        let mut lowest = Token(i64::MAX);
        let mut highest = Token(i64::MIN);
        for file in files {
            let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(file);
            lowest = lowest.min(token_min);
            highest = highest.max(token_max);
            let mut index = self.range_index(token_min);
            let last_index = self.range_index(token_max);
            occupied.extend([index, last_index]);
            while index < last_index && occupied.len() as u64 <= ranges_max {
                if !occupied.contains(&index) {
                    let next = engine.next_token(file, self.range_start(index))?;
                    index = self.range_index(next.unwrap_or(token_max));
                    occupied.insert(index);
                }
                index += 1;
            }
        }
        if occupied.len() as u64 > ranges_max {
            return Ok(None);
        }
        let mut tokens = 0.0;
        for index in occupied {
            let first = self.range_start(index).max(lowest);
            let last = self.range_ends[index].min(highest);
            tokens += last.0.abs_diff(first.0) as f64 + 1.0;
        }
        Ok(Some(tokens / 2f64.powi(64)))
    }
}

/// Estimates the partitions after a merge, at least 1, assuming that overlapping files share theirs.
fn merged_partitions(files: &[Arc<SsTable>]) -> u64 {
    let files = Vec::from_iter(files.iter().map(|file| candidate(file)));
    let partitions: u64 = files.iter().map(|file| file.partitions).sum();
    let depth = max_depth(&Vec::from_iter(&files)).max(1);
    (partitions / depth as u64).max(1)
}
