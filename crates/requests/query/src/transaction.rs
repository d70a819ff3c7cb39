//! `BEGIN TRANSACTION`: compiles a transaction to a plan, and runs it on `Paxos::transact`.
//!
//! Its statements are planned like any others. `select::TransactionRead` evaluates the `LET` and
//! `SELECT` statements on the rows that the coordinator has read, and `modify::WriteSequence`
//! builds the mutations of a branch. A `reference` is compiled to a bind marker that follows those
//! of the client, so every term can contain one.

mod condition;
mod execute;
mod explain;
mod prepare;
mod reference;

use std::sync::{Arc, OnceLock};

use cql_lite::ast::BooleanExpression;
use helenus_request::workload::StatementStats;
use helenus_schema::Table;

use crate::modify::ModifyPlan;
use crate::restriction::ColumnRef;
use crate::select::SelectPlan;
use condition::Condition;
use reference::Reference;

pub(crate) use execute::{PendingTransaction, start};
pub(crate) use explain::explain;
pub(crate) use prepare::prepare;
pub(crate) use reference::{Variables, first_operand_reference};

/// A planned transaction.
#[derive(Debug)]
pub(crate) struct TransactionPlan {
    /// The query of each `LET`, followed by that of [`Output::Select`].
    pub(crate) reads: Vec<ReadPlan>,
    output: Output,
    /// The references in conditions and values, in the order of their bind markers.
    references: Vec<Reference>,
    /// The first branch whose condition holds is applied.
    branches: Vec<Branch>,
    /// The statistics that executions add their row counts to.
    pub(crate) stats: OnceLock<Arc<StatementStats>>,
}

/// A `LET` or `SELECT … FROM` statement.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    /// The name of the variable, or `None` for the transaction's `SELECT`.
    name: Option<String>,
    pub(crate) select: Arc<SelectPlan>,
    /// The columns whose clear values a condition tests or a write copies.
    pub(crate) used_columns: Vec<ColumnRef>,
}

/// The result of a transaction.
#[derive(Debug)]
enum Output {
    None,
    /// The rows of the last read.
    Select,
    /// One row.
    Values(Vec<OutputValue>),
}

#[derive(Debug)]
enum OutputValue {
    Reference(Reference),
    /// Whether the first branch was applied.
    Applied,
}

#[derive(Debug)]
struct Branch {
    condition: Option<BooleanExpression<Condition>>,
    writes: Vec<WritePlan>,
}

/// An `INSERT`, `UPDATE` or `DELETE` of a transaction.
#[derive(Debug)]
pub(crate) struct WritePlan {
    pub(crate) plan: Arc<ModifyPlan>,
    pub(crate) has_references: bool,
}

impl TransactionPlan {
    /// Returns the modifications of all branches.
    pub(crate) fn writes(&self) -> impl Iterator<Item = &Arc<ModifyPlan>> {
        self.branches.iter().flat_map(|branch| &branch.writes).map(|write| &write.plan)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.writes().next().is_none()
    }

    /// Returns the table of each statement.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        let read_tables = self.reads.iter().map(|read| &read.select.table);
        read_tables.chain(self.writes().map(|plan| &plan.table))
    }
}
