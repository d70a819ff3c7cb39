//! The block cache: a size-bounded cache of decompressed blocks, shared by all SSTables.

use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::block::{Block, BlockRef};
use super::large_rows::LargeRowMemory;

/// SSTable handle and block offset.
type Key = (u64, u64);

/// Expected block size, used to presize the cache's hash tables.
const TYPICAL_BLOCK_BYTES: u64 = 4 << 10;
/// Minimum shard capacity, so that a large block fits in its shard.
const SHARD_BYTES_MIN: u64 = 8 << 20;
const SHARDS_MAX: u64 = 64;
/// Scans stop adding data blocks at this occupancy. The margin covers unevenly filled shards.
const SCAN_FILL_PERCENT: u64 = 75;

/// Reads of large rows may hold as much memory as the cache, but at least this much.
const LARGE_READ_BYTES_MIN: u64 = 128 << 20;

/// The cache policy of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Loaded blocks may evict others, and hits protect a block from eviction.
    #[default]
    Lookup,
    /// Data blocks only fill free space, and hits are not recorded.
    Scan,
    /// No block is added, and hits are not recorded.
    Bypass,
}

/// A size-bounded cache of decoded blocks.
///
/// Eviction is deterministic: the hasher is unseeded and the shard count does not depend on the
/// machine, so simulations are reproducible.
pub struct BlockCache {
    blocks: Cache<Key, Arc<Block>, BlockWeighter, BuildHasherDefault<KeyHasher>>,
    next_handle: AtomicU64,
    large_rows: Arc<LargeRowMemory>,
}

impl BlockCache {
    /// Creates a cache with a capacity of about `bytes`.
    pub fn new(bytes: u64) -> Arc<BlockCache> {
        let shards = (bytes / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX).next_power_of_two();
        let blocks = bytes / TYPICAL_BLOCK_BYTES + 1;
        let options = OptionsBuilder::new()
            .shards(shards as usize)
            .estimated_items_capacity(blocks as usize)
            .weight_capacity(bytes)
            .build();
        let hasher = BuildHasherDefault::default();
        let blocks = match options {
            Ok(options) => {
                Cache::with_options(options, BlockWeighter, hasher, DefaultLifecycle::default())
            }
            Err(_) => {
                let lifecycle = DefaultLifecycle::default();
                Cache::with(blocks as usize, bytes, BlockWeighter, hasher, lifecycle)
            }
        };
        let large_read_bytes = bytes.max(LARGE_READ_BYTES_MIN);
        let large_rows =
            LargeRowMemory::new(usize::try_from(large_read_bytes).unwrap_or(usize::MAX));
        Arc::new(BlockCache { blocks, next_handle: AtomicU64::new(1), large_rows })
    }

    /// Returns the limits on the large blocks and rows that are held outside the cache.
    pub(crate) fn large_rows(&self) -> &Arc<LargeRowMemory> {
        &self.large_rows
    }

    /// Allocates a unique handle for an SSTable being opened.
    pub(crate) fn new_handle(&self) -> u64 {
        self.next_handle.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a cached block and records the access.
    #[inline]
    pub fn get(&self, block: BlockRef) -> Option<Arc<Block>> {
        self.blocks.get(&(block.table, block.offset))
    }

    /// Returns a cached block without affecting eviction order.
    pub fn peek(&self, block: BlockRef) -> Option<Arc<Block>> {
        self.blocks.peek(&(block.table, block.offset))
    }

    /// Inserts a block, unless it exceeds the cache's capacity.
    pub fn insert(&self, block_ref: BlockRef, block: Arc<Block>) {
        self.blocks.insert((block_ref.table, block_ref.offset), block);
    }

    /// Inserts a block that a read has loaded, if `admission` allows it.
    pub(crate) fn admit(&self, block_ref: BlockRef, block: &Arc<Block>, admission: Admission) {
        let is_admitted = match admission {
            Admission::Lookup => true,
            Admission::Scan => {
                block.index().is_ok()
                    || self.used_bytes() < self.capacity_bytes() / 100 * SCAN_FILL_PERCENT
            }
            Admission::Bypass => false,
        };
        if is_admitted {
            self.insert(block_ref, block.clone());
        }
    }

    /// Evicts all blocks of an SSTable. Scans the whole cache, so avoid it on hot paths.
    pub fn evict_table(&self, table: u64) {
        self.blocks.retain(|key, _| key.0 != table);
    }

    /// Returns the number of cached blocks.
    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the total size of the cached blocks.
    pub fn used_bytes(&self) -> u64 {
        self.blocks.weight()
    }

    /// Returns the capacity in bytes.
    pub fn capacity_bytes(&self) -> u64 {
        self.blocks.capacity()
    }

    /// Returns the hit and miss counts.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.blocks.hits(), self.blocks.misses())
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BlockCache({} of {} bytes)", self.used_bytes(), self.capacity_bytes())
    }
}

/// Weighs a block by its memory usage.
#[derive(Clone)]
struct BlockWeighter;

impl Weighter<Key, Arc<Block>> for BlockWeighter {
    fn weight(&self, _: &Key, block: &Arc<Block>) -> u64 {
        block.heap_bytes() as u64
    }
}

/// Folded-multiply hasher. Keys are generated internally, so collision attacks are not a concern.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes.iter() {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, value: u64) {
        let product = u128::from(self.0 ^ value ^ 0x9e37_79b9_7f4a_7c15)
            * u128::from(0xd6e8_feb8_6659_fd93_u64);
        self.0 = (product as u64) ^ (product >> 64) as u64;
    }
}
