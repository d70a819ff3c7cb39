//! Column selections for reads.

use std::sync::Arc;

use helenus_platform::collections::IndirectSort;

use crate::model::ColumnId;

const LINEAR_SEARCH_MAX: usize = 8;

/// The columns selected by a read.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ColumnSet {
    /// Every column.
    #[default]
    All,
    /// The listed columns, sorted and deduplicated as by [`ColumnSet::new`].
    Some(Arc<[ColumnId]>),
}

impl ColumnSet {
    /// Creates a set from columns in any order.
    pub fn new(columns: impl IntoIterator<Item = ColumnId>) -> ColumnSet {
        let mut columns: Vec<ColumnId> = columns.into_iter().collect();
        columns.sort_indirect();
        columns.dedup();
        ColumnSet::Some(columns.into())
    }

    /// Returns whether the column is selected.
    #[inline(always)]
    pub fn contains(&self, column: ColumnId) -> bool {
        match self {
            ColumnSet::All => true,
            ColumnSet::Some(columns) if columns.len() <= LINEAR_SEARCH_MAX => {
                columns.contains(&column)
            }
            ColumnSet::Some(columns) => columns.binary_search(&column).is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contains_only_given_columns() {
        let set = ColumnSet::new([ColumnId(9), ColumnId(2), ColumnId(9)]);
        assert!(set.contains(ColumnId(2)) && set.contains(ColumnId(9)));
        assert!(!set.contains(ColumnId(3)));
        assert!(ColumnSet::All.contains(ColumnId(3)));
    }
}
