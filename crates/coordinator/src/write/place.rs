//! Where a mutation is to be written, and how far a write of it can come.

use std::sync::Arc;

use cql_lite::wire::{Consistency, Progress};
use helenus_storage::model::MutationRef;

use super::operation::number;
use crate::level::Needs;
use crate::placement::{NodeNumber, Placement, Replicas};
use crate::requests::Coordinator;
use helenus_cluster::state::ClusterState;
use helenus_common::error::Result;

/// Where a mutation is to be written, and what its level needs.
pub(super) struct Placed {
    pub(super) placement: Arc<Placement>,
    pub(super) replicas: Arc<Replicas>,
    /// Those of them that are up.
    pub(super) alive: Vec<NodeNumber>,
    pub(super) needs: Needs,
}

impl Placed {
    /// Refuses what too few are up for. For ANY, a hint is enough.
    pub(super) fn check_alive(&self, level: Consistency) -> Result<()> {
        match level {
            Consistency::Any => Ok(()),
            _ => self.placement.check_alive(level, &self.needs, &self.alive),
        }
    }
}

impl Coordinator {
    pub(super) fn place(
        &self,
        state: &Arc<ClusterState>,
        record: &[u8],
        level: Consistency,
    ) -> Result<Placed> {
        let mutation = MutationRef::parse(record)?;
        let placement = self.placement(state, mutation.keyspace())?;
        let replicas = placement.replicas(mutation.key().token.0).clone();
        let mut alive = self.alive(&placement, &replicas.natural);
        alive.extend(self.alive(&placement, &replicas.pending));
        let needs = placement.needs_of_write(level, &replicas, &alive);
        Ok(Placed { placement, replicas, alive, needs })
    }

    /// Looks whether enough replicas of all of these are up, and gives how far a write of them has come
    /// that is about to begin.
    pub(crate) fn check_replicas(
        &self,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        level: Consistency,
    ) -> Result<Progress> {
        let mut block_for = 0;
        for record in records {
            let placed = self.place(state, record, level)?;
            placed.check_alive(level)?;
            block_for = block_for.max(number(placed.needs.total()));
        }
        Ok(Progress { consistency: level, received: 0, block_for })
    }

    /// How far a write has come that no replica has, as the ring is now.
    pub(crate) fn progress_of_none(&self, records: &[&[u8]], level: Consistency) -> Progress {
        let state = self.metadata.state();
        let placed = records.iter().filter_map(|record| self.place(&state, record, level).ok());
        let block_for = placed.map(|placed| number(placed.needs.total())).max().unwrap_or(1);
        Progress { consistency: level, received: 0, block_for }
    }
}
