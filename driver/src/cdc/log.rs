//! The CQL statements that read a table's log and its consumers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::backoff::{Backoff, Retry};
use helenus_platform::runtime::BoxFuture;

use super::checkpoint::{Checkpoint, Position};
use super::decode::is_range_end;
use super::stream::ChangeStream;
use crate::error::{Error, ErrorKind, Result};
use crate::rows::{PagingState, Rows};
use crate::schema::{Column, ColumnKind};
use crate::stream::PagedQuery;
use crate::value::CqlTimeuuid;
use crate::{Consistency, Session, Statement, Uuid};

/// The number of offsets in one partition of a log.
const SEGMENT_OFFSETS: i64 = 65_536;
/// The partition of the streams table with the streams that are not retired.
const CURRENT_BUCKET: i32 = 0;
/// The partition with all streams.
const HISTORY_BUCKET: i32 = 1;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// [`Start::Earliest`] skips rows that expire within this many seconds.
const EXPIRY_MARGIN_MAX: i32 = 60;

/// The connection of a [`ChangeLog`]. The `helenus` command has its own.
#[doc(hidden)]
pub trait Source: Send + Sync {
    /// Executes `text` at `QUORUM` and returns one page.
    fn query_page<'a>(
        &'a self,
        text: &'a str,
        state: Option<&'a PagingState>,
    ) -> BoxFuture<'a, Result<Rows>>;

    /// Completes after `duration`. Fails if there is no timer.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, Result<()>>;
}

impl Session {
    /// Returns the change log of a table. The names are case-sensitive. See [`cdc`](crate::cdc).
    #[must_use]
    pub fn change_log(&self, keyspace: &str, table: &str) -> ChangeLog {
        ChangeLog::new(Arc::new(self.clone()), keyspace, table)
    }
}

impl Source for Session {
    fn query_page<'a>(
        &'a self,
        text: &'a str,
        state: Option<&'a PagingState>,
    ) -> BoxFuture<'a, Result<Rows>> {
        let statement = Statement::new(text).consistency(Consistency::Quorum).idempotent(true);
        let query = PagedQuery::Text(statement.page_size(crate::options::DEFAULT_PAGE_SIZE));
        Box::pin(async move { self.fetch_page(&query, state).await.map(Rows::new) })
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.timer()?.sleep(duration).await;
            Ok(())
        })
    }
}

/// Where a consumer without a committed checkpoint starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest retained changes. Those that are about to expire, within a minute or a tenth
    /// of the retention period, are left out so that they do not expire under the consumer.
    Earliest,
    /// After the changes that have been published so far.
    Latest,
}

/// The change log of a table, from [`Session::change_log`]. It is cheap to clone.
#[derive(Clone)]
pub struct ChangeLog {
    pub(super) source: Arc<dyn Source>,
    keyspace: Arc<str>,
    table: Arc<str>,
}

/// A row of the streams table.
#[derive(Clone, Copy)]
pub(super) struct StreamEnd {
    pub(super) offset: i64,
    pub(super) generation: i64,
    pub(super) host_id: Option<Uuid>,
}

/// The result of a point read of the log.
pub(super) struct Probe {
    operation: i8,
    /// The replica's wall clock at capture, in microseconds.
    pub(super) captured_at: i64,
    remaining_ttl: i32,
}

fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

pub(super) fn is_transient(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Failed)
}

impl fmt::Display for ChangeLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.keyspace, self.table)
    }
}

impl fmt::Debug for ChangeLog {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ChangeLog({self})")
    }
}

impl ChangeLog {
    #[doc(hidden)]
    pub fn new(source: Arc<dyn Source>, keyspace: &str, table: &str) -> Self {
        Self { source, keyspace: keyspace.into(), table: table.into() }
    }

    /// Opens a stream that stores no offsets.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the table does not exist or has no CDC, or
    /// [`ErrorKind::Unauthorized`] without `SELECT` on it.
    pub async fn read(&self, start: Start) -> Result<ChangeStream> {
        ChangeStream::open(self.clone(), None, start).await
    }

    /// Opens a stream at the last checkpoint that `consumer` committed, or else at `start`. Only
    /// one stream at a time should use a name.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::read`], or without `SELECT` on the keyspace's `cdc_consumers` table. If
    /// the log was dropped since the commit, the first event is [`Dropped`](super::Event::Dropped).
    pub async fn subscribe(&self, consumer: &str, start: Start) -> Result<ChangeStream> {
        ChangeStream::open(self.clone(), Some(consumer.into()), start).await
    }

