//! The state of materialized views, and their fences.
//!
//! A write stores its view pointers before its base rows. A *fence* bounds the time between the two:
//! a replica that has applied it rejects the base rows of writes whose pointers were planned before
//! it. After a fence, a read of the base table therefore sees every write whose pointer is older
//! than [`ViewState::fence_micros`], unless the replicas that it reads never accept that write.
//!
//! Creating a view is a fence, and so is truncating it or its base table.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_schema::Schema;
use helenus_storage::model::{MutationRef, TableId};
use minicbor::{Decode, Encode};

use crate::change::Change;
use crate::state::ClusterState;

/// Pointers share timestamps, because distinct ones would take almost as much space as their keys.
/// The timestamps still follow the clock, on which incremental repair relies.
const TIMESTAMP_RESOLUTION_MICROS: i64 = 10_000_000;

/// What the cluster records about a materialized view, apart from its definition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ViewState {
    /// The epoch of the last fence.
    #[n(0)]
    pub fence_epoch: u64,
    /// The lowest timestamp of a pointer that is planned after the fence, in microseconds since the
    /// Unix epoch. It is 0 until the first [`Change::FenceViews`], and never decreases.
    #[n(1)]
    pub fence_micros: i64,
}

impl ViewState {
    /// Returns the timestamp of a pointer that is written at `now_micros`.
    pub fn pointer_timestamp(&self, now_micros: i64) -> i64 {
        let rounded_micros = now_micros - now_micros.rem_euclid(TIMESTAMP_RESOLUTION_MICROS);
        rounded_micros.max(self.fence_micros)
    }
}

/// The state of every view of the schema.
#[derive(Clone, Debug, Default)]
pub(crate) struct ViewStates {
    pub(crate) states: Arc<BTreeMap<TableId, ViewState>>,
    /// The highest fence epoch of `states`, or 0.
    fence_epoch: u64,
}

impl ViewStates {
    pub(crate) fn new(states: BTreeMap<TableId, ViewState>) -> ViewStates {
        let mut views = ViewStates { states: Arc::new(states), fence_epoch: 0 };
        views.update_fence_epoch();
        views
    }

    /// Applies the `changes` of the entry at `epoch`, which turn `old_schema` into `schema`.
    pub(crate) fn apply(
        &mut self,
        old_schema: &Schema,
        schema: &Schema,
        changes: &[Change],
        epoch: u64,
    ) {
        if !old_schema.has_views() && !schema.has_views() {
            return;
        }
        for entry in schema.changed_tables(old_schema) {
            let was_view = entry.old.is_some_and(|table| table.is_view());
            let is_view = entry.new.is_some_and(|table| table.is_view());
            if is_view && !was_view {
                let state = ViewState { fence_epoch: epoch, ..ViewState::default() };
                Arc::make_mut(&mut self.states).insert(*entry.key, state);
            } else if was_view && !is_view {
                Arc::make_mut(&mut self.states).remove(entry.key);
            }
        }
        for change in changes {
            match change {
                Change::Schema(helenus_schema::Change::Truncate { table }) => {
                    self.fence(*table, epoch, 0);
                    for mapping in schema.views_of(*table) {
                        self.fence(mapping.view.id, epoch, 0);
                    }
                }
                Change::FenceViews { views, micros } => {
                    for view in views {
                        self.fence(*view, epoch, *micros);
                    }
                }
                _ => {}
            }
        }
        self.update_fence_epoch();
    }

    fn fence(&mut self, view: TableId, epoch: u64, micros: i64) {
        if let Some(state) = Arc::make_mut(&mut self.states).get_mut(&view) {
            state.fence_epoch = epoch;
            state.fence_micros = state.fence_micros.max(micros);
        }
    }

    fn update_fence_epoch(&mut self) {
        self.fence_epoch = self.states.values().map(|state| state.fence_epoch).max().unwrap_or(0);
    }
}

impl ClusterState {
    /// Returns the state of a view, or `None` if the schema has no such view.
    pub fn view_state(&self, view: TableId) -> Option<&ViewState> {
        self.views.states.get(&view)
    }

    /// Returns the epoch of the last fence of any view, or 0 if there is no view.
    #[inline]
    pub fn view_fence_epoch(&self) -> u64 {
        self.views.fence_epoch
    }

    /// Returns whether a view of a table that `mutations` update has been fenced after `epoch`. For
    /// epoch 0, that is whether any of those tables has a view. Malformed parts are ignored.
    #[inline]
    pub fn has_view_fence_after(&self, epoch: u64, mutations: &[&[u8]]) -> bool {
        epoch < self.views.fence_epoch
            && mutations.iter().any(|mutation| self.fence_epoch_of(mutation) > epoch)
    }

    #[inline(never)]
    fn fence_epoch_of(&self, mutation: &[u8]) -> u64 {
        let Ok(mutation) = MutationRef::parse(mutation) else { return 0 };
        let mut fence_epoch = 0;
        for update in mutation.tables().flatten() {
            for mapping in self.schema.views_of(update.table()) {
                let state = self.view_state(mapping.view.id);
                debug_assert!(state.is_some(), "every view has a state");
                fence_epoch = fence_epoch.max(state.map_or(0, |state| state.fence_epoch));
            }
        }
        fence_epoch
    }
}
