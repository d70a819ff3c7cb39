//! Executes modifications. Blind writes are applied immediately. Read-before-write requests run
//! under their partition locks.

mod response;

use std::sync::Arc;

use cql_lite::wire::{BatchKind, Consistency, ProtocolVersion, ResponseWriter, WriteType};
use helenus_platform::random::Random;
use helenus_storage::model::{KeyspaceId, LogPosition, MutationRef, Token};
use helenus_storage::{BlockList, Budget};

use crate::bindings::{Bindings, OwnedBindings};
use crate::execution::{Step, WaitOutcome};
use crate::guardrails::read::too_many_tombstones;
use crate::guardrails::value::ValueGuard;
use crate::restriction::slices;
use crate::run::await_replicas;
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::{Error, Result};
use helenus_coordinator::read::ReadReady;
use helenus_coordinator::{PartitionGuard, ReplicatedWrite, WriteOptions, WriteStart};
use helenus_schema::{Schema, Table};
use helenus_telemetry::Trace;

use super::batch::{check_size, warn_if_zero_gc_grace};
use super::condition::Conditions;
use super::limits::check_bytes;
use super::plan::{ModifyPlan, Target};
use super::read::{ReadProgress, ReadSet};
use super::routing::{
    cas_forwarding_target, forward_to_counter_leader, needs_remote_counter_leader,
};
use super::stored_row::StoredRow;
use super::write::{MutationSet, WriteContext};

/// A modification statement with its bound values.
#[derive(Debug, Clone)]
pub(crate) struct WriteStatement<'a> {
    /// The plan.
    pub(crate) plan: Arc<ModifyPlan>,
    /// The bound values.
    pub(crate) bindings: Bindings<'a>,
}

/// Times and consistency level shared by all statements of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteParams {
    /// The default write timestamp, in microseconds.
    pub(crate) timestamp: i64,
    /// The request time, in microseconds.
    pub(crate) now: i64,
    /// The request time in seconds, unless the client overrides it.
    pub(crate) now_seconds: i64,
    /// The requested consistency level, which is also reported in errors.
    pub(crate) consistency: Consistency,
}

/// An executing read-before-write request.
pub(crate) struct ModifyExecution {
    statements: Vec<(Arc<ModifyPlan>, OwnedBindings, KeyspaceId)>,
    batch: Option<BatchKind>,
    times: WriteParams,
    /// The metadata epoch before the first read. Data read earlier must not survive a truncation.
    epoch: u64,
    reads: ReadSet,
    guard: Option<PartitionGuard>,
    replicas: ReplicationState,
    version: ProtocolVersion,
}

/// The progress of a write to remote replicas.
enum ReplicationState {
    /// Not sent yet, or applied only locally.
    NotStarted,
    /// Awaiting acknowledgements. Holds the newest commit log position read.
    Pending(LogPosition),
    /// Enough replicas acknowledged the write, or it failed.
    Finished(Result<Option<LogPosition>>, LogPosition),
}

/// The result of starting a modification request.
pub(crate) enum WriteProgress {
    /// The mutations were applied and the response was written.
    Done(Option<LogPosition>),
    /// The mutations were sent to replicas. The response has not been written yet.
    Replicating(ReplicatedWrite),
    /// The request must read before it writes.
    NeedsRead(Box<ModifyExecution>),
    /// Nothing was executed: the request must be forwarded to this partition's replica.
    Forward(KeyspaceId, Token),
}

pub(super) fn write_context<'a>(
    environment: &'a Environment<'a>,
    times: WriteParams,
    services: &'a Services,
    guard: &'a ValueGuard<'a>,
) -> WriteContext<'a> {
    WriteContext {
        environment,
        timestamp: times.timestamp,
        conditional: false,
        now_seconds: times.now_seconds,
        timestamps: &services.timestamps,
        bytes_max: services.engine.write_bytes_max(),
        guard,
    }
}

