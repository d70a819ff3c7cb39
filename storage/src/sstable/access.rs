//! Blocking and non-blocking block access for cursors.

use std::cell::OnceCell;
use std::sync::Arc;

use super::block::{Block, BlockRef};
use super::cache::{Admission, BlockCache};
use super::large_rows::Turn;
use super::table::{ReadMode, SsTable};
use crate::error::Error;
use crate::model::ColumnSet;

/// The reason a read could not complete.
#[derive(Debug)]
pub enum ReadStop {
    /// The block is not cached and reading it would block. Repeating the call after fetching the
    /// block resumes the read without skipping or duplicating data.
    Missing(BlockRef),
    /// The read failed.
    Error(Error),
}

impl ReadStop {
    /// Converts this into an error. Intended for blocking callers, which treat a missing block as a
    /// failure.
    pub fn into_error(self, table: &SsTable) -> Error {
        match self {
            ReadStop::Error(error) => error,
            ReadStop::Missing(block) => Error::invalid("SSTable block was not fetched")
                .at_file(table.path(), Some(block.offset)),
        }
    }
}

impl From<Error> for ReadStop {
    fn from(error: Error) -> ReadStop {
        ReadStop::Error(error)
    }
}

/// A source of blocks for a cursor.
pub trait BlockAccess {
    /// Returns a block of `table`, or the reason it is unavailable.
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop>;

    /// Returns the columns whose values the reader needs. A cursor may leave the others empty. The
    /// result must be the same in all calls of one cursor.
    fn columns(&self) -> &ColumnSet {
        &ColumnSet::All
    }

    /// Reserves memory for working on large rows or blocks of `bytes` in all.
    ///
    /// # Errors
    ///
    /// `ErrorKind::Overloaded` if others hold that memory, and `ErrorKind::TooLarge` if no read may
    /// have that much. Background work has no size limit, and fails only if its wait times out.
    fn reserve(&self, _bytes: usize) -> Result<(), Error> {
        Ok(())
    }
}

/// Non-blocking access: tries the block cache, then a non-blocking file read.
pub struct CacheAccess<'a> {
    cache: &'a BlockCache,
    admission: Admission,
    columns: &'a ColumnSet,
}

impl<'a> CacheAccess<'a> {
    /// Creates an accessor for lookups of all columns.
    pub fn new(cache: &'a BlockCache) -> CacheAccess<'a> {
        CacheAccess::for_read(cache, Admission::Lookup, &ColumnSet::All)
    }

    pub(crate) fn for_read(
        cache: &'a BlockCache,
        admission: Admission,
        columns: &'a ColumnSet,
    ) -> CacheAccess<'a> {
        CacheAccess { cache, admission, columns }
    }

    pub(crate) fn cache(&self) -> &'a BlockCache {
        self.cache
    }

    /// Reads a missing block, waiting for the disk. The caller must keep it for the retry.
    pub fn fetch(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, Error> {
        self.cache.admit(table, block, table.read_block(block)?, self.admission)
    }
}

impl BlockAccess for CacheAccess<'_> {
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop> {
        let cached = match self.admission {
            Admission::Lookup => self.cache.get(block),
            Admission::Scan | Admission::Bypass => self.cache.peek(block),
        };
        if let Some(cached) = cached {
            return Ok(cached);
        }
        let loaded_block = table.load_block(block, ReadMode::NonBlocking)?;
        let loaded_block = loaded_block.ok_or(ReadStop::Missing(block))?;
        Ok(self.cache.admit(table, block, loaded_block, self.admission)?)
    }

    fn columns(&self) -> &ColumnSet {
        self.columns
    }
}

/// Blocking access for compaction and verification. Uses cached blocks, but does not populate the
/// cache or affect eviction order.
///
/// Once it has met one of the largest rows, it excludes other work on such rows until it is dropped.
/// Keep it for one step, and never hold two.
pub struct BlockingAccess<'a> {
    cache: Option<&'a BlockCache>,
    turn: OnceCell<Turn>,
    is_compaction: bool,
}

impl<'a> BlockingAccess<'a> {
    /// Creates an accessor that checks `cache` first, if given.
    pub fn new(cache: Option<&'a BlockCache>) -> BlockingAccess<'a> {
        BlockingAccess { cache, turn: OnceCell::new(), is_compaction: false }
    }

    /// Creates an accessor that also keeps long inputs from filling the page cache.
    pub(crate) fn for_compaction(cache: &'a BlockCache) -> BlockingAccess<'a> {
        BlockingAccess { is_compaction: true, ..BlockingAccess::new(Some(cache)) }
    }
}

impl BlockAccess for BlockingAccess<'_> {
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop> {
        let data = match self.cache.and_then(|cache| cache.peek(block)) {
            Some(cached) => cached,
            None => table.read_block_reserving(block, &|bytes| self.reserve(bytes))?,
        };
        if let Some(cache) = self.cache.filter(|_| self.is_compaction) {
            // The parts of a split block precede its head, and are read after it.
            let unread = data.head().map_or(block, |head| head.with_parts(block));
            cache.page_cache().evict_compacted(table, unread);
        }
        Ok(data)
    }

    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        let Some(memory) = self.cache.map(BlockCache::large_rows) else { return Ok(()) };
        if memory.needs_turn(bytes) && self.turn.get().is_none() {
            let turn = memory.wait_for_turn()?;
            self.turn.get_or_init(|| turn);
        }
        Ok(())
    }
}
