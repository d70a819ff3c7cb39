//! Splits a row block into streams, and encodes them.

use std::ops::Range;

use helenus_platform::codec::{CodecError, Put, Reader, varint_len};

use super::super::data_block::{DataBlock, EntryBody};
use super::super::data_builder::{
    PARTITION_DELETION, PARTITION_STATIC_ROW, RUN_ENTRIES, put_deletion,
};
use super::shape::{EXPIRING_ROW, MARKER, MULTI_CELL, ROW_LIFETIME, SIMPLE_CELL_FLAGS, WHOLE_ROW};
use super::strings::{self, StringKind};
use super::{
    CONTINUED, CONTINUES, CellField, ColumnSizes, HAS_EXPIRY, HAS_TOMBSTONES, OPEN_DELETION,
    ROW_BLOCK_BYTES_MAX, SLOTS_MAX, STRING_BYTES_MAX, StreamId, TextCompressor, USES_DICTIONARY,
    integers, local_time_base,
};
use crate::model::row::{
    COLUMN_DELETION, EXPIRING, LIVENESS, ORIGINAL_PATH, PATH, SAME_TIMESTAMP, TOMBSTONE,
};
use crate::model::{ColumnId, ColumnVector, Deletion};

/// Few entries of a row block are smaller.
const SMALL_ENTRY_BYTES: usize = 24;

/// The partitions and entries of a row block, as sequences. The rows are not split yet.
#[derive(Default)]
pub(super) struct BlockEntries {
    pub(super) flags: u8,
    pub(super) open_deletion: Deletion,
    pub(super) keys: ColumnVector,
    /// Empty if the tokens follow from the keys.
    pub(super) tokens: Vec<i64>,
    pub(super) headers: ColumnVector,
    pub(super) entry_counts: Vec<i64>,
    pub(super) positions: ColumnVector,
    /// Each entry's bytes in the row block, or `None` for a marker.
    pub(super) rows: Vec<Option<Range<usize>>>,
    pub(super) markers: ColumnVector,
}

impl BlockEntries {
    pub(super) fn read(block: &DataBlock) -> Result<BlockEntries, CodecError> {
        let bytes = block.content().len();
        let partitions = block.partition_count();
        let mut entries = BlockEntries {
            keys: ColumnVector::with_capacity(partitions, bytes / 2),
            headers: ColumnVector::with_capacity(partitions, 0),
            entry_counts: Vec::with_capacity(partitions),
            positions: ColumnVector::with_capacity(bytes / SMALL_ENTRY_BYTES, bytes / 2),
            rows: Vec::with_capacity(bytes / SMALL_ENTRY_BYTES),
            ..BlockEntries::default()
        };
        if block.continues() {
            entries.flags |= CONTINUES;
        }
        let mut scratch = Vec::new();
        let mut position = Vec::new();
        for index in 0..block.partition_count() {
            let partition = block.partition(index)?;
            if partition.is_continuation {
                entries.flags |= CONTINUED;
            }
            entries.keys.push(Some(block.bytes(partition.key)));
            if block.stores_tokens() {
                entries.tokens.push(block.token(index)?.0);
            }
            let static_row = partition.static_row.map(|range| block.bytes(range));
            encode_header(partition.deletion, static_row, &mut scratch);
            entries.headers.push(Some(&scratch));

            let first_entry = entries.rows.len();
            let mut offset = partition.entries_start;
            while offset < partition.end {
                let entry = block.entry(offset, partition.end)?;
                offset = entry.next_offset;
                if entries.rows.is_empty() && !entry.open_deletion.is_none() {
                    entries.flags |= OPEN_DELETION;
                    entries.open_deletion = entry.open_deletion;
                }
                position.truncate(entry.shared_len);
                position.extend_from_slice(block.bytes(entry.position_suffix));
                entries.positions.push(Some(&position));
                if entries.positions.stored_bytes() > RUN_ENTRIES * bytes {
                    return Err(CodecError { offset, expected: "run of entries is too long" });
                }
                match entry.body {
                    EntryBody::Row(range) => entries.rows.push(Some(range)),
                    EntryBody::Marker { before, after } => {
                        scratch.clear();
                        put_deletion(&mut scratch, before);
                        put_deletion(&mut scratch, after);
                        entries.markers.push(Some(&scratch));
                        entries.rows.push(None);
                    }
                }
            }
            entries.entry_counts.push((entries.rows.len() - first_entry) as i64);
        }
        Ok(entries)
    }
}

