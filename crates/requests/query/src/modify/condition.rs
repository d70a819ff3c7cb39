//! `IF` conditions on a row or the static row.

use std::borrow::Cow;

use cql_lite::ast::{self, ColumnPart, CompareOperator, Predicate};
use cql_lite::types::CqlType;
use cql_lite::types::order::{try_compare, try_equal};
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

use crate::collection::entries;
use crate::names::duration_subject;
use crate::restriction::{ColumnRef, InTerms, element_receiver, find_column, in_terms};
use crate::select;
use crate::term::{Environment, Receiver, Term, TermCompiler, TermValue};

/// The `IF` clause of a modification.
#[derive(Debug, Clone)]
pub(crate) enum Conditions {
    /// The statement is unconditional.
    None,
    /// IF NOT EXISTS
    NotExists,
    /// IF EXISTS
    Exists,
    /// IF column = value AND …
    Columns(Vec<Condition>),
}

/// A condition on one column.
#[derive(Debug, Clone)]
pub(crate) struct Condition {
    /// The column under test.
    pub(crate) column: ColumnRef,
    ty: CqlType,
    /// The type of the tested column, element or field.
    target_type: CqlType,
    target: ConditionTarget,
    predicate: ConditionPredicate,
}

#[derive(Debug, Clone)]
enum ConditionTarget {
    Column,
    Element(Term),
    Field(usize),
}

#[derive(Debug, Clone)]
enum ConditionPredicate {
    Compare(CompareOperator, Term),
    In(InTerms),
    Contains { term: Term, is_key: bool },
}

impl Conditions {
    /// Whether the statement is conditional.
    pub(crate) fn is_conditional(&self) -> bool {
        !matches!(self, Conditions::None)
    }

    /// The conditions on columns.
    pub(crate) fn columns(&self) -> &[Condition] {
        match self {
            Conditions::Columns(conditions) => conditions,
            _ => &[],
        }
    }

    /// Whether there are conditions on static columns, and no others.
    pub(crate) fn has_only_static_columns(&self) -> bool {
        let columns = self.columns();
        !columns.is_empty() && columns.iter().all(|c| c.column.kind == ColumnKind::Static)
    }

    /// Whether there is a condition on a regular column.
    pub(crate) fn has_regular_columns(&self) -> bool {
        self.columns().iter().any(|c| c.column.kind == ColumnKind::Regular)
    }
}

/// Compiles an `IF` clause.
pub(super) fn compile(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    clause: Option<&ast::IfClause>,
    attributes: &ast::Attributes,
) -> Result<Conditions> {
    let conditions = match clause {
        None => return Ok(Conditions::None),
        Some(ast::IfClause::Exists) => Conditions::Exists,
        Some(ast::IfClause::Conditions(list)) => {
            check_timestamp(attributes)?;
            let compiled =
                list.iter().map(|condition| compile_condition(compiler, table, condition));
            Conditions::Columns(compiled.collect::<Result<_>>()?)
        }
    };
    check_table(table, attributes)?;
    Ok(conditions)
}

/// Rejects counter tables and custom timestamps, which conditional statements do not support.
pub(super) fn check_table(table: &Table, attributes: &ast::Attributes) -> Result<()> {
    if table.counter {
        return Err(Error::invalid("Conditional updates are not supported on counter tables"));
    }
    check_timestamp(attributes)
}

fn check_timestamp(attributes: &ast::Attributes) -> Result<()> {
    if attributes.timestamp().is_some() {
        return Err(Error::invalid("Cannot provide custom timestamp for conditional updates"));
    }
    Ok(())
}

fn compile_condition(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    condition: &ast::Condition,
) -> Result<Condition> {
    let (column_ref, column) = find_column(table, condition.column.as_str())?;
    if column.ty.is_counter() {
        return Err(Error::invalid("Conditions on counters are not supported"));
    }
    let (target, ty, name) = compile_target(compiler, column, &condition.part)?;
    let receiver = Receiver::new(name, ty.clone());
    let predicate = match &condition.predicate {
        Predicate::Compare { operator, value } => {
            check_durations(*operator, &ty)?;
            ConditionPredicate::Compare(*operator, compiler.compile(value, &receiver)?)
        }
        Predicate::In(values) => ConditionPredicate::In(in_terms(compiler, &receiver, values)?),
        Predicate::Contains(term) | Predicate::ContainsKey(term) => {
            let is_key = matches!(condition.predicate, Predicate::ContainsKey(_));
            let term = compiler.compile(term, &searched_receiver(column, is_key)?)?;
            ConditionPredicate::Contains { term, is_key }
        }
        _ => return Err(Error::invalid("Unsupported operator in a condition")),
    };
    if column_ref.kind.is_key() {
        return Err(Error::invalid(format!(
            "PRIMARY KEY column '{}' cannot have IF conditions",
            column.name
        )));
    }
    let target_type = match target {
        ConditionTarget::Column => ty.unfrozen().clone(),
        _ => ty,
    };
    Ok(Condition { column: column_ref, ty: column.ty.clone(), target_type, target, predicate })
}

