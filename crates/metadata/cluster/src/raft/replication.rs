//! Log replication: `AppendEntries` and commit index advancement.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_gossip::HostId;

use super::{Entry, Message, Raft, Role};

/// Byte budget for the entries in one message. At least one entry is always sent.
const APPEND_BYTES_MAX: usize = 1 << 20;

impl Raft {
    /// Sends each peer its missing entries, or a heartbeat if one is due.
    pub(super) fn broadcast_append(&mut self, now: Duration) {
        let peers: Vec<HostId> = self.peers.keys().copied().collect();
        for peer in peers {
            self.send_append(peer, now);
        }
    }

    pub(super) fn send_append(&mut self, to: HostId, now: Duration) {
        let is_voter = self.config().voters.contains(&to);
        let Some(peer) = self.peers.get_mut(&to) else { return };
        debug_assert_eq!(self.role, Role::Leader, "only a leader sends entries");
        debug_assert!(
            peer.match_index < peer.next_index,
            "acknowledged entries are not sent again"
        );
        debug_assert!(
            peer.next_index <= self.log.last_index() + 1,
            "a peer is not ahead of its leader"
        );
        if peer.in_flight_until.is_some_and(|until| until > now) {
            return;
        }
        peer.in_flight_until = None;
        let is_behind =
            peer.next_index <= self.log.last_index() || peer.sent_commit_index < self.commit_index;
        if !is_behind && peer.next_heartbeat > now {
            return;
        }
        let interval =
            if is_voter { self.timeouts.heartbeat } else { self.timeouts.learner_heartbeat };
        peer.in_flight_until = Some(now + self.timeouts.retransmit);
        peer.next_heartbeat = now + interval;
        peer.sent_commit_index = self.commit_index;
        let prev_log_index = peer.next_index - 1;
        let Some(prev_log_term) = self.log.term_at(prev_log_index) else {
            debug_assert!(
                prev_log_index < self.log.base_index(),
                "only compaction needs a snapshot"
            );
            let offset = peer.snapshot_offset;
            self.send_chunk(to, offset);
            return;
        };
        let term = self.hard_state.term;
        let leader_commit = self.commit_index;
        let entries = take_batch(self.log.entries_from(prev_log_index + 1));
        debug_assert_eq!(
            entries.first().map(|entry| entry.index),
            (prev_log_index < self.log.last_index()).then_some(prev_log_index + 1),
            "a peer that is behind is sent its next entry"
        );
        let request =
            Message::AppendEntries { term, prev_log_index, prev_log_term, leader_commit, entries };
        self.outbox.push((to, request));
    }

    /// Follows `from` as the leader of `term`. Returns `false` if the term is stale.
    pub(super) fn accept_leader(&mut self, from: HostId, term: u64, now: Duration) -> bool {
        // A term has at most one leader, so reject a second claimant.
        let conflicting_leader =
            self.leader.is_some_and(|leader| leader != from) && term == self.hard_state.term;
        if term < self.hard_state.term || conflicting_leader {
            return false;
        }
        self.become_follower(term, Some(from), now);
        true
    }

