//! Decoded blocks and block references.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use helenus_platform::codec::CodecError;

use super::format::column_block::{self, ColumnBlock, ColumnSizes, Dictionary};
use super::format::data_block::DataBlock;
use super::format::filter::Filter;
use super::format::frame::{BlockKind, Frame};
use super::format::index_block::IndexBlock;
use super::format::largest::LargestPartitions;
use super::format::sections::{
    BLOCKS, COLUMN_SIZES, DICTIONARY, DICTIONARY_COPY, FILTER, HEADER_FILTER, INDEX, LARGEST,
    SIZES, SUMMARY,
};
use super::format::sizes::PartitionSizes;
use super::format::split_block::{PartSet, decode_head};
use super::format::summary::Summary;
use super::format::top_index::TopIndex;
use super::head::Head;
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
    pub(super) role: BlockRole,
    /// The number of adjacent blocks that the reader has passed to reach this one, negative if it
    /// reads backward. It only determines the readahead.
    pub(super) steps: i16,
}

impl BlockRef {
    /// Returns whether both refer to one block, however they were reached.
    #[inline]
    pub fn is_same_block(self, other: BlockRef) -> bool {
        self.cache_key() == other.cache_key()
    }

    /// A column block may be cached both as rows and as columns. The latter takes the offset of the
    /// block's second byte, at which nothing else starts. The top byte, which no offset reaches, tells
    /// the joined forms of a split block apart.
    #[inline]
    pub(super) fn cache_key(self) -> (u64, u64) {
        let form = match self.role {
            BlockRole::Columns => 1,
            BlockRole::Joined(parts) => u64::from(parts.0) << 56,
            _ => 0,
        };
        (self.table, self.offset.wrapping_add(form))
    }

    /// Returns whether the block is larger than `stored_len`, which then covers only its head.
    pub(crate) fn is_joined(self) -> bool {
        matches!(self.role, BlockRole::Joined(_))
    }

    /// Marks the block as part of a pass over the whole file.
    pub(super) fn in_full_scan(self) -> BlockRef {
        BlockRef { steps: i16::MAX, ..self }
    }

    /// Returns the file range of the block.
    pub(super) fn range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(u64::from(self.stored_len))
    }
}

/// Whether a [`BlockRef`] locates a framed block, or a section that is loaded and cached like one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum BlockRole {
    /// A data block, index block or filter page. Its frame tells which. A column block is
    /// converted to rows.
    Framed,
    /// A data block that keeps its stored layout, for a scan by columns.
    Columns,
    /// A data block of which a few rows are needed. A column block is converted to rows only if the
    /// cache admits it, and is otherwise read in [excerpts](super::excerpt).
    Lookup,
    /// The rows of a split block, with the values of some parts. The location is that of the head.
    Joined(PartSet),
    Summary,
    /// The section `index`, which is decoded as a summary without filter pages.
    TopIndex,
    WholeFilter,
    HeaderFilter,
    Sizes,
    Largest,
    ColumnSizes,
    Dictionary,
    DictionaryCopy,
}

impl BlockRole {
    #[inline]
    pub(super) fn is_section(self) -> bool {
        !matches!(
            self,
            BlockRole::Framed | BlockRole::Columns | BlockRole::Lookup | BlockRole::Joined(_)
        )
    }

    /// Returns the name of the section that holds the block.
    pub(super) fn section(self) -> &'static str {
        match self {
            BlockRole::Framed | BlockRole::Columns | BlockRole::Lookup | BlockRole::Joined(_) => {
                BLOCKS
            }
            BlockRole::ColumnSizes => COLUMN_SIZES,
            BlockRole::Dictionary => DICTIONARY,
            BlockRole::DictionaryCopy => DICTIONARY_COPY,
            BlockRole::Summary => SUMMARY,
            BlockRole::TopIndex => INDEX,
            BlockRole::WholeFilter => FILTER,
            BlockRole::HeaderFilter => HEADER_FILTER,
            BlockRole::Sizes => SIZES,
            BlockRole::Largest => LARGEST,
        }
    }
}

