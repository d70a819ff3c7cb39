//! Finds a group of rows in one SSTable.
//!
//! A lookup in a cached block mostly waits for memory. Each stage therefore runs for the whole
//! group, and prefetches what the next stage reads.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef};
use super::block_cursor::BlockCursor;
use super::format::composite::put_partition;
use super::format::data_block::DataBlock;
use super::metadata::{LoadWholeFilter, PinnedMetadata, Probe};
use super::slice_read::with_data_block;
use super::table::SsTable;
use crate::model::memory::prefetch_slice;
use crate::model::{Deletion, PartitionKeyRef, RowKeyRef, RowVersions, Token};

/// Covers the start of a partition, without loading a large value that may not be selected.
const PREFETCH_BYTES: usize = 96;

/// The state of the search for one row.
struct RowSearch {
    /// Indexes into the group, into [`RowFinder::blocks`], and into that block's partitions.
    row: usize,
    block: usize,
    partition: usize,
    /// The bytes of the only run that can have the row.
    run: Range<usize>,
}

/// Finds rows in ascending order, and keeps the filter page and the blocks of the last one.
pub(crate) struct RowFinder {
    cursor: BlockCursor,
    /// A token below which further keys are known to lie in the cursor's block.
    block_end: Token,
    target: Vec<u8>,
    blocks: Vec<(BlockRef, Arc<Block>)>,
    searches: Vec<RowSearch>,
}

impl RowFinder {
    pub(crate) fn new(table: &Arc<SsTable>) -> RowFinder {
        RowFinder {
            cursor: BlockCursor::new(table.clone(), PinnedMetadata::default()),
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
                partition = Some(key.partition);
                deletion = self.partition_deletion(access, key.partition)?;
            }
            rows[row].cover(deletion);
            self.seek(access, key.partition, key.position)?;
            let Some(current) = &self.cursor.current else { continue };
            if self.blocks.last().is_none_or(|(last, _)| !last.is_same_block(current.block_ref)) {
                self.blocks.push((current.block_ref, current.data.clone()));
                if let Ok(data) = current.data.data() {
                    data.prefetch_directory();
                }
            }
            let block = self.blocks.len() - 1;
            self.searches.push(RowSearch { row, block, partition: 0, run: 0..0 });
        }
        self.run_stage(|search, data| search.find_partition(data, &keys[search.row]))?;
        self.run_stage(|search, data| search.find_run(data, &keys[search.row]))?;
        self.run_stage(|search, data| {
            let (row, deletion) = data.find_row(search.run.clone(), keys[search.row].position)?;
            rows[search.row].cover(deletion);
            if let Some(row) = row {
                rows[search.row].versions.push(data.content().subslice(row));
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
        if token < self.block_end {
            return Ok(true);
        }
        let spans_token = stats
            .keys
            .as_ref()
            .is_some_and(|(low, high)| low.token <= token && token <= high.token);
        let spans_position = stats.positions.as_ref().is_some_and(|(low, high)| {
            low.as_bytes() <= key.position && key.position <= high.as_bytes()
        });
        if !spans_token || (!spans_position && stats.partition_deletions == 0) {
            return Ok(false);
        }
        Ok(metadata.probe(table, access, token, LoadWholeFilter::Amortized)? != Probe::Absent)
    }

    /// Moves to the block for `position` in `partition`, which must not precede the previous one.
    fn seek(
        &mut self,
        access: &dyn BlockAccess,
        partition: PartitionKeyRef<'_>,
        position: &[u8],
    ) -> Result<(), ReadStop> {
        if partition.token < self.block_end {
            return Ok(());
        }
        let offset = |cursor: &BlockCursor| Some(cursor.current.as_ref()?.block_ref.offset);
        let previous = offset(&self.cursor);
        self.target.clear();
        put_partition(&mut self.target, partition);
        self.target.extend_from_slice(position);
        // Reading the last token waits for memory, which pays only if keys share the block.
        if self.cursor.seek(access, &self.target)? && offset(&self.cursor) == previous {
            self.block_end =
                with_data_block(&self.cursor, |data| data.token(data.partition_count() - 1))?;
        }
        Ok(())
    }

    fn partition_deletion(
        &mut self,
        access: &dyn BlockAccess,
        key: PartitionKeyRef<'_>,
    ) -> Result<Deletion, ReadStop> {
        // The previous group may have left the partition's first block.
        self.block_end = Token(i64::MIN);
        self.seek(access, key, &[])?;
        with_data_block(&self.cursor, |data| match data.find(key.token, key.key)? {
            Some(partition) => Ok(data.partition(partition)?.deletion),
            None => Ok(Deletion::NONE),
        })
    }

    #[inline(always)]
    fn run_stage(
        &mut self,
        mut stage: impl FnMut(&mut RowSearch, &DataBlock) -> Result<(), CodecError>,
    ) -> Result<(), ReadStop> {
        for search in &mut self.searches {
            let (block_ref, block) = &self.blocks[search.block];
            let result = block.data().and_then(|data| stage(search, data));
            result.map_err(|error| self.cursor.corruption_error(*block_ref, error))?;
        }
        Ok(())
    }
}

impl RowSearch {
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

    fn find_run(&mut self, data: &DataBlock, key: &RowKeyRef<'_>) -> Result<(), CodecError> {
        let (partition, is_match) =
            data.key_lower_bound(self.partition, key.partition.token, key.partition.key)?;
        if !is_match {
            return Ok(());
        }
        let runs = data.runs(partition, data.partition(partition)?.entries_start)?;
        if runs.count() > 0 {
            self.run = data.run(&runs, data.find_run(&runs, key.position)?)?;
        }
        if runs.count() > 1 {
            prefetch_slice(data.bytes(self.run.clone()));
        }
        Ok(())
    }
}
