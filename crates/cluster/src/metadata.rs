//! Node-local cluster metadata service: holds the replicated state and commits changes to it
//! (design decision D6).
//!
//! A change planned against a state can be committed only as the entry directly after that state. A
//! single-node cluster commits by syncing its log; with more members, the same log is replicated by
//! Raft.
//!
//! ```text
//! proposer (propose.rs)         plans, proposes to the leader, waits until all have applied it
//!    | inputs
//! driver (raft_driver.rs)       worker: Raft state machine, on-disk log, messaging
//!    | committed entries
//! applier (apply.rs)            worker: applies entries to the engine, publishes the new state
//! maintenance (maintenance.rs)  task: local member record, voter set, feature level
//! ```
//!
//! The metadata is read-only until [`Metadata::start`].

mod apply;
mod join;
mod maintenance;
mod propose;
mod raft_driver;
mod recovery;
mod replace;
mod survey;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use async_lock::Semaphore;
use bytes::Bytes;
use helenus_common::error::Error as ClientError;
use helenus_common::{ClusterId, HostId};
use helenus_platform::channel::{self, Sender};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_platform::signal::Signal;
use helenus_schema::Schema;
use parking_lot::Mutex;

use self::apply::{ApplyTask, ApplyWorker};
use self::propose::{AGREEMENT_TIMEOUT, COMMIT_TIMEOUT, Proposer};
use self::raft_driver::{Input, RaftDriver};
use super::change::{Change, ProposalId, encode_payload};
use super::error::{MembershipError, MetadataError};
use super::members::{FEATURE_LEVEL, Member, MemberState, Members};
use super::metadata_log::{MetadataLog, Recovered};
use super::raft::{Entry, HardState, RaftTimeouts, Role, Snapshot};
use super::state::ClusterState;
use super::transport::{
    Liveness, MemberAddress, MetadataTransport, Request, RequestBody, Response,
};

pub use self::join::{JoinRequest, JoinResponse, join, transition_member};
pub use self::propose::ChangeOutcome;

type Result<T, E = MetadataError> = std::result::Result<T, E>;

const INBOX_CAPACITY: usize = 1024;

/// Applies the side effects of a change after it commits and before it becomes visible.
pub trait Applier: Send + Sync {
    /// Prepares for `changes`, which were planned against `_old_state`. Runs before the proposal on
    /// the proposing node, and before [`Applier::apply`] on other nodes. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// An error aborts the proposal on the proposing node. Other nodes apply the changes
    /// regardless.
    fn prepare(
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

    /// Returns whether `apply` failed because the disk is full, in which case it is retried.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Called after the new state is published and before its waiters are woken. Must not block.
    fn on_published(&self, _old_state: &ClusterState, _new_state: &ClusterState) {}
}

/// The node services and settings that [`Metadata`] needs to participate in the Raft group.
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
    /// This node's desired member record: addresses, location and feature level. Tokens, state and
    /// voter flag are assigned by the cluster and ignored here.
    pub local_member: Member,
    /// Raft timeouts.
    pub raft_timeouts: RaftTimeouts,
}

/// A node's handle to the cluster metadata; see the module documentation.
pub struct Metadata {
    inner: Arc<Inner>,
}

/// State shared by the handle, the Raft driver, the applier and the maintenance task.
struct Inner {
    // Immutable after open.
    cluster_id: ClusterId,
    host_id: HostId,
    clock: Arc<dyn Clock>,
    // Set once.
    context: OnceLock<(MetadataContext, Sender<Input>)>,
    /// A fatal error. Once set, changes are rejected until the node restarts.
    failure: OnceLock<MetadataError>,
    // Internally synchronized.
    state: ArcSwap<ClusterState>,
    /// Written by the Raft driver.
    raft_status: ArcSwap<RaftStatus>,
    /// Notified when a state is published, the Raft status changes, a failure occurs or the node
    /// stops.
    changed: Signal,
    /// Serializes local proposals, which would otherwise conflict with each other. Not an
    /// `async_lock::Mutex`, whose fairness reads the system clock and so breaks simulation.
    proposal_permit: Semaphore,
    stopping: AtomicBool,
    /// A peer reported that this node has left. The entry that records it is never replicated to
    /// this node.
    removal_reported: AtomicBool,
    /// Set while a log write or a committed change, respectively, waits for disk space.
    log_disk_full: AtomicBool,
    apply_disk_full: AtomicBool,
    /// Number of workers and tasks still running.
    live_tasks: AtomicUsize,
    commit_timeouts: AtomicU64,
    ack_timeouts: AtomicU64,
    /// Monotonic time of the last schema change, in milliseconds.
    schema_changed_at: AtomicU64,
    // Individually locked.
    /// Members whose current address differs from the one in the cluster state.
    address_overrides: Mutex<BTreeMap<HostId, SocketAddr>>,
    /// Taken by `start`.
    recovered_log: Mutex<Option<(MetadataLog, Recovered)>>,
    apply_queue: Mutex<VecDeque<ApplyTask>>,
    apply_signal: Signal,
    /// Held while an entry is applied.
    apply_lock: Mutex<()>,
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

/// A snapshot of the metadata service's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataStats {
    /// Messages, proposals and other inputs queued for the Raft driver.
    pub pending: usize,
    /// Local proposals that were not committed in time.
    pub commit_timeouts: u64,
    /// Number of times a live member did not acknowledge a local proposal in time.
    pub ack_timeouts: u64,
}

