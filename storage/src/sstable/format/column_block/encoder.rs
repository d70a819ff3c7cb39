//! Splits a row block into streams, and encodes them.

use std::ops::Range;

use helenus_platform::codec::{CodecError, Put, Reader, varint_len};

use super::super::data_block::{DataBlock, EntryBody};
use super::super::data_builder::{
    PARTITION_DELETION, PARTITION_STATIC_ROW, RUN_ENTRIES, put_deletion,
};
use super::column::put_kinds;
use super::kind::{
    ABSENT, CELL, EXPIRING_ROW, INSERTED_ROW, MARKER, MULTI_CELL, ROW, ROW_LIFETIME,
    SIMPLE_CELL_FLAGS, WHOLE_ROW,
};
use super::strings::{self, StringKind};
use super::{
    CONTINUED, CONTINUES, ColumnSizes, HAS_EXPIRY, HAS_KINDS, OPEN_DELETION, ROW_BLOCK_BYTES_MAX,
    SLOTS_MAX, STRING_BYTES_MAX, TextCompressor, USES_DICTIONARY, integers, local_time_base,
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

/// Replaces `out` with the deletion and the static row of a partition, or with nothing.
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
    let flags = ROW ^ reader.u8().ok()?;
    if !matches!(flags, ROW | INSERTED_ROW | EXPIRING_ROW) {
        return None;
    }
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
    /// The kind of each entry. A column omits the absent ones after its last cell.
    kinds: Vec<u8>,
    timestamps: Vec<i64>,
    ttls: Vec<i64>,
    local_times: Vec<i64>,
    values: Vec<&'a [u8]>,
}

/// The entries of a block, split by field.
#[derive(Default)]
struct SplitEntries<'a> {
    entry_count: usize,
    rows: FieldValues<'a>,
    /// In ascending order of their ids.
    columns: Vec<(u32, FieldValues<'a>)>,
    first_expiry: Option<i64>,
}

impl<'a> SplitEntries<'a> {
    fn new(block: &'a DataBlock, entries: &'a BlockEntries) -> Option<SplitEntries<'a>> {
        let mut split = SplitEntries { entry_count: entries.rows.len(), ..SplitEntries::default() };
        split.rows.kinds.reserve(split.entry_count);
        split.rows.timestamps.reserve(split.entry_count);
        let mut markers = entries.markers.iter();
        let mut cells = Vec::new();
        for row in &entries.rows {
            let row = row.clone().map(|range| block.bytes(range));
            if let Some(header) = row.and_then(|row| split_row(row, &mut cells)) {
                split.add_row(&header, &cells)?;
            } else {
                split.rows.kinds.push(if row.is_some() { WHOLE_ROW } else { MARKER });
                split.rows.values.push(row.or_else(|| markers.next()?)?);
            }
        }
        for (_, column) in &mut split.columns {
            column.kinds.resize(split.entry_count, ABSENT);
        }
        Some(split)
    }

    #[inline]
    fn add_row(&mut self, header: &Fields<'a>, cells: &[Fields<'a>]) -> Option<()> {
        let local_time = |fields: &Fields<'_>| {
            fields.time.wrapping_sub(local_time_base(header.timestamp, fields.ttl))
        };
        let first_expiry = &mut self.first_expiry;
        let mut add_expiry =
            |time: i64| *first_expiry = Some(first_expiry.unwrap_or(time).min(time));
        let entry = self.rows.kinds.len();
        self.rows.kinds.push(header.flags);
        self.rows.timestamps.push(header.timestamp);
        if header.flags == EXPIRING_ROW {
            self.rows.ttls.push(header.ttl);
            self.rows.local_times.push(local_time(header));
            add_expiry(header.time);
        }
        let mut index = 0;
        for cell in cells {
            while self.columns.get(index).is_some_and(|(id, _)| *id < cell.column) {
                index += 1;
            }
            if self.columns.get(index).is_none_or(|(id, _)| *id != cell.column) {
                if (self.columns.len() + 1) * self.entry_count > SLOTS_MAX {
                    return None;
                }
                let kinds = Vec::with_capacity(self.entry_count);
                let values = Vec::with_capacity(self.entry_count);
                let column = FieldValues { kinds, values, ..FieldValues::default() };
                self.columns.insert(index, (cell.column, column));
            }
            let (_, column) = self.columns.get_mut(index)?;
            index += 1;

            if column.kinds.len() < entry {
                column.kinds.resize(entry, ABSENT);
            }
            column.kinds.push(CELL | cell.flags);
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
            }
        }
        Some(())
    }
}

