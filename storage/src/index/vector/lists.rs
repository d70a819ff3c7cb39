//! An inverted file of vectors (IVF; Jégou et al., 2011), and a resumable search of several.
//!
//! The vectors of an SSTable are stored in *lists*, each of which surrounds a centroid. A search
//! scans the lists of all files in the order of their centroids' distance from the query, until they
//! stop improving its result. A filter only skips vectors, so it cannot mislead the search.
//! docs/format/index.md specifies the layout, and docs/decisions/0030-search.md compares it with a
//! graph.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Reader};

use super::pages::{Array, NO_NODE, PageTable};
use super::quantized::{Neighbor, Target, keep_nearest};
use super::{Similarity, VectorSet};
use crate::error::{Error, Result};
use crate::index::file::{IndexFile, PagesId};
use crate::index::row_set::{RowIds, RowSet};
use crate::index::{IndexKind, IndexOptions, ReadAccess, Suspend};
use crate::model::Slice;
use crate::model::memory::prefetch_slice;
use crate::sstable::IsolatedValue;

/// A list of 384 dimensions then takes two or three reads.
pub(super) const PAGE_BYTES: usize = 64 << 10;
pub(super) const ID_BYTES: usize = size_of::<u32>();
/// The bytes of vectors that are compared for one work unit.
const BYTES_PER_UNIT: usize = 1 << 10;
/// The CPU loads this many vectors ahead of the one that it compares.
const PREFETCHED_NODES: usize = 6;
/// A filter that passes fewer than one in this many rows is translated to nodes first.
const SPARSE_FILTER_DIVISOR: u64 = 8;
/// The best vector of a list is expected to exceed its centroid by this many standard deviations.
const RADIUS_DEVIATIONS: f32 = 1.5;
/// A search ends when it has compared this many times as many vectors as at its last improvement,
/// and then as many more as there are centroids.
const PATIENCE: u64 = 2;

/// The arrays of an inverted file, in the order of their pages.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) centroids: Array,
    /// The row id and vector of each node. The nodes of a list are consecutive.
    pub(super) nodes: Array,
    /// The row ids alone, so that a filter need not read the vectors that it rejects.
    pub(super) node_rows: Array,
    /// The node of each row id.
    pub(super) row_nodes: Array,
}

impl Layout {
    pub(super) fn new(vector_bytes: usize, lists: u32, nodes: u32, rows: u32) -> Layout {
        let array = |len, first_page, bytes| Array::new(len, first_page, bytes, PAGE_BYTES);
        let centroids = array(lists, 0, vector_bytes);
        let nodes = array(nodes, centroids.end_page(), ID_BYTES + vector_bytes);
        let node_rows = array(nodes.len, nodes.end_page(), ID_BYTES);
        let row_nodes = array(rows, node_rows.end_page(), ID_BYTES);
        Layout { centroids, nodes, node_rows, row_nodes }
    }
}

/// The inverted file of one SSTable.
struct Lists {
    layout: Layout,
    /// An empty set with the representation of the vectors.
    representation: VectorSet,
    /// The first node of each list, and then the number of nodes.
    starts: Slice,
    /// The distance of the farthest vector of each list from its centroid.
    radii: Slice,
    pages: PageTable,
}

impl Lists {
    fn decode(
        file: &Arc<IndexFile>,
        id: PagesId,
        root: &Slice,
        index: &IndexOptions,
    ) -> Result<Lists> {
        let IndexKind::Vectors { dimension, similarity } = index.kind else {
            return Err(Error::invalid("the index has no vectors"));
        };
        let reader = &mut Reader::new(root);
        let representation = VectorSet::decode_representation(reader, dimension, similarity)?;
        let lists = reader.u32_le()?;
        let nodes = reader.u32_le()?;
        let layout = Layout::new(representation.vector_bytes(), lists, nodes, reader.u32_le()?);
        let starts = root.slice_ref(reader.bytes(ID_BYTES * (lists as usize + 1))?);
        let radii = root.slice_ref(reader.bytes(size_of::<f32>() * lists as usize)?);
        let pages = PageTable::decode(file, id, root, reader, layout.row_nodes)?;
        Ok(Lists { layout, representation, starts, radii, pages })
    }

    fn nodes_of(&self, list: u32) -> Result<Range<u32>, CodecError> {
        let mut reader = Reader::new(&self.starts);
        reader.skip(ID_BYTES * list as usize)?;
        Ok(reader.u32_le()?..reader.u32_le()?)
    }

