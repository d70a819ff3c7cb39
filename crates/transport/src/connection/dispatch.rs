//! Calls the [`Handler`](crate::Handler) for one request, on the connection's task or in an
//! offloaded batch.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{ErrorBody, Request, RequestBody, ResponseWriter};
use helenus_platform::budget::Budget;
use helenus_telemetry::TraceParent;

use super::Services;
use super::deferred::{DeferredRequest, panic_error};
use crate::handler::{Client, ConnectionContext, HandlerOutcome, Position};
use crate::memory::{BASE_BYTES, ConnectionReservation, ResponseMemory};
use crate::metrics::{RequestKind, RequestTiming};

/// Estimated memory that a deferred request retains per frame byte. Bound values are stored as they
/// are, while literals expand into terms. Small requests are not tracked.
const RETAINED_PER_BOUND_BYTE: usize = 2;
const RETAINED_PER_TEXT_BYTE: usize = 8;
const UNTRACKED_REQUEST_BYTES: usize = 4 << 10;

/// A request that has passed admission control, without its body.
#[derive(Debug, Clone, Copy)]
pub(super) struct AdmittedRequest {
    pub(super) stream: i16,
    pub(super) kind: RequestKind,
    pub(super) body_bytes: usize,
    pub(super) started_at: Duration,
}

/// The result of [`Dispatcher::dispatch`].
#[derive(Debug)]
pub(super) enum Dispatched {
    Responded(WrittenResponse),
    Deferred(DeferredRequest),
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
}

impl Dispatcher<'_> {
    /// Executes a request and appends its response to `output`, unless it is deferred. A panic
    /// becomes an error response.
    #[inline]
    pub(super) fn dispatch(
        &self,
        AdmittedRequest { stream, kind, body_bytes, started_at }: AdmittedRequest,
        body: &RequestBody<'_>,
        budget: &mut Budget,
        output: &mut BytesMut,
    ) -> Dispatched {
        let Dispatcher { services, client, memory } = *self;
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
        let timing = RequestTiming {
            kind,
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
                    metrics: services.metrics.clone(),
                    memory: memory.clone(),
                    reservation: self.reserve_request(body, body_bytes),
                    future,
                });
            }
            Err(panic) => {
                out.error(&panic_error(panic.as_ref(), client.address, &services.metrics));
                None
            }
        };
        let keyspace = out.finish().keyspace;
        Dispatched::Responded(WrittenResponse { stream, hold_until, keyspace, timing })
    }

    /// Reserves the memory that a deferred request retains. The request has already started, so
    /// this never fails; instead, connections stop reading large requests while memory is low.
    fn reserve_request(
        &self,
        body: &RequestBody<'_>,
        body_bytes: usize,
    ) -> Option<ConnectionReservation> {
        let factor = match body.request {
            Request::Execute(_) => RETAINED_PER_BOUND_BYTE,
            _ => RETAINED_PER_TEXT_BYTE,
        };
        (body_bytes > UNTRACKED_REQUEST_BYTES).then(|| {
            let mut reservation = ConnectionReservation::new(&self.services.memory);
            reservation.force_grow(BASE_BYTES.saturating_add(body_bytes.saturating_mul(factor)));
            reservation
        })
    }
}
