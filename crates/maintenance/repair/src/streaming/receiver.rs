//! The target of a stream: requests files, stages and commits them, and handles failures.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use helenus_gossip::HostId;
use helenus_internode::{Call, Direction, Encoded, Internode, RequestError, Target};
use helenus_jobs::activity::{ActivityGuard, ActivityState};
use helenus_jobs::task::Task;
use helenus_platform::encoding;
use helenus_platform::io_budget::Work;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::outbox::QueueId;
use helenus_replica::{Outdated, ReplicaError, failure};
use helenus_storage::model::{KeyspaceId, SsTableId, TableId, Token};
use helenus_storage::{
    Engine, ErrorKind, ExportedFile, Ingest, IngestOutcome, SpanBound, TableSpan,
};

use super::ingest_guard::IngestGuard;
use super::message::{
    CHUNK_BYTES_MAX, EstimateRequest, Purpose, RequestKind, SPANS_BYTES_TARGET, SessionOptions,
    SessionStatus, StreamChunk, StreamRequest, WINDOW,
};
use super::sender::UNKNOWN_SESSION;
use super::{StreamReport, StreamService};

/// Includes the wait for the earlier requests of the window.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Consecutive failures without a committed session that end a fetch.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const SESSION_BYTES_TARGET: u64 = 128 << 20;
/// A throttled session takes about this long, which bounds the work that a failure repeats.
const SESSION_SECONDS: u64 = 16;
/// A throttled session requests at least this many chunks per second, so that it does not expire.
const CHUNKS_PER_SECOND_MIN: u64 = 4;

type Result<T> = std::result::Result<T, StreamError>;

/// The reason that a fetch did not complete.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The task was cancelled.
    #[error("streaming was cancelled")]
    Cancelled,
    /// This node is stopping.
    #[error("this node is stopping")]
    Stopping,
    /// The source is not a peer of this node.
    #[error("cannot stream from {0}: it is not a member of the cluster")]
    UnknownSource(HostId),
    /// The source is unreachable, or rejected or failed the request.
    #[error("failed to stream from {peer}: {source}")]
    Request {
        /// The source's address.
        peer: SocketAddr,
        /// The cause.
        source: RequestError,
    },
    /// The source sent a malformed message.
    #[error("invalid stream from {peer}: {reason}")]
    InvalidResponse {
        /// The source's address.
        peer: SocketAddr,
        /// The check that failed.
        reason: String,
    },
    /// A file failed verification.
    #[error("rejected a corrupt file from {peer}: {reason}")]
    CorruptFile {
        /// The source's address.
        peer: SocketAddr,
        /// The check that failed.
        reason: String,
    },
    /// The ranges were cleaned up on this node during the fetch.
    #[error("the streamed ranges were cleaned up during the transfer")]
    CleanedUp,
    /// This node's disk is full, and a repair has used the space that is left for it.
    #[error("the disk is full, and has no space for the data of the repair: free some space")]
    NoRepairSpace,
    /// This node could not store the data.
    #[error("failed to store streamed data: {0}")]
    Local(#[from] ReplicaError),
}

impl StreamError {
    /// Returns whether a later fetch may succeed without operator intervention. It may need another
    /// source, and the table may have been dropped.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Cancelled | Self::Stopping | Self::InvalidResponse { .. } => false,
            Self::UnknownSource(_) | Self::CorruptFile { .. } | Self::CleanedUp => true,
            Self::NoRepairSpace => true,
            Self::Request { source: RequestError::Failed(cause), .. } => {
                cause.code != failure::MALFORMED
            }
            Self::Request { source, .. } => !failure::is_permanent(source),
            Self::Local(error) => error.is_retryable() || error.code() == failure::UNKNOWN_TABLE,
        }
    }

    /// Returns whether the source has lost some of the requested data to corruption.
    pub fn is_incomplete(&self) -> bool {
        self.remote_code() == Some(failure::INCOMPLETE) || matches!(self, Self::CorruptFile { .. })
    }

    fn remote_code(&self) -> Option<u16> {
        match self {
            Self::Request { source: RequestError::Failed(cause), .. } => Some(cause.code),
            _ => None,
        }
    }

    fn is_disk_full(&self) -> bool {
        let Self::Local(ReplicaError::Write(error)) = self else { return false };
        error.kind() == ErrorKind::DiskFull
    }

    /// Returns whether the fetch pauses and tries again for as long as this error persists.
    fn is_backpressure(&self) -> bool {
        self.remote_code() == Some(failure::OVERLOADED)
            || matches!(self, Self::Local(error) if error.is_retryable())
    }

    /// Returns whether an immediate retry from the same source may succeed.
    fn is_transient(&self) -> bool {
        match self.remote_code() {
            Some(code) => {
                matches!(code, UNKNOWN_SESSION | failure::STALE_RING | failure::EPOCH_BEHIND)
            }
            None => matches!(self, Self::Request { .. }) && self.is_retryable(),
        }
    }
}

