//! Conditional updates (`IF`) on partitions with a single replica.
//!
//! The replica executes them one at a time. Any other coordinator forwards the client's request to
//! it ([`Verb::Conditional`]):
//!
//! ```text
//! u8 version (1) | u64 LE placement epoch | u32 LE keyspace | i64 LE token |
//! u8 client's native protocol version | u8 opcode, QUERY or BATCH |
//! u16 LE name length | session keyspace, UTF-8 | request body, without prepared statements
//! ```
//!
//! The response is a frame in the client's protocol version.
//!
//! Conditional writes are unavailable during a range movement of the partition, because the old and
//! new replica would each evaluate conditions against their own data.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    Consistency, ErrorKind, FrameHeader, Opcode, ProtocolVersion, ResponseBody, ResponseCounts,
    WriteType, decode_response,
};
use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::Budget;
use helenus_storage::model::{KeyspaceId, PartitionKey, Token};

use super::consistency_level::BlockFor;
use super::placement::ReplicaNode;
use super::requests::Coordinator;
use super::selection::ReadSelection;
use super::update::{Update, UpdateParams, UpdateStart};
use super::write::{CATCH_UP_TIMEOUT, REPLAN_ATTEMPTS_MAX, indeterminate_error};
use helenus_cluster::state::ClusterState;
use helenus_common::context::RequestContext;
use helenus_common::error::{Error, Result};
use helenus_internode::{Failure, IncomingMessage, RequestError, Verb};
use helenus_replica::ReplicaError;
use helenus_replica::failure;

const VERSION: u8 = 1;
const HEADER_LEN: usize = 25;

/// A client's conditional write request, forwarded to the partition's replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionalRequest {
    /// Keyspace of the partition.
    pub keyspace: KeyspaceId,
    /// Token of the partition.
    pub token: Token,
    /// The client's native protocol version.
    pub protocol: ProtocolVersion,
    /// QUERY or BATCH.
    pub opcode: Opcode,
    /// Keyspace used to resolve unqualified names.
    pub session_keyspace: String,
    /// Request body, encoded in the client's protocol version.
    pub body: Bytes,
}

impl ConditionalRequest {
    fn encode(&self, placement_epoch: u64) -> Bytes {
        let name = self.session_keyspace.as_bytes();
        let mut payload = BytesMut::with_capacity(HEADER_LEN + name.len() + self.body.len());
        payload.put_u8(VERSION);
        payload.put_u64_le(placement_epoch);
        payload.put_u32_le(self.keyspace.0);
        payload.put_i64_le(self.token.0);
        payload.put_u8(self.protocol.number());
        payload.put_u8(self.opcode as u8);
        // Keyspace names are at most 48 bytes.
        payload.put_u16_le(name.len() as u16);
        payload.put_slice(name);
        payload.put_slice(&self.body);
        payload.freeze()
    }

    /// Returns the request and its placement epoch.
    fn decode(payload: &Bytes) -> std::result::Result<(ConditionalRequest, u64), CodecError> {
        let mut reader = Reader::new(payload);
        let invalid_request = reader.error("conditional request version 1");
        if reader.u8()? != VERSION {
            return Err(invalid_request);
        }
        let placement_epoch = reader.u64_le()?;
        let keyspace = KeyspaceId(reader.u32_le()?);
        let token = Token(reader.i64_le()?);
        let protocol = ProtocolVersion::from_number(reader.u8()?).ok_or(invalid_request)?;
        let opcode = Opcode::from_byte(reader.u8()?).ok_or(invalid_request)?;
        let name_len = reader.u16_le()?.into();
        let name = std::str::from_utf8(reader.bytes(name_len)?).map_err(|_| invalid_request)?;
        let session_keyspace = name.to_owned();
        let body = payload.slice(payload.len() - reader.remaining()..);
        let request =
            ConditionalRequest { keyspace, token, protocol, opcode, session_keyspace, body };
        Ok((request, placement_epoch))
    }
}

