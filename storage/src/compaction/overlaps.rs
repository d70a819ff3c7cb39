//! Overlap sets: selection of SSTables to merge by token range overlap.

use std::collections::BTreeSet;

use super::strategy::Candidate;
use crate::model::Token;
use crate::options::OverlapInclusion;

/// SSTables selected for compaction. The length of `core` is their maximum overlap depth.
#[derive(Debug)]
pub(super) struct Bucket<'a> {
    /// SSTables that all overlap at one token.
    pub(super) core: Vec<&'a Candidate>,
    /// `core`, plus the SSTables added by the overlap inclusion method.
    pub(super) members: Vec<&'a Candidate>,
}

/// Returns the bucket with the greatest overlap depth, if that is at least `threshold`.
pub(super) fn deepest_bucket<'a>(
    files: &[&'a Candidate],
    threshold: usize,
    inclusion: OverlapInclusion,
) -> Option<Bucket<'a>> {
    let (token, _) = deepest_token(files.iter().map(|file| (file.tokens(), 1)))?;
    let overlapping = |(first, last): (Token, Token)| -> Vec<&Candidate> {
        let overlaps = |file: &&Candidate| file.token_min <= last && first <= file.token_max;
        files.iter().copied().filter(overlaps).collect()
    };
    let core = overlapping((token, token));
    if core.len() < threshold {
        return None;
    }
    let members = match inclusion {
        OverlapInclusion::None => core.clone(),
        OverlapInclusion::Single => {
            let first = core.iter().map(|file| file.token_min).min()?;
            let last = core.iter().map(|file| file.token_max).max()?;
            overlapping((first, last))
        }
        OverlapInclusion::Transitive => {
            let mut groups = overlapping_groups(files.to_vec()).into_iter();
            groups.find(|group| group.iter().any(|file| file.token_max >= token))?
        }
    };
    debug_assert!(members.len() >= core.len(), "a bucket includes its core");
    Some(Bucket { core, members })
}

/// Returns the first token at which the weights of the inclusive `ranges` have their highest sum,
/// and that sum.
pub(super) fn deepest_token(
    ranges: impl Iterator<Item = ((Token, Token), u64)>,
) -> Option<(Token, u64)> {
    let mut bounds = Vec::new();
    for ((first, last), weight) in ranges {
        bounds.extend([(first, false, weight), (last, true, weight)]);
    }
    bounds.sort_unstable();
    let mut deepest = None;
    let mut depth: u64 = 0;
    for (token, is_end, weight) in bounds {
        depth = if is_end { depth.saturating_sub(weight) } else { depth.saturating_add(weight) };
        if deepest.is_none_or(|(_, deepest)| depth > deepest) {
            deepest = Some((token, depth));
        }
    }
    deepest
}

/// Returns the groups of transitively overlapping SSTables, in token order.
pub(super) fn overlapping_groups(mut files: Vec<&Candidate>) -> Vec<Vec<&Candidate>> {
    files.sort_by_key(|file| file.token_min);
    let mut groups: Vec<Vec<&Candidate>> = Vec::new();
    let mut end = Token(i64::MIN);
    for file in files {
        match groups.last_mut() {
            Some(group) if file.token_min <= end => group.push(file),
            _ => groups.push(vec![file]),
        }
        end = end.max(file.token_max);
    }
    debug_assert!(
        groups.is_sorted_by(|group, next| next
            .first()
            .is_some_and(|first| group.iter().all(|file| file.token_max < first.token_min))),
        "files of different groups do not overlap"
    );
    groups
}

/// Returns the maximum number of SSTables that overlap at any token.
pub(super) fn max_depth(files: &[&Candidate]) -> usize {
    let deepest = deepest_token(files.iter().map(|file| (file.tokens(), 1)));
    deepest.map_or(0, |(_, depth)| depth as usize)
}

/// Selects the oldest SSTables whose overlap depth is at most `depth`. If any are omitted, the
/// selection reaches exactly that depth.
pub(super) fn oldest_within_depth(mut files: Vec<&Candidate>, depth: usize) -> Vec<&Candidate> {
    files.sort_by_key(|file| (file.timestamp_max, file.id));
    // The depth can only rise where a file starts.
    let mut starts: Vec<Token> = files.iter().map(|file| file.token_min).collect();
    starts.sort_unstable();
    let mut depths = vec![0; starts.len()];
    let mut full = BTreeSet::new();
    let mut selected = Vec::new();
    for file in files {
        let first = starts.partition_point(|start| *start < file.token_min);
        let end = starts.partition_point(|start| *start <= file.token_max);
        if full.range(first..).next().is_some_and(|index| *index < end) {
            continue;
        }
        for (index, count) in depths.iter_mut().enumerate().take(end).skip(first) {
            *count += 1;
            if *count >= depth {
                full.insert(index);
            }
        }
        selected.push(file);
    }
    debug_assert!(
        depths.iter().all(|count| *count <= depth.max(1)),
        "the selection respects the overlap limit"
    );
    selected
}

/// Finds the inclusive token ranges that overlap a given one, without visiting the others.
pub(super) struct IntervalTree {
    /// The first token of each range and its index in the input, ascending.
    starts: Vec<(Token, usize)>,
    /// The highest token below each node of a binary tree whose leaves are `starts`. The root is
    /// node 1, and the children of node `n` are `2n` and `2n + 1`.
    ends: Vec<Token>,
}

