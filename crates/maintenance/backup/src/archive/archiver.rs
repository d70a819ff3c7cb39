//! Uploads this node's commit log to `backup.url`.
//!
//! A *round* uploads the new history events, then the mutations up to the tail of the log, in chunks.
//! These are uploaded in parallel, except the last, which completes the round. The `ARCHIVE` file
//! records where it ended. If records are lost before they are uploaded, the next round does not
//! claim their time, which leaves a gap.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::lock::Mutex;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use helenus_cluster::history::HistoryEvent;
use helenus_cluster::state::ClusterState;
use helenus_consensus::logged_state;
use helenus_platform::backoff::Backoff;
use helenus_platform::cpu::yield_cpu;
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use helenus_platform::encryption::{KeyId, active_key};
use helenus_platform::open_files::is_descriptor_shortage;
use helenus_platform::signal::Signal;
use helenus_replica::{batchlog, local_tables};
use helenus_schema::Schema;
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp};
use helenus_telemetry::{Counter, Gauge, Registry};
use minicbor::{Decode, Encode};

use super::chunk::{ChunkKind, ChunkName, HistoryName, RoundEnd, TimeoutName};
use super::object;
use super::proposal::ArchivedProposal;
use super::record_buffer::{BufferedChunk, RecordBuffer};
use crate::config::ARCHIVE_FILE;
use crate::context::{BackupContext, micros};
use crate::error::{BackupError, Result};
use crate::manifest::{cluster_tag, lookback_micros};
use crate::store::{self, Store};

/// No more of the file is read, so a longer one fails its checksum.
const FILE_BYTES_MAX: u64 = 4096;
/// The records that are sorted and uploaded together. Their objects take at most as much again.
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// The capacity that the buffer keeps between rounds.
const IDLE_BUFFER_BYTES_MAX: usize = 8 << 20;
const UPLOADS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A round starts early once the unarchived log is this fraction of `backup.archive_backlog`.
const BACKLOG_DIVISOR: u64 = 8;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The end of a gap that the next round closes.
const UNTIL_NEXT_ROUND: i64 = i64::MAX;
const UNSTAMPED_WRITES: &str = "the log has writes from before archiving was enabled";
const FUTURE_WRITES: &str = "a write is dated in the future, so a restore could not place it; see \
                             \"Recover from timestamps in the future\" in docs/operate/maintenance.md";

#[cfg(feature = "fault-injection")]
thread_local! {
    /// The time that each upload to the archive takes in a simulation on this thread.
    pub static ARCHIVE_LATENCY: std::cell::Cell<Duration> =
        const { std::cell::Cell::new(Duration::ZERO) };
}

/// The end of the last round, and the contents of the `ARCHIVE` file.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct ArchivedPoint {
    /// The commit log position at which the next round starts.
    #[n(0)]
    position: u64,
    /// Every record that was logged from this time onwards follows `position`.
    #[n(1)]
    micros: i64,
    /// The last history event that was uploaded.
    #[n(2)]
    epoch: u64,
    /// The last round that may have reached the repository.
    #[n(3)]
    last_round: i64,
    /// No round claims an earlier time, because of writes that may be dated in the future.
    #[n(4)]
    gap_until: Option<i64>,
}

/// The state of this node's archiving, shared between its worker and those who wait for it.
pub(crate) struct Archiver {
    /// Where the archive starts if this run cannot continue an earlier one's.
    first_point: ArchivedPoint,
    started_micros: i64,
    /// The start of the last complete round.
    archived_micros: AtomicI64,
    /// Whether the clock has gone back since the last round began.
    has_clock_gone_back: AtomicBool,
    /// The point that the worker has last saved. The lock orders the writes of the file.
    saved_point: Mutex<Option<ArchivedPoint>>,
    is_round_requested: AtomicBool,
    is_running: AtomicBool,
    is_failing: AtomicBool,
    changed: Signal,
    lag: Arc<Gauge>,
    bytes: Arc<Counter>,
    gaps: Arc<Counter>,
}

