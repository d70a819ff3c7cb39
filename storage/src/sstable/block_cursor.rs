//! Block-level cursor: seeks through the index and steps between adjacent data blocks.
//!
//! The cursor pins its most recent index block and data block. A call that is retried after a
//! missing block does not need to look them up again, so it makes progress with any cache size.

use std::cmp::Ordering;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef};
use super::format::index_block::IndexEntry;
use super::table::SsTable;
use crate::error::Error;

/// Maximum bytes per readahead. A single block may exceed it.
const READAHEAD_BYTES_MAX: u64 = 1 << 20;

/// A pinned index block.
struct Leaf {
    number: usize,
    block_ref: BlockRef,
    block: Arc<Block>,
}

/// A pinned data block and its position in the index.
pub(super) struct CurrentBlock {
    leaf: Leaf,
    entry: usize,
    pub block_ref: BlockRef,
    pub data: Arc<Block>,
    /// Clustered rows in all preceding blocks.
    pub rows_before: u64,
}

/// A position in an SSTable's sequence of data blocks.
pub(super) struct BlockCursor {
    pub table: Arc<SsTable>,
    /// The most recently used index block, if it differs from that of `current`.
    leaf: Option<Leaf>,
    pub current: Option<CurrentBlock>,
    separator: Vec<u8>,
}

impl BlockCursor {
    pub(super) fn new(table: Arc<SsTable>) -> BlockCursor {
        BlockCursor { table, leaf: None, current: None, separator: Vec::new() }
    }

    /// Adds the file location to an error from decoding a block.
    pub(super) fn error(&self, block_ref: BlockRef, error: CodecError) -> ReadStop {
        ReadStop::Error(self.table.block_error(block_ref, error))
    }

    /// Returns the index block `number`, loading and pinning it if necessary.
    fn leaf(&mut self, access: &dyn BlockAccess, number: usize) -> Result<&Leaf, ReadStop> {
        let is_target = |leaf: &Leaf| leaf.number == number;
        let is_current = self.current.as_ref().is_some_and(|position| is_target(&position.leaf));
        if !is_current && !self.leaf.as_ref().is_some_and(is_target) {
            let entry = self.table.top_index().entry(number);
            let entry =
                entry.ok_or_else(|| Error::corrupt("SSTable, section index: no such entry"))?;
            let block_ref = self.table.block_ref(entry.offset, entry.stored_len);
            self.leaf =
                Some(Leaf { number, block_ref, block: access.block(&self.table, block_ref)? });
        }
        let pinned = if is_current {
            self.current.as_ref().map(|position| &position.leaf)
        } else {
            self.leaf.as_ref()
        };
        pinned.ok_or_else(|| Error::corrupt("SSTable, section index: no such entry").into())
    }

    /// Seeks to the data block that contains the first entry at or after `target`, or to the block
    /// just before it. Returns `false` if the SSTable has no blocks.
    pub(super) fn seek(
        &mut self,
        access: &dyn BlockAccess,
        target: &[u8],
    ) -> Result<bool, ReadStop> {
        let top = self.table.top_index();
        if top.count() == 0 {
            return Ok(false);
        }
        let number = top.search(target);
        let leaf = self.leaf(access, number)?;
        let block_ref = leaf.block_ref;
        let location = leaf.block.index().and_then(|index| index.search(target));
        let (entry, location) = location.map_err(|e| self.error(block_ref, e))?;
        self.enter(access, number, entry, location)?;
        Ok(true)
    }

    /// Moves to a data block of a pinned index block.
    fn enter(
        &mut self,
        access: &dyn BlockAccess,
        number: usize,
        entry: usize,
        location: IndexEntry,
    ) -> Result<(), ReadStop> {
        let block_ref = self.table.block_ref(location.offset, location.stored_len);
        if self.current.as_ref().is_some_and(|position| position.block_ref == block_ref) {
            return Ok(());
        }
        let data = access.block(&self.table, block_ref)?;
        data.data().map_err(|e| self.error(block_ref, e))?;
        let old = self.current.take().map(|position| position.leaf);
        let leaf = old.filter(|leaf| leaf.number == number).or_else(|| self.leaf.take());
        let leaf = leaf.ok_or_else(|| Error::corrupt("SSTable, section index: no such entry"))?;
        self.current =
            Some(CurrentBlock { leaf, entry, block_ref, data, rows_before: location.rows_before });
        Ok(())
    }

