//! Executes conditional writes forwarded by other coordinators to this node, the partition's only
//! replica.

use std::sync::{Arc, Weak};

use cql_lite::wire::{
    DetachedResponse, Request, RequestBody, ResponseWriter, StatementSource, Values, decode_request,
};

use super::{PendingResponse, RequestHandler, Shared};
use helenus_common::context::RequestContext;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ConditionalRequest;
use helenus_coordinator::read::SMALL_BUDGET_UNITS;
use helenus_internode::{
    Failure, HandlerOutcome, IncomingMessage, Peer, Response, Verb, VerbRegistry,
};
use helenus_query::{Execution, Prepared, execute, execute_batch, prepare};
use helenus_replica::{failure, request_context};
use helenus_storage::Budget;
use helenus_transport::DeferredResponse;

impl RequestHandler {
    /// Registers the handler for [`Verb::Conditional`].
    pub(crate) fn register_verbs(&self, verbs: &VerbRegistry) {
        // A strong reference would form a cycle through the coordinator and internode messaging.
        let shared = Arc::downgrade(&self.shared);
        verbs.register(Verb::Conditional, move |peer, message, _| {
            Self::receive_forwarded_cas(&shared, peer, message)
        });
    }

    fn receive_forwarded_cas(
        shared: &Weak<Shared>,
        peer: &Peer,
        message: IncomingMessage,
    ) -> HandlerOutcome {
        let handler_and_context = shared.upgrade().map(|shared| {
            let context =
                request_context(peer, &message, &*shared.services.clock, &shared.state.traces);
            (RequestHandler { shared }, context)
        });
        HandlerOutcome::Pending(Box::pin(async move {
            let Some((handler, context)) = handler_and_context else {
                return failure_response(Failure::new(failure::STOPPING, "the node is closed"));
            };
            // After the deadline the coordinator reports an unknown outcome. A request that is
            // still queued must not run later or delay others.
            let remaining = message.deadline.saturating_sub(handler.services().clock.monotonic());
            let result = handler
                .shared
                .runtime
                .timeout(remaining, handler.execute_forwarded_cas(context, message))
                .await;
            result.unwrap_or_else(|| {
                failure_response(Failure::new(failure::ENGINE, "the request timed out"))
            })
        }))
    }

    async fn execute_forwarded_cas(
        &self,
        context: RequestContext,
        message: IncomingMessage,
    ) -> Response {
        if !self.shared.status.is_serving() {
            return failure_response(Failure::new(
                failure::STOPPING,
                self.shared.status.not_serving_error().message,
            ));
        }
        let coordinator = &self.services().coordinator;
        let request = match coordinator.accept_forwarded_cas(&message).await {
            Ok(request) => request,
            Err(failure) => return failure_response(failure),
        };
        // Take a new timestamp, since the request may have waited for this node to reach its
        // metadata epoch.
        let timestamp_micros = self.services().clock.wall_micros();
        let context = RequestContext { timestamp_micros, origin: None, ..context };
        let mut response = DetachedResponse::new(request.protocol, 0);
        let execution =
            response.with_writer(|out| self.begin_forwarded_cas(&context, &request, out));
        // The message and the request are slices of a larger buffer, which must not stay allocated
        // while the execution waits.
        drop((message, request));
        let final_response = match execution {
            Ok(Execution::Complete { hold_until: hold }) => {
                DeferredResponse::new(response, hold.map(|hold| hold.0))
            }
            Ok(Execution::Deferred(deferred)) => {
                self.complete(deferred, &context, PendingResponse::new(response)).await
            }
            Err(error) => self.fail(response, error),
        };
        Response {
            result: Ok(final_response.frame.freeze()),
            hold_until: final_response.hold_until,
        }
    }

    fn begin_forwarded_cas(
        &self,
        context: &RequestContext,
        request: &ConditionalRequest,
        out: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let malformed = |error: &dyn std::fmt::Display| {
            Error::server(format!("malformed forwarded CAS request: {error}"))
        };
        let decoded = decode_request(request.protocol, 0, request.opcode, &request.body);
        let RequestBody { request: decoded_request, .. } =
            decoded.map_err(|error| malformed(&error))?;
        let (services, schema) = (self.services(), self.metadata().schema());
        let keyspace = Some(&*request.session_keyspace);
        let statement_request = |options| helenus_query::Request {
            services,
            schema: &schema,
            context,
            options,
            keyspace,
            metadata_id: None,
        };
        let budget = &mut Budget::new(SMALL_BUDGET_UNITS);
        match &decoded_request {
            Request::Query(query) => {
                let prepared = Arc::new(prepare(&schema, keyspace, query.text, None)?);
                execute(&statement_request(&query.options), &prepared, budget, out)
            }
            Request::Batch(batch) => {
                let mut statements: Vec<(Arc<Prepared>, Values<'_>)> = Vec::new();
                for statement in batch.statements.iter() {
                    let StatementSource::Text(text) = statement.source else {
                        return Err(malformed(&"prepared statement ids are not allowed"));
                    };
                    // Most batches repeat a single statement.
                    let prepared = match statements.last() {
                        Some((last, _)) if *last.text == *text => last.clone(),
                        _ => Arc::new(prepare(&schema, keyspace, text, None)?),
                    };
                    statements.push((prepared, statement.values));
                }
                execute_batch(
                    &statement_request(&batch.options),
                    batch.kind,
                    &statements,
                    budget,
                    out,
                )
            }
            _ => Err(malformed(&"expected a query or a batch")),
        }
    }
}

fn failure_response(failure: Failure) -> Response {
    Response { result: Err(failure), hold_until: None }
}
