//! Ordinary statements and batches that write a transactional table.
//!
//! Each becomes a Paxos value, or a transaction if it writes several partitions, and takes its
//! timestamp from the ballot. Any other write could land between a transaction's read and its
//! commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::wire::{Consistency, ResponseWriter, WriteType};
use helenus_consensus::{Paxos, TransactionAccess, TransactionRequest, transaction_commit_level};
use helenus_coordinator::{
    Coordinator, ReadSelection, SelectedRows, Update, UpdateOutcome, UpdateParams, WriteOptions,
};
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;
use helenus_storage::Budget;
use helenus_storage::model::{KeyspaceId, MutationRef, PartitionKey, TableId};

use super::execute::{WriteRequest, WriteStatement};
use super::plan::ModifyPlan;
use super::update_function::{Evaluation, Modification};
use super::write::timestamp_value;
use crate::deferred::{Execution, RemainingWork};
use crate::term::Environment;

/// The cost of selecting a row or partition and of writing it afterwards, in nanoseconds.
const SELECTED_COST: usize = 1_000;
/// The memory of a selected row or partition, apart from its key.
const SELECTED_BYTES: usize = 128;

impl WriteRequest<'_> {
    /// Returns whether any statement is on a transactional table.
    pub(super) fn is_transactional(&self) -> bool {
        self.statements.iter().any(|statement| statement.plan.table.is_transactional())
    }

    fn transactional_tables(&self) -> BTreeSet<TableId> {
        let tables = self.statements.iter().map(|statement| &statement.plan.table);
        tables.filter(|table| table.is_transactional()).map(|table| table.id).collect()
    }

    /// Validates a transactional request. Returns the rows to read and the function that derives
    /// the mutations, or `None` if empty `IN` lists leave no partition of a transactional table.
    pub(super) fn bind_transactional(&self) -> Result<Option<(ReadSelection, Modification)>> {
        for WriteStatement { plan, bindings } in self.statements {
            if plan.table.is_transactional()
                && let Some(term) = &plan.timestamp
                && timestamp_value(term, &self.request.environment(bindings))?.is_some()
            {
                return Err(custom_timestamp_error(&plan.table));
            }
        }
        let (selection, update) = self.bind_update(WriteType::Cas)?;
        let tables = self.transactional_tables();
        let has_partition = selection.table_partitions().any(|(table, _)| tables.contains(&table));
        Ok(has_partition.then_some((selection, update)))
    }

    /// Starts a transactional request, unless [`Self::bind_transactional`] finds nothing to do.
    #[inline(never)]
    pub(super) fn start_transactional(
        &self,
        budget: &mut Budget,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<Option<Execution>> {
        let Some((selection, update)) = self.bind_transactional()? else { return Ok(None) };
        self.sample_selection(&selection);
        let params = self.transactional_params();
        if selection.partitions().count() > 1 {
            let update = BatchUpdate {
                statements: update,
                transactional_tables: self.transactional_tables(),
                plain_timestamp: self.timestamp,
            };
            let access = TransactionAccess::Batch;
            let batch = Box::new(TransactionalBatch {
                request: TransactionRequest { update, selection, params, access },
                plain_params: self.update_params(self.write_type()),
                epoch: self.request.services.metadata.epoch(),
            });
            return Ok(Some(Execution::deferred(RemainingWork::TransactionalBatch(batch))));
        }
        let paxos = &self.request.services.paxos;
        let context = self.request.context;
        let start = paxos.cas(context, selection, update, params, Consistency::Serial, budget)?;
        self.respond_or_defer(start, RemainingWork::Cas, writer).map(Some)
    }

    fn transactional_params(&self) -> UpdateParams {
        let mut params = self.update_params(WriteType::Cas);
        params.consistency = transaction_commit_level(params.consistency);
        // The client's timestamp only serves to order this write before its next plain one.
        if self.statements.iter().all(|statement| statement.plan.table.is_transactional()) {
            params.client_timestamp = None;
        }
        // The tombstones of a row must not fail a statement that only overwrites it.
        if !self.requires_read() {
            params.tombstones_max = u64::MAX;
        }
        params
    }
}

