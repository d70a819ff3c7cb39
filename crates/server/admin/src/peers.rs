//! Runs an admin command on every member.
//!
//! The node that receives the command authorizes it, audits it and filters its result. Peers trust
//! that node, as replicas trust a coordinator.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::members::Member;
use helenus_cluster::state::ClusterState;
use helenus_internode::{BASE_LEVEL, Failure, RequestError, Rpc, Target, Verb};
use helenus_node::managed::ManagedServices;
use minicbor::{Decode, Encode};

use crate::command::{AnyCommand, Gather, Scope, run_command};
use crate::error::{AdminError, Result};
use crate::protocol::{NodeResult, Response, to_response};

/// Time allowed for a peer to respond, in addition to any sampling period.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// A request in the JSON admin protocol, forwarded to a peer.
#[derive(Encode, Decode)]
pub(crate) struct PeerRequest {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(crate) json: Vec<u8>,
}

impl Rpc for PeerRequest {
    const VERB: Verb = Verb::Admin;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = PeerResponse;
}

#[derive(Encode, Decode)]
pub(crate) struct PeerResponse {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(crate) json: Vec<u8>,
}

/// Returns the parts of the output of `command`, and the addresses of the members that failed.
/// Unless `is_cluster_wide` is set, there is only this node's part.
pub(crate) async fn gather<C: Gather>(
    node: &Arc<ManagedServices>,
    command: &C,
    is_cluster_wide: bool,
) -> Result<(Vec<C::Part>, Vec<String>)> {
    // With another scope, each member would gather in turn.
    const { assert!(matches!(C::SCOPE, Scope::Cluster(_))) };
    if !is_cluster_wide {
        return Ok((vec![command.part(node).await?], Vec::new()));
    }
    Ok(gather_within(node, command, command.sampling_period() + PEER_TIMEOUT).await)
}

/// Like [`gather`] for the whole cluster, with `timeout` for each peer.
pub(crate) async fn gather_within<C: Gather>(
    node: &Arc<ManagedServices>,
    command: &C,
    timeout: Duration,
) -> (Vec<C::Part>, Vec<String>) {
    let mut parts = Vec::new();
    let mut unreachable = Vec::new();
    for member in execute_on_members(node, command, timeout).await {
        match member.result.map(serde_json::from_value) {
            Some(Ok(part)) => parts.push(part),
            _ => unreachable.push(node_name(node, &member.address, member.port)),
        }
    }
    (parts, unreachable)
}

/// Returns a member's IP address, with its internode port if another member shares the address.
pub(crate) fn node_name(node: &ManagedServices, ip: &str, port: u16) -> String {
    let state = node.store.metadata.state();
    let addresses = state.members.active().map(|member| member.internode_address);
    let namesakes: Vec<_> = addresses.filter(|other| other.ip().to_string() == ip).collect();
    let address = namesakes.iter().find(|other| other.port() == port && namesakes.len() > 1);
    address.map_or_else(|| ip.to_owned(), ToString::to_string)
}

pub(crate) fn members_by_address(state: &ClusterState) -> Vec<&Member> {
    let mut members: Vec<&Member> = state.members.active().map(|member| &**member).collect();
    members.sort_by_key(|member| member.internode_address);
    members
}

pub(crate) async fn execute_on_members(
    node: &Arc<ManagedServices>,
    command: &dyn AnyCommand,
    timeout: Duration,
) -> Vec<NodeResult> {
    let state = node.store.metadata.state();
    let results = members_by_address(&state).into_iter().map(|member| async move {
        let response = if member.host_id != node.store.metadata.host_id() {
            let response = send_to_peer(node, member, command, timeout).await;
            response.unwrap_or_else(|error| to_response(Err(error)))
        } else if command.properties().changes_setting {
            to_response(run_command(node, command).await)
        } else {
            to_response(command.start_part(node).await)
        };
        let Response { result, error, .. } = response;
        NodeResult {
            address: member.internode_address.ip().to_string(),
            port: member.internode_address.port(),
            host_id: member.host_id.to_string(),
            result: error.is_none().then(|| result.unwrap_or_default()),
            error,
        }
    });
    join_all(results).await
}

async fn send_to_peer(
    node: &ManagedServices,
    member: &Member,
    command: &dyn AnyCommand,
    timeout: Duration,
) -> Result<Response> {
    if !node.membership.liveness.is_up(&member.host_id) {
        return Err(AdminError::PeerDown);
    }
    let internode = node.membership.internode().ok_or(AdminError::NoInternodePort)?;
    let deadline = internode.deadline(timeout);
    let request = PeerRequest { json: command.to_request().encode() };
    let target = Target { address: member.internode_address, host_id: Some(member.host_id) };
    match internode.call(&target, request, deadline, None).await {
        Ok(response) => {
            serde_json::from_slice(&response.json).map_err(AdminError::MalformedResponse)
        }
        Err(RequestError::Failed(failure)) if failure.code == Failure::MALFORMED => {
            Err(AdminError::PeerTooOld)
        }
        Err(error) => Err(error.into()),
    }
}
