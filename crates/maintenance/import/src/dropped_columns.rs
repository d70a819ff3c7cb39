//! Recovers column drops from the SSTables of ScyllaDB's `system_schema.dropped_columns`.
//!
//! Most releases omit the drops from `schema.cql` (scylladb#13350), and a table's own files do not
//! record them. Without its drop, a column that was added again would show its old values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cql_lite::types::CqlType;
use cql_lite::types::key::clustering::{self, KeyColumn};
use helenus_platform::codec::Reader;
use helenus_platform::disk::Disk;
use helenus_query::ddl::without_user_types;
use helenus_schema::{Column, DroppedColumn, Table};
use helenus_storage::model::{ColumnId, Entry, RowRef};

use crate::definition::parse_table;
use crate::discovery;
use crate::error::{ImportError, Result, SsTableError};
use crate::sstable::{self, Descriptor, Partition};

/// Despite its type, ScyllaDB's `dropped_time` is a write timestamp in microseconds.
const DEFINITION: &str = "CREATE TABLE source.dropped_columns (
    keyspace_name text, table_name text, column_name text, dropped_time timestamp, type text,
    PRIMARY KEY (keyspace_name, table_name, column_name))";
/// Maximum uncompressed size of one node's SSTables, which are read into memory.
const BYTES_MAX: u64 = 16 << 20;

/// The timestamp of the latest drop of each column of a table.
pub(crate) type Drops = BTreeMap<String, i64>;
/// The drops that one node records, by keyspace and table.
type NodeDrops = BTreeMap<(String, String), Drops>;

/// Reads each node's drops once.
#[derive(Default)]
pub(crate) struct DropCache {
    nodes: BTreeMap<PathBuf, NodeDrops>,
    /// The directories that a backup has listed. They apply to all its tables.
    listed: Vec<PathBuf>,
}

impl DropCache {
    /// Reads the SSTables that a backup lists for each node.
    pub(crate) fn new(disk: &dyn Disk, listed: Vec<(PathBuf, Vec<Descriptor>)>) -> Result<Self> {
        let mut cache = DropCache::default();
        for (dir, sstables) in listed {
            cache.nodes.insert(dir.clone(), read_node(disk, &dir, sstables)?);
            cache.listed.push(dir);
        }
        Ok(cache)
    }

    /// Returns the drops of the table in `dirs`, or `None` if no node's records are beside them.
    pub(crate) fn find(
        &mut self,
        disk: &dyn Disk,
        name: &(String, String),
        dirs: &[PathBuf],
    ) -> Result<Option<Drops>> {
        let mut records: Vec<_> =
            self.listed.iter().map(|path| (path.clone(), name.clone())).collect();
        for dir in dirs {
            let Some(name) = discovery::table_name(dir) else { continue };
            let Some(path) = discovery::dropped_columns_dir(disk, dir)? else { continue };
            if !self.nodes.contains_key(&path) {
                let sstables = discovery::sstables(disk, &path)?;
                self.nodes.insert(path.clone(), read_node(disk, &path, sstables)?);
            }
            records.push((path, name));
        }
        let mut found: Option<Drops> = None;
        for (path, name) in records {
            let merged = found.get_or_insert_default();
            let drops = self.nodes.get(&path).and_then(|node| node.get(&name));
            for (column, &dropped_at) in drops.into_iter().flatten() {
                let latest = merged.entry(column.clone()).or_insert(dropped_at);
                *latest = dropped_at.max(*latest);
            }
        }
        Ok(found)
    }
}

#[expect(clippy::expect_used, reason = "the definition is a constant")]
fn read_node(disk: &dyn Disk, dir: &Path, sstables: Vec<Descriptor>) -> Result<NodeDrops> {
    let table = parse_table(DEFINITION).expect("the definition is valid");
    let time_column = table.column("dropped_time").expect("the definition has it").id;
    let unreadable = |path: &Path, error: SsTableError| {
        let path = path.display();
        ImportError::Rejected(format!("cannot read the source's dropped columns: {path} {error}"))
    };
    let mut remaining_bytes = BYTES_MAX;
    let mut keyspaces: BTreeMap<String, Vec<Partition>> = BTreeMap::new();
    for input in sstables {
        let partitions = sstable::read(disk, &input, &table, &mut remaining_bytes);
        for partition in partitions.map_err(|error| unreadable(&input.data_path(), error))? {
            keyspaces.entry(text(&partition.header.key.key)).or_default().push(partition);
        }
    }
    let mut node = NodeDrops::new();
    for (keyspace, versions) in keyspaces {
        let tables = merge(&versions, time_column).map_err(|error| unreadable(dir, error))?;
        for (table, drops) in tables {
            node.insert((keyspace.clone(), table), drops);
        }
    }
    Ok(node)
}

/// Merges the versions of a keyspace's partition, and returns the drops by table. Dropping a table
/// deletes its rows, which must not apply to a later table of the same name.
fn merge(
    versions: &[Partition],
    time_column: ColumnId,
) -> Result<BTreeMap<String, Drops>, SsTableError> {
    let mut newest = BTreeMap::new();
    for (position, row) in versions.iter().flat_map(|version| &version.rows) {
        for entry in RowRef::parse(row)?.entries() {
            if let Entry::Cell(cell) = entry?
                && cell.column == time_column
                && newest.get(position).is_none_or(|other| cell.reconcile(other).is_gt())
            {
                newest.insert(position, cell);
            }
        }
    }
    let key_columns = [KeyColumn { ty: &CqlType::Text, descending: false }; 2];
    let mut tables: BTreeMap<String, Drops> = BTreeMap::new();
    for (position, cell) in newest {
        let mut is_deleted = cell.is_tombstone();
        for version in versions {
            is_deleted |= version.deletes(position, cell.timestamp)?;
        }
        if is_deleted {
            continue;
        }
        let names = clustering::decode_row(&key_columns, position, None)?;
        let [Some(table), Some(column)] = names.as_slice() else {
            return Err(SsTableError::corrupt("a row names no column"));
        };
        let dropped_at = Reader::new(cell.value).i64_be()?;
        tables.entry(text(table)).or_default().insert(text(column), dropped_at);
    }
    Ok(tables)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Records in `table` the drops of its own columns, and of those that only `sstables` still have.
pub(crate) fn apply(disk: &dyn Disk, drops: Drops, sstables: &[Descriptor], table: &mut Table) {
    if drops.is_empty() {
        return;
    }
    // The conversion reports an SSTable whose header is unreadable.
    let headers = sstables.iter().filter_map(|input| input.columns(disk).ok());
    let mut stored = BTreeMap::new();
    for columns in headers {
        stored.extend(columns);
    }
    for (name, dropped_at) in drops {
        if let Some(known) = table.dropped.get_mut(&name) {
            known.dropped_at = known.dropped_at.max(dropped_at);
            continue;
        }
        let current = table.column(&name).filter(|column| !column.kind.is_key());
        let mut column = match (current, stored.remove(&name)) {
            (Some(column), _) => column.clone(),
            (None, Some((kind, ty))) => {
                let id = table.allocate_column_id();
                Column { id, name: name.clone(), ty, kind, position: 0, descending: false }
            }
            (None, None) => continue,
        };
        column.ty = without_user_types(&column.ty);
        table.dropped.insert(name, DroppedColumn { column, dropped_at });
    }
}
