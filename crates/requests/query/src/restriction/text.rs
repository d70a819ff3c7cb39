//! The text index behind `BM25(column, query)` and `column : query`.

use std::sync::Arc;

use cql_lite::types::names::maybe_quote;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnReader, QUERY_WORDS_MAX, Table, TextQuery};
use helenus_storage::index::IndexId;

use crate::names::table_name;
use crate::term::Environment;

/// The cost of analyzing a byte of a query, in nanoseconds.
const QUERY_BYTE_COST: usize = 100;

/// The text index of a column.
#[derive(Debug, Clone)]
pub(crate) struct TextIndex {
    pub(crate) name: String,
    pub(crate) id: IndexId,
    pub(crate) reader: Arc<ColumnReader>,
}

impl TextIndex {
    /// Fails with the remedy if `column` has no text index.
    pub(crate) fn of(table: &Table, column: &Column) -> Result<TextIndex> {
        let mut indexes = table.indexes.iter().filter(|index| index.column == column.id);
        let found = indexes.find(|index| index.word_analyzer().is_some()).and_then(|index| {
            let id = index.engine_options(table)?.id;
            Some(TextIndex { name: index.name.clone(), id, reader: index.reader(table)?.into() })
        });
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
