//! Writes the index file of an SSTable, one segment at a time.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::codec::Put;
use helenus_platform::disk::Disk;
use roaring::RoaringBitmap;

use super::block_starts::{BLOCK_KEYS, BlockStarts, put_key};
use super::file::{
    BLOCK_STARTS, BUCKET_ROWS, CATALOG, DIRECTORY_NAME, IndexFile, IndexVersion, PagesId,
    ROOT_PAGE, Summary, UNBUCKETED_TERMS_MAX, decode_keys, key_block_position, partition_key,
    put_postings, term_position,
};
use super::options::{IndexKind, IndexOptions};
use super::row_set::WORD_ROWS;
use super::spill::Spill;
use super::text::TextSet;
use super::vector::{ListBuilder, decode_vector};
use crate::error::{Error, Result};
use crate::model::{
    Cell, ColumnId, Deletion, PartitionBound, PartitionHeader, PartitionKey, PositionRange,
    RowBuilder, RowRef, Slice, Token, Unfiltered, UnfilteredRef,
};
use crate::read::{Budget, RowKey};
use crate::sstable::{
    BlockCache, BlockingAccess, SsTable, SsTableCursor, SsTableWriter, WriterOptions,
};
use crate::worklist::Worklists;

/// Lookups read isolated terms and keys, so blocks are smaller than those of a table.
const BLOCK_BYTES: usize = 4 << 10;
/// While rows are read, the vectors of inverted files take this fraction of a build's memory.
const HELD_VECTORS_DIVISOR: usize = 4;

/// Builds the index file of one SSTable. Dropping it deletes an unfinished file.
pub(crate) struct IndexBuilder {
    base: Arc<SsTable>,
    cursor: SsTableCursor,
    /// The partition whose rows are being read, and whether it has a row id.
    partition: Option<PartitionKey>,
    is_partition_listed: bool,
    last_token: Option<Token>,
    indexes: Arc<[IndexOptions]>,
    version: IndexVersion,
    segment_bytes_max: usize,
    /// The unwritten inverted files with their ordinals, descending.
    lists: Vec<(usize, ListBuilder)>,
    /// The row id in the inverted files at which the segment begins.
    first_row_id: u32,
    /// Whether all rows have been read.
    is_read: bool,
    /// `None` once the file is finished.
    writer: Option<SsTableWriter>,
    segment: SegmentBuilder,
    /// The catalog entry of each finished segment.
    catalog: Vec<Vec<u8>>,
}

#[derive(Default)]
struct SegmentBuilder {
    is_ranked: bool,
    key_count: u32,
    last_token: i64,
    key_block: KeyEncoder,
    block_starts: KeyEncoder,
    /// The entries of each index, by ordinal.
    entries: Vec<Entries>,
    /// The rows that have a term in each index, and the first row of each partition.
    present: Vec<RoaringBitmap>,
    partition_starts: RoaringBitmap,
}

#[derive(Default)]
struct KeyEncoder {
    bytes: Vec<u8>,
    last_token: i64,
}

enum Entries {
    /// All terms concatenated, and the start offset, end offset and row id of each.
    Terms(Vec<u8>, Vec<(u32, u32, u32)>),
    /// The dimension and the current row's vector, which is bound for an inverted file.
    Vector(usize, Vec<f32>),
    Texts(Box<TextSet>),
}

impl KeyEncoder {
    fn push(&mut self, key: &RowKey) {
        put_key(&mut self.bytes, Token(self.last_token), key);
        self.last_token = key.partition.token.0;
    }
}

impl Entries {
    /// Adds a term, and returns whether it was valid.
    fn add(&mut self, term: &[u8], row_id: u32, budget: &mut Budget) -> bool {
        match self {
            Entries::Terms(bytes, entries) => {
                entries.push((bytes.len() as u32, (bytes.len() + term.len()) as u32, row_id));
                bytes.extend_from_slice(term);
            }
            Entries::Vector(dimension, vector) => return decode_vector(term, *dimension, vector),
            Entries::Texts(set) => {
                set.add_term(term);
                budget.spend(1);
            }
        }
        true
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Entries::Terms(bytes, entries) => bytes.len() + size_of_val(entries.as_slice()),
            Entries::Vector(..) => 0,
            Entries::Texts(set) => set.heap_bytes(),
        }
    }
}