impl Archiver {
    /// Creates the archiver and registers its metrics. The node must not have served writes yet.
    pub(crate) fn new(context: &BackupContext, registry: &Registry) -> Archiver {
        let started_micros = context.clock.wall_micros();
        let has_had_tables = context.metadata.schema().next_table_id()
            != ClusterState::empty().schema.next_table_id();
        let first_point = ArchivedPoint {
            position: context.engine.commit_log().run_start().0,
            micros: if has_had_tables { started_micros } else { 0 },
            epoch: 0,
            last_round: 0,
            gap_until: None,
        };
        if !context.engine.is_archiving() {
            context.metadata.history().discard_through(u64::MAX);
        }
        let counter = |name, help| registry.counter(name, help, Vec::new());
        Archiver {
            first_point,
            started_micros,
            archived_micros: AtomicI64::new(started_micros),
            has_clock_gone_back: AtomicBool::new(false),
            saved_point: Mutex::new(None),
            is_round_requested: AtomicBool::new(false),
            is_running: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            changed: Signal::new(),
            lag: registry.gauge(
                "helenus_backup_archive_lag_seconds",
                "Time since the point up to which this node has archived its commit log.",
                Vec::new(),
            ),
            bytes: counter(
                "helenus_backup_archive_bytes_total",
                "Bytes that this node has added to the commit log archive.",
            ),
            gaps: counter(
                "helenus_backup_archive_gaps_total",
                "Times that this node lost commit log records before it had archived them.",
            ),
        }
    }

    /// Waits until everything that this node logs before `until_micros` is archived. Returns early if
    /// the node does not archive or an upload has failed, and after `timeout` at the latest.
    pub(crate) async fn catch_up(
        &self,
        context: &BackupContext,
        until_micros: i64,
        timeout: Duration,
    ) {
        if !self.is_running.load(Ordering::SeqCst) {
            return;
        }
        let runtime = context.tasks.runtime();
        let has_ended = || {
            let archived_micros = self.archived_micros.load(Ordering::SeqCst);
            archived_micros >= until_micros && !is_in_future(context, archived_micros)
                || self.is_failing.load(Ordering::SeqCst)
        };
        let archive = async {
            while !has_ended() {
                let early_micros = until_micros.saturating_sub(context.clock.wall_micros());
                if early_micros > 0 {
                    runtime.sleep(Duration::from_micros(early_micros.unsigned_abs())).await;
                    continue;
                }
                self.is_round_requested.store(true, Ordering::SeqCst);
                self.changed.notify_all();
                self.changed.wait_until(has_ended).await;
            }
        };
        runtime.timeout(timeout, Box::pin(archive)).await;
    }

    /// Returns whether a backup that starts now can have a window, as far as this node can tell.
    pub(crate) fn is_warm(&self, context: &BackupContext) -> bool {
        let age_micros = context.clock.wall_micros().saturating_sub(self.first_point.micros);
        !context.engine.is_archiving()
            || is_in_future(context, self.first_point.micros)
            || age_micros >= lookback_micros(micros((context.write_timeout)()))
    }

    /// Keeps the lag metric current, and notices a jump of the clock that ends between two rounds.
    /// Both continue while an upload hangs. Blocks on disk I/O.
    pub(crate) async fn watch_clock(&self, context: &BackupContext) {
        let mut now = context.clock.wall_micros();
        while context.tasks.sleep(POLL_INTERVAL).await.is_ok() {
            let previous = std::mem::replace(&mut now, context.clock.wall_micros());
            if is_in_future(context, previous) {
                self.has_clock_gone_back.store(true, Ordering::SeqCst);
                self.save(context, None).await;
            }
            self.lag.set((now - self.archived_micros.load(Ordering::SeqCst)).max(0) / 1_000_000);
        }
    }

    /// Archives until the future is dropped. Blocks on disk I/O.
    pub(crate) async fn run(&self, context: &BackupContext) {
        self.is_running.store(true, Ordering::SeqCst);
        let point = loop {
            match load_point(&*context.disk, &context.data_dir) {
                Ok(Some(point)) => break point,
                Ok(None) => {
                    self.set_failing(true);
                    context.tasks.runtime().sleep(POLL_INTERVAL).await;
                }
                Err(BackupError::Missing(_)) => break self.first_point,
                Err(error) => {
                    tracing::warn!(%error, "starting a new commit log archive");
                    break self.first_point;
                }
            }
        };
        context.metadata.history().discard_through(point.epoch);
        let mut worker = Worker {
            archiver: self,
            context,
            cluster: cluster_tag(context.metadata.cluster_id()),
            host: context.metadata.host_id().to_string(),
            destination: Mutex::default(),
            point,
            write_timeout: Duration::ZERO,
            has_reported_loss: false,
            body_buffer: Vec::new(),
        };
        loop {
            let next_round_at = context.clock.monotonic() + context.config.archive_interval;
            self.is_round_requested.store(false, Ordering::SeqCst);
            if let Err(error) = worker.archive_round().await {
                tracing::warn!(%error, "cannot archive the commit log");
                self.set_failing(true);
            }
            worker.wait_for_round(next_round_at).await;
        }
    }

