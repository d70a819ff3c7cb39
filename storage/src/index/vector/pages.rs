//! The paged layout of a graph, which docs/format/index.md specifies.
//!
//! As in DiskANN (Subramanya et al., 2019), a node's vector and its links on layer 0 form one
//! record of a fixed size. As in Starling (Wang et al., 2024), the nodes are renumbered so that
//! linked ones share a page, which a search then reads once for several of them.

use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::graph::{LINKS_MAX, VectorGraph, top_layer};
use super::{Similarity, VectorSet};
use crate::error::{Error, Result};
use crate::index::file::{IndexFile, PagesId};
use crate::model::Slice;
use crate::sstable::{BlockAccess, IsolatedValue, ReadStop};

/// The size of a page, unless a single record is larger.
const PAGE_BYTES: usize = 16 << 10;
const LIST_BYTES: usize = size_of::<u32>() * (1 + LINKS_MAX);
/// The offsets of the list and the vector in a node's record.
const LIST_OFFSET: usize = 3 * size_of::<u32>();
const VECTOR_OFFSET: usize = LIST_OFFSET + LIST_BYTES;
const LOCATION_BYTES: usize = size_of::<u64>() + size_of::<u32>();
/// Stands for the node of a row without a vector, and for the entry of a graph without links.
pub(super) const NO_NODE: u32 = u32::MAX;

/// Records of one size in consecutive pages.
#[derive(Clone, Copy)]
pub(super) struct Array {
    pub(super) len: u32,
    first_page: usize,
    record_bytes: usize,
    records_per_page: u32,
}

impl Array {
    pub(super) fn new(
        len: u32,
        first_page: usize,
        record_bytes: usize,
        page_bytes: usize,
    ) -> Array {
        let records_per_page = (page_bytes / record_bytes).max(1) as u32;
        Array { len, first_page, record_bytes, records_per_page }
    }

    /// Returns the records that the page of one has room for.
    pub(super) fn page_records(self, index: u32) -> Range<u32> {
        let first = index - index % self.records_per_page;
        first..first.saturating_add(self.records_per_page)
    }

    pub(super) fn end_page(self) -> usize {
        self.first_page + self.len.div_ceil(self.records_per_page) as usize
    }

    /// Returns the page of a record, and its bytes in that page.
    #[inline]
    pub(super) fn locate(self, index: u32) -> Result<(usize, Range<usize>)> {
        if index >= self.len {
            return Err(Error::corrupt("vector index refers to a record that it lacks"));
        }
        let start = (index % self.records_per_page) as usize * self.record_bytes;
        let page = self.first_page + (index / self.records_per_page) as usize;
        Ok((page, start..start + self.record_bytes))
    }
}

/// The pages of one vector index in its file.
pub(super) struct PageTable {
    pub(super) file: Arc<IndexFile>,
    id: PagesId,
    /// The offset and stored length of the block of each page.
    locations: Slice,
}

impl PageTable {
    /// Reads the rest of a root, whose pages end with `last`. This also bounds what a search
    /// allocates per record and per page.
    pub(super) fn decode(
        file: &Arc<IndexFile>,
        id: PagesId,
        root: &Slice,
        reader: &Reader<'_>,
        last: Array,
    ) -> Result<PageTable> {
        if reader.remaining() != last.end_page() * LOCATION_BYTES {
            return Err(reader.error("one location per page of the vector index").into());
        }
        Ok(PageTable { file: file.clone(), id, locations: root.slice_ref(reader.rest()) })
    }

    pub(super) fn location(&self, page: usize) -> Result<(u64, u32)> {
        let mut reader = Reader::new(&self.locations);
        reader.skip(page * LOCATION_BYTES)?;
        Ok((reader.u64_le()?, reader.u32_le()?))
    }

    /// Returns a page, from the location that the root lists for it.
    #[inline]
    pub(super) fn read(
        &self,
        blocks: &dyn BlockAccess,
        page: usize,
    ) -> Result<IsolatedValue, ReadStop> {
        let key = self.id.page_key(page as u32);
        self.file.sstable.read_isolated(blocks, self.location(page)?, &key)
    }
}

pub(super) fn put_location(out: &mut Vec<u8>, (offset, stored_len): (u64, u32)) {
    out.put_u64_le(offset);
    out.put_u32_le(stored_len);
}

