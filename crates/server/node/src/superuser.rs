//! Creation of the first superuser.

use std::sync::Arc;
use std::time::Duration;

use helenus_auth::audit::{AuditEvent, Category, Outcome};
use helenus_auth::config::{AuthConfig, Authenticator};
use helenus_cluster::change::Change;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_config::format::show_secret_path;
use helenus_platform::backoff::Backoff;
use helenus_platform::disk::Disk;
use helenus_platform::runtime::Supervisor;
use helenus_query::Services;
use helenus_request::error::Error;

use crate::data_dir::open::{OpenError, read_password};

/// How long a start waits for the first superuser, which needs a Raft majority.
const SUPERUSER_WAIT: Duration = Duration::from_secs(15);

fn needs_superuser(auth: &AuthConfig, metadata: &Metadata) -> bool {
    auth.authenticator != Authenticator::None && metadata.roles().is_empty()
}

/// Returns the configured password if the first superuser must be created. Blocks on disk I/O.
pub(crate) fn first_password(
    auth: &AuthConfig,
    disk: &dyn Disk,
    metadata: &Metadata,
) -> Result<Option<String>, OpenError> {
    if !needs_superuser(auth, metadata) {
        return Ok(None);
    }
    match (&auth.superuser_password, &auth.superuser_password_file) {
        (Some(password), _) => Ok(Some(password.expose().to_owned())),
        (None, Some(path)) => read_password(disk, path).map(Some).map_err(|source| {
            OpenError::SuperuserPasswordFile { path: show_secret_path(path), cause: source }
        }),
        (None, None) => Err(OpenError::NoSuperuserPassword),
    }
}

/// Starts a task that creates the first superuser, retrying until it exists or the node stops.
pub(crate) fn create(services: &Arc<Services>, tasks: &Supervisor, password: String) {
    let services = services.clone();
    let supervisor = tasks.clone();
    tasks.spawn("first superuser", async move {
        let Ok(hash) = services.hash_pool.hash(&password).await else { return };
        let name = &services.auth.superuser_name;
        let attempt = || async {
            let mut is_created = false;
            let plan = |state: &ClusterState| {
                // Another node may have been first, and its password must stay.
                is_created = !state.roles.iter().any(|role| role.options.superuser);
                let changes = is_created.then(|| state.roles.plan_superuser(name, &hash));
                Ok::<_, Error>(changes.into_iter().flatten().map(Change::Role).collect())
            };
            services.metadata.change(plan).await?;
            Ok::<_, Error>(is_created)
        };
        let created =
            Backoff::default().retry(&**supervisor.runtime(), attempt, |error, retry_in| {
                tracing::warn!(?retry_in, %error, "cannot create the first superuser, retrying");
            });
        if let Ok(true) = supervisor.unless_stopped(created).await {
            record_creation(&services);
        }
    });
}

fn record_creation(services: &Services) {
    let role = &services.auth.superuser_name;
    tracing::info!(role, "created the first superuser");
    if let Some(audit) = services.audit.enabled() {
        let operation = format!("create first superuser {role}");
        audit.record(AuditEvent::new(Category::Role, operation, Outcome::Changed));
    }
}

/// Waits a bounded time until the cluster has a role, if it needs one.
pub(crate) async fn await_roles(services: &Services, tasks: &Supervisor) {
    let has_roles = || !needs_superuser(&services.auth, services.replica.metadata());
    let created = services.metadata.signal().wait_until(has_roles);
    if tasks.wait(created, Some(SUPERUSER_WAIT)).await.is_ok() && !has_roles() {
        tracing::warn!("the cluster has no roles yet, so no client can log in");
    }
}

/// Creates the first superuser of a cluster that this node has joined, if it needs one.
#[cfg(feature = "server")]
pub(crate) async fn ensure(
    services: &Arc<Services>,
    tasks: &Supervisor,
    disk: &dyn Disk,
) -> Result<(), OpenError> {
    let auth = &services.auth;
    let metadata = services.replica.metadata();
    let has_password = auth.superuser_password.is_some() || auth.superuser_password_file.is_some();
    // A peer may be creating the superuser, or this node may not have applied that change yet.
    if !has_password && metadata.state().members.active().count() > 1 {
        await_roles(services, tasks).await;
    }
    if let Some(password) = first_password(auth, disk, metadata)? {
        create(services, tasks, password);
    }
    Ok(())
}
