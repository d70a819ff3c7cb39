//! The Raft driver: a worker that feeds the Raft state machine and persists its state before
//! sending messages or applying entries. It blocks only on its own disk, including when the disk is
//! full.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::channel::{self, Receiver, Sender};
use helenus_platform::invariant;
use helenus_platform::runtime::Supervisor;

use super::propose::Proposer;
use super::shared::{ApplyTask, Inner, Input, MetadataContext, RaftStatus};
use super::turns::{Ticket, Turns};
use super::{apply, recovery};
use crate::change::{ProposalId, encode_payload};
use crate::error::{MembershipError, MetadataError};
use crate::metadata_log::{MetadataLog, MetadataLogError, Recovered, StagedSnapshot};
use crate::raft::{
    Config, Message, ProposeError, Raft, Role, Snapshot, SnapshotOptions, Unpersisted,
};
use crate::transport::{MemberReport, Proposal, RequestBody, Response};

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Limits compactions while the applier is so far behind that they leave the log large.
const COMPACTION_INTERVAL_MIN: Duration = Duration::from_secs(1);
const COMPACTION_RETRY_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct RaftDriver {
    inner: Arc<Inner>,
    context: MetadataContext,
    raft: Raft,
    log: MetadataLog,
    inbox: Receiver<Input>,
    /// Delivers RPC responses back to `inbox`.
    sender: Sender<Input>,
    /// Index of the last entry passed to the applier.
    last_dispatched: u64,
    /// Inputs received while the disk was full.
    deferred: VecDeque<Input>,
    compaction: Compaction,
    turns: Turns,
    /// The last logged failure of each peer that has not responded since.
    failures: BTreeMap<HostId, String>,
}

/// The progress of log compaction. The applier encodes and writes the snapshot, so that heartbeats
/// continue meanwhile.
enum Compaction {
    /// The next compaction may start at this monotonic time.
    Idle(Duration),
    Staging,
    Staged(Result<StagedSnapshot, MetadataLogError>),
}

impl RaftDriver {
    pub(super) fn new(
        inner: Arc<Inner>,
        context: MetadataContext,
        log: MetadataLog,
        recovered: Recovered,
        inbox: Receiver<Input>,
        sender: Sender<Input>,
    ) -> RaftDriver {
        let Recovered { log: entries, vote, commit_index: commit, snapshot } = recovered;
        let last_dispatched = inner.state.load().epoch;
        let now = inner.clock.monotonic();
        let id = inner.host_id;
        let random = context.random.clone();
        let raft = Raft::new(id, context.raft_timeouts, random, vote, entries, commit, now);
        let chunk_bytes = context.config.chunk_size as usize;
        let options = SnapshotOptions { chunk_bytes, is_valid: apply::is_decodable };
        let raft = raft.with_snapshot(snapshot, options);
        let driver = RaftDriver {
            inner,
            context,
            raft,
            log,
            inbox,
            sender,
            last_dispatched,
            deferred: VecDeque::new(),
            compaction: Compaction::Idle(Duration::ZERO),
            turns: Turns::default(),
            failures: BTreeMap::new(),
        };
        driver.publish_status();
        driver
    }

    pub(super) async fn run(mut self, tasks: Supervisor) {
        while !tasks.is_stopping() {
            let now = self.inner.clock.monotonic();
            let tick_delay = self.raft.next_tick().map(|tick_at| tick_at.saturating_sub(now));
            let input = match (self.deferred.pop_front(), tick_delay) {
                (Some(input), _) => Some(Some(input)),
                (None, Some(tick_delay)) => {
                    self.context.runtime.timeout(tick_delay, self.inbox.recv()).await
                }
                (None, None) => Some(self.inbox.recv().await),
            };
            self.raft.set_vote_floor(*self.inner.vote_floor.lock());
            self.raft.set_impaired(self.inner.is_impaired(), self.inner.clock.monotonic());
            let response = match input {
                None => {
                    self.raft.tick(self.inner.clock.monotonic());
                    None
                }
                Some(None | Some(Input::Stop)) => return,
                Some(Some(input)) => self.handle_input(input),
            };
            let unpersisted = self.raft.take_unpersisted();
            if let Some(snapshot) = &unpersisted.snapshot
                && !self.announce_snapshot(snapshot).await
            {
                self.publish_no_leader();
                return;
            }
            let result = self.persist(&unpersisted).await;
            if let Err(error) = result.and_then(|()| self.advance_compaction()) {
                self.publish_no_leader();
                self.inner.fail(error.into());
                return;
            }
            self.publish_status();
            self.dispatch_committed();
            // The caller may have stopped waiting.
            if let Some((to, response)) = response {
                drop(to.try_send(response));
            }
            for (peer, message) in self.raft.take_messages() {
                self.send_rpc(&tasks, peer, message);
            }
        }
    }

