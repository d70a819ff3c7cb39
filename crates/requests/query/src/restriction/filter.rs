//! Compiled row filters, which bind to the predicates that replicas and the query layer evaluate.

use std::ops::Bound;
use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::key::path;
use cql_lite::types::names::maybe_quote;
use helenus_filter::{
    BoundFilter, ColumnReader, Condition, LikeKind, PATTERN_TOKENS_MAX, Predicate,
};
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, IndexClass, IndexOperator, IndexTarget, Table};
use helenus_storage::read::RowFilter;

use super::slices::{ClusteringRestriction, matching_tuples};
use super::{
    ColumnRef, InTerms, SearchIndex, has_index_limits, null_value_error, parse_text_query,
};
use crate::dialect::{cassandra, scylla};
use crate::term::{Environment, Term, TermValue};

/// Maximum size of a value that a legacy index stores or looks up.
pub(crate) const LEGACY_VALUE_BYTES_MAX: usize = 65_535;

/// A compiled filter whose values are not yet bound.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    /// The filtered column.
    pub(crate) column: ColumnRef,
    definition: Column,
    /// The reader to use if no index supports the predicate.
    reader: Arc<ColumnReader>,
    /// In order of preference.
    indexes: Vec<SearchIndex>,
    predicate: FilterPredicate,
}

/// The predicate of a relation or a filter on its column.
#[derive(Debug, Clone)]
pub(crate) enum FilterPredicate {
    /// `= term`, `CONTAINS term` or `CONTAINS KEY term`, depending on the target.
    Equal(IndexTarget, Term),
    /// `IN …`
    In(InTerms),
    /// A lower and an upper bound, each with whether it is inclusive.
    Range(Option<(Term, bool)>, Option<(Term, bool)>),
    /// `column[key] = value`
    Entry(Term, Term),
    /// `LIKE term`
    Like(Term),
    /// `: term` if all words are required, and otherwise `BM25(column, term) > 0`.
    Text { query: Term, requires_all: bool },
    /// `NOT IN …` or `!= term`
    NotIn(InTerms),
    /// `NOT CONTAINS term` or `NOT CONTAINS KEY term`, depending on the target.
    NotContains(IndexTarget, Term),
    /// `column[key] != value`
    UnequalEntry(Term, Term),
    /// `IS NULL`
    IsNull,
    /// `IS NOT NULL`
    IsNotNull,
    /// One column of a multi-column `=` or `IN`, with all columns of that restriction.
    Component(Arc<(ClusteringRestriction, Vec<Column>)>),
}

impl FilterPredicate {
    /// Returns the operator that an index must support. No index supports `IN` or a negation.
    pub(super) fn operator(&self) -> Option<IndexOperator> {
        match self {
            FilterPredicate::Equal(target, _) => Some(IndexOperator::Equal(*target)),
            FilterPredicate::Range(..) => Some(IndexOperator::Range),
            FilterPredicate::Entry(..) => Some(IndexOperator::Equal(IndexTarget::Entries)),
            FilterPredicate::Like(_) => Some(IndexOperator::Like(None)),
            FilterPredicate::Text { .. } => Some(IndexOperator::Text),
            FilterPredicate::Component(restriction) => restriction.0.operator(),
            _ => None,
        }
    }

