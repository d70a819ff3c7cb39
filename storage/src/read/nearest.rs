//! Vector search: selects the live, matching rows that are most similar to a query vector.
//!
//! The indexes propose neighbors by approximate score. Each is read, filtered and scored again with
//! its current vector. If too few survive, the search is repeated with more neighbors. With a
//! selective filter, the neighbors come from its candidates instead of the graph. Without a usable
//! index, all rows that match the filter are read.

use std::sync::Arc;

use helenus_platform::collections::SortedSet;

use super::candidates::Candidates;
use super::command::{Flow, Partitions, ReadCommand, ReadStatus, Sink};
use super::filter::{NearestNeighbors, RowFilter, RowKey, RowSelection};
use super::live::{LiveRowState, LiveRows};
use super::unfiltered::ScanState;
use crate::engine::TableView;
use crate::error::{Error, Result};
use crate::index::{
    CandidateRanking, IndexAccess, IndexKind, IndexOptions, IndexSearch, IndexedRow,
    NeighborSearch, RowLocation, Suspend, decode_vector,
};
use crate::metrics::Metrics;
use crate::model::{LogPosition, PartitionBound, PartitionKey, ReadTime, RowRef, Slice};

/// A filter with up to this many candidates per requested row is evaluated without the graph.
const EXHAUSTIVE_CANDIDATES_PER_ROW: usize = 100;
/// A search that needs more neighbors scores all rows instead, in constant memory.
const NEIGHBORS_MAX: usize = 1 << 16;
/// The relative error allowed for between an approximate score and the exact one.
const SCORE_TOLERANCE: f32 = 1e-3;

/// A vector search in progress.
pub(super) struct NearestSearch {
    /// The original command without its selection and limits.
    command: ReadCommand,
    ranking: Ranking,
    stage: Stage,
    /// The number of neighbors that the current round requests.
    neighbor_count: usize,
    /// All candidates of a selective filter with their approximate scores, best first.
    ranked_candidates: Option<Vec<(f32, RowKey)>>,
    /// The neighbors that earlier rounds have read.
    visited: SortedSet<RowKey>,
    /// The newest log position of any row read, including those that were rejected.
    pub(super) newest_log_position: LogPosition,
}

enum Stage {
    /// Collecting the filter's candidates: the search, its next target and the candidates so far.
    Collecting(IndexSearch, RowKey, Vec<(RowKey, Option<RowLocation>)>),
    Ranking(CandidateRanking),
    Searching(NeighborSearch),
    /// Scoring rows. No other indexed vector scores above the bound, if there is one.
    Scoring(Box<(ScanState, LiveRowState)>, Option<f32>),
}

/// A [`Sink`] that retains the best matching rows.
struct Ranking {
    filter: Arc<dyn RowFilter>,
    query: NearestNeighbors,
    index: IndexOptions,
    partition: Option<PartitionKey>,
    /// Best first.
    best: Vec<(f32, RowKey)>,
    vector: Vec<f32>,
    error: Option<Error>,
}

impl NearestSearch {
    pub(super) fn new(
        view: &TableView,
        command: &ReadCommand,
        filter: &Arc<dyn RowFilter>,
        query: &NearestNeighbors,
        metrics: &Metrics,
    ) -> Result<NearestSearch> {
        let fits = |index: &&IndexOptions| match index.kind {
            IndexKind::Vectors { dimension, .. } => dimension == query.vector.len(),
            IndexKind::Partitions | IndexKind::Rows => false,
        };
        let index = view.index(query.index).filter(fits);
        let index = index.ok_or_else(|| Error::invalid("the vector index has been dropped"))?;
        metrics.vector_searches.add(1);
        let mut search = NearestSearch {
            command: ReadCommand {
                selection: RowSelection::All,
                rows_per_partition_max: u32::MAX,
                tombstones_max: u64::MAX,
                ..command.clone()
            },
            ranking: Ranking {
                filter: filter.clone(),
                query: query.clone(),
                index: index.clone(),
                partition: None,
                best: Vec::new(),
                vector: Vec::new(),
                error: None,
            },
            stage: Stage::Scoring(Box::default(), None),
            neighbor_count: query.limit.saturating_mul(2).max(16),
            ranked_candidates: None,
            visited: SortedSet::new(),
            newest_log_position: LogPosition::START,
        };
        search.stage = match &command.partitions {
            Partitions::Range { start, .. } => {
                let candidates = IndexSearch::new(view, command, filter.lookups(), metrics);
                match candidates.zip(RowKey::after_bound(start)) {
                    Some((candidates, first)) => Stage::Collecting(candidates, first, Vec::new()),
                    None => search.search_neighbors(view, metrics),
                }
            }
            Partitions::Single(_) | Partitions::Many(_) => search.score_all(view, metrics),
        };
        Ok(search)
    }

    fn search_neighbors(&mut self, view: &TableView, metrics: &Metrics) -> Stage {
        let index = &self.ranking.index;
        let count = self.neighbor_count;
        if let Some(ranked) = &self.ranked_candidates {
            return self.score_neighbors(ranked.iter().take(count).cloned().collect());
        }
        match NeighborSearch::new(view, &self.command, index, count) {
            Some(search) if count <= NEIGHBORS_MAX => Stage::Searching(search),
            _ => self.score_all(view, metrics),
        }
    }

    /// Scores those of the best `neighbor_count` neighbors that no earlier round has read.
    fn score_neighbors(&mut self, neighbors: Vec<(f32, RowKey)>) -> Stage {
        let bound = neighbors.get(self.neighbor_count - 1).map(|(score, _)| *score);
        let keys = neighbors.into_iter().map(|(_, key)| key);
        let keys = keys.filter(|key| self.visited.insert(key.clone())).collect();
        let scan = ScanState::with_candidates(Some(Candidates::listed(keys)));
        Stage::Scoring(Box::new((scan, Default::default())), bound)
    }

