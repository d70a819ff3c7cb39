//! Incremental merge of sources into new SSTables, shared by flush and compaction.

use std::sync::Arc;

use super::output::ShardedWriter;
use super::purge::PurgePolicy;
use super::shadowed::ShadowedData;
use super::split::{FlushWindows, SplitWriter};
use crate::error::{Error, Result};
use crate::memtable::{MemPartition, Memtable};
use crate::model::{
    Deletion, DroppedColumns, PartitionBound, PartitionHeader, PartitionKey, PositionRange, RowRef,
    Slice, SsTableId, Token, TokenRanges, UnfilteredRef, is_permanently_live, memory,
};
use crate::read::{
    BlockList, Budget, MergeSource, PartitionScanner, RowMerger, SeekStatus, SourceAccess,
    SourceItem,
};
use crate::sstable::{BlockAccess, SsTable};

/// State of a flush or compaction merge.
pub(crate) struct Rewriter {
    /// Set for a flush, which neither merges other sources nor purges.
    drain: Option<MemtableDrain>,
    scanner: PartitionScanner,
    merger: RowMerger,
    pub(crate) output: SplitWriter,
    current: Option<CurrentPartition>,
    /// Partitions before this bound have been written.
    bound: PartitionBound,
    scratch: Vec<u8>,
    /// Token ranges to omit from each source; empty if there are none.
    cleanup_ranges: Vec<TokenRanges>,
    dropped_columns: DroppedColumns,
    /// Number of rows dropped entirely.
    pub(crate) rows_purged: u64,
}

/// Iterates over the partitions of an immutable memtable in batches.
struct MemtableDrain {
    memtable: Arc<Memtable>,
    /// Upcoming partitions, in reverse order.
    batch: Vec<MemPartition>,
    /// Bound after the highest key in `batch`.
    bound: PartitionBound,
}

impl MemtableDrain {
    fn next(&mut self) -> Option<MemPartition> {
        if self.batch.is_empty() {
            self.memtable.next_partitions(&self.bound, &mut self.batch, 64);
            self.bound = PartitionBound::AfterKey(self.batch.first()?.key());
        }
        self.batch.pop()
    }
}

/// The source of purge policies during one step.
struct Purger<'a> {
    policy_for: &'a dyn Fn(&PartitionKey) -> PurgePolicy,
    shadowed: Option<ShadowedData<'a>>,
}

/// The partition being written.
struct CurrentPartition {
    header: PartitionHeader,
    /// Computed lazily, when the partition first yields something purgeable.
    purge_policy: Option<PurgePolicy>,
    /// Whether the header has been written. A fully purged partition is never started.
    is_started: bool,
    /// Deletion of the range tombstone that is currently open in the output.
    open_deletion: Deletion,
}

impl Rewriter {
    /// Creates a rewriter that merges `inputs`, and omits the `cleanup_ranges` of each.
    pub(crate) fn new(
        inputs: Vec<Arc<SsTable>>,
        cleanup_ranges: impl Fn(SsTableId) -> TokenRanges,
        output: ShardedWriter,
        dropped: &DroppedColumns,
    ) -> Rewriter {
        let mut rewriter = Rewriter::with_drain(None, SplitWriter::new(output, None));
        rewriter.dropped_columns = dropped.purgeable();
        rewriter.scanner.begin_all(Vec::new(), inputs);
        let ranges = rewriter.scanner.unopened().map(|file| cleanup_ranges(file.id())).collect();
        rewriter.with_cleanup_ranges(ranges)
    }

    /// Omits partitions in the given token ranges, one set per source.
    pub(crate) fn with_cleanup_ranges(mut self, cleanup_ranges: Vec<TokenRanges>) -> Rewriter {
        if cleanup_ranges.iter().any(|tokens| !tokens.is_empty()) {
            self.cleanup_ranges = cleanup_ranges;
        }
        self
    }

    /// Creates a rewriter that flushes an immutable memtable.
    pub(crate) fn flush(
        memtable: Arc<Memtable>,
        output: ShardedWriter,
        windows: Option<FlushWindows>,
    ) -> Rewriter {
        let drain = MemtableDrain { memtable, batch: Vec::new(), bound: PartitionBound::Min };
        Rewriter::with_drain(Some(drain), SplitWriter::new(output, windows))
    }

    fn with_drain(drain: Option<MemtableDrain>, output: SplitWriter) -> Rewriter {
        Rewriter {
            drain,
            scanner: PartitionScanner::default(),
            merger: RowMerger::default(),
            output,
            current: None,
            bound: PartitionBound::Min,
            scratch: Vec::new(),
            cleanup_ranges: Vec::new(),
            dropped_columns: DroppedColumns::NONE,
            rows_purged: 0,
        }
    }

