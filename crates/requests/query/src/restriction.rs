//! `WHERE` clause restrictions on the partition key, the clustering key and other columns.
//!
//! `relation` compiles one relation and `merge` combines the relations on a column. `build`
//! validates them for the statement and determines what requires `ALLOW FILTERING`. At execution
//! time, `keys` and `slices` compute partitions and clustering positions, and `filter` binds the row
//! predicates. `index` holds the rules for indexed columns, `ranking` handles `ORDER BY` with
//! `ANN OF` or `BM25`, and `text` finds text indexes.

mod build;
mod filter;
mod index;
mod keys;
mod merge;
mod ranking;
mod relation;
mod slices;
mod text;
mod view;

use std::borrow::Cow;
use std::convert::Infallible;

use cql_lite::ast::BooleanExpression;
use cql_lite::types::key::encode_component;
use cql_lite::types::normalize::try_normalize;
use cql_lite::types::validate::validate;
use cql_lite::types::{CqlType, cost};
use cql_lite::wire::BoundValue;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table};
use helenus_storage::model::position;

use super::term::{Environment, Term, TermValue};
use crate::names::column_names;

pub(crate) use build::RestrictionsBuilder;
pub(crate) use filter::{Filter, FilterPredicate, LEGACY_VALUE_BYTES_MAX, evaluate_operand};
pub(crate) use index::{SearchIndex, has_index_limits, without_excluded_indexes};
pub use keys::decorate_key;
pub(crate) use keys::{
    check_single_component_key, partition_keys, read_partition_keys, retain_within, token_range,
};
pub(crate) use ranking::{RankedBy, RankedOrdering, check_vector, vector_components};
pub(crate) use relation::{TupleTerm, element_receiver, find_column, in_terms, scalar_predicates};
pub(crate) use slices::{ClusteringRestriction, ClusteringRestrictionKind, row_keys, slices};
pub(crate) use text::parse_text_query;
pub(crate) use view::view_restrictions;

/// Identifies a column by its kind and index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ColumnRef {
    /// The column kind.
    pub(crate) kind: ColumnKind,
    /// The index among the table's columns of that kind.
    pub(crate) index: usize,
}

impl ColumnRef {
    /// Returns the columns of `table` in the order of `SELECT *`, including hidden ones.
    pub(crate) fn all(table: &Table) -> impl Iterator<Item = (ColumnRef, &Column)> {
        let lists = [&table.partition_key, &table.clustering, &table.statics, &table.regulars];
        let columns = lists.into_iter().flat_map(|list| list.iter().enumerate());
        columns.map(|(index, column)| (ColumnRef { kind: column.kind, index }, column))
    }

    /// Returns the column's definition in `table`.
    pub(crate) fn definition(self, table: &Table) -> Option<&Column> {
        let columns = match self.kind {
            ColumnKind::PartitionKey => &table.partition_key,
            ColumnKind::Clustering => &table.clustering,
            ColumnKind::Static => &table.statics,
            ColumnKind::Regular => &table.regulars,
        };
        columns.get(self.index)
    }
}

/// The right-hand side of an `IN`.
#[derive(Debug, Clone)]
pub(crate) enum InTerms {
    /// `(a, b, …)`
    List(Vec<Term>),
    /// One marker for a list of values.
    Marker {
        /// The marker's index in the statement.
        index: usize,
        /// The type of the list's elements.
        element: CqlType,
    },
}

impl InTerms {
    /// Evaluates the values in order, rejecting unset ones.
    pub(crate) fn evaluate(
        &self,
        environment: &Environment<'_>,
        column: &str,
    ) -> Result<Vec<Option<Vec<u8>>>> {
        match self {
            InTerms::List(terms) => terms
                .iter()
                .map(|term| {
                    let value = term.evaluate(environment)?;
                    if value == TermValue::Unset {
                        return Err(unset_value_error(column));
                    }
                    value.copy(environment.meter)
                })
                .collect(),
            InTerms::Marker { index, element } => match environment.bindings.get(*index) {
                BoundValue::Unset => Err(unset_value_error(column)),
                BoundValue::Null => Err(Error::invalid(format!(
                    "Invalid null value for IN restriction on {column}"
                ))),
                BoundValue::Bytes(bytes) => {
                    check_in_values(bytes, column)?;
                    environment.meter.charge(8 * bytes.len() + cost::scan(element, bytes.len()))?;
                    environment.meter.allocate(2 * bytes.len())?;
                    let elements = cql_lite::types::serialization::nullable_list_elements(bytes)?;
                    let validated = elements.into_iter().map(|value| {
                        let Some(value) = value else { return Ok(None) };
                        validate(element, value)?;
                        Ok(Some(try_normalize(element, value, environment.meter)?.into_owned()))
                    });
                    validated.collect()
                }
            },
        }
    }
}

