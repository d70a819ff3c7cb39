//! The storage iterator: a table's partitions, rows and range tombstone markers, merged across
//! memtables and SSTables but not filtered.
//!
//! The iterator pushes borrowed items into a [`Consumer`]. It holds one row per source, however
//! wide the partition is.
//!
//! Two optimizations serve the common case of a partition with a single source. Its rows bypass the
//! merge, so they are neither copied nor reference counted. A read of only that partition also
//! keeps the source on the stack, and allocates a [`Scan`] only if it has to suspend.

mod batches;
mod consumer;
mod partition;
mod point_read;
mod progress;
mod scan;
mod start;

use std::mem::ManuallyDrop;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

pub(crate) use self::consumer::Consumer;
use self::progress::ScanProgress;
use super::batch::BlockCounts;
use super::blocks::{BlockList, PinnedAccess, PinnedBlocks};
use super::candidates::Candidates;
use super::command::{Budget, PartitionProgress, Partitions, ReadCommand, ReadStatus};
use super::merge::RowMerger;
use super::partitions::PartitionScanner;
use super::pending::PendingFiles;
use super::ranked::RankedSearch;
use super::source::SourceAccess;
use crate::engine::TableView;
use crate::error::Result;
use crate::index::{ReadAccess, Suspend};
use crate::metrics::Metrics;
use crate::model::{Deletion, PartitionBound, PartitionKey, PositionRange, ReadTime};
use crate::sstable::{Admission, BlockCache, CacheAccess};

/// The work of looking up one candidate partition or row, in the units of a [`Budget`].
const CANDIDATE_WORK_UNITS: u64 = 8;

/// Engine resources used by a read.
pub(crate) struct ReadContext<'a> {
    pub(crate) cache: &'a BlockCache,
    pub(crate) metrics: &'a Metrics,
    pub(crate) time: ReadTime,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(crate) injected_fault: Option<crate::options::InjectedFault>,
}

/// A resumable, budgeted iterator over the data that a [`ReadCommand`] selects.
#[derive(Default)]
pub(crate) struct UnfilteredIterator {
    state: ScanState,
    pinned: PinnedBlocks,
}

/// The position of an iterator. A ranked search nests one inside another.
#[derive(Default)]
pub(super) struct ScanState {
    pub(super) progress: ScanProgress,
    /// Present while the iterator is suspended.
    scan: ManuallyDrop<Option<Box<Scan>>>,
    /// Present if the scan visits only candidates.
    candidates: ManuallyDrop<Option<Box<Candidates>>>,
}

/// The compiler would otherwise repeat the large drop code of these fields in every codegen unit
/// that holds a read, which adds half a megabyte to a program.
impl Drop for ScanState {
    #[inline(never)]
    fn drop(&mut self) {
        *self.scan = None;
        *self.candidates = None;
    }
}

/// The open sources of one table snapshot.
struct Scan {
    view: Arc<TableView>,
    partitions: PartitionScanner,
    merger: RowMerger,
    /// Present throughout a partition of which some files were not opened at once.
    pending_files: Option<PendingFiles>,
    stage: ScanStage,
    /// For listed keys, the index of the current one.
    key_index: usize,
    /// For a range, the bound at which the scan started.
    start: PartitionBound,
    /// Becomes [`Admission::Scan`] when a range read without candidates first yields.
    admission: Admission,
}

enum ScanStage {
    /// Running the ranked search that determines the candidates.
    Ranking(Box<RankedSearch>),
    /// Selecting the sources of the key at `key_index`, or of the next candidate in a range.
    Selecting,
    /// Positioning the sources on the next partition.
    Seeking,
    Reading(SliceCursor),
}

/// The position among the slices of a partition. The sources track the position within a slice.
#[derive(Default)]
struct SliceCursor {
    is_header_consumed: bool,
    /// Index of the current slice, in read order.
    index: usize,
    is_in_slice: bool,
    /// With candidates, the progress up to the end of the last one.
    visited: Option<PartitionProgress>,
    /// The open range deletion.
    open_deletion: Deletion,
    /// The items passed under a deletion since the sources last tried to seek past one.
    covered_items: u32,
    /// The items to read one by one before the next attempt at a batch.
    items_before_batch: u32,
}

