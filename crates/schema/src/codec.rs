//! Binary encoding of schema changes, as stored in metadata log entries and snapshots.
//!
//! ```text
//! change:    u8 version (1), u8 tag, varint length, body of that length
//!   1 put keyspace   varint id, text name, u8 kind, u8 durable writes, map replication
//!   2 drop keyspace  text name
//!   3 put table      table
//!   4 drop table     text keyspace, text name, varint id
//!   5 put type       udt
//!   6 drop type      text keyspace, text name
//!   7 truncate       varint table id
//! map:       varint count, then per entry: text name, text value
//! table:     varint id, 16 bytes uuid, text keyspace, text name,
//!            u8 flags (1 counter, 2 virtual, 4 indexed, 8 masked),
//!            varint next column id, varint count + columns, options,
//!            varint count of dropped columns, then per column: column, zigzag dropped at (µs),
//!            if flag 4 is set: varint count + indexes,
//!            if flag 8 is set: varint count + masks
//! mask:      varint column id, text function name, varint count of arguments, then per argument:
//!            u8 is present, and if so varint length, bytes
//! index:     text name, varint column id, u8 target (0 simple, 1 full, 2 values, 3 keys,
//!            4 entries), u8 class (0 legacy, 1 SAI, 2 SASI), map options
//! column:    varint id, text name, type, u8 kind, varint position, u8 descending
//! options:   text additional_write_policy, u8 allow_auto_snapshot, u64 LE bits of
//!            bloom_filter_fp_chance, u8 caching keys, varint rows cached (0 none, 1 all, n + 1),
//!            u8 cdc, text comment, map compaction, map compression, text memtable, u64 LE bits of
//!            crc_check_chance, zigzag default_time_to_live, varint count + (text, bytes)
//!            extensions, zigzag gc_grace_seconds, u8 incremental_backups, zigzag
//!            max_index_interval, zigzag memtable_flush_period_in_ms, zigzag min_index_interval,
//!            u8 flags (1 read_repair NONE, 2 tombstone_gc timeout, 4 gc_grace_seconds was raised,
//!            and from feature level 2: 8 CDC retention, 16 CDC role),
//!            if flag 4 is set: zigzag expired until (µs), if flag 8 is set: zigzag seconds,
//!            if flag 16 is set: role, then text speculative_retry
//! role:      u8 (0 base table, 1 log, 2 streams, 3 consumers),
//!            for a base table: 16 bytes id key, varint first epoch
//! ```
//!
//! `type_codec.rs` describes the layout of types, UDTs and strings.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::{ColumnId, KeyspaceId, TableId};

use super::cdc::CdcRole;
use super::change::{Change, KeyspaceDefinition};
use super::column::{Column, ColumnKind};
use super::index::{Index, IndexClass, IndexTarget};
use super::keyspace::{KeyspaceKind, KeyspaceOptions};
use super::mask::ColumnMask;
use super::options::{Caching, ReadRepair, RowsCached, TableOptions, TombstoneGc};
use super::table::{DroppedColumn, Table, TableSource};
use super::type_codec::{
    fit_size_limit, put_text, put_type, put_udt, read_count, read_text, read_type, read_udt,
};

/// The encoding version of a change.
pub const VERSION: u8 = 1;

const NO_READ_REPAIR: u8 = 1;
const TOMBSTONE_GC_TIMEOUT: u8 = 2;
const GRACE_RAISED: u8 = 4;
const CDC_TTL: u8 = 8;
const CDC_ROLE: u8 = 16;

const PUT_KEYSPACE: u8 = 1;
const DROP_KEYSPACE: u8 = 2;
const PUT_TABLE: u8 = 3;
const DROP_TABLE: u8 = 4;
const PUT_TYPE: u8 = 5;
const DROP_TYPE: u8 = 6;
const TRUNCATE: u8 = 7;

const FLAG_COUNTER: u8 = 1;
const FLAG_VIRTUAL: u8 = 2;
const FLAG_INDEXED: u8 = 4;
const FLAG_MASKED: u8 = 8;

