//! Raft as an I/O-free state machine. Messages and the time go in; messages and state to persist
//! come out. Randomness is injected, so whole groups run deterministically from a seed.
//!
//! It implements log replication, leader election with pre-vote, leader step-down on quorum loss,
//! single-server membership changes, non-voting learners, and snapshots for followers whose entries
//! were compacted. It omits leader reads and pipelining: each follower has at most one request in
//! flight.
//!
//! # Driving the state machine
//!
//! After every call, the caller durably writes the result of [`Raft::take_unpersisted`], calls
//! [`Raft::on_persisted`], and only then sends messages and responses. A crash therefore never
//! loses state that a peer has observed.
//!
//! # The log index is the epoch
//!
//! A proposal carries its expected last log index (compare-and-append). It is accepted only if it
//! becomes the next entry and all earlier entries are committed. At most one proposal is therefore
//! in flight, and every entry was planned against exactly the preceding state.

mod config;
mod election;
mod log;
mod message;
mod replication;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::invariant;
use helenus_platform::random::Random;

pub use config::Config;
pub use log::{Entry, Log, Snapshot};
pub use message::{ENTRY_BYTES_MAX, Message, SnapshotChunk};
use snapshot::IncomingSnapshot;
pub use snapshot::SnapshotOptions;

/// Raft timeouts and intervals.
#[derive(Clone, Copy, Debug)]
pub struct RaftTimeouts {
    /// Minimum election timeout. A follower campaigns after a random time between this and 1.5
    /// times this without leader contact.
    pub election: Duration,
    /// Heartbeat interval for voters that are caught up.
    pub heartbeat: Duration,
    /// Heartbeat interval for learners that are caught up.
    pub learner_heartbeat: Duration,
    /// Time without a response after which a request is retransmitted.
    pub retransmit: Duration,
}

impl Default for RaftTimeouts {
    fn default() -> Self {
        RaftTimeouts {
            election: Duration::from_millis(1000),
            heartbeat: Duration::from_millis(200),
            learner_heartbeat: Duration::from_millis(1000),
            retransmit: Duration::from_millis(500),
        }
    }
}

/// A member's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Replicates entries from a leader, or waits for one.
    Follower,
    /// Runs a pre-vote, which does not increment the term.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Orders and replicates entries.
    Leader,
}

/// Raft's persistent state other than the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term seen (`currentTerm`).
    pub term: u64,
    /// The candidate that received this member's vote in that term (`votedFor`).
    pub voted_for: Option<HostId>,
}

/// An upper bound for the persistent state that a member has lost. It votes as if it had that state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct VoteFloor {
    /// The member may have voted in any term up to this one.
    pub term: u64,
    /// The term and index of the last entry that it may have acknowledged.
    pub last_entry: (u64, u64),
}

impl VoteFloor {
    /// No bound is known, so the member neither votes nor campaigns.
    pub const ABSTAIN: VoteFloor = VoteFloor { term: u64::MAX, last_entry: (u64::MAX, u64::MAX) };
}

/// State changed since it was last persisted. Write the fields in declaration order.
#[derive(Debug, Default)]
pub struct Unpersisted {
    /// Replaces the log and the applied state.
    pub snapshot: Option<Snapshot>,
    /// Replaces the term and vote.
    pub hard_state: Option<HardState>,
    /// Entries that overwrite the log, starting at the first entry's index.
    pub entries: Vec<Entry>,
}

/// The reason a proposal was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This member is not the leader. Holds the current leader, if known.
    NotLeader(Option<HostId>),
    /// Another entry came first. Replan once this index has been applied.
    Conflict(u64),
    /// The configuration would change by more than one voter.
    MultipleVoterChanges,
}

/// The leader's replication state for one peer.
#[derive(Debug)]
struct Progress {
    next_index: u64,
    /// Highest index known to be replicated on the peer.
    match_index: u64,
    /// Timeout of the request in flight, if any.
    in_flight_until: Option<Duration>,
    last_response: Duration,
    next_heartbeat: Duration,
    /// The commit index last sent to the peer.
    sent_commit_index: u64,
    /// The bytes of the snapshot that the peer has reported since the last failed request.
    snapshot_offset: Option<u64>,
}

