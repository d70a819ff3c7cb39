//! Bound values of a statement, in bind marker order.

use std::collections::BTreeMap;

use cql_lite::wire::{BoundValue, ColumnSpec, Values};

use helenus_request::error::{Error, Result};

use crate::dialect::scylla::SharedParameters;
use crate::prepared::Prepared;

/// Number of values stored without allocating.
const INLINE_CAPACITY: usize = 12;

/// Bound values, indexed by marker.
#[derive(Debug, Clone)]
pub(crate) struct Bindings<'a> {
    inline: [BoundValue<'a>; INLINE_CAPACITY],
    /// All values, if there are more than `INLINE_CAPACITY`.
    spilled: Vec<BoundValue<'a>>,
    count: usize,
    /// The size of the named values for each marker but the first that shares one.
    repeated_bytes: usize,
}

impl<'a> Bindings<'a> {
    pub(crate) const EMPTY: Bindings<'static> = Bindings {
        inline: [BoundValue::Null; INLINE_CAPACITY],
        spilled: Vec::new(),
        count: 0,
        repeated_bytes: 0,
    };

    /// Matches a request's values to the statement's markers.
    pub(crate) fn new(values: &Values<'a>, prepared: &Prepared) -> Result<Bindings<'a>> {
        let markers = &prepared.markers;
        if values.is_named() {
            return Bindings::by_name(values, markers);
        }
        if let Some(parameters) = &prepared.shared_parameters {
            return Bindings::shared(values, parameters);
        }
        if values.len() != markers.len() {
            return Err(count_mismatch(values.len(), markers.len()));
        }
        let mut bindings = Bindings::EMPTY;
        if values.len() > INLINE_CAPACITY {
            bindings.spilled.reserve(values.len());
        }
        for (_, value) in values.iter() {
            bindings.push(value);
        }
        Ok(bindings)
    }

    #[cold]
    fn shared(values: &Values<'a>, parameters: &SharedParameters) -> Result<Bindings<'a>> {
        if values.len() != parameters.specs.len() {
            return Err(count_mismatch(values.len(), parameters.specs.len()));
        }
        let values: Vec<BoundValue<'a>> = values.iter().map(|(_, value)| value).collect();
        let mut bindings = Bindings::EMPTY;
        for index in &parameters.of_markers {
            bindings.push(values[*index]);
        }
        let sent_bytes: usize = values.into_iter().map(value_bytes).sum();
        bindings.repeated_bytes = bindings.bytes() - sent_bytes;
        Ok(bindings)
    }

    /// Looks up each marker's value by name. Markers with the same name share a value.
    fn by_name(values: &Values<'a>, markers: &[ColumnSpec]) -> Result<Bindings<'a>> {
        let mut bindings = Bindings::EMPTY;
        let mut values_by_name = BTreeMap::new();
        for (name, value) in values.iter() {
            values_by_name.entry(name).or_insert((value, false));
        }
        for marker in markers {
            if let Some((value, is_used)) = values_by_name.get_mut(&Some(marker.name.as_str())) {
                if *is_used {
                    bindings.repeated_bytes += value_bytes(*value);
                }
                *is_used = true;
                bindings.push(*value);
            }
        }
        if bindings.count != markers.len() {
            return Err(count_mismatch(bindings.count, markers.len()));
        }
        Ok(bindings)
    }

    /// Adds the value of the next marker.
    pub(crate) fn push(&mut self, value: BoundValue<'a>) {
        if let Some(slot) = self.inline.get_mut(self.count)
            && self.spilled.is_empty()
        {
            *slot = value;
        } else {
            if self.spilled.is_empty() {
                self.spilled.extend_from_slice(&self.inline);
            }
            self.spilled.push(value);
        }
        self.count += 1;
    }

    /// Returns a marker's value. Every marker has one, because the counts were validated.
    pub(crate) fn get(&self, marker: usize) -> BoundValue<'a> {
        let values = if self.spilled.is_empty() { &self.inline[..] } else { &self.spilled };
        values.get(marker).copied().unwrap_or(BoundValue::Unset)
    }
}

fn value_bytes(value: BoundValue<'_>) -> usize {
    match value {
        BoundValue::Bytes(bytes) => bytes.len(),
        BoundValue::Null | BoundValue::Unset => 0,
    }
}

fn count_mismatch(values: usize, markers: usize) -> Error {
    Error::invalid(format!("there were {markers} markers(?) in CQL but {values} bound variables"))
}

/// Bound values that outlive the request buffer.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnedBindings(Vec<Option<Option<Vec<u8>>>>);

impl OwnedBindings {
    pub(crate) fn borrow(&self) -> Bindings<'_> {
        let mut bindings = Bindings::EMPTY;
        for value in &self.0 {
            bindings.push(match value {
                None => BoundValue::Unset,
                Some(None) => BoundValue::Null,
                Some(Some(bytes)) => BoundValue::Bytes(bytes),
            });
        }
        bindings
    }
}

impl Bindings<'_> {
    /// Returns the total size of the values. One that several markers share counts for each.
    pub(crate) fn bytes(&self) -> usize {
        (0..self.count).map(|marker| value_bytes(self.get(marker))).sum()
    }

    /// Returns the size of the values as the client sent them, with a shared one counted once.
    pub(crate) fn sent_bytes(&self) -> usize {
        self.bytes() - self.repeated_bytes
    }

    pub(crate) fn to_owned(&self) -> OwnedBindings {
        let to_owned_value = |value: BoundValue<'_>| match value {
            BoundValue::Unset => None,
            BoundValue::Null => Some(None),
            BoundValue::Bytes(bytes) => Some(Some(bytes.to_vec())),
        };
        OwnedBindings((0..self.count).map(|marker| to_owned_value(self.get(marker))).collect())
    }
}
