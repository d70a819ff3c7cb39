//! `EXPLAIN` of modifications and batches: describes what they write, and by which protocol.

use std::collections::BTreeMap;

use cql_lite::wire::{BatchKind, Consistency, ResponseWriter, WriteType};
use helenus_consensus::message::TRANSACTION_PARTITIONS_MAX;
use helenus_consensus::transaction_commit_level;
use helenus_coordinator::{Partition, ReadSelection, WriteOptions};
use helenus_replica::storage_error;
use helenus_request::error::Result;
use helenus_schema::Table;
use helenus_storage::model::{KeyspaceId, MutationRef, PartitionKey};

use super::execute::WriteRequest;
use super::plan::{ModifyKind, ModifyPlan, Target};
use crate::explain::{
    Explanation, LISTED_MAX, ROUTING_COST, count, describe_key, describe_slice, equalities,
    placement,
};
use crate::names::table_name;
use crate::restriction::{row_keys, slices};
use crate::term::Environment;

/// The partitions of a request, each with the first table that is written in it.
type WrittenPartitions<'t> = BTreeMap<(KeyspaceId, PartitionKey), &'t Table>;

impl WriteRequest<'_> {
    /// Adds the rows that explain the request to `out`. `writer` receives only warnings.
    pub(crate) fn explain(
        &self,
        writer: &mut ResponseWriter<'_>,
        out: &mut Explanation,
    ) -> Result<()> {
        if self.is_transactional()
            && let Some((selection, update)) = self.bind_transactional()?
        {
            for warning in update.validate(self.timestamp, self.request.meter)? {
                writer.warn(warning);
            }
            return self.explain_transactional(&selection, out);
        }
        let write_type = self.write_type();
        let mut mutations = None;
        if self.requires_read() && write_type != WriteType::Counter {
            let (_, update) = self.bind_update(write_type)?;
            for warning in update.validate(self.timestamp, self.request.meter)? {
                writer.warn(warning);
            }
        } else {
            mutations = Some(self.build_mutations(writer)?);
        }
        let partitions = self.push_statements(out)?;
        let mutation_count = mutations.as_ref().map_or(partitions.len(), Vec::len);
        if mutation_count == 0 {
            out.push("access", "none: the statement changes nothing");
            return Ok(());
        }
        out.push("access", format!("write to {}", count(partitions.len(), "partition")));
        let consistency = self.request.options.consistency;
        let is_local = self.push_partitions(&partitions, consistency, out)?;

        let coordinator = &self.request.services.coordinator;
        match (write_type, partitions.first_key_value()) {
            (WriteType::Cas, Some(((keyspace, key), table))) => {
                out.push("read", "the conditions are tested on the stored rows before the write");
                let partition =
                    Partition { keyspace: *keyspace, table: table.id, key: key.clone() };
                let quorum =
                    self.request.services.paxos.explain(&partition, self.serial_consistency());
                if let Some(quorum) = out.if_available(quorum)? {
                    out.push_paxos(quorum);
                }
            }
            (WriteType::Counter, _) if self.requires_read() => {
                let mut leader = "this node";
                for mutation in mutations.iter().flatten() {
                    let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
                    if !coordinator.is_counter_leader(&mutation)? {
                        leader = "a replica of each partition";
                    }
                }
                out.push("counter", format!("{leader} reads its shard, then replicates the sum"));
                out.push("advice", "a counter update is not idempotent; a retry may count twice");
            }
            _ if self.requires_read() => {
                out.push("read", format!("the stored rows are read at {consistency} first"));
            }
            _ => out.push("read", "none"),
        }
        self.push_views(out);
        if self.batch.is_some() {
            let options = WriteOptions::new(consistency, write_type, mutation_count);
            let batchlog = match options.write_type {
                WriteType::Batch if is_local => "not needed: this node writes the batch alone",
                WriteType::Batch => "the batch is stored first, and replayed if this node fails",
                _ if mutation_count == 1 => "not needed: the batch is one mutation",
                _ => "not used: a failure can leave the batch partly applied",
            };
            out.push("batchlog", batchlog);
        }
        Ok(())
    }

    fn explain_transactional(
        &self,
        selection: &ReadSelection,
        out: &mut Explanation,
    ) -> Result<()> {
        let partitions = self.push_statements(out)?;
        // Unlike a mutation, a Paxos value belongs to one table.
        let partition_count = selection.partitions().count();
        out.push("access", format!("write to {}", count(partition_count, "partition")));
        let consistency = transaction_commit_level(self.request.options.consistency);
        self.push_partitions(&partitions, consistency, out)?;
        out.push("read", "the table is transactional, so the stored rows are read first");
        if let Some(((keyspace, key), table)) = partitions.first_key_value() {
            let partition = Partition { keyspace: *keyspace, table: table.id, key: key.clone() };
            let quorum = self.request.services.paxos.explain(&partition, Consistency::Serial);
            if let Some(quorum) = out.if_available(quorum)? {
                out.push_paxos(quorum);
            }
        }
        self.push_views(out);
        if partition_count > TRANSACTION_PARTITIONS_MAX {
            let limit = count(TRANSACTION_PARTITIONS_MAX, "partition");
            out.push("rejected", format!("a transaction covers at most {limit}"));
        } else if partition_count > 1 {
            out.push("transaction", "all partitions are written atomically and in isolation");
        }
        Ok(())
    }

    /// Lists the materialized views that the request may add rows to. Deletions write no pointers.
    fn push_views(&self, out: &mut Explanation) {
        let schema = self.request.services.metadata.schema();
        let mut views = BTreeMap::new();
        for statement in self.statements {
            if matches!(statement.plan.kind, ModifyKind::Delete) {
                continue;
            }
            for mapping in schema.views_of(statement.plan.table.id) {
                views.insert(mapping.view.id, &mapping.view);
            }
        }
        for view in views.values().take(LISTED_MAX) {
            let name = table_name(view);
            out.push(
                "view",
                format!("{name}: a pointer is written first for each row that it gains"),
            );
        }
        out.end_list("view", views.len());
    }

    /// Lists the statements with the rows that they write, and returns their partitions.
    fn push_statements(&self, out: &mut Explanation) -> Result<WrittenPartitions<'_>> {
        if let Some(kind) = self.batch {
            let kind = match kind {
                BatchKind::Logged => "logged",
                BatchKind::Unlogged => "unlogged",
                BatchKind::Counter => "counter",
            };
            out.push("batch", format!("{kind}, {}", count(self.statements.len(), "statement")));
        }
        let mut partitions = WrittenPartitions::new();
        for (index, statement) in self.statements.iter().enumerate() {
            let plan = statement.plan;
            let environment = self.request.environment(&statement.bindings);
            if index < LISTED_MAX {
                push_statement(plan, &environment, out)?;
            }
            let keyspace = self.request.keyspace_id(&plan.table)?;
            for key in plan.partition_keys(&environment)? {
                self.request.meter.charge(ROUTING_COST)?;
                partitions.entry((keyspace, key)).or_insert(&*plan.table);
            }
        }
        out.end_list("statement", self.statements.len());
        Ok(partitions)
    }

    /// Lists the partitions with their replicas. Returns whether this node writes them all alone.
    fn push_partitions(
        &self,
        partitions: &WrittenPartitions<'_>,
        consistency: Consistency,
        out: &mut Explanation,
    ) -> Result<bool> {
        let coordinator = &self.request.services.coordinator;
        let mut is_local = true;
        let mut unavailable = None;
        let mut requirements = Vec::new();
        for (index, ((keyspace, key), table)) in partitions.iter().enumerate() {
            if index < LISTED_MAX {
                let placement = placement(self.request, table)?;
                out.push("partition", describe_key(table, key)?);
                out.push_replicas(self.request, &placement, placement.replicas(key.token.0));
            }
            let route = coordinator.explain_write(*keyspace, key.token, consistency)?;
            is_local &= route.is_local;
            unavailable = unavailable.or(route.unavailable);
            if requirements.len() < LISTED_MAX && !requirements.contains(&route.block_for) {
                requirements.push(route.block_for);
            }
        }
        out.end_list("partition", partitions.len());
        for block_for in &requirements {
            out.push_consistency(consistency, block_for);
        }
        match unavailable {
            Some(error) => out.push("rejected", error.message),
            None if is_local => out.push("route", "this node writes alone"),
            None => out.push("route", "sent to all live replicas"),
        }
        Ok(is_local)
    }
}

