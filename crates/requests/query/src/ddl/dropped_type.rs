//! The recorded type of a dropped column, and the types with which it can be added again.
//!
//! A column keeps its id when it is added again, so the new type must be able to read the cells
//! that were written under the old one.

use std::convert::Infallible;

use cql_lite::types::CqlType;

use crate::type_name::map_user_types;

/// Replaces user-defined types with tuples, so that they can be altered or dropped afterwards.
pub fn without_user_types(ty: &CqlType) -> CqlType {
    let Ok(expanded) = map_user_types::<Infallible>(ty, &|udt| {
        Ok(CqlType::Tuple(udt.fields.iter().map(|(_, ty)| without_user_types(ty)).collect()))
    });
    expanded.canonical()
}

/// Returns whether a column dropped with type `old` can be added again with type `new`.
pub(super) fn can_readd(new: &CqlType, old: &CqlType) -> bool {
    let new_cells = without_user_types(new);
    let old_cells = without_user_types(old);
    new.is_multi_cell() == old.is_multi_cell()
        && new_cells.is_value_compatible_with(&old_cells)
        && has_same_layout(&new_cells, &old_cells)
}

/// Returns whether fixed-width values keep their width. Cassandra's SSTables need this; enforcing it
/// keeps schema migrations portable.
fn has_same_layout(new: &CqlType, old: &CqlType) -> bool {
    if new.fixed_length() != old.fixed_length() || new.is_collection() != old.is_collection() {
        return false;
    }
    match (new.unfrozen(), old.unfrozen()) {
        (CqlType::List(new), CqlType::List(old)) | (CqlType::Map(_, new), CqlType::Map(_, old)) => {
            has_same_layout(new, old)
        }
        _ => true,
    }
}
