//! The permissions that each kind of statement needs, as in Cassandra 5.0.

use std::sync::Arc;

use cql_lite::ast::{self, AlterView, AnnotationTarget, QualifiedName, Statement};
use helenus_auth::{Permission, Resource};
use helenus_request::error::{Error, Result};
use helenus_schema::{Schema, Table, TableSource};

use super::{Authorizer, with_authorizer};
use crate::ddl::resolve_keyspace;
use crate::masks::ColumnMasks;
use crate::modify::ModifyPlan;
use crate::prepared::Plan;
use crate::request::Request;
use crate::restriction::{ColumnRef, find_column};
use crate::select::SelectPlan;
use crate::transaction::TransactionPlan;

/// The masks that apply to a statement's result, or `None` if the client may see clear values.
type ResultMasks = Option<Arc<ColumnMasks>>;

/// Authorizes one execution of `plan`.
#[inline]
pub(crate) fn authorize_statement(request: &Request<'_>, plan: &Plan) -> Result<ResultMasks> {
    with_authorizer(request, |authorizer| {
        authorizer.authorize(request.schema, request.keyspace, plan)
    })
}

/// Authorizes one execution of a protocol-level batch.
pub(crate) fn authorize_batch(request: &Request<'_>, plans: &[&ModifyPlan]) -> Result<ResultMasks> {
    with_authorizer(request, |authorizer| authorizer.authorize_modifications(plans.iter().copied()))
}

/// Returns the masks of each read of an authorized transaction, or none if no read has any.
pub(crate) fn transaction_masks(
    request: &Request<'_>,
    plan: &TransactionPlan,
) -> Result<Vec<ResultMasks>> {
    if plan.reads.iter().all(|read| read.select.table.masks.is_empty()) {
        return Ok(Vec::new());
    }
    with_authorizer(request, |authorizer| authorizer.authorize_transaction(plan))
}

fn table_resource(table: &Table) -> Resource {
    Resource::Table(table.keyspace.clone(), table.base_name().unwrap_or(&table.name).to_owned())
}

