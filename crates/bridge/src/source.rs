//! The connections over which the driver's change stream reads.
//!
//! The driver's own network backend is not used. Its TLS would link aws-lc next to ring, and would
//! verify certificates differently from the other commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cql_lite::wire::{self, Consistency, QueryOptions, ResultBody};
use helenus_cli::{ConnectionArgs, Host};
use helenus_client::{ClientError, ConnectOptions, Connection};
use helenus_driver::cdc::Source;
use helenus_driver::{Error, ErrorKind, PagingState, Result, Rows};
use helenus_platform::runtime::{BoxFuture, Runtime};
use parking_lot::Mutex;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_ROWS: i32 = 1000;

struct Node {
    host: Host,
    idle: Mutex<Vec<Connection>>,
}

/// Sends every request to one node, and moves on to the next after a failure.
pub(super) struct Nodes {
    nodes: Vec<Node>,
    current: AtomicUsize,
    args: ConnectionArgs,
    credentials: ConnectOptions,
    runtime: Arc<dyn Runtime>,
}

impl Nodes {
    /// Fails unless one of `hosts` accepts a connection.
    pub(super) async fn connect(
        hosts: &[Host],
        args: &ConnectionArgs,
        runtime: Arc<dyn Runtime>,
    ) -> std::result::Result<Self, String> {
        let nodes = hosts.iter().map(|host| Node { host: host.clone(), idle: Mutex::default() });
        let nodes = nodes.collect();
        let credentials = args.credentials()?;
        let this = Nodes { nodes, current: 0.into(), args: args.clone(), credentials, runtime };
        let mut errors = Vec::new();
        for (index, node) in this.nodes.iter().enumerate() {
            match this.open(node).await {
                Ok(connection) => {
                    node.idle.lock().push(connection);
                    this.current.store(index, Ordering::Relaxed);
                    return Ok(this);
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        Err(errors.join("\n"))
    }

    /// Resolves the node's name each time, since its address can change.
    async fn open(&self, Node { host, .. }: &Node) -> Result<Connection> {
        let endpoint = self.args.endpoint(host);
        let endpoint = endpoint.map_err(|error| Error::new(ErrorKind::Unavailable, error))?;
        let open = Connection::open(&*endpoint.network, endpoint.address, &self.credentials);
        let result = self.runtime.timeout(CONNECT_TIMEOUT, open).await;
        result.ok_or_else(|| timeout(host, CONNECT_TIMEOUT))?.map_err(|error| {
            let kind = match &error {
                ClientError::Server(body) if body.kind == wire::ErrorKind::BadCredentials => {
                    ErrorKind::Authentication
                }
                ClientError::AuthenticationRequired => ErrorKind::Authentication,
                _ => ErrorKind::Unavailable,
            };
            Error::new(kind, endpoint.explain(&error))
        })
    }

    /// Executes `text` at `QUORUM` and returns one page.
    pub(super) async fn query(
        &self,
        text: &str,
        paging_state: Option<&[u8]>,
    ) -> Result<ResultBody> {
        let index = self.current.load(Ordering::Relaxed);
        let options = QueryOptions {
            consistency: Consistency::Quorum,
            page_size: Some(PAGE_ROWS),
            paging_state,
            ..QueryOptions::default()
        };
        let result = self.query_node(&self.nodes[index], text, options).await;
        if result.is_err() {
            self.nodes[index].idle.lock().clear();
            self.current.store((index + 1) % self.nodes.len(), Ordering::Relaxed);
        }
        result
    }

    async fn query_node(
        &self,
        node: &Node,
        text: &str,
        options: QueryOptions<'_>,
    ) -> Result<ResultBody> {
        let idle = node.idle.lock().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.open(node).await?,
        };
        let result = self.runtime.timeout(RESPONSE_TIMEOUT, connection.query(text, options)).await;
        let result = result.ok_or_else(|| timeout(&node.host, RESPONSE_TIMEOUT))?;
        let body = result.map_err(|error| match error {
            ClientError::Server(body) => Error::from(body),
            error => Error::new(ErrorKind::Timeout, format!("{}: {error}", node.host)),
        })?;
        node.idle.lock().push(connection);
        Ok(body)
    }
}

fn timeout(host: &Host, limit: Duration) -> Error {
    Error::new(ErrorKind::Timeout, format!("no response from {host} within {limit:?}"))
}

impl Source for Nodes {
    fn query_page<'a>(
        &'a self,
        text: &'a str,
        state: Option<&'a PagingState>,
    ) -> BoxFuture<'a, Result<Rows>> {
        Box::pin(
            async move { self.query(text, state.map(PagingState::as_bytes)).await?.try_into() },
        )
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.runtime.sleep(duration).await;
            Ok(())
        })
    }
}
