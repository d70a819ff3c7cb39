//! Admin commands that start, follow, list, resume and abort topology operations.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::MemberState;
use helenus_cluster::operation::{OperationId, OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::operation_plan;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_node::managed::ManagedServices;
use helenus_platform::signal::any_notified;
use helenus_request::error::Error;
use helenus_topology::{OperationProgress, StreamStatus, plan_rebuild, plan_removal, subject};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out, format_remaining, format_size};
use crate::command::{Command, Reply};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

/// Interval at which a command that follows an operation polls its receivers.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A topology operation and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStatus {
    /// The operation's id, which is the same on every node.
    pub id: u64,
    /// `bootstrap`, `decommission`, `removenode`, `replace`, `rebuild`, `setweight` or
    /// `replication change`.
    pub kind: String,
    /// The node or keyspace that it applies to.
    pub subject: String,
    /// `registered`, `streaming`, `transition`, `completed` or `aborted`.
    pub phase: String,
    /// Whether an operator has accepted the loss of writes that only unreachable replicas hold.
    pub forced: bool,
    /// Token ranges to stream in the current step, counted once per keyspace and receiver. Zero in
    /// other phases.
    pub ranges_total: u64,
    /// Those that have been streamed.
    pub ranges_completed: u64,
    /// Bytes received by the nodes that are still streaming.
    pub bytes: u64,
    /// An estimate of the bytes that they receive in all steps, once there is one.
    pub bytes_total: Option<u64>,
    /// An estimate of the time until they have, unless the operation is waiting.
    pub remaining_seconds: Option<u64>,
    /// While a node gains or gives up tokens: how many it owns now, and how many in the end.
    pub tokens: Option<(usize, usize)>,
    /// What the operation is waiting for.
    pub waiting: Option<String>,
}

/// The outcome of a cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupReport {
    /// The decrease in SSTable size.
    pub bytes_freed: u64,
}

async fn status(
    node: &ManagedServices,
    state: &Arc<ClusterState>,
    operation: &TopologyOperation,
) -> OperationStatus {
    let progress = OperationProgress::new(state, operation, &node.query.locator);
    let mut receivers = progress.receivers;
    let mut tokens = None;
    if operation.phase == OperationPhase::Streaming
        && let Some(host) = operation.kind.stepping_host()
        && let Some(member) = state.members.get(&host)
    {
        let owned = if member.state == MemberState::Normal { member.tokens.len() } else { 0 };
        tokens = Some((owned, member.target_tokens().len()));
        if matches!(operation.kind, OperationKind::Bootstrap { .. }) {
            // Other nodes that join with it report their bytes in their own operations.
            receivers.clear();
        }
        // It has no ranges to stream between two steps.
        receivers.insert(host);
    }
    let streams = match &node.replication {
        Some(replication) => replication.range_movements.query_receivers(&receivers).await,
        None => StreamStatus::default(),
    };
    let bytes = streams.bytes_received;
    let waiting = progress.waiting.or(streams.blocked_on);
    OperationStatus {
        id: operation.id.0,
        kind: operation.kind.name().to_owned(),
        subject: subject(state, operation),
        phase: operation.phase.to_string(),
        forced: operation.is_forced,
        ranges_total: progress.ranges_total,
        ranges_completed: progress.ranges_completed,
        bytes,
        bytes_total: streams.bytes_remaining.map(|remaining| remaining.saturating_add(bytes)),
        remaining_seconds: if waiting.is_none() { streams.remaining_seconds } else { None },
        tokens,
        waiting,
    }
}

/// Starts a task that follows an operation, if there is one to follow.
fn spawn_follower(node: &Arc<ManagedServices>, id: Option<OperationId>) -> Result<Reply<()>> {
    let state = node.store.metadata.state();
    let Some(operation) = id.and_then(|id| state.operations.get(id)) else {
        return Ok(Reply::Done(()));
    };
    let id = operation.id;
    let description = format!("operation {id}: {}", subject(&state, operation));
    spawn_task(node, operation.kind.name(), description, |node, task| async move {
        follow(&node, id, &task).await
    })
}

