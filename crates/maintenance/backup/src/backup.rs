//! Taking a backup: every live node flushes, links its SSTables and uploads those that are new, and
//! the coordinator then writes the manifest.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use helenus_cluster::members::Member;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_consensus::PaxosRepair;
use helenus_internode::Ping;
use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::collections::{SortedMap, SortedSet};
use helenus_platform::cpu::yield_cpu;
use helenus_platform::disk::File;
use helenus_platform::io_budget::Work;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::wait_for;
use helenus_schema::Table;
use helenus_storage::model::{KeyspaceId, TableId, Token};
use helenus_storage::sstable::{SsTable, Verification, salvage};
use helenus_storage::{Engine, JobKind, SnapshotFile};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::archive::window::has_transactions;
use crate::context::{
    BackupContext, CATCH_UP_TIMEOUT, catch_up, check_cancelled, micros, participants,
};
use crate::error::{BackupError, Result};
use crate::lease::{Holder, Lease};
use crate::manifest::absent::{AbsentTable, list_names};
use crate::manifest::{ArchiveBase, ClockSpread, FileEntry, Manifest, NodeEntry, user_tables};
use crate::message::{BackupStep, StepOutput};
use crate::repository::{self, BackupKind, ListedBackup, SSTABLES};
use crate::rotation::Rotation;
use crate::source::{check_id, open_linked};
use crate::steps::{self, StepRunner};
use crate::store::{self, Store};

/// Number of snapshots attempted while the schema or the ring changes.
const ATTEMPTS_MAX: usize = 5;
/// Small, because requests wait for the CPU and the disk while a chunk is read or written.
const CHUNK_BYTES: u64 = 256 << 10;
const DOWNLOAD_CHUNK_BYTES: u64 = 8 << 20;
/// Number of corrupt files that a node names in its result. It logs all of them.
const CORRUPT_FILES_MAX: usize = 20;
/// The end of an SSTable holds the checksums of its sections.
const TAIL_BYTES: u64 = 1024;
/// Holds an SSTable's header, unless that lists hundreds of commit log intervals.
const HEAD_BYTES: u64 = 4096;
const ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a pending compaction to start. It may be disabled or postponed.
const COMPACTION_START_TIMEOUT: Duration = Duration::from_secs(2);
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(300);
/// A Paxos repair covers the ballots that are two write timeouts old. The third allows for skew.
const WRITE_TIMEOUTS_BEFORE_PAXOS_REPAIR: u32 = 3;
const PAXOS_REPAIR_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time after which a failed Paxos repair is not attempted again.
const PAXOS_REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The new backup.
    #[serde(flatten)]
    pub backup: ListedBackup,
    /// Bytes written to the repository, including the manifest.
    pub uploaded_bytes: u64,
    /// The nodes that did not take part, each with the reason.
    pub skipped_nodes: Vec<String>,
    /// The errors in SSTables whose unreadable ranges the backup has only from other replicas.
    pub corrupt_files: Vec<String>,
}

/// The keyspaces that a backup saves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyspaceSelection {
    /// These keyspaces.
    Only(Vec<String>),
    /// All others.
    Omit(Vec<String>),
}

/// What a backup is taken for.
pub(crate) enum Purpose {
    Regular,
    Selective(KeyspaceSelection),
    /// These tables lack a backup or a window. The backup fails unless it helps one of them.
    Extra(TableSet),
}

impl Purpose {
    fn kind(&self) -> BackupKind {
        match self {
            Purpose::Regular => BackupKind::Regular,
            Purpose::Selective(_) => BackupKind::Selective,
            Purpose::Extra(_) => BackupKind::Extra,
        }
    }

    fn selects(&self, keyspace: &String) -> bool {
        match self {
            Purpose::Selective(KeyspaceSelection::Only(names)) => names.contains(keyspace),
            Purpose::Selective(KeyspaceSelection::Omit(names)) => !names.contains(keyspace),
            Purpose::Regular | Purpose::Extra(_) => true,
        }
    }

    fn check_selection(&self, state: &ClusterState) -> Result<()> {
        let Purpose::Selective(selection) = self else { return Ok(()) };
        let (KeyspaceSelection::Only(names) | KeyspaceSelection::Omit(names)) = selection;
        let is_unknown = |name: &&String| !state.user_keyspaces().any(|k| k.name == **name);
        let problem = if let Some(name) = names.iter().find(is_unknown) {
            format!(
                "{name} is not the name of a keyspace that can be backed up; --only and --omit \
                 select whole keyspaces, which `DESCRIBE KEYSPACES` lists"
            )
        } else if !state.user_keyspaces().any(|keyspace| self.selects(&keyspace.name)) {
            "no keyspace is left to back up".to_owned()
        } else {
            return Ok(());
        };
        Err(BackupError::Rejected(problem))
    }

