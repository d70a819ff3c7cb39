//! Recovery from corrupt SSTables: salvages their readable blocks and repairs the lost token ranges
//! from the other replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::health::Condition;
use helenus_cluster::identity::IdentityError;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::placement::{Placement, ReplicaNode, ReplicationFactors};
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::Supervisor;
use helenus_repair::streaming::{Purpose, StreamService};
use helenus_repair::{RepairError, RepairService};
use helenus_replica::ReplicaError;
use helenus_replica::local_tables::{self, CorruptionPolicy};
use helenus_replica::outbox::QueueId;
use helenus_schema::Table;
use helenus_storage::model::{TableId, Token, TokenRanges};
use helenus_storage::{
    CorruptSsTable, ErrorKind, Quarantine, QuarantineReport, SalvageMode, TableSpan,
};
use serde_json::Value;

use crate::config::DiskFailurePolicy;
use crate::data_dir::store::LocalStore;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed salvage. An I/O error that outlasts it is treated as permanent.
const SALVAGE_RETRY_DELAY: Duration = Duration::from_secs(60);
const REPAIR_BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(5));
/// Allows for tombstones that the other replicas purge by timeout before the repair reaches them.
const PURGE_MARGIN_SECONDS: i64 = 24 * 3600;
const INCOMPLETE: &str = "some token ranges have lost data, and cannot be read here until they are \
    repaired; `helenus tasks` shows what that waits for";

/// The reason that a recovery step did not complete.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RecoveryError {
    #[error("the operation was cancelled")]
    Cancelled,
    #[error("the file holds Paxos state, which a node recovers by itself if it is corrupt")]
    PaxosState,
    #[error(transparent)]
    Engine(#[from] helenus_storage::Error),
    #[error("renewing the counter id: {0}")]
    Identity(#[from] IdentityError),
    #[error("signalling CDC consumers: {0}")]
    Outbox(#[from] ReplicaError),
    #[error(transparent)]
    Repair(#[from] RepairError),
}

impl RecoveryError {
    fn is_shortage(&self) -> bool {
        match self {
            RecoveryError::Engine(error) => error.kind().is_shortage(),
            RecoveryError::Identity(error) => error.is_shortage(),
            _ => false,
        }
    }
}

type Result<T> = std::result::Result<T, RecoveryError>;

/// The part of a token range that has one set of replicas.
struct OwnedRange<'a> {
    tokens: (Token, Token),
    /// Whether this node is a natural or pending replica.
    is_local: bool,
    natural: Vec<&'a ReplicaNode>,
    /// The other natural replicas, except those that are being removed or replaced.
    peers: Vec<&'a ReplicaNode>,
}

impl OwnedRange<'_> {
    fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns whether a peer that is not among `sources` may hold the only remaining copy of a
    /// write that was acknowledged at QUORUM or LOCAL_QUORUM.
    fn may_miss_write(&self, factors: &ReplicationFactors, sources: &[HostId]) -> bool {
        let may_miss = |data_center: Option<&String>| {
            let mut replicas = self.natural.clone();
            replicas.retain(|node| data_center.is_none_or(|name| node.data_center == *name));
            let mut absent = replicas.iter().filter(|node| !sources.contains(&node.host_id));
            absent.clone().count() > replicas.len() / 2
                && absent.any(|node| self.peers.contains(node))
        };
        may_miss(None)
            || matches!(factors, ReplicationFactors::PerDataCenter(factors)
                if factors.keys().any(|data_center| may_miss(Some(data_center))))
    }
}

/// Splits `tokens` wherever the replicas change.
fn split<'a>(
    metadata: &Metadata,
    placement: &'a Placement,
    tokens: &TokenRanges,
) -> Vec<OwnedRange<'a>> {
    let members = metadata.state().members.clone();
    let mut parts = Vec::new();
    for range in placement.ranges() {
        let Some((start, end)) = range.tokens() else { continue };
        let mut replicas = range.replicas.natural.iter().chain(&range.replicas.pending);
        let is_local = replicas.any(|replica| Some(*replica) == placement.local_index());
        let natural = placement.resolve_nodes(&range.replicas.natural);
        let mut peers = natural.clone();
        peers.retain(|node| !node.is_self && !members.is_being_removed(&node.host_id));
        for &(first, last) in tokens.overlapping((start, end)) {
            let tokens = (start.max(first), end.min(last));
            let natural = natural.clone();
            let peers = peers.clone();
            parts.push(OwnedRange { tokens, is_local, natural, peers });
        }
    }
    parts
}

