//! Keeps a restore from opening the data of a cluster that required a login.

use helenus_auth::config::Authenticator;
use helenus_cluster::state::ClusterState;

use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::restore_members;
use crate::source::RestoreSource;

/// Fails if a member of the cluster serves clients with a weaker authenticator than the source's
/// cluster required.
pub(super) fn check(
    context: &BackupContext,
    state: &ClusterState,
    source: &RestoreSource,
) -> Result<()> {
    // The snapshots of an undrop are this cluster's own, and those of an import are made up.
    if source.id.members.is_some() {
        return Ok(());
    }
    let required = source_authenticator(source)?;
    let mut weakest = context.authenticator;
    for member in restore_members::survivors(state) {
        if member.host_id != context.metadata.host_id() {
            weakest = weakest.min(state.authentication.required_of(&member.host_id));
        }
    }
    if weakest >= required {
        return Ok(());
    }
    Err(BackupError::Rejected(format!(
        "{} comes from a cluster with auth.authenticator = {required}, but this one has {weakest}, \
         so clients could read the rows without a login. Nothing was changed. Set that \
         authenticator on every node, or accept this with --allow-weaker-authentication",
        source.manifest.name
    )))
}

fn source_authenticator(source: &RestoreSource) -> Result<Authenticator> {
    let manifest = &source.manifest;
    let at_moment = source.log.as_ref().map(|log| log.state.authentication.required);
    let at_backup = match (&manifest.authenticator, &manifest.archive) {
        (Some(name), _) => {
            let weaker = [Authenticator::None, Authenticator::Transitional];
            let known = weaker.into_iter().find(|weaker| weaker.to_string() == *name);
            known.unwrap_or(Authenticator::Password)
        }
        (None, Some(base)) if !manifest.predates_level_4() => {
            base.state(&manifest.name)?.authentication.required
        }
        // An older backup does not say, but a cluster that requires a login has a role that can.
        (None, _) if manifest.roles()?.iter().any(|role| role.options.login) => {
            Authenticator::Password
        }
        (None, _) => Authenticator::None,
    };
    Ok(at_backup.max(at_moment.unwrap_or_default()))
}
