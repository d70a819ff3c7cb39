//! A resumable search of a graph whose pages are read through the block cache.
//!
//! It visits the same nodes as [`VectorGraph::search`](super::VectorGraph::search). A step needs at
//! most two pages at once, so the search advances with any cache size. It keeps the pages that it
//! has read while it runs, which saves cache lookups, and none while it is suspended.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cell::OnceCell;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::Reader;

use super::beam::{Beam, UPPER_BEAM_WIDTH, search_width};
use super::graph::LINKS_MAX;
use super::pages::{Array, GraphRoot, NO_NODE, NodeRecord, read_list};
use super::quantized::{Neighbor, Target, keep_nearest};
use crate::error::{Error, Result};
use crate::index::file::{IndexFile, PagesId};
use crate::index::{IndexKind, IndexOptions, ReadAccess, Suspend};
use crate::model::memory::prefetch_slice;
use crate::sstable::{Bundle, IsolatedValue};

/// A running search releases its pages when it holds this many.
const HELD_PAGES_MAX: usize = 512;
/// The consecutive pages that share an entry of a cache with free space.
const BUNDLE_PAGES: usize = 64;
/// Work units charged per step, in addition to one per page that is looked up.
const STEP_UNITS: u64 = 3;
/// The row ids that one step of a scan maps to nodes.
const ROWS_PER_STEP: usize = 256;

/// Finds the rows of one segment whose vectors are most similar to a query.
pub(crate) struct GraphSearch {
    root: GraphRoot,
    state: SearchState,
}

struct SearchState {
    target: Target,
    count: usize,
    /// The rows that have not been mapped to nodes.
    rows: Range<u32>,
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

impl GraphSearch {
    /// Reads the root of a graph, and starts a search for the `count` best of `rows`.
    pub(crate) fn start(
        file: &Arc<IndexFile>,
        segment: usize,
        index: &IndexOptions,
        query: &[f32],
        count: usize,
        mut rows: Range<u32>,
        access: &mut ReadAccess<'_>,
    ) -> Result<GraphSearch, Suspend> {
        let (Ok(ordinal), IndexKind::Vectors { dimension, similarity }) =
            (file.ids.binary_search(&index.id), index.kind)
        else {
            return Err(Error::invalid("index file lacks the vector index").into());
        };
        let id = PagesId { segment, ordinal };
        let root = access.read_index(file, |blocks| {
            Ok(GraphRoot::decode(file, id, &file.root(blocks, id)?, dimension, similarity)?)
        })?;
        access.has_advanced = true;
        let nodes = root.nodes.len as usize;
        let mut stage = Stage::Mapping;
        let mut pending = Vec::new();
        rows.end = rows.end.min(root.rows.len);
        // An estimate if only some rows have a vector.
        let eligible = rows.len() * nodes / root.rows.len.max(1) as usize;
        if let Some(width) = search_width(count, eligible, nodes)
            && root.entry != NO_NODE
        {
            let layer = root.entry_layer;
            let mut beam = Beam::new(nodes, layer_width(layer, width), &[]);
            beam.visit(root.entry);
            pending.push(root.entry);
            stage = Stage::Descending { layer, width, beam };
        }
        let target = root.representation.query_target(query);
        let state = SearchState { target, count, rows, stage, pending };
        Ok(GraphSearch { root, state })
    }

    /// Returns the memory that grows with the nodes of the graph.
    pub(crate) fn heap_bytes(&self) -> usize {
        // A beam has one bit per node.
        self.root.nodes.len as usize / 8 + size_of_val(self.state.pending.as_slice())
    }

