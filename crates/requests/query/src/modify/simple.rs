//! Fast path for the most common writes: one row of one partition, selected by single values, with
//! whole values assigned to single-cell columns. It allocates only buffers that storage retains.
//!
//! A test checks that its output matches the general path in `write`.

use std::borrow::Cow;

use cql_lite::types::cost;
use cql_lite::types::key::clustering::{ROW, original_key};
use cql_lite::types::key::{encode_component, needs_original_key};
use cql_lite::types::partition_key;
use helenus_platform::murmur3;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{
    Cell, KeyspaceId, Liveness, MutationBuilder, PartitionKeyRef, RowBuilder, Token,
};

use super::limits::{
    CLUSTERING_BYTES_MAX, RepeatedBytes, check_clustering_size, check_indexed_values,
    check_mutation_size,
};
use super::operation::Action;
use super::plan::{ModifyKind, ModifyPlan, Target};
use super::write::{
    CellTimes, MutationSet, OPERATION_COST, PARTITION_BYTES, ROW_COST, WriteContext,
};
use crate::restriction::{KeyComponentRestriction, check_single_component_key, required_value};
use crate::row::key_columns;
use crate::term::{Environment, Term, TermValue};

/// An index cannot make a single row of this size, with its key, large or slow.
const SMALL_ROW_BYTES: usize = 1 << 10;

impl ModifyPlan {
    /// Returns whether the plan qualifies for the fast path.
    pub(crate) fn qualifies_as_simple(&self) -> bool {
        let is_assignment = |action: &Action| matches!(action, Action::Set(_));
        self.kind != ModifyKind::Delete
            && self.statics.is_empty()
            && !self.conditions.is_conditional()
            && !self.table.counter
            && !self.table.is_transactional()
            && self.table.compact.is_none()
            && self.constraints.is_none()
            && self.partition.iter().all(|part| matches!(part, KeyComponentRestriction::Equal(_)))
            && self
                .regulars
                .iter()
                .all(|o| is_assignment(&o.action) && !o.column.ty.is_multi_cell())
            && match &self.target {
                Target::Rows(restrictions) => {
                    restrictions.iter().all(|part| part.single_term().is_some())
                }
                _ => false,
            }
    }

    /// Returns whether the plan is simple and calls no function, such as `now()`, whose results would
    /// reveal the order of execution.
    pub(crate) fn is_commutative(&self) -> bool {
        let is_value = |term: &Term| matches!(term, Term::Constant(_) | Term::Marker { .. });
        let is_key_value =
            |part: &_| matches!(part, KeyComponentRestriction::Equal(term) if is_value(term));
        let Target::Rows(clustering) = &self.target else { return false };
        self.is_simple
            && self.timestamp.iter().chain(&self.ttl).all(is_value)
            && self.partition.iter().all(is_key_value)
            && clustering.iter().all(|part| part.single_term().is_some_and(is_value))
            && self.actions().all(|action| matches!(action, Action::Set(term) if is_value(term)))
    }

    /// Encodes the mutation of a simple plan, or returns `None` if it is empty.
    pub(super) fn write_simple(
        &self,
        keyspace: KeyspaceId,
        context: &WriteContext<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let times = self.cell_times(context)?;
        let key = self.simple_key(context.environment)?;
        let mut position = Vec::new();
        let Some(row) = self.simple_row(context, times, &mut position)? else { return Ok(None) };
        let token = Token(murmur3::token(&key));
        check_mutation_size(&self.table, &key, row.len(), context.bytes_max)?;
        check_indexed_values(&self.table, &key, &position, &row, context.guard)?;
        if key.len() + position.len() + row.len() > SMALL_ROW_BYTES
            && !self.table.indexes.is_empty()
        {
            RepeatedBytes::default().add_terms(&self.table, (&key, &position), &row, context)?;
        }
        let partition = PartitionKeyRef { token, key: &key };
        let mutation =
            MutationBuilder::single_row(keyspace, partition, self.table.id, &position, &row)
                .map_err(storage_error)?;
        check_mutation_size(&self.table, &key, mutation.len(), context.bytes_max)?;
        Ok(Some(mutation))
    }

