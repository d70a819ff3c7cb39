//! The tables of change data capture, which are derived from a base table (docs/build/cdc.md).
//!
//! The log's columns follow ScyllaDB's CDC log. Tables refer to each other by name, since a restore
//! assigns new ids.

use std::sync::Arc;

use cql_lite::types::CqlType;
use helenus_storage::model::ColumnId;
use minicbor::{Decode, Encode};

use crate::derived::Planner;
use crate::error::{Result, invalid_option};
use crate::{
    Change, Column, ColumnKind, ColumnMask, Properties, Property, Schema, Table, TableOptions,
    TombstoneGc,
};

/// The default retention of a change log.
pub const TTL_SECONDS_DEFAULT: i32 = 24 * 3600;
/// The number of offsets in one partition of a change log.
pub const SEGMENT_OFFSETS: u64 = 1 << 16;
/// The table in each keyspace that stores the offsets of named consumers.
pub const CONSUMERS_TABLE: &str = "cdc_consumers";

pub(crate) const LOG_SUFFIX: &str = "_cdc_log";
pub(crate) const STREAMS_SUFFIX: &str = "_cdc_streams";
const RESERVED_PREFIX: &str = "cdc$";
const BASE_NAME_CHARS_MAX: usize = 222 - STREAMS_SUFFIX.len();
/// Log and stream rows are never deleted, so the grace period only bounds the lifetime of hints.
const LOG_GC_GRACE_SECONDS: i32 = 3 * 3600;
const LOG_COMPACTION_WINDOWS: i32 = 24;

/// The regular columns of the log that describe an event. The values are their column ids.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "docs/reference/details-build.md describes the columns")]
pub enum LogColumn {
    Id = 4,
    Operation,
    Timestamp,
    Ttl,
    Expiration,
    Generation,
    BatchSeqNo,
    EndOfBatch,
}

/// The regular columns of the streams table. The values are their column ids.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "docs/reference/details-build.md describes the columns")]
pub enum StreamColumn {
    EndOffset = 3,
    Generation,
    HostId,
}

/// The part that a table plays in change data capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CdcRole {
    /// Changes to this table are captured.
    #[n(0)]
    Base {
        /// The secret key of the hash that identifies a change. Without it, an event's id would
        /// let a reader test guesses of masked values.
        #[cbor(n(0), with = "minicbor::bytes")]
        id_key: [u8; 16],
        /// Above the epoch of every truncation before the log was created, and below that of every
        /// later one.
        #[n(1)]
        first_epoch: u64,
    },
    /// The events of a base table.
    #[n(1)]
    Log,
    /// The end offset of each stream in a log.
    #[n(2)]
    Streams,
    /// See [`CONSUMERS_TABLE`].
    #[n(3)]
    Consumers,
}

/// The log columns that describe changes to one base column.
#[derive(Clone, Copy, Debug)]
pub struct ChangeColumns {
    /// Holds the new value, or the added elements.
    pub value: ColumnId,
    /// `None` for a primary key column.
    pub deleted: Option<ColumnId>,
    /// `None` unless the base column is multi-cell.
    pub deleted_elements: Option<ColumnId>,
}

impl ChangeColumns {
    /// Looks up the columns of `log` for the base column `name`.
    pub fn find(log: &Table, name: &str) -> Option<ChangeColumns> {
        let id = |name: &str| log.column(name).map(|column| column.id);
        let [deleted, deleted_elements] = deletion_column_names(name).map(|name| id(&name));
        Some(ChangeColumns { value: id(name)?, deleted, deleted_elements })
    }
}

fn deletion_column_names(name: &str) -> [String; 2] {
    [format!("cdc$deleted_{name}"), format!("cdc$deleted_elements_{name}")]
}

impl Table {
    /// Returns whether changes to this table are captured.
    pub fn has_change_log(&self) -> bool {
        matches!(self.options.cdc_role, Some(CdcRole::Base { .. }))
    }

    /// Returns whether the server creates this table for change data capture.
    pub fn is_cdc_table(&self) -> bool {
        self.options.cdc_role.is_some() && !self.has_change_log()
    }
}

impl Schema {
    /// Returns the log table and the streams table of `base`, if its changes are captured.
    pub fn change_log(&self, base: &Table) -> Option<[&Arc<Table>; 2]> {
        let table = |suffix| self.table(&base.keyspace, &format!("{}{suffix}", base.name));
        base.has_change_log().then_some([table(LOG_SUFFIX)?, table(STREAMS_SUFFIX)?])
    }
}

