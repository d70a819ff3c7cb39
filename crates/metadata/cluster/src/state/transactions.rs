//! The state of each table that is or was transactional.
//!
//! The schema's `transactional_mode` routes writes through Paxos at once, but transactions also
//! require that no earlier plain write can still change what a quorum reads:
//!
//! ```text
//!                         seal                CREATE
//!                          |                    |
//! ALTER ------> Draining --+--> Repairing --> Enabled
//!                                  ^
//! bulk load --> Loading -----------+
//!
//! ALTER to 'off', in any phase --> Disabling --> Resolving --> Off
//! ```
//!
//! An `ALTER`, a bulk load and the start of `Resolving` are *fences*: acceptors reject Paxos rounds
//! that were planned before them. From the *seal* on, replicas reject plain writes that were
//! created before the fence.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_platform::encoding;
use helenus_storage::model::TableId;
use minicbor::{Decode, Encode};

use crate::change::Change;
use crate::state::ClusterState;
use crate::state::view_build::BuildChange;

/// The maximum length of [`TransactionState::blocked_on`].
pub const REASON_BYTES_MAX: usize = 1024;

/// The progress of a table's last change of `transactional_mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TransactionPhase {
    /// The mode is off, and no lock depends on a decision in the table.
    #[default]
    #[n(0)]
    Off,
    /// Plain writes from before the fence are being completed.
    #[n(1)]
    Draining,
    /// The table is sealed, and a repair is making its replicas equal.
    #[n(2)]
    Repairing,
    /// Transactions may use the table.
    #[n(3)]
    Enabled,
    /// The mode is off, but batches that were under way may still put a decision in the table.
    #[n(4)]
    Disabling,
    /// The table takes no more decisions, and a Paxos repair is resolving the earlier ones.
    #[n(5)]
    Resolving,
    /// A bulk load is adding rows to a table that has no plain writes left to drain.
    #[n(6)]
    Loading,
}

impl TransactionPhase {
    /// Returns the name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            TransactionPhase::Off => "off",
            TransactionPhase::Draining => "draining",
            TransactionPhase::Repairing => "repairing",
            TransactionPhase::Enabled => "enabled",
            TransactionPhase::Disabling => "disabling",
            TransactionPhase::Resolving => "resolving",
            TransactionPhase::Loading => "loading",
        }
    }

    /// Returns the phase that follows once this one's work is done, or `None` if it has no work.
    pub fn next(self) -> Option<TransactionPhase> {
        match self {
            TransactionPhase::Draining | TransactionPhase::Loading => {
                Some(TransactionPhase::Repairing)
            }
            TransactionPhase::Repairing => Some(TransactionPhase::Enabled),
            TransactionPhase::Disabling => Some(TransactionPhase::Resolving),
            TransactionPhase::Resolving => Some(TransactionPhase::Off),
            TransactionPhase::Enabled | TransactionPhase::Off => None,
        }
    }
}

/// What the cluster records about a table that is or was transactional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TransactionState {
    /// The progress since the last fence.
    #[n(0)]
    pub phase: TransactionPhase,
    /// The epoch of the last fence, or 0 if the table was created transactional and had none.
    #[n(1)]
    pub fence_epoch: u64,
    /// Replicas reject plain writes that were created before this epoch. It never decreases.
    #[n(2)]
    pub sealed_epoch: u64,
    /// Whether a `DROP` is resolving the table's transactions, so that no new one may start.
    #[n(3)]
    pub is_closed: bool,
    /// Whether the table is closed and all its transactions are resolved.
    #[n(4)]
    pub is_resolved: bool,
    /// What the current work is waiting for, once it has been waiting for a while.
    #[cbor(n(5), decode_with = "encoding::bounded::<REASON_BYTES_MAX, _>")]
    pub blocked_on: Option<String>,
}

impl TransactionState {
    /// Returns whether the mode is on, but transactions have to wait.
    pub fn is_enabling(&self) -> bool {
        matches!(
            self.phase,
            TransactionPhase::Draining | TransactionPhase::Loading | TransactionPhase::Repairing
        )
    }
}

