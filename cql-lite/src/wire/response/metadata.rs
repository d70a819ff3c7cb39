//! Column metadata of query results and prepared statements (§4.2.5.2, §4.2.5.4).
//!
//! ```text
//! rows:      flags int | column count int | [paging state bytes] | [new metadata id short bytes]
//!            | unless NO_METADATA: [keyspace string, table string] | columns
//! bindings:  flags int | column count int | v4+: key count int, key index short each
//!            | [keyspace string, table string] | columns
//! column:    [keyspace string, table string] | name string | type option
//! ```
//!
//! If all columns belong to one table, its keyspace and name are written once, before the columns.

use helenus_platform::codec::{Put, Reader};

use crate::types::CqlType;
use crate::wire::error::{Result, WireError};
use crate::wire::notation::{PutNotation, ReadNotation};
use crate::wire::type_spec::{put_type, read_type};
use crate::wire::version::ProtocolVersion;

/// Metadata flag bits.
pub(super) mod metadata_flag {
    pub(crate) const GLOBAL_TABLE: u32 = 0x0001;
    pub(crate) const HAS_MORE_PAGES: u32 = 0x0002;
    pub(crate) const NO_METADATA: u32 = 0x0004;
    pub(crate) const METADATA_CHANGED: u32 = 0x0008;
}

/// A result column or bind marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnSpec {
    /// The keyspace name.
    pub keyspace: String,
    /// The table name.
    pub table: String,
    /// The column or marker name.
    pub name: String,
    /// The CQL type.
    pub ty: CqlType,
}

/// Result column metadata, pre-encoded for one protocol version. Prepared statements cache it, so
/// that executions only copy it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedColumns {
    version: ProtocolVersion,
    /// `GLOBAL_TABLE` or zero.
    flags: u32,
    pub(super) count: u32,
    /// The bytes that follow the paging state and metadata id.
    bytes: Vec<u8>,
}

impl EncodedColumns {
    /// Encodes `columns` for `version`.
    pub fn new(columns: &[ColumnSpec], version: ProtocolVersion) -> Self {
        let mut bytes = Vec::new();
        let flags = put_columns(columns, version, &mut bytes);
        EncodedColumns { version, flags, count: columns.len() as u32, bytes }
    }

    /// Returns the protocol version of the encoding.
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// Returns the number of columns.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns whether there are no columns.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Appends the rows metadata; `skip_columns` omits the column specs. Returns the offset within
    /// the appended bytes at which a paging state must be inserted.
    pub(super) fn put_rows_metadata(
        &self,
        skip_columns: bool,
        new_metadata_id: Option<&[u8]>,
        out: &mut impl Put,
    ) -> usize {
        let changed = if new_metadata_id.is_some() { metadata_flag::METADATA_CHANGED } else { 0 };
        let flags = if skip_columns { metadata_flag::NO_METADATA } else { self.flags };
        out.put_u32_be(flags | changed);
        out.put_u32_be(self.count);
        if let Some(id) = new_metadata_id {
            out.put_short_bytes(id);
        }
        if !skip_columns {
            out.put_bytes(&self.bytes);
        }
        8
    }
}

/// Appends the optional global table spec and the columns. Returns the corresponding flags.
fn put_columns(columns: &[ColumnSpec], version: ProtocolVersion, out: &mut impl Put) -> u32 {
    let global = columns.split_first().filter(|(first, rest)| {
        rest.iter().all(|spec| spec.keyspace == first.keyspace && spec.table == first.table)
    });
    if let Some((first, _)) = global {
        out.put_string(&first.keyspace);
        out.put_string(&first.table);
    }
    for column in columns {
        if global.is_none() {
            out.put_string(&column.keyspace);
            out.put_string(&column.table);
        }
        out.put_string(&column.name);
        put_type(&column.ty, version, out);
    }
    if global.is_some() { metadata_flag::GLOBAL_TABLE } else { 0 }
}

fn read_columns(reader: &mut Reader<'_>, flags: u32, count: u32) -> Result<Vec<ColumnSpec>> {
    let table = |reader: &mut Reader<'_>| -> Result<(String, String)> {
        Ok((reader.string()?.to_owned(), reader.string()?.to_owned()))
    };
    let global = if flags & metadata_flag::GLOBAL_TABLE != 0 && count > 0 {
        Some(table(reader)?)
    } else {
        None
    };
    let mut columns = Vec::new();
    for _ in 0..count {
        let (keyspace, table) = match &global {
            Some(global) => global.clone(),
            None => table(reader)?,
        };
        let name = reader.string()?.to_owned();
        columns.push(ColumnSpec { keyspace, table, name, ty: read_type(reader)? });
    }
    Ok(columns)
}