/// Adds a statement with the rows that it writes.
pub(crate) fn push_statement(
    plan: &ModifyPlan,
    environment: &Environment<'_>,
    out: &mut Explanation,
) -> Result<()> {
    let table = &plan.table;
    let verb = match plan.kind {
        ModifyKind::Insert => "INSERT into",
        ModifyKind::Update => "UPDATE of",
        ModifyKind::Delete => "DELETE from",
    };
    out.push("statement", format!("{verb} {}", table_name(table)));
    if !table.has_declared_clustering() {
        return Ok(());
    }
    match &plan.target {
        Target::Rows(restrictions) => {
            let rows = row_keys(restrictions, &table.clustering, environment)?;
            for values in rows.iter().take(LISTED_MAX) {
                out.push("rows", equalities(&table.clustering, values)?.join(" AND "));
            }
            out.end_list("rows", rows.len());
        }
        Target::Range(restrictions) => {
            let ranges = slices(restrictions, &table.clustering, environment)?;
            for range in ranges.iter().take(LISTED_MAX) {
                out.push("rows", format!("{} (range tombstone)", describe_slice(table, range)?));
            }
            out.end_list("rows", ranges.len());
        }
        Target::Partition => out.push("rows", "all rows (partition tombstone)"),
        Target::Static => out.push("rows", "the static row"),
    }
    Ok(())
}
