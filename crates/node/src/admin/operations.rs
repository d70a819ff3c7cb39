//! Admin commands that start, follow, list, resume and abort topology operations.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::operation::{OperationId, OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::operation_plan;
use helenus_cluster::ring::Strategy;
use helenus_cluster::state::ClusterState;
use helenus_common::HostId;
use helenus_common::error::Error;
use helenus_common::task::Task;
use helenus_schema::{KeyspaceKind, Table};
use helenus_topology::{OperationProgress, plan_rebuild, plan_removal, subject};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::AdminService;
use crate::MembershipCommandError as CommandError;

type Result<T, E = CommandError> = std::result::Result<T, E>;

/// Interval at which a command that follows an operation polls its receivers.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A topology operation and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStatus {
    /// The operation's id, which is the same on every node.
    pub id: u64,
    /// `bootstrap`, `decommission`, `removenode`, `replace`, `rebuild` or `replication change`.
    pub kind: String,
    /// The node or keyspace that it applies to.
    pub subject: String,
    /// `registered`, `streaming`, `transition`, `completed` or `aborted`.
    pub phase: String,
    /// Whether an operator has accepted the loss of writes that only unreachable replicas hold.
    pub forced: bool,
    /// Token ranges to stream, counted once per keyspace and receiver. Zero in other phases.
    pub ranges_total: u64,
    /// Those that have been streamed.
    pub ranges_completed: u64,
    /// Bytes received by the nodes that are still streaming.
    pub bytes: u64,
    /// What the operation is waiting for.
    pub waiting: Option<String>,
}

/// The outcome of a cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupReport {
    /// The decrease in SSTable size.
    pub bytes_freed: u64,
}

impl AdminService {
    /// Returns the operations in progress and the most recent finished ones, oldest first.
    pub(crate) async fn operations(&self) -> Vec<OperationStatus> {
        let state = self.store.metadata.state();
        join_all(state.operations.all().map(|operation| self.status(&state, operation))).await
    }

    async fn status(
        &self,
        state: &Arc<ClusterState>,
        operation: &TopologyOperation,
    ) -> OperationStatus {
        let progress = OperationProgress::new(state, operation, &self.locator);
        let (bytes, blocked_on) = match &self.replication {
            Some(replication) => {
                replication.range_movements.query_receivers(&progress.receivers).await
            }
            None => (0, None),
        };
        OperationStatus {
            id: operation.id.0,
            kind: operation.kind.name().to_owned(),
            subject: subject(state, operation),
            phase: operation.phase.to_string(),
            forced: operation.is_forced,
            ranges_total: progress.ranges_total,
            ranges_completed: progress.ranges_completed,
            bytes,
            waiting: progress.waiting.or(blocked_on),
        }
    }

    /// Starts a task that follows an operation, if there is one to follow.
    pub(super) fn spawn_follower(
        self: &Arc<Self>,
        id: Option<OperationId>,
    ) -> super::error::Result<Value> {
        let state = self.store.metadata.state();
        let Some(operation) = id.and_then(|id| state.operations.get(id)) else {
            return Ok(Value::Null);
        };
        let service = self.clone();
        let id = operation.id;
        let description = format!("operation {id}: {}", subject(&state, operation));
        self.spawn_task(operation.kind.name(), description, |task| async move {
            service.follow(Some(id), &task).await?;
            Ok(Value::Null)
        })
    }

    /// Waits until an operation has finished, and reports its progress to `task`.
    pub(crate) async fn follow(&self, id: Option<OperationId>, task: &Task) -> Result<()> {
        let Some(id) = id else { return Ok(()) };
        let metadata = &self.store.metadata;
        let mut bytes_reported = 0;
        loop {
            let version = metadata.signal().version();
            let state = metadata.state();
            let operation = state.operations.get(id).ok_or(CommandError::Expired(id))?;
            // A node does not receive the entry that removes it.
            let has_left = metadata.has_left()
                && operation.kind == OperationKind::Decommission { host: metadata.host_id() };
            match operation.phase {
                OperationPhase::Aborted => return Err(CommandError::Aborted(id)),
                phase if phase == OperationPhase::Completed || has_left => return Ok(()),
                _ if task.is_cancelled() || self.tracker.is_stopping() => {
                    return Err(CommandError::Detached(id));
                }
                _ => {}
            }
            let status = self.status(&state, operation).await;
            if status.ranges_total > 0 {
                task.set_total(status.ranges_total, "ranges");
                task.set_completed(status.ranges_completed);
            }
            task.add_bytes(status.bytes.saturating_sub(bytes_reported));
            bytes_reported = status.bytes;
            task.set_activity(format!("operation {id}, {}", status.phase));
            task.set_waiting(status.waiting);
            self.tracker.wait(PROGRESS_INTERVAL, [(metadata.signal(), version)]).await;
        }
    }

    fn latest_operation(&self, kind: &OperationKind) -> Option<OperationId> {
        let state = self.store.metadata.state();
        state.operations.all().rev().find(|operation| operation.kind == *kind).map(|op| op.id)
    }

    fn require_cluster(&self) -> Result<()> {
        self.replication.as_ref().map(drop).ok_or(CommandError::Standalone)
    }

    /// Starts the decommission of this node, unless it is in progress.
    pub(crate) async fn start_decommission(&self, force: bool) -> Result<Option<OperationId>> {
        self.require_cluster()?;
        let metadata = &self.store.metadata;
        let host = self.store.metadata.host_id();
        let precondition = move |state: &ClusterState| {
            let mut peers = state.members.active().filter(|member| member.host_id != host);
            if !peers.any(|peer| peer.state == MemberState::Normal) {
                return Err(Error::invalid(
                    "cannot decommission the last normal node of a cluster: stop it instead",
                ));
            }
            if force { Ok(()) } else { check_remaining_replicas(state, &host) }
        };
        if self.membership.local_state() != Some(MemberState::LeftRing) {
            metadata.set_member_state_if(host, MemberState::Leaving, precondition).await?;
        }
        Ok(self.latest_operation(&OperationKind::Decommission { host }))
    }