    /// Writes `point`, or else the last one, to the `ARCHIVE` file, with any gap that is due.
    async fn save(&self, context: &BackupContext, point: Option<ArchivedPoint>) {
        let mut saved = self.saved_point.lock().await;
        *saved = point.or(*saved);
        let Some(mut point) = *saved else { return };
        if self.has_clock_gone_back.load(Ordering::SeqCst) {
            point.gap_until = Some(UNTIL_NEXT_ROUND);
        }
        let bytes = object::encode(ARCHIVE_FILE, &encoding::encode(&point));
        let directory = store::directory(context, &context.data_dir);
        if let Err(error) = directory.put_all(ARCHIVE_FILE, bytes).await {
            tracing::warn!(%error, "cannot write {ARCHIVE_FILE}; a restart may leave a gap");
        }
    }

    fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::SeqCst);
        self.changed.notify_all();
    }
}

#[derive(Default)]
struct Destination {
    store: Option<Arc<dyn Store>>,
    /// The newest data key that the repository is known to have.
    published_key: Option<KeyId>,
}

struct Worker<'a> {
    archiver: &'a Archiver,
    context: &'a BackupContext,
    cluster: String,
    host: String,
    destination: Mutex<Destination>,
    point: ArchivedPoint,
    /// The longest timeout of a write during the last round.
    write_timeout: Duration,
    has_reported_loss: bool,
    /// Reused, because mapping fresh pages costs more than filling them.
    body_buffer: Vec<u8>,
}

