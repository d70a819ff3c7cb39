//! Converts the schema and role changes of a version 2 manifest to the current encoding.
//!
//! A backup is the only way to carry data over from a build that wrote this version. The layout is
//! frozen: give any new field its default here.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::codec::{read_count, read_text, read_type, read_udt};
use helenus_auth::{PermissionSet, Resource, RoleChange, RoleId, RoleOptions};
use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::encoding;
use helenus_schema::cdc::CdcRole;
use helenus_schema::{
    Caching, Change, Column, ColumnKind, ColumnMask, DroppedColumn, Index, IndexClass, IndexTarget,
    KeyspaceDefinition, KeyspaceKind, KeyspaceOptions, ReadRepair, RowsCached, Table, TableOptions,
    TableSource, TombstoneGc,
};
use helenus_storage::model::{ColumnId, KeyspaceId, TableId};

pub(super) const VERSION: u32 = 2;
const CHANGE_VERSION: u8 = 1;

const PUT_ROLE: u8 = 1;
const SET_MEMBERSHIP: u8 = 3;
const SET_PERMISSIONS: u8 = 4;
const SET_IDENTITY: u8 = 5;
const RESERVE_IDS: u8 = 6;

const NO_READ_REPAIR: u8 = 1;
const TOMBSTONE_GC_TIMEOUT: u8 = 2;
const GRACE_RAISED: u8 = 4;
const CDC_TTL: u8 = 8;
const CDC_ROLE: u8 = 16;

const PUT_KEYSPACE: u8 = 1;
const PUT_TABLE: u8 = 3;
const PUT_TYPE: u8 = 5;

const FLAG_COUNTER: u8 = 1;
const FLAG_VIRTUAL: u8 = 2;
const FLAG_INDEXED: u8 = 4;
const FLAG_MASKED: u8 = 8;

/// Maximum size of an encoded change. A table with thousands of columns stays well below it.
const CHANGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a table extension's value.
const EXTENSION_BYTES_MAX: usize = 1 << 20;

type DecodeResult<T> = Result<T, CodecError>;

pub(super) fn convert_definition(bytes: &[u8]) -> DecodeResult<Vec<u8>> {
    let mut reader = Reader::new(bytes);
    let unknown = reader.error("schema change version and tag");
    let header = reader.array()?;
    let mut body = Reader::new(reader.bytes_varint(CHANGE_BYTES_MAX)?);
    let change = match header {
        [CHANGE_VERSION, PUT_KEYSPACE] => Change::PutKeyspace(read_keyspace(&mut body)?),
        [CHANGE_VERSION, PUT_TABLE] => Change::PutTable(Arc::new(read_table(&mut body)?)),
        [CHANGE_VERSION, PUT_TYPE] => Change::PutType(Arc::new(read_udt(&mut body)?)),
        _ => return Err(unknown),
    };
    if !body.is_empty() {
        return Err(body.error("end of schema change"));
    }
    Ok(encoding::encode(&change))
}

pub(super) fn convert_role(bytes: &[u8]) -> DecodeResult<Vec<u8>> {
    let change = read_role_change(&mut Reader::new(bytes))?;
    Ok(encoding::encode(&change))
}

fn read_role_change(reader: &mut Reader<'_>) -> Result<RoleChange, CodecError> {
    let unknown = reader.error("role change version and tag");
    Ok(match reader.array()? {
        [CHANGE_VERSION, PUT_ROLE] => RoleChange::Put {
            id: RoleId(reader.varint()?),
            name: read_text(reader)?,
            options: RoleOptions {
                superuser: read_bool(reader)?,
                login: read_bool(reader)?,
                password_hash: read_optional(reader, read_text)?,
                datacenters: read_optional(reader, |reader| {
                    (0..reader.varint()?).map(|_| read_text(reader)).collect()
                })?,
            },
        },
        [CHANGE_VERSION, SET_MEMBERSHIP] => RoleChange::SetMembership {
            role: read_text(reader)?,
            member: read_text(reader)?,
            is_member: read_bool(reader)?,
        },
        [CHANGE_VERSION, SET_PERMISSIONS] => RoleChange::SetPermissions {
            role: read_text(reader)?,
            resource: Resource::from_name(&read_text(reader)?)
                .ok_or_else(|| reader.error("resource name"))?,
            permissions: PermissionSet::from_bits(reader.u16_le()?)
                .ok_or_else(|| reader.error("permissions"))?,
        },
        [CHANGE_VERSION, SET_IDENTITY] => RoleChange::SetIdentity {
            identity: read_text(reader)?,
            role: read_optional(reader, read_text)?,
        },
        [CHANGE_VERSION, RESERVE_IDS] => RoleChange::ReserveIds { last: RoleId(reader.varint()?) },
        _ => return Err(unknown),
    })
}

