//! Split blocks: data blocks whose large values lie apart, so that other columns are read without them.
//!
//! ```text
//! split block := part+ head      each in a frame of its own; the index locates the head
//! part        := every value that one column has in the block, in order, each after its varint length
//! head        := varint parts, each: varint column id, varint stored length, varint content length
//!                the row block, in which those values are empty
//! ```
//!
//! Joining all parts with the head restores the row block exactly. Counters are never split off.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::data_block::{DataBlock, EntryBody};
use super::data_builder::DataBuilder;
use super::murmur3::murmur3_token;
use crate::model::{ColumnId, ColumnSet, Deletion, RowRef, Slice};

/// The largest row block that is split. Splitting and joining each hold one more copy of it.
pub(crate) const SPLIT_BLOCK_BYTES_MAX: usize = 32 << 20;
/// A column is split off if it fills this part of the target size of a block.
const PART_DIVISOR: usize = 4;
/// Shorter values save little, since the head keeps the timestamp and the path of each.
const MEAN_VALUE_BYTES_MIN: usize = 64;

const INVALID_ROW: CodecError = CodecError { offset: 0, expected: "invalid row" };

/// The location of a part.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub column: ColumnId,
    pub stored_len: u32,
    pub content_len: u32,
}

/// Some of a block's parts. Bit `n` stands for those whose index is `n` modulo 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PartSet(pub u8);

impl PartSet {
    /// Returns the parts that hold values of `columns`, or `None` if the head is sufficient.
    pub(crate) fn select(parts: &[Part], columns: &ColumnSet) -> Option<PartSet> {
        let mut bits = 0;
        for (index, part) in parts.iter().enumerate() {
            bits |= u8::from(columns.contains(part.column)) << (index % 8);
        }
        (bits != 0).then_some(PartSet(bits))
    }

    pub(crate) fn contains(self, index: usize) -> bool {
        self.0 >> (index % 8) & 1 == 1
    }
}

/// A row block, divided into its rows without large values and the content of each part.
pub(crate) struct SplitRows {
    pub rows: Vec<u8>,
    pub parts: BTreeMap<ColumnId, Vec<u8>>,
}

/// Splits a block that has a row of `target_bytes`. Returns `None` if no column is large.
pub(crate) fn split(
    block: &DataBlock,
    target_bytes: usize,
) -> Result<Option<SplitRows>, CodecError> {
    // The number and the size of each column's values.
    let mut totals = BTreeMap::<ColumnId, (usize, usize)>::new();
    let count_value = |column, value: &[u8]| {
        let (count, bytes) = totals.entry(column).or_default();
        *count += 1;
        *bytes += value.len();
        None
    };
    visit_values(block, None, count_value)?;
    let mut parts = BTreeMap::new();
    for (column, (count, bytes)) in totals.iter() {
        if *bytes >= (target_bytes / PART_DIVISOR).max(count * MEAN_VALUE_BYTES_MIN) {
            parts.insert(*column, Vec::with_capacity(bytes + 4 * count));
        }
    }
    if parts.is_empty() {
        return Ok(None);
    }
    let move_value = |column, value: &[u8]| {
        parts.get_mut(&column)?.put_bytes_varint(value);
        Some(&[][..])
    };
    let mut builder = DataBuilder::default();
    visit_values(block, Some(&mut builder), move_value)?;
    let mut rows = Vec::new();
    builder.finish(block.continues(), &mut rows);
    Ok(Some(SplitRows { rows, parts }))
}

/// Returns the content of the row block `head` with the values of `parts`, which ascend by column.
pub(crate) fn join(head: &DataBlock, parts: &[(ColumnId, Slice)]) -> Result<Vec<u8>, CodecError> {
    let mut readers: Vec<_> = parts.iter().map(|(_, content)| Reader::new(content)).collect();
    let mut is_valid = true;
    let restore_value = |column, placeholder: &[u8]| {
        let index = parts.binary_search_by_key(&column, |(column, _)| *column).ok()?;
        let value = readers.get_mut(index)?.bytes_varint(usize::MAX).ok();
        is_valid &= placeholder.is_empty() && value.is_some();
        value
    };
    let part_bytes: usize = parts.iter().map(|(_, content)| content.len()).sum();
    // Lengths and offsets grow with the rows.
    let capacity = 2 * head.content().len() + part_bytes;
    let mut builder = DataBuilder::with_capacity(capacity, head.partition_count());
    visit_values(head, Some(&mut builder), restore_value)?;
    if !is_valid || !readers.iter().all(Reader::is_empty) {
        return Err(CodecError { offset: 0, expected: "large values do not match their rows" });
    }
    let mut content = Vec::new();
    builder.finish(head.continues(), &mut content);
    Ok(content)
}

