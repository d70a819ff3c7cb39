//! Block-level cursor: seeks through the index and steps between adjacent data blocks.
//!
//! The cursor pins the summary, and its most recent index block and data block. A call that is
//! retried after a missing block does not need to look them up again, so it makes progress with any
//! cache size.

use std::cmp::Ordering;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef, BlockRole};
use super::format::index_block::IndexEntry;
use super::format::top_index::TopIndex;
use super::metadata::PinnedMetadata;
use super::table::SsTable;
use crate::error::Error;
use crate::model::Token;

/// A pinned index block.
struct PinnedIndexBlock {
    leaf_index: usize,
    block_ref: BlockRef,
    block: Arc<Block>,
}

/// A pinned data block and its position in the index.
pub(super) struct CurrentBlock {
    leaf: PinnedIndexBlock,
    entry: usize,
    pub block_ref: BlockRef,
    pub data: Arc<Block>,
}

/// A position in an SSTable's sequence of data blocks.
pub(super) struct BlockCursor {
    pub table: Arc<SsTable>,
    pub metadata: PinnedMetadata,
    /// The most recently used index block, if it differs from that of `current`.
    leaf: Option<PinnedIndexBlock>,
    pub current: Option<CurrentBlock>,
    separator: Vec<u8>,
    /// The form in which data blocks are loaded.
    pub role: BlockRole,
}

impl BlockCursor {
    pub(super) fn new(table: Arc<SsTable>, metadata: PinnedMetadata) -> BlockCursor {
        BlockCursor {
            table,
            metadata,
            leaf: None,
            current: None,
            separator: Vec::new(),
            role: BlockRole::Framed,
        }
    }

    /// Returns the top-level index, which the first seek has loaded.
    #[inline]
    fn top_index(&self) -> Result<&TopIndex, Error> {
        let summary = self.metadata.loaded_summary();
        Ok(&summary.ok_or_else(|| Error::invalid("SSTable cursor is not positioned"))?.index)
    }

    /// Adds the file location to an error from decoding a block.
    pub(super) fn corruption_error(&self, block_ref: BlockRef, error: CodecError) -> ReadStop {
        ReadStop::Error(self.table.block_error(block_ref, error))
    }

