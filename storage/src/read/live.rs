//! Filtering of unfiltered data into live rows, for local reads and for reconciled replica pages.

use std::sync::Arc;

use smallvec::SmallVec;

use super::batch::{ColumnScan, RowBatch, UnfilteredRow};
use super::command::{Flow, PartitionProgress, ReadCommand, Sink};
use super::digest::ScanDigest;
use super::filter::{RowFilter, RowSelection};
use super::tombstones::{Marker, TombstoneCount, uses_index};
use super::unfiltered::Consumer;
use crate::error::Result;
use crate::index::IndexedRow;
use crate::model::{Deletion, LiveRowStats, PartitionHeader, ReadScope, RowRef, live_row_ref};

/// A [`Consumer`] that removes deleted and expired data, applies the column selection and the
/// per-partition limits, and passes the result to a [`Sink`].
pub(crate) struct LiveRows<'a> {
    pub(crate) state: &'a mut LiveRowState,
    pub(crate) command: &'a ReadCommand,
    /// Has the columns to emit, which may be fewer than the command selects.
    pub(crate) scope: ReadScope<'a>,
    pub(crate) sink: &'a mut dyn Sink,
}

/// The state of [`LiveRows`] that is retained between calls.
#[derive(Default)]
pub(crate) struct LiveRowState {
    /// Rows emitted from the current partition, including earlier pages.
    pub(crate) partition_rows: u32,
    /// Whether [`Sink::partition`] has been called for the current partition.
    pub(super) is_partition_started: bool,
    /// Position of the last row emitted from an unfinished partition. Empty if there is none.
    pub(super) last_position: SmallVec<u8, 32>,
    pub(super) rows_emitted: u64,
    pub(super) tombstones: TombstoneCount,
    /// Whether the current partition matches the filter, once a tombstone has raised the question.
    partition_matches: Option<bool>,
    /// Whether [`Sink::recent_writes`] returned a record. Saves other reads a call per row.
    records_recent_writes: bool,
    /// Present if the read computes a digest. Its sink must then skip no rows.
    pub(crate) digest: Option<Box<ScanDigest>>,
    /// Lets a scan of all rows skip some by their columns. The filter's indexes are not used.
    pub(super) column_filter: Option<Arc<dyn RowFilter>>,
    scratch: Vec<u8>,
}

/// Returns the live part of the static row, if it has one.
#[inline(always)]
fn live_static_row<'a>(
    header: &'a PartitionHeader,
    scope: ReadScope<'_>,
    scratch: &'a mut Vec<u8>,
) -> Result<(LiveRowStats, Option<RowRef<'a>>)> {
    let Some(row) = &header.static_row else { return Ok((LiveRowStats::default(), None)) };
    filter_static_row(row, header.deletion, scope, scratch)
}

/// Keeps the filter, which is always inlined, out of the loop over partitions without a static row.
#[inline(never)]
fn filter_static_row<'a>(
    row: &'a [u8],
    deletion: Deletion,
    scope: ReadScope<'_>,
    scratch: &'a mut Vec<u8>,
) -> Result<(LiveRowStats, Option<RowRef<'a>>)> {
    live_row_ref(RowRef::parse(row)?, deletion, scope, scratch)
}

/// Turns `Flow::Continue` into `Flow::NextPartition` if `is_complete`.
#[inline]
fn next_partition_if(is_complete: bool, flow: Flow) -> Flow {
    if flow == Flow::Continue && is_complete { Flow::NextPartition } else { flow }
}

