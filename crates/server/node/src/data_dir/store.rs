//! The node's durable state: crash recovery when it is opened, and a clean close.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use helenus_backup::second_cluster::describe_saved_rows;
use helenus_cluster::health::Health;
use helenus_cluster::identity::{Identity, IdentityError, IdentityFile};
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::{LocalCounterId, TimestampGenerator};
use helenus_frontend::serving::clock::GuardedClock;
use helenus_frontend::serving::pause::PauseDetector;
use helenus_jobs::task::TaskRegistry;
use helenus_platform::Platform;
use helenus_platform::clock::Clock;
use helenus_platform::disk::DiskLock;
use helenus_platform::runtime::{Runtime, Stopped, Supervisor};
use helenus_platform::signal::wait_for;
use helenus_replica::Workers;
use helenus_replica::local_tables::{self, LocalTable};
use helenus_replica::outbox::Outbox;
use helenus_storage::log::{PERIODIC_WRITE_INTERVAL_DEFAULT, SEGMENT_BYTES_MIN};
use helenus_storage::model::LogPosition;
use helenus_storage::model::counter::CounterId;
use helenus_storage::{Durability, Engine, ErrorKind, ErrorLocation, Options};
use helenus_transport::Clients;
use parking_lot::Mutex;

use crate::config::{Config, DurabilityMode};
use crate::data_dir::applier::{
    cleanup_ranges, engine_tables, regained_table_ranges, renew_counter_id, set_ring_boundaries,
    withhold_skipped_ranges,
};
use crate::data_dir::commit_log_dir;
use crate::data_dir::encryption::unlock;
use crate::data_dir::open::{DirectoryState, LockedDirectory, OpenError, make_private};
use crate::data_dir::purge_delay::PurgeDelayPolicy;
use crate::data_dir::repair_times::RepairTimesApplier;
use crate::data_dir::run_history::RunHistory;
use crate::data_dir::snapshots::deferred::DeferredSnapshots;
use crate::data_dir::snapshots::{SnapshotError, Snapshots};

/// Maximum number of tasks queued per worker pool before new ones are rejected.
pub const POOL_QUEUE_CAPACITY: usize = 4096;
/// The interval of periodic checks in an idle embedded database.
pub const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Distance by which the timestamp ceiling is set ahead of the latest timestamp. It is renewed once
/// less than `CEILING_RENEW_MARGIN_MICROS` remains. A restart after a crash may wait this long.
const CEILING_AHEAD_MICROS: i64 = 1_000_000;
const CEILING_RENEW_MARGIN_MICROS: i64 = 500_000;
/// A starting node does not wait for a ceiling that is further ahead: its clock has been set back.
const CEILING_WAIT_MAX: Duration = Duration::from_secs(5);

/// An open, locked data directory, with the thread pools that read it.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct LocalStore {
    pub engine: Engine,
    pub commit_log_dir: PathBuf,
    pub metadata: Arc<Metadata>,
    /// The faults that the node has diagnosed in itself.
    pub health: Arc<Health>,
    /// How much more the node can store before it rejects writes, at the last check of its disk.
    pub available_bytes: Arc<AtomicU64>,
    pub identity: Arc<IdentityFile>,
    /// The id of this node's counter shards. Its generation is stored in the identity.
    pub counter_id: Arc<LocalCounterId>,
    /// Generates write timestamps above the previous run's ceiling, which is stored in the identity.
    pub timestamps: Arc<TimestampGenerator>,
    previous_ceiling: i64,
    starts_small: bool,
    pub snapshots: Arc<Snapshots>,
    pub outbox: Arc<Outbox>,
    pub runs: Arc<RunHistory>,
    pub workers: Arc<Workers>,
    /// The long-running operations of every service.
    pub task_registry: Arc<TaskRegistry>,
    pub clock: Arc<dyn Clock>,
    /// The same as `clock`, with its checks.
    pub guarded_clock: Arc<GuardedClock>,
    pub clients: Arc<Clients>,
    pub pauses: Arc<PauseDetector>,
    /// Whether acknowledged writes may have been lost before this run.
    pub may_have_lost_writes: AtomicBool,
    /// Whether the previous run may have ended with unflushed hints.
    pub may_have_lost_hints: bool,
    /// Monotonic time at which opening started.
    pub opened_at: Duration,
    /// Released by `unlock`. Declared last so that they are otherwise dropped after all other fields.
    locks: Mutex<Vec<Box<dyn DiskLock>>>,
}

