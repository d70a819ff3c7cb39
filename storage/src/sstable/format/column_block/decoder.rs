//! Reads a column block. Each stream is decoded when it is first used.

use std::cell::{Cell, OnceCell};
use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Reader};

use super::super::data_block::{DataBlock, read_deletion, read_deletion_if};
use super::super::data_builder::{PARTITION_DELETION, PARTITION_STATIC_ROW};
use super::super::murmur3::murmur3_token;
use super::column::{CellTimes, Cells, distinct_kinds};
use super::encoder::BlockEntries;
use super::kind::{CellField, MARKER, WHOLE_ROW, is_cell_kind, is_row_kind};
use super::{
    BLOCK_FLAGS, CONTINUED, CONTINUES, Dictionary, HAS_EXPIRY, HAS_KINDS, OPEN_DELETION,
    ROW_BLOCK_BYTES_MAX, SLOTS_MAX, STRING_BYTES_MAX, USES_DICTIONARY, integers, read_count,
    strings,
};
use crate::model::memory::prefetch_slice;
use crate::model::{
    ColumnId, ColumnSet, ColumnVector, Deletion, PartitionKeyRef, Slice, Token, ValueBounds,
};

const MISSING_VALUE: CodecError = CodecError { offset: 0, expected: "column block lacks a value" };

/// Returns whether the column block `content` can only be decoded with its file's dictionary.
pub(crate) fn needs_dictionary(content: &[u8]) -> bool {
    content.first().is_some_and(|flags| flags & USES_DICTIONARY != 0)
}

/// Strings with one value for each partition, or for each entry.
#[derive(Default)]
struct KeyStream {
    range: Range<usize>,
    values: OnceCell<ColumnVector>,
}

impl KeyStream {
    fn read(reader: &mut Reader<'_>) -> Result<KeyStream, CodecError> {
        Ok(KeyStream { range: read_range(reader)?, values: OnceCell::new() })
    }

    fn decoded(values: ColumnVector) -> KeyStream {
        KeyStream { range: 0..0, values: values.into() }
    }
}

/// The place of a column in its block.
pub(super) struct BlockColumn {
    pub(super) id: ColumnId,
    /// The flags that any of its kinds has, including `MORE_KINDS`.
    pub(super) flags: u8,
    /// Whether the reader needs the values.
    pub(super) is_selected: bool,
    range: Range<usize>,
    cells: OnceCell<Box<Cells>>,
}

/// One reader's view of a data block, by columns. Partitions and entries are addressed by index.
#[derive(Default)]
pub(crate) struct ColumnBlock {
    content: Slice,
    dictionary: Option<Arc<Dictionary>>,
    flags: u8,
    pub(super) row_block_bytes: usize,
    entry_count: usize,
    /// The entries whose times and values may be read.
    window: Range<usize>,
    last_position: Slice,
    open_deletion: Deletion,
    pub(super) first_expiry: i64,
    /// The index after each partition's last entry.
    partition_ends: Vec<i64>,
    keys: KeyStream,
    /// Empty if every token is the Murmur3 token of its key.
    tokens: Vec<i64>,
    headers: Option<KeyStream>,
    positions: KeyStream,
    pub(super) rows: Cells,
    has_markers: bool,
    /// In ascending order of their ids.
    pub(super) columns: Vec<BlockColumn>,
    /// The length of the strings decoded so far, which [`STRING_BYTES_MAX`] bounds.
    string_bytes: Cell<usize>,
}

