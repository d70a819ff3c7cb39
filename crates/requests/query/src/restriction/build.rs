//! Builds restrictions from the relations of a `WHERE` clause, splitting them into partition
//! selection, clustering selection and row filters.
//!
//! Checks run in Cassandra's order, so a statement with several errors reports the same one.

use std::sync::Arc;

use cql_lite::ast::{self, BooleanExpression};
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnKind, IndexOperator, IndexTarget, Table};

use super::filter::{Filter, FilterPredicate};
use super::index::{RestrictedColumn, are_served, has_index_limits};
use super::merge::{ColumnRestriction, add_clustering_restriction, single_column_restriction};
use super::relation::{Relation, TupleTerm, compile, compile_filters};
use super::slices::{ClusteringRestriction, ClusteringRestrictionKind, TupleBound};
use super::{
    ColumnRef, IndexUsage, KeyComponentRestriction, PartitionRestriction, RankedBy, RankedOrdering,
    Restrictions, TokenBounds, missing_clustering_error, missing_partition_key_error,
};
use crate::modify::ModifyKind;
use crate::names::column_names;
use crate::term::TermCompiler;

/// Collects the relations of one WHERE clause.
pub(crate) struct RestrictionsBuilder<'t> {
    table: &'t Table,
    /// `None` for a `SELECT`.
    kind: Option<ModifyKind>,
    allow_filtering: bool,
    partition: Vec<ColumnRestriction>,
    token: ColumnRestriction,
    clustering: Vec<ClusteringRestriction>,
    /// `CONTAINS` and `LIKE` relations, which never select slices.
    clustering_filters: Vec<ColumnRestriction>,
    non_key_columns: Vec<(ColumnRef, ColumnRestriction)>,
    /// `IS [NOT] NULL`, which may accompany any other relation on its column.
    null_tests: Vec<Filter>,
    disjunctions: Vec<BooleanExpression<Filter>>,
    /// The `ANN OF` or `BM25` ordering, if there is one.
    pub(crate) ranking: Option<RankedOrdering>,
    /// The dialect of a `SELECT`.
    pub(crate) dialect: Dialect,
}

impl<'t> RestrictionsBuilder<'t> {
    /// Creates a builder with no restrictions.
    pub(crate) fn new(table: &'t Table, kind: Option<ModifyKind>, allow_filtering: bool) -> Self {
        RestrictionsBuilder {
            table,
            kind,
            allow_filtering,
            partition: vec![ColumnRestriction::default(); table.partition_key.len()],
            token: ColumnRestriction::default(),
            clustering: Vec::new(),
            clustering_filters: vec![ColumnRestriction::default(); table.clustering.len()],
            non_key_columns: Vec::new(),
            null_tests: Vec::new(),
            disjunctions: Vec::new(),
            ranking: None,
            dialect: Dialect::Helenus,
        }
    }

    /// Compiles and adds a relation.
    pub(crate) fn add(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        relation: &ast::Relation,
    ) -> Result<()> {
        match relation {
            ast::Relation::Disjunction(expression) if self.allow_filtering => {
                return self.add_disjunction(compiler, expression);
            }
            ast::Relation::Predicate {
                predicate: ast::Predicate::IsNull | ast::Predicate::IsNotNull,
                ..
            } if self.kind.is_none() => {
                return self.add_null_test(compiler, relation);
            }
            _ if self.kind.is_none() => {}
            ast::Relation::CustomIndex { .. } => {
                return Err(Error::invalid(
                    "Custom index expressions cannot be used in WHERE clauses for UPDATE or DELETE \
                     statements",
                ));
            }
            ast::Relation::Predicate { predicate: ast::Predicate::Like(_), .. }
                if let Some(kind) = self.kind =>
            {
                return Err(Error::invalid(format!("Cannot use {} with LIKE", kind.name())));
            }
            ast::Relation::Predicate { .. } | ast::Relation::Disjunction(_) => {}
        }
        for relation in compile(compiler, self.table, relation)? {
            match relation {
                Relation::Single(column, predicate) => self.add_single(column, predicate)?,
                Relation::Multi(restriction) => self.add_clustering(restriction)?,
                Relation::Token(predicate) => {
                    let name = format!("token({})", column_names(&self.table.partition_key));
                    self.token.add(&name, predicate)?;
                }
            }
        }
        Ok(())
    }