pub(super) fn keyspace_id(schema: &Schema, table: &Table) -> Result<KeyspaceId> {
    match schema.keyspace(&table.keyspace) {
        Some(keyspace) => Ok(keyspace.id),
        None => Err(Error::invalid(format!("keyspace {} does not exist", table.keyspace))),
    }
}

/// Starts a modification request, writing immediately if it needs no reads.
pub(crate) fn begin(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    batch: Option<BatchKind>,
    times: WriteParams,
    trace: Option<&Trace>,
    writer: &mut ResponseWriter<'_>,
) -> Result<WriteProgress> {
    // Capture the epoch before any read.
    let epoch = services.metadata.epoch();
    let random: &dyn Random = &*services.random;
    let guard = ValueGuard::new(&services.guardrails);
    if let ([statement], None) = (statements, batch)
        && statement.plan.is_simple()
    {
        let environment = Environment::new(&statement.bindings, times.now, random);
        let keyspace = keyspace_id(schema, &statement.plan.table)?;
        let context = write_context(&environment, times, services, &guard);
        let mutation = statement.plan.write_simple(keyspace, &context)?;
        let options = write_options(&statement.plan, None, times, 1);
        let write = |record: &[u8]| write_now(services, &[record], epoch, options, None, trace);
        let written = mutation.as_deref().map(write).transpose()?;
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        return Ok(complete_blind_write(written, writer));
    }
    let mut reads = ReadSet::default();
    if !statements.iter().any(|statement| statement.plan.requires_read()) {
        let mut mutations = MutationSet::default();
        for statement in statements {
            let environment = Environment::new(&statement.bindings, times.now, random);
            let keyspace = keyspace_id(schema, &statement.plan.table)?;
            let context = write_context(&environment, times, services, &guard);
            statement.plan.write(keyspace, &context, &mut reads, &mut mutations)?;
        }
        let encoded = finish(services, mutations, batch, writer, &|| tables(statements))?;
        warn_if_zero_gc_grace(batch, &|| tables(statements), writer);
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let written = match (records.as_slice(), statements.first()) {
            ([], _) | (_, None) => None,
            (records, Some(first)) => {
                let options = write_options(&first.plan, batch, times, records.len());
                Some(write_now(services, records, epoch, options, None, trace)?)
            }
        };
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        return Ok(complete_blind_write(written, writer));
    }
    let conditional = statements.iter().any(|statement| statement.plan.conditions.is_some());
    let mut owned = Vec::with_capacity(statements.len());
    for statement in statements {
        let environment = Environment::new(&statement.bindings, times.now, random);
        if conditional {
            check_conditional(&statement.plan, batch.is_some())?;
        }
        if conditional || statement.plan.requires_read() {
            statement.plan.request_reads(&environment, &mut reads)?;
        }
        let keyspace = keyspace_id(schema, &statement.plan.table)?;
        owned.push((Arc::clone(&statement.plan), statement.bindings.to_owned(), keyspace));
    }
    if conditional && reads.partitions().count() > 1 {
        return Err(Error::invalid("Batch with conditions cannot span multiple partitions"));
    }
    if conditional {
        let now = times.now;
        if let Some(target) = cas_forwarding_target(services, schema, statements, now, &reads)? {
            return Ok(WriteProgress::Forward(target.0, target.1));
        }
    } else if needs_remote_counter_leader(services, schema, &reads)? {
        return forward_to_counter_leader(services, schema, statements, batch, times, writer);
    }
    if !conditional && !statements.iter().any(|statement| statement.plan.table.counter) {
        reads.read_from_replicas(read_consistency(times.consistency)?);
    }
    Ok(WriteProgress::NeedsRead(Box::new(ModifyExecution {
        statements: owned,
        batch,
        times,
        epoch,
        reads,
        guard: None,
        replicas: ReplicationState::NotStarted,
        version: writer.version(),
    })))
}

