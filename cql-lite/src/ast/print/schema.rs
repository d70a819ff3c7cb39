//! Keyspace, type, index, trigger, function, aggregate and DROP statements.

use std::fmt::{Display, Formatter, Result};

use super::table::write_with_clause;
use super::term::write_enclosed;
use super::{write_if, write_separated_by, write_string_literal};
use crate::ast::{
    AlterKeyspace, AlterType, CreateAggregate, CreateFunction, CreateIndex, CreateKeyspace,
    CreateTrigger, CreateType, Drop, DropFunction, DropTrigger, IndexTarget, IndexTargetKind,
    TypeAlteration,
};

const IF_EXISTS: &str = "IF EXISTS ";
const IF_NOT_EXISTS: &str = "IF NOT EXISTS ";

impl Display for CreateKeyspace {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE KEYSPACE ")?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        self.keyspace.fmt(f)?;
        write_with_clause(f, &self.properties)
    }
}

impl Display for AlterKeyspace {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("ALTER KEYSPACE ")?;
        write_if(f, self.if_exists, IF_EXISTS)?;
        self.keyspace.fmt(f)?;
        write_with_clause(f, &self.properties)
    }
}

/// Writes `DROP <object_type> [IF EXISTS] name`.
pub(super) fn write_drop(
    f: &mut Formatter<'_>,
    object_type: &str,
    drop: &Drop<impl Display>,
) -> Result {
    write!(f, "DROP {object_type} ")?;
    write_if(f, drop.if_exists, IF_EXISTS)?;
    drop.name.fmt(f)
}

/// Writes `DROP <object_type> [IF EXISTS] name[(types)]`.
pub(super) fn write_drop_routine(
    f: &mut Formatter<'_>,
    object_type: &str,
    drop: &DropFunction,
) -> Result {
    write!(f, "DROP {object_type} ")?;
    write_if(f, drop.if_exists, IF_EXISTS)?;
    drop.name.fmt(f)?;
    match &drop.arguments {
        Some(arguments) => write_enclosed(f, "(", arguments, ")"),
        None => Ok(()),
    }
}

impl Display for CreateType {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE TYPE ")?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        write!(f, "{} (", self.name)?;
        write_separated_by(f, &self.fields, ", ", |f, (name, kind)| write!(f, "{name} {kind}"))?;
        f.write_str(")")
    }
}

impl Display for AlterType {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("ALTER TYPE ")?;
        write_if(f, self.if_exists, IF_EXISTS)?;
        write!(f, "{} {}", self.name, self.alteration)
    }
}

impl Display for TypeAlteration {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TypeAlteration::FieldType { field, type_name } => {
                write!(f, "ALTER {field} TYPE {type_name}")
            }
            TypeAlteration::Add { if_not_exists, field, type_name } => {
                f.write_str("ADD ")?;
                write_if(f, *if_not_exists, IF_NOT_EXISTS)?;
                write!(f, "{field} {type_name}")
            }
            TypeAlteration::Rename { if_exists, renames } => {
                f.write_str("RENAME ")?;
                write_if(f, *if_exists, IF_EXISTS)?;
                write_separated_by(f, renames, " AND ", |f, (from, to)| write!(f, "{from} TO {to}"))
            }
        }
    }
}

impl Display for CreateIndex {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(if self.custom { "CREATE CUSTOM INDEX " } else { "CREATE INDEX " })?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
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
        if let Some(class) = &self.class {
            f.write_str(" USING ")?;
            write_string_literal(f, class)?;
        }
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
        f.write_str("CREATE TRIGGER ")?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        write!(f, "{} ON {} USING ", self.name, self.table)?;
        write_string_literal(f, &self.class)
    }
}

impl Display for DropTrigger {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("DROP TRIGGER ")?;
        write_if(f, self.if_exists, IF_EXISTS)?;
        write!(f, "{} ON {}", self.name, self.table)
    }
}

impl Display for CreateFunction {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE ")?;
        write_if(f, self.or_replace, "OR REPLACE ")?;
        f.write_str("FUNCTION ")?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        write!(f, "{}(", self.name)?;
        write_separated_by(f, &self.arguments, ", ", |f, (name, kind)| write!(f, "{name} {kind}"))?;
        f.write_str(if self.called_on_null { ") CALLED" } else { ") RETURNS NULL" })?;
        let returns = &self.returns;
        let language = &self.language;
        write!(f, " ON NULL INPUT RETURNS {returns} LANGUAGE {language} AS ")?;
        if self.body.contains("$$") || self.body.ends_with('$') {
            return write_string_literal(f, &self.body);
        }
        write!(f, "$${}$$", self.body)
    }
}

impl Display for CreateAggregate {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE ")?;
        write_if(f, self.or_replace, "OR REPLACE ")?;
        f.write_str("AGGREGATE ")?;
        write_if(f, self.if_not_exists, IF_NOT_EXISTS)?;
        self.name.fmt(f)?;
        write_enclosed(f, "(", &self.arguments, ")")?;
        write!(f, " SFUNC {} STYPE {}", self.state_function, self.state_type)?;
        if let Some(function) = &self.final_function {
            write!(f, " FINALFUNC {function}")?;
        }
        match &self.initial_state {
            Some(term) => write!(f, " INITCOND {term}"),
            None => Ok(()),
        }
    }
}
