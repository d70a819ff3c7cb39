//! Evaluates terms at execution time.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use cql_lite::types::normalize::try_normalize;
use cql_lite::types::text::json::{Json, key_to_identifier, parse_json, try_from_json};
use cql_lite::types::validate::validate;
use cql_lite::types::{CqlType, cost, serialization};
use cql_lite::wire::BoundValue;
use helenus_platform::meter::Meter;
use helenus_platform::random::Random;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_storage::model::PartitionKey;

use super::{JsonColumn, JsonSource, Term};
use crate::bindings::Bindings;
use crate::dialect::cassandra;

/// Validating a simple value of this size takes no longer than charging for it.
const FREE_BYTES: usize = 128;

/// The inputs to term evaluation.
pub(crate) struct Environment<'a> {
    /// The bound values.
    pub(crate) bindings: &'a Bindings<'a>,
    /// The request time, in microseconds since the Unix epoch.
    pub(crate) now: i64,
    /// Source of UUIDs.
    pub(crate) random: &'a dyn Random,
    /// The partition key of a conditional request. It is evaluated only once, because functions such
    /// as `uuid()` yield a different one each time.
    pub(crate) partition_key: Option<&'a PartitionKey>,
    /// The lazily parsed `INSERT JSON` object, by column name.
    json: OnceCell<BTreeMap<String, Json>>,
    /// Bounds the request.
    pub(crate) meter: &'a Meter,
}

impl<'a> Environment<'a> {
    /// Creates an environment. `now` is in microseconds since the Unix epoch.
    pub(crate) fn new(
        bindings: &'a Bindings<'a>,
        now: i64,
        random: &'a dyn Random,
        meter: &'a Meter,
    ) -> Environment<'a> {
        Environment { bindings, now, random, partition_key: None, json: OnceCell::new(), meter }
    }
}

/// The value of a term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TermValue<'a> {
    /// Null.
    Null,
    /// An unset bind marker, which leaves the target unchanged.
    Unset,
    /// A serialized value.
    Bytes(Cow<'a, [u8]>),
}

impl<'a> TermValue<'a> {
    /// Returns the bytes, unless the value is null or unset.
    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        match self {
            TermValue::Bytes(bytes) => Some(bytes),
            TermValue::Null | TermValue::Unset => None,
        }
    }

    /// Returns a copy of the bytes, which remains allocated in `meter`.
    pub(crate) fn copy(&self, meter: &Meter) -> Result<Option<Vec<u8>>> {
        meter.allocate(self.bytes().map_or(0, <[u8]>::len))?;
        Ok(self.bytes().map(<[u8]>::to_vec))
    }
}

