//! Runs modifications: those that only write at once, those that read first under the locks of
//! their partitions.

mod answer;

use std::sync::Arc;

use cql_lite::wire::{BatchKind, Consistency, ProtocolVersion, ResponseWriter, WriteType};
use helenus_platform::random::Random;
use helenus_storage::model::{KeyspaceId, LogPosition, MutationRef, Token};
use helenus_storage::{BlockList, Budget};

use crate::bindings::{Bindings, OwnedBindings};
use crate::execution::{Step, Waited};
use crate::guardrails::read::too_many_tombstones;
use crate::guardrails::value::ValueGuard;
use crate::restriction::slices;
use crate::run::replicated;
use crate::services::Services;
use crate::term::Environment;
use helenus_common::error::{Error, Result};
use helenus_coordinator::read::Arrived;
use helenus_coordinator::{PartitionGuard, ReplicatedWrite, WriteOptions, Written};
use helenus_schema::{Schema, Table};
use helenus_telemetry::Trace;

use super::batch::{check_size, warn_of_short_grace};
use super::condition::Conditions;
use super::limits::check_bytes;
use super::place::{count_elsewhere, decided_elsewhere, is_led_elsewhere};
use super::plan::{ModifyPlan, Target};
use super::read::{ReadOn, Reads};
use super::view::View;
use super::write::{MutationSet, WriteContext};

/// A statement of a request, with its values.
#[derive(Debug, Clone)]
pub(crate) struct WriteStatement<'a> {
    /// The plan.
    pub(crate) plan: Arc<ModifyPlan>,
    /// The values of its markers.
    pub(crate) bindings: Bindings<'a>,
}

/// What all statements of a request share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTimes {
    /// The timestamp of writes that bring none: microseconds.
    pub(crate) timestamp: i64,
    /// The moment of the request: microseconds.
    pub(crate) now: i64,
    /// The same in seconds, or what the client wants it to be.
    pub(crate) now_seconds: i64,
    /// The level that is asked for, which errors name.
    pub(crate) consistency: Consistency,
}

/// Modifications that read before they write.
pub(crate) struct ModifyExecution {
    statements: Vec<(Arc<ModifyPlan>, OwnedBindings, KeyspaceId)>,
    batch: Option<BatchKind>,
    times: WriteTimes,
    /// The metadata version before anything was read: what was read may not outlive a truncation.
    decided_at: u64,
    reads: Reads,
    guard: Option<PartitionGuard>,
    replicas: Replicas,
    version: ProtocolVersion,
}

/// How far the write has come, if it is one for several nodes.
enum Replicas {
    /// Not that far, or on this node alone.
    No,
    /// They have been asked, and the answer waits for them; with the newest position read.
    Asked(LogPosition),
    /// Enough have it, or an error.
    Answered(Result<Option<LogPosition>>, LogPosition),
}

/// How a request of modifications begins.
pub(crate) enum Begun {
    /// It is written, and so is the answer.
    Done(Option<LogPosition>),
    /// Replicas have been asked; the answer is not written.
    Asked(ReplicatedWrite),
    /// It reads first.
    Reads(Box<ModifyExecution>),
    /// Nothing is done: the node that has this partition is to be asked.
    Elsewhere(KeyspaceId, Token),
}

pub(super) fn context<'a>(
    environment: &'a Environment<'a>,
    times: WriteTimes,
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

pub(super) fn keyspace_of(schema: &Schema, table: &Table) -> Result<KeyspaceId> {
    match schema.keyspace(&table.keyspace) {
        Some(keyspace) => Ok(keyspace.id),
        None => Err(Error::invalid(format!("keyspace {} does not exist", table.keyspace))),
    }
}

