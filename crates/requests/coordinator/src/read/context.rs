//! State shared by all subreads of a read: request sending, the deadline and the caller.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_internode::{Callback, Encoded, Payload, Rpc};
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_schema::ReadRepair;
use helenus_storage::Partitions;
use helenus_storage::ReadTracker;
use helenus_storage::model::KeyspaceId;
use helenus_storage::replica::ScanCounts;

use super::async_read::Caller;
use super::plan::{ReadPlan, parse_speculation};
use super::response_queue::{ReplicaResponse, ResponseQueue, TaggedResponses};
use super::{ReadParams, ReadPlanner, ReadReplica, ReadServices, SpeculativeRetryPolicy};
use crate::requests::Coordinator;

/// A page of a range takes far longer than the point reads that make up a node's percentiles, and a
/// retry would fetch all of it from another rack.
const NEAR_PAGE_DELAY_MIN: Duration = Duration::from_millis(50);

/// The work of a replica's page per millisecond of the timeout. A unit takes well under a
/// microsecond, which leaves a margin for slow disks and busy replicas.
const PAGE_WORK_UNITS_PER_MILLI: u64 = 10;
const PAGE_WORK_UNITS_MIN: u64 = 64;
const PAGE_WORK_UNITS_MAX: u64 = 100_000;

/// Interval for polling whether this node has observed a ring change.
pub(super) const REPLAN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the work after which a replica ends its page, in a read with this timeout.
pub fn page_work_max(timeout: Duration) -> u64 {
    let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    millis.saturating_mul(PAGE_WORK_UNITS_PER_MILLI).clamp(PAGE_WORK_UNITS_MIN, PAGE_WORK_UNITS_MAX)
}

/// Per-read state shared by all its subreads.
pub(super) struct ReadContext {
    pub(super) caller: Caller,
    pub(super) services: Arc<ReadServices>,
    pub(super) responses: Arc<ResponseQueue>,
    /// Requests that could not be sent, queued as error responses.
    send_failures: Vec<(u32, ReplicaResponse)>,
    pub(super) last_tag: u32,
    pub(super) keyspace: KeyspaceId,
    pub(super) rows_hint: u64,
    pub(super) placement_epoch: u64,
    /// The client request, with the deadline of the current page.
    pub(super) request: RequestContext,
    /// The read's full timeout.
    pub(super) timeout: Duration,
    pub(super) speculation: SpeculativeRetryPolicy,
    pub(super) read_repair: ReadRepair,
    /// Replans the read after the ring has changed.
    pub(super) planner: Arc<ReadPlanner>,
    pub(super) consistency: Consistency,
    /// Whether to yield to the caller after each page.
    pub(super) yield_per_page: bool,
    /// Statistics already recorded locally, consumed by the next local read.
    pub(super) tracker: ReadTracker,
}

impl ReadContext {
    /// Starts the `timeout` of a read. Fails on a standalone node.
    pub(super) fn new(
        coordinator: &Coordinator,
        request: &RequestContext,
        timeout: Duration,
        params: &ReadParams<'_>,
        plan: &ReadPlan,
    ) -> Result<ReadContext> {
        let now = coordinator.clock.monotonic();
        let request = request.with_deadline(now + timeout);
        let mut caller = Caller::default();
        caller.progress.deferred = params.deferred;
        Ok(ReadContext {
            caller,
            services: coordinator.require_peers()?.reads.clone(),
            responses: Arc::default(),
            send_failures: Vec::new(),
            last_tag: 0,
            keyspace: plan.keyspace,
            rows_hint: params.rows_hint.max(1),
            placement_epoch: plan.epoch,
            timeout: request.deadline.saturating_sub(now),
            request,
            speculation: parse_speculation(params.speculative_retry),
            read_repair: params.read_repair,
            planner: coordinator.read_planner.clone(),
            consistency: params.consistency,
            yield_per_page: params.yield_per_page,
            tracker: ReadTracker::default(),
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.services.clock.monotonic()
    }

    /// Records that the read needs more than the pages that it has consumed. An aggregate cannot
    /// return a part of its result, so it has the full timeout for each page.
    pub(super) fn on_page_consumed(&mut self) {
        self.caller.progress.has_continued = true;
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
        let total = &mut self.caller.progress.scanned;
        add(&mut total.rows, &mut round_max.rows, scanned.rows);
        add(&mut total.tombstones, &mut round_max.tombstones, scanned.tombstones);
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
        partitions: &Partitions,
        now: Duration,
    ) -> Option<Duration> {
        let latencies = &self.services.latencies;
        let mut delay =
            latencies.speculation_delay(&contact.host_id, self.speculation, self.timeout)?;
        if contact.is_near
            && matches!(partitions, Partitions::Range { .. })
            && matches!(self.speculation, SpeculativeRetryPolicy::Percentile(_))
            && !self.services.rank(&contact.host_id, now).is_sick()
        {
            delay = delay.max(NEAR_PAGE_DELAY_MIN.min(self.timeout / 2));
        }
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
        callback.defer_flush = self.caller.progress.deferred;
        let result =
            self.services.internode.call_with(&contact.target, request, deadline, trace, callback);
        if let Err(error) = result {
            self.send_failures.push((tag, ReplicaResponse::Remote(Err(error))));
        }
    }

    /// Drains new responses.
    pub(super) fn take_responses(&mut self) -> TaggedResponses {
        let mut received = self.responses.take();
        if self.has_send_failures() {
            received = self.send_failures.drain(..).chain(received).collect();
        }
        received
    }

    /// Returns whether send failures are waiting for `take_responses`.
    pub(super) fn has_send_failures(&self) -> bool {
        !self.send_failures.is_empty()
    }

    /// Returns whether a new plan would have a later placement epoch than `epoch`.
    pub(super) fn has_epoch_after(&self, epoch: u64) -> bool {
        self.planner.epoch() > epoch
    }
}

impl Drop for ReadContext {
    fn drop(&mut self) {
        self.responses.close();
    }
}