/// Decoded rows metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowsMetadata {
    /// Number of columns per row.
    pub column_count: usize,
    /// The column specs; `None` if the client requested that they be skipped.
    pub columns: Option<Vec<ColumnSpec>>,
    /// The position of the next page; `None` on the last page.
    pub paging_state: Option<Vec<u8>>,
    /// The new metadata id, if the client's is stale (v5).
    pub new_metadata_id: Option<Vec<u8>>,
}

/// Maximum column count accepted by the decoder.
const COLUMNS_MAX: u32 = u16::MAX as u32;

fn read_count(reader: &mut Reader<'_>) -> Result<u32> {
    let count = reader.u32_be()?;
    if count > COLUMNS_MAX {
        return Err(WireError::malformed(format!("result has too many columns: {count}")));
    }
    Ok(count)
}

impl RowsMetadata {
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self> {
        let flags = reader.u32_be()?;
        let count = read_count(reader)?;
        let has_state = flags & metadata_flag::HAS_MORE_PAGES != 0;
        let paging_state = if has_state { reader.bytes_or_null()? } else { None };
        let changed = flags & metadata_flag::METADATA_CHANGED != 0;
        if changed && flags & metadata_flag::NO_METADATA != 0 {
            // §4.2.5.2: without the columns, a client would associate the new id with the old ones.
            return Err(WireError::malformed(
                "result has both METADATA_CHANGED and NO_METADATA set",
            ));
        }
        let new_metadata_id = if changed { Some(reader.short_bytes()?.to_vec()) } else { None };
        let columns = if flags & metadata_flag::NO_METADATA == 0 {
            Some(read_columns(reader, flags, count)?)
        } else {
            None
        };
        Ok(RowsMetadata {
            column_count: count as usize,
            columns,
            paging_state: paging_state.map(<[u8]>::to_vec),
            new_metadata_id,
        })
    }
}

/// The result of PREPARE.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Prepared {
    /// The statement id for EXECUTE.
    pub id: Vec<u8>,
    /// The id of the result's metadata (v5).
    pub result_metadata_id: Vec<u8>,
    /// The bind markers.
    pub bindings: Vec<ColumnSpec>,
    /// Indexes of the markers that form the partition key, in key order. Empty unless every
    /// component is bound by a marker.
    pub key_indexes: Vec<u16>,
    /// The result columns; `None` if the statement returns no rows.
    pub columns: Option<Vec<ColumnSpec>>,
}

impl Prepared {
    /// Appends the body of the result.
    pub fn put(&self, version: ProtocolVersion, out: &mut impl Put) {
        out.put_short_bytes(&self.id);
        if version >= ProtocolVersion::V5 {
            out.put_short_bytes(&self.result_metadata_id);
        }
        let mut bindings = Vec::new();
        let flags = put_columns(&self.bindings, version, &mut bindings);
        out.put_u32_be(flags);
        out.put_u32_be(self.bindings.len() as u32);
        if version >= ProtocolVersion::V4 {
            out.put_u32_be(self.key_indexes.len() as u32);
            for index in &self.key_indexes {
                out.put_u16_be(*index);
            }
        }
        out.put_bytes(&bindings);
        let columns = self.columns.as_deref().unwrap_or_default();
        let encoded = EncodedColumns::new(columns, version);
        encoded.put_rows_metadata(self.columns.is_none(), None, out);
    }

    /// Reads the body of the result.
    pub fn read(reader: &mut Reader<'_>, version: ProtocolVersion) -> Result<Self> {
        let id = reader.short_bytes()?.to_vec();
        let has_metadata_id = version >= ProtocolVersion::V5;
        let result_metadata_id =
            if has_metadata_id { reader.short_bytes()?.to_vec() } else { Vec::new() };
        let flags = reader.u32_be()?;
        let count = read_count(reader)?;
        let mut key_indexes = Vec::new();
        if version >= ProtocolVersion::V4 {
            for _ in 0..reader.u32_be()? {
                key_indexes.push(reader.u16_be()?);
            }
        }
        let bindings = read_columns(reader, flags, count)?;
        let columns = RowsMetadata::read(reader)?.columns;
        Ok(Prepared { id, result_metadata_id, bindings, key_indexes, columns })
    }
}
