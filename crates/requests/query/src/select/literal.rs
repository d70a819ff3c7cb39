//! Collection, vector, tuple and UDT literals in a selection clause.

use std::sync::Arc;

use cql_lite::ast;
use cql_lite::types::functions::{common_type, reinterpret};
use cql_lite::types::{CqlType, UdtType};
use helenus_request::error::{Error, Result};

use super::selector::{Selector, SelectorCompiler, type_inference_error};
use crate::function::{Call, Function};
use crate::term::Term;

impl SelectorCompiler<'_, '_> {
    /// Compiles `(a, b)`, or parentheses around a single expression.
    pub(super) fn compile_tuple(
        &mut self,
        sequence: &ast::Sequence<ast::Selector>,
        expected: Option<&CqlType>,
        syntax: &ast::Selector,
    ) -> Result<Selector> {
        match (sequence.elements.as_slice(), expected) {
            (elements, Some(ty @ CqlType::Tuple(types))) if elements.len() <= types.len() => {
                let components =
                    elements.iter().zip(types).map(|(element, ty)| self.compile_as(element, ty));
                let components = components.collect::<Result<_>>()?;
                Ok(Selector::Composite { ty: ty.clone(), components })
            }
            ([single], _) => self.compile(single, expected),
            (elements, Some(ty))
                if let CqlType::Udt(udt) = ty.unfrozen()
                    && elements.len() <= udt.fields.len() =>
            {
                let fields = elements.iter().zip(&udt.fields);
                let components = fields.map(|(element, (_, ty))| self.compile_as(element, ty));
                let components = components.collect::<Result<_>>()?;
                Ok(Selector::Composite { ty: ty.clone(), components })
            }
            (_, Some(other)) => Err(type_mismatch(syntax, other)),
            (elements, None) => {
                let components = elements.iter().map(|element| self.compile(element, None));
                let components = components.collect::<Result<Vec<_>>>()?;
                let ty = CqlType::Tuple(components.iter().map(Selector::ty).collect()).canonical();
                Ok(Selector::Composite { ty, components })
            }
        }
    }

    /// Compiles `[a, b]` or `{a, b}`.
    pub(super) fn compile_list_or_set(
        &mut self,
        sequence: &ast::Sequence<ast::Selector>,
        expected: Option<&CqlType>,
        syntax: &ast::Selector,
    ) -> Result<Selector> {
        let elements: Vec<_> = sequence.elements.iter().collect();
        let is_list = matches!(syntax, ast::Selector::List(_));
        let element = match expected.map(CqlType::unfrozen) {
            None => None,
            Some(CqlType::List(element)) if is_list => Some(&**element),
            Some(CqlType::Set(element)) if !is_list => Some(&**element),
            Some(CqlType::Vector(element, length)) if is_list && *length == elements.len() => {
                Some(&**element)
            }
            Some(CqlType::Map(key, _)) if !is_list && elements.is_empty() => Some(&**key),
            Some(other) => return Err(type_mismatch(syntax, other)),
        };
        let (element, components) = self.compile_homogeneous(&elements, element, syntax)?;
        let ty = match (expected, syntax) {
            (Some(ty), _) => ty.clone(),
            (None, ast::Selector::List(_)) => CqlType::List(Box::new(element)).frozen(),
            (None, _) if element == CqlType::Duration => {
                return Err(Error::invalid("Durations are not allowed inside sets: set<duration>"));
            }
            (None, _) => CqlType::Set(Box::new(element)).frozen(),
        };
        Ok(Selector::Composite { ty, components })
    }

    /// Compiles `{a: b}` as a map or UDT literal.
    pub(super) fn compile_map_or_udt(
        &mut self,
        map: &ast::MapLiteral<ast::Selector>,
        expected: Option<&CqlType>,
        syntax: &ast::Selector,
    ) -> Result<Selector> {
        let (key, value) = match expected.map(|ty| (ty, ty.unfrozen())) {
            None => (None, None),
            Some((_, CqlType::Map(key, value))) => (Some(&**key), Some(&**value)),
            Some((ty, CqlType::Udt(udt))) => {
                let components = self.compile_udt_fields(map, udt)?;
                return Ok(Selector::Composite { ty: ty.clone(), components });
            }
            Some((ty, CqlType::Set(_))) if map.entries.is_empty() => {
                return Ok(Selector::Composite { ty: ty.clone(), components: Vec::new() });
            }
            Some((_, other)) => return Err(type_mismatch(syntax, other)),
        };
        let keys: Vec<_> = map.entries.iter().map(|(key, _)| key).collect();
        let values: Vec<_> = map.entries.iter().map(|(_, value)| value).collect();
        let (key, keys) = self.compile_homogeneous(&keys, key, syntax)?;
        let (value, values) = self.compile_homogeneous(&values, value, syntax)?;
        let inferred = || CqlType::Map(Box::new(key), Box::new(value)).frozen();
        let components =
            keys.into_iter().zip(values).flat_map(|(key, value)| [key, value]).collect();
        Ok(Selector::Composite { ty: expected.cloned().unwrap_or_else(inferred), components })
    }

