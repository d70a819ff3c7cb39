//! A native protocol client for the simulated network, with one request in flight at a time.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{
    ClientCodec, Consistency, ErrorBody, ErrorKind, ProtocolVersion, Query, QueryOptions, Request,
    Response, ResultBody, Rows,
};
use helenus_platform::net::{Network, SimHost, Stream, write_all};
use helenus_platform::runtime::{BoxFuture, Runtime};

/// Request timeout. Longer than most writes, but short enough that a paused node does not stall the
/// run.
const TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 64 << 10;

/// Reason a request failed.
#[derive(Clone, Debug)]
pub(crate) enum QueryError {
    /// The request definitely had no effect.
    Rejected(ErrorBody),
    /// The request may take effect, now or later.
    Unknown(String),
    /// The node reported a client error, which the workload should never cause.
    Invalid(ErrorBody),
}

impl std::fmt::Display for QueryError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            QueryError::Rejected(error) => write!(formatter, "rejected: {}", error.message),
            QueryError::Unknown(reason) => write!(formatter, "unknown: {reason}"),
            QueryError::Invalid(error) => write!(formatter, "invalid: {error:?}"),
        }
    }
}

fn classify_error(error: ErrorBody) -> QueryError {
    match &error.kind {
        ErrorKind::Unavailable { .. } | ErrorKind::Bootstrapping => QueryError::Rejected(error),
        ErrorKind::WriteTimeout { .. }
        | ErrorKind::ReadTimeout { .. }
        | ErrorKind::WriteFailure { .. }
        | ErrorKind::ReadFailure { .. }
        | ErrorKind::Truncate
        | ErrorKind::Overloaded
        // A node without a metadata majority fails schema changes with this error.
        | ErrorKind::Server => QueryError::Unknown(format!("{:?}: {}", error.kind, error.message)),
        _ => QueryError::Invalid(error),
    }
}

/// Per-statement options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryParams<'a> {
    pub(crate) consistency: Consistency,
    pub(crate) timestamp: Option<i64>,
    pub(crate) page: Option<(i32, Option<&'a [u8]>)>,
}

impl QueryParams<'_> {
    pub(crate) fn new(consistency: Consistency) -> Self {
        QueryParams { consistency, timestamp: None, page: None }
    }
}

/// A connection to one node.
pub(crate) struct Client {
    stream: Box<dyn Stream>,
    codec: ClientCodec,
    runtime: Arc<dyn Runtime>,
    timeout: Duration,
    stream_id: i16,
}

impl Client {
    /// Connects to the node at `address`.
    pub(crate) async fn connect(
        host: &SimHost,
        runtime: Arc<dyn Runtime>,
        address: SocketAddr,
    ) -> Result<Client, String> {
        let connecting = host.connect(address);
        let stream = run_with_timeout(&runtime, CONNECT_TIMEOUT, connecting).await;
        let stream = stream.ok_or("connection timed out")?.map_err(|e| e.to_string())?;
        let codec = ClientCodec::new(ProtocolVersion::V5, false);
        let mut client = Client { stream, codec, runtime, timeout: TIMEOUT, stream_id: 0 };
        let options = client.codec.startup_options();
        match client.call(&Request::Startup(options)).await? {
            Response::Ready => Ok(client),
            other => Err(format!("unexpected response to STARTUP: {other:?}")),
        }
    }

    /// Sets the request timeout.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// Executes a statement. After [`QueryError::Unknown`] the connection may be unusable.
    pub(crate) async fn query(
        &mut self,
        text: &str,
        params: QueryParams<'_>,
    ) -> Result<Rows, QueryError> {
        let options = QueryOptions {
            consistency: params.consistency,
            timestamp: params.timestamp,
            page_size: params.page.map(|(rows, _)| rows),
            paging_state: params.page.and_then(|(_, state)| state),
            ..QueryOptions::default()
        };
        let request = Request::Query(Query { text, options });
        match self.call(&request).await.map_err(QueryError::Unknown)? {
            Response::Result(ResultBody::Rows(rows)) => Ok(rows),
            Response::Result(_) => Ok(Rows::default()),
            Response::Error(error) => Err(classify_error(error)),
            other => Err(QueryError::Unknown(format!("unexpected response: {other:?}"))),
        }
    }

    async fn call(&mut self, request: &Request<'_>) -> Result<Response, String> {
        self.stream_id = (self.stream_id + 1) % 1_000;
        let mut output = BytesMut::new();
        self.codec.encode(self.stream_id, request, false, &mut output);
        let (runtime, timeout) = (self.runtime.clone(), self.timeout);
        let response: BoxFuture<'_, Result<Response, String>> = Box::pin(async move {
            let written = write_all(&mut *self.stream, &output).await;
            written.map_err(|error| error.to_string())?;
            loop {
                match self.codec.decode().map_err(|error| error.to_string())? {
                    Some((stream, body)) if stream == self.stream_id => return Ok(body.response),
                    Some(_) => {}
                    None => self.fill().await?,
                }
            }
        });
        run_with_timeout(&runtime, timeout, response)
            .await
            .unwrap_or_else(|| Err("request timed out".to_owned()))
    }

    async fn fill(&mut self) -> Result<(), String> {
        let (stream, codec) = (&mut self.stream, &mut self.codec);
        let read = |context: &mut Context<'_>| stream.poll_read(context, codec.input(), READ_BYTES);
        match poll_fn(read).await {
            Ok(0) => Err("the node closed the connection".to_owned()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Awaits `future`, or returns `None` after `timeout`.
pub(crate) async fn run_with_timeout<T>(
    runtime: &Arc<dyn Runtime>,
    timeout: Duration,
    mut future: BoxFuture<'_, T>,
) -> Option<T> {
    let mut timer = runtime.sleep(timeout);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| None),
    })
    .await
}
