//! Lists, sets, vectors, maps and user-defined types that a SELECT makes of other selectors.

use std::sync::Arc;

use cql_lite::ast;
use cql_lite::types::functions::{common_type, reinterpret};
use cql_lite::types::{CqlType, UdtType};

use super::selector::{Selector, SelectorCompiler, no_type};
use crate::function::{Call, Function};
use crate::term::Term;
use helenus_common::error::{Error, Result};

impl SelectorCompiler<'_, '_> {
    /// `(a, b)`, or parentheses around a single expression.
    pub(super) fn tuple(
        &mut self,
        sequence: &ast::SelectorSequence,
        wanted: Option<&CqlType>,
        written: &ast::Selector,
    ) -> Result<Selector> {
        match (sequence.elements.as_slice(), wanted) {
            (elements, Some(ty @ CqlType::Tuple(types))) if elements.len() <= types.len() => {
                let parts = elements.iter().zip(types).map(|(element, ty)| self.part(element, ty));
                Ok(Selector::Composite { ty: ty.clone(), parts: parts.collect::<Result<_>>()? })
            }
            ([single], _) => self.compile(single, wanted),
            (_, Some(other)) => Err(not_of(written, other)),
            (elements, None) => {
                let parts = elements.iter().map(|element| self.compile(element, None));
                let parts = parts.collect::<Result<Vec<_>>>()?;
                let ty = CqlType::Tuple(parts.iter().map(Selector::ty).collect()).canonical();
                Ok(Selector::Composite { ty, parts })
            }
        }
    }

    /// `[a, b]` or `{a, b}`
    pub(super) fn elements(
        &mut self,
        sequence: &ast::SelectorSequence,
        wanted: Option<&CqlType>,
        written: &ast::Selector,
    ) -> Result<Selector> {
        let elements: Vec<_> = sequence.elements.iter().collect();
        let is_list = matches!(written, ast::Selector::List(_));
        let element = match wanted.map(CqlType::unfrozen) {
            None => None,
            Some(CqlType::List(element)) if is_list => Some(&**element),
            Some(CqlType::Set(element)) if !is_list => Some(&**element),
            Some(CqlType::Vector(element, length)) if is_list && *length == elements.len() => {
                Some(&**element)
            }
            Some(CqlType::Map(key, _)) if !is_list && elements.is_empty() => Some(&**key),
            Some(other) => return Err(not_of(written, other)),
        };
        let (element, parts) = self.alike(&elements, element, written)?;
        let ty = match (wanted, written) {
            (Some(ty), _) => ty.clone(),
            (None, ast::Selector::List(_)) => CqlType::List(Box::new(element)).frozen(),
            (None, _) if element == CqlType::Duration => {
                return Err(Error::invalid("Durations are not allowed inside sets: set<duration>"));
            }
            (None, _) => CqlType::Set(Box::new(element)).frozen(),
        };
        Ok(Selector::Composite { ty, parts })
    }

    /// `{a: b}`
    pub(super) fn map(
        &mut self,
        map: &ast::SelectorMap,
        wanted: Option<&CqlType>,
        written: &ast::Selector,
    ) -> Result<Selector> {
        let (key, value) = match wanted.map(|ty| (ty, ty.unfrozen())) {
            None => (None, None),
            Some((_, CqlType::Map(key, value))) => (Some(&**key), Some(&**value)),
            Some((ty, CqlType::Udt(udt))) => {
                return Ok(Selector::Composite { ty: ty.clone(), parts: self.fields(map, udt)? });
            }
            Some((ty, CqlType::Set(_))) if map.entries.is_empty() => {
                return Ok(Selector::Composite { ty: ty.clone(), parts: Vec::new() });
            }
            Some((_, other)) => return Err(not_of(written, other)),
        };
        let keys: Vec<_> = map.entries.iter().map(|(key, _)| key).collect();
        let values: Vec<_> = map.entries.iter().map(|(_, value)| value).collect();
        let (key, keys) = self.alike(&keys, key, written)?;
        let (value, values) = self.alike(&values, value, written)?;
        let inferred = || CqlType::Map(Box::new(key), Box::new(value)).frozen();
        let parts = keys.into_iter().zip(values).flat_map(|(key, value)| [key, value]).collect();
        Ok(Selector::Composite { ty: wanted.cloned().unwrap_or_else(inferred), parts })
    }

