//! A connection pool that fails over between nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, BatchStatement, BoundValue, Prepared, ProtocolVersion,
    QueryOptions, Request, Response, ResultBody, Rows, StatementSource, ValuesBuilder, WireError,
};
use helenus_platform::BoxError;
use helenus_platform::runtime::{BoxFuture, Runtime};
use parking_lot::Mutex;

use crate::{ClientError, ConnectOptions, Connection, ContactPoint, Endpoint, execute_request};

type Result<T, E = PoolError> = std::result::Result<T, E>;

/// A failed operation of a [`Pool`]. A write may or may not have been applied.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// A contact point has no endpoint.
    #[error("{0}")]
    Resolve(BoxError),
    /// Connecting or logging in failed.
    #[error("{}", .0.explain(.1))]
    Connect(Arc<Endpoint>, Box<ClientError>),
    /// [`PoolOptions::connect_timeout`] elapsed.
    #[error("no response from {node} within {1:?}", node = .0.name)]
    ConnectTimeout(Arc<Endpoint>, Duration),
    /// The node does not support [`PoolOptions::version_min`].
    #[error("protocol v{} is required", .0.number())]
    OldProtocol(ProtocolVersion),
    /// None of several nodes accepted a connection.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    AllNodesFailed(Vec<PoolError>),
    /// A request exceeds a limit of the protocol.
    #[error(transparent)]
    Encode(#[from] WireError),
    /// The node rejected a request, or the connection failed.
    #[error("{node}: {1}", node = .0.name)]
    Request(Arc<Endpoint>, Box<ClientError>),
    /// [`PoolOptions::request_timeout`] elapsed.
    #[error("no response from {node} within {1:?}", node = .0.name)]
    RequestTimeout(Arc<Endpoint>, Duration),
    /// A scan's statement is not a query.
    #[error("the query returned no rows result")]
    NotRows,
}

/// The settings of a [`Pool`].
pub struct PoolOptions {
    /// The handshake of every connection.
    pub handshake: ConnectOptions,
    /// The oldest acceptable protocol version, or `None` for any.
    pub version_min: Option<ProtocolVersion>,
    /// The time allowed for connecting to one node and logging in.
    pub connect_timeout: Duration,
    /// The time allowed for a request, or for [`Pool::IN_FLIGHT_MAX`] pipelined ones.
    pub request_timeout: Duration,
}

/// A statement's text and bound values.
pub struct BoundStatement<'a> {
    text: &'a str,
    values: ValuesBuilder,
}

/// Binds `values` to the markers of `text`, by position.
///
/// # Errors
///
/// Fails if the values exceed a limit of the protocol.
pub fn bind<'a, 'v>(
    text: &'a str,
    values: impl IntoIterator<Item = BoundValue<'v>>,
) -> Result<BoundStatement<'a>, WireError> {
    let mut builder = ValuesBuilder::positional();
    for value in values {
        builder.push(value)?;
    }
    Ok(BoundStatement { text, values: builder })
}

/// One request of [`Pool::execute`].
pub struct Call<'a> {
    /// One statement, or the statements of an unlogged batch.
    pub statements: Vec<BoundStatement<'a>>,
    /// The request's options, without values.
    pub options: QueryOptions<'a>,
}

/// Sends every request to one node, and moves on to the next node after any failure.
///
/// An operation has a connection to itself, so the pool grows to the number of concurrent
/// operations. A failed or cancelled operation closes its connection. The pool never repeats a
/// request, because only the caller knows whether it is idempotent.
pub struct Pool {
    nodes: Vec<ContactPoint>,
    options: PoolOptions,
    /// Declared before `runtime`, which must outlive the connections.
    state: Mutex<State>,
    runtime: Arc<dyn Runtime>,
}

#[derive(Default)]
struct State {
    /// The index of the node that receives requests.
    current: usize,
    /// Connections to that node.
    idle: Vec<PooledConnection>,
}

struct PooledConnection {
    node: usize,
    endpoint: Arc<Endpoint>,
    connection: Connection,
    prepared: BTreeMap<String, Prepared>,
}

