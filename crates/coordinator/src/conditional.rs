//! Conditional writes (IF) of a partition that is on one node alone: that node decides them, one at a
//! time, and whoever else is asked passes the client's request on to it ([`Verb::Conditional`]):
//!
//! ```text
//! u8 version (1) | u64 LE metadata version that the node was chosen by | u32 LE keyspace | i64 LE token |
//! u8 the client's version of the native protocol | u8 opcode, QUERY or BATCH |
//! u16 LE bytes of a name | the keyspace in use, UTF-8 | the request's body, without prepared statements
//! ```
//!
//! The answer is what the client gets: a frame of its version of the protocol.
//!
//! While a partition moves to another node nobody may decide: two nodes would, each by what it has.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    Consistency, ErrorKind, FrameHeader, Opcode, Progress, ProtocolVersion, ResponseBody,
    WriteType, decode_response,
};
use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{KeyspaceId, Token};

use super::failure;
use super::level::Needs;
use super::placement::ReplicaNode;
use super::replica::{catch_up, old_ring};
use super::requests::Coordinator;
use super::write::{CATCH_UP_TIMEOUT, TRIES, may_have_begun};
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, Incoming, Request, RequestError, Verb};

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 25;

/// A client's request of conditional writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionalRequest {
    /// The keyspace of its partition.
    pub keyspace: KeyspaceId,
    /// The token of its partition.
    pub token: Token,
    /// What the client speaks.
    pub protocol: ProtocolVersion,
    /// QUERY or BATCH.
    pub opcode: Opcode,
    /// The keyspace of names that have none.
    pub keyspace_in_use: String,
    /// The body, in the client's version.
    pub body: Bytes,
}

impl ConditionalRequest {
    fn encode(&self, placed_at: u64) -> Bytes {
        let name = self.keyspace_in_use.as_bytes();
        let mut payload = BytesMut::with_capacity(HEAD_BYTES + name.len() + self.body.len());
        payload.put_u8(VERSION);
        payload.put_u64_le(placed_at);
        payload.put_u32_le(self.keyspace.0);
        payload.put_i64_le(self.token.0);
        payload.put_u8(self.protocol.number());
        payload.put_u8(self.opcode as u8);
        // Names of keyspaces have at most 48 bytes.
        payload.put_u16_le(name.len() as u16);
        payload.put_slice(name);
        payload.put_slice(&self.body);
        payload.freeze()
    }

    /// The request, and the metadata version that its node was chosen by.
    fn decode(payload: &Bytes) -> std::result::Result<(ConditionalRequest, u64), CodecError> {
        let mut reader = Reader::new(payload);
        let unknown = reader.error("conditional request of version 1");
        if reader.u8()? != VERSION {
            return Err(unknown);
        }
        let placed_at = reader.u64_le()?;
        let keyspace = KeyspaceId(reader.u32_le()?);
        let token = Token(reader.i64_le()?);
        let protocol = ProtocolVersion::from_number(reader.u8()?).ok_or(unknown)?;
        let opcode = Opcode::from_byte(reader.u8()?).ok_or(unknown)?;
        let name_bytes = reader.u16_le()?.into();
        let name = std::str::from_utf8(reader.bytes(name_bytes)?).map_err(|_| unknown)?;
        let keyspace_in_use = name.to_owned();
        let body = payload.slice(payload.len() - reader.remaining()..);
        let request =
            ConditionalRequest { keyspace, token, protocol, opcode, keyspace_in_use, body };
        Ok((request, placed_at))
    }
}

impl Coordinator {
    /// Whether this node decides conditional writes of that partition, since it alone has it.
    ///
    /// # Errors
    /// The keyspace is to have more than one replica.
    pub fn decides(&self, keyspace: KeyspaceId, name: &str, token: Token) -> Result<bool> {
        let state = self.metadata.state();
        let placement = self.placement(&state, keyspace)?;
        let factor = placement.factor();
        if factor > 1 {
            return Err(Error::invalid(format!(
                "Conditional updates with a replication factor above 1 are not supported by \
                 Helenus: keyspace {name} has {factor} replicas"
            )));
        }
        Ok(placement.is_here(token))
    }

