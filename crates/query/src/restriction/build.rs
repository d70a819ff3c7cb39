//! Builds restrictions from the relations of a `WHERE` clause, splitting them into partition
//! selection, clustering selection and row filters.
//!
//! Checks run in Cassandra's order, so a statement with several errors reports the same one.

use std::sync::Arc;

use cql_lite::ast;

use crate::term::TermCompiler;
use helenus_common::error::{Error, Result};
use helenus_schema::{ColumnKind, Table};

use super::filter::{Filter, FilterPredicate};
use super::merge::{
    ColumnRestriction, add_clustering_restriction, multi_column_restriction,
    single_column_restriction,
};
use super::relation::{ColumnPredicate, Relation, TupleTerm, compile};
use super::slices::{ClusteringRestriction, ClusteringRestrictionKind};
use super::{ColumnRef, KeyComponentRestriction, PartitionRestriction, Restrictions, TokenBounds};

/// Cassandra's error message for a query that requires filtering.
pub(crate) const ALLOW_FILTERING: &str = "Cannot execute this query as it might involve data \
    filtering and thus may have unpredictable performance. If you want to execute this query \
    despite the performance unpredictability, use ALLOW FILTERING";

/// The type of statement that contains a `WHERE` clause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatementKind {
    /// SELECT
    Select,
    /// UPDATE
    Update,
    /// DELETE
    Delete,
}

impl StatementKind {
    /// Returns the keyword used in error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            StatementKind::Select => "SELECT",
            StatementKind::Update => "UPDATE",
            StatementKind::Delete => "DELETE",
        }
    }
}

/// Collects the relations of one WHERE clause.
pub(crate) struct RestrictionsBuilder<'t> {
    table: &'t Table,
    kind: StatementKind,
    allow_filtering: bool,
    partition: Vec<ColumnRestriction>,
    token: ColumnRestriction,
    clustering: Vec<ClusteringRestriction>,
    clustering_contains: Vec<ColumnRestriction>,
    non_key_columns: Vec<(ColumnRef, ColumnRestriction)>,
}

impl<'t> RestrictionsBuilder<'t> {
    /// Creates a builder with no restrictions.
    pub(crate) fn new(table: &'t Table, kind: StatementKind, allow_filtering: bool) -> Self {
        RestrictionsBuilder {
            table,
            kind,
            allow_filtering,
            partition: vec![ColumnRestriction::default(); table.partition_key.len()],
            token: ColumnRestriction::default(),
            clustering: Vec::new(),
            clustering_contains: vec![ColumnRestriction::default(); table.clustering.len()],
            non_key_columns: Vec::new(),
        }
    }

    /// Compiles and adds a relation.
    pub(crate) fn add(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        relation: &ast::Relation,
    ) -> Result<()> {
        for relation in compile(compiler, self.table, relation)? {
            match relation {
                Relation::Single { column, predicate } => self.add_single(column, predicate)?,
                Relation::Multi { first, count, predicate } => {
                    self.add_clustering(multi_column_restriction(first, count, predicate))?;
                }
                Relation::Token { predicate } => self.add_token(predicate)?,
            }
        }
        Ok(())
    }

    fn column_name(&self, column: ColumnRef) -> String {
        let table = self.table;
        let list = match column.kind {
            ColumnKind::PartitionKey => &table.partition_key,
            ColumnKind::Clustering => &table.clustering,
            ColumnKind::Static => &table.statics,
            ColumnKind::Regular => &table.regulars,
        };
        list.get(column.index).map_or_else(String::new, |column| column.name.clone())
    }

    fn add_single(&mut self, column: ColumnRef, predicate: ColumnPredicate) -> Result<()> {
        let name = self.column_name(column);
        let is_read = self.kind == StatementKind::Select;
        match column.kind {
            ColumnKind::PartitionKey => match self.partition.get_mut(column.index) {
                Some(restriction) => restriction.add(&name, predicate),
                None => Ok(()),
            },
            ColumnKind::Clustering => {
                match single_column_restriction(column.index, predicate.clone(), is_read) {
                    Some(part) => self.add_clustering(part),
                    None => match self.clustering_contains.get_mut(column.index) {
                        Some(restriction) => restriction.add(&name, predicate),
                        None => Ok(()),
                    },
                }
            }
            ColumnKind::Static | ColumnKind::Regular => {
                let existing = self
                    .non_key_columns
                    .iter()
                    .position(|(existing_column, _)| *existing_column == column);
                let index = existing.unwrap_or_else(|| {
                    self.non_key_columns.push((column, ColumnRestriction::default()));
                    self.non_key_columns.len() - 1
                });
                match self.non_key_columns.get_mut(index) {
                    Some((_, restriction)) => restriction.add(&name, predicate),
                    None => Ok(()),
                }
            }
        }
    }

