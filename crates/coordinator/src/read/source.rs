//! [`Read`]: a read from the local engine or from replicas, whichever the consistency level needs.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, Failures, ResponseCounts, failure_reason};
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::failure::describe_failures;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::ReadRepair;
use helenus_storage::model::{KeyspaceId, LogPosition, PartitionKey, Slice, TableId};
use helenus_storage::replica::{PagingPosition, ScanCounts};
use helenus_storage::{
    BlockList, Budget, Cursor, Partitions, ReadCommand, ReadStatus, ReadTracker, RowSelection, Sink,
};
use helenus_telemetry::Span;

use super::plan::{ReadPlan, Route, Tracing, parse_speculation};
use super::point::PointRead;
use super::snapshot::Snapshot;
use super::{Planner, ReadOptions, ReadReplica, ReplicaCandidates, ReplicatedRead, Subread};
use crate::requests::Coordinator;
use crate::selection::SelectedRows;
use crate::views::ViewRead;

/// The size of a replica page for an expensive request, which evaluates a whole page without
/// yielding.
const EXPENSIVE_PAGE_ROWS: u64 = 64;

/// Parameters of a client read.
#[derive(Debug, Clone, Copy)]
pub struct ReadParams<'a> {
    /// Consistency level.
    pub consistency: Consistency,
    /// The table's `speculative_retry`.
    pub speculative_retry: &'a str,
    /// Whether stale replicas are updated. Only a client's non-serial read follows the table's
    /// option. Every other caller acts on the rows, so later reads must find them too.
    pub read_repair: ReadRepair,
    /// The end of the previous page.
    pub resume_point: Option<ResumePoint<'a>>,
    /// Live rows requested by the client.
    pub rows_hint: u64,
    /// See [`ReadOptions::yield_per_page`].
    pub yield_per_page: bool,
    /// See [`ReadOptions::deferred`].
    pub deferred: bool,
}

impl ReadParams<'_> {
    /// Adapts the page size to the request, before its read is planned.
    ///
    /// # Errors
    ///
    /// Fails only under an injected fault.
    #[inline]
    pub fn admit(&mut self, context: &RequestContext) -> Result<()> {
        if context.is_expensive() {
            self.rows_hint = self.rows_hint.min(EXPENSIVE_PAGE_ROWS);
        }
        #[cfg(feature = "fault-injection")]
        if InjectedFault::RejectReads.is_active() {
            return Err(Error::new(ErrorKind::Bootstrapping, "injected fault"));
        }
        Ok(())
    }

    /// Returns the position at which the replicas resume `command`, unless this is its first page.
    #[inline]
    pub fn paging_position(&self, command: &ReadCommand) -> Option<PagingPosition> {
        let ResumePoint { key, position, rows_returned } = self.resume_point?;
        Some(PagingPosition::after_row(key.clone(), position, command.reversed, rows_returned))
    }
}

/// The last row of a page.
#[derive(Debug, Clone, Copy)]
pub struct ResumePoint<'a> {
    /// The row's partition.
    pub key: &'a PartitionKey,
    /// The row's clustering position, or `None` if the whole partition was returned.
    pub position: Option<&'a Slice>,
    /// Rows of this partition that earlier pages returned.
    pub rows_returned: u32,
}

/// The first pages of a read, from a quorum of replicas. Together they contain every value that was
/// chosen before the read.
pub struct QuorumPages {
    /// The metadata epoch at which the replicas were selected.
    pub placement_epoch: u64,
    /// The replicas that returned `pages`, followed by the other candidates for later pages.
    pub replicas: Vec<ReadReplica>,
    /// One page from each replica of the quorum.
    pub pages: Vec<Slice>,
}

impl QuorumPages {
    /// Returns whether the replicas agree.
    #[inline]
    pub fn are_equal(&self) -> bool {
        self.pages.windows(2).all(|pair| pair[0] == pair[1])
    }
}

/// Runs the reads at a serial level that the coordinator starts itself: those of a view's base
/// rows.
pub trait SerialReader: Send + Sync {
    /// Like [`Coordinator::read`], but linearizable.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up.
    fn read_serial(
        self: Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: ReadParams<'_>,
    ) -> Result<Read>;
}

