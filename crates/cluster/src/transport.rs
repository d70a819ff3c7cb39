//! The transport interface and wire format for metadata requests between members.
//!
//! ```text
//! request:  u8 version (1) | u8 kind | 16 bytes cluster id | 16 bytes sender | sender address |
//!           16 bytes receiver, or 0 for any node at the address | body
//!   1 raft       a message (raft/message.rs)
//!   2 propose    u64 LE base epoch | u8 1 and a config, or 0 | varint length | payload
//!   3 await      u64 LE epoch
//!   4 join       a member without tokens (members.rs); the cluster id is 0, unless the
//!                node has been in a cluster | varint number of tokens | varint replication factor
//!                to allocate them for | varint length | `cluster.replace_address` |
//!                16 bytes host id of the member confirmed dead, or 0
//!   5 survey     hosts to ping
//!   6 recover    hosts declared lost
//! reply:    u8 version (1) | u8 kind | body
//!   0 rejected   varint length | reason
//!   1 raft       a message
//!   2 accepted   u64 LE index
//!   3 conflict   u64 LE the leader's last index
//!   4 not leader u8 1 and 16 bytes leader, or 0
//!   5 applied    u64 LE epoch
//!   6 joined     16 bytes cluster id | u64 LE epoch | the member with its tokens
//!   7 left       the sender of the request has left the cluster
//!   8 suspect    16 bytes host id of the unreachable member that the sender would succeed
//!   9 invalid    varint length | the reason that the requested replacement is impossible
//!  10 report     u64 LE term | u64 LE last term | u64 LE last index | config | hosts reached
//! hosts:    varint count | 16 bytes host id…
//! ```
//!
//! Messages are untrusted input.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::net::SocketAddr;

use bytes::Bytes;
use helenus_common::{ClusterId, HostId};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Signal;

use super::members::{Member, put_address, read_address};
use super::raft::{Config, ENTRY_BYTES_MAX, Message};
use super::ring::{MEMBERS_MAX, TokenRequest};

const VERSION: u8 = 1;
/// Maximum length of a rejection reason, in bytes.
const REASON_BYTES_MAX: usize = 4096;

/// The destination of a metadata request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The expected host id, if known. The connection must not be to any other node.
    pub host_id: Option<HostId>,
    /// The member's internode address.
    pub address: SocketAddr,
}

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
        to: MemberAddress,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Returns whether the member's process responds, at this address or a newer one, even if it is
    /// still starting. The caller applies the timeout. By default no member is reachable.
    fn ping(&self, _member: MemberAddress) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// A transport for a standalone node. Every request fails.
#[derive(Clone, Copy, Debug)]
pub struct NoTransport;

impl MetadataTransport for NoTransport {
    fn call(
        &self,
        to: MemberAddress,
        _request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let error =
            TransportError(format!("no connection to {}: this node is standalone", to.address));
        Box::pin(std::future::ready(Err(error)))
    }
}

/// Reports which members are believed to be up.
pub trait Liveness: Send + Sync {
    /// Returns whether the member is up, in which case schema changes wait for it.
    fn is_up(&self, host_id: &HostId) -> bool;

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The node's record, without tokens.
    pub member: Member,
    /// The tokens to allocate.
    pub tokens: TokenRequest,
    /// The address or host id of the member to replace. By default, that at the node's address.
    pub replace_address: Option<String>,
    /// The member that [`MetadataError::PredecessorSuspected`] has named for long enough.
    ///
    /// [`MetadataError::PredecessorSuspected`]: crate::error::MetadataError::PredecessorSuspected
    pub confirmed_dead: Option<HostId>,
}

/// A request with its sender and receiver.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Request {
    pub(super) cluster_id: ClusterId,
    pub(super) from: HostId,
    /// The sender's current address, which may be newer than the one in the log.
    pub(super) from_address: SocketAddr,
    /// The receiver's host id, or `HostId::NIL` for any node at the address.
    pub(super) to: HostId,
    pub(super) body: RequestBody,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum RequestBody {
    Raft(Message),
    Propose { base: u64, config: Option<Config>, payload: Bytes },
    AwaitEpoch { epoch: u64 },
    Join(JoinRequest),
    Survey { suspects: Vec<HostId> },
    Recover { lost: Vec<HostId> },
}

