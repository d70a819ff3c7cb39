//! Statement statistics and traces.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cql_lite::types::text::{parse_uuid, print_uuid};
use helenus_platform::histogram::BucketCounts;
use helenus_schema::Schema;
use helenus_telemetry::{SpanData, StatementStats, StatementStatsTable};
use serde::{Deserialize, Serialize};

use super::AdminService;
use super::error::{AdminError, Result};
use super::protocol::Command;
use crate::handler::table_names;

/// Maximum number of statements that a node reports to the admin API.
const STATEMENTS_MAX: usize = 1000;

/// The result of [`Command::StatementStats`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatementReport {
    /// The statements, by descending total time.
    pub statements: Vec<StatementSummary>,
    /// The addresses of the members whose statistics are missing.
    pub unreachable: Vec<String>,
}

/// The totals of a statement since its coordinators started. Percentiles and the maximum are upper
/// bounds, at most 25% above the exact value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the undocumented fields are named by their unit")]
pub struct StatementSummary {
    /// 16 hexadecimal digits that identify the statement on all nodes.
    pub id: String,
    /// The statement without literals.
    pub statement: String,
    /// The keyspace of its first table.
    pub keyspace: String,
    /// Its table, or for a batch a comma-separated list.
    pub table: String,
    /// Executions, counting each page of a result.
    pub calls: u64,
    /// Executions that failed.
    pub errors: u64,
    pub total_micros: u64,
    pub p50_micros: u64,
    pub p95_micros: u64,
    pub p99_micros: u64,
    pub max_micros: u64,
    /// Live rows that a `SELECT` read, including those that a filter or an aggregate consumed.
    pub rows_read: u64,
    /// Rows that a `SELECT` returned.
    pub rows_returned: u64,
    /// Tombstones that a `SELECT` scanned.
    pub tombstones: u64,
    /// The latest trace, for [`Command::Trace`].
    pub trace_id: Option<String>,
    /// The latency histogram as buckets and counts. Only nodes exchange it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    latency_bins: Vec<(usize, u64)>,
}

impl StatementSummary {
    fn new(schema: &Schema, stats: &StatementStats) -> Option<StatementSummary> {
        let (keyspace, table) = table_names(schema, &stats.tables)?;
        let rows = stats.rows();
        let mut summary = StatementSummary {
            id: format!("{:016x}", stats.id),
            statement: stats.text.clone(),
            keyspace,
            table,
            errors: stats.errors(),
            total_micros: stats.latency.sum().as_micros() as u64,
            rows_read: rows.read,
            rows_returned: rows.returned,
            tombstones: rows.tombstones,
            trace_id: stats.latest_trace().as_ref().map(print_uuid),
            ..StatementSummary::default()
        };
        summary.add_latencies(stats.latency.snapshot().bins());
        Some(summary)
    }

    fn add_latencies(&mut self, bins: impl Iterator<Item = (usize, u64)>) {
        let mut nanos = BucketCounts::default();
        for (bucket, count) in bins.chain(self.latency_bins.drain(..)) {
            nanos.add(bucket, count);
        }
        [self.p50_micros, self.p95_micros, self.p99_micros, self.max_micros] =
            [0.5, 0.95, 0.99, 1.0].map(|quantile| nanos.quantile(quantile).div_ceil(1000));
        (self.calls, self.latency_bins) = (nanos.count(), nanos.bins().collect());
    }

    fn merge(&mut self, other: StatementSummary) {
        for (total, count) in [
            (&mut self.errors, other.errors),
            (&mut self.total_micros, other.total_micros),
            (&mut self.rows_read, other.rows_read),
            (&mut self.rows_returned, other.rows_returned),
            (&mut self.tombstones, other.tombstones),
        ] {
            *total = total.saturating_add(count);
        }
        self.add_latencies(other.latency_bins.into_iter());
        // A version 1 UUID holds the high, middle and low parts of its time in reverse order.
        let time = |id: &String| parse_uuid(id).map(|u| [6, 7, 4, 5, 0, 1, 2, 3].map(|i| u[i]));
        self.trace_id = self.trace_id.take().into_iter().chain(other.trace_id).max_by_key(time);
    }
}

/// Returns the statements of existing tables, by descending total time.
pub(crate) fn statement_summaries(
    schema: &Schema,
    table: &StatementStatsTable,
) -> Vec<StatementSummary> {
    let all = table.all();
    let mut summaries: Vec<_> =
        all.iter().filter_map(|stats| StatementSummary::new(schema, stats)).collect();
    summaries.sort_by_key(|summary| Reverse(summary.total_micros));
    summaries
}

/// The result of [`Command::Trace`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceReport {
    /// The spans that have ended, by start time.
    pub spans: Vec<TraceSpan>,
    /// The addresses of the members whose spans are missing.
    pub unreachable: Vec<String>,
}

