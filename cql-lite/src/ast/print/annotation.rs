//! Comments and security labels.

use std::fmt::{Display, Formatter, Result};

use super::{string_literal, write_optional};
use crate::ast::{Annotate, AnnotationTarget};

impl Display for Annotate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(self.kind.keywords())?;
        write_optional(f, " FOR ", &self.provider)?;
        write!(f, " ON {} IS ", self.target)?;
        match &self.text {
            Some(text) => string_literal(text).fmt(f),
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