    fn add_token(&mut self, predicate: ColumnPredicate) -> Result<()> {
        let names: Vec<&str> = self.table.partition_key.iter().map(|c| c.name.as_str()).collect();
        self.token.add(&format!("token({})", names.join(", ")), predicate)
    }

    fn add_clustering(&mut self, part: ClusteringRestriction) -> Result<()> {
        self.check_clustering_order(&part)?;
        let table = self.table;
        let name = |index: usize| {
            table.clustering.get(index).map_or_else(String::new, |column| column.name.clone())
        };
        add_clustering_restriction(&mut self.clustering, part, &name)
    }

    /// Without filtering, no column after a slice restriction may be restricted.
    fn check_clustering_order(&self, new_restriction: &ClusteringRestriction) -> Result<()> {
        let Some(last) = self.clustering.last() else { return Ok(()) };
        if self.allow_filtering {
            return Ok(());
        }
        let name =
            |index: usize| self.column_name(ColumnRef { kind: ColumnKind::Clustering, index });
        if last.is_slice() && new_restriction.first_column > last.first_column {
            return Err(Error::invalid(format!(
                "Clustering column \"{}\" cannot be restricted (preceding column \"{}\" is \
                 restricted by a non-EQ relation)",
                name(new_restriction.first_column),
                name(last.first_column)
            )));
        }
        if new_restriction.first_column < last.first_column && new_restriction.is_slice() {
            return Err(Error::invalid(format!(
                "PRIMARY KEY column \"{}\" cannot be restricted (preceding column \"{}\" is \
                 restricted by a non-EQ relation)",
                name(new_restriction.first_column + 1),
                name(new_restriction.first_column)
            )));
        }
        Ok(())
    }

    /// Validates and returns the restrictions.
    ///
    /// `only_static` means that the statement touches only static columns. `implicit_filtering`
    /// means that the table permits filtering without `ALLOW FILTERING`.
    pub(crate) fn finish(
        mut self,
        only_static: bool,
        implicit_filtering: bool,
    ) -> Result<Restrictions> {
        let restricts_clustering = !self.clustering.is_empty()
            || self.clustering_contains.iter().any(|restriction| !restriction.is_empty());
        let restricts_regular =
            self.non_key_columns.iter().any(|(column, _)| column.kind == ColumnKind::Regular);
        let mut filters = Vec::new();
        let may_filter = self.allow_filtering || implicit_filtering;
        let mut key_token_bounds = self.finish_token()?;
        let mut partition = self.finish_partition(may_filter, &mut filters)?;
        if !partition.selects_keys()
            && let Some(bounds) = key_token_bounds.take()
        {
            partition = PartitionRestriction::Token(bounds);
        }
        if only_static && restricts_clustering {
            return Err(static_only_clustering_error(self.kind));
        }
        let clustering = self.finish_clustering(only_static, may_filter, &mut filters)?;
        if !partition.selects_keys() && !clustering.is_empty() && !may_filter {
            return Err(Error::invalid(ALLOW_FILTERING));
        }
        self.finish_non_key_columns(may_filter, &mut filters)?;
        Ok(Restrictions {
            partition,
            key_token_bounds,
            clustering,
            filters,
            restricts_clustering,
            restricts_regular,
        })
    }

    fn finish_token(&mut self) -> Result<Option<TokenBounds>> {
        if self.token.is_empty() {
            return Ok(None);
        }
        if self.kind != StatementKind::Select {
            return Err(Error::invalid(format!(
                "The token function cannot be used in WHERE clauses for {} statements",
                self.kind.name()
            )));
        }
        let ColumnRestriction { equal, lower, upper, .. } = std::mem::take(&mut self.token);
        Ok(Some(match equal {
            Some(term) => {
                TokenBounds { lower: Some((term.clone(), true)), upper: Some((term, true)) }
            }
            None => TokenBounds { lower, upper },
        }))
    }