/// Returns the consistency level for a read-before-write, which is that of the write.
fn read_consistency(consistency: Consistency) -> Result<Consistency> {
    match consistency {
        Consistency::Any => {
            Err(Error::invalid("ANY ConsistencyLevel is only supported for writes"))
        }
        consistency => Ok(consistency),
    }
}

/// Checks that a conditional statement addresses a single row or the static row.
fn check_conditional(plan: &ModifyPlan, batch: bool) -> Result<()> {
    let operation = if plan.is_deletion() { "deletions" } else { "updates" };
    if plan.has_key_in() {
        return Err(Error::invalid(if batch {
            "Batch with conditions cannot span multiple partitions (you cannot use IN on the \
             partition key)"
                .to_owned()
        } else {
            format!("IN on the partition key is not supported with conditional {operation}")
        }));
    }
    if plan.has_clustering_in() {
        return Err(Error::invalid(format!(
            "IN on the clustering key columns is not supported with conditional {operation}"
        )));
    }
    Ok(())
}

pub(super) fn tables<'s>(statements: &'s [WriteStatement<'_>]) -> Vec<&'s Table> {
    statements.iter().map(|statement| &*statement.plan.table).collect()
}

/// Encodes the mutations and checks their size.
pub(super) fn finish<'t>(
    services: &Services,
    mutations: MutationSet,
    batch: Option<BatchKind>,
    writer: &mut ResponseWriter<'_>,
    tables: &dyn Fn() -> Vec<&'t Table>,
) -> Result<Vec<Vec<u8>>> {
    let partitions = mutations.len();
    let encoded = mutations.finish()?;
    if let Some(kind) = batch {
        check_size(services, kind, &encoded, partitions, &tables(), writer)?;
    }
    let bytes: usize = encoded.iter().map(Vec::len).sum();
    if bytes > services.engine.write_bytes_max() {
        return Err(oversized_error(services, &encoded, bytes, &tables()));
    }
    Ok(encoded)
}

/// Returns the error for mutations whose combined size is too large, naming the largest.
fn oversized_error(
    services: &Services,
    encoded: &[Vec<u8>],
    bytes: usize,
    tables: &[&Table],
) -> Error {
    let max = services.engine.write_bytes_max();
    let largest = encoded.iter().max_by_key(|mutation| mutation.len());
    let largest = largest.and_then(|mutation| MutationRef::parse(mutation).ok());
    let id = largest.and_then(|mutation| mutation.tables().find_map(|t| Some(t.ok()?.table())));
    let table = tables.iter().find(|table| Some(table.id) == id);
    let error = largest
        .zip(table)
        .and_then(|(mutation, table)| check_bytes(table, mutation.key().key, bytes, max).err());
    error.unwrap_or_else(|| {
        Error::invalid(format!("mutation of {bytes} bytes exceeds the maximum of {max} bytes"))
    })
}

/// Completes a blind write, responding immediately unless it awaits replicas.
pub(super) fn complete_blind_write(
    written: Option<WriteStart>,
    writer: &mut ResponseWriter<'_>,
) -> WriteProgress {
    let position = match written {
        None => None,
        Some(WriteStart::Local(position)) => Some(position),
        Some(WriteStart::Pending(write)) => return WriteProgress::Replicating(write),
    };
    writer.void();
    WriteProgress::Done(position)
}

/// Returns the options for a write of `mutations` mutations. A batch that reduces to one mutation
/// is a simple write.
fn write_options(
    plan: &ModifyPlan,
    batch: Option<BatchKind>,
    times: WriteParams,
    mutations: usize,
) -> WriteOptions {
    let kind = match batch {
        _ if plan.table.counter => WriteType::Counter,
        _ if plan.is_conditional() => WriteType::Cas,
        _ if mutations <= 1 => WriteType::Simple,
        Some(BatchKind::Logged) => WriteType::Batch,
        _ => WriteType::UnloggedBatch,
    };
    WriteOptions { consistency: times.consistency, kind, created_micros: None, deferred: true }
}

