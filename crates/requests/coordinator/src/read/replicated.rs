//! A read from replicas: runs its subreads in order and awaits read repairs.
//!
//! Replicas reject a read planned on a stale ring. The remainder is planned again once this node
//! has observed the new owners.
//!
//! A range read merges adjacent token ranges until one spare replica remains. If too many replicas'
//! data is corrupt or incomplete, the remainder is planned again with one subread per token range.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::Error;
use helenus_storage::model::{PartitionKey, RowRef};
use helenus_storage::read::{BatchOptions, RowBatch, RowList};
use helenus_storage::replica::{PagingPosition, PartitionProgress, ReconcileStatus};
use helenus_storage::{Cursor, Flow, ReadCommand, ReadStatus, RecentWrites, RowSelection, Sink};

use super::async_read::{AsyncRead, Caller};
use super::concurrency::ConcurrencyFactor;
use super::context::{REPLAN_POLL_INTERVAL, ReadContext};
use super::executor::ReadExecutor;
use super::plan::ReadPlan;
use super::read_repair::ReadRepairs;
use super::response_queue::ReplicaResponse;
use super::{ReadError, ReadParams, Subread};
use crate::requests::Coordinator;

/// Total size limit for the first pages of all prefetched subreads, excluding each page's last row.
const PREFETCH_BYTES_MAX: usize = 2 << 20;

/// A read in progress. Dropping it discards outstanding responses.
pub(super) struct ReplicatedRead {
    pub(super) context: ReadContext,
    remaining_subreads: std::vec::IntoIter<Subread>,
    /// Subreads that are not active yet, but whose first pages have been requested.
    prefetched: VecDeque<Box<ReadExecutor>>,
    concurrency: ConcurrencyFactor,
    /// Paging position to resume from, until the subread containing it is reached.
    resume_position: Option<PagingPosition>,
    /// How far the read had come when it ended because its caller asked for a pause.
    paused_at: Option<PagingPosition>,
    sink_state: SinkState,
    read_repairs: ReadRepairs,
    /// Whether the read has been replanned, which splits it.
    is_split: bool,
}

impl AsMut<Caller> for Box<ReplicatedRead> {
    fn as_mut(&mut self) -> &mut Caller {
        &mut self.context.caller
    }
}

impl ReplicatedRead {
    /// Creates a read that emits the subreads of `plan` in order. Fails on a standalone node.
    #[inline(never)]
    pub(super) fn new(
        coordinator: &Coordinator,
        request: &RequestContext,
        command: &ReadCommand,
        params: &ReadParams<'_>,
        mut plan: ReadPlan,
    ) -> Result<Box<ReplicatedRead>, Error> {
        let timeout = request.timeout_or(coordinator.read_timeout(command));
        let mut concurrency = ConcurrencyFactor::new(params.rows_hint);
        if let RowSelection::Listed(list) = &command.selection {
            // All rows are wanted, so the subreads run concurrently from the start.
            concurrency.subreads_needed = Some(plan.subreads.len());
            distribute_rows(list, &mut plan.subreads);
        }
        if command.selection.is_ranked() {
            concurrency.subreads_needed = Some(plan.subreads.len());
        }
        Ok(Box::new(ReplicatedRead {
            context: ReadContext::new(coordinator, request, timeout, params, &plan)?,
            remaining_subreads: plan.subreads.into_iter(),
            prefetched: VecDeque::new(),
            concurrency,
            resume_position: params.paging_position(command),
            paused_at: None,
            sink_state: SinkState::default(),
            read_repairs: ReadRepairs::default(),
            is_split: false,
        }))
    }

    /// Lets `start` supply the first subread with what an earlier round has requested or returned.
    pub(super) fn continue_round(
        &mut self,
        start: impl FnOnce(&mut ReadExecutor, &mut ReadContext) -> Result<(), ReadError>,
    ) -> Result<(), Error> {
        let Some(mut subread) = self.next_executor(PAGE_BYTES_MAX) else { return Ok(()) };
        let result = start(&mut subread, &mut self.context);
        self.prefetched.push_back(subread);
        result.map_err(|error| error.into_error(self.context.consistency))
    }

    /// Takes over at `position` from a local read, whose sink may be inside a partition.
    pub(super) fn take_over(&mut self, cursor: &Cursor, position: Option<PagingPosition>) {
        self.resume_position = position;
        self.context.tracker = cursor.tracker();
        let progress = &mut self.context.caller.progress;
        progress.observe(cursor.newest_log_position());
        if let Some(key) = cursor.open_partition() {
            progress.token = Some(key.token);
            self.sink_state.partition = Some(key.clone());
            self.sink_state.state = PartitionState::Interrupted;
        }
    }

