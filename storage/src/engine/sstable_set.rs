//! A table's SSTables, indexed by token so that a point read does not visit each of them.
//!
//! Building the index takes time in proportion to the table. A large table therefore keeps its
//! latest small files, the *recent* ones, outside the index, and merges them without looking at the
//! others. The index is rebuilt when they are numerous or large enough to pay for that.

use std::collections::BTreeSet;
use std::iter::Chain;
use std::slice::Iter;
use std::sync::{Arc, OnceLock};

use helenus_platform::stripe::{LocalArc, StripedArc};

use crate::compaction::{DataBounds, overlap_count};
use crate::model::{SsTableId, Token};
use crate::sstable::SsTable;

/// Visiting this many files costs no more than the search.
const UNINDEXED_FILES_MAX: usize = 8;
/// The index lists a file in every bucket that it overlaps. Buckets are widened until it has about
/// this many additional entries for each file, or [`INDEX_ENTRIES_MIN`] in all.
const INDEX_ENTRIES_PER_FILE: usize = 4;
const INDEX_ENTRIES_MIN: usize = 16_384;
/// A smaller table has no recent files.
const LARGE_TABLE_FILES_MIN: usize = 256;
/// Every point read visits the recent files.
const RECENT_FILES_MAX: usize = 64;
/// For each recent file, a table has at least this many indexed ones.
const INDEXED_FILES_PER_RECENT: usize = 32;
/// Writing this much costs about as much as indexing one file and planning its compaction.
const RECENT_BYTES_PER_INDEXED_FILE: u64 = 1 << 10;

/// An immutable set of SSTables. All lists are sorted by id.
#[derive(Default)]
pub(crate) struct SsTableSet {
    /// Shared by the versions that differ only in `recent`.
    indexed: Arc<IndexedFiles>,
    recent: Vec<Arc<SsTable>>,
    /// Both kinds of files, once they are needed in one list.
    all: OnceLock<Vec<Arc<SsTable>>>,
}

#[derive(Default)]
struct IndexedFiles {
    files: Vec<Arc<SsTable>>,
    /// The same files by their [handles](SsTable::handle), once a point read has needed one.
    striped: OnceLock<Vec<(u64, StripedArc<SsTable>)>>,
    bytes: u64,
    /// The first token of each bucket but the first, ascending.
    bucket_starts: Vec<Token>,
    /// Empty if there are few files.
    buckets: Vec<Vec<Arc<SsTable>>>,
    /// For each bucket, or for `files` if there is none: its files in the order of a forward and of
    /// a reversed read, once one has needed that.
    read_orders: Vec<[OnceLock<ReadOrder>; 2]>,
}

/// Files in the order in which a read of a partition reaches them. One may be in both lists.
pub(crate) struct ReadOrder {
    /// The files that have a deletion or a static row in some partition.
    pub(crate) with_headers: Vec<Arc<SsTable>>,
    /// The files that have rows or markers, by their [entry position](SsTable::entry_position).
    pub(crate) by_position: Vec<Arc<SsTable>>,
}

/// Some of a set's indexed files, followed by its recent ones.
type SsTableList<'a> = Chain<Iter<'a, Arc<SsTable>>, Iter<'a, Arc<SsTable>>>;

impl SsTableSet {
    pub(super) fn new(files: Vec<Arc<SsTable>>) -> SsTableSet {
        let indexed = Arc::new(IndexedFiles::new(files));
        SsTableSet { indexed, recent: Vec::new(), all: OnceLock::new() }
    }

    /// Returns all files. The first call may take time in proportion to their number.
    pub(crate) fn all(&self) -> &[Arc<SsTable>] {
        if self.recent.is_empty() {
            return &self.indexed.files;
        }
        self.all.get_or_init(|| sorted_by_id(self.list().cloned().collect()))
    }

