//! Statement statistics and traces.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cql_lite::types::text::parse_uuid;
use helenus_frontend::reports::{StatementSummary, statement_summaries};
use helenus_node::managed::ManagedServices;
use helenus_query::owns_trace;
use helenus_request::error::Error;
use helenus_telemetry::SpanData;
use serde::{Deserialize, Serialize};

use crate::access::{Access, RemoteClient};
use crate::command::{Command, Filter, Registration, Reply, Scope, change_setting, register};
use crate::commands::all_nodes::{Gather, gather, node_name};
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] = &[
    register::<StatementStats>(),
    register::<TraceStatement>(),
    register::<Trace>(),
    register::<GetTraceProbability>(),
    register::<SetTraceProbability>(),
];

/// Maximum number of statements that a node reports to the admin API.
const STATEMENTS_MAX: usize = 1000;

/// The result of [`StatementStats`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatementReport {
    /// The statements, by descending total time.
    pub statements: Vec<StatementSummary>,
    /// The addresses of the members whose statistics are missing.
    pub unreachable: Vec<String>,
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

/// Returns a [`StatementReport`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StatementStats {
    /// Merges the statistics of all members.
    #[serde(default)]
    pub cluster: bool,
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
        Ok(Reply::Done(StatementReport { statements, unreachable }))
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

    async fn part(&self, node: &ManagedServices) -> Result<Self::Part> {
        Ok(request_trace(node, &self.id))
    }
}

/// Requests a trace of the statement's next call on this node. Returns whether it is known here.
fn request_trace(node: &ManagedServices, id: &str) -> bool {
    let stats =
        u64::from_str_radix(id, 16).ok().and_then(|id| node.requests.statement_stats.get(id));
    let Some(stats) = stats else { return false };
    stats.request_trace();
    true
}

/// Returns a [`TraceReport`] with the spans of all members. A client needs no permission
/// for a trace that it started.
#[derive(Debug, Serialize, Deserialize)]
pub struct Trace {
    /// The tracing session id, a UUID.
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

    fn authorize(&self, _: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        if self.is_owned_by(client) {
            return Ok(());
        }
        client.require(Self::ACCESS)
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

/// Returns the fraction of requests that are traced.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetTraceProbability;

impl Command for GetTraceProbability {
    const NAME: &str = "gettraceprobability";
    const ACCESS: Access = Access::Read;
    type Output = f64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.requests.tracer.probability()))
    }
}

/// Sets the fraction of requests that are traced until the next reload or restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetTraceProbability {
    /// A number from 0 to 1.
    pub probability: f64,
}

impl Command for SetTraceProbability {
    const NAME: &str = "settraceprobability";
    const ACCESS: Access = Access::Execute;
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