    /// Returns up to `count` data blocks in read order, starting at `block` and limited to one
    /// pinned index block. Returns an empty list if no pinned index block contains `block`.
    pub(super) fn readahead(&self, block: BlockRef, forward: bool, count: usize) -> Vec<BlockRef> {
        let leaves = self.leaf.iter().chain(self.current.as_ref().map(|position| &position.leaf));
        for index in leaves.filter_map(|leaf| leaf.block.index().ok()) {
            let Some(first) = index.find_offset(block.offset) else {
                continue;
            };
            let steps = 0..count.min(index.count());
            let numbers = steps.map_while(|step| match forward {
                true => Some(first + step).filter(|number| *number < index.count()),
                false => first.checked_sub(step),
            });
            let locations = numbers.map_while(|number| index.location(number).ok());
            let mut bytes = 0;
            let bounded = locations.take_while(|position| {
                let first = bytes == 0;
                bytes += u64::from(position.stored_len);
                first || bytes <= READAHEAD_BYTES_MAX
            });
            return bounded
                .map(|position| self.table.block_ref(position.offset, position.stored_len))
                .collect();
        }
        Vec::new()
    }

    /// Returns the index block number and entry of the adjacent data block.
    fn neighbor(&self, forward: bool) -> Result<Option<(usize, Option<usize>)>, ReadStop> {
        let Some(position) = &self.current else {
            return Ok(None);
        };
        let number = position.leaf.number;
        let index =
            position.leaf.block.index().map_err(|e| self.error(position.leaf.block_ref, e))?;
        Ok(match forward {
            true if position.entry + 1 < index.count() => Some((number, Some(position.entry + 1))),
            true if number + 1 < self.table.top_index().count() => Some((number + 1, Some(0))),
            false if position.entry > 0 => Some((number, Some(position.entry - 1))),
            // `None` selects the last entry of the previous index block.
            false if number > 0 => Some((number - 1, None)),
            _ => None,
        })
    }

    /// Moves to the next or previous data block. Returns `false` if there is none.
    pub(super) fn step(
        &mut self,
        access: &dyn BlockAccess,
        forward: bool,
    ) -> Result<bool, ReadStop> {
        let Some((number, entry)) = self.neighbor(forward)? else {
            return Ok(false);
        };
        let leaf = self.leaf(access, number)?;
        let block_ref = leaf.block_ref;
        let location = leaf.block.index().and_then(|index| {
            let entry = entry.unwrap_or(index.count().saturating_sub(1));
            Ok((entry, index.location(entry)?))
        });
        let (entry, location) = location.map_err(|e| self.error(block_ref, e))?;
        self.enter(access, number, entry, location)?;
        Ok(true)
    }

    /// Compares the current block's separator with `target`. The block's entries sort at or after
    /// the separator, and all earlier entries before it.
    pub(super) fn compare_start(&mut self, target: &[u8]) -> Result<Ordering, ReadStop> {
        match &self.current {
            None => Ok(Ordering::Less),
            Some(position) => {
                let (number, entry) = (position.leaf.number, position.entry);
                self.compare(number, entry, target)
            }
        }
    }

    /// Like `compare_start`, for the next data block. Returns `Greater` if there is none.
    pub(super) fn compare_next(&mut self, target: &[u8]) -> Result<Ordering, ReadStop> {
        match self.neighbor(true)? {
            Some((number, Some(entry))) => self.compare(number, entry, target),
            _ => Ok(Ordering::Greater),
        }
    }

    fn compare(
        &mut self,
        number: usize,
        entry: usize,
        target: &[u8],
    ) -> Result<Ordering, ReadStop> {
        // An index block's first separator is also in the top-level index.
        if entry == 0 {
            return Ok(self.table.top_index().separator(number).cmp(target));
        }
        let Some(leaf) = self.current.as_ref().map(|position| &position.leaf) else {
            return Ok(Ordering::Less);
        };
        debug_assert_eq!(leaf.number, number);
        let read = leaf.block.index().and_then(|index| index.entry(entry, &mut self.separator));
        read.map_err(|e| self.error(leaf.block_ref, e))?;
        Ok(self.separator.as_slice().cmp(target))
    }
}
