//! The reads with which a sweep finds stale pointers. They also work on a view that is not built.

use std::sync::Arc;
use std::task::Poll;

use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_schema::{ReadRepair, ViewMapping};
use helenus_storage::model::{ColumnSet, Entry, RowRef};
use helenus_storage::{Partitions, ReadCommand, ReadStatus};

use super::base_read::BaseRows;
use super::pointer_read::{BATCH_POINTERS_MAX, BatchEnd, Pointer, PointerBatch, ViewPosition};
use super::reader::ViewReader;
use super::scan_replicas::ScanReplicas;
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
    /// The times at which a TTL ends the match of other pointers, in seconds since the Unix epoch.
    pub expiries: Vec<i64>,
}

/// Returns when a matching base row, of which only the view's key column was read, expires. That is
/// 0 if it is unknown, because the row lives through its other columns.
fn expiry(row: &[u8]) -> Option<i64> {
    let Ok(row) = RowRef::parse(row) else { return Some(0) };
    match (row.entries().next(), row.liveness()) {
        (Some(Ok(Entry::Cell(key_cell))), _) => (key_cell.ttl() > 0).then(|| key_cell.expiry()),
        (_, Some(liveness)) => liveness.is_expiring().then_some(liveness.expiry),
        (_, None) => Some(0),
    }
}

/// Runs the reads of one step of a view's sweep.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct SweepReader<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    pub context: &'a RequestContext,
    pub mapping: &'a Arc<ViewMapping>,
    pub replicas: &'a Arc<ScanReplicas>,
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
        let SweepReader { coordinator, context, mapping, .. } = self;
        let reader = self.view_reader();
        let now = context.timestamp_micros.div_euclid(1_000_000);
        let command = ReadCommand::new(mapping.view.id, partitions, now);
        let timeout = coordinator.read_timeout(&command);
        let (read, batch) =
            PointerBatch::plan(&reader, command, from, BATCH_POINTERS_MAX, false, false)?;
        let pause_at = coordinator.clock.monotonic() + timeout / 2;
        let status = Poll::Ready(ReadStatus::Yield);
        let read = read.run(coordinator, context, status, batch, move |read, batch, turn| {
            if turn.coordinator.clock.monotonic() >= pause_at {
                read.pause();
            }
            batch.try_read(read, turn.budget)
        });
        let (read, batch) = read.await?;

        let end = batch.end(&read);
        let pointers = batch.pointers;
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
    /// Whatever the table's `read_repair` option, the base rows are on all the
    /// chosen replicas when this returns. This node's copy is durable.
    ///
    /// # Errors
    ///
    /// Fails like any read, also if the base table has been dropped.
    pub async fn find_stale_pointers(
        self,
        pointers: Vec<Pointer>,
        now: i64,
    ) -> Result<StalePointers> {
        let SweepReader { coordinator, context, mapping, .. } = self;
        let mut stale = StalePointers::default();
        if pointers.is_empty() {
            return Ok(stale);
        }
        let reader = self.view_reader();
        let mut command = ReadCommand::new(mapping.view.id, Partitions::Many(Vec::new()), now);
        command.columns = ColumnSet::new([]);
        let (read, rows) = BaseRows::plan(&reader, pointers.into_iter(), &command, false)?;
        let status = Poll::Ready(ReadStatus::Yield);
        let read = read.run(coordinator, context, status, rows, |read, rows, turn| {
            rows.try_read(read, turn.budget)
        });
        let (read, rows) = read.await?;
        // A crash must not undo a write because of which a pointer is deleted.
        coordinator.replica.wait_until_durable(read.newest_position()).await?;

        for (pointer, row) in rows.pointers {
            match row {
                Some(row) => stale.expiries.extend(expiry(&row)),
                None => stale.pointers.push(pointer),
            }
        }
        Ok(stale)
    }

    fn view_reader(self) -> Arc<ViewReader> {
        let SweepReader { coordinator, context, mapping, replicas } = self;
        Arc::new(ViewReader {
            coordinator: Arc::clone(coordinator),
            request: context.clone(),
            mapping: Arc::clone(mapping),
            keyspace: replicas.keyspace,
            consistency: replicas.read_consistency(),
            read_repair: ReadRepair::Blocking,
            serial_reader: None,
            sweep_replicas: Some(Arc::clone(replicas)),
        })
    }
}
