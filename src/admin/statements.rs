//! `statementstats`, `trace` and `toppartitions`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use helenus_node::admin::protocol::{Command, TopPartitionsOptions};
use helenus_node::admin::{StatementReport, StatementSummary};
use helenus_platform::runtime::Runtime;

use super::command::NodeArgs;
use super::render;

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

pub(super) fn statementstats(node: &NodeArgs, args: &StatementStatsArgs) -> Result<(), String> {
    let mut report: StatementReport =
        node.request(Command::StatementStats { cluster: args.cluster })?;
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
    node.print(report, render::statementstats)
}

/// Prints the trace with this id, or waits for a new trace of the statement with this id.
pub(super) fn trace(node: &NodeArgs, id: String) -> Result<(), String> {
    let is_statement_id = id.len() == 16;
    let id = if is_statement_id { await_trace(node, &id)? } else { id };
    node.execute_and_print(Command::Trace { id }, render::trace)
}

fn await_trace(node: &NodeArgs, id: &str) -> Result<String, String> {
    let latest_trace = || {
        let report: StatementReport = node.request(Command::StatementStats { cluster: true })?;
        let statement = report.statements.into_iter().find(|statement| statement.id == id);
        let unknown =
            || format!("unknown statement {id}; `helenus statementstats --cluster` lists the ids");
        statement.map(|statement| statement.trace_id).ok_or_else(unknown)
    };
    let previous = latest_trace()?;
    node.send(Command::TraceStatement { id: id.to_owned() })?;
    eprintln!("Waiting for the next execution of the statement; press Ctrl-C to stop.");
    loop {
        let runtime = &node.client()?.runtime;
        runtime.block_on(async { runtime.sleep(TRACE_POLL_INTERVAL).await });
        if let Some(trace) = latest_trace()?.filter(|trace| previous.as_ref() != Some(trace)) {
            return Ok(trace);
        }
    }
}

pub(super) fn toppartitions(node: &NodeArgs, args: TopPartitionsArgs) -> Result<(), String> {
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
    let options = TopPartitionsOptions { names, count, duration_millis, cluster };
    node.execute_and_print(Command::TopPartitions(options), render::toppartitions)
}