/// One member of a Raft group; see the module documentation.
pub struct Raft {
    // Immutable.
    id: HostId,
    timeouts: RaftTimeouts,
    random: Arc<dyn Random>,
    snapshot_options: SnapshotOptions,
    // Persistent state.
    /// Covers at least the entries that precede `log`.
    snapshot: Option<Snapshot>,
    hard_state: HardState,
    log: Log,
    // Persistence tracking.
    hard_state_dirty: bool,
    unpersisted_snapshot: Option<Snapshot>,
    /// Highest durable log index.
    persisted_index: u64,
    // Volatile state.
    commit_index: u64,
    role: Role,
    leader: Option<HostId>,
    is_impaired: bool,
    votes_granted: BTreeSet<HostId>,
    vote_floor: VoteFloor,
    peers: BTreeMap<HostId, Progress>,
    last_leader_contact: Option<Duration>,
    /// The election timeout, or on a leader the time of the next quorum check.
    deadline: Duration,
    outbox: Vec<(HostId, Message)>,
    incoming_snapshot: IncomingSnapshot,
}

impl Raft {
    /// Restores a member from its persisted hard state, log and known commit index.
    ///
    /// A sole voter becomes leader immediately in a new term, and its whole log is committed
    /// because it is a majority on its own. The new term is persisted with its first entry.
    pub fn new(
        id: HostId,
        timeouts: RaftTimeouts,
        random: Arc<dyn Random>,
        hard_state: HardState,
        log: Log,
        commit_index: u64,
        now: Duration,
    ) -> Raft {
        let persisted_index = log.last_index();
        let commit_index = commit_index.clamp(log.base_index(), persisted_index);
        let mut raft = Raft {
            id,
            timeouts,
            random,
            hard_state,
            log,
            hard_state_dirty: false,
            unpersisted_snapshot: None,
            persisted_index,
            commit_index,
            role: Role::Follower,
            leader: None,
            is_impaired: false,
            votes_granted: BTreeSet::new(),
            vote_floor: VoteFloor::default(),
            peers: BTreeMap::new(),
            last_leader_contact: None,
            deadline: Duration::ZERO,
            outbox: Vec::new(),
            snapshot_options: SnapshotOptions::default(),
            snapshot: None,
            incoming_snapshot: IncomingSnapshot::default(),
        };
        raft.reset_election_timer(now);
        if raft.is_sole_voter() {
            raft.vote_for_self(raft.term() + 1);
            raft.commit_index = persisted_index;
            raft.become_leader(now);
        }
        raft
    }