    /// Reads the page of the first of `indexes`, and passes it to `visit` with those that it holds.
    /// Returns the index after them.
    fn visit_page(
        &self,
        array: Array,
        indexes: Range<u32>,
        access: &mut ReadAccess<'_>,
        visit: impl FnOnce(Page, Range<u32>) -> Result<()>,
    ) -> Result<u32, Suspend> {
        let held = array.page_records(indexes.start);
        let end = indexes.end.min(held.end);
        access.read_index(&self.pages.file, |blocks| {
            let (page, bytes) = array.locate(indexes.start)?;
            let value = self.pages.read(blocks, page)?;
            let page = Page { value, first: held.start, record_bytes: bytes.len() };
            Ok(visit(page, indexes.start..end)?)
        })?;
        Ok(end)
    }
}

struct Page {
    value: IsolatedValue,
    /// The index of the first record.
    first: u32,
    record_bytes: usize,
}

impl Page {
    #[inline]
    fn bytes_of(&self, index: u32) -> Range<usize> {
        let start = (index - self.first) as usize * self.record_bytes;
        start..start + self.record_bytes
    }

    #[inline(always)]
    fn record(&self, index: u32) -> Result<&[u8]> {
        let record = self.value.bytes().get(self.bytes_of(index));
        record.ok_or_else(|| Error::corrupt("vector index has a truncated page"))
    }

    /// Returns the row id or node with which a record begins.
    #[inline]
    fn id(&self, index: u32) -> Result<u32> {
        Ok(Reader::new(self.record(index)?).u32_le()?)
    }
}

enum Filter {
    All,
    Rows(RowSet),
    Nodes(RowSet),
}

/// The state of a search in one file.
struct FileSearch {
    lists: Lists,
    target: Target,
    /// How much nearer than its centroid a list counts, per unit of its radius.
    radius_weight: f32,
    filter: Filter,
    /// The rows that have yet to be added to [`Filter::Nodes`], and the first of them.
    unmapped: Option<(RowSet, u32)>,
    /// The centroids that have not been compared with the query.
    unranked: Range<u32>,
}

/// Finds the rows whose vectors are most similar to a query.
#[derive(Default)]
pub(crate) struct ListSearch {
    count: usize,
    files: Vec<FileSearch>,
    /// The number of files whose lists are all in `queue`.
    ranked_files: usize,
    /// The lists to scan, each with its file. It becomes a heap once it is complete.
    unsorted: Vec<Reverse<(Neighbor, u32)>>,
    queue: BinaryHeap<Reverse<(Neighbor, u32)>>,
    /// The file and the remaining nodes of each range that is being scanned.
    scanning: Vec<(u32, Range<u32>)>,
    /// The nearest rows, each with its file.
    nearest: BinaryHeap<(Neighbor, u32)>,
    compared: u64,
    compared_at_improvement: u64,
    centroids: u64,
    /// The nodes of the current page that pass the filter.
    passed: Vec<u32>,
}

impl ListSearch {
    /// Creates a search for `count` rows, in no file yet.
    pub(crate) fn new(count: usize) -> ListSearch {
        ListSearch { count, ..ListSearch::default() }
    }

    /// Returns the memory of the filters and of the lists that wait to be scanned.
    pub(crate) fn heap_bytes(&self) -> usize {
        let mut bytes = size_of_val(self.unsorted.as_slice()) + size_of_val(self.queue.as_slice());
        for FileSearch { filter, unmapped, .. } in &self.files {
            if let Filter::Rows(set) | Filter::Nodes(set) = filter {
                bytes += set.heap_bytes();
            }
            bytes += unmapped.as_ref().map_or(0, |(rows, _)| rows.heap_bytes());
        }
        bytes
    }

