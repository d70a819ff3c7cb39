//! Type inference has two passes. [`TermCompiler::describe_argument`] infers bottom-up which type
//! an expression has on its own. Compilation then picks overloads top-down, starting from the
//! receiver's type.

use std::slice;

use cql_lite::ast::{self, ArithmeticOperator};
use cql_lite::types::CqlType;
use cql_lite::types::functions::arithmetic::NEGATE;
use cql_lite::types::functions::{Argument, ArgumentKind, common_type};
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};

use super::{
    ArithmeticMode, Call, Function, check_result, format_argument, native_name, resolve_scalar,
    resolve_token,
};
use crate::dialect::cassandra;
use crate::term::{Receiver, Term, TermCompiler};
use crate::transaction::first_operand_reference;

/// The cost of choosing among a function's overloads, in nanoseconds.
const RESOLUTION_COST: usize = 4_000;
/// The cost of describing an argument, apart from its text, in nanoseconds.
const DESCRIPTION_COST: usize = 200;
/// The most that the result of `mask_default`, which is built when it is resolved, can take.
const DEFAULT_MASK_BYTES_MAX: usize = 1 << 20;

impl TermCompiler<'_> {
    /// Describes a term for overload resolution.
    pub(crate) fn describe_argument(&self, term: &ast::Term) -> Result<Argument> {
        let text = match term {
            // The type of a constant depends on its full, unquoted text.
            ast::Term::Literal(literal) => literal.text.clone(),
            ast::Term::Tuple(tuple) => match tuple.elements.as_slice() {
                [single] => return self.describe_argument(single),
                _ => format_argument(term),
            },
            other => format_argument(other),
        };
        self.meter.charge(DESCRIPTION_COST + 8 * text.len())?;
        Ok(Argument { kind: self.argument_kind(term)?, text })
    }

    fn describe_arguments(&self, terms: &[ast::Term]) -> Result<Vec<Argument>> {
        terms.iter().map(|term| self.describe_argument(term)).collect()
    }

    fn argument_kind(&self, term: &ast::Term) -> Result<ArgumentKind> {
        use ArgumentKind::{Constant, Contextual, Typed, Untyped};
        Ok(match term {
            ast::Term::Literal(literal) => Constant(literal.kind),
            ast::Term::Marker(_) => Untyped,
            ast::Term::Null(_) | ast::Term::Udt(_) => Contextual(None),
            ast::Term::Reference(reference) => Typed(self.reference_type(reference)?),
            ast::Term::TypeHint(hint) => Typed(self.resolve_type(&hint.type_name)?),
            ast::Term::Cast(cast) => Typed(cast.target.cql_type()),
            ast::Term::Function(call) => self
                .result_kind(native_name(&call.name)?, &self.describe_arguments(&call.arguments)?),
            ast::Term::Negate(negate) => self
                .result_kind(NEGATE, &self.describe_arguments(slice::from_ref(&negate.operand))?),
            ast::Term::Arithmetic(chain) => self.describe_operands(chain)?.1,
            ast::Term::List(list) => {
                Contextual(self.element_type(list.elements.iter())?.map(CqlType::List))
            }
            ast::Term::Set(set) => {
                Contextual(self.element_type(set.elements.iter())?.map(CqlType::Set))
            }
            ast::Term::Map(map) => {
                let key = self.element_type(map.entries.iter().map(|(key, _)| key))?;
                let value = self.element_type(map.entries.iter().map(|(_, value)| value))?;
                Contextual(key.zip(value).map(|(key, value)| CqlType::Map(key, value)))
            }
            ast::Term::Tuple(tuple) => {
                let types: Option<_> = self
                    .describe_arguments(&tuple.elements)?
                    .iter()
                    .map(Argument::inferred_type)
                    .collect();
                Contextual(types.map(|types| CqlType::Tuple(types).canonical()))
            }
        })
    }

    fn element_type<'t>(
        &self,
        elements: impl Iterator<Item = &'t ast::Term>,
    ) -> Result<Option<Box<CqlType>>> {
        let mut types = Vec::new();
        for element in elements {
            types.extend(self.describe_argument(element)?.inferred_type());
        }
        Ok(common_type(&types).map(|ty| Box::new(ty.unfrozen().clone())))
    }

    fn result_kind(&self, name: &str, arguments: &[Argument]) -> ArgumentKind {
        // The call may still resolve once the receiver's type is known. Otherwise compilation
        // reports the error.
        let Ok(function) = self.resolve(name, arguments, None) else {
            return ArgumentKind::Contextual(None);
        };
        let return_type = function.return_type().clone();
        let is_generic = ArithmeticOperator::from_function_name(name).is_some()
            || function.parameter_types().first() == Some(&return_type);
        let is_typed = |argument: &Argument| matches!(argument.kind, ArgumentKind::Typed(_));
        if is_generic && !arguments.iter().all(is_typed) {
            ArgumentKind::Contextual(Some(return_type))
        } else {
            ArgumentKind::Typed(return_type)
        }
    }

    /// Describes the two operands of each operator in a chain, and the result of the last.
    fn describe_operands(
        &self,
        chain: &ast::Arithmetic<ast::Term>,
    ) -> Result<(Vec<[Argument; 2]>, ArgumentKind)> {
        let mut left = self.describe_argument(&chain.first)?;
        let mut pairs = Vec::with_capacity(chain.rest.len());
        let has_reference = self.variables.is_some() && first_operand_reference(chain).is_some();
        for step in &chain.rest {
            let right = self.describe_argument(&step.operand)?;
            let symbol = step.operator.symbol();
            let text = format_argument(&format_args!("{} {symbol} {}", left.text, right.text));
            let mut pair = [left, right];
            if has_reference {
                infer_marker_type(&mut pair);
            }
            let kind = self.result_kind(step.operator.function_name(), &pair);
            left = Argument { kind, text };
            pairs.push(pair);
        }
        Ok((pairs, left.kind))
    }

    /// Picks the overload of `name` for these arguments and, if there is one, this receiver.
    pub(crate) fn resolve(
        &self,
        name: &str,
        arguments: &[Argument],
        receiver: Option<&Receiver>,
    ) -> Result<Function> {
        self.meter.charge(RESOLUTION_COST)?;
        let function = if name == "token" {
            let table = self.schema.table(self.keyspace, self.table);
            let mut types = Vec::new();
            for column in table.iter().flat_map(|table| &table.partition_key) {
                self.charge_type(&column.ty)?;
                types.push(column.ty.clone());
            }
            resolve_token(arguments, &types)?
        } else {
            resolve_scalar(name, arguments, receiver.map(|receiver| &receiver.ty))?
        };
        if name == "mask_default" && function.return_type().any(&CqlType::is_vector) {
            self.meter.allocate(DEFAULT_MASK_BYTES_MAX)?;
        }
        if let Some(receiver) = receiver {
            check_result(&function, &receiver.name, &receiver.ty)?;
        }
        if self.dialect == Dialect::Cassandra5 {
            let receiver = receiver.map(|receiver| &receiver.ty);
            return cassandra::values::check_call(function, arguments, receiver);
        }
        if self.arithmetic == ArithmeticMode::Wrapping {
            return Ok(function);
        }
        let texts: Vec<&str> = arguments.iter().map(|argument| argument.text.as_str()).collect();
        // A checked function keeps their text.
        self.meter.allocate(texts.iter().map(|text| text.len()).sum())?;
        Ok(function.with_mode(self.arithmetic, &texts))
    }

    /// Compiles a call of the native function `name`.
    pub(crate) fn compile_call(
        &mut self,
        name: &str,
        terms: &[ast::Term],
        receiver: &Receiver,
    ) -> Result<Term> {
        let function = self.resolve(name, &self.describe_arguments(terms)?, Some(receiver))?;
        let mut arguments = Vec::with_capacity(terms.len());
        for (index, term) in terms.iter().enumerate() {
            arguments.push(self.compile(term, &parameter_receiver(&function, index)?)?);
        }
        self.count_call(&function);
        Ok(call_term(function, arguments, receiver))
    }

    /// Compiles a chain of operators.
    pub(crate) fn compile_arithmetic(
        &mut self,
        chain: &ast::Arithmetic<ast::Term>,
        receiver: &Receiver,
    ) -> Result<Term> {
        // The last operator is the outermost call. The rest of the chain is its left argument.
        let mut receiver = receiver.clone();
        let mut resolved = Vec::with_capacity(chain.rest.len());
        for (step, pair) in chain.rest.iter().zip(self.describe_operands(chain)?.0).rev() {
            let function = self.resolve(step.operator.function_name(), &pair, Some(&receiver))?;
            let outer_receiver =
                std::mem::replace(&mut receiver, parameter_receiver(&function, 0)?);
            resolved.push((function, &step.operand, outer_receiver));
        }
        let mut left = self.compile(&chain.first, &receiver)?;
        for (function, operand, receiver) in resolved.into_iter().rev() {
            let right = self.compile(operand, &parameter_receiver(&function, 1)?)?;
            self.count_call(&function);
            left = call_term(function, vec![left, right], &receiver);
        }
        Ok(left)
    }

    fn count_call(&mut self, function: &Function) {
        if function.return_type().fixed_length().is_none() {
            self.size.growing_calls += 1;
        }
    }
}

