//! Coordinates a restore into a running cluster. The nodes verify the source, the coordinator creates
//! the schema, and each node then [loads](load) its ranges from every node of the source.

mod absences;
mod authentication;
pub(crate) mod load;
mod moment;
mod provenance;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_auth::{Resource, RoleChange};
use helenus_cluster::change::Change;
use helenus_cluster::future_timestamps;
use helenus_cluster::members::{BACKUP_LEVEL, Member};
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_jobs::task::Task;
use helenus_platform::checksum::crc32;
use helenus_schema::{Schema, Table};
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use self::moment::restore_to_moment;
use crate::choice::{self, Choice};
use crate::context::{check_cancelled, participants};
use crate::error::{BackupError, Result};
use crate::lease::Lease;
use crate::message::{
    BackupStep, CorruptCopy, LoadStep, Resumption, SourceId, StepOutput, VerifyStep,
};
use crate::purge_check::{self, PurgeCheck};
use crate::repository::SSTABLES;
use crate::restore_access::Origin;
use crate::restore_plan::{RestoreOptions, RestorePlan};
use crate::restore_roles::BackedUpRoles;
use crate::snapshot::is_unchanged;
use crate::source::{RestoreSource, is_snapshot};
use crate::steps::{self, StepRunner};
use crate::{member_source, restore_members, space};

/// Number of loads attempted while the ring changes.
const ATTEMPTS_MAX: usize = 3;
/// Time for which a finished restore waits for its views, so that small ones are readable at once.
const VIEW_BUILD_WAIT: Duration = Duration::from_secs(5);

/// The outcome of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSummary {
    /// The backup's name or the snapshot's tag.
    pub name: String,
    /// The time at which it was taken.
    pub created_at: String,
    /// The moment to which the commit log archive advanced it.
    #[serde(default)]
    pub restored_to: Option<String>,
    /// The restored tables, by their names in this cluster.
    pub tables: Vec<String>,
    /// The number of roles that were created or merged.
    pub roles: usize,
    /// Size of the SSTables that were added, summed over all nodes.
    pub bytes: u64,
    /// Lowered replication factors, skipped copies, and tables that the backup was merged into.
    pub warnings: Vec<String>,
}

pub(crate) async fn coordinate(
    runner: &Arc<StepRunner>,
    options: &RestoreOptions,
    task: &Task,
) -> Result<RestoreSummary> {
    let context = &runner.context;
    if let Some(part) = member_source::second_cluster_snapshot(context, &options.urls).await? {
        let source = member_source::open(context, &[part]).await?;
        return restore_source(runner, &source, options, task).await;
    }
    let mut options = options.clone();
    let mut notes = Vec::new();
    if let [url] = options.urls.as_slice()
        && options.backup.is_none()
        && options.at_micros.is_none()
        && !is_snapshot(context, url)
    {
        task.set_activity("reading the repository");
        let choice = choice::choose(runner, url, &options, task).await?;
        let Choice { backup, at_micros, notes: choice_notes } = choice;
        options.backup = Some(backup);
        options.at_micros = at_micros;
        notes = choice_notes;
    }
    let mut summary = match options.at_micros {
        Some(at_micros) => restore_to_moment(runner, &options, at_micros, task).await?,
        None => {
            let name = options.backup.as_deref();
            let source = RestoreSource::open(context, &options.urls, name, task).await?;
            restore_source(runner, &source, &options, task).await?
        }
    };
    summary.warnings.extend(notes);
    Ok(summary)
}

/// Returns the changes that restore the permissions on the tables that `changes` recreate.
fn retained_grants(state: &ClusterState, changes: &[helenus_schema::Change]) -> Vec<Change> {
    let mut dropped = BTreeSet::new();
    let mut recreated = BTreeSet::new();
    for change in changes {
        if let helenus_schema::Change::DropTable { keyspace, name, .. } = change {
            dropped.insert(Resource::Table(keyspace.clone(), name.clone()));
        } else if let helenus_schema::Change::PutTable(table) = change {
            recreated.insert(Resource::Table(table.keyspace.clone(), table.name.clone()));
        }
    }
    // A grant on a name that stays free would apply to the next table that takes it.
    dropped.retain(|resource| recreated.contains(resource));
    let mut grants = state.roles.as_changes();
    grants.retain(|change| {
        matches!(change, RoleChange::SetPermissions { resource, .. } if dropped.contains(resource))
    });
    grants.into_iter().map(Change::from).collect()
}