impl SliceCursor {
    /// Returns the current slice.
    #[inline]
    fn slice<'c>(&self, command: &'c ReadCommand) -> &'c PositionRange {
        let slices = &command.slices;
        &slices[if command.reversed { slices.len() - 1 - self.index } else { self.index }]
    }
}

impl UnfilteredIterator {
    /// Creates an iterator that starts after the `consumed` part of the partition `key`.
    pub(crate) fn resume(key: PartitionKey, consumed: PartitionProgress) -> UnfilteredIterator {
        let mut iterator = UnfilteredIterator::default();
        iterator.state.progress.key = Some(key);
        iterator.state.progress.consumed = Some(consumed);
        iterator
    }

    /// Sets the part of the current partition that the next run skips. Without this, a run that
    /// ended inside a partition is followed by one that rereads the partition from its start.
    pub(crate) fn skip(&mut self, consumed: PartitionProgress) {
        debug_assert!(!self.is_suspended());
        self.state.progress.consumed = Some(consumed);
    }

    /// Makes the read end with [`ReadStatus::Stopped`] after at most about `units` more work.
    pub(crate) fn limit_work(&mut self, units: u64) {
        let remaining = &mut self.state.progress.work_remaining;
        *remaining = units.min(*remaining);
    }

    /// Returns how far the read has come, if it has ended at its work limit.
    pub(crate) fn paused_at(&self) -> Option<(&PartitionKey, &PartitionProgress)> {
        let ScanProgress { key, consumed, is_paused, .. } = &self.state.progress;
        if !*is_paused {
            return None;
        }
        key.as_ref().zip(consumed.as_ref())
    }

    /// Returns whether the last run yielded or needs blocks.
    pub(crate) fn is_suspended(&self) -> bool {
        self.state.scan.is_some()
    }

    /// Returns how far the read has come.
    #[inline]
    pub(crate) fn progress(&self) -> &ScanProgress {
        &self.state.progress
    }

    /// Returns the column blocks that the most recent scan has visited.
    #[inline]
    pub(crate) fn block_counts(&self) -> BlockCounts {
        self.state.progress.column_scan.as_ref().map(|scan| scan.block_counts()).unwrap_or_default()
    }

    /// Reads and pins the blocks that the iterator is waiting for. Blocks on disk I/O.
    pub(crate) fn fetch(&mut self, list: BlockList, cache: &BlockCache) -> Result<()> {
        self.pinned.fetch(list, cache)
    }

    /// Returns the snapshot for the next run: the retained one if suspended, else the current one.
    ///
    /// The current snapshot is borrowed, since all cores contend on its reference count.
    #[inline]
    pub(crate) fn view(&self, current: &ArcSwap<TableView>) -> Guard<Arc<TableView>> {
        match &*self.state.scan {
            Some(scan) => Guard::from_inner(scan.view.clone()),
            None => current.load(),
        }
    }

