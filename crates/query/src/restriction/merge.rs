//! Merges the relations on one column or one group of clustering columns.

use crate::term::Term;
use helenus_common::error::{Error, Result};

use super::InTerms;
use super::relation::{ColumnPredicate, TuplePredicate, TupleTerm};
use super::slices::{ClusteringPart, PartKind, TupleBound};

/// The combined relations on one column.
#[derive(Debug, Clone, Default)]
pub(super) struct ColumnRestriction {
    pub(super) equal: Option<Term>,
    pub(super) values: Option<InTerms>,
    pub(super) lower: Option<(Term, bool)>,
    pub(super) upper: Option<(Term, bool)>,
    pub(super) contains: Vec<Term>,
    pub(super) contains_keys: Vec<Term>,
    pub(super) entries: Vec<(Term, Term)>,
}

impl ColumnRestriction {
    /// Whether no relation was added.
    pub(super) fn is_empty(&self) -> bool {
        self.equal.is_none() && self.values.is_none() && !self.is_slice() && !self.has_contains()
    }

    /// Whether there is a bound.
    pub(super) fn is_slice(&self) -> bool {
        self.lower.is_some() || self.upper.is_some()
    }

    /// Whether there is a `CONTAINS`, `CONTAINS KEY` or map entry relation.
    pub(super) fn has_contains(&self) -> bool {
        !self.contains.is_empty() || !self.contains_keys.is_empty() || !self.entries.is_empty()
    }

    /// Adds a relation on the column called `name`.
    pub(super) fn add(&mut self, name: &str, test: ColumnPredicate) -> Result<()> {
        self.check_compatible(name, &test)?;
        match test {
            ColumnPredicate::Equal(term) => self.equal = Some(term),
            ColumnPredicate::In(values) => self.values = Some(values),
            ColumnPredicate::Above(term, inclusive) => {
                if self.lower.replace((term, inclusive)).is_some() {
                    return Err(duplicate_bound_error("start", name));
                }
            }
            ColumnPredicate::Below(term, inclusive) => {
                if self.upper.replace((term, inclusive)).is_some() {
                    return Err(duplicate_bound_error("end", name));
                }
            }
            ColumnPredicate::Contains(term) => self.contains.push(term),
            ColumnPredicate::ContainsKey(term) => self.contains_keys.push(term),
            ColumnPredicate::Entry(key, value) => self.entries.push((key, value)),
        }
        Ok(())
    }

    fn check_compatible(&self, name: &str, test: &ColumnPredicate) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        if self.equal.is_some() {
            return Err(multiple_relations_error(name, "an Equal"));
        }
        if self.values.is_some() {
            return Err(multiple_relations_error(name, "a IN"));
        }
        if self.is_slice() {
            return match test {
                ColumnPredicate::Above(..) | ColumnPredicate::Below(..) => Ok(()),
                _ => Err(equality_and_slice_error(name)),
            };
        }
        match test {
            ColumnPredicate::Contains(_)
            | ColumnPredicate::ContainsKey(_)
            | ColumnPredicate::Entry(..) => Ok(()),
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
pub(super) fn single_column_part(
    first: usize,
    test: ColumnPredicate,
    nullable: bool,
) -> Option<ClusteringPart> {
    let as_tuple = |term: Term| TupleTerm::Parts(vec![term]);
    let kind = match test {
        ColumnPredicate::Equal(term) => PartKind::Equal { count: 1, term: as_tuple(term) },
        ColumnPredicate::In(values) => PartKind::InSingle(values),
        ColumnPredicate::Above(term, inclusive) => {
            let bound = TupleBound { term: as_tuple(term), count: 1, inclusive, nullable };
            PartKind::Slice { lower: Some(bound), upper: None }
        }
        ColumnPredicate::Below(term, inclusive) => {
            let bound = TupleBound { term: as_tuple(term), count: 1, inclusive, nullable };
            PartKind::Slice { lower: None, upper: Some(bound) }
        }
        ColumnPredicate::Contains(_)
        | ColumnPredicate::ContainsKey(_)
        | ColumnPredicate::Entry(..) => return None,
    };
    Some(ClusteringPart { first, kind })
}

/// Converts a multi-column relation to a clustering restriction.
pub(super) fn multi_column_part(
    first: usize,
    count: usize,
    test: TuplePredicate,
) -> ClusteringPart {
    let kind = match test {
        TuplePredicate::Equal(term) => PartKind::Equal { count, term },
        TuplePredicate::In(tuples) => PartKind::InTuples { count, tuples },
        TuplePredicate::InMarker(term, types) => PartKind::InMarker { term, types },
        TuplePredicate::Above(term, inclusive) => {
            let bound = TupleBound { term, count, inclusive, nullable: false };
            PartKind::Slice { lower: Some(bound), upper: None }
        }
        TuplePredicate::Below(term, inclusive) => {
            let bound = TupleBound { term, count, inclusive, nullable: false };
            PartKind::Slice { lower: None, upper: Some(bound) }
        }
    };
    ClusteringPart { first, kind }
}

/// Adds `new` to `parts`, merging it with a restriction on the same columns. `name` maps a
/// clustering column index to its name.
pub(super) fn add_part(
    parts: &mut Vec<ClusteringPart>,
    new: ClusteringPart,
    name: &dyn Fn(usize) -> String,
) -> Result<()> {
    let overlapping =
        parts.iter_mut().find(|part| part.first < new.end() && new.first < part.end());
    let Some(old) = overlapping else {
        let index = parts.partition_point(|part| part.first < new.first);
        parts.insert(index, new);
        return Ok(());
    };
    let shared = name(old.first.max(new.first));
    let names = |part: &ClusteringPart| -> String {
        let names: Vec<String> = (part.first..part.end()).map(name).collect();
        names.join(", ")
    };
    let first = old.first;
    let old_names = names(old);
    match (&mut old.kind, new.kind) {
        (PartKind::Equal { .. }, _) => Err(multiple_relations_error(&old_names, "an Equal")),
        (PartKind::InSingle(_) | PartKind::InTuples { .. } | PartKind::InMarker { .. }, _) => {
            Err(multiple_relations_error(&old_names, "a IN"))
        }
        (PartKind::Slice { lower, upper }, PartKind::Slice { lower: above, upper: below }) => {
            if first != new.first {
                return Err(Error::invalid(format!(
                    "Column \"{shared}\" cannot be restricted by two inequalities not starting \
                     with the same column"
                )));
            }
            if above.is_some() && lower.is_some() {
                return Err(duplicate_bound_error("start", &old_names));
            }
            if below.is_some() && upper.is_some() {
                return Err(duplicate_bound_error("end", &old_names));
            }
            *lower = lower.take().or(above);
            *upper = upper.take().or(below);
            Ok(())
        }
        (PartKind::Slice { .. }, _) => Err(equality_and_slice_error(&shared)),
    }
}
