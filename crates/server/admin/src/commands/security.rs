//! Commands that reload certificates and recover a lost password.

use std::io::{self, IsTerminal};
use std::sync::Arc;

use clap::Args;
use helenus_auth::audit::Category;
use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_node::managed::ManagedServices;
use helenus_request::error::Error;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::Out;
use crate::command::{Command, Reply, Scope, run_blocking};
use crate::error::{AdminError, Result};

/// Reload the TLS certificate, key and CA files
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "New connections use the new files. If one is invalid, the node keeps \
    the previous certificates. It also checks the files every tls.reload_interval.\n\n\
    Examples:\n  helenus reloadssl")]
pub struct ReloadSsl;

impl Command for ReloadSsl {
    const NAME: &str = "reloadssl";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let services = node.clone();
        run_blocking(node, move |_| services.reload_tls().map_err(AdminError::Tls)).await?;
        Ok(Reply::Done(()))
    }
}

/// A password, which `Debug` omits.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl std::fmt::Debug for Password {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("*******")
    }
}

/// Set a new password for a superuser whose password is lost
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Run it on the host of any running node; it does not work with --host. \
    The password is read from a prompt, or from the first line of standard input.\n\n\
    Examples:\n  helenus resetpassword\n  helenus resetpassword admin < password.txt")]
pub struct ResetPassword {
    /// The role [default: auth.superuser_name]
    pub role: Option<String>,
    /// Create the role, or make it a superuser, if necessary
    #[arg(long)]
    #[serde(default)]
    pub create: bool,
    /// The new password.
    #[arg(skip)]
    pub password: Password,
}

impl Command for ResetPassword {
    const NAME: &str = "resetpassword";
    const ACCESS: Access = Access::SocketOnly;
    /// The role's name.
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
        node.query.random.fill(&mut salt);
        let hash =
            run_blocking(node, move |_| Ok(helenus_auth::password::hash(password, cost, salt)))
                .await?;
        let plan = |state: &ClusterState| -> Result<_, Error> {
            if !self.create && !state.roles.get(&role).is_some_and(|role| role.options.superuser) {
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

    fn print(&self, out: Out<'_>, role: Self::Output) -> io::Result<()> {
        writeln!(out, "Role {role} is a superuser and can log in with the new password")
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        if node.host.is_some() {
            return Err(CliError::usage(
                "resetpassword does not work with --host; run it on a node's host",
            ));
        }
        if node.uses_local_port() {
            return Err(CliError::usage("resetpassword needs the node's --data-dir"));
        }
        let read_error = CliError::ReadPassword;
        let password = if io::stdin().is_terminal() {
            let password = rpassword::prompt_password("New password: ").map_err(read_error)?;
            if rpassword::prompt_password("Repeat the password: ").map_err(read_error)? != password
            {
                return Err(CliError::usage("the passwords differ"));
            }
            password
        } else {
            let mut line = Vec::new();
            io::BufRead::read_until(&mut io::stdin().lock(), b'\n', &mut line)
                .map_err(read_error)?;
            let text = helenus_config::text::decode(&line).map_err(io::Error::other);
            text.map_err(read_error)?.trim_end_matches(['\r', '\n']).to_owned()
        };
        node.execute(ResetPassword { password: Password(password), ..self })
    }
}
