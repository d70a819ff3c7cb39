//! Blocking scans of spans in canonical form, which feed export, import and repair digests.
//!
//! A scan may last for hours, so it does not keep one snapshot of the table: between partitions, it
//! moves to the current one. It sees every write that was applied before it started, and one
//! snapshot of each partition. An export is short, and scans pinned sources instead.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use minicbor::{Decode, Encode};

use super::sstable_set::SsTableSet;
use super::{Engine, EngineInner, Table, TableView};
use crate::error::{Error, Result, table_not_found};
use crate::memtable::Memtable;
use crate::model::{
    Cell, ColumnId, ColumnSet, Deletion, DroppedColumns, Entry, LogPosition, PartitionBound,
    PartitionHeader, PositionRange, ReadScope, ReadTime, RowBuilder, RowRef, Slice, SpanBound,
    TableId, TableSpan, TokenRanges, UnfilteredRef, canonical_row, is_permanently_live,
};
use crate::read::{
    BlockList, Budget, PartitionScanner, Partitions, ReadCommand, RowMerger, SeekStatus,
    SourceAccess, SourceItem,
};
use crate::sstable::{BlockingAccess, SsTable};

/// The work between checks of an export or import: about 64 KiB.
pub(super) const STEP_UNITS: u64 = 1024;

/// The times, in seconds since the Unix epoch, that determine the canonical form of scanned data.
///
/// Replicas with equal data and equal options produce equal items, whatever their file layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScanOptions {
    /// Cells that have expired by this time lose their values, as they do in compaction.
    #[n(0)]
    pub now: i64,
    /// Tombstones with an earlier local deletion time are omitted, with the data that they shadow.
    #[n(1)]
    pub gc_before: i64,
    /// Data and tombstones with a lower timestamp, in microseconds, are omitted, and files that
    /// hold nothing else or were written earlier are not read.
    /// Unless this is `i64::MIN`, the scan may include data that
    /// compaction has purged, so its items may be compared but must not be copied.
    #[n(2)]
    pub since: i64,
}

impl ScanOptions {
    /// Keeps all tombstones and the values of expired cells.
    pub const KEEP_ALL: ScanOptions =
        ScanOptions { now: i64::MIN, gc_before: i64::MIN, since: i64::MIN };

    /// Returns a deletion that shadows what `since` omits.
    fn cutoff(&self) -> Deletion {
        self.since.checked_sub(1).map_or(Deletion::NONE, |last| Deletion::new(last, i64::MAX))
    }
}

/// Receives the items of a [`SpanScanner`] in storage order. Shadowed data and the cells of dropped
/// columns are omitted.
pub trait SpanSink {
    /// Starts the part of a partition that lies in the span with index `span`.
    ///
    /// Called once for each span that touches the partition, unless that part has no partition
    /// deletion, static row, row or marker.
    fn partition(&mut self, span: usize, header: &PartitionHeader) -> Result<()>;

    /// Receives an encoded row; see [`RowRef`].
    fn row(&mut self, position: &[u8], row: &[u8]) -> Result<()>;

    /// Receives a range tombstone marker: the open deletion changes from `before` to `after`. A
    /// marker precedes a row at the same position. The last marker of a span may lie at its end.
    fn marker(&mut self, position: &[u8], before: Deletion, after: Deletion) -> Result<()>;

    /// Ends the part that `partition` started. No range tombstone is open.
    fn end_partition(&mut self) -> Result<()>;
}

/// A resumable scan of the merged content of spans. Blocks on disk I/O, uses constant memory and
/// does not populate the block cache.
pub struct SpanScanner {
    inner: Arc<EngineInner>,
    input: ScanInput,
    spans: Vec<TableSpan>,
    /// Index of the current span.
    index: usize,
    /// The sources are open for the spans before this index, which have no gaps between them.
    run_end: usize,
    /// Partitions before this bound have been scanned.
    start: PartitionBound,
    /// The bound up to which the sources are open.
    end: PartitionBound,
    /// The snapshot of the open sources. A strong reference would keep flushed memtables charged to
    /// the memory pool, and so stall writes.
    view: Weak<TableView>,
    /// The table's incomplete ranges when the scan started.
    incomplete: TokenRanges,
    partitions: PartitionScanner,
    merger: RowMerger,
    full_slice: PositionRange,
    current: Option<CurrentSlice>,
    filter: RowFilter,
}

