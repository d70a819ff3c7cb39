//! The source of a stream: serves the chunks of exported SSTables, in sequence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_internode::{Caller, Direction, Encoded, Failure, Responder, Served};
use helenus_jobs::activity::{ActivityGuard, ActivityState};
use helenus_platform::io_budget::Work;
use helenus_platform::signal::{any_notified, wait_for};
use helenus_replica::{Outdated, ReplicaError, failure};
use helenus_storage::model::{SsTableId, TableId, Token};
use helenus_storage::{ErrorKind, ExportMode, RangeExport, TableSpan};

use super::message::{
    ChunkBuilder, EstimateRequest, Estimates, Purpose, RequestKind, SessionOptions, SessionStatus,
    StreamChunk, StreamRequest, WINDOW,
};
use super::{StreamReport, StreamService};

/// Each session holds its memtables, a block of each overlapping SSTable and a window of chunks.
const SESSIONS_MAX: usize = 32;
/// Time without a request after which a session is discarded.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The sender does not replicate the requested spans, or still holds stale data in them.
const NOT_A_SOURCE: u16 = Failure::FIRST_VERB_CODE + 20;
/// The session has ended or expired.
pub(super) const UNKNOWN_SESSION: u16 = Failure::FIRST_VERB_CODE + 21;

/// The receiver, and the id that it chose for the first file.
pub(super) type SessionId = (HostId, SsTableId);
type EncodedChunk = Encoded<StreamChunk<'static>>;

pub(super) struct SessionSlot {
    next_sequence: u64,
    /// Absent while a request is producing a chunk.
    session: Option<Box<Session>>,
    /// Monotonic time of the last chunk.
    last_used: Duration,
}

struct Session {
    options: SessionOptions,
    /// The ring epoch at which the export started.
    ring_epoch: u64,
    export: RangeExport,
    report: ActivityGuard<StreamReport>,
}

/// A request's exclusive use of a session. Dropping it ends the session, since a lost chunk cannot
/// be produced again.
struct Turn {
    sender: Arc<StreamService>,
    id: SessionId,
    keeps_session: bool,
}

impl Turn {
    /// Hands the session to the request for the next chunk.
    fn pass(mut self, session: Box<Session>) {
        if let Some(slot) = self.sender.sessions.lock().get_mut(&self.id) {
            let next_sequence = slot.next_sequence + 1;
            let last_used = self.sender.now();
            *slot = SessionSlot { next_sequence, session: Some(session), last_used };
        }
        self.keeps_session = true;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.keeps_session {
            self.sender.sessions.lock().remove(&self.id);
        }
        self.sender.sessions_changed.notify_all();
    }
}

impl StreamService {
    fn now(&self) -> Duration {
        self.context.clock.monotonic()
    }

    pub(super) fn serve(
        self: &Arc<Self>,
        request: StreamRequest,
        caller: &Caller<'_>,
        responder: Responder<'_, '_, EncodedChunk>,
    ) -> Served {
        let id = (caller.peer.host_id, request.file);
        let timeout = caller.deadline.saturating_sub(self.now());
        let sender = self.clone();
        match request.kind {
            RequestKind::Open(options) => {
                // Reserve at once, so that a `Close` that follows finds the session.
                let turn = self.reserve(id);
                self.defer(responder, timeout, async move {
                    let turn = turn?;
                    let session = sender.open(id, options, timeout / 2).await?;
                    sender.next_chunk(turn, session).await
                })
            }
            RequestKind::Next(sequence) => self.defer(responder, timeout, async move {
                let (turn, session) = sender.wait_for_turn(id, sequence).await?;
                sender.next_chunk(turn, session).await
            }),
            RequestKind::Close => {
                self.sessions.lock().remove(&id);
                self.sessions_changed.notify_all();
                responder.no_response()
            }
            RequestKind::Corrupt(table) => {
                // Verification finds the file, unless it was damaged on its way, and starts its recovery.
                if self.engine().integrity().verify(table).is_ok() {
                    tracing::warn!(peer = %id.0, "a streamed file was corrupt, verifying its table");
                }
                responder.no_response()
            }
        }
    }

