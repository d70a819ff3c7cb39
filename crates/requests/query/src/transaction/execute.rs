//! Binds a transaction, evaluates it on the rows that the coordinator reads, and responds.
//!
//! Everything that can fail is evaluated before the commit, including the result. An error
//! therefore never hides a transaction that took effect.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::ast::BooleanExpression;
use cql_lite::wire::{
    BoundValue, EncodedColumns, ProtocolVersion, RESPONSE_BYTES_MAX, ResponseWriter, WriteType,
};
use helenus_consensus::{Paxos, TransactionAccess, TransactionRequest};
use helenus_coordinator::{
    ReadSelection, SelectedRows, Update, UpdateOutcome, UpdateParams, WriteStart,
};
use helenus_platform::meter::{ClientAccount, LimitExceeded, Meter, WorkClass};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_request::workload::RowCounts;
use helenus_storage::model::LogPosition;

use super::{Output, OutputValue, TransactionPlan};
use crate::authorize::transaction_masks;
use crate::bindings::{Bindings, OwnedBindings};
use crate::deferred::{Execution, RemainingWork};
use crate::guardrails::statement::{check_modifications, check_select};
use crate::modify::{WriteSequence, WriteStatement, WriteTime};
use crate::output::DeferredOutput;
use crate::prepared::{Prepared, begin_rows};
use crate::request::Request;
use crate::select::{TransactionRead, VariableRow};
use crate::services::Services;
use crate::term::Environment;

/// The highest cost of the reads and conditions in nanoseconds, and the addition for each byte of rows
/// and values. They hold up the writers of each partition, even of tables that the role may not write.
const CONDITION_COST_MAX: usize = 20_000_000;
const CONDITION_BYTE_COST: usize = 100;

/// A transaction with its bound values.
pub(super) struct BoundTransaction {
    services: Arc<Services>,
    plan: Arc<TransactionPlan>,
    bindings: OwnedBindings,
    /// Counts a value once, or naming it again would buy more time for the conditions.
    sent_bytes: usize,
    /// The timeout of the role's service level.
    timeout: Option<Duration>,
    /// One for each read of the plan.
    pub(super) reads: Vec<TransactionRead>,
    /// One for each branch of the plan.
    pub(super) branches: Vec<WriteSequence>,
    account: Option<Arc<ClientAccount>>,
    version: ProtocolVersion,
    /// The request time, in microseconds.
    now: i64,
    /// The time at which all reads are made, and from which all TTLs count, in seconds.
    now_seconds: i64,
}

/// The result of evaluating a transaction, apart from its mutations.
pub(super) struct Evaluation {
    /// The index of the branch whose condition held.
    branch: Option<usize>,
    /// The row of [`Output::Values`].
    values: Vec<Option<Vec<u8>>>,
    /// The number of variables that have a row.
    variable_rows: u64,
    warnings: Vec<String>,
}

/// A transaction that has been validated, and has not contacted any replica.
pub(crate) struct PendingTransaction(TransactionRequest<BoundTransaction>);

