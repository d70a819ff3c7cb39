//! The data model: partitions, rows and cells, with their encodings and reconciliation rules.

pub mod cell;
mod column_set;
mod column_vector;
pub mod counter;
mod deletion;
mod dropped_columns;
mod encoding;
mod ids;
mod key;
pub(crate) mod memory;
pub mod merge;
pub mod mutation;
pub mod position;
mod range_tombstones;
mod repair_times;
pub mod row;
mod row_digest;
mod row_versions;
mod slice;
mod span;
mod stream;
mod token_ranges;
pub(crate) mod tree;

pub use cell::{Cell, CellKind, Liveness};
pub use column_set::{ColumnSet, ElementRange, ElementSet};
pub(crate) use column_vector::sort_prefix;
pub use column_vector::{ColumnVector, ValueBounds, ValueOrder};
pub use deletion::Deletion;
pub use dropped_columns::{ColumnDrop, DroppedColumns};
pub use ids::{ColumnId, KeyspaceId, LogPosition, SsTableId, TableId, Token};
pub use key::{MAX_KEY_BYTES, PartitionBound, PartitionKey, PartitionKeyRef, PartitionLabel};
pub(crate) use merge::{
    CanonicalRowStats, ReadScope, canonical_row, is_permanently_live, live_row_ref,
};
pub use merge::{LiveRowStats, ReadTime, live_row, merge_rows, purge_row};
pub use mutation::{MutationBuilder, MutationRef, RequestStamp, TableUpdateRef};
pub use position::PositionRange;
pub use range_tombstones::{Markers, RangeTombstones};
pub use repair_times::RepairTimes;
pub use row::{Entry, RowBuilder, RowRef};
pub(crate) use row_digest::{RowHasher, row_digest};
pub use row_versions::RowKeyRef;
pub(crate) use row_versions::RowVersions;
pub use slice::Slice;
pub use span::{SpanBound, TableSpan};
pub(crate) use stream::UnfilteredRef;
pub use stream::{PartitionHeader, Unfiltered};
pub use token_ranges::TokenRanges;

/// The encoded size from which a row, or the block that holds it, counts as large.
///
/// Such a row can take milliseconds to merge or decode, and a read cannot yield within it. The read
/// therefore first reserves memory, and moves the other tasks of its thread elsewhere.
pub const LARGE_ROW_BYTES: usize = 512 << 10;