/// Rejects an ordering comparison of values that contain durations.
pub(crate) fn check_durations(operator: CompareOperator, ty: &CqlType) -> Result<()> {
    let is_equality = matches!(operator, CompareOperator::Equal | CompareOperator::NotEqual);
    if is_equality || !ty.contains_duration() {
        return Ok(());
    }
    let subject = duration_subject(ty, "durations");
    Err(Error::invalid(format!("Slice conditions are not supported on {subject}")))
}

/// Resolves the targeted column, element or field, returning its type and receiver name.
fn compile_target(
    compiler: &mut TermCompiler<'_>,
    column: &Column,
    part: &ColumnPart,
) -> Result<(ConditionTarget, CqlType, String)> {
    let name = &column.name;
    match part {
        ColumnPart::Whole => Ok((ConditionTarget::Column, column.ty.clone(), name.clone())),
        ColumnPart::Element(key) => {
            let (key_receiver, value) = match column.ty.unfrozen() {
                CqlType::List(element) => (Receiver::part("idx", name, &CqlType::Int), element),
                CqlType::Map(key, value) => (Receiver::part("key", name, key), value),
                ty => {
                    let kind = if matches!(ty, CqlType::Set(_)) { "set" } else { "non-collection" };
                    return Err(Error::invalid(format!(
                        "Invalid element access syntax for {kind} column {name}"
                    )));
                }
            };
            let key = compiler.compile(key, &key_receiver)?;
            Ok((ConditionTarget::Element(key), (**value).clone(), format!("value({name})")))
        }
        ColumnPart::Field(field) => {
            let CqlType::Udt(udt) = column.ty.unfrozen() else {
                return Err(Error::invalid(format!(
                    "Invalid field access syntax for non-UDT column {name}"
                )));
            };
            let field = field.as_str();
            let Some((index, ty)) = udt.field(field) else {
                return Err(Error::invalid(format!("Unknown field {field} for column {name}")));
            };
            Ok((ConditionTarget::Field(index), ty.clone(), format!("{name}.{field}")))
        }
    }
}

/// Returns the receiver of the operand of `CONTAINS`, or of `CONTAINS KEY` if `is_key`.
fn searched_receiver(column: &Column, is_key: bool) -> Result<Receiver> {
    let name = &column.name;
    match (column.ty.unfrozen(), is_key) {
        (CqlType::Map(..), _) | (CqlType::List(_) | CqlType::Set(_), false) => {
            Ok(element_receiver(column, is_key))
        }
        (_, true) => {
            Err(Error::invalid(format!("Cannot use CONTAINS KEY on non-map column {name}")))
        }
        (_, false) => {
            Err(Error::invalid(format!("Cannot use CONTAINS on non-collection column {name}")))
        }
    }
}

/// Evaluates a condition operand, rejecting unset values.
fn evaluate_operand(term: &Term, environment: &Environment<'_>) -> Result<Option<Vec<u8>>> {
    match term.evaluate(environment)? {
        TermValue::Unset => Err(Error::invalid("Invalid 'unset' value in condition")),
        value => Ok(value.bytes().map(<[u8]>::to_vec)),
    }
}

/// Evaluates the values of `IF ... IN`, skipping unset ones.
fn in_values(terms: &InTerms, environment: &Environment<'_>) -> Result<Vec<Option<Vec<u8>>>> {
    let terms = match terms {
        InTerms::List(terms) => terms,
        InTerms::Marker { element, .. } => {
            let mut values = terms.evaluate(environment, "in")?;
            // As in Cassandra, an empty number is null. The Python driver sends `None` that way.
            if !element.is_empty_meaningful() && element.children().is_empty() {
                for value in &mut values {
                    value.take_if(|value| value.is_empty());
                }
            }
            return Ok(values);
        }
    };
    let mut values = Vec::with_capacity(terms.len());
    for term in terms {
        match term.evaluate(environment)? {
            TermValue::Unset => {}
            value => values.push(value.copy(environment.meter)?),
        }
    }
    Ok(values)
}

