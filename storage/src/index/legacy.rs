//! Reads the index files of release 0.9.0, whose block starts and vector graphs are held in memory.
//!
//! Such a file stays in service until its SSTable is compacted or its index is rebuilt.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringBitmap;

use super::block_starts::BlockStarts;
use super::file::{Segment, decode_keys, read_postings, read_values, term_position};
use super::options::{IndexId, IndexKind, IndexOptions};
use super::vector::VectorGraph;
use crate::error::{Error, Result};
use crate::model::{PositionRange, Slice, Token};
use crate::sstable::SsTable;

/// The vectors of one index in one segment.
pub(super) struct SegmentGraph {
    index: IndexId,
    graph: VectorGraph,
    /// The row id of each node, ascending.
    row_ids: Vec<u32>,
}

impl SegmentGraph {
    pub(super) fn heap_bytes(&self) -> usize {
        self.graph.heap_bytes() + 4 * self.row_ids.len()
    }
}

/// Loads the segment that has the catalog entry `entry`. `ids` lists the indexes of the file.
pub(super) fn read_segment(
    sstable: &Arc<SsTable>,
    number: i64,
    entry: Slice,
    ids: &[IndexId],
    indexes: &[IndexOptions],
) -> Result<Segment> {
    let mut graphs = Vec::new();
    for index in indexes {
        if let Ok(ordinal) = ids.binary_search(&index.id) {
            graphs.extend(read_graph(sstable, number, ordinal, index)?);
        }
    }
    let starts = BlockStarts::encode(&decode_keys(entry)?);
    let first_key = starts.key(0)?;
    let last_token = Token(i64::MAX);
    Ok(Segment { first_key, last_token, row_count: None, block_starts: Some(starts), graphs })
}

fn read_graph(
    sstable: &Arc<SsTable>,
    segment: i64,
    ordinal: usize,
    index: &IndexOptions,
) -> Result<Option<SegmentGraph>> {
    let IndexKind::Vectors { dimension, similarity } = index.kind else { return Ok(None) };
    let start = term_position(ordinal, &[]);
    let end = term_position(ordinal + 1, &[]);
    let chunks = read_values(sstable, segment, &PositionRange::new(start.into(), end.into()))?;
    let Some((postings, chunks)) = chunks.split_first() else { return Ok(None) };
    let mut row_ids = RoaringBitmap::new();
    read_postings(postings, &mut row_ids)?;
    let graph = VectorGraph::decode(&chunks.concat(), dimension, similarity)?;
    if graph.len() as u64 != row_ids.len() {
        return Err(Error::corrupt("vector graph does not match its row ids"));
    }
    Ok(Some(SegmentGraph { index: index.id, graph, row_ids: row_ids.into_iter().collect() }))
}

/// Returns the scores and row ids of the best `count` of `rows`.
pub(super) fn search(
    segment: &Segment,
    index: IndexId,
    query: &[f32],
    count: usize,
    rows: Range<u32>,
) -> Vec<(f32, u32)> {
    let Some(vectors) = segment.graphs.iter().find(|graph| graph.index == index) else {
        return Vec::new();
    };
    let node_at = |row_id: u32| vectors.row_ids.partition_point(|id| *id < row_id) as u32;
    let found = vectors.graph.search(query, count, node_at(rows.start)..node_at(rows.end));
    found.into_iter().map(|(score, node)| (score, vectors.row_ids[node as usize])).collect()
}