    /// Writes until `budget` is spent. Returns `true` once all input has been written.
    ///
    /// With `shadowed`, a tombstone that its partition's policy keeps is checked individually.
    pub(crate) fn step<'a>(
        &mut self,
        blocks: &dyn BlockAccess,
        policy_for: &'a dyn Fn(&PartitionKey) -> PurgePolicy,
        shadowed: Option<ShadowedData<'a>>,
        budget: &mut Budget,
    ) -> Result<bool> {
        let purger = &mut Purger { policy_for, shadowed };
        // The unfinished block is copied when it is compressed.
        blocks.reserve(self.output.pending_bytes())?;
        while !budget.is_exhausted() {
            // Block access is blocking here, so no block is ever reported missing.
            let mut access = SourceAccess { blocks, missing: &mut BlockList::default() };
            if self.current.is_some() {
                let step = self.merger.step(&mut self.scanner.sources, &mut access)?;
                self.handle_step(step, &access, purger, budget)?;
                continue;
            }
            budget.spend_row(0);
            if let Some(drain) = &mut self.drain {
                let Some(partition) = drain.next() else { return Ok(true) };
                if in_cleanup_range(&self.cleanup_ranges, 0, partition.key().token) {
                    continue;
                }
                if let Some((key, position, row)) = partition.single_row() {
                    budget.spend_row(row.len());
                    access.reserve_if_large(row.len())?;
                    self.output.write_single_row(key, position, row)?;
                    continue;
                }
                let key = partition.key();
                let mut source =
                    MergeSource::from_memtable_partition(drain.memtable.clone().into(), partition);
                source.seek(&key, None, &mut access)?;
                self.scanner.begin_single_source_lookup(source);
                self.start_partition(purger, budget)?;
                continue;
            }
            match self.scanner.open_next(&self.bound, &PartitionBound::Max, &mut access)? {
                SeekStatus::Found
                    if !self.cleanup_ranges.is_empty() && self.skip_cleaned_up(&access)? => {}
                SeekStatus::Found if self.try_copy_single_row(&mut access, budget)? => {}
                SeekStatus::Found => self.start_partition(purger, budget)?,
                SeekStatus::Absent => return Ok(true),
                SeekStatus::NeedsBlocks => return Err(block_missing()),
            }
        }
        Ok(false)
    }

    /// Returns the key of the partition being written, including after an error.
    pub(crate) fn current_key(&self) -> Option<&PartitionKey> {
        self.current.as_ref().map(|current| &current.header.key)
    }

    /// Returns the token of the last completed partition.
    pub(crate) fn last_token(&self) -> Option<Token> {
        match &self.bound {
            PartitionBound::AfterKey(key) => Some(key.token),
            _ => None,
        }
    }

    /// Excludes sources in which the current partition falls in a cleanup range. Returns `true` if
    /// no source remains.
    fn skip_cleaned_up(&mut self, access: &SourceAccess<'_>) -> Result<bool> {
        let key = self.scanner.header()?.key.clone();
        let is_excluded = |source| in_cleanup_range(&self.cleanup_ranges, source, key.token);
        let has_data =
            matches!(self.scanner.exclude_sources(is_excluded, access)?, SeekStatus::Found);
        if !has_data {
            self.bound = PartitionBound::AfterKey(key);
        }
        Ok(!has_data)
    }

    /// Fast path: copies the current partition without merging if it has one source and one row
    /// with nothing purgeable. Returns whether it did.
    fn try_copy_single_row(
        &mut self,
        access: &mut SourceAccess<'_>,
        budget: &mut Budget,
    ) -> Result<bool> {
        let Some(source) = self.scanner.only_participant() else { return Ok(false) };
        let has_only_rows =
            |header: &PartitionHeader| header.static_row.is_none() && header.deletion.is_none();
        // Take the header temporarily, because the row borrows from the source.
        let Some(header) = source.partition.take_if(|header| has_only_rows(header)) else {
            return Ok(false);
        };
        source.start_slice(&PositionRange::full(), false);
        let mut is_written = false;
        if let SourceItem::Last(UnfilteredRef::Row { position, row }) = source.next(access)?
            && is_permanently_live(RowRef::parse(row)?, Deletion::NONE, &self.dropped_columns)?
        {
            budget.spend_row(row.len());
            access.reserve_if_large(row.len())?;
            self.output.write_single_row(header.key.as_ref(), position, row)?;
            self.bound = PartitionBound::AfterKey(header.key.clone());
            is_written = true;
        }
        source.partition = Some(header);
        if is_written {
            self.scanner.skip_partition();
        }
        Ok(is_written)
    }

    fn start_partition(&mut self, purger: &mut Purger<'_>, budget: &mut Budget) -> Result<()> {
        debug_assert!(self.current.is_none(), "a partition is finished before the next starts");
        let header = self.scanner.take_header()?;
        self.merger.set_partition_deletion(header.deletion);
        self.scanner.start_slice(&PositionRange::full(), false);
        self.merger.begin(&self.scanner.participants, false);
        let mut current = CurrentPartition {
            header,
            purge_policy: None,
            is_started: false,
            open_deletion: Deletion::NONE,
        };
        let deletion = current.header.deletion;
        if current.header.static_row.is_some() || !deletion.is_none() {
            if let Some(encoded) = current.header.static_row.take() {
                let row = RowRef::parse(&encoded)?;
                let purge = current.row_policy(purger, None, row, budget)?;
                let surviving_row =
                    purge.apply_to_row(row, deletion, &self.dropped_columns, &mut self.scratch)?;
                // A large row must not exist a third time.
                drop(encoded);
                current.header.static_row = surviving_row.map(Slice::copy);
                memory::recycle(&mut self.scratch);
            }
            current.header.deletion = current.purge_deletion(purger, deletion, budget)?;
        }
        // Set this even on failure, so that `current_key` identifies the failing partition.
        let current = self.current.insert(current);
        if current.header.static_row.is_some() || !current.header.deletion.is_none() {
            current.ensure_started(&mut self.output)?;
            current.header.static_row = None;
        }
        Ok(())
    }

    fn handle_step(
        &mut self,
        step: SeekStatus,
        access: &SourceAccess<'_>,
        purger: &mut Purger<'_>,
        budget: &mut Budget,
    ) -> Result<()> {
        let Some(current) = &mut self.current else { return Ok(()) };
        let item = match step {
            SeekStatus::Found => self.merger.item(&self.scanner.sources),
            SeekStatus::Absent => None,
            SeekStatus::NeedsBlocks => return Err(block_missing()),
        };
        match item {
            Some(UnfilteredRef::Row { position, row: encoded }) => {
                budget.spend_row(encoded.len());
                access.reserve_if_large(encoded.len())?;
                let row = RowRef::parse(encoded)?;
                let covering = self.merger.covering();
                let is_unchanged = self.drain.is_some() && covering.is_none();
                let surviving_row = if is_unchanged
                    || is_permanently_live(row, covering, &self.dropped_columns)?
                {
                    Some(encoded)
                } else {
                    let purge = current.row_policy(purger, Some(position), row, budget)?;
                    purge.apply_to_row(row, covering, &self.dropped_columns, &mut self.scratch)?
                };
                if let Some(row) = surviving_row {
                    current.ensure_started(&mut self.output)?;
                    self.output.push(UnfilteredRef::Row { position, row })?;
                } else {
                    self.rows_purged += 1;
                }
                self.merger.release_item();
                memory::recycle(&mut self.scratch);
            }
            Some(UnfilteredRef::Marker { position, after, .. }) => {
                budget.spend_row(0);
                let before = current.open_deletion;
                let after = current.purge_deletion(purger, after, budget)?;
                if before != after {
                    current.ensure_started(&mut self.output)?;
                    current.open_deletion = after;
                    self.output.push(UnfilteredRef::Marker { position, before, after })?;
                }
            }
            None => {
                if current.is_started {
                    self.output.end_partition()?;
                }
                self.bound = PartitionBound::AfterKey(current.header.key.clone());
                self.current = None;
                self.scanner.skip_partition();
            }
        }
        Ok(())
    }
}

