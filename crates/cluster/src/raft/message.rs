//! Raft RPC messages and their encoding.
//!
//! ```text
//! message:  u8 kind | u64 LE term | body
//!   1 RequestVote             u8 pre-vote | u64 LE last index | u64 LE last term
//!   2 RequestVote response    u8 pre-vote | u8 granted
//!   3 AppendEntries           u64 LE prev index | u64 LE prev term | u64 LE commit |
//!                             varint count | entries
//!   4 AppendEntries response  u8 success | u64 LE index
//!   5 InstallSnapshot         u64 LE index | u64 LE term | config | varint length | state
//! entry:    u64 LE index | u64 LE term | i64 LE wall clock, microseconds |
//!           u8 1 and a config, or 0 | varint length | payload
//! config:   varint count | host ids of voters | varint count | host ids of learners
//! ```
//!
//! Messages are untrusted input: lengths and counts are bounded before use.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use bytes::Bytes;
use helenus_platform::codec::{CodecError, Put, Reader};

use super::{Config, Entry, Snapshot};

/// Maximum payload size of an entry, far above any real one.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a snapshot's state.
pub const STATE_BYTES_MAX: usize = 256 << 20;
/// Far above any real term. Larger values are rejected so that incrementing cannot overflow.
const TERM_MAX: u64 = 1 << 62;
/// Maximum number of entries in one message.
const ENTRIES_MAX: u64 = 65_536;

const REQUEST_VOTE: u8 = 1;
const REQUEST_VOTE_RESPONSE: u8 = 2;
const APPEND_ENTRIES: u8 = 3;
const APPEND_ENTRIES_RESPONSE: u8 = 4;
const INSTALL_SNAPSHOT: u8 = 5;

/// A Raft RPC request or response; the module documentation gives the encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Requests a vote or pre-vote for `term`.
    RequestVote {
        /// Whether this is a pre-vote, which changes no state.
        pre_vote: bool,
        /// The term of the election.
        term: u64,
        /// The index of the candidate's last entry.
        last_log_index: u64,
        /// The term of the candidate's last entry.
        last_log_term: u64,
    },
    /// The response to `RequestVote`.
    RequestVoteResponse {
        /// Whether the request was a pre-vote.
        pre_vote: bool,
        /// The requested term if granted, otherwise the responder's current term.
        term: u64,
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Replicates entries, or acts as a heartbeat if there are none.
    AppendEntries {
        /// The leader's term.
        term: u64,
        /// The index of the entry preceding `entries`.
        prev_log_index: u64,
        /// The term of the entry preceding `entries`.
        prev_log_term: u64,
        /// The leader's commit index.
        leader_commit: u64,
        /// The entries to append.
        entries: Vec<Entry>,
    },
    /// The response to `AppendEntries` or `InstallSnapshot`.
    AppendEntriesResponse {
        /// The responder's current term.
        term: u64,
        /// Whether the follower's log matches the leader's up to `index`.
        success: bool,
        /// The match index on success, otherwise the index after which the leader should retry.
        index: u64,
    },
    /// Sends the leader's state to a follower whose next entry has been compacted.
    InstallSnapshot {
        /// The leader's term.
        term: u64,
        /// The snapshot to install.
        snapshot: Snapshot,
    },
}

