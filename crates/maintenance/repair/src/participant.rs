//! A replica's part in a repair: it serves the coordinator's requests and keeps no session state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::placement::PlacedRange;
use helenus_gossip::HostId;
use helenus_internode::{Encoded, Failure, VerbRegistry};
use helenus_jobs::task::Task;
use helenus_platform::cpu::yield_cpu;
use helenus_platform::io_budget::Work;
use helenus_replica::failure;
use helenus_storage::model::{Deletion, PartitionHeader, TableId, Token, TokenRanges};
use helenus_storage::{Budget, Digest, ErrorKind, ScanOptions, SpanSink, TableSpan};

use super::error::{RepairError, Result};
use super::job::Tokens;
use super::message::{
    ExchangeSequences, ITEMS_MAX, Prepare, Prepared, PreparedTable, RepairRequest, RepairResponse,
    Request, Response,
};
use super::{RepairService, oldest_repair};

/// Work units between CPU yields: about 0.1 ms.
const SLICE_UNITS: u64 = 500;
/// Bytes scanned per work unit; see [`Budget`].
const UNIT_BYTES: u64 = 64;
/// A full repair flushes a memtable of this size, which incremental repairs could not skip.
const FLUSH_BYTES_MIN: u64 = 1 << 20;
const EPOCH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const INCOMPLETE_RANGE: &str = "the range lost data to corruption and is being restored";
pub(super) const PENDING_CLEANUP: &str = "the table has a pending cleanup of stale data";

/// Bounds the work of one digest scan, which returns early when any limit is reached.
#[derive(Clone, Copy)]
pub(super) struct ScanLimits {
    pub(super) bytes: u64,
    pub(super) nodes: usize,
    pub(super) time: Duration,
}

impl ScanLimits {
    /// For the coordinator's scan, which chooses the nodes.
    pub(super) const SPLIT: ScanLimits =
        ScanLimits { bytes: 16 << 20, nodes: 2048, time: Duration::from_secs(2) };
    /// Higher, so that a replica with similar data completes the coordinator's nodes.
    pub(super) const REQUEST: ScanLimits =
        ScanLimits { bytes: 48 << 20, nodes: usize::MAX, time: Duration::from_secs(10) };
    pub(super) const NONE: ScanLimits =
        ScanLimits { bytes: u64::MAX, nodes: usize::MAX, time: Duration::MAX };
}

/// The result of a digest scan.
#[derive(Default)]
pub(super) struct ScannedNodes {
    pub(super) nodes: Vec<(TableSpan, Digest)>,
    /// Approximate bytes read, including data that the digests omit.
    pub(super) bytes_read: u64,
}