/// Waits until an operation has finished, and reports its progress to `task`.
async fn follow(node: &ManagedServices, id: OperationId, task: &Task) -> Result<()> {
    let metadata = &node.store.metadata;
    let mut bytes_reported = 0;
    loop {
        let changed = any_notified([metadata.signal()]);
        let state = metadata.state();
        let operation = state.operations.get(id).ok_or(AdminError::OperationExpired(id))?;
        // A node does not receive the entry that removes it.
        let has_left = metadata.has_left()
            && operation.kind == OperationKind::Decommission { host: metadata.host_id() };
        match operation.phase {
            OperationPhase::Aborted => return Err(AdminError::OperationAborted(id)),
            phase if phase == OperationPhase::Completed || has_left => return Ok(()),
            _ if task.is_cancelled() || node.supervisor.is_stopping() => {
                return Err(AdminError::OperationDetached(id));
            }
            _ => {}
        }
        let status = status(node, &state, operation).await;
        if status.ranges_total > 0 {
            task.set_total(status.ranges_total, "ranges");
            task.set_completed(status.ranges_completed);
        }
        task.add_bytes(status.bytes.saturating_sub(bytes_reported));
        bytes_reported = bytes_reported.max(status.bytes);
        let mut activity = format!("operation {id}, {}", status.phase);
        if let Some((owned, target)) = status.tokens {
            activity += &format!(", tokens {owned} -> {target}");
        }
        task.set_activity(activity);
        task.set_waiting(status.waiting);
        // The next iteration reports a stop, unless the operation has finished.
        let _ = node.supervisor.wait(changed, Some(PROGRESS_INTERVAL)).await;
    }
}

fn latest_operation(node: &ManagedServices, kind: &OperationKind) -> Option<OperationId> {
    let state = node.store.metadata.state();
    state.operations.all().rev().find(|operation| operation.kind == *kind).map(|op| op.id)
}

fn require_cluster(node: &ManagedServices) -> Result<()> {
    node.replication.as_ref().map(drop).ok_or(AdminError::Standalone)
}

/// List, resume or abort topology operations
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Bootstrap, decommission, removenode, replace, rebuild, setweight and \
    replication changes are recorded in the metadata log. Any node lists them, with what \
    each is waiting for.\n\nExamples:\n  helenus operations\n  helenus operations resume 7 \
    --force\n  helenus operations abort 7",
    mut_args = |argument| argument.global(true)
)]
pub struct Operations {
    #[command(subcommand)]
    #[serde(skip)]
    action: Option<OperationAction>,
}

impl Command for Operations {
    const NAME: &str = "operations";
    const ACCESS: Access = Access::Read;
    type Output = Vec<OperationStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let state = node.store.metadata.state();
        let statuses = state.operations.all().map(|operation| status(node, &state, operation));
        Ok(Reply::Done(join_all(statuses).await))
    }

    fn print(&self, out: Out<'_>, operations: Self::Output) -> io::Result<()> {
        write_operations(out, operations)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        match self.action {
            None => node.execute(self),
            Some(OperationAction::Resume(command)) => node.execute(command),
            Some(OperationAction::Abort(command)) => node.execute(command),
        }
    }
}

/// Stream this node's data to other nodes and remove it from the cluster
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The node serves requests until its ranges have been streamed, and then exits. It \
        can rejoin only with a new data directory.\n\nExamples:\n  helenus \
        decommission\n  helenus decommission --force"
)]
pub struct Decommission {
    /// Decommission even if a keyspace would fall below its replication factor
    #[arg(short, long)]
    pub force: bool,
}

