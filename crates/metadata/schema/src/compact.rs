//! Tables `WITH COMPACT STORAGE`.
//!
//! They are stored like other tables, with the columns that Cassandra gives them internally, but
//! without row markers. Statements cannot see the columns that were not declared, so
//! `DROP COMPACT STORAGE` only has to clear [`Table::compact`].

use cql_lite::parser::parse_statements;
use cql_lite::types::CqlType;
use minicbor::{Decode, Encode};

use super::{Column, ColumnKind, Table};

/// The layout of a compact table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[repr(u8)]
pub enum CompactLayout {
    /// Clustering columns and one regular column, which is hidden and `empty` if none was declared.
    /// A row may have nulls after its first clustering value.
    #[n(0)]
    Dense = 0,
    /// No declared clustering column. The declared columns are static, and the only clustering
    /// column and the only regular column are hidden.
    #[n(1)]
    Static = 1,
}

const WARNING_START: &str = "/*\nWarning: Table ";
const WARNING_END: &str = "(this should not be used to reproduce this schema)\n\n";
const COMMENT_END: &str = "\n*/";

impl Table {
    /// Makes a new table compact: without clustering columns, its regular columns become static.
    /// Adds the hidden columns.
    pub fn make_compact(&mut self) {
        if self.is_clustered() {
            self.compact = Some(CompactLayout::Dense);
            if self.regulars.is_empty() {
                self.add_hidden_column("value", CqlType::Empty, ColumnKind::Regular);
            }
            return;
        }
        self.compact = Some(CompactLayout::Static);
        for column in std::mem::take(&mut self.regulars) {
            self.insert_column(Column { kind: ColumnKind::Static, ..column });
        }
        self.add_hidden_column("column", CqlType::Text, ColumnKind::Clustering);
        let value_type = if self.counter { CqlType::Counter } else { CqlType::Blob };
        self.add_hidden_column("value", value_type, ColumnKind::Regular);
    }

    /// Uses the first free name among `column1`, `column2`, … or `value`, `value1`, …
    fn add_hidden_column(&mut self, stem: &str, ty: CqlType, kind: ColumnKind) {
        let mut suffix = usize::from(kind == ColumnKind::Clustering);
        let name = loop {
            let name = if suffix == 0 { stem.to_owned() } else { format!("{stem}{suffix}") };
            if self.column(&name).is_none() {
                break name;
            }
            suffix += 1;
        };
        self.add_column(&name, ty, kind);
    }

    /// Returns whether `column` is an internal column of a compact table.
    #[inline]
    pub fn is_hidden(&self, column: &Column) -> bool {
        match self.compact {
            None => false,
            Some(CompactLayout::Dense) => {
                column.kind == ColumnKind::Regular && column.ty == CqlType::Empty
            }
            Some(CompactLayout::Static) => {
                matches!(column.kind, ColumnKind::Clustering | ColumnKind::Regular)
            }
        }
    }

    /// Returns the columns that statements can name, in `SELECT *` order.
    pub fn visible_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns().filter(|column| !self.is_hidden(column))
    }

    /// Returns whether the table has clustering columns that are not hidden.
    pub fn has_declared_clustering(&self) -> bool {
        self.is_clustered() && self.compact != Some(CompactLayout::Static)
    }

    /// Returns the only regular column of a dense table.
    pub fn dense_value_column(&self) -> Option<&Column> {
        self.regulars.first().filter(|_| self.compact == Some(CompactLayout::Dense))
    }

    /// Returns the value of `system_schema.tables.flags`, sorted.
    pub(crate) fn flags(&self) -> Vec<&'static str> {
        let is_dense = self.compact == Some(CompactLayout::Dense);
        let is_compound = self.compact.is_none() || self.clustering.len() > 1;
        let flags = [("compound", is_compound), ("counter", self.counter), ("dense", is_dense)];
        flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect()
    }
}

/// Removes the comment around the compact table in `description`, which is the output of
/// Cassandra's `DESCRIBE TABLE` or the `schema.cql` of its snapshot. Returns `None` if there is none.
pub fn uncomment_compact_table(description: &str) -> Option<String> {
    let (before, comment) = description.split_once(WARNING_START)?;
    // If the text is part of a name or literal, `before` has an unclosed quote.
    if parse_statements(before).is_err() {
        return None;
    }
    let (_, rest) = comment.split_once(WARNING_END)?;
    let (script, after) = rest.rsplit_once(COMMENT_END)?;
    Some(format!("{before}{script}{after}"))
}
