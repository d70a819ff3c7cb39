//! The embedded backend: a node in this process.
//!
//! Requests go to the node's native protocol handler and responses come back as protocol frames, so
//! the behavior matches that of a network client. A request that the node can complete immediately
//! runs on the calling thread, without a task, thread switch or wake-up.

mod convert;
mod listen;
mod open;
mod prepared;
mod request;
#[cfg(test)]
mod tests;
mod wait;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use cql_lite::wire::{
    Batch as WireBatch, BatchKind, BatchStatement, Execute, Prepare, Query, QueryOptions, Response,
    ResultBody, StatementSource, Values,
};
use helenus_node::Node;
use helenus_platform::clock::RealClock;
use helenus_platform::runtime::{Runtime, Supervisor, TokioRuntime, block_on};
use helenus_transport::{Client, Handler};

use crate::batch::{Batch, BatchItem};
use crate::bound::BoundValues;
use crate::error::{Error, ErrorKind, Result};
use crate::options::ResolvedOptions;
use crate::rows::{Page, PageBody, PagingState, Rows};
use crate::statement::PreparedInner;

pub(crate) use open::{open, open_memory};
pub(crate) use prepared::EmbeddedPrepared;

use prepared::{ResultColumns, wire_columns};
use request::{Reply, VERSION};

/// The native protocol error code for an unknown prepared statement.
const UNPREPARED: i32 = 0x2500;

/// A session's handle to an in-process node.
pub(crate) struct Embedded {
    handler: Arc<dyn Handler>,
    /// The per-connection state that the node expects. Replaced by USE.
    client: ArcSwap<Client>,
    /// The timer for request timeouts. Without one, requests never time out.
    timer: Option<Arc<dyn Runtime>>,
    /// Times requests for the statement statistics.
    clock: RealClock,
    closed: AtomicBool,
    /// Set if the session opened the node and must close it.
    owned_node: Option<OwnedNode>,
}

/// A node that the session opened and is responsible for closing.
#[derive(Clone)]
struct OwnedNode {
    node: Node,
    runtime: Arc<TokioRuntime>,
    supervisor: Supervisor,
    /// The data directory, or `None` for an in-memory node.
    dir: Option<PathBuf>,
    listeners: Arc<listen::Listeners>,
}

impl OwnedNode {
    /// Closes the node, and joins its threads.
    fn close(&self) -> Result<()> {
        let close = async {
            self.listeners.stop().await;
            if self.dir.is_some() {
                self.node.shrink_log().await;
            }
            self.node.close().await
        };
        match block_on(self.supervisor.run(close)) {
            Ok(result) => {
                self.runtime.join_workers();
                result.map_err(open::storage_error)
            }
            Err(panic) => {
                self.node.close_after_panic(|| self.runtime.join_workers());
                Err(open::panic_error(panic))
            }
        }
    }
}

