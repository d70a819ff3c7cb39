//! Requests to other members, relayed by a third if the direct link does not respond.
//!
//! A member that cannot reach the leader is still up for everyone else. Without a relay, it could
//! neither propose changes nor learn of them for as long as that one link is broken.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_gossip::HostId;

use super::shared::{Inner, MetadataContext};
use crate::transport::{Request, RequestBody, Response};

/// Time without a direct response after which a request is also relayed. Together with the
/// heartbeat interval, it is well below the election timeout.
const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// The longest timeout of a request that can be relayed.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a request may arrive twice. Surveys are excluded: they test the direct links.
fn can_relay(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::Raft(_)
            | RequestBody::Propose { .. }
            | RequestBody::AwaitEpoch { .. }
            | RequestBody::Probe
    )
}

/// Sends a request to another member. Returns `None` on failure or timeout.
pub(super) async fn call(
    inner: &Inner,
    to: HostId,
    body: RequestBody,
    timeout: Duration,
) -> Option<Response> {
    let (context, _) = inner.context.get()?;
    let request = inner.request(context, to, body);
    let response =
        context.runtime.timeout(timeout, Box::pin(hedge(inner, context, request))).await??;
    inner.check_for_removal(&response);
    Some(response)
}

async fn hedge(inner: &Inner, context: &MetadataContext, request: Request) -> Option<Response> {
    let to = request.to;
    if !can_relay(&request.body) {
        return send(inner, context, to, request).await;
    }
    let direct = async {
        let response = send(inner, context, to, request.clone()).await?;
        inner.relayed_peers.lock().remove(&to);
        Some(response)
    };
    let relayed = async {
        let relay = choose_relay(inner, context, to)?;
        let request = Request { relay: Some(relay), ..request.clone() };
        let response = send(inner, context, relay, request).await?;
        // A rejection may be the relay's own.
        if matches!(response, Response::Unreachable | Response::Rejected(_)) {
            return None;
        }
        inner.relayed_peers.lock().insert(to);
        Some(response)
    };
    let mut direct = pin!(direct);
    let was_relayed = inner.relayed_peers.lock().contains(&to);
    if !was_relayed {
        match context.runtime.timeout(HEDGE_DELAY, &mut direct).await {
            Some(Some(response)) => return Some(response),
            Some(None) => return relayed.await,
            None => {}
        }
    }
    match select(direct, pin!(relayed)).await {
        Either::Left((Some(response), _)) | Either::Right((Some(response), _)) => Some(response),
        Either::Left((None, relayed)) => relayed.await,
        Either::Right((None, direct)) => direct.await,
    }
}

fn choose_relay(inner: &Inner, context: &MetadataContext, to: HostId) -> Option<HostId> {
    let state = inner.state.load_full();
    if state.is_fenced(&to) {
        return None;
    }
    let is_candidate =
        |host: &HostId| *host != to && *host != inner.host_id && context.liveness.is_up(host);
    let hosts = state.members.active().map(|member| member.host_id);
    let candidates: Vec<HostId> = hosts.filter(is_candidate).collect();
    let index = context.random.below(candidates.len().max(1) as u64);
    candidates.get(index as usize).copied()
}

async fn send(
    inner: &Inner,
    context: &MetadataContext,
    next_hop: HostId,
    request: Request,
) -> Option<Response> {
    let to = inner.address_of(&next_hop)?;
    let result = context.transport.call(to, request).await;
    if let Err(error) = &result {
        tracing::debug!(peer = %to.address, %error, "metadata request failed");
    }
    result.ok()
}

/// Passes on a request that names this member as its relay, and returns the response.
pub(super) async fn forward(inner: &Inner, request: Request) -> Option<Response> {
    let (context, _) = inner.context().ok()?;
    if !can_relay(&request.body) {
        return None;
    }
    let response = send(inner, context, request.to, request);
    context.runtime.timeout(FORWARD_TIMEOUT, response).await?
}
