//! Tables, views and properties.

use std::fmt::{Display, Formatter, Result};

use super::term::{write_enclosed, write_entries, write_where_clause};
use super::{
    write_clause, write_existing, write_if, write_new, write_optional, write_separated,
    write_separated_by,
};
use crate::ast::{
    AlterTable, AlterView, ColumnConstraint, ColumnDefinition, ColumnMask, CopiedPart, CreateTable,
    CreateTableLike, CreateView, Identifier, Literal, MapLiteral, PrimaryKey, Property,
    PropertyValue, TableAlteration, TableOption,
};

impl Display for Property {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{} = {}", self.name, self.value)
    }
}

impl Display for PropertyValue {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            PropertyValue::Literal(literal) => literal.fmt(f),
            PropertyValue::Keyword(keyword) => keyword.fmt(f),
            PropertyValue::Map(map) => map.fmt(f),
            PropertyValue::RackLists { constants, racks } => {
                f.write_str("{")?;
                for (key, value) in &constants.entries {
                    write!(f, "{key}: {value}, ")?;
                }
                write_separated_by(f, racks, ", ", |f, (datacenter, racks)| {
                    write!(f, "{datacenter}: ")?;
                    write_enclosed(f, "[", racks, "]")
                })?;
                f.write_str("}")
            }
        }
    }
}

impl Display for MapLiteral<Literal> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_entries(f, &self.entries)
    }
}

/// Writes ` WITH a AND b`, or nothing if `options` is empty.
pub(super) fn write_with_clause<T: Display>(f: &mut Formatter<'_>, options: &[T]) -> Result {
    write_clause(f, " WITH ", options, " AND ")
}

impl Display for TableOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TableOption::Property(property) => property.fmt(f),
            TableOption::CompactStorage(_) => f.write_str("COMPACT STORAGE"),
            TableOption::ClusteringOrder { columns, .. } => {
                f.write_str("CLUSTERING ORDER BY (")?;
                write_separated_by(f, columns, ", ", |f, (column, direction)| {
                    write!(f, "{column} {direction}")
                })?;
                f.write_str(")")
            }
        }
    }
}

impl Display for CreateTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE TABLE", self.if_not_exists, &self.table)?;
        f.write_str(" (")?;
        write_separated(f, &self.columns, ", ")?;
        write_if(f, !self.columns.is_empty() && !self.primary_keys.is_empty(), ", ")?;
        write_separated(f, &self.primary_keys, ", ")?;
        f.write_str(")")?;
        write_with_clause(f, &self.options)
    }
}

impl Display for CreateTableLike {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE TABLE", self.if_not_exists, &self.table)?;
        write!(f, " LIKE {}", self.source)?;
        let parts = self.parts.iter().map(ToString::to_string);
        let properties = self.properties.iter().map(ToString::to_string);
        write_with_clause(f, &parts.chain(properties).collect::<Vec<_>>())
    }
}

impl Display for CopiedPart {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self {
            CopiedPart::Indexes => "INDEXES",
            CopiedPart::Comments => "COMMENTS",
            CopiedPart::SecurityLabels => "SECURITY LABELS",
        })
    }
}

impl Display for ColumnConstraint {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            ColumnConstraint::NotNull => f.write_str("NOT NULL"),
            ColumnConstraint::Compare { column, operator, value } => {
                write!(f, "{column} {} {value}", operator.symbol())
            }
            ColumnConstraint::Function { name, arguments, comparison } => {
                name.fmt(f)?;
                write_enclosed(f, "(", arguments, ")")?;
                match comparison {
                    Some((operator, value)) => write!(f, " {} {value}", operator.symbol()),
                    None => Ok(()),
                }
            }
        }
    }
}

impl Display for ColumnDefinition {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{} {}", self.name, self.type_name)?;
        write_if(f, self.is_static, " STATIC")?;
        write_if(f, self.not_null, " NOT NULL")?;
        write_optional(f, " ", &self.mask)?;
        write_clause(f, " CHECK ", &self.constraints, " AND ")?;
        write_if(f, self.primary_key, " PRIMARY KEY")
    }
}

impl Display for ColumnMask {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match &self.function {
            None => f.write_str("MASKED WITH DEFAULT"),
            Some(function) => {
                write!(f, "MASKED WITH {function}")?;
                write_enclosed(f, "(", &self.arguments, ")")
            }
        }
    }
}

impl Display for PrimaryKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("PRIMARY KEY (")?;
        write_one_or_parenthesized(f, &self.partition)?;
        write_clause(f, ", ", &self.clustering, ", ")?;
        f.write_str(")")
    }
}

impl Display for AlterTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "ALTER TABLE", self.if_exists, &self.table)?;
        write!(f, " {}", self.alteration)
    }
}

impl Display for TableAlteration {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            TableAlteration::ColumnType { column, type_name } => {
                write!(f, "ALTER {column} TYPE {type_name}")
            }
            TableAlteration::Mask { if_exists, column, mask } => {
                write_existing(f, "ALTER", *if_exists, column)?;
                match mask {
                    Some(mask) => write!(f, " {mask}"),
                    None => f.write_str(" DROP MASKED"),
                }
            }
            TableAlteration::Check { if_exists, column, constraints } => {
                write_existing(f, "ALTER", *if_exists, column)?;
                write_if(f, constraints.is_empty(), " DROP CHECK")?;
                write_clause(f, " CHECK ", constraints, " AND ")
            }
            TableAlteration::Add { if_not_exists, columns } => {
                f.write_str("ADD ")?;
                write_if(f, *if_not_exists, "IF NOT EXISTS ")?;
                write_one_or_parenthesized(f, columns)
            }
            TableAlteration::Drop { if_exists, columns, timestamp } => {
                f.write_str("DROP ")?;
                write_if(f, *if_exists, "IF EXISTS ")?;
                write_one_or_parenthesized(f, columns)?;
                write_optional(f, " USING TIMESTAMP ", timestamp)
            }
            TableAlteration::Rename { if_exists, renames } => write_renames(f, *if_exists, renames),
            TableAlteration::DropCompactStorage => f.write_str("DROP COMPACT STORAGE"),
            TableAlteration::Properties(properties) => {
                f.write_str("WITH ")?;
                write_separated(f, properties, " AND ")
            }
        }
    }
}

/// Writes `a` for one element, and `(a, b)` otherwise.
fn write_one_or_parenthesized<T: Display>(f: &mut Formatter<'_>, list: &[T]) -> Result {
    match list {
        [single] => single.fmt(f),
        elements => write_enclosed(f, "(", elements, ")"),
    }
}

impl Display for CreateView {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE MATERIALIZED VIEW", self.if_not_exists, &self.view)?;
        write!(f, " AS SELECT {} FROM {}", self.selection, self.base_table)?;
        write_where_clause(f, &self.relations)?;
        write!(f, " {}", self.primary_key)?;
        write_with_clause(f, &self.options)
    }
}

impl Display for AlterView {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "ALTER MATERIALIZED VIEW", self.if_exists, &self.view)?;
        write_with_clause(f, &self.properties)
    }
}

/// Writes `RENAME [IF EXISTS] a TO b AND …`.
pub(super) fn write_renames(
    f: &mut Formatter<'_>,
    if_exists: bool,
    renames: &[(Identifier, Identifier)],
) -> Result {
    f.write_str(if if_exists { "RENAME IF EXISTS " } else { "RENAME " })?;
    write_separated_by(f, renames, " AND ", |f, (from, to)| write!(f, "{from} TO {to}"))
}
