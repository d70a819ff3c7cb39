//! The text index behind `BM25(column, query)` and `column : query`.

use std::sync::Arc;

use cql_lite::types::names::maybe_quote;
use helenus_filter::{ColumnReader, QUERY_WORDS_MAX, TextQuery};
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, Table};

use super::SearchIndex;
use crate::names::table_name;
use crate::term::Environment;

/// The cost of analyzing a byte of a query, in nanoseconds.
const QUERY_BYTE_COST: usize = 100;

impl SearchIndex {
    /// Returns the text index of `column`. Fails with the remedy if it has none.
    pub(crate) fn for_text(table: &Table, column: &Column) -> Result<SearchIndex> {
        let mut indexes = table.indexes.iter().filter(|index| index.column == column.id);
        let found = indexes.find(|index| index.word_analyzer().is_some());
        let found = found.and_then(|index| SearchIndex::new(table, index));
        found.ok_or_else(|| {
            let name = maybe_quote(&column.name);
            if let Err(error) = crate::ddl::check_text_column(column) {
                return error;
            }
            Error::invalid(format!(
                "A text search requires a text index on {name}: CREATE CUSTOM INDEX ON {} ({name}) \
                 USING 'fulltext_index'",
                table_name(table)
            ))
        })
    }
}

/// Analyzes a query with the analyzer of a text index's `reader`.
pub(crate) fn parse_text_query(
    reader: &ColumnReader,
    text: &[u8],
    requires_all: bool,
    environment: &Environment<'_>,
) -> Result<Arc<TextQuery>> {
    environment.meter.charge(QUERY_BYTE_COST * text.len())?;
    environment.meter.allocate(4 * text.len())?;
    let query = TextQuery::parse(reader, text, requires_all).ok_or_else(|| {
        Error::invalid(format!("A text query may have at most {QUERY_WORDS_MAX} words"))
    })?;
    Ok(Arc::new(query))
}
