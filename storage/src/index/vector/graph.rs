//! A hierarchical navigable small world graph (HNSW; Malkov and Yashunin, arXiv:1603.09320).
//!
//! Every node is on layer 0, and each higher layer holds a sixteenth of the nodes below it. A
//! node's top layer is a function of its id, so construction is deterministic.
//!
//! Two kinds of node have no links. A duplicate is attached to the node it equals, because a large
//! group of equal vectors would fill the beam and trap searches. A vector with no defined score is
//! only returned by the fallback scan.
//!
//! Index files of version 1 store a graph as follows. The `pages` module writes version 2.
//!
//! ```text
//! graph      = set links entry:varint groups:varint duplicates * groups
//! set        = see the `quantized` module
//! links      = list for each layer of each node, by node and then from layer 0 up
//! duplicates = original:varint list
//! list       = length:varint node:varint * length
//! ```
//!
//! `entry` is the entry node plus one, or 0 if there is none.

use std::ops::Range;

#[cfg(test)]
use helenus_platform::codec::Put;
use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::collections::SortedMap;

use super::Similarity;
use super::beam::{Beam, UPPER_BEAM_WIDTH, search_width};
use super::quantized::{Neighbor, Target, VectorSet};

/// Links per node and layer. With its length, a list fills two cache lines.
pub(super) const LINKS_MAX: usize = 31;
/// Links that a new node selects per layer.
const LINKS_INITIAL: usize = 16;
/// Links kept when a list overflows. The slack amortizes pruning over several insertions.
const LINKS_PRUNED: usize = 26;
const BUILD_BEAM_WIDTH: usize = 64;

#[derive(Clone, Copy, Debug, Default)]
struct Links {
    len: u32,
    nodes: [u32; LINKS_MAX],
}

impl Links {
    fn new(nodes: &[u32]) -> Links {
        let mut links = Links { len: nodes.len() as u32, ..Links::default() };
        links.nodes[..nodes.len()].copy_from_slice(nodes);
        links
    }

    fn as_slice(&self) -> &[u32] {
        &self.nodes[..self.len as usize]
    }
}

/// An approximate nearest neighbor index over a [`VectorSet`].
#[derive(Debug)]
pub(crate) struct VectorGraph {
    /// The vectors, by node id.
    pub(super) vectors: VectorSet,
    /// One list per layer of each node. Every linked node is on the layer of the list.
    links: Vec<Links>,
    /// The index in `links` of each node's layer 0.
    first_links: Vec<u32>,
    /// A linked node on the highest layer.
    pub(super) entry: Option<u32>,
    /// The unlinked nodes that equal a linked node, in ascending order.
    duplicates: SortedMap<u32, Vec<u32>>,
}

/// Returns the highest layer of `node`. Fibonacci hashing spreads each layer evenly over the ids.
pub(super) fn top_layer(node: u32) -> usize {
    node.wrapping_add(1).wrapping_mul(0x9e37_79b9).leading_zeros() as usize / 4
}

impl VectorGraph {
    /// Creates an empty graph.
    pub(crate) fn new(dimension: usize, similarity: Similarity) -> VectorGraph {
        VectorGraph {
            vectors: VectorSet::new(dimension, similarity),
            links: Vec::new(),
            first_links: Vec::new(),
            entry: None,
            duplicates: SortedMap::new(),
        }
    }

    /// Returns the number of nodes.
    pub(crate) fn len(&self) -> usize {
        self.vectors.len()
    }

    /// Returns the approximate allocated memory.
    pub(crate) fn heap_bytes(&self) -> usize {
        let duplicates: usize = self.duplicates.values().map(Vec::capacity).sum();
        self.vectors.heap_bytes()
            + self.links.capacity() * size_of::<Links>()
            + (self.first_links.capacity() + duplicates) * size_of::<u32>()
            + self.duplicates.len() * size_of::<(u32, Vec<u32>)>()
    }

