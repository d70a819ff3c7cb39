//! [`Read`]: a read from the local engine or from replicas, whichever the consistency level needs.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, Failures, ResponseCounts, failure_reason};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::failure::describe_failures;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::ReadRepair;
use helenus_storage::model::{KeyspaceId, LogPosition, PartitionKey, Slice, TableId, Token};
use helenus_storage::replica::{PagingPosition, ScanCounts};
use helenus_storage::{BlockList, Budget, Cursor, Flow, Partitions, ReadCommand, ReadStatus, Sink};
use helenus_telemetry::Span;

use super::async_read::{AsyncRead, Caller};
use super::plan::{ReadPlan, Route, Tracing};
use super::point::PointRead;
use super::replicated::ReplicatedRead;
use super::{ReadReplica, ReplicaCandidates, Subread};
use crate::requests::Coordinator;
use crate::selection::SelectedRows;
use crate::views::ScanReplicas;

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
    /// Whether to yield after each page, so that the caller can reset the tombstone count
    /// ([`Read::begin_page`]). Each page then has the full timeout.
    pub yield_per_page: bool,
    /// Whether the first [`Read::try_read`] runs inside a connection turn, after which the caller
    /// flushes outbound requests (`Internode::flush`).
    pub deferred: bool,
}

impl ReadParams<'_> {
    /// Returns the parameters of an unpaged read whose rows the coordinator itself acts on, with the
    /// default speculative retry.
    #[inline]
    pub fn new(consistency: Consistency) -> Self {
        ReadParams {
            consistency,
            speculative_retry: "99p",
            read_repair: ReadRepair::Blocking,
            resume_point: None,
            rows_hint: u64::MAX,
            yield_per_page: false,
            deferred: false,
        }
    }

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

    #[inline(always)]
    fn cursor(&self, command: &ReadCommand) -> Cursor {
        match self.resume_point {
            None => Cursor::new(command),
            Some(ResumePoint { key, position, rows_returned }) => {
                Cursor::resume(key.clone(), position.cloned()).with_rows_emitted(rows_returned)
            }
        }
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
    path: ReadPath,
    /// A failure of [`Read::fetch`] or of a deferred read, which the next [`Read::try_read`]
    /// reports.
    pending_error: Option<Error>,
    /// Covers a local read, until it is dropped.
    _span: Option<Span>,
}

/// The code that serves a [`Read`]. The first two are polled by hand, because nearly all reads take
/// them and they allocate no future.
enum ReadPath {
    Local(Cursor),
    Point(PointRead),
    /// A read from replicas, of a materialized view, or of the rows of a transaction.
    Async(AsyncRead),
    /// A read that is planned once a future completes, such as the rounds of a serial read.
    Deferred(BoxFuture<'static, Result<Read>>),
}

impl Read {
    #[inline]
    fn new(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        path: ReadPath,
    ) -> Read {
        Read { keyspace, consistency, command, path, pending_error: None, _span: None }
    }

    /// Creates a read of this node's data only.
    #[inline]
    pub fn local(keyspace: KeyspaceId, command: ReadCommand) -> Read {
        let path = ReadPath::Local(Cursor::new(&command));
        Read::new(keyspace, Consistency::One, command, path)
    }

    /// Creates a local read that computes its [digest](Read::digest).
    pub(super) fn with_digest(
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: &ReadParams<'_>,
        span: Option<Span>,
    ) -> Read {
        let mut cursor = params.cursor(&command);
        cursor.enable_digest();
        let read = Read::new(keyspace, params.consistency, command, ReadPath::Local(cursor));
        Read { _span: span, ..read }
    }

    /// Returns the digest of what a read from [`Read::with_digest`] has consumed, and the end of that.
    pub(super) fn digest(&self) -> (u64, Option<PagingPosition>) {
        let ReadPath::Local(cursor) = &self.path else { unreachable!("it does not fail over") };
        let Some(digest) = cursor.digest() else { unreachable!("the digest is enabled") };
        (digest, cursor.remainder(&self.command).1)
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
        Read::new(keyspace, consistency, command, ReadPath::Deferred(read))
    }

