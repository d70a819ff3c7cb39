//! Runs a read-only admin command on every member.
//!
//! The node that receives the command authorizes it, audits it and filters its result. Peers trust
//! that node, as replicas trust a coordinator.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::members::Member;
use helenus_internode::{BASE_LEVEL, Failure, Rpc, Target, Verb, VerbRegistry};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::failure;
use minicbor::{Decode, Encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::access::Access;
use super::error::{AdminError, Result};
use super::protocol::{Command, Request, Response, VERSION};
use super::service::to_json;
use super::{AdminService, parse_request, to_response};

/// Time allowed for a peer to respond, in addition to any sampling period.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// A request in the JSON admin protocol, forwarded to a peer.
#[derive(Encode, Decode)]
struct PeerRequest {
    #[cbor(n(0), with = "minicbor::bytes")]
    json: Vec<u8>,
}

impl Rpc for PeerRequest {
    const VERB: Verb = Verb::Admin;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = PeerResponse;
}

#[derive(Encode, Decode)]
struct PeerResponse {
    #[cbor(n(0), with = "minicbor::bytes")]
    json: Vec<u8>,
}

/// One member's outcome of a [`Command::AllNodes`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeResult {
    /// The member's internode IP address.
    pub address: String,
    /// The member's internode port.
    pub port: u16,
    /// The member's host id.
    pub host_id: String,
    /// The result, on success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Value>,
    /// The error message, on failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Command {
    /// Returns whether a peer may send this command.
    fn is_allowed_from_peer(&self) -> bool {
        self.access() == Access::Read
            && !matches!(self, Command::AllNodes { .. } | Command::WaitTask { .. })
    }
}

impl AdminService {
    /// Registers the handler for [`Verb::Admin`].
    pub(crate) fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        let service = Arc::downgrade(self);
        verbs.serve(move |request: PeerRequest, _, responder| {
            let command = parse_request(&request.json).map(|request| request.command);
            let command = command.ok().filter(Command::is_allowed_from_peer);
            let (Some(service), Some(command)) = (service.upgrade(), command) else {
                return Err(Failure::new(failure::MALFORMED, "unsupported admin command"));
            };
            responder.defer(async move {
                let response = to_response(service.execute_locally(command).await);
                Ok(PeerResponse { json: serde_json::to_vec(&response).unwrap_or_default() })
            })
        });
    }

    /// Returns this node's part of the result of `command`.
    fn execute_locally(self: &Arc<Self>, command: Command) -> BoxFuture<'_, Result<Value>> {
        Box::pin(async move {
            match command {
                Command::StatementStats { .. } => to_json(self.local_statements()),
                Command::TraceStatement { id } => to_json(self.request_trace(&id)),
                Command::Trace { id } => to_json(self.local_spans(&id)?),
                Command::TopPartitions(options) => to_json(self.local_partitions(&options).await?),
                command => self.execute(command).await,
            }
        })
    }

    /// Executes [`Command::AllNodes`].
    pub(super) async fn all_nodes(self: &Arc<Self>, inner: Command) -> Result<Vec<NodeResult>> {
        // The parts of a merged result have not been filtered for the caller.
        if !inner.is_allowed_from_peer() || inner.is_filtered_by_table() {
            return Err(AdminError::Invalid(
                "allnodes accepts only read-only commands that report on one node".to_owned(),
            ));
        }
        Ok(self.execute_on_members(&inner).await)
    }

    /// Returns the parts of the result of `command`, and the addresses of the members that failed.
    /// Unless `is_cluster_wide` is set, there is only this node's part.
    pub(super) async fn gather<T: DeserializeOwned>(
        self: &Arc<Self>,
        command: Command,
        is_cluster_wide: bool,
    ) -> Result<(Vec<T>, Vec<String>)> {
        let mut parts = Vec::new();
        let mut unreachable = Vec::new();
        if !is_cluster_wide {
            parts.push(serde_json::from_value(self.execute_locally(command).await?)?);
            return Ok((parts, unreachable));
        }
        for node in self.execute_on_members(&command).await {
            match node.result.map(serde_json::from_value) {
                Some(Ok(part)) => parts.push(part),
                _ => unreachable.push(self.node_name(&node.address, node.port)),
            }
        }
        Ok((parts, unreachable))
    }

    /// Returns a member's IP address, with its internode port if another member shares the address.
    pub(super) fn node_name(&self, ip: &str, port: u16) -> String {
        let state = self.store.metadata.state();
        let addresses = state.members.active().map(|member| member.internode_address);
        let namesakes: Vec<_> = addresses.filter(|other| other.ip().to_string() == ip).collect();
        let address = namesakes.iter().find(|other| other.port() == port && namesakes.len() > 1);
        address.map_or_else(|| ip.to_owned(), ToString::to_string)
    }

    async fn execute_on_members(self: &Arc<Self>, command: &Command) -> Vec<NodeResult> {
        let state = self.store.metadata.state();
        let mut members: Vec<&Member> = state.members.active().map(|member| &**member).collect();
        members.sort_by_key(|member| member.internode_address);
        let execute = |member| self.execute_on(member, command);
        join_all(members.into_iter().map(execute)).await
    }

    async fn execute_on(self: &Arc<Self>, member: &Member, command: &Command) -> NodeResult {
        let (result, error) = if member.host_id == self.store.metadata.host_id() {
            let response = to_response(self.execute_locally(command.clone()).await);
            (response.result, response.error)
        } else {
            match self.send_to_peer(member, command.clone()).await {
                Ok(response) => (response.result, response.error),
                Err(error) => (None, Some(error)),
            }
        };
        NodeResult {
            address: member.internode_address.ip().to_string(),
            port: member.internode_address.port(),
            host_id: member.host_id.to_string(),
            result: error.is_none().then(|| result.unwrap_or_default()),
            error,
        }
    }

    async fn send_to_peer(&self, member: &Member, command: Command) -> Result<Response, String> {
        let is_up = self.membership.liveness.is_up(&member.host_id);
        let internode = self.membership.internode().filter(|_| is_up).ok_or("the node is down")?;
        let period = match &command {
            Command::TopPartitions(options) => options.duration(),
            _ => None,
        };
        let deadline = internode.deadline(period.unwrap_or_default() + PEER_TIMEOUT);
        let json = serde_json::to_vec(&Request { version: VERSION, command });
        let request = PeerRequest { json: json.map_err(|error| error.to_string())? };
        let target = Target { address: member.internode_address, host_id: Some(member.host_id) };
        let response =
            internode.call(&target, request, deadline, None).await.map_err(|e| e.to_string())?;
        serde_json::from_slice(&response.json)
            .map_err(|error| format!("malformed response: {error}"))
    }
}