/// Passes the values of `block` to `replace`, as [`RowRef::replace_values`] does, and copies the result
/// to `builder` if there is one.
fn visit_values<'b, 'v>(
    block: &'b DataBlock,
    mut builder: Option<&mut DataBuilder>,
    mut replace: impl FnMut(ColumnId, &'b [u8]) -> Option<&'v [u8]>,
) -> Result<(), CodecError> {
    let mut edit = |range| {
        let row = RowRef::parse(block.bytes(range));
        row.and_then(|row| row.replace_values(usize::MAX, &mut replace)).map_err(|_| INVALID_ROW)
    };
    let mut position = Vec::new();
    let mut previous = Vec::new();
    for partition in 0..block.partition_count() {
        let header = block.partition(partition)?;
        let static_row = header.static_row.map(&mut edit).transpose()?;
        if let Some(builder) = &mut builder {
            let key = block.bytes(header.key);
            let token = block.token(partition)?;
            let mut bytes = Vec::new();
            if let Some(row) = &static_row {
                row.write(&mut bytes);
            }
            if !header.is_continuation {
                let static_row = static_row.is_some().then_some(bytes.as_slice());
                let key_hash = murmur3_token(key);
                builder.start_partition(token, key_hash, key, header.deletion, static_row);
            } else if partition == 0 {
                builder.continue_partition(token, key);
            } else {
                return Err(CodecError { offset: 0, expected: "partition header" });
            }
        }
        let mut offset = header.entries_start;
        let mut open_deletion = Deletion::NONE;
        while offset < header.end {
            let entry = block.entry(offset, header.end)?;
            offset = entry.next_offset;
            previous.clone_from(&position);
            position.truncate(entry.shared_len);
            position.extend_from_slice(block.bytes(entry.position_suffix));
            if entry.is_run_start {
                open_deletion = entry.open_deletion;
            }
            match (entry.body, &mut builder) {
                (EntryBody::Row(range), Some(builder)) => {
                    builder.add_edited_row(&previous, &position, &edit(range)?, open_deletion);
                }
                (EntryBody::Row(range), None) => drop(edit(range)?),
                (EntryBody::Marker { before, after }, Some(builder)) => {
                    builder.add_marker(&previous, &position, before, after);
                    open_deletion = after;
                }
                (EntryBody::Marker { .. }, None) => {}
            }
        }
    }
    Ok(())
}

/// Returns the content of a head.
pub(crate) fn encode_head(parts: &[Part], rows: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(16 * parts.len() + rows.len());
    out.put_varint(parts.len() as u64);
    for part in parts {
        for number in [part.column.0, part.stored_len, part.content_len] {
            out.put_varint(number.into());
        }
    }
    out.put_bytes(rows);
    out
}

/// Returns the parts and the rows of a head.
pub(crate) fn decode_head(content: &Slice) -> Result<(Vec<Part>, DataBlock), CodecError> {
    let mut reader = Reader::new(content);
    let mut parts = Vec::<Part>::new();
    let mut content_bytes = 0;
    for _ in 0..reader.varint()? {
        let mut number =
            || u32::try_from(reader.varint()?).map_err(|_| reader.error("invalid part"));
        let part =
            Part { column: ColumnId(number()?), stored_len: number()?, content_len: number()? };
        content_bytes += part.content_len as usize;
        let is_ordered = parts.last().is_none_or(|last| last.column < part.column);
        if !is_ordered || content_bytes > SPLIT_BLOCK_BYTES_MAX {
            return Err(reader.error("invalid order or size of parts"));
        }
        parts.push(part);
    }
    Ok((parts, DataBlock::parse(content.slice_ref(reader.rest()))?))
}
