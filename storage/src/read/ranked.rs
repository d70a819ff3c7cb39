//! Ranked search: selects the live, matching rows that score highest for a vector or a text.
//!
//! The indexes propose rows by approximate score, among those that pass the filter's lookups. Each is
//! read, filtered and scored again with its current value. If too few survive, another round proposes
//! more. Once that would cost more than reading all rows that the filter leaves, or if an index is
//! not usable, those are read instead. That takes the memory of an ordinary index query, whereas
//! proposals need a few bits per row, which a search reserves whenever it is suspended.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_platform::memory::{MemoryPermit, MemoryPool};
use helenus_platform::stretch;

use super::candidates::Candidates;
use super::command::{Flow, Partitions, ReadCommand, Sink};
use super::filter::{IndexLookup, RankBy, Ranking, RowFilter, RowKey, RowSelection};
use super::live::{LiveRowState, LiveRows};
use super::unfiltered::ScanState;
use crate::engine::TableView;
use crate::error::{Error, ErrorKind, Result};
use crate::index::{
    Estimate, IndexKind, IndexOptions, IndexSearch, IndexedRow, Proposals, ReadAccess, Scope,
    Suspend, decode_vector, reads_small_partitions,
};
use crate::metrics::Metrics;
use crate::model::{LogPosition, PartitionKey, ReadTime, RowRef, Slice};

/// Each round proposes this many times as many rows as the last.
const ROUND_FACTOR: usize = 3;
/// A search that needs more proposals scores all rows instead.
const PROPOSALS_MAX: usize = 1 << 16;
/// The rounds before a scan propose at most one in this many rows. They cost less than the scan.
const SCANNED_PER_PROPOSAL: u64 = 256;
/// The relative error allowed for between an approximate score and the exact one.
const VECTOR_TOLERANCE: f32 = 1e-3;
const TEXT_TOLERANCE: f32 = 0.015;

/// A ranked search in progress.
pub(super) struct RankedSearch {
    /// The original command without its selection and limits.
    command: ReadCommand,
    /// The parts of its partitions to search. A scan of all rows removes each as it starts on it.
    parts: Vec<Partitions>,
    best: BestRows,
    stage: Stage,
    /// The rows that the indexes rank, or `None` if all rows are scored.
    scope: Option<Box<Scope>>,
    /// The number of rows that the current round proposes, and the most that any may.
    count: usize,
    count_max: usize,
    /// Whether the indexes may have no proposal for a matching row.
    may_miss_rows: bool,
    /// The rows to read in the next round whatever their rank.
    orphans: Vec<RowKey>,
    /// The rows that earlier rounds have read, and their heap bytes.
    visited: BTreeSet<RowKey>,
    visited_bytes: usize,
    memory: Option<MemoryPermit>,
    /// The newest log position of any row read, including those that were rejected.
    pub(super) newest_log_position: LogPosition,
}

enum Stage {
    Scoping,
    Proposing(Proposals),
    /// Scoring rows. No other indexed value scores above the bound, if there is one.
    Scoring(Box<(ScanState, LiveRowState)>, Option<f32>),
}

/// A [`Sink`] that retains the best matching rows.
struct BestRows {
    filter: Arc<dyn RowFilter>,
    query: Ranking,
    /// Only a text search can do without it.
    index: Option<IndexOptions>,
    partition: Option<PartitionKey>,
    /// Best first. Equal scores are in the order of their keys.
    rows: Vec<(f32, RowKey)>,
    vector: Vec<f32>,
    error: Option<Error>,
}

