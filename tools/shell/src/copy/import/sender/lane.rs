//! One connection of an import, on which requests are pipelined.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::Value;
use cql_lite::wire::{
    self, Batch, BatchBuilder, BatchKind, BatchStatement, ErrorKind, Prepared, QueryOptions,
    Response, ResultBody, StatementSource, WireError,
};
use helenus_client::{Connection, Pool, execute_request};
use parking_lot::Mutex;

use super::{Job, Request};
use crate::copy::error::CopyError;
use crate::copy::import::plan::StatementId;
use crate::copy::import::ring::Member;
use crate::copy::import::writes;
use crate::copy::options::CopyOptions;
use crate::copy::row_error::RowError;
use crate::error::ShellError;
use crate::schema::decode_rows;
use crate::session::Session;

/// The rows and bytes in flight that keep a node busy, without making other clients wait.
const ROWS_IN_FLIGHT_MAX: usize = 2_000;
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// A node that is silent for this long has stalled, because it answers a slow write with an error.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// How to reach a node.
pub(super) struct Destination {
    pool: Pool,
    name: String,
    host_id: Option<Value>,
    timeout: Duration,
}

impl Destination {
    pub(super) fn new(session: &Session, member: &Member, options: &CopyOptions) -> Destination {
        let timeout =
            options.page_timeout.max(session.settings.request_timeout).max(RESPONSE_TIMEOUT_MIN);
        let pool = session.bulk_pool(&member.endpoint, timeout);
        Destination {
            pool,
            name: member.endpoint.name.clone(),
            host_id: member.host_id.clone(),
            timeout,
        }
    }

    async fn within_timeout<T>(
        &self,
        work: impl Future<Output = helenus_client::Result<T>>,
    ) -> Result<T, ShellError> {
        let result = self.pool.runtime().timeout(self.timeout, work).await;
        Ok(result.ok_or(CopyError::InsertTimeout(self.timeout))??)
    }

    async fn connect(&self) -> Result<Connection, ShellError> {
        let mut connection = self.pool.connect().await?;
        if self.host_id.is_some() {
            let select =
                connection.query("SELECT host_id FROM system.local", QueryOptions::default());
            let is_expected = match self.within_timeout(select).await? {
                ResultBody::Rows(rows) => decode_rows(&rows) == [[self.host_id.clone()]],
                _ => false,
            };
            if !is_expected {
                return Err(CopyError::OtherNode(self.name.clone()).into());
            }
        }
        Ok(connection)
    }
}

#[derive(Default)]
pub(super) struct Lane {
    connection: Option<Connection>,
    /// The texts that `prepared` belongs to.
    statements: Arc<Vec<String>>,
    prepared: Vec<Option<Prepared>>,
    /// By stream id.
    in_flight: HashMap<i16, Request>,
    rows_in_flight: usize,
}

impl Lane {
    /// Sends the requests of `queue`, which the node's other lanes share, until it is empty.
    pub(super) async fn run(
        &mut self,
        destination: &Destination,
        job: &Job<'_>,
        queue: &Mutex<VecDeque<Request>>,
    ) -> Result<(), ShellError> {
        let open = self.connection.take().and_then(|mut open| (!open.is_closed()).then_some(open));
        if open.is_none() || !Arc::ptr_eq(&self.statements, &job.window.statements) {
            self.statements = job.window.statements.clone();
            self.prepared = vec![None; self.statements.len()];
        }
        let mut connection = match open {
            Some(connection) => connection,
            None => destination.connect().await?,
        };
        let result = self.pipeline(&mut connection, destination, job, queue).await;
        match &result {
            Ok(()) => self.connection = Some(connection),
            Err(error) => {
                self.rows_in_flight = 0;
                for (_, request) in self.in_flight.drain() {
                    job.on_loss(request, error);
                }
            }
        }
        result
    }

