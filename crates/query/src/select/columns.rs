//! Collects the columns that selectors read, and those whose timestamps or TTLs they need.

use crate::restriction::ColumnRef;

use super::selector::Selector;

/// The columns that selectors need.
#[derive(Debug, Default)]
pub(super) struct NeededColumns {
    /// All referenced columns, without duplicates.
    pub(super) columns: Vec<ColumnRef>,
    /// The columns whose timestamps or TTLs are selected.
    pub(super) metadata_columns: Vec<ColumnRef>,
    /// Whether the arguments of aggregates are left out.
    pub(super) skips_aggregates: bool,
}

impl NeededColumns {
    /// Adds a column.
    pub(super) fn add(&mut self, column: ColumnRef) {
        if !self.columns.contains(&column) {
            self.columns.push(column);
        }
    }

    /// Adds the columns that a selector references.
    pub(super) fn add_selector(&mut self, selector: &Selector) {
        match selector {
            Selector::Column { column, .. } => self.add(*column),
            Selector::CellMetadata { column, .. } => {
                self.add(*column);
                if !self.metadata_columns.contains(column) {
                    self.metadata_columns.push(*column);
                }
            }
            Selector::Term { .. } => {}
            Selector::Call(call) => call.arguments.iter().for_each(|a| self.add_selector(a)),
            Selector::Composite { components: parts, .. } => {
                parts.iter().for_each(|part| self.add_selector(part));
            }
            Selector::Field { base, .. }
            | Selector::Element { base, .. }
            | Selector::Slice { base, .. } => self.add_selector(base),
            Selector::Aggregate { argument, .. } => {
                if let Some(argument) = argument.as_ref().filter(|_| !self.skips_aggregates) {
                    self.add_selector(argument);
                }
            }
        }
    }
}
