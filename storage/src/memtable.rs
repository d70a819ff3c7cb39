//! The memtable: a table's most recent writes, sorted in memory until they are flushed.
//!
//! A memtable is split into shards, each a contiguous token range with its own short-held lock, so
//! writers to different partitions rarely contend and scans visit the shards in order. A partition
//! has one of two representations:
//!
//! - *packed*: a single row, with key, position and row in one allocation. Such partitions are
//!   common, and extra allocations would be pure overhead.
//! - *wide*: anything else. Rows and range tombstones are persistent trees, so a reader takes a
//!   snapshot by cloning a reference and a writer copies only the nodes on its path.
//!
//! An update is fully validated and then applied under its shard's lock, so readers see it
//! atomically. Tombstones shadow data without removing it. Reads and flushes reconcile with the
//! same rules.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use helenus_platform::counter::Counter;

use crate::error::Result;
use crate::index::MemtableIndexes;
use crate::model::row::TimestampRange;
use crate::model::{
    LogPosition, PartitionBound, PartitionKey, PartitionKeyRef, RowKeyRef, RowVersions, Slice,
    TableId, TableUpdateRef, Token, memory,
};

mod partition;
mod row;
mod slot;
mod summary;
#[cfg(test)]
mod tests;
mod token_map;

pub use partition::{MemIter, MemPartition};
pub(crate) use summary::UpdateSummary;

use parking_lot::{Mutex, MutexGuard};
use slot::{PartitionWrite, StoredPartition};
use smallvec::SmallVec;
use token_map::TokenMap;

/// Shard size up to which `partitions_until` counts exactly instead of interpolating.
const EXACT_COUNT_MAX: usize = 256;

/// The partitions of each shard that `estimate_rows` looks at.
const SAMPLED_PARTITIONS: usize = 16;

const SHARDS_MAX: usize = 1024;

/// The growth that a thread collects before other threads see it.
const BYTES_BATCH: u64 = 4 << 10;

/// Heap overhead of a map entry: its share of a standard library B-tree node (11 entries, two
/// thirds full after random inserts) and of the node's ancestors.
const ENTRY_BYTES: usize = 50;

/// A table's recent writes, sorted in memory.
#[derive(Debug)]
pub struct Memtable {
    // Immutable.
    table: TableId,
    /// Number of high token bits that select the shard.
    shard_bits: u32,
    // Internally synchronized.
    /// Heap bytes of all shards and indexes.
    bytes: Counter,
    shards: Box<[Shard]>,
    indexes: MemtableIndexes,
}

#[derive(Debug)]
struct Shard {
    // Written under the `state` lock and read without it.
    partitions: AtomicUsize,
    timestamp_min: AtomicI64,
    timestamp_max: AtomicI64,
    state: Mutex<ShardState>,
}

#[derive(Debug)]
struct ShardState {
    /// Partitions by token. On a token collision this holds the first one inserted.
    partitions: TokenMap<StoredPartition>,
    /// The other partitions with colliding tokens. Clients can force collisions.
    colliding: BTreeMap<(Token, Slice), StoredPartition>,
    /// Reusable buffer for encoding packed partitions and rows.
    scratch: Vec<u8>,
}

impl Memtable {
    /// Creates an empty memtable. The shard count is rounded up to a power of two.
    pub fn new(table: TableId, shard_count: usize) -> Memtable {
        let shard_count = shard_count.clamp(1, SHARDS_MAX).next_power_of_two();
        let shard_bits = shard_count.ilog2();
        let shards = (0..shard_count).map(|number| Shard::new(number as u64, shard_bits)).collect();
        let (bytes, indexes) = Default::default();
        Memtable { table, shard_bits, bytes, shards, indexes }
    }

    /// Atomically applies a partition update that was logged at `position`. Nothing is applied on
    /// error.
    pub fn apply(
        &self,
        key: PartitionKeyRef<'_>,
        update: &TableUpdateRef<'_>,
        position: LogPosition,
    ) -> Result<()> {
        self.apply_validated(key, update, &UpdateSummary::new(update)?, position)
    }

    /// Like [`Memtable::apply`], for an update that is already validated.
    pub(crate) fn apply_validated(
        &self,
        key: PartitionKeyRef<'_>,
        update: &TableUpdateRef<'_>,
        summary: &UpdateSummary<'_>,
        position: LogPosition,
    ) -> Result<()> {
        debug_assert_eq!(update.table(), self.table);
        if !summary.is_empty() {
            let change = self.shard(key.token).apply(key, update, summary, position)?;
            // Wrapping arithmetic handles a partition that shrank.
            let growth = change.bytes_after.wrapping_sub(change.bytes_before);
            let index_bytes = self.indexes.add(key, update)?;
            self.bytes.add_batched(growth.wrapping_add(index_bytes) as isize as i64, BYTES_BATCH);
        }
        Ok(())
    }

