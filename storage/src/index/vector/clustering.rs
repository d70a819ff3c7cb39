//! Builds the inverted file of an SSTable in bounded memory and in small steps.
//!
//! The vectors are first collected in the order of their rows. Lloyd's algorithm then finds the
//! centroids of a sample, and each vector is assigned to the nearest. Finally the arrays are written,
//! each in as many passes over the vectors as it needs to fit in memory.

use std::ops::Range;

use helenus_platform::codec::Put;
use roaring::RoaringBitmap;

use super::lists::{ID_BYTES, Layout, PAGE_BYTES};
use super::pages::{Array, NO_NODE, put_location};
use super::{Similarity, VectorSet};
use crate::error::Result;
use crate::index::spill::Spill;
use crate::read::Budget;
use crate::sstable::BlockCache;

/// There are this many lists per square root of the number of vectors.
const LISTS_PER_ROOT: usize = 4;
const LISTS_MAX: usize = 8192;
/// The vectors per list in the sample, and the least for which a list is created.
const SAMPLE_PER_LIST: usize = 16;
const SAMPLE_PER_LIST_MIN: usize = 8;
const ITERATIONS: usize = 5;
/// The bytes of vectors that are compared or copied for one work unit.
const BYTES_PER_UNIT: usize = 1 << 10;

/// Receives the number and content of each page in turn, and returns the location of its block.
pub(crate) type PageWriter<'a> = &'a mut dyn FnMut(u32, &[u8]) -> Result<(u64, u32)>;

/// Collects the vectors of one index, and writes them as an inverted file.
pub(crate) struct ListBuilder {
    /// Holds the first vectors, until they determine how all are encoded.
    representation: VectorSet,
    row_ids: RoaringBitmap,
    /// The encoded vectors that do not fill a page of `vectors` yet.
    page: Vec<u8>,
    vectors: Spill,
    /// The memory for the sample, and later for a part of an array.
    buffer_bytes: usize,
    buffer: Vec<u8>,
    centroids: VectorSet,
    /// The list of each vector of the sample, and later of all vectors.
    lists: Vec<u16>,
    /// The first node of each list, and then the number of nodes.
    starts: Vec<u32>,
    /// The distance of the farthest vector of each list from its centroid.
    radii: Vec<f32>,
    locations: Vec<u8>,
    stage: Stage,
}

enum Stage {
    Collecting,
    /// Copying every `stride`th vector from this page on.
    Sampling {
        page: usize,
        stride: usize,
    },
    Training {
        iteration: usize,
    },
    Assigning {
        page: usize,
    },
    Gathering(Gathering),
    /// Writing the row ids from this node on.
    ListingRows {
        node: u32,
    },
    Mapping,
}

/// Filling the buffer with the records of some nodes. `cursors` has the next node of each list.
struct Gathering {
    nodes: Range<u32>,
    page: usize,
    cursors: Vec<u32>,
}

impl ListBuilder {
    /// Creates a builder that needs `buffer_bytes` of memory after the last vector, and two
    /// bytes per vector.
    pub(crate) fn new(
        dimension: usize,
        similarity: Similarity,
        vectors: Spill,
        buffer_bytes: usize,
    ) -> ListBuilder {
        ListBuilder {
            representation: VectorSet::new(dimension, similarity),
            row_ids: RoaringBitmap::new(),
            page: Vec::new(),
            buffer_bytes,
            vectors,
            buffer: Vec::new(),
            centroids: VectorSet::new(dimension, similarity),
            lists: Vec::new(),
            starts: Vec::new(),
            radii: Vec::new(),
            locations: Vec::new(),
            stage: Stage::Collecting,
        }
    }

