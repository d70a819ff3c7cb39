//! Decoded blocks and block references.

use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::format::data_block::DataBlock;
use super::format::frame::{BlockKind, Frame};
use super::format::index_block::IndexBlock;
use crate::model::Slice;

/// Identifies a block of an open SSTable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockRef {
    /// The SSTable's [`SsTable::handle`](super::SsTable::handle), which is never reused within a
    /// cache.
    pub table: u64,
    /// File offset of the block.
    pub offset: u64,
    /// On-disk size of the block in bytes.
    pub stored_len: u32,
}

/// A verified, decompressed block.
#[derive(Debug)]
pub struct Block {
    content: Content,
}

#[derive(Debug)]
enum Content {
    Data(DataBlock),
    Index(IndexBlock),
}

/// Memory overhead per block: the struct, reference counts and cache entry.
const BLOCK_OVERHEAD_BYTES: usize = size_of::<Block>() + 96;

impl Block {
    /// Decompresses and parses a stored block.
    pub(crate) fn decode(frame: &Frame<'_>) -> Result<Arc<Block>, CodecError> {
        let content = Slice::from(frame.decompress()?);
        let content = match frame.kind {
            BlockKind::Data => Content::Data(DataBlock::parse(content)?),
            BlockKind::Index => Content::Index(IndexBlock::parse(content)?),
        };
        Ok(Arc::new(Block { content }))
    }

    /// Returns the data block, or an error if this is an index block.
    #[inline]
    pub(crate) fn data(&self) -> Result<&DataBlock, CodecError> {
        match &self.content {
            Content::Data(block) => Ok(block),
            Content::Index(_) => Err(CodecError { offset: 0, expected: "data block" }),
        }
    }

    /// Returns the index block, or an error if this is a data block.
    #[inline]
    pub(crate) fn index(&self) -> Result<&IndexBlock, CodecError> {
        match &self.content {
            Content::Index(block) => Ok(block),
            Content::Data(_) => Err(CodecError { offset: 0, expected: "index block" }),
        }
    }

    /// Returns the block's memory usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        let content = match &self.content {
            Content::Data(block) => block.heap_bytes(),
            Content::Index(block) => block.heap_bytes(),
        };
        content + BLOCK_OVERHEAD_BYTES
    }
}
