//! A partition's range tombstones, in normalized layers: sorted, disjoint fragments that each carry the
//! newest covering deletion. Adjacent fragments with equal deletions are coalesced.
//!
//! One layer usually suffices. But an old deletion that spans many newer ones would have to fill every
//! gap between them, so a short batch could hold its memtable for minutes. Such a deletion goes to a
//! layer of its own, and layers of similar size are merged (Bentley and Saxe, 1980). Adding one thus
//! takes amortized O(log n) steps, in whatever order they arrive.

use std::iter::Peekable;

use helenus_platform::stretch;

use crate::model::tree::{Tree, TreeItem, TreeIter};
use crate::model::{Deletion, PositionRange, Slice, Unfiltered, memory};

#[cfg(test)]
mod tests;

/// The most newer fragments that a deletion passes in the first layer.
const SURVIVORS_MAX: usize = if cfg!(test) { 2 } else { 16 };

/// A set of range tombstones. Cloning takes a cheap snapshot.
#[derive(Clone, Debug, Default)]
pub struct RangeTombstones {
    first: Layer,
    /// Their counts are descending powers of two.
    others: Vec<ExtraLayer>,
}

#[derive(Clone, Debug)]
struct ExtraLayer {
    layer: Layer,
    /// The number of deletions that it was merged from.
    count: usize,
    /// The end of its last fragment.
    end: Slice,
}

#[derive(Clone, Debug, Default)]
struct Layer {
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

impl Fragment {
    fn heap_bytes(&self) -> usize {
        memory::arc_size(self.start.len()) + memory::arc_size(self.end.len())
    }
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

    fn layers(&self) -> impl Iterator<Item = &Layer> {
        std::iter::once(&self.first).chain(self.others.iter().map(|other| &other.layer))
    }

    /// Returns the number of fragments. Those of different layers may overlap.
    pub fn len(&self) -> usize {
        self.layers().map(|layer| layer.tree.len()).sum()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.first.tree.is_empty()
    }

    /// Returns the set's heap usage.
    pub fn heap_bytes(&self) -> usize {
        self.layers().map(|layer| layer.tree.heap_bytes() + layer.position_bytes).sum()
    }

    /// Returns the deletion that covers `position`, or `Deletion::NONE`.
    pub fn covering(&self, position: &[u8]) -> Deletion {
        self.layers().fold(Deletion::NONE, |newest, layer| newest.newer(layer.covering(position)))
    }

    /// Adds a range tombstone. The newest deletion wins where ranges overlap.
    pub fn add(&mut self, range: &PositionRange, deletion: Deletion) {
        if range.is_empty() || deletion.is_none() {
            return;
        }
        stretch::checkpoint(range.start.len() + range.end.len());
        let (overlapping, cut) = self.first.overlapping(range, deletion);
        let Some(cut) = cut else { return self.first.add(range, deletion, &overlapping) };
        let before_cut = PositionRange::new(range.start.clone(), cut.clone());
        self.first.add(&before_cut, deletion, &overlapping);

        let mut layer = Layer::default();
        layer.insert(Fragment { start: cut, end: range.end.clone(), deletion });
        let mut extra = ExtraLayer { layer, count: 1, end: range.end.clone() };
        while let Some(last) = self.others.pop_if(|last| last.count == extra.count) {
            extra = extra.merge(last);
        }
        self.others.push(extra);
        debug_assert!(
            self.others.is_sorted_by(|layer, next| layer.count > next.count),
            "there is a logarithmic number of layers"
        );
        debug_assert!(!self.is_empty(), "other layers exist only beside the first");
    }

