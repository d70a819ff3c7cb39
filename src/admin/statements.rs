//! Statement statistics, traces and hot partitions.

use std::io;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use helenus_admin::{
    GetTraceProbability, PartitionName, SetTraceProbability, StatementReport, StatementStats,
    StatementSummary, TopPartitions, TopPartitionsReport, Trace, TraceReport, TraceSpan,
    TraceStatement,
};
use helenus_platform::runtime::Runtime;

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, format_size, header_row, write_columns};

pub(crate) const TOPIC: Topic = Topic {
    has_command: StatementsCommand::has_subcommand,
    nodetool_commands: &[
        ("toppartitions", &["-a", "-s", "-i", "--interval", "-l", "--list", "-t", "--stop"]),
        ("gettraceprobability", &[]),
        ("settraceprobability", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum StatementsCommand {
    /// Show the calls, latency, rows and tombstones of each statement
    #[command(
        after_help = "Totals count from the start of the coordinator. Literals are removed.\n\nExamples:\n  \
        helenus statementstats --cluster\n  helenus statementstats --sort tombstones --top 5"
    )]
    Statementstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: StatementStatsArgs,
    },
    /// Show the most frequently accessed partitions and the largest ones
    #[command(
        after_help = "Counts the client requests that the node coordinates. Without a duration, it reports \
        the last 30 to 60 seconds at once.\n\nExamples:\n  helenus toppartitions --cluster\n  \
        helenus toppartitions -k 3 shop orders 5000"
    )]
    Toppartitions {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: TopPartitionsArgs,
    },
    /// Show the spans of a trace, or trace the next execution of a statement
    #[command(after_help = "Examples:\n  helenus trace 5f0c2b1e9a7d3c44\n  \
        helenus trace 0b7e5a10-e2f1-11f1-8000-00009c41d2aa")]
    Trace {
        #[command(flatten)]
        node: NodeArgs,
        /// A statement id from `helenus statementstats`, or a tracing session id
        id: String,
    },
    /// Show the fraction of requests that are traced
    #[command(after_help = "Examples:\n  helenus gettraceprobability")]
    Gettraceprobability(NodeArgs),
    /// Set the fraction of requests that are traced until the next reload or restart
    #[command(after_help = "Examples:\n  helenus settraceprobability 0.01")]
    Settraceprobability {
        #[command(flatten)]
        node: NodeArgs,
        /// From 0 (no request) to 1 (all requests)
        probability: f64,
    },
}

impl StatementsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Statementstats { node, args } => statementstats(&node, &args),
            Self::Toppartitions { node, args } => toppartitions(&node, args),
            Self::Trace { node, id } => trace(&node, id),
            Self::Gettraceprobability(node) => node
                .execute_and_print(GetTraceProbability, |out, probability: f64| {
                    writeln!(out, "Current trace probability: {probability:?}")
                }),
            Self::Settraceprobability { node, probability } => {
                node.execute(SetTraceProbability { probability })
            }
        }
    }
}