impl SegmentBuilder {
    fn new(indexes: &[IndexOptions], version: IndexVersion) -> SegmentBuilder {
        let entries = indexes.iter().map(|index| match index.kind {
            IndexKind::Partitions | IndexKind::Rows => Entries::Terms(Vec::new(), Vec::new()),
            IndexKind::Text => Entries::Texts(Box::default()),
            IndexKind::Vectors { dimension, .. } => Entries::Vector(dimension, Vec::new()),
        });
        SegmentBuilder {
            is_ranked: version == IndexVersion::Ranked,
            entries: entries.collect(),
            present: vec![RoaringBitmap::new(); indexes.len()],
            ..SegmentBuilder::default()
        }
    }

    fn write_key_block(&mut self, writer: &mut SsTableWriter) -> Result<()> {
        let position = key_block_position((self.key_count - 1) / BLOCK_KEYS);
        write_value(writer, &position, &std::mem::take(&mut self.key_block).bytes)
    }

    /// Writes what follows the key blocks, and returns the catalog entry.
    fn finish(mut self, writer: &mut SsTableWriter) -> Result<Vec<u8>> {
        let dense_rows = self.is_ranked.then_some(self.key_count);
        if dense_rows.is_some() {
            write_rows(writer, Summary::PartitionStarts, &self.partition_starts, dense_rows)?;
        }
        let starts = decode_keys(std::mem::take(&mut self.block_starts.bytes).into())?;
        write_value(writer, &key_block_position(BLOCK_STARTS), &BlockStarts::encode(&starts).0)?;
        for (ordinal, entries) in self.entries.iter_mut().enumerate() {
            match entries {
                Entries::Terms(bytes, entries) => {
                    write_terms(writer, ordinal, bytes, entries, dense_rows)?;
                }
                Entries::Texts(set) => {
                    for term in set.terms() {
                        let postings = set.postings(term).unwrap_or_default();
                        write_value(writer, &term_position(ordinal, term), &postings)?;
                    }
                }
                Entries::Vector(..) => {}
            }
        }
        if dense_rows.is_some() {
            self.write_summaries(writer)?;
        }
        writer.end_partition()?;
        let mut entry = Vec::new();
        if let Some(rows) = dense_rows {
            entry.put_u32_be(rows);
        }
        entry.put_i64_be(self.last_token);
        put_key(&mut entry, Token(0), &starts[0]);
        Ok(entry)
    }

    fn write_summaries(&self, writer: &mut SsTableWriter) -> Result<()> {
        for (ordinal, (entries, present)) in self.entries.iter().zip(&self.present).enumerate() {
            write_rows(writer, Summary::Present(ordinal), present, Some(self.key_count))?;
            match entries {
                Entries::Terms(bytes, entries) => write_buckets(writer, ordinal, bytes, entries)?,
                Entries::Texts(set) => {
                    let mut totals = Vec::new();
                    totals.put_varint(set.texts);
                    totals.put_varint(set.length);
                    write_value(writer, &Summary::Totals(ordinal).position(), &totals)?;
                }
                Entries::Vector(..) => {}
            }
        }
        Ok(())
    }

    fn heap_bytes(&self) -> usize {
        self.block_starts.bytes.len() + self.entries.iter().map(Entries::heap_bytes).sum::<usize>()
    }
}