    /// The longest request that [`Self::decide_elsewhere`] takes, in bytes.
    pub fn conditional_bytes_max(&self) -> usize {
        self.peers().map_or(0, |peers| peers.internode.limits().message_bytes_max)
    }

    /// Whether all partitions of a keyspace are on this node alone.
    ///
    /// # Errors
    /// There is no such keyspace any more.
    pub fn has_all(&self, keyspace: KeyspaceId) -> Result<bool> {
        Ok(self.placement(&self.metadata.state(), keyspace)?.is_alone())
    }

    /// Has a request decided by the node that has its partition; gives that node's answer. `level` is the
    /// serial one, which errors name; the client writes at `written_at`.
    pub fn decide_elsewhere(
        self: &Arc<Self>,
        request: ConditionalRequest,
        level: Consistency,
        written_at: Consistency,
    ) -> BoxFuture<'static, Result<ResponseBody>> {
        let coordinator = self.clone();
        Box::pin(async move {
            for _ in 0..TRIES {
                let state = coordinator.metadata.state();
                let node = coordinator.who_decides(&state, &request, [level, written_at])?;
                let payload = request.encode(state.needed_version());
                let error = match coordinator.ask_to_decide(&node, payload).await {
                    Ok(answer) => {
                        let makes_no_sense = || uncertain("its answer makes no sense", level);
                        return decode(&answer, request.protocol).ok_or_else(makes_no_sense);
                    }
                    Err(error) => error,
                };
                if !is_outdated(&error) {
                    return Err(refused(&error, level));
                }
                // One of the two has not heard of what the other one knows.
                coordinator.metadata.reached(state.version + 1, CATCH_UP_TIMEOUT).await;
            }
            Err(Error::overloaded("the partition's node does not take conditions now; try again"))
        })
    }

    fn who_decides(
        &self,
        state: &Arc<ClusterState>,
        request: &ConditionalRequest,
        levels: [Consistency; 2],
    ) -> Result<ReplicaNode> {
        let [level, written_at] = levels;
        let placement = self.placement(state, request.keyspace)?;
        let replicas = placement.replicas(request.token.0);
        let number = match (&*replicas.natural, &*replicas.pending) {
            ([number], []) => number,
            ([], []) => return Err(unavailable(level, "no node has the partition")),
            _ => return Err(unavailable(level, "the partition is moving to another node")),
        };
        match placement.node(*number) {
            Some(node) if node.is_self => {
                Err(Error::overloaded("the partition has just come to this node; try again"))
            }
            Some(node)
                if !node.is_near
                    && (level == Consistency::LocalSerial
                        || matches!(placement.needs(written_at), Needs::Near(_))) =>
            {
                Err(unavailable(level, "the partition is in another data centre"))
            }
            Some(node) if self.is_member_up(&node.host_id) => Ok(node.clone()),
            _ => Err(unavailable(level, "the node that has the partition is down")),
        }
    }

    async fn ask_to_decide(
        &self,
        node: &ReplicaNode,
        payload: Bytes,
    ) -> std::result::Result<Bytes, RequestError> {
        let Some(peers) = self.peers() else { return Err(RequestError::Stopped) };
        let deadline = peers.internode.deadline(self.timeouts.write);
        let request = Request { verb: Verb::Conditional, payload, deadline, trace: None };
        peers.internode.request(&node.target, request).await
    }

    /// Takes another node's request of conditional writes, if this node is to decide it.
    ///
    /// # Errors
    /// It cannot be read, or one of the two nodes has not heard of a change of the ring.
    pub async fn take_conditional(
        &self,
        message: &Incoming,
    ) -> std::result::Result<ConditionalRequest, Failure> {
        let malformed = |error: CodecError| Failure::new(failure::MALFORMED, error.to_string());
        let (request, placed_at) =
            ConditionalRequest::decode(&message.payload).map_err(malformed)?;
        let left = message.deadline.saturating_sub(self.clock.monotonic());
        // Who has asked is to hear of it while there is time for another try.
        catch_up(&self.metadata, placed_at, left / 2).await?;
        let placement = self.placement(&self.metadata.state(), request.keyspace);
        if placement.is_ok_and(|placement| placement.is_here(request.token)) {
            return Ok(request);
        }
        Err(old_ring(placed_at, self.metadata.ring_version()))
    }
}

