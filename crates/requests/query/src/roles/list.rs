//! LIST ROLES, USERS, SUPERUSERS and PERMISSIONS, which read this node's state.

use std::sync::Arc;

use cql_lite::ast::{ListPermissions, ListRoles};
use cql_lite::types::CqlType;
use cql_lite::wire::{ColumnSpec, EncodedColumns};
use helenus_auth::{Permission, Resource, Role};
use helenus_request::error::{Error, Result};
use helenus_schema::system::values::{Cell, boolean, map, text};

use super::grant::permission_set;
use super::{Planner, RolePlan};
use crate::output::DeferredOutput;

/// The result of a LIST statement, which is not paged.
pub(super) struct Listing {
    /// The table in `system_auth` that the result metadata names.
    table: &'static str,
    columns: Vec<(&'static str, CqlType)>,
    rows: Box<dyn Iterator<Item = Vec<Cell>> + Send>,
}

impl From<Listing> for RolePlan<'_> {
    fn from(listing: Listing) -> Self {
        RolePlan { listing: Some(listing), ..RolePlan::default() }
    }
}

impl Listing {
    pub(super) fn new(
        table: &'static str,
        columns: Vec<(&'static str, CqlType)>,
        rows: impl Iterator<Item = Vec<Cell>>,
    ) -> Listing {
        Listing { table, columns, rows: Box::new(rows.collect::<Vec<_>>().into_iter()) }
    }

    pub(super) fn write(self, output: &mut impl DeferredOutput) -> Result<()> {
        let spec = |(name, ty): (&str, CqlType)| ColumnSpec {
            keyspace: "system_auth".to_owned(),
            table: self.table.to_owned(),
            name: name.to_owned(),
            ty,
        };
        let specs: Vec<ColumnSpec> = self.columns.into_iter().map(spec).collect();
        output.response().with_writer(|writer| {
            writer.begin_rows(&EncodedColumns::new(&specs, writer.version()), false, None);
        });
        for row in self.rows {
            output.response().with_writer(|writer| {
                for cell in row.iter() {
                    writer.cell(cell.as_deref());
                }
                writer.end_row();
            });
            output.reserve(0)?;
        }
        output.response().with_writer(|writer| writer.finish_rows(None));
        Ok(())
    }
}

impl<'a> Planner<'a> {
    pub(super) fn list_roles(&self, list: &ListRoles) -> Result<Listing> {
        let columns = vec![
            ("role", CqlType::Text),
            ("super", CqlType::Boolean),
            ("login", CqlType::Boolean),
            ("options", CqlType::Map(Box::new(CqlType::Text), Box::new(CqlType::Text))),
            ("datacenters", CqlType::Text),
        ];
        let row = |role: &Arc<Role>| {
            let superuser = boolean(role.options.superuser);
            let login = boolean(role.options.login);
            vec![text(&role.name), superuser, login, map::<&str, &str>([]), self.datacenters(role)]
        };
        Ok(Listing::new("roles", columns, self.visible_roles(list)?.into_iter().map(row)))
    }

    pub(super) fn list_users(&self) -> Result<Listing> {
        let columns = vec![
            ("name", CqlType::Text),
            ("super", CqlType::Boolean),
            ("datacenters", CqlType::Text),
        ];
        let roles = self.visible_roles(&ListRoles { grantee: None, no_recursive: false })?;
        let row = |role: &Arc<Role>| {
            vec![text(&role.name), boolean(self.is_superuser(role)), self.datacenters(role)]
        };
        Ok(Listing::new(
            "users",
            columns,
            roles.into_iter().filter(|role| role.options.login).map(row),
        ))
    }

    pub(super) fn list_superusers(&self) -> Result<Listing> {
        if !self.may_describe_all() {
            return Err(Error::unauthorized("You are not authorized to view superuser details"));
        }
        let superusers = self.roles.iter().filter(|role| self.is_superuser(role));
        let rows = superusers.map(|role| vec![text(&role.name)]);
        Ok(Listing::new("roles", vec![("role", CqlType::Text)], rows))
    }