impl LocalStore {
    /// Records the start of a run in the identity, then opens the engine. Blocks on disk I/O.
    pub fn open(
        platform: &Platform,
        guarded_clock: &Arc<GuardedClock>,
        config: &Config,
        locked_dir: LockedDirectory,
        directory: DirectoryState,
    ) -> Result<Arc<LocalStore>, OpenError> {
        let disk = platform.disk.clone();
        let dir = config.data_dir.clone();
        let DirectoryState { mut identity, metadata } = directory;
        // This comes first, so that a start with the wrong key does not count as a crash.
        let state = metadata.state();
        let keyring = unlock(&*disk, &state, identity.host_id).map_err(OpenError::DataKeys)?;
        if let Some(keyring) = keyring {
            keyring.install(&state.encryption.data_keys.0).map_err(OpenError::DataKeys)?;
        }
        let log_lock = commit_log_dir::open(platform, config, identity.host_id)?;
        let runs = Arc::new(RunHistory::load(disk.clone(), config, &identity, &metadata)?);
        let deferred = defer_unapplied_snapshots(platform, config, &identity, &metadata)
            .map_err(OpenError::Snapshot)?;
        let stopped_cleanly = identity.stopped_cleanly;
        let has_run_before = identity.gossip_generation > 0;
        let has_unapplied_ring_change = metadata.ring_epoch() > identity.metadata_epoch;
        // Renew the counter id if local shards may have been lost (after a crash or skipped log
        // records), or are about to be removed with regained ranges.
        if !identity.stopped_cleanly || config.commit_log.skip_corrupt || has_unapplied_ring_change
        {
            identity.counter_generation = identity.counter_generation.saturating_add(1);
        }
        identity.stopped_cleanly = false;
        identity.required_level = state.written_level();
        let applied_epoch = std::mem::replace(&mut identity.metadata_epoch, metadata.epoch());
        // Keep the old epoch until pending truncations and range cleanups have been applied.
        let has_pending_cleanup = has_unapplied_ring_change
            || metadata.state().truncations().any(|(_, epoch)| epoch > applied_epoch);
        if has_pending_cleanup {
            identity.metadata_epoch = applied_epoch;
        }
        begin_generation(&mut identity, config, &metadata, platform.clock.wall_micros());
        let previous_ceiling = identity.timestamp_ceiling;
        identity.store(disk.as_ref(), &dir).map_err(OpenError::Identity)?;
        // This follows the first write, so that a directory that is rejected keeps its mode. A new
        // one is private already.
        if has_run_before {
            make_private(disk.as_ref(), &dir)?;
        }

        let engine = open_engine(platform, config, &identity, &metadata, applied_epoch, &deferred)?;
        runs.begin_run(config, identity.gossip_generation, &engine, &metadata)?;
        commit_log_dir::record_start(platform, config, identity.host_id);
        if has_pending_cleanup {
            identity.metadata_epoch = metadata.epoch();
            identity.store(disk.as_ref(), &dir).map_err(OpenError::Identity)?;
        }
        let metadata = Arc::new(metadata);
        let elapsed = platform.clock.monotonic().saturating_sub(locked_dir.started_at);
        log_opened(config, &identity, &engine, stopped_cleanly, elapsed);

        let workers = Workers::new(
            platform.runtime.clone(),
            platform.clock.clone(),
            config.disk_threads(),
            POOL_QUEUE_CAPACITY,
        );
        workers
            .cpu_shares()
            .configure(metadata.epoch(), &metadata.roles().service_levels().shares());
        let counter_id =
            CounterId { host: identity.host_id.0, generation: identity.counter_generation };
        let (clock, start_count) = (platform.clock.clone(), identity.gossip_generation);
        let outbox = Arc::new(Outbox::new(engine.clone(), metadata.clone(), clock, start_count));
        let identity = Arc::new(IdentityFile::new(platform.disk.clone(), dir.clone(), identity));
        let snapshots = Arc::new(Snapshots {
            disk: platform.disk.clone(),
            clock: platform.clock.clone(),
            random: platform.random.clone(),
            engine: engine.clone(),
            cluster_id: metadata.cluster_id(),
            host_id: metadata.host_id(),
            second_cluster_rows: Mutex::new(describe_saved_rows(&*platform.disk, &dir)),
            dir,
            recent: Mutex::default(),
            deferred: Mutex::new(deferred),
            is_retrying: AtomicBool::new(false),
        });
        snapshots.remove_incomplete();
        snapshots.take_deferred_at_start().map_err(OpenError::Snapshot)?;
        let may_have_lost_writes = !engine.integrity().log_corruption().is_empty()
            || !stopped_cleanly && config.commit_log.sync == DurabilityMode::Periodic;
        let clients = Clients::new();
        Ok(Arc::new(LocalStore {
            engine,
            commit_log_dir: commit_log_dir::path(config),
            metadata,
            health: Arc::default(),
            available_bytes: Arc::new(AtomicU64::new(u64::MAX)),
            identity,
            counter_id: Arc::new(LocalCounterId::new(counter_id)),
            timestamps: Arc::new(TimestampGenerator::new(platform.clock.clone(), previous_ceiling)),
            previous_ceiling,
            starts_small: config.starts_small,
            snapshots,
            outbox,
            runs,
            workers: Arc::new(workers),
            task_registry: Arc::new(TaskRegistry::new(platform.clock.clone())),
            clock: platform.clock.clone(),
            guarded_clock: guarded_clock.clone(),
            pauses: Arc::new(PauseDetector::new(clients.clone())),
            clients,
            may_have_lost_writes: AtomicBool::new(may_have_lost_writes),
            may_have_lost_hints: !stopped_cleanly,
            opened_at: locked_dir.started_at,
            locks: Mutex::new(log_lock.into_iter().chain([locked_dir.lock]).collect()),
        }))
    }

