//! What other nodes copy from this one, because they are to have ranges that it has.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use helenus_cluster::metadata::Metadata;
use helenus_internode::{Received, ReplyWriter};
use helenus_telemetry::Counter;

/// What members have taken. Clones are the same.
#[derive(Clone)]
pub(super) struct Copied {
    total: Arc<Counter>,
    /// By host id; there are as many as there were members since the start.
    by_host: Arc<Mutex<BTreeMap<[u8; 16], Taken>>>,
}

/// What one of them has taken since the ring has changed last. What it copies again counts again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Taken {
    ring_version: u64,
    bytes: u64,
}

impl Copied {
    pub(super) fn new(total: Arc<Counter>) -> Copied {
        Copied { total, by_host: Arc::default() }
    }

    /// Counts the answer to a member that copies, when there is one.
    pub(super) fn count(
        &self,
        host: [u8; 16],
        metadata: &Arc<Metadata>,
        received: Received,
        reply: &ReplyWriter<'_>,
    ) -> Received {
        match received {
            Received::Pending(answer) => {
                let (copied, metadata) = (self.clone(), metadata.clone());
                Received::Pending(Box::pin(async move {
                    let answer = answer.await;
                    let bytes = answer.result.as_ref().map_or(0, bytes::Bytes::len);
                    copied.add(host, metadata.ring_version(), bytes);
                    answer
                }))
            }
            answered => {
                self.add(host, metadata.ring_version(), reply.len());
                answered
            }
        }
    }

    fn add(&self, host: [u8; 16], ring_version: u64, bytes: usize) {
        self.total.add(bytes as u64);
        let mut by_host = self.by_host.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = by_host.entry(host).or_default();
        if taken.ring_version < ring_version {
            *taken = Taken { ring_version, bytes: 0 };
        }
        taken.bytes += bytes as u64;
    }

    /// The bytes that each member has taken since this change of the ring.
    pub(super) fn since(&self, ring_version: u64) -> Vec<([u8; 16], u64)> {
        let by_host = self.by_host.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = by_host.iter().filter(|(_, taken)| taken.ring_version == ring_version);
        taken.map(|(host, taken)| (*host, taken.bytes)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_taken_for_an_earlier_ring_is_not_shown() {
        let copied = Copied::new(Arc::default());
        copied.add([1; 16], 5, 100);
        copied.add([2; 16], 5, 1);
        copied.add([1; 16], 5, 10);
        assert_eq!(copied.since(5), [([1; 16], 110), ([2; 16], 1)]);
        copied.add([1; 16], 8, 7);
        assert_eq!((copied.since(8), copied.total.get()), (vec![([1; 16], 7)], 118));
    }
}
