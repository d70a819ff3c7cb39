//! Raft RPC messages.
//!
//! Messages are untrusted input: lengths and counts are bounded before use.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use bytes::Bytes;
use helenus_platform::encoding;
use minicbor::{Decode, Decoder, Encode, decode};

use super::{Config, Entry};

/// Maximum payload size of an entry, far above any real one.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;
/// Far above any real term. Larger values are rejected so that incrementing cannot overflow.
const TERM_MAX: u64 = 1 << 62;
/// Maximum number of entries in one message.
const ENTRIES_MAX: usize = 65_536;
/// The highest index that a full message of entries can follow without overflow.
const PREV_INDEX_MAX: u64 = u64::MAX - ENTRIES_MAX as u64;

/// A Raft RPC request or response.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum Message {
    /// Requests a vote or pre-vote for `term`.
    #[n(0)]
    RequestVote {
        /// Whether this is a pre-vote, which changes no state.
        #[n(0)]
        pre_vote: bool,
        /// The term of the election.
        #[cbor(n(1), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// The index of the candidate's last entry.
        #[n(2)]
        last_log_index: u64,
        /// The term of the candidate's last entry.
        #[n(3)]
        last_log_term: u64,
    },
    /// The response to `RequestVote`.
    #[n(1)]
    RequestVoteResponse {
        /// Whether the request was a pre-vote.
        #[n(0)]
        pre_vote: bool,
        /// The requested term if granted, otherwise the responder's current term.
        #[cbor(n(1), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// Whether the vote was granted.
        #[n(2)]
        granted: bool,
    },
    /// Replicates entries, or acts as a heartbeat if there are none.
    #[n(2)]
    AppendEntries {
        /// The leader's term.
        #[cbor(n(0), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// The index of the entry preceding `entries`.
        #[cbor(n(1), decode_with = "at_most::<PREV_INDEX_MAX>")]
        prev_log_index: u64,
        /// The term of the entry preceding `entries`.
        #[n(2)]
        prev_log_term: u64,
        /// The leader's commit index.
        #[n(3)]
        leader_commit: u64,
        /// The entries to append.
        #[cbor(n(4), decode_with = "encoding::bounded::<ENTRIES_MAX, _>")]
        entries: Vec<Entry>,
    },
    /// The response to `AppendEntries` or to the `InstallSnapshot` that completes a snapshot.
    #[n(3)]
    AppendEntriesResponse {
        /// The responder's current term.
        #[cbor(n(0), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// Whether the follower's log matches the leader's up to `index`.
        #[n(1)]
        success: bool,
        /// The match index on success, otherwise the index after which the leader should retry.
        #[n(2)]
        index: u64,
    },
    /// Sends part of the leader's snapshot to a follower whose next entry has been compacted.
    #[n(4)]
    InstallSnapshot {
        /// The leader's term.
        #[cbor(n(0), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// The part.
        #[n(1)]
        chunk: SnapshotChunk,
    },
    /// The response to `InstallSnapshot` while the snapshot is incomplete.
    #[n(5)]
    InstallSnapshotResponse {
        /// The responder's current term.
        #[cbor(n(0), decode_with = "at_most::<TERM_MAX>")]
        term: u64,
        /// The snapshot's last included index.
        #[n(1)]
        index: u64,
        /// The number of bytes that the follower has.
        #[n(2)]
        offset: u64,
    },
}

/// Consecutive bytes of a [`Snapshot`](super::Snapshot).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotChunk {
    /// The last included index.
    #[cbor(n(0), decode_with = "at_most::<PREV_INDEX_MAX>")]
    pub index: u64,
    /// The last included term.
    #[n(1)]
    pub term: u64,
    /// The configuration at `index`.
    #[cbor(n(2), with = "encoding::arc")]
    pub config: Arc<Config>,
    /// The size of the encoded state.
    #[n(3)]
    pub total_bytes: u64,
    /// The position of `data` in the encoded state.
    #[n(4)]
    pub offset: u64,
    /// Empty if the leader only asks for the follower's offset.
    #[cbor(n(5), with = "encoding::bytes")]
    pub data: Bytes,
}

fn at_most<const MAX: u64>(
    decoder: &mut Decoder<'_>,
    _: &mut impl Sized,
) -> Result<u64, decode::Error> {
    let value = decoder.u64()?;
    if value > MAX {
        return Err(decode::Error::message(format!("{value} exceeds {MAX}")));
    }
    Ok(value)
}

impl Message {
    /// Returns whether a correct member could have sent this. The receiver counts on from its terms and
    /// indexes, which must not wrap around.
    pub(super) fn is_plausible(&self) -> bool {
        const NUMBER_MAX: u64 = i64::MAX.cast_unsigned();
        match self {
            Message::AppendEntries { term, prev_log_index, entries, .. } => {
                let indexes = entries.iter().map(|entry| entry.index);
                indexes.chain([*term, *prev_log_index]).all(|number| number <= NUMBER_MAX)
            }
            Message::InstallSnapshot { term, chunk } => {
                *term <= NUMBER_MAX && chunk.index <= NUMBER_MAX && chunk.term <= *term
            }
            Message::RequestVote { term, .. }
            | Message::RequestVoteResponse { term, .. }
            | Message::AppendEntriesResponse { term, .. }
            | Message::InstallSnapshotResponse { term, .. } => *term <= NUMBER_MAX,
        }
    }
}
