//! The receiver of the items that the storage iterator produces.

use crate::error::Result;
use crate::model::PartitionHeader;
use crate::read::batch::{ColumnScan, RowBatch, UnfilteredRow};
use crate::read::command::{Flow, PartitionProgress};
use crate::read::tombstones::{Marker, TombstoneCount};

/// Receives the items of an [`UnfilteredIterator`](super::UnfilteredIterator), in read order.
///
/// The consumer applies the command's column selection and row limits. Returning
/// [`Flow::NextPartition`] leads to `end_partition`, while [`Flow::Stop`] ends the read at once.
pub(crate) trait Consumer {
    /// Starts a partition. `is_resumed` is set if an earlier page ended inside it.
    fn partition(&mut self, header: &PartitionHeader, is_resumed: bool) -> Result<Flow>;

    /// Receives a row with all its versions merged.
    fn row(&mut self, header: &PartitionHeader, row: UnfilteredRow<'_>) -> Result<Flow>;

    /// Returns how to read column blocks, or `None` if they should be converted to rows.
    fn column_scan(&mut self) -> Option<ColumnScan>;

    /// Returns whether [`Consumer::column_scan`] applies to listed partitions too.
    fn scans_listed_partitions(&self) -> bool {
        false
    }

    /// Receives live rows of the current partition that no other source or deletion changes.
    /// `header` is `None` if they are [whole partitions](RowBatch::has_whole_partitions) instead.
    fn batch(&mut self, header: Option<&PartitionHeader>, batch: &RowBatch<'_>) -> Result<Flow>;

    /// Receives a marker. It may be shadowed by the partition deletion, or change nothing.
    fn marker(&mut self, header: &PartitionHeader, marker: Marker<'_>) -> Result<Flow>;

    /// Ends the partition.
    fn end_partition(&mut self, header: &PartitionHeader) -> Flow;

    /// Ends the read at its work limit, instead of `end_partition`. If no source has the partition,
    /// `header` is empty and was not passed to `partition`. [`Flow::Stop`] means that the consumer
    /// has ended the read for a reason of its own.
    fn pause(&mut self, header: &PartitionHeader, progress: &PartitionProgress) -> Result<Flow>;

    /// Returns the tombstones scanned so far.
    fn tombstones(&self) -> TombstoneCount;
}
