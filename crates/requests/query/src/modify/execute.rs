//! Submits modifications to the coordinator as blind writes, counter updates or read-before-write
//! updates.

use std::sync::Arc;

use cql_lite::wire::{BatchKind, Consistency, ResponseWriter, WriteType};
use helenus_coordinator::{
    CounterWriter, ReadSelection, UpdateOutcome, UpdateParams, UpdateStart, WriteMode, WriteOptions,
};
use helenus_request::error::{Error, Result};
use helenus_request::workload::PartitionAccess;
use helenus_storage::Budget;
use helenus_storage::model::MutationRef;

use super::plan::ModifyPlan;
use super::read::ReadSet;
use super::update_function::{Modification, STORED_COLUMN_COST};
use super::write::{MutationSet, WriteContext};
use crate::bindings::Bindings;
use crate::deferred::{Execution, RemainingWork};
use crate::guardrails::value::ValueGuard;
use crate::masks::ColumnMasks;
use crate::request::{Request, check_read_consistency};
use crate::term::Environment;

/// A modification statement with its bound values.
#[derive(Debug)]
pub(crate) struct WriteStatement<'a> {
    pub(crate) plan: &'a Arc<ModifyPlan>,
    pub(crate) bindings: Bindings<'a>,
}

/// The modification statements of one request.
pub(crate) struct WriteRequest<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) statements: &'a [WriteStatement<'a>],
    pub(crate) batch: Option<BatchKind>,
    /// The default write timestamp, in microseconds.
    pub(crate) timestamp: i64,
    /// The masks of the rows that a failed condition returns.
    pub(crate) masks: Option<Arc<ColumnMasks>>,
}

