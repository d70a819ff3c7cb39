//! Selection of the memtables and SSTables that a read needs, without waiting for the disk.

use std::ops::RangeInclusive;
use std::sync::Arc;

use smallvec::SmallVec;

use super::command::{Partitions, ReadCommand};
use super::source::MergeSource;
use crate::engine::{ReadOrder, TableView};
use crate::error::Result;
use crate::metrics::Metrics;
use crate::model::{PartitionBound, PartitionKey, Token};
use crate::sstable::{BlockAccess, PinnedMetadata, Probe, SsTable};

/// Maximum number of listed partitions that an explanation checks individually.
const KEYS_MAX: usize = 16;
/// A read prefetches the filters of this many files. With more, it usually probes only a few.
const PREFETCHED_FILES: RangeInclusive<usize> = 2..=16;
/// Smaller files have filters that stay in the processor's cache.
const PREFETCHED_PARTITIONS_MIN: u64 = 100_000;

/// Whether a read accesses an SSTable, or why it skips it. Later variants pass fewer checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceDecision {
    /// The SSTable is read.
    Read,
    /// Its Bloom filter excludes the partition.
    SkippedByFilter,
    /// Its clustering range does not overlap the slices.
    SkippedByPosition,
    /// The partition is outside its key range.
    SkippedByKey,
}

/// The sources that a read would access if it did not stop at a limit, for tracing.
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
                let decisions = keys.map(|key| SourceDecision::for_key(table, key, command));
                // If the keys differ, report the decision that passed the most checks.
                decisions.min().unwrap_or(SourceDecision::SkippedByKey)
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
    fn for_key(table: &SsTable, key: &PartitionKey, command: &ReadCommand) -> SourceDecision {
        match SourceDecision::for_slices(table, command) {
            _ if !table.spans(key) => SourceDecision::SkippedByKey,
            SourceDecision::Read if !table.may_contain(key) => SourceDecision::SkippedByFilter,
            decision => decision,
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
        let is_relevant = table.stats().has_partition_headers() || overlaps_slices(table, command);
        if is_relevant { SourceDecision::Read } else { SourceDecision::SkippedByPosition }
    }
}

/// Selects the sources of one partition.
pub(super) struct PartitionSelector<'a> {
    pub(super) view: &'a TableView,
    pub(super) key: &'a PartitionKey,
    pub(super) command: &'a ReadCommand,
    pub(super) metrics: &'a Metrics,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(super) injected_fault: Option<crate::options::InjectedFault>,
}

/// What a read may need from a file.
#[derive(Clone, Copy)]
pub(super) enum Need<'a> {
    /// The deletion or the static row of the partition, and its rows.
    Header,
    /// The rows and markers from this bound on.
    RowsFrom(&'a [u8]),
}

impl<'a> PartitionSelector<'a> {
    /// Passes the sources that a read needs at once to `add`, and returns the index from which
    /// [`PartitionSelector::files`] can wait, if any can.
    ///
    /// `start` is the bound at which the read begins or resumes. If `blocks` cannot provide an
    /// SSTable's filter at once, the source consults it when it seeks.
    ///
    /// # Errors
    ///
    /// Fails if an unreadable SSTable may contain the key.
    #[inline]
    pub(super) fn select(
        &self,
        start: &[u8],
        blocks: &dyn BlockAccess,
        mut add: impl FnMut(MergeSource),
    ) -> Result<Option<usize>> {
        let PartitionSelector { view, key, command, metrics, .. } = *self;
        view.check_token(key.token)?;
        let (files, order) = view.sstables.in_read_order(key.token, command.reversed);
        if PREFETCHED_FILES.contains(&files.len()) {
            prefetch_filters(files, key.token);
        }
        for memtable in view.striped_memtables() {
            if let Some(partition) = memtable.partition(key) {
                add(MergeSource::from_memtable_partition(memtable.local().clone(), partition));
            }
        }
        let recent = view.sstables.recent();
        let by_key = (view.sstables.len() - recent.len() - files.len()) as u64;
        let mut skipped = SkippedFiles { by_key, ..SkippedFiles::default() };
        let unordered = if order.is_some() { &[] } else { files };
        for table in recent.iter().chain(unordered) {
            let has_headers = table.stats().has_partition_headers();
            let need = if has_headers { Need::Header } else { Need::RowsFrom(start) };
            if let Some((metadata, probe)) = self.probe(table, need, blocks, &mut skipped) {
                add(self.open(table, metadata, probe));
            }
        }
        let pending = order
            .and_then(|order| self.select_in_order(order, start, blocks, &mut skipped, &mut add));
        skipped.record(metrics);
        Ok(pending)
    }