    /// Creates a read that emits `rows`, which have one query for each key of `command`.
    pub fn snapshot(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        rows: SelectedRows,
    ) -> Read {
        let mut caller = Caller::default();
        caller.progress.tombstones = rows.tombstones_per_read_max;
        caller.progress.scanned.tombstones = rows.tombstones;
        caller.progress.observe(rows.newest_position());
        let shared_command = Arc::new(command.clone());
        let read = AsyncRead::new(caller, |caller| emit_snapshot(caller, shared_command, rows));
        Read::from_async(keyspace, consistency, command, read)
    }

    pub(crate) fn from_async(
        keyspace: KeyspaceId,
        consistency: Consistency,
        command: ReadCommand,
        read: AsyncRead,
    ) -> Read {
        Read::new(keyspace, consistency, command, ReadPath::Async(read))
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
        match &mut self.path {
            ReadPath::Local(cursor) => {
                let status = coordinator.replica.read_rows(&self.command, cursor, sink, budget)?;
                Ok(Poll::Ready(status))
            }
            ReadPath::Point(read) => {
                let services = &coordinator.require_peers()?.reads;
                if let Some(status) = read.try_read(services, &self.command, sink, budget)? {
                    return Ok(status);
                }
                let read = read.hand_over(self.keyspace, self.consistency, &self.command)?;
                self.path = ReadPath::Async(read);
                self.try_read(coordinator, sink, budget)
            }
            ReadPath::Async(read) => read.try_read(sink, budget),
            ReadPath::Deferred(_) => Ok(Poll::Pending),
        }
    }

    /// Waits until [`Self::try_read`] can make progress. Cancel safe.
    pub async fn readable(&mut self) {
        match &mut self.path {
            ReadPath::Local(_) => {}
            ReadPath::Point(read) => read.readable().await,
            ReadPath::Async(read) => read.readable().await,
            ReadPath::Deferred(rounds) => match rounds.await {
                Ok(read) => self.path = read.path,
                Err(error) => {
                    self.path =
                        ReadPath::Deferred(Box::pin(std::future::ready(Err(error.clone()))));
                    self.pending_error = Some(error);
                }
            },
        }
    }

    /// Loads the blocks that a local read requested. Blocks on disk I/O.
    pub(super) fn fetch(&mut self, coordinator: &Coordinator, blocks: BlockList) {
        if let ReadPath::Local(cursor) = &mut self.path {
            self.pending_error = coordinator.replica.fetch(blocks, cursor).err().map(Error::from);
        } else if let ReadPath::Async(read) = &mut self.path {
            read.fetch(blocks);
        }
    }

    /// Returns whether this is a scan of a token range.
    pub fn is_range_read(&self) -> bool {
        matches!(self.command.partitions, Partitions::Range { .. })
    }

    pub(crate) fn table(&self) -> TableId {
        self.command.table
    }

    /// Returns the keyspace and the command.
    pub fn request(&self) -> (KeyspaceId, &ReadCommand) {
        (self.keyspace, &self.command)
    }

    /// Ends the read, and returns its command.
    #[inline]
    pub fn into_command(self) -> ReadCommand {
        self.command
    }

    /// Returns the count that the tombstone thresholds apply to: the most that the local replica has
    /// scanned for one range or listed partition of the current page.
    pub fn tombstones(&self) -> u64 {
        match &self.path {
            ReadPath::Local(cursor) => cursor.threshold_tombstones(),
            ReadPath::Point(read) => read.stats.tombstones,
            ReadPath::Async(read) => read.progress().tombstones,
            ReadPath::Deferred(_) => 0,
        }
    }

    /// Returns the most tombstones that any replica has reported for a page that the sink has consumed.
    pub fn replica_page_tombstones(&self) -> u64 {
        match &self.path {
            ReadPath::Async(read) => read.progress().replica_page_tombstones,
            ReadPath::Local(_) | ReadPath::Point(_) | ReadPath::Deferred(_) => 0,
        }
    }

    /// Returns whether storage passes its rows straight to the sink, and so scans none that it skips.
    pub fn is_direct(&self) -> bool {
        matches!(self.path, ReadPath::Local(_))
    }

