//! Metadata requests between members, and the interface of their transport.
//!
//! Messages are untrusted input.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::net::SocketAddr;

use bytes::Bytes;
use helenus_gossip::{ClusterId, HostId};
use helenus_internode::{BASE_LEVEL, Rpc, Target, Verb};
use helenus_platform::encoding::{self as encoding, EncodeResult};
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Signal;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use super::feature_level::{RequiredLevel, UnsupportedLevel};
use super::members::Member;
use super::raft::{Config, ENTRY_BYTES_MAX, Message};
use super::ring::{MEMBERS_MAX, NAME_BYTES_MAX, TokenRequest};
use super::scale_down::ScaleDown;
use crate::health::Conditions;

/// Maximum length of a rejection reason, in bytes.
const REASON_BYTES_MAX: usize = 4096;

/// A request received no response. It may still have been delivered.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TransportError(pub String);

/// Carries metadata requests to other members and returns their responses.
pub trait MetadataTransport: Send + Sync {
    /// Sends a request and waits for the response; the caller applies the timeout. The receiver
    /// passes the request to `Metadata::handle`.
    fn call(
        &self,
        to: Target,
        request: Request,
    ) -> BoxFuture<'static, Result<Response, TransportError>>;

    /// Returns whether the member's process responds, at this address or a newer one, even if it is
    /// still starting. The caller applies the timeout. By default no member is reachable.
    fn ping(&self, _member: Target) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// A transport for a standalone node. Every request fails.
#[derive(Clone, Copy, Debug)]
pub struct NoTransport;

impl MetadataTransport for NoTransport {
    fn call(
        &self,
        to: Target,
        _request: Request,
    ) -> BoxFuture<'static, Result<Response, TransportError>> {
        let error =
            TransportError(format!("no connection to {}: this node is standalone", to.address));
        Box::pin(std::future::ready(Err(error)))
    }
}

/// Reports which members are believed to be up.
pub trait Liveness: Send + Sync {
    /// Returns whether the member is up, in which case schema changes wait for it.
    fn is_up(&self, host_id: &HostId) -> bool;

    /// Returns the conditions that the member has reported. They may be outdated, so they decide
    /// which members to prefer, but never whether a quorum exists.
    fn conditions(&self, _host_id: &HostId) -> Conditions {
        Conditions::default()
    }

    /// Returns a signal that is notified after a member goes up or down, or `None` if that never
    /// happens. Spurious notifications are possible.
    fn changed(&self) -> Option<&Signal> {
        None
    }
}

/// Treats every member as up.
#[derive(Clone, Copy, Debug)]
pub struct AlwaysUp;

impl Liveness for AlwaysUp {
    fn is_up(&self, _host_id: &HostId) -> bool {
        true
    }
}

/// A node's request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequest {
    /// The node's record, without tokens.
    #[n(0)]
    pub member: Member,
    /// The tokens to allocate.
    #[n(1)]
    pub tokens: TokenRequest,
    /// The address or host id of the member to replace. By default, that with the node's name or,
    /// if it has none, at its address.
    #[cbor(n(2), decode_with = "decode_replace_address")]
    pub replace_address: Option<String>,
    /// The member that [`MetadataError::PredecessorSuspected`] has named for long enough.
    ///
    /// [`MetadataError::PredecessorSuspected`]: crate::error::MetadataError::PredecessorSuspected
    #[n(3)]
    pub confirmed_dead: Option<HostId>,
    /// The rack that the node prefers to that in `member`, unless its whole data center is there.
    #[cbor(n(4), decode_with = "encoding::bounded::<NAME_BYTES_MAX, _>")]
    pub zone: Option<String>,
}

impl JoinRequest {
    /// Returns whether the node succeeds only a member that has its name.
    pub(crate) fn replaces_by_name(&self) -> bool {
        self.member.name.is_some() && self.replace_address.is_none()
    }
}

/// A request with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Request {
    #[n(0)]
    pub(super) cluster_id: ClusterId,
    #[n(1)]
    pub(super) from: HostId,
    /// The sender's current address, which may be newer than the one in the log.
    #[n(2)]
    pub(super) from_address: SocketAddr,
    /// The receiver's host id, or `HostId::NIL` for any node at the address.
    #[n(3)]
    pub(super) to: HostId,
    #[n(4)]
    pub(super) body: RequestBody,
    /// The member that passes the request on, if the sender may be unable to reach the receiver.
    #[n(5)]
    pub(super) relay: Option<HostId>,
    /// The feature level that the sender has applied. A receiver that does not support it may be
    /// unable to decode the entries or the snapshot from which it would learn that.
    #[cbor(n(6), decode_with = "encoding::strict")]
    pub(super) required_level: Option<RequiredLevel>,
}

impl Rpc for Request {
    const VERB: Verb = Verb::Metadata;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Response;
}

impl Request {
    /// Returns whether a process outside the cluster may send this request.
    pub(super) fn is_external(&self) -> bool {
        matches!(self.body, RequestBody::Join(_) | RequestBody::ScaleDown { .. })
    }
}

/// An entry to append directly after the entry at `base`, or not at all. Repeating it is harmless.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Proposal {
    #[n(0)]
    pub(super) base: u64,
    #[n(1)]
    pub(super) config: Option<Config>,
    #[cbor(n(2), encode_with = "encoding::bytes::encode")]
    #[cbor(decode_with = "encoding::bytes::bounded::<ENTRY_BYTES_MAX>")]
    pub(super) payload: Bytes,
}

