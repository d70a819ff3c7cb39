//! Per-table latency and partition size histograms, for `tablehistograms` and `tablestats`.

use std::sync::Arc;

use helenus_node::managed::ManagedServices;
use helenus_platform::histogram::BucketCounts;
use helenus_schema::Table;
use helenus_storage::Engine;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::traffic::Percentiles;
use crate::error::Result;
use crate::selection::resolve_names;

pub(super) static COMMANDS: &[Registration] = &[register::<TableHistograms>()];

/// Table histograms (`nodetool tablehistograms`).
///
/// Latencies and SSTables per read cover the last few minutes. A partition is counted once for each
/// SSTable that contains it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TableHistogramsReport {
    /// The keyspace name.
    pub keyspace: String,
    /// The table name.
    pub table: String,
    /// SSTables accessed per partition read.
    pub sstables_per_read: Percentiles,
    /// Local write latency in microseconds.
    pub write_latency: Percentiles,
    /// Local partition read latency in microseconds.
    pub read_latency: Percentiles,
    /// Partition size in bytes.
    pub partition_size: Percentiles,
    /// Cells per partition.
    pub cell_count: Percentiles,
}

/// Returns the percentiles of `counts`, with values divided by `divisor`.
pub(crate) fn percentiles(counts: &BucketCounts, divisor: f64) -> Percentiles {
    let value_at = |quantile| counts.quantile(quantile) as f64 / divisor;
    Percentiles {
        count: counts.count(),
        p50: value_at(0.5),
        p75: value_at(0.75),
        p95: value_at(0.95),
        p98: value_at(0.98),
        p99: value_at(0.99),
        min: counts.min() as f64 / divisor,
        max: counts.max() as f64 / divisor,
    }
}

fn table_histograms(engine: &Engine, tables: &[Arc<Table>]) -> Vec<TableHistogramsReport> {
    let histograms = tables.iter().filter_map(|table| {
        let latencies = engine.table_latencies(table.id)?;
        let stats = engine.table_stats(table.id)?;
        let sizes = engine.partition_sizes(table.id)?;
        // A decaying histogram only preserves the distribution, so report the lifetime count.
        let summarize = |counts: &BucketCounts, divisor, count| Percentiles {
            count,
            ..percentiles(counts, divisor)
        };
        Some(TableHistogramsReport {
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            sstables_per_read: summarize(&latencies.sstables_per_read.weights, 1.0, stats.reads),
            write_latency: summarize(&latencies.write.weights, 1e3, stats.writes),
            read_latency: summarize(&latencies.read.weights, 1e3, stats.reads),
            partition_size: percentiles(&sizes.bytes, 1.0),
            cell_count: percentiles(&sizes.cells, 1.0),
        })
    });
    histograms.collect()
}

/// Returns [`TableHistogramsReport`] for each table.
#[derive(Debug, Serialize, Deserialize)]
pub struct TableHistograms {
    /// Keyspace or `keyspace.table` names. Empty selects all.
    pub names: Vec<String>,
}

impl Command for TableHistograms {
    const NAME: &str = "tablehistograms";
    const ACCESS: Access = Access::Read;
    type Output = Vec<TableHistogramsReport>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_names(&node.store.metadata.schema(), &self.names)?;
        Ok(Reply::Done(table_histograms(&node.store.engine, &tables)))
    }
}
