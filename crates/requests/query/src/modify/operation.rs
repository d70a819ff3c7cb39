//! Column operations of `INSERT`, `UPDATE` and `DELETE`.

use cql_lite::ast::{self, ArithmeticOperator, AssignmentOperation};
use cql_lite::types::functions::arithmetic;
use cql_lite::types::{CqlType, UdtType};
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, Table};

use crate::function::{ArithmeticMode, Function, format_argument};
use crate::restriction::element_receiver;
use crate::term::{Receiver, Term, TermCompiler};

/// An action applied to one column.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    /// The target column.
    pub(crate) column: Column,
    /// The change to apply.
    pub(crate) action: Action,
}

/// A change to a column.
#[derive(Debug, Clone)]
pub(crate) enum Action {
    /// Sets the whole value. Null deletes it.
    Set(Term),
    /// Deletes the column. Unlike `Set` with null, this also deletes elements with the same
    /// timestamp.
    Delete,
    /// Applies the type's `+` or `-` to the current number or string. Only in conditional updates
    /// and transactions.
    Arithmetic(Function, Term),
    /// Appends elements to a list, or adds set elements or map entries.
    Add(Term),
    /// Prepends elements to a list.
    Prepend(Term),
    /// Sets the list element at an index. Null removes it.
    SetIndex(Term, Term),
    /// Removes the list element at an index.
    RemoveIndex(Term),
    /// Removes all list elements equal to any of these values.
    RemoveValues(Term),
    /// Removes set elements or map keys. The term is a set.
    RemoveKeys(Term),
    /// Sets a map entry. Null removes it, or a set element.
    SetEntry(Term, Term),
    /// Sets a UDT field. Null removes it.
    SetField(usize, Term),
    /// Increments a counter, or decrements it if the flag is set.
    Increment(Term, bool),
}

impl Action {
    /// Returns the guardrail's description of this action if it is a read-before-write list
    /// operation.
    pub(crate) fn read_before_write_description(&self) -> Option<&'static str> {
        match self {
            Action::SetIndex(..) => Some("Setting of list items by index"),
            Action::RemoveIndex(_) => Some("Removal of list items by index"),
            Action::RemoveValues(_) => Some("Removal of list items"),
            _ => None,
        }
    }

    /// Whether the row must be read first.
    pub(crate) fn requires_read(&self) -> bool {
        self.read_before_write_description().is_some()
            || matches!(self, Action::Arithmetic(..) | Action::Increment(..))
    }
}

/// Returns the error for an operation that a column of this `kind` does not support.
fn operation_error(expression: &str, kind: &str, column: &Column) -> Error {
    Error::invalid(format!("Invalid operation ({expression}) for {kind} column {}", column.name))
}

/// Compiles one assignment of an `UPDATE`. `is_serial` tells whether it has a condition or is part
/// of a transaction.
pub(super) fn compile_assignment(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    column: &Column,
    operation: &AssignmentOperation,
    is_serial: bool,
) -> Result<Action> {
    let column_receiver = Receiver::column(column);
    match operation {
        AssignmentOperation::Set(_) if table.counter => Err(Error::invalid(format!(
            "Cannot set the value of counter column {} (counters can only be \
             incremented/decremented, not set)",
            column.name
        ))),
        AssignmentOperation::Set(term) => {
            Ok(Action::Set(compiler.compile(term, &column_receiver)?))
        }
        AssignmentOperation::Add(term) | AssignmentOperation::Subtract(term) => {
            let is_subtraction = matches!(operation, AssignmentOperation::Subtract(_));
            let operator =
                if is_subtraction { ArithmeticOperator::Subtract } else { ArithmeticOperator::Add };
            match arithmetic::operation(operator, &column.ty, &column.ty) {
                Some(function) if is_serial && !(is_subtraction && table.counter) => {
                    let operand = compiler.compile(term, &column_receiver)?;
                    let mut function = Function::Scalar(function.into());
                    if compiler.arithmetic != ArithmeticMode::Wrapping {
                        let name = format!("{}.{}", table.qualified_name(), column.name);
                        let texts = [name.as_str(), &format_argument(term)];
                        function = function.with_mode(compiler.arithmetic, &texts);
                    }
                    Ok(Action::Arithmetic(function, operand))
                }
                _ => compile_change(compiler, column, term, is_subtraction),
            }
        }
        AssignmentOperation::Prepend(term) => match &column.ty {
            CqlType::List(_) => Ok(Action::Prepend(compiler.compile(term, &column_receiver)?)),
            _ => Err(Error::invalid(format!(
                "Invalid operation ({0} = {term} + {0}) for non list column {0}",
                column.name
            ))),
        },
        AssignmentOperation::SetElement { key, value } => {
            compile_set_element(compiler, column, key, value)
        }
        AssignmentOperation::SetField { field, value } => {
            let expression = format!("{}.{} = {value}", column.name, field.as_str());
            let (index, ty) = match &column.ty {
                CqlType::Udt(udt) => find_field(column, udt, field)?,
                ty if ty.is_udt() => {
                    return Err(operation_error(&expression, "frozen UDT", column));
                }
                _ => return Err(operation_error(&expression, "non-UDT", column)),
            };
            let receiver = Receiver::new(format!("{}.{}", column.name, field.as_str()), ty.clone());
            Ok(Action::SetField(index, compiler.compile(value, &receiver)?))
        }
    }
}

