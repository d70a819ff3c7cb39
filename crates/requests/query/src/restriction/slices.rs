//! Evaluates clustering restrictions to ranges of clustering positions.
//!
//! Restrictions cover a prefix of the clustering columns: equalities and `IN` lists, optionally
//! followed by a slice. Each combination of values is a position prefix, within which the slice
//! selects one or more ranges.
//!
//! A slice can need several ranges because tuples compare in value order, while positions follow
//! the clustering order, which may be descending. `(a, b) > (1, 2)` means `a = 1 AND b > 2` or `a >
//! 1`, and these two ranges are adjacent only if both columns have the same direction. `!=` and
//! `NOT IN` are slices too, from which each excluded value cuts its prefix.

use cql_lite::types::CqlType;
use cql_lite::types::cost;
use cql_lite::types::key::encode_component;
use cql_lite::types::serialization;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, IndexOperator, IndexTarget};
use helenus_storage::model::position::{AFTER, BEFORE};
use helenus_storage::model::{PositionRange, Slice};

use super::relation::TupleTerm;
use super::{
    COMBINATIONS_MAX, InTerms, charge_product, check_in_values, null_value_error, required_value,
    too_many_combinations_error,
};
use crate::names::column_names;
use crate::term::{Environment, Term, TermValue};

/// A restriction on consecutive clustering columns.
#[derive(Debug, Clone)]
pub(crate) struct ClusteringRestriction {
    /// Position of the first column in the clustering key.
    pub(crate) first_column: usize,
    /// The restriction on those columns.
    pub(crate) kind: ClusteringRestrictionKind,
}

/// The form of a clustering restriction.
#[derive(Debug, Clone)]
pub(crate) enum ClusteringRestrictionKind {
    /// `= (…)`
    Equal {
        /// The number of columns.
        count: usize,
        /// The values.
        term: TupleTerm,
    },
    /// `IN` on a single column.
    InSingle(InTerms),
    /// `IN` with a list of tuples.
    InTuples {
        /// The number of columns.
        count: usize,
        /// The tuples.
        tuples: Vec<TupleTerm>,
    },
    /// `IN ?`, where the marker is bound to a list of tuples.
    InMarker {
        /// The marker.
        term: Term,
        /// The columns' types.
        types: Vec<CqlType>,
    },
    /// A range between two optional bounds, without some values.
    Slice {
        /// The lower bound.
        lower: Option<TupleBound>,
        /// The upper bound.
        upper: Option<TupleBound>,
        /// The equalities and `IN` restrictions that are negated. They start at the same column.
        excluded: Vec<ClusteringRestriction>,
    },
}

impl ClusteringRestrictionKind {
    pub(super) fn between(lower: Option<TupleBound>, upper: Option<TupleBound>) -> Self {
        Self::Slice { lower, upper, excluded: Vec::new() }
    }

    /// Returns the slice of all values except those that this equality or `IN` matches.
    pub(super) fn negated(self, first_column: usize) -> Self {
        let excluded = vec![ClusteringRestriction { first_column, kind: self }];
        Self::Slice { lower: None, upper: None, excluded }
    }
}

/// One bound of a slice. The two bounds may cover different numbers of columns.
#[derive(Debug, Clone)]
pub(crate) struct TupleBound {
    /// The values.
    pub(crate) term: TupleTerm,
    /// The number of columns covered.
    pub(crate) count: usize,
    /// Whether the bound is inclusive.
    pub(crate) inclusive: bool,
    /// Whether the value may be null, which sorts before all rows in clustering order. This holds
    /// for a single-column relation in a SELECT.
    pub(crate) nullable: bool,
}

impl TupleBound {
    /// Returns the values of the bound, or `None` for a permitted null.
    fn values(
        &self,
        columns: &[Column],
        environment: &Environment<'_>,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let is_null = |term: &Term| matches!(term.evaluate(environment), Ok(TermValue::Null));
        match (tuple_values(&self.term, columns, environment), &self.term) {
            (Err(_), TupleTerm::Components(terms))
                if self.nullable && terms.iter().all(is_null) =>
            {
                Ok(None)
            }
            (values, _) => values.map(Some),
        }
    }
}

impl ClusteringRestriction {
    /// Creates an equality restriction on the clustering column at index `first_column`.
    pub(crate) fn equal(first_column: usize, term: Term) -> ClusteringRestriction {
        let kind =
            ClusteringRestrictionKind::Equal { count: 1, term: TupleTerm::Components(vec![term]) };
        ClusteringRestriction { first_column, kind }
    }

