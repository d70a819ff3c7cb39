//! Binary encoding of CQL types, shared by schema definitions and the filters of replica reads.
//!
//! A type is a tag byte followed by a tag-specific body:
//!
//! ```text
//! 0..=19  a native type, in the order of `NATIVE_TYPES`
//! 32 list, 33 set, 39 frozen      type
//! 34 map                          type (key), type (value)
//! 35 tuple                        varint count, types
//! 36 user-defined                 udt
//! 37 vector                       type, varint dimensions
//! 38 empty                        nothing
//! 40 custom or legacy             text (Java class name)
//! udt:   text keyspace, text name, varint count, then per field: text name, type
//! text:  varint length, UTF-8
//! ```
//!
//! User-defined types are inlined wherever they are used, so every definition is self-contained.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use crate::types::{CqlType, NESTING_DEPTH_MAX, UdtType};
use crate::wire::class_name;
use helenus_platform::codec::{CodecError, Put, Reader};

/// Maximum length of a name or option value.
pub const TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of UDT fields or tuple components.
const FIELDS_MAX: u64 = 32_768;

/// The native types. Each one's index is its encoded tag, so only append to this list.
const NATIVE_TYPES: [CqlType; 20] = [
    CqlType::Ascii,
    CqlType::Bigint,
    CqlType::Blob,
    CqlType::Boolean,
    CqlType::Counter,
    CqlType::Date,
    CqlType::Decimal,
    CqlType::Double,
    CqlType::Duration,
    CqlType::Float,
    CqlType::Inet,
    CqlType::Int,
    CqlType::Smallint,
    CqlType::Text,
    CqlType::Time,
    CqlType::Timestamp,
    CqlType::Timeuuid,
    CqlType::Tinyint,
    CqlType::Uuid,
    CqlType::Varint,
];

const LIST: u8 = 32;
const SET: u8 = 33;
const MAP: u8 = 34;
const TUPLE: u8 = 35;
const UDT: u8 = 36;
const VECTOR: u8 = 37;
const EMPTY: u8 = 38;
const FROZEN: u8 = 39;
const CUSTOM: u8 = 40;

/// Maximum number of component types across all columns of a table.
const COMPONENT_TYPES_MAX: usize = 1 << 20;

type DecodeResult<T> = Result<T, CodecError>;

/// Returns whether `types` have at most `COMPONENT_TYPES_MAX` component types in total. Stops
/// counting at the limit, since a table may have thousands of maximum-size columns.
pub fn fit_size_limit<'a>(types: impl Iterator<Item = &'a CqlType>) -> bool {
    let mut remaining = COMPONENT_TYPES_MAX;
    types.into_iter().all(|ty| fits_budget(ty, &mut remaining))
}

/// Returns the number of component types that `ty` counts as, apart from its children. The class
/// name of a composite has about 40 bytes for each of its components.
pub fn own_component_count(ty: &CqlType) -> usize {
    match ty {
        CqlType::Legacy(legacy) => 1 + legacy.class.len() / 40,
        _ => 1,
    }
}

fn fits_budget(ty: &CqlType, remaining: &mut usize) -> bool {
    let Some(decremented) = remaining.checked_sub(own_component_count(ty)) else { return false };
    *remaining = decremented;
    ty.children().into_iter().all(|child| fits_budget(child, remaining))
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_bytes_varint(text.as_bytes());
}

/// Decodes a string of at most 1 MiB.
pub fn read_text(reader: &mut Reader<'_>) -> DecodeResult<String> {
    let error = reader.error("text");
    let bytes = reader.bytes_varint(TEXT_BYTES_MAX)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| error)
}

/// Decodes an item count. Each item takes at least one byte, so it cannot exceed the remaining
/// input.
pub fn read_count(reader: &mut Reader<'_>) -> DecodeResult<usize> {
    let error = reader.error("count");
    let count = reader.varint()?;
    match usize::try_from(count) {
        Ok(count) if count <= reader.remaining() => Ok(count),
        _ => Err(error),
    }
}

