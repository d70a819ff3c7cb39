//! The page encoder. The layout is documented in `replica/page.rs`.

use std::ops::Range;

use helenus_platform::codec::Put;

use super::command::ReplicaCommand;
use super::page::{
    COMPLETE, PAGE_VERSION, PARTITION, PARTITION_BEFORE_ROWS, PARTITION_DELETION, PARTITION_END,
    PARTITION_STOPPED, RANGE, RANGE_END, REVERSED, ROW, STATIC_ROW, STOPPED,
};
use crate::error::Result;
use crate::model::mutation::put_deletion;
use crate::model::{
    CanonicalRowStats, ColumnSet, Deletion, DroppedColumns, PartitionHeader, PartitionKey,
    ReadTime, RowRef, canonical_row,
};
use crate::read::{PartitionProgress, Partitions, RowBatch, UnfilteredRow, newest_timestamp};

/// Builds a page item by item.
pub(super) struct PageWriter {
    out: Vec<u8>,
    time: ReadTime,
    /// Tombstones with an earlier local deletion time are purgeable.
    gc_before: i64,
    /// Tombstones with this timestamp or a higher one are written even if they are purgeable,
    /// because they would shadow a conditional update that follows the read.
    retained_since: Option<i64>,
    dropped_columns: DroppedColumns,
    /// Whether the current partition's header has been written.
    pub(super) is_partition_started: bool,
    /// The partition deletion in the sources, even if it is purgeable.
    partition_deletion: Deletion,
    /// The open range deletion as written to the page.
    written_deletion: Deletion,
    /// Rows and markers written for this partition.
    item_count: u64,
    /// Live rows, plus partitions with only a live static row.
    pub(super) live_rows: u64,
    scratch: Vec<u8>,
}

impl PageWriter {
    pub(super) fn new(
        command: &ReplicaCommand,
        time: ReadTime,
        gc_before: i64,
        dropped_columns: &DroppedColumns,
    ) -> PageWriter {
        let mut out = Vec::with_capacity(PAGE_BYTES_TYPICAL.min(command.bytes_max));
        out.put_u8(PAGE_VERSION);
        out.put_varint(u64::from(command.read.table.0));
        out.put_u8(if command.read.reversed { REVERSED } else { 0 });
        let may_precede_update = matches!(command.read.partitions, Partitions::Single(_))
            && matches!(command.read.columns, ColumnSet::All);
        PageWriter {
            out,
            time,
            gc_before,
            retained_since: may_precede_update.then(|| command.read.now.saturating_mul(1_000_000)),
            dropped_columns: dropped_columns.clone(),
            is_partition_started: false,
            partition_deletion: Deletion::NONE,
            written_deletion: Deletion::NONE,
            item_count: 0,
            live_rows: 0,
            scratch: Vec::new(),
        }
    }

    /// Returns whether the page has reached its byte or row limit.
    ///
    /// Call only right after writing an item, so that no page is empty and omitted data does not
    /// affect page boundaries.
    pub(super) fn is_full(&self, command: &ReplicaCommand) -> bool {
        self.out.len() >= command.bytes_max || self.live_rows >= command.rows_max
    }

    /// Starts a partition and returns the stats of its static row. The header is deferred until
    /// there is something to write.
    pub(super) fn begin_partition(
        &mut self,
        header: &PartitionHeader,
        command: &ReplicaCommand,
    ) -> Result<CanonicalRowStats> {
        debug_assert!(!self.is_partition_started, "a page's partition ends before the next begins");
        self.is_partition_started = false;
        self.item_count = 0;
        self.partition_deletion = header.deletion;
        self.written_deletion = Deletion::NONE;
        let mut stats = CanonicalRowStats::default();
        let mut row = std::mem::take(&mut self.scratch);
        row.clear();
        if let Some(static_row) = &header.static_row {
            let static_row = RowRef::parse(static_row)?;
            let scope = command.read.scope(self.time, &self.dropped_columns);
            let gc_before = self.gc_before_for(static_row)?;
            stats = canonical_row(static_row, header.deletion, scope, gc_before, &mut row)?;
        }
        let deletion = self.unless_purgeable(header.deletion);
        if stats.is_non_empty || !deletion.is_none() {
            self.write_partition_header(&header.key, deletion, stats.is_non_empty.then_some(&row));
        }
        self.scratch = row;
        Ok(stats)
    }

    /// Writes the canonical form of a row, unless it is empty.
    pub(super) fn write_row(
        &mut self,
        key: &PartitionKey,
        UnfilteredRow { position, row, covering, .. }: UnfilteredRow<'_>,
        command: &ReplicaCommand,
    ) -> Result<CanonicalRowStats> {
        let scope = command.read.scope(self.time, &self.dropped_columns);
        let start = self.out.len();
        let mut stats = canonical_row(row, covering, scope, self.gc_before, &mut self.out)?;
        let has_omissions = self.out.len() - start != row.bytes().len();
        if has_omissions && self.gc_before_for(row)? != self.gc_before {
            self.out.truncate(start);
            let retained = canonical_row(row, covering, scope, i64::MIN, &mut self.out)?;
            stats.is_non_empty = retained.is_non_empty;
        }
        if !stats.is_non_empty {
            self.out.truncate(start);
            return Ok(stats);
        }
        // The prefix depends on the row, so it is appended and then rotated to the front.
        let row_len = self.out.len() - start;
        self.start_item(key);
        self.out.put_u8(ROW);
        self.out.put_bytes_varint(position);
        self.out.put_varint(row_len as u64);
        self.out[start..].rotate_left(row_len);
        Ok(stats)
    }

