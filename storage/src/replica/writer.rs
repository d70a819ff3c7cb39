//! The page encoder. The layout is documented in `replica/page.rs`.

use helenus_platform::codec::Put;

use super::command::ReplicaCommand;
use super::page::{
    COMPLETE, PAGE_VERSION, PARTITION, PARTITION_BEFORE_ROWS, PARTITION_DELETION, PARTITION_END,
    PARTITION_STOPPED, RANGE, RANGE_END, REVERSED, ROW, STATIC_ROW, STOPPED,
};
use crate::error::Result;
use crate::model::mutation::put_deletion;
use crate::model::{
    CanonicalRowStats, Deletion, DroppedColumns, PartitionHeader, PartitionKey, RowRef,
    canonical_row,
};
use crate::read::PartitionProgress;

/// Builds a page item by item.
pub(super) struct PageWriter {
    out: Vec<u8>,
    /// Tombstones with an earlier local deletion time are past their grace period.
    gc_before: i64,
    dropped: DroppedColumns,
    /// Whether the current partition's header has been written.
    is_partition_started: bool,
    /// The partition deletion in the sources, even if it is purgeable.
    partition_deletion: Deletion,
    /// The open range deletion in the sources, unless shadowed by the partition deletion.
    open: Deletion,
    /// The open range deletion as written to the page.
    written: Deletion,
    /// Rows and markers written for this partition.
    items: u64,
    /// Live rows, plus partitions with only a live static row.
    pub(super) rows: u64,
    scratch: Vec<u8>,
}

impl PageWriter {
    pub(super) fn new(
        command: &ReplicaCommand,
        gc_grace_seconds: i64,
        dropped: &DroppedColumns,
    ) -> PageWriter {
        let mut out = Vec::with_capacity(PAGE_BYTES_TYPICAL.min(command.bytes_max));
        out.put_u8(PAGE_VERSION);
        out.put_varint(u64::from(command.read.table.0));
        out.put_u8(if command.read.reversed { REVERSED } else { 0 });
        let (gc_before, dropped) = match command.keeps_purgeable {
            true => (i64::MIN, dropped.purgeable()),
            false => (command.read.now.saturating_sub(gc_grace_seconds), dropped.clone()),
        };
        PageWriter {
            out,
            gc_before,
            dropped,
            is_partition_started: false,
            partition_deletion: Deletion::NONE,
            open: Deletion::NONE,
            written: Deletion::NONE,
            items: 0,
            rows: 0,
            scratch: Vec::new(),
        }
    }

    /// Returns whether the page has reached its byte or row limit.
    ///
    /// Call only right after writing an item, so that no page is empty and omitted data does not
    /// affect page boundaries.
    pub(super) fn is_full(&self, command: &ReplicaCommand) -> bool {
        self.out.len() >= command.bytes_max || self.rows >= command.rows_max
    }

    pub(super) fn is_partition_started(&self) -> bool {
        self.is_partition_started
    }

    /// Starts a partition and returns the stats of its static row. The header is deferred until
    /// there is something to write.
    pub(super) fn partition(
        &mut self,
        head: &PartitionHeader,
        command: &ReplicaCommand,
    ) -> Result<CanonicalRowStats> {
        self.is_partition_started = false;
        self.items = 0;
        self.partition_deletion = head.deletion;
        self.open = Deletion::NONE;
        self.written = Deletion::NONE;
        let mut stats = CanonicalRowStats::default();
        let mut row = std::mem::take(&mut self.scratch);
        row.clear();
        if let Some(static_row) = &head.static_row {
            stats = self.canonical(RowRef::parse(static_row)?, head.deletion, command, &mut row)?;
        }
        let deletion = self.unless_purgeable(head.deletion);
        if stats.is_non_empty || !deletion.is_none() {
            self.start_partition(&head.key, deletion, stats.is_non_empty.then_some(&row));
        }
        self.scratch = row;
        Ok(stats)
    }

    /// Writes the canonical form of the row at `position`, unless it is empty.
    pub(super) fn row(
        &mut self,
        key: &PartitionKey,
        position: &[u8],
        row: RowRef<'_>,
        command: &ReplicaCommand,
    ) -> Result<CanonicalRowStats> {
        let mut canonical = std::mem::take(&mut self.scratch);
        canonical.clear();
        let covering = self.partition_deletion.newer(self.open);
        let stats = self.canonical(row, covering, command, &mut canonical)?;
        if stats.is_non_empty {
            self.start_item(key);
            self.out.put_u8(ROW);
            self.out.put_bytes_varint(position);
            self.out.put_bytes_varint(&canonical);
        }
        self.scratch = canonical;
        Ok(stats)
    }

    /// Sets the open range deletion from `position` onwards, in read order. Returns `true`,
    /// changing nothing, if that needs a marker but the page is full and must end here.
    pub(super) fn marker(
        &mut self,
        key: &PartitionKey,
        position: &[u8],
        open: Deletion,
        command: &ReplicaCommand,
    ) -> bool {
        let is_shadowed = self.partition_deletion.deletes(open.timestamp);
        let open = if is_shadowed { Deletion::NONE } else { open };
        let retained = self.unless_purgeable(open);
        let is_change = retained != self.written;
        if is_change && self.items > 0 && self.is_full(command) {
            return true;
        }
        self.open = open;
        if is_change {
            self.written = retained;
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

    /// Terminates and returns the page.
    pub(super) fn finish(&mut self, is_complete: bool) -> Vec<u8> {
        self.out.put_u8(if is_complete { COMPLETE } else { STOPPED });
        std::mem::take(&mut self.out)
    }

    fn canonical(
        &self,
        row: RowRef<'_>,
        covering: Deletion,
        command: &ReplicaCommand,
        out: &mut Vec<u8>,
    ) -> Result<CanonicalRowStats> {
        let (now, columns) = (command.read.now, &command.read.columns);
        canonical_row(row, covering, now, self.gc_before, columns, &self.dropped, out)
    }

    fn unless_purgeable(&self, deletion: Deletion) -> Deletion {
        let is_past_grace = deletion.local_deletion_time < self.gc_before;
        if is_past_grace { Deletion::NONE } else { deletion }
    }

    fn start_item(&mut self, key: &PartitionKey) {
        self.items += 1;
        if !self.is_partition_started {
            self.start_partition(key, Deletion::NONE, None);
        }
    }

    fn start_partition(
        &mut self,
        key: &PartitionKey,
        deletion: Deletion,
        static_row: Option<&Vec<u8>>,
    ) {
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
