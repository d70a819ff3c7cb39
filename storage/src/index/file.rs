//! The index file of an SSTable. docs/format/index.md specifies the layout.
//!
//! An index file is itself an SSTable, with the id of the one that it indexes, in the table's
//! `index` directory. It therefore has the same checksums, compression, block cache and
//! non-blocking reads, and its rows serve as the term dictionary.
//!
//! The file is divided into *segments* of consecutive keys, which are built one at a time. Each
//! numbers its keys from zero and maps terms to sets of these *row ids*.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::{Arc, OnceLock};

use helenus_platform::codec::{Put, Reader};
use roaring::RoaringBitmap;

use super::block_starts::{BLOCK_KEYS, BlockStarts, read_key};
use super::options::{IndexId, IndexOptions, truncate_term};
use super::row_set::{RowIds, RowSet, WORD_ROWS};
use super::search::{ReadAccess, Suspend};
use crate::error::{Error, Result};
use crate::model::{Entry, PartitionKey, PositionRange, RowRef, Slice, Token, Unfiltered};
use crate::read::RowKey;
use crate::sstable::{BlockAccess, BlockingAccess, ReadStop, SsTable, SsTableCursor};
use crate::worklist::Worklists;

/// The subdirectory of a table's directory that holds its index files.
pub(crate) const DIRECTORY_NAME: &str = "index";

/// The layout of an index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexVersion {
    /// For a table whose indexes have only terms.
    Terms = 2,
    /// For a table with a vector or text index. Each segment has [summaries](Summary), and vectors
    /// are in one inverted file.
    Ranked = 3,
}

impl IndexVersion {
    /// Returns the layout of a file with `indexes`.
    pub(super) fn of<'a>(indexes: impl IntoIterator<Item = &'a IndexOptions>) -> IndexVersion {
        let is_ranked = indexes.into_iter().any(|index| index.kind.is_ranked());
        if is_ranked { IndexVersion::Ranked } else { IndexVersion::Terms }
    }
}

/// A value that describes a whole segment, or the index with an ordinal in it.
#[derive(Clone, Copy)]
pub(super) enum Summary<'a> {
    /// The postings of the first row id of each partition that begins in the segment.
    PartitionStarts,
    /// The postings of the rows that have a term.
    Present(usize),
    /// The number of texts, and the sum of their lengths.
    Totals(usize),
    /// The row ids of some consecutive terms, of which this is the last.
    Bucket(usize, &'a [u8]),
}

impl Summary<'_> {
    pub(super) fn position(self) -> Vec<u8> {
        let (ordinal, tag, term) = match self {
            Summary::PartitionStarts => return key_block_position(BLOCK_STARTS - 1),
            Summary::Present(ordinal) => (ordinal, 0, &[][..]),
            Summary::Totals(ordinal) => (ordinal, 1, &[][..]),
            Summary::Bucket(ordinal, last_term) => (ordinal, 2, last_term),
        };
        [&(SUMMARIES + ordinal as u16).to_be_bytes()[..], &[tag], term].concat()
    }
}

/// The position prefix of the summaries of the index with ordinal 0.
const SUMMARIES: u16 = 0x8000;
/// The tag of postings that are a plain bit string.
const DENSE_POSTINGS: u8 = u8::MAX;
/// Postings are a bit string if they have one in this many row ids.
const DENSE_POSTINGS_DIVISOR: usize = 16;
/// The least row ids of a [bucket](Summary::Bucket), except for the last one.
pub(super) const BUCKET_ROWS: usize = 256;
/// An index with more terms in a segment has buckets there. Those at the ends of a range of more
/// terms at most double its rows, if the terms are unique.
pub(super) const UNBUCKETED_TERMS_MAX: usize = 2 * BUCKET_ROWS;

/// Longer posting lists are bitmaps.
const INLINE_POSTINGS_MAX: usize = 16;

/// The partition that lists the indexes and segments. Segment `n` has token `n`.
pub(super) const CATALOG: i64 = i64::MAX;

/// The position prefix of key blocks. The index with ordinal `n` has the prefix `n + 1`.
const KEYS: u16 = 0;

/// The number of the key block that holds a segment's block starts, and of the page that holds a
/// vector index's root.
pub(super) const BLOCK_STARTS: u32 = u32::MAX;
pub(super) const ROOT_PAGE: u32 = u32::MAX;

