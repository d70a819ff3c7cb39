//! Tracks replica acknowledgements for each mutation of a write and stores hints for replicas that
//! miss it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType, failure_reason};
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::placement::{NodeIndex, NodeIndexes, Placement, Replicas};
use helenus_cluster::write_barrier::Generation;
use helenus_internode::{Encoded, RequestError, ResponseCallback};
use helenus_platform::stripe::LocalArc;
use helenus_replica::failure::{self, ReplicaFailure};
use helenus_replica::mutation_message;
use helenus_replica::mutation_message::Mutation;
use helenus_request::context::RequestContext;
use helenus_request::error::Error;
use helenus_storage::model::MutationRef;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use crate::error::{response_counts, write_timeout};
use crate::hints::{Hints, NewHint};
use crate::read::{ReadServices, RemoteResult};

/// A list with one item per mutation. Most requests have a single mutation.
pub(super) type PerMutation<T> = SmallVec<T, 1>;

/// Acknowledgement state of one mutation.
pub(super) struct MutationState {
    pub(super) placement: LocalArc<Placement>,
    pub(super) block_for: BlockFor,
    pub(super) acked: NodeIndexes,
    /// Replicas that were contacted and have not responded.
    pub(super) waiting: NodeIndexes,
    pub(super) failures: Vec<ReplicaFailure>,
    /// At ANY: whether a hint was stored for a natural replica.
    pub(super) hinted: bool,
    /// Whether a replica rejected the plan as stale.
    pub(super) is_plan_stale: bool,
    /// Whether a replica discarded the mutation because of a truncation that this node has not
    /// seen.
    pub(super) is_truncated: bool,
    pub(super) status: MutationStatus,
    pub(super) payload: Encoded<Mutation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MutationStatus {
    Pending,
    Satisfied,
    /// Too few replicas can still acknowledge.
    Unsatisfiable,
}

impl MutationState {
    /// Records that the local replica rejected the mutation.
    pub(super) fn mark_local_failed(&mut self) {
        for local in std::mem::take(&mut self.acked) {
            self.add_failure(local, failure_reason::UNKNOWN);
        }
    }

    fn add_failure(&mut self, node_index: NodeIndex, reason: u16) {
        self.failures
            .extend(self.placement.node(node_index).map(|node| (node.target.address, reason)));
    }

    /// Returns whether a quorum of the cluster or of this data center has acknowledged, or every
    /// replica if there are fewer.
    fn has_quorum(&self) -> bool {
        let MutationState { placement, acked, .. } = self;
        let Ok(message) = mutation_message::decode(&self.payload) else { return false };
        let Ok(mutation) = MutationRef::parse(message.mutation) else { return false };
        let replicas = placement.replicas(mutation.key().token.0);
        let meets = |consistency| {
            let block_for = placement.block_for_write(consistency, replicas, acked);
            placement.is_satisfied(&block_for, acked)
        };
        meets(Consistency::LocalQuorum)
            || meets(Consistency::Quorum)
            || replicas.write_targets().all(|replica| acked.contains(replica))
    }

    /// Updates the status once the consistency level is met or unreachable.
    pub(super) fn update_status(&mut self) {
        if self.status != MutationStatus::Pending {
            return;
        }
        if self.placement.is_satisfied(&self.block_for, &self.acked) {
            self.status = MutationStatus::Satisfied;
            return;
        }
        let potential_acks: NodeIndexes = self.acked.iter().chain(&self.waiting).copied().collect();
        if !self.placement.is_satisfied(&self.block_for, &potential_acks) {
            self.status = MutationStatus::Unsatisfiable;
        }
    }
}

/// Collects the acknowledgements for all mutations of a request and wakes its waiter.
pub(super) struct WriteResponseHandler {
    pub(super) context: RequestContext,
    pub(super) consistency: Consistency,
    pub(super) write_type: WriteType,
    pub(super) created_micros: i64,
    pub(super) hints: Arc<Hints>,
    /// Used to mark replicas that miss a write as stale.
    pub(super) reads: Arc<ReadServices>,
    pub(super) state: Mutex<HandlerState>,
    /// Each request to a replica keeps the handler, and so this, until it is answered or hinted.
    pub(super) _unanswered: Arc<Generation<()>>,
}

pub(super) struct HandlerState {
    /// The mutations before this index are satisfied, by replicas or by a hint.
    pub(super) first_unsatisfied: usize,
    pub(super) mutations: PerMutation<MutationState>,
    pub(super) waker: Option<Waker>,
}

/// Outcome of a replicated write.
pub(super) enum ReplicationOutcome {
    Satisfied,
    /// Only stored as a hint, which satisfies ANY.
    Hinted,
    /// The ring changed, so the write must be replanned.
    StalePlan,
    Failed(Error),
}

impl WriteResponseHandler {
    pub(super) fn lock(&self) -> MutexGuard<'_, HandlerState> {
        self.state.lock()
    }