    fn finish_partition(
        &mut self,
        may_filter: bool,
        filters: &mut Vec<Filter>,
    ) -> Result<PartitionRestriction> {
        let is_modification = self.kind != StatementKind::Select;
        let missing: Vec<String> = self
            .partition
            .iter()
            .zip(&self.table.partition_key)
            .filter(|(restriction, _)| restriction.is_empty())
            .map(|(_, column)| column.name.clone())
            .collect();
        let has_slice = self.partition.iter().any(ColumnRestriction::is_slice);
        if is_modification && !missing.is_empty() {
            return Err(Error::invalid(format!(
                "Some partition key parts are missing: {}",
                missing.join(", ")
            )));
        }
        if is_modification && has_slice {
            return Err(Error::invalid(format!(
                "Only EQ and IN relation are supported on the partition key (unless you use the \
                 token() function) for {} statements",
                self.kind.name()
            )));
        }
        if missing.len() == self.partition.len() {
            return Ok(PartitionRestriction::None);
        }
        let has_contains = self.partition.iter().any(ColumnRestriction::has_contains);
        if missing.is_empty() && !has_slice && !has_contains {
            let components = std::mem::take(&mut self.partition)
                .into_iter()
                .filter_map(key_component_restriction);
            return Ok(PartitionRestriction::Keys(components.collect()));
        }
        if !may_filter {
            return Err(Error::invalid(ALLOW_FILTERING));
        }
        for (index, restriction) in std::mem::take(&mut self.partition).into_iter().enumerate() {
            let column = ColumnRef { kind: ColumnKind::PartitionKey, index };
            push_filters(self.table, column, restriction, filters);
        }
        Ok(PartitionRestriction::None)
    }

    fn finish_clustering(
        &mut self,
        only_static: bool,
        may_filter: bool,
        filters: &mut Vec<Filter>,
    ) -> Result<Vec<ClusteringRestriction>> {
        let mut restrictions = std::mem::take(&mut self.clustering);
        if self.kind == StatementKind::Update {
            if restrictions.iter().any(ClusteringRestriction::is_slice) {
                return Err(Error::invalid(
                    "Slice restrictions are not supported on the clustering columns in UPDATE \
                     statements",
                ));
            }
            let is_restricted = |index: usize| {
                restrictions.iter().any(|p| p.first_column <= index && index < p.end())
            };
            let columns = self.table.clustering.iter().enumerate();
            let missing: Vec<&str> = columns
                .filter(|(index, _)| !is_restricted(*index))
                .map(|(_, column)| column.name.as_str())
                .collect();
            if !only_static && !missing.is_empty() {
                return Err(Error::invalid(format!(
                    "Some clustering keys are missing: {}",
                    missing.join(", ")
                )));
            }
        }
        if self.clustering_contains.iter().any(|restriction| !restriction.is_empty()) {
            if !may_filter {
                return Err(Error::invalid(
                    "Clustering columns can only be restricted with CONTAINS with a secondary \
                     index or filtering",
                ));
            }
            for (index, restriction) in self.clustering_contains.drain(..).enumerate() {
                let column = ColumnRef { kind: ColumnKind::Clustering, index };
                push_filters(self.table, column, restriction, filters);
            }
        }
        let prefix_len = usable_prefix_len(&restrictions);
        let after_prefix = restrictions.split_off(prefix_len);
        if let Some(first) = after_prefix.first()
            && !may_filter
        {
            let unrestricted_index = restrictions.last().map_or(0, ClusteringRestriction::end);
            let name =
                |index: usize| self.column_name(ColumnRef { kind: ColumnKind::Clustering, index });
            return Err(Error::invalid(format!(
                "PRIMARY KEY column \"{}\" cannot be restricted as preceding column \"{}\" is not \
                 restricted",
                name(first.first_column),
                name(unrestricted_index)
            )));
        }
        for part in after_prefix {
            push_clustering_filters(self.table, part, filters)?;
        }
        Ok(restrictions)
    }

    fn finish_non_key_columns(
        &mut self,
        may_filter: bool,
        filters: &mut Vec<Filter>,
    ) -> Result<()> {
        if self.non_key_columns.is_empty() {
            return Ok(());
        }
        if self.kind != StatementKind::Select {
            let names: Vec<String> =
                self.non_key_columns.iter().map(|(column, _)| self.column_name(*column)).collect();
            // The trailing space matches Cassandra's message.
            return Err(Error::invalid(format!(
                "Non PRIMARY KEY columns found in where clause: {} ",
                names.join(", ")
            )));
        }
        if !may_filter {
            return Err(Error::invalid(ALLOW_FILTERING));
        }
        for (column, restriction) in std::mem::take(&mut self.non_key_columns) {
            push_filters(self.table, column, restriction, filters);
        }
        Ok(())
    }
}