    /// Adds the vector of a row. Row ids must ascend.
    pub(crate) fn push(&mut self, row_id: u32, vector: &[f32]) -> Result<()> {
        self.row_ids.insert(row_id);
        if self.representation.is_settled() {
            self.representation.encode_new(vector, &mut self.page);
            return self.end_vector();
        }
        self.representation.push(vector);
        if self.representation.is_settled() {
            self.encode_first_vectors()?;
        }
        Ok(())
    }

    fn encode_first_vectors(&mut self) -> Result<()> {
        for node in 0..self.representation.len() as u32 {
            self.representation.encode_vector(node, &mut self.page);
            self.end_vector()?;
        }
        Ok(())
    }

    fn vectors_per_page(&self) -> usize {
        (PAGE_BYTES / self.representation.vector_bytes()).max(1)
    }

    fn end_vector(&mut self) -> Result<()> {
        if self.page.len() == self.vectors_per_page() * self.representation.vector_bytes() {
            self.vectors.push(&self.page)?;
            self.page.clear();
        }
        Ok(())
    }

    fn layout(&self) -> Layout {
        let rows = self.row_ids.max().map_or(0, |last| last + 1);
        let lists = self.centroids.len() as u32;
        Layout::new(self.representation.vector_bytes(), lists, self.row_ids.len() as u32, rows)
    }

    /// Continues once all vectors have been added. Returns the root when all pages are written.
    pub(crate) fn step(
        &mut self,
        cache: &BlockCache,
        write_page: PageWriter<'_>,
        budget: &mut Budget,
    ) -> Result<Option<Vec<u8>>> {
        while !budget.is_exhausted() {
            let mut bytes = PAGE_BYTES;
            self.stage = match std::mem::replace(&mut self.stage, Stage::Collecting) {
                Stage::Collecting => self.start(cache)?,
                Stage::Sampling { page, stride } => self.sample(page, stride)?,
                Stage::Training { iteration } => self.train(iteration, &mut bytes)?,
                Stage::Assigning { page } if page < self.vectors.len() => {
                    let vectors = self.vectors.page(page)?;
                    bytes = vectors.len() * self.centroids.len();
                    self.centroids.assign(&vectors, |list| {
                        self.lists.push(list.node() as u16);
                        let radius = &mut self.radii[list.node() as usize];
                        if list.distance().is_finite() {
                            *radius = radius.max(list.distance().max(0.0).sqrt());
                        }
                    })?;
                    Stage::Assigning { page: page + 1 }
                }
                Stage::Assigning { .. } => self.write_centroids(write_page)?,
                Stage::Gathering(gathering) => self.gather(gathering, write_page)?,
                Stage::ListingRows { node } => self.write_node_rows(node, write_page)?,
                Stage::Mapping => return self.finish(write_page).map(Some),
            };
            budget.spend((bytes / BYTES_PER_UNIT) as u64 + 1);
        }
        Ok(None)
    }

    fn start(&mut self, cache: &BlockCache) -> Result<Stage> {
        if !self.representation.is_settled() {
            self.encode_first_vectors()?;
        }
        if !self.page.is_empty() {
            self.vectors.push(&std::mem::take(&mut self.page))?;
        }
        self.vectors.finish(cache)?;
        let count = self.row_ids.len() as usize;
        let sample_max = self.buffer_bytes / self.representation.vector_bytes();
        let sample = sample_max.min(SAMPLE_PER_LIST * self.lists_wanted()).max(1);
        let stride = count.div_ceil(sample).max(1);
        self.buffer.reserve_exact(count.div_ceil(stride) * self.representation.vector_bytes());
        Ok(Stage::Sampling { page: 0, stride })
    }

    fn lists_wanted(&self) -> usize {
        (LISTS_PER_ROOT * (self.row_ids.len() as usize).isqrt()).min(LISTS_MAX)
    }