/// One call of [`StreamService::fetch`].
struct Fetch<'a> {
    receiver: &'a StreamService,
    source: HostId,
    table: TableId,
    purpose: Purpose,
    /// Normalized.
    spans: Vec<TableSpan>,
    task: &'a Task,
    report: ActivityGuard<StreamReport>,
    /// Disk space that must be available before a session starts. It is zero at first, so that a
    /// small transfer fits a nearly full disk, and doubles with each session that does not fit.
    disk_headroom_bytes: AtomicU64,
}

/// The part of a fetch that is durable.
struct Checkpoint {
    bound: SpanBound,
    bytes: u64,
}

/// The verified files of a session.
struct StagedFiles {
    ingest: IngestGuard,
    /// The source had applied every truncation up to this epoch.
    epoch: u64,
    end: SpanBound,
    bytes: u64,
}

/// The requests of one session. Dropping it releases the source's state.
struct Session<'a> {
    internode: &'a Internode,
    target: Target,
    file: SsTableId,
    is_finished: bool,
}

impl Session<'_> {
    fn request(&self, kind: RequestKind) -> Call<Encoded<StreamChunk<'static>>> {
        let deadline = self.internode.deadline(REQUEST_TIMEOUT);
        self.internode.call(&self.target, StreamRequest { file: self.file, kind }, deadline, None)
    }

    /// Sends a one-way message, which may be lost.
    fn notify(&self, kind: RequestKind) {
        let _ = self.internode.send(&self.target, StreamRequest { file: self.file, kind });
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this message is lost, the session expires.
            self.notify(RequestKind::Close);
        }
    }
}

impl StreamService {
    /// Returns the fixed combined rate of all fetches, or zero if the rate is adaptive.
    pub fn throughput(&self) -> u64 {
        self.engine().io_budget().cap(Work::Streaming).rate()
    }

    /// Copies the union of `spans` from `source`, tombstones included, and returns the number of
    /// bytes ingested. On return, this node durably has every write that `source` had applied when
    /// it reached this node's current metadata epoch.
    ///
    /// Transient failures are retried from the last committed session. The fetch pauses while the
    /// disk is nearly full or the source is busy. It reports bytes and pauses to `task`.
    ///
    /// # Errors
    ///
    /// Fails if `source` is not a natural replica of all spans, has lost some of their data to
    /// corruption, or stays unreachable, and if `task` is cancelled. Committed files are kept.
    pub async fn fetch(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        task: &Task,
    ) -> Result<u64> {
        self.fetch_for(source, table, spans, Purpose::RangeMovement, task).await
    }

