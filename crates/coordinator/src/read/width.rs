//! How many parts of a read are asked for at once, by the rows that each has brought so far, as
//! Cassandra's range reads do it.
//!
//! A table with few rows is in many ranges of many nodes: one after the other, each would cost the way
//! to a node and back. With many rows the first range is enough for a page, and all that is asked for
//! behind it would be read in vain.

/// Parts that are asked for at once, at most.
const PARTS_MAX: usize = 32;

/// See the file's head.
#[derive(Debug)]
pub(super) struct Width {
    /// Rows that the client wants.
    wanted: u64,
    /// Rows told so far.
    pub(super) rows: u64,
    /// Parts of which everything has been told.
    pub(super) parts: u64,
}

impl Width {
    pub(super) fn new(wanted: u64) -> Width {
        Width { wanted: wanted.max(1), rows: 0, parts: 0 }
    }

    /// How many parts behind the one that is read are to be asked for.
    pub(super) fn parts_ahead(&self) -> usize {
        if self.parts == 0 {
            return 0;
        }
        // Who has been told as many and does not stop, wants as many again.
        let left = self.wanted - self.rows % self.wanted;
        let needed = left.saturating_mul(self.parts).checked_div(self.rows);
        let needed = needed.map_or(PARTS_MAX, |parts| usize::try_from(parts).unwrap_or(PARTS_MAX));
        needed.clamp(1, PARTS_MAX) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ahead(wanted: u64, rows: u64, parts: u64) -> usize {
        Width { rows, parts, ..Width::new(wanted) }.parts_ahead()
    }

    #[test]
    fn as_many_parts_are_asked_for_as_the_rows_so_far_say() {
        assert_eq!(ahead(100, 0, 0), 0, "nothing is known yet");
        assert_eq!(ahead(100, 0, 1), 31, "nothing was there");
        assert_eq!(ahead(100, 10, 1), 8, "90 are left, 10 in each");
        assert_eq!(ahead(100, 90, 9), 0);
        assert_eq!(ahead(100, 99, 1), 0);
        assert_eq!(ahead(100, 1, 20), 31);
        // A filter or an aggregate takes more than a page.
        assert_eq!(ahead(100, 110, 11), 8);
        assert_eq!(ahead(u64::MAX, 5, 3), 31);
        assert_eq!(ahead(0, 3, 1), 0);
    }
}
