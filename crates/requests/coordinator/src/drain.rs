//! Waits for the writes that this node coordinates, before a table is sealed or the node leaves.
//!
//! Once a table's `transactional_mode` has been turned on, replicas reject its plain writes from the
//! [seal](helenus_cluster::transactions) on. Before it, each node completes the ones that it holds:
//! requests in flight, logged batches and hints. A client therefore sees no error, no batch stays
//! partially applied, and a write at `ANY` reaches a replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cql_lite::wire::WriteType;
use helenus_cluster::transactions::{TransactionPhase, TransactionState};
use helenus_cluster::write_barrier::{Generation, WriteBarrier};
use helenus_replica::{Outdated, ReplicaError, batchlog, tables_of};
use helenus_storage::model::TableId;

use crate::requests::Coordinator;
use crate::write::{WriteAttempt, WriteMode};

/// Delays a drain until a write has its outcome.
pub type WriteGuard = Arc<Generation<DrainProgress>>;

/// How far this node had drained its transactional tables when a write started.
#[derive(Clone, Copy, Default)]
pub struct DrainProgress {
    /// The highest fence whose drain has begun.
    fence_epoch: u64,
    /// Tables with a fence up to this epoch admit no more plain writes.
    drained_epoch: u64,
}

impl DrainProgress {
    /// Returns whether this node has drained any table.
    #[inline]
    pub(crate) fn is_after_drain(&self) -> bool {
        self.drained_epoch > 0
    }

    /// Returns whether this write may put its decision in `table`. A batch that was under way when
    /// the mode was turned off still may, because another fence precedes the last Paxos repair.
    pub fn may_decide_in(&self, table: &TransactionState) -> bool {
        match table.phase {
            _ if table.is_closed => false,
            TransactionPhase::Off | TransactionPhase::Resolving => false,
            TransactionPhase::Disabling => self.drained_epoch < table.fence_epoch,
            _ => true,
        }
    }
}

/// Waits for the writes that started before the first call for `epoch`, which may have several
/// stages. Then stops admitting plain writes, and waits for those that it has admitted meanwhile.
async fn drain(writes: &WriteBarrier<DrainProgress>, epoch: u64) {
    if writes.enter().fence_epoch < epoch {
        writes.advance(|old| DrainProgress { fence_epoch: old.fence_epoch.max(epoch), ..*old });
    }
    writes.wait_for_earlier().await;
    if writes.enter().drained_epoch < epoch {
        writes.advance(|old| DrainProgress { drained_epoch: old.drained_epoch.max(epoch), ..*old });
    }
    writes.wait_for_earlier().await;
}

impl Coordinator {
    /// Drains the requests that started before this node applied `fence_epoch`. If the future is
    /// dropped, the next call continues the drain.
    pub async fn drain_requests(&self, fence_epoch: u64) {
        drain(&self.in_flight_writes, fence_epoch).await;
    }

    /// Stops coordinating client writes, and waits until those in flight can store no more hints or
    /// batches. That takes as long as their replicas take to respond or time out.
    pub async fn close(&self) {
        // A write checks this after it has entered a barrier.
        self.is_closed.store(true, Ordering::SeqCst);
        let drained = async {
            self.in_flight_writes.advance(|progress| *progress);
            self.in_flight_writes.wait_for_earlier().await;
            self.unanswered_writes.advance(|()| ());
            self.unanswered_writes.wait_for_earlier().await;
        };
        // A request that nobody polls, such as that of a stalled client, must not keep the node
        // from leaving. A logged batch waits for the batchlog, for memtable space, and for its
        // replicas.
        let timeouts = self.longest_timeouts();
        let duration_max = (timeouts.write * 3).max(timeouts.counter_write + timeouts.write);
        self.runtime.timeout(duration_max, drained).await;
    }

    /// Looks for stored writes to `table` from before `fence_epoch`, and describes them for an
    /// operator. Hints count whatever their table. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the batchlog cannot be read.
    pub fn find_undrained(
        &self,
        table: TableId,
        fence_epoch: u64,
    ) -> Result<Option<String>, ReplicaError> {
        let Some(peers) = self.peers() else { return Ok(None) };
        // The batches come first, because their replay may store hints.
        let now = self.clock.wall_micros();
        let batches = batchlog::select_batches(&self.replica, now, None, |batch| {
            batch.write_epoch < fence_epoch && tables_of(&batch.records).any(|id| id == table)
        })?;
        if !batches.is_empty() {
            return Ok(Some("earlier logged batches await replay".to_owned()));
        }
        let Some(host) = peers.hints.target_with_hints_before(fence_epoch) else { return Ok(None) };
        let state = self.metadata.state();
        let member = state.members.get(&host);
        let target = member.map_or(host.to_string(), |m| m.internode_address.to_string());
        Ok(Some(format!("earlier hints for {target} await delivery")))
    }
}

impl WriteAttempt<'_> {
    /// Returns the write epoch to use. A plain write of a transactional table was routed under an
    /// earlier schema, so it is dated before the fence.
    ///
    /// # Errors
    ///
    /// Fails if it is too late for such a write.
    #[inline(never)]
    pub(crate) fn admit(&self, guard: Option<&WriteGuard>) -> Result<u64, ReplicaError> {
        let WriteAttempt { coordinator, records, mut write_epoch, options, .. } = *self;
        if options.mode.paxos_ballot().is_some() || options.write_type == WriteType::Cas {
            return Ok(write_epoch);
        }
        let drained_epoch = match guard {
            // The drain waits for the batchlog separately.
            Some(guard) if options.mode != WriteMode::Replay => guard.drained_epoch,
            _ => 0,
        };
        // Loaded after the guard, so that it has every fence that was drained.
        let state = coordinator.metadata.borrow_state();
        for table in tables_of(records) {
            let Some(transactions) = state.transaction_state(table) else { continue };
            match transactions.phase {
                TransactionPhase::Off
                | TransactionPhase::Disabling
                | TransactionPhase::Resolving => {}
                TransactionPhase::Draining if transactions.fence_epoch > drained_epoch => {
                    write_epoch = write_epoch.min(transactions.fence_epoch - 1);
                }
                _ => return Err(Outdated::Sealed.into()),
            }
        }
        Ok(write_epoch)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn drain_waits_for_admitted_writes_only() {
        let writes = WriteBarrier::default();
        let is_drained = || drain(&writes, 7).now_or_never().is_some();
        let before = writes.enter();
        assert!(!is_drained());
        let admitted = writes.enter();
        assert!(!admitted.is_after_drain());
        drop(before);
        assert!(!is_drained());
        let late = writes.enter();
        assert!(late.is_after_drain());
        drop(admitted);
        assert!(is_drained());
    }
}
