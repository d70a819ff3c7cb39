//! Internode, thread pool and coordinator latency statistics: `netstats`, `tpstats` and
//! `proxyhistograms`, and the streaming rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_cluster::state::ClusterState;
use helenus_frontend::request_history::RequestSample;
use helenus_internode::{Channel, ConnectionInfo, Direction, VerbStats};
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{PoolRow, pool_rows};
use helenus_telemetry::OperationType;
use helenus_topology::StreamingProgress;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::{NodeArgs, only_value};
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out, SizeFormat, write_json};
use crate::command::{Command, Reply, Scope, change_setting};
use crate::error::{AdminError, Result};
use crate::percentiles::{PERCENTILE_ROWS, Percentiles, percentiles};

/// Streaming, read repair and internode statistics (`nodetool netstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NetStatsReport {
    /// `JOINING`, `NORMAL`, `MOVING`, `LEAVING`, or `DECOMMISSIONED`.
    pub mode: String,
    /// Range movements in progress anywhere in the cluster.
    pub moves: Vec<RangeMovement>,
    /// Progress of this node's inbound streaming.
    pub receiving: Option<StreamingProgress>,
    /// Data streamed from this node to peers.
    pub sending: Vec<OutboundStreamStats>,
    /// Result pages with a digest mismatch that required a blocking read repair.
    pub read_repair_blocking: u64,
    /// Read repair mutations sent to stale replicas.
    pub read_repair_mutations: u64,
    /// Per-channel totals across all peers.
    pub channels: Vec<ChannelStats>,
    /// All inbound and outbound connections.
    pub connections: Vec<ConnectionInfo>,
}

/// The ranges of one keyspace that are moving to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeMovement {
    /// The keyspace.
    pub keyspace: String,
    /// The address of the pending replica.
    pub to: String,
    /// The addresses of the current replicas.
    pub from: Vec<String>,
    /// Number of ranges.
    pub ranges: usize,
    /// Whether the pending replica has reported streaming as complete.
    pub received: bool,
}

/// Data streamed from this node to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboundStreamStats {
    /// The peer's address.
    pub to: String,
    /// Bytes streamed since the last ring change.
    pub bytes: u64,
}

/// The inbound streaming rate limit (`nodetool getstreamthroughput`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamThroughput {
    /// The limit; 0 means an adaptive rate.
    pub bytes_per_second: u64,
}

/// Outbound message totals for one channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelStats {
    /// The channel.
    pub channel: Channel,
    /// Queued messages plus requests awaiting a response.
    pub pending: u64,
    /// Messages sent.
    pub completed: u64,
    /// Messages dropped.
    pub dropped: u64,
}

/// Thread pool and dropped message statistics (`nodetool tpstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PoolStats {
    /// Task counts per pool.
    pub pools: Vec<PoolRow>,
    /// Dropped internode messages by verb.
    pub dropped: BTreeMap<String, u64>,
    /// Outbound queue wait time by verb, in microseconds.
    pub queue_wait: BTreeMap<String, Percentiles>,
}

/// Coordinator latencies in microseconds (`nodetool proxyhistograms`).
///
/// Percentiles cover the last few minutes. Counts are totals since startup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProxyHistogramsReport {
    /// Partition reads.
    pub read: Percentiles,
    /// Range reads.
    pub range: Percentiles,
    /// Writes.
    pub write: Percentiles,
    /// The Paxos rounds of serial reads, since startup.
    pub cas_read: Percentiles,
    /// Conditional writes that used Paxos, since startup.
    pub cas_write: Percentiles,
}

fn channel_stats(connections: &[ConnectionInfo]) -> Vec<ChannelStats> {
    let stats = |channel: Channel| {
        let mut totals = ChannelStats { channel, pending: 0, completed: 0, dropped: 0 };
        let outbound = connections.iter().filter(|connection| {
            connection.direction == Direction::Outbound && connection.channel == channel
        });
        for connection in outbound {
            totals.pending += (connection.queued + connection.pending) as u64;
            totals.completed += connection.sent;
            totals.dropped += connection.dropped;
        }
        totals
    };
    Channel::ALL.map(stats).into()
}