/// Appends streams, each after its length. Its methods return the bytes that they append.
struct StreamWriter<'a> {
    out: &'a mut Vec<u8>,
    compressor: &'a mut TextCompressor,
    stream: Vec<u8>,
    string_bytes: usize,
}

impl StreamWriter<'_> {
    fn put_integers(&mut self, values: &[i64]) -> u64 {
        if !values.is_empty() {
            integers::encode(values, &mut self.stream);
        }
        self.finish_stream()
    }

    fn put_keys(&mut self, values: &ColumnVector) -> u64 {
        let values: Vec<&[u8]> = values.iter().map(Option::unwrap_or_default).collect();
        self.add_strings(&values, StringKind::Keys);
        self.finish_stream()
    }

    fn put_column(&mut self, column: &FieldValues<'_>, kind: StringKind) -> u64 {
        let kinds = if column.kinds.is_empty() { &[WHOLE_ROW][..] } else { &column.kinds };
        put_kinds(kinds, &mut self.stream);
        for times in [&column.timestamps, &column.ttls, &column.local_times] {
            if !times.is_empty() {
                let mut bytes = Vec::with_capacity(8 * times.len());
                integers::encode(times, &mut bytes);
                self.stream.put_bytes_varint(&bytes);
            }
        }
        self.add_strings(&column.values, kind);
        self.finish_stream()
    }

    fn add_strings(&mut self, values: &[&[u8]], kind: StringKind) {
        if !values.is_empty() {
            self.string_bytes += values.iter().map(|value| value.len()).sum::<usize>();
            strings::encode(values, kind, self.compressor, &mut self.stream);
        }
    }

    fn finish_stream(&mut self) -> u64 {
        let start = self.out.len();
        self.out.put_bytes_varint(&self.stream);
        self.stream.clear();
        (self.out.len() - start) as u64
    }
}

/// Replaces `out` with the column block for `block`, and returns the sizes of its parts. Returns
/// `None` if the block exceeds the limits of the format.
pub(crate) fn encode(
    block: &DataBlock,
    compressor: &mut TextCompressor,
    out: &mut Vec<u8>,
) -> Result<Option<ColumnSizes>, CodecError> {
    if block.content().len() > ROW_BLOCK_BYTES_MAX {
        return Ok(None);
    }
    let entries = BlockEntries::read(block)?;
    let Some(split) = SplitEntries::new(block, &entries) else { return Ok(None) };
    let mut flags = entries.flags | HAS_KINDS;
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

    let rows = entries.rows.iter().flatten().count() as u64;
    let mut sizes = ColumnSizes { other_bytes: out.len() as u64, rows, ..ColumnSizes::default() };
    compressor.begin_block(block.content().len());
    let stream = Vec::with_capacity(block.content().len());
    let mut writer = StreamWriter { out, compressor, stream, string_bytes: 0 };
    sizes.key_bytes += writer.put_keys(&entries.keys);
    sizes.key_bytes += writer.put_integers(&entries.tokens);
    let has_headers = entries.headers.stored_bytes() > 0;
    sizes.other_bytes +=
        writer.put_keys(if has_headers { &entries.headers } else { ColumnVector::EMPTY });
    sizes.other_bytes += writer.put_integers(&entries.entry_counts);
    sizes.clustering_bytes += writer.put_keys(&entries.positions);
    sizes.timestamp_bytes += writer.put_column(&split.rows, StringKind::Keys);
    writer.out.put_varint(split.columns.len() as u64);
    let mut next_id = 0;
    for (id, column) in &split.columns {
        writer.out.put_varint(u64::from(*id) - next_id);
        next_id = u64::from(*id) + 1;
        let bytes = 1 + writer.put_column(column, StringKind::Values(ColumnId(*id)));
        sizes.columns.insert(ColumnId(*id), bytes);
    }

    if writer.string_bytes > STRING_BYTES_MAX || out.len() > ROW_BLOCK_BYTES_MAX {
        return Ok(None);
    }
    if compressor.has_used_dictionary {
        flags |= USES_DICTIONARY;
    }
    let Some(first) = out.first_mut() else { unreachable!("a block starts with its flags") };
    *first = flags;
    Ok(Some(sizes))
}
