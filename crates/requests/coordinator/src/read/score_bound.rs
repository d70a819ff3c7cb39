//! Bounds the scores of the rows that no replica has proposed in a ranked search.
//!
//! Each replica proposes its best rows by its own data, and replica filtering protection reconciles
//! them. The current ranked value of any other row is on one of those replicas, which did not
//! propose it. So it scores no higher than the lowest proposal of that replica.

use std::sync::Arc;

use helenus_storage::index::{IndexOptions, IndexedRow};
use helenus_storage::model::{RowRef, Slice};
use helenus_storage::read::{RankBy, Ranking, RowFilter};
use helenus_storage::replica::{PageItem, PageReader, PagingPosition};
use helenus_storage::{ReadCommand, Result, RowSelection};

use super::context::ReadContext;

/// Scores the proposals of the replicas of one subread.
pub(super) struct ScoreBound {
    filter: Arc<dyn RowFilter>,
    ranking: Ranking,
    index: Option<IndexOptions>,
    replicas: Vec<Proposals>,
}

/// What one replica has proposed. A row counts again if a later page repeats it.
struct Proposals {
    contact: usize,
    pages: usize,
    rows: usize,
    score_min: f32,
}

impl ScoreBound {
    /// Returns `None` unless `command` is a ranked search.
    pub(super) fn new(command: &ReadCommand, context: &ReadContext) -> Option<Box<ScoreBound>> {
        let RowSelection::Filter(filter) = &command.selection else { return None };
        let ranking = filter.ranking()?.clone();
        let state = context.services.replica.metadata().state();
        let index = state.schema.table_by_id(command.table).and_then(|table| {
            let mut indexes = table.indexes.iter().filter_map(|index| index.engine_options(table));
            indexes.find(|index| index.id == ranking.index)
        });
        Some(Box::new(ScoreBound { filter: filter.clone(), ranking, index, replicas: Vec::new() }))
    }

    /// Adds a page of proposals that starts at `from`, and that each of `contacts` has returned.
    pub(super) fn add_page(
        &mut self,
        contacts: &[usize],
        command: &ReadCommand,
        from: Option<&PagingPosition>,
        page: Slice,
    ) -> Result<()> {
        let mut reader = PageReader::new(page, command, from)?;
        let mut key = Slice::default();
        let mut vector = Vec::new();
        let mut rows = 0;
        let mut score_min = f32::INFINITY;
        loop {
            match reader.next(command)? {
                PageItem::Partition(header) => key = header.key.key,
                PageItem::Row { position, row } => {
                    let row = Some(RowRef::parse(&row)?);
                    let row = IndexedRow { key: &key, position: &position, row };
                    let index = self.index.as_ref();
                    if let Some(score) =
                        self.ranking.score(&*self.filter, index, row, &mut vector)?
                    {
                        rows += 1;
                        score_min = score_min.min(score);
                    }
                }
                PageItem::End(_) => break,
                PageItem::Marker { .. } | PageItem::PartitionEnd(_) => {}
            }
        }
        for &contact in contacts {
            match self.replicas.iter_mut().find(|replica| replica.contact == contact) {
                Some(replica) => {
                    replica.pages += 1;
                    replica.rows += rows;
                    replica.score_min = replica.score_min.min(score_min);
                }
                None => self.replicas.push(Proposals { contact, pages: 1, rows, score_min }),
            }
        }
        Ok(())
    }

    /// Returns the highest score that a row without a proposal may have, once the subread is complete.
    /// It is negative infinity if all rows were proposed, and infinity if nothing is known.
    pub(super) fn finish(&self, block_for: usize) -> f32 {
        let is_index_dropped =
            self.index.is_none() && matches!(self.ranking.order, RankBy::Vector(_));
        // A replica that took over from another has returned only a part of its proposals.
        if is_index_dropped || self.replicas.len() > block_for {
            return f32::INFINITY;
        }
        let mut bound = f32::NEG_INFINITY;
        for replica in &self.replicas {
            // Each page repeats the search, so a concurrent write can move a proposal to an earlier page.
            let margin = if replica.pages == 1 { 1 } else { 2 };
            if margin * replica.rows >= self.ranking.limit {
                bound = bound.max(replica.score_min);
            }
        }
        bound
    }
}
