//! Output of `netstats`, `tpstats`, `proxyhistograms` and `tablehistograms`.

use std::io;

use serde_json::Value;

use super::layout::{header_row, size, table};
use super::{Out, parse};
use helenus_node::admin::{NetStats, Percentiles, PoolStats, ProxyHistograms, TableHistograms};

pub(in crate::admin) fn netstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: NetStats = parse(value)?;
    writeln!(out, "Mode: {}", stats.mode)?;
    match &stats.receiving {
        None => writeln!(out, "Not receiving any streams.")?,
        Some(receiving) => {
            let percent = 100 * receiving.ranges_done / receiving.ranges_total.max(1);
            writeln!(
                out,
                "Receiving ranges: {} of {} ({percent}%), {}",
                receiving.ranges_done,
                receiving.ranges_total,
                size(receiving.bytes)
            )?;
            if let Some(name) = &receiving.table {
                writeln!(out, "    current table: {name}")?;
            }
            if let Some(reason) = &receiving.blocked_on {
                writeln!(out, "    blocked: {reason}")?;
            }
        }
    }
    for entry in &stats.sending {
        writeln!(out, "Streaming to {}: {} sent", entry.to, size(entry.bytes))?;
    }
    if stats.moves.is_empty() {
        writeln!(out, "No range movements in progress.")?;
    } else {
        let mut rows = vec![header_row(["Keyspace", "To", "From", "Ranges", "Received"])];
        for movement in &stats.moves {
            rows.push(vec![
                movement.keyspace.clone(),
                movement.to.clone(),
                movement.from.join(","),
                movement.ranges.to_string(),
                if movement.received { "yes" } else { "no" }.to_owned(),
            ]);
        }
        writeln!(out, "Range movements in progress:")?;
        table(out, &rows)?;
    }
    writeln!(out, "Read Repair Statistics:")?;
    writeln!(out, "Mismatch (Blocking): {}", stats.read_repair_blocking)?;
    writeln!(out, "Mutations sent: {}", stats.read_repair_mutations)?;
    let mut rows = vec![header_row(["Pool Name", "Pending", "Completed", "Dropped"])];
    for entry in &stats.channels {
        rows.push(vec![
            format!("{} messages", entry.channel),
            entry.pending.to_string(),
            entry.completed.to_string(),
            entry.dropped.to_string(),
        ]);
    }
    table(out, &rows)?;
    writeln!(out)?;
    let mut rows = vec![header_row([
        "Peer", "", "Channel", "State", "Queued", "Pending", "Sent", "", "Received", "", "Dropped",
        "Timeouts", "Opened",
    ])];
    for entry in &stats.connections {
        rows.push(vec![
            entry.address.clone(),
            entry.direction.clone(),
            entry.channel.clone(),
            entry.state.clone(),
            entry.queued.to_string(),
            entry.pending.to_string(),
            entry.sent.to_string(),
            size(entry.sent_bytes),
            entry.received.to_string(),
            size(entry.received_bytes),
            entry.dropped.to_string(),
            entry.timeouts.to_string(),
            entry.opened.to_string(),
        ]);
    }
    table(out, &rows)?;
    for entry in stats.connections.iter().filter(|entry| entry.state == "down") {
        let reason = entry.reason.as_deref().unwrap_or("");
        writeln!(out, "{} {}: {reason}", entry.address, entry.channel)?;
    }
    Ok(())
}

pub(in crate::admin) fn tpstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: PoolStats = parse(value)?;
    let mut rows = vec![header_row([
        "Pool Name",
        "Active",
        "Pending",
        "Completed",
        "Blocked",
        "All time blocked",
    ])];
    for row in &stats.pools {
        let counts = [row.active, row.pending, row.completed, row.blocked, row.all_time_blocked];
        let mut cells = vec![row.pool.clone()];
        cells.extend(counts.map(|count| count.to_string()));
        rows.push(cells);
    }
    table(out, &rows)?;
    writeln!(out)?;
    writeln!(out, "Outbound internode messages and their queue latency (micros)")?;
    let mut rows =
        vec![header_row(["Message type", "Dropped", "Sent", "50%", "95%", "99%", "Max"])];
    for (verb, dropped) in &stats.dropped {
        let mut cells = vec![verb.clone(), dropped.to_string()];
        if let Some(queue_latency) = stats.queue_wait.get(verb) {
            cells.push(queue_latency.count.to_string());
            let percentiles =
                [queue_latency.p50, queue_latency.p95, queue_latency.p99, queue_latency.max];
            cells.extend(percentiles.map(|micros| format!("{micros:.0}")));
        }
        rows.push(cells);
    }
    table(out, &rows)
}

/// A histogram row: its label and an accessor for its value.
type PercentileRow = (&'static str, fn(&Percentiles) -> f64);

const PERCENTILE_ROWS: [PercentileRow; 7] = [
    ("50%", |entry| entry.p50),
    ("75%", |entry| entry.p75),
    ("95%", |entry| entry.p95),
    ("98%", |entry| entry.p98),
    ("99%", |entry| entry.p99),
    ("Min", |entry| entry.min),
    ("Max", |entry| entry.max),
];

pub(in crate::admin) fn tablehistograms(out: Out<'_>, value: Value) -> io::Result<()> {
    let tables: Vec<TableHistograms> = parse(value)?;
    for entry in &tables {
        writeln!(out, "{}/{} histograms", entry.keyspace, entry.table)?;
        let line = |out: Out<'_>, name: &str, cells: [String; 5]| {
            let [files, write, read, size, cells] = cells;
            writeln!(out, "{name:<10}{files:>10}{write:>18}{read:>18}{size:>18}{cells:>18}")
        };
        let titles = ["SSTables", "Write Latency", "Read Latency", "Partition Size", "Cell Count"];
        line(out, "Percentile", titles.map(str::to_owned))?;
        line(out, "", ["", "(micros)", "(micros)", "(bytes)", ""].map(str::to_owned))?;
        for (name, percentile) in PERCENTILE_ROWS {
            let [files, write, read] =
                [&entry.sstables_per_read, &entry.write_latency, &entry.read_latency]
                    .map(|entry| format!("{:.2}", percentile(entry)));
            let [size, cells] = [&entry.partition_size, &entry.cell_count]
                .map(|entry| format!("{:.0}", percentile(entry)));
            line(out, name, [files, write, read, size, cells])?;
        }
        writeln!(out)?;
    }
    Ok(())
}

pub(in crate::admin) fn proxyhistograms(out: Out<'_>, value: Value) -> io::Result<()> {
    let histograms: ProxyHistograms = parse(value)?;
    writeln!(out, "proxy histograms")?;
    let titles = ["Read Latency", "Write Latency", "Range Latency"];
    let line = |out: Out<'_>, name: &str, cells: [String; 3]| {
        let [read, write, range] = cells;
        writeln!(out, "{name:<10}{read:>19}{write:>19}{range:>19}")
    };
    line(out, "Percentile", titles.map(str::to_owned))?;
    line(out, "", ["(micros)"; 3].map(str::to_owned))?;
    for (name, percentile) in PERCENTILE_ROWS {
        line(
            out,
            name,
            [histograms.read, histograms.write, histograms.range]
                .map(|entry| format!("{:.2}", percentile(&entry))),
        )?;
    }
    line(
        out,
        "Count",
        [histograms.read, histograms.write, histograms.range].map(|entry| entry.count.to_string()),
    )
}
