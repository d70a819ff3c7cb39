//! Matches the types in an SSTable's header with the columns of the table.
//!
//! The header determines how a value is stored, and the table what it means.

use cql_lite::types::CqlType;
use cql_lite::types::key::clustering::KeyColumn;
use cql_lite::wire::class_name;
use helenus_schema::{Column, ColumnKind, CompactLayout, Table};
use helenus_storage::model::ColumnId;

use super::statistics::{Header, TimeBases};
use super::{REWRITE, Result, Version};
use crate::error::SsTableError;

const COMPOSITE_PREFIX: &str = "org.apache.cassandra.db.marshal.CompositeType(";
const REVERSED_PREFIX: &str = "org.apache.cassandra.db.marshal.ReversedType(";

/// Everything that is needed to decode the partitions of one SSTable.
pub(super) struct Layout<'a> {
    pub(super) version: Version,
    pub(super) bases: TimeBases,
    pub(super) key_components: usize,
    pub(super) clustering: Vec<KeyColumn<'a>>,
    /// The stored size of each clustering value that has no length prefix.
    pub(super) clustering_lengths: Vec<Option<usize>>,
    pub(super) rows: RowLayout,
    /// The columns in the order in which rows store them.
    pub(super) statics: Vec<StoredColumn>,
    pub(super) regulars: Vec<StoredColumn>,
}

/// The rows of a partition. A compact table without clustering columns keeps its data in the static
/// row, and ScyllaDB's headers omit its hidden clustering column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowLayout {
    Clustered,
    /// ScyllaDB's form of such a table.
    StaticOnly,
    /// The same before ScyllaDB 3.1, which stored the static row as an ordinary row.
    StaticAsRegular,
}

/// A static or regular column in the header.
pub(super) struct StoredColumn {
    /// `None` if the column was dropped.
    pub(super) id: Option<ColumnId>,
    pub(super) shape: Shape,
}

/// How the cells of a column are stored.
pub(super) enum Shape {
    /// One cell, whose value has a length prefix unless its size is given.
    Single(Option<usize>),
    Counter,
    /// One cell per element, whose path is a value of this type.
    Collection(CqlType),
    /// One cell per field of a user-defined type.
    Fields,
}

impl Shape {
    pub(super) fn is_multi_cell(&self) -> bool {
        matches!(self, Shape::Collection(_) | Shape::Fields)
    }
}

fn mismatch<T>(detail: String) -> Result<T> {
    Err(SsTableError::Mismatch(detail))
}

pub(super) fn parse_type(class: &str) -> Result<CqlType> {
    class_name::parse(class).ok_or_else(|| {
        SsTableError::Unsupported(format!(
            "it uses type {class}; export the table with cqlsh's COPY TO, and load it with COPY \
             FROM into a table with a CQL type"
        ))
    })
}

/// Returns the types of the partition key's columns, or the components of its only column if that
/// is a `CompositeType`. The header does not distinguish the two.
fn key_types(header: &Header<'_>) -> Result<Vec<CqlType>> {
    let Some(components) = header.key_type.strip_prefix(COMPOSITE_PREFIX) else {
        return Ok(vec![parse_type(header.key_type)?]);
    };
    // A tuple's class name lists its components in the same way.
    let tuple = parse_type(&format!("TupleType({components}"))?;
    Ok(tuple.children().into_iter().cloned().collect())
}

/// Returns the type of every column in `header`.
pub(super) fn header_types(header: &Header<'_>) -> Result<Vec<CqlType>> {
    let mut types = key_types(header)?;
    let cells = header.statics.iter().chain(&header.regulars).map(|(_, class)| class);
    for class in header.clustering_types.iter().chain(cells) {
        types.push(parse_type(class)?);
    }
    Ok(types)
}