    /// One selector for each field of the type; null for those that are not named.
    fn fields(&mut self, map: &ast::SelectorMap, udt: &UdtType) -> Result<Vec<Selector>> {
        let mut given = vec![None; udt.fields.len()];
        for (key, value) in &map.entries {
            let field = match key {
                ast::Selector::Column(name) => udt.field(name.as_str()),
                _ => None,
            };
            let Some(place) = field.and_then(|(index, _)| given.get_mut(index)) else {
                let name = &udt.name;
                return Err(Error::invalid(format!(
                    "Unknown field '{key}' in value of user defined type {name}"
                )));
            };
            if place.replace(value).is_some() {
                return Err(Error::invalid(format!("Field '{key}' is given more than once")));
            }
        }
        let fields = udt.fields.iter().zip(given).map(|((_, ty), value)| match value {
            Some(value) => self.part(value, ty),
            None => Ok(Selector::Term { term: Term::Constant(None), ty: ty.clone() }),
        });
        fields.collect()
    }

    /// Compiles parts of one type and returns that type. If none is wanted, it is the type of the
    /// first part that has one, or else the common type of the constants.
    fn alike(
        &mut self,
        parts: &[&ast::Selector],
        wanted: Option<&CqlType>,
        whole: &ast::Selector,
    ) -> Result<(CqlType, Vec<Selector>)> {
        let typed = parts.iter().position(|part| has_own_type(part));
        let leader = typed.unwrap_or(0);
        let mut constants = Vec::new();
        for part in parts.iter().filter(|_| wanted.is_none() && typed.is_none()) {
            if let ast::Selector::Term(term) = part {
                constants.extend(self.terms.argument(term)?.own_type());
            }
        }
        let common = common_type(&constants);
        let (ty, mut leading) = match (wanted.or(common.as_ref()), parts.get(leader)) {
            (Some(ty), _) => (ty.clone(), None),
            (None, Some(part)) => self.compile(part, None).map(|part| (part.ty(), Some(part)))?,
            (None, None) => return Err(no_type(&whole.to_string())),
        };
        let mut compiled = Vec::with_capacity(parts.len());
        for (index, part) in parts.iter().enumerate() {
            compiled.push(match leading.take_if(|_| index == leader) {
                Some(leading) => leading,
                None => self.part(part, &ty)?,
            });
        }
        Ok((ty, compiled))
    }

    /// Compiles an expression as a value of type `ty`, to which it must be assignable.
    pub(super) fn part(&mut self, written: &ast::Selector, ty: &CqlType) -> Result<Selector> {
        let part = self.compile(written, Some(ty))?;
        let own = part.ty();
        if own.unfrozen() == ty.unfrozen() {
            return Ok(part);
        }
        if !ty.is_value_compatible_with(&own) {
            return Err(not_of(written, ty));
        }
        let function = Function::Scalar(Arc::new(reinterpret(&own, ty)));
        Ok(Selector::Call(Box::new(Call { function, arguments: vec![part] })))
    }
}

/// Returns whether the type of an expression is independent of its context.
fn has_own_type(selector: &ast::Selector) -> bool {
    match selector {
        ast::Selector::Term(_) | ast::Selector::MapOrUdt(_) => false,
        ast::Selector::List(parts) | ast::Selector::Set(parts) => {
            parts.elements.iter().any(has_own_type)
        }
        ast::Selector::Parenthesized(parts) => parts.elements.iter().all(has_own_type),
        _ => true,
    }
}

fn not_of(written: &ast::Selector, ty: &CqlType) -> Error {
    Error::invalid(format!("{written} is not of the expected type: {ty}"))
}