    /// Adds a file, of which the search considers `rows`, or all if there are none.
    pub(in crate::index) fn add_file(
        &mut self,
        file: &Arc<IndexFile>,
        index: &IndexOptions,
        query: &[f32],
        rows: Option<RowSet>,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        let id = PagesId(file.expect_ordinal(index.id)?);
        let lists = access.read_index(file, |blocks| {
            Ok(Lists::decode(file, id, &file.root(blocks, id)?, index)?)
        })?;
        let Layout { centroids, nodes, .. } = lists.layout;
        let row_count = rows.as_ref().map_or(nodes.len.into(), RowSet::len);
        let mut unranked = 0..centroids.len;
        // The centroids and the least that follows them would cost as much.
        if row_count <= 2 * u64::from(centroids.len) {
            unranked = 0..0;
            self.scanning.push((self.files.len() as u32, 0..nodes.len));
        }
        self.centroids += unranked.len() as u64;
        let (filter, unmapped) = match rows {
            None => (Filter::All, None),
            Some(rows) if row_count * SPARSE_FILTER_DIVISOR < nodes.len.into() => {
                (Filter::Nodes(RowSet::empty(nodes.len)), Some((rows, 0)))
            }
            Some(rows) => (Filter::Rows(rows), None),
        };
        let target = lists.representation.query_target(query);
        // A wide list has long vectors, whose inner products far exceed that of its centroid.
        let mut radius_weight = 0.0;
        if matches!(index.kind, IndexKind::Vectors { similarity: Similarity::DotProduct, .. }) {
            let mean_square = Similarity::DotProduct.score(query, query) / query.len() as f32;
            radius_weight = RADIUS_DEVIATIONS * mean_square.sqrt();
        }
        self.files.push(FileSearch { lists, target, radius_weight, filter, unmapped, unranked });
        Ok(())
    }

    /// Returns the approximate score, the file and the row id in that file of each row. There are
    /// fewer than requested only if no other row has a vector.
    ///
    /// A corrupt page takes its file out of service and yields. The search must then be abandoned.
    pub(crate) fn run(
        &mut self,
        access: &mut ReadAccess<'_>,
    ) -> Result<Vec<(f32, usize, u32)>, Suspend> {
        while let Some(file) = self.files.get_mut(self.ranked_files) {
            if file.unmapped.is_some() {
                file.map_rows(access)?;
            } else if !file.unranked.is_empty() {
                file.rank_lists(self.ranked_files as u32, &mut self.unsorted, access)?;
            } else {
                self.ranked_files += 1;
            }
            access.advance()?;
        }
        if !self.unsorted.is_empty() {
            self.queue = std::mem::take(&mut self.unsorted).into();
        }
        loop {
            while !self.scanning.is_empty() {
                self.scan_page(access)?;
                access.advance()?;
            }
            let is_settled = self.nearest.len() == self.count
                && self.compared >= PATIENCE * self.compared_at_improvement + self.centroids;
            let Some(Reverse((list, number))) = self.queue.pop().filter(|_| !is_settled) else {
                break;
            };
            let Some(FileSearch { lists, .. }) = self.files.get(number as usize) else { continue };
            self.scanning.push((number, lists.nodes_of(list.node())?));
        }
        let scored = self.nearest.iter().filter_map(|(row, number)| {
            let file = self.files.get(*number as usize)?;
            Some((file.lists.representation.score(*row), *number as usize, row.node()))
        });
        Ok(scored.collect())
    }

    /// Compares the nodes in one page of the last range that is being scanned.
    fn scan_page(&mut self, access: &mut ReadAccess<'_>) -> Result<(), Suspend> {
        let Some((number, nodes)) = self.scanning.last_mut() else { return Ok(()) };
        let Some(file) = self.files.get_mut(*number as usize) else { return Ok(()) };
        file.skip_rejected(nodes, access)?;
        if nodes.start >= nodes.end {
            self.scanning.pop();
            return Ok(());
        }
        let FileSearch { lists, target, filter, .. } = file;
        let passed = &mut self.passed;
        let mut is_improved = false;
        let compare = |page: Page, nodes: Range<u32>| {
            passed.clear();
            match filter {
                Filter::All => passed.extend(nodes),
                Filter::Rows(rows) => {
                    let is_passed = |node: &u32| page.id(*node).is_ok_and(|id| rows.contains(id));
                    passed.extend(nodes.filter(is_passed));
                }
                Filter::Nodes(set) => passed.extend(set.range(nodes)),
            }
            let records = page.value.bytes();
            let record = |node: &u32| records.get(page.bytes_of(*node)).unwrap_or_default();
            let mut ahead = passed.iter().map(record);
            ahead.by_ref().take(PREFETCHED_NODES).for_each(prefetch_slice);
            let mut farthest = farthest_distance(&self.nearest, self.count);
            for node in passed.iter() {
                prefetch_slice(ahead.next().unwrap_or_default());
                let mut record = Reader::new(record(node));
                let row_id = record.u32_le()?;
                let row = lists.representation.measure_encoded(target, record.rest(), row_id)?;
                if farthest.is_none_or(|farthest| row.distance() < farthest) {
                    keep_nearest(&mut self.nearest, self.count, (row, *number));
                    farthest = farthest_distance(&self.nearest, self.count);
                    is_improved = true;
                }
            }
            Ok(())
        };
        nodes.start = lists.visit_page(lists.layout.nodes, nodes.clone(), access, compare)?;
        self.compared += passed.len() as u64;
        if is_improved {
            self.compared_at_improvement = self.compared;
        }
        let bytes = passed.len() * lists.representation.vector_bytes();
        access.budget.spend((bytes / BYTES_PER_UNIT) as u64);
        Ok(())
    }
}