/// Identifies the pages of a vector index within their file, by the ordinal of the index.
#[derive(Clone, Copy)]
pub(super) struct PagesId(pub(super) usize);

impl PagesId {
    pub(super) fn page_key(self, page: u32) -> [u8; 7] {
        let [ordinal_high, ordinal_low] = (self.0 as u16).to_be_bytes();
        let [a, b, c, d] = page.to_be_bytes();
        [1, ordinal_high, ordinal_low, a, b, c, d]
    }

    /// Returns the partition whose static row holds a page. It follows all segments.
    pub(super) fn page_partition(self, page: u32) -> PartitionKey {
        PartitionKey { token: Token(CATALOG - 1), key: Slice::copy(&self.page_key(page)) }
    }
}

pub(super) fn partition_key(token: i64) -> PartitionKey {
    PartitionKey { token: Token(token), key: Slice::copy(&[0]) }
}

pub(super) fn key_block_position(block: u32) -> Vec<u8> {
    [&KEYS.to_be_bytes()[..], &block.to_be_bytes()].concat()
}

pub(super) fn term_position(ordinal: usize, term: &[u8]) -> Vec<u8> {
    [&(ordinal as u16 + 1).to_be_bytes(), term].concat()
}

pub(super) fn term_of(position: &[u8]) -> &[u8] {
    position.get(size_of::<u16>()..).unwrap_or_default()
}

/// Appends a set of ascending row ids. `dense_rows` is the size of a segment that may use a bit
/// string for it.
pub(super) fn put_postings(
    out: &mut Vec<u8>,
    ids: impl ExactSizeIterator<Item = u32>,
    dense_rows: Option<u32>,
) {
    let is_dense = |rows: &u32| ids.len() * DENSE_POSTINGS_DIVISOR >= *rows as usize;
    if let Some(rows) = dense_rows.filter(is_dense) {
        out.put_u8(DENSE_POSTINGS);
        let start = out.len();
        out.resize(start + rows.next_multiple_of(WORD_ROWS) as usize / 8, 0);
        for id in ids {
            if let Some(byte) = out.get_mut(start + id as usize / 8) {
                *byte |= 1 << (id % 8);
            }
        }
    } else if (1..=INLINE_POSTINGS_MAX).contains(&ids.len()) {
        out.put_u8(ids.len() as u8);
        ids.fold(0, |previous, id| {
            out.put_varint(u64::from(id - previous));
            id
        });
    } else {
        out.put_u8(0);
        let mut bitmap: RoaringBitmap = ids.collect();
        bitmap.optimize();
        // Writing to a vector cannot fail.
        let _ = bitmap.serialize_into(out);
    }
}

/// Adds the row ids that [`put_postings`] wrote to `ids`.
pub(super) fn read_postings(bytes: &[u8], ids: &mut impl RowIds) -> Result<()> {
    let mut reader = Reader::new(bytes);
    match reader.u8()? {
        0 => {
            let bitmap = RoaringBitmap::deserialize_from(reader.rest());
            ids.add_bitmap(bitmap.map_err(|_| reader.error("bitmap"))?)
        }
        DENSE_POSTINGS => ids.add_bits(reader.rest()),
        count => {
            let mut id = 0_u32;
            for _ in 0..count {
                id = id.wrapping_add(reader.varint()? as u32);
                ids.add(id)?;
            }
            Ok(())
        }
    }
}

/// An open index file.
pub(crate) struct IndexFile {
    pub(crate) sstable: Arc<SsTable>,
    /// The indexes in the file, in ascending order. An index's *ordinal* is its offset here.
    pub(crate) ids: Vec<IndexId>,
    pub(super) segments: Vec<Segment>,
    /// The first error in reading the file. It is then ignored until it has been rebuilt.
    failure: OnceLock<Error>,
    /// Receives the request to rebuild the file.
    worklists: Arc<Worklists>,
}

/// The in-memory part of a segment.
pub(super) struct Segment {
    pub(super) first_key: RowKey,
    /// No key of the segment has a higher token.
    pub(super) last_token: Token,
    /// Only known in a [ranked](IndexVersion::Ranked) file.
    pub(super) row_count: Option<u32>,
}

