//! Makes a local write atomic with its check of the [view fences](crate::views), without a lock.
//!
//! A write holds a [`WritePermit`] from the check until it is readable. Before the applier publishes
//! a fence, it gives the new state to later permits and waits for the earlier ones. A read that is
//! served after the fence therefore sees every write that the fence did not reject.
//!
//! While there are views, a change of the ring waits in the same way. A node that appends pointers
//! together with their base rows can then rely on being their only replica. So does the
//! [seal](crate::transactions) of a transactional table.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use crate::state::ClusterState;

struct Generation {
    state: Arc<ClusterState>,
    /// Never sends. The channel closes once the permits of all generations that share it are gone.
    sender: SyncSender<()>,
}

/// The state against which a local write is checked. It may be about to be published.
///
/// It delays the next fence, so it must not be held across a wait.
pub struct WritePermit(Guard<Arc<Generation>>);

impl Deref for WritePermit {
    type Target = ClusterState;

    #[inline]
    fn deref(&self) -> &ClusterState {
        &self.0.state
    }
}

pub(super) struct WriteGate {
    current: ArcSwap<Generation>,
    /// Belongs to the generations since the last fence.
    receiver: Mutex<Receiver<()>>,
}

impl WriteGate {
    pub(super) fn new(state: Arc<ClusterState>) -> WriteGate {
        let (sender, receiver) = sync_channel(0);
        let current = ArcSwap::from_pointee(Generation { state, sender });
        WriteGate { current, receiver: Mutex::new(receiver) }
    }

    #[inline]
    pub(super) fn enter(&self) -> WritePermit {
        WritePermit(self.current.load())
    }

    /// Gives `state` to later permits. If it has a new fence, or views and a new ring, blocks until
    /// all earlier permits have been dropped.
    pub(super) fn advance(&self, state: Arc<ClusterState>) {
        let mut receiver = self.receiver.lock();
        let previous = self.current.load_full();
        let is_fence = state.view_fence_epoch() > previous.state.view_fence_epoch()
            || state.has_transaction_changes_since(&previous.state);
        let moves_views = state.schema.has_views() && state.ring_epoch > previous.state.ring_epoch;
        if !is_fence && !moves_views {
            let sender = previous.sender.clone();
            self.current.store(Arc::new(Generation { state, sender }));
            return;
        }
        drop(previous);
        let (sender, next_receiver) = sync_channel(0);
        self.current.store(Arc::new(Generation { state, sender }));
        let is_closed = receiver.recv().is_err();
        debug_assert!(is_closed, "nothing is sent");
        *receiver = next_receiver;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicBool, Ordering};

    use helenus_storage::model::TableId;

    use super::*;
    use crate::views::{ViewState, ViewStates};

    fn fenced_at(base: &ClusterState, fence_epoch: u64) -> Arc<ClusterState> {
        let view = ViewState { fence_epoch, ..ViewState::default() };
        let mut state = base.clone();
        state.views = ViewStates::new(BTreeMap::from([(TableId(2000), view)]));
        Arc::new(state)
    }

    #[test]
    fn fence_waits_for_all_earlier_permits() {
        let base = ClusterState::empty().unwrap();
        let gate = WriteGate::new(fenced_at(&base, 1));
        let permit = gate.enter();
        // A state without a new fence does not wait, and must not make the gate forget the permit.
        gate.advance(fenced_at(&base, 1));
        let is_released = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                gate.advance(fenced_at(&base, 2));
                assert!(is_released.load(Ordering::SeqCst));
            });
            while gate.enter().view_fence_epoch() < 2 {
                std::thread::yield_now();
            }
            for _ in 0..100 {
                std::thread::yield_now();
            }
            assert_eq!(permit.view_fence_epoch(), 1);
            is_released.store(true, Ordering::SeqCst);
            drop(permit);
        });
    }
}
