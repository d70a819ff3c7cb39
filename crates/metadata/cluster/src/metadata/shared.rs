//! The state that the metadata handle, its workers and its tasks share, and the messages that they
//! send to each other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use async_lock::{Semaphore, SemaphoreGuard};
use helenus_auth::audit::AuditSwitch;
use helenus_auth::config::AuthConfig;
use helenus_gossip::{ClusterId, HostId};
use helenus_internode::Target;
use helenus_platform::channel::{self, Sender};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::{BoxFuture, Runtime, Supervisor};
use helenus_platform::signal::Signal;
use helenus_request::error::Error as ClientError;
use parking_lot::Mutex;

use super::batch::Batch;
use super::turns::{Priority, Ticket};
use crate::config::MetadataConfig;
use crate::error::MetadataError;
use crate::feature_level::RequiredLevel;
use crate::health::Condition;
use crate::legacy::is_legacy_level;
use crate::members::{BASE_LEVEL, Member};
use crate::metadata_log::{
    MetadataLog, MetadataLogError, Recovered, SnapshotWriter, StagedSnapshot,
};
use crate::raft::{Config, Entry, Message, RaftTimeouts, Role, Snapshot, VoteFloor};
use crate::state::ClusterState;
use crate::state::history::History;
use crate::transport::{Liveness, MetadataTransport, Proposal, Response};
use crate::write_barrier::WriteBarrier;

pub(super) type Result<T, E = MetadataError> = std::result::Result<T, E>;

/// Applies the side effects of a change after it commits and before it becomes visible.
pub trait Applier: Send + Sync {
    /// Prepares for `changes`, which were planned against `_old_state`. Runs before the proposal on
    /// the proposing node, and with `_is_committed` before [`Applier::apply`] on every node. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    ///
    /// An error aborts the proposal. Once the changes have committed, they are
    /// [deferred](Applier::defer_preparation) and applied regardless.
    fn prepare<'a>(
        &'a self,
        _old_state: &'a ClusterState,
        _changes: &'a [helenus_schema::Change],
        _is_committed: bool,
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Durably records what is needed to prepare for committed `changes` after they are applied, or
    /// after a restart. Runs if [`Applier::prepare`] has failed, and before a snapshot of the leader
    /// replaces the log that `_old_state` came from. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// The call is repeated until it succeeds.
    fn defer_preparation(
        &self,
        _old_state: &ClusterState,
        _changes: &[helenus_schema::Change],
    ) -> Result<(), ClientError> {
        Ok(())
    }

    /// Applies the transition from `old_state` to `new_state`. Runs on a worker and blocks on disk
    /// I/O.
    ///
    /// # Errors
    ///
    /// After an error the change remains committed and is applied at the next start. The node must
    /// not proceed as if it had been applied.
    fn apply(
        &self,
        old_state: &ClusterState,
        new_state: &ClusterState,
        changes: &[helenus_schema::Change],
    ) -> Result<(), ClientError>;

    /// Returns whether `apply` lacked disk space or descriptors, in which case it is retried.
    fn is_shortage(&self) -> bool {
        false
    }

    /// Returns whether the node rejects writes until it is restarted.
    fn is_drained(&self) -> bool {
        false
    }

    /// Stops the node for good, because it cannot follow the log. Must not block.
    fn stop_node(&self, _reason: String) {}

    /// Called after the new state is published and before its waiters are woken. Must not block.
    fn on_published(&self, _old_state: &ClusterState, _new_state: &ClusterState) {}
}

/// The schema changes of an entry that was committed but not applied before a restart, after the
/// state that preceded them.
pub type UnappliedChanges = (ClusterState, Vec<helenus_schema::Change>);

