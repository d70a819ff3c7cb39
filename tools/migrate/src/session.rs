//! The requests to one cluster, and their retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::text::cast_text;
use cql_lite::wire::{
    ColumnSpec, Consistency, ErrorKind, Prepared, ProtocolVersion, QueryOptions, Rows,
};
use helenus_client::terminal::{ConnectionArgs, Host, errln};
use helenus_client::{Call, Pool, PoolError, PoolOptions, RangeScanner};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::Runtime;
use helenus_request::dialect::Dialect;

use super::error::ClusterError;
use super::{MigrateError, Result};

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// With [`BACKOFF`], a request is retried for about a minute.
const ATTEMPTS_MAX: u32 = 12;
const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(10));
const SYSTEM_PAGE_ROWS: i32 = 1000;

/// One of the two clusters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

impl Side {
    pub(super) fn error(self, cause: impl Into<ClusterError>) -> MigrateError {
        match self {
            Side::Source => MigrateError::Source(cause.into()),
            Side::Target => MigrateError::Target(cause.into()),
        }
    }
}

/// The connections to one cluster, shared by all workers.
pub(super) struct Session {
    pub(super) side: Side,
    pool: Pool,
    pub(super) consistency: Consistency,
    /// Whether the node has protocol v5. Otherwise it evaluates every request by its own clock.
    pub(super) has_now_in_seconds: bool,
}

impl Session {
    /// Obtains the credentials and connects, without retries.
    pub(super) async fn connect(
        side: Side,
        host: &Host,
        args: &ConnectionArgs,
        consistency: Consistency,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Self> {
        let endpoint = || args.endpoint(host).map_err(|error| side.error(error));
        let first = endpoint()?.into_contact_point();
        let handshake = args.credentials().map_err(|error| side.error(error))?;
        let options = |version_min| PoolOptions {
            handshake: handshake.clone(),
            version_min,
            connect_timeout: RESPONSE_TIMEOUT,
            request_timeout: RESPONSE_TIMEOUT,
        };
        // If the first connection has `now_in_seconds`, every later one must have it too.
        let mut pool = Pool::new(runtime.clone(), vec![first], options(Some(ProtocolVersion::V5)));
        let has_now_in_seconds = match pool.warm_up().await {
            Ok(()) => true,
            Err(PoolError::OldProtocol(_)) => false,
            Err(error) => return Err(side.error(error)),
        };
        if !has_now_in_seconds {
            pool = Pool::new(runtime, vec![endpoint()?.into_contact_point()], options(None));
        }
        Ok(Session { side, pool, consistency, has_now_in_seconds })
    }

    fn error(&self, cause: impl Into<ClusterError>) -> MigrateError {
        self.side.error(cause)
    }

    /// Returns the options of a request that the node evaluates as of `now`, in Unix seconds.
    ///
    /// Writing a remaining TTL as of the time at which it was read reproduces the expiry exactly,
    /// however long the write is delayed. Protocol v4 does not send `now`.
    pub(super) fn options(&self, now: i32) -> QueryOptions<'static> {
        QueryOptions {
            consistency: self.consistency,
            now_in_seconds: Some(now),
            skip_metadata: true,
            ..QueryOptions::default()
        }
    }

    /// Executes a schema statement, without retries.
    pub(super) async fn query(&self, text: &str) -> Result<()> {
        self.pool.query(text, QueryOptions::default()).await.map_err(|error| self.error(error))?;
        Ok(())
    }

    /// Returns the first `N` columns of a small result as text, without retries. Null becomes the
    /// empty string.
    pub(super) async fn query_text<const N: usize>(&self, text: &str) -> Result<Vec<[String; N]>> {
        self.query_positions(text, |_| std::array::from_fn(Some)).await
    }

    /// Like [`Session::query_text`], for columns by name. An absent column counts as null.
    pub(super) async fn query_columns<const N: usize>(
        &self,
        text: &str,
        names: [&str; N],
    ) -> Result<Vec<[String; N]>> {
        let find = |columns: &[ColumnSpec]| {
            names.map(|name| columns.iter().position(|column| column.name == name))
        };
        self.query_positions(text, find).await
    }

    async fn query_positions<const N: usize>(
        &self,
        text: &str,
        find: impl Fn(&[ColumnSpec]) -> [Option<usize>; N],
    ) -> Result<Vec<[String; N]>> {
        let options = QueryOptions { page_size: Some(SYSTEM_PAGE_ROWS), ..QueryOptions::default() };
        let mut scanner = RangeScanner::new(text, None);
        let mut result = Vec::new();
        loop {
            let page = match scanner.next_page(&self.pool, options).await {
                Ok(Some(page)) => page,
                // A `LIST` that finds nothing may have a void result.
                Ok(None) | Err(PoolError::NotRows) => return Ok(result),
                Err(error) => return Err(self.error(error)),
            };
            let columns = page.metadata.columns.as_deref().ok_or(MigrateError::ColumnCount)?;
            let positions = find(columns);
            for row in page.iter() {
                let mut texts = [const { String::new() }; N];
                for (text, position) in texts.iter_mut().zip(positions) {
                    let cell = position.and_then(|index| columns.get(index).zip(row.get(index)));
                    if let Some((column, Some(bytes))) = cell {
                        *text = cast_text(&column.ty, bytes)?;
                    }
                }
                result.push(texts);
            }
        }
    }

