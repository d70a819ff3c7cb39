//! Terms: value expressions that, unlike selectors, cannot refer to columns.

use super::{Identifier, NativeType, Position, QualifiedName, Reference, TypeName};

/// A value expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Term {
    /// A constant.
    Literal(Literal),
    /// `null`
    Null(Position),
    /// `?` or `:name`
    Marker(BindMarker),
    /// `[a, b, …]`: a list or a vector.
    List(Sequence),
    /// `{a, b, …}`, including `{}`, which is also the empty map.
    Set(Sequence),
    /// `(a, b, …)`; at least one element. A single element is still a tuple.
    Tuple(Sequence),
    /// `{k: v, …}` with terms as keys; at least one entry.
    Map(MapLiteral),
    /// `{field: v, …}`; at least one field.
    Udt(UdtLiteral),
    /// `f(a, b, …)`
    Function(Box<FunctionCall>),
    /// `(type)term`
    TypeHint(Box<TypeHint>),
    /// `CAST(term AS type)`
    Cast(Box<Cast>),
    /// `a + b - c …` or `a * b / c …`
    Arithmetic(Arithmetic<Term>),
    /// `-term`
    Negate(Box<Negate<Term>>),
    /// A value that a `LET` has read; only in the conditions and values of a transaction.
    Reference(Box<Reference>),
}

impl Term {
    /// Returns the start position of the term.
    pub fn position(&self) -> Position {
        match self {
            Term::Literal(literal) => literal.position,
            Term::Null(position) => *position,
            Term::Marker(marker) => marker.position,
            Term::List(sequence) | Term::Set(sequence) | Term::Tuple(sequence) => sequence.position,
            Term::Map(map) => map.position,
            Term::Udt(udt) => udt.position,
            Term::Function(call) => call.name.position(),
            Term::TypeHint(hint) => hint.position,
            Term::Cast(cast) => cast.position,
            Term::Arithmetic(arithmetic) => arithmetic.first.position(),
            Term::Negate(negate) => negate.position,
            Term::Reference(reference) => reference.variable.position,
        }
    }
}

/// A constant, kept as text because its value depends on the target type: `'2024-01-01'` can be
/// text or a date, and `1` can be any integer type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Literal {
    /// The lexical kind.
    pub kind: LiteralKind,
    /// The text as written, except that strings are unquoted and unescaped, and non-finite floats
    /// are normalized to `NaN`, `Infinity` or `-Infinity`.
    pub text: String,
    /// The source position.
    pub position: Position,
}

/// The lexical kinds of constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LiteralKind {
    /// `'text'` or `$$text$$`
    String,
    /// `-12`; any number of digits.
    Integer,
    /// `1.5`, `1e9`, `NaN`, `-Infinity`
    Float,
    /// `true` or `false`, in any case.
    Boolean,
    /// `123e4567-e89b-12d3-a456-426614174000`
    Uuid,
    /// `0xCAFE`
    Hex,
    /// `1h30m`, `P1Y2M`, `-P2W`, `P0001-02-03T04:05:06`
    Duration,
}

impl LiteralKind {
    /// Returns the name used in Cassandra's messages (`Invalid STRING constant (…) for …`).
    pub fn name(self) -> &'static str {
        match self {
            LiteralKind::String => "STRING",
            LiteralKind::Integer => "INTEGER",
            LiteralKind::Float => "FLOAT",
            LiteralKind::Boolean => "BOOLEAN",
            LiteralKind::Uuid => "UUID",
            LiteralKind::Hex => "HEX",
            LiteralKind::Duration => "DURATION",
        }
    }
}

/// A placeholder for a value that the client sends separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindMarker {
    /// The 0-based index in source order. Each occurrence of a name is a separate marker.
    pub index: usize,
    /// The name of a `:name` marker.
    pub name: Option<Identifier>,
    /// The source position.
    pub position: Position,
}

/// The bind markers of a statement, in source order, which is the order of positional values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BindMarkers {
    /// The number of markers.
    pub count: usize,
    /// The names by index, up to the last marker that has one.
    pub(crate) names: Vec<Option<String>>,
}

impl BindMarkers {
    /// Returns the name of each marker, or `None` for a `?`.
    pub fn names(&self) -> impl Iterator<Item = Option<&str>> {
        (0..self.count).map(|index| self.names.get(index)?.as_deref())
    }
}

/// Terms or selectors in brackets, braces or parentheses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence<T = Term> {
    /// The elements in source order.
    pub elements: Vec<T>,
    /// The position of the opening bracket.
    pub position: Position,
}

/// `{k: v, …}` with terms or selectors as keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapLiteral<T = Term> {
    /// The entries in source order.
    pub entries: Vec<(T, T)>,
    /// The position of the opening brace.
    pub position: Position,
}

/// `{field: v, …}`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UdtLiteral {
    /// The fields in source order.
    pub fields: Vec<(Identifier, Term)>,
    /// The position of the opening brace.
    pub position: Position,
}

/// A function call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionCall<T = Term> {
    /// The function.
    pub name: QualifiedName,
    /// The arguments.
    pub arguments: Vec<T>,
}

/// `(type)x`: annotates the type of a term or selector without converting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeHint<T = Term> {
    /// The type.
    pub type_name: TypeName,
    /// The annotated expression.
    pub operand: T,
    /// The position of the opening parenthesis.
    pub position: Position,
}

/// `CAST(x AS type)`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cast<T = Term> {
    /// The expression to convert.
    pub operand: T,
    /// The target type.
    pub target: NativeType,
    /// The position of `CAST`.
    pub position: Position,
}

/// A left-associative chain of operators with equal precedence. It is stored flat, but each
/// operator counts as a nesting level because evaluation builds a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arithmetic<T> {
    /// The first operand.
    pub first: Box<T>,
    /// The operators with their right operands; at least one, and either all of them additive
    /// (`+`, `-`) or all multiplicative (`*`, `/`, `%`).
    pub rest: Vec<ArithmeticStep<T>>,
}

/// One operator of a chain with its right operand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArithmeticStep<T> {
    /// The operator.
    pub operator: ArithmeticOperator,
    /// The right operand.
    pub operand: T,
    /// The position of the operator.
    pub position: Position,
}

/// The arithmetic operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ArithmeticOperator {
    /// `+`
    Add,
    /// `-`
    Subtract,
    /// `*`
    Multiply,
    /// `/`
    Divide,
    /// `%`
    Modulo,
}

impl ArithmeticOperator {
    /// Returns the operator's CQL symbol.
    pub fn symbol(self) -> &'static str {
        match self {
            ArithmeticOperator::Add => "+",
            ArithmeticOperator::Subtract => "-",
            ArithmeticOperator::Multiply => "*",
            ArithmeticOperator::Divide => "/",
            ArithmeticOperator::Modulo => "%",
        }
    }
}

/// `-operand`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negate<T> {
    /// The negated operand.
    pub operand: T,
    /// The position of the minus sign.
    pub position: Position,
}