impl Command for Decommission {
    const NAME: &str = "decommission";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    /// Starts the decommission of this node, unless it is in progress.
    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_cluster(node)?;
        let metadata = &node.store.metadata;
        let host = node.store.metadata.host_id();
        let precondition = move |state: &ClusterState| {
            let mut peers = state.members.active().filter(|member| member.host_id != host);
            if !peers.any(|peer| peer.state == MemberState::Normal) {
                return Err(Error::invalid(
                    "cannot decommission the last normal node of a cluster: stop it instead",
                ));
            }
            if self.force {
                return Ok(());
            }
            state
                .check_remaining_replicas(&[host])
                .map_err(|error| Error::invalid(format!("{error}, add a node or use --force")))
        };
        if node.membership.local_state() != Some(MemberState::LeftRing) {
            metadata
                .set_member_state_if(host, MemberState::Leaving, precondition)
                .await
                .map_err(AdminError::TopologyChange)?;
        }
        spawn_follower(node, latest_operation(node, &OperationKind::Decommission { host }))
    }
}

/// Remove a dead node; other nodes take over its ranges
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Rejected if the node holds the only replica of a range, or if too few other \
    replicas are up, unless it is forced. `removenode status` shows the removals in progress, \
    and `removenode force` forces them.\n\nExamples:\n  helenus removenode 10.0.0.4\n  \
    helenus removenode --force 10.0.0.4\n  helenus removenode status"
)]
pub struct RemoveNode {
    /// Address, host id or node_name of the node to remove, `status` or `force`
    #[arg(value_name = "ID")]
    pub target: String,
    /// Remove the node even if acknowledged writes may be lost
    #[arg(short, long)]
    #[serde(default)]
    pub force: bool,
}

impl Command for RemoveNode {
    const NAME: &str = "removenode";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    /// Starts the removal of a dead member. One that owns no ranges is removed at once, without an
    /// operation.
    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let name = self.target.as_str();
        let force = self.force;
        let metadata = &node.store.metadata;
        let host = node.membership.resolve_member(name)?;
        let is_up = |host: &HostId| node.query.locator.is_member_up(host);
        if host == metadata.host_id() {
            return Err(AdminError::RemovesLocalNode);
        }
        if is_up(&host) {
            return Err(AdminError::NodeIsUp(name.to_owned()));
        }
        let earlier = metadata.state();
        metadata
            .change(|state| plan_removal(state, host, force, &is_up))
            .await
            .map_err(AdminError::TopologyChange)?;
        tracing::warn!(node = name, force, "operator requested the removal of a dead node");
        let was_finished =
            |id: &OperationId| earlier.operations.get(*id).is_some_and(|op| op.phase.is_finished());
        let id = latest_operation(node, &OperationKind::RemoveNode { host });
        spawn_follower(node, id.filter(|id| !was_finished(id)))
    }

    fn print(&self, out: Out<'_>, (): Self::Output) -> io::Result<()> {
        writeln!(out, "Removed node {}", self.target)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        match self.target.as_str() {
            "status" => {
                let mut removals: Vec<OperationStatus> = node.request(Operations::default())?;
                removals.retain(|status| {
                    status.kind == "removenode"
                        && !matches!(&*status.phase, "completed" | "aborted")
                });
                node.print(removals, write_removal_status)
            }
            "force" => node.execute(ForceRemovals),
            _ => node.execute(self),
        }
    }
}

/// Forces all removals in progress, as a task.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForceRemovals;

impl Command for ForceRemovals {
    const NAME: &str = "forceremovals";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    /// Forces every removal in progress and waits until they have finished.
    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        spawn_task(node, "removenode", "force".to_owned(), |node, task| async move {
            let state = node.store.metadata.state();
            let is_removal =
                |op: &&TopologyOperation| matches!(op.kind, OperationKind::RemoveNode { .. });
            let ids: Vec<_> =
                state.operations.active().filter(is_removal).map(|op| op.id).collect();
            if ids.is_empty() {
                return Err(AdminError::NoRemoval);
            }
            let force = |state: &ClusterState| {
                // Skip those that have finished meanwhile.
                let changes =
                    ids.iter().filter_map(|id| operation_plan::resume(state, *id, true).ok());
                Ok::<_, Error>(changes.flatten().collect())
            };
            node.store.metadata.change(force).await.map_err(AdminError::TopologyChange)?;
            for id in ids {
                follow(&node, id, &task).await?;
            }
            Ok(())
        })
    }
}