    /// Returns the future of the read of `command`. It sends no request before its first turn.
    pub(super) fn start(self: Box<Self>, command: &ReadCommand) -> AsyncRead {
        let reversed = command.reversed;
        AsyncRead::new(self, move |mut read| async move {
            let result = read.run().await;
            let context = &mut read.context;
            let metrics = &context.services.metrics;
            match &result {
                Err(ReadError::Timeout { .. }) => metrics.timeouts.increment(),
                Err(ReadError::Failure { .. } | ReadError::Overloaded) => {
                    metrics.failures.increment();
                }
                _ => {}
            }
            if let Some(paused_at) = read.paused_at.take() {
                let position = paused_at.last_position(reversed);
                context.caller.progress.paused_at = Some((paused_at.key, position));
            }
            result.map_err(|error| error.into_error(context.consistency))
        })
    }

    async fn run(&mut self) -> Result<ReadStatus, ReadError> {
        self.handle_events(None)?;
        let mut status = ReadStatus::Done;
        while matches!(status, ReadStatus::Done)
            && let Some(subread) =
                self.prefetched.pop_front().or_else(|| self.next_executor(PAGE_BYTES_MAX))
        {
            status = self.read_subread(subread).await?;
            match status {
                ReadStatus::Done => {}
                ReadStatus::Stopped => self.prefetched.clear(),
                _ => return Ok(status),
            }
            self.handle_events(None)?;
        }
        while self.read_repairs.is_pending() {
            self.wait(None).await;
            self.handle_events(None)?;
        }
        Ok(status)
    }

    /// Fetches and emits the pages of `subread`. Returns `Done` if the read continues with the next
    /// subread, which may replace this one.
    async fn read_subread(
        &mut self,
        mut subread: Box<ReadExecutor>,
    ) -> Result<ReadStatus, ReadError> {
        self.check_deadline(&subread)?;
        match subread.deferred_status.take() {
            Some(ReadStatus::Done) => return Ok(self.end_subread(subread.end_position()).await),
            Some(status) => return Ok(status),
            None => {}
        }
        loop {
            while subread.is_in_round() {
                match subread.advance_requests(&mut self.context) {
                    Some(ReadStatus::Yield) => self.yield_turn(&mut subread).await?,
                    Some(status) => return Ok(status),
                    None => match subread.try_finish_round(&mut self.context) {
                        Ok(true) => {}
                        Ok(false) => self.wait_for_replicas(&mut subread).await?,
                        Err(error) => {
                            self.replan(&mut subread, error).await?;
                            return Ok(ReadStatus::Done);
                        }
                    },
                }
            }

            if subread.merge_cost > self.context.caller.budget.units {
                self.yield_turn(&mut subread).await?;
            }
            let status;
            (subread, status) = self.emit_pages(subread).await?;
            self.paused_at = subread.on_reconciled(&status, &mut self.context);
            subread.send_read_repairs(&mut self.context, &mut self.read_repairs)?;
            if let Some(paused_at) = &self.paused_at {
                if paused_at.progress == PartitionProgress::Complete
                    || self.sink_state.partition.as_ref() != Some(&paused_at.key)
                {
                    self.end_interrupted_partition().await;
                }
                return Ok(ReadStatus::Stopped);
            }
            let needed_pages = match status {
                ReconcileStatus::NeedsPages(needed_pages) => needed_pages,
                ReconcileStatus::Done => return Ok(self.end_subread(subread.end_position()).await),
                ReconcileStatus::Stopped => return Ok(ReadStatus::Stopped),
            };

            if self.context.yield_per_page && subread.is_ownership_confirmed {
                self.yield_turn(&mut subread).await?;
            }
            while self.read_repairs.is_backlogged() {
                self.wait_for_replicas(&mut subread).await?;
            }
            subread.begin_round(needed_pages, &mut self.context)?;
        }
    }

    /// Reconciles the pages that `subread` has received, and passes their live rows to the sink.
    async fn emit_pages(
        &mut self,
        mut subread: Box<ReadExecutor>,
    ) -> Result<(Box<ReadExecutor>, ReconcileStatus), ReadError> {
        let caller = &mut self.context.caller;
        let cost = std::mem::take(&mut subread.merge_cost);
        caller.budget.units = caller.budget.units.saturating_sub(cost);
        let mut state = std::mem::take(&mut self.sink_state);
        let emit = caller.with_sink(move |sink, _| {
            let status =
                subread.reconciliation.run(&mut TrackingSink { sink, emitted: &mut state });
            (subread, state, status)
        });
        let (subread, state, status) = emit.await;
        caller.progress.token = state.partition.as_ref().map(|key| key.token);
        self.concurrency.rows_emitted = state.rows;
        self.sink_state = state;
        Ok((subread, status?))
    }