impl Authorizer<'_> {
    /// Authorizes `plan`. `keyspace` is the connection's current keyspace.
    #[inline]
    pub(crate) fn authorize(
        &self,
        schema: &Schema,
        keyspace: Option<&str>,
        plan: &Plan,
    ) -> Result<ResultMasks> {
        match plan {
            Plan::Select(plan) => self.authorize_select(schema, plan),
            Plan::Modify(plan) => self.authorize_modifications([&**plan]),
            Plan::Batch(batch) => {
                self.authorize_modifications(batch.statements.iter().map(|plan| &**plan))
            }
            // Each of its reads has masks of its own: see `transaction_masks`.
            Plan::Transaction(plan) => self.authorize_transaction(plan).map(|_| None),
            Plan::Truncate(table) => {
                self.require_on_table(Permission::Modify, table).map(|()| None)
            }
            Plan::Ddl(statement) => self.authorize_ddl(schema, keyspace, statement).map(|()| None),
            // Every client may read the schema.
            Plan::Use(_) | Plan::Describe(_) => Ok(None),
            // `crate::roles` authorizes these against the roles that they read or commit on.
            Plan::Role(_) => Ok(None),
            Plan::Explain(explain) => self.authorize_explained(schema, keyspace, &explain.plan),
        }
    }

    /// Keeps the recursion out of [`Self::authorize`], so that it can be inlined.
    #[cold]
    #[inline(never)]
    fn authorize_explained(
        &self,
        schema: &Schema,
        keyspace: Option<&str>,
        plan: &Plan,
    ) -> Result<ResultMasks> {
        self.authorize(schema, keyspace, plan)
    }

    #[inline]
    fn authorize_select(&self, schema: &Schema, plan: &SelectPlan) -> Result<ResultMasks> {
        let table = &*plan.table;
        if table.source == TableSource::Virtual {
            return self.authorize_system_table(table).map(|()| None);
        }
        self.require_on_table(Permission::Select, table)?;
        if table.is_view() {
            self.authorize_view_filter(schema, table)?;
        }
        if table.masks.is_empty() {
            return Ok(None);
        }
        self.result_masks(table, &plan.probed_columns())
    }

    /// A row's presence in a view reveals as much of a masked column as the same filter in a query.
    /// As in Cassandra, restrictions on the base table's primary key are exempt.
    #[inline(never)]
    fn authorize_view_filter(&self, schema: &Schema, view: &Table) -> Result<()> {
        // The read of a dropped view fails.
        let Some(mapping) = schema.view_mapping(view.id) else { return Ok(()) };
        let mut probed_columns = Vec::new();
        for column in mapping.restricted_columns() {
            if !column.kind.is_key() && mapping.base.masks.contains_key(&column.id) {
                probed_columns.push(find_column(&mapping.base, &column.name)?.0);
            }
        }
        if !probed_columns.is_empty() {
            self.result_masks(&mapping.base, &probed_columns)?;
        }
        Ok(())
    }

    /// Authorizes every statement of a transaction, whichever branch will run. Returns the masks of
    /// each read.
    #[inline(never)]
    fn authorize_transaction(&self, plan: &TransactionPlan) -> Result<Vec<ResultMasks>> {
        let mut masks = Vec::with_capacity(plan.reads.len());
        for read in &plan.reads {
            let table = &*read.select.table;
            self.require_on_table(Permission::Select, table)?;
            if table.masks.is_empty() {
                masks.push(None);
                continue;
            }
            let mut probed_columns = read.select.probed_columns();
            probed_columns.extend(&read.used_columns);
            masks.push(self.result_masks(table, &probed_columns)?);
        }
        for write in plan.writes() {
            self.require_on_table(Permission::Modify, &write.table)?;
            let probed_columns = write.calculated_columns();
            if !probed_columns.is_empty() {
                self.require_on_table(Permission::Select, &write.table)?;
                if !write.table.masks.is_empty() {
                    self.result_masks(&write.table, &probed_columns)?;
                }
            }
        }
        Ok(masks)
    }

    fn authorize_system_table(&self, table: &Table) -> Result<()> {
        match (table.keyspace.as_str(), table.name.as_str()) {
            // Drivers need these. `RowVisibility` filters the traces and estimates.
            ("system_schema" | "system_virtual_schema" | "system_traces", _)
            | ("system", "local" | "peers" | "peers_v2" | "size_estimates" | "table_estimates") => {
                Ok(())
            }
            // The statements of other clients can contain any value as a literal.
            ("system", "prepared_statements") | ("system_views", "queries") => {
                self.require(Permission::Select, &table_resource(table))?;
                self.require(Permission::Select, &Resource::AllKeyspaces)?;
                self.require(Permission::Unmask, &Resource::AllKeyspaces)
            }
            ("system_auth", _) => self.require(Permission::Select, &table_resource(table)),
            _ if !self.enforces_data_access => Ok(()),
            _ => self.require(Permission::Select, &table_resource(table)),
        }
    }

    /// Authorizes the statements of one request. Its conditional statements share one table.
    #[inline]
    fn authorize_modifications<'p>(
        &self,
        plans: impl IntoIterator<Item = &'p ModifyPlan>,
    ) -> Result<ResultMasks> {
        let mut first_table = None;
        let mut masked_table = None;
        let mut probed_columns = Vec::new();
        for plan in plans {
            // The result has the columns of the first plan, which may predate an `ALTER TABLE`.
            let result_table = *first_table.get_or_insert(&plan.table);
            self.require_on_table(Permission::Modify, &plan.table)?;
            if !plan.is_conditional() {
                continue;
            }
            self.require_on_table(Permission::Select, &plan.table)?;
            if !result_table.masks.is_empty() && result_table.id == plan.table.id {
                masked_table = Some(result_table);
                let conditions = plan.conditions.columns().iter();
                probed_columns.extend(conditions.map(|condition| condition.column));
                if let Some(constraints) = &plan.constraints {
                    probed_columns.extend(constraints.probed_columns());
                }
            }
        }
        masked_table.map_or(Ok(None), |table| self.result_masks(table, &probed_columns))
    }

    /// Returns the masks of a result from `table`. The statement compares the clear values of
    /// `probed_columns` with operands of the client's choice, which reveals them by search.
    fn result_masks(&self, table: &Table, probed_columns: &[ColumnRef]) -> Result<ResultMasks> {
        let granted = self.granted_on(table);
        if self.is_superuser() || granted.contains(Permission::Unmask) {
            return Ok(None);
        }
        let may_probe = granted.contains(Permission::SelectMasked);
        let masks = ColumnMasks::new(table, may_probe)?;
        let names = masks.names_among(table, probed_columns);
        if !may_probe && !names.is_empty() {
            return Err(Error::unauthorized(format!(
                "User {} has no UNMASK nor SELECT_MASKED permission on table {}, cannot query \
                 masked columns [{}]",
                self.identity.name(),
                table.qualified_name(),
                names.join(", ")
            )));
        }
        Ok(Some(Arc::new(masks)))
    }

    #[inline]
    fn require_on_table(&self, permission: Permission, table: &Table) -> Result<()> {
        if self.may_access(permission, table) {
            return Ok(());
        }
        Err(self.denied(permission, &table_resource(table)))
    }

    #[inline]
    pub(super) fn may_access(&self, permission: Permission, table: &Table) -> bool {
        !self.enforces_data_access
            || self.is_superuser()
            || self.granted_on(table).contains(permission)
    }

    fn authorize_ddl(
        &self,
        schema: &Schema,
        current_keyspace: Option<&str>,
        statement: &Statement,
    ) -> Result<()> {
        use Permission::{Alter, Create, Drop};
        use Statement as S;
        if !self.enforces_data_access {
            return Ok(());
        }
        let keyspace =
            |name: &QualifiedName| resolve_keyspace(name, current_keyspace).map(str::to_owned);
        let table = |name: &QualifiedName| {
            keyspace(name).map(|keyspace| Resource::Table(keyspace, name.name.name.clone()))
        };
        let (permission, resource) = match statement {
            S::CreateKeyspace(_) => (Create, Resource::AllKeyspaces),
            S::AlterKeyspace(alter) => (Alter, Resource::Keyspace(alter.keyspace.name.clone())),
            S::DropKeyspace(drop) => (Drop, Resource::Keyspace(drop.name.name.clone())),
            S::CreateTable(create) => (Create, Resource::AllTables(keyspace(&create.table)?)),
            S::CreateTableLike(create) => {
                self.require(Permission::Select, &table(&create.source)?)?;
                (Create, Resource::AllTables(keyspace(&create.table)?))
            }
            S::Annotate(annotate) => match &annotate.target {
                AnnotationTarget::Keyspace(name) => (Alter, Resource::Keyspace(name.name.clone())),
                AnnotationTarget::Table(name) | AnnotationTarget::Column(name, _) => {
                    (Alter, table(name)?)
                }
                AnnotationTarget::Type(name) | AnnotationTarget::Field(name, _) => {
                    (Alter, Resource::AllTables(keyspace(name)?))
                }
            },
            S::AlterTable(alter) => (Alter, table(&alter.table)?),
            S::DropTable(drop) => (Drop, table(&drop.name)?),
            S::CreateType(create) => (Create, Resource::AllTables(keyspace(&create.name)?)),
            S::AlterType(alter) => (Alter, Resource::AllTables(keyspace(&alter.name)?)),
            S::DropType(drop) => (Drop, Resource::AllTables(keyspace(&drop.name)?)),
            S::CreateIndex(create) => (Alter, table(&create.table)?),
            S::DropIndex(drop) => {
                let keyspace = schema.keyspace(&keyspace(&drop.name)?);
                match keyspace.and_then(|keyspace| keyspace.index(drop.name.name.as_str())) {
                    Some((table, _)) => (Alter, table_resource(table)),
                    None => return Ok(()),
                }
            }
            S::CreateView(create) => (
                Alter,
                Resource::Table(keyspace(&create.view)?, create.base_table.name.name.clone()),
            ),
            S::AlterView(AlterView { view: name, .. }) | S::DropView(ast::Drop { name, .. }) => {
                match schema.table(&keyspace(name)?, name.name.as_str()) {
                    Some(view) if view.is_view() => (Alter, table_resource(view)),
                    _ => return Ok(()),
                }
            }
            S::CreateFunction(create) => {
                (Create, Resource::KeyspaceFunctions(keyspace(&create.name)?))
            }
            S::CreateAggregate(create) => {
                let functions = Resource::KeyspaceFunctions(keyspace(&create.name)?);
                self.require(Create, &functions)?;
                // The state function is in the same keyspace.
                (Permission::Execute, functions)
            }
            // These need a permission only on an existing object, and none can exist.
            S::DropFunction(_) | S::DropAggregate(_) => return Ok(()),
            S::CreateTrigger(_) | S::DropTrigger(_) => {
                return self.require_superuser("Only superusers are allowed to manage triggers");
            }
            S::Select(_)
            | S::Insert(_)
            | S::Update(_)
            | S::Delete(_)
            | S::Batch(_)
            | S::Transaction(_)
            | S::Use(_)
            | S::Truncate(_)
            | S::Describe(_)
            | S::Explain(_)
            | S::CreateRole(_)
            | S::AlterRole(_)
            | S::DropRole(_)
            | S::CreateUser(_)
            | S::AlterUser(_)
            | S::DropUser(_)
            | S::AddIdentity(_)
            | S::DropIdentity(_)
            | S::GrantRole(_)
            | S::RevokeRole(_)
            | S::Grant(_)
            | S::Revoke(_)
            | S::ListPermissions(_)
            | S::ListRoles(_)
            | S::ListUsers
            | S::ListSuperusers
            | S::ServiceLevel(_) => {
                return Err(Error::server("the statement was wrongly planned as a schema change"));
            }
        };
        self.require(permission, &resource)
    }
}
