//! Evaluates clustering restrictions to ranges of clustering positions.
//!
//! Restrictions cover a prefix of the clustering columns: equalities and `IN` lists, optionally
//! followed by a slice. Each combination of values is a position prefix, within which the slice
//! selects one or more ranges.
//!
//! A slice can need several ranges because tuples compare in value order, while positions follow
//! the clustering order, which may be descending. `(a, b) > (1, 2)` means `a = 1 AND b > 2` or `a >
//! 1`, and these two ranges are adjacent only if both columns have the same direction.

use cql_lite::types::CqlType;
use cql_lite::types::frames;
use cql_lite::types::key::encode_component;
use helenus_storage::model::position::{AFTER, BEFORE};
use helenus_storage::model::{PositionRange, Slice};

use crate::term::{Bound, Environment, Term};
use helenus_common::error::{Error, Result};
use helenus_schema::Column;

use super::relation::TupleTerm;
use super::{
    InTerms, check_in_values, null_value, product_exceeds_limits, too_many_combinations,
    unset_value,
};

/// A restriction on consecutive clustering columns.
#[derive(Debug, Clone)]
pub(crate) struct ClusteringPart {
    /// Position of the first column in the clustering key.
    pub(crate) first: usize,
    /// The restriction on those columns.
    pub(crate) kind: PartKind,
}

/// The form of a clustering restriction.
#[derive(Debug, Clone)]
pub(crate) enum PartKind {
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
    /// A range between two optional bounds.
    Slice {
        /// The lower bound.
        lower: Option<TupleBound>,
        /// The upper bound.
        upper: Option<TupleBound>,
    },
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
        let is_null = |term: &Term| matches!(term.evaluate(environment), Ok(Bound::Null));
        match (tuple_values(&self.term, columns, environment), &self.term) {
            (Err(_), TupleTerm::Parts(terms)) if self.nullable && terms.iter().all(is_null) => {
                Ok(None)
            }
            (values, _) => values.map(Some),
        }
    }
}

impl ClusteringPart {
    /// Creates an equality restriction on the clustering column at index `first`.
    pub(crate) fn equal(first: usize, term: Term) -> ClusteringPart {
        let kind = PartKind::Equal { count: 1, term: TupleTerm::Parts(vec![term]) };
        ClusteringPart { first, kind }
    }

