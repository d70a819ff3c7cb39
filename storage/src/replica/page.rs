//! Wire format of a page, a replica's response to a read.
//!
//! ```text
//! u8      version: 1
//! varint  table id
//! u8      flags: 01 REVERSED (others: 0)
//! then items, each beginning with its tag:
//!   01 PARTITION    i64 token, big-endian; varint length, bytes: the partition key
//!                   u8 flags: 01 PARTITION_DELETION  02 STATIC_ROW (others: 0)
//!                   if PARTITION_DELETION: zigzag timestamp, varint local deletion time
//!                   if STATIC_ROW: varint length, bytes: a row, see `model/row.rs`
//!   02 ROW          varint length, bytes: its position; varint length, bytes: the row
//!   03 RANGE        varint length, bytes: a position; zigzag timestamp, varint local deletion
//!                   time: opens this range deletion, in read order
//!   04 RANGE_END    varint length, bytes: a position: closes the open range deletion
//!   05 PARTITION_END           the selected part of the partition is complete
//!   06 PARTITION_STOPPED       varint length, bytes: a position: the partition was read up
//!                              to here: everything before it or, if reversed, everything at or
//!                              after it. Closes any open range deletion
//!   07 PARTITION_BEFORE_ROWS   only the deletion and static row were read
//!   08 COMPLETE     the read is complete; ends the page
//!   09 STOPPED      a limit was reached where the last partition ends; ends the page
//! ```
//!
//! ROW, RANGE and RANGE_END appear between PARTITION and one of 05 to 07, in read order. Rows are
//! strictly ascending, or descending if REVERSED. At equal positions the marker comes first, or the
//! row if REVERSED. No range deletion is open at the end of a slice.
//!
//! Pages are *canonical*, so equal data produces equal bytes:
//! - Rows are the output of `model::canonical_row` under all covering deletions.
//! - Range tombstones shadowed by the partition deletion are omitted, as are markers between equal
//!   deletions, except at slice boundaries.
//! - Tombstones with a local deletion time before `now - gc_grace_seconds` are omitted, unless they
//!   wait for a repair. A read of all columns of one partition keeps those of a row or deletion
//!   with a timestamp from `now` onwards.
//! - Cells of dropped columns are omitted, so the coordinator need not filter them.
//! - Empty partitions are omitted, unless the page stops in them.

use twox_hash::XxHash3_128;

/// The current page format version.
pub const PAGE_VERSION: u8 = 1;

/// Maximum accepted page size, far above any command's limit plus one row.
pub const PAGE_BYTES_MAX: usize = 1 << 30;

pub(super) const REVERSED: u8 = 0x01;

pub(super) const PARTITION: u8 = 1;
pub(super) const ROW: u8 = 2;
pub(super) const RANGE: u8 = 3;
pub(super) const RANGE_END: u8 = 4;
pub(super) const PARTITION_END: u8 = 5;
pub(super) const PARTITION_STOPPED: u8 = 6;
pub(super) const PARTITION_BEFORE_ROWS: u8 = 7;
pub(super) const COMPLETE: u8 = 8;
pub(super) const STOPPED: u8 = 9;

pub(super) const PARTITION_DELETION: u8 = 0x01;
pub(super) const STATIC_ROW: u8 = 0x02;

/// Returns the XXH3-128 digest of a page.
///
/// Replicas with equal data produce equal pages for the same command, even with limits, because a
/// page's end is determined by its contents. The exception is a page that ends at its work limit
/// on replicas that have compacted different data. Reconciliation then finds no difference.
pub fn digest(page: &[u8]) -> u128 {
    XxHash3_128::oneshot(page)
}
