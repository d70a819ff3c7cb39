//! What is being compacted: `compactionstats`, `stop`.

use std::io;

use serde_json::Value;

use super::layout::{head, size, table};
use super::{Out, parse};
use helenus_node::admin::CompactionStats;

pub(in crate::admin) fn compactionstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: CompactionStats = parse(value)?;
    let throughput = stats.compaction_throughput;
    let throughput =
        throughput.map_or("not limited".to_owned(), |rate| format!("{}/s", size(rate)));
    let rows = [
        ("concurrent compactors", stats.concurrent_compactors.to_string()),
        ("compaction throughput", throughput),
        ("pending tasks", stats.pending_tasks.values().sum::<u64>().to_string()),
        ("compactions completed", stats.compactions_completed.to_string()),
        ("compactions failed", stats.compactions_failed.to_string()),
        ("compactions stopped", stats.compactions_stopped.to_string()),
        ("data compacted", size(stats.bytes_compacted)),
    ];
    table(out, &rows.map(|(name, value)| vec![name.to_owned(), value]))?;
    for (name, pending) in &stats.pending_tasks {
        writeln!(out, "- {name}: {pending}")?;
    }
    if stats.active.is_empty() {
        return writeln!(out, "\nNothing is being compacted.");
    }
    writeln!(out)?;
    let mut rows = vec![head([
        "id",
        "compaction type",
        "keyspace",
        "table",
        "SSTables",
        "completed",
        "total",
        "progress",
        "remaining time",
    ])];
    for one in &stats.active {
        rows.push(vec![
            one.id.clone(),
            one.compaction_type.clone(),
            one.keyspace.clone(),
            one.table.clone(),
            one.sstables.to_string(),
            size(one.completed),
            size(one.total),
            format!("{:.2}%", 100.0 * one.completed as f64 / one.total.max(1) as f64),
            one.remaining_seconds.map_or_else(|| "?".to_owned(), clock),
        ]);
    }
    table(out, &rows)
}

pub(in crate::admin) fn stopped(out: Out<'_>, value: Value) -> io::Result<()> {
    let stopped: usize = parse(value)?;
    writeln!(out, "Compactions stopped: {stopped}")
}

/// Seconds as nodetool writes what remains: `0h01m05s`.
fn clock(seconds: f64) -> String {
    let seconds = seconds.ceil() as u64;
    format!("{}h{:02}m{:02}s", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_compaction_is_shown_with_what_remains() {
        let mut out = Vec::new();
        let stats = json!({
            "concurrent_compactors": 2, "compaction_throughput": 67_108_864,
            "pending_tasks": {"shop.orders": 3}, "compactions_completed": 5, "compactions_failed": 0,
            "compactions_stopped": 0, "bytes_compacted": 2048,
            "active": [{
                "id": "x", "compaction_type": "compaction", "keyspace": "shop", "table": "orders",
                "sstables": 4, "completed": 1024, "total": 4096, "remaining_seconds": 3724.2,
            }],
        });
        compactionstats(&mut out, stats).unwrap();
        let out = String::from_utf8(out).unwrap();
        for line in [
            "compaction throughput  64.00 MiB/s\n",
            "pending tasks          3\n",
            "- shop.orders: 3\n",
            "x   compaction       shop      orders  4         1.00 KiB   4.00 KiB  25.00%    1h02m05s\n",
        ] {
            assert!(out.contains(line), "{line}{out}");
        }
    }
}
