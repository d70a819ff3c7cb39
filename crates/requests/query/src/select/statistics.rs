//! Gathers the statistics by which BM25 weighs the terms of a query, before its read starts.
//!
//! All replicas then rank by the same weights, and so does the coordinator. A node that does not
//! respond in time is left out: tokens are random, so the others are a sample of the table.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use helenus_coordinator::CoordinatorError;
use helenus_coordinator::read::ReadReplica;
use helenus_filter::QUERY_WORDS_MAX;
use helenus_internode::{BASE_LEVEL, Failure, Rpc, Verb, VerbRegistry};
use helenus_platform::pool::ClientId;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::Budget;
use helenus_storage::index::{IndexId, TERM_BYTES_MAX, TextStatistics};
use helenus_storage::model::{KeyspaceId, PartitionBound, TableId};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

use super::evaluate::BoundSearch;
use crate::services::Services;

/// The failure code of a node that has no statistics.
const STATISTICS_FAILED: u16 = Failure::FIRST_VERB_CODE;
/// How long the other nodes are awaited once one has responded.
const STRAGGLER_WAIT: Duration = Duration::from_millis(100);
/// The work of one attempt on a request's thread, and on a worker.
const INLINE_UNITS: u64 = 512;
const WORKER_UNITS: u64 = 20_000;

/// Requests the statistics of a text index on one node.
#[derive(Clone, Debug, Encode, Decode)]
pub struct TextStatisticsRequest {
    #[n(0)]
    client: u64,
    #[n(1)]
    table: TableId,
    #[n(2)]
    index: u64,
    #[n(3)]
    terms: Vec<ByteVec>,
}

impl Rpc for TextStatisticsRequest {
    const VERB: Verb = Verb::TextStatistics;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = TextStatistics;
}

impl TextStatisticsRequest {
    fn new(context: &RequestContext, table: TableId, search: &BoundSearch) -> Self {
        let indexed = |term: &Vec<u8>| term[..term.len().min(TERM_BYTES_MAX)].to_vec().into();
        let terms = search.scorer.query().terms().iter().map(indexed).collect();
        TextStatisticsRequest { client: context.client.0, table, index: search.index.0, terms }
    }

    /// Responds from this node's data.
    async fn respond(self, services: &Services, deadline: Duration) -> Result<TextStatistics> {
        let TextStatisticsRequest { client, table, index, terms } = self;
        if terms.len() > QUERY_WORDS_MAX {
            return Err(Error::server("too many terms"));
        }
        let engine = services.replica.engine().clone();
        let terms: Arc<[Vec<u8>]> = terms.into_iter().map(Vec::from).collect();
        let attempt = move |may_block, units| {
            let budget = &mut Budget::new(units);
            engine.text_statistics(table, IndexId(index), &terms, may_block, budget)
        };
        let mut result = attempt(false, INLINE_UNITS);
        while matches!(result, Ok(None)) && services.clock.monotonic() < deadline {
            let attempt = attempt.clone();
            let pool = services.workers.disk();
            let outcome = pool.run_for(ClientId(client), move || attempt(true, WORKER_UNITS)).await;
            result = outcome.map_err(|error| Error::overloaded(error.to_string()))?;
        }
        result.map_err(storage_error)?.ok_or_else(|| Error::overloaded("indexing the memtables"))
    }
}

/// Returns the nodes to ask, each with the fraction of the keyspace that it stores. `None` is this
/// node.
fn sources(services: &Services, keyspace: KeyspaceId) -> Result<Vec<(Option<ReadReplica>, f64)>> {
    let placement = services.locator.placement(&services.metadata.borrow_state(), keyspace)?;
    if placement.is_local_only() {
        return Ok(vec![(None, 1.0)]);
    }
    let mut tokens = BTreeMap::new();
    for range in placement.ranges() {
        let (start, end) = range.bounds();
        let token = |bound: PartitionBound| bound.first_token().map_or(i64::MAX, |token| token.0);
        let width = token(end).abs_diff(token(start));
        for node in range.replicas.natural.iter() {
            *tokens.entry(*node).or_insert(0.0) += width as f64 / u64::MAX as f64;
        }
    }
    let nodes = tokens.into_iter().filter_map(|(node, share)| Some((placement.node(node)?, share)));
    let mut nodes: Vec<_> = nodes.collect();
    nodes.retain(|(node, _)| node.is_self || services.locator.is_member_up(&node.host_id));
    if nodes.iter().any(|(node, share)| node.is_self && *share > 0.999) {
        return Ok(vec![(None, 1.0)]);
    }
    if nodes.iter().any(|(node, _)| node.is_local_dc) {
        nodes.retain(|(node, _)| node.is_local_dc);
    }
    Ok(nodes
        .into_iter()
        .map(|(node, share)| ((!node.is_self).then(|| node.into()), share))
        .collect())
}

