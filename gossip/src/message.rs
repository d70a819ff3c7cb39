//! The SYN, ACK and ACK2 messages and their encoding. docs/format/gossip.md has an annotated
//! example.
//!
//! ```text
//! "HG" | u8 version 1 | u32 CRC-32 of all that follows
//!      | u8 kind: 1 SYN, 2 ACK, 3 ACK2
//!      | u8 flags: 01 SHADOW, 02 COMPLETE
//!      | varint length, cluster name (UTF-8, 1 to 255 bytes)
//!      | 16 bytes cluster id, zero if the sender belongs to no cluster yet
//!      | 16 bytes host id of the sender | varint generation of the sender
//!      | varint exchange id
//! SYN  | 16 bytes window start | 16 bytes window end | digests
//! ACK  | digests (requests) | deltas
//! ACK2 | deltas
//!
//! digests      varint count, then for each:
//!              16 bytes host id | zigzag generation - sender's | varint version
//! deltas       varint count, then for each:
//!              16 bytes host id | zigzag generation - sender's | varint base version
//!              | varint heartbeat - base version, 0 if the heartbeat is absent
//!              | varint count of entries, then for each:
//!                u8 key | varint version - previous version (base version, for the first)
//!                | varint length, value (at most 1024 bytes)
//! ```
//!
//! A SYN's digests are unique, sorted by host id and within the window. A delta is non-empty, with
//! ascending versions and unique keys. A message is at most 1 MiB. Any violation rejects the whole
//! message. A decoded message uses at most 24 times its encoded size in memory (for a list of empty
//! values), and typically twice.

mod decode;

use std::sync::Arc;

use helenus_platform::checksum::crc32;
use helenus_platform::codec::{Put, varint_len};

use crate::delta::{EndpointDelta, generation_len};
use crate::digest::{DigestWindow, GossipDigest};
use crate::id::{ClusterId, Generation, HostId};

/// Maximum message size, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a cluster name, in bytes.
pub const CLUSTER_NAME_BYTES_MAX: usize = 255;

pub(crate) const MAGIC: [u8; 2] = *b"HG";
pub(crate) const VERSION: u8 = 1;
/// Magic, version and checksum.
pub(crate) const PREFIX_BYTES: usize = 7;
/// The sender is in a shadow round and must not be treated as a member.
pub(crate) const FLAG_SHADOW: u8 = 1;
/// No delta was omitted or truncated to fit the size limit.
pub(crate) const FLAG_COMPLETE: u8 = 2;
pub(crate) const KIND_SYN: u8 = 1;
pub(crate) const KIND_ACK: u8 = 2;
pub(crate) const KIND_ACK2: u8 = 3;
/// Maximum encoded size of a count.
const COUNT_BYTES: usize = 4;

/// A gossip message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The name of the sender's cluster.
    pub cluster_name: Arc<str>,
    /// The sender's cluster, if it belongs to one.
    pub cluster_id: Option<ClusterId>,
    /// The sender's host id.
    pub host: HostId,
    /// The sender's generation.
    pub generation: Generation,
    /// Chosen by the initiator of the exchange and echoed in responses.
    pub exchange_id: u64,
    /// Set in a shadow round SYN and in the ACK that responds to it.
    pub shadow: bool,
    /// The message body.
    pub body: Body,
}

/// The body of a gossip message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Starts an exchange with the sender's digests.
    Syn {
        /// The host ids that the digests cover.
        window: DigestWindow,
        /// The sender's digests, sorted by host id.
        digests: Arc<[GossipDigest]>,
    },
    /// Responds to a SYN.
    Ack {
        /// The sender's digests of the nodes for which the initiator has newer state.
        requests: Vec<GossipDigest>,
        /// The states that the initiator lacks.
        deltas: Vec<EndpointDelta>,
        /// Whether all deltas fit within the size limit.
        complete: bool,
    },
    /// Responds to the requests in an ACK.
    Ack2 {
        /// The requested states.
        deltas: Vec<EndpointDelta>,
    },
}

