//! A partition's normalized range tombstones: sorted, disjoint fragments that each carry the newest
//! covering deletion. Adjacent fragments with equal deletions are coalesced.

use crate::model::tree::{Tree, TreeItem, TreeIter};
use crate::model::{Deletion, PositionRange, Slice, Unfiltered, memory};

#[cfg(test)]
mod tests;

/// A normalized set of range tombstones. Cloning takes a cheap snapshot.
#[derive(Clone, Debug, Default)]
pub struct RangeTombstones {
    tree: Tree<Fragment>,
    /// Heap bytes of the fragments' positions.
    position_bytes: usize,
}

/// A range and its deletion, ordered by start position.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fragment {
    start: Slice,
    end: Slice,
    deletion: Deletion,
}

impl TreeItem for Fragment {
    fn key(&self) -> &[u8] {
        &self.start
    }
}

impl RangeTombstones {
    /// Creates an empty set.
    pub fn new() -> RangeTombstones {
        RangeTombstones::default()
    }

    /// Returns the number of disjoint ranges.
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.tree.is_empty()
    }

    /// Returns the set's heap usage.
    pub fn heap_bytes(&self) -> usize {
        self.tree.heap_bytes() + self.position_bytes
    }

    /// Returns the deletion that covers `position`, or `Deletion::NONE`.
    pub fn covering(&self, position: &[u8]) -> Deletion {
        match self.tree.floor(position) {
            Some(fragment) if position < fragment.end.as_bytes() => fragment.deletion,
            _ => Deletion::NONE,
        }
    }

    /// Adds a range tombstone. The newest deletion wins where ranges overlap.
    pub fn add(&mut self, range: &PositionRange, deletion: Deletion) {
        if range.is_empty() || deletion.is_none() {
            return;
        }
        let overlapping = self.overlapping(range);
        let mut fragments = Vec::new();
        // Everything before `covered_to` is already in `fragments`.
        let mut covered_to = range.start.clone();
        for fragment in &overlapping {
            let start = &fragment.start;
            let end = &fragment.end;
            push_coalesced(&mut fragments, start, end.min(&range.start), fragment.deletion);
            let gap_end = start.min(&range.end);
            if covered_to < *gap_end {
                push_coalesced(&mut fragments, &covered_to, gap_end, deletion);
                covered_to = gap_end.clone();
            }
            let overlap_end = end.min(&range.end);
            if covered_to < *overlap_end {
                push_coalesced(
                    &mut fragments,
                    &covered_to,
                    overlap_end,
                    fragment.deletion.newer(deletion),
                );
                covered_to = overlap_end.clone();
            }
            push_coalesced(&mut fragments, start.max(&range.end), end, fragment.deletion);
        }
        push_coalesced(&mut fragments, &covered_to, &range.end, deletion);
        self.replace(&overlapping, fragments);
    }

    /// Returns the fragments that overlap or adjoin `range`.
    fn overlapping(&self, range: &PositionRange) -> Vec<Fragment> {
        // Search strictly below `range.start`, since a fragment may end exactly there.
        let search_start = match self.tree.predecessor(&range.start) {
            Some(fragment) if fragment.end >= range.start => fragment.start.clone(),
            _ => range.start.clone(),
        };
        let mut past_end = range.end.to_vec();
        past_end.push(0);
        self.tree.range(search_start, Slice::from(past_end), false).collect()
    }

    fn replace(&mut self, old: &[Fragment], new: Vec<Fragment>) {
        let heap_bytes = |fragment: &Fragment| {
            memory::arc_size(fragment.start.len()) + memory::arc_size(fragment.end.len())
        };
        for fragment in old {
            self.tree.remove(&fragment.start);
            self.position_bytes -= heap_bytes(fragment);
        }
        for fragment in new {
            self.position_bytes += heap_bytes(&fragment);
            self.tree.insert(fragment);
        }
    }

    /// Iterates over the range tombstone markers clipped to `range`, in either direction. See
    /// [`Unfiltered`].
    pub fn markers(&self, range: &PositionRange, reversed: bool) -> Markers {
        let start = match self.tree.floor(&range.start) {
            Some(fragment) if fragment.end > range.start => fragment.start.clone(),
            _ => range.start.clone(),
        };
        let fragments = self.tree.range(start, range.end.clone(), reversed);
        let mut markers = Markers {
            range: range.clone(),
            reversed,
            fragments,
            open_fragment: None,
            upcoming_fragment: None,
        };
        if !range.is_empty() {
            markers.upcoming_fragment = markers.next_fragment();
        }
        markers
    }
}

/// Appends a fragment to sorted `fragments`, coalescing neighbors with equal deletions.
fn push_coalesced(fragments: &mut Vec<Fragment>, start: &Slice, end: &Slice, deletion: Deletion) {
    if start >= end {
        return;
    }
    if let Some(last) = fragments.last_mut()
        && last.end == *start
        && last.deletion == deletion
    {
        last.end = end.clone();
        return;
    }
    fragments.push(Fragment { start: start.clone(), end: end.clone(), deletion });
}

/// Iterates over markers; see [`RangeTombstones::markers`].
#[derive(Clone, Debug)]
pub struct Markers {
    range: PositionRange,
    reversed: bool,
    fragments: TreeIter<Fragment>,
    /// The currently open fragment: the position at which iteration exits it, and its deletion.
    open_fragment: Option<(Slice, Deletion)>,
    upcoming_fragment: Option<Fragment>,
}

impl Markers {
    /// Returns the next fragment, clipped to the range.
    fn next_fragment(&mut self) -> Option<Fragment> {
        let mut fragment = self.fragments.next()?;
        if fragment.start < self.range.start {
            fragment.start = self.range.start.clone();
        }
        if fragment.end > self.range.end {
            fragment.end = self.range.end.clone();
        }
        (fragment.start < fragment.end).then_some(fragment)
    }

    /// Opens the next fragment if it starts at `exit_position`, or unconditionally if that is
    /// `None`.
    fn open_next_fragment(&mut self, exit_position: Option<&Slice>) -> Option<(Slice, Deletion)> {
        let next = self.upcoming_fragment.as_ref()?;
        let (entry_position, next_exit_position) =
            if self.reversed { (&next.end, &next.start) } else { (&next.start, &next.end) };
        if exit_position.is_some_and(|exit_position| exit_position != entry_position) {
            return None;
        }
        let entry_position = entry_position.clone();
        let deletion = next.deletion;
        self.open_fragment = Some((next_exit_position.clone(), deletion));
        self.upcoming_fragment = self.next_fragment();
        Some((entry_position, deletion))
    }
}

impl Iterator for Markers {
    type Item = Unfiltered;

    fn next(&mut self) -> Option<Unfiltered> {
        let (position, closed_deletion, opened_deletion) = match self.open_fragment.take() {
            None => {
                let (entry_position, deletion) = self.open_next_fragment(None)?;
                (entry_position, Deletion::NONE, deletion)
            }
            Some((exit_position, deletion)) => {
                let opened_deletion = self
                    .open_next_fragment(Some(&exit_position))
                    .map_or(Deletion::NONE, |(_, deletion)| deletion);
                (exit_position, deletion, opened_deletion)
            }
        };
        let (before, after) = if self.reversed {
            (opened_deletion, closed_deletion)
        } else {
            (closed_deletion, opened_deletion)
        };
        Some(Unfiltered::Marker { position, before, after })
    }
}
