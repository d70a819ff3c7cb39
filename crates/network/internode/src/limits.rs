//! Resource limits and timeouts for internode connections.

use std::time::Duration;

use super::authentication::PeerAuthentication;
use super::compression::CompressionScope;
use super::verb::Channel;

/// Limits for a node's internode connections. All are finite.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The authentication policy for inbound and outbound connections.
    pub authentication: PeerAuthentication,
    /// The peers to which compression is offered. It is used if both sides offer it.
    pub compression: CompressionScope,
    /// Node-wide memory for compression. The connections that find none left compress less well.
    pub compression_bytes: usize,
    /// Maximum payload size. Must match on all nodes: a receiver closes the connection on an
    /// oversized message.
    pub message_bytes_max: usize,
    /// Maximum bytes of fragmented responses being reassembled per connection. Also the maximum
    /// size of a single response.
    pub reassembly_bytes_max: usize,
    /// Minimum payload size for which a message uses the large channel.
    pub large_bytes: usize,
    /// Connections per peer on the normal channel, at least 1. The peer serves each on one thread.
    pub connections_per_peer: usize,
    /// Maximum queued bytes per peer and channel. One message may exceed it if its queue is empty.
    pub queue_bytes: usize,
    /// Maximum queued bytes across all connections.
    pub node_queue_bytes: usize,
    /// Maximum in-flight requests per outbound connection.
    pub requests_max: usize,
    /// Node-wide memory for inbound frames that exceed the per-connection allowance. Such frames
    /// are not read while it is exhausted.
    pub receive_bytes: usize,
    /// Bytes of held or unsent responses at which a connection stops reading requests.
    pub response_buffer_bytes: usize,
    /// Maximum deferred requests per inbound connection.
    pub pending_max: usize,
    /// Messages that a connection handles before yielding.
    pub turn_messages_max: usize,
    /// Maximum inbound connections.
    pub connections_max: usize,
    /// Maximum inbound connections that have not completed the handshake. Beyond it, the oldest of
    /// the busiest address is closed.
    pub handshakes_max: usize,
    /// Timeout for connecting, including the handshake.
    pub connect_timeout: Duration,
    /// Maximum time a one-way message may stay queued.
    pub one_way_timeout: Duration,
    /// Reconnect backoff after the first failure, before jitter. Doubles with each further failure.
    pub backoff_min: Duration,
    /// Maximum reconnect backoff. An erased node must be reached while it listens for its former peers.
    pub backoff_max: Duration,
    /// Interval between deadline checks while any are outstanding.
    pub sweep_interval: Duration,
    /// Time without a response after a send before the peer is pinged.
    pub probe_interval: Duration,
    /// Time without a response after a send before the connection is closed.
    pub liveness_timeout: Duration,
    /// Timeout for receiving the rest of a large frame.
    pub frame_timeout: Duration,
    /// Time after which an unused connection is closed.
    pub idle_timeout: Duration,
    /// Maximum wait for outstanding responses at shutdown.
    pub drain_timeout: Duration,
}

impl Limits {
    /// Returns the number of connections to each peer on `channel`.
    pub(super) fn connection_count(&self, channel: Channel) -> usize {
        match channel {
            Channel::Normal => self.connections_per_peer,
            // Urgent verbs have one of their own, which is not compressed.
            Channel::Large => 2,
            Channel::Urgent | Channel::Bulk => 1,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            authentication: PeerAuthentication::default(),
            compression: CompressionScope::default(),
            compression_bytes: 64 << 20,
            // A 16 MiB mutation plus its envelope.
            message_bytes_max: (16 << 20) + (64 << 10),
            // A page with one 1 GiB row, plus a page of normal size.
            reassembly_bytes_max: (1 << 30) + (2 << 20),
            large_bytes: 64 << 10,
            connections_per_peer: 1,
            queue_bytes: 32 << 20,
            node_queue_bytes: 256 << 20,
            requests_max: 64 << 10,
            receive_bytes: 128 << 20,
            response_buffer_bytes: 4 << 20,
            pending_max: 1024,
            turn_messages_max: 64,
            connections_max: 4096,
            handshakes_max: 128,
            connect_timeout: Duration::from_secs(2),
            one_way_timeout: Duration::from_secs(10),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_millis(1500),
            sweep_interval: Duration::from_millis(16),
            probe_interval: Duration::from_secs(1),
            liveness_timeout: Duration::from_secs(10),
            frame_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(300),
            drain_timeout: Duration::from_secs(5),
        }
    }
}