impl RankedSearch {
    pub(super) fn new(
        view: &TableView,
        command: &ReadCommand,
        filter: &Arc<dyn RowFilter>,
        query: &Ranking,
        metrics: &Metrics,
    ) -> Result<RankedSearch> {
        let fits = |index: &&IndexOptions| match (index.kind, &query.order) {
            (IndexKind::Vectors { dimension, .. }, RankBy::Vector(vector)) => {
                dimension == vector.len()
            }
            (kind, order) => kind == IndexKind::Text && matches!(order, RankBy::Text(_)),
        };
        let index = view.index(query.index).filter(fits);
        // The indexed score of a text is nearly exact, and that of a vector is not.
        let count = match query.order {
            RankBy::Vector(_) if index.is_none() => {
                return Err(Error::invalid("the vector index has been dropped"));
            }
            RankBy::Vector(_) => {
                metrics.vector_searches.add(1);
                query.limit.saturating_add(query.limit / 5 + 2)
            }
            RankBy::Text(_) => {
                metrics.text_searches.add(1);
                query.limit
            }
        };
        let mut search = RankedSearch {
            command: ReadCommand {
                selection: RowSelection::All,
                rows_per_partition_max: u32::MAX,
                tombstones_max: u64::MAX,
                ..command.clone()
            },
            parts: query.parts_of(&command.partitions),
            best: BestRows {
                filter: filter.clone(),
                query: query.clone(),
                index: index.cloned(),
                partition: None,
                rows: Vec::new(),
                vector: Vec::new(),
                error: None,
            },
            stage: Stage::Scoping,
            scope: None,
            count: count.max(1),
            count_max: PROPOSALS_MAX,
            may_miss_rows: false,
            orphans: Vec::new(),
            visited: BTreeSet::new(),
            visited_bytes: 0,
            memory: None,
            newest_log_position: LogPosition::START,
        };
        // The coordinator's text index has another id if its analyzer has another version.
        if let Some(index) = index
            && !reads_small_partitions(view, command)
        {
            let scope =
                Scope::new(view, &command.partitions, &search.parts, index, filter.lookups());
            search.scope = scope.map(Box::new);
        }
        Ok(search)
    }

