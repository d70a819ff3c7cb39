//! The cost of testing rows against a filter.

use helenus_schema::BoundFilter;

/// The cost of one comparison, in nanoseconds.
pub(super) const COMPARISON_COST: usize = 10;
/// Up to this many comparisons take no longer than reading the row.
const COMPARISONS_PER_WEIGHT: usize = 16;
/// A replica cannot yield within a row, so it evaluates no filter with more comparisons than this.
const REPLICA_COMPARISONS_MAX: usize = 256;

/// The size of a bound filter. The default is that of no filter.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FilterCost {
    predicates: usize,
    comparisons: usize,
}

impl FilterCost {
    pub(super) fn new(filter: &BoundFilter) -> FilterCost {
        FilterCost { predicates: filter.predicate_count(), comparisons: filter.comparisons() }
    }

    /// Returns the cost of testing `row`, in nanoseconds, beyond that of reading it.
    #[inline]
    pub(super) fn of_row(self, row: &[u8]) -> usize {
        if self.comparisons <= COMPARISONS_PER_WEIGHT {
            return 0;
        }
        COMPARISON_COST * self.comparisons + self.predicates * row.len()
    }

    /// Returns the addition to [`SelectPlan::row_weight`](super::SelectPlan::row_weight).
    pub(super) fn weight(self) -> u64 {
        (self.comparisons / COMPARISONS_PER_WEIGHT) as u64
    }

    /// Returns whether the filter is cheap enough for replicas.
    pub(super) fn suits_replicas(self) -> bool {
        self.comparisons <= REPLICA_COMPARISONS_MAX
    }
}