/// Maximum size of an encoded change. A table with thousands of columns stays well below it.
const CHANGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a table extension's value.
const EXTENSION_BYTES_MAX: usize = 1 << 20;

type DecodeResult<T> = Result<T, CodecError>;

impl Change {
    /// Returns whether the change's types are small enough to encode. Check this before any other
    /// use of the change.
    pub fn has_encodable_types(&self) -> bool {
        match self {
            Change::PutTable(table) => {
                let dropped = table.dropped.values().map(|dropped| &dropped.column);
                fit_size_limit(table.columns().chain(dropped).map(|column| &column.ty))
            }
            _ => true,
        }
    }

    /// Appends the encoded change to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut body = Vec::new();
        let tag = match self {
            Change::PutKeyspace(definition) => {
                put_keyspace(&mut body, definition);
                PUT_KEYSPACE
            }
            Change::DropKeyspace { name } => {
                put_text(&mut body, name);
                DROP_KEYSPACE
            }
            Change::PutTable(table) => {
                put_table(&mut body, table);
                PUT_TABLE
            }
            Change::DropTable { keyspace, name, id } => {
                put_text(&mut body, keyspace);
                put_text(&mut body, name);
                body.put_varint(u64::from(id.0));
                DROP_TABLE
            }
            Change::PutType(definition) => {
                put_udt(&mut body, definition);
                PUT_TYPE
            }
            Change::DropType { keyspace, name } => {
                put_text(&mut body, keyspace);
                put_text(&mut body, name);
                DROP_TYPE
            }
            Change::Truncate { table } => {
                body.put_varint(u64::from(table.0));
                TRUNCATE
            }
        };
        out.put_u8(VERSION);
        out.put_u8(tag);
        out.put_bytes_varint(&body);
    }

    /// Decodes one change.
    pub fn decode(reader: &mut Reader<'_>) -> DecodeResult<Change> {
        let error = reader.error("schema change of a known version");
        if reader.u8()? != VERSION {
            return Err(error);
        }
        let error = reader.error("schema change of a known kind");
        let tag = reader.u8()?;
        let mut body = Reader::new(reader.bytes_varint(CHANGE_BYTES_MAX)?);
        let r = &mut body;
        let change = match tag {
            PUT_KEYSPACE => Change::PutKeyspace(read_keyspace(r)?),
            DROP_KEYSPACE => Change::DropKeyspace { name: read_text(r)? },
            PUT_TABLE => Change::PutTable(Arc::new(read_table(r)?)),
            DROP_TABLE => Change::DropTable {
                keyspace: read_text(r)?,
                name: read_text(r)?,
                id: TableId(read_id(r)?),
            },
            PUT_TYPE => Change::PutType(Arc::new(read_udt(r)?)),
            DROP_TYPE => Change::DropType { keyspace: read_text(r)?, name: read_text(r)? },
            TRUNCATE => Change::Truncate { table: TableId(read_id(r)?) },
            _ => return Err(error),
        };
        if body.is_empty() { Ok(change) } else { Err(body.error("end of schema change")) }
    }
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
    let error = reader.error("boolean");
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(error),
    }
}

fn put_map(out: &mut Vec<u8>, map: &BTreeMap<String, String>) {
    out.put_varint(map.len() as u64);
    for (name, value) in map {
        put_text(out, name);
        put_text(out, value);
    }
}

fn read_map(reader: &mut Reader<'_>) -> DecodeResult<BTreeMap<String, String>> {
    let count = read_count(reader)?;
    (0..count).map(|_| Ok((read_text(reader)?, read_text(reader)?))).collect()
}

fn put_keyspace(out: &mut Vec<u8>, definition: &KeyspaceDefinition) {
    out.put_varint(u64::from(definition.id.0));
    put_text(out, &definition.name);
    out.put_u8(definition.kind as u8);
    out.put_u8(u8::from(definition.options.durable_writes));
    put_map(out, &definition.options.replication);
}

