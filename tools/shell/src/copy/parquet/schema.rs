//! Maps CQL types to Parquet fields, and matches the fields of a file with CQL types.

use std::ops::Range;
use std::sync::Arc;

use cql_lite::types::CqlType;
use parquet::basic::{ConvertedType, LogicalType, Repetition, TimeUnit, Type as Physical};
use parquet::schema::types::{Type, TypePtr};

use super::scalar::Kind;
use super::{FileError, Result};

/// A Parquet field that holds values of a CQL type.
pub(super) struct Node {
    pub(super) ty: CqlType,
    pub(super) shape: Shape,
    /// The lowest definition level at which the value is not null.
    pub(super) definition: i16,
    /// The leaf columns below the field, numbered from the first of its top-level column.
    pub(super) leaves: Range<usize>,
}

pub(super) enum Shape {
    Leaf(Kind),
    /// A list, set or vector with one child, or a map with two.
    Repeated {
        /// The repetition level of each entry but the first.
        repetition: i16,
        children: Vec<Node>,
    },
    /// A tuple, UDT or duration. A component is `None` if the file lacks it.
    Struct(Vec<Option<Node>>),
}

/// Returns the names and types of the fields of the structure that represents `ty`, if one does.
fn struct_fields(ty: &CqlType) -> Option<Vec<(String, CqlType)>> {
    match ty {
        CqlType::Udt(udt) => Some(udt.fields.clone()),
        CqlType::Tuple(types) => {
            let names = (1..).map(|position: usize| format!("_{position}"));
            Some(names.zip(types.iter().cloned()).collect())
        }
        // Parquet's INTERVAL has neither a sign nor nanoseconds.
        CqlType::Duration => Some(vec![
            ("months".to_owned(), CqlType::Int),
            ("days".to_owned(), CqlType::Int),
            ("nanoseconds".to_owned(), CqlType::Bigint),
        ]),
        _ => None,
    }
}

/// Returns the field that an export writes for `ty`.
pub(super) fn field(name: &str, ty: &CqlType, repetition: Repetition) -> Result<TypePtr> {
    let ty = ty.unfrozen();
    let (logical, fields) = match ty {
        CqlType::List(element) | CqlType::Set(element) | CqlType::Vector(element, _) => {
            let entry = vec![field("element", element, Repetition::REQUIRED)?];
            (Some(LogicalType::List), vec![group("list", Repetition::REPEATED, None, entry)?])
        }
        CqlType::Map(key, value) => {
            let key = field("key", key, Repetition::REQUIRED)?;
            let entry = vec![key, field("value", value, Repetition::REQUIRED)?];
            (Some(LogicalType::Map), vec![group("key_value", Repetition::REPEATED, None, entry)?])
        }
        _ => {
            let Some(components) = struct_fields(ty) else {
                return primitive(name, ty, repetition);
            };
            let fields = components.iter().map(|(name, ty)| field(name, ty, Repetition::OPTIONAL));
            (None, fields.collect::<Result<_>>()?)
        }
    };
    group(name, repetition, logical, fields)
}

fn group(
    name: &str,
    repetition: Repetition,
    logical: Option<LogicalType>,
    fields: Vec<TypePtr>,
) -> Result<TypePtr> {
    let builder = Type::group_type_builder(name).with_repetition(repetition);
    Ok(Arc::new(builder.with_logical_type(logical).with_fields(fields).build()?))
}

fn primitive(name: &str, ty: &CqlType, repetition: Repetition) -> Result<TypePtr> {
    let (physical, logical) = match ty {
        CqlType::Boolean => (Physical::BOOLEAN, None),
        CqlType::Tinyint => (Physical::INT32, Some(LogicalType::integer(8, true))),
        CqlType::Smallint => (Physical::INT32, Some(LogicalType::integer(16, true))),
        CqlType::Int => (Physical::INT32, None),
        CqlType::Bigint | CqlType::Counter => (Physical::INT64, None),
        CqlType::Float => (Physical::FLOAT, None),
        CqlType::Double => (Physical::DOUBLE, None),
        CqlType::Date => (Physical::INT32, Some(LogicalType::Date)),
        CqlType::Time => (Physical::INT64, Some(LogicalType::time(false, TimeUnit::NANOS))),
        CqlType::Timestamp => {
            (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MILLIS)))
        }
        CqlType::Uuid | CqlType::Timeuuid => {
            (Physical::FIXED_LEN_BYTE_ARRAY, Some(LogicalType::Uuid))
        }
        // Parquet's DECIMAL has one scale and precision per column, and CQL has them per value.
        CqlType::Text | CqlType::Ascii | CqlType::Inet | CqlType::Decimal | CqlType::Varint => {
            (Physical::BYTE_ARRAY, Some(LogicalType::String))
        }
        _ => (Physical::BYTE_ARRAY, None),
    };
    let mut builder = Type::primitive_type_builder(name, physical);
    if physical == Physical::FIXED_LEN_BYTE_ARRAY {
        builder = builder.with_length(16);
    }
    Ok(Arc::new(builder.with_repetition(repetition).with_logical_type(logical).build()?))
}

/// Matches a top-level column with a CQL type.
///
/// # Errors
///
/// [`FileError::Mismatch`] or [`FileError::UnknownField`] if the type cannot hold the column.
pub(super) fn bind(field: &Type, ty: &CqlType) -> Result<Node> {
    bind_field(field, ty, Position { definition: 0, repetition: 0, leaf: 0 })
}

