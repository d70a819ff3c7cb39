//! Index definitions, as supplied by the application.

use std::fmt::Debug;
use std::sync::Arc;

use crate::error::Result;
use crate::model::{ColumnId, RowRef};

/// Terms are truncated to this length. Lookups account for it, so longer terms only produce extra
/// candidates.
pub const TERM_BYTES_MAX: usize = 256;

/// Identifies an index within its table.
///
/// The id must change whenever the same row would yield different terms, because index files are
/// reused for as long as it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexId(pub u64);

/// The definition of an index.
#[derive(Clone, Debug)]
pub struct IndexOptions {
    /// The index id.
    pub id: IndexId,
    /// The indexed unit and the search structure.
    pub kind: IndexKind,
    /// Derives the indexed terms from stored data.
    pub extractor: Arc<dyn TermExtractor>,
}

impl PartialEq for IndexOptions {
    fn eq(&self, other: &IndexOptions) -> bool {
        self.id == other.id
    }
}

/// The indexed unit and the search structure of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexKind {
    /// Maps terms of the partition key or the static row to partitions.
    Partitions,
    /// Maps terms of the clustering key or regular cells to rows.
    Rows,
    /// Orders rows by similarity. A row has at most one term: `dimension` big-endian `f32` values.
    Vectors {
        /// Components per vector.
        dimension: usize,
        /// The similarity function.
        similarity: Similarity,
    },
    /// Like [`IndexKind::Rows`], and orders rows by BM25. A row has one term per word of its text.
    Text,
}

impl IndexKind {
    /// Returns whether the index can order rows.
    pub(crate) fn is_ranked(self) -> bool {
        matches!(self, IndexKind::Vectors { .. } | IndexKind::Text)
    }
}

/// A vector similarity function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Similarity {
    /// The cosine of the angle.
    Cosine,
    /// The inner product.
    DotProduct,
    /// Decreases with the Euclidean distance.
    Euclidean,
}

/// A row or partition to derive terms from, or to test against a filter.
#[derive(Clone, Copy, Debug)]
pub struct IndexedRow<'a> {
    /// The serialized partition key.
    pub key: &'a [u8],
    /// The clustering position; empty for a partition.
    pub position: &'a [u8],
    /// The row. For a partition, its static row if it has one.
    pub row: Option<RowRef<'a>>,
}

/// Derives byte-comparable terms from stored data.
pub trait TermExtractor: Debug + Send + Sync {
    /// Passes each term of `row` to `emit`, in any order. Duplicates are allowed.
    ///
    /// `row` may be a partial update and may contain tombstones. Every cell that has a value must
    /// be indexed, whether or not it has expired or is shadowed.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed. Such a row is not indexed.
    fn terms(&self, row: IndexedRow<'_>, emit: &mut dyn FnMut(&[u8])) -> Result<()>;

    /// Returns the column whose cells the terms come from, or `None` for a part of the primary key.
    fn column(&self) -> Option<ColumnId>;
}

impl IndexOptions {
    /// Passes the terms of a row, or of a partition if the position is empty, to `emit`.
    pub(crate) fn for_each_term(&self, row: IndexedRow<'_>, mut emit: impl FnMut(&[u8])) {
        if row.position.is_empty() != (self.kind == IndexKind::Partitions) {
            return;
        }
        let is_vector = matches!(self.kind, IndexKind::Vectors { .. });
        let mut emit = |term: &[u8]| emit(if is_vector { term } else { truncate_term(term) });
        // A malformed value cannot match a filter, and must not fail a write that is already logged.
        let _ = self.extractor.terms(row, &mut emit);
    }
}

pub(super) fn truncate_term(term: &[u8]) -> &[u8] {
    &term[..term.len().min(TERM_BYTES_MAX)]
}
