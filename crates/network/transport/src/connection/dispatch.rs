//! Calls the [`Handler`](crate::Handler) for one request, on the connection's task, in an
//! offloaded batch or on a worker.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{ErrorBody, Opcode, Request, RequestBody, ResponseWriter, decode_request};
use helenus_platform::budget::Budget;
use helenus_platform::meter::WorkClass;
use helenus_request::workload::{RequestObservation, RequestTables};
use helenus_telemetry::{OperationType, TraceParent};

use super::Services;
use super::deferred::{DeferredRequest, panic_error};
use super::expensive::SavedRequest;
use super::output::put_error;
use crate::handler::{Client, ConnectionContext, HandlerOutcome, Position};
use crate::memory::{BASE_BYTES, ConnectionReservation, ResponseMemory};
use crate::metrics::RequestTiming;

/// Estimated memory that a deferred request retains per frame byte. The handler accounts for what
/// the request expands to. Small requests are not tracked.
const RETAINED_PER_FRAME_BYTE: usize = 3;
const UNTRACKED_REQUEST_BYTES: usize = 4 << 10;

/// A request that has passed admission control, without its body.
#[derive(Debug, Clone, Copy)]
pub(super) struct AdmittedRequest {
    pub(super) stream: i16,
    pub(super) flags: u8,
    pub(super) opcode: Opcode,
    pub(super) body_bytes: usize,
    pub(super) started_at: Duration,
    /// The default timestamp of a write that may run out of order.
    pub(super) timestamp: Option<i64>,
}

/// The result of [`Dispatcher::dispatch`].
pub(super) enum Dispatched {
    Responded(WrittenResponse),
    Deferred(DeferredRequest),
    /// The request has had no effect and must run on a worker.
    Expensive(Box<SavedRequest>),
}

/// Describes a response frame that has been written to a buffer.
#[derive(Debug)]
pub(super) struct WrittenResponse {
    pub(super) stream: i16,
    pub(super) hold_until: Option<Position>,
    pub(super) keyspace: Option<String>,
    pub(super) timing: RequestTiming,
}

/// The connection state that executing a request needs.
pub(super) struct Dispatcher<'a> {
    pub(super) services: &'a Services,
    pub(super) client: &'a Client,
    pub(super) memory: &'a Arc<ResponseMemory>,
    pub(super) class: WorkClass,
}

impl Dispatcher<'_> {
    /// Like [`Self::dispatch`], for a copy of a body that the connection has already decoded once.
    pub(super) fn dispatch_saved(
        &self,
        request: AdmittedRequest,
        bytes: &[u8],
        budget: &mut Budget,
        output: &mut BytesMut,
    ) -> Dispatched {
        #[expect(clippy::expect_used, reason = "decoding is deterministic")]
        let mut body = decode_request(self.client.version, request.flags, request.opcode, bytes)
            .expect("the connection has decoded this request");
        if let Request::Execute(execute) = &mut body.request {
            execute.options.timestamp = execute.options.timestamp.or(request.timestamp);
        }
        self.dispatch(request, bytes, &body, budget, output)
    }

    /// Responds with `error` without executing the request.
    pub(super) fn reject(
        &self,
        request: AdmittedRequest,
        error: &ErrorBody,
        output: &mut BytesMut,
    ) -> Dispatched {
        let AdmittedRequest { stream, opcode, started_at, .. } = request;
        put_error(output, self.client.version, stream, error);
        let timing = RequestTiming {
            opcode,
            operation_type: OperationType::default(),
            tables: RequestTables::None,
            observation: RequestObservation::default(),
            started_at,
        };
        Dispatched::Responded(WrittenResponse { stream, hold_until: None, keyspace: None, timing })
    }

    /// Executes a request and appends its response to `output`, unless it is deferred. A panic
    /// becomes an error response. `body` is the decoded form of `bytes`.
    #[inline]
    pub(super) fn dispatch(
        &self,
        request: AdmittedRequest,
        bytes: &[u8],
        body: &RequestBody<'_>,
        budget: &mut Budget,
        output: &mut BytesMut,
    ) -> Dispatched {
        let AdmittedRequest { stream, opcode, started_at, .. } = request;
        let Dispatcher { services, client, memory, class } = *self;
        let handler = &*services.handler;
        let mut out = ResponseWriter::new(output, client.version, stream);
        let trace_parent = body.custom_payload.as_ref().and_then(|payload| {
            TraceParent::parse(payload.iter().find(|(key, _)| *key == "traceparent")?.1?)
        });
        let mut context = ConnectionContext {
            stream,
            tracing: body.tracing,
            trace_parent: trace_parent.as_ref(),
            memory: Some(memory),
            class,
            ..ConnectionContext::new(client, budget)
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| match &body.request {
            Request::Query(query) => handler.query(&mut context, query, &mut out),
            Request::Prepare(prepare) => handler.prepare(&mut context, prepare, &mut out),
            Request::Execute(execute) => handler.execute(&mut context, execute, &mut out),
            Request::Batch(batch) => handler.batch(&mut context, batch, &mut out),
            // Handled before dispatch.
            Request::Startup(_)
            | Request::Options
            | Request::Register(_)
            | Request::AuthResponse(_) => HandlerOutcome::RESPONDED,
        }));
        if context.needs_restart {
            debug_assert_eq!(class, WorkClass::Inline, "only inline requests have an allowance");
            out.discard();
            let is_read = handler.is_read(client, &body.request);
            return Dispatched::Expensive(Box::new(self.save(request, bytes, is_read)));
        }
        let may_restart = context.may_restart && class == WorkClass::Inline;
        let timing = RequestTiming {
            opcode,
            operation_type: context.operation_type,
            tables: context.tables,
            observation: context.observation,
            started_at,
        };
        let hold_until = match outcome {
            Ok(HandlerOutcome::Responded { hold_until }) => {
                if out.is_empty() {
                    out.error(&ErrorBody::server("the handler produced no response"));
                }
                hold_until
            }
            Ok(HandlerOutcome::Pending(future)) => {
                out.discard();
                return Dispatched::Deferred(DeferredRequest {
                    client: client.address,
                    version: client.version,
                    stream,
                    timing,
                    memory: memory.clone(),
                    reservation: self.reserve_request(bytes.len()),
                    saved: may_restart.then(|| self.save(request, bytes, true)),
                    future,
                });
            }
            Err(panic) => {
                services.metrics.panics.increment();
                out.error(&panic_error(panic.as_ref(), client.address));
                None
            }
        };
        let keyspace = out.finish().keyspace;
        Dispatched::Responded(WrittenResponse { stream, hold_until, keyspace, timing })
    }

    fn save(&self, request: AdmittedRequest, bytes: &[u8], is_read: bool) -> SavedRequest {
        let keyspace = self.client.keyspace.clone();
        SavedRequest { request, body: bytes.to_vec(), keyspace, is_read }
    }

    /// Reserves the memory that a deferred request retains. The request has already started, so
    /// this never fails; instead, connections stop reading large requests while memory is low.
    fn reserve_request(&self, body_bytes: usize) -> Option<ConnectionReservation> {
        if body_bytes <= UNTRACKED_REQUEST_BYTES {
            return None;
        }
        let mut reservation = ConnectionReservation::new(&self.services.memory);
        reservation.force_grow(BASE_BYTES + body_bytes * RETAINED_PER_FRAME_BYTE);
        Some(reservation)
    }
}
