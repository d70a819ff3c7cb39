//! Counts the bytes that this node sends, by the rack that receives them and by their purpose.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_telemetry::Counter;
use parking_lot::Mutex;

use super::verb::Verb;

/// Compressed sizes depend on the contents, so they are published only in these steps.
const COMPRESSED_STEP_BYTES: u64 = 1 << 20;

/// The place of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names describe the fields")]
pub struct Location {
    pub data_center: String,
    pub rack: String,
}

/// The purpose of a request, and of its response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TrafficKind {
    Write,
    Read,
    Paxos,
    Hint,
    Repair,
    Streaming,
    /// Gossip, the metadata log and administration.
    #[default]
    Other,
}

/// In the order of [`TrafficKind`].
pub(super) const KIND_NAMES: [&str; 7] =
    ["write", "read", "paxos", "hint", "repair", "streaming", "other"];

/// A value for each [`TrafficKind`].
pub(super) type PerKind<T> = [T; KIND_NAMES.len()];

impl From<Verb> for TrafficKind {
    #[inline]
    fn from(verb: Verb) -> TrafficKind {
        match verb {
            Verb::Mutation | Verb::BatchStore | Verb::BatchRemove | Verb::CounterMutation => {
                TrafficKind::Write
            }
            Verb::Read | Verb::Aggregate | Verb::TextStatistics => TrafficKind::Read,
            Verb::Paxos | Verb::PaxosLease | Verb::PaxosLeaseReturn => TrafficKind::Paxos,
            Verb::HintStore | Verb::HintedMutation => TrafficKind::Hint,
            Verb::Repair | Verb::PaxosRepair => TrafficKind::Repair,
            Verb::StreamRange | Verb::StreamEstimate | Verb::StreamStatus | Verb::SnapshotRead => {
                TrafficKind::Streaming
            }
            _ => TrafficKind::Other,
        }
    }
}

/// A count of bytes on the wire, which anybody may read without a login.
#[derive(Debug, Default)]
pub(super) struct WireBytes {
    plain: Counter,
    compressed: Counter,
}

impl WireBytes {
    #[inline]
    pub(super) fn add(&self, bytes: u64, is_compressed: bool) {
        if is_compressed { &self.compressed } else { &self.plain }.add(bytes);
    }

    pub(super) fn get(&self) -> u64 {
        self.plain.get() + self.compressed.get() / COMPRESSED_STEP_BYTES * COMPRESSED_STEP_BYTES
    }
}

/// The bytes of one kind that a node has sent to one rack since it started.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RackTraffic {
    /// The receivers' data center. Empty for those that were not members yet.
    pub data_center: String,
    /// Likewise, their rack.
    pub rack: String,
    /// `write`, `read`, `paxos`, `hint`, `repair`, `streaming` or `other`.
    pub kind: String,
    /// The bytes, without those of TCP and TLS. Compressed ones count in whole MiB.
    pub bytes: u64,
}

/// The traffic of all connections.
#[derive(Debug, Default)]
pub(super) struct TrafficTotals(Mutex<BTreeMap<Location, Arc<PerKind<WireBytes>>>>);

impl TrafficTotals {
    pub(super) fn rack(&self, location: Location) -> Arc<PerKind<WireBytes>> {
        self.0.lock().entry(location).or_default().clone()
    }

    /// Returns every kind for each rack, so that the list does not show when a kind was first sent.
    pub(super) fn report(&self) -> Vec<RackTraffic> {
        let mut report = Vec::new();
        for (Location { data_center, rack }, totals) in self.0.lock().iter() {
            for (kind, bytes) in KIND_NAMES.iter().zip(totals.iter()) {
                report.push(RackTraffic {
                    data_center: data_center.clone(),
                    rack: rack.clone(),
                    kind: (*kind).to_owned(),
                    bytes: bytes.get(),
                });
            }
        }
        report
    }
}