    /// Fails if an extra backup would leave all its tables absent, or in `unfinished` keyspaces.
    fn check_useful(
        &self,
        state: &ClusterState,
        manifest: &Manifest,
        unfinished: &SortedSet<KeyspaceId>,
    ) -> Result<()> {
        let Purpose::Extra(needed) = self else { return Ok(()) };
        let mut reason = String::new();
        for id in needed.iter() {
            let Some(table) = state.schema.table_by_id(id) else { return Ok(()) };
            let keyspace = state.schema.keyspace(&table.keyspace);
            if let Some(absent) = manifest.absent.iter().find(|absent| absent.id == id.0) {
                reason = absent.gap.clone().unwrap_or_default();
            } else if keyspace.is_some_and(|keyspace| unfinished.contains(&keyspace.id)) {
                reason = format!("transactions in keyspace {} are unfinished", table.keyspace);
            } else {
                return Ok(());
            }
        }
        Err(BackupError::Rejected(format!(
            "an extra backup would not help yet, because {reason}; see `helenus status`"
        )))
    }
}

/// Backs up the cluster to `url`, unless `task` is cancelled.
pub(crate) async fn run(
    runner: &Arc<StepRunner>,
    url: &str,
    purpose: &Purpose,
    task: &Task,
) -> Result<BackupSummary> {
    let context = &runner.context;
    let work = async {
        purpose.check_selection(&context.metadata.state())?;
        let store = store::open(context, url, task)?;
        let clock = context.clock.clone();
        let id = context.random.next_u64();
        let mut lease = Lease::create(&*store, clock, id, Holder::Backup).await?;
        let result = coordinate(runner, url, purpose, &*store, &mut lease, task).await;
        lease.release().await;
        result
    };
    context.with_cancellation(task, work).await
}