impl Term {
    /// Evaluates the new value of a column of type `column`. In the literal for a non-frozen UDT,
    /// an unset field is the same as an omitted one.
    pub(crate) fn evaluate_assigned<'a>(
        &'a self,
        column: &CqlType,
        environment: &Environment<'a>,
    ) -> Result<TermValue<'a>> {
        match (self, column) {
            (Term::Composite { ty, components }, CqlType::Udt(_)) => {
                evaluate_composite(ty, components, true, environment)
            }
            _ => self.evaluate(environment),
        }
    }

    /// Evaluates the term and validates the value against its type.
    #[inline(always)]
    pub(crate) fn evaluate<'a>(&'a self, environment: &Environment<'a>) -> Result<TermValue<'a>> {
        // Most terms of prepared statements take this path.
        if let Term::Marker { index, ty } = self
            && let BoundValue::Bytes(bytes) = environment.bindings.get(*index)
            && bytes.len() <= FREE_BYTES
            && cost::has_plain_order(ty)
        {
            validate(ty, bytes)?;
            return Ok(TermValue::Bytes(Cow::Borrowed(bytes)));
        }
        self.evaluate_general(environment)
    }

    fn evaluate_general<'a>(&'a self, environment: &Environment<'a>) -> Result<TermValue<'a>> {
        match self {
            Term::Constant(None) => Ok(TermValue::Null),
            Term::Constant(Some(bytes)) => Ok(TermValue::Bytes(Cow::Borrowed(bytes))),
            Term::Marker { index, ty } => match environment.bindings.get(*index) {
                BoundValue::Null => Ok(TermValue::Null),
                BoundValue::Unset => Ok(TermValue::Unset),
                BoundValue::Bytes(bytes) => {
                    environment.meter.charge(cost::scan(ty, bytes.len()))?;
                    validate(ty, bytes)?;
                    Ok(TermValue::Bytes(try_normalize(ty, bytes, environment.meter)?))
                }
            },
            Term::Composite { ty, components } => {
                evaluate_composite(ty, components, false, environment)
            }
            Term::Retyped { term, ty } => match term.evaluate(environment)? {
                TermValue::Bytes(bytes) => {
                    environment.meter.charge(cost::scan(ty, bytes.len()))?;
                    validate(ty, &bytes)?;
                    let normalized = try_normalize(ty, &bytes, environment.meter)?;
                    Ok(TermValue::Bytes(Cow::Owned(normalized.into_owned())))
                }
                null_or_unset => Ok(null_or_unset),
            },
            Term::Json(column) => json_value(column, environment),
            Term::Call(call) => {
                let mut arguments = Vec::with_capacity(call.arguments.len());
                for argument in &call.arguments {
                    let value = argument.evaluate(environment)?;
                    if value == TermValue::Unset {
                        let name = call.function.name();
                        return Err(Error::invalid(format!(
                            "Invalid unset value for argument in call to function {name}"
                        )));
                    }
                    arguments.push(value);
                }
                let values: Vec<Option<&[u8]>> = arguments.iter().map(TermValue::bytes).collect();
                let Environment { now, random, meter, .. } = *environment;
                let result = call.function.call(&values, now, random, meter)?;
                Ok(result.map_or(TermValue::Null, |bytes| TermValue::Bytes(Cow::Owned(bytes))))
            }
        }
    }
}

/// Evaluates a column of an `INSERT JSON` object.
fn json_value(column: &JsonColumn, environment: &Environment<'_>) -> Result<TermValue<'static>> {
    let values = match environment.json.get() {
        Some(values) => values,
        None => {
            let parsed = json_object(&column.source, environment)?;
            environment.json.get_or_init(|| parsed)
        }
    };
    let Some(json) = values.get(&column.name) else {
        return Ok(if column.default_unset { TermValue::Unset } else { TermValue::Null });
    };
    let value = try_from_json(&column.ty, json, environment.meter);
    environment.meter.check()?;
    if column.source.dialect == Dialect::Cassandra5 && value.is_ok() {
        cassandra::values::check_json(&column.ty, json)?;
    }
    match value {
        Ok(Some(bytes)) => Ok(TermValue::Bytes(Cow::Owned(bytes))),
        Ok(None) => Ok(TermValue::Null),
        Err(error) => Err(Error::invalid(format!(
            "Error decoding JSON value for {}: {}",
            column.name, error.message
        ))),
    }
}

fn json_object(
    source: &JsonSource,
    environment: &Environment<'_>,
) -> Result<BTreeMap<String, Json>> {
    let text = source.term.evaluate(environment)?;
    let Some(bytes) = text.bytes() else {
        return Err(Error::invalid("Got null for INSERT JSON values"));
    };
    cost::charge_json(environment.meter, bytes, source.type_components)?;
    let text = String::from_utf8_lossy(bytes);
    let decode_error = |reason: &str| {
        Error::invalid(format!(
            "Could not decode JSON string as a map: {reason}. (String was: {text})"
        ))
    };
    let entries = match parse_json(&text).map_err(|error| decode_error(&error.message))? {
        Json::Object(entries) => entries,
        Json::Null => return Err(Error::invalid("Got null for INSERT JSON values")),
        _ => return Err(decode_error(&text)),
    };
    let mut values = BTreeMap::new();
    for (key, value) in entries {
        let name = key_to_identifier(&key);
        if !source.columns.contains(&name) {
            return Err(Error::invalid(format!(
                "JSON values map contains unrecognized column: {name}"
            )));
        }
        values.insert(name, value);
    }
    Ok(values)
}

/// Evaluates a collection, tuple or UDT literal. A value cannot be partially written, so an unset
/// component is an error unless `unset_is_null`.
fn evaluate_composite<'a>(
    ty: &CqlType,
    components: &'a [Term],
    unset_is_null: bool,
    environment: &Environment<'a>,
) -> Result<TermValue<'a>> {
    let mut values = Vec::with_capacity(components.len());
    for (index, component) in components.iter().enumerate() {
        match component.evaluate(environment)? {
            TermValue::Unset if !unset_is_null => return Err(unset_component_error(ty, index)),
            other => values.push(other),
        }
    }
    let values: Vec<Option<&[u8]>> = values.iter().map(TermValue::bytes).collect();
    charge_composite(ty, &values, environment.meter)?;
    Ok(TermValue::Bytes(Cow::Owned(serialize_components(ty, &values, environment.meter)?)))
}