    /// Adds the row of a simple plan to the `mutations` of a batch.
    pub(super) fn add_simple(
        &self,
        keyspace: KeyspaceId,
        context: &WriteContext<'_>,
        mutations: &mut MutationSet,
    ) -> Result<()> {
        let meter = context.environment.meter;
        let key = self.simple_key(context.environment)?;
        let times = self.cell_times(context)?;
        meter.charge(ROW_COST + OPERATION_COST * self.regulars.len())?;
        meter.allocate(PARTITION_BYTES + 2 * key.len())?;
        mutations.repeated.add_events(&self.table, &key, 1, context.bytes_max)?;
        let mut position = Vec::new();
        let row = self.simple_row(context, times, &mut position)?;
        if let Some(row) = &row {
            mutations.bytes += position.len() + row.len();
            meter.charge(2 * (position.len() + row.len()))?;
            check_mutation_size(&self.table, &key, mutations.bytes, context.bytes_max)?;
            mutations.repeated.add_terms(&self.table, (&key, &position), row, context)?;
            check_indexed_values(&self.table, &key, &position, row, context.guard)?;
        }
        let table = mutations.partition_of(keyspace, &key).table(self.table.id);
        if let Some(row) = &row {
            table.row(&position, row);
        }
        Ok(())
    }

    /// Encodes the row and its `position`. Returns `None` if it is empty.
    #[inline(always)]
    fn simple_row(
        &self,
        context: &WriteContext<'_>,
        times: CellTimes,
        position: &mut Vec<u8>,
    ) -> Result<Option<Vec<u8>>> {
        let environment = context.environment;
        let overhead = 16 * (self.regulars.len() + 2);
        let mut row = RowBuilder::with_capacity(environment.bindings.bytes() + overhead);
        self.simple_position(environment, position, &mut row)?;
        if self.kind == ModifyKind::Insert {
            row.liveness(Liveness::expiring(times.timestamp, times.ttl, times.expiry()));
        }
        for operation in &self.regulars {
            let Action::Set(term) = &operation.action else {
                debug_assert!(false, "a simple plan has only assignments");
                continue;
            };
            let id = operation.column.id;
            match term.evaluate(environment)? {
                TermValue::Unset => {}
                TermValue::Null => {
                    row.cell(Cell::tombstone(id, times.timestamp, times.now_seconds));
                }
                TermValue::Bytes(bytes) => {
                    context.guard.check_value(&operation.column, &bytes)?;
                    let ttl = times.ttl;
                    let expiry = times.expiry();
                    row.cell(Cell::expiring(id, times.timestamp, ttl, expiry, &bytes));
                }
            }
        }
        if row.is_empty() {
            return Ok(None);
        }
        row.finish().map(Some).map_err(storage_error)
    }

    /// Returns the serialized partition key.
    fn simple_key<'a>(&'a self, environment: &Environment<'a>) -> Result<Cow<'a, [u8]>> {
        if let [KeyComponentRestriction::Equal(term)] = self.partition.as_slice() {
            let bytes = required_value(term, &self.table.partition_key[0].name, environment)?;
            check_single_component_key(&bytes)?;
            return Ok(bytes);
        }
        let mut components = Vec::with_capacity(self.partition.len());
        for (part, column) in self.partition.iter().zip(&self.table.partition_key) {
            if let KeyComponentRestriction::Equal(term) = part {
                components.push(required_value(term, &column.name, environment)?);
            }
        }
        let components: Vec<&[u8]> = components.iter().map(AsRef::as_ref).collect();
        let key = partition_key::compose(&components);
        key.map(Cow::Owned).map_err(|error| Error::invalid(error.to_string()))
    }