/// Appends a type, which [`read_type`] reads.
pub fn put_type(out: &mut Vec<u8>, ty: &CqlType) {
    match ty {
        CqlType::List(inner) => put_wrapped(out, LIST, inner),
        CqlType::Set(inner) => put_wrapped(out, SET, inner),
        CqlType::Frozen(inner) => put_wrapped(out, FROZEN, inner),
        CqlType::Map(key, value) => {
            put_wrapped(out, MAP, key);
            put_type(out, value);
        }
        CqlType::Tuple(components) => {
            out.put_u8(TUPLE);
            out.put_varint(components.len() as u64);
            for component in components.iter() {
                put_type(out, component);
            }
        }
        CqlType::Udt(udt) => {
            out.put_u8(UDT);
            put_udt(out, udt);
        }
        CqlType::Vector(inner, dimensions) => {
            put_wrapped(out, VECTOR, inner);
            out.put_varint(*dimensions as u64);
        }
        CqlType::Custom(class) => {
            out.put_u8(CUSTOM);
            put_text(out, class);
        }
        CqlType::Legacy(legacy) => {
            out.put_u8(CUSTOM);
            put_text(out, &legacy.class);
        }
        native => {
            let tag = NATIVE_TYPES.iter().position(|ty| ty == native);
            out.put_u8(tag.and_then(|tag| u8::try_from(tag).ok()).unwrap_or(EMPTY));
        }
    }
}

fn put_wrapped(out: &mut Vec<u8>, tag: u8, inner: &CqlType) {
    out.put_u8(tag);
    put_type(out, inner);
}

/// Appends a user-defined type without its tag, which [`read_udt`] reads.
pub fn put_udt(out: &mut Vec<u8>, udt: &UdtType) {
    put_text(out, &udt.keyspace);
    put_text(out, &udt.name);
    out.put_varint(udt.fields.len() as u64);
    for (name, ty) in &udt.fields {
        put_text(out, name);
        put_type(out, ty);
    }
}

/// Decodes a type. Fails if it exceeds the limits on nesting or on the number of fields.
pub fn read_type(reader: &mut Reader<'_>) -> DecodeResult<CqlType> {
    read_type_at_depth(reader, 0)
}

/// Decodes a user-defined type, within the same limits as [`read_type`].
pub fn read_udt(reader: &mut Reader<'_>) -> DecodeResult<UdtType> {
    read_udt_at_depth(reader, 0)
}

fn read_type_at_depth(reader: &mut Reader<'_>, depth: usize) -> DecodeResult<CqlType> {
    // A frozen wrapper and its inner type count as two levels here but one in CQL.
    if depth > 2 * NESTING_DEPTH_MAX {
        return Err(reader.error("type within the nesting limit"));
    }
    let error = reader.error("type tag");
    let tag = reader.u8()?;
    if let Some(native) = NATIVE_TYPES.get(usize::from(tag)) {
        return Ok(native.clone());
    }
    let read_inner = |reader: &mut Reader<'_>| read_type_at_depth(reader, depth + 1).map(Box::new);
    Ok(match tag {
        LIST => CqlType::List(read_inner(reader)?),
        SET => CqlType::Set(read_inner(reader)?),
        FROZEN => CqlType::Frozen(read_inner(reader)?),
        MAP => CqlType::Map(read_inner(reader)?, read_inner(reader)?),
        TUPLE => {
            let count = read_field_count(reader)?;
            let components = (0..count).map(|_| read_type_at_depth(reader, depth + 1));
            CqlType::Tuple(components.collect::<DecodeResult<_>>()?)
        }
        UDT => CqlType::Udt(Arc::new(read_udt_at_depth(reader, depth + 1)?)),
        VECTOR => {
            let element = read_inner(reader)?;
            let dimensions = usize::try_from(reader.varint()?).map_err(|_| error)?;
            CqlType::Vector(element, dimensions)
        }
        EMPTY => CqlType::Empty,
        CUSTOM => {
            let class = read_text(reader)?;
            match class_name::parse(&class) {
                Some(legacy @ CqlType::Legacy(_)) => legacy,
                _ => CqlType::Custom(class),
            }
        }
        _ => return Err(error),
    })
}

fn read_udt_at_depth(reader: &mut Reader<'_>, depth: usize) -> DecodeResult<UdtType> {
    let keyspace = read_text(reader)?;
    let name = read_text(reader)?;
    let count = read_field_count(reader)?;
    let fields =
        (0..count).map(|_| Ok((read_text(reader)?, read_type_at_depth(reader, depth + 1)?)));
    Ok(UdtType { keyspace, name, fields: fields.collect::<DecodeResult<_>>()? })
}

fn read_field_count(reader: &mut Reader<'_>) -> DecodeResult<usize> {
    let error = reader.error("number of fields");
    let field_count = read_count(reader)?;
    if field_count as u64 > FIELDS_MAX { Err(error) } else { Ok(field_count) }
}
