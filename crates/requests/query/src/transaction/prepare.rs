//! Validates and plans a transaction. It rejects what Cassandra 6 does, with the same error codes.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use cql_lite::ast::{self, InsertSource, Modification, Selection, TransactionCondition};
use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::types::CqlType;
use cql_lite::wire::ColumnSpec;
use helenus_request::error::{Error, Result};
use helenus_schema::{Table, TableSource};

use super::condition::{Condition, compile_comparison, compile_null_test};
use super::reference::{Access, Reference, Variables, first_reference};
use super::{Branch, Output, OutputValue, ReadPlan, TransactionPlan, WritePlan};
use crate::function::ArithmeticMode;
use crate::names::table_name as qualified_name;
use crate::names::{column_spec, system_column_spec};
use crate::prepared::{Planner, has_udt, plan_modification, table_name};
use crate::select;
use crate::term::{Markers, Term, TermCompiler};

/// Maximum number of statements in a transaction. That is four for each partition that it may use.
const STATEMENTS_MAX: usize = 4096;

/// Plans a transaction whose text has `marker_count` bind markers, and sets its signature.
#[inline(never)]
pub(crate) fn prepare(
    statement: &mut Planner<'_>,
    transaction: &ast::Transaction,
    marker_count: usize,
) -> Result<TransactionPlan> {
    check_statement_count(transaction)?;
    let mut planner = TransactionPlanner {
        statement,
        markers: Markers::default(),
        variables: Box::new(Variables::new(marker_count)),
        reads: Vec::new(),
    };
    for variable in &transaction.variables {
        check_variable_syntax(variable)?;
        planner.plan_read(&variable.select, Some(variable.name.as_str()))?;
    }
    let output = match &transaction.output {
        // Cassandra 6 returns nothing, which drivers report as applied.
        None if transaction.has_implicit_output() => {
            planner.plan_values(&[ast::OutputValue::Applied(ast::Position::START)])?
        }
        None => Output::None,
        Some(ast::TransactionOutput::Select(select)) => planner.plan_select(select)?,
        Some(ast::TransactionOutput::Values(values)) => planner.plan_values(values)?,
    };
    let mut branches = Vec::with_capacity(transaction.branches.len());
    for branch in &transaction.branches {
        branches.push(planner.plan_branch(branch)?);
    }
    planner.finish(output, branches)
}

fn check_statement_count(transaction: &ast::Transaction) -> Result<()> {
    let writes: usize = transaction.branches.iter().map(|branch| branch.statements.len()).sum();
    let reads = transaction.variables.len();
    let has_read_output = match transaction.output {
        None => false,
        Some(ast::TransactionOutput::Select(_)) => true,
        Some(ast::TransactionOutput::Values(ref values)) => {
            reads > 0 || values.iter().any(|value| matches!(value, ast::OutputValue::Reference(_)))
        }
    };
    if writes == 0 && !has_read_output {
        return Err(Error::invalid("Transaction contains no reads or writes"));
    }
    let statements = reads + usize::from(transaction.output.is_some()) + writes;
    if statements > STATEMENTS_MAX {
        return Err(Error::invalid(format!(
            "The transaction has {statements} statements, the maximum is {STATEMENTS_MAX}: split it"
        )));
    }
    Ok(())
}

/// Rejects the clauses that Cassandra's grammar does not have in a `LET`.
fn check_variable_syntax(variable: &ast::Let) -> Result<()> {
    let select = &variable.select;
    let has_alias = match &select.selection {
        Selection::All => false,
        Selection::List(list) => list.iter().any(|selected| selected.alias.is_some()),
    };
    let clauses = [
        (has_alias, "an alias"),
        (select.json, "JSON"),
        (select.distinct, "DISTINCT"),
        (!select.group_by.is_empty(), "GROUP BY"),
        (!select.order_by.is_empty(), "ORDER BY"),
        (select.per_partition_limit.is_some(), "PER PARTITION LIMIT"),
        (select.allow_filtering, "ALLOW FILTERING"),
    ];
    let name = &variable.name;
    if let Some((_, clause)) = clauses.iter().find(|(is_present, _)| *is_present) {
        return Err(Error::syntax(format!("{} LET {name} cannot have {clause}", name.position)));
    }
    if select.relations.is_empty() {
        return Err(Error::syntax(format!("{} LET {name} needs a WHERE clause", name.position)));
    }
    Ok(())
}

/// Checks that a transaction may use `table`.
fn check_table(table: &Table) -> Result<()> {
    let problem = if table.counter {
        "counter columns cannot be accessed within a transaction; use a bigint column and +="
    } else if table.source == TableSource::Virtual {
        "it is a virtual table"
    } else if table.base_name().is_some() {
        "it is derived from another table; use its base table"
    } else if !table.is_transactional() {
        "transactions are disabled on the table; alter it WITH transactional_mode = 'full'"
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("Cannot use {} in a transaction: {problem}", qualified_name(table))))
}

