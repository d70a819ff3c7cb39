//! Finds a group of rows in one SSTable.
//!
//! A lookup in a cached block mostly waits for memory. Each stage therefore runs for the whole
//! group, and prefetches what the next stage reads.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use smallvec::SmallVec;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef, BlockRole};
use super::block_cursor::BlockCursor;
use super::format::composite::put_partition;
use super::format::data_block::{DataBlock, Runs};
use super::metadata::{PinnedMetadata, Probe};
use super::table::SsTable;
use crate::model::memory::prefetch_slice;
use crate::model::{Deletion, PartitionKeyRef, RowKeyRef, RowVersions, Token};

/// Covers the start of a partition, without loading a large value that may not be selected.
const PREFETCH_BYTES: usize = 96;

/// The search for the rows that one partition has in one block.
struct PartitionSearch {
    /// Indexes into [`RowFinder::blocks`], and into that block's partitions.
    block: usize,
    partition: usize,
    /// The rows of the group.
    rows: Range<usize>,
    /// Empty if the block lacks the partition.
    runs: Runs,
}

/// Finds rows in ascending order, and keeps the filter page and the blocks of the last one.
pub(crate) struct RowFinder {
    cursor: BlockCursor,
    /// A token below which further keys are known to lie in the cursor's block.
    block_end: Token,
    target: Vec<u8>,
    blocks: Vec<(BlockRef, Arc<Block>)>,
    searches: Vec<PartitionSearch>,
}

impl RowFinder {
    pub(crate) fn new(table: &Arc<SsTable>) -> RowFinder {
        let cursor =
            BlockCursor::new(table.clone().into(), PinnedMetadata::default(), BlockRole::Lookup);
        RowFinder {
            cursor,
            block_end: Token(i64::MIN),
            target: Vec::new(),
            blocks: Vec::new(),
            searches: Vec::new(),
        }
    }

    pub(crate) fn table(&self) -> &Arc<SsTable> {
        &self.cursor.table
    }

