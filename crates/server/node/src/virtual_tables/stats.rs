//! Statistics tables in `system_views`.
//!
//! Cassandra columns that Helenus does not measure are null.

use std::time::Duration;

use cql_lite::types::text::parse_uuid;
use helenus_frontend::handler::RunningRequest;
use helenus_platform::histogram::DecayedSnapshot;
use helenus_platform::pool::PoolStats;
use helenus_schema::system::values::{Cell, bigint, double, int, map, text, uuid};
use helenus_schema::{Schema, Table, TableSource};
use helenus_storage::compaction::Reason;
use helenus_storage::{FinishedCompaction, TableLatencies, TableStats};
use helenus_telemetry::OperationType;

use super::{NodeVirtualTables, number, saturating_int, timestamp};
use crate::reports::{
    ActiveCompaction, StatementSummary, sstable_tasks, statement_summaries, table_stats, task_id,
};

type Rows = Vec<Vec<Cell>>;

const MEBIBYTE: u64 = 1 << 20;
/// Maximum length of a statement in `system_views.queries`.
const TASK_CHARS_MAX: usize = 1000;

impl NodeVirtualTables {
    /// Builds one row per stored table.
    fn rows_per_table(
        &self,
        schema: &Schema,
        row: impl Fn(&Table, TableStats) -> Option<Vec<Cell>>,
    ) -> Rows {
        let tables = table_stats(self.replica.engine(), schema).into_iter();
        let stored_tables = tables.filter(|(table, _)| table.source == TableSource::Stored);
        let rows = stored_tables.filter_map(|(table, stats)| {
            let mut cells = vec![text(&table.keyspace), text(&table.name)];
            cells.extend(row(table, stats)?);
            Some(cells)
        });
        rows.collect()
    }

    pub(super) fn statement_stats(&self, schema: &Schema) -> Rows {
        let row = |summary: StatementSummary| {
            vec![
                text(summary.keyspace),
                text(summary.table),
                text(summary.id),
                number(summary.calls),
                number(summary.errors),
                number(summary.max_micros),
                number(summary.p50_micros),
                number(summary.p95_micros),
                number(summary.p99_micros),
                number(summary.rows_read),
                number(summary.rows_returned),
                text(summary.statement),
                number(summary.tombstones),
                number(summary.total_micros),
                summary.trace_id.as_deref().and_then(parse_uuid).and_then(uuid),
            ]
        };
        statement_summaries(schema, &self.requests.statement_stats).into_iter().map(row).collect()
    }

    /// Returns a size of each table in mebibytes. Rounds up, like Cassandra.
    pub(super) fn sizes(&self, schema: &Schema, bytes: impl Fn(&Table, TableStats) -> u64) -> Rows {
        self.rows_per_table(schema, |table, stats| {
            Some(vec![number(bytes(table, stats).div_ceil(MEBIBYTE))])
        })
    }

