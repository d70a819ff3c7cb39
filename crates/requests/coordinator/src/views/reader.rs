//! What the reads of a view's pointers and of their base rows have in common.

use std::sync::Arc;
use std::task::Poll;

use cql_lite::wire::Consistency;
use helenus_filter::BoundFilter;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_schema::{ReadRepair, ViewFilter, ViewMapping};
use helenus_storage::model::KeyspaceId;
use helenus_storage::{Budget, ReadCommand, ReadStatus, Sink};
use helenus_telemetry::{Counter, Registry};

use super::scan_replicas::ScanReplicas;
use crate::read::{Read, ReadParams, SerialReader};
use crate::requests::Coordinator;

/// Metrics of the reads of materialized views, and of the writes to tables that have views.
#[derive(Clone, Debug)]
pub struct ViewMetrics {
    /// Pointers whose base rows were fetched.
    pub pointers: Arc<Counter>,
    /// Those among them whose base row did not match.
    pub stale_pointers: Arc<Counter>,
    pub(crate) pointer_writes: Arc<Counter>,
    pub(crate) renewals: Arc<Counter>,
    pub(crate) postponed_hints: Arc<Counter>,
}

impl ViewMetrics {
    /// Registers the metrics.
    pub fn new(registry: &Registry) -> ViewMetrics {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        ViewMetrics {
            pointers: counter(
                "helenus_view_pointers_read_total",
                "Pointers whose base rows this coordinator fetched for reads of views.",
            ),
            stale_pointers: counter(
                "helenus_view_stale_pointers_read_total",
                "Pointers that reads of views skipped because their base row did not match.",
            ),
            pointer_writes: counter(
                "helenus_view_pointer_writes_total",
                "View pointers that this coordinator has written before their base rows.",
            ),
            renewals: counter(
                "helenus_view_fenced_writes_total",
                "Writes, hints and batches whose view pointers were written again after a fence.",
            ),
            postponed_hints: counter(
                "helenus_view_postponed_hints_total",
                "Deliveries of hints that were postponed because their view pointers could not be \
                 written.",
            ),
        }
    }
}

/// The view and the request that a sequence of reads serves.
pub(super) struct ViewReader {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) request: RequestContext,
    pub(super) mapping: Arc<ViewMapping>,
    pub(super) keyspace: KeyspaceId,
    pub(super) consistency: Consistency,
    /// Present if `consistency` is serial.
    pub(super) serial_reader: Option<Arc<dyn SerialReader>>,
    /// Whether stale replicas of the pointers are updated.
    pub(super) read_repair: ReadRepair,
    /// Present if the reads serve a sweep rather than a client.
    pub(super) sweep_replicas: Option<Arc<ScanReplicas>>,
    /// The part of the query's filter that pointers can decide.
    pub(super) key_filter: Option<BoundFilter>,
}

impl ViewReader {
    /// Returns the view's own filter on base rows. A sweep must keep the pointers that it rejects.
    pub(super) fn view_filter(&self) -> Option<&ViewFilter> {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::SweepFilteredRows.is_active() {
            return self.mapping.filter();
        }
        if self.sweep_replicas.is_some() {
            return None;
        }
        self.mapping.filter()
    }

    /// Returns whether the local engine's lookup can fetch the base rows.
    pub(super) fn can_look_up(&self) -> Result<bool> {
        if self.view_filter().is_some_and(|filter| filter.tests_partitions) {
            return Ok(false);
        }
        self.coordinator.read_planner.reads_all_locally(self.keyspace, self.consistency)
    }

    /// Plans a read of the view's pointers or of its base table.
    pub(super) fn read(&self, command: ReadCommand, params: ReadParams<'_>) -> Result<Read> {
        let ViewReader { coordinator, request, keyspace, .. } = self;
        if let Some(replicas) = &self.sweep_replicas {
            return coordinator.read_for_scan(request, replicas, command, params);
        }
        if params.consistency.is_serial()
            && let Some(reader) = &self.serial_reader
        {
            return reader.clone().read_serial(request, *keyspace, command, params);
        }
        coordinator.read(request, *keyspace, command, params)
    }

    /// Returns whether stale replicas of the base rows are updated. For a client's non-serial read,
    /// the option of either the view or its table prevents that.
    pub(super) fn base_read_repair(&self) -> ReadRepair {
        if self.sweep_replicas.is_some() || self.read_repair == ReadRepair::None {
            return self.read_repair;
        }
        self.mapping.base.options.read_repair.at(self.consistency)
    }

    /// Returns the consistency level without Paxos. No pointer is a Paxos value: it is on a quorum
    /// before its base row is proposed.
    pub(super) fn plain_consistency(&self) -> Consistency {
        match self.consistency {
            Consistency::Serial => Consistency::Quorum,
            Consistency::LocalSerial => Consistency::LocalQuorum,
            consistency => consistency,
        }
    }

    /// Like [`Read::try_read`], but lets other replicas take over a local read that fails, or that
    /// needs the disk before it has found a row.
    pub(super) fn try_read(
        &self,
        read: &mut Read,
        params: ReadParams<'_>,
        has_rows: bool,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        let status = read.try_read(&self.coordinator, sink, budget);
        let is_blocked = matches!(status, Ok(Poll::Ready(ReadStatus::NeedsBlocks(_))))
            && !has_rows
            && !read.is_range_read();
        if (is_blocked || status.is_err())
            && self.coordinator.fail_over(&self.request, read, params)?
        {
            return read.try_read(&self.coordinator, sink, budget);
        }
        status
    }
}
