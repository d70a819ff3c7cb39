//! Node-local cluster metadata service: holds the replicated state and commits changes to it
//! (principle D6 in docs/decisions/0001-design-principles.md).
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
//! maintenance (maintenance.rs)  task: local member record, voter set
//! ```
//!
//! DDL takes precedence over all other changes, on its own node and on the leader (turns.rs).
//!
//! The metadata is read-only until [`Metadata::start`].

mod apply;
mod batch;
mod finalize;
mod join;
mod maintenance;
mod propose;
mod raft_driver;
mod recovery;
mod relay;
mod replace;
mod rollback;
mod scale_down;
mod shared;
mod survey;
mod transactions;
mod turns;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::channel;
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_platform::signal::Signal;
use helenus_schema::Schema;
use parking_lot::Mutex;

use self::apply::ApplyWorker;
use self::batch::Batch;
use self::propose::{AGREEMENT_TIMEOUT, Agreement, COMMIT_TIMEOUT, Proposer};
use self::raft_driver::RaftDriver;
use self::shared::{Inner, Input, Lane, Result};
use super::change::{Change, ProposalId, encode_payload};
use super::error::{MembershipError, MetadataError};
use super::feature_level::RequiredLevel;
use super::members::{Member, MemberState, Members};
use super::metadata_log::MetadataLog;
use super::operation_plan::transition_member;
use super::raft::{Entry, HardState, Message, Role, Snapshot};
use super::state::{ClusterState, schema_changes};
use super::transport::{Proposal, Request, RequestBody, Response};
use super::write_barrier::{Generation, WriteBarrier};
use crate::state::history::History;

pub use self::finalize::Finalization;
pub use self::join::{JoinResponse, join};
pub use self::propose::ChangeOutcome;
pub use self::scale_down::request_scale_down;
pub use self::shared::{Applier, MetadataContext, RaftStatus, UnappliedChanges};
pub use super::transport::JoinRequest;

const INBOX_CAPACITY: usize = 1024;
/// An impaired member queues no more Raft messages than this, since each may hold large entries.
const IMPAIRED_INBOX_LEN_MAX: usize = 16;

