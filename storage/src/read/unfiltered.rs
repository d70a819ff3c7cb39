//! The storage iterator: a table's partitions, rows and range tombstone markers, merged across
//! memtables and SSTables but not filtered.
//!
//! The iterator pushes borrowed items into a [`Consumer`]. It holds one row per source, however
//! wide the partition is.
//!
//! Two optimizations serve the common case of a partition with a single source. Its rows bypass the
//! merge, so they are neither copied nor reference counted. A read of only that partition also
//! keeps the source on the stack, and allocates a [`Scan`] only if it has to suspend.

use std::mem::ManuallyDrop;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use helenus_platform::runtime::block_in_place;
use smallvec::SmallVec;

use super::batch::{
    BatchLimit, BlockCounts, ColumnScan, REJECTED_ROWS_PER_UNIT, RowBatch, RowCounts,
    SCAN_BYTES_PER_UNIT, UnfilteredRow,
};
use super::blocks::{BlockList, PinnedAccess, PinnedBlocks};
use super::candidates::Candidates;
use super::command::{Budget, Flow, PartitionProgress, Partitions, ReadCommand, ReadStatus};
use super::filter::RowSelection;
use super::merge::{BatchRequest, RowMerger};
use super::merged_batch::MergedBatch;
use super::partition_rows::{MergedRows, PartitionRows};
use super::partitions::PartitionScanner;
use super::pending::{LazyMerge, PendingFiles};
use super::ranked::RankedSearch;
use super::selection::PartitionSelector;
use super::source::{MergeSource, SeekStatus, SourceAccess, SourceItem};
use super::tombstones::{Marker, TombstoneCount};
use crate::engine::{TableView, UnreadableSsTable};
use crate::error::Result;
use crate::index::{IndexSearch, ReadAccess, Suspend};
use crate::metrics::Metrics;
use crate::model::{
    Deletion, LARGE_ROW_BYTES, LogPosition, PartitionBound, PartitionHeader, PartitionKey,
    PositionRange, ReadTime, RowRef, Slice, UnfilteredRef,
};
use crate::sstable::{Admission, BlockCache, CacheAccess};

/// The work of looking up one candidate partition or row, in the units of a [`Budget`].
const CANDIDATE_WORK_UNITS: u64 = 8;
/// The work of a read after which its index search stops guessing.
const GUESS_WORK_MAX: u64 = 50_000;
/// The items under a deletion after which sources seek past it. Walking fewer is cheaper.
const COVERED_ITEMS_BEFORE_SEEK: u32 = 8;
/// A listed partition is read by rows for this many items, which take as long as changing to columns.
const ITEMS_BEFORE_FIRST_BATCH: u32 = 48;
/// The same, after a merge of batches has found a marker or a large row first.
const ITEMS_BEFORE_NEXT_BATCH: u32 = 4;

/// Receives the items of an [`UnfilteredIterator`], in read order.
///
/// The consumer applies the command's column selection and row limits. Returning
/// [`Flow::NextPartition`] leads to `end_partition`, while [`Flow::Stop`] ends the read at once.
pub(crate) trait Consumer {
    /// Starts a partition. `is_resumed` is set if an earlier page ended inside it.
    fn partition(&mut self, header: &PartitionHeader, is_resumed: bool) -> Result<Flow>;

