//! Summaries of statement statistics.

use std::cmp::Reverse;

use cql_lite::types::text::{parse_uuid, print_uuid};
use helenus_platform::histogram::BucketCounts;
use helenus_request::workload::{StatementStats, StatementStatsTable};
use helenus_schema::Schema;
use serde::{Deserialize, Serialize};

use helenus_frontend::handler::table_names;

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
    /// The latest trace, for `helenus trace`.
    pub trace_id: Option<String>,
    /// The latency histogram as buckets and counts. Only nodes exchange it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub latency_bins: Vec<(usize, u64)>,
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

    /// Adds the totals of the same statement on another node.
    pub fn merge(&mut self, other: StatementSummary) {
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
pub fn statement_summaries(schema: &Schema, table: &StatementStatsTable) -> Vec<StatementSummary> {
    let all = table.all();
    let mut summaries: Vec<_> =
        all.iter().filter_map(|stats| StatementSummary::new(schema, stats)).collect();
    summaries.sort_by_key(|summary| Reverse(summary.total_micros));
    summaries
}
