//! Anti-entropy repair: compares replicas, transfers what differs and records the result.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `comparison` | The coordinating replica's Merkle comparison, full or incremental |
//! | `participant` | The requests that every replica serves |
//! | `session` | Runs jobs (`job`) and records them in the repair history |
//! | `requested` | Plans the jobs of `helenus repair` |
//! | `scheduler` | Decides which jobs are due |
//! | `availability` | Decides which replicas can take part |
//! | `missed_writes` | Reports replicas whose hints were lost |
//! | `report` | Describes recent repairs for the virtual tables |
//! | [`streaming`] | Copies SSTables between nodes, for range movements and recovery too |
//!
//! # Stale data directories
//!
//! A recorded repair lets replicas purge tombstones, so a replica that reverts to an earlier copy
//! of its directory could resurrect data. Each replica therefore stores a sequence number before a
//! repair is recorded (`state_file`), and the metadata log records it too. A node that learns of a
//! higher number than its own must stop. It may not have caught up with the log, so every repair
//! message carries the receiver's number, and a starting node exchanges one with each peer.

mod availability;
mod comparison;
mod error;
mod job;
mod message;
mod missed_writes;
mod participant;
mod report;
mod requested;
mod scheduler;
mod session;
mod state_file;
pub mod streaming;
mod table_ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, join3};
use helenus_cluster::config::RepairConfig;
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_coordinator::hints::Hints;
use helenus_gossip::HostId;
use helenus_internode::{Encoded, Internode, Payload, Rpc, Target};
use helenus_jobs::activity::{Activity, ActivityLog};
use helenus_jobs::task::{Task, TaskRegistry};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::pool::BlockingPool;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::{Signal, wait_for};
use helenus_replica::ClusterContext;
use helenus_schema::{Schema, Table};
use helenus_storage::model::{KeyspaceId, TableId, Token};
use helenus_storage::{Engine, ScanOptions, TableSpan};
use helenus_telemetry::{Counter, Registry};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use self::availability::UnresponsivePeers;
use self::comparison::{Comparison, Mode};
pub use self::error::RepairError;
use self::error::Result;
use self::job::{RepairKind, Tokens, replicated_ranges};
use self::message::{ExchangeSequences, Header, Request, Response};
pub use self::message::{RepairRequest, RepairResponse};
pub use self::report::{KeyspaceRepair, RepairJobReport, RepairReport};
use self::requested::RequestedRepair;
use self::scheduler::Scheduler;
use self::state_file::RepairStateFile;
use crate::streaming::{Purpose, StreamService};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    ExchangeSequences: message::ExchangeSequences,
    SequenceHeader: message::Header,
    LocalRepairState: state_file::LocalRepairState,
];

const SCAN_THREADS: usize = 2;
const SCAN_QUEUE_CAPACITY: usize = 256;
/// The finished repairs that are reported, for each kind and outcome.
const REPORTS_MAX: usize = 20;
/// The same for their jobs.
const JOB_REPORTS_MAX: usize = 100;
/// Covers the wait for a scan thread.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Covers a batch many times over, since the I/O budget leaves a stream at least 1 MiB/s.
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);
/// Delays startup when a peer is unreachable.
const SEQUENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// The scope of a manual repair. It covers only ranges that this node replicates.
#[derive(Clone, Debug, Default)]
pub struct RepairScope {
    /// The tables to repair. Those with a single replica are ignored.
    pub tables: Vec<Arc<Table>>,
    /// Limits the repair to the ranges whose first replica is this node.
    pub primary_only: bool,
    /// Limits the repair to the ring range `(start, end]`, which may wrap around.
    pub token_range: Option<(i64, i64)>,
    /// Limits the repair to these replicas and this node.
    pub hosts: Option<BTreeSet<HostId>>,
    /// Omits the replicas that are not [available](RepairService::is_available) instead of failing.
    pub force: bool,
    /// Compares all data, even what an earlier repair has covered.
    pub is_full: bool,
    /// Only measures the differences.
    pub is_preview: bool,
}