impl ColumnBlock {
    /// Decodes the structure of a column block, but none of its keys or values.
    pub(crate) fn parse(
        content: &Slice,
        dictionary: Option<Arc<Dictionary>>,
    ) -> Result<ColumnBlock, CodecError> {
        content.chunks(256).take(16).for_each(prefetch_slice);
        let reader = &mut Reader::new(content);
        let flags = reader.u8()?;
        if flags & !BLOCK_FLAGS != HAS_KINDS {
            return Err(reader.error("invalid flags of a column block"));
        }
        let row_block_bytes = read_count(reader, ROW_BLOCK_BYTES_MAX)?;
        let partition_count = read_count(reader, SLOTS_MAX)?;
        let entry_count = read_count(reader, SLOTS_MAX)?;
        let last_position = content.slice_ref(reader.bytes_varint(usize::MAX)?);
        let open_deletion = read_deletion_if(reader, flags & OPEN_DELETION)?;
        let first_expiry = if flags & HAS_EXPIRY != 0 { reader.varint()? as i64 } else { i64::MAX };
        let keys = KeyStream::read(reader)?;
        let tokens = match reader.bytes_varint(usize::MAX)? {
            [] => Vec::new(),
            stream => integers::decode(&mut Reader::new(stream), partition_count)?,
        };
        let headers = Some(KeyStream::read(reader)?).filter(|stream| !stream.range.is_empty());
        let entry_counts = &mut Reader::new(reader.bytes_varint(usize::MAX)?);
        let entry_counts = integers::decode(entry_counts, partition_count)?;
        let positions = KeyStream::read(reader)?;
        let rows = Cells::parse(content, read_range(reader)?, entry_count, is_row_kind)?;
        Ok(ColumnBlock {
            columns: read_columns(content, reader, SLOTS_MAX / entry_count.max(1))?,
            partition_ends: to_ends(entry_counts, entry_count)?,
            content: content.clone(),
            dictionary,
            flags,
            row_block_bytes,
            entry_count,
            window: 0..entry_count,
            last_position,
            open_deletion,
            first_expiry,
            keys,
            tokens,
            headers,
            positions,
            has_markers: rows.has_kind(MARKER),
            rows,
            string_bytes: Cell::new(0),
        })
    }

    /// Presents a row block as a column block whose rows are all stored whole.
    pub(crate) fn from_row_block(data: &DataBlock) -> Result<ColumnBlock, CodecError> {
        let entries = BlockEntries::read(data)?;
        let entry_count = entries.rows.len();
        let mut markers = entries.markers.iter().flatten();
        let mut kinds = Vec::with_capacity(entry_count);
        let mut whole_entries = ColumnVector::with_capacity(entry_count, data.content().len());
        for row in entries.rows {
            kinds.push(if row.is_some() { WHOLE_ROW } else { MARKER });
            whole_entries.push(row.map(|range| data.bytes(range)).or_else(|| markers.next()));
        }
        let has_headers = entries.headers.stored_bytes() > 0;
        Ok(ColumnBlock {
            flags: entries.flags,
            entry_count,
            window: 0..entry_count,
            last_position: Slice::copy(entries.positions.last().unwrap_or_default()),
            open_deletion: entries.open_deletion,
            first_expiry: i64::MAX,
            partition_ends: to_ends(entries.entry_counts, entry_count)?,
            keys: KeyStream::decoded(entries.keys),
            tokens: entries.tokens,
            headers: has_headers.then(|| KeyStream::decoded(entries.headers)),
            positions: KeyStream::decoded(entries.positions),
            rows: Cells::of_whole_entries(kinds, whole_entries),
            has_markers: entries.markers.len() > 0,
            ..ColumnBlock::default()
        })
    }

    /// Limits the decoding of times and values to `entries`, for a reader that needs few. It must
    /// precede any such decoding.
    pub(crate) fn narrow(&mut self, entries: Range<usize>) {
        debug_assert!(self.rows.times.get().is_none(), "the times of other entries are decoded");
        self.window = entries;
    }

    /// Ends the effect of [`ColumnBlock::narrow`], unless its entries include `entries`.
    pub(crate) fn widen_for(&mut self, entries: &Range<usize>) {
        if self.window.start <= entries.start && entries.end <= self.window.end {
            return;
        }
        self.window = 0..self.entry_count;
        self.rows.times.take();
        *self.string_bytes.get_mut() = 0;
        for cells in self.columns.iter_mut().filter_map(|column| column.cells.get_mut()) {
            cells.times.take();
            let [.., values] = &cells.streams;
            if strings::is_decoded_in_part(self.content.get(values.clone()).unwrap_or_default()) {
                cells.values.take();
            }
        }
    }

