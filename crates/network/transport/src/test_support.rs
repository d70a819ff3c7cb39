//! A test handler whose behavior is scripted by the statement text.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::types::CqlType;
use cql_lite::wire::{
    Batch, ColumnSpec, EncodedColumns, ErrorBody, Execute, Prepare, Prepared, Query, Request,
    Response, ResponseWriter, ResultBody,
};
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::clock::ManualClock;
use helenus_platform::cpu_shares::CpuShares;
use helenus_platform::pool::ClientId;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::signal::Signal;
use helenus_request::identity::Identity;
use helenus_request::service_level::EffectiveLevel;
use helenus_telemetry::{OperationType, Registry};
use parking_lot::Mutex;

use super::handler::{
    Client, ConnectionContext, DeferredResponse, Handler, HandlerOutcome, Position,
};
use super::{Clients, EventHub, Limits, ServerMetrics, Services};

/// A scripted handler. Supports the statements `void`, `hold N`, `rows N` (one row of N bytes),
/// `use KS`, `work N`, `panic`, `silent`, `later` (a deferred void response, completed by
/// [`FakeHandler::complete_deferred`]), `later N` (a deferred row) and `later panic`.
///
/// The prefixes `read N` and `write N` make a statement take N microseconds. `read N keyspace`
/// responds with an error that names the connection's keyspace.
pub(super) struct FakeHandler {
    pub(super) watermark: AtomicU64,
    pub(super) signal: Signal,
    pub(super) failure: Mutex<Option<ErrorBody>>,
    pub(super) calls: AtomicUsize,
    pub(super) is_backlogged: AtomicBool,
    pub(super) cpu_shares: OnceLock<Arc<CpuShares>>,
    /// The service level of the next clients.
    pub(super) level: Mutex<EffectiveLevel>,
    /// The stream id and timestamp of each `EXECUTE`, in the order of execution.
    pub(super) executed: Mutex<Vec<(i16, i64)>>,
    next_timestamp: AtomicI64,
    clock: OnceLock<Arc<ManualClock>>,
    completion_senders: Mutex<Vec<Sender<()>>>,
}

impl FakeHandler {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(FakeHandler {
            watermark: AtomicU64::new(0),
            signal: Signal::new(),
            failure: Mutex::new(None),
            calls: AtomicUsize::new(0),
            is_backlogged: AtomicBool::new(false),
            cpu_shares: OnceLock::new(),
            level: Mutex::default(),
            executed: Mutex::new(Vec::new()),
            next_timestamp: AtomicI64::new(0),
            clock: OnceLock::new(),
            completion_senders: Mutex::new(Vec::new()),
        })
    }

    /// Returns server services that use this handler.
    pub(super) fn services(
        self: &Arc<Self>,
        limits: Limits,
        clock: Arc<ManualClock>,
        registry: &Registry,
    ) -> Services {
        self.clock.get_or_init(|| clock.clone());
        Services {
            handler: self.clone(),
            authenticator: None,
            refusal: None,
            events: EventHub::new(),
            clients: Clients::new(),
            memory: limits.memory_pool(),
            limits: Arc::new(limits),
            clock,
            metrics: Arc::new(ServerMetrics::new(registry, Arc::default())),
        }
    }

    pub(super) fn advance_watermark(&self, watermark: u64) {
        self.watermark.store(watermark, Ordering::SeqCst);
        self.signal.notify_all();
    }

    /// Returns the number of in-flight `later` requests, excluding cancelled ones.
    pub(super) fn deferred_count(&self) -> usize {
        self.completion_senders.lock().iter().filter(|gate| !gate.is_closed()).count()
    }

    /// Completes the `index`-th unfinished `later` request.
    pub(super) fn complete_deferred(&self, index: usize) {
        self.completion_senders.lock().remove(index).try_send(()).unwrap();
    }

    fn completion_receiver(&self) -> Receiver<()> {
        let (sender, receiver) = bounded(1);
        self.completion_senders.lock().push(sender);
        receiver
    }

    fn run(
        &self,
        context: &mut ConnectionContext<'_>,
        text: &str,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let (command, argument) = text.split_once(' ').unwrap_or((text, ""));
        if let "read" | "write" = command {
            let (micros, statement) = argument.split_once(' ').unwrap();
            self.clock.get().unwrap().advance(Duration::from_micros(micros.parse().unwrap()));
            context.operation_type =
                if command == "read" { OperationType::Read } else { OperationType::Write };
            return self.run(context, statement, out);
        }
        self.calls.fetch_add(1, Ordering::SeqCst);
        let number = argument.parse().unwrap_or(0);
        match command {
            "hold" => {
                out.void();
                return HandlerOutcome::Responded { hold_until: Some(number) };
            }
            "rows" => put_row(out, number as usize),
            "use" => out.set_keyspace(argument),
            "keyspace" => {
                out.error(&ErrorBody::invalid(context.client.keyspace.as_deref().unwrap_or("")));
            }
            "work" => {
                context.budget.spend(number);
                out.void();
            }
            "panic" => panic!("injected panic"),
            "silent" => {}
            "later" => {
                let mut response = out.detach();
                let mut gate = self.completion_receiver();
                let panics = argument == "panic";
                return HandlerOutcome::Pending(Box::pin(async move {
                    gate.recv().await;
                    assert!(!panics, "injected deferred panic");
                    response.with_writer(|out| match number {
                        0 => out.void(),
                        bytes => put_row(out, bytes as usize),
                    });
                    DeferredResponse::new(response, None)
                }));
            }
            _ => out.void(),
        }
        HandlerOutcome::RESPONDED
    }
}

