//! How large the partitions of a table are, and how its reads and writes go: `tablehistograms`, and
//! the lines about it in `tablestats`.

use std::sync::Arc;

use helenus_platform::counts::Counts;
use serde::{Deserialize, Serialize};

use super::Percentiles;
use crate::Node;
use helenus_schema::Table;

/// The distributions of a table (`nodetool tablehistograms`). Latencies and SSTables are those of the
/// last minutes; partitions are counted in every SSTable that has them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TableHistograms {
    /// Its keyspace.
    pub keyspace: String,
    /// Its name.
    pub table: String,
    /// SSTables that a read of one partition looks at.
    pub sstables_per_read: Percentiles,
    /// Microseconds that the engine takes for a write.
    pub write_latency: Percentiles,
    /// Microseconds that it takes for a read of named partitions.
    pub read_latency: Percentiles,
    /// Bytes of partitions.
    pub partition_size: Percentiles,
    /// Cells of partitions.
    pub cell_count: Percentiles,
}

/// The distribution of numbers that are to be divided by `unit`.
pub(super) fn percentiles(counts: &Counts, unit: f64) -> Percentiles {
    let at = |share| counts.quantile(share) as f64 / unit;
    Percentiles {
        count: counts.count(),
        p50: at(0.5),
        p75: at(0.75),
        p95: at(0.95),
        p98: at(0.98),
        p99: at(0.99),
        min: counts.least() as f64 / unit,
        max: counts.largest() as f64 / unit,
    }
}

impl Node {
    pub(super) fn table_histograms(&self, tables: &[Arc<Table>]) -> Vec<TableHistograms> {
        let engine = self.engine();
        let histograms = tables.iter().filter_map(|table| {
            let latencies = engine.table_latencies(table.id)?;
            let stats = engine.table_stats(table.id)?;
            let sizes = engine.partition_sizes(table.id)?;
            // Of what fades only the shape is known, and how many there were of all.
            let of =
                |counts: &Counts, unit, count| Percentiles { count, ..percentiles(counts, unit) };
            Some(TableHistograms {
                keyspace: table.keyspace.clone(),
                table: table.name.clone(),
                sstables_per_read: of(&latencies.sstables_per_read.weights, 1.0, stats.reads),
                write_latency: of(&latencies.write.weights, 1e3, stats.writes),
                read_latency: of(&latencies.read.weights, 1e3, stats.reads),
                partition_size: percentiles(&sizes.bytes, 1.0),
                cell_count: percentiles(&sizes.cells, 1.0),
            })
        });
        histograms.collect()
    }
}
