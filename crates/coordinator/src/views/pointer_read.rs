//! Reads a batch of a view's pointers.

use std::sync::Arc;
use std::task::Poll;

use helenus_request::error::{Error, Result};
use helenus_schema::ViewMapping;
use helenus_storage::model::{PartitionKey, RowRef, Slice};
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

/// The place in a view after which a read continues. No pointer need exist there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViewPosition {
    /// The view's partition.
    pub partition: PartitionKey,
    /// The clustering position, or `None` for the end of the partition.
    pub position: Option<Slice>,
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

/// The read of one batch of pointers.
pub(super) struct PointerRead {
    reader: Arc<ViewReader>,
    pub(super) read: Read,
    batch: PointerBatch,
    yield_per_page: bool,
}

impl PointerRead {
    /// Plans a read of up to `pointers_max` pointers after `from`. See [`ReadParams`] for the flags.
    pub(super) fn new(
        reader: &Arc<ViewReader>,
        command: ReadCommand,
        from: Option<&ViewPosition>,
        pointers_max: usize,
        yield_per_page: bool,
        deferred: bool,
    ) -> Result<PointerRead> {
        let batch = PointerBatch {
            pointers: Vec::new(),
            pointers_max,
            bytes: 0,
            partition: None,
            partition_pointers: 0,
            partition_pointers_max: command.rows_per_partition_max,
            failure: None,
        };
        let resume_point = from.map(|from| ResumePoint {
            key: &from.partition,
            position: from.position.as_ref(),
            rows_returned: 0,
        });
        let params = read_params(reader, pointers_max, yield_per_page);
        let params = ReadParams { resume_point, deferred, ..params };
        let read = reader.read(command, params)?;
        Ok(PointerRead { reader: Arc::clone(reader), read, batch, yield_per_page })
    }

    /// Like [`Read::try_read`].
    pub(super) fn try_read(&mut self, budget: &mut Budget) -> Result<Poll<ReadStatus>> {
        let reader = &*self.reader;
        let params = read_params(reader, self.batch.pointers_max, self.yield_per_page);
        let earlier = self.batch.pointers.len();
        let mut sink = PointerSink { mapping: &reader.mapping, batch: &mut self.batch };
        let status = reader.try_read(&mut self.read, params, earlier > 0, &mut sink, budget)?;
        budget.spend((self.batch.pointers.len() - earlier) as u64 * BASE_KEY_WORK_UNITS);
        if let Some(error) = self.batch.failure.take() {
            return Err(error);
        }
        Ok(status)
    }

    /// Takes the pointers of a finished read, in read order.
    pub(super) fn finish(&mut self) -> (Vec<Pointer>, BatchEnd) {
        let end = match self.read.paused_at() {
            Some((partition, position)) => BatchEnd::Paused(ViewPosition { partition, position }),
            None if self.batch.is_full() => BatchEnd::Full,
            None => BatchEnd::Complete,
        };
        (std::mem::take(&mut self.batch.pointers), end)
    }
}

fn read_params(reader: &ViewReader, pointers_max: usize, yield_per_page: bool) -> ReadParams<'_> {
    ReadParams {
        consistency: reader.plain_consistency(),
        speculative_retry: &reader.mapping.view.options.speculative_retry,
        read_repair: reader.read_repair,
        resume_point: None,
        rows_hint: pointers_max as u64,
        yield_per_page,
        deferred: false,
    }
}

struct PointerBatch {
    pointers: Vec<Pointer>,
    pointers_max: usize,
    bytes: usize,
    /// The current partition.
    partition: Option<PartitionKey>,
    partition_pointers: u32,
    partition_pointers_max: u32,
    failure: Option<Error>,
}

impl PointerBatch {
    fn is_full(&self) -> bool {
        self.pointers.len() >= self.pointers_max || self.bytes >= BATCH_BYTES_MAX
    }

    fn push(&mut self, mapping: &ViewMapping, position: &[u8], row: RowRef<'_>) -> Result<()> {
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

struct PointerSink<'a> {
    mapping: &'a ViewMapping,
    batch: &'a mut PointerBatch,
}

impl Sink for PointerSink<'_> {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        // The key would otherwise keep its whole block in memory.
        self.batch.partition = Some(key.as_ref().to_key());
        self.batch.partition_pointers = 0;
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        if let Err(error) = self.batch.push(self.mapping, position, row) {
            self.batch.failure = Some(error);
            return Flow::Stop;
        }
        if self.batch.is_full() { Flow::Stop } else { Flow::Continue }
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}
