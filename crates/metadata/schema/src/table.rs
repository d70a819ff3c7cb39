//! Table definitions: columns, options and dropped columns.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::ast::AnnotationKind;
use cql_lite::types::CqlType;
use helenus_platform::encoding;
use helenus_storage::model::{ColumnDrop, ColumnId, DroppedColumns, TableId};
use minicbor::{Decode, Encode};

use super::annotation::Annotations;
use super::column::{Column, ColumnKind};
use super::compact::CompactLayout;
use super::constraint::ColumnConstraint;
use super::index::Index;
use super::mask::ColumnMask;
use super::options::{TableOptions, TransactionalMode};
use super::view::View;

/// The source of a table's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum TableSource {
    /// Stored in the storage engine.
    #[n(0)]
    Stored = 0,
    /// Computed from live state on each read.
    #[n(1)]
    Virtual = 1,
}

/// The latest drop of a column.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct DroppedColumn {
    /// The former definition, with tuples in place of user-defined types.
    #[n(0)]
    pub column: Column,
    /// Cells up to and including this write timestamp are deleted.
    #[n(1)]
    pub dropped_at: i64,
}

/// A table definition. Decode it as part of a [`Change`](crate::Change), which validates it.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Table {
    /// The table id. Ids are never reused.
    #[n(0)]
    pub id: TableId,
    /// The id that clients see in `system_schema.tables.id`.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub uuid: [u8; 16],
    /// The keyspace name.
    #[n(2)]
    pub keyspace: String,
    /// The table name.
    #[n(3)]
    pub name: String,
    /// Components of the partition key, in order; at least one.
    #[n(4)]
    pub partition_key: Vec<Column>,
    /// Components of the clustering key, in order.
    #[n(5)]
    pub clustering: Vec<Column>,
    /// Static columns, sorted by name.
    #[n(6)]
    pub statics: Vec<Column>,
    /// Regular columns, sorted by name.
    #[n(7)]
    pub regulars: Vec<Column>,
    /// The table options.
    #[n(8)]
    pub options: TableOptions,
    /// Secondary indexes, sorted by name.
    #[n(9)]
    pub indexes: Vec<Index>,
    /// The masks of existing columns.
    #[n(10)]
    pub masks: BTreeMap<ColumnId, ColumnMask>,
    /// Dropped columns by name, including those that were added again.
    #[n(11)]
    pub dropped: BTreeMap<String, DroppedColumn>,
    /// The id to assign to the next new column.
    #[n(12)]
    pub next_column_id: u32,
    /// Whether all non-key columns are counters.
    #[n(13)]
    pub counter: bool,
    /// Whether the table is stored or virtual.
    #[n(14)]
    pub source: TableSource,
    /// The definition, if this is a materialized view.
    #[cbor(n(15), decode_with = "encoding::strict")]
    pub view: Option<View>,
    /// The layout, if the table is `WITH COMPACT STORAGE`.
    #[cbor(n(16), decode_with = "encoding::strict")]
    pub compact: Option<CompactLayout>,
    /// The constraints of existing columns, if there are any.
    #[cbor(n(17), decode_with = "encoding::strict")]
    pub constraints: Option<BTreeMap<ColumnId, Vec<ColumnConstraint>>>,
    /// The table's security label and the texts of its columns, if there are any.
    #[n(18)]
    pub annotations: Option<Annotations>,
}

impl Table {
    /// Returns `keyspace.table` for a message, without quotes.
    pub fn qualified_name(&self) -> String {
        format!("{}.{}", self.keyspace, self.name)
    }

    /// Creates a stored table without columns. Column ids start at 1.
    pub fn new(
        id: TableId,
        uuid: [u8; 16],
        keyspace: &str,
        name: &str,
        options: TableOptions,
    ) -> Table {
        Table {
            id,
            uuid,
            keyspace: keyspace.to_owned(),
            name: name.to_owned(),
            partition_key: Vec::new(),
            clustering: Vec::new(),
            statics: Vec::new(),
            regulars: Vec::new(),
            options,
            indexes: Vec::new(),
            masks: BTreeMap::new(),
            dropped: BTreeMap::new(),
            next_column_id: 1,
            counter: false,
            source: TableSource::Stored,
            view: None,
            compact: None,
            constraints: None,
            annotations: None,
        }
    }

