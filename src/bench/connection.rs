//! A load-generating connection: sends requests on schedule and matches responses by stream id.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cql_lite::wire::{
    ClientCodec, Execute, Prepare, ProtocolVersion, Query, QueryOptions, Request, Response,
    ResultBody, ValuesBuilder,
};
use helenus_platform::net::{Stream, write_all};
use helenus_platform::runtime::BoxFuture;

use super::workload::ConnectionRng;
use super::{DRAIN_TIMEOUT, Phase, TICK};

const READ_BYTES: usize = 64 << 10;
/// Maximum number of requests buffered before a write.
const BURST: usize = 64;

/// A connection with its prepared statements.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    codec: ClientCodec,
    prepared: Vec<cql_lite::wire::Prepared>,
}

impl Connection {
    pub(super) async fn open(
        stream: Box<dyn Stream>,
        version: ProtocolVersion,
        lz4: bool,
    ) -> Result<Self, String> {
        let codec = ClientCodec::new(version, lz4);
        let options = codec.startup_options();
        let mut connection = Self { stream, codec, prepared: Vec::new() };
        match connection.call(&Request::Startup(options)).await? {
            Response::Ready => Ok(connection),
            Response::Authenticate(class) => Err(format!(
                "the node requires authentication ({class}), which bench does not support"
            )),
            other => Err(format!("unexpected {} response to STARTUP", other.opcode())),
        }
    }

    pub(super) async fn query(&mut self, text: &str) -> Result<(), String> {
        let query = Query { text, options: QueryOptions::default() };
        self.call(&Request::Query(query)).await.map(|_| ())
    }

    pub(super) async fn prepare(&mut self, text: &str) -> Result<(), String> {
        match self.call(&Request::Prepare(Prepare { text, keyspace: None })).await? {
            Response::Result(ResultBody::Prepared(prepared)) => self.prepared.push(prepared),
            other => return Err(format!("unexpected {} response to PREPARE", other.opcode())),
        }
        Ok(())
    }

    /// Sends one request and waits for its response. An `ERROR` response becomes `Err`.
    async fn call(&mut self, request: &Request<'_>) -> Result<Response, String> {
        let mut output = BytesMut::new();
        self.codec.encode(0, request, false, &mut output);
        write_all(&mut *self.stream, &output).await.map_err(|error| describe_io_error(&error))?;
        loop {
            match self.codec.decode().map_err(|error| error.to_string())? {
                Some((0, body)) => match body.response {
                    Response::Error(error) => return Err(error.message),
                    response => return Ok(response),
                },
                Some(_) => {}
                None => self.fill().await.map_err(|error| describe_io_error(&error))?,
            }
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        match poll_fn(|context| self.poll_fill(context)).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.stream.poll_read(context, self.codec.input(), READ_BYTES)
    }
}

fn describe_io_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            "the node closed the connection".to_string()
        }
        _ => format!("the connection failed: {error}"),
    }
}

/// A request that is awaiting its response.
#[derive(Clone, Copy)]
struct InFlight {
    /// The scheduled send time, from which latency is measured.
    scheduled_at: Duration,
    is_read: bool,
}

/// Drives one connection for the duration of a phase.
pub(super) struct LoadDriver {
    phase: Arc<Phase>,
    index: u64,
    connection: Connection,
    rng: ConnectionRng,
    streams: Vec<Option<InFlight>>,
    free_streams: Vec<i16>,
    output: BytesMut,
    values: ValuesBuilder,
    /// Scheduled time of the next request, if a rate is set.
    next_due: Duration,
    done_sending: bool,
    timer: Option<BoxFuture<'static, ()>>,
}

impl LoadDriver {
    pub(super) fn new(phase: Arc<Phase>, index: u64, connection: Connection) -> Self {
        let interval = phase.interval.unwrap_or_default();
        // Stagger the connections' schedules across one interval.
        let offset = interval.mul_f64(index as f64 / phase.connections.max(1) as f64);
        LoadDriver {
            index,
            connection,
            rng: phase.workload.connection_rng(index),
            streams: vec![None; usize::try_from(phase.in_flight).unwrap_or(1)],
            free_streams: (0..phase.in_flight).rev().collect(),
            output: BytesMut::new(),
            values: ValuesBuilder::positional(),
            next_due: phase.start + offset,
            done_sending: false,
            timer: None,
            phase,
        }
    }

    /// Generates load until the phase ends, then returns the connection for reuse.
    pub(super) async fn run(mut self) -> Result<Connection, String> {
        poll_fn(|context| self.poll(context)).await?;
        Ok(self.connection)
    }

    fn is_idle(&self) -> bool {
        self.free_streams.len() == self.streams.len()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), String>> {
        loop {
            let received = self.poll_responses(context)?;
            let now = self.phase.clock.monotonic();
            self.send_due(now)?;
            let wrote = self.write(context).map_err(|error| describe_io_error(&error))?;
            if self.done_sending && self.is_idle() {
                return Poll::Ready(Ok(()));
            }
            if now > self.phase.end.saturating_add(DRAIN_TIMEOUT) {
                self.fail_outstanding();
                return Poll::Ready(Ok(()));
            }
            // Any progress may have freed a stream or emptied the output buffer.
            let can_send = !self.done_sending
                && !self.free_streams.is_empty()
                && self.output.is_empty()
                && (self.phase.interval.is_none() || self.next_due <= now);
            if !received && !wrote && !can_send {
                if self.poll_timer(context, now) {
                    continue;
                }
                return Poll::Pending;
            }
        }
    }

