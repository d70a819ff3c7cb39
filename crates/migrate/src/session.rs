//! A connection to one cluster that prepares statements, pipelines requests and retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, BatchStatement, BoundValue, Consistency, ErrorKind, Prepared,
    ProtocolVersion, QueryOptions, Request, Response, ResultBody, Rows, StatementSource,
    ValuesBuilder,
};
use helenus_cli::{ConnectionArgs, Endpoint, Host};
use helenus_client::{ClientError, ConnectOptions, Connection, execute_request};
use helenus_platform::runtime::Runtime;

use super::Result;

const IN_FLIGHT_MAX: usize = 256;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// With the delays below, a request is retried for about a minute.
const ATTEMPTS_MAX: u32 = 12;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum Side {
    Source,
    Target,
}

impl Side {
    /// Names the side in `message`, and in the connection options that it suggests.
    fn qualify(self, message: &str) -> String {
        match self {
            Side::Source => format!("source: {}", message.replace(" --", " --from-")),
            Side::Target => format!("target: {message}"),
        }
    }
}

/// The settings for connecting to one cluster.
#[derive(Clone)]
pub(super) struct Cluster {
    side: Side,
    endpoint: Endpoint,
    credentials: ConnectOptions,
    consistency: Consistency,
}

impl Cluster {
    pub(super) fn new(
        side: Side,
        host: &Host,
        args: &ConnectionArgs,
        consistency: Consistency,
    ) -> Result<Self> {
        let endpoint = args.endpoint(host).map_err(|error| side.qualify(&error))?;
        let credentials = args.credentials().map_err(|error| side.qualify(&error))?;
        Ok(Cluster { side, endpoint, credentials, consistency })
    }

    fn failure(&self, error: ClientError) -> Failure {
        let is_transient = match &error {
            ClientError::Server(body) => matches!(
                body.kind,
                ErrorKind::Overloaded
                    | ErrorKind::Bootstrapping
                    | ErrorKind::Unavailable { .. }
                    | ErrorKind::ReadTimeout { .. }
                    | ErrorKind::ReadFailure { .. }
                    | ErrorKind::WriteTimeout { .. }
                    | ErrorKind::WriteFailure { .. }
                    | ErrorKind::Unprepared { .. }
            ),
            ClientError::Connect(..) | ClientError::Closed | ClientError::Io(_) => true,
            _ => false,
        };
        Failure { message: self.side.qualify(&error.to_string()), is_transient }
    }

    fn timeout(&self) -> Failure {
        let message = format!("no response within {} s", RESPONSE_TIMEOUT.as_secs());
        Failure { message: self.side.qualify(&message), is_transient: true }
    }
}

/// A failed request. After a transient failure, a write may or may not have been applied.
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) is_transient: bool,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Failure { message, is_transient: false }
    }
}

/// A statement's text and bound values.
pub(super) type Bound<'a> = (&'a str, ValuesBuilder);

pub(super) fn bind<'a, 'v>(
    text: &'a str,
    values: impl IntoIterator<Item = BoundValue<'v>>,
) -> Result<Bound<'a>> {
    let mut builder = ValuesBuilder::positional();
    for value in values {
        builder.push(value).map_err(|error| error.to_string())?;
    }
    Ok((text, builder))
}

/// One request: a statement, or an unlogged batch within one partition.
pub(super) struct Call<'a> {
    pub(super) statements: Vec<Bound<'a>>,
    pub(super) options: QueryOptions<'a>,
}

/// A lazily opened connection with its prepared statements.
pub(super) struct Session {
    cluster: Cluster,
    runtime: Arc<dyn Runtime>,
    connection: Option<Connection>,
    prepared: BTreeMap<String, Prepared>,
}

impl Session {
    pub(super) fn new(cluster: Cluster, runtime: Arc<dyn Runtime>) -> Self {
        Session { cluster, runtime, connection: None, prepared: BTreeMap::new() }
    }

