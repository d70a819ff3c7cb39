//! Where and at what pace a filter is evaluated. Its comparisons are charged as they are made.

use helenus_filter::BoundFilter;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::Error;

/// A longer filter is not worth sending with each page, and evaluating on each replica.
const REPLICA_COMPARISONS_MAX: usize = 256;

/// The size of a bound filter. The default is that of no filter.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FilterCost {
    /// The addition to [`SelectPlan::row_weight`](super::SelectPlan::row_weight).
    pub(super) weight: u64,
    comparisons: usize,
}

impl FilterCost {
    pub(super) fn new(filter: &BoundFilter) -> FilterCost {
        FilterCost { weight: filter.weight(), comparisons: filter.comparisons() }
    }

    /// Returns whether the filter is cheap enough for replicas.
    pub(super) fn suits_replicas(self) -> bool {
        self.comparisons <= REPLICA_COMPARISONS_MAX
    }
}

/// Converts the failure of a filter or index that has charged `meter`.
#[cold]
pub(crate) fn metered_error(error: helenus_storage::Error, meter: &Meter) -> Error {
    meter.check().map_or_else(Error::from, |()| storage_error(error))
}