    fn sample(&mut self, page: usize, stride: usize) -> Result<Stage> {
        let vector_bytes = self.representation.vector_bytes();
        if page < self.vectors.len() {
            let numbers = page * self.vectors_per_page()..;
            for (number, vector) in numbers.zip(self.vectors.page(page)?.chunks(vector_bytes)) {
                if number.is_multiple_of(stride) {
                    self.buffer.extend(vector);
                }
            }
            return Ok(Stage::Sampling { page: page + 1, stride });
        }
        let sampled = self.buffer.len() / vector_bytes;
        let lists = self.lists_wanted().min(sampled.div_ceil(SAMPLE_PER_LIST_MIN));
        self.centroids = self.representation.for_centroids();
        for list in 0..lists {
            let start = list * sampled / lists * vector_bytes;
            self.centroids.push_mean(&[&self.buffer[start..][..vector_bytes]])?;
        }
        Ok(Stage::Training { iteration: 0 })
    }

    /// Assigns one page of the sample, or moves each centroid to the mean of its vectors.
    fn train(&mut self, iteration: usize, compared_bytes: &mut usize) -> Result<Stage> {
        let vector_bytes = self.representation.vector_bytes();
        let unassigned = &self.buffer[self.lists.len() * vector_bytes..];
        if let Some(vectors) = unassigned.chunks(self.vectors_per_page() * vector_bytes).next() {
            *compared_bytes = vectors.len() * self.centroids.len();
            self.centroids.assign(vectors, |list| self.lists.push(list.node() as u16))?;
            return Ok(Stage::Training { iteration });
        }
        *compared_bytes = self.buffer.len();
        let mut members = vec![Vec::new(); self.centroids.len()];
        for (list, vector) in self.lists.drain(..).zip(self.buffer.chunks(vector_bytes)) {
            members[usize::from(list)].push(vector);
        }
        self.centroids = self.representation.for_centroids();
        for vectors in members.iter().filter(|vectors| !vectors.is_empty()) {
            self.centroids.push_mean(vectors)?;
        }
        if iteration + 1 < ITERATIONS {
            return Ok(Stage::Training { iteration: iteration + 1 });
        }
        self.buffer = Vec::new();
        self.lists.reserve_exact(self.row_ids.len() as usize);
        self.radii = vec![0.0; self.centroids.len()];
        Ok(Stage::Assigning { page: 0 })
    }

    fn write_centroids(&mut self, write_page: PageWriter<'_>) -> Result<Stage> {
        self.starts = vec![0; self.centroids.len() + 1];
        for list in &self.lists {
            self.starts[usize::from(*list) + 1] += 1;
        }
        for list in 0..self.centroids.len() {
            self.starts[list + 1] += self.starts[list];
        }
        for list in 0..self.centroids.len() as u32 {
            self.centroids.encode_vector(list, &mut self.buffer);
        }
        self.write_buffer(self.layout().centroids, 0, write_page)?;
        Ok(self.gather_from(0))
    }

    /// Writes and clears the buffer, which holds the records of `array` from the start of a page on.
    fn write_buffer(&mut self, array: Array, first: u32, write_page: PageWriter<'_>) -> Result<()> {
        if !self.buffer.is_empty() {
            let (first_page, record) = array.locate(first)?;
            let page_bytes = record.len() * array.page_records(first).len();
            for (page, content) in (first_page as u32..).zip(self.buffer.chunks(page_bytes)) {
                put_location(&mut self.locations, write_page(page, content)?);
            }
        }
        self.buffer.clear();
        Ok(())
    }

    /// Sizes the buffer for as many whole pages of `array` as fit, and returns their records.
    fn allocate_from(&mut self, array: Array, first: u32, record_bytes: usize) -> Range<u32> {
        let pages = (self.buffer_bytes / PAGE_BYTES.max(record_bytes)).max(1);
        let count = (pages * array.page_records(first).len()).min((array.len - first) as usize);
        self.buffer.reserve_exact(count * record_bytes);
        self.buffer.resize(count * record_bytes, 0);
        first..first + count as u32
    }