    /// Returns the index block at `leaf_index`, loading and pinning it if necessary.
    fn load_leaf(
        &mut self,
        access: &dyn BlockAccess,
        leaf_index: usize,
    ) -> Result<&PinnedIndexBlock, ReadStop> {
        let is_target = |leaf: &PinnedIndexBlock| leaf.leaf_index == leaf_index;
        let is_current = self.current.as_ref().is_some_and(|position| is_target(&position.leaf));
        if !is_current && !self.leaf.as_ref().is_some_and(is_target) {
            let entry = self.top_index()?.entry(leaf_index);
            let entry =
                entry.ok_or_else(|| Error::corrupt("SSTable, section index: no such entry"))?;
            let block_ref = self.table.block_ref(entry.offset, entry.stored_len);
            self.leaf = Some(PinnedIndexBlock {
                leaf_index,
                block_ref,
                block: access.block(&self.table, block_ref)?,
            });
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
        let top_index = &self.metadata.summary(&self.table, access)?.index;
        if top_index.count() == 0 {
            return Ok(false);
        }
        let leaf_index = top_index.search(target);
        let leaf = self.load_leaf(access, leaf_index)?;
        let block_ref = leaf.block_ref;
        let location = leaf.block.index().and_then(|index| index.search(target));
        let (entry, location) = location.map_err(|e| self.corruption_error(block_ref, e))?;
        self.enter_block(access, leaf_index, entry, location, 0)?;
        Ok(true)
    }

    /// Returns a token such that no later block has a smaller one, if the index block shows that.
    #[inline]
    pub(super) fn next_token_floor(&self) -> Option<Token> {
        let current = self.current.as_ref()?;
        current.leaf.block.index().ok()?.token_floor(current.entry + 1)
    }

    /// Moves to a data block of a pinned index block. See [`BlockRef::steps`].
    fn enter_block(
        &mut self,
        access: &dyn BlockAccess,
        leaf_index: usize,
        entry: usize,
        location: IndexEntry,
        steps: i16,
    ) -> Result<(), ReadStop> {
        let mut block_ref = self.table.block_ref(location.offset, location.stored_len);
        block_ref.steps = steps;
        block_ref.role = self.role;
        if let Some(CurrentBlock { block_ref: current, .. }) = self.current {
            if current.is_same_block(block_ref) {
                return Ok(());
            }
            // A seek continues a scan if it finds the next block.
            if steps == 0 && current.range().end == block_ref.offset {
                block_ref.steps = current.steps.max(0).saturating_add(1);
            }
        }
        let data = access.block(&self.table, block_ref)?;
        if data.columns().is_none() {
            data.data().map_err(|e| self.corruption_error(block_ref, e))?;
        }
        let previous_leaf = self.current.take().map(|position| position.leaf);
        let leaf =
            previous_leaf.filter(|leaf| leaf.leaf_index == leaf_index).or_else(|| self.leaf.take());
        let leaf = leaf.ok_or_else(|| Error::corrupt("SSTable, section index: no such entry"))?;
        self.current = Some(CurrentBlock { leaf, entry, block_ref, data });
        Ok(())
    }

    /// Returns the index block number and entry of the adjacent data block.
    fn neighbor(&self, forward: bool) -> Result<Option<(usize, Option<usize>)>, ReadStop> {
        let Some(position) = &self.current else {
            return Ok(None);
        };
        let leaf_index = position.leaf.leaf_index;
        let index = position
            .leaf
            .block
            .index()
            .map_err(|e| self.corruption_error(position.leaf.block_ref, e))?;
        Ok(match forward {
            true if position.entry + 1 < index.count() => {
                Some((leaf_index, Some(position.entry + 1)))
            }
            true if leaf_index + 1 < self.top_index()?.count() => Some((leaf_index + 1, Some(0))),
            false if position.entry > 0 => Some((leaf_index, Some(position.entry - 1))),
            // `None` selects the last entry of the previous index block.
            false if leaf_index > 0 => Some((leaf_index - 1, None)),
            _ => None,
        })
    }

    /// Moves to the next or previous data block. Returns `false` if there is none.
    pub(super) fn step(
        &mut self,
        access: &dyn BlockAccess,
        forward: bool,
    ) -> Result<bool, ReadStop> {
        let Some((leaf_index, entry)) = self.neighbor(forward)? else {
            return Ok(false);
        };
        let leaf = self.load_leaf(access, leaf_index)?;
        let block_ref = leaf.block_ref;
        let location = leaf.block.index().and_then(|index| {
            let entry = entry.unwrap_or(index.count().saturating_sub(1));
            Ok((entry, index.location(entry)?))
        });
        let (entry, location) = location.map_err(|e| self.corruption_error(block_ref, e))?;
        let steps = self.current.as_ref().map_or(0, |current| current.block_ref.steps);
        let steps =
            if forward { steps.max(0).saturating_add(1) } else { steps.min(0).saturating_sub(1) };
        self.enter_block(access, leaf_index, entry, location, steps)?;
        if let Some(Ok(data)) = self.current.as_ref().map(|current| current.data.data()) {
            data.prefetch_directory();
        }
        Ok(true)
    }

    /// Compares the current block's separator with `target`. The block's entries sort at or after
    /// the separator, and all earlier entries before it.
    pub(super) fn compare_current_separator(
        &mut self,
        target: &[u8],
    ) -> Result<Ordering, ReadStop> {
        match &self.current {
            None => Ok(Ordering::Less),
            Some(position) => {
                let leaf_index = position.leaf.leaf_index;
                let entry = position.entry;
                self.compare_separator(leaf_index, entry, target)
            }
        }
    }

    /// Like `compare_current_separator`, for the next data block. Returns `Greater` if there is
    /// none.
    pub(super) fn compare_next_separator(&mut self, target: &[u8]) -> Result<Ordering, ReadStop> {
        match self.neighbor(true)? {
            Some((leaf_index, Some(entry))) => self.compare_separator(leaf_index, entry, target),
            _ => Ok(Ordering::Greater),
        }
    }

    fn compare_separator(
        &mut self,
        leaf_index: usize,
        entry: usize,
        target: &[u8],
    ) -> Result<Ordering, ReadStop> {
        // An index block's first separator is also in the top-level index.
        if entry == 0 {
            return Ok(self.top_index()?.separator(leaf_index).cmp(target));
        }
        let Some(leaf) = self.current.as_ref().map(|position| &position.leaf) else {
            return Ok(Ordering::Less);
        };
        debug_assert_eq!(leaf.leaf_index, leaf_index);
        let result = leaf.block.index().and_then(|index| index.entry(entry, &mut self.separator));
        result.map_err(|e| self.corruption_error(leaf.block_ref, e))?;
        Ok(self.separator.as_slice().cmp(target))
    }
}
