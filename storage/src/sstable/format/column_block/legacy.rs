//! Converts the column blocks of release 0.10, which list the distinct *shapes* of their rows, to the
//! present format. The values keep their encodings.
//!
//! ```text
//! block  := the present header, up to the expiry
//!           [flag 10: two varints, which bound the deletion times of cells]
//!           varint shapes, each: varint length, shape
//!           streams, to the end, each: varint ids skipped since the previous one, varint length, bytes
//! shape  := u8 the row's flags, or 40 for a whole row, or 80 for a marker
//!           to the end, for each column: varint id minus the previous id, u8 the cell's flags
//! stream := 0 keys, 1 tokens, 2 headers, 3 entry counts, 4 the shape of each entry, 5 positions,
//!           8 to 11 the fields of the rows, 12 + 4c to 15 + 4c those of column c
//! ```

use std::collections::BTreeMap;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::super::data_block::read_deletion;
use super::column::put_kinds;
use super::kind::{
    ABSENT, CELL, CellField, MARKER, MULTI_CELL, ROW, ROW_LIFETIME, SIMPLE_CELL_FLAGS, WHOLE_ROW,
};
use super::{HAS_EXPIRY, HAS_KINDS, OPEN_DELETION, SLOTS_MAX, integers, read_count};
use crate::model::Slice;

const HAS_TOMBSTONES: u8 = 0x10;
const SHAPE_NUMBERS: u64 = 4;
const FIRST_OF_ROWS: u64 = 8;
const FIRST_OF_COLUMNS: u64 = 12;

/// Returns the column block `content` in the present format.
pub(crate) fn upgrade(content: Slice) -> Result<Slice, CodecError> {
    let reader = &mut Reader::new(&content);
    let flags = reader.u8()?;
    if flags & HAS_KINDS != 0 {
        return Ok(content);
    }
    reader.varint()?;
    reader.varint()?;
    let entry_count = read_count(reader, SLOTS_MAX)?;
    reader.bytes_varint(usize::MAX)?;
    if flags & OPEN_DELETION != 0 {
        read_deletion(reader)?;
    }
    if flags & HAS_EXPIRY != 0 {
        reader.varint()?;
    }
    let mut out = Vec::with_capacity(content.len() + 64);
    out.put_u8(flags & !HAS_TOMBSTONES | HAS_KINDS);
    out.put_bytes(content.get(1..reader.position()).unwrap_or_default());
    if flags & HAS_TOMBSTONES != 0 {
        reader.varint()?;
        reader.varint()?;
    }
    let (row_kinds, columns) = read_shapes(reader, entry_count)?;
    let mut streams = Vec::new();
    let mut next_id = 0_u64;
    while !reader.is_empty() {
        let id = next_id.saturating_add(reader.varint()?);
        next_id = id.saturating_add(1);
        streams.push((id, reader.bytes_varint(usize::MAX)?));
    }
    let stream = |id: u64| {
        let index = streams.binary_search_by_key(&id, |(id, _)| *id).ok();
        index.and_then(|index| streams.get(index)).map_or(&[][..], |(_, bytes)| bytes)
    };
    let mut shape_numbers = Vec::new();
    if entry_count > 0 {
        shape_numbers = integers::decode(&mut Reader::new(stream(SHAPE_NUMBERS)), entry_count)?;
    }
    if shape_numbers.iter().any(|shape| *shape as usize >= row_kinds.len()) {
        return Err(reader.error("invalid shape number"));
    }
    let put_column = |by_shape: &[u8], first_id: u64, out: &mut Vec<u8>| {
        let kind = |shape: &i64| by_shape.get(*shape as usize).copied().unwrap_or(ABSENT);
        let mut column = Vec::new();
        match by_shape {
            [] => column.put_u8(WHOLE_ROW),
            [kind] => column.put_u8(*kind),
            _ => put_kinds(&shape_numbers.iter().map(kind).collect::<Vec<_>>(), &mut column),
        }
        for field in CellField::ALL {
            match stream(first_id + field as u64) {
                [] => {}
                bytes if field == CellField::Value => column.put_bytes(bytes),
                bytes => column.put_bytes_varint(bytes),
            }
        }
        out.put_bytes_varint(&column);
    };
    for id in [0, 1, 2, 3, 5] {
        out.put_bytes_varint(stream(id));
    }
    put_column(&row_kinds, FIRST_OF_ROWS, &mut out);
    out.put_varint(columns.len() as u64);
    let mut next_id = 0;
    for (id, kinds) in &columns {
        out.put_varint(u64::from(*id) - next_id);
        next_id = u64::from(*id) + 1;
        put_column(kinds, FIRST_OF_COLUMNS + 4 * u64::from(*id), &mut out);
    }
    Ok(out.into())
}

/// The kind of the row in each shape, and of each column's cell.
type ShapeKinds = (Vec<u8>, BTreeMap<u32, Vec<u8>>);

fn read_shapes(reader: &mut Reader<'_>, entry_count: usize) -> Result<ShapeKinds, CodecError> {
    let invalid = CodecError { offset: 0, expected: "invalid row shape" };
    let shape_count = read_count(reader, entry_count)?;
    let (mut row_kinds, mut columns) = ShapeKinds::default();
    for index in 0..shape_count {
        let shape = &mut Reader::new(reader.bytes_varint(usize::MAX)?);
        row_kinds.push(match shape.u8()? {
            flags @ (0 | 1 | 3) => ROW | flags,
            0x40 => WHOLE_ROW,
            0x80 => MARKER,
            _ => return Err(invalid),
        });
        let mut id = 0_u32;
        while !shape.is_empty() {
            let delta = u32::try_from(shape.varint()?).ok();
            id = delta.and_then(|delta| id.checked_add(delta)).ok_or(invalid)?;
            let flags = shape.u8()?;
            let lifetime = if flags & 0x80 != 0 { ROW_LIFETIME } else { 0 };
            let kinds = columns.entry(id).or_insert_with(|| vec![ABSENT; shape_count]);
            *kinds.get_mut(index).ok_or(invalid)? =
                CELL | flags & (SIMPLE_CELL_FLAGS | MULTI_CELL) | lifetime;
            if columns.len() * entry_count > SLOTS_MAX {
                return Err(invalid);
            }
        }
    }
    Ok((row_kinds, columns))
}
