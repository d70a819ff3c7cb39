//! `ORDER BY` with `ANN OF` or `BM25`: the ordering of rows by their score in an index.

use cql_lite::ast::{self, Direction};
use cql_lite::types::CqlType;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;
use helenus_storage::index::{IndexId, Similarity};

use super::filter::evaluate_operand;
use super::{ColumnRef, SearchIndex, find_column};
use crate::term::{Environment, Receiver, Term, TermCompiler};

/// Maximum magnitude of a vector component, so that sums of products stay finite.
const COMPONENT_MAX: f32 = 1e17;

/// A compiled `ANN OF` or `BM25` ordering.
#[derive(Debug, Clone)]
pub(crate) struct RankedOrdering {
    /// The vector or text column.
    pub(crate) column: ColumnRef,
    column_name: String,
    pub(crate) index_name: String,
    pub(crate) by: RankedBy,
    query: Term,
}

/// The index of a [`RankedOrdering`].
#[derive(Debug, Clone)]
pub(crate) enum RankedBy {
    /// The storage engine's index, if it has one for this kind of column, and its function.
    Vector(Option<IndexId>, Similarity),
    Text(SearchIndex),
}

impl RankedOrdering {
    /// Compiles the `ANN OF` or `BM25` ordering among `orderings`, if there is one.
    pub(crate) fn compile(
        compiler: &mut TermCompiler<'_>,
        table: &Table,
        orderings: &[ast::Ordering],
    ) -> Result<Option<RankedOrdering>> {
        if orderings.iter().any(|ordering| ordering.bm25_of.is_some()) {
            return RankedOrdering::compile_bm25(compiler, table, orderings).map(Some);
        }
        let mut by_vector =
            orderings.iter().filter_map(|ordering| Some((ordering, ordering.ann_of.as_ref()?)));
        let Some((ordering, vector)) = by_vector.next() else { return Ok(None) };
        let ast::Selector::Column(name) = &ordering.selector else {
            return Err(Error::invalid("ANN ordering is only supported on float vector indexes"));
        };
        let (column, definition) = find_column(table, name.as_str())?;
        let column_name = definition.name.clone();
        let vector = compiler.compile(vector, &Receiver::column(definition))?;
        if by_vector.next().is_some() {
            return Err(Error::invalid("Cannot specify more than one ANN ordering"));
        }
        if orderings.len() > 1 {
            return Err(Error::invalid("ANN ordering does not support any other ordering"));
        }
        if ordering.direction == Direction::Descending {
            return Err(Error::invalid("Descending ANN ordering is not supported"));
        }
        if !matches!(definition.ty.unfrozen(), CqlType::Vector(ty, _) if **ty == CqlType::Float) {
            return Err(Error::invalid("ANN ordering is only supported on float vector indexes"));
        }
        let (index, similarity) = (table.indexes.iter())
            .filter(|index| index.column == definition.id)
            .find_map(|index| Some((index, index.similarity(table)?)))
            .ok_or_else(|| {
                Error::invalid("ANN ordering by vector requires the column to be indexed")
            })?;
        Ok(Some(RankedOrdering {
            column,
            column_name,
            index_name: index.name.clone(),
            by: RankedBy::Vector(index.engine_options(table).map(|options| options.id), similarity),
            query: vector,
        }))
    }

    fn compile_bm25(
        compiler: &mut TermCompiler<'_>,
        table: &Table,
        orderings: &[ast::Ordering],
    ) -> Result<RankedOrdering> {
        let [
            ast::Ordering {
                selector: ast::Selector::Column(name),
                bm25_of: Some(query),
                direction,
                ..
            },
        ] = orderings
        else {
            return Err(Error::invalid("BM25 ordering does not support any other ordering"));
        };
        if *direction == Direction::Ascending {
            return Err(Error::invalid("Ascending BM25 ordering is not supported; remove ASC"));
        }
        let (column, definition) = find_column(table, name.as_str())?;
        let index = SearchIndex::for_text(table, definition)?;
        let column_name = definition.name.clone();
        let query = compiler.compile(query, &Receiver::new(&column_name, CqlType::Text))?;
        let index_name = index.definition.name.clone();
        Ok(RankedOrdering { column, column_name, index_name, by: RankedBy::Text(index), query })
    }

    /// Returns the syntax of the ordering, for messages.
    pub(crate) fn operator(&self) -> &'static str {
        match self.by {
            RankedBy::Vector(..) => "ANN OF",
            RankedBy::Text(_) => "BM25",
        }
    }

    /// Evaluates the query vector or text.
    pub(crate) fn bind(&self, environment: &Environment<'_>) -> Result<Vec<u8>> {
        let query = evaluate_operand(&self.query, &self.column_name, environment)?;
        if let RankedBy::Vector(_, similarity) = self.by {
            if query.is_empty() {
                return Err(Error::invalid("Invalid empty vector value"));
            }
            check_vector(&query, similarity)?;
        }
        Ok(query)
    }
}

/// Decodes a wire-encoded float vector.
pub(crate) fn vector_components(vector: &[u8]) -> impl Iterator<Item = f32> {
    vector.as_chunks().0.iter().map(|bytes| f32::from_be_bytes(*bytes))
}

/// Rejects a vector whose similarity to others is undefined.
pub(crate) fn check_vector(vector: &[u8], similarity: Similarity) -> Result<()> {
    let is_invalid = |(_, value): &(usize, f32)| value.is_nan() || value.abs() > COMPONENT_MAX;
    if let Some((index, value)) = vector_components(vector).enumerate().find(is_invalid) {
        let problem = if value.is_finite() { "Out-of-bounds" } else { "non-finite" };
        return Err(Error::invalid(format!("{problem} value at vector[{index}]={value:?}")));
    }
    if similarity == Similarity::Cosine && vector_components(vector).all(|value| value == 0.0) {
        return Err(Error::invalid(
            "Zero vectors cannot be indexed or queried with cosine similarity",
        ));
    }
    Ok(())
}
