//! SELECT and DESCRIBE.

use std::fmt::{Display, Formatter, Result};

use super::term::{write_enclosed, write_entries, write_where_clause};
use super::{write_clause, write_if, write_optional, write_separated};
use crate::ast::{
    AliasedSelector, CellInfo, Describe, DescribeTarget, Direction, Ordering, PathStep, ScanLimit,
    Select, Selection, Selector,
};

impl Display for Select {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("SELECT ")?;
        write_if(f, self.json, "JSON ")?;
        write_if(f, self.distinct, "DISTINCT ")?;
        self.selection.fmt(f)?;
        write_optional(f, " FROM ", &self.table)?;
        write_where_clause(f, &self.relations)?;
        write_clause(f, " GROUP BY ", &self.group_by, ", ")?;
        write_optional(f, " HAVING ", &self.having)?;
        write_clause(f, " ORDER BY ", &self.order_by, ", ")?;
        write_optional(f, " PER PARTITION LIMIT ", &self.per_partition_limit)?;
        write_optional(f, " LIMIT ", &self.limit)?;
        write_if(f, self.allow_filtering, " ALLOW FILTERING")?;
        if let Some(indexes) = &self.included_indexes {
            write_enclosed(f, " WITH included_indexes = {", indexes, "}")?;
        }
        if let Some(indexes) = &self.excluded_indexes {
            f.write_str(if self.included_indexes.is_some() { " AND" } else { " WITH" })?;
            write_enclosed(f, " excluded_indexes = {", indexes, "}")?;
        }
        write_if(f, self.bypass_cache, " BYPASS CACHE")?;
        match &self.scan_limit {
            Some(ScanLimit::Sample(fraction)) => write!(f, " USING SAMPLE {fraction}")?,
            Some(ScanLimit::Time(duration)) => write!(f, " USING TIME LIMIT {duration}")?,
            None => {}
        }
        let prefix = if self.scan_limit.is_some() { " AND TIMEOUT " } else { " USING TIMEOUT " };
        write_optional(f, prefix, &self.timeout)
    }
}

impl Display for Selection {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Selection::All => f.write_str("*"),
            Selection::List(list) => write_separated(f, list, ", "),
        }
    }
}

impl Display for AliasedSelector {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.selector.fmt(f)?;
        write_optional(f, " AS ", &self.alias)
    }
}

impl Display for Selector {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Selector::Column(column) => column.fmt(f),
            Selector::Term(term) => term.fmt(f),
            Selector::CountRows(_) => f.write_str("count(*)"),
            Selector::CellInfo(info) => info.fmt(f),
            Selector::Cast(cast) => cast.fmt(f),
            Selector::Function(call) => call.fmt(f),
            Selector::TypeHint(hint) => hint.fmt(f),
            Selector::Parenthesized(sequence) => write_enclosed(f, "(", &sequence.elements, ")"),
            Selector::List(sequence) => write_enclosed(f, "[", &sequence.elements, "]"),
            Selector::Set(sequence) => write_enclosed(f, "{", &sequence.elements, "}"),
            Selector::MapOrUdt(map) => write_entries(f, &map.entries),
            Selector::Path(path) => {
                path.base.fmt(f)?;
                write_if(f, ends_with_constant(&path.base), " ")?;
                write_separated(f, &path.steps, "")
            }
            Selector::Arithmetic(arithmetic) => arithmetic.fmt(f),
            Selector::Negate(negate) => write!(f, "- {}", negate.operand),
        }
    }
}

/// Returns whether a dot after the expression could be lexed as a decimal point.
fn ends_with_constant(selector: &Selector) -> bool {
    match selector {
        Selector::Term(_) => true,
        Selector::TypeHint(hint) => ends_with_constant(&hint.operand),
        _ => false,
    }
}

impl Display for CellInfo {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "{}({}", self.kind.name(), self.column)?;
        write_separated(f, &self.path, "")?;
        f.write_str(")")
    }
}

impl Display for PathStep {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            PathStep::Field(field) => write!(f, ".{field}"),
            PathStep::Element(key) => write!(f, "[{key}]"),
            PathStep::Slice(from, to) => {
                f.write_str("[")?;
                write_optional(f, "", from)?;
                f.write_str(" .. ")?;
                write_optional(f, "", to)?;
                f.write_str("]")
            }
        }
    }
}

impl Display for Ordering {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        if let Some(query) = &self.bm25_of {
            write!(f, "BM25({}, {query})", self.selector)?;
            return write_if(f, self.direction == Direction::Ascending, " ASC");
        }
        self.selector.fmt(f)?;
        write_optional(f, " ANN OF ", &self.ann_of)?;
        write_if(f, self.direction == Direction::Descending, " DESC")
    }
}

impl Display for Direction {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(match self {
            Direction::Ascending => "ASC",
            Direction::Descending => "DESC",
        })
    }
}

impl Display for Describe {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "DESCRIBE {}", self.target)?;
        write_if(f, self.with_internals, " WITH INTERNALS")
    }
}

impl Display for DescribeTarget {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            DescribeTarget::Cluster => f.write_str("CLUSTER"),
            DescribeTarget::Schema { full } => {
                f.write_str(if *full { "FULL SCHEMA" } else { "SCHEMA" })
            }
            DescribeTarget::Keyspaces => f.write_str("KEYSPACES"),
            DescribeTarget::Keyspace { only, name } => {
                f.write_str(if *only { "ONLY KEYSPACE" } else { "KEYSPACE" })?;
                write_optional(f, " ", name)
            }
            DescribeTarget::Tables => f.write_str("TABLES"),
            DescribeTarget::Table(name) => write!(f, "TABLE {name}"),
            DescribeTarget::Index(name) => write!(f, "INDEX {name}"),
            DescribeTarget::View(name) => write!(f, "MATERIALIZED VIEW {name}"),
            DescribeTarget::Types => f.write_str("TYPES"),
            DescribeTarget::Type(name) => write!(f, "TYPE {name}"),
            DescribeTarget::Functions => f.write_str("FUNCTIONS"),
            DescribeTarget::Function(name) => write!(f, "FUNCTION {name}"),
            DescribeTarget::Aggregates => f.write_str("AGGREGATES"),
            DescribeTarget::Aggregate(name) => write!(f, "AGGREGATE {name}"),
            DescribeTarget::Any(name) => name.fmt(f),
        }
    }
}
