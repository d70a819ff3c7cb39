//! SELECT statements and selectors.

use super::{
    Arithmetic, BooleanExpression, Cast, FunctionCall, Identifier, MapLiteral, Negate, Position,
    Predicate, QualifiedName, Relation, Sequence, Term, TypeHint,
};

/// `SELECT … FROM …`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Select {
    /// `SELECT JSON`
    pub json: bool,
    /// `SELECT DISTINCT`
    pub distinct: bool,
    /// The selection list.
    pub selection: Selection,
    /// The table or view. Without `FROM`, the selection has no columns, and only `LIMIT` follows.
    pub table: Option<QualifiedName>,
    /// The WHERE clause; empty if there is none.
    pub relations: Vec<Relation>,
    /// GROUP BY; empty if there is none.
    pub group_by: Vec<Selector>,
    /// HAVING, only with `ALLOW FILTERING`.
    pub having: Option<Box<BooleanExpression<GroupRelation>>>,
    /// ORDER BY; empty if there is none.
    pub order_by: Vec<Ordering>,
    /// `PER PARTITION LIMIT`: an integer literal or a bind marker.
    pub per_partition_limit: Option<Term>,
    /// `LIMIT`: an integer literal or a bind marker.
    pub limit: Option<Term>,
    /// `ALLOW FILTERING`
    pub allow_filtering: bool,
    /// `WITH included_indexes = {…}`
    pub included_indexes: Option<Vec<QualifiedName>>,
    /// `WITH excluded_indexes = {…}`
    pub excluded_indexes: Option<Vec<QualifiedName>>,
    /// `BYPASS CACHE`, an extension of ScyllaDB.
    pub bypass_cache: bool,
    /// `USING SAMPLE …` or `USING TIME LIMIT …`, only with `ALLOW FILTERING`.
    pub scan_limit: Option<ScanLimit>,
    /// `USING TIMEOUT`, an extension of ScyllaDB: a literal or a bind marker.
    pub timeout: Option<Term>,
}

/// One test of a HAVING clause. Not part of Cassandra's CQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRelation {
    /// The left-hand side, which may contain aggregates and aliases.
    pub selector: Selector,
    /// The operator and right-hand side.
    pub predicate: Predicate,
}

/// Restricts an aggregate query to a random part of its token range. Not part of Cassandra's CQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanLimit {
    /// `USING SAMPLE fraction`, with a literal or a bind marker.
    Sample(Term),
    /// `USING TIME LIMIT duration`, with a literal or a bind marker.
    Time(Term),
}

impl ScanLimit {
    /// Returns the fraction or the duration.
    pub fn term(&self) -> &Term {
        match self {
            ScanLimit::Sample(term) | ScanLimit::Time(term) => term,
        }
    }
}

/// The selection list of a SELECT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// `*`
    #[default]
    All,
    /// One or more selectors.
    List(Vec<AliasedSelector>),
}

/// One selected expression with its alias.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AliasedSelector {
    /// The expression.
    pub selector: Selector,
    /// `AS alias`
    pub alias: Option<Identifier>,
}

/// An expression over columns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// A column.
    Column(Identifier),
    /// A literal, `null` or a bind marker. No other kind of term occurs here.
    Term(Term),
    /// `count(*)`
    CountRows(Position),
    /// `writetime(c)`, `maxwritetime(c)`, `ttl(c)`
    CellInfo(Box<CellInfo>),
    /// `CAST(x AS type)`
    Cast(Box<Cast<Selector>>),
    /// `f(x, …)`
    Function(Box<FunctionCall<Selector>>),
    /// `(type)x`
    TypeHint(Box<TypeHint<Selector>>),
    /// `(x, …)`: a tuple. With one element, the parentheses may only group an expression.
    Parenthesized(Sequence<Selector>),
    /// `[x, …]`: a list or a vector.
    List(Sequence<Selector>),
    /// `{x, …}`, including `{}`.
    Set(Sequence<Selector>),
    /// `{x: y, …}`: a map, or a UDT literal if all keys are identifiers.
    MapOrUdt(MapLiteral<Selector>),
    /// A chain of `x.field`, `x[key]` and `x[from..to]` accesses.
    Path(SelectorPath),
    /// `x + y …` or `x * y …`
    Arithmetic(Arithmetic<Selector>),
    /// `-x`
    Negate(Box<Negate<Selector>>),
}