    /// Adds what the SSTable has for each of `keys` to the corresponding `rows`, except for those
    /// whose newer versions make it `is_superseded`.
    pub(crate) fn find(
        &mut self,
        access: &dyn BlockAccess,
        keys: &[RowKeyRef<'_>],
        rows: &mut [RowVersions],
        is_superseded: impl Fn(&SsTable, &RowVersions) -> bool,
    ) -> Result<(), ReadStop> {
        self.searches.clear();
        let mut partition = None;
        let mut deletion = Deletion::NONE;
        for (row, key) in keys.iter().enumerate() {
            if !self.may_contain(access, key)? || is_superseded(self.table(), &rows[row]) {
                continue;
            }
            if self.table().stats().partition_deletions > 0 && partition != Some(key.partition) {
                if partition.replace(key.partition).is_none() {
                    // The previous group may have left the partition's first block.
                    self.block_end = Token(i64::MIN);
                }
                deletion = self.partition_deletion(access, key.partition)?;
            }
            rows[row].cover(deletion);
            self.seek(access, key.partition, key.position)?;
            let Some(current) = &self.cursor.current else { continue };
            if self.blocks.last().is_none_or(|(_, last)| !Arc::ptr_eq(last, &current.data)) {
                self.blocks.push((current.block_ref, current.data.clone()));
            }
            let block = self.blocks.len() - 1;
            if let Some(last) = self.searches.last_mut()
                && (last.block, last.rows.end) == (block, row)
                && keys[row - 1].partition == key.partition
            {
                last.rows.end += 1;
                continue;
            }
            let runs = Runs::default();
            self.searches.push(PartitionSearch { block, partition: 0, rows: row..row + 1, runs });
        }
        for (_, block) in &self.blocks {
            if let Ok(data) = block.data() {
                data.prefetch_directory();
            }
        }
        self.run_stage(|search, data| search.find_partition(data, &keys[search.rows.start]))?;
        self.run_stage(|search, data| search.find_runs(data, &keys[search.rows.start]))?;
        self.searches.retain(|search| search.runs.count() > 0);
        // For each row, the bytes of the only run that can have it.
        let mut runs: SmallVec<Range<usize>, 32> = std::iter::repeat_n(0..0, keys.len()).collect();
        self.run_stage(|search, data| {
            for row in search.rows.clone() {
                runs[row] = search.find_run(data, keys[row].position)?;
            }
            Ok(())
        })?;
        self.run_stage(|search, data| {
            for row in search.rows.clone() {
                let (version, deletion) = data.find_row(runs[row].clone(), keys[row].position)?;
                rows[row].cover(deletion);
                if let Some(version) = version {
                    rows[row].versions.push(data.content().subslice(version));
                }
            }
            Ok(())
        })?;
        self.blocks.clear();
        Ok(())
    }

    fn may_contain(
        &mut self,
        access: &dyn BlockAccess,
        key: &RowKeyRef<'_>,
    ) -> Result<bool, ReadStop> {
        let BlockCursor { table, metadata, .. } = &mut self.cursor;
        let stats = table.stats();
        let token = key.partition.token;
        // The filter cannot save a block here.
        if token <= self.block_end {
            return Ok(true);
        }
        let spans_position = stats.positions.as_ref().is_some_and(|(low, high)| {
            low.as_bytes() <= key.position && key.position <= high.as_bytes()
        });
        if !stats.spans_token(token) || (!spans_position && stats.partition_deletions == 0) {
            return Ok(false);
        }
        Ok(metadata.probe(table, access, token)? != Probe::Absent)
    }

    /// Moves to the block for `position` in `partition`, which must not precede the previous one.
    #[inline(always)]
    fn seek(
        &mut self,
        access: &dyn BlockAccess,
        partition: PartitionKeyRef<'_>,
        position: &[u8],
    ) -> Result<(), ReadStop> {
        if partition.token < self.block_end {
            return Ok(());
        }
        self.target.clear();
        put_partition(&mut self.target, partition);
        self.target.extend_from_slice(position);
        self.cursor.seek(access, &self.target)?;
        self.block_end = self.cursor.next_token_floor().unwrap_or(partition.token);
        Ok(())
    }

    fn partition_deletion(
        &mut self,
        access: &dyn BlockAccess,
        key: PartitionKeyRef<'_>,
    ) -> Result<Deletion, ReadStop> {
        self.seek(access, key, &[])?;
        self.cursor.with_data(|data| match data.find(key.token, key.key)? {
            Some(partition) => Ok(data.partition(partition)?.deletion),
            None => Ok(Deletion::NONE),
        })
    }

    #[inline(always)]
    fn run_stage(
        &mut self,
        mut stage: impl FnMut(&mut PartitionSearch, &DataBlock) -> Result<(), CodecError>,
    ) -> Result<(), ReadStop> {
        for search in &mut self.searches {
            let (block_ref, block) = &self.blocks[search.block];
            let result = block.data().and_then(|data| stage(search, data));
            result.map_err(|error| self.cursor.corruption_error(*block_ref, error))?;
        }
        Ok(())
    }
}

impl PartitionSearch {
    fn find_partition(&mut self, data: &DataBlock, key: &RowKeyRef<'_>) -> Result<(), CodecError> {
        self.partition = data.token_lower_bound(key.partition.token)?;
        if self.partition < data.partition_count() {
            let bytes = data.partition_bytes(self.partition)?;
            prefetch_slice(&bytes[..bytes.len().min(PREFETCH_BYTES)]);
            // Small cells may also follow a large value.
            prefetch_slice(&bytes[bytes.len().saturating_sub(1)..]);
        }
        Ok(())
    }

    fn find_runs(&mut self, data: &DataBlock, key: &RowKeyRef<'_>) -> Result<(), CodecError> {
        let (partition, is_match) =
            data.key_lower_bound(self.partition, key.partition.token, key.partition.key)?;
        if is_match {
            self.runs = data.runs(partition, data.partition(partition)?.entries_start)?;
            data.prefetch_run_starts(&self.runs)?;
        }
        Ok(())
    }

    fn find_run(&self, data: &DataBlock, position: &[u8]) -> Result<Range<usize>, CodecError> {
        if self.runs.count() == 1 {
            return data.run(&self.runs, 0);
        }
        let run = data.run(&self.runs, data.find_run(&self.runs, position)?)?;
        prefetch_slice(data.bytes(run.clone()));
        Ok(run)
    }
}
