//! Approximate nearest neighbors across the sources of a table.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::file::{BLOCK_KEYS, KeyReader, Segment, SegmentGraph};
use super::memtable::MemtableIndex;
use super::options::IndexOptions;
use super::postings::RowLocation;
use super::search::{IndexAccess, Suspend};
use crate::engine::TableView;
use crate::model::{PartitionBound, Token};
use crate::read::{ReadCommand, RowKey};

/// Work units charged per result of a graph search.
const RESULT_UNITS: u64 = 32;

/// Finds the keys of the `count` indexed vectors that are most similar to a query. A row may since
/// have been deleted or given another vector.
pub(crate) struct NeighborSearch {
    count: usize,
    /// The inclusive token range to search. Results may lie slightly outside it.
    tokens: (Token, Token),
    memtables_searched: usize,
    files: Vec<KeyReader>,
    /// The file and segment numbers that have not been searched.
    pending: Vec<(usize, usize)>,
    /// The best results so far with their approximate scores, best first.
    results: Vec<(f32, Neighbor)>,
}

enum Neighbor {
    Key(RowKey),
    Row { file: usize, segment: usize, row_id: u32 },
}

impl NeighborSearch {
    /// Creates the search, or returns `None` if an SSTable lacks the index.
    pub(crate) fn new(
        view: &TableView,
        command: &ReadCommand,
        index: &IndexOptions,
        count: usize,
    ) -> Option<NeighborSearch> {
        let mut files = Vec::new();
        let mut pending = Vec::new();
        for sstable in view.sstables_for(&command.partitions) {
            let file = sstable.index_file().filter(|file| file.ordinal(index.id).is_some())?;
            pending.extend((0..file.segments.len()).map(|segment| (files.len(), segment)));
            files.push(KeyReader::new(file));
        }
        let tokens = command.partitions.token_bounds();
        let results = Vec::new();
        Some(NeighborSearch { count, tokens, memtables_searched: 0, files, pending, results })
    }

    /// Returns whether an index file has failed since the search was created.
    pub(crate) fn has_failed(&self) -> bool {
        self.files.iter().any(|keys| keys.file.failure().is_some())
    }

    /// Returns the neighbors with their approximate scores, best first. There are fewer than
    /// `count` only if the token range has no more vectors.
    pub(crate) fn run(
        &mut self,
        view: &TableView,
        index: &IndexOptions,
        query: &[f32],
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Vec<(f32, RowKey)>, Suspend> {
        let (first, last) = self.tokens;
        while let Some(memtable) = view.memtables().nth(self.memtables_searched) {
            if let Some(vectors) = &MemtableIndex::open(memtable, index, access)?.vectors {
                let (set, keys) = &*vectors.read();
                let in_range =
                    |node: &u32| (first..=last).contains(&keys[*node as usize].partition.token);
                let found = set.scan(query, self.count, (0..keys.len() as u32).filter(in_range));
                let to_key = |node: u32| Neighbor::Key(keys[node as usize].clone());
                self.merge(found.into_iter().map(|(score, node)| (score, to_key(node))));
                access.budget.spend(keys.len() as u64 / 16);
            }
            self.memtables_searched += 1;
            access.advance()?;
        }
        while let Some((file, segment)) = self.pending.pop() {
            let index_file = Arc::clone(&self.files[file].file);
            let contents = &index_file.segments[segment];
            for vectors in contents.graphs.iter().filter(|graph| graph.index == index.id) {
                let found = vectors.graph.search(query, self.count, self.nodes(contents, vectors));
                access.budget.spend(RESULT_UNITS * found.len() as u64);
                self.merge(found.into_iter().map(|(score, node)| {
                    (score, Neighbor::Row { file, segment, row_id: vectors.row_ids[node as usize] })
                }));
            }
            access.advance()?;
        }
        let mut keys = Vec::with_capacity(self.results.len());
        for (score, neighbor) in &mut self.results {
            let key = match neighbor {
                Neighbor::Key(key) => key.clone(),
                Neighbor::Row { file, segment, row_id } => {
                    let key = self.files[*file].key(*segment, *row_id, access)?.detach();
                    *neighbor = Neighbor::Key(key.clone());
                    *access.has_advanced = true;
                    key
                }
            };
            keys.push((*score, key));
        }
        Ok(keys)
    }

    /// Returns the nodes of the key blocks that overlap the token range.
    fn nodes(&self, segment: &Segment, vectors: &SegmentGraph) -> Range<u32> {
        let node_at = |bound: PartitionBound, blocks_before: usize| {
            let starts = &segment.block_starts;
            let block = starts.partition_point(|start| !bound.is_before(start.partition.as_ref()));
            let row_id = block.saturating_sub(blocks_before) as u32 * BLOCK_KEYS;
            vectors.row_ids.partition_point(|id| *id < row_id) as u32
        };
        let end = node_at(PartitionBound::After(self.tokens.1), 0);
        node_at(PartitionBound::Before(self.tokens.0), 1).min(end)..end
    }

    fn merge(&mut self, found: impl Iterator<Item = (f32, Neighbor)>) {
        self.results.extend(found);
        self.results.sort_by(|a, b| b.0.total_cmp(&a.0));
        self.results.truncate(self.count);
    }
}

/// Orders the candidates of a filter by approximate score, best first, without reading them.
///
/// The score is infinite unless the candidate's index file is the only source of its partition:
/// another source may hold a newer vector.
pub(crate) fn rank_candidates(
    view: &TableView,
    index: &IndexOptions,
    query: &[f32],
    candidates: Vec<(RowKey, Option<RowLocation>)>,
) -> Vec<(f32, RowKey)> {
    let has_one_source = |key: &RowKey| {
        view.memtables().all(|memtable| memtable.partition(&key.partition).is_none())
            && view.sstables().iter().filter(|base| base.may_contain(&key.partition)).count() == 1
    };
    // Per segment: its graph, and the nodes to score with their candidate numbers, ascending.
    let mut segments = BTreeMap::new();
    for (number, (key, location)) in candidates.iter().enumerate() {
        if let Some(RowLocation { file, segment, row_id }) = location
            && let Some(vectors) =
                file.segments[*segment].graphs.iter().find(|graph| graph.index == index.id)
            && let Ok(node) = vectors.row_ids.binary_search(row_id)
            && has_one_source(key)
        {
            let entry = segments.entry((file.sstable.handle(), *segment));
            entry.or_insert((&vectors.graph, Vec::new())).1.push((node as u32, number));
        }
    }
    let mut scores = vec![f32::INFINITY; candidates.len()];
    for (graph, nodes) in segments.into_values() {
        let ids = nodes.iter().map(|(node, _)| *node);
        for (score, node) in graph.vectors().scan(query, nodes.len(), ids) {
            if let Ok(found) = nodes.binary_search_by_key(&node, |(node, _)| *node) {
                scores[nodes[found].1] = score;
            }
        }
    }
    let mut ranked: Vec<_> = scores.into_iter().zip(candidates.into_iter().map(|c| c.0)).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    ranked
}
