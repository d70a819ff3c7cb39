//! Terms, relations and conditions.

use std::fmt::{Display, Formatter, Result};

use super::{string_literal, write_separated, write_separated_by};
use crate::ast::{
    Arithmetic, BindMarker, BooleanExpression, Cast, ColumnPart, Condition, FunctionCall,
    GroupRelation, IfClause, InValues, Literal, LiteralKind, Predicate, Relation, RelationTarget,
    Term, TypeHint,
};

impl Display for Term {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Term::Literal(literal) => literal.fmt(f),
            Term::Null(_) => f.write_str("null"),
            Term::Marker(marker) => marker.fmt(f),
            Term::List(list) => write_enclosed(f, "[", &list.elements, "]"),
            Term::Set(set) => write_enclosed(f, "{", &set.elements, "}"),
            Term::Tuple(tuple) => write_enclosed(f, "(", &tuple.elements, ")"),
            Term::Map(map) => write_entries(f, &map.entries),
            Term::Udt(udt) => write_entries(f, &udt.fields),
            Term::Function(call) => call.fmt(f),
            Term::TypeHint(hint) => hint.fmt(f),
            Term::Cast(cast) => cast.fmt(f),
            Term::Arithmetic(arithmetic) => arithmetic.fmt(f),
            // The space keeps the minus from being lexed as part of a number.
            Term::Negate(negate) => write!(f, "- {}", negate.operand),
            Term::Reference(reference) => reference.fmt(f),
        }
    }
}

impl Display for Literal {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.kind {
            LiteralKind::String => string_literal(&self.text).fmt(f),
            _ => f.write_str(&self.text),
        }
    }
}

impl Display for BindMarker {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match &self.name {
            Some(name) => write!(f, ":{name}"),
            None => f.write_str("?"),
        }
    }
}

impl<T: Display> Display for TypeHint<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "({}){}", self.type_name, self.operand)
    }
}

impl<T: Display> Display for Cast<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "CAST({} AS {})", self.operand, self.target.name())
    }
}

impl<T: Display> Display for FunctionCall<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.name.fmt(f)?;
        write_enclosed(f, "(", &self.arguments, ")")
    }
}

impl<T: Display> Display for Arithmetic<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.first.fmt(f)?;
        for step in &self.rest {
            write!(f, " {} {}", step.operator.symbol(), step.operand)?;
        }
        Ok(())
    }
}

/// Writes a comma-separated list between `open` and `close`.
pub(super) fn write_enclosed<T: Display>(
    f: &mut Formatter<'_>,
    open: &str,
    elements: &[T],
    close: &str,
) -> Result {
    f.write_str(open)?;
    write_separated(f, elements, ", ")?;
    f.write_str(close)
}

/// Writes `{key: value, …}`.
pub(super) fn write_entries<K: Display, V: Display>(
    f: &mut Formatter<'_>,
    entries: &[(K, V)],
) -> Result {
    f.write_str("{")?;
    write_separated_by(f, entries, ", ", |f, (key, value)| write!(f, "{key}: {value}"))?;
    f.write_str("}")
}

impl Display for Relation {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Relation::Predicate { target, predicate: Predicate::MatchesAny(query) } => {
                write!(f, "BM25({target}, {query}) > 0")
            }
            Relation::Predicate { target, predicate } => write!(f, "{target} {predicate}"),
            Relation::CustomIndex { index, value, .. } => write!(f, "expr({index}, {value})"),
            Relation::Disjunction(expression) => write!(f, "({expression})"),
        }
    }
}

impl<T: Display> Display for BooleanExpression<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Leaf(leaf) => leaf.fmt(f),
            Self::Or(operands) => write_separated(f, operands, " OR "),
            Self::And(operands) => {
                write_separated_by(f, operands, " AND ", |f, operand| match operand {
                    Self::Or(_) => write!(f, "({operand})"),
                    _ => operand.fmt(f),
                })
            }
        }
    }
}

impl Display for GroupRelation {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{} {}", self.selector, self.predicate)
    }
}

impl Display for RelationTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            RelationTarget::Column(column) => column.fmt(f),
            RelationTarget::Element { column, key } => write!(f, "{column}[{key}]"),
            RelationTarget::Tuple { columns, .. } => write_enclosed(f, "(", columns, ")"),
            RelationTarget::Token { columns, .. } => write_enclosed(f, "token(", columns, ")"),
        }
    }
}

impl Display for Predicate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Predicate::Compare { operator, value } => write!(f, "{} {value}", operator.symbol()),
            Predicate::Between { low, high } => write!(f, "BETWEEN {low} AND {high}"),
            Predicate::In(values) => write!(f, "IN {values}"),
            Predicate::Contains(value) => write!(f, "CONTAINS {value}"),
            Predicate::ContainsKey(value) => write!(f, "CONTAINS KEY {value}"),
            Predicate::NotIn(values) => write!(f, "NOT IN {values}"),
            Predicate::NotContains(value) => write!(f, "NOT CONTAINS {value}"),
            Predicate::NotContainsKey(value) => write!(f, "NOT CONTAINS KEY {value}"),
            Predicate::Like(value) => write!(f, "LIKE {value}"),
            Predicate::MatchesAny(query) => write!(f, "BM25({query}) > 0"),
            Predicate::MatchesAll(query) => write!(f, ": {query}"),
            Predicate::IsNotNull => f.write_str("IS NOT NULL"),
            Predicate::IsNull => f.write_str("IS NULL"),
        }
    }
}

impl Display for InValues {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            InValues::Marker(marker) => marker.fmt(f),
            InValues::List(values) => write_enclosed(f, "(", values, ")"),
        }
    }
}

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}{} {}", self.column, self.part, self.predicate)
    }
}

impl Display for ColumnPart {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            ColumnPart::Whole => Ok(()),
            ColumnPart::Element(key) => write!(f, "[{key}]"),
            ColumnPart::Field(field) => write!(f, ".{field}"),
        }
    }
}

impl Display for IfClause {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            IfClause::Exists => f.write_str("IF EXISTS"),
            IfClause::Conditions(conditions) => {
                f.write_str("IF ")?;
                write_separated(f, conditions, " AND ")
            }
        }
    }
}

/// Writes ` WHERE …`, or nothing if `relations` is empty.
pub(super) fn write_where_clause(f: &mut Formatter<'_>, relations: &[Relation]) -> Result {
    if relations.is_empty() {
        return Ok(());
    }
    f.write_str(" WHERE ")?;
    // Needless parentheses could exceed the nesting limit.
    if let [Relation::Disjunction(expression)] = relations {
        return expression.fmt(f);
    }
    write_separated(f, relations, " AND ")
}
