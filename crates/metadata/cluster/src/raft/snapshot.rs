//! Log compaction, and the transfer of a snapshot to a follower whose next entry was compacted.
//!
//! The leader sends the bytes of its last compaction, so a transfer encodes nothing. Each chunk acts
//! as a heartbeat, and each response gives the follower's offset, from which the leader continues.
//! A transfer starts over if the follower restarts, the term changes or the leader compacts again.

use std::time::Duration;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::invariant;

use super::{Log, Message, Raft, Snapshot, SnapshotChunk};

/// How a member sends and accepts snapshots.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotOptions {
    /// Maximum size of a chunk's data. Not zero.
    pub chunk_bytes: usize,
    /// Decides whether a received snapshot may be persisted. If not, it is requested again.
    pub is_valid: fn(&Snapshot) -> bool,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        SnapshotOptions { chunk_bytes: usize::MAX, is_valid: |_| true }
    }
}

/// The received prefix of a snapshot.
#[derive(Default)]
pub(super) struct IncomingSnapshot {
    /// The leader's term and the snapshot's index. Another leader's bytes may differ.
    id: (u64, u64),
    bytes: Vec<u8>,
}

impl Raft {
    /// Sets the options, and the snapshot that the restored log follows.
    #[must_use]
    pub fn with_snapshot(mut self, snapshot: Option<Snapshot>, options: SnapshotOptions) -> Raft {
        debug_assert_eq!(
            snapshot.as_ref().map_or(0, |snapshot| snapshot.index),
            self.log.base_index(),
            "a restored log follows its snapshot"
        );
        self.snapshot = snapshot;
        self.snapshot_options = options;
        self
    }

    /// Returns the index of the latest snapshot, or 0.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }

    /// Discards the entries in `snapshot`, which must be committed, durable and newer than the last.
    ///
    /// Entries since the last snapshot that a responsive follower lacks are kept until the next one.
    pub fn compact(&mut self, snapshot: Snapshot, now: Duration) {
        let previous_index = self.snapshot_index();
        debug_assert!(previous_index < snapshot.index && snapshot.index <= self.commit_index);
        invariant!(snapshot.index <= self.persisted_index, "only durable entries are compacted");
        debug_assert_eq!(
            self.log.term_at(snapshot.index),
            Some(snapshot.term),
            "a snapshot has the term of its last entry"
        );
        debug_assert_eq!(
            self.log.config_at(snapshot.index),
            &snapshot.config,
            "a snapshot has the configuration at its last entry"
        );
        let mut index = snapshot.index;
        for peer in self.peers.values_mut() {
            peer.snapshot_offset = None;
            let is_responsive = now < peer.last_response + 2 * self.timeouts.learner_heartbeat;
            if is_responsive && peer.match_index >= previous_index {
                index = index.min(peer.match_index);
            }
        }
        self.log.compact(index);
        debug_assert!(
            self.log.base_index() >= previous_index,
            "at most one generation is retained"
        );
        self.snapshot = Some(snapshot);
    }

    /// Sends the chunk at `offset`, or asks for the offset if it is unknown.
    pub(super) fn send_chunk(&mut self, to: HostId, offset: Option<u64>) {
        let Some(snapshot) = &self.snapshot else {
            debug_assert!(false, "a compacted log has a snapshot");
            return;
        };
        let total_bytes = snapshot.state.len() as u64;
        let start = offset.unwrap_or(0).min(total_bytes);
        let mut data = Bytes::new();
        if offset.is_some() {
            data = snapshot.state.slice(start as usize..);
            data.truncate(self.snapshot_options.chunk_bytes);
        }
        debug_assert!(
            offset.is_none() || start == total_bytes || !data.is_empty(),
            "every chunk advances the transfer"
        );
        let chunk = SnapshotChunk {
            index: snapshot.index,
            term: snapshot.term,
            config: snapshot.config.clone(),
            total_bytes,
            offset: start,
            data,
        };
        self.outbox.push((to, Message::InstallSnapshot { term: self.hard_state.term, chunk }));
    }

    pub(super) fn handle_install_snapshot(
        &mut self,
        from: HostId,
        term: u64,
        chunk: SnapshotChunk,
        now: Duration,
    ) -> Message {
        if !self.accept_leader(from, term, now) {
            return self.append_response(false, self.commit_index);
        }
        let index = chunk.index;
        if self.log.term_at(index) == Some(chunk.term) {
            // The log already covers the snapshot. Keep it, since later entries may have been
            // acknowledged.
            self.commit_index = self.commit_index.max(index);
        } else if index > self.commit_index {
            let snapshot = self.incoming_snapshot.add(term, chunk);
            let Some(snapshot) = snapshot.filter(self.snapshot_options.is_valid) else {
                let incoming = &self.incoming_snapshot;
                let offset = if incoming.id == (term, index) { incoming.bytes.len() } else { 0 };
                return Message::InstallSnapshotResponse { term, index, offset: offset as u64 };
            };
            debug_assert_eq!(
                snapshot.index, index,
                "the chunks belong to the acknowledged snapshot"
            );
            self.log = Log::new(index, snapshot.term, snapshot.config.clone());
            self.commit_index = index;
            self.persisted_index = index;
            self.snapshot = Some(snapshot.clone());
            self.unpersisted_snapshot = Some(snapshot);
        }
        debug_assert!(index <= self.commit_index, "an acknowledged snapshot is committed");
        Message::AppendEntriesResponse { term, success: true, index }
    }

    pub(super) fn handle_snapshot_response(
        &mut self,
        from: HostId,
        term: u64,
        index: u64,
        offset: u64,
        now: Duration,
    ) {
        if term != self.hard_state.term || index != self.snapshot_index() {
            return;
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.last_response = now;
        let previous_offset = peer.snapshot_offset.replace(offset);
        // Without progress, wait for the retransmission timer. Otherwise one duplicate would
        // double all later chunks.
        if previous_offset < Some(offset) {
            peer.in_flight_until = None;
            self.send_append(from, now);
        }
    }
}

impl IncomingSnapshot {
    /// Appends `chunk` if it is the next one, and returns the snapshot once it is complete.
    fn add(&mut self, leader_term: u64, chunk: SnapshotChunk) -> Option<Snapshot> {
        let SnapshotChunk { index, term, config, total_bytes, offset, data } = chunk;
        let id = (leader_term, index);
        if id > self.id {
            *self = IncomingSnapshot { id, bytes: Vec::new() };
        }
        if id != self.id || offset != self.bytes.len() as u64 {
            return None;
        }
        let remaining_bytes = total_bytes.checked_sub(offset + data.len() as u64)?;
        self.bytes.extend_from_slice(&data);
        if remaining_bytes > 0 {
            return None;
        }
        debug_assert_eq!(
            self.bytes.len() as u64,
            total_bytes,
            "a snapshot is installed only when complete"
        );
        let state = std::mem::take(&mut self.bytes).into_boxed_slice().into();
        Some(Snapshot { index, term, config, state })
    }
}
