//! The time of the last repair of every token of one table.

use super::Token;

/// Maps each token to the time of its last repair, in seconds since the Unix epoch. Adjacent ranges
/// with equal times are coalesced. The default has no repairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairTimes {
    /// The first token and the time of each range, ascending. Starts at the lowest token.
    ranges: Vec<(Token, i64)>,
}

impl Default for RepairTimes {
    fn default() -> RepairTimes {
        RepairTimes::uniform(RepairTimes::NEVER)
    }
}

impl RepairTimes {
    /// The time of a range that was never repaired.
    pub const NEVER: i64 = i64::MIN;
    /// The time of a range that needs no repair, because there is no other replica.
    pub const NOT_REQUIRED: i64 = i64::MAX;

    /// Returns a map with the same time for all tokens.
    pub fn uniform(time: i64) -> RepairTimes {
        RepairTimes { ranges: vec![(Token(i64::MIN), time)] }
    }

    /// Returns a map with the times of ascending, disjoint, inclusive ranges. Other tokens need no
    /// repair.
    pub fn from_ranges(times: impl IntoIterator<Item = (Token, Token, i64)>) -> RepairTimes {
        let mut ranges = vec![(Token(i64::MIN), RepairTimes::NOT_REQUIRED)];
        for (first, last, time) in times {
            ranges.pop_if(|(start, _)| *start == first);
            ranges.push((first, time));
            if let Some(next) = last.0.checked_add(1) {
                ranges.push((Token(next), RepairTimes::NOT_REQUIRED));
            }
        }
        debug_assert!(ranges.is_sorted_by_key(|(start, _)| *start));
        ranges.dedup_by_key(|(_, time)| *time);
        RepairTimes { ranges }
    }

    /// Returns the oldest time in the inclusive range.
    pub fn oldest(&self, first: Token, last: Token) -> i64 {
        self.times(first, last).min().unwrap_or(RepairTimes::NEVER)
    }

    /// Returns the newest time in the inclusive range.
    pub fn newest(&self, first: Token, last: Token) -> i64 {
        self.times(first, last).max().unwrap_or(RepairTimes::NEVER)
    }

    /// Iterates over the first token, last token and time of all ranges, in token order.
    pub fn iter(&self) -> impl Iterator<Item = (Token, Token, i64)> + '_ {
        self.within(Token(i64::MIN), Token(i64::MAX))
    }

    /// Like [`Self::iter`], for the parts of the ranges that lie in an inclusive range.
    pub(crate) fn within(
        &self,
        first: Token,
        last: Token,
    ) -> impl Iterator<Item = (Token, Token, i64)> + '_ {
        let ranges = &self.ranges[self.index_of(first)..=self.index_of(last)];
        let ends = ranges.iter().skip(1).map(|(next, _)| Token(next.0 - 1));
        let ends = ends.chain([last]);
        ranges.iter().zip(ends).map(move |(&(start, time), end)| (start.max(first), end, time))
    }

    fn times(&self, first: Token, last: Token) -> impl Iterator<Item = i64> + '_ {
        let ranges = self.ranges[self.index_of(first)..].iter();
        ranges.take_while(move |(start, _)| *start <= last).map(|(_, time)| *time)
    }

    fn index_of(&self, token: Token) -> usize {
        self.ranges.partition_point(|(first, _)| *first <= token) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_coalesced_and_gaps_need_no_repair() {
        let range = |(first, last, time)| (Token(first), Token(last), time);
        let times =
            RepairTimes::from_ranges([(i64::MIN, 0, 5), (1, 2, 5), (7, i64::MAX, 3)].map(range));
        let expected = [(i64::MIN, 2, 5), (3, 6, RepairTimes::NOT_REQUIRED), (7, i64::MAX, 3)];
        assert!(times.iter().eq(expected.map(range)));
        assert_eq!(times.oldest(Token(2), Token(6)), 5);
        assert_eq!(times.oldest(Token(2), Token(7)), 3);
        assert_eq!(times.newest(Token(0), Token(2)), 5);
    }
}
