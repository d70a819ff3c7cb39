//! The block cache: a size-bounded cache of decompressed blocks, shared by all SSTables.
//!
//! It also holds their filters and indexes. A byte of those saves far more disk reads than a byte
//! of data, so they are not evicted while they fill less than [`PROTECTED_PERCENT`] of the cache.
//! Beyond that, all entries compete by how often they are used. An engine may also let the cache
//! grow by the size of its filters and indexes, which a node with little data then never pays for.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use helenus_platform::counter::Counter;
use helenus_platform::memory::MemoryPool;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quick_cache::{Lifecycle, OptionsBuilder, Weighter};
use smallvec::SmallVec;

use super::block::{Block, BlockClass, BlockRef, BlockRole};
use super::file_cache::FileCache;
use super::large_rows::LargeRowMemory;
use super::page_cache::PageCache;
use super::table::SsTable;
use crate::error::Result;
use crate::options::Options;

/// SSTable handle and block offset.
type Key = (u64, u64);

/// Expected block size, used to presize the cache's hash tables.
const TYPICAL_BLOCK_BYTES: u64 = 4 << 10;
/// Shards have at least half this capacity, so that a large block or a header filter fits in one.
const SHARD_BYTES: u64 = 32 << 20;
const SHARDS_MAX: u64 = 64;
/// Scans stop adding blocks at this occupancy. The margin covers unevenly filled shards.
const SCAN_FILL_PERCENT: u64 = 75;
/// Below this occupancy, the cache counts as having free space for a lookup's data block.
const LOOKUP_FILL_PERCENT: u64 = 90;
/// The cache grows in steps of this part of its initial capacity.
const GROWTH_DIVISOR: u64 = 16;
/// The share of the cache that filters and indexes may fill before any of them is evicted.
const PROTECTED_PERCENT: u64 = 75;
/// An entry is protected only if a shard holds this many of its size. Larger entries are spread too
/// unevenly, and could overfill a shard.
const PROTECTED_ENTRIES_MIN: u64 = 16;
/// Entries become [resident](super::resident) until this part of the protected share is in use. The
/// rest is left to those that are used most.
const RESIDENT_DIVISOR: u64 = 2;
/// The cache is searched for the blocks of removed SSTables once those could fill this part of it.
const SWEEP_DIVISOR: u64 = 16;

/// Reads of large rows may hold as much memory as the cache, but at least this much.
const LARGE_READ_BYTES_MIN: usize = 128 << 20;

/// The cache policy of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Loaded blocks may evict others, and hits protect a block from eviction.
    #[default]
    Lookup,
    /// Blocks other than summaries and dictionaries only fill free space, and hits are not recorded.
    Scan,
    /// No block is added, and hits are not recorded.
    Bypass,
}

/// The bytes of the block cache that each kind of entry occupies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// Bloom filters.
    pub filter_bytes: u64,
    /// Index blocks and the summaries that locate them.
    pub index_bytes: u64,
    /// Everything else: the data blocks of SSTables and of secondary indexes.
    pub data_bytes: u64,
}

impl CacheUsage {
    /// Returns the count to which a filter or an index block belongs.
    fn bytes_mut(&mut self, block: &Block) -> &mut u64 {
        match block.class() {
            BlockClass::Filter => &mut self.filter_bytes,
            _ => &mut self.index_bytes,
        }
    }
}

/// SSTables whose blocks are no longer needed, but may still be cached.
#[derive(Default)]
struct RemovedTables {
    handles: BTreeSet<u64>,
    /// An estimate of the most that their blocks can occupy.
    bytes: u64,
}

/// A size-bounded cache of decoded blocks.
///
/// Eviction is deterministic: the hasher is unseeded and the shard count does not depend on the
/// machine, so simulations are reproducible.
pub struct BlockCache {
    blocks: Cache<Key, Arc<Block>, BlockWeighter, BuildHasherDefault<KeyHasher>, EvictionPolicy>,
    hits: Counter,
    misses: Counter,
    /// By SSTable handle. This lock is never held while a shard is accessed.
    metadata_usage: Mutex<BTreeMap<u64, CacheUsage>>,
    /// The sum of `metadata_usage`.
    metadata_bytes: Arc<AtomicU64>,
    /// Up to this many `metadata_bytes`, none of them are evicted.
    protected_bytes: u64,
    initial_bytes: u64,
    growth_bytes_max: u64,
    /// The capacity of `blocks`, which only grows. It is changed under `growth_lock`.
    capacity_bytes: AtomicU64,
    growth_lock: Mutex<()>,
    page_cache: PageCache,
    /// The occupancy at the last selective admission. Computing it visits every shard.
    is_full: AtomicBool,
    removed: Mutex<RemovedTables>,
    shard_bytes: u64,
    this: Weak<BlockCache>,
    next_handle: AtomicU64,
    large_rows: Arc<LargeRowMemory>,
    searches: Arc<MemoryPool>,
    /// Limits the descriptors of the SSTables that are opened with this cache. Set by an engine.
    pub(crate) files: OnceLock<Arc<FileCache>>,
}

