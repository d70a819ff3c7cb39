//! A read from replicas: runs its parts in order and awaits read repairs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use helenus_storage::model::{LogPosition, PartitionKey, RowRef};
use helenus_storage::replica::PagingPosition;
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, Sink};

use super::concurrency::ConcurrencyFactor;
use super::context::ReadContext;
use super::executor::ReadExecutor;
use super::replan::{REPLAN_POLL_INTERVAL, Replanner};
use super::response_queue::{ReplicaResponse, ResponseQueue};
use super::{ReadError, ReadOptions, ReadPart, ReadServices};
use helenus_replica::read_message::PAGE_BYTES_MAX;

/// Total size limit for the first pages of all prefetched parts, excluding each page's last row.
const PREFETCH_BYTES_MAX: usize = 2 << 20;

/// A read in progress. Dropping it discards outstanding responses.
pub struct ReplicatedRead {
    context: ReadContext,
    parts: Box<dyn Iterator<Item = ReadPart> + Send>,
    /// The active or most recently finished part.
    part: Option<ReadExecutor>,
    /// Later parts whose first pages have been requested.
    prefetched: VecDeque<ReadExecutor>,
    concurrency: ConcurrencyFactor,
    /// Paging position to resume from, until the part containing it is reached.
    from: Option<PagingPosition>,
    /// Set once all rows are emitted or the sink stops.
    end: Option<ReadStatus>,
    is_part_done: bool,
    /// The last partition emitted.
    partition: Option<PartitionKey>,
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
    /// Creates a read that emits `parts` sequentially in the given order.
    pub fn new(
        services: Arc<ReadServices>,
        parts: impl IntoIterator<Item = ReadPart, IntoIter: Send + 'static>,
        options: ReadOptions,
    ) -> ReplicatedRead {
        ReplicatedRead {
            context: ReadContext::new(services, &options),
            parts: Box::new(parts.into_iter()),
            part: None,
            prefetched: VecDeque::new(),
            concurrency: ConcurrencyFactor::new(options.rows_hint),
            from: options.from,
            end: None,
            is_part_done: true,
            partition: None,
            replanner: Replanner::new(options.planner),
            wake_at: None,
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
            Err(ReadError::Failure { .. }) => metrics.failures.increment(),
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
            self.dispatch_responses();
            if let Some(part) = self.part.as_ref().filter(|_| self.context.has_read_repair_failed) {
                return Err(part.read_repair_error());
            }
            match self.end {
                None => {}
                Some(_) if self.context.has_pending_read_repairs() => {
                    return Ok(self.pending_until(None));
                }
                Some(ReadStatus::Stopped) => return Ok(Poll::Ready(ReadStatus::Stopped)),
                Some(_) => return Ok(Poll::Ready(ReadStatus::Done)),
            }
            if let Some(part) = self.part.as_ref().filter(|_| self.replanner.is_due()) {
                if self.context.now() >= self.context.request.deadline {
                    return Err(part.timeout_error());
                }
                // Discard responses to the stale plan.
                self.context.take_responses();
                let prefetched = self.prefetched.iter().map(ReadExecutor::command);
                let planned =
                    self.replanner.replan(&mut self.context, prefetched, &mut self.parts)?;
                let Some((parts, from)) = planned else {
                    return Ok(self.pending_until(Some(self.context.now() + REPLAN_POLL_INTERVAL)));
                };
                self.prefetched.clear();
                (self.parts, self.from, self.is_part_done) = (parts, from, true);
            }
            if self.is_part_done && !self.next_part() {
                self.end = Some(ReadStatus::Done);
                continue;
            }
            let Some(part) = &mut self.part else { continue };
            if self.context.now() >= self.context.request.deadline {
                return Err(part.timeout_error());
            }
            let (partition, rows) = (&mut self.partition, &mut self.concurrency.rows);
            let mut tracking = TrackingSink { sink, partition, rows };
            let status = match part.try_read(&mut self.context, &mut tracking, budget) {
                Err(_) if self.replanner.should_replan(part) => continue,
                status => status?,
            };
            match status {
                Poll::Ready(ReadStatus::Done) => {
                    self.is_part_done = true;
                    self.concurrency.parts += 1;
                }
                Poll::Ready(ReadStatus::Stopped) => {
                    self.is_part_done = true;
                    self.end = Some(ReadStatus::Stopped);
                    self.prefetched.clear();
                }
                Poll::Ready(_) => return Ok(status),
                Poll::Pending => {
                    self.start_prefetch()?;
                    let (prefetched, context) = (&mut self.prefetched, &mut self.context);
                    if !prefetched.iter_mut().all(|part| part.advance_prefetch(context, budget)) {
                        return Ok(Poll::Ready(ReadStatus::Yield));
                    }
                    if self.context.has_send_failures() {
                        continue;
                    }
                    let parts = self.part.iter().chain(&self.prefetched);
                    let wakeup = parts
                        .filter_map(|part| part.next_wakeup(self.context.request.deadline))
                        .min();
                    return Ok(self.pending_until(wakeup));
                }
            }
        }
    }