impl Planner<'_> {
    /// Drops the log and streams tables that `base` had before the changes.
    pub(crate) fn drop_log(&mut self, base: &Table) -> Result<()> {
        let previous = self.previous;
        for table in previous.change_log(base).into_iter().flatten() {
            let Table { keyspace, name, id, .. } = Table::clone(table);
            let change = Change::DropTable { keyspace, name, id };
            // A later change may create a table with the same name.
            if self.schema.table_by_id(id).is_some() {
                self.schema.apply_change(&change)?;
            }
            self.changes.push(change);
        }
        Ok(())
    }

    /// Adds `base`, and creates, alters or drops its CDC tables.
    pub(crate) fn put_base(&mut self, mut base: Table) -> Result<()> {
        let previous = self.previous;
        let old_base = previous.table_by_id(base.id);
        if !base.options.cdc {
            if let Some(old_base) = old_base {
                self.drop_log(old_base)?;
            }
            base.options.cdc_role = None;
            return self.put(base);
        }
        if let Some(column) = base.columns().find(|c| c.name.starts_with(RESERVED_PREFIX)) {
            return Err(invalid_option(format!(
                "Column {} cannot be part of a table with cdc: the prefix {RESERVED_PREFIX} is \
                 reserved",
                column.name
            )));
        }
        let old_log = old_base.and_then(|base| Some((&**base, &**previous.change_log(base)?[0])));
        let log = match old_log {
            Some((_, log)) => log.clone(),
            None => self.create_tables(&mut base)?,
        };
        let log = update_log(log, &base, old_log.map(|(old_base, _)| old_base))?;
        self.put(base)?;
        if old_log.is_some_and(|(_, old_log)| *old_log == log) { Ok(()) } else { self.put(log) }
    }

    /// Creates the tables that `base` lacks, and returns its log without the base columns.
    fn create_tables(&mut self, base: &mut Table) -> Result<Table> {
        use CqlType::{Bigint, Boolean, Int, Text, Timeuuid, Tinyint, Uuid};
        if base.name.len() > BASE_NAME_CHARS_MAX {
            return Err(invalid_option(format!(
                "The name of a table with cdc must not exceed {BASE_NAME_CHARS_MAX} characters"
            )));
        }
        base.options.cdc_role = Some(CdcRole::Base {
            id_key: self.random.uuid_v4(),
            first_epoch: self.schema.epoch + 1,
        });
        let consumers = self.schema.table(&base.keyspace, CONSUMERS_TABLE);
        if !consumers.is_some_and(|table| table.is_cdc_table()) {
            let offsets = CqlType::Map(Timeuuid.into(), Bigint.into()).frozen();
            let columns = vec![
                ("table_name", Text),
                ("consumer", Text),
                ("log_id", Uuid),
                ("generation", Bigint),
                ("offsets", offsets),
            ];
            let table = self.new_table(base, CdcRole::Consumers, columns)?;
            self.put(table)?;
        }
        // The order of the columns determines the ids in `StreamColumn` and `LogColumn`.
        let columns = vec![
            ("bucket", Int),
            ("stream_id", Timeuuid),
            ("end_offset", Bigint),
            ("generation", Bigint),
            ("host_id", Uuid),
        ];
        let mut streams = self.new_table(base, CdcRole::Streams, columns)?;
        streams.options.gc_grace_seconds = LOG_GC_GRACE_SECONDS;
        streams.options.tombstone_gc = TombstoneGc::Timeout;
        self.put(streams)?;
        let columns = vec![
            ("cdc$stream_id", Timeuuid),
            ("cdc$segment", Bigint),
            ("cdc$offset", Bigint),
            ("cdc$id", Uuid),
            ("cdc$operation", Tinyint),
            ("cdc$timestamp", Bigint),
            ("cdc$ttl", Bigint),
            ("cdc$expiration", Bigint),
            ("cdc$generation", Bigint),
            ("cdc$batch_seq_no", Int),
            ("cdc$end_of_batch", Boolean),
        ];
        self.new_table(base, CdcRole::Log, columns)
    }

    /// Defines a table whose `columns` start with the partition key and one clustering column.
    fn new_table(
        &self,
        base: &Table,
        role: CdcRole,
        columns: Vec<(&str, CqlType)>,
    ) -> Result<Table> {
        let (name, partition_key_len, subject) = match role {
            CdcRole::Log => (format!("{}{LOG_SUFFIX}", base.name), 2, "events"),
            CdcRole::Streams => (format!("{}{STREAMS_SUFFIX}", base.name), 1, "streams"),
            _ => (CONSUMERS_TABLE.to_owned(), 1, "consumer offsets"),
        };
        if self.schema.table(&base.keyspace, &name).is_some() {
            return Err(invalid_option(format!(
                "Cannot enable cdc on {0}.{1}: it needs the name of the existing table {0}.{name}",
                base.keyspace, base.name
            )));
        }
        let comment = format!("Change data capture: {subject}");
        let options = TableOptions { cdc_role: Some(role), comment, ..TableOptions::default() };
        let id = self.schema.next_table_id();
        let mut table = Table::new(id, self.random.uuid_v4(), &base.keyspace, &name, options);
        for (index, (name, ty)) in columns.into_iter().enumerate() {
            let kind = match index.cmp(&partition_key_len) {
                std::cmp::Ordering::Less => ColumnKind::PartitionKey,
                std::cmp::Ordering::Equal => ColumnKind::Clustering,
                std::cmp::Ordering::Greater => ColumnKind::Regular,
            };
            table.add_column(name, ty, kind);
        }
        Ok(table)
    }
}

