//! Merges the roles of a backup into the cluster's.
//!
//! The merge only adds roles, memberships, permissions, identities and service levels, so it cannot
//! lock out the operator who runs it.

use helenus_auth::{Resource, RoleChange, RoleId, Roles, ServiceLevel};
use helenus_cluster::state::ClusterState;

use crate::error::{BackupError, Result};

/// The roles of a backup.
#[derive(Default)]
pub(crate) struct BackedUpRoles {
    pub(crate) roles: Roles,
    /// Whether the backup is of this cluster, so that role ids are comparable.
    pub(crate) is_same_cluster: bool,
}

impl BackedUpRoles {
    /// Returns whether `name` now belongs to another role, which must not gain the backed-up
    /// privileges: any role with `CREATE` on `ALL ROLES` could have taken the name.
    fn is_name_taken(&self, name: &str, current: &Roles) -> bool {
        let (Some(source), Some(existing)) = (self.roles.get(name), current.get(name)) else {
            return false;
        };
        !(existing.options.superuser && source.options.superuser
            || self.is_same_cluster && existing.id == source.id)
    }

    /// Returns the changes that add the roles to `state`. Permissions on keyspaces and tables that
    /// do not exist are omitted.
    pub(crate) fn plan(&self, state: &ClusterState) -> Result<Vec<RoleChange>> {
        let current = &state.roles;
        let is_restored = |name: &str| !self.is_name_taken(name, current);
        let mut next_id = current.next_id().0;
        let levels = current.service_levels();
        let mut level_ids = levels.unused_ids();
        let mut changes = self.roles.as_changes();
        changes.retain_mut(|change| match change {
            RoleChange::Put { id, name, .. } if current.get(name).is_none() => {
                *id = RoleId(next_id);
                next_id = next_id.saturating_add(1);
                true
            }
            RoleChange::SetMembership { role, member, .. } => {
                is_restored(role) && is_restored(member)
            }
            RoleChange::SetPermissions { role, resource, permissions } => {
                let held = current.get(role).and_then(|role| role.grants.get(&*resource).copied());
                *permissions = permissions.union(held.unwrap_or_default());
                is_restored(role)
                    && match resource {
                        Resource::Role(name) => is_restored(name),
                        _ => state.has_resource(resource),
                    }
            }
            RoleChange::SetIdentity { identity, role } => {
                current.role_of_certificate(identity).is_none()
                    && role.as_deref().is_some_and(is_restored)
            }
            RoleChange::PutServiceLevel { level } if levels.get(&level.name).is_none() => {
                level.id = level_ids.next().unwrap_or(u8::MAX);
                true
            }
            RoleChange::SetServiceLevel { role, .. } => {
                is_restored(role) && levels.attached_to(role).is_none()
            }
            RoleChange::Put { .. }
            | RoleChange::PutServiceLevel { .. }
            | RoleChange::DropServiceLevel { .. }
            | RoleChange::Drop { .. }
            | RoleChange::ReserveIds { .. } => false,
        });
        let rejected =
            |reason| BackupError::Rejected(format!("cannot restore the roles: {reason}"));
        let merged = current.apply(&changes).map_err(|error| rejected(error.to_string()))?;
        for change in &changes {
            if let RoleChange::SetMembership { role, member, .. } = change
                && let Some(granted) = merged.get(role)
                && merged.inherited(granted).iter().any(|inherited| *inherited.name == **member)
            {
                let remedy =
                    format!("granting {role} to {member} forms a cycle; revoke or drop one");
                return Err(rejected(remedy));
            }
        }
        Ok(changes)
    }

    /// Returns a warning for each role and service level that will not be restored in full.
    pub(crate) fn warnings(&self, current: &Roles) -> Vec<String> {
        let warnings = self.roles.iter().filter_map(|role| {
            let name = &role.name;
            if self.is_name_taken(name, current) {
                return Some(format!(
                    "role {name} was not restored, because another role has that name; drop it and \
                     restore again"
                ));
            }
            (current.get(name)?.options != role.options)
                .then(|| format!("role {name} exists and keeps its current password and options"))
        });
        let level_warnings = self.roles.service_levels().iter().filter_map(|level| {
            let existing = current.service_levels().get(&level.name)?;
            (*existing != ServiceLevel { id: existing.id, ..level.clone() }).then(|| {
                format!("service level {} exists and keeps its current options", level.name)
            })
        });
        warnings.chain(level_warnings).collect()
    }
}
