//! Block-level cursor: seeks through the index and steps between adjacent data blocks.
//!
//! The cursor pins the summary, and its most recent index block and data block. A call that is
//! retried after a missing block does not need to look them up again, so it makes progress with any
//! cache size.

use std::cmp::Ordering;
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use helenus_platform::stripe::LocalArc;

use super::access::{BlockAccess, ReadStop};
use super::block::{Block, BlockRef, BlockRole};
use super::excerpt::{Approach, Excerpt};
use super::format::data_block::DataBlock;
use super::format::index_block::{IndexBlock, IndexEntry};
use super::format::top_index::TopIndex;
use super::metadata::PinnedMetadata;
use super::resident::ResidentSlot;
use super::table::SsTable;
use crate::error::Error;
use crate::model::Token;

/// A pinned index block.
struct PinnedIndexBlock {
    leaf_index: usize,
    block_ref: BlockRef,
    /// `None` if it is resident, and so pinned by its file.
    block: Option<Arc<Block>>,
}

impl PinnedIndexBlock {
    #[inline]
    fn index<'a>(&'a self, table: &'a SsTable) -> Result<&'a IndexBlock, CodecError> {
        let resident = || resident_slot(table, self.leaf_index)?.get();
        let missing = CodecError { offset: 0, expected: "a resident index block" };
        self.block.as_ref().or_else(resident).ok_or(missing)?.index()
    }
}

#[inline]
fn resident_slot(table: &SsTable, leaf_index: usize) -> Option<&ResidentSlot> {
    table.metadata.resident.get()?.index_blocks.get(leaf_index)
}

fn missing_entry() -> Error {
    Error::corrupt("SSTable, section index: no such entry")
}

/// A pinned data block and its position in the index.
pub(super) struct CurrentBlock {
    leaf: PinnedIndexBlock,
    entry: usize,
    pub block_ref: BlockRef,
    /// Identifies the content of `data` within this cursor.
    pub id: u64,
    pub data: Arc<Block>,
    /// Set if `data` has only some rows of the block.
    excerpt: Option<Box<Excerpt>>,
}

impl CurrentBlock {
    pub(super) fn is_excerpt(&self) -> bool {
        self.excerpt.is_some()
    }

    /// Returns the excerpt, if its partition has further entries in this block.
    #[inline]
    fn excerpt_with_neighbor(&self, forward: bool) -> Option<&Excerpt> {
        self.excerpt.as_deref().filter(|excerpt| excerpt.has_neighbor(forward))
    }
}

/// The id of a whole block is its offset. Those of excerpts count down from here.
const FIRST_EXCERPT_ID: u64 = u64::MAX;

/// A position in an SSTable's sequence of data blocks.
pub(super) struct BlockCursor {
    pub table: LocalArc<SsTable>,
    pub metadata: PinnedMetadata,
    /// The most recently used index block, if it differs from that of `current`.
    leaf: Option<PinnedIndexBlock>,
    pub current: Option<CurrentBlock>,
    separator: Vec<u8>,
    /// The form in which data blocks are loaded. With [`BlockRole::Lookup`], a step must stay within
    /// the current partition.
    pub role: BlockRole,
    /// A column block that an earlier cursor of the same read has decoded.
    pub inherited: Option<Box<Excerpt>>,
    /// The offset and the head of a split block whose parts were missing.
    pending_head: Option<(u64, Arc<Block>)>,
    next_excerpt_id: u64,
}

impl BlockCursor {
    pub(super) fn new(
        table: LocalArc<SsTable>,
        metadata: PinnedMetadata,
        role: BlockRole,
    ) -> BlockCursor {
        BlockCursor {
            table,
            metadata,
            leaf: None,
            current: None,
            separator: Vec::new(),
            role,
            inherited: None,
            pending_head: None,
            next_excerpt_id: FIRST_EXCERPT_ID,
        }
    }

    /// Returns the top-level index, which the first seek has loaded.
    #[inline]
    fn top_index(&self) -> Result<&TopIndex, Error> {
        let summary = self.metadata.loaded_summary(&self.table);
        Ok(&summary.ok_or_else(|| Error::invalid("SSTable cursor is not positioned"))?.index)
    }

