//! Merges the relations on one column or one group of clustering columns.

use helenus_request::error::{Error, Result};
use helenus_schema::{Column, IndexTarget};

use super::filter::FilterPredicate;
use super::relation::TupleTerm;
use super::slices::{ClusteringRestriction, ClusteringRestrictionKind, TupleBound};
use super::{InTerms, KeyComponentRestriction};
use crate::names::column_names;
use crate::term::Term;

/// The combined relations on one column.
#[derive(Debug, Clone, Default)]
pub(super) struct ColumnRestriction {
    /// `=` or `IN`.
    pub(super) values: Option<KeyComponentRestriction>,
    pub(super) lower: Option<(Term, bool)>,
    pub(super) upper: Option<(Term, bool)>,
    /// The operands of `!=` and `NOT IN`.
    pub(super) excluded: Vec<InTerms>,
    /// The relations on the elements of a collection.
    pub(super) elements: Vec<FilterPredicate>,
    pub(super) likes: Vec<Term>,
    /// The text searches, which may accompany any other relation.
    texts: Vec<FilterPredicate>,
}

impl ColumnRestriction {
    /// Whether no relation was added.
    pub(super) fn is_empty(&self) -> bool {
        self.has_only_texts() && self.texts.is_empty()
    }

    fn has_only_texts(&self) -> bool {
        self.values.is_none()
            && self.likes.is_empty()
            && !self.is_slice()
            && self.elements.is_empty()
    }

    /// Returns whether there is a bound or an excluded value.
    pub(super) fn is_slice(&self) -> bool {
        self.lower.is_some() || self.upper.is_some() || !self.excluded.is_empty()
    }

    /// Returns whether the relations name the column's values, with `=` or `IN`.
    pub(super) fn lists_values(&self) -> bool {
        self.values.is_some()
    }

    /// Converts the relations to filter predicates, merging the two bounds of a slice.
    pub(super) fn into_predicates(self) -> impl Iterator<Item = FilterPredicate> {
        let values = self.values.map(|values| match values {
            KeyComponentRestriction::Equal(term) => {
                FilterPredicate::Equal(IndexTarget::Simple, term)
            }
            KeyComponentRestriction::In(terms) => FilterPredicate::In(terms),
        });
        let has_bound = self.lower.is_some() || self.upper.is_some();
        let range = has_bound.then_some(FilterPredicate::Range(self.lower, self.upper));
        (values.into_iter())
            .chain(range)
            .chain(self.excluded.into_iter().map(FilterPredicate::NotIn))
            .chain(self.likes.into_iter().map(FilterPredicate::Like))
            .chain(self.elements)
            .chain(self.texts)
    }

    /// Adds a relation on the column called `name`.
    pub(super) fn add(&mut self, name: &str, predicate: FilterPredicate) -> Result<()> {
        self.check_compatible(name, &predicate)?;
        match predicate {
            FilterPredicate::Equal(IndexTarget::Simple, term) => {
                self.values = Some(KeyComponentRestriction::Equal(term))
            }
            FilterPredicate::In(values) => self.values = Some(KeyComponentRestriction::In(values)),
            FilterPredicate::Range(lower, upper) => {
                if lower.is_some() && self.lower.is_some() {
                    return Err(duplicate_bound_error("start", name));
                }
                if upper.is_some() && self.upper.is_some() {
                    return Err(duplicate_bound_error("end", name));
                }
                self.lower = self.lower.take().or(lower);
                self.upper = self.upper.take().or(upper);
            }
            FilterPredicate::NotIn(values) => self.excluded.push(values),
            FilterPredicate::Like(term) => self.likes.push(term),
            text @ FilterPredicate::Text { .. } => self.texts.push(text),
            element => self.elements.push(element),
        }
        Ok(())
    }

