//! `to_json` and `from_json`.

use super::{ScalarFunction, check_text_length};
use crate::types::CqlType;
use crate::types::error::{Result, ValueError, ValueErrorKind};
use crate::types::text::json::{from_json, parse_json, to_json};

/// Returns `to_json` for an argument of type `ty`.
pub(super) fn to_json_function(name: &str, ty: &CqlType) -> ScalarFunction {
    let argument = ty.clone();
    ScalarFunction::new(name, vec![ty.clone()], CqlType::Text, move |values| {
        let value = values.first().copied().flatten();
        let value = value.filter(|bytes| !bytes.is_empty() || argument.is_empty_meaningful());
        let json = to_json(&argument, value)?;
        check_text_length(json.len())?;
        Ok(Some(json.into_bytes()))
    })
}

/// Returns `from_json` for a result of type `ty`.
pub(super) fn from_json_function(name: &str, ty: &CqlType) -> ScalarFunction {
    let (target, function_name) = (ty.clone(), name.to_owned());
    ScalarFunction::new(name, vec![CqlType::Text], ty.clone(), move |values| {
        let Some(bytes) = values.first().copied().flatten() else { return Ok(None) };
        parse_json_value(&target, bytes).map_err(|error| {
            let message = format!("execution of 'system.{function_name}[text]' failed: {error}");
            ValueError { kind: ValueErrorKind::Execution, message }
        })
    })
}

fn parse_json_value(ty: &CqlType, bytes: &[u8]) -> Result<Option<Vec<u8>>> {
    let text =
        std::str::from_utf8(bytes).map_err(|_| ValueError::invalid("String didn't validate."))?;
    from_json(ty, &parse_json(text)?)
}