fn in_cleanup_range(cleanup_ranges: &[TokenRanges], source: usize, token: Token) -> bool {
    cleanup_ranges.get(source).is_some_and(|ranges| ranges.contains(token))
}

/// Should be unreachable. Reported as an error so that it cannot be mistaken for the end of the
/// data.
pub(super) fn block_missing() -> Error {
    Error::invalid("unexpected missing block during flush or compaction")
}

impl CurrentPartition {
    fn purge_policy(&mut self, purger: &Purger<'_>) -> PurgePolicy {
        let key = &self.header.key;
        *self.purge_policy.get_or_insert_with(|| (purger.policy_for)(key))
    }

    /// Returns the policy for a row. The static row has no `position`.
    #[inline]
    fn row_policy(
        &mut self,
        purger: &mut Purger<'_>,
        position: Option<&[u8]>,
        row: RowRef<'_>,
        budget: &mut Budget,
    ) -> Result<PurgePolicy> {
        let policy = self.purge_policy(purger);
        let Some(shadowed) = &mut purger.shadowed else { return Ok(policy) };
        shadowed.policy_for_row(policy, &self.header.key, position, row, budget)
    }

    /// Returns a partition or range deletion, or `Deletion::NONE` if it can be purged.
    fn purge_deletion(
        &mut self,
        purger: &mut Purger<'_>,
        deletion: Deletion,
        budget: &mut Budget,
    ) -> Result<Deletion> {
        let policy = self.purge_policy(purger);
        let deletion = policy.apply(deletion);
        match &mut purger.shadowed {
            Some(shadowed) if !deletion.is_none() => {
                Ok(shadowed.policy_for_partition(policy, &self.header.key, budget)?.apply(deletion))
            }
            _ => Ok(deletion),
        }
    }

    fn ensure_started(&mut self, output: &mut SplitWriter) -> Result<()> {
        if !std::mem::replace(&mut self.is_started, true) {
            output.start_partition(&self.header)?;
        }
        Ok(())
    }
}