impl std::fmt::Debug for Metadata {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Metadata").field("epoch", &self.state().epoch).finish()
    }
}

impl Metadata {
    /// Initializes a cluster whose only member is `initial_member`. `dir` must exist.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn create(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        cluster_id: ClusterId,
        initial_member: Member,
    ) -> Result<Self> {
        let host_id = initial_member.host_id;
        let initial_member = Member { voter: true, ..initial_member };
        let config = Members::default().with_member(initial_member.clone()).raft_config();
        let changes = [Change::PutMember(initial_member), Change::FeatureLevel(FEATURE_LEVEL)];
        let entry = Entry {
            index: 1,
            term: 1,
            wall_micros: clock.wall_micros(),
            config: Some(Arc::new(config)),
            payload: encode_payload(&ProposalId(cluster_id.0), &changes).into(),
        };
        let vote = HardState { term: 1, voted_for: Some(host_id) };
        MetadataLog::create(disk.as_ref(), dir, cluster_id, None, &vote, &[entry])?;
        Self::open(disk, clock, dir, cluster_id, host_id, 1)
    }

    /// Creates the empty metadata of a node that was just registered with a cluster. The leader
    /// replicates the log to it.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn create_joining(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        cluster_id: ClusterId,
        host_id: HostId,
    ) -> Result<Self> {
        MetadataLog::create(disk.as_ref(), dir, cluster_id, None, &HardState::default(), &[])?;
        Self::open(disk, clock, dir, cluster_id, host_id, 0)
    }

    /// Opens the metadata in `dir`, whose log must extend at least to `committed_epoch`.
    ///
    /// # Errors
    ///
    /// Fails if a file is corrupt or has an unsupported format version. The error names the file.
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        cluster_id: ClusterId,
        host_id: HostId,
        committed_epoch: u64,
    ) -> Result<Self> {
        let (log, mut recovered) = MetadataLog::open(disk, dir, cluster_id, committed_epoch)?;
        let (log_path, snapshot_path) = log.paths();
        let with_path =
            |path: &Path, source| MetadataError::Replay { path: path.to_owned(), source };
        let mut state = match &recovered.snapshot {
            Some(snapshot) => ClusterState::decode(&snapshot.state, snapshot.index)
                .map_err(|error| with_path(&snapshot_path, error))?,
            None => ClusterState::empty()?,
        };
        let voters = &recovered.log.config().voters;
        if voters.len() == 1 && voters.contains(&host_id) {
            recovered.commit_index = recovered.log.last_index();
        }
        for entry in recovered.log.entries_from(state.epoch + 1) {
            if entry.index > recovered.commit_index {
                break;
            }
            state = state.apply_entry(entry).map_err(|error| with_path(&log_path, error))?.0;
        }
        let raft_status = RaftStatus { role: Role::Follower, term: 0, leader: None };
        Ok(Self {
            inner: Arc::new(Inner {
                cluster_id,
                host_id,
                clock,
                context: OnceLock::new(),
                failure: OnceLock::new(),
                state: ArcSwap::from_pointee(state),
                raft_status: ArcSwap::from_pointee(raft_status),
                changed: Signal::new(),
                proposal_permit: Semaphore::new(1),
                stopping: AtomicBool::new(false),
                removal_reported: AtomicBool::new(false),
                log_disk_full: AtomicBool::new(false),
                apply_disk_full: AtomicBool::new(false),
                live_tasks: AtomicUsize::new(0),
                commit_timeouts: AtomicU64::new(0),
                ack_timeouts: AtomicU64::new(0),
                schema_changed_at: AtomicU64::new(0),
                address_overrides: Mutex::default(),
                recovered_log: Mutex::new(Some((log, recovered))),
                apply_queue: Mutex::default(),
                apply_signal: Signal::new(),
                apply_lock: Mutex::new(()),
            }),
        })
    }

    /// Writes a metadata log that starts at `state`, for a cluster whose only member is `host_id`.
    /// `dir` must exist.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn export(
        state: &ClusterState,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        cluster_id: ClusterId,
        host_id: HostId,
    ) -> Result<()> {
        let local_member = state.members.get(&host_id).map(|member| Member::clone(member));
        let local_member = local_member.map(|member| Member { voter: true, ..member });
        let members =
            local_member.map(|member| Members::default().with_member(member)).unwrap_or_default();
        let config = Arc::new(members.raft_config());
        let state = state.with_members(members)?;
        let index = state.epoch;
        let snapshot = Snapshot { index, term: 1, config, state: state.encode() };
        let vote = HardState { term: 1, voted_for: Some(host_id) };
        MetadataLog::create(disk.as_ref(), dir, cluster_id, Some(&snapshot), &vote, &[])?;
        Ok(())
    }

    /// Starts participating in the Raft group, which enables changes. Call at most once.
    pub fn start(&self, context: MetadataContext) {
        let inner = &self.inner;
        let Some((log, recovered)) = inner.recovered_log.lock().take() else { return };
        let (sender, inbox) = channel::bounded(INBOX_CAPACITY);
        if inner.context.set((context.clone(), sender.clone())).is_err() {
            return;
        }
        let driver = RaftDriver::new(inner.clone(), context.clone(), log, recovered, inbox, sender);
        let runtime = context.runtime.clone();
        inner.live_tasks.fetch_add(3, Ordering::SeqCst);
        runtime.spawn_worker("helenus-metadata", track_task(inner.clone(), driver.run()));
        let applier = ApplyWorker::new(inner.clone(), context.applier.clone()).run();
        runtime.spawn_worker("helenus-applier", track_task(inner.clone(), applier));
        let maintenance = maintenance::run(inner.clone(), context);
        runtime.spawn("metadata maintenance", track_task(inner.clone(), maintenance));
    }

    /// Stops participating and waits until all workers and tasks have exited.
    pub async fn stop(&self) {
        self.inner.stop();
        loop {
            let seen_version = self.inner.changed.version();
            if self.inner.live_tasks.load(Ordering::SeqCst) == 0 {
                return;
            }
            self.inner.changed.changed_since(seen_version).await;
        }
    }

    /// Plans changes against the latest state, commits them on a majority, and waits until this
    /// node and every live member have applied them. An empty plan commits nothing. `plan` is
    /// called again after every conflict.
    ///
    /// # Errors
    ///
    /// Returns errors from `plan`, and [`MetadataError`]s converted to the same type. After
    /// [`MetadataError::CommitTimeout`] the change may still take effect.
    pub async fn change<E: From<MetadataError>>(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<ChangeOutcome, E> {
        let proposer = Proposer::new(&self.inner)?;
        proposer.change(plan, COMMIT_TIMEOUT, AGREEMENT_TIMEOUT).await
    }

    /// Like [`Metadata::change`], but waits only until this node has applied the changes.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn commit<E: From<MetadataError>>(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<(), E> {
        Proposer::new(&self.inner)?.commit(COMMIT_TIMEOUT, plan).await.map(drop)
    }

    /// Like [`Metadata::change`] with a custom timeout, for changes that are slow to apply.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn change_with_timeout<E: From<MetadataError>>(
        &self,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<ChangeOutcome, E> {
        let proposer = Proposer::new(&self.inner)?;
        proposer.change(plan, timeout, timeout).await
    }

    /// Returns the members that confirm having applied `epoch`. This is recorded in their
    /// `IDENTITY` file, so it survives a restart. Takes a few seconds if a member is unresponsive.
    ///
    /// # Errors
    ///
    /// Fails if the metadata service is not running.
    pub async fn applied_by(&self, epoch: u64) -> Result<BTreeSet<HostId>> {
        let proposer = Proposer::new(&self.inner)?;
        Ok(proposer.applied_by(epoch).await)
    }

    /// Moves a member to the lifecycle state `state`.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown or the transition is invalid, or as [`Metadata::change`]
    /// does.
    pub async fn set_member_state(
        &self,
        host: HostId,
        state: MemberState,
    ) -> Result<ChangeOutcome> {
        self.set_member_state_if(host, state, |_| Ok(())).await
    }

    /// Like [`Metadata::set_member_state`], but first checks `precondition` against the state that
    /// the change is planned on, since other members may change state concurrently.
    pub async fn set_member_state_if<E: From<MetadataError>>(
        &self,
        host: HostId,
        state: MemberState,
        precondition: impl Fn(&ClusterState) -> Result<(), E> + Send,
    ) -> Result<ChangeOutcome, E> {
        self.change(move |current| {
            let existing = current.members.get(&host).ok_or(MembershipError::UnknownMember);
            let existing = existing.map_err(MetadataError::from)?;
            if existing.state == state {
                return Ok(Vec::new());
            }
            precondition(current)?;
            let member =
                transition_member(current, existing, state).map_err(MetadataError::from)?;
            Ok(vec![Change::PutMember(member)])
        })
        .await
    }

    /// Restores a Raft group that has permanently lost its majority. The survivor with the most
    /// up-to-date log becomes the only voter, and the members in `lost` are fenced.
    ///
    /// # Errors
    ///
    /// Fails, without any change, if a majority or a member in `lost` is reachable, or if any other
    /// member is not.
    pub async fn recover(&self, lost: &[HostId]) -> Result<ChangeOutcome> {
        recovery::recover(&self.inner, lost).await
    }

    /// Runs `action` on the latest state while no change can be applied.
    pub fn with_apply_paused<T>(&self, action: impl FnOnce(&ClusterState) -> T) -> T {
        let _apply_guard = self.inner.apply_lock.lock();
        action(&self.state())
    }

    /// Returns the latest state that this node has applied.
    #[must_use]
    pub fn state(&self) -> Arc<ClusterState> {
        self.inner.state.load_full()
    }

    /// Returns the epoch of the last change to replica placement. Cheaper than loading the whole
    /// state.
    #[must_use]
    pub fn ring_epoch(&self) -> u64 {
        self.inner.state.load().ring_epoch
    }

    /// Returns the epoch of the latest applied state.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.inner.state.load().epoch
    }

    /// Returns the schema of the latest applied state.
    #[must_use]
    pub fn schema(&self) -> Arc<Schema> {
        self.inner.state.load().schema.clone()
    }

    /// Calls `read` with the latest applied state, without touching its reference count. `read`
    /// must not block.
    #[inline]
    pub fn with_state<T>(&self, read: impl FnOnce(&ClusterState) -> T) -> T {
        read(&self.inner.state.load())
    }

    /// Returns the current roles.
    #[must_use]
    pub fn roles(&self) -> Arc<helenus_auth::Roles> {
        self.inner.state.load().roles.clone()
    }

    /// Returns the cluster id.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id
    }

    /// Returns this node's host id.
    #[must_use]
    pub fn host_id(&self) -> HostId {
        self.inner.host_id
    }

    /// Records that peers have removed this node at the end of its decommission.
    pub fn mark_left(&self) {
        self.inner.check_for_removal(&Response::Left);
    }

    /// Records a live member's address as learned through gossip. Metadata requests use it until
    /// the log catches up, so the group recovers even if every address changes at once.
    pub fn update_address(&self, host: HostId, address: SocketAddr) {
        self.inner.update_address(host, address);
    }

    /// Returns whether this node knows that it has left the cluster.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.inner.has_left()
    }

    /// Returns whether a full disk prevents this node from following the metadata log.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.inner.log_disk_full.load(Ordering::Relaxed)
            || self.inner.apply_disk_full.load(Ordering::Relaxed)
    }

    /// Returns this node's status in the Raft group.
    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        **self.inner.raft_status.load()
    }

    /// Returns a signal that is notified whenever a state is published. Spurious notifications are
    /// possible.
    #[must_use]
    pub fn signal(&self) -> &Signal {
        &self.inner.changed
    }

    /// Waits until this node has applied `epoch` or `timeout` elapses, and returns the applied
    /// epoch. Handlers call this before serving a request that carries an epoch.
    pub async fn wait_for_epoch(&self, epoch: u64, timeout: Duration) -> u64 {
        self.inner.wait_for_epoch(epoch, timeout).await
    }

    /// Returns whether a member last seen at `epoch` has missed a schema change. Returns `false`
    /// until the agreement timeout has passed since the change, because the reported epoch may be
    /// out of date.
    #[must_use]
    pub fn is_schema_behind(&self, epoch: u64) -> bool {
        let inner = &self.inner;
        let changed_at = Duration::from_millis(inner.schema_changed_at.load(Ordering::Relaxed));
        epoch < inner.state.load().schema.epoch
            && inner.clock.monotonic() > changed_at + AGREEMENT_TIMEOUT
    }

    /// Returns the current queue length and the timeout counts since startup.
    #[must_use]
    pub fn stats(&self) -> MetadataStats {
        let inner = &self.inner;
        MetadataStats {
            pending: inner.context.get().map_or(0, |(_, inbox)| inbox.len()),
            commit_timeouts: inner.commit_timeouts.load(Ordering::Relaxed),
            ack_timeouts: inner.ack_timeouts.load(Ordering::Relaxed),
        }
    }

    /// Handles a request from another member. `peer` is the sender's host id as established by the
    /// transport, if known.
    pub fn handle(&self, peer: Option<HostId>, request: Bytes) -> BoxFuture<'static, Bytes> {
        let inner = self.inner.clone();
        Box::pin(async move {
            let reply = match Request::decode(&request) {
                Ok(request) => inner.handle_request(peer, request).await,
                Err(error) => Response::Rejected(format!("malformed metadata request: {error}")),
            };
            reply.encode()
        })
    }
}