/// The node services and settings that the metadata service needs to join the Raft group.
#[derive(Clone)]
pub struct MetadataContext {
    /// Runs the workers and tasks.
    pub runtime: Arc<dyn Runtime>,
    /// The source of randomness.
    pub random: Arc<dyn Random>,
    /// Applies committed changes.
    pub applier: Arc<dyn Applier>,
    /// Sends requests to other members.
    pub transport: Arc<dyn MetadataTransport>,
    /// Reports which members are up.
    pub liveness: Arc<dyn Liveness>,
    /// Records requests to scale down.
    pub audit: Arc<AuditSwitch>,
    /// This node's desired member record: addresses, location and feature level. Tokens, state and
    /// voter flag are assigned by the cluster and ignored here.
    pub local_member: Member,
    /// How this node authenticates clients, which it [records](crate::authentication).
    pub auth: AuthConfig,
    /// Raft timeouts.
    pub raft_timeouts: RaftTimeouts,
    /// The sizes of the log and of snapshot chunks.
    pub config: MetadataConfig,
}

/// A node's status in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The node's Raft role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<HostId>,
}

/// An input to the Raft driver.
pub(super) enum Input {
    /// A request to append an entry.
    Propose { proposal: Proposal, ticket: Ticket, reply: Sender<Response> },
    /// A Raft request, or the response to one of ours.
    Message { from: HostId, message: Message, reply: Option<Sender<Response>> },
    /// A request for this member's survey report.
    Report { reached: Vec<HostId>, reply: Sender<Response> },
    /// A request to become the only voter in `term`, if the log still ends at `last_entry`.
    Recover {
        last_entry: (u64, u64),
        term: u64,
        survivors: BTreeSet<HostId>,
        reply: Sender<Response>,
    },
    /// A request to `peer` failed or timed out. There is no `reason` if that only shows it to be down.
    RpcFailed { peer: HostId, reason: Option<String> },
    /// The result of [`ApplyTask::StageSnapshot`].
    SnapshotStaged(Result<StagedSnapshot, MetadataLogError>),
    /// The applier made progress.
    Applied,
    /// The node is stopping.
    Stop,
}

impl Input {
    /// Returns the input for the proposal of another member.
    pub(super) fn forwarded(proposal: Proposal, reply: Sender<Response>) -> Input {
        Input::Propose { ticket: Ticket::from_payload(&proposal.payload), proposal, reply }
    }
}

/// A work item for the applier.
pub(super) enum ApplyTask {
    /// The next committed entry.
    Entry(Entry),
    /// A snapshot that replaces entries the leader has compacted.
    Snapshot(Snapshot),
    /// Such a snapshot, which the driver persists once `is_deferred` is set.
    BeforeSnapshot { snapshot: Snapshot, is_deferred: Arc<AtomicBool> },
    /// A request to write a snapshot of the preceding entry, which has this term and configuration.
    StageSnapshot { term: u64, config: Arc<Config>, writer: SnapshotWriter },
    /// Preparation for a local proposal.
    Prepare {
        old_state: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
        reply: Sender<Result<()>>,
    },
}

/// This node's proposals of one [`Priority`].
pub(super) struct Lane {
    /// Serializes them, since they would conflict with each other. Not an `async_lock::Mutex`, whose
    /// fairness reads the system clock and so breaks simulation.
    permit: Semaphore,
    /// Held by the proposal that is next. Otherwise one that commits without a break would take the
    /// permit again before a waiter wakes up.
    turnstile: Semaphore,
    /// A proposal that the leader has not confirmed. The response to its next heartbeat carries it,
    /// in case the leader can open connections but not accept them.
    pub(super) unconfirmed: Mutex<Option<Proposal>>,
}

impl Lane {
    pub(super) fn new() -> Lane {
        Lane {
            permit: Semaphore::new(1),
            turnstile: Semaphore::new(1),
            unconfirmed: Mutex::default(),
        }
    }

    pub(super) async fn acquire(&self) -> SemaphoreGuard<'_> {
        let _next = self.turnstile.acquire().await;
        self.permit.acquire().await
    }
}

