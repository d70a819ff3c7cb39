//! Role, permission, identity and service level statements.
//!
//! As in Cassandra, a statement is authorized before it is validated, so that errors do not reveal
//! which roles and tables exist. Both steps use the cluster state on which the change commits.

mod grant;
mod list;
mod role;
mod service_level;
pub mod system_auth;

use std::sync::Arc;

use cql_lite::ast::Statement;
use helenus_auth::config::Authenticator;
use helenus_auth::{Permission, Resource, Role, RoleChange, Roles};
use helenus_cluster::change::Change;
use helenus_cluster::metadata::ChangeOutcome;
use helenus_cluster::state::ClusterState;
use helenus_request::error::{Error, Result};
use helenus_request::identity::Identity;

use crate::authorize::Authorizer;
use crate::output::DeferredOutput;
use crate::prepared::{Plan, Prepared};
use crate::services::Services;
use list::Listing;
use role::SpecifiedOptions;

/// A role statement that is waiting to be executed.
pub(crate) struct RoleStatement {
    pub(crate) prepared: Arc<Prepared>,
    pub(crate) identity: Identity,
    /// The connection's current keyspace.
    pub(crate) keyspace: Option<String>,
}

/// The outcome of planning a role statement against one cluster state.
#[derive(Default)]
struct RolePlan<'a> {
    changes: Vec<RoleChange>,
    warning: Option<String>,
    /// The password that must be hashed before `changes` can be committed.
    unhashed_password: Option<&'a str>,
    listing: Option<Listing>,
}

impl From<RoleChange> for RolePlan<'_> {
    fn from(change: RoleChange) -> Self {
        RolePlan { changes: vec![change], ..RolePlan::default() }
    }
}

/// Authorizes, validates and plans statements against one cluster state.
struct Planner<'a> {
    state: &'a ClusterState,
    roles: &'a Roles,
    authorizer: Authorizer<'a>,
    identity: &'a Identity,
    keyspace: Option<&'a str>,
    /// The hash of the statement's password, once it has been computed.
    password_hash: Option<&'a str>,
    bcrypt_cost: u32,
}

impl RoleStatement {
    /// Executes the statement and writes the response.
    pub(crate) async fn execute(
        self,
        services: &Services,
        output: &mut impl DeferredOutput,
    ) -> Result<()> {
        // Planning first keeps unauthorized clients from occupying the hash pool.
        let mut plan = self.plan(services, &services.metadata.state(), None)?;
        if let Some(listing) = plan.listing {
            return listing.write(output);
        }
        let mut warnings = Vec::new();
        if !plan.changes.is_empty() {
            let password_hash = match plan.unhashed_password {
                Some(password) => Some(services.hash_pool.hash(password).await?),
                None => None,
            };
            let mut has_changes = false;
            let replan = |state: &ClusterState| -> Result<Vec<Change>> {
                plan = self.plan(services, state, password_hash.as_deref())?;
                has_changes = !plan.changes.is_empty();
                Ok(plan.changes.drain(..).map(Change::Role).collect())
            };
            warnings = unapplied_warnings(&services.metadata.change(replan).await?);
            if has_changes {
                output.on_metadata_change();
            }
        }
        output.response().with_writer(|writer| {
            writer.void();
            for warning in plan.warning.into_iter().chain(warnings) {
                writer.warn(warning);
            }
        });
        Ok(())
    }

    fn plan(
        &self,
        services: &Services,
        state: &ClusterState,
        password_hash: Option<&str>,
    ) -> Result<RolePlan<'_>> {
        let Plan::Role(statement) = &self.prepared.plan else { return Err(misplanned()) };
        let roles = &*state.roles;
        let identity = &self.identity;
        let authorizer = Authorizer::new(services, roles, identity)?;
        // Scripts for ScyllaDB define service levels also where nobody can log in.
        let is_open = match &**statement {
            Statement::ServiceLevel(statement) if !service_level::involves_roles(statement) => {
                services.auth.authenticator == Authenticator::None
            }
            _ => false,
        };
        if *identity == Identity::Anonymous && !is_open {
            return Err(Error::unauthorized(
                "You have to be logged in and not anonymous to perform this request",
            ));
        }
        let keyspace = self.keyspace.as_deref();
        let bcrypt_cost = services.auth.bcrypt_cost;
        let planner =
            Planner { state, roles, authorizer, identity, keyspace, password_hash, bcrypt_cost };
        let plan = planner.plan(statement)?;
        if !plan.changes.is_empty() {
            // Exceeding a limit is the client's error, not a failure of the metadata log.
            roles.apply(&plan.changes).map_err(|error| Error::invalid(error.to_string()))?;
        }
        Ok(plan)
    }
}

fn misplanned() -> Error {
    Error::server("the statement was wrongly planned as a role statement")
}

