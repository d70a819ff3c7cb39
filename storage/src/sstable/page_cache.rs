//! The use of the operating system's page cache, which holds blocks as they are stored.
//!
//! While all SSTables fit in it, memory is spare, and a block may also be in the block cache. Once
//! they do not, the two caches are exclusive. A block stays in the page cache unless the block cache
//! has free space or the block is *promoted*, and a block that enters the block cache leaves the
//! page cache. Promoting a small share of the reads selects the frequently read blocks without any
//! state for the others (Gill, "On Multi-level Exclusive Caching", FAST 2008).
//!
//! The system's readahead is off, so that a point read loads only its block. A reader that moves
//! through adjacent blocks requests its own [`Readahead`].

use std::ops::Range;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};

use helenus_platform::counter::Counter;
use helenus_platform::disk::{Advice, File as _};
use parking_lot::Mutex;

use super::block::BlockRef;
use super::file_cache::CachedFile;
use super::table::SsTable;

/// One in this many block reads is promoted. It is prime, so that a repeating sequence of reads does
/// not always promote the same one.
const PROMOTION_INTERVAL: u64 = 31;
/// Promoted blocks leave the page cache in batches. Evicting a page that another core has just
/// loaded interrupts every core, and then happens at most once per batch.
const EVICTION_BATCH_BLOCKS: usize = 64;
/// The output of one flush or compaction may occupy this part of the page cache.
const OUTPUT_DIVISOR: u64 = 8;
/// The largest readahead window. Two windows are requested at a time.
const WINDOW_BYTES_MAX: u64 = 256 << 10;
/// A compaction leaves this much of each input in the page cache, and evicts the rest as it passes.
const CACHED_INPUT_BYTES: u64 = 4 << 20;

/// Decides which of an engine's blocks the page cache should keep.
#[derive(Default)]
pub(crate) struct PageCache {
    capacity_bytes: u64,
    /// The size of all SSTables and index files.
    stored_bytes: AtomicU64,
    promotion_candidates: Counter,
    pending_evictions: Mutex<Vec<(Weak<CachedFile>, Range<u64>)>>,
}

impl PageCache {
    pub(super) fn new(capacity_bytes: u64) -> PageCache {
        PageCache { capacity_bytes, ..PageCache::default() }
    }

    pub(super) fn add_file(&self, bytes: u64) {
        self.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove_file(&self, bytes: u64) {
        self.stored_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns whether the files exceed the page cache, which makes the caches exclusive.
    pub(super) fn is_exclusive(&self) -> bool {
        self.stored_bytes.load(Ordering::Relaxed) > self.capacity_bytes
    }

    /// Returns the bytes of a flush's or compaction's output that may stay in the page cache.
    pub(crate) fn output_bytes_max(&self) -> u64 {
        if self.is_exclusive() { self.capacity_bytes / OUTPUT_DIVISOR } else { u64::MAX }
    }

    /// Records the read of a block for which the block cache has no free space, and returns whether
    /// to promote it.
    pub(super) fn draw_promotion(&self) -> bool {
        self.promotion_candidates.increment();
        self.promotion_candidates.local().is_multiple_of(PROMOTION_INTERVAL)
    }

    /// Evicts a block that has entered the block cache. Does not wait for the disk.
    pub(super) fn evict(&self, table: &SsTable, block: BlockRef) {
        let mut pending = self.pending_evictions.lock();
        pending.push((table.file().downgrade(), block.range()));
        if pending.len() < EVICTION_BATCH_BLOCKS {
            return;
        }
        let batch = std::mem::take(&mut *pending);
        drop(pending);
        for (file, range) in batch {
            if let Some(file) = file.upgrade() {
                file.advise(Advice::DontNeed(range));
            }
        }
    }

    /// Evicts what a compaction has read before `block`, so that it does not displace other pages.
    pub(super) fn evict_compacted(&self, table: &SsTable, block: BlockRef) {
        if let Some(readahead) = Readahead::at_window_boundary(block)
            && readahead.passed_bytes > CACHED_INPUT_BYTES
            && self.is_exclusive()
        {
            table.file().advise(readahead.evict_behind());
        }
    }
}

/// The part of a file that a sequential reader needs next. It grows with the part already read.
pub(super) struct Readahead {
    block: BlockRef,
    /// An estimate of the adjacent bytes that precede the block in the reader's direction.
    passed_bytes: u64,
    /// A power of two.
    window_bytes: u64,
}

impl Readahead {
    /// Returns `None` unless the reader has reached `block` from an adjacent one.
    pub(super) fn new(block: BlockRef) -> Option<Readahead> {
        let passed_bytes = u64::from(block.steps.unsigned_abs()) * u64::from(block.stored_len);
        let window_bytes = passed_bytes.min(WINDOW_BYTES_MAX).next_power_of_two();
        (passed_bytes > 0).then_some(Readahead { block, passed_bytes, window_bytes })
    }

    /// Like [`Readahead::new`], but only for one block per window.
    pub(super) fn at_window_boundary(block: BlockRef) -> Option<Readahead> {
        let readahead = Readahead::new(block)?;
        let Range { start, end } = block.range();
        (start / readahead.window_bytes != end / readahead.window_bytes).then_some(readahead)
    }

    /// Requests the block and two windows, so that one loads while the other is being read.
    pub(super) fn load_ahead(&self) -> Advice {
        let Range { start, end } = self.block.range();
        if self.block.steps > 0 {
            Advice::WillNeed(start..end.saturating_add(2 * self.window_bytes))
        } else {
            Advice::WillNeed(start.saturating_sub(2 * self.window_bytes)..end)
        }
    }

    fn evict_behind(&self) -> Advice {
        let end = self.block.offset - self.block.offset % self.window_bytes;
        Advice::DontNeed(end.saturating_sub(2 * self.window_bytes)..end)
    }
}

impl SsTable {
    /// Starts the readahead after a non-blocking read has missed `block`. May block.
    pub(crate) fn read_ahead_after_miss(&self, block: BlockRef) {
        if let Some(readahead) = Readahead::new(block) {
            self.file().advise(readahead.load_ahead());
        }
    }
}
