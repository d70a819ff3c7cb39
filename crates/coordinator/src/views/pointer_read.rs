//! Reads a batch of a view's pointers.

use std::sync::Arc;
use std::task::Poll;

use helenus_request::error::{Error, Result};
use helenus_storage::model::{PartitionKey, RowRef, Slice, Token};
use helenus_storage::read::RowKey;
use helenus_storage::{Budget, Flow, ReadCommand, ReadStatus, Sink};

use super::aliases::decorate;
use super::reader::ViewReader;
use crate::read::{Read, ReadParams, ResumePoint};

/// Maximum number of pointers in a batch. Their base rows are requested without yielding.
pub(super) const BATCH_POINTERS_MAX: usize = 512;
/// The size of its keys at which a batch ends.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The work of deriving the key of a base row, in the units of a [`Budget`].
const BASE_KEY_WORK_UNITS: u64 = 2;

/// A stored row of a materialized view.
#[derive(Debug, Clone)]
pub struct Pointer {
    /// The view's partition.
    pub partition: PartitionKey,
    /// The clustering position in the view.
    pub position: Slice,
    /// The write timestamp, in microseconds.
    pub timestamp: i64,
    pub(super) base: RowKey,
    /// Whether the read's per-partition limit ended the partition here.
    pub(super) is_at_limit: bool,
}

impl Pointer {
    /// Returns the token of the base row.
    pub fn base_token(&self) -> Token {
        self.base.partition.token
    }
}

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

/// The reason for which a batch has ended.
pub(super) enum BatchEnd {
    /// More pointers may follow the last one.
    Full,
    /// The read has paused here, at or after its last pointer.
    Paused(ViewPosition),
    /// No pointer follows.
    Complete,
}

/// The sink of a read of pointers.
pub(super) struct PointerBatch {
    reader: Arc<ViewReader>,
    yield_per_page: bool,
    /// In read order.
    pub(super) pointers: Vec<Pointer>,
    pointers_max: usize,
    bytes: usize,
    /// The current partition.
    partition: Option<PartitionKey>,
    partition_pointers: u32,
    partition_pointers_max: u32,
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
        let batch = PointerBatch {
            reader: Arc::clone(reader),
            yield_per_page,
            pointers: Vec::new(),
            pointers_max,
            bytes: 0,
            partition: None,
            partition_pointers: 0,
            partition_pointers_max: command.rows_per_partition_max,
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
        let earlier = self.pointers.len();
        let status = reader.try_read(read, params, earlier > 0, self, budget)?;
        budget.spend((self.pointers.len() - earlier) as u64 * BASE_KEY_WORK_UNITS);
        self.failure.take().map_or(Ok(status), Err)
    }

    /// Returns why the finished `read` has ended.
    pub(super) fn end(&self, read: &Read) -> BatchEnd {
        match read.paused_at() {
            Some((partition, position)) => BatchEnd::Paused(ViewPosition { partition, position }),
            None if self.is_full() => BatchEnd::Full,
            None => BatchEnd::Complete,
        }
    }

    fn is_full(&self) -> bool {
        self.pointers.len() >= self.pointers_max || self.bytes >= BATCH_BYTES_MAX
    }

    fn push(&mut self, position: &[u8], row: RowRef<'_>) -> Result<()> {
        let mapping = &self.reader.mapping;
        let (Some(partition), Some(liveness)) = (&self.partition, row.liveness()) else {
            let view = &mapping.view;
            let message = format!("{}.{} holds a row that is no pointer", view.keyspace, view.name);
            return Err(Error::server(message));
        };
        let base = mapping.base_key(&partition.key, position)?;
        self.bytes += partition.key.len() + position.len();
        self.partition_pointers += 1;
        self.pointers.push(Pointer {
            partition: partition.clone(),
            position: Slice::copy(position),
            timestamp: liveness.timestamp,
            base: RowKey {
                partition: decorate(base.partition),
                position: Slice::from(base.clustering),
            },
            is_at_limit: self.partition_pointers >= self.partition_pointers_max,
        });
        Ok(())
    }
}

impl Sink for PointerBatch {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        // The key would otherwise keep its whole block in memory.
        self.partition = Some(key.as_ref().to_key());
        self.partition_pointers = 0;
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        if let Err(error) = self.push(position, row) {
            self.failure = Some(error);
            return Flow::Stop;
        }
        if self.is_full() { Flow::Stop } else { Flow::Continue }
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}
