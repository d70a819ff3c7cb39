//! CREATE, ALTER and DROP of roles and users, and ADD and DROP IDENTITY.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::ast::{self, AddIdentity, RoleOption};
use helenus_auth::{Permission, Resource, Role, RoleChange, RoleOptions, password};
use helenus_request::error::{Error, Result};

use super::{Planner, RolePlan};

/// The options that a statement specifies.
#[derive(Default, PartialEq)]
pub(super) struct SpecifiedOptions<'a> {
    password: Option<&'a str>,
    hashed_password: Option<&'a str>,
    superuser: Option<bool>,
    login: Option<bool>,
    has_custom_options: bool,
    /// Empty for `ALL DATACENTERS`.
    datacenters: Option<BTreeSet<String>>,
    /// Present for any `ACCESS FROM` option; false for `ALL CIDRS`.
    restricts_cidrs: Option<bool>,
}

impl<'a> SpecifiedOptions<'a> {
    pub(super) fn of_role(options: &'a [RoleOption]) -> Result<Self> {
        let mut specified = SpecifiedOptions::default();
        for option in options {
            match option {
                RoleOption::Password(password) => specified.password = Some(password),
                RoleOption::HashedPassword(hash) => specified.hashed_password = Some(hash),
                RoleOption::Options(_) => specified.has_custom_options = true,
                RoleOption::Superuser(superuser) => specified.superuser = Some(*superuser),
                RoleOption::Login(login) => specified.login = Some(*login),
                RoleOption::AccessToAllDatacenters => specified.add_datacenters(&[])?,
                RoleOption::AccessToDatacenters(names) => specified.add_datacenters(names)?,
                RoleOption::AccessFromAllCidrs => {
                    _ = specified.restricts_cidrs.get_or_insert(false)
                }
                RoleOption::AccessFromCidrs(_) => specified.restricts_cidrs = Some(true),
            }
        }
        Ok(specified)
    }

    fn add_datacenters(&mut self, names: &[String]) -> Result<()> {
        if self.datacenters.as_ref().is_some_and(|listed| listed.is_empty() != names.is_empty()) {
            return Err(Error::syntax(
                "ACCESS TO ALL DATACENTERS and ACCESS TO DATACENTERS are mutually exclusive",
            ));
        }
        self.datacenters.get_or_insert_default().extend(names.iter().cloned());
        Ok(())
    }

    pub(super) fn with_login(self) -> Self {
        SpecifiedOptions { login: Some(true), ..self }
    }
}

