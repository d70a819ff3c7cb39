//! Writes and reads [split blocks](super::format::split_block), whose large values lie apart.

use std::sync::Arc;

use super::block::{Block, BlockRef, BlockRole};
use super::format::codec::Compressor;
use super::format::data_block::DataBlock;
use super::format::frame::BlockKind;
use super::format::split_block::{self, Part, PartSet, SPLIT_BLOCK_BYTES_MAX};
use super::options::WriterOptions;
use super::output::FileWriter;
use super::table::{ReadMode, SsTable};
use crate::error::Result;
use crate::model::{ColumnSet, Slice};
use crate::options::{BlockLayout, Compression};

/// The level at which column blocks compress their text by default.
const DEFAULT_ZSTD_LEVEL: i32 = 1;

/// Splits the blocks of one file.
pub(super) struct SplitWriter {
    target_bytes: usize,
    compressor: Compressor,
}

impl SplitWriter {
    pub(super) fn new(options: &WriterOptions) -> Result<SplitWriter> {
        let (compression, level) = match options.chosen_compression() {
            None if options.layout != BlockLayout::Rows => (Compression::Zstd, DEFAULT_ZSTD_LEVEL),
            _ => (options.compression, options.compression_level),
        };
        let compressor = Compressor::new(compression, level, options.compress_ratio_min)?;
        Ok(SplitWriter { target_bytes: options.block_bytes, compressor })
    }

    /// Appends the row block `content` as a split block, and returns the offset and the stored length
    /// of its head. Appends nothing and returns `None` if the block has no large column.
    pub(super) fn append(
        &mut self,
        content: &[u8],
        output: &mut FileWriter,
    ) -> Result<Option<(u64, u32)>> {
        if content.len() > SPLIT_BLOCK_BYTES_MAX {
            return Ok(None);
        }
        let block = DataBlock::parse(Slice::copy(content))?;
        let Some(split) = split_block::split(&block, self.target_bytes)? else { return Ok(None) };
        drop(block);
        let mut parts = Vec::new();
        for (column, values) in split.parts.iter() {
            let stored_len = output.append_part(values, &mut self.compressor)?;
            parts.push(Part { column: *column, stored_len, content_len: values.len() as u32 });
        }
        let head = split_block::encode_head(&parts, &split.rows);
        output.append_block(BlockKind::Head, &head).map(Some)
    }
}

impl SsTable {
    /// Like [`SsTable::read_block`], but returns a split block with all its values.
    pub(super) fn read_whole_block(&self, block_ref: BlockRef) -> Result<Arc<Block>> {
        self.with_all_values(block_ref, self.read_block(block_ref)?)
    }

    /// Reads the parts of `block`, if it is a head. Blocks on disk I/O.
    pub(super) fn with_all_values(
        &self,
        block_ref: BlockRef,
        block: Arc<Block>,
    ) -> Result<Arc<Block>> {
        let Some(head) = block.head() else { return Ok(block) };
        match head.joined_ref(block_ref, &ColumnSet::All) {
            Some(joined) => self.read_block(joined),
            None => Ok(head.rows.clone()),
        }
    }

    /// Joins the rows of a head with some of its parts. Returns `None` if `mode` gives up.
    pub(super) fn join_parts(
        &self,
        block: BlockRef,
        selected: PartSet,
        mode: ReadMode<'_>,
    ) -> Result<Option<Arc<Block>>> {
        let head_ref = BlockRef { role: BlockRole::Framed, ..block };
        let head = match self.metadata.cache.peek(head_ref) {
            Some(head) => Some(head),
            None => self.load_block(head_ref, mode)?,
        };
        let Some(head) = head else { return Ok(None) };
        let head =
            head.head().ok_or_else(|| self.invalid_block(head_ref, "head of a split block"))?;
        let mut locations = Vec::new();
        let mut bytes = head.rows.heap_bytes();
        for (index, (part, location)) in head.locate_parts(head_ref).enumerate() {
            if selected.contains(index) {
                bytes += self.checked_length(location)?.max(part.content_len as usize);
                locations.push((part, location));
            }
        }
        if !mode.reserve(bytes)? {
            return Ok(None);
        }
        let mut parts = Vec::with_capacity(locations.len());
        for (part, location) in locations {
            let mut stored: Arc<[u8]> = std::iter::repeat_n(0, part.stored_len as usize).collect();
            let buffer = Arc::get_mut(&mut stored).unwrap_or_default();
            if !self.read_stored(location, buffer, mode)? {
                return Ok(None);
            }
            let frame = self.parse_frame(buffer, location)?;
            if frame.kind != BlockKind::Part || frame.content_bytes != part.content_len as usize {
                return Err(self.invalid_block(location, "part of a split block"));
            }
            let content = match frame.uncompressed_range() {
                Some(range) => Slice::from(stored).into_subslice(range),
                None => frame.decompress().map_err(|e| self.block_error(location, e))?.into(),
            };
            parts.push((part.column, content));
        }
        let content = head.rows.data().and_then(|rows| split_block::join(rows, &parts));
        drop(parts);
        content.and_then(Block::from_rows).map(Some).map_err(|e| self.block_error(head_ref, e))
    }
}
