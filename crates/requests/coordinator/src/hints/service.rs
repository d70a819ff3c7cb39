//! The hints service: a worker that flushes accepted hints once per second and delivers them to
//! live targets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_gossip::HostId;
use helenus_internode::{Callback, Encoded, Internode, RequestError, ResponseCallback, Target};
use helenus_platform::clock::Clock;
use helenus_platform::io_budget::Work;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::{Signal, any_notified};
use helenus_replica::mutation_message::{self, HintedMutation, MutationMessage};
use helenus_replica::{LocalReplica, WriteSpace, batchlog, failure};
use helenus_schema::{Schema, Table};
use helenus_storage::Downtime;
use helenus_storage::model::MutationRef;
use parking_lot::Mutex;

use super::dispatch::{HintDispatch, ScheduledBatch};
use super::flush_tracker::FlushTracker;
use super::format::HintFileError;
use super::hint_window::DowntimeTracker;
use super::store::{AcceptResult, Hint, HintBacklog, HintCursor, HintStore, NewHint};
use super::{fenced, redirect, transfer};
use crate::error::CoordinatorError;
use crate::requests::Coordinator;

const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Time allowed for a target to acknowledge a whole batch.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Dependencies of the hints service.
pub struct HintsContext {
    /// Wall and monotonic time.
    pub clock: Arc<dyn Clock>,
    /// The supervisor of [`Hints::run`], which flushes once more when it stops.
    pub tasks: Supervisor,
    /// Cluster membership and each table's `gc_grace_seconds`.
    pub metadata: Arc<Metadata>,
    /// Peer liveness.
    pub liveness: Arc<dyn Liveness>,
    /// Internode messaging.
    pub internode: Arc<Internode>,
    /// Resolves the current replicas of redirected hints.
    pub locator: Arc<ReplicaLocator>,
    /// Applies hints that are redirected to this node.
    pub replica: LocalReplica,
    /// The disk space that this node may fill before it rejects writes.
    pub available_bytes: Arc<AtomicU64>,
}

/// Accepts, stores and delivers a node's hints.
pub struct Hints {
    // Immutable.
    pub(super) store: HintStore,
    pub(super) context: HintsContext,
    pub(super) local_host: HostId,
    // Internally synchronized.
    wakeup: Signal,
    /// Set by an operator. No new hints are accepted, but stored ones are still delivered.
    disabled: AtomicBool,
    flush_requested: AtomicBool,
    flushes: FlushTracker,
    flush_ended: Signal,
    /// Notified when the worker may have reduced the backlog, and when it stops.
    pub(super) round_ended: Signal,
    stats: HintStats,
    downtime: DowntimeTracker,
    /// The batches whose outcome the worker has yet to process, at most one per target.
    sent_batches: Mutex<Vec<Arc<InFlightBatch>>>,
    /// Per target, the cursor up to which hints were redirected and the ownership at that time.
    /// Prevents a retried batch from redirecting them twice.
    redirected: Mutex<BTreeMap<HostId, (HintCursor, redirect::OwnershipVersion)>>,
    /// Targets that lost a hint since the last [`Hints::take_lost_targets`].
    lost_targets: Mutex<BTreeSet<HostId>>,
    /// Round-robin counter for choosing transfer peers.
    pub(super) transfer_cursor: AtomicU64,
}

/// Hint counters since startup.
#[derive(Debug, Default)]
pub struct HintStats {
    /// Hints accepted.
    pub accepted: AtomicU64,
    /// Hints rejected: hint window exceeded, store full, too large, or hinted handoff disabled.
    pub rejected: AtomicU64,
    /// Hints acknowledged by their targets.
    pub delivered: AtomicU64,
    /// Batches that were not fully acknowledged.
    pub failed_batches: AtomicU64,
    /// Hints skipped because they expired or their tables were dropped.
    pub expired: AtomicU64,
}

/// A batch of hints awaiting acknowledgement.
pub(super) struct InFlightBatch {
    hints: Weak<Hints>,
    pub(super) target: HostId,
    /// The nodes that did not accept their own hints when this batch was read.
    pub(super) failing_targets: Vec<HostId>,
    cursor: HintCursor,
    count: u64,
    bytes: u64,
    sent_at: Duration,
    /// The hints among `count` that were not sent.
    withheld: AtomicU64,
    remaining: AtomicU64,
    pub(super) failed: AtomicBool,
    /// Whether the batch must stay in the store, because it or an earlier one was not redirected.
    pub(super) is_retained: AtomicBool,
}