fn read_keyspace(reader: &mut Reader<'_>) -> DecodeResult<KeyspaceDefinition> {
    let id = KeyspaceId(read_id(reader)?);
    let name = read_text(reader)?;
    let error = reader.error("keyspace kind");
    let kind = match reader.u8()? {
        0 => KeyspaceKind::User,
        1 => KeyspaceKind::System,
        2 => KeyspaceKind::Virtual,
        _ => return Err(error),
    };
    let durable_writes = read_bool(reader)?;
    let options = KeyspaceOptions { replication: read_map(reader)?, durable_writes };
    Ok(KeyspaceDefinition { id, name, kind, options })
}

fn put_table(out: &mut Vec<u8>, table: &Table) {
    out.put_varint(u64::from(table.id.0));
    out.put_bytes(&table.uuid);
    put_text(out, &table.keyspace);
    put_text(out, &table.name);
    let virtual_flag = if table.source == TableSource::Virtual { FLAG_VIRTUAL } else { 0 };
    let indexed_flag = if table.indexes.is_empty() { 0 } else { FLAG_INDEXED };
    let masked_flag = if table.masks.is_empty() { 0 } else { FLAG_MASKED };
    let counter_flag = if table.counter { FLAG_COUNTER } else { 0 };
    out.put_u8(counter_flag | virtual_flag | indexed_flag | masked_flag);
    out.put_varint(u64::from(table.next_column_id));
    out.put_varint(table.columns().count() as u64);
    for column in table.columns() {
        put_column(out, column);
    }
    put_options(out, &table.options);
    out.put_varint(table.dropped.len() as u64);
    for dropped in table.dropped.values() {
        put_column(out, &dropped.column);
        out.put_zigzag(dropped.dropped_at);
    }
    if !table.indexes.is_empty() {
        out.put_varint(table.indexes.len() as u64);
        for index in table.indexes.iter() {
            put_index(out, index);
        }
    }
    if !table.masks.is_empty() {
        out.put_varint(table.masks.len() as u64);
        for (column, mask) in table.masks.iter() {
            put_mask(out, *column, mask);
        }
    }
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
    let next_column_id = self::read_id(reader)?;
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

fn put_mask(out: &mut Vec<u8>, column: ColumnId, mask: &ColumnMask) {
    out.put_varint(u64::from(column.0));
    put_text(out, &mask.function);
    out.put_varint(mask.arguments.len() as u64);
    for argument in &mask.arguments {
        out.put_u8(u8::from(argument.is_some()));
        for value in argument.iter() {
            out.put_bytes_varint(value);
        }
    }
}

fn read_mask(reader: &mut Reader<'_>, table: &Table) -> DecodeResult<(ColumnId, ColumnMask)> {
    let error = reader.error("id of an existing column");
    let column = table.column_by_id(ColumnId(read_id(reader)?)).ok_or(error)?.id;
    let function = read_text(reader)?;
    let mut arguments = Vec::new();
    for _ in 0..read_count(reader)? {
        arguments.push(if read_bool(reader)? {
            Some(reader.bytes_varint(ColumnMask::ARGUMENT_BYTES_MAX)?.to_vec())
        } else {
            None
        });
    }
    Ok((column, ColumnMask { function, arguments }))
}

fn put_index(out: &mut Vec<u8>, index: &Index) {
    put_text(out, &index.name);
    out.put_varint(u64::from(index.column.0));
    out.put_u8(index.target as u8);
    out.put_u8(index.class as u8);
    put_map(out, &index.options);
}

fn read_index(reader: &mut Reader<'_>, table: &Table) -> DecodeResult<Index> {
    let name = read_text(reader)?;
    let error = reader.error("id of an existing column");
    let column = table.column_by_id(ColumnId(read_id(reader)?)).ok_or(error)?.id;
    let error = reader.error("index target");
    let target = match reader.u8()? {
        0 => IndexTarget::Simple,
        1 => IndexTarget::Full,
        2 => IndexTarget::Values,
        3 => IndexTarget::Keys,
        4 => IndexTarget::Entries,
        _ => return Err(error),
    };
    let error = reader.error("index class");
    let class = match reader.u8()? {
        0 => IndexClass::Legacy,
        1 => IndexClass::Sai,
        2 => IndexClass::Sasi,
        _ => return Err(error),
    };
    Ok(Index { name, column, target, class, options: read_map(reader)? })
}

fn put_column(out: &mut Vec<u8>, column: &Column) {
    out.put_varint(u64::from(column.id.0));
    put_text(out, &column.name);
    put_type(out, &column.ty);
    out.put_u8(column.kind as u8);
    out.put_varint(column.position as u64);
    out.put_u8(u8::from(column.descending));
}

fn read_column(reader: &mut Reader<'_>) -> DecodeResult<Column> {
    let id = ColumnId(read_id(reader)?);
    let name = read_text(reader)?;
    let ty = read_type(reader)?;
    let error = reader.error("column kind");
    let kind = match reader.u8()? {
        0 => ColumnKind::PartitionKey,
        1 => ColumnKind::Clustering,
        2 => ColumnKind::Static,
        3 => ColumnKind::Regular,
        _ => return Err(error),
    };
    let position = self::read_id(reader)? as usize;
    Ok(Column { id, name, ty, kind, position, descending: read_bool(reader)? })
}

fn put_options(out: &mut Vec<u8>, options: &TableOptions) {
    put_text(out, &options.additional_write_policy);
    out.put_u8(u8::from(options.allow_auto_snapshot));
    out.put_u64_le(options.bloom_filter_fp_chance.to_bits());
    out.put_u8(u8::from(options.caching.keys));
    out.put_varint(match options.caching.rows {
        RowsCached::None => 0,
        RowsCached::All => 1,
        RowsCached::Count(rows) => u64::from(rows) + 1,
    });
    out.put_u8(u8::from(options.cdc));
    put_text(out, &options.comment);
    put_map(out, &options.compaction);
    put_map(out, &options.compression);
    put_text(out, &options.memtable);
    out.put_u64_le(options.crc_check_chance.to_bits());
    out.put_zigzag(i64::from(options.default_time_to_live));
    out.put_varint(options.extensions.len() as u64);
    for (name, value) in &options.extensions {
        put_text(out, name);
        out.put_bytes_varint(value);
    }
    out.put_zigzag(i64::from(options.gc_grace_seconds));
    out.put_u8(u8::from(options.incremental_backups));
    out.put_zigzag(i64::from(options.max_index_interval));
    out.put_zigzag(i64::from(options.memtable_flush_period_in_ms));
    out.put_zigzag(i64::from(options.min_index_interval));
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    out.put_u8(
        flag(options.read_repair == ReadRepair::None, NO_READ_REPAIR)
            | flag(options.tombstone_gc == TombstoneGc::Timeout, TOMBSTONE_GC_TIMEOUT)
            | flag(options.expired_until_micros.is_some(), GRACE_RAISED)
            | flag(options.cdc_ttl.is_some(), CDC_TTL)
            | flag(options.cdc_role.is_some(), CDC_ROLE),
    );
    if let Some(until) = options.expired_until_micros {
        out.put_zigzag(until);
    }
    if let Some(ttl) = options.cdc_ttl {
        out.put_zigzag(i64::from(ttl));
    }
    match options.cdc_role {
        None => {}
        Some(CdcRole::Base { id_key, first_epoch }) => {
            out.put_u8(0);
            out.put_bytes(&id_key);
            out.put_varint(first_epoch);
        }
        Some(CdcRole::Log) => out.put_u8(1),
        Some(CdcRole::Streams) => out.put_u8(2),
        Some(CdcRole::Consumers) => out.put_u8(3),
    }
    put_text(out, &options.speculative_retry);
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