/// Starts a transaction that the client is authorized to run.
#[inline(never)]
pub(crate) fn start(
    request: &Request<'_>,
    prepared: &Prepared,
    plan: &Arc<TransactionPlan>,
    bindings: &Bindings<'_>,
    writer: &mut ResponseWriter<'_>,
) -> Result<Execution> {
    let Request { services, context, options, .. } = *request;
    let (update, selection) = BoundTransaction::new(request, plan, bindings, writer)?;
    match plan.output {
        Output::None => writer.void(),
        Output::Select | Output::Values(_) => begin_rows(request, prepared, writer),
    }
    // Empty `IN` lists can leave nothing to read or write.
    if update.reads.iter().all(|read| read.keys().next().is_none())
        && selection.partitions().next().is_none()
    {
        let rows = SelectedRows::default();
        let (_, evaluation) = update.apply(&rows, context.timestamp_micros)?;
        update.respond(&rows, evaluation, context, writer)?;
        return Ok(Execution::COMPLETE);
    }
    for read in &update.reads {
        read.sample_partitions(services);
    }
    for branch in &update.branches {
        branch.sample_partitions(services);
    }
    context.trace_event(|| {
        let writes = plan.writes().count();
        format!("Executing a transaction with {} reads and {writes} writes", plan.reads.len())
    });
    let mut tombstones_max = services.guardrails.limits.tombstone.fail();
    // The tombstones of a row must not fail a transaction that only overwrites it.
    if !update.reads_rows() {
        tombstones_max = u64::MAX;
    }
    let params = UpdateParams {
        consistency: options.consistency,
        write_type: WriteType::Cas,
        timestamp: context.timestamp_micros,
        client_timestamp: None,
        now_seconds: update.now_seconds,
        tombstones_max,
    };
    let access = if plan.is_read_only() {
        TransactionAccess::ReadOnly
    } else {
        TransactionAccess::ReadWrite
    };
    let pending = PendingTransaction(TransactionRequest { update, selection, params, access });
    Ok(Execution::deferred(RemainingWork::Transaction(Box::new(pending))))
}

impl PendingTransaction {
    /// Runs the transaction, and writes the response to send if its write succeeds. Returns the
    /// write and the newest commit log position that was read.
    pub(crate) async fn complete(
        self: Box<Self>,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
        output: &mut impl DeferredOutput,
    ) -> Result<(WriteStart, Option<LogPosition>)> {
        let outcome = paxos.transact(context, self.0).await?;
        let UpdateOutcome { update, rows, output: evaluation, write } = outcome;
        let respond =
            |writer: &mut ResponseWriter<'_>| update.respond(&rows, evaluation, context, writer);
        output.response().with_writer(respond)?;
        Ok((write?, Some(rows.newest_position())))
    }
}

fn check_guardrails(
    request: &Request<'_>,
    plan: &TransactionPlan,
    writer: &mut ResponseWriter<'_>,
) -> Result<()> {
    let Request { services, options, .. } = *request;
    let guardrails = &services.guardrails;
    if guardrails.checks_reads {
        for read in &plan.reads {
            check_select(&guardrails.limits, &read.select, options.consistency, writer)?;
        }
    }
    if guardrails.checks_writes && !plan.is_read_only() {
        // Only `USING TIMESTAMP` would need the bound values.
        let to_statement = |plan| WriteStatement { plan, bindings: Bindings::EMPTY };
        let statements: Vec<_> = plan.writes().map(to_statement).collect();
        check_modifications(request, &statements, None, writer)?;
    }
    Ok(())
}

