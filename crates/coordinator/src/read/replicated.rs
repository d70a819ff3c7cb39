//! A read from replicas: runs its subreads in order and awaits read repairs.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use helenus_storage::model::{LogPosition, PartitionKey, RowRef, Slice};
use helenus_storage::read::RowList;
use helenus_storage::replica::{PagingPosition, PartitionProgress};
use helenus_storage::{Budget, Flow, ReadStatus, RecentWrites, RowSelection, Sink};

use super::concurrency::ConcurrencyFactor;
use super::context::ReadContext;
use super::executor::ReadExecutor;
use super::point::StartedRound;
use super::read_repair::ReadRepairs;
use super::replan::{REPLAN_POLL_INTERVAL, Replanner, Subreads};
use super::response_queue::{ReplicaResponse, ResponseQueue};
use super::{ReadError, ReadOptions, ReadServices, Subread};
use helenus_replica::read_message::PAGE_BYTES_MAX;

/// Total size limit for the first pages of all prefetched subreads, excluding each page's last row.
const PREFETCH_BYTES_MAX: usize = 2 << 20;

/// A read in progress. Dropping it discards outstanding responses.
pub struct ReplicatedRead {
    context: ReadContext,
    remaining_subreads: Subreads,
    /// The active or most recently finished subread.
    active_subread: Option<ReadExecutor>,
    /// Later subreads whose first pages have been requested.
    prefetched: VecDeque<ReadExecutor>,
    concurrency: ConcurrencyFactor,
    /// Paging position to resume from, until the subread containing it is reached.
    resume_position: Option<PagingPosition>,
    /// Set once all rows are emitted or the sink stops.
    final_status: Option<ReadStatus>,
    is_subread_done: bool,
    /// The last partition emitted.
    last_partition: Option<PartitionKey>,
    partition_state: PartitionState,
    read_repairs: ReadRepairs,
    /// The highest tombstone count of the subreads before the active one.
    earlier_tombstones: u64,
    replanner: Replanner,
    /// When `readable` returns even without a response.
    wake_at: Option<Duration>,
}

impl std::fmt::Debug for ReplicatedRead {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReplicatedRead").finish_non_exhaustive()
    }
}

impl ReplicatedRead {
    /// Creates a read that emits `subreads` sequentially in the given order.
    pub fn new(
        services: Arc<ReadServices>,
        subreads: Vec<Subread>,
        options: ReadOptions,
    ) -> ReplicatedRead {
        ReplicatedRead {
            context: ReadContext::new(services, &options),
            remaining_subreads: subreads.into_iter(),
            active_subread: None,
            prefetched: VecDeque::new(),
            concurrency: ConcurrencyFactor::new(options.rows_hint),
            resume_position: options.resume_position,
            final_status: None,
            is_subread_done: true,
            last_partition: None,
            earlier_tombstones: 0,
            replanner: Replanner::default(),
            partition_state: PartitionState::Ended,
            read_repairs: ReadRepairs::default(),
            wake_at: None,
        }
    }

    /// Gives each subread of listed partitions its own part of `list`. All rows are wanted, so the
    /// subreads run concurrently from the start.
    #[inline(never)]
    pub(super) fn distribute_rows(&mut self, list: &RowList) {
        let subreads = self.remaining_subreads.as_mut_slice();
        self.concurrency.subreads_needed = Some(subreads.len());
        for Subread { command, .. } in subreads {
            let keys: BTreeSet<&PartitionKey> = command.partitions.keys().iter().collect();
            let rows = list.rows.iter().filter(|row| keys.contains(&row.partition));
            let list = RowList { rows: rows.cloned().collect(), end: None };
            command.selection = RowSelection::Listed(Arc::new(list));
        }
    }

    /// Supplies the first pages of the first subread, one from each of its leading replicas.
    pub(super) fn add_first_pages(&mut self, pages: Vec<Slice>) -> Result<(), ReadError> {
        self.activate_next_subread();
        let subread = self.active_subread.as_mut();
        subread.map_or(Ok(()), |subread| subread.add_first_pages(pages, &self.context))
    }

