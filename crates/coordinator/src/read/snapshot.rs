//! A serial read of several partitions of a transactional table, as one read-only transaction.

use std::sync::Arc;

use cql_lite::wire::{Consistency, WriteType};
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_storage::model::{KeyspaceId, LogPosition, PartitionKey};
use helenus_storage::{Budget, Flow, ReadCommand, ReadStatus, RowSelection, Sink};

use crate::paxos::message::TRANSACTION_PARTITIONS_MAX;
use crate::paxos::{TransactionAccess, TransactionRequest};
use crate::requests::Coordinator;
use crate::selection::{ReadSelection, SelectedRows};
use crate::update::{Update, UpdateParams};

/// The rows of a command's partitions at one instant.
pub(super) struct Snapshot {
    /// One query for each key of the command.
    pub(super) rows: SelectedRows,
    /// The number of partitions that the sink has received.
    emitted: usize,
    is_stopped: bool,
}

struct NoWrites;

impl Update for NoWrites {
    type Output = ();

    fn apply(&self, _: &SelectedRows, _: i64) -> Result<(Vec<Vec<u8>>, ())> {
        Ok((Vec::new(), ()))
    }
}

impl Snapshot {
    /// Reads the partitions that `command` lists. Returns `None` if they are too many for a
    /// transaction, or if one of them exceeds its share of a page.
    pub(super) async fn read(
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: &ReadCommand,
    ) -> Result<Option<Box<Snapshot>>> {
        let keys = command.partitions.keys();
        let lists_rows = matches!(command.selection, RowSelection::Listed(_));
        if keys.len() > TRANSACTION_PARTITIONS_MAX || lists_rows {
            return Ok(None);
        }
        let mut selection = ReadSelection::default();
        let bytes_max = Some(PAGE_BYTES_MAX / keys.len());
        for key in keys {
            selection.add_bounded_query(keyspace, key.clone(), command, bytes_max);
        }
        let params = UpdateParams {
            consistency: Consistency::Quorum,
            write_type: WriteType::Cas,
            timestamp: context.timestamp_micros,
            client_timestamp: None,
            now_seconds: command.now,
            tombstones_max: command.tombstones_max,
        };
        let access = TransactionAccess::ReadOnly;
        let request = TransactionRequest { update: NoWrites, selection, params, access };
        let rows = match coordinator.transact(context, request).await {
            Ok(outcome) => outcome.rows,
            // The mode has just been turned off, so the statement needs no snapshot.
            Err(_) if !coordinator.metadata.state().are_transactions_enabled(command.table) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let mut partitions = (0..keys.len()).filter_map(|index| rows.query(index));
        if partitions.any(|partition| partition.is_truncated) {
            return Ok(None);
        }
        Ok(Some(Box::new(Snapshot { rows, emitted: 0, is_stopped: false })))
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
