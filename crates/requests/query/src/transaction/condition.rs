//! The `IF` conditions of a transaction. Unlike in a conditional update, a comparison with a
//! missing value is false, whatever its operator.

use std::slice;

use cql_lite::ast::{self, ArithmeticOperator, CompareOperator};
use cql_lite::types::CqlType;
use cql_lite::types::functions::arithmetic;
use cql_lite::types::functions::common_type;
use helenus_request::error::{Error, Result};

use super::reference::first_reference;
use crate::function::format_argument;
use crate::modify::{check_durations, evaluate_comparison, is_empty_collection};
use crate::term::{Environment, Receiver, Term, TermCompiler, TermValue};

/// A compiled test, of which a condition combines several.
#[derive(Debug)]
pub(super) enum Condition {
    Compare { operator: CompareOperator, ty: CqlType, operands: Box<[Operand; 2]> },
    IsNull { term: Term, ty: CqlType, is_negated: bool },
}

/// One side of a comparison.
#[derive(Debug)]
pub(super) struct Operand {
    term: Term,
    has_references: bool,
    /// Whether it is a whole non-frozen column. A part of a frozen value can have the same type.
    is_multi_cell: bool,
}

/// Compiles `reference IS [NOT] NULL`.
pub(super) fn compile_null_test(
    compiler: &mut TermCompiler<'_>,
    reference: &ast::Reference,
    is_negated: bool,
) -> Result<Condition> {
    let resolved = compiler.resolve_reference(reference)?;
    let ty = resolved.receiver.ty.clone();
    compiler.charge_node("", &ty)?;
    // Only the length of the value matters, so it is not validated.
    let term = compiler.add_reference(resolved, CqlType::Blob)?;
    Ok(Condition::IsNull { term, ty, is_negated })
}

/// Compiles a comparison in which at least one operand contains a reference.
pub(super) fn compile_comparison(
    compiler: &mut TermCompiler<'_>,
    left: &ast::Term,
    operator: CompareOperator,
    right: &ast::Term,
) -> Result<Condition> {
    let left_receiver = own_receiver(compiler, left)?;
    let right_receiver = own_receiver(compiler, right)?;
    let receiver = match (&left_receiver, &right_receiver) {
        (Some(left), Some(right)) => Receiver::new(&*left.name, comparison_type(left, right)?),
        (Some(only), None) | (None, Some(only)) => only.clone(),
        (None, None) => return Err(Error::server("a comparison has no reference")),
    };
    check_durations(operator, &receiver.ty)?;
    let operands = Box::new([
        compile_operand(compiler, left, left_receiver.as_ref(), &receiver)?,
        compile_operand(compiler, right, right_receiver.as_ref(), &receiver)?,
    ]);
    Ok(Condition::Compare { operator, ty: receiver.ty, operands })
}

/// Returns the name and type of an operand, if it contains a reference. Any other operand takes the
/// type of the opposite one.
fn own_receiver(compiler: &TermCompiler<'_>, term: &ast::Term) -> Result<Option<Receiver>> {
    if first_reference(term).is_none() {
        return Ok(None);
    }
    let argument = compiler.describe_argument(term)?;
    if let ast::Term::Reference(reference) = term {
        return Ok(Some(compiler.resolve_reference(reference)?.receiver));
    }
    let Some(ty) = argument.inferred_type() else {
        return Err(Error::invalid(format!(
            "Cannot infer the type of {} in a condition; check the types of its operands, or add \
             a type hint",
            argument.text
        )));
    };
    Ok(Some(Receiver::new(format_argument(term), ty)))
}

/// Returns the type in which two operands are compared. Numbers are widened as for arithmetic.
fn comparison_type(left: &Receiver, right: &Receiver) -> Result<CqlType> {
    if left.ty != right.ty
        && left.ty.is_numeric()
        && right.ty.is_numeric()
        && let Some(difference) =
            arithmetic::operation(ArithmeticOperator::Subtract, &left.ty, &right.ty)
    {
        return Ok(difference.returns);
    }
    common_type(&[left.ty.clone(), right.ty.clone()]).ok_or_else(|| {
        Error::invalid(format!(
            "Cannot compare {} of type {} with {} of type {}",
            left.name, left.ty, right.name, right.ty
        ))
    })
}

fn compile_operand(
    compiler: &mut TermCompiler<'_>,
    term: &ast::Term,
    own_receiver: Option<&Receiver>,
    receiver: &Receiver,
) -> Result<Operand> {
    let is_widened = own_receiver.is_some_and(|own| {
        own.ty != receiver.ty && own.ty.is_numeric() && receiver.ty.is_numeric()
    });
    let is_column = matches!(term, ast::Term::Reference(reference) if reference.path.is_empty());
    let is_multi_cell = is_column && own_receiver.is_some_and(|own| own.ty.is_multi_cell());
    let term = if is_widened {
        let cast = format!("cast_as_{}", receiver.ty);
        compiler.compile_call(&cast, slice::from_ref(term), receiver)?
    } else {
        compiler.compile(term, receiver)?
    };
    Ok(Operand { term, has_references: own_receiver.is_some(), is_multi_cell })
}

/// Returns the bytes of a value that is present. As in Cassandra, an empty number is not.
fn present_bytes<'v>(value: &'v TermValue<'_>, ty: &CqlType) -> Option<&'v [u8]> {
    value.bytes().filter(|bytes| !bytes.is_empty() || ty.is_empty_meaningful())
}

/// Rejects an inequality with an empty non-frozen collection, which stands for null. As in
/// Cassandra, this is checked only once the other operand has a value.
fn check_ordered_operands(
    operator: CompareOperator,
    ty: &CqlType,
    operands: [&[u8]; 2],
) -> Result<()> {
    if matches!(operator, CompareOperator::Equal | CompareOperator::NotEqual) {
        return Ok(());
    }
    if operands.iter().any(|bytes| is_empty_collection(ty, bytes)) {
        return Err(Error::invalid(format!(
            "Invalid comparison with an empty {ty} for operator \"{}\"; use IS NULL or IS NOT NULL",
            operator.symbol()
        )));
    }
    Ok(())
}

impl Condition {
    /// Checks the operands that do not depend on stored rows.
    pub(super) fn validate(&self, environment: &Environment<'_>) -> Result<()> {
        let Condition::Compare { operator, operands, .. } = self else { return Ok(()) };
        for operand in operands.iter().filter(|operand| !operand.has_references) {
            if operand.term.evaluate(environment)? == TermValue::Null {
                return Err(Error::invalid(format!(
                    "Invalid comparison with null for operator \"{}\"; use IS NULL or IS NOT NULL",
                    operator.symbol()
                )));
            }
        }
        Ok(())
    }

    pub(super) fn holds(&self, environment: &Environment<'_>) -> Result<bool> {
        match self {
            Condition::Compare { operator, ty, operands } => {
                let [left, right] = &**operands;
                let left = left.term.evaluate(environment)?;
                let right = right.term.evaluate(environment)?;
                let Some(left) = present_bytes(&left, ty) else { return Ok(false) };
                let Some(right) = present_bytes(&right, ty) else { return Ok(false) };
                if operands.iter().any(|operand| operand.is_multi_cell) {
                    check_ordered_operands(*operator, ty, [left, right])?;
                }
                let meter = environment.meter;
                evaluate_comparison(*operator, ty.unfrozen(), Some(left), Some(right), meter)
            }
            Condition::IsNull { term, ty, is_negated } => {
                let is_null = present_bytes(&term.evaluate(environment)?, ty).is_none();
                Ok(is_null != *is_negated)
            }
        }
    }
}
