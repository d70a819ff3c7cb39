//! Coordinates a backup: every live node flushes, takes a snapshot and uploads its new SSTables, and
//! the coordinator then writes the manifest.
//!
//! | Module | Runs on | Responsibility |
//! | --- | --- | --- |
//! | `purpose` | The coordinator | Selects the keyspaces |
//! | `transactions` | The coordinator | Completes the transactions that the snapshots may split |
//! | `coverage` | The coordinator | Records what the backup lacks |
//! | `upload` | Each node | Uploads the files that the repository lacks |

mod coverage;
mod purpose;
mod transactions;
pub(crate) mod upload;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::members::{BACKUP_LEVEL, Member};
use helenus_cluster::state::ClusterState;
use helenus_consensus::BallotCut;
use helenus_internode::Ping;
use helenus_jobs::task::Task;
use helenus_platform::runtime::BoxFuture;
use serde::{Deserialize, Serialize};

use self::coverage::Omissions;
pub use self::purpose::KeyspaceSelection;
pub(crate) use self::purpose::Purpose;
use self::transactions::Transactions;
use crate::context::{BackupContext, CATCH_UP_TIMEOUT, micros, participants};
use crate::error::{BackupError, Result};
use crate::lease::{Holder, Lease};
use crate::manifest::{ArchiveBase, ClockSpread, Manifest, NodeEntry, user_tables};
use crate::message::{BackupStep, HeldCut, SnapshotStep, StepOutput};
use crate::repository::{self, ListedBackup, SSTABLES};
use crate::steps::{self, StepRunner};
use crate::store::{self, Store};

/// Number of snapshots attempted while the schema or the ring changes.
const ATTEMPTS_MAX: usize = 5;
/// A Paxos repair covers the ballots that are two write timeouts old. The third allows for skew.
const WRITE_TIMEOUTS_BEFORE_PAXOS_REPAIR: u32 = 3;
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
    /// Whether the cluster's upgrade is not finalized, so that the backup may hold part of a
    /// transaction or logged batch.
    #[serde(default)]
    pub lacks_log_tails: bool,
}

/// Backs up the cluster to `url`, unless `task` is cancelled.
///
/// # Errors
///
/// [`BackupError::PartialBackup`] if it has created a backup that lacks something.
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
    lease.await_prunes(context, task).await?;
    let started_at = context.clock.wall_micros();
    let name = repository::backup_name(started_at, purpose.kind(), context.metadata.cluster_id());
    let mut uploaded_bytes = 0;
    for _ in 0..ATTEMPTS_MAX {
        let mut attempt = Attempt {
            runner,
            url,
            purpose,
            lease: &mut *lease,
            task,
            name: &name,
            started_at,
            members: participants(&context.metadata.state()),
            omissions: Omissions::default(),
            uploaded_bytes,
            newer_epoch: None,
            held_id: None,
        };
        let outcome = attempt.run().await;
        attempt.release_snapshots();
        let Attempt { omissions, newer_epoch, .. } = attempt;
        uploaded_bytes = attempt.uploaded_bytes;
        let Some(mut manifest) = outcome? else {
            tracing::info!(backup = name, "schema or ring changed during the snapshot, retrying");
            context.metadata.wait_for_epoch(newer_epoch.unwrap_or(0), CATCH_UP_TIMEOUT).await;
            continue;
        };
        let backup = ListedBackup::from(&manifest);
        let is_older_level = manifest.feature_level < BACKUP_LEVEL;
        if is_older_level {
            manifest.defects.clear();
        }
        uploaded_bytes += commit(context, store, lease, &manifest, task).await?;
        let Omissions { skipped_nodes, corrupt_files, .. } = omissions;
        if !backup.shortfalls.is_empty() {
            let mut lines = backup.shortfalls;
            lines.extend(skipped_nodes.iter().map(|node| format!("skipped {node}")));
            lines.extend(corrupt_files.iter().map(|file| format!("found corruption on {file}")));
            let remedy = coverage::remedy(&skipped_nodes, &corrupt_files);
            return Err(BackupError::PartialBackup { name, lines, remedy });
        }
        for reason in &skipped_nodes {
            tracing::warn!(backup = name, reason, "a node did not take part in the backup");
        }
        tracing::info!(backup = name, url, uploaded_bytes, "backup complete");
        let lacks_log_tails = is_older_level && manifest.nodes.len() > 1;
        return Ok(BackupSummary {
            backup,
            uploaded_bytes,
            skipped_nodes,
            corrupt_files,
            lacks_log_tails,
        });
    }
    Err(BackupError::ClusterChanged)
}