#[derive(Clone, Debug, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub(super) enum RequestBody {
    #[n(0)]
    Raft(#[n(0)] Message),
    #[n(1)]
    Propose {
        #[n(0)]
        base: u64,
        #[n(1)]
        config: Option<Config>,
        #[cbor(n(2), encode_with = "encoding::bytes::encode")]
        #[cbor(decode_with = "encoding::bytes::bounded::<ENTRY_BYTES_MAX>")]
        payload: Bytes,
    },
    #[n(2)]
    AwaitEpoch {
        #[n(0)]
        epoch: u64,
    },
    #[n(3)]
    Join(#[n(0)] Box<JoinRequest>),
    #[n(4)]
    Survey {
        #[cbor(n(0), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
        suspects: Vec<HostId>,
    },
    #[n(5)]
    Recover {
        #[cbor(n(0), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
        lost: Vec<HostId>,
    },
    /// Asks whether the receiver can apply changes. The response needs no disk I/O.
    #[n(6)]
    Probe,
    #[n(7)]
    ScaleDown {
        #[n(0)]
        target: ScaleDown,
        /// Whether an earlier request of this sender was accepted.
        #[n(1)]
        has_started: bool,
    },
}

/// A member's response to a survey.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct MemberReport {
    #[n(0)]
    pub(super) term: u64,
    /// The term and index of the member's last log entry.
    #[n(1)]
    pub(super) last_entry: (u64, u64),
    /// The latest configuration in its log, committed or not.
    #[n(2)]
    pub(super) config: Config,
    /// The suspects that responded to its ping.
    #[cbor(n(3), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub(super) reached: Vec<HostId>,
    /// The highest feature level that the running binary supports.
    #[cbor(n(4), default)]
    pub(super) feature_level: u32,
    /// Whether it rejects writes until it is restarted.
    #[n(5)]
    pub(super) is_drained: Option<bool>,
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum Response {
    /// The request failed for this reason.
    #[n(0)]
    Rejected(#[cbor(n(0), with = "reason")] String),
    /// The response to a Raft message.
    #[n(1)]
    Raft(#[n(0)] Message),
    /// The leader appended the proposal at this index.
    #[n(2)]
    Accepted(#[n(0)] u64),
    /// The proposal does not follow the leader's last entry, which has this index.
    #[n(3)]
    Conflict(#[n(0)] u64),
    /// The receiver is not the leader, and names it if it is known.
    #[n(4)]
    NotLeader(#[n(0)] Option<HostId>),
    /// The receiver has applied this epoch.
    #[n(5)]
    Applied(#[n(0)] u64),
    /// The sender is registered.
    #[n(6)]
    Joined {
        /// The cluster that it now belongs to.
        #[n(0)]
        cluster_id: ClusterId,
        /// An epoch at which it is a member.
        #[n(1)]
        epoch: u64,
        /// Its record, with tokens.
        #[n(2)]
        member: Box<Member>,
    },
    /// The sender has left the cluster.
    #[n(7)]
    Left,
    /// The unreachable member that the sender would succeed.
    #[n(8)]
    Suspect(#[n(0)] HostId),
    /// The reason that the requested replacement is impossible.
    #[n(9)]
    InvalidReplacement(#[cbor(n(0), with = "reason")] String),
    /// The response to a survey.
    #[n(10)]
    Report(#[n(0)] MemberReport),
    /// The receiver's disk keeps it from applying changes.
    #[n(11)]
    Impaired,
    /// The relay has received no response.
    #[n(12)]
    Unreachable,
    /// The response to a Raft message, with a proposal that the leader may not have received.
    #[n(13)]
    RaftWithProposal(#[n(0)] Message, #[n(1)] Proposal),
    /// The binary of a joining node is too old for the cluster.
    #[n(14)]
    UnsupportedLevel(#[n(0)] UnsupportedLevel),
    /// Like [`Response::Suspect`], for a member that has the sender's name.
    #[n(15)]
    SuspectNamesake(#[n(0)] HostId),
    /// The response to a [`ScaleDown`].
    #[n(16)]
    ScaleDown(#[n(0)] ScaleDownStatus),
}

/// The progress of a [`ScaleDown`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum ScaleDownStatus {
    /// No surplus member remains.
    #[n(0)]
    Complete,
    /// The members with these names, separated by commas, are being decommissioned.
    #[n(1)]
    Leaving(#[cbor(n(0), with = "reason")] String),
    /// The request has started no decommission, for this reason.
    #[n(2)]
    Rejected(#[cbor(n(0), with = "reason")] String),
    /// An operator has aborted one of the decommissions.
    #[n(3)]
    Aborted,
}

/// Encodes a reason, truncated to the length that the receiver accepts.
mod reason {
    use minicbor::decode::Error;

    use super::{Decoder, EncodeResult, Encoder, REASON_BYTES_MAX, Write, encoding};

    pub(super) fn encode<W: Write>(
        text: &str,
        encoder: &mut Encoder<W>,
        _: &mut impl Sized,
    ) -> EncodeResult<W> {
        let (prefix, _) = text.split_at(text.floor_char_boundary(REASON_BYTES_MAX));
        encoder.str(prefix)?.ok()
    }

    pub(super) fn decode(
        decoder: &mut Decoder<'_>,
        context: &mut impl Sized,
    ) -> Result<String, Error> {
        encoding::bounded::<REASON_BYTES_MAX, _>(decoder, context)
    }
}

/// An empty `cluster.replace_address` counts as unset.
fn decode_replace_address(
    decoder: &mut Decoder<'_>,
    context: &mut impl Sized,
) -> Result<Option<String>, decode::Error> {
    let address: Option<String> = encoding::bounded::<REASON_BYTES_MAX, _>(decoder, context)?;
    Ok(address.filter(|address| !address.is_empty()))
}