/// A step of a traced request. Times are in microseconds since the Unix epoch, on the node's clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceSpan {
    /// 16 hexadecimal digits.
    pub id: String,
    /// The id of the parent. That of the root is the client's span, if it sent one.
    pub parent: Option<String>,
    /// The name, such as `SELECT shop.orders` or `storage.read`.
    pub name: String,
    /// The IP address of the node, with its internode port if several members share the address.
    pub node: String,
    /// The start time.
    pub start_micros: u64,
    /// The duration.
    pub duration_micros: u64,
    /// The reason the step failed.
    pub error: Option<String>,
    /// The OpenTelemetry attributes.
    pub attributes: BTreeMap<String, String>,
    /// The events, in order.
    pub events: Vec<TraceSpanEvent>,
}

/// An event within a [`TraceSpan`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceSpanEvent {
    /// The time of the event.
    pub at_micros: u64,
    /// A description of the step.
    pub activity: String,
}

impl TraceReport {
    /// Returns the span of the client request.
    pub fn root(&self) -> Option<&TraceSpan> {
        self.spans.iter().find(|span| span.attributes.contains_key("db.system.name"))
    }
}

pub(super) fn parse_trace_id(id: &str) -> Result<[u8; 16]> {
    parse_uuid(id).ok_or_else(|| {
        AdminError::Invalid(format!(
            "'{id}' is neither a trace id (a UUID) nor a statement id (16 hexadecimal digits)"
        ))
    })
}

impl AdminService {
    pub(super) fn local_statements(&self) -> Vec<StatementSummary> {
        let schema = self.store.metadata.schema();
        let mut summaries = statement_summaries(&schema, &self.requests.statement_stats);
        summaries.truncate(STATEMENTS_MAX);
        summaries
    }

    /// Executes [`Command::StatementStats`].
    pub(super) async fn statements(self: &Arc<Self>, cluster: bool) -> Result<StatementReport> {
        let command = Command::StatementStats { cluster };
        let (parts, unreachable) = self.gather::<Vec<StatementSummary>>(command, cluster).await?;
        let mut by_id = BTreeMap::new();
        for summary in parts.into_iter().flatten() {
            match by_id.entry(summary.id.clone()) {
                Entry::Vacant(entry) => _ = entry.insert(summary),
                Entry::Occupied(entry) => entry.into_mut().merge(summary),
            }
        }
        let without_bins = |summary| StatementSummary { latency_bins: Vec::new(), ..summary };
        let mut statements: Vec<_> = by_id.into_values().map(without_bins).collect();
        statements.sort_by_key(|summary| Reverse(summary.total_micros));
        Ok(StatementReport { statements, unreachable })
    }

    /// Requests a trace of the statement's next call on this node. Returns whether it is known here.
    pub(super) fn request_trace(&self, id: &str) -> bool {
        let stats =
            u64::from_str_radix(id, 16).ok().and_then(|id| self.requests.statement_stats.get(id));
        let Some(stats) = stats else { return false };
        stats.request_trace();
        true
    }

    /// Executes [`Command::TraceStatement`].
    pub(super) async fn trace_statement(self: &Arc<Self>, id: String) -> Result<()> {
        let command = Command::TraceStatement { id: id.clone() };
        if !self.gather::<bool>(command, true).await?.0.contains(&true) {
            return Err(AdminError::Invalid(format!(
                "no live node has statistics of statement {id}; `helenus statementstats` lists the ids"
            )));
        }
        Ok(())
    }

    pub(super) fn local_spans(&self, id: &str) -> Result<Vec<TraceSpan>> {
        let id = parse_trace_id(id)?;
        let address = self.membership.addresses.internode;
        let node = self.node_name(&address.ip().to_string(), address.port());
        let to_span = |span: SpanData| TraceSpan {
            id: format!("{:016x}", span.id),
            parent: span.parent_id.map(|id| format!("{id:016x}")),
            name: span.name.into_owned(),
            node: node.clone(),
            start_micros: span.start.as_micros() as u64,
            duration_micros: span.duration.as_micros() as u64,
            error: span.error,
            attributes: (span.attributes.iter())
                .map(|(key, value)| ((*key).to_owned(), value.to_string()))
                .collect(),
            events: (span.events.into_iter())
                .map(|(at, activity)| TraceSpanEvent { at_micros: at.as_micros() as u64, activity })
                .collect(),
        };
        let traces = self.requests.tracer.traces();
        let traces = traces.iter().filter(|trace| trace.session_id == id);
        Ok(traces.flat_map(|trace| trace.spans()).map(to_span).collect())
    }

    /// Executes [`Command::Trace`].
    pub(super) async fn trace(self: &Arc<Self>, id: String) -> Result<TraceReport> {
        parse_trace_id(&id)?;
        let command = Command::Trace { id: id.clone() };
        let (parts, unreachable) = self.gather::<Vec<TraceSpan>>(command, true).await?;
        let mut report = TraceReport { spans: parts.concat(), unreachable };
        report.spans.sort_by_key(|span| span.start_micros);
        match report.root() {
            Some(_) => Ok(report),
            None => Err(AdminError::Invalid(format!(
                "trace {id} is not available: its request is still running, its coordinator is down, \
                 or newer traces have replaced it; trace the statement again"
            ))),
        }
    }
}