    /// Returns the committed checkpoint of every consumer, ordered by name. Does not retry.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if no table of the keyspace has ever had CDC.
    pub async fn consumers(&self) -> Result<Vec<Checkpoint>> {
        if self.has_consumers_table().await? { self.checkpoints("").await } else { Ok(Vec::new()) }
    }

    /// Deletes the checkpoint of `consumer`, if any. Stop the consumer first. Does not retry.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::consumers`], or without `MODIFY` on `cdc_consumers`.
    pub async fn reset(&self, consumer: &str) -> Result<()> {
        let table = self.consumers_table();
        let key = self.consumer_key(consumer);
        self.query(&format!("DELETE FROM {table} WHERE {key}")).await.map(drop)
    }

    /// Returns the columns of the base table, starting with its primary key in order. They include
    /// the hidden columns of a compact table, as its changes do.
    ///
    /// # Errors
    ///
    /// See [`ErrorKind`]. Does not retry.
    pub async fn columns(&self) -> Result<Vec<Column>> {
        let select = format!(
            "SELECT column_name, kind, position, clustering_order, type \
             FROM system_schema.columns WHERE {}",
            self.schema_key(&self.table)
        );
        let mut columns = Vec::new();
        for row in self.query(&select).await?.iter::<(String, &str, i32, &str, String)>()? {
            let (name, kind, position, order, cql_type) = row?;
            columns.push((position, Column::new(name, kind, order, cql_type)));
        }
        columns.sort_by_key(|(position, column)| (column.kind.min(ColumnKind::Static), *position));
        Ok(columns.into_iter().map(|(_, column)| column).collect())
    }

    /// Returns the columns that a `SELECT` on the base table can name, in the order of
    /// [`Self::columns`].
    ///
    /// # Errors
    ///
    /// See [`ErrorKind`]. Does not retry.
    pub async fn declared_columns(&self) -> Result<Vec<Column>> {
        let mut columns = self.columns().await?;
        let key = self.schema_key(&self.table);
        let select = format!("SELECT flags FROM system_schema.tables WHERE {key}");
        for row in self.query(&select).await?.iter::<(Vec<String>,)>()? {
            crate::schema::retain_declared_columns(&mut columns, &row?.0);
        }
        Ok(columns)
    }

