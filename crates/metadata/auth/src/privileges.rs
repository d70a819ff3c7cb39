//! The effective privileges of a role, with inheritance resolved.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::{PermissionSet, Resource, Role};

/// Never iterated, and keyed by the names of existing schema objects, so a fixed seed is safe.
type NameMap<V> = HashMap<String, V, foldhash::fast::FixedState>;

/// The effective permissions of a role: its own grants and those that it inherits.
#[derive(Debug)]
pub struct Privileges {
    role: Arc<Role>,
    is_superuser: bool,
    role_names: BTreeSet<Arc<str>>,
    all_keyspaces: PermissionSet,
    keyspaces: NameMap<KeyspaceGrants>,
    /// The grants on roles, functions and MBeans.
    other_grants: BTreeMap<Resource, PermissionSet>,
}

#[derive(Debug, Default)]
struct KeyspaceGrants {
    keyspace: PermissionSet,
    all_tables: PermissionSet,
    tables: NameMap<PermissionSet>,
}

impl Privileges {
    /// `inherited` includes `role`.
    pub(crate) fn new(role: &Arc<Role>, inherited: Vec<&Arc<Role>>) -> Privileges {
        let mut privileges = Privileges {
            role: Arc::clone(role),
            is_superuser: inherited.iter().any(|role| role.options.superuser),
            role_names: inherited.iter().map(|role| Arc::clone(&role.name)).collect(),
            all_keyspaces: PermissionSet::EMPTY,
            keyspaces: NameMap::default(),
            other_grants: BTreeMap::new(),
        };
        if !privileges.is_superuser {
            for (resource, permissions) in inherited.iter().flat_map(|role| &role.grants) {
                let granted = privileges.granted_mut(resource);
                *granted = granted.union(*permissions);
            }
        }
        privileges
    }

    fn granted_mut(&mut self, resource: &Resource) -> &mut PermissionSet {
        let keyspaces = &mut self.keyspaces;
        match resource {
            Resource::AllKeyspaces => &mut self.all_keyspaces,
            Resource::Keyspace(name) => &mut keyspaces.entry(name.clone()).or_default().keyspace,
            Resource::AllTables(name) => &mut keyspaces.entry(name.clone()).or_default().all_tables,
            Resource::Table(name, table) => {
                keyspaces.entry(name.clone()).or_default().tables.entry(table.clone()).or_default()
            }
            _ => self.other_grants.entry(resource.clone()).or_default(),
        }
    }

    /// Returns the role whose privileges these are.
    #[inline]
    pub fn role(&self) -> &Arc<Role> {
        &self.role
    }

    /// Returns whether the role or a role granted to it is a superuser.
    #[inline]
    pub fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Returns whether the role may log in. This is not inherited.
    #[inline]
    pub fn can_login(&self) -> bool {
        self.role.options.login
    }

    /// Returns whether the role may use the nodes of a data center. Restrictions are not inherited
    /// and do not apply to superusers.
    #[inline]
    pub fn can_access_datacenter(&self, datacenter: &str) -> bool {
        self.is_superuser
            || self.role.options.datacenters.as_ref().is_none_or(|names| names.contains(datacenter))
    }

    /// Returns whether `name` is the role itself or is granted to it, directly or indirectly.
    pub fn is_member_of(&self, name: &str) -> bool {
        self.role_names.contains(name)
    }

    /// Returns the permissions on a resource, including those granted on its ancestors. A superuser
    /// has all permissions.
    pub fn on(&self, resource: &Resource) -> PermissionSet {
        self.on_any(resource.chain())
    }

    /// Returns the permissions granted on any of `resources`, ignoring their ancestors.
    pub fn on_any(&self, resources: impl Iterator<Item = Resource>) -> PermissionSet {
        if self.is_superuser {
            return PermissionSet::ALL;
        }
        let granted = |resource: Resource| match &resource {
            Resource::AllKeyspaces => Some(self.all_keyspaces),
            Resource::Keyspace(name) => Some(self.keyspaces.get(name)?.keyspace),
            Resource::AllTables(name) => Some(self.keyspaces.get(name)?.all_tables),
            Resource::Table(name, table) => self.keyspaces.get(name)?.tables.get(table).copied(),
            _ => self.other_grants.get(&resource).copied(),
        };
        resources.filter_map(granted).fold(PermissionSet::EMPTY, PermissionSet::union)
    }

    /// Like [`Privileges::on`] for a table, with at most two hash lookups and no allocation.
    #[inline]
    pub fn on_table(&self, keyspace: &str, table: &str) -> PermissionSet {
        if self.is_superuser {
            return PermissionSet::ALL;
        }
        let Some(grants) = self.keyspaces.get(keyspace) else { return self.all_keyspaces };
        let on_table = grants.tables.get(table).copied().unwrap_or_default();
        self.all_keyspaces.union(grants.keyspace).union(grants.all_tables).union(on_table)
    }
}