    /// Like [`StreamService::fetch`], but `purpose` decides which sources are accepted.
    pub fn fetch_for<'a>(
        &'a self,
        source: HostId,
        table: TableId,
        spans: &'a [TableSpan],
        purpose: Purpose,
        task: &'a Task,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let fetch = Fetch {
                receiver: self,
                source,
                table,
                purpose,
                spans: TableSpan::normalize(spans.iter().cloned()),
                task,
                report: self.start_report(source, purpose, Direction::Inbound),
                disk_headroom_bytes: AtomicU64::new(0),
            };
            let transfer = task.unless_cancelled(Box::pin(fetch.run()));
            let result = match self.context.tasks.unless_stopped(transfer).await {
                Ok(Some(result)) => result,
                Ok(None) => Err(StreamError::Cancelled),
                Err(_) => Err(StreamError::Stopping),
            };
            match &result {
                Ok(_) => fetch.report.finish(ActivityState::Succeeded, None),
                Err(error) => fetch.report.fail(error),
            }
            result
        })
    }

    /// Returns the estimated bytes of each table that `source`, a natural replica, has in ascending,
    /// disjoint token ranges. A fetch of any other table of the keyspace would find nothing.
    pub fn estimate<'a>(
        &'a self,
        source: HostId,
        keyspace: KeyspaceId,
        tokens: &'a [(Token, Token)],
    ) -> BoxFuture<'a, Result<BTreeMap<TableId, u64>>> {
        Box::pin(async move {
            let (internode, target) = self.resolve(source)?;
            let epoch = self.context.metadata().state().epoch;
            let request = EstimateRequest { epoch, keyspace, tokens: tokens.to_vec() };
            let call = internode.call(&target, request, internode.deadline(REQUEST_TIMEOUT), None);
            match self.context.tasks.unless_stopped(call).await {
                Ok(Ok(estimates)) => Ok(estimates.tables.into_iter().collect()),
                Ok(Err(source)) => Err(StreamError::Request { peer: target.address, source }),
                Err(_) => Err(StreamError::Stopping),
            }
        })
    }

    /// Returns the usual size of a session under the current limit, in bytes.
    pub fn session_bytes(&self) -> u64 {
        match self.throughput() {
            0 => SESSION_BYTES_TARGET,
            rate => rate.saturating_mul(SESSION_SECONDS).min(SESSION_BYTES_TARGET),
        }
    }

    fn chunk_bytes(&self) -> usize {
        let bytes = match self.throughput() {
            0 => self.engine().io_budget().step_bytes(),
            rate => rate.div_ceil(CHUNKS_PER_SECOND_MIN),
        };
        bytes.min(CHUNK_BYTES_MAX as u64) as usize
    }

    fn resolve(&self, source: HostId) -> Result<(&Internode, Target)> {
        let state = self.context.metadata().state();
        let member = state.members.active().find(|member| member.host_id == source);
        let (Some(member), Some(internode)) = (member, &self.context.internode) else {
            return Err(StreamError::UnknownSource(source));
        };
        Ok((internode, member.target()))
    }

    pub(super) fn engine(&self) -> &Engine {
        self.context.replica.engine()
    }

    /// Charges a chunk that arrived at `received_at`, and waits until it is within the fixed rate or,
    /// without one, the budget.
    async fn throttle(&self, received_at: Duration, bytes: u64) {
        let budget = self.engine().io_budget();
        if self.throughput() == 0 {
            return budget.pace(&*self.runtime, Work::Streaming, received_at, bytes).await;
        }
        budget.charge(Work::Streaming, received_at, bytes);
        budget.cap(Work::Streaming).consume(bytes, self.context.clock.monotonic());
        budget.wait_for_cap(&*self.runtime, Work::Streaming).await;
    }

    async fn on_worker<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> helenus_storage::Result<T> + Send + 'static,
    ) -> std::result::Result<T, ReplicaError> {
        self.workers.run(job).await.map_err(ReplicaError::Pool)?.map_err(ReplicaError::Write)
    }
}