impl Segment {
    /// Decodes the catalog entry of a segment.
    fn decode(entry: &[u8], version: IndexVersion) -> Result<Segment> {
        let mut reader = Reader::new(entry);
        let row_count = (version == IndexVersion::Ranked).then(|| reader.u32_be()).transpose()?;
        let last_token = Token(reader.i64_be()?);
        // Copy the key, which would otherwise keep a whole block in memory.
        let first_key = KeyBlock::new(Slice::copy(reader.rest())).key(0)?;
        let first_key =
            first_key.ok_or_else(|| Error::corrupt("index segment has no first key"))?;
        if last_token < first_key.partition.token {
            return Err(Error::corrupt("index segment ends before its first key"));
        }
        Ok(Segment { first_key, last_token, row_count })
    }
}

impl IndexFile {
    /// Loads the catalog, which has one key per segment. Blocks on disk I/O.
    ///
    /// Fails as [invalid](crate::ErrorKind::Invalid) if the file only needs to be rebuilt: it contains
    /// an index other than `indexes`, or has the layout of an earlier release.
    pub(crate) fn open(
        sstable: Arc<SsTable>,
        indexes: &[IndexOptions],
        worklists: Arc<Worklists>,
    ) -> Result<IndexFile> {
        let mut catalog = read_values(&sstable, CATALOG, &PositionRange::full())?.into_iter();
        let header = catalog.next().unwrap_or_default();
        let mut reader = Reader::new(&header);
        let stored_version = reader.u8()?;
        let mut ids = Vec::new();
        while !reader.is_empty() {
            ids.push(IndexId(reader.u64_be()?));
        }
        if !ids.iter().all(|id| indexes.iter().any(|index| index.id == *id)) {
            return Err(Error::invalid("index file contains a dropped index"));
        }
        let version = IndexVersion::of(indexes.iter().filter(|index| ids.contains(&index.id)));
        if (1..version as u8).contains(&stored_version) {
            return Err(Error::invalid("index file has an outdated layout"));
        }
        if stored_version != version as u8 {
            return Err(Error::corrupt("index file has an unknown version"));
        }
        let segments = catalog.map(|entry| Segment::decode(&entry, version));
        let segments = segments.collect::<Result<Vec<_>>>()?;
        // A search allocates a bit per row, and each has at least a byte in a key block.
        let rows: u64 =
            segments.iter().filter_map(|segment| segment.row_count).map(u64::from).sum();
        if rows > sstable.stats().uncompressed_bytes {
            return Err(Error::corrupt("index file has fewer keys than its catalog states"));
        }
        Ok(IndexFile { sstable, ids, segments, failure: OnceLock::new(), worklists })
    }

    /// Returns the ordinal of an index, unless the file lacks it or has failed.
    pub(crate) fn ordinal(&self, index: IndexId) -> Option<usize> {
        self.ids.binary_search(&index).ok().filter(|_| self.failure().is_none())
    }

    /// Returns the ordinal of an index that the file is known to have.
    pub(super) fn expect_ordinal(&self, index: IndexId) -> Result<usize> {
        self.ids.binary_search(&index).map_err(|_| Error::invalid("index file lacks the index"))
    }

    /// Converts a row id of the inverted file to a segment and its row id. The ids of each segment
    /// begin at a multiple of [`WORD_ROWS`].
    pub(super) fn split_row_id(&self, mut row_id: u32) -> (usize, u32) {
        let last = self.segments.len().saturating_sub(1);
        for (number, segment) in self.segments.iter().enumerate().take(last) {
            let ids = segment.row_count.unwrap_or(0).div_ceil(WORD_ROWS).saturating_mul(WORD_ROWS);
            let Some(rest) = row_id.checked_sub(ids) else { return (number, row_id) };
            row_id = rest;
        }
        (last, row_id)
    }

    fn find(
        &self,
        blocks: &dyn BlockAccess,
        segment: usize,
        position: Vec<u8>,
    ) -> Result<Option<Slice>, ReadStop> {
        let end = [&position, &[0][..]].concat();
        first_value(&mut self.sstable.cursor(), blocks, segment, position..end)
    }

    /// Returns the postings of a term, if the segment has it.
    pub(super) fn postings(
        &self,
        blocks: &dyn BlockAccess,
        segment: usize,
        ordinal: usize,
        term: &[u8],
    ) -> Result<Option<Slice>, ReadStop> {
        self.find(blocks, segment, term_position(ordinal, truncate_term(term)))
    }