async fn coordinate(
    runner: &Arc<StepRunner>,
    url: &str,
    purpose: &Purpose,
    store: &dyn Store,
    lease: &mut Lease<'_>,
    task: &Task,
) -> Result<BackupSummary> {
    let context = &runner.context;
    let metadata = &runner.context.metadata;
    lease.await_prunes(context, task).await?;
    let started_at = context.clock.wall_micros();
    let cluster = metadata.cluster_id();
    let name = repository::backup_name(started_at, purpose.kind(), cluster);
    let mut uploaded_bytes = 0;
    for _ in 0..ATTEMPTS_MAX {
        let flush = BackupStep::Flush { url: url.to_owned(), lease: lease.key.clone() };
        let members = participants(&metadata.state());
        let flushed = steps::run(runner, &members, |_| flush.clone(), Some(lease), task).await?;
        let mut skipped_nodes = flushed.failures;
        let members: Vec<Arc<Member>> = flushed.succeeded.into_iter().map(|(m, _)| m).collect();
        // Leaves out, before the upload, the tables for which the remaining nodes cannot suffice.
        let plan = |state: &ClusterState| -> Result<Manifest> {
            let mut manifest = Manifest::new(&name, started_at, cluster, state);
            select_tables(&mut manifest, state, purpose, &members);
            exclude_uncovered(&mut manifest, state, &skipped_nodes, &[])?;
            Ok(manifest)
        };
        let snapshots_started_at = context.clock.wall_micros();
        let snapshots_started_monotonic = context.clock.monotonic();
        let mut transactions = Transactions { context, unfinished: SortedSet::new(), task };
        // The snapshots must have all of a transaction that is too old to be replayed.
        let state = metadata.state();
        transactions.finish(&state, &plan(&state)?, Duration::ZERO, lease).await?;
        let state = metadata.state();
        let mut manifest = plan(&state)?;
        purpose.check_useful(&state, &manifest, &transactions.unfinished)?;

        let absent = Some(manifest.absent_ids()).filter(|tables| !tables.is_empty());
        let epoch = state.required_epoch();
        let upload = BackupStep::Upload { url: url.to_owned(), epoch, absent };
        let uploads = steps::run(runner, &members, |_| upload.clone(), Some(lease), task).await?;
        skipped_nodes.extend(uploads.failures);
        manifest.nodes.clear();
        let mut newer_epoch = None;
        let mut corrupt_files = Vec::new();
        for (member, output) in uploads.succeeded {
            match output {
                StepOutput::Uploaded { node, uploaded_bytes: bytes, file_errors } => {
                    let address = steps::address(&member);
                    corrupt_files.extend(file_errors.iter().map(|e| format!("{address}: {e}")));
                    manifest.nodes.push(node);
                    uploaded_bytes = bytes.saturating_add(uploaded_bytes);
                }
                StepOutput::Outdated { epoch } => newer_epoch = newer_epoch.max(Some(epoch)),
                _ => return Err(steps::unexpected_output()),
            }
        }
        if let Some(epoch) = newer_epoch {
            tracing::info!(backup = name, "schema or ring changed during the snapshot, retrying");
            metadata.wait_for_epoch(epoch, CATCH_UP_TIMEOUT).await;
            continue;
        }
        exclude_uncovered(&mut manifest, &state, &skipped_nodes, &corrupt_files)?;
        manifest.keyspaces.retain(|keyspace, _| purpose.selects(keyspace));
        // The archive must have all of a transaction that the snapshots have in part.
        let delay = (context.write_timeout)() * WRITE_TIMEOUTS_BEFORE_PAXOS_REPAIR;
        transactions.finish(&state, &manifest, delay, lease).await?;
        purpose.check_useful(&state, &manifest, &transactions.unfinished)?;
        if context.config.is_archiving() {
            // The erased type keeps the callers' futures within the compiler's recursion limit.
            let spread: BoxFuture<'_, ClockSpread> = Box::pin(clock_spread(context, &state));
            let spread = spread.await;
            let elapsed = context.clock.monotonic().saturating_sub(snapshots_started_monotonic);
            let mut base = ArchiveBase::new(context, &state, snapshots_started_at, elapsed, spread);
            base.unfinished_keyspaces.extend(transactions.unfinished.iter().map(|id| id.0));
            manifest.archive = Some(base);
        }
        uploaded_bytes += commit(store, lease, &manifest, task).await?;
        log_omissions(&manifest, &skipped_nodes);
        tracing::info!(backup = name, url, uploaded_bytes, "backup complete");
        let backup = ListedBackup::from(&manifest);
        return Ok(BackupSummary { backup, uploaded_bytes, skipped_nodes, corrupt_files });
    }
    Err(BackupError::ClusterChanged)
}

/// Fills a new manifest with what `purpose` selects, as if all `members` had uploaded it.
fn select_tables(
    manifest: &mut Manifest,
    state: &ClusterState,
    purpose: &Purpose,
    members: &[Arc<Member>],
) {
    for table in user_tables(state).iter().filter(|table| !purpose.selects(&table.keyspace)) {
        manifest.mark_absent(table, None);
    }
    manifest.define_tables(state);
    manifest.set_roles(&state.roles);
    let tables = manifest.present_tables(state);
    manifest.nodes = members.iter().map(|m| NodeEntry::new(state, m.host_id, &tables)).collect();
}

fn log_omissions(manifest: &Manifest, skipped_nodes: &[String]) {
    let backup = manifest.name.as_str();
    for reason in skipped_nodes {
        tracing::warn!(backup, reason, "a node did not take part in the backup");
    }
    let missing: Vec<String> = manifest.missing_tables().map(AbsentTable::qualified_name).collect();
    if !missing.is_empty() {
        let tables = list_names(&missing);
        tracing::warn!(backup, tables, "the backup lacks tables that have too few replicas");
    }
}

/// Compares the members' clocks with this node's.
async fn clock_spread(context: &BackupContext, state: &ClusterState) -> ClockSpread {
    let mut peers = participants(state);
    peers.retain(|member| member.host_id != context.metadata.host_id());
    let mut pings = Vec::new();
    for peer in &peers {
        pings.push(async move {
            let pong = context.call(peer, Ping, PING_TIMEOUT).await.ok()?;
            Some(pong.wall_micros.saturating_sub(context.clock.wall_micros()))
        });
    }
    // A node whose clock differs by more executes no statements.
    let skew_max = micros(context.clock_skew_max);
    let mut spread = ClockSpread::default();
    for offset in join_all(pings).await {
        let lead = offset.unwrap_or(skew_max);
        let lag = offset.map_or(skew_max, i64::saturating_neg);
        spread.lead_micros = spread.lead_micros.max(lead.min(skew_max));
        spread.lag_micros = spread.lag_micros.max(lag.min(skew_max));
    }
    spread
}

