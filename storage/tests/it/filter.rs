//! Indexes and row filters over the columns of the model tests.

use std::sync::Arc;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::index::{IndexId, IndexKind, IndexOptions, IndexedRow, TermExtractor};
use helenus_storage::model::{ColumnId, Entry};
use helenus_storage::read::{IndexLookup, Ranking, RowFilter};
use helenus_storage::{Error, ReadCommand, Result, RowSelection};

use crate::collect::{ResultPartition, ResultRow};
use crate::ops::{COLLECTION, COLUMNS, ReadOp, STATIC_COLUMNS};

/// The part of a row that is indexed or tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    PartitionKey,
    /// The second clustering component.
    Clustering,
    /// The values of a column's cells.
    Column(u32),
}

const TARGETS: [Target; 6] = [
    Target::PartitionKey,
    Target::Clustering,
    Target::Column(STATIC_COLUMNS[0]),
    Target::Column(COLUMNS[0]),
    Target::Column(COLUMNS[1]),
    Target::Column(COLLECTION),
];

impl Target {
    pub(crate) fn id(self) -> IndexId {
        IndexId(match self {
            Target::PartitionKey => 100,
            Target::Clustering => 101,
            Target::Column(column) => column.into(),
        })
    }

    fn is_partition_level(self) -> bool {
        self == Target::PartitionKey || self == Target::Column(STATIC_COLUMNS[0])
    }

    pub(crate) fn index(self) -> IndexOptions {
        let kind = if self.is_partition_level() { IndexKind::Partitions } else { IndexKind::Rows };
        IndexOptions { id: self.id(), kind, extractor: Arc::new(self) }
    }

    /// Returns the terms of a key, which are spread over the range of cell values.
    fn key_term(self, key: &[u8], position: &[u8]) -> Option<Vec<u8>> {
        match self {
            Target::PartitionKey => Some(vec![key[1].wrapping_mul(23)]),
            Target::Clustering => Some(vec![position[4].wrapping_mul(32)]),
            Target::Column(_) => None,
        }
    }
}

impl TermExtractor for Target {
    fn terms(&self, row: IndexedRow<'_>, emit: &mut dyn FnMut(&[u8])) -> Result<()> {
        self.key_term(row.key, row.position).iter().for_each(|term| emit(term));
        for entry in row.row.iter().flat_map(|row| row.entries()) {
            if let Entry::Cell(cell) = entry?
                && *self == Target::Column(cell.column.0)
                && cell.is_live(i64::MIN)
            {
                emit(cell.value);
            }
        }
        Ok(())
    }

    fn column(&self) -> Option<ColumnId> {
        match self {
            Target::Column(column) => Some(ColumnId(*column)),
            Target::PartitionKey | Target::Clustering => None,
        }
    }
}

/// Returns an index for each target.
pub(crate) fn indexes() -> Vec<IndexOptions> {
    TARGETS.map(Target::index).to_vec()
}

/// Removes the parts of a read that the query layer applies after filtering.
pub(crate) fn without_limits(op: &ReadOp) -> ReadOp {
    ReadOp { columns: None, limit: u32::MAX, distinct: false, ..op.clone() }
}

/// Rejects all filters, for commands that have none.
pub(crate) fn decode(_: &[u8]) -> Result<Arc<dyn RowFilter>> {
    Err(Error::invalid("unexpected filter"))
}

/// A conjunction of lookups, each of which some term of its target must satisfy.
#[derive(Clone, Debug, Default)]
pub(crate) struct TestFilter {
    targets: Vec<Target>,
    lookups: Vec<IndexLookup>,
    pub(crate) ranking: Option<Ranking>,
}

fn accepts(lookup: &IndexLookup, term: &[u8]) -> bool {
    lookup.alternatives.iter().any(|other| other == term)
        || *term >= *lookup.first
            && lookup.last.as_deref().is_none_or(|last| term <= last)
            && (lookup.infix.is_empty()
                || term.windows(lookup.infix.len()).any(|w| w == lookup.infix))
}

