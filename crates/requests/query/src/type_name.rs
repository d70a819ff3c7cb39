//! Resolves parsed type names to `CqlType`s.
//!
//! Looks up user-defined types and rejects invalid nesting with Cassandra's messages.

use std::sync::Arc;

use cql_lite::ast::{NativeType, TypeKind, TypeName};
use cql_lite::types::{CqlType, NESTING_DEPTH_MAX, UdtType};
use cql_lite::wire::class_name;

use cql_lite::types::codec::own_component_count;
use helenus_request::error::{Error, Result};
use helenus_schema::Schema;

const VECTOR_DIMENSIONS_MAX: i32 = 8192;

/// Maximum number of component types in one type, with user-defined types fully expanded.
const TYPE_COMPONENTS_MAX: usize = 1 << 16;

/// Resolves `name` for a statement on `keyspace`.
pub(crate) fn resolve(schema: &Schema, keyspace: &str, name: &TypeName) -> Result<CqlType> {
    let ty = resolve_inner(schema, keyspace, name, false)?.canonical();
    check_size(&ty)?;
    Ok(ty)
}

/// Rejects types that are too deep to traverse or too large to serialize.
///
/// The size can grow exponentially: a chain of a few dozen types, each with two fields of the
/// previous type, is enough to exceed the limit.
pub(crate) fn check_size(ty: &CqlType) -> Result<()> {
    fn check(ty: &CqlType, depth: usize, remaining: &mut usize) -> Result<()> {
        if depth == 0 {
            return Err(Error::invalid(format!(
                "Types cannot be nested more than {NESTING_DEPTH_MAX} levels deep"
            )));
        }
        *remaining = remaining.checked_sub(own_component_count(ty)).ok_or_else(|| {
            Error::invalid(format!(
                "A type cannot have more than {TYPE_COMPONENTS_MAX} component types"
            ))
        })?;
        ty.children().into_iter().try_for_each(|child| check(child, depth - 1, remaining))
    }
    check(ty, NESTING_DEPTH_MAX, &mut { TYPE_COMPONENTS_MAX })
}

/// Returns `ty` with `replace` applied to its outermost user-defined types.
pub(crate) fn map_user_types<E>(
    ty: &CqlType,
    replace: &impl Fn(&Arc<UdtType>) -> std::result::Result<CqlType, E>,
) -> std::result::Result<CqlType, E> {
    let map = |ty: &CqlType| map_user_types(ty, replace);
    Ok(match ty {
        CqlType::List(element) => CqlType::List(map(element)?.into()),
        CqlType::Set(element) => CqlType::Set(map(element)?.into()),
        CqlType::Map(key, value) => CqlType::Map(map(key)?.into(), map(value)?.into()),
        CqlType::Tuple(parts) => {
            CqlType::Tuple(parts.iter().map(map).collect::<std::result::Result<_, E>>()?)
        }
        CqlType::Vector(element, length) => CqlType::Vector(map(element)?.into(), *length),
        CqlType::Frozen(inner) => CqlType::Frozen(map(inner)?.into()),
        CqlType::Udt(udt) => replace(udt)?,
        other => other.clone(),
    })
}

/// Returns whether `name` is a user-defined type that is not wrapped in `frozen<…>`.
pub(crate) fn is_non_frozen_udt(name: &TypeName) -> bool {
    matches!(name.kind, TypeKind::User(_))
}

/// Returns whether `name` is the counter type.
pub(crate) fn is_counter(name: &TypeName) -> bool {
    matches!(name.kind, TypeKind::Native(NativeType::Counter))
}

/// Resolves `name` without canonicalizing it. `frozen` is whether an enclosing type is frozen.
fn resolve_inner(
    schema: &Schema,
    keyspace: &str,
    name: &TypeName,
    frozen: bool,
) -> Result<CqlType> {
    let resolve_nested =
        |resolve_nested: &TypeName, frozen| resolve_inner(schema, keyspace, resolve_nested, frozen);
    match &name.kind {
        TypeKind::Native(native) => Ok(native.cql_type()),
        TypeKind::List(element) => {
            check_collection_element(name, element, frozen)?;
            Ok(CqlType::List(Box::new(resolve_nested(element, frozen)?)))
        }
        TypeKind::Set(element) => {
            check_collection_element(name, element, frozen)?;
            if matches!(element.kind, TypeKind::Native(NativeType::Duration)) {
                return Err(Error::invalid(format!(
                    "Durations are not allowed inside sets: {name}"
                )));
            }
            Ok(CqlType::Set(Box::new(resolve_nested(element, frozen)?)))
        }
        TypeKind::Map(key, value) => {
            check_collection_element(name, value, frozen)?;
            if matches!(key.kind, TypeKind::Native(NativeType::Duration)) {
                return Err(Error::invalid(format!(
                    "Durations are not allowed as map keys: {name}"
                )));
            }
            check_collection_element(name, key, frozen)?;
            Ok(CqlType::Map(
                Box::new(resolve_nested(key, frozen)?),
                Box::new(resolve_nested(value, frozen)?),
            ))
        }
        TypeKind::Tuple(components) => {
            if components.iter().any(is_counter) {
                return Err(Error::invalid("Counters are not allowed inside tuples"));
            }
            let components = components.iter().map(|component| resolve_nested(component, true));
            Ok(CqlType::Tuple(components.collect::<Result<_>>()?))
        }
        TypeKind::Vector(element, dimensions) => {
            vector(resolve_nested(element, true)?, *dimensions)
        }
        TypeKind::Frozen(inner) => Ok(CqlType::Frozen(Box::new(resolve_nested(inner, true)?))),
        TypeKind::User(user) => user_type(
            schema,
            keyspace,
            user.keyspace.as_ref().map(|ks| ks.as_str()),
            user.name.as_str(),
        ),
        TypeKind::Custom(class) => custom_type(class),
    }
}

