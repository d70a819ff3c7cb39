//! Memtable indexes.
//!
//! A memtable's index is created by the first query that needs it, so writes pay nothing for an
//! index that is not being queried, and neither replay nor `CREATE INDEX` needs a special path.
//! From then on each write adds its terms before it returns, while queries *backfill* the rows that
//! were written earlier. Entries are never removed.

use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use helenus_platform::stretch;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::options::{IndexKind, IndexOptions, IndexedRow};
use super::postings::TermQuery;
use super::search::{ReadAccess, Suspend};
use super::text::{TextPostings, TextSet};
use super::vector::{VectorSet, decode_vector};
use crate::error::{Error, Result};
use crate::memtable::Memtable;
use crate::model::{
    ColumnId, PartitionBound, PartitionKey, PartitionKeyRef, PositionRange, RowRef, Slice,
    TableUpdateRef, Token, Unfiltered, memory,
};
use crate::read::RowKey;

/// Number of token ranges with a term set of their own. A range lookup sorts one at a time.
pub(super) const SHARDS: usize = 16;
/// Heap bytes of an entry in a B-tree whose nodes are two thirds full.
const ENTRY_BYTES: usize = size_of::<TermEntry>() * 3 / 2;
/// The entries of one write share a longer key or position.
const COPIED_BYTES_MAX: usize = 256;
/// The longest that a query blocks for another one's step of a backfill before it yields.
const BACKFILL_WAIT_MAX: Duration = Duration::from_micros(200);

/// A term and a row that has it.
pub(super) type TermEntry = (Slice, RowKey);

/// The indexes of one memtable.
#[derive(Default)]
pub(crate) struct MemtableIndexes {
    /// Lets writes skip the lock while the list is empty.
    is_used: AtomicBool,
    indexes: RwLock<Vec<Arc<MemtableIndex>>>,
}

pub(super) struct MemtableIndex {
    options: IndexOptions,
    /// The first key that has not been backfilled, or `None` once all have been.
    backfill_from: Mutex<Option<RowKey>>,
    pub(super) shards: [Mutex<BTreeSet<TermEntry>>; SHARDS],
    /// Takes the place of `shards` in a vector or text index.
    ranked: Option<RwLock<RankedRows>>,
}

/// The hashes of row keys, from [`hash_key`].
pub(super) type KeyHashes = HashSet<u64, foldhash::fast::FixedState>;

/// The values of a vector or text index, numbered in the order of their writes.
pub(super) struct RankedRows {
    pub(super) values: RankedValues,
    /// The key of each value, and the [bits](column_bit) of the columns that were written with it.
    pub(super) rows: Vec<(RowKey, u64)>,
    /// The rows that have had a write without a value.
    pub(super) valueless: KeyHashes,
}

pub(super) enum RankedValues {
    Vectors(VectorSet),
    Texts(TextSet),
}

impl RankedValues {
    fn heap_bytes(&self) -> usize {
        match self {
            RankedValues::Vectors(set) => set.heap_bytes(),
            RankedValues::Texts(set) => set.heap_bytes(),
        }
    }
}

/// Hashes the key of a row. A collision only makes a search consider a row in vain.
#[inline]
pub(super) fn hash_key(token: Token, position: &[u8]) -> u64 {
    foldhash::fast::FixedState::default().hash_one((token.0, position))
}

/// Returns the bit of a column in a set of columns. High ids have none, and so never seem present.
#[inline]
pub(super) fn column_bit(column: ColumnId) -> u64 {
    1_u64.checked_shl(column.0).unwrap_or(0)
}

impl std::fmt::Debug for MemtableIndexes {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("MemtableIndexes").finish_non_exhaustive()
    }
}

impl MemtableIndexes {
    /// Indexes an update and returns the heap bytes added.
    ///
    /// The update must already be in the memtable. If an index is created too late to be seen here,
    /// its backfill then sees the update.
    #[inline]
    pub(crate) fn add(
        &self,
        key: PartitionKeyRef<'_>,
        update: &TableUpdateRef<'_>,
    ) -> Result<usize> {
        if !self.is_used.load(Ordering::Acquire) {
            return Ok(0);
        }
        let static_row = update.static_row().map(RowRef::parse).transpose()?;
        let shared_key = share(key.key);
        let mut bytes = shared_key.as_ref().map_or(0, |key| key.len());
        for index in self.indexes.read().iter() {
            bytes += index.add((key, shared_key.as_ref()), &[], static_row);
            for row in update.rows() {
                let (position, row) = row?;
                bytes += index.add((key, shared_key.as_ref()), position, Some(row));
            }
        }
        Ok(bytes)
    }