/// Completes the transactions that the snapshots of a backup may split.
struct Transactions<'a> {
    context: &'a BackupContext,
    /// The keyspaces that have missed a Paxos repair, and so get no window.
    unfinished: SortedSet<KeyspaceId>,
    task: &'a Task,
}

impl Transactions<'_> {
    /// Runs a Paxos repair of the manifest's keyspaces after `delay`, if they need one for a window.
    async fn finish(
        &mut self,
        state: &ClusterState,
        manifest: &Manifest,
        delay: Duration,
        lease: &mut Lease<'_>,
    ) -> Result<()> {
        let Transactions { context, task, .. } = *self;
        // A standalone node writes each transaction as one commit log record.
        let Some(repair) = &context.paxos_repair else { return Ok(()) };
        if !context.config.is_archiving() || !has_transactions(&context.metadata.state()) {
            return Ok(());
        }
        let mut keyspaces = SortedSet::new();
        for keyspace in state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty()) {
            if !manifest.keyspaces.contains_key(&keyspace.name) {
                self.unfinished.insert(keyspace.id);
            } else if !self.unfinished.contains(&keyspace.id) {
                keyspaces.insert(keyspace.id);
            }
        }
        if keyspaces.is_empty() {
            return Ok(());
        }
        task.set_activity("completing unfinished transactions");
        context.sleep(delay, task).await?;
        let deadline = context.clock.monotonic() + PAXOS_REPAIR_TIMEOUT;
        let mut failure = self.attempt(repair, &keyspaces).await?;
        while failure.is_some() && context.clock.monotonic() < deadline {
            task.set_waiting(failure.map(|error| format!("a Paxos repair: {error}")));
            context.sleep(PAXOS_REPAIR_RETRY_DELAY, task).await?;
            failure = self.attempt(repair, &keyspaces).await?;
        }
        task.set_waiting(None);
        if failure.is_none() {
            return Ok(());
        }
        for id in &keyspaces {
            // One keyspace must not cost the others their windows.
            if keyspaces.len() > 1 {
                lease.renew().await?;
                failure = self.attempt(repair, &SortedSet::from([*id])).await?;
            }
            let Some(error) = &failure else { continue };
            self.unfinished.insert(*id);
            let keyspace = state.schema.keyspace_by_id(*id).map(|keyspace| keyspace.name.as_str());
            tracing::warn!(
                keyspace,
                "the backup cannot restore a keyspace to a moment, because its unfinished \
                 transactions could not be completed: {error}. Take another one when the cluster \
                 is healthy"
            );
        }
        Ok(())
    }

    /// Runs one Paxos repair, and returns the reason if it fails.
    async fn attempt(
        &self,
        repair: &PaxosRepair,
        keyspaces: &SortedSet<KeyspaceId>,
    ) -> Result<Option<String>> {
        let attempt = repair.repair_old_ballots_of(keyspaces);
        Ok(match self.task.unless_cancelled(attempt).await.ok_or(BackupError::Cancelled)? {
            Ok(true) => None,
            Ok(false) => Some("the ownership of ranges is changing".to_owned()),
            Err(error) => Some(error.to_string()),
        })
    }
}

/// Leaves the tables out of `manifest` whose nodes do not intersect every write quorum.
///
/// # Errors
///
/// Fails if no table would remain, or if a release that knows no partial backups may read it.
fn exclude_uncovered(
    manifest: &mut Manifest,
    state: &ClusterState,
    skipped_nodes: &[String],
    corrupt_files: &[String],
) -> Result<()> {
    let tables = manifest.present_tables(state);
    let gaps: Vec<(&Arc<Table>, String)> =
        tables.iter().filter_map(|table| Some((table, manifest.coverage_gap(table)?))).collect();
    if gaps.is_empty() {
        return Ok(());
    }
    if gaps.len() == tables.len() {
        // The error starts with the failures that caused the gap.
        let causes = [skipped_nodes, corrupt_files].concat();
        if causes.is_empty() {
            let remedy = "No backup was created. Wait for rebuilds and corruption repairs to end";
            return manifest.check_coverage(&tables, remedy);
        }
        let remedy = if corrupt_files.is_empty() {
            "No backup was created"
        } else {
            "No backup was created. Wait for the corrupt files to be recovered or, if they have no \
             other replica, run `helenus scrub` on their nodes"
        };
        let failed = |error| BackupError::NodesFailed(format!("{}\n{error}", causes.join("\n")));
        return manifest.check_coverage(&tables, remedy).map_err(failed);
    }
    for (table, gap) in gaps {
        manifest.mark_absent(table, Some(gap));
    }
    manifest.define_tables(state);
    Ok(())
}