impl<'a> Layout<'a> {
    pub(super) fn new(
        header: &Header<'_>,
        table: &'a Table,
        version: Version,
        is_from_scylla: bool,
    ) -> Result<Self> {
        let key_types = match table.partition_key.as_slice() {
            [Column { ty: CqlType::Legacy(_), .. }] => vec![parse_type(header.key_type)?],
            _ => key_types(header)?,
        };
        let is_static_compact = table.compact == Some(CompactLayout::Static);
        let rows = if !is_static_compact || !header.clustering_types.is_empty() {
            RowLayout::Clustered
        } else if header.statics.is_empty() {
            RowLayout::StaticAsRegular
        } else {
            RowLayout::StaticOnly
        };
        let clustering_count =
            if rows == RowLayout::Clustered { table.clustering.len() } else { 0 };
        if key_types.len() != table.partition_key.len()
            || header.clustering_types.len() != clustering_count
        {
            return mismatch("its primary key has a different number of columns".to_owned());
        }
        for (column, stored) in table.partition_key.iter().zip(&key_types) {
            check_type(column, stored)?;
        }
        let mut clustering = Vec::new();
        let mut clustering_lengths = Vec::new();
        for (column, class) in table.clustering.iter().zip(&header.clustering_types) {
            let stored = parse_type(class)?;
            check_type(column, &stored)?;
            if column.descending != class.starts_with(REVERSED_PREFIX) {
                return mismatch(format!("column {} has the other clustering order", column.name));
            }
            clustering.push(KeyColumn { ty: &column.ty, descending: column.descending });
            clustering_lengths.push(fixed_length(&stored));
        }
        let map_columns = |columns: &[(&str, &str)], kind: ColumnKind| -> Result<Vec<_>> {
            let map = |(name, class): &(&str, &str)| map_column(table, name, class, kind, version);
            let mut columns = columns.iter().map(map).collect::<Result<Vec<_>>>()?;
            // Rows store the multi-cell columns last, and so do Cassandra's headers. An exception
            // is a frozen type that Cassandra 3.0 has not marked as such (CASSANDRA-15035).
            let is_dropped_udt =
                |c: &StoredColumn| c.id.is_none() && matches!(c.shape, Shape::Fields);
            if !is_from_scylla
                && !columns.is_sorted_by_key(|column| column.shape.is_multi_cell())
                && columns.iter().any(is_dropped_udt)
            {
                return mismatch(format!(
                    "it does not say whether a dropped column was frozen; on the source, {REWRITE}"
                ));
            }
            columns.sort_by_key(|column| column.shape.is_multi_cell());
            Ok(columns)
        };
        let (statics, regulars) = match rows {
            RowLayout::Clustered => (&header.statics, header.regulars.as_slice()),
            RowLayout::StaticOnly => (&header.statics, [].as_slice()),
            RowLayout::StaticAsRegular => (&header.regulars, [].as_slice()),
        };
        Ok(Layout {
            version,
            bases: header.bases,
            key_components: key_types.len(),
            clustering,
            clustering_lengths,
            rows,
            statics: map_columns(statics, ColumnKind::Static)?,
            regulars: map_columns(regulars, ColumnKind::Regular)?,
        })
    }
}

fn map_column(
    table: &Table,
    name: &str,
    class: &str,
    kind: ColumnKind,
    version: Version,
) -> Result<StoredColumn> {
    let mut stored = parse_type(class)?;
    // The name of a hidden column depends on the names that the other columns once had.
    let hidden = table.regulars.first().filter(|c| c.kind == kind && table.is_hidden(c));
    let Some(column) = hidden.or_else(|| table.column(name)) else {
        if table.dropped.contains_key(name) {
            return Ok(StoredColumn { id: None, shape: shape(&stored, &stored) });
        }
        return mismatch(format!(
            "it has a column {name}, which the table lacks; add it to schema.cql, or to the table \
             if there is none. If the source has dropped the column, {REWRITE}"
        ));
    };
    if column.kind != kind {
        return mismatch(format!(
            "its column {name} is {}, not {}",
            kind.name(),
            column.kind.name()
        ));
    }
    // Cassandra 3.0 has only frozen user-defined types, and does not mark them (CASSANDRA-15035).
    if version == Version::V3 && stored.is_udt() && column.ty.is_frozen() {
        stored = stored.frozen();
    }
    if let Err(error) = check_type(column, &stored) {
        if !table.dropped.contains_key(name) {
            return Err(error);
        }
        return mismatch(format!(
            "its column {name} has type {stored}, but was dropped and added again as {}; on the \
             source, {REWRITE}",
            column.ty
        ));
    }
    Ok(StoredColumn { id: Some(column.id), shape: shape(&column.ty, &stored) })
}

fn shape(ty: &CqlType, stored: &CqlType) -> Shape {
    match ty {
        CqlType::Counter => Shape::Counter,
        CqlType::List(_) => Shape::Collection(CqlType::Timeuuid),
        CqlType::Set(key) | CqlType::Map(key, _) => Shape::Collection(CqlType::clone(key)),
        CqlType::Udt(_) => Shape::Fields,
        _ => Shape::Single(fixed_length(stored)),
    }
}

fn fixed_length(stored: &CqlType) -> Option<usize> {
    if *stored == CqlType::Empty { Some(0) } else { stored.fixed_length() }
}

fn check_type(column: &Column, stored: &CqlType) -> Result<()> {
    let is_key = column.kind.is_key();
    let has_same_cells = column.ty.is_multi_cell() == stored.is_multi_cell()
        && column.ty.is_counter() == stored.is_counter();
    if (is_key || has_same_cells) && can_read(&column.ty, stored, is_key) {
        return Ok(());
    }
    mismatch(format!("its column {} has type {stored}, not {}", column.name, column.ty))
}

/// Returns whether every `stored` value is a value of `ty`, in the same order if `is_key`.
///
/// The names of user-defined types and their fields do not matter, and `ty` may have more fields.
fn can_read(ty: &CqlType, stored: &CqlType, is_key: bool) -> bool {
    use CqlType::{Ascii, Blob, List, Map, Set, Text, Tuple, Udt, Vector};
    let ty = ty.unfrozen();
    let stored = stored.unfrozen();
    let children = ty.children();
    let stored_children = stored.children();
    let has_same_shape = match (ty, stored) {
        (Udt(_) | Tuple(_), Udt(_) | Tuple(_)) => children.len() >= stored_children.len(),
        (Vector(_, length), Vector(_, stored_length)) => length == stored_length,
        (List(_), List(_)) | (Set(_), Set(_)) | (Map(..), Map(..)) => true,
        (Blob, Ascii | Text) | (Text, Ascii) => true,
        _ => return ty == stored || (!is_key && ty.is_value_compatible_with(stored)),
    };
    has_same_shape && children.iter().zip(stored_children).all(|(a, b)| can_read(a, b, is_key))
}