    fn get_or_create(&self, options: &IndexOptions) -> Arc<MemtableIndex> {
        let find = |indexes: &[Arc<MemtableIndex>]| {
            indexes.iter().find(|index| index.options.id == options.id).cloned()
        };
        if let Some(index) = find(&self.indexes.read()) {
            return index;
        }
        let mut indexes = self.indexes.write();
        find(&indexes).unwrap_or_else(|| {
            let index = Arc::new(MemtableIndex::new(options.clone()));
            indexes.push(index.clone());
            self.is_used.store(true, Ordering::Release);
            index
        })
    }
}

/// Returns the shard that holds a token. Shards are in token order.
pub(super) fn shard_of(token: Token) -> usize {
    ((token.0 as u64 ^ (1 << 63)) >> (u64::BITS - SHARDS.ilog2())) as usize
}

impl MemtableIndex {
    fn new(options: IndexOptions) -> MemtableIndex {
        let values = match options.kind {
            IndexKind::Partitions | IndexKind::Rows => None,
            IndexKind::Vectors { dimension, similarity } => {
                Some(RankedValues::Vectors(VectorSet::new(dimension, similarity)))
            }
            IndexKind::Text => Some(RankedValues::Texts(TextSet::default())),
        };
        let ranked = values.map(|values| {
            RwLock::new(RankedRows { values, rows: Vec::new(), valueless: KeyHashes::default() })
        });
        let backfill_from = Mutex::new(Some(RowKey::min()));
        MemtableIndex { options, backfill_from, shards: Default::default(), ranked }
    }