/// Returns a user table and its replicas, or `None` if there is no such table.
fn table_placement(metadata: &Metadata, table: TableId) -> Option<(Arc<Table>, Placement)> {
    let state = metadata.state();
    let table = state.schema.table_by_id(table)?;
    let keyspace = state.schema.keyspace(&table.keyspace)?;
    Some((table.clone(), Placement::new(&state, keyspace, &metadata.host_id())))
}

/// Returns the ranges of a table that this node replicates and that have another replica, or,
/// if `has_peers` is `false`, those that have none.
fn local_ranges(metadata: &Metadata, table: TableId, has_peers: bool) -> TokenRanges {
    let Some((_, placement)) = table_placement(metadata, table) else {
        return TokenRanges::default();
    };
    let ring = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
    let ranges = split(metadata, &placement, &ring).into_iter();
    let selected = ranges.filter(|range| range.is_local && range.has_peers() == has_peers);
    selected.map(|range| range.tokens).collect()
}

/// The steps of a recovery that an operator can also take, with `scrub` and related commands.
impl LocalStore {
    /// Verifies and copies a file for [`Self::commit_quarantine`]. Blocks on disk I/O.
    pub fn prepare_quarantine(
        &self,
        file: &str,
        mode: SalvageMode,
        task: &Task,
    ) -> Result<Quarantine> {
        let mut quarantine = self.engine.integrity().begin_quarantine(file, mode)?;
        while quarantine.step()? {
            if task.is_cancelled() {
                return Err(RecoveryError::Cancelled);
            }
        }
        Ok(quarantine)
    }

    /// Removes a corrupt file from its table. Lost ranges that have other replicas are marked
    /// incomplete, and other losses are accepted. Blocks on disk I/O.
    pub fn commit_quarantine(&self, quarantine: Quarantine) -> Result<QuarantineReport> {
        let state = self.metadata.state();
        let id = quarantine.table();
        match local_tables::corruption_policy(id) {
            Some(CorruptionPolicy::RecoverPaxosState) => return Err(RecoveryError::PaxosState),
            Some(CorruptionPolicy::ResyncChangeLogs) => {
                for table in state.schema.tables().keys() {
                    self.outbox.append_resync(QueueId::changes(*table))?;
                }
                self.engine.sync_log()?;
            }
            Some(CorruptionPolicy::AwaitOperator) | None => {}
        }
        let table = state.schema.table_by_id(id);
        if table.is_some_and(|table| table.counter) {
            // Renew the counter id before any counter shards are lost.
            self.renew_counter_id()?;
        }
        let later = self.clock.wall_micros() / 1_000_000 + PURGE_MARGIN_SECONDS;
        let horizon = table.map_or(i64::MIN, |table| {
            state.repairs.purge_horizon(table, Token(i64::MIN), Token(i64::MAX), later)
        });
        let report = quarantine.commit(&local_ranges(&self.metadata, id, true), horizon)?;
        tracing::warn!(
            table = table.map(|table| format!("{}.{}", table.keyspace, table.name)),
            moved_to = %report.path.display(),
            rows_salvaged = report.rows_salvaged,
            rows_lost = report.rows_lost,
            lost_ranges = report.lost.len(),
            ranges_to_repair = report.incomplete.len(),
            "quarantined corrupt SSTable"
        );
        Ok(report)
    }

    /// Serves the incomplete ranges of a table that no longer have another replica, and returns
    /// them. Blocks on disk I/O.
    pub fn accept_data_loss(&self, table: TableId) -> Result<Vec<(Token, Token)>> {
        let Some((_, placement)) = table_placement(&self.metadata, table) else {
            return Ok(Vec::new());
        };
        let quarantined_count = self.engine.integrity().quarantined_count(table);
        let ranges =
            split(&self.metadata, &placement, &self.engine.integrity().incomplete_ranges(table))
                .into_iter();
        let tokens: Vec<_> =
            ranges.filter(|range| !range.has_peers()).map(|range| range.tokens).collect();
        let is_accepted = !tokens.is_empty()
            && self.engine.integrity().mark_complete(table, &tokens, quarantined_count)?;
        Ok(if is_accepted { tokens } else { Vec::new() })
    }
}

/// Automatically recovers from corruption in tables that have other replicas.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct CorruptionRecovery {
    pub store: Arc<LocalStore>,
    pub locator: Arc<ReplicaLocator>,
    pub repair: Arc<RepairService>,
    pub streams: Arc<StreamService>,
    pub policy: DiskFailurePolicy,
}