    /// Returns the term if this is a single-column equality.
    pub(crate) fn single_term(&self) -> Option<&Term> {
        match &self.kind {
            ClusteringRestrictionKind::Equal { term: TupleTerm::Components(terms), .. }
                if let [term] = terms.as_slice() =>
            {
                Some(term)
            }
            _ => None,
        }
    }

    /// Returns the index one past the last restricted column.
    pub(crate) fn end(&self) -> usize {
        let count = match &self.kind {
            ClusteringRestrictionKind::Equal { count, .. }
            | ClusteringRestrictionKind::InTuples { count, .. } => *count,
            ClusteringRestrictionKind::InSingle(_) => 1,
            ClusteringRestrictionKind::InMarker { types, .. } => types.len(),
            ClusteringRestrictionKind::Slice { lower, upper, excluded } => {
                let count = |bound: &Option<TupleBound>| bound.as_ref().map_or(0, |b| b.count);
                let excluded_counts = excluded.iter().map(|part| part.end() - part.first_column);
                excluded_counts.fold(count(lower).max(count(upper)), usize::max)
            }
        };
        self.first_column + count
    }

    /// Returns whether this is a slice restriction.
    pub(crate) fn is_slice(&self) -> bool {
        matches!(self.kind, ClusteringRestrictionKind::Slice { .. })
    }

    /// Returns whether this is an equality restriction.
    pub(crate) fn is_equal(&self) -> bool {
        matches!(self.kind, ClusteringRestrictionKind::Equal { .. })
    }

    /// Returns the operator that an index on one of the columns must support.
    pub(super) fn operator(&self) -> Option<IndexOperator> {
        match &self.kind {
            ClusteringRestrictionKind::Equal { .. } => {
                Some(IndexOperator::Equal(IndexTarget::Simple))
            }
            ClusteringRestrictionKind::Slice { lower, upper, .. }
                if lower.is_some() || upper.is_some() =>
            {
                Some(IndexOperator::Range)
            }
            _ => None,
        }
    }
}

