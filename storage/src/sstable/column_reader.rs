//! Loads the data blocks of an SSTable for a scan by columns, without converting them to rows.

use std::sync::Arc;

use super::access::{BlockAccess, ReadStop};
use super::block::{BlockRef, BlockRole};
use super::block_cursor::BlockCursor;
use super::format::column_block::{ColumnBlock, Dictionary};
use super::format::composite::{put_bound, put_partition};
use super::metadata::PinnedMetadata;
use super::table::SsTable;
use crate::error::{Error, Result};
use crate::model::{PartitionBound, PartitionKey};
use helenus_platform::stripe::LocalArc;

/// A position among the data blocks. A move that lacks a block has no effect.
pub(crate) struct ColumnBlockReader {
    blocks: BlockCursor,
    dictionary: Option<Arc<Dictionary>>,
    target: Vec<u8>,
}

impl ColumnBlockReader {
    pub(crate) fn new(table: Arc<SsTable>) -> ColumnBlockReader {
        // Row blocks are then cached once, for scans and lookups alike.
        let role = if table.has_column_blocks() { BlockRole::Columns } else { BlockRole::Framed };
        let blocks = BlockCursor::new(table.into(), PinnedMetadata::default(), role);
        ColumnBlockReader { blocks, dictionary: None, target: Vec::new() }
    }

    pub(crate) fn table(&self) -> &LocalArc<SsTable> {
        &self.blocks.table
    }

    /// Moves to the block in which the first partition after `bound` starts, or to the one before it.
    /// Returns `false` if there is no such partition.
    pub(crate) fn seek_after(
        &mut self,
        access: &dyn BlockAccess,
        bound: &PartitionBound,
    ) -> Result<bool, ReadStop> {
        let table = &self.blocks.table;
        let keys = table.stats().keys.as_ref();
        self.target.clear();
        if !keys.is_some_and(|(_, last)| bound.is_before(last.as_ref()))
            || !put_bound(&mut self.target, bound)
        {
            return Ok(false);
        }
        self.seek(access)
    }

    fn seek(&mut self, access: &dyn BlockAccess) -> Result<bool, ReadStop> {
        let table = &self.blocks.table;
        if let (Some(section), None) = (table.metadata.dictionary, &self.dictionary) {
            self.dictionary = access.block(table, section)?.dictionary().cloned();
        }
        self.blocks.seek(access, &self.target)
    }

    /// Moves to the block of an existing partition that holds its first entry at or after
    /// `position`, or to the one before it.
    pub(crate) fn seek_position(
        &mut self,
        access: &dyn BlockAccess,
        key: &PartitionKey,
        position: &[u8],
    ) -> Result<(), ReadStop> {
        self.target.clear();
        put_partition(&mut self.target, key.as_ref());
        self.target.extend_from_slice(position);
        self.seek(access).map(drop)
    }

    /// Moves to the next block. Returns `false` if there is none.
    pub(crate) fn step(&mut self, access: &dyn BlockAccess) -> Result<bool, ReadStop> {
        self.blocks.step(access, true)
    }

    /// Returns the memory of the current block.
    pub(crate) fn block_bytes(&self) -> usize {
        self.blocks.current.as_ref().map_or(0, |current| current.data.heap_bytes())
    }

    /// Returns whether `block` is the current one.
    pub(crate) fn is_at(&self, block: BlockRef) -> bool {
        self.blocks.current.as_ref().is_some_and(|current| current.block_ref.is_same_block(block))
    }

    /// Decodes the structure of the current block.
    pub(crate) fn open(&self) -> Result<(ColumnBlock, BlockRef)> {
        let current = self.blocks.current.as_ref();
        let current = current.ok_or_else(|| Error::invalid("SSTable cursor is not positioned"))?;
        let block = match current.data.columns() {
            Some(content) => ColumnBlock::parse(content, self.dictionary.clone()),
            None => current.data.data().and_then(ColumnBlock::from_row_block),
        };
        let block = block.map_err(|error| self.table().block_error(current.block_ref, error))?;
        Ok((block, current.block_ref))
    }
}
