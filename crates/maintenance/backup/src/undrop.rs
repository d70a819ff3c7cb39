//! Undoing a DROP or TRUNCATE: finds its automatic snapshots on the members, and restores them.

mod opted_out;

use std::sync::Arc;

use cql_lite::types::text::print_timestamp_iso;
use futures_util::future::join_all;
use helenus_cluster::state::ClusterState;
use helenus_jobs::task::Task;
use helenus_schema::Table;
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use crate::auto_snapshot::{Candidate, HeldSnapshot, candidates};
use crate::context::{BackupContext, catch_up, participants};
use crate::error::{BackupError, Result};
use crate::manifest::removal::RemovalKind;
use crate::member_source;
use crate::member_store::MemberStore;
use crate::restore::{self, RestoreSummary};
use crate::restore_members;
use crate::restore_plan::{RestoreOptions, split_name};
use crate::steps::{self, StepRunner};

/// Which DROP or TRUNCATE to undo, and where to put the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndropOptions {
    /// A dropped keyspace, or the `keyspace.table` of a dropped or truncated table.
    pub name: String,
    /// The tag of any node's snapshot of the statement. Defaults to the latest statement.
    pub snapshot: Option<String>,
    /// A new name, in the same form as `name`.
    pub rename: Option<String>,
    /// Merges into another table that has the name and is not empty.
    pub force: bool,
    /// Discards the rows that a table of that name has now.
    #[serde(default)]
    pub replace: bool,
    /// Accepts snapshots that do not intersect every write quorum.
    pub partial: bool,
    /// Accepts that rows may return whose tombstones a table has purged.
    #[serde(default)]
    pub allow_resurrection: bool,
    /// Accepts that roles may read the rows through grants on a keyspace or table that the rows do
    /// not come from.
    #[serde(default)]
    pub allow_readers: bool,
}

/// A DROP or TRUNCATE of which members have automatic snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedRemoval {
    /// The statement.
    pub kind: RemovalKind,
    /// The keyspace, or `keyspace.table`.
    pub name: String,
    /// The time of the statement, according to the first node that took a snapshot.
    pub removed_at: String,
    /// The tag of one node's snapshot, for [`UndropOptions::snapshot`].
    pub snapshot: String,
    /// Number of nodes that have a snapshot.
    pub nodes: usize,
    /// Size of the snapshots, summed over those nodes.
    pub bytes: u64,
}

impl From<&Candidate<'_>> for ListedRemoval {
    fn from(candidate: &Candidate<'_>) -> ListedRemoval {
        let snapshot = &candidate.newest.snapshot;
        ListedRemoval {
            kind: snapshot.removal.kind,
            name: candidate.name(),
            removed_at: print_timestamp_iso(candidate.removed_at_micros() / 1000),
            snapshot: snapshot.tag.clone(),
            nodes: candidate.hosts().len(),
            bytes: candidate.bytes(),
        }
    }
}

/// The statements that can be undone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalList {
    /// Oldest first.
    pub removals: Vec<ListedRemoval>,
    /// The nodes whose snapshots are unknown, each with the reason.
    pub skipped_nodes: Vec<String>,
}

/// The outcome of an undrop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndropSummary {
    /// The statement that was undone.
    pub removal: ListedRemoval,
    /// The restored tables and their size.
    pub restored: RestoreSummary,
}

/// The automatic snapshots of the members.
struct Inventory {
    held: Vec<HeldSnapshot>,
    failures: Vec<String>,
    /// Whether one of `failures` is that of a node that is up.
    has_live_failure: bool,
    /// At least as new as the schema of every node that responded.
    state: Arc<ClusterState>,
}

