//! Schema objects for the tests of this crate and its dependents.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::{CqlType, UdtType};
use helenus_storage::model::{ColumnId, TableId};

use crate::{Column, ColumnKind, DroppedColumn, RowsCached, Table, TableOptions, TableSource};

fn column(id: u32, name: &str, ty: CqlType, kind: ColumnKind, position: usize) -> Column {
    Column {
        id: ColumnId(id),
        name: name.to_owned(),
        ty,
        kind,
        position,
        descending: position == 1,
    }
}

pub(crate) fn sample_type() -> Arc<UdtType> {
    let fields = vec![
        ("street".to_owned(), CqlType::Text),
        ("tags".to_owned(), CqlType::Frozen(Box::new(CqlType::Set(Box::new(CqlType::Int))))),
    ];
    Arc::new(UdtType { keyspace: "ks".to_owned(), name: "address".to_owned(), fields })
}

/// Returns table `ks.t` with every column kind, nested types and a dropped column.
pub fn sample_table() -> Table {
    let mut table = Table {
        id: TableId(2000),
        uuid: [7; 16],
        keyspace: "ks".to_owned(),
        name: "t".to_owned(),
        partition_key: Vec::new(),
        clustering: Vec::new(),
        statics: Vec::new(),
        regulars: Vec::new(),
        options: TableOptions::default(),
        dropped: BTreeMap::new(),
        indexes: Vec::new(),
        masks: BTreeMap::new(),
        next_column_id: 9,
        counter: false,
        source: TableSource::Stored,
        view: None,
        compact: None,
        constraints: None,
        annotations: None,
    };
    let map = CqlType::Map(Box::new(CqlType::Text), Box::new(CqlType::Udt(sample_type())));
    table.insert_column(column(1, "k", CqlType::Int, ColumnKind::PartitionKey, 0));
    table.insert_column(column(2, "c1", CqlType::Timeuuid, ColumnKind::Clustering, 0));
    table.insert_column(column(3, "c2", CqlType::Decimal, ColumnKind::Clustering, 1));
    table.insert_column(column(5, "z", map, ColumnKind::Regular, 0));
    let vector = CqlType::Vector(Box::new(CqlType::Float), 3);
    table.insert_column(column(4, "a", vector, ColumnKind::Regular, 0));
    let tuple = CqlType::Tuple(vec![CqlType::Inet, CqlType::Duration]);
    table.insert_column(column(6, "s", tuple, ColumnKind::Static, 0));
    let dropped = column(7, "gone", CqlType::Blob, ColumnKind::Regular, 0);
    table.dropped.insert("gone".to_owned(), DroppedColumn { column: dropped, dropped_at: -5 });
    table.options.caching.rows = RowsCached::Count(10);
    table.options.extensions.insert("x".to_owned(), vec![0, 255]);
    table
}