    /// Routes responses to their parts and drops those that are no longer needed.
    fn dispatch_responses(&mut self) {
        for (tag, reply) in self.context.take_responses() {
            let mut parts = self.part.iter_mut().chain(&mut self.prefetched);
            match (parts.find(|part| part.owns_request(tag)), reply) {
                (Some(part), ReplicaResponse::Remote(response)) => {
                    part.on_response(tag, response, &mut self.context);
                }
                (Some(part), ReplicaResponse::Local(result)) => {
                    part.on_local_result(tag, result, &mut self.context)
                }
                (None, ReplicaResponse::Local(Ok(local))) => {
                    local.record_abandoned(&self.context.services)
                }
                (None, _) => {}
            }
        }
    }

    /// Activates the next part. Returns `false` if there is none.
    fn next_part(&mut self) -> bool {
        let next = self.prefetched.pop_front().or_else(|| self.new_part(PAGE_BYTES_MAX));
        let Some(mut part) = next else { return false };
        part.activate(&mut self.context);
        self.part = Some(part);
        self.is_part_done = false;
        true
    }

    fn new_part(&mut self, bytes_max: usize) -> Option<ReadExecutor> {
        let from = &self.from;
        let is_resume_part = |part: &ReadPart| {
            from.as_ref().is_none_or(|from| contains_position(from, &part.command))
        };
        let part = self.parts.find(is_resume_part)?;
        Some(ReadExecutor::new(part, self.from.take(), bytes_max, &self.context))
    }

    /// Prefetches as many parts as the concurrency factor suggests.
    fn start_prefetch(&mut self) -> Result<(), ReadError> {
        let prefetch_count = self.concurrency.prefetch_count();
        while self.prefetched.len() < prefetch_count {
            let bytes_max = (PREFETCH_BYTES_MAX / prefetch_count).min(PAGE_BYTES_MAX);
            let Some(mut part) = self.new_part(bytes_max) else { return Ok(()) };
            part.start_prefetch(&mut self.context)?;
            self.prefetched.push_back(part);
        }
        Ok(())
    }

    fn pending_until(&mut self, wake_at: Option<Duration>) -> Poll<ReadStatus> {
        self.wake_at = wake_at;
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

    /// Returns the number of tombstones scanned locally.
    pub fn tombstones(&self) -> u64 {
        self.context.tombstones
    }

    /// Resets the tombstone count and the deadline for a new page.
    pub fn begin_page(&mut self) {
        self.context.begin_page();
    }

    /// Returns the last partition emitted.
    pub fn partition(&self) -> Option<&PartitionKey> {
        self.partition.as_ref()
    }
}

/// Returns whether `command` covers the paging position `from`.
fn contains_position(from: &PagingPosition, command: &ReadCommand) -> bool {
    match &command.partitions {
        Partitions::One(key) => *key == from.key,
        Partitions::Many(keys) => keys.contains(&from.key),
        Partitions::Range { start, end } => {
            start.is_before(from.key.as_ref()) && !end.is_before(from.key.as_ref())
        }
    }
}

/// A sink adapter that records the current partition and counts rows.
struct TrackingSink<'a> {
    sink: &'a mut dyn Sink,
    partition: &'a mut Option<PartitionKey>,
    rows: &'a mut u64,
}

impl Sink for TrackingSink<'_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        *self.partition = Some(key.clone());
        self.sink.partition(key, static_row)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        *self.rows += 1;
        self.sink.row(position, row)
    }

    fn end_partition(&mut self) -> Flow {
        self.sink.end_partition()
    }
}