    /// Returns the response, which is sent once all state is persisted, and its recipient.
    fn handle_input(&mut self, input: Input) -> Option<(Sender<Response>, Response)> {
        let now = self.inner.clock.monotonic();
        match input {
            Input::Propose { proposal, ticket, reply } => {
                Some((reply, self.propose(proposal, ticket)))
            }
            Input::Message { from, message, reply } => {
                if reply.is_none() {
                    self.failures.remove(&from);
                }
                reply.zip(self.raft.receive(from, message, now).map(Response::Raft))
            }
            Input::Report { reached, reply } => {
                let term = self.raft.term();
                let config = Config::clone(self.raft.config());
                let last_entry = self.raft.log().last_entry();
                let feature_level = self.context.local_member.feature_level;
                let is_drained = Some(self.context.applier.is_drained());
                let report =
                    MemberReport { term, last_entry, config, reached, feature_level, is_drained };
                Some((reply, Response::Report(report)))
            }
            Input::Recover { last_entry, term, survivors, reply } => {
                let response = match self.recover(last_entry, term, &survivors) {
                    Ok(index) => Response::Accepted(index),
                    Err(error) => Response::Rejected(error.to_string()),
                };
                Some((reply, response))
            }
            Input::SnapshotStaged(result) => {
                debug_assert!(
                    matches!(self.compaction, Compaction::Staging),
                    "one snapshot is staged at a time"
                );
                self.compaction = Compaction::Staged(result);
                None
            }
            Input::RpcFailed { peer, reason } => {
                if let Some(reason) = reason {
                    self.log_failure(peer, reason);
                }
                self.raft.on_request_failed(&peer, now);
                None
            }
            Input::Applied | Input::Stop => None,
        }
    }

    /// Appends a proposal, if it follows the last entry and it is not the turn of another.
    fn propose(&mut self, proposal: Proposal, ticket: Ticket) -> Response {
        let Proposal { base, config, payload } = proposal;
        let now = self.inner.clock.monotonic();
        if self.raft.role() == Role::Leader && !self.turns.request(ticket, now) {
            return Response::Conflict(self.raft.log().last_index());
        }
        let wall_micros = self.inner.clock.wall_micros();
        match self.raft.propose(base, payload, config, wall_micros, now) {
            Ok(index) => {
                self.turns.finish(ticket, now);
                Response::Accepted(index)
            }
            Err(ProposeError::Conflict(last)) => Response::Conflict(last),
            Err(ProposeError::NotLeader(leader)) => Response::NotLeader(leader),
            Err(ProposeError::MultipleVoterChanges) => Response::Rejected(
                "a configuration change may add or remove only one voter".to_owned(),
            ),
        }
    }

    fn log_failure(&mut self, host: HostId, reason: String) {
        if self.failures.get(&host) == Some(&reason) {
            return;
        }
        let peer = self.inner.describe_peer(&host);
        tracing::warn!(%peer, reason, "cannot replicate metadata, retrying");
        self.failures.insert(host, reason);
    }

    /// Appends the entry that makes this member the only voter, and returns its index.
    fn recover(
        &mut self,
        last_entry: (u64, u64),
        term: u64,
        survivors: &BTreeSet<HostId>,
    ) -> Result<u64, MetadataError> {
        // The old group may have committed any entry in this log, so all of them are kept.
        let mut state = self.inner.state.load_full();
        for entry in self.raft.log().entries_from(state.epoch + 1) {
            state = Arc::new(state.apply_entry(entry)?.0);
        }
        if self.raft.log().last_entry() != last_entry || state.epoch != last_entry.1 {
            return Err(MembershipError::RecoveryRaced.into());
        }
        let local_id = self.inner.host_id;
        if state.is_fenced(&local_id) {
            return Err(MetadataError::Left);
        }
        let changes = recovery::plan(&state, local_id, survivors);
        let id = ProposalId(self.context.random.uuid_v4());
        let config = state.with_changes(state.epoch + 1, id, &changes)?.members.raft_config();
        let payload = encode_payload(&id, &changes).into();
        tracing::warn!(term, epoch = state.epoch, "metadata recovery: becoming the only voter");
        let wall_micros = self.inner.clock.wall_micros();
        let now = self.inner.clock.monotonic();
        Ok(self.raft.force_leadership(term, payload, config, wall_micros, now))
    }

