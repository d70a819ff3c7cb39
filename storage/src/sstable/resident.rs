//! Filters and indexes that their SSTable refers to directly, without a lookup in the block cache.
//!
//! A point read consults the summary and a filter page of every file. Each cache lookup writes to
//! a lock and a reference count that all threads share, which cost a quarter of a cached read. So
//! while the cache has ample space for metadata, it lets a block become *resident*: the block stays
//! cached, and counted, until its file is removed.

use std::sync::{Arc, OnceLock};

use super::block::Block;
use super::format::filter::FilterBits;
use super::format::summary::Summary;
use crate::model::Token;

/// A block, once it has become resident in the cache.
pub(super) type ResidentSlot = OnceLock<Arc<Block>>;

/// The resident summary of a file, with a slot for each block that it locates.
pub(super) struct ResidentBlocks {
    pub(super) summary: Arc<Block>,
    /// The first token of each filter page. With these and the bits at hand, a probe follows two
    /// pointers instead of five, each of which misses the processor's cache in a large table.
    page_tokens: Box<[Token]>,
    pub(super) filter_pages: Box<[OnceLock<FilterBits>]>,
    pub(super) index_blocks: Box<[ResidentSlot]>,
}

impl ResidentBlocks {
    /// `summary` must be the content of `block`.
    pub(super) fn new(block: &Arc<Block>, summary: &Summary) -> ResidentBlocks {
        ResidentBlocks {
            summary: block.clone(),
            page_tokens: summary.pages.iter().map(|page| page.first_token).collect(),
            filter_pages: summary.pages.iter().map(|_| OnceLock::new()).collect(),
            index_blocks: summary.index.entries.iter().map(|_| OnceLock::new()).collect(),
        }
    }

    /// Returns the filter page that covers `token`, if it is resident.
    #[inline]
    pub(super) fn filter_page(&self, token: Token) -> Option<&FilterBits> {
        let number = self.page_tokens.partition_point(|first| *first <= token).checked_sub(1)?;
        self.filter_pages[number].get()
    }
}