/// A node's handle to the cluster metadata; see the module documentation.
pub struct Metadata {
    inner: Arc<Inner>,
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
    /// Initializes a cluster whose only member is `initial_member`, at that member's feature level.
    /// `dir` must exist. If `disk` has a keyring, the cluster starts with a data key. The first log
    /// entry also has `initial_changes`.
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
        initial_changes: &[Change],
    ) -> Result<Self> {
        let host_id = initial_member.host_id;
        let initial_member = Member { voter: true, ..initial_member };
        let config = Members::default().with_member(initial_member.clone()).raft_config();
        let level = initial_member.feature_level;
        let mut changes = vec![Change::PutMember(initial_member), RequiredLevel::new(level).into()];
        changes.extend_from_slice(initial_changes);
        if let Some(keyring) = disk.keyring() {
            changes.extend(crate::state::encryption::initial_changes(host_id, keyring));
        }
        let entry = Entry {
            index: 1,
            term: 1,
            wall_micros: clock.wall_micros(),
            config: Some(Arc::new(config)),
            payload: encode_payload(&ProposalId(cluster_id.0), &changes).into(),
        };
        let vote = HardState { term: 1, voted_for: Some(host_id) };
        MetadataLog::create(disk.as_ref(), dir, cluster_id, None, &vote, &[entry])?;
        Self::open(disk, clock, dir, cluster_id, host_id, 1, level)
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
        Self::open(disk, clock, dir, cluster_id, host_id, 0, u32::MAX)
    }

    /// Opens the metadata in `dir`, whose log must extend at least to `committed_epoch`.
    ///
    /// # Errors
    ///
    /// Fails if a file is corrupt or has an unsupported format version. The error names the file.
    /// Also fails if the feature level exceeds `supported_level`. No file is changed in these cases.
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        cluster_id: ClusterId,
        host_id: HostId,
        committed_epoch: u64,
        supported_level: u32,
    ) -> Result<Self> {
        let (log, mut recovered) = MetadataLog::read(disk, dir, cluster_id, committed_epoch)?;
        let (log_path, snapshot_path) = log.paths();
        let with_path =
            |path: &Path, source| MetadataError::Replay { path: path.to_owned(), source };
        let mut state = match &recovered.snapshot {
            Some(snapshot) => ClusterState::decode(&snapshot.state, snapshot.index)
                .map_err(|error| with_path(&snapshot_path, error))?,
            None => ClusterState::empty(),
        };
        let voters = &recovered.log.config().voters;
        if voters.len() == 1 && voters.contains(&host_id) {
            recovered.commit_index = recovered.log.last_index();
        }
        let history = History::default();
        let mut unapplied_changes = Vec::new();
        for entry in recovered.log.entries_from(state.epoch + 1) {
            if entry.index > recovered.commit_index {
                break;
            }
            let (new_state, changes) =
                state.apply_entry(entry).map_err(|error| with_path(&log_path, error))?;
            history.record(&state, entry, &changes);
            let old_state = std::mem::replace(&mut state, new_state);
            let schema_delta = schema_changes(&changes);
            if entry.index > committed_epoch && !schema_delta.is_empty() {
                unapplied_changes.push((old_state, schema_delta));
            }
        }
        state.required_level().check(supported_level).map_err(MetadataError::UnsupportedLevel)?;
        let log = log.recover()?;
        let raft_status = RaftStatus { role: Role::Follower, term: 0, leader: None };
        let state = Arc::new(state);
        Ok(Self {
            inner: Arc::new(Inner {
                cluster_id,
                host_id,
                clock,
                context: OnceLock::new(),
                failure: OnceLock::new(),
                local_writes: WriteBarrier::new(state.clone()),
                state: ArcSwap::new(state),
                raft_status: ArcSwap::from_pointee(raft_status),
                changed: Signal::new(),
                history,
                ddl_lane: Lane::new(),
                background_lane: Lane::new(),
                batch: Batch::new(),
                tasks: OnceLock::new(),
                removal_reported: AtomicBool::new(false),
                log_disk_full: AtomicBool::new(false),
                apply_disk_full: AtomicBool::new(false),
                commit_timeouts: AtomicU64::new(0),
                ack_timeouts: AtomicU64::new(0),
                schema_changed_at: AtomicU64::new(0),
                vote_floor: Mutex::default(),
                address_overrides: Mutex::default(),
                relayed_peers: Mutex::default(),
                recovered_log: Mutex::new(Some((log, recovered))),
                unapplied_changes: Mutex::new(unapplied_changes),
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
        let mut members = Members::default();
        if let Some(member) = state.members.get(&host_id) {
            members = members.with_member(Member { voter: true, ..Member::clone(member) });
        }
        let config = Arc::new(members.raft_config());
        let state = state.with_members(members)?;
        let index = state.epoch;
        let snapshot = Snapshot { index, term: 1, config, state: state.encode() };
        let vote = HardState { term: 1, voted_for: Some(host_id) };
        MetadataLog::create(disk.as_ref(), dir, cluster_id, Some(&snapshot), &vote, &[])?;
        Ok(())
    }

    /// Returns, once, the schema changes that [`Metadata::open`] has replayed beyond its
    /// `committed_epoch`, oldest first. No [`Applier`] sees them.
    pub fn take_unapplied_changes(&self) -> Vec<UnappliedChanges> {
        std::mem::take(&mut *self.inner.unapplied_changes.lock())
    }

    /// Returns the recent changes, for the archive of a backup repository.
    pub fn history(&self) -> &History {
        &self.inner.history
    }

    /// Starts participating in the Raft group, which enables changes. Call at most once.
    pub fn start(&self, context: MetadataContext) {
        let inner = &self.inner;
        let Some((log, recovered)) = inner.recovered_log.lock().take() else { return };
        let (sender, inbox) = channel::bounded(INBOX_CAPACITY);
        if inner.context.set((context.clone(), sender.clone())).is_err() {
            return;
        }
        let tasks = inner.tasks.get_or_init(|| Supervisor::nested(context.runtime.clone()));
        let driver = RaftDriver::new(inner.clone(), context.clone(), log, recovered, inbox, sender);
        tasks.spawn_worker("helenus-metadata", driver.run(tasks.clone()));
        let applier = context.applier.clone();
        let worker = ApplyWorker { inner: inner.clone(), applier, tasks: tasks.clone() };
        tasks.spawn_worker("helenus-applier", worker.run());
        let maintenance = Box::pin(maintenance::run(inner.clone()));
        tasks.spawn("metadata maintenance", tasks.cancel_on_stop(maintenance));
    }

    /// Stops participating and waits until all workers and tasks have exited.
    pub async fn stop(&self) {
        self.inner.stop();
        if let Some(tasks) = self.inner.tasks.get() {
            tasks.join().await;
        }
    }

    /// Plans changes against the latest state, commits them on a majority, and waits until this
    /// node and every live member have applied them. An empty plan commits nothing. `plan` is
    /// called again after every conflict.
    ///
    /// A member that is [impaired](Metadata::is_impaired) or does not respond is not waited for, and
    /// is reported as lagging.
    ///
    /// # Errors
    ///
    /// Returns errors from `plan`, and [`MetadataError`]s converted to the same type. After
    /// [`MetadataError::CommitTimeout`] the change may still take effect.
    pub async fn change<E: From<MetadataError> + Send>(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<ChangeOutcome, E> {
        Proposer::new(&self.inner)?.change(plan, COMMIT_TIMEOUT, Agreement::Responsive).await
    }

    /// Like [`Metadata::change`], but waits only until this node has applied the changes.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn commit<E: From<MetadataError> + Send>(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<(), E> {
        Proposer::new(&self.inner)?.commit(COMMIT_TIMEOUT, plan).await.map(drop)
    }

    /// Like [`Metadata::change`] with a custom timeout, for changes that are slow to apply. Waits
    /// for every live member.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn change_with_timeout<E: From<MetadataError> + Send>(
        &self,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<ChangeOutcome, E> {
        Proposer::new(&self.inner)?.change(plan, timeout, Agreement::Live(timeout)).await
    }

    /// Returns the members that confirm having applied `epoch`. This is recorded in their
    /// `IDENTITY` file, so it survives a restart. Takes a few seconds if a member is unresponsive.
    ///
    /// # Errors
    ///
    /// Fails if the metadata service is not running.
    pub async fn applied_by(&self, epoch: u64) -> Result<BTreeSet<HostId>> {
        let hosts = self.state().members.hosts().collect();
        self.applied_among(epoch, &hosts).await
    }

    /// Like [`Metadata::applied_by`], but asks only `hosts`.
    ///
    /// # Errors
    ///
    /// Fails if the metadata service is not running.
    pub async fn applied_among(
        &self,
        epoch: u64,
        hosts: &BTreeSet<HostId>,
    ) -> Result<BTreeSet<HostId>> {
        Ok(Proposer::new(&self.inner)?.applied_by(epoch, hosts).await)
    }

    /// Moves a member to the lifecycle state `state`. First checks `precondition` against the state
    /// that the change is planned on, since other members may change state concurrently.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown or the transition is invalid, or as [`Metadata::change`]
    /// does.
    pub async fn set_member_state_if<E: From<MetadataError> + Send>(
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

    /// Returns the index of the last entry on disk, or after [`Metadata::start`] the applied epoch.
    #[must_use]
    pub fn recovered_index(&self) -> u64 {
        match &*self.inner.recovered_log.lock() {
            Some((_, recovered)) => recovered.log.last_index(),
            None => self.epoch(),
        }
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

    /// Like [`Self::state`], but does not touch the reference count, which all threads share. Do not
    /// hold the result across a wait.
    #[inline]
    pub fn borrow_state(&self) -> impl std::ops::Deref<Target = Arc<ClusterState>> + use<> {
        self.inner.state.load()
    }

    /// Returns the state against which a local write must be checked. It may be about to be
    /// published.
    ///
    /// No later fence of a view or a transactional table is published until the permit is dropped,
    /// so it must not be held across a wait.
    #[inline]
    pub fn write_permit(
        &self,
    ) -> impl std::ops::Deref<Target = Arc<Generation<Arc<ClusterState>>>> + use<> {
        self.inner.local_writes.enter_briefly()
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

    /// Returns this node's rack, once it knows its own record. For a node with a name, that may
    /// differ from the configured one.
    #[must_use]
    pub fn local_rack(&self) -> Option<String> {
        self.state().members.get(&self.host_id()).map(|member| member.rack.clone())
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

    /// Returns whether a stalled or failed disk, or one without reserved space, keeps this node from
    /// applying changes promptly.
    #[must_use]
    pub fn is_impaired(&self) -> bool {
        self.inner.is_impaired()
    }

    /// Returns whether this node lacks the disk space or descriptors to follow the metadata log.
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        self.inner.is_shortage()
    }

    /// Returns the error after which this node applies no changes until it restarts, if any.
    #[must_use]
    pub fn failure(&self) -> Option<&MetadataError> {
        self.inner.failure.get()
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
    pub fn handle(&self, peer: Option<HostId>, request: Request) -> BoxFuture<'static, Response> {
        let inner = self.inner.clone();
        Box::pin(async move { handle_request(&inner, peer, request).await })
    }
}

impl Drop for Metadata {
    fn drop(&mut self) {
        // All other references to `inner` belong to background tasks of this handle.
        self.inner.stop();
    }
}

async fn handle_request(inner: &Inner, peer: Option<HostId>, request: Request) -> Response {
    let local_id = inner.host_id;
    let reject = |reason: &str| Response::Rejected(reason.to_owned());
    let is_relay = request.relay == Some(local_id) && request.to != local_id;
    if !is_relay && request.to != HostId::NIL && request.to != local_id {
        return reject("this address now belongs to a different node");
    }
    let previous_hop = if is_relay { request.from } else { request.relay.unwrap_or(request.from) };
    if peer.is_some_and(|peer| peer != previous_hop) {
        return reject("the sender's host id does not match its connection");
    }
    if request.cluster_id != inner.cluster_id && !request.is_external() {
        return reject("the sender belongs to another cluster");
    }
    let from = request.from;
    inner.update_address(from, request.from_address);
    if inner.state.load().members.has_left(&from) {
        return Response::Left;
    }
    // Fencing closes only the direct connection, and the relay may not know of the fence yet.
    if request.relay.is_some() && inner.state.load().is_fenced(&from) {
        return reject("the sender is fenced");
    }
    if !request.is_external()
        && let Err(error) = check_levels(inner, &request)
    {
        return Response::Rejected(error.to_string());
    }
    if is_relay {
        return relay::forward(inner, request).await.unwrap_or(Response::Unreachable);
    }
    let or_reject = |result: Result<Response>| {
        result.unwrap_or_else(|error| match error {
            MetadataError::UnsupportedLevel(error) => Response::UnsupportedLevel(error),
            error => Response::Rejected(error.to_string()),
        })
    };
    match request.body {
        RequestBody::Join(join) => {
            or_reject(join::register(inner, request.cluster_id, *join).await)
        }
        RequestBody::ScaleDown { target, has_started } => {
            or_reject(scale_down::handle(inner, request.from_address, &target, has_started).await)
        }
        RequestBody::Survey { suspects } => survey::local_report(inner, &suspects).await,
        RequestBody::Recover { lost } => or_reject(recovery::handle_forwarded(inner, &lost).await),
        RequestBody::Raft(message) => handle_raft_message(inner, from, message).await,
        RequestBody::Probe if inner.is_impaired() => Response::Impaired,
        RequestBody::Probe => Response::Applied(inner.state.load().epoch),
        RequestBody::Propose { base, config, payload } => {
            let input = |reply| Input::forwarded(Proposal { base, config, payload }, reply);
            // A stopped driver is not the leader: make the proposer look for the current one.
            inner.call_driver(input).await.unwrap_or(Response::NotLeader(None))
        }
        RequestBody::AwaitEpoch { epoch } => {
            Response::Applied(inner.wait_for_epoch(epoch, AGREEMENT_TIMEOUT).await)
        }
    }
}

fn check_levels(inner: &Inner, request: &Request) -> Result<()> {
    let Some(required) = &request.required_level else { return Ok(()) };
    inner.check_level(required)?;
    if matches!(request.body, RequestBody::Raft(_)) {
        inner.check_not_legacy(required)?;
    }
    Ok(())
}

async fn handle_raft_message(inner: &Inner, from: HostId, message: Message) -> Response {
    let is_backlogged =
        inner.context().is_ok_and(|(_, inbox)| inbox.len() > IMPAIRED_INBOX_LEN_MAX);
    if is_backlogged && inner.is_impaired() {
        return Response::Impaired;
    }
    if let Err(error) = apply::check_decodable(&message) {
        return Response::Rejected(error.to_string());
    }
    let input = |reply| Input::Message { from, message, reply: Some(reply) };
    let Some(Response::Raft(response)) = inner.call_driver(input).await else {
        // The driver has stopped. That is routine, whereas the sender would log a rejection.
        return Response::NotLeader(None);
    };
    if matches!(response, Message::AppendEntriesResponse { success: true, .. })
        && let Some(proposal) = inner.take_unconfirmed_proposal()
    {
        return Response::RaftWithProposal(response, proposal);
    }
    Response::Raft(response)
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
            token_steps: Vec::new(),
            name: None,
        };
        let clock = Arc::new(ManualClock::new(0));
        let metadata = Metadata::create(disk, clock, dir, ClusterId([1; 16]), member, &[]).unwrap();
        let error = block_on(metadata.change::<MetadataError>(|_| Ok(Vec::new()))).unwrap_err();
        assert!(error.to_string().contains("not running"));
    }
}
