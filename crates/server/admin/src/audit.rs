//! Audit records of admin commands.

use std::net::SocketAddr;
use std::sync::Arc;

use helenus_auth::audit::{AuditEvent, AuditLog, Outcome};
use helenus_node::Node;
use helenus_node::managed::ManagedServices;
use helenus_request::error::ErrorKind;
use helenus_request::identity::Identity;
use serde_json::Value;

use crate::access::Access;
use crate::command::{AnyCommand, run_command};
use crate::commands::settings::ReloadConfig;
use crate::error::{AdminError, Result};

/// The sender of a command.
pub(crate) struct Caller {
    pub(crate) identity: Identity,
    pub(crate) address: Option<SocketAddr>,
}

impl Caller {
    /// A client of the admin socket.
    pub(crate) const LOCAL: Caller = Caller { identity: Identity::Internal, address: None };
}

/// Executes an authorized command and records its outcome.
pub(crate) async fn run_audited(
    node: &Arc<ManagedServices>,
    caller: &Caller,
    command: &dyn AnyCommand,
) -> Result<Value> {
    // A command that turns the audit log off is recorded, like one that turns it on.
    let earlier_log = node.query.audit.enabled();
    let result = run_command(node, command).await;
    let properties = command.properties();
    if properties.is_polled {
        return result;
    }
    let outcome = match (&result, properties.access == Access::Read) {
        (Ok(_), true) => Outcome::Succeeded,
        (Ok(_), false) => Outcome::Changed,
        (Err(_), true) | (Err(AdminError::Starting | AdminError::Reload(_)), _) => Outcome::Failed,
        (Err(AdminError::Cluster(error)), _) if *error.kind == ErrorKind::Invalid => {
            Outcome::Failed
        }
        (Err(_), false) => Outcome::Unknown,
    };
    let log = earlier_log.or(node.query.audit.enabled());
    record(log, caller, command, outcome, result.as_ref().err().map(ToString::to_string));
    result
}

/// Reloads the configuration as the node's user would through the admin socket. The result goes to
/// the log and the audit log.
pub async fn reload_config(node: &Node) {
    match run_audited(node.managed(), &Caller::LOCAL, &ReloadConfig).await {
        // The reload has logged these itself.
        Ok(_) | Err(AdminError::Reload(_)) => {}
        Err(error) => tracing::error!(%error, "cannot reload the configuration"),
    }
}

/// Records a command in the audit log, if that is enabled.
pub(crate) fn record(
    log: Option<&Arc<AuditLog>>,
    caller: &Caller,
    command: &dyn AnyCommand,
    outcome: Outcome,
    error: Option<String>,
) {
    let Some(log) = log else { return };
    let category = command.properties().category;
    let event = AuditEvent::new(category, command.to_request().describe(), outcome);
    // A peer has no role, but it has an address.
    let address = caller.address;
    log.record(AuditEvent { error, address, ..event.by(&caller.identity, address) });
}