impl<'a> LiveRows<'a> {
    /// Returns the scope of the command's digest and filter.
    #[inline(always)]
    fn command_scope(&self) -> ReadScope<'a> {
        ReadScope { columns: &self.command.columns, ..self.scope }
    }

    /// Returns `false` if the digest ends before the row.
    #[inline(never)]
    fn add_to_digest(&mut self, header: &PartitionHeader, row: UnfilteredRow<'_>) -> Result<bool> {
        let scope = self.command_scope();
        let digest =
            self.state.digest.as_mut().filter(|digest| !digest.is_beyond(header, row.position));
        let Some(digest) = digest else { return Ok(false) };
        #[cfg(any(test, feature = "fault-injection"))]
        if let Some(filter) = &digest.injected_filter {
            let row =
                IndexedRow { key: &header.key.key, position: row.position, row: Some(row.row) };
            if !filter.matches_row(row)? {
                return Ok(true);
            }
        }
        digest.add_row(&header.key.key, row.position, row.row, row.covering, scope)?;
        Ok(true)
    }

    fn count_tombstones(
        &mut self,
        header: Option<&PartitionHeader>,
        tombstones: u32,
    ) -> Result<()> {
        let (command, scope) = (self.command, self.command_scope());
        let cached = &mut self.state.partition_matches;
        let includes = |header| includes_partition(command, scope, header, cached);
        if tombstones > 0 && header.map_or(Ok(true), includes)? {
            self.state.tombstones.add(tombstones);
        }
        Ok(())
    }

    /// Passes the selected rows of a batch to a sink that takes only rows.
    fn emit_selected(&mut self, header: &PartitionHeader, batch: &RowBatch<'_>) -> Result<Flow> {
        let mut scratch = Vec::new();
        for (rejected, selected) in batch.runs() {
            self.state.rows_emitted += rejected.len() as u64;
            self.count_tombstones(Some(header), batch.tombstones_in(rejected))?;
            for row in selected {
                let flow = self.row(header, batch.unfiltered_row(row, &mut scratch)?)?;
                if flow != Flow::Continue {
                    return Ok(flow);
                }
            }
        }
        Ok(Flow::Continue)
    }
}