fn decode(answer: &[u8], version: ProtocolVersion) -> Option<ResponseBody> {
    let (header, body) = FrameHeader::parse(answer).zip(answer.get(HEADER_BYTES..))?;
    decode_response(version, header.flags, Opcode::from_byte(header.opcode)?, body).ok()
}

/// Whether the request is to be planned again.
fn is_outdated(error: &RequestError) -> bool {
    let is_outdated = |code| matches!(code, failure::OLD_RING | failure::BEHIND);
    matches!(error, RequestError::Failed(failed) if is_outdated(failed.code))
}

/// What may have been carried out.
fn uncertain(why: &str, consistency: Consistency) -> Error {
    may_have_begun(why, WriteType::Cas, Progress { consistency, received: 0, block_for: 1 })
}

fn unavailable(consistency: Consistency, why: &str) -> Error {
    let kind = ErrorKind::Unavailable { consistency, required: 1, alive: 0 };
    Error::new(kind, format!("Cannot achieve consistency level {consistency}: {why}"))
}

/// What a client is told of a request that the partition's node has not answered: only of what has
/// certainly not begun that nothing was done.
fn refused(error: &RequestError, level: Consistency) -> Error {
    let why = error.to_string();
    match error {
        RequestError::TooLarge { .. } => Error::invalid(format!(
            "Conditional updates cannot be passed on to the node that has the partition: {why}"
        )),
        RequestError::Unreachable { sent: false, .. } | RequestError::QueueFull => {
            unavailable(level, &why)
        }
        RequestError::Failed(failed) => match failed.code {
            failure::STARTING | failure::STOPPING | Failure::NOT_A_MEMBER => {
                unavailable(level, &why)
            }
            Failure::UNKNOWN_VERB | failure::MALFORMED => Error::invalid(format!(
                "Conditional updates are supported here through the node that has the partition \
                 alone, as long as the two have different versions: {why}"
            )),
            _ => uncertain(&why, level),
        },
        // When this node stops, what has left may have been carried out.
        RequestError::Unreachable { sent: true, .. }
        | RequestError::Stopped
        | RequestError::Timeout => uncertain(&why, level),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_arrive_as_they_were_sent() {
        let request = ConditionalRequest {
            keyspace: KeyspaceId(7),
            token: Token(-5),
            protocol: ProtocolVersion::V4,
            opcode: Opcode::Batch,
            keyspace_in_use: "ks".to_owned(),
            body: Bytes::from_static(b"body"),
        };
        let payload = request.encode(9);
        assert_eq!(payload.len(), HEAD_BYTES + 2 + 4);
        assert_eq!(ConditionalRequest::decode(&payload).unwrap(), (request, 9));
        for end in 0..HEAD_BYTES + 2 {
            assert!(ConditionalRequest::decode(&payload.slice(..end)).is_err(), "cut at {end}");
        }
        for (at, byte) in [(0, 2), (21, 9), (22, 99), (25, 0xFF)] {
            let mut wrong = payload.to_vec();
            wrong[at] = byte;
            assert!(ConditionalRequest::decode(&wrong.into()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn only_what_was_not_begun_is_said_to_be_undone() {
        let failed = |code| RequestError::Failed(Failure::new(code, "why"));
        let unreachable = |sent| RequestError::Unreachable { why: "gone".into(), sent };
        let told = |error| *refused(&error, Consistency::Serial).kind;
        for error in [failed(failure::STOPPING), unreachable(false), RequestError::QueueFull] {
            assert!(matches!(told(error), ErrorKind::Unavailable { alive: 0, .. }));
        }
        let stopped = RequestError::Stopped;
        for error in [failed(failure::ENGINE), stopped, unreachable(true), RequestError::Timeout] {
            let told = told(error);
            assert!(matches!(told, ErrorKind::WriteTimeout { write_type: WriteType::Cas, .. }));
        }
    }
}