/// Begins a request of modifications: writes them at once if they need no reads.
pub(crate) fn begin(
    services: &Services,
    schema: &Schema,
    statements: &[WriteStatement<'_>],
    batch: Option<BatchKind>,
    times: WriteTimes,
    trace: Option<&Trace>,
    writer: &mut ResponseWriter<'_>,
) -> Result<Begun> {
    // Before anything is read.
    let decided_at = services.metadata.version();
    let random: &dyn Random = &*services.random;
    let guard = ValueGuard::new(&services.guardrails);
    if let ([statement], None) = (statements, batch)
        && statement.plan.is_simple()
    {
        let environment = Environment::new(&statement.bindings, times.now, random);
        let keyspace = keyspace_of(schema, &statement.plan.table)?;
        let context = context(&environment, times, services, &guard);
        let mutation = statement.plan.write_simple(keyspace, &context)?;
        let options = write_options(&statement.plan, None, times, 1);
        let write = |one: &[u8]| write_now(services, &[one], decided_at, options, None, trace);
        let written = mutation.as_deref().map(write).transpose()?;
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        return Ok(begun(written, writer));
    }
    let mut reads = Reads::default();
    if !statements.iter().any(|statement| statement.plan.reads()) {
        let mut mutations = MutationSet::default();
        for statement in statements {
            let environment = Environment::new(&statement.bindings, times.now, random);
            let keyspace = keyspace_of(schema, &statement.plan.table)?;
            let context = context(&environment, times, services, &guard);
            statement.plan.write(keyspace, &context, &mut reads, &mut mutations)?;
        }
        let encoded = finish(services, mutations, batch, writer, &|| tables(statements))?;
        warn_of_short_grace(batch, &|| tables(statements), writer);
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let written = match (records.as_slice(), statements.first()) {
            ([], _) | (_, None) => None,
            (records, Some(first)) => {
                let options = write_options(&first.plan, batch, times, records.len());
                Some(write_now(services, records, decided_at, options, None, trace)?)
            }
        };
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        return Ok(begun(written, writer));
    }
    let conditional = statements.iter().any(|statement| statement.plan.conditions.is_some());
    let mut owned = Vec::with_capacity(statements.len());
    for statement in statements {
        let environment = Environment::new(&statement.bindings, times.now, random);
        if conditional {
            check_conditional(&statement.plan, batch.is_some())?;
        }
        if conditional || statement.plan.reads() {
            statement.plan.want(&environment, &mut reads)?;
        }
        let keyspace = keyspace_of(schema, &statement.plan.table)?;
        owned.push((Arc::clone(&statement.plan), statement.bindings.to_owned(), keyspace));
    }
    if conditional && reads.partitions().count() > 1 {
        return Err(Error::invalid("Batch with conditions cannot span multiple partitions"));
    }
    if conditional {
        let now = times.now;
        if let Some(place) = decided_elsewhere(services, schema, statements, now, &reads)? {
            return Ok(Begun::Elsewhere(place.0, place.1));
        }
    } else if is_led_elsewhere(services, schema, &reads)? {
        return count_elsewhere(services, schema, statements, batch, times, writer);
    }
    if !conditional && !statements.iter().any(|statement| statement.plan.table.counter) {
        reads.ask_replicas(read_level(times.consistency)?);
    }
    Ok(Begun::Reads(Box::new(ModifyExecution {
        statements: owned,
        batch,
        times,
        decided_at,
        reads,
        guard: None,
        replicas: Replicas::No,
        version: writer.version(),
    })))
}

/// The level at which a write reads what it depends on: its own.
fn read_level(level: Consistency) -> Result<Consistency> {
    match level {
        Consistency::Any => {
            Err(Error::invalid("ANY ConsistencyLevel is only supported for writes"))
        }
        level => Ok(level),
    }
}

/// Conditional statements name one row, or the static row.
fn check_conditional(plan: &ModifyPlan, batch: bool) -> Result<()> {
    let what = if plan.is_deletion() { "deletions" } else { "updates" };
    if plan.has_key_in() {
        return Err(Error::invalid(if batch {
            "Batch with conditions cannot span multiple partitions (you cannot use IN on the \
             partition key)"
                .to_owned()
        } else {
            format!("IN on the partition key is not supported with conditional {what}")
        }));
    }
    if plan.has_clustering_in() {
        return Err(Error::invalid(format!(
            "IN on the clustering key columns is not supported with conditional {what}"
        )));
    }
    Ok(())
}

pub(super) fn tables<'s>(statements: &'s [WriteStatement<'_>]) -> Vec<&'s Table> {
    statements.iter().map(|statement| &*statement.plan.table).collect()
}

/// The mutations as the engine takes them.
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
        return Err(oversized(services, &encoded, bytes, &tables()));
    }
    Ok(encoded)
}

