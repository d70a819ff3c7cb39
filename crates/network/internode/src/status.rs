//! Connection status for operators.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use helenus_gossip::HostId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Target;
use super::error::Rejection;
use super::verb::Channel;

/// The side that opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// Opened by this node to send requests.
    #[serde(rename = "out")]
    Outbound,
    /// Opened by the peer to send requests.
    #[serde(rename = "in")]
    Inbound,
}

impl Direction {
    /// Returns the name that `helenus netstats` shows.
    pub fn name(self) -> &'static str {
        match self {
            Direction::Outbound => "out",
            Direction::Inbound => "in",
        }
    }
}

/// The state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// Connected.
    Up,
    /// Connected, but not reading because receive memory is exhausted.
    Paused,
    /// Connecting or handshaking.
    Connecting,
    /// Not connected because there was nothing to send.
    Idle,
    /// Not connected because of an error.
    Down,
}

/// The status and counters of one connection. `helenus netstats --json` prints these fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// The peer's address.
    pub address: SocketAddr,
    /// The peer's host id, if known.
    #[serde(serialize_with = "write_host_id", deserialize_with = "read_host_id")]
    pub host_id: Option<HostId>,
    /// The side that opened the connection.
    pub direction: Direction,
    /// The channel.
    pub channel: Channel,
    /// The current state.
    pub state: ConnectionState,
    /// The reason the connection is down, if it is.
    pub reason: Option<String>,
    /// The rejection, if either side rejected the last handshake.
    #[serde(skip)]
    pub rejection: Option<Rejection>,
    /// Messages queued for sending.
    pub queued: usize,
    /// Bytes queued for sending.
    pub queued_bytes: usize,
    /// In-flight requests (outbound) or deferred requests (inbound).
    pub pending: usize,
    /// Messages sent.
    pub sent: u64,
    /// Wire bytes sent.
    pub sent_bytes: u64,
    /// Messages received.
    pub received: u64,
    /// Wire bytes received.
    pub received_bytes: u64,
    /// Messages dropped before sending.
    pub dropped: u64,
    /// Requests that timed out.
    pub timeouts: u64,
    /// Number of times the connection was opened.
    pub opened: u64,
}

fn write_host_id<S: Serializer>(id: &Option<HostId>, out: S) -> Result<S::Ok, S::Error> {
    id.map(|id| id.to_string()).serialize(out)
}

fn read_host_id<'de, D: Deserializer<'de>>(input: D) -> Result<Option<HostId>, D::Error> {
    let Some(uuid) = Option::<String>::deserialize(input)? else { return Ok(None) };
    let id = u128::from_str_radix(&uuid.replace('-', ""), 16).map_err(serde::de::Error::custom)?;
    Ok(Some(HostId::from_u128(id)))
}

/// The counters of one connection.
#[derive(Default)]
pub(super) struct ConnectionCounters {
    pub(super) sent: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) received: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) timeouts: AtomicU64,
    pub(super) opened: AtomicU64,
}

impl ConnectionCounters {
    /// Returns the status of a connection that is up, and has nothing queued or pending.
    pub(super) fn info(
        &self,
        direction: Direction,
        peer: Target,
        channel: Channel,
    ) -> ConnectionInfo {
        ConnectionInfo {
            direction,
            address: peer.address,
            host_id: peer.host_id,
            channel,
            state: ConnectionState::Up,
            reason: None,
            rejection: None,
            queued: 0,
            queued_bytes: 0,
            pending: 0,
            sent: self.sent.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            received: self.received.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            dropped: self.dropped.load(Relaxed),
            timeouts: self.timeouts.load(Relaxed),
            opened: self.opened.load(Relaxed),
        }
    }
}