impl Message {
    /// Returns the encoded size of the header.
    pub(crate) fn header_len(&self) -> usize {
        let name_len = self.cluster_name.len();
        PREFIX_BYTES
            + 2
            + varint_len(name_len as u64)
            + name_len
            + 32
            + varint_len(self.generation.0)
            + varint_len(self.exchange_id)
    }

    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut payload = Vec::new();
        let (kind, complete) = match self.body {
            Body::Syn { .. } => (KIND_SYN, false),
            Body::Ack { complete, .. } => (KIND_ACK, complete),
            Body::Ack2 { .. } => (KIND_ACK2, false),
        };
        payload.put_u8(kind);
        payload.put_u8(
            if self.shadow { FLAG_SHADOW } else { 0 } | if complete { FLAG_COMPLETE } else { 0 },
        );
        payload.put_bytes_varint(self.cluster_name.as_bytes());
        payload.put_u128_be(self.cluster_id.map_or(0, |id| id.as_u128()));
        payload.put_u128_be(self.host.as_u128());
        payload.put_varint(self.generation.0);
        payload.put_varint(self.exchange_id);
        match &self.body {
            Body::Syn { window, digests } => {
                payload.put_u128_be(window.start.as_u128());
                payload.put_u128_be(window.end.as_u128());
                put_digests(digests, self.generation, &mut payload);
            }
            Body::Ack { requests, deltas, .. } => {
                put_digests(requests, self.generation, &mut payload);
                put_deltas(deltas, self.generation, &mut payload);
            }
            Body::Ack2 { deltas } => put_deltas(deltas, self.generation, &mut payload),
        }
        out.put_bytes(&MAGIC);
        out.put_u8(VERSION);
        out.put_u32_be(crc32(&payload));
        out.put_bytes(&payload);
    }
}

/// Returns the encoded size of `digest` in a message whose sender has generation
/// `sender_generation`.
pub(crate) fn digest_len(digest: &GossipDigest, sender_generation: Generation) -> usize {
    16 + generation_len(digest.generation, sender_generation) + varint_len(digest.version)
}

fn put_digests(digests: &[GossipDigest], sender_generation: Generation, out: &mut Vec<u8>) {
    out.put_varint(digests.len() as u64);
    for digest in digests {
        out.put_u128_be(digest.host.as_u128());
        out.put_zigzag(digest.generation.0.wrapping_sub(sender_generation.0) as i64);
        out.put_varint(digest.version);
    }
}

pub(crate) fn put_deltas(
    deltas: &[EndpointDelta],
    sender_generation: Generation,
    out: &mut Vec<u8>,
) {
    out.put_varint(deltas.len() as u64);
    for delta in deltas {
        out.put_u128_be(delta.host.as_u128());
        out.put_zigzag(delta.generation.0.wrapping_sub(sender_generation.0) as i64);
        out.put_varint(delta.base_version);
        out.put_varint(delta.heartbeat.saturating_sub(delta.base_version));
        out.put_varint(delta.entries.len() as u64);
        let mut version = delta.base_version;
        for entry in &delta.entries {
            out.put_u8(entry.key.0);
            out.put_varint(entry.version.saturating_sub(version));
            out.put_bytes_varint(&entry.value);
            version = entry.version;
        }
    }
}

/// The bytes remaining for a message body under construction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageBudget(usize);

impl MessageBudget {
    /// Returns the budget for the lists of `message`, which must still be empty.
    pub(crate) fn for_message(message: &Message, message_bytes_max: usize) -> MessageBudget {
        // Two counts and a window.
        MessageBudget(message_bytes_max.saturating_sub(message.header_len() + 2 * COUNT_BYTES + 32))
    }

    pub(crate) fn remaining(self) -> usize {
        self.0
    }

    /// Deducts `bytes` if they are available, and returns whether they were.
    pub(crate) fn try_take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.0;
        if fits {
            self.0 -= bytes;
        }
        fits
    }
}

#[cfg(test)]
mod tests;
