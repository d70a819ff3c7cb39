//! Routes a write to the engine, the batchlog or its replicas, and repeats it if it has to wait for
//! memtable space or for its view pointers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{ErrorKind, ResponseCounts, WriteType};
use helenus_cluster::health::Condition;
use helenus_cluster::state::ClusterState;
use helenus_internode::{Callback, Internode, ResponseCallback};
use helenus_replica::mutation_message::{self, MutationMessage};
use helenus_replica::{ReplicaError, ReplicaWrite, WriteOrigin};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{LogPosition, RequestStamp};
use parking_lot::Mutex;

use super::cross_dc::{self, CrossDcSender};
use super::plan::{Location, WritePlan};
use super::response_handler::{
    HandlerState, MUTATIONS_MAX, MutationState, MutationStatus, PerMutation, WriteResponseHandler,
    encode_tag,
};
use super::{
    FENCED_REPEATEDLY, FENCES_MAX, InFlightWrite, REPLAN_ATTEMPTS_MAX, StartError, StartResult,
    WriteMode, WriteOptions, WriteStart, indeterminate_error, to_indeterminate,
};
use crate::drain::WriteGuard;
use crate::locks::PartitionGuard;
use crate::requests::Coordinator;

/// No timeout is shorter, so a request that is this young is not checked against them.
const PROMPT_MICROS: i64 = 10_000;

/// One attempt to write single-partition mutations.
#[derive(Clone, Copy)]
pub(crate) struct WriteAttempt<'a> {
    pub(crate) coordinator: &'a Arc<Coordinator>,
    pub(crate) context: &'a RequestContext,
    pub(crate) records: &'a [&'a [u8]],
    /// Metadata epoch at which the request created the mutations.
    pub(crate) write_epoch: u64,
    pub(crate) options: WriteOptions,
}