const TRACE_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct StatementStatsArgs {
    /// Merge the statistics of all nodes
    #[arg(long)]
    cluster: bool,
    /// Order of the statements, descending
    #[arg(short, long, value_enum, default_value = "time")]
    sort: StatementOrder,
    /// Number of statements to show
    #[arg(short, long, default_value_t = 20)]
    top: usize,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum StatementOrder {
    /// Total time
    Time,
    /// Number of calls
    Calls,
    /// Number of errors
    Errors,
    /// 99th percentile of the latency
    P99,
    /// Rows read per call
    Rows,
    /// Tombstones per call
    Tombstones,
}

#[derive(Debug, Args)]
pub(crate) struct TopPartitionsArgs {
    /// A keyspace and a table (* for all), then the milliseconds to sample for; each is optional
    #[arg(num_args = 0..=3)]
    arguments: Vec<String>,
    /// Number of partitions to show per table
    #[arg(short = 'k', long = "top", default_value_t = 10)]
    count: usize,
    /// Merge the counts of all nodes
    #[arg(long)]
    cluster: bool,
}

fn statementstats(node: &NodeArgs, args: &StatementStatsArgs) -> Result<(), String> {
    let mut report: StatementReport = node.request(StatementStats { cluster: args.cluster })?;
    let weight = |statement: &StatementSummary| match args.sort {
        StatementOrder::Time => statement.total_micros as f64,
        StatementOrder::Calls => statement.calls as f64,
        StatementOrder::Errors => statement.errors as f64,
        StatementOrder::P99 => statement.p99_micros as f64,
        StatementOrder::Rows => statement.rows_read as f64 / statement.calls as f64,
        StatementOrder::Tombstones => statement.tombstones as f64 / statement.calls as f64,
    };
    report.statements.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
    report.statements.truncate(args.top);
    node.print(report, write_statementstats)
}

/// Prints the trace with this id, or waits for a new trace of the statement with this id.
fn trace(node: &NodeArgs, id: String) -> Result<(), String> {
    let is_statement_id = id.len() == 16;
    let id = if is_statement_id { await_trace(node, &id)? } else { id };
    node.execute_and_print(Trace { id }, write_trace)
}

fn await_trace(node: &NodeArgs, id: &str) -> Result<String, String> {
    let latest_trace = || {
        let report: StatementReport = node.request(StatementStats { cluster: true })?;
        let statement = report.statements.into_iter().find(|statement| statement.id == id);
        let unknown =
            || format!("unknown statement {id}; `helenus statementstats --cluster` lists the ids");
        statement.map(|statement| statement.trace_id).ok_or_else(unknown)
    };
    let previous = latest_trace()?;
    node.request(TraceStatement { id: id.to_owned() })?;
    eprintln!("Waiting for the next execution of the statement; press Ctrl-C to stop.");
    loop {
        let runtime = &node.client()?.runtime;
        runtime.block_on(async { runtime.sleep(TRACE_POLL_INTERVAL).await });
        if let Some(trace) = latest_trace()?.filter(|trace| previous.as_ref() != Some(trace)) {
            return Ok(trace);
        }
    }
}

fn toppartitions(node: &NodeArgs, args: TopPartitionsArgs) -> Result<(), String> {
    let TopPartitionsArgs { mut arguments, count, cluster } = args;
    let duration_millis = arguments.last().and_then(|last| last.parse().ok());
    arguments.truncate(arguments.len() - usize::from(duration_millis.is_some()));
    let names = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] | ["*"] | ["*", "*"] => vec![],
        [keyspace] | [keyspace, "*"] => vec![keyspace.to_owned()],
        [keyspace, table] => vec![format!("{keyspace}.{table}")],
        [.., duration] => {
            return Err(format!("duration '{duration}' is not a number of milliseconds"));
        }
    };
    let command = TopPartitions { names, count, duration_millis, cluster };
    node.execute_and_print(command, write_toppartitions)
}

/// Width of the timeline of a trace, in characters.
const TIMELINE_WIDTH: u64 = 30;

fn millis(micros: u64) -> String {
    format!("{:.3}", micros as f64 / 1000.0)
}

/// Escapes control characters, with which a key or a name could manipulate the terminal.
fn printable(text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    text.chars().map(escape).collect()
}

fn write_unreachable(out: Out<'_>, addresses: &[String]) -> io::Result<()> {
    match addresses {
        [] => Ok(()),
        _ => writeln!(out, "\nIncomplete: no response from {}", addresses.join(", ")),
    }
}

fn write_statementstats(out: Out<'_>, report: StatementReport) -> io::Result<()> {
    let mut rows = vec![header_row([
        "ID",
        "Calls",
        "Errors",
        "Total (s)",
        "p50 (ms)",
        "p99 (ms)",
        "Read/call",
        "Returned/call",
        "Tombstones/call",
        "Keyspace",
        "Statement",
    ])];
    for statement in &report.statements {
        let per_call = |total: u64| format!("{:.1}", total as f64 / statement.calls as f64);
        rows.push(vec![
            statement.id.clone(),
            statement.calls.to_string(),
            statement.errors.to_string(),
            format!("{:.3}", statement.total_micros as f64 / 1e6),
            millis(statement.p50_micros),
            millis(statement.p99_micros),
            per_call(statement.rows_read),
            per_call(statement.rows_returned),
            per_call(statement.tombstones),
            statement.keyspace.clone(),
            printable(&statement.statement),
        ]);
    }
    write_columns(out, &rows)?;
    write_unreachable(out, &report.unreachable)
}