    /// Returns one selector per UDT field. Omitted fields are null.
    fn compile_udt_fields(
        &mut self,
        map: &ast::MapLiteral<ast::Selector>,
        udt: &UdtType,
    ) -> Result<Vec<Selector>> {
        let mut values = vec![None; udt.fields.len()];
        for (key, value) in &map.entries {
            let field = match key {
                ast::Selector::Column(name) => udt.field(name.as_str()),
                _ => None,
            };
            let Some(slot) = field.and_then(|(index, _)| values.get_mut(index)) else {
                let name = &udt.name;
                return Err(Error::invalid(format!(
                    "Unknown field '{key}' in value of user defined type {name}"
                )));
            };
            if slot.replace(value).is_some() {
                return Err(Error::invalid(format!("Field '{key}' is given more than once")));
            }
        }
        let fields = udt.fields.iter().zip(values).map(|((_, ty), value)| match value {
            Some(value) => self.compile_as(value, ty),
            None => Ok(Selector::Term { term: Term::Constant(None), ty: ty.clone() }),
        });
        fields.collect()
    }

    /// Compiles components that share a type, and returns that type. Without `expected`, it is the
    /// type of the first typed component, or else the common type of the constants.
    fn compile_homogeneous(
        &mut self,
        components: &[&ast::Selector],
        expected: Option<&CqlType>,
        literal: &ast::Selector,
    ) -> Result<(CqlType, Vec<Selector>)> {
        let first_typed = components.iter().position(|component| has_own_type(component));
        let type_source_index = first_typed.unwrap_or(0);
        let mut constants = Vec::new();
        for component in components.iter().filter(|_| expected.is_none() && first_typed.is_none()) {
            if let ast::Selector::Term(term) = component {
                constants.extend(self.terms.describe_argument(term)?.inferred_type());
            }
        }
        let constant_type = common_type(&constants);
        let (ty, mut selector) =
            match (expected.or(constant_type.as_ref()), components.get(type_source_index)) {
                (Some(ty), _) => (ty.clone(), None),
                (None, Some(component)) => self
                    .compile(component, None)
                    .map(|component| (component.ty(), Some(component)))?,
                (None, None) => return Err(type_inference_error(&literal.to_string())),
            };
        let mut compiled = Vec::with_capacity(components.len());
        for (index, component) in components.iter().enumerate() {
            compiled.push(match selector.take_if(|_| index == type_source_index) {
                Some(selector) => selector,
                None => self.compile_as(component, &ty)?,
            });
        }
        Ok((ty, compiled))
    }

    /// Compiles an expression as a value of type `ty`, to which it must be assignable.
    pub(super) fn compile_as(&mut self, syntax: &ast::Selector, ty: &CqlType) -> Result<Selector> {
        let component = self.compile(syntax, Some(ty))?;
        let actual = component.ty();
        if actual.unfrozen() == ty.unfrozen() {
            return Ok(component);
        }
        if !ty.is_value_compatible_with(&actual) {
            return Err(type_mismatch(syntax, ty));
        }
        let function = Function::Scalar(Arc::new(reinterpret(&actual, ty)));
        Ok(Selector::Call(Box::new(Call { function, arguments: vec![component] })))
    }
}

/// Returns whether the type of an expression is independent of its context.
fn has_own_type(selector: &ast::Selector) -> bool {
    match selector {
        ast::Selector::Term(_) | ast::Selector::MapOrUdt(_) => false,
        ast::Selector::List(components) | ast::Selector::Set(components) => {
            components.elements.iter().any(has_own_type)
        }
        ast::Selector::Parenthesized(components) => components.elements.iter().all(has_own_type),
        _ => true,
    }
}

fn type_mismatch(syntax: &ast::Selector, ty: &CqlType) -> Error {
    Error::invalid(format!("{syntax} is not of the expected type: {ty}"))
}
