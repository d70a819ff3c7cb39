//! The choice of a remote counter leader.
//!
//! An update whose leader does not respond cannot be sent to another. It therefore goes first to
//! replicas that have just passed a health probe, and they decline it unless enough replicas have
//! passed theirs. If that leaves no leader, the update is attempted regardless of probes.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::placement::{Placement, ReplicaNode};
use helenus_platform::random::Random;
use helenus_storage::model::Token;

use crate::read::{ReadServices, ReplicaRank, Verification};

struct Candidate<'a> {
    node: &'a ReplicaNode,
    rank: ReplicaRank,
    tie_breaker: u64,
    has_declined: bool,
}

impl Candidate<'_> {
    /// A candidate in a lower tier is worth waiting for its probe.
    fn tier(&self) -> (bool, bool, bool) {
        (self.rank.is_failing(), !self.node.is_local_dc, self.rank.is_sick())
    }
}

/// The live remote replicas that may still be asked to lead an update, preferred first.
pub(super) struct LeaderCandidates<'a> {
    reads: &'a ReadServices,
    candidates: Vec<Candidate<'a>>,
}

impl<'a> LeaderCandidates<'a> {
    pub(super) fn new(
        reads: &'a ReadServices,
        random: &dyn Random,
        placement: &'a Placement,
        token: Token,
        consistency: Consistency,
    ) -> Self {
        let now = reads.clock.monotonic();
        // A leader applies a local level to its own data center.
        let is_local = matches!(placement.block_for(consistency), BlockFor::LocalDc(_));
        let mut candidates = Vec::new();
        for index in reads.locator.alive(placement, &placement.replicas(token.0).natural) {
            if let Some(node) = placement.node(index)
                && !node.is_self
                && (node.is_local_dc || !is_local)
            {
                let rank = reads.rank(&node.host_id, now);
                let tie_breaker = random.next_u64();
                candidates.push(Candidate { node, rank, tie_breaker, has_declined: false });
            }
        }
        candidates.sort_by_key(|candidate| {
            let Candidate { node, rank, tie_breaker, .. } = *candidate;
            (candidate.tier(), rank.sickness, rank.is_stale, !node.is_near, tie_breaker)
        });
        LeaderCandidates { reads, candidates }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Returns the next leader to try, and whether it may decline. Call it again only if that one
    /// has not applied the update.
    pub(super) async fn choose(&mut self) -> Option<(&'a ReplicaNode, bool)> {
        if self.candidates.len() > 1 {
            let now = self.reads.clock.monotonic();
            for candidate in &self.candidates {
                self.reads.probe(candidate.node, now);
            }
            let index = self.reads.wait_for_probes(|now| self.best_verified(now)).await.flatten();
            if let Some(candidate) = index.and_then(|index| self.candidates.get_mut(index)) {
                candidate.has_declined = true;
                return Some((candidate.node, true));
            }
        }
        if self.is_empty() {
            return None;
        }
        // A replica that has declined is at least known to respond.
        let index = self.candidates.iter().position(|candidate| candidate.has_declined);
        Some((self.candidates.remove(index.unwrap_or(0)).node, false))
    }

    /// Returns the index of the best untried candidate that has passed its probe, if there is one.
    /// The outer `None` means that this depends on a probe in progress.
    fn best_verified(&self, now: Duration) -> Option<Option<usize>> {
        let mut awaited_tier = None;
        for (index, candidate) in self.candidates.iter().enumerate() {
            if candidate.has_declined || awaited_tier.is_some_and(|tier| tier < candidate.tier()) {
                continue;
            }
            match self.reads.verification(&candidate.node.host_id, now) {
                Verification::Passed => return Some(Some(index)),
                Verification::InProgress => awaited_tier = Some(candidate.tier()),
                Verification::Failed => {}
            }
        }
        if awaited_tier.is_some() { None } else { Some(None) }
    }
}