pub(super) enum ScanInput {
    Table(Arc<Table>),
    Pinned(Arc<Table>, PinnedSources),
    /// Sources that belong to no table, with the new id of each column to keep and their own
    /// dropped columns.
    Foreign(PinnedSources, BTreeMap<ColumnId, ColumnId>, DroppedColumns),
}

/// Some of a table's sources. They stay readable after a flush or compaction has replaced them, and
/// the memtables are then no longer charged to the memory pool.
#[derive(Default)]
pub(super) struct PinnedSources {
    pub(super) memtables: Vec<Arc<Memtable>>,
    pub(super) sstables: Vec<Arc<SsTable>>,
}

/// The part of a partition that lies in the current span.
struct CurrentSlice {
    /// In canonical form.
    header: PartitionHeader,
    /// The partition deletion, even if it is omitted from `header`.
    deletion: Deletion,
    is_empty: bool,
    is_started: bool,
    /// The open range deletion in the sources.
    open_deletion: Deletion,
    /// The open range deletion as passed to the sink.
    emitted_deletion: Deletion,
    /// The position up to which the slice is scanned. Only set when the budget ran out there.
    scanned_until: Option<Slice>,
}

/// Converts rows to their canonical form.
struct RowFilter {
    options: ScanOptions,
    dropped_columns: DroppedColumns,
    /// For an import, the new id of each column to keep.
    columns: Option<BTreeMap<ColumnId, ColumnId>>,
    scratch: Vec<u8>,
}

impl Engine {
    /// Starts a scan of the memtables and SSTables of a table. Does not block.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist, or if the spans fail [`TableSpan::validate`].
    pub fn scan(
        &self,
        table: TableId,
        spans: &[TableSpan],
        options: ScanOptions,
    ) -> Result<SpanScanner> {
        let table = self.inner.tables.get(table)?;
        SpanScanner::new(&self.inner, ScanInput::Table(table), spans, options)
    }
}

impl EngineInner {
    /// Returns the table's view, and whether repair may read its incomplete ranges. Until their
    /// cleanup, those may hold data that only a lost tombstone shadowed (see `quarantine`).
    pub(super) fn view_for_repair(&self, table: &Table) -> (Arc<TableView>, bool) {
        let view = table.view.load_full();
        if view.is_withheld {
            return (view, false);
        }
        if view.incomplete.is_empty() {
            return (view, true);
        }
        // The manifest is ahead of the view while a compaction commits.
        let _change_guard = table.lock_view();
        let view = table.view.load_full();
        let state = self.manifest.state();
        let mut ids = view.sstables().iter().map(|file| file.id());
        let is_clean = ids.all(|id| state.cleanup_ranges_in_sstable(table.id, id).is_empty());
        let may_read = is_clean && !view.is_withheld;
        (view, may_read)
    }
}

impl SpanScanner {
    pub(super) fn new(
        inner: &Arc<EngineInner>,
        input: ScanInput,
        spans: &[TableSpan],
        options: ScanOptions,
    ) -> Result<SpanScanner> {
        TableSpan::validate(spans)?;
        let incomplete = match &input {
            ScanInput::Table(table) => table.view.load().incomplete.clone(),
            ScanInput::Pinned(..) | ScanInput::Foreign(..) => TokenRanges::default(),
        };
        let (columns, dropped_columns) = match &input {
            ScanInput::Table(table) | ScanInput::Pinned(table, _) => {
                (None, table.view.load().dropped_columns.purgeable())
            }
            ScanInput::Foreign(_, columns, dropped) => (Some(columns.clone()), dropped.clone()),
        };
        Ok(SpanScanner {
            incomplete,
            inner: inner.clone(),
            input,
            spans: spans.to_vec(),
            index: 0,
            run_end: 0,
            start: PartitionBound::Min,
            end: PartitionBound::Min,
            view: Weak::new(),
            partitions: PartitionScanner::default(),
            merger: RowMerger::default(),
            full_slice: PositionRange::full(),
            current: None,
            filter: RowFilter { options, dropped_columns, columns, scratch: Vec::new() },
        })
    }