fn mode(node: &ManagedServices, state: &ClusterState) -> String {
    let member = state.members.get(&node.store.metadata.host_id());
    let is_moving = member.is_some_and(|member| member.is_moving());
    match node.membership.local_state().map(|state| state.to_string().to_uppercase()).as_deref() {
        Some("NORMAL") if is_moving => "MOVING",
        None => "JOINING",
        Some("LEFT") => "DECOMMISSIONED",
        Some(state) => state,
    }
    .to_owned()
}

/// Returns all range movements in progress in the cluster.
fn range_movements(
    node: &ManagedServices,
    state: &Arc<ClusterState>,
) -> Result<Vec<RangeMovement>> {
    let mut movements = Vec::new();
    for keyspace in state.user_keyspaces() {
        let placement = node.query.locator.placement(state, keyspace.id)?;
        let mut targets: BTreeMap<u16, (usize, BTreeSet<u16>)> = BTreeMap::new();
        for range in placement.ranges() {
            let suspended = range.replicas.suspended.iter().copied();
            for pending in range.replicas.streaming_targets().chain(suspended) {
                let (range_count, sources) = targets.entry(pending).or_default();
                *range_count += 1;
                sources
                    .extend(range.replicas.natural.iter().filter(|replica| **replica != pending));
            }
        }
        let address = |index| Some(placement.node(index)?.target.address.to_string());
        for (index, (range_count, sources)) in targets {
            let Some(node) = placement.node(index) else { continue };
            let streamed_epoch = state.streamed_epochs.get(&node.host_id);
            movements.push(RangeMovement {
                keyspace: keyspace.name.clone(),
                to: node.target.address.to_string(),
                from: sources.into_iter().filter_map(address).collect(),
                ranges: range_count,
                received: streamed_epoch.is_some_and(|epoch| *epoch >= state.ring_epoch),
            });
        }
    }
    Ok(movements)
}

/// Show internode connections and streaming progress
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus netstats")]
pub struct NetStats {
    #[command(flatten)]
    #[serde(skip)]
    sizes: SizeFormat,
}

