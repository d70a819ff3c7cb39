//! Commands that reload certificates and recover a lost password.

use std::sync::Arc;

use helenus_auth::audit::Category;
use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_node::managed::ManagedServices;
use helenus_request::error::Error;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register, run_blocking};
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] =
    &[register::<ReloadSsl>(), register::<ResetPassword>()];

/// Reloads the TLS certificate, key and CA files.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReloadSsl;

impl Command for ReloadSsl {
    const NAME: &str = "reloadssl";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let services = node.clone();
        run_blocking(node, move |_| services.reload_tls().map_err(AdminError::Tls)).await?;
        Ok(Reply::Done(()))
    }
}

/// A password, which `Debug` omits.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl std::fmt::Debug for Password {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("*******")
    }
}

/// Lets a superuser log in with a new password, and returns its name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ResetPassword {
    /// The role. Defaults to `auth.superuser_name`.
    pub role: Option<String>,
    /// Creates the role or makes it a superuser, if necessary.
    #[serde(default)]
    pub create: bool,
    /// The new password.
    pub password: Password,
}

impl Command for ResetPassword {
    const NAME: &str = "resetpassword";
    const ACCESS: Access = Access::SocketOnly;
    type Output = String;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let password = self.password.0.clone();
        // SASL PLAIN cannot carry such a password.
        if password.is_empty() || password.contains('\0') {
            return Err(Error::invalid("the password must not be empty or contain NUL").into());
        }
        let role = self.role.clone().unwrap_or_else(|| node.config.auth.superuser_name.clone());
        let cost = node.config.auth.bcrypt_cost;
        let mut salt = [0; 16];
        node.random.fill(&mut salt);
        let hash =
            run_blocking(node, move |_| Ok(helenus_auth::password::hash(password, cost, salt)))
                .await?;
        let plan = |state: &ClusterState| -> Result<_, Error> {
            if !self.create && !state.roles.get(&role).is_some_and(|role| role.superuser) {
                return Err(Error::invalid(format!(
                    "there is no superuser named {role}; check the name, or add --create to make it one"
                )));
            }
            let changes = state.roles.plan_superuser(&role, &hash);
            state.roles.apply(&changes).map_err(|error| Error::invalid(error.to_string()))?;
            Ok(changes.into_iter().map(Change::Role).collect())
        };
        node.store.metadata.change(plan).await?;
        tracing::warn!(role, "password reset by operator");
        Ok(Reply::Done(role))
    }

    fn audit_category(&self) -> Category {
        Category::Role
    }
}