impl Pool {
    /// The number of calls that [`Pool::execute`] pipelines at once.
    pub const IN_FLIGHT_MAX: usize = 256;

    /// Creates a pool that uses `nodes` in order. Does not connect.
    ///
    /// # Panics
    ///
    /// Panics if `nodes` is empty.
    pub fn new(runtime: Arc<dyn Runtime>, nodes: Vec<ContactPoint>, options: PoolOptions) -> Pool {
        assert!(!nodes.is_empty(), "a pool needs a node");
        Pool { nodes, options, state: Mutex::default(), runtime }
    }

    /// Returns the runtime that provides the pool's timers.
    pub fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.runtime
    }

    /// Returns a connection that the caller keeps, trying each node at most once.
    pub fn connect(&self) -> BoxFuture<'_, Result<Connection>> {
        Box::pin(async { Ok(self.acquire_any().await?.connection) })
    }

    /// Like [`Pool::connect`], but leaves the connection in the pool.
    pub fn warm_up(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            self.release(self.acquire_any().await?);
            Ok(())
        })
    }

    /// Executes an unprepared statement.
    pub fn query<'a>(
        &'a self,
        text: &'a str,
        options: QueryOptions<'a>,
    ) -> BoxFuture<'a, Result<ResultBody>> {
        Box::pin(async move {
            let mut pooled = self.acquire().await?;
            let request = pooled.query(text, options);
            let outcome = self.runtime.timeout(self.options.request_timeout, request).await;
            self.complete(pooled, outcome)
        })
    }

    /// Prepares a statement and returns its metadata.
    pub fn prepare<'a>(&'a self, text: &'a str) -> BoxFuture<'a, Result<Prepared>> {
        Box::pin(async move {
            let mut pooled = self.acquire().await?;
            let request = pooled.prepare(text);
            let outcome = self.runtime.timeout(self.options.request_timeout, request).await;
            self.complete(pooled, outcome)
        })
    }

    /// Pipelines `calls` and returns their rows in order, which are empty for a write.
    ///
    /// A statement is prepared on its first use with each connection.
    pub fn execute<'a>(&'a self, calls: &'a [Call<'a>]) -> BoxFuture<'a, Result<Vec<Rows>>> {
        Box::pin(async move {
            let mut rows = Vec::with_capacity(calls.len());
            for window in calls.chunks(Self::IN_FLIGHT_MAX) {
                for result in self.execute_window(window).await? {
                    rows.push(match result {
                        ResultBody::Rows(rows) => rows,
                        _ => Rows::default(),
                    });
                }
            }
            Ok(rows)
        })
    }

    pub(crate) async fn execute_window(&self, calls: &[Call<'_>]) -> Result<Vec<ResultBody>> {
        let mut pooled = self.acquire().await?;
        let request = pooled.execute(calls);
        let outcome = self.runtime.timeout(self.options.request_timeout, request).await;
        self.complete(pooled, outcome)
    }

    async fn acquire_any(&self) -> Result<PooledConnection> {
        let mut errors = Vec::new();
        for _ in 0..self.nodes.len() {
            match self.acquire().await {
                Ok(pooled) => return Ok(pooled),
                Err(error) if self.nodes.len() == 1 => return Err(error),
                Err(error) => errors.push(error),
            }
        }
        Err(PoolError::AllNodesFailed(errors))
    }

    async fn acquire(&self) -> Result<PooledConnection> {
        let node = {
            let mut state = self.state.lock();
            if let Some(pooled) = state.idle.pop() {
                return Ok(pooled);
            }
            state.current
        };
        let result = self.open(node).await;
        if result.is_err() {
            self.fail_over(node);
        }
        result
    }

    async fn open(&self, node: usize) -> Result<PooledConnection> {
        let endpoint = Arc::new(self.nodes[node]().map_err(PoolError::Resolve)?);
        let timeout = self.options.connect_timeout;
        let open = Connection::open(&*endpoint.network, endpoint.address, &self.options.handshake);
        let outcome = self.runtime.timeout(timeout, open).await;
        let connection = match outcome {
            Some(Ok(connection)) => connection,
            Some(Err(error)) => return Err(PoolError::Connect(endpoint, Box::new(error))),
            None => return Err(PoolError::ConnectTimeout(endpoint, timeout)),
        };
        if let Some(version) = self.options.version_min
            && connection.version() < version
        {
            return Err(PoolError::OldProtocol(version));
        }
        Ok(PooledConnection { node, endpoint, connection, prepared: BTreeMap::new() })
    }

    /// Ends an operation, whose `outcome` is `None` after a timeout.
    fn complete<T>(&self, pooled: PooledConnection, outcome: Option<Result<T>>) -> Result<T> {
        let error = match outcome {
            Some(Ok(value)) => {
                self.release(pooled);
                return Ok(value);
            }
            Some(Err(error)) => error,
            None => PoolError::RequestTimeout(pooled.endpoint, self.options.request_timeout),
        };
        self.fail_over(pooled.node);
        Err(error)
    }

    fn release(&self, pooled: PooledConnection) {
        let mut state = self.state.lock();
        if state.current == pooled.node {
            state.idle.push(pooled);
        }
    }

    /// Leaves `node`, unless a concurrent operation has already done so.
    fn fail_over(&self, node: usize) {
        let mut state = self.state.lock();
        if state.current == node {
            state.current = (node + 1) % self.nodes.len();
            state.idle.clear();
        }
    }
}

