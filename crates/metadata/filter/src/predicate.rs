//! Conditions on a column of a row, and the index lookups that serve them.

use std::ops::Bound;
use std::sync::Arc;

use helenus_platform::meter::Meter;
use helenus_storage::Result;
use helenus_storage::index::{IndexId, IndexedRow};
use helenus_storage::read::IndexLookup;

use crate::condition::Condition;
use crate::like::LikeKind;
use crate::metering::limit_error;
use crate::reader::{ColumnLocation, ColumnReader};

/// Maximum tokens in a `LIKE` pattern. [`Predicate::analyze`] stops after one more.
pub const PATTERN_TOKENS_MAX: usize = 256;

/// Requires that one of a column's values satisfies a condition, or all of them for
/// [`Condition::NotContains`]. Null satisfies only [`Condition::IsNull`]. A non-frozen collection
/// without elements is null.
#[derive(Debug, Clone, PartialEq)]
pub struct Predicate {
    pub(crate) reader: Arc<ColumnReader>,
    pub(crate) index: Option<IndexId>,
    /// The condition, with analyzed operands.
    pub(crate) condition: Condition,
}

impl Predicate {
    /// Returns the predicates that together express `condition`: one for each token of an analyzed
    /// operand. If `index` is given, `reader` must be that of the index.
    pub fn analyze(
        reader: &Arc<ColumnReader>,
        index: Option<IndexId>,
        condition: Condition,
    ) -> Vec<Predicate> {
        let predicate = |condition| Predicate { reader: Arc::clone(reader), index, condition };
        let terms = |operand: &[u8]| {
            let mut terms = Vec::new();
            reader.analyzer.any_term(operand, |term| {
                terms.push(term.to_vec());
                terms.len() > PATTERN_TOKENS_MAX
            });
            terms
        };
        match condition {
            _ if reader.analyzer.is_identity() => vec![predicate(condition)],
            Condition::In(operands) => {
                vec![predicate(Condition::In(operands.iter().flat_map(|o| terms(o)).collect()))]
            }
            Condition::Like(kind, pattern) => match terms(&pattern) {
                tokens if tokens.is_empty() => vec![predicate(Condition::In(Vec::new()))],
                tokens => tokens.into_iter().map(|t| predicate(Condition::Like(kind, t))).collect(),
            },
            _ => vec![predicate(condition)],
        }
    }

    pub(crate) fn matches(&self, row: IndexedRow<'_>, meter: &Meter) -> Result<bool> {
        let reader = &self.reader;
        let ty = self.reader.value_type();
        meter.charge(reader.search_cost(row)).map_err(limit_error)?;
        let is_wanted = match self.condition {
            Condition::IsNull => return reader.is_null(row),
            Condition::IsNotNull => return Ok(!reader.is_null(row)?),
            // The search is for an element that fails.
            Condition::NotContains(_) => false,
            _ => true,
        };
        // The meter remembers an exceeded limit, which ends the search.
        let test = |cell_path: &[u8], term: &[u8]| {
            let is_match = self.condition.matches(ty, cell_path, term, |cost| meter.charge(cost));
            is_match != Ok(!is_wanted)
        };
        let is_found = reader.any_value(row, |cell_path, value| {
            if meter.charge(reader.value_cost(cell_path, value)).is_err() {
                return true;
            }
            if let (Condition::Text(query), Some(words)) = (&self.condition, reader.analyzer.words)
            {
                return query.matches(words, value, meter) != Ok(false);
            }
            if !is_wanted {
                return test(&[], value);
            }
            reader.analyzer.any_term(value, |term| test(cell_path, term))
        })?;
        meter.check().map_err(limit_error)?;
        Ok(if is_wanted { is_found } else { !is_found && !reader.is_null(row)? })
    }

