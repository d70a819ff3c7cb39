//! The state of a beam search on one layer of a graph.

use super::quantized::Neighbor;

/// The beam width on layers that only supply seeds to the next one.
pub(super) const UPPER_BEAM_WIDTH: usize = 12;
const SEARCH_BEAM_WIDTH_MIN: usize = 64;
const SEARCH_BEAM_WIDTH_PER_RESULT: usize = 2;
/// The number of vectors that a scan compares in the time a search spends per beam entry.
const SCANNED_PER_BEAM_ENTRY: usize = 24;

/// Returns the beam width that finds the `count` best of `eligible` nodes in a graph of `nodes`, or
/// `None` if scanning them is cheaper.
pub(super) fn search_width(count: usize, eligible: usize, nodes: usize) -> Option<usize> {
    // The beam also holds nodes that are not eligible, so it widens with their share.
    let width = count.saturating_mul(SEARCH_BEAM_WIDTH_PER_RESULT * nodes);
    let width = (width / eligible.max(1)).max(SEARCH_BEAM_WIDTH_MIN);
    (width < eligible / SCANNED_PER_BEAM_ENTRY).then_some(width)
}

/// The nearest nodes found so far, and the set of all nodes that have been seen.
pub(super) struct Beam {
    /// Sorted. The flag is set once the node is expanded, as are all nodes before `next`.
    entries: Vec<(Neighbor, bool)>,
    next: usize,
    width: usize,
    visited: Vec<u64>,
}

impl Beam {
    /// Starts a search of a graph of `nodes` from `seeds`, which are sorted.
    pub(super) fn new(nodes: usize, width: usize, seeds: &[Neighbor]) -> Beam {
        let entries = Vec::with_capacity(width + 1);
        let mut beam = Beam { entries, next: 0, width, visited: vec![0; nodes.div_ceil(64)] };
        for seed in seeds {
            if beam.visit(seed.node()) {
                beam.entries.push((*seed, false));
            }
        }
        beam
    }

    /// Records that `node`, which must be in the graph, has been seen. Returns whether it is new.
    #[inline]
    pub(super) fn visit(&mut self, node: u32) -> bool {
        let word = &mut self.visited[node as usize / 64];
        let bit = 1 << (node % 64);
        std::mem::replace(word, *word | bit) & bit == 0
    }

    /// Returns the nearest node that has not been expanded, or `None` if the search is complete.
    #[inline]
    pub(super) fn unexpanded(&mut self) -> Option<u32> {
        while self.entries.get(self.next)?.1 {
            self.next += 1;
        }
        Some(self.entries[self.next].0.node())
    }

    /// Records that the links of the node that [`Beam::unexpanded`] returned have been followed.
    #[inline]
    pub(super) fn mark_expanded(&mut self) {
        self.entries[self.next].1 = true;
    }

    /// Adds `neighbor` if it is among the nearest.
    #[inline]
    pub(super) fn offer(&mut self, neighbor: Neighbor) {
        if self.entries.get(self.width - 1).is_none_or(|(farthest, _)| neighbor < *farthest) {
            let position = self.entries.partition_point(|(other, _)| *other < neighbor);
            self.entries.insert(position, (neighbor, false));
            self.entries.truncate(self.width);
            self.next = self.next.min(position);
        }
    }

    /// Returns the nodes in the beam, nearest first.
    pub(super) fn nearest(&self) -> Vec<Neighbor> {
        self.entries.iter().map(|(neighbor, _)| *neighbor).collect()
    }
}
