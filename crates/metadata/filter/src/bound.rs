//! Row filters with bound values, evaluated by replicas and again by the query layer.

use std::sync::Arc;

use cql_lite::ast::BooleanExpression;
use cql_lite::types::cost;
use helenus_platform::codec::Reader;
use helenus_platform::meter::Meter;
use helenus_storage::Result;
use helenus_storage::index::{IndexId, IndexedRow};
use helenus_storage::model::Token;
use helenus_storage::read::{ColumnValues, IndexLookup, RankBy, Ranking, RowFilter};

use crate::condition::Condition;
use crate::disjunction::{Disjunction, Scope, StaticMatches};
use crate::metering::{limit_error, with_meter};
use crate::predicate::Predicate;
use crate::reader::ColumnLocation;
use crate::text::TextScorer;
use crate::{batch, disjunction};

/// Comparisons that cost this many nanoseconds take no longer than reading a row.
const COST_PER_WEIGHT: usize = 8 * cost::COMPARISON;

/// A conjunction of predicates and disjunctions, with an optional ranking of its rows.
///
/// As a [`RowFilter`], it ignores a disjunction that reads both static columns and clustered rows.
/// [`Self::accepts_partition`] and [`Self::accepts_row`] are exact.
///
/// The methods of [`RowFilter`] charge the meter that the read has [entered](Meter::enter).
#[derive(Debug, Clone, PartialEq)]
pub struct BoundFilter {
    pub(crate) predicates: Vec<Predicate>,
    pub(crate) disjunctions: Vec<Disjunction>,
    lookups: Vec<IndexLookup>,
    pub(crate) ranking: Option<Ranking>,
    /// Present if the ranking is by text.
    pub(crate) scorer: Option<TextScorer>,
}

impl BoundFilter {
    /// Creates a filter with a lookup for each predicate that names an index.
    pub fn new(predicates: Vec<Predicate>) -> BoundFilter {
        let lookups = predicates.iter().flat_map(Predicate::lookups).collect();
        BoundFilter { predicates, disjunctions: Vec::new(), lookups, ranking: None, scorer: None }
    }

    /// Keeps only the `limit` rows whose vectors in `index` are most similar to `vector`.
    pub fn rank_by_vector(&mut self, index: IndexId, vector: Vec<f32>, limit: usize) {
        debug_assert!(!vector.is_empty(), "the encoding would announce a scorer");
        self.ranking =
            Some(Ranking { index, order: RankBy::Vector(vector), limit, tokens: Vec::new() });
    }

    /// Keeps only the `limit` rows with the highest positive scores. A predicate that requires just
    /// such a score is removed, so that texts are analyzed once.
    pub fn rank_by_text(&mut self, index: IndexId, scorer: TextScorer, limit: usize) {
        self.predicates.retain(|predicate| match &predicate.condition {
            Condition::Text(query) => predicate.index != Some(index) || **query != *scorer.query(),
            _ => true,
        });
        self.lookups = self.predicates.iter().flat_map(Predicate::lookups).collect();
        let order = RankBy::Text(scorer.ranking.clone());
        self.ranking = Some(Ranking { index, order, limit, tokens: Vec::new() });
        self.scorer = Some(scorer);
    }

    /// Changes how many of the best rows are kept. `None` removes the ranking, and with it the
    /// requirement that rows have a score.
    pub fn set_ranking_limit(&mut self, limit: Option<usize>) {
        if let (Some(ranking), Some(limit)) = (&mut self.ranking, limit) {
            ranking.limit = limit;
        } else {
            self.ranking = None;
            self.scorer = None;
        }
    }

    /// Requires that rows also satisfy `expression`, for which no index is searched.
    pub fn add_disjunction(&mut self, expression: BooleanExpression<Predicate>) {
        self.disjunctions.push(Disjunction::new(expression));
    }

