//! The modifications of one branch of a transaction. They take effect in the order of the text.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;

use cql_lite::types::CqlType;
use helenus_coordinator::{ReadSelection, SelectedRows};
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_request::workload::PartitionAccess;
use helenus_schema::Table;
use helenus_storage::model::{
    ColumnId, KeyspaceId, MutationRef, PartitionKey, RowRef, TableId, TableUpdateRef,
};

use super::limits::RepeatedBytes;
use super::operation::{Action, Operation};
use super::overlay::Overlay;
use super::plan::ModifyPlan;
use super::read::ReadSet;
use super::write::{MutationSet, WriteContext};
use crate::bindings::Bindings;
use crate::guardrails::value::ValueGuard;
use crate::request::Request;
use crate::restriction::ColumnRef;
use crate::services::Services;
use crate::term::Environment;
use crate::transaction::WritePlan;

/// The memory of a column in [`AssignedColumns`], apart from its position.
const ASSIGNED_COLUMN_BYTES: usize = 64;

impl ModifyPlan {
    /// Returns the columns of `+=` and `-=` on numbers and text. In a transaction, their failures
    /// reveal whether the stored value is missing, and how close it is to the limit of its type.
    pub(crate) fn calculated_columns(&self) -> Vec<ColumnRef> {
        let mut columns = Vec::new();
        for Operation { column, action } in self.regulars.iter().chain(&self.statics) {
            if matches!(action, Action::Arithmetic(..))
                && let Some((index, _)) = self.table.find_column(&column.name)
            {
                columns.push(ColumnRef { kind: column.kind, index });
            }
        }
        columns
    }

    /// Checks that the statement may be part of a transaction.
    pub(crate) fn check_in_transaction(&self) -> Result<()> {
        let name = self.table.qualified_name();
        if self.is_conditional() {
            return Err(Error::invalid(format!(
                "Updates within transactions may not specify their own conditions; test {name} \
                 with LET and IF"
            )));
        }
        if self.timestamp.is_some() {
            return Err(Error::invalid(format!(
                "Updates within transactions may not specify custom timestamps; remove USING \
                 TIMESTAMP from the write of {name}"
            )));
        }
        // The results of one statement would be reconciled by their values.
        let mut calculated = BTreeSet::new();
        for operation in self.regulars.iter().chain(&self.statics) {
            let column = &operation.column;
            if matches!(operation.action, Action::Arithmetic(..)) && !calculated.insert(column.id) {
                return Err(Error::invalid(format!(
                    "An UPDATE in a transaction changes column {} of {name} twice; combine the \
                     operands",
                    column.name
                )));
            }
        }
        Ok(())
    }
}

/// The times that all writes of a transaction share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTime {
    /// The write timestamp, in microseconds.
    pub(crate) timestamp: i64,
    /// The request time, in microseconds.
    pub(crate) now: i64,
    /// The local deletion time and the base for TTL expiry, in seconds.
    pub(crate) now_seconds: i64,
}

/// Modifications whose partition keys have been evaluated.
pub(crate) struct WriteSequence {
    writes: Vec<BoundWrite>,
    /// The partitions that several of the statements write.
    shared: BTreeSet<(TableId, PartitionKey)>,
}

struct BoundWrite {
    plan: Arc<ModifyPlan>,
    keyspace: KeyspaceId,
    /// Evaluated only once, because functions such as `uuid()` yield a different key each time.
    keys: Vec<PartitionKey>,
}

/// The columns that statements assign in a partition, by row. The static row has no position.
type AssignedColumns = BTreeSet<(Option<Vec<u8>>, ColumnId)>;

/// The state that the statements share while their mutations are built.
struct Builder<'a> {
    services: &'a Services,
    bindings: &'a Bindings<'a>,
    time: WriteTime,
    meter: &'a Meter,
    guard: ValueGuard<'a>,
    list_operations: Cell<u32>,
    repeated: Cell<RepeatedBytes>,
}

