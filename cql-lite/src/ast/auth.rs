//! Roles, users, identities and permissions.

use super::{Identifier, Literal, MapLiteral, QualifiedName, RoleName, TypeName};

/// `CREATE ROLE …`, `CREATE USER …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateRole {
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// The role.
    pub name: RoleName,
    /// The role options.
    pub options: Vec<RoleOption>,
}

/// `ALTER ROLE …`, `ALTER USER …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterRole {
    /// `IF EXISTS`
    pub if_exists: bool,
    /// The role.
    pub name: RoleName,
    /// The new options.
    pub options: Vec<RoleOption>,
}

/// A role option. Each may appear at most once, except the `ACCESS` options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleOption {
    /// `PASSWORD = '…'`
    Password(String),
    /// `HASHED PASSWORD = '…'`; mutually exclusive with `PASSWORD`.
    HashedPassword(String),
    /// `OPTIONS = {…}`
    Options(MapLiteral<Literal>),
    /// `SUPERUSER = true`
    Superuser(bool),
    /// `LOGIN = true`
    Login(bool),
    /// `ACCESS TO ALL DATACENTERS`
    AccessToAllDatacenters,
    /// `ACCESS TO DATACENTERS {'…', …}`
    AccessToDatacenters(Vec<String>),
    /// `ACCESS FROM ALL CIDRS`
    AccessFromAllCidrs,
    /// `ACCESS FROM CIDRS {'…', …}`
    AccessFromCidrs(Vec<String>),
}

/// `ADD IDENTITY '…' TO ROLE '…'`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddIdentity {
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// The identity. Case is preserved even if it is unquoted.
    pub identity: RoleName,
    /// The role. Case is preserved even if it is unquoted.
    pub role: RoleName,
}

/// `GRANT role TO role`, `REVOKE role FROM role`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleGrant {
    /// The role being granted or revoked.
    pub role: RoleName,
    /// The role that receives or loses it.
    pub grantee: RoleName,
}

/// `GRANT … ON … TO …`, `REVOKE … ON … FROM …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermissionGrant {
    /// The permissions being granted or revoked.
    pub permissions: Permissions,
    /// The resource to which they apply.
    pub resource: Resource,
    /// The role that receives or loses them.
    pub grantee: RoleName,
}

/// The permissions listed in a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permissions {
    /// `ALL [PERMISSIONS]`
    All,
    /// `SELECT, MODIFY, …`; at least one.
    List(Vec<Permission>),
}

/// A permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permission {
    /// `CREATE`
    Create,
    /// `ALTER`
    Alter,
    /// `DROP`
    Drop,
    /// `SELECT`
    Select,
    /// `MODIFY`
    Modify,
    /// `AUTHORIZE`
    Authorize,
    /// `DESCRIBE`
    Describe,
    /// `EXECUTE`
    Execute,
    /// `UNMASK`
    Unmask,
    /// `SELECT_MASKED`
    SelectMasked,
}

impl Permission {
    /// Every permission.
    pub const ALL: &'static [Permission] = &[
        Permission::Create,
        Permission::Alter,
        Permission::Drop,
        Permission::Select,
        Permission::Modify,
        Permission::Authorize,
        Permission::Describe,
        Permission::Execute,
        Permission::Unmask,
        Permission::SelectMasked,
    ];

    /// Returns the name used in CQL and in the permissions table.
    pub fn name(self) -> &'static str {
        match self {
            Permission::Create => "CREATE",
            Permission::Alter => "ALTER",
            Permission::Drop => "DROP",
            Permission::Select => "SELECT",
            Permission::Modify => "MODIFY",
            Permission::Authorize => "AUTHORIZE",
            Permission::Describe => "DESCRIBE",
            Permission::Execute => "EXECUTE",
            Permission::Unmask => "UNMASK",
            Permission::SelectMasked => "SELECT_MASKED",
        }
    }
}

/// A resource to which permissions apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    /// `ALL KEYSPACES`
    AllKeyspaces,
    /// `KEYSPACE ks`
    Keyspace(Identifier),
    /// `ALL TABLES IN KEYSPACE ks`
    AllTables(Identifier),
    /// `[TABLE] t`
    Table(QualifiedName),
    /// `ALL ROLES`
    AllRoles,
    /// `ROLE r`
    Role(RoleName),
    /// `ALL FUNCTIONS`
    AllFunctions,
    /// `ALL FUNCTIONS IN KEYSPACE ks`
    AllFunctionsIn(Identifier),
    /// `FUNCTION f(types)`
    Function {
        /// The function.
        name: QualifiedName,
        /// The argument types.
        arguments: Vec<TypeName>,
    },
    /// `ALL MBEANS`
    AllMbeans,
    /// `MBEAN 'name'`
    Mbean(String),
    /// `MBEANS 'pattern'`
    Mbeans(String),
}

/// `LIST permissions [ON resource] [OF role] [NORECURSIVE]`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListPermissions {
    /// The permissions to list.
    pub permissions: Permissions,
    /// `ON resource`
    pub resource: Option<Resource>,
    /// `OF role`
    pub grantee: Option<RoleName>,
    /// `NORECURSIVE`: excludes permissions inherited from other roles and parent resources.
    pub no_recursive: bool,
}

/// `LIST ROLES [OF role] [NORECURSIVE]`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListRoles {
    /// `OF role`
    pub grantee: Option<RoleName>,
    /// `NORECURSIVE`: excludes inherited roles.
    pub no_recursive: bool,
}