    /// Repeats `attempt`, with exponential backoff, for as long as its error is transient.
    #[doc(hidden)]
    pub async fn retry<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut backoff = Backoff::up_to(RETRY_DELAY_MAX);
        loop {
            let error = match attempt().await {
                Err(error) if is_transient(&error) => error,
                result => return result,
            };
            let Retry { delay, is_log_due } = backoff.record_failure();
            if is_log_due {
                tracing::warn!(retry_in = ?delay, table = %self, %error, "CDC request failed, retrying");
            }
            self.source.sleep(delay).await?;
        }
    }

    pub(super) async fn query(&self, text: &str) -> Result<Rows> {
        let mut rows = self.source.query_page(text, None).await?;
        while let Some(state) = rows.paging_state() {
            let page = self.source.query_page(text, Some(state)).await?;
            rows.append(page);
        }
        Ok(rows)
    }

    fn qualified(&self, table: &str) -> String {
        format!("{}.{}", identifier(&self.keyspace), identifier(table))
    }

    fn schema_key(&self, table: &str) -> String {
        format!("keyspace_name = {} AND table_name = {}", literal(&self.keyspace), literal(table))
    }

    pub(super) fn consumers_table(&self) -> String {
        self.qualified("cdc_consumers")
    }

    pub(super) fn consumer_key(&self, consumer: &str) -> String {
        format!("table_name = {} AND consumer = {}", literal(&self.table), literal(consumer))
    }

    async fn table_id(&self, table: &str) -> Result<Option<Uuid>> {
        let select =
            format!("SELECT id FROM system_schema.tables WHERE {}", self.schema_key(table));
        Ok(self.query(&select).await?.first::<(Uuid,)>()?.map(|row| row.0))
    }

    /// Returns the identity of the current log, or `None` if the table has none.
    pub(super) async fn id(&self) -> Result<Option<Uuid>> {
        self.table_id(&format!("{}_cdc_log", self.table)).await
    }

    pub(super) async fn has_consumers_table(&self) -> Result<bool> {
        Ok(self.table_id("cdc_consumers").await?.is_some())
    }

    /// Reads the checkpoints that satisfy `restriction`, which is empty or starts with `AND`.
    pub(super) async fn checkpoints(&self, restriction: &str) -> Result<Vec<Checkpoint>> {
        type Row = (String, Option<Uuid>, Option<i64>, Option<BTreeMap<CqlTimeuuid, i64>>);
        let select = format!(
            "SELECT consumer, log_id, generation, offsets FROM {} WHERE table_name = {} {restriction}",
            self.consumers_table(),
            literal(&self.table)
        );
        let checkpoint = |(consumer, log_id, generation, offsets): Row| {
            let offsets = offsets.into_iter().flatten().map(|(id, offset)| (id.into(), offset));
            let position = Position { log_id, generation, offsets: offsets.collect() };
            Checkpoint { log: self.clone(), consumer: Some(consumer.into()), position }
        };
        Ok(self.query(&select).await?.to_vec()?.into_iter().map(checkpoint).collect())
    }

    /// Returns the ends of all streams, including the retired ones.
    pub(super) async fn stream_ends(&self) -> Result<BTreeMap<Uuid, StreamEnd>> {
        // Either of the two writes of an end offset may be ahead.
        self.select_ends(&format!("bucket IN ({CURRENT_BUCKET}, {HISTORY_BUCKET})")).await
    }

    /// Returns the ends of the streams that are not retired, starting with `first`.
    pub(super) async fn current_stream_ends(
        &self,
        first: Option<CqlTimeuuid>,
    ) -> Result<BTreeMap<Uuid, StreamEnd>> {
        let bound = first.map_or(String::new(), |first| format!(" AND stream_id >= {first}"));
        self.select_ends(&format!("bucket = {CURRENT_BUCKET}{bound}")).await
    }

    async fn select_ends(&self, restriction: &str) -> Result<BTreeMap<Uuid, StreamEnd>> {
        type Row = (CqlTimeuuid, Option<i64>, Option<i64>, Option<Uuid>);
        let table = self.qualified(&format!("{}_cdc_streams", self.table));
        let select = format!(
            "SELECT stream_id, end_offset, generation, host_id FROM {table} WHERE {restriction}"
        );
        let mut ends = BTreeMap::<Uuid, StreamEnd>::new();
        for (stream, offset, generation, host_id) in self.query(&select).await?.to_vec::<Row>()? {
            let stream = Uuid::from(stream);
            let offset = offset.unwrap_or_default();
            let generation = generation.unwrap_or_default();
            if ends.get(&stream).is_none_or(|end| end.offset < offset) {
                ends.insert(stream, StreamEnd { offset, generation, host_id });
            }
        }
        Ok(ends)
    }

    /// Selects offsets from `start` up to `end`, or up to the end of the segment.
    pub(super) fn select(&self, selectors: &str, stream: Uuid, start: i64, end: i64) -> String {
        format!(
            "SELECT {selectors} FROM {} WHERE \"cdc$stream_id\" = {stream} AND \"cdc$segment\" = {} \
             AND \"cdc$offset\" >= {start} AND \"cdc$offset\" < {end}",
            self.qualified(&format!("{}_cdc_log", self.table)),
            start / SEGMENT_OFFSETS
        )
    }

    /// Reads one offset. Returns `None` if it has expired.
    pub(super) async fn probe(&self, stream: Uuid, offset: i64) -> Result<Option<Probe>> {
        let selectors = r#""cdc$operation", WRITETIME("cdc$id"), TTL("cdc$id")"#;
        let rows = self.query(&self.select(selectors, stream, offset, offset + 1)).await?;
        Ok(rows.first::<(i8, i64, Option<i32>)>()?.map(|(operation, captured_at, ttl)| Probe {
            operation,
            captured_at,
            remaining_ttl: ttl.unwrap_or(i32::MAX),
        }))
    }

    /// Bisects the offsets below `end` for the first that is not about to expire.
    pub(super) async fn earliest_offset(&self, stream: Uuid, end: i64) -> Result<i64> {
        let Some(newest) = self.probe(stream, end - 1).await? else { return Ok(end) };
        let margin = EXPIRY_MARGIN_MAX.min(newest.remaining_ttl / 10);
        let mut low = 0;
        let mut high = end - 1;
        let mut operation = newest.operation;
        // Usually nothing has expired.
        let mut middle = 0;
        while low < high {
            match self.probe(stream, middle).await? {
                Some(row) if row.remaining_ttl >= margin => {
                    (high, operation) = (middle, row.operation)
                }
                _ => low = middle + 1,
            }
            middle = low.midpoint(high);
        }
        Ok(high + i64::from(is_range_end(operation)))
    }
}