fn write_trace(out: Out<'_>, report: TraceReport) -> io::Result<()> {
    let Some(root) = report.root() else { return Ok(()) };
    if let Some(statement) = root.attributes.get("db.query.text") {
        writeln!(out, "{}\n", printable(statement))?;
    }
    let mut rows = vec![header_row(["Node", "Start (ms)", "Time (ms)", "Timeline", "Span"])];
    let mut stack = vec![(root, 0)];
    // The limit guards against a cycle of parents.
    for _ in 0..report.spans.len() {
        let Some((span, depth)) = stack.pop() else { break };
        let start = span.start_micros.saturating_sub(root.start_micros);
        let indent = "  ".repeat(depth);
        let error =
            span.error.as_ref().map_or_else(String::new, |error| format!(" FAILED: {error}"));
        rows.push(vec![
            span.node.clone(),
            millis(start),
            millis(span.duration_micros),
            timeline(root, start, span),
            printable(&format!("{indent}{}{error}", span.name)),
        ]);
        for event in &span.events {
            let at = millis(event.at_micros.saturating_sub(root.start_micros));
            let activity = format!("{indent}- {}", printable(&event.activity));
            rows.push(vec![String::new(), at, String::new(), String::new(), activity]);
        }
        let children = report.spans.iter().filter(|child| child.parent.as_ref() == Some(&span.id));
        stack.extend(children.rev().map(|child| (child, depth + 1)));
    }
    write_columns(out, &rows)?;
    write_unreachable(out, &report.unreachable)
}

fn timeline(root: &TraceSpan, start: u64, span: &TraceSpan) -> String {
    let column = |micros: u64| micros.saturating_mul(TIMELINE_WIDTH) / root.duration_micros.max(1);
    let first = column(start).min(TIMELINE_WIDTH - 1);
    let width = column(span.duration_micros).clamp(1, TIMELINE_WIDTH - first);
    " ".repeat(first as usize) + &"#".repeat(width as usize)
}

fn write_toppartitions(out: Out<'_>, report: TopPartitionsReport) -> io::Result<()> {
    let name_cells = |name: &PartitionName| {
        let key = name.key.as_deref().map_or_else(|| "(masked)".to_owned(), printable);
        vec![format!("{}.{}", name.keyspace, name.table), key]
    };
    let seconds = report.window_millis as f64 / 1000.0;
    for (kind, partitions) in [("reads", &report.reads), ("writes", &report.writes)] {
        writeln!(out, "Frequency of {kind} by partition, over {seconds:.1} s:")?;
        let mut rows = vec![header_row(["Table", "Partition", "Count", "+/-", "Share of table"])];
        for hot in partitions {
            let share = format!("{:.1}%", hot.share * 100.0);
            let counts = vec![hot.count.to_string(), hot.error.to_string(), share];
            rows.push([name_cells(&hot.name), counts].concat());
        }
        if partitions.is_empty() {
            writeln!(out, "Nothing recorded during sampling period...")?;
        } else {
            write_columns(out, &rows)?;
        }
        writeln!(out)?;
    }
    writeln!(out, "Largest partitions on disk:")?;
    let mut rows = vec![header_row(["Table", "Partition", "Size"])];
    for large in &report.large {
        rows.push([name_cells(&large.name), vec![format_size(large.bytes)]].concat());
    }
    if report.large.is_empty() {
        writeln!(out, "No partition has 1 MiB in an SSTable.")?;
    } else {
        write_columns(out, &rows)?;
    }
    write_unreachable(out, &report.unreachable)
}