/// Maximum total size of the keys or positions that a statement's `IN` restrictions expand to.
const COMBINATION_BYTES_MAX: usize = 64 << 20;
/// Maximum number of such keys or positions.
const COMBINATIONS_MAX: usize = 65_535;

/// The cost of building and sorting one combination, in nanoseconds.
const COMBINATION_COST: usize = 500;
/// The memory of one combination, apart from its values.
const COMBINATION_BYTES: usize = 192;

/// Checks and charges for the cartesian product of `prefixes` and `suffixes`, given as byte lengths.
/// The product of two long lists is far larger than the request itself.
fn charge_product(
    prefixes: impl ExactSizeIterator<Item = usize>,
    suffixes: impl ExactSizeIterator<Item = usize>,
    subject: &str,
    environment: &Environment<'_>,
) -> Result<()> {
    let prefix_count = prefixes.len();
    let suffix_count = suffixes.len();
    let prefix_bytes = prefixes.sum::<usize>().saturating_mul(suffix_count);
    let suffix_bytes = suffixes.sum::<usize>().saturating_mul(prefix_count);
    let bytes = prefix_bytes.saturating_add(suffix_bytes);
    let count = prefix_count.saturating_mul(suffix_count);
    if count > COMBINATIONS_MAX || bytes > COMBINATION_BYTES_MAX {
        return Err(too_many_combinations_error(subject));
    }
    environment.meter.charge(count * COMBINATION_COST)?;
    Ok(environment.meter.allocate(count * COMBINATION_BYTES + 2 * bytes)?)
}

/// Rejects a serialized `IN` list with too many values before it is decoded.
fn check_in_values(list: &[u8], column: &str) -> Result<()> {
    let count = cql_lite::types::serialization::list_elements(list)?.remaining();
    if count <= COMBINATIONS_MAX {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "The IN restriction on {column} has {count} values, the maximum is {COMBINATIONS_MAX}"
    )))
}

/// Returns the error for `IN` restrictions whose product exceeds the limits.
fn too_many_combinations_error(subject: &str) -> Error {
    Error::invalid(format!(
        "The IN restrictions of this statement name more than {COMBINATIONS_MAX} {subject}, or keys \
         of more than {COMBINATION_BYTES_MAX} bytes together"
    ))
}

/// Returns the error for an unset marker where a value is required.
fn unset_value_error(column: &str) -> Error {
    Error::invalid(format!("Invalid unset value for column {column}"))
}

/// Returns the error for a null where a value is required.
fn null_value_error(column: &str) -> Error {
    Error::invalid(format!("Invalid null value in condition for column {column}"))
}

/// Returns the error for a modification that does not restrict the partition key `columns`.
pub(crate) fn missing_partition_key_error(columns: Vec<&Column>) -> Error {
    Error::invalid(format!("Some partition key parts are missing: {}", column_names(columns)))
}

/// Returns the error for a modification that does not restrict the clustering `columns`.
pub(crate) fn missing_clustering_error<'c>(columns: impl IntoIterator<Item = &'c Column>) -> Error {
    Error::invalid(format!("Some clustering keys are missing: {}", column_names(columns)))
}

/// Evaluates a term that must be neither null nor unset.
#[inline(always)]
pub(crate) fn required_value<'a>(
    term: &'a Term,
    column: &str,
    environment: &Environment<'a>,
) -> Result<Cow<'a, [u8]>> {
    match term.evaluate(environment)? {
        TermValue::Bytes(bytes) => Ok(bytes),
        TermValue::Null => Err(null_value_error(column)),
        TermValue::Unset => Err(unset_value_error(column)),
    }
}

/// The restriction on one partition key component.
#[derive(Debug, Clone)]
pub(crate) enum KeyComponentRestriction {
    /// `= value`
    Equal(Term),
    /// `IN (…)`
    In(InTerms),
}

/// The restriction on the partition key.
#[derive(Debug, Clone)]
pub(crate) enum PartitionRestriction {
    /// Unrestricted, or restricted only by filters.
    None,
    /// Every component is restricted by `=` or `IN`.
    Keys(Vec<KeyComponentRestriction>),
    /// A range of tokens.
    Token(TokenBounds),
}

/// A range of tokens.
#[derive(Debug, Clone)]
pub(crate) struct TokenBounds {
    /// The lower bound, and whether it is inclusive.
    pub(crate) lower: Option<(Term, bool)>,
    /// The upper bound, and whether it is inclusive.
    pub(crate) upper: Option<(Term, bool)>,
}

impl PartitionRestriction {
    /// Returns whether the restriction selects individual partitions.
    pub(crate) fn selects_keys(&self) -> bool {
        matches!(self, PartitionRestriction::Keys(_))
    }