impl Selection {
    /// Returns whether the selection needs the columns of a table.
    pub fn names_columns(&self) -> bool {
        match self {
            Selection::All => true,
            Selection::List(list) => list.iter().any(|item| item.selector.names_columns()),
        }
    }
}

impl Selector {
    fn names_columns(&self) -> bool {
        match self {
            Selector::Column(_) | Selector::CellInfo(_) => true,
            Selector::Term(_) | Selector::CountRows(_) => false,
            Selector::Cast(cast) => cast.operand.names_columns(),
            Selector::Function(call) => call.arguments.iter().any(Selector::names_columns),
            Selector::TypeHint(hint) => hint.operand.names_columns(),
            Selector::Parenthesized(list) | Selector::List(list) | Selector::Set(list) => {
                list.elements.iter().any(Selector::names_columns)
            }
            Selector::MapOrUdt(map) => {
                map.entries.iter().any(|(key, value)| key.names_columns() || value.names_columns())
            }
            Selector::Path(path) => path.base.names_columns(),
            Selector::Arithmetic(chain) => {
                chain.first.names_columns()
                    || chain.rest.iter().any(|step| step.operand.names_columns())
            }
            Selector::Negate(negate) => negate.operand.names_columns(),
        }
    }

    /// Returns the start position of the expression.
    pub fn position(&self) -> Position {
        match self {
            Selector::Column(column) => column.position,
            Selector::Term(term) => term.position(),
            Selector::CountRows(position) => *position,
            Selector::CellInfo(info) => info.position,
            Selector::Cast(cast) => cast.position,
            Selector::Function(call) => call.name.position(),
            Selector::TypeHint(hint) => hint.position,
            Selector::Parenthesized(sequence)
            | Selector::List(sequence)
            | Selector::Set(sequence) => sequence.position,
            Selector::MapOrUdt(map) => map.position,
            Selector::Path(path) => path.base.position(),
            Selector::Arithmetic(arithmetic) => arithmetic.first.position(),
            Selector::Negate(negate) => negate.position,
        }
    }
}

/// A cell metadata selector such as `writetime(c)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CellInfo {
    /// The metadata to select.
    pub kind: CellInfoKind,
    /// The column.
    pub column: Identifier,
    /// The path to an element or field; empty for the whole column.
    pub path: Vec<PathStep>,
    /// The position of the function name.
    pub position: Position,
}

/// The cell metadata that a [`CellInfo`] selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CellInfoKind {
    /// `writetime`
    WriteTime,
    /// `maxwritetime`
    MaxWriteTime,
    /// `ttl`
    Ttl,
}

impl CellInfoKind {
    /// Returns the CQL function name.
    pub fn name(self) -> &'static str {
        match self {
            CellInfoKind::WriteTime => "writetime",
            CellInfoKind::MaxWriteTime => "maxwritetime",
            CellInfoKind::Ttl => "ttl",
        }
    }
}

/// A chain of field, element and slice accesses, stored as a flat list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectorPath {
    /// The value being accessed; never itself a path.
    pub base: Box<Selector>,
    /// The accesses from left to right; at least one.
    pub steps: Vec<PathStep>,
}

/// One access in a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStep {
    /// `.field`
    Field(Identifier),
    /// `[key]`
    Element(Term),
    /// `[from..to]`, `[from..]` or `[..to]`. At least one bound is present; bounds are inclusive.
    Slice(Option<Term>, Option<Term>),
}

/// One element of an ORDER BY clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ordering {
    /// A column or an alias. With `ALLOW FILTERING`, it may also be an expression that starts with
    /// a function call and has no bind markers.
    pub selector: Selector,
    /// `ANN OF term`, or `ANN(column, term)`: orders by similarity to a vector.
    pub ann_of: Option<Term>,
    /// `BM25(column, term)`: orders by relevance to a text query, by default descending. Excludes
    /// `ann_of`.
    pub bm25_of: Option<Term>,
    /// The direction.
    pub direction: Direction,
}

/// A sort direction. The default is ascending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// `ASC`
    #[default]
    Ascending,
    /// `DESC`
    Descending,
}
