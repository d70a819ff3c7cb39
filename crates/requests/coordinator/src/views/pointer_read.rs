//! Reads a batch of a view's pointers.

use std::sync::Arc;
use std::task::Poll;

use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::index::IndexedRow;
use helenus_storage::model::{PartitionKey, PartitionKeyRef, RowRef, Slice, Token};
use helenus_storage::read::{BatchOptions, RowBatch, RowFilter};
use helenus_storage::{Budget, Flow, ReadCommand, ReadStatus, Sink};

use super::pointer_list::PointerList;
use super::reader::ViewReader;
use crate::read::{Read, ReadParams, ResumePoint};

/// The most pointers whose base rows are requested from replicas at once, without yielding.
pub(super) const BATCH_POINTERS_MAX: usize = 512;
/// The size of its keys, and those of its base rows, at which a batch ends.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The place in a view after which a read continues. No pointer need exist there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViewPosition {
    /// The view's partition.
    pub partition: PartitionKey,
    /// The clustering position, or `None` for the end of the partition.
    pub position: Option<Slice>,
}

impl ViewPosition {
    /// Returns the point at which a read continues after this position.
    pub fn resume_point(&self) -> ResumePoint<'_> {
        ResumePoint { key: &self.partition, position: self.position.as_ref(), rows_returned: 0 }
    }

    pub(super) fn is_end(&self) -> bool {
        self.position.is_none()
    }
}

/// The sink of a read of pointers.
pub(super) struct PointerBatch {
    reader: Arc<ViewReader>,
    yield_per_page: bool,
    /// The pointers that pass [`ViewReader::key_filter`].
    pub(super) list: PointerList,
    /// For a sweep, the timestamp of each.
    pub(super) timestamps: Vec<i64>,
    /// The pointers read, including rejected ones. A rejected partition may count as one.
    pub(super) examined: usize,
    pointers_max: usize,
    /// The current partition.
    token: Token,
    partition: Vec<u8>,
    is_partition_accepted: bool,
    partition_pointers: u32,
    partition_pointers_max: u32,
    full_at: Option<ViewPosition>,
    /// Absent for a sweep, because batches have no timestamps.
    batch_options: Option<BatchOptions>,
    failure: Option<Error>,
}

impl PointerBatch {
    /// Plans a read of up to `pointers_max` pointers after `from`. See [`ReadParams`] for the flags.
    pub(super) fn plan(
        reader: &Arc<ViewReader>,
        command: ReadCommand,
        from: Option<&ViewPosition>,
        pointers_max: usize,
        yield_per_page: bool,
        deferred: bool,
    ) -> Result<(Read, PointerBatch)> {
        let batch_options = BatchOptions {
            filter: None,
            takes_whole_partitions: true,
            reads_to_end: false,
            tombstone_threshold: None,
        };
        let batch = PointerBatch {
            reader: Arc::clone(reader),
            yield_per_page,
            list: PointerList::default(),
            timestamps: Vec::new(),
            examined: 0,
            pointers_max,
            token: Token(0),
            partition: Vec::new(),
            is_partition_accepted: true,
            partition_pointers: 0,
            partition_pointers_max: command.rows_per_partition_max,
            full_at: None,
            batch_options: reader.sweep_replicas.is_none().then_some(batch_options),
            failure: None,
        };
        let resume_point = from.map(ViewPosition::resume_point);
        let params = ReadParams { resume_point, deferred, ..batch.read_params(reader) };
        Ok((reader.read(command, params)?, batch))
    }