impl Worker<'_> {
    async fn wait_for_round(&self, next_round_at: Duration) {
        let Worker { archiver, context, .. } = self;
        let is_requested = || archiver.is_round_requested.load(Ordering::SeqCst);
        let backlog_max = context.config.archive_backlog / BACKLOG_DIVISOR;
        loop {
            let remaining = next_round_at.saturating_sub(context.clock.monotonic());
            let requested = archiver.changed.wait_until(is_requested);
            context.tasks.runtime().timeout(remaining.min(POLL_INTERVAL), requested).await;
            let durable = context.engine.commit_log().durable_position();
            let backlog = durable.0.saturating_sub(self.point.position);
            if is_requested() || remaining <= POLL_INTERVAL || backlog > backlog_max {
                return;
            }
        }
    }

    async fn archive_round(&mut self) -> Result<()> {
        let context = self.context;
        let previous = self.point.last_round;
        let earliest = previous.max(self.point.micros).saturating_add(1);
        let now = context.clock.wall_micros();
        // Later rounds must not claim the time that the clock had reached.
        let was_set_back = is_in_future(context, earliest);
        let until = if was_set_back { now } else { now.max(earliest) };
        let tail = context.engine.sync_log_tail()?;
        let state = context.metadata.state();
        let mut builder = ChunkBuilder {
            schema: state.schema.clone(),
            mutations: RecordBuffer::new(
                ChunkKind::Mutations,
                std::mem::take(&mut self.body_buffer),
            ),
            proposals: RecordBuffer::new(ChunkKind::Proposals, Vec::new()),
            next_part: 0,
            gap_cause: None,
            tail_micros: context.clock.wall_micros(),
            clock_skew_max: context.clock_skew_max,
            future_write_at: None,
        };
        if self.archiver.has_clock_gone_back.swap(false, Ordering::SeqCst)
            || self.point.gap_until == Some(UNTIL_NEXT_ROUND)
            || was_set_back
        {
            self.report_gap(&"the clock has been set back");
            self.point.gap_until = Some(until);
        }
        self.point.last_round = until;
        self.archiver.save(context, Some(self.point)).await;
        self.upload_history().await;
        self.upload_timeout(until).await;

        let mut end = RoundEnd { from: self.point.micros, epoch: state.history_epoch, previous };
        if !self.has_reported_loss && (context.may_have_lost_writes)() {
            self.has_reported_loss = true;
            end.from = end.from.max(self.archiver.started_micros).min(until);
            self.report_gap(&"the node may have lost acknowledged writes before it started");
        }
        let mut next = ArchivedPoint { micros: until, ..self.point };
        while next.position != tail.0 {
            if builder.is_full() {
                self.upload_chunks(&mut builder, None).await;
            }
            let result =
                context.engine.commit_log().read(LogPosition(next.position), tail, &mut |record| {
                    for mutation in record.mutations {
                        builder.add_record(mutation);
                    }
                });
            match result {
                Ok(position) => next.position = position.0,
                // The records are still there, and none has been visited.
                Err(error) if error.kind().is_shortage() => {
                    self.archiver.set_failing(true);
                    context.tasks.runtime().sleep(POLL_INTERVAL).await;
                }
                Err(error) => {
                    self.report_gap(&error);
                    end.from = until;
                    // The position comes first, so that it precedes every record after the time.
                    next.position = context.engine.commit_log().durable_position().max(tail).0;
                    next.micros = context.clock.wall_micros().max(until);
                }
            }
            if next.position > tail.0 {
                break;
            }
        }
        if let Some(seen_at) = builder.future_write_at {
            self.report_gap(&FUTURE_WRITES);
            // The other replicas may log the write later, and their gaps must overlap this one.
            let gap_end = seen_at.min(until).saturating_add(micros((context.write_timeout)()));
            next.gap_until = next.gap_until.max(Some(gap_end));
        }
        if let Some(gap_end) = next.gap_until {
            end.from = end.from.max(gap_end.min(until));
            next.gap_until = (gap_end > until).then_some(gap_end);
        }
        if let Some(cause) = builder.gap_cause {
            self.report_gap(&cause);
            end.from = until;
        }
        self.upload_chunks(&mut builder, Some(end)).await;
        self.body_buffer = builder.mutations.body;
        self.body_buffer.shrink_to(IDLE_BUFFER_BYTES_MAX);

        self.point = next;
        self.archiver.save(context, Some(self.point)).await;
        self.archiver.archived_micros.store(until, Ordering::SeqCst);
        self.archiver.set_failing(false);
        Ok(context.engine.release_log(LogPosition(next.position))?)
    }

    /// Uploads the new events, as one object for each unbroken sequence.
    async fn upload_history(&mut self) {
        let history = self.context.metadata.history();
        let events = history.events();
        // A new feature level ends an object, so that an older release can decode that event.
        let follows = |first: &HistoryEvent, next: &HistoryEvent| {
            next.previous_epoch == first.epoch && first.required_level().is_none()
        };
        for sequence in events.chunk_by(follows) {
            let (Some(first), Some(last)) = (sequence.first(), sequence.last()) else { continue };
            let name = HistoryName {
                previous_epoch: first.previous_epoch,
                last_epoch: last.epoch,
                last_micros: last.wall_micros,
            };
            let key = name.key(&self.cluster);
            self.upload(&key, object::encode(&key, &encoding::encode(sequence)).into()).await;
            self.point.epoch = last.epoch;
            history.discard_through(last.epoch);
        }
    }

    /// Records a write timeout that has grown, because the windows trail the archive by it.
    async fn upload_timeout(&mut self, since_micros: i64) {
        let timeout = (self.context.write_timeout)();
        if timeout > self.write_timeout {
            let name = TimeoutName { since_micros, timeout_micros: micros(timeout) };
            self.upload(&name.key(&self.cluster), Bytes::new()).await;
        }
        self.write_timeout = timeout;
    }

    /// Uploads the records of `builder` as the next parts of the round, and empties it. With `end`,
    /// the last part follows once the repository has all others.
    async fn upload_chunks(&self, builder: &mut ChunkBuilder, end: Option<RoundEnd>) {
        let mut chunks = builder.mutations.chunks();
        let last = if end.is_some() { chunks.pop() } else { None };
        chunks.extend(builder.proposals.chunks());
        let mut uploads = FuturesUnordered::new();
        for chunk in chunks {
            if uploads.len() == UPLOADS_MAX {
                uploads.next().await;
            }
            uploads.push(self.upload_chunk(chunk, builder.next_part, None));
            builder.next_part += 1;
        }
        while uploads.next().await.is_some() {}
        drop(uploads);
        if end.is_some() {
            self.upload_chunk(last.unwrap_or(BufferedChunk::EMPTY), builder.next_part, end).await;
        }
        builder.mutations.clear();
        builder.proposals.clear();
    }

    async fn upload_chunk(&self, chunk: BufferedChunk<'_>, part: u64, end: Option<RoundEnd>) {
        yield_cpu();
        let until = self.point.last_round;
        let scope = chunk.scope();
        let name = ChunkName { until, part, kind: chunk.kind, oldest: chunk.oldest(), end, scope };
        let key = name.key(&self.cluster, &self.host);
        let object = object::encode_chunk(&*self.context.disk, &key, &chunk.body());
        self.upload(&key, object.into()).await;
    }

    /// Retries until the repository has the object.
    async fn upload(&self, key: &str, bytes: Bytes) {
        let attempt = || async {
            self.try_upload(key, bytes.clone())
                .await
                .inspect_err(|_| self.archiver.set_failing(true))
        };
        Backoff::up_to(RETRY_DELAY_MAX.min(self.context.config.archive_interval))
            .retry(&**self.context.tasks.runtime(), attempt, |error, retry_in| {
                tracing::warn!(?retry_in, %error, "cannot archive the commit log, retrying");
            })
            .await;
        self.archiver.bytes.add(bytes.len() as u64);
    }

    async fn try_upload(&self, key: &str, bytes: Bytes) -> Result<()> {
        let store = self.prepare_store().await?;
        #[cfg(feature = "fault-injection")]
        if !ARCHIVE_LATENCY.get().is_zero() {
            self.context.tasks.runtime().sleep(ARCHIVE_LATENCY.get()).await;
        }
        store.put(key, bytes.len() as u64, Box::pin(stream::iter([Ok(bytes)]))).await
    }

    /// Returns the store, once it has the data keys of all objects that have been encoded.
    async fn prepare_store(&self) -> Result<Arc<dyn Store>> {
        let context = self.context;
        let mut destination = self.destination.lock().await;
        let store = match &mut destination.store {
            Some(store) => store.clone(),
            unopened => {
                let store = store::open_background(context)?;
                unopened.insert(store.into()).clone()
            }
        };
        let data_key = active_key(&*context.disk);
        if data_key != destination.published_key {
            crate::keys::publish(&*context.disk, &*store).await?;
            destination.published_key = data_key;
        }
        Ok(store)
    }

    fn report_gap(&self, cause: &dyn std::fmt::Display) {
        self.archiver.gaps.increment();
        tracing::warn!(%cause, "this node's commit log archive has a gap; see `helenus backup list`");
    }
}