/// Replaces `out` with a value of [`StreamId::HEADERS`].
#[inline]
fn encode_header(deletion: Deletion, static_row: Option<&[u8]>, out: &mut Vec<u8>) {
    out.clear();
    let static_flag = if static_row.is_some() { PARTITION_STATIC_ROW } else { 0 };
    if !deletion.is_none() {
        out.put_u8(PARTITION_DELETION | static_flag);
        put_deletion(out, deletion);
    } else if static_row.is_some() {
        out.put_u8(static_flag);
    }
    if let Some(row) = static_row {
        out.put_bytes(row);
    }
}

/// The fields of a row's header, or of one of its columns.
#[derive(Clone, Copy, Default)]
struct Fields<'a> {
    column: u32,
    flags: u8,
    timestamp: i64,
    ttl: i64,
    /// The expiry or the local deletion time. Of a multi-cell column, the earliest expiry.
    time: i64,
    value: &'a [u8],
}

/// Reads a varint, unless encoding it again would change its bytes.
#[inline(always)]
fn read_shortest(reader: &mut Reader<'_>) -> Option<u64> {
    let remaining = reader.remaining();
    let value = reader.varint().ok()?;
    let len = remaining - reader.remaining();
    (len == 1 || len == varint_len(value)).then_some(value)
}

#[inline(always)]
fn read_string<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let len = read_shortest(reader)?;
    reader.bytes(usize::try_from(len).ok()?).ok()
}

/// Returns the header of `row`, and replaces `cells` with its columns. Returns `None` if the row
/// must be stored whole.
fn split_row<'a>(row: &'a [u8], cells: &mut Vec<Fields<'a>>) -> Option<Fields<'a>> {
    cells.clear();
    let reader = &mut Reader::new(row);
    let flags = reader.u8().ok().filter(|flags| matches!(*flags, 0 | LIVENESS | EXPIRING_ROW))?;
    let mut header = Fields { flags, timestamp: reader.i64_le().ok()?, ..Fields::default() };
    if flags & LIVENESS != 0 && reader.u8().ok()? != 0 {
        return None;
    }
    if flags == EXPIRING_ROW {
        header.ttl = read_shortest(reader)? as i64;
        header.time = read_shortest(reader)? as i64;
    }
    let mut column = 0_u32;
    while !reader.is_empty() {
        column = column.checked_add(u32::try_from(read_shortest(reader)?).ok()?)?;
        let start = reader.position();
        let mut cell = read_entry(reader)?;
        // A column id that differs by zero introduces another entry of the same column.
        if cell.flags & !SIMPLE_CELL_FLAGS != 0 || reader.rest().first() == Some(&0) {
            cell = read_multi_cell(cell, reader)?;
            cell.value = row.get(start..reader.position())?;
        } else if cell.flags & EXPIRING != 0
            && flags == EXPIRING_ROW
            && (cell.ttl, cell.time) == (header.ttl, header.time)
        {
            cell.flags |= ROW_LIFETIME;
        }
        cells.push(Fields { column, ..cell });
    }
    Some(header)
}