    fn check_compatible(&self, name: &str, predicate: &FilterPredicate) -> Result<()> {
        if self.has_only_texts() || matches!(predicate, FilterPredicate::Text { .. }) {
            return Ok(());
        }
        if let Some(values) = &self.values {
            let is_in = matches!(values, KeyComponentRestriction::In(_));
            return Err(multiple_relations_error(name, if is_in { "a IN" } else { "an Equal" }));
        }
        if self.elements.is_empty() {
            return match predicate {
                FilterPredicate::Range(..)
                | FilterPredicate::NotIn(_)
                | FilterPredicate::Like(_) => Ok(()),
                _ if !self.likes.is_empty() => Err(multiple_relations_error(name, "a LIKE")),
                _ => Err(equality_and_slice_error(name)),
            };
        }
        match predicate {
            FilterPredicate::Equal(IndexTarget::Values | IndexTarget::Keys, _)
            | FilterPredicate::NotContains(..)
            | FilterPredicate::Entry(..)
            | FilterPredicate::UnequalEntry(..) => Ok(()),
            _ => Err(Error::invalid(format!(
                "Collection column {name} can only be restricted by CONTAINS, CONTAINS KEY, or \
                 map-entry equality"
            ))),
        }
    }
}

fn multiple_relations_error(names: &str, operator: &str) -> Error {
    Error::invalid(format!(
        "{names} cannot be restricted by more than one relation if it includes {operator}"
    ))
}

fn duplicate_bound_error(side: &str, names: &str) -> Error {
    Error::invalid(format!("More than one restriction was found for the {side} bound on {names}"))
}

fn equality_and_slice_error(name: &str) -> Error {
    Error::invalid(format!(
        "Column \"{name}\" cannot be restricted by both an equality and an inequality relation"
    ))
}

/// Converts a single-column relation to a clustering restriction on a one-column tuple.
pub(super) fn single_column_restriction(
    first: usize,
    predicate: FilterPredicate,
    nullable: bool,
) -> Option<ClusteringRestriction> {
    let bound = |(term, inclusive)| TupleBound {
        term: TupleTerm::Components(vec![term]),
        count: 1,
        inclusive,
        nullable,
    };
    let kind = match predicate {
        FilterPredicate::Equal(IndexTarget::Simple, term) => {
            return Some(ClusteringRestriction::equal(first, term));
        }
        FilterPredicate::In(values) => ClusteringRestrictionKind::InSingle(values),
        FilterPredicate::NotIn(values) => {
            ClusteringRestrictionKind::InSingle(values).negated(first)
        }
        FilterPredicate::Range(lower, upper) => {
            ClusteringRestrictionKind::between(lower.map(bound), upper.map(bound))
        }
        _ => return None,
    };
    Some(ClusteringRestriction { first_column: first, kind })
}

/// Adds `new` to `restrictions`, merging it with an existing restriction on the same columns.
/// `columns` are all clustering columns.
pub(super) fn add_clustering_restriction(
    restrictions: &mut Vec<ClusteringRestriction>,
    new: ClusteringRestriction,
    columns: &[Column],
) -> Result<()> {
    let overlapping = restrictions
        .iter_mut()
        .find(|part| part.first_column < new.end() && new.first_column < part.end());
    let Some(existing) = overlapping else {
        let index = restrictions.partition_point(|part| part.first_column < new.first_column);
        restrictions.insert(index, new);
        return Ok(());
    };
    let first = existing.first_column;
    let shared_column = &columns[first.max(new.first_column)].name;
    let existing_names = column_names(&columns[first..existing.end()]);
    match (&mut existing.kind, new.kind) {
        (
            ClusteringRestrictionKind::Slice { lower, upper, excluded },
            ClusteringRestrictionKind::Slice {
                lower: new_lower,
                upper: new_upper,
                excluded: new_excluded,
            },
        ) => {
            if first != new.first_column {
                return Err(Error::invalid(format!(
                    "Column \"{shared_column}\" cannot be restricted by two inequalities not starting \
                     with the same column"
                )));
            }
            if new_lower.is_some() && lower.is_some() {
                return Err(duplicate_bound_error("start", &existing_names));
            }
            if new_upper.is_some() && upper.is_some() {
                return Err(duplicate_bound_error("end", &existing_names));
            }
            *lower = lower.take().or(new_lower);
            *upper = upper.take().or(new_upper);
            excluded.extend(new_excluded);
            Ok(())
        }
        (ClusteringRestrictionKind::Slice { .. }, _) => {
            Err(equality_and_slice_error(shared_column))
        }
        (ClusteringRestrictionKind::Equal { .. }, _) => {
            Err(multiple_relations_error(&existing_names, "an Equal"))
        }
        _ => Err(multiple_relations_error(&existing_names, "a IN")),
    }
}
