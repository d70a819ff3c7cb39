//! Statement statistics and traces.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use cql_lite::types::text::parse_uuid;
use helenus_client::terminal::{errln, printable};
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{StatementSummary, statement_summaries};
use helenus_platform::runtime::Runtime;
use helenus_query::owns_trace;
use helenus_request::error::Error;
use helenus_telemetry::SpanData;
use serde::{Deserialize, Serialize};
use std::collections::btree_map::Entry;

use crate::access::{Access, RemoteClient};
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Columns, Out, write_columns, write_unreachable};
use crate::command::{Command, Filter, Gather, Reply, Scope, change_setting};
use crate::error::{AdminError, Result};
use crate::peers::{gather, node_name};

/// Maximum number of statements that a node reports to the admin API.
const STATEMENTS_MAX: usize = 1000;
const HEAVY_TOMBSTONES_PER_CALL: u64 = 100;

/// The result of [`StatementStats`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatementReport {
    /// The statements, by descending total time.
    pub statements: Vec<StatementSummary>,
    /// The mean number of tombstones per call from which a statement is a problem.
    #[serde(default)]
    pub heavy_tombstones_per_call: u64,
    /// The addresses of the members whose statistics are missing.
    pub unreachable: Vec<String>,
}

impl StatementReport {
    pub(super) fn merge(parts: Vec<Vec<StatementSummary>>, unreachable: Vec<String>) -> Self {
        let mut by_id = BTreeMap::new();
        for summary in parts.into_iter().flatten() {
            match by_id.entry(summary.id.clone()) {
                Entry::Vacant(entry) => _ = entry.insert(summary),
                Entry::Occupied(entry) => entry.into_mut().merge(summary),
            }
        }
        let without_bins = |summary| StatementSummary { latency_bins: Vec::new(), ..summary };
        let mut statements: Vec<_> = by_id.into_values().map(without_bins).collect();
        statements.sort_by_key(|summary| Reverse(summary.total_micros));
        StatementReport {
            statements,
            heavy_tombstones_per_call: HEAVY_TOMBSTONES_PER_CALL,
            unreachable,
        }
    }
}

/// The result of [`Trace`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceReport {
    /// The spans that have ended, by start time.
    pub spans: Vec<TraceSpan>,
    /// The addresses of the members whose spans are missing.
    pub unreachable: Vec<String>,
}

/// A step of a traced request. Times are in microseconds since the Unix epoch, on the node's clock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceSpan {
    /// 16 hexadecimal digits.
    pub id: String,
    /// The id of the parent. That of the root is the client's span, if it sent one.
    pub parent: Option<String>,
    /// The name, such as `SELECT shop.orders` or `storage.read`.
    pub name: String,
    /// The IP address of the node, with its internode port if several members share the address.
    pub node: String,
    /// The start time.
    pub start_micros: u64,
    /// The duration.
    pub duration_micros: u64,
    /// The reason the step failed.
    pub error: Option<String>,
    /// The OpenTelemetry attributes.
    pub attributes: BTreeMap<String, String>,
    /// The events, in order.
    pub events: Vec<TraceSpanEvent>,
}

/// An event within a [`TraceSpan`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TraceSpanEvent {
    /// The time of the event.
    pub at_micros: u64,
    /// A description of the step.
    pub activity: String,
}

impl TraceReport {
    /// Returns the span of the client request.
    pub fn root(&self) -> Option<&TraceSpan> {
        self.spans.iter().find(|span| span.attributes.contains_key("db.system.name"))
    }
}

fn parse_trace_id(id: &str) -> Result<[u8; 16]> {
    parse_uuid(id).ok_or_else(|| {
        AdminError::Invalid(format!(
            "'{id}' is neither a trace id (a UUID) nor a statement id (16 hexadecimal digits)"
        ))
    })
}

