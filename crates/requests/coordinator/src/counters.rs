//! Counter updates.
//!
//! One replica of the partition, the *leader*, adds each increment to its own shard. The shard is
//! then replicated like any other cell. A coordinator that is a replica acts as the leader
//! (`leader.rs`). Any other forwards the deltas (`message.rs`) to a replica, which responds once the
//! consistency level is met.
//!
//! As in Cassandra, counter updates are not idempotent, and one that timed out may or may not have
//! been applied. An update is retried only if no leader can have applied it.

mod candidates;
mod leader;
mod message;

use std::sync::Arc;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use futures_util::future::join_all;
use helenus_replica::storage_error;
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp};
use helenus_storage::{Budget, Partitions};

pub use leader::{CounterUpdate, register_verbs};
pub use message::{CounterMutation, LeaderResponse, unassigned_counter_id};

use self::candidates::LeaderCandidates;
use super::error::write_timeout;
use super::requests::Coordinator;
use super::update::{PendingUpdate, UpdateParams, UpdateStart};
use super::write::{CATCH_UP_TIMEOUT, REPLAN_ATTEMPTS_MAX, WriteStart, indeterminate_error};
use helenus_cluster::placement::ReplicaNode;
use helenus_internode::RequestError;
use helenus_replica::failure;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};

/// Runs the counter updates of one request, as their leader or by forwarding them to one.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct CounterWriter<'a> {
    pub coordinator: &'a Arc<Coordinator>,
    pub context: &'a RequestContext,
    pub params: UpdateParams,
}

impl Coordinator {
    /// Returns whether this node leads counter updates for the partition.
    ///
    /// A replica whose disk is full or whose copy is incomplete leads only if no other is up.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    pub fn is_counter_leader(&self, mutation: &MutationRef<'_>) -> Result<bool> {
        let state = self.metadata.borrow_state();
        let placement = self.locator.placement(&state, mutation.keyspace())?;
        let natural = &placement.replicas(mutation.key().token.0).natural;
        let is_replica =
            placement.local_index().is_some_and(|local_number| natural.contains(&local_number));
        let engine = self.replica.engine();
        let is_incomplete = || {
            let partition = Partitions::Single(mutation.key().to_key());
            let mut updates = mutation.tables().flatten();
            updates.any(|update| engine.integrity().is_incomplete(update.table(), &partition))
        };
        let is_impaired = || {
            engine.disk_full().is_some()
                || engine.integrity().may_be_incomplete() && is_incomplete()
        };
        Ok(is_replica && !(is_impaired() && self.locator.alive(&placement, natural).len() > 1))
    }
}

impl CounterWriter<'_> {
    /// Applies single-partition mutations whose counter cells are unassigned shards
    /// ([`unassigned_counter_id`]). Works inline as far as `budget` allows.
    ///
    /// # Errors
    ///
    /// Returns Unavailable, with nothing applied, if too few replicas are up.
    pub fn start(
        self,
        records: Vec<Vec<u8>>,
        budget: &mut Budget,
    ) -> Result<UpdateStart<WriteStart, PendingUpdate<CounterUpdate>>> {
        for record in &records {
            let mutation = MutationRef::parse(record).map_err(storage_error)?;
            if !self.coordinator.is_counter_leader(&mutation)? {
                return self.forward_to_counter_leaders(records).map(UpdateStart::Ready);
            }
        }
        Ok(match self.start_as_leader(records, budget)? {
            UpdateStart::Ready(outcome) => UpdateStart::Ready(outcome.write?),
            UpdateStart::Deferred(update) => UpdateStart::Deferred(update),
        })
    }

    fn forward_to_counter_leaders(self, records: Vec<Vec<u8>>) -> Result<WriteStart> {
        let CounterWriter { coordinator, context, params } = self;
        let unanswered = coordinator.unanswered_writes.enter();
        coordinator.check_open()?;
        let slices: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
        let counts = coordinator.check_replicas(
            &coordinator.metadata.state(),
            &slices,
            params.consistency,
        )?;
        let coordinator = coordinator.clone();
        let context = context.clone();
        Ok(WriteStart::from_future(async move {
            let _unanswered = unanswered;
            let writer = CounterWriter { coordinator: &coordinator, context: &context, params };
            let results = records.iter().map(|record| writer.forward_counter_mutation(record));
            combine_results(join_all(results).await, counts)
        }))
    }

    async fn forward_counter_mutation(self, record: &[u8]) -> Result<Option<LogPosition>> {
        let CounterWriter { coordinator, context, params } = self;
        let consistency = params.consistency;
        let no_network = || Error::server("internode messaging is not available");
        let peers = coordinator.peers().ok_or_else(no_network)?;
        let mutation = MutationRef::parse(record).map_err(storage_error)?;
        for _ in 0..REPLAN_ATTEMPTS_MAX {
            let state = coordinator.metadata.state();
            let placement = coordinator.locator.placement(&state, mutation.keyspace())?;
            if coordinator.is_counter_leader(&mutation)? {
                let outcome = Box::pin(self.apply_as_leader(record)).await?;
                return outcome.write?.outcome().await;
            }
            let token = mutation.key().token;
            let random = &*coordinator.random;
            let mut leaders =
                LeaderCandidates::new(&peers.reads, random, &placement, token, consistency);
            let block_for =
                || coordinator.initial_response_counts(&[record], consistency).block_for;
            if leaders.is_empty() {
                let required = block_for();
                let kind = ErrorKind::Unavailable { consistency, required, alive: 0 };
                let message = format!(
                    "Cannot achieve consistency level {consistency}: no counter leader is \
                    available"
                );
                return Err(Error::new(kind, message));
            }
            let placement_epoch = state.required_epoch();
            let stamp = RequestStamp { micros: context.timestamp_micros, epoch: placement_epoch };
            let stamped = stamp.add_to(record);
            while let Some((leader, may_decline)) = leaders.choose().await {
                let request = CounterMutation {
                    placement_epoch,
                    consistency,
                    may_decline,
                    mutation: &stamped,
                };
                let address = leader.target.address.ip();
                context.trace_event(|| format!("Sending COUNTER_MUTATION message to {address}"));
                let timeout = context.timeout_or(coordinator.timeouts.counter_write);
                let deadline = context.deadline.min(peers.internode.deadline(timeout));
                let trace = context.trace.as_ref();
                match peers.internode.call(&leader.target, request.encode(), deadline, trace).await
                {
                    Ok(LeaderResponse(Err(error))) if may_decline && is_unapplied(&error) => {}
                    Ok(LeaderResponse(result)) => return result.map(|()| None),
                    Err(error) if was_not_applied(&error) => {}
                    Err(error) => {
                        let now = coordinator.clock.monotonic();
                        peers.reads.latencies.mark_stale(&leader.host_id, now);
                        return Err(to_client_error(leader, &error, consistency, block_for()));
                    }
                }
            }
            // No candidate accepted the update. The ring may have changed.
            coordinator.metadata.wait_for_epoch(state.epoch + 1, CATCH_UP_TIMEOUT).await;
        }
        Err(Error::overloaded("no replica is accepting the counter update; try again"))
    }
}

