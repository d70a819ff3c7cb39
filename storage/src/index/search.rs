//! Index searches across the sources of a table.
//!
//! The cells of a row may be in different memtables and SSTables. Each lookup is therefore first
//! united across all sources, and the unions are then intersected by key with a leapfrog join.

use std::sync::Arc;

use super::file::IndexFile;
use super::options::IndexKind;
use super::postings::{Postings, TermQuery};
use crate::engine::TableView;
use crate::error::Error;
use crate::metrics::Metrics;
use crate::model::PartitionBound;
use crate::read::{Budget, IndexLookup, Partitions, ReadCommand, RowKey, SourceAccess};
use crate::sstable::{BlockAccess, ReadStop};

const SMALL_PARTITION_BYTES_MAX: u64 = 1 << 20;
/// The keys that a join rejects before it proposes one anyway. A read can end its page only at a
/// candidate, so lookups that rarely intersect would otherwise hold it for the whole range.
const REJECTED_KEYS_MAX: u32 = 64;

/// The reason that a read returned early. Unless it failed, repeating the call resumes it.
pub(crate) enum Suspend {
    NeedsBlocks,
    Yield,
    Failed(Error),
}

impl<E: Into<Error>> From<E> for Suspend {
    fn from(error: E) -> Suspend {
        Suspend::Failed(error.into())
    }
}

/// The resources of one run of a read.
pub(crate) struct ReadAccess<'a> {
    /// The snapshot of the table, which is the same in all runs until the read ends.
    pub(crate) view: &'a Arc<TableView>,
    pub(crate) sources: SourceAccess<'a>,
    pub(crate) budget: &'a mut Budget,
    /// Set once a step is complete, so that the blocks fetched for it can be released.
    pub(crate) has_advanced: bool,
}

impl ReadAccess<'_> {
    /// Records a completed step, and yields if the budget is exhausted.
    pub(crate) fn advance(&mut self) -> Result<(), Suspend> {
        self.has_advanced = true;
        self.budget.spend(1);
        if self.budget.is_exhausted() { Err(Suspend::Yield) } else { Ok(()) }
    }

    /// Reads from an index file. An error takes the file out of service and yields, so that the
    /// search resumes without it.
    pub(super) fn read_index<T>(
        &mut self,
        file: &Arc<IndexFile>,
        read: impl FnOnce(&dyn BlockAccess) -> Result<T, ReadStop>,
    ) -> Result<T, Suspend> {
        read(self.sources.blocks).map_err(|stop| match stop {
            ReadStop::Error(error) => {
                file.fail(error);
                Suspend::Yield
            }
            ReadStop::Missing(block) => {
                self.sources.missing.push_index_block(file, block);
                Suspend::NeedsBlocks
            }
        })
    }
}

/// The rows that satisfy all lookups of a read in at least one source each.
pub(crate) struct IndexSearch {
    unions: Vec<Union>,
    /// The last target, and the key up to which no candidate follows it.
    skipped: Option<(RowKey, RowKey)>,
    /// The keys rejected since the last candidate.
    rejected_keys: u32,
}

/// The matches of one lookup in all sources.
struct Union {
    query: TermQuery,
    /// Each source with the result of its last seek, if it is still valid.
    sources: Vec<(Postings, Option<Option<RowKey>>)>,
    last_target: Option<RowKey>,
}

