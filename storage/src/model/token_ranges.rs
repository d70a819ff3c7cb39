//! A set of tokens, stored as ranges.

use std::ops::Deref;
use std::sync::Arc;

use super::{TableSpan, Token};

/// A set of tokens, as inclusive `(first, last)` ranges that are sorted and neither overlap nor
/// touch. Cloning is cheap, and it dereferences to the slice of its ranges.
///
/// A set does not remember the boundaries of the ranges that it was built from. Use a plain list
/// where they matter, as with one range per replica set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenRanges(Arc<[(Token, Token)]>);

impl TokenRanges {
    /// The range that contains every token.
    pub const WHOLE_RING: (Token, Token) = (Token(i64::MIN), Token(i64::MAX));

    /// Returns the tokens of `ranges`, which may be in any order and overlap. A range whose first
    /// token is above its last is empty; it does not wrap around.
    pub fn new(ranges: &[(Token, Token)]) -> TokenRanges {
        ranges.iter().copied().collect()
    }

    /// Returns whether `token` is in the set.
    pub fn contains(&self, token: Token) -> bool {
        self.overlaps((token, token))
    }

    /// Returns whether every token of a non-empty, inclusive range is in the set.
    pub fn covers(&self, (first, last): (Token, Token)) -> bool {
        self.overlapping((first, last)).iter().any(|(start, end)| *start <= first && last <= *end)
    }

    /// Returns whether any token of an inclusive range is in the set.
    pub fn overlaps(&self, range: (Token, Token)) -> bool {
        !self.overlapping(range).is_empty()
    }

    /// Returns the ranges that share a token with an inclusive range, without clipping them.
    pub fn overlapping(&self, (first, last): (Token, Token)) -> &[(Token, Token)] {
        if first > last {
            return &[];
        }
        let start = self.partition_point(|range| range.1 < first);
        let end = self.partition_point(|range| range.0 <= last);
        &self[start..end]
    }

    /// Returns the tokens that are in either set.
    #[must_use]
    pub fn union(&self, other: &TokenRanges) -> TokenRanges {
        self.iter().chain(other.iter()).copied().collect()
    }

    /// Returns the tokens that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &TokenRanges) -> TokenRanges {
        let mut shared = Vec::new();
        for &(first, last) in self.iter() {
            for &(start, end) in other.overlapping((first, last)) {
                shared.push((first.max(start), last.min(end)));
            }
        }
        debug_assert!(is_normalized(&shared), "an intersection of sets needs no normalizing");
        TokenRanges(shared.into())
    }

    /// Returns the tokens that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &TokenRanges) -> TokenRanges {
        self.intersection(&other.complement())
    }

    fn complement(&self) -> TokenRanges {
        let mut gaps = Vec::new();
        let mut gap_start = Some(Token(i64::MIN));
        for (first, last) in self.iter() {
            let gap_end = first.0.checked_sub(1).map(Token);
            gaps.extend(gap_start.zip(gap_end));
            gap_start = last.0.checked_add(1).map(Token);
        }
        gaps.extend(gap_start.map(|start| (start, Token(i64::MAX))));
        debug_assert!(is_normalized(&gaps), "the gaps of a set are never empty");
        TokenRanges(gaps.into())
    }

    /// Returns the number of tokens, which is at most 2<sup>64</sup>.
    pub fn width(&self) -> u128 {
        self.iter().map(|(first, last)| u128::from(last.0.abs_diff(first.0)) + 1).sum()
    }

    /// Returns the span of each range, in ascending order.
    pub fn spans(&self) -> Vec<TableSpan> {
        self.iter().map(|(first, last)| TableSpan::tokens(*first, *last)).collect()
    }
}

impl Deref for TokenRanges {
    type Target = [(Token, Token)];

    #[inline]
    fn deref(&self) -> &[(Token, Token)] {
        &self.0
    }
}