impl Command for NetStats {
    const NAME: &str = "netstats";
    const ACCESS: Access = Access::Read;
    type Output = NetStatsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let state = node.store.metadata.state();
        let mut connections = node.connections();
        connections.sort_by_key(|connection| {
            let is_inbound = connection.direction == Direction::Inbound;
            (connection.address.to_string(), is_inbound, connection.channel.name())
        });
        let mut report = NetStatsReport {
            mode: mode(node, &state),
            moves: range_movements(node, &state)?,
            receiving: node.stream_progress(),
            sending: Vec::new(),
            read_repair_blocking: 0,
            read_repair_mutations: 0,
            channels: channel_stats(&connections),
            connections,
        };
        if let Some(replication) = &node.replication {
            for (host, bytes) in replication.streams.bytes_sent_by_peer() {
                let Some(member) = state.members.get(&host) else { continue };
                let to = member.internode_address.to_string();
                report.sending.push(OutboundStreamStats { to, bytes });
            }
            report.read_repair_blocking = replication.read_metrics.digest_mismatches.get();
            report.read_repair_mutations = replication.read_metrics.read_repairs.get();
        }
        Ok(Reply::Done(report))
    }

    fn print(&self, out: Out<'_>, stats: Self::Output) -> io::Result<()> {
        writeln!(out, "Mode: {}", stats.mode)?;
        if stats.receiving.is_none() && stats.sending.is_empty() {
            writeln!(out, "Not sending any streams.")?;
        }
        if let Some(receiving) = &stats.receiving {
            let percent = 100 * receiving.ranges_completed / receiving.ranges_total.max(1);
            writeln!(
                out,
                "Receiving ranges: {} of {} ({percent}%), {}",
                receiving.ranges_completed,
                receiving.ranges_total,
                self.sizes.with_unit(receiving.bytes_received)
            )?;
            if let Some(name) = &receiving.table {
                writeln!(out, "    current table: {name}")?;
            }
            if let Some(reason) = &receiving.blocked_on {
                writeln!(out, "    blocked: {reason}")?;
            }
        }
        for entry in &stats.sending {
            writeln!(out, "Streaming to {}: {} sent", entry.to, self.sizes.with_unit(entry.bytes))?;
        }
        if !stats.moves.is_empty() {
            writeln!(out, "Range movements in progress:")?;
            let mut columns = Columns::new(&stats.moves);
            columns.add("Keyspace", &|movement| movement.keyspace.clone());
            columns.add("To", &|movement| movement.to.clone());
            columns.add("From", &|movement| movement.from.join(","));
            columns.add("Ranges", &|movement| movement.ranges.to_string());
            columns.add("Received", &|movement| {
                if movement.received { "yes" } else { "no" }.to_owned()
            });
            columns.write(out)?;
        }
        writeln!(out, "Read Repair Statistics:")?;
        writeln!(out, "Mismatch (Blocking): {}", stats.read_repair_blocking)?;
        writeln!(out, "Mismatch (Background): 0")?;
        writeln!(out, "Mutations sent: {}", stats.read_repair_mutations)?;
        let pool = |channel| match channel {
            Channel::Urgent => "Gossip",
            Channel::Normal => "Small",
            Channel::Large => "Large",
            Channel::Bulk => "Bulk",
        };
        let mut columns = Columns::new(&stats.channels);
        columns.add("Pool Name", &|entry| format!("{} messages", pool(entry.channel)));
        columns.add("Active", &|_| "n/a".to_owned());
        columns.add("Pending", &|entry| entry.pending.to_string());
        columns.add("Completed", &|entry| entry.completed.to_string());
        columns.add("Dropped", &|entry| entry.dropped.to_string());
        columns.write(out)?;
        writeln!(out)?;
        let mut columns = Columns::new(&stats.connections);
        columns.add("Peer", &|entry| entry.address.to_string());
        columns.add("", &|entry| entry.direction.name().to_owned());
        columns.add("Channel", &|entry| entry.channel.name().to_owned());
        columns.add("State", &|entry| format!("{:?}", entry.state).to_lowercase());
        columns.add("Queued", &|entry| entry.queued.to_string());
        columns.add("Pending", &|entry| entry.pending.to_string());
        columns.add("Sent", &|entry| entry.sent.to_string());
        columns.add("", &|entry| self.sizes.with_unit(entry.sent_bytes));
        columns.add("Received", &|entry| entry.received.to_string());
        columns.add("", &|entry| self.sizes.with_unit(entry.received_bytes));
        columns.add("Dropped", &|entry| entry.dropped.to_string());
        columns.add("Timeouts", &|entry| entry.timeouts.to_string());
        columns.add("Opened", &|entry| entry.opened.to_string());
        columns.write(out)?;
        for entry in &stats.connections {
            if let Some(reason) = &entry.reason {
                writeln!(out, "{} {}: {reason}", entry.address, entry.channel.name())?;
            }
        }
        Ok(())
    }
}

/// Show active and pending tasks per thread pool
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus tpstats")]
pub struct TpStats {
    /// Print nodetool's JSON layout
    #[arg(short = 'F', long, value_name = "json", value_parser = only_value("json"))]
    #[serde(skip)]
    format: Option<String>,
}

impl Command for TpStats {
    const NAME: &str = "tpstats";
    const ACCESS: Access = Access::Read;
    type Output = PoolStats;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let internode = node.membership.internode();
        let verbs = internode.map_or_else(Vec::new, |internode| internode.metrics().verb_stats());
        let name = |stats: &VerbStats| stats.verb.name().to_owned();
        Ok(Reply::Done(PoolStats {
            pools: pool_rows(node),
            dropped: verbs.iter().map(|verb| (name(verb), verb.dropped)).collect(),
            queue_wait: verbs
                .iter()
                .map(|verb| (name(verb), percentiles(&verb.queue_time, 1e3)))
                .collect(),
        }))
    }

    fn print(&self, out: Out<'_>, stats: Self::Output) -> io::Result<()> {
        if self.format.is_some() {
            write_tpstats_json(out, stats)
        } else {
            write_tpstats(out, stats)
        }
    }
}

