//! Reads of a partition whose block is known, without the index.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef, Content};
use super::table::SsTable;
use crate::error::Result;
use crate::model::{Entry, RowRef};

/// A bundle may lack one in this many of its values.
const BUNDLE_GAP_DIVISOR: usize = 8;

/// The values of consecutive isolated blocks, cached as one entry.
///
/// A lookup in the cache waits for memory several times. A reader of hundreds of cached values
/// needs only a few lookups once they are bundled.
pub(crate) struct Bundle(Arc<Block>);

impl Bundle {
    /// Returns a value, or `None` if it must be read from its own block.
    #[inline]
    pub(crate) fn value(&self, index: usize) -> Option<&[u8]> {
        let Content::Bundle(values) = &self.0.content else { return None };
        values.get(index)?.as_deref()
    }
}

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

    /// Returns the bundle whose first block is at `first_offset`, if it is cached.
    pub(crate) fn cached_bundle(&self, first_offset: u64) -> Option<Bundle> {
        self.metadata.cache.get(self.bundle_ref(first_offset)).map(Bundle)
    }

    /// Bundles the blocks at `locations` if nearly all have been read, and the cache has free space.
    /// A full cache must be able to evict them one by one. Does no I/O.
    pub(crate) fn try_bundle(&self, locations: &[(u64, u32)]) {
        let cache = &self.metadata.cache;
        let Some((first_offset, _)) = locations.first().filter(|_| cache.has_free_space()) else {
            return;
        };
        let mut parts = Vec::new();
        let mut values = Vec::new();
        for (offset, stored_len) in locations {
            let block_ref = self.block_ref(*offset, *stored_len);
            let value = cache.peek(block_ref).and_then(|block| {
                let range = unpack_range(block.isolated_value.load(Ordering::Relaxed));
                let content = block.data().ok().filter(|_| range.end > 0)?.content();
                Some(content.subslice(range))
            });
            parts.extend(value.is_some().then_some(block_ref));
            values.push(value);
            if values.len() - parts.len() > locations.len() / BUNDLE_GAP_DIVISOR {
                return;
            }
        }
        let bundle = Block::new(Content::Bundle(values.into()));
        if bundle.heap_bytes() as u64 <= cache.entry_bytes_max() {
            cache.combine(&parts, self.bundle_ref(*first_offset), bundle);
        }
    }

    /// No block starts one byte after another.
    fn bundle_ref(&self, first_offset: u64) -> BlockRef {
        self.block_ref(first_offset.saturating_add(1), 0)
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