/// Returns whether a leader's error guarantees that nothing was applied.
fn is_unapplied(error: &Error) -> bool {
    use ErrorKind::{Bootstrapping, Overloaded, Unavailable};
    matches!(*error.kind, Unavailable { .. } | Overloaded | Bootstrapping)
}

/// Combines the results of several counter updates.
///
/// Clients retry errors that guarantee nothing was applied, so such an error is returned only if
/// that holds for every update.
fn combine_results(
    results: Vec<Result<Option<LogPosition>>>,
    counts: ResponseCounts,
) -> Result<Option<LogPosition>> {
    let any_may_be_applied =
        results.iter().any(|result| result.as_ref().err().is_none_or(|e| !is_unapplied(e)));
    let mut last_position = None;
    for result in results {
        match result {
            Ok(position) => last_position = last_position.max(position),
            Err(error) if any_may_be_applied && is_unapplied(&error) => {
                let reason =
                    format!("part of the counter batch was not applied: {}", error.message);
                return Err(indeterminate_error(&reason, WriteType::Counter, counts));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(last_position)
}

/// Returns whether the leader certainly did not apply the update, so another may be tried.
fn was_not_applied(error: &RequestError) -> bool {
    match error {
        RequestError::Unreachable { sent, .. } => !sent,
        RequestError::QueueFull => true,
        RequestError::Failed(failed) => matches!(
            failed.code,
            failure::STALE_RING | failure::EPOCH_BEHIND | failure::STARTING | failure::STOPPING
        ),
        _ => false,
    }
}

fn to_client_error(
    leader: &ReplicaNode,
    error: &RequestError,
    consistency: Consistency,
    block_for: i32,
) -> Error {
    let counts = ResponseCounts { consistency, received: 0, block_for };
    let write_type = WriteType::Counter;
    if let RequestError::Failed(remote_failure) = error {
        let failed_replicas = [(leader.target.address, failure::reason(remote_failure.code))];
        let (failures, message) = failure::describe_failures(0, &failed_replicas);
        let kind = ErrorKind::WriteFailure { counts, failures, write_type };
        return Error::new(kind, format!("{message} ({})", remote_failure.text));
    }
    write_timeout(counts, write_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partially_applied_batch_is_not_retryable() {
        let counts = ResponseCounts { consistency: Consistency::One, received: 0, block_for: 1 };
        let unapplied = || Err(Error::new(ErrorKind::Bootstrapping, "node is leaving"));
        let kind = |results| combine_results(results, counts).map_err(|error| *error.kind);
        assert_eq!(kind(vec![unapplied(), unapplied()]), Err(ErrorKind::Bootstrapping));
        let write_type = WriteType::Counter;
        let timeout = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
        assert_eq!(kind(vec![Ok(None), unapplied()]), Err(timeout.clone()));
        let timed_out = || Err(Error::new(timeout.clone(), "late"));
        assert_eq!(kind(vec![unapplied(), timed_out()]), Err(timeout.clone()));
        assert_eq!(kind(vec![Ok(Some(LogPosition(3))), Ok(None)]), Ok(Some(LogPosition(3))));
    }
}