impl ResponseCallback for InFlightBatch {
    fn respond(&self, _tag: u32, response: Result<Bytes, RequestError>) {
        if let Err(error) = response
            && self.hints.upgrade().is_none_or(|hints| hints.should_retry(self.target, &error))
        {
            self.failed.store(true, Ordering::SeqCst);
        }
        self.complete_one();
    }
}

impl InFlightBatch {
    /// Stops expecting responses for `count` hints. The batch must still be open.
    fn withhold(&self, count: u64) {
        self.withheld.fetch_add(count, Ordering::SeqCst);
        self.remaining.fetch_sub(count, Ordering::SeqCst);
    }

    pub(super) fn complete_one(&self) {
        if self.remaining.fetch_sub(1, Ordering::SeqCst) == 1
            && let Some(hints) = self.hints.upgrade()
        {
            hints.wakeup.notify_all();
        }
    }

    fn is_complete(&self) -> bool {
        self.remaining.load(Ordering::SeqCst) == 0
    }
}

/// Returns whether `predicate` holds for a table of `mutation`, or `None` if all were dropped.
fn any_table(schema: &Schema, mutation: &[u8], predicate: impl Fn(&Table) -> bool) -> Option<bool> {
    let mut result = None;
    for update in MutationRef::parse(mutation).ok()?.tables() {
        result = result.max(schema.table_by_id(update.ok()?.table()).map(|table| predicate(table)));
    }
    result
}

/// Returns whether a mutation has outlived the `gc_grace_seconds` of one of its tables, even one
/// that was since raised, or `None` if all were dropped.
///
/// Such a mutation must not be applied, because tombstones that shadow it may have been purged.
pub(crate) fn has_outlived_grace(
    schema: &Schema,
    mutation: &[u8],
    created_micros: i64,
    now_micros: i64,
) -> Option<bool> {
    let age_seconds = now_micros.saturating_sub(created_micros) / 1_000_000;
    any_table(schema, mutation, |Table { options, .. }| {
        age_seconds >= i64::from(options.gc_grace_seconds)
            || options.expired_until(now_micros).is_some_and(|until| created_micros <= until)
    })
}

impl Hints {
    /// Creates the service for node `local_host` from an open store.
    pub fn new(
        store: HintStore,
        downtime: DowntimeTracker,
        local_host: HostId,
        context: HintsContext,
    ) -> Hints {
        Hints {
            store,
            context,
            local_host,
            wakeup: Signal::new(),
            disabled: AtomicBool::new(false),
            flush_requested: AtomicBool::new(false),
            flushes: FlushTracker::default(),
            flush_ended: Signal::new(),
            round_ended: Signal::new(),
            stats: HintStats::default(),
            downtime,
            sent_batches: Mutex::default(),
            redirected: Mutex::default(),
            lost_targets: Mutex::default(),
            transfer_cursor: AtomicU64::new(0),
        }
    }

    /// Accepts a hint for `target`. Returns whether it is guaranteed to be retained.
    pub fn accept(&self, target: HostId, hint: &NewHint<'_>) -> bool {
        let down_for = self.downtime.down_for(&target, self.now());
        // With `gc_grace_seconds = 0` the hint would expire immediately.
        let lacks_grace = |table: &Table| table.options.gc_grace_seconds == 0;
        self.accept_with(target, || {
            self.is_enabled()
                && any_table(&self.context.metadata.schema(), hint.mutation, lacks_grace)
                    != Some(true)
                && !self.window().is_zero()
                && self.store.accept(target, hint, down_for) == AcceptResult::Accepted
        })
    }

    /// Stores a redirected hint, ignoring the hint window. Returns `false` if the store is full.
    pub(super) fn store_redirected(&self, target: HostId, hint: &NewHint<'_>) -> bool {
        self.count_stored(self.store.accept(target, hint, Duration::ZERO))
    }

    /// Moves a hint to the end of a queue, however little disk space is free. Returns `false` if too
    /// many hints are unflushed.
    pub(super) fn requeue(&self, target: HostId, hint: &NewHint<'_>) -> bool {
        self.count_stored(self.store.requeue(target, hint))
    }

    fn count_stored(&self, result: AcceptResult) -> bool {
        let is_stored = result == AcceptResult::Accepted;
        let counter = if is_stored { &self.stats.accepted } else { &self.stats.rejected };
        counter.fetch_add(1, Ordering::Relaxed);
        is_stored
    }

