//! A COPY FROM worker: parses chunks and pipelines INSERTs on its connection.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cql_lite::types::CqlType;
use cql_lite::types::text::json::{Json, from_json, parse_json};
use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, BatchStatement, BoundValue, ErrorBody, ErrorKind, Prepared,
    ProtocolVersion, QueryOptions, Request, Response, StatementSource, ValuesBuilder,
};
use helenus_client::{Connection, Pool, execute_request};
use helenus_config::text::strip_byte_order_mark;
use helenus_platform::backoff::Backoff;
use helenus_platform::channel::Receiver;
use parking_lot::Mutex;

use super::csv::Field;
use super::error::{CopyError, RowError};
use super::format::Format;
use super::options::CopyOptions;
use super::{literal, record};
use crate::error::ShellError;

/// Number of buffered bytes that triggers a flush.
const FLUSH_THRESHOLD_BYTES: usize = 32 << 10;
/// Maximum rows in a multi-partition batch on a single-node cluster. Larger batches trigger a
/// server warning.
const MIXED_BATCH_ROWS_MAX: usize = 10;
/// Maximum value bytes in such a batch, for the same reason.
const MIXED_BATCH_BYTES_MAX: usize = 4 << 10;

/// A sequence of complete records.
pub(super) struct Chunk {
    pub(super) bytes: Vec<u8>,
    /// The zero-based line of the concatenated input on which the first record starts. In
    /// Parquet, each row counts as a line.
    pub(super) first_line: u64,
}

/// Returns the number of line breaks in `bytes`.
pub(super) fn count_lines(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[derive(Default)]
struct RecordLocation {
    /// The record's bytes within its chunk.
    bytes: Range<usize>,
    /// Counted like [`Chunk::first_line`].
    line: u64,
}

pub(super) struct FailedRow {
    pub(super) record: Vec<u8>,
    /// Counted like [`Chunk::first_line`].
    pub(super) line: u64,
    pub(super) error: RowError,
}

/// The statement for those rows of a compact table whose last clustering values are null.
pub(super) struct PrefixStatement {
    pub(super) statement: String,
    /// The bind markers of [`ImportPlan::statement`] that it lacks.
    pub(super) omitted: Vec<usize>,
}

/// Describes how records map to the prepared statement.
pub(super) struct ImportPlan {
    pub(super) statement: String,
    /// From the shortest prefix to the longest.
    pub(super) prefixes: Vec<PrefixStatement>,
    /// The name of each column in the file.
    pub(super) file_columns: Vec<String>,
    /// The bind marker index for each column in the file, or `None` if the column is skipped.
    pub(super) bind_indexes: Vec<Option<usize>>,
    /// The column name of each bind marker.
    pub(super) names: Vec<String>,
    /// Whether each bind marker is a primary key column.
    pub(super) is_key: Vec<bool>,
    /// Whether each bind marker is a `NOT NULL` column.
    pub(super) is_not_null: Vec<bool>,
    pub(super) is_counter_table: bool,
    /// Whether the cluster has one node, so that rows of different partitions can share a batch.
    pub(super) single_node: bool,
    pub(super) options: CopyOptions,
    pub(super) session_options: QueryOptions<'static>,
}

/// Counters and errors shared by all workers.
#[derive(Default)]
pub(super) struct ImportStats {
    pub(super) inserted: AtomicU64,
    pub(super) parse_errors: AtomicU64,
    pub(super) insert_errors: AtomicU64,
    /// The number of records with an [irregular](Field::is_irregular) field.
    pub(super) irregular_records: AtomicU64,
    /// Whether a record consisted of the names of its columns.
    pub(super) has_header_record: AtomicBool,
    /// Set when an error limit is exceeded or the user cancels; stops all workers.
    pub(super) stop: AtomicBool,
    /// Failed records and their errors, not yet written to the error file.
    pub(super) failed: Mutex<Vec<FailedRow>>,
    /// The first error that terminated a worker.
    pub(super) fatal: Mutex<Option<ShellError>>,
}

impl ImportStats {
    fn record_failure(&self, chunk: &Chunk, location: &RecordLocation, error: RowError) {
        let record = chunk.bytes.get(location.bytes.clone()).unwrap_or_default().to_vec();
        self.failed.lock().push(FailedRow { record, line: location.line, error });
    }

    fn abort(&self, failure: ShellError) {
        self.stop.store(true, Ordering::SeqCst);
        self.fatal.lock().get_or_insert(failure);
    }
}

/// A parsed row, ready to send.
struct PendingRow {
    values: ValuesBuilder,
    /// An index into [`ImportPlan::prefixes`], unless the row has the whole primary key.
    prefix: Option<usize>,
    /// The serialized partition key, used to group rows into batches. Empty on a single-node
    /// cluster, where a batch may span partitions.
    partition: Vec<u8>,
    /// Total size of the values.
    bytes: usize,
    record: RecordLocation,
}

struct InFlight {
    chunk: Arc<Chunk>,
    rows: Vec<PendingRow>,
    attempts: u32,
}

/// Processes chunks until the channel closes.
pub(super) async fn run_worker(
    plan: &ImportPlan,
    pool: &Pool,
    stats: &ImportStats,
    mut chunks: Receiver<Chunk>,
) {
    let mut worker = match Worker::start(plan, pool, stats).await {
        Ok(worker) => worker,
        Err(failure) => return stats.abort(failure),
    };
    while let Some(chunk) = chunks.recv().await {
        if stats.stop.load(Ordering::SeqCst) {
            return;
        }
        if let Err(failure) = worker.process_chunk(Arc::new(chunk)).await {
            return stats.abort(failure);
        }
    }
    if let Err(failure) = worker.drain_to(0).await {
        stats.abort(failure);
    }
}

struct Worker<'a> {
    plan: &'a ImportPlan,
    pool: &'a Pool,
    stats: &'a ImportStats,
    connection: Connection,
    prepared: Prepared,
    /// One statement for each of [`ImportPlan::prefixes`].
    prepared_prefixes: Vec<Prepared>,
    in_flight: HashMap<i16, InFlight>,
    /// Requests that failed with a transient error and await their next attempt.
    retries: Vec<InFlight>,
    fields: Vec<Field>,
}