impl<'a> Builder<'a> {
    fn new(
        services: &'a Services,
        bindings: &'a Bindings<'a>,
        time: WriteTime,
        meter: &'a Meter,
    ) -> Builder<'a> {
        let guard = ValueGuard::new(&services.guardrails);
        let (list_operations, repeated) = Default::default();
        Builder { services, bindings, time, meter, guard, list_operations, repeated }
    }

    /// Adds what a statement writes to the partition `key` to `mutations`.
    fn write(
        &self,
        write: &BoundWrite,
        key: &PartitionKey,
        reads: &mut ReadSet<'_>,
        mutations: &mut MutationSet,
    ) -> Result<()> {
        let WriteTime { timestamp, now, now_seconds } = self.time;
        // An environment caches the `INSERT JSON` object of one statement.
        let environment = Environment::new(self.bindings, now, &*self.services.random, self.meter);
        let context =
            WriteContext::new(self.services, &environment, &self.guard, timestamp, now_seconds);
        let context = WriteContext { list_operations: Some(&self.list_operations), ..context };
        mutations.repeated = self.repeated.get();
        write.plan.write(write.keyspace, slice::from_ref(key), &context, reads, mutations)?;
        self.repeated.set(mutations.repeated);
        Ok(())
    }

    /// Like [`Self::write`], but returns the encoded mutation, if there is one.
    fn encode(
        &self,
        write: &BoundWrite,
        key: &PartitionKey,
        reads: &mut ReadSet<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let mut mutations = MutationSet::default();
        self.write(write, key, reads, &mut mutations)?;
        Ok(mutations.finish()?.pop())
    }
}

impl WriteSequence {
    /// Selects the rows that `writes` modify, and validates the statements without references.
    pub(crate) fn new(
        request: &Request<'_>,
        writes: &[WritePlan],
        bindings: &Bindings<'_>,
        selection: &mut ReadSelection,
    ) -> Result<WriteSequence> {
        let mut sequence = WriteSequence { writes: Vec::new(), shared: BTreeSet::new() };
        let mut written = BTreeSet::new();
        for WritePlan { plan, .. } in writes {
            let keyspace = request.keyspace_id(&plan.table)?;
            let keys = plan.select_written(keyspace, &request.environment(bindings), selection)?;
            for key in &keys {
                if !written.insert((plan.table.id, key.clone())) {
                    sequence.shared.insert((plan.table.id, key.clone()));
                }
            }
            sequence.writes.push(BoundWrite { plan: Arc::clone(plan), keyspace, keys });
        }
        sequence.validate(request, writes, bindings)?;
        Ok(sequence)
    }

    /// Builds and discards the mutations of the statements without references.
    fn validate(
        &self,
        request: &Request<'_>,
        plans: &[WritePlan],
        bindings: &Bindings<'_>,
    ) -> Result<()> {
        let now = request.context.timestamp_micros;
        let time = WriteTime { timestamp: now, now, now_seconds: request.now_seconds() };
        let builder = Builder::new(request.services, bindings, time, request.meter);
        let mark = request.meter.allocated();
        let mut mutations = MutationSet::default();
        let mut assigned = BTreeMap::<_, AssignedColumns>::new();
        for (write, plan) in self.writes.iter().zip(plans) {
            if plan.has_references {
                continue;
            }
            let table = &*write.plan.table;
            for key in &write.keys {
                let reads = &mut ReadSet::skipped();
                if !self.is_shared(table, key) {
                    builder.write(write, key, reads, &mut mutations)?;
                } else if let Some(mutation) = builder.encode(write, key, reads)? {
                    let columns = assigned.entry((table.id, key)).or_default();
                    add_assigned_columns(columns, table, &only_update(&mutation)?, request.meter)?;
                }
            }
        }
        request.meter.release_to(mark);
        Ok(())
    }

    fn is_shared(&self, table: &Table, key: &PartitionKey) -> bool {
        !self.shared.is_empty() && self.shared.contains(&(table.id, key.clone()))
    }