    pub(super) fn outcome(&self, mutations: &[MutationState]) -> Option<ReplicationOutcome> {
        let mut is_hinted = false;
        for mutation in mutations {
            match mutation.status {
                MutationStatus::Satisfied => {}
                MutationStatus::Pending => return None,
                // Check this before hints: the hint's target may no longer be a replica and may
                // leave the cluster.
                MutationStatus::Unsatisfiable if mutation.is_plan_stale => {
                    return Some(ReplicationOutcome::StalePlan);
                }
                MutationStatus::Unsatisfiable
                    if self.consistency == Consistency::Any && mutation.hinted =>
                {
                    is_hinted = true;
                }
                MutationStatus::Unsatisfiable => {
                    return Some(ReplicationOutcome::Failed(self.error(mutation)));
                }
            }
        }
        Some(if is_hinted { ReplicationOutcome::Hinted } else { ReplicationOutcome::Satisfied })
    }

    /// Returns whether the write has an outcome. It resumes where the last call stopped, because
    /// checking every mutation after each response would take quadratic time.
    fn is_decided(&self, state: &mut HandlerState) -> bool {
        while let Some(mutation) = state.mutations.get(state.first_unsatisfied) {
            match self.outcome(std::slice::from_ref(mutation)) {
                None => return false,
                Some(ReplicationOutcome::StalePlan | ReplicationOutcome::Failed(_)) => return true,
                Some(ReplicationOutcome::Satisfied | ReplicationOutcome::Hinted) => {
                    state.first_unsatisfied += 1;
                }
            }
        }
        true
    }