    /// Recovers the concrete type of a filter that [`decode_filter`](crate::decode_filter) returned.
    ///
    /// # Errors
    ///
    /// Fails if `filter` has another encoding.
    pub fn from_row_filter(filter: &dyn RowFilter) -> Result<BoundFilter> {
        let mut bytes = Vec::new();
        filter.encode(&mut bytes);
        Ok(BoundFilter::decode(&mut Reader::new(&bytes))?)
    }

    /// Returns the conjuncts that read only the primary key, or `None` if there are none.
    pub fn on_primary_key(mut self) -> Option<BoundFilter> {
        self.predicates.retain(|predicate| !predicate.is_on_cell());
        self.disjunctions.retain(|part| !part.expression.leaves().any(Predicate::is_on_cell));
        (self.comparisons() > 0).then_some(self)
    }

    /// Tests a partition, and sets `static_matches` for testing its rows.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed, or if `meter` has exceeded a limit.
    pub fn accepts_partition(
        &self,
        partition: IndexedRow<'_>,
        static_matches: &mut StaticMatches,
        meter: &Meter,
    ) -> Result<bool> {
        static_matches.0.clear();
        for expression in self.disjunctions_in(Scope::RowAndStatic) {
            for predicate in expression.leaves().filter(|predicate| predicate.is_static()) {
                static_matches.0.push(predicate.matches(partition, meter)?);
            }
        }
        self.matches(partition, true, meter)
    }

    /// Tests a row of the partition for which [`Self::accepts_partition`] set `static_matches`.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed, or if `meter` has exceeded a limit.
    pub fn accepts_row(
        &self,
        row: IndexedRow<'_>,
        static_matches: &StaticMatches,
        meter: &Meter,
    ) -> Result<bool> {
        let mut static_matches = static_matches.0.iter();
        for expression in self.disjunctions_in(Scope::RowAndStatic) {
            if !disjunction::matches_with_static(expression, row, &mut static_matches, meter)? {
                return Ok(false);
            }
        }
        self.matches(row, false, meter)
    }

    /// Returns whether [`Self::accepts_row`] tests more than [`RowFilter::matches_row`].
    pub fn needs_static_matches(&self) -> bool {
        self.disjunctions_in(Scope::RowAndStatic).next().is_some()
    }

    fn disjunctions_in(&self, scope: Scope) -> impl Iterator<Item = &BooleanExpression<Predicate>> {
        self.disjunctions
            .iter()
            .filter(move |part| part.scope == scope)
            .map(|part| &part.expression)
    }

    pub(crate) fn all_predicates(&self) -> impl Iterator<Item = &Predicate> {
        let nested = self.disjunctions.iter().flat_map(|part| part.expression.leaves());
        self.predicates.iter().chain(nested)
    }

    /// Returns the number of comparisons that testing one value of each column can take.
    pub fn comparisons(&self) -> usize {
        self.all_predicates().map(|predicate| predicate.condition.comparisons()).sum()
    }

    /// Returns the number of [budget](helenus_storage::Budget) units that testing a typical row takes
    /// for each unit of reading it.
    pub fn weight(&self) -> u64 {
        let cost =
            |predicate: &Predicate| predicate.condition.typical_cost(predicate.reader.value_type());
        (self.all_predicates().map(cost).sum::<usize>() / COST_PER_WEIGHT) as u64
    }

