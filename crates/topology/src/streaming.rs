//! Streams a table's token range from its current replicas using paged reads.
//!
//! An acknowledged write is on as many replicas as its consistency level required. A range is
//! therefore streamed from all live replicas, and from at least a quorum unless the others were
//! permanently replaced ([`check_sources`]). Together they hold every quorum write made before they
//! learned of the pending replica, and later writes reach it directly.
//!
//! An existing replica also streams when the replica set shrinks, since it may have missed writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_cluster::state::ClusterState;
use helenus_coordinator::{Coordinator, PlacedRange, Placement, ReplicaNode};
use helenus_internode::{Request, Verb};
use helenus_platform::signal::any_notified;
use helenus_replica::read_message::{PAGE_BYTES_MAX, ReadKind, ReadRequest, ReadResponse};
use helenus_replica::{ReplicaError, WriteOrigin};
use helenus_schema::{Keyspace, KeyspaceKind, Table, TableSource};
use helenus_storage::model::{LogPosition, TableId};
use helenus_storage::replica::{ReplicaCommand, page_mutations};
use helenus_storage::{Partitions, ReadCommand};
use parking_lot::Mutex;

use crate::context::TopologyContext;
use crate::coverage::check_sources;
use crate::error::{Result, TopologyError};

const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Attempts per page before a transient failure ends the session.
const PAGE_ATTEMPTS_MAX: u32 = 3;
const PAGE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Detecting or quarantining a corrupt SSTable affects cleanup, but notifies no signal.
const CORRUPTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Approximate size of each mutation built from a streamed page.
const MUTATION_BYTES: usize = 256 << 10;

/// Progress of this node's inbound streaming.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamingProgress {
    /// Total number of table ranges to stream. Each token range counts once per table.
    pub ranges_total: usize,
    /// Table ranges received so far.
    pub ranges_completed: usize,
    /// Bytes received so far.
    pub bytes_received: u64,
    /// Keyspace and table currently being streamed.
    pub table: Option<(String, String)>,
    /// Reason that streaming is stalled, if it is.
    pub blocked_on: Option<String>,
}

/// Inbound streaming counters since startup.
#[derive(Debug, Default)]
pub struct StreamingStats {
    /// Stream sessions started, including retries.
    pub sessions_started: AtomicU64,
    /// Stream sessions completed.
    pub sessions_completed: AtomicU64,
    /// Table ranges received.
    pub ranges_received: AtomicU64,
    /// Bytes received.
    pub bytes_received: AtomicU64,
}

/// A range that this node must stream.
pub(crate) struct PendingRange {
    keyspace: Arc<Keyspace>,
    placement: Arc<Placement>,
    range: PlacedRange,
}

impl PendingRange {
    fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.keyspace.tables.values().filter(|table| table.source == TableSource::Stored)
    }
}

/// Returns the ranges that this node must stream.
pub(crate) fn pending_ranges(
    coordinator: &Coordinator,
    state: &Arc<ClusterState>,
) -> Vec<PendingRange> {
    let mut pending = Vec::new();
    for keyspace in state.schema.keyspaces().values().filter(|k| k.kind == KeyspaceKind::User) {
        let Ok(placement) = coordinator.locator.placement(state, keyspace.id) else { continue };
        let Some(local_index) = placement.local_index() else { continue };
        for range in placement.ranges() {
            if range.replicas.streaming_targets().any(|number| number == local_index) {
                let (keyspace, placement) = (keyspace.clone(), placement.clone());
                pending.push(PendingRange { keyspace, placement, range });
            }
        }
    }
    pending
}

/// Streams token ranges from their current replicas.
pub(crate) struct RangeStreamer {
    context: Arc<TopologyContext>,
    bytes_per_second: usize,
    /// Kept after a failure, so that operators can see the reason.
    pub(crate) progress: Mutex<Option<StreamingProgress>>,
    pub(crate) stats: StreamingStats,
}

/// The state of one attempt to stream all pending ranges.
struct StreamSession {
    last_position: LogPosition,
    /// Earliest monotonic time for the next page request.
    next_page_at: Duration,
}

