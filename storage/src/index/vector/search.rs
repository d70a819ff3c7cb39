//! A resumable search of a graph whose pages are read through the block cache.
//!
//! It visits the same nodes as [`VectorGraph::search`](super::VectorGraph::search). A step needs at
//! most two pages at once, so the search advances with any cache size. It keeps the pages that it
//! has read while it runs, which saves cache lookups, and none while it is suspended.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Reader};

use super::beam::{Beam, UPPER_BEAM_WIDTH, search_width};
use super::graph::LINKS_MAX;
use super::pages::{Array, GraphRoot, NO_NODE, NodeRecord, read_list};
use super::quantized::{Neighbor, Target, keep_nearest};
use crate::error::{Error, Result};
use crate::index::file::{GraphId, IndexFile};
use crate::index::{IndexAccess, IndexKind, IndexOptions, Suspend};
use crate::model::memory::prefetch_slice;
use crate::sstable::IsolatedValue;

/// A running search releases its pages when it holds this many.
const HELD_PAGES_MAX: usize = 512;
/// Work units charged per step, in addition to one per page that is looked up.
const STEP_UNITS: u64 = 3;
/// The row ids that one step of a scan maps to nodes.
const ROWS_PER_STEP: usize = 256;

/// The rows that a search considers.
pub(crate) enum Rows {
    Range(Range<u32>),
    /// These rows are all compared, without following links.
    Listed(Vec<u32>),
}

/// Finds the rows of one segment whose vectors are most similar to a query.
pub(crate) struct GraphSearch {
    file: Arc<IndexFile>,
    id: GraphId,
    root: GraphRoot,
    state: SearchState,
}

struct SearchState {
    target: Target,
    count: usize,
    /// The rows that have not been mapped to nodes.
    rows: Rows,
    stage: Stage,
    /// The nodes that remain to be compared with the target, the next ones last.
    pending: Vec<u32>,
}

enum Stage {
    /// Searching `layer`. The beam on layer 0 has `width` entries.
    Descending { layer: u8, width: usize, beam: Beam },
    /// Looking up the rows of the beam.
    Collecting {
        /// The remaining entries, nearest last.
        beam: Vec<Neighbor>,
        /// The number of duplicates of the last entry that have not been collected, once known.
        duplicates: Option<u32>,
        found: Vec<Neighbor>,
    },
    /// Looking up the node of every row.
    Mapping,
    /// Comparing those nodes. The heap holds the nearest rows.
    Scanning(BinaryHeap<Neighbor>),
}

/// The reason that a step did not complete.
enum Stop {
    Suspended(Suspend),
    Corrupt(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Corrupt(error)
    }
}

impl From<CodecError> for Stop {
    fn from(error: CodecError) -> Stop {
        Stop::Corrupt(error.into())
    }
}

