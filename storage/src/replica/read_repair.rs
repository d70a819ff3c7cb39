//! Read repair: builds mutations from the data that a replica is missing.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use crate::error::{ErrorKind, Result};
use crate::model::mutation::TableUpdateBuilder;
use crate::model::row::RowWriter;
use crate::model::{
    CellKind, ColumnSet, Deletion, Entry, KeyspaceId, Liveness, MutationBuilder, PartitionKey,
    PositionRange, RowRef, Slice, TableId,
};

/// A read repair mutation for a stale replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRepair {
    /// Index of the replica.
    pub replica: usize,
    /// The encoded single-partition mutation.
    pub mutation: Vec<u8>,
}

/// Identifies the tombstones that read repair omits. Times are in seconds since the Unix epoch.
#[derive(Clone, Copy)]
pub(super) struct PurgeHorizon {
    pub(super) now: i64,
    pub(super) gc_before: i64,
}

impl PurgeHorizon {
    /// Omits nothing.
    pub(super) const NONE: PurgeHorizon = PurgeHorizon { now: i64::MIN, gc_before: i64::MIN };

    fn filter(self, deletion: Deletion) -> Deletion {
        if deletion.local_deletion_time < self.gc_before { Deletion::NONE } else { deletion }
    }

    fn omits_liveness(self, liveness: &Liveness) -> bool {
        !liveness.is_live(self.now) && liveness.written_at() < self.gc_before
    }

    fn omits_entry(self, entry: &Entry<'_>) -> bool {
        match entry {
            Entry::ColumnDeletion(_, deletion) => self.filter(*deletion).is_none(),
            Entry::Cell(cell) => {
                let is_old = cell.local_deletion_time().is_some_and(|time| time < self.gc_before);
                is_old && !cell.is_live(self.now)
            }
        }
    }
}

/// Estimated encoding overhead per item.
const OVERHEAD_BYTES: usize = 64;

/// What the mutations of one read have in common.
#[derive(Clone, Copy)]
pub(super) struct RepairOptions {
    pub(super) keyspace: KeyspaceId,
    pub(super) table: TableId,
    pub(super) bytes_max: usize,
    pub(super) horizon: PurgeHorizon,
    pub(super) reversed: bool,
}

/// Builds a sequence of size-limited, single-partition mutations.
pub(super) struct MutationBatcher {
    pub(super) options: RepairOptions,
    builder: Option<MutationBuilder>,
    bytes: usize,
    /// The open range tombstone: its start in read order and its deletion.
    open_range: Option<(Slice, Deletion)>,
    pub(super) finished_mutations: Vec<Vec<u8>>,
    /// Set if data was omitted because it is too large for a mutation, or the read did not fetch it.
    pub(super) is_incomplete: bool,
}

impl MutationBatcher {
    pub(super) fn new(options: RepairOptions) -> MutationBatcher {
        MutationBatcher {
            options,
            builder: None,
            bytes: 0,
            open_range: None,
            finished_mutations: Vec::new(),
            is_incomplete: false,
        }
    }

    /// Adds a partition deletion.
    pub(super) fn add_partition_deletion(&mut self, key: &PartitionKey, deletion: Deletion) {
        debug_assert!(
            self.builder.is_none() && self.open_range.is_none(),
            "a read repair mutation has one partition"
        );
        if !self.options.horizon.filter(deletion).is_none() {
            self.update(key, 0).partition_deletion(deletion);
        }
    }

