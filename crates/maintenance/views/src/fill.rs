//! A step of a fill: reads a page of base rows from the live replicas, and writes their pointers.

use std::sync::Arc;
use std::task::Poll;

use cql_lite::wire::ErrorKind;
use helenus_cluster::view_build::ViewScan;
use helenus_coordinator::read::ReadParams;
use helenus_coordinator::views::{ViewPosition, pointer_mutation};
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::Error;
use helenus_schema::{ReadRepair, RowKey, ViewMapping};
use helenus_storage::model::{ColumnSet, Entry, PartitionKey, RowRef, Slice};
use helenus_storage::{Flow, Partitions, ReadCommand, Sink};

use crate::error::{Result, ViewError};
use crate::step::{StepOutcome, ViewScanStep};

/// The base rows of one step.
const PAGE_ROWS_MAX: u64 = 1024;
/// Filling a row costs about as much as transferring this many bytes.
const ROW_COST_BYTES: u64 = 512;
/// The size of the pointers' keys at which a step ends.
const PAGE_BYTES_MAX: usize = 256 << 10;

impl ViewScanStep<'_> {
    /// Writes the pointers of the next base rows in `partitions`.
    ///
    /// The read repairs the replicas that it uses, so no quorum returns an older version of a row,
    /// which would need another pointer.
    pub(crate) async fn fill(
        &self,
        partitions: Partitions,
        from: Option<&ViewPosition>,
    ) -> Result<StepOutcome> {
        let context = &self.service.context;
        let view = &self.mapping.view;
        let omitted = self.replicas.omitted();
        if omitted.overlaps(partitions.token_bounds()) {
            self.record_omission(&omitted).await?;
        }
        let (page, next) = self.read_base_rows(partitions, from).await?;
        let fence = self.state.view_state(view.id).ok_or(ViewError::Dropped)?;
        let timestamp = fence.pointer_timestamp(context.clock.wall_micros());
        let mut mutations = Vec::with_capacity(page.keys.len());
        for key in &page.keys {
            mutations.push(pointer_mutation(self.replicas.keyspace, view.id, key, timestamp));
        }
        self.write(&mutations).await?;
        self.check_ring()?;

        let live_pointers = mutations.len() as u64;
        self.service.metrics.filled.add(live_pointers);
        self.service.metrics.skipped.add(page.invalid_rows);
        let counts = ViewScan { live_pointers, discarded: page.invalid_rows, ..ViewScan::new(0) };
        Ok(StepOutcome { counts, next })
    }

    async fn read_base_rows(
        &self,
        partitions: Partitions,
        from: Option<&ViewPosition>,
    ) -> Result<(BasePage, Option<ViewPosition>)> {
        let context = &self.service.context;
        let coordinator = &context.coordinator;
        let base = &self.mapping.base;
        let mut command = ReadCommand::new(base.id, partitions, self.ttl_now());
        command.columns = ColumnSet::new(self.mapping.key_column().map(|column| column.id));
        let step_bytes = context.replica.engine().io_budget().step_bytes();
        let rows_max = PAGE_ROWS_MAX.min(step_bytes / ROW_COST_BYTES);
        let params = ReadParams {
            consistency: self.replicas.read_consistency(),
            speculative_retry: &base.options.speculative_retry,
            read_repair: ReadRepair::Blocking,
            resume_point: from.map(ViewPosition::resume_point),
            rows_hint: rows_max,
            yield_per_page: false,
            deferred: false,
        };
        let read = coordinator.read_for_scan(&self.request, &self.replicas, command, params)?;
        let pause_at = context.clock.monotonic() + read.timeout(coordinator) / 2;
        let page = BasePage::new(self.mapping.clone(), rows_max);
        let request = &self.request;
        let read = read.run(coordinator, request, Poll::Pending, page, move |read, page, turn| {
            if turn.now() >= pause_at {
                read.pause();
            }
            let status = read.try_read(turn.coordinator, page, turn.budget)?;
            page.failure.take().map_or(Ok(status), Err)
        });
        let (read, mut page) = read.await?;
        let paused_at = read.paused_at();
        let position = read.newest_position();
        drop(read);
        // A crash must not bring back a version of a row that has no pointer.
        context.replica.wait_until_durable(position).await?;

        let paused_at = paused_at.map(|(partition, position)| ViewPosition { partition, position });
        let next = page.full_at.take().or(paused_at);
        Ok((page, next))
    }
}

/// Collects the view keys of base rows.
struct BasePage {
    mapping: Arc<ViewMapping>,
    keys: Vec<RowKey>,
    key_bytes: usize,
    rows: u64,
    rows_max: u64,
    /// The rows that were written before the view existed, and whose view key is too long.
    invalid_rows: u64,
    partition: Option<PartitionKey>,
    /// The last row, if it has filled the page.
    full_at: Option<ViewPosition>,
    failure: Option<Error>,
}

impl BasePage {
    fn new(mapping: Arc<ViewMapping>, rows_max: u64) -> BasePage {
        BasePage {
            mapping,
            keys: Vec::new(),
            key_bytes: 0,
            rows: 0,
            rows_max,
            invalid_rows: 0,
            partition: None,
            full_at: None,
            failure: None,
        }
    }

    fn add_row(&mut self, position: &[u8], row: RowRef<'_>) -> std::result::Result<Flow, Error> {
        let Some(partition) = &self.partition else {
            return Err(Error::server("a read returned a row before its partition"));
        };
        let key_column = self.mapping.key_column().map(|column| column.id);
        let mut key_value = None;
        for entry in row.entries() {
            if let Entry::Cell(cell) = entry.map_err(storage_error)?
                && Some(cell.column) == key_column
            {
                key_value = Some(cell.value);
            }
        }
        match self.mapping.view_key(&partition.key, position, key_value, &Meter::unlimited()) {
            Ok(Some(key)) => {
                self.key_bytes += key.partition.len() + key.clustering.len();
                self.keys.push(key);
            }
            Ok(None) => {}
            Err(error) if *error.kind == ErrorKind::Invalid => self.invalid_rows += 1,
            Err(error) => return Err(error),
        }
        self.rows += 1;
        if self.rows < self.rows_max && self.key_bytes < PAGE_BYTES_MAX {
            return Ok(Flow::Continue);
        }
        let position = Some(Slice::copy(position));
        self.full_at = Some(ViewPosition { partition: partition.clone(), position });
        Ok(Flow::Stop)
    }
}

impl Sink for BasePage {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.partition = Some(key.clone());
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        match self.add_row(position, row) {
            Ok(flow) => flow,
            Err(error) => {
                self.failure = Some(error);
                Flow::Stop
            }
        }
    }
}