impl IndexBuilder {
    /// Starts the file for `indexes`, which must be sorted by id. The build holds about
    /// `bytes_max` bytes of memory.
    pub(crate) fn new(
        disk: &Arc<dyn Disk>,
        base: Arc<SsTable>,
        indexes: Arc<[IndexOptions]>,
        bytes_max: usize,
    ) -> Result<IndexBuilder> {
        let version = IndexVersion::of(indexes.iter());
        let dir = base.path().with_file_name(DIRECTORY_NAME);
        create_directory(disk.as_ref(), &dir)?;
        let options = WriterOptions {
            block_bytes: BLOCK_BYTES,
            bloom_fp_chance: 1.0,
            is_data_file: false,
            // Blocks of keys hardly compress, and each match reads one.
            compress_ratio_min: 1.5,
            ..WriterOptions::new(base.header().table)
        };
        let mut vectors = Vec::new();
        for (ordinal, index) in indexes.iter().enumerate().rev() {
            if let IndexKind::Vectors { dimension, similarity } = index.kind {
                vectors.push((ordinal, dimension, similarity));
            }
        }
        let held_bytes = if vectors.is_empty() { 0 } else { bytes_max / HELD_VECTORS_DIVISOR };
        let lists = vectors.iter().map(|&(ordinal, dimension, similarity)| {
            let spill = Spill::new(disk, &base, ordinal, held_bytes / vectors.len());
            (ordinal, ListBuilder::new(dimension, similarity, spill, bytes_max - held_bytes))
        });
        Ok(IndexBuilder {
            lists: lists.collect(),
            first_row_id: 0,
            is_read: false,
            writer: Some(SsTableWriter::create(disk, &dir, base.id(), options)?),
            cursor: base.cursor(),
            base,
            partition: None,
            is_partition_listed: false,
            last_token: None,
            segment: SegmentBuilder::new(&indexes, version),
            indexes,
            version,
            segment_bytes_max: bytes_max - held_bytes,
            catalog: Vec::new(),
        })
    }

    /// Returns the SSTable being indexed.
    pub(crate) fn base(&self) -> &Arc<SsTable> {
        &self.base
    }

    /// Estimates the bytes of the SSTable that have been indexed.
    pub(crate) fn bytes_done(&self) -> u64 {
        let (Some(token), Some((first, last))) = (self.last_token, &self.base.stats().keys) else {
            return 0;
        };
        let distance = |to: Token| to.0.abs_diff(first.token.0) as f64;
        (self.base.file_bytes() as f64 * distance(token) / distance(last.token).max(1.0)) as u64
    }

    /// Indexes rows until `budget` is spent. Returns the file once it is complete, replacing any
    /// previous one on disk. Blocks on disk I/O.
    pub(crate) fn step(
        &mut self,
        cache: &BlockCache,
        worklists: &Arc<Worklists>,
        budget: &mut Budget,
    ) -> Result<Option<IndexFile>> {
        self.read_rows(cache, budget)?;
        if !self.is_read {
            return Ok(None);
        }
        while let (Some((ordinal, lists)), Some(writer)) = (self.lists.last_mut(), &mut self.writer)
        {
            let id = PagesId(*ordinal);
            let write = &mut |number, page: &[u8]| write_page(writer, id, number, page);
            let Some(root) = lists.step(cache, write, budget)? else { return Ok(None) };
            write_page(writer, id, ROOT_PAGE, &root)?;
            self.lists.pop();
        }
        let file = self.finish(cache)?;
        IndexFile::open(file, &self.indexes, worklists.clone()).map(Some)
    }

    fn read_rows(&mut self, cache: &BlockCache, budget: &mut Budget) -> Result<()> {
        let blocks = BlockingAccess::new(Some(cache));
        while !self.is_read && !budget.is_exhausted() {
            if let Some(partition) = self.partition.clone() {
                match self.cursor.next(&blocks).map_err(|stop| stop.into_error(&self.base))? {
                    Some(Unfiltered::Row { position, row }) => {
                        self.add(RowKey { partition, position }, Some(&row), budget)?;
                    }
                    Some(Unfiltered::Marker { .. }) => budget.spend_row(0),
                    None => self.partition = None,
                }
                continue;
            }
            let header = match self.last_token {
                None => self.cursor.next_partition(&blocks, &PartitionBound::Min),
                Some(_) => self.cursor.advance_partition(&blocks).map(|header| header.cloned()),
            };
            let Some(header) = header.map_err(|stop| stop.into_error(&self.base))? else {
                self.is_read = true;
                return self.finish_segment();
            };
            self.cursor.slice(&PositionRange::full(), false);
            self.last_token = Some(header.key.token);
            self.partition = Some(header.key.clone());
            self.is_partition_listed = false;
            self.add(RowKey::for_partition(header.key), header.static_row.as_ref(), budget)?;
        }
        Ok(())
    }

