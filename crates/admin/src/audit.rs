//! Audit records of admin commands.

use std::net::SocketAddr;
use std::sync::Arc;

use helenus_auth::audit::{AuditEvent, Outcome};
use helenus_common::error::ErrorKind;
use helenus_common::identity::Identity;
use helenus_node::managed::ManagedServices;
use serde_json::Value;

use crate::access::Access;
use crate::command::{AnyCommand, run_command};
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
    let result = run_command(node, command).await;
    let properties = command.properties();
    if properties.is_polled {
        return result;
    }
    let outcome = match (&result, properties.access == Access::Read) {
        (Ok(_), true) => Outcome::Succeeded,
        (Ok(_), false) => Outcome::Changed,
        (Err(_), true) | (Err(AdminError::Starting), _) => Outcome::Failed,
        (Err(AdminError::Cluster(error)), _) if *error.kind == ErrorKind::Invalid => {
            Outcome::Failed
        }
        (Err(_), false) => Outcome::Unknown,
    };
    record(node, caller, command, outcome, result.as_ref().err().map(ToString::to_string));
    result
}

/// Records a command in the audit log, if that is enabled.
pub(crate) fn record(
    node: &ManagedServices,
    caller: &Caller,
    command: &dyn AnyCommand,
    outcome: Outcome,
    error: Option<String>,
) {
    if let Some(audit) = &node.audit {
        let event = AuditEvent::new(command.category(), command.to_request().describe(), outcome);
        audit.record(AuditEvent { error, ..event.by(&caller.identity, caller.address) });
    }
}
