//! `IF` conditions on a row or the static row.

use cql_lite::ast::{self, CompareOperator, ConditionPart, InValues, Predicate};
use cql_lite::types::order::compare;
use cql_lite::types::{CqlType, frames};

use crate::restriction::{ColumnRef, InTerms, find_column};
use crate::term::{Bound, Environment, Receiver, Term, TermCompiler};
use helenus_common::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};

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
    target: Target,
    test: ConditionTest,
}

#[derive(Debug, Clone)]
enum Target {
    Whole,
    Element(Term),
    Field(usize),
}

#[derive(Debug, Clone)]
enum ConditionTest {
    Compare(CompareOperator, Term),
    In(InTerms),
    Contains(Term),
    ContainsKey(Term),
}

impl Conditions {
    /// Whether the statement is conditional.
    pub(crate) fn is_some(&self) -> bool {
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
    pub(crate) fn only_static(&self) -> bool {
        let columns = self.columns();
        !columns.is_empty() && columns.iter().all(|c| c.column.kind == ColumnKind::Static)
    }

    /// Whether there is a condition on a regular column.
    pub(crate) fn has_regular(&self) -> bool {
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
    let (reference, column) = find_column(table, condition.column.as_str())?;
    if column.ty.is_counter() {
        return Err(Error::invalid("Conditions on counters are not supported"));
    }
    let (target, ty, name) = compile_target(compiler, column, &condition.part)?;
    let receiver = Receiver::new(name, ty.clone());
    let test = match &condition.predicate {
        Predicate::Compare { operator, value } => {
            check_durations(*operator, &ty)?;
            ConditionTest::Compare(*operator, compiler.compile(value, &receiver)?)
        }
        Predicate::In(InValues::List(terms)) => {
            let terms = terms.iter().map(|term| compiler.compile(term, &receiver));
            ConditionTest::In(InTerms::List(terms.collect::<Result<_>>()?))
        }
        Predicate::In(InValues::Marker(marker)) => {
            let list = CqlType::List(Box::new(ty.clone())).canonical();
            let list = Receiver::new(format!("in({})", receiver.name), list);
            ConditionTest::In(InTerms::Marker {
                term: compiler.marker(marker, &list),
                element: ty.clone(),
            })
        }
        Predicate::Contains(term) => {
            let receiver = element_receiver(column, false)?;
            ConditionTest::Contains(compiler.compile(term, &receiver)?)
        }
        Predicate::ContainsKey(term) => {
            let receiver = element_receiver(column, true)?;
            ConditionTest::ContainsKey(compiler.compile(term, &receiver)?)
        }
        Predicate::Between { .. } | Predicate::Like(_) | Predicate::IsNotNull => {
            return Err(Error::invalid("Unsupported operator in a condition"));
        }
    };
    if reference.kind.is_key() {
        return Err(Error::invalid(format!(
            "PRIMARY KEY column '{}' cannot have IF conditions",
            column.name
        )));
    }
    Ok(Condition { column: reference, ty: column.ty.clone(), target, test })
}

fn check_durations(operator: CompareOperator, ty: &CqlType) -> Result<()> {
    let equality = matches!(operator, CompareOperator::Equal | CompareOperator::NotEqual);
    if equality || !ty.contains_duration() {
        return Ok(());
    }
    let subject = match ty.unfrozen() {
        CqlType::Duration => "durations",
        CqlType::Tuple(_) => "tuples containing durations",
        CqlType::Udt(_) => "UDTs containing durations",
        _ => "collections containing durations",
    };
    Err(Error::invalid(format!("Slice conditions are not supported on {subject}")))
}

/// Resolves the targeted column, element or field, returning its type and receiver name.
fn compile_target(
    compiler: &mut TermCompiler<'_>,
    column: &Column,
    part: &ConditionPart,
) -> Result<(Target, CqlType, String)> {
    let name = &column.name;
    match part {
        ConditionPart::Whole => Ok((Target::Whole, column.ty.clone(), name.clone())),
        ConditionPart::Element(key) => {
            let (key_receiver, value) = match column.ty.unfrozen() {
                CqlType::List(element) => {
                    (Receiver::new(format!("idx({name})"), CqlType::Int), element)
                }
                CqlType::Map(key, value) => {
                    (Receiver::new(format!("key({name})"), (**key).clone()), value)
                }
                CqlType::Set(_) => {
                    return Err(Error::invalid(format!(
                        "Invalid element access syntax for set column {name}"
                    )));
                }
                _ => {
                    return Err(Error::invalid(format!(
                        "Invalid element access syntax for non-collection column {name}"
                    )));
                }
            };
            let key = compiler.compile(key, &key_receiver)?;
            Ok((Target::Element(key), (**value).clone(), format!("value({name})")))
        }
        ConditionPart::Field(field) => {
            let CqlType::Udt(udt) = column.ty.unfrozen() else {
                return Err(Error::invalid(format!(
                    "Invalid field access syntax for non-UDT column {name}"
                )));
            };
            match udt.field(field.as_str()) {
                Some((index, ty)) => {
                    Ok((Target::Field(index), ty.clone(), format!("{name}.{}", field.as_str())))
                }
                None => Err(Error::invalid(format!(
                    "Unknown field {} for column {name}",
                    field.as_str()
                ))),
            }
        }
    }
}

fn element_receiver(column: &Column, key: bool) -> Result<Receiver> {
    let name = &column.name;
    let (subject, ty) = match (column.ty.unfrozen(), key) {
        (CqlType::Map(ty, _), true) => ("key", ty),
        (CqlType::Map(_, ty) | CqlType::List(ty) | CqlType::Set(ty), false) => ("value", ty),
        (_, true) => {
            return Err(Error::invalid(format!(
                "Cannot use CONTAINS KEY on non-map column {name}"
            )));
        }
        (_, false) => {
            return Err(Error::invalid(format!(
                "Cannot use CONTAINS on non-collection column {name}"
            )));
        }
    };
    Ok(Receiver::new(format!("{subject}({name})"), (**ty).clone()))
}

/// Evaluates a condition operand, rejecting unset values.
fn evaluate_operand(term: &Term, environment: &Environment<'_>) -> Result<Option<Vec<u8>>> {
    match term.evaluate(environment)? {
        Bound::Unset => Err(Error::invalid("Invalid 'unset' value in condition")),
        value => Ok(value.bytes().map(<[u8]>::to_vec)),
    }
}

/// Evaluates the values of `IF ... IN`, skipping unset ones.
fn in_values(terms: &InTerms, environment: &Environment<'_>) -> Result<Vec<Option<Vec<u8>>>> {
    let InTerms::List(terms) = terms else { return terms.evaluate(environment, "in") };
    let mut values = Vec::with_capacity(terms.len());
    for term in terms {
        match term.evaluate(environment)? {
            Bound::Unset => {}
            value => values.push(value.bytes().map(<[u8]>::to_vec)),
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
        let (value, target_type) = match &self.target {
            Target::Whole => (value.map(<[u8]>::to_vec), ty.clone()),
            Target::Element(key) => element(ty, value, evaluate_operand(key, environment)?)?,
            Target::Field(index) => field(ty, value, *index)?,
        };
        // An empty multi-cell collection is equivalent to null.
        let is_multi_cell = matches!(self.target, Target::Whole) && self.ty.is_multi_cell();
        let operand = |value: Option<Vec<u8>>| {
            value.filter(|bytes| !(is_multi_cell && is_empty_collection(&target_type, bytes)))
        };
        match &self.test {
            ConditionTest::Compare(operator, term) => {
                let other = operand(evaluate_operand(term, environment)?);
                evaluate_comparison(*operator, &target_type, value.as_deref(), other.as_deref())
            }
            ConditionTest::In(terms) => {
                let mut others = in_values(terms, environment)?.into_iter().map(operand);
                Ok(others.any(|other| equal(&target_type, value.as_deref(), other.as_deref())))
            }
            ConditionTest::Contains(term) => {
                let needle = evaluate_operand(term, environment)?
                    .ok_or_else(|| null_comparison_error("CONTAINS"))?;
                contains(&target_type, value.as_deref(), &needle, false)
            }
            ConditionTest::ContainsKey(term) => {
                let needle = evaluate_operand(term, environment)?
                    .ok_or_else(|| null_comparison_error("CONTAINS KEY"))?;
                contains(&target_type, value.as_deref(), &needle, true)
            }
        }
    }
}

fn is_empty_collection(ty: &CqlType, bytes: &[u8]) -> bool {
    matches!(ty, CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..)) && bytes == [0; 4]
}

fn null_comparison_error(operator: &str) -> Error {
    Error::invalid(format!("Invalid comparison with null for operator \"{operator}\""))
}

fn equal(ty: &CqlType, value: Option<&[u8]>, other: Option<&[u8]>) -> bool {
    match (value, other) {
        (None, None) => true,
        (Some(value), Some(other)) => compare(ty, value, other).is_eq(),
        _ => false,
    }
}

fn evaluate_comparison(
    operator: CompareOperator,
    ty: &CqlType,
    value: Option<&[u8]>,
    other: Option<&[u8]>,
) -> Result<bool> {
    match operator {
        CompareOperator::Equal => return Ok(equal(ty, value, other)),
        CompareOperator::NotEqual => return Ok(!equal(ty, value, other)),
        _ => {}
    }
    let other = other.ok_or_else(|| null_comparison_error(operator.symbol()))?;
    let Some(value) = value else { return Ok(false) };
    let order = compare(ty, value, other);
    Ok(match operator {
        CompareOperator::Less => order.is_lt(),
        CompareOperator::LessOrEqual => order.is_le(),
        CompareOperator::Greater => order.is_gt(),
        _ => order.is_ge(),
    })
}

type TargetValue = (Option<Vec<u8>>, CqlType);

fn element(ty: &CqlType, value: Option<&[u8]>, key: Option<Vec<u8>>) -> Result<TargetValue> {
    match ty {
        CqlType::List(element) => {
            let key = key
                .filter(|key| !key.is_empty())
                .ok_or_else(|| Error::invalid("Invalid null value for list element access"))?;
            let index = i32::try_from(crate::number::to_i64(&key)).unwrap_or(-1);
            let index = usize::try_from(index)
                .map_err(|_| Error::invalid(format!("Invalid negative list index {index}")))?;
            let entry_value = match value {
                Some(bytes) => frames::list_elements(bytes)?.nth(index).transpose()?,
                None => None,
            };
            Ok((entry_value.map(<[u8]>::to_vec), (**element).clone()))
        }
        CqlType::Map(key_type, value_type) => {
            let key =
                key.ok_or_else(|| Error::invalid("Invalid null value for map element access"))?;
            let entries = value.map(frames::map_entries).transpose()?.unwrap_or_default();
            let mut entry_value =
                entries.into_iter().filter(|(k, _)| compare(key_type, k, &key).is_eq());
            let entry_value = entry_value.next().map(|(_, value)| value.to_vec());
            Ok((entry_value, (**value_type).clone()))
        }
        other => Ok((None, other.clone())),
    }
}

fn field(ty: &CqlType, value: Option<&[u8]>, index: usize) -> Result<TargetValue> {
    let CqlType::Udt(udt) = ty else { return Ok((None, ty.clone())) };
    let field_type = udt.fields.get(index).map_or(CqlType::Empty, |(_, ty)| ty.clone());
    let fields = value.map(|bytes| frames::udt_fields(bytes, udt)).transpose()?;
    let field_value =
        fields.and_then(|fields| fields.get(index).copied().flatten().map(<[u8]>::to_vec));
    Ok((field_value, field_type))
}

fn contains(ty: &CqlType, value: Option<&[u8]>, needle: &[u8], key: bool) -> Result<bool> {
    let Some(value) = value else { return Ok(false) };
    match (ty, key) {
        (CqlType::Map(key_type, value_type), _) => {
            let entries = frames::map_entries(value)?;
            Ok(entries.iter().any(|(k, v)| {
                if key {
                    compare(key_type, k, needle).is_eq()
                } else {
                    compare(value_type, v, needle).is_eq()
                }
            }))
        }
        (CqlType::List(element) | CqlType::Set(element), false) => {
            for item in frames::list_elements(value)? {
                if compare(element, item?, needle).is_eq() {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        _ => Ok(false),
    }
}
