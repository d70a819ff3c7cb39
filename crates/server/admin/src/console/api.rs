//! The JSON endpoints behind the console's pages. All take POST, and none is a stable interface.
//!
//! | Path | Request | Response |
//! | --- | --- | --- |
//! | `/api/session` | | The session. Without authentication, it starts one |
//! | `/api/login` | `role`, `password` | The new session |
//! | `/api/logout` | | `null` |
//! | `/api/admin` | A read-only admin command | Its result |
//! | `/api/describe` | `keyspace` and `table`, or neither | The table's DDL, or all tables, as rows |
//! | `/api/split` | `script` | Its statements |
//! | `/api/cql` | [`CqlRequest`] | One page of the result |
//!
//! The tabs of a browser share one session. Each request therefore carries the state of its tab:
//! the keyspace in [`CqlRequest`], and the role and node in [`IDENTITY_HEADER`].

use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response as HttpResponse};
use axum::routing::post;
use axum::{Extension, Json, Router};
use cql_lite::ast::{Identifier, Statement};
use cql_lite::lexer::{Keyword, Lexer, TokenKind};
use cql_lite::parser::{parse, split_statements};
use cql_lite::types::CqlType;
use cql_lite::types::text::{cast_text, hex, parse_hex, print_uuid, to_literal};
use cql_lite::wire::{
    BoundValue, Consistency, Query, QueryOptions, Response, ResponseBody, ResultBody, Rows,
    ValuesBuilder,
};
use helenus_auth::config::Authenticator;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::console::client::Client;
use crate::console::error::{ApiError, Result};
use crate::console::server::Peer;
use crate::console::session::Session;
use crate::console::{ServerState, guard};
use crate::protocol::{self, REMOTE_STATEMENT};

/// The admin commands that change nothing and return no keys or values.
const STATUS_COMMANDS: [&str; 12] = [
    "backupstatus",
    "compactionstats",
    "info",
    "listpendinghints",
    "listtasks",
    "operations",
    "repairstatus",
    "requesthistory",
    "ring",
    "statementstats",
    "status",
    "tablestats",
];
/// The `identity` of the session that the tab shows. A request fails if its session has another.
const IDENTITY_HEADER: &str = "x-helenus-identity";
const PAGE_ROWS: i32 = 100;
/// Larger values are reported by their size only, as are those after [`PAGE_TEXT_BYTES_MAX`].
const STRING_BYTES_MAX: usize = 256 << 10;
/// Lower, because formatting a huge number is slow and can expand it a thousandfold.
const OTHER_VALUE_BYTES_MAX: usize = 16 << 10;
const PAGE_TEXT_BYTES_MAX: usize = 8 << 20;

pub(crate) fn router() -> Router<Arc<ServerState>> {
    Router::new()
        .route("/api/session", post(session))
        .route("/api/login", post(login))
        .route("/api/logout", post(logout))
        .route("/api/admin", post(admin))
        .route("/api/describe", post(describe))
        .route("/api/split", post(split))
        .route("/api/cql", post(cql))
}

/// The sender of a request that has a valid session.
struct Caller {
    session: Arc<Session>,
    /// Whether it may run CQL and see keys and traces, subject to the node's permissions.
    may_read_data: bool,
}

impl Caller {
    fn new(state: &ServerState, session: Arc<Session>, peer: &Peer, headers: &HeaderMap) -> Caller {
        let may_read_data =
            session.role.is_some() || guard::is_local(state.node.config(), peer, headers);
        Caller { session, may_read_data }
    }

    fn require_data_access(&self) -> Result<()> {
        if self.may_read_data { Ok(()) } else { Err(ApiError::LoopbackOnly) }
    }

    /// Returns a header value that differs between any two roles or nodes.
    fn identity(&self, state: &ServerState) -> String {
        let role = self.session.role.as_deref().unwrap_or_default();
        format!("{}/{}", state.node.metadata().host_id(), hex(role.as_bytes()))
    }

