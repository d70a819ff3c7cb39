//! Names of result columns without an alias, as Cassandra spells them.
//!
//! Applications read columns by these names. They are not valid CQL: identifiers are unquoted and
//! quotes inside strings are not escaped.

use std::collections::BTreeSet;
use std::fmt::{Display, Formatter, Result};

use cql_lite::ast::{Identifier, LiteralKind, PathStep, Selector, Term, TypeKind, TypeName};
use cql_lite::types::functions::arithmetic::NEGATE;

use super::selector::{SelectorCompiler, counts_rows};
use crate::function::{cast_function, renamed_cast};

/// Displays a syntax node as part of a column name.
pub(super) struct ColumnName<'a, T> {
    node: &'a T,
    keyspace: &'a str,
    redundant_casts: &'a BTreeSet<(u32, u32)>,
}

impl SelectorCompiler<'_, '_> {
    /// Returns the column name of a node, which must already be compiled.
    pub(super) fn column_name<'a, T>(&'a self, node: &'a T) -> ColumnName<'a, T> {
        ColumnName { node, keyspace: self.terms.keyspace, redundant_casts: &self.redundant_casts }
    }
}

impl<'a, T> ColumnName<'a, T> {
    fn child<U>(&self, node: &'a U) -> ColumnName<'a, U> {
        ColumnName { node, keyspace: self.keyspace, redundant_casts: self.redundant_casts }
    }

    fn list<U>(&self, nodes: &'a [U]) -> impl Display
    where
        ColumnName<'a, U>: Display,
    {
        separated(nodes, |f, node| self.child(node).fmt(f))
    }

    fn entries<K, V>(&self, entries: &'a [(K, V)]) -> impl Display
    where
        ColumnName<'a, K>: Display,
        ColumnName<'a, V>: Display,
    {
        separated(entries, |f, (key, value)| {
            write!(f, "{}: {}", self.child(key), self.child(value))
        })
    }
}

fn separated<'a, T>(
    items: &'a [T],
    write: impl Fn(&mut Formatter<'_>, &'a T) -> Result,
) -> impl Display {
    std::fmt::from_fn(move |f| {
        items.iter().enumerate().try_for_each(|(index, item)| {
            f.write_str(if index == 0 { "" } else { ", " })?;
            write(f, item)
        })
    })
}

impl Display for ColumnName<'_, Identifier> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(self.node.as_str())
    }
}

impl Display for ColumnName<'_, Selector> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.node {
            Selector::Column(column) => self.child(column).fmt(f),
            Selector::Term(term) => self.child(term).fmt(f),
            Selector::CountRows(_) => f.write_str("count"),
            Selector::CellInfo(info) => {
                write!(f, "{}({}", info.kind.name(), self.child(&info.column))?;
                info.path.iter().try_for_each(|step| self.child(step).fmt(f))?;
                f.write_str(")")
            }
            Selector::Cast(cast)
                if self.redundant_casts.contains(&(cast.position.line, cast.position.column)) =>
            {
                self.child(&cast.operand).fmt(f)
            }
            Selector::Cast(cast) => {
                write!(f, "cast({} as {})", self.child(&cast.operand), cast.target.name())
            }
            Selector::Function(call) => {
                let name = call.name.name.as_str();
                let renamed = renamed_cast(name);
                let name = renamed.as_deref().unwrap_or(name);
                let arguments = self.list(&call.arguments);
                match name.strip_prefix("cast_as_") {
                    Some(ty) => write!(f, "cast({arguments} as {ty})"),
                    None if counts_rows(name, &call.arguments) => f.write_str("count"),
                    None => write!(f, "system.{name}({arguments})"),
                }
            }
            Selector::TypeHint(hint) => {
                write!(f, "({}){}", self.child(&hint.type_name), self.child(&hint.operand))
            }
            Selector::Parenthesized(tuple) => write!(f, "({})", self.list(&tuple.elements)),
            Selector::List(list) => write!(f, "[{}]", self.list(&list.elements)),
            Selector::Set(set) => write!(f, "{{{}}}", self.list(&set.elements)),
            Selector::MapOrUdt(map) => write!(f, "{{{}}}", self.entries(&map.entries)),
            Selector::Path(path) => {
                self.child(&*path.base).fmt(f)?;
                path.steps.iter().try_for_each(|step| self.child(step).fmt(f))
            }
            Selector::Arithmetic(chain) => {
                self.child(&*chain.first).fmt(f)?;
                chain.rest.iter().try_for_each(|step| {
                    write!(f, " {} {}", step.operator.symbol(), self.child(&step.operand))
                })
            }
            Selector::Negate(negate) => write!(f, "-{}", self.child(&negate.operand)),
        }
    }
}