    /// Iterates over the range tombstone markers clipped to `range`, in either direction. See
    /// [`Unfiltered`].
    pub fn markers(&self, range: &PositionRange, reversed: bool) -> Markers {
        if self.others.is_empty() {
            return Markers(MarkerSource::Single(self.first.markers(range, reversed)));
        }
        Markers(MarkerSource::Merged(MergedMarkers::new(self.layers(), range, reversed)))
    }
}

impl ExtraLayer {
    fn merge(self, other: ExtraLayer) -> ExtraLayer {
        debug_assert_eq!(self.count, other.count, "only layers of equal rank are merged");
        let all = PositionRange::new(Slice::default(), self.end.max(other.end));
        let mut layer = Layer::default();
        let mut open = None;
        for marker in MergedMarkers::new([&self.layer, &other.layer].into_iter(), &all, false) {
            let Unfiltered::Marker { position, before, .. } = marker else { continue };
            if let Some(start) = open.replace(position.clone()).filter(|_| !before.is_none()) {
                layer.insert(Fragment { start, end: position, deletion: before });
            }
        }
        ExtraLayer { layer, count: self.count + other.count, end: all.end }
    }
}

impl Layer {
    fn covering(&self, position: &[u8]) -> Deletion {
        match self.tree.floor(position) {
            Some(fragment) if position < fragment.end.as_bytes() => fragment.deletion,
            _ => Deletion::NONE,
        }
    }

    /// Adds a deletion, given the fragments that overlap or adjoin its range.
    fn add(&mut self, range: &PositionRange, deletion: Deletion, overlapping: &[Fragment]) {
        let mut fragments = Vec::new();
        // Everything before `covered_to` is already in `fragments`.
        let mut covered_to = range.start.clone();
        for fragment in overlapping {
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
                let newer = fragment.deletion.newer(deletion);
                push_coalesced(&mut fragments, &covered_to, overlap_end, newer);
                covered_to = overlap_end.clone();
            }
            push_coalesced(&mut fragments, start.max(&range.end), end, fragment.deletion);
        }
        push_coalesced(&mut fragments, &covered_to, &range.end, deletion);
        debug_assert!(
            fragments.is_sorted_by(|fragment, next| fragment.end <= next.start),
            "the new fragments are sorted and disjoint"
        );
        for fragment in overlapping {
            stretch::checkpoint(0);
            self.tree.remove(&fragment.start);
            self.position_bytes -= fragment.heap_bytes();
        }
        for fragment in fragments {
            self.insert(fragment);
        }
        debug_assert!(
            range.is_empty() || self.covering(&range.start) >= deletion,
            "a deletion covers its range unless a newer one does"
        );
    }

    /// Returns the fragments that overlap or adjoin `range`. If too many are newer than `deletion`, stops
    /// at one of those, and also returns its start, which lies inside the range.
    fn overlapping(
        &self,
        range: &PositionRange,
        deletion: Deletion,
    ) -> (Vec<Fragment>, Option<Slice>) {
        // Search strictly below `range.start`, since a fragment may end exactly there.
        let search_start = match self.tree.predecessor(&range.start) {
            Some(fragment) if fragment.end >= range.start => fragment.start.clone(),
            _ => range.start.clone(),
        };
        let mut past_end = range.end.to_vec();
        past_end.push(0);
        let mut fragments = Vec::new();
        let mut survivors = 0;
        for fragment in self.tree.range(search_start, Slice::from(past_end), false) {
            if fragment.deletion.newer(deletion) != deletion {
                survivors += 1;
                if survivors > SURVIVORS_MAX && fragment.start < range.end {
                    debug_assert!(fragment.start > range.start);
                    return (fragments, Some(fragment.start));
                }
            }
            fragments.push(fragment);
        }
        (fragments, None)
    }

    fn insert(&mut self, fragment: Fragment) {
        debug_assert!(fragment.start < fragment.end, "a fragment is not empty");
        debug_assert!(!fragment.deletion.is_none(), "a gap has no fragment");
        debug_assert!(
            self.tree.predecessor(&fragment.end).is_none_or(|other| other.end <= fragment.start),
            "the fragments of a layer are disjoint"
        );
        self.position_bytes += fragment.heap_bytes();
        self.tree.insert(fragment);
    }

