//! Collects the columns that selectors read, and those whose timestamps or TTLs they need.

use std::collections::BTreeSet;

use crate::restriction::ColumnRef;

use super::selector::Selector;

/// The columns that selectors need.
#[derive(Debug, Default)]
pub(super) struct NeededColumns {
    /// All referenced columns, without duplicates.
    pub(super) columns: Vec<ColumnRef>,
    /// The columns whose timestamps or TTLs are selected.
    pub(super) metadata_columns: Vec<ColumnRef>,
    /// The columns whose BM25 scores are selected.
    pub(super) scored_columns: Vec<ColumnRef>,
    seen: BTreeSet<ColumnRef>,
    /// Whether the arguments of aggregates are left out.
    skips_aggregates: bool,
}

impl NeededColumns {
    /// Collects the columns that `selectors` reference.
    pub(super) fn of(selectors: &[Selector]) -> NeededColumns {
        let mut needed = NeededColumns::default();
        for selector in selectors {
            needed.add_selector(selector);
        }
        needed
    }

    /// Creates an empty set that leaves out the arguments of aggregates.
    pub(super) fn outside_aggregates() -> NeededColumns {
        NeededColumns { skips_aggregates: true, ..NeededColumns::default() }
    }

    /// Adds a column.
    pub(super) fn add(&mut self, column: ColumnRef) {
        if self.seen.insert(column) {
            self.columns.push(column);
        }
    }

    /// Adds the columns that a selector references.
    pub(super) fn add_selector(&mut self, selector: &Selector) {
        match selector {
            Selector::Column { column, .. } => self.add(*column),
            Selector::CellMetadata { column, .. } => {
                self.add(*column);
                self.metadata_columns.push(*column);
            }
            Selector::Score { column, .. } => {
                self.add(*column);
                self.scored_columns.push(*column);
            }
            Selector::Aggregate { .. } if self.skips_aggregates => {}
            _ => selector.operands().iter().for_each(|operand| self.add_selector(operand)),
        }
    }
}