    /// A table is omitted only if a session would have succeeded without sending any data.
    pub(super) async fn serve_estimate(
        self: Arc<Self>,
        request: EstimateRequest,
        deadline: Duration,
    ) -> Result<Estimates, Failure> {
        let EstimateRequest { epoch, keyspace, tokens } = request;
        let spans =
            Vec::from_iter(tokens.iter().map(|(first, last)| TableSpan::tokens(*first, *last)));
        TableSpan::validate(&spans).map_err(ReplicaError::Read)?;
        self.context.replica.catch_up(epoch, deadline.saturating_sub(self.now()) / 2).await?;
        let state = self.context.metadata().state();
        let keyspace = state.schema.keyspaces().values().find(|other| other.id == keyspace);
        let tables = keyspace.into_iter().flat_map(|keyspace| keyspace.stored_tables());
        let tables: Vec<TableId> = tables.map(|table| table.id).collect();
        let Some(&any_table) = tables.first() else { return Ok(Estimates::default()) };
        let engine = self.engine().clone();
        let estimate = move || {
            let mut estimates = Estimates::default();
            for table in tables {
                match engine.estimate_export(table, &tokens) {
                    Ok(0) => {}
                    Ok(bytes) => estimates.tables.push((table, bytes)),
                    // The table has just been dropped.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(estimates)
        };
        let estimates = self.read(estimate).await?;
        if !self.check_source(any_table, &spans, Purpose::Repair)? {
            return Err(Failure::new(NOT_A_SOURCE, "the source is only a pending replica"));
        }
        self.check_ring_unchanged(state.ring_epoch)?;
        Ok(estimates)
    }

    fn check_ring_unchanged(&self, placement_epoch: u64) -> Result<(), ReplicaError> {
        let ring_epoch = self.context.metadata().ring_epoch();
        if ring_epoch != placement_epoch {
            return Err(Outdated::Placement { placement_epoch, fence_epoch: ring_epoch }.into());
        }
        Ok(())
    }

    fn defer(
        &self,
        responder: Responder<'_, '_, EncodedChunk>,
        timeout: Duration,
        chunk: impl Future<Output = Result<EncodedChunk, Failure>> + Send + 'static,
    ) -> Served {
        let tasks = self.context.tasks.clone();
        responder.defer(async move {
            match tasks.unless_stopped(tasks.runtime().timeout(timeout, chunk)).await {
                Ok(Some(result)) => result,
                Ok(None) => Err(Failure::new(UNKNOWN_SESSION, "the stream session timed out")),
                Err(_) => Err(Failure::new(failure::STOPPING, "this node is stopping")),
            }
        })
    }

    fn reserve(self: &Arc<Self>, id: SessionId) -> Result<Turn, Failure> {
        let mut sessions = self.sessions.lock();
        if sessions.contains_key(&id) {
            return Err(ReplicaError::malformed("stream request", "duplicate session").into());
        }
        if sessions.len() >= SESSIONS_MAX {
            let message = format!("the source is already serving {SESSIONS_MAX} stream sessions");
            return Err(Failure::new(failure::OVERLOADED, message));
        }
        sessions.insert(id, SessionSlot { next_sequence: 0, session: None, last_used: self.now() });
        Ok(Turn { sender: self.clone(), id, keeps_session: false })
    }

    async fn open(
        &self,
        (peer, file): SessionId,
        options: SessionOptions,
        catch_up_timeout: Duration,
    ) -> Result<Box<Session>, Failure> {
        let replica = &self.context.replica;
        replica.catch_up(options.epoch, catch_up_timeout).await?;
        let ring_epoch = self.context.metadata().ring_epoch();
        let SessionOptions { table, ref spans, file_bytes, .. } = options;
        if !self.check_source(table, spans, options.purpose)? {
            // A pending replica may still hold stale data from an earlier ownership.
            let engine = replica.engine().clone();
            if self.read(move || engine.has_pending_cleanup(table)).await? {
                let message = "the source is still cleaning up ranges that it has regained";
                return Err(Failure::new(NOT_A_SOURCE, message));
            }
        }
        let engine = replica.engine().clone();
        let mode = match options.purpose {
            Purpose::RangeMovement => ExportMode::RangeMovement,
            Purpose::Repair | Purpose::RecordedRepair => ExportMode::Repair,
        };
        let spans = spans.clone();
        let export =
            self.read(move || engine.export(table, &spans, mode, file, file_bytes)).await?;
        let report = self.start_report(peer, options.purpose, Direction::Outbound);
        Ok(Box::new(Session { options, ring_epoch, export, report }))
    }

    /// Checks that this node may serve the session. Returns whether it is a natural replica of all
    /// spans.
    fn check_source(
        &self,
        table: TableId,
        spans: &[TableSpan],
        purpose: Purpose,
    ) -> Result<bool, Failure> {
        let state = self.context.metadata().state();
        let unknown_table = || Failure::new(failure::UNKNOWN_TABLE, "the table does not exist");
        let table = state.schema.table_by_id(table).ok_or_else(unknown_table)?;
        let keyspace = state.schema.keyspace(&table.keyspace).ok_or_else(unknown_table)?;
        let placement =
            self.context.locator.placement(&state, keyspace.id).map_err(|_| unknown_table())?;
        let local_index = placement.local_index();
        let end_tokens = Vec::from_iter(placement.end_tokens());
        let is_repair = purpose != Purpose::RangeMovement;
        let incomplete = self.engine().integrity().incomplete_ranges(table.id);
        let mut is_natural = true;
        for (Token(first), Token(last)) in spans.iter().filter_map(TableSpan::token_range) {
            let reject = |code, reason: &str| {
                let name = table.qualified_name();
                let epoch = state.epoch;
                let message = format!(
                    "the source {reason} tokens {first} to {last} of {name} at epoch {epoch}"
                );
                Err(Failure::new(code, message))
            };
            let ends = &end_tokens[end_tokens.partition_point(|end| *end < first)..];
            for token in ends.iter().copied().take_while(|end| *end < last).chain([last]) {
                let replicas = placement.replicas(token);
                if !local_index.is_some_and(|index| replicas.natural.contains(&index)) {
                    is_natural = false;
                    if !(is_repair && local_index.is_some_and(|i| replicas.pending.contains(&i))) {
                        return reject(NOT_A_SOURCE, "does not replicate all of");
                    }
                }
            }
            if !is_repair && incomplete.overlaps((Token(first), Token(last))) {
                return reject(failure::INCOMPLETE, "lost data to corruption and awaits repair in");
            }
        }
        Ok(is_natural)
    }

    async fn wait_for_turn(
        self: &Arc<Self>,
        id: SessionId,
        sequence: u64,
    ) -> Result<(Turn, Box<Session>), Failure> {
        let take_turn = || {
            let mut sessions = self.sessions.lock();
            let is_in_window = |slot: &&mut SessionSlot| {
                sequence.checked_sub(slot.next_sequence).is_some_and(|n| n < WINDOW as u64)
            };
            let Some(slot) = sessions.get_mut(&id).filter(is_in_window) else {
                return Some(Err(Failure::new(UNKNOWN_SESSION, "the stream session has ended")));
            };
            let session = slot.session.take_if(|_| slot.next_sequence == sequence)?;
            Some(Ok((Turn { sender: self.clone(), id, keeps_session: false }, session)))
        };
        wait_for([&self.sessions_changed], take_turn).await
    }

    async fn next_chunk(
        &self,
        turn: Turn,
        mut session: Box<Session>,
    ) -> Result<EncodedChunk, Failure> {
        let budget = self.engine().io_budget();
        let started_at = self.now();
        let mut bytes_max = session.options.chunk_bytes;
        if !session.options.has_fixed_rate {
            bytes_max = budget.step_bytes().min(bytes_max as u64) as usize;
        }
        let read_chunk = move || {
            let (data, file_end) = session.export.next_chunk(bytes_max)?;
            let response = ChunkBuilder::new(data, file_end);
            let bytes = data.len() as u64;
            session.report.update(|report| report.add_chunk(bytes, file_end.is_some()));
            Ok((session, response, bytes))
        };
        let (session, response, bytes) = self.read(read_chunk).await?;
        self.record_sent(turn.id.0, bytes);
        if session.options.has_fixed_rate {
            budget.charge(Work::Streaming, started_at, bytes);
        } else {
            budget.pace(&*self.runtime, Work::Streaming, started_at, bytes).await;
        }
        if !session.export.is_finished() {
            turn.pass(session);
            return Ok(response.finish(&SessionStatus::More));
        }
        // After a ring change or a quarantine, the scan may have missed removed data.
        self.check_ring_unchanged(session.ring_epoch)?;
        let options = &session.options;
        self.check_source(options.table, &options.spans, options.purpose)?;
        // The receiver must not keep a write, above all a counter shard, that this node could lose.
        let replica = &self.context.replica;
        replica.wait_until_logged(session.export.newest_log_position()).await?;
        session.report.finish(ActivityState::Succeeded, None);
        let resume_from = session.export.resume_from().cloned();
        Ok(response.finish(&resume_from.map_or(SessionStatus::Complete, SessionStatus::Split)))
    }

    /// Runs `job` on a worker.
    async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> helenus_storage::Result<T> + Send + 'static,
    ) -> Result<T, ReplicaError> {
        self.workers.run(job).await.map_err(ReplicaError::Pool)?.map_err(ReplicaError::Read)
    }

    /// Discards the sessions of receivers that have failed. Returns once the node is stopping.
    pub async fn run(self: Arc<Self>) {
        loop {
            let changed = any_notified([&self.sessions_changed]);
            let now = self.now();
            // A session that is in use, or starts later, cannot expire before a whole timeout.
            let last_use =
                |slot: &SessionSlot| slot.session.as_ref().map_or(now, |_| slot.last_used);
            let oldest_use = self.sessions.lock().values().map(last_use).min();
            let waited = match oldest_use {
                None => self.context.tasks.wait(changed, None).await,
                Some(used_at) => {
                    self.context.tasks.sleep((used_at + IDLE_TIMEOUT).saturating_sub(now)).await
                }
            };
            if waited.is_err() {
                return self.sessions.lock().clear();
            }
            if oldest_use.is_some() {
                let now = self.now();
                self.sessions.lock().retain(|_, slot| {
                    slot.session.is_none() || now < slot.last_used + IDLE_TIMEOUT
                });
                self.sessions_changed.notify_all();
            }
        }
    }

    fn record_sent(&self, peer: HostId, bytes: u64) {
        self.bytes_sent.add(bytes);
        let ring_epoch = self.context.metadata().ring_epoch();
        let mut by_peer = self.bytes_by_peer.lock();
        if by_peer.0 < ring_epoch {
            *by_peer = (ring_epoch, BTreeMap::new());
        }
        *by_peer.1.entry(peer).or_default() += bytes;
    }

    /// Returns the bytes sent to each peer since the last ring change, including retries.
    pub fn bytes_sent_by_peer(&self) -> Vec<(HostId, u64)> {
        let ring_epoch = self.context.metadata().ring_epoch();
        let by_peer = self.bytes_by_peer.lock();
        let entries = by_peer.1.iter().filter(|_| by_peer.0 == ring_epoch);
        entries.map(|(peer, bytes)| (*peer, *bytes)).collect()
    }
}