    /// Returns the time since the node began to open its data directory.
    pub fn uptime(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.opened_at)
    }

    /// Returns the total size of SSTables and index files in bytes.
    pub fn load_bytes(&self) -> u64 {
        self.engine.statistics().disk_bytes()
    }

    /// Returns whether periodic checks may wait for an event, up to [`IDLE_CHECK_INTERVAL`].
    pub fn may_pause_checks(&self) -> bool {
        self.starts_small
            && self.health.conditions() == Default::default()
            && self.metadata.borrow_state().members.active().nth(1).is_none()
    }

    /// Waits `interval` for the next run of a check that follows writes. If the node
    /// [may pause](Self::may_pause_checks) it, first waits for a write after `checked`, the
    /// acknowledged position before the previous run, or for a first peer.
    pub(crate) async fn await_next_check(
        &self,
        tasks: &Supervisor,
        interval: Duration,
        checked: LogPosition,
    ) -> Result<(), Stopped> {
        if self.may_pause_checks() {
            let engine = &self.engine;
            let is_due = || {
                let has_changed = engine.commit_log().acknowledged_position() != checked
                    || engine.failure().is_some();
                // With peers, a late check counts as a stalled disk.
                (has_changed || !self.may_pause_checks()).then_some(())
            };
            let signals = [engine.commit_log().watermark_signal(), self.metadata.signal()];
            tasks.wait(wait_for(signals, is_due), Some(IDLE_CHECK_INTERVAL)).await?;
        }
        tasks.sleep(interval).await
    }

    /// Switches to a new counter id, because some local counter shards are or will be lost. Blocks
    /// on disk I/O.
    pub fn renew_counter_id(&self) -> Result<(), IdentityError> {
        renew_counter_id(&self.identity, &self.counter_id, self.clock.wall_micros())
    }

    /// Waits until the clock has passed the previous run's timestamps. Until then, this node's writes
    /// would shadow later ones that a client or another node stamps.
    pub async fn wait_for_timestamp_ceiling(&self, runtime: &dyn Runtime) {
        let lead = self.timestamp_lead();
        if !lead.is_zero() && lead <= CEILING_WAIT_MAX {
            runtime.sleep(lead).await;
        }
    }

    fn timestamp_lead(&self) -> Duration {
        let lead = self.timestamps.last().saturating_sub(self.clock.wall_micros());
        Duration::from_micros(u64::try_from(lead).unwrap_or(0))
    }

    /// Logs a warning if the clock has been set back behind this node's timestamps.
    pub fn warn_if_timestamps_are_ahead(&self) {
        let lead = self.timestamp_lead();
        if lead > CEILING_WAIT_MAX {
            tracing::warn!(
                seconds = lead.as_secs(),
                "this node has issued timestamps in the future, so its writes shadow later ones \
                 until the clock catches up; if the clock is right, see docs/operate/maintenance.md#clocks"
            );
        }
    }

    /// Durably raises the ceiling if the clock is behind it. The first timestamps then continue
    /// from the ceiling, and a restart before its first renewal would issue them again.
    pub fn reserve_first_timestamps(&self) -> Result<(), OpenError> {
        if self.clock.wall_micros() >= self.previous_ceiling {
            return Ok(());
        }
        self.warn_if_timestamps_are_ahead();
        let ceiling = self.previous_ceiling.saturating_add(CEILING_AHEAD_MICROS);
        let result = self.identity.update(|identity| identity.timestamp_ceiling = ceiling);
        result.map_err(OpenError::Identity)
    }

    /// Durably raises the upper bound for generated timestamps if they are close to it, or lowers
    /// it if they have been reset. Blocks on disk I/O.
    pub(crate) fn renew_timestamp_ceiling(&self) -> Result<(), IdentityError> {
        let last_timestamp = self.timestamps.last();
        let margin = self.identity.get().timestamp_ceiling.saturating_sub(last_timestamp);
        let is_adequate = (CEILING_RENEW_MARGIN_MICROS..=CEILING_AHEAD_MICROS).contains(&margin);
        // A run that issues no timestamp keeps the ceiling, so that a crash loop does not raise it.
        if last_timestamp == self.previous_ceiling || is_adequate {
            return Ok(());
        }
        self.identity
            .update(|identity| identity.timestamp_ceiling = last_timestamp + CEILING_AHEAD_MICROS)
    }

    /// Syncs the commit log and records a clean shutdown. All background tasks must have exited.
    pub fn close(&self) -> Result<(), OpenError> {
        let result = self.engine.close().map_err(OpenError::Engine).and_then(|()| {
            let update_result = self.identity.update(|identity| {
                identity.timestamp_ceiling = self.timestamps.last();
                identity.stopped_cleanly = true;
            });
            update_result.map_err(OpenError::Identity)
        });
        self.workers.close();
        result
    }

    /// Unlocks the directory after [`LocalStore::close`].
    pub fn unlock(&self) {
        self.locks.lock().clear();
    }

    /// Closes and unlocks a store whose services were never started.
    pub fn close_after_failed_start(&self) {
        if let Err(error) = self.close() {
            tracing::warn!(%error, "clean shutdown failed");
        }
        self.unlock();
    }
}