/// The client request behind a conditional update. An [`Update`] cannot cross the network, so a
/// coordinator that is not the partition's replica forwards this instead.
pub trait ForwardableCas {
    /// Returns whether evaluating the request again yields the partition `key`.
    ///
    /// # Errors
    ///
    /// Fails if the partition key cannot be evaluated.
    fn is_key_deterministic(&self, key: &PartitionKey) -> Result<bool>;

    /// Returns the total size of the statement text.
    fn text_bytes(&self) -> usize;

    /// Encodes a native protocol request that refers to no prepared statement or session keyspace.
    ///
    /// # Errors
    ///
    /// Fails if the request exceeds a protocol limit.
    fn encode(&self) -> Result<(ProtocolVersion, Opcode, Vec<u8>)>;

    /// Returns the client's serial consistency level.
    fn serial_consistency(&self) -> Consistency;
}

/// A conditional update that has been started.
pub enum CasStart<U: Update> {
    /// This node evaluates the update.
    Local(UpdateStart<U>),
    /// The partition's replica executes the request and produces the client's response.
    Forwarded(BoxFuture<'static, Result<ResponseBody>>),
}

impl Coordinator {
    /// Like [`Self::update`], but linearizable. `selection` must cover one partition.
    ///
    /// # Errors
    ///
    /// Also fails if the keyspace has a replication factor above 1.
    pub fn cas<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        selection: ReadSelection,
        update: U,
        params: UpdateParams,
        request: &dyn ForwardableCas,
        budget: &mut Budget,
    ) -> Result<CasStart<U>> {
        if let Some((keyspace, key)) = selection.partitions().next() {
            let state = self.metadata.state();
            let placement = self.locator.placement(&state, keyspace)?;
            // Each evaluation of a nondeterministic key yields a different partition, usually on a
            // different node.
            if !placement.is_local_only() && !request.is_key_deterministic(key)? {
                return Err(Error::unsupported(
                    "In a multi-node cluster, a conditional update whose partition key is computed \
                     by a nondeterministic function such as uuid() or now()",
                ));
            }
            let factor = placement.replication_factor();
            if factor > 1 {
                return Err(Error::invalid(format!(
                    "Conditional updates with a replication factor above 1 are not supported by \
                     Helenus: keyspace {} has {factor} replicas",
                    keyspace_name(&state, keyspace)?
                )));
            }
            if !placement.is_sole_replica(key.token) {
                let levels = [request.serial_consistency(), params.consistency];
                let request = self.encode_cas(&state, keyspace, key.token, request)?;
                let response = self.clone().forward_cas(context.clone(), request, levels);
                return Ok(CasStart::Forwarded(Box::pin(response)));
            }
        }
        let params = UpdateParams { write_type: WriteType::Cas, ..params };
        self.update(context, selection, update, params, budget).map(CasStart::Local)
    }

    fn encode_cas(
        &self,
        state: &ClusterState,
        keyspace: KeyspaceId,
        token: Token,
        request: &dyn ForwardableCas,
    ) -> Result<ConditionalRequest> {
        // Check before encoding, since a batch can repeat one long prepared statement.
        let max_bytes = self.peers().map_or(0, |peers| peers.internode.limits().message_bytes_max);
        let bytes = request.text_bytes();
        if bytes > max_bytes {
            return Err(Error::invalid(format!(
                "Cannot forward conditional updates of {bytes} bytes to the partition's replica: \
                 the limit is {max_bytes} bytes"
            )));
        }
        let (protocol, opcode, body) = request.encode()?;
        // The session keyspace can be the partition's keyspace: every statement targets it,
        // regardless of which keyspace was current when the statement was prepared.
        let (session_keyspace, body) = (keyspace_name(state, keyspace)?, body.into());
        Ok(ConditionalRequest { keyspace, token, protocol, opcode, session_keyspace, body })
    }