impl Condition {
    /// Returns whether the column's current value satisfies the condition.
    pub(crate) fn is_satisfied_by(
        &self,
        value: Option<&[u8]>,
        environment: &Environment<'_>,
    ) -> Result<bool> {
        let ty = self.ty.unfrozen();
        let meter = environment.meter;
        let target_type = &self.target_type;
        let value = value.map(Cow::Borrowed);
        let value = match &self.target {
            ConditionTarget::Column => value,
            ConditionTarget::Element(key) => {
                collection_element(ty, value, evaluate_operand(key, environment)?, meter)?
            }
            ConditionTarget::Field(index) => select::udt_field(ty, value, *index)?,
        };
        let value = value.as_deref();
        // An empty multi-cell collection is equivalent to null.
        let is_multi_cell =
            matches!(self.target, ConditionTarget::Column) && self.ty.is_multi_cell();
        let normalize_operand = |value: Option<Vec<u8>>| {
            value.filter(|bytes| !(is_multi_cell && is_empty_collection(target_type, bytes)))
        };
        match &self.predicate {
            ConditionPredicate::Compare(operator, term) => {
                let operand = normalize_operand(evaluate_operand(term, environment)?);
                evaluate_comparison(*operator, target_type, value, operand.as_deref(), meter)
            }
            ConditionPredicate::In(terms) => {
                for operand in in_values(terms, environment)?.into_iter().map(normalize_operand) {
                    if values_equal(target_type, value, operand.as_deref(), meter)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            ConditionPredicate::Contains { term, is_key } => {
                let operator = if *is_key { "CONTAINS KEY" } else { "CONTAINS" };
                let needle = evaluate_operand(term, environment)?;
                let needle = needle.ok_or_else(|| null_comparison_error(operator))?;
                contains(target_type, value, &needle, *is_key, meter)
            }
        }
    }
}

pub(crate) fn is_empty_collection(ty: &CqlType, bytes: &[u8]) -> bool {
    matches!(ty, CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..)) && bytes == [0; 4]
}

fn null_comparison_error(operator: &str) -> Error {
    Error::invalid(format!("Invalid comparison with null for operator \"{operator}\""))
}

fn values_equal(
    ty: &CqlType,
    value: Option<&[u8]>,
    operand: Option<&[u8]>,
    meter: &Meter,
) -> Result<bool> {
    Ok(match (value, operand) {
        (None, None) => true,
        (Some(value), Some(operand)) => try_equal(ty, value, operand, meter)?,
        _ => false,
    })
}

/// Returns whether `value operator operand` holds.
pub(crate) fn evaluate_comparison(
    operator: CompareOperator,
    ty: &CqlType,
    value: Option<&[u8]>,
    operand: Option<&[u8]>,
    meter: &Meter,
) -> Result<bool> {
    match operator {
        CompareOperator::Equal => return values_equal(ty, value, operand, meter),
        CompareOperator::NotEqual => return Ok(!values_equal(ty, value, operand, meter)?),
        _ => {}
    }
    let operand = operand.ok_or_else(|| null_comparison_error(operator.symbol()))?;
    let Some(value) = value else { return Ok(false) };
    let order = try_compare(ty, value, operand, meter)?;
    Ok(match operator {
        CompareOperator::Less => order.is_lt(),
        CompareOperator::LessOrEqual => order.is_le(),
        CompareOperator::Greater => order.is_gt(),
        _ => order.is_ge(),
    })
}

fn collection_element<'v>(
    ty: &CqlType,
    value: Option<Cow<'v, [u8]>>,
    key: Option<Vec<u8>>,
    meter: &Meter,
) -> Result<Option<Cow<'v, [u8]>>> {
    if !matches!(ty, CqlType::List(_)) {
        let key = key.ok_or_else(|| Error::invalid("Invalid null value for map element access"))?;
        return select::collection_element(ty, value, Some(&key), meter);
    }
    let key = key
        .filter(|key| !key.is_empty())
        .ok_or_else(|| Error::invalid("Invalid null value for list element access"))?;
    let index = i32::try_from(crate::number::to_i64(&key)).unwrap_or(-1);
    if index < 0 {
        return Err(Error::invalid(format!("Invalid negative list index {index}")));
    }
    select::collection_element(ty, value, Some(&index.to_be_bytes()), meter)
}

fn contains(
    ty: &CqlType,
    value: Option<&[u8]>,
    needle: &[u8],
    search_keys: bool,
    meter: &Meter,
) -> Result<bool> {
    let Some(value) = value else { return Ok(false) };
    let item_type = match (ty, search_keys) {
        (CqlType::Map(ty, _), true)
        | (CqlType::List(ty) | CqlType::Set(ty) | CqlType::Map(_, ty), false) => ty,
        _ => return Ok(false),
    };
    for entry in entries(ty, value)? {
        let (key, value) = entry?;
        let item = if search_keys { key } else { value.unwrap_or(key) };
        if try_equal(item_type, item, needle, meter)? {
            return Ok(true);
        }
    }
    Ok(false)
}
