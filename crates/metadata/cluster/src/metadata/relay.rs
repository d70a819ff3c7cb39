//! Requests to other members, relayed by a third if the direct link does not respond.
//!
//! A member that cannot reach the leader is still up for everyone else. Without a relay, it could
//! neither propose changes nor learn of them for as long as that one link is broken.

use std::time::Duration;

use helenus_gossip::HostId;

use super::propose::Proposer;
use super::shared::Inner;
use crate::speculative_retry::SpeculativeRetry;
use crate::transport::{Request, RequestBody, Response};

/// Time without a direct response after which a request is also relayed. Together with the
/// heartbeat interval, it is well below the election timeout.
const SPECULATION_DELAY: Duration = Duration::from_millis(300);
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

impl Proposer<'_> {
    /// Sends a request to another member. Returns `None` on failure or timeout.
    pub(super) async fn call(
        &self,
        to: HostId,
        body: RequestBody,
        timeout: Duration,
    ) -> Option<Response> {
        let request = Request {
            cluster_id: self.inner.cluster_id,
            from: self.inner.host_id,
            from_address: self.context.local_member.internode_address,
            to,
            body,
            relay: None,
            required_level: Some(self.inner.state.load().written_level()),
        };
        let response = Box::pin(self.send_or_relay(request));
        let response = self.context.runtime.timeout(timeout, response).await??;
        self.inner.check_for_removal(&response);
        Some(response)
    }

    async fn send_or_relay(&self, request: Request) -> Option<Response> {
        let to = request.to;
        if !can_relay(&request.body) {
            return self.send(to, request).await;
        }
        let attempt = |is_relayed: &bool| Box::pin(self.attempt(&request, *is_relayed));
        let mut retry = SpeculativeRetry::new(&*self.context.runtime, &[false, true], attempt);
        let was_relayed = self.inner.relayed_peers.lock().contains(&to);
        retry.contact(if was_relayed { 2 } else { 1 });
        while retry.has_pending() {
            let delay = |has_spare: bool| has_spare.then_some(SPECULATION_DELAY);
            if let Some((_, Some(response))) = retry.next_response(delay).await {
                return Some(response);
            }
            retry.contact(1);
        }
        None
    }

    /// Sends `request` directly or through a relay, and remembers the route if it works.
    async fn attempt(&self, request: &Request, is_relayed: bool) -> Option<Response> {
        let to = request.to;
        if !is_relayed {
            let response = self.send(to, request.clone()).await?;
            self.inner.relayed_peers.lock().remove(&to);
            return Some(response);
        }
        let relay = self.choose_relay(to)?;
        let request = Request { relay: Some(relay), ..request.clone() };
        let response = self.send(relay, request).await?;
        // A rejection may be the relay's own.
        if matches!(response, Response::Unreachable | Response::Rejected(_)) {
            return None;
        }
        self.inner.relayed_peers.lock().insert(to);
        Some(response)
    }

    fn choose_relay(&self, to: HostId) -> Option<HostId> {
        let state = self.inner.state.load_full();
        if state.is_fenced(&to) {
            return None;
        }
        let is_candidate = |host: &HostId| {
            *host != to && *host != self.inner.host_id && self.context.liveness.is_up(host)
        };
        let candidates: Vec<HostId> = state.members.hosts().filter(is_candidate).collect();
        let index = self.context.random.below(candidates.len().max(1) as u64);
        candidates.get(index as usize).copied()
    }

    async fn send(&self, next_hop: HostId, request: Request) -> Option<Response> {
        let to = self.inner.address_of(&next_hop)?;
        let result = self.context.transport.call(to, request).await;
        if let Err(error) = &result {
            tracing::debug!(peer = %to.address, %error, "metadata request failed");
        }
        result.ok()
    }
}

/// Passes on a request that names this member as its relay, and returns the response.
pub(super) async fn forward(inner: &Inner, request: Request) -> Option<Response> {
    let proposer = Proposer::new(inner).ok()?;
    if !can_relay(&request.body) {
        return None;
    }
    let response = proposer.send(request.to, request);
    proposer.context.runtime.timeout(FORWARD_TIMEOUT, response).await?
}
