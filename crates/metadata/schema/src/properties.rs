//! Untyped `WITH` properties: `name = 'value'` or `name = {…}`.
//!
//! The getters use the error messages of Cassandra's `PropertyDefinitions`.

use std::collections::BTreeMap;

use crate::error::{Result, SchemaError};

/// The unparsed value of a property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Property {
    /// A constant.
    Text(String),
    /// A map literal of constants.
    Map(BTreeMap<String, String>),
}

/// The properties of one statement, by lower-case name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties(BTreeMap<String, Property>);

impl Properties {
    /// Adds a property. Fails on a duplicate name.
    pub fn add(&mut self, name: &str, value: Property) -> Result<()> {
        let name = name.to_lowercase();
        if self.0.contains_key(&name) {
            return Err(SchemaError::DuplicateProperty(name));
        }
        self.0.insert(name, value);
        Ok(())
    }

    /// Removes a property.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Moves a property, if it is present, into a set of its own.
    pub(crate) fn take(&mut self, name: &str) -> Properties {
        Properties(self.0.remove_entry(name).into_iter().collect())
    }

    /// Returns whether there are no properties.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the property is present.
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the property names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Rejects any name that is not in `known`.
    pub fn check_names(&self, known: &[&str]) -> Result<()> {
        match self.names().find(|name| !known.contains(name)) {
            Some(name) => Err(SchemaError::UnknownProperty(name.to_owned())),
            None => Ok(()),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Property> {
        self.0.get(name)
    }

    /// Returns the entries of a property, if it is present and is a map.
    pub(crate) fn map_mut(&mut self, name: &str) -> Option<&mut BTreeMap<String, String>> {
        match self.0.get_mut(name)? {
            Property::Map(map) => Some(map),
            Property::Text(_) => None,
        }
    }

    /// Returns a property as a string.
    pub fn text(&self, name: &str) -> Result<Option<&str>> {
        match self.0.get(name) {
            None => Ok(None),
            Some(Property::Text(text)) => Ok(Some(text)),
            Some(Property::Map(_)) => Err(SchemaError::MalformedProperty(format!(
                "Invalid value for property '{name}'. It should be a string"
            ))),
        }
    }

    /// Returns a property as a map.
    pub fn map(&self, name: &str) -> Result<Option<&BTreeMap<String, String>>> {
        match self.0.get(name) {
            None => Ok(None),
            Some(Property::Map(map)) => Ok(Some(map)),
            Some(Property::Text(_)) => Err(SchemaError::MalformedProperty(format!(
                "Invalid value for property '{name}'. It should be a map."
            ))),
        }
    }

    /// Returns a property as a boolean.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>> {
        self.text(name)?.map(|text| parse_boolean(name, text)).transpose()
    }

    /// Returns a property as a 32-bit integer.
    pub fn int(&self, name: &str) -> Result<Option<i32>> {
        self.number(name, "integer")
    }

    /// Returns a property as a floating-point number.
    pub fn double(&self, name: &str) -> Result<Option<f64>> {
        self.number(name, "double")
    }

    fn number<T: std::str::FromStr>(&self, name: &str, kind: &str) -> Result<Option<T>> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let message = || format!("Invalid {kind} value {text} for '{name}'");
        text.parse().map(Some).map_err(|_| SchemaError::MalformedProperty(message()))
    }
}

fn parse_boolean(name: &str, text: &str) -> Result<bool> {
    match text.to_lowercase().as_str() {
        "1" | "true" | "yes" => Ok(true),
        "0" | "false" | "no" => Ok(false),
        _ => Err(SchemaError::MalformedProperty(format!(
            "Invalid boolean value {text} for '{name}'. Positive values can be '1', 'true' or \
             'yes'. Negative values can be '0', 'false' or 'no'."
        ))),
    }
}
