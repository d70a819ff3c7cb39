//! Row selection: the filters and index lookups of a read.

use std::fmt::Debug;
use std::sync::Arc;

use helenus_platform::stretch;

use super::batch::ColumnValues;
use super::command::Partitions;
use crate::error::Result;
use crate::index::{IndexId, IndexedRow, TextRanking};
use crate::model::{PartitionBound, PartitionKey, RowRef, Slice, Token};
use crate::replica::PagingPosition;

/// The rows that a read selects among its partitions and slices.
#[derive(Clone, Debug, Default)]
pub enum RowSelection {
    /// Every row.
    #[default]
    All,
    /// At least the rows that match a filter. The caller must filter the result again.
    Filter(Arc<dyn RowFilter>),
    /// Exactly these rows, including their tombstones.
    Listed(Arc<RowList>),
}

impl RowSelection {
    /// Returns whether this is a search for the best rows by a vector or a text.
    pub fn is_ranked(&self) -> bool {
        matches!(self, RowSelection::Filter(filter) if filter.ranking().is_some())
    }
}

/// A conjunction of predicates, supplied by the application.
///
/// The rows passed to it contain only the live cells of the read's selected columns.
pub trait RowFilter: Debug + Send + Sync {
    /// Tests the predicates on the partition key and the static row.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed.
    fn matches_partition(&self, partition: IndexedRow<'_>) -> Result<bool>;

    /// Tests the predicates on the clustering key and regular cells.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed.
    fn matches_row(&self, row: IndexedRow<'_>) -> Result<bool>;

    /// Returns whether the bounds of `columns` show that none of their rows matches.
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn excludes(&self, _columns: &dyn ColumnValues) -> Result<bool> {
        Ok(false)
    }

    /// Removes rows of `columns` that do not match from the ascending list `rows`. Returns whether
    /// the others are certain to satisfy [`RowFilter::matches_row`].
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed.
    fn select(&self, _columns: &dyn ColumnValues, _rows: &mut Vec<u32>) -> Result<bool> {
        Ok(false)
    }

    /// Returns whether [`RowFilter::matches_row`] tests anything.
    fn has_row_predicates(&self) -> bool;

    /// Returns index lookups that every matching row satisfies. Lookups in an index that the table
    /// does not have are ignored.
    fn lookups(&self) -> &[IndexLookup];

    /// Returns the search that limits the matching rows to the best ones, if any.
    fn ranking(&self) -> Option<&Ranking>;

    /// Returns this filter with [`Ranking::tokens`] set, or `None` if it has no ranking.
    fn rank_within(&self, _tokens: Vec<(Token, Token)>) -> Option<Arc<dyn RowFilter>> {
        None
    }

    /// Returns the exact score of a row for [`RankBy::Text`], or `None` if its text does not match.
    ///
    /// # Errors
    ///
    /// Fails if a value is malformed.
    fn text_score(&self, _row: IndexedRow<'_>) -> Result<Option<f32>> {
        Ok(None)
    }

    /// Returns the filter for replicas whose responses are reconciled, or `None` if it is this one.
    ///
    /// If the reconciled row matches this filter, the relaxed filter must match on at least one
    /// replica, although each cell may come from a different one (CASSANDRA-19018). It therefore
    /// tests at most one cell in each alternative. If that cell is static, the alternative has no
    /// row predicates. With a ranking, that cell is the ranked one.
    fn relax(&self) -> Option<Arc<dyn RowFilter>>;

    /// Appends the encoding that a [`FilterDecoder`] reads.
    fn encode(&self, out: &mut Vec<u8>);
}

/// Decodes the untrusted output of [`RowFilter::encode`].
pub type FilterDecoder = fn(&[u8]) -> Result<Arc<dyn RowFilter>>;

/// Selects the rows that have a term in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexLookup {
    /// The index to search.
    pub index: IndexId,
    /// The inclusive lower bound; empty for none.
    pub first: Vec<u8>,
    /// The inclusive upper bound, if any.
    pub last: Option<Vec<u8>>,
    /// Bytes that the term must contain; empty for no restriction.
    pub infix: Vec<u8>,
    /// Further terms that match, although they are outside the range.
    pub alternatives: Vec<Vec<u8>>,
}

impl IndexLookup {
    /// Returns the lookup of a range without further conditions.
    pub fn range(index: IndexId, first: Vec<u8>, last: Option<Vec<u8>>) -> IndexLookup {
        IndexLookup { index, first, last, infix: Vec::new(), alternatives: Vec::new() }
    }