    /// Returns the work of all pages. A local read reports no rows if its sink has seen them all.
    #[inline]
    pub fn scanned(&self) -> ScanCounts {
        match &self.path {
            ReadPath::Local(cursor) => {
                let has_filtered = cursor.block_counts().scanned > 0;
                let rows = if has_filtered { cursor.rows_scanned() } else { 0 };
                ScanCounts { rows, tombstones: cursor.tombstones() }
            }
            ReadPath::Point(read) => read.stats.scanned,
            ReadPath::Async(read) => read.progress().scanned,
            ReadPath::Deferred(_) => ScanCounts::default(),
        }
    }

    /// Adds the column blocks that a local read has visited to a trace. Replicas trace their own.
    pub fn trace_blocks(&self, span: &Span) {
        if let ReadPath::Local(cursor) = &self.path {
            helenus_replica::trace_blocks(span, cursor.block_counts());
        }
    }

    /// Returns the configured timeout for this kind of read.
    pub fn timeout(&self, coordinator: &Coordinator) -> Duration {
        coordinator.read_timeout(&self.command)
    }

    /// Asks the read to end soon with [`ReadStatus::Stopped`], even if it finds no more live rows.
    /// It still advances first, so a sequence of paused reads always completes.
    pub fn pause(&mut self) {
        match &mut self.path {
            ReadPath::Local(cursor) => cursor.pause(),
            ReadPath::Point(read) => read.should_pause = true,
            ReadPath::Async(read) => read.progress().should_pause = true,
            ReadPath::Deferred(_) => {}
        }
    }

    /// Returns the partition and position after which to resume, as for a [`ResumePoint`], if the
    /// read has ended because of [`Read::pause`]. Neither need exist.
    pub fn paused_at(&self) -> Option<(PartitionKey, Option<Slice>)> {
        let paused_at = match &self.path {
            ReadPath::Local(cursor) => cursor.paused_at()?,
            ReadPath::Async(read) => return read.progress().paused_at.clone(),
            ReadPath::Point(_) | ReadPath::Deferred(_) => return None,
        };
        let position = paused_at.last_position(self.command.reversed);
        Some((paused_at.key, position))
    }

    /// Returns whether this node's engine serves the read directly. Such a read has no deadline of
    /// its own.
    pub fn is_local(&self) -> bool {
        match &self.path {
            ReadPath::Local(_) => true,
            ReadPath::Async(read) => read.progress().is_local,
            ReadPath::Point(_) | ReadPath::Deferred(_) => false,
        }
    }

    /// Returns whether replicas have returned a page that did not complete the read.
    pub fn has_continued(&self) -> bool {
        match &self.path {
            ReadPath::Async(read) => read.progress().has_continued,
            ReadPath::Local(_) | ReadPath::Point(_) | ReadPath::Deferred(_) => false,
        }
    }

    /// Returns the highest score of any row that a complete ranked search may have left out. It is
    /// `None` unless the search has reconciled replicas: a single one returns its best matching rows.
    ///
    /// Several replicas ignore the filter on all cells but the ranked one, and may propose outdated
    /// rows. So too few of the rows may match and reach this score.
    pub fn score_bound(&self) -> Option<f32> {
        match &self.path {
            ReadPath::Async(read) => read.progress().score_bound,
            ReadPath::Local(_) | ReadPath::Point(_) | ReadPath::Deferred(_) => None,
        }
    }

    /// Resets the tombstone count, as if a new page had started.
    pub fn begin_page(&mut self) {
        match &mut self.path {
            ReadPath::Local(cursor) => cursor.reset_tombstone_count(),
            ReadPath::Point(read) => read.stats.tombstones = 0,
            ReadPath::Async(read) => {
                let mut progress = read.progress();
                progress.tombstones = 0;
                progress.is_new_page = true;
            }
            ReadPath::Deferred(_) => {}
        }
    }

    /// Returns the commit log position that the client response must wait for.
    #[inline]
    pub fn newest_position(&self) -> LogPosition {
        match &self.path {
            ReadPath::Local(cursor) => cursor.newest_log_position(),
            ReadPath::Point(read) => read.stats.newest_position,
            ReadPath::Async(read) => read.progress().newest_position,
            ReadPath::Deferred(_) => LogPosition::START,
        }
    }