impl Union {
    fn seek(
        &mut self,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<RowKey>, Suspend> {
        if self.query.index.kind == IndexKind::Partitions && !target.position.is_empty() {
            let next = self.seek(&RowKey::for_partition(target.partition.clone()), end, access)?;
            return Ok(next.map(|next| next.max(target.clone())));
        }
        let is_backward = self.last_target.as_ref().is_some_and(|last| target < last);
        if is_backward {
            for (_, head) in self.sources.iter_mut() {
                *head = None;
            }
        }
        self.last_target = Some(target.clone());
        for (postings, head) in &mut self.sources {
            if head.as_ref().is_none_or(|head| head.as_ref().is_some_and(|key| key < target)) {
                *head = Some(postings.seek(&self.query, target, end, access)?);
                access.has_advanced = true;
            }
            // No source has an earlier result, so the others need not read terms for a guess.
            if !self.query.is_single_term()
                && head.as_ref().is_some_and(|head| head.as_ref() == Some(target))
            {
                return Ok(Some(target.clone()));
            }
        }
        Ok(self.sources.iter().filter_map(|(_, head)| head.as_ref()?.as_ref()).min().cloned())
    }
}

/// Returns whether reading the command's partitions is cheaper than evaluating a range of terms,
/// whose cost does not depend on the keys that are read.
pub(crate) fn reads_small_partitions(view: &TableView, command: &ReadCommand) -> bool {
    !matches!(command.partitions, Partitions::Range { .. })
        && (view.sstables_for(&command.partitions))
            .all(|sstable| sstable.stats().largest_partition_bytes <= SMALL_PARTITION_BYTES_MAX)
}

impl IndexSearch {
    /// Creates the search, or returns `None` if no index applies and the read must scan.
    pub(crate) fn new(
        view: &TableView,
        command: &ReadCommand,
        lookups: &[IndexLookup],
        metrics: &Metrics,
    ) -> Option<IndexSearch> {
        let mut unions = Vec::new();
        for lookup in lookups.iter().filter(|_| !command.reversed) {
            let Some(query) = TermQuery::new(view, lookup) else { continue };
            if !query.is_single_term() && reads_small_partitions(view, command) {
                continue;
            }
            let sstables = view.sstables_for(&command.partitions);
            let mut sources: Vec<_> =
                sstables.map(|sstable| Postings::for_sstable(sstable, &query)).collect();
            let is_unindexed = |postings: &&Postings| matches!(postings, Postings::Unindexed(_));
            let unindexed = sources.iter().filter(is_unindexed).count();
            metrics.index_sstables_scanned.add(unindexed as u64);
            if unindexed > 0 && unindexed == sources.len() {
                continue;
            }
            sources.extend(view.memtables().map(Postings::for_memtable));
            let sources = sources.into_iter().map(|postings| (postings, None)).collect();
            unions.push(Union { query, sources, last_target: None });
        }
        // A single term is cheapest, and may rule out every row before a range is evaluated.
        unions.sort_by_key(|union| !union.query.is_single_term());
        for union in unions.iter_mut().skip(1) {
            union.query.is_follower = true;
        }
        metrics.index_searches.add(u64::from(!unions.is_empty()));
        (!unions.is_empty()).then_some(IndexSearch { unions, skipped: None, rejected_keys: 0 })
    }

    /// Sets whether a range of terms may propose rows before it knows that they match. At first it
    /// may not.
    pub(crate) fn allow_guesses(&mut self, may_guess: bool) {
        for union in &mut self.unions {
            union.query.may_guess = may_guess;
        }
    }

    /// Returns whether candidates are single rows rather than whole partitions.
    pub(crate) fn selects_rows(&self) -> bool {
        self.unions.iter().any(|union| union.query.index.kind != IndexKind::Partitions)
    }

    /// Returns the first candidate at or after `target` and before `end`. An empty position means
    /// that the partition may have candidates. A few candidates satisfy only some of the lookups.
    pub(crate) fn seek(
        &mut self,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<RowKey>, Suspend> {
        let (_, candidate) = match &mut self.skipped {
            Some(skipped) if skipped.0 <= *target && *target <= skipped.1 => skipped,
            slot => slot.insert((target.clone(), target.clone())),
        };
        let mut agreeing = 0;
        let mut next_union = 0;
        while !end.is_before(candidate.partition.as_ref()) {
            if agreeing == self.unions.len() || self.rejected_keys >= REJECTED_KEYS_MAX {
                self.rejected_keys = 0;
                return Ok(Some(candidate.clone()));
            }
            let Some(next) = self.unions[next_union].seek(candidate, end, access)? else { break };
            next_union = (next_union + 1) % self.unions.len();
            if next == *candidate {
                agreeing += 1;
            } else {
                (*candidate, agreeing) = (next, 1);
                self.rejected_keys += 1;
                access.advance()?;
            }
        }
        self.rejected_keys = 0;
        Ok(None)
    }
}
