//! A table's SSTables, indexed by token so that a point read does not visit each of them.

use std::sync::Arc;

use crate::compaction::DataBounds;
use crate::model::{SsTableId, Token};
use crate::sstable::SsTable;

/// Visiting this many files costs no more than the search.
const UNINDEXED_FILES_MAX: usize = 8;
/// Bounds the size of the index, which lists a file in every bucket that it overlaps.
const BUCKETS_MAX: usize = 512;

/// An immutable set of SSTables. All lists are sorted by id.
#[derive(Default)]
pub(crate) struct SsTableSet {
    files: Vec<Arc<SsTable>>,
    /// The first token of each bucket but the first, ascending.
    bucket_starts: Vec<Token>,
    /// Empty if there are few files.
    buckets: Vec<Vec<Arc<SsTable>>>,
}

impl SsTableSet {
    pub(super) fn new(mut files: Vec<Arc<SsTable>>) -> SsTableSet {
        files.sort_by_key(|file| file.id());
        if files.len() <= UNINDEXED_FILES_MAX {
            return SsTableSet { files, ..SsTableSet::default() };
        }
        let mut starts: Vec<Token> =
            files.iter().map(|file| DataBounds::from_sstable(file).token_min).collect();
        starts.sort_unstable();
        let step = files.len().div_ceil(BUCKETS_MAX);
        let bucket_starts: Vec<Token> = starts.into_iter().step_by(step).collect();
        let mut buckets = vec![Vec::new(); bucket_starts.len() + 1];
        for file in &files {
            let bounds = DataBounds::from_sstable(file);
            let first = bucket_index(&bucket_starts, bounds.token_min);
            let last = bucket_index(&bucket_starts, bounds.token_max);
            for bucket in buckets.iter_mut().take(last + 1).skip(first) {
                bucket.push(file.clone());
            }
        }
        SsTableSet { files, bucket_starts, buckets }
    }

    pub(crate) fn all(&self) -> &[Arc<SsTable>] {
        &self.files
    }

    /// Returns a superset of the files whose token range contains `token`.
    #[inline]
    pub(crate) fn near(&self, token: Token) -> &[Arc<SsTable>] {
        self.buckets.get(bucket_index(&self.bucket_starts, token)).unwrap_or(&self.files)
    }

    pub(crate) fn contains(&self, id: SsTableId) -> bool {
        self.files.binary_search_by_key(&id, |file| file.id()).is_ok()
    }

    pub(super) fn replace(&self, removed: &[SsTableId], added: &[Arc<SsTable>]) -> SsTableSet {
        let retained = self.files.iter().filter(|file| !removed.contains(&file.id()));
        SsTableSet::new(retained.chain(added).cloned().collect())
    }
}

#[inline]
fn bucket_index(bucket_starts: &[Token], token: Token) -> usize {
    bucket_starts.partition_point(|start| *start <= token)
}
