//! Arithmetic that fails where Cassandra's would wrap around, saturate or yield null.

use std::sync::Arc;

use cql_lite::ast::ArithmeticOperator;
use cql_lite::types::functions::ScalarFunction;
use cql_lite::types::functions::arithmetic::NEGATE;
use cql_lite::types::{CqlType, Value, decode, to_integer};
use helenus_request::error::{Error, Result};

use super::{Function, format_argument};

/// How arithmetic treats an overflow and a missing operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArithmeticMode {
    /// As in Cassandra, an overflow wraps around, and a missing operand yields null.
    Wrapping,
    /// An overflow is an error. For the arguments of aggregates, and the queries of a transaction.
    Checked,
    /// A missing operand is an error too. For the conditions and writes of a transaction.
    Strict,
}

/// The kind of an arithmetic function.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Binary(ArithmeticOperator),
    Negate,
    Abs,
    Exp,
    /// `round`, `log` and `log10`, whose results always fit.
    Bounded,
    Cast,
}

/// An arithmetic function whose results are checked.
#[derive(Debug)]
pub(crate) struct CheckedFunction {
    pub(crate) function: Arc<ScalarFunction>,
    operation: Operation,
    requires_operands: bool,
    /// The call as it was written, for errors. They must not quote values, which may be masked.
    text: String,
}

impl Function {
    /// Returns this function with the checks of `mode`, if it needs any. `arguments` has the text of
    /// each argument.
    pub(crate) fn with_mode(self, mode: ArithmeticMode, arguments: &[&str]) -> Function {
        let Function::Scalar(function) = &self else { return self };
        let name = function.name.as_str();
        let operation = match name {
            _ if mode == ArithmeticMode::Wrapping => return self,
            _ if let Some(operator) = ArithmeticOperator::from_function_name(name) => {
                Operation::Binary(operator)
            }
            NEGATE => Operation::Negate,
            "abs" => Operation::Abs,
            "exp" => Operation::Exp,
            "round" | "log" | "log10" => Operation::Bounded,
            _ if name.starts_with("cast_as_") => Operation::Cast,
            _ => return self,
        };
        let requires_operands =
            mode == ArithmeticMode::Strict && !matches!(operation, Operation::Cast);
        let has_fixed_size = is_integer(&function.returns) || is_floating_point(&function.returns);
        if !requires_operands && !has_fixed_size {
            return self;
        }
        let text = match (operation, arguments) {
            (Operation::Binary(operator), [left, right]) => {
                format_argument(&format_args!("{left} {} {right}", operator.symbol()))
            }
            (Operation::Negate, [operand]) => format_argument(&format_args!("-({operand})")),
            _ => format_argument(&format_args!("{name}({})", arguments.join(", "))),
        };
        let function = Arc::clone(function);
        Function::Checked(Arc::new(CheckedFunction {
            function,
            operation,
            requires_operands,
            text,
        }))
    }
}

impl CheckedFunction {
    /// Checks the `result` that the unchecked function has returned for `arguments`.
    pub(super) fn check(&self, arguments: &[Option<&[u8]>], result: Option<&[u8]>) -> Result<()> {
        let text = &self.text;
        let Some(result) = result else {
            if !self.requires_operands {
                return Ok(());
            }
            return Err(Error::invalid(format!(
                "{text} has a missing value, so the transaction was not applied; write the value \
                 first, or test it with IS NOT NULL"
            )));
        };
        let [first, second] = [0, 1].map(|index| arguments.get(index).copied().flatten());
        if self.overflows([first.unwrap_or_default(), second.unwrap_or_default()], result) {
            let remedy = match self.operation {
                Operation::Cast => "cast to a wider type",
                _ => "use a wider type for the column, or CAST an operand",
            };
            let ty = &self.function.returns;
            return Err(Error::invalid(format!("{text} overflows the type {ty}; {remedy}")));
        }
        Ok(())
    }

    /// Returns whether `result` has overflowed. The second operand of a unary function is ignored.
    #[inline]
    pub(crate) fn overflows(&self, operands: [&[u8]; 2], result: &[u8]) -> bool {
        let ty = &self.function.returns;
        if matches!(self.operation, Operation::Bounded) {
            return false;
        }
        if is_integer(ty) {
            return self.exact_integer(operands) != to_integer(result).map(i128::from);
        }
        is_floating_point(ty) && is_infinite(ty, result) && !self.is_exactly_infinite(operands)
    }

    /// Returns the true result, or `None` if that is far from fitting any integer type.
    #[inline]
    fn exact_integer(&self, [first, second]: [&[u8]; 2]) -> Option<i128> {
        let integer = |bytes| to_integer(bytes).map(i128::from);
        match self.operation {
            Operation::Binary(operator) => {
                let (left, right) = (integer(first)?, integer(second)?);
                match operator {
                    ArithmeticOperator::Add => left.checked_add(right),
                    ArithmeticOperator::Subtract => left.checked_sub(right),
                    ArithmeticOperator::Multiply => left.checked_mul(right),
                    ArithmeticOperator::Divide => left.checked_div(right),
                    ArithmeticOperator::Modulo => left.checked_rem(right),
                }
            }
            Operation::Negate => Some(-integer(first)?),
            Operation::Abs => Some(integer(first)?.abs()),
            Operation::Exp => integer_part((integer(first)? as f64).exp()),
            Operation::Bounded => unreachable!("only its operands are checked"),
            Operation::Cast => match self.function.arguments.first()? {
                source if is_integer(source) => integer(first),
                source => match decode(source, first).ok()? {
                    Value::Float(value) => integer_part(value.into()),
                    Value::Double(value) => integer_part(value),
                    Value::Varint(value) => value.try_into().ok(),
                    Value::Decimal(value) => value.to_integer()?.try_into().ok(),
                    _ => None,
                },
            },
        }
    }

    /// Returns whether IEEE 754 defines the result as infinite, and has not rounded it to that.
    fn is_exactly_infinite(&self, operands: [&[u8]; 2]) -> bool {
        let types = &self.function.arguments;
        let mut typed = types.iter().zip(operands);
        if typed.any(|(ty, bytes)| is_floating_point(ty) && is_infinite(ty, bytes)) {
            return true;
        }
        let (Operation::Binary(ArithmeticOperator::Divide), Some(ty)) =
            (self.operation, types.get(1))
        else {
            return false;
        };
        match decode(ty, operands[1]) {
            Ok(Value::Float(divisor)) => divisor == 0.0,
            Ok(Value::Double(divisor)) => divisor == 0.0,
            _ => to_integer(operands[1]) == Some(0),
        }
    }
}

#[inline]
fn is_integer(ty: &CqlType) -> bool {
    use CqlType::{Bigint, Counter, Int, Smallint, Tinyint};
    matches!(ty, Tinyint | Smallint | Int | Bigint | Counter)
}

#[inline]
fn is_floating_point(ty: &CqlType) -> bool {
    matches!(ty, CqlType::Float | CqlType::Double)
}

/// Tests a serialized `float` or `double`.
#[inline]
fn is_infinite(ty: &CqlType, bytes: &[u8]) -> bool {
    if matches!(ty, CqlType::Float) {
        return bytes.try_into().is_ok_and(|bytes| f32::from_be_bytes(bytes).is_infinite());
    }
    bytes.try_into().is_ok_and(|bytes| f64::from_be_bytes(bytes).is_infinite())
}

fn integer_part(value: f64) -> Option<i128> {
    value.is_finite().then_some(value as i128)
}