impl GraphSearch {
    /// Reads the root of a graph, and starts a search for the `count` best of `rows`.
    pub(crate) fn start(
        file: &Arc<IndexFile>,
        segment: usize,
        index: &IndexOptions,
        query: &[f32],
        count: usize,
        mut rows: Rows,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<GraphSearch, Suspend> {
        let (Ok(ordinal), IndexKind::Vectors { dimension, similarity }) =
            (file.ids.binary_search(&index.id), index.kind)
        else {
            return Err(Error::invalid("index file lacks the vector index").into());
        };
        let id = GraphId { segment, ordinal };
        let root = access.read_index(file, |blocks| {
            Ok(GraphRoot::decode(&file.graph_root(blocks, id)?, dimension, similarity)?)
        })?;
        *access.has_advanced = true;
        let nodes = root.nodes.len as usize;
        let mut stage = Stage::Mapping;
        let mut pending = Vec::new();
        match &mut rows {
            Rows::Listed(row_ids) => row_ids.retain(|row_id| *row_id < root.rows.len),
            Rows::Range(range) => {
                range.end = range.end.min(root.rows.len);
                // An estimate if only some rows have a vector.
                let eligible = range.len() * nodes / root.rows.len.max(1) as usize;
                if let Some(width) = search_width(count, eligible, nodes)
                    && root.entry != NO_NODE
                {
                    let layer = root.entry_layer;
                    let mut beam = Beam::new(nodes, layer_width(layer, width), &[]);
                    beam.visit(root.entry);
                    pending.push(root.entry);
                    stage = Stage::Descending { layer, width, beam };
                }
            }
        }
        let target = root.representation.query_target(query);
        let state = SearchState { target, count, rows, stage, pending };
        Ok(GraphSearch { file: file.clone(), id, root, state })
    }

    /// Returns the approximate scores and row ids, best first. There are fewer than requested only
    /// if no other row has a vector.
    ///
    /// A corrupt page takes the file out of service and yields. The search must then be abandoned.
    pub(crate) fn run(
        &mut self,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Vec<(f32, u32)>, Suspend> {
        let GraphSearch { file, id, root, state } = self;
        let slots = vec![NOT_HELD; root.page_count()];
        let mut pages =
            Pages { file, id: *id, root, slots, held: Vec::with_capacity(HELD_PAGES_MAX) };
        loop {
            match state.step(&mut pages, access) {
                Ok(None) => access.budget.spend(STEP_UNITS),
                Ok(Some(found)) => {
                    *access.has_advanced = true;
                    let scored = |row: &Neighbor| (root.representation.score(*row), row.node());
                    return Ok(found.iter().map(scored).collect());
                }
                Err(Stop::Suspended(reason)) => return Err(reason),
                Err(Stop::Corrupt(error)) => {
                    file.fail(error);
                    return Err(Suspend::Yield);
                }
            }
            access.advance()?;
            pages.release_if_full();
        }
    }
}

fn layer_width(layer: u8, width: usize) -> usize {
    if layer == 0 { width } else { UPPER_BEAM_WIDTH }
}

impl SearchState {
    /// Does a bounded amount of work. Returns the nearest rows once the search is complete.
    fn step(
        &mut self,
        pages: &mut Pages<'_>,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Option<Vec<Neighbor>>, Stop> {
        let SearchState { target, count, rows, stage, pending } = self;
        let root = pages.root;
        match stage {
            Stage::Descending { layer, width, beam } => {
                if pending.is_empty()
                    && let Some(node) = beam.unexpanded()
                {
                    for other in read_list(pages.list(node, *layer, access)?)? {
                        if other >= root.nodes.len {
                            return Err(Error::corrupt("vector graph has an invalid link").into());
                        }
                        if beam.visit(other) {
                            pending.push(other);
                        }
                    }
                    beam.mark_expanded();
                    *access.has_advanced = true;
                }
                pages.visit_batch(pending, access, |node, record| {
                    let vector = NodeRecord::vector_of(record);
                    beam.offer(root.representation.measure_encoded(target, vector, node)?);
                    Ok(())
                })?;
                if beam.unexpanded().is_some() {
                    return Ok(None);
                }
                let mut nearest = beam.nearest();
                if *layer > 0 {
                    *layer -= 1;
                    let width = layer_width(*layer, *width);
                    *beam = Beam::new(root.nodes.len as usize, width, &nearest);
                } else {
                    nearest.reverse();
                    *stage =
                        Stage::Collecting { beam: nearest, duplicates: None, found: Vec::new() };
                }
            }
            Stage::Collecting { beam, duplicates, found } => {
                if found.len() >= *count {
                    return Ok(Some(std::mem::take(found)));
                }
                let Some(&next) = beam.last() else {
                    *stage = Stage::Mapping;
                    return Ok(None);
                };
                let record = NodeRecord::parse(pages.read(root.nodes, next.node(), access)?)?;
                beam.pop();
                if matches!(rows, Rows::Range(range) if range.contains(&record.row_id)) {
                    found.push(Neighbor::new(next.distance(), record.row_id));
                }
                *duplicates = duplicates.unwrap_or(record.duplicates).checked_sub(1);
                if duplicates.is_some() {
                    beam.push(Neighbor::new(next.distance(), next.node() + 1));
                }
            }
            Stage::Mapping => {
                if map_rows(rows, pending, pages, access)? {
                    // Each page is then read once, in the order of the file.
                    pending.sort_unstable_by(|a, b| b.cmp(a));
                    *stage = Stage::Scanning(BinaryHeap::new());
                }
            }
            Stage::Scanning(nearest) => {
                pages.visit_batch(pending, access, |_, record| {
                    let NodeRecord { vector, row_id, .. } = NodeRecord::parse(record)?;
                    let neighbor = root.representation.measure_encoded(target, vector, row_id)?;
                    keep_nearest(nearest, *count, neighbor);
                    Ok(())
                })?;
                if pending.is_empty() {
                    return Ok(Some(std::mem::take(nearest).into_sorted_vec()));
                }
            }
        }
        Ok(None)
    }
}

/// Removes some of `rows`, and adds their nodes to `nodes`. Returns whether none remain.
fn map_rows(
    rows: &mut Rows,
    nodes: &mut Vec<u32>,
    pages: &mut Pages<'_>,
    access: &mut IndexAccess<'_, '_>,
) -> Result<bool, Stop> {
    for _ in 0..ROWS_PER_STEP {
        let next = match rows {
            Rows::Range(range) => range.clone().next(),
            Rows::Listed(row_ids) => row_ids.last().copied(),
        };
        let Some(row_id) = next else { return Ok(true) };
        let node = Reader::new(pages.read(pages.root.rows, row_id, access)?).u32_le()?;
        if node != NO_NODE {
            if nodes.len() >= pages.root.nodes.len as usize {
                return Err(Error::corrupt("vector graph has more rows than nodes").into());
            }
            nodes.push(node);
        }
        match rows {
            Rows::Range(range) => range.start += 1,
            Rows::Listed(row_ids) => _ = row_ids.pop(),
        }
        *access.has_advanced = true;
    }
    Ok(false)
}

/// The slot of a page that the search does not hold, or that it has requested from the disk.
const NOT_HELD: u16 = u16::MAX;
const REQUESTED: u16 = u16::MAX - 1;

/// The pages that one run of a search has read.
struct Pages<'a> {
    file: &'a Arc<IndexFile>,
    id: GraphId,
    root: &'a GraphRoot,
    /// The index in `held` of each page of the graph.
    slots: Vec<u16>,
    held: Vec<IsolatedValue>,
}

impl Pages<'_> {
    fn release_if_full(&mut self) {
        if self.held.len() >= HELD_PAGES_MAX {
            self.held.clear();
            self.slots.fill(NOT_HELD);
        }
    }