    /// Adds the file location to an error from decoding a block.
    pub(super) fn corruption_error(&self, block_ref: BlockRef, error: CodecError) -> ReadStop {
        ReadStop::Error(self.table.block_error(block_ref, error))
    }

    /// Runs `read` on the current data block, adding the file location to errors.
    #[inline(always)]
    pub(super) fn with_data<T>(
        &self,
        read: impl FnOnce(&DataBlock) -> Result<T, CodecError>,
    ) -> Result<T, ReadStop> {
        let Some(current) = &self.current else {
            return Err(Error::corrupt("SSTable without blocks").into());
        };
        current.data.data().and_then(read).map_err(|e| self.corruption_error(current.block_ref, e))
    }

    /// Returns the index block at `leaf_index`, loading and pinning it if necessary.
    fn load_leaf(
        &mut self,
        access: &dyn BlockAccess,
        leaf_index: usize,
    ) -> Result<(BlockRef, Result<&IndexBlock, CodecError>), ReadStop> {
        let is_target = |leaf: &PinnedIndexBlock| leaf.leaf_index == leaf_index;
        let is_current = self.current.as_ref().is_some_and(|position| is_target(&position.leaf));
        if !is_current && !self.leaf.as_ref().is_some_and(is_target) {
            let entry = self.top_index()?.entries.get(leaf_index).ok_or_else(missing_entry)?;
            let block_ref = self.table.block_ref(entry.offset, entry.stored_len);
            let metadata = &self.table.metadata;
            let slot = resident_slot(&self.table, leaf_index);
            let block = match slot.and_then(ResidentSlot::get) {
                Some(_) => None,
                None => {
                    let block = access.block(&self.table, block_ref)?;
                    if let Some(slot) = slot
                        && metadata.cache.make_resident(block_ref, &block)
                    {
                        slot.get_or_init(|| block.clone());
                    }
                    Some(block)
                }
            };
            self.leaf = Some(PinnedIndexBlock { leaf_index, block_ref, block });
        }
        let pinned = if is_current {
            self.current.as_ref().map(|position| &position.leaf)
        } else {
            self.leaf.as_ref()
        };
        let leaf = pinned.ok_or_else(missing_entry)?;
        Ok((leaf.block_ref, leaf.index(&self.table)))
    }

    /// Seeks to the data block that contains the first entry at or after `target`, or to the block
    /// just before it. Returns `false` if the SSTable has no blocks.
    pub(super) fn seek(
        &mut self,
        access: &dyn BlockAccess,
        target: &[u8],
    ) -> Result<bool, ReadStop> {
        let top_index = &self.metadata.summary(&self.table, access)?.index;
        if top_index.entries.is_empty() {
            return Ok(false);
        }
        let leaf_index = top_index.search(target);
        let (block_ref, index) = self.load_leaf(access, leaf_index)?;
        let location = index.and_then(|index| index.search(target));
        let (entry, location) = location.map_err(|e| self.corruption_error(block_ref, e))?;
        self.enter_block(access, leaf_index, entry, location, Approach::Seek(target))?;
        Ok(true)
    }

    /// Returns a token such that no later block has a smaller one, if the index block shows that.
    #[inline]
    pub(super) fn next_token_floor(&self) -> Option<Token> {
        let current = self.current.as_ref().filter(|current| !current.is_excerpt())?;
        current.leaf.index(&self.table).ok()?.token_floor(current.entry + 1)
    }