impl TestFilter {
    pub(crate) fn random(random: &SeededRandom) -> TestFilter {
        (0..=random.below(3)).fold(TestFilter::default(), |filter, _| {
            let target = TARGETS[random.below(TARGETS.len() as u64) as usize];
            let low = random.below(160) as u8;
            let (first, last, infix) = match random.below(8) {
                0 => (Vec::new(), Some(Vec::new()), Vec::new()),
                1 => (vec![low & !31], Some(vec![low & !31]), Vec::new()),
                2 => (Vec::new(), None, vec![low; 2]),
                3 => (vec![low; 300], None, Vec::new()),
                _ => (vec![low], Some(vec![low + 95; 1 + 299 * usize::from(low % 2)]), Vec::new()),
            };
            // Drawn from `low`, so that recorded seeds keep their meaning.
            let has_alternatives = infix.is_empty() && low.is_multiple_of(3);
            let alternatives = (0..4 * u8::from(has_alternatives)).map(|n| vec![n * 64]).collect();
            filter.and(
                target,
                IndexLookup { infix, alternatives, ..IndexLookup::range(target.id(), first, last) },
            )
        })
    }

    pub(crate) fn and(mut self, target: Target, lookup: IndexLookup) -> TestFilter {
        self.targets.push(target);
        self.lookups.push(lookup);
        self
    }

    pub(crate) fn restrict(&self, command: ReadCommand) -> ReadCommand {
        ReadCommand { selection: RowSelection::Filter(Arc::new(self.clone())), ..command }
    }

    fn predicates(&self, partition_level: bool) -> impl Iterator<Item = (Target, &IndexLookup)> {
        let predicates = self.targets.iter().copied().zip(&self.lookups);
        predicates.filter(move |(target, _)| target.is_partition_level() == partition_level)
    }

    fn matches(&self, row: IndexedRow<'_>) -> Result<bool> {
        for (target, lookup) in self.predicates(row.position.is_empty()) {
            let mut is_match = false;
            target.terms(row, &mut |term| is_match |= accepts(lookup, term))?;
            if !is_match {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Filters a result, independently of the engine's row encoding.
    pub(crate) fn apply(&self, mut partitions: Vec<ResultPartition>) -> Vec<ResultPartition> {
        let matches = |key: &[u8], position: &[u8], row: Option<&ResultRow>| {
            self.predicates(position.is_empty()).all(|(target, lookup)| {
                let mut cells = row.iter().flat_map(|row| &row.cells);
                target.key_term(key, position).is_some_and(|term| accepts(lookup, &term))
                    || cells
                        .any(|cell| target == Target::Column(cell.0) && accepts(lookup, &cell.3.0))
            })
        };
        partitions.retain_mut(|ResultPartition { key, static_row, rows }| {
            rows.retain(|(position, row)| matches(&key.key, position, Some(row)));
            matches(&key.key, &[], static_row.as_ref())
                && !(rows.is_empty() && self.has_row_predicates())
        });
        partitions
    }
}

impl RowFilter for TestFilter {
    fn matches_partition(&self, partition: IndexedRow<'_>) -> Result<bool> {
        self.matches(partition)
    }

    fn matches_row(&self, row: IndexedRow<'_>) -> Result<bool> {
        self.matches(row)
    }

    fn has_row_predicates(&self) -> bool {
        self.predicates(false).next().is_some()
    }

    fn lookups(&self) -> &[IndexLookup] {
        &self.lookups
    }

    fn ranking(&self) -> Option<&Ranking> {
        self.ranking.as_ref()
    }

    fn relax(&self) -> Option<Arc<dyn RowFilter>> {
        Some(Arc::new(TestFilter::default().and(self.targets[0], self.lookups[0].clone())))
    }

    fn encode(&self, _: &mut Vec<u8>) {}
}