impl WriteRequest<'_> {
    /// Executes the request as far as `budget` allows without waiting.
    pub(crate) fn start(
        &self,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let Request { services, context, .. } = *self.request;
        let epoch = services.metadata.epoch();
        if let ([statement], None) = (self.statements, self.batch)
            && statement.plan.is_simple
        {
            let value_guard = ValueGuard::new(&services.guardrails);
            let environment = self.request.environment(&statement.bindings);
            let keyspace = self.request.keyspace_id(&statement.plan.table)?;
            let write_context = self.write_context(&environment, &value_guard);
            let mutation = statement.plan.write_simple(keyspace, &write_context)?;
            for warning in value_guard.into_warnings() {
                writer.warn(warning);
            }
            return self.write_blind(mutation.as_deref().as_slice(), epoch, writer);
        }
        if self.is_transactional()
            && let Some(execution) = self.start_transactional(budget, writer)?
        {
            return Ok(execution);
        }
        let write_type = self.write_type();
        let requires_read = self.requires_read();
        if requires_read && write_type != WriteType::Counter {
            return self.start_update(write_type, budget, writer);
        }
        let mutations = self.build_mutations(writer)?;
        if !requires_read || mutations.is_empty() {
            let records: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
            return self.write_blind(&records, epoch, writer);
        }
        writer.void();
        self.sample_partitions(&mutations);
        let params = self.update_params(write_type);
        let counters = CounterWriter { coordinator: &services.coordinator, context, params };
        Ok(match counters.start(mutations, budget)? {
            UpdateStart::Ready(write) => Execution::from_write(write, None),
            UpdateStart::Deferred(update) => {
                Execution::deferred(RemainingWork::CounterUpdate(update))
            }
        })
    }

    pub(super) fn requires_read(&self) -> bool {
        self.statements.iter().any(|statement| statement.plan.requires_read())
    }

    pub(super) fn serial_consistency(&self) -> Consistency {
        self.request.options.serial_consistency.unwrap_or(Consistency::Serial)
    }

    pub(super) fn write_type(&self) -> WriteType {
        let mut plans = self.statements.iter().map(|statement| statement.plan);
        match self.batch {
            _ if plans.clone().any(|plan| plan.is_conditional()) => WriteType::Cas,
            _ if plans.any(|plan| plan.table.counter) => WriteType::Counter,
            Some(BatchKind::Logged) => WriteType::Batch,
            _ => WriteType::UnloggedBatch,
        }
    }

    fn write_context<'c>(
        &'c self,
        environment: &'c Environment<'c>,
        value_guard: &'c ValueGuard<'c>,
    ) -> WriteContext<'c> {
        let services = self.request.services;
        let now_seconds = self.request.now_seconds();
        WriteContext::new(services, environment, value_guard, self.timestamp, now_seconds)
    }

    /// Builds mutations that depend on no stored rows. Counter cells hold deltas.
    pub(super) fn build_mutations(&self, writer: &mut ResponseWriter<'_>) -> Result<Vec<Vec<u8>>> {
        let services = self.request.services;
        let value_guard = ValueGuard::new(&services.guardrails);
        let mut mutations = MutationSet::default();
        for run in self.statements.chunk_by(|a, b| Arc::ptr_eq(a.plan, b.plan)) {
            let [WriteStatement { plan, .. }, ..] = run else { continue };
            let keyspace = self.request.keyspace_id(&plan.table)?;
            for statement in run {
                let environment = self.request.environment(&statement.bindings);
                let context = self.write_context(&environment, &value_guard);
                if plan.is_simple {
                    plan.add_simple(keyspace, &context, &mut mutations)?;
                    continue;
                }
                let keys = plan.partition_keys(&environment)?;
                plan.write(keyspace, &keys, &context, &mut ReadSet::default(), &mut mutations)?;
            }
        }
        mutations.write_counters(self.timestamp)?;
        let tables = || self.statements.iter().map(|statement| &*statement.plan.table).collect();
        let mut warn = |warning| writer.warn(warning);
        let encoded = mutations.finish_and_check_size(services, self.batch, &tables, &mut warn)?;
        super::batch::warn_if_zero_gc_grace(self.batch, &tables, &mut warn);
        value_guard.into_warnings().into_iter().for_each(warn);
        Ok(encoded)
    }

    fn write_blind(
        &self,
        records: &[&[u8]],
        epoch: u64,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        writer.void();
        if records.is_empty() {
            return Ok(Execution::COMPLETE);
        }
        self.sample_partitions(records);
        let Request { services, context, options, .. } = *self.request;
        let options = WriteOptions::new(options.consistency, self.write_type(), records.len());
        let created_micros = Some(context.timestamp_micros);
        let options = WriteOptions { mode: WriteMode::Deferred, created_micros, ..options };
        let write = || services.coordinator.write(context, records, epoch, options);
        // The pointers of views are derived before the write has any effect, so it can restart.
        let write =
            if self.request.schema.has_views() { context.meter().enter(write)?? } else { write()? };
        Ok(Execution::from_write(write, None))
    }

    #[inline]
    fn sample_partitions(&self, mutations: &[impl AsRef<[u8]>]) {
        let sampler = &self.request.services.partitions;
        for mutation in mutations.iter().filter(|_| sampler.should_sample()) {
            let Ok(mutation) = MutationRef::parse(mutation.as_ref()) else { continue };
            for update in mutation.tables().flatten() {
                sampler.record(PartitionAccess::Write, update.table(), mutation.key());
            }
        }
    }

    #[inline]
    pub(super) fn sample_selection(&self, selection: &ReadSelection) {
        let sampler = &self.request.services.partitions;
        for (table, key) in selection.table_partitions() {
            if sampler.should_sample() {
                sampler.record(PartitionAccess::Write, table, key.as_ref());
            }
        }
    }

    pub(super) fn update_params(&self, write_type: WriteType) -> UpdateParams {
        UpdateParams {
            consistency: self.request.options.consistency,
            write_type,
            timestamp: self.timestamp,
            client_timestamp: self.request.options.timestamp,
            now_seconds: self.request.now_seconds(),
            tombstones_max: self.request.services.guardrails.limits.tombstone.fail(),
        }
    }

    /// Validates a request whose mutations depend on stored rows. Returns the rows to read and the
    /// function that derives the mutations from them. With `WriteType::Cas`, that function can run
    /// in a Paxos round, even if the request has no conditions.
    #[inline]
    pub(super) fn bind_update(
        &self,
        write_type: WriteType,
    ) -> Result<(ReadSelection, Modification)> {
        let Request { services, context, options, meter, .. } = *self.request;
        let is_serial = write_type == WriteType::Cas;
        let is_conditional =
            is_serial && self.statements.iter().any(|statement| statement.plan.is_conditional());
        // A conditional batch also reads the rows that it only writes, to see what would shadow
        // them. With only static conditions, its result needs the partition's first row instead.
        let reads_written_rows =
            self.statements.iter().any(|statement| statement.plan.has_row_conditions());
        let mut selection = ReadSelection::default();
        let mut statements = Vec::with_capacity(self.statements.len());
        let mut written_keys = Vec::new();
        for WriteStatement { plan, bindings } in self.statements {
            if is_conditional {
                check_conditional(plan, self.batch.is_some())?;
            }
            // The terms are evaluated after the read, when the request can no longer restart.
            let bound_bytes = bindings.bytes();
            meter.anticipate(plan.term_size.evaluation_cost(bound_bytes))?;
            if let Some(constraints) = &plan.constraints {
                meter.anticipate(constraints.cost_max(plan.term_size.value_bytes(bound_bytes)))?;
            }
            meter.charge(STORED_COLUMN_COST * plan.table.column_count())?;
            meter.allocate(bound_bytes)?;
            let keyspace = self.request.keyspace_id(&plan.table)?;
            if is_serial && !is_conditional {
                let environment = self.request.environment(bindings);
                written_keys.push(plan.select_written(keyspace, &environment, &mut selection)?);
            } else if is_conditional || plan.requires_read() {
                let environment = self.request.environment(bindings);
                plan.select_reads(keyspace, &environment, reads_written_rows, &mut selection)?;
            }
            statements.push((Arc::clone(plan), bindings.to_owned(), keyspace));
        }
        if is_conditional && selection.partitions().count() > 1 {
            return Err(Error::invalid("Batch with conditions cannot span multiple partitions"));
        }
        // The read uses the write's consistency level.
        if !is_conditional && self.requires_read() {
            check_read_consistency(options.consistency)?;
        }
        let first_key = selection.partitions().next().map(|(_, key)| key);
        let update = Modification {
            services: Arc::clone(services),
            statements,
            batch: self.batch,
            masks: self.masks.clone(),
            account: context.account.clone(),
            conditional_key: first_key.filter(|_| is_conditional).cloned(),
            written_keys,
            now: context.timestamp_micros,
            now_seconds: self.request.now_seconds(),
        };
        Ok((selection, update))
    }

    /// Starts a request whose mutations depend on stored rows.
    fn start_update(
        &self,
        write_type: WriteType,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let Request { services, context, .. } = *self.request;
        let (selection, update) = self.bind_update(write_type)?;
        self.sample_selection(&selection);
        let params = self.update_params(write_type);
        if write_type == WriteType::Cas {
            let serial = self.serial_consistency();
            let start = services.paxos.cas(context, selection, update, params, serial, budget)?;
            return self.respond_or_defer(start, RemainingWork::Cas, writer);
        }
        let start = services.coordinator.update(context, selection, update, params, budget)?;
        self.respond_or_defer(start, RemainingWork::Update, writer)
    }

    #[inline]
    pub(super) fn respond_or_defer<P>(
        &self,
        update_start: UpdateStart<UpdateOutcome<Modification>, P>,
        defer: impl FnOnce(Box<P>) -> RemainingWork,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let context = self.request.context;
        Ok(match update_start {
            UpdateStart::Ready(updated) => {
                let (write, read_position) = Modification::respond(updated, context, writer)?;
                Execution::from_write(write, read_position)
            }
            UpdateStart::Deferred(update) => Execution::deferred(defer(update)),
        })
    }
}

/// Checks that a conditional statement addresses a single row or the static row.
fn check_conditional(plan: &ModifyPlan, is_batch: bool) -> Result<()> {
    let operation = if plan.is_deletion() { "deletions" } else { "updates" };
    if plan.has_partition_key_in() {
        return Err(Error::invalid(if is_batch {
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
