//! Internode messaging metrics.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::histogram::BucketCounts;
use helenus_telemetry::{Counter, LatencyHistogram, Registry};

use super::traffic::{RackTraffic, TrafficTotals, WireBytes};
use super::verb::{Channel, Verb};

/// One counter for each channel.
type PerChannel = [Arc<Counter>; 4];

/// Node-wide internode metrics, mostly per channel.
#[derive(Debug)]
pub struct InternodeMetrics {
    /// Messages written, including responses.
    pub(super) sent: PerChannel,
    /// Messages read, including responses.
    pub(super) received: PerChannel,
    pub(super) sent_bytes: Arc<[WireBytes; 4]>,
    pub(super) received_bytes: Arc<[WireBytes; 4]>,
    pub(super) traffic: Arc<TrafficTotals>,
    /// Connections that were meant to have compressed streams, but found no memory for them.
    pub(super) compression_denied: Arc<Counter>,
    pub(super) expired_before_sending: PerChannel,
    pub(super) expired_before_handling: PerChannel,
    /// Responses that completed after their request's deadline.
    pub(super) late_responses: PerChannel,
    /// Messages rejected by a queue limit.
    pub(super) queue_full: PerChannel,
    /// One-way messages dropped because the connection failed.
    pub(super) dropped_on_disconnect: PerChannel,
    pub(super) timeouts: PerChannel,
    /// Outbound connections opened.
    pub(super) connections_opened: PerChannel,
    /// Outbound connections that were lost or could not be opened.
    pub(super) connections_failed: PerChannel,
    /// Requests from other data centers that this node forwarded within its own.
    pub(super) forwarded: Arc<Counter>,
    /// Inbound connections rejected.
    pub(super) rejected: Arc<Counter>,
    /// Connections closed because of corrupt or malformed input.
    pub(super) corrupted: Arc<Counter>,
    /// Panics in message handlers and response callbacks.
    pub(super) panics: Arc<Counter>,
    /// Samples the reads, writes and Paxos requests that this node serves as a replica.
    pub replica_latency: Arc<LatencyHistogram>,
    /// Messages dropped for any reason, in the order of [`Verb::ALL`].
    dropped_verbs: [Arc<Counter>; Verb::ALL.len()],
    /// Time spent in outbound queues, in the order of [`Verb::ALL`].
    queue_time: [Arc<LatencyHistogram>; Verb::ALL.len()],
}

/// Statistics for one verb since startup.
#[derive(Debug, Clone)]
pub struct VerbStats {
    /// The message type.
    pub verb: Verb,
    /// Number of dropped messages.
    pub dropped: u64,
    /// Nanoseconds that sent messages spent in the outbound queue, including connection setup.
    pub queue_time: BucketCounts,
}

/// Dropped messages, labeled by channel and reason.
const DROPPED: &str = "helenus_internode_dropped_total";
const DROPPED_HELP: &str = "Internode messages dropped.";

fn register_wire_bytes(
    registry: &Registry,
    name: &'static str,
    help: &'static str,
) -> Arc<[WireBytes; 4]> {
    let totals = Arc::<[WireBytes; 4]>::default();
    let source = totals.clone();
    registry.callback(name, help, move || {
        let series = |channel: Channel| {
            (vec![("channel", channel.name().to_owned())], source[channel.index()].get() as f64)
        };
        Channel::ALL.map(series).into()
    });
    totals
}

fn register_traffic(registry: &Registry) -> Arc<TrafficTotals> {
    let totals = Arc::<TrafficTotals>::default();
    let source = totals.clone();
    let help = "Wire bytes sent, by rack and kind. Compressed ones count in whole MiB.";
    registry.callback("helenus_internode_rack_sent_bytes_total", help, move || {
        let series = |RackTraffic { data_center, rack, kind, bytes }| {
            (vec![("to_data_center", data_center), ("to_rack", rack), ("kind", kind)], bytes as f64)
        };
        source.report().into_iter().map(series).collect()
    });
    totals
}