impl RangeStreamer {
    pub(crate) fn new(context: Arc<TopologyContext>, bytes_per_second: usize) -> RangeStreamer {
        let (progress, stats) = Default::default();
        RangeStreamer { context, bytes_per_second, progress, stats }
    }

    fn update_progress(&self, update: impl FnOnce(&mut StreamingProgress)) {
        update(self.progress.lock().get_or_insert_default());
    }

    /// Streams `pending` and waits until the data is durable.
    pub(crate) async fn stream(&self, pending: &[PendingRange]) -> Result<()> {
        let ranges_total = pending.iter().flat_map(PendingRange::tables).count();
        self.update_progress(|progress| {
            *progress = StreamingProgress { ranges_total, ..StreamingProgress::default() };
        });
        let keyspaces: BTreeSet<_> = pending.iter().map(|range| &range.keyspace.name).collect();
        tracing::info!(ranges = pending.len(), ?keyspaces, "streaming pending ranges");
        self.stats.sessions_started.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = self.run_session(pending).await {
            self.update_progress(|progress| progress.blocked_on = Some(error.to_string()));
            return Err(error);
        }
        self.stats.sessions_completed.fetch_add(1, Ordering::Relaxed);
        let bytes = self.progress.lock().as_ref().map(|progress| progress.bytes_received);
        tracing::info!(bytes, "streaming complete");
        Ok(())
    }

    async fn run_session(&self, pending: &[PendingRange]) -> Result<()> {
        let coordinator = &self.context.coordinator;
        let tables: BTreeSet<TableId> =
            pending.iter().flat_map(PendingRange::tables).map(|table| table.id).collect();
        for table in tables {
            self.wait_for_cleanup(table).await?;
        }
        let mut session =
            StreamSession { last_position: LogPosition::START, next_page_at: Duration::ZERO };
        for pending_range in pending {
            let PendingRange { keyspace, placement, range } = pending_range;
            for table in pending_range.tables() {
                let name = (keyspace.name.clone(), table.name.clone());
                self.update_progress(|progress| progress.table = Some(name));
                // Check the same sources that are streamed, even if liveness changes meanwhile.
                let nodes = placement.nodes.iter().map(|node| node.host_id);
                let live_hosts: BTreeSet<_> =
                    nodes.filter(|host| coordinator.locator.is_member_up(host)).collect();
                check_sources(placement, &range.replicas, |host| live_hosts.contains(host))?;
                for source in placement.resolve_nodes(&range.replicas.natural) {
                    if !source.is_self && live_hosts.contains(&source.host_id) {
                        self.stream_from(&mut session, source, pending_range, table.id).await?;
                    }
                }
                self.stats.ranges_received.fetch_add(1, Ordering::Relaxed);
                self.update_progress(|progress| progress.ranges_completed += 1);
            }
        }
        // The previous replicas will remove this data in cleanup, so wait for a sync regardless of
        // the commit log mode.
        let durable = coordinator.replica.wait_until_durable(session.last_position);
        Ok(self.context.unless_stopped(durable).await??)
    }

    /// Waits until cleanup has removed the table's stale data in regained ranges.
    async fn wait_for_cleanup(&self, table: TableId) -> Result<()> {
        let engine = self.context.coordinator.replica.engine();
        loop {
            // Dropping or truncating the table also ends its cleanup.
            let changed =
                any_notified([engine.progress_signal(), self.context.metadata().signal()]);
            let is_pending = engine.has_pending_cleanup(table).map_err(ReplicaError::Read)?;
            let reason = is_pending.then(|| "cleanup of stale data in regained ranges".to_owned());
            self.update_progress(|progress| progress.blocked_on = reason);
            if !is_pending {
                return Ok(());
            }
            self.context.wait(changed, Some(CORRUPTION_CHECK_INTERVAL)).await?;
        }
    }