impl Embedded {
    fn new(
        handler: Arc<dyn Handler>,
        timer: Option<Arc<dyn Runtime>>,
        owned: Option<OwnedNode>,
    ) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let client = Client {
            address,
            id: address.into(),
            identity: helenus_request::identity::Identity::Internal,
            version: VERSION,
            keyspace: None,
            options: Arc::default(),
            metadata_refresh: Default::default(),
            timeout: None,
            driver_timeout: None,
            connected_at: None,
        };
        let client = ArcSwap::from_pointee(client);
        Self {
            handler,
            client,
            timer,
            clock: RealClock::new(),
            closed: AtomicBool::new(false),
            owned_node: owned,
        }
    }

    /// Wraps a node that the caller has opened and will close.
    pub(crate) fn from_handler(handler: Arc<dyn Handler>) -> Self {
        Self::new(handler, None, None)
    }

    pub(crate) fn node(&self) -> Option<&Node> {
        self.owned_node.as_ref().map(|owned| &owned.node)
    }

    /// Returns the node, if the session has opened it on a data directory and it is still running.
    pub(crate) fn persistent_node(&self) -> Result<&Node> {
        self.check_open()?;
        match &self.owned_node {
            Some(OwnedNode { node, dir: Some(_), .. }) => Ok(node),
            _ => {
                let message =
                    "backups, snapshots and upgrades need a data directory: use `Session::open`";
                Err(Error::new(ErrorKind::Invalid, message))
            }
        }
    }

    pub(crate) fn timer(&self) -> Result<&dyn Runtime> {
        let error = || Error::new(ErrorKind::Invalid, "a session on a borrowed node has no timer");
        self.timer.as_deref().ok_or_else(error)
    }

    pub(crate) fn dir(&self) -> Option<&PathBuf> {
        self.owned_node.as_ref()?.dir.as_ref()
    }

    /// Executes an unprepared statement without values.
    pub(crate) async fn query(
        &self,
        text: &str,
        resolved: &ResolvedOptions,
        state: Option<&PagingState>,
    ) -> Result<Page> {
        let options = query_options(resolved, state);
        let query = Query { text, options };
        let reply = self
            .send(resolved.timeout, |handler, context, out| handler.query(context, &query, out))
            .await?;
        into_page(reply, None)
    }

    pub(crate) async fn prepare(
        &self,
        text: &str,
        resolved: &ResolvedOptions,
    ) -> Result<EmbeddedPrepared> {
        let keyspace = self.client.load().keyspace.clone();
        self.prepare_in(text, keyspace, resolved).await
    }

    async fn prepare_in(
        &self,
        text: &str,
        keyspace: Option<Arc<str>>,
        resolved: &ResolvedOptions,
    ) -> Result<EmbeddedPrepared> {
        let prepare = Prepare { text, keyspace: keyspace.as_deref() };
        let reply = self
            .send(resolved.timeout, |handler, context, out| handler.prepare(context, &prepare, out))
            .await?;
        match reply.response {
            Response::Result(ResultBody::Prepared(prepared)) => {
                Ok(EmbeddedPrepared::new(text, keyspace, prepared))
            }
            other => Err(request::malformed_response(format!(
                "unexpected response to PREPARE: {other:?}"
            ))),
        }
    }

    pub(crate) async fn execute(
        &self,
        prepared: &EmbeddedPrepared,
        bound: &BoundValues,
        resolved: &ResolvedOptions,
        state: Option<&PagingState>,
    ) -> Result<Page> {
        let values = bound.values()?;
        let reply = self.try_execute(prepared, values, resolved, state).await;
        let reply = match reply {
            // The node evicted the statement from its cache: prepare it again and retry.
            Err(error) if error.code() == Some(UNPREPARED) => {
                self.prepare_in(&prepared.text, prepared.keyspace.clone(), resolved).await?;
                self.try_execute(prepared, values, resolved, state).await?
            }
            reply => reply?,
        };
        let (reply, request_columns) = reply;
        into_page(reply, Some((prepared, &request_columns)))
    }

    /// Returns the response and the result metadata whose id was sent with the request. A
    /// concurrent request may replace the statement's metadata before the response arrives.
    async fn try_execute(
        &self,
        prepared: &EmbeddedPrepared,
        values: Values<'_>,
        resolved: &ResolvedOptions,
        state: Option<&PagingState>,
    ) -> Result<(Reply, Arc<ResultColumns>)> {
        let result = prepared.result_columns.load_full();
        let skip_metadata = result.columns.is_some();
        let options = QueryOptions { values, skip_metadata, ..query_options(resolved, state) };
        let execute =
            Execute { id: &prepared.id, result_metadata_id: Some(&result.metadata_id), options };
        let reply = self
            .send(resolved.timeout, |handler, context, out| handler.execute(context, &execute, out))
            .await?;
        Ok((reply, result))
    }

    pub(crate) async fn batch(&self, batch: &Batch, resolved: &ResolvedOptions) -> Result<Page> {
        let reply = match self.try_batch(batch, resolved).await {
            Err(error) if error.code() == Some(UNPREPARED) => {
                for item in &batch.items {
                    if let BatchItem::Prepared(PreparedInner::Embedded(prepared), _) = item {
                        self.prepare_in(&prepared.text, prepared.keyspace.clone(), resolved)
                            .await?;
                    }
                }
                self.try_batch(batch, resolved).await?
            }
            reply => reply?,
        };
        into_page(reply, None)
    }

    async fn try_batch(&self, batch: &Batch, resolved: &ResolvedOptions) -> Result<Reply> {
        let mut builder = cql_lite::wire::BatchBuilder::new();
        for item in &batch.items {
            let statement = match item {
                BatchItem::Text(text) => {
                    BatchStatement { source: StatementSource::Text(text), values: Values::EMPTY }
                }
                BatchItem::Prepared(PreparedInner::Embedded(prepared), bound) => BatchStatement {
                    source: StatementSource::Prepared(&prepared.id),
                    values: bound.values()?,
                },
                #[cfg(feature = "cluster")]
                BatchItem::Prepared(PreparedInner::Cluster(_), _) => {
                    return Err(Error::foreign_statement());
                }
            };
            builder.push(&statement).map_err(|e| Error::new(ErrorKind::Invalid, e.to_string()))?;
        }
        let kind = match batch.kind {
            crate::batch::BatchKind::Logged => BatchKind::Logged,
            crate::batch::BatchKind::Unlogged => BatchKind::Unlogged,
            crate::batch::BatchKind::Counter => BatchKind::Counter,
        };
        let options = query_options(resolved, None);
        let statements = builder.statements(VERSION);
        let batch = WireBatch { kind, statements, options };
        self.send(resolved.timeout, |handler, context, out| handler.batch(context, &batch, out))
            .await
    }

    /// Closes the node if the session owns it, and joins its threads.
    pub(crate) fn close(&self) -> Result<()> {
        if self.closed.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let Some(owned) = &self.owned_node else { return Ok(()) };
        if owned.runtime.is_worker() {
            // A waker dropped the last handle on one of the node's own threads, which cannot join
            // itself.
            let node = owned.clone();
            let close = async move { drop(node.close()) };
            owned.runtime.child().spawn_worker("helenus-close", Box::pin(close));
            return Ok(());
        }
        owned.close()
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        // `drop` cannot report the error. The next open recovers from an incomplete shutdown.
        drop(self.close());
    }
}

