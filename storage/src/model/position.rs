//! Clustering positions of rows, slice bounds and range tombstones within a partition.
//!
//! Positions are byte-comparable. A row's position is its encoded clustering components followed by
//! [`ROW`]. Each component starts with a marker byte in `0x10..=0x7E`, or in `0x81..=0xEF` for a
//! descending column, so a prefix followed by [`BEFORE`] or [`AFTER`] sorts before or after
//! everything with that prefix:
//!
//! ```text
//! c1 00            before all rows whose first component is c1
//! c1 c2 00
//! c1 c2 80         the row (c1, c2) of a table with two clustering columns
//! c1 c2 FF
//! c1 FF            after all rows whose first component is c1
//! ```
//!
//! A whole partition is `[00]..[FF]`; the one row of a table without clustering columns is `[80]`.
//! All rows of a table have the same number of components, so no row's key is a prefix of another's.

use std::cmp::Ordering;

use crate::error::{Error, ErrorKind, Result};
use crate::model::Slice;

/// Terminator that sorts before everything with the given prefix.
pub const BEFORE: u8 = 0x00;
/// Terminator of a row's full clustering key.
pub const ROW: u8 = 0x80;
/// Terminator that sorts after everything with the given prefix.
pub const AFTER: u8 = 0xFF;

/// Maximum length of a row position.
pub const POSITION_BYTES_MAX: usize = 1 << 20;
/// Extra length allowed for bounds. When a page ends inside a range tombstone, the range is split
/// just after a row, at a bound one byte longer than the row's position.
const BOUND_SLACK_BYTES: usize = 16;
pub(crate) const BOUND_BYTES_MAX: usize = POSITION_BYTES_MAX + BOUND_SLACK_BYTES;

/// Rejects a row position that exceeds the SSTable limit.
#[inline]
pub(crate) fn check_row_length(bytes: usize) -> Result<()> {
    if bytes <= POSITION_BYTES_MAX { Ok(()) } else { Err(too_long_error(bytes)) }
}

/// Rejects a range bound that exceeds the SSTable limit.
#[inline]
pub(crate) fn check_bound_length(bytes: usize) -> Result<()> {
    if bytes <= BOUND_BYTES_MAX { Ok(()) } else { Err(too_long_error(bytes)) }
}

#[cold]
fn too_long_error(bytes: usize) -> Error {
    let message = format!(
        "clustering key or bound of {bytes} bytes exceeds the maximum of \
         {POSITION_BYTES_MAX} bytes"
    );
    Error::new(ErrorKind::TooLarge, message)
}

/// Compares two positions. Their first bytes usually differ if one is a partition's bound, which
/// saves a call to `memcmp`.
#[inline(always)]
pub(crate) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (a.first(), b.first()) {
        (Some(first), Some(other)) if first != other => first.cmp(other),
        _ => a.cmp(b),
    }
}

/// A half-open range of clustering positions.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct PositionRange {
    /// Inclusive start.
    pub start: Slice,
    /// Exclusive end.
    pub end: Slice,
}

impl Clone for PositionRange {
    #[inline]
    fn clone(&self) -> PositionRange {
        PositionRange { start: self.start.clone(), end: self.end.clone() }
    }

    /// Avoids reference count updates when both ranges share their blocks.
    #[inline]
    fn clone_from(&mut self, other: &PositionRange) {
        self.start.clone_from(&other.start);
        self.end.clone_from(&other.end);
    }
}

impl PositionRange {
    /// Creates the range `start..end`.
    pub fn new(start: Slice, end: Slice) -> PositionRange {
        PositionRange { start, end }
    }

    /// Returns the range that covers a whole partition.
    pub fn full() -> PositionRange {
        let bounds = Slice::copy(&[BEFORE, AFTER]);
        PositionRange { start: bounds.subslice(0..1), end: bounds.into_subslice(1..2) }
    }

    /// Returns the range of all positions with this prefix.
    pub fn for_prefix(components: &[u8]) -> PositionRange {
        PositionRange { start: before_prefix(components), end: after_prefix(components) }
    }

    /// Returns whether the range contains no positions.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        compare(&self.start, &self.end).is_ge()
    }

    /// Returns whether the range contains `position`.
    #[inline(always)]
    pub fn contains(&self, position: &[u8]) -> bool {
        compare(&self.start, position).is_le() && compare(position, &self.end).is_lt()
    }

    /// Returns the intersection of the two ranges.
    #[must_use]
    pub fn intersect(&self, other: &PositionRange) -> PositionRange {
        let start = if self.start >= other.start { &self.start } else { &other.start };
        let end = if self.end <= other.end { &self.end } else { &other.end };
        PositionRange { start: start.clone(), end: end.clone() }
    }
}

/// Returns the position before everything with this prefix.
pub fn before_prefix(components: &[u8]) -> Slice {
    with_terminator(components, BEFORE)
}

/// Returns the position of the row with these clustering components.
pub fn row(components: &[u8]) -> Slice {
    with_terminator(components, ROW)
}

/// Returns the position after everything with this prefix.
pub fn after_prefix(components: &[u8]) -> Slice {
    with_terminator(components, AFTER)
}

fn with_terminator(components: &[u8], terminator: u8) -> Slice {
    // An iterator of known length is collected with one allocation.
    let bytes: std::sync::Arc<[u8]> = components.iter().copied().chain([terminator]).collect();
    Slice::from(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_bounds_enclose_matching_rows() {
        // Two one-byte components, ascending (marker 30) and descending (marker CF).
        let prefix = [0x30, 5];
        let below = row(&[0x30, 4, 0xCF, 0xFF]);
        let inside =
            [row(&[0x30, 5, 0xCF, 0]), row(&[0x30, 5, 0xCF, 0xFF]), row(&[0x30, 5, 0x30, 0])];
        let above = row(&[0x30, 6, 0x10]);
        let range = PositionRange::for_prefix(&prefix);
        assert!(!range.contains(&below) && !range.contains(&above));
        assert!(inside.iter().all(|position| range.contains(position)));
        assert!(inside.iter().all(|position| PositionRange::full().contains(position)));
        assert!(PositionRange::full().contains(&row(&[])));
    }

    #[test]
    fn intersection_can_be_empty() {
        let low = PositionRange::for_prefix(&[0x30, 1]);
        let high = PositionRange::for_prefix(&[0x30, 2]);
        assert!(low.intersect(&high).is_empty());
        assert_eq!(low.intersect(&PositionRange::full()), low);
    }
}