/// A member's response to a survey.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MemberReport {
    pub(super) term: u64,
    /// The term and index of the member's last log entry.
    pub(super) last_entry: (u64, u64),
    /// The latest configuration in its log, committed or not.
    pub(super) config: Config,
    /// The suspects that responded to its ping.
    pub(super) reached: Vec<HostId>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Response {
    Rejected(String),
    Raft(Message),
    Accepted(u64),
    Conflict(u64),
    NotLeader(Option<HostId>),
    Applied(u64),
    Joined { cluster_id: ClusterId, epoch: u64, member: Member },
    Left,
    Suspect(HostId),
    InvalidReplacement(String),
    Report(MemberReport),
}

/// Returns whether `request` is a join request, the only kind that a node outside the cluster may
/// send.
#[must_use]
pub fn is_join(request: &[u8]) -> bool {
    matches!(request, [VERSION, 4, ..])
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        out.put_u8(match &self.body {
            RequestBody::Raft(_) => 1,
            RequestBody::Propose { .. } => 2,
            RequestBody::AwaitEpoch { .. } => 3,
            RequestBody::Join(_) => 4,
            RequestBody::Survey { .. } => 5,
            RequestBody::Recover { .. } => 6,
        });
        out.put_bytes(&self.cluster_id.0);
        out.put_bytes(&self.from.0);
        put_address(&mut out, &self.from_address);
        out.put_bytes(&self.to.0);
        match &self.body {
            RequestBody::Raft(message) => message.encode(&mut out),
            RequestBody::Propose { base, config, payload } => {
                out.put_u64_le(*base);
                match config {
                    Some(config) => {
                        out.put_u8(1);
                        config.encode(&mut out);
                    }
                    None => out.put_u8(0),
                }
                out.put_bytes_varint(payload);
            }
            RequestBody::AwaitEpoch { epoch } => out.put_u64_le(*epoch),
            RequestBody::Join(JoinRequest { member, tokens, replace_address, confirmed_dead }) => {
                member.encode(&mut out);
                tokens.encode(&mut out);
                put_text(&mut out, replace_address.as_deref().unwrap_or_default());
                out.put_bytes(&confirmed_dead.unwrap_or(HostId::NIL).0);
            }
            RequestBody::Survey { suspects: hosts } | RequestBody::Recover { lost: hosts } => {
                put_hosts(&mut out, hosts);
            }
        }
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Request, CodecError> {
        let mut reader = Reader::new(bytes);
        let kind = read_kind(&mut reader)?;
        let cluster_id = ClusterId(reader.array()?);
        let from = HostId(reader.array()?);
        let from_address = read_address(&mut reader)?;
        let to = HostId(reader.array()?);
        let unknown_kind = reader.error("request kind");
        let body = match kind {
            1 => RequestBody::Raft(Message::decode(reader.rest())?),
            2 => {
                let base = reader.u64_le()?;
                let config = match reader.u8()? {
                    0 => None,
                    _ => Some(Config::decode(&mut reader)?),
                };
                let payload = Bytes::copy_from_slice(reader.bytes_varint(ENTRY_BYTES_MAX)?);
                RequestBody::Propose { base, config, payload }
            }
            3 => RequestBody::AwaitEpoch { epoch: reader.u64_le()? },
            4 => RequestBody::Join(JoinRequest {
                member: Member::decode(&mut reader)?,
                tokens: TokenRequest::decode(&mut reader)?,
                replace_address: Some(read_text(&mut reader)?).filter(|text| !text.is_empty()),
                confirmed_dead: HostId(reader.array()?).non_nil(),
            }),
            5 => RequestBody::Survey { suspects: read_hosts(&mut reader)? },
            6 => RequestBody::Recover { lost: read_hosts(&mut reader)? },
            _ => return Err(unknown_kind),
        };
        if kind != 1 && !reader.is_empty() {
            return Err(reader.error("end of request"));
        }
        Ok(Request { cluster_id, from, from_address, to, body })
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Response::Rejected(reason) => {
                out.put_u8(0);
                put_text(&mut out, reason);
            }
            Response::Raft(message) => {
                out.put_u8(1);
                message.encode(&mut out);
            }
            Response::Accepted(index) => {
                out.put_u8(2);
                out.put_u64_le(*index);
            }
            Response::Conflict(last_index) => {
                out.put_u8(3);
                out.put_u64_le(*last_index);
            }
            Response::NotLeader(leader) => {
                out.put_u8(4);
                out.put_u8(u8::from(leader.is_some()));
                for leader in leader.iter() {
                    out.put_bytes(&leader.0);
                }
            }
            Response::Applied(epoch) => {
                out.put_u8(5);
                out.put_u64_le(*epoch);
            }
            Response::Joined { cluster_id, epoch, member } => {
                out.put_u8(6);
                out.put_bytes(&cluster_id.0);
                out.put_u64_le(*epoch);
                member.encode(&mut out);
            }
            Response::Left => out.put_u8(7),
            Response::Suspect(host) => {
                out.put_u8(8);
                out.put_bytes(&host.0);
            }
            Response::InvalidReplacement(reason) => {
                out.put_u8(9);
                put_text(&mut out, reason);
            }
            Response::Report(MemberReport { term, last_entry, config, reached }) => {
                out.put_u8(10);
                for n in [*term, last_entry.0, last_entry.1] {
                    out.put_u64_le(n);
                }
                config.encode(&mut out);
                put_hosts(&mut out, reached);
            }
        }
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Response, CodecError> {
        let mut reader = Reader::new(bytes);
        let unknown_kind = reader.error("response kind");
        let response = match read_kind(&mut reader)? {
            0 => Response::Rejected(read_text(&mut reader)?),
            1 => return Message::decode(reader.rest()).map(Response::Raft),
            2 => Response::Accepted(reader.u64_le()?),
            3 => Response::Conflict(reader.u64_le()?),
            4 => Response::NotLeader(match reader.u8()? {
                0 => None,
                _ => Some(HostId(reader.array()?)),
            }),
            5 => Response::Applied(reader.u64_le()?),
            6 => Response::Joined {
                cluster_id: ClusterId(reader.array()?),
                epoch: reader.u64_le()?,
                member: Member::decode(&mut reader)?,
            },
            7 => Response::Left,
            8 => Response::Suspect(HostId(reader.array()?)),
            9 => Response::InvalidReplacement(read_text(&mut reader)?),
            10 => Response::Report(MemberReport {
                term: reader.u64_le()?,
                last_entry: (reader.u64_le()?, reader.u64_le()?),
                config: Config::decode(&mut reader)?,
                reached: read_hosts(&mut reader)?,
            }),
            _ => return Err(unknown_kind),
        };
        if reader.is_empty() { Ok(response) } else { Err(reader.error("end of response")) }
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    let end = text.floor_char_boundary(REASON_BYTES_MAX);
    out.put_bytes_varint(text.as_bytes().get(..end).unwrap_or_default());
}

fn read_text(reader: &mut Reader<'_>) -> Result<String, CodecError> {
    Ok(String::from_utf8_lossy(reader.bytes_varint(REASON_BYTES_MAX)?).into_owned())
}

fn put_hosts(out: &mut Vec<u8>, hosts: &[HostId]) {
    out.put_varint(hosts.len() as u64);
    for host in hosts.iter() {
        out.put_bytes(&host.0);
    }
}

fn read_hosts(reader: &mut Reader<'_>) -> Result<Vec<HostId>, CodecError> {
    let error = reader.error("number of hosts");
    let count = reader.varint()?;
    if count > MEMBERS_MAX as u64 {
        return Err(error);
    }
    (0..count).map(|_| reader.array().map(HostId)).collect()
}

fn read_kind(reader: &mut Reader<'_>) -> Result<u8, CodecError> {
    let error = reader.error("metadata message of version 1");
    if reader.u8()? != VERSION {
        return Err(error);
    }
    reader.u8()
}