    /// Returns the values of a vector or text index. Writes wait until the result is dropped.
    pub(super) fn ranked_rows(&self) -> Result<RwLockReadGuard<'_, RankedRows>> {
        Ok(self.ranked.as_ref().ok_or_else(|| Error::invalid("the index ranks no rows"))?.read())
    }

    /// Passes the matches of `query` in one shard to `visit`, in any order and with duplicates.
    /// Returns the work units.
    pub(super) fn for_each_match(
        &self,
        query: &TermQuery,
        shard: usize,
        mut visit: impl FnMut(&RowKey),
    ) -> Result<usize> {
        let mut work = query.ranges.len();
        if let Some(RankedRows { values: RankedValues::Texts(set), rows, .. }) =
            self.ranked.as_ref().map(RwLock::read).as_deref()
        {
            for postings in query.ranges.iter().filter_map(|(term, _)| set.postings(term)) {
                work += postings.len() / 32;
                stretch::checkpoint(postings.len());
                TextPostings::new(postings.into())?.for_each(|number| {
                    let (key, _) = &rows[number as usize];
                    if shard_of(key.partition.token) == shard {
                        visit(key);
                    }
                    Ok(())
                })?;
            }
            return Ok(work);
        }
        let entries = self.shards[shard].lock();
        for (first, last) in &query.ranges {
            let from = (first.clone(), RowKey::min());
            for (term, key) in entries.range(&from..) {
                if last.as_ref().is_some_and(|last| term > last) {
                    break;
                }
                work += 1;
                if query.accepts(term) {
                    visit(key);
                }
            }
        }
        Ok(work)
    }

    /// Returns the index of a memtable once it covers all earlier writes.
    pub(super) fn open(
        memtable: &Memtable,
        options: &IndexOptions,
        access: &mut ReadAccess<'_>,
    ) -> Result<Arc<MemtableIndex>, Suspend> {
        let index = memtable.indexes().get_or_create(options);
        loop {
            // Locked per step, so that concurrent queries share the work and never wait long.
            let Some(mut from) = index.backfill_from.try_lock_for(BACKFILL_WAIT_MAX) else {
                // One row can take long, and this thread may have other requests to serve.
                access.budget.spend(u64::MAX);
                access.advance()?;
                continue;
            };
            let Some(key) = from.as_ref() else { return Ok(index.clone()) };
            *from = index.backfill(memtable, key, access)?;
            drop(from);
            access.advance()?;
        }
    }

    /// Indexes some rows of the first partition at or after `from`, and returns the next key.
    fn backfill(
        &self,
        memtable: &Memtable,
        from: &RowKey,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<RowKey>> {
        const STEP_ROWS: usize = 64;
        let bound = PartitionBound::AtKey(from.partition.clone());
        let Some((key, partition)) = memtable.next_partition(&bound) else { return Ok(None) };
        let shared_key = share(&key.key);
        memtable.add_index_bytes(shared_key.as_ref().map_or(0, |key| key.len()));
        let entry_key = (key.as_ref(), shared_key.as_ref());
        let mut range = PositionRange::full();
        if key == from.partition && !from.position.is_empty() {
            range.start = from.position.clone();
        } else {
            let static_row = partition.header()?.static_row;
            let static_row = static_row.as_deref().map(RowRef::parse).transpose()?;
            memtable.add_index_bytes(self.add(entry_key, &[], static_row));
        }
        let mut rows = 0;
        for item in partition.iter(&range, false) {
            let Unfiltered::Row { position, row } = item? else { continue };
            if rows == STEP_ROWS || rows > 0 && access.budget.is_exhausted() {
                return Ok(Some(RowKey { partition: key, position }));
            }
            rows += 1;
            access.budget.spend_row(key.key.len() + position.len() + row.len());
            memtable.add_index_bytes(self.add(entry_key, &position, Some(RowRef::parse(&row)?)));
        }
        Ok(Some(RowKey::after_partition(&key)))
    }

    /// Indexes a row, or a partition if `position` is empty. Returns the heap bytes added.
    fn add(&self, key: EntryKey<'_>, position: &[u8], row: Option<RowRef<'_>>) -> usize {
        let shared_position = share(position);
        let mut bytes = shared_position.as_ref().map_or(0, |position| position.len());
        let entry_position = (position, shared_position.as_ref());
        let row = IndexedRow { key: key.0.key, position, row };
        if let Some(ranked) = &self.ranked {
            if position.is_empty() {
                return 0;
            }
            return bytes + self.add_ranked(ranked, new_entry(&[], key, entry_position).1, row);
        }
        self.options.for_each_term(row, |term| {
            stretch::checkpoint(term.len() + key.0.key.len() + position.len());
            let entry = new_entry(term, key, entry_position);
            let entry_bytes = ENTRY_BYTES + memory::arc_size(entry.0.block_len());
            if self.shards[shard_of(key.0.token)].lock().insert(entry) {
                bytes += entry_bytes;
            }
        });
        bytes
    }

    fn add_ranked(&self, ranked: &RwLock<RankedRows>, key: RowKey, row: IndexedRow<'_>) -> usize {
        // A text is analyzed before the lock is taken.
        let mut bytes = Vec::new();
        let mut terms = Vec::new();
        self.options.for_each_term(row, |term| {
            stretch::checkpoint(term.len());
            terms.push(bytes.len()..bytes.len() + term.len());
            bytes.extend_from_slice(term);
        });
        let mut vector = Vec::new();
        let has_value = match self.options.kind {
            IndexKind::Vectors { dimension, .. } => decode_vector(&bytes, dimension, &mut vector),
            _ => !terms.is_empty(),
        };
        let mut columns = 0;
        for entry in row.row.iter().flat_map(|row| row.entries()) {
            let Ok(entry) = entry else { break };
            columns |= column_bit(entry.column());
        }
        let RankedRows { values, rows, valueless } = &mut *ranked.write();
        if !has_value {
            let is_new = valueless.insert(hash_key(key.partition.token, &key.position));
            return if is_new { 2 * size_of::<u64>() } else { 0 };
        }
        let bytes_before = values.heap_bytes();
        match values {
            RankedValues::Vectors(set) => _ = set.push(&vector),
            RankedValues::Texts(set) => {
                for term in terms {
                    stretch::checkpoint(term.len());
                    set.add_term(&bytes[term]);
                }
                set.end_text(rows.len() as u32);
            }
        }
        let added_bytes = values.heap_bytes().saturating_sub(bytes_before) + key.heap_bytes();
        rows.push((key, columns));
        added_bytes
    }
}

/// A partition key, and the result of [`share`] for it.
type EntryKey<'a> = (PartitionKeyRef<'a>, Option<&'a Slice>);

/// Copies a key or position that is too long to be copied for each term.
fn share(bytes: &[u8]) -> Option<Slice> {
    (bytes.len() > COPIED_BYTES_MAX).then(|| Slice::copy(bytes))
}

/// Copies a term and the parts of its key that are not shared into one allocation.
fn new_entry(term: &[u8], key: EntryKey<'_>, position: (&[u8], Option<&Slice>)) -> TermEntry {
    let copied_key = if key.1.is_some() { &[] } else { key.0.key };
    let copied_position = if position.1.is_some() { &[] } else { position.0 };
    let block = Slice::from([term, copied_key, copied_position].concat());
    let key_end = term.len() + copied_key.len();
    let part =
        |shared: Option<&Slice>, range| shared.cloned().unwrap_or_else(|| block.subslice(range));
    let partition = PartitionKey { token: key.0.token, key: part(key.1, term.len()..key_end) };
    let position = part(position.1, key_end..block.len());
    (block.into_subslice(0..term.len()), RowKey { partition, position })
}