async fn take_inventory(context: &BackupContext, name: Option<&str>) -> Result<Inventory> {
    let store = MemberStore::new(context);
    let members = restore_members::survivors(&context.metadata.state());
    let responses = join_all(members.iter().map(|member| store.auto_snapshots(member, name))).await;
    let mut held = Vec::new();
    let mut failures = Vec::new();
    let mut has_live_failure = false;
    let mut epoch = 0;
    for (member, response) in members.iter().zip(responses) {
        match response {
            Ok((member_epoch, snapshots)) => {
                epoch = epoch.max(member_epoch);
                let host = member.host_id;
                held.extend(snapshots.into_iter().map(|snapshot| HeldSnapshot { host, snapshot }));
            }
            Err(error) => {
                has_live_failure |= context.is_up(&member.host_id);
                failures.push(format!("{}: {error}", steps::address(member)));
            }
        }
    }
    Ok(Inventory { held, failures, has_live_failure, state: catch_up(context, epoch).await? })
}

pub(crate) async fn list(context: &BackupContext, name: Option<&str>) -> Result<RemovalList> {
    let Inventory { held, failures, state, .. } = take_inventory(context, name).await?;
    let table = name.and_then(|name| split_name(name).1);
    let removals = candidates(&held, &state, table).iter().rev().map(ListedRemoval::from).collect();
    Ok(RemovalList { removals, skipped_nodes: failures })
}

pub(crate) async fn run(
    runner: &Arc<StepRunner>,
    options: &UndropOptions,
    task: &Task,
) -> Result<UndropSummary> {
    let context = &runner.context;
    let name = options.name.as_str();
    let table = split_name(name).1;
    if options.rename.as_ref().is_some_and(|new| new.contains('.') != table.is_some()) {
        let message = "the name and --as must both be keyspaces, or both be KEYSPACE.TABLE";
        return Err(BackupError::Rejected(message.to_owned()));
    }
    task.set_activity("finding the snapshots");
    let Inventory { held, failures, has_live_failure, state } =
        take_inventory(context, Some(name)).await?;
    if has_live_failure {
        return Err(BackupError::NodesFailed(format!(
            "{}\nNothing was changed. Check these nodes, and repeat the command",
            failures.join("\n")
        )));
    }
    let name_absent = |error| name_absent_nodes(error, &failures);
    let candidates = candidates(&held, &state, table);
    let candidate = select(context, &state, &candidates, options).map_err(name_absent)?;
    let source = member_source::open(context, &candidate.parts()).await?;
    let schema = source.manifest.schema()?;
    let is_selected = |other: &&Arc<Table>| {
        !other.is_derived() && candidate.table.is_none_or(|table| table.id == other.id.0)
    };
    let tables = schema.tables().values().filter(is_selected).cloned();
    let (opted_out, tables): (Vec<_>, Vec<_>) =
        tables.partition(|table| opted_out::has_no_copy(&source.manifest, table));

    let mut warnings = Vec::new();
    for failure in &failures {
        warnings.push(format!("{failure}; skipped any snapshot that it has"));
    }
    if !options.partial {
        let remedy = coverage_remedy(context, &state, candidate);
        source.manifest.check_coverage(&tables, &remedy).map_err(name_absent)?;
    } else if let Err(error) = source.manifest.check_coverage(&tables, PARTIAL_RISK) {
        warnings.push(error.to_string());
    }
    let remedy = backup_remedy(context, name);
    warnings.extend(opted_out::check(&opted_out, &tables, options.partial, &remedy)?);
    // The rows that were written after a TRUNCATE are newer than the restored ones, and remain.
    let is_same_table = options.rename.as_ref().is_none_or(|new| new == name)
        && candidate.table.is_some_and(|t| state.schema.table_by_id(TableId(t.id)).is_some());
    if options.force && !is_same_table && tables.iter().any(|table| table.counter) {
        warnings.push(COUNTER_MERGE.to_owned());
    }
    if !is_same_table && !state.roles.is_empty() {
        warnings.push(format!("the permissions on {name} are not restored: grant them again"));
    }
    let restore_options = RestoreOptions {
        only: Some(name.to_owned()),
        rename: options.rename.clone(),
        force: options.force || is_same_table,
        replace: options.replace,
        partial: options.partial,
        allow_resurrection: options.allow_resurrection,
        allow_readers: options.allow_readers,
        ..RestoreOptions::default()
    };
    let mut restored = restore::restore_source(runner, &source, &restore_options, task).await?;
    restored.warnings.extend(warnings);
    Ok(UndropSummary { removal: ListedRemoval::from(candidate), restored })
}

