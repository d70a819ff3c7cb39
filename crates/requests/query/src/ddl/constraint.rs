//! `CHECK` and `NOT NULL`: validates the constraints of a column by Cassandra 6's rules.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::ast::{self, ColumnDefinition, CompareOperator, LiteralKind};
use cql_lite::types::{CqlType, compare};
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, Result};
use helenus_schema::{
    Column, ColumnConstraint, ColumnKind, ConstraintComparison, ConstraintOperator,
    ConstraintSubject, Table,
};

use crate::constraint::{ColumnCheck, constant_type, constant_value};
use crate::names::table_name;

/// Cassandra's limit on the constant of a constraint.
const CONSTANT_BYTES_MAX: usize = 65_535;

/// Sets the constraints of a column that `definition` has just added to `table`.
pub(super) fn add_declared_constraints(
    table: &mut Table,
    definition: &ColumnDefinition,
    meter: &Meter,
) -> Result<()> {
    let mut declared = definition.constraints.clone();
    if definition.not_null {
        declared.push(ast::ColumnConstraint::NotNull);
    }
    if declared.is_empty() {
        return Ok(());
    }
    set_constraints(table, definition.name.as_str(), &declared, meter)
}

/// Replaces the constraints of the column `name`. Stored rows are not checked.
pub(super) fn set_constraints(
    table: &mut Table,
    name: &str,
    declared: &[ast::ColumnConstraint],
    meter: &Meter,
) -> Result<()> {
    let Some(column) = table.column(name).filter(|column| !table.is_hidden(column)) else {
        return Err(Error::invalid(format!(
            "Column '{name}' doesn't exist in table {}",
            table_name(table)
        )));
    };
    if !declared.is_empty() && !is_constrainable(&column.ty) {
        return Err(Error::invalid(format!(
            "Constraint cannot be defined on the column {name} of type {} for the table {}: \
             non-frozen collections, tuples, composite and user-defined types take none",
            column.ty,
            table_name(table)
        )));
    }
    let mut constraints = Vec::new();
    for constraint in declared {
        let constraint = resolve(column, constraint)?;
        check_applies_to(column, &constraint)?;
        constraints.push(constraint);
    }
    check_duplicates(column, &constraints)?;
    // This parses the constants and compiles the patterns.
    ColumnCheck::new(column, &constraints, meter)?;
    check_combinations(column, &constraints, meter)?;
    table.set_column_constraints(column.id, constraints);
    Ok(())
}

fn is_constrainable(ty: &CqlType) -> bool {
    let has_components =
        matches!(ty.unfrozen(), CqlType::Tuple(_) | CqlType::Udt(_) | CqlType::Legacy(_));
    !has_components && !ty.is_multi_cell()
}

fn resolve(column: &Column, constraint: &ast::ColumnConstraint) -> Result<ColumnConstraint> {
    let (name, arguments, comparison) = match constraint {
        ast::ColumnConstraint::NotNull => return Ok(ColumnConstraint::NotNull),
        ast::ColumnConstraint::Compare { column: named, operator, value } => {
            if named.name != column.name {
                return Err(Error::invalid(format!(
                    "Constraint {constraint} was not specified on a column it operates on: {} but \
                     on: {named}",
                    column.name
                )));
            }
            return resolve_comparison(column, ConstraintSubject::Value, *operator, value);
        }
        ast::ColumnConstraint::Function { name, arguments, comparison } => {
            (name, arguments, comparison)
        }
    };
    let function = name.name.to_ascii_uppercase();
    let subjects =
        [ConstraintSubject::Length, ConstraintSubject::OctetLength, ConstraintSubject::Regexp];
    let subject =
        subjects.into_iter().find(|subject| subject.function_name() == Some(function.as_str()));
    let resolved = match (subject, comparison) {
        (Some(subject), Some((operator, value))) => {
            resolve_comparison(column, subject, *operator, value)?
        }
        (None, None) if function == "JSON" => ColumnConstraint::Json,
        (None, None) if function == "NOT_NULL" => ColumnConstraint::NotNull,
        _ => {
            return Err(Error::invalid(format!(
                "Unrecognized constraint function: {name}. Use NOT NULL or JSON, or compare \
                 LENGTH(), OCTET_LENGTH() or REGEXP() with a constant"
            )));
        }
    };
    if !arguments.is_empty() {
        return Err(Error::invalid(format!(
            "Constraint {function} does not accept any arguments."
        )));
    }
    Ok(resolved)
}

fn resolve_comparison(
    column: &Column,
    subject: ConstraintSubject,
    operator: CompareOperator,
    value: &ast::Term,
) -> Result<ColumnConstraint> {
    let ast::Term::Literal(literal) = value else {
        return Err(Error::invalid(format!(
            "Cannot parse constraint value from {value} for column '{}': expected a constant",
            column.name
        )));
    };
    if literal.text.len() > CONSTANT_BYTES_MAX {
        return Err(Error::invalid(format!(
            "A constant in the constraints of column '{}' exceeds {CONSTANT_BYTES_MAX} bytes",
            column.name
        )));
    }
    let operator = match operator {
        CompareOperator::Equal => ConstraintOperator::Equal,
        CompareOperator::NotEqual => ConstraintOperator::NotEqual,
        CompareOperator::Less => ConstraintOperator::Less,
        CompareOperator::LessOrEqual => ConstraintOperator::LessOrEqual,
        CompareOperator::Greater => ConstraintOperator::Greater,
        CompareOperator::GreaterOrEqual => ConstraintOperator::GreaterOrEqual,
    };
    let is_equality = matches!(operator, ConstraintOperator::Equal | ConstraintOperator::NotEqual);
    if subject == ConstraintSubject::Regexp && !is_equality {
        return Err(Error::invalid(format!(
            "REGEXP constraint of relation '{}' is not supported. Only these are: [=, !=]",
            operator.symbol()
        )));
    }
    let constant = literal.text.clone();
    let is_quoted = literal.kind == LiteralKind::String;
    Ok(ColumnConstraint::Compare(ConstraintComparison { subject, operator, constant, is_quoted }))
}