/// Show the calls, latency, rows and tombstones of each statement
#[derive(Clone, Copy, Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Totals count from the start of the coordinator. Literals are removed.\n\nExamples:\n  \
    helenus statementstats --cluster\n  helenus statementstats --sort tombstones --top 5"
)]
pub struct StatementStats {
    /// Merge the statistics of all nodes
    #[arg(long)]
    #[serde(default)]
    pub cluster: bool,
    /// Order of the statements, descending
    #[arg(short, long, value_enum, default_value = "time")]
    #[serde(skip)]
    pub(crate) sort: StatementOrder,
    /// Number of statements to show
    #[arg(short, long, default_value_t = 20)]
    #[serde(skip)]
    pub(crate) top: usize,
}

impl Command for StatementStats {
    const NAME: &str = "statementstats";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|_, client, report| {
        report
            .statements
            .retain(|summary| client.may_select(client.table(&summary.keyspace, &summary.table)));
        Ok(())
    });
    const SCOPE: Scope<Self> = Scope::cluster();
    type Output = StatementReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let (parts, unreachable) = gather(node, self, self.cluster).await?;
        Ok(Reply::Done(StatementReport::merge(parts, unreachable)))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let mut report = node.request(self)?;
        let weight = |statement: &StatementSummary| match self.sort {
            StatementOrder::Time => statement.total_micros as f64,
            StatementOrder::Calls => statement.calls as f64,
            StatementOrder::Errors => statement.errors as f64,
            StatementOrder::P99 => statement.p99_micros as f64,
            StatementOrder::Rows => statement.rows_read as f64 / statement.calls as f64,
            StatementOrder::Tombstones => statement.tombstones as f64 / statement.calls as f64,
        };
        report.statements.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
        report.statements.truncate(self.top);
        node.print(report, write_statementstats)
    }
}

impl Gather for StatementStats {
    type Part = Vec<StatementSummary>;

    async fn part(&self, node: &ManagedServices) -> Result<Self::Part> {
        let schema = node.store.metadata.schema();
        let mut summaries = statement_summaries(&schema, &node.requests.statement_stats);
        summaries.truncate(STATEMENTS_MAX);
        Ok(summaries)
    }
}

/// Makes every member trace its next execution of a statement.
#[derive(Debug, Serialize, Deserialize)]
pub struct TraceStatement {
    /// See [`StatementSummary::id`].
    pub id: String,
}

impl Command for TraceStatement {
    const NAME: &str = "tracestatement";
    const ACCESS: Access = Access::Read;
    const SCOPE: Scope<Self> = Scope::cluster();
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let id = &self.id;
        if !gather(node, self, true).await?.0.contains(&true) {
            return Err(AdminError::Invalid(format!(
                "no live node has statistics of statement {id}; `helenus statementstats` lists the ids"
            )));
        }
        Ok(Reply::Done(()))
    }
}

impl Gather for TraceStatement {
    type Part = bool;

    /// Requests a trace of the statement's next call on this node. Returns whether it is known
    /// here.
    async fn part(&self, node: &ManagedServices) -> Result<Self::Part> {
        let id = u64::from_str_radix(&self.id, 16).ok();
        let Some(stats) = id.and_then(|id| node.requests.statement_stats.get(id)) else {
            return Ok(false);
        };
        stats.request_trace();
        Ok(true)
    }
}

/// Show the spans of a trace, or trace the next execution of a statement
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus trace 5f0c2b1e9a7d3c44\n  \
    helenus trace 0b7e5a10-e2f1-11f1-8000-00009c41d2aa")]
pub struct Trace {
    /// A statement id from `helenus statementstats`, or a tracing session id
    pub id: String,
}

