//! Executes conditional writes forwarded by other coordinators to this node, the partition's only
//! replica.

use std::sync::{Arc, Weak};

use cql_lite::wire::{
    DetachedResponse, ErrorBody, Request, RequestBody, ResponseWriter, StatementSource, Values,
    decode_request,
};

use super::{RequestHandler, Shared};
use helenus_cluster::wait::with_timeout;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ConditionalRequest;
use helenus_internode::{Failure, HandlerOutcome, IncomingMessage, Response, Verb, VerbRegistry};
use helenus_query::{Execution, ExecutionParams, Prepared, prepare};
use helenus_replica::failure;

impl RequestHandler {
    /// Registers the handler for [`Verb::Conditional`].
    pub(crate) fn register_verbs(&self, verbs: &VerbRegistry) {
        // A strong reference would form a cycle through the coordinator and internode messaging.
        let shared = Arc::downgrade(&self.shared);
        verbs.register(Verb::Conditional, move |_, message, _| {
            Self::receive_forwarded_cas(&shared, message)
        });
    }

    fn receive_forwarded_cas(shared: &Weak<Shared>, message: IncomingMessage) -> HandlerOutcome {
        let handler = shared.upgrade().map(|shared| RequestHandler { shared });
        HandlerOutcome::Pending(Box::pin(async move {
            let Some(handler) = handler else {
                return failure_response(Failure::new(failure::STOPPING, "the node is closed"));
            };
            // After the deadline the coordinator reports an unknown outcome. A request that is
            // still queued must not run later or delay others.
            let remaining = message.deadline.saturating_sub(handler.services().clock.monotonic());
            let result = with_timeout(
                &handler.shared.runtime,
                Some(remaining),
                handler.execute_forwarded_cas(message),
            )
            .await;
            result.unwrap_or_else(|| {
                failure_response(Failure::new(failure::ENGINE, "the request timed out"))
            })
        }))
    }

    async fn execute_forwarded_cas(&self, message: IncomingMessage) -> Response {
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
        let mut response = DetachedResponse::new(request.protocol, 0);
        let started = response.with(|out| self.begin_forwarded_cas(&request, out));
        // Both are slices of a larger buffer, which must not stay allocated while the execution
        // waits.
        drop((message, request));
        let completed = match started {
            Ok(execution) => self.run_detached(execution, response).await,
            Err(error) => {
                response.with(|out| out.error(&ErrorBody::from(error)));
                helenus_transport::DeferredResponse::new(response, None)
            }
        };
        Response { result: Ok(completed.frame.freeze()), hold_until: completed.hold_until }
    }

    fn begin_forwarded_cas(
        &self,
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
        let params =
            |options| ExecutionParams { options, keyspace, metadata_id: None, trace: None };
        match &decoded_request {
            Request::Query(query) => {
                let prepared = Arc::new(prepare(&schema, keyspace, query.text, None)?);
                Execution::begin(services, &schema, &prepared, params(&query.options), out)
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
                let params = params(&batch.options);
                Execution::begin_batch(services, &schema, batch.kind, &statements, params, out)
            }
            _ => Err(malformed(&"expected a query or a batch")),
        }
    }
}

fn failure_response(failure: Failure) -> Response {
    Response { result: Err(failure), hold_until: None }
}
