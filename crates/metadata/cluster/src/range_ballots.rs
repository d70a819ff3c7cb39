//! A Paxos ballot for each token of a keyspace, such as the bound of its last Paxos repair.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_storage::model::{RepairTimes, Token, TokenRanges};

/// Maps each token to a ballot, in microseconds since the Unix epoch. Adjacent ranges with equal
/// ballots are merged. Cloning is cheap, and the default has ballot 0 everywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeBallots {
    lowest: i64,
    /// `None` while all ballots are equal, so that a lookup usually needs no search.
    ranges: Option<Arc<RepairTimes>>,
}

impl RangeBallots {
    /// Returns a map with the same ballot for all tokens.
    pub fn uniform(ballot: i64) -> RangeBallots {
        RangeBallots { lowest: ballot, ranges: None }
    }

    /// Returns a map with the ballot `inside` for `tokens`, and `outside` for all others.
    pub fn split(tokens: &TokenRanges, inside: i64, outside: i64) -> RangeBallots {
        let others = TokenRanges::new(&[TokenRanges::WHOLE_RING]).difference(tokens);
        let mut ranges: Vec<_> =
            tokens.iter().map(|&(first, last)| (first, last, inside)).collect();
        ranges.extend(others.iter().map(|&(first, last)| (first, last, outside)));
        ranges.sort();
        RangeBallots::from_ranges(ranges)
    }

    /// `ranges` must ascend, and cover the ring.
    fn from_ranges(ranges: Vec<(Token, Token, i64)>) -> RangeBallots {
        debug_assert!(
            ranges.is_sorted_by(|range, next| range.1.0.checked_add(1) == Some(next.0.0)),
            "each token has exactly one ballot"
        );
        debug_assert_eq!(
            ranges.first().zip(ranges.last()).map(|(first, last)| (first.0, last.1)),
            Some(TokenRanges::WHOLE_RING),
            "the ballots cover the ring"
        );
        let ranges = RepairTimes::from_ranges(ranges);
        let lowest = ranges.oldest(Token(i64::MIN), Token(i64::MAX));
        let is_uniform = ranges.iter().count() == 1;
        RangeBallots { lowest, ranges: (!is_uniform).then(|| Arc::new(ranges)) }
    }

    /// Returns whether all tokens have the same ballot.
    pub fn is_uniform(&self) -> bool {
        self.ranges.is_none()
    }

    /// Returns the ballot of `token`.
    #[inline]
    pub fn at(&self, token: Token) -> i64 {
        self.lowest_in((token, token))
    }

    /// Returns the lowest ballot in a non-empty, inclusive range.
    #[inline]
    pub fn lowest_in(&self, (first, last): (Token, Token)) -> i64 {
        self.ranges.as_ref().map_or(self.lowest, |ranges| ranges.oldest(first, last))
    }

    /// Returns the lowest ballot.
    #[inline]
    pub fn lowest(&self) -> i64 {
        self.lowest
    }

    /// Returns the highest ballot.
    pub fn highest(&self) -> i64 {
        let (first, last) = TokenRanges::WHOLE_RING;
        self.ranges.as_ref().map_or(self.lowest, |ranges| ranges.newest(first, last))
    }

    /// Returns the first token, last token and ballot of all ranges, in token order.
    pub fn ranges(&self) -> Vec<(Token, Token, i64)> {
        match &self.ranges {
            Some(ranges) => ranges.iter().collect(),
            None => vec![(Token(i64::MIN), Token(i64::MAX), self.lowest)],
        }
    }

    /// Returns the inclusive ranges of each ballot.
    pub fn by_ballot(&self) -> BTreeMap<i64, Vec<(Token, Token)>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (first, last, ballot) in self.ranges() {
            groups.entry(ballot).or_default().push((first, last));
        }
        groups
    }

    /// Returns the widest inclusive range around `token` that has one ballot.
    pub fn range_of(&self, token: Token) -> (Token, Token) {
        let ranges = self.ranges();
        let (first, last, _) = ranges[ranges.partition_point(|(_, last, _)| *last < token)];
        debug_assert!((first..=last).contains(&token), "the range holds its token");
        (first, last)
    }

    /// Returns the tokens whose ballot is lower than `ballot`.
    pub fn below(&self, ballot: i64) -> TokenRanges {
        let lower = self.ranges().into_iter().filter(|(.., own)| *own < ballot);
        lower.map(|(first, last, _)| (first, last)).collect()
    }

    /// Maps each token to the result of `merge` for its ballots in `self` and `other`.
    #[must_use]
    pub fn combine(&self, other: &RangeBallots, merge: impl Fn(i64, i64) -> i64) -> RangeBallots {
        if self.is_uniform() && other.is_uniform() {
            return RangeBallots::uniform(merge(self.lowest, other.lowest));
        }
        let both = self.ranges().into_iter().chain(other.ranges());
        let mut starts: Vec<Token> = both.map(|(first, ..)| first).collect();
        starts.sort();
        starts.dedup();
        let ends = starts.iter().skip(1).map(|next| Token(next.0 - 1)).chain([Token(i64::MAX)]);
        let merged =
            |(&first, last): (&Token, Token)| (first, last, merge(self.at(first), other.at(first)));
        RangeBallots::from_ranges(starts.iter().zip(ends).map(merged).collect())
    }

    /// Raises the ballots of inclusive `ranges`, which may be in any order, to at least `ballot`.
    pub fn raise(&mut self, ranges: &[(Token, Token)], ballot: i64) {
        let old_lowest = self.lowest;
        let limits = RangeBallots::split(&TokenRanges::new(ranges), ballot, i64::MIN);
        *self = self.combine(&limits, i64::max);
        debug_assert!(self.lowest >= old_lowest, "raising a range lowers no ballot");
    }

    /// Lowers the ballots of an inclusive range to at most `ballot`.
    pub fn lower(&mut self, range: (Token, Token), ballot: i64) {
        let limits = RangeBallots::split(&TokenRanges::new(&[range]), ballot, i64::MAX);
        *self = self.combine(&limits, i64::min);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_split_and_merge() {
        let mut ballots = RangeBallots::uniform(5);
        ballots.raise(&[(Token(20), Token(i64::MAX)), (Token(1), Token(9))], 7);
        ballots.raise(&[(Token(5), Token(12))], 6);
        let tokens = [0, 1, 9, 10, 12, 13, 19, 20].map(Token);
        assert_eq!(tokens.map(|token| ballots.at(token)), [5, 7, 7, 6, 6, 5, 5, 7]);
        assert_eq!((ballots.lowest(), ballots.highest()), (5, 7));
        assert_eq!(ballots.range_of(Token(12)), (Token(10), Token(12)));

        let lagging = ballots.below(7);
        assert_eq!(*lagging, [(Token(i64::MIN), Token(0)), (Token(10), Token(19))]);
        ballots.raise(&lagging, 7);
        assert_eq!(ballots, RangeBallots::uniform(7));

        ballots.lower((Token(3), Token(3)), 2);
        assert_eq!([2, 3, 4].map(|token| ballots.at(Token(token))), [7, 2, 7]);
    }
}