/// Returns whether the clock has gone back since `time`, by more than a window allows for.
fn is_in_future(context: &BackupContext, time: i64) -> bool {
    time.saturating_sub(context.clock.wall_micros()) > micros((context.write_timeout)())
}

/// Collects the records that a restore needs.
struct ChunkBuilder {
    schema: Arc<Schema>,
    mutations: RecordBuffer,
    proposals: RecordBuffer,
    /// The index of the next chunk in the round.
    next_part: u64,
    /// Set if the log has a record that cannot be archived.
    gap_cause: Option<&'static str>,
    /// Every record was logged before this time.
    tail_micros: i64,
    clock_skew_max: Duration,
    /// The last time at which a write was seen to be further ahead of the clock than that.
    future_write_at: Option<i64>,
}

impl ChunkBuilder {
    fn is_full(&self) -> bool {
        self.mutations.memory_bytes() + self.proposals.memory_bytes() >= BUFFER_BYTES_MAX
    }

    fn add_record(&mut self, bytes: &[u8]) {
        if let (Some(stamp), _) = RequestStamp::split(bytes) {
            self.add_stamped(stamp, bytes);
            return;
        }
        match MutationRef::parse(bytes) {
            Ok(mutation) if mutation.keyspace() == local_tables::KEYSPACE => {
                self.add_batch(&mutation);
                self.add_proposal(&mutation);
            }
            _ => self.gap_cause = Some(UNSTAMPED_WRITES),
        }
    }

    /// The batchlog has the parts of a batch that have not reached their replicas.
    fn add_batch(&mut self, mutation: &MutationRef<'_>) {
        let Some(batch) = batchlog::stored_by(mutation) else { return };
        for record in batch.records {
            match RequestStamp::split(record) {
                (Some(stamp), _) => self.add_stamped(stamp, record),
                (None, _) => self.gap_cause = Some(UNSTAMPED_WRITES),
            }
        }
    }