    /// Forwards a request to the partition's replica and returns its response.
    async fn forward_cas(
        self: Arc<Self>,
        context: RequestContext,
        request: ConditionalRequest,
        consistency_levels: [Consistency; 2],
    ) -> Result<ResponseBody> {
        let [serial_consistency, _] = consistency_levels;
        for _ in 0..REPLAN_ATTEMPTS_MAX {
            let state = self.metadata.state();
            let node = self.cas_replica(&state, &request, consistency_levels)?;
            match self.send_cas(&context, &node, request.encode(state.required_epoch())).await {
                Ok(response) => {
                    let malformed = || {
                        unknown_outcome("malformed response from the replica", serial_consistency)
                    };
                    return decode_forwarded_response(&response, request.protocol)
                        .ok_or_else(malformed);
                }
                Err(error) if is_stale_metadata(&error) => {}
                Err(error) => return Err(to_client_error(&error, serial_consistency)),
            }
            // The two nodes disagree on the metadata epoch.
            self.metadata.wait_for_epoch(state.epoch + 1, CATCH_UP_TIMEOUT).await;
        }
        Err(Error::overloaded(
            "the partition's replica is not accepting conditional updates; try again",
        ))
    }

    fn cas_replica(
        &self,
        state: &Arc<ClusterState>,
        request: &ConditionalRequest,
        consistency_levels: [Consistency; 2],
    ) -> Result<ReplicaNode> {
        let [serial_consistency, commit_consistency] = consistency_levels;
        let placement = self.locator.placement(state, request.keyspace)?;
        let replicas = placement.replicas(request.token.0);
        let node_index = match (&*replicas.natural, &*replicas.pending) {
            ([node_index], []) => node_index,
            ([], []) => {
                return Err(unavailable(serial_consistency, "the partition has no replica"));
            }
            _ => {
                return Err(unavailable(
                    serial_consistency,
                    "the partition is moving to another node",
                ));
            }
        };
        match placement.node(*node_index) {
            Some(node) if node.is_self => {
                Err(Error::overloaded("the partition has just moved to this node; try again"))
            }
            Some(node)
                if !node.is_local_dc
                    && (serial_consistency == Consistency::LocalSerial
                        || matches!(
                            placement.block_for(commit_consistency),
                            BlockFor::LocalDc(_)
                        )) =>
            {
                Err(unavailable(serial_consistency, "the partition is in another data center"))
            }
            Some(node) if self.locator.is_member_up(&node.host_id) => Ok(node.clone()),
            _ => Err(unavailable(serial_consistency, "the partition's replica is down")),
        }
    }

    async fn send_cas(
        &self,
        context: &RequestContext,
        node: &ReplicaNode,
        payload: Bytes,
    ) -> std::result::Result<Bytes, RequestError> {
        let Some(peers) = self.peers() else { return Err(RequestError::Stopped) };
        let address = node.target.address.ip();
        context.trace_event(|| format!("Forwarding conditional update to {address}"));
        let request = self.peer_request(context, Verb::Conditional, payload, self.timeouts.write);
        peers.internode.request(&node.target, request).await
    }

    /// Decodes a forwarded conditional request and checks that this node must execute it.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed or either node's view of the ring is stale.
    pub async fn accept_forwarded_cas(
        &self,
        message: &IncomingMessage,
    ) -> std::result::Result<ConditionalRequest, Failure> {
        let malformed = |error: CodecError| Failure::new(failure::MALFORMED, error.to_string());
        let (request, placement_epoch) =
            ConditionalRequest::decode(&message.payload).map_err(malformed)?;
        let time_remaining = message.deadline.saturating_sub(self.clock.monotonic());
        // Use only half the remaining time, so that the sender can still retry.
        self.replica.catch_up(placement_epoch, time_remaining / 2).await?;
        let placement = self.locator.placement(&self.metadata.state(), request.keyspace);
        if placement.is_ok_and(|placement| placement.is_sole_replica(request.token)) {
            return Ok(request);
        }
        let ring_epoch = self.metadata.ring_epoch();
        Err(ReplicaError::StaleRing { placement_epoch, ring_epoch }.into())
    }
}

fn keyspace_name(state: &ClusterState, id: KeyspaceId) -> Result<String> {
    let keyspace = state.schema.keyspaces().values().find(|keyspace| keyspace.id == id);
    Ok(keyspace.ok_or_else(|| Error::invalid("the keyspace does not exist"))?.name.clone())
}