/// The layout and entry node of a graph, and the locations of its pages.
pub(super) struct GraphRoot {
    pub(super) nodes: Array,
    /// The links on the layers above 0.
    pub(super) lists: Array,
    /// The node of each row id.
    pub(super) rows: Array,
    pub(super) entry: u32,
    pub(super) entry_layer: u8,
    /// An empty set with the representation of the vectors.
    pub(super) representation: VectorSet,
    pub(super) pages: PageTable,
}

impl GraphRoot {
    pub(super) fn decode(
        file: &Arc<IndexFile>,
        id: PagesId,
        bytes: &Slice,
        dimension: usize,
        similarity: Similarity,
    ) -> Result<GraphRoot> {
        let reader = &mut Reader::new(bytes);
        let representation = VectorSet::decode_representation(reader, dimension, similarity)?;
        let node_bytes = VECTOR_OFFSET + representation.vector_bytes();
        let nodes = Array::new(reader.u32_le()?, 0, node_bytes, PAGE_BYTES);
        let lists = Array::new(reader.u32_le()?, nodes.end_page(), LIST_BYTES, PAGE_BYTES);
        let rows = Array::new(reader.u32_le()?, lists.end_page(), size_of::<u32>(), PAGE_BYTES);
        let entry = reader.u32_le()?;
        let entry_layer = reader.u8()?;
        if entry != NO_NODE && entry >= nodes.len {
            return Err(reader.error("entry node within bounds").into());
        }
        let pages = PageTable::decode(file, id, bytes, reader, rows)?;
        Ok(GraphRoot { nodes, lists, rows, entry, entry_layer, representation, pages })
    }

    pub(super) fn page_count(&self) -> usize {
        self.rows.end_page()
    }
}

/// The record of one node.
pub(super) struct NodeRecord<'a> {
    pub(super) row_id: u32,
    /// The number of nodes directly after this one that have the same vector, and no links.
    pub(super) duplicates: u32,
    /// The index of the node's list for layer 1. Those of its higher layers follow.
    pub(super) first_list: u32,
    pub(super) list: &'a [u8],
    pub(super) vector: &'a [u8],
}

impl NodeRecord<'_> {
    #[inline]
    pub(super) fn parse(bytes: &[u8]) -> Result<NodeRecord<'_>, CodecError> {
        let mut reader = Reader::new(bytes);
        Ok(NodeRecord {
            row_id: reader.u32_le()?,
            duplicates: reader.u32_le()?,
            first_list: reader.u32_le()?,
            list: reader.bytes(LIST_BYTES)?,
            vector: reader.rest(),
        })
    }

    /// Returns the vector in a record, without touching its memory.
    #[inline]
    pub(super) fn vector_of(bytes: &[u8]) -> &[u8] {
        bytes.get(VECTOR_OFFSET..).unwrap_or_default()
    }
}

/// Returns the nodes of a list, unchecked.
#[inline]
pub(super) fn read_list(bytes: &[u8]) -> Result<impl Iterator<Item = u32>, CodecError> {
    let mut reader = Reader::new(bytes);
    let len = reader.u32_le()? as usize;
    let (nodes, _) = reader.bytes(len.saturating_mul(size_of::<u32>()))?.as_chunks();
    Ok(nodes.iter().map(|node| u32::from_le_bytes(*node)))
}

fn put_list(out: &mut Vec<u8>, nodes: &[u32], new_ids: &[u32]) {
    let end = out.len() + LIST_BYTES;
    out.put_u32_le(nodes.len() as u32);
    for node in nodes {
        out.put_u32_le(new_ids[*node as usize]);
    }
    out.resize(end, 0);
}