/// Fetch the data that this node lacks from the other replicas of its ranges
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Not needed after adding a data center to a keyspace: ALTER KEYSPACE streams the \
    data.\n\nExamples:\n  helenus rebuild\n  helenus rebuild --keyspace shop datacenter1"
)]
pub struct Rebuild {
    /// Data center to fetch from [default: all]
    #[arg(id = "source_dc", value_name = "SOURCE_DC")]
    pub source_data_center: Option<String>,
    /// Keyspace to rebuild (also -ks) [default: all]
    #[arg(long)]
    pub keyspace: Option<String>,
}

impl Command for Rebuild {
    const NAME: &str = "rebuild";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    /// Starts a rebuild of this node, unless an identical one is in progress.
    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_cluster(node)?;
        let metadata = &node.store.metadata;
        let source = self.source_data_center.as_deref();
        let mut id = None;
        let plan = |state: &ClusterState| {
            let rebuild =
                plan_rebuild(state, metadata.host_id(), source, self.keyspace.as_deref())?;
            let running = state.operations.active().find(|op| op.kind == rebuild.kind);
            id = Some(running.unwrap_or(&rebuild).id);
            Ok::<_, Error>(Vec::from_iter(
                running.is_none().then_some(Change::PutOperation(rebuild)),
            ))
        };
        metadata.change(plan).await.map_err(AdminError::TopologyChange)?;
        spawn_follower(node, id)
    }
}

/// Change this node's share of the data while it serves requests
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The node gains or gives up tokens, a few at a time, until it has WEIGHT times \
    its cluster.num_tokens. That survives restarts. It is rejected if a node lacks the disk \
    space for what it would receive. `helenus status KEYSPACE` shows the tokens and \
    shares.\n\nExamples:\n  helenus setweight 2\n  helenus setweight 0.75"
)]
pub struct SetWeight {
    /// The new weight; a node joins with 1
    #[arg(value_parser = parse_weight, allow_negative_numbers = true)]
    pub weight: f64,
}

impl Command for SetWeight {
    const NAME: &str = "setweight";
    const ACCESS: Access = Access::Execute;
    /// The node's new number of tokens.
    type Output = usize;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let replication = node.replication.as_ref().ok_or(AdminError::Standalone)?;
        let planner = &replication.range_movements;
        let seed = node.query.random.next_u64();
        let id = planner.set_weight(self.weight, &node.config.cluster.tokens, seed).await?;
        let description = format!("weight {}", self.weight);
        spawn_task(node, Self::NAME, description, |node, task| async move {
            if let Some(id) = id {
                follow(&node, id, &task).await?;
            }
            let state = node.store.metadata.state();
            let member = state.members.get(&node.store.metadata.host_id());
            Ok(member.map_or(0, |member| member.tokens.len()))
        })
    }

    fn print(&self, out: Out<'_>, tokens: Self::Output) -> io::Result<()> {
        writeln!(out, "Tokens of this node: {tokens}")
    }
}

/// Aborts a topology operation.
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct AbortOperation {
    /// Operation id, as shown by `helenus operations`
    pub id: u64,
}

impl Command for AbortOperation {
    const NAME: &str = "abortoperation";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let id = OperationId(self.id);
        let plan =
            |state: &ClusterState| operation_plan::abort(state, id).map_err(MetadataError::from);
        let outcome = node.store.metadata.change(plan).await;
        outcome.map_err(|error| AdminError::TopologyChange(error.into()))?;
        tracing::warn!(%id, "operator aborted a topology operation");
        Ok(Reply::Done(()))
    }
}

/// Retries a topology operation at once and follows it, as a task.
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct ResumeOperation {
    /// Operation id, as shown by `helenus operations`
    pub id: u64,
    /// Proceed without the replicas that are down, and lose the writes that only they hold
    #[arg(short, long)]
    pub force: bool,
}

impl Command for ResumeOperation {
    const NAME: &str = "resumeoperation";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let id = OperationId(self.id);
        let plan = |state: &ClusterState| {
            operation_plan::resume(state, id, self.force).map_err(MetadataError::from)
        };
        let outcome = node.store.metadata.change(plan).await;
        outcome.map_err(|error| AdminError::TopologyChange(error.into()))?;
        tracing::info!(%id, force = self.force, "operator resumed a topology operation");
        spawn_follower(node, Some(id))
    }
}

