//! Audit records of admin commands.

use std::net::SocketAddr;
use std::sync::Arc;

use helenus_auth::audit::{AuditEvent, Category, Outcome};
use helenus_backup::config::BackupUrl;
use helenus_common::error::ErrorKind;
use helenus_common::identity::Identity;
use serde_json::Value;

use super::AdminService;
use super::access::Access;
use super::error::{AdminError, Result};
use super::protocol::Command;

/// The sender of a command.
pub(super) struct Caller {
    pub(super) identity: Identity,
    pub(super) address: Option<SocketAddr>,
}

impl Caller {
    /// A client of the admin socket.
    pub(super) const LOCAL: Caller = Caller { identity: Identity::Internal, address: None };
}

impl AdminService {
    /// Executes an authorized command and records its outcome.
    pub(super) async fn execute_for(
        self: &Arc<Self>,
        caller: &Caller,
        command: Command,
    ) -> Result<Value> {
        let result = self.execute(command.clone()).await;
        // Probes and progress displays repeat these two indefinitely.
        if matches!(command, Command::Ready | Command::WaitTask { .. }) {
            return result;
        }
        let outcome = match (&result, command.access() == Access::Read) {
            (Ok(_), true) => Outcome::Succeeded,
            (Ok(_), false) => Outcome::Changed,
            (Err(_), true) | (Err(AdminError::Starting), _) => Outcome::Failed,
            (Err(AdminError::Cluster(error)), _) if *error.kind == ErrorKind::Invalid => {
                Outcome::Failed
            }
            (Err(_), false) => Outcome::Unknown,
        };
        self.record(caller, &command, outcome, result.as_ref().err().map(ToString::to_string));
        result
    }

    /// Records a command in the audit log, if that is enabled.
    pub(super) fn record(
        &self,
        caller: &Caller,
        command: &Command,
        outcome: Outcome,
        error: Option<String>,
    ) {
        if let Some(audit) = &self.audit {
            let category = match command {
                Command::ResetPassword { .. } => Category::Role,
                Command::Restore(options) if options.roles => Category::Role,
                _ => Category::Admin,
            };
            let event = AuditEvent::new(category, describe(command), outcome);
            audit.record(AuditEvent { error, ..event.by(&caller.identity, caller.address) });
        }
    }
}

/// Returns the name of `command` and its arguments as JSON, without secrets.
///
/// The name comes first, so that long arguments cannot push it out of a truncated record.
fn describe(command: &Command) -> String {
    let Ok(Value::Object(mut arguments)) = serde_json::to_value(command) else {
        return String::new();
    };
    let name = arguments.remove("command").unwrap_or_default();
    let name = name.as_str().unwrap_or_default();
    // Only an invalid URL can contain credentials.
    let is_invalid = |url: &Value| url.as_str().is_some_and(|url| BackupUrl::parse(url).is_err());
    for (key, value) in &mut arguments {
        let is_secret = match (key.as_str(), &*value) {
            ("url", url) => is_invalid(url),
            ("urls", Value::Array(urls)) => urls.iter().any(is_invalid),
            (key, _) => key == "password",
        };
        if is_secret {
            *value = "*******".into();
        }
    }
    if arguments.is_empty() {
        name.to_owned()
    } else {
        format!("{name} {}", Value::Object(arguments))
    }
}