    /// Returns all files in constant time, but not sorted.
    #[inline]
    pub(crate) fn list(&self) -> SsTableList<'_> {
        self.indexed.files.iter().chain(&self.recent)
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.indexed.files.len() + self.recent.len()
    }

    /// Returns the small files that were added since the index was built.
    pub(crate) fn recent(&self) -> &[Arc<SsTable>] {
        &self.recent
    }

    /// Returns a superset of the files whose token range contains `token`.
    #[inline]
    pub(crate) fn near(&self, token: Token) -> SsTableList<'_> {
        let IndexedFiles { files, bucket_starts, buckets, .. } = &*self.indexed;
        let indexed = buckets.get(bucket_index(bucket_starts, token)).unwrap_or(files);
        indexed.iter().chain(&self.recent)
    }

    /// Returns the files of [`SsTableSet::near`] that are not recent. If there are several, also returns
    /// the order in which a read of a partition reaches them.
    #[inline]
    pub(crate) fn in_read_order(
        &self,
        token: Token,
        reversed: bool,
    ) -> (&[Arc<SsTable>], Option<&ReadOrder>) {
        let IndexedFiles { files, bucket_starts, buckets, read_orders, .. } = &*self.indexed;
        let bucket = bucket_index(bucket_starts, token);
        let files = buckets.get(bucket).unwrap_or(files);
        if files.len() <= 1 {
            return (files, None);
        }
        let order = &read_orders[bucket][usize::from(reversed)];
        (files, Some(order.get_or_init(|| ReadOrder::new(files, reversed))))
    }

    /// Returns the calling thread's reference to one of the files.
    #[inline]
    pub(crate) fn local(&self, file: &Arc<SsTable>) -> LocalArc<SsTable> {
        let files = self.indexed.striped.get_or_init(|| {
            let mut files = self.indexed.files.clone();
            files.sort_by_key(|file| file.handle());
            files.into_iter().map(|file| (file.handle(), file.into())).collect()
        });
        match files.binary_search_by_key(&file.handle(), |(handle, _)| *handle) {
            Ok(index) => {
                debug_assert!(Arc::ptr_eq(&files[index].1, file), "an engine has one block cache");
                files[index].1.local().clone()
            }
            // A recent file is small, so few reads find their key in it.
            Err(_) => file.clone().into(),
        }
    }

    pub(crate) fn contains(&self, id: SsTableId) -> bool {
        contains(&self.indexed.files, id) || contains(&self.recent, id)
    }

    /// Returns the size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.indexed.bytes + total_bytes(&self.recent)
    }

    pub(super) fn replace(&self, removed: &[SsTableId], added: &[Arc<SsTable>]) -> SsTableSet {
        let removed: BTreeSet<SsTableId> = removed.iter().copied().collect();
        let is_retained = |file: &&Arc<SsTable>| !removed.contains(&file.id());
        let recent: Vec<_> = self.recent.iter().filter(is_retained).chain(added).cloned().collect();
        let files = &self.indexed.files;
        let keeps_index = files.len() >= LARGE_TABLE_FILES_MIN
            && recent.len() <= RECENT_FILES_MAX.min(files.len() / INDEXED_FILES_PER_RECENT)
            && total_bytes(&recent) <= files.len() as u64 * RECENT_BYTES_PER_INDEXED_FILE
            && !removed.iter().any(|id| contains(files, *id));
        if keeps_index {
            let indexed = self.indexed.clone();
            return SsTableSet { indexed, recent: sorted_by_id(recent), all: OnceLock::new() };
        }
        SsTableSet::new(files.iter().filter(is_retained).cloned().chain(recent).collect())
    }
}

impl IndexedFiles {
    fn new(files: Vec<Arc<SsTable>>) -> IndexedFiles {
        let files = sorted_by_id(files);
        let bytes = total_bytes(&files);
        if files.len() <= UNINDEXED_FILES_MAX {
            let read_orders = vec![Default::default()];
            return IndexedFiles { files, bytes, read_orders, ..IndexedFiles::default() };
        }
        let ranges: Vec<_> =
            files.iter().map(|file| DataBounds::from_sstable(file).tokens()).collect();
        let bucket_starts = bucket_starts(&ranges);
        let mut buckets = vec![Vec::new(); bucket_starts.len() + 1];
        for (file, (first, last)) in files.iter().zip(ranges) {
            let first = bucket_index(&bucket_starts, first);
            let last = bucket_index(&bucket_starts, last);
            for bucket in buckets.iter_mut().take(last + 1).skip(first) {
                bucket.push(file.clone());
            }
        }
        let read_orders = buckets.iter().map(|_| Default::default()).collect();
        IndexedFiles { files, bytes, bucket_starts, buckets, read_orders, striped: OnceLock::new() }
    }
}

impl ReadOrder {
    #[cold]
    fn new(files: &[Arc<SsTable>], reversed: bool) -> ReadOrder {
        let mut with_headers = files.to_vec();
        with_headers.retain(|file| file.stats().has_partition_headers());
        let mut by_position = files.to_vec();
        by_position.retain(|file| file.entry_position(reversed).is_some());
        by_position.sort_by(|a, b| {
            let order = a.entry_position(reversed).cmp(&b.entry_position(reversed));
            if reversed { order.reverse() } else { order }
        });
        ReadOrder { with_headers, by_position }
    }
}

fn bucket_starts(ranges: &[(Token, Token)]) -> Vec<Token> {
    let entries_max = INDEX_ENTRIES_MIN.max(INDEX_ENTRIES_PER_FILE * ranges.len());
    let step = overlap_count(ranges) / entries_max + 1;
    let mut starts: Vec<Token> = ranges.iter().map(|(first, _)| *first).collect();
    starts.sort();
    starts.into_iter().step_by(step).collect()
}

#[inline]
fn bucket_index(bucket_starts: &[Token], token: Token) -> usize {
    bucket_starts.partition_point(|start| *start <= token)
}

fn sorted_by_id(mut files: Vec<Arc<SsTable>>) -> Vec<Arc<SsTable>> {
    files.sort_by_key(|file| file.id());
    debug_assert!(
        files.is_sorted_by(|file, next| file.id() < next.id()),
        "a read sees each SSTable once"
    );
    files
}

fn contains(files: &[Arc<SsTable>], id: SsTableId) -> bool {
    files.binary_search_by_key(&id, |file| file.id()).is_ok()
}

pub(crate) fn total_bytes(files: &[Arc<SsTable>]) -> u64 {
    files.iter().map(|file| file.file_bytes()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_hold_little_more_than_the_overlapping_files() {
        for depth in [1, 10, 1000] {
            let ranges: Vec<_> = (0..50_000).map(|n| (Token(n), Token(n + depth - 1))).collect();
            let starts = bucket_starts(&ranges);
            let buckets = |(first, last): &(Token, Token)| {
                bucket_index(&starts, *first)..=bucket_index(&starts, *last)
            };
            let bucket = bucket_index(&starts, Token(25_000));
            let visited = ranges.iter().filter(|range| buckets(range).contains(&bucket)).count();
            assert!(visited as i64 <= depth * 3 / 2, "{visited} files at depth {depth}");
            let entries: usize = ranges.iter().map(|range| buckets(range).count()).sum();
            assert!(entries <= (INDEX_ENTRIES_PER_FILE + 1) * ranges.len());
        }
    }
}