/// Show latency histograms of coordinated client requests
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Latency is measured from receipt of a request until its response is ready, over \
        the last few minutes. CAS latencies cover all Paxos transactions since startup.\n\n\
        Examples:\n  helenus proxyhistograms"
)]
pub struct ProxyHistograms;

impl Command for ProxyHistograms {
    const NAME: &str = "proxyhistograms";
    const ACCESS: Access = Access::Read;
    type Output = ProxyHistogramsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let now = node.store.clock.monotonic();
        let summarize = |operation| {
            let recent = node.requests.latencies.aggregate(operation, now);
            // A decaying histogram only preserves the distribution, so report the lifetime count.
            Percentiles {
                count: node.server_metrics.completed(operation),
                ..percentiles(&recent, 1e3)
            }
        };
        let paxos = &node.query.paxos.metrics;
        Ok(Reply::Done(ProxyHistogramsReport {
            read: summarize(OperationType::Read),
            range: summarize(OperationType::Range),
            write: summarize(OperationType::Write),
            cas_read: percentiles(&paxos.read_latency.snapshot(), 1e3),
            cas_write: percentiles(&paxos.write_latency.snapshot(), 1e3),
        }))
    }

    fn print(&self, out: Out<'_>, histograms: Self::Output) -> io::Result<()> {
        writeln!(out, "proxy histograms")?;
        let line = |out: Out<'_>, name: &str, cells: [&str; 6]| {
            writeln!(out, "{name:<10}{}", cells.map(|cell| format!("{cell:>19}")).concat())
        };
        let titles = [
            "Read Latency",
            "Write Latency",
            "Range Latency",
            "CAS Read Latency",
            "CAS Write Latency",
            "View Write Latency",
        ];
        line(out, "Percentile", titles)?;
        line(out, "", ["(micros)"; 6])?;
        for (name, percentile) in PERCENTILE_ROWS {
            let ProxyHistogramsReport { read, write, range, cas_read, cas_write } = &histograms;
            let [read, write, range, cas_read, cas_write] =
                [read, write, range, cas_read, cas_write]
                    .map(|entry| format!("{:.2}", percentile(entry)));
            line(out, name, [&read, &write, &range, &cas_read, &cas_write, "NaN"])?;
        }
        writeln!(out)
    }
}

/// Returns this node's latest [`RequestSample`]s, oldest first. It keeps ten minutes of
/// them if it serves the console, and otherwise none.
#[derive(Debug, Serialize, Deserialize)]
pub struct RequestHistory {
    /// The maximum number of samples.
    pub count: usize,
}

impl Command for RequestHistory {
    const NAME: &str = "requesthistory";
    const ACCESS: Access = Access::Read;
    type Output = Vec<RequestSample>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.request_history.latest(self.count)))
    }
}

/// Show the inbound streaming rate limit
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Examples:\n  helenus getstreamthroughput\n  helenus getstreamthroughput -m"
)]
pub struct GetStreamThroughput {
    /// Show the limit in MiB/s instead of Mb/s
    #[arg(short, long)]
    #[serde(skip)]
    mib: bool,
}

impl Command for GetStreamThroughput {
    const NAME: &str = "getstreamthroughput";
    const ACCESS: Access = Access::Read;
    type Output = StreamThroughput;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let bytes_per_second = require_streams(node)?.throughput();
        Ok(Reply::Done(StreamThroughput { bytes_per_second }))
    }

    fn print(&self, out: Out<'_>, limit: Self::Output) -> io::Result<()> {
        let (unit_bytes, unit) = stream_rate_unit(self.mib);
        match limit.bytes_per_second {
            0 => writeln!(out, "Current stream throughput: adaptive"),
            bytes => writeln!(
                out,
                "Current stream throughput: {:.1} {unit}",
                bytes as f64 / unit_bytes as f64
            ),
        }
    }
}

/// Set the inbound streaming rate limit until the next reload or restart
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "As in nodetool, the limit is in megabits per second unless -m is given. \
                        It replaces the adaptive rate of all streams that this node receives. \
                        To persist it, configure cluster.stream_throughput.\n\n\
                        Examples:\n  helenus setstreamthroughput -m 64\n  \
                        helenus setstreamthroughput 0")]