    pub(super) fn max_sstable_size(&self, schema: &Schema) -> Rows {
        self.sizes(schema, |table, _| {
            let files = self.replica.engine().statistics().table_files(table.id);
            files.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0)
        })
    }

    pub(super) fn per_read(
        &self,
        schema: &Schema,
        select: fn(TableLatencies) -> DecayedSnapshot,
    ) -> Rows {
        self.rows_per_table(schema, |table, stats| {
            let histograms = self.replica.engine().statistics().table_latencies(table.id)?;
            let weights = select(histograms).weights;
            Some(vec![
                number(stats.reads + stats.scans),
                double(weights.max() as f64),
                double(weights.quantile(0.5) as f64),
                double(weights.quantile(0.99) as f64),
            ])
        })
    }

    pub(super) fn cql_metrics(&self) -> Rows {
        let prepared = self.requests.statements.count();
        vec![vec![text("prepared_statements_count"), double(prepared as f64)]]
    }

    /// Returns the recent compactions of the tables that still exist.
    pub(super) fn compaction_history(&self, schema: &Schema) -> Rows {
        let row = |compaction: FinishedCompaction| {
            let table = schema.tables().get(&compaction.table)?;
            let compaction_type = match compaction.reason {
                Reason::Tombstones | Reason::ExpiredRows => "Tombstone Compaction",
                Reason::Manual => "Major compaction",
                Reason::Cleanup | Reason::Unowned => "Cleanup",
                _ => "Compaction",
            };
            Some(vec![
                uuid(task_id(compaction.started_at, compaction.id)),
                number(compaction.bytes_in),
                number(compaction.bytes_out),
                text(&table.name),
                timestamp(compaction.finished_at),
                map([("compaction_type", compaction_type)]),
                text(&table.keyspace),
                None,
            ])
        };
        self.replica.engine().compactions().history().into_iter().filter_map(row).collect()
    }

    /// Returns the storage engine's latency for each table.
    pub(super) fn local_latency(&self, schema: &Schema, operation: OperationType) -> Rows {
        self.rows_per_table(schema, |table, stats| {
            let latencies = self.replica.engine().statistics().table_latencies(table.id)?;
            Some(match operation {
                OperationType::Read => latency_cells(stats.reads, &latencies.read),
                OperationType::Range => latency_cells(stats.scans, &latencies.scan),
                OperationType::Write | OperationType::Other => {
                    latency_cells(stats.writes, &latencies.write)
                }
            })
        })
    }

    /// Returns the coordinator latency for each table.
    pub(super) fn coordinator_latency(&self, schema: &Schema, operation: OperationType) -> Rows {
        let now = self.clock.monotonic();
        self.rows_per_table(schema, |table, _| {
            let (count, stats) = self.requests.latencies.stats(table.id, operation, now);
            Some(latency_cells(count, &stats))
        })
    }

    /// Returns the deferred requests in flight.
    pub(super) fn queries(&self) -> Rows {
        let now = self.clock.monotonic();
        let micros = |time: Duration| bigint(i64::try_from(time.as_micros()).unwrap_or(i64::MAX));
        let row = |(index, request): (usize, RunningRequest)| {
            let RunningRequest { client, stream, statement, extra_statements, deferred_at, .. } =
                &request;
            // Embedded clients have no port, so their requests are identified by index.
            let thread = match client.port() {
                0 => format!("embedded/{index}"),
                _ => format!("{client}/{stream}"),
            };
            let queue_time = request.queue_time(now);
            let run_time = now.saturating_sub(*deferred_at).saturating_sub(queue_time);
            let cql: String = statement.text.chars().take(TASK_CHARS_MAX).collect();
            let task = match extra_statements {
                0 => cql,
                extra_statements => format!("{cql} (and {extra_statements} more in a batch)"),
            };
            vec![text(thread), micros(queue_time), micros(run_time), text(task)]
        };
        self.requests.running.snapshot().into_iter().enumerate().map(row).collect()
    }

    /// Returns the running compactions and index builds.
    pub(super) fn sstable_tasks(&self, schema: &Schema) -> Rows {
        let row = |task: ActiveCompaction| {
            vec![
                text(task.keyspace),
                text(task.table),
                parse_uuid(&task.id).and_then(uuid),
                double(task.completed as f64 / task.total.max(1) as f64),
                text(task.compaction_type),
                number(task.completed),
                saturating_int(task.sstables),
                None,
                number(task.total),
                // Progress is measured in bytes on disk, so this is also the compressed total.
                number(task.total),
                text("bytes"),
            ]
        };
        sstable_tasks(self.replica.engine(), schema).into_iter().map(row).collect()
    }

    pub(super) fn caches(&self) -> Rows {
        let cache = self.replica.engine().block_cache();
        let (hits, misses) = cache.hits_and_misses();
        let requests = hits + misses;
        let ratio = if requests == 0 { f64::NAN } else { hits as f64 / requests as f64 };
        vec![vec![
            text("chunks"),
            number(cache.capacity_bytes()),
            int(i32::try_from(cache.block_count()).unwrap_or(i32::MAX)),
            number(hits),
            double(ratio),
            None,
            None,
            number(requests),
            number(cache.used_bytes()),
        ]]
    }

    pub(super) fn thread_pools(&self) -> Rows {
        let row = |(name, stats): (&str, PoolStats)| {
            let PoolStats { workers, pending, active, completed, rejected } = stats;
            vec![
                text(name),
                saturating_int(active),
                saturating_int(workers as u64),
                bigint(0),
                number(rejected),
                number(completed),
                saturating_int(pending as u64),
            ]
        };
        self.workers.stats().map(row).into()
    }
}

/// Converts to milliseconds with three decimals, like Cassandra.
fn millis(nanos: u64) -> Cell {
    double((nanos as f64 / 1e3).round() / 1e3)
}

fn latency_cells(count: u64, recent: &DecayedSnapshot) -> Vec<Cell> {
    let DecayedSnapshot { weights, per_second } = recent;
    vec![
        number(count),
        millis(weights.max()),
        millis(weights.quantile(0.5)),
        millis(weights.quantile(0.99)),
        double((per_second * 1e3).round() / 1e3),
    ]
}
