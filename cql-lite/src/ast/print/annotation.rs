//! Comments and security labels.

use std::fmt::{Display, Formatter, Result};

use super::write_string_literal;
use crate::ast::{Annotate, AnnotationTarget};

impl Display for Annotate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(self.kind.keywords())?;
        if let Some(provider) = &self.provider {
            write!(f, " FOR {provider}")?;
        }
        write!(f, " ON {} IS ", self.target)?;
        match &self.text {
            Some(text) => write_string_literal(f, text),
            None => f.write_str("NULL"),
        }
    }
}

impl Display for AnnotationTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            AnnotationTarget::Keyspace(keyspace) => write!(f, "KEYSPACE {keyspace}"),
            AnnotationTarget::Table(table) => write!(f, "TABLE {table}"),
            AnnotationTarget::Column(table, column) => write!(f, "COLUMN {table}.{column}"),
            AnnotationTarget::Type(user_type) => write!(f, "TYPE {user_type}"),
            AnnotationTarget::Field(user_type, field) => write!(f, "FIELD {user_type}.{field}"),
        }
    }
}