impl Command for Trace {
    const NAME: &str = "trace";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(Trace::require_select);
    const SCOPE: Scope<Self> = Scope::cluster();
    type Output = TraceReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let id = &self.id;
        parse_trace_id(id)?;
        let (parts, unreachable) = gather(node, self, true).await?;
        let mut report = TraceReport { spans: parts.concat(), unreachable };
        report.spans.sort_by_key(|span| span.start_micros);
        match report.root() {
            Some(_) => Ok(Reply::Done(report)),
            None => Err(AdminError::Invalid(format!(
                "trace {id} is not available: its request is still running, its coordinator is down, \
                 or newer traces have replaced it; trace the statement again"
            ))),
        }
    }

    /// A client needs no permission for a trace that it started.
    fn authorize(&self, _: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        if self.is_owned_by(client) {
            return Ok(());
        }
        client.require(Self::ACCESS)
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        let Some(root) = report.root() else { return Ok(()) };
        if let Some(statement) = root.attributes.get("db.query.text") {
            writeln!(out, "{}\n", printable(statement))?;
        }
        let header = ["Node", "Start (ms)", "Time (ms)", "Timeline", "Span"];
        let mut rows = vec![header.map(str::to_owned).to_vec()];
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
                printable(&format!("{indent}{}{error}", span.name)).into_owned(),
            ]);
            for event in &span.events {
                let at = millis(event.at_micros.saturating_sub(root.start_micros));
                let activity = format!("{indent}- {}", printable(&event.activity));
                rows.push(vec![String::new(), at, String::new(), String::new(), activity]);
            }
            let children =
                report.spans.iter().filter(|child| child.parent.as_ref() == Some(&span.id));
            stack.extend(children.rev().map(|child| (child, depth + 1)));
        }
        write_columns(out, &rows)?;
        write_unreachable(out, &report.unreachable)
    }

    /// Prints the trace with this id, or waits for a new trace of the statement with this id.
    fn invoke(self, node: &NodeArgs) -> CliResult {
        let is_statement_id = self.id.len() == 16;
        let id = if is_statement_id { await_trace(node, &self.id)? } else { self.id };
        node.execute(Trace { id })
    }
}

impl Gather for Trace {
    type Part = Vec<TraceSpan>;

    async fn part(&self, node: &ManagedServices) -> Result<Self::Part> {
        let id = parse_trace_id(&self.id)?;
        let address = node.membership.addresses.internode;
        let name = node_name(node, &address.ip().to_string(), address.port());
        let to_span = |span: SpanData| TraceSpan {
            id: format!("{:016x}", span.id),
            parent: span.parent_id.map(|id| format!("{id:016x}")),
            name: span.name.into_owned(),
            node: name.clone(),
            start_micros: span.start.as_micros() as u64,
            duration_micros: span.duration.as_micros() as u64,
            error: span.error,
            attributes: (span.attributes.iter())
                .map(|(key, value)| ((*key).to_owned(), value.to_string()))
                .collect(),
            events: (span.events.into_iter())
                .map(|(at, activity)| TraceSpanEvent { at_micros: at.as_micros() as u64, activity })
                .collect(),
        };
        let traces = node.requests.tracer.traces();
        let traces = traces.iter().filter(|trace| trace.session_id == id);
        Ok(traces.flat_map(|trace| trace.spans()).map(to_span).collect())
    }
}

impl Trace {
    fn is_owned_by(&self, client: &RemoteClient<'_>) -> bool {
        parse_trace_id(&self.id).is_ok_and(|id| owns_trace(client.identity, &id))
    }

    fn require_select(&self, client: &RemoteClient<'_>, report: &mut TraceReport) -> Result<()> {
        let attribute = |name: &str| report.root()?.attributes.get(name);
        let names = attribute("db.namespace").zip(attribute("db.collection.name"));
        let table = names.and_then(|(keyspace, name)| client.table(keyspace, name));
        if self.is_owned_by(client) || client.may_select(table) {
            return Ok(());
        }
        let user = client.identity.name();
        let id = &self.id;
        let message = format!("User {user} has no SELECT permission on the table of trace {id}");
        Err(Error::unauthorized(message).into())
    }
}

/// Show the fraction of requests that are traced
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus gettraceprobability")]
pub struct GetTraceProbability;