/// A read in progress.
///
/// [`Self::try_read`] never blocks. If it cannot finish, pass the read to
/// [`Coordinator::complete_read`].
pub struct Read {
    keyspace: KeyspaceId,
    consistency: Consistency,
    command: ReadCommand,
    source: Source,
    /// A failure of [`Read::fetch`] or of a deferred read, which the next [`Read::try_read`]
    /// reports.
    pending_error: Option<Error>,
    /// Covers a local read, until it is dropped.
    _span: Option<Span>,
}

enum Source {
    Local(Cursor),
    Point(PointRead),
    Replicas(Box<ReplicatedRead>),
    /// A read that is planned once a future completes, such as the rounds of a serial read.
    Deferred(BoxFuture<'static, Result<Read>>),
    /// The rows that a read-only transaction has returned.
    Snapshot(Box<Snapshot>),
    /// A materialized view, which consists of further reads.
    View(Box<ViewRead>),
}

impl Read {
    #[inline]
    fn new(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        source: Source,
    ) -> Read {
        Read { keyspace, consistency, command, source, pending_error: None, _span: None }
    }

    /// Creates a read of this node's data only.
    #[inline]
    pub fn local(keyspace: KeyspaceId, command: ReadCommand) -> Read {
        let source = Source::Local(Cursor::new(&command));
        Read::new(keyspace, Consistency::One, command, source)
    }

    /// Creates a read that waits for `read`, which must be of the same `command`, and continues as
    /// it.
    #[inline]
    pub fn deferred(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        read: BoxFuture<'static, Result<Read>>,
    ) -> Read {
        Read::new(keyspace, consistency, command, Source::Deferred(read))
    }

    /// Creates a read that emits `rows`, which have one query for each key of `command`.
    pub fn snapshot(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        rows: SelectedRows,
    ) -> Read {
        Read::new(keyspace, consistency, command, Source::Snapshot(Box::new(Snapshot::new(rows))))
    }

    /// Wraps the read of a materialized view.
    pub(crate) fn view(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        read: Box<ViewRead>,
    ) -> Read {
        Read::new(keyspace, consistency, command, Source::View(read))
    }

