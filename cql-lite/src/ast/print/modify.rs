//! INSERT, UPDATE, DELETE, BATCH and TRUNCATE.

use std::fmt::{Display, Formatter, Result};

use super::term::{write_enclosed, write_where_clause};
use super::{write_clause, write_if, write_optional, write_separated};
use crate::ast::{
    Assignment, AssignmentOperation, Attribute, Attributes, Batch, Delete, DeleteTarget, Insert,
    InsertSource, JsonDefault, Modification, Truncate, Update,
};
use crate::wire::BatchKind;

impl Display for Attributes {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_clause(f, " USING ", &self.list, " AND ")
    }
}

impl Display for Attribute {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Attribute::Timestamp(term) => write!(f, "TIMESTAMP {term}"),
            Attribute::Ttl(term) => write!(f, "TTL {term}"),
            Attribute::Timeout(term) => write!(f, "TIMEOUT {term}"),
        }
    }
}

impl Display for Insert {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "INSERT INTO {} {}", self.table, self.source)?;
        write_if(f, self.if_not_exists, " IF NOT EXISTS")?;
        self.attributes.fmt(f)
    }
}

impl Display for InsertSource {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            InsertSource::Values { columns, values } => {
                write_enclosed(f, "(", columns, ") VALUES ")?;
                write_enclosed(f, "(", values, ")")
            }
            InsertSource::Json { value, default } => {
                write!(f, "JSON {value}")?;
                write_if(f, *default == JsonDefault::Unset, " DEFAULT UNSET")
            }
        }
    }
}

impl Display for Update {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "UPDATE {}{} SET ", self.table, self.attributes)?;
        write_separated(f, &self.assignments, ", ")?;
        write_where_clause(f, &self.relations)?;
        write_optional(f, " ", &self.condition)
    }
}

impl Display for Assignment {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let column = &self.column;
        match &self.operation {
            AssignmentOperation::Set(term) => write!(f, "{column} = {term}"),
            AssignmentOperation::Add(term) => write!(f, "{column} += {term}"),
            AssignmentOperation::Subtract(term) => write!(f, "{column} -= {term}"),
            AssignmentOperation::Prepend(term) => write!(f, "{column} = {term} + {column}"),
            AssignmentOperation::SetElement { key, value } => {
                write!(f, "{column}[{key}] = {value}")
            }
            AssignmentOperation::SetField { field, value } => {
                write!(f, "{column}.{field} = {value}")
            }
        }
    }
}

impl Display for Delete {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("DELETE ")?;
        write_separated(f, &self.targets, ", ")?;
        write_if(f, !self.targets.is_empty(), " ")?;
        write!(f, "FROM {}{}", self.table, self.attributes)?;
        write_where_clause(f, &self.relations)?;
        write_optional(f, " ", &self.condition)
    }
}

impl Display for DeleteTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}{}", self.column, self.part)
    }
}

impl Display for Batch {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self.kind {
            BatchKind::Logged => "BEGIN BATCH",
            BatchKind::Unlogged => "BEGIN UNLOGGED BATCH",
            BatchKind::Counter => "BEGIN COUNTER BATCH",
        })?;
        self.attributes.fmt(f)?;
        for statement in &self.statements {
            write!(f, " {statement};")?;
        }
        f.write_str(" APPLY BATCH")
    }
}

impl Display for Modification {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Modification::Insert(insert) => insert.fmt(f),
            Modification::Update(update) => update.fmt(f),
            Modification::Delete(delete) => delete.fmt(f),
        }
    }
}

impl Display for Truncate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "TRUNCATE TABLE {}", self.table)?;
        write_optional(f, " USING TIMEOUT ", &self.timeout)
    }
}