    /// Returns the partitions of each statement.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (&Table, &PartitionKey)> {
        self.writes.iter().flat_map(|write| write.keys.iter().map(|key| (&*write.plan.table, key)))
    }

    /// Passes a sample of the keys to the detector of hot partitions.
    pub(crate) fn sample_partitions(&self, services: &Services) {
        for (table, key) in self.partitions() {
            if services.partitions.should_sample() {
                services.partitions.record(PartitionAccess::Write, table.id, key.as_ref());
            }
        }
    }

    /// Returns the encoded mutations and the warnings. `bindings` includes the references.
    pub(crate) fn build(
        &self,
        services: &Services,
        bindings: &Bindings<'_>,
        rows: &SelectedRows,
        time: WriteTime,
        meter: &Meter,
    ) -> Result<(Vec<Vec<u8>>, Vec<String>)> {
        let builder = Builder::new(services, bindings, time, meter);
        let mut mutations = MutationSet::default();
        let mut reads = ReadSet::new(rows);
        let mut overlays = BTreeMap::new();
        for write in &self.writes {
            let table = &*write.plan.table;
            for key in &write.keys {
                if !self.is_shared(table, key) {
                    builder.write(write, key, &mut reads, &mut mutations)?;
                    continue;
                }
                let id = (write.keyspace, table.id, key);
                let new_overlay = || Overlay::new(time.timestamp, time.now_seconds);
                let overlay = overlays.entry(id).or_insert_with(new_overlay);
                let mut overlaid_reads = ReadSet::with_overlay(rows, overlay);
                let mutation = builder.encode(write, key, &mut overlaid_reads)?;
                meter.charge(overlaid_reads.merged_bytes)?;
                if let Some(mutation) = mutation {
                    meter.allocate(mutation.len())?;
                    overlay.add(&only_update(&mutation)?, meter)?;
                }
            }
        }
        for ((keyspace, table, key), overlay) in overlays {
            overlay.write_to(mutations.partition(keyspace, key).table(table))?;
        }
        let tables = || self.writes.iter().map(|write| &*write.plan.table).collect();
        let encoded = mutations.finish_and_check_size(services, None, &tables, &mut |_| {})?;
        Ok((encoded, builder.guard.into_warnings()))
    }
}

/// Returns the update in the mutation of one statement.
fn only_update(mutation: &[u8]) -> Result<TableUpdateRef<'_>> {
    match MutationRef::parse(mutation).map_err(storage_error)?.tables().next() {
        Some(update) => update.map_err(storage_error),
        None => Err(Error::server("a mutation updates no table")),
    }
}

/// Adds the columns of one statement's update. As in Cassandra, two statements may not give a
/// column values that are known before the read, unless it is a list.
fn add_assigned_columns(
    assigned: &mut AssignedColumns,
    table: &Table,
    update: &TableUpdateRef<'_>,
    meter: &Meter,
) -> Result<()> {
    let mut rows = Vec::new();
    if let Some(row) = update.static_row() {
        rows.push((None, RowRef::parse(row).map_err(storage_error)?));
    }
    for row in update.rows() {
        let (position, row) = row.map_err(storage_error)?;
        rows.push((Some(position), row));
    }
    for (position, row) in rows {
        let mut ids = BTreeSet::new();
        for entry in row.entries() {
            ids.insert(entry.map_err(storage_error)?.column());
        }
        for id in ids {
            meter.allocate(ASSIGNED_COLUMN_BYTES + position.map_or(0, <[u8]>::len))?;
            if !assigned.insert((position.map(<[u8]>::to_vec), id))
                && let Some(column) = table.column_by_id(id)
                && !matches!(column.ty, CqlType::List(_))
            {
                return Err(Error::invalid(format!(
                    "Transaction contains multiple updates to the same key and fields: column {} \
                     of {}.{}. Combine them into one statement",
                    column.name, table.keyspace, table.name
                )));
            }
        }
    }
    Ok(())
}