    pub(crate) fn indexes(&self) -> &MemtableIndexes {
        &self.indexes
    }

    /// Accounts for memory that an index allocated outside a write.
    pub(crate) fn add_index_bytes(&self, bytes: usize) {
        self.bytes.add_batched(bytes as i64, BYTES_BATCH);
    }

    /// Estimates the number of rows, from the size of those in the first partitions of each shard.
    pub(crate) fn estimate_rows(&self) -> f64 {
        let mut rows = 0;
        let mut bytes = 0;
        for shard in &self.shards {
            let state = shard.lock();
            for (_, slot) in state.partitions.iter_from(Token(i64::MIN)).take(SAMPLED_PARTITIONS) {
                bytes += ENTRY_BYTES + slot.heap_bytes();
                rows += match slot {
                    StoredPartition::Packed(_) => 1,
                    StoredPartition::Wide(wide) => wide.rows.len(),
                };
            }
        }
        self.bytes() as f64 * rows as f64 / bytes.max(1) as f64
    }

    /// Returns a snapshot of a partition.
    pub fn partition(&self, key: &PartitionKey) -> Option<MemPartition> {
        let state = self.shard(key.token).lock();
        let slot = state.find(key.as_ref())?;
        Some(MemPartition::new(key.token, slot.clone()))
    }