/// The purpose of a block, which determines how the cache treats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockClass {
    Filter,
    /// Index blocks, summaries and dictionaries.
    Index,
    /// Data blocks and size statistics.
    Data,
}

/// A verified, decompressed block.
#[derive(Debug)]
// In this order, a lookup touches the fewest cache lines after the reference count.
#[repr(C)]
pub struct Block {
    /// The start and end of an [`IsolatedValue`](super::IsolatedValue) in 32 bits each, or 0 until
    /// they are known.
    pub(super) isolated_value: AtomicU64,
    pub(super) content: Content,
    /// Whether its file [refers to it](super::resident), so that evicting it would free nothing.
    pub(super) is_resident: AtomicBool,
}

#[derive(Debug)]
pub(super) enum Content {
    Data(DataBlock),
    /// An encoded column block. The dictionary is set if a lookup needs it.
    Columns(Slice, Option<Arc<Dictionary>>),
    Head(Head),
    Index(IndexBlock),
    /// A filter page, or a whole filter.
    Filter(Filter),
    Summary(Summary),
    Sizes(PartitionSizes),
    Largest(LargestPartitions),
    ColumnSizes(ColumnSizes),
    Dictionary(Arc<Dictionary>),
}

/// Memory overhead per block: the struct, reference counts and cache entry.
const BLOCK_OVERHEAD_BYTES: usize = size_of::<Block>() + 96;

impl Block {
    pub(super) fn new(content: Content) -> Arc<Block> {
        Arc::new(Block {
            isolated_value: AtomicU64::new(0),
            content,
            is_resident: AtomicBool::new(false),
        })
    }

    /// Parses the content of a row block.
    pub(super) fn from_rows(content: Vec<u8>) -> Result<Arc<Block>, CodecError> {
        Ok(Block::new(Content::Data(DataBlock::parse(content.into())?)))
    }

    /// Decompresses and parses a stored block.
    pub(super) fn decode(
        frame: &Frame<'_>,
        role: BlockRole,
        dictionary: Option<Arc<Dictionary>>,
    ) -> Result<Arc<Block>, CodecError> {
        let content = Slice::from(frame.decompress()?);
        let content = match frame.kind {
            BlockKind::Data => Content::Data(DataBlock::parse(content)?),
            BlockKind::Columns => {
                let content = column_block::upgrade(content)?;
                if role == BlockRole::Framed {
                    return Block::from_rows(
                        ColumnBlock::parse(&content, dictionary)?.to_row_block()?,
                    );
                }
                Content::Columns(content, dictionary)
            }
            BlockKind::Head => {
                let (parts, rows) = decode_head(&content)?;
                Content::Head(Head { parts, rows: Block::new(Content::Data(rows)) })
            }
            BlockKind::Part => {
                return Err(CodecError { offset: 0, expected: "a block, not a part" });
            }
            BlockKind::Index => Content::Index(IndexBlock::parse(content)?),
            BlockKind::FilterPage => Content::Filter(Filter::decode(&content)?),
        };
        Ok(Block::new(content))
    }

    /// Parses a verified section.
    pub(super) fn decode_section(role: BlockRole, bytes: &[u8]) -> Result<Arc<Block>, CodecError> {
        let content = match role {
            BlockRole::Framed | BlockRole::Columns | BlockRole::Lookup | BlockRole::Joined(_) => {
                return Err(CodecError { offset: 0, expected: "section" });
            }
            BlockRole::Summary => Content::Summary(Summary::decode(bytes)?),
            BlockRole::TopIndex => {
                Content::Summary(Summary { pages: Vec::new(), index: TopIndex::decode(bytes)? })
            }
            BlockRole::WholeFilter | BlockRole::HeaderFilter => {
                Content::Filter(Filter::decode(bytes)?)
            }
            BlockRole::ColumnSizes => Content::ColumnSizes(ColumnSizes::decode(bytes)?),
            BlockRole::Dictionary | BlockRole::DictionaryCopy => {
                Content::Dictionary(Arc::new(Dictionary::decode(bytes)?))
            }
            BlockRole::Sizes => Content::Sizes(PartitionSizes::decode(bytes)?),
            BlockRole::Largest => Content::Largest(LargestPartitions::decode(bytes)?),
        };
        Ok(Block::new(content))
    }