    /// The Paxos table has the parts of a transaction that have not been committed.
    fn add_proposal(&mut self, mutation: &MutationRef<'_>) {
        let Ok(stored) = logged_state(mutation) else {
            self.gap_cause = Some("the log has Paxos state that cannot be decoded");
            return;
        };
        let Some(stored) = stored else { return };
        let Some(proposal) = stored.proposal() else { return };
        if let Some(accepted_at) = stored.accepted_early_at
            && !proposal.mutation.is_empty()
        {
            self.check_lead(proposal.origin.0, accepted_at);
        }
        match ArchivedProposal::new(proposal) {
            Ok(Some(archived)) => self.proposals.add(archived.stamp, &archived.encode()),
            Ok(None) => {}
            Err(_) => self.gap_cause = Some("the log has a Paxos value that cannot be decoded"),
        }
    }

    fn add_stamped(&mut self, stamp: RequestStamp, bytes: &[u8]) {
        let has_derived_tables = self.schema.has_change_logs() || self.schema.has_views();
        if has_derived_tables && self.is_derived_update(bytes) {
            return;
        }
        self.check_lead(stamp.micros, self.tail_micros);
        self.mutations.add(stamp, bytes);
    }

    /// Notes a write with the time `stamp_micros` that was logged at `logged_micros` or before.
    fn check_lead(&mut self, stamp_micros: i64, logged_micros: i64) {
        if stamp_micros.saturating_sub(logged_micros) > micros(self.clock_skew_max) {
            self.future_write_at = self.future_write_at.max(Some(logged_micros));
        }
    }

    /// A restored table starts a new change log and rebuilds its views, so those are not archived.
    fn is_derived_update(&self, bytes: &[u8]) -> bool {
        let Ok(mutation) = MutationRef::parse(bytes) else { return false };
        mutation.tables().flatten().all(|update| {
            self.schema.table_by_id(update.table()).is_some_and(|table| table.is_derived())
        })
    }
}

/// Reads the `ARCHIVE` file. Returns `None` if no file descriptor is free, so that a retry is due.
fn load_point(disk: &dyn Disk, data_dir: &Path) -> Result<Option<ArchivedPoint>> {
    let path = data_dir.join(ARCHIVE_FILE);
    let location = path.display().to_string();
    let bytes = match disk.read_file(&path, FILE_BYTES_MAX) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if is_descriptor_shortage(&error) => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(BackupError::Missing(location));
        }
        Err(error) => return Err(BackupError::store("read", location, error)),
    };
    let body = object::decode(None, ARCHIVE_FILE, &bytes, &location)?;
    encoding::decode(&body).map(Some).map_err(|error| BackupError::corrupt(location, error))
}

#[cfg(test)]
mod tests {
    use helenus_platform::disk::FaultyDisk;

    use super::*;

    #[test]
    fn descriptor_shortage_does_not_discard_the_archived_point() {
        let disk = FaultyDisk::new(1);
        let dir = Path::new("/");
        assert!(matches!(load_point(&disk, dir), Err(BackupError::Missing(_))));
        let point =
            ArchivedPoint { position: 7, micros: 1, epoch: 2, last_round: 3, gap_until: None };
        let bytes = object::encode(ARCHIVE_FILE, &encoding::encode(&point));
        disk.create(&dir.join(ARCHIVE_FILE)).unwrap().write_all_at(0, &bytes).unwrap();
        disk.set_descriptors_exhausted(true);
        assert!(load_point(&disk, dir).unwrap().is_none());
        disk.set_descriptors_exhausted(false);
        assert_eq!(load_point(&disk, dir).unwrap().unwrap().position, 7);
    }

    #[test]
    fn chunk_body_is_pinned() {
        let mut chunk = ChunkBuilder {
            schema: Arc::new(Schema::new()),
            mutations: RecordBuffer::new(ChunkKind::Mutations, Vec::new()),
            proposals: RecordBuffer::new(ChunkKind::Proposals, Vec::new()),
            next_part: 0,
            gap_cause: None,
            tail_micros: 5,
            clock_skew_max: Duration::ZERO,
            future_write_at: None,
        };
        let stamp = RequestStamp { micros: 5, epoch: 2 };
        chunk.add_stamped(stamp, &stamp.add_to(b"mutation"));
        assert_eq!(chunk.mutations.body, b"\x12\x80\x05\0\0\0\0\0\0\0\x02mutation");
    }
}