    /// Records that the batch's redirected hints have been copied to their new replicas.
    pub(super) fn mark_redirected(
        &self,
        batch: &InFlightBatch,
        ownership: redirect::OwnershipVersion,
    ) {
        self.redirected.lock().insert(batch.target, (batch.cursor, ownership));
    }

    fn is_redirected(&self, batch: &InFlightBatch, ownership: redirect::OwnershipVersion) -> bool {
        let redirected = self.redirected.lock().get(&batch.target).copied();
        redirected.is_some_and(|(redirected_until, recorded_version)| {
            batch.cursor <= redirected_until && ownership == recorded_version
        })
    }

    /// Accepts a hint by calling `accept` and updates the stats. Returns whether the hint is
    /// guaranteed to be retained.
    pub fn accept_with(&self, target: HostId, accept: impl FnOnce() -> bool) -> bool {
        let is_accepted = accept();
        if !is_accepted {
            self.record_lost(target);
        }
        let counter = if is_accepted { &self.stats.accepted } else { &self.stats.rejected };
        counter.fetch_add(1, Ordering::Relaxed);
        // Check last: a leaving node that has finished its transfer may not transfer this hint.
        is_accepted && !batchlog::is_closed(&self.context.metadata.state(), &self.local_host)
    }

    /// Returns whether a hint that failed with `error` must be sent again. If `target` will never
    /// accept it, records the loss.
    pub(super) fn should_retry(&self, target: HostId, error: &RequestError) -> bool {
        match error {
            // The table was dropped on the target, so there is nothing to deliver.
            RequestError::Failed(cause) if cause.code == failure::UNKNOWN_TABLE => {}
            // A repair has covered the table that rejected it, but not the mutation's other tables.
            RequestError::Failed(cause)
                if matches!(cause.code, failure::SEALED | failure::DELAYED) =>
            {
                self.record_lost(target);
            }
            error if failure::is_permanent(error) => {
                // Do not block the remaining hints.
                tracing::warn!(%error, "dropping hint permanently rejected by its target");
                self.record_lost(target);
            }
            _ => return true,
        }
        false
    }

    /// Records that `target` may have missed a write that no hint will deliver.
    pub fn record_lost(&self, target: HostId) {
        self.lost_targets.lock().insert(target);
    }

    /// Returns the targets that have lost a hint since the previous call, and so need repair.
    pub fn take_lost_targets(&self) -> BTreeSet<HostId> {
        std::mem::take(&mut self.lost_targets.lock())
    }

    /// Enables or disables accepting hints. A restart enables it again.
    pub fn set_enabled(&self, enabled: bool) {
        self.disabled.store(!enabled, Ordering::SeqCst);
    }

    /// Returns how long a target may be down before its hints are rejected.
    pub fn window(&self) -> Duration {
        self.store.window()
    }

    /// Sets the hint window until the next restart. Zero disables new hints.
    pub fn set_window(&self, window: Duration) {
        self.store.set_window(window);
    }

    /// Returns whether new hints are accepted.
    pub fn is_enabled(&self) -> bool {
        !self.disabled.load(Ordering::Relaxed)
    }

    /// Waits until all hints accepted so far are durable.
    ///
    /// # Errors
    ///
    /// Fails if the flush fails or the service is stopping.
    pub async fn wait_for_flush(&self) -> Result<(), CoordinatorError> {
        let flush_number = self.flushes.next_flush_number();
        loop {
            let version = self.flush_ended.version();
            match self.flushes.has_succeeded(flush_number) {
                Some(true) => return Ok(()),
                Some(false) => return Err(CoordinatorError::HintFlush),
                None if self.is_stopping() => return Err(CoordinatorError::Stopping),
                None => {}
            }
            self.request_flush();
            self.flush_ended.changed_since(version).await;
        }
    }

    /// Wakes the worker to flush.
    fn request_flush(&self) {
        self.flush_requested.store(true, Ordering::SeqCst);
        self.wakeup.notify_all();
    }

    pub(super) fn now(&self) -> Duration {
        self.context.clock.monotonic()
    }

    /// Returns the stored and pending hints per target.
    pub fn backlog(&self) -> BTreeMap<HostId, HintBacklog> {
        self.store.backlog()
    }

