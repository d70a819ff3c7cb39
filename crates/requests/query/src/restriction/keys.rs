//! Evaluates partition key restrictions to partition keys or a token range.

use std::cmp::Ordering;

use cql_lite::types::order::sorted_groups;
use cql_lite::types::partition_key;
use helenus_platform::codec::Reader;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::murmur3;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;
use helenus_storage::model::{PartitionBound, PartitionKey, Slice, Token};

use super::{
    KeyComponentRestriction, TokenBounds, charge_product, null_value_error, required_value,
};
use crate::dialect::scylla::has_null;
use crate::term::{Environment, Term};

/// Builds a partition key, computing its token.
pub fn decorate_key(bytes: &[u8]) -> PartitionKey {
    PartitionKey { token: Token(murmur3::token(bytes)), key: Slice::copy(bytes) }
}

/// Validates a single-component key as Cassandra does.
#[inline]
pub(crate) fn check_single_component_key(bytes: &[u8]) -> Result<()> {
    if bytes.is_empty() {
        return Err(Error::invalid("Key may not be empty"));
    }
    if bytes.len() > partition_key::PARTITION_KEY_BYTES_MAX {
        let error = partition_key::PartitionKeyError::TooLong(bytes.len());
        return Err(Error::invalid(error.to_string()));
    }
    Ok(())
}

/// Builds a partition key from its components.
fn compose_key(components: &[&[u8]], allows_empty: bool) -> Result<PartitionKey> {
    if let [single] = components
        && !(allows_empty && single.is_empty())
    {
        check_single_component_key(single)?;
    }
    let bytes = partition_key::compose(components);
    Ok(decorate_key(&bytes.map_err(|error| Error::invalid(error.to_string()))?))
}

/// Returns the selected partition keys, deduplicated and sorted by component type, which is the
/// order in which Cassandra reads them.
pub(crate) fn partition_keys(
    table: &Table,
    restrictions: &[KeyComponentRestriction],
    environment: &Environment<'_>,
) -> Result<Vec<PartitionKey>> {
    if let ([KeyComponentRestriction::Equal(term)], [column]) =
        (restrictions, table.partition_key.as_slice())
    {
        let bytes = required_value(term, &column.name, environment)?;
        check_single_component_key(&bytes)?;
        return Ok(vec![decorate_key(&bytes)]);
    }
    combine_keys(table, restrictions, environment, false)
}

/// Like [`partition_keys`], for a read. ScyllaDB's finds nothing for null, and takes an empty key.
#[inline(always)]
pub(crate) fn read_partition_keys(
    table: &Table,
    restrictions: &[KeyComponentRestriction],
    dialect: Dialect,
    environment: &Environment<'_>,
) -> Result<Vec<PartitionKey>> {
    match dialect {
        Dialect::ScyllaDb => combine_keys(table, restrictions, environment, true),
        Dialect::Helenus | Dialect::Cassandra5 => partition_keys(table, restrictions, environment),
    }
}

fn combine_keys(
    table: &Table,
    restrictions: &[KeyComponentRestriction],
    environment: &Environment<'_>,
    is_lenient: bool,
) -> Result<Vec<PartitionKey>> {
    let mut keys: Vec<Vec<Vec<u8>>> = vec![Vec::new()];
    for (restriction, column) in restrictions.iter().zip(&table.partition_key) {
        let mut values = match restriction {
            KeyComponentRestriction::Equal(term) if is_lenient && has_null([term], environment) => {
                Vec::new()
            }
            KeyComponentRestriction::In(values) if is_lenient => {
                values.evaluate(environment, &column.name)?.into_iter().flatten().collect()
            }
            KeyComponentRestriction::Equal(term) => {
                vec![required_value(term, &column.name, environment)?.into_owned()]
            }
            KeyComponentRestriction::In(values) => {
                let values = values.evaluate(environment, &column.name)?.into_iter();
                let non_null_values =
                    values.map(|value| value.ok_or_else(|| null_value_error(&column.name)));
                non_null_values.collect::<Result<Vec<_>>>()?
            }
        };
        if values.is_empty() {
            return Ok(Vec::new());
        }
        // Equal decimals can have different encodings, which are distinct partitions.
        if values.len() > 1 {
            let unsorted: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();
            let mut sorted = Vec::with_capacity(values.len());
            for equal in sorted_groups(&column.ty, &unsorted, environment.meter)?.iter() {
                let start = sorted.len();
                sorted.extend(equal.iter().map(|index| std::mem::take(&mut values[*index])));
                sorted[start..].sort();
            }
            sorted.dedup();
            values = sorted;
        }
        // A view's partition key may have a descending clustering column of its base table.
        if column.descending {
            values.reverse();
        }
        let prefix_sizes = keys.iter().map(|key| key.iter().map(Vec::len).sum());
        charge_product(prefix_sizes, values.iter().map(Vec::len), "partitions", environment)?;
        let extended_keys = keys.iter().flat_map(|key| {
            values.iter().map(|value| {
                let mut key = key.clone();
                key.push(value.clone());
                key
            })
        });
        keys = extended_keys.collect();
    }
    let composed_keys = keys.iter().map(|components| {
        let components: Vec<&[u8]> = components.iter().map(Vec::as_slice).collect();
        compose_key(&components, is_lenient)
    });
    composed_keys.collect()
}

/// Retains the keys whose tokens are within `bounds`.
pub(crate) fn retain_within(
    keys: &mut Vec<PartitionKey>,
    bounds: &TokenBounds,
    environment: &Environment<'_>,
) -> Result<()> {
    for (bound, required_ordering) in
        [(&bounds.lower, Ordering::Greater), (&bounds.upper, Ordering::Less)]
    {
        if let Some((term, inclusive)) = bound {
            let token = token_value(term, environment)?;
            keys.retain(|key| {
                key.token.cmp(&token) == required_ordering || (*inclusive && key.token == token)
            });
        }
    }
    Ok(())
}

/// Returns the bounds of a range scan, or `None` if the range is empty.
pub(crate) fn token_range(
    bounds: &TokenBounds,
    environment: &Environment<'_>,
) -> Result<Option<(PartitionBound, PartitionBound)>> {
    let start = match &bounds.lower {
        None => PartitionBound::Min,
        Some((term, inclusive)) => match (token_value(term, environment)?, *inclusive) {
            #[cfg(feature = "fault-injection")]
            (token, false) if InjectedFault::RangeOmitsEmptyKey.is_active() => {
                PartitionBound::After(token)
            }
            // As a lower bound, the minimum token means the start of the ring, so that ranges
            // `(start, end]` can cover the empty key of a view, which has that token.
            (Token(i64::MIN), _) => PartitionBound::Min,
            (token, true) => PartitionBound::Before(token),
            (token, false) => PartitionBound::After(token),
        },
    };
    let end = match &bounds.upper {
        None => PartitionBound::Max,
        Some((term, inclusive)) => match (token_value(term, environment)?, *inclusive) {
            // As an upper bound, the minimum token means the end of the ring. Drivers express
            // the last token range this way.
            (Token(i64::MIN), _) => PartitionBound::Max,
            (token, true) => PartitionBound::After(token),
            (token, false) => PartitionBound::Before(token),
        },
    };
    Ok((start < end).then_some((start, end)))
}

fn token_value(term: &Term, environment: &Environment<'_>) -> Result<Token> {
    let bytes = required_value(term, "partition key token", environment)?;
    let token = Reader::new(&bytes).i64_be();
    token.map(Token).map_err(|_| Error::invalid("Invalid empty value for a token"))
}
