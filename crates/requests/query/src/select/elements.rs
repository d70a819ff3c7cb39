//! Tells storage which elements of sets and maps a query selects, so that it skips the others.
//!
//! The selectors still search the collections that are read, which may have more elements.

use std::collections::BTreeSet;

use cql_lite::types::key::path;
use cql_lite::types::{CqlType, cost};
use helenus_platform::meter::Meter;
use helenus_request::error::Result;
use helenus_schema::Table;
use helenus_storage::model::ElementRange;

use super::evaluate::BoundTerms;
use super::selector::Selector;
use crate::restriction::ColumnRef;

/// The cost of allocating and sorting one range, apart from its keys, in nanoseconds.
const RANGE_COST: usize = 500;
/// The memory of one range, apart from its keys.
const RANGE_BYTES: usize = 160;

/// An element or slice selector on a multi-cell column.
#[derive(Debug)]
pub(super) struct ElementSelector {
    column: ColumnRef,
    /// The indexes of the inclusive bounds in the [`BoundTerms`] of the query's selectors.
    first: Option<usize>,
    last: Option<usize>,
}

/// Returns the element selectors of the columns that `selectors` use in no other way, and that are
/// not among `whole_columns`.
pub(super) fn element_selectors(
    selectors: &[Selector],
    whole_columns: impl IntoIterator<Item = ColumnRef>,
) -> Vec<ElementSelector> {
    let mut uses = ColumnUses::default();
    uses.whole.extend(whole_columns);
    for selector in selectors {
        uses.add(selector);
    }
    uses.elements.retain(|element| !uses.whole.contains(&element.column));
    uses.elements
}

/// Returns the paths that `selectors` select with the keys in `terms`.
///
/// Returns no ranges, so that whole columns are read, if a key has no path.
pub(super) fn element_ranges(
    selectors: &[ElementSelector],
    table: &Table,
    terms: &BoundTerms,
    meter: &Meter,
) -> Result<Vec<ElementRange>> {
    let mut ranges = Vec::with_capacity(selectors.len());
    for selector in selectors {
        let Some(column) = selector.column.definition(table) else {
            unreachable!("a plan's columns are in its table")
        };
        let (CqlType::Set(key_type) | CqlType::Map(key_type, _)) = &column.ty else {
            unreachable!("only sets and maps have element selectors")
        };
        let keys =
            [selector.first, selector.last].map(|index| terms.values.get(index?)?.as_deref());
        let bytes = keys.iter().flatten().map(|key| key.len()).sum();
        meter.charge(RANGE_COST + 4 * bytes + cost::key(key_type, bytes))?;
        meter.allocate(RANGE_BYTES + 2 * bytes)?;
        let paths = keys.map(|key| key.map(|key| path::element(key_type, key)).transpose());
        let [Ok(first), Ok(last)] = paths else { return Ok(Vec::new()) };
        ranges.push(ElementRange { column: column.id, first: first.unwrap_or_default(), last });
    }
    Ok(ranges)
}

#[derive(Default)]
struct ColumnUses {
    elements: Vec<ElementSelector>,
    whole: BTreeSet<ColumnRef>,
    next_term: usize,
}

impl ColumnUses {
    /// Visits terms in the same order as [`BoundTerms`].
    fn add(&mut self, selector: &Selector) {
        match selector {
            Selector::Column { column, .. }
            | Selector::CellMetadata { column, sub_selector: None, .. } => {
                self.whole.insert(*column);
            }
            Selector::Element { base, .. } => {
                self.add_collection(base, Some(self.next_term), Some(self.next_term));
            }
            Selector::Slice { base, from, to, .. } => {
                let first = from.is_some().then_some(self.next_term);
                let last = to.is_some().then_some(self.next_term + usize::from(from.is_some()));
                self.add_collection(base, first, last);
            }
            _ => selector.operands().iter().for_each(|operand| self.add(operand)),
        }
        self.next_term += selector.term_count();
    }

    /// Adds the operand of an element or slice selector. The bounds apply if it is a column, which
    /// has no terms of its own.
    fn add_collection(&mut self, base: &Selector, first: Option<usize>, last: Option<usize>) {
        match *base {
            Selector::Column { column, ty: CqlType::Set(_) | CqlType::Map(..) } => {
                self.elements.push(ElementSelector { column, first, last });
            }
            _ => self.add(base),
        }
    }
}
