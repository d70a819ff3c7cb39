//! `EXPLAIN`: describes how a statement would run, as rows of properties and values.
//!
//! The statement is planned, authorized and bound by the code that executes it, and the coordinator
//! selects its replicas as usual. `select::explain` and `modify::explain` format the results. No
//! stored data is read, so every value that is shown comes from the statement or from metadata.

use std::net::SocketAddr;
use std::sync::Arc;

use cql_lite::types::key::clustering::{AFTER, BEFORE, ClusteringReader, KeyColumn};
use cql_lite::types::names::maybe_quote;
use cql_lite::types::partition_key;
use cql_lite::types::text::to_literal;
use cql_lite::wire::{Consistency, ErrorKind, ResponseWriter};
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::placement::{Placement, Replicas};
use helenus_consensus::PaxosQuorum;
use helenus_platform::stripe::LocalArc;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, Table};
use helenus_storage::model::{PartitionKey, PositionRange};

use crate::bindings::Bindings;
use crate::execution::check_write;
use crate::masks::ColumnMasks;
use crate::modify::{WriteRequest, WriteStatement, timestamp_value};
use crate::prepared::{ExplainPlan, Plan};
use crate::request::Request;
use crate::{select, transaction};

/// Maximum number of partitions, token ranges, slices, filters or statements that are listed.
pub(crate) const LISTED_MAX: usize = 8;
/// Maximum length of a row's value. Longer text is truncated.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum size of a key component that is shown as a literal.
const LITERAL_BYTES_MAX: usize = 128;
/// The cost of selecting the replicas of one partition, in nanoseconds.
pub(crate) const ROUTING_COST: usize = 500;

/// Explains a statement that the client is authorized to run. `writer` receives only warnings.
///
/// # Errors
///
/// Fails if the statement or its values are invalid.
#[cold]
#[inline(never)]
pub(crate) fn explain(
    request: &Request<'_>,
    explain: &ExplainPlan,
    bindings: &Bindings<'_>,
    masks: Option<Arc<ColumnMasks>>,
    writer: &mut ResponseWriter<'_>,
) -> Result<Explanation> {
    let mut out = Explanation::default();
    if let Some(timeout) = request.context.timeout {
        let millis = timeout.as_millis();
        out.push("timeout", format!("{millis} ms, in place of the configured timeouts"));
    }
    let (plans, batch) = match &explain.plan {
        Plan::Select(plan) => {
            if let Some(error) = &explain.filtering_error {
                out.push("rejected", "it needs ALLOW FILTERING; this is the plan with it");
                // The general message is long, and says no more than that.
                if !error.is_filtering_required() {
                    out.push("reason", error.message.clone());
                }
            }
            select::explain(request, plan, bindings, masks, writer, &mut out)?;
            return Ok(out);
        }
        Plan::Transaction(plan) => {
            transaction::explain(request, plan, bindings, writer, &mut out)?;
            return Ok(out);
        }
        Plan::Modify(plan) => (std::slice::from_ref(plan), None),
        Plan::Batch(batch) => (batch.statements.as_slice(), Some(batch)),
        _ => return Err(Error::server("the statement cannot be explained")),
    };
    let to_write_statement = |plan| WriteStatement { plan, bindings: bindings.clone() };
    let statements: Vec<_> = plans.iter().map(to_write_statement).collect();
    let timestamp = match batch.and_then(|batch| batch.timestamp.as_ref()) {
        Some(term) => timestamp_value(term, &request.environment(bindings))?,
        None => None,
    };
    let timestamp = check_write(request, &statements, timestamp, writer)?;
    let timestamp = timestamp.unwrap_or(request.context.timestamp_micros);
    let batch = batch.map(|batch| batch.kind);
    let write = WriteRequest { request, statements: &statements, batch, timestamp, masks };
    write.explain(writer, &mut out)?;
    Ok(out)
}

/// The rows of an `EXPLAIN`.
#[derive(Debug, Default)]
pub(crate) struct Explanation {
    rows: Vec<(&'static str, String)>,
}

impl Explanation {
    pub(crate) fn push(&mut self, property: &'static str, value: impl Into<String>) {
        let mut value = value.into();
        if value.len() > TEXT_BYTES_MAX {
            value.truncate(value.floor_char_boundary(TEXT_BYTES_MAX));
            value.push_str("...");
        }
        self.rows.push((property, value));
    }

    /// Ends a list of `total` items, of which at most [`LISTED_MAX`] were shown.
    pub(crate) fn end_list(&mut self, property: &'static str, total: usize) {
        if total > LISTED_MAX {
            self.push(property, format!("and {} more", total - LISTED_MAX));
        }
    }