    /// Encodes the clustering position, and stores the original key in the row if it is not
    /// canonical.
    fn simple_position(
        &self,
        environment: &Environment<'_>,
        position: &mut Vec<u8>,
        row: &mut RowBuilder,
    ) -> Result<()> {
        let Target::Rows(restrictions) = &self.target else {
            debug_assert!(false, "a simple plan targets one row");
            return Ok(());
        };
        let mut keeps_original_key = false;
        let mut is_too_long = false;
        for (part, column) in restrictions.iter().zip(&self.table.clustering) {
            let Some(term) = part.single_term() else {
                debug_assert!(false, "a simple plan has one value per clustering column");
                continue;
            };
            let bytes = required_value(term, &column.name, environment)?;
            is_too_long |= bytes.len() > CLUSTERING_BYTES_MAX;
            keeps_original_key |= needs_original_key(&column.ty, &bytes);
            if !cost::has_plain_order(&column.ty) {
                environment.meter.charge(cost::key(&column.ty, bytes.len()))?;
            }
            encode_component(&column.ty, Some(&bytes), column.descending, position)?;
        }
        position.push(ROW);
        if !is_too_long && !keeps_original_key {
            return Ok(());
        }
        let mut values = Vec::with_capacity(restrictions.len());
        for term in restrictions.iter().filter_map(|part| part.single_term()) {
            values.push(term.evaluate(environment)?);
        }
        let values: Vec<Option<&[u8]>> = values.iter().map(TermValue::bytes).collect();
        if is_too_long {
            return check_clustering_size(values.iter().map(|value| value.map_or(0, <[u8]>::len)));
        }
        if let Some(bytes) = original_key(&key_columns(&self.table), &values) {
            row.original_key(&bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helenus_platform::clock::ManualClock;
    use helenus_platform::random::SeededRandom;
    use helenus_request::guardrails::Guardrails;

    use super::*;
    use crate::bindings::Bindings;
    use crate::guardrails::value::ValueGuard;
    use crate::modify::read::ReadSet;
    use crate::prepare;
    use crate::prepared::Plan;
    use crate::tests::schema_from;
    use helenus_coordinator::TimestampGenerator;

    #[test]
    fn fast_path_matches_general_path() {
        let schema = schema_from(&[
            "CREATE TABLE ks.a (k int PRIMARY KEY, v text, n int)",
            "CREATE TABLE ks.b (k int, l text, c decimal, d text, v int, w blob, \
             PRIMARY KEY ((k, l), c, d)) WITH CLUSTERING ORDER BY (c DESC, d ASC) \
             AND default_time_to_live = 60",
        ]);
        let statements = [
            "INSERT INTO ks.a (k, v, n) VALUES (1, 'x', 5)",
            "INSERT INTO ks.a (n, k, v) VALUES (5, 1, null) USING TTL 5 AND TIMESTAMP 7",
            "INSERT INTO ks.a (k) VALUES (1)",
            "UPDATE ks.a SET n = 4, v = 'y' WHERE k = 9",
            "INSERT INTO ks.b (k, l, c, d, w, v) VALUES (1, 'l', 1.00, 'd', 0xff, 2)",
            "UPDATE ks.b USING TTL 0 SET v = null WHERE k = 1 AND l = '' AND c = 2 AND d = ''",
        ];
        let clock = Arc::new(ManualClock::new(1_000_000));
        let timestamps = TimestampGenerator::new(clock, 0);
        let random = SeededRandom::new(1);
        let guardrails = Guardrails::default();
        let meter = helenus_platform::meter::Meter::default();
        for text in statements {
            let prepared = prepare(&schema, None, text, Default::default(), None, &meter).unwrap();
            let Plan::Modify(plan) = &prepared.plan else { panic!("{text}") };
            assert!(plan.is_simple, "{text}");
            let bindings = Bindings::EMPTY;
            let environment = Environment::new(&bindings, 1_000_000, &random, &meter);
            let context = WriteContext {
                environment: &environment,
                timestamp: 99,
                is_conditional: false,
                now_seconds: 1,
                timestamps: &timestamps,
                list_operations: None,
                bytes_max: 1 << 20,
                guard: &ValueGuard::new(&guardrails),
            };
            let keyspace = KeyspaceId(3);
            let fast_path_mutation = plan.write_simple(keyspace, &context).unwrap();
            let mut batch = MutationSet::default();
            plan.add_simple(keyspace, &context, &mut batch).unwrap();
            assert_eq!(batch.finish().unwrap().pop(), fast_path_mutation, "{text}");
            let mut general_path_mutations = MutationSet::default();
            let keys = plan.partition_keys(&environment).unwrap();
            let mut reads = ReadSet::default();
            plan.write(keyspace, &keys, &context, &mut reads, &mut general_path_mutations).unwrap();
            assert_eq!(
                general_path_mutations.finish().unwrap().pop(),
                fast_path_mutation,
                "{text}"
            );
        }
    }
}