    /// Starts the removal of a dead member. One that owns no ranges is removed at once, without an
    /// operation.
    pub(crate) async fn start_removal(
        &self,
        name: &str,
        force: bool,
    ) -> Result<Option<OperationId>> {
        let metadata = &self.store.metadata;
        let host = self.membership.resolve_member(name)?;
        let is_up = |host: &HostId| self.locator.is_member_up(host);
        if host == metadata.host_id() {
            return Err(CommandError::LocalNode);
        }
        if is_up(&host) {
            return Err(CommandError::NodeIsUp(name.to_owned()));
        }
        let earlier = metadata.state();
        metadata.change(|state| plan_removal(state, host, force, &is_up)).await?;
        tracing::warn!(node = name, force, "operator requested the removal of a dead node");
        let was_finished =
            |id: &OperationId| earlier.operations.get(*id).is_some_and(|op| op.phase.is_finished());
        Ok(self
            .latest_operation(&OperationKind::RemoveNode { host })
            .filter(|id| !was_finished(id)))
    }

    /// Forces every removal in progress and waits until they have finished.
    pub(super) async fn force_removals(&self, task: &Task) -> Result<()> {
        let state = self.store.metadata.state();
        let is_removal =
            |op: &&TopologyOperation| matches!(op.kind, OperationKind::RemoveNode { .. });
        let ids: Vec<_> = state.operations.active().filter(is_removal).map(|op| op.id).collect();
        if ids.is_empty() {
            return Err(CommandError::NoRemoval);
        }
        let force = |state: &ClusterState| {
            // Skip those that have finished meanwhile.
            let changes = ids.iter().filter_map(|id| operation_plan::resume(state, *id, true).ok());
            Ok::<_, Error>(changes.flatten().collect())
        };
        self.store.metadata.change(force).await?;
        for id in ids {
            self.follow(Some(id), task).await?;
        }
        Ok(())
    }

    /// Starts a rebuild of this node, unless an identical one is in progress.
    pub(crate) async fn start_rebuild(
        &self,
        source_data_center: Option<&str>,
        keyspace: Option<&str>,
    ) -> Result<Option<OperationId>> {
        self.require_cluster()?;
        let metadata = &self.store.metadata;
        let mut id = None;
        let plan = |state: &ClusterState| {
            let rebuild = plan_rebuild(state, metadata.host_id(), source_data_center, keyspace)?;
            let running = state.operations.active().find(|op| op.kind == rebuild.kind);
            id = Some(running.unwrap_or(&rebuild).id);
            Ok::<_, Error>(Vec::from_iter(
                running.is_none().then_some(Change::PutOperation(rebuild)),
            ))
        };
        metadata.change(plan).await?;
        Ok(id)
    }

    pub(crate) async fn abort_operation(&self, id: OperationId) -> Result<()> {
        let plan =
            |state: &ClusterState| operation_plan::abort(state, id).map_err(MetadataError::from);
        self.store.metadata.change(plan).await.map_err(Error::from)?;
        tracing::warn!(%id, "operator aborted a topology operation");
        Ok(())
    }

    pub(crate) async fn resume_operation(&self, id: OperationId, force: bool) -> Result<()> {
        let plan = |state: &ClusterState| {
            operation_plan::resume(state, id, force).map_err(MetadataError::from)
        };
        self.store.metadata.change(plan).await.map_err(Error::from)?;
        tracing::info!(%id, force, "operator resumed a topology operation");
        Ok(())
    }

    /// Removes the data of `tables` that this node no longer replicates. Blocks on disk I/O.
    pub(crate) async fn cleanup(
        &self,
        tables: &[Arc<Table>],
        task: &Task,
    ) -> Result<CleanupReport> {
        // A standalone node replicates everything.
        let Some(replication) = &self.replication else {
            return Ok(CleanupReport { bytes_freed: 0 });
        };
        let cleanup = task.unless_cancelled(replication.range_movements.cleanup(tables, task));
        Ok(CleanupReport { bytes_freed: cleanup.await.ok_or(CommandError::CleanupCancelled)?? })
    }
}

/// Checks that every keyspace can still satisfy its replication factor without `host`.
fn check_remaining_replicas(state: &ClusterState, host: &HostId) -> Result<(), Error> {
    let is_remaining =
        |member: &&Arc<Member>| member.host_id != *host && member.state == MemberState::Normal;
    let remaining: Vec<_> = state.members.active().filter(is_remaining).collect();
    for keyspace in state.schema.keyspaces().values() {
        if keyspace.kind != KeyspaceKind::User {
            continue;
        }
        let Ok(strategy) = Strategy::parse(&keyspace.options.replication) else { continue };
        let shortfall = match &strategy {
            Strategy::Simple { factor } if *factor > remaining.len() => {
                Some((*factor, remaining.len()))
            }
            Strategy::NetworkTopology { factors } => factors.iter().find_map(|(name, factor)| {
                let is_host_dc =
                    state.members.get(host).is_some_and(|member| member.data_center == *name);
                let count = remaining.iter().filter(|member| member.data_center == *name).count();
                (is_host_dc && *factor > count).then_some((*factor, count))
            }),
            _ => None,
        };
        if let Some((factor, remaining)) = shortfall {
            return Err(Error::invalid(format!(
                "keyspace {} has replication factor {factor}, but only {remaining} nodes would \
                 remain: lower the replication factor, add a node or use --force",
                keyspace.name
            )));
        }
    }
    Ok(())
}
