//! The `LET` and `SELECT` statements of a transaction, whose rows the coordinator reads at once.

use std::sync::Arc;

use cql_lite::wire::{Consistency, ResponseWriter};
use helenus_consensus::message::TRANSACTION_PARTITIONS_MAX;
use helenus_coordinator::{ReadSelection, SelectedRows};
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, Result};
use helenus_request::workload::RowCounts;
use helenus_storage::model::{PartitionKey, RowRef, position};
use helenus_storage::{Flow, Partitions, ReadCommand, Sink};

use super::SelectPlan;
use super::columns::NeededColumns;
use super::execute::{
    check_in_guardrails, limit_value, new_progress, read_command, sample_partitions,
};
use super::sink::{RowSink, SelectLimits, SelectProgress};
use crate::guardrails::read::{result_size_warning, result_too_large};
use crate::masks::ColumnMasks;
use crate::number::to_i64;
use crate::request::Request;
use crate::restriction::ColumnRef;
use crate::restriction::RankedBy;
use crate::services::Services;
use crate::term::{Environment, Term};

/// The memory of one slice of one partition's read, apart from its bounds.
const SLICE_BYTES: usize = 128;
/// The cost of decoding or copying a byte of a row, in nanoseconds.
const ROW_BYTE_COST: usize = 4;
/// The cost of passing a partition to a sink, apart from its slices and rows, in nanoseconds.
const PARTITION_COST: usize = 200;

impl SelectPlan {
    /// Returns the columns that the selection uses.
    pub(crate) fn selected_columns(&self) -> Vec<ColumnRef> {
        NeededColumns::of(&self.selectors).columns
    }

    /// Checks that this may be the query of `variable`, or else the `SELECT` of a transaction.
    pub(crate) fn check_in_transaction(&self, variable: Option<&str>) -> Result<()> {
        if self.grouping() == Some(super::aggregate::Grouping::Top) {
            return Err(Error::invalid(
                "Within a transaction, ORDER BY must follow the clustering order of the table",
            ));
        }
        if self.aggregates.is_some() {
            return Err(Error::invalid("No aggregation functions allowed within a transaction"));
        }
        let ranking = self.restrictions.ranking.as_ref();
        if ranking.is_some_and(|ranking| matches!(ranking.by, RankedBy::Text(_)))
            || !self.scored_columns.is_empty()
        {
            return Err(Error::invalid(
                "A transaction cannot select or order by the score of BM25, only require it to be > 0",
            ));
        }
        if !self.selects_keys() {
            return Err(Error::invalid(format!(
                "A SELECT in a transaction must restrict the whole partition key of {}.{} with = \
                 or IN",
                self.table.keyspace, self.table.name
            )));
        }
        match &self.limit {
            None => self.check_limit(u64::MAX, variable),
            Some(Term::Constant(Some(limit))) => {
                self.check_limit(to_i64(limit).unsigned_abs(), variable)
            }
            // A bound limit is checked by each execution.
            Some(_) => Ok(()),
        }
    }