    pub(super) fn summary(
        &self,
        blocks: &dyn BlockAccess,
        segment: usize,
        summary: Summary<'_>,
    ) -> Result<Slice, ReadStop> {
        let value = self.find(blocks, segment, summary.position())?;
        Ok(value.ok_or_else(|| Error::corrupt("index segment lacks a summary"))?)
    }

    /// Returns a summary that consists of postings.
    pub(super) fn summary_rows(
        &self,
        blocks: &dyn BlockAccess,
        segment: usize,
        summary: Summary<'_>,
    ) -> Result<RowSet, ReadStop> {
        let row_count = self.segments.get(segment).and_then(|segment| segment.row_count);
        let mut rows = RowSet::empty(row_count.unwrap_or(0));
        read_postings(&self.summary(blocks, segment, summary)?, &mut rows)?;
        Ok(rows)
    }

    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    /// Takes the file out of service and requests a rebuild, unless `error` is only a shortage.
    pub(crate) fn fail(&self, error: Error) {
        if !error.kind().is_shortage() && self.failure.set(error).is_ok() {
            self.worklists.request_index_build(self.sstable.header().table);
        }
    }

    /// Returns the root of a vector index.
    pub(super) fn root(&self, blocks: &dyn BlockAccess, id: PagesId) -> Result<Slice, ReadStop> {
        let key = id.page_partition(ROOT_PAGE);
        let header = self.sstable.cursor().seek_without_filter(blocks, &key)?;
        let row = header.and_then(|header| header.static_row);
        Ok(value_of(&row.ok_or_else(|| Error::corrupt("index file lacks a vector index"))?)?)
    }

    /// Returns the memory held outside the block cache, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let keys = self.segments.iter().map(|segment| segment.first_key.heap_bytes());
        self.sstable.heap_bytes() + keys.sum::<usize>()
    }
}

/// Reads the values in a range of one partition. Blocks on disk I/O.
fn read_values(sstable: &Arc<SsTable>, token: i64, range: &PositionRange) -> Result<Vec<Slice>> {
    let mut cursor = sstable.cursor();
    let blocks = BlockingAccess::new(None);
    let mut read = || {
        seek(&mut cursor, &blocks, token, range)?;
        let mut values = Vec::new();
        while let Some((_, value)) = next_value(&mut cursor, &blocks)? {
            values.push(value);
        }
        Ok(values)
    };
    read().map_err(|stop: ReadStop| stop.into_error(sstable))
}

/// Positions `cursor` at the start of a range of one partition.
pub(super) fn seek(
    cursor: &mut SsTableCursor,
    blocks: &dyn BlockAccess,
    token: i64,
    range: &PositionRange,
) -> Result<(), ReadStop> {
    if cursor.seek_without_filter(blocks, &partition_key(token))?.is_none() {
        return Err(Error::corrupt("index file lacks a segment or its catalog").into());
    }
    cursor.slice(range, false);
    Ok(())
}

/// Returns the first value in a range of a segment.
fn first_value(
    cursor: &mut SsTableCursor,
    blocks: &dyn BlockAccess,
    segment: usize,
    range: std::ops::Range<Vec<u8>>,
) -> Result<Option<Slice>, ReadStop> {
    seek(
        cursor,
        blocks,
        segment as i64,
        &PositionRange::new(range.start.into(), range.end.into()),
    )?;
    Ok(next_value(cursor, blocks)?.map(|(_, value)| value))
}

/// Returns the position and value of the cursor's next row.
pub(super) fn next_value(
    cursor: &mut SsTableCursor,
    blocks: &dyn BlockAccess,
) -> Result<Option<(Slice, Slice)>, ReadStop> {
    let Some(Unfiltered::Row { position, row }) = cursor.next(blocks)? else { return Ok(None) };
    Ok(Some((position, value_of(&row)?)))
}

/// Returns the value of a row's only cell.
#[inline]
fn value_of(row: &Slice) -> Result<Slice> {
    let Some(Entry::Cell(cell)) = RowRef::parse(row)?.entries().next().transpose()? else {
        return Err(Error::corrupt("index file has a row without a value"));
    };
    Ok(row.slice_ref(cell.value))
}