    /// Passes live rows to `sink`. Returns `Pending` if replica responses are outstanding.
    ///
    /// # Errors
    ///
    /// Fails on a local engine error, or if too few replicas respond.
    #[inline]
    pub fn try_read(
        &mut self,
        coordinator: &Coordinator,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<Poll<ReadStatus>> {
        if let Some(error) = self.pending_error.take() {
            return Err(error);
        }
        match &mut self.source {
            Source::Local(cursor) => Ok(Poll::Ready(coordinator.replica.read_rows(
                &self.command,
                cursor,
                sink,
                budget,
            )?)),
            Source::Point(read) => {
                let services = &coordinator.require_peers()?.reads;
                if let Some(status) = read.try_read(services, &self.command, sink, budget)? {
                    return Ok(status);
                }
                let read = read.hand_over(services, self.keyspace, self.consistency, &self.command);
                self.source = Source::Replicas(read);
                self.try_read(coordinator, sink, budget)
            }
            Source::Replicas(read) => {
                let status = read.try_read(sink, budget);
                status.map_err(|error| error.into_error(self.consistency))
            }
            Source::Deferred(_) => Ok(Poll::Pending),
            Source::Snapshot(rows) => rows.emit(&self.command, sink, budget).map(Poll::Ready),
            Source::View(read) => read.try_read(&self.command, sink, budget),
        }
    }

    /// Waits until [`Self::try_read`] can make progress. Cancel safe.
    pub async fn readable(&mut self) {
        match &mut self.source {
            Source::Local(_) | Source::Snapshot(_) => {}
            Source::Point(read) => read.readable().await,
            Source::Replicas(read) => read.readable().await,
            Source::View(read) => read.readable().await,
            Source::Deferred(rounds) => match rounds.await {
                Ok(read) => self.source = read.source,
                Err(error) => {
                    self.source =
                        Source::Deferred(Box::pin(std::future::ready(Err(error.clone()))));
                    self.pending_error = Some(error);
                }
            },
        }
    }

    /// Loads the blocks that a local read requested. Blocks on disk I/O.
    pub(super) fn fetch(&mut self, coordinator: &Coordinator, blocks: BlockList) {
        if let Source::Local(cursor) = &mut self.source {
            self.pending_error = coordinator.replica.fetch(blocks, cursor).err().map(Error::from);
        } else if let Source::View(view) = &mut self.source
            && let Some(read) = view.active_read()
        {
            read.fetch(coordinator, blocks);
        }
    }

    /// Returns whether this is a scan of a token range.
    pub fn is_range_read(&self) -> bool {
        matches!(self.command.partitions, Partitions::Range { .. })
    }

    pub(crate) fn table(&self) -> TableId {
        self.command.table
    }

    /// Ends the read, and returns its command.
    #[inline]
    pub fn into_command(self) -> ReadCommand {
        self.command
    }

    /// Returns the count that the tombstone thresholds apply to: the most that the local replica has
    /// scanned for one range or listed partition of the current page.
    pub fn tombstones(&self) -> u64 {
        match &self.source {
            Source::Local(cursor) => cursor.threshold_tombstones(),
            Source::Point(read) => read.stats.tombstones,
            Source::Replicas(read) => read.tombstones(),
            Source::Deferred(_) => 0,
            Source::Snapshot(snapshot) => snapshot.rows.tombstones_per_read_max,
            Source::View(read) => read.tombstones(),
        }
    }

    /// Returns the work of all pages. A local read reports no rows, since its sink sees them all.
    pub fn scanned(&self) -> ScanCounts {
        match &self.source {
            Source::Local(cursor) => ScanCounts { rows: 0, tombstones: cursor.tombstones() },
            Source::Point(read) => read.stats.scanned,
            Source::Replicas(read) => read.scanned(),
            Source::Deferred(_) => ScanCounts::default(),
            Source::Snapshot(snapshot) => {
                ScanCounts { rows: 0, tombstones: snapshot.rows.tombstones }
            }
            Source::View(read) => read.scanned(),
        }
    }

    /// Returns the configured timeout for this kind of read.
    pub fn timeout(&self, coordinator: &Coordinator) -> Duration {
        coordinator.read_timeout(&self.command)
    }

    /// Asks the read to end soon with [`ReadStatus::Stopped`], even if it finds no more live rows.
    /// It still advances first, so a sequence of paused reads always completes.
    pub fn pause(&mut self) {
        match &mut self.source {
            Source::Local(cursor) => cursor.pause(),
            Source::Point(read) => read.should_pause = true,
            Source::Replicas(read) => read.pause(),
            Source::Deferred(_) | Source::Snapshot(_) => {}
            Source::View(read) => read.pause(),
        }
    }

    /// Returns the partition and position after which to resume, as for a [`ResumePoint`], if the
    /// read has ended because of [`Read::pause`]. Neither need exist.
    pub fn paused_at(&self) -> Option<(PartitionKey, Option<Slice>)> {
        let paused_at = match &self.source {
            Source::Local(cursor) => cursor.paused_at()?,
            Source::Replicas(read) => read.paused_at()?.clone(),
            Source::Point(_) | Source::Deferred(_) | Source::Snapshot(_) => return None,
            Source::View(read) => return read.paused_at(),
        };
        let position = paused_at.last_position(self.command.reversed);
        Some((paused_at.key, position))
    }

    /// Returns whether this node's engine serves the read directly. Such a read has no deadline of
    /// its own.
    pub fn is_local(&self) -> bool {
        match &self.source {
            Source::Local(_) => true,
            Source::View(read) => read.is_local(),
            Source::Point(_) | Source::Replicas(_) | Source::Deferred(_) | Source::Snapshot(_) => {
                false
            }
        }
    }

    /// Returns whether replicas have returned a page that did not complete the read.
    pub fn has_continued(&self) -> bool {
        match &self.source {
            Source::Replicas(read) => read.has_continued(),
            Source::View(read) => read.has_continued(),
            Source::Local(_) | Source::Point(_) | Source::Deferred(_) | Source::Snapshot(_) => {
                false
            }
        }
    }

    /// Resets the tombstone count, as if a new page had started.
    pub fn begin_page(&mut self) {
        match &mut self.source {
            Source::Local(cursor) => cursor.reset_tombstone_count(),
            Source::Point(read) => read.stats.tombstones = 0,
            Source::Replicas(read) => read.begin_page(),
            Source::Deferred(_) => {}
            Source::Snapshot(snapshot) => snapshot.rows.tombstones_per_read_max = 0,
            Source::View(read) => read.begin_page(),
        }
    }

    /// Returns the commit log position that the client response must wait for.
    pub fn newest_position(&self) -> LogPosition {
        match &self.source {
            Source::Local(cursor) => cursor.newest_log_position(),
            Source::Point(read) => read.stats.newest_position,
            Source::Replicas(read) => read.hold_until(),
            Source::Deferred(_) => LogPosition::START,
            Source::Snapshot(rows) => rows.newest_position(),
            Source::View(read) => read.newest_position(),
        }
    }

    /// Returns the current partition.
    pub fn partition(&self) -> Option<&PartitionKey> {
        match &self.source {
            Source::Local(cursor) => cursor.partition(),
            Source::Point(_) => self.command.partitions.keys().first(),
            Source::Replicas(read) => read.partition(),
            Source::Deferred(_) => None,
            Source::Snapshot(rows) => rows.partition(&self.command),
            Source::View(read) => read.partition(),
        }
    }
}

impl Coordinator {
    /// Plans a read. No request is sent before the first call to [`Read::try_read`].
    ///
    /// It yields the stored rows, so those of a materialized view need [`Self::read_view`]. It
    /// runs no Paxos round: a serial level only selects the quorum. See [`SerialReader`].
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up.
    pub fn read(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        mut params: ReadParams<'_>,
    ) -> Result<Read> {
        params.admit(context)?;
        let tracing = if context.trace.is_some() { Tracing::On } else { Tracing::Off };
        let mut span = None;
        let source = match self.read_planner.plan_read(keyspace, &command, &params, tracing)? {
            Route::Point(plan) => Source::Point(PointRead::new(self, context, &params, plan)),
            Route::Replicas(plan) => {
                let from = params.paging_position(&command);
                let tracker = ReadTracker::default();
                let read = self.replicated_read(context, &command, from, params, plan, tracker)?;
                Source::Replicas(read)
            }
            Route::Local => {
                span = self.replica.trace_read(context, &command);
                Source::Local(match params.resume_point {
                    None => Cursor::new(&command),
                    Some(resume_point) => {
                        Cursor::resume(resume_point.key.clone(), resume_point.position.cloned())
                            .with_rows_emitted(resume_point.rows_returned)
                    }
                })
            }
        };
        Ok(Read {
            keyspace,
            consistency: params.consistency,
            command,
            source,
            pending_error: None,
            _span: span,
        })
    }

