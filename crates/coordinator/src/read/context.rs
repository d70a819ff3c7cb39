//! State shared by all subreads of a read: request sending, the deadline, read repairs in flight,
//! and the commit log position that the response must wait for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_storage::ReadTracker;
use helenus_storage::model::{KeyspaceId, LogPosition, MutationRef};
use helenus_storage::replica::{PagingPosition, ScanCounts};

use super::response_queue::{ReplicaResponse, ResponseQueue, TaggedResponses};
use super::{Planner, ReadOptions, ReadReplica, ReadServices, SpeculativeRetryPolicy};
use helenus_common::context::RequestContext;
use helenus_internode::{Callback, Encoded, Payload, RequestError, Rpc};
use helenus_replica::mutation_message::{self, Mutation, MutationMessage};
use helenus_replica::{ReplicaError, WriteOrigin, failure};

/// The read pauses while more than this many bytes of read repair are unacknowledged.
const READ_REPAIR_BYTES_IN_FLIGHT_MAX: usize = 4 << 20;

/// The work of a replica's page per millisecond of the timeout. A unit takes well under a
/// microsecond, which leaves a margin for slow disks and busy replicas.
const PAGE_WORK_UNITS_PER_MILLI: u64 = 10;
const PAGE_WORK_UNITS_MIN: u64 = 64;
const PAGE_WORK_UNITS_MAX: u64 = 100_000;

/// Returns the work after which a replica ends its page, in a read with this timeout.
pub(super) fn page_work_max(timeout: Duration) -> u64 {
    let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    millis.saturating_mul(PAGE_WORK_UNITS_PER_MILLI).clamp(PAGE_WORK_UNITS_MIN, PAGE_WORK_UNITS_MAX)
}

/// A mutation that brings a stale replica up to date.
struct ReadRepair {
    payload: Encoded<Mutation>,
    /// The stale replica.
    replica: HostId,
    /// The node that the mutation was last sent to.
    recipient: HostId,
    /// Fallback replicas, preferred first. Emitted rows must be on enough distinct replicas, so
    /// each spare substitutes for at most one stale replica.
    spares: Vec<ReadReplica>,
}

/// Per-read state shared by all its subreads.
pub(super) struct ReadContext {
    pub(super) services: Arc<ReadServices>,
    pub(super) responses: Arc<ResponseQueue>,
    /// Requests that could not be sent, queued as error responses.
    send_failures: Vec<(u32, ReplicaResponse)>,
    last_tag: u32,
    pub(super) keyspace: KeyspaceId,
    pub(super) rows_hint: u64,
    pub(super) placement_epoch: u64,
    /// The client request, with the deadline of the current page.
    pub(super) request: RequestContext,
    /// The read's full timeout.
    pub(super) timeout: Duration,
    speculation: SpeculativeRetryPolicy,
    /// Resolves pending replicas.
    planner: Option<Arc<dyn Planner>>,
    /// Whether to yield to the caller after each page.
    pub(super) yield_per_page: bool,
    /// Statistics already recorded locally, consumed by the next local read.
    pub(super) tracker: ReadTracker,
    /// Whether the caller flushes outbound requests after this call.
    pub(super) deferred: bool,
    /// Commit log position that the client response must wait for.
    pub(super) hold_until: LogPosition,
    /// Whether to end the read instead of requesting further pages.
    pub(super) should_pause: bool,
    /// How far the read had come when it ended because of `should_pause`.
    pub(super) paused_at: Option<PagingPosition>,
    /// Whether the read has consumed a page and needed another.
    pub(super) has_continued: bool,
    /// The work of all rounds. Each counts with its busiest replica.
    pub(super) scanned: ScanCounts,
    /// Unacknowledged read repairs by request tag.
    read_repairs: BTreeMap<u32, ReadRepair>,
    read_repair_bytes: usize,
    /// Maps each substitute to the stale replica whose read repairs it takes.
    substitutes: BTreeMap<HostId, HostId>,
    /// Whether a read repair failed on every candidate.
    pub(super) has_read_repair_failed: bool,
}

