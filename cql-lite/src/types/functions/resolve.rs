//! Overload resolution by function name and argument types.

use super::arithmetic;
use super::{
    ScalarFunction, blobs, cast, collections, floor, format, json, length, masks, math, time,
    vectors,
};
use crate::ast::ArithmeticOperator;
use crate::ast::LiteralKind;
use crate::types::CqlType;
use crate::types::error::{Result, ValueError};
use crate::types::text::{accepts_constant, infer_constant_type};

/// Maximum vector dimension that the similarity functions accept.
const DIMENSION_MAX: usize = 8_192;

/// A call argument, as described for overload resolution.
#[derive(Clone, Debug)]
pub struct Argument {
    /// The available type information.
    pub kind: ArgumentKind,
    /// The argument's source text, for error messages.
    pub text: String,
}

/// The type information available for an argument.
#[derive(Clone, Debug)]
pub enum ArgumentKind {
    /// An expression with a fixed type: a column, a function result or a value with a type hint.
    Typed(CqlType),
    /// A constant, which may fit several types.
    Constant(LiteralKind),
    /// An expression whose type depends on the parameter it is passed to, such as `1 + 2`, `{1}` or
    /// null. Holds the type inferred without context, if any. The caller checks the expression
    /// against the chosen parameter.
    Contextual(Option<CqlType>),
    /// A bind marker, which can be of any type.
    Untyped,
}

/// Returns the type in `types` that is compatible with all the others, if any.
pub fn common_type(types: &[CqlType]) -> Option<CqlType> {
    let widest = types.iter().reduce(|a, b| if a.is_value_compatible_with(b) { a } else { b })?;
    types.iter().all(|ty| widest.is_value_compatible_with(ty)).then(|| widest.clone())
}

impl Argument {
    /// Returns whether the argument is assignable to a parameter of type `parameter`.
    pub fn is_assignable_to(&self, parameter: &CqlType) -> bool {
        match &self.kind {
            ArgumentKind::Typed(ty) => parameter.is_value_compatible_with(ty),
            ArgumentKind::Constant(kind) => accepts_constant(*kind, parameter),
            ArgumentKind::Contextual(_) | ArgumentKind::Untyped => true,
        }
    }

    /// Returns the argument's type in the absence of context.
    pub fn inferred_type(&self) -> Option<CqlType> {
        match &self.kind {
            ArgumentKind::Typed(ty) => Some(ty.clone()),
            ArgumentKind::Constant(kind) => Some(infer_constant_type(*kind, &self.text)),
            ArgumentKind::Contextual(ty) => ty.clone(),
            ArgumentKind::Untyped => None,
        }
    }
}

/// Resolves `name(arguments)`. `receiver` is the expected result type, if known. Returns `Ok(None)`
/// if no function has this name.
///
/// Unquoted names must already be in lower case, so `toTimestamp` is passed as `totimestamp`.
/// Operators and casts are functions too: `_add`, `_negate`, `cast_as_int`.
pub fn resolve(
    name: &str,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<Option<ScalarFunction>> {
    if let Some(operator) = ArithmeticOperator::from_function_name(name) {
        return resolve_operator(operator, arguments, receiver).map(Some);
    }
    if let Some(expected) = collections::expected_argument(name) {
        return resolve_collection(name, expected, arguments).map(Some);
    }
    match name {
        "to_json" | "tojson" => {
            let [argument] = expect_arguments(name, arguments)?;
            let ty = require_type(name, argument)?;
            return Ok(Some(json::to_json_function(name, &ty)));
        }
        "from_json" | "fromjson" => {
            let [_] = expect_arguments::<1>(name, arguments)?;
            let Some(ty) = receiver else {
                let message = format!(
                    "{name}() cannot be used in the selection clause of a SELECT statement"
                );
                return Err(ValueError::invalid(message));
            };
            return Ok(Some(json::from_json_function(name, ty)));
        }
        "octet_length" => {
            let [argument] = expect_arguments(name, arguments)?;
            return Ok(Some(length::octet_length(require_type(name, argument)?)));
        }
        "length" => {
            return select_overload(name, &[length::length()], arguments, receiver).map(Some);
        }
        "format_bytes" => return format::resolve(name, format::format_bytes, arguments).map(Some),
        "format_time" => return format::resolve(name, format::format_time, arguments).map(Some),
        _ if name.starts_with("mask_") => return masks::resolve(name, arguments, receiver),
        _ if name.starts_with("similarity_") => return resolve_similarity(name, arguments),
        _ => {}
    }
    let mut candidates = time::overloads(name);
    candidates.extend(floor::overloads(name));
    candidates.extend(math::overloads(name));
    candidates.extend(blobs::overloads(name));
    candidates.extend(cast::overloads(name));
    candidates.extend(arithmetic::negations(name));
    if candidates.is_empty() {
        return Ok(None);
    }
    select_overload(name, &candidates, arguments, receiver).map(Some)
}

fn expect_arguments<'a, const N: usize>(
    name: &str,
    arguments: &'a [Argument],
) -> Result<&'a [Argument; N]> {
    arguments.try_into().map_err(|_| {
        let texts: Vec<_> = arguments.iter().map(|argument| argument.text.as_str()).collect();
        let call = texts.join(", ");
        ValueError::invalid(format!(
            "Invalid number of arguments for function system.{name}({call})"
        ))
    })
}

