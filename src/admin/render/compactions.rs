//! Output of `compactionstats`.

use std::io;

use super::Out;
use super::layout::{SizeFormat, header_row, write_columns};
use helenus_node::admin::CompactionStats;

pub(in crate::admin) fn compactionstats(
    out: Out<'_>,
    stats: CompactionStats,
    sizes: SizeFormat,
) -> io::Result<()> {
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    let throughput = match stats.compaction_throughput {
        Some(rate) => format!("{:?}", rate as f64 / f64::from(1 << 20)),
        None => "throttling disabled (0)".to_owned(),
    };
    let mut rows = vec![
        row("concurrent compactors", stats.concurrent_compactors.to_string()),
        row("pending tasks", stats.pending_tasks.values().sum::<u64>().to_string()),
    ];
    let pending = stats.pending_tasks.iter();
    rows.extend(pending.map(|(name, count)| row(&name.replacen('.', " ", 1), count.to_string())));
    rows.extend([
        row("compactions completed", stats.compactions_completed.to_string()),
        row("data compacted", sizes.number(stats.bytes_compacted)),
        row("compactions aborted", stats.compactions_stopped.to_string()),
        row("compactions failed", stats.compactions_failed.to_string()),
        row("compaction throughput (MiB/s)", throughput),
    ]);
    write_columns(out, &rows)?;
    if stats.active.is_empty() {
        return Ok(());
    }
    let mut rows = vec![header_row([
        "id",
        "compaction type",
        "keyspace",
        "table",
        "completed",
        "total",
        "unit",
        "progress",
    ])];
    for task in &stats.active {
        rows.push(vec![
            task.id.clone(),
            task.compaction_type.clone(),
            task.keyspace.clone(),
            task.table.clone(),
            sizes.number(task.completed),
            sizes.number(task.total),
            "bytes".to_owned(),
            format!("{:.2}%", 100.0 * task.completed as f64 / task.total.max(1) as f64),
        ]);
    }
    write_columns(out, &rows)?;
    let remaining = stats.active.iter().filter_map(|task| task.remaining_seconds).reduce(f64::max);
    let remaining = remaining.map_or_else(|| "n/a".to_owned(), format_remaining);
    writeln!(out, "active compaction remaining time  {remaining}")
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
        let sizes = SizeFormat { human_readable: true };
        compactionstats(&mut out, serde_json::from_value(stats).unwrap(), sizes).unwrap();
        let out = String::from_utf8(out).unwrap();
        for line in [
            "compaction throughput (MiB/s)  64.0\n",
            "pending tasks                  3\n",
            "shop orders                    3\n",
            "x   compaction       shop      orders  1.00 KiB   4.00 KiB  bytes  25.00%\n",
            "active compaction remaining time  1h02m05s\n",
        ] {
            assert!(out.contains(line), "{line}{out}");
        }
    }
}
