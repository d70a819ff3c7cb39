//! Overlap sets: selection of SSTables to merge by token range overlap.

use super::strategy::Candidate;
use crate::options::OverlapInclusion;

/// SSTables selected for compaction, with their maximum overlap depth.
#[derive(Debug)]
pub(super) struct Bucket<'a> {
    /// SSTables that all overlap at one token.
    pub(super) core: Vec<&'a Candidate>,
    /// `core`, plus the SSTables added by the overlap inclusion method.
    pub(super) members: Vec<&'a Candidate>,
    pub(super) depth: usize,
}

/// Returns the bucket with the greatest overlap depth, if that is at least `threshold`.
pub(super) fn deepest_bucket<'a>(
    files: &[&'a Candidate],
    threshold: usize,
    inclusion: OverlapInclusion,
) -> Option<Bucket<'a>> {
    let sets = overlap_sets(files);
    let index = (0..sets.len()).rev().max_by_key(|&index| sets[index].len())?;
    let core = sets.get(index)?.clone();
    if core.len() < threshold {
        return None;
    }
    let mut members = core.clone();
    let mut expanded_count = 0;
    while inclusion != OverlapInclusion::None && expanded_count < members.len() {
        let member_count = members.len();
        let is_new = |file: &&Candidate| {
            members.iter().all(|member| member.id != file.id)
                && members[expanded_count..].iter().any(|member| member.overlaps(file))
        };
        let newly_overlapping: Vec<&Candidate> = files.iter().copied().filter(is_new).collect();
        expanded_count =
            if inclusion == OverlapInclusion::Single { usize::MAX } else { member_count };
        members.extend(newly_overlapping);
    }
    Some(Bucket { depth: core.len(), core, members })
}

/// Returns the maximal sets of SSTables that overlap at one token, in token order.
fn overlap_sets<'a>(files: &[&'a Candidate]) -> Vec<Vec<&'a Candidate>> {
    let mut sorted = files.to_vec();
    sorted.sort_by_key(|file| (file.token_min, file.token_max, file.id));
    let mut sets = Vec::new();
    let mut active_files: Vec<&Candidate> = Vec::new();
    let mut has_grown = false;
    for file in sorted {
        // A set is maximal just before its first member ends.
        if active_files.iter().any(|other| other.token_max < file.token_min) {
            if std::mem::take(&mut has_grown) {
                sets.push(active_files.clone());
            }
            active_files.retain(|other| other.token_max >= file.token_min);
        }
        active_files.push(file);
        has_grown = true;
    }
    if has_grown {
        sets.push(active_files);
    }
    sets
}

/// Returns the maximum number of SSTables that overlap at any token.
pub(super) fn max_depth(files: &[&Candidate]) -> usize {
    overlap_sets(files).iter().map(Vec::len).max().unwrap_or(0)
}

/// Selects the oldest SSTables whose overlap depth is at most `depth`. If any are omitted, the
/// selection reaches exactly that depth.
pub(super) fn oldest_within_depth(mut files: Vec<&Candidate>, depth: usize) -> Vec<&Candidate> {
    files.sort_by_key(|file| (file.timestamp_max, file.id));
    if max_depth(&files) > depth {
        let mut selected: Vec<&Candidate> = Vec::new();
        for file in files {
            let mut overlapping: Vec<&Candidate> =
                selected.iter().copied().filter(|other| other.overlaps(file)).collect();
            overlapping.push(file);
            if max_depth(&overlapping) <= depth {
                selected.push(file);
            }
        }
        files = selected;
    }
    files
}

#[cfg(test)]
mod tests {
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
            assert_eq!((ids(&bucket.members), bucket.depth), (expected.to_vec(), 3));
        }
    }

    #[test]
    fn overlap_sets_are_maximal() {
        let files = chain();
        let files: Vec<&Candidate> = files.iter().rev().collect();
        let sets: Vec<Vec<u8>> = overlap_sets(&files).iter().map(|set| ids(set)).collect();
        assert_eq!(sets, [vec![1, 2, 3], vec![3, 4], vec![4, 5], vec![6]]);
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