    /// Writes plain rows of `batch` to a started partition, up to the one that fills the page.
    /// Returns the index after the last one.
    pub(super) fn write_plain_rows(
        &mut self,
        batch: &RowBatch<'_>,
        rows: Range<usize>,
        command: &ReplicaCommand,
    ) -> Result<usize> {
        debug_assert!(self.is_partition_started);
        debug_assert!(self.written_deletion.is_none(), "plain rows lie under no range tombstone");
        let count = command.rows_max.saturating_sub(self.live_rows).clamp(1, rows.len() as u64);
        let allowed = rows.start..rows.start + count as usize;
        let end = batch.source.write_items(allowed, ROW, command.bytes_max, &mut self.out)?;
        debug_assert!(end > rows.start, "a page that is not full takes a row");
        self.item_count += (end - rows.start) as u64;
        Ok(end)
    }

    /// Sets the open range deletion from `position` onwards, in read order. If that requires a
    /// marker but the page is full, writes nothing and returns `true`; the page must then end here.
    pub(super) fn write_marker(
        &mut self,
        key: &PartitionKey,
        position: &[u8],
        open_deletion: Deletion,
        command: &ReplicaCommand,
    ) -> bool {
        let is_shadowed = self.partition_deletion.deletes(open_deletion.timestamp);
        let open_deletion = if is_shadowed { Deletion::NONE } else { open_deletion };
        let retained = self.unless_purgeable(open_deletion);
        let is_change = retained != self.written_deletion;
        if is_change && self.item_count > 0 && self.is_full(command) {
            return true;
        }
        if is_change {
            self.written_deletion = retained;
            self.start_item(key);
            self.out.put_u8(if retained.is_none() { RANGE_END } else { RANGE });
            self.out.put_bytes_varint(position);
            if !retained.is_none() {
                put_deletion(&mut self.out, retained);
            }
        }
        false
    }

    /// Ends the partition, if it was started.
    pub(super) fn end_partition(&mut self, progress: &PartitionProgress) {
        if !std::mem::take(&mut self.is_partition_started) {
            return;
        }
        match progress {
            PartitionProgress::Complete => self.out.put_u8(PARTITION_END),
            PartitionProgress::BeforeRows => self.out.put_u8(PARTITION_BEFORE_ROWS),
            PartitionProgress::UpTo(bound) => {
                self.out.put_u8(PARTITION_STOPPED);
                self.out.put_bytes_varint(bound);
            }
        }
    }

    /// Ends the partition `key`, even if it is empty, so that the page can stop there.
    pub(super) fn end_partition_for_stop(
        &mut self,
        key: &PartitionKey,
        progress: &PartitionProgress,
    ) {
        self.start_item(key);
        self.end_partition(progress);
    }

    /// Terminates and returns the page.
    pub(super) fn finish(&mut self, is_complete: bool) -> Vec<u8> {
        debug_assert!(!self.is_partition_started, "a page says how far its last partition got");
        self.out.put_u8(if is_complete { COMPLETE } else { STOPPED });
        std::mem::take(&mut self.out)
    }

    fn unless_purgeable(&self, deletion: Deletion) -> Deletion {
        let is_past_grace = deletion.local_deletion_time < self.gc_before;
        let is_retained = self.retained_since.is_some_and(|since| deletion.timestamp >= since);
        if is_past_grace && !is_retained { Deletion::NONE } else { deletion }
    }

    /// Returns the deletion time below which the tombstones of `row` are omitted.
    fn gc_before_for(&self, row: RowRef<'_>) -> Result<i64> {
        let Some(since) = self.retained_since else { return Ok(self.gc_before) };
        Ok(if newest_timestamp(row)? >= since { i64::MIN } else { self.gc_before })
    }

    fn start_item(&mut self, key: &PartitionKey) {
        self.item_count += 1;
        if !self.is_partition_started {
            self.write_partition_header(key, Deletion::NONE, None);
        }
    }

    fn write_partition_header(
        &mut self,
        key: &PartitionKey,
        deletion: Deletion,
        static_row: Option<&Vec<u8>>,
    ) {
        debug_assert!(!self.is_partition_started, "a partition has one header in a page");
        self.is_partition_started = true;
        let mut flags = 0;
        if !deletion.is_none() {
            flags |= PARTITION_DELETION;
        }
        if static_row.is_some() {
            flags |= STATIC_ROW;
        }
        self.out.put_u8(PARTITION);
        self.out.put_i64_be(key.token.0);
        self.out.put_bytes_varint(&key.key);
        self.out.put_u8(flags);
        if !deletion.is_none() {
            put_deletion(&mut self.out, deletion);
        }
        if let Some(row) = static_row {
            self.out.put_bytes_varint(row);
        }
    }
}

/// Initial page buffer capacity.
const PAGE_BYTES_TYPICAL: usize = 512;