    /// Returns the result of replica selection, or adds a row if too few replicas are up.
    pub(crate) fn if_available<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if matches!(*error.kind, ErrorKind::Unavailable { .. }) => {
                self.push("rejected", error.message);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Adds the natural replicas, primary first, and then those that only receive writes.
    pub(crate) fn push_replicas(
        &mut self,
        request: &Request<'_>,
        placement: &Placement,
        replicas: &Replicas,
    ) {
        let mut names = Vec::new();
        for (indexes, role) in [(&replicas.natural, ""), (&replicas.pending, " (pending)")] {
            for node in placement.resolve_nodes(indexes) {
                let is_up = request.services.locator.is_member_up(&node.host_id);
                let state = if is_up { "" } else { " (down)" };
                names.push(format!("{}{role}{state}", node_name(placement, node.target.address)));
            }
        }
        self.push("replicas", if names.is_empty() { "none".to_owned() } else { names.join(", ") });
    }

    pub(crate) fn push_consistency(&mut self, consistency: Consistency, block_for: &BlockFor) {
        let replicas = match block_for {
            BlockFor::Any(required) => count(*required, "replica"),
            BlockFor::LocalDc(required) => {
                format!("{} in this data center", count(*required, "replica"))
            }
            BlockFor::EachDc(counts) => {
                let mut parts = Vec::new();
                for (name, required) in counts {
                    parts.push(format!("{} in {name}", count(*required, "replica")));
                }
                parts.join(", ")
            }
        };
        self.push("consistency", format!("{consistency}: waits for {replicas}"));
    }

    pub(crate) fn push_paxos(&mut self, quorum: PaxosQuorum) {
        let PaxosQuorum { consistency, votes, voters, is_only_voter } = quorum;
        let text = if is_only_voter {
            format!("{consistency}: this node is the only voter, so it can skip the rounds")
        } else {
            format!("{consistency}: each round needs {votes} of {}", count(voters, "live voter"))
        };
        self.push("paxos", text);
    }

    /// Writes the rows of a result that the caller has begun. They are few, and form one page.
    pub(crate) fn write_rows(&self, writer: &mut ResponseWriter<'_>) {
        for (property, value) in &self.rows {
            writer.cell(Some(property.as_bytes()));
            writer.cell(Some(value.as_bytes()));
            writer.end_row();
        }
        writer.finish_rows(None);
    }
}

/// Formats a number with a noun that has a regular plural.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Returns the replica placement of the keyspace of `table`.
pub(crate) fn placement(request: &Request<'_>, table: &Table) -> Result<LocalArc<Placement>> {
    let services = request.services;
    services.locator.placement(&services.metadata.state(), request.keyspace_id(table)?)
}

/// Returns a node's IP address, with its internode port if other nodes have the same address.
pub(crate) fn node_name(placement: &Placement, address: SocketAddr) -> String {
    let nodes = placement.nodes.iter();
    if nodes.filter(|node| node.target.address.ip() == address.ip()).count() > 1 {
        return address.to_string();
    }
    address.ip().to_string()
}

/// Formats a partition key as relations, followed by its token.
pub(crate) fn describe_key(table: &Table, key: &PartitionKey) -> Result<String> {
    let components = partition_key::split(&key.key, table.partition_key.len())
        .map_err(|error| Error::invalid(error.to_string()))?;
    let relations = equalities(&table.partition_key, &components)?;
    Ok(format!("{} (token {})", relations.join(" AND "), key.token.0))
}

/// Formats `column = value` for each of `values`.
pub(crate) fn equalities(columns: &[Column], values: &[impl AsRef<[u8]>]) -> Result<Vec<String>> {
    let mut relations = Vec::new();
    for (column, value) in columns.iter().zip(values) {
        relations.push(relation(column, "=", value.as_ref())?);
    }
    Ok(relations)
}

fn relation(column: &Column, operator: &str, value: &[u8]) -> Result<String> {
    let literal = if value.len() > LITERAL_BYTES_MAX {
        format!("<{} bytes>", value.len())
    } else {
        to_literal(&column.ty, Some(value))?
    };
    Ok(format!("{} {operator} {literal}", maybe_quote(&column.name)))
}

/// Decodes a bound of a slice into its clustering values and its terminator, if it has one.
fn decode_bound(columns: &[Column], position: &[u8]) -> Result<(Vec<Vec<u8>>, Option<u8>)> {
    let mut reader = ClusteringReader::new(position, None)?;
    let mut values = Vec::new();
    for column in columns {
        if reader.at_end() {
            break;
        }
        let mut value = Vec::new();
        reader.next(KeyColumn { ty: &column.ty, descending: column.descending }, &mut value)?;
        values.push(value);
    }
    Ok((values, reader.terminator().ok()))
}

/// Formats a range of clustering positions, as relations if it bounds only one column.
pub(crate) fn describe_slice(table: &Table, slice: &PositionRange) -> Result<String> {
    let (mut start, start_terminator) = decode_bound(&table.clustering, &slice.start)?;
    let (mut end, end_terminator) = decode_bound(&table.clustering, &slice.end)?;
    let includes_start = start_terminator != Some(AFTER);
    let includes_end = end_terminator != Some(BEFORE);
    let common = start.iter().zip(&end).take_while(|(first, last)| first == last).count();
    let start_rest = start.split_off(common);
    let end_rest = end.split_off(common);
    let mut relations = equalities(&table.clustering, &start)?;
    let columns = table.clustering.get(common..).unwrap_or_default();
    if start_rest.len() > 1 || end_rest.len() > 1 {
        let mut bounds = Vec::new();
        let from = if includes_start { "from" } else { "after" };
        let to = if includes_end { "through" } else { "before" };
        for (word, values) in [(from, &start_rest), (to, &end_rest)] {
            if !values.is_empty() {
                bounds.push(format!("{word} ({})", equalities(columns, values)?.join(", ")));
            }
        }
        relations.push(bounds.join(" "));
    } else if let Some(column) = columns.first() {
        let mut lower = (start_rest.first(), includes_start);
        let mut upper = (end_rest.first(), includes_end);
        if column.descending {
            std::mem::swap(&mut lower, &mut upper);
        }
        if let (Some(value), is_inclusive) = lower {
            relations.push(relation(column, if is_inclusive { ">=" } else { ">" }, value)?);
        }
        if let (Some(value), is_inclusive) = upper {
            relations.push(relation(column, if is_inclusive { "<=" } else { "<" }, value)?);
        }
    }
    if relations.is_empty() {
        return Ok("all rows".to_owned());
    }
    Ok(relations.join(" AND "))
}
