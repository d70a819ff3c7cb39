//! Drains the plain writes of a table whose `transactional_mode` has been turned on.
//!
//! Replicas reject those writes from the [seal](helenus_cluster::transactions) on. Before it, each
//! node completes the ones that it holds: requests in flight, logged batches and hints. A client
//! therefore sees no error, no batch stays partially applied, and a write at `ANY` reaches a
//! replica.

use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use cql_lite::wire::WriteType;
use helenus_cluster::transactions::{TransactionPhase, TransactionState};
use helenus_gossip::HostId;
use helenus_replica::{Outdated, ReplicaError, batchlog, tables_of};
use helenus_storage::model::TableId;
use parking_lot::Mutex;

use crate::requests::Coordinator;
use crate::write::WriteOptions;

/// The writes that started between two steps of a drain.
#[derive(Default)]
struct Generation {
    /// The highest fence whose drain has begun.
    fence_epoch: u64,
    /// Tables with a fence up to this epoch admit no more plain writes.
    drained_epoch: u64,
}

/// Delays a drain until a write has its outcome.
pub struct WriteGuard(Arc<Generation>);

impl WriteGuard {
    /// Returns whether this node has drained any table.
    #[inline]
    pub(crate) fn is_after_drain(&self) -> bool {
        self.0.drained_epoch > 0
    }

    /// Returns whether this write may put its decision in `table`. A batch that was under way when
    /// the mode was turned off still may, because the table's last Paxos repair follows the drain.
    pub fn may_decide_in(&self, table: &TransactionState) -> bool {
        match table.phase {
            _ if table.is_closed => false,
            TransactionPhase::Off => false,
            TransactionPhase::Disabling => self.0.drained_epoch < table.fence_epoch,
            _ => true,
        }
    }
}

/// Tracks the writes that this node coordinates, except those that complete without waiting.
#[derive(Default)]
pub struct InFlightWrites {
    current: ArcSwap<Generation>,
    earlier: Mutex<Vec<Weak<Generation>>>,
}

impl InFlightWrites {
    /// Registers a write, until the guard is dropped.
    #[inline]
    pub fn enter(&self) -> WriteGuard {
        WriteGuard(self.current.load_full())
    }

    /// Takes the steps of a drain that need no wait, and returns whether it is complete.
    ///
    /// It first waits for the writes that started before it, which may have several stages. It then
    /// stops admitting plain writes, and waits for those that it has admitted meanwhile.
    fn drain(&self, fence_epoch: u64) -> bool {
        let mut earlier = self.earlier.lock();
        loop {
            earlier.retain(|generation| generation.strong_count() > 0);
            let current = self.current.load_full();
            let next = if current.fence_epoch < fence_epoch {
                Generation { fence_epoch, drained_epoch: current.drained_epoch }
            } else if !earlier.is_empty() {
                return false;
            } else if current.drained_epoch < fence_epoch {
                Generation { fence_epoch: current.fence_epoch, drained_epoch: current.fence_epoch }
            } else {
                return true;
            };
            earlier.push(Arc::downgrade(&current));
            self.current.store(Arc::new(next));
        }
    }
}

/// Writes from before a fence that this node has yet to deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undrained {
    /// Logged batches that write the table.
    Batches,
    /// Hints for this member. They may be those of any table.
    Hints(HostId),
}

impl Coordinator {
    /// Advances the drain of the requests that started before this node applied `fence_epoch`, and
    /// returns whether it is complete. Call it until it is.
    pub fn drain_requests(&self, fence_epoch: u64) -> bool {
        self.in_flight_writes.drain(fence_epoch)
    }

    /// Looks for stored writes to `table` from before `fence_epoch`. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the batchlog cannot be read.
    pub fn find_undrained(
        &self,
        table: TableId,
        fence_epoch: u64,
    ) -> Result<Option<Undrained>, ReplicaError> {
        let Some(peers) = self.peers() else { return Ok(None) };
        // The batches come first, because their replay may store hints.
        let batches = batchlog::select_batches(&self.replica, self.clock.wall_micros(), |batch| {
            batch.write_epoch < fence_epoch && tables_of(&batch.records).any(|id| id == table)
        })?;
        if !batches.is_empty() {
            return Ok(Some(Undrained::Batches));
        }
        Ok(peers.hints.target_with_hints_before(fence_epoch).map(Undrained::Hints))
    }

    /// Returns the write epoch of `records`. A plain write of a transactional table was routed
    /// under an earlier schema, so it is dated before the fence.
    ///
    /// # Errors
    ///
    /// Fails if it is too late for such a write.
    #[inline(never)]
    pub(crate) fn admit(
        &self,
        records: &[&[u8]],
        mut write_epoch: u64,
        options: WriteOptions,
        guard: Option<&WriteGuard>,
    ) -> Result<u64, ReplicaError> {
        if options.paxos_ballot.is_some() || options.write_type == WriteType::Cas {
            return Ok(write_epoch);
        }
        let drained_epoch = match guard {
            // The drain waits for the batchlog separately.
            Some(guard) if !options.is_replay => guard.0.drained_epoch,
            _ => 0,
        };
        // Loaded after the guard, so that it has every fence that was drained.
        let state = self.metadata.borrow_state();
        for table in tables_of(records) {
            let Some(transactions) = state.transaction_state(table) else { continue };
            match transactions.phase {
                TransactionPhase::Off | TransactionPhase::Disabling => {}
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
    use super::*;

    #[test]
    fn drain_waits_for_admitted_writes_only() {
        let writes = InFlightWrites::default();
        let before = writes.enter();
        assert!(!writes.drain(7));
        let admitted = writes.enter();
        assert!(!admitted.is_after_drain());
        drop(before);
        assert!(!writes.drain(7));
        let late = writes.enter();
        assert!(late.is_after_drain());
        drop(admitted);
        assert!(writes.drain(7));
    }
}