    /// Returns a target that may have hints from before `epoch`, and hastens their delivery. Blocks
    /// while hints are read or written.
    pub(crate) fn target_with_hints_before(&self, epoch: u64) -> Option<HostId> {
        let target = self.store.target_with_hints_before(epoch)?;
        self.request_flush();
        Some(target)
    }

    /// Like [`Hints::backlog`], for monitoring. It may be outdated while the disk is stalled.
    pub fn report_backlog(&self) -> BTreeMap<HostId, HintBacklog> {
        self.store.report_backlog()
    }

    /// Returns the counters since startup.
    pub fn stats(&self) -> &HintStats {
        &self.stats
    }

    /// Returns the number of hints sent but not yet acknowledged.
    pub fn in_flight(&self) -> u64 {
        let batches = self.sent_batches.lock();
        batches.iter().filter(|batch| !batch.is_complete()).map(|batch| batch.count).sum()
    }

    /// Deletes all hints for `target`, or for all targets if `None`.
    ///
    /// # Errors
    ///
    /// Fails if a hint file cannot be removed.
    pub fn truncate(&self, target: Option<HostId>) -> Result<(), HintFileError> {
        let mut lost_targets = self.store.backlog();
        lost_targets.retain(|host, _| target.is_none_or(|target| target == *host));
        self.lost_targets.lock().extend(lost_targets.keys());
        self.store.truncate(target)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.context.tasks.is_stopping()
    }

    /// Runs the worker until it is stopped. Blocks on disk I/O. `coordinator` writes the view
    /// pointers that hints need.
    pub async fn run(self: Arc<Self>, coordinator: Arc<Coordinator>) {
        let mut dispatch = HintDispatch::default();
        for target in self.store.backlog().keys() {
            dispatch.mark_has_hints(*target);
        }
        let mut next_flush = self.context.clock.monotonic() + FLUSH_INTERVAL;
        let mut error_logged = false;
        loop {
            let liveness_changed = self.context.liveness.changed().unwrap_or(&self.wakeup);
            let notified = any_notified([&self.wakeup, liveness_changed]);
            let now = self.context.clock.monotonic();
            let is_final = self.is_stopping();
            let state = self.context.metadata.state();
            self.update_liveness(&state, &mut dispatch, now);
            if now >= next_flush || is_final || self.flush_requested.swap(false, Ordering::SeqCst) {
                self.flush(&mut dispatch, &mut error_logged);
                next_flush = now + FLUSH_INTERVAL;
            }
            if is_final {
                return self.round_ended.notify_all();
            }
            self.process_delivery_results(&mut dispatch, now);
            for batch in dispatch.next_batches(now) {
                self.send_batch(&coordinator, &mut dispatch, batch, now);
            }
            self.round_ended.notify_all();
            let wake_time = dispatch.wake_at().map_or(next_flush, |time| time.min(next_flush));
            let timeout = wake_time.saturating_sub(now).max(Duration::from_millis(1));
            // After a stop, the next round is the final one.
            let _ = self.context.tasks.wait(notified, Some(timeout)).await;
        }
    }

    /// Updates downtime tracking and the scheduler from membership and liveness.
    fn update_liveness(&self, state: &ClusterState, dispatch: &mut HintDispatch, now: Duration) {
        // A leaving node transfers hints for down targets to peers, so those targets are scheduled
        // too.
        let is_leaving = transfer::is_leaving(state, &self.local_host);
        for member in state.members.all().filter(|member| member.host_id != self.local_host) {
            let target = member.host_id;
            // The hints of a member that has left are redirected to the current replicas.
            if member.state == MemberState::Left || self.context.liveness.is_up(&target) {
                self.downtime.clear(&target);
                dispatch.mark_up(target, now);
            } else {
                self.downtime.record_down(target, now);
                if is_leaving { dispatch.mark_up(target, now) } else { dispatch.mark_down(target) }
            }
        }
    }

    fn flush(&self, dispatch: &mut HintDispatch, error_logged: &mut bool) {
        let number = self.flushes.begin();
        let result = self.store.flush();
        self.flushes.end(number, result.is_ok());
        match result {
            Ok(()) => *error_logged = false,
            Err(error) if !*error_logged => {
                tracing::error!(%error, "failed to flush hints, keeping them in memory");
                *error_logged = true;
            }
            Err(_) => {}
        }
        let available_bytes = self.context.available_bytes.load(Ordering::Relaxed);
        let unreserved_bytes = self.context.replica.engine().available_disk_bytes();
        // One compaction may reserve nearly all the space, for hours.
        let hint_bytes = unreserved_bytes.clamp(available_bytes / 8, available_bytes);
        self.store.set_available_bytes(hint_bytes);
        self.flush_ended.notify_all();
        for target in self.store.backlog().keys() {
            dispatch.mark_has_hints(*target);
        }
    }

