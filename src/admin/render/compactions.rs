//! Output of `compactionstats` and `stop`.

use std::io;

use serde_json::Value;

use super::layout::{header_row, size, table};
use super::{Out, parse};
use helenus_node::admin::CompactionStats;

pub(in crate::admin) fn compactionstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: CompactionStats = parse(value)?;
    let throughput = stats.compaction_throughput;
    let throughput = throughput.map_or("unlimited".to_owned(), |rate| format!("{}/s", size(rate)));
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
        return writeln!(out, "\nNo active compactions.");
    }
    writeln!(out)?;
    let mut rows = vec![header_row([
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
    for task in &stats.active {
        rows.push(vec![
            task.id.clone(),
            task.compaction_type.clone(),
            task.keyspace.clone(),
            task.table.clone(),
            task.sstables.to_string(),
            size(task.completed),
            size(task.total),
            format!("{:.2}%", 100.0 * task.completed as f64 / task.total.max(1) as f64),
            task.remaining_seconds.map_or_else(|| "?".to_owned(), format_remaining),
        ]);
    }
    table(out, &rows)
}

pub(in crate::admin) fn stop(out: Out<'_>, value: Value) -> io::Result<()> {
    let stopped: usize = parse(value)?;
    writeln!(out, "Compactions stopped: {stopped}")
}

/// Formats the remaining time as nodetool does: `0h01m05s`.
fn format_remaining(seconds: f64) -> String {
    let seconds = seconds.ceil() as u64;
    format!("{}h{:02}m{:02}s", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn compactionstats_shows_progress_and_remaining_time() {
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