    fn add(&mut self, key: RowKey, row: Option<&Slice>, budget: &mut Budget) -> Result<()> {
        budget.spend_row(row.map_or(0, |row| row.len()));
        let (segment, Some(writer)) = (&mut self.segment, &mut self.writer) else { return Ok(()) };
        let row = key.indexed_row(row.map(|row| RowRef::parse(row)).transpose()?);
        let row_id = segment.key_count;
        let mut has_terms = false;
        for (ordinal, index) in self.indexes.iter().enumerate() {
            let entries = &mut segment.entries[ordinal];
            let mut is_present = false;
            index.for_each_term(row, |term| is_present |= entries.add(term, row_id, budget));
            has_terms |= is_present;
            if !is_present || !segment.is_ranked {
                continue;
            }
            segment.present[ordinal].insert(row_id);
            let lists = self.lists.iter_mut().find(|(other, _)| *other == ordinal);
            match (entries, lists) {
                (Entries::Texts(set), _) => set.end_text(row_id),
                (Entries::Vector(_, vector), Some((_, lists))) => {
                    lists.push(self.first_row_id + row_id, vector)?;
                }
                _ => {}
            }
        }
        if !has_terms {
            return Ok(());
        }
        if !std::mem::replace(&mut self.is_partition_listed, true) && segment.is_ranked {
            segment.partition_starts.insert(row_id);
        }
        if row_id == 0 {
            start_partition(writer, self.catalog.len() as i64)?;
        }
        if row_id.is_multiple_of(BLOCK_KEYS) {
            segment.block_starts.push(&key);
        }
        segment.key_block.push(&key);
        segment.key_count += 1;
        segment.last_token = key.partition.token.0;
        if segment.key_count.is_multiple_of(BLOCK_KEYS) {
            segment.write_key_block(writer)?;
        }
        if segment.heap_bytes() >= self.segment_bytes_max {
            self.finish_segment()?;
        }
        Ok(())
    }

    fn finish_segment(&mut self) -> Result<()> {
        let next = SegmentBuilder::new(&self.indexes, self.version);
        let mut segment = std::mem::replace(&mut self.segment, next);
        let Some(writer) = self.writer.as_mut().filter(|_| segment.key_count > 0) else {
            return Ok(());
        };
        if !segment.key_block.bytes.is_empty() {
            segment.write_key_block(writer)?;
        }
        self.first_row_id += segment.key_count.next_multiple_of(WORD_ROWS);
        let entry = segment.finish(writer)?;
        self.catalog.push(entry);
        Ok(())
    }

    fn finish(&mut self, cache: &BlockCache) -> Result<Arc<SsTable>> {
        let finished = || Error::invalid("index build resumed after it ended");
        let writer = self.writer.as_mut().ok_or_else(finished)?;
        let mut header = vec![self.version as u8];
        for index in self.indexes.iter() {
            header.put_u64_be(index.id.0);
        }
        start_partition(writer, CATALOG)?;
        for (number, value) in (0_u32..).zip([&header].into_iter().chain(&self.catalog)) {
            write_value(writer, &key_block_position(number), value)?;
        }
        writer.end_partition()?;
        self.writer.take().ok_or_else(finished)?.finish(cache)
    }
}

impl Drop for IndexBuilder {
    fn drop(&mut self) {
        // A leftover file is removed when the engine is next opened.
        if let Some(writer) = self.writer.take() {
            let _ = writer.abandon();
        }
    }
}

