//! Reads of a partition whose block is known, without the index.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef};
use super::table::SsTable;
use crate::error::Result;
use crate::model::{Entry, RowRef};

fn unpack_range(bounds: u64) -> Range<usize> {
    (bounds >> 32) as usize..bounds as u32 as usize
}

/// The value of the only cell in a block.
pub(crate) struct IsolatedValue {
    block: Arc<Block>,
    /// Offsets in the block's content.
    range: Range<usize>,
}

impl IsolatedValue {
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        let content = self.block.data().map_or(&[][..], |data| data.content().as_bytes());
        content.get(self.range.clone()).unwrap_or_default()
    }
}

impl SsTable {
    /// Returns the static value of the partition that
    /// [`write_isolated`](super::SsTableWriter::write_isolated) stored at a location.
    ///
    /// Only the first call for a cached block parses it. A vector search reads hundreds of blocks,
    /// and would wait for the memory of each one's header and directory.
    ///
    /// # Errors
    ///
    /// Reports corruption if that partition does not have the key `key`.
    #[inline]
    pub(crate) fn read_isolated(
        &self,
        access: &dyn BlockAccess,
        (offset, stored_len): (u64, u32),
        key: &[u8],
    ) -> Result<IsolatedValue, ReadStop> {
        let block_ref = self.block_ref(offset, stored_len);
        let block = access.block(self, block_ref)?;
        let mut bounds = block.isolated_value.load(Ordering::Relaxed);
        if bounds == 0 {
            let range = self.find_value(&block, block_ref, key)?;
            bounds = (range.start as u64) << 32 | range.end as u64;
            block.isolated_value.store(bounds, Ordering::Relaxed);
        }
        Ok(IsolatedValue { block, range: unpack_range(bounds) })
    }

    fn find_value(&self, block: &Block, block_ref: BlockRef, key: &[u8]) -> Result<Range<usize>> {
        let corrupt = |error| self.block_error(block_ref, error);
        let misplaced = || self.invalid_block(block_ref, "partition at its recorded location");
        let data = block.data().map_err(corrupt)?;
        let partition = data.partition(0).map_err(corrupt)?;
        if data.bytes(partition.key) != key {
            return Err(misplaced());
        }
        let row = data.bytes(partition.static_row.ok_or_else(misplaced)?);
        let Some(Entry::Cell(cell)) = RowRef::parse(row)?.entries().next().transpose()? else {
            return Err(misplaced());
        };
        let start = cell.value.as_ptr().addr().checked_sub(data.content().as_ptr().addr());
        let start = start.ok_or_else(misplaced)?;
        Ok(start..start + cell.value.len())
    }
}