    /// Looks up a column by name.
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.find_column(name).map(|(_, column)| column)
    }

    /// Looks up a column by name, and returns it with its index among the columns of its kind.
    pub fn find_column(&self, name: &str) -> Option<(usize, &Column)> {
        for sorted in [&self.regulars, &self.statics] {
            if let Ok(index) = sorted.binary_search_by(|column| column.name.as_str().cmp(name)) {
                return Some((index, sorted.get(index)?));
            }
        }
        let partition_key = self.partition_key.iter().enumerate();
        let mut primary_key = partition_key.chain(self.clustering.iter().enumerate());
        primary_key.find(|(_, column)| column.name == name)
    }

    /// Returns the number of columns.
    pub fn column_count(&self) -> usize {
        self.partition_key.len() + self.clustering.len() + self.statics.len() + self.regulars.len()
    }

    /// Looks up a column by id.
    pub fn column_by_id(&self, id: ColumnId) -> Option<&Column> {
        self.columns().find(|column| column.id == id)
    }

    /// Returns all columns in `SELECT *` order: partition key, clustering key, then static and
    /// regular columns, each sorted by name.
    pub fn columns(&self) -> impl Iterator<Item = &Column> {
        self.partition_key.iter().chain(&self.clustering).chain(&self.statics).chain(&self.regulars)
    }

    /// Returns the columns of the partition key and then those of the clustering key.
    pub fn primary_key(&self) -> impl Iterator<Item = &Column> {
        self.partition_key.iter().chain(&self.clustering)
    }

    /// Returns the masked columns in `SELECT *` order.
    pub fn masked_columns(&self) -> impl Iterator<Item = (&Column, &ColumnMask)> {
        self.columns().filter_map(|column| Some((column, self.masks.get(&column.id)?)))
    }

    /// Inserts a column, keeping static and regular columns sorted by name.
    pub fn insert_column(&mut self, column: Column) {
        let list = self.columns_of_kind_mut(column.kind);
        let index = match column.kind {
            ColumnKind::PartitionKey | ColumnKind::Clustering => column.position.min(list.len()),
            _ => list.partition_point(|c| c.name < column.name),
        };
        list.insert(index, column);
    }

    /// Removes a static or regular column by name, together with its mask, constraints and texts.
    pub fn remove_column(&mut self, name: &str) -> Option<Column> {
        for kind in [ColumnKind::Static, ColumnKind::Regular] {
            let list = self.columns_of_kind_mut(kind);
            if let Some(index) = list.iter().position(|c| c.name == name) {
                let column = list.remove(index);
                self.masks.remove(&column.id);
                self.set_column_constraints(column.id, Vec::new());
                self.annotate(Some(&column), AnnotationKind::Comment, None);
                self.annotate(Some(&column), AnnotationKind::SecurityLabel, None);
                return Some(column);
            }
        }
        None
    }

    /// Allocates a new column id.
    pub fn allocate_column_id(&mut self) -> ColumnId {
        let id = ColumnId(self.next_column_id);
        self.next_column_id += 1;
        id
    }

    /// Adds a column with a new id. A key column becomes the last of its kind, in ascending order.
    pub(crate) fn add_column(&mut self, name: &str, ty: CqlType, kind: ColumnKind) {
        let id = self.allocate_column_id();
        let position = if kind.is_key() { self.columns_of_kind_mut(kind).len() } else { 0 };
        let name = name.to_owned();
        self.insert_column(Column { id, name, ty, kind, position, descending: false });
    }

    /// Returns whether the table has clustering columns.
    pub fn is_clustered(&self) -> bool {
        !self.clustering.is_empty()
    }

    /// Returns whether any column's type contains the given user-defined type, at any depth.
    pub fn uses_type(&self, keyspace: &str, name: &str) -> bool {
        self.columns().any(|c| c.ty.references_udt(keyspace, name))
    }

    /// Returns the age in seconds at which a tombstone may be purged. A view needs no grace period,
    /// because a resurrected pointer is harmless.
    pub fn purge_delay_seconds(&self) -> i64 {
        if self.is_view() { 0 } else { i64::from(self.options.grace_seconds()) }
    }

    /// Returns whether tombstones in ranges with several replicas are kept until a repair has
    /// covered them.
    pub fn purge_requires_repair(&self) -> bool {
        !self.is_view() && self.options.purge_requires_repair()
    }

    /// Returns the `transactional_mode` option.
    #[inline]
    pub fn transactional_mode(&self) -> TransactionalMode {
        self.options.transactional_mode.unwrap_or(TransactionalMode::Off)
    }

    /// Returns whether every write of the table is a Paxos value.
    #[inline]
    pub fn is_transactional(&self) -> bool {
        self.transactional_mode() != TransactionalMode::Off
    }

    /// Returns the storage engine's configuration for this table.
    pub fn engine_options(&self) -> helenus_storage::TableOptions {
        let column_ids: BTreeSet<ColumnId> = self.columns().map(|column| column.id).collect();
        let drops = self.dropped.values().map(|dropped| ColumnDrop {
            column: dropped.column.id,
            // A counter column cannot be added again, so all of its cells can be purged.
            timestamp: if self.counter { i64::MAX } else { dropped.dropped_at },
            is_readded: column_ids.contains(&dropped.column.id),
        });
        let dropped_columns = DroppedColumns::new(drops);
        let name = Some(format!("{}.{}", self.keyspace, self.name).into());
        let indexes = self.indexes.iter().filter_map(|index| index.engine_options(self)).collect();
        let mut options = self.options.engine_options();
        options.gc_grace_seconds = self.purge_delay_seconds();
        options.compaction.only_purge_repaired = self.purge_requires_repair();
        helenus_storage::TableOptions { name, dropped_columns, indexes, ..options }
    }

    fn columns_of_kind_mut(&mut self, kind: ColumnKind) -> &mut Vec<Column> {
        match kind {
            ColumnKind::PartitionKey => &mut self.partition_key,
            ColumnKind::Clustering => &mut self.clustering,
            ColumnKind::Static => &mut self.statics,
            ColumnKind::Regular => &mut self.regulars,
        }
    }
}