    fn process_delivery_results(&self, dispatch: &mut HintDispatch, now: Duration) {
        let completed: Vec<_> =
            self.sent_batches.lock().extract_if(.., |batch| batch.is_complete()).collect();
        for batch in completed {
            let InFlightBatch { target, cursor, count, bytes, sent_at, .. } = *batch;
            let is_retained = batch.is_retained.load(Ordering::SeqCst);
            if batch.failed.load(Ordering::SeqCst)
                || (is_retained && !dispatch.try_retain(target, now))
            {
                self.stats.failed_batches.fetch_add(1, Ordering::Relaxed);
                self.store.rewind(target);
                dispatch.on_failed(target, now);
                continue;
            }
            if !is_retained {
                let delivered = count - batch.withheld.load(Ordering::SeqCst);
                self.stats.delivered.fetch_add(delivered, Ordering::Relaxed);
                if let Err(error) = self.store.acknowledge(target, cursor) {
                    tracing::warn!(%error, "cannot remove delivered hints");
                }
            }
            dispatch.record_round_trip(target, now.saturating_sub(sent_at));
            let budget = self.context.replica.engine().io_budget();
            let pause = budget.charge(Work::Hints, sent_at, bytes);
            // A node cannot leave before its hints are delivered.
            let is_leaving = transfer::is_leaving(&self.context.metadata.state(), &self.local_host);
            dispatch.on_delivered(target, if is_leaving { now } else { now + pause });
        }
    }

    /// Sends the next batch for `target`.
    fn send_batch(
        self: &Arc<Self>,
        coordinator: &Arc<Coordinator>,
        dispatch: &mut HintDispatch,
        ScheduledBatch { target, bytes_max }: ScheduledBatch,
        now: Duration,
    ) {
        // Reload the state: the preceding flush may have been slow.
        let state = self.context.metadata.state();
        let now_micros =
            self.context.replica.engine().purge_clock().guarded_micros(Downtime::Trusted);
        let is_expired = |mutation: &[u8], created_micros| {
            has_outlived_grace(&state.schema, mutation, created_micros, now_micros).unwrap_or(true)
        };
        let batch = match self.store.read(target, bytes_max, is_expired) {
            Ok(batch) => batch,
            Err(error) => {
                tracing::warn!(%error, "cannot read hints");
                self.store.rewind(target);
                return dispatch.on_failed(target, now);
            }
        };
        for corruption in &batch.corruptions {
            tracing::error!(%corruption, lost_bytes = batch.corrupt_bytes, "skipping corrupt hints");
        }
        self.stats.expired.fetch_add(batch.expired, Ordering::Relaxed);
        if batch.expired > 0 || !batch.corruptions.is_empty() {
            self.record_lost(target);
        }
        if batch.hints.is_empty() {
            if dispatch.is_retaining(target) {
                self.store.rewind(target);
                return dispatch.on_failed(target, now);
            }
            // Acknowledge skipped hints so that they are not read again.
            if let Err(error) = self.store.acknowledge(target, batch.cursor) {
                tracing::warn!(%error, "cannot remove expired or delivered hints");
            }
            return dispatch.on_drained(target);
        }
        let is_leaving = transfer::is_leaving(&state, &self.local_host);
        // A live target may still reject hints, for example on a full disk.
        let is_up = self.context.liveness.is_up(&target) && !dispatch.uses_alternate_route(target);
        let is_transfer = is_leaving && !is_up;
        let member = if is_transfer {
            self.next_transfer_peer(&state, target)
        } else {
            state.members.get(&target)
        };
        let Some(member) = member else {
            self.store.rewind(target);
            return dispatch.on_failed(target, now);
        };
        let count = batch.hints.len() as u64;
        let in_flight_batch = Arc::new(InFlightBatch {
            hints: Arc::downgrade(self),
            target,
            failing_targets: dispatch.failing_targets(is_leaving),
            cursor: batch.cursor,
            count,
            bytes: batch.hints.iter().map(|hint| hint.mutation.len() as u64).sum(),
            sent_at: self.now(),
            withheld: AtomicU64::new(0),
            // The extra count keeps the batch open until every hint is sent.
            remaining: AtomicU64::new(count + 1),
            failed: AtomicBool::new(false),
            is_retained: AtomicBool::new(dispatch.is_retaining(target)),
        });
        self.sent_batches.lock().push(in_flight_batch.clone());
        let address = Target { address: member.internode_address, host_id: Some(member.host_id) };
        if is_transfer || !batch.hints.iter().any(|hint| fenced::is_fenced(&state, hint)) {
            return self.send_hints(batch.hints, &in_flight_batch, address, is_transfer, state);
        }
        let hints = self.clone();
        let coordinator = coordinator.clone();
        let delivery = async move {
            let ready = fenced::write_pointers(&hints, &coordinator, &state, target, batch.hints);
            let ready = ready.await;
            in_flight_batch.failed.fetch_or(ready.is_none(), Ordering::SeqCst);
            let ready = ready.unwrap_or_default();
            in_flight_batch.withhold(count - ready.len() as u64);
            hints.send_hints(ready, &in_flight_batch, address, false, state);
        };
        // A batch that is cancelled stays in the store.
        let tasks = &self.context.tasks;
        tasks.spawn("view pointers of hints", tasks.cancel_on_stop(Box::pin(delivery)));
    }