    fn add_null_test(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        relation: &ast::Relation,
    ) -> Result<()> {
        if !self.allow_filtering {
            return Err(Error::invalid(format!(
                "Unsupported restriction: {relation}; it is only available with ALLOW FILTERING"
            )));
        }
        self.null_tests.extend(compile_filters(compiler, self.table, relation)?);
        Ok(())
    }

    fn add_disjunction(
        &mut self,
        compiler: &mut TermCompiler<'_>,
        expression: &BooleanExpression<ast::Relation>,
    ) -> Result<()> {
        // Drivers must not route the query by the key of one alternative.
        let routing_key = std::mem::take(&mut compiler.markers.partition_key);
        let filters = expression.try_flat_map(&mut |relation| -> Result<Vec<Filter>> {
            let mut filters = compile_filters(compiler, self.table, relation)?;
            // `NOT CONTAINS` takes a clustering column to be present, which a static row lacks.
            if let [filter] = filters.as_slice()
                && filter.column.kind == ColumnKind::Clustering
                && filter.is_not_contains()
                && !self.table.statics.is_empty()
            {
                filters.extend(Filter::new(self.table, filter.column, FilterPredicate::IsNotNull));
            }
            Ok(filters)
        })?;
        compiler.markers.partition_key = routing_key;
        self.disjunctions.push(filters);
        Ok(())
    }

    /// Returns whether `IS [NOT] NULL` or a disjunction tests a column of this kind.
    fn has_extended_filter_on(&self, kind: ColumnKind) -> bool {
        let nested = self.disjunctions.iter().flat_map(BooleanExpression::leaves);
        self.null_tests.iter().chain(nested).any(|filter| filter.column.kind == kind)
    }

    fn column_name(&self, column: ColumnRef) -> String {
        column.definition(self.table).map_or_else(String::new, |column| column.name.clone())
    }

    fn add_single(&mut self, column: ColumnRef, predicate: FilterPredicate) -> Result<()> {
        let name = self.column_name(column);
        let is_read = self.kind.is_none();
        match column.kind {
            ColumnKind::PartitionKey => self.partition[column.index].add(&name, predicate),
            ColumnKind::Clustering => {
                match single_column_restriction(column.index, predicate.clone(), is_read) {
                    Some(part) => self.add_clustering(part),
                    None => self.clustering_filters[column.index].add(&name, predicate),
                }
            }
            ColumnKind::Static | ColumnKind::Regular => {
                let columns = &mut self.non_key_columns;
                let existing = columns.iter().position(|(other, _)| *other == column);
                let index = existing.unwrap_or_else(|| {
                    columns.push((column, ColumnRestriction::default()));
                    columns.len() - 1
                });
                columns[index].1.add(&name, predicate)
            }
        }
    }

    fn add_clustering(&mut self, part: ClusteringRestriction) -> Result<()> {
        self.check_clustering_order(&part)?;
        add_clustering_restriction(&mut self.clustering, part, &self.table.clustering)
    }

    /// Without filtering, no column after a slice restriction may be restricted.
    fn check_clustering_order(&self, new_restriction: &ClusteringRestriction) -> Result<()> {
        let Some(last) = self.clustering.last() else { return Ok(()) };
        let mut columns = self.restricted_clustering_columns(new_restriction);
        let has_index =
            self.kind.is_none() && columns.any(|column| column.has_supporting_index(self.table));
        if self.allow_filtering || has_index {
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

    fn restricted_clustering_columns(
        &self,
        part: &ClusteringRestriction,
    ) -> impl Iterator<Item = RestrictedColumn<'t>> {
        let columns = self.table.clustering.get(part.first_column..part.end()).unwrap_or_default();
        let operators = vec![part.operator()];
        columns.iter().map(move |column| RestrictedColumn { column, operators: operators.clone() })
    }

    fn restricted_columns<'r>(
        &self,
        restrictions: impl Iterator<Item = (ColumnRef, &'r ColumnRestriction)>,
    ) -> Vec<RestrictedColumn<'t>> {
        let restricted = restrictions.filter(|(_, restriction)| !restriction.is_empty());
        let columns = restricted.filter_map(|(column, restriction)| {
            let predicates = restriction.clone().into_predicates();
            let operator = |predicate| match predicate {
                FilterPredicate::In(_) if self.ranking.is_some() => {
                    Some(IndexOperator::Equal(IndexTarget::Simple))
                }
                _ => predicate.operator(),
            };
            let operators = predicates.map(operator).collect();
            Some(RestrictedColumn { column: column.definition(self.table)?, operators })
        });
        columns.collect()
    }