/// Returns whether `name` is a class name with `ReversedType` or `(reversed=true)` at its top
/// level, which makes a clustering column descending.
pub(crate) fn is_reversed(name: &TypeName) -> bool {
    let TypeKind::Custom(class) = &name.kind else { return false };
    class_name::parse_with_order(class).is_some_and(|(_, reversed)| reversed)
}

/// Resolves the Java class name of one of Cassandra's types.
fn custom_type(class: &str) -> Result<CqlType> {
    const PACKAGE: &str = "org.apache.cassandra.db.marshal.";
    let short_name = class.strip_prefix(PACKAGE).unwrap_or(class);
    let ty = match short_name {
        "" => Some(CqlType::Blob),
        "LegacyTimeUUIDType" => Some(CqlType::Timeuuid),
        _ => class_name::parse(class),
    };
    if let Some(ty) = ty {
        check_class_components(&ty)?;
        return Ok(ty);
    }
    if matches!(short_name.split_once('('), Some(("CompositeType" | "DynamicCompositeType", _))) {
        return Err(Error::syntax(format!(
            "Error setting type {class}: its parameters must be Cassandra's own types, and an \
                 alias must be one character"
        )));
    }
    let package = if short_name.contains('.') { "" } else { PACKAGE };
    Err(Error::config(format!("Custom type '{package}{short_name}' is not supported by Helenus")))
}

/// Rejects the types that a class name can express, but a CQL type name cannot.
fn check_class_components(ty: &CqlType) -> Result<()> {
    if ty.any(&CqlType::is_udt) {
        return Err(Error::config(
            "UserType in a class name is not supported by Helenus; use CREATE TYPE, and the name of \
             that type",
        ));
    }
    let key = match ty.unfrozen() {
        CqlType::Set(key) | CqlType::Map(key, _) => Some(&**key),
        _ => None,
    };
    if key == Some(&CqlType::Duration) {
        return Err(Error::invalid(format!("Durations are not allowed as keys: {ty}")));
    }
    if let CqlType::Vector(_, dimensions) = ty {
        vector(CqlType::Float, i32::try_from(*dimensions).unwrap_or(i32::MAX))?;
    }
    for child in ty.children() {
        if child.is_counter() {
            return Err(Error::invalid(format!("Counters are not allowed inside {ty}")));
        }
        check_class_components(child)?;
    }
    Ok(())
}

fn vector(element: CqlType, dimensions: i32) -> Result<CqlType> {
    if dimensions <= 0 {
        return Err(Error::invalid(format!(
            "vectors may only have positive dimensions; given {dimensions}"
        )));
    }
    if dimensions > VECTOR_DIMENSIONS_MAX {
        return Err(Error::invalid(format!(
            "Vectors of more than {VECTOR_DIMENSIONS_MAX} dimensions are not supported by \
             Helenus; given {dimensions}"
        )));
    }
    let dimensions = usize::try_from(dimensions).unwrap_or_default();
    Ok(CqlType::Vector(Box::new(element), dimensions))
}

fn user_type(
    schema: &Schema,
    keyspace: &str,
    qualifier: Option<&str>,
    name: &str,
) -> Result<CqlType> {
    if let Some(qualifier) = qualifier
        && qualifier != keyspace
    {
        return Err(Error::invalid(format!(
            "Statement on keyspace {keyspace} cannot refer to a user type in keyspace {qualifier}; \
             user types can only be used in the keyspace they are defined in"
        )));
    }
    match schema.user_type(keyspace, name) {
        Some(udt) => Ok(CqlType::Udt(Arc::clone(udt))),
        // `DESCRIBE` prints this type for a value column that `DROP COMPACT STORAGE` has revealed.
        None if name == "empty" && qualifier.is_none() => Ok(CqlType::Empty),
        None => Err(Error::invalid(format!("Unknown type {keyspace}.{name}"))),
    }
}

fn check_collection_element(collection: &TypeName, element: &TypeName, frozen: bool) -> Result<()> {
    if is_counter(element) {
        return Err(Error::invalid(format!(
            "Counters are not allowed inside collections: {collection}"
        )));
    }
    if frozen {
        return Ok(());
    }
    match element.kind {
        TypeKind::List(_) | TypeKind::Set(_) | TypeKind::Map(..) => Err(Error::invalid(format!(
            "Non-frozen collections are not allowed inside collections: {collection}"
        ))),
        TypeKind::User(_) => Err(Error::invalid(format!(
            "Non-frozen UDTs are not allowed inside collections: {collection}"
        ))),
        _ => Ok(()),
    }
}