    /// Moves to a data block of a pinned index block.
    fn enter_block(
        &mut self,
        access: &dyn BlockAccess,
        leaf_index: usize,
        entry: usize,
        location: IndexEntry,
        approach: Approach<'_>,
    ) -> Result<(), ReadStop> {
        let mut block_ref = self.table.block_ref(location.offset, location.stored_len);
        block_ref.role = self.role;
        if let Some(current) = &self.current {
            let BlockRef { offset, steps, .. } = current.block_ref;
            if offset == block_ref.offset {
                if !current.is_excerpt() {
                    return Ok(());
                }
                return self.move_excerpt(|excerpt, scratch| excerpt.enter(approach, scratch));
            }
            block_ref.steps = match approach {
                Approach::Backward => steps.min(0).saturating_sub(1),
                // A seek continues a scan if it finds the next block.
                Approach::Seek(_) if current.block_ref.range().end != location.start() => 0,
                Approach::Seek(_) | Approach::Forward => steps.max(0).saturating_add(1),
            };
        }
        let mut id = block_ref.offset;
        let (data, excerpt) = self.load(access, block_ref, approach)?;
        if excerpt.is_some() {
            id = self.new_excerpt_id();
        }
        let previous_leaf = self.current.take().map(|position| position.leaf);
        let leaf =
            previous_leaf.filter(|leaf| leaf.leaf_index == leaf_index).or_else(|| self.leaf.take());
        let leaf = leaf.ok_or_else(missing_entry)?;
        self.current = Some(CurrentBlock { leaf, entry, block_ref, id, data, excerpt });
        Ok(())
    }

    /// Returns the rows of a data block, or in a scan by columns its columns.
    #[inline(always)]
    fn load(
        &mut self,
        access: &dyn BlockAccess,
        block_ref: BlockRef,
        approach: Approach<'_>,
    ) -> Result<(Arc<Block>, Option<Box<Excerpt>>), ReadStop> {
        let offset = block_ref.offset;
        if let Some(excerpt) = self.inherited.take_if(|excerpt| excerpt.block_ref.offset == offset)
        {
            return self.enter_excerpt(excerpt, approach);
        }
        let data = match self.pending_head.take_if(|(head_offset, _)| *head_offset == offset) {
            Some((_, head)) => head,
            None => access.block(&self.table, block_ref)?,
        };
        if data.data().is_ok() {
            return Ok((data, None));
        }
        self.load_other(access, block_ref, data, approach)
    }

    /// Continues [`BlockCursor::load`] for anything but a row block.
    #[inline(never)]
    fn load_other(
        &mut self,
        access: &dyn BlockAccess,
        block_ref: BlockRef,
        data: Arc<Block>,
        approach: Approach<'_>,
    ) -> Result<(Arc<Block>, Option<Box<Excerpt>>), ReadStop> {
        if let Some(head) = data.head() {
            let Some(joined_ref) = head.joined_ref(block_ref, access.columns()) else {
                return Ok((head.rows.clone(), None));
            };
            let joined = access.block(&self.table, joined_ref);
            if joined.is_err() {
                self.pending_head = Some((block_ref.offset, data));
            }
            return Ok((joined?, None));
        }
        if self.role == BlockRole::Columns && data.columns().is_some() {
            return Ok((data, None));
        }
        if self.role != BlockRole::Lookup {
            // A lookup of the same read has pinned the block.
            let rows = data.to_rows().map_err(|e| self.corruption_error(block_ref, e))?;
            return Ok((rows, None));
        }
        let mut columns = data.open_columns().map_err(|e| self.corruption_error(block_ref, e))?;
        columns.select(access.columns());
        let mut excerpt = Excerpt::new(block_ref, columns);
        if let Some(previous) = self.current.as_ref().and_then(|current| current.excerpt.as_ref()) {
            excerpt.target_len = previous.target_len;
        }
        self.enter_excerpt(excerpt, approach)
    }

    #[inline(never)]
    fn enter_excerpt(
        &mut self,
        mut excerpt: Box<Excerpt>,
        approach: Approach<'_>,
    ) -> Result<(Arc<Block>, Option<Box<Excerpt>>), ReadStop> {
        match excerpt.enter(approach, &mut self.separator).and_then(|_| excerpt.assemble()) {
            Ok(data) => Ok((data, Some(excerpt))),
            Err(error) => Err(self.corruption_error(excerpt.block_ref, error)),
        }
    }