fn query_options<'a>(
    resolved: &ResolvedOptions,
    state: Option<&'a PagingState>,
) -> QueryOptions<'a> {
    QueryOptions {
        consistency: convert::consistency(resolved.consistency),
        page_size: Some(resolved.page_size),
        paging_state: state.map(PagingState::as_bytes),
        serial_consistency: Some(convert::serial_consistency(resolved.serial_consistency)),
        timestamp: resolved.timestamp,
        ..QueryOptions::default()
    }
}

#[doc(hidden)]
impl From<cql_lite::wire::ErrorBody> for Error {
    fn from(error: cql_lite::wire::ErrorBody) -> Self {
        convert::server_error(error)
    }
}

#[doc(hidden)]
impl TryFrom<ResultBody> for Rows {
    type Error = Error;

    fn try_from(body: ResultBody) -> Result<Self> {
        into_page(Reply { warnings: Vec::new(), response: Response::Result(body) }, None)
            .map(Rows::new)
    }
}

/// Converts a response to a page. If the response has no column metadata, uses the cached metadata
/// whose id was sent with the request.
fn into_page(reply: Reply, prepared: Option<(&EmbeddedPrepared, &ResultColumns)>) -> Result<Page> {
    let warnings = reply.warnings;
    let Response::Result(ResultBody::Rows(rows)) = reply.response else {
        return Ok(Page { warnings, ..Page::default() });
    };
    let (metadata, count, cells) = rows.into_parts();
    let columns = match metadata.columns {
        Some(columns) => {
            let columns = wire_columns(columns);
            if let (Some((prepared, _)), Some(id)) = (prepared, metadata.new_metadata_id) {
                prepared.replace_result_columns(id, columns.clone());
            }
            columns
        }
        None => prepared
            .and_then(|(_, request_columns)| request_columns.columns.clone())
            .ok_or_else(|| request::malformed_response("rows without column metadata".into()))?,
    };
    if columns.len() != metadata.column_count {
        let described_count = columns.len();
        let count = metadata.column_count;
        return Err(request::malformed_response(format!(
            "rows have {count} columns but the metadata describes {described_count}"
        )));
    }
    let next = metadata.paging_state.map(PagingState::from_bytes);
    Ok(Page { body: Some(PageBody { columns, count, cells }), warnings, paging_state: next })
}
