//! Recovery of a lost password.

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_common::error::Error;

use super::AdminService;
use super::error::Result;
use super::protocol::Password;

impl AdminService {
    /// Lets the superuser `role` log in with `password`, and returns its name. With `create`, the
    /// role need not exist or be a superuser yet.
    pub(super) async fn reset_password(
        &self,
        role: Option<String>,
        create: bool,
        Password(password): Password,
    ) -> Result<String> {
        // SASL PLAIN cannot carry such a password.
        if password.is_empty() || password.contains('\0') {
            return Err(Error::invalid("the password must not be empty or contain NUL").into());
        }
        let role = role.unwrap_or_else(|| self.config.auth.superuser_name.clone());
        let cost = self.config.auth.bcrypt_cost;
        let mut salt = [0; 16];
        self.random.fill(&mut salt);
        let hash = self
            .run_blocking(move |_| Ok(helenus_auth::password::hash(password, cost, salt)))
            .await?;
        let plan = |state: &ClusterState| -> Result<_, Error> {
            if !create && !state.roles.get(&role).is_some_and(|role| role.superuser) {
                return Err(Error::invalid(format!(
                    "there is no superuser named {role}; check the name, or add --create to make it one"
                )));
            }
            let changes = state.roles.plan_superuser(&role, &hash);
            state.roles.apply(&changes).map_err(|error| Error::invalid(error.to_string()))?;
            Ok(changes.into_iter().map(Change::Role).collect())
        };
        self.store.metadata.change(plan).await?;
        tracing::warn!(role, "password reset by operator");
        Ok(role)
    }
}