    async fn stream_from(
        &self,
        session: &mut StreamSession,
        source: &ReplicaNode,
        pending_range: &PendingRange,
        table: TableId,
    ) -> Result<()> {
        let (clock, metadata) = (&self.context.coordinator.clock, self.context.metadata());
        let (start, end) = pending_range.range.bounds();
        let now = clock.wall_micros().div_euclid(1_000_000);
        let read = ReadCommand::new(table, Partitions::Range { start, end }, now);
        let mut command = ReplicaCommand::new(read);
        (command.keeps_purgeable, command.bytes_max) = (true, PAGE_BYTES_MAX);
        loop {
            let now = clock.monotonic();
            if session.next_page_at > now {
                self.context.sleep(session.next_page_at - now).await?;
            }
            // The source applies every truncation up to this epoch before it responds.
            let request_epoch = metadata.epoch();
            let page = self.fetch_page(source, &command, request_epoch).await?;
            if metadata.state().truncated_at(table) > request_epoch {
                // Discard the page: it may predate the truncation. Later writes reach this node as
                // a pending replica.
                continue;
            }
            let bytes = page.len() as u64;
            self.stats.bytes_received.fetch_add(bytes, Ordering::Relaxed);
            self.update_progress(|progress| progress.bytes_received += bytes);
            let delay_seconds = bytes as f64 / self.bytes_per_second.max(1) as f64;
            session.next_page_at =
                session.next_page_at.max(now) + Duration::from_secs_f64(delay_seconds);
            let from = command.resume_from.as_ref();
            let (mutations, next_position) = page_mutations(
                page,
                &command.read,
                from,
                pending_range.keyspace.id,
                MUTATION_BYTES,
            )
            .map_err(|error| invalid_page(source, error))?;
            for mutation in &mutations {
                let position = self.apply(mutation, request_epoch).await?;
                session.last_position = session.last_position.max(position);
            }
            match next_position {
                None => return Ok(()),
                _ if next_position == command.resume_from => {
                    return Err(invalid_page(source, "no progress"));
                }
                _ => command.resume_from = next_position,
            }
        }
    }

    async fn fetch_page(
        &self,
        source: &ReplicaNode,
        command: &ReplicaCommand,
        request_epoch: u64,
    ) -> Result<Vec<u8>> {
        let internode = &self.context.coordinator.require_peers()?.internode;
        let payload = ReadRequest::encode(request_epoch, false, ReadKind::Page, command);
        let mut attempt = 1;
        let response = loop {
            let (payload, deadline) = (payload.clone(), internode.deadline(PAGE_TIMEOUT));
            let request = Request { verb: Verb::StreamRange, payload, deadline, trace: None };
            let response = internode.request(&source.target, request);
            let error = match self.context.unless_stopped(response).await? {
                Ok(response) => break response,
                Err(error) => TopologyError::Fetch { peer: source.target.address, source: error },
            };
            if attempt == PAGE_ATTEMPTS_MAX || !error.is_retryable() {
                return Err(error);
            }
            attempt += 1;
            self.context.sleep(PAGE_RETRY_DELAY).await?;
        };
        match ReadResponse::decode(&response).map_err(|error| invalid_page(source, error))? {
            ReadResponse::Page(page) => Ok(page.to_vec()),
            ReadResponse::Digest(_) => {
                Err(invalid_page(source, "expected a page, but received a digest"))
            }
        }
    }

    /// Applies a streamed mutation, waiting while the memtables are full.
    async fn apply(&self, mutation: &[u8], write_epoch: u64) -> Result<LogPosition> {
        let replica = &self.context.coordinator.replica;
        loop {
            let space_freed = replica.space_freed();
            match replica.apply(&[mutation], write_epoch, WriteOrigin::Streaming) {
                Err(ReplicaError::MemtablesFull) => {
                    self.context.unless_stopped(space_freed).await?
                }
                result => return Ok(result?),
            }
        }
    }
}

fn invalid_page(source: &ReplicaNode, reason: impl std::fmt::Display) -> TopologyError {
    TopologyError::InvalidPage { peer: source.target.address, reason: reason.to_string() }
}
