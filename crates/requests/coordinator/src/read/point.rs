//! The first round of a single-partition read whose coordinator is a replica.
//!
//! Nearly always the local page is complete and the digests match it, so the read needs no state
//! for reconciliation, paging or retries. In every other case a [`ReplicatedRead`] adopts the round
//! as it stands: no request is repeated, and only the executor hedges.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_internode::Callback;
use helenus_replica::read_message::{PAGE_BYTES_MAX, ReadKind, ReadRequest, ReadResponse};
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_schema::ReadRepair;
use helenus_storage::model::{KeyspaceId, LogPosition, Slice};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead, ScanCounts, digest, emit_plain_page};
use helenus_storage::{Budget, ReadCommand, ReadStatus, Sink};
use smallvec::SmallVec;

use super::async_read::AsyncRead;
use super::context::page_work_max;
use super::plan::{PointPlan, ReadPlan};
use super::replicated::ReplicatedRead;
use super::response_queue::{ReplicaResponse, ResponseQueue};
use super::round::RequestState;
use super::{ReadParams, ReadReplica, ReadServices, ReplicaCandidates, Subread};
use crate::requests::Coordinator;

/// Emitting a larger page may exceed the budget, so the executor schedules it.
pub const PLAIN_PAGE_BYTES_MAX: usize = 8 << 10;
/// A request's tag is the index of its replica in [`PointPlan::nodes`].
const LOCAL_TAG: u32 = 0;

/// Statistics of the local replica's read.
#[derive(Clone, Copy, Default)]
pub(super) struct LocalStats {
    pub(super) scanned: ScanCounts,
    pub(super) tombstones: u64,
    pub(super) newest_position: LogPosition,
}

pub(super) struct PointRead {
    coordinator: Arc<Coordinator>,
    plan: PointPlan,
    request: RequestContext,
    rows_hint: u64,
    read_repair: ReadRepair,
    /// See [`ReadParams::deferred`].
    deferred: bool,
    is_started: bool,
    responses: Arc<ResponseQueue>,
    /// The local page and its digest.
    page: Option<(Vec<u8>, u128)>,
    suspended_read: Option<Box<ReplicaRead>>,
    /// The tags of the digests that have matched.
    matched: SmallVec<u32, 4>,
    speculate_at: Option<Duration>,
    /// The time of the latest advance.
    now: Duration,
    pub(super) stats: LocalStats,
    pub(super) should_pause: bool,
}

impl PointRead {
    #[inline]
    pub(super) fn new(
        coordinator: &Arc<Coordinator>,
        context: &RequestContext,
        params: &ReadParams<'_>,
        plan: PointPlan,
    ) -> PointRead {
        PointRead {
            coordinator: coordinator.clone(),
            request: context
                .with_deadline(plan.started_at + context.timeout_or(coordinator.timeouts.read)),
            rows_hint: params.rows_hint.max(1),
            read_repair: params.read_repair,
            deferred: params.deferred,
            is_started: false,
            responses: Arc::default(),
            page: None,
            suspended_read: None,
            matched: SmallVec::new(),
            speculate_at: None,
            now: plan.started_at,
            stats: LocalStats::default(),
            should_pause: false,
            plan,
        }
    }