    /// Continues the first round of the only subread.
    pub(super) fn adopt(&mut self, round: StartedRound) {
        let context = &mut self.context;
        context.responses = round.responses.clone();
        context.last_tag = round.states.len() as u32;
        context.hold_until = round.stats.newest_position;
        // The timeout determines where pages end, which must not change within a round.
        context.timeout = context.request.deadline.saturating_sub(round.started_at);
        self.activate_next_subread();
        if let Some(subread) = &mut self.active_subread {
            subread.adopt(round, &mut self.context);
        }
    }

    /// Takes over from a local read, which has observed the commit log up to `newest_position`, and
    /// whose sink may be inside a partition.
    pub(super) fn take_over(
        &mut self,
        open_partition: Option<&PartitionKey>,
        newest_position: LogPosition,
    ) {
        self.context.hold_until = newest_position;
        if let Some(key) = open_partition {
            self.last_partition = Some(key.clone());
            self.partition_state = PartitionState::Interrupted;
        }
    }

    /// Advances without waiting and emits live rows to `sink`, like
    /// [`helenus_storage::Engine::read`]. Returns `Pending` if replica responses are outstanding,
    /// and never `NeedsBlocks`.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadError`], which ends the read, if too few replicas respond.
    pub fn try_read(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>, ReadError> {
        let status = self.advance(sink, budget);
        self.context.deferred = false;
        let metrics = &self.context.services.metrics;
        match &status {
            Err(ReadError::Timeout { .. }) => metrics.timeouts.increment(),
            Err(ReadError::Failure { .. } | ReadError::Overloaded) => metrics.failures.increment(),
            _ => {}
        }
        status
    }

    fn advance(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>, ReadError> {
        loop {
            self.read_repairs.check_timers(&mut self.context)?;
            self.dispatch_responses()?;
            if self.context.has_send_failures() {
                continue;
            }
            match self.final_status {
                None => {}
                Some(_) if self.read_repairs.is_pending() => {
                    return Ok(self.pending_until(None));
                }
                Some(ReadStatus::Stopped) => return Ok(Poll::Ready(ReadStatus::Stopped)),
                Some(_) => return Ok(Poll::Ready(ReadStatus::Done)),
            }
            if let Some(subread) =
                self.active_subread.as_ref().filter(|_| self.replanner.is_pending())
            {
                if self.context.now() >= self.context.request.deadline {
                    return Err(subread.timeout_error());
                }
                let prefetched = self.prefetched.iter().map(ReadExecutor::command);
                let plan = self.replanner.replan(
                    &mut self.context,
                    prefetched,
                    &mut self.remaining_subreads,
                )?;
                let Some((subreads, from)) = plan else {
                    return Ok(self.pending_until(Some(self.context.now() + REPLAN_POLL_INTERVAL)));
                };
                self.prefetched.clear();
                (self.remaining_subreads, self.resume_position, self.is_subread_done) =
                    (subreads, from, true);
                if self.partition_state == PartitionState::Open {
                    self.partition_state = PartitionState::Interrupted;
                }
            }
            if self.is_subread_done && !self.activate_next_subread() {
                self.final_status = Some(ReadStatus::Done);
                continue;
            }
            let Some(subread) = &mut self.active_subread else { continue };
            if self.context.now() >= self.context.request.deadline {
                return Err(subread.timeout_error());
            }
            let mut sink = TrackingSink {
                sink,
                partition: &mut self.last_partition,
                state: &mut self.partition_state,
                rows: &mut self.concurrency.rows_emitted,
            };
            let context = &mut self.context;
            let status = match subread.try_read(context, &mut self.read_repairs, &mut sink, budget)
            {
                Ok(status) => sink.end_interrupted_partition(status, &mut context.paused_at),
                Err(error) => {
                    self.replanner.on_failure(subread, error, context, &mut self.read_repairs)?;
                    continue;
                }
            };
            match status {
                Poll::Ready(ReadStatus::Done) => {
                    self.is_subread_done = true;
                    self.concurrency.subreads_completed += 1;
                    self.end_subread();
                }
                Poll::Ready(ReadStatus::Stopped) => {
                    self.is_subread_done = true;
                    self.final_status = Some(ReadStatus::Stopped);
                    self.prefetched.clear();
                }
                Poll::Ready(_) => return Ok(status),
                Poll::Pending => {
                    self.start_prefetch()?;
                    let prefetched = &mut self.prefetched;
                    let context = &mut self.context;
                    if !prefetched
                        .iter_mut()
                        .all(|subread| subread.advance_prefetch(context, budget))
                    {
                        return Ok(Poll::Ready(ReadStatus::Yield));
                    }
                    if self.context.has_send_failures() {
                        continue;
                    }
                    let subreads = self.active_subread.iter().chain(&self.prefetched);
                    let wakeup =
                        subreads.filter_map(|subread| subread.next_wakeup(&self.context)).min();
                    return Ok(self.pending_until(wakeup));
                }
            }
        }
    }

    /// Pauses after the active subread, if that was requested and another one follows.
    fn end_subread(&mut self) {
        if self.prefetched.is_empty() && self.remaining_subreads.as_slice().is_empty() {
            return;
        }
        self.context.on_page_consumed();
        if self.context.should_pause
            && let Some(end) = self.active_subread.as_ref().and_then(ReadExecutor::end_position)
        {
            self.context.paused_at = Some(end);
            self.final_status = Some(ReadStatus::Stopped);
            self.prefetched.clear();
        }
    }

    /// Routes responses to their subreads and drops those that are no longer needed.
    fn dispatch_responses(&mut self) -> Result<(), ReadError> {
        for (tag, reply) in self.context.take_responses() {
            let mut subreads = self.active_subread.iter_mut().chain(&mut self.prefetched);
            match (subreads.find(|subread| subread.owns_request(tag)), reply) {
                (Some(subread), ReplicaResponse::Remote(response)) => {
                    subread.on_response(tag, response, &mut self.context);
                }
                (Some(subread), ReplicaResponse::Local(result)) => {
                    subread.on_local_result(tag, result, &mut self.context)
                }
                (None, ReplicaResponse::Local(Ok(local))) => {
                    local.record_abandoned(&self.context.services)
                }
                (None, ReplicaResponse::Local(Err(_))) => {}
                (None, ReplicaResponse::Remote(response)) => {
                    self.read_repairs.on_response(&mut self.context, tag, &response)?;
                }
            }
        }
        Ok(())
    }

    /// Activates the next subread. Returns `false` if there is none.
    fn activate_next_subread(&mut self) -> bool {
        let next = self.prefetched.pop_front().or_else(|| self.next_executor(PAGE_BYTES_MAX));
        let Some(subread) = next else { return false };
        self.earlier_tombstones = self.tombstones();
        self.active_subread = Some(subread);
        self.is_subread_done = false;
        true
    }

    fn next_executor(&mut self, bytes_max: usize) -> Option<ReadExecutor> {
        let from = &self.resume_position;
        let is_resume_subread = |subread: &Subread| {
            from.as_ref().is_none_or(|from| subread.command.partitions.contains(&from.key))
        };
        let subread = self.remaining_subreads.find(is_resume_subread)?;
        Some(ReadExecutor::new(subread, self.resume_position.take(), bytes_max, &self.context))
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

    fn pending_until(&mut self, wake_at: Option<Duration>) -> Poll<ReadStatus> {
        self.wake_at = wake_at.into_iter().chain(self.read_repairs.next_wakeup()).min();
        Poll::Pending
    }

    /// Waits until [`Self::try_read`] can make progress after it returned `Pending`. Cancel safe.
    pub async fn readable(&mut self) {
        let context = &self.context;
        let remaining = self.wake_at.map(|wake_at| wake_at.saturating_sub(context.now()));
        let timer = remaining.map(|remaining| context.services.runtime.sleep(remaining));
        let responses: &ResponseQueue = &context.responses;
        responses.wait(timer).await;
    }

    /// Returns the commit log position that the client response must wait for.
    pub fn hold_until(&self) -> LogPosition {
        self.context.hold_until
    }

    /// Returns the work of all pages, counting the busiest replica of each.
    pub fn scanned(&self) -> helenus_storage::replica::ScanCounts {
        self.context.scanned
    }

    /// Returns the most tombstones that the local replica has scanned for one subread.
    pub fn tombstones(&self) -> u64 {
        let active = self.active_subread.as_ref().map_or(0, ReadExecutor::tombstones);
        active.max(self.earlier_tombstones)
    }

    /// Resets the tombstone count for a new page.
    pub fn begin_page(&mut self) {
        self.earlier_tombstones = 0;
        if let Some(subread) = &mut self.active_subread {
            subread.reset_tombstone_count();
        }
    }

    /// Asks the read to end with [`ReadStatus::Stopped`] once it has consumed the current pages.
    pub fn pause(&mut self) {
        self.context.should_pause = true;
    }

    /// Returns how far the read has come, if it has ended because of [`Self::pause`].
    pub fn paused_at(&self) -> Option<&PagingPosition> {
        self.context.paused_at.as_ref()
    }

    /// Returns whether the read has consumed a page and needed another.
    pub fn has_continued(&self) -> bool {
        self.context.has_continued
    }

    /// Returns the last partition emitted.
    pub fn partition(&self) -> Option<&PartitionKey> {
        self.last_partition.as_ref()
    }
}

/// The sink's state in the last partition emitted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartitionState {
    Ended,
    Open,
    /// Open, but started by a local read or by a subread that has been replanned.
    Interrupted,
}

/// A sink adapter that records the current partition, counts rows, and hides that the read changed
/// its source inside a partition.
struct TrackingSink<'a> {
    sink: &'a mut dyn Sink,
    partition: &'a mut Option<PartitionKey>,
    state: &'a mut PartitionState,
    rows: &'a mut u64,
}

impl TrackingSink<'_> {
    /// Ends an interrupted partition that the subread has passed without finding another row.
    /// Returns the subread's `status`, unless that stops the sink.
    fn end_interrupted_partition(
        &mut self,
        status: Poll<ReadStatus>,
        paused_at: &mut Option<PagingPosition>,
    ) -> Poll<ReadStatus> {
        if *self.state != PartitionState::Interrupted {
            return status;
        }
        let is_paused_after = paused_at.as_ref().is_some_and(|position| {
            position.progress == PartitionProgress::Complete
                || self.partition.as_ref() != Some(&position.key)
        });
        let has_passed = is_paused_after || matches!(status, Poll::Ready(ReadStatus::Done));
        if has_passed && self.end_partition() == Flow::Stop {
            *paused_at = None;
            return Poll::Ready(ReadStatus::Stopped);
        }
        status
    }
}

impl Sink for TrackingSink<'_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        if *self.state == PartitionState::Interrupted {
            if self.partition.as_ref() == Some(key) {
                *self.state = PartitionState::Open;
                return Flow::Continue;
            }
            if self.end_partition() == Flow::Stop {
                return Flow::Stop;
            }
        }
        *self.state = PartitionState::Open;
        *self.partition = Some(key.clone());
        self.sink.partition(key, static_row)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        *self.rows += 1;
        self.sink.row(position, row)
    }

    fn end_partition(&mut self) -> Flow {
        *self.state = PartitionState::Ended;
        self.sink.end_partition()
    }

    fn recent_writes(&mut self) -> Option<&mut RecentWrites> {
        self.sink.recent_writes()
    }
}