/// Writes `graph`, whose nodes have the ascending `row_ids`, and returns its root.
///
/// `write_page` receives the number and content of each page in turn, and returns the offset and
/// stored length of its block.
pub(crate) fn write_pages(
    graph: &VectorGraph,
    row_ids: &[u32],
    mut write_page: impl FnMut(u32, &[u8]) -> Result<(u64, u32)>,
) -> Result<Vec<u8>> {
    let node_bytes = VECTOR_OFFSET + graph.vectors.vector_bytes();
    let nodes = Array::new(graph.len() as u32, 0, node_bytes, PAGE_BYTES);
    let order = page_order(graph, nodes.records_per_page as usize);
    let mut new_ids = vec![0; order.len()];
    let mut upper_lists = Vec::new();
    for (new_id, node) in (0_u32..).zip(&order) {
        new_ids[*node as usize] = new_id;
        upper_lists.extend((1..=top_layer(*node)).map(|layer| graph.links(*node, layer)));
    }
    let lists = Array::new(upper_lists.len() as u32, nodes.end_page(), LIST_BYTES, PAGE_BYTES);
    let row_count = row_ids.last().map_or(0, |last| last + 1);
    let rows = Array::new(row_count, lists.end_page(), size_of::<u32>(), PAGE_BYTES);

    let mut root = Vec::new();
    graph.vectors.encode_representation(&mut root);
    for array in [nodes, lists, rows] {
        root.put_u32_le(array.len);
    }
    root.put_u32_le(graph.entry.map_or(NO_NODE, |entry| new_ids[entry as usize]));
    root.put_u8(graph.entry.map_or(0, top_layer) as u8);

    let mut page = Vec::new();
    let mut write_array = |array: Array, put_record: &mut dyn FnMut(u32, &mut Vec<u8>)| {
        for index in 0..array.len {
            put_record(index, &mut page);
            if index + 1 == array.len || (index + 1).is_multiple_of(array.records_per_page) {
                put_location(&mut root, write_page(array.locate(index)?.0 as u32, &page)?);
                page.clear();
            }
        }
        Ok::<(), Error>(())
    };
    let mut first_list = 0;
    write_array(nodes, &mut |new_id, out| {
        let node = order[new_id as usize];
        out.put_u32_le(row_ids[node as usize]);
        out.put_u32_le(graph.duplicates(node).len() as u32);
        out.put_u32_le(first_list);
        put_list(out, graph.links(node, 0), &new_ids);
        graph.vectors.encode_vector(node, out);
        first_list += top_layer(node) as u32;
    })?;
    write_array(lists, &mut |index, out| put_list(out, upper_lists[index as usize], &new_ids))?;
    let mut row_nodes = row_ids.iter().zip(&new_ids).peekable();
    write_array(rows, &mut |row_id, out| {
        let found = row_nodes.next_if(|(other, _)| **other == row_id);
        out.put_u32_le(found.map_or(NO_NODE, |(_, node)| *node));
    })?;
    Ok(root)
}

/// Returns the nodes in the order in which they are stored.
///
/// Higher layers come first, because every search passes through them. Within a layer, a page is
/// filled greedily with the node to which its nodes have the most links.
fn page_order(graph: &VectorGraph, nodes_per_page: usize) -> Vec<u32> {
    let all_nodes = 0..graph.len() as u32;
    let mut order = Vec::with_capacity(graph.len());
    // A duplicate is placed with its original.
    let mut is_placed = vec![false; graph.len()];
    for duplicate in all_nodes.clone().flat_map(|node| graph.duplicates(node)) {
        is_placed[*duplicate as usize] = true;
    }
    let mut link_counts = vec![0_u32; graph.len()];
    // The nodes that the current page links to, with their counts when each link was added.
    let mut candidates: BinaryHeap<(u32, u32)> = BinaryHeap::new();
    for layer in (0..=all_nodes.clone().map(top_layer).max().unwrap_or(0)).rev() {
        let mut seeds = all_nodes.clone().filter(|node| top_layer(*node) == layer);
        loop {
            let linked = std::iter::from_fn(|| candidates.pop()).map(|(_, node)| node);
            let next = linked.chain(&mut seeds).find(|node| !is_placed[*node as usize]);
            let Some(node) = next else { break };
            if order.len().is_multiple_of(nodes_per_page) {
                for (_, candidate) in candidates.drain() {
                    link_counts[candidate as usize] = 0;
                }
            }
            is_placed[node as usize] = true;
            order.push(node);
            order.extend(graph.duplicates(node));
            for other in graph.links(node, layer) {
                if !is_placed[*other as usize] {
                    link_counts[*other as usize] += 1;
                    candidates.push((link_counts[*other as usize], *other));
                }
            }
        }
    }
    debug_assert_eq!(order.len(), graph.len());
    order
}
