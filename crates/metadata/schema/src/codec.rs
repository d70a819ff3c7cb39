//! Validation and field adapters for the derived encoding of schema changes.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use cql_lite::types::codec::{TEXT_BYTES_MAX, put_type, put_udt, read_type, read_udt};
use cql_lite::types::{CqlType, UdtType};
use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::encoding::{self as encoding, EncodeResult};
use minicbor::bytes::ByteSlice;
use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decoder, Encoder};

use super::mask::ColumnMask;
use super::table::Table;

/// Maximum size of a table extension's value.
const EXTENSION_BYTES_MAX: usize = 1 << 20;

/// Decodes a table and establishes the invariants that its lookups rely on.
pub(super) fn decode_table(
    decoder: &mut Decoder<'_>,
    context: &mut impl Sized,
) -> Result<Arc<Table>, Error> {
    let mut table = encoding::bounded_text::<TEXT_BYTES_MAX, Table>(decoder, context)?;
    let lists =
        [&mut table.partition_key, &mut table.clustering, &mut table.statics, &mut table.regulars];
    for column in lists.map(take).into_iter().flatten() {
        if u32::try_from(column.position).is_err() {
            return Err(Error::message("column position out of range"));
        }
        table.insert_column(column);
    }
    for index in take(&mut table.indexes) {
        if table.column_by_id(index.column).is_none() {
            return Err(Error::message("index on an unknown column"));
        }
        table.insert_index(index);
    }
    if table.masks.keys().any(|column| table.column_by_id(*column).is_none()) {
        return Err(Error::message("mask on an unknown column"));
    }
    if let Some(constraints) = &table.constraints
        && table.columns().filter(|column| constraints.contains_key(&column.id)).count()
            < constraints.len()
    {
        return Err(Error::message("constraint on an unknown column"));
    }
    if table.dropped.iter().any(|(name, dropped)| *name != dropped.column.name) {
        return Err(Error::message("dropped column listed under another name"));
    }
    Ok(Arc::new(table))
}

/// Decodes a byte string with `read`, which must consume all of it.
fn decode_embedded<T>(
    decoder: &mut Decoder<'_>,
    read: fn(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<T, Error> {
    let mut reader = Reader::new(decoder.bytes()?);
    let value = read(&mut reader).map_err(Error::message)?;
    if !reader.is_empty() {
        return Err(Error::message("trailing bytes after a type"));
    }
    Ok(value)
}

fn copy_bounded(bytes: &[u8], max: usize) -> Result<Vec<u8>, Error> {
    if bytes.len() > max {
        return Err(Error::message(format!("value exceeds {max} bytes")));
    }
    Ok(bytes.to_vec())
}

pub(super) mod cql_type {
    use super::*;

    pub(crate) fn encode<W: Write>(
        ty: &CqlType,
        encoder: &mut Encoder<W>,
        _: &mut impl Sized,
    ) -> EncodeResult<W> {
        let mut bytes = Vec::new();
        put_type(&mut bytes, ty);
        encoder.bytes(&bytes)?.ok()
    }

    pub(crate) fn decode(decoder: &mut Decoder<'_>, _: &mut impl Sized) -> Result<CqlType, Error> {
        decode_embedded(decoder, read_type)
    }
}

pub(super) mod udt {
    use super::*;

    pub(crate) fn encode<W: Write>(
        udt: &UdtType,
        encoder: &mut Encoder<W>,
        _: &mut impl Sized,
    ) -> EncodeResult<W> {
        let mut bytes = Vec::new();
        put_udt(&mut bytes, udt);
        encoder.bytes(&bytes)?.ok()
    }

    pub(crate) fn decode(
        decoder: &mut Decoder<'_>,
        _: &mut impl Sized,
    ) -> Result<Arc<UdtType>, Error> {
        decode_embedded(decoder, read_udt).map(Arc::new)
    }
}

pub(super) mod extensions {
    use super::*;

    pub(crate) fn encode<W: Write>(
        extensions: &BTreeMap<String, Vec<u8>>,
        encoder: &mut Encoder<W>,
        _: &mut impl Sized,
    ) -> EncodeResult<W> {
        encoder.map(extensions.len() as u64)?;
        for (name, value) in extensions {
            encoder.str(name)?.bytes(value)?;
        }
        Ok(())
    }

    pub(crate) fn decode(
        decoder: &mut Decoder<'_>,
        _: &mut impl Sized,
    ) -> Result<BTreeMap<String, Vec<u8>>, Error> {
        let mut extensions = BTreeMap::new();
        for entry in decoder.map_iter::<String, &ByteSlice>()? {
            let (name, value) = entry?;
            extensions.insert(name, copy_bounded(value, EXTENSION_BYTES_MAX)?);
        }
        Ok(extensions)
    }
}

pub(super) mod mask_arguments {
    use super::*;

    pub(crate) fn encode<W: Write>(
        arguments: &[Option<Vec<u8>>],
        encoder: &mut Encoder<W>,
        _: &mut impl Sized,
    ) -> EncodeResult<W> {
        encoder.array(arguments.len() as u64)?;
        for argument in arguments {
            minicbor::bytes::encode(argument, encoder, &mut ())?;
        }
        Ok(())
    }

    pub(crate) fn decode(
        decoder: &mut Decoder<'_>,
        _: &mut impl Sized,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let mut arguments = Vec::new();
        for argument in decoder.array_iter::<Option<&ByteSlice>>()? {
            let copy = argument?.map(|bytes| copy_bounded(bytes, ColumnMask::ARGUMENT_BYTES_MAX));
            arguments.push(copy.transpose()?);
        }
        Ok(arguments)
    }
}