/// Checks that every file is in the repository, writes the manifest and returns its size.
async fn commit(
    store: &dyn Store,
    lease: &mut Lease<'_>,
    manifest: &Manifest,
    task: &Task,
) -> Result<u64> {
    task.set_activity("writing the manifest");
    let objects = store.list(SSTABLES).await?;
    if let Some(file) = manifest.files().find(|file| objects.get(&file.path) != Some(&file.bytes)) {
        return Err(BackupError::Missing(store.location(&file.path)));
    }
    let bytes = manifest.encode()?;
    let size = bytes.len() as u64;
    lease.renew().await?;
    check_cancelled(task)?;
    store.put_all(&repository::manifest_key(&manifest.name), bytes).await?;
    Ok(size)
}

/// Checks that this node sees the coordinator's repository, and flushes every table.
///
/// It also waits for the compactions that the flush triggers on idle tables. Otherwise the next
/// backup would upload the same data again in new files.
pub(crate) async fn flush(
    context: &BackupContext,
    url: &str,
    lease: &str,
    task: &Task,
) -> Result<()> {
    match store::open(context, url, task)?.size(lease).await {
        Err(BackupError::Missing(_)) => return Err(BackupError::NotShared(url.to_owned())),
        result => result?,
    };
    let engine = &context.engine;
    let clock = &context.clock;
    let write_count = |table| Some((table, engine.statistics().table_stats(table)?.writes));
    let mut idle_tables: Vec<_> = engine.tables().into_iter().filter_map(write_count).collect();
    let failures = engine.metrics().flush_failures.get();
    let position = engine.flush(None)?;
    task.set_waiting(Some("memtables to be flushed".to_owned()));
    // If a flush fails, the snapshot reports it.
    let has_ended = || {
        engine.is_flushed(None, position)
            || engine.failure().is_some()
            || engine.metrics().flush_failures.get() != failures
    };
    while !has_ended() {
        // A failure of the engine is not signaled.
        let ended = engine.progress_signal().wait_until(has_ended);
        let ended = context.tasks.runtime().timeout(ENGINE_POLL_INTERVAL, ended);
        task.unless_cancelled(ended).await.ok_or(BackupError::Cancelled)?;
    }
    task.set_waiting(Some("compactions of idle tables to finish".to_owned()));
    let started_at = clock.monotonic();
    let mut compacting_at = started_at;
    loop {
        idle_tables.retain(|(table, writes)| {
            engine.statistics().table_stats(*table).is_some_and(|stats| {
                let is_due =
                    stats.compactions_pending > 0 || engine.compactions().is_compacting(*table);
                is_due && stats.writes == *writes
            })
        });
        let now = clock.monotonic();
        if !engine.compactions().running().is_empty() {
            compacting_at = now;
        }
        if idle_tables.is_empty()
            || now > compacting_at + COMPACTION_START_TIMEOUT
            || now > started_at + COMPACTION_TIMEOUT
        {
            return Ok(());
        }
        context.sleep(ENGINE_POLL_INTERVAL, task).await?;
    }
}

