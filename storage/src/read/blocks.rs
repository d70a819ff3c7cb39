//! Blocks that a read is waiting for, and blocks pinned on its behalf.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::Result;
use crate::index::IndexFile;
use crate::model::{ColumnSet, LARGE_ROW_BYTES};
use crate::sstable::{
    Admission, Block, BlockAccess, BlockCache, BlockRef, CacheAccess, ReadReservation, ReadStop,
    SsTable,
};
use helenus_platform::stripe::LocalArc;

/// Twice the size that a block of small rows can reach by default.
const LARGE_BLOCK_BYTES: u64 = 64 << 10;

/// Blocks that must be fetched before a read can resume.
#[derive(Default)]
pub struct BlockList {
    /// Each block with its file, and with the index file if it is one.
    blocks: Vec<(LocalArc<SsTable>, BlockRef, Option<Arc<IndexFile>>)>,
    admission: Admission,
    is_for_scan: bool,
}

impl BlockList {
    pub(super) fn set_reader(&mut self, admission: Admission, is_scan: bool) {
        self.admission = admission;
        self.is_for_scan = is_scan;
    }

    /// Returns whether a scan needs the blocks: a range read without an index that has already
    /// exhausted a budget.
    pub fn is_for_scan(&self) -> bool {
        self.is_for_scan
    }

    /// Returns whether a block probably holds a large row, whose read reserves memory. Only the read
    /// reveals a block's size, so this assumes the compression ratio of its file.
    pub fn has_large_row(&self) -> bool {
        self.blocks.iter().any(|(table, block, _)| {
            let stats = table.stats();
            let ratio = (stats.uncompressed_bytes / table.file_bytes().max(1)).max(1);
            let estimated_bytes = u64::from(block.stored_len).saturating_mul(ratio);
            stats.largest_row_bytes >= LARGE_ROW_BYTES as u64
                && (estimated_bytes >= LARGE_BLOCK_BYTES || block.is_joined())
        })
    }

    /// Returns the number of blocks.
    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Returns whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(crate) fn push(&mut self, table: LocalArc<SsTable>, block: BlockRef) {
        self.blocks.push((table, block, None));
    }

    pub(crate) fn push_index_block(&mut self, file: &Arc<IndexFile>, block: BlockRef) {
        self.blocks.push((file.sstable.clone().into(), block, Some(file.clone())));
    }
}

impl std::fmt::Debug for BlockList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let blocks = self.blocks.iter().map(|(table, block, _)| (table.id(), block));
        f.debug_list().entries(blocks).finish()
    }
}

/// Blocks fetched for one read. They stay pinned until the read advances past the miss, which
/// guarantees progress however small the cache is.
#[derive(Default)]
pub(crate) struct PinnedBlocks {
    blocks: Vec<(BlockRef, Arc<Block>)>,
    memory: Mutex<Option<Box<ReadReservation>>>,
}

impl PinnedBlocks {
    /// Reads and pins the listed blocks. Blocks on disk I/O.
    ///
    /// Stops after a large block, so that the read can release it before it requests the others
    /// again.
    pub(crate) fn fetch(&mut self, list: BlockList, cache: &BlockCache) -> Result<()> {
        for (table, block, index_file) in list.blocks {
            let is_sstable_block = index_file.is_none();
            table.read_ahead_after_miss(block);
            let data = match index_file {
                None => table.read_block_reserving(block, &|bytes| self.reserve(cache, bytes))?,
                Some(file) => match table.read_block(block) {
                    Ok(data) => data,
                    Err(error) if error.kind().is_shortage() => return Err(error),
                    // The read continues without the index.
                    Err(error) => {
                        file.fail(error);
                        continue;
                    }
                },
            };
            let data = cache.admit(&table, block, data, list.admission)?;
            let bytes = data.heap_bytes();
            self.blocks.push((block, data));
            if is_sstable_block && bytes >= LARGE_ROW_BYTES {
                // A step of one SSTable may need several of its blocks, but none of another's.
                self.blocks.retain(|(other, data)| {
                    other.table == block.table
                        || data.heap_bytes() < LARGE_ROW_BYTES
                        || data.data().is_err()
                });
                break;
            }
        }
        Ok(())
    }

    /// See [`BlockAccess::reserve`].
    #[cold]
    fn reserve(&self, cache: &BlockCache, bytes: usize) -> Result<()> {
        let mut memory = self.memory.lock();
        let reservation =
            memory.get_or_insert_with(|| Box::new(ReadReservation::new(cache.large_rows())));
        let result = reservation.grow(bytes);
        if result.is_err() {
            *memory = None;
        }
        result
    }

    /// Releases the memory of a read that has ended.
    #[inline]
    pub(crate) fn release_memory(&mut self) {
        *self.memory.get_mut() = None;
    }

    pub(crate) fn clear(&mut self) {
        self.blocks.clear();
    }
}

/// Non-blocking block access that checks the pinned blocks before the cache.
pub(crate) struct PinnedAccess<'a> {
    pub(super) pinned: &'a PinnedBlocks,
    pub(super) cache: CacheAccess<'a>,
}

impl BlockAccess for PinnedAccess<'_> {
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop> {
        let mut pinned = self.pinned.blocks.iter();
        if let Some((_, data)) = pinned.find(|(block_ref, _)| block_ref.is_same_block(block)) {
            return Ok(data.clone());
        }
        self.cache.block(table, block)
    }

    fn columns(&self) -> &ColumnSet {
        self.cache.columns()
    }

    fn reserve(&self, bytes: usize) -> Result<()> {
        self.pinned.reserve(self.cache.cache(), bytes)
    }
}