fn decode_forwarded_response(response: &[u8], version: ProtocolVersion) -> Option<ResponseBody> {
    let (header, body) = FrameHeader::parse(response).zip(response.get(HEADER_BYTES..))?;
    decode_response(version, header.flags, Opcode::from_byte(header.opcode)?, body).ok()
}

/// Returns whether the request failed on stale metadata and must be replanned.
fn is_stale_metadata(error: &RequestError) -> bool {
    let is_stale_code = |code| matches!(code, failure::STALE_RING | failure::EPOCH_BEHIND);
    matches!(error, RequestError::Failed(remote_failure) if is_stale_code(remote_failure.code))
}

/// Builds the error for a request that may have been applied.
fn unknown_outcome(reason: &str, consistency: Consistency) -> Error {
    indeterminate_error(
        reason,
        WriteType::Cas,
        ResponseCounts { consistency, received: 0, block_for: 1 },
    )
}

fn unavailable(consistency: Consistency, reason: &str) -> Error {
    let kind = ErrorKind::Unavailable { consistency, required: 1, alive: 0 };
    Error::new(kind, format!("Cannot achieve consistency level {consistency}: {reason}"))
}

/// Maps a forwarding failure to a client error. Reports Unavailable only if the request certainly
/// did not start.
fn to_client_error(error: &RequestError, serial_consistency: Consistency) -> Error {
    let reason = error.to_string();
    match error {
        RequestError::TooLarge { .. } => Error::invalid(format!(
            "Conditional updates cannot be forwarded to the partition's replica: {reason}"
        )),
        RequestError::Unreachable { sent: false, .. } | RequestError::QueueFull => {
            unavailable(serial_consistency, &reason)
        }
        RequestError::Failed(remote_failure) => match remote_failure.code {
            failure::STARTING | failure::STOPPING | Failure::NOT_A_MEMBER => {
                unavailable(serial_consistency, &reason)
            }
            Failure::UNKNOWN_VERB | failure::MALFORMED => Error::invalid(format!(
                "Conditional updates must be sent directly to the partition's replica \
                 while it runs a different version than this node: {reason}"
            )),
            _ => unknown_outcome(&reason, serial_consistency),
        },
        // On local shutdown, a request that was already sent may have been applied.
        RequestError::Unreachable { sent: true, .. }
        | RequestError::Stopped
        | RequestError::Timeout => unknown_outcome(&reason, serial_consistency),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_round_trips() {
        let request = ConditionalRequest {
            keyspace: KeyspaceId(7),
            token: Token(-5),
            protocol: ProtocolVersion::V4,
            opcode: Opcode::Batch,
            session_keyspace: "ks".to_owned(),
            body: Bytes::from_static(b"body"),
        };
        let payload = request.encode(9);
        assert_eq!(payload.len(), HEADER_LEN + 2 + 4);
        assert_eq!(ConditionalRequest::decode(&payload).unwrap(), (request, 9));
        for end in 0..HEADER_LEN + 2 {
            assert!(
                ConditionalRequest::decode(&payload.slice(..end)).is_err(),
                "truncated at {end}"
            );
        }
        for (offset, byte) in [(0, 2), (21, 9), (22, 99), (25, 0xFF)] {
            let mut corrupted = payload.to_vec();
            corrupted[offset] = byte;
            assert!(ConditionalRequest::decode(&corrupted.into()).is_err(), "byte {offset}");
        }
    }

    #[test]
    fn unavailable_is_reported_only_if_request_never_started() {
        let failed = |code| RequestError::Failed(Failure::new(code, "reason"));
        let unreachable = |sent| RequestError::Unreachable { reason: "gone".into(), sent };
        let kind = |error| *to_client_error(&error, Consistency::Serial).kind;
        for error in [failed(failure::STOPPING), unreachable(false), RequestError::QueueFull] {
            assert!(matches!(kind(error), ErrorKind::Unavailable { alive: 0, .. }));
        }
        let stopped = RequestError::Stopped;
        for error in [failed(failure::ENGINE), stopped, unreachable(true), RequestError::Timeout] {
            let kind = kind(error);
            assert!(matches!(kind, ErrorKind::WriteTimeout { write_type: WriteType::Cas, .. }));
        }
    }
}
