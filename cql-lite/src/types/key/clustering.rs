//! Encodes clustering keys as positions within a partition.
//!
//! A row's position is the concatenated components of its clustering columns, followed by [`ROW`].
//! A prefix of components followed by [`BEFORE`] or [`AFTER`] is the position before or after all
//! rows with that prefix. Slices and range tombstones are pairs of such positions. The three
//! constants match those of the storage engine, which treats positions as opaque bytes.
//!
//! The **original key** holds the client's encoding of each non-canonical component, in ascending
//! order, as varint index | varint length | bytes. It is omitted if every component is canonical.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{Put, Reader};

use super::{KeyReader, decode_component, encode_component, needs_original_key};
use crate::types::CqlType;
use crate::types::error::{Result, ValueError};

/// Terminates the position before all rows with the same prefix.
pub const BEFORE: u8 = 0x00;
/// Terminates the position of a row.
pub const ROW: u8 = 0x80;
/// Terminates the position after all rows with the same prefix.
pub const AFTER: u8 = 0xff;

/// The properties of a clustering column that determine its encoding.
#[derive(Clone, Copy, Debug)]
pub struct KeyColumn<'a> {
    /// The column type.
    pub ty: &'a CqlType,
    /// Whether the clustering order is descending.
    pub descending: bool,
}

/// Encodes the first `values.len()` columns, without a terminator.
pub fn prefix(columns: &[KeyColumn<'_>], values: &[Option<&[u8]>]) -> Result<Vec<u8>> {
    if values.len() > columns.len() {
        return Err(ValueError::invalid("more values than clustering columns"));
    }
    // Most components need three more bytes for their marker and end sequence. The position also
    // needs its terminator.
    let bytes: usize = values.iter().flatten().map(|value| value.len() + 3).sum();
    let mut out = Vec::with_capacity(bytes + values.len() + 1);
    for (column, value) in columns.iter().zip(values) {
        encode_component(column.ty, *value, column.descending, &mut out)?;
    }
    Ok(out)
}

/// Encodes the position of a row. `values` must have one entry per column.
pub fn row(columns: &[KeyColumn<'_>], values: &[Option<&[u8]>]) -> Result<Vec<u8>> {
    if values.len() != columns.len() {
        return Err(ValueError::invalid("a row needs a value for each clustering column"));
    }
    Ok(terminated(prefix(columns, values)?, ROW))
}

/// Returns the position before all rows that start with `prefix`.
pub fn before(prefix: Vec<u8>) -> Vec<u8> {
    terminated(prefix, BEFORE)
}

/// Returns the position after all rows that start with `prefix`.
pub fn after(prefix: Vec<u8>) -> Vec<u8> {
    terminated(prefix, AFTER)
}

fn terminated(mut position: Vec<u8>, terminator: u8) -> Vec<u8> {
    position.push(terminator);
    position
}

/// Encodes a row's original key, or returns `None` if all its values are canonical.
pub fn original_key(columns: &[KeyColumn<'_>], values: &[Option<&[u8]>]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for (index, (column, value)) in columns.iter().zip(values).enumerate() {
        if let Some(bytes) = value
            && needs_original_key(column.ty, bytes)
        {
            out.put_varint(index as u64);
            out.put_bytes_varint(bytes);
        }
    }
    (!out.is_empty()).then_some(out)
}

/// Decodes a position one column at a time.
#[derive(Clone, Debug)]
pub struct ClusteringReader<'a> {
    rest: &'a [u8],
    original_key: Reader<'a>,
    /// The index of the next column.
    index: u64,
    pending_original: Option<(u64, &'a [u8])>,
}

impl<'a> ClusteringReader<'a> {
    /// Creates a reader for a row or prefix position and its stored original key.
    #[inline]
    pub fn new(position: &'a [u8], original_key: Option<&'a [u8]>) -> Result<ClusteringReader<'a>> {
        let original_key = Reader::new(original_key.unwrap_or_default());
        let mut reader =
            ClusteringReader { rest: position, original_key, index: 0, pending_original: None };
        if !reader.original_key.is_empty() {
            reader.read_next_original()?;
        }
        Ok(reader)
    }

    fn read_next_original(&mut self) -> Result<()> {
        self.pending_original = None;
        if !self.original_key.is_empty() {
            let malformed = |error| ValueError::corrupt(format!("malformed original key: {error}"));
            let index = self.original_key.varint().map_err(malformed)?;
            let bytes = self.original_key.bytes_varint(usize::MAX).map_err(malformed)?;
            self.pending_original = Some((index, bytes));
        }
        Ok(())
    }

    /// Returns whether all components have been read.
    pub fn at_end(&self) -> bool {
        matches!(self.rest, [] | [BEFORE | ROW | AFTER])
    }

    /// Appends the next component to `out`, in the client's original encoding. Returns `false` for
    /// null. Columns must be passed in order.
    #[inline]
    pub fn next(&mut self, column: KeyColumn<'_>, out: &mut Vec<u8>) -> Result<bool> {
        let start = out.len();
        let mut source = KeyReader::new(self.rest, column.descending);
        let present = decode_component(column.ty, &mut source, out)?;
        self.rest = source.rest();
        if let Some((index, bytes)) = self.pending_original
            && index == self.index
        {
            out.truncate(start);
            out.put_bytes(bytes);
            self.read_next_original()?;
        }
        self.index += 1;
        Ok(present)
    }

    /// Returns the position's terminator. Call it after reading all components.
    pub fn terminator(&self) -> Result<u8> {
        match self.rest {
            [terminator @ (BEFORE | ROW | AFTER)] => Ok(*terminator),
            _ => Err(ValueError::corrupt(
                "clustering position has no terminator after its last component",
            )),
        }
    }
}

/// Decodes a row's clustering values from its position and original key.
pub fn decode_row(
    columns: &[KeyColumn<'_>],
    position: &[u8],
    original_key: Option<&[u8]>,
) -> Result<Vec<Option<Vec<u8>>>> {
    let mut reader = ClusteringReader::new(position, original_key)?;
    let mut values = Vec::with_capacity(columns.len());
    for column in columns {
        let mut bytes = Vec::new();
        let present = reader.next(*column, &mut bytes)?;
        values.push(present.then_some(bytes));
    }
    match reader.terminator()? {
        ROW => Ok(values),
        _ => Err(ValueError::corrupt("clustering position is not a row position")),
    }
}
