//! The requests to one cluster, and their retries.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, Prepared, ProtocolVersion, QueryOptions, ResultBody, Rows};
use helenus_client::{Call, Pool, PoolError, PoolOptions, RangeScanner};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::Runtime;
use helenus_terminal::{ConnectionArgs, Host};

use super::error::ClusterError;
use super::{MigrateError, Result};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// With [`BACKOFF`], a request is retried for about a minute.
const ATTEMPTS_MAX: u32 = 12;
const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(10));

/// Attributes an error to a cluster: [`MigrateError::Source`] or [`MigrateError::Target`].
type Side = fn(ClusterError) -> MigrateError;

/// The connections to one cluster, shared by all workers.
pub(super) struct Session {
    side: Side,
    pool: Pool,
    consistency: Consistency,
}

impl Session {
    /// Resolves `host` and obtains the credentials, but does not connect.
    pub(super) fn new(
        side: Side,
        host: &Host,
        args: &ConnectionArgs,
        consistency: Consistency,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Self> {
        let endpoint = args.endpoint(host).map_err(|error| side(error.into()))?;
        let options = PoolOptions {
            handshake: args.credentials().map_err(|error| side(error.into()))?,
            // Older versions lack `now_in_seconds`.
            version_min: Some(ProtocolVersion::V5),
            connect_timeout: RESPONSE_TIMEOUT,
            request_timeout: RESPONSE_TIMEOUT,
        };
        let pool = Pool::new(runtime, vec![endpoint.into_contact_point()], options);
        Ok(Session { side, pool, consistency })
    }

    fn error(&self, cause: impl Into<ClusterError>) -> MigrateError {
        (self.side)(cause.into())
    }

    /// Returns the options of a request that the node evaluates as of `now`, in Unix seconds.
    ///
    /// Writing a remaining TTL as of the time at which it was read reproduces the expiry exactly,
    /// however long the write is delayed.
    pub(super) fn options(&self, now: i32) -> QueryOptions<'static> {
        QueryOptions {
            consistency: self.consistency,
            now_in_seconds: Some(now),
            skip_metadata: true,
            ..QueryOptions::default()
        }
    }

    /// Executes a schema statement or an unpaged query of a system table, without retries.
    pub(super) async fn query(&self, text: &str) -> Result<Rows> {
        match self.pool.query(text, QueryOptions::default()).await {
            Ok(ResultBody::Rows(rows)) => Ok(rows),
            Ok(_) => Ok(Rows::default()),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Like [`Session::query`], for `N` text columns. Null becomes the empty string.
    pub(super) async fn query_text<const N: usize>(&self, text: &str) -> Result<Vec<[String; N]>> {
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
    pub(super) async fn wall_micros(&self) -> Result<i64> {
        let query = "SELECT CAST(toUnixTimestamp(now()) AS text) FROM system.local";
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
        for window in calls.chunks(Pool::IN_FLIGHT_MAX) {
            results.extend(self.retry(async || self.pool.execute(window).await).await?);
        }
        Ok(results)
    }

    /// Executes each call at most once.
    pub(super) async fn execute_once(&self, calls: &[Call<'_>]) -> Result<Vec<Rows>> {
        self.pool.execute(calls).await.map_err(|error| self.error(error))
    }

    /// Reads the next page of a scan, retrying transient failures.
    pub(super) async fn next_page(
        &self,
        scanner: &mut RangeScanner<'_>,
        options: QueryOptions<'static>,
    ) -> Result<Option<Rows>> {
        self.retry(async || scanner.next_page(&self.pool, options).await).await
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
            eprintln!("helenus: {error}; retrying in {delay:?}");
            self.pool.runtime().sleep(delay).await;
        }
    }
}
