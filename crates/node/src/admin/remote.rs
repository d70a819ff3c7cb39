//! Remote administration: admin requests that arrive as native protocol queries.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns, ErrorBody, ResponseWriter, Values};
use helenus_auth::audit::Outcome;
use helenus_auth::config::Authenticator;
use helenus_auth::{Permission, Resource};
use helenus_common::error::{Error, ErrorKind, Result};
use helenus_common::identity::Identity;
use helenus_platform::channel::bounded;
use helenus_query::{Authorizer, Services};
use helenus_transport::{ConnectionContext, DeferredResponse, HandlerOutcome, overloaded_error};

use super::access::Access;
use super::audit::Caller;
use super::error::AdminError;
use super::protocol::{Command, REQUEST_BYTES_MAX};
use super::visibility::visible_result;
use super::{AdminService, COMMANDS_MAX, parse_request, to_response};

/// Serves the admin requests of a node's client connections.
pub(crate) struct RemoteAdmin {
    /// Weak, so that a lingering connection does not keep the data directory locked.
    service: Weak<AdminService>,
    /// Counted apart from the admin socket's commands, which remote clients must not starve.
    in_flight: Arc<AtomicUsize>,
}

/// Counts toward `COMMANDS_MAX` until dropped.
struct Slot(Arc<AtomicUsize>);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl RemoteAdmin {
    pub(crate) fn new(service: &Arc<AdminService>) -> RemoteAdmin {
        RemoteAdmin { service: Arc::downgrade(service), in_flight: Arc::default() }
    }

    /// Authorizes and starts the request in `values`.
    ///
    /// # Errors
    ///
    /// Fails if the request is malformed or denied, or too many commands are running.
    pub(crate) fn start(
        &self,
        services: &Arc<Services>,
        connection: &ConnectionContext<'_>,
        values: &Values<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Result<HandlerOutcome> {
        let stopping = || Error::overloaded(AdminError::Stopping.to_string());
        let service = self.service.upgrade().ok_or_else(stopping)?;
        let command = parse_command(values)?;
        let client = connection.client;
        let caller = Caller { identity: client.identity.clone(), address: Some(client.address) };

        service.authorize(services, &caller.identity, &command).inspect_err(|error| {
            let outcome = if *error.kind == ErrorKind::Unauthorized {
                Outcome::Denied
            } else {
                Outcome::Failed
            };
            service.record(&caller, &command, outcome, Some(error.to_string()));
        })?;

        let running = self.in_flight.fetch_add(1, Ordering::SeqCst);
        let slot = Slot(self.in_flight.clone());
        if running >= COMMANDS_MAX {
            let message = format!("too many concurrent admin commands (limit {COMMANDS_MAX})");
            return Err(Error::overloaded(message));
        }
        // A disconnect drops the response's future, but must not abandon a command halfway.
        let (sender, mut receiver) = bounded(1);
        let runtime = service.tracker.runtime().clone();
        let services = services.clone();
        let execution = async move {
            let outcome = service.execute_for(&caller, command.clone()).await;
            let outcome = outcome
                .and_then(|result| visible_result(&services, &caller.identity, &command, result));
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

fn parse_command(values: &Values<'_>) -> Result<Command> {
    let request = values.iter().next().and_then(|(_, value)| value.bytes());
    match request.filter(|request| values.len() == 1 && request.len() <= REQUEST_BYTES_MAX) {
        Some(request) => Ok(parse_request(request).map_err(Error::invalid)?.command),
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

/// Returns whether only a superuser may see or cancel a task of this kind.
pub(super) fn is_backup_task(kind: &str) -> bool {
    kind.starts_with("backup") || kind.starts_with("restore")
}

impl AdminService {
    /// Checks that a remote client may run `command`.
    fn authorize(&self, services: &Services, identity: &Identity, command: &Command) -> Result<()> {
        let state = services.metadata.state();
        let authorizer = Authorizer::new(services, &state.roles, identity)?;
        let authenticator = services.auth.authenticator;
        let check = |access| match access {
            Access::SocketOnly => Err(Error::unauthorized(
                "this command is only available on the node's host; run it there with --data-dir",
            )),
            Access::Read if authenticator != Authenticator::Password => Ok(()),
            Access::Read if command.reads_own_trace(identity) => Ok(()),
            Access::Read if authorizer.has(Permission::Describe, &Resource::AllMbeans) => Ok(()),
            Access::Read => authorizer.require(Permission::Select, &Resource::AllMbeans),
            Access::Execute | Access::Superuser if *identity == Identity::Anonymous => {
                let remedy = match authenticator {
                    Authenticator::None => "set auth.authenticator = \"password\" and log in",
                    Authenticator::Transitional | Authenticator::Password => {
                        "log in with a valid --username and password"
                    }
                };
                Err(Error::unauthorized(format!(
                    "anonymous remote clients may only run read-only commands; {remedy}, or run \
                     the command on the node's host with --data-dir"
                )))
            }
            Access::Execute => authorizer.require(Permission::Execute, &Resource::AllMbeans),
            Access::Superuser => {
                authorizer.require_superuser("Only superusers can run this admin command")
            }
        };
        check(command.access())?;
        if let Command::WaitTask { id, .. } | Command::CancelTask { id } = *command {
            // An unknown task is rejected here, because a backup could take its id after the check.
            let unknown = || Error::invalid(AdminError::UnknownTask(id).to_string());
            if is_backup_task(&self.task_registry.get(id).ok_or_else(unknown)?.kind) {
                check(Access::Superuser)?;
            }
        }
        Ok(())
    }
}