/// A change to a [`TransactionState`]. It is ignored if the table has none.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TransactionChange {
    /// The work of a phase is done. Ignored unless the table still has this fence and phase.
    #[n(0)]
    FinishPhase {
        /// The table.
        #[n(0)]
        table: TableId,
        /// The fence after which the work started.
        #[n(1)]
        fence_epoch: u64,
        /// The finished phase.
        #[n(2)]
        phase: TransactionPhase,
    },
    /// Fences a table and sets [`TransactionState::is_closed`].
    #[n(1)]
    Close(#[n(0)] TableId),
    /// Clears [`TransactionState::is_closed`], because the table was not dropped.
    #[n(2)]
    Reopen(#[n(0)] TableId),
    /// Sets [`TransactionState::is_resolved`]. Ignored unless the table is closed, with this fence.
    #[n(3)]
    Resolved {
        /// The table.
        #[n(0)]
        table: TableId,
        /// The fence after which the Paxos repair started.
        #[n(1)]
        fence_epoch: u64,
    },
    /// Sets [`TransactionState::blocked_on`]. Every other change clears it.
    #[n(4)]
    Blocked {
        /// The table.
        #[n(0)]
        table: TableId,
        /// The reason, for operators.
        #[cbor(n(1), decode_with = "encoding::bounded::<REASON_BYTES_MAX, _>")]
        reason: Option<String>,
    },
}

impl From<TransactionChange> for Change {
    fn from(change: TransactionChange) -> Change {
        Change::Transactions(change)
    }
}

/// The state of every table that has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransactionStates {
    pub(super) states: Arc<BTreeMap<TableId, TransactionState>>,
    /// The highest fence epoch of `states`, or 0.
    fence_epoch: u64,
    /// The highest sealed epoch of `states`, or 0.
    sealed_epoch: u64,
}

impl TransactionStates {
    pub(crate) fn new(states: BTreeMap<TableId, TransactionState>) -> TransactionStates {
        let mut all = TransactionStates { states: Arc::new(states), ..Self::default() };
        all.update_epochs();
        all
    }

    fn fence(&mut self, table: TableId, phase: TransactionPhase, epoch: u64) {
        let state = Arc::make_mut(&mut self.states).entry(table).or_default();
        state.phase = phase;
        state.fence_epoch = epoch;
        state.blocked_on = None;
    }

    fn start_load(&mut self, table: TableId, epoch: u64) {
        let Some(state) = self.states.get(&table) else { return };
        match state.phase {
            TransactionPhase::Draining => self.fence(table, TransactionPhase::Draining, epoch),
            TransactionPhase::Loading | TransactionPhase::Repairing | TransactionPhase::Enabled => {
                self.fence(table, TransactionPhase::Loading, epoch);
            }
            TransactionPhase::Disabling | TransactionPhase::Resolving | TransactionPhase::Off => {}
        }
    }

    fn apply(&mut self, change: &TransactionChange, epoch: u64) {
        let (TransactionChange::FinishPhase { table, .. }
        | TransactionChange::Close(table)
        | TransactionChange::Reopen(table)
        | TransactionChange::Resolved { table, .. }
        | TransactionChange::Blocked { table, .. }) = change;
        let Some(state) = Arc::make_mut(&mut self.states).get_mut(table) else { return };
        state.blocked_on = None;
        match change {
            TransactionChange::FinishPhase { fence_epoch, phase, .. } => {
                if state.fence_epoch == *fence_epoch
                    && state.phase == *phase
                    && let Some(next) = phase.next()
                {
                    state.phase = next;
                    if *phase == TransactionPhase::Draining {
                        state.sealed_epoch = *fence_epoch;
                    }
                    // A member that has not drained its batches must plan them again.
                    if next == TransactionPhase::Resolving {
                        state.fence_epoch = epoch;
                    }
                }
            }
            TransactionChange::Close(_) => {
                state.is_closed = true;
                state.fence_epoch = epoch;
            }
            TransactionChange::Reopen(_) => {
                state.is_closed = false;
                state.is_resolved = false;
            }
            TransactionChange::Resolved { fence_epoch, .. } => {
                state.is_resolved |= state.is_closed && state.fence_epoch == *fence_epoch;
            }
            TransactionChange::Blocked { reason, .. } => state.blocked_on.clone_from(reason),
        }
    }

