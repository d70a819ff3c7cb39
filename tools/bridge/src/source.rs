//! The connections over which the driver's change stream reads.
//!
//! The driver's own network backend is not used. Its TLS would link aws-lc next to ring, and would
//! verify certificates differently from the other commands.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{self, BoundValue, ColumnSpec, Consistency, QueryOptions};
use helenus_client::terminal::{ConnectionArgs, Host};
use helenus_client::{
    Call, ClientError, ContactPoint, Pool, PoolError, PoolOptions, RangeScanner, bind,
};
use helenus_driver::cdc::Source;
use helenus_driver::{Error, ErrorKind, PagingState, Result, Rows};
use helenus_platform::runtime::{BoxFuture, Runtime};

use super::BridgeError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_ROWS: i32 = 1000;

/// One page of a query with bound values.
#[derive(Clone, Copy)]
pub(super) struct PageRequest<'a> {
    pub(super) text: &'a str,
    pub(super) values: &'a [Vec<u8>],
    /// The paging state, which is empty for the first page.
    pub(super) cursor: &'a [u8],
}

/// Reads pages, by default at `QUORUM`, and reports failures as the driver does.
pub(super) struct Nodes {
    pool: Pool,
}

impl Nodes {
    /// Fails unless one of `hosts` accepts a connection.
    pub(super) async fn connect(
        hosts: &[Host],
        args: &ConnectionArgs,
        runtime: Arc<dyn Runtime>,
    ) -> std::result::Result<Self, BridgeError> {
        let mut nodes: Vec<ContactPoint> = Vec::new();
        for host in hosts {
            let host = host.clone();
            let args = args.clone();
            // The name is resolved for every connection, since its address can change.
            nodes.push(Box::new(move || Ok(args.endpoint(&host)?)));
        }
        let options = PoolOptions {
            handshake: args.credentials()?,
            version_min: None,
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: RESPONSE_TIMEOUT,
        };
        let pool = Pool::new(runtime, nodes, options);
        pool.warm_up().await?;
        Ok(Nodes { pool })
    }

    pub(super) async fn result_columns(&self, select: &str) -> Result<Vec<ColumnSpec>> {
        Ok(self.pool.prepare(select).await.map_err(driver_error)?.columns.unwrap_or_default())
    }

    /// Sends all `requests` to one node, and returns a page for each.
    pub(super) async fn read_pages(
        &self,
        requests: &[PageRequest<'_>],
        consistency: Consistency,
    ) -> Result<Vec<wire::Rows>> {
        assert!(requests.len() <= Pool::IN_FLIGHT_MAX);
        let mut calls = Vec::with_capacity(requests.len());
        for &PageRequest { text, values, cursor } in requests {
            let statement = bind(text, values.iter().map(|value| BoundValue::Bytes(value)));
            let statement = statement.map_err(|error| driver_error(error.into()))?;
            let paging_state = (!cursor.is_empty()).then_some(cursor);
            let options = QueryOptions { consistency, ..page_options(paging_state) };
            calls.push(Call { statements: vec![statement], options });
        }
        self.pool.execute(&calls).await.map_err(driver_error)
    }

    pub(super) async fn next_page(
        &self,
        scanner: &mut RangeScanner<'_>,
    ) -> Result<Option<wire::Rows>> {
        scanner.next_page(&self.pool, page_options(None)).await.map_err(driver_error)
    }
}

fn page_options(paging_state: Option<&[u8]>) -> QueryOptions<'_> {
    QueryOptions {
        consistency: Consistency::Quorum,
        page_size: Some(PAGE_ROWS),
        paging_state,
        ..QueryOptions::default()
    }
}

/// The kind of the result decides whether the change stream retries.
fn driver_error(error: PoolError) -> Error {
    let message = error.to_string();
    let kind = match error {
        PoolError::Connect(_, cause) => match *cause {
            ClientError::Server(body) if body.kind == wire::ErrorKind::BadCredentials => {
                ErrorKind::Authentication
            }
            ClientError::AuthenticationRequired => ErrorKind::Authentication,
            _ => ErrorKind::Unavailable,
        },
        PoolError::Request(_, cause) => match *cause {
            ClientError::Server(body) => return Error::from(body),
            _ => ErrorKind::Timeout,
        },
        PoolError::Resolve(_) | PoolError::AllNodesFailed(_) => ErrorKind::Unavailable,
        PoolError::ConnectTimeout(..) | PoolError::RequestTimeout(..) => ErrorKind::Timeout,
        PoolError::OldProtocol(_) | PoolError::Encode(_) | PoolError::NotRows => ErrorKind::Invalid,
    };
    Error::new(kind, message)
}

impl Source for Nodes {
    fn query_page<'a>(
        &'a self,
        text: &'a str,
        state: Option<&'a PagingState>,
    ) -> BoxFuture<'a, Result<Rows>> {
        Box::pin(async move {
            let options = page_options(state.map(PagingState::as_bytes));
            self.pool.query(text, options).await.map_err(driver_error)?.try_into()
        })
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.pool.runtime().sleep(duration).await;
            Ok(())
        })
    }
}
