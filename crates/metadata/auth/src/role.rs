//! Roles, and the immutable snapshot of all roles at one metadata epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use helenus_platform::cpu_shares::LEVELS_MAX;
use helenus_request::identity::RoleId;

use crate::{
    LevelSources, PermissionSet, Privileges, Resource, RoleChange, RoleOptions, ServiceLevels,
};

/// Maximum number of roles in a cluster.
pub const ROLES_MAX: usize = 10_000;
/// Maximum length of a role name, in bytes.
pub const ROLE_NAME_BYTES_MAX: usize = 256;
/// Maximum length of a certificate identity or a resource name, in bytes.
pub(crate) const TEXT_BYTES_MAX: usize = 2048;

/// A [`RoleChange`] does not apply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RoleError {
    #[error("{0} doesn't exist")]
    UnknownRole(String),
    #[error("role {name} cannot have id {id}, which conflicts with an existing role")]
    IdConflict { name: String, id: u64 },
    #[error("the cluster has the maximum of {ROLES_MAX} roles: drop unused roles first")]
    TooManyRoles,
    #[error("Service level {0} doesn't exist; LIST ALL SERVICE LEVELS shows those that do")]
    UnknownServiceLevel(String),
    #[error("a cluster can have {} service levels: drop an unused one first", LEVELS_MAX - 1)]
    TooManyServiceLevels,
    #[error("service level {0} has invalid shares, or the id of another level")]
    InvalidServiceLevel(String),
    #[error("{subject} has {bytes} bytes, but must have between 1 and {max}")]
    InvalidLength { subject: &'static str, bytes: usize, max: usize },
}

/// A user or a group. `Debug` omits the password hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// The id, which is never reused.
    pub id: RoleId,
    /// The case-sensitive name.
    pub name: Arc<str>,
    /// The attributes that `ALTER ROLE` changes.
    pub options: RoleOptions,
    /// The roles that are granted directly to this role.
    pub member_of: BTreeSet<String>,
    /// The permissions that are granted directly to this role. No set is empty.
    pub grants: BTreeMap<Resource, PermissionSet>,
}

/// An immutable snapshot of all roles.
#[derive(Debug, Default)]
pub struct Roles {
    by_name: BTreeMap<Arc<str>, Arc<Role>>,
    /// Derived from `by_name`. Privileges are resolved on first use.
    by_id: BTreeMap<u64, (Arc<Role>, OnceLock<Box<Privileges>>)>,
    /// The role name of each certificate identity.
    identities: BTreeMap<String, String>,
    /// The highest id that was ever assigned.
    last_id: u64,
    service_levels: ServiceLevels,
}

impl Roles {
    /// Looks up a role by name.
    pub fn get(&self, name: &str) -> Option<&Arc<Role>> {
        self.by_name.get(name)
    }

    /// Looks up a role by id.
    pub fn by_id(&self, id: RoleId) -> Option<&Arc<Role>> {
        self.by_id.get(&id.0).map(|(role, _)| role)
    }