    /// Returns lookups that find at least the matching rows.
    pub(crate) fn lookups(&self) -> Vec<IndexLookup> {
        match (self.index, &self.condition) {
            (None, _) => Vec::new(),
            (Some(index), Condition::Text(query)) => query.lookups(index),
            (Some(index), _) => self.lookup(index).into_iter().collect(),
        }
    }

    pub(crate) fn lookup(&self, index: IndexId) -> Option<IndexLookup> {
        let term = |cell_path: &[u8], value: &[u8]| {
            let mut term = Vec::new();
            self.reader.put_term(cell_path, value, &mut term).ok().map(|()| term)
        };
        let bound_term = |bound: &Bound<Vec<u8>>| match bound {
            Bound::Included(value) | Bound::Excluded(value) => term(&[], value),
            Bound::Unbounded => None,
        };
        let range = |first, last| IndexLookup::range(index, first, last);
        let point = |term: Vec<u8>| range(term.clone(), Some(term));
        Some(match &self.condition {
            Condition::In(operands) => {
                let terms = operands.iter().map(|operand| term(&[], operand));
                IndexLookup::any_of(index, terms.collect::<Option<_>>()?)?
            }
            Condition::Entry(path, value) => point(term(path, value)?),
            Condition::Range(lower, upper) => {
                range(bound_term(lower).unwrap_or_default(), bound_term(upper))
            }
            Condition::Like(LikeKind::Matches, text) => point(text.clone()),
            Condition::Like(LikeKind::Prefix, text) => range(text.clone(), prefix_successor(text)),
            Condition::Like(LikeKind::Suffix | LikeKind::Contains, text) => {
                IndexLookup { infix: text.clone(), ..range(Vec::new(), None) }
            }
            Condition::Like(LikeKind::Wildcards, _)
            | Condition::NotIn(_)
            | Condition::UnequalEntry(..)
            | Condition::NotContains(_)
            | Condition::IsNull
            | Condition::IsNotNull
            | Condition::Text(_) => {
                return None;
            }
        })
    }

    /// Returns a weaker predicate that tests one cell, if this one depends on several.
    ///
    /// A replica may still hold an element that another has deleted. But if the reconciled
    /// collection matches, some replica holds one of its elements, and that differs from the operand.
    pub(crate) fn relax(&self) -> Option<Predicate> {
        match &self.condition {
            Condition::NotContains(operand) if self.reader.ty.is_multi_cell() => Some(Predicate {
                reader: Arc::clone(&self.reader),
                index: None,
                condition: Condition::NotIn(vec![operand.clone()]),
            }),
            _ => None,
        }
    }

    /// Returns whether the reconciled row can match although no replica has a cell that shows it.
    ///
    /// A counter is the sum of shards from several replicas. A cell is null if one replica's
    /// tombstone shadows another's value, and the first replica may have no live row to return.
    pub(crate) fn needs_reconciled_row(&self) -> bool {
        self.condition == Condition::IsNull || self.reader.value_type().is_counter()
    }

    pub(crate) fn is_partition_level(&self) -> bool {
        self.reader.is_partition_level()
    }

    pub(crate) fn is_static(&self) -> bool {
        matches!(self.reader.location, ColumnLocation::Static(_))
    }

    pub(crate) fn is_on_cell(&self) -> bool {
        matches!(self.reader.location, ColumnLocation::Static(_) | ColumnLocation::Regular(_))
    }

    /// Ranks predicates by expected selectivity and cost; higher is better.
    pub(crate) fn rank(&self) -> (bool, bool, bool) {
        let is_equality = match &self.condition {
            Condition::In(operands) => operands.len() == 1,
            Condition::Entry(..) | Condition::Like(LikeKind::Matches, _) | Condition::Text(_) => {
                true
            }
            _ => false,
        };
        (self.index.is_some(), is_equality, !self.reader.is_partition_level())
    }
}

/// Returns the smallest term above all that start with `prefix`, if there is one.
fn prefix_successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let end = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut successor = prefix.get(..=end)?.to_vec();
    *successor.last_mut()? += 1;
    Some(successor)
}
