//! Execution plans of modification statements.

use std::sync::Arc;

use cql_lite::ast;
use cql_lite::types::CqlType;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

use super::condition::Conditions;
use super::constraints::WriteConstraints;
use super::operation::{Action, Operation};
use crate::restriction::{
    ClusteringRestriction, KeyComponentRestriction, PartitionRestriction, RestrictionsBuilder,
};
use crate::term::{Receiver, Term, TermCompiler, TermSize};

/// The data that a statement modifies within each selected partition.
#[derive(Debug, Clone)]
pub(crate) enum Target {
    /// Individual rows. Every clustering column is restricted, or a prefix in a compact table.
    Rows(Vec<ClusteringRestriction>),
    /// A range of rows. Deletions only.
    Range(Vec<ClusteringRestriction>),
    /// The whole partition. Deletions only.
    Partition,
    /// Only static columns.
    Static,
}

/// The type of a modification statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ModifyKind {
    /// Writes row liveness, so the row exists even if all its columns are null. A compact table
    /// has no row liveness.
    Insert,
    /// Changes columns.
    Update,
    /// Deletes columns, rows, ranges or partitions.
    Delete,
}

impl ModifyKind {
    /// Returns the keyword used in error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ModifyKind::Insert => "INSERT",
            ModifyKind::Update => "UPDATE",
            ModifyKind::Delete => "DELETE",
        }
    }
}

/// A planned INSERT, UPDATE or DELETE.
#[derive(Debug)]
pub(crate) struct ModifyPlan {
    /// The table.
    pub(crate) table: Arc<Table>,
    /// The statement type.
    pub(crate) kind: ModifyKind,
    /// USING TIMESTAMP.
    pub(crate) timestamp: Option<Term>,
    /// USING TTL.
    pub(crate) ttl: Option<Term>,
    /// The partition key's components.
    pub(crate) partition: Vec<KeyComponentRestriction>,
    /// The modified data within each partition.
    pub(crate) target: Target,
    /// Operations on regular columns, sorted by column id.
    pub(crate) regulars: Vec<Operation>,
    /// Operations on static columns, sorted by column id.
    pub(crate) statics: Vec<Operation>,
    /// The `IF` clause.
    pub(crate) conditions: Conditions,
    /// The constraints on what the statement writes, if the table has any.
    pub(crate) constraints: Option<Box<WriteConstraints>>,
    /// The size of all terms.
    pub(crate) term_size: TermSize,
    /// Decides the result of a conditional write.
    pub(crate) dialect: Dialect,
    /// Whether the plan takes the fast path. It is set once the plan is complete.
    pub(crate) is_simple: bool,
}

/// Compiles `USING TIMESTAMP … AND TTL …`, registering bind markers in textual order. A `TIMEOUT` is
/// left in `compiler`.
pub(crate) fn compile_attributes(
    compiler: &mut TermCompiler<'_>,
    attributes: &ast::Attributes,
) -> Result<(Option<Term>, Option<Term>)> {
    // Compile repeated attributes too, so that their bind markers are registered.
    let mut timestamp = None;
    let mut ttl = None;
    for attribute in &attributes.list {
        match attribute {
            ast::Attribute::Timestamp(term) => {
                let receiver = Receiver::new("[timestamp]", CqlType::Bigint);
                timestamp = Some(compiler.compile(term, &receiver)?);
            }
            ast::Attribute::Timeout(term) => compiler.compile_timeout(term)?,
            ast::Attribute::Ttl(term) => {
                ttl = Some(compiler.compile(term, &Receiver::new("[ttl]", CqlType::Int))?);
            }
        }
    }
    Ok((timestamp, ttl))
}

/// Rejects custom timestamps and TTLs on counter tables.
pub(super) fn check_counter_attributes(table: &Table, attributes: &ast::Attributes) -> Result<()> {
    if !table.counter {
        return Ok(());
    }
    if attributes.timestamp().is_some() {
        return Err(Error::invalid("Cannot provide custom timestamp for counter updates"));
    }
    if attributes.ttl().is_some() {
        return Err(Error::invalid("Cannot provide custom TTL for counter updates"));
    }
    Ok(())
}

