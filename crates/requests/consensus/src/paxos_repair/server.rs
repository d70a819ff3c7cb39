//! A member's part in a Paxos repair: reports its status, and resolves its unfinished rounds.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use helenus_coordinator::Partition;
use helenus_replica::ReplicaError;
use helenus_request::error::ErrorKind;
use helenus_storage::model::{KeyspaceId, TokenRanges};

use super::error::Result;
use super::message::{Request, Response};
use super::ranges::{is_stable, is_voter};
use super::{PaxosRepair, STATUS_TIMEOUT};
use crate::proposer::TransactionKind;
use crate::{Ballot, Scope};

/// Limits of one Resolve request.
const PAGE_ROWS_MAX: usize = 20_000;
const PAGE_ROUNDS_MAX: usize = 512;
const CONCURRENT_ROUNDS_MAX: usize = 128;

pub(super) async fn serve(
    context: &PaxosRepair,
    request: Request,
) -> Result<Response, ReplicaError> {
    context.cluster.replica.catch_up(request.epoch, STATUS_TIMEOUT).await?;
    let state = context.cluster.metadata().state();
    let store = &context.paxos.store;
    let mut response =
        Response { now_micros: context.cluster.clock.wall_micros(), ..Response::default() };
    for keyspace in state.user_keyspaces().map(|keyspace| keyspace.id) {
        let bounds = store.bounds(&state, keyspace);
        response.ceilings.extend(bounds.oldest_unrepaired().map(|_| (keyspace, bounds.ceiling)));
        response.incomplete.extend(bounds.is_incomplete().then_some(keyspace));
    }
    if request.bounds.is_empty() {
        return Ok(response);
    }
    for (keyspace, bound) in request.bounds.iter().filter(|_| request.after.is_none()) {
        store.raise_floor(*keyspace, *bound).await?;
    }
    debug_assert!(
        request.after.is_some()
            || request
                .bounds
                .iter()
                .all(|(keyspace, bound)| store.bounds(&state, *keyspace).floor >= *bound),
        "no new round can start below the bound once the scan begins"
    );
    let paxos = context.paxos.clone();
    let locator = context.cluster.locator.clone();
    response.failed_tokens = request.tokens.as_ref().map(|_| BTreeMap::new());
    let kind = if request.ends_transition == Some(false) {
        TransactionKind::Repair
    } else {
        TransactionKind::TransitionRepair
    };
    let scan = move || {
        let selected = request.tokens.iter().flatten();
        let selected: BTreeMap<KeyspaceId, TokenRanges> =
            selected.map(|(keyspace, ranges)| (*keyspace, TokenRanges::new(ranges))).collect();
        let mut rounds = Vec::new();
        let mut rows = 0;
        let end = paxos.store.scan(request.after, |key, table, stored| {
            let keyspace =
                state.schema.table_by_id(table).and_then(|t| state.schema.keyspace(&t.keyspace));
            if let Some((&keyspace, bound)) =
                keyspace.and_then(|k| request.bounds.get_key_value(&k.id))
                && selected.get(&keyspace).is_none_or(|tokens| tokens.contains(key.token))
                && let Ok(placement) = locator.placement(&state, keyspace)
                && let Some(scope) = stored
                    .unresolved_round(*bound, || !is_stable(&placement, key.token, &request.absent))
                && is_voter(placement.replicas(key.token.0), placement.local_index())
            {
                rounds.push((Partition { keyspace, table, key: key.clone() }, scope, *bound));
            }
            rows += 1;
            rows < PAGE_ROWS_MAX && rounds.len() < PAGE_ROUNDS_MAX
        });
        end.map(|end| (rounds, end))
    };
    let (rounds, (last_key, position)) =
        context.paxos.workers.disk().run(scan).await.map_err(ReplicaError::Pool)??;
    // The commits that the scan saw must survive a power loss.
    context.cluster.replica.wait_until_durable(position).await?;
    let run_round = |(partition, scope, bound): (Partition, Scope, Ballot)| async move {
        (
            partition.keyspace,
            partition.key.token,
            context.paxos.resolve(partition, scope, bound, kind).await,
        )
    };
    let rounds: Vec<_> = rounds.into_iter().map(run_round).collect();
    let mut rounds = futures_util::stream::iter(rounds).buffer_unordered(CONCURRENT_ROUNDS_MAX);
    while let Some((keyspace, token, result)) = rounds.next().await {
        let Err(error) = result else { continue };
        tracing::debug!(%error, "a round of a Paxos repair failed");
        match *error.kind {
            ErrorKind::Unavailable { .. } => response.unavailable.insert(keyspace),
            _ => response.failed.insert(keyspace),
        };
        if let Some(tokens) = &mut response.failed_tokens {
            tokens.entry(keyspace).or_default().push(token);
        }
    }
    Ok(Response { last_key, ..response })
}