/// The result of a repair. Each token range, or each part of a large one, counts once per table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairSummary {
    /// Whether the repair only measured the differences.
    pub is_preview: bool,
    /// Tables compared.
    pub tables: u64,
    /// Token ranges compared.
    pub ranges_compared: u64,
    /// Those of the compared ranges that were repaired in full rather than incrementally.
    pub ranges_full: u64,
    /// Token ranges recorded as repaired, which requires all their replicas.
    pub ranges_recorded: u64,
    /// Token ranges skipped. `warnings` has the reasons.
    pub ranges_skipped: u64,
    /// Uncompressed size of the local data that was compared.
    pub bytes_compared: u64,
    /// Approximate uncompressed size of the local data that was read, over all passes.
    pub bytes_read: u64,
    /// Merkle tree leaves that were transferred or, in a preview, that differ.
    pub spans_differing: u64,
    /// Uncompressed size of those leaves.
    pub bytes_differing: u64,
    /// Bytes of table data transferred between replicas.
    pub bytes_transferred: u64,
    /// Bytes of span bounds and hashes exchanged.
    pub digest_bytes: u64,
    /// Why ranges were skipped or not recorded.
    pub warnings: Vec<String>,
}

impl RepairSummary {
    /// Returns `full`, `incremental` or, if the ranges differ in that, `mixed`.
    pub fn mode(&self) -> &'static str {
        match self.ranges_full {
            0 => RepairKind::Incremental.name(),
            count if count == self.ranges_compared => RepairKind::Full.name(),
            _ => "mixed",
        }
    }
}

/// How long the ranges of a member or a table have gone without repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairAge {
    /// Seconds since the last repair of the oldest range. A range that was never repaired counts
    /// from the creation of its table or the start of this process, whichever is later.
    pub seconds: u64,
    /// The table of the oldest range.
    pub table: String,
    /// Number of ranges that were never repaired. Each token range counts once per table.
    pub ranges_never_repaired: u64,
}

/// Returns the deletion time, in seconds, from which a tombstone in some inclusive ranges of a keyspace
/// may shadow a Paxos value that can still be committed again, or `None` if there is no such value.
pub type PaxosTombstoneBound =
    Box<dyn Fn(&ClusterState, KeyspaceId, &[(Token, Token)]) -> Option<i64> + Send + Sync>;

/// Dependencies of the [`RepairService`].
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct RepairContext {
    pub config: RepairConfig,
    pub cluster: ClusterContext,
    pub paxos_tombstone_bound: PaxosTombstoneBound,
    pub internode: Arc<Internode>,
    pub hints: Arc<Hints>,
    pub streams: Arc<StreamService>,
    pub task_registry: Arc<TaskRegistry>,
    pub disk: Arc<dyn Disk>,
    /// The directory of the `REPAIR` file.
    pub data_dir: PathBuf,
    /// A number that differs in every run of this node.
    pub generation: u64,
    /// The approximate bytes that a repair compares between two records of its progress.
    pub part_bytes: u64,
}

struct RepairMetrics {
    sessions_completed: Arc<Counter>,
    sessions_failed: Arc<Counter>,
    full_scanned_bytes: Arc<Counter>,
    incremental_scanned_bytes: Arc<Counter>,
    digest_bytes: Arc<Counter>,
    received_bytes: Arc<Counter>,
}

/// When this process first saw a table.
#[derive(Clone, Copy)]
struct FirstSeen {
    /// Seconds since the Unix epoch.
    at: i64,
    /// Whether the table was created after this process started.
    is_new: bool,
}