    fn read_params<'a>(&self, reader: &'a ViewReader) -> ReadParams<'a> {
        ReadParams {
            speculative_retry: &reader.mapping.view.options.speculative_retry,
            read_repair: reader.read_repair,
            rows_hint: self.pointers_max as u64,
            yield_per_page: self.yield_per_page,
            ..ReadParams::new(reader.plain_consistency())
        }
    }

    /// Like [`Read::try_read`].
    pub(super) fn try_read(
        &mut self,
        read: &mut Read,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let reader = Arc::clone(&self.reader);
        let params = self.read_params(&reader);
        let earlier = self.examined;
        let status = reader.try_read(read, params, earlier > 0, self, budget)?;
        budget.spend((self.examined - earlier) as u64);
        self.failure.take().map_or(Ok(status), Err)
    }

    /// Returns the place after which more pointers may follow the finished `read`, if there is one.
    pub(super) fn take_end(&mut self, read: &Read) -> Option<ViewPosition> {
        let paused_at =
            read.paused_at().map(|(partition, position)| ViewPosition { partition, position });
        self.full_at.take().or(paused_at)
    }

    fn enter_partition(&mut self, key: PartitionKeyRef<'_>) -> Result<()> {
        self.token = key.token;
        key.key.clone_into(&mut self.partition);
        self.partition_pointers = 0;
        if let Some(filter) = &self.reader.key_filter {
            let partition = IndexedRow { key: key.key, position: &[], row: None };
            self.is_partition_accepted =
                filter.matches_partition(partition).map_err(storage_error)?;
        }
        Ok(())
    }

    fn add(&mut self, position: &[u8]) -> Result<Flow> {
        self.partition_pointers += 1;
        let is_at_limit = self.partition_pointers >= self.partition_pointers_max;
        let mut is_accepted = self.is_partition_accepted;
        // The caller must learn of a limit. It tests every row again anyway.
        if let Some(filter) = &self.reader.key_filter
            && is_accepted
            && !is_at_limit
        {
            let row = IndexedRow { key: &self.partition, position, row: None };
            is_accepted = filter.matches_row(row).map_err(storage_error)?;
        }
        if is_accepted {
            let partition = PartitionKeyRef { token: self.token, key: &self.partition };
            self.list.push(&self.reader.mapping, partition, position, is_at_limit)?;
        }
        Ok(self.advance(Some(position), Flow::Continue))
    }

    fn add_batch(&mut self, batch: &RowBatch<'_>) -> Result<Flow> {
        for (index, row) in batch.selected().iter().enumerate() {
            if batch.has_whole_partitions() {
                let key = batch.key(*row as usize).map_err(storage_error)?;
                if index == 0 || key.key != self.partition {
                    self.enter_partition(key)?;
                }
            }
            if self.add(batch.position(*row as usize).map_err(storage_error)?)? == Flow::Stop {
                return Ok(Flow::Stop);
            }
        }
        Ok(Flow::Continue)
    }

    /// Counts the pointer at `position`, or the whole partition. Returns `flow` unless that fills
    /// the batch.
    fn advance(&mut self, position: Option<&[u8]>, flow: Flow) -> Flow {
        self.examined += 1;
        if self.examined < self.pointers_max && self.list.key_bytes() < BATCH_BYTES_MAX {
            return flow;
        }
        let partition = PartitionKey { token: self.token, key: Slice::copy(&self.partition) };
        self.full_at = Some(ViewPosition { partition, position: position.map(Slice::copy) });
        Flow::Stop
    }

    fn fail(&mut self, error: Error) -> Flow {
        self.failure = Some(error);
        Flow::Stop
    }
}

impl Sink for PointerBatch {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        match self.enter_partition(key.as_ref()) {
            Ok(()) if self.is_partition_accepted => Flow::Continue,
            Ok(()) => self.advance(None, Flow::NextPartition),
            Err(error) => self.fail(error),
        }
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let Some(liveness) = row.liveness() else {
            let view = &self.reader.mapping.view;
            let message = format!("{}.{} holds a row that is no pointer", view.keyspace, view.name);
            return self.fail(Error::server(message));
        };
        if self.reader.sweep_replicas.is_some() {
            self.timestamps.push(liveness.timestamp);
        }
        self.add(position).unwrap_or_else(|error| self.fail(error))
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        self.batch_options.as_ref()
    }

    fn batch(&mut self, batch: &RowBatch<'_>) -> Flow {
        self.add_batch(batch).unwrap_or_else(|error| self.fail(error))
    }
}