    /// Adds what the memtable has for a few ascending `keys` to the corresponding `rows`. Returns
    /// the newest log position of their partitions.
    pub(crate) fn find_rows(
        &self,
        keys: &[RowKeyRef<'_>],
        rows: &mut [RowVersions],
    ) -> LogPosition {
        debug_assert_eq!(keys.len(), rows.len(), "each key has its own result");
        let shard_of = |key: &RowKeyRef<'_>| self.shard_index(key.partition.token);
        let mut newest = LogPosition::START;
        let mut rows = rows.iter_mut();
        for keys in keys.chunk_by(|a, b| shard_of(a) == shard_of(b)) {
            let state = self.shard(keys[0].partition.token).lock();
            let slots: SmallVec<_, 32> =
                keys.iter().map(|key| state.partitions.get(key.partition.token)).collect();
            for slot in slots.iter().flatten() {
                slot.prefetch();
            }
            for ((key, mut slot), row) in keys.iter().zip(slots).zip(&mut rows) {
                if slot.is_some_and(|slot| slot.key() != key.partition.key) {
                    slot = state.find(key.partition);
                }
                if let Some(slot) = slot {
                    newest = newest.max(slot.find_row(key.position, row));
                }
            }
        }
        newest
    }

    /// Returns the first partition after `bound`, in token and key order.
    pub fn next_partition(&self, bound: &PartitionBound) -> Option<(PartitionKey, MemPartition)> {
        let first_shard = self.shard_index(bound.first_token()?);
        let partition = self.shards.iter().skip(first_shard).find_map(|shard| {
            let state = shard.lock();
            let (token, slot) = state.next(bound)?;
            Some(MemPartition::new(token, slot.clone()))
        })?;
        debug_assert!(bound.is_before(partition.key().as_ref()), "a scan advances");
        Some((partition.key(), partition))
    }

    /// Like [`Memtable::next_partition`], but appends snapshots of up to `count` partitions to
    /// `out`, which saves a tree descent for each. They are appended in reverse order. Appends
    /// nothing at the end of the memtable.
    pub(crate) fn next_partitions(
        &self,
        bound: &PartitionBound,
        out: &mut Vec<MemPartition>,
        count: usize,
    ) {
        debug_assert!(out.is_empty(), "earlier partitions would be reversed too");
        let Some(first_shard) = bound.first_token().map(|token| self.shard_index(token)) else {
            return;
        };
        for shard in self.shards.iter().skip(first_shard) {
            shard.lock().next_batch(bound, out, count);
            if !out.is_empty() {
                debug_assert!(
                    out.is_sorted_by(|partition, next| partition.key() < next.key()),
                    "a flush sees partitions in key order"
                );
                debug_assert!(
                    out.iter().all(|partition| bound.is_before(partition.key().as_ref())),
                    "no partition is returned twice"
                );
                return out.reverse();
            }
        }
    }

    /// Returns the memtable's heap usage.
    pub fn bytes(&self) -> usize {
        self.bytes.level()
    }

    /// Like [`Memtable::bytes`], but cheap enough for every write. It may be off by [`BYTES_BATCH`]
    /// for each stripe of threads that has written concurrently.
    #[inline]
    pub(crate) fn estimated_bytes(&self) -> usize {
        self.bytes.estimate()
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> usize {
        self.shards.iter().map(|shard| shard.partitions.load(Ordering::Relaxed)).sum()
    }

    /// Estimates the number of partitions with tokens up to `token`. Exact unless the token's shard
    /// is large.
    pub fn partitions_until(&self, token: Token) -> f64 {
        let index = self.shard_index(token);
        let earlier_partitions = self.shards.iter().take(index);
        let earlier_partitions: usize =
            earlier_partitions.map(|shard| shard.partitions.load(Ordering::Relaxed)).sum();
        let width = 1_u128 << (u64::BITS - self.shard_bits);
        let start = i128::from(i64::MIN) + index as i128 * width as i128;
        let fraction = (i128::from(token.0) - start + 1) as f64 / width as f64;
        debug_assert!((0.0..=1.0).contains(&fraction), "a token lies within its shard");
        earlier_partitions as f64 + self.shard(token).partitions_until(token, fraction)
    }

    /// Returns whether the memtable has no partitions.
    pub fn is_empty(&self) -> bool {
        self.partitions() == 0
    }

    /// Returns the lowest timestamp written, or `i64::MAX` if empty.
    pub fn min_timestamp(&self) -> i64 {
        let minimums = self.shards.iter().map(|shard| shard.timestamp_min.load(Ordering::Relaxed));
        minimums.min().unwrap_or(i64::MAX)
    }

    /// Returns the highest timestamp written, including tombstones, or `i64::MIN` if empty.
    pub fn max_timestamp(&self) -> i64 {
        let maximums = self.shards.iter().map(|shard| shard.timestamp_max.load(Ordering::Relaxed));
        maximums.max().unwrap_or(i64::MIN)
    }

    /// Flips the sign bit and takes the high bits, so that shard order matches token order.
    fn shard_index(&self, token: Token) -> usize {
        let unsigned = token.0 as u64 ^ (1 << 63);
        unsigned.checked_shr(u64::BITS - self.shard_bits).unwrap_or(0) as usize
    }

    fn shard(&self, token: Token) -> &Shard {
        &self.shards[self.shard_index(token)]
    }
}

impl Shard {
    fn new(number: u64, shard_bits: u32) -> Shard {
        let partitions = TokenMap::new(number, shard_bits);
        let state = ShardState { partitions, colliding: BTreeMap::new(), scratch: Vec::new() };
        Shard {
            partitions: AtomicUsize::new(0),
            timestamp_min: AtomicI64::new(i64::MAX),
            timestamp_max: AtomicI64::new(i64::MIN),
            state: Mutex::new(state),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ShardState> {
        self.state.lock()
    }

    /// Estimates the partitions up to `token`, which lies at `fraction` of the shard's range.
    fn partitions_until(&self, token: Token, fraction: f64) -> f64 {
        let total = self.partitions.load(Ordering::Relaxed);
        if total > EXACT_COUNT_MAX {
            return total as f64 * fraction;
        }
        let state = self.lock();
        let colliding =
            state.colliding.keys().take_while(|(colliding_token, _)| *colliding_token <= token);
        (state.partitions.count_until(token) + colliding.count()) as f64
    }

    fn apply(
        &self,
        key: PartitionKeyRef<'_>,
        update: &TableUpdateRef<'_>,
        summary: &UpdateSummary<'_>,
        position: LogPosition,
    ) -> Result<HeapChange> {
        let mut state = self.lock();
        // Update the bounds before the data, so that a read that skips this memtable by timestamp
        // cannot miss an earlier write.
        let TimestampRange { min, max, .. } = summary.timestamps;
        if min < self.timestamp_min.load(Ordering::Relaxed) {
            self.timestamp_min.store(min, Ordering::Relaxed);
        }
        if max > self.timestamp_max.load(Ordering::Relaxed) {
            self.timestamp_max.store(max, Ordering::Relaxed);
        }
        let write = PartitionWrite { key: key.key, update, summary, position };
        let change = state.apply(key.token, &write)?;
        debug_assert!(state.find(key).is_some(), "a read finds the partition that was written");
        debug_assert_ne!(change.bytes_after, 0, "a partition is counted only when it is created");
        if change.bytes_before == 0 {
            self.partitions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(change)
    }
}

/// A partition's heap usage before and after a write. `bytes_before` is zero for a new partition.
struct HeapChange {
    bytes_before: usize,
    bytes_after: usize,
}

impl ShardState {
    #[inline(always)]
    fn find(&self, key: PartitionKeyRef<'_>) -> Option<&StoredPartition> {
        let slot = self.partitions.get(key.token)?;
        if slot.key() == key.key {
            return Some(slot);
        }
        if self.colliding.is_empty() {
            return None;
        }
        self.colliding.get(&(key.token, Slice::copy(key.key)))
    }

    fn apply(&mut self, token: Token, write: &PartitionWrite<'_>) -> Result<HeapChange> {
        let change = match self.partitions.entry(token) {
            Entry::Occupied(entry) if entry.get().key() != write.key => {
                let key = Slice::copy(write.key);
                let entry_bytes =
                    ENTRY_BYTES + 2 * size_of::<Slice>() + memory::arc_size(key.len());
                let entry = self.colliding.entry((token, key));
                apply_at(entry, entry_bytes, write, &mut self.scratch)
            }
            entry => apply_at(entry, ENTRY_BYTES, write, &mut self.scratch),
        };
        memory::recycle(&mut self.scratch);
        change
    }

    /// Appends up to `count` partitions after `bound`, in order.
    fn next_batch(&self, bound: &PartitionBound, out: &mut Vec<MemPartition>, count: usize) {
        if !self.colliding.is_empty() {
            let next = self.next(bound);
            out.extend(next.map(|(token, slot)| MemPartition::new(token, slot.clone())));
            return;
        }
        let Some(token) = bound.first_token() else { return };
        let is_after = |(token, slot): &(Token, &StoredPartition)| {
            bound.is_before(PartitionKeyRef { token: *token, key: slot.key() })
        };
        // Only the first entry can precede the bound.
        let batch = self.partitions.iter_from(token).skip_while(|next| !is_after(next));
        let batch = batch.take(count);
        if count > 1 {
            for (_, slot) in batch.clone() {
                slot.prefetch();
            }
        }
        out.extend(batch.map(|(token, slot)| MemPartition::new(token, slot.clone())));
    }

    /// Returns the first partition after `bound`.
    fn next(&self, bound: &PartitionBound) -> Option<(Token, &StoredPartition)> {
        let token = bound.first_token()?;
        let is_after = |token: Token, slot: &StoredPartition| {
            bound.is_before(PartitionKeyRef { token, key: slot.key() })
        };
        let primary = self.partitions.iter_from(token).find(|(token, slot)| is_after(*token, slot));
        let from = match bound {
            PartitionBound::AtKey(key) => Bound::Included((token, key.key.clone())),
            PartitionBound::AfterKey(key) => Bound::Excluded((token, key.key.clone())),
            _ => Bound::Included((token, Slice::default())),
        };
        let mut colliding =
            self.colliding.range((from, Bound::Unbounded)).map(|((token, _), slot)| (*token, slot));
        let colliding = colliding.find(|(token, slot)| is_after(*token, slot));
        primary.into_iter().chain(colliding).min_by_key(|&(token, slot)| (token, slot.key()))
    }
}

impl Drop for ShardState {
    fn drop(&mut self) {
        let partitions = std::mem::replace(&mut self.partitions, TokenMap::new(0, 0));
        let mut partitions = partitions.into_values();
        let mut batch = Vec::new();
        loop {
            batch.extend(partitions.by_ref().take(memory::PREFETCH_BATCH));
            if batch.is_empty() {
                return;
            }
            batch.iter().for_each(StoredPartition::prefetch);
            batch.drain(..).for_each(StoredPartition::free);
        }
    }
}

fn apply_at<K: Ord>(
    entry: Entry<'_, K, StoredPartition>,
    entry_bytes: usize,
    write: &PartitionWrite<'_>,
    scratch: &mut Vec<u8>,
) -> Result<HeapChange> {
    match entry {
        Entry::Vacant(entry) => {
            let slot = entry.insert(StoredPartition::create(write, scratch)?);
            Ok(HeapChange { bytes_before: 0, bytes_after: entry_bytes + slot.heap_bytes() })
        }
        Entry::Occupied(mut entry) => {
            let bytes_before = entry.get().heap_bytes();
            entry.get_mut().apply(write, scratch)?;
            Ok(HeapChange { bytes_before, bytes_after: entry.get().heap_bytes() })
        }
    }
}
