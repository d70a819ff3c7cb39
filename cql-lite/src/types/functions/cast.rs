//! `CAST(value AS type)`.

use super::number::Number;
use super::{NUMERIC, ScalarFunction, shortcut, time};
use crate::types::text::cast_text;
use crate::types::{CqlType, validate};

/// Returns the overloads of `cast_as_<type>`. There is none from the type itself.
pub(super) fn overloads(name: &str) -> Vec<ScalarFunction> {
    use CqlType::*;
    let Some(to) = name.strip_prefix("cast_as_").and_then(CqlType::from_native_name) else {
        return Vec::new();
    };
    let non_numeric = [Ascii, Boolean, Date, Inet, Time, Timestamp, Timeuuid, Uuid];
    let sources = NUMERIC.into_iter().chain(non_numeric).filter(|from| *from != to);
    sources.filter_map(|from| cast(&from, &to)).collect()
}

/// Returns the function that gives a value a compatible type, without changing its bytes.
pub fn reinterpret(from: &CqlType, to: &CqlType) -> ScalarFunction {
    let target = to.clone();
    ScalarFunction::new(&format!("cast_as_{to}"), vec![from.clone()], to.clone(), move |values| {
        let [Some(bytes)] = values else { return Ok(None) };
        validate(&target, bytes)?;
        Ok(Some(bytes.to_vec()))
    })
}

/// Returns the cast from `from` to `to`, or `None` if Cassandra has no such cast.
pub fn cast(from: &CqlType, to: &CqlType) -> Option<ScalarFunction> {
    let name = format!("cast_as_{to}");
    if from == to || (from, to) == (&CqlType::Ascii, &CqlType::Text) {
        return Some(reinterpret(from, to));
    }
    let source = from.clone();
    let target = to.clone();
    if from.is_numeric() && to.is_numeric() && *to != CqlType::Counter {
        let function = ScalarFunction::unary(&name, from.clone(), to.clone(), move |bytes| {
            Number::read(&source, bytes)?.map(|number| number.write(&target)).transpose()
        });
        return Some(function.with_shortcut(shortcut::cast(from, to)));
    }
    match (from, to) {
        (_, CqlType::Text | CqlType::Ascii) if can_cast_to_text(from) => {
            let print = move |bytes: &[u8]| Ok(Some(cast_text(&source, bytes)?.into_bytes()));
            Some(ScalarFunction::unary(&name, from.clone(), to.clone(), print))
        }
        (CqlType::Timeuuid, CqlType::Date | CqlType::Timestamp)
        | (CqlType::Timestamp, CqlType::Date)
        | (CqlType::Date, CqlType::Timestamp) => Some(time::conversion(&name, from, to)),
        _ => None,
    }
}

fn can_cast_to_text(from: &CqlType) -> bool {
    use CqlType::*;
    match from {
        Boolean | Date | Inet | Time | Timestamp | Timeuuid | Uuid => true,
        other => other.is_numeric(),
    }
}