    /// Feeds `sink` until `budget` is spent. Returns `true` once all spans have been scanned.
    ///
    /// # Errors
    ///
    /// Fails if the sink fails, the table was dropped, or a needed SSTable is corrupt, which
    /// [`Integrity::corrupt_sstables`](crate::Integrity::corrupt_sstables) then reports. The scan
    /// cannot be resumed afterwards.
    pub fn step(&mut self, sink: &mut impl SpanSink, budget: &mut Budget) -> Result<bool> {
        let result = self.advance(sink, budget);
        match &self.input {
            // A dropped table appears empty.
            ScanInput::Table(table) if table.is_dropped() => Err(table_not_found(table.id)),
            ScanInput::Table(table) => result.map_err(|error| {
                // Nothing else would remove a kept input that is corrupt.
                table.recent_inputs.clear();
                table.report_error(error)
            }),
            ScanInput::Pinned(table, _) => result.map_err(|error| table.report_error(error)),
            ScanInput::Foreign(..) => result,
        }
    }

    /// Returns the newest log position of any memtable partition scanned. The data survives a power
    /// loss only once [`LogHandle::durable_position`](crate::LogHandle::durable_position) reaches
    /// it.
    pub fn newest_log_position(&self) -> LogPosition {
        self.partitions.newest_log_position
    }

    /// Returns the bound that an unfinished scan has reached, unless it has just entered a partition.
    /// The sink may have received a marker at this bound, but no row.
    pub(super) fn position(&self) -> Option<SpanBound> {
        let Some(current) = &self.current else { return Some(self.start.clone().into()) };
        let position = current.scanned_until.clone()?;
        Some(SpanBound::Position(current.header.key.as_ref().to_key(), position))
    }

    fn advance(&mut self, sink: &mut impl SpanSink, budget: &mut Budget) -> Result<bool> {
        let inner = self.inner.clone();
        let blocks = BlockingAccess::new(Some(&inner.cache));
        let mut access = SourceAccess { blocks: &blocks, missing: &mut BlockList::default() };
        let mut is_stale = matches!(&self.input, ScanInput::Table(table)
            if Arc::as_ptr(&table.view.load()) != self.view.as_ptr());
        while !budget.is_exhausted() {
            if self.current.is_some() {
                if !self.next_item(sink, &mut access, budget)? {
                    self.end_slice(sink, budget)?;
                }
                continue;
            }
            if self.index == self.spans.len() {
                self.partitions.sources.clear();
                return Ok(true);
            }
            if std::mem::take(&mut is_stale) || self.index >= self.run_end {
                // Seeking reads about a block from each source.
                budget.spend_row(inner.options.block_bytes);
                self.open_sources()?;
            }
            match self.partitions.open_next(&self.start, &self.end, &mut access)? {
                SeekStatus::Found => {
                    let key = self.partitions.header()?.key.as_ref();
                    let unscanned = self.spans.iter().skip(self.index);
                    self.index +=
                        unscanned.take_while(|span| span.end.cmp_key(key).is_lt()).count();
                    self.begin_slice(sink, budget)?;
                }
                SeekStatus::Absent => self.index = self.run_end,
                SeekStatus::NeedsBlocks => return Err(block_missing()),
            }
        }
        Ok(false)
    }