/// Returns the distance that a row must beat to be among the `count` nearest, if there are that many.
fn farthest_distance(nearest: &BinaryHeap<(Neighbor, u32)>, count: usize) -> Option<f32> {
    nearest.peek().filter(|_| nearest.len() == count).map(|(row, _)| row.distance())
}

impl FileSearch {
    /// Adds the nodes in one page of `row_nodes` to the filter.
    fn map_rows(&mut self, access: &mut ReadAccess<'_>) -> Result<(), Suspend> {
        let array = self.lists.layout.row_nodes;
        if let (Some((rows, from)), Filter::Nodes(nodes)) = (&mut self.unmapped, &mut self.filter)
            && let Some(first) = rows.range(*from..array.len).next()
        {
            let mut count = 0;
            *from = self.lists.visit_page(array, first..array.len, access, |page, held| {
                for row_id in rows.range(held) {
                    let node = page.id(row_id)?;
                    if node != NO_NODE {
                        nodes.add(node)?;
                    }
                    count += 1;
                }
                Ok(())
            })?;
            access.budget.spend(count / 32);
            return Ok(());
        }
        self.unmapped = None;
        Ok(())
    }

    /// Compares one page of centroids with the query.
    fn rank_lists(
        &mut self,
        number: u32,
        queue: &mut Vec<Reverse<(Neighbor, u32)>>,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        let FileSearch { lists, target, radius_weight, unranked, .. } = self;
        let rank = |page: Page, held: Range<u32>| {
            let (radii, _) = lists.radii.as_chunks();
            for (list, radius) in held.clone().zip(radii.iter().skip(held.start as usize)) {
                let centroid = page.record(list)?;
                let distance =
                    lists.representation.measure_encoded(target, centroid, list)?.distance();
                let distance = distance - *radius_weight * f32::from_le_bytes(*radius);
                queue.push(Reverse((Neighbor::new(distance, list), number)));
            }
            Ok(())
        };
        unranked.start =
            lists.visit_page(lists.layout.centroids, unranked.clone(), access, rank)?;
        access.budget.spend((PAGE_BYTES / BYTES_PER_UNIT) as u64);
        Ok(())
    }

    /// Removes the nodes that the filter rejects from the start of `nodes`.
    fn skip_rejected(
        &self,
        nodes: &mut Range<u32>,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        match &self.filter {
            Filter::All => {}
            Filter::Nodes(set) => {
                nodes.start = set.range(nodes.clone()).next().unwrap_or(nodes.end)
            }
            Filter::Rows(rows) => {
                let mut passed = None;
                while passed.is_none() && nodes.start < nodes.end {
                    let array = self.lists.layout.node_rows;
                    let find_passed = |page: Page, held: Range<u32>| {
                        page.record(held.end - 1)?;
                        let skipped = ID_BYTES * (held.start - page.first) as usize;
                        let (ids, _) =
                            page.value.bytes().get(skipped..).unwrap_or_default().as_chunks();
                        let is_passed =
                            |(_, id): &(u32, &[u8; 4])| rows.contains(u32::from_le_bytes(**id));
                        passed = held.zip(ids).find(is_passed).map(|(node, _)| node);
                        Ok(())
                    };
                    let end = self.lists.visit_page(array, nodes.clone(), access, find_passed)?;
                    let next = passed.unwrap_or(end);
                    access.budget.spend(u64::from(next - nodes.start) / 64);
                    nodes.start = next;
                }
            }
        }
        Ok(())
    }
}