/// Evaluates a tuple, rejecting null and unset components.
fn tuple_values(
    term: &TupleTerm,
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<u8>>> {
    let name = |index: usize| columns.get(index).map_or("", |column| column.name.as_str());
    match term {
        TupleTerm::Components(terms) => {
            let values = terms.iter().enumerate().map(|(index, component)| {
                let bytes = required_value(component, name(index), environment)?;
                environment.meter.allocate(bytes.len())?;
                Ok(bytes.into_owned())
            });
            values.collect()
        }
        TupleTerm::Marker(term, types) => match term.evaluate(environment)? {
            TermValue::Bytes(bytes) => split_tuple(&bytes, types, columns),
            absent => {
                let kind = if absent == TermValue::Null { "null" } else { "unset" };
                let names = column_names(columns.iter().take(types.len()));
                Err(Error::invalid(format!("Invalid {kind} value for {names}")))
            }
        },
    }
}

fn split_tuple(bytes: &[u8], types: &[CqlType], columns: &[Column]) -> Result<Vec<Vec<u8>>> {
    let components = serialization::tuple_components(bytes, types.len())?;
    let values = components.into_iter().enumerate().map(|(index, component)| {
        let name = columns.get(index).map_or("", |column| column.name.as_str());
        component.map(<[u8]>::to_vec).ok_or_else(|| null_value_error(name))
    });
    values.collect()
}

/// Returns the tuples that an equality or `IN` restriction matches.
pub(super) fn matching_tuples(
    restriction: &ClusteringRestriction,
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let name = columns.first().map_or("", |column| column.name.as_str());
    match &restriction.kind {
        ClusteringRestrictionKind::Equal { term, .. } => {
            Ok(vec![tuple_values(term, columns, environment)?])
        }
        ClusteringRestrictionKind::InSingle(values) => {
            let values = values.evaluate(environment, name)?.into_iter();
            values.map(|value| Ok(vec![value.ok_or_else(|| null_value_error(name))?])).collect()
        }
        ClusteringRestrictionKind::InTuples { tuples, .. } => {
            tuples.iter().map(|tuple| tuple_values(tuple, columns, environment)).collect()
        }
        ClusteringRestrictionKind::InMarker { term, types } => {
            let bytes = required_value(term, name, environment)?;
            check_in_values(&bytes, name)?;
            let tuples = serialization::list_elements(&bytes)?;
            tuples.map(|tuple| split_tuple(tuple?, types, columns)).collect()
        }
        ClusteringRestrictionKind::Slice { .. } => Ok(Vec::new()),
    }
}

/// Returns the single matching range if every restriction is a single-column equality.
fn single_range(
    restrictions: &[ClusteringRestriction],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Option<PositionRange>> {
    let mut prefix = Vec::new();
    for (restriction, column) in restrictions.iter().zip(columns) {
        let Some(term) = restriction.single_term() else { return Ok(None) };
        let bytes = required_value(term, &column.name, environment)?;
        environment.meter.charge(cost::key(&column.ty, bytes.len()))?;
        encode_component(&column.ty, Some(&bytes), column.descending, &mut prefix)?;
    }
    Ok(Some(PositionRange::for_prefix(&prefix)))
}

/// Returns the position ranges that match `restrictions`: ascending, disjoint and non-adjacent.
pub(crate) fn slices(
    restrictions: &[ClusteringRestriction],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<PositionRange>> {
    if let Some(range) = single_range(restrictions, columns, environment)? {
        return Ok(vec![range]);
    }
    let mut prefixes: Vec<Vec<u8>> = vec![Vec::new()];
    for restriction in restrictions {
        let restricted_columns = columns.get(restriction.first_column..).unwrap_or_default();
        if let ClusteringRestrictionKind::Slice { lower, upper, excluded } = &restriction.kind {
            let ranges = slice_ranges(&prefixes, lower, upper, restricted_columns, environment)?;
            if excluded.is_empty() {
                return Ok(coalesce(ranges));
            }
            let gaps = excluded_ranges(&prefixes, excluded, restricted_columns, environment)?;
            return Ok(subtract(coalesce(ranges), &coalesce(gaps)));
        }
        let tuples = matching_tuples(restriction, restricted_columns, environment)?;
        if tuples.is_empty() {
            return Ok(Vec::new());
        }
        prefixes = extend_prefixes(&prefixes, &tuples, restricted_columns, environment)?;
    }
    Ok(coalesce(prefixes.iter().map(|prefix| PositionRange::for_prefix(prefix)).collect()))
}

/// Returns each of `prefixes` followed by each of `tuples`.
fn extend_prefixes(
    prefixes: &[Vec<u8>],
    tuples: &[Vec<Vec<u8>>],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<u8>>> {
    let tuple_sizes = tuples.iter().map(|tuple| total_len(tuple));
    charge_product(prefixes.iter().map(Vec::len), tuple_sizes, "rows", environment)?;
    let mut extended_prefixes = Vec::with_capacity(prefixes.len() * tuples.len());
    for prefix in prefixes {
        for tuple in tuples {
            let mut prefix = prefix.clone();
            for (value, column) in tuple.iter().zip(columns) {
                environment.meter.charge(cost::key(&column.ty, value.len()))?;
                encode_component(&column.ty, Some(value), column.descending, &mut prefix)?;
            }
            extended_prefixes.push(prefix);
        }
    }
    Ok(extended_prefixes)
}

/// Returns the ranges of the values that `excluded` matches, within each prefix.
fn excluded_ranges(
    prefixes: &[Vec<u8>],
    excluded: &[ClusteringRestriction],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<PositionRange>> {
    let mut tuples = Vec::new();
    for restriction in excluded {
        tuples.append(&mut matching_tuples(restriction, columns, environment)?);
        if tuples.len() > COMBINATIONS_MAX {
            return Err(too_many_combinations_error("rows"));
        }
    }
    let prefixes = extend_prefixes(prefixes, &tuples, columns, environment)?;
    Ok(prefixes.iter().map(|prefix| PositionRange::for_prefix(prefix)).collect())
}

/// Returns the parts of `ranges` outside `gaps`. Both must be ascending and disjoint.
fn subtract(ranges: Vec<PositionRange>, gaps: &[PositionRange]) -> Vec<PositionRange> {
    let mut remainder = Vec::with_capacity(ranges.len() + gaps.len());
    for PositionRange { mut start, end } in ranges {
        let first = gaps.partition_point(|gap| gap.end <= start);
        for gap in gaps.iter().skip(first).take_while(|gap| gap.start < end) {
            if start < gap.start {
                remainder.push(PositionRange { start, end: gap.start.clone() });
            }
            start = gap.end.clone();
        }
        if start < end {
            remainder.push(PositionRange { start, end });
        }
    }
    remainder
}

/// Returns the clustering values of each selected row. `restrictions` must cover every clustering
/// column, or a prefix of those of a compact table.
pub(crate) fn row_keys(
    restrictions: &[ClusteringRestriction],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let mut rows: Vec<Vec<Vec<u8>>> = vec![Vec::with_capacity(columns.len())];
    for restriction in restrictions {
        let restricted_columns = columns.get(restriction.first_column..).unwrap_or_default();
        let mut tuples = matching_tuples(restriction, restricted_columns, environment)?;
        if tuples.is_empty() {
            return Ok(Vec::new());
        }
        if let ([row], 1) = (rows.as_mut_slice(), tuples.len()) {
            row.extend(tuples.swap_remove(0));
            continue;
        }
        let row_sizes = rows.iter().map(|row| total_len(row));
        let tuple_sizes = tuples.iter().map(|tuple| total_len(tuple));
        charge_product(row_sizes, tuple_sizes, "rows", environment)?;
        let extended_rows = rows.iter().flat_map(|row| {
            tuples.iter().map(|tuple| row.iter().chain(tuple).cloned().collect::<Vec<_>>())
        });
        rows = extended_rows.collect();
    }
    Ok(rows)
}

fn total_len(values: &[Vec<u8>]) -> usize {
    values.iter().map(Vec::len).sum()
}

/// Returns the ranges between two bounds, within each prefix.
fn slice_ranges(
    prefixes: &[Vec<u8>],
    lower: &Option<TupleBound>,
    upper: &Option<TupleBound>,
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<PositionRange>> {
    let evaluate_bound = |bound: &Option<TupleBound>| -> Result<_> {
        let Some(bound) = bound else { return Ok(None) };
        Ok(Some((bound.values(columns, environment)?, bound.inclusive)))
    };
    let descending = columns.first().is_some_and(|column| column.descending);
    let lower = evaluate_bound(lower)?;
    let upper = evaluate_bound(upper)?;
    let mut ranges = Vec::new();
    for prefix in prefixes {
        let ranges_for_bound = |bound: &Option<(Option<Vec<_>>, bool)>, is_lower: bool| match bound
        {
            Some((Some(values), inclusive)) => {
                half_open_ranges(prefix, values, *inclusive, is_lower, columns)
            }
            Some((None, _)) if is_lower == descending => Ok(Vec::new()),
            _ => Ok(vec![PositionRange::for_prefix(prefix)]),
        };
        let lower_ranges = ranges_for_bound(&lower, true)?;
        let upper_ranges = ranges_for_bound(&upper, false)?;
        for low in &lower_ranges {
            for high in &upper_ranges {
                ranges.push(low.intersect(high));
            }
        }
    }
    Ok(ranges)
}

/// Returns the ranges that sort after a tuple in value order if `is_lower_bound` is set, and before
/// it otherwise.
fn half_open_ranges(
    prefix: &[u8],
    values: &[Vec<u8>],
    inclusive: bool,
    is_lower_bound: bool,
    columns: &[Column],
) -> Result<Vec<PositionRange>> {
    let mut ranges = Vec::with_capacity(values.len());
    let mut equal_prefix = prefix.to_vec();
    for (index, (value, column)) in values.iter().zip(columns).enumerate() {
        let mut extended_prefix = equal_prefix.clone();
        encode_component(&column.ty, Some(value), column.descending, &mut extended_prefix)?;
        let includes_value = inclusive && index + 1 == values.len();
        // In a descending column larger values have smaller positions.
        let (start, end) = if is_lower_bound != column.descending {
            let start_terminator = if includes_value { BEFORE } else { AFTER };
            (bound(&extended_prefix, start_terminator), bound(&equal_prefix, AFTER))
        } else {
            let end_terminator = if includes_value { AFTER } else { BEFORE };
            (bound(&equal_prefix, BEFORE), bound(&extended_prefix, end_terminator))
        };
        ranges.push(PositionRange::new(start, end));
        equal_prefix = extended_prefix;
    }
    Ok(ranges)
}

fn bound(prefix: &[u8], terminator: u8) -> Slice {
    Slice::from([prefix, &[terminator]].concat())
}

/// Sorts ranges and merges those that overlap or are adjacent.
fn coalesce(mut ranges: Vec<PositionRange>) -> Vec<PositionRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|a, b| a.start.cmp(&b.start).then_with(|| a.end.cmp(&b.end)));
    let mut out: Vec<PositionRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match out.last_mut() {
            Some(last) if range.start <= last.end => {
                if range.end > last.end {
                    last.end = range.end;
                }
            }
            _ => out.push(range),
        }
    }
    out
}