/// Advances `identity` to a run that starts at `now`, in microseconds since the Unix epoch.
fn begin_generation(identity: &mut Identity, config: &Config, metadata: &Metadata, now: i64) {
    identity.next_generation(now);
    if config.cluster.seeds.is_empty() && metadata.state().members.active().count() == 1 {
        // No peer can have seen a later generation. A node with peers records the announced
        // generation after the shadow round instead.
        identity.announced_generation = identity.gossip_generation;
    }
    if config.clock.reset_timestamps {
        identity.timestamp_ceiling = identity.timestamp_ceiling.min(now);
    }
}

fn engine_error(config: &Config, error: helenus_storage::Error) -> OpenError {
    let is_commit_log = match error.location() {
        ErrorLocation::File { path, .. } => {
            let dir = commit_log_dir::path(config);
            *path == dir || path.parent() == Some(&dir)
        }
        _ => false,
    };
    if is_commit_log && error.kind() == ErrorKind::Corrupt {
        return OpenError::CommitLogCorrupt(error);
    }
    OpenError::Engine(error)
}

fn log_opened(
    config: &Config,
    identity: &Identity,
    engine: &Engine,
    stopped_cleanly: bool,
    elapsed: Duration,
) {
    let metrics = engine.metrics();
    tracing::info!(
        dir = %config.data_dir.display(),
        host_id = %identity.host_id,
        tables = engine.tables().len(),
        stopped_cleanly,
        replayed_records = metrics.replayed_records.get(),
        orphans_removed = metrics.orphans_removed.get(),
        took_ms = elapsed.as_secs_f64() * 1000.0,
        "opened the data directory"
    );
}