fn read_optional<T>(
    reader: &mut Reader<'_>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Option<T>, CodecError> {
    read_bool(reader)?.then(|| read(reader)).transpose()
}

fn read_id(reader: &mut Reader<'_>) -> DecodeResult<u32> {
    let error = reader.error("32-bit id");
    u32::try_from(reader.varint()?).map_err(|_| error)
}

fn read_i32(reader: &mut Reader<'_>) -> DecodeResult<i32> {
    let error = reader.error("32-bit integer");
    i32::try_from(reader.zigzag()?).map_err(|_| error)
}

fn read_bool(reader: &mut Reader<'_>) -> DecodeResult<bool> {
    read_choice(reader, "boolean", &[false, true])
}

/// Reads a byte that is an index into `choices`.
fn read_choice<T: Copy>(
    reader: &mut Reader<'_>,
    expected: &'static str,
    choices: &[T],
) -> DecodeResult<T> {
    let error = reader.error(expected);
    choices.get(usize::from(reader.u8()?)).copied().ok_or(error)
}

fn read_map(reader: &mut Reader<'_>) -> DecodeResult<BTreeMap<String, String>> {
    let count = read_count(reader)?;
    (0..count).map(|_| Ok((read_text(reader)?, read_text(reader)?))).collect()
}

fn read_keyspace(reader: &mut Reader<'_>) -> DecodeResult<KeyspaceDefinition> {
    let id = KeyspaceId(read_id(reader)?);
    let name = read_text(reader)?;
    let kinds = [KeyspaceKind::User, KeyspaceKind::System, KeyspaceKind::Virtual];
    let kind = read_choice(reader, "keyspace kind", &kinds)?;
    let durable_writes = read_bool(reader)?;
    let options = KeyspaceOptions::new(read_map(reader)?, durable_writes);
    Ok(KeyspaceDefinition { id, name, kind, options })
}

fn read_table(reader: &mut Reader<'_>) -> DecodeResult<Table> {
    let id = TableId(read_id(reader)?);
    let error = reader.error("table uuid");
    let uuid = reader.bytes(16)?.try_into().map_err(|_| error)?;
    let keyspace = read_text(reader)?;
    let name = read_text(reader)?;
    let error = reader.error("table flags");
    let flags = reader.u8()?;
    if flags & !(FLAG_COUNTER | FLAG_VIRTUAL | FLAG_INDEXED | FLAG_MASKED) != 0 {
        return Err(error);
    }
    let next_column_id = read_id(reader)?;
    let column_count = read_count(reader)?;
    let columns: Vec<Column> =
        (0..column_count).map(|_| read_column(reader)).collect::<DecodeResult<_>>()?;
    let options = read_options(reader)?;
    let dropped_count = read_count(reader)?;
    let mut dropped = BTreeMap::new();
    for _ in 0..dropped_count {
        let column = read_column(reader)?;
        let dropped_at = reader.zigzag()?;
        dropped.insert(column.name.clone(), DroppedColumn { column, dropped_at });
    }
    let source = if flags & FLAG_VIRTUAL != 0 { TableSource::Virtual } else { TableSource::Stored };
    let mut table = Table {
        id,
        uuid,
        keyspace,
        name,
        partition_key: Vec::new(),
        clustering: Vec::new(),
        statics: Vec::new(),
        regulars: Vec::new(),
        options,
        indexes: Vec::new(),
        masks: BTreeMap::new(),
        dropped,
        next_column_id,
        counter: flags & FLAG_COUNTER != 0,
        source,
        view: None,
        compact: None,
        constraints: None,
        annotations: None,
    };
    for column in columns {
        table.insert_column(column);
    }
    if flags & FLAG_INDEXED != 0 {
        for _ in 0..read_count(reader)? {
            table.insert_index(read_index(reader, &table)?);
        }
    }
    if flags & FLAG_MASKED != 0 {
        for _ in 0..read_count(reader)? {
            let (column, mask) = read_mask(reader, &table)?;
            table.masks.insert(column, mask);
        }
    }
    Ok(table)
}

fn read_mask(reader: &mut Reader<'_>, table: &Table) -> DecodeResult<(ColumnId, ColumnMask)> {
    let error = reader.error("id of an existing column");
    let column = table.column_by_id(ColumnId(read_id(reader)?)).ok_or(error)?.id;
    let function = read_text(reader)?;
    let mut arguments = Vec::new();
    for _ in 0..read_count(reader)? {
        let read =
            |r: &mut Reader<'_>| Ok(r.bytes_varint(ColumnMask::ARGUMENT_BYTES_MAX)?.to_vec());
        arguments.push(read_optional(reader, read)?);
    }
    Ok((column, ColumnMask { function, arguments }))
}