    /// Arms the timer for the next scheduled request or the end of the phase. Returns `true` if it
    /// has already fired.
    fn poll_timer(&mut self, context: &mut Context<'_>, now: Duration) -> bool {
        let next = match self.phase.interval {
            Some(_) if !self.free_streams.is_empty() && self.next_due > now => self.next_due,
            _ => now + TICK,
        };
        let until = if self.done_sending { now + TICK } else { next.min(self.phase.end) };
        let delay = until.saturating_sub(now).max(Duration::from_micros(50));
        let timer = self.timer.insert(self.phase.runtime.sleep(delay));
        Pin::new(timer).poll(context).is_ready()
    }

    /// Records a failure for every request that is still in flight or was scheduled but never sent.
    fn fail_outstanding(&mut self) {
        let mut missing = self.streams.len() - self.free_streams.len();
        if let (Some(interval), false) = (self.phase.interval, self.done_sending) {
            let remaining = self.phase.end.saturating_sub(self.next_due).as_secs_f64();
            missing += (remaining / interval.as_secs_f64().max(1e-9)).ceil() as usize;
        }
        let slot = usize::try_from(self.index).unwrap_or(0);
        let Some(recorder) = self.phase.recorders.get(slot) else { return };
        let mut recorder = recorder.lock();
        (0..missing).for_each(|_| recorder.record_failure("request timed out"));
    }

    fn poll_responses(&mut self, context: &mut Context<'_>) -> Result<bool, String> {
        let mut progressed = false;
        while let Poll::Ready(read) = self.connection.poll_fill(context) {
            if read.map_err(|error| describe_io_error(&error))? == 0 {
                return Err(describe_io_error(&io::ErrorKind::UnexpectedEof.into()));
            }
            progressed = true;
            while let Some((stream, body)) =
                self.connection.codec.decode().map_err(|error| error.to_string())?
            {
                self.on_response(stream, &body.response);
            }
        }
        Ok(progressed)
    }

    fn on_response(&mut self, stream: i16, response: &Response) {
        let slot = usize::try_from(stream).ok().and_then(|index| self.streams.get_mut(index));
        let Some(in_flight) = slot.and_then(Option::take) else { return };
        self.free_streams.push(stream);
        let latency = self.phase.clock.monotonic().saturating_sub(in_flight.scheduled_at);
        let slot = usize::try_from(self.index).unwrap_or(0);
        let Some(recorder) = self.phase.recorders.get(slot) else { return };
        let mut recorder = recorder.lock();
        match response {
            Response::Error(error) => recorder.record_failure(&error.message),
            Response::Result(ResultBody::Rows(rows)) if rows.is_empty() => {
                recorder.record_success(in_flight.is_read, latency, true);
            }
            _ => recorder.record_success(in_flight.is_read, latency, false),
        }
    }

    /// Encodes the requests that are due, while stream ids are available.
    fn send_due(&mut self, now: Duration) -> Result<(), String> {
        for _ in 0..BURST {
            // Send every request scheduled before the end, however late: skipping them would hide
            // the worst latencies.
            let due = if self.phase.interval.is_some() { self.next_due } else { now };
            if self.done_sending || due >= self.phase.end {
                self.done_sending = true;
                return Ok(());
            }
            if due > now {
                return Ok(());
            }
            let Some(stream) = self.free_streams.pop() else { return Ok(()) };
            let number = self.phase.issued.fetch_add(1, Ordering::Relaxed);
            if number >= self.phase.requests_max {
                self.free_streams.push(stream);
                self.done_sending = true;
                return Ok(());
            }
            if let Some(interval) = self.phase.interval {
                self.next_due += interval;
            }
            self.values = ValuesBuilder::positional();
            let operation = self.phase.workload.next_operation(number, &self.rng, &mut self.values);
            let statement = self.connection.prepared.get(operation.statement);
            let statement = statement.ok_or_else(|| "no such statement".to_string())?;
            let options = QueryOptions {
                consistency: self.phase.consistency,
                values: self.values.values(),
                skip_metadata: true,
                ..QueryOptions::default()
            };
            let id = statement.result_metadata_id.as_slice();
            let execute = Execute { id: &statement.id, result_metadata_id: Some(id), options };
            let request = Request::Execute(execute);
            self.connection.codec.encode(stream, &request, false, &mut self.output);
            let in_flight = InFlight { scheduled_at: due, is_read: operation.is_read };
            if let Some(slot) = usize::try_from(stream).ok().and_then(|s| self.streams.get_mut(s)) {
                *slot = Some(in_flight);
            }
        }
        Ok(())
    }

    fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut progressed = false;
        while !self.output.is_empty() {
            match self.connection.stream.poll_write(context, &self.output)? {
                Poll::Pending => break,
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(bytes) => self.output.advance(bytes),
            }
            progressed = true;
        }
        Ok(progressed)
    }
}
