//! Reads a file's footer, after checking that decoding it takes bounded memory and stack.
//!
//! The footer is a `FileMetaData` structure in Thrift's compact protocol.

use std::fs::File;

use helenus_platform::codec::Reader;
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::ChunkReader;

use super::{FileError, Result};

const MAGIC: &[u8] = b"PAR1";
const FOOTER_BYTES_MAX: usize = 64 << 20;
const LIST_LENGTH_MAX: u64 = 1 << 18;
const THRIFT_DEPTH_MAX: usize = 16;
/// Enough for any CQL type, in which a collection takes two levels.
const SCHEMA_DEPTH_MAX: usize = 2 * cql_lite::types::NESTING_DEPTH_MAX + 4;
/// Maximum memory for the paths of all fields. Each has a copy of the names of its ancestors.
const PATH_BYTES_MAX: usize = 64 << 20;

// Thrift's type codes.
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const BYTE: u8 = 3;
const I16: u8 = 4;
const I32: u8 = 5;
const I64: u8 = 6;
const DOUBLE: u8 = 7;
const BINARY: u8 = 8;
const LIST: u8 = 9;
const STRUCT: u8 = 12;

// The ids of `FileMetaData.schema`, `SchemaElement.name` and `SchemaElement.num_children`.
const SCHEMA_FIELD: i64 = 2;
const NAME_FIELD: i64 = 4;
const CHILDREN_FIELD: i64 = 5;

/// Returns the metadata of `file`.
pub(super) fn read(file: &File) -> Result<ParquetMetaData> {
    let tail_start = file.metadata()?.len().checked_sub(8).ok_or(FileError::NotParquet)?;
    let tail = file.get_bytes(tail_start, 8)?;
    if !tail.ends_with(MAGIC) {
        return Err(FileError::NotParquet);
    }
    let length = Reader::new(&tail).u32_le()?;
    let start = tail_start.checked_sub(u64::from(length)).ok_or(FileError::NotParquet)?;
    if length as usize > FOOTER_BYTES_MAX {
        return Err(FileError::TooLarge("the footer exceeds 64 MiB"));
    }
    let footer = file.get_bytes(start, length as usize)?;
    let mut reader = Reader::new(&footer);
    let mut id = 0;
    while let Some(ty) = next_field(&mut reader, &mut id)? {
        if id == SCHEMA_FIELD {
            check_schema(&mut reader)?;
        } else {
            skip(&mut reader, ty, THRIFT_DEPTH_MAX)?;
        }
    }
    Ok(ParquetMetaDataReader::decode_metadata(&footer)?)
}

/// Checks the list of schema elements, which is a tree in depth-first order.
fn check_schema(reader: &mut Reader<'_>) -> Result<()> {
    struct SchemaAncestor {
        children_left: i64,
        path_bytes: usize,
    }
    let mut ancestors: Vec<SchemaAncestor> = Vec::new();
    let mut total_path_bytes = 0;
    let (length, _) = list_header(reader)?;
    for _ in 0..length {
        let mut path_bytes = size_of::<String>();
        let mut children = 0;
        let mut id = 0;
        while let Some(ty) = next_field(reader, &mut id)? {
            match id {
                NAME_FIELD => path_bytes += reader.bytes_varint(FOOTER_BYTES_MAX)?.len(),
                CHILDREN_FIELD => children = reader.zigzag()?,
                _ => skip(reader, ty, THRIFT_DEPTH_MAX)?,
            }
        }
        if children < 0 || children.unsigned_abs() > length {
            return Err(FileError::Corrupt("a group has an invalid number of fields"));
        }
        while ancestors.last().is_some_and(|group| group.children_left == 0) {
            ancestors.pop();
        }
        if let Some(parent) = ancestors.last_mut() {
            parent.children_left -= 1;
            path_bytes += parent.path_bytes;
        }
        ancestors.push(SchemaAncestor { children_left: children, path_bytes });
        total_path_bytes += path_bytes;
        if ancestors.len() > SCHEMA_DEPTH_MAX || total_path_bytes > PATH_BYTES_MAX {
            return Err(FileError::Corrupt("the schema is too deep or too large"));
        }
    }
    Ok(())
}

/// Reads a field header, updates `id` and returns the type, or `None` at the end of a structure.
fn next_field(reader: &mut Reader<'_>, id: &mut i64) -> Result<Option<u8>> {
    let header = reader.u8()?;
    let ty = header & 0x0f;
    if ty == 0 {
        return Ok(None);
    }
    *id = match header >> 4 {
        0 => reader.zigzag()?,
        delta => *id + i64::from(delta),
    };
    if i16::try_from(*id).is_err() {
        return Err(FileError::Corrupt("the footer has an invalid field"));
    }
    Ok(Some(ty))
}

/// Returns the length and the element type of a list.
fn list_header(reader: &mut Reader<'_>) -> Result<(u64, u8)> {
    let header = reader.u8()?;
    let length = match header >> 4 {
        15 => reader.varint()?,
        length => u64::from(length),
    };
    if length > LIST_LENGTH_MAX {
        return Err(FileError::Corrupt("the footer lists too many columns or row groups"));
    }
    Ok((length, header & 0x0f))
}

fn skip(reader: &mut Reader<'_>, ty: u8, depth: usize) -> Result<()> {
    let depth = depth.checked_sub(1).ok_or(FileError::Corrupt("the footer is too deep"))?;
    match ty {
        TRUE | FALSE => {}
        BYTE => reader.skip(1)?,
        I16 | I32 | I64 => {
            reader.varint()?;
        }
        DOUBLE => reader.skip(8)?,
        BINARY => {
            reader.bytes_varint(FOOTER_BYTES_MAX)?;
        }
        LIST => {
            let (length, element) = list_header(reader)?;
            // A boolean takes a byte in a list, but is part of the header in a field.
            let element = if matches!(element, TRUE | FALSE) { BYTE } else { element };
            for _ in 0..length {
                skip(reader, element, depth)?;
            }
        }
        STRUCT => {
            let mut id = 0;
            while let Some(ty) = next_field(reader, &mut id)? {
                skip(reader, ty, depth)?;
            }
        }
        _ => return Err(FileError::Corrupt("the footer has an invalid field")),
    }
    Ok(())
}