impl CorruptionRecovery {
    /// Spawns the tasks that salvage corrupt files and repair the lost ranges.
    pub fn start(self: &Arc<Self>, tasks: &Supervisor) {
        tasks.spawn_background("helenus-salvage", self.clone().run_salvage(tasks.clone()));
        tasks.spawn_worker("helenus-recover", self.clone().run_repair(tasks.clone()));
    }

    async fn run_salvage(self: Arc<Self>, tasks: Supervisor) {
        let mut failed_at = BTreeMap::<PathBuf, (Duration, SalvageMode)>::new();
        while !tasks.is_stopping() {
            let files = self.store.engine.integrity().corrupt_sstables();
            failed_at.retain(|path, _| files.iter().any(|file| file.path == *path));
            for file in files.iter().filter(|file| self.is_recoverable(file)) {
                let mode = match failed_at.get(&file.path) {
                    None => SalvageMode::SkipCorrupt,
                    Some((at, _)) if self.store.clock.monotonic() < *at + SALVAGE_RETRY_DELAY => {
                        continue;
                    }
                    Some((_, mode)) => *mode,
                };
                let path = file.path.display().to_string();
                let task = self.store.task_registry.start("salvage", path.clone());
                let result = self.salvage(&path, mode, &task);
                if let Err(error) = &result {
                    let retry_in = SALVAGE_RETRY_DELAY;
                    tracing::warn!(file = path, %error, ?retry_in, "salvage failed, retrying");
                    // Only a read that fails twice justifies giving up its block.
                    let next_mode =
                        if error.is_shortage() { mode } else { SalvageMode::SkipUnreadable };
                    failed_at.insert(file.path.clone(), (self.store.clock.monotonic(), next_mode));
                }
                task.finish(result.map(|()| Value::Null).map_err(|error| error.to_string()));
            }
            if tasks.sleep(POLL_INTERVAL).await.is_err() {
                return;
            }
        }
    }

    /// Returns whether the file can be quarantined without an operator: other replicas have all of
    /// its data or its [`CorruptionPolicy`] allows it, and `disk_failure_policy` does not require
    /// the node to stop.
    fn is_recoverable(&self, file: &CorruptSsTable) -> bool {
        let keeps_running = match self.policy {
            DiskFailurePolicy::Ignore => true,
            DiskFailurePolicy::Stop => file.kind != ErrorKind::Io,
            DiskFailurePolicy::StopParanoid | DiskFailurePolicy::Die => false,
        };
        let is_replicated = !local_ranges(&self.store.metadata, file.table, true).is_empty()
            && local_ranges(&self.store.metadata, file.table, false).is_empty();
        let policy = local_tables::corruption_policy(file.table);
        keeps_running && (is_replicated || policy == Some(CorruptionPolicy::ResyncChangeLogs))
    }

    fn salvage(&self, file: &str, mode: SalvageMode, task: &Task) -> Result<()> {
        let quarantine = self.store.prepare_quarantine(file, mode, task)?;
        if quarantine.is_intact() {
            tracing::info!(file, "SSTable passed verification after a transient error");
            return Ok(());
        }
        self.store.commit_quarantine(quarantine).map(drop)
    }

    async fn run_repair(self: Arc<Self>, tasks: Supervisor) {
        let engine = &self.store.engine;
        let mut running = BTreeMap::<TableId, Task>::new();
        let mut backoff = REPAIR_BACKOFF;
        while !tasks.is_stopping() {
            let mut has_failed = false;
            // A repair on outdated metadata could be undone by a truncation that is replayed later.
            let can_repair =
                engine.integrity().may_be_incomplete() && !self.store.runs.is_catching_up();
            let tables = if can_repair { engine.tables() } else { Vec::new() };
            let is_incomplete =
                |table: &TableId| !engine.integrity().incomplete_ranges(*table).is_empty();
            for id in tables.into_iter().filter(is_incomplete) {
                let Some((table, placement)) = table_placement(&self.store.metadata, id) else {
                    continue;
                };
                let name = format!("{}.{}", table.keyspace, table.name);
                self.store.health.raise(Condition::IncompleteRanges, INCOMPLETE.to_owned());
                let start = || self.store.task_registry.start("recover", name.clone());
                let task = running.entry(id).or_insert_with(start);
                let result = task.unless_cancelled(self.repair_table(id, &placement, task)).await;
                let reason = match result.unwrap_or(Err(RecoveryError::Cancelled)) {
                    Ok(reason) => reason,
                    Err(error) => {
                        has_failed = true;
                        Some(format!("a retry after an error: {error}"))
                    }
                };
                if let Some(reason) = &reason
                    && task.status().waiting.as_ref() != Some(reason)
                    && !task.is_cancelled()
                {
                    tracing::warn!(table = name, reason, "repair of incomplete ranges is waiting");
                }
                task.set_waiting(reason);
            }
            running.retain(|table, task| {
                if !is_incomplete(table) {
                    tracing::info!(table = task.status().description, "all ranges are complete");
                    task.finish(Ok(Value::Null));
                }
                // Cancellation only interrupts the current attempt.
                is_incomplete(table) && !task.is_cancelled()
            });
            if running.is_empty() {
                self.store.health.clear(Condition::IncompleteRanges);
            }
            if !has_failed {
                backoff.reset();
            }
            if tasks.sleep(backoff.next_delay()).await.is_err() {
                return;
            }
        }
    }

