//! WRITETIME, MAXWRITETIME and TTL: what is known of the cells that a column, or a part of it, is
//! stored in.

use cql_lite::ast::CellInfoKind;
use cql_lite::types::order::compare;
use cql_lite::types::{CqlType, frames};
use helenus_platform::codec::Put;

use crate::row::CellInfo;
use helenus_common::error::{Error, Result};

use super::evaluate::{Evaluated, Evaluator, collection_slice, element, field};
use super::selector::Selector;

/// A column or a part of it, with its cells.
pub(super) struct Part<'a> {
    value: Evaluated<'a>,
    /// Of each element or field one, or one of the whole.
    pub(super) infos: Vec<CellInfo>,
    /// Each element or field has its own cell.
    cells: bool,
}

impl<'a> Evaluator<'a> {
    /// A part of a column. What is frozen is as old in part as it is as a whole, as long as there
    /// is anything in the part.
    pub(super) fn part(&self, selector: &Selector, next: &mut usize) -> Result<Part<'a>> {
        let (whole, value, places) = match selector {
            Selector::Column { column, ty } => {
                let infos = self.current.infos(self.shape, *column).to_vec();
                let value = self.value(selector, next)?;
                return Ok(Part { value, infos, cells: ty.is_multi_cell() });
            }
            Selector::Field { base, index, .. } => {
                let mut whole = self.part(base, next)?;
                let value = field(&base.ty(), whole.value.take(), *index)?;
                let places = if value.is_some() { vec![*index] } else { Vec::new() };
                (whole, value, places)
            }
            Selector::Element { base, .. } => {
                let mut whole = self.part(base, next)?;
                let (ty, key) = (base.ty(), self.term(next));
                let places = places(&ty, whole.value.as_deref(), &|key_type, other| {
                    key.as_deref().is_some_and(|key| compare(key_type, other, key).is_eq())
                })?;
                let value = element(&ty, whole.value.take(), key.as_deref())?;
                (whole, value, places)
            }
            Selector::Slice { base, from, to, ty, cells } => {
                let mut whole = self.part(base, next)?;
                let bounds = self.bounds(from.is_some(), to.is_some(), next);
                let places = places(ty, whole.value.as_deref(), &|key_type, key| {
                    bounds.include(key_type, key)
                })?;
                let value = collection_slice(ty, whole.value.take(), &bounds, *cells)?;
                (whole, value, places)
            }
            _ => return Err(Error::server("only parts of columns have cells")),
        };
        let infos = match (whole.cells, places.is_empty()) {
            (true, _) => places.iter().filter_map(|at| whole.infos.get(*at).copied()).collect(),
            (false, false) => whole.infos,
            (false, true) => Vec::new(),
        };
        let cells = whole.cells && matches!(selector, Selector::Slice { .. });
        Ok(Part { value, infos, cells })
    }

    /// What is asked for of these cells: of each, as a list, or of the newest.
    pub(super) fn info(
        &self,
        kind: CellInfoKind,
        infos: &[CellInfo],
        list: bool,
    ) -> Option<Vec<u8>> {
        let one = |info: &CellInfo| -> Option<Vec<u8>> {
            let mut bytes = Vec::with_capacity(8);
            match kind {
                _ if *info == CellInfo::NONE => return None,
                CellInfoKind::Ttl if info.expiry == i64::MAX => return None,
                CellInfoKind::Ttl => {
                    let left = info.expiry.saturating_sub(self.now_seconds);
                    bytes.put_i32_be(i32::try_from(left).unwrap_or(i32::MAX));
                }
                CellInfoKind::WriteTime | CellInfoKind::MaxWriteTime => {
                    bytes.put_i64_be(info.timestamp);
                }
            }
            Some(bytes)
        };
        if !list {
            return infos.iter().max_by_key(|info| info.timestamp).and_then(one);
        }
        if infos.is_empty() {
            return None;
        }
        let mut out = Vec::new();
        out.put_i32_be(infos.len() as i32);
        for info in infos {
            frames::put_framed(&mut out, one(info).as_deref());
        }
        Some(out)
    }
}

/// Where in a set or map the elements are whose keys pass the test.
fn places(
    ty: &CqlType,
    value: Option<&[u8]>,
    passes: &dyn Fn(&CqlType, &[u8]) -> bool,
) -> Result<Vec<usize>> {
    let Some(bytes) = value else { return Ok(Vec::new()) };
    let mut places = Vec::new();
    match ty.unfrozen() {
        CqlType::Map(key_type, _) => {
            let entries = frames::map_entries(bytes)?.into_iter().enumerate();
            places.extend(entries.filter(|(_, (key, _))| passes(key_type, key)).map(|(at, _)| at));
        }
        CqlType::Set(element_type) => {
            for (at, element) in frames::set_elements(bytes)?.enumerate() {
                if passes(element_type, element?) {
                    places.push(at);
                }
            }
        }
        _ => {}
    }
    Ok(places)
}