    pub(super) fn handle_append_entries(
        &mut self,
        from: HostId,
        term: u64,
        prev_entry: (u64, u64),
        leader_commit: u64,
        entries: Vec<Entry>,
        now: Duration,
    ) -> Message {
        let (prev_log_index, prev_log_term) = prev_entry;
        let mut last_entry = prev_entry;
        let in_order = entries.iter().all(|entry| {
            let follows =
                entry.index == last_entry.0 + 1 && (last_entry.1..=term).contains(&entry.term);
            last_entry = (entry.index, entry.term);
            follows
        });
        if !in_order || !self.accept_leader(from, term, now) {
            return self.append_response(false, self.commit_index);
        }
        // Committed entries are identical on all members, unless the leader's disk was rolled back.
        let contradicts_commit = |(index, term): (u64, u64)| {
            index <= self.commit_index && self.log.term_at(index).is_some_and(|own| own != term)
        };
        if contradicts_commit(prev_entry)
            || entries.iter().any(|entry| contradicts_commit((entry.index, entry.term)))
        {
            return self.append_response(false, self.commit_index.min(prev_log_index));
        }
        let prev_matches = prev_log_index <= self.commit_index
            || self.log.term_at(prev_log_index) == Some(prev_log_term);
        if !prev_matches {
            return self.append_response(false, self.commit_index.min(prev_log_index));
        }
        for entry in entries {
            if entry.index <= self.commit_index || self.log.term_at(entry.index) == Some(entry.term)
            {
                continue;
            }
            self.persisted_index = self.persisted_index.min(entry.index - 1);
            self.log.replace_from(entry);
        }
        debug_assert!(last_entry.0 <= self.log.last_index(), "acknowledged entries are in the log");
        debug_assert!(
            self.log.term_at(last_entry.0).is_none_or(|term| term == last_entry.1),
            "the log matches the leader's up to the acknowledged entry"
        );
        // The log is only known to match the leader's up to the last entry of this request.
        self.commit_index =
            self.commit_index.max(leader_commit.min(last_entry.0).min(self.log.last_index()));
        self.append_response(true, last_entry.0)
    }

    pub(super) fn append_response(&self, success: bool, index: u64) -> Message {
        Message::AppendEntriesResponse { term: self.hard_state.term, success, index }
    }

    pub(super) fn handle_append_response(
        &mut self,
        from: HostId,
        term: u64,
        success: bool,
        index: u64,
        now: Duration,
    ) {
        if term > self.hard_state.term {
            self.become_follower(term, None, now);
            return;
        }
        let last_index = self.log.last_index();
        if self.role != Role::Leader || term < self.hard_state.term {
            return;
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.last_response = now;
        peer.snapshot_offset = None;
        peer.in_flight_until = None;
        if success {
            peer.match_index = peer.match_index.max(index.min(last_index));
            peer.next_index = peer.match_index + 1;
        } else {
            // A follower that was restored from an old disk image has lost acknowledged entries.
            peer.match_index = peer.match_index.min(index);
            peer.next_index = index.min(last_index) + 1;
            peer.sent_commit_index = 0;
        }
        self.advance_commit_index(now);
        self.send_append(from, now);
    }

    /// Commits the highest index persisted on a majority, if that entry is from the current term.
    pub(super) fn advance_commit_index(&mut self, now: Duration) {
        debug_assert_eq!(self.role, Role::Leader, "only a leader counts acknowledgements");
        let config = self.config().clone();
        let mut index = self.log.last_index();
        while index > self.commit_index {
            let has_entry = |id: &HostId| {
                if *id == self.id {
                    self.persisted_index >= index
                } else {
                    self.peers.get(id).is_some_and(|peer| peer.match_index >= index)
                }
            };
            let acks: BTreeSet<HostId> = config.voters.iter().copied().filter(has_entry).collect();
            let has_quorum = config.is_majority(&acks);
            #[cfg(feature = "fault-injection")]
            let has_quorum = has_quorum
                || helenus_platform::fault_injection::InjectedFault::CommitWithoutQuorum
                    .is_active();
            if has_quorum {
                break;
            }
            index -= 1;
        }
        let is_current_term = self.log.term_at(index) == Some(self.hard_state.term);
        if index <= self.commit_index || !(is_current_term || self.is_sole_voter()) {
            return;
        }
        debug_assert!(
            self.is_sole_voter() || self.log.last_term() == self.term(),
            "a leader commits only through an entry of its own term"
        );
        self.commit_index = index;
        self.broadcast_append(now);
        if !config.voters.contains(&self.id) && self.log.config_at(index) == &config {
            // Our removal has committed: step down so that the remaining voters elect a leader.
            self.become_follower(self.hard_state.term, None, now);
        }
    }
}

fn take_batch(entries: &[Entry]) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += 64 + entry.payload.len();
        is_first || bytes <= APPEND_BYTES_MAX
    };
    entries.iter().take_while(fits).cloned().collect()
}