/// Creates the index directory, unless the table's directory has been removed.
pub(crate) fn create_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let create = || {
        let table_dir = dir.parent().unwrap_or(dir);
        if !disk.exists(dir)? && disk.exists(table_dir)? {
            disk.create_dir_all(dir)?;
            disk.sync_dir(table_dir)?;
        }
        Ok(())
    };
    create().map_err(|error| Error::io("creating the index directory", dir, error))
}

fn start_partition(writer: &mut SsTableWriter, token: i64) -> Result<()> {
    let key = partition_key(token);
    writer.start_partition(&PartitionHeader { key, deletion: Deletion::NONE, static_row: None })
}

/// Sorts [`Entries::Terms`], and writes each term with its row ids.
fn write_terms(
    writer: &mut SsTableWriter,
    ordinal: usize,
    bytes: &[u8],
    entries: &mut Vec<(u32, u32, u32)>,
    dense_rows: Option<u32>,
) -> Result<()> {
    let term = |(start, end, _): &(u32, u32, u32)| &bytes[*start as usize..*end as usize];
    entries.sort_unstable_by(|a, b| (term(a), a.2).cmp(&(term(b), b.2)));
    entries.dedup_by(|a, b| a.2 == b.2 && term(a) == term(b));
    let mut value = Vec::new();
    for postings in entries.chunk_by(|a, b| term(a) == term(b)) {
        value.clear();
        put_postings(&mut value, postings.iter().map(|entry| entry.2), dense_rows);
        write_value(writer, &term_position(ordinal, term(&postings[0])), &value)?;
    }
    Ok(())
}

/// Writes the buckets of sorted [`Entries::Terms`], if they have many terms.
fn write_buckets(
    writer: &mut SsTableWriter,
    ordinal: usize,
    bytes: &[u8],
    entries: &[(u32, u32, u32)],
) -> Result<()> {
    let term = |(start, end, _): &(u32, u32, u32)| &bytes[*start as usize..*end as usize];
    let terms = || entries.chunk_by(|a, b| term(a) == term(b));
    if terms().nth(UNBUCKETED_TERMS_MAX).is_none() {
        return Ok(());
    }
    let mut bucket = Vec::new();
    let mut terms = terms().peekable();
    while let Some(postings) = terms.next() {
        for (_, _, row_id) in postings {
            bucket.put_u32_le(*row_id);
        }
        // A frequent term has a bucket of its own, which no other range then includes.
        let is_next_frequent = terms.peek().is_none_or(|next| next.len() >= BUCKET_ROWS);
        if is_next_frequent || bucket.len() >= BUCKET_ROWS * size_of::<u32>() {
            write_value(writer, &Summary::Bucket(ordinal, term(&postings[0])).position(), &bucket)?;
            bucket.clear();
        }
    }
    Ok(())
}

fn write_rows(
    writer: &mut SsTableWriter,
    summary: Summary<'_>,
    rows: &RoaringBitmap,
    dense_rows: Option<u32>,
) -> Result<()> {
    let mut value = Vec::new();
    put_postings(&mut value, rows.iter(), dense_rows);
    write_value(writer, &summary.position(), &value)
}

/// Writes a page of a vector index, and returns the offset and stored length of its block.
pub(super) fn write_page(
    writer: &mut SsTableWriter,
    id: PagesId,
    page: u32,
    value: &[u8],
) -> Result<(u64, u32)> {
    let row = RowBuilder::single_cell(Cell::live(ColumnId(0), 0, value));
    let key = id.page_partition(page);
    let static_row = Some(Slice::copy(&row));
    writer.write_isolated(&PartitionHeader { key, deletion: Deletion::NONE, static_row })
}

fn write_value(writer: &mut SsTableWriter, position: &[u8], value: &[u8]) -> Result<()> {
    let row = RowBuilder::single_cell(Cell::live(ColumnId(0), 0, value));
    writer.push_ref(UnfilteredRef::Row { position, row: &row })
}