    /// Returns the lookup of any of `terms`, or `None` if there are none.
    pub fn any_of(index: IndexId, mut terms: Vec<Vec<u8>>) -> Option<IndexLookup> {
        let term = terms.pop()?;
        Some(IndexLookup {
            alternatives: terms,
            ..IndexLookup::range(index, term.clone(), Some(term))
        })
    }
}

/// Selects the rows with the highest scores.
#[derive(Clone, Debug, PartialEq)]
pub struct Ranking {
    /// The vector or text index to search.
    pub index: IndexId,
    /// The query that rows are scored by.
    pub order: RankBy,
    /// The number of rows to select. They are returned in key order.
    pub limit: usize,
    /// Unless empty, the read selects only from these inclusive token ranges, which ascend and do not
    /// overlap. One search then serves all ranges that a replica is asked for.
    pub tokens: Vec<(Token, Token)>,
}

impl Ranking {
    /// Returns the parts of `partitions` that the read selects from, ascending.
    pub(crate) fn parts_of(&self, partitions: &Partitions) -> Vec<Partitions> {
        let (Partitions::Range { start, end }, false) = (partitions, self.tokens.is_empty()) else {
            return vec![partitions.clone()];
        };
        let part = |(first, last): &(Token, Token)| {
            let start = PartitionBound::Before(*first).max(start.clone());
            let end = PartitionBound::After(*last).min(end.clone());
            (start < end).then_some(Partitions::Range { start, end })
        };
        self.tokens.iter().filter_map(part).collect()
    }
}

/// The query of a [`Ranking`].
#[derive(Clone, Debug, PartialEq)]
pub enum RankBy {
    /// The similarity to this vector.
    Vector(Vec<f32>),
    /// The relevance to these words and phrases. Rows that have none of them are not selected.
    Text(Arc<TextRanking>),
}

/// The primary key of a row, ordered like a forward scan.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKey {
    /// The partition.
    pub partition: PartitionKey,
    /// The clustering position. If empty, the key stands for the whole partition.
    pub position: Slice,
}

/// An explicit list of rows.
#[derive(Clone, Debug, Default)]
pub struct RowList {
    /// The rows, in ascending order.
    pub rows: Vec<RowKey>,
    /// The position up to which the list is complete, or `None` for the end of the read. A
    /// replica's last page stops there.
    pub end: Option<PagingPosition>,
}

impl RowKey {
    /// Returns the key that precedes all others.
    pub(crate) fn min() -> RowKey {
        RowKey::for_partition(PartitionKey { token: Token(i64::MIN), key: Slice::default() })
    }

    /// Returns the key of a whole partition, which precedes those of its rows.
    pub(crate) fn for_partition(partition: PartitionKey) -> RowKey {
        RowKey { partition, position: Slice::default() }
    }

    /// Returns the smallest key after all rows of `partition`.
    pub(crate) fn after_partition(partition: &PartitionKey) -> RowKey {
        let key = [&partition.key, &[0][..]].concat().into();
        RowKey::for_partition(PartitionKey { token: partition.token, key })
    }

    /// Returns the smallest key after `bound`, if there is one.
    pub(crate) fn after_bound(bound: &PartitionBound) -> Option<RowKey> {
        Some(match bound {
            PartitionBound::AtKey(key) => RowKey::for_partition(key.clone()),
            PartitionBound::AfterKey(key) => RowKey::after_partition(key),
            _ => {
                let token = bound.first_token()?;
                let key = Slice::default();
                RowKey::for_partition(PartitionKey { token, key })
            }
        })
    }

    /// Copies the key, so that it no longer keeps the block that it was read from in memory.
    pub(crate) fn detach(&self) -> RowKey {
        stretch::checkpoint(self.key_bytes());
        let partition = self.partition.as_ref().to_key();
        let position = Slice::copy(&self.position);
        RowKey { partition, position }
    }

    pub(crate) fn indexed_row<'a>(&'a self, row: Option<RowRef<'a>>) -> IndexedRow<'a> {
        IndexedRow { key: &self.partition.key, position: &self.position, row }
    }

    /// Returns the length of both parts. A client can make each 64 KiB long, and the rows of a
    /// partition differ only after its key, so a loop that compares keys needs checkpoints.
    pub(crate) fn key_bytes(&self) -> usize {
        self.partition.key.len() + self.position.len()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        size_of::<RowKey>() + self.key_bytes()
    }
}

impl RowList {
    pub(crate) fn has_whole_partition(&self, partition: &PartitionKey) -> bool {
        self.rows.binary_search(&RowKey::for_partition(partition.clone())).is_ok()
    }
}