    fn to_json(&self, state: &ServerState) -> Json<Value> {
        Json(json!({
            "role": self.session.role,
            "identity": self.identity(state),
            "may_read_data": self.may_read_data,
            "cluster_name": state.node.config().cluster_name,
            "host_id": state.node.metadata().host_id().to_string(),
            "version": env!("CARGO_PKG_VERSION"),
        }))
    }

    async fn rows(&self, text: &str, options: QueryOptions<'_>) -> Result<Rows> {
        match self.session.client.query(Query { text, options }, false).await?.response {
            Response::Result(ResultBody::Rows(rows)) => Ok(rows),
            other => Err(helenus_client::ClientError::Unexpected(other.opcode()).into()),
        }
    }
}

impl FromRequestParts<Arc<ServerState>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, state: &Arc<ServerState>) -> Result<Caller> {
        let peer = request.extensions.get::<Peer>().ok_or(ApiError::NoSession)?;
        let session = state.sessions.find(peer, &request.headers).ok_or(ApiError::NoSession)?;
        let caller = Caller::new(state, session, peer, &request.headers);
        let shown = request.headers.get(IDENTITY_HEADER);
        if shown.is_some_and(|shown| shown != caller.identity(state).as_str()) {
            return Err(ApiError::NoSession);
        }
        Ok(caller)
    }
}

/// Transitional mode admits any password, so a login would prove nothing.
fn verifies_passwords(state: &ServerState) -> bool {
    state.node.config().auth.authenticator == Authenticator::Password
}

#[derive(Deserialize)]
struct Credentials {
    role: String,
    password: String,
}

async fn start_session(
    state: &ServerState,
    peer: &Peer,
    headers: &HeaderMap,
    credentials: Option<Credentials>,
) -> Result<HttpResponse> {
    let acceptor = state.acceptor.get().ok_or_else(|| {
        let reason = state.node.managed().check_readiness().err().map(|reason| reason.to_string());
        ApiError::Unavailable(reason.unwrap_or_else(|| "the node is starting".to_owned()))
    })?;
    let (role, password) = credentials.map(|given| (given.role, given.password)).unzip();
    let client = Client::open(acceptor, peer, role.clone(), password).await?;
    let (session, cookie) = state.sessions.start(client, role, peer, headers);
    let caller = Caller::new(state, session, peer, headers);
    Ok(([(header::SET_COOKIE, cookie)], caller.to_json(state)).into_response())
}

async fn session(
    State(state): State<Arc<ServerState>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    caller: Result<Caller>,
) -> Result<HttpResponse> {
    match caller {
        Err(_) if !verifies_passwords(&state) => start_session(&state, &peer, &headers, None).await,
        caller => Ok(caller?.to_json(&state).into_response()),
    }
}

async fn login(
    State(state): State<Arc<ServerState>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    Json(credentials): Json<Credentials>,
) -> Result<HttpResponse> {
    if !verifies_passwords(&state) {
        return Err(ApiError::Forbidden("Logging in requires auth.authenticator = \"password\"."));
    }
    start_session(&state, &peer, &headers, Some(credentials)).await
}

async fn logout(State(state): State<Arc<ServerState>>, caller: Caller) -> Json<()> {
    state.sessions.end(&caller.session);
    Json(())
}