    /// Reserves what the suspended search holds. If that exceeds the whole `pool`, the search
    /// continues by scoring all rows.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Overloaded`] if other searches hold the memory.
    pub(super) fn reserve(&mut self, pool: &Arc<MemoryPool>) -> Result<()> {
        let Some(scope) = &self.scope else { return Ok(()) };
        let mut bytes = scope.heap_bytes() + size_of_val(&self.orphans[..]) + self.visited_bytes;
        if let Stage::Proposing(proposals) = &self.stage {
            bytes += proposals.heap_bytes();
        }
        if bytes > pool.limit() {
            self.scope = None;
            self.stage = Stage::Scoping;
            return Ok(());
        }
        if !self.memory.get_or_insert_with(|| pool.empty_permit()).try_grow(bytes) {
            let message = "other searches hold the memory for ranking; retry, run fewer of them at \
                           once, or raise cache.file_cache_size";
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        Ok(())
    }

    /// Chooses between proposals and reading all rows that the filter leaves.
    fn plan(&mut self, estimate: Estimate, view: &TableView, metrics: &Metrics) -> Stage {
        let Estimate { rows, ranked, unknown, matches, may_miss_rows } = estimate;
        self.may_miss_rows = may_miss_rows;
        // Only the rows that have a term of a text are ever read, and those are all proposed.
        if matches!(self.best.query.order, RankBy::Vector(_)) {
            let count_max = ((rows / SCANNED_PER_PROPOSAL) as usize).max(ROUND_FACTOR * self.count);
            self.count_max = self.count_max.min(count_max);
        }
        if let Some(matches) = matches {
            self.count_max = PROPOSALS_MAX.min(matches as usize);
            let reads = self.count as u64 * ranked.max(matches) / matches.max(1);
            if reads + self.orphans.len() as u64 >= matches {
                return self.score_all(view, metrics);
            }
            // Few unknown rows pass the filter, and another round would search the indexes again.
            let unknown_reads = (self.count as u64 * unknown / matches) as usize;
            self.count += unknown_reads.min(self.count_max.saturating_sub(self.count));
        }
        Stage::Proposing(Proposals::new(self.count))
    }

    /// Scores the orphans, and those of `keys` that no earlier round has read.
    fn score(&mut self, keys: Vec<RowKey>, bound: Option<f32>) -> Stage {
        let keys = keys.into_iter().chain(self.orphans.drain(..));
        let keys = keys.inspect(|key| stretch::checkpoint(key.key_bytes()));
        let keys: Vec<_> = keys.filter(|key| self.visited.insert(key.clone())).collect();
        self.visited_bytes += keys.iter().map(RowKey::heap_bytes).sum::<usize>();
        let scan = ScanState::with_candidates(Some(Candidates::listed(keys)));
        Stage::Scoring(Box::new((scan, Default::default())), bound)
    }

    fn score_all(&mut self, view: &TableView, metrics: &Metrics) -> Stage {
        self.scope = None;
        self.may_miss_rows = false;
        self.best.rows.clear();
        self.orphans = Vec::new();
        (self.visited, self.visited_bytes) = (BTreeSet::new(), 0);
        self.memory = None;
        if matches!(self.best.query.order, RankBy::Vector(_)) {
            metrics.vector_searches_exhaustive.add(1);
        }
        self.score_next_part(view, metrics)
    }

    fn score_next_part(&mut self, view: &TableView, metrics: &Metrics) -> Stage {
        let Some(part) = self.parts.pop() else { return self.score(Vec::new(), None) };
        self.command.partitions = part;
        let BestRows { filter, query, .. } = &self.best;
        let mut lookups = filter.lookups().to_vec();
        if let RankBy::Text(text) = &query.order {
            let terms = text.phrases.iter().filter_map(|(terms, _)| terms.first().cloned());
            let Some(lookup) = IndexLookup::any_of(query.index, terms.collect()) else {
                return self.score(Vec::new(), None);
            };
            lookups.push(lookup);
        }
        let candidates = IndexSearch::new(view, &self.command, &lookups, metrics);
        let mut state = LiveRowState::default();
        if candidates.is_none() && matches!(self.command.partitions, Partitions::Range { .. }) {
            state.column_filter = Some(filter.clone());
        }
        let scan = ScanState::with_candidates(candidates.map(Candidates::Index));
        Stage::Scoring(Box::new((scan, state)), None)
    }

    /// Returns the selected rows.
    pub(super) fn run(
        &mut self,
        metrics: &Metrics,
        access: &mut ReadAccess<'_>,
    ) -> Result<Candidates, Suspend> {
        let view = access.view;
        loop {
            let BestRows { query, index, .. } = &self.best;
            let scope = self.scope.as_deref_mut().filter(|scope| !scope.has_failed());
            self.stage = match (&mut self.stage, scope.zip(index.as_ref())) {
                (Stage::Scoping | Stage::Proposing(_), None) => self.score_all(view, metrics),
                (Stage::Scoping, Some((scope, index))) => {
                    self.orphans = scope.run(index, self.count, access)?;
                    let estimate = scope.estimate();
                    self.plan(estimate, view, metrics)
                }
                (Stage::Proposing(proposals), Some((scope, index))) => {
                    let (keys, bound) = proposals.run(scope, index, &query.order, access)?;
                    self.score(keys, bound)
                }
                (Stage::Scoring(read, bound), _) => {
                    let (scan, state) = &mut **read;
                    let command = &self.command;
                    let scope = command.scope(ReadTime::at(command.now), &view.dropped_columns);
                    let mut rows = LiveRows { state, command, scope, sink: &mut self.best };
                    let outcome = scan.run(command, &mut rows, metrics, access);
                    self.newest_log_position =
                        self.newest_log_position.max(scan.progress.newest_log_position);
                    let _status = outcome?;
                    if let Some(error) = self.best.error.take() {
                        return Err(error.into());
                    }
                    let is_complete = match *bound {
                        Some(bound) => self.best.is_settled(bound),
                        None => !self.may_miss_rows || self.best.is_settled(f32::MIN),
                    };
                    if self.scope.is_none() && !self.parts.is_empty() {
                        self.stage = self.score_next_part(view, metrics);
                        continue;
                    }
                    if is_complete {
                        let best = self.best.rows.drain(..);
                        return Ok(Candidates::listed(best.map(|(_, key)| key).collect()));
                    }
                    self.count = self.count.saturating_mul(ROUND_FACTOR);
                    if bound.is_none() || self.count > self.count_max {
                        self.scope = None;
                    }
                    Stage::Proposing(Proposals::new(self.count))
                }
            };
        }
    }
}

impl Ranking {
    /// Returns the exact score of a row, or `None` if it has none.
    ///
    /// `filter` is the one that has this ranking, and `index` the one that it searches. `vector` is
    /// scratch space.
    ///
    /// # Errors
    ///
    /// Fails if a value is malformed.
    pub fn score(
        &self,
        filter: &dyn RowFilter,
        index: Option<&IndexOptions>,
        row: IndexedRow<'_>,
        vector: &mut Vec<f32>,
    ) -> Result<Option<f32>> {
        let (
            Some(index @ IndexOptions { kind: IndexKind::Vectors { dimension, similarity }, .. }),
            RankBy::Vector(query),
        ) = (index, &self.order)
        else {
            return filter.text_score(row);
        };
        let mut has_vector = false;
        index.for_each_term(row, |term| has_vector = decode_vector(term, *dimension, vector));
        Ok(has_vector.then(|| similarity.score(query, vector)))
    }
}

impl BestRows {
    /// Returns whether no row with a score of at most `bound` could displace one of the best.
    fn is_settled(&self, bound: f32) -> bool {
        let is_text = matches!(self.query.order, RankBy::Text(_));
        let tolerance = if is_text { TEXT_TOLERANCE } else { VECTOR_TOLERANCE };
        let last = self.rows.get(self.query.limit.saturating_sub(1));
        last.is_some_and(|(score, _)| *score >= bound - bound.abs() * tolerance)
    }