/// The error for mutations that are too large together; names the largest.
fn oversized(services: &Services, encoded: &[Vec<u8>], bytes: usize, tables: &[&Table]) -> Error {
    let max = services.engine.write_bytes_max();
    let largest = encoded.iter().max_by_key(|mutation| mutation.len());
    let largest = largest.and_then(|mutation| MutationRef::parse(mutation).ok());
    let id = largest.and_then(|mutation| mutation.tables().find_map(|t| Some(t.ok()?.table())));
    let table = tables.iter().find(|table| Some(table.id) == id);
    let refused = largest
        .zip(table)
        .and_then(|(mutation, table)| check_bytes(table, mutation.key().key, bytes, max).err());
    refused.unwrap_or_else(|| Error::invalid(format!("a mutation of {bytes} bytes is over {max}")))
}

/// The answer of what only wrote.
pub(super) fn begun(written: Option<Written>, writer: &mut ResponseWriter<'_>) -> Begun {
    let position = match written {
        None => None,
        Some(Written::Here(position)) => Some(position),
        Some(Written::Asked(write)) => return Begun::Asked(write),
    };
    writer.void();
    Begun::Done(position)
}

/// For so many mutations: a batch that comes to one is none.
fn write_options(
    plan: &ModifyPlan,
    batch: Option<BatchKind>,
    times: WriteTimes,
    mutations: usize,
) -> WriteOptions {
    let kind = match batch {
        _ if plan.table.counter => WriteType::Counter,
        _ if plan.is_conditional() => WriteType::Cas,
        _ if mutations <= 1 => WriteType::Simple,
        Some(BatchKind::Logged) => WriteType::Batch,
        _ => WriteType::UnloggedBatch,
    };
    WriteOptions { consistency: times.consistency, kind, made_micros: None, deferred: true }
}

/// Writes what the connection's own task may leave to itself to write out. A traced write leaves
/// nothing: its answer waits elsewhere.
fn write_now(
    services: &Services,
    records: &[&[u8]],
    decided_at: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
    trace: Option<&Trace>,
) -> Result<Written> {
    match trace {
        None => services.coordinator.write(records, decided_at, options, locks),
        Some(trace) => write_traced(services, records, decided_at, options, locks, trace),
    }
}

#[cold]
fn write_traced(
    services: &Services,
    records: &[&[u8]],
    decided_at: u64,
    options: WriteOptions,
    locks: Option<PartitionGuard>,
    trace: &Trace,
) -> Result<Written> {
    let bytes: usize = records.iter().map(|record| record.len()).sum();
    let mutations = records.len();
    trace.event(format!("Appending to commitlog: {mutations} mutations, {bytes} bytes"));
    let options = WriteOptions { deferred: false, ..options };
    let written = services.coordinator.write(records, decided_at, options, locks)?;
    if let Written::Here(position) = &written {
        trace.event(format!("Added to memtable at log position {}", position.0));
    }
    Ok(written)
}

impl ModifyExecution {
    /// Goes on, without waiting.
    pub(crate) fn step(
        &mut self,
        services: &Services,
        writer: &mut ResponseWriter<'_>,
        budget: &mut Budget,
        trace: Option<&Trace>,
    ) -> Result<Step> {
        match std::mem::replace(&mut self.replicas, Replicas::No) {
            Replicas::No => {}
            Replicas::Asked(newest) => {
                self.replicas = Replicas::Asked(newest);
                return Err(Error::server("a write is stepped while it waits for its replicas"));
            }
            Replicas::Answered(done, newest) => {
                let position = done?;
                self.answer(writer);
                return Ok(Step::Done { hold: position.or(Some(newest)) });
            }
        }
        if self.guard.is_none() {
            self.guard = services.locks.try_lock(self.reads.partitions());
            if self.guard.is_none() {
                let lock = services.locks.lock(self.reads.partitions());
                if let Some(trace) = trace {
                    trace.event("Waiting for the lock of a partition".to_owned());
                }
                return Ok(Step::Wait(Box::pin(async { Waited::Locked(lock.await) })));
            }
        }
        match self.reads.step(services, self.times.now_seconds, budget)? {
            ReadOn::Yield => Ok(Step::Yield),
            ReadOn::TombstoneLimit => Err(too_many_tombstones(services, self.times.consistency)),
            ReadOn::NeedsBlocks(blocks) => Ok(Step::NeedsBlocks(blocks)),
            ReadOn::Wait(arrived) => {
                Ok(Step::Wait(Box::pin(async { Waited::Arrived(arrived.await) })))
            }
            ReadOn::Complete => {
                let step = self.write(services, writer, trace)?;
                // What was not written needs no locks any more.
                self.guard = None;
                Ok(step)
            }
        }
    }