impl Message {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::RequestVote { pre_vote, term, last_log_index, last_log_term } => {
                out.put_u8(REQUEST_VOTE);
                out.put_u64_le(*term);
                out.put_u8(u8::from(*pre_vote));
                out.put_u64_le(*last_log_index);
                out.put_u64_le(*last_log_term);
            }
            Message::RequestVoteResponse { pre_vote, term, granted } => {
                out.put_u8(REQUEST_VOTE_RESPONSE);
                out.put_u64_le(*term);
                out.put_u8(u8::from(*pre_vote));
                out.put_u8(u8::from(*granted));
            }
            Message::AppendEntries {
                term,
                prev_log_index,
                prev_log_term,
                leader_commit,
                entries,
            } => {
                out.put_u8(APPEND_ENTRIES);
                out.put_u64_le(*term);
                out.put_u64_le(*prev_log_index);
                out.put_u64_le(*prev_log_term);
                out.put_u64_le(*leader_commit);
                out.put_varint(entries.len() as u64);
                for entry in entries.iter() {
                    entry.encode(out);
                }
            }
            Message::AppendEntriesResponse { term, success, index } => {
                out.put_u8(APPEND_ENTRIES_RESPONSE);
                out.put_u64_le(*term);
                out.put_u8(u8::from(*success));
                out.put_u64_le(*index);
            }
            Message::InstallSnapshot { term, snapshot } => {
                out.put_u8(INSTALL_SNAPSHOT);
                out.put_u64_le(*term);
                out.put_u64_le(snapshot.index);
                out.put_u64_le(snapshot.term);
                snapshot.config.encode(out);
                out.put_bytes_varint(&snapshot.state);
            }
        }
    }

    /// Decodes a message, which must span all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Message, CodecError> {
        let mut reader = Reader::new(bytes);
        let r = &mut reader;
        let unknown_kind = r.error("message kind");
        let kind = r.u8()?;
        let error = r.error("term");
        let term = r.u64_le()?;
        if term > TERM_MAX {
            return Err(error);
        }
        let message = match kind {
            REQUEST_VOTE => Message::RequestVote {
                pre_vote: read_flag(r)?,
                term,
                last_log_index: r.u64_le()?,
                last_log_term: r.u64_le()?,
            },
            REQUEST_VOTE_RESPONSE => Message::RequestVoteResponse {
                pre_vote: read_flag(r)?,
                term,
                granted: read_flag(r)?,
            },
            APPEND_ENTRIES => {
                let prev_log_index = r.u64_le()?;
                let prev_log_term = r.u64_le()?;
                let leader_commit = r.u64_le()?;
                let error = r.error("number of entries");
                let count = r.varint()?;
                if count > ENTRIES_MAX || prev_log_index > u64::MAX - ENTRIES_MAX {
                    return Err(error);
                }
                let entries = (0..count).map(|_| Entry::decode(r)).collect::<Result<_, _>>()?;
                Message::AppendEntries {
                    term,
                    prev_log_index,
                    prev_log_term,
                    leader_commit,
                    entries,
                }
            }
            APPEND_ENTRIES_RESPONSE => {
                Message::AppendEntriesResponse { term, success: read_flag(r)?, index: r.u64_le()? }
            }
            INSTALL_SNAPSHOT => {
                let index = r.u64_le()?;
                let snapshot_term = r.u64_le()?;
                let config = Arc::new(Config::decode(r)?);
                let state = Bytes::copy_from_slice(r.bytes_varint(STATE_BYTES_MAX)?);
                let snapshot = Snapshot { index, term: snapshot_term, config, state };
                Message::InstallSnapshot { term, snapshot }
            }
            _ => return Err(unknown_kind),
        };
        if r.is_empty() { Ok(message) } else { Err(r.error("end of message")) }
    }
}

impl Entry {
    /// Appends the encoded entry to `out`; the module documentation gives the format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.index);
        out.put_u64_le(self.term);
        out.put_i64_le(self.wall_micros);
        match &self.config {
            Some(config) => {
                out.put_u8(1);
                config.encode(out);
            }
            None => out.put_u8(0),
        }
        out.put_bytes_varint(&self.payload);
    }

    /// Decodes an entry written by [`Entry::encode`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<Entry, CodecError> {
        let index = reader.u64_le()?;
        let term = reader.u64_le()?;
        let wall_micros = reader.i64_le()?;
        let config =
            if read_flag(reader)? { Some(Arc::new(Config::decode(reader)?)) } else { None };
        let payload = Bytes::copy_from_slice(reader.bytes_varint(ENTRY_BYTES_MAX)?);
        Ok(Entry { index, term, wall_micros, config, payload })
    }
}

fn read_flag(reader: &mut Reader<'_>) -> Result<bool, CodecError> {
    let error = reader.error("flag");
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(error),
    }
}
