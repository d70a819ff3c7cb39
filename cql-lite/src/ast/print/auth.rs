//! Roles, users, identities and permissions.

use std::fmt::{Display, Formatter, Result};

use super::table::write_with_clause;
use super::term::write_enclosed;
use super::{
    string_literal, write_existing, write_if, write_new, write_optional, write_separated,
    write_separated_by,
};
use crate::ast::{
    AddIdentity, AlterRole, CreateRole, ListPermissions, ListRoles, Permission, PermissionGrant,
    Permissions, Resource, RoleOption,
};

impl Display for CreateRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "CREATE ROLE", self.if_not_exists, &self.name)?;
        write_with_clause(f, &self.options)
    }
}

impl Display for AlterRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_existing(f, "ALTER ROLE", self.if_exists, &self.name)?;
        write_with_clause(f, &self.options)
    }
}

impl Display for RoleOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            RoleOption::Password(password) => write!(f, "PASSWORD = {}", string_literal(password)),
            RoleOption::HashedPassword(password) => {
                write!(f, "HASHED PASSWORD = {}", string_literal(password))
            }
            RoleOption::Options(options) => write!(f, "OPTIONS = {options}"),
            RoleOption::Superuser(superuser) => write!(f, "SUPERUSER = {superuser}"),
            RoleOption::Login(login) => write!(f, "LOGIN = {login}"),
            RoleOption::AccessToAllDatacenters => f.write_str("ACCESS TO ALL DATACENTERS"),
            RoleOption::AccessToDatacenters(names) => {
                write_name_set(f, "ACCESS TO DATACENTERS", names)
            }
            RoleOption::AccessFromAllCidrs => f.write_str("ACCESS FROM ALL CIDRS"),
            RoleOption::AccessFromCidrs(names) => write_name_set(f, "ACCESS FROM CIDRS", names),
        }
    }
}

fn write_name_set(f: &mut Formatter<'_>, prefix: &str, names: &[String]) -> Result {
    write!(f, "{prefix} {{")?;
    write_separated_by(f, names, ", ", |f, name| string_literal(name).fmt(f))?;
    f.write_str("}")
}

/// Writes options in the syntax of `CREATE USER`, which has only passwords and `SUPERUSER`.
pub(super) fn write_user_options(f: &mut Formatter<'_>, options: &[RoleOption]) -> Result {
    write_separated_by(f, options, "", |f, option| match option {
        RoleOption::Password(text) => write!(f, " WITH PASSWORD {}", string_literal(text)),
        RoleOption::HashedPassword(text) => {
            write!(f, " WITH HASHED PASSWORD {}", string_literal(text))
        }
        RoleOption::Superuser(true) => f.write_str(" SUPERUSER"),
        RoleOption::Superuser(false) => f.write_str(" NOSUPERUSER"),
        other => write!(f, " {other}"),
    })
}

impl Display for AddIdentity {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write_new(f, "ADD IDENTITY", self.if_not_exists, &self.identity)?;
        write!(f, " TO ROLE {}", self.role)
    }
}

/// Writes `<verb> permissions ON resource <preposition> role`.
pub(super) fn write_permission_grant(
    f: &mut Formatter<'_>,
    verb: &str,
    preposition: &str,
    grant: &PermissionGrant,
) -> Result {
    let PermissionGrant { permissions, resource, grantee } = grant;
    write!(f, "{verb} {permissions} ON {resource} {preposition} {grantee}")
}

impl Display for Permissions {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Permissions::All => f.write_str("ALL PERMISSIONS"),
            Permissions::List(list) => write_separated(f, list, ", "),
        }
    }
}

impl Display for Permission {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str(self.name())
    }
}

impl Display for Resource {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Resource::AllKeyspaces => f.write_str("ALL KEYSPACES"),
            Resource::Keyspace(keyspace) => write!(f, "KEYSPACE {keyspace}"),
            Resource::AllTables(keyspace) => write!(f, "ALL TABLES IN KEYSPACE {keyspace}"),
            Resource::Table(table) => write!(f, "TABLE {table}"),
            Resource::AllRoles => f.write_str("ALL ROLES"),
            Resource::Role(role) => write!(f, "ROLE {role}"),
            Resource::AllFunctions => f.write_str("ALL FUNCTIONS"),
            Resource::AllFunctionsIn(keyspace) => {
                write!(f, "ALL FUNCTIONS IN KEYSPACE {keyspace}")
            }
            Resource::Function { name, arguments } => {
                write!(f, "FUNCTION {name}")?;
                write_enclosed(f, "(", arguments, ")")
            }
            Resource::AllMbeans => f.write_str("ALL MBEANS"),
            Resource::Mbean(name) => write!(f, "MBEAN {}", string_literal(name)),
            Resource::Mbeans(pattern) => write!(f, "MBEANS {}", string_literal(pattern)),
        }
    }
}

impl Display for ListPermissions {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "LIST {}", self.permissions)?;
        write_optional(f, " ON ", &self.resource)?;
        write_optional(f, " OF ", &self.grantee)?;
        write_if(f, self.no_recursive, " NORECURSIVE")
    }
}

impl Display for ListRoles {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("LIST ROLES")?;
        write_optional(f, " OF ", &self.grantee)?;
        write_if(f, self.no_recursive, " NORECURSIVE")
    }
}