    fn stream(&self, range: &Range<usize>) -> &[u8] {
        self.content.get(range.clone()).unwrap_or_default()
    }

    /// Returns whether `test` holds for any kind of a column, without decoding those of its entries.
    pub(super) fn has_kind(&self, column: &BlockColumn, test: impl Fn(u8) -> bool) -> bool {
        let kinds = distinct_kinds(self.stream(&column.range), is_cell_kind);
        kinds.is_ok_and(|kinds| kinds.iter().any(|kind| test(*kind)))
    }

    #[inline(always)]
    pub(super) fn cells<'a>(&self, column: &'a BlockColumn) -> Result<&'a Cells, CodecError> {
        match column.cells.get() {
            Some(cells) => Ok(cells),
            None => self.parse_cells(column),
        }
    }

    #[inline(never)]
    fn parse_cells<'a>(&self, column: &'a BlockColumn) -> Result<&'a Cells, CodecError> {
        let cells =
            Cells::parse(&self.content, column.range.clone(), self.entry_count, is_cell_kind)?;
        Ok(column.cells.get_or_init(|| Box::new(cells)))
    }

    #[inline(always)]
    pub(super) fn times<'a>(&self, cells: &'a Cells) -> Result<&'a CellTimes, CodecError> {
        if let Some(times) = cells.times.get() {
            return Ok(times);
        }
        let times = cells.decode_times(&self.content, self.entry_count, &self.window)?;
        Ok(cells.times.get_or_init(|| times))
    }

    #[inline(always)]
    pub(super) fn cell_values<'a>(&self, cells: &'a Cells) -> Result<&'a ColumnVector, CodecError> {
        match cells.values.get() {
            Some(values) => Ok(values),
            None => self.decode_values(cells, &self.window),
        }
    }

    #[inline(never)]
    fn decode_values<'a>(
        &self,
        cells: &'a Cells,
        entries: &Range<usize>,
    ) -> Result<&'a ColumnVector, CodecError> {
        let [.., range] = &cells.streams;
        if range.is_empty() {
            return Ok(ColumnVector::EMPTY);
        }
        let all = 0..self.entry_count;
        let entries = if strings::is_decoded_in_part(self.stream(range)) { entries } else { &all };
        let (count, wanted) = cells.locate(CellField::Value, self.entry_count, entries);
        let mut values = self.decode_strings(range, count, wanted)?;
        values.rearrange(|spans, null| cells.spread(CellField::Value, entries, spans, null));
        Ok(cells.values.get_or_init(|| values))
    }

    fn decode_strings(
        &self,
        range: &Range<usize>,
        count: usize,
        wanted: Range<usize>,
    ) -> Result<ColumnVector, CodecError> {
        let decoded_bytes = self.string_bytes.get();
        let reader = &mut Reader::new(self.stream(range));
        let bytes_max = STRING_BYTES_MAX - decoded_bytes;
        let (mut values, bytes) =
            strings::decode(reader, count, wanted, bytes_max, self.dictionary.as_deref())?;
        self.string_bytes.set(decoded_bytes + bytes);
        values.pad();
        Ok(values)
    }

    #[inline(always)]
    fn key_values<'a>(
        &self,
        stream: &'a KeyStream,
        count: usize,
    ) -> Result<&'a ColumnVector, CodecError> {
        if let Some(values) = stream.values.get() {
            return Ok(values);
        }
        let values = self.decode_strings(&stream.range, count, 0..count)?;
        Ok(stream.values.get_or_init(|| values))
    }

    /// Returns whether an entry is a marker, or a row that is not split into columns.
    #[inline(always)]
    pub(crate) fn is_whole(&self, entry: usize) -> bool {
        CellField::Value.is_in(self.rows.kind(entry))
    }

    /// Returns an entry that is stored whole.
    #[inline]
    pub(crate) fn whole_entry(&self, entry: usize) -> Result<&[u8], CodecError> {
        let values = match self.rows.values.get() {
            Some(values) => values,
            // The markers of earlier entries decide which range tombstone is open.
            None => self.decode_values(&self.rows, &(0..self.entry_count))?,
        };
        values.get(entry).ok_or(MISSING_VALUE)
    }

    /// Returns whether the last partition continues in the next block.
    pub(crate) fn continues(&self) -> bool {
        self.flags & CONTINUES != 0
    }

    /// Returns whether the first partition has its header in an earlier block.
    pub(crate) fn is_continuation(&self) -> bool {
        self.flags & CONTINUED != 0
    }

    /// Returns whether any partition has a deletion or a static row.
    pub(crate) fn has_headers(&self) -> bool {
        self.headers.is_some()
    }

    /// Returns the size of the rows, or 0 if the block was made from a row block.
    pub(crate) fn row_block_bytes(&self) -> usize {
        self.row_block_bytes
    }

    pub(crate) fn partition_count(&self) -> usize {
        self.partition_ends.len()
    }

    pub(crate) fn entry_count(&self) -> usize {
        self.entry_count
    }

    /// Returns the entries of a partition.
    #[inline]
    pub(crate) fn entries(&self, partition: usize) -> Range<usize> {
        let end_of = |index: usize| self.partition_ends.get(index).map_or(0, |end| *end as usize);
        end_of(partition.wrapping_sub(1))..end_of(partition)
    }

    /// Returns the partition of an entry.
    #[inline]
    pub(crate) fn partition_of(&self, entry: usize) -> usize {
        // Many tables have one row in each partition.
        if self.entries(entry).contains(&entry) {
            return entry;
        }
        self.partition_ends.partition_point(|end| *end as usize <= entry)
    }

    /// Returns the key of a partition, without computing its token.
    #[inline]
    pub(crate) fn key_bytes(&self, partition: usize) -> Result<&[u8], CodecError> {
        self.key_values(&self.keys, self.partition_count())?.get(partition).ok_or(MISSING_VALUE)
    }

    /// Returns the token of a partition, unless it is the Murmur3 token of its key.
    #[inline]
    pub(super) fn stored_token(&self, partition: usize) -> Option<Token> {
        self.tokens.get(partition).copied().map(Token)
    }

    #[inline]
    pub(crate) fn key(&self, partition: usize) -> Result<PartitionKeyRef<'_>, CodecError> {
        let key = self.key_bytes(partition)?;
        let token = self.stored_token(partition).unwrap_or_else(|| murmur3_token(key));
        Ok(PartitionKeyRef { token, key })
    }

    /// Returns the deletion and the static row of a partition.
    #[inline]
    pub(crate) fn header(&self, partition: usize) -> Result<(Deletion, Option<&[u8]>), CodecError> {
        let Some(headers) = &self.headers else { return Ok((Deletion::NONE, None)) };
        let bytes = self.key_values(headers, self.partition_count())?.get(partition);
        let Some((flags, rest)) = bytes.ok_or(MISSING_VALUE)?.split_first() else {
            return Ok((Deletion::NONE, None));
        };
        let mut reader = Reader::new(rest);
        let deletion = read_deletion_if(&mut reader, flags & PARTITION_DELETION)?;
        Ok((deletion, (flags & PARTITION_STATIC_ROW != 0).then_some(reader.rest())))
    }

    /// Returns the positions of all entries. There must be some.
    #[inline]
    pub(crate) fn positions(&self) -> Result<&ColumnVector, CodecError> {
        self.key_values(&self.positions, self.entry_count)
    }

    /// Returns the position of an entry. That of the last one needs no decoding.
    #[inline]
    pub(crate) fn position(&self, entry: usize) -> Result<&[u8], CodecError> {
        if entry + 1 == self.entry_count {
            return Ok(&self.last_position);
        }
        self.positions()?.get(entry).ok_or(MISSING_VALUE)
    }

    /// Returns the range tombstones before and after an entry, if it is a marker.
    #[inline]
    pub(crate) fn marker(&self, entry: usize) -> Result<Option<(Deletion, Deletion)>, CodecError> {
        if self.rows.kind(entry) != MARKER {
            return Ok(None);
        }
        let mut reader = Reader::new(self.whole_entry(entry)?);
        Ok(Some((read_deletion(&mut reader)?, read_deletion(&mut reader)?)))
    }

    /// Returns the range tombstone that is open in `partition` just before the entry `next`.
    #[inline]
    pub(crate) fn open_deletion(
        &self,
        partition: usize,
        next: usize,
    ) -> Result<Deletion, CodecError> {
        if self.has_markers {
            for entry in (self.entries(partition).start..next).rev() {
                if let Some((_, after)) = self.marker(entry)? {
                    return Ok(after);
                }
            }
        }
        Ok(if partition == 0 { self.open_deletion } else { Deletion::NONE })
    }

    /// Makes [`ColumnBlock::write_row`] leave the values of other single-cell columns empty.
    pub(crate) fn select(&mut self, columns: &ColumnSet) {
        for column in &mut self.columns {
            column.is_selected = columns.contains(column.id);
        }
    }

    fn find_cells(&self, id: ColumnId) -> Result<Option<&Cells>, CodecError> {
        let index = self.columns.binary_search_by_key(&id, |column| column.id).ok();
        index.and_then(|index| self.columns.get(index)).map(|column| self.cells(column)).transpose()
    }

    /// Returns the stored value of a column in each entry, whether or not it is live.
    pub(crate) fn values(&self, column: ColumnId) -> Result<&ColumnVector, CodecError> {
        self.find_cells(column)?.map_or(Ok(ColumnVector::EMPTY), |cells| self.cell_values(cells))
    }

    /// Returns bounds of a column's [values](ColumnBlock::values), if they are stored.
    pub(crate) fn bounds(&self, column: ColumnId) -> Result<Option<ValueBounds>, CodecError> {
        match self.find_cells(column)? {
            Some(Cells { streams: [.., values], .. }) if !values.is_empty() => {
                strings::bounds(&mut Reader::new(self.stream(values)))
            }
            _ => Ok(None),
        }
    }
}