    /// Returns whether a partition key component is restricted by `IN`.
    pub(crate) fn has_in(&self) -> bool {
        match self {
            PartitionRestriction::Keys(components) => {
                components.iter().any(|part| matches!(part, KeyComponentRestriction::In(_)))
            }
            _ => false,
        }
    }
}

/// The role of indexes in a query, by Cassandra's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexUsage {
    /// No index is used.
    None,
    /// Indexes serve some restrictions, and the others require `ALLOW FILTERING`.
    Partial,
    /// Indexes serve every restriction that does not select partitions or slices.
    Complete,
}

/// The validated restrictions of a `WHERE` clause.
#[derive(Debug, Clone)]
pub(crate) struct Restrictions {
    /// The selected partitions.
    pub(crate) partition: PartitionRestriction,
    /// Token bounds that further narrow explicitly listed partition keys.
    pub(crate) key_token_bounds: Option<TokenBounds>,
    /// The clustering restrictions, in clustering column order.
    pub(crate) clustering: Vec<ClusteringRestriction>,
    /// Additional predicates that each row must satisfy.
    pub(crate) filters: Vec<Filter>,
    /// The conjuncts with `OR`, which each row must satisfy too.
    pub(crate) disjunctions: Vec<BooleanExpression<Filter>>,
    /// The ordering by `ANN OF` or `BM25`, which also excludes rows without a score.
    pub(crate) ranking: Option<RankedOrdering>,
    /// Whether, and how completely, indexes serve the restrictions.
    pub(crate) index_usage: IndexUsage,
    /// Whether any relation names a clustering column.
    pub(crate) restricts_clustering: bool,
    /// Whether any relation names a regular column.
    pub(crate) restricts_regular: bool,
    /// The position at which the filters test a partition that has only a static row. `None` unless
    /// they test clustering or regular columns, and can hold although all of those are null.
    pub(crate) static_row_position: Option<Vec<u8>>,
    /// Decides the meaning of patterns, nulls and empty keys.
    pub(crate) dialect: Dialect,
}

impl Restrictions {
    /// Returns whether a row can be discarded after it has been read.
    pub(crate) fn has_filters(&self) -> bool {
        !self.filters.is_empty() || !self.disjunctions.is_empty()
    }

    /// Returns each filter, including those in disjunctions.
    pub(crate) fn all_filters(&self) -> impl Iterator<Item = &Filter> {
        let nested = self.disjunctions.iter().flat_map(BooleanExpression::leaves);
        self.filters.iter().chain(nested)
    }

    /// Returns the column of each of those.
    pub(crate) fn filtered_columns(&self) -> impl Iterator<Item = ColumnRef> {
        self.all_filters().map(|filter| filter.column)
    }

    /// Returns whether an equality, or an `IN` with one term, restricts `column`.
    pub(crate) fn has_equality(&self, column: ColumnRef) -> bool {
        let covers =
            |part: &ClusteringRestriction| (part.first_column..part.end()).contains(&column.index);
        let has_key_equality = match (column.kind, &self.partition) {
            (ColumnKind::PartitionKey, PartitionRestriction::Keys(components)) => {
                matches!(components.get(column.index), Some(KeyComponentRestriction::Equal(_)))
            }
            (ColumnKind::Clustering, _) => {
                self.clustering.iter().any(|part| part.is_equal() && covers(part))
            }
            _ => false,
        };
        has_key_equality
            || self.filters.iter().any(|filter| filter.column == column && filter.is_equality())
    }

    /// Returns whether the query selects whole partitions, in which case a partition with only
    /// static data yields a row.
    pub(crate) fn selects_whole_partitions(&self) -> bool {
        !self.restricts_clustering && !self.restricts_regular
    }

    /// Computes [`Self::static_row_position`].
    fn find_static_row_position(&self, table: &Table) -> Result<Option<Vec<u8>>> {
        let may_match = |filter: &Filter| filter.is_partition_level() || filter.is_null_test();
        let may_hold = |disjunction: &BooleanExpression<Filter>| {
            disjunction.evaluate(&mut |filter| Ok::<_, Infallible>(may_match(filter))) == Ok(true)
        };
        let tests_static_rows = !table.statics.is_empty()
            && !self.selects_whole_partitions()
            && self.clustering.is_empty()
            && self.ranking.is_none()
            && self.filters.iter().all(may_match)
            && self.disjunctions.iter().all(may_hold);
        if !tests_static_rows {
            return Ok(None);
        }
        let mut nulls = Vec::new();
        for column in &table.clustering {
            encode_component(&column.ty, None, column.descending, &mut nulls)?;
        }
        nulls.push(position::ROW);
        Ok(Some(nulls))
    }
}
