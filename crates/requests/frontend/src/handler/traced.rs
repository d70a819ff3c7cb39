//! Starts and describes the traces of client requests.

use std::collections::BTreeMap;

use cql_lite::redact_passwords;
use cql_lite::types::text::to_literal;
use cql_lite::wire::{
    Batch, ColumnSpec, Execute, Prepare, Query, QueryOptions, ResponseWriter, Values,
};
use helenus_platform::stripe::LocalArc;
use helenus_query::Prepared;
use helenus_telemetry::{Span, TracedRequest};
use helenus_transport::ConnectionContext;

use super::RequestHandler;
use super::normalize::statement_text;
use super::statement_stats::table_names;
use crate::remote_traces::session_id;

/// UUID timestamps count 100 ns ticks.
const TICKS_PER_MICRO: i64 = 10;
/// Maximum number of bound values or batch statements in a trace.
const VALUES_MAX: usize = 32;
/// Longer bound values are shown only by their length.
const VALUE_BYTES_MAX: usize = 256;

/// A client request, as far as a trace describes it.
#[derive(Clone, Copy)]
pub(super) enum ClientRequest<'a> {
    Query(&'a Query<'a>),
    Prepare(&'a Prepare<'a>),
    Execute(&'a Execute<'a>, &'a Prepared),
    Batch(&'a Batch<'a>, &'a [(LocalArc<Prepared>, Values<'a>)]),
}

impl ClientRequest<'_> {
    fn command(self) -> &'static str {
        if matches!(self, ClientRequest::Prepare(_)) { "PREPARE" } else { "QUERY" }
    }

    /// Returns Cassandra's description and parameters of the request, including its values.
    fn describe(self) -> (&'static str, BTreeMap<String, String>) {
        let query = |text: &str| ("query".to_owned(), redact_passwords(text).into_owned());
        match self {
            ClientRequest::Query(request) => {
                let mut parameters = trace_parameters(&request.options);
                parameters.extend([query(request.text)]);
                ("Execute CQL3 query", parameters)
            }
            ClientRequest::Prepare(request) => {
                ("Preparing CQL3 query", [query(request.text)].into())
            }
            ClientRequest::Execute(request, prepared) => {
                let mut parameters = trace_parameters(&request.options);
                parameters.insert("query".to_owned(), prepared.text.to_string());
                let values = &request.options.values;
                insert_bound_values(&mut parameters, values, prepared.parameters());
                ("Execute CQL3 prepared query", parameters)
            }
            ClientRequest::Batch(request, statements) => {
                let mut parameters = trace_parameters(&request.options);
                for (index, (prepared, _)) in statements.iter().enumerate().take(VALUES_MAX) {
                    parameters.insert(format!("query_{index}"), prepared.text.to_string());
                }
                ("Execute batch of CQL3 queries", parameters)
            }
        }
    }
}

impl RequestHandler {
    /// Starts a trace if the client requests one or the request is sampled.
    #[inline]
    pub(super) fn start_trace(
        &self,
        context: &mut ConnectionContext<'_>,
        request: ClientRequest<'_>,
        out: &mut ResponseWriter<'_>,
    ) {
        let tracer = &self.shared.state.tracer;
        if !context.tracing && !tracer.should_sample(context.trace_parent) {
            return;
        }
        let span = self.begin_span(context, request.command());
        if context.tracing {
            // Set the id now, so that it is carried along if the response is detached.
            out.tracing_id(span.trace().session_id);
            let (description, parameters) = request.describe();
            let command = request.command();
            let client = context.client.address.ip();
            tracer.retain(span.trace(), TracedRequest { command, description, parameters, client });
        }
        context.observation.span = Some(span);
    }

    #[cold]
    fn begin_span(&self, context: &ConnectionContext<'_>, name: &'static str) -> Span {
        // Unique timestamps make the id unique.
        let ticks = self.services().timestamps.next().saturating_mul(TICKS_PER_MICRO);
        let owner = helenus_query::trace_owner_tag(&context.client.identity);
        let id = session_id(ticks, owner, self.metadata().host_id());
        let span = self.shared.state.tracer.begin(id, context.trace_parent, name);
        span.set("db.system.name", "cassandra");
        span.set("client.address", context.client.address.ip().to_string());
        span
    }