/// Snapshots all but the `absent` tables as of the metadata at `epoch`, and uploads the new SSTables.
///
/// The unreadable ranges of a corrupt file are marked incomplete, so that a restore takes none of
/// this node's data in them: the lost blocks may have held tombstones.
pub(crate) async fn upload(
    context: &BackupContext,
    url: &str,
    epoch: u64,
    absent: &TableSet,
    task: &Task,
) -> Result<StepOutput> {
    let store = store::open(context, url, task)?;
    let dir = context.temporary_dir()?;
    let Some((mut node, files)) = snapshot(context, epoch, absent, &dir.path, task).await? else {
        return Ok(StepOutput::Outdated { epoch: context.metadata.epoch() });
    };
    crate::keys::publish(&*context.disk, &*store).await?;
    task.set_total(files.iter().map(|file| file.bytes).sum(), "bytes");
    let prefix = format!("{SSTABLES}/{}", node.host_id);
    let existing = store.list(&prefix).await?;
    let rotation = if context.config.verify_reused {
        Some(Rotation::load(context, &*store).await?)
    } else {
        None
    };
    let resumed_at = Mutex::new(context.clock.monotonic());
    let store = &*store;
    let uploader = Uploader { context, resumed_at, store, prefix, existing, rotation, task };
    let mut entries = SortedMap::<u32, Vec<FileEntry>>::new();
    let mut file_errors = Vec::new();
    let mut completed_bytes = 0;
    for file in &files {
        check_cancelled(task)?;
        let table_entries = entries.entry(file.table.0).or_default();
        match uploader.reuse_or_upload(file).await {
            Ok(entry) => table_entries.push(entry),
            Err(BackupError::Engine(error)) if !error.kind().is_shortage() => {
                let error = context.engine.report_snapshot_error(file, error);
                tracing::warn!(%error, "backing up only the readable part of an SSTable");
                if file_errors.len() < CORRUPT_FILES_MAX {
                    file_errors.push(error.to_string());
                }
                let lost = uploader.upload_readable_part(file, table_entries).await?;
                node.mark_incomplete(file.table, &lost);
            }
            Err(error) => return Err(error),
        }
        completed_bytes += file.bytes;
        task.set_completed(completed_bytes);
        // Free the space early if compaction has replaced the file.
        drop(context.disk.remove(&file.path));
    }
    for table in &mut node.tables {
        table.files = entries.remove(&table.id).unwrap_or_default();
    }
    Ok(StepOutput::Uploaded { node, uploaded_bytes: task.status().bytes, file_errors })
}

/// Links the SSTables into `dir`. Returns `None` if the tables or the ring changed after `epoch`.
async fn snapshot(
    context: &BackupContext,
    epoch: u64,
    absent: &TableSet,
    dir: &Path,
    task: &Task,
) -> Result<Option<(NodeEntry, Vec<SnapshotFile>)>> {
    let metadata = &context.metadata;
    let engine = &context.engine;
    let state = catch_up(context, epoch).await?;
    if state.required_epoch() != epoch {
        return Ok(None);
    }
    let mut tables = user_tables(&state);
    tables.retain(|table| !absent.contains(table.id));
    let mut node = NodeEntry::new(&state, metadata.host_id(), &tables);
    // A range can be lost or repaired during the snapshot, so record them before and after it.
    node.record_incomplete_ranges(engine);
    let targets: Vec<_> = tables.iter().map(|t| (t.id, dir.join(t.id.0.to_string()))).collect();
    for (_, dir) in &targets {
        context.create_dir(dir)?;
    }
    // A concurrent DROP fails the snapshot, so its error counts only if nothing has changed.
    let files = link_files(engine, &targets, task).await;
    // The engine applies a change before it is published, so wait for the applier to finish.
    let is_unchanged = metadata.with_apply_paused(|current| is_unchanged(&state, current, &tables));
    if !is_unchanged {
        return Ok(None);
    }
    node.record_incomplete_ranges(engine);
    Ok(Some((node, files?)))
}

/// Returns whether the ring and the definitions of `tables` are the same, and none was truncated.
pub(crate) fn is_unchanged(old: &ClusterState, new: &ClusterState, tables: &[Arc<Table>]) -> bool {
    old.has_same_ring(new)
        && tables.iter().all(|table| {
            new.schema.table_by_id(table.id) == Some(table)
                && new.truncated_at(table.id) == old.truncated_at(table.id)
        })
}

async fn link_files(
    engine: &Engine,
    targets: &[(TableId, PathBuf)],
    task: &Task,
) -> Result<Vec<SnapshotFile>> {
    let snapshot = engine.begin_snapshot(targets)?;
    task.set_waiting(Some("memtables to be flushed".to_owned()));
    let linked = wait_for([engine.work_signal(JobKind::Flush)], || snapshot.poll_with_missing());
    let files = task.unless_cancelled(linked).await.ok_or(BackupError::Cancelled)?;
    task.set_waiting(None);
    Ok(files?)
}

struct Uploader<'a> {
    context: &'a BackupContext,
    /// The end of the last pause, on the monotonic clock.
    resumed_at: Mutex<Duration>,
    store: &'a dyn Store,
    prefix: String,
    /// This node's objects in the repository, with their sizes.
    existing: SortedMap<String, u64>,
    /// `None` if reused objects are not verified.
    rotation: Option<Rotation>,
    task: &'a Task,
}