impl BlockCache {
    /// Creates a cache with a capacity of about `bytes`.
    pub fn new(bytes: u64) -> Arc<BlockCache> {
        BlockCache::with_limits(bytes, 0, u64::MAX, 0)
    }

    /// Creates a cache for reading each block of a file once. Only its dictionary is read again.
    pub fn for_one_pass() -> Arc<BlockCache> {
        BlockCache::new(1 << 20)
    }

    pub(crate) fn for_engine(options: &Options) -> Arc<BlockCache> {
        let bytes = options.block_cache_bytes as u64;
        BlockCache::with_limits(
            bytes,
            options.block_cache_growth_bytes,
            options.page_cache_bytes,
            options.search_memory_bytes_min,
        )
    }

    fn with_limits(
        bytes: u64,
        growth_bytes_max: u64,
        page_cache_bytes: u64,
        search_bytes_min: usize,
    ) -> Arc<BlockCache> {
        let shards = (bytes / SHARD_BYTES).clamp(1, SHARDS_MAX).next_power_of_two();
        let blocks = bytes / TYPICAL_BLOCK_BYTES + 1;
        let options = OptionsBuilder::new()
            .shards(shards as usize)
            .estimated_items_capacity(blocks as usize)
            .weight_capacity(bytes)
            .build();
        let hasher = BuildHasherDefault::default();
        let shard_bytes = bytes / shards;
        let metadata_bytes = Arc::new(AtomicU64::new(0));
        let protected_bytes = bytes / 100 * PROTECTED_PERCENT + growth_bytes_max;
        let policy = EvictionPolicy {
            metadata_bytes: metadata_bytes.clone(),
            protected_bytes,
            protected_entry_bytes: shard_bytes / PROTECTED_ENTRIES_MIN,
        };
        let blocks = match options {
            Ok(options) => Cache::with_options(options, BlockWeighter, hasher, policy),
            Err(_) => Cache::with(blocks as usize, bytes, BlockWeighter, hasher, policy),
        };
        let read_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let large_rows = LargeRowMemory::new(read_bytes.max(LARGE_READ_BYTES_MIN));
        Arc::new_cyclic(|this| BlockCache {
            blocks,
            hits: Counter::default(),
            misses: Counter::default(),
            metadata_usage: Mutex::default(),
            metadata_bytes,
            protected_bytes,
            initial_bytes: bytes,
            growth_bytes_max,
            capacity_bytes: AtomicU64::new(bytes),
            growth_lock: Mutex::new(()),
            page_cache: PageCache::new(page_cache_bytes),
            is_full: AtomicBool::new(false),
            removed: Mutex::default(),
            shard_bytes,
            this: this.clone(),
            next_handle: AtomicU64::new(1),
            large_rows,
            searches: MemoryPool::new((read_bytes / 2).max(search_bytes_min)),
            files: OnceLock::new(),
        })
    }

    /// Returns another reference to this cache.
    pub(super) fn shared(&self) -> Arc<BlockCache> {
        // The fallback is unreachable: a cache exists only in its `Arc`, which outlives `self`.
        self.this.upgrade().unwrap_or_else(|| BlockCache::new(0))
    }

    /// Returns the size up to which an entry can be expected to stay cached while it is in use.
    pub(super) fn entry_bytes_max(&self) -> u64 {
        self.shard_bytes / 2
    }

    /// Returns the limits on the large blocks and rows that are held outside the cache.
    pub(crate) fn large_rows(&self) -> &Arc<LargeRowMemory> {
        &self.large_rows
    }

    /// Returns the pool of suspended ranked searches. They cannot share that of large rows, the
    /// largest of which are read only while it is otherwise empty.
    pub(crate) fn searches(&self) -> &Arc<MemoryPool> {
        &self.searches
    }

    pub(crate) fn page_cache(&self) -> &PageCache {
        &self.page_cache
    }