impl<'a> Worker<'a> {
    async fn start(
        plan: &'a ImportPlan,
        pool: &'a Pool,
        stats: &'a ImportStats,
    ) -> Result<Self, ShellError> {
        let mut connection = pool.connect().await?;
        let prepared = connection.prepare(&plan.statement).await?;
        let mut prepared_prefixes = Vec::new();
        for prefix in &plan.prefixes {
            prepared_prefixes.push(connection.prepare(&prefix.statement).await?);
        }
        Ok(Worker {
            plan,
            pool,
            stats,
            connection,
            prepared,
            prepared_prefixes,
            in_flight: HashMap::new(),
            retries: Vec::new(),
            fields: Vec::new(),
        })
    }

    /// Parses the records of a chunk and sends their rows.
    async fn process_chunk(&mut self, chunk: Arc<Chunk>) -> Result<(), ShellError> {
        let mut offset = 0;
        let mut line = chunk.first_line;
        let mut batch_rows: Vec<PendingRow> = Vec::new();
        let mut batch_bytes = 0;
        let (max_rows, max_bytes) = if self.plan.single_node {
            (self.plan.options.batch_rows_max.min(MIXED_BATCH_ROWS_MAX), MIXED_BATCH_BYTES_MAX)
        } else {
            (self.plan.options.batch_rows_max, usize::MAX)
        };
        while offset < chunk.bytes.len() {
            let rest = chunk.bytes.get(offset..).unwrap_or_default();
            let (length, row) = self.parse_record(rest);
            let record = RecordLocation { bytes: offset..offset + length, line };
            line += match self.plan.options.format {
                Format::Parquet => 1,
                _ => count_lines(rest.get(..length).unwrap_or(rest)),
            };
            offset += length.max(1);
            match row {
                Ok(Some(mut row)) => {
                    row.record = record;
                    let same_partition =
                        batch_rows.first().is_none_or(|first| first.partition == row.partition);
                    if !same_partition
                        || batch_rows.len() >= max_rows
                        || batch_bytes + row.bytes > max_bytes
                    {
                        self.send(&chunk, std::mem::take(&mut batch_rows)).await?;
                        batch_bytes = 0;
                    }
                    batch_bytes += row.bytes;
                    batch_rows.push(row);
                }
                Ok(None) => {}
                Err(error) => {
                    self.stats.record_failure(&chunk, &record, error);
                    let errors = self.stats.parse_errors.fetch_add(1, Ordering::Relaxed) + 1;
                    let limit = self.plan.options.parse_errors_max;
                    if errors > limit {
                        return Err(CopyError::TooManyParseErrors(limit).into());
                    }
                }
            }
        }
        self.send(&chunk, batch_rows).await?;
        Ok(self.connection.flush().await?)
    }