impl PooledConnection {
    fn error(&self, cause: ClientError) -> PoolError {
        PoolError::Request(self.endpoint.clone(), Box::new(cause))
    }

    async fn query(&mut self, text: &str, options: QueryOptions<'_>) -> Result<ResultBody> {
        self.connection.query(text, options).await.map_err(|cause| self.error(cause))
    }

    async fn prepare(&mut self, text: &str) -> Result<Prepared> {
        self.connection.prepare(text).await.map_err(|cause| self.error(cause))
    }

    async fn execute(&mut self, calls: &[Call<'_>]) -> Result<Vec<ResultBody>> {
        debug_assert!(calls.len() <= Pool::IN_FLIGHT_MAX);
        for call in calls {
            for statement in &call.statements {
                if !self.prepared.contains_key(statement.text) {
                    let prepared = self.prepare(statement.text).await?;
                    self.prepared.insert(statement.text.to_owned(), prepared);
                }
            }
        }
        for (stream, call) in (0..).zip(calls) {
            self.queue(stream, call)?;
        }
        self.exchange(calls.len()).await.map_err(|cause| self.error(cause))
    }

    fn queue(&mut self, stream: i16, call: &Call<'_>) -> Result<(), WireError> {
        if let [BoundStatement { text, values }] = call.statements.as_slice() {
            let options = QueryOptions { values: values.values(), ..call.options };
            let request = execute_request(&self.prepared[*text], options);
            self.connection.queue_with_id(stream, &request, false);
            return Ok(());
        }
        let mut batch = BatchBuilder::new();
        for BoundStatement { text, values } in &call.statements {
            let source = StatementSource::Prepared(&self.prepared[*text].id);
            batch.push(&BatchStatement { source, values: values.values() })?;
        }
        let statements = batch.statements(self.connection.version());
        let options = QueryOptions { skip_metadata: false, ..call.options };
        let batch = Batch { kind: BatchKind::Unlogged, statements, options };
        self.connection.queue_with_id(stream, &Request::Batch(batch), false);
        Ok(())
    }

    /// Sends the queued requests, and returns the results of the streams `0..count`.
    async fn exchange(&mut self, count: usize) -> Result<Vec<ResultBody>, ClientError> {
        self.connection.flush().await?;
        let mut results = vec![ResultBody::Void; count];
        for _ in 0..count {
            let (stream, body) = self.connection.receive().await?;
            let slot = usize::try_from(stream).ok().and_then(|index| results.get_mut(index));
            match (body.response, slot) {
                (Response::Result(result), Some(slot)) => *slot = result,
                (Response::Error(error), _) => return Err(ClientError::Server(error)),
                (other, _) => return Err(ClientError::Unexpected(other.opcode())),
            }
        }
        Ok(results)
    }
}
