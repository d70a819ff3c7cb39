//! `WRITETIME`, `MAXWRITETIME` and `TTL` of a column, collection element, slice or UDT field.

use cql_lite::ast::CellInfoKind;
use cql_lite::types::order::try_equal;
use cql_lite::types::{CqlType, serialization};
use helenus_platform::codec::Put;
use helenus_request::error::{Error, Result};

use super::evaluate::{
    Evaluator, SelectorValue, collection_element, collection_slice, list_index, udt_field,
};
use super::selector::Selector;
use crate::collection::entries;
use crate::row::CellMetadata;

/// A selected column or sub-value, with the metadata of its cells.
pub(super) struct CellSelection<'a> {
    value: SelectorValue<'a>,
    /// One entry per element or field, or a single entry for the whole value.
    pub(super) metadata: Vec<CellMetadata>,
    /// Whether each element or field has its own cell.
    is_multi_cell: bool,
}

impl<'a> Evaluator<'a> {
    /// Evaluates a column or sub-value. A non-empty sub-value of a frozen column has the metadata
    /// of the whole column.
    pub(super) fn select_cells(
        &self,
        selector: &Selector,
        next_term: &mut usize,
    ) -> Result<CellSelection<'a>> {
        let meter = self.meter;
        let (base_selection, value, indexes) = match selector {
            Selector::Column { column, ty } => {
                let metadata = self.current.cell_metadata(self.projection, *column).to_vec();
                let value = self.container(selector, ty, next_term)?;
                return Ok(CellSelection { value, metadata, is_multi_cell: ty.is_multi_cell() });
            }
            Selector::Field { base, index, .. } => {
                let mut cells = self.select_cells(base, next_term)?;
                let value = udt_field(&base.ty(), cells.value.take(), *index)?;
                let indexes = if value.is_some() { vec![*index] } else { Vec::new() };
                (cells, value, indexes)
            }
            Selector::Element { base, .. } => {
                let mut cells = self.select_cells(base, next_term)?;
                let ty = base.ty();
                let key = self.next_term_value(next_term);
                let mut indexes =
                    matching_indexes(&ty, cells.value.as_deref(), &|key_type, other| {
                        let Some(key) = key.as_deref() else { return Ok(false) };
                        Ok(try_equal(key_type, other, key, meter)?)
                    })?;
                let value = collection_element(&ty, cells.value.take(), key.as_deref(), meter)?;
                if matches!(ty.unfrozen(), CqlType::List(_)) && value.is_some() {
                    indexes.extend(key.as_deref().and_then(list_index));
                }
                (cells, value, indexes)
            }
            Selector::Slice { base, from, to, ty, is_multi_cell } => {
                let mut cells = self.select_cells(base, next_term)?;
                let bounds = self.bounds(from.is_some(), to.is_some(), next_term);
                let indexes = matching_indexes(ty, cells.value.as_deref(), &|key_type, key| {
                    bounds.contains(key_type, key, meter)
                })?;
                let value =
                    collection_slice(ty, cells.value.take(), &bounds, *is_multi_cell, meter)?;
                (cells, value, indexes)
            }
            _ => {
                return Err(Error::server(
                    "WRITETIME and TTL require a column, element, slice or field",
                ));
            }
        };
        let infos = match (base_selection.is_multi_cell, indexes.is_empty()) {
            (true, _) => indexes
                .iter()
                .filter_map(|index| base_selection.metadata.get(*index).copied())
                .collect(),
            (false, false) => base_selection.metadata,
            (false, true) => Vec::new(),
        };
        let has_cell_per_element =
            base_selection.is_multi_cell && matches!(selector, Selector::Slice { .. });
        Ok(CellSelection { value, metadata: infos, is_multi_cell: has_cell_per_element })
    }

    /// Encodes the write time or TTL of each cell as a list, or of only the newest cell.
    pub(super) fn cell_metadata(
        &self,
        kind: CellInfoKind,
        infos: &[CellMetadata],
        as_list: bool,
    ) -> Option<Vec<u8>> {
        let encode = |info: &CellMetadata| match kind {
            _ if *info == CellMetadata::NONE => None,
            CellInfoKind::Ttl if info.expiry == i64::MAX => None,
            CellInfoKind::Ttl => {
                let remaining = info.expiry.saturating_sub(self.now_seconds);
                Some(i32::try_from(remaining).unwrap_or(i32::MAX).to_be_bytes().to_vec())
            }
            _ => Some(info.timestamp.to_be_bytes().to_vec()),
        };
        if !as_list {
            return infos.iter().max_by_key(|info| info.timestamp).and_then(encode);
        }
        if infos.is_empty() {
            return None;
        }
        let mut out = Vec::new();
        out.put_i32_be(infos.len() as i32);
        for info in infos {
            serialization::put_length_prefixed(&mut out, encode(info).as_deref());
        }
        Some(out)
    }
}

/// Returns the indexes of the set or map elements whose keys satisfy `predicate`.
fn matching_indexes(
    ty: &CqlType,
    value: Option<&[u8]>,
    predicate: &dyn Fn(&CqlType, &[u8]) -> Result<bool>,
) -> Result<Vec<usize>> {
    let (Some(bytes), CqlType::Set(key_type) | CqlType::Map(key_type, _)) = (value, ty.unfrozen())
    else {
        return Ok(Vec::new());
    };
    let mut indexes = Vec::new();
    for (index, entry) in entries(ty, bytes)?.enumerate() {
        if predicate(key_type, entry?.0)? {
            indexes.push(index);
        }
    }
    Ok(indexes)
}