    /// Feeds `consumer` until the budget is exhausted, blocks are missing, or the read ends. `view`
    /// must come from [`UnfilteredIterator::view`].
    pub(crate) fn run(
        &mut self,
        view: &Arc<TableView>,
        command: &ReadCommand,
        consumer: &mut impl Consumer,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> Result<ReadStatus> {
        let usual = self.state.scan.as_ref().map_or(Admission::Lookup, |scan| scan.admission);
        let admission = if command.bypass_cache { Admission::Bypass } else { usual };
        let cache = CacheAccess::for_read(context.cache, admission, &command.columns);
        let blocks = PinnedAccess { pinned: &self.pinned, cache };
        #[cfg(any(test, feature = "fault-injection"))]
        {
            self.state.progress.injected_fault = context.injected_fault;
        }
        let mut missing = BlockList::default();
        let tombstones = consumer.tombstones().total;
        let sources = SourceAccess { blocks: &blocks, missing: &mut missing };
        let access = &mut ReadAccess { view, sources, budget, has_advanced: false };
        let outcome = self.state.run(command, consumer, context.metrics, access);
        context.metrics.read_tombstones.add(consumer.tombstones().total - tombstones);
        // A step may need several blocks at once, so they stay pinned until it succeeds.
        if access.has_advanced || !matches!(outcome, Err(Suspend::NeedsBlocks)) {
            self.pinned.clear();
        }
        if !is_suspension(&outcome) {
            self.pinned.release_memory();
        }
        let status = match outcome {
            Ok(status) => return Ok(status),
            Err(Suspend::Failed(error)) => return Err(error),
            Err(Suspend::Yield) => {
                self.state.detect_scan(command);
                ReadStatus::Yield
            }
            Err(Suspend::NeedsBlocks) => {
                missing.set_reader(admission, usual == Admission::Scan);
                ReadStatus::NeedsBlocks(missing)
            }
        };
        if let Some(scan) = &mut *self.state.scan
            && let ScanStage::Ranking(search) = &mut scan.stage
        {
            search.reserve(context.cache.searches())?;
        }
        Ok(status)
    }
}

/// Returns whether a run that has this outcome must be resumed.
#[inline]
fn is_suspension<T>(outcome: &Result<T, Suspend>) -> bool {
    matches!(outcome, Err(Suspend::NeedsBlocks | Suspend::Yield))
}

impl ScanState {
    /// Creates the state of a scan that visits only `candidates`, if given.
    pub(super) fn with_candidates(candidates: Option<Candidates>) -> ScanState {
        let mut state = ScanState::default();
        *state.candidates = candidates.map(Box::new);
        state
    }

    /// Applies the cache policy of scans if the read visits every partition of a range.
    fn detect_scan(&mut self, command: &ReadCommand) {
        if let (Some(scan), None) = (&mut *self.scan, &*self.candidates)
            && matches!(command.partitions, Partitions::Range { .. })
            && !matches!(scan.stage, ScanStage::Ranking(_))
        {
            scan.admission = Admission::Scan;
        }
    }

    #[inline]
    pub(super) fn run(
        &mut self,
        command: &ReadCommand,
        consumer: &mut impl Consumer,
        metrics: &Metrics,
        outer: &mut ReadAccess<'_>,
    ) -> Result<ReadStatus, Suspend> {
        let sources = SourceAccess { blocks: outer.sources.blocks, missing: outer.sources.missing };
        let access = ReadAccess { sources, budget: outer.budget, ..*outer };
        let ScanState { progress, candidates, scan } = self;
        let mut driver = ScanDriver { command, consumer, metrics, access, progress, candidates };
        let outcome = match &mut **scan {
            Some(scan) => driver.scan(scan),
            None => driver.start(scan),
        };
        outer.has_advanced = driver.access.has_advanced;
        if let Some(scan) = &*self.scan {
            self.progress.observe_log_position(scan.partitions.newest_log_position);
            self.progress.sstable_count = scan.partitions.sstable_count();
            if !is_suspension(&outcome) {
                if let Some(column_scan) = &self.progress.column_scan {
                    let BlockCounts { scanned, skipped, .. } = column_scan.block_counts();
                    metrics.column_blocks_scanned.add(scanned);
                    metrics.column_blocks_skipped.add(skipped);
                }
                *self.scan = None;
                *self.candidates = None;
            }
        }
        outcome
    }
}

impl Scan {
    fn new(view: &Arc<TableView>, stage: ScanStage) -> Box<Scan> {
        Box::new(Scan {
            view: view.clone(),
            partitions: PartitionScanner::default(),
            merger: RowMerger::default(),
            pending_files: None,
            stage,
            key_index: 0,
            start: PartitionBound::Min,
            admission: Admission::Lookup,
        })
    }
}

/// The borrowed state of one run.
struct ScanDriver<'a, C> {
    command: &'a ReadCommand,
    consumer: &'a mut C,
    metrics: &'a Metrics,
    access: ReadAccess<'a>,
    progress: &'a mut ScanProgress,
    candidates: &'a mut Option<Box<Candidates>>,
}