impl WriteAttempt<'_> {
    /// Starts a new write. If it has to wait first, it holds `locks` until the local mutations are
    /// applied.
    #[inline]
    pub(super) fn start(&self, mut locks: Option<PartitionGuard>) -> Result<WriteStart> {
        let state = self.coordinator.metadata.borrow_state();
        let guard = self.enter(&state);
        // Checked after entering, so that closing the coordinator waits for each write that passes.
        self.coordinator.check_open()?;
        let start = match self.admit_and_route(&state, guard.as_ref(), &mut locks) {
            Ok(start) => start,
            Err(StartError::Other(error)) => return Err(error),
            Err(StartError::MemtablesFull) => self.start_later(locks, None),
            Err(StartError::NeedsPointers(epoch)) => self.start_later(locks, Some(epoch)),
        };
        Ok(self.track(start, guard))
    }

    /// Starts a write that an accepted request needs, if there is memtable space. Otherwise writes
    /// nothing. Takes `locks` if the local write happens later.
    pub(super) fn try_start(&self, locks: &mut Option<PartitionGuard>) -> StartResult {
        let state = self.coordinator.metadata.borrow_state();
        let guard = self.enter(&state);
        let start = self.admit_and_route(&state, guard.as_ref(), locks)?;
        Ok(self.track(start, guard))
    }

    /// Registers the write as in flight, unless this node has no peers and no archive. Such a write
    /// needs no stamp either, and usually completes at once.
    #[inline]
    fn enter(&self, state: &ClusterState) -> Option<WriteGuard> {
        let Coordinator { replica, in_flight_writes, .. } = &**self.coordinator;
        // Any other member may archive its commit log.
        let is_alone = state.pending_ring.members().len() <= 1 && !replica.engine().is_archiving();
        (!is_alone).then(|| in_flight_writes.enter())
    }

    /// Keeps a pending write registered until it has its outcome.
    #[inline]
    fn track(&self, mut start: WriteStart, guard: Option<WriteGuard>) -> WriteStart {
        if let WriteStart::Pending(write) = &mut start {
            write.guard = guard.or_else(|| Some(self.coordinator.in_flight_writes.enter()));
        }
        start
    }

    #[inline]
    fn admit_and_route(
        &self,
        state: &Arc<ClusterState>,
        guard: Option<&WriteGuard>,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        let count = self.records.len();
        if count > MUTATIONS_MAX {
            let message = format!(
                "The batch writes {count} partitions, the maximum is {MUTATIONS_MAX}: split it"
            );
            return Err(Error::invalid(message).into());
        }
        let mut attempt = *self;
        if state.transaction_fence_epoch() > 0 || guard.is_some_and(|guard| guard.is_after_drain())
        {
            attempt.write_epoch = self.admit(guard)?;
        }
        if guard.is_none() {
            return attempt.route(state, locks);
        }
        let stamped = attempt.stamp();
        let records: PerMutation<&[u8]> = stamped.iter().map(Vec::as_slice).collect();
        attempt.records = &records;
        attempt.route(state, locks)
    }

    /// Adds a [`RequestStamp`] to each of the records that has none.
    ///
    /// Its time is now, which follows whatever the request has read. But a request that was held up
    /// beyond its timeouts must not appear new, or replicas would apply it over purged tombstones.
    #[inline]
    fn stamp(&self) -> PerMutation<Vec<u8>> {
        let micros = if let WriteMode::Commit { request_micros, .. } = self.options.mode {
            request_micros
        } else {
            let now = self.coordinator.clock.wall_micros();
            let received = self.context.timestamp_micros;
            if now.saturating_sub(received) <= PROMPT_MICROS {
                now
            } else {
                let wait_max = self.coordinator.timeouts.wait_before_write().as_micros() as i64;
                now.min(received.saturating_add(wait_max))
            }
        };
        let stamp = RequestStamp { micros, epoch: self.write_epoch };
        self.records.iter().map(|record| stamp.add_to(record)).collect()
    }

    /// Passes the write to the engine, the batchlog or the replicas.
    pub(super) fn route(
        &mut self,
        state: &Arc<ClusterState>,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        let WriteAttempt { coordinator, records, .. } = *self;
        let WriteOptions { consistency, write_type: kind, .. } = self.options;
        if self.options.mode.paxos_ballot().is_none() {
            coordinator.check_capture_size(state, records, 0)?;
        }
        if state.has_view_fence_after(self.options.pointer_epoch, records) {
            return self.write_with_pointers(state, locks);
        }
        self.options.pointer_epoch = state.epoch;
        let is_logged = kind == WriteType::Batch && records.len() > 1;
        let Some(replicated) = coordinator.find_replicated(state, records, consistency)? else {
            let position = self.append(records)?;
            if self.is_ring_unchanged(state) {
                return Ok(WriteStart::Local(position));
            }
            return self.replicate_appended(is_logged, locks);
        };
        if kind == WriteType::Cas {
            let ResponseCounts { consistency, block_for, .. } =
                coordinator.check_replicas(state, records, consistency)?;
            // The condition was evaluated without Paxos, but this node is no longer the only replica.
            return Err(Error::new(
                ErrorKind::Unavailable { consistency, required: block_for, alive: 0 },
                "the partition has started to move and nothing was written: try again",
            )
            .into());
        }
        if is_logged {
            return Ok(WriteStart::from_future(self.write_logged(locks.take())));
        }
        Ok(self.replicate_in(state, Some(replicated))?.into())
    }

    /// Replicates a write that this node appended as its only replica while the ring changed. A new
    /// replica may have missed it. No error may claim that nothing was applied.
    #[cold]
    fn replicate_appended(
        &self,
        is_logged: bool,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        let kind = self.options.write_type;
        let counts = self.initial_counts();
        let stamped = self.stamp();
        let records: PerMutation<&[u8]> = stamped.iter().map(Vec::as_slice).collect();
        let attempt = WriteAttempt { records: &records, ..*self };
        if !is_logged {
            let write = attempt.replicate();
            return Ok(write.map_err(|error| error.into_indeterminate(kind, counts))?.into());
        }
        let write = attempt.write_logged(locks.take());
        Ok(WriteStart::from_future(async move {
            write.await.map_err(|error| to_indeterminate(error, kind, counts))
        }))
    }

    /// Writes a multi-partition logged batch. Holds `locks` until the local mutations are applied.
    fn write_logged(
        &self,
        locks: Option<PartitionGuard>,
    ) -> impl Future<Output = Result<Option<LogPosition>>> + Send + use<> {
        use cql_lite::wire::Consistency::{All, EachQuorum, LocalQuorum, Quorum};
        let WriteAttempt { write_epoch, options, .. } = *self;
        let records: Vec<Bytes> = self.records.iter().map(|r| Bytes::copy_from_slice(r)).collect();
        let coordinator = self.coordinator.clone();
        let context = self.context.clone();
        async move {
            let coordinator = &coordinator;
            let context = &context;
            let state = coordinator.metadata.state();
            let records: &Vec<&[u8]> = &records.iter().map(|record| &**record).collect();
            // Check availability first: a batch rejected as unavailable must never be replayed.
            let counts = coordinator.check_replicas(&state, records, options.consistency)?;
            let batchlog = coordinator.batchlog()?;
            let logged_batch = batchlog.store(context, &state, records, write_epoch).await?;
            let attempt = WriteAttempt { coordinator, context, records, write_epoch, options };
            let start = attempt.retry(None, |attempt| attempt.replicate()).await;
            drop(locks);
            // The batchlog replicas replay the batch regardless of any failure from here on.
            let mut write =
                start.map_err(|error| to_indeterminate(error, options.write_type, counts))?;
            let position = write.outcome().await?;
            if let Some(position) = position {
                // Wait for the commit log before removing the entry: losing the local part to a
                // power failure would leave the batch partially applied.
                coordinator.replica.wait_until_logged(position).await?;
            }
            if matches!(options.consistency, Quorum | LocalQuorum | EachQuorum | All) {
                batchlog.remove(logged_batch);
                return Ok(position);
            }
            // Until a quorum has each part, a backup may find one only in the batchlog.
            let has_quorum = write.handler.clone().wait_for_quorum();
            let coordinator = coordinator.clone();
            let remove = async move {
                if has_quorum.await
                    && let Ok(batchlog) = coordinator.batchlog()
                {
                    batchlog.remove(logged_batch);
                }
            };
            batchlog.reads.runtime.spawn_isolated("batch-removal", Box::pin(remove));
            Ok(position)
        }
    }

    /// Returns whether the ring is unchanged since `state`. Otherwise a new replica may have
    /// streamed from this node before the write landed.
    fn is_ring_unchanged(&self, state: &ClusterState) -> bool {
        self.coordinator.metadata.ring_epoch() <= state.epoch
    }

    /// Returns the deadline of a wait that starts now, for a write of this `kind`.
    pub(super) fn deadline(&self, kind: WriteType) -> Duration {
        let timeout = self.coordinator.write_timeout(self.context, kind);
        self.context.deadline.min(self.coordinator.clock.monotonic() + timeout)
    }

    fn initial_counts(&self) -> ResponseCounts {
        self.coordinator.initial_response_counts(self.records, self.options.consistency)
    }

    /// Sends the write to its replicas in the current ring.
    pub(super) fn replicate(&self) -> StartResult<Box<InFlightWrite>> {
        self.replicate_in(&self.coordinator.metadata.borrow_state(), None)
    }

    /// `known` is the index and location of a record that has been located in `state` already.
    fn replicate_in(
        &self,
        state: &Arc<ClusterState>,
        mut known: Option<(usize, Location)>,
    ) -> StartResult<Box<InFlightWrite>> {
        let WriteAttempt { coordinator, context, records, write_epoch, ref options } = *self;
        // Replicas take the placement epoch as proof that the pointers follow every fence up to it.
        if state.has_view_fence_after(options.pointer_epoch, records) {
            return Err(StartError::NeedsPointers(state.epoch));
        }
        let WriteOptions { consistency, write_type: kind, .. } = *options;
        let mut mutations = PerMutation::with_capacity(records.len());
        let mut replica_sets = PerMutation::with_capacity(records.len());
        let mut local_records = PerMutation::<&[u8]>::new();
        for (index, record) in records.iter().enumerate() {
            let (mut placement, token) = match known.take_if(|(known, _)| *known == index) {
                Some((_, location)) => location,
                None => coordinator.locate(state, record)?,
            };
            if options.skips_previous_replicas {
                placement = placement.after_transition().clone().into();
            }
            let mut plan = coordinator.plan_write((placement, token), consistency);
            if options.is_capped_to_replicas {
                plan.cap_to_replicas();
            }
            plan.ensure_available(consistency)?;
            let WritePlan { placement, replicas, mut alive, block_for } = plan;
            let local_index = placement.local_index().filter(|local| alive.contains(local));
            // A counter leader must store its shard for later increments, even if it is no longer a
            // replica of the partition.
            if local_index.is_some() || kind == WriteType::Counter {
                local_records.push(record);
            }
            alive.retain(|node_index| Some(*node_index) != local_index);
            let message = MutationMessage {
                placement_epoch: state.required_epoch(),
                write_epoch,
                paxos_ballot: options.mode.paxos_ballot(),
                sources: &[],
                space: options.space,
                mutation: record,
            };
            mutations.push(MutationState {
                payload: mutation_message::encode_with_token(&message, token),
                block_for,
                acked: local_index.into_iter().collect(),
                waiting: alive,
                failures: Vec::new(),
                hinted: false,
                is_plan_stale: false,
                is_truncated: false,
                status: MutationStatus::Pending,
                placement,
            });
            replica_sets.push(replicas);
        }
        let peers = coordinator.require_peers().map_err(Error::from)?;
        // Write locally first, so that full memtables reject the write before any replica has it.
        let mut position = self.write_locally(&local_records, &mut mutations)?;
        if !self.is_ring_unchanged(state) {
            // Rewriting the local mutations is idempotent.
            return self.replicate().map_err(|error| match position {
                Some(_) => error.into_indeterminate(kind, self.initial_counts()),
                None => error,
            });
        }
        // The response to a blind write needs the local commit log only as an acknowledgement.
        let deferred = options.mode.is_deferred();
        if deferred
            && self.is_only_stalled_replica(&mutations)
            && try_skip_local_replica(kind, &mut mutations)
        {
            position = None;
        }
        let clock = &coordinator.clock;
        let handler = Arc::new(WriteResponseHandler {
            context: context.clone(),
            consistency,
            write_type: kind,
            created_micros: options.created_micros.unwrap_or_else(|| clock.wall_micros()),
            hints: peers.hints.clone(),
            reads: peers.reads.clone(),
            state: Mutex::new(HandlerState { first_unsatisfied: 0, mutations, waker: None }),
            _unanswered: coordinator.unanswered_writes.enter(),
        });
        handler.hint_down_replicas(&replica_sets);
        self.send(&peers.internode, &handler);
        Ok(Box::new(InFlightWrite {
            handler,
            position,
            coordinator: coordinator.clone(),
            options: *options,
            placement_epoch: state.epoch,
            write_epoch,
            attempts_remaining: REPLAN_ATTEMPTS_MAX,
            fences: 0,
        }))
    }

    /// Applies `records`, this node's part of `mutations`. Returns `None` if there are none, or if
    /// its disk is faulty and the other replicas suffice.
    #[inline]
    fn write_locally(
        &self,
        records: &[&[u8]],
        mutations: &mut [MutationState],
    ) -> std::result::Result<Option<LogPosition>, ReplicaError> {
        if records.is_empty() {
            return Ok(None);
        }
        let error = match self.append(records) {
            Ok(position) => {
                let has_deferred_writes = &self.coordinator.has_deferred_writes;
                if self.options.mode.is_deferred() && !has_deferred_writes.load(Ordering::SeqCst) {
                    has_deferred_writes.store(true, Ordering::SeqCst);
                }
                return Ok(Some(position));
            }
            Err(error) => error,
        };
        let is_faulty = self.coordinator.replica.is_disk_fault(&error)
            || error.is_memtable_full() && self.is_only_stalled_replica(mutations);
        if is_faulty && try_skip_local_replica(self.options.write_type, mutations) {
            return Ok(None);
        }
        Err(error)
    }

    /// Returns whether this node's disk is stalled, and no remote replica reports a disk fault.
    fn is_only_stalled_replica(&self, mutations: &[MutationState]) -> bool {
        let Coordinator { locator, metadata, .. } = &**self.coordinator;
        if !locator.conditions(&metadata.host_id()).contains(Condition::DiskStalled) {
            return false;
        }
        let mut replicas =
            mutations.iter().flat_map(|state| state.placement.resolve_nodes(&state.waiting));
        replicas.all(|node| !locator.conditions(&node.host_id).impairs_writes())
    }

    /// Applies `records` on this node, under the write's epochs.
    pub(super) fn append(
        &self,
        records: &[&[u8]],
    ) -> std::result::Result<LogPosition, ReplicaError> {
        let WriteAttempt { context, ref options, .. } = *self;
        context.trace_event(|| {
            let bytes: usize = records.iter().map(|record| record.len()).sum();
            format!("Appending to commitlog: {} mutations, {bytes} bytes", records.len())
        });
        let _span = context.span("storage.write");
        let is_serial = options.write_type == WriteType::Cas;
        let position = self.coordinator.replica.apply(&ReplicaWrite {
            mutations: records,
            origin: WriteOrigin::Coordinator {
                is_serial,
                request_micros: context.timestamp_micros,
            },
            write_epoch: self.write_epoch,
            placement_epoch: options.pointer_epoch,
            paxos_ballot: options.mode.paxos_ballot(),
            sources: None,
            space: options.space,
            deferred: options.mode.is_deferred(),
        })?;
        context.trace_event(|| format!("Added to memtable at log position {}", position.0));
        Ok(position)
    }

    fn send(&self, internode: &Arc<Internode>, handler: &Arc<WriteResponseHandler>) {
        let WriteAttempt { coordinator, context, .. } = *self;
        let deferred = self.options.mode.is_deferred();
        let now = coordinator.clock.monotonic();
        let deadline =
            context.deadline.min(now + coordinator.write_timeout(context, handler.write_type));
        let trace = context.trace.as_ref();
        // Copy and unlock: responses may arrive before the last request is sent.
        let copy = |mutation: &MutationState| {
            (mutation.placement.clone(), mutation.waiting.clone(), mutation.payload.clone())
        };
        let requests: PerMutation<_> = handler.lock().mutations.iter().map(copy).collect();
        let cross_dc =
            CrossDcSender { internode, random: &*coordinator.random, handler, now, deadline };
        for (index, (placement, mut node_indexes, request)) in requests.into_iter().enumerate() {
            if let Some(trace) = trace {
                for node in placement.resolve_nodes(&node_indexes) {
                    trace
                        .event(format!("Sending MUTATION message to {}", node.target.address.ip()));
                }
            }
            for remote_group in cross_dc::take_remote_groups(&placement, &mut node_indexes) {
                if remote_group.len() == 1
                    || !cross_dc.send(index, &placement, &remote_group, &request)
                {
                    node_indexes.extend(remote_group);
                } else if !deferred {
                    internode.flush();
                }
            }
            for node_index in node_indexes {
                let Some(node) = placement.node(node_index) else {
                    debug_assert!(false, "a replica is in its placement");
                    continue;
                };
                let request = request.clone();
                let tag = encode_tag(index, node_index);
                let mut callback = Callback::new(handler.clone(), tag);
                callback.defer_flush = deferred;
                let result = internode.call_with(&node.target, request, deadline, trace, callback);
                if let Err(error) = result {
                    handler.respond(tag, Err(error));
                }
            }
        }
    }

    /// Repeats the attempt outside the connection's turn, like [`Self::retry`]. Holds `locks` until
    /// the local mutations are applied.
    #[cold]
    fn start_later(
        &self,
        mut locks: Option<PartitionGuard>,
        fence_epoch: Option<u64>,
    ) -> WriteStart {
        let write_epoch = self.write_epoch;
        let options = self.options.outside_turn();
        let records: Vec<Bytes> = self.records.iter().map(|r| Bytes::copy_from_slice(r)).collect();
        let coordinator = self.coordinator.clone();
        let context = self.context.clone();
        WriteStart::from_future(async move {
            let coordinator = &coordinator;
            let context = &context;
            let records: &Vec<&[u8]> = &records.iter().map(|record| &**record).collect();
            let attempt = WriteAttempt { coordinator, context, records, write_epoch, options };
            let start = attempt.retry(fence_epoch, |attempt| attempt.try_start(&mut locks)).await;
            drop(locks);
            start?.outcome().await
        })
    }

    /// Retries `start` until memtable space is available or the write timeout expires, and writes
    /// the view pointers whenever it needs them. With a `fence_epoch`, it needs them first.
    pub(super) async fn retry<T>(
        mut self,
        mut fence_epoch: Option<u64>,
        mut start: impl FnMut(&WriteAttempt<'_>) -> StartResult<T>,
    ) -> Result<T> {
        let WriteAttempt { coordinator, records, .. } = self;
        let bytes = records.iter().map(|record| record.len()).sum();
        let kind = self.options.write_type;
        for _ in 0..FENCES_MAX {
            if let Some(epoch) = fence_epoch {
                let renewed = self.renew_pointers(epoch).await;
                self.options.pointer_epoch = renewed
                    .map_err(|error| to_indeterminate(error, kind, self.initial_counts()))?;
            }
            let deadline = self.deadline(kind);
            let is_full = StartError::is_memtable_full;
            match coordinator.write_queue.retry(bytes, deadline, is_full, || start(&self)).await {
                Err(StartError::NeedsPointers(epoch)) => fence_epoch = Some(epoch),
                Err(error) if fence_epoch.is_some() => {
                    return Err(to_indeterminate(error.into(), kind, self.initial_counts()));
                }
                result => return Ok(result?),
            }
        }
        Err(indeterminate_error(FENCED_REPEATEDLY, kind, self.initial_counts()))
    }
}

/// Returns whether the write can proceed without the local replica, whose disk is faulty.
///
/// If the remote replicas suffice, this node is marked as a failed replica, so clients need not
/// switch coordinators.
fn try_skip_local_replica(kind: WriteType, mutations: &mut [MutationState]) -> bool {
    // A counter leader must store its own shard.
    let is_skippable = kind != WriteType::Counter;
    let has_enough_replicas = |mutation: &MutationState| {
        mutation.placement.is_satisfied(&mutation.block_for, &mutation.waiting)
    };
    if !is_skippable || !mutations.iter().all(has_enough_replicas) {
        return false;
    }
    mutations.iter_mut().for_each(MutationState::mark_local_failed);
    true
}
