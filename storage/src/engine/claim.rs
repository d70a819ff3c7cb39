//! Exclusive claims on background work, and its retry state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::EngineInner;
use crate::error::Error;
use crate::model::TableId;

/// Tracks the tables with background work in progress or backing off.
#[derive(Default)]
pub(crate) struct Claims {
    state: Mutex<ClaimState>,
    /// Set when a writer signals memory or log pressure; cleared when the flush worker next polls.
    pub(crate) flush_wakeup_pending: AtomicBool,
}

#[derive(Default)]
pub(crate) struct ClaimState {
    pub(crate) flushing: BTreeSet<TableId>,
    /// Earliest retry after a failure, on the monotonic clock.
    pub(crate) flush_not_before: BTreeMap<TableId, Duration>,
    /// The error of each table whose last flush ran out of disk space.
    pub(crate) disk_full_errors: BTreeMap<TableId, Arc<Error>>,
    pub(crate) compaction_not_before: BTreeMap<TableId, Duration>,
    /// Time at which all tables were last scanned for compactions.
    pub(crate) last_compaction_scan: Option<Duration>,
}

impl Claims {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ClaimState> {
        self.state.lock()
    }
}

/// The exclusive right to flush one table. Released on drop.
pub(crate) struct FlushClaim {
    shared: Arc<EngineInner>,
    table: TableId,
}

impl FlushClaim {
    /// Returns `None` if the table is already claimed.
    pub(crate) fn flush(shared: &Arc<EngineInner>, table: TableId) -> Option<FlushClaim> {
        let is_new = shared.claims.lock().flushing.insert(table);
        is_new.then(|| FlushClaim { shared: shared.clone(), table })
    }
}

impl Drop for FlushClaim {
    fn drop(&mut self) {
        self.shared.claims.lock().flushing.remove(&self.table);
        self.shared.flush_signal.notify_all();
    }
}