    /// Returns the options of a request that the node evaluates as of `now`, in Unix seconds.
    ///
    /// Writing a remaining TTL as of the time at which it was read reproduces the expiry exactly,
    /// however long the write is delayed.
    pub(super) fn options(&self, now: i32) -> QueryOptions<'static> {
        QueryOptions {
            consistency: self.cluster.consistency,
            now_in_seconds: Some(now),
            skip_metadata: true,
            ..QueryOptions::default()
        }
    }

    /// Takes the connection, opening it if necessary. The caller returns it if it stays usable.
    async fn take_connection(&mut self) -> Result<Connection, Failure> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        self.prepared.clear();
        let Cluster { side, endpoint, credentials, .. } = &self.cluster;
        let open = Connection::open(endpoint.network.as_ref(), endpoint.address, credentials);
        match self.runtime.timeout(RESPONSE_TIMEOUT, open).await {
            Some(Ok(connection)) if connection.version() >= ProtocolVersion::V5 => Ok(connection),
            Some(Ok(_)) => {
                Err(side.qualify("protocol v5 is required (Cassandra 4.0 or later)").into())
            }
            Some(Err(error)) => {
                let message = side.qualify(&endpoint.explain(&error));
                Err(Failure { message, ..self.cluster.failure(error) })
            }
            None => Err(self.cluster.timeout()),
        }
    }

    /// Executes a schema statement or an unpaged query of a system table, without retries.
    pub(super) async fn query(&mut self, text: &str) -> Result<Rows> {
        let mut connection = self.take_connection().await.map_err(|failure| failure.message)?;
        let query = connection.query(text, QueryOptions::default());
        let result = self.runtime.timeout(RESPONSE_TIMEOUT, query).await;
        let result = result.ok_or_else(|| self.cluster.timeout().message)?;
        let result = result.map_err(|error| self.cluster.failure(error).message)?;
        self.connection = Some(connection);
        Ok(into_rows(result))
    }

    /// Like [`Session::query`], for `N` text columns. Null becomes the empty string.
    pub(super) async fn query_text<const N: usize>(
        &mut self,
        text: &str,
    ) -> Result<Vec<[String; N]>> {
        let rows = self.query(text).await?;
        let decode = |row: Vec<Option<&[u8]>>| {
            std::array::from_fn(|index| {
                let bytes = row.get(index).copied().flatten().unwrap_or_default();
                String::from_utf8_lossy(bytes).into_owned()
            })
        };
        Ok(rows.iter().map(decode).collect())
    }

    /// Returns the node's time in microseconds since the Unix epoch.
    pub(super) async fn wall_micros(&mut self) -> Result<i64> {
        let query = "SELECT CAST(toUnixTimestamp(now()) AS text) FROM system.local";
        let millis = self.query_text(query).await?.pop().and_then(|[text]| text.parse().ok());
        let millis: i64 =
            millis.ok_or_else(|| self.cluster.side.qualify("cannot read the time"))?;
        Ok(millis.saturating_mul(1000))
    }

    /// Prepares a statement, without retries.
    pub(super) async fn prepare(&mut self, text: &str) -> Result<Prepared, Failure> {
        let mut connection = self.take_connection().await?;
        let result = self.runtime.timeout(RESPONSE_TIMEOUT, connection.prepare(text)).await;
        let result = result.ok_or_else(|| self.cluster.timeout())?;
        let prepared = result.map_err(|error| self.cluster.failure(error))?;
        self.connection = Some(connection);
        Ok(prepared)
    }

    /// Executes idempotent calls, retrying transient failures. Returns the results in order.
    pub(super) async fn execute(&mut self, calls: &[Call<'_>]) -> Result<Vec<Rows>> {
        let mut results = Vec::with_capacity(calls.len());
        for window in calls.chunks(IN_FLIGHT_MAX) {
            let mut delay = RETRY_DELAY_MIN;
            for attempt in 1.. {
                match self.execute_once(window).await {
                    Ok(rows) => {
                        results.extend(rows);
                        break;
                    }
                    Err(failure) if failure.is_transient && attempt < ATTEMPTS_MAX => {
                        eprintln!("helenus: {}; retrying in {delay:?}", failure.message);
                        self.runtime.sleep(delay).await;
                        delay = RETRY_DELAY_MAX.min(delay * 2);
                    }
                    Err(failure) => return Err(failure.message),
                }
            }
        }
        Ok(results)
    }

    /// Executes each call at most once. A failure closes the connection.
    pub(super) async fn execute_once(&mut self, calls: &[Call<'_>]) -> Result<Vec<Rows>, Failure> {
        let mut results = Vec::with_capacity(calls.len());
        for window in calls.chunks(IN_FLIGHT_MAX) {
            let mut connection = self.take_connection().await?;
            let exchange = exchange(&self.cluster, &mut connection, &mut self.prepared, window);
            let result = self.runtime.timeout(RESPONSE_TIMEOUT, exchange).await;
            results.extend(result.ok_or_else(|| self.cluster.timeout())??);
            self.connection = Some(connection);
        }
        Ok(results)
    }
}

/// Sends at most [`IN_FLIGHT_MAX`] calls and waits for all responses.
async fn exchange(
    cluster: &Cluster,
    connection: &mut Connection,
    prepared: &mut BTreeMap<String, Prepared>,
    calls: &[Call<'_>],
) -> Result<Vec<Rows>, Failure> {
    let failure = |error| cluster.failure(error);
    for (text, _) in calls.iter().flat_map(|call| &call.statements) {
        if !prepared.contains_key(*text) {
            prepared.insert((*text).to_owned(), connection.prepare(text).await.map_err(failure)?);
        }
    }
    for (stream, call) in (0..).zip(calls) {
        if let [(text, values)] = call.statements.as_slice() {
            let options = QueryOptions { values: values.values(), ..call.options };
            connection.queue_with_id(stream, &execute_request(&prepared[*text], options), false);
            continue;
        }
        let mut batch = BatchBuilder::new();
        for (text, values) in &call.statements {
            let source = StatementSource::Prepared(&prepared[*text].id);
            let statement = BatchStatement { source, values: values.values() };
            batch.push(&statement).map_err(|error| error.to_string())?;
        }
        let statements = batch.statements(connection.version());
        let options = QueryOptions { skip_metadata: false, ..call.options };
        let batch = Batch { kind: BatchKind::Unlogged, statements, options };
        connection.queue_with_id(stream, &Request::Batch(batch), false);
    }
    connection.flush().await.map_err(failure)?;
    let mut results = vec![Rows::default(); calls.len()];
    for _ in calls {
        let (stream, body) = connection.receive().await.map_err(failure)?;
        let slot = usize::try_from(stream).ok().and_then(|index| results.get_mut(index));
        match (body.response, slot) {
            (Response::Result(result), Some(slot)) => *slot = into_rows(result),
            (Response::Error(error), _) => return Err(failure(ClientError::Server(error))),
            (other, _) => return Err(failure(ClientError::Unexpected(other.opcode()))),
        }
    }
    Ok(results)
}

fn into_rows(result: ResultBody) -> Rows {
    match result {
        ResultBody::Rows(rows) => rows,
        _ => Rows::default(),
    }
}