/// Weighs `searches` if this node has all rows and can count them at once. Returns whether it has.
pub(super) fn try_weigh(
    services: &Services,
    (keyspace, table): (KeyspaceId, TableId),
    searches: &mut [BoundSearch],
) -> Result<bool> {
    if !matches!(sources(services, keyspace)?[..], [(None, _)]) {
        return Ok(false);
    }
    let engine = services.replica.engine();
    let budget = &mut Budget::new(INLINE_UNITS);
    for BoundSearch { index, scorer, .. } in searches {
        match engine.text_statistics(table, *index, scorer.query().terms(), false, budget) {
            Ok(Some(statistics)) => scorer.weigh(&statistics, 1.0),
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Weighs `searches` by the statistics of all nodes that respond. If none does, the terms of a search
/// weigh the same, and the result is `false`.
pub(super) async fn weigh(
    services: &Services,
    context: &RequestContext,
    (keyspace, table): (KeyspaceId, TableId),
    searches: &mut [BoundSearch],
) -> Result<bool> {
    let sources = sources(services, keyspace)?;
    // The read needs time too.
    let timeout = context.timeout_or(services.coordinator.timeouts().range) / 2;
    let first_deadline = services.clock.monotonic() + timeout;
    let call = async |peer: Option<ReadReplica>, request: TextStatisticsRequest| {
        let Some(peer) = peer else { return request.respond(services, first_deadline).await };
        let peers = services.coordinator.peers().ok_or(CoordinatorError::Standalone)?;
        let deadline = peers.internode.deadline(timeout);
        let response =
            peers.internode.call(&peer.target, request, deadline, context.trace.as_ref());
        response.await.map_err(|error| Error::server(error.to_string()))
    };
    let mut is_weighed = true;
    for search in searches {
        let request = TextStatisticsRequest::new(context, table, search);
        let texts_with_term = vec![0; request.terms.len()];
        let mut total = TextStatistics { texts_with_term, ..TextStatistics::default() };
        let mut responses = FuturesUnordered::new();
        for (peer, share) in &sources {
            let response = call(peer.clone(), request.clone());
            responses.push(async move { (response.await, *share) });
        }
        let mut copies = 0.0;
        let mut deadline = first_deadline;
        loop {
            let wait = deadline.saturating_sub(services.clock.monotonic());
            let Some(Some((response, share))) =
                services.runtime.timeout(wait, responses.next()).await
            else {
                break;
            };
            let statistics = match response {
                Ok(statistics) => statistics,
                Err(error) => {
                    context.trace_event(|| format!("A node did not count terms: {error}"));
                    continue;
                }
            };
            total.add(&statistics);
            copies += share;
            deadline = deadline.min(services.clock.monotonic() + STRAGGLER_WAIT);
        }
        context.trace_event(|| format!("Counted terms in {copies:.2} copies of the table"));
        is_weighed &= copies > 0.0;
        search.scorer.weigh(&total, copies.max(f64::MIN_POSITIVE));
    }
    Ok(is_weighed)
}

/// Registers the handler for [`TextStatisticsRequest`].
pub(super) fn register_verb(services: Weak<Services>, verbs: &VerbRegistry) {
    verbs.serve(move |request: TextStatisticsRequest, caller, responder| {
        let deadline = helenus_replica::request_context(caller).deadline;
        let services = services.upgrade();
        responder.defer(async move {
            let failure = |message| Failure::new(STATISTICS_FAILED, message);
            let services = services.ok_or_else(|| failure("the node is stopping".to_owned()))?;
            request.respond(&services, deadline).await.map_err(|error| failure(error.message))
        })
    });
}
