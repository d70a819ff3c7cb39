//! Filters that can match a partition which has only a static row, such as `s = 1 OR v = 2`.
//!
//! Such a partition yields one row, whose clustering and regular columns are null. Only a sink that
//! receives all rows can tell it from a partition whose rows do not match. Replicas therefore test
//! only the conjuncts on the partition key and static columns.

use std::sync::Arc;

use helenus_filter::{BoundFilter, StaticMatches};
use helenus_platform::meter::Meter;
use helenus_request::error::Result;
use helenus_storage::RowSelection;
use helenus_storage::index::IndexedRow;
use helenus_storage::model::PartitionKey;
use helenus_storage::read::RowFilter;

use super::SelectPlan;
use super::filter_cost::{FilterCost, metered_error};
use crate::term::Environment;

impl SelectPlan {
    /// Returns whether the filter decides if a partition with only a static row yields a row.
    pub(super) fn filters_static_rows(&self) -> bool {
        self.restrictions.static_row_position.is_some()
    }

    /// Returns the selection of a read whose filter can match static rows.
    #[cold]
    pub(super) fn partition_selection(
        &self,
        environment: &Environment<'_>,
    ) -> Result<RowSelection> {
        let mut predicates = Vec::new();
        for filter in &self.restrictions.filters {
            if filter.is_partition_level() {
                let dialect = self.restrictions.dialect;
                predicates.append(&mut filter.bind(environment, dialect, self.allow_filtering)?);
            }
        }
        if predicates.is_empty() {
            return Ok(RowSelection::All);
        }
        let filter = BoundFilter::new(predicates);
        if filter.lookups().is_empty() && !FilterCost::new(&filter).suits_replicas() {
            return Ok(RowSelection::All);
        }
        Ok(RowSelection::Filter(Arc::new(filter)))
    }

    /// Returns whether the partition `key` yields a row, given that it has only a static row and
    /// that `filter` has accepted the partition with `static_matches`.
    #[inline]
    pub(super) fn accepts_static_row(
        &self,
        filter: Option<&BoundFilter>,
        key: Option<&PartitionKey>,
        static_matches: &StaticMatches,
        meter: &Meter,
    ) -> Result<bool> {
        let (Some(position), Some(filter), Some(key)) =
            (&self.restrictions.static_row_position, filter, key)
        else {
            return Ok(self.restrictions.selects_whole_partitions());
        };
        let row = IndexedRow { key: &key.key, position, row: None };
        filter.accepts_row(row, static_matches, meter).map_err(|error| metered_error(error, meter))
    }
}