/// State shared by the handle, the Raft driver, the applier and the maintenance task.
pub(super) struct Inner {
    // Immutable after open.
    pub(super) cluster_id: ClusterId,
    pub(super) host_id: HostId,
    pub(super) clock: Arc<dyn Clock>,
    // Set once.
    pub(super) tasks: OnceLock<Supervisor>,
    pub(super) context: OnceLock<(MetadataContext, Sender<Input>)>,
    /// A fatal error. Once set, changes are rejected until the node restarts.
    pub(super) failure: OnceLock<MetadataError>,
    // Internally synchronized.
    pub(super) state: ArcSwap<ClusterState>,
    /// The writes between their check of the fences and becoming readable.
    pub(super) local_writes: WriteBarrier<Arc<ClusterState>>,
    /// Written by the Raft driver.
    pub(super) raft_status: ArcSwap<RaftStatus>,
    /// Notified when a state is published, the Raft status changes, a failure occurs or the node
    /// stops.
    pub(super) changed: Signal,
    pub(super) history: History,
    pub(super) ddl_lane: Lane,
    pub(super) background_lane: Lane,
    pub(super) batch: Batch,
    /// A peer reported that this node has left. The entry that records it is never replicated to
    /// this node.
    pub(super) removal_reported: AtomicBool,
    /// Set while a log write or a committed change, respectively, waits for disk space.
    pub(super) log_disk_full: AtomicBool,
    pub(super) apply_disk_full: AtomicBool,
    pub(super) commit_timeouts: AtomicU64,
    pub(super) ack_timeouts: AtomicU64,
    /// Monotonic time of the last schema change, in milliseconds.
    pub(super) schema_changed_at: AtomicU64,
    // Individually locked.
    /// Read by the Raft driver before each input.
    pub(super) vote_floor: Mutex<VoteFloor>,
    /// Members whose current address differs from the one in the cluster state.
    pub(super) address_overrides: Mutex<BTreeMap<HostId, SocketAddr>>,
    /// Members whose last response came through a relay.
    pub(super) relayed_peers: Mutex<BTreeSet<HostId>>,
    /// Taken by `start`.
    pub(super) recovered_log: Mutex<Option<(MetadataLog, Recovered)>>,
    /// Taken by `take_unapplied_changes`.
    pub(super) unapplied_changes: Mutex<Vec<UnappliedChanges>>,
    pub(super) apply_queue: Mutex<VecDeque<ApplyTask>>,
    pub(super) apply_signal: Signal,
    /// Held while an entry is applied.
    pub(super) apply_lock: Mutex<()>,
}

impl Inner {
    pub(super) fn context(&self) -> Result<&(MetadataContext, Sender<Input>)> {
        if self.is_stopping() {
            return Err(MetadataError::NotRunning);
        }
        self.context.get().ok_or(MetadataError::NotRunning)
    }

    pub(super) fn lane(&self, priority: Priority) -> &Lane {
        match priority {
            Priority::Ddl => &self.ddl_lane,
            Priority::Background => &self.background_lane,
        }
    }

    pub(super) fn take_unconfirmed_proposal(&self) -> Option<Proposal> {
        let ddl = self.ddl_lane.unconfirmed.lock().take();
        ddl.or_else(|| self.background_lane.unconfirmed.lock().take())
    }

