//! Write planning: selects a mutation's replicas and checks availability.

use std::sync::Arc;

use cql_lite::wire::{Consistency, ResponseCounts};
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::placement::{NodeIndexes, Placement, Replicas};
use helenus_cluster::state::ClusterState;
use helenus_platform::stripe::LocalArc;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{KeyspaceId, MutationRef, Token};

use crate::error::response_counts;
use crate::read::Verification;
use crate::requests::Coordinator;

/// A partition's token, with the placement of its keyspace.
pub(super) type Location = (LocalArc<Placement>, Token);

/// A mutation's replicas and the responses that it requires.
pub(super) struct WritePlan {
    pub(super) placement: LocalArc<Placement>,
    pub(super) replicas: Arc<Replicas>,
    /// Live natural and pending replicas.
    pub(super) alive: NodeIndexes,
    pub(super) block_for: BlockFor,
}

/// The way in which a partition would be written.
#[derive(Debug)]
pub struct WriteRoute {
    /// Whether the write goes straight to the local engine.
    pub is_local: bool,
    /// The required acknowledgements.
    pub block_for: BlockFor,
    /// The error of the write, if too few replicas are up.
    pub unavailable: Option<Error>,
}

/// Returns whether this node is the only replica of `token` and satisfies `consistency` alone.
#[inline]
fn is_local(placement: &Placement, token: Token, consistency: Consistency) -> bool {
    placement.is_sole_replica(token) && placement.block_for(consistency).total() <= 1
}

impl WritePlan {
    /// Requires all natural and pending replicas instead of more responses than they can give.
    pub(super) fn cap_to_replicas(&mut self) {
        if !self.replicas.natural.is_empty() || !self.replicas.pending.is_empty() {
            self.block_for = self.placement.cap_to_replicas(self.block_for.clone(), &self.replicas);
        }
    }

    /// Checks that enough replicas are up. ANY always passes, because a hint suffices.
    pub(super) fn ensure_available(&self, consistency: Consistency) -> Result<()> {
        match consistency {
            Consistency::Any => Ok(()),
            _ => self.placement.ensure_available(consistency, &self.block_for, &self.alive),
        }
    }
}

impl Coordinator {
    /// Returns the location of the partition that `record` writes.
    #[inline]
    pub(super) fn locate(&self, state: &Arc<ClusterState>, record: &[u8]) -> Result<Location> {
        let mutation = MutationRef::parse(record).map_err(storage_error)?;
        Ok((self.locator.placement(state, mutation.keyspace())?, mutation.key().token))
    }

    /// Returns the index and location of the first of `records` that this node cannot write alone,
    /// because it is not the only replica or does not satisfy `consistency`.
    #[inline]
    pub(super) fn find_replicated(
        &self,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        consistency: Consistency,
    ) -> Result<Option<(usize, Location)>> {
        for (index, record) in records.iter().enumerate() {
            let (placement, token) = self.locate(state, record)?;
            if !is_local(&placement, token, consistency) {
                return Ok(Some((index, (placement, token))));
            }
        }
        Ok(None)
    }

    /// Selects the replicas of a partition.
    #[inline]
    pub(super) fn plan_write(
        &self,
        (placement, token): Location,
        consistency: Consistency,
    ) -> WritePlan {
        let replicas = placement.replicas(token.0).clone();
        let (alive, block_for) = self.locator.write_targets(&placement, &replicas, consistency);
        WritePlan { placement, replicas, alive, block_for }
    }

    /// Returns the way in which [`Self::write`] would now write the partition with `token`.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    pub fn explain_write(
        &self,
        keyspace: KeyspaceId,
        token: Token,
        consistency: Consistency,
    ) -> Result<WriteRoute> {
        let placement = self.locator.placement(&self.metadata.state(), keyspace)?;
        let plan = self.plan_write((placement, token), consistency);
        Ok(WriteRoute {
            is_local: is_local(&plan.placement, token, consistency),
            unavailable: plan.ensure_available(consistency).err(),
            block_for: plan.block_for,
        })
    }

    /// Checks that enough replicas are up for all `records` and returns the write's initial
    /// response counts.
    pub fn check_replicas(
        &self,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        consistency: Consistency,
    ) -> Result<ResponseCounts> {
        let mut block_for = 0;
        for record in records {
            let plan = self.plan_write(self.locate(state, record)?, consistency);
            plan.ensure_available(consistency)?;
            block_for = block_for.max(plan.block_for.total());
        }
        Ok(response_counts(consistency, 0, block_for))
    }

    /// Returns whether enough replicas of `record` have just passed a health probe from this node.
    pub(crate) async fn can_reach_replicas(
        &self,
        record: &[u8],
        consistency: Consistency,
    ) -> Result<bool> {
        let WritePlan { placement, alive, block_for, .. } =
            self.plan_write(self.locate(&self.metadata.state(), record)?, consistency);
        let reads = &self.require_peers()?.reads;
        let now = self.clock.monotonic();
        for index in &alive {
            if let Some(node) = placement.node(*index)
                && !node.is_self
                && block_for.total() > 1
                && placement.count_toward(&block_for, &[*index]) > 0
            {
                reads.probe(node, now);
            }
        }
        let decide = |now| {
            let mut passed = NodeIndexes::new();
            let mut is_in_progress = false;
            for index in &alive {
                let node = placement.node(*index)?;
                let verification = reads.verification(&node.host_id, now);
                is_in_progress |= verification == Verification::InProgress;
                if node.is_self || verification == Verification::Passed {
                    passed.push(*index);
                }
            }
            let is_satisfied = placement.is_satisfied(&block_for, &passed);
            (is_satisfied || !is_in_progress).then_some(is_satisfied)
        };
        Ok(reads.wait_for_probes(decide).await.unwrap_or(false))
    }

    /// Returns the response counts of a write with no acknowledgements under the current ring.
    pub fn initial_response_counts(
        &self,
        records: &[&[u8]],
        consistency: Consistency,
    ) -> ResponseCounts {
        let state = self.metadata.state();
        let locations = records.iter().filter_map(|record| self.locate(&state, record).ok());
        let plans = locations.map(|location| self.plan_write(location, consistency));
        let block_for = plans.map(|plan| plan.block_for.total()).max().unwrap_or(1);
        response_counts(consistency, 0, block_for)
    }
}