    /// Delivers, transfers or redirects the hints of a batch that have not been withheld.
    fn send_hints(
        self: &Arc<Self>,
        hints: Vec<Hint>,
        in_flight_batch: &Arc<InFlightBatch>,
        address: Target,
        is_transfer: bool,
        state: Arc<ClusterState>,
    ) {
        let target = in_flight_batch.target;
        let deadline = self.context.internode.deadline(DELIVERY_TIMEOUT);
        let already_redirected =
            self.is_redirected(in_flight_batch, redirect::ownership_version(&state));
        let mut redirected = Vec::new();
        for hint in hints {
            let route = if is_transfer {
                redirect::Route::direct()
            } else {
                redirect::route(&self.context.locator, &state, target, &hint)
            };
            if !route.others.is_empty() && !already_redirected {
                redirected.push((hint.clone(), route.others));
            }
            if !route.includes_target {
                in_flight_batch.respond(0, Ok(Bytes::new()));
                continue;
            }
            let internode = &self.context.internode;
            let callback = Callback::new(in_flight_batch.clone(), 0);
            let result = if is_transfer {
                let request = transfer::encode(target, &hint.as_new());
                internode.call_with(&address, request, deadline, None, callback)
            } else {
                let request = encode_delivery(&state, &hint);
                internode.call_with(&address, request, deadline, None, callback)
            };
            if let Err(error) = result {
                in_flight_batch.respond(0, Err(error));
            }
        }
        if !redirected.is_empty() {
            let batch = in_flight_batch.clone();
            batch.remaining.fetch_add(1, Ordering::SeqCst);
            let redirect_task = redirect::redirect_hints(self.clone(), redirected, batch, state);
            // A batch that is cancelled stays in the store.
            let tasks = &self.context.tasks;
            tasks.spawn("redirect hints", tasks.cancel_on_stop(Box::pin(redirect_task)));
        }
        in_flight_batch.complete_one();
    }
}

/// Encodes the payload that delivers a hint, with the current placement epoch.
pub(super) fn encode_delivery(state: &ClusterState, hint: &Hint) -> Encoded<HintedMutation> {
    let filtered = without_dropped_tables(state, hint);
    mutation_message::encode_hint(&MutationMessage {
        paxos_ballot: None,
        sources: &[],
        space: WriteSpace::Free,
        placement_epoch: state.required_epoch(),
        write_epoch: hint.write_epoch,
        mutation: filtered.as_ref().unwrap_or(&hint.mutation),
    })
}

/// Returns the mutation without updates to dropped tables, or `None` if there are no such updates
/// or nothing else remains. A replica applies a mutation atomically and would otherwise reject all
/// of it.
pub(super) fn without_dropped_tables(state: &ClusterState, hint: &Hint) -> Option<Vec<u8>> {
    let is_dropped = |table| state.schema.table_by_id(table).is_none();
    let mutation = MutationRef::parse(&hint.mutation).ok()?;
    let mut tables = mutation.tables().flatten();
    if state.epoch < hint.write_epoch || !tables.any(|update| is_dropped(update.table())) {
        return None;
    }
    mutation.without_tables(is_dropped).ok()?
}