    /// Determines the role of indexes, and rejects restrictions that cannot be combined with them.
    fn index_usage(&self) -> Result<IndexUsage> {
        let table = self.table;
        if table.indexes.is_empty() || self.kind.is_some() {
            return Ok(IndexUsage::None);
        }
        let key_columns = |kind, restrictions: &[ColumnRestriction]| {
            let columns = (0..).map(|index| ColumnRef { kind, index });
            self.restricted_columns(columns.zip(restrictions))
        };
        let partition = key_columns(ColumnKind::PartitionKey, &self.partition);
        let is_range_read = !self.partition.iter().all(ColumnRestriction::lists_values);
        let filters_partitions = is_range_read && !partition.is_empty();
        let mut clustering = key_columns(ColumnKind::Clustering, &self.clustering_filters);
        let filters_clustering =
            !clustering.is_empty() || usable_prefix_len(&self.clustering) < self.clustering.len();
        clustering.extend(
            self.clustering.iter().flat_map(|part| self.restricted_clustering_columns(part)),
        );
        let mut non_key =
            self.restricted_columns(self.non_key_columns.iter().map(|(c, part)| (*c, part)));
        let has_cassandra_limits = has_index_limits(self.allow_filtering, self.dialect);
        if has_cassandra_limits
            && non_key.iter().any(|part| part.column.ty.is_vector() && part.is_indexed(table))
        {
            return Err(Error::invalid("Vector indexes only support ANN queries"));
        }
        let is_searched =
            |part: &RestrictedColumn<'_>| part.operators.contains(&Some(IndexOperator::Text));
        let is_search = self.ranking.is_some() || non_key.iter().any(is_searched);
        if let Some(ranking) = &self.ranking
            && let Some(column) = ranking.column.definition(table)
        {
            let operator = match ranking.by {
                RankedBy::Vector(..) => IndexOperator::Nearest,
                RankedBy::Text(_) => IndexOperator::Text,
            };
            let are_indexed =
                |columns: &[RestrictedColumn<'_>]| columns.iter().all(|c| c.is_indexed(table));
            let selects_slices = !is_range_read && !filters_clustering;
            let needs_filtering = !are_indexed(&non_key)
                || filters_partitions && !are_indexed(&partition)
                || !(selects_slices || are_indexed(&clustering));
            if needs_filtering && !self.allow_filtering && operator == IndexOperator::Nearest {
                return Err(Error::invalid(
                    "ANN ordering by vector requires all restricted column(s) to be indexed",
                ));
            }
            non_key.push(RestrictedColumn { column, operators: vec![Some(operator)] });
        }
        let has_index = |columns: &[RestrictedColumn<'_>]| {
            columns.iter().any(|column| column.has_supporting_index(table))
        };
        let needs_index = is_range_read || filters_clustering || !non_key.is_empty();
        if !needs_index || !(has_index(&partition) || has_index(&clustering) || has_index(&non_key))
        {
            return Ok(IndexUsage::None);
        }
        let has_token_bounds = is_range_read && !self.token.is_empty();
        let has_in = self
            .partition
            .iter()
            .any(|part| matches!(part.values, Some(KeyComponentRestriction::In(_))));
        if has_cassandra_limits && has_in && !has_token_bounds && !is_search {
            return Err(Error::invalid(
                "Select on indexed columns and with IN clause for the PRIMARY KEY are not \
                 supported",
            ));
        }
        // Cassandra exempts an unindexed clustering prefix if only the token is restricted.
        let is_token_range = has_token_bounds && !filters_partitions;
        let mut filtered: Vec<&RestrictedColumn<'_>> = non_key.iter().collect();
        if filters_partitions {
            filtered.extend(&partition);
        }
        if filters_clustering || (is_range_read && (!is_token_range || has_index(&clustering))) {
            filtered.extend(&clustering);
        }
        Ok(if are_served(table, &filtered) { IndexUsage::Complete } else { IndexUsage::Partial })
    }

    /// Validates and returns the restrictions. The caller checks [`IndexUsage::Partial`].
    ///
    /// `only_static` means that the statement touches only static columns. `implicit_filtering`
    /// means that the table permits filtering without `ALLOW FILTERING`.
    pub(crate) fn finish(
        mut self,
        only_static: bool,
        implicit_filtering: bool,
    ) -> Result<Restrictions> {
        let restricts_clustering = !self.clustering.is_empty()
            || self.has_extended_filter_on(ColumnKind::Clustering)
            || self.clustering_filters.iter().any(|restriction| !restriction.is_empty());
        let restricts_regular = (self.non_key_columns.iter().map(|(column, _)| column))
            .chain(self.ranking.iter().map(|ordering| &ordering.column))
            .any(|column| column.kind == ColumnKind::Regular)
            || self.has_extended_filter_on(ColumnKind::Regular);
        let index_usage = self.index_usage()?;
        let mut filters = Vec::new();
        let may_filter =
            self.allow_filtering || implicit_filtering || index_usage != IndexUsage::None;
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
            return Err(Error::filtering_required());
        }
        if index_usage != IndexUsage::None && !partition.selects_keys() {
            // Slices narrow each partition, but only an index finds the partitions to read.
            for part in &clustering {
                let mut redundant = Vec::new();
                if push_clustering_filters(self.table, part.clone(), &mut redundant).is_ok() {
                    filters.extend(redundant.into_iter().filter(|f| f.index_name().is_some()));
                }
            }
        }
        self.finish_non_key_columns(may_filter, &mut filters)?;
        filters.append(&mut self.null_tests);
        if self.ranking.is_some() {
            for filter in &mut filters {
                filter.index_in_list(self.table);
            }
        }
        let mut restrictions = Restrictions {
            partition,
            key_token_bounds,
            clustering,
            filters,
            disjunctions: self.disjunctions,
            ranking: self.ranking,
            index_usage,
            restricts_clustering,
            restricts_regular,
            static_row_position: None,
            dialect: self.dialect,
        };
        restrictions.static_row_position = restrictions.find_static_row_position(self.table)?;
        Ok(restrictions)
    }