    /// Returns the status of the read after a subread that it has read up to its `end`. It pauses
    /// there, if that was requested and another subread follows.
    async fn end_subread(&mut self, end: Option<PagingPosition>) -> ReadStatus {
        if self.end_interrupted_partition().await == Flow::Stop {
            return ReadStatus::Stopped;
        }
        self.concurrency.subreads_completed += 1;
        if self.prefetched.is_empty() && self.remaining_subreads.as_slice().is_empty() {
            return ReadStatus::Done;
        }
        self.context.on_page_consumed();
        if self.context.caller.progress.should_pause && end.is_some() {
            self.paused_at = end;
            return ReadStatus::Stopped;
        }
        ReadStatus::Done
    }

    /// Ends an interrupted partition that the subread has passed without finding another row. If
    /// that stops the sink, the read has not paused.
    async fn end_interrupted_partition(&mut self) -> Flow {
        if self.sink_state.state != PartitionState::Interrupted {
            return Flow::Continue;
        }
        self.sink_state.state = PartitionState::Ended;
        let flow = self.context.caller.with_sink(|sink, _| sink.end_partition()).await;
        if flow == Flow::Stop {
            self.paused_at = None;
        }
        flow
    }

    /// Replaces the failed `subread` and all later ones, or returns `error` if a new plan cannot
    /// help.
    async fn replan(
        &mut self,
        subread: &mut ReadExecutor,
        error: ReadError,
    ) -> Result<(), ReadError> {
        let is_plan_stale = subread.is_plan_stale;
        let should_split = !self.is_split && subread.may_succeed_if_split();
        if !is_plan_stale && !should_split {
            return Err(error);
        }
        let remainder = subread.abandon(&mut self.context, &mut self.read_repairs)?;
        let (command, from) = remainder.ok_or(error)?;
        self.resume(subread)?;
        while is_plan_stale && !self.context.has_epoch_after(self.context.placement_epoch) {
            let poll_at = self.context.now() + REPLAN_POLL_INTERVAL;
            self.wait(Some(poll_at)).await;
            self.resume(subread)?;
        }

        let context = &mut self.context;
        let mut commands = vec![command];
        // Prefetched subreads have emitted nothing.
        commands.extend(self.prefetched.drain(..).map(|subread| subread.command()));
        commands.extend(self.remaining_subreads.by_ref().map(|subread| subread.command));
        let plan = context.planner.plan(context.keyspace, context.consistency, commands);
        let ReadPlan { subreads, epoch, .. } = plan.map_err(ReadError::Other)?;
        context.placement_epoch = epoch;
        context.services.metrics.retries.increment();
        self.is_split = true;
        self.remaining_subreads = subreads.into_iter();
        self.resume_position = from;
        if self.sink_state.state == PartitionState::Open {
            self.sink_state.state = PartitionState::Interrupted;
        }
        Ok(())
    }

    /// Prefetches later subreads, and then waits for a response or for a timer of any subread.
    async fn wait_for_replicas(&mut self, active: &mut ReadExecutor) -> Result<(), ReadError> {
        self.start_prefetch()?;
        let context = &mut self.context;
        if !self.prefetched.iter_mut().all(|subread| subread.advance_prefetch(context)) {
            return self.yield_turn(active).await;
        }
        if !context.has_send_failures() {
            let wakeups = self.prefetched.iter().filter_map(|subread| subread.next_wakeup(context));
            let wake_at = wakeups.chain(active.next_wakeup(context)).min();
            self.wait(wake_at).await;
        }
        self.resume(active)
    }

    async fn yield_turn(&mut self, active: &mut ReadExecutor) -> Result<(), ReadError> {
        self.context.caller.yield_turn().await;
        self.resume(active)
    }

    /// Waits for a response, for a timer of the read repairs, or until `wake_at`.
    async fn wait(&mut self, wake_at: Option<Duration>) {
        let wake_at = wake_at.into_iter().chain(self.read_repairs.next_wakeup()).min();
        let ReadContext { caller, services, responses, .. } = &mut self.context;
        let event = async {
            let remaining = wake_at.map(|time| time.saturating_sub(services.clock.monotonic()));
            responses.wait(remaining.map(|remaining| services.runtime.sleep(remaining))).await;
        };
        caller.wait(event).await;
    }

    /// Catches up with what has happened since the previous turn.
    fn resume(&mut self, active: &mut ReadExecutor) -> Result<(), ReadError> {
        if std::mem::take(&mut self.context.caller.progress.is_new_page) {
            active.tombstones = 0;
        }
        self.handle_events(Some(&mut *active))?;
        self.check_deadline(active)
    }