/// One attempt to upload the snapshots of one schema and ring.
struct Attempt<'a, 'l> {
    runner: &'a Arc<StepRunner>,
    url: &'a str,
    purpose: &'a Purpose,
    lease: &'a mut Lease<'l>,
    task: &'a Task,
    name: &'a str,
    /// The backup's start, in microseconds since the Unix epoch.
    started_at: i64,
    /// The members that have not failed a step.
    members: Vec<Arc<Member>>,
    omissions: Omissions,
    /// Including the earlier attempts.
    uploaded_bytes: u64,
    /// Set once a member has reported that the attempt is outdated.
    newer_epoch: Option<u64>,
    /// The id of the snapshots that the members may still hold.
    held_id: Option<u64>,
}

impl Attempt<'_, '_> {
    /// Returns the manifest, or `None` if the schema or the ring has changed.
    async fn run(&mut self) -> Result<Option<Manifest>> {
        let Attempt { runner, purpose, task, .. } = *self;
        let context = &runner.context;
        let url = self.url.to_owned();
        self.run_step(BackupStep::Flush { url: url.clone(), lease: self.lease.key.clone() })
            .await?;
        let snapshots_started_at = context.clock.wall_micros();
        let snapshots_started_monotonic = context.clock.monotonic();
        let mut state = context.metadata.state();
        let has_tails = has_log_tails(context, &state);
        let mut transactions = Transactions { context, unfinished: BTreeSet::new(), task };
        if !has_tails {
            // The snapshots must have all of a transaction that is too old to be replayed.
            transactions.finish(&state, &self.plan(&state)?, Duration::ZERO, self.lease).await?;
            state = context.metadata.state();
        }
        let planned = self.plan(&state)?;
        purpose.check_useful(&state, &planned, &transactions.unfinished)?;

        let mut held = None;
        let mut cut = BallotCut::default();
        if has_tails {
            let id = context.random.next_u64();
            cut = self.take_snapshots(id, &state, &planned).await?;
            let bounds = cut.bounds.iter().map(|(keyspace, bound)| (keyspace.0, *bound)).collect();
            held = Some(HeldCut { id, bounds });
        }
        if self.newer_epoch.is_some() {
            return Ok(None);
        }
        purpose.check_useful(&state, &planned, &cut.unfinished)?;
        let absent = Some(planned.unsaved_ids()).filter(|tables| !tables.is_empty());
        let epoch = state.required_epoch();
        let nodes = self.upload(BackupStep::Upload { url, epoch, absent, held }).await?;
        if self.newer_epoch.is_some() {
            return Ok(None);
        }

        let mut manifest = Manifest { nodes, ..planned };
        // Each gap is described again, for the nodes that have succeeded.
        manifest.absent.retain(|table| !table.is_partly_saved);
        self.omissions.record_gaps(&mut manifest, &state)?;
        self.omissions.record_defects(&mut manifest, &state, &cut);
        manifest.keyspaces.retain(|keyspace, _| purpose.selects(keyspace));
        if has_tails {
            let omitted = state.user_keyspaces().filter(|k| !purpose.selects(&k.name));
            transactions.unfinished = omitted.map(|keyspace| keyspace.id).collect();
            transactions.unfinished.extend(cut.unfinished);
        } else {
            // The archive must have all of a transaction that the snapshots have in part.
            let delay = (context.write_timeout)() * WRITE_TIMEOUTS_BEFORE_PAXOS_REPAIR;
            transactions.finish(&state, &manifest, delay, self.lease).await?;
        }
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
        Ok(Some(manifest))
    }

    /// Returns the manifest as it would be if all remaining members succeeded, without files.
    fn plan(&self, state: &ClusterState) -> Result<Manifest> {
        let cluster = self.runner.context.metadata.cluster_id();
        let mut manifest = Manifest::new(self.name, self.started_at, cluster, state);
        for table in user_tables(state) {
            if !self.purpose.selects(&table.keyspace) {
                manifest.mark_absent(&table, None, false);
            }
        }
        manifest.define_tables(state);
        manifest.set_roles(&state.roles);
        let tables = manifest.saved_tables(state);
        for member in &self.members {
            manifest.nodes.push(NodeEntry::new(state, member.host_id, &tables));
        }
        self.omissions.record_gaps(&mut manifest, state)?;
        Ok(manifest)
    }