/// A write of several partitions, at least one of them in a transactional table.
pub(crate) struct TransactionalBatch {
    request: TransactionRequest<BatchUpdate>,
    /// The parameters that the request would have without its transactional tables.
    plain_params: UpdateParams,
    /// The metadata epoch before the first read.
    epoch: u64,
}

impl TransactionalBatch {
    /// Runs the transaction.
    ///
    /// Its decision must be stored in a transactional table that it writes. Unset values, or a list
    /// without the elements to remove, may leave none. The rest is then an ordinary batch.
    pub(crate) async fn complete(
        self: Box<Self>,
        coordinator: &Arc<Coordinator>,
        paxos: &Arc<Paxos>,
        context: &RequestContext,
    ) -> Result<UpdateOutcome<Modification>> {
        let outcome = paxos.transact(context, self.request).await?;
        let UpdateOutcome { update, rows, output: (output, plain_mutations), mut write } = outcome;
        if !plain_mutations.is_empty() {
            let records: Vec<&[u8]> = plain_mutations.iter().map(Vec::as_slice).collect();
            let UpdateParams { consistency, write_type, .. } = self.plain_params;
            let options = WriteOptions::new(consistency, write_type, records.len());
            write = coordinator.write(context, &records, self.epoch, options);
        }
        Ok(UpdateOutcome { update: update.statements, rows, output, write })
    }
}

struct BatchUpdate {
    statements: Modification,
    transactional_tables: BTreeSet<TableId>,
    /// The default timestamp of an ordinary batch, in microseconds.
    plain_timestamp: i64,
}

impl BatchUpdate {
    fn writes_transactional_table(&self, mutations: &[Vec<u8>]) -> Result<bool> {
        for mutation in mutations {
            for update in MutationRef::parse(mutation).map_err(storage_error)?.tables() {
                if self.transactional_tables.contains(&update.map_err(storage_error)?.table()) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

impl Update for BatchUpdate {
    /// Includes the mutations to write outside the transaction.
    type Output = (Evaluation, Vec<Vec<u8>>);

    fn reads_rows(&self) -> bool {
        self.statements.reads_rows()
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Self::Output)> {
        let (mutations, evaluation) = self.statements.apply(rows, timestamp)?;
        if !self.writes_transactional_table(&mutations)? {
            // A function such as `uuid()` may give another result, so this is checked too.
            let (plain, evaluation) = self.statements.apply(rows, self.plain_timestamp)?;
            if !self.writes_transactional_table(&plain)? {
                return Ok((Vec::new(), (evaluation, plain)));
            }
        }
        Ok((mutations, (evaluation, Vec::new())))
    }
}

impl ModifyPlan {
    /// Selects the partitions and rows that the statement writes, and returns its partition keys.
    pub(super) fn select_written(
        &self,
        keyspace: KeyspaceId,
        environment: &Environment<'_>,
        selection: &mut ReadSelection,
    ) -> Result<Vec<PartitionKey>> {
        let keys = self.partition_keys(environment)?;
        let positions = self.positions(environment)?;
        let positions_bytes: usize = positions.iter().map(|row| SELECTED_BYTES + row.len()).sum();
        for key in &keys {
            environment.meter.charge(SELECTED_COST * (1 + positions.len()))?;
            environment.meter.allocate(SELECTED_BYTES + key.key.len() + positions_bytes)?;
            let rows = selection.partition(keyspace, self.table.id, key.clone());
            for position in &positions {
                rows.select_row(position);
            }
        }
        Ok(keys)
    }
}

/// Rejects the `USING TIMESTAMP` of a batch if any of its statements is on a transactional table.
#[cold]
pub(crate) fn check_batch_timestamp(statements: &[WriteStatement<'_>]) -> Result<()> {
    match statements.iter().find(|statement| statement.plan.table.is_transactional()) {
        Some(statement) => Err(custom_timestamp_error(&statement.plan.table)),
        None => Ok(()),
    }
}

fn custom_timestamp_error(table: &Table) -> Error {
    Error::invalid(format!(
        "Cannot provide custom timestamp for transactional table {}.{}, whose writes take effect \
         in the order of their transactions. Remove USING TIMESTAMP, or set transactional_mode = \
         'off'",
        table.keyspace, table.name
    ))
}