    /// Moves the current excerpt within its block. `change` returns whether it has.
    #[inline(never)]
    fn move_excerpt(
        &mut self,
        change: impl FnOnce(&mut Excerpt, &mut Vec<u8>) -> Result<bool, CodecError>,
    ) -> Result<(), ReadStop> {
        let new_id = self.new_excerpt_id();
        let Some(CurrentBlock { excerpt: Some(excerpt), block_ref, id, data, .. }) =
            &mut self.current
        else {
            unreachable!("the caller has found an excerpt");
        };
        let has_moved = change(excerpt, &mut self.separator);
        match has_moved.and_then(|has_moved| has_moved.then(|| excerpt.assemble()).transpose()) {
            Ok(Some(rows)) => {
                *id = new_id;
                *data = rows;
            }
            Ok(None) => {}
            Err(error) => {
                let error = self.table.block_error(*block_ref, error);
                // The rows no longer match the excerpt.
                self.current = None;
                return Err(error.into());
            }
        }
        Ok(())
    }

    fn new_excerpt_id(&mut self) -> u64 {
        self.next_excerpt_id -= 1;
        self.next_excerpt_id
    }

    /// Ends the use of the cursor, and returns the column block that it has decoded last.
    #[inline]
    pub(super) fn take_excerpt(&mut self) -> Option<Box<Excerpt>> {
        let current = self.current.take_if(|current| current.is_excerpt());
        current.and_then(|current| current.excerpt).or_else(|| self.inherited.take())
    }

    /// Returns the index block number and entry of the adjacent data block.
    fn neighbor(&self, forward: bool) -> Result<Option<(usize, Option<usize>)>, ReadStop> {
        let Some(position) = &self.current else { return Ok(None) };
        let PinnedIndexBlock { leaf_index, block_ref, .. } = position.leaf;
        let index = position.leaf.index(&self.table);
        let index = index.map_err(|e| self.corruption_error(block_ref, e))?;
        Ok(match forward {
            true if position.entry + 1 < index.count() => {
                Some((leaf_index, Some(position.entry + 1)))
            }
            true if leaf_index + 1 < self.top_index()?.entries.len() => {
                Some((leaf_index + 1, Some(0)))
            }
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
        if self.current.as_ref().is_some_and(|block| block.excerpt_with_neighbor(forward).is_some())
        {
            self.move_excerpt(|excerpt, _| excerpt.step(forward).map(|()| true))?;
            return Ok(true);
        }
        let Some((leaf_index, entry)) = self.neighbor(forward)? else {
            return Ok(false);
        };
        let (block_ref, index) = self.load_leaf(access, leaf_index)?;
        let location = index.and_then(|index| {
            let entry = entry.unwrap_or(index.count().saturating_sub(1));
            Ok((entry, index.location(entry)?))
        });
        let (entry, location) = location.map_err(|e| self.corruption_error(block_ref, e))?;
        let approach = if forward { Approach::Forward } else { Approach::Backward };
        self.enter_block(access, leaf_index, entry, location, approach)?;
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
        if let Some(order) = self.compare_excerpt_separator(false, target)? {
            return Ok(order);
        }
        let Some(current) = &self.current else { return Ok(Ordering::Less) };
        self.compare_separator(current.leaf.leaf_index, current.entry, target)
    }

    /// Like `compare_current_separator`, for the next data block. Returns `Greater` if there is
    /// none.
    pub(super) fn compare_next_separator(&mut self, target: &[u8]) -> Result<Ordering, ReadStop> {
        if let Some(order) = self.compare_excerpt_separator(true, target)? {
            return Ok(order);
        }
        match self.neighbor(true)? {
            Some((leaf_index, Some(entry))) => self.compare_separator(leaf_index, entry, target),
            _ => Ok(Ordering::Greater),
        }
    }

    /// Compares the separator before or after the current excerpt, if that lies within its block.
    #[inline]
    fn compare_excerpt_separator(
        &mut self,
        forward: bool,
        target: &[u8],
    ) -> Result<Option<Ordering>, ReadStop> {
        let excerpt = self.current.as_ref().and_then(|block| block.excerpt_with_neighbor(forward));
        let Some(excerpt) = excerpt else { return Ok(None) };
        let result = excerpt.separator(forward, &mut self.separator);
        result.map_err(|error| self.corruption_error(excerpt.block_ref, error))?;
        Ok(Some(self.separator.as_slice().cmp(target)))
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
        let result =
            leaf.index(&self.table).and_then(|index| index.entry(entry, &mut self.separator));
        result.map_err(|e| self.corruption_error(leaf.block_ref, e))?;
        Ok(self.separator.as_slice().cmp(target))
    }
}
