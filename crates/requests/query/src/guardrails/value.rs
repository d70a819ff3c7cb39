//! Guardrails on written values: value size, collection size, element count and index term size.
//!
//! Only the statement's own values are checked, not data that is already stored.

use std::cell::RefCell;

use cql_lite::types::{CqlType, serialization};
use helenus_request::guardrails::{GuardrailConfig, Guardrails, Threshold};

use helenus_request::error::Result;
use helenus_schema::Column;

use super::Guardrail;

const COLUMN_VALUE_SIZE: Guardrail = Guardrail::new("column_value_size");
const COLLECTION_SIZE: Guardrail = Guardrail::new("collection_size");
const ITEMS: Guardrail = Guardrail::new("items_per_collection");
const STRING_TERM_SIZE: Guardrail = Guardrail::new("sai_string_term_size");
const FROZEN_TERM_SIZE: Guardrail = Guardrail::new("sai_frozen_term_size");
const VECTOR_TERM_SIZE: Guardrail = Guardrail::new("sai_vector_term_size");

/// Maximum warnings per request. A large batch could otherwise produce one per statement.
const WARNINGS_MAX: usize = 64;

/// Checks written values and collects warnings.
#[derive(Debug)]
pub(crate) struct ValueGuard<'a> {
    /// `None` if no value guardrail is enabled.
    limits: Option<&'a GuardrailConfig>,
    warnings: RefCell<Vec<String>>,
}

impl<'a> ValueGuard<'a> {
    /// Creates a guard for one request.
    pub(crate) fn new(guardrails: &'a Guardrails) -> ValueGuard<'a> {
        let limits = guardrails.checks_values.then_some(&guardrails.limits);
        ValueGuard { limits, warnings: RefCell::new(Vec::new()) }
    }

    /// Returns the collected warnings.
    pub(crate) fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }

    /// Checks a value that is assigned to a column or added to a collection.
    #[inline]
    pub(crate) fn check_value(&self, column: &Column, value: &[u8]) -> Result<()> {
        match self.limits {
            None => Ok(()),
            Some(limits) => self.check_value_slow(limits, column, value),
        }
    }

    /// Checks the size of a collection element, map key or UDT field, or of a single cell.
    #[inline]
    pub(crate) fn check_element(&self, column: &Column, value: &[u8]) -> Result<()> {
        let Some(limits) = self.limits else { return Ok(()) };
        self.check_size(COLUMN_VALUE_SIZE, limits.column_value_size, column, value.len())
    }

    /// Returns whether any value guardrail is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.limits.is_some()
    }

    /// Checks the size of a value of type `ty` that an SAI index on `column` stores.
    pub(crate) fn check_term(&self, column: &Column, ty: &CqlType, bytes: usize) -> Result<()> {
        let Some(limits) = self.limits else { return Ok(()) };
        let (guardrail, threshold) = match ty {
            CqlType::Vector(..) => (VECTOR_TERM_SIZE, limits.sai_vector_term_size),
            _ if ty.children().is_empty() => (STRING_TERM_SIZE, limits.sai_string_term_size),
            _ => (FROZEN_TERM_SIZE, limits.sai_frozen_term_size),
        };
        self.check_size(guardrail, threshold, column, bytes)
    }

    #[cold]
    fn check_value_slow(
        &self,
        limits: &GuardrailConfig,
        column: &Column,
        value: &[u8],
    ) -> Result<()> {
        let ty = &column.ty;
        let visit = |element: &[u8]| {
            if ty.is_multi_cell() { self.check_element(column, element) } else { Ok(()) }
        };
        let Some(CollectionStats { items, bytes }) = collection_stats(ty, value, &visit)? else {
            return self.check_element(column, value);
        };
        if !ty.is_multi_cell() {
            self.check_element(column, value)?;
        }
        if matches!(ty.unfrozen(), CqlType::Udt(_)) {
            return Ok(());
        }
        let name = &column.name;
        self.warn(ITEMS.check_max(limits.items_per_collection, items, |violation| {
            format!("Detected collection {name} with {items} items, this exceeds the {violation}.")
        })?);
        self.warn(COLLECTION_SIZE.check_max(limits.collection_size, bytes, |violation| {
            format!("Detected collection {name} of size {bytes}, this exceeds the {violation}.")
        })?);
        Ok(())
    }

    fn check_size(
        &self,
        guardrail: Guardrail,
        threshold: Threshold,
        column: &Column,
        bytes: usize,
    ) -> Result<()> {
        self.warn(guardrail.check_max(threshold, bytes as u64, |violation| {
            let name = &column.name;
            format!("Value of column '{name}' has size {bytes}, this exceeds the {violation}.")
        })?);
        Ok(())
    }

    fn warn(&self, warning: Option<String>) {
        let Some(warning) = warning else { return };
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < WARNINGS_MAX {
            warnings.push(warning);
        }
    }
}

/// The element count and size of a collection or UDT value.
struct CollectionStats {
    items: u64,
    /// Size of keys and values, excluding length prefixes.
    bytes: u64,
}

/// Measures a collection or multi-cell UDT, and returns `None` for other types. Calls `visit` with
/// every key, value and field.
fn collection_stats(
    ty: &CqlType,
    value: &[u8],
    visit: &dyn Fn(&[u8]) -> Result<()>,
) -> Result<Option<CollectionStats>> {
    let mut stats = CollectionStats { items: 0, bytes: 0 };
    let mut record = |items: u64, bytes: &[u8]| {
        stats.items += items;
        stats.bytes += bytes.len() as u64;
        visit(bytes)
    };
    match ty.unfrozen() {
        CqlType::List(_) => {
            for element in serialization::list_elements(value)? {
                record(1, element?)?;
            }
        }
        CqlType::Set(_) => {
            for element in serialization::set_elements(value)? {
                record(1, element?)?;
            }
        }
        CqlType::Map(..) => {
            for (key, value) in serialization::map_entries(value)? {
                record(1, key)?;
                record(0, value)?;
            }
        }
        CqlType::Udt(udt) if ty.is_multi_cell() => {
            for field in serialization::udt_fields(value, udt)?.into_iter().flatten() {
                record(1, field)?;
            }
        }
        _ => return Ok(None),
    }
    Ok(Some(stats))
}