/// Submits the mutations. With `options.deferred`, the connection's task writes out the commit log
/// later. Traced writes are never deferred, because their response waits outside that task.
fn write_now(
    services: &Services,
    records: &[&[u8]],
    epoch: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
    trace: Option<&Trace>,
) -> Result<WriteStart> {
    match trace {
        None => services.coordinator.write(records, epoch, options, locks),
        Some(trace) => write_traced(services, records, epoch, options, locks, trace),
    }
}

#[cold]
fn write_traced(
    services: &Services,
    records: &[&[u8]],
    epoch: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
    trace: &Trace,
) -> Result<WriteStart> {
    let bytes: usize = records.iter().map(|record| record.len()).sum();
    let mutations = records.len();
    trace.event(format!("Appending to commitlog: {mutations} mutations, {bytes} bytes"));
    let options = WriteOptions { deferred: false, ..options };
    let written = services.coordinator.write(records, epoch, options, locks)?;
    if let WriteStart::Local(position) = &written {
        trace.event(format!("Added to memtable at log position {}", position.0));
    }
    Ok(written)
}

impl ModifyExecution {
    /// Advances the execution without blocking.
    pub(crate) fn step(
        &mut self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
        budget: &mut Budget,
        trace: Option<&Trace>,
    ) -> Result<Step> {
        match std::mem::replace(&mut self.replicas, ReplicationState::NotStarted) {
            ReplicationState::NotStarted => {}
            ReplicationState::Pending(newest_read) => {
                self.replicas = ReplicationState::Pending(newest_read);
                return Err(Error::server("write stepped while awaiting replica responses"));
            }
            ReplicationState::Finished(result, newest_read) => {
                let position = result?;
                self.respond(writer);
                return Ok(Step::Done { hold: position.or(Some(newest_read)) });
            }
        }
        if self.guard.is_none() {
            self.guard = services.locks.try_lock(self.reads.partitions());
            if self.guard.is_none() {
                let lock = services.locks.lock(self.reads.partitions());
                if let Some(trace) = trace {
                    trace.event("Waiting for the lock of a partition".to_owned());
                }
                return Ok(Step::Wait(Box::pin(async { WaitOutcome::Locked(lock.await) })));
            }
        }
        match self.reads.step(services, self.times.now_seconds, budget)? {
            ReadProgress::Yield => Ok(Step::Yield),
            ReadProgress::TombstoneLimit => {
                Err(too_many_tombstones(services, self.times.consistency))
            }
            ReadProgress::NeedsBlocks(blocks) => Ok(Step::NeedsBlocks(blocks)),
            ReadProgress::Wait(responses) => {
                Ok(Step::Wait(Box::pin(async { WaitOutcome::Arrived(responses.await) })))
            }
            ReadProgress::Complete => {
                let step = self.write(services, writer, trace)?;
                // Release the locks if no write took them over.
                self.guard = None;
                Ok(step)
            }
        }
    }

    /// Stores the acquired partition locks.
    pub(crate) fn on_locked(&mut self, guard: PartitionGuard) {
        self.guard = Some(guard);
    }

    /// Passes replica responses to the current read.
    pub(crate) fn on_read_responses(&mut self, on_read_responses: ReadReady) {
        self.reads.on_responses(on_read_responses);
    }

    /// Records the result of the replicated write.
    pub(crate) fn on_written(&mut self, result: Result<Option<LogPosition>>) {
        if let ReplicationState::Pending(newest_read) = self.replicas {
            self.replicas = ReplicationState::Finished(result, newest_read);
        }
    }

    /// Fetches blocks for the current read. Blocks on disk I/O.
    pub(crate) fn fetch(&mut self, services: &Services, blocks: BlockList) -> Result<()> {
        self.reads.fetch(services, blocks)
    }