    fn update_epochs(&mut self) {
        self.fence_epoch = self.states.values().map(|state| state.fence_epoch).max().unwrap_or(0);
        self.sealed_epoch = self.states.values().map(|state| state.sealed_epoch).max().unwrap_or(0);
    }
}

impl ClusterState {
    /// Returns the state of a table, or `None` if it never was transactional.
    pub fn transaction_state(&self, table: TableId) -> Option<&TransactionState> {
        self.transactions.states.get(&table)
    }

    /// Iterates over the tables that are or were transactional.
    pub fn transaction_states(&self) -> impl Iterator<Item = (TableId, &TransactionState)> {
        self.transactions.states.iter().map(|(table, state)| (*table, state))
    }

    /// Returns whether `BEGIN TRANSACTION` may use a table.
    pub fn are_transactions_enabled(&self, table: TableId) -> bool {
        let state = self.transaction_state(table);
        state.is_some_and(|state| state.phase == TransactionPhase::Enabled && !state.is_closed)
    }

    /// Describes why transactions cannot use a table yet, or returns `None` unless they are being
    /// enabled.
    pub fn describe_enabling(&self, table: TableId) -> Option<String> {
        let state = self.transaction_state(table).filter(|state| state.is_enabling())?;
        let table = self.schema.table_by_id(table)?;
        let reason = state.blocked_on.as_ref().map(|reason| format!(": {reason}"));
        let reason = reason.unwrap_or_default();
        let name = table.qualified_name();
        Some(format!("Transactions on {name} are not enabled yet ({}){reason}", state.phase.name()))
    }

    /// Returns whether a table is about to be dropped, and so must not hold a new decision.
    pub fn is_closed_for_drop(&self, table: TableId) -> bool {
        self.transaction_state(table).is_some_and(|state| state.is_closed)
    }

    /// Returns the epoch of a table's last fence, or 0 if it had none.
    #[inline]
    pub fn transaction_fence(&self, table: TableId) -> u64 {
        self.transaction_state(table).map_or(0, |state| state.fence_epoch)
    }

    /// Returns the epoch of the last fence of any table, or 0.
    #[inline]
    pub fn transaction_fence_epoch(&self) -> u64 {
        self.transactions.fence_epoch
    }

    /// Returns the highest [`TransactionState::sealed_epoch`] of any table, or 0.
    #[inline]
    pub fn sealed_epoch(&self) -> u64 {
        self.transactions.sealed_epoch
    }

    /// Returns whether a table rejects plain writes that were created at `write_epoch`.
    pub fn is_sealed_against(&self, table: TableId, write_epoch: u64) -> bool {
        self.transaction_state(table).is_some_and(|state| write_epoch < state.sealed_epoch)
    }

    /// Returns whether a [`TransactionState`] may have changed since `earlier`.
    pub fn has_transaction_changes_since(&self, earlier: &ClusterState) -> bool {
        !Arc::ptr_eq(&self.transactions.states, &earlier.transactions.states)
    }

    /// Updates the states for the entry that led from `old` to this state.
    pub(crate) fn advance_transactions(&mut self, old: &ClusterState, changes: &[Change]) {
        let epoch = self.epoch;
        let all = &mut self.transactions;
        for entry in self.schema.changed_tables(&old.schema) {
            let id = *entry.key;
            let Some(table) = entry.new else {
                if all.states.contains_key(&id) {
                    Arc::make_mut(&mut all.states).remove(&id);
                }
                continue;
            };
            if table.is_transactional() == entry.old.is_some_and(|old| old.is_transactional()) {
                continue;
            }
            if !table.is_transactional() {
                all.fence(id, TransactionPhase::Disabling, epoch);
            } else if entry.old.is_none() && old.bulk_load_of(id).is_none() {
                all.fence(id, TransactionPhase::Enabled, 0);
            } else {
                all.fence(id, TransactionPhase::Draining, epoch);
            }
        }
        for change in changes {
            match change {
                Change::Transactions(change) => all.apply(change, epoch),
                // The rows bypass Paxos, and reach the replicas at different times.
                Change::ViewBuild(BuildChange::StartLoad(load)) => {
                    for id in load.tables.iter() {
                        all.start_load(id, epoch);
                    }
                }
                _ => {}
            }
        }
        if self.has_transaction_changes_since(old) {
            self.transactions.update_epochs();
        }
    }
}
