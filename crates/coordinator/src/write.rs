//! A client's write on its replicas.
//!
//! What is on this node alone goes straight into its engine. Everything else is sent to all
//! replicas at once, and answered when the level is fulfilled; replicas that are away, or do not
//! acknowledge in time, get a hint. One [`Operation`] takes all acknowledgements of a request: no
//! task and no timer is made for it, since internode reports a request that is too late.

mod across;
mod memory;
mod operation;
mod place;

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, Progress, WriteType};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{LogPosition, MutationRef};
use helenus_storage::{ErrorKind as StorageErrorKind, Write};

use super::batch_log;
use super::hints::Hints;
use super::locks::PartitionGuard;
use super::mutation_message::{self, MutationMessage};
use super::placement::{NodeNumber, Placement, Replicas};
use super::requests::{Coordinator, Peers};
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
#[cfg(feature = "fault-injection")]
use helenus_common::fault_injection::InjectedFault;
use helenus_internode::{Request, Responses, Verb};

use across::Across;
pub(super) use across::LateForwarders;
pub use memory::WaitingWrites;
use operation::{Operation, Outcome, Part, PartState, Parts, tag};
use place::Placed;

/// How long a write waits for this node to learn of a change of the ring.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a write is placed anew because the ring has changed.
pub(super) const TRIES: u32 = 3;

/// How a write is asked for.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions {
    /// The level.
    pub consistency: Consistency,
    /// What errors call it.
    pub kind: WriteType,
    /// When it was made, microseconds since the epoch, if that was not now: its hints are as old.
    pub made_micros: Option<i64>,
    /// The caller ends a turn with others after this: it writes out the log (`Engine::write_out`), if
    /// the write is on this node alone, and otherwise calls [`Coordinator::end_turn`]. Only for what
    /// depends on nothing that was read.
    pub deferred: bool,
}

/// How a write begins.
pub enum Written {
    /// It is on this node alone; the answer may leave when the log has reached this position.
    Here(LogPosition),
    /// Replicas have been asked.
    Asked(ReplicatedWrite),
}

/// A write that waits for its replicas.
pub struct ReplicatedWrite(Waits);

enum Waits {
    Replicas(Box<Asked>),
    /// For the batch log first, or for others who do it.
    Elsewhere(BoxFuture<'static, Result<Option<LogPosition>>>),
}

/// Replicas that have been asked.
struct Asked {
    operation: Arc<Operation>,
    /// Of the part that is on this node.
    position: Option<LogPosition>,
    hints: Arc<Hints>,
    coordinator: Arc<Coordinator>,
    options: WriteOptions,
    /// What the write was placed by.
    version: u64,
    /// When it was decided on, as a metadata version.
    decided_at: u64,
    /// How often it may still be placed anew.
    tries: u32,
    /// It depends on nothing that was read before.
    is_blind: bool,
}

impl std::fmt::Debug for ReplicatedWrite {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReplicatedWrite").finish_non_exhaustive()
    }
}

impl ReplicatedWrite {
    /// One that somebody else does.
    pub(super) fn elsewhere(
        write: impl Future<Output = Result<Option<LogPosition>>> + Send + 'static,
    ) -> ReplicatedWrite {
        ReplicatedWrite(Waits::Elsewhere(Box::pin(write)))
    }

    /// Waits until the level is fulfilled or cannot be. The answer may leave when the log has
    /// reached the position, if there is one. Dropping it leaves the write under way.
    pub async fn outcome(self) -> Result<Option<LogPosition>> {
        match self.0 {
            Waits::Replicas(asked) => asked.outcome().await,
            Waits::Elsewhere(outcome) => outcome.await,
        }
    }
}

