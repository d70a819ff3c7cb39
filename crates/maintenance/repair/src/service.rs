//! The service that runs the repairs of a node, and what its modules share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures_util::future::join3;
use helenus_cluster::config::RepairConfig;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::hints::Hints;
use helenus_gossip::HostId;
use helenus_internode::Internode;
use helenus_jobs::activity::{Activity, ActivityLog};
use helenus_jobs::task::{Task, TaskRegistry};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::pool::BlockingPool;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Signal;
use helenus_replica::ClusterContext;
use helenus_schema::{Schema, Table};
use helenus_storage::model::{KeyspaceId, TableId, Token};
use helenus_storage::{Engine, ScanOptions};
use helenus_telemetry::Registry;
use parking_lot::{Mutex, RwLock};

use crate::ages::FirstSeen;
use crate::availability::UnresponsivePeers;
use crate::comparison::{Comparison, Mode};
use crate::error::{RepairError, Result};
use crate::job::Tokens;
use crate::metrics::RepairMetrics;
use crate::missed_writes;
use crate::report::{RepairJobReport, RepairReport};
use crate::requested::RequestedRepair;
use crate::scheduler::Scheduler;
use crate::scope::{RepairScope, RepairSummary};
use crate::state_file::RepairStateFile;
use crate::streaming::StreamService;

const SCAN_THREADS: usize = 2;
const SCAN_QUEUE_CAPACITY: usize = 256;
/// The finished repairs that are reported, for each kind and outcome.
pub(crate) const REPORTS_MAX: usize = 20;
/// The same for their jobs.
const JOB_REPORTS_MAX: usize = 100;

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

/// Coordinates repairs and takes part in those of other nodes.
pub struct RepairService {
    // Immutable.
    pub(crate) cluster: ClusterContext,
    pub(crate) context: RepairContext,
    // Internally synchronized.
    pub(crate) metrics: RepairMetrics,
    pub(crate) reports: Arc<ActivityLog<RepairReport>>,
    pub(crate) job_reports: Arc<ActivityLog<RepairJobReport>>,
    pub(crate) pool: BlockingPool,
    /// Shared by the pool's jobs, so that shutdown can wait for them.
    pub(crate) running_work: RwLock<()>,
    pub(crate) state_file: RepairStateFile,
    /// The highest of this node's sequence numbers that a peer has reported.
    pub(crate) reported_sequence: AtomicU64,
    pub(crate) sequence_reported: Signal,
    pub(crate) first_seen: Mutex<BTreeMap<TableId, FirstSeen>>,
    pub(crate) unresponsive: UnresponsivePeers,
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

    /// Returns options under which digests omit the tombstones that any replica may have purged.
    pub(crate) fn scan_options(&self, table: &Table, tokens: &[Tokens]) -> ScanOptions {
        let repairs = self.metadata().state().repairs.clone();
        let now = self.now_seconds();
        let horizon = |(first, last): &Tokens| repairs.purge_horizon(table, *first, *last, now);
        let mut gc_before = tokens.iter().map(horizon).min().unwrap_or(i64::MIN);
        if table.purge_requires_repair() {
            gc_before = gc_before.min(self.engine().purge_clock().past_delay_before());
        }
        ScanOptions { now, gc_before, since: i64::MIN }
    }

    /// Estimates the local data of `table` between two tokens. Returns `None` if it was dropped.
    pub(crate) async fn estimate_bytes(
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

    pub(crate) fn table_bytes(&self, table: TableId) -> u64 {
        self.engine().statistics().table_files(table).iter().map(|(_, bytes)| bytes).sum()
    }

    pub(crate) fn check_running(&self) -> Result<()> {
        self.check_sequence(0)?;
        let is_stopping = self.cluster.tasks.is_stopping() || self.engine().is_drained();
        if is_stopping { Err(RepairError::Stopping) } else { Ok(()) }
    }

    pub(crate) async fn unless_cancelled<T>(
        &self,
        task: &Task,
        step: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let outcome = self.cluster.tasks.unless_stopped(task.unless_cancelled(step)).await?;
        outcome.ok_or(RepairError::Cancelled)?
    }

    /// Returns a member's address, or its host id if it is unknown.
    pub(crate) fn describe(&self, host: &HostId) -> String {
        self.metadata().state().label_of(host)
    }

    pub(crate) fn host_id(&self) -> HostId {
        self.metadata().host_id()
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        self.cluster.replica.metadata()
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.cluster.replica.engine()
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        self.cluster.clock.as_ref()
    }

    pub(crate) fn now_seconds(&self) -> i64 {
        self.clock().wall_micros().div_euclid(1_000_000)
    }
}