/// Adds the nodes that could not be asked to an error about missing snapshots.
fn name_absent_nodes(error: BackupError, failures: &[String]) -> BackupError {
    if failures.is_empty() {
        return error;
    }
    BackupError::NodesFailed(format!(
        "{}\nStart these nodes first, because they may have snapshots. Without them: {error}",
        failures.join("\n")
    ))
}

const CAUSES: &str = "Snapshots are missing after `helenus clearsnapshot`, with \
                      snapshot.auto_snapshot or the table's allow_auto_snapshot set to false, and \
                      if a single node's tables were empty";
const PARTIAL_RISK: &str = "Rows may be missing, and deleted rows may return";
const COUNTER_MERGE: &str = "a counter that was incremented in both tables may not hold the sum; \
                             restore under another name with --as to read the old values";

/// Returns the removal that `options` name.
fn select<'a, 'h>(
    context: &BackupContext,
    state: &ClusterState,
    candidates: &'a [Candidate<'h>],
    options: &UndropOptions,
) -> Result<&'a Candidate<'h>> {
    let name = &options.name;
    let mut matching = candidates.iter().filter(|candidate| candidate.name() == *name);
    if let Some(tag) = &options.snapshot {
        return matching.find(|candidate| candidate.has_tag(tag)).ok_or_else(|| {
            BackupError::Rejected(format!(
                "no node has an automatic snapshot {tag} of {name}; see `helenus undrop --list`"
            ))
        });
    }
    let causes = opted_out::explain_truncation(state, name).unwrap_or_else(|| CAUSES.to_owned());
    let causes = format!("{causes}. {}", backup_remedy(context, name));
    let Some(latest) = matching.next() else {
        return Err(BackupError::Rejected(format!(
            "no node has an automatic snapshot of a DROP or TRUNCATE of {name}; \
             `helenus undrop --list` shows those that exist. {causes}"
        )));
    };
    if is_followed_by_another(state, latest) {
        let ListedRemoval { kind, removed_at, snapshot, .. } = ListedRemoval::from(latest);
        return Err(BackupError::Rejected(format!(
            "no node has an automatic snapshot of the latest DROP or TRUNCATE of {name}; to undo \
             the earlier {} of {removed_at}, add --snapshot {snapshot}. {causes}",
            kind.statement()
        )));
    }
    Ok(latest)
}

/// Returns whether `state` shows that the table was dropped or truncated again after `candidate`.
fn is_followed_by_another(state: &ClusterState, candidate: &Candidate<'_>) -> bool {
    let removal = candidate.removal();
    let Some(table) = candidate.table else { return false };
    if removal.kind == RemovalKind::Truncate
        && state.schema.table_by_id(TableId(table.id)).is_none()
    {
        return true;
    }
    // A node that is up to date takes its snapshot at the epoch before the statement's.
    let current = state.schema.table(&removal.keyspace, &table.name);
    current.is_some_and(|table| state.truncated_at(table.id) > removal.epoch.saturating_add(1))
}

fn coverage_remedy(
    context: &BackupContext,
    state: &ClusterState,
    candidate: &Candidate<'_>,
) -> String {
    let hosts = candidate.hosts();
    let members = participants(state);
    let lacking = members.iter().filter(|member| !hosts.contains(&member.host_id));
    let lacking: Vec<String> = lacking.map(|member| steps::address(member)).collect();
    let mut remedy =
        "A snapshot is lost when it is cleared, or its node is replaced or removed, and is late \
         if its node logs that it has failed. "
            .to_owned();
    if !lacking.is_empty() {
        remedy.push_str(&format!("There is none on {}. ", lacking.join(", ")));
    }
    let restore = backup_remedy(context, &candidate.name());
    format!("{remedy}{restore}. Otherwise, --partial restores what is left. {PARTIAL_RISK}")
}

fn backup_remedy(context: &BackupContext, name: &str) -> String {
    let url = if context.config.url.is_empty() { "URL" } else { &context.config.url };
    format!("With a backup, run `helenus restore {url} --at TIME --only {name}`")
}