/// Coordinates repairs and takes part in those of other nodes.
pub struct RepairService {
    // Immutable.
    cluster: ClusterContext,
    context: RepairContext,
    // Internally synchronized.
    metrics: RepairMetrics,
    reports: Arc<ActivityLog<RepairReport>>,
    job_reports: Arc<ActivityLog<RepairJobReport>>,
    pool: BlockingPool,
    /// Shared by the pool's jobs, so that shutdown can wait for them.
    running_work: RwLock<()>,
    state_file: RepairStateFile,
    /// The highest of this node's sequence numbers that a peer has reported.
    reported_sequence: AtomicU64,
    sequence_reported: Signal,
    first_seen: Mutex<BTreeMap<TableId, FirstSeen>>,
    unresponsive: UnresponsivePeers,
}

impl RepairService {
    /// Creates the service. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the `REPAIR` file is unreadable.
    pub fn open(context: RepairContext, registry: &Registry) -> Result<Arc<RepairService>> {
        let cluster = context.cluster.clone();
        let state_file = RepairStateFile::open(context.disk.clone(), &context.data_dir)?;
        let pool = BlockingPool::new(
            cluster.tasks.runtime().clone(),
            cluster.clock.clone(),
            "helenus-repair",
            SCAN_THREADS,
            SCAN_QUEUE_CAPACITY,
        );
        let service = RepairService {
            reports: ActivityLog::new(cluster.clock.clone(), REPORTS_MAX),
            job_reports: ActivityLog::new(cluster.clock.clone(), JOB_REPORTS_MAX),
            cluster,
            context,
            metrics: RepairMetrics::new(registry),
            pool,
            running_work: RwLock::new(()),
            state_file,
            reported_sequence: AtomicU64::new(0),
            sequence_reported: Signal::new(),
            first_seen: Mutex::default(),
            unresponsive: UnresponsivePeers::default(),
        };
        service.track_tables(&Schema::new(), &service.metadata().schema());
        for table in service.first_seen.lock().values_mut() {
            table.is_new = false;
        }
        Ok(Arc::new(service))
    }