    /// Like [`Self::read`], but `ALL` needs only the replicas that exist, even if the replication
    /// factor is higher.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up. Such a read also fails if the ring changes.
    pub fn read_existing_replicas(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: ReadParams<'_>,
    ) -> Result<Read> {
        let consistency = params.consistency;
        if consistency == Consistency::All
            && let Some(plan) = self.read_planner.plan_existing_replicas(keyspace, &command)?
        {
            let from = params.paging_position(&command);
            let tracker = ReadTracker::default();
            let read = self.replicated_read(context, &command, from, params, plan, tracker)?;
            return Ok(Read::new(keyspace, consistency, command, Source::Replicas(read)));
        }
        self.read(context, keyspace, command, params)
    }

    /// Like [`Self::read`], but always contacts replicas. With `first_pages`, it continues the read
    /// of one partition that has returned them.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up, or if a page is malformed.
    pub fn read_replicas(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: ReadParams<'_>,
        first_pages: Option<QuorumPages>,
    ) -> Result<Read> {
        let consistency = params.consistency;
        let (subreads, epoch, pages) = match first_pages {
            Some(QuorumPages { placement_epoch, replicas, pages }) => {
                let contacts = ReplicaCandidates { replicas, block_for: pages.len() };
                (vec![Subread { command: command.clone(), contacts }], placement_epoch, Some(pages))
            }
            None => {
                let (subreads, epoch) =
                    self.read_planner.plan(keyspace, consistency, vec![command.clone()])?;
                (subreads, epoch, None)
            }
        };
        let plan = ReadPlan { keyspace, subreads, epoch };
        let from = params.paging_position(&command);
        let tracker = ReadTracker::default();
        let mut read = self.replicated_read(context, &command, from, params, plan, tracker)?;
        if let Some(pages) = pages {
            read.add_first_pages(pages).map_err(|error| error.into_error(consistency))?;
        }
        Ok(Read::new(keyspace, consistency, command, Source::Replicas(read)))
    }