    /// Returns the current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.hard_state.term
    }

    /// Returns the current term and vote.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the current leader, if known.
    pub fn leader(&self) -> Option<HostId> {
        self.leader
    }

    /// Returns the highest index known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.commit_index
    }

    /// Returns the log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the effective configuration: the latest in the log, whether or not it is committed.
    pub fn config(&self) -> &Arc<Config> {
        self.log.config()
    }

    /// Restricts this member's votes, including those for itself.
    pub fn set_vote_floor(&mut self, floor: VoteFloor) {
        self.vote_floor = floor;
    }

    fn vote_for_self(&mut self, term: u64) {
        self.hard_state = HardState { term, voted_for: Some(self.id) };
        self.hard_state_dirty = true;
    }

    fn is_sole_voter(&self) -> bool {
        let voters = &self.config().voters;
        voters.len() == 1 && voters.contains(&self.id)
    }

    /// Returns whether this member may campaign. A removed voter may do so until its removal
    /// commits, since it may hold the only copy of that entry (Raft thesis, section 4.2.2).
    fn can_campaign(&self) -> bool {
        let is_voter = |config: &Config| config.voters.contains(&self.id);
        is_voter(self.config()) || is_voter(self.log.config_at(self.commit_index))
    }

    /// Appends a proposal that was planned against the state at index `base`, and returns its
    /// index. An accepted proposal may still be overwritten; check the entry that commits at that
    /// index.
    ///
    /// # Errors
    ///
    /// Returns a [`ProposeError`] if the proposal is rejected.
    pub fn propose(
        &mut self,
        base: u64,
        payload: Bytes,
        config: Option<Config>,
        wall_micros: i64,
        now: Duration,
    ) -> Result<u64, ProposeError> {
        if self.role != Role::Leader {
            return Err(ProposeError::NotLeader(self.leader));
        }
        let last_index = self.log.last_index();
        if base != last_index || self.commit_index != last_index {
            return Err(ProposeError::Conflict(last_index));
        }
        if config.as_ref().is_some_and(|config| self.config().voter_difference(config) > 1) {
            return Err(ProposeError::MultipleVoterChanges);
        }
        let config = config.map(Arc::new);
        let term = self.hard_state.term;
        self.log.push(Entry { index: last_index + 1, term, wall_micros, config, payload });
        self.sync_peers_with_config(now);
        self.broadcast_append(now);
        Ok(last_index + 1)
    }

    /// Becomes leader without an election and appends an entry with `config`, in which this member
    /// must be the only voter. Returns the entry's index. `term` is raised above the current term.
    ///
    /// This abandons Raft's guarantees: entries that only other members hold are lost, even if
    /// they were committed. The caller must keep those members out of the group.
    pub fn force_leadership(
        &mut self,
        term: u64,
        payload: Bytes,
        config: Config,
        wall_micros: i64,
        now: Duration,
    ) -> u64 {
        let index = self.log.last_index() + 1;
        let term = term.max(self.hard_state.term + 1);
        self.vote_for_self(term);
        self.log.push(Entry { index, term, wall_micros, config: Some(Arc::new(config)), payload });
        debug_assert!(self.is_sole_voter(), "a forced leader is the only voter");
        self.become_leader(now);
        self.broadcast_append(now);
        index
    }

    /// Handles a message. Send the returned response only after persisting all state.
    pub fn receive(&mut self, from: HostId, message: Message, now: Duration) -> Option<Message> {
        if !message.is_plausible() {
            return None;
        }
        let (old_state, old_commit_index) = (self.hard_state, self.commit_index);
        let response = match message {
            Message::RequestVote { pre_vote, term, last_log_index, last_log_term } => {
                let last_entry = (last_log_term, last_log_index);
                Some(self.handle_request_vote(from, pre_vote, term, last_entry, now))
            }
            Message::RequestVoteResponse { pre_vote, term, granted } => {
                self.handle_vote_response(from, pre_vote, term, granted, now);
                None
            }
            Message::AppendEntries {
                term,
                prev_log_index,
                prev_log_term,
                leader_commit,
                entries,
            } => {
                let prev_entry = (prev_log_index, prev_log_term);
                Some(self.handle_append_entries(
                    from,
                    term,
                    prev_entry,
                    leader_commit,
                    entries,
                    now,
                ))
            }
            Message::AppendEntriesResponse { term, success, index } => {
                self.handle_append_response(from, term, success, index, now);
                None
            }
            Message::InstallSnapshot { term, chunk } => {
                Some(self.handle_install_snapshot(from, term, chunk, now))
            }
            Message::InstallSnapshotResponse { term, index, offset } => {
                self.handle_snapshot_response(from, term, index, offset, now);
                None
            }
        };
        invariant!(self.term() >= old_state.term, "the term never decreases");
        invariant!(
            self.term() > old_state.term
                || old_state.voted_for.is_none()
                || self.hard_state.voted_for == old_state.voted_for,
            "a member votes at most once per term"
        );
        invariant!(
            self.hard_state == old_state || self.hard_state_dirty,
            "a new term or vote is persisted before the response"
        );
        invariant!(self.commit_index >= old_commit_index, "the commit index never decreases");
        response
    }

    /// Records whether this member is unfit to lead. On becoming so, a leader steps down. It still
    /// votes, and campaigns after the others have had their turn, so that this never costs a quorum.
    pub fn set_impaired(&mut self, is_impaired: bool, now: Duration) {
        let was_impaired = std::mem::replace(&mut self.is_impaired, is_impaired);
        if is_impaired && !was_impaired && self.role == Role::Leader && !self.is_sole_voter() {
            self.become_follower(self.hard_state.term, None, now);
        }
    }

    /// Fires due timers: elections, heartbeats, retransmissions and quorum checks.
    pub fn tick(&mut self, now: Duration) {
        if self.role == Role::Leader {
            if now >= self.deadline {
                self.check_quorum(now);
            }
            self.broadcast_append(now);
        } else if now >= self.deadline {
            self.reset_election_timer(now);
            if self.can_campaign() {
                self.campaign(true, now);
            }
        }
    }

    /// Returns when [`Raft::tick`] is next due, or `None` if no timer is pending.
    pub fn next_tick(&self) -> Option<Duration> {
        if self.role != Role::Leader {
            return self.can_campaign().then_some(self.deadline);
        }
        let peer_deadlines =
            self.peers.values().map(|peer| peer.in_flight_until.unwrap_or(peer.next_heartbeat));
        let quorum_check = (!self.is_sole_voter()).then_some(self.deadline);
        peer_deadlines.chain(quorum_check).min()
    }

    /// Takes the state that must be durable before messages are sent.
    pub fn take_unpersisted(&mut self) -> Unpersisted {
        self.check_invariants();
        Unpersisted {
            snapshot: self.unpersisted_snapshot.take(),
            hard_state: std::mem::take(&mut self.hard_state_dirty).then_some(self.hard_state),
            entries: self.log.entries_from(self.persisted_index + 1).to_vec(),
        }
    }

    /// Reports that the result of [`Raft::take_unpersisted`] is durable.
    pub fn on_persisted(&mut self, now: Duration) {
        debug_assert!(!self.hard_state_dirty, "the term and vote were taken for writing");
        debug_assert!(self.unpersisted_snapshot.is_none(), "the snapshot was taken for writing");
        self.persisted_index = self.log.last_index();
        if self.role == Role::Leader {
            self.advance_commit_index(now);
        }
    }

    /// Takes the outgoing messages.
    pub fn take_messages(&mut self) -> Vec<(HostId, Message)> {
        invariant!(!self.hard_state_dirty, "the term and vote are durable before sending");
        invariant!(
            self.persisted_index == self.log.last_index(),
            "the log is durable before sending"
        );
        std::mem::take(&mut self.outbox)
    }

    /// Reports that a request to `peer` failed or timed out.
    pub fn on_request_failed(&mut self, peer: &HostId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.in_flight_until = None;
            peer.snapshot_offset = None;
            peer.next_heartbeat = now + self.timeouts.heartbeat;
        }
    }

    fn reset_election_timer(&mut self, now: Duration) {
        let election_micros =
            u64::try_from(self.timeouts.election.as_micros()).unwrap_or(u64::MAX / 2);
        let jitter = Duration::from_micros(self.random.below((election_micros / 2).max(1)));
        self.deadline = now + self.timeouts.election + jitter;
        if self.is_impaired {
            self.deadline += 2 * self.timeouts.election;
        }
    }

    /// Becomes a follower, adopting `term` if it is newer.
    fn become_follower(&mut self, term: u64, leader: Option<HostId>, now: Duration) {
        invariant!(term >= self.hard_state.term, "a member never follows an earlier term");
        if term > self.hard_state.term {
            self.hard_state = HardState { term, voted_for: None };
            self.hard_state_dirty = true;
            self.leader = None;
            self.incoming_snapshot = IncomingSnapshot::default();
        }
        if leader.is_some() {
            self.leader = leader;
            self.last_leader_contact = Some(now);
        }
        if self.role == Role::Leader && leader.is_none() && self.leader == Some(self.id) {
            self.leader = None;
        }
        self.role = Role::Follower;
        self.votes_granted.clear();
        self.peers.clear();
        self.reset_election_timer(now);
    }

    fn check_invariants(&self) {
        let (base_index, last_index) = (self.log.base_index(), self.log.last_index());
        invariant!(base_index <= self.snapshot_index(), "a snapshot covers compacted entries");
        invariant!(self.snapshot_index() <= self.commit_index, "a snapshot is committed");
        invariant!(self.commit_index <= last_index, "committed entries are never removed");
        debug_assert!(
            (base_index..=last_index).contains(&self.persisted_index),
            "the durable index is within the log"
        );
        debug_assert_eq!(
            self.votes_granted.contains(&self.id),
            matches!(self.role, Role::PreCandidate | Role::Candidate),
            "votes are counted only during a campaign"
        );
        match self.role {
            Role::Leader => {
                debug_assert_eq!(self.leader, Some(self.id), "a term has one leader");
                debug_assert!(!self.peers.contains_key(&self.id), "a leader is not its own peer");
            }
            Role::PreCandidate | Role::Candidate => {
                debug_assert_eq!(
                    self.leader, None,
                    "a member that follows a leader does not campaign"
                );
            }
            Role::Follower => {}
        }
        debug_assert!(
            self.role == Role::Leader || self.peers.is_empty(),
            "replication progress does not outlive the leadership"
        );
        invariant!(
            !matches!(self.role, Role::Candidate | Role::Leader)
                || self.hard_state.voted_for == Some(self.id),
            "a candidate or leader has used its own vote"
        );
    }
}