    /// Allocates a unique handle for an SSTable being opened.
    pub(crate) fn new_handle(&self) -> u64 {
        self.next_handle.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a cached block and records the access.
    #[inline]
    pub fn get(&self, block: BlockRef) -> Option<Arc<Block>> {
        let cached = self.blocks.get(&block.cache_key());
        if cached.is_some() { &self.hits } else { &self.misses }.increment();
        cached
    }

    /// Returns a cached block without affecting eviction order.
    pub fn peek(&self, block: BlockRef) -> Option<Arc<Block>> {
        self.blocks.peek(&block.cache_key())
    }

    /// Inserts a block, unless it exceeds the cache's capacity.
    pub fn insert(&self, block_ref: BlockRef, block: Arc<Block>) {
        let key = block_ref.cache_key();
        if block.class() != BlockClass::Data {
            self.grow();
            // The second insertion counts as a use, which moves the entry on from the queue of new
            // entries. If protected entries stayed there, every eviction would have to skip them.
            self.insert_once(key, block.clone());
        }
        self.insert_once(key, block);
    }

    /// Exempts a cached filter or index from eviction until its file is removed. Returns `false` if
    /// `block` is not cached, or if space may become scarce.
    #[inline]
    pub(super) fn make_resident(&self, block_ref: BlockRef, block: &Arc<Block>) -> bool {
        let is_allowed = self.metadata_bytes.load(Ordering::Relaxed)
            <= self.protected_bytes / RESIDENT_DIVISOR
            && block.class() != BlockClass::Data
            && block.heap_bytes() as u64 <= self.shard_bytes / PROTECTED_ENTRIES_MIN
            && self.peek(block_ref).is_some_and(|cached| Arc::ptr_eq(&cached, block));
        if is_allowed {
            block.is_resident.store(true, Ordering::Relaxed);
        }
        is_allowed
    }

    /// Adds the size of the filters and indexes to the capacity, within the allowed growth.
    fn grow(&self) {
        let step = (self.initial_bytes / GROWTH_DIVISOR).max(1);
        let growth = self.metadata_bytes.load(Ordering::Relaxed).next_multiple_of(step);
        let capacity = self.initial_bytes + growth.min(self.growth_bytes_max);
        if capacity <= self.capacity_bytes() {
            return;
        }
        let _growth_guard = self.growth_lock.lock();
        if self.capacity_bytes.fetch_max(capacity, Ordering::Relaxed) < capacity {
            self.blocks.set_capacity(capacity);
        }
    }

    fn insert_once(&self, key: Key, block: Arc<Block>) {
        // Added before the insertion, because another thread may evict the block at once.
        if block.class() != BlockClass::Data {
            let bytes = block.heap_bytes() as u64;
            *self.metadata_usage.lock().entry(key.0).or_default().bytes_mut(&block) += bytes;
            self.metadata_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        let mut evicted = SmallVec::new();
        self.blocks.insert_with_lifecycle(key, block, &mut evicted);
        for (table, block) in evicted {
            self.record_eviction(table, &block);
        }
    }

    fn record_eviction(&self, table: u64, block: &Block) {
        if block.class() == BlockClass::Data {
            return;
        }
        let bytes = block.heap_bytes() as u64;
        self.metadata_bytes.fetch_sub(bytes, Ordering::Relaxed);
        let mut tables = self.metadata_usage.lock();
        let usage = tables.entry(table).or_default();
        *usage.bytes_mut(block) -= bytes;
        if *usage == CacheUsage::default() {
            tables.remove(&table);
        }
    }

    /// Inserts a block of `table` that a read has loaded, if `admission` allows it. Returns the form in
    /// which the read should use it.
    ///
    /// # Errors
    ///
    /// Fails if a column block turns out to be malformed when it is converted to rows.
    pub(crate) fn admit(
        &self,
        table: &SsTable,
        block_ref: BlockRef,
        mut block: Arc<Block>,
        admission: Admission,
    ) -> Result<Arc<Block>> {
        let is_exclusive = self.page_cache.is_exclusive();
        // The conversion costs several lookups, and is wasted on a block that is soon evicted.
        let needs_conversion = block_ref.role == BlockRole::Lookup && block.columns().is_some();
        let is_selective = is_exclusive || needs_conversion;
        let is_admitted = match admission {
            // A section is large, and needed by every read of its file.
            Admission::Lookup if !is_selective || block_ref.role.is_section() => true,
            Admission::Lookup => self.has_space_for(&block) || self.page_cache.draw_promotion(),
            Admission::Scan => {
                block.summary().is_ok() || block.dictionary().is_some() || self.has_free_space()
            }
            Admission::Bypass => false,
        };
        if !is_admitted {
            return Ok(block);
        }
        if needs_conversion {
            block = block.to_rows().map_err(|error| table.block_error(block_ref, error))?;
        }
        self.insert(block_ref, block.clone());
        if is_selective {
            self.is_full.store(!self.is_below(LOOKUP_FILL_PERCENT), Ordering::Relaxed);
        }
        if is_exclusive && self.peek(block_ref).is_some() {
            self.page_cache.evict(table, block_ref);
        }
        Ok(block)
    }

    /// Returns whether the block can be inserted without evicting one of its kind.
    fn has_space_for(&self, block: &Block) -> bool {
        if block.class() == BlockClass::Data {
            return !self.is_full.load(Ordering::Relaxed);
        }
        // At the limit, every eviction would make space for the next block.
        let limit = self.protected_bytes.saturating_sub(self.initial_bytes / GROWTH_DIVISOR);
        self.metadata_bytes.load(Ordering::Relaxed) < limit
    }

    /// Returns whether the cache is far from having to evict.
    fn has_free_space(&self) -> bool {
        self.is_below(SCAN_FILL_PERCENT)
    }

    fn is_below(&self, percent: u64) -> bool {
        self.used_bytes() < self.capacity_bytes() / 100 * percent
    }

    /// Marks the blocks of a removed SSTable for eviction. Avoid it on hot paths.
    ///
    /// Finding them takes a pass over the whole cache. That waits until the removed files add up to
    /// a sixteenth of its capacity, so the cost of a removal follows the size of the file.
    pub fn evict_table(&self, table: &SsTable) {
        let mut removed = self.removed.lock();
        removed.handles.insert(table.handle());
        let bytes = table.stats().uncompressed_bytes.max(table.file_bytes());
        removed.bytes = removed.bytes.saturating_add(bytes).saturating_add(TYPICAL_BLOCK_BYTES);
        if removed.bytes < self.capacity_bytes() / SWEEP_DIVISOR {
            return;
        }
        let handles = std::mem::take(&mut *removed).handles;
        drop(removed);
        let evicted = RefCell::new(Vec::new());
        self.blocks.retain(|(table, _), block| {
            let is_removed = handles.contains(table);
            if is_removed && block.class() != BlockClass::Data {
                evicted.borrow_mut().push((*table, block.clone()));
            }
            !is_removed
        });
        for (table, block) in evicted.into_inner() {
            self.record_eviction(table, &block);
        }
    }

    /// Records that an SSTable has been closed. Its last readers may have loaded protected entries
    /// after [`BlockCache::evict_table`], which the next pass then evicts.
    pub(super) fn close_table(&self, table: u64) {
        let usage = self.table_usage(table);
        if usage != CacheUsage::default() {
            let mut removed = self.removed.lock();
            removed.handles.insert(table);
            removed.bytes = removed.bytes.saturating_add(usage.filter_bytes + usage.index_bytes);
        }
    }

    /// Returns the cached bytes of an SSTable's filter and index.
    pub(crate) fn table_usage(&self, table: u64) -> CacheUsage {
        self.metadata_usage.lock().get(&table).copied().unwrap_or_default()
    }

    /// Returns how [`BlockCache::used_bytes`] divides into filters, indexes and data.
    pub fn usage(&self) -> CacheUsage {
        let mut total = CacheUsage::default();
        for usage in self.metadata_usage.lock().values() {
            total.filter_bytes += usage.filter_bytes;
            total.index_bytes += usage.index_bytes;
        }
        total.data_bytes = self.used_bytes().saturating_sub(total.filter_bytes + total.index_bytes);
        total
    }

    /// Returns the number of cached blocks.
    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the total size of the cached blocks.
    pub fn used_bytes(&self) -> u64 {
        self.blocks.weight()
    }

    /// Returns the current capacity in bytes.
    pub fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes.load(Ordering::Relaxed)
    }

    /// Returns the hit and miss counts.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.get(), self.misses.get())
    }
}

impl std::fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BlockCache({} of {} bytes)", self.used_bytes(), self.capacity_bytes())
    }
}

/// Protects filters and indexes, and hands evicted blocks to the thread that displaced them.
#[derive(Clone)]
struct EvictionPolicy {
    metadata_bytes: Arc<AtomicU64>,
    protected_bytes: u64,
    protected_entry_bytes: u64,
}

impl Lifecycle<Key, Arc<Block>> for EvictionPolicy {
    /// The evicted blocks, with the handles of their SSTables.
    type RequestState = SmallVec<(u64, Arc<Block>), 4>;

    fn is_pinned(&self, _: &Key, block: &Arc<Block>) -> bool {
        block.class() != BlockClass::Data
            && (self.metadata_bytes.load(Ordering::Relaxed) <= self.protected_bytes
                || block.is_resident.load(Ordering::Relaxed))
            && block.heap_bytes() as u64 <= self.protected_entry_bytes
    }

    fn on_evict(&self, evicted: &mut Self::RequestState, key: Key, block: Arc<Block>) {
        evicted.push((key.0, block));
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
