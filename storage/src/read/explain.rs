//! Reports which sources a read would access and why it skips the others, for tracing.
//!
//! Applies the same checks as the read to the current table view, without reading any block.

use super::command::{Partitions, ReadCommand};
use super::partitions::{is_in_key_range, may_overlap_slices};
use crate::engine::TableView;
use crate::model::PartitionKey;
use crate::sstable::SsTable;

/// Maximum number of listed partitions that are checked individually.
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

/// The sources that a read would access.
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
                let within = table.stats().keys.as_ref().is_some_and(|(first, last)| {
                    start.is_before(last.as_ref()) && !end.is_before(first.as_ref())
                });
                if !within {
                    SourceDecision::SkippedByKey
                } else if !may_overlap_slices(table, command) {
                    SourceDecision::SkippedByPosition
                } else {
                    SourceDecision::Read
                }
            }
            partitions => {
                let keys = partitions.keys().iter().take(KEYS_MAX);
                let decisions = keys.map(|key| decision_for_key(table, key, command));
                // Report the decision closest to a read.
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

fn decision_for_key(table: &SsTable, key: &PartitionKey, command: &ReadCommand) -> SourceDecision {
    if !is_in_key_range(table, key) {
        SourceDecision::SkippedByKey
    } else if !table.may_contain(key) {
        SourceDecision::SkippedByFilter
    } else if !may_overlap_slices(table, command) {
        SourceDecision::SkippedByPosition
    } else {
        SourceDecision::Read
    }
}

fn rank(decision: SourceDecision) -> u8 {
    match decision {
        SourceDecision::Read => 0,
        SourceDecision::SkippedByPosition => 1,
        SourceDecision::SkippedByFilter => 2,
        SourceDecision::SkippedByKey => 3,
    }
}