    fn write(
        &mut self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
        trace: Option<&Trace>,
    ) -> Result<Step> {
        let conditional = self.statements.iter().any(|(plan, ..)| plan.conditions.is_some());
        if conditional && !self.conditions_satisfied(services)? {
            if let Some(trace) = trace {
                trace.event("CAS precondition does not match current values");
            }
            self.respond_not_applied(services, writer)?;
            return Ok(Step::Done { hold: Some(self.reads.newest_position()) });
        }
        if conditional {
            // Assign the timestamp under the locks, so that a later conditional write always has a
            // larger one. Client timestamps apply only to unconditional writes.
            self.times.timestamp = services.timestamps.next();
        }
        let random: &dyn Random = &*services.random;
        let guard = ValueGuard::new(&services.guardrails);
        let mut mutations = MutationSet::default();
        for (plan, bindings, keyspace) in &self.statements {
            let bindings = bindings.borrow();
            let environment = Environment::new(&bindings, self.times.now, random);
            let context = write_context(&environment, self.times, services, &guard);
            let context = WriteContext { conditional, ..context };
            plan.write(*keyspace, &context, &mut self.reads, &mut mutations)?;
        }
        mutations.write_counters(&self.reads, services.counter_id.get(), self.times.timestamp)?;
        let tables = || self.statements.iter().map(|(plan, ..)| &*plan.table).collect();
        let encoded = finish(services, mutations, self.batch, writer, &tables)?;
        if !conditional {
            warn_if_zero_gc_grace(self.batch, &tables, writer);
        }
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let newest_read = self.reads.newest_position();
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        let Some((first, ..)) = self.statements.first().filter(|_| !records.is_empty()) else {
            self.respond(writer);
            return Ok(Step::Done { hold: Some(newest_read) });
        };
        // Not deferred: this may run on a thread that does not write out deferred records.
        let mut options = write_options(first, self.batch, self.times, records.len());
        options.deferred = false;
        if conditional {
            options.kind = WriteType::Cas;
        }
        match write_now(services, &records, self.epoch, options, self.guard.take(), trace)? {
            WriteStart::Local(position) => {
                self.respond(writer);
                Ok(Step::Done { hold: Some(position) })
            }
            WriteStart::Pending(write) => {
                self.replicas = ReplicationState::Pending(newest_read);
                Ok(Step::Wait(await_replicas(write)))
            }
        }
    }

    /// Writes the response to a successful write.
    fn respond(&self, writer: &mut ResponseWriter<'_>) {
        if self.statements.iter().any(|(plan, ..)| plan.conditions.is_some()) {
            self.respond_applied(writer);
        } else {
            writer.void();
        }
    }

    fn conditions_satisfied(&self, services: &Services) -> Result<bool> {
        let random: &dyn Random = &*services.random;
        let mut seen = super::batch::RowConditions::default();
        let mut all_satisfied = true;
        for (plan, bindings, _) in &self.statements {
            let bindings = bindings.borrow();
            let environment = Environment::new(&bindings, self.times.now, random);
            let Some(key) = plan.keys(&environment)?.pop() else { continue };
            let position = plan.positions(&environment)?.pop();
            seen.add(position.as_deref(), &plan.conditions)?;
            if let Target::Range(parts) = &plan.target {
                // Invalid bounds are an error even if the batch is not applied.
                slices(parts, &plan.table.clustering, &environment)?;
            }
            let row = StoredRow::new(&plan.table, &self.reads, &key, position.as_deref())?;
            let satisfied = match &plan.conditions {
                Conditions::None => true,
                Conditions::Exists => row.exists,
                Conditions::NotExists => !row.exists,
                Conditions::Columns(conditions) => {
                    let mut satisfied = true;
                    for condition in conditions {
                        let value = row.value(condition.column);
                        satisfied &= condition.is_satisfied_by(value, &environment)?;
                    }
                    satisfied
                }
            };
            all_satisfied &= satisfied;
        }
        Ok(all_satisfied)
    }
}