    /// Returns whether a read at `consistency` finds a row of `table`, without retries.
    pub(super) async fn has_rows(&self, table: &str, consistency: Consistency) -> Result<bool> {
        let query = format!("SELECT * FROM {table} LIMIT 1");
        let mut scanner = RangeScanner::new(&query, None);
        let options = QueryOptions {
            consistency,
            page_size: Some(SYSTEM_PAGE_ROWS),
            ..QueryOptions::default()
        };
        loop {
            match scanner.next_page(&self.pool, options).await {
                Ok(Some(page)) if page.is_empty() => {}
                Ok(page) => return Ok(page.is_some()),
                Err(error) => return Err(self.error(error)),
            }
        }
    }

    /// Returns the node's record of the last `TRUNCATE` of each table, by table id.
    pub(super) async fn truncations(&self) -> Result<BTreeMap<String, String>> {
        let query = "SELECT toJson(truncated_at) FROM system.local";
        let [json] = self.query_text(query).await?.pop().unwrap_or_default();
        let records: Option<_> = serde_json::from_str(&json).map_err(MigrateError::Truncations)?;
        Ok(records.unwrap_or_default())
    }

    /// Returns whether the node is Helenus.
    pub(super) async fn is_helenus(&self) -> Result<bool> {
        let query = "SELECT table_name FROM system_virtual_schema.tables";
        Ok(self.has_now_in_seconds && self.query_text(query).await?.contains(&["helenus".into()]))
    }

    /// Returns the dialect that the node follows. Unlike reading its settings, this needs no
    /// permission, and works on Cassandra and ScyllaDB too.
    pub(super) async fn dialect(&self) -> Result<Dialect> {
        let query = "SELECT key FROM system.local WHERE partitioner LIKE 'org_%' ALLOW FILTERING";
        match self.query_text::<1>(query).await {
            Ok(rows) if rows.is_empty() => Ok(Dialect::Helenus),
            Ok(_) => Ok(Dialect::ScyllaDb),
            Err(error) if error.rejection() == Some(&ErrorKind::Invalid) => Ok(Dialect::Cassandra5),
            Err(error) => Err(error),
        }
    }

    /// Returns the node's time in microseconds since the Unix epoch.
    pub(super) async fn wall_micros(&self) -> Result<i64> {
        let query = "SELECT toUnixTimestamp(now()) FROM system.local";
        let millis = self.query_text(query).await?.pop().and_then(|[text]| text.parse().ok());
        let millis: i64 = millis.ok_or_else(|| self.error(ClusterError::NoTime))?;
        Ok(millis.saturating_mul(1000))
    }

    /// Prepares a statement, without retries.
    pub(super) async fn prepare(&self, text: &str) -> Result<Prepared> {
        self.pool.prepare(text).await.map_err(|error| self.error(error))
    }

    /// Executes idempotent calls, retrying transient failures. Returns the results in order.
    pub(super) async fn execute(&self, calls: &[Call<'_>]) -> Result<Vec<Rows>> {
        let mut results = Vec::with_capacity(calls.len());
        let mut window_max = Pool::IN_FLIGHT_MAX;
        while results.len() < calls.len() {
            let remaining = &calls[results.len()..];
            let attempt = async || {
                let window = &remaining[..window_max.min(remaining.len())];
                let result = self.pool.execute(window).await;
                if result.is_err() {
                    // A slow node would reject the end of the same window every time.
                    window_max = window.len().div_ceil(2);
                }
                result
            };
            results.extend(self.retry(attempt).await?);
        }
        Ok(results)
    }

    /// Executes each call at most once.
    pub(super) async fn execute_once(&self, calls: &[Call<'_>]) -> Result<Vec<Rows>> {
        self.pool.execute(calls).await.map_err(|error| self.error(error))
    }

    /// Reads the next page of a scan, retrying transient failures. Also returns the time to which
    /// its TTLs are relative: that of `clock` at the last attempt.
    pub(super) async fn next_page(
        &self,
        scanner: &mut RangeScanner<'_>,
        page_size: Option<i32>,
        clock: impl Fn() -> i32,
    ) -> Result<Option<(Rows, i32)>> {
        self.retry(async || {
            // Logging in takes time, which must not count against the TTLs.
            self.pool.warm_up().await?;
            let now = clock();
            let options = QueryOptions { page_size, ..self.options(now) };
            let page = scanner.next_page(&self.pool, options).await?;
            Ok(page.map(|rows| (rows, now)))
        })
        .await
    }

    async fn retry<T>(&self, mut request: impl AsyncFnMut() -> Result<T, PoolError>) -> Result<T> {
        let mut backoff = BACKOFF;
        loop {
            let error = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => self.error(error),
            };
            let delay = backoff.next_delay();
            if !error.is_transient() || backoff.failures() == ATTEMPTS_MAX {
                return Err(error);
            }
            errln!("helenus: {error}; retrying in {delay:?}");
            self.pool.runtime().sleep(delay).await;
        }
    }
}