    /// Reports missed writes and runs the scheduler, until stopped. Blocks on disk I/O.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let scheduler = async {
                if self.context.config.enabled {
                    self.cluster.run_job(Scheduler::new(&self)).await;
                }
            };
            let probes = self.cluster.tasks.unless_stopped(self.probe_unresponsive_peers());
            // The probes fail only on shutdown.
            let _ = join3(missed_writes::run(&self), scheduler, probes).await;
            // No job starts after this, so nothing writes to the directory once it is unlocked.
            drop(self.running_work.write());
        })
    }

    /// Lets the worker threads exit. Call it once the supervisor is stopping.
    pub fn close(&self) {
        self.pool.close();
    }

    /// Repairs the ranges in `scope` and records those for which all replicas took part. It
    /// continues with the new ranges if the ring changes.
    ///
    /// # Errors
    ///
    /// Fails after the other ranges if a replica is down, unless `scope` omits it. Any other failure
    /// ends the repair. The work completed until then is still recorded.
    pub fn repair<'a>(
        self: &'a Arc<Self>,
        scope: &'a RepairScope,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<RepairSummary>> {
        Box::pin(async move {
            let mut repair = RequestedRepair::new(self, scope, task);
            let outcome =
                helenus_jobs::run(&mut repair, task, &self.cluster.tasks, self.clock()).await;
            let is_stopping = self.cluster.tasks.is_stopping();
            let interruption =
                if is_stopping { RepairError::Stopping } else { RepairError::Cancelled };
            repair.session.finish(outcome.unwrap_or(Err(interruption)))
        })
    }

    /// Compares all local data with each source and fetches the spans that differ.
    ///
    /// `tokens` are inclusive and in any order. Works on a pending replica and on incomplete local
    /// ranges, and records nothing in the repair history. On success, everything that the sources
    /// held at the start is durable on this node. Adds the transferred bytes to `task`.
    ///
    /// # Errors
    ///
    /// Fails if a source is down or lacks part of the ranges, or if `task` is cancelled.
    pub fn pull<'a>(
        self: &'a Arc<Self>,
        table: TableId,
        tokens: &'a [(Token, Token)],
        sources: &'a [HostId],
        task: &'a Task,
    ) -> BoxFuture<'a, Result<RepairSummary>> {
        Box::pin(async move {
            let schema = self.metadata().schema();
            let table = schema.table_by_id(table).ok_or(RepairError::TableDropped)?;
            let peers: Vec<HostId> =
                sources.iter().copied().filter(|host| *host != self.host_id()).collect();
            let summary = Mutex::default();
            if !peers.is_empty() {
                let comparison = Comparison {
                    service: self,
                    task,
                    table,
                    peers: &peers,
                    mode: Mode::Pull,
                    kind: None,
                    counts_ranges: false,
                    will_record: false,
                    options: self.scan_options(table, tokens),
                    ring_epoch: None,
                    throughput: None,
                    summary: &summary,
                };
                comparison.run(tokens).await?;
                // Matching local data may not be durable yet.
                self.run_blocking(|service| Ok(service.engine().sync_log()?)).await?;
            }
            Ok(RepairSummary {
                tables: 1,
                ranges_compared: tokens.len() as u64,
                ranges_full: tokens.len() as u64,
                ..summary.into_inner()
            })
        })
    }

    /// Returns the running and recent repairs that this node has coordinated, oldest first.
    pub fn reports(&self) -> Vec<Activity<RepairReport>> {
        self.reports.list()
    }

    /// Returns the running and recent jobs of those repairs, oldest first.
    pub fn job_reports(&self) -> Vec<Activity<RepairJobReport>> {
        self.job_reports.list()
    }

    /// Returns the repair age of each member that shares a range with another replica, or only that
    /// of `member`.
    pub fn repair_ages(&self, member: Option<HostId>) -> BTreeMap<HostId, RepairAge> {
        let state = self.metadata().state();
        let mut ages: BTreeMap<HostId, RepairAge> = BTreeMap::new();
        for keyspace in state.user_keyspaces() {
            let tables: TableSet = keyspace.stored_tables().map(|table| table.id).collect();
            for mut range in replicated_ranges(self, &state, keyspace) {
                range.natural.retain(|host| member.is_none_or(|member| member == *host));
                if range.natural.is_empty() {
                    continue;
                }
                for group in state.repairs.group(&tables, &[range.tokens]) {
                    let oldest = group.first().and_then(|id| state.schema.table_by_id(id));
                    let Some(oldest) = oldest else { continue };
                    let group_age =
                        self.age(oldest, oldest_repair(&state, oldest.id, &[range.tokens]));
                    for host in &range.natural {
                        let age = ages.entry(*host).or_default();
                        age.ranges_never_repaired +=
                            group_age.ranges_never_repaired * group.len() as u64;
                        if group_age.seconds > age.seconds || age.table.is_empty() {
                            age.seconds = group_age.seconds;
                            age.table.clone_from(&group_age.table);
                        }
                    }
                }
            }
        }
        ages
    }

    /// Returns the repair age of each table that has more than one replica.
    pub fn table_repair_ages(&self) -> Vec<RepairAge> {
        let state = self.metadata().state();
        let mut ages = BTreeMap::new();
        for keyspace in state.user_keyspaces() {
            let tables: TableSet = keyspace.stored_tables().map(|table| table.id).collect();
            let ranges = replicated_ranges(self, &state, keyspace);
            let tokens: Vec<Tokens> = ranges.iter().map(|range| range.tokens).collect();
            if tokens.is_empty() {
                continue;
            }
            for group in state.repairs.group(&tables, &tokens) {
                let Some(first) = group.first() else { continue };
                let oldest = oldest_repair(&state, first, &tokens);
                for table in group.iter().filter_map(|id| state.schema.table_by_id(id)) {
                    ages.insert(table.id, self.age(table, oldest));
                }
            }
        }
        ages.into_values().collect()
    }

    /// Converts a result of [`oldest_repair`].
    fn age(&self, table: &Table, (mut since, ranges_never_repaired): (i64, u64)) -> RepairAge {
        if ranges_never_repaired > 0 {
            since = since.min(self.first_seen(table.id).at);
        }
        let seconds = u64::try_from(self.now_seconds().saturating_sub(since)).unwrap_or(0);
        RepairAge { seconds, table: table.qualified_name(), ranges_never_repaired }
    }

    /// Exchanges sequence numbers with every reachable member. Call it before the node announces
    /// itself. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if this node's data directory is stale.
    pub fn check_directory(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let state = self.metadata().state();
            let local_host = self.host_id();
            let has_data = |state| !matches!(state, MemberState::Registered | MemberState::Left);
            if state.members.get(&local_host).is_some_and(|member| has_data(member.state)) {
                let peers: Vec<HostId> =
                    state.members.hosts().filter(|host| *host != local_host).collect();
                // An unreachable peer makes the same exchange when it starts.
                join_all(peers.iter().map(|peer| self.exchange_sequences_with(peer))).await;
            }
            self.verify_directory()
        })
    }

    /// Completes with the reason once this node learns that its data directory is stale, or with
    /// `None` when the service stops. Blocks on disk I/O.
    pub async fn watch_directory(&self) -> Option<RepairError> {
        let signals = [self.metadata().signal(), &self.sequence_reported];
        let stale = wait_for(signals, || self.verify_directory().err());
        self.cluster.tasks.unless_stopped(stale).await.ok()
    }

    /// Fails if the directory is stale, unless the operator has accepted that.
    fn verify_directory(&self) -> Result<()> {
        match self.check_sequence(0) {
            Err(RepairError::StaleDirectory { recorded, .. })
                if self.context.config.allow_stale_directory =>
            {
                tracing::warn!("serving from a stale data directory; deleted data may reappear");
                self.engine().require_full_repair()?;
                let adopted = self.state_file.update(|state| {
                    state.sequence = state.sequence.max(recorded);
                    state.unreported.insert(self.host_id());
                });
                adopted.map(drop)
            }
            result => result,
        }
    }

    /// Fails if the metadata or a peer knows a higher sequence number of this node than its
    /// directory.
    fn check_sequence(&self, reported: u64) -> Result<()> {
        let reported = reported.max(self.reported_sequence.fetch_max(reported, Ordering::SeqCst));
        let recorded =
            reported.max(self.metadata().state().replica_repairs.sequence(&self.host_id()));
        // Read last: a number is stored before it is recorded.
        let local = self.state_file.sequence();
        if recorded <= local {
            return Ok(());
        }
        self.sequence_reported.notify_all();
        Err(RepairError::StaleDirectory { local, recorded })
    }

    fn header_for(&self, receiver: &HostId) -> Header {
        let state = self.metadata().state();
        let recorded_sequence = state.replica_repairs.sequence(receiver);
        Header { epoch: state.required_epoch(), recorded_sequence }
    }

    /// Executes a request on a live replica, which may be this node. Also returns the size of the
    /// messages.
    async fn call(self: &Arc<Self>, host: &HostId, request: Request) -> Result<(Response, u64)> {
        if *host == self.host_id() {
            return Ok((self.serve(*host, request).await?, 0));
        }
        let needs_writes = !matches!(request, Request::Digest { .. } | Request::Locate { .. });
        self.while_available(host, needs_writes, self.request(host, request)).await
    }

    fn target(&self, host: &HostId) -> Option<Target> {
        Some(self.metadata().state().members.get(host)?.target())
    }

    async fn request(&self, host: &HostId, body: Request) -> Result<(Response, u64)> {
        let timeout = match body {
            Request::Fetch { .. } => FETCH_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        let mut header = self.header_for(host);
        if matches!(body, Request::Prepare(_)) {
            // Streaming needs the current epoch, so detect a replica that lags before comparing.
            header.epoch = self.metadata().epoch();
        }
        let request = RepairRequest { header, body };
        let (response, message_bytes) = self.call_peer(host, request, timeout).await?;
        self.check_sequence(response.header.recorded_sequence)?;
        Ok((response.body, message_bytes))
    }

    async fn exchange_sequences_with(&self, host: &HostId) -> Result<()> {
        let request = ExchangeSequences { header: self.header_for(host) };
        let (header, _) = self.call_peer(host, request, SEQUENCE_TIMEOUT).await?;
        self.check_sequence(header.recorded_sequence)
    }

    /// Returns a peer's response and the size of both messages.
    async fn call_peer<R, T>(
        &self,
        host: &HostId,
        request: R,
        timeout: Duration,
    ) -> Result<(T, u64)>
    where
        R: Rpc<Response = Encoded<T>> + Payload,
        T: Payload,
    {
        let target =
            self.target(host).ok_or_else(|| RepairError::ReplicaDown(self.describe(host)))?;
        let request = Encoded::new(request);
        let request_bytes = request.len();
        let failed = |source| RepairError::Request { peer: self.describe(host), source };
        let malformed = |source| RepairError::Malformed { peer: self.describe(host), source };
        let deadline = self.context.internode.deadline(timeout);
        let response =
            self.context.internode.call(&target, request, deadline, None).await.map_err(failed)?;
        let message_bytes = (request_bytes + response.len()) as u64;
        let response = response.decode().map_err(malformed)?;
        self.metrics.digest_bytes.add(message_bytes);
        Ok((response, message_bytes))
    }

    /// Fetches spans into the local replica, and returns the bytes received.
    async fn fetch(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        will_record: bool,
        task: &Task,
    ) -> Result<u64> {
        self.check_running()?;
        let purpose = if will_record { Purpose::RecordedRepair } else { Purpose::Repair };
        let fetch = self.context.streams.fetch_for(source, table, spans, purpose, task);
        let result = if will_record {
            // A fetch waits for disk space, while the comparison suspends the purging that
            // could free it.
            self.cluster.tasks.runtime().timeout(FETCH_TIMEOUT, fetch).await
        } else {
            Some(fetch.await)
        };
        let Some(result) = result else {
            task.set_waiting(None);
            return Err(RepairError::FetchTimeout(self.describe(&source)));
        };
        let bytes = result?;
        self.metrics.received_bytes.add(bytes);
        Ok(bytes)
    }

    /// Returns options under which digests omit the tombstones that any replica may have purged.
    fn scan_options(&self, table: &Table, tokens: &[Tokens]) -> ScanOptions {
        let repairs = self.metadata().state().repairs.clone();
        let now = self.now_seconds();
        let horizon = |(first, last): &Tokens| repairs.purge_horizon(table, *first, *last, now);
        let mut gc_before = tokens.iter().map(horizon).min().unwrap_or(i64::MIN);
        if table.purge_requires_repair() {
            gc_before = gc_before.min(self.engine().purge_clock().past_delay_before());
        }
        ScanOptions { now, gc_before, since: i64::MIN }
    }

    fn track_tables(&self, old_schema: &Schema, schema: &Schema) {
        let at = self.now_seconds();
        let mut first_seen = self.first_seen.lock();
        for entry in schema.changed_tables(old_schema) {
            if entry.new.is_some() {
                first_seen.entry(*entry.key).or_insert(FirstSeen { at, is_new: true });
            }
        }
        if first_seen.len() > 2 * schema.tables().len() {
            first_seen.retain(|table, _| schema.table_by_id(*table).is_some());
        }
    }

    fn first_seen(&self, table: TableId) -> FirstSeen {
        let at = self.now_seconds();
        let mut tables = self.first_seen.lock();
        let first_seen = tables.entry(table).or_insert(FirstSeen { at, is_new: true });
        // The clock may have been set back, which must not postpone the table's first repair.
        first_seen.at = first_seen.at.min(at);
        *first_seen
    }

    /// Estimates the local data of `table` between two tokens. Returns `None` if it was dropped.
    async fn estimate_bytes(
        self: &Arc<Self>,
        table: TableId,
        tokens: Tokens,
    ) -> Result<Option<f64>> {
        let estimates = self.run_blocking(move |service| {
            Ok(service.engine().statistics().size_estimates_blocking(table, &[tokens.0, tokens.1]))
        });
        let estimates = estimates.await?;
        let Some([low, high]) = estimates.as_deref() else { return Ok(None) };
        Ok(Some(high.bytes - low.bytes))
    }

    fn table_bytes(&self, table: TableId) -> u64 {
        self.engine().statistics().table_files(table).iter().map(|(_, bytes)| bytes).sum()
    }

    fn check_running(&self) -> Result<()> {
        self.check_sequence(0)?;
        let is_stopping = self.cluster.tasks.is_stopping() || self.engine().is_drained();
        if is_stopping { Err(RepairError::Stopping) } else { Ok(()) }
    }

    async fn unless_cancelled<T>(
        &self,
        task: &Task,
        step: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let outcome = self.cluster.tasks.unless_stopped(task.unless_cancelled(step)).await?;
        outcome.ok_or(RepairError::Cancelled)?
    }

    /// Returns a member's address, or its host id if it is unknown.
    fn describe(&self, host: &HostId) -> String {
        self.metadata().state().label_of(host)
    }

    fn host_id(&self) -> HostId {
        self.metadata().host_id()
    }

    fn metadata(&self) -> &Metadata {
        self.cluster.replica.metadata()
    }

    fn engine(&self) -> &Engine {
        self.cluster.replica.engine()
    }

    fn clock(&self) -> &dyn Clock {
        self.cluster.clock.as_ref()
    }

    fn now_seconds(&self) -> i64 {
        self.clock().wall_micros().div_euclid(1_000_000)
    }
}