impl ReadContext {
    pub(super) fn new(services: Arc<ReadServices>, options: &ReadOptions) -> ReadContext {
        let timeout = options.request.deadline.saturating_sub(services.clock.monotonic());
        ReadContext {
            services,
            responses: Arc::new(ResponseQueue::default()),
            send_failures: Vec::new(),
            last_tag: 0,
            keyspace: options.keyspace,
            rows_hint: options.rows_hint.max(1),
            placement_epoch: options.placement_epoch,
            request: options.request.clone(),
            timeout,
            speculation: options.speculation,
            planner: options.planner.as_ref().map(|(planner, _)| planner.clone()),
            yield_per_page: options.yield_per_page,
            tracker: options.tracker,
            deferred: options.deferred,
            hold_until: LogPosition::START,
            should_pause: false,
            paused_at: None,
            has_continued: false,
            scanned: ScanCounts::default(),
            read_repairs: BTreeMap::new(),
            read_repair_bytes: 0,
            substitutes: BTreeMap::new(),
            has_read_repair_failed: false,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.services.clock.monotonic()
    }

    /// Records that the read needs more than the pages that it has consumed. An aggregate cannot
    /// return a part of its result, so it has the full timeout for each page.
    pub(super) fn on_page_consumed(&mut self) {
        self.has_continued = true;
        if self.yield_per_page {
            self.request.deadline = self.now() + self.timeout;
        }
    }

    /// Counts the work of one replica, as far as it exceeds `round_max`, the most in its round.
    pub(super) fn add_scanned(&mut self, round_max: &mut ScanCounts, scanned: ScanCounts) {
        let add = |total: &mut u64, max: &mut u64, count: u64| {
            *total = total.saturating_add(count.saturating_sub(*max));
            *max = count.max(*max);
        };
        add(&mut self.scanned.rows, &mut round_max.rows, scanned.rows);
        add(&mut self.scanned.tombstones, &mut round_max.tombstones, scanned.tombstones);
    }

    /// Allocates a request tag that is unique within this read.
    pub(super) fn next_tag(&mut self) -> u32 {
        self.last_tag = self.last_tag.wrapping_add(1);
        self.last_tag
    }

    /// Returns whether speculative retry is enabled.
    pub(super) fn speculation_enabled(&self) -> bool {
        self.speculation != SpeculativeRetryPolicy::Never
    }

    /// Returns when to speculate for a request sent at `now`, or `None` if speculation is disabled.
    pub(super) fn speculation_deadline(
        &self,
        contact: &ReadReplica,
        now: Duration,
    ) -> Option<Duration> {
        let latencies = &self.services.latencies;
        let delay =
            latencies.speculation_delay(&contact.host_id, self.speculation, self.timeout)?;
        Some(now + delay)
    }

    /// Sends a request whose response will carry `tag`.
    pub(super) fn send<R: Rpc<Response: Payload>>(
        &mut self,
        contact: &ReadReplica,
        request: Encoded<R>,
        tag: u32,
    ) {
        let deadline = self.request.deadline;
        let trace = self.request.trace.as_ref();
        let mut callback = Callback::new(self.responses.clone(), tag);
        callback.defer_flush = self.deferred;
        let result =
            self.services.internode.call_with(&contact.target, request, deadline, trace, callback);
        if let Err(error) = result {
            self.send_failures.push((tag, ReplicaResponse::Remote(Err(error))));
        }
    }

    /// Drains new responses, consuming read repair acknowledgements internally.
    pub(super) fn take_responses(&mut self) -> TaggedResponses {
        let mut received = self.responses.take();
        if self.has_send_failures() {
            received = self.send_failures.drain(..).chain(received).collect();
        }
        if self.read_repairs.is_empty() {
            return received;
        }
        let mut rejected = Vec::new();
        received.retain(|(tag, reply)| {
            let ReplicaResponse::Remote(response) = reply else { return true };
            let Some(read_repair) = self.read_repairs.remove(tag) else { return true };
            self.read_repair_bytes -= read_repair.payload.len();
            rejected
                .extend(response.as_ref().err().map(|error| (read_repair, is_stale_plan(error))));
            false
        });
        let now = self.now();
        for (read_repair, is_plan_stale) in rejected {
            self.services.latencies.mark_stale(&read_repair.recipient, now);
            if is_plan_stale || !self.redirect_read_repair(read_repair) {
                self.has_read_repair_failed = true;
                self.services.metrics.read_repair_failures.increment();
            }
        }
        if self.has_send_failures() {
            received.extend(self.take_responses());
        }
        received
    }

    /// Returns whether send failures are waiting for `take_responses`.
    pub(super) fn has_send_failures(&self) -> bool {
        !self.send_failures.is_empty()
    }

    /// Sends a read repair to a replica, or applies it locally. Falls back to `spares` if the
    /// replica rejects it. See [`MutationMessage::sources`] for `sources`.
    pub(super) fn read_repair(
        &mut self,
        contact: &ReadReplica,
        mutation: &[u8],
        sources: &[[u8; 16]],
        spares: Vec<ReadReplica>,
    ) -> Result<(), ReplicaError> {
        self.services.metrics.read_repairs.increment();
        // Use the read's epoch: the data may predate a truncation that the replica has already
        // applied.
        let epoch = self.placement_epoch;
        let payload = || {
            let placement_epoch = epoch;
            let write_epoch = epoch;
            mutation_message::encode(&MutationMessage {
                placement_epoch,
                write_epoch,
                paxos_ballot: None,
                sources,
                mutation,
            })
        };
        self.repair_pending_replicas(mutation, sources, &payload);
        let recipient = contact.host_id;
        if !contact.is_self {
            let read_repair =
                ReadRepair { payload: payload(), replica: recipient, recipient, spares };
            self.send_read_repair(contact, read_repair);
            return Ok(());
        }
        match self.apply_read_repair(mutation, sources) {
            Err(error) if error.is_disk_full() => {
                let read_repair =
                    ReadRepair { payload: payload(), replica: recipient, recipient, spares };
                if self.redirect_read_repair(read_repair) { Ok(()) } else { Err(error) }
            }
            result => result,
        }
    }

    fn apply_read_repair(
        &mut self,
        mutation: &[u8],
        sources: &[[u8; 16]],
    ) -> Result<(), ReplicaError> {
        let replica = &self.services.replica;
        let origin = WriteOrigin::ReadRepair;
        let position =
            replica.apply_read_repair(mutation, sources, self.placement_epoch, origin)?;
        self.hold_until = self.hold_until.max(position);
        Ok(())
    }

    /// Sends the read repair to pending replicas, possibly including this node, which may already
    /// have streamed the partition. Does not wait.
    fn repair_pending_replicas(
        &mut self,
        mutation: &[u8],
        sources: &[[u8; 16]],
        payload: &dyn Fn() -> Encoded<Mutation>,
    ) {
        let (Some(planner), Ok(parsed_mutation)) =
            (self.planner.clone(), MutationRef::parse(mutation))
        else {
            return;
        };
        for replica in planner.pending_replicas(self.keyspace, parsed_mutation.key().token) {
            if !replica.is_self {
                drop(self.services.internode.send(&replica.target, payload()));
                continue;
            }
            drop(self.apply_read_repair(mutation, sources));
        }
    }

    /// Sends the read repair to the next eligible spare. Returns `false` if there is none.
    fn redirect_read_repair(&mut self, mut read_repair: ReadRepair) -> bool {
        let substitutes = &self.substitutes;
        let is_free = |spare: &ReadReplica| {
            substitutes.get(&spare.host_id).is_none_or(|replica| *replica == read_repair.replica)
        };
        let Some(index) = read_repair.spares.iter().position(is_free) else { return false };
        let spare = read_repair.spares.remove(index);
        self.substitutes.insert(spare.host_id, read_repair.replica);
        read_repair.recipient = spare.host_id;
        self.send_read_repair(&spare, read_repair);
        true
    }

    fn send_read_repair(&mut self, contact: &ReadReplica, read_repair: ReadRepair) {
        let tag = self.next_tag();
        let payload = read_repair.payload.clone();
        self.read_repair_bytes += payload.len();
        self.read_repairs.insert(tag, read_repair);
        let address = contact.target.address.ip();
        self.request.trace_event(|| format!("Sending read repair to {address}"));
        self.send(contact, payload, tag);
    }

    /// Returns whether any read repair is unacknowledged.
    pub(super) fn has_pending_read_repairs(&self) -> bool {
        !self.read_repairs.is_empty()
    }

    /// Returns whether the read must wait for acknowledgements before reading further.
    pub(super) fn is_read_repair_backlogged(&self) -> bool {
        self.read_repair_bytes > READ_REPAIR_BYTES_IN_FLIGHT_MAX
    }
}

impl Drop for ReadContext {
    fn drop(&mut self) {
        self.responses.close();
    }
}

/// Returns whether the range moved or the table was truncated, so that no other planned replica
/// should get the repair.
fn is_stale_plan(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(cause) if failure::requires_replan(cause))
}
