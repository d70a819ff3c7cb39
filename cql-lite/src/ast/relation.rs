//! Relations of WHERE clauses and conditions of IF clauses.

use super::{BindMarker, BooleanExpression, Identifier, Position, QualifiedName, Term};

/// One conjunct of a WHERE clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Relation {
    /// A predicate on a column, element, tuple or token.
    Predicate {
        /// The left-hand side.
        target: RelationTarget,
        /// The operator and right-hand side.
        predicate: Predicate,
    },
    /// `expr(index, value)`: an expression evaluated by a custom index.
    CustomIndex {
        /// The index.
        index: QualifiedName,
        /// The expression passed to the index.
        value: Term,
        /// The position of `expr`.
        position: Position,
    },
    /// `a OR b`, only in a view or with `ALLOW FILTERING`. The root is a [`BooleanExpression::Or`],
    /// and no leaf is a disjunction itself.
    Disjunction(Box<BooleanExpression<Relation>>),
}

impl Relation {
    /// Returns the start position of the relation.
    pub fn position(&self) -> Position {
        match self {
            Relation::Predicate { target, .. } => target.position(),
            Relation::CustomIndex { position, .. } => *position,
            Relation::Disjunction(expression) => {
                expression.leaves().next().map_or(Position::START, Relation::position)
            }
        }
    }
}

/// The left-hand side of a relation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RelationTarget {
    /// `column`
    Column(Identifier),
    /// `column[key]`; only with [`Predicate::Compare`].
    Element {
        /// The map.
        column: Identifier,
        /// The key.
        key: Term,
    },
    /// `(a, b, …)`: only with [`Predicate::Compare`], [`Predicate::In`], [`Predicate::NotIn`]
    /// and [`Predicate::Between`], whose terms are then tuples or bind markers.
    Tuple {
        /// The columns; at least one.
        columns: Vec<Identifier>,
        /// The position of the opening parenthesis.
        position: Position,
    },
    /// `token(a, b, …)`: only with [`Predicate::Compare`] and [`Predicate::Between`].
    Token {
        /// The columns; at least one.
        columns: Vec<Identifier>,
        /// The position of `token`.
        position: Position,
    },
}

impl RelationTarget {
    /// Returns the start position of the target.
    pub fn position(&self) -> Position {
        match self {
            RelationTarget::Column(column) | RelationTarget::Element { column, .. } => {
                column.position
            }
            RelationTarget::Tuple { position, .. } | RelationTarget::Token { position, .. } => {
                *position
            }
        }
    }
}

/// The operator and right-hand side of a relation or condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Predicate {
    /// `= term`, `< term`, …
    Compare {
        /// The operator.
        operator: CompareOperator,
        /// The right-hand side.
        value: Term,
    },
    /// `BETWEEN low AND high`; both bounds are inclusive.
    Between {
        /// The lower bound.
        low: Term,
        /// The upper bound.
        high: Term,
    },
    /// `IN (a, b, …)` or `IN ?`
    In(InValues),
    /// `CONTAINS term`
    Contains(Term),
    /// `CONTAINS KEY term`
    ContainsKey(Term),
    /// `NOT IN (a, b, …)` or `NOT IN ?`
    NotIn(InValues),
    /// `NOT CONTAINS term`
    NotContains(Term),
    /// `NOT CONTAINS KEY term`
    NotContainsKey(Term),
    /// `LIKE term`
    Like(Term),
    /// `BM25(column, term) > 0`: the text has any of the words. Only on a column.
    MatchesAny(Term),
    /// `: term`: the text has all of the words. Only on a column.
    MatchesAll(Term),
    /// `IS NOT NULL`
    IsNotNull,
    /// `IS NULL`, only in a view or with `ALLOW FILTERING`.
    IsNull,
}

/// The right-hand side of IN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InValues {
    /// `(a, b, …)`; may be empty.
    List(Vec<Term>),
    /// One marker for the whole list.
    Marker(BindMarker),
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CompareOperator {
    /// `=`
    Equal,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
    /// `!=`
    NotEqual,
}

impl CompareOperator {
    /// Returns the operator's CQL symbol.
    pub fn symbol(self) -> &'static str {
        match self {
            CompareOperator::Equal => "=",
            CompareOperator::Less => "<",
            CompareOperator::LessOrEqual => "<=",
            CompareOperator::Greater => ">",
            CompareOperator::GreaterOrEqual => ">=",
            CompareOperator::NotEqual => "!=",
        }
    }
}

/// One conjunct of an IF clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The column.
    pub column: Identifier,
    /// The part of the column that is tested.
    pub part: ColumnPart,
    /// The test. A comparison or IN, or CONTAINS on a whole column.
    pub predicate: Predicate,
}

/// The part of a column that a condition tests or a DELETE removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnPart {
    /// The whole column.
    Whole,
    /// `column[key]`
    Element(Term),
    /// `column.field`
    Field(Identifier),
}

/// The IF clause of an UPDATE or DELETE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IfClause {
    /// `IF EXISTS`
    Exists,
    /// `IF a = 1 AND …`; at least one condition.
    Conditions(Vec<Condition>),
}