impl IntervalTree {
    pub(super) fn new(ranges: impl Iterator<Item = (Token, Token)>) -> IntervalTree {
        let mut ranges: Vec<_> = ranges.zip(0..).collect();
        ranges.sort_unstable();
        let leaves = ranges.len().next_power_of_two();
        let mut ends = vec![Token(i64::MIN); leaves];
        ends.extend(ranges.iter().map(|((_, last), _)| *last));
        ends.resize(2 * leaves, Token(i64::MIN));
        for node in (1..leaves).rev() {
            ends[node] = ends[2 * node].max(ends[2 * node + 1]);
        }
        let starts = ranges.iter().map(|((first, _), index)| (*first, *index)).collect();
        IntervalTree { starts, ends }
    }

    /// Returns the indexes of the ranges that overlap `first..=last`, ordered by their first token.
    pub(super) fn overlapping(&self, (first, last): (Token, Token)) -> impl Iterator<Item = usize> {
        let leaves = self.ends.len() / 2;
        let mut pending = vec![1];
        std::iter::from_fn(move || {
            loop {
                let node = pending.pop()?;
                if self.ends[node] < first {
                    continue;
                }
                if node >= leaves {
                    let (start, index) = *self.starts.get(node - leaves)?;
                    return (start <= last).then_some(index);
                }
                pending.extend([2 * node + 1, 2 * node]);
            }
        })
    }
}

/// Returns the number of ordered pairs of inclusive `ranges` in which the second starts inside the
/// first. Each range is paired with itself too.
pub(crate) fn overlap_count(ranges: &[(Token, Token)]) -> usize {
    let mut starts: Vec<Token> = ranges.iter().map(|(first, _)| *first).collect();
    starts.sort_unstable();
    let starts_inside = |(first, last): &(Token, Token)| {
        let end = starts.partition_point(|start| start <= last);
        end.saturating_sub(starts.partition_point(|start| start < first))
    };
    ranges.iter().map(starts_inside).sum()
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::super::fixtures::file;
    use super::*;

    /// Files 1 to 3 overlap at token 25. File 4 overlaps files 3 and 5, and file 6 overlaps
    /// nothing.
    fn chain() -> Vec<Candidate> {
        let spans = [(1, 0, 30), (2, 10, 40), (3, 20, 60), (4, 50, 80), (5, 70, 90), (6, 95, 99)];
        spans.map(|(n, from, to)| file(n, 1, from, to)).to_vec()
    }

    fn ids(files: &[&Candidate]) -> Vec<u8> {
        let mut ids: Vec<u8> = files.iter().map(|file| file.id.0[0]).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn inclusion_method_extends_deepest_bucket() {
        let files = chain();
        let files: Vec<&Candidate> = files.iter().collect();
        assert_eq!(max_depth(&files), 3);
        assert!(deepest_bucket(&files, 4, OverlapInclusion::Transitive).is_none());
        for (inclusion, expected) in [
            (OverlapInclusion::None, &[1, 2, 3][..]),
            (OverlapInclusion::Single, &[1, 2, 3, 4]),
            (OverlapInclusion::Transitive, &[1, 2, 3, 4, 5]),
        ] {
            let bucket = deepest_bucket(&files, 3, inclusion).unwrap();
            assert_eq!((ids(&bucket.members), bucket.core.len()), (expected.to_vec(), 3));
        }
    }

    #[test]
    fn sweeps_match_a_comparison_of_all_pairs() {
        let random = SeededRandom::new(1);
        for count in (0..40).cycle().take(200) {
            let random_file = |n| {
                let from = i64::MIN + random.below(50) as i64;
                file(n, 1, from, from + random.below(12) as i64)
            };
            let files: Vec<Candidate> = (0..count).map(random_file).collect();
            let files: Vec<&Candidate> = files.iter().collect();
            let depth = |files: &[&Candidate]| {
                let depth_at = |token| {
                    files.iter().filter(|f| (f.token_min..=f.token_max).contains(&token)).count()
                };
                files.iter().map(|file| depth_at(file.token_min)).max().unwrap_or(0)
            };
            assert_eq!(max_depth(&files), depth(&files));
            let tree = IntervalTree::new(files.iter().map(|file| file.tokens()));
            let mut oldest = Vec::new();
            for file in &files {
                let found = Vec::from_iter(tree.overlapping(file.tokens()).map(|n| files[n]));
                let overlaps = |other: &&Candidate| {
                    other.token_min <= file.token_max && file.token_min <= other.token_max
                };
                let expected = Vec::from_iter(files.iter().copied().filter(overlaps));
                assert_eq!(ids(&found), ids(&expected));
                oldest.push(*file);
                if depth(&oldest) > 3 {
                    oldest.pop();
                }
            }
            assert_eq!(ids(&oldest_within_depth(files, 3)), ids(&oldest));
        }
    }

    #[test]
    fn depth_limit_omits_newest() {
        let mut files = chain();
        for (index, file) in files.iter_mut().enumerate() {
            file.timestamp_max = [30, 10, 20, 40, 50, 60][index];
        }
        let files: Vec<&Candidate> = files.iter().collect();
        assert_eq!(ids(&oldest_within_depth(files.clone(), 2)), [2, 3, 4, 5, 6]);
        assert_eq!(oldest_within_depth(files, 9).len(), 6);
    }
}
