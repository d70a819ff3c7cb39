//! The syntax tree for every CQL 3.4.7 statement.
//!
//! A tree records the statement as written and performs no checks that need the schema. Nodes that
//! an error can refer to carry a [`Position`], which is ignored in equality comparisons. `Display`
//! writes CQL that parses back to an equal tree.

mod annotation;
mod auth;
mod boolean;
mod describe;
mod modify;
mod name;
mod position;
mod print;
mod relation;
mod schema;
mod select;
mod service_level;
mod table;
mod term;
mod transaction;
mod type_name;

pub use annotation::*;
pub use auth::*;
pub use boolean::*;
pub use describe::*;
pub use modify::*;
pub use name::*;
pub use position::*;
pub use relation::*;
pub use schema::*;
pub use select::*;
pub use service_level::*;
pub use table::*;
pub use term::*;
pub use transaction::*;
pub use type_name::*;

/// A CQL statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// `SELECT`
    Select(Box<Select>),
    /// `INSERT`
    Insert(Box<Insert>),
    /// `UPDATE`
    Update(Box<Update>),
    /// `DELETE`
    Delete(Box<Delete>),
    /// `BEGIN BATCH … APPLY BATCH`
    Batch(Batch),
    /// `BEGIN TRANSACTION … COMMIT TRANSACTION`
    Transaction(Box<Transaction>),
    /// `USE keyspace`
    Use(Identifier),
    /// `TRUNCATE [TABLE] table`
    Truncate(Box<Truncate>),
    /// `CREATE KEYSPACE`
    CreateKeyspace(CreateKeyspace),
    /// `ALTER KEYSPACE`
    AlterKeyspace(AlterKeyspace),
    /// `DROP KEYSPACE`
    DropKeyspace(Drop<Identifier>),
    /// `CREATE TABLE`
    CreateTable(Box<CreateTable>),
    /// `CREATE TABLE … LIKE`
    CreateTableLike(Box<CreateTableLike>),
    /// `ALTER TABLE`
    AlterTable(Box<AlterTable>),
    /// `DROP TABLE`
    DropTable(Drop),
    /// `CREATE TYPE`
    CreateType(CreateType),
    /// `ALTER TYPE`
    AlterType(Box<AlterType>),
    /// `DROP TYPE`
    DropType(Drop),
    /// `CREATE INDEX`
    CreateIndex(Box<CreateIndex>),
    /// `DROP INDEX`
    DropIndex(Drop),
    /// `CREATE MATERIALIZED VIEW`
    CreateView(Box<CreateView>),
    /// `ALTER MATERIALIZED VIEW`
    AlterView(AlterView),
    /// `DROP MATERIALIZED VIEW`
    DropView(Drop),
    /// `CREATE TRIGGER`
    CreateTrigger(Box<CreateTrigger>),
    /// `DROP TRIGGER`
    DropTrigger(DropTrigger),
    /// `CREATE FUNCTION`
    CreateFunction(Box<CreateFunction>),
    /// `DROP FUNCTION`
    DropFunction(DropFunction),
    /// `CREATE AGGREGATE`
    CreateAggregate(Box<CreateAggregate>),
    /// `DROP AGGREGATE`
    DropAggregate(DropFunction),
    /// `COMMENT ON` or `SECURITY LABEL ON`
    Annotate(Box<Annotate>),
    /// `CREATE ROLE`
    CreateRole(CreateRole),
    /// `ALTER ROLE`
    AlterRole(AlterRole),
    /// `DROP ROLE`
    DropRole(Drop<RoleName>),
    /// `CREATE USER`, which creates a role that can log in. Its options are at most a password and
    /// then [`RoleOption::Superuser`].
    CreateUser(CreateRole),
    /// `ALTER USER`, with the options of `CREATE USER`.
    AlterUser(AlterRole),
    /// `DROP USER`
    DropUser(Drop<RoleName>),
    /// `ADD IDENTITY`
    AddIdentity(AddIdentity),
    /// `DROP IDENTITY`
    ///
    /// The case of the identity is preserved even if it is unquoted.
    DropIdentity(Drop<RoleName>),
    /// `GRANT role TO role`
    GrantRole(RoleGrant),
    /// `REVOKE role FROM role`
    RevokeRole(RoleGrant),
    /// `GRANT permissions ON resource TO role`
    Grant(Box<PermissionGrant>),
    /// `REVOKE permissions ON resource FROM role`
    Revoke(Box<PermissionGrant>),
    /// `LIST permissions`
    ListPermissions(Box<ListPermissions>),
    /// `LIST ROLES`
    ListRoles(ListRoles),
    /// `LIST USERS`
    ListUsers,
    /// `LIST SUPERUSERS`
    ListSuperusers,
    /// A statement on service levels, an extension from ScyllaDB.
    ServiceLevel(Box<ServiceLevelStatement>),
    /// `DESCRIBE`
    Describe(Describe),
    /// `EXPLAIN statement`, an extension. The statement is a `SELECT`, `INSERT`, `UPDATE`,
    /// `DELETE`, batch or transaction.
    Explain(Box<Statement>),
}