/// Returns the oldest time of the repaired ranges among `tokens`, and the number of the others.
fn oldest_repair(state: &ClusterState, table: TableId, tokens: &[Tokens]) -> (i64, u64) {
    let mut oldest = i64::MAX;
    let mut never_repaired = 0;
    for (first, last) in tokens {
        // A replica that has lost its Paxos state limits a repair to the lowest ballot.
        match state.repairs.repaired_at(table, *first, *last).filter(|time| *time > 0) {
            Some(time) => oldest = oldest.min(time),
            None => never_repaired += 1,
        }
    }
    (oldest, never_repaired)
}

impl RepairMetrics {
    fn new(registry: &Registry) -> RepairMetrics {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        let scanned_bytes = |kind: RepairKind| {
            registry.counter(
                "helenus_repair_scanned_bytes_total",
                "Approximate bytes of local data read to compute digests, by `mode` of the scan.",
                vec![("mode", kind.name().to_owned())],
            )
        };
        RepairMetrics {
            sessions_completed: counter(
                "helenus_repair_sessions_completed_total",
                "Repair sessions that this node coordinated and completed.",
            ),
            sessions_failed: counter(
                "helenus_repair_sessions_failed_total",
                "Repair sessions that this node coordinated and that failed.",
            ),
            full_scanned_bytes: scanned_bytes(RepairKind::Full),
            incremental_scanned_bytes: scanned_bytes(RepairKind::Incremental),
            digest_bytes: counter(
                "helenus_repair_digest_bytes_total",
                "Bytes of span bounds and hashes exchanged in repairs that this node coordinated.",
            ),
            received_bytes: counter(
                "helenus_repair_received_bytes_total",
                "Bytes of table data that this node fetched during repairs.",
            ),
        }
    }

    fn record_scan(&self, options: ScanOptions, bytes: u64) {
        if options.since == i64::MIN {
            self.full_scanned_bytes.add(bytes);
        } else {
            self.incremental_scanned_bytes.add(bytes);
        }
    }
}
