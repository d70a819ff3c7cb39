//! Remote administration: admin requests that arrive as native protocol queries.

use std::sync::{Arc, Weak};

use async_lock::Semaphore;
use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ErrorBody, ResponseWriter, Values};
use helenus_auth::audit::Outcome;
use helenus_frontend::remote_admin::AdminHandler;
use helenus_internode::{Failure, VerbRegistry};
use helenus_node::Node;
use helenus_node::managed::ManagedServices;
use helenus_platform::channel::bounded;
use helenus_replica::failure;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_request::identity::Identity;
use helenus_transport::{ConnectionContext, DeferredResponse, HandlerOutcome, overloaded_error};
use serde_json::Value;

use crate::access::RemoteClient;
use crate::audit::{Caller, record, run_audited};
use crate::command::AnyCommand;
use crate::error::AdminError;
use crate::peers::{PeerRequest, PeerResponse};
use crate::protocol::{REQUEST_BYTES_MAX, to_response};
use crate::registry::parse_request;
use crate::socket::COMMANDS_MAX;

/// Serves the admin requests of a node's client connections.
struct RemoteAdmin {
    /// Weak, so that a lingering connection does not keep the data directory locked.
    node: Weak<ManagedServices>,
    /// Counted apart from the admin socket's commands, which remote clients must not starve.
    slots: Arc<Semaphore>,
}

/// Makes `node` accept admin commands on its native protocol port and from its peers. Call it once,
/// as soon as the node is open.
pub fn serve_remote(node: &Node) {
    let slots = Arc::new(Semaphore::new(COMMANDS_MAX));
    let admin = RemoteAdmin { node: Arc::downgrade(node.managed()), slots };
    node.request_handler().set_admin_handler(Box::new(admin));
    if let Some(verbs) = node.managed().verbs() {
        register_verbs(node.managed(), verbs);
    }
}

impl AdminHandler for RemoteAdmin {
    fn start(
        &self,
        connection: &ConnectionContext<'_>,
        values: &Values<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Result<HandlerOutcome> {
        let stopping = || Error::overloaded(AdminError::Stopping.to_string());
        let node = self.node.upgrade().ok_or_else(stopping)?;
        let command = parse_command(values)?;
        let client = connection.client;
        let caller = Caller { identity: client.identity.clone(), address: Some(client.address) };

        if let Err(error) = authorize(&node, &caller.identity, &*command) {
            let outcome = if *error.kind == ErrorKind::Unauthorized {
                Outcome::Denied
            } else {
                Outcome::Failed
            };
            record(
                node.query.audit.enabled(),
                &caller,
                &*command,
                outcome,
                Some(error.to_string()),
            );
            return Err(error);
        }

        let Some(slot) = self.slots.try_acquire_arc() else {
            return Err(Error::overloaded(AdminError::TooManyCommands(COMMANDS_MAX).to_string()));
        };
        // A disconnect drops the response's future, but must not abandon a command halfway.
        let (sender, mut receiver) = bounded(1);
        let runtime = node.supervisor.runtime().clone();
        let execution = async move {
            let outcome = run_audited(&node, &caller, &*command).await;
            let outcome = outcome
                .and_then(|result| visible_result(&node, &caller.identity, &*command, result));
            drop(slot);
            drop(sender.try_send(serde_json::to_vec(&to_response(outcome)).unwrap_or_default()));
        };
        runtime.spawn_isolated("admin-command", Box::pin(execution));

        let mut response = out.detach();
        let mut reservation = connection.memory.map(|memory| memory.reserve());
        Ok(HandlerOutcome::Pending(Box::pin(async move {
            let json = receiver.recv().await;
            response.with_writer(|out| match json {
                Some(json) if reservation.as_mut().is_none_or(|held| held.try_grow(json.len())) => {
                    write_response(out, &json);
                }
                Some(_) => out.error(&overloaded_error()),
                None => out.error(&ErrorBody::server("the command failed; check the node's log")),
            });
            DeferredResponse { reservation, ..DeferredResponse::new(response, None) }
        })))
    }
}

fn parse_command(values: &Values<'_>) -> Result<Box<dyn AnyCommand>> {
    let request = values.iter().next().and_then(|(_, value)| value.bytes());
    match request.filter(|request| values.len() == 1 && request.len() <= REQUEST_BYTES_MAX) {
        Some(request) => parse_request(request).map_err(|error| Error::invalid(error.to_string())),
        None => Err(Error::invalid(format!(
            "an admin request must be one value of at most {REQUEST_BYTES_MAX} bytes"
        ))),
    }
}

fn write_response(out: &mut ResponseWriter<'_>, json: &[u8]) {
    let column = ColumnSpec {
        keyspace: "system".to_owned(),
        table: "admin".to_owned(),
        name: "response".to_owned(),
        ty: CqlType::Text,
    };
    out.begin_rows(&EncodedColumns::new(&[column], out.version()), false, None);
    out.cell(Some(json));
    out.end_row();
    out.finish_rows(None);
}

fn authorize(node: &ManagedServices, identity: &Identity, command: &dyn AnyCommand) -> Result<()> {
    let state = node.store.metadata.state();
    command.check_access(node, &RemoteClient::new(&node.query, &state, identity)?)
}

/// Returns the part of `result` that `identity` may see.
fn visible_result(
    node: &ManagedServices,
    identity: &Identity,
    command: &dyn AnyCommand,
    result: Value,
) -> crate::error::Result<Value> {
    // Checked first, because the command may have changed the caller's own role.
    if !command.properties().is_filtered {
        return Ok(result);
    }
    let state = node.store.metadata.state();
    let client = RemoteClient::new(&node.query, &state, identity)?;
    if client.is_superuser() {
        return Ok(result);
    }
    command.filter(&client, result)
}

/// Registers the handler for [`Verb::Admin`](helenus_internode::Verb::Admin).
fn register_verbs(node: &Arc<ManagedServices>, verbs: &VerbRegistry) {
    let node = Arc::downgrade(node);
    verbs.serve(move |request: PeerRequest, sender, responder| {
        let command = parse_request(&request.json);
        let command = command.ok().filter(|command| command.properties().is_allowed_from_peer);
        let (Some(node), Some(command)) = (node.upgrade(), command) else {
            return Err(Failure::new(failure::MALFORMED, "unsupported admin command"));
        };
        let caller = Caller { identity: Identity::Internal, address: Some(sender.peer.address) };
        responder.defer(async move {
            let outcome = if command.properties().changes_setting {
                run_audited(&node, &caller, &*command).await
            } else {
                command.start_part(&node).await
            };
            let response = to_response(outcome);
            Ok(PeerResponse { json: serde_json::to_vec(&response).unwrap_or_default() })
        })
    });
}