/// Reads an entry of a row, after its column id.
#[inline(always)]
fn read_entry<'a>(reader: &mut Reader<'a>) -> Option<Fields<'a>> {
    let flags = reader.u8().ok()?;
    let mut cell = Fields { flags, ..Fields::default() };
    if flags != SAME_TIMESTAMP {
        if flags & SAME_TIMESTAMP == 0 {
            let zigzag = read_shortest(reader)?;
            cell.timestamp = (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
        }
        if flags & EXPIRING != 0 {
            cell.ttl = read_shortest(reader)? as i64;
        }
        if flags & (EXPIRING | TOMBSTONE | COLUMN_DELETION) != 0 {
            cell.time = read_shortest(reader)? as i64;
        }
        for _ in 0..(flags & (PATH | ORIGINAL_PATH)).count_ones() {
            read_string(reader)?;
        }
    }
    if flags & (TOMBSTONE | COLUMN_DELETION) == 0 {
        cell.value = read_string(reader)?;
    }
    Some(cell)
}

/// Reads the entries of a column that follow its first one, and summarizes them all.
fn read_multi_cell<'a>(first: Fields<'a>, reader: &mut Reader<'a>) -> Option<Fields<'a>> {
    let mut column = Fields { flags: MULTI_CELL, time: i64::MAX, ..Fields::default() };
    let mut entry = first;
    loop {
        column.flags |= entry.flags & (TOMBSTONE | EXPIRING);
        if entry.flags & EXPIRING != 0 {
            column.time = column.time.min(entry.time);
        }
        if reader.rest().first() != Some(&0) {
            return Some(column);
        }
        reader.skip(1).ok()?;
        entry = read_entry(reader)?;
    }
}

/// The values of the streams of the rows, or of one column.
#[derive(Default)]
struct FieldValues<'a> {
    timestamps: Vec<i64>,
    ttls: Vec<i64>,
    local_times: Vec<i64>,
    values: Vec<&'a [u8]>,
}

/// The entries of a block, split by field.
#[derive(Default)]
struct SplitEntries<'a> {
    entry_count: usize,
    /// The shape of each run of entries that share one, and the run of each entry.
    run_shapes: ColumnVector,
    runs: Vec<usize>,
    rows: FieldValues<'a>,
    /// In ascending order of their ids.
    columns: Vec<(u32, FieldValues<'a>)>,
    first_expiry: Option<i64>,
    deletion_times: Option<(i64, i64)>,
}

impl<'a> SplitEntries<'a> {
    fn new(block: &'a DataBlock, entries: &'a BlockEntries) -> Option<SplitEntries<'a>> {
        let mut split = SplitEntries { entry_count: entries.rows.len(), ..SplitEntries::default() };
        split.runs.reserve(split.entry_count);
        split.rows.timestamps.reserve(split.entry_count);
        let mut markers = entries.markers.iter();
        let mut cells = Vec::new();
        let mut shape = Vec::new();
        for row in &entries.rows {
            shape.clear();
            let row = row.clone().map(|range| block.bytes(range));
            if let Some(header) = row.and_then(|row| split_row(row, &mut cells)) {
                split.add_row(&header, &cells, &mut shape)?;
            } else {
                shape.push(if row.is_some() { WHOLE_ROW } else { MARKER });
                split.rows.values.push(row.or_else(|| markers.next()?)?);
            }
            if split.runs.last().and_then(|run| split.run_shapes.get(*run)) != Some(&shape) {
                split.run_shapes.push(Some(&shape));
            }
            split.runs.push(split.run_shapes.len() - 1);
        }
        Some(split)
    }

    #[inline]
    fn add_row(
        &mut self,
        header: &Fields<'a>,
        cells: &[Fields<'a>],
        shape: &mut Vec<u8>,
    ) -> Option<()> {
        let local_time = |fields: &Fields<'_>| {
            fields.time.wrapping_sub(local_time_base(header.timestamp, fields.ttl))
        };
        let first_expiry = &mut self.first_expiry;
        let mut add_expiry =
            |time: i64| *first_expiry = Some(first_expiry.unwrap_or(time).min(time));
        shape.push(header.flags);
        self.rows.timestamps.push(header.timestamp);
        if header.flags == EXPIRING_ROW {
            self.rows.ttls.push(header.ttl);
            self.rows.local_times.push(local_time(header));
            add_expiry(header.time);
        }
        let mut index = 0;
        let mut previous_column = 0;
        for cell in cells {
            shape.put_varint(u64::from(cell.column - previous_column));
            shape.push(cell.flags);
            previous_column = cell.column;
            while self.columns.get(index).is_some_and(|(id, _)| *id < cell.column) {
                index += 1;
            }
            if self.columns.get(index).is_none_or(|(id, _)| *id != cell.column) {
                if self.columns.len() * self.entry_count > SLOTS_MAX {
                    return None;
                }
                let values = Vec::with_capacity(self.entry_count);
                self.columns
                    .insert(index, (cell.column, FieldValues { values, ..Default::default() }));
            }
            let (_, column) = self.columns.get_mut(index)?;
            index += 1;

            let is_multi_cell = cell.flags & MULTI_CELL != 0;
            if cell.flags & TOMBSTONE == 0 || is_multi_cell {
                column.values.push(cell.value);
            }
            if cell.flags & (EXPIRING | TOMBSTONE) == EXPIRING {
                add_expiry(cell.time);
            }
            if cell.flags == SAME_TIMESTAMP || is_multi_cell {
                continue;
            }
            if cell.flags & SAME_TIMESTAMP == 0 {
                column.timestamps.push(cell.timestamp);
            }
            if cell.flags & (EXPIRING | ROW_LIFETIME) == EXPIRING {
                column.ttls.push(cell.ttl);
                column.local_times.push(local_time(cell));
            } else if cell.flags & (EXPIRING | TOMBSTONE) == TOMBSTONE {
                column.local_times.push(local_time(cell));
                let (min, max) = self.deletion_times.unwrap_or((cell.time, cell.time));
                self.deletion_times = Some((min.min(cell.time), max.max(cell.time)));
            }
        }
        Some(())
    }
}

