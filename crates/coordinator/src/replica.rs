//! What a node does as a replica for the coordinators of others: takes their mutations.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_storage::model::{LogPosition, MutationRef};
use helenus_storage::{Engine, ErrorKind, Write};

use super::counters::CounterLeader;
use super::hints::Hints;
use super::mutation_message::{self, MutationMessage};
use super::replica_read::ReplicaReader;
use super::write::WaitingWrites;
use super::{batch_log, failure};
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
#[cfg(feature = "fault-injection")]
use helenus_common::fault_injection::InjectedFault;
use helenus_internode::{Answer, Failure, Incoming, Received, ReplyWriter, Verb};

/// A node as a replica: all that other coordinators ask of it.
#[derive(Debug)]
pub struct Replica {
    /// Takes mutations.
    pub writes: ReplicaWrites,
    /// Answers reads.
    pub reads: ReplicaReader,
    /// Leads updates of counters.
    pub counters: Arc<CounterLeader>,
    /// Keeps the hints of nodes that leave, and those for nodes whose disk is full.
    pub hints: Arc<Hints>,
}

impl Replica {
    /// Handles one message, on its connection's task.
    pub fn receive(&self, message: &Incoming, reply: &mut ReplyWriter<'_>) -> Received {
        match message.verb {
            Verb::Mutation | Verb::HintedMutation => self.writes.receive(message, reply),
            Verb::Read | Verb::Copy => self.reads.receive(message, reply),
            Verb::Count => self.counters.receive(message),
            Verb::BatchStore => self.writes.store_batch(message, reply),
            Verb::BatchRemove => self.writes.remove_batch(message),
            Verb::HintStore => self.hints.receive(&message.payload, reply),
            verb => {
                let text = format!("this node does not serve {verb:?}");
                reply.fail(&Failure::new(Failure::UNKNOWN_VERB, text));
                Received::NOW
            }
        }
    }
}

/// Takes mutations for this node.
pub struct ReplicaWrites {
    /// Where mutations go.
    pub engine: Engine,
    /// What they were planned at.
    pub metadata: Arc<Metadata>,
    /// Deadlines are on its monotonic time.
    pub clock: Arc<dyn Clock>,
    /// Those that there is no memory for now.
    pub waiting: Arc<WaitingWrites>,
}

/// Writes what a message brings.
type Apply = fn(&Engine, &Metadata, &[u8]) -> Result<LogPosition, Failure>;

impl std::fmt::Debug for ReplicaWrites {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ReplicaWrites")
    }
}

impl ReplicaWrites {
    /// Takes a mutation, or a hinted one. The answer is empty, and is held until the log has it.
    pub fn receive(&self, message: &Incoming, reply: &mut ReplyWriter<'_>) -> Received {
        let Ok(decoded) = mutation_message::decode(&message.payload) else {
            reply.fail(&malformed());
            return Received::NOW;
        };
        let version = decoded.placed_at;
        // A hint may be older than a truncation, and then it is to be passed over.
        let apply = if message.verb == Verb::Mutation { apply_live } else { apply };
        if self.metadata.version() < version {
            return Received::Pending(Box::pin(self.later(message.clone(), version, apply)));
        }
        self.write(message, version, apply, reply)
    }

    fn store_batch(&self, message: &Incoming, reply: &mut ReplyWriter<'_>) -> Received {
        self.write(message, 0, store_batch, reply)
    }

    fn write(
        &self,
        message: &Incoming,
        version: u64,
        apply: Apply,
        reply: &mut ReplyWriter<'_>,
    ) -> Received {
        match apply(&self.engine, &self.metadata, &message.payload) {
            #[cfg(feature = "fault-injection")]
            Ok(position) if InjectedFault::RemoteAckBeforeCommitLog.is_active() => {
                self.engine.write_out(position);
                Received::NOW
            }
            Ok(position) => Received::Answered { hold_until: Some(position.0) },
            Err(failure) if is_full(&failure) => {
                Received::Pending(Box::pin(self.later(message.clone(), version, apply)))
            }
            Err(failure) => {
                reply.fail(&failure);
                Received::NOW
            }
        }
    }

    fn remove_batch(&self, message: &Incoming) -> Received {
        let now = self.clock.wall_micros();
        if let Err(error) = batch_log::remove(&self.engine, &message.payload, now) {
            tracing::warn!(%error, "a batch that is done stays in the batch log for now");
        }
        Received::Nothing
    }

    /// A write that there is no memory for until a flush has ended, or that was planned at a version which
    /// this node has not reached: it may be of a table that is not here yet.
    fn later(
        &self,
        message: Incoming,
        version: u64,
        apply: Apply,
    ) -> impl Future<Output = Answer> + Send + 'static {
        let (engine, metadata) = (self.engine.clone(), self.metadata.clone());
        let waiting = self.waiting.clone();
        let left = message.deadline.saturating_sub(self.clock.monotonic());
        async move {
            let (bytes, until) = (message.payload.len(), message.deadline);
            let write = || apply(&engine, &metadata, &message.payload);
            let done = match catch_up(&metadata, version, left).await {
                Ok(()) => waiting.retry(bytes, until, is_full, write).await,
                Err(failure) => Err(failure),
            };
            match done {
                Ok(position) => {
                    // Nobody writes out for an answer that was written elsewhere.
                    engine.write_out(position);
                    Answer { result: Ok(bytes::Bytes::new()), hold_until: Some(position.0) }
                }
                Err(failure) => Answer { result: Err(failure), hold_until: None },
            }
        }
    }
}