/// Accepts the same ranges as [`TokenRanges::new`].
impl FromIterator<(Token, Token)> for TokenRanges {
    fn from_iter<I: IntoIterator<Item = (Token, Token)>>(ranges: I) -> TokenRanges {
        from_unsorted(Vec::from_iter(ranges))
    }
}

fn from_unsorted(mut ranges: Vec<(Token, Token)>) -> TokenRanges {
    ranges.retain(|(first, last)| first <= last);
    if ranges.is_empty() {
        // This does not allocate.
        return TokenRanges::default();
    }
    ranges.sort();
    ranges.dedup_by(|(first, last), (_, merged_last)| {
        let is_connected = first.0 <= merged_last.0.saturating_add(1);
        if is_connected {
            *merged_last = (*merged_last).max(*last);
        }
        is_connected
    });
    debug_assert!(is_normalized(&ranges), "ranges that overlap or touch are merged");
    TokenRanges(ranges.into())
}

fn is_normalized(ranges: &[(Token, Token)]) -> bool {
    ranges.iter().all(|(first, last)| first <= last)
        && ranges.is_sorted_by(|(_, last), (next, _)| last.0.saturating_add(1) < next.0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// The number of consecutive tokens that the model uses.
    const WINDOW: i64 = 12;

    /// Returns the tokens of `set`, after checking its invariant.
    fn tokens(set: &TokenRanges) -> BTreeSet<i64> {
        assert!(set.iter().all(|(first, last)| first <= last), "{set:?}");
        assert!(set.windows(2).all(|pair| pair[0].1.0 + 1 < pair[1].0.0), "{set:?}");
        model(set)
    }

    fn model(ranges: &[(Token, Token)]) -> BTreeSet<i64> {
        ranges.iter().flat_map(|(first, last)| first.0..=last.0).collect()
    }

    proptest! {
        #[test]
        fn matches_a_set_of_tokens(
            left in vec((0..WINDOW, 0..WINDOW), 0..5),
            right in vec((0..WINDOW, 0..WINDOW), 0..5)
        ) {
            for origin in [i64::MIN, -WINDOW / 2, i64::MAX - (WINDOW - 1)] {
                let place = |&(a, b): &(i64, i64)| (Token(origin + a), Token(origin + b));
                let left: Vec<_> = left.iter().map(place).collect();
                let right: Vec<_> = right.iter().map(place).collect();
                let (left_model, right_model) = (model(&left), model(&right));
                let (set, other) = (TokenRanges::new(&left), TokenRanges::new(&right));

                prop_assert_eq!(&tokens(&set), &left_model);
                prop_assert_eq!(tokens(&set.union(&other)), &left_model | &right_model);
                prop_assert_eq!(tokens(&set.intersection(&other)), &left_model & &right_model);
                prop_assert_eq!(tokens(&set.difference(&other)), &left_model - &right_model);
                prop_assert_eq!(set.width(), left_model.len() as u128);
                for token in origin..=origin + (WINDOW - 1) {
                    prop_assert_eq!(set.contains(Token(token)), left_model.contains(&token));
                }
                for range in right {
                    let probe = model(&[range]);
                    prop_assert_eq!(set.overlaps(range), !probe.is_disjoint(&left_model));
                    if !probe.is_empty() {
                        prop_assert_eq!(set.covers(range), probe.is_subset(&left_model));
                    }
                }

                let ring = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
                let rest = ring.difference(&set);
                prop_assert_eq!(rest.width(), (1u128 << 64) - set.width());
                prop_assert_eq!(&ring.difference(&rest), &set);
                prop_assert_eq!(rest.union(&set), ring);
            }
        }
    }

    #[test]
    fn operations_are_not_quadratic() {
        let points: TokenRanges = (0..100_000).map(|n| (Token(2 * n), Token(2 * n))).collect();
        let ring = TokenRanges::new(&[TokenRanges::WHOLE_RING].repeat(100_000));
        assert_eq!(ring.intersection(&points), points);
        assert!(points.difference(&points).is_empty());
    }
}
