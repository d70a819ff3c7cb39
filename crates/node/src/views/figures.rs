//! What the node counts, as tables of `system_views`.
//!
//! What Cassandra has beside them and this version does not measure is null.

use std::time::Duration;

use cql_lite::types::functions::time::timeuuid_at;
use helenus_platform::pool::PoolFigures;
use helenus_platform::recent::Figures;
use helenus_storage::{RunningCompaction, TableStats};

use super::{LiveViews, signed};
use crate::admin::kind;
use crate::running::RunningRequest;
use helenus_schema::system::values::{Cell, bigint, double, int, text, uuid};
use helenus_schema::{Schema, Table, TableSource};
use helenus_telemetry::Work;

const MEBIBYTE: u64 = 1 << 20;
/// Longest statement that is shown of a running request.
const TASK_CHARS_MAX: usize = 1000;

impl LiveViews {
    /// A row for each stored table.
    fn each_table(
        &self,
        schema: &Schema,
        row: impl Fn(&Table, TableStats) -> Option<Vec<Cell>>,
    ) -> Vec<Vec<Cell>> {
        let tables = schema.tables().values();
        let stored = tables.filter(|table| table.source == TableSource::Stored);
        let rows = stored.filter_map(|table| {
            let stats = self.engine.table_stats(table.id)?;
            let mut cells = vec![text(&table.keyspace), text(&table.name)];
            cells.extend(row(table, stats)?);
            Some(cells)
        });
        rows.collect()
    }

    pub(super) fn disk_usage(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        self.each_table(schema, |_, stats| Some(vec![mebibytes(stats.sstable_bytes)]))
    }

    pub(super) fn max_partition_size(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        self.each_table(schema, |_, stats| Some(vec![mebibytes(stats.largest_partition_bytes)]))
    }

    /// How long the engine takes for reads and writes of each table.
    pub(super) fn local_latency(&self, schema: &Schema, work: Work) -> Vec<Vec<Cell>> {
        self.each_table(schema, |table, stats| {
            let latencies = self.engine.table_latencies(table.id)?;
            Some(match work {
                Work::Read => latency(stats.reads, &latencies.read),
                Work::Range => latency(stats.scans, &latencies.scan),
                Work::Write | Work::Other => latency(stats.writes, &latencies.write),
            })
        })
    }

    /// How long clients wait for reads and writes of each table.
    pub(super) fn latency(&self, schema: &Schema, work: Work) -> Vec<Vec<Cell>> {
        let now = self.clock.monotonic();
        self.each_table(schema, |table, _| {
            let (count, figures) = self.latencies.figures(table.id, work, now);
            Some(latency(count, &figures))
        })
    }

    /// Requests that are being executed.
    pub(super) fn queries(&self) -> Vec<Vec<Cell>> {
        let now = self.clock.monotonic();
        let micros = |time: Duration| bigint(i64::try_from(time.as_micros()).unwrap_or(i64::MAX));
        let row = |(number, request): (usize, RunningRequest)| {
            let RunningRequest { client, stream, statement, others, since, .. } = &request;
            // Programs that embed the node have no port; their requests are told apart by number.
            let thread = match client.port() {
                0 => format!("embedded/{number}"),
                _ => format!("{client}/{stream}"),
            };
            let waited = request.waited(now);
            let worked = now.saturating_sub(*since).saturating_sub(waited);
            let shown: String = statement.text.chars().take(TASK_CHARS_MAX).collect();
            let task = match others {
                0 => shown,
                others => format!("{shown} (and {others} more in a batch)"),
            };
            vec![text(thread), micros(waited), micros(worked), text(task)]
        };
        self.running.all().into_iter().enumerate().map(row).collect()
    }

    /// Compactions that are under way.
    pub(super) fn sstable_tasks(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        let row = |one: RunningCompaction| {
            let table = schema.tables().get(&one.table)?;
            let sstables = int(i32::try_from(one.sstables).unwrap_or(i32::MAX));
            let [kind, unit] = [kind(one.reason), "bytes"].map(text);
            let ratio = double(one.bytes_done as f64 / one.bytes.max(1) as f64);
            let [all, done] = [one.bytes, one.bytes_done].map(|bytes| bigint(signed(bytes)));
            let (id, names) = (uuid(task_id(&one)), [&table.keyspace, &table.name].map(text));
            Some([&names[..], &[id, ratio, kind, done, sstables, None, all, unit]].concat())
        };
        self.engine.running_compactions().into_iter().filter_map(row).collect()
    }

    pub(super) fn caches(&self) -> Vec<Vec<Cell>> {
        let cache = self.engine.block_cache();
        let (hits, misses) = cache.hits_and_misses();
        let requests = hits + misses;
        let ratio = if requests == 0 { f64::NAN } else { hits as f64 / requests as f64 };
        vec![vec![
            text("chunks"),
            bigint(signed(cache.capacity_bytes())),
            int(i32::try_from(cache.blocks()).unwrap_or(i32::MAX)),
            bigint(signed(hits)),
            double(ratio),
            None,
            None,
            bigint(signed(requests)),
            bigint(signed(cache.held_bytes())),
        ]]
    }

    pub(super) fn thread_pools(&self) -> Vec<Vec<Cell>> {
        let small = |number: u64| int(i32::try_from(number).unwrap_or(i32::MAX));
        let row = |(name, figures): (&str, PoolFigures)| {
            let PoolFigures { workers, waiting, active, completed, refused } = figures;
            vec![
                text(name),
                small(active),
                small(workers as u64),
                bigint(0),
                bigint(signed(refused)),
                bigint(signed(completed)),
                small(waiting as u64),
            ]
        };
        self.workers.figures().map(row).into()
    }
}

/// The id of a compaction, which has it as long as it runs.
pub(crate) fn task_id(compaction: &RunningCompaction) -> [u8; 16] {
    timeuuid_at(compaction.began_at.saturating_mul(10), compaction.number.to_be_bytes())
}

/// Milliseconds as Cassandra shows them: to a thousandth.
fn millis(nanos: u64) -> Cell {
    double((nanos as f64 / 1e3).round() / 1e3)
}

fn latency(count: u64, recent: &Figures) -> Vec<Cell> {
    let Figures { weights, per_second } = recent;
    vec![
        bigint(signed(count)),
        millis(weights.largest()),
        millis(weights.quantile(0.5)),
        millis(weights.quantile(0.99)),
        double((per_second * 1e3).round() / 1e3),
    ]
}

/// As Cassandra does: rounded up.
fn mebibytes(bytes: u64) -> Cell {
    bigint(signed(bytes.div_ceil(MEBIBYTE)))
}
