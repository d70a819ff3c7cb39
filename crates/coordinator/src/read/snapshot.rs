//! Emits the rows that a read-only transaction has collected from several partitions.

use helenus_request::error::Result;
use helenus_storage::model::{LogPosition, PartitionKey};
use helenus_storage::{Budget, Flow, ReadCommand, ReadStatus, Sink};

use crate::selection::SelectedRows;

/// The rows of a command's partitions at one instant.
pub(super) struct Snapshot {
    /// One query for each key of the command.
    pub(super) rows: SelectedRows,
    /// The number of partitions that the sink has received.
    emitted: usize,
    is_stopped: bool,
}

impl Snapshot {
    pub(super) fn new(rows: SelectedRows) -> Snapshot {
        Snapshot { rows, emitted: 0, is_stopped: false }
    }

    /// Passes the remaining partitions to `sink`, as far as `budget` allows.
    #[inline(never)]
    pub(super) fn emit(
        &mut self,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<ReadStatus> {
        while !self.is_stopped {
            let Some(key) = command.partitions.keys().get(self.emitted) else {
                return Ok(ReadStatus::Done);
            };
            if budget.is_exhausted() {
                return Ok(ReadStatus::Yield);
            }
            let rows = self.rows.take_query(self.emitted).unwrap_or_default();
            self.emitted += 1;
            for row in rows.rows.values() {
                budget.spend_row(row.len());
            }
            self.is_stopped = rows.emit(key, command, sink)? == Flow::Stop;
        }
        Ok(ReadStatus::Stopped)
    }

    /// Returns the last partition emitted.
    pub(super) fn partition<'a>(&self, command: &'a ReadCommand) -> Option<&'a PartitionKey> {
        command.partitions.keys().get(self.emitted.checked_sub(1)?)
    }

    pub(super) fn newest_position(&self) -> LogPosition {
        self.rows.newest_position()
    }
}