    /// Iterates over the roles, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Role>> {
        self.by_name.values()
    }

    /// Returns whether there are no roles.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the role to which `ADD IDENTITY` has mapped a certificate identity.
    pub fn role_of_certificate(&self, identity: &str) -> Option<&Arc<Role>> {
        self.get(self.identities.get(identity)?)
    }

    /// Iterates over the certificate identities and the names of their roles.
    pub fn identities(&self) -> impl Iterator<Item = (&str, &str)> {
        self.identities.iter().map(|(identity, role)| (identity.as_str(), role.as_str()))
    }

    /// Returns a role's effective privileges, or `None` if it has been dropped.
    #[inline]
    pub fn privileges(&self, id: RoleId) -> Option<&Privileges> {
        let (role, privileges) = self.by_id.get(&id.0)?;
        Some(privileges.get_or_init(|| Box::new(Privileges::new(role, self.inherited(role)))))
    }

    /// Returns `role` and all roles granted to it, directly or indirectly, ordered by name.
    pub fn inherited<'a>(&'a self, role: &'a Arc<Role>) -> Vec<&'a Arc<Role>> {
        let mut visited = BTreeMap::new();
        let mut pending = vec![role];
        while let Some(role) = pending.pop() {
            if visited.insert(&role.name, role).is_none() {
                pending.extend(role.member_of.iter().filter_map(|name| self.get(name)));
            }
        }
        visited.into_values().collect()
    }

    /// Returns the service levels and their attachments.
    pub fn service_levels(&self) -> &ServiceLevels {
        &self.service_levels
    }

    /// Merges the service levels of `role` and of the roles granted to it, if they have any.
    pub fn level_sources(&self, role: &Arc<Role>) -> Option<LevelSources<'_>> {
        let roles = std::iter::once(role).chain(self.inherited(role));
        self.service_levels.merge(roles.map(|role| &*role.name))
    }

    /// Returns the id to assign to the next role.
    pub fn next_id(&self) -> RoleId {
        RoleId(self.last_id.saturating_add(1))
    }

    /// Plans a superuser that can log in with the given password hash. An existing role of that
    /// name keeps its id, memberships and grants.
    pub fn plan_superuser(&self, name: &str, hash: impl Into<String>) -> Vec<RoleChange> {
        let id = self.get(name).map_or(self.next_id(), |role| role.id);
        let password_hash = Some(hash.into());
        let options =
            RoleOptions { superuser: true, login: true, password_hash, datacenters: None };
        vec![RoleChange::Put { id, name: name.to_owned(), options }]
    }

    /// Returns the snapshot that results from applying `changes` in order.
    ///
    /// # Errors
    ///
    /// Fails if a change refers to a missing role or exceeds a limit.
    pub fn apply<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a RoleChange>,
    ) -> Result<Roles, RoleError> {
        let mut next = self.unindexed();
        changes.into_iter().try_for_each(|change| next.apply_change(change))?;
        next.index();
        // Two roles with one id would share their privileges.
        let is_shadowed = |role: &&Arc<Role>| {
            next.by_id(role.id).is_none_or(|indexed| !Arc::ptr_eq(indexed, role))
        };
        if let Some(role) = next.iter().find(is_shadowed) {
            return Err(RoleError::IdConflict { name: role.name.to_string(), id: role.id.0 });
        }
        Ok(next)
    }

    /// Returns the snapshot without the grants on the resources for which `is_dropped` holds.
    #[must_use]
    pub fn without_grants(&self, is_dropped: impl Fn(&Resource) -> bool) -> Roles {
        let mut next = self.unindexed();
        for role in next.by_name.values_mut().filter(|role| role.grants.keys().any(&is_dropped)) {
            Arc::make_mut(role).grants.retain(|resource, _| !is_dropped(resource));
        }
        next.index();
        next
    }

    /// Returns the changes that rebuild this snapshot from an empty one.
    pub fn as_changes(&self) -> Vec<RoleChange> {
        let mut changes = Vec::new();
        if self.last_id > 0 {
            changes.push(RoleChange::ReserveIds { last: RoleId(self.last_id) });
        }
        changes.extend(self.iter().map(|role| RoleChange::Put {
            id: role.id,
            name: role.name.to_string(),
            options: role.options.clone(),
        }));
        for role in self.iter() {
            changes.extend(role.member_of.iter().map(|granted| RoleChange::SetMembership {
                role: granted.clone(),
                member: role.name.to_string(),
                is_member: true,
            }));
            changes.extend(role.grants.iter().map(|(resource, &permissions)| {
                let role = role.name.to_string();
                let resource = resource.clone();
                RoleChange::SetPermissions { role, resource, permissions }
            }));
        }
        changes.extend(self.identities.iter().map(|(identity, role)| RoleChange::SetIdentity {
            identity: identity.clone(),
            role: Some(role.clone()),
        }));
        changes.extend(self.service_levels.as_changes());
        changes
    }

    fn unindexed(&self) -> Roles {
        Roles {
            by_name: self.by_name.clone(),
            by_id: BTreeMap::new(),
            identities: self.identities.clone(),
            last_id: self.last_id,
            service_levels: self.service_levels.clone(),
        }
    }

    fn index(&mut self) {
        let entry = |role: &Arc<Role>| (role.id.0, (Arc::clone(role), OnceLock::new()));
        self.by_id = self.by_name.values().map(entry).collect();
    }

    fn apply_change(&mut self, change: &RoleChange) -> Result<(), RoleError> {
        match change {
            RoleChange::Put { id, name, options } => self.put(*id, name, options.clone())?,
            RoleChange::Drop { name } => self.remove(name),
            RoleChange::SetMembership { role, member, is_member: true } => {
                self.check_exists(role)?;
                self.role_mut(member)?.member_of.insert(role.clone());
            }
            RoleChange::SetMembership { role, member, is_member: false } => {
                self.role_mut(member)?.member_of.remove(role);
            }
            RoleChange::SetPermissions { role, resource, permissions } => {
                check_length("the resource name", &resource.name(), TEXT_BYTES_MAX)?;
                let grants = &mut self.role_mut(role)?.grants;
                if permissions.is_empty() {
                    grants.remove(resource);
                } else {
                    grants.insert(resource.clone(), *permissions);
                };
            }
            RoleChange::SetIdentity { identity, role: Some(role) } => {
                check_length("the identity", identity, TEXT_BYTES_MAX)?;
                self.check_exists(role)?;
                self.identities.insert(identity.clone(), role.clone());
            }
            RoleChange::SetIdentity { identity, role: None } => {
                self.identities.remove(identity);
            }
            RoleChange::ReserveIds { last } => self.last_id = self.last_id.max(last.0),
            RoleChange::PutServiceLevel { level } => self.service_levels.put(level)?,
            RoleChange::DropServiceLevel { name } => self.service_levels.remove(name),
            RoleChange::SetServiceLevel { role, level: Some(level) } => {
                self.check_exists(role)?;
                self.service_levels.attach(role, level)?;
            }
            RoleChange::SetServiceLevel { role, level: None } => self.service_levels.detach(role),
        }
        Ok(())
    }

    fn put(&mut self, id: RoleId, name: &str, options: RoleOptions) -> Result<(), RoleError> {
        check_length("the role name", name, ROLE_NAME_BYTES_MAX)?;
        let (member_of, grants) = match self.get(name) {
            Some(old) if old.id == id => (old.member_of.clone(), old.grants.clone()),
            Some(_) => return Err(RoleError::IdConflict { name: name.to_owned(), id: id.0 }),
            None if self.by_name.len() >= ROLES_MAX => return Err(RoleError::TooManyRoles),
            None => Default::default(),
        };
        let role = Role { id, name: Arc::from(name), options, member_of, grants };
        self.by_name.insert(Arc::clone(&role.name), Arc::new(role));
        self.last_id = self.last_id.max(id.0);
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        self.by_name.remove(name);
        self.service_levels.detach(name);
        self.identities.retain(|_, role| role != name);
        let resource = Resource::Role(name.to_owned());
        for role in self.by_name.values_mut() {
            if role.member_of.contains(name) || role.grants.contains_key(&resource) {
                let role = Arc::make_mut(role);
                role.member_of.remove(name);
                role.grants.remove(&resource);
            }
        }
    }

    fn check_exists(&self, name: &str) -> Result<(), RoleError> {
        self.get(name).map(drop).ok_or_else(|| RoleError::UnknownRole(name.to_owned()))
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, RoleError> {
        let role = self.by_name.get_mut(name);
        role.map(Arc::make_mut).ok_or_else(|| RoleError::UnknownRole(name.to_owned()))
    }
}

pub(crate) fn check_length(subject: &'static str, text: &str, max: usize) -> Result<(), RoleError> {
    if !(1..=max).contains(&text.len()) {
        return Err(RoleError::InvalidLength { subject, bytes: text.len(), max });
    }
    Ok(())
}