impl ModifyPlan {
    /// Starts the plan of a statement that changes nothing yet, and targets the static row.
    pub(super) fn new(compiler: &TermCompiler<'_>, table: &Arc<Table>, kind: ModifyKind) -> Self {
        ModifyPlan {
            table: Arc::clone(table),
            kind,
            timestamp: None,
            ttl: None,
            partition: Vec::new(),
            target: Target::Static,
            regulars: Vec::new(),
            statics: Vec::new(),
            conditions: Conditions::None,
            constraints: None,
            term_size: TermSize::default(),
            dialect: compiler.dialect,
            is_simple: false,
        }
    }

    /// Adds an operation on a static or regular column.
    pub(super) fn push(&mut self, column: &Column, action: Action) {
        let is_static = column.kind == ColumnKind::Static;
        let operations = if is_static { &mut self.statics } else { &mut self.regulars };
        operations.push(Operation { column: column.clone(), action });
    }

    /// Compiles the `WHERE` clause. Sets the partition key, and returns the other restrictions.
    pub(super) fn restrict(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        relations: &[ast::Relation],
        only_static: bool,
    ) -> Result<Vec<ClusteringRestriction>> {
        let mut builder = RestrictionsBuilder::new(&self.table, Some(self.kind), false);
        for relation in relations {
            builder.add(compiler, relation)?;
        }
        let restrictions = builder.finish(only_static, false)?;
        let PartitionRestriction::Keys(partition) = restrictions.partition else {
            let name = self.kind.name();
            return Err(Error::server(format!("{name} has no partition key restriction")));
        };
        self.partition = partition;
        Ok(restrictions.clustering)
    }

    /// Whether rows must be read before they are written.
    pub(crate) fn requires_read(&self) -> bool {
        self.conditions.is_conditional() || self.actions().any(Action::requires_read)
    }

    /// Returns the actions on regular and static columns.
    pub(crate) fn actions(&self) -> impl Iterator<Item = &Action> {
        self.regulars.iter().chain(&self.statics).map(|operation| &operation.action)
    }

    /// Returns whether the statement has an `IF` clause.
    pub(crate) fn is_conditional(&self) -> bool {
        self.conditions.is_conditional()
    }

    /// Returns whether the statement has conditions on its row, and not only on static columns.
    pub(crate) fn has_row_conditions(&self) -> bool {
        self.conditions.is_conditional()
            && !self.is_static()
            && !self.conditions.has_only_static_columns()
    }

    /// Returns whether the statement targets rows, as opposed to only static columns or a whole
    /// partition of a table with clustering columns.
    pub(crate) fn targets_rows(&self) -> bool {
        matches!(self.target, Target::Rows(_) | Target::Range(_)) || !self.table.is_clustered()
    }

    /// Returns whether the statement is a `DELETE`.
    pub(crate) fn is_deletion(&self) -> bool {
        self.kind == ModifyKind::Delete
    }

    /// Returns whether a partition key component is restricted by `IN`.
    pub(crate) fn has_partition_key_in(&self) -> bool {
        self.partition.iter().any(|part| matches!(part, KeyComponentRestriction::In(_)))
    }

    /// Returns whether a clustering column is restricted by `IN`.
    pub(crate) fn has_clustering_in(&self) -> bool {
        match &self.target {
            Target::Rows(restrictions) | Target::Range(restrictions) => {
                restrictions.iter().any(|part| !part.is_equal() && !part.is_slice())
            }
            Target::Partition | Target::Static => false,
        }
    }

    /// Returns whether the statement and its conditions involve only static columns.
    pub(crate) fn is_static(&self) -> bool {
        matches!(self.target, Target::Static)
    }
}