/// Compiles the addition or subtraction of a counter delta or of collection elements.
fn compile_change(
    compiler: &mut TermCompiler<'_>,
    column: &Column,
    term: &ast::Term,
    is_subtraction: bool,
) -> Result<Action> {
    let symbol = if is_subtraction { '-' } else { '+' };
    let expression = format!("{0} = {0} {symbol} {term}", column.name);
    let mut compile = |ty: CqlType| compiler.compile(term, &Receiver::new(&column.name, ty));
    let ty = column.ty.clone();
    match (&column.ty, is_subtraction) {
        (CqlType::Counter, _) => match compile(ty)? {
            Term::Constant(None) => {
                Err(Error::invalid("Invalid null value for counter increment/decrement"))
            }
            delta => Ok(Action::Increment(delta, is_subtraction)),
        },
        (CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..), false) => {
            compile(ty).map(Action::Add)
        }
        (CqlType::List(_), true) => compile(ty).map(Action::RemoveValues),
        (CqlType::Set(_), true) => compile(ty).map(Action::RemoveKeys),
        // The operand of a map subtraction is a set of keys.
        (CqlType::Map(key, _), true) => {
            compile(CqlType::Set(key.clone()).canonical()).map(Action::RemoveKeys)
        }
        _ if ty.is_collection() => Err(operation_error(&expression, "frozen collection", column)),
        (_, false) if ty.is_udt() => Err(operation_error(&expression, "UDT", column)),
        (_, false) if ty.is_tuple() => Err(operation_error(&expression, "tuple", column)),
        _ => Err(operation_error(&expression, "non counter", column)),
    }
}

fn compile_set_element(
    compiler: &mut TermCompiler<'_>,
    column: &Column,
    key: &ast::Term,
    value: &ast::Term,
) -> Result<Action> {
    let expression = format!("{}[{key}] = {value}", column.name);
    match &column.ty {
        CqlType::List(_) => {
            let index =
                compiler.compile(key, &Receiver::part("idx", &column.name, &CqlType::Int))?;
            let value = compiler.compile(value, &element_receiver(column, false))?;
            Ok(Action::SetIndex(index, value))
        }
        CqlType::Map(..) => {
            let key = compiler.compile(key, &element_receiver(column, true))?;
            let value = compiler.compile(value, &element_receiver(column, false))?;
            Ok(Action::SetEntry(key, value))
        }
        CqlType::Set(_) => Err(operation_error(&expression, "set", column)),
        ty if ty.is_collection() => Err(operation_error(&expression, "frozen collection", column)),
        _ => Err(operation_error(&expression, "non collection", column)),
    }
}

fn find_field<'u>(
    column: &Column,
    udt: &'u UdtType,
    field: &ast::Identifier,
) -> Result<(usize, &'u CqlType)> {
    let name = &column.name;
    let field = field.as_str();
    udt.field(field).ok_or_else(|| {
        Error::invalid(format!("UDT column {name} does not have a field named {field}"))
    })
}

/// Compiles the deletion of a column, collection element or UDT field.
pub(super) fn compile_deletion(
    compiler: &mut TermCompiler<'_>,
    column: &Column,
    target: &ast::DeleteTarget,
) -> Result<Action> {
    let name = &column.name;
    let invalid =
        |kind| Error::invalid(format!("Invalid deletion operation for {kind} column {name}"));
    let null = Term::Constant(None);
    match &target.part {
        ast::ColumnPart::Whole => Ok(Action::Delete),
        ast::ColumnPart::Element(key) => match &column.ty {
            CqlType::List(_) => {
                let receiver = Receiver::part("idx", name, &CqlType::Int);
                Ok(Action::RemoveIndex(compiler.compile(key, &receiver)?))
            }
            CqlType::Set(_) | CqlType::Map(..) => {
                let receiver = element_receiver(column, matches!(column.ty, CqlType::Map(..)));
                Ok(Action::SetEntry(compiler.compile(key, &receiver)?, null))
            }
            ty if ty.is_collection() => Err(invalid("frozen collection")),
            _ => Err(invalid("non collection")),
        },
        ast::ColumnPart::Field(field) => match &column.ty {
            CqlType::Udt(udt) => Ok(Action::SetField(find_field(column, udt, field)?.0, null)),
            ty if ty.is_udt() => Err(Error::invalid(format!(
                "Frozen UDT column {name} does not support field deletions"
            ))),
            _ => Err(invalid("non-UDT")),
        },
    }
}