    fn check_deadline(&self, active: &ReadExecutor) -> Result<(), ReadError> {
        if self.context.now() >= self.context.request.deadline {
            return Err(active.timeout_error());
        }
        Ok(())
    }

    /// Runs the due timers of read repairs, and routes responses to their subreads. Drops those
    /// that are no longer needed.
    fn handle_events(&mut self, mut active: Option<&mut ReadExecutor>) -> Result<(), ReadError> {
        let context = &mut self.context;
        loop {
            self.read_repairs.check_timers(context)?;
            for (tag, reply) in context.take_responses() {
                let prefetched = self.prefetched.iter_mut().map(|subread| &mut **subread);
                let mut subreads = active.as_deref_mut().into_iter().chain(prefetched);
                match (subreads.find(|subread| subread.owns_request(tag)), reply) {
                    (Some(subread), ReplicaResponse::Remote(response)) => {
                        subread.on_response(tag, response, context);
                    }
                    (Some(subread), ReplicaResponse::Local(result)) => {
                        subread.on_local_result(tag, result, context);
                    }
                    (None, ReplicaResponse::Local(Ok(local))) => {
                        local.record_abandoned(&context.services);
                    }
                    (None, ReplicaResponse::Local(Err(_))) => {}
                    (None, ReplicaResponse::Remote(response)) => {
                        self.read_repairs.on_response(context, tag, &response)?;
                    }
                }
            }
            if !context.has_send_failures() {
                return Ok(());
            }
        }
    }

    fn next_executor(&mut self, bytes_max: usize) -> Option<Box<ReadExecutor>> {
        let from = &self.resume_position;
        let is_resume_subread = |subread: &Subread| {
            from.as_ref().is_none_or(|from| subread.command.partitions.contains(&from.key))
        };
        let subread = self.remaining_subreads.find(is_resume_subread)?;
        let from = self.resume_position.take();
        Some(Box::new(ReadExecutor::new(subread, from, bytes_max, &self.context)))
    }

    /// Prefetches as many subreads as the concurrency factor suggests.
    fn start_prefetch(&mut self) -> Result<(), ReadError> {
        let prefetch_count = self.concurrency.prefetch_count();
        while self.prefetched.len() < prefetch_count {
            let bytes_max = (PREFETCH_BYTES_MAX / prefetch_count).min(PAGE_BYTES_MAX);
            let Some(mut subread) = self.next_executor(bytes_max) else { return Ok(()) };
            subread.start_prefetch(&mut self.context)?;
            self.prefetched.push_back(subread);
        }
        Ok(())
    }
}

/// Gives each subread of listed partitions its own part of `list`.
fn distribute_rows(list: &RowList, subreads: &mut [Subread]) {
    for Subread { command, .. } in subreads {
        let keys: BTreeSet<&PartitionKey> = command.partitions.keys().iter().collect();
        let rows = list.rows.iter().filter(|row| keys.contains(&row.partition));
        let list = RowList { rows: rows.cloned().collect(), end: None };
        command.selection = RowSelection::Listed(Arc::new(list));
    }
}

/// What the sink has received.
#[derive(Default)]
struct SinkState {
    /// The last partition emitted.
    partition: Option<PartitionKey>,
    state: PartitionState,
    rows: u64,
}

/// The sink's state in the last partition emitted.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum PartitionState {
    #[default]
    Ended,
    Open,
    /// Open, but started by a local read or by a subread that has been replanned.
    Interrupted,
}

/// A sink adapter that records the current partition, counts rows, and hides that the read changed
/// its source inside a partition.
struct TrackingSink<'a> {
    sink: &'a mut dyn Sink,
    emitted: &'a mut SinkState,
}

impl Sink for TrackingSink<'_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        if self.emitted.state == PartitionState::Interrupted {
            if self.emitted.partition.as_ref() == Some(key) {
                self.emitted.state = PartitionState::Open;
                return Flow::Continue;
            }
            if self.end_partition() == Flow::Stop {
                return Flow::Stop;
            }
        }
        self.emitted.state = PartitionState::Open;
        self.emitted.partition = Some(key.clone());
        self.sink.partition(key, static_row)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.emitted.rows += 1;
        self.sink.row(position, row)
    }

    fn end_partition(&mut self) -> Flow {
        self.emitted.state = PartitionState::Ended;
        self.sink.end_partition()
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        self.sink.batch_options()
    }

    fn batch(&mut self, batch: &RowBatch<'_>) -> Flow {
        debug_assert!(!batch.has_whole_partitions(), "pages are emitted by partition");
        self.emitted.rows += batch.row_count() as u64;
        self.sink.batch(batch)
    }

    fn recent_writes(&mut self) -> Option<&mut RecentWrites> {
        self.sink.recent_writes()
    }
}