    /// Adds `vector` and returns its node id. Ids are sequential from 0.
    pub(crate) fn insert(&mut self, vector: &[f32]) -> u32 {
        let node = self.vectors.push(vector);
        self.first_links.push(self.links.len() as u32);
        self.links.extend((0..=top_layer(node)).map(|_| Links::default()));
        if !self.vectors.has_score(node) {
            return node;
        }
        let target = self.vectors.node_target(node);
        let layers = self.descend(&target, top_layer(node), BUILD_BEAM_WIDTH);
        let mut nearest = layers.iter().take(1).flatten().map(|neighbor| neighbor.node());
        if let Some(original) = nearest.find(|other| self.vectors.are_equal(node, *other)) {
            self.duplicates.entry(original).or_default().push(node);
            return node;
        }
        for (layer, candidates) in layers.iter().enumerate().take(top_layer(node) + 1) {
            let links = self.select_diverse(candidates, LINKS_INITIAL);
            *self.links_mut(node, layer) = links;
            for neighbor in links.as_slice().iter() {
                self.link(*neighbor, node, layer);
            }
        }
        if top_layer(node) >= layers.len() {
            self.entry = Some(node);
        }
        node
    }

    /// Returns approximately the `count` best of `nodes` with their scores, best first.
    ///
    /// The result is only shorter than `count` if `nodes` is. Scores are approximate, on the scale
    /// of [`Similarity::score`].
    pub(crate) fn search(&self, query: &[f32], count: usize, nodes: Range<u32>) -> Vec<(f32, u32)> {
        let nodes = nodes.start..nodes.end.min(self.len() as u32);
        if let Some(width) = search_width(count, nodes.len(), self.len()) {
            let layers = self.descend(&self.vectors.query_target(query), 0, width);
            let matches = layers.iter().take(1).flatten().flat_map(|neighbor| {
                let duplicates = self.duplicates(neighbor.node()).iter();
                let equal = std::iter::once(neighbor.node()).chain(duplicates.copied());
                let score = self.vectors.score(*neighbor);
                equal.filter(|node| nodes.contains(node)).map(move |node| (score, node))
            });
            let results: Vec<_> = matches.take(count).collect();
            if results.len() == count {
                return results;
            }
        }
        self.vectors.scan(query, count, nodes)
    }

    pub(super) fn duplicates(&self, node: u32) -> &[u32] {
        self.duplicates.get(&node).map_or(&[], Vec::as_slice)
    }

    pub(super) fn links(&self, node: u32, layer: usize) -> &[u32] {
        self.links[self.first_links[node as usize] as usize + layer].as_slice()
    }

    fn links_mut(&mut self, node: u32, layer: usize) -> &mut Links {
        &mut self.links[self.first_links[node as usize] as usize + layer]
    }

    /// Returns the nearest nodes of each layer from 0 up: `width` of them up to `wide_layer`.
    fn descend(&self, target: &Target, wide_layer: usize, width: usize) -> Vec<Vec<Neighbor>> {
        let Some(entry) = self.entry else { return Vec::new() };
        let mut layers = vec![Vec::new(); top_layer(entry) + 1];
        let entry = vec![self.vectors.measure(target, entry)];
        for layer in (0..layers.len()).rev() {
            let seeds = layers.get(layer + 1).unwrap_or(&entry);
            let width = if layer <= wide_layer { width } else { UPPER_BEAM_WIDTH };
            layers[layer] = self.search_layer(target, seeds, layer, width);
        }
        layers
    }

    /// Runs a beam search from `seeds`, which are sorted, and returns the beam, nearest first.
    fn search_layer(
        &self,
        target: &Target,
        seeds: &[Neighbor],
        layer: usize,
        width: usize,
    ) -> Vec<Neighbor> {
        let mut beam = Beam::new(self.len(), width, seeds);
        let mut unvisited = [0; LINKS_MAX];
        while let Some(current) = beam.unexpanded() {
            beam.mark_expanded();
            let mut count = 0;
            for node in self.links(current, layer) {
                // Branch-free, because the outcome is unpredictable.
                unvisited[count] = *node;
                count += usize::from(beam.visit(*node));
            }
            self.vectors.prefetch(&unvisited[..count]);
            for node in &unvisited[..count] {
                beam.offer(self.vectors.measure(target, *node));
            }
        }
        beam.nearest()
    }

