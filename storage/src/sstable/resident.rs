//! Filters and indexes that their SSTable refers to directly, without a lookup in the block cache.
//!
//! A point read consults the summary and a filter page of every file. Each cache lookup writes to
//! a lock and a reference count that all threads share, which cost a quarter of a cached read. So
//! while the cache has ample space for metadata, it lets a block become *resident*: the block stays
//! cached, and counted, until its file is removed.

use std::sync::{Arc, OnceLock};

use super::block::Block;
use super::format::summary::Summary;

/// A block, once it has become resident in the cache.
pub(super) type ResidentSlot = OnceLock<Arc<Block>>;

/// The resident summary of a file, with a slot for each block that it locates.
pub(super) struct ResidentBlocks {
    pub(super) summary: Arc<Block>,
    pub(super) filter_pages: Box<[ResidentSlot]>,
    pub(super) index_blocks: Box<[ResidentSlot]>,
}

impl ResidentBlocks {
    /// `summary` must be the content of `block`.
    pub(super) fn new(block: &Arc<Block>, summary: &Summary) -> ResidentBlocks {
        let slots = |count| std::iter::repeat_with(ResidentSlot::default).take(count).collect();
        ResidentBlocks {
            summary: block.clone(),
            filter_pages: slots(summary.pages.len()),
            index_blocks: slots(summary.index.entries.len()),
        }
    }
}