    /// Takes the locks that were waited for.
    pub(crate) fn locked(&mut self, guard: PartitionGuard) {
        self.guard = Some(guard);
    }

    /// Takes what other nodes have answered to a read.
    pub(crate) fn arrived(&mut self, arrived: Arrived) {
        self.reads.waited(arrived);
    }

    /// Takes what became of the write on its replicas.
    pub(crate) fn written(&mut self, done: Result<Option<LogPosition>>) {
        if let Replicas::Asked(newest) = self.replicas {
            self.replicas = Replicas::Answered(done, newest);
        }
    }

    /// Fetches blocks for the read under way. Waits for the disk.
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
        if conditional && !self.conditions_hold(services)? {
            if let Some(trace) = trace {
                trace.event("CAS precondition does not match current values");
            }
            self.answer_not_applied(services, writer)?;
            return Ok(Step::Done { hold: Some(self.reads.newest()) });
        }
        if conditional {
            // Given out under the locks: of two conditional writes, the one that comes second has
            // the larger timestamp. What a client brings is for writes without conditions.
            self.times.timestamp = services.timestamps.next();
        }
        let random: &dyn Random = &*services.random;
        let guard = ValueGuard::new(&services.guardrails);
        let mut mutations = MutationSet::default();
        for (plan, bindings, keyspace) in &self.statements {
            let bindings = bindings.borrow();
            let environment = Environment::new(&bindings, self.times.now, random);
            let context = context(&environment, self.times, services, &guard);
            let context = WriteContext { conditional, ..context };
            plan.write(*keyspace, &context, &mut self.reads, &mut mutations)?;
        }
        mutations.write_counters(&self.reads, services.counter_id.get(), self.times.timestamp)?;
        let tables = || self.statements.iter().map(|(plan, ..)| &*plan.table).collect();
        let encoded = finish(services, mutations, self.batch, writer, &tables)?;
        if !conditional {
            warn_of_short_grace(self.batch, &tables, writer);
        }
        let records: Vec<&[u8]> = encoded.iter().map(Vec::as_slice).collect();
        let newest = self.reads.newest();
        guard.into_warnings().into_iter().for_each(|warning| writer.warn(warning));
        let Some((first, ..)) = self.statements.first().filter(|_| !records.is_empty()) else {
            self.answer(writer);
            return Ok(Step::Done { hold: Some(newest) });
        };
        // Not deferred: this may run on a thread where nobody writes out what it leaves.
        let mut options = write_options(first, self.batch, self.times, records.len());
        options.deferred = false;
        if conditional {
            options.kind = WriteType::Cas;
        }
        match write_now(services, &records, self.decided_at, options, self.guard.take(), trace)? {
            Written::Here(position) => {
                self.answer(writer);
                Ok(Step::Done { hold: Some(position) })
            }
            Written::Asked(write) => {
                self.replicas = Replicas::Asked(newest);
                Ok(Step::Wait(replicated(write)))
            }
        }
    }

    /// The answer of what has been written.
    fn answer(&self, writer: &mut ResponseWriter<'_>) {
        if self.statements.iter().any(|(plan, ..)| plan.conditions.is_some()) {
            self.answer_applied(writer);
        } else {
            writer.void();
        }
    }

    fn conditions_hold(&self, services: &Services) -> Result<bool> {
        let random: &dyn Random = &*services.random;
        let mut seen = super::batch::RowConditions::default();
        let mut all = true;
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
            let view = View::new(&plan.table, &self.reads, &key, position.as_deref())?;
            let holds = match &plan.conditions {
                Conditions::None => true,
                Conditions::Exists => view.exists,
                Conditions::NotExists => !view.exists,
                Conditions::Columns(conditions) => {
                    let mut holds = true;
                    for condition in conditions {
                        let value = view.value(condition.column);
                        holds &= condition.holds(value, &environment)?;
                    }
                    holds
                }
            };
            all &= holds;
        }
        Ok(all)
    }
}