impl BoundTransaction {
    /// Evaluates and validates all that does not depend on stored rows, in every branch. Returns
    /// the transaction and the rows to read. `writer` receives only warnings.
    pub(super) fn new(
        request: &Request<'_>,
        plan: &Arc<TransactionPlan>,
        bindings: &Bindings<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<(BoundTransaction, ReadSelection)> {
        let Request { services, context, meter, .. } = *request;
        check_guardrails(request, plan, writer)?;
        let environment = request.environment(bindings);
        let mut selection = ReadSelection::default();

        let mut masks = transaction_masks(request, plan)?.into_iter();
        let mut reads = Vec::with_capacity(plan.reads.len());
        for read in &plan.reads {
            let mut bound = TransactionRead::new(request, &read.select, &environment, writer)?;
            bound.masks = masks.next().flatten();
            bound.select(request, read.name.as_deref(), &mut selection)?;
            reads.push(bound);
        }

        let mut branches = Vec::with_capacity(plan.branches.len());
        for branch in &plan.branches {
            for test in branch.condition.iter().flat_map(BooleanExpression::leaves) {
                test.validate(&environment)?;
            }
            branches.push(WriteSequence::new(request, &branch.writes, bindings, &mut selection)?);
        }

        meter.allocate(bindings.bytes())?;
        let transaction = BoundTransaction {
            services: Arc::clone(services),
            plan: Arc::clone(plan),
            bindings: bindings.to_owned(),
            sent_bytes: bindings.sent_bytes(),
            timeout: context.timeout,
            reads,
            branches,
            account: context.account.clone(),
            version: writer.version(),
            now: context.timestamp_micros,
            now_seconds: request.now_seconds(),
        };
        Ok((transaction, selection))
    }

    /// Returns a meter without an allowance, since the request can no longer restart.
    fn meter(&self, rows: &SelectedRows) -> Meter {
        Meter::new(WorkClass::Exempt, self.account.clone()).holding(rows.bytes())
    }

    fn environment<'a>(&'a self, bindings: &'a Bindings<'a>, meter: &'a Meter) -> Environment<'a> {
        Environment::new(bindings, self.now, &*self.services.random, meter)
    }

    fn evaluate(
        &self,
        rows: &SelectedRows,
        timestamp: i64,
        meter: &Meter,
    ) -> Result<(Vec<Vec<u8>>, Evaluation)> {
        let plan = &*self.plan;
        let client_bindings = self.bindings.borrow();
        let client_environment = self.environment(&client_bindings, meter);
        let mut variables = Vec::with_capacity(self.reads.len());
        for (read, read_plan) in self.reads.iter().zip(&plan.reads) {
            if read_plan.name.is_some() {
                variables.push(read.first_row(rows, &client_environment)?);
            }
        }

        let mut referenced_values = Vec::with_capacity(plan.references.len());
        for reference in &plan.references {
            let row = variables.get(reference.variable).and_then(Option::as_ref);
            referenced_values.push(reference.evaluate(row, None, &client_environment)?);
        }
        let mut bindings = self.bindings.borrow();
        for value in &referenced_values {
            bindings.push(value.as_deref().map_or(BoundValue::Null, BoundValue::Bytes));
        }

        let branch = self.choose_branch(&self.environment(&bindings, meter))?;
        // The writes and the result may cost as much as those of any statement.
        let meter = &self.meter(rows).holding(rows.bytes() + meter.allocated());
        let client_environment = self.environment(&client_bindings, meter);
        let mut mutations = Vec::new();
        let mut warnings = Vec::new();
        if let Some(writes) = branch.and_then(|index| self.branches.get(index)) {
            let time = WriteTime { timestamp, now: self.now, now_seconds: self.now_seconds };
            (mutations, warnings) = writes.build(&self.services, &bindings, rows, time, meter)?;
        }

        let mut values = Vec::new();
        match &plan.output {
            Output::Values(outputs) => {
                let is_applied = branch == Some(0);
                values =
                    self.output_values(outputs, &variables, is_applied, &client_environment)?;
            }
            Output::Select if !plan.is_read_only() => self.check_select(rows, meter)?,
            Output::Select | Output::None => {}
        }
        let variable_rows = variables.iter().flatten().count() as u64;
        Ok((mutations, Evaluation { branch, values, variable_rows, warnings }))
    }

    fn choose_branch(&self, environment: &Environment<'_>) -> Result<Option<usize>> {
        for (index, branch) in self.plan.branches.iter().enumerate() {
            let Some(condition) = &branch.condition else { return Ok(Some(index)) };
            // It is evaluated from left to right, and only as far as necessary.
            if condition.evaluate(&mut |test| test.holds(environment))? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    fn output_values(
        &self,
        outputs: &[OutputValue],
        variables: &[Option<VariableRow<'_>>],
        is_applied: bool,
        environment: &Environment<'_>,
    ) -> Result<Vec<Option<Vec<u8>>>> {
        let threshold = self.services.guardrails.limits.coordinator_read_size.fail();
        // Half of a response is left for the metadata.
        let bytes_max = threshold.min(RESPONSE_BYTES_MAX as u64 / 2);
        let mut total_bytes = 0;
        let mut values = Vec::with_capacity(outputs.len());
        for output in outputs {
            let OutputValue::Reference(reference) = output else {
                values.push(Some(vec![u8::from(is_applied)]));
                continue;
            };
            let row = variables.get(reference.variable).and_then(Option::as_ref);
            let Some(read) = self.reads.get(reference.variable) else {
                return Err(Error::server("a reference has no read"));
            };
            let value = reference.evaluate(row, read.masks.as_deref(), environment)?;
            let bytes = value.as_deref().map_or(0, <[u8]>::len);
            total_bytes += bytes as u64;
            if total_bytes > bytes_max {
                return Err(read.too_large_error(&self.services, bytes_max));
            }
            // The response holds a copy, and its buffer doubles when it is full.
            environment.meter.allocate(3 * bytes)?;
            values.push(value.map(Cow::into_owned));
        }
        Ok(values)
    }

    /// Writes the rows of the transaction's `SELECT … FROM`.
    fn write_select(
        &self,
        rows: &SelectedRows,
        meter: &Meter,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<RowCounts> {
        let Some(read) = self.reads.last() else {
            return Err(Error::server("the transaction's SELECT has no read"));
        };
        let bindings = self.bindings.borrow();
        read.write_rows(&self.services, rows, &self.environment(&bindings, meter), writer)
    }

    /// Checks that the result of the `SELECT … FROM` can be built, and discards it.
    fn check_select(&self, rows: &SelectedRows, meter: &Meter) -> Result<()> {
        let mut buffer = BytesMut::new();
        let mut writer = ResponseWriter::new(&mut buffer, self.version, 0);
        let columns = self.plan.reads.last().map_or(&[][..], |read| &read.select.columns);
        writer.begin_rows(&EncodedColumns::new(columns, self.version), false, None);
        self.write_select(rows, meter, &mut writer).map(drop)
    }

    /// Completes the result that [`start`] has begun.
    fn respond(
        &self,
        rows: &SelectedRows,
        evaluation: Evaluation,
        context: &RequestContext,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        context.trace_event(|| match evaluation.branch {
            Some(0) => "Transaction applied".to_owned(),
            Some(index) => format!("Transaction applied its ELSE branch {index}"),
            None => "Transaction condition does not match current values".to_owned(),
        });
        for warning in evaluation.warnings {
            writer.warn(warning);
        }
        let mut counts = RowCounts::default();
        match &self.plan.output {
            Output::None => {}
            Output::Select => {
                // `check_select` has done the same work within the limits, before the commit.
                let is_checked = !self.plan.is_read_only();
                let meter = if is_checked { Meter::unlimited() } else { self.meter(rows) };
                counts = self.write_select(rows, &meter, writer)?;
                writer.finish_rows(None);
            }
            Output::Values(_) => {
                for value in &evaluation.values {
                    writer.cell(value.as_deref());
                }
                writer.end_row();
                writer.finish_rows(None);
                counts.returned = 1;
            }
        }
        if let Some(stats) = self.plan.stats.get() {
            counts.read += evaluation.variable_rows;
            stats.record_rows(counts);
        }
        Ok(())
    }
}

impl Update for BoundTransaction {
    type Output = Evaluation;

    fn reads_rows(&self) -> bool {
        !self.plan.reads.is_empty() || self.plan.writes().any(|write| write.requires_read())
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Evaluation)> {
        let input_bytes = self.sent_bytes + rows.bytes();
        let mut cost_max = CONDITION_COST_MAX + CONDITION_BYTE_COST.saturating_mul(input_bytes);
        if let Some(timeout) = self.timeout {
            // The role chooses its input, so that must not buy more time than its level allows.
            let nanos = usize::try_from(timeout.as_nanos()).unwrap_or(usize::MAX);
            cost_max = cost_max.min(nanos.max(CONDITION_COST_MAX));
        }
        let meter = self.meter(rows).limited_to(cost_max);
        let result = self.evaluate(rows, timestamp, &meter);
        if meter.check() == Err(LimitExceeded::Cost) {
            return Err(Error::invalid(
                "The transaction needs too much computation while it holds its partitions, and was \
                 not applied; shorten its conditions, or compute the values in the client",
            ));
        }
        result
    }
}