/// Restores a source that is already open. `options.urls` and `options.backup` are ignored.
pub(crate) async fn restore_source(
    runner: &Arc<StepRunner>,
    source: &RestoreSource,
    options: &RestoreOptions,
    task: &Task,
) -> Result<RestoreSummary> {
    source.manifest.check_level(&runner.context.metadata.state())?;
    let excluded = if options.partial { TableSet::default() } else { source.manifest.absent_ids() };
    let schema = source.manifest.schema_without(&excluded)?;
    let lease = source.lease(&runner.context).await;
    let mut restore = Restore {
        runner,
        options,
        source,
        id: source.id.clone(),
        schema,
        lease,
        purge_checks: Vec::new(),
        truncates: false,
        task,
    };
    let result = restore.run().await;
    if let Some(lease) = restore.lease {
        lease.release().await;
    }
    result
}

struct Restore<'a> {
    runner: &'a Arc<StepRunner>,
    options: &'a RestoreOptions,
    source: &'a RestoreSource,
    /// The id of the source for the steps.
    id: SourceId,
    /// The source's schema, without the incomplete tables unless the operator accepts them.
    schema: Schema,
    lease: Option<Lease<'a>>,
    /// One for each table that the source is merged into, unless the operator accepts resurrection.
    purge_checks: Vec<PurgeCheck>,
    /// Whether `--replace` truncates a table.
    truncates: bool,
    task: &'a Task,
}

