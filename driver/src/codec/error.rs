//! The messages of failed conversions.

use std::any::type_name;
use std::fmt;

use crate::ColumnSpec;

/// The reason why a value cannot be converted. The driver adds the column and both types.
#[derive(Debug)]
pub struct ConversionError {
    /// `None` if the two types say it all.
    reason: Option<Box<str>>,
}

impl ConversionError {
    /// Creates an error about one value.
    #[cold]
    pub fn new(reason: impl fmt::Display) -> Self {
        Self { reason: Some(reason.to_string().into()) }
    }

    /// Creates the error for a CQL type that never converts to or from the Rust type.
    #[must_use]
    pub fn wrong_type() -> Self {
        Self { reason: None }
    }

    /// Creates the error for a field of a struct that has no column.
    #[must_use]
    pub fn missing(name: &str) -> Self {
        Self::new(format!("the result has no `{name}`"))
    }

    pub(super) fn malformed() -> Self {
        Self::new("the value is empty or malformed")
    }

    pub(super) fn out_of_range() -> Self {
        Self::new("the value is out of range")
    }

    #[cold]
    pub(super) fn binding(self, rust_type: &str, column: &ColumnSpec) -> Self {
        let ColumnSpec { name, ty } = column;
        let rust_type = without_paths(rust_type);
        self.context(&format!("cannot bind Rust type {rust_type} to `{name}` of CQL type {ty}"))
    }

    #[cold]
    pub(crate) fn reading<T>(self, column: &ColumnSpec) -> Self {
        let ColumnSpec { name, ty } = column;
        let rust_type = without_paths(type_name::<T>());
        self.context(&format!("cannot read `{name}` of CQL type {ty} as Rust type {rust_type}"))
    }

    fn context(self, context: &str) -> Self {
        match self.reason {
            Some(reason) => Self::new(format!("{context}: {reason}")),
            None => Self::new(context),
        }
    }
}

/// Shortens `alloc::vec::Vec<alloc::string::String>` to `Vec<String>`.
fn without_paths(rust_type: &str) -> String {
    let paths = rust_type.split_inclusive(|c: char| !c.is_alphanumeric() && !"_:{}".contains(c));
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}

impl fmt::Display for ConversionError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.reason.as_deref().unwrap_or("the Rust and CQL types do not match"))
    }
}

impl std::error::Error for ConversionError {}