    /// Receives a row with all its versions merged.
    fn row(&mut self, header: &PartitionHeader, row: UnfilteredRow<'_>) -> Result<Flow>;

    /// Returns how to read column blocks, or `None` if they should be converted to rows.
    fn column_scan(&mut self) -> Option<ColumnScan>;

    /// Returns whether [`Consumer::column_scan`] applies to listed partitions too.
    fn scans_listed_partitions(&self) -> bool {
        false
    }

    /// Receives live rows of the current partition that no other source or deletion changes.
    /// `header` is `None` if they are [whole partitions](RowBatch::has_whole_partitions) instead.
    fn batch(&mut self, header: Option<&PartitionHeader>, batch: &RowBatch<'_>) -> Result<Flow>;

    /// Receives a marker. It may be shadowed by the partition deletion, or change nothing.
    fn marker(&mut self, header: &PartitionHeader, marker: Marker<'_>) -> Result<Flow>;

    /// Ends the partition.
    fn end_partition(&mut self, header: &PartitionHeader) -> Flow;

    /// Ends the read at its work limit, instead of `end_partition`. If no source has the partition,
    /// `header` is empty and was not passed to `partition`. [`Flow::Stop`] means that the consumer
    /// has ended the read for a reason of its own.
    fn pause(&mut self, header: &PartitionHeader, progress: &PartitionProgress) -> Result<Flow>;

    /// Returns the tombstones scanned so far.
    fn tombstones(&self) -> TombstoneCount;
}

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

/// The state that outlives a [`Scan`], and from which the next one starts.
pub(crate) struct ScanProgress {
    /// The current or most recent partition.
    pub(super) key: Option<PartitionKey>,
    /// The part of that partition to skip, or `None` to read it from the start.
    pub(super) consumed: Option<PartitionProgress>,
    /// The newest log position of any memtable partition visited.
    pub(crate) newest_log_position: LogPosition,
    /// The number of SSTables accessed.
    pub(crate) sstable_count: usize,
    /// The work after which the read pauses, in the units of a [`Budget`]. Unlike a budget, it
    /// counts only merged items, so that replicas with equal data tend to pause at the same one.
    work_remaining: u64,
    /// An index search may guess while more work than this remains.
    guess_work_min: u64,
    /// Whether the read has ended at `consumed` because no work remained.
    is_paused: bool,
    /// Set if the read may use batches.
    column_scan: Option<Arc<ColumnScan>>,
    #[cfg(any(test, feature = "fault-injection"))]
    injected_fault: Option<crate::options::InjectedFault>,
}

impl Default for ScanProgress {
    fn default() -> ScanProgress {
        ScanProgress {
            key: None,
            consumed: None,
            newest_log_position: LogPosition::START,
            sstable_count: 0,
            work_remaining: u64::MAX,
            guess_work_min: u64::MAX,
            is_paused: false,
            column_scan: None,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: None,
        }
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

impl ScanProgress {
    /// Moves to `key`, preserving `consumed` if an earlier page ended in that partition.
    #[inline(always)]
    fn enter_partition(&mut self, key: &PartitionKey) {
        match &mut self.key {
            Some(current) if current == key => return,
            Some(current) => current.clone_from(key),
            None => self.key = Some(key.clone()),
        }
        self.consumed = None;
    }

    #[inline(always)]
    fn spend_work(&mut self, units: u64) {
        self.work_remaining = self.work_remaining.saturating_sub(units);
    }

    fn may_guess(&self) -> bool {
        self.work_remaining > self.guess_work_min
    }

    fn observe_log_position(&mut self, position: LogPosition) {
        self.newest_log_position = self.newest_log_position.max(position);
    }

    fn is_partition_complete(&self) -> bool {
        matches!(self.consumed, Some(PartitionProgress::Complete))
    }

    /// Returns the index of the first key to read. It is past the end if the most recent partition
    /// is not listed.
    fn first_key_index(&self, keys: &[PartitionKey]) -> usize {
        let Some(current) = &self.key else { return 0 };
        let index = keys.iter().position(|key| key == current);
        index.map_or(keys.len(), |index| index + usize::from(self.is_partition_complete()))
    }

    /// Returns the first bound to read in a range that begins at `start`.
    fn first_bound(&self, start: &PartitionBound) -> PartitionBound {
        match &self.key {
            None => start.clone(),
            Some(key) if self.is_partition_complete() => PartitionBound::AfterKey(key.clone()),
            Some(key) => PartitionBound::AtKey(key.clone()),
        }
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

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Starts reading, and stores the scan in `scan_slot` if one is needed.
    fn start(&mut self, scan_slot: &mut Option<Box<Scan>>) -> Result<ReadStatus, Suspend> {
        let view = self.access.view;
        let command = self.command;
        view.check_complete(&command.partitions)?;
        self.progress.is_paused = false;
        let key_index = self.progress.first_key_index(command.partitions.keys());
        if (self.candidates.is_some() || !matches!(command.selection, RowSelection::All))
            && let Some(stage) = self.start_selection()?
        {
            let scan = scan_slot.insert(Scan::new(view, stage));
            scan.key_index = key_index;
            return self.scan(scan);
        }
        let is_range = matches!(command.partitions, Partitions::Range { .. });
        let may_batch = is_range || self.consumer.scans_listed_partitions();
        if may_batch {
            self.start_column_scan();
        }
        let scan = match &command.partitions {
            Partitions::Single(key) if key_index == 0 && !may_batch => {
                let mut sources = SmallVec::<MergeSource, 1>::new();
                let add = |source| sources.push(source);
                let pending_files = self.select_sources(key, add)?;
                if sources.len() <= 1 && pending_files.is_none() {
                    self.metrics.reads_fast.add(1);
                    let Some(source) = sources.pop() else { return Ok(ReadStatus::Done) };
                    return self.point_read(key, source, scan_slot);
                }
                self.progress.enter_partition(key);
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Seeking));
                scan.partitions.sources = sources.into_vec();
                scan.pending_files = pending_files.map(PendingFiles::starting_at);
                scan.partitions.begin_lookup();
                scan
            }
            Partitions::Single(_) | Partitions::Many(_) => {
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Selecting));
                scan.key_index = key_index;
                scan
            }
            Partitions::Range { start, end } => {
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Seeking));
                scan.start = self.progress.first_bound(start);
                scan.partitions.begin_range(view, &scan.start, end, command, self.metrics);
                scan.partitions.column_scan.clone_from(&self.progress.column_scan);
                scan
            }
        };
        self.scan(scan)
    }

