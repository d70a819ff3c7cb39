//! Internode messaging: connections, framing and request tracking.
//!
//! A node opens up to four TCP connections to each peer, one per [`Channel`], on first use. It
//! writes requests and one-way messages to them and reads the responses. The peer's own requests
//! arrive on connections that the peer opened.
//!
//! ```text
//! Internode ── outbound.rs ── outbound/socket.rs ══ TCP ══ listener.rs ── inbound.rs ── VerbRegistry
//!              queue,         frames out,                  handshake      frames in,
//!              in-flight      responses in                                responses out,
//!              requests                                                   held responses
//! ```
//!
//! - **Types.** A request is a type that implements [`Rpc`]. Connections see only verbs and bytes.
//! - **Batching.** Queued messages are sent as one frame in one write, as are the responses of one
//!   turn. `frame.rs` and `message.rs` define the layout; docs/format/internode.md adds an example.
//! - **Compression.** Connections to other racks are compressed (`compression.rs`), except those
//!   that carry gossip and the metadata log. `traffic.rs` counts the bytes by rack.
//! - **Deadlines.** Every message has a deadline, encoded as the remaining time. Expired messages
//!   are dropped before sending and before handling. One sweep task times out all requests.
//! - **Backpressure.** Queues have per-connection and node-wide byte limits, beyond which messages
//!   are rejected immediately. An overloaded receiver stops reading, which fills the sender's
//!   queue.
//! - **Identity.** Both sides exchange identities (`handshake.rs`) and learn the reason for a
//!   rejection. They can prove their membership by TLS or by a shared secret
//!   (`authentication.rs`).
//! - **Failures.** When a connection breaks or its peer ignores probes, in-flight requests fail.
//!   The next message reconnects: immediately if the connection had been stable, otherwise after a
//!   backoff during which requests fail fast.
//!
//! # TLS
//!
//! This crate sees connections only as [`Stream`](helenus_platform::net::Stream)s of its
//! [`Network`]. TLS is a `Network` wrapper whose `connect` and listener perform the TLS handshake
//! and whose streams encrypt. The internode handshake runs inside it, under the same timeouts. That
//! `Network` is responsible for matching certificates to claimed host ids, and may reject the
//! address.

mod admission;
mod authentication;
mod compression;
mod error;
#[cfg(feature = "fault-injection")]
pub mod fault_injection;
mod fragment;
mod frame;
mod handler;
mod handshake;
mod inbound;
mod limits;
mod link;
mod listener;
mod message;
mod metrics;
mod outbound;
mod pending;
mod progress;
mod registry;
mod request;
mod responder;
mod rpc;
mod service;
mod shared;
mod status;
#[cfg(test)]
mod tests;
mod traffic;
mod verb;
mod verb_registry;

use std::net::SocketAddr;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::net::Network;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;

pub use admission::{AddressClaim, Admission};
pub use authentication::PeerAuthentication;
pub use compression::{Codecs, CompressionScope};
pub use error::{Failure, RejectReason, Rejection, RequestError};
pub use frame::{FRAME_BYTES_TARGET, FRAME_HEADER_BYTES, FrameError};
pub use handler::{
    CommitLog, HandlerOutcome, IncomingMessage, Peer, Position, Response, ResponseWriter,
};
pub use handshake::{Handshake, Hello, NodeIdentity, SUPPORTED_VERSIONS, VersionRange, Welcome};
pub use limits::Limits;
pub use message::{DurableProgress, FORWARD_TARGETS_MAX};
pub use metrics::{InternodeMetrics, VerbStats};
pub use progress::ProgressTracker;
pub use request::{Call, Callback, ForwardingInfo, ResponseCallback};
pub use responder::{Caller, Responder, Served};
pub use rpc::{Ack, BASE_LEVEL, Encoded, OneWay, Payload, Ping, Pong, Rpc};
pub use service::Internode;
pub use status::{ConnectionInfo, ConnectionState, Direction};
pub use traffic::{Location, RackTraffic};
pub use verb::{Channel, Verb};
pub use verb_registry::VerbRegistry;

/// Platform services used by internode messaging.
#[derive(Clone)]
pub struct Platform {
    /// Opens and accepts connections.
    pub network: Arc<dyn Network>,
    /// Runs connection tasks.
    pub runtime: Arc<dyn Runtime>,
    /// Monotonic time source for deadlines.
    pub clock: Arc<dyn Clock>,
    /// Randomness for backoff jitter and the instance id.
    pub random: Arc<dyn Random>,
}

/// The destination of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The address to connect to.
    pub address: SocketAddr,
    /// The expected host id; `None` for a seed known only by address.
    pub host_id: Option<HostId>,
}
