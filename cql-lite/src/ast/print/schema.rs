//! Keyspace, type, index, trigger, function, aggregate and DROP statements.

use std::fmt::{Display, Formatter, Result};

use super::table::{write_renames, write_with_clause};
use super::term::write_enclosed;
use super::{
    string_literal, write_existing, write_if, write_new, write_optional, write_separated_by,
};
use crate::ast::{
    AlterKeyspace, AlterType, CreateAggregate, CreateFunction, CreateIndex, CreateKeyspace,
    CreateTrigger, CreateType, Drop, DropFunction, DropTrigger, IndexTarget, IndexTargetKind,
    TypeAlteration,
};

impl Display for CreateKeyspace {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE KEYSPACE", self.if_not_exists, &self.keyspace)?;
        write_with_clause(f, &self.properties)
    }
}

impl Display for AlterKeyspace {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "ALTER KEYSPACE", self.if_exists, &self.keyspace)?;
        write_with_clause(f, &self.properties)
    }
}

/// Writes `DROP <object_type> [IF EXISTS] name`.
pub(super) fn write_drop(
    f: &mut Formatter<'_>,
    object_type: &str,
    drop: &Drop<impl Display>,
) -> Result {
    f.write_str("DROP ")?;
    write_existing(f, object_type, drop.if_exists, &drop.name)
}

/// Writes `DROP <object_type> [IF EXISTS] name[(types)]`.
pub(super) fn write_drop_routine(
    f: &mut Formatter<'_>,
    object_type: &str,
    drop: &DropFunction,
) -> Result {
    f.write_str("DROP ")?;
    write_existing(f, object_type, drop.if_exists, &drop.name)?;
    match &drop.arguments {
        Some(arguments) => write_enclosed(f, "(", arguments, ")"),
        None => Ok(()),
    }
}

impl Display for CreateType {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE TYPE", self.if_not_exists, &self.name)?;
        f.write_str(" (")?;
        write_separated_by(f, &self.fields, ", ", |f, (name, kind)| write!(f, "{name} {kind}"))?;
        f.write_str(")")
    }
}

impl Display for AlterType {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "ALTER TYPE", self.if_exists, &self.name)?;
        write!(f, " {}", self.alteration)
    }
}

impl Display for TypeAlteration {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TypeAlteration::FieldType { field, type_name } => {
                write!(f, "ALTER {field} TYPE {type_name}")
            }
            TypeAlteration::Add { if_not_exists, field, type_name } => {
                write_new(f, "ADD", *if_not_exists, field)?;
                write!(f, " {type_name}")
            }
            TypeAlteration::Rename { if_exists, renames } => write_renames(f, *if_exists, renames),
        }
    }
}

impl Display for CreateIndex {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(if self.custom { "CREATE CUSTOM INDEX " } else { "CREATE INDEX " })?;
        write_if(f, self.if_not_exists, "IF NOT EXISTS ")?;
        if let Some(name) = &self.name {
            write!(f, "{name} ")?;
        }
        write!(f, "ON {} ", self.table)?;
        if self.partition_key.is_empty() {
            f.write_str("(")?;
        } else {
            write_enclosed(f, "((", &self.partition_key, "), ")?;
        }
        write_enclosed(f, "", &self.targets, ")")?;
        write_optional(f, " USING ", &self.class.as_deref().map(string_literal))?;
        write_with_clause(f, &self.properties)
    }
}

impl Display for IndexTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let column = &self.column;
        match self.kind {
            IndexTargetKind::Simple => column.fmt(f),
            IndexTargetKind::Values => write!(f, "values({column})"),
            IndexTargetKind::Keys => write!(f, "keys({column})"),
            IndexTargetKind::Entries => write!(f, "entries({column})"),
            IndexTargetKind::Full => write!(f, "full({column})"),
        }
    }
}

impl Display for CreateTrigger {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE TRIGGER", self.if_not_exists, &self.name)?;
        write!(f, " ON {} USING {}", self.table, string_literal(&self.class))
    }
}

impl Display for DropTrigger {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "DROP TRIGGER", self.if_exists, &self.name)?;
        write!(f, " ON {}", self.table)
    }
}

impl Display for CreateFunction {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(if self.or_replace { "CREATE OR REPLACE " } else { "CREATE " })?;
        write_new(f, "FUNCTION", self.if_not_exists, &self.name)?;
        f.write_str("(")?;
        write_separated_by(f, &self.arguments, ", ", |f, (name, kind)| write!(f, "{name} {kind}"))?;
        f.write_str(if self.called_on_null { ") CALLED" } else { ") RETURNS NULL" })?;
        let returns = &self.returns;
        let language = &self.language;
        write!(f, " ON NULL INPUT RETURNS {returns} LANGUAGE {language} AS ")?;
        if self.body.contains("$$") || self.body.ends_with('$') {
            return string_literal(&self.body).fmt(f);
        }
        write!(f, "$${}$$", self.body)
    }
}

impl Display for CreateAggregate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(if self.or_replace { "CREATE OR REPLACE " } else { "CREATE " })?;
        write_new(f, "AGGREGATE", self.if_not_exists, &self.name)?;
        write_enclosed(f, "(", &self.arguments, ")")?;
        write!(f, " SFUNC {} STYPE {}", self.state_function, self.state_type)?;
        write_optional(f, " FINALFUNC ", &self.final_function)?;
        write_optional(f, " INITCOND ", &self.initial_state)
    }
}