/// Returns the error for clustering restrictions in a statement that touches only static columns.
fn static_only_clustering_error(kind: StatementKind) -> Error {
    Error::invalid(match kind {
        StatementKind::Select => {
            "Cannot restrict clustering columns when selecting only static columns".to_owned()
        }
        StatementKind::Update | StatementKind::Delete => format!(
            "Invalid restrictions on clustering columns since the {} statement modifies only \
             static columns",
            kind.name()
        ),
    })
}

fn key_component_restriction(restriction: ColumnRestriction) -> Option<KeyComponentRestriction> {
    match (restriction.equal, restriction.in_values) {
        (Some(term), _) => Some(KeyComponentRestriction::Equal(term)),
        (None, Some(values)) => Some(KeyComponentRestriction::In(values)),
        (None, None) => None,
    }
}

/// Returns the number of restrictions that form a gapless clustering prefix, up to and including
/// the first slice.
fn usable_prefix_len(restrictions: &[ClusteringRestriction]) -> usize {
    let mut next_column = 0;
    for (index, part) in restrictions.iter().enumerate() {
        if part.first_column != next_column {
            return index;
        }
        if part.is_slice() {
            return index + 1;
        }
        next_column = part.end();
    }
    restrictions.len()
}

fn push_filters(
    table: &Table,
    column: ColumnRef,
    restriction: ColumnRestriction,
    filters: &mut Vec<Filter>,
) {
    let mut push = |predicate: FilterPredicate| filters.push(Filter::new(table, column, predicate));
    if let Some(term) = restriction.equal {
        push(FilterPredicate::Equal(term));
    }
    if let Some(values) = restriction.in_values {
        push(FilterPredicate::In(values));
    }
    if let Some((term, inclusive)) = restriction.lower {
        push(FilterPredicate::GreaterThan(term, inclusive));
    }
    if let Some((term, inclusive)) = restriction.upper {
        push(FilterPredicate::LessThan(term, inclusive));
    }
    restriction.contains.into_iter().for_each(|term| push(FilterPredicate::Contains(term)));
    restriction.contains_keys.into_iter().for_each(|term| push(FilterPredicate::ContainsKey(term)));
    for (key, value) in restriction.entries {
        push(FilterPredicate::Entry(key, value));
    }
}

/// Converts a clustering restriction outside the usable prefix into row filters.
fn push_clustering_filters(
    table: &Table,
    part: ClusteringRestriction,
    filters: &mut Vec<Filter>,
) -> Result<()> {
    let column = |index: usize| ColumnRef { kind: ColumnKind::Clustering, index };
    let mut push = |index: usize, predicate: FilterPredicate| {
        filters.push(Filter::new(table, column(index), predicate));
    };
    let (first, end) = (part.first_column, part.end());
    let single_term = |term: TupleTerm| match term {
        TupleTerm::Components(mut terms) if terms.len() == 1 => terms.pop(),
        _ => None,
    };
    let multi_column_slice_error =
        || Error::invalid("Multi-column slice restrictions cannot be used for filtering.");
    match part.kind {
        ClusteringRestrictionKind::Equal { term: TupleTerm::Components(terms), .. } => {
            for (offset, term) in terms.into_iter().enumerate() {
                push(first + offset, FilterPredicate::Equal(term));
            }
        }
        ClusteringRestrictionKind::InSingle(values) => push(first, FilterPredicate::In(values)),
        ClusteringRestrictionKind::Slice { lower, upper } => {
            if let Some(bound) = lower {
                let term = single_term(bound.term).ok_or_else(multi_column_slice_error)?;
                push(first, FilterPredicate::GreaterThan(term, bound.inclusive));
            }
            if let Some(bound) = upper {
                let term = single_term(bound.term).ok_or_else(multi_column_slice_error)?;
                push(first, FilterPredicate::LessThan(term, bound.inclusive));
            }
        }
        ClusteringRestrictionKind::InTuples { .. } | ClusteringRestrictionKind::InMarker { .. }
            if end > first + 1 =>
        {
            return Err(Error::invalid("Multicolumn IN filters are not supported"));
        }
        ClusteringRestrictionKind::Equal { .. }
        | ClusteringRestrictionKind::InTuples { .. }
        | ClusteringRestrictionKind::InMarker { .. } => {
            let columns = table.clustering.get(first..end).unwrap_or_default().to_vec();
            let restriction = Arc::new((part, columns));
            (first..end)
                .for_each(|index| push(index, FilterPredicate::Component(restriction.clone())));
        }
    }
    Ok(())
}