    fn gather_from(&mut self, node: u32) -> Stage {
        let array = self.layout().nodes;
        if node == array.len {
            return Stage::ListingRows { node: 0 };
        }
        let nodes = self.allocate_from(array, node, ID_BYTES + self.representation.vector_bytes());
        Stage::Gathering(Gathering { nodes, page: 0, cursors: self.starts.clone() })
    }

    fn gather(&mut self, gathering: Gathering, write_page: PageWriter<'_>) -> Result<Stage> {
        let Gathering { nodes, page, mut cursors } = gathering;
        if page == self.vectors.len() {
            self.write_buffer(self.layout().nodes, nodes.start, write_page)?;
            return Ok(self.gather_from(nodes.end));
        }
        let vector_bytes = self.representation.vector_bytes();
        let first = page * self.vectors_per_page();
        let row_ids = self.row_ids.range(self.row_ids.select(first as u32).unwrap_or(0)..);
        let vectors = self.vectors.page(page)?;
        let rows = row_ids.zip(&self.lists[first..]);
        for (vector, (row_id, list)) in vectors.chunks(vector_bytes).zip(rows) {
            let node = take_node(&mut cursors, *list);
            if nodes.contains(&node) {
                let start = (node - nodes.start) as usize * (ID_BYTES + vector_bytes);
                self.buffer[start..][..ID_BYTES].copy_from_slice(&row_id.to_le_bytes());
                self.buffer[start + ID_BYTES..][..vector_bytes].copy_from_slice(vector);
            }
        }
        Ok(Stage::Gathering(Gathering { nodes, page: page + 1, cursors }))
    }

    fn write_node_rows(&mut self, first: u32, write_page: PageWriter<'_>) -> Result<Stage> {
        let array = self.layout().node_rows;
        let nodes = self.allocate_from(array, first, ID_BYTES);
        let mut cursors = self.starts.clone();
        for (row_id, list) in self.row_ids.iter().zip(&self.lists) {
            let node = take_node(&mut cursors, *list);
            if nodes.contains(&node) {
                let start = (node - first) as usize * ID_BYTES;
                self.buffer[start..][..ID_BYTES].copy_from_slice(&row_id.to_le_bytes());
            }
        }
        self.write_buffer(array, first, write_page)?;
        Ok(if nodes.end < array.len {
            Stage::ListingRows { node: nodes.end }
        } else {
            Stage::Mapping
        })
    }

    /// Writes the node of each row, and returns the root.
    fn finish(&mut self, write_page: PageWriter<'_>) -> Result<Vec<u8>> {
        let layout = self.layout();
        let mut cursors = self.starts.clone();
        let row_ids = std::mem::take(&mut self.row_ids);
        let mut rows = row_ids.iter().zip(std::mem::take(&mut self.lists)).peekable();
        let mut first = 0;
        while first < layout.row_nodes.len {
            let end = layout.row_nodes.page_records(first).end.min(layout.row_nodes.len);
            for row_id in first..end {
                let row = rows.next_if(|(other, _)| *other == row_id);
                self.buffer
                    .put_u32_le(row.map_or(NO_NODE, |(_, list)| take_node(&mut cursors, list)));
            }
            self.write_buffer(layout.row_nodes, first, write_page)?;
            first = end;
        }
        let mut root = Vec::new();
        self.representation.encode_representation(&mut root);
        for len in [layout.centroids.len, layout.nodes.len, layout.row_nodes.len] {
            root.put_u32_le(len);
        }
        for start in &self.starts {
            root.put_u32_le(*start);
        }
        for radius in &self.radii {
            root.put_u32_le(radius.to_bits());
        }
        root.put_bytes(&self.locations);
        Ok(root)
    }
}

/// Returns the node of the next vector of `list`.
fn take_node(cursors: &mut [u32], list: u16) -> u32 {
    let cursor = &mut cursors[usize::from(list)];
    *cursor += 1;
    *cursor - 1
}