/// Remove the data that this node no longer replicates
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Runs automatically after each topology change. The command waits until that has \
    finished and reports the space freed meanwhile.\n\nExamples:\n  helenus cleanup\n  helenus \
    cleanup shop orders"
)]
pub struct Cleanup {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Has no effect: the compaction threads do the work
    #[arg(short, long, value_name = "COUNT")]
    #[serde(skip)]
    pub jobs: Option<u16>,
}

impl Command for Cleanup {
    const NAME: &str = "cleanup";
    const ACCESS: Access = Access::Execute;
    type Output = CleanupReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.tables)?;
        spawn_task(node, "cleanup", self.tables.to_string(), |node, task| async move {
            let ownership = node.store.metadata.state().check_single_copy_is_owned();
            ownership.map_err(AdminError::CleanupRefused)?;
            // A standalone node replicates everything.
            let mut bytes_freed = 0;
            if let Some(replication) = &node.replication {
                let cleanup =
                    task.unless_cancelled(replication.range_movements.cleanup(&tables, &task));
                bytes_freed = cleanup.await.ok_or(AdminError::CleanupCancelled)??;
            }
            // Another corrupt file fails the cleanup, if it has data to remove.
            node.maintenance.check_none_skipped(&|file| {
                file.is_unreadable && tables.iter().any(|table| table.id == file.table)
            })?;
            Ok(CleanupReport { bytes_freed })
        })
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        writeln!(out, "Freed {}", format_size(report.bytes_freed))
    }
}

#[derive(Debug, clap::Subcommand)]
enum OperationAction {
    /// Retry an operation at once and follow it until it finishes
    Resume(ResumeOperation),
    /// Abort an operation; the steps that have changed ownership remain
    Abort(AbortOperation),
}

fn parse_weight(text: &str) -> Result<f64, &'static str> {
    let weight = text.parse::<f64>().ok().filter(|weight| weight.is_finite());
    weight.ok_or("expected a number, such as 0.5 or 2")
}

fn write_operations(out: Out<'_>, operations: Vec<OperationStatus>) -> io::Result<()> {
    if operations.is_empty() {
        return writeln!(out, "There are no topology operations");
    }
    let mut columns = Columns::new(&operations);
    columns.add("ID", &|status| status.id.to_string());
    columns.add("Kind", &|status| status.kind.clone());
    columns.add("Subject", &|status| status.subject.clone());
    columns.add("Phase", &|status| {
        format!("{}{}", status.phase, if status.forced { " (forced)" } else { "" })
    });
    columns.add("Progress", &format_progress);
    columns.write(out)?;
    for status in &operations {
        if let Some(reason) = &status.waiting {
            writeln!(out, "Operation {} is waiting: {reason}", status.id)?;
        }
    }
    Ok(())
}

fn format_progress(status: &OperationStatus) -> String {
    let mut parts = Vec::new();
    if let Some((owned, target)) = status.tokens {
        parts.push(format!("tokens {owned} -> {target}"));
    }
    if status.ranges_total > 0 {
        let scope = if status.tokens.is_some() { " of this step" } else { "" };
        parts.push(format!("{}/{} ranges{scope}", status.ranges_completed, status.ranges_total));
        let received = format_size(status.bytes);
        parts.push(match status.bytes_total {
            Some(total) => format!("{received} of about {}", format_size(total)),
            None => received,
        });
    }
    if let Some(seconds) = status.remaining_seconds {
        parts.push(format!("{} left", format_remaining(seconds as f64)));
    }
    if parts.is_empty() {
        return "-".to_owned();
    }
    parts.join(", ")
}

fn write_removal_status(out: Out<'_>, removals: Vec<OperationStatus>) -> io::Result<()> {
    if removals.is_empty() {
        return writeln!(out, "RemovalStatus: No removals in progress.");
    }
    writeln!(out, "RemovalStatus: Removing {} node(s).", removals.len())?;
    write_operations(out, removals)
}
