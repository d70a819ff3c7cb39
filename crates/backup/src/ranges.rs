//! Sets of tokens, as lists of inclusive ranges.

use helenus_cluster::placement::{Placement, Replicas};
use helenus_storage::model::{TableSpan, Token};

/// Inclusive `(first, last)` token ranges.
pub(crate) type Ranges = Vec<(i64, i64)>;

pub(crate) const WHOLE_RING: (i64, i64) = (i64::MIN, i64::MAX);

/// Sorts the ranges and merges those that overlap or touch.
fn normalize(mut ranges: Ranges) -> Ranges {
    ranges.retain(|(first, last)| first <= last);
    ranges.sort_unstable();
    ranges.dedup_by(|next, previous| {
        let is_connected = next.0 <= previous.1.saturating_add(1);
        if is_connected {
            previous.1 = previous.1.max(next.1);
        }
        is_connected
    });
    ranges
}

/// Returns the tokens in both sets, as sorted, disjoint ranges.
pub(crate) fn intersect(left: &[(i64, i64)], right: &[(i64, i64)]) -> Ranges {
    // A manifest's ranges may overlap, which would make the number of pairs quadratic.
    let left = normalize(left.to_vec());
    let right = normalize(right.to_vec());
    let mut shared = Vec::new();
    for (first, last) in left {
        let candidates = right.iter().skip(right.partition_point(|range| range.1 < first));
        let overlapping = candidates.take_while(|range| range.0 <= last);
        shared.extend(overlapping.map(|range| (first.max(range.0), last.min(range.1))));
    }
    shared
}

/// Returns the tokens of `left` that are not in `right`, as sorted, disjoint ranges.
pub(crate) fn subtract(left: &[(i64, i64)], right: &[(i64, i64)]) -> Ranges {
    let mut complement = Vec::new();
    let mut next = Some(i64::MIN);
    for (first, last) in normalize(right.to_vec()) {
        complement.extend(next.zip(first.checked_sub(1)));
        next = last.checked_add(1);
    }
    complement.extend(next.zip(Some(i64::MAX)));
    intersect(left, &complement)
}

pub(crate) fn spans(ranges: &[(i64, i64)]) -> Vec<TableSpan> {
    ranges.iter().map(|(first, last)| TableSpan::tokens(Token(*first), Token(*last))).collect()
}

/// Returns the smallest number of sets that contain any one token. Each set must be disjoint.
pub(crate) fn minimum_depth(sets: impl Iterator<Item = Ranges>) -> usize {
    let (mut starts, mut ends): (Vec<i64>, Vec<i64>) = sets.flatten().unzip();
    starts.sort_unstable();
    ends.sort_unstable();
    let depth = |token: i64| {
        starts.partition_point(|start| *start <= token) - ends.partition_point(|end| *end < token)
    };
    // The depth only falls after the end of a range.
    let candidates = ends.iter().filter_map(|end| end.checked_add(1)).chain([i64::MIN]);
    candidates.map(depth).min().unwrap_or(0)
}

/// Returns the ranges of `placement` whose replicas satisfy `is_selected`.
pub(crate) fn select(placement: &Placement, is_selected: impl Fn(&Replicas) -> bool) -> Ranges {
    let selected = placement.ranges().into_iter().filter(|range| is_selected(&range.replicas));
    let inclusive = selected.filter_map(|range| {
        let first = range.start.map_or(Some(i64::MIN), |start| start.checked_add(1))?;
        Some((first, range.end.unwrap_or(i64::MAX)))
    });
    normalize(inclusive.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: i64 = i64::MIN;
    const MAX: i64 = i64::MAX;

    #[test]
    fn set_operations_handle_the_ends_of_the_ring() {
        assert_eq!(intersect(&[(5, 9), (MIN, 4)], &[(0, 6), (9, MAX)]), [(0, 6), (9, 9)]);
        assert_eq!(subtract(&[WHOLE_RING], &[]), [WHOLE_RING]);
        assert_eq!(subtract(&[WHOLE_RING], &[WHOLE_RING]), []);
        assert_eq!(subtract(&[WHOLE_RING], &[(7, MAX), (MIN, 0), (3, 3)]), [(1, 2), (4, 6)]);
    }

    #[test]
    fn intersecting_overlapping_ranges_is_not_quadratic() {
        let points: Ranges = (0..100_000).map(|token| (2 * token, 2 * token)).collect();
        assert_eq!(intersect(&[WHOLE_RING].repeat(100_000), &points), points);
    }

    #[test]
    fn depth_finds_a_gap_of_one_token() {
        let depth = |sets: &[&[(i64, i64)]]| minimum_depth(sets.iter().map(|set| set.to_vec()));
        assert_eq!(depth(&[]), 0);
        assert_eq!(depth(&[&[WHOLE_RING], &[(MIN, 4)], &[(5, MAX)]]), 2);
        assert_eq!(depth(&[&[WHOLE_RING], &[(MIN, 4)], &[(6, MAX)]]), 1);
        assert_eq!(depth(&[&[(MIN + 1, MAX)]]), 0);
        assert_eq!(depth(&[&[(MIN, MAX - 1)]]), 0);
    }
}
