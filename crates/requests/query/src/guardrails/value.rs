//! Guardrails on written values: value size, collection size, element count and index term size.
//!
//! Only the statement's own values are checked, not data that is already stored.

use std::cell::RefCell;

use cql_lite::types::{CqlType, serialization};
use helenus_request::guardrails::{GuardrailConfig, Guardrails, Threshold};

use helenus_request::error::Result;
use helenus_schema::Column;

use super::Guardrail;
use crate::collection::entries;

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
        if let CqlType::Udt(udt) = ty {
            let mut fields = serialization::udt_fields(value, udt)?.into_iter().flatten();
            return fields.try_for_each(|field| self.check_element(column, field));
        }
        if !ty.is_collection() {
            return self.check_element(column, value);
        }
        let mut items = 0;
        // The size of keys and values, excluding length prefixes.
        let mut bytes = 0;
        for entry in entries(ty, value)? {
            let (key, value) = entry?;
            items += 1;
            for element in [key].into_iter().chain(value) {
                bytes += element.len() as u64;
                if ty.is_multi_cell() {
                    self.check_element(column, element)?;
                }
            }
        }
        if !ty.is_multi_cell() {
            self.check_element(column, value)?;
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
