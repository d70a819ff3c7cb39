//! ScyllaDB's bind parameters, `LIKE` patterns and comparisons with null.
//!
//! They follow its documentation and source, and were never compared with a running ScyllaDB.
//! `modify::previous_rows` has the results of its conditional writes.

use std::collections::BTreeMap;

use cql_lite::ast::BindMarkers;
use cql_lite::wire::ColumnSpec;
use helenus_filter::LikeKind;
use helenus_request::error::{Error, Result};

use crate::restriction::{ClusteringRestriction, ClusteringRestrictionKind, InTerms, TupleTerm};
use crate::term::{Environment, Term, TermValue};

/// The warning of a query that restricts clustering columns in all partitions.
pub(crate) const FILTERING_WARNING: &str = "This query should use ALLOW FILTERING, because it \
    reads every partition. Only cql.dialect = \"scylladb\" accepts it without.";

/// The parameters of a statement in which several bind markers have the same name.
#[derive(Debug)]
pub(crate) struct SharedParameters {
    /// What the client binds, in the order of each name's first marker.
    pub(crate) specs: Vec<ColumnSpec>,
    /// The index in `specs` of each marker.
    pub(crate) of_markers: Vec<usize>,
}

/// Returns the index of the parameter of each bind marker, or `None` if no two share one.
pub(crate) fn parameter_indexes(markers: &BindMarkers) -> Option<Vec<usize>> {
    let mut by_name = BTreeMap::new();
    let mut indexes = Vec::new();
    let mut count = 0;
    for name in markers.names() {
        let index = match name {
            Some(name) => *by_name.entry(name).or_insert(count),
            None => count,
        };
        count = count.max(index + 1);
        indexes.push(index);
    }
    (count < indexes.len()).then_some(indexes)
}

impl SharedParameters {
    /// Merges `markers`, for which [`parameter_indexes`] has returned `of_markers`.
    pub(crate) fn new(markers: &[ColumnSpec], of_markers: Vec<usize>) -> Result<SharedParameters> {
        let mut specs: Vec<ColumnSpec> = Vec::new();
        for (marker, index) in markers.iter().zip(&of_markers) {
            match specs.get(*index) {
                None => specs.push(marker.clone()),
                Some(first) if first.ty.unfrozen() == marker.ty.unfrozen() => {}
                Some(first) => {
                    return Err(Error::invalid(format!(
                        "The parameter :{} is used both as {} and as {}; give it two names",
                        marker.name, first.ty, marker.ty
                    )));
                }
            }
        }
        Ok(SharedParameters { specs, of_markers })
    }
}

/// Returns the kind and the text of a pattern in which `_` is any character, `%` is any text, and
/// `\` escapes the next character.
pub(crate) fn parse_pattern(pattern: &[u8]) -> (LikeKind, Vec<u8>) {
    let mut text = Vec::with_capacity(pattern.len());
    let mut has_leading_wildcard = false;
    let mut has_trailing_wildcard = false;
    let mut bytes = pattern.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' if text.is_empty() => has_leading_wildcard = true,
            b'%' => has_trailing_wildcard = true,
            _ if byte == b'_' || has_trailing_wildcard => {
                return (LikeKind::Wildcards, pattern.to_vec());
            }
            b'\\' => text.push(bytes.next().unwrap_or(byte)),
            _ => text.push(byte),
        }
    }
    match (has_leading_wildcard, has_trailing_wildcard) {
        _ if text.is_empty() => (LikeKind::Wildcards, pattern.to_vec()),
        (false, false) => (LikeKind::Matches, text),
        (false, true) => (LikeKind::Prefix, text),
        (true, false) => (LikeKind::Suffix, text),
        (true, true) => (LikeKind::Contains, text),
    }
}

/// Returns whether one of `terms` is null. The caller's evaluation reports any error.
pub(crate) fn has_null<'t>(
    terms: impl IntoIterator<Item = &'t Term>,
    environment: &Environment<'_>,
) -> bool {
    terms.into_iter().any(|term| matches!(term.evaluate(environment), Ok(TermValue::Null)))
}

/// Returns the clustering restrictions of a read, in which no row matches a null.
pub(crate) fn without_nulls(
    restrictions: &[ClusteringRestriction],
    environment: &Environment<'_>,
) -> Result<Vec<ClusteringRestriction>> {
    let is_null = |tuple: &TupleTerm| match tuple {
        TupleTerm::Components(terms) => has_null(terms, environment),
        TupleTerm::Marker(term, _) => has_null([term], environment),
    };
    let mut restrictions = restrictions.to_vec();
    for restriction in &mut restrictions {
        let values = match &restriction.kind {
            ClusteringRestrictionKind::InSingle(values) => {
                values.evaluate(environment, "of the clustering key")?
            }
            ClusteringRestrictionKind::Equal { term, .. } if is_null(term) => Vec::new(),
            ClusteringRestrictionKind::Slice { lower, upper, .. }
                if lower.iter().chain(upper).any(|bound| is_null(&bound.term)) =>
            {
                Vec::new()
            }
            _ => continue,
        };
        let terms = values.into_iter().flatten().map(|value| Term::Constant(Some(value.into())));
        restriction.kind = ClusteringRestrictionKind::InSingle(InTerms::List(terms.collect()));
    }
    Ok(restrictions)
}
