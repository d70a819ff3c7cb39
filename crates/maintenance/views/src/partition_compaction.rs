//! Compacts the partitions from which sweeps of single partitions have deleted many pointers.
//!
//! Until then, each read of a queue skips their tombstones. The compaction that follows a sweep of
//! the whole view is not enough, because it gets rarer as the view grows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_internode::{BASE_LEVEL, OneWay, Rpc, Verb, VerbRegistry};
use helenus_platform::signal::{Signal, wait_for};
use helenus_storage::model::{TableId, Token};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::service::ViewService;

/// A partition is compacted once it has this many new tombstones.
const TOMBSTONES_MIN: u64 = 4096;
/// Beyond this many partitions, the one with the fewest tombstones is forgotten.
const PARTITIONS_MAX: usize = 1024;
/// A partition may share its files with much other data, so each compaction is followed by a break
/// of this multiple of its duration.
const REST_FACTOR: u32 = 9;
/// The duration includes the wait for other compactions of the view, which can take hours.
const REST_MAX: Duration = Duration::from_secs(60);

/// Tells a replica that a sweep has deleted pointers. A lost message only delays a compaction.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct PointersSwept {
    #[n(0)]
    pub(crate) view: TableId,
    #[n(1)]
    pub(crate) token: Token,
    #[n(2)]
    pub(crate) pointers: u64,
}

impl Rpc for PointersSwept {
    const VERB: Verb = Verb::PointersSwept;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = OneWay;
}

/// The tombstones that this node's partitions have received since their last compaction.
#[derive(Default)]
pub(crate) struct SweptPartitions {
    tombstones: Mutex<BTreeMap<(TableId, Token), u64>>,
    changed: Signal,
}

impl SweptPartitions {
    fn add(&self, swept: PointersSwept) {
        let mut tombstones = self.tombstones.lock();
        let partition = (swept.view, swept.token);
        if tombstones.len() >= PARTITIONS_MAX
            && !tombstones.contains_key(&partition)
            && let Some((&least, _)) = tombstones.iter().min_by_key(|(_, count)| **count)
        {
            tombstones.remove(&least);
        }
        let count = tombstones.entry(partition).or_default();
        *count = count.saturating_add(swept.pointers);
        drop(tombstones);
        self.changed.notify_all();
    }

    fn take_due(&self) -> Option<(TableId, Token)> {
        let mut tombstones = self.tombstones.lock();
        let (&partition, &count) = tombstones.iter().max_by_key(|(_, count)| **count)?;
        if count < TOMBSTONES_MIN {
            return None;
        }
        tombstones.remove(&partition);
        Some(partition)
    }
}

impl ViewService {
    /// Serves [`Verb::PointersSwept`].
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        let service = Arc::downgrade(self);
        verbs.serve(move |swept: PointersSwept, _, responder| {
            if let Some(service) = service.upgrade() {
                service.swept_partitions.add(swept);
            }
            responder.no_response()
        });
    }

    /// Sends `swept` to the live replicas of its partition.
    pub(crate) fn notify_replicas(&self, swept: PointersSwept) {
        let coordinator = &self.context.coordinator;
        let state = self.context.metadata.state();
        // The view may have been dropped.
        let Some(view) = state.schema.table_by_id(swept.view) else { return };
        let Some(keyspace) = state.schema.keyspace(&view.keyspace) else { return };
        let Ok(placement) = self.context.locator.placement(&state, keyspace.id) else { return };
        let replicas = &placement.replicas(swept.token.0).natural;
        for node in placement.resolve_nodes(&self.context.locator.alive(&placement, replicas)) {
            if node.is_self {
                self.swept_partitions.add(swept);
            } else if let Some(peers) = coordinator.peers()
                && let Err(error) = peers.internode.send(&node.target, swept)
            {
                tracing::debug!(peer = %node.target.address, %error, "cannot report a sweep");
            }
        }
    }

    /// Compacts the files of one partition at a time. Never completes.
    pub(crate) async fn compact_partitions(&self) {
        let context = &self.context;
        let partitions = &self.swept_partitions;
        loop {
            let (view, token) = wait_for([&partitions.changed], || partitions.take_due()).await;
            let started_at = context.clock.monotonic();
            self.compact(view, Some(token)).await;
            let duration = context.clock.monotonic().saturating_sub(started_at);
            context.tasks.runtime().sleep(REST_MAX.min(duration * REST_FACTOR)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn swept(token: i64, pointers: u64) -> PointersSwept {
        PointersSwept { view: TableId(1), token: Token(token), pointers }
    }

    #[test]
    fn busy_partition_becomes_due_among_many_quiet_ones() {
        let partitions = SweptPartitions::default();
        partitions.add(swept(-1, TOMBSTONES_MIN - 1));
        for token in 0..5000 {
            partitions.add(swept(token, 64));
        }
        assert_eq!(partitions.tombstones.lock().len(), PARTITIONS_MAX);
        assert_eq!(partitions.take_due(), None);
        partitions.add(swept(-1, u64::MAX));
        assert_eq!(partitions.take_due(), Some((TableId(1), Token(-1))));
        assert_eq!(partitions.take_due(), None);
    }
}