    fn markers(&self, range: &PositionRange, reversed: bool) -> LayerMarkers {
        let start = match self.tree.floor(&range.start) {
            Some(fragment) if fragment.end > range.start => fragment.start.clone(),
            _ => range.start.clone(),
        };
        let fragments = self.tree.range(start, range.end.clone(), reversed);
        let mut markers = LayerMarkers {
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

/// Returns the marker at which an iteration leaves the deletion `closed` and enters `opened`.
fn marker(position: Slice, closed: Deletion, opened: Deletion, reversed: bool) -> Unfiltered {
    let (before, after) = if reversed { (opened, closed) } else { (closed, opened) };
    Unfiltered::Marker { position, before, after }
}

/// Iterates over markers; see [`RangeTombstones::markers`].
#[derive(Clone, Debug)]
pub struct Markers(MarkerSource);

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "the usual one is not boxed")]
enum MarkerSource {
    Single(LayerMarkers),
    Merged(MergedMarkers),
}

impl Iterator for Markers {
    type Item = Unfiltered;

    fn next(&mut self) -> Option<Unfiltered> {
        match &mut self.0 {
            MarkerSource::Single(markers) => markers.next(),
            MarkerSource::Merged(markers) => markers.next(),
        }
    }
}

/// The markers at which the newest deletion of several layers changes.
#[derive(Clone, Debug)]
struct MergedMarkers {
    reversed: bool,
    /// The further markers of each layer, and the deletion that its last one opened.
    layers: Vec<(Peekable<LayerMarkers>, Deletion)>,
    open: Deletion,
}

impl MergedMarkers {
    fn new<'a>(
        layers: impl Iterator<Item = &'a Layer>,
        range: &PositionRange,
        reversed: bool,
    ) -> MergedMarkers {
        let layers =
            layers.map(|layer| (layer.markers(range, reversed).peekable(), Deletion::NONE));
        MergedMarkers { reversed, layers: layers.collect(), open: Deletion::NONE }
    }
}

impl Iterator for MergedMarkers {
    type Item = Unfiltered;

    fn next(&mut self) -> Option<Unfiltered> {
        loop {
            let positions = self.layers.iter_mut().filter_map(|(markers, _)| markers.peek());
            let positions = positions.map(Unfiltered::position);
            let position = if self.reversed { positions.max() } else { positions.min() }?.clone();
            stretch::checkpoint(position.len());
            let mut opened = Deletion::NONE;
            for (markers, open) in &mut self.layers {
                let marker = markers.next_if(|marker| *marker.position() == position);
                if let Some(Unfiltered::Marker { before, after, .. }) = marker {
                    debug_assert_eq!(
                        *open,
                        if self.reversed { after } else { before },
                        "a layer's marker closes what its previous one opened"
                    );
                    *open = if self.reversed { before } else { after };
                }
                opened = opened.newer(*open);
            }
            let closed = std::mem::replace(&mut self.open, opened);
            if closed != opened {
                return Some(marker(position, closed, opened, self.reversed));
            }
        }
    }
}

#[derive(Clone, Debug)]
struct LayerMarkers {
    range: PositionRange,
    reversed: bool,
    fragments: TreeIter<Fragment>,
    /// The currently open fragment: the position at which iteration exits it, and its deletion.
    open_fragment: Option<(Slice, Deletion)>,
    upcoming_fragment: Option<Fragment>,
}

impl LayerMarkers {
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

impl Iterator for LayerMarkers {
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
        debug_assert_ne!(closed_deletion, opened_deletion, "equal neighbors are coalesced");
        debug_assert!(
            self.range.start <= position && position <= self.range.end,
            "markers are clipped to the slice"
        );
        Some(marker(position, closed_deletion, opened_deletion, self.reversed))
    }
}