    /// Continues [`PartitionSelector::select`] for the files that may wait.
    #[inline]
    fn select_in_order(
        &self,
        order: &ReadOrder,
        start: &[u8],
        blocks: &dyn BlockAccess,
        skipped: &mut SkippedFiles,
        add: &mut impl FnMut(MergeSource),
    ) -> Option<usize> {
        let reversed = self.command.reversed;
        // A later probe may lack a block that this one has, so the result is remembered.
        let mut selected = SmallVec::<u64, 8>::new();
        for table in &order.with_headers {
            if !table.spans(self.key) || !self.may_have_header(table, blocks) {
                continue;
            }
            selected.push(table.handle());
            if let Some((metadata, probe)) = self.probe(table, Need::Header, blocks, skipped) {
                add(self.open(table, metadata, probe));
            }
        }
        selected.sort_unstable();
        // The read gets at least as far as the first file with rows.
        let mut first_entry = None;
        for (index, table) in order.by_position.iter().enumerate() {
            if selected.binary_search(&table.handle()).is_ok() {
                continue;
            }
            let Some((metadata, probe)) = self.probe(table, Need::RowsFrom(start), blocks, skipped)
            else {
                continue;
            };
            let can_wait = first_entry.is_some_and(|first_entry| {
                !is_reached(table, first_entry, reversed) && !is_reached(table, start, reversed)
            });
            if can_wait {
                return Some(index);
            }
            first_entry = first_entry.or_else(|| table.entry_position(reversed));
            add(self.open(table, metadata, probe));
        }
        None
    }

    /// Returns the source for a file that has passed its [probe](Self::probe).
    #[inline]
    pub(super) fn open(
        &self,
        table: &Arc<SsTable>,
        metadata: PinnedMetadata,
        probe: Probe,
    ) -> MergeSource {
        MergeSource::from_probed_sstable(self.view.sstables.local(table), metadata, probe)
    }

    /// A filter that is missing or corrupt is reported to the cursor that then seeks the key.
    fn may_have_header(&self, table: &SsTable, blocks: &dyn BlockAccess) -> bool {
        #[cfg(any(test, feature = "fault-injection"))]
        if self.injected_fault == Some(crate::options::InjectedFault::PostponeDeletingFile) {
            return table.stats().static_rows > 0;
        }
        table.may_have_header(blocks, self.key.token).unwrap_or(true)
    }

    /// Returns the files that may wait, in the order in which the read reaches them. Those that have
    /// been selected for their header are among them.
    #[inline]
    pub(super) fn files(&self) -> &'a [Arc<SsTable>] {
        let (_, order) = self.view.sstables.in_read_order(self.key.token, self.command.reversed);
        order.map_or(&[], |order| &order.by_position)
    }

    /// Probes the filter of a file. Returns `None` if it has nothing that the read may `need`.
    #[inline]
    pub(super) fn probe(
        &self,
        table: &SsTable,
        need: Need<'_>,
        blocks: &dyn BlockAccess,
        skipped: &mut SkippedFiles,
    ) -> Option<(PinnedMetadata, Probe)> {
        let is_relevant = |start| {
            overlaps_slices(table, self.command) && !is_passed(table, start, self.command.reversed)
        };
        if !table.spans(self.key) {
            skipped.by_key += 1;
            return None;
        }
        if matches!(need, Need::RowsFrom(start) if !is_relevant(start)) {
            skipped.by_position += 1;
            return None;
        }
        let mut metadata = PinnedMetadata::default();
        let probe = metadata.try_probe(table, blocks, self.key.token);
        if probe == Probe::Absent {
            skipped.by_filter += 1;
            return None;
        }
        Some((metadata, probe))
    }
}

/// Lets the waits for memory overlap, which successive probes would take one after another.
#[inline(never)]
fn prefetch_filters(files: &[Arc<SsTable>], token: Token) {
    for table in files.iter().filter(|table| table.stats().partitions >= PREFETCHED_PARTITIONS_MIN)
    {
        if let Some(bits) = table.resident_filter(token) {
            bits.prefetch(token);
        }
    }
}

#[inline]
fn overlaps_slices(table: &SsTable, command: &ReadCommand) -> bool {
    table.stats().positions.as_ref().is_some_and(|(lowest, highest)| {
        command.slices.iter().any(|slice| slice.start <= *highest && *lowest < slice.end)
    })
}

/// Returns whether `table` may have a row or a marker at or before `position`, in read order.
#[inline]
pub(super) fn is_reached(table: &SsTable, position: &[u8], reversed: bool) -> bool {
    let entry = table.entry_position(reversed);
    entry.is_some_and(|entry| if reversed { entry >= position } else { entry <= position })
}

/// Returns whether all rows and markers of `table` precede a slice that begins at the bound `start`.
#[inline]
fn is_passed(table: &SsTable, start: &[u8], reversed: bool) -> bool {
    let last = table.entry_position(!reversed);
    last.is_none_or(|last| if reversed { last >= start } else { last < start })
}

/// The number of SSTables that a read has skipped, by reason.
#[derive(Default)]
pub(super) struct SkippedFiles {
    by_key: u64,
    by_filter: u64,
    by_position: u64,
}

impl SkippedFiles {
    #[inline]
    pub(super) fn count(&mut self, decision: SourceDecision) {
        match decision {
            SourceDecision::Read => {}
            SourceDecision::SkippedByKey => self.by_key += 1,
            SourceDecision::SkippedByFilter => self.by_filter += 1,
            SourceDecision::SkippedByPosition => self.by_position += 1,
        }
    }

    #[inline]
    pub(super) fn record(self, metrics: &Metrics) {
        metrics.skipped_by_key.add(self.by_key);
        metrics.skipped_by_filter.add(self.by_filter);
        metrics.skipped_by_position.add(self.by_position);
    }
}