impl Planner<'_> {
    pub(super) fn create_role<'s>(
        &self,
        name: &str,
        if_not_exists: bool,
        options: &SpecifiedOptions<'s>,
    ) -> Result<RolePlan<'s>> {
        self.require(Permission::Create, &Resource::AllRoles)?;
        if options.superuser == Some(true) {
            let message = "Only superusers can create a role with superuser status";
            self.authorizer.require_superuser(message)?;
        }
        self.validate_options(options)?;
        if name.is_empty() {
            return Err(Error::invalid("Role name can't be an empty string"));
        }
        if self.roles.get(name).is_some() {
            return already_exists(name, if_not_exists);
        }
        let mut plan = self.put_role(name, None, options);
        if let Some(creator) = self.authorizer.role() {
            let resource = Resource::Role(name.to_owned());
            plan.changes.push(RoleChange::grant_to_creator(&creator.name, resource));
        }
        Ok(plan)
    }

    pub(super) fn alter_role<'s>(
        &self,
        name: &str,
        if_exists: bool,
        options: &SpecifiedOptions<'s>,
    ) -> Result<RolePlan<'s>> {
        self.authorize_alter(name, options)?;
        self.validate_options(options)?;
        if *options == SpecifiedOptions::default() {
            return Err(Error::invalid("ALTER [ROLE|USER] can't be empty"));
        }
        if if_exists && self.roles.get(name).is_none() {
            return Ok(RolePlan::default());
        }
        let role = self.existing(name, format_args!("Role {name}"))?;
        Ok(self.put_role(name, Some(role), options))
    }

    fn authorize_alter(&self, name: &str, options: &SpecifiedOptions<'_>) -> Result<()> {
        if options.superuser.is_some() && self.is_granted_to_client(name) {
            return Err(Error::unauthorized(
                "You aren't allowed to alter your own superuser status or that of a role granted \
                 to you",
            ));
        }
        if self.authorizer.is_superuser() {
            return Ok(());
        }
        let denial = if options.superuser.is_some() {
            "Only superusers are allowed to alter superuser status"
        } else if options.datacenters.is_some() {
            "Only superusers are allowed to alter access to datacenters."
        } else if options.restricts_cidrs.is_some() {
            "Only superusers are allowed to alter access from CIDR groups."
        } else if !self.is_client(name) {
            return self.require(Permission::Alter, &Resource::Role(name.to_owned()));
        } else if options.login.is_some() {
            "You aren't allowed to alter LOGIN"
        } else if options.has_custom_options {
            "You aren't allowed to alter OPTIONS"
        } else {
            return Ok(());
        };
        Err(Error::unauthorized(denial))
    }

    fn validate_options(&self, options: &SpecifiedOptions<'_>) -> Result<()> {
        if options.has_custom_options {
            return Err(Error::invalid(
                "org.apache.cassandra.auth.CassandraRoleManager doesn't support OPTIONS",
            ));
        }
        if let Some(hash) = options.hashed_password {
            password::validate_hash(hash).map_err(|error| Error::invalid(error.to_string()))?;
            // Every login attempt for the role pays this cost.
            let cost_max = self.bcrypt_cost.max(password::COST_DEFAULT);
            if password::cost(hash) > Some(cost_max) {
                let message =
                    format!("Only superusers can set a hash with a cost above {cost_max}");
                self.authorizer.require_superuser(&message)?;
            }
        }
        let is_known = |name: &&str| self.state.members.active().any(|m| m.data_center == **name);
        let names = options.datacenters.iter().flatten().map(String::as_str);
        let unknown: Vec<&str> = names.filter(|name| !is_known(name)).collect();
        if !unknown.is_empty() {
            return Err(Error::invalid(format!(
                "Invalid value(s) for DATACENTERS '[{}]',All values must be valid datacenters",
                unknown.join(", ")
            )));
        }
        if options.restricts_cidrs == Some(true) {
            return Err(Error::unsupported("ACCESS FROM CIDRS"));
        }
        Ok(())
    }

    /// Plans a role with the `specified` options, and otherwise those of `existing` or the defaults.
    fn put_role<'s>(
        &self,
        name: &str,
        existing: Option<&Arc<Role>>,
        specified: &SpecifiedOptions<'s>,
    ) -> RolePlan<'s> {
        let id = existing.map_or(self.roles.next_id(), |role| role.id);
        let old = existing.map(|role| role.options.clone()).unwrap_or_default();
        let new_hash = specified.hashed_password.or(self.password_hash);
        let options = RoleOptions {
            superuser: specified.superuser.unwrap_or(old.superuser),
            login: specified.login.unwrap_or(old.login),
            password_hash: new_hash.map(str::to_owned).or(old.password_hash),
            datacenters: (specified.datacenters.clone().or(old.datacenters))
                .filter(|names| !names.is_empty()),
        };
        let change = RoleChange::Put { id, name: name.to_owned(), options };
        RolePlan { unhashed_password: specified.password, ..change.into() }
    }

    /// The change is committed even if the role seems not to exist, since this node may lag.
    pub(super) fn drop_role(&self, statement: &ast::Drop<ast::RoleName>) -> Result<RoleChange> {
        let name = &statement.name.name;
        self.require(Permission::Drop, &Resource::Role(name.clone()))?;
        let message = "Only superusers can drop a role with superuser status";
        self.protect_superuser(self.roles.get(name), message)?;
        if !statement.if_exists {
            self.existing(name, name)?;
        }
        if self.is_client(name) {
            return Err(Error::invalid("Cannot DROP primary role for current login"));
        }
        Ok(RoleChange::Drop { name: name.clone() })
    }

    pub(super) fn add_identity(&self, statement: &AddIdentity) -> Result<RolePlan<'static>> {
        let identity = &statement.identity.name;
        let name = &statement.role.name;
        self.require(Permission::Create, &Resource::AllRoles)?;
        let role = self.roles.get(name);
        let message = "Only superusers can bind identities to a role with superuser status";
        self.protect_superuser(role, message)?;
        if role.is_none() {
            let message = format!("Can not add identity for non-existent role '{name}'");
            return Err(Error::invalid(message));
        }
        if self.roles.role_of_certificate(identity).is_some() {
            return already_exists(identity, statement.if_not_exists);
        }
        Ok(RoleChange::SetIdentity { identity: identity.clone(), role: Some(name.clone()) }.into())
    }

    /// The change is committed even if the identity seems not to exist, since this node may lag.
    pub(super) fn drop_identity(&self, statement: &ast::Drop<ast::RoleName>) -> Result<RoleChange> {
        let identity = &statement.name.name;
        self.require(Permission::Drop, &Resource::AllRoles)?;
        let role = self.roles.role_of_certificate(identity);
        let message =
            "Only superusers can remove identity bindings from a role with superuser status";
        self.protect_superuser(role, message)?;
        if role.is_none() && !statement.if_exists {
            return Err(Error::invalid(format!("identity '{identity}' doesn't exist")));
        }
        Ok(RoleChange::SetIdentity { identity: identity.clone(), role: None })
    }

    /// Requires the client to be a superuser if `target` is one.
    fn protect_superuser(&self, target: Option<&Arc<Role>>, message: &str) -> Result<()> {
        if target.is_some_and(|role| self.is_superuser(role)) {
            self.authorizer.require_superuser(message)
        } else {
            Ok(())
        }
    }
}

fn already_exists(name: &str, if_not_exists: bool) -> Result<RolePlan<'static>> {
    if !if_not_exists {
        return Err(Error::invalid(format!("{name} already exists")));
    }
    Ok(RolePlan::default())
}