    /// Holds a page and returns its slot, or requests it from the disk and returns `None`.
    #[inline]
    fn hold(
        &mut self,
        page: usize,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Option<usize>, Stop> {
        let slot = self.slots.get_mut(page);
        let slot = slot.ok_or_else(|| Error::corrupt("vector graph lacks a page"))?;
        if *slot == NOT_HELD {
            let location = self.root.location(page)?;
            access.budget.spend(1);
            let content = access.read_index(self.file, |blocks| {
                self.file.graph_page(blocks, self.id, page as u32, location)
            });
            match content {
                Ok(content) => {
                    *slot = self.held.len() as u16;
                    self.held.push(content);
                }
                Err(Suspend::NeedsBlocks) => *slot = REQUESTED,
                Err(reason) => return Err(Stop::Suspended(reason)),
            }
        }
        Ok((*slot != REQUESTED).then_some(usize::from(*slot)))
    }

    #[inline]
    fn record(&self, slot: usize, bytes: Range<usize>) -> Result<&[u8]> {
        let record = self.held.get(slot).and_then(|page| page.bytes().get(bytes));
        record.ok_or_else(|| Error::corrupt("vector graph has a truncated page"))
    }

    /// Returns one record of `array`.
    #[inline]
    fn read(
        &mut self,
        array: Array,
        index: u32,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<&[u8], Stop> {
        let (page, bytes) = array.locate(index)?;
        let slot = self.hold(page, access)?.ok_or(Stop::Suspended(Suspend::NeedsBlocks))?;
        Ok(self.record(slot, bytes)?)
    }

    /// Returns the links of `node` on `layer`.
    fn list(
        &mut self,
        node: u32,
        layer: u8,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<&[u8], Stop> {
        if layer == 0 {
            return Ok(NodeRecord::parse(self.read(self.root.nodes, node, access)?)?.list);
        }
        let first = NodeRecord::parse(self.read(self.root.nodes, node, access)?)?.first_list;
        self.read(self.root.lists, first.saturating_add(u32::from(layer) - 1), access)
    }

    /// Removes up to [`LINKS_MAX`] nodes from the end of `nodes`, and passes each with its record
    /// to `visit`. Those whose pages are missing stay, and their pages are requested together.
    fn visit_batch(
        &mut self,
        nodes: &mut Vec<u32>,
        access: &mut IndexAccess<'_, '_>,
        mut visit: impl FnMut(u32, &[u8]) -> Result<()>,
    ) -> Result<(), Stop> {
        let mut ready = [const { (0, 0, 0..0) }; LINKS_MAX];
        let mut ready_count = 0;
        let mut missing = Vec::new();
        for node in nodes.drain(nodes.len().saturating_sub(LINKS_MAX)..) {
            let (page, bytes) = self.root.nodes.locate(node)?;
            let Some((slot, entry)) = self.hold(page, access)?.zip(ready.get_mut(ready_count))
            else {
                missing.push(node);
                continue;
            };
            // The CPU's cache misses for all vectors then overlap.
            prefetch_slice(NodeRecord::vector_of(self.record(slot, bytes.clone())?));
            *entry = (node, slot, bytes);
            ready_count += 1;
        }
        for (node, slot, bytes) in ready.into_iter().take(ready_count) {
            visit(node, self.record(slot, bytes)?)?;
            *access.has_advanced = true;
        }
        if missing.is_empty() {
            return Ok(());
        }
        nodes.extend(missing);
        Err(Stop::Suspended(Suspend::NeedsBlocks))
    }
}