    fn score_all(&mut self, view: &TableView, metrics: &Metrics) -> Stage {
        metrics.vector_searches_exhaustive.add(1);
        self.ranking.best.clear();
        let filter = self.ranking.filter.as_ref();
        let candidates = Candidates::for_filter(view, &self.command, filter, metrics);
        Stage::Scoring(Box::new((ScanState::with_candidates(candidates), Default::default())), None)
    }

    /// Returns the selected rows.
    pub(super) fn run(
        &mut self,
        view: &Arc<TableView>,
        metrics: &Metrics,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Candidates, Suspend> {
        loop {
            let Ranking { query, index, .. } = &self.ranking;
            self.stage = match &mut self.stage {
                Stage::Collecting(_, _, found)
                    if found.len() > query.limit.saturating_mul(EXHAUSTIVE_CANDIDATES_PER_ROW) =>
                {
                    self.search_neighbors(view, metrics)
                }
                Stage::Collecting(search, target, found) => {
                    let end = PartitionBound::After(self.command.partitions.token_bounds().1);
                    if let Some(key) = search.seek(target, &end, access)? {
                        *target = if key.position.is_empty() {
                            RowKey::after_partition(&key.partition)
                        } else {
                            RowKey {
                                partition: key.partition.clone(),
                                position: [&key.position, &[0][..]].concat().into(),
                            }
                        };
                        let location = search.location(&key);
                        found.push((key.detach(), location));
                        continue;
                    }
                    metrics.vector_searches_exhaustive.add(1);
                    access.budget.spend(found.len() as u64);
                    Stage::Ranking(CandidateRanking::new(view, index, std::mem::take(found)))
                }
                Stage::Ranking(ranking) => {
                    let ranked = ranking.run(index, &query.vector, access)?;
                    // The first round reads every candidate whose score is unknown.
                    self.neighbor_count +=
                        ranked.partition_point(|(score, _)| *score == f32::INFINITY);
                    self.ranked_candidates = Some(ranked);
                    self.search_neighbors(view, metrics)
                }
                Stage::Searching(search) if search.has_failed() => self.score_all(view, metrics),
                Stage::Searching(search) => {
                    let neighbors = search.run(view, index, &query.vector, access)?;
                    self.score_neighbors(neighbors)
                }
                Stage::Scoring(read, bound) => {
                    let (scan, state) = &mut **read;
                    let command = &self.command;
                    let columns = &command.columns;
                    let dropped_columns = &view.dropped_columns;
                    let sink = &mut self.ranking;
                    let time = ReadTime::at(command.now);
                    let mut rows =
                        LiveRows { state, command, time, columns, dropped_columns, sink };
                    let status = scan.run(view, command, &mut rows, metrics, access)?;
                    self.newest_log_position =
                        self.newest_log_position.max(scan.newest_log_position());
                    match (status, self.ranking.error.take()) {
                        (_, Some(error)) => return Err(error.into()),
                        (ReadStatus::Yield, _) => return Err(Suspend::Yield),
                        (ReadStatus::NeedsBlocks(blocks), _) => {
                            *access.sources.missing = blocks;
                            return Err(Suspend::NeedsBlocks);
                        }
                        _ if bound.is_none_or(|bound| self.ranking.is_settled(bound)) => {
                            let best = self.ranking.best.drain(..);
                            return Ok(Candidates::listed(best.map(|(_, key)| key).collect()));
                        }
                        _ => {}
                    }
                    self.neighbor_count = self.neighbor_count.saturating_mul(3);
                    self.search_neighbors(view, metrics)
                }
            };
        }
    }
}

impl Ranking {
    /// Returns whether no row with a score of at most `bound` could displace one of the best.
    fn is_settled(&self, bound: f32) -> bool {
        let last = self.best.get(self.query.limit.saturating_sub(1));
        last.is_some_and(|(score, _)| *score >= bound - bound.abs() * SCORE_TOLERANCE)
    }

    fn matches(&mut self, result: Result<bool>, otherwise: Flow) -> Result<(), Flow> {
        match result {
            Ok(true) => Ok(()),
            Ok(false) => Err(otherwise),
            Err(error) => {
                self.error = Some(error);
                Err(Flow::Stop)
            }
        }
    }
}

impl Sink for Ranking {
    fn partition(&mut self, key: &PartitionKey, row: Option<RowRef<'_>>) -> Flow {
        self.partition = Some(key.clone());
        let result =
            self.filter.matches_partition(IndexedRow { key: &key.key, position: &[], row });
        self.matches(result, Flow::NextPartition).err().unwrap_or(Flow::Continue)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let (Some(partition), IndexKind::Vectors { dimension, similarity }) =
            (self.partition.clone(), self.index.kind)
        else {
            return Flow::Continue;
        };
        let row = IndexedRow { key: &partition.key, position, row: Some(row) };
        if let Err(flow) = self.matches(self.filter.matches_row(row), Flow::Continue) {
            return flow;
        }
        let mut has_vector = false;
        let vector = &mut self.vector;
        self.index.for_each_term(row, |term| has_vector = decode_vector(term, dimension, vector));
        if has_vector {
            let score = similarity.score(&self.query.vector, vector);
            let rank = self.best.partition_point(|(other, _)| *other >= score);
            if rank < self.query.limit {
                let key = RowKey { partition, position: Slice::copy(position) };
                self.best.insert(rank, (score, key.detach()));
                self.best.truncate(self.query.limit);
            }
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}