fn check_applies_to(column: &Column, constraint: &ColumnConstraint) -> Result<()> {
    let ty = &column.ty;
    let is_text = matches!(ty, CqlType::Text | CqlType::Ascii);
    let (is_supported, supported_types) = match constraint {
        ColumnConstraint::NotNull if column.kind.is_key() => {
            let key =
                if column.kind == ColumnKind::PartitionKey { "partition" } else { "clustering" };
            return Err(Error::invalid(format!(
                "NOT_NULL constraint can not be specified on a {key} key column '{}'",
                column.name
            )));
        }
        ColumnConstraint::NotNull => return Ok(()),
        ColumnConstraint::Json => (is_text, "ascii or text"),
        ColumnConstraint::Compare(comparison) => match comparison.subject {
            ConstraintSubject::Regexp => (is_text, "ascii or text"),
            ConstraintSubject::Length | ConstraintSubject::OctetLength => {
                (is_text || *ty == CqlType::Blob, "ascii, text or blob")
            }
            ConstraintSubject::Value => {
                let is_time = matches!(ty, CqlType::Date | CqlType::Time | CqlType::Timestamp);
                let is_number = ty.is_numeric() && !ty.is_counter();
                (is_time || is_number, "date, time, timestamp or a number other than counter")
            }
        },
    };
    if is_supported {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Constraint '{:.200}' can be used only for columns of type {supported_types}, but {} is of \
         type {ty}",
        constraint.to_cql(&column.name),
        column.name
    )))
}

/// Rejects a repeated constraint. Only `!=` may be repeated, with different constants.
fn check_duplicates(column: &Column, constraints: &[ColumnConstraint]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for constraint in constraints {
        let identity = match constraint {
            ColumnConstraint::Compare(comparison)
                if comparison.operator != ConstraintOperator::NotEqual =>
            {
                let subject = comparison.subject.function_name().unwrap_or(&column.name);
                format!("{subject} {}", comparison.operator.symbol())
            }
            _ => constraint.to_cql(&column.name),
        };
        if !seen.insert(identity.clone()) {
            return Err(Error::invalid(format!(
                "There are duplicate constraint definitions on column '{}': [{identity:.200}]",
                column.name
            )));
        }
    }
    Ok(())
}

/// Checks the comparisons of each subject together. Like Cassandra, this examines only pairs, so
/// that every schema from it is accepted.
fn check_combinations(
    column: &Column,
    constraints: &[ColumnConstraint],
    meter: &Meter,
) -> Result<()> {
    let mut by_subject: BTreeMap<ConstraintSubject, Vec<&ConstraintComparison>> = BTreeMap::new();
    for constraint in constraints {
        if let ColumnConstraint::Compare(comparison) = constraint {
            by_subject.entry(comparison.subject).or_default().push(comparison);
        }
    }
    for comparisons in by_subject.values() {
        let bounds = comparisons.iter().filter(|c| c.operator != ConstraintOperator::NotEqual);
        if bounds.count() > 2 {
            return Err(Error::invalid(format!(
                "There can not be more than 2 constraints (not including non-equal relations) on \
                 a column '{}' but you have specified {}",
                column.name,
                comparisons.len()
            )));
        }
        if let [first, second] = comparisons.as_slice() {
            check_pair(column, first, second, meter)?;
        }
    }
    Ok(())
}

fn check_pair(
    column: &Column,
    first: &ConstraintComparison,
    second: &ConstraintComparison,
    meter: &Meter,
) -> Result<()> {
    use ConstraintOperator::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let subject = first.subject.function_name().unwrap_or("scalar");
    let pair = format!("{:.200}, {:.200}", first.to_cql(&column.name), second.to_cql(&column.name));
    let unsupported =
        || Error::invalid(format!("Constraints combination of {subject} is not supported: {pair}"));
    match (first.operator, second.operator) {
        (NotEqual, NotEqual) => return Ok(()),
        (Equal, _)
        | (_, Equal)
        | (Less | LessOrEqual, Less | LessOrEqual)
        | (Greater | GreaterOrEqual, Greater | GreaterOrEqual) => return Err(unsupported()),
        _ => {}
    }
    // Each constant must satisfy the other comparison.
    let first_value = constant_value(first, column, meter)?;
    let second_value = constant_value(second, column, meter)?;
    let order = compare(&constant_type(first.subject, &column.ty), &first_value, &second_value);
    if second.operator.accepts(order) && first.operator.accepts(order.reverse()) {
        return Ok(());
    }
    if first.operator == NotEqual || second.operator == NotEqual {
        return Err(unsupported());
    }
    Err(Error::invalid(format!("Constraints of {subject} are not satisfiable: {pair}")))
}