    /// Returns the exact score of a row, or `None` if it has none or does not match the filter.
    fn score(&mut self, row: IndexedRow<'_>) -> Result<Option<f32>> {
        if !self.filter.matches_row(row)? {
            return Ok(None);
        }
        self.query.score(&*self.filter, self.index.as_ref(), row, &mut self.vector)
    }

    fn stop(&mut self, error: Error) -> Flow {
        self.error = Some(error);
        Flow::Stop
    }
}

impl Sink for BestRows {
    fn partition(&mut self, key: &PartitionKey, row: Option<RowRef<'_>>) -> Flow {
        self.partition = Some(key.clone());
        match self.filter.matches_partition(IndexedRow { key: &key.key, position: &[], row }) {
            Ok(true) => Flow::Continue,
            Ok(false) => Flow::NextPartition,
            Err(error) => self.stop(error),
        }
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let Some(partition) = self.partition.clone() else { return Flow::Continue };
        let score = match self.score(IndexedRow { key: &partition.key, position, row: Some(row) }) {
            Ok(Some(score)) => score,
            Ok(None) => return Flow::Continue,
            Err(error) => return self.stop(error),
        };
        let rank = self.rows.binary_search_by(|(other_score, other)| {
            score.total_cmp(other_score).then_with(|| {
                stretch::checkpoint(other.key_bytes());
                (&other.partition, &*other.position).cmp(&(&partition, position))
            })
        });
        // A row of an orphaned partition may also be proposed in a later round.
        if let Err(rank) = rank
            && rank < self.query.limit
        {
            let key = RowKey { partition, position: Slice::copy(position) };
            self.rows.insert(rank, (score, key.detach()));
            self.rows.truncate(self.query.limit);
        }
        Flow::Continue
    }
}