    /// Starts a trace if an operator has requested one of the statement, and describes the statement
    /// in the trace, if there is one. A batch is represented by its first statement.
    #[inline]
    pub(super) fn trace_statement(
        &self,
        context: &mut ConnectionContext<'_>,
        prepared: &Prepared,
        options: &QueryOptions<'_>,
    ) {
        let statement = context.observation.statement.as_ref();
        let is_requested = statement.is_some_and(|statement| statement.take_trace_request());
        if is_requested && context.observation.span.is_none() {
            context.observation.span = Some(self.begin_span(context, "QUERY"));
        }
        if let Some(span) = &context.observation.span {
            self.describe_statement(span, context, prepared, options, is_requested);
        }
    }

    /// Sets the attributes of the OpenTelemetry semantic conventions for databases and Cassandra.
    #[cold]
    fn describe_statement(
        &self,
        span: &Span,
        context: &ConnectionContext<'_>,
        prepared: &Prepared,
        options: &QueryOptions<'_>,
        is_requested: bool,
    ) {
        let text = match &context.observation.statement {
            Some(statement) => statement.text.clone(),
            None => statement_text(&prepared.text),
        };
        let keyword = text.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default();
        let operation = Some(keyword.to_ascii_uppercase()).filter(|keyword| keyword != "BEGIN");
        let block = if prepared.is_transaction() { "TRANSACTION" } else { "BATCH" };
        let operation = operation.unwrap_or_else(|| block.to_owned());
        match table_names(&self.metadata().schema(), &context.tables) {
            Some((keyspace, table)) => {
                span.rename(format!("{operation} {keyspace}.{table}"));
                span.set("db.namespace", keyspace);
                span.set("db.collection.name", table);
            }
            None => span.rename(operation.clone()),
        }
        span.set("db.operation.name", operation);
        span.set("cassandra.consistency.level", options.consistency.to_string().to_lowercase());
        if let Some(rows) = options.page_size.and_then(|rows| u64::try_from(rows).ok()) {
            span.set("cassandra.page.size", rows);
        }
        if is_requested || !span.trace().is_exported() {
            // The client did not ask for this trace, so it records no values.
            let mut parameters = trace_parameters(options);
            parameters.insert("query".to_owned(), text.clone());
            let command = "QUERY";
            let description = "Execute CQL3 query";
            let client = context.client.address.ip();
            let request = TracedRequest { command, description, parameters, client };
            self.shared.state.tracer.retain(span.trace(), request);
        }
        span.set("db.query.text", text);
    }
}

/// Returns the query options as trace parameters, named as in Cassandra.
fn trace_parameters(options: &QueryOptions<'_>) -> BTreeMap<String, String> {
    let mut parameters = BTreeMap::new();
    let mut put = |name: &str, value: String| parameters.insert(name.to_owned(), value);
    put("consistency_level", options.consistency.to_string());
    if let Some(level) = options.serial_consistency {
        put("serial_consistency_level", level.to_string());
    }
    if let Some(size) = options.page_size {
        put("page_size", size.to_string());
    }
    parameters
}

fn insert_bound_values(
    parameters: &mut BTreeMap<String, String>,
    values: &Values<'_>,
    markers: &[ColumnSpec],
) {
    if values.is_named() {
        return;
    }
    for (index, (value, marker)) in values.iter().zip(markers).enumerate().take(VALUES_MAX) {
        let (_, value) = value;
        let text = match value.bytes() {
            Some(bytes) if bytes.len() > VALUE_BYTES_MAX => format!("({} bytes)", bytes.len()),
            bytes => to_literal(&marker.ty, bytes).unwrap_or_else(|_| "?".to_owned()),
        };
        parameters.insert(format!("bound_var_{index}_{}", marker.name), text);
    }
}
