//! The message handler interface between connections and higher layers.
//!
//! A handler runs on the connection's task and must not block. It either writes its response
//! directly into the connection's output or returns a future, and the connection continues with the
//! next message. A response may name a commit log position: the connection holds it until the
//! watermark reaches that position, with no task or wake-up per message.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::codec::Put;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Signal;
use helenus_telemetry::Span;

use super::error::Failure;
use super::handshake::NodeIdentity;
use super::message;
use super::verb::{Channel, Verb};

/// A commit log position, as defined by the storage engine.
pub type Position = u64;

/// The commit log that held responses wait for.
pub trait CommitLog: Send + Sync {
    /// Returns the commit log position up to which held responses may be sent.
    fn watermark(&self) -> Position;

    /// Starts writing the commit log up to `position`, without waiting.
    ///
    /// Called once per turn, before waiting for the watermark.
    fn write_out(&self, position: Position);

    /// Returns the signal that is notified when [`CommitLog::watermark`] or
    /// [`CommitLog::failure`] changes.
    fn watermark_signal(&self) -> &Signal;

    /// Returns the commit log's permanent failure, if any. It replaces every response still held.
    fn failure(&self) -> Option<Failure>;
}

/// The node at the other end of a connection. Without TLS, its identity is not authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The peer's host id.
    pub host_id: HostId,
    /// The peer's advertised address.
    pub address: SocketAddr,
    /// The remote address of the socket.
    pub remote: SocketAddr,
    /// The peer's cluster id, if it has joined a cluster.
    pub cluster_id: Option<ClusterId>,
    /// The highest feature level the peer supports. Newer formats must not be sent to it.
    pub feature_level: u32,
    /// The connection's channel.
    pub channel: Channel,
}

impl Peer {
    pub(super) fn new(identity: NodeIdentity, remote: SocketAddr, channel: Channel) -> Peer {
        let NodeIdentity { cluster_id, host_id, address, feature_level } = identity;
        Peer { host_id, address, remote, cluster_id, feature_level, channel }
    }
}

/// A message received from a peer.
#[derive(Debug, Clone)]
pub struct IncomingMessage {
    /// The message type.
    pub verb: Verb,
    /// The payload. It keeps the whole read buffer alive, so copy it for long-term use.
    pub payload: Bytes,
    /// The time at which the sender stops waiting, on this node's monotonic clock.
    pub deadline: Duration,
    /// The span of a traced request. It ends when the response is sent.
    pub trace: Option<Span>,
    /// Whether the sender expects a response.
    pub is_request: bool,
}

/// The outcome of handling a message.
pub enum HandlerOutcome {
    /// No response will be sent. This is the outcome for one-way messages.
    NoResponse,
    /// The response has been written; it may be empty.
    Responded {
        /// The watermark position required to send the response; `None` sends it immediately.
        hold_until: Option<Position>,
    },
    /// The response is deferred. The future must complete by the deadline, since each connection
    /// limits its deferred requests. It is dropped if the connection closes.
    Pending(BoxFuture<'static, Response>),
}

impl HandlerOutcome {
    /// The response has been written and can be sent immediately.
    pub const RESPONDED: HandlerOutcome = HandlerOutcome::Responded { hold_until: None };
}

/// The response to a deferred request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The payload or failure.
    pub result: Result<Bytes, Failure>,
    /// See [`HandlerOutcome::Responded`].
    pub hold_until: Option<Position>,
}

/// Writes one response directly into the connection's output.
///
/// Append the payload with [`Put`], or call [`ResponseWriter::fail`]. Output for a one-way message
/// is discarded.
pub struct ResponseWriter<'a> {
    /// `None` for one-way messages.
    out: Option<&'a mut BytesMut>,
    /// The request id.
    id: u64,
    /// Start offset of the response in `out`.
    start: usize,
    failed: bool,
}

impl<'a> ResponseWriter<'a> {
    /// Starts the response to request `id` at the end of `out`. Without an id, discards all output.
    pub(super) fn new(out: &'a mut BytesMut, id: Option<u64>) -> Self {
        let start = out.len();
        match id {
            Some(id) => {
                message::begin_response(out, id);
                ResponseWriter { out: Some(out), id, start, failed: false }
            }
            None => ResponseWriter { out: None, id: 0, start, failed: false },
        }
    }

    /// Returns the number of payload bytes written.
    #[must_use]
    pub fn len(&self) -> usize {
        let written = self.out.as_ref().map_or(0, |out| out.len());
        if self.failed {
            0
        } else {
            written.saturating_sub(self.start + message::RESPONSE_HEADER_BYTES)
        }
    }

    /// Returns whether the payload is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces the response with `failure`. Later writes are ignored.
    pub fn fail(&mut self, failure: &Failure) {
        if let Some(out) = &mut self.out {
            out.truncate(self.start);
            message::put_failure(out, self.id, failure);
        }
        self.failed = true;
    }

    pub(super) fn discard(self) {
        if let Some(out) = self.out {
            out.truncate(self.start);
        }
    }

    /// Completes the response and returns its start offset.
    pub(super) fn finish(mut self, payload_bytes_max: usize) -> usize {
        let bytes = self.len();
        if bytes > payload_bytes_max {
            self.fail(&Failure::new(
                Failure::RESPONSE_TOO_LARGE,
                format!("response of {bytes} bytes exceeds the limit of {payload_bytes_max} bytes"),
            ));
        }
        if let Some(out) = self.out
            && !self.failed
        {
            message::end_message(out, self.start);
        }
        self.start
    }
}

impl Put for ResponseWriter<'_> {
    fn put_bytes(&mut self, bytes: &[u8]) {
        if let Some(out) = &mut self.out
            && !self.failed
        {
            out.put_bytes(bytes);
        }
    }
}