    /// Returns the terms with which a value is compared, except those of `IN` and of negations.
    fn operands(&self) -> Vec<&Term> {
        match self {
            FilterPredicate::Equal(_, term) | FilterPredicate::Like(term) => vec![term],
            FilterPredicate::Entry(key, value) => vec![key, value],
            FilterPredicate::Range(lower, upper) => {
                lower.iter().chain(upper).map(|(term, _)| term).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Formats the predicate as a relation on `name`, with `?` in place of its operands.
    pub(crate) fn describe(&self, name: &str) -> String {
        match self {
            FilterPredicate::Equal(IndexTarget::Keys, _) => format!("{name} CONTAINS KEY ?"),
            FilterPredicate::Equal(IndexTarget::Values, _) => format!("{name} CONTAINS ?"),
            FilterPredicate::Equal(..) => format!("{name} = ?"),
            FilterPredicate::In(_) | FilterPredicate::Component(_) => format!("{name} IN ?"),
            FilterPredicate::Entry(..) => format!("{name}[?] = ?"),
            FilterPredicate::Like(_) => format!("{name} LIKE ?"),
            FilterPredicate::Text { requires_all: true, .. } => format!("{name} : ?"),
            FilterPredicate::Text { .. } => format!("BM25({name}, ?) > 0"),
            FilterPredicate::NotIn(InTerms::List(terms)) if terms.len() == 1 => {
                format!("{name} != ?")
            }
            FilterPredicate::NotIn(_) => format!("{name} NOT IN ?"),
            FilterPredicate::NotContains(IndexTarget::Keys, _) => {
                format!("{name} NOT CONTAINS KEY ?")
            }
            FilterPredicate::NotContains(..) => format!("{name} NOT CONTAINS ?"),
            FilterPredicate::UnequalEntry(..) => format!("{name}[?] != ?"),
            FilterPredicate::IsNull => format!("{name} IS NULL"),
            FilterPredicate::IsNotNull => format!("{name} IS NOT NULL"),
            FilterPredicate::Range(lower, upper) => {
                let mut relations = Vec::new();
                for (bound, operator) in [(lower, ">"), (upper, "<")] {
                    if let Some((_, is_inclusive)) = bound {
                        let equal = if *is_inclusive { "=" } else { "" };
                        relations.push(format!("{name} {operator}{equal} ?"));
                    }
                }
                relations.join(" AND ")
            }
        }
    }

    /// Evaluates the operands of a predicate on the whole value of `name`.
    pub(crate) fn bind_scalar(
        &self,
        name: &str,
        environment: &Environment<'_>,
    ) -> Result<Condition> {
        let evaluate = |term: &Term| evaluate_operand(term, name, environment);
        let bound = |bound: &Option<(Term, bool)>| match bound {
            None => Ok(Bound::Unbounded),
            Some((term, true)) => evaluate(term).map(Bound::Included),
            Some((term, false)) => evaluate(term).map(Bound::Excluded),
        };
        Ok(match self {
            FilterPredicate::Equal(IndexTarget::Simple, term) => {
                Condition::In(vec![evaluate(term)?])
            }
            FilterPredicate::In(values) => {
                Condition::In(values.evaluate(environment, name)?.into_iter().flatten().collect())
            }
            FilterPredicate::Range(lower, upper) => Condition::Range(bound(lower)?, bound(upper)?),
            FilterPredicate::NotIn(values) => {
                let values: Option<_> = values.evaluate(environment, name)?.into_iter().collect();
                Condition::NotIn(values.ok_or_else(|| null_value_error(name))?)
            }
            FilterPredicate::IsNull => Condition::IsNull,
            FilterPredicate::IsNotNull => Condition::IsNotNull,
            _ => return Err(Error::server("the predicate does not test a whole value")),
        })
    }
}

impl Filter {
    /// Returns `None` if `table` has no such column.
    pub(super) fn new(
        table: &Table,
        column: ColumnRef,
        predicate: FilterPredicate,
    ) -> Option<Filter> {
        let definition = column.definition(table)?.clone();
        let target = match &predicate {
            FilterPredicate::Equal(target, _) | FilterPredicate::NotContains(target, _) => *target,
            FilterPredicate::Entry(..) | FilterPredicate::UnequalEntry(..) => IndexTarget::Entries,
            _ => IndexTarget::Simple,
        };
        let reader = Arc::new(table.column_reader(&definition, target));
        let mut filter = Filter { column, definition, reader, indexes: Vec::new(), predicate };
        if let Some(operator) = filter.predicate.operator() {
            filter.find_indexes(table, operator);
        }
        Some(filter)
    }

    fn find_indexes(&mut self, table: &Table, operator: IndexOperator) {
        let indexes =
            table.indexes.iter().filter(|index| index.supports(&self.definition, operator));
        self.indexes = indexes.filter_map(|index| SearchIndex::new(table, index)).collect();
        // Cassandra prefers other classes to SAI, which matters if their analyzers differ.
        self.indexes.sort_by_key(|index| index.definition.class == IndexClass::Sai);
    }

    /// Lets `IN` use an index that compares whole values. Cassandra never does, so only a ranked
    /// search, which it would reject, asks for it.
    pub(super) fn index_in_list(&mut self, table: &Table) {
        if self.is_in_list() {
            self.find_indexes(table, IndexOperator::Equal(IndexTarget::Simple));
            self.indexes.retain(|index| index.reader == self.reader);
        }
    }

    /// Makes the index `name` the first choice. Returns `false` if it does not support this filter.
    pub(super) fn prefer_index(&mut self, name: &str) -> bool {
        self.indexes.sort_by_key(|index| index.definition.name != name);
        self.index_name() == Some(name)
    }

    /// Returns whether the filter would select partitions if its column were a partition key.
    pub(crate) fn lists_values(&self) -> bool {
        self.is_equality() || self.is_in_list()
    }

    pub(crate) fn is_in_list(&self) -> bool {
        matches!(self.predicate, FilterPredicate::In(_))
    }

    pub(super) fn is_not_contains(&self) -> bool {
        matches!(self.predicate, FilterPredicate::NotContains(..))
    }

    /// Returns whether this is `IS NULL`, the only predicate that null satisfies.
    pub(super) fn is_null_test(&self) -> bool {
        matches!(self.predicate, FilterPredicate::IsNull)
    }

    /// Returns whether the column has one value for all rows of a partition.
    pub(crate) fn is_partition_level(&self) -> bool {
        matches!(self.column.kind, ColumnKind::PartitionKey | ColumnKind::Static)
    }

    pub(super) fn is_equality(&self) -> bool {
        self.predicate.operator() == Some(IndexOperator::Equal(IndexTarget::Simple))
    }

    /// Returns the name of the index that serves this filter, if any.
    pub(crate) fn index_name(&self) -> Option<&str> {
        self.indexes.first().map(|index| index.definition.name.as_str())
    }

    /// Returns the name of the index that is searched for this filter with the request's values.
    pub(crate) fn searched_index(
        &self,
        environment: &Environment<'_>,
        dialect: Dialect,
    ) -> Result<Option<&str>> {
        let filter = BoundFilter::new(self.bind(environment, dialect, true)?);
        let Some(lookup) = filter.lookups().first() else { return Ok(None) };
        let index = self.indexes.iter().find(|index| index.id == lookup.index);
        Ok(index.map(|index| index.definition.name.as_str()))
    }

    /// Returns a statement that creates an index for this filter, if it has none and can have one.
    pub(crate) fn suggest_index(&self, table: &Table) -> Option<String> {
        if !self.indexes.is_empty() {
            return None;
        }
        crate::ddl::suggest_index(table, &self.definition, self.predicate.operator()?)
    }

    /// Formats the filter as a relation, with `?` in place of its operands.
    pub(crate) fn describe(&self) -> String {
        self.predicate.describe(&maybe_quote(&self.definition.name))
    }

    /// Evaluates the filter's terms with the request's bound values. With `allow_filtering`, a `LIKE`
    /// pattern need not be of a kind that the column's index supports.
    pub(crate) fn bind(
        &self,
        environment: &Environment<'_>,
        dialect: Dialect,
        allow_filtering: bool,
    ) -> Result<Vec<Predicate>> {
        if dialect == Dialect::ScyllaDb && scylla::has_null(self.predicate.operands(), environment)
        {
            return Ok(Predicate::analyze(&self.reader, None, Condition::In(Vec::new())));
        }
        let name = &self.definition.name;
        let evaluate = |term: &Term| evaluate_operand(term, name, environment);
        let cell_path = |key: &Term| -> Result<Vec<u8>> {
            let CqlType::Map(key_type, _) = self.definition.ty.unfrozen() else {
                return Err(Error::invalid(format!("Column {name} cannot be used as a map")));
            };
            Ok(path::element(key_type, &evaluate(key)?)?)
        };
        let mut index = self.indexes.first();
        let condition = match &self.predicate {
            FilterPredicate::Equal(_, term) => {
                let operand = evaluate(term)?;
                if operand.len() > LEGACY_VALUE_BYTES_MAX
                    && index.is_some_and(|index| index.definition.class == IndexClass::Legacy)
                {
                    if has_index_limits(allow_filtering, dialect) {
                        return Err(Error::invalid(
                            "Index expression values may not be larger than 64K",
                        ));
                    }
                    index = None;
                }
                Condition::In(vec![operand])
            }
            FilterPredicate::Component(restriction) => {
                let (part, columns) = &**restriction;
                let tuples = matching_tuples(part, columns, environment)?.into_iter();
                let offset = self.column.index - part.first_column;
                Condition::In(tuples.filter_map(|tuple| tuple.into_iter().nth(offset)).collect())
            }
            FilterPredicate::Entry(key, value) => {
                Condition::Entry(cell_path(key)?, evaluate(value)?)
            }
            FilterPredicate::UnequalEntry(key, value) => {
                Condition::UnequalEntry(cell_path(key)?, evaluate(value)?)
            }
            FilterPredicate::NotContains(_, term) => Condition::NotContains(evaluate(term)?),
            FilterPredicate::Like(term) => {
                let pattern = evaluate(term)?;
                let (kind, text) = parse_pattern(&self.definition.ty, &pattern, dialect)?;
                let operator = IndexOperator::Like(Some(kind));
                let mut indexes = self.indexes.iter();
                index = indexes.find(|index| index.definition.supports(&self.definition, operator));
                if index.is_none() && !self.indexes.is_empty() {
                    let error = unsupported_pattern_error(name, kind, &text);
                    if !allow_filtering {
                        return Err(error);
                    }
                    if dialect == Dialect::Cassandra5 {
                        return Err(cassandra::with_hint(error));
                    }
                }
                Condition::Like(kind, text)
            }
            FilterPredicate::Text { query, requires_all } => {
                let index = index.ok_or_else(|| Error::server("a text filter has no index"))?;
                let text = evaluate(query)?;
                Condition::Text(parse_text_query(&index.reader, &text, *requires_all, environment)?)
            }
            scalar => scalar.bind_scalar(name, environment)?,
        };
        let reader = index.map_or(&self.reader, |index| &index.reader);
        let predicates = Predicate::analyze(reader, index.map(|index| index.id), condition);
        if predicates.len() > PATTERN_TOKENS_MAX {
            return Err(Error::invalid(format!(
                "The LIKE pattern for {name} has more than {PATTERN_TOKENS_MAX} tokens"
            )));
        }
        Ok(predicates)
    }
}

/// Evaluates an operand of a filter on `column`, rejecting null and unset values.
pub(crate) fn evaluate_operand(
    term: &Term,
    column: &str,
    environment: &Environment<'_>,
) -> Result<Vec<u8>> {
    let value = match term.evaluate(environment)? {
        TermValue::Bytes(bytes) => {
            environment.meter.allocate(bytes.len())?;
            return Ok(bytes.into_owned());
        }
        TermValue::Null => "null",
        TermValue::Unset => "unset",
    };
    Err(Error::invalid(format!("Unsupported {value} value for column {column}")))
}

/// Splits a `LIKE` pattern into its kind and text. Except in ScyllaDB's dialect, `%` is a wildcard
/// only at either end. It is one only for the types of strings.
pub(super) fn parse_pattern(
    ty: &CqlType,
    pattern: &[u8],
    dialect: Dialect,
) -> Result<(LikeKind, Vec<u8>)> {
    if dialect == Dialect::ScyllaDb && matches!(ty, CqlType::Ascii | CqlType::Text) {
        return Ok(scylla::parse_pattern(pattern));
    }
    let (kind, text) = match pattern {
        _ if !matches!(ty, CqlType::Ascii | CqlType::Text | CqlType::Blob) => {
            (LikeKind::Matches, pattern)
        }
        [b'%', text @ .., b'%'] => (LikeKind::Contains, text),
        [b'%', text @ ..] => (LikeKind::Suffix, text),
        [text @ .., b'%'] => (LikeKind::Prefix, text),
        text => (LikeKind::Matches, text),
    };
    if text.is_empty() {
        return Err(Error::invalid("LIKE value can't be empty."));
    }
    Ok((kind, text.to_vec()))
}

fn unsupported_pattern_error(column: &str, kind: LikeKind, text: &[u8]) -> Error {
    let form = match kind {
        LikeKind::Matches | LikeKind::Wildcards => "<term>",
        LikeKind::Prefix => "<term>%",
        LikeKind::Suffix => "%<term>",
        LikeKind::Contains => "%<term>%",
    };
    Error::invalid(format!(
        "{column} LIKE '{form}' {} is only supported on properly indexed columns or with \
         ALLOW FILTERING",
        String::from_utf8_lossy(text)
    ))
}