/// Appends streams in ascending order of their ids. Its methods return the bytes that they append.
struct StreamWriter<'a> {
    out: &'a mut Vec<u8>,
    compressor: &'a mut TextCompressor,
    stream: Vec<u8>,
    next_id: u64,
    count: usize,
    string_bytes: usize,
}

impl StreamWriter<'_> {
    fn put_integers(&mut self, id: StreamId, values: &[i64]) -> u64 {
        if values.is_empty() {
            return 0;
        }
        integers::encode(values, &mut self.stream);
        self.finish_stream(id)
    }

    fn put_strings(&mut self, id: StreamId, values: &[&[u8]], kind: StringKind) -> u64 {
        if values.is_empty() {
            return 0;
        }
        self.string_bytes += values.iter().map(|value| value.len()).sum::<usize>();
        strings::encode(values, kind, self.compressor, &mut self.stream);
        self.finish_stream(id)
    }

    fn put_keys(&mut self, id: StreamId, values: &ColumnVector) -> u64 {
        let values: Vec<&[u8]> = values.iter().map(Option::unwrap_or_default).collect();
        self.put_strings(id, &values, StringKind::Keys)
    }

    fn put_times(&mut self, id: impl Fn(CellField) -> StreamId, fields: &FieldValues<'_>) -> u64 {
        let mut bytes = self.put_integers(id(CellField::Timestamp), &fields.timestamps);
        bytes += self.put_integers(id(CellField::Ttl), &fields.ttls);
        bytes + self.put_integers(id(CellField::LocalTime), &fields.local_times)
    }

    fn finish_stream(&mut self, id: StreamId) -> u64 {
        let start = self.out.len();
        self.out.put_varint(id.0 - self.next_id);
        self.out.put_bytes_varint(&self.stream);
        self.stream.clear();
        self.next_id = id.0 + 1;
        self.count += 1;
        (self.out.len() - start) as u64
    }
}