impl Restore<'_> {
    async fn run(&mut self) -> Result<RestoreSummary> {
        let context = &self.runner.context;
        if let Some(lease) = &mut self.lease {
            lease.await_prunes(context, self.task).await?;
        }
        let state = context.metadata.state();
        if !self.options.allow_weaker_authentication {
            authentication::check(context, &state, self.source)?;
        }
        self.check_any_complete()?;
        let mut plan = self.plan(&state)?;
        let roles = self.selected_roles(&state)?;
        self.truncates = plan.truncates();
        self.purge_checks = self.plan_purge_checks(&state, &plan);
        purge_check::run(context, &self.purge_checks)?;
        let (skipped, archived_bytes) = self.verify(&state, &plan).await?;
        // Only the verification reveals the tables' share of the archive.
        if !archived_bytes.is_empty() {
            self.check_space(&state, &plan, &archived_bytes).await?;
        }
        purge_check::run(context, &self.purge_checks)?;
        let mut warnings = self.check_remaining_copies(&plan, &skipped)?;

        self.task.set_activity("creating the schema");
        check_cancelled(self.task)?;
        // Tables and grants may have changed during the verification, so only this plan counts.
        let changes = |state: &ClusterState| -> Result<Vec<Change>> {
            plan = self.plan(state)?;
            if plan.truncates() && !self.truncates {
                return Err(changed_concurrently());
            }
            let grants = retained_grants(state, &plan.changes);
            let loads = self.loaded_copies(&plan);
            Ok(plan.changes.iter().cloned().map(Change::from).chain(grants).chain(loads).collect())
        };
        context.metadata.change_with_drops(changes).await?;

        let remedy = self.remedy();
        let interrupted =
            |error| BackupError::Interrupted { cause: Box::new(error), remedy: remedy.clone() };
        let bytes = self.load(&plan, &skipped).await.map_err(interrupted)?;
        warnings.extend(self.merge_warning(&state, &plan));
        // The roles come last, so that applications cannot log in to a partially restored cluster.
        warnings.extend(roles.warnings(&context.metadata.roles()));
        let changes = |state: &ClusterState| -> Result<Vec<Change>> {
            Ok(roles.plan(state)?.into_iter().map(Change::from).collect())
        };
        if self.options.roles {
            context.metadata.change(changes).await.map_err(interrupted)?;
        }
        self.forget_progress().await;
        warnings.extend(self.await_views(&plan.targets).await);
        let ids: Vec<TableId> = plan.targets.iter().map(|table| table.id).collect();
        warnings.extend(context.metadata.wait_for_transactions(&ids).await);
        let name = self.source.manifest.name.clone();
        let created_at = self.source.manifest.created_at();
        let tables: Vec<String> = plan.targets.iter().map(|t| t.qualified_name()).collect();
        tracing::info!(source = name, bytes, "restore complete");
        warnings.extend(plan.warnings);
        warnings.extend(self.describe_absences(&tables)?);
        let roles = roles.roles.iter().len();
        Ok(RestoreSummary { name, created_at, restored_to: None, tables, roles, bytes, warnings })
    }

    /// Returns what `members` keep for a repetition, unless the source or the cluster cannot resume.
    fn plan_resumption(
        &self,
        state: &ClusterState,
        plan: &RestorePlan,
        members: &[Arc<Member>],
    ) -> Option<Resumption> {
        if self.id.name.is_none() || state.feature_level < BACKUP_LEVEL {
            return None;
        }
        let RestoreOptions { only, rename, at_micros, .. } = self.options;
        let identity = format!("{} {at_micros:?} {only:?} {rename:?}", self.id.fingerprint);
        let mut begun = Vec::new();
        for (source, target) in plan.sources.iter().zip(&plan.targets) {
            let loads = state.provenance(target.id).map_or(&[][..], |provenance| &provenance.loads);
            if !self.options.replace && loads.iter().any(|(copy, _)| copy.origin == source.uuid) {
                begun.push((source.id.0, target.id.0));
            }
        }
        let needs_download = self.source.store.local_path(SSTABLES).is_none();
        let holders = if needs_download { members } else { &[] };
        Some(Resumption {
            key: crc32(identity.as_bytes()),
            holders: holders.iter().map(|member| member.host_id).collect(),
            tables: plan.sources.iter().map(|table| table.id.0).collect(),
            begun,
        })
    }

    /// Has the members delete what they have kept for a repetition.
    async fn forget_progress(&self) {
        let Some(resumption) = &self.id.resumption else { return };
        let members = participants(&self.runner.context.metadata.state());
        let step = |_| BackupStep::FinishRestore(resumption.key);
        // A node that misses this forgets the restore after a day.
        drop(steps::run(self.runner, &members, step, None, self.task).await);
    }

    /// Waits briefly for the views of `tables`, and returns a warning for each that is not built.
    async fn await_views(&self, tables: &[Arc<Table>]) -> Vec<String> {
        let context = &self.runner.context;
        let metadata = &context.metadata;
        let unbuilt = || {
            let state = metadata.state();
            let mappings = tables.iter().flat_map(|table| state.schema.views_of(table.id));
            let views = mappings.map(|mapping| mapping.view.clone());
            Vec::from_iter(views.filter(|view| !state.view_build(view.id).is_built()))
        };
        if unbuilt().is_empty() {
            return Vec::new();
        }
        self.task.set_activity("building materialized views");
        let built = async {
            metadata.signal().wait_until(|| unbuilt().is_empty()).await;
            // A member that does not confirm this only rejects reads for a little longer.
            drop(metadata.applied_by(metadata.epoch()).await);
        };
        context.tasks.runtime().timeout(VIEW_BUILD_WAIT, built).await;
        let warning = |view: &Arc<Table>| {
            let name = view.qualified_name();
            format!(
                "materialized view {name} cannot be read until it is built; see `helenus \
                 viewbuildstatus`"
            )
        };
        unbuilt().iter().map(warning).collect()
    }

    /// Returns the roles to restore, after checking that they can be merged into `state`.
    fn selected_roles(&self, state: &ClusterState) -> Result<BackedUpRoles> {
        if !self.options.roles {
            return Ok(BackedUpRoles::default());
        }
        if self.options.only.is_some() {
            return Err(BackupError::Rejected("--roles cannot be combined with --only".to_owned()));
        }
        let roles = self.source.manifest.roles()?;
        if roles.is_empty() && roles.service_levels().iter().next().is_none() {
            let name = &self.source.manifest.name;
            return Err(BackupError::Rejected(format!("{name} contains no roles: omit --roles")));
        }
        let roles = BackedUpRoles { roles, is_same_cluster: self.origin() == Origin::ThisCluster };
        roles.plan(state).map(|_| roles)
    }

    /// Checks that the restore can proceed without the `skipped` copies, and returns warnings.
    fn check_remaining_copies(
        &self,
        plan: &RestorePlan,
        skipped: &[CorruptCopy],
    ) -> Result<Vec<String>> {
        if skipped.is_empty() {
            return Ok(Vec::new());
        }
        let mut remaining = self.source.manifest.clone();
        let mut causes = String::new();
        let mut warnings = Vec::new();
        for CorruptCopy { host_id, table, error } in skipped {
            remaining.remove_copy(host_id, *table);
            causes.push_str(error);
            causes.push('\n');
            warnings.push(format!("{error}; skipped host {host_id}'s copy of the table"));
        }
        for table in &plan.sources {
            let covered = self.source.manifest.covered_ranges(table);
            if !covered.difference(&remaining.covered_ranges(table)).is_empty() {
                return Err(BackupError::Rejected(format!(
                    "{causes}a range of {}.{} has no intact replica: restore another backup, or \
                     select other tables with --only",
                    table.keyspace, table.name
                )));
            }
        }
        let remedy = "Rows may be missing, and deleted rows may return";
        if let Err(error) = remaining.check_coverage(&self.source.backed_up(&plan.sources), remedy)
        {
            if !self.options.partial {
                return Err(BackupError::Rejected(format!(
                    "{causes}{error}; restore another backup, or accept that with --partial"
                )));
            }
            warnings.push(error.to_string());
        }
        Ok(warnings)
    }

    fn plan(&self, state: &ClusterState) -> Result<RestorePlan> {
        let random = &*self.runner.context.random;
        RestorePlan::new(&self.schema, self.origin(), state, self.options, random)
    }

    /// Returns the members that take part. Fails if one that is needed is down.
    fn members(&self, state: &ClusterState, plan: &RestorePlan) -> Result<Vec<Arc<Member>>> {
        let replicas = restore_members::replicas(state, plan.loaded_keyspaces())?;
        let parts = self.source.id.members.as_deref().unwrap_or_default();
        let asks_former_replicas =
            self.purge_checks.iter().any(|check| check.may_have_former_replicas(state));
        let mut members = Vec::new();
        for member in restore_members::survivors(state) {
            let is_up = self.runner.context.is_up(&member.host_id);
            let problem = if replicas.contains(&member.host_id) {
                "is down and would miss the restored data: start, replace or remove it first"
            } else if parts.iter().any(|part| part.host == member.host_id) {
                "is down and holds a part of the source: start it first"
            } else if self.truncates {
                "is down, and --replace needs every node to truncate a table: start, replace or \
                 remove it, or drop the table first"
            } else {
                if is_up && asks_former_replicas {
                    members.push(member);
                }
                continue;
            };
            if !is_up {
                let address = steps::address(&member);
                return Err(BackupError::Rejected(format!("{address} {problem}")));
            }
            members.push(member);
        }
        Ok(members)
    }

    async fn check_space(
        &mut self,
        state: &ClusterState,
        plan: &RestorePlan,
        archived_bytes: &BTreeMap<u32, u64>,
    ) -> Result<()> {
        if self.options.skip_space_check {
            return Ok(());
        }
        let members = self.members(state, plan)?;
        let steps = space::plan_steps(state, members, &self.id, plan, archived_bytes);
        space::check(self.runner, &steps, self.lease.as_mut(), self.task).await
    }

    /// Checks the source, the target tables and the free space, without changing anything. Returns
    /// the corrupt copies, and the size of the archived mutations of each table.
    async fn verify(
        &mut self,
        state: &ClusterState,
        plan: &RestorePlan,
    ) -> Result<(Vec<CorruptCopy>, BTreeMap<u32, u64>)> {
        if !self.options.partial {
            let remedy = "A snapshot holds the data of one node: pass the snapshots of the other \
                          nodes too, or accept missing rows with --partial. `helenus backup` saves \
                          a whole cluster";
            self.source.manifest.check_coverage(&self.source.backed_up(&plan.sources), remedy)?;
        }
        let members = self.members(state, plan)?;
        self.id.resumption = self.plan_resumption(state, plan, &members);
        self.check_space(state, plan, &BTreeMap::new()).await?;
        let existing = plan.targets.iter().filter(|t| state.schema.table_by_id(t.id).is_some());
        let mut empty_tables = Vec::new();
        if !self.options.force && !self.options.replace {
            empty_tables.extend(existing.map(|table| table.id.0));
        }
        let step = VerifyStep {
            source: self.id.clone(),
            tables: plan.sources.iter().map(|table| table.id.0).collect(),
            share: (0, 1),
            empty_tables,
            epoch: state.required_epoch(),
            tolerates_corruption: true,
            purge_checks: self.purge_checks_for_nodes(state, &members),
        };
        let step = |index| {
            BackupStep::Verify(VerifyStep { share: (index, members.len()), ..step.clone() })
        };
        let results = steps::run(self.runner, &members, step, self.lease.as_mut(), self.task);
        let outputs = results.await?.require_all()?;
        let mut corrupt = BTreeMap::new();
        let mut lost = Vec::new();
        let mut archived = BTreeMap::<u32, u64>::new();
        for output in outputs {
            let StepOutput::Verified { corrupt: copies, lost_chunks, archived_bytes } = output
            else {
                return Err(steps::unexpected_output());
            };
            lost.extend(lost_chunks);
            for (table, bytes) in archived_bytes.into_iter().flatten() {
                let sum = archived.entry(table).or_default();
                *sum = sum.saturating_add(bytes);
            }
            for copy in copies {
                corrupt.insert((copy.host_id.clone(), copy.table), copy);
            }
        }
        if !lost.is_empty() {
            return Err(BackupError::LostChunks(lost));
        }
        Ok((corrupt.into_values().collect(), archived))
    }

    /// Loads the replicas, again if the ring changes meanwhile. Returns the bytes added.
    async fn load(&mut self, committed: &RestorePlan, skipped: &[CorruptCopy]) -> Result<u64> {
        let metadata = &self.runner.context.metadata;
        for _ in 0..ATTEMPTS_MAX {
            let state = metadata.state();
            let plan = committed.refreshed(&state).ok_or_else(changed_concurrently)?;
            let members = self.members(&state, &plan)?;
            self.reset_repair_history(&plan.targets).await?;
            let source = self.id.clone();
            let epoch = state.required_epoch();
            let skipped = skipped.to_vec();
            let purge_checks = self.purge_checks_for_nodes(&state, &members);
            let tables = plan.mappings;
            let step = BackupStep::Load(LoadStep { source, tables, skipped, epoch, purge_checks });
            let lease = self.lease.as_mut();
            let results =
                steps::run(self.runner, &members, |_| step.clone(), lease, self.task).await;
            // A repair that ran meanwhile did not see all restored tombstones. The commit also
            // brings this node's state up to date for the checks below.
            let reset = self.reset_repair_history(&plan.targets).await;
            let results = results?;
            let current = metadata.state();
            if !state.has_same_ring(&current) {
                tracing::info!("ring changed during the restore, loading again");
                continue;
            }
            if !is_unchanged(&state, &current, &plan.targets) {
                return Err(changed_concurrently());
            }
            let outputs = results.require_all()?;
            reset?;
            let mut loaded_bytes = 0_u64;
            let mut allowed = Vec::new();
            for output in outputs {
                let StepOutput::Loaded { bytes, future_tables } = output else {
                    return Err(steps::unexpected_output());
                };
                loaded_bytes = loaded_bytes.saturating_add(bytes);
                allowed.extend(future_tables.into_iter().flatten().map(TableId));
            }
            allowed.retain(|id| plan.targets.iter().any(|table| table.id == *id));
            if !allowed.is_empty() {
                let allow = |state: &ClusterState| -> Result<Vec<Change>> {
                    Ok(future_timestamps::allow(state, &allowed))
                };
                metadata.change(allow).await?;
            }
            return Ok(loaded_bytes);
        }
        Err(BackupError::ClusterChanged)
    }

    async fn reset_repair_history(&self, tables: &[Arc<Table>]) -> Result<()> {
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            let existing = tables.iter().filter(|t| state.schema.table_by_id(t.id).is_some());
            Ok(existing.map(|table| Change::ResetRepairHistory { table: table.id }).collect())
        };
        self.runner.context.metadata.change(plan).await.map(drop)
    }
}

fn changed_concurrently() -> BackupError {
    let message = "a target table was altered, truncated or dropped during the restore";
    BackupError::Rejected(message.to_owned())
}