    pub(super) fn may_describe_all(&self) -> bool {
        self.authorizer.has(Permission::Describe, &Resource::AllRoles)
    }

    /// Returns the roles that `list` selects, ordered by name.
    fn visible_roles(&self, list: &ListRoles) -> Result<Vec<&'a Arc<Role>>> {
        let name = match &list.grantee {
            Some(grantee) => grantee.name.as_str(),
            None if self.may_describe_all() => return Ok(self.roles.iter().collect()),
            None => self.identity.name(),
        };
        let grantee = self.existing(name, Resource::Role(name.to_owned()))?;
        if !self.may_describe_all() && !self.is_granted_to_client(name) {
            let message = format!("You are not authorized to view roles granted to {name} ");
            return Err(Error::unauthorized(message));
        }
        let mut roles = self.roles.inherited(grantee);
        if list.no_recursive {
            roles.retain(|role| role.id == grantee.id || grantee.member_of.contains(&*role.name));
        }
        Ok(roles)
    }

    fn datacenters(&self, role: &Arc<Role>) -> Cell {
        match &role.options.datacenters {
            _ if !role.options.login => text("n/a"),
            Some(names) if !self.is_superuser(role) => {
                text(names.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
            }
            _ => text("ALL"),
        }
    }

    /// As in Cassandra, `NORECURSIVE` excludes parent resources but not inherited roles, and an
    /// empty result is VOID.
    pub(super) fn list_permissions(&self, list: &ListPermissions) -> Result<RolePlan<'static>> {
        let resource = list.resource.as_ref().map(|resource| self.resolve(resource)).transpose()?;
        resource.iter().try_for_each(|resource| self.check_exists(resource, resource))?;
        let roles = match list.grantee.as_ref().map(|grantee| &grantee.name) {
            None if self.may_describe_all() => self.roles.iter().collect(),
            None => return Err(may_not_view("everyone")),
            Some(name) => {
                let role_resource = Resource::Role(name.clone());
                let grantee = self.existing(name, &role_resource)?;
                if !self.is_granted_to_client(name)
                    && !self.authorizer.has(Permission::Describe, &role_resource)
                {
                    return Err(may_not_view(name));
                }
                self.roles.inherited(grantee)
            }
        };
        let depth = if list.no_recursive { 1 } else { usize::MAX };
        let resources: Option<Vec<Resource>> = resource.map(|on| on.chain().take(depth).collect());
        let selected = permission_set(&list.permissions);
        // Rows are produced as the response reserves memory: there can be millions.
        let roles: Vec<Arc<Role>> = roles.into_iter().cloned().collect();
        let rows = roles.into_iter().flat_map(move |role| {
            let is_selected = |on: &Resource| resources.as_ref().is_none_or(|all| all.contains(on));
            let grants = role.grants.iter().filter(|(resource, _)| is_selected(resource));
            let mut grants: Vec<_> = grants.map(|(on, held)| (on.clone(), *held)).collect();
            grants.sort_by_cached_key(|(resource, _)| resource.name());
            grants.into_iter().flat_map(move |(resource, held)| {
                let name = Arc::clone(&role.name);
                let resource = resource.to_string();
                held.intersection(selected).iter().map(move |permission| {
                    vec![text(&name), text(&name), text(&resource), text(permission.name())]
                })
            })
        });
        let mut rows = rows.peekable();
        if rows.peek().is_none() {
            return Ok(RolePlan::default());
        }
        let columns = ["role", "username", "resource", "permission"].map(|n| (n, CqlType::Text));
        Ok(Listing { table: "permissions", columns: columns.into(), rows: Box::new(rows) }.into())
    }
}

fn may_not_view(owner: &str) -> Error {
    Error::unauthorized(format!("You are not authorized to view {owner}'s permissions"))
}