impl Consumer for LiveRows<'_> {
    #[inline(always)]
    fn partition(&mut self, header: &PartitionHeader, is_resumed: bool) -> Result<Flow> {
        let (scope, command_scope) = (self.scope, self.command_scope());
        let LiveRows { state, command, sink, .. } = self;
        if let Some(recent_writes) = sink.recent_writes() {
            state.records_recent_writes = true;
            recent_writes.add_header(header)?;
        }
        if let Some(digest) = &mut state.digest {
            digest.add_header(header, command_scope)?;
        }
        let (stats, static_row) = live_static_row(header, scope, &mut state.scratch)?;
        state.tombstones.begin_partition(command);
        state.partition_matches = None;
        if stats.exists && matches!(command.selection, RowSelection::All) {
            state.tombstones.add(stats.tombstones);
        }
        if !is_resumed {
            state.partition_rows = 0;
        }
        let mut flow = Flow::Continue;
        // A partition that has already returned a row is started only if another row follows.
        if state.partition_rows == 0 && static_row.is_some() {
            state.is_partition_started = true;
            flow = next_partition_if(command.distinct, sink.partition(&header.key, static_row));
        }
        Ok(next_partition_if(state.partition_rows >= command.rows_per_partition_max, flow))
    }

    #[inline(always)]
    fn row(&mut self, header: &PartitionHeader, row: UnfilteredRow<'_>) -> Result<Flow> {
        if self.state.digest.is_some() && !self.add_to_digest(header, row)? {
            return Ok(Flow::Stop);
        }
        let (scope, command_scope) = (self.scope, self.command_scope());
        let LiveRows { state, command, sink, .. } = self;
        if state.records_recent_writes
            && let Some(recent_writes) = sink.recent_writes()
        {
            recent_writes.add_row(row.position, row.row)?;
        }
        let (stats, live_row) = live_row_ref(row.row, row.covering, scope, &mut state.scratch)?;
        if stats.tombstones > 0
            && includes_partition(command, command_scope, header, &mut state.partition_matches)?
        {
            let indexed =
                IndexedRow { key: &header.key.key, position: row.position, row: live_row };
            if includes_row(command, indexed)? {
                state.tombstones.add(stats.tombstones);
            }
        }
        let Some(live_row) = live_row else { return Ok(Flow::Continue) };
        if !state.is_partition_started {
            let mut scratch = Vec::new();
            let (_, static_row) = live_static_row(header, scope, &mut scratch)?;
            state.is_partition_started = true;
            let flow = next_partition_if(command.distinct, sink.partition(&header.key, static_row));
            if flow != Flow::Continue {
                return Ok(flow);
            }
        }
        state.rows_emitted += 1;
        state.partition_rows = state.partition_rows.saturating_add(1);
        let flow = sink.row(row.position, live_row);
        // The last row's position is needed only if the read ends on it.
        if !row.is_last || flow == Flow::Stop || state.tombstones.max > command.tombstones_max {
            if state.last_position.len() != row.position.len() {
                state.last_position.resize(row.position.len(), 0);
            }
            state.last_position.copy_from_slice(row.position);
        }
        Ok(next_partition_if(state.partition_rows >= command.rows_per_partition_max, flow))
    }

    fn column_scan(&mut self) -> Option<ColumnScan> {
        if self.sink.recent_writes().is_some() {
            return None;
        }
        let filter = self.state.column_filter.as_ref();
        let mut scan =
            ColumnScan::new(self.command, self.scope, filter, self.sink.batch_options())?;
        let Some(digest) = &self.state.digest else { return Some(scan) };
        #[cfg(any(test, feature = "fault-injection"))]
        if digest.injected_filter.is_some() {
            return None;
        }
        scan.has_digest = true;
        scan.end.clone_from(&digest.end);
        // Only a merge hashes its batches.
        scan.is_merging.then_some(scan)
    }

    #[inline]
    fn scans_listed_partitions(&self) -> bool {
        self.sink.batch_options().is_some_and(|options| options.reads_to_end)
    }

    fn batch(&mut self, header: Option<&PartitionHeader>, batch: &RowBatch<'_>) -> Result<Flow> {
        if let Some(digest) = &mut self.state.digest {
            digest.add(batch.digest);
        }
        if batch.rows.is_empty() {
            self.count_tombstones(header, batch.tombstones)?;
            return Ok(Flow::Continue);
        }
        if let Some(header) = header {
            if self.sink.batch_options().is_none() {
                return self.emit_selected(header, batch);
            }
            let scope = self.scope;
            let LiveRows { state, sink, .. } = self;
            if !state.is_partition_started {
                let (_, static_row) = live_static_row(header, scope, &mut state.scratch)?;
                state.is_partition_started = true;
                let flow = sink.partition(&header.key, static_row);
                if flow != Flow::Continue {
                    return Ok(flow);
                }
            }
            state.last_position = match batch.consumed_until {
                Some(position) => position.into(),
                None => batch.position(batch.last_row())?.into(),
            };
            state.partition_rows = state.partition_rows.saturating_add(batch.row_count() as u32);
        }
        self.state.rows_emitted += batch.row_count() as u64;
        self.count_tombstones(header, batch.tombstones)?;
        let flow = self.sink.batch(batch);
        batch.source.check()?;
        Ok(flow)
    }

    fn marker(&mut self, header: &PartitionHeader, marker: Marker<'_>) -> Result<Flow> {
        if let Some(recent_writes) = self.sink.recent_writes() {
            recent_writes.add_marker(marker.position, marker.opened);
        }
        if let Some(digest) = &mut self.state.digest {
            if digest.is_beyond(header, marker.position) {
                return Ok(Flow::Stop);
            }
            digest.add_marker(header, marker, self.scope.time);
        }
        let counts = marker.counts(header, self.command, self.scope.time);
        self.count_tombstones(Some(header), counts.into())?;
        Ok(Flow::Continue)
    }

    #[inline]
    fn end_partition(&mut self, _: &PartitionHeader) -> Flow {
        self.state.last_position.clear();
        if std::mem::take(&mut self.state.is_partition_started) {
            self.sink.end_partition()
        } else {
            Flow::Continue
        }
    }

    fn pause(&mut self, header: &PartitionHeader, progress: &PartitionProgress) -> Result<Flow> {
        if *progress == PartitionProgress::Complete {
            return Ok(self.end_partition(header));
        }
        Ok(Flow::Continue)
    }

    #[inline]
    fn tombstones(&self) -> TombstoneCount {
        self.state.tombstones
    }
}

/// Decides whose tombstones count in a filtered read, although the sink does the filtering.
#[inline]
fn includes_partition(
    command: &ReadCommand,
    scope: ReadScope<'_>,
    header: &PartitionHeader,
    cached: &mut Option<bool>,
) -> Result<bool> {
    let RowSelection::Filter(filter) = &command.selection else { return Ok(true) };
    if let Some(is_match) = *cached {
        return Ok(is_match);
    }
    let mut scratch = Vec::new();
    let (_, row) = live_static_row(header, scope, &mut scratch)?;
    let partition = IndexedRow { key: &header.key.key, position: &[], row };
    let is_match = filter.matches_partition(partition)?;
    *cached = Some(is_match);
    Ok(is_match)
}

/// Like [`includes_partition`], for a row of such a partition.
#[inline]
fn includes_row(command: &ReadCommand, row: IndexedRow<'_>) -> Result<bool> {
    match &command.selection {
        RowSelection::Filter(filter) if uses_index(&**filter) => {
            Ok(row.row.is_some() && filter.matches_row(row)?)
        }
        _ => Ok(true),
    }
}