    pub(super) fn check_failure(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub(super) fn is_impaired(&self) -> bool {
        let Some((context, _)) = self.context.get() else { return false };
        let conditions = context.liveness.conditions(&self.host_id);
        conditions.contains(Condition::DiskStalled)
            || conditions.contains(Condition::DiskFailed)
            || self.failure.get().is_some()
            || self.is_shortage()
    }

    pub(super) fn is_shortage(&self) -> bool {
        self.log_disk_full.load(Ordering::Relaxed) || self.apply_disk_full.load(Ordering::Relaxed)
    }

    pub(super) fn fail(&self, error: MetadataError) {
        tracing::error!(%error, "metadata failure, rejecting schema changes until restart");
        // Keep the first failure: it is the root cause.
        drop(self.failure.set(error));
        self.changed.notify_all();
    }

    pub(super) fn stop(&self) {
        // Without the log, a later `start` has no effect.
        self.recovered_log.lock().take();
        if let Some(tasks) = self.tasks.get() {
            tasks.stop();
        }
        if let Some((_, inbox)) = self.context.get() {
            // If the inbox is full, the driver wakes up anyway.
            drop(inbox.try_send(Input::Stop));
        }
        self.changed.notify_all();
    }

    /// Queues work for the applier. The queue is bounded by the size of the log.
    pub(super) fn enqueue_apply(&self, task: ApplyTask) {
        self.apply_queue.lock().push_back(task);
        self.apply_signal.notify_all();
    }

    pub(super) fn has_left(&self) -> bool {
        let removal_reported = self.removal_reported.load(Ordering::SeqCst);
        removal_reported || self.state.load().members.has_left(&self.host_id)
    }

    /// Checks whether `reply` reports that this node has left. Once the removal takes effect, the
    /// leader no longer replicates to this node, so it may never see the entry.
    pub(super) fn check_for_removal(&self, reply: &Response) {
        if *reply == Response::Left && !self.removal_reported.swap(true, Ordering::SeqCst) {
            self.changed.notify_all();
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.tasks.get().is_some_and(Supervisor::is_stopping)
    }

    pub(super) async fn wait_for_epoch(&self, epoch: u64, timeout: Duration) -> u64 {
        let is_done = || {
            self.state.load().epoch >= epoch || self.is_stopping() || self.failure.get().is_some()
        };
        if !is_done()
            && let Ok((context, _)) = self.context()
        {
            context.runtime.timeout(timeout, self.changed.wait_until(is_done)).await;
        }
        self.state.load().epoch
    }

    /// Sends an input to the Raft driver, which responds once the result is durable.
    pub(super) async fn call_driver(
        &self,
        input: impl FnOnce(Sender<Response>) -> Input,
    ) -> Option<Response> {
        let (_, inbox) = self.context().ok()?;
        let (sender, mut receiver) = channel::bounded(1);
        inbox.send(input(sender)).await.ok()?;
        receiver.recv().await
    }

    /// Stops the node if its binary does not support a feature level that has been committed.
    pub(super) fn check_level(&self, required: &RequiredLevel) -> Result<()> {
        let Some((context, _)) = self.context.get() else { return Ok(()) };
        let Err(error) = required.check(context.local_member.feature_level) else { return Ok(()) };
        let error = MetadataError::UnsupportedLevel(error);
        context.applier.stop_node(error.to_string());
        Err(error)
    }

    /// Rejects a voter that still serves at a legacy level. A node of this build never reports one,
    /// and a request that was delayed since before the upgrade finds a newer state here.
    ///
    /// A node without metadata has met an old cluster, and stops. Any other has been upgraded, and
    /// the voter is a member that was left out.
    pub(super) fn check_not_legacy(&self, required: &RequiredLevel) -> Result<()> {
        let Some((context, _)) = self.context.get() else { return Ok(()) };
        let level = self.state.load().feature_level;
        if !is_legacy_level(required.level) || level >= BASE_LEVEL {
            return Ok(());
        }
        let error = MetadataError::LegacyCluster(required.level);
        if !is_legacy_level(level) {
            context.applier.stop_node(error.to_string());
        }
        Err(error)
    }

    /// Remembers a member's current address until the log records it. Otherwise a member that
    /// changed address could not be reached to commit that change.
    pub(super) fn update_address(&self, host: HostId, address: SocketAddr) {
        let state = self.state.load();
        let Some(member) = state.members.get(&host) else { return };
        let mut address_overrides = self.address_overrides.lock();
        if member.internode_address == address {
            address_overrides.remove(&host);
        } else {
            address_overrides.insert(host, address);
        }
    }

    /// Returns the member's name for a message, or else its address or its host id.
    pub(super) fn describe_peer(&self, host: &HostId) -> String {
        if let Some(name) = self.state.load().members.get(host).and_then(|m| m.name.clone()) {
            return name;
        }
        self.address_of(host).map_or_else(|| host.to_string(), |to| to.address.to_string())
    }

    pub(super) fn address_of(&self, host: &HostId) -> Option<Target> {
        let override_address = self.address_overrides.lock().get(host).copied();
        let committed_address = || self.state.load().members.get(host).map(|m| m.internode_address);
        let address = override_address.or_else(committed_address)?;
        Some(Target { host_id: Some(*host), address })
    }
}