/// Rejects a reference in the primary key of an `INSERT`. The grammar has none in `WHERE`.
fn check_inserted_key(table: &Table, statement: &Modification) -> Result<()> {
    let Modification::Insert(insert) = statement else { return Ok(()) };
    let InsertSource::Values { columns, values } = &insert.source else { return Ok(()) };
    for (name, value) in columns.iter().zip(values) {
        if let Some(reference) = first_reference(value)
            && table.find_column(name.as_str()).is_some_and(|(_, column)| column.kind.is_key())
        {
            return Err(Error::invalid(format!(
                "Value reference {reference} cannot be used to insert PRIMARY KEY column {name}; \
                 read the key beforehand, and test in IF that it has not changed"
            )));
        }
    }
    Ok(())
}

struct TransactionPlanner<'p, 'a> {
    statement: &'p mut Planner<'a>,
    markers: Markers,
    variables: Box<Variables>,
    reads: Vec<ReadPlan>,
}

impl TransactionPlanner<'_, '_> {
    /// Runs `compile` with a compiler for a statement or comparison on `table`.
    fn compile<T>(
        &mut self,
        table: &Table,
        compile: impl FnOnce(&mut TermCompiler<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut compiler = self.statement.compiler(table)?;
        compiler.markers = std::mem::take(&mut self.markers);
        compiler.markers.partition_key.clear();
        compiler.variables = Some(std::mem::take(&mut self.variables));
        compiler.arithmetic = ArithmeticMode::Strict;
        let result = compile(&mut compiler)?;
        if compiler.timeout.is_some() {
            return Err(Error::invalid("A statement in a transaction cannot have USING TIMEOUT"));
        }
        self.markers = compiler.markers;
        self.variables = compiler.variables.unwrap_or_default();
        Ok(result)
    }

    /// Plans the query of the variable `name`, or else the transaction's `SELECT`.
    fn plan_read(&mut self, statement: &ast::Select, name: Option<&str>) -> Result<()> {
        if !statement.order_by.is_empty() || !statement.group_by.is_empty() {
            let clause = if statement.order_by.is_empty() { "GROUP BY" } else { "ORDER BY" };
            return Err(Error::invalid(format!("No {clause} clause allowed within a transaction")));
        }
        let table = self.statement.find_selected_table(statement)?;
        check_table(&table)?;
        let text = self.statement.text;
        let select = self.compile(&table, |compiler| {
            compiler.arithmetic = ArithmeticMode::Checked;
            select::prepare(compiler, &table, statement, text)
        })?;
        select.check_in_transaction(name)?;
        match name {
            Some(name) => self.variables.define(name, &select)?,
            None => self.offer_routing_key(&table),
        }
        let name = name.map(str::to_owned);
        self.reads.push(ReadPlan { name, select: Arc::new(select), used_columns: Vec::new() });
        Ok(())
    }

    fn plan_select(&mut self, statement: &ast::Select) -> Result<Output> {
        self.plan_read(statement, None)?;
        let signature = &mut self.statement.signature;
        signature.columns = self.reads.last().map(|read| read.select.columns.clone());
        signature.has_changeable_columns = statement.selection == Selection::All;
        Ok(Output::Select)
    }

    fn plan_values(&mut self, values: &[ast::OutputValue]) -> Result<Output> {
        let spellings = variable_spellings(self.statement.text);
        let mut outputs = Vec::with_capacity(values.len());
        let mut columns = Vec::with_capacity(values.len());
        for value in values {
            let ast::OutputValue::Reference(syntax) = value else {
                self.statement
                    .meter
                    .allocate(size_of::<ColumnSpec>() + size_of::<OutputValue>())?;
                outputs.push(OutputValue::Applied);
                columns.push(system_column_spec("transaction", "[applied]", CqlType::Boolean));
                continue;
            };
            let table = self.variables.table(syntax)?;
            let Some(column) = &syntax.column else {
                return Err(Error::invalid(format!(
                    "SELECT references must specify a column; write {}.column",
                    syntax.variable.name
                )));
            };
            let (reference, ty) = self.compile(&table, |compiler| {
                let resolved = compiler.resolve_reference(syntax)?;
                let ty = resolved.receiver.ty.clone();
                compiler.charge_node(column.as_str(), &ty)?;
                Ok((compiler.compile_path(resolved)?, ty))
            })?;
            let variable = syntax.variable.as_str();
            let variable = spellings.get(variable).copied().unwrap_or(variable);
            let name = format!("{variable}.{}{}", column.name, path_name(&reference));
            columns.push(column_spec(&table, &name, ty));
            outputs.push(OutputValue::Reference(reference));
        }
        self.statement.signature.columns = Some(columns);
        Ok(Output::Values(outputs))
    }

    fn plan_branch(&mut self, branch: &ast::Branch) -> Result<Branch> {
        let mut plan_test = |test| self.plan_condition(test).map(|planned| vec![planned]);
        let condition = branch.condition.as_ref().map(|syntax| syntax.try_flat_map(&mut plan_test));
        let condition = condition.transpose()?;
        let mut writes = Vec::with_capacity(branch.statements.len());
        for statement in &branch.statements {
            writes.push(self.plan_write(statement)?);
        }
        Ok(Branch { condition, writes })
    }

    fn plan_condition(&mut self, condition: &TransactionCondition) -> Result<Condition> {
        match condition {
            TransactionCondition::Compare { left, operator, right } => {
                let reference = first_reference(left).or_else(|| first_reference(right));
                let reference = reference.ok_or_else(|| {
                    Error::syntax(format!("{} a comparison needs a reference", left.position()))
                })?;
                let table = self.variables.table(reference)?;
                self.compile(&table, |compiler| {
                    compile_comparison(compiler, left, *operator, right)
                })
            }
            TransactionCondition::IsNull(reference)
            | TransactionCondition::IsNotNull(reference) => {
                let is_negated = matches!(condition, TransactionCondition::IsNotNull(_));
                let table = self.variables.table(reference)?;
                self.compile(&table, |compiler| compile_null_test(compiler, reference, is_negated))
            }
        }
    }

    fn plan_write(&mut self, statement: &Modification) -> Result<WritePlan> {
        let table = self.statement.find_table(table_name(statement))?;
        check_table(&table)?;
        check_inserted_key(&table, statement)?;
        let reference_count = self.variables.references.len();
        let plan =
            self.compile(&table, |compiler| plan_modification(compiler, &table, statement))?;
        plan.check_in_transaction()?;
        self.offer_routing_key(&table);
        let has_references = self.variables.references.len() > reference_count;
        Ok(WritePlan { plan: Arc::new(plan), has_references })
    }

    /// Takes the routing key from the statement just compiled, unless there is one already. As in
    /// Cassandra, it is that of the first `SELECT` or write whose whole partition key is bound.
    fn offer_routing_key(&mut self, table: &Table) {
        if self.statement.signature.key_indexes.is_empty() {
            self.statement.signature.key_indexes = self.markers.key_indexes(table);
        }
    }

    fn finish(self, output: Output, branches: Vec<Branch>) -> Result<TransactionPlan> {
        let TransactionPlanner {
            statement: Planner { signature, .. }, mut reads, variables, ..
        } = self;
        let references = variables.references;
        for reference in &references {
            if let Some(read) = reads.get_mut(reference.variable) {
                read.used_columns.extend(reference.column);
            }
        }
        signature.has_changeable_columns |=
            signature.columns.iter().flatten().any(|column| has_udt(&column.ty));
        signature.markers = self.markers.finish()?;
        // Drivers take the routing keyspace from the markers, so all must belong to one table.
        let mut tables = signature.markers.iter().map(|marker| (&marker.keyspace, &marker.table));
        let first_table = tables.next();
        if tables.any(|table| Some(table) != first_table) {
            signature.key_indexes.clear();
        }
        Ok(TransactionPlan { reads, output, references, branches, stats: Default::default() })
    }
}

/// Maps each variable to its name as written, which Cassandra uses in the names of result columns.
fn variable_spellings(text: &str) -> BTreeMap<String, &str> {
    let mut spellings = BTreeMap::new();
    let mut lexer = Lexer::new(text);
    let mut follows_let = false;
    while let Ok(token) = lexer.next_token()
        && token.kind != TokenKind::End
    {
        let source = token.source(text);
        if follows_let {
            spellings.entry(source.to_ascii_lowercase()).or_insert(source);
        }
        follows_let = source.eq_ignore_ascii_case("let");
    }
    spellings
}

/// Formats the path of a selected reference as Cassandra does, with hexadecimal keys and fields.
fn path_name(reference: &Reference) -> String {
    /// Longer keys are cut off, because the protocol limits the length of a name.
    const KEY_BYTES_MAX: usize = 128;
    let mut name = String::new();
    for (_, access) in &reference.path {
        // Writing to a string cannot fail.
        let _ = match access {
            Access::Field(index) => write!(name, ".0x{index:04x}"),
            Access::Element(Term::Constant(Some(key))) => {
                let key = key.get(..KEY_BYTES_MAX).unwrap_or(key);
                write!(name, "[0x{}]", cql_lite::types::text::hex(key))
            }
            Access::Element(_) => write!(name, "[?]"),
        };
    }
    name
}
