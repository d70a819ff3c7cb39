//! The terms and values that Cassandra 5.0 rejects for their type.

use std::borrow::Cow;
use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::error::{ValueError, ValueErrorKind};
use cql_lite::types::functions::{Argument, is_ambiguous_in_cassandra};
use cql_lite::types::text::is_cassandra_timestamp;
use cql_lite::types::text::json::{Json, key_to_identifier, parse_json};
use helenus_request::error::{ErrorKind, Result};

use super::unsupported;
use crate::function::Function;
use crate::term::Term;

const TIMESTAMP_SPELLING: &str =
    "this spelling of a timestamp; write it like '2021-02-03 04:05:06+0100'";

/// Checks a valid constant of type `ty`.
pub(crate) fn check_literal(ty: &CqlType, text: &str) -> Result<()> {
    if *ty == CqlType::Timestamp && !is_cassandra_timestamp(text) {
        return Err(unsupported(ErrorKind::Invalid, TIMESTAMP_SPELLING));
    }
    Ok(())
}

/// Checks a literal of type `ty` that has these components.
pub(crate) fn check_composite(ty: &CqlType, components: &[Term]) -> Result<()> {
    if ty.is_collection() && components.iter().any(has_marker) {
        let feature = "bind markers inside a collection literal; bind the whole collection";
        return Err(unsupported(ErrorKind::Invalid, feature));
    }
    Ok(())
}

fn has_marker(term: &Term) -> bool {
    match term {
        Term::Constant(_) | Term::Json(_) => false,
        Term::Marker { .. } => true,
        Term::Composite { components, .. } => components.iter().any(has_marker),
        Term::Call(call) => call.arguments.iter().any(has_marker),
        Term::Retyped { term, .. } => has_marker(term),
    }
}

/// Checks the type of a value from which one element is selected.
pub(crate) fn check_element_selection(ty: &CqlType) -> Result<()> {
    if matches!(ty.unfrozen(), CqlType::List(_)) {
        return Err(unsupported(ErrorKind::Invalid, "selecting an element of a list"));
    }
    Ok(())
}

/// Checks a valid JSON value of type `ty`.
pub(crate) fn check_json(ty: &CqlType, json: &Json) -> Result<()> {
    let ty = ty.unfrozen();
    let is_nested = ty.is_collection() || ty.is_tuple() || ty.is_udt() || ty.is_vector();
    let json = match json {
        Json::String(text) if is_nested => Cow::Owned(parse_json(text)?),
        other => Cow::Borrowed(other),
    };
    match (ty, &*json) {
        (_, Json::String(text)) => check_literal(ty, text)?,
        (CqlType::Timestamp, Json::Number(text)) if text.parse::<i32>().is_ok() => {
            let feature = "a JSON number below 2^31 for a timestamp; put it in quotes";
            return Err(unsupported(ErrorKind::Invalid, feature));
        }
        (_, Json::Array(elements)) => {
            for (element, ty) in elements.iter().zip(ty.children().into_iter().cycle()) {
                check_json(ty, element)?;
            }
        }
        (CqlType::Map(key_type, value_type), Json::Object(entries)) => {
            for (key, value) in entries {
                check_json(key_type, &Json::String(key.clone()))?;
                check_json(value_type, value)?;
            }
        }
        (CqlType::Udt(udt), Json::Object(entries)) => {
            for (key, value) in entries {
                if let Some((_, ty)) = udt.field(&key_to_identifier(key)) {
                    check_json(ty, value)?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Checks a resolved call whose result is assigned to `receiver`. Returns a function that also
/// fails for the values for which Cassandra's does.
pub(crate) fn check_call(
    function: Function,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<Function> {
    let Function::Scalar(scalar) = &function else { return Ok(function) };
    let returns = scalar.returns.clone();
    let checked = match scalar.name.as_str() {
        "from_json" | "fromjson" => scalar.with_check(move |values, _| {
            let [Some(text)] = values else { return Ok(()) };
            let json = parse_json(&String::from_utf8_lossy(text))?;
            check_json(&returns, &json).map_err(|error| ValueError {
                kind: ValueErrorKind::Execution,
                message: error.message,
            })
        }),
        "floor" => scalar.with_check(move |values, result| {
            // The first bit is the sign of a timestamp, and is set in the dates from 1970 on.
            let is_before_1970 = result
                .and_then(<[u8]>::first)
                .is_some_and(|byte| (byte & 0x80 != 0) != (returns == CqlType::Date));
            if values.len() == 2 && is_before_1970 {
                let feature = "floor of a time before 1970 without a start";
                return Err(ValueError::invalid(unsupported(ErrorKind::Invalid, feature).message));
            }
            Ok(())
        }),
        name => {
            if receiver.is_some_and(|ty| is_ambiguous_in_cassandra(name, arguments, ty)) {
                let feature = "inferring the types of these operands; add hints, as in (bigint)1";
                return Err(unsupported(ErrorKind::Invalid, feature));
            }
            return Ok(function);
        }
    };
    Ok(Function::Scalar(Arc::new(checked)))
}