/// Gives a bind marker the type of the other operand, or `duration` if that is a point in time.
/// Without references, Cassandra requires a type hint.
fn infer_marker_type(operands: &mut [Argument; 2]) {
    let [left, right] = operands;
    let (marker, other) = match (&left.kind, &right.kind) {
        (_, ArgumentKind::Untyped) => (right, left),
        (ArgumentKind::Untyped, _) => (left, right),
        _ => return,
    };
    match other.inferred_type() {
        Some(CqlType::Timestamp | CqlType::Date) => {
            marker.kind = ArgumentKind::Typed(CqlType::Duration);
        }
        Some(ty) => marker.kind = ArgumentKind::Typed(ty),
        None => {}
    }
}

fn parameter_receiver(function: &Function, index: usize) -> Result<Receiver> {
    let name = format!("arg{index}({})", function.name());
    match function.parameter_types().get(index) {
        Some(ty) => Ok(Receiver::new(name, ty.clone())),
        None => Err(Error::server(format!("resolved function has no parameter {name}"))),
    }
}

/// Builds a call term whose result is converted to the type of `receiver`.
fn call_term(function: Function, arguments: Vec<Term>, receiver: &Receiver) -> Term {
    let return_type = function.return_type().clone();
    Term::Call(Box::new(Call { function, arguments })).retyped(&return_type, &receiver.ty)
}