    /// Opens the sources for the rest of the current run of adjacent spans.
    fn open_sources(&mut self) -> Result<()> {
        self.run_end = self.run_end.max(self.index + 1);
        while self.spans.get(self.run_end).is_some_and(|next| {
            let previous = &self.spans[self.run_end - 1];
            next.start <= previous.end.ceiling().into()
        }) {
            self.run_end += 1;
        }
        self.start = self.spans[self.index].start.floor().max(self.start.clone());
        self.end = self.spans[self.run_end - 1].end.ceiling();
        match &self.input {
            ScanInput::Table(table) => {
                let (mut view, may_read_incomplete) = self.inner.view_for_repair(table);
                let start = &self.start;
                let end = &self.end;
                let range = Partitions::Range { start: start.clone(), end: end.clone() };
                // Repair scans incomplete ranges, but must still notice a new loss.
                if let Err(error) = view.check_complete(&range)
                    && (view.incomplete != self.incomplete || !may_read_incomplete)
                {
                    return Err(error);
                }
                let command = ReadCommand::new(table.id, range, 0);
                self.view = Arc::downgrade(&view);
                let since = self.filter.options.since;
                if since > i64::MIN {
                    let files = table.recent_inputs.files_since(view.sstables(), since);
                    let sstables = Arc::new(SsTableSet::new(files));
                    view = Arc::new(TableView { sstables, ..TableView::clone(&view) });
                }
                self.partitions.begin_range(&view, start, end, &command, &self.inner.metrics);
            }
            ScanInput::Pinned(_, sources) | ScanInput::Foreign(sources, ..) => {
                let mut sstables = sources.sstables.clone();
                sstables.retain(|file| {
                    file.stats().keys.as_ref().is_some_and(|(first, last)| {
                        self.start.is_before(last.as_ref()) && !self.end.is_before(first.as_ref())
                    })
                });
                self.partitions.begin_all(sources.memtables.clone(), sstables);
            }
        }
        Ok(())
    }

    /// Starts the part of the open partition that lies in the current span.
    fn begin_slice(&mut self, sink: &mut impl SpanSink, budget: &mut Budget) -> Result<()> {
        let mut header = self.partitions.header()?.clone();
        budget.spend_row(header.key.key.len());
        let deletion = header.deletion;
        header.deletion = self.filter.unless_omitted(deletion);
        if let Some(row) = header.static_row.take() {
            budget.spend_row(row.len());
            header.static_row = self.filter.apply(&row, deletion)?.map(Slice::copy);
        }
        let slice = self.spans[self.index].slice(&header.key);
        let slice = slice.as_ref().unwrap_or(&self.full_slice);
        let is_empty = slice.is_empty();
        if !is_empty {
            self.partitions.start_slice(slice, false);
            self.merger.set_partition_deletion(deletion);
            self.merger.begin(&self.partitions.participants, false);
        }
        let is_started = header.static_row.is_some() || !header.deletion.is_none();
        if is_started {
            sink.partition(self.index, &header)?;
        }
        self.current = Some(CurrentSlice {
            header,
            deletion,
            is_empty,
            is_started,
            open_deletion: Deletion::NONE,
            emitted_deletion: Deletion::NONE,
            scanned_until: None,
        });
        Ok(())
    }

    /// Passes on the next row or marker of the slice. Returns `false` if no more follow.
    fn next_item(
        &mut self,
        sink: &mut impl SpanSink,
        access: &mut SourceAccess<'_>,
        budget: &mut Budget,
    ) -> Result<bool> {
        let Some(current) = self.current.as_mut().filter(|current| !current.is_empty) else {
            return Ok(false);
        };
        let item = match self.partitions.only_participant() {
            Some(source) => source.next(access)?,
            None => self.merger.next(&mut self.partitions.sources, access)?,
        };
        let (item, has_more) = match item {
            SourceItem::Item(item) => (item, true),
            SourceItem::Last(item) => (item, false),
            SourceItem::End => return Ok(false),
            SourceItem::NeedsBlocks => return Err(block_missing()),
        };
        match item {
            UnfilteredRef::Row { position, row } => {
                budget.spend_row(position.len() + row.len());
                access.reserve_if_large(row.len())?;
                let successor = || Slice::from([position, &[0]].concat());
                current.scanned_until = budget.is_exhausted().then(successor);
                let covering = current.deletion.newer(current.open_deletion);
                if let Some(row) = self.filter.apply(row, covering)? {
                    current.ensure_started(self.index, sink)?;
                    sink.row(position, row)?;
                }
            }
            UnfilteredRef::Marker { position, after, .. } => {
                budget.spend_row(position.len());
                current.scanned_until = budget.is_exhausted().then(|| Slice::copy(position));
                let is_shadowed = current.deletion.deletes(after.timestamp);
                current.open_deletion = if is_shadowed { Deletion::NONE } else { after };
                let after = self.filter.unless_omitted(current.open_deletion);
                let before = std::mem::replace(&mut current.emitted_deletion, after);
                if before != after {
                    current.ensure_started(self.index, sink)?;
                    sink.marker(position, before, after)?;
                }
            }
        }
        Ok(has_more)
    }