    /// Waits until the applier no longer needs the log that `snapshot` replaces. Returns `false` if
    /// it has failed or the node is stopping.
    async fn announce_snapshot(&mut self, snapshot: &Snapshot) -> bool {
        let is_deferred = Arc::new(AtomicBool::new(false));
        self.inner.enqueue_apply(ApplyTask::BeforeSnapshot {
            snapshot: snapshot.clone(),
            is_deferred: is_deferred.clone(),
        });
        let mut backoff = Backoff::new(Duration::from_millis(1), DISK_FULL_RETRY_INTERVAL);
        while !is_deferred.load(Ordering::SeqCst) {
            if self.inner.is_stopping() || self.inner.check_failure().is_err() {
                return false;
            }
            self.pause(backoff.next_delay()).await;
        }
        true
    }

    /// Persists Raft state before any message that depends on it is sent. During a shortage,
    /// this member sends nothing and appears down to its peers.
    async fn persist(&mut self, unpersisted: &Unpersisted) -> Result<(), MetadataLogError> {
        let mut logged = false;
        loop {
            match self.try_persist(unpersisted) {
                Err(error @ MetadataLogError::Shortage { .. }) if !self.inner.is_stopping() => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::warn!(%error, "the metadata log is waiting for disk space or descriptors");
                        self.publish_no_leader();
                        self.inner.log_disk_full.store(true, Ordering::Relaxed);
                    }
                    self.pause(DISK_FULL_RETRY_INTERVAL).await;
                }
                result => {
                    self.inner.log_disk_full.store(false, Ordering::Relaxed);
                    return result;
                }
            }
        }
    }

    /// Waits for the next retry. Requests that expect a response are dropped meanwhile: otherwise
    /// they would occupy their connection's capacity for as long as the disk is full.
    async fn pause(&mut self, duration: Duration) {
        let deadline = self.inner.clock.monotonic() + duration;
        loop {
            let remaining = deadline.saturating_sub(self.inner.clock.monotonic());
            match self.context.runtime.timeout(remaining, self.inbox.recv()).await {
                None | Some(None | Some(Input::Stop)) => return,
                Some(Some(Input::Propose { .. } | Input::Message { reply: Some(_), .. })) => {}
                Some(Some(Input::Report { .. } | Input::Recover { .. })) => {}
                Some(Some(input)) => self.deferred.push_back(input),
            }
        }
    }

    fn try_persist(&mut self, unpersisted: &Unpersisted) -> Result<(), MetadataLogError> {
        let now = self.inner.clock.monotonic();
        if let Some(snapshot) = &unpersisted.snapshot {
            debug_assert!(
                snapshot.index > self.last_dispatched,
                "a snapshot never rolls back the applied state"
            );
            let vote = self.raft.hard_state();
            let commit = self.raft.commit_index();
            self.log.replace(snapshot, &vote, &unpersisted.entries, commit)?;
            self.raft.on_persisted(now);
            let bytes = snapshot.state.len();
            tracing::info!(epoch = snapshot.index, bytes, "received a metadata snapshot");
            self.last_dispatched = snapshot.index;
            self.inner.enqueue_apply(ApplyTask::Snapshot(snapshot.clone()));
        } else if unpersisted.hard_state.is_some() || !unpersisted.entries.is_empty() {
            self.log.save(unpersisted.hard_state.as_ref(), &unpersisted.entries)?;
            self.raft.on_persisted(now);
            // A skipped marker is covered by the next one.
            match self.log.write_marker(self.raft.commit_index()) {
                Err(MetadataLogError::Shortage { .. }) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Starts or completes a compaction. All Raft state must be persisted.
    fn advance_compaction(&mut self) -> Result<(), MetadataLogError> {
        let now = self.inner.clock.monotonic();
        self.compaction = match std::mem::replace(&mut self.compaction, Compaction::Staging) {
            Compaction::Idle(start) if now >= start => self.start_compaction(now),
            Compaction::Staged(result) => match result.and_then(|staged| self.install(staged, now))
            {
                Ok(()) => Compaction::Idle(now + COMPACTION_INTERVAL_MIN),
                Err(error @ MetadataLogError::Shortage { .. }) => {
                    tracing::warn!(%error, "metadata log compaction is postponed");
                    Compaction::Idle(now + COMPACTION_RETRY_INTERVAL)
                }
                Err(error) => return Err(error),
            },
            unchanged => unchanged,
        };
        Ok(())
    }

    fn start_compaction(&self, now: Duration) -> Compaction {
        let index = self.last_dispatched;
        let rotation_epoch = self.inner.state.load().encryption.rotation_epoch;
        let has_retired_keys = rotation_epoch > self.raft.snapshot_index();
        if (has_retired_keys || self.log.needs_compaction(self.context.config.log_size))
            && index > self.raft.snapshot_index()
            && let Some(term) = self.raft.log().term_at(index)
        {
            let config = self.raft.log().config_at(index).clone();
            let writer = self.log.snapshot_writer();
            self.inner.enqueue_apply(ApplyTask::StageSnapshot { term, config, writer });
            return Compaction::Staging;
        }
        Compaction::Idle(now)
    }

    fn install(&mut self, staged: StagedSnapshot, now: Duration) -> Result<(), MetadataLogError> {
        let index = staged.snapshot.index;
        if index <= self.raft.snapshot_index() {
            // The leader has sent a newer snapshot in the meantime.
            return self.log.discard(&staged);
        }
        debug_assert!(
            index <= self.last_dispatched,
            "a staged snapshot holds only dispatched entries"
        );
        let entries = self.raft.log().entries_from(index + 1);
        self.log.install(&staged, &self.raft.hard_state(), entries, self.raft.commit_index())?;
        self.raft.compact(staged.snapshot, now);
        Ok(())
    }

    /// Publishes a leaderless follower status, so that no proposals are routed to this node.
    fn publish_no_leader(&self) {
        let term = self.raft.term();
        let status = RaftStatus { role: Role::Follower, term, leader: None };
        self.inner.raft_status.store(Arc::new(status));
    }

    fn publish_status(&self) {
        let raft = &self.raft;
        let status = RaftStatus { role: raft.role(), term: raft.term(), leader: raft.leader() };
        let previous = **self.inner.raft_status.load();
        if previous == status {
            return;
        }
        // A sole member elects itself at every start.
        if status.leader != previous.leader && raft.log().config().members().count() > 1 {
            match status.leader.map(|leader| self.inner.describe_peer(&leader)) {
                Some(leader) => {
                    tracing::info!(%leader, term = status.term, "metadata leader changed")
                }
                None => tracing::info!(term = status.term, "metadata leader lost"),
            }
        }
        self.inner.raft_status.store(Arc::new(status));
        self.inner.changed.notify_all();
    }

    fn dispatch_committed(&mut self) {
        invariant!(
            self.last_dispatched <= self.raft.commit_index(),
            "only committed entries are applied"
        );
        while self.last_dispatched < self.raft.commit_index() {
            let Some(entry) = self.raft.log().get(self.last_dispatched + 1) else {
                debug_assert!(false, "a committed entry stays in the log until it is dispatched");
                return;
            };
            invariant!(entry.index == self.last_dispatched + 1, "entries are applied in log order");
            self.inner.enqueue_apply(ApplyTask::Entry(entry.clone()));
            self.last_dispatched += 1;
        }
    }

    /// Sends a Raft request and posts its outcome to the inbox.
    fn send_rpc(&mut self, tasks: &Supervisor, peer: HostId, message: Message) {
        if self.inner.address_of(&peer).is_none() {
            // The peer's address is unknown until the entry that adds it is applied.
            self.raft.on_request_failed(&peer, self.inner.clock.monotonic());
            return;
        }
        let mut timeout_reason = None;
        if let Message::InstallSnapshot { chunk, .. } = &message {
            timeout_reason = Some("no response to a snapshot chunk".to_owned());
            if chunk.offset == 0 && !chunk.data.is_empty() {
                let peer = self.inner.describe_peer(&peer);
                let bytes = chunk.total_bytes;
                tracing::info!(%peer, epoch = chunk.index, bytes, "sending a metadata snapshot");
            }
        }
        let sender = self.sender.clone();
        let inner = self.inner.clone();
        let rpc = async move {
            let Some((context, _)) = inner.context.get() else { unreachable!("the driver runs") };
            let proposer = Proposer { inner: &inner, context };
            let reply = proposer.call(peer, RequestBody::Raft(message), RPC_TIMEOUT).await;
            let input = match reply {
                Some(Response::Raft(message)) => {
                    Input::Message { from: peer, message, reply: None }
                }
                Some(Response::RaftWithProposal(message, proposal)) => {
                    drop(sender.try_send(Input::Message { from: peer, message, reply: None }));
                    // The proposer learns the outcome from the log.
                    let (reply, _) = channel::bounded(1);
                    Input::forwarded(proposal, reply)
                }
                Some(Response::Rejected(reason)) => Input::RpcFailed { peer, reason: Some(reason) },
                Some(Response::Impaired) => Input::RpcFailed {
                    peer,
                    reason: Some("its disk is stalled, full or has failed".to_owned()),
                },
                Some(_) => Input::RpcFailed { peer, reason: None },
                None => Input::RpcFailed { peer, reason: timeout_reason },
            };
            // A full inbox drops the response, as the network might.
            drop(sender.try_send(input));
        };
        tasks.spawn_urgent("metadata call", tasks.cancel_on_stop(Box::pin(rpc)));
    }
}