async fn admin(caller: Caller, Json(mut request): Json<Map<String, Value>>) -> Result<Json<Value>> {
    let name = request.get("command").and_then(Value::as_str).unwrap_or_default().to_owned();
    let inner = request.get("inner").and_then(|inner| inner.get("command")?.as_str());
    match name.as_str() {
        name if STATUS_COMMANDS.contains(&name) => {}
        "allnodes" if inner.is_some_and(|inner| STATUS_COMMANDS.contains(&inner)) => {}
        "problems" => {}
        "trace" | "tracestatement" => caller.require_data_access()?,
        // Sampling for a duration would occupy one of the node's admin command slots.
        "toppartitions" => drop(request.insert("duration_millis".to_owned(), Value::Null)),
        _ => return Err(ApiError::Forbidden("The console does not run this admin command.")),
    }
    request.insert("version".to_owned(), protocol::VERSION.into());
    let request = Value::Object(request).to_string();
    let mut values = ValuesBuilder::positional();
    values.push(BoundValue::Bytes(request.as_bytes())).map_err(failed)?;
    let options = QueryOptions { values: values.values(), ..QueryOptions::default() };
    let rows = caller.rows(REMOTE_STATEMENT, options).await?;
    let cell = rows.iter().next().and_then(|row| *row.first()?).unwrap_or_default();
    let response: protocol::Response = serde_json::from_slice(cell).map_err(failed)?;
    if let Some(error) = response.error {
        return Err(ApiError::Failed(error));
    }
    let mut result = response.result.unwrap_or_default();
    if matches!(name.as_str(), "toppartitions" | "problems") && !caller.may_read_data {
        remove_keys(&mut result);
    }
    Ok(Json(result))
}

fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::Failed(error.to_string())
}

/// Replaces every partition key in a result with `null`, as a mask does.
fn remove_keys(value: &mut Value) {
    match value {
        Value::Array(elements) => elements.iter_mut().for_each(remove_keys),
        Value::Object(fields) => {
            fields.get_mut("key").map(Value::take);
            fields.values_mut().for_each(remove_keys);
        }
        _ => {}
    }
}

#[derive(Deserialize)]
struct DescribeRequest {
    keyspace: Option<String>,
    table: Option<String>,
}

async fn describe(caller: Caller, Json(request): Json<DescribeRequest>) -> Result<Json<Value>> {
    let quote = |name: String| format!("\"{}\"", name.replace('"', "\"\""));
    let text = match request.keyspace.zip(request.table) {
        // The name may be that of a materialized view.
        Some((keyspace, table)) => format!("DESCRIBE {}.{}", quote(keyspace), quote(table)),
        None => "DESCRIBE TABLES".to_owned(),
    };
    Ok(Json(format_rows(&caller.rows(&text, QueryOptions::default()).await?)))
}

#[derive(Deserialize)]
struct SplitRequest {
    script: String,
}

async fn split(caller: Caller, Json(request): Json<SplitRequest>) -> Result<Json<Value>> {
    caller.require_data_access()?;
    let mut script = split_statements(&request.script);
    script.complete.extend(Some(script.rest).filter(|rest| !rest.is_empty()));
    Ok(Json(json!(script.complete)))
}

#[derive(Deserialize)]
struct CqlRequest {
    statement: String,
    /// The keyspace of unqualified names: the result of the tab's latest `USE`.
    keyspace: Option<String>,
    /// A name such as `QUORUM`.
    consistency: String,
    /// The previous page's `paging_state`, in hexadecimal.
    paging_state: Option<String>,
    #[serde(default)]
    trace: bool,
}

async fn cql(
    State(state): State<Arc<ServerState>>,
    caller: Caller,
    Json(request): Json<CqlRequest>,
) -> Result<Json<Value>> {
    caller.require_data_access()?;
    if let Some(keyspace) = parse_use(&request.statement) {
        return use_keyspace(&state, keyspace.as_str());
    }
    let consistency = Consistency::from_name(&request.consistency)
        .ok_or_else(|| failed(format!("unknown consistency level {}", request.consistency)))?;
    let parse_state =
        |state: String| parse_hex(&state).ok_or_else(|| failed("invalid paging state"));
    let paging_state = request.paging_state.map(parse_state).transpose()?;
    let options = QueryOptions {
        consistency,
        page_size: Some(PAGE_ROWS),
        paging_state: paging_state.as_deref(),
        keyspace: request.keyspace.as_deref(),
        ..QueryOptions::default()
    };
    let query = Query { text: &request.statement, options };
    let body = execute(&state, &caller.session.client, query, request.trace).await?;
    let result = match &body.response {
        Response::Result(ResultBody::Rows(rows)) => format_rows(rows),
        Response::Result(ResultBody::SchemaChange(_)) => json!({"schema_changed": true}),
        _ => json!({}),
    };
    let trace_id = body.tracing_id.as_ref().map(print_uuid);
    Ok(Json(json!({"result": result, "warnings": body.warnings, "trace_id": trace_id})))
}

