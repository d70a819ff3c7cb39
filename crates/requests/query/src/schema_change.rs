//! Commits DDL statements and truncations to the metadata log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::DetachedResponse;
use helenus_cluster::change::Change;
use helenus_cluster::future_timestamps;
use helenus_cluster::members::FOLDING_LEVEL;
use helenus_cluster::state::ClusterState;
use helenus_platform::meter::{ClientAccount, Meter, WorkClass};
use helenus_platform::runtime::BoxFuture;
use helenus_request::error::{Error, Result};
use helenus_request::identity::Identity;
use helenus_schema::{Index, Table};

use crate::authorize::Authorizer;
use crate::ddl::{self, DdlContext, DdlPlan};
use crate::guardrails::definition::check_drop_table;
use crate::prepared::{Plan, Prepared};
use crate::roles::creator_grants;
use crate::services::Services;

/// A DDL statement or truncation. It is planned against the cluster state that it is committed on.
pub(crate) struct SchemaChange {
    pub(crate) prepared: Arc<Prepared>,
    pub(crate) identity: Identity,
    /// The account that pays for the planning.
    pub(crate) account: Option<Arc<ClientAccount>>,
    /// The connection's current keyspace.
    pub(crate) keyspace: Option<String>,
    /// The statement's timestamp, in microseconds.
    pub(crate) now: i64,
    /// The `USING TIMEOUT` of a truncation.
    pub(crate) timeout: Option<Duration>,
}

fn check_encryption(state: &ClusterState, plan: &DdlPlan) -> Result<()> {
    if plan.requires_encryption && state.encryption.master_key().is_none() {
        return Err(Error::config(
            "scylla_encryption_options asks for encryption, but this cluster is not encrypted; \
             set encryption.key_file on every node, or remove the option",
        ));
    }
    Ok(())
}

fn check_feature_level(state: &ClusterState, plan: &DdlPlan) -> Result<()> {
    for change in &plan.changes {
        let helenus_schema::Change::PutTable(table) = change else { continue };
        for index in table.indexes.iter().filter(|index| index.word_analyzer().is_some()) {
            if index.options.contains_key(Index::ASCII_OPTION) {
                require_level(state, FOLDING_LEVEL, "The option 'ascii' of a text index")?;
            }
        }
        if table.options.allows_future_timestamps() {
            require_level(state, future_timestamps::LEVEL, "allow_future_timestamps")?;
        }
    }
    Ok(())
}

/// Gives the text indexes that `plan` creates the latest analyzers, if all members have those.
fn upgrade_new_analyzers(state: &ClusterState, plan: &mut DdlPlan) {
    if state.feature_level < FOLDING_LEVEL {
        return;
    }
    for change in &mut plan.changes {
        let helenus_schema::Change::PutTable(table) = change else { continue };
        let existing = state.schema.table_by_id(table.id).map_or(&[][..], |old| &old.indexes[..]);
        for index in &mut Arc::make_mut(table).indexes {
            if existing.iter().all(|other| other.name != index.name) {
                index.upgrade_analyzer();
            }
        }
    }
}

/// Rejects `feature` while a node that lacks it may be a member.
fn require_level(state: &ClusterState, level: u32, feature: &str) -> Result<()> {
    if state.feature_level < level {
        return Err(Error::invalid(format!(
            "{feature} needs feature level {level}; upgrade every node, and then run \
             `helenus finalizeupgrade`"
        )));
    }
    Ok(())
}

impl SchemaChange {
    /// Commits the change and writes the response. Returns `false` if it was a no-op.
    pub(crate) fn commit<'a>(
        self,
        services: &'a Services,
        response: &'a mut DetachedResponse,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let limits = &services.guardrails.limits;
            let uuid = services.random.uuid_v4();
            let keyspace = self.keyspace.as_deref();
            let mut ddl_plan = DdlPlan::default();
            let plan = |state: &ClusterState| {
                // A permission may have been revoked, or a name reused, since the statement started.
                let authorizer = Authorizer::new(services, &state.roles, &self.identity)?;
                authorizer.authorize(&state.schema, keyspace, &self.prepared.plan)?;
                ddl_plan = match &self.prepared.plan {
                    Plan::Truncate(table) => plan_truncation(state, table)?,
                    Plan::Ddl(statement) => {
                        let to_owned_entry =
                            |(name, nodes): (&str, usize)| (name.to_owned(), nodes);
                        let datacenters: BTreeMap<String, usize> =
                            state.ring.data_centers().into_iter().map(to_owned_entry).collect();
                        let context = DdlContext {
                            schema: &state.schema,
                            keyspace,
                            now: self.now,
                            uuid,
                            datacenters: &datacenters,
                            is_single_copy: state.accepts_any_replication(),
                            limits,
                            dialect: self.prepared.dialect,
                            meter: &Meter::new(WorkClass::Exempt, self.account.clone()),
                        };
                        let mut plan = ddl::plan(&context, statement)?;
                        check_encryption(state, &plan)?;
                        check_feature_level(state, &plan)?;
                        upgrade_new_analyzers(state, &mut plan);
                        let changes =
                            state.schema.with_derived_changes(plan.changes, &*services.random)?;
                        DdlPlan { changes, ..plan }
                    }
                    _ => DdlPlan::default(),
                };
                let grants = creator_grants(state, &self.identity, &ddl_plan.changes);
                Ok(ddl_plan.changes.iter().cloned().map(Change::from).chain(grants).collect())
            };
            let commit_result = match &self.prepared.plan {
                Plan::Truncate(table) => {
                    check_drop_table(limits)?;
                    services.coordinator.truncate(table, self.timeout, plan).await?
                }
                _ => services.metadata.change_with_drops(plan).await?,
            };
            if let Some(table) = ddl_plan.enables_transactions {
                ddl_plan.warnings.extend(services.metadata.wait_for_transactions(&[table]).await);
            }
            response.with_writer(|writer| {
                match &ddl_plan.event {
                    Some(change) => writer.schema_change(change),
                    None => writer.void(),
                }
                for warning in ddl_plan.warnings {
                    writer.warn(warning);
                }
                for host in &commit_result.lagging {
                    let member = commit_result.state.members.get(host);
                    let node =
                        member.map_or(host.to_string(), |member| member.cql_address.to_string());
                    writer.warn(format!(
                    "The schema change is committed, but node {node} has not acknowledged it yet; \
                     see `helenus status`"
                ));
                }
            });
            Ok(!ddl_plan.changes.is_empty())
        })
    }
}

fn plan_truncation(state: &ClusterState, table: &Table) -> Result<DdlPlan> {
    // The table may have been dropped while the statement was queued.
    if state.schema.table_by_id(table.id).is_none() {
        return Err(Error::invalid(format!("table {} does not exist", table.name)));
    }
    let mut changes = vec![helenus_schema::Change::Truncate { table: table.id }];
    for mapping in state.schema.views_of(table.id) {
        changes.push(helenus_schema::Change::Truncate { table: mapping.view.id });
    }
    Ok(DdlPlan { changes, ..DdlPlan::default() })
}