/// Returns a warning for each member that may still authorize requests with the previous roles.
fn unapplied_warnings(outcome: &ChangeOutcome) -> Vec<String> {
    let lagging = outcome.lagging.iter().map(|host| (host, "did not respond in time"));
    let hosts = lagging.chain(outcome.down.iter().map(|host| (host, "is down")));
    hosts
        .map(|(host, reason)| {
            let member = outcome.state.members.get(host);
            let node = member.map_or(host.to_string(), |member| member.cql_address.to_string());
            format!(
                "The change is committed, but node {node} {reason} and uses the previous roles and \
                 permissions until it catches up"
            )
        })
        .collect()
}

/// Returns the grants to `identity` on the keyspaces and tables that `changes` add to `state`.
pub(crate) fn creator_grants(
    state: &ClusterState,
    identity: &Identity,
    changes: &[helenus_schema::Change],
) -> Vec<Change> {
    use helenus_schema::Change::{PutKeyspace, PutTable};
    let Identity::Role { id, .. } = identity else { return Vec::new() };
    let Some(creator) = state.roles.by_id(*id) else { return Vec::new() };
    let created = changes.iter().flat_map(|change| match change {
        PutKeyspace(keyspace) if state.schema.keyspace(&keyspace.name).is_none() => vec![
            Resource::Keyspace(keyspace.name.clone()),
            Resource::KeyspaceFunctions(keyspace.name.clone()),
        ],
        PutTable(table) if table.is_derived() => Vec::new(),
        PutTable(table) if state.schema.table_by_id(table.id).is_none() => {
            vec![Resource::Table(table.keyspace.clone(), table.name.clone())]
        }
        _ => Vec::new(),
    });
    created.map(|resource| RoleChange::grant_to_creator(&creator.name, resource).into()).collect()
}

impl<'a> Planner<'a> {
    fn plan<'s>(&self, statement: &'s Statement) -> Result<RolePlan<'s>> {
        use Statement as S;
        match statement {
            S::CreateRole(create) => {
                let options = SpecifiedOptions::of_role(&create.options)?;
                self.create_role(&create.name.name, create.if_not_exists, &options)
            }
            S::CreateUser(create) => {
                let options = SpecifiedOptions::of_role(&create.options)?;
                self.create_role(&create.name.name, create.if_not_exists, &options.with_login())
            }
            S::AlterRole(alter) | S::AlterUser(alter) => {
                let options = SpecifiedOptions::of_role(&alter.options)?;
                self.alter_role(&alter.name.name, alter.if_exists, &options)
            }
            S::DropRole(drop) | S::DropUser(drop) => self.drop_role(drop).map(RolePlan::from),
            S::AddIdentity(add) => self.add_identity(add),
            S::DropIdentity(drop) => self.drop_identity(drop).map(RolePlan::from),
            S::GrantRole(grant) => self.set_membership(grant, true).map(RolePlan::from),
            S::RevokeRole(revoke) => self.set_membership(revoke, false).map(RolePlan::from),
            S::Grant(grant) => self.set_permissions(grant, true),
            S::Revoke(revoke) => self.set_permissions(revoke, false),
            S::ListPermissions(list) => self.list_permissions(list),
            S::ListRoles(list) => self.list_roles(list).map(RolePlan::from),
            S::ListUsers => self.list_users().map(RolePlan::from),
            S::ListSuperusers => self.list_superusers().map(RolePlan::from),
            S::ServiceLevel(statement) => self.plan_service_level(statement),
            _ => Err(misplanned()),
        }
    }

    /// Requires a permission on a role resource, with the message that Cassandra uses for those.
    fn require(&self, permission: Permission, resource: &Resource) -> Result<()> {
        if self.authorizer.has(permission, resource) {
            return Ok(());
        }
        Err(Error::unauthorized(format!(
            "User {} does not have sufficient privileges to perform the requested operation",
            self.identity.name()
        )))
    }

    /// Looks up a role. `subject` names it in the error.
    fn existing(&self, name: &str, subject: impl std::fmt::Display) -> Result<&'a Arc<Role>> {
        self.roles.get(name).ok_or_else(|| Error::invalid(format!("{subject} doesn't exist")))
    }

    fn is_client(&self, name: &str) -> bool {
        self.authorizer.role().is_some_and(|role| *role.name == *name)
    }

    /// Returns whether `name` is the client's role or is granted to it.
    fn is_granted_to_client(&self, name: &str) -> bool {
        let privileges = self.authorizer.role().and_then(|role| self.roles.privileges(role.id));
        privileges.is_some_and(|privileges| privileges.is_member_of(name))
    }

    /// Returns whether `role` is a superuser or inherits that status.
    fn is_superuser(&self, role: &Arc<Role>) -> bool {
        self.roles.inherited(role).iter().any(|role| role.options.superuser)
    }
}
