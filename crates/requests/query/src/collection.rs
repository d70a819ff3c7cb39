//! Iteration over serialized collections of any kind.

use cql_lite::types::{CqlType, serialization};
use helenus_request::error::Result;

/// An element of a list or set, or a key of a map with its value.
type Entry<'a> = (&'a [u8], Option<&'a [u8]>);

/// Returns the entries of a value of type `ty`. There are none if that is not a collection.
pub(crate) fn entries<'a>(
    ty: &CqlType,
    bytes: &'a [u8],
) -> Result<impl Iterator<Item = Result<Entry<'a>>>> {
    let (elements, pairs) = match ty.unfrozen() {
        CqlType::List(_) => (Some(serialization::list_elements(bytes)?), Vec::new()),
        CqlType::Set(_) => (Some(serialization::set_elements(bytes)?), Vec::new()),
        CqlType::Map(..) => (None, serialization::map_entries(bytes)?),
        _ => (None, Vec::new()),
    };
    let elements = elements.into_iter().flatten().map(|element| Ok((element?, None)));
    Ok(elements.chain(pairs.into_iter().map(|(key, value)| Ok((key, Some(value))))))
}