    fn finish_token(&mut self) -> Result<Option<TokenBounds>> {
        if self.token.is_empty() {
            return Ok(None);
        }
        if let Some(kind) = self.kind {
            return Err(Error::invalid(format!(
                "The token function cannot be used in WHERE clauses for {} statements",
                kind.name()
            )));
        }
        let ColumnRestriction { values, lower, upper, .. } = std::mem::take(&mut self.token);
        Ok(Some(match values {
            Some(KeyComponentRestriction::Equal(term)) => {
                TokenBounds { lower: Some((term.clone(), true)), upper: Some((term, true)) }
            }
            _ => TokenBounds { lower, upper },
        }))
    }

    fn finish_partition(
        &mut self,
        may_filter: bool,
        filters: &mut Vec<Filter>,
    ) -> Result<PartitionRestriction> {
        let columns = self.table.partition_key.iter().zip(&self.partition);
        let missing = columns.filter(|(_, restriction)| restriction.is_empty());
        let missing: Vec<_> = missing.map(|(column, _)| column).collect();
        let has_slice = self.partition.iter().any(ColumnRestriction::is_slice);
        if self.kind.is_some() && !missing.is_empty() {
            return Err(missing_partition_key_error(missing));
        }
        if has_slice && let Some(kind) = self.kind {
            return Err(Error::invalid(format!(
                "Only EQ and IN relation are supported on the partition key (unless you use the \
                 token() function) for {} statements",
                kind.name()
            )));
        }
        if missing.len() == self.partition.len() {
            return Ok(PartitionRestriction::None);
        }
        if self.partition.iter().all(ColumnRestriction::lists_values) {
            let components = self.partition.drain(..).filter_map(|restriction| restriction.values);
            return Ok(PartitionRestriction::Keys(components.collect()));
        }
        if !may_filter {
            return Err(Error::filtering_required());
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
        if self.kind == Some(ModifyKind::Update) {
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
            let missing = columns.filter(|(index, _)| !is_restricted(*index));
            let missing: Vec<_> = missing.map(|(_, column)| column).collect();
            // A prefix identifies a row of a compact table. Gaps are rejected below.
            let is_prefix = self.table.compact.is_some() && !restrictions.is_empty();
            if !only_static && !missing.is_empty() && !is_prefix {
                return Err(missing_clustering_error(missing));
            }
        }
        if self.clustering_filters.iter().any(|restriction| !restriction.is_empty()) {
            if !may_filter {
                return Err(Error::invalid(
                    "Clustering columns can only be restricted with CONTAINS, LIKE or by a map \
                     entry with a secondary index or filtering",
                ));
            }
            for (index, restriction) in self.clustering_filters.drain(..).enumerate() {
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
        if self.kind.is_some() {
            let columns = self.non_key_columns.iter();
            let names =
                column_names(columns.filter_map(|(column, _)| column.definition(self.table)));
            // The trailing space matches Cassandra's message.
            return Err(Error::invalid(format!(
                "Non PRIMARY KEY columns found in where clause: {names} "
            )));
        }
        if !may_filter {
            return Err(Error::filtering_required());
        }
        for (column, restriction) in std::mem::take(&mut self.non_key_columns) {
            push_filters(self.table, column, restriction, filters);
        }
        Ok(())
    }
}

/// Returns the error for clustering restrictions in a statement that touches only static columns.
fn static_only_clustering_error(kind: Option<ModifyKind>) -> Error {
    Error::invalid(match kind {
        None => "Cannot restrict clustering columns when selecting only static columns".to_owned(),
        Some(kind) => format!(
            "Invalid restrictions on clustering columns since the {} statement modifies only \
             static columns",
            kind.name()
        ),
    })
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
    let predicates = restriction.into_predicates();
    filters.extend(predicates.filter_map(|predicate| Filter::new(table, column, predicate)));
}

fn multi_column_slice_error() -> Error {
    Error::invalid("Multi-column slice restrictions cannot be used for filtering.")
}

/// Converts a clustering restriction outside the usable prefix into row filters.
fn push_clustering_filters(
    table: &Table,
    part: ClusteringRestriction,
    filters: &mut Vec<Filter>,
) -> Result<()> {
    let column = |index: usize| ColumnRef { kind: ColumnKind::Clustering, index };
    let mut push = |index: usize, predicate: FilterPredicate| {
        filters.extend(Filter::new(table, column(index), predicate));
    };
    let first = part.first_column;
    let end = part.end();
    let single_term = |TupleBound { term, inclusive, .. }| {
        let term = match term {
            TupleTerm::Components(mut terms) if terms.len() == 1 => terms.pop(),
            _ => None,
        };
        term.map(|term| (term, inclusive)).ok_or_else(multi_column_slice_error)
    };
    match part.kind {
        ClusteringRestrictionKind::Equal { term: TupleTerm::Components(terms), .. } => {
            for (offset, term) in terms.into_iter().enumerate() {
                push(first + offset, FilterPredicate::Equal(IndexTarget::Simple, term));
            }
        }
        ClusteringRestrictionKind::InSingle(values) => push(first, FilterPredicate::In(values)),
        ClusteringRestrictionKind::Slice { lower, upper, excluded } => {
            let lower = lower.map(single_term).transpose()?;
            let upper = upper.map(single_term).transpose()?;
            if lower.is_some() || upper.is_some() {
                push(first, FilterPredicate::Range(lower, upper));
            }
            for restriction in excluded {
                // A negated restriction must be in the single-column notation.
                let ClusteringRestrictionKind::InSingle(values) = restriction.kind else {
                    return Err(multi_column_slice_error());
                };
                push(first, FilterPredicate::NotIn(values));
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
            for index in first..end {
                push(index, FilterPredicate::Component(restriction.clone()));
            }
        }
    }
    Ok(())
}