    /// Returns the approximate scores and row ids, best first. There are fewer than requested only
    /// if no other row has a vector.
    ///
    /// A corrupt page takes the file out of service and yields. The search must then be abandoned.
    pub(crate) fn run(&mut self, access: &mut ReadAccess<'_>) -> Result<Vec<(f32, u32)>, Suspend> {
        let GraphSearch { root, state } = self;
        let mut pages = Pages::new(root, access);
        loop {
            match state.step(&mut pages) {
                Ok(None) => pages.access.budget.spend(STEP_UNITS),
                Ok(Some(found)) => {
                    pages.access.has_advanced = true;
                    pages.try_bundle();
                    let scored = |row: &Neighbor| (root.representation.score(*row), row.node());
                    return Ok(found.iter().map(scored).collect());
                }
                Err(Suspend::Failed(error)) => {
                    root.pages.file.fail(error);
                    return Err(Suspend::Yield);
                }
                Err(reason) => return Err(reason),
            }
            pages.access.advance()?;
            pages.release_if_full();
        }
    }
}

fn layer_width(layer: u8, width: usize) -> usize {
    if layer == 0 { width } else { UPPER_BEAM_WIDTH }
}

impl SearchState {
    /// Does a bounded amount of work. Returns the nearest rows once the search is complete.
    fn step(&mut self, pages: &mut Pages<'_, '_>) -> Result<Option<Vec<Neighbor>>, Suspend> {
        let SearchState { target, count, rows, stage, pending } = self;
        let root = pages.root;
        match stage {
            Stage::Descending { layer, width, beam } => {
                if pending.is_empty()
                    && let Some(node) = beam.unexpanded()
                {
                    for other in read_list(pages.list(node, *layer)?)? {
                        if other >= root.nodes.len {
                            return Err(Error::corrupt("vector graph has an invalid link").into());
                        }
                        if beam.visit(other) {
                            pending.push(other);
                        }
                    }
                    beam.mark_expanded();
                    pages.access.has_advanced = true;
                }
                pages.visit_batch(pending, |node, record| {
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
                let record = NodeRecord::parse(pages.read(root.nodes, next.node())?)?;
                beam.pop();
                if rows.contains(&record.row_id) {
                    found.push(Neighbor::new(next.distance(), record.row_id));
                }
                *duplicates = duplicates.unwrap_or(record.duplicates).checked_sub(1);
                if duplicates.is_some() {
                    beam.push(Neighbor::new(next.distance(), next.node() + 1));
                }
            }
            Stage::Mapping => {
                if map_rows(rows, pending, pages)? {
                    // Each page is then read once, in the order of the file.
                    pending.sort_unstable_by(|a, b| b.cmp(a));
                    *stage = Stage::Scanning(BinaryHeap::new());
                }
            }
            Stage::Scanning(nearest) => {
                pages.visit_batch(pending, |_, record| {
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
    rows: &mut Range<u32>,
    nodes: &mut Vec<u32>,
    pages: &mut Pages<'_, '_>,
) -> Result<bool, Suspend> {
    for _ in 0..ROWS_PER_STEP {
        let Some(row_id) = rows.clone().next() else { return Ok(true) };
        let node = Reader::new(pages.read(pages.root.rows, row_id)?).u32_le()?;
        if node != NO_NODE {
            if nodes.len() >= pages.root.nodes.len as usize {
                return Err(Error::corrupt("vector graph has more rows than nodes").into());
            }
            nodes.push(node);
        }
        rows.start += 1;
        pages.access.has_advanced = true;
    }
    Ok(false)
}

/// The slot of a page that the search does not hold, has requested from the disk, or holds as part
/// of a bundle.
const NOT_HELD: u16 = u16::MAX;
const REQUESTED: u16 = u16::MAX - 1;
const BUNDLED: u16 = u16::MAX - 2;

/// The pages that one run of a search has read.
struct Pages<'a, 'b> {
    root: &'a GraphRoot,
    access: &'a mut ReadAccess<'b>,
    /// The index in `held` of each page of the graph.
    slots: Vec<u16>,
    held: Vec<IsolatedValue>,
    /// For every [`BUNDLE_PAGES`] pages, the result of looking for their bundle.
    bundles: Vec<OnceCell<Option<Bundle>>>,
    /// The last page that was read alone because it had no bundle.
    unbundled: Option<usize>,
}

impl<'a, 'b> Pages<'a, 'b> {
    fn new(root: &'a GraphRoot, access: &'a mut ReadAccess<'b>) -> Pages<'a, 'b> {
        let bundle_count = root.page_count().div_ceil(BUNDLE_PAGES);
        Pages {
            root,
            access,
            slots: vec![NOT_HELD; root.page_count()],
            held: Vec::new(),
            bundles: std::iter::repeat_with(OnceCell::new).take(bundle_count).collect(),
            unbundled: None,
        }
    }

    fn release_if_full(&mut self) {
        if self.held.len() >= HELD_PAGES_MAX {
            self.held.clear();
            self.slots.fill(NOT_HELD);
        }
    }

    /// Tries to create one bundle. A graph that is searched often thus gets all of them in time.
    fn try_bundle(&self) {
        let Some(first) = self.unbundled.map(|page| page - page % BUNDLE_PAGES) else { return };
        let pages = first..self.root.page_count().min(first + BUNDLE_PAGES);
        let locations = pages.map(|page| self.root.pages.location(page));
        if let Ok(locations) = locations.collect::<Result<Vec<_>>>() {
            self.root.pages.file.sstable.try_bundle(&locations);
        }
    }

    fn is_bundled(&mut self, page: usize) -> bool {
        let bundle = self.bundles.get(page / BUNDLE_PAGES).and_then(|bundle| {
            let find = || {
                let (first_offset, _) =
                    self.root.pages.location(page - page % BUNDLE_PAGES).ok()?;
                self.root.pages.file.sstable.cached_bundle(first_offset)
            };
            bundle.get_or_init(find).as_ref()
        });
        if bundle.is_none() {
            self.unbundled = Some(page);
        }
        bundle.is_some_and(|bundle| bundle.value(page % BUNDLE_PAGES).is_some())
    }

    /// Holds a page, or requests it from the disk and returns `false`.
    #[inline]
    fn hold(&mut self, page: usize) -> Result<bool, Suspend> {
        let slot = self.slots.get(page).copied();
        let mut slot = slot.ok_or_else(|| Error::corrupt("vector graph lacks a page"))?;
        if slot == NOT_HELD {
            self.access.budget.spend(1);
            slot = if self.is_bundled(page) { BUNDLED } else { self.read_page(page)? };
            if let Some(entry) = self.slots.get_mut(page) {
                *entry = slot;
            }
        }
        Ok(slot != REQUESTED)
    }

    /// Reads a page from its own block, and returns its slot.
    fn read_page(&mut self, page: usize) -> Result<u16, Suspend> {
        let table = &self.root.pages;
        match self.access.read_index(&table.file, |blocks| table.read(blocks, page)) {
            Ok(content) => {
                self.held.push(content);
                Ok(self.held.len() as u16 - 1)
            }
            Err(Suspend::NeedsBlocks) => Ok(REQUESTED),
            Err(reason) => Err(reason),
        }
    }

    /// Returns some bytes of a page that is held.
    #[inline(always)]
    fn record(&self, page: usize, bytes: Range<usize>) -> Result<&[u8]> {
        let content = self.slots.get(page).and_then(|slot| match *slot {
            BUNDLED => {
                self.bundles.get(page / BUNDLE_PAGES)?.get()?.as_ref()?.value(page % BUNDLE_PAGES)
            }
            slot => self.held.get(usize::from(slot)).map(IsolatedValue::bytes),
        });
        let record = content.and_then(|content| content.get(bytes));
        record.ok_or_else(|| Error::corrupt("vector graph has a truncated page"))
    }

    /// Returns one record of `array`.
    #[inline]
    fn read(&mut self, array: Array, index: u32) -> Result<&[u8], Suspend> {
        let (page, bytes) = array.locate(index)?;
        if !self.hold(page)? {
            return Err(Suspend::NeedsBlocks);
        }
        Ok(self.record(page, bytes)?)
    }

    /// Returns the links of `node` on `layer`.
    fn list(&mut self, node: u32, layer: u8) -> Result<&[u8], Suspend> {
        if layer == 0 {
            return Ok(NodeRecord::parse(self.read(self.root.nodes, node)?)?.list);
        }
        let first = NodeRecord::parse(self.read(self.root.nodes, node)?)?.first_list;
        self.read(self.root.lists, first.saturating_add(u32::from(layer) - 1))
    }

    /// Removes up to [`LINKS_MAX`] nodes from the end of `nodes`, and passes each with its record
    /// to `visit`. Those whose pages are missing stay, and their pages are requested together.
    fn visit_batch(
        &mut self,
        nodes: &mut Vec<u32>,
        mut visit: impl FnMut(u32, &[u8]) -> Result<()>,
    ) -> Result<(), Suspend> {
        let mut ready = [const { (0, 0, 0..0) }; LINKS_MAX];
        let mut ready_count = 0;
        let mut missing = Vec::new();
        for node in nodes.drain(nodes.len().saturating_sub(LINKS_MAX)..) {
            let (page, bytes) = self.root.nodes.locate(node)?;
            let is_held = self.hold(page)?;
            let Some(entry) = ready.get_mut(ready_count).filter(|_| is_held) else {
                missing.push(node);
                continue;
            };
            // The CPU's cache misses for all vectors then overlap.
            prefetch_slice(NodeRecord::vector_of(self.record(page, bytes.clone())?));
            *entry = (node, page, bytes);
            ready_count += 1;
        }
        for (node, page, bytes) in ready.into_iter().take(ready_count) {
            visit(node, self.record(page, bytes)?)?;
            self.access.has_advanced = true;
        }
        if missing.is_empty() {
            return Ok(());
        }
        nodes.extend(missing);
        Err(Suspend::NeedsBlocks)
    }
}
