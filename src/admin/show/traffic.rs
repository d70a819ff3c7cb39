//! What goes on: `netstats`, `tpstats`, `proxyhistograms`, `tablehistograms`.

use std::io;

use serde_json::Value;

use super::layout::{head, size, table};
use super::{Out, parse};
use helenus_node::admin::{NetStats, Percentiles, PoolStats, ProxyHistograms, TableHistograms};

pub(in crate::admin) fn netstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: NetStats = parse(value)?;
    writeln!(out, "Mode: {}", stats.mode)?;
    match &stats.receiving {
        None => writeln!(out, "This node receives no ranges.")?,
        Some(receiving) => {
            let percent = 100 * receiving.done / receiving.parts.max(1);
            writeln!(
                out,
                "This node receives ranges: {} of {} ({percent}%), {}",
                receiving.done,
                receiving.parts,
                size(receiving.bytes)
            )?;
            if let Some(name) = &receiving.table {
                writeln!(out, "    now of {name}")?;
            }
            if let Some(why) = &receiving.waits_for {
                writeln!(out, "    waits: {why}")?;
            }
        }
    }
    for one in &stats.sending {
        writeln!(out, "{} has copied {} from this node.", one.to, size(one.bytes))?;
    }
    if stats.moves.is_empty() {
        writeln!(out, "No ranges are moving.")?;
    } else {
        let mut rows = vec![head(["Keyspace", "To", "From", "Ranges", "Received"])];
        for moving in &stats.moves {
            rows.push(vec![
                moving.keyspace.clone(),
                moving.to.clone(),
                moving.from.join(","),
                moving.ranges.to_string(),
                if moving.received { "yes" } else { "no" }.to_owned(),
            ]);
        }
        writeln!(out, "Ranges that are moving:")?;
        table(out, &rows)?;
    }
    writeln!(out, "Read Repair Statistics:")?;
    writeln!(out, "Mismatch (Blocking): {}", stats.read_repair_blocking)?;
    writeln!(out, "Mutations sent: {}", stats.read_repair_mutations)?;
    let mut rows = vec![head(["Pool Name", "Pending", "Completed", "Dropped"])];
    for one in &stats.channels {
        rows.push(vec![
            format!("{} messages", one.channel),
            one.pending.to_string(),
            one.completed.to_string(),
            one.dropped.to_string(),
        ]);
    }
    table(out, &rows)?;
    writeln!(out)?;
    let mut rows = vec![head([
        "Peer", "", "Channel", "State", "Queued", "Pending", "Sent", "", "Received", "", "Dropped",
        "Timeouts", "Opened",
    ])];
    for one in &stats.connections {
        rows.push(vec![
            one.address.clone(),
            one.direction.clone(),
            one.channel.clone(),
            one.state.clone(),
            one.queued.to_string(),
            one.pending.to_string(),
            one.sent.to_string(),
            size(one.sent_bytes),
            one.received.to_string(),
            size(one.received_bytes),
            one.dropped.to_string(),
            one.timeouts.to_string(),
            one.opened.to_string(),
        ]);
    }
    table(out, &rows)?;
    for one in stats.connections.iter().filter(|one| one.state == "down") {
        let why = one.why.as_deref().unwrap_or("");
        writeln!(out, "{} {}: {why}", one.address, one.channel)?;
    }
    Ok(())
}

pub(in crate::admin) fn tpstats(out: Out<'_>, value: Value) -> io::Result<()> {
    let stats: PoolStats = parse(value)?;
    let mut rows =
        vec![head(["Pool Name", "Active", "Pending", "Completed", "Blocked", "All time blocked"])];
    for row in &stats.pools {
        let figures = [row.active, row.pending, row.completed, row.blocked, row.all_time_blocked];
        let mut cells = vec![row.pool.clone()];
        cells.extend(figures.map(|figure| figure.to_string()));
        rows.push(cells);
    }
    table(out, &rows)?;
    writeln!(out)?;
    writeln!(out, "Messages to other nodes, and microseconds that they waited to be sent")?;
    let mut rows = vec![head(["Message type", "Dropped", "Sent", "50%", "95%", "99%", "Max"])];
    for (verb, dropped) in &stats.dropped {
        let mut cells = vec![verb.clone(), dropped.to_string()];
        if let Some(waited) = stats.waited.get(verb) {
            cells.push(waited.count.to_string());
            let shown = [waited.p50, waited.p95, waited.p99, waited.max];
            cells.extend(shown.map(|micros| format!("{micros:.0}")));
        }
        rows.push(cells);
    }
    table(out, &rows)
}

/// A line of the histograms: its name, and the figure that it shows.
type Row = (&'static str, fn(&Percentiles) -> f64);

const ROWS: [Row; 7] = [
    ("50%", |one| one.p50),
    ("75%", |one| one.p75),
    ("95%", |one| one.p95),
    ("98%", |one| one.p98),
    ("99%", |one| one.p99),
    ("Min", |one| one.min),
    ("Max", |one| one.max),
];

pub(in crate::admin) fn tablehistograms(out: Out<'_>, value: Value) -> io::Result<()> {
    let tables: Vec<TableHistograms> = parse(value)?;
    for one in &tables {
        writeln!(out, "{}/{} histograms", one.keyspace, one.table)?;
        let line = |out: Out<'_>, name: &str, cells: [String; 5]| {
            let [files, write, read, size, cells] = cells;
            writeln!(out, "{name:<10}{files:>10}{write:>18}{read:>18}{size:>18}{cells:>18}")
        };
        let titles = ["SSTables", "Write Latency", "Read Latency", "Partition Size", "Cell Count"];
        line(out, "Percentile", titles.map(str::to_owned))?;
        line(out, "", ["", "(micros)", "(micros)", "(bytes)", ""].map(str::to_owned))?;
        for (name, figure) in ROWS {
            let [files, write, read] =
                [&one.sstables_per_read, &one.write_latency, &one.read_latency]
                    .map(|one| format!("{:.2}", figure(one)));
            let [size, cells] =
                [&one.partition_size, &one.cell_count].map(|one| format!("{:.0}", figure(one)));
            line(out, name, [files, write, read, size, cells])?;
        }
        writeln!(out)?;
    }
    Ok(())
}

pub(in crate::admin) fn proxyhistograms(out: Out<'_>, value: Value) -> io::Result<()> {
    let all: ProxyHistograms = parse(value)?;
    writeln!(out, "proxy histograms")?;
    let titles = ["Read Latency", "Write Latency", "Range Latency"];
    let line = |out: Out<'_>, name: &str, cells: [String; 3]| {
        let [read, write, range] = cells;
        writeln!(out, "{name:<10}{read:>19}{write:>19}{range:>19}")
    };
    line(out, "Percentile", titles.map(str::to_owned))?;
    line(out, "", ["(micros)"; 3].map(str::to_owned))?;
    for (name, figure) in ROWS {
        line(
            out,
            name,
            [all.read, all.write, all.range].map(|one| format!("{:.2}", figure(&one))),
        )?;
    }
    line(out, "Count", [all.read, all.write, all.range].map(|one| one.count.to_string()))
}
