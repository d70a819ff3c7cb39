//! State shared by all subreads of a read: request sending, the deadline, and the commit log
//! position that the response must wait for.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_schema::ReadRepair;
use helenus_storage::ReadTracker;
use helenus_storage::model::{KeyspaceId, LogPosition};
use helenus_storage::replica::{PagingPosition, ScanCounts};

use super::response_queue::{ReplicaResponse, ResponseQueue, TaggedResponses};
use super::{Planner, ReadOptions, ReadReplica, ReadServices, SpeculativeRetryPolicy};
use helenus_internode::{Callback, Encoded, Payload, Rpc};
use helenus_request::context::RequestContext;

/// The work of a replica's page per millisecond of the timeout. A unit takes well under a
/// microsecond, which leaves a margin for slow disks and busy replicas.
const PAGE_WORK_UNITS_PER_MILLI: u64 = 10;
const PAGE_WORK_UNITS_MIN: u64 = 64;
const PAGE_WORK_UNITS_MAX: u64 = 100_000;

/// Returns the work after which a replica ends its page, in a read with this timeout.
pub fn page_work_max(timeout: Duration) -> u64 {
    let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    millis.saturating_mul(PAGE_WORK_UNITS_PER_MILLI).clamp(PAGE_WORK_UNITS_MIN, PAGE_WORK_UNITS_MAX)
}

/// Per-read state shared by all its subreads.
pub(super) struct ReadContext {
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
    speculation: SpeculativeRetryPolicy,
    pub(super) read_repair: ReadRepair,
    /// See [`ReadOptions::planner`].
    pub(super) planner: Option<(Arc<dyn Planner>, Consistency)>,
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
            read_repair: options.read_repair,
            planner: options.planner.clone(),
            yield_per_page: options.yield_per_page,
            tracker: options.tracker,
            deferred: options.deferred,
            hold_until: LogPosition::START,
            should_pause: false,
            paused_at: None,
            has_continued: false,
            scanned: ScanCounts::default(),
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
        self.planner.as_ref().is_some_and(|(planner, _)| planner.epoch() > epoch)
    }
}

impl Drop for ReadContext {
    fn drop(&mut self) {
        self.responses.close();
    }
}