    /// Adds the part of `merged` that is missing from `replica_row`, split into size-limited rows.
    /// The static row has no `position`.
    pub(super) fn add_row(
        &mut self,
        key: &PartitionKey,
        position: Option<&[u8]>,
        merged: RowRef<'_>,
        replica_row: Option<RowRef<'_>>,
        columns: &ColumnSet,
    ) -> Result<()> {
        let RepairOptions { horizon, bytes_max, .. } = self.options;
        let replica_row = replica_row.map_or_else(|| RowRef::parse(EMPTY_ROW), Ok)?;
        // Original keys are reconciled by the newest timestamp in their row, so a differing one
        // must be sent with the whole row.
        let original_key = merged.original_key();
        let needs_full_row = original_key.is_some() && original_key != replica_row.original_key();
        let liveness = merged
            .liveness()
            .filter(|_| needs_full_row || merged.liveness() != replica_row.liveness())
            .filter(|liveness| !horizon.omits_liveness(liveness));
        let lacks_deletion = needs_full_row || merged.deletion() != replica_row.deletion();
        let deletion =
            if lacks_deletion { horizon.filter(merged.deletion()) } else { Deletion::NONE };

        let mut replica_entries = replica_row.entries();
        let mut replica_entry = replica_entries.next().transpose()?;
        let mut row = Vec::new();
        let mut writer = RowWriter::new(&mut row, liveness, deletion, original_key);
        let mut bytes = 0;
        for entry in merged.entries() {
            let entry = entry?;
            while replica_entry.is_some_and(|other| other.cmp_sort_key(&entry).is_lt()) {
                replica_entry = replica_entries.next().transpose()?;
            }
            let is_on_replica = replica_entry == Some(entry);
            if is_on_replica && !needs_full_row || horizon.omits_entry(&entry) {
                continue;
            }
            // The value of a live cell of an unselected column is unavailable.
            if let Entry::Cell(cell) = &entry
                && matches!(cell.kind, CellKind::Live | CellKind::Expiring { .. })
                && !columns.contains(cell.column)
            {
                self.is_incomplete |= !is_on_replica;
                continue;
            }
            let entry_bytes = estimated_size(&entry);
            if bytes > 0 && bytes + entry_bytes > bytes_max {
                let is_non_empty = writer.finish();
                debug_assert!(is_non_empty, "a read repair sends every missing entry");
                self.push_row(key, position, &row)?;
                row.clear();
                writer = RowWriter::new(&mut row, None, Deletion::NONE, original_key);
                bytes = 0;
            }
            bytes += entry_bytes;
            writer.push(&entry);
        }
        if writer.finish() {
            self.push_row(key, position, &row)?;
        }
        Ok(())
    }

    fn push_row(&mut self, key: &PartitionKey, position: Option<&[u8]>, row: &[u8]) -> Result<()> {
        match position {
            Some(position) => self.update(key, position.len() + row.len()).row(position, row),
            None => self.update(key, row.len()).static_row(row)?,
        };
        Ok(())
    }

    /// Sets the range deletion to write from `position` onwards, in read order.
    pub(super) fn set_range_deletion(
        &mut self,
        key: &PartitionKey,
        position: &Slice,
        deletion: Deletion,
    ) {
        let deletion = self.options.horizon.filter(deletion);
        let current_deletion =
            self.open_range.as_ref().map_or(Deletion::NONE, |(_, deletion)| *deletion);
        if current_deletion == deletion {
            return;
        }
        if let Some((start, deletion)) = self.open_range.take() {
            let position = position.clone();
            let range = if self.options.reversed {
                PositionRange { start: position, end: start }
            } else {
                PositionRange { start, end: position }
            };
            let bytes = range.start.len() + range.end.len();
            // A page can end at the marker that opens a range.
            if !range.is_empty() {
                self.update(key, bytes).range_tombstone(&range, deletion);
            }
        }
        self.open_range = (!deletion.is_none()).then(|| (position.clone(), deletion));
    }

    /// Finishes the current partition's mutation, if any. An unclosed range tombstone is dropped.
    pub(super) fn end_partition(&mut self) -> Result<()> {
        self.open_range = None;
        self.bytes = 0;
        let Some(builder) = self.builder.take() else { return Ok(()) };
        match builder.finish() {
            Ok(mutation) => self.finished_mutations.push(mutation),
            // A cell that barely fit in its original mutation may exceed the limit when it is
            // combined with a different original key.
            Err(error) if error.kind() == ErrorKind::TooLarge => self.is_incomplete = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the current partition's update, starting a new mutation if `bytes` more would not
    /// fit.
    fn update(&mut self, key: &PartitionKey, bytes: usize) -> &mut TableUpdateBuilder {
        debug_assert_eq!(
            self.builder.is_some(),
            self.bytes > 0,
            "the size limit applies to the open mutation"
        );
        let bytes = bytes + OVERHEAD_BYTES;
        if self.bytes > 0 && self.bytes + bytes > self.options.bytes_max {
            let range = self.open_range.take();
            if self.end_partition().is_err() {
                self.is_incomplete = true;
            }
            self.open_range = range;
        }
        self.bytes += bytes;
        let RepairOptions { keyspace, table, .. } = self.options;
        let new_builder = || MutationBuilder::new(keyspace, key.as_ref());
        self.builder.get_or_insert_with(new_builder).table(table)
    }
}

const EMPTY_ROW: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 0];

fn estimated_size(entry: &Entry<'_>) -> usize {
    match entry {
        Entry::ColumnDeletion(..) => OVERHEAD_BYTES,
        Entry::Cell(cell) => {
            let path_len = cell.path.map_or(0, <[u8]>::len);
            let original_path_len = cell.original_path.map_or(0, <[u8]>::len);
            OVERHEAD_BYTES + path_len + original_path_len + cell.value.len()
        }
    }
}