impl InternodeMetrics {
    /// Registers the metrics.
    pub fn new(registry: &Registry) -> Arc<Self> {
        let counter = |name, help| {
            Channel::ALL.map(|channel| {
                registry.counter(name, help, vec![("channel", channel.name().to_owned())])
            })
        };
        let dropped = |reason: &str| {
            Channel::ALL.map(|channel| {
                let labels =
                    vec![("channel", channel.name().to_owned()), ("reason", reason.to_owned())];
                registry.counter(DROPPED, DROPPED_HELP, labels)
            })
        };
        let bytes = |name, help| register_wire_bytes(registry, name, help);
        let unlabeled = |name, help| registry.counter(name, help, Vec::new());
        Arc::new(InternodeMetrics {
            sent: counter("helenus_internode_sent_total", "Internode messages sent."),
            received: counter("helenus_internode_received_total", "Internode messages received."),
            sent_bytes: bytes("helenus_internode_sent_bytes_total", "Wire bytes sent to peers."),
            received_bytes: bytes(
                "helenus_internode_received_bytes_total",
                "Wire bytes received from peers.",
            ),
            traffic: register_traffic(registry),
            compression_denied: unlabeled(
                "helenus_internode_compression_denied_total",
                "Internode connections that compress less well, for lack of memory.",
            ),
            expired_before_sending: dropped("expired_before_sending"),
            expired_before_handling: dropped("expired_before_handling"),
            late_responses: dropped("late_response"),
            queue_full: dropped("queue_full"),
            dropped_on_disconnect: dropped("no_connection"),
            timeouts: counter(
                "helenus_internode_timeouts_total",
                "Internode requests that timed out.",
            ),
            connections_opened: counter(
                "helenus_internode_connections_opened_total",
                "Outbound internode connections opened.",
            ),
            connections_failed: counter(
                "helenus_internode_connections_failed_total",
                "Outbound internode connections that were lost or could not be opened.",
            ),
            forwarded: unlabeled(
                "helenus_internode_forwarded_total",
                "Requests forwarded to other nodes on behalf of a peer.",
            ),
            rejected: unlabeled(
                "helenus_internode_rejected_total",
                "Inbound internode connections rejected.",
            ),
            corrupted: unlabeled(
                "helenus_internode_corrupted_total",
                "Internode connections closed because of corrupt or malformed input.",
            ),
            panics: unlabeled(
                "helenus_internode_panics_total",
                "Panics while handling internode messages.",
            ),
            replica_latency: registry.histogram(
                "helenus_replica_request_seconds",
                "Time until the response to a peer's read or write can be sent. Sampled.",
                Vec::new(),
            ),
            dropped_verbs: Verb::ALL.map(|verb| {
                registry.counter(
                    "helenus_internode_dropped_by_verb_total",
                    "Internode messages dropped, by verb.",
                    vec![("verb", verb.name().to_owned())],
                )
            }),
            queue_time: Verb::ALL.map(|verb| {
                registry.histogram(
                    "helenus_internode_queue_time_seconds",
                    "Time that internode messages spent in the outbound queue.",
                    vec![("verb", verb.name().to_owned())],
                )
            }),
        })
    }

    pub(super) fn record_queue_time(&self, verb: Verb, queue_time: Duration) {
        self.queue_time[verb.index()].record(queue_time);
    }

    /// Counts a dropped message by verb. The caller also counts it by channel and reason.
    pub(super) fn record_drop(&self, verb: Verb) {
        self.dropped_verbs[verb.index()].increment();
    }

    /// Returns the bytes sent since startup, by rack and kind.
    pub fn traffic(&self) -> Vec<RackTraffic> {
        self.traffic.report()
    }

    /// Returns per-verb statistics since startup.
    pub fn verb_stats(&self) -> Vec<VerbStats> {
        let stats = |verb: Verb| VerbStats {
            verb,
            dropped: self.dropped_verbs[verb.index()].get(),
            queue_time: self.queue_time[verb.index()].snapshot(),
        };
        Verb::ALL.map(stats).into()
    }
}