/// Replaces `out` with the column block for `block`, and returns the sizes of its parts. Returns
/// `None` if the block has more than `shapes_max` shapes, or exceeds the limits of the format.
pub(crate) fn encode(
    block: &DataBlock,
    shapes_max: usize,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) -> Result<Option<ColumnSizes>, CodecError> {
    if block.content().len() > ROW_BLOCK_BYTES_MAX {
        return Ok(None);
    }
    let entries = BlockEntries::read(block)?;
    let split = SplitEntries::new(block, &entries);
    Ok(split.and_then(|split| encode_split(block, &entries, &split, shapes_max, compressor, out)))
}

fn encode_split(
    block: &DataBlock,
    entries: &BlockEntries,
    split: &SplitEntries<'_>,
    shapes_max: usize,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) -> Option<ColumnSizes> {
    let mut flags = entries.flags;
    out.clear();
    out.put_u8(0);
    out.put_varint(block.content().len() as u64);
    out.put_varint(entries.keys.len() as u64);
    out.put_varint(split.entry_count as u64);
    out.put_bytes_varint(entries.positions.last().unwrap_or_default());
    if flags & OPEN_DELETION != 0 {
        put_deletion(out, entries.open_deletion);
    }
    if let Some(expiry) = split.first_expiry {
        flags |= HAS_EXPIRY;
        out.put_varint(expiry as u64);
    }
    if let Some((min, max)) = split.deletion_times {
        flags |= HAS_TOMBSTONES;
        out.put_varint(min as u64);
        out.put_varint(max.wrapping_sub(min) as u64);
    }
    let run_shapes: Vec<&[u8]> = split.run_shapes.iter().flatten().collect();
    let (shapes, run_numbers) =
        strings::find_distinct(&run_shapes, run_shapes.len().min(shapes_max))?;
    out.put_varint(shapes.len() as u64);
    for shape in shapes {
        out.put_bytes_varint(shape);
    }
    let shape_number = |run: &usize| run_numbers.get(*run).copied();
    let shape_numbers: Vec<i64> = split.runs.iter().map(shape_number).collect::<Option<_>>()?;

    let mut sizes = ColumnSizes { other_bytes: out.len() as u64, ..ColumnSizes::default() };
    compressor.begin_block(block.content().len());
    let stream = Vec::with_capacity(block.content().len());
    let mut writer =
        StreamWriter { out, compressor, stream, next_id: 0, count: 0, string_bytes: 0 };
    sizes.key_bytes += writer.put_keys(StreamId::KEYS, &entries.keys);
    sizes.key_bytes += writer.put_integers(StreamId::TOKENS, &entries.tokens);
    if entries.headers.stored_bytes() > 0 {
        sizes.other_bytes += writer.put_keys(StreamId::HEADERS, &entries.headers);
    }
    sizes.other_bytes += writer.put_integers(StreamId::ENTRY_COUNTS, &entries.entry_counts);
    sizes.other_bytes += writer.put_integers(StreamId::SHAPES, &shape_numbers);
    sizes.clustering_bytes += writer.put_keys(StreamId::POSITIONS, &entries.positions);
    sizes.timestamp_bytes += writer.put_times(StreamId::of_rows, &split.rows);
    let whole_entries = StreamId::of_rows(CellField::Value);
    sizes.other_bytes += writer.put_strings(whole_entries, &split.rows.values, StringKind::Keys);
    for (column, fields) in &split.columns {
        let id = |field| StreamId::of_column(ColumnId(*column), field);
        let mut bytes = writer.put_times(id, fields);
        bytes += writer.put_strings(id(CellField::Value), &fields.values, StringKind::Values);
        sizes.columns.insert(ColumnId(*column), bytes);
    }

    let slots = writer.count * (split.entry_count + entries.keys.len());
    if slots > SLOTS_MAX
        || writer.string_bytes > STRING_BYTES_MAX
        || out.len() > ROW_BLOCK_BYTES_MAX
    {
        return None;
    }
    if compressor.has_used_dictionary {
        flags |= USES_DICTIONARY;
    }
    *out.first_mut()? = flags;
    Some(sizes)
}