    pub(crate) fn matches(
        &self,
        row: IndexedRow<'_>,
        partition_level: bool,
        meter: &Meter,
    ) -> Result<bool> {
        for predicate in &self.predicates {
            if predicate.reader.is_partition_level() == partition_level
                && !predicate.matches(row, meter)?
            {
                return Ok(false);
            }
        }
        let scope = if partition_level { Scope::Partition } else { Scope::Row };
        for expression in self.disjunctions_in(scope) {
            if !expression.evaluate(&mut |predicate| predicate.matches(row, meter))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl RowFilter for BoundFilter {
    fn matches_partition(&self, partition: IndexedRow<'_>) -> Result<bool> {
        with_meter(|meter| self.matches(partition, true, meter))
    }

    fn matches_row(&self, row: IndexedRow<'_>) -> Result<bool> {
        with_meter(|meter| self.matches(row, false, meter))
    }

    fn excludes(&self, columns: &dyn ColumnValues) -> Result<bool> {
        for predicate in &self.predicates {
            if predicate.excludes(columns)? {
                return Ok(true);
            }
        }
        for expression in self.disjunctions_in(Scope::Row) {
            if batch::excludes(expression, columns)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn select(&self, columns: &dyn ColumnValues, rows: &mut Vec<u32>) -> Result<bool> {
        let mut is_exact = true;
        for predicate in self.predicates.iter().filter(|predicate| !predicate.is_partition_level())
        {
            is_exact &= predicate.select(columns, rows)?;
        }
        for expression in self.disjunctions_in(Scope::Row) {
            is_exact &= batch::select(expression, columns, rows)?;
        }
        Ok(is_exact)
    }

    fn has_row_predicates(&self) -> bool {
        self.predicates.iter().any(|predicate| !predicate.reader.is_partition_level())
            || self.disjunctions_in(Scope::Row).next().is_some()
    }

    fn lookups(&self) -> &[IndexLookup] {
        &self.lookups
    }

    fn ranking(&self) -> Option<&Ranking> {
        self.ranking.as_ref()
    }

    fn rank_within(&self, tokens: Vec<(Token, Token)>) -> Option<Arc<dyn RowFilter>> {
        let mut filter = self.clone();
        filter.ranking.as_mut()?.tokens = tokens;
        Some(Arc::new(filter))
    }

    fn text_score(&self, row: IndexedRow<'_>) -> Result<Option<f32>> {
        let Some(scorer) = &self.scorer else { return Ok(None) };
        let mut score = Ok(0.0);
        scorer.reader.any_value(row, |_, text| {
            score = with_meter(|meter| scorer.score(text, meter));
            true
        })?;
        Ok(Some(score.map_err(limit_error)?).filter(|score| *score > 0.0))
    }

    fn relax(&self) -> Option<Arc<dyn RowFilter>> {
        let ranked_index = self.ranking.as_ref().map(|ranking| ranking.index);
        let candidates = self
            .predicates
            .iter()
            .filter(|predicate| predicate.is_on_cell() && !predicate.needs_reconciled_row())
            // The replica that has the ranked value may lack any other cell.
            .filter(|predicate| ranked_index.is_none() || predicate.index == ranked_index);
        let best = candidates.rev().max_by_key(|predicate| predicate.rank());
        let is_kept = |predicate: &&Predicate| match (&predicate.reader.location, best) {
            (ColumnLocation::PartitionKey { .. }, _) => true,
            // The replica that has the static cell may lack the row.
            (ColumnLocation::Clustering(_), _) => {
                !best.is_some_and(|best| best.reader.is_partition_level())
            }
            (_, Some(best)) if best.reader.ty.is_multi_cell() => std::ptr::eq(best, *predicate),
            (location, best) => best.is_some_and(|best| best.reader.location == *location),
        };
        let is_unchanged =
            |predicate: &Predicate| is_kept(&predicate) && predicate.relax().is_none();
        if self.predicates.iter().all(is_unchanged) && self.disjunctions.is_empty() {
            return None;
        }
        let relax = |predicate: &Predicate| predicate.relax().unwrap_or_else(|| predicate.clone());
        let kept = self.predicates.iter().filter(is_kept).map(relax).collect();
        let mut relaxed = BoundFilter::new(kept);
        relaxed.ranking.clone_from(&self.ranking);
        relaxed.scorer.clone_from(&self.scorer);
        // A disjunction takes the place of the one cell that replicas may test.
        let mut expressions = self.disjunctions.iter().map(|part| &part.expression);
        if best.is_none()
            && ranked_index.is_none()
            && let Some(expression) = expressions.find_map(disjunction::relax)
        {
            relaxed.add_disjunction(expression);
        }
        if relaxed == *self {
            return None;
        }
        Some(Arc::new(relaxed))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.put(out);
    }
}
