//! `BEGIN TRANSACTION … COMMIT TRANSACTION`

use super::{
    BooleanExpression, CompareOperator, Identifier, Modification, PathStep, Position, Select, Term,
};

/// `BEGIN TRANSACTION … COMMIT TRANSACTION`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The `LET` statements.
    pub variables: Vec<Let>,
    /// The `SELECT` statement.
    pub output: Option<TransactionOutput>,
    /// The writes; at least one branch. The first branch whose condition holds is applied. Only the
    /// last can lack a condition: it is the `ELSE` branch, or the body of a transaction without
    /// `IF`.
    pub branches: Vec<Branch>,
}

impl Transaction {
    /// Returns whether the result is `[applied]` because there is an `IF` and no `SELECT`.
    pub fn has_implicit_output(&self) -> bool {
        self.output.is_none() && self.branches.iter().any(|branch| branch.condition.is_some())
    }
}

/// `LET name = (SELECT …)`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Let {
    /// The name by which references refer to the row.
    pub name: Identifier,
    /// The query.
    pub select: Select,
}

/// The `SELECT` statement of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionOutput {
    /// `SELECT … FROM …`
    Select(Box<Select>),
    /// `SELECT a.x, [applied], …`; at least one value.
    Values(Vec<OutputValue>),
}

/// One column of a `SELECT` without `FROM`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputValue {
    /// A reference.
    Reference(Reference),
    /// `[applied]`, an extension.
    Applied(Position),
}

/// `variable`, `variable.column`, or an element or field of such a column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The name given by `LET`.
    pub variable: Identifier,
    /// The column, or `None` for the whole row.
    pub column: Option<Identifier>,
    /// The accesses within the column; empty if there is no column.
    pub path: Vec<PathStep>,
}

/// The writes that a transaction applies under one condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The condition after `IF` or `ELSE IF`. `OR` is an extension.
    pub condition: Option<BooleanExpression<TransactionCondition>>,
    /// The statements; may be empty.
    pub statements: Vec<Modification>,
}

/// One test in the condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionCondition {
    /// `left = right`, `left < right`, …
    Compare {
        /// The left operand.
        left: Term,
        /// The operator.
        operator: CompareOperator,
        /// The right operand.
        right: Term,
    },
    /// `reference IS NULL`
    IsNull(Reference),
    /// `reference IS NOT NULL`
    IsNotNull(Reference),
}
