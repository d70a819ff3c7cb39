//! Column selections for reads.

use std::sync::Arc;

use crate::model::ColumnId;

const LINEAR_SEARCH_MAX: usize = 8;

/// Each request copies the list, because its threads would all write to a shared reference count.
type ColumnIds = smallvec::SmallVec<ColumnId, 6>;

/// The columns selected by a read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ColumnSet {
    /// Every column.
    #[default]
    All,
    /// The listed columns, sorted and deduplicated as by [`ColumnSet::new`], and which of their
    /// elements are needed.
    Some(ColumnIds, ElementSet),
}

/// An inclusive range of cell paths in a multi-cell column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementRange {
    /// The column.
    pub column: ColumnId,
    /// The lowest path. Empty if there is no lower bound.
    pub first: Vec<u8>,
    /// The highest path, if there is an upper bound.
    pub last: Option<Vec<u8>>,
}

/// The elements of multi-cell columns that a read needs. The default is all of them.
///
/// It applies only to live rows. Replicas exchange and compare whole columns, and a read that is
/// forwarded or rewritten may lose it, so the reader must tolerate other elements.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ElementSet(Option<Arc<Vec<PathBoundaries>>>);

#[derive(Debug, PartialEq, Eq)]
struct PathBoundaries {
    column: ColumnId,
    /// The ascending paths at which the selection alternately starts and stops.
    paths: Vec<Vec<u8>>,
}

impl ElementSet {
    fn new(mut ranges: Vec<ElementRange>) -> ElementSet {
        ranges.sort_by(|a, b| (a.column, &a.first).cmp(&(b.column, &b.first)));
        let mut columns = Vec::new();
        for ranges in ranges.chunk_by_mut(|a, b| a.column == b.column) {
            let mut boundaries = PathBoundaries { column: ranges[0].column, paths: Vec::new() };
            for range in ranges {
                let start = std::mem::take(&mut range.first);
                let Some(mut end) = range.last.take() else {
                    boundaries.start_at(start);
                    break;
                };
                // The lowest path above the last one.
                end.push(0);
                if start < end && boundaries.paths.last().is_none_or(|stop| *stop < end) {
                    boundaries.start_at(start);
                    boundaries.paths.push(end);
                }
            }
            columns.push(boundaries);
        }
        ElementSet((!columns.is_empty()).then(|| Arc::new(columns)))
    }
}

impl PathBoundaries {
    /// Starts a range, or reopens the last one if that reaches `start`.
    fn start_at(&mut self, start: Vec<u8>) {
        if self.paths.pop_if(|stop| start <= *stop).is_none() {
            self.paths.push(start);
        }
    }
}

impl ColumnSet {
    /// Creates a set from columns in any order.
    pub fn new(columns: impl IntoIterator<Item = ColumnId>) -> ColumnSet {
        let mut columns: Vec<ColumnId> = columns.into_iter().collect();
        columns.sort();
        columns.dedup();
        ColumnSet::Some(columns.into(), ElementSet::default())
    }

    /// Restricts each column that occurs in `ranges` to the elements in any of its ranges.
    /// [`ColumnSet::All`] is never restricted.
    pub fn restrict_elements(&mut self, ranges: Vec<ElementRange>) {
        if let ColumnSet::Some(_, elements) = self {
            *elements = ElementSet::new(ranges);
        }
    }

    #[inline(always)]
    pub(crate) fn restricts_elements(&self) -> bool {
        matches!(self, ColumnSet::Some(_, ElementSet(Some(_))))
    }

    /// Returns whether an element is selected, and the next path for which the answer may differ.
    pub(crate) fn contains_element(&self, column: ColumnId, path: &[u8]) -> (bool, Option<&[u8]>) {
        if !self.contains(column) {
            return (false, None);
        }
        let ColumnSet::Some(_, ElementSet(Some(columns))) = self else { return (true, None) };
        let Ok(index) = columns.binary_search_by_key(&column, |boundaries| boundaries.column)
        else {
            return (true, None);
        };
        let paths = &columns[index].paths;
        let passed = paths.partition_point(|boundary| boundary.as_slice() <= path);
        (passed % 2 == 1, paths.get(passed).map(Vec::as_slice))
    }

    /// Returns whether the column is selected.
    #[inline(always)]
    pub fn contains(&self, column: ColumnId) -> bool {
        match self {
            ColumnSet::All => true,
            ColumnSet::Some(columns, _) if columns.len() <= LINEAR_SEARCH_MAX => {
                columns.contains(&column)
            }
            ColumnSet::Some(columns, _) => columns.binary_search(&column).is_ok(),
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