    /// Like [`Read::try_read`](super::Read::try_read). After `None`, which emits nothing, the caller continues
    /// with [`Self::hand_over`].
    pub(super) fn try_read(
        &mut self,
        services: &ReadServices,
        command: &ReadCommand,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Option<Poll<ReadStatus>>> {
        if !self.is_started {
            self.is_started = true;
            return Ok(self.start(services, command, budget));
        }
        let Some((page, page_digest)) = &self.page else { return Ok(None) };
        self.now = services.clock.monotonic();
        let mut has_other_response = false;
        for (tag, response) in self.responses.take() {
            if let ReplicaResponse::Remote(Ok(payload)) = &response
                && ReadResponse::decode(payload) == Ok(ReadResponse::Digest(*page_digest))
                && let Some(node) = self.plan.node(tag)
            {
                let latency = self.now.saturating_sub(self.plan.started_at);
                services.latencies.record(&node.host_id, latency, self.now);
                self.matched.push(tag);
            } else {
                has_other_response = true;
                self.responses.push(tag, response);
            }
        }
        if self.matched.len() + 1 == self.plan.block_for {
            let status = emit_plain_page(page, command, sink).map_err(storage_error)?;
            return Ok(status.map(Poll::Ready));
        }
        if has_other_response || self.speculate_at.is_some_and(|time| time <= self.now) {
            return Ok(None);
        }
        Ok(Some(Poll::Pending))
    }

    fn start(
        &mut self,
        services: &ReadServices,
        command: &ReadCommand,
        budget: &mut Budget,
    ) -> Option<Poll<ReadStatus>> {
        let timeout = self.request.deadline.saturating_sub(self.plan.started_at);
        let command = ReplicaCommand {
            rows_max: self.rows_hint,
            bytes_max: PAGE_BYTES_MAX,
            work_max: page_work_max(timeout),
            ..ReplicaCommand::new(command.clone())
        };
        for tag in 1..self.plan.block_for as u32 {
            self.request_digest(services, &command, tag, timeout);
        }
        let mut read = ReplicaRead::new(command);
        let is_intact = services.replica.check_cleanup(self.plan.epoch);
        let status = is_intact.and_then(|()| services.replica.read_page(&mut read, budget));
        self.stats = LocalStats {
            scanned: read.scanned(),
            tombstones: read.tombstones(),
            newest_position: read.newest_log_position(),
        };
        match status {
            Ok(ReadStatus::Done | ReadStatus::Stopped) => {
                let page = read.into_page().unwrap_or_default();
                let is_small = page.len() <= PLAIN_PAGE_BYTES_MAX;
                let page_digest = digest(&page);
                self.page = Some((page, page_digest));
                if is_small {
                    return Some(Poll::Pending);
                }
            }
            Ok(ReadStatus::TombstoneLimit) => return Some(Poll::Ready(ReadStatus::TombstoneLimit)),
            Ok(ReadStatus::Yield | ReadStatus::NeedsBlocks(_)) => {
                self.suspended_read = Some(Box::new(read));
            }
            Err(error) => self.responses.push(LOCAL_TAG, ReplicaResponse::Local(Err(error))),
        }
        None
    }

    fn request_digest(
        &mut self,
        services: &ReadServices,
        command: &ReplicaCommand,
        tag: u32,
        timeout: Duration,
    ) {
        let plan = &self.plan;
        let Some(node) = plan.node(tag) else {
            debug_assert!(false, "the plan has enough replicas");
            return;
        };
        let RequestContext { client, deadline, .. } = self.request;
        let request = ReadRequest::encode(plan.epoch, true, ReadKind::Digest, client, command);
        let mut callback = Callback::new(self.responses.clone(), tag);
        callback.defer_flush = self.deferred;
        let result = services.internode.call_with(&node.target, request, deadline, None, callback);
        if let Err(error) = result {
            self.responses.push(tag, ReplicaResponse::Remote(Err(error)));
        }
        if plan.nodes.len() > plan.block_for
            && let Some(delay) =
                services.latencies.speculation_delay(&node.host_id, plan.speculation, timeout)
        {
            let time = plan.started_at + delay;
            self.speculate_at = Some(self.speculate_at.map_or(time, |other| other.min(time)));
        }
    }

    /// Waits until [`Self::try_read`] can make progress. Cancel safe.
    pub(super) async fn readable(&mut self) {
        if !self.is_started {
            return;
        }
        let delay = self.speculate_at.map(|time| time.saturating_sub(self.now));
        let timer = delay.map(|delay| self.coordinator.runtime.sleep(delay));
        self.responses.wait(timer).await;
    }

    /// Returns the read that continues this one.
    pub(super) fn hand_over(
        &mut self,
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: &ReadCommand,
    ) -> Result<AsyncRead> {
        let PointPlan { block_for, started_at, .. } = self.plan;
        let nodes = self.plan.placement.resolve_nodes(&self.plan.nodes);
        let replicas = nodes.into_iter().map(ReadReplica::from).collect();
        let contacts = ReplicaCandidates { replicas, block_for };
        let subreads = vec![Subread { command: command.clone(), contacts }];
        let plan = ReadPlan { keyspace, subreads, epoch: self.plan.epoch };
        let params = ReadParams {
            read_repair: self.read_repair,
            rows_hint: self.rows_hint,
            ..ReadParams::new(consistency)
        };
        let mut read =
            ReplicatedRead::new(&self.coordinator, &self.request, command, &params, plan)?;
        let context = &mut read.context;
        context.responses = self.responses.clone();
        context.speculation = self.plan.speculation;
        context.caller.progress.should_pause = self.should_pause;
        // The timeout determines where pages end, which must not change within a round.
        context.request.deadline = self.request.deadline;
        context.timeout = self.request.deadline.saturating_sub(started_at);

        let mut states = Vec::new();
        states.resize_with(block_for, || RequestState::Pending);
        if let Some((page, page_digest)) = self.page.take() {
            states[LOCAL_TAG as usize] = RequestState::Page(Slice::from(page));
            for tag in &self.matched {
                states[*tag as usize] = RequestState::Digest(page_digest);
            }
        }
        read.continue_round(|subread, context| {
            subread.adopt(states, self.suspended_read.take(), self.stats, started_at, context);
            Ok(())
        })?;
        Ok(read.start(command))
    }
}