    /// Returns the term if this is a single-column equality.
    pub(crate) fn single_term(&self) -> Option<&Term> {
        match &self.kind {
            PartKind::Equal { term: TupleTerm::Parts(parts), .. } => match parts.as_slice() {
                [term] => Some(term),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns the index one past the last restricted column.
    pub(crate) fn end(&self) -> usize {
        let count = match &self.kind {
            PartKind::Equal { count, .. } | PartKind::InTuples { count, .. } => *count,
            PartKind::InSingle(_) => 1,
            PartKind::InMarker { types, .. } => types.len(),
            PartKind::Slice { lower, upper } => {
                let count = |bound: &Option<TupleBound>| bound.as_ref().map_or(0, |b| b.count);
                count(lower).max(count(upper))
            }
        };
        self.first + count
    }

    /// Returns whether this is a slice restriction.
    pub(crate) fn is_slice(&self) -> bool {
        matches!(self.kind, PartKind::Slice { .. })
    }

    /// Returns whether this is an equality restriction.
    pub(crate) fn is_equal(&self) -> bool {
        matches!(self.kind, PartKind::Equal { .. })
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
        TupleTerm::Parts(parts) => {
            let values =
                parts.iter().enumerate().map(|(index, part)| match part.evaluate(environment)? {
                    Bound::Bytes(bytes) => Ok(bytes.into_owned()),
                    Bound::Null => Err(null_value(name(index))),
                    Bound::Unset => Err(unset_value(name(index))),
                });
            values.collect()
        }
        TupleTerm::Whole(term, types) => match term.evaluate(environment)? {
            Bound::Bytes(bytes) => split_tuple(&bytes, types, columns),
            Bound::Null => Err(Error::invalid(format!(
                "Invalid null value for {}",
                joined_names(columns, types.len())
            ))),
            Bound::Unset => Err(Error::invalid(format!(
                "Invalid unset value for {}",
                joined_names(columns, types.len())
            ))),
        },
    }
}

fn joined_names(columns: &[Column], count: usize) -> String {
    let names: Vec<&str> = columns.iter().take(count).map(|c| c.name.as_str()).collect();
    names.join(", ")
}

fn split_tuple(bytes: &[u8], types: &[CqlType], columns: &[Column]) -> Result<Vec<Vec<u8>>> {
    let components = frames::tuple_components(bytes, types.len())?;
    let named = components.into_iter().enumerate().map(|(index, component)| {
        let name = columns.get(index).map_or("", |column| column.name.as_str());
        component.map(<[u8]>::to_vec).ok_or_else(|| null_value(name))
    });
    named.collect()
}

/// Returns the tuples that an equality or `IN` restriction matches.
pub(super) fn alternatives(
    part: &ClusteringPart,
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let name = columns.first().map_or("", |column| column.name.as_str());
    match &part.kind {
        PartKind::Equal { term, .. } => Ok(vec![tuple_values(term, columns, environment)?]),
        PartKind::InSingle(values) => {
            let values = values.evaluate(environment, name)?.into_iter();
            values.map(|value| Ok(vec![value.ok_or_else(|| null_value(name))?])).collect()
        }
        PartKind::InTuples { tuples, .. } => {
            tuples.iter().map(|tuple| tuple_values(tuple, columns, environment)).collect()
        }
        PartKind::InMarker { term, types } => match term.evaluate(environment)? {
            Bound::Bytes(bytes) => {
                check_in_values(&bytes, name)?;
                let tuples = frames::list_elements(&bytes)?;
                tuples.map(|tuple| split_tuple(tuple?, types, columns)).collect()
            }
            Bound::Null => Err(null_value(name)),
            Bound::Unset => Err(unset_value(name)),
        },
        PartKind::Slice { .. } => Ok(Vec::new()),
    }
}

/// Returns the single matching range if every restriction is a single-column equality.
fn single_range(
    parts: &[ClusteringPart],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Option<PositionRange>> {
    let mut prefix = Vec::new();
    for (part, column) in parts.iter().zip(columns) {
        let Some(term) = part.single_term() else { return Ok(None) };
        match term.evaluate(environment)? {
            Bound::Bytes(bytes) => {
                encode_component(&column.ty, Some(&bytes), column.descending, &mut prefix)?;
            }
            Bound::Null => return Err(null_value(&column.name)),
            Bound::Unset => return Err(unset_value(&column.name)),
        }
    }
    Ok(Some(PositionRange::for_prefix(&prefix)))
}

/// Returns the position ranges that match `parts`: ascending, disjoint and non-adjacent.
pub(crate) fn slices(
    parts: &[ClusteringPart],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<PositionRange>> {
    if let Some(range) = single_range(parts, columns, environment)? {
        return Ok(vec![range]);
    }
    let mut prefixes: Vec<Vec<u8>> = vec![Vec::new()];
    let mut ranges = None;
    for part in parts {
        let group = columns.get(part.first..).unwrap_or_default();
        if let PartKind::Slice { lower, upper } = &part.kind {
            ranges = Some(slice_ranges(&prefixes, lower, upper, group, environment)?);
            break;
        }
        let tuples = alternatives(part, group, environment)?;
        if tuples.is_empty() {
            return Ok(Vec::new());
        }
        if product_exceeds_limits(
            prefixes.iter().map(Vec::len),
            tuples.iter().map(|tuple| total_len(tuple)),
        ) {
            return Err(too_many_combinations("rows"));
        }
        let mut extended = Vec::with_capacity(prefixes.len() * tuples.len());
        for prefix in &prefixes {
            for tuple in &tuples {
                let mut prefix = prefix.clone();
                push_values(&mut prefix, tuple, group)?;
                extended.push(prefix);
            }
        }
        prefixes = extended;
    }
    let ranges = ranges.unwrap_or_else(|| {
        prefixes.iter().map(|prefix| PositionRange::for_prefix(prefix)).collect()
    });
    Ok(coalesce(ranges))
}

/// Returns the clustering values of each selected row. `parts` must restrict every clustering
/// column.
pub(crate) fn row_keys(
    parts: &[ClusteringPart],
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<Vec<Vec<u8>>>> {
    let mut rows: Vec<Vec<Vec<u8>>> = vec![Vec::with_capacity(columns.len())];
    for part in parts {
        let group = columns.get(part.first..).unwrap_or_default();
        let mut tuples = alternatives(part, group, environment)?;
        if tuples.is_empty() {
            return Ok(Vec::new());
        }
        if let ([row], 1) = (rows.as_mut_slice(), tuples.len()) {
            row.extend(tuples.swap_remove(0));
            continue;
        }
        if product_exceeds_limits(
            rows.iter().map(|row| total_len(row)),
            tuples.iter().map(|tuple| total_len(tuple)),
        ) {
            return Err(too_many_combinations("rows"));
        }
        let extended = rows.iter().flat_map(|row| {
            tuples.iter().map(|tuple| row.iter().chain(tuple).cloned().collect::<Vec<_>>())
        });
        rows = extended.collect();
    }
    Ok(rows)
}

fn total_len(values: &[Vec<u8>]) -> usize {
    values.iter().map(Vec::len).sum()
}

fn push_values(prefix: &mut Vec<u8>, values: &[Vec<u8>], columns: &[Column]) -> Result<()> {
    for (value, column) in values.iter().zip(columns) {
        encode_component(&column.ty, Some(value), column.descending, prefix)?;
    }
    Ok(())
}

/// Returns the ranges between two bounds, within each prefix.
fn slice_ranges(
    prefixes: &[Vec<u8>],
    lower: &Option<TupleBound>,
    upper: &Option<TupleBound>,
    columns: &[Column],
    environment: &Environment<'_>,
) -> Result<Vec<PositionRange>> {
    let values = |bound: &Option<TupleBound>| -> Result<_> {
        let Some(bound) = bound else { return Ok(None) };
        Ok(Some((bound.values(columns, environment)?, bound.inclusive)))
    };
    let descending = columns.first().is_some_and(|column| column.descending);
    let (lower, upper) = (values(lower)?, values(upper)?);
    let mut ranges = Vec::new();
    for prefix in prefixes {
        let side = |bound: &Option<(Option<Vec<_>>, bool)>, above: bool| match bound {
            Some((Some(values), inclusive)) => {
                half_open_ranges(prefix, values, *inclusive, above, columns)
            }
            Some((None, _)) if above == descending => Ok(Vec::new()),
            _ => Ok(vec![PositionRange::for_prefix(prefix)]),
        };
        let (above, below) = (side(&lower, true)?, side(&upper, false)?);
        for low in &above {
            for high in &below {
                ranges.push(low.intersect(high));
            }
        }
    }
    Ok(ranges)
}

/// Returns the ranges above (or below) a tuple, in value order.
fn half_open_ranges(
    prefix: &[u8],
    values: &[Vec<u8>],
    inclusive: bool,
    above: bool,
    columns: &[Column],
) -> Result<Vec<PositionRange>> {
    let mut ranges = Vec::with_capacity(values.len());
    let mut fixed = prefix.to_vec();
    for (index, (value, column)) in values.iter().zip(columns).enumerate() {
        let mut extended = fixed.clone();
        encode_component(&column.ty, Some(value), column.descending, &mut extended)?;
        let includes_value = inclusive && index + 1 == values.len();
        // In a descending column larger values have smaller positions.
        let range = if above != column.descending {
            let from = if includes_value { BEFORE } else { AFTER };
            PositionRange::new(with_terminator(&extended, from), with_terminator(&fixed, AFTER))
        } else {
            let to = if includes_value { AFTER } else { BEFORE };
            PositionRange::new(with_terminator(&fixed, BEFORE), with_terminator(&extended, to))
        };
        ranges.push(range);
        fixed = extended;
    }
    Ok(ranges)
}

fn with_terminator(prefix: &[u8], terminator: u8) -> Slice {
    let mut bytes = Vec::with_capacity(prefix.len() + 1);
    bytes.extend_from_slice(prefix);
    bytes.push(terminator);
    Slice::from(bytes)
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
