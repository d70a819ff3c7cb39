//! `tpstats` and `netstats`.

use std::io;

use clap::Subcommand;
use helenus_admin::{NetStats, NetStatsReport, PoolStats, TpStats};

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, PERCENTILE_ROWS, SizeFormat, header_row, write_columns, write_json};
use super::nodetool::only_value;

pub(crate) const TOPIC: Topic = Topic {
    has_command: TrafficCommand::has_subcommand,
    nodetool_commands: &[("tpstats", &[]), ("netstats", &[])],
};

#[derive(Debug, Subcommand)]
pub(crate) enum TrafficCommand {
    /// Show active and pending tasks per thread pool
    #[command(after_help = "Examples:\n  helenus tpstats")]
    Tpstats {
        #[command(flatten)]
        node: NodeArgs,
        /// Print nodetool's JSON layout
        #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
        format: Option<String>,
    },
    /// Show internode connections and streaming progress
    #[command(after_help = "Examples:\n  helenus netstats")]
    Netstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        sizes: SizeFormat,
    },
}

impl TrafficCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Tpstats { node, format: None } => node.execute_and_print(TpStats, write_tpstats),
            Self::Tpstats { node, format: Some(_) } => {
                node.execute_and_print(TpStats, write_tpstats_json)
            }
            Self::Netstats { node, sizes } => {
                node.execute_and_print(NetStats, |out, stats| write_netstats(out, stats, sizes))
            }
        }
    }
}

fn write_netstats(out: Out<'_>, stats: NetStatsReport, sizes: SizeFormat) -> io::Result<()> {
    writeln!(out, "Mode: {}", stats.mode)?;
    if stats.receiving.is_none() && stats.sending.is_empty() {
        writeln!(out, "Not sending any streams.")?;
    }
    if let Some(receiving) = &stats.receiving {
        let percent = 100 * receiving.ranges_done / receiving.ranges_total.max(1);
        writeln!(
            out,
            "Receiving ranges: {} of {} ({percent}%), {}",
            receiving.ranges_done,
            receiving.ranges_total,
            sizes.with_unit(receiving.bytes)
        )?;
        if let Some(name) = &receiving.table {
            writeln!(out, "    current table: {name}")?;
        }
        if let Some(reason) = &receiving.blocked_on {
            writeln!(out, "    blocked: {reason}")?;
        }
    }
    for entry in &stats.sending {
        writeln!(out, "Streaming to {}: {} sent", entry.to, sizes.with_unit(entry.bytes))?;
    }
    if !stats.moves.is_empty() {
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
        write_columns(out, &rows)?;
    }
    writeln!(out, "Read Repair Statistics:")?;
    writeln!(out, "Mismatch (Blocking): {}", stats.read_repair_blocking)?;
    writeln!(out, "Mismatch (Background): 0")?;
    writeln!(out, "Mutations sent: {}", stats.read_repair_mutations)?;
    let mut rows = vec![header_row(["Pool Name", "Active", "Pending", "Completed", "Dropped"])];
    for entry in &stats.channels {
        let pool = match entry.channel.as_str() {
            "urgent" => "Gossip",
            "normal" => "Small",
            "large" => "Large",
            "bulk" => "Bulk",
            other => other,
        };
        rows.push(vec![
            format!("{pool} messages"),
            "n/a".to_owned(),
            entry.pending.to_string(),
            entry.completed.to_string(),
            entry.dropped.to_string(),
        ]);
    }
    write_columns(out, &rows)?;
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
            sizes.with_unit(entry.sent_bytes),
            entry.received.to_string(),
            sizes.with_unit(entry.received_bytes),
            entry.dropped.to_string(),
            entry.timeouts.to_string(),
            entry.opened.to_string(),
        ]);
    }
    write_columns(out, &rows)?;
    for entry in stats.connections.iter().filter(|entry| entry.state == "down") {
        let reason = entry.reason.as_deref().unwrap_or("");
        writeln!(out, "{} {}: {reason}", entry.address, entry.channel)?;
    }
    Ok(())
}

fn write_tpstats(out: Out<'_>, stats: PoolStats) -> io::Result<()> {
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
    write_columns(out, &rows)?;
    writeln!(out)?;
    writeln!(out, "Latencies waiting in queue (micros) per dropped message types")?;
    let mut rows = vec![header_row(["Message type", "Dropped", "50%", "95%", "99%", "Max"])];
    for (verb, dropped) in &stats.dropped {
        let mut cells = vec![verb.clone(), dropped.to_string()];
        cells.extend(match stats.queue_wait.get(verb) {
            Some(wait) => [wait.p50, wait.p95, wait.p99, wait.max].map(|us| format!("{us:.1}")),
            None => ["N/A"; 4].map(str::to_owned),
        });
        rows.push(cells);
    }
    write_columns(out, &rows)
}

fn write_tpstats_json(out: Out<'_>, stats: PoolStats) -> io::Result<()> {
    let mut report = serde_json::json!({
        "ThreadPools": {}, "DroppedMessage": stats.dropped, "WaitLatencies": {},
    });
    for row in &stats.pools {
        report["ThreadPools"][&row.pool] = serde_json::json!({
            "ActiveTasks": row.active,
            "PendingTasks": row.pending,
            "CompletedTasks": row.completed,
            "CurrentlyBlockedTasks": row.blocked,
            "TotalBlockedTasks": row.all_time_blocked,
        });
    }
    for (verb, wait) in &stats.queue_wait {
        let values = PERCENTILE_ROWS.map(|(_, percentile)| percentile(wait));
        report["WaitLatencies"][verb] = values.to_vec().into();
    }
    write_json(out, &report)
}