    /// Selects up to `limit` of the sorted `candidates`, skipping any that is closer to a selected
    /// node than to the target (algorithm 4 of the paper).
    fn select_diverse(&self, candidates: &[Neighbor], limit: usize) -> Links {
        let mut nodes = Vec::with_capacity(limit);
        let mut targets = Vec::with_capacity(limit);
        for candidate in candidates {
            let distance = |selected| self.vectors.measure(selected, candidate.node()).distance();
            if targets.iter().all(|selected| distance(selected) >= candidate.distance()) {
                nodes.push(candidate.node());
                if nodes.len() == limit {
                    break;
                }
                targets.push(self.vectors.node_target(candidate.node()));
            }
        }
        Links::new(&nodes)
    }

    fn link(&mut self, from: u32, to: u32, layer: usize) {
        let links = self.links_mut(from, layer);
        if let Some(free) = links.nodes.get_mut(links.len as usize) {
            *free = to;
            links.len += 1;
            return;
        }
        let target = self.vectors.node_target(from);
        let nodes = self.links(from, layer).iter().chain([&to]);
        let mut candidates: Vec<_> =
            nodes.map(|node| self.vectors.measure(&target, *node)).collect();
        candidates.sort_unstable();
        *self.links_mut(from, layer) = self.select_diverse(&candidates, LINKS_PRUNED);
    }

    /// Appends the graph to `out`, as release 0.9.0 did. It provides the input for tests of the decoder.
    #[cfg(test)]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.vectors.encode(out);
        for links in self.links.iter() {
            put_list(out, links.as_slice());
        }
        out.put_varint(self.entry.map_or(0, |entry| u64::from(entry) + 1));
        out.put_varint(self.duplicates.len() as u64);
        for (original, duplicates) in &self.duplicates {
            out.put_varint((*original).into());
            put_list(out, duplicates);
        }
    }

    /// Decodes a graph of release 0.9.0, in the layout of the module documentation.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is truncated, has trailing data, or holds an invalid length or node id.
    /// Detecting other corruption requires a checksum.
    pub(crate) fn decode(
        bytes: &[u8],
        dimension: usize,
        similarity: Similarity,
    ) -> Result<VectorGraph, CodecError> {
        let reader = &mut Reader::new(bytes);
        let vectors = VectorSet::decode(reader, dimension, similarity)?;
        let mut graph = VectorGraph { vectors, ..VectorGraph::new(dimension, similarity) };
        let len = graph.len();
        for node in 0..len as u32 {
            graph.first_links.push(graph.links.len() as u32);
            for layer in 0..=top_layer(node) {
                let nodes = read_list(reader, LINKS_MAX, len)?;
                if nodes.iter().any(|node| top_layer(*node) < layer) {
                    return Err(reader.error("links within one layer"));
                }
                graph.links.push(Links::new(&nodes));
            }
        }
        graph.links.shrink_to_fit();
        graph.entry = read_below(reader, len + 1)?.checked_sub(1);
        for _ in 0..read_below(reader, len + 1)? {
            graph.duplicates.insert(read_below(reader, len)?, read_list(reader, len, len)?);
        }
        if reader.is_empty() { Ok(graph) } else { Err(reader.error("end of vector graph")) }
    }
}

#[cfg(test)]
fn put_list(out: &mut Vec<u8>, nodes: &[u32]) {
    out.put_varint(nodes.len() as u64);
    for node in nodes.iter() {
        out.put_varint((*node).into());
    }
}

fn read_list(
    reader: &mut Reader<'_>,
    len_max: usize,
    nodes: usize,
) -> Result<Vec<u32>, CodecError> {
    (0..read_below(reader, len_max + 1)?).map(|_| read_below(reader, nodes)).collect()
}

fn read_below(reader: &mut Reader<'_>, bound: usize) -> Result<u32, CodecError> {
    let value = u32::try_from(reader.varint()?).ok().filter(|value| (*value as usize) < bound);
    value.ok_or_else(|| reader.error("node id or count within bounds"))
}
