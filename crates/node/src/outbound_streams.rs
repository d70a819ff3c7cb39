//! Accounting of the data that this node streams to pending replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_cluster::metadata::Metadata;
use helenus_common::HostId;
use helenus_internode::{HandlerOutcome, ResponseWriter};
use helenus_telemetry::Counter;
use parking_lot::Mutex;

/// Bytes streamed to each peer. Clones share the same state.
#[derive(Clone)]
pub(super) struct OutboundStreams {
    total_bytes: Arc<Counter>,
    /// Bounded by the number of members seen since startup.
    by_host: Arc<Mutex<BTreeMap<HostId, StreamProgress>>>,
}

/// Bytes streamed to one peer since the last ring change, including retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct StreamProgress {
    ring_epoch: u64,
    bytes: u64,
}

impl OutboundStreams {
    pub(super) fn new(total: Arc<Counter>) -> OutboundStreams {
        OutboundStreams { total_bytes: total, by_host: Arc::default() }
    }

    /// Counts the size of a streaming response once it is available.
    pub(super) fn record(
        &self,
        host: HostId,
        metadata: &Arc<Metadata>,
        outcome: HandlerOutcome,
        reply: &ResponseWriter<'_>,
    ) -> HandlerOutcome {
        match outcome {
            HandlerOutcome::Pending(response) => {
                let (streams, metadata) = (self.clone(), metadata.clone());
                HandlerOutcome::Pending(Box::pin(async move {
                    let response = response.await;
                    let bytes = response.result.as_ref().map_or(0, bytes::Bytes::len);
                    streams.add(host, metadata.ring_epoch(), bytes);
                    response
                }))
            }
            immediate => {
                self.add(host, metadata.ring_epoch(), reply.len());
                immediate
            }
        }
    }

    fn add(&self, host: HostId, ring_epoch: u64, bytes: usize) {
        self.total_bytes.add(bytes as u64);
        let mut by_host = self.by_host.lock();
        let progress = by_host.entry(host).or_default();
        if progress.ring_epoch < ring_epoch {
            *progress = StreamProgress { ring_epoch, bytes: 0 };
        }
        progress.bytes += bytes as u64;
    }

    /// Returns the bytes streamed to each peer during `ring_epoch`.
    pub(super) fn bytes_by_peer(&self, ring_epoch: u64) -> Vec<(HostId, u64)> {
        let by_host = self.by_host.lock();
        let progress = by_host.iter().filter(|(_, progress)| progress.ring_epoch == ring_epoch);
        progress.map(|(host, progress)| (*host, progress.bytes)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_resets_on_ring_change() {
        let streams = OutboundStreams::new(Arc::default());
        streams.add(HostId([1; 16]), 5, 100);
        streams.add(HostId([2; 16]), 5, 1);
        streams.add(HostId([1; 16]), 5, 10);
        assert_eq!(streams.bytes_by_peer(5), [(HostId([1; 16]), 110), (HostId([2; 16]), 1)]);
        streams.add(HostId([1; 16]), 8, 7);
        assert_eq!(
            (streams.bytes_by_peer(8), streams.total_bytes.get()),
            (vec![(HostId([1; 16]), 7)], 118)
        );
    }
}