impl RepairService {
    /// Registers the handlers of the repair verbs.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        let service = self.clone();
        verbs.serve(move |ExchangeSequences { header }, caller, responder| {
            let service = service.clone();
            let sender = caller.peer.host_id;
            responder.defer(async move {
                service
                    .check_sequence(header.recorded_sequence)
                    .map_err(|error| to_failure(&error))?;
                Ok(Encoded::new(service.header_for(&sender)))
            })
        });
        let service = self.clone();
        verbs.serve(move |request: RepairRequest, caller, responder| {
            let service = service.clone();
            let sender = caller.peer.host_id;
            let timeout = caller.deadline.saturating_sub(service.clock().monotonic());
            responder.defer(async move {
                let response = service.respond(sender, request);
                match service.cluster.tasks.runtime().timeout(timeout, response).await {
                    Some(Ok(response)) => Ok(Encoded::new(response)),
                    Some(Err(error)) => Err(to_failure(&error)),
                    None => Err(Failure::new(failure::OVERLOADED, "the request timed out")),
                }
            })
        });
    }

    async fn respond(
        self: &Arc<Self>,
        sender: HostId,
        request: RepairRequest,
    ) -> Result<RepairResponse> {
        self.check_sequence(request.header.recorded_sequence)?;
        self.cluster.replica.catch_up(request.header.epoch, EPOCH_TIMEOUT).await?;
        let body = self.serve(sender, request.body).await?;
        Ok(RepairResponse { header: self.header_for(&sender), body })
    }

    /// Executes a request from the coordinator `sender`, which may be this node.
    pub(super) async fn serve(
        self: &Arc<Self>,
        sender: HostId,
        request: Request,
    ) -> Result<Response> {
        match request {
            Request::Prepare(request) => {
                self.run_blocking(move |service| service.prepare(&request)).await
            }
            Request::Locate { table, options, spans } => {
                let work = self.work_kind(table, &spans);
                self.run_scan(work, move |service| service.locate(table, options, &spans)).await
            }
            Request::Digest { table, options, spans } => {
                let work = self.work_kind(table, &spans);
                self.run_scan(work, move |service| service.digest(table, options, &spans)).await
            }
            Request::Fetch { table, will_record, spans } => {
                let bytes =
                    self.fetch(sender, table, &spans, will_record, &Task::detached()).await?;
                Ok(Response::Fetched { bytes })
            }
            Request::Finish => self.run_blocking(RepairService::finish).await,
        }
    }

    /// Runs `work` on a low-priority thread.
    pub(super) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&RepairService) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let service = self.clone();
        let work = move || {
            let _running = service.running_work.read();
            service.check_running()?;
            work(&service)
        };
        self.pool.run(work).await?
    }

    /// Like [`RepairService::run_blocking`], and then pauses as the I/O budget requires. Each
    /// replica thus slows a repair down for its own clients. `scan` also returns the bytes it read.
    pub(super) async fn run_scan<T: Send + 'static>(
        self: &Arc<Self>,
        work: Work,
        scan: impl FnOnce(&RepairService) -> Result<(T, u64)> + Send + 'static,
    ) -> Result<T> {
        let started_at = self.clock().monotonic();
        let (output, bytes_read) = self.run_blocking(scan).await?;
        let runtime = &**self.cluster.tasks.runtime();
        let pause = self.engine().io_budget().pace(runtime, work, started_at, bytes_read);
        self.cluster.tasks.unless_stopped(pause).await?;
        Ok(output)
    }

    /// Returns how the I/O budget treats a scan that starts with the first of `spans`.
    pub(super) fn work_kind(&self, table: TableId, spans: &[TableSpan]) -> Work {
        let state = self.metadata().state();
        let table = state.schema.table_by_id(table);
        let (Some(table), Some(tokens)) = (table, spans.iter().find_map(TableSpan::token_range))
        else {
            return Work::Repair;
        };
        let age = self.age(table, oldest_repair(&state, table.id, &[tokens]));
        let grace_seconds = u64::try_from(i64::from(table.options.gc_grace_seconds)).unwrap_or(0);
        // A table without a grace period has no deadline that a repair could meet.
        if grace_seconds > 0 && age.seconds > grace_seconds / 2 {
            Work::OverdueRepair
        } else {
            Work::Repair
        }
    }

    fn prepare(&self, request: &Prepare) -> Result<Response> {
        let state = self.metadata().state();
        let mut started_at = i64::MIN;
        if request.will_record {
            started_at = self.engine().prepare_repair(request.tables.iter())?;
        }
        let mut tables = BTreeMap::new();
        let mut keyspaces = BTreeSet::new();
        let mut late_count = 0;
        for table in request.tables.iter().filter_map(|id| state.schema.table_by_id(id)) {
            keyspaces.insert(&table.keyspace);
            let mut prepared = match self.prepare_table(table.id, request) {
                // The table was dropped just now.
                Err(_) if !self.engine().has_table(table.id) => continue,
                result => result?,
            };
            late_count += prepared.unrepaired.late.len();
            if late_count > ITEMS_MAX {
                for (.., timestamp) in std::mem::take(&mut prepared.unrepaired.late) {
                    prepared.unrepaired.include_since(timestamp);
                }
            }
            #[cfg(feature = "fault-injection")]
            if helenus_platform::fault_injection::InjectedFault::RepairSkipsLateWrite.is_active() {
                prepared.unrepaired.late.clear();
            }
            if prepared != PreparedTable::default() {
                tables.insert(table.id, prepared);
            }
        }
        // A Paxos value may be committed again until a Paxos repair covers it. The tombstones that
        // shadow it must stay until then.
        for keyspace in keyspaces.into_iter().filter_map(|name| state.schema.keyspace(name)) {
            if let Some(seconds) =
                (self.context.paxos_tombstone_bound)(&state, keyspace.id, &request.tokens)
            {
                started_at = started_at.min(seconds);
            }
        }
        Ok(Response::Prepared(Prepared { generation: self.context.generation, started_at, tables }))
    }

    fn prepare_table(&self, table: TableId, request: &Prepare) -> Result<PreparedTable> {
        let engine = self.engine();
        let is_full = request.full_tables.contains(table);
        let unrepaired = engine.unrepaired_data(table, &request.tokens, is_full)?;
        if is_full
            && request.will_record
            && unrepaired.since.is_some()
            && let Some(stats) = engine.statistics().table_stats(table)
            && stats.memtable_bytes >= FLUSH_BYTES_MIN
        {
            engine.flush(Some(table))?;
        }
        let has_pending_cleanup = match engine.has_pending_cleanup(table) {
            // A cleanup that waits for a quarantine must not fail the other tables.
            Err(error) if error.kind() == ErrorKind::Corrupt => true,
            result => result?,
        };
        Ok(PreparedTable {
            unrepaired,
            has_pending_cleanup,
            incomplete_ranges: engine.integrity().incomplete_ranges(table).to_vec(),
        })
    }

    fn locate(
        &self,
        table: TableId,
        options: ScanOptions,
        spans: &[TableSpan],
    ) -> Result<(Response, u64)> {
        let mut scanner = self.engine().scan(table, spans, options)?;
        let mut sink = TokenSink(Vec::new());
        let deadline = self.clock().monotonic() + ScanLimits::REQUEST.time;
        let mut bytes_read = 0;
        loop {
            let mut budget = Budget::new(SLICE_UNITS);
            let is_complete = scanner.step(&mut sink, &mut budget)?;
            bytes_read += (SLICE_UNITS - budget.units) * UNIT_BYTES;
            if is_complete {
                break;
            }
            if sink.0.len() >= ITEMS_MAX / 2
                || bytes_read >= ScanLimits::REQUEST.bytes
                || self.clock().monotonic() >= deadline
            {
                // Any later token may have data.
                let first = sink.0.last().map_or(Token(i64::MIN), |(token, _)| *token);
                sink.0.push((first, Token(i64::MAX)));
                break;
            }
            self.check_running()?;
            yield_cpu();
        }
        self.metrics.record_scan(options, bytes_read);
        self.check_complete(table, spans)?;
        Ok((Response::Located { tokens: sink.0, bytes_read }, bytes_read))
    }

    fn digest(
        &self,
        table: TableId,
        options: ScanOptions,
        spans: &[TableSpan],
    ) -> Result<(Response, u64)> {
        let ScannedNodes { nodes, bytes_read } =
            self.scan(table, options, spans, u64::MAX, ScanLimits::REQUEST)?;
        self.check_complete(table, spans)?;
        let last = nodes.iter().zip(spans).next_back();
        let partial = last.filter(|((node, _), span)| node.end != span.end);
        let partial_end = partial.map(|((node, _), _)| node.end.clone());
        let digests = nodes.iter().map(|node| node.1).collect();
        Ok((Response::Digests { digests, partial_end }, bytes_read))
    }

    /// Fails if part of the spans has lost data, which may include tombstones, or if this node no
    /// longer replicates it and so may have cleaned it up. Call it after the scan.
    pub(super) fn check_complete(&self, table: TableId, spans: &[TableSpan]) -> Result<()> {
        let ranges: TokenRanges = spans.iter().filter_map(TableSpan::token_range).collect();
        if !self.engine().integrity().incomplete_ranges(table).intersection(&ranges).is_empty() {
            return Err(RepairError::IncompleteData(INCOMPLETE_RANGE));
        }
        let state = self.metadata().state();
        let table = state.schema.table_by_id(table);
        let keyspace = table.and_then(|table| state.schema.keyspace(&table.keyspace));
        let placement =
            keyspace.map(|keyspace| self.cluster.locator.placement(&state, keyspace.id));
        let Some(Ok(placement)) = placement else { return Err(RepairError::TableDropped) };
        let local = placement.local_index();
        let is_foreign =
            |range: &&PlacedRange| !range.replicas.write_targets().any(|i| Some(*i) == local);
        let placed = placement.ranges();
        let mut foreign = placed.iter().filter(is_foreign).filter_map(PlacedRange::tokens);
        if foreign.any(|range| ranges.overlaps(range)) {
            return Err(RepairError::RingChanged);
        }
        Ok(())
    }

    /// Computes the digests of a prefix of `spans`, in nodes of about `node_bytes`. Blocks on disk
    /// I/O.
    pub(super) fn scan(
        &self,
        table: TableId,
        options: ScanOptions,
        spans: &[TableSpan],
        node_bytes: u64,
        limits: ScanLimits,
    ) -> Result<ScannedNodes> {
        if self.engine().has_pending_cleanup(table)? {
            return Err(RepairError::IncompleteData(PENDING_CLEANUP));
        }
        let mut digester = self.engine().digest(table, spans, options, node_bytes)?;
        let (start, mut bytes_read) = (self.clock().monotonic(), 0);
        loop {
            // A large row overdraws its budget, so the slice is a lower bound.
            let mut budget = Budget::new(SLICE_UNITS);
            let is_complete = digester.step(&mut budget)?;
            bytes_read += (SLICE_UNITS - budget.units) * UNIT_BYTES;
            bytes_read = bytes_read.max(digester.bytes());
            let elapsed = self.clock().monotonic().saturating_sub(start);
            if is_complete
                || bytes_read >= limits.bytes
                || digester.node_count() >= limits.nodes
                || elapsed >= limits.time
            {
                self.metrics.record_scan(options, bytes_read);
                return Ok(ScannedNodes { nodes: digester.finish()?, bytes_read });
            }
            self.check_running()?;
            yield_cpu();
        }
    }

    /// Syncs the commit log and advances the sequence number. A copy of the directory with the new
    /// number therefore contains everything that the repair covered.
    fn finish(&self) -> Result<Response> {
        self.engine().sync_log()?;
        let state = self.state_file.update(|state| state.sequence += 1)?;
        Ok(Response::Finished { generation: self.context.generation, sequence: state.sequence })
    }
}

/// Collects the token of each partition.
struct TokenSink(Vec<Tokens>);

impl SpanSink for TokenSink {
    fn partition(&mut self, _: usize, header: &PartitionHeader) -> helenus_storage::Result<()> {
        self.0.push((header.key.token, header.key.token));
        Ok(())
    }

    fn row(&mut self, _: &[u8], _: &[u8]) -> helenus_storage::Result<()> {
        Ok(())
    }

    fn marker(&mut self, _: &[u8], _: Deletion, _: Deletion) -> helenus_storage::Result<()> {
        Ok(())
    }

    fn end_partition(&mut self) -> helenus_storage::Result<()> {
        Ok(())
    }
}

fn to_failure(error: &RepairError) -> Failure {
    let code = match error {
        RepairError::RingChanged => failure::STALE_RING,
        RepairError::IncompleteData(INCOMPLETE_RANGE) => failure::INCOMPLETE,
        RepairError::Stopping => failure::STOPPING,
        RepairError::Pool(_) => failure::OVERLOADED,
        RepairError::Replica(error) => error.code(),
        _ => failure::ENGINE,
    };
    Failure::new(code, error.to_string())
}
