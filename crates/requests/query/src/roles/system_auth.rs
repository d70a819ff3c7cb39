//! The tables of `system_auth`, computed from the roles.

use helenus_auth::config::Authenticator;
use helenus_auth::{Permission, Roles};
use helenus_schema::system::values::{boolean, text, texts};

use crate::virtual_table::VirtualRow;

/// Returns the suffix for the error of a write to `table` that names the statements to use instead.
/// It is empty outside `system_auth`.
pub(crate) fn modification_hint(table: &helenus_schema::Table) -> &'static str {
    match (table.keyspace.as_str(), table.name.as_str()) {
        ("system_auth", "identity_to_role") => "; use ADD IDENTITY and DROP IDENTITY",
        ("system_auth", _) => {
            "; use CREATE ROLE, ALTER ROLE and DROP ROLE for roles and passwords, GRANT role TO \
             member for memberships, and GRANT and REVOKE for permissions"
        }
        _ => "",
    }
}

/// Returns the rows of a table in `system_auth`. The CIDR tables are always empty.
///
/// Without an authenticator every client may read the tables, so `salted_hash` is null.
pub fn rows(roles: &Roles, table: &str, authenticator: Authenticator) -> Vec<VirtualRow> {
    let grants =
        || roles.iter().flat_map(|role| role.grants.iter().map(move |grant| (role, grant)));
    match table {
        "roles" => (roles.iter())
            .map(|role| {
                let hash = role
                    .options
                    .password_hash
                    .as_ref()
                    .filter(|_| authenticator != Authenticator::None);
                let login = boolean(role.options.login);
                let superuser = boolean(role.options.superuser);
                let member_of = texts(&role.member_of);
                vec![text(&role.name), login, superuser, member_of, hash.and_then(text)]
            })
            .collect(),
        "role_members" => (roles.iter())
            .flat_map(|member| {
                member.member_of.iter().map(move |role| vec![text(role), text(&member.name)])
            })
            .collect(),
        "role_permissions" => grants()
            .map(|(role, (resource, permissions))| {
                let mut names: Vec<&str> = permissions.iter().map(Permission::name).collect();
                names.sort();
                vec![text(&role.name), text(resource.name()), texts(names)]
            })
            .collect(),
        // The misspelling is Cassandra's.
        "resource_role_permissons_index" => grants()
            .map(|(role, (resource, _))| vec![text(resource.name()), text(&role.name)])
            .collect(),
        "network_permissions" => (roles.iter())
            .map(|role| {
                vec![
                    text(format!("roles/{}", role.name)),
                    texts(role.options.datacenters.iter().flatten()),
                ]
            })
            .collect(),
        "identity_to_role" => {
            roles.identities().map(|(identity, role)| vec![text(identity), text(role)]).collect()
        }
        _ => Vec::new(),
    }
}