fn read_index(reader: &mut Reader<'_>, table: &Table) -> DecodeResult<Index> {
    use IndexTarget::{Entries, Full, Keys, Simple, Values};
    let name = read_text(reader)?;
    let error = reader.error("id of an existing column");
    let column = table.column_by_id(ColumnId(read_id(reader)?)).ok_or(error)?.id;
    let target = read_choice(reader, "index target", &[Simple, Full, Values, Keys, Entries])?;
    let classes = [IndexClass::Legacy, IndexClass::Sai, IndexClass::Sasi];
    let class = read_choice(reader, "index class", &classes)?;
    Ok(Index { name, column, target, class, options: read_map(reader)?, analyzer_version: None })
}

fn read_column(reader: &mut Reader<'_>) -> DecodeResult<Column> {
    use ColumnKind::{Clustering, PartitionKey, Regular, Static};
    let id = ColumnId(read_id(reader)?);
    let name = read_text(reader)?;
    let ty = read_type(reader)?;
    let kind = read_choice(reader, "column kind", &[PartitionKey, Clustering, Static, Regular])?;
    let position = read_id(reader)? as usize;
    Ok(Column { id, name, ty, kind, position, descending: read_bool(reader)? })
}

fn read_cdc_role(reader: &mut Reader<'_>) -> DecodeResult<CdcRole> {
    let error = reader.error("CDC role");
    match reader.u8()? {
        0 => Ok(CdcRole::Base {
            id_key: reader.bytes(16)?.try_into().map_err(|_| error)?,
            first_epoch: reader.varint()?,
        }),
        1 => Ok(CdcRole::Log),
        2 => Ok(CdcRole::Streams),
        3 => Ok(CdcRole::Consumers),
        _ => Err(error),
    }
}

fn read_options(r: &mut Reader<'_>) -> DecodeResult<TableOptions> {
    let flags;
    Ok(TableOptions {
        additional_write_policy: read_text(r)?,
        allow_auto_snapshot: read_bool(r)?,
        bloom_filter_fp_chance: f64::from_bits(r.u64_le()?),
        caching: Caching { keys: read_bool(r)?, rows: read_rows_cached(r)? },
        cdc: read_bool(r)?,
        comment: read_text(r)?,
        compaction: read_map(r)?,
        compression: read_map(r)?,
        memtable: read_text(r)?,
        crc_check_chance: f64::from_bits(r.u64_le()?),
        default_time_to_live: read_i32(r)?,
        extensions: read_extensions(r)?,
        gc_grace_seconds: read_i32(r)?,
        incremental_backups: read_bool(r)?,
        max_index_interval: read_i32(r)?,
        memtable_flush_period_in_ms: read_i32(r)?,
        min_index_interval: read_i32(r)?,
        read_repair: {
            flags = r.u8()?;
            if flags & NO_READ_REPAIR == 0 { ReadRepair::Blocking } else { ReadRepair::None }
        },
        tombstone_gc: match flags & !(NO_READ_REPAIR | GRACE_RAISED | CDC_TTL | CDC_ROLE) {
            0 => TombstoneGc::Repair,
            TOMBSTONE_GC_TIMEOUT => TombstoneGc::Timeout,
            _ => return Err(r.error("table option flags")),
        },
        previous_grace: None,
        transactional_mode: None,
        per_partition_rate_limit: None,
        allow_future_timestamps: None,
        expired_until_micros: if flags & GRACE_RAISED == 0 { None } else { Some(r.zigzag()?) },
        cdc_ttl: (flags & CDC_TTL != 0).then(|| read_i32(r)).transpose()?,
        cdc_role: (flags & CDC_ROLE != 0).then(|| read_cdc_role(r)).transpose()?,
        speculative_retry: read_text(r)?,
    })
}

fn read_rows_cached(reader: &mut Reader<'_>) -> DecodeResult<RowsCached> {
    let error = reader.error("number of cached rows");
    match reader.varint()? {
        0 => Ok(RowsCached::None),
        1 => Ok(RowsCached::All),
        rows => u32::try_from(rows - 1).map(RowsCached::Count).map_err(|_| error),
    }
}

fn read_extensions(reader: &mut Reader<'_>) -> DecodeResult<BTreeMap<String, Vec<u8>>> {
    let count = read_count(reader)?;
    (0..count)
        .map(|_| Ok((read_text(reader)?, reader.bytes_varint(EXTENSION_BYTES_MAX)?.to_vec())))
        .collect()
}
