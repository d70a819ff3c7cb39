//! Functions over the elements of one collection.

use super::ScalarFunction;
use super::aggregates::{AggregateFunction, Aggregation};
use crate::types::error::ValueError;
use crate::types::serialization::{self, CollectionBuilder};
use crate::types::{CqlType, fixed};

/// Describes the argument type that a collection function requires, or returns `None` for other
/// names.
pub(super) fn expected_argument(name: &str) -> Option<&'static str> {
    Some(match name {
        "map_keys" | "map_values" => "map",
        "collection_count" => "collection",
        "collection_min" | "collection_max" => "set or list",
        "collection_sum" | "collection_avg" => "numeric set/list",
        _ => return None,
    })
}

/// Returns the collection function `name` for type `ty`, or `None` if it does not accept that type.
pub(super) fn function(name: &str, ty: &CqlType) -> Option<ScalarFunction> {
    match (name, ty.unfrozen()) {
        ("map_keys", CqlType::Map(key, _)) => {
            let result = CqlType::Set(key.clone()).frozen();
            Some(map_projection(name, ty, result, true))
        }
        ("map_values", CqlType::Map(_, value)) => {
            let result = CqlType::List(value.clone()).frozen();
            Some(map_projection(name, ty, result, false))
        }
        ("collection_count", CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..)) => {
            let collection = ty.clone();
            Some(ScalarFunction::unary(name, ty.clone(), CqlType::Int, move |bytes| {
                let count = match collection.unfrozen() {
                    CqlType::Map(..) => serialization::map_elements(bytes)?.remaining() / 2,
                    _ => serialization::list_elements(bytes)?.remaining(),
                };
                Ok(Some(fixed::from_i32(count as i32)))
            }))
        }
        (_, CqlType::List(element) | CqlType::Set(element)) => {
            let aggregation = Aggregation::from_name(name.strip_prefix("collection_")?)?;
            aggregate(name, ty, AggregateFunction::new(aggregation, Some(element))?)
        }
        _ => None,
    }
}

fn map_projection(name: &str, ty: &CqlType, result: CqlType, keys: bool) -> ScalarFunction {
    ScalarFunction::unary(name, ty.clone(), result, move |bytes| {
        let mut builder = CollectionBuilder::new();
        for (key, value) in serialization::map_entries(bytes)? {
            builder.element(if keys { key } else { value });
        }
        Ok(Some(builder.finish()))
    })
}

fn aggregate(name: &str, ty: &CqlType, function: AggregateFunction) -> Option<ScalarFunction> {
    let result = function.returns.clone();
    Some(ScalarFunction::unary(name, ty.clone(), result, move |bytes| {
        let mut state = function.accumulator();
        // The lists of `ttl` and `writetime` can contain nulls.
        for element in serialization::nullable_list_elements(bytes)? {
            state.add(element)?;
        }
        // The error of an aggregate suggests a cast, but a collection has none.
        state.result().map_err(|_| {
            ValueError::invalid(format!(
                "The sum of a collection overflows the type {}; select the collection and add its \
                 elements in the client, or store them in a wider type",
                function.returns
            ))
        })
    }))
}