    /// Returns the token of the current partition.
    #[inline]
    pub fn token(&self) -> Option<Token> {
        match &self.path {
            ReadPath::Local(cursor) => cursor.partition().map(|key| key.token),
            ReadPath::Point(_) => self.command.partitions.keys().first().map(|key| key.token),
            ReadPath::Async(read) => read.progress().token,
            ReadPath::Deferred(_) => None,
        }
    }
}

/// Emits the `rows` that a read-only transaction has collected, one query for each key of `command`.
async fn emit_snapshot(
    mut caller: Caller,
    command: Arc<ReadCommand>,
    mut rows: SelectedRows,
) -> Result<ReadStatus> {
    for (index, key) in command.partitions.keys().iter().enumerate() {
        while caller.budget.is_exhausted() {
            caller.yield_turn().await;
        }
        let partition = rows.take_query(index).unwrap_or_default();
        for row in partition.rows.values() {
            caller.budget.spend_row(row.len());
        }
        caller.progress.token = Some(key.token);
        let key = key.clone();
        let command = Arc::clone(&command);
        if caller.with_sink(move |sink, _| partition.emit(&key, &command, sink)).await?
            == Flow::Stop
        {
            return Ok(ReadStatus::Stopped);
        }
    }
    Ok(ReadStatus::Done)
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
        let path = match self.read_planner.plan_read(keyspace, &command, &params, tracing)? {
            Route::Point(plan) => ReadPath::Point(PointRead::new(self, context, &params, plan)),
            Route::Replicas(plan) => {
                let read = ReplicatedRead::new(self, context, &command, &params, plan)?;
                ReadPath::Async(read.start(&command))
            }
            Route::Local => {
                span = self.replica.trace_read(context, &command);
                ReadPath::Local(params.cursor(&command))
            }
        };
        let consistency = params.consistency;
        Ok(Read { keyspace, consistency, command, path, pending_error: None, _span: span })
    }

    /// Like [`Self::read`], but from exactly the replicas that `scan` has chosen. `command` must
    /// avoid its [unavailable](ScanReplicas::unavailable) tokens, and `params` must have its
    /// [level](ScanReplicas::read_consistency).
    ///
    /// # Errors
    ///
    /// Fails if one of those replicas fails. After a change of the ring, it needs all replicas.
    pub fn read_for_scan(
        self: &Arc<Self>,
        context: &RequestContext,
        scan: &ScanReplicas,
        command: ReadCommand,
        params: ReadParams<'_>,
    ) -> Result<Read> {
        let consistency = params.consistency;
        debug_assert_eq!(consistency, scan.read_consistency());
        if consistency == Consistency::One {
            return self.read(context, scan.keyspace, command, params);
        }
        let plan = self.read_planner.plan_view_scan(scan, &command);
        let read = ReplicatedRead::new(self, context, &command, &params, plan)?.start(&command);
        Ok(Read::from_async(scan.keyspace, consistency, command, read))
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
        let read = if let Some(QuorumPages { placement_epoch, replicas, pages }) = first_pages {
            let contacts = ReplicaCandidates { replicas, block_for: pages.len() };
            let subreads = vec![Subread { command: command.clone(), contacts }];
            let plan = ReadPlan { keyspace, subreads, epoch: placement_epoch };
            let mut read = ReplicatedRead::new(self, context, &command, &params, plan)?;
            read.continue_round(|subread, context| subread.add_first_pages(pages, context))?;
            read
        } else {
            let plan = self.read_planner.plan(keyspace, consistency, vec![command.clone()])?;
            ReplicatedRead::new(self, context, &command, &params, plan)?
        };
        let read = read.start(&command);
        Ok(Read::from_async(keyspace, consistency, command, read))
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
        let ReadPath::Local(cursor) = &read.path else { return Ok(false) };
        let (command, position) = cursor.remainder(&read.command);
        let Some(plan) = self.read_planner.plan_failover(read.keyspace, &command, &params)? else {
            return Ok(false);
        };
        // This may run outside a connection turn.
        let params = ReadParams { deferred: false, resume_point: None, ..params };
        let mut replicated = ReplicatedRead::new(self, context, &command, &params, plan)?;
        replicated.take_over(cursor, position);
        read.path = ReadPath::Async(replicated.start(&command));
        Ok(true)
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
