//! `EXPLAIN` of a transaction: describes what it reads, what it may write, and where.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::wire::{Consistency, ResponseWriter};
use helenus_consensus::message::TRANSACTION_PARTITIONS_MAX;
use helenus_consensus::transaction_commit_level;
use helenus_coordinator::Partition;
use helenus_request::error::Result;
use helenus_schema::Table;
use helenus_storage::model::{PartitionKey, TableId};

use super::TransactionPlan;
use super::execute::BoundTransaction;
use crate::bindings::Bindings;
use crate::explain::{Explanation, LISTED_MAX, ROUTING_COST, count, describe_key, placement};
use crate::modify::push_statement;
use crate::names::table_name;
use crate::request::Request;

/// The partitions of a transaction, each with its table and whether a branch writes it.
type Partitions<'t> = BTreeMap<(TableId, &'t PartitionKey), (&'t Table, bool)>;

/// Adds the rows that explain a transaction to `out`. `writer` receives only warnings.
pub(crate) fn explain(
    request: &Request<'_>,
    plan: &Arc<TransactionPlan>,
    bindings: &Bindings<'_>,
    writer: &mut ResponseWriter<'_>,
    out: &mut Explanation,
) -> Result<()> {
    let (transaction, _) = BoundTransaction::new(request, plan, bindings, writer)?;
    let kind = if plan.is_read_only() { "read-only" } else { "read-write" };
    out.push("transaction", format!("{kind}, strictly serializable"));
    push_statements(request, plan, bindings, out)?;

    let mut partitions = Partitions::new();
    for (read, read_plan) in transaction.reads.iter().zip(&plan.reads) {
        let table = &*read_plan.select.table;
        for key in read.keys() {
            partitions.insert((table.id, key), (table, false));
        }
    }
    for (table, key) in transaction.branches.iter().flat_map(|branch| branch.partitions()) {
        partitions.insert((table.id, key), (table, true));
    }
    let written = partitions.values().filter(|(_, is_written)| *is_written).count();
    let total = count(partitions.len(), "partition");
    out.push("access", format!("reads {total}, and may write {written} of them"));
    push_partitions(request, &partitions, out)?;
    if written > 0 {
        let level = transaction_commit_level(request.options.consistency);
        out.push("consistency", format!("{level}: for the commit of each written partition"));
    }
    Ok(())
}

fn push_statements(
    request: &Request<'_>,
    plan: &TransactionPlan,
    bindings: &Bindings<'_>,
    out: &mut Explanation,
) -> Result<()> {
    for read in plan.reads.iter().take(LISTED_MAX) {
        let table = table_name(&read.select.table);
        let statement = match &read.name {
            Some(name) => format!("LET {name}"),
            None => "SELECT".to_owned(),
        };
        out.push("read", format!("{statement} from {table}"));
    }
    out.end_list("read", plan.reads.len());

    for (index, branch) in plan.branches.iter().enumerate().take(LISTED_MAX) {
        match (index, &branch.condition) {
            (0, None) => {}
            (0, Some(_)) => out.push("branch", "IF"),
            (_, Some(_)) => out.push("branch", "ELSE IF"),
            (_, None) => out.push("branch", "ELSE"),
        }
        for write in branch.writes.iter().take(LISTED_MAX) {
            push_statement(&write.plan, &request.environment(bindings), out)?;
        }
        out.end_list("statement", branch.writes.len());
    }
    out.end_list("branch", plan.branches.len());
    Ok(())
}

/// Lists the partitions with their replicas, and the reason why they cannot be used, if any.
fn push_partitions(
    request: &Request<'_>,
    partitions: &Partitions<'_>,
    out: &mut Explanation,
) -> Result<()> {
    for ((_, key), (table, _)) in partitions.iter().take(LISTED_MAX) {
        let placement = placement(request, table)?;
        out.push("partition", format!("{}: {}", table_name(table), describe_key(table, key)?));
        out.push_replicas(request, &placement, placement.replicas(key.token.0));
    }
    out.end_list("partition", partitions.len());
    if partitions.len() > TRANSACTION_PARTITIONS_MAX {
        let limit = count(TRANSACTION_PARTITIONS_MAX, "partition");
        out.push("rejected", format!("a transaction covers at most {limit}"));
        return Ok(());
    }

    let state = request.services.metadata.state();
    let mut quorums = Vec::new();
    for ((id, key), (table, _)) in partitions {
        request.meter.charge(ROUTING_COST)?;
        if !state.are_transactions_enabled(*id) {
            out.push("rejected", format!("{} is still being migrated", table_name(table)));
            return Ok(());
        }
        let keyspace = request.keyspace_id(table)?;
        let partition = Partition { keyspace, table: *id, key: PartitionKey::clone(key) };
        let quorum = request.services.paxos.explain(&partition, Consistency::Serial);
        let Some(quorum) = out.if_available(quorum)? else { return Ok(()) };
        quorums.push(quorum);
    }
    // The rounds can only be skipped on all partitions together.
    let deciding = quorums.into_iter().max_by_key(|quorum| (!quorum.is_only_voter, quorum.voters));
    if let Some(quorum) = deciding {
        out.push_paxos(quorum);
    }
    Ok(())
}
