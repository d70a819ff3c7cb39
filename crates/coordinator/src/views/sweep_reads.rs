//! The reads with which a sweep finds stale pointers. They also work on a view that is not built.
//! `ALL` means the replicas that exist, as in [`Coordinator::read_existing_replicas`].

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::{ReadRepair, ViewMapping};
use helenus_storage::model::{ColumnSet, Entry, RowRef};
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus};

use super::base_read::{BaseRead, BaseReadOptions, with_key_column};
use super::pointer_read::{BATCH_POINTERS_MAX, BatchEnd, Pointer, PointerRead, ViewPosition};
use super::reader::ViewReader;
use crate::read::{Read, ReadTask};
use crate::requests::Coordinator;

/// A page of a view's pointers.
#[derive(Debug)]
pub struct PointerPage {
    /// At most 512 pointers, in the view's order. Tombstones can leave any page empty.
    pub pointers: Vec<Pointer>,
    /// The place after which the next page starts, or `None` after the last page.
    pub next: Option<ViewPosition>,
}

/// The outcome of checking pointers against their base rows.
#[derive(Debug, Default)]
pub struct StalePointers {
    /// The pointers whose base row does not match.
    pub pointers: Vec<Pointer>,
    /// Whether a TTL may end the match of another pointer.
    pub others_may_expire: bool,
}

/// Returns whether a matching base row, of which only the view's key column was read, may expire.
fn may_expire(row: &[u8]) -> bool {
    let Ok(row) = RowRef::parse(row) else { return true };
    match row.entries().next() {
        Some(Ok(Entry::Cell(key_cell))) => key_cell.ttl() > 0,
        _ => row.liveness().is_none_or(|liveness| liveness.is_expiring()),
    }
}

/// Runs the reads of one step of a view's sweep.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct SweepReader<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    pub context: &'a RequestContext,
    pub mapping: &'a Arc<ViewMapping>,
    pub consistency: Consistency,
}

impl SweepReader<'_> {
    /// Reads a page of the pointers in `partitions` of a view, after `from`, which must be the
    /// [`PointerPage::next`] of the same partitions.
    ///
    /// # Errors
    ///
    /// Fails like any read, also if the view has been dropped.
    pub async fn read_pointers(
        self,
        partitions: Partitions,
        from: Option<&ViewPosition>,
    ) -> Result<PointerPage> {
        let SweepReader { context, mapping, .. } = self;
        let reader = self.view_reader()?;
        let now = context.timestamp_micros.div_euclid(1_000_000);
        let command = ReadCommand::new(mapping.view.id, partitions, now);
        let timeout = self.coordinator.read_timeout(&command);
        let read = PointerRead::new(&reader, command, from, BATCH_POINTERS_MAX, false, false)?;
        let pause_at = self.coordinator.clock.monotonic() + timeout / 2;
        let task = Box::new(PointerTask { read, pause_at });
        let status = Poll::Ready(ReadStatus::Yield);
        let mut task = self.coordinator.complete_read(context, task, status, &mut ()).await?;

        let (pointers, end) = task.read.finish();
        let next = match end {
            BatchEnd::Full => pointers.last().map(|last| ViewPosition {
                partition: last.partition.clone(),
                position: Some(last.position.clone()),
            }),
            BatchEnd::Paused(position) => Some(position),
            BatchEnd::Complete => None,
        };
        Ok(PointerPage { pointers, next })
    }

    /// Returns those `pointers` of one [`PointerPage`] whose base row does not match at `now`, in
    /// seconds since the Unix epoch.
    ///
    /// Whatever the table's `read_repair` option, the base rows are on enough
    /// replicas for `consistency` when this returns. This node's copy is durable.
    ///
    /// # Errors
    ///
    /// Fails like any read, also if the base table has been dropped.
    pub async fn find_stale_pointers(
        self,
        pointers: Vec<Pointer>,
        now: i64,
    ) -> Result<StalePointers> {
        let SweepReader { context, consistency, .. } = self;
        let mut stale = StalePointers::default();
        if pointers.is_empty() {
            return Ok(stale);
        }
        let reader = self.view_reader()?;
        let columns = &with_key_column(&reader, &ColumnSet::new([]));
        // A matching row holds only a value that is also in its pointer's key.
        let bytes_max = usize::MAX;
        let options = BaseReadOptions {
            consistency,
            columns,
            now,
            bypass_cache: false,
            bytes_max,
            deferred: false,
        };
        let task = Box::new(BaseRead::new(&reader, pointers.into_iter(), &options)?);
        let status = Poll::Ready(ReadStatus::Yield);
        let task = self.coordinator.complete_read(context, task, status, &mut ()).await?;
        // A crash must not undo a write because of which a pointer is deleted.
        self.coordinator.replica.wait_until_durable(task.read.newest_position()).await?;

        for (pointer, row) in task.rows.pointers {
            match row {
                Some(row) => stale.others_may_expire |= may_expire(&row),
                None => stale.pointers.push(pointer),
            }
        }
        Ok(stale)
    }

    fn view_reader(self) -> Result<Arc<ViewReader>> {
        let SweepReader { context, mapping, consistency, .. } = self;
        let schema = self.coordinator.metadata.schema();
        let name = &mapping.view.keyspace;
        let Some(keyspace) = schema.keyspace(name) else {
            return Err(Error::invalid(format!("Keyspace {name} no longer exists")));
        };
        Ok(Arc::new(ViewReader {
            coordinator: Arc::clone(self.coordinator),
            request: context.clone(),
            mapping: Arc::clone(mapping),
            keyspace: keyspace.id,
            consistency,
            read_repair: ReadRepair::Blocking,
            serial_reader: None,
            is_sweep: true,
        }))
    }
}

struct PointerTask {
    read: PointerRead,
    /// When to end the page even if it is not full, on the monotonic clock.
    pause_at: Duration,
}

impl ReadTask<()> for Box<PointerTask> {
    fn read(&mut self) -> Option<&mut Read> {
        Some(&mut self.read.read)
    }

    fn advance(
        &mut self,
        coordinator: &Arc<Coordinator>,
        _: &RequestContext,
        (): &mut (),
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        if coordinator.clock.monotonic() >= self.pause_at {
            self.read.read.pause();
        }
        self.read.try_read(budget)
    }
}

impl ReadTask<()> for Box<BaseRead> {
    fn read(&mut self) -> Option<&mut Read> {
        Some(&mut self.read)
    }

    fn advance(
        &mut self,
        _: &Arc<Coordinator>,
        _: &RequestContext,
        (): &mut (),
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        self.try_read(budget)
    }
}