    /// Ends the slice, and continues with the next span in this partition or the next partition.
    fn end_slice(&mut self, sink: &mut impl SpanSink, budget: &mut Budget) -> Result<()> {
        let Some(CurrentSlice { header, is_started, .. }) = self.current.take() else {
            return Ok(());
        };
        if is_started {
            sink.end_partition()?;
        }
        let key = header.key.as_ref();
        if self.spans[self.index].end.cmp_key(key).is_eq() {
            self.index += 1;
            if self.spans.get(self.index).is_some_and(|next| next.start.cmp_key(key).is_eq()) {
                return self.begin_slice(sink, budget);
            }
        }
        self.start = PartitionBound::AfterKey(header.key);
        self.partitions.skip_partition();
        Ok(())
    }
}

impl CurrentSlice {
    fn ensure_started(&mut self, span: usize, sink: &mut impl SpanSink) -> Result<()> {
        if !std::mem::replace(&mut self.is_started, true) {
            sink.partition(span, &self.header)?;
        }
        Ok(())
    }
}

impl RowFilter {
    fn unless_omitted(&self, deletion: Deletion) -> Deletion {
        let is_past_grace = deletion.local_deletion_time < self.options.gc_before;
        if is_past_grace || deletion.timestamp < self.options.since {
            Deletion::NONE
        } else {
            deletion
        }
    }

    /// Returns the canonical form of a row, or `None` if nothing remains. A live row is not copied.
    fn apply<'a>(&'a mut self, bytes: &'a [u8], covering: Deletion) -> Result<Option<&'a [u8]>> {
        let RowFilter { options, dropped_columns, columns, scratch } = self;
        let covering = covering.newer(options.cutoff());
        let row = RowRef::parse(bytes)?;
        let is_unchanged = is_permanently_live(row, covering, dropped_columns)?;
        if !is_unchanged {
            scratch.clear();
            let ScanOptions { now, gc_before, .. } = *options;
            let time = ReadTime::at(now);
            let scope = ReadScope { time, columns: &ColumnSet::All, dropped_columns };
            let stats = canonical_row(row, covering, scope, gc_before, scratch)?;
            if !stats.is_non_empty {
                return Ok(None);
            }
        }
        let Some(columns) = columns else {
            return Ok(Some(if is_unchanged { bytes } else { scratch }));
        };
        let row = if is_unchanged { row } else { RowRef::parse(scratch)? };
        *scratch = renumber_columns(row, columns)?;
        Ok((!RowRef::parse(scratch)?.is_empty()).then_some(scratch))
    }
}

/// Returns the row with new column ids, and without the columns that have none.
fn renumber_columns(row: RowRef<'_>, columns: &BTreeMap<ColumnId, ColumnId>) -> Result<Vec<u8>> {
    let mut builder = RowBuilder::new();
    if let Some(liveness) = row.liveness() {
        builder.liveness(liveness);
    }
    if let Some(original_key) = row.original_key() {
        builder.original_key(original_key);
    }
    builder.deletion(row.deletion());
    for entry in row.entries() {
        let entry = entry?;
        let Some(&column) = columns.get(&entry.column()) else { continue };
        match entry {
            Entry::Cell(cell) => builder.cell(Cell { column, ..cell }),
            Entry::ColumnDeletion(_, deletion) => builder.column_deletion(column, deletion),
        };
    }
    builder.finish()
}

/// Unreachable with blocking access. Reported so that it cannot be mistaken for the end of the data.
fn block_missing() -> Error {
    Error::invalid("unexpected missing block during a scan")
}