impl Drop for Metadata {
    fn drop(&mut self) {
        // All other references to `inner` belong to background tasks of this handle.
        self.inner.stop();
    }
}

impl Inner {
    fn context(&self) -> Result<&(MetadataContext, Sender<Input>)> {
        let stopped = self.stopping.load(Ordering::SeqCst);
        self.context.get().filter(|_| !stopped).ok_or(MetadataError::NotRunning)
    }

    fn check_failure(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    fn fail(&self, error: MetadataError) {
        tracing::error!(%error, "metadata failure, rejecting schema changes until restart");
        // Keep the first failure: it is the root cause.
        drop(self.failure.set(error));
        self.changed.notify_all();
    }

    fn stop(&self) {
        if self.stopping.swap(true, Ordering::SeqCst) {
            return;
        }
        if let Some((_, inbox)) = self.context.get() {
            // If the inbox is full, the driver wakes up anyway.
            drop(inbox.try_send(Input::Stop));
        }
        self.apply_signal.notify_all();
        self.changed.notify_all();
    }

    /// Queues work for the applier. The queue is bounded by the size of the log.
    fn enqueue_apply(&self, task: ApplyTask) {
        self.apply_queue.lock().push_back(task);
        self.apply_signal.notify_all();
    }

    async fn handle_request(&self, peer: Option<HostId>, request: Request) -> Response {
        let local_id = self.host_id;
        let reject = |reason: &str| Response::Rejected(reason.to_owned());
        if request.to != HostId::NIL && request.to != local_id {
            return reject("this address now belongs to a different node");
        }
        if peer.is_some_and(|peer| peer != request.from) {
            return reject("the sender's host id does not match its connection");
        }
        let is_join = matches!(request.body, RequestBody::Join(_));
        if request.cluster_id != self.cluster_id && !is_join {
            return reject("the sender belongs to another cluster");
        }
        let from = request.from;
        self.update_address(from, request.from_address);
        if self.state.load().members.has_left(&from) {
            return Response::Left;
        }
        let or_reject = |result: Result<Response>| {
            result.unwrap_or_else(|error| Response::Rejected(error.to_string()))
        };
        match request.body {
            RequestBody::Join(join) => {
                or_reject(join::register(self, request.cluster_id, join).await)
            }
            RequestBody::Survey { suspects } => survey::local_report(self, &suspects).await,
            RequestBody::Recover { lost } => {
                or_reject(recovery::handle_forwarded(self, &lost).await)
            }
            RequestBody::Raft(message) => {
                if let Err(error) = apply::check_decodable(&message) {
                    return Response::Rejected(error.to_string());
                }
                let input = |reply| Input::Message { from, message, reply: Some(reply) };
                self.call_driver(input)
                    .await
                    .map_or_else(|| reject(&MetadataError::Stopping.to_string()), Response::Raft)
            }
            RequestBody::Propose { base, config, payload } => {
                let input = |reply| Input::Propose { base, config, payload, reply };
                // A stopped driver is not the leader: make the proposer look for the current one.
                self.call_driver(input).await.unwrap_or(Response::NotLeader(None))
            }
            RequestBody::AwaitEpoch { epoch } => {
                Response::Applied(self.wait_for_epoch(epoch, AGREEMENT_TIMEOUT).await)
            }
        }
    }

    fn has_left(&self) -> bool {
        let removal_reported = self.removal_reported.load(Ordering::SeqCst);
        removal_reported || self.state.load().members.has_left(&self.host_id)
    }

    /// Checks whether `reply` reports that this node has left. Once the removal takes effect, the
    /// leader no longer replicates to this node, so it may never see the entry.
    fn check_for_removal(&self, reply: &Response) {
        if *reply == Response::Left && !self.removal_reported.swap(true, Ordering::SeqCst) {
            self.changed.notify_all();
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    async fn wait_for_epoch(&self, epoch: u64, timeout: Duration) -> u64 {
        let deadline = self.clock.monotonic() + timeout;
        loop {
            let seen_version = self.changed.version();
            let now = self.clock.monotonic();
            let applied = self.state.load().epoch;
            let should_stop = self.is_stopping() || self.failure.get().is_some() || now >= deadline;
            if applied >= epoch || should_stop {
                return applied;
            }
            let Ok((context, _)) = self.context() else { return applied };
            let changed = self.changed.changed_since(seen_version);
            context.runtime.timeout(deadline - now, changed).await;
        }
    }

    /// Sends an input to the Raft driver, which responds once the result is durable.
    async fn call_driver<T>(&self, input: impl FnOnce(Sender<T>) -> Input) -> Option<T> {
        let (_, inbox) = self.context().ok()?;
        let (sender, mut receiver) = channel::bounded(1);
        inbox.send(input(sender)).await.ok()?;
        receiver.recv().await
    }

    fn encode_request(&self, context: &MetadataContext, to: HostId, body: RequestBody) -> Bytes {
        let cluster_id = self.cluster_id;
        let from = self.host_id;
        let from_address = context.local_member.internode_address;
        Request { cluster_id, from, from_address, to, body }.encode()
    }

    /// Remembers a member's current address until the log records it. Otherwise a member that
    /// changed address could not be reached to commit that change.
    fn update_address(&self, host: HostId, address: SocketAddr) {
        let state = self.state.load();
        let Some(member) = state.members.get(&host) else { return };
        let mut address_overrides = self.address_overrides.lock();
        if member.internode_address == address {
            address_overrides.remove(&host);
        } else {
            address_overrides.insert(host, address);
        }
    }

    /// Returns the member's address for log messages, or its host id if the address is unknown.
    fn describe_peer(&self, host: &HostId) -> String {
        self.address_of(host).map_or_else(|| host.to_string(), |to| to.address.to_string())
    }

    fn address_of(&self, host: &HostId) -> Option<MemberAddress> {
        let override_address = self.address_overrides.lock().get(host).copied();
        let committed_address = || self.state.load().members.get(host).map(|m| m.internode_address);
        let address = override_address.or_else(committed_address)?;
        Some(MemberAddress { host_id: Some(*host), address })
    }
}

/// Decrements `live_tasks` when a task ends for any reason.
struct TaskGuard(Arc<Inner>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.live_tasks.fetch_sub(1, Ordering::SeqCst);
        self.0.changed.notify_all();
    }
}

fn track_task(
    inner: Arc<Inner>,
    task: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    let guard = TaskGuard(inner);
    Box::pin(async move {
        task.await;
        drop(guard);
    })
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;
    use helenus_platform::disk::MemoryDisk;
    use helenus_platform::runtime::block_on;

    use super::*;

    #[test]
    fn unstarted_service_rejects_changes() {
        let disk = Arc::new(MemoryDisk::new());
        let dir = Path::new("/m");
        disk.create_dir_all(dir).unwrap();
        let member = Member {
            host_id: HostId([1; 16]),
            internode_address: ([10, 0, 0, 1], 7000).into(),
            cql_address: ([10, 0, 0, 1], 9042).into(),
            data_center: "dc".to_owned(),
            rack: "rack".to_owned(),
            tokens: vec![0],
            state: MemberState::Normal,
            feature_level: crate::members::FEATURE_LEVEL,
            voter: true,
            replaces: None,
        };
        let clock = Arc::new(ManualClock::new(0));
        let metadata = Metadata::create(disk, clock, dir, ClusterId([1; 16]), member).unwrap();
        let error = block_on(metadata.change::<MetadataError>(|_| Ok(Vec::new()))).unwrap_err();
        assert!(error.to_string().contains("not running"));
    }
}