/// Returns the deferred snapshots, with those of the statements that the node has yet to apply.
fn defer_unapplied_snapshots(
    platform: &Platform,
    config: &Config,
    identity: &Identity,
    metadata: &Metadata,
) -> Result<DeferredSnapshots, SnapshotError> {
    let owner = (identity.cluster_id, identity.host_id);
    let mut deferred =
        DeferredSnapshots::load(platform, &config.data_dir, owner, &metadata.state())?;
    let unapplied = metadata.take_unapplied_changes();
    // A node that has applied nothing has no data.
    if config.snapshot.auto_snapshot && identity.metadata_epoch > 0 {
        for (old_state, changes) in &unapplied {
            deferred.record(old_state, changes)?;
        }
    }
    Ok(deferred)
}

/// Opens the engine for the current schema and redoes the truncations and cleanups after
/// `applied_epoch`. The tables of `deferred` snapshots keep their data, and are withheld.
fn open_engine(
    platform: &Platform,
    config: &Config,
    identity: &Identity,
    metadata: &Metadata,
    applied_epoch: u64,
    deferred: &DeferredSnapshots,
) -> Result<Engine, OpenError> {
    let engine_error = |error| engine_error(config, error);
    let state = metadata.state();
    let mut options = engine_options(platform, config, identity);
    let mut tables = deferred.dropped_tables(&state).map_err(OpenError::Snapshot)?;
    options.possibly_dropped_tables = tables.iter().map(|(id, ..)| *id).collect();
    tables.extend(engine_tables(&state.schema));
    tables.extend(local_tables::ALL.map(LocalTable::engine_table));
    let disk = platform.disk.clone();
    let clock = platform.clock.clone();
    let random = platform.random.clone();
    // Replay flushes if the memtables fill up.
    let open = || Engine::open(options, disk, clock, random, &tables);
    let engine = crate::data_dir::reserve::for_flush(open).map_err(engine_error)?;
    deferred.withhold_all(&engine, &state).map_err(engine_error)?;
    for (table, epoch) in metadata.state().truncations() {
        // Skip tables that have since been dropped.
        if engine.has_table(table) {
            if epoch > applied_epoch && !deferred.retains(table) {
                // The node stopped, or ran out of disk space, before applying the truncation.
                engine.truncate(table, epoch).map_err(engine_error)?
            } else {
                engine.restore_truncation_time(table, epoch).map_err(engine_error)?
            }
        }
    }
    if metadata.ring_epoch() > applied_epoch {
        // The node may have stopped before cleaning up regained ranges.
        let stale_ranges =
            regained_table_ranges(None, applied_epoch, &state, &identity.host_id, |_| true);
        cleanup_ranges(&engine, &stale_ranges).map_err(engine_error)?;
    }
    set_ring_boundaries(&engine, &metadata.state());
    // An epoch is recorded before its ranges are marked, so `applied_epoch` proves nothing.
    withhold_skipped_ranges(&engine, 0, &state, identity.host_id).map_err(engine_error)?;
    let mut repair_times = RepairTimesApplier::new(engine.clone(), identity.host_id);
    repair_times.apply_all(&metadata.state()).map_err(engine_error)?;
    for corruption in engine.integrity().log_corruption() {
        tracing::error!(%corruption, "commit_log.skip_corrupt: acknowledged writes may be lost");
    }
    for error in engine.integrity().discarded_index_files() {
        tracing::warn!(%error, "rebuilding an index file that cannot be opened");
    }
    for corruption in engine.integrity().corrupt_sstables() {
        tracing::error!(
            table = %corruption.table_name,
            file = %corruption.path.display(),
            reason = corruption.cause,
            "corrupt SSTable: unless it is recovered from other replicas, reads that need it will \
             fail; stop the node and restore the file from a backup, or run `helenus scrub`"
        );
    }
    Ok(engine)
}