impl Uploader<'_> {
    /// Charges the work since the last pause to the I/O budget, and pauses.
    async fn pace(&self, bytes: u64) -> Result<()> {
        let started_at = *self.resumed_at.lock();
        self.context.pace(Work::Backup, started_at, bytes, self.task).await?;
        *self.resumed_at.lock() = self.context.clock.monotonic();
        Ok(())
    }

    /// Waits until the budget and the cap allow `bytes` to be transferred to or from the repository.
    async fn admit(&self, bytes: u64) -> Result<()> {
        self.pace(bytes).await?;
        let budget = self.context.engine.io_budget();
        let wait = budget.wait_for_cap(&**self.context.tasks.runtime(), Work::Backup);
        self.task.unless_cancelled(wait).await.ok_or(BackupError::Cancelled)?;
        let now = self.context.clock.monotonic();
        budget.cap(Work::Backup).consume(bytes, now);
        *self.resumed_at.lock() = now;
        Ok(())
    }

    /// Uploads the readable blocks of `file`, adds them to `entries` and returns the lost ranges.
    async fn upload_readable_part(
        &self,
        file: &SnapshotFile,
        entries: &mut Vec<FileEntry>,
    ) -> Result<Vec<(Token, Token)>> {
        let dir = self.context.temporary_dir()?;
        let original = open_linked(&*self.context.disk, &file.path, file.bytes).map(drop);
        match original.and_then(|()| salvage(&self.context.disk, &file.path, &dir.path)) {
            Ok(copy) => {
                if copy.file.stats().keys.is_some() {
                    entries.push(self.upload(&copy.file).await?);
                }
                Ok(copy.lost)
            }
            Err(error) => {
                tracing::warn!(%error, "omitting the whole SSTable from the backup");
                Ok(vec![file.tokens])
            }
        }
    }

    /// Returns whether the existing object of `source` may be reused.
    async fn is_intact(&self, source: &Source<'_>, key: &str, expected_crc: u32) -> Result<bool> {
        let Some(rotation) = &self.rotation else { return Ok(true) };
        // After a difference or an error, the checksum tells which copy is damaged.
        if let Some(ranges) = rotation.due_ranges(key, source.bytes)
            && matches!(self.has_same_bytes(source, key, ranges).await, Ok(true))
        {
            return Ok(true);
        }
        let completed = self.task.status().completed;
        let error = match self.checksum(key, source.bytes).await {
            Ok(crc) if crc == expected_crc => return Ok(true),
            Ok(_) => BackupError::corrupt(self.store.location(key), "checksum mismatch"),
            Err(error) => error,
        };
        check_cancelled(self.task)?;
        tracing::warn!(%error, "replacing an object in the backup repository");
        self.task.set_completed(completed);
        Ok(false)
    }

    /// Compares parts of an object with the local file, since they have no checksums of their own.
    async fn has_same_bytes(
        &self,
        source: &Source<'_>,
        key: &str,
        ranges: [Range<u64>; 2],
    ) -> Result<bool> {
        for range in ranges {
            for start in range.clone().step_by(DOWNLOAD_CHUNK_BYTES as usize) {
                let end = range.end.min(start + DOWNLOAD_CHUNK_BYTES);
                self.admit(end - start).await?;
                let stored = self.store.get(key, start..end).await?;
                let mut offset = start;
                for part in stored.chunks(CHUNK_BYTES as usize) {
                    self.pace(0).await?;
                    if source.read(offset, part.len() as u64)? != part {
                        return Ok(false);
                    }
                    offset += part.len() as u64;
                }
            }
        }
        Ok(true)
    }

    async fn checksum(&self, key: &str, bytes: u64) -> Result<u32> {
        let mut crc = Crc32::new();
        for offset in (0..bytes).step_by(DOWNLOAD_CHUNK_BYTES as usize) {
            let length = DOWNLOAD_CHUNK_BYTES.min(bytes - offset);
            self.admit(length).await?;
            crc.update(&self.store.get(key, offset..offset + length).await?);
            self.task.advance(length);
        }
        Ok(crc.finish())
    }

    /// Returns the start of the keys of the objects that may be copies of `source`.
    ///
    /// The tail checksum distinguishes files with the same id, which a node creates if its disk is
    /// rolled back.
    fn key_stem(&self, source: &Source<'_>) -> Result<String> {
        let id = source.path.file_stem().unwrap_or_default().display();
        let tail = source.read(source.bytes.saturating_sub(TAIL_BYTES), TAIL_BYTES)?;
        Ok(format!("{}/{id}-{:08x}-", self.prefix, crc32(&tail)))
    }

    /// Uploads `file` unless an intact object exists. Fails with [`BackupError::Engine`] if the
    /// local file is unreadable.
    ///
    /// The file checksum is in the object's name so that reuse does not read the local file.
    async fn reuse_or_upload(&self, file: &SnapshotFile) -> Result<FileEntry> {
        let upload = || async {
            let sstable = open_linked(&*self.context.disk, &file.path, file.bytes)?;
            self.upload(&sstable).await
        };
        // The upload classifies the error of a missing or truncated file.
        let opened = Source::open(self.context, &file.path, file.bytes)
            .and_then(|source| Ok((self.key_stem(&source)?, source)));
        let Ok((stem, source)) = opened else { return upload().await };
        let candidates = self.existing.range(stem.clone()..);
        for (key, bytes) in candidates.take_while(|(key, _)| key.starts_with(&stem)) {
            let crc = key.strip_prefix(&stem).and_then(|rest| rest.strip_suffix(".sst"));
            if let Some(crc) = crc.and_then(|crc| u32::from_str_radix(crc, 16).ok())
                && *bytes == file.bytes
                && self.is_intact(&source, key, crc).await?
            {
                // Release 0.9.0 uploaded a replaced file under the name of the original.
                if let Ok(start) = source.read(0, HEAD_BYTES) {
                    check_id(&start, &file.path)?;
                }
                let (first, last) = file.tokens;
                let tokens = Some((first.0, last.0));
                let path = key.clone();
                return Ok(FileEntry { path, bytes: file.bytes, crc32: Some(crc), tokens });
            }
        }
        drop(source);
        upload().await
    }

    /// Uploads an SSTable as `<id>-<tail checksum>-<file checksum>.sst`.
    async fn upload(&self, sstable: &SsTable) -> Result<FileEntry> {
        let context = self.context;
        let task = self.task;
        let file_bytes = sstable.file_bytes();
        let tokens =
            sstable.stats().keys.as_ref().map(|(first, last)| (first.token.0, last.token.0));
        let source = &Source::open(context, sstable.path(), file_bytes)?;
        // The checksum would otherwise vouch for a file that is already corrupt.
        let mut verification = Verification::default();
        while sstable.verify_step(&mut verification)? {
            self.pace(0).await?;
        }
        let offsets = (0..file_bytes).step_by(CHUNK_BYTES as usize);
        let mut crc = Crc32::new();
        for offset in offsets.clone() {
            self.pace(0).await?;
            crc.update(&source.read(offset, CHUNK_BYTES)?);
        }
        let crc = crc.finish();
        let key = format!("{}{crc:08x}.sst", self.key_stem(source)?);
        let chunks = futures_util::stream::iter(offsets).then(|offset| async move {
            let chunk = source.read(offset, CHUNK_BYTES)?;
            let bytes = chunk.len() as u64;
            self.admit(bytes).await?;
            task.advance(bytes);
            task.add_bytes(bytes);
            Ok(chunk)
        });
        self.store.put(&key, file_bytes, Box::pin(chunks)).await?;
        Ok(FileEntry { path: key, bytes: file_bytes, crc32: Some(crc), tokens })
    }
}

/// The bytes of a local SSTable.
struct Source<'a> {
    file: Arc<dyn File>,
    path: &'a Path,
    bytes: u64,
}

impl<'a> Source<'a> {
    fn open(context: &BackupContext, path: &'a Path, bytes: u64) -> Result<Source<'a>> {
        let failed = |error| helenus_storage::Error::io("opening an SSTable", path, error);
        Ok(Source { file: context.disk.open(path).map_err(failed)?, path, bytes })
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    fn read(&self, offset: u64, length: u64) -> Result<Bytes> {
        yield_cpu();
        let path = self.path;
        let mut chunk = vec![0; (self.bytes - offset).min(length) as usize];
        self.file.read_exact_at(offset, &mut chunk).map_err(|error| {
            let error = helenus_storage::Error::io("reading an SSTable", path, error);
            error.at_file(path, Some(offset))
        })?;
        Ok(chunk.into())
    }
}