impl Display for ColumnName<'_, PathStep> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.node {
            PathStep::Field(field) => write!(f, ".{}", self.child(field)),
            PathStep::Element(key) => write!(f, "[{}]", self.child(key)),
            PathStep::Slice(from, to) => {
                write!(f, "[{}..{}]", self.list(from.as_slice()), self.list(to.as_slice()))
            }
        }
    }
}

impl Display for ColumnName<'_, Term> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.node {
            Term::Literal(literal) if literal.kind == LiteralKind::String => {
                write!(f, "'{}'", literal.text)
            }
            Term::Literal(literal) => f.write_str(&literal.text),
            Term::Null(_) => f.write_str("NULL"),
            Term::Marker(_) => f.write_str("?"),
            Term::Reference(reference) => reference.fmt(f),
            Term::List(list) => write!(f, "[{}]", self.list(&list.elements)),
            Term::Set(set) => write!(f, "{{{}}}", self.list(&set.elements)),
            Term::Tuple(tuple) => write!(f, "({})", self.list(&tuple.elements)),
            Term::Map(map) => write!(f, "{{{}}}", self.entries(&map.entries)),
            Term::Udt(udt) => write!(f, "{{{}}}", self.entries(&udt.fields)),
            Term::Function(call) => write!(f, "{}({})", call.name, self.list(&call.arguments)),
            Term::TypeHint(hint) => {
                write!(f, "({}){}", self.child(&hint.type_name), self.child(&hint.operand))
            }
            Term::Cast(cast) => {
                write!(f, "system.{}({})", cast_function(cast.target), self.child(&cast.operand))
            }
            Term::Negate(negate) => {
                write!(f, "system.\"{NEGATE}\"({})", self.child(&negate.operand))
            }
            Term::Arithmetic(chain) => {
                for step in chain.rest.iter().rev() {
                    write!(f, "system.\"{}\"(", step.operator.function_name())?;
                }
                self.child(&*chain.first).fmt(f)?;
                chain.rest.iter().try_for_each(|step| write!(f, ", {})", self.child(&step.operand)))
            }
        }
    }
}

impl Display for ColumnName<'_, TypeName> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_type(f, self.node, self.keyspace, false)
    }
}

/// `frozen` is set inside `frozen` and tuples, where every collection and UDT is spelled as frozen.
fn write_type(f: &mut Formatter<'_>, name: &TypeName, keyspace: &str, frozen: bool) -> Result {
    let nested = |name, frozen| std::fmt::from_fn(move |f| write_type(f, name, keyspace, frozen));
    let (open, close) = if frozen { ("frozen<", ">") } else { ("", "") };
    match &name.kind {
        TypeKind::Frozen(inner) => nested(inner, true).fmt(f),
        TypeKind::List(element) => {
            write!(f, "{open}list<{}>{close}", nested(element, frozen))
        }
        TypeKind::Set(element) => write!(f, "{open}set<{}>{close}", nested(element, frozen)),
        TypeKind::Map(key, value) => {
            let key = nested(key, frozen);
            let value = nested(value, frozen);
            write!(f, "{open}map<{key}, {value}>{close}")
        }
        TypeKind::Tuple(types) => {
            write!(f, "tuple<{}>", separated(types, |f, ty| nested(ty, true).fmt(f)))
        }
        TypeKind::User(user) => write!(f, "{open}{keyspace}.{}{close}", user.name.as_str()),
        _ => name.fmt(f),
    }
}