    /// Parses one record. Returns its length and the row, which is `None` for a blank line.
    fn parse_record(&mut self, bytes: &[u8]) -> (usize, Result<Option<PendingRow>, RowError>) {
        if self.plan.options.format == Format::Parquet {
            let (length, values) = record::read(bytes, self.plan.names.len());
            return (length, self.bind_row(&values).map(Some));
        }
        if self.plan.options.is_json() {
            let end =
                bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |end| end + 1);
            let line = strip_byte_order_mark(bytes.get(..end).unwrap_or_default()).trim_ascii();
            let row = if line.is_empty() { Ok(None) } else { self.parse_json_row(line).map(Some) };
            return (end, row);
        }
        let mut fields = std::mem::take(&mut self.fields);
        let (length, count) = self.plan.options.dialect.read(bytes, &mut fields);
        let record_fields = fields.get(..count).unwrap_or_default();
        let is_blank = matches!(record_fields, [field] if field.text.is_empty() && !field.quoted)
            && self.plan.bind_indexes.len() > 1;
        if record_fields.iter().any(|field| field.is_irregular) {
            self.stats.irregular_records.fetch_add(1, Ordering::Relaxed);
        }
        let names = self.plan.file_columns.iter().map(String::as_bytes);
        if record_fields.iter().map(|field| field.text.as_slice()).eq(names) {
            self.stats.has_header_record.store(true, Ordering::Relaxed);
        }
        let row = if is_blank { Ok(None) } else { self.parse_csv_row(record_fields).map(Some) };
        self.fields = fields;
        (length, row)
    }

    fn parse_csv_row(&self, fields: &[Field]) -> Result<PendingRow, RowError> {
        let expected = self.plan.bind_indexes.len();
        if fields.last().is_some_and(|field| field.is_unterminated) {
            return Err(RowError::UnclosedQuote);
        }
        if fields.len() != expected {
            return Err(RowError::FieldCount { expected, found: fields.len() });
        }
        let mut values = vec![None; self.plan.names.len()];
        let null = self.plan.options.style.null.as_bytes();
        for (field, bind_index) in fields.iter().zip(&self.plan.bind_indexes) {
            let Some(bind_index) = *bind_index else { continue };
            let ty = self.column_type(bind_index)?;
            // Some writers quote every field, and only text can be empty without being null.
            let is_empty = field.text.is_empty() && !matches!(ty, CqlType::Text | CqlType::Ascii);
            if field.text == null && (!field.quoted || is_empty) {
                continue;
            }
            let column = || self.plan.names[bind_index].clone();
            let text = std::str::from_utf8(&field.text);
            let text = text.map_err(|_| RowError::FieldNotUtf8 { column: column() })?;
            let parsed = literal::parse(&self.plan.options.style, ty, text);
            values[bind_index] =
                Some(parsed.map_err(|cause| RowError::Field { column: column(), cause })?);
        }
        self.bind_row(&values)
    }

    fn parse_json_row(&self, line: &[u8]) -> Result<PendingRow, RowError> {
        let text = std::str::from_utf8(line).map_err(|_| RowError::LineNotUtf8)?;
        let json = parse_json(text).map_err(RowError::Json)?;
        let Json::Object(members) = json else {
            return Err(RowError::NotAnObject);
        };
        let mut values = vec![None; self.plan.names.len()];
        for (name, json) in &members {
            let bind_index = self.plan.names.iter().position(|candidate| candidate == name);
            let Some(bind_index) = bind_index else {
                if self.plan.options.skip_columns.contains(name) {
                    continue;
                }
                return Err(RowError::UnknownColumn(name.clone()));
            };
            let value = from_json(self.column_type(bind_index)?, json);
            values[bind_index] = value.map_err(|error| RowError::Field {
                column: name.clone(),
                cause: literal::LiteralError::Value(error),
            })?;
        }
        self.bind_row(&values)
    }

    fn column_type(&self, bind_index: usize) -> Result<&CqlType, RowError> {
        let spec = self.prepared.bindings.get(bind_index);
        spec.map(|spec| &spec.ty).ok_or(RowError::TooFewMarkers)
    }

    fn bind_row(&self, values: &[Option<impl AsRef<[u8]>>]) -> Result<PendingRow, RowError> {
        let mut builder = ValuesBuilder::positional();
        let is_null = |index: &usize| matches!(values.get(*index), Some(None));
        let mut prefixes = self.plan.prefixes.iter().enumerate();
        let prefix = prefixes.find(|(_, prefix)| prefix.omitted.iter().all(is_null));
        for (bind_index, value) in values.iter().enumerate() {
            if prefix.is_some_and(|(_, prefix)| prefix.omitted.contains(&bind_index)) {
                continue;
            }
            let bound = match value {
                Some(bytes) => BoundValue::Bytes(bytes.as_ref()),
                None if self.plan.is_key[bind_index] => {
                    return Err(RowError::NullKey(self.plan.names[bind_index].clone()));
                }
                // As in Cassandra, the server does not check an unset value.
                None if self.plan.is_not_null[bind_index] => {
                    return Err(RowError::NullValue(self.plan.names[bind_index].clone()));
                }
                // Unlike null, an unset value does not write a tombstone.
                None if self.connection.version() >= ProtocolVersion::V4 => BoundValue::Unset,
                None => BoundValue::Null,
            };
            builder.push(bound)?;
        }
        let mut partition = Vec::new();
        let grouping_indexes =
            if self.plan.single_node { &[] } else { &*self.prepared.key_indexes };
        for index in grouping_indexes {
            let value = values.get(usize::from(*index)).and_then(Option::as_ref);
            let value: &[u8] = value.map(AsRef::as_ref).unwrap_or_default();
            partition.extend_from_slice(&(value.len() as u64).to_be_bytes());
            partition.extend_from_slice(value);
        }
        let bytes = values.iter().flatten().map(|value| value.as_ref().len()).sum();
        let prefix = prefix.map(|(index, _)| index);
        let record = RecordLocation::default();
        Ok(PendingRow { values: builder, prefix, partition, bytes, record })
    }

    /// Sends a group of rows as one batch if it is large enough, or individually otherwise.
    async fn send(&mut self, chunk: &Arc<Chunk>, rows: Vec<PendingRow>) -> Result<(), ShellError> {
        let should_batch = if self.plan.single_node {
            rows.len() > 1
        } else {
            rows.len() >= self.plan.options.batch_rows_min.max(2)
                && !self.plan.is_counter_table
                && !self.prepared.key_indexes.is_empty()
        };
        if should_batch {
            return self.queue(InFlight { chunk: chunk.clone(), rows, attempts: 1 }).await;
        }
        for row in rows {
            self.queue(InFlight { chunk: chunk.clone(), rows: vec![row], attempts: 1 }).await?;
        }
        Ok(())
    }

    async fn queue(&mut self, request: InFlight) -> Result<(), ShellError> {
        if self.in_flight.len() >= self.plan.options.in_flight_max {
            self.drain_to(self.plan.options.in_flight_max / 2).await?;
        }
        self.start_request(request)?;
        if self.connection.queued_bytes() >= FLUSH_THRESHOLD_BYTES {
            self.connection.flush().await?;
        }
        Ok(())
    }

    fn start_request(&mut self, request: InFlight) -> Result<(), ShellError> {
        let stream = self.encode(&request)?;
        self.in_flight.insert(stream, request);
        Ok(())
    }

    fn encode(&mut self, request: &InFlight) -> Result<i16, ShellError> {
        let options = QueryOptions { page_size: None, ..self.plan.session_options };
        let prepared = |row: &PendingRow| {
            row.prefix.and_then(|index| self.prepared_prefixes.get(index)).unwrap_or(&self.prepared)
        };
        if let [row] = request.rows.as_slice() {
            let options =
                QueryOptions { values: row.values.values(), skip_metadata: true, ..options };
            return Ok(self.connection.queue(&execute_request(prepared(row), options), false));
        }
        let mut batch = BatchBuilder::new();
        for row in &request.rows {
            let source = StatementSource::Prepared(&prepared(row).id);
            let push_result = batch.push(&BatchStatement { source, values: row.values.values() });
            push_result.map_err(CopyError::Encode)?;
        }
        let statements = batch.statements(self.connection.version());
        let batch = Batch { kind: BatchKind::Unlogged, statements, options };
        Ok(self.connection.queue(&Request::Batch(batch), false))
    }

    /// Completes requests until at most `limit` are in flight.
    ///
    /// Failed requests are retried alone and after a pause. Behind a full pipeline of new rows, an
    /// overloaded server would reject them again.
    async fn drain_to(&mut self, limit: usize) -> Result<(), ShellError> {
        self.receive_responses(limit).await?;
        let mut backoff = Backoff::default();
        while !self.retries.is_empty() {
            self.receive_responses(0).await?;
            self.pool.runtime().sleep(backoff.next_delay()).await;
            for request in std::mem::take(&mut self.retries) {
                self.start_request(request)?;
            }
            self.receive_responses(0).await?;
        }
        Ok(())
    }

    /// Processes responses until at most `limit` requests are in flight.
    async fn receive_responses(&mut self, limit: usize) -> Result<(), ShellError> {
        self.connection.flush().await?;
        while self.in_flight.len() > limit {
            let timeout = self.plan.options.page_timeout.max(std::time::Duration::from_secs(60));
            let received = self.pool.runtime().timeout(timeout, self.connection.receive()).await;
            let (stream, body) = received.ok_or(CopyError::InsertTimeout(timeout))??;
            let Some(request) = self.in_flight.remove(&stream) else { continue };
            let Response::Error(error) = body.response else {
                self.stats.inserted.fetch_add(request.rows.len() as u64, Ordering::Relaxed);
                continue;
            };
            let retryable = is_retryable(&error.kind) && !self.plan.is_counter_table;
            if request.rows.len() > 1 && !retryable {
                // Resend the rows individually to isolate the invalid one.
                for row in request.rows {
                    let chunk = request.chunk.clone();
                    self.start_request(InFlight { chunk, rows: vec![row], attempts: 1 })?;
                }
                self.connection.flush().await?;
            } else if retryable && request.attempts < self.plan.options.attempts_max {
                self.retries.push(InFlight { attempts: request.attempts + 1, ..request });
            } else {
                self.record_rejection(&request, &error)?;
            }
        }
        Ok(())
    }

    fn record_rejection(&self, request: &InFlight, error: &ErrorBody) -> Result<(), ShellError> {
        for row in &request.rows {
            let error = RowError::Rejected(error.clone());
            self.stats.record_failure(&request.chunk, &row.record, error);
        }
        let rows = request.rows.len() as u64;
        let errors = self.stats.insert_errors.fetch_add(rows, Ordering::Relaxed) + rows;
        if errors > self.plan.options.insert_errors_max {
            return Err(CopyError::TooManyInsertErrors(self.plan.options.insert_errors_max).into());
        }
        Ok(())
    }
}

impl Drop for Worker<'_> {
    /// Records the in-flight rows as failed so that they reach the error file. Their outcome is
    /// unknown, but an INSERT is safe to repeat.
    fn drop(&mut self) {
        for request in self.in_flight.values().chain(&self.retries) {
            for row in &request.rows {
                self.stats.record_failure(&request.chunk, &row.record, RowError::Unacknowledged);
            }
        }
    }
}

fn is_retryable(kind: &ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Overloaded
            | ErrorKind::Bootstrapping
            | ErrorKind::Unavailable { .. }
            | ErrorKind::WriteTimeout { .. }
            | ErrorKind::WriteFailure { .. }
            | ErrorKind::CasWriteUnknown { .. }
    )
}