    #[inline(never)]
    fn start_column_scan(&mut self) {
        let scan = self.consumer.column_scan();
        #[cfg(any(test, feature = "fault-injection"))]
        let scan = scan.map(|mut scan| {
            scan.injected_fault = self.progress.injected_fault;
            scan
        });
        self.progress.column_scan = scan.map(Arc::new);
    }

    /// See [`PartitionSelector::select`].
    #[inline]
    fn select_sources(
        &self,
        key: &PartitionKey,
        add: impl FnMut(MergeSource),
    ) -> Result<Option<usize>> {
        let start: &[u8] = match &self.progress.consumed {
            Some(PartitionProgress::UpTo(bound)) if self.progress.key.as_ref() == Some(key) => {
                bound
            }
            _ => self.command.first_position().unwrap_or_default(),
        };
        self.selector(key).select(start, self.access.sources.blocks, add)
    }

    #[inline]
    fn selector<'s>(&self, key: &'s PartitionKey) -> PartitionSelector<'s>
    where
        'a: 's,
    {
        PartitionSelector {
            view: self.access.view,
            key,
            command: self.command,
            metrics: self.metrics,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: self.progress.injected_fault,
        }
    }

    /// Determines the candidates of the command's selection. Returns the first stage of visiting
    /// them, or `None` if the read must scan.
    fn start_selection(&mut self) -> Result<Option<ScanStage>> {
        let view = self.access.view;
        let command = self.command;
        let metrics = self.metrics;
        let mut stage = ScanStage::Selecting;
        match &command.selection {
            RowSelection::All => {}
            RowSelection::Listed(list) => {
                *self.candidates = Some(Box::new(Candidates::Listed(list.clone())));
            }
            RowSelection::Filter(filter) => match filter.ranking() {
                Some(query) => {
                    let search = RankedSearch::new(view, command, filter, query, metrics)?;
                    stage = ScanStage::Ranking(Box::new(search));
                }
                None => {
                    let search = IndexSearch::new(view, command, filter.lookups(), metrics);
                    let Some(search) = search else { return Ok(None) };
                    *self.candidates = Some(Box::new(Candidates::Index(search)));
                    // The next page starts the search anew. If guesses could use up the work of
                    // this one, no page would get to the exact matches.
                    let work = self.progress.work_remaining;
                    self.progress.guess_work_min = work - GUESS_WORK_MAX.min(work / 2);
                }
            },
        }
        // An unreadable SSTable proposes no candidates.
        let is_unreadable = |file: &&Arc<UnreadableSsTable>| match &command.partitions {
            Partitions::Range { start, end } => file.overlaps(start, end),
            partitions => partitions.keys().iter().any(|key| file.may_contain(key.token)),
        };
        view.unreadable.iter().find(is_unreadable).map_or(Ok(Some(stage)), |file| Err(file.error()))
    }

    /// Returns the next partition to open, or `None` at the end of the read.
    fn next_key(&mut self, key_index: &mut usize) -> Result<Option<PartitionKey>, Suspend> {
        let partitions = &self.command.partitions;
        let Some(candidates) = self.candidates else {
            return Ok(partitions.keys().get(*key_index).cloned());
        };
        candidates.allow_guesses(self.progress.may_guess());
        let access = &mut self.access;
        if let Partitions::Range { start, end } = partitions {
            return candidates.next_partition(&self.progress.first_bound(start), end, access);
        }
        while let Some(key) = partitions.keys().get(*key_index) {
            let start = PartitionBound::AtKey(key.clone());
            let end = PartitionBound::AfterKey(key.clone());
            if let Some(key) = candidates.next_partition(&start, &end, access)? {
                return Ok(Some(key));
            }
            *key_index += 1;
        }
        Ok(None)
    }

    /// Reads a partition that only `source` may contain, creating a scan only to suspend.
    #[inline]
    fn point_read(
        &mut self,
        key: &PartitionKey,
        mut source: MergeSource,
        scan_slot: &mut Option<Box<Scan>>,
    ) -> Result<ReadStatus, Suspend> {
        self.progress.sstable_count = usize::from(source.sstable().is_some());
        let status = source.seek(key, Some(self.command), &mut self.access.sources)?;
        let (stage, reason) = match status {
            SeekStatus::Absent => return Ok(ReadStatus::Done),
            SeekStatus::NeedsBlocks => {
                self.progress.enter_partition(key);
                (ScanStage::Seeking, Suspend::NeedsBlocks)
            }
            SeekStatus::Found => {
                self.access.budget.spend_row(0);
                self.progress.enter_partition(key);
                self.progress.observe_log_position(source.newest_log_position());
                let mut slices = SliceCursor::default();
                match self.read_source(&mut source, &mut slices) {
                    Ok(status) => return Ok(status.unwrap_or(ReadStatus::Done)),
                    Err(failure @ Suspend::Failed(_)) => return Err(failure),
                    Err(reason) => (ScanStage::Reading(slices), reason),
                }
            }
        };
        let scan = scan_slot.insert(Scan::new(self.access.view, stage));
        scan.partitions.begin_single_source_lookup(source);
        Err(reason)
    }

    fn scan(&mut self, scan: &mut Scan) -> Result<ReadStatus, Suspend> {
        let command = self.command;
        loop {
            match &mut scan.stage {
                ScanStage::Ranking(search) => {
                    let rows = search.run(self.metrics, &mut self.access)?;
                    *self.candidates = Some(Box::new(rows));
                    self.progress.observe_log_position(search.newest_log_position);
                    scan.stage = ScanStage::Selecting;
                    continue;
                }
                ScanStage::Selecting => {
                    let Some(key) = &self.next_key(&mut scan.key_index)? else {
                        return Ok(ReadStatus::Done);
                    };
                    scan.partitions.end_lookup();
                    let sources = &mut scan.partitions.sources;
                    let add = |source| sources.push(source);
                    let pending_files = self.select_sources(key, add)?;
                    scan.pending_files = pending_files.map(PendingFiles::starting_at);
                    scan.partitions.begin_lookup();
                    self.progress.enter_partition(key);
                    scan.stage = ScanStage::Seeking;
                    continue;
                }
                ScanStage::Seeking => match self.seek(scan)? {
                    SeekStatus::NeedsBlocks => return Err(Suspend::NeedsBlocks),
                    SeekStatus::Found => {
                        self.progress.enter_partition(&scan.partitions.header()?.key);
                        let items_before_batch =
                            if self.is_range_scan() { 0 } else { ITEMS_BEFORE_FIRST_BATCH };
                        scan.stage = ScanStage::Reading(SliceCursor {
                            items_before_batch,
                            ..SliceCursor::default()
                        });
                        continue;
                    }
                    SeekStatus::Absent => {
                        self.progress.consumed = Some(PartitionProgress::Complete);
                        if self.is_range_scan() {
                            return Ok(ReadStatus::Done);
                        }
                        if self.is_pause_due_after_partition()
                            && let Some(key) = self.progress.key.clone()
                        {
                            let header =
                                PartitionHeader { key, deletion: Deletion::NONE, static_row: None };
                            return self.pause(&header, PartitionProgress::Complete);
                        }
                    }
                },
                ScanStage::Reading(slices) => {
                    let is_merging =
                        self.progress.column_scan.as_ref().is_some_and(|scan| scan.is_merging);
                    let mut flow = None;
                    if is_merging && !slices.is_header_consumed {
                        flow = self.read_whole_partitions(&mut scan.partitions)?;
                    }
                    let status = match (flow, scan.partitions.only_participant()) {
                        (Some(flow), _) => (flow == Flow::Stop).then_some(ReadStatus::Stopped),
                        (None, Some(source)) if scan.pending_files.is_none() && !is_merging => {
                            self.read_source(source, slices)?
                        }
                        (None, _) => {
                            let pending = scan.pending_files.as_mut();
                            self.read_merged(
                                &mut scan.partitions,
                                &mut scan.merger,
                                pending,
                                slices,
                            )?
                        }
                    };
                    if let Some(status) = status {
                        return Ok(status);
                    }
                    scan.partitions.skip_partition();
                }
            }
            // The partition is complete or absent.
            self.access.has_advanced = true;
            scan.key_index += 1;
            scan.stage = match command.partitions {
                Partitions::Single(_) => return Ok(ReadStatus::Done),
                _ if self.is_range_scan() => ScanStage::Seeking,
                _ => ScanStage::Selecting,
            };
            if self.access.budget.is_exhausted() {
                return Err(Suspend::Yield);
            }
        }
    }

    /// Returns whether the sources are iterated, rather than searched for each key.
    fn is_range_scan(&self) -> bool {
        matches!(self.command.partitions, Partitions::Range { .. }) && self.candidates.is_none()
    }

    fn seek(&mut self, scan: &mut Scan) -> Result<SeekStatus> {
        self.access.budget.spend_row(0);
        match &self.command.partitions {
            Partitions::Range { end, .. } if self.is_range_scan() => {
                scan.partitions.open_next(&scan.start, end, &mut self.access.sources)
            }
            _ => {
                let Some(key) = &self.progress.key else { return Ok(SeekStatus::Absent) };
                let access = &mut self.access.sources;
                let status =
                    scan.partitions.open_partition(key, self.command, access, self.metrics)?;
                if status == SeekStatus::Absent && scan.pending_files.is_some() {
                    scan.partitions.enter_empty_partition(key);
                    return Ok(SeekStatus::Found);
                }
                Ok(status)
            }
        }
    }

    #[inline]
    fn read_source(
        &mut self,
        source: &mut MergeSource,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let Some(header) = &source.partition else { return Ok(None) };
        self.read_partition(header, &mut source.cursor, slices)
    }

    fn read_merged(
        &mut self,
        partitions: &mut PartitionScanner,
        merger: &mut RowMerger,
        pending: Option<&mut PendingFiles>,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let Some(header) = partitions.header_mut().take() else { return Ok(None) };
        merger.set_partition_deletion(header.deletion);
        merger.yield_shadowed_items();
        let lazy =
            pending.map(|files| LazyMerge::new(files, self.selector(&header.key), header.deletion));
        let status =
            self.read_partition(&header, &mut MergedRows { partitions, merger, lazy }, slices);
        // The slot differs from the one above if files have joined the merge.
        *partitions.header_mut() = Some(header);
        status
    }

    /// Feeds the rest of a partition to the consumer. Returns `None` if the read continues with the
    /// next partition.
    fn read_partition(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
    ) -> Result<Option<ReadStatus>, Suspend> {
        let mut flow = Flow::Continue;
        if !std::mem::replace(&mut slices.is_header_consumed, true) {
            self.access.has_advanced = true;
            flow = self.consumer.partition(header, self.progress.consumed.is_some())?;
            if flow == Flow::Continue && self.exceeds_tombstone_limit() {
                return Ok(Some(ReadStatus::TombstoneLimit));
            }
        }
        let has_candidates = self.candidates.is_some();
        while flow == Flow::Continue {
            if !slices.is_in_slice && !self.begin_slice(&header.key, rows, slices)? {
                break;
            }
            if self.progress.column_scan.is_some() {
                if let Some(batch_flow) = self.read_batch(header, rows, slices)? {
                    flow = batch_flow;
                    if slices.covered_items >= COVERED_ITEMS_BEFORE_SEEK {
                        slices.covered_items = 0;
                        rows.skip_shadowed(slices.slice(self.command));
                    }
                    if flow == Flow::Continue && self.access.budget.is_exhausted() {
                        return Err(Suspend::Yield);
                    }
                    continue;
                }
                if !self.access.sources.missing.is_empty() {
                    return Err(Suspend::NeedsBlocks);
                }
            }
            let (item, is_last) = match rows.next(&mut self.access.sources)? {
                SourceItem::Item(item) => (item, false),
                SourceItem::Last(item) => {
                    (item, !has_candidates && slices.index + 1 == self.command.slices.len())
                }
                SourceItem::NeedsBlocks => return Err(Suspend::NeedsBlocks),
                SourceItem::End => {
                    // Otherwise a run of empty slices would keep all their blocks pinned.
                    self.access.has_advanced = true;
                    slices.index += usize::from(!has_candidates);
                    slices.is_in_slice = false;
                    if let Some(visited) = &slices.visited {
                        self.progress.spend_work(CANDIDATE_WORK_UNITS);
                        if self.progress.work_remaining == 0 {
                            return self.pause(header, visited.clone()).map(Some);
                        }
                    }
                    continue;
                }
            };
            self.access.has_advanced = true;
            flow = self.consume(header, item, is_last, slices)?;
            if flow != Flow::Continue {
                break;
            }
            if self.exceeds_tombstone_limit() {
                return Ok(Some(ReadStatus::TombstoneLimit));
            }
            if self.progress.work_remaining == 0
                && let Some(progress) = self.progress_after(item)
            {
                return self.pause(header, progress).map(Some);
            }
            if is_last {
                break;
            }
            if slices.covered_items >= COVERED_ITEMS_BEFORE_SEEK {
                slices.covered_items = 0;
                rows.skip_shadowed(slices.slice(self.command));
            }
            if self.access.budget.is_exhausted() {
                return Err(Suspend::Yield);
            }
        }
        if flow != Flow::Stop {
            if self.is_pause_due_after_partition() && !self.exceeds_tombstone_limit() {
                return self.pause(header, PartitionProgress::Complete).map(Some);
            }
            self.progress.consumed = Some(PartitionProgress::Complete);
            flow = self.consumer.end_partition(header);
        }
        Ok(match flow {
            Flow::Stop => Some(ReadStatus::Stopped),
            _ => self.exceeds_tombstone_limit().then_some(ReadStatus::TombstoneLimit),
        })
    }

    /// Returns the largest batch after which the read need neither pause nor fail. The row at which
    /// it does is thus read alone.
    fn batch_limit(&mut self) -> BatchLimit {
        let scan = self.progress.column_scan.as_ref();
        let units = scan.map_or(0, |scan| scan.take_block_work());
        let scanned = self.consumer.tombstones().max;
        let threshold = scan.and_then(|scan| scan.tombstone_threshold).filter(|it| scanned <= *it);
        let tombstones_max = self.command.tombstones_max.min(threshold.unwrap_or(u64::MAX));
        self.access.budget.spend(units.saturating_mul(SCAN_BYTES_PER_UNIT / 64));
        self.progress.spend_work(units);
        // A row and its partition take one unit each.
        let work_rows = self.progress.work_remaining.saturating_sub(1) / 2;
        BatchLimit {
            rows: BatchLimit::rows_for(*self.access.budget).min(work_rows) as usize,
            tombstones: tombstones_max.saturating_sub(scanned),
        }
    }

    /// Passes the next rows of a slice to the consumer, if they form a batch.
    #[inline(never)]
    fn read_batch(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
    ) -> Result<Option<Flow>> {
        let limit = self.batch_limit();
        let Some(scan) = &self.progress.column_scan else { return Ok(None) };
        if scan.is_merging {
            return self.read_merged_batch(header, rows, slices, limit);
        }
        if !header.deletion.is_none() || !slices.open_deletion.is_none() {
            return Ok(None);
        }
        let Some(batch) = rows.next_batch(&mut self.access.sources, limit)? else {
            return Ok(None);
        };
        scan.record_batch(RowCounts {
            by_columns: batch.row_count() as u64,
            ..RowCounts::default()
        });
        self.access.has_advanced = true;
        self.access.budget.spend(batch.cost());
        self.progress.spend_work(batch.row_count() as u64);
        self.consumer.batch(Some(header), &batch).map(Some)
    }

    fn read_merged_batch(
        &mut self,
        header: &PartitionHeader,
        rows: &mut impl PartitionRows,
        slices: &mut SliceCursor,
        limit: BatchLimit,
    ) -> Result<Option<Flow>> {
        if slices.items_before_batch > 0 {
            slices.items_before_batch -= 1;
            return Ok(None);
        }
        let Some(scan) = &self.progress.column_scan.clone() else { return Ok(None) };
        let end = scan.end.as_ref().filter(|end| end.partition == header.key);
        let end = end.map(|end| end.position.as_bytes());
        let request =
            BatchRequest { scan, key: &header.key, slice: slices.slice(self.command), end, limit };
        let Some(merged) = rows.merge_batch(&mut self.access.sources, request)? else {
            if self.access.sources.missing.is_empty() {
                slices.items_before_batch = ITEMS_BEFORE_NEXT_BATCH;
            }
            return Ok(None);
        };
        slices.covered_items += merged.rows.totals.covered_rows;
        self.consume_merged(scan, Some(header), merged).map(Some)
    }

    /// Passes the current partition and the next ones to the consumer, if they form a batch.
    #[inline(never)]
    fn read_whole_partitions(&mut self, partitions: &mut PartitionScanner) -> Result<Option<Flow>> {
        let (Some(scan), Partitions::Range { end, .. }, [slice]) =
            (&self.progress.column_scan.clone(), &self.command.partitions, &*self.command.slices)
        else {
            return Ok(None);
        };
        if self.progress.consumed.is_some() || !scan.takes_whole_partitions || slice.is_empty() {
            return Ok(None);
        }
        let limit = self.batch_limit();
        let Some(merged) =
            partitions.merge_partitions(scan, end, slice, &self.access.sources, limit)?
        else {
            return Ok(None);
        };
        self.progress.key.clone_from(&merged.rows.last_key);
        self.progress.consumed = Some(PartitionProgress::Complete);
        self.consume_merged(scan, None, merged).map(Some)
    }

    /// Passes a merged batch to the consumer, and charges for it.
    fn consume_merged(
        &mut self,
        scan: &ColumnScan,
        header: Option<&PartitionHeader>,
        mut merged: MergedBatch<'_>,
    ) -> Result<Flow> {
        let totals = merged.rows.totals;
        scan.record_batch(totals.counts);
        let batch = merged.select()?;
        let dead_rows = (totals.items - batch.row_count()).div_ceil(REJECTED_ROWS_PER_UNIT);
        self.access.has_advanced = true;
        self.access.budget.spend(batch.cost() + (dead_rows + totals.loose_bytes / 64) as u64);
        self.progress.spend_work((totals.items + totals.partitions) as u64);
        self.consumer.batch(header, &batch)
    }

    /// Passes a row or marker to the consumer, and charges for it.
    #[inline(always)]
    fn consume(
        &mut self,
        header: &PartitionHeader,
        item: UnfilteredRef<'_>,
        is_last: bool,
        slices: &mut SliceCursor,
    ) -> Result<Flow> {
        match item {
            UnfilteredRef::Row { position, row } => {
                let row = RowRef::parse(row)?;
                let bytes = row.selected_len(&self.command.columns);
                self.access.budget.spend_row(bytes);
                let size_units = match &self.progress.column_scan {
                    None => bytes as u64 / 64,
                    Some(scan) => {
                        scan.record_unbatched_row();
                        bytes as u64 / SCAN_BYTES_PER_UNIT
                    }
                };
                self.progress.spend_work(1 + size_units);
                let covering = match slices.open_deletion {
                    Deletion::NONE => header.deletion,
                    open_deletion => header.deletion.newer(open_deletion),
                };
                slices.covered_items += u32::from(!covering.is_none());
                let row = UnfilteredRow { position, row, covering, is_last };
                if bytes >= LARGE_ROW_BYTES {
                    return self.consume_large_row(header, row);
                }
                self.consumer.row(header, row)
            }
            UnfilteredRef::Marker { position, before, after } => {
                self.access.budget.spend_row(0);
                self.progress.spend_work(1);
                let opened = if self.command.reversed { before } else { after };
                let closed = std::mem::replace(&mut slices.open_deletion, opened);
                if opened == closed {
                    slices.covered_items += 1;
                } else {
                    slices.covered_items = 0;
                }
                self.consumer.marker(header, Marker { position, closed, opened })
            }
        }
    }

    #[cold]
    #[inline(never)]
    fn consume_large_row(
        &mut self,
        header: &PartitionHeader,
        row: UnfilteredRow<'_>,
    ) -> Result<Flow> {
        self.access.sources.blocks.reserve(row.row.bytes().len())?;
        block_in_place(|| self.consumer.row(header, row))
    }

    /// Returns the progress just after `item`, unless the read resumed there.
    #[cold]
    fn progress_after(&self, item: UnfilteredRef<'_>) -> Option<PartitionProgress> {
        let progress = match item {
            UnfilteredRef::Row { position, .. } => {
                PartitionProgress::after_row(position, self.command.reversed)
            }
            UnfilteredRef::Marker { position, .. } => {
                PartitionProgress::UpTo(Slice::copy(position))
            }
        };
        (self.progress.consumed.as_ref() != Some(&progress)).then_some(progress)
    }

    /// Charges for a partition that is complete or absent. Returns whether to pause before the next.
    #[inline(always)]
    fn is_pause_due_after_partition(&mut self) -> bool {
        self.progress.spend_work(if self.candidates.is_some() { CANDIDATE_WORK_UNITS } else { 1 });
        self.progress.work_remaining == 0
            && !matches!(self.command.partitions, Partitions::Single(_))
    }

    /// Ends the read at its work limit.
    #[cold]
    fn pause(
        &mut self,
        header: &PartitionHeader,
        progress: PartitionProgress,
    ) -> Result<ReadStatus, Suspend> {
        self.progress.is_paused = self.consumer.pause(header, &progress)? != Flow::Stop;
        self.progress.consumed = Some(progress);
        self.progress.work_remaining = u64::MAX;
        Ok(ReadStatus::Stopped)
    }

    /// Starts the unread part of the next slice, or its next candidate. Returns `false` if there is
    /// none.
    #[inline]
    fn begin_slice(
        &mut self,
        key: &PartitionKey,
        rows: &mut impl PartitionRows,
        cursor: &mut SliceCursor,
    ) -> Result<bool, Suspend> {
        let ReadCommand { slices, reversed, .. } = self.command;
        while cursor.index < slices.len() {
            let slice = cursor.slice(self.command);
            let consumed = cursor.visited.as_ref().or(self.progress.consumed.as_ref());
            let mut unread = consumed.map(|consumed| consumed.remaining_slice(slice, *reversed));
            let mut range = unread.as_ref().unwrap_or(slice);
            if let Some(candidates) = self.candidates.as_mut().filter(|_| !range.is_empty()) {
                candidates.allow_guesses(self.progress.may_guess());
                let next = candidates.next_slice(key, range, *reversed, &mut self.access)?;
                let Some(next) = next else {
                    cursor.index += 1;
                    continue;
                };
                let visited = if *reversed { &next.start } else { &next.end };
                cursor.visited = Some(PartitionProgress::UpTo(visited.clone()));
                range = unread.insert(next);
            }
            if !range.is_empty() {
                rows.start_slice(range, *reversed);
                cursor.is_in_slice = true;
                cursor.open_deletion = Deletion::NONE;
                cursor.covered_items = 0;
                return Ok(true);
            }
            cursor.index += 1;
        }
        Ok(false)
    }

    #[inline]
    fn exceeds_tombstone_limit(&self) -> bool {
        self.consumer.tombstones().max > self.command.tombstones_max
    }
}