pub struct SetStreamThroughput {
    /// The limit; 0 means an adaptive rate.
    #[arg(skip)]
    pub bytes_per_second: u64,
    /// Limit in Mb/s; 0 adapts the rate to the latency of requests
    #[serde(skip)]
    pub limit: u32,
    /// Read the limit as MiB/s
    #[arg(short, long)]
    #[serde(skip)]
    pub mib: bool,
}

impl Command for SetStreamThroughput {
    const NAME: &str = "setstreamthroughput";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_streams(node)?;
        change_setting(node, "cluster.stream_throughput", &self.bytes_per_second.to_string())
            .await?;
        tracing::info!(bytes_per_second = self.bytes_per_second, "stream throughput changed");
        Ok(Reply::Done(()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let bytes_per_second = u64::from(self.limit) * stream_rate_unit(self.mib).0;
        node.execute(SetStreamThroughput { bytes_per_second, ..self })
    }
}

fn require_streams(node: &ManagedServices) -> Result<&helenus_repair::streaming::StreamService> {
    Ok(&node.replication.as_ref().ok_or(AdminError::StreamingUnavailable)?.streams)
}

fn write_tpstats(out: Out<'_>, stats: PoolStats) -> io::Result<()> {
    let mut columns = Columns::new(&stats.pools);
    columns.add("Pool Name", &|row| row.pool.clone());
    columns.add("Active", &|row| row.active.to_string());
    columns.add("Pending", &|row| row.pending.to_string());
    columns.add("Completed", &|row| row.completed.to_string());
    columns.add("Blocked", &|row| row.blocked.to_string());
    columns.add("All time blocked", &|row| row.all_time_blocked.to_string());
    columns.write(out)?;
    writeln!(out)?;
    writeln!(out, "Latencies waiting in queue (micros) per dropped message types")?;
    let dropped = Vec::from_iter(stats.dropped);
    let mut columns = Columns::new(&dropped);
    columns.add("Message type", &|(verb, _)| verb.clone());
    columns.add("Dropped", &|(_, count)| count.to_string());
    for (name, percentile) in PERCENTILE_ROWS {
        if matches!(name, "50%" | "95%" | "99%" | "Max") {
            let format_wait = |wait: &Percentiles| format!("{:.1}", percentile(wait));
            columns.add(name, &|(verb, _)| {
                stats.queue_wait.get(verb).map_or("N/A".to_owned(), format_wait)
            });
        }
    }
    columns.write(out)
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

/// Returns the bytes per second and the name of MiB/s, or else of nodetool's megabits per second.
fn stream_rate_unit(is_mib: bool) -> (u64, &'static str) {
    if is_mib { (1 << 20, "MiB/s") } else { (125_000, "Mb/s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netstats_keeps_the_fields_and_text_of_release_0_10() {
        let json = concat!(
            r#"{"mode":"JOINING","moves":[],"receiving":{"ranges_total":4,"ranges_done":1,"#,
            r#""bytes":7,"table":null,"blocked_on":null},"sending":[],"read_repair_blocking":0,"#,
            r#""read_repair_mutations":0,"channels":[{"channel":"urgent","pending":1,"#,
            r#""completed":2,"dropped":3}],"connections":[{"address":"10.0.0.2:7000","#,
            r#""host_id":"01234567-89ab-cdef-0011-223344556677","direction":"out","#,
            r#""channel":"urgent","state":"down","reason":"refused","queued":1,"queued_bytes":2,"#,
            r#""pending":3,"sent":4,"sent_bytes":5,"received":6,"received_bytes":7,"dropped":8,"#,
            r#""timeouts":9,"opened":10}]}"#,
        );
        let report: NetStatsReport = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&report).unwrap(), json);
        let mut out = Vec::new();
        NetStats::default().print(&mut out, report).unwrap();
        let out = String::from_utf8(out).unwrap();
        for text in [
            "Receiving ranges: 1 of 4 (25%), 7 bytes\n",
            "\nGossip messages  n/a",
            "\n10.0.0.2:7000  out  urgent   down   1",
            "\n10.0.0.2:7000 urgent: refused\n",
        ] {
            assert!(out.contains(text), "{text}{out}");
        }
    }
}