    fn check_limit(&self, limit: u64, variable: Option<&str>) -> Result<()> {
        if limit != u64::MAX && self.restrictions.partition.has_in() {
            return Err(Error::invalid(
                "A SELECT in a transaction cannot have both IN on the partition key and a LIMIT; \
                 use PER PARTITION LIMIT",
            ));
        }
        // As in Cassandra, a variable takes the first of the rows that `IN` names.
        let is_one_row = !self.table.has_declared_clustering() || self.names_rows();
        match variable {
            Some(name) if !is_one_row && limit != 1 => Err(Error::invalid(format!(
                "SELECT must specify either all primary key elements or all partition key elements \
                 and LIMIT 1, because LET {name} reads one row"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether each slice of the query is a single row.
    fn names_rows(&self) -> bool {
        let clustering = &self.restrictions.clustering;
        clustering.last().map_or(0, |part| part.end()) == self.table.clustering.len()
            && !clustering.iter().any(|part| part.is_slice())
    }
}

/// A query of a transaction whose restrictions and limits have been evaluated.
pub(crate) struct TransactionRead {
    plan: Arc<SelectPlan>,
    command: ReadCommand,
    limits: SelectLimits,
    /// The query index of each partition. Empty if the rows are selected by their positions.
    queries: Vec<usize>,
    /// The masks of the values that are returned to the client.
    pub(crate) masks: Option<Arc<ColumnMasks>>,
}

impl TransactionRead {
    /// Evaluates `plan` without reading. `writer` receives only warnings.
    pub(crate) fn new(
        request: &Request<'_>,
        plan: &Arc<SelectPlan>,
        environment: &Environment<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<TransactionRead> {
        let guardrails = &request.services.guardrails.limits;
        let per_partition_limit = plan.per_partition_limit.as_ref();
        // A transaction cannot be resumed, so its result is one page.
        let limits = SelectLimits {
            rows: limit_value(plan.limit.as_ref(), "LIMIT", environment)?,
            per_partition: limit_value(per_partition_limit, "PER PARTITION LIMIT", environment)?,
            page_rows: u64::MAX,
            response_bytes: guardrails.coordinator_read_size.fail(),
            page_bytes: usize::MAX,
        };
        let tombstones_max = guardrails.tombstone.fail();
        let mut command = read_command(plan, request.now_seconds(), tombstones_max, environment)?;
        check_in_guardrails(plan, guardrails, &command, writer)?;
        if !plan.restrictions.has_filters() {
            let limit = u32::try_from(limits.rows).unwrap_or(u32::MAX);
            command.rows_per_partition_max = command.rows_per_partition_max.min(limit);
        }
        let plan = Arc::clone(plan);
        Ok(TransactionRead { plan, command, limits, queries: Vec::new(), masks: None })
    }

    /// Adds the rows of the query to `selection`. `variable` is the name that `LET` gives it.
    pub(crate) fn select(
        &mut self,
        request: &Request<'_>,
        variable: Option<&str>,
        selection: &mut ReadSelection,
    ) -> Result<()> {
        self.plan.check_limit(self.limits.rows, variable)?;
        let keys = self.command.partitions.keys();
        let partitions_max = if variable.is_some() { 1 } else { TRANSACTION_PARTITIONS_MAX };
        if keys.len() > partitions_max {
            let statement = variable.map_or("A SELECT".to_owned(), |name| format!("LET {name}"));
            return Err(Error::invalid(format!(
                "{statement} reads {} partitions in a transaction, the maximum is {partitions_max}",
                keys.len()
            )));
        }
        let keyspace = request.keyspace_id(&self.plan.table)?;
        let slices = &self.command.slices;
        let slices_bytes: usize =
            slices.iter().map(|slice| SLICE_BYTES + slice.start.len() + slice.end.len()).sum();
        // Named rows arrive with the prepare, even if other statements use the partition.
        let names_rows = self.plan.names_rows() && !self.plan.distinct;
        for key in keys {
            request.meter.allocate(slices_bytes + key.key.len())?;
            if !names_rows {
                let command = self.command.for_partitions(Partitions::Single(key.clone()));
                self.queries.push(selection.add_query(keyspace, command));
                continue;
            }
            let rows = selection.partition(keyspace, self.plan.table.id, key.clone());
            for slice in slices {
                let components = slice.start.split_last().map_or(&[][..], |(_, prefix)| prefix);
                rows.select_row(&[components, &[position::ROW]].concat());
            }
        }
        Ok(())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.command.partitions.keys().iter()
    }

    /// Passes a sample of the keys to the detector of hot partitions.
    pub(crate) fn sample_partitions(&self, services: &Services) {
        sample_partitions(services, &self.command);
    }

    fn progress(&self, environment: &Environment<'_>) -> Result<SelectProgress> {
        let masks = self.masks.clone();
        new_progress(&self.plan, self.limits, u64::MAX, masks, self.command.now, environment)
    }

    /// Passes the query's part of `rows` to `sink`, until that stops.
    fn emit(&self, rows: &SelectedRows, meter: &Meter, sink: &mut dyn Sink) -> Result<()> {
        for (index, key) in self.keys().enumerate() {
            meter.charge(PARTITION_COST * self.command.slices.len())?;
            let partition = match self.queries.get(index) {
                Some(query) => rows.query(*query),
                None => rows.partition(self.plan.table.id, key),
            };
            let Some(partition) = partition else {
                return Err(Error::server("a partition of the transaction was not read"));
            };
            if partition.emit(key, &self.command, sink)? == Flow::Stop {
                break;
            }
        }
        Ok(())
    }

    /// Returns the first row of the query's result.
    pub(crate) fn first_row<'a>(
        &'a self,
        rows: &SelectedRows,
        environment: &Environment<'a>,
    ) -> Result<Option<VariableRow<'a>>> {
        let meter = environment.meter;
        let progress = self.progress(environment)?;
        let mut variable =
            VariableRow { plan: &self.plan, progress, row: Vec::new(), meter, is_found: false };
        self.emit(rows, meter, &mut variable)?;
        if let Some(error) = variable.progress.failure.take() {
            return Err(error);
        }
        meter.allocate(variable.progress.current.value_bytes())?;
        Ok(variable.is_found.then_some(variable))
    }

    /// Writes the rows of a result that the caller has begun.
    pub(crate) fn write_rows(
        &self,
        services: &Services,
        rows: &SelectedRows,
        environment: &Environment<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<RowCounts> {
        let Environment { random, meter, .. } = *environment;
        let mut progress = self.progress(environment)?;
        let mut sink = RowSink::new(&self.plan, &mut progress, writer, random, meter);
        self.emit(rows, meter, &mut sink)?;
        if let Some(error) = progress.failure.take() {
            return Err(error);
        }
        if let Some(bytes_max) = progress.exceeded_bytes_max {
            return Err(self.too_large_error(services, bytes_max));
        }
        let threshold = services.guardrails.limits.coordinator_read_size.warn();
        if writer.body_bytes() as u64 > threshold {
            writer.warn(result_size_warning(&self.plan.table, threshold, None));
        }
        Ok(RowCounts { read: progress.rows_read, returned: progress.rows_emitted, tombstones: 0 })
    }

    /// Returns the error for a result of more than `bytes_max` bytes.
    pub(crate) fn too_large_error(&self, services: &Services, bytes_max: u64) -> Error {
        result_too_large(services, Consistency::Serial, &self.plan.table, bytes_max, None)
    }
}

/// The row that a `LET` has read. As a sink, it keeps the first row that [`RowSink`] would write.
pub(crate) struct VariableRow<'p> {
    plan: &'p SelectPlan,
    progress: SelectProgress,
    /// The encoded row. Empty if the partition has only static columns.
    row: Vec<u8>,
    meter: &'p Meter,
    is_found: bool,
}

impl VariableRow<'_> {
    /// Returns the clear value of a selected column.
    pub(crate) fn value(&self, column: ColumnRef) -> Option<&[u8]> {
        self.progress.current.value(&self.plan.projection, &self.row, column)
    }

    fn enter_partition(
        &mut self,
        key: &PartitionKey,
        static_row: Option<RowRef<'_>>,
    ) -> Result<Flow> {
        let VariableRow { plan, progress, .. } = self;
        let static_bytes = static_row.map_or(&[][..], |row| row.bytes());
        self.meter.charge(ROW_BYTE_COST * static_bytes.len())?;
        progress.current.enter_partition(&plan.projection, key, static_row, self.meter)?;
        progress.key = Some(key.clone());
        progress.filter_partition(key, static_row, self.meter)?;
        Ok(if progress.partition_matches { Flow::Continue } else { Flow::Stop })
    }

    fn process_row(&mut self, position: &[u8], row: RowRef<'_>) -> Result<Flow> {
        let VariableRow { plan, progress, row: encoded, .. } = self;
        progress.partition_has_rows = true;
        if !progress.accepts(position, row, self.meter)? {
            return Ok(Flow::Continue);
        }
        self.meter.allocate(row.bytes().len())?;
        progress.current.load_row(&plan.projection, position, row, self.meter)?;
        *encoded = row.bytes().to_vec();
        self.is_found = true;
        Ok(Flow::Stop)
    }
}

impl Sink for VariableRow<'_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        let result = self.enter_partition(key, static_row);
        self.progress.stop_on_error(result)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let result = self.process_row(position, row);
        self.progress.stop_on_error(result)
    }

    fn end_partition(&mut self) -> Flow {
        let VariableRow { plan, progress, .. } = self;
        self.is_found |=
            !progress.partition_has_rows && plan.restrictions.selects_whole_partitions();
        Flow::Stop
    }
}