/// Waits until this node has reached a version.
pub(super) async fn catch_up(
    metadata: &Metadata,
    version: u64,
    timeout: Duration,
) -> Result<(), Failure> {
    let reached = metadata.reached(version, timeout).await;
    if reached >= version {
        return Ok(());
    }
    let text = format!(
        "this node has applied the metadata up to version {reached}, and the request was planned \
         at {version}"
    );
    Err(Failure::new(failure::BEHIND, text))
}

/// The sender may not know of somebody who is to get the write: once a node has applied a change of
/// the ring, it takes nothing that was placed by the ring before. So whoever copies a range from
/// here after that finds all that was ever taken for the old owners alone.
pub(super) fn old_ring(version: u64, ring_version: u64) -> Failure {
    let text = format!("placed at version {version}, and the ring has changed at {ring_version}");
    Failure::new(failure::OLD_RING, text)
}

/// The sender has not heard of a truncation of the table.
pub(super) fn truncated(version: u64) -> Failure {
    let text = format!("a table was truncated after version {version}");
    Failure::new(failure::TRUNCATED, text)
}

fn malformed() -> Failure {
    Failure::new(failure::MALFORMED, "a mutation message that cannot be read")
}

/// Writes a mutation, unless the ring that it was placed by is an old one.
pub(super) fn apply(
    engine: &Engine,
    metadata: &Metadata,
    payload: &[u8],
) -> Result<LogPosition, Failure> {
    write(engine, metadata, &mutation_message::decode(payload).map_err(|_| malformed())?)
}

fn write(
    engine: &Engine,
    metadata: &Metadata,
    message: &MutationMessage<'_>,
) -> Result<LogPosition, Failure> {
    let check = || {
        let (placed_at, ring_version) = (message.placed_at, metadata.ring_version());
        if placed_at < ring_version { Err(old_ring(placed_at, ring_version)) } else { Ok(()) }
    };
    check()?;
    let write = |mutation: &[u8]| engine.write_as_of(&[mutation], message.decided_at, true);
    let written = write(message.mutation).or_else(|error| match error.kind() {
        // A table that was dropped here already must not cost the others their rows.
        ErrorKind::NotFound => {
            of_known_tables(engine, message.mutation).map_or(Err(error), |rest| write(&rest))
        }
        _ => Err(error),
    });
    let position = match written {
        Ok(Write::Done { position }) => position,
        Ok(Write::Full) => return Err(full()),
        Err(error) => return Err(of_engine(&error)),
    };
    // The ring may have changed meanwhile, and whoever copies the range may have passed this place
    // already. The sender writes it again, and to them.
    check().inspect_err(|_| engine.write_out(position))?;
    Ok(position)
}

/// What a mutation says of tables that the engine has, if it has any of them.
fn of_known_tables(engine: &Engine, mutation: &[u8]) -> Option<Vec<u8>> {
    let known = engine.tables();
    MutationRef::parse(mutation).ok()?.without(|table| !known.contains(&table)).ok()?
}

/// The same for what a client waits for. Whoever writes after a truncation must not be told that it is
/// written when it was passed over, because the coordinator has not heard of the truncation yet.
fn apply_live(
    engine: &Engine,
    metadata: &Metadata,
    payload: &[u8],
) -> Result<LogPosition, Failure> {
    let message = mutation_message::decode(payload).map_err(|_| malformed())?;
    let position = write(engine, metadata, &message)?;
    if message.decided_at < metadata.version()
        && is_truncated(&metadata.state(), message.mutation, message.decided_at)
    {
        engine.write_out(position);
        return Err(truncated(message.decided_at));
    }
    Ok(position)
}

/// Whether a table that the mutation is about was truncated after a version.
fn is_truncated(state: &ClusterState, mutation: &[u8], after: u64) -> bool {
    let Ok(mutation) = MutationRef::parse(mutation) else { return false };
    mutation.tables().flatten().any(|update| state.truncated_at(update.table()) > after)
}

/// Keeps a batch of another coordinator.
fn store_batch(
    engine: &Engine,
    metadata: &Metadata,
    payload: &[u8],
) -> Result<LogPosition, Failure> {
    let stored = batch_log::store(engine, payload);
    // Asked afterwards, so that whoever hands over what is here finds all that was promised.
    if batch_log::is_closed(&metadata.state(), &metadata.host_id()) {
        let text = "this node leaves the cluster and keeps no more batches for others";
        return Err(Failure::new(failure::STOPPING, text));
    }
    match stored {
        Ok(Write::Done { position }) => Ok(position),
        Ok(Write::Full) => Err(full()),
        Err(error) => Err(Failure::new(failure::ENGINE, error.message)),
    }
}

fn is_full(failure: &Failure) -> bool {
    failure.code == failure::OVERLOADED
}

fn full() -> Failure {
    let text = "memory for writes is exhausted until a flush has ended";
    Failure::new(failure::OVERLOADED, text)
}

/// A failure of the engine as a coordinator learns of it.
pub(super) fn of_engine(error: &helenus_storage::Error) -> Failure {
    let code = match error.kind() {
        ErrorKind::NotFound => failure::UNKNOWN_TABLE,
        ErrorKind::Full | ErrorKind::Overloaded => failure::OVERLOADED,
        ErrorKind::Corrupt | ErrorKind::Invalid | ErrorKind::TooLarge => failure::MALFORMED,
        ErrorKind::Closed => failure::STOPPING,
        _ => failure::ENGINE,
    };
    Failure::new(code, error.to_string())
}