impl Fetch<'_> {
    async fn run(&self) -> Result<u64> {
        let context = &self.receiver.context;
        let source = self.source;
        let table = context.metadata().schema().table_by_id(self.table).map(|t| t.qualified_name());
        let started_at = context.clock.monotonic();
        let mut checkpoint = Checkpoint { bound: TableSpan::ALL.start, bytes: 0 };
        let mut failures = 0;
        let mut last_error = String::new();
        loop {
            let previous_bound = checkpoint.bound.clone();
            let result = self.transfer(&mut checkpoint).await;
            let Err(error) = result else { break };
            // Waiting would suspend the purging that can free the space.
            if error.is_disk_full() && uses_repair_space(self.receiver.engine(), self.purpose) {
                self.task.set_waiting(None);
                return Err(StreamError::NoRepairSpace);
            }
            if checkpoint.bound > previous_bound {
                failures = 0;
            }
            if !error.is_backpressure() {
                failures += 1;
                let is_up = context.locator.is_member_up(&source);
                if failures == ATTEMPTS_MAX || !error.is_transient() || !is_up {
                    self.task.set_waiting(None);
                    return Err(error);
                }
            }
            if last_error != error.to_string() {
                last_error = error.to_string();
                tracing::warn!(%source, table, %error, "streaming interrupted, retrying");
            }
            self.task.set_waiting(Some(last_error.clone()));
            self.receiver.runtime.sleep(RETRY_DELAY).await;
        }
        if checkpoint.bytes > 0 {
            let spans = self.spans.len();
            let bytes = checkpoint.bytes;
            let elapsed = context.clock.monotonic().saturating_sub(started_at);
            let took_ms = elapsed.as_secs_f64() * 1000.0;
            tracing::info!(%source, table, spans, bytes, took_ms, "stream received");
        }
        Ok(checkpoint.bytes)
    }

    /// Transfers everything after `checkpoint`, committing each session while it receives the next.
    async fn transfer(&self, checkpoint: &mut Checkpoint) -> Result<()> {
        let mut received: Option<StagedFiles> = None;
        loop {
            let spans =
                self.next_spans(received.as_ref().map_or(&checkpoint.bound, |file| &file.end));
            let commit = OptionFuture::from(received.map(|file| self.commit(file, checkpoint)));
            let receive = OptionFuture::from((!spans.is_empty()).then(|| self.receive(spans)));
            let (committed, next) = join(commit, receive).await;
            committed.transpose()?;
            received = next.transpose()?;
            if received.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns as many spans after `bound` as fit in one request.
    fn next_spans(&self, bound: &SpanBound) -> Vec<TableSpan> {
        let remaining = &self.spans[self.spans.partition_point(|span| span.end <= *bound)..];
        let mut encoded = Vec::new();
        let mut count = 0;
        while count < remaining.len() && encoded.len() < SPANS_BYTES_TARGET {
            encoding::encode_into(&remaining[count], &mut encoded);
            count += 1;
        }
        TableSpan::after(&remaining[..count], bound)
    }

    /// Runs one session, which covers the start of `spans`.
    async fn receive(&self, spans: Vec<TableSpan>) -> Result<StagedFiles> {
        let receiver = self.receiver;
        let table = self.table;
        let context = &self.receiver.context;
        let engine = receiver.engine().clone();
        let headroom_bytes = self.disk_headroom_bytes.load(Ordering::Relaxed);
        let workers = receiver.workers.clone();
        let purpose = self.purpose;
        let begin = move || {
            check_disk_space(&engine, purpose, 0, headroom_bytes)?;
            let mut ingest = engine.begin_ingest(table)?;
            let file = ingest.begin_file()?;
            Ok((IngestGuard::new(ingest, &workers), file))
        };
        let (mut ingest, file) = receiver.on_worker(begin).await?;
        let epoch = context.metadata().state().epoch;
        let (internode, target) = receiver.resolve(self.source)?;
        let peer = target.address;
        let mut session = Session { internode, target, file, is_finished: false };
        let options = SessionOptions {
            epoch,
            table,
            purpose,
            chunk_bytes: receiver.chunk_bytes(),
            file_bytes: receiver.session_bytes(),
            spans: spans.clone(),
            has_fixed_rate: receiver.throughput() > 0,
        };
        let invalid = |reason: String| StreamError::InvalidResponse { peer, reason };
        let mut window = VecDeque::from([session.request(RequestKind::Open(options))]);
        let mut requested = 0;
        let mut bytes = 0_u64;
        let mut file_bytes = 0;
        let mut status = SessionStatus::More;
        while status == SessionStatus::More
            && let Some(response) = window.pop_front()
        {
            let response =
                response.await.map_err(|source| StreamError::Request { peer, source })?;
            let received_at = receiver.context.clock.monotonic();
            let chunk: StreamChunk<'_> =
                encoding::decode(&response).map_err(|error| invalid(error.to_string()))?;
            if requested == 0 {
                self.task.set_waiting(None);
            }
            status = chunk.status;
            session.is_finished = status != SessionStatus::More;
            while !session.is_finished && window.len() < WINDOW {
                requested += 1;
                window.push_back(session.request(RequestKind::Next(requested)));
            }
            let data = response.slice_ref(chunk.data);
            let engine = receiver.engine().clone();
            let chunk_bytes = data.len() as u64;
            bytes += chunk_bytes;
            file_bytes += chunk_bytes;
            receiver.bytes_received.add(chunk_bytes);
            self.task.add_bytes(chunk_bytes);
            self.report.update(|report| report.add_chunk(chunk_bytes, chunk.file_end.is_some()));
            let write = move || {
                check_disk_space(&engine, purpose, bytes - chunk_bytes, chunk_bytes)?;
                ingest.update(|ingest| ingest.write(&data))
            };
            (ingest, ()) = receiver.on_worker(write).await.inspect_err(|_| {
                let doubled = bytes.max(headroom_bytes).saturating_mul(2);
                let required = doubled.min(2 * bytes.max(SESSION_BYTES_TARGET));
                self.disk_headroom_bytes.store(required, Ordering::Relaxed);
            })?;
            if let Some(kind) = chunk.file_end {
                ingest = self.finish_file(&session, ingest, kind, spans.clone()).await?;
                if kind != ExportedFile::Encoded {
                    receiver.whole_file_bytes_received.add(file_bytes);
                }
                file_bytes = 0;
            }
            receiver.throttle(received_at, chunk_bytes).await;
        }
        let end = match (status, spans.first(), spans.last()) {
            (SessionStatus::Complete, _, Some(last)) => last.end.clone(),
            (SessionStatus::Split(bound), Some(first), Some(last))
                if first.start < bound && bound <= last.end =>
            {
                bound
            }
            _ => return Err(invalid("the session ends outside the requested spans".to_owned())),
        };
        Ok(StagedFiles { ingest, epoch, end, bytes })
    }

    /// Verifies and stages the current file, and starts the next unless the session is finished.
    async fn finish_file(
        &self,
        session: &Session<'_>,
        ingest: IngestGuard,
        kind: ExportedFile,
        spans: Vec<TableSpan>,
    ) -> Result<IngestGuard> {
        let peer = session.target.address;
        let has_next = !session.is_finished;
        let finish = move |ingest: &mut Ingest| {
            let mut index_error = None;
            match kind {
                ExportedFile::Encoded => ingest.finish_file(&spans)?,
                ExportedFile::Whole => ingest.finish_whole_file(&spans)?,
                ExportedFile::Index => index_error = ingest.finish_index_file().err(),
            }
            if has_next {
                ingest.begin_file()?;
            }
            Ok(index_error)
        };
        match self.receiver.on_worker(move || ingest.update(finish)).await {
            Ok((ingest, None)) => Ok(ingest),
            Ok((ingest, Some(error))) => {
                tracing::warn!(%peer, %error, "discarded a streamed index file, rebuilding it");
                if error.kind() == ErrorKind::Corrupt {
                    session.notify(RequestKind::Corrupt(self.table));
                }
                Ok(ingest)
            }
            Err(ReplicaError::Write(error)) if error.kind() == ErrorKind::Corrupt => {
                if kind == ExportedFile::Whole {
                    session.notify(RequestKind::Corrupt(self.table));
                }
                Err(StreamError::CorruptFile { peer, reason: error.to_string() })
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn commit(&self, file: StagedFiles, checkpoint: &mut Checkpoint) -> Result<()> {
        let StagedFiles { ingest, epoch, end, bytes } = file;
        // The source may not have published the changes in these files yet.
        let replica = &self.receiver.context.replica;
        let queue = QueueId { table: self.table, source: Some(self.source) };
        if let Some(outbox) = replica.outbox()
            && let Some(position) = outbox.append_resync(queue)?
        {
            replica.wait_until_durable(position).await?;
        }
        let purpose = self.purpose;
        let commit = move || {
            let mut ingest = ingest.into_inner();
            if purpose == Purpose::RecordedRepair {
                ingest.mark_as_repair();
            }
            ingest.commit(epoch)
        };
        match self.receiver.on_worker(commit).await {
            Ok(IngestOutcome::Committed) => {
                self.receiver.engine().use_repair_space(bytes);
                *checkpoint = Checkpoint { bound: end, bytes: checkpoint.bytes + bytes };
                Ok(())
            }
            // The files may predate the truncation, so they are requested again.
            Ok(IngestOutcome::Truncated) => {
                Err(ReplicaError::from(Outdated::Truncated(epoch)).into())
            }
            Ok(IngestOutcome::CleanedUp) => Err(StreamError::CleanedUp),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns whether a fetch continues on a full disk. Repairs lead to purging.
fn uses_repair_space(engine: &Engine, purpose: Purpose) -> bool {
    purpose != Purpose::RangeMovement && engine.disk_full().is_some()
}

/// Fails unless a session that has written `staged_bytes` can add `bytes` without starving flushes
/// and the commit log.
fn check_disk_space(
    engine: &Engine,
    purpose: Purpose,
    staged_bytes: u64,
    bytes: u64,
) -> helenus_storage::Result<()> {
    let has_space = if uses_repair_space(engine, purpose) {
        engine.repair_space_bytes() >= staged_bytes + bytes
    } else {
        engine.disk_full().is_none() && engine.available_disk_bytes() >= bytes
    };
    if has_space {
        return Ok(());
    }
    let message = format!(
        "the disk is nearly full; streaming resumes once {} MiB are available",
        bytes.div_ceil(1 << 20).max(1)
    );
    Err(helenus_storage::Error::new(ErrorKind::DiskFull, message))
}
