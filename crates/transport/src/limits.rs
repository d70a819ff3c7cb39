//! Per-connection and node-wide limits of the native protocol server.

use std::time::Duration;

/// Server limits. All are finite, so that no client can exhaust the node's memory.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum concurrent connections.
    pub connections_max: usize,
    /// Maximum concurrent connections per client address; 0 means no separate limit.
    pub connections_per_address_max: usize,
    /// Maximum frame body size (`native_transport_max_frame_size`).
    pub frame_bytes_max: usize,
    /// Maximum frame body size before STARTUP completes.
    pub first_frame_bytes_max: usize,
    /// Maximum length of a statement's text.
    pub statement_bytes_max: usize,
    /// Total memory for all connections: their base allowances plus the shared pool.
    pub bytes_in_flight_max: usize,
    /// Maximum bytes of one connection's responses, both buffered and expected. The input that it
    /// reads ahead has a separate limit of the same size.
    pub connection_bytes_in_flight_max: usize,
    /// Initial estimate of the size of a connection's deferred responses.
    pub expected_response_bytes: usize,
    /// Node-wide limit on deferred requests. Beyond it, each connection may have only one.
    pub node_deferred_max: usize,
    /// Requests that a connection executes before yielding.
    pub turn_requests_max: usize,
    /// Work units per turn; see [`Budget`](helenus_platform::budget::Budget). A unit takes 50 ns
    /// within a partition, and up to 200 ns in a scan of many small partitions.
    pub turn_work_units: u64,
    /// Maximum deferred requests per connection. Fewer are started while their latency is high.
    pub deferred_max: usize,
    /// Maximum batches of reads that one connection may run on other tasks; 0 disables offloading.
    pub offloaded_batches_max: usize,
    /// Maximum bytes of responses held for the commit log.
    pub held_bytes_max: usize,
    /// Maximum bytes of unsent responses. The last response, and those of batches that are already
    /// running, may exceed it.
    pub output_bytes_max: usize,
    /// The time within which clients expect the response to a read. Bounds its queue delay.
    pub read_timeout: Duration,
    /// Like `read_timeout`, for all other statements.
    pub write_timeout: Duration,
    /// Time allowed to complete STARTUP and login before the connection is closed.
    pub startup_timeout: Duration,
    /// While memory is low, a connection with unread responses or a partial frame is closed after
    /// this long without progress.
    pub stall_timeout: Duration,
    /// Maximum wait for in-flight responses at shutdown.
    pub drain_timeout: Duration,
}

impl Limits {
    pub(crate) fn shortest_timeout(&self) -> Duration {
        self.read_timeout.min(self.write_timeout)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 10_000,
            connections_per_address_max: 0,
            frame_bytes_max: 16 << 20,
            first_frame_bytes_max: 100_000,
            statement_bytes_max: 16 << 20,
            bytes_in_flight_max: 512 << 20,
            connection_bytes_in_flight_max: 32 << 20,
            expected_response_bytes: 16 << 10,
            node_deferred_max: 16_384,
            turn_requests_max: 64,
            turn_work_units: 4000,
            deferred_max: 1024,
            offloaded_batches_max: 0,
            held_bytes_max: 4 << 20,
            output_bytes_max: 1 << 20,
            read_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(2),
            startup_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(30),
            drain_timeout: Duration::from_secs(5),
        }
    }
}