    async fn pipeline(
        &mut self,
        connection: &mut Connection,
        destination: &Destination,
        job: &Job<'_>,
        queue: &Mutex<VecDeque<Request>>,
    ) -> Result<(), ShellError> {
        loop {
            let unprepared = self.start_requests(connection, job, queue);
            if self.in_flight.is_empty() {
                // Preparing discards other responses, so it waits for those.
                let Some(statement) = unprepared.map(usize::from) else { return Ok(()) };
                let prepared =
                    destination.within_timeout(connection.prepare(&self.statements[statement]));
                self.prepared[statement] = Some(prepared.await?);
                continue;
            }
            let exchange = async {
                connection.flush().await?;
                connection.receive().await
            };
            let mut received = Some(destination.within_timeout(exchange).await?);
            while let Some((stream, body)) = received {
                if let Some(request) = self.in_flight.remove(&stream) {
                    self.rows_in_flight -= request.entries.len();
                    match body.response {
                        Response::Error(error) => {
                            if matches!(error.kind, ErrorKind::Unprepared { .. }) {
                                self.prepared.fill(None);
                            }
                            job.on_error(request, error, queue);
                        }
                        _ => job.on_success(&request),
                    }
                }
                received = connection.try_receive()?;
            }
        }
    }

    /// Fills the pipeline. Returns the statement that the next request needs prepared, if any.
    fn start_requests(
        &mut self,
        connection: &mut Connection,
        job: &Job<'_>,
        queue: &Mutex<VecDeque<Request>>,
    ) -> Option<StatementId> {
        while self.in_flight.len() < job.options.in_flight_max
            && self.rows_in_flight < ROWS_IN_FLIGHT_MAX
            && connection.queued_bytes() < QUEUED_BYTES_MAX
            && !job.is_stopped()
        {
            let request = queue.lock().pop_front()?;
            match self.encode(connection, job, &request) {
                Ok(stream) => {
                    self.rows_in_flight += request.entries.len();
                    self.in_flight.insert(stream, request);
                }
                Err(Unsent::Unprepared(statement)) => {
                    queue.lock().push_front(request);
                    return Some(statement);
                }
                Err(Unsent::TooLarge(error)) => {
                    for entry in request.entries {
                        job.fail(
                            entry,
                            RowError::Invalid {
                                name: "the row".to_owned(),
                                message: error.to_string(),
                            },
                        );
                    }
                }
            }
        }
        None
    }

    /// Queues a request, and returns its stream id.
    fn encode(
        &self,
        connection: &mut Connection,
        job: &Job<'_>,
        request: &Request,
    ) -> Result<i16, Unsent> {
        let prepared =
            |id: StatementId| self.prepared[usize::from(id)].as_ref().ok_or(Unsent::Unprepared(id));
        let entries = &job.window.entries[request.entries.clone()];
        for entry in entries {
            job.window.prefetch(entry);
        }
        let mut statements =
            entries.iter().flat_map(|entry| writes::iter(job.window.writes(entry))).peekable();
        let timestamp = job.first_write_time.map(|first| first + i64::from(entries[0].round));
        let options = QueryOptions { page_size: None, timestamp, ..job.query_options };
        let mut batch = BatchBuilder::new();
        let mut is_first = true;
        while let Some((id, values)) = statements.next() {
            if std::mem::take(&mut is_first) && statements.peek().is_none() {
                let options = QueryOptions { values, skip_metadata: true, ..options };
                return Ok(connection.queue(&execute_request(prepared(id)?, options), false));
            }
            let source = StatementSource::Prepared(&prepared(id)?.id);
            batch.push(&BatchStatement { source, values }).map_err(Unsent::TooLarge)?;
        }
        let statements = batch.statements(connection.version());
        let batch = Batch { kind: BatchKind::Unlogged, statements, options };
        Ok(connection.queue(&wire::Request::Batch(batch), false))
    }
}

/// Why a request was not queued.
enum Unsent {
    Unprepared(StatementId),
    TooLarge(WireError),
}