pub(super) fn require_type(name: &str, argument: &Argument) -> Result<CqlType> {
    argument.inferred_type().ok_or_else(|| cannot_infer(name, argument))
}

fn cannot_infer(name: &str, argument: &Argument) -> ValueError {
    let text = &argument.text;
    ValueError::invalid(format!(
        "Cannot infer type of argument {text} in call to function system.{name}: use type casts \
         to disambiguate"
    ))
}

fn resolve_collection(
    name: &str,
    expected: &str,
    arguments: &[Argument],
) -> Result<ScalarFunction> {
    let [argument] = expect_arguments(name, arguments)?;
    let ty = require_type(name, argument)?;
    collections::function(name, &ty).ok_or_else(|| {
        let text = &argument.text;
        ValueError::invalid(format!(
            "Function system.{name} requires a {expected} argument, but found argument {text} of \
             type {ty}"
        ))
    })
}

fn resolve_similarity(name: &str, arguments: &[Argument]) -> Result<Option<ScalarFunction>> {
    if vectors::similarity(name, 1).is_none() {
        return Ok(None);
    }
    let [left, right] = expect_arguments(name, arguments)?;
    let mut dimension = None;
    for argument in [left, right] {
        let text = &argument.text;
        let actual = match argument.inferred_type() {
            None => continue,
            Some(CqlType::List(_)) if matches!(argument.kind, ArgumentKind::Contextual(_)) => {
                continue;
            }
            Some(CqlType::Vector(element, actual))
                if *element == CqlType::Float && actual <= DIMENSION_MAX =>
            {
                actual
            }
            Some(other) => {
                return Err(ValueError::invalid(format!(
                    "Function system.{name} requires a float vector argument, but found argument \
                     {text} of type {other}"
                )));
            }
        };
        if dimension.is_some_and(|dimension| dimension != actual) {
            let message = "All arguments must have the same vector dimensions";
            return Err(ValueError::invalid(message));
        }
        dimension = Some(actual);
    }
    match dimension {
        Some(dimension) => Ok(vectors::similarity(name, dimension)),
        None => Err(cannot_infer(name, left)),
    }
}

/// Returns the overloads that match best, among those whose result the receiver accepts.
///
/// An exact match wins. Contextual arguments are tried with their own type first and with the
/// receiver's type second, so `1000 * 1000 * 5000` for a bigint column never overflows an int.
fn best_matches<'a>(
    candidates: &'a [ScalarFunction],
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Vec<&'a ScalarFunction> {
    let viable = candidates.iter().filter(|candidate| {
        candidate.arguments.len() == arguments.len()
            && receiver.is_none_or(|ty| ty.is_value_compatible_with(&candidate.returns))
            && arguments
                .iter()
                .zip(&candidate.arguments)
                .all(|(argument, ty)| argument.is_assignable_to(ty))
    });
    let find_exact_match = |type_of: &dyn Fn(&Argument) -> Option<CqlType>| {
        let types: Vec<_> = arguments.iter().map(type_of).collect::<Option<_>>()?;
        viable.clone().find(|candidate| candidate.arguments == types)
    };
    let contextual_type = |argument: &Argument| match argument.kind {
        ArgumentKind::Contextual(Some(_)) => receiver.cloned(),
        _ => argument.inferred_type(),
    };
    // A varint receiver also accepts narrower result types, which could overflow, so try varint
    // arguments first.
    let as_varint = |argument: &Argument| match (&argument.kind, receiver) {
        (ArgumentKind::Contextual(Some(CqlType::Int | CqlType::Bigint)), Some(CqlType::Varint)) => {
            receiver.cloned()
        }
        _ => argument.inferred_type(),
    };
    match find_exact_match(&as_varint)
        .or_else(|| find_exact_match(&Argument::inferred_type))
        .or_else(|| find_exact_match(&contextual_type))
    {
        Some(function) => vec![function],
        None => viable.collect(),
    }
}