/// Returns the size of a commit log segment and the limit of the whole log, fitted to their disk.
fn log_sizes(platform: &Platform, config: &Config) -> (u64, u64) {
    let log = &config.commit_log;
    let disk_bytes = |dir| platform.disk.total_bytes(dir).unwrap_or(u64::MAX);
    match &log.directory {
        Some(dir) => (log.segment_size, log.total_space.min(disk_bytes(dir) / 2)),
        // A log that grows must stop at a size that the disk can hold beside the data.
        None if config.starts_small => {
            let share = (disk_bytes(&config.data_dir) / 16).max(SEGMENT_BYTES_MIN);
            (log.segment_size.min(share), log.total_space.min(2 * share))
        }
        None => (log.segment_size, log.total_space),
    }
}

fn engine_options(platform: &Platform, config: &Config, identity: &Identity) -> Options {
    let defaults = Options::new(config.data_dir.join("engine"));
    let (segment_bytes, log_bytes_max) = log_sizes(platform, config);
    Options {
        log_dir: config.commit_log.directory.clone(),
        host_id: identity.host_id.0,
        durability: match config.commit_log.sync {
            DurabilityMode::Group => Durability::GROUP,
            DurabilityMode::Periodic => Durability::Periodic {
                sync_every: config.commit_log.sync_period,
                interval: PERIODIC_WRITE_INTERVAL_DEFAULT,
            },
            DurabilityMode::Batch => Durability::Batch,
        },
        segment_bytes,
        log_starts_small: config.starts_small,
        log_bytes_max,
        archive_bytes_max: if config.backup.is_archiving() {
            config.backup.archive_backlog
        } else {
            0
        },
        memtable_bytes_max: config.memtable.flush_size.bytes,
        memtable_total_bytes_max: config.memtable.heap_space.bytes,
        block_cache_bytes: config.cache.file_cache_size.bytes,
        block_cache_growth_bytes: config.block_cache_growth,
        page_cache_bytes: config.page_cache_bytes(),
        open_files_max: config.open_files_max.unwrap_or(defaults.open_files_max),
        block_layout: config.block_layout,
        index_segment_bytes: config.index_segment_bytes(&*platform.runtime),
        // A merge holds several copies of a row, so the limit follows the node's memory.
        merged_row_bytes_max: (config.cache.file_cache_size.bytes / 2).clamp(64 << 20, 256 << 20),
        cut_bytes_min: config.compaction.min_cut_size,
        // The clock monitor adjusts it.
        purge_delay: PurgeDelayPolicy::new(config).delay(&config.timeouts, true, Duration::ZERO),
        skip_corrupt_log: config.commit_log.skip_corrupt,
        executor: platform.runtime.clone(),
        // The epoch in IDENTITY proves that the metadata log is complete, so a table missing from
        // the schema was dropped, perhaps just before a crash.
        drop_unlisted_tables: true,
        ..defaults
    }
}
