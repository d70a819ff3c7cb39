//! Sets of commit log intervals that a table no longer needs.
//!
//! An interval `(start, end)` contains the records that start at or after `start` and end at or
//! before `end`. A memtable owns the records appended between its creation and its switch, so a
//! table's intervals tile the log and almost always coalesce into one.

use std::collections::BTreeMap;

use crate::model::LogPosition;

/// Disjoint intervals. Adjacent ones are coalesced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IntervalSet(BTreeMap<LogPosition, LogPosition>);

impl IntervalSet {
    /// Adds an interval. Empty intervals are ignored.
    pub(crate) fn insert(&mut self, start: LogPosition, end: LogPosition) {
        if start >= end {
            return;
        }
        let mut start = start;
        let mut end = end;
        if let Some((&previous_start, &previous_end)) = self.0.range(..=start).next_back()
            && previous_end >= start
        {
            start = previous_start;
            end = end.max(previous_end);
        }
        while let Some((&next_start, &next_end)) = self.0.range(start..=end).next() {
            end = end.max(next_end);
            self.0.remove(&next_start);
        }
        debug_assert!(
            self.0.range(..start).next_back().is_none_or(|(_, previous_end)| *previous_end < start),
            "an interval is coalesced with its predecessor"
        );
        self.0.insert(start, end);
    }

    /// Returns whether the set contains all of `(start, end)`.
    pub(crate) fn covers(&self, start: LogPosition, end: LogPosition) -> bool {
        self.0.range(..=start).next_back().is_some_and(|(_, &interval_end)| end <= interval_end)
    }

    /// Iterates over the intervals in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LogPosition, LogPosition)> + '_ {
        self.0.iter().map(|(&start, &end)| (start, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(intervals: &[(u64, u64)]) -> IntervalSet {
        let mut set = IntervalSet::default();
        for &(start, end) in intervals {
            set.insert(LogPosition(start), LogPosition(end));
        }
        set
    }

    #[test]
    fn adjacent_and_overlapping_intervals_coalesce() {
        assert_eq!(set(&[(10, 20), (0, 10), (15, 30)]), set(&[(0, 30)]));
        assert_eq!(set(&[(0, 5), (10, 15), (4, 11)]), set(&[(0, 15)]));
        assert_eq!(set(&[(5, 5), (7, 6)]), IntervalSet::default());
        assert_eq!(set(&[(0, 5), (6, 9)]).iter().count(), 2);
    }

    #[test]
    fn gap_is_not_covered() {
        let set = set(&[(0, 5), (6, 9)]);
        let covers = |start, end| set.covers(LogPosition(start), LogPosition(end));
        assert!(covers(0, 5) && covers(6, 9) && covers(7, 8));
        assert!(!covers(0, 6) && !covers(5, 6) && !covers(4, 7) && !covers(9, 10));
    }
}