    /// Has the members take their snapshots, and end the writes of their log tails once the
    /// transactions in the snapshots are finished.
    async fn take_snapshots(
        &mut self,
        id: u64,
        state: &ClusterState,
        planned: &Manifest,
    ) -> Result<BallotCut> {
        let context = &self.runner.context;
        self.held_id = Some(id);
        let step = SnapshotStep {
            id,
            coordinator: context.metadata.host_id(),
            epoch: state.required_epoch(),
            absent: planned.unsaved_ids(),
        };
        self.run_step(BackupStep::Snapshot(step)).await?;
        if self.newer_epoch.is_some() {
            return Ok(BallotCut::default());
        }
        let lacking = planned.missing_tables().filter_map(|t| state.schema.keyspace(&t.keyspace));
        let hopeless = lacking.map(|keyspace| keyspace.id).collect();
        let cut = transactions::cut(context, planned, &hopeless, self.task).await?;
        self.run_step(BackupStep::EndWrites(id)).await?;
        Ok(cut)
    }

    async fn upload(&mut self, step: BackupStep) -> Result<Vec<NodeEntry>> {
        let mut nodes = Vec::new();
        for (member, output) in self.run_step(step).await? {
            let StepOutput::Uploaded { node, uploaded_bytes, file_errors } = output else {
                return Err(steps::unexpected_output());
            };
            let address = steps::address(&member);
            let errors = file_errors.iter().map(|error| format!("{address}: {error}"));
            self.omissions.corrupt_files.extend(errors);
            self.uploaded_bytes = self.uploaded_bytes.saturating_add(uploaded_bytes);
            nodes.push(node);
        }
        if self.omissions.skipped_nodes.is_empty() {
            self.held_id = None;
        }
        Ok(nodes)
    }

    /// Runs a step, and continues without the members that fail it. Returns the outputs of the
    /// others, except [`StepOutput::Outdated`].
    async fn run_step(&mut self, step: BackupStep) -> Result<Vec<(Arc<Member>, StepOutput)>> {
        let Attempt { runner, task, .. } = *self;
        let step_for = |_| step.clone();
        let results = steps::run(runner, &self.members, step_for, Some(self.lease), task).await?;
        for failure in &results.failures {
            self.omissions.skip(&runner.context, failure);
        }
        self.members = results.succeeded.iter().map(|(member, _)| member.clone()).collect();
        if self.members.is_empty() {
            let causes = steps::describe_failures(&results.failures);
            return Err(BackupError::NodesFailed(format!("{causes}\nNo backup was created")));
        }
        let mut outputs = Vec::new();
        for (member, output) in results.succeeded {
            match output {
                StepOutput::Outdated { epoch } => {
                    self.newer_epoch = self.newer_epoch.max(Some(epoch));
                }
                output => outputs.push((member, output)),
            }
        }
        Ok(outputs)
    }

    /// Frees the snapshots that were not uploaded. A node that misses this frees its own later.
    fn release_snapshots(&self) {
        if let Some(id) = self.held_id {
            let members = participants(&self.runner.context.metadata.state());
            steps::run_in_background(self.runner, members, BackupStep::ReleaseSnapshot(id));
        }
    }
}

/// Returns whether a backup takes log tails. The snapshot of a standalone node needs none, because
/// that node logs each transaction and batch as one record.
fn has_log_tails(context: &BackupContext, state: &ClusterState) -> bool {
    let is_available = state.feature_level >= BACKUP_LEVEL;
    #[cfg(feature = "fault-injection")]
    let is_available = is_available
        || helenus_platform::fault_injection::InjectedFault::UseLevelBeforeFinalization.is_active();
    is_available && context.paxos_repair.is_some()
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

/// Checks that every file is in the repository, writes the manifest and returns its size.
async fn commit(
    context: &BackupContext,
    store: &dyn Store,
    lease: &mut Lease<'_>,
    manifest: &Manifest,
    task: &Task,
) -> Result<u64> {
    task.set_activity("writing the manifest");
    let check = || async {
        let objects = store.list(SSTABLES).await?;
        match manifest.files().find(|file| objects.get(&file.path) != Some(&file.bytes)) {
            Some(file) => Err(BackupError::Missing(store.location(&file.path))),
            None => Ok(()),
        }
    };
    repository::mark_postdated(context, store, &manifest.name).await?;
    let key = repository::manifest_key(&manifest.name);
    let bytes = manifest.encode()?;
    lease.commit(&key, &bytes, check, |delay| context.sleep(delay, task), task).await?;
    Ok(bytes.len() as u64)
}