/// Returns the place of the bytes that follow a length.
#[inline]
fn read_range(reader: &mut Reader<'_>) -> Result<Range<usize>, CodecError> {
    let len = reader.bytes_varint(usize::MAX)?.len();
    Ok(reader.position() - len..reader.position())
}

fn read_columns(
    content: &[u8],
    reader: &mut Reader<'_>,
    count_max: usize,
) -> Result<Vec<BlockColumn>, CodecError> {
    let count = read_count(reader, count_max.min(reader.remaining()))?;
    let mut columns = Vec::with_capacity(count);
    let mut next_id = 0_u64;
    for _ in 0..count {
        let id = u32::try_from(next_id.saturating_add(reader.varint()?));
        let id = id.map_err(|_| reader.error("column id"))?;
        next_id = u64::from(id) + 1;
        let range = read_range(reader)?;
        let kinds = distinct_kinds(content.get(range.clone()).unwrap_or_default(), is_cell_kind)?;
        let flags = kinds.iter().fold(0, |flags, kind| flags | kind);
        let cells = OnceCell::new();
        columns.push(BlockColumn { id: ColumnId(id), flags, is_selected: true, range, cells });
    }
    Ok(columns)
}

/// Replaces the number of entries in each partition with the index after its last one.
fn to_ends(mut counts: Vec<i64>, entry_count: usize) -> Result<Vec<i64>, CodecError> {
    let mut end = 0_u64;
    for count in &mut counts {
        end = end.saturating_add(*count as u64);
        *count = end as i64;
    }
    if counts.is_empty() || end != entry_count as u64 {
        return Err(CodecError { offset: 0, expected: "invalid number of partitions or entries" });
    }
    Ok(counts)
}