/// Charges for serializing a composite value, whose components may all be the same large value.
pub(crate) fn charge_composite(
    ty: &CqlType,
    components: &[Option<&[u8]>],
    meter: &Meter,
) -> Result<()> {
    let bytes: usize = components.iter().map(|value| 4 + value.map_or(0, <[u8]>::len)).sum();
    meter.allocate(2 * bytes)?;
    Ok(meter.charge(cost::scan(ty, bytes))?)
}

fn unset_component_error(ty: &CqlType, index: usize) -> Error {
    let component = match ty.unfrozen() {
        CqlType::Udt(udt) => {
            let field = udt.fields.get(index).map_or("", |(name, _)| name);
            format!("field '{field}' of user defined type {}", udt.name)
        }
        CqlType::Tuple(_) => format!("tuple field number {index}"),
        _ => format!("an element of a {ty} literal"),
    };
    Error::invalid(format!("Invalid unset value for {component}"))
}

/// Serializes a composite value from its components. For a map, keys and values alternate.
pub(crate) fn serialize_components(
    ty: &CqlType,
    components: &[Option<&[u8]>],
    meter: &Meter,
) -> Result<Vec<u8>> {
    let ty = ty.unfrozen();
    match ty {
        CqlType::Tuple(_) | CqlType::Udt(_) => {
            let mut out = Vec::new();
            components
                .iter()
                .for_each(|component| serialization::put_length_prefixed(&mut out, *component));
            Ok(out)
        }
        CqlType::Vector(element, _) => {
            let mut out = Vec::new();
            for component in components {
                // An empty value would shift the fixed-width elements after it.
                let component =
                    component.filter(|bytes| !bytes.is_empty() || element.is_empty_meaningful());
                let Some(bytes) = component else {
                    return Err(Error::invalid("null is not supported inside vectors"));
                };
                serialization::put_vector_element(&mut out, element, bytes);
            }
            Ok(out)
        }
        _ => {
            let mut builder = serialization::CollectionBuilder::new();
            let is_map = matches!(ty, CqlType::Map(..));
            let mut pending_key: Option<&[u8]> = None;
            for component in components {
                let Some(bytes) = component else {
                    return Err(Error::invalid("null is not supported inside collections"));
                };
                match (is_map, pending_key.take()) {
                    (false, _) => builder.element(bytes),
                    (true, None) => pending_key = Some(bytes),
                    (true, Some(key)) => builder.entry(key, bytes),
                }
            }
            let bytes = builder.finish();
            Ok(try_normalize(ty, &bytes, meter)?.into_owned())
        }
    }
}