    /// Waits until a quorum has each mutation of a write that has succeeded. Returns `false` once
    /// too few replicas can still respond.
    pub(super) async fn wait_for_quorum(self: Arc<Self>) -> bool {
        let mut next = 0;
        poll_fn(|context| {
            let mut state = self.lock();
            while let Some(mutation) = state.mutations.get(next) {
                if mutation.has_quorum() {
                    next += 1;
                } else if mutation.waiting.is_empty() {
                    return Poll::Ready(false);
                } else {
                    state.waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
            Poll::Ready(true)
        })
        .await
    }

    fn mutation_response_counts(&self, mutation: &MutationState) -> ResponseCounts {
        let received = mutation.placement.count_toward(&mutation.block_for, &mutation.acked);
        response_counts(self.consistency, received, mutation.block_for.total())
    }

    /// Returns the response counts of the first unsatisfied mutation.
    pub(super) fn response_counts(&self, mutations: &[MutationState]) -> ResponseCounts {
        let unsatisfied =
            mutations.iter().find(|mutation| mutation.status != MutationStatus::Satisfied);
        let empty = ResponseCounts { consistency: self.consistency, received: 0, block_for: 0 };
        unsatisfied
            .or(mutations.first())
            .map_or(empty, |mutation| self.mutation_response_counts(mutation))
    }

    fn error(&self, mutation: &MutationState) -> Error {
        let counts = self.mutation_response_counts(mutation);
        let write_type = self.write_type;
        if mutation.failures.is_empty() {
            return write_timeout(counts, write_type);
        }
        let acked = mutation.placement.count_toward(&mutation.block_for, &mutation.acked);
        let (failures, message) = failure::describe_failures(acked, &mutation.failures);
        Error::new(ErrorKind::WriteFailure { counts, failures, write_type }, message)
    }

    /// Stores hints for replicas that are not contacted.
    pub(super) fn hint_down_replicas(&self, replica_sets: &[Arc<Replicas>]) {
        let mut state = self.lock();
        for (mutation, replicas) in state.mutations.iter_mut().zip(replica_sets) {
            for node_index in replicas.natural.iter().chain(&replicas.pending) {
                if !mutation.waiting.contains(node_index) && !mutation.acked.contains(node_index) {
                    self.store_hint(mutation, *node_index);
                }
            }
            mutation.update_status();
        }
    }

    fn store_hint(&self, mutation: &mut MutationState, node_index: NodeIndex) {
        let Some(node) = mutation.placement.node(node_index) else {
            debug_assert!(false, "a replica is in its placement");
            return;
        };
        let Ok(message) = mutation_message::decode(&mutation.payload) else {
            debug_assert!(false, "this node encoded the payload");
            return;
        };
        self.reads.latencies.mark_stale(&node.host_id, self.reads.clock.monotonic());
        let hint = NewHint {
            mutation: message.mutation,
            created_micros: self.created_micros,
            write_epoch: message.write_epoch,
        };
        if node.is_self {
            // The local disk is full, so store the hint on a peer.
            self.hints.store_on_peer(&hint)
        } else if self.hints.accept(node.host_id, &hint) && self.consistency == Consistency::Any {
            // A pending replica discards the write if its range movement is aborted.
            let is_pending = MutationRef::parse(hint.mutation).is_ok_and(|parsed| {
                mutation.placement.replicas(parsed.key().token.0).pending.contains(&node_index)
            });
            mutation.hinted |= !is_pending;
        }
    }

    fn record_response(
        &self,
        mutation: &mut MutationState,
        node_index: NodeIndex,
        response: RemoteResult,
    ) {
        mutation.waiting.retain(|waiting| *waiting != node_index);
        match response {
            Ok(_) => mutation.acked.push(node_index),
            Err(error) => {
                let mut is_truncated = false;
                if let RequestError::Failed(failure) = &error {
                    is_truncated = failure.code == failure::TRUNCATED;
                    mutation.is_truncated |= is_truncated;
                    mutation.is_plan_stale |= is_truncated || failure.code == failure::STALE_RING;
                    mutation.add_failure(node_index, failure::reason(failure.code));
                }
                if !is_truncated && !failure::is_permanent(&error) {
                    self.store_hint(mutation, node_index);
                }
            }
        }
        mutation.update_status();
    }
}

impl ResponseCallback for WriteResponseHandler {
    fn respond(&self, tag: u32, response: RemoteResult) {
        let (index, node_index) = decode_tag(tag);
        let mut state = self.lock();
        let Some(mutation) = state.mutations.get_mut(index) else {
            debug_assert!(false, "a tag names a mutation of this write");
            return;
        };
        self.record_response(mutation, node_index, response);
        let is_decided = self.is_decided(&mut state);
        let waker = state.waker.take_if(|_| is_decided);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Maximum number of partitions in one write. A tag has 16 bits for the mutation's index.
pub(super) const MUTATIONS_MAX: usize = 65_535;

/// Packs a mutation index and a node index into a tag.
pub(super) fn encode_tag(mutation_index: usize, node_index: NodeIndex) -> u32 {
    debug_assert!(mutation_index < MUTATIONS_MAX, "larger writes are rejected");
    (mutation_index as u32) << 16 | u32::from(node_index)
}

pub(super) fn decode_tag(tag: u32) -> (usize, NodeIndex) {
    let [index_high, index_low, number_high, number_low] = tag.to_be_bytes();
    let mutation = u16::from_be_bytes([index_high, index_low]);
    (usize::from(mutation), u16::from_be_bytes([number_high, number_low]))
}