    /// Repairs the incomplete ranges of a table, and returns what the remaining ones wait for.
    async fn repair_table(
        &self,
        table: TableId,
        placement: &Placement,
        task: &Task,
    ) -> Result<Option<String>> {
        let engine = &self.store.engine;
        let quarantined_count = engine.integrity().quarantined_count(table);
        // Data that only a lost tombstone shadowed must be gone before the range is served.
        if engine.has_pending_cleanup(table)? {
            return Ok(Some("the cleanup of the lost ranges".to_owned()));
        }
        let mut by_sources = BTreeMap::<(Vec<HostId>, bool), Vec<(Token, Token)>>::new();
        let mut down = BTreeSet::new();
        let mut has_unreplicated = false;
        for range in
            split(&self.store.metadata, placement, &engine.integrity().incomplete_ranges(table))
        {
            let peers = range.peers.iter().map(|node| node.host_id);
            let mut sources: Vec<HostId> =
                peers.filter(|host| self.locator.is_member_up(host)).collect();
            sources.sort();
            let mut available = sources.clone();
            available.retain(|host| self.repair.is_available(host));
            if !available.is_empty() && !range.may_miss_write(&placement.factors, &available) {
                sources = available;
            }
            if !range.is_local {
                by_sources.entry((Vec::new(), false)).or_default().push(range.tokens);
            } else if !range.has_peers() {
                has_unreplicated = true;
            } else if sources.is_empty() || range.may_miss_write(&placement.factors, &sources) {
                let absent = range.peers.iter().filter(|node| !sources.contains(&node.host_id));
                down.extend(absent.map(|node| node.target.address.ip().to_string()));
            } else {
                let has_all_peers = sources.len() == range.peers.len();
                by_sources.entry((sources, has_all_peers)).or_default().push(range.tokens);
            }
        }
        // The first failure ends the attempt, so ranges that need a sick source come last.
        let mut groups = Vec::from_iter(by_sources);
        groups.sort_by_cached_key(|((sources, _), _)| {
            sources.iter().any(|host| !self.repair.is_available(host))
        });
        for ((sources, has_all_peers), tokens) in groups {
            match self.repair.pull(table, &tokens, &sources, task).await {
                // Replicas that lost the same range would wait for each other forever. The union of
                // all copies is everything that is left.
                Err(error) if error.is_source_incomplete() && has_all_peers => {
                    tracing::warn!(%error, "several replicas lost data; merging all copies");
                    let spans = tokens.iter().map(|&(first, last)| TableSpan::tokens(first, last));
                    let spans = Vec::from_iter(spans);
                    for source in sources {
                        let fetch =
                            self.streams.fetch_for(source, table, &spans, Purpose::Repair, task);
                        fetch.await.map_err(RepairError::from)?;
                    }
                }
                result => result.map(drop)?,
            }
            let host = self.store.metadata.host_id();
            self.store.metadata.with_apply_paused(|state| {
                // A forced operation may have marked ranges that `placement` does not reflect.
                if state.skipped_since(host, placement.epoch).count() > 0 {
                    return Ok(false);
                }
                engine.integrity().mark_complete(table, &tokens, quarantined_count)
            })?;
        }
        if has_unreplicated {
            let reason = "`helenus scrub`, which accepts the loss: there is no other replica";
            return Ok(Some(reason.to_owned()));
        }
        if down.is_empty() {
            return Ok(None);
        }
        let down = Vec::from_iter(down).join(", ");
        Ok(Some(format!("replicas that are down: {down}; start, replace or remove them")))
    }
}
