//! Selection of the memtables and SSTables that a read needs, without waiting for the disk.

use std::sync::Arc;

use super::command::{Partitions, ReadCommand};
use super::source::MergeSource;
use crate::engine::{SsTableList, TableView};
use crate::error::Result;
use crate::metrics::Metrics;
use crate::model::{PartitionBound, PartitionKey};
use crate::sstable::{BlockAccess, PinnedMetadata, Probe, SsTable};

/// Maximum number of listed partitions that an explanation checks individually.
const KEYS_MAX: usize = 16;

/// Whether a read accesses an SSTable, or why it skips it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceDecision {
    /// The SSTable is read.
    Read,
    /// The partition is outside its key range.
    SkippedByKey,
    /// Its Bloom filter excludes the partition.
    SkippedByFilter,
    /// Its clustering range does not overlap the slices.
    SkippedByPosition,
}

/// The sources that a read would access, for tracing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadExplanation {
    /// Number of memtables checked, including the active one.
    pub memtables: usize,
    /// The decision for each SSTable, by file name. A file is read if any of the partitions needs
    /// it.
    pub sstables: Vec<(String, SourceDecision)>,
}

impl ReadExplanation {
    pub(crate) fn new(view: &TableView, command: &ReadCommand) -> ReadExplanation {
        let decision = |table: &SsTable| match &command.partitions {
            Partitions::Range { start, end } => {
                SourceDecision::for_range(table, start, end, command)
            }
            partitions => {
                let keys = partitions.keys().iter().take(KEYS_MAX);
                let decisions =
                    keys.map(|key| match SourceDecision::for_key(table, key, command) {
                        SourceDecision::Read if !table.may_contain(key) => {
                            SourceDecision::SkippedByFilter
                        }
                        decision => decision,
                    });
                // If the keys differ, report the decision that passed the most checks.
                decisions
                    .min_by_key(|decision| rank(*decision))
                    .unwrap_or(SourceDecision::SkippedByKey)
            }
        };
        let name = |table: &SsTable| crate::sstable::file_name(table.id());
        ReadExplanation {
            memtables: view.memtables().count(),
            sstables: view.sstables().iter().map(|table| (name(table), decision(table))).collect(),
        }
    }
}

impl SourceDecision {
    /// Decides by everything but the filter, which may have to be loaded.
    #[inline]
    fn for_key(table: &SsTable, key: &PartitionKey, command: &ReadCommand) -> SourceDecision {
        if table.spans(key) {
            SourceDecision::for_slices(table, command)
        } else {
            SourceDecision::SkippedByKey
        }
    }

    pub(super) fn for_range(
        table: &SsTable,
        start: &PartitionBound,
        end: &PartitionBound,
        command: &ReadCommand,
    ) -> SourceDecision {
        match &table.stats().keys {
            Some((first, last))
                if start.is_before(last.as_ref()) && !end.is_before(first.as_ref()) =>
            {
                SourceDecision::for_slices(table, command)
            }
            _ => SourceDecision::SkippedByKey,
        }
    }

    /// Decides by the SSTable's clustering range. Partition deletions and static rows are always
    /// relevant.
    fn for_slices(table: &SsTable, command: &ReadCommand) -> SourceDecision {
        let stats = table.stats();
        let is_relevant = stats.partition_deletions > 0
            || stats.static_rows > 0
            || stats.positions.as_ref().is_some_and(|(lowest, highest)| {
                command.slices.iter().any(|slice| slice.start <= *highest && *lowest < slice.end)
            });
        if is_relevant { SourceDecision::Read } else { SourceDecision::SkippedByPosition }
    }
}

/// Passes each source that may contain `key` to `add`. If `blocks` cannot provide an SSTable's
/// filter at once, the source consults it when it seeks.
///
/// # Errors
///
/// Fails if an unreadable SSTable may contain the key.
#[inline]
pub(super) fn sources_for_key(
    view: &TableView,
    key: &PartitionKey,
    command: &ReadCommand,
    blocks: &dyn BlockAccess,
    metrics: &Metrics,
    mut add: impl FnMut(MergeSource),
) -> Result<()> {
    view.check_token(key.token)?;
    let candidates = view.sstables.near(key.token);
    for memtable in view.memtables() {
        if let Some(partition) = memtable.partition(key) {
            add(MergeSource::from_memtable_partition(memtable.clone(), partition));
        }
    }
    select_sstables(view, candidates, metrics, |table| {
        let decision = SourceDecision::for_key(table, key, command);
        if decision != SourceDecision::Read {
            return decision;
        }
        let mut metadata = PinnedMetadata::default();
        let probe = metadata.try_probe(table, blocks, key.token);
        if probe == Probe::Absent {
            return SourceDecision::SkippedByFilter;
        }
        add(MergeSource::from_probed_sstable(table, metadata, probe));
        SourceDecision::Read
    });
    Ok(())
}

/// Passes the `candidates` to `select`, and counts the SSTables that are not read in `metrics`.
#[inline]
pub(super) fn select_sstables(
    view: &TableView,
    candidates: SsTableList<'_>,
    metrics: &Metrics,
    mut select: impl FnMut(&Arc<SsTable>) -> SourceDecision,
) {
    let mut skipped_by_key = (view.sstables.list().len() - candidates.len()) as u64;
    let mut skipped_by_filter = 0;
    let mut skipped_by_position = 0;
    for table in candidates {
        match select(table) {
            SourceDecision::Read => {}
            SourceDecision::SkippedByKey => skipped_by_key += 1,
            SourceDecision::SkippedByFilter => skipped_by_filter += 1,
            SourceDecision::SkippedByPosition => skipped_by_position += 1,
        }
    }
    metrics.skipped_by_key.add(skipped_by_key);
    metrics.skipped_by_filter.add(skipped_by_filter);
    metrics.skipped_by_position.add(skipped_by_position);
}

fn rank(decision: SourceDecision) -> u8 {
    match decision {
        SourceDecision::Read => 0,
        SourceDecision::SkippedByFilter => 1,
        SourceDecision::SkippedByPosition => 2,
        SourceDecision::SkippedByKey => 3,
    }
}