impl Command for GetTraceProbability {
    const NAME: &str = "gettraceprobability";
    const ACCESS: Access = Access::Read;
    type Output = f64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.requests.tracer.probability()))
    }

    fn print(&self, out: Out<'_>, probability: Self::Output) -> io::Result<()> {
        writeln!(out, "Current trace probability: {probability:?}")
    }
}

/// Set the fraction of requests that are traced until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus settraceprobability 0.01")]
pub struct SetTraceProbability {
    /// From 0 (no request) to 1 (all requests)
    pub probability: f64,
}

impl Command for SetTraceProbability {
    const NAME: &str = "settraceprobability";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let probability = self.probability;
        if !(0.0..=1.0).contains(&probability) {
            let message = "Trace probability must be between 0 and 1";
            return Err(AdminError::Invalid(message.to_owned()));
        }
        change_setting(node, "tracing.probability", &probability.to_string()).await?;
        tracing::info!(probability, "trace probability changed");
        Ok(Reply::Done(()))
    }
}

const TRACE_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum StatementOrder {
    /// Total time
    #[default]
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

fn await_trace(node: &NodeArgs, id: &str) -> CliResult<String> {
    let latest_trace = || {
        let report = node.request(StatementStats { cluster: true, ..Default::default() })?;
        let statement = report.statements.into_iter().find(|statement| statement.id == id);
        let unknown = || CliError::UnknownStatement(id.to_owned());
        statement.map(|statement| statement.trace_id).ok_or_else(unknown)
    };
    let previous = latest_trace()?;
    node.request(TraceStatement { id: id.to_owned() })?;
    errln!("Waiting for the next execution of the statement; press Ctrl-C to stop.");
    loop {
        let runtime = &node.client()?.runtime;
        runtime.block_on(async { runtime.sleep(TRACE_POLL_INTERVAL).await });
        if let Some(trace) = latest_trace()?.filter(|trace| previous.as_ref() != Some(trace)) {
            return Ok(trace);
        }
    }
}

/// Width of the timeline of a trace, in characters.
const TIMELINE_WIDTH: u64 = 30;

fn millis(micros: u64) -> String {
    format!("{:.3}", micros as f64 / 1000.0)
}

fn write_statementstats(out: Out<'_>, report: StatementReport) -> io::Result<()> {
    let per_call = |total: u64, calls: u64| format!("{:.1}", total as f64 / calls as f64);
    let mut columns = Columns::new(&report.statements);
    columns.add("ID", &|summary| summary.id.clone());
    columns.add("Calls", &|summary| summary.calls.to_string());
    columns.add("Errors", &|summary| summary.errors.to_string());
    columns.add("Total (s)", &|summary| format!("{:.3}", summary.total_micros as f64 / 1e6));
    columns.add("p50 (ms)", &|summary| millis(summary.p50_micros));
    columns.add("p99 (ms)", &|summary| millis(summary.p99_micros));
    columns.add("Read/call", &|summary| per_call(summary.rows_read, summary.calls));
    columns.add("Returned/call", &|summary| per_call(summary.rows_returned, summary.calls));
    columns.add("Tombstones/call", &|summary| per_call(summary.tombstones, summary.calls));
    columns.add("Keyspace", &|summary| summary.keyspace.clone());
    columns.add("Statement", &|summary| printable(&summary.statement).into_owned());
    columns.write(out)?;
    write_unreachable(out, &report.unreachable)
}

fn timeline(root: &TraceSpan, start: u64, span: &TraceSpan) -> String {
    let column = |micros: u64| micros.saturating_mul(TIMELINE_WIDTH) / root.duration_micros.max(1);
    let first = column(start).min(TIMELINE_WIDTH - 1);
    let width = column(span.duration_micros).clamp(1, TIMELINE_WIDTH - first);
    " ".repeat(first as usize) + &"#".repeat(width as usize)
}
