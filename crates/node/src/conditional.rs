//! Conditional writes of other nodes' clients: this node alone has the partition and decides them, as
//! it does for clients of its own.

use std::sync::{Arc, Weak};

use cql_lite::wire::{
    DetachedResponse, ErrorBody, Request, RequestBody, ResponseWriter, StatementSource, Values,
    decode_request,
};

use super::{Node, Shared};
use helenus_cluster::wait::within;
use helenus_common::error::{Error, Result};
use helenus_coordinator::{ConditionalRequest, failure};
use helenus_internode::{Answer, Failure, Incoming, Received};
use helenus_query::{Ask, Execution, Prepared, prepare};

/// Decides for other nodes. The node knows of it, so this knows the node only weakly.
pub(super) struct Decider(Weak<Shared>);

impl Decider {
    pub(super) fn new(node: &Node) -> Decider {
        Decider(Arc::downgrade(&node.shared))
    }

    pub(super) fn receive(&self, message: Incoming) -> Received {
        let node = self.0.upgrade().map(|shared| Node { shared });
        Received::Pending(Box::pin(async move {
            let Some(node) = node else {
                return failed(Failure::new(failure::STOPPING, "the node is closed"));
            };
            // Who has asked says then that nobody knows. What waits for its turn still must not come after
            // that, nor take the place of others.
            let left = message.deadline.saturating_sub(node.world().clock.monotonic());
            let decided = within(&node.world().runtime, Some(left), node.decide(message)).await;
            decided.unwrap_or_else(|| failed(Failure::new(failure::ENGINE, "it took too long")))
        }))
    }
}

fn failed(failure: Failure) -> Answer {
    Answer { result: Err(failure), hold_until: None }
}

impl Node {
    async fn decide(&self, message: Incoming) -> Answer {
        if !self.serves() {
            return failed(Failure::new(failure::STOPPING, self.serves_nobody().message));
        }
        let coordinator = &self.services().coordinator;
        let request = match coordinator.take_conditional(&message).await {
            Ok(request) => request,
            Err(failure) => return failed(failure),
        };
        let mut response = DetachedResponse::new(request.protocol, 0);
        let begun = response.with(|out| self.begin_decision(&request, out));
        // They are parts of a larger buffer, which is not to wait with what has begun.
        drop((message, request));
        let answer = match begun {
            Ok(execution) => self.run_to_its_end(execution, response).await,
            Err(error) => {
                response.with(|out| out.error(&ErrorBody::from(error)));
                helenus_transport::Answer::new(response, None)
            }
        };
        Answer { result: Ok(answer.frame.freeze()), hold_until: answer.hold_until }
    }

    fn begin_decision(
        &self,
        request: &ConditionalRequest,
        out: &mut ResponseWriter<'_>,
    ) -> Result<Execution> {
        let malformed = |error: &dyn std::fmt::Display| {
            Error::server(format!("a conditional request of another node: {error}"))
        };
        let decoded = decode_request(request.protocol, 0, request.opcode, &request.body);
        let RequestBody { request: asked, .. } = decoded.map_err(|error| malformed(&error))?;
        let (services, schema) = (self.services(), self.metadata().schema());
        let keyspace = Some(&*request.keyspace_in_use);
        let ask = |options| Ask { options, keyspace, metadata_id: None, trace: None };
        match &asked {
            Request::Query(query) => {
                let prepared = Arc::new(prepare(&schema, keyspace, query.text, None)?);
                Execution::begin(services, &schema, &prepared, ask(&query.options), out)
            }
            Request::Batch(batch) => {
                let mut statements: Vec<(Arc<Prepared>, Values<'_>)> = Vec::new();
                for statement in batch.statements.iter() {
                    let StatementSource::Text(text) = statement.source else {
                        return Err(malformed(&"it names a prepared statement"));
                    };
                    // Most batches have one statement many times.
                    let prepared = match statements.last() {
                        Some((last, _)) if *last.text == *text => last.clone(),
                        _ => Arc::new(prepare(&schema, keyspace, text, None)?),
                    };
                    statements.push((prepared, statement.values));
                }
                let ask = ask(&batch.options);
                Execution::begin_batch(services, &schema, batch.kind, &statements, ask, out)
            }
            _ => Err(malformed(&"it is neither a statement nor a batch")),
        }
    }
}