    /// Returns the data block, or an error if this is something else.
    #[inline]
    pub(crate) fn data(&self) -> Result<&DataBlock, CodecError> {
        match &self.content {
            Content::Data(block) => Ok(block),
            _ => Err(CodecError { offset: 0, expected: "data block" }),
        }
    }

    /// Returns the index block, or an error if this is something else.
    #[inline]
    pub(crate) fn index(&self) -> Result<&IndexBlock, CodecError> {
        match &self.content {
            Content::Index(block) => Ok(block),
            _ => Err(CodecError { offset: 0, expected: "index block" }),
        }
    }

    #[inline]
    pub(super) fn filter(&self) -> Result<&Filter, CodecError> {
        match &self.content {
            Content::Filter(filter) => Ok(filter),
            _ => Err(CodecError { offset: 0, expected: "filter page" }),
        }
    }

    #[inline]
    pub(super) fn summary(&self) -> Result<&Summary, CodecError> {
        match &self.content {
            Content::Summary(summary) => Ok(summary),
            _ => Err(CodecError { offset: 0, expected: "summary" }),
        }
    }

    pub(super) fn dictionary(&self) -> Option<&Arc<Dictionary>> {
        let Content::Dictionary(dictionary) = &self.content else { return None };
        Some(dictionary)
    }

    /// Returns the encoded column block, if this is one that was not converted to rows.
    pub(super) fn columns(&self) -> Option<&Slice> {
        let Content::Columns(content, _) = &self.content else { return None };
        Some(content)
    }

    /// Decodes the structure of a column block that was loaded for a [lookup](BlockRole::Lookup).
    pub(super) fn open_columns(&self) -> Result<ColumnBlock, CodecError> {
        match &self.content {
            Content::Columns(content, dictionary) => {
                ColumnBlock::parse(content, dictionary.clone())
            }
            _ => Err(CodecError { offset: 0, expected: "data block" }),
        }
    }

    /// Converts such a block to a row block.
    pub(super) fn to_rows(&self) -> Result<Arc<Block>, CodecError> {
        Block::from_rows(self.open_columns()?.to_row_block()?)
    }

    /// Returns the head of a split block, if this is one.
    pub(super) fn head(&self) -> Option<&Head> {
        let Content::Head(head) = &self.content else { return None };
        Some(head)
    }

    pub(super) fn class(&self) -> BlockClass {
        match &self.content {
            Content::Filter(_) => BlockClass::Filter,
            Content::Index(_) | Content::Summary(_) | Content::Dictionary(_) => BlockClass::Index,
            Content::Data(_)
            | Content::Columns(..)
            | Content::Head(_)
            | Content::ColumnSizes(_)
            | Content::Sizes(_)
            | Content::Largest(_) => BlockClass::Data,
        }
    }

    /// Returns the block's memory usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        let content = match &self.content {
            Content::Data(block) => block.heap_bytes(),
            Content::Columns(content, _) => content.len(),
            Content::Head(head) => size_of_val(&*head.parts) + head.rows.heap_bytes(),
            Content::ColumnSizes(sizes) => sizes.heap_bytes(),
            Content::Dictionary(dictionary) => dictionary.heap_bytes(),
            Content::Index(block) => block.heap_bytes(),
            Content::Filter(filter) => filter.heap_bytes(),
            Content::Summary(summary) => summary.heap_bytes(),
            Content::Sizes(sizes) => sizes.heap_bytes(),
            Content::Largest(largest) => largest.heap_bytes(),
        };
        content + BLOCK_OVERHEAD_BYTES
    }
}