/// Returns whether `name` is an operator among whose overloads Cassandra 5.0 cannot choose. Without
/// an exact match, it only tries the one whose operands both have the type of the `receiver`.
pub fn is_ambiguous_in_cassandra(name: &str, arguments: &[Argument], receiver: &CqlType) -> bool {
    let Some(operator) = ArithmeticOperator::from_function_name(name) else { return false };
    // A nested operation can be a bigint, which matches exactly.
    let is_nested = |argument: &Argument| matches!(argument.kind, ArgumentKind::Contextual(_));
    if *receiver == CqlType::Timestamp && arguments.iter().any(is_nested) {
        return false;
    }
    let matches = best_matches(operator.overloads(), arguments, Some(receiver));
    matches.len() > 1
        && !matches.iter().any(|function| function.arguments.iter().all(|ty| ty == receiver))
}

fn resolve_operator(
    operator: ArithmeticOperator,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<ScalarFunction> {
    use ArgumentKind::{Typed, Untyped};
    let [left, right] = expect_arguments(operator.function_name(), arguments)?;
    let overload_for_receiver = || {
        let has_marker = arguments.iter().any(|argument| matches!(argument.kind, Untyped));
        let receiver = receiver.filter(|_| !has_marker)?;
        let ty = if *receiver == CqlType::Timestamp { &CqlType::Bigint } else { receiver };
        let parameter = |argument: &Argument| match &argument.kind {
            _ if argument.is_assignable_to(ty) => Some(ty.clone()),
            Typed(actual) => Some(actual.clone()),
            _ => None,
        };
        let function = arithmetic::operation(operator, &parameter(left)?, &parameter(right)?)?;
        receiver.is_value_compatible_with(&function.returns).then_some(function)
    };
    // Cassandra computes `2147483647 + 1` for a varint as an int, which overflows.
    if receiver == Some(&CqlType::Varint)
        && !arguments.iter().all(|argument| matches!(argument.kind, Typed(_)))
        && let Some(function) = overload_for_receiver()
    {
        return Ok(function);
    }
    let symbol = operator.symbol();
    let left = &left.text;
    let right = &right.text;
    match best_matches(operator.overloads(), arguments, receiver).as_slice() {
        [] => Err(ValueError::invalid(format!(
            "the '{symbol}' operation is not supported between {left} and {right}"
        ))),
        [function] => {
            Ok(widen_nested(operator, function, arguments).unwrap_or_else(|| (*function).clone()))
        }
        _ => overload_for_receiver().ok_or_else(|| {
            ValueError::invalid(format!(
                "Ambiguous '{symbol}' operation with args {left} and {right}: use type hint to \
                 disambiguate, example '(int) ?'"
            ))
        }),
    }
}

/// Returns the overload that computes nested numeric expressions in the result type of `function`,
/// so that `1 / 4 * 100.0` does not truncate and `1700000000000 + 86400000 * 30` does not overflow.
fn widen_nested(
    operator: ArithmeticOperator,
    function: &ScalarFunction,
    arguments: &[Argument],
) -> Option<ScalarFunction> {
    let mut types = arguments.iter().zip(&function.arguments).map(|(argument, parameter)| {
        match &argument.kind {
            ArgumentKind::Contextual(Some(ty))
                if ty.is_numeric() && function.returns.is_numeric() =>
            {
                &function.returns
            }
            _ => parameter,
        }
    });
    arithmetic::operation(operator, types.next()?, types.next()?)
}

/// Selects an overload as Cassandra does: an exact match, or else the only compatible one.
fn select_overload(
    name: &str,
    candidates: &[ScalarFunction],
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<ScalarFunction> {
    if let [single] = candidates {
        check_arguments(name, single, arguments)?;
        return Ok(single.clone());
    }
    let format_signatures = |functions: &[&ScalarFunction]| {
        functions.iter().map(|f| f.to_string()).collect::<Vec<_>>().join(", ")
    };
    match best_matches(candidates, arguments, receiver).as_slice() {
        [] => {
            let signatures = format_signatures(&candidates.iter().collect::<Vec<_>>());
            Err(ValueError::invalid(format!(
                "Invalid call to function {name}, none of its type signatures match (known type \
                 signatures: {signatures})"
            )))
        }
        [function] => Ok((*function).clone()),
        matches => Err(ValueError::invalid(format!(
            "Ambiguous call to function {name} (can be matched by following signatures: {}): use \
             type casts to disambiguate",
            format_signatures(matches)
        ))),
    }
}

fn check_arguments(name: &str, function: &ScalarFunction, arguments: &[Argument]) -> Result<()> {
    let required = function.arguments.len();
    let provided = arguments.len();
    if required != provided {
        return Err(ValueError::invalid(format!(
            "Invalid number of arguments in call to function system.{name}: {required} required \
             but {provided} provided"
        )));
    }
    for (index, (parameter, argument)) in function.arguments.iter().zip(arguments).enumerate() {
        if !argument.is_assignable_to(parameter) {
            let text = &argument.text;
            return Err(ValueError::invalid(format!(
                "Type error: {text} cannot be passed as argument {index} of function \
                 system.{name} of type {parameter}"
            )));
        }
    }
    Ok(())
}