/// Derives the options, masks and change columns of `log` from `base`.
///
/// A column that is dropped and added again gets new ids, which hides its earlier events.
fn update_log(mut log: Table, base: &Table, old_base: Option<&Table>) -> Result<Table> {
    let old_log = log.clone();
    log.regulars.retain(|column| column.id.0 <= LogColumn::EndOfBatch as u32);
    log.masks.clear();
    // Ids in the order of a base row's cells let the publisher encode log rows without sorting.
    let mut columns: Vec<&Column> = base.columns().collect();
    columns.sort_by_key(|column| (!column.kind.is_key(), column.id));
    for column in columns {
        let old_column = old_base.and_then(|base| base.column_by_id(column.id));
        let old = old_column.and_then(|column| ChangeColumns::find(&old_log, &column.name));
        let [deleted, deleted_elements] = deletion_column_names(&column.name);
        let (value_type, element_type) = log_types(&column.ty);
        let deleted_type = (!column.kind.is_key()).then_some(CqlType::Boolean);
        let elements_type = element_type.map(|ty| CqlType::Set(ty.into()).frozen());
        for (name, ty, id) in [
            (column.name.clone(), Some(value_type), old.map(|old| old.value)),
            (deleted.clone(), deleted_type, old.and_then(|old| old.deleted)),
            (deleted_elements, elements_type, old.and_then(|old| old.deleted_elements)),
        ] {
            let Some(ty) = ty else { continue };
            let id = id.unwrap_or_else(|| log.allocate_column_id());
            if let Some(mask) = base.masks.get(&column.id).filter(|_| name != deleted) {
                let null = ColumnMask { function: "mask_null".to_owned(), arguments: Vec::new() };
                let is_same_value = name == column.name && ty == column.ty;
                log.masks.insert(id, if is_same_value { mask.clone() } else { null });
            }
            let kind = ColumnKind::Regular;
            log.insert_column(Column { id, name, ty, kind, position: 0, descending: false });
        }
        if let Some(other) = base.column(&format!("elements_{}", column.name)) {
            return Err(invalid_option(format!(
                "Columns {} and {} cannot both be part of a table with cdc: the names of their \
                 log columns would be ambiguous",
                column.name, other.name
            )));
        }
    }
    let ttl = base.options.cdc_ttl.unwrap_or(TTL_SECONDS_DEFAULT);
    let window_minutes = (ttl / LOG_COMPACTION_WINDOWS / 60).max(1);
    let compaction = [
        ("class", "TimeWindowCompactionStrategy".to_owned()),
        ("compaction_window_unit", "MINUTES".to_owned()),
        ("compaction_window_size", window_minutes.to_string()),
        // Rows are never overwritten, so compaction only serves to limit the number of files.
        ("min_threshold", "32".to_owned()),
    ];
    let mut properties = Properties::default();
    let compaction = compaction.map(|(name, value)| (name.to_owned(), value));
    properties.add("compaction", Property::Map(compaction.into()))?;
    log.options = TableOptions {
        default_time_to_live: ttl,
        gc_grace_seconds: LOG_GC_GRACE_SECONDS,
        tombstone_gc: TombstoneGc::Timeout,
        ..log.options.with_properties(&properties)?
    };
    Ok(log)
}

/// Returns the log's type for a column's values and, if it is multi-cell, for its element keys.
fn log_types(ty: &CqlType) -> (CqlType, Option<CqlType>) {
    use CqlType::{Bigint, Counter, List, Map, Set, Smallint, Timeuuid, Tuple, Udt, Uuid};
    match ty {
        Counter => (Map(Uuid.into(), Tuple(vec![Bigint, Bigint]).into()).frozen(), None),
        List(element) => (Map(Timeuuid.into(), element.clone()).frozen(), Some(Timeuuid)),
        Set(key) | Map(key, _) => (ty.clone().frozen(), Some(CqlType::clone(key))),
        Udt(_) => (ty.clone().frozen(), Some(Smallint)),
        // Some drivers cannot read a result that has a column of these types.
        CqlType::Legacy(_) | CqlType::Empty => (CqlType::Blob, None),
        _ => (ty.clone(), None),
    }
}