impl Handler for FakeHandler {
    fn query(
        &self,
        context: &mut ConnectionContext<'_>,
        query: &Query<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        self.run(context, query.text, out)
    }

    fn prepare(
        &self,
        _context: &mut ConnectionContext<'_>,
        prepare: &Prepare<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        out.prepared(&Prepared { id: prepare.text.as_bytes().to_vec(), ..Prepared::default() });
        HandlerOutcome::RESPONDED
    }

    fn execute(
        &self,
        context: &mut ConnectionContext<'_>,
        execute: &Execute<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let next = self.next_timestamp.fetch_add(1, Ordering::SeqCst);
        self.executed.lock().push((context.stream, execute.options.timestamp.unwrap_or(next)));
        self.run(context, std::str::from_utf8(execute.id).unwrap(), out)
    }

    fn batch(
        &self,
        _context: &mut ConnectionContext<'_>,
        batch: &Batch<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        assert_eq!(batch.statements.iter().count(), batch.statements.len());
        out.void();
        HandlerOutcome::RESPONDED
    }

    fn is_read(&self, _client: &Client, request: &Request<'_>) -> bool {
        matches!(request, Request::Query(query) if query.text.starts_with("read "))
    }

    fn commutative_timestamp(&self, _client: &Client, request: &Request<'_>) -> Option<i64> {
        if !matches!(request, Request::Execute(execute) if execute.id.starts_with(b"write ")) {
            return None;
        }
        Some(self.next_timestamp.fetch_add(1, Ordering::SeqCst))
    }

    fn watermark(&self) -> Position {
        self.watermark.load(Ordering::SeqCst)
    }

    fn write_out(&self, _position: Position) {}

    fn end_turn(&self) {}

    fn watermark_signal(&self) -> &Signal {
        &self.signal
    }

    fn cpu_shares(&self) -> Option<Arc<CpuShares>> {
        self.cpu_shares.get().cloned()
    }

    fn service_level(&self, _: &Identity) -> Option<EffectiveLevel> {
        Some(*self.level.lock())
    }

    fn is_backlogged(&self, _: ClientId) -> bool {
        self.is_backlogged.load(Ordering::SeqCst)
    }

    fn failure(&self) -> Option<ErrorBody> {
        self.failure.lock().clone()
    }
}

/// Writes a result with a single cell of `bytes` bytes.
fn put_row(out: &mut ResponseWriter<'_>, bytes: usize) {
    let name = || "x".to_owned();
    let spec = ColumnSpec { keyspace: name(), table: name(), name: name(), ty: CqlType::Blob };
    out.begin_rows(&EncodedColumns::new(&[spec], out.version()), false, None);
    // Random, so that it is incompressible.
    let mut cell = vec![0; bytes];
    SeededRandom::new(1).fill(&mut cell);
    out.cell(Some(&cell));
    out.end_row();
    out.finish_rows(None);
}

pub(super) const VOID: Response = Response::Result(ResultBody::Void);

/// Returns the message of an error response.
pub(super) fn error_message(response: &Response) -> &str {
    match response {
        Response::Error(error) => &error.message,
        other => panic!("{other:?}"),
    }
}
