//! Leader election. A member runs a pre-vote before it increments its term, and members deny votes
//! while they have recent contact with a leader.

use std::time::Duration;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::invariant;

use super::{Entry, Message, Progress, Raft, Role};

impl Raft {
    /// Starts a pre-vote or an election.
    pub(super) fn campaign(&mut self, pre_vote: bool, now: Duration) {
        debug_assert_ne!(self.role, Role::Leader, "a leader does not campaign");
        debug_assert!(
            pre_vote || self.role == Role::PreCandidate,
            "an election follows a pre-vote"
        );
        self.leader = None;
        if self.log.last_entry() < self.vote_floor.last_entry {
            return;
        }
        if self.hard_state.term < self.vote_floor.term {
            self.become_follower(self.vote_floor.term, None, now);
        }
        self.role = if pre_vote { Role::PreCandidate } else { Role::Candidate };
        if !pre_vote {
            self.vote_for_self(self.term() + 1);
        }
        let term = self.hard_state.term + u64::from(pre_vote);
        debug_assert!(term > self.vote_floor.term, "no campaign in a term whose vote may be lost");
        self.votes_granted.clear();
        self.votes_granted.insert(self.id);
        let (last_log_term, last_log_index) = self.log.last_entry();
        let request = Message::RequestVote { pre_vote, term, last_log_index, last_log_term };
        let other_voters = self.config().voters.iter().filter(|voter| **voter != self.id);
        let requests: Vec<_> = other_voters.map(|voter| (*voter, request.clone())).collect();
        self.outbox.extend(requests);
        self.count_votes(now);
    }

    fn count_votes(&mut self, now: Duration) {
        if !self.config().is_majority(&self.votes_granted) {
            return;
        }
        match self.role {
            Role::PreCandidate => self.campaign(false, now),
            Role::Candidate => {
                invariant!(
                    self.votes_granted.len() >= self.config().majority(),
                    "a leader is elected by a majority"
                );
                self.become_leader(now);
                // Append a no-op: entries from earlier terms commit only through an entry of the
                // current term.
                let index = self.log.last_index() + 1;
                let term = self.hard_state.term;
                let payload = Bytes::new();
                self.log.push(Entry { index, term, wall_micros: 0, config: None, payload });
                self.broadcast_append(now);
            }
            Role::Follower | Role::Leader => {}
        }
    }

    pub(super) fn become_leader(&mut self, now: Duration) {
        self.role = Role::Leader;
        self.leader = Some(self.id);
        self.votes_granted.clear();
        self.peers.clear();
        self.deadline = now + 2 * self.timeouts.election;
        self.sync_peers_with_config(now);
    }

    /// Updates the set of replication targets to match the current configuration.
    pub(super) fn sync_peers_with_config(&mut self, now: Duration) {
        debug_assert_eq!(self.role, Role::Leader, "only a leader tracks its peers");
        let config = self.config().clone();
        self.peers.retain(|id, _| config.voters.contains(id) || config.learners.contains(id));
        let next_index = self.log.last_index() + 1;
        for id in config.members().filter(|id| **id != self.id) {
            self.peers.entry(*id).or_insert(Progress {
                next_index,
                match_index: 0,
                in_flight_until: None,
                last_response: now,
                next_heartbeat: now,
                sent_commit_index: 0,
                snapshot_offset: None,
            });
        }
    }

    /// Steps down if a majority has not responded within two election timeouts.
    pub(super) fn check_quorum(&mut self, now: Duration) {
        debug_assert_eq!(self.role, Role::Leader, "only a leader checks its quorum");
        self.deadline = now + self.timeouts.election;
        let is_active = |peer: &&HostId| {
            let is_recent =
                |progress: &Progress| progress.last_response + 2 * self.timeouts.election > now;
            **peer == self.id || self.peers.get(*peer).is_some_and(is_recent)
        };
        let active_voters = self.config().voters.iter().filter(is_active).count();
        if active_voters < self.config().majority() && self.config().voters.contains(&self.id) {
            self.become_follower(self.hard_state.term, None, now);
        }
    }

    pub(super) fn handle_request_vote(
        &mut self,
        from: HostId,
        pre_vote: bool,
        term: u64,
        candidate_last_entry: (u64, u64),
        now: Duration,
    ) -> Message {
        let is_recent = |contact_time| contact_time + self.timeouts.election > now;
        let recent_contact = self.last_leader_contact.is_some_and(is_recent);
        let has_leader = recent_contact || (self.role == Role::Leader && !self.is_sole_voter());
        let is_up_to_date = candidate_last_entry >= self.log.last_entry()
            && candidate_last_entry >= self.vote_floor.last_entry
            && term > self.vote_floor.term;
        if pre_vote {
            let granted = term > self.hard_state.term && !has_leader && is_up_to_date;
            let term = if granted { term } else { self.hard_state.term };
            return Message::RequestVoteResponse { pre_vote, term, granted };
        }
        if term > self.hard_state.term && !has_leader {
            self.become_follower(term, None, now);
        }
        let can_vote = self.hard_state.voted_for.is_none_or(|candidate| candidate == from);
        let granted = term == self.hard_state.term && can_vote && is_up_to_date;
        if granted {
            debug_assert!(
                from == self.id || matches!(self.role, Role::Follower | Role::PreCandidate),
                "a candidate or leader has no vote left for another member"
            );
            invariant!(
                candidate_last_entry.0 >= self.log.last_term(),
                "a vote never goes to a log that ends in an earlier term"
            );
            self.hard_state_dirty |= self.hard_state.voted_for.is_none();
            self.hard_state.voted_for = Some(from);
            self.reset_election_timer(now);
        }
        Message::RequestVoteResponse { pre_vote, term: self.hard_state.term, granted }
    }

    pub(super) fn handle_vote_response(
        &mut self,
        from: HostId,
        pre_vote: bool,
        term: u64,
        granted: bool,
        now: Duration,
    ) {
        if !granted {
            if term > self.hard_state.term {
                self.become_follower(term, None, now);
            }
            return;
        }
        let expected = match self.role {
            Role::PreCandidate => (true, self.hard_state.term + 1),
            Role::Candidate => (false, self.hard_state.term),
            Role::Follower | Role::Leader => return,
        };
        if (pre_vote, term) == expected {
            self.votes_granted.insert(from);
            self.count_votes(now);
        }
    }
}