/// The levels at which a field's parent is present, and the field's first leaf.
#[derive(Clone, Copy)]
struct Position {
    definition: i16,
    repetition: i16,
    leaf: usize,
}

fn repetition_of(field: &Type) -> Option<Repetition> {
    let info = field.get_basic_info();
    info.has_repetition().then(|| info.repetition())
}

fn children(field: &Type) -> &[TypePtr] {
    if field.is_group() { field.get_fields() } else { &[] }
}

fn is_list(field: &Type) -> bool {
    field.get_basic_info().converted_type() == ConvertedType::LIST
}

fn is_map(field: &Type) -> bool {
    let converted = field.get_basic_info().converted_type();
    matches!(converted, ConvertedType::MAP | ConvertedType::MAP_KEY_VALUE)
}

fn mismatch(field: &Type, ty: &CqlType) -> FileError {
    let found = if field.is_primitive() {
        Kind::of(field).name().to_owned()
    } else if is_list(field) {
        "list".to_owned()
    } else if is_map(field) {
        "map".to_owned()
    } else {
        format!("struct of size {}", children(field).len())
    };
    FileError::Mismatch { found, expected: ty.clone() }
}

fn bind_field(field: &Type, ty: &CqlType, mut position: Position) -> Result<Node> {
    let ty = ty.unfrozen();
    match repetition_of(field) {
        // A repeated field outside a LIST group is a list that is never null.
        Some(Repetition::REPEATED) => return bind_list(field, true, ty, position),
        Some(Repetition::OPTIONAL) => position.definition += 1,
        _ => {}
    }
    bind_value(field, ty, position)
}

/// Binds a field whose own repetition `position` already includes.
fn bind_value(field: &Type, ty: &CqlType, position: Position) -> Result<Node> {
    let ty = ty.unfrozen();
    if field.is_primitive() {
        let kind = Kind::of(field);
        if !kind.converts_to(ty) {
            return Err(mismatch(field, ty));
        }
        return Ok(position.node(ty, Shape::Leaf(kind), position.leaf + 1));
    }
    if !is_list(field) && !is_map(field) {
        return bind_struct(field, ty, position);
    }
    let entry = match children(field) {
        [entry] if repetition_of(entry) == Some(Repetition::REPEATED) => entry,
        _ => return Err(FileError::Corrupt("a list or map has no repeated field")),
    };
    if is_list(field) {
        // Older writers omit the group around the element (LogicalTypes.md in parquet-format).
        let is_element = children(entry).len() != 1
            || entry.name() == "array"
            || entry.name() == format!("{}_tuple", field.name());
        return bind_list(entry, is_element, ty, position);
    }
    let CqlType::Map(key_type, value_type) = ty else {
        return Err(mismatch(field, ty));
    };
    let [key, value] = children(entry) else {
        return Err(mismatch(field, ty));
    };
    let inner = position.in_entry();
    let key = bind_field(key, key_type, inner)?;
    let value = bind_field(value, value_type, Position { leaf: key.leaves.end, ..inner })?;
    let end = value.leaves.end;
    let shape = Shape::Repeated { repetition: inner.repetition, children: vec![key, value] };
    Ok(position.node(ty, shape, end))
}

/// Binds the repeated field of a list, which is either the element or a group around it.
fn bind_list(entry: &Type, is_element: bool, ty: &CqlType, position: Position) -> Result<Node> {
    let (CqlType::List(element) | CqlType::Set(element) | CqlType::Vector(element, _)) = ty else {
        return Err(FileError::Mismatch { found: "list".to_owned(), expected: ty.clone() });
    };
    let inner = position.in_entry();
    let child = match children(entry) {
        [field] if !is_element => bind_field(field, element, inner)?,
        _ => bind_value(entry, element, inner)?,
    };
    let end = child.leaves.end;
    let shape = Shape::Repeated { repetition: inner.repetition, children: vec![child] };
    Ok(position.node(ty, shape, end))
}

/// Matches the fields of a tuple by position, and others by name.
fn bind_struct(group: &Type, ty: &CqlType, position: Position) -> Result<Node> {
    let fields = children(group);
    let components = struct_fields(ty).ok_or_else(|| mismatch(group, ty))?;
    if fields.is_empty() || (ty.is_tuple() && fields.len() != components.len()) {
        return Err(mismatch(group, ty));
    }
    let mut nodes: Vec<Option<Node>> = components.iter().map(|_| None).collect();
    let mut leaf = position.leaf;
    for (index, field) in fields.iter().enumerate() {
        let by_name = components.iter().position(|(name, _)| name == field.name());
        let Some(index) = (if ty.is_tuple() { Some(index) } else { by_name }) else {
            return Err(FileError::UnknownField { ty: ty.clone(), field: field.name().to_owned() });
        };
        if nodes[index].is_some() {
            return Err(FileError::Corrupt("two fields have the same name"));
        }
        let node = bind_field(field, &components[index].1, Position { leaf, ..position })?;
        leaf = node.leaves.end;
        nodes[index] = Some(node);
    }
    Ok(position.node(ty, Shape::Struct(nodes), leaf))
}

impl Position {
    fn in_entry(self) -> Self {
        Position { definition: self.definition + 1, repetition: self.repetition + 1, ..self }
    }

    fn node(self, ty: &CqlType, shape: Shape, leaves_end: usize) -> Node {
        Node { ty: ty.clone(), shape, definition: self.definition, leaves: self.leaf..leaves_end }
    }
}