/// Executes `query`. If a cluster's only node cannot reach `LOCAL_QUORUM`, the editor's default,
/// repeats it at `ONE` with a warning.
///
/// That node has every write, so `ONE` gives the same answers. A node that is down is still a
/// member, so an outage never lowers the level.
async fn execute(
    state: &ServerState,
    client: &Client,
    query: Query<'_>,
    trace: bool,
) -> Result<ResponseBody> {
    let Query { text, mut options } = query;
    let result = client.query(Query { text, options }, trace).await;
    let lacks_quorum = options.consistency == Consistency::LocalQuorum
        && matches!(result, Err(ApiError::TooFewReplicas(_)));
    if !lacks_quorum || state.node.metadata().state().members.active().count() > 1 {
        return result;
    }
    options.consistency = Consistency::One;
    let mut body = client.query(Query { text, options }, trace).await?;
    body.warnings.push("The statement ran at ONE, because the cluster has only one node.".into());
    Ok(body)
}

/// Returns the keyspace if `text` is a valid `USE` statement.
fn parse_use(text: &str) -> Option<Identifier> {
    // Other statements can be slow to parse, which only the request handler meters.
    if Lexer::new(text).next_token().ok()?.kind != TokenKind::Keyword(Keyword::Use) {
        return None;
    }
    match parse(text) {
        Ok(Statement::Use(keyspace)) => Some(keyspace),
        _ => None,
    }
}

/// Answers `USE` without sending it, since the connection's keyspace would apply to every tab.
fn use_keyspace(state: &ServerState, name: &str) -> Result<Json<Value>> {
    if state.node.metadata().schema().keyspace(name).is_none() {
        return Err(failed(format!("Keyspace '{name}' does not exist")));
    }
    Ok(Json(json!({"result": {"keyspace": name}, "warnings": []})))
}

fn format_rows(rows: &Rows) -> Value {
    let columns = rows.metadata.columns.as_deref().unwrap_or_default();
    let header = columns.iter().map(|spec| json!({"name": spec.name, "type": spec.ty.to_string()}));
    let mut budget = PAGE_TEXT_BYTES_MAX;
    let format_row = |row: Vec<Option<&[u8]>>| -> Value {
        let cells = columns.iter().zip(row);
        cells.map(|(spec, cell)| format_cell(&spec.ty, cell, &mut budget)).collect()
    };
    json!({
        "columns": header.collect::<Value>(),
        "rows": rows.iter().map(format_row).collect::<Value>(),
        "paging_state": rows.metadata.paging_state.as_deref().map(hex),
    })
}

/// Formats a value as a string, because JavaScript would round large numbers. As in the shell,
/// bytes that are invalid for the type are shown as a blob.
fn format_cell(ty: &CqlType, cell: Option<&[u8]>, budget: &mut usize) -> Value {
    let Some(bytes) = cell else { return Value::Null };
    let bytes_max = match ty {
        CqlType::Ascii | CqlType::Text | CqlType::Blob => STRING_BYTES_MAX,
        _ => OTHER_VALUE_BYTES_MAX,
    };
    if bytes.len() > bytes_max.min(*budget) {
        return json!({"omitted_bytes": bytes.len()});
    }
    // Only `to_literal` accepts null elements, as in the `WRITETIME` of a collection.
    let text = cast_text(ty, bytes).or_else(|_| to_literal(ty, cell));
    let text = text.unwrap_or_else(|_| format!("0x{}", hex(bytes)));
    *budget = budget.saturating_sub(text.len());
    text.into()
}
