//! Roles, users, identities and permissions.

use std::fmt::{Display, Formatter, Result};

use super::table::write_with_clause;
use super::term::write_enclosed;
use super::{write_if, write_separated, write_separated_by, write_string_literal};
use crate::ast::{
    AddIdentity, AlterRole, AlterUser, CreateRole, CreateUser, ListPermissions, ListRoles,
    Permission, PermissionGrant, Permissions, Resource, RoleGrant, RoleName, RoleOption,
    UserPassword,
};

impl Display for CreateRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE ROLE ")?;
        write_if(f, self.if_not_exists, "IF NOT EXISTS ")?;
        self.name.fmt(f)?;
        write_with_clause(f, &self.options)
    }
}

impl Display for AlterRole {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("ALTER ROLE ")?;
        write_if(f, self.if_exists, "IF EXISTS ")?;
        self.name.fmt(f)?;
        write_with_clause(f, &self.options)
    }
}

impl Display for RoleOption {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            RoleOption::Password(password) => {
                f.write_str("PASSWORD = ")?;
                write_string_literal(f, password)
            }
            RoleOption::HashedPassword(password) => {
                f.write_str("HASHED PASSWORD = ")?;
                write_string_literal(f, password)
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
    write_separated_by(f, names, ", ", |f, name| write_string_literal(f, name))?;
    f.write_str("}")
}

impl Display for CreateUser {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("CREATE USER ")?;
        write_if(f, self.if_not_exists, "IF NOT EXISTS ")?;
        self.name.fmt(f)?;
        write_user_options(f, self.password.as_ref(), self.superuser)
    }
}

impl Display for AlterUser {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("ALTER USER ")?;
        write_if(f, self.if_exists, "IF EXISTS ")?;
        self.name.fmt(f)?;
        write_user_options(f, self.password.as_ref(), self.superuser)
    }
}

fn write_user_options(
    f: &mut Formatter<'_>,
    password: Option<&UserPassword>,
    superuser: Option<bool>,
) -> Result {
    if let Some(password) = password {
        let (word, text) = match password {
            UserPassword::Plain(text) => ("PASSWORD", text),
            UserPassword::Hashed(text) => ("HASHED PASSWORD", text),
        };
        write!(f, " WITH {word} ")?;
        write_string_literal(f, text)?;
    }
    f.write_str(match superuser {
        None => "",
        Some(true) => " SUPERUSER",
        Some(false) => " NOSUPERUSER",
    })
}

impl Display for AddIdentity {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("ADD IDENTITY ")?;
        write_if(f, self.if_not_exists, "IF NOT EXISTS ")?;
        write!(f, "{} TO ROLE {}", self.identity, self.role)
    }
}

/// Writes `<verb> role <preposition> role`.
pub(super) fn write_role_grant(
    f: &mut Formatter<'_>,
    verb: &str,
    preposition: &str,
    grant: &RoleGrant,
) -> Result {
    write!(f, "{verb} {} {preposition} {}", grant.role, grant.grantee)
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
            Resource::Mbean(name) => {
                f.write_str("MBEAN ")?;
                write_string_literal(f, name)
            }
            Resource::Mbeans(pattern) => {
                f.write_str("MBEANS ")?;
                write_string_literal(f, pattern)
            }
        }
    }
}

impl Display for ListPermissions {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        write!(f, "LIST {}", self.permissions)?;
        if let Some(resource) = &self.resource {
            write!(f, " ON {resource}")?;
        }
        write_of_clause(f, self.grantee.as_ref(), self.no_recursive)
    }
}

impl Display for ListRoles {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.write_str("LIST ROLES")?;
        write_of_clause(f, self.grantee.as_ref(), self.no_recursive)
    }
}

fn write_of_clause(f: &mut Formatter<'_>, role: Option<&RoleName>, no_recursive: bool) -> Result {
    if let Some(role) = role {
        write!(f, " OF {role}")?;
    }
    write_if(f, no_recursive, " NORECURSIVE")
}