    /// Continues a local read that failed or needs disk I/O as a replicated one, so that another
    /// replica can take over if the disk fails or is slow. Ignores `params.resume_point`.
    ///
    /// Returns `false`, leaving the read unchanged, if no other replica can serve it.
    ///
    /// # Errors
    ///
    /// Fails if the keyspace has been dropped.
    pub fn fail_over(
        self: &Arc<Self>,
        context: &RequestContext,
        read: &mut Read,
        params: ReadParams<'_>,
    ) -> Result<bool> {
        let Source::Local(cursor) = &read.source else { return Ok(false) };
        let (command, from) = cursor.remainder(&read.command);
        let Some(plan) = self.read_planner.plan_failover(read.keyspace, &command, &params)? else {
            return Ok(false);
        };
        // This may run outside a connection turn.
        let params = ReadParams { deferred: false, ..params };
        let tracker = cursor.tracker();
        let mut replicated =
            self.replicated_read(context, &command, from, params, plan, tracker)?;
        replicated.take_over(cursor.open_partition(), cursor.newest_log_position());
        read.source = Source::Replicas(replicated);
        Ok(true)
    }

    fn replicated_read(
        self: &Arc<Self>,
        context: &RequestContext,
        command: &ReadCommand,
        from: Option<PagingPosition>,
        params: ReadParams<'_>,
        plan: ReadPlan,
        tracker: ReadTracker,
    ) -> Result<Box<ReplicatedRead>> {
        let peers = self.require_peers()?;
        let timeout = context.timeout_or(self.read_timeout(command));
        let options = ReadOptions {
            request: context.with_deadline(self.clock.monotonic() + timeout),
            keyspace: plan.keyspace,
            resume_position: from,
            rows_hint: params.rows_hint,
            placement_epoch: plan.epoch,
            speculation: parse_speculation(params.speculative_retry),
            read_repair: params.read_repair,
            planner: Some((self.read_planner.clone(), params.consistency)),
            yield_per_page: params.yield_per_page,
            tracker,
            deferred: params.deferred,
        };
        let mut read = Box::new(ReplicatedRead::new(peers.reads.clone(), plan.subreads, options));
        if let RowSelection::Listed(list) = &command.selection {
            read.distribute_rows(list);
        }
        Ok(read)
    }

    pub(crate) fn read_timeout(&self, command: &ReadCommand) -> Duration {
        match &command.partitions {
            Partitions::Range { .. } => self.timeouts.range,
            Partitions::Single(_) | Partitions::Many(_) => self.timeouts.read,
        }
    }

    /// Builds a `READ_FAILURE` that names this node as the only replica contacted.
    pub fn local_read_failure(
        &self,
        consistency: Consistency,
        reason: u16,
        data_present: bool,
    ) -> ErrorKind {
        ErrorKind::ReadFailure {
            counts: ResponseCounts { consistency, received: 0, block_for: 1 },
            failures: Failures { count: 1, reasons: vec![(self.address.ip(), reason)] },
            data_present,
        }
    }

    /// Returns the error for a read that ended with [`ReadStatus::TombstoneLimit`].
    #[cold]
    pub fn too_many_tombstones(&self, consistency: Consistency) -> Error {
        let reason = failure_reason::READ_TOO_MANY_TOMBSTONES;
        let (_, message) = describe_failures(0, &[(self.address, reason)]);
        Error::new(self.local_read_failure(consistency, reason, false), message)
    }
}