/// Decodes one or more delta-encoded keys.
pub(super) fn decode_keys(bytes: Slice) -> Result<Vec<RowKey>> {
    let mut block = KeyBlock::new(bytes);
    let mut keys = Vec::new();
    while let Some(key) = block.key(block.next.0)? {
        keys.push(key);
    }
    if keys.is_empty() {
        return Err(Error::corrupt("index file has an empty list of keys"));
    }
    Ok(keys)
}

/// Sequential access to delta-encoded keys.
struct KeyBlock {
    bytes: Slice,
    /// The number of the next key, its offset, and the token of the key before it.
    next: (u32, usize, Token),
}

impl KeyBlock {
    const START: (u32, usize, Token) = (0, 0, Token(0));

    fn new(bytes: Slice) -> KeyBlock {
        KeyBlock { bytes, next: KeyBlock::START }
    }

    /// Returns `None` if the block has fewer keys.
    fn key(&mut self, number: u32) -> Result<Option<RowKey>> {
        let (mut current, offset, mut previous) =
            if number >= self.next.0 { self.next } else { KeyBlock::START };
        let mut reader = Reader::new(&self.bytes);
        reader.skip(offset)?;
        while !reader.is_empty() {
            let (token, key, position) = read_key(&mut reader, previous)?;
            (current, previous) = (current + 1, token);
            if current > number {
                self.next = (current, reader.position(), token);
                let partition = PartitionKey { token, key: self.bytes.slice_ref(key) };
                return Ok(Some(RowKey { partition, position: self.bytes.slice_ref(position) }));
            }
        }
        Ok(None)
    }
}

/// Resolves row ids to keys, retaining the last key block.
pub(super) struct KeyReader {
    pub(super) file: Arc<IndexFile>,
    cursor: SsTableCursor,
    /// The segment, block number and contents of the last block read.
    block: Option<(usize, u32, KeyBlock)>,
    /// The segment and contents of the last block starts read.
    block_starts: Option<(usize, BlockStarts)>,
}

impl KeyReader {
    pub(super) fn new(file: Arc<IndexFile>) -> KeyReader {
        KeyReader { cursor: file.sstable.cursor(), file, block: None, block_starts: None }
    }

    /// Passes the block starts of a segment to `search`.
    pub(super) fn search_block_starts<T>(
        &mut self,
        segment: usize,
        access: &mut ReadAccess<'_>,
        search: impl FnOnce(&BlockStarts) -> Result<T>,
    ) -> Result<T, Suspend> {
        let starts = match &mut self.block_starts {
            Some((number, starts)) if *number == segment => &*starts,
            slot => {
                let range = key_block_position(BLOCK_STARTS)..term_position(0, &[]);
                let read = |blocks: &dyn BlockAccess| {
                    first_value(&mut self.cursor, blocks, segment, range)
                };
                let bytes = access.read_index(&self.file, read)?.unwrap_or_default();
                access.budget.spend(4);
                &slot.insert((segment, BlockStarts(bytes))).1
            }
        };
        access.read_index(&self.file, |_| Ok(search(starts)?))
    }

    /// Returns the key of a row id that the file refers to.
    pub(super) fn key(
        &mut self,
        segment: usize,
        row_id: u32,
        access: &mut ReadAccess<'_>,
    ) -> Result<RowKey, Suspend> {
        let key = self.find_key(segment, row_id, access)?;
        let missing = || Error::corrupt("index file has a row id without a key").into();
        access.read_index(&self.file, |_| key.ok_or_else(missing))
    }

    /// Returns the key of a row id, or `None` if the segment has fewer rows.
    pub(super) fn find_key(
        &mut self,
        segment: usize,
        row_id: u32,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<RowKey>, Suspend> {
        let number = row_id / BLOCK_KEYS;
        let block = match &mut self.block {
            Some((s, n, block)) if (*s, *n) == (segment, number) => block,
            slot => {
                let range = key_block_position(number)..key_block_position(number + 1);
                let read = |blocks: &dyn BlockAccess| {
                    first_value(&mut self.cursor, blocks, segment, range)
                };
                let bytes = access.read_index(&self.file, read)?.unwrap_or_default();
                access.budget.spend(4);
                &mut slot.insert((segment, number, KeyBlock::new(bytes))).2
            }
        };
        access.read_index(&self.file, |_| Ok(block.key(row_id % BLOCK_KEYS)?))
    }
}
