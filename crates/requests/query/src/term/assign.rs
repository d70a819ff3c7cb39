//! Checks whether a term is assignable to a type, without compiling it.

use cql_lite::ast;
use cql_lite::types::CqlType;
use cql_lite::types::text::accepts_constant;

use super::TermCompiler;

impl TermCompiler<'_> {
    /// Returns whether `term` has the shape of a value of type `ty`.
    pub(super) fn is_assignable(&self, term: &ast::Term, ty: &CqlType) -> bool {
        use ast::Term::{List, Literal, Map, Marker, Null, Set, Tuple, Udt};
        let all_assignable = |sequence: &ast::Sequence, ty: &CqlType| {
            sequence.elements.iter().all(|element| self.is_assignable(element, ty))
        };
        match (term, ty.unfrozen()) {
            (Null(_) | Marker(_), _) => true,
            (Literal(literal), ty) => accepts_constant(literal.kind, ty),
            (List(list), CqlType::List(element)) => all_assignable(list, element),
            (List(list), CqlType::Vector(element, dimensions)) => {
                list.elements.len() == *dimensions && all_assignable(list, element)
            }
            (Set(set), CqlType::Set(element)) => all_assignable(set, element),
            (Set(set), CqlType::Map(..)) => set.elements.is_empty(),
            (Map(map), CqlType::Map(key, value)) => map
                .entries
                .iter()
                .all(|(k, v)| self.is_assignable(k, key) && self.is_assignable(v, value)),
            (Tuple(tuple), ty @ (CqlType::Tuple(_) | CqlType::Udt(_))) => {
                let types = ty.children();
                let mut pairs = tuple.elements.iter().zip(&types);
                tuple.elements.len() <= types.len()
                    && pairs.all(|(element, ty)| self.is_assignable(element, ty))
            }
            // Parentheses around a single term only group it.
            (Tuple(tuple), _) => tuple.elements.len() == 1 && all_assignable(tuple, ty),
            (Udt(literal), CqlType::Udt(udt)) => literal.fields.iter().all(|(name, value)| {
                udt.field(name.as_str()).is_some_and(|(_, ty)| self.is_assignable(value, ty))
            }),
            (List(_) | Set(_) | Map(_) | Udt(_), _) => false,
            // Compilation reports an unknown function or type more precisely.
            _ => self
                .describe_argument(term)
                .ok()
                .is_none_or(|argument| argument.is_assignable_to(ty)),
        }
    }
}