impl Asked {
    async fn outcome(mut self: Box<Self>) -> Result<Option<LogPosition>> {
        loop {
            match self.decided().await {
                #[cfg(feature = "fault-injection")]
                Outcome::Fulfilled if InjectedFault::LocalAckBeforeCommitLog.is_active() => {
                    return Ok(None);
                }
                Outcome::Fulfilled => return Ok(self.position),
                Outcome::Failed(error) => return Err(error),
                Outcome::Hinted => {
                    // The hint is all that there is of it.
                    self.hints.flushed().await?;
                    return Ok(self.position);
                }
                Outcome::Outdated => match self.again().await? {
                    Written::Here(position) => return Ok(Some(position)),
                    Written::Asked(ReplicatedWrite(Waits::Replicas(again))) => self = again,
                    Written::Asked(ReplicatedWrite(Waits::Elsewhere(outcome))) => {
                        return outcome.await;
                    }
                },
            }
        }
    }

    fn decided(&self) -> impl Future<Output = Outcome> + '_ {
        poll_fn(|context| {
            let mut parts = self.operation.parts();
            match self.operation.outcome(&parts.parts) {
                Some(outcome) => Poll::Ready(outcome),
                None => {
                    parts.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    /// Sends the write once more, by the ring as it is now.
    async fn again(&self) -> Result<Written> {
        let metadata = &self.coordinator.metadata;
        metadata.reached(self.version + 1, CATCH_UP_TIMEOUT).await;
        let (payloads, is_truncated, progress) = {
            let parts = &self.operation.parts().parts;
            let payloads: Vec<Bytes> = parts.iter().map(|part| part.payload.clone()).collect();
            let is_truncated = parts.iter().any(|part| part.is_truncated);
            (payloads, is_truncated, self.operation.progress(parts))
        };
        let kind = self.options.kind;
        if self.tries == 0 {
            let what = "the ring changes faster than the write";
            return Err(may_have_begun(what, kind, progress));
        }
        if is_truncated && !self.is_blind {
            let what = "a table was truncated while the write was under way";
            return Err(may_have_begun(what, kind, progress));
        }
        // It was under way when the truncation was decided on, or came after it.
        let decided_at = if is_truncated { metadata.version() } else { self.decided_at };
        let read = |payload| mutation_message::decode(payload).map(|m| m.mutation);
        let records: Vec<&[u8]> = payloads.iter().filter_map(|p| read(p).ok()).collect();
        // Nobody ends a turn after this.
        let options = WriteOptions { deferred: false, ..self.options };
        let write = || self.coordinator.write_to_replicas(&records, decided_at, options);
        let written = self.coordinator.when_there_is_memory(&records, kind, write).await;
        let mut written = written.map_err(|error| uncertain(error, kind, progress))?;
        if let Written::Asked(ReplicatedWrite(Waits::Replicas(again))) = &mut written {
            again.tries = self.tries - 1;
            again.is_blind = self.is_blind;
        }
        Ok(written)
    }
}

impl Coordinator {
    /// Writes mutations, each of one partition, that were decided on at a version of the metadata: what
    /// they say of tables that were truncated since is passed over. Whoever reads before it writes
    /// takes the version before it reads, and holds `locks` until this node's part is written.
    ///
    /// If there is no memory for it, it waits for a flush to free some, as long as a write may take: a
    /// client that writes faster than the disk is slowed down and not refused.
    ///
    /// # Errors
    /// Too few replicas are up: nothing was written. And those of the engine.
    pub fn write(
        self: &Arc<Self>,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
        mut locks: Option<PartitionGuard>,
    ) -> Result<Written> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::RejectWrites.is_active() {
            return Err(Error::new(ErrorKind::Bootstrapping, "injected fault"));
        }
        self.check_open()?;
        match self.write_now(records, decided_at, options, &mut locks) {
            Err(error) if error.is_overload() => {
                Ok(self.write_later(records, decided_at, options, locks))
            }
            written => written,
        }
    }

    /// Writes nothing more for clients; how long what is under way may take, the first time.
    pub(super) fn close(&self) -> Option<Duration> {
        // A logged batch waits for those who keep it, for memory, and for its replicas.
        let longest =
            (self.timeouts.write * 3).max(self.timeouts.counter_write + self.timeouts.write);
        (!self.is_closed.swap(true, Ordering::SeqCst)).then_some(longest)
    }

    /// Whether this node writes nothing more for clients.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Refuses to write once this node is about to leave the cluster.
    pub(super) fn check_open(&self) -> Result<()> {
        match self.is_closed() {
            false => Ok(()),
            // Drivers ask the next node.
            true => Err(Error::new(
                ErrorKind::Bootstrapping,
                "this node leaves the cluster, and nothing was written: ask another one",
            )),
        }
    }

    /// Writes if there is memory for it; otherwise nothing is written. Takes the locks if this node's part
    /// is written later.
    fn write_now(
        self: &Arc<Self>,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
        locks: &mut Option<PartitionGuard>,
    ) -> Result<Written> {
        let state = self.metadata.state();
        let is_logged = options.kind == WriteType::Batch && records.len() > 1;
        if self.are_here(&state, records, options.consistency)? {
            let write = self.engine.write_as_of(records, decided_at, options.deferred)?;
            let position = done(write)?;
            if self.is_current(&state) {
                return Ok(Written::Here(position));
            }
            // Somebody may have become a replica without it. From here on no error may say that nothing was
            // done.
            let (kind, progress) =
                (options.kind, self.progress_of_none(records, options.consistency));
            if kind == WriteType::Cas {
                let what = "the partition has moved to another node meanwhile";
                return Err(may_have_begun(what, kind, progress));
            }
            if is_logged {
                let write = self.write_logged(records, decided_at, options, locks.take());
                return Ok(Written::Asked(ReplicatedWrite::elsewhere(async move {
                    write.await.map_err(|error| uncertain(error, kind, progress))
                })));
            }
            let again = self.write_to_replicas(records, decided_at, options);
            return again.map_err(|error| uncertain(error, kind, progress));
        }
        if options.kind == WriteType::Cas {
            self.check_replicas(&state, records, options.consistency)?;
            // What it has read is still true only where the partition is.
            return Err(Error::invalid(
                "the partition has moved to another node meanwhile, and nothing was written: try again",
            ));
        }
        if is_logged {
            let write = self.write_logged(records, decided_at, options, locks.take());
            return Ok(Written::Asked(ReplicatedWrite::elsewhere(write)));
        }
        self.write_to_replicas(records, decided_at, options)
    }

    /// Writes a logged batch of several partitions.
    fn write_logged(
        self: &Arc<Self>,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
        locks: Option<PartitionGuard>,
    ) -> impl Future<Output = Result<Option<LogPosition>>> + Send + 'static {
        let records = records.iter().map(|record| Bytes::copy_from_slice(record)).collect();
        batch_log::write(self.clone(), records, decided_at, options, locks)
    }

    /// Whether what was placed by `state` may stand: nobody has become a replica since, who may
    /// have looked at this node's data before the write was there.
    fn is_current(&self, state: &ClusterState) -> bool {
        self.metadata.ring_version() <= state.version
    }

    /// Whether all of these are on this node alone, and that is enough for the level.
    fn are_here(
        &self,
        state: &Arc<ClusterState>,
        records: &[&[u8]],
        level: Consistency,
    ) -> Result<bool> {
        for record in records {
            let mutation = MutationRef::parse(record)?;
            let placement = self.placement(state, mutation.keyspace())?;
            if !placement.is_here(mutation.key().token) || placement.needs(level).total() > 1 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn write_to_replicas(
        self: &Arc<Self>,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
    ) -> Result<Written> {
        let state = self.metadata.state();
        let level = options.consistency;
        let mut parts = Vec::with_capacity(records.len());
        let mut placed: Vec<Arc<Replicas>> = Vec::with_capacity(records.len());
        let mut here: Vec<&[u8]> = Vec::new();
        for record in records {
            let placed_now = self.place(&state, record, level)?;
            placed_now.check_alive(level)?;
            let Placed { placement, replicas, mut alive, needs } = placed_now;
            let own = placement.own_number().filter(|own| alive.contains(own));
            // What this node has counted it must find when it counts on, even if it has lost the
            // partition since it began.
            if own.is_some() || options.kind == WriteType::Counter {
                here.push(record);
            }
            alive.retain(|number| Some(*number) != own);
            parts.push(Part {
                payload: mutation_message::encode(&MutationMessage {
                    placed_at: state.needed_version(),
                    decided_at,
                    mutation: record,
                }),
                needs,
                acked: own.into_iter().collect(),
                waiting: alive,
                failures: Vec::new(),
                hinted: false,
                is_outdated: false,
                is_truncated: false,
                state: PartState::Open,
                placement,
            });
            placed.push(replicas);
        }
        let Some(peers) = self.peers() else {
            return Err(Error::server(
                "this node was opened without a network, and the partition is on other nodes too: \
                 serve its data directory with `helenus serve`",
            ));
        };
        // First, so that a node without memory refuses before anybody else has the write.
        let position = match here.as_slice() {
            [] => None,
            here => match self.write_own_part(here, decided_at, options) {
                Ok(position) => Some(position),
                Err(error) if is_for_others(&error, options.kind, &mut parts) => None,
                Err(error) => return Err(error.into()),
            },
        };
        if !self.is_current(&state) {
            // What is written is written again, which changes nothing.
            let again = self.write_to_replicas(records, decided_at, options);
            return again.map_err(|error| match position {
                Some(_) => uncertain(error, options.kind, self.progress_of_none(records, level)),
                None => error,
            });
        }
        let operation = Arc::new(Operation {
            level,
            kind: options.kind,
            created_micros: options.made_micros.unwrap_or_else(|| self.clock.wall_micros()),
            hints: peers.hints.clone(),
            reads: peers.reads.clone(),
            progress: Mutex::new(Parts { parts, waker: None }),
        });
        self.leave_hints(&operation, &placed);
        self.send(peers, &operation, options);
        let hints = peers.hints.clone();
        let asked = Asked {
            operation,
            position,
            hints,
            coordinator: self.clone(),
            options,
            version: state.version,
            decided_at,
            tries: TRIES,
            // Who reads before it writes has given the turn away.
            is_blind: options.deferred,
        };
        Ok(Written::Asked(ReplicatedWrite(Waits::Replicas(Box::new(asked)))))
    }

    fn write_own_part(
        &self,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
    ) -> helenus_storage::Result<LogPosition> {
        let written = done(self.engine.write_as_of(records, decided_at, options.deferred)?)?;
        if options.deferred {
            self.has_deferred.store(true, Ordering::SeqCst);
        }
        Ok(written)
    }

    /// Sends what requests with [`WriteOptions::deferred`] have for other nodes and for the log on
    /// its way: once for all of a turn. Costs next to nothing if there is nothing.
    pub fn end_turn(&self) {
        if let Some(peers) = self.peers() {
            peers.internode.announce();
        }
        if self.has_deferred.load(Ordering::Relaxed)
            && self.has_deferred.swap(false, Ordering::SeqCst)
        {
            // Everything that was deferred, this turn's and others'.
            self.engine.write_out(LogPosition(u64::MAX));
        }
    }

    fn write_timeout(&self, kind: WriteType) -> Duration {
        match kind {
            WriteType::Counter => self.timeouts.counter_write,
            _ => self.timeouts.write,
        }
    }

    /// Hints for those replicas that are not even asked.
    fn leave_hints(&self, operation: &Operation, placed: &[Arc<Replicas>]) {
        let mut parts = operation.parts();
        for (part, replicas) in parts.parts.iter_mut().zip(placed) {
            for number in replicas.natural.iter().chain(&replicas.pending) {
                if !part.waiting.contains(number) && !part.acked.contains(number) {
                    operation.leave_hint(part, *number);
                }
            }
            part.decide();
        }
    }

    fn send(&self, peers: &Peers, operation: &Arc<Operation>, options: WriteOptions) {
        let internode = &peers.internode;
        let deadline = internode.deadline(self.write_timeout(options.kind));
        // A copy: answers may come before the last request has left.
        let parts = operation.parts();
        let wanted: Vec<(usize, Arc<Placement>, Vec<NodeNumber>, Bytes)> = (parts.parts.iter())
            .enumerate()
            .map(|(at, p)| (at, p.placement.clone(), p.waiting.clone(), p.payload.clone()))
            .collect();
        drop(parts);
        let across = Across {
            internode,
            random: &*self.random,
            late: &self.late_forwarders,
            operation,
            now: self.clock.monotonic(),
            deadline,
        };
        for (at, placement, mut numbers, payload) in wanted {
            let request = Request { verb: Verb::Mutation, payload, deadline, trace: None };
            for far in across::take_far(&placement, &mut numbers) {
                if far.len() == 1 || !across.send(at, &placement, &far, &request) {
                    numbers.extend(far);
                } else if !options.deferred {
                    internode.announce();
                }
            }
            for number in numbers {
                let Some(node) = placement.node(number) else { continue };
                let request = request.clone();
                let Some(tag) = tag(at, number) else { continue };
                let to: Arc<dyn Responses> = operation.clone();
                let sent = match options.deferred {
                    true => internode.request_deferred(&node.target, request, to, tag),
                    false => internode.request_with(&node.target, request, to, tag),
                };
                if let Err(error) = sent {
                    operation.respond(tag, Err(error));
                }
            }
        }
    }
}

/// An error of a write that was tried before, and had come so far: nobody may say any more that nothing was
/// done.
fn begun(error: Error, write_type: WriteType, progress: Progress) -> Error {
    if !matches!(*error.kind, ErrorKind::Unavailable { .. }) {
        return error;
    }
    let kind = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
    let what = "and the write had begun when the ring changed: it may take effect";
    Error::new(kind, format!("{}, {what}", error.message))
}

/// As `begun`, also of an overload, which would have the client write once more: what adds to something
/// would be added twice.
pub(super) fn uncertain(error: Error, kind: WriteType, progress: Progress) -> Error {
    match error.is_overload() {
        true => may_have_begun("there is no memory for it until a flush has ended", kind, progress),
        false => begun(error, kind, progress),
    }
}

/// A write of which some replicas may have a part, and that is not tried again here.
pub(super) fn may_have_begun(why: &str, write_type: WriteType, progress: Progress) -> Error {
    let kind = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
    Error::new(kind, format!("the write had begun, and may take effect: {why}"))
}

/// Whether a write goes on without this node's part, which its engine has refused: if the disk is full
/// and the other replicas are enough, this node is as one of theirs that has failed, and clients need
/// not look for another coordinator.
fn is_for_others(error: &helenus_storage::Error, kind: WriteType, parts: &mut [Part]) -> bool {
    // What this node has counted nobody else has.
    let may_be = error.kind() == StorageErrorKind::DiskFull && kind != WriteType::Counter;
    let are_enough = |part: &Part| part.placement.are_enough(&part.needs, &part.waiting);
    if !may_be || !parts.iter().all(are_enough) {
        return false;
    }
    parts.iter_mut().for_each(Part::without_own);
    true
}

/// The position that an answer is held back for.
fn done(write: Write) -> helenus_storage::Result<LogPosition> {
    match write {
        Write::Done { position, .. } => Ok(position),
        Write::Full => Err(helenus_storage::Error::new(
            StorageErrorKind::Full,
            "memory for writes is exhausted until a flush has ended; try again later",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_that_a_write_which_had_begun_was_not_done() {
        let consistency = Consistency::Quorum;
        let progress = Progress { consistency, received: 1, block_for: 3 };
        let unavailable = ErrorKind::Unavailable { consistency, required: 2, alive: 1 };
        let kind = WriteType::Counter;
        let timeout =
            ErrorKind::WriteTimeout { progress, write_type: WriteType::Counter, contentions: None };
        assert_eq!(*begun(Error::new(unavailable, "few"), kind, progress).kind, timeout);
        assert_eq!(*uncertain(Error::overloaded("full"), kind, progress).kind, timeout);
        // What says something else is passed on.
        assert_eq!(*begun(Error::overloaded("full"), kind, progress).kind, ErrorKind::Overloaded);
        assert_eq!(*uncertain(Error::invalid("wrong"), kind, progress).kind, ErrorKind::Invalid);
    }
}
