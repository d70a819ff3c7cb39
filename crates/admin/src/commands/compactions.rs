//! Commands that flush and compact tables, and that inspect and control compactions.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_frontend::reports::{ActiveCompaction, sstable_tasks};
use helenus_jobs::task::Task;
use helenus_node::managed::ManagedServices;
use helenus_schema::{Schema, Table};
use helenus_storage::Engine;
use helenus_storage::options::StrategyOptions;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, change_setting, register};
use crate::commands::tasks::{begin_table, spawn_task};
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

pub(super) static COMMANDS: &[Registration] = &[
    register::<CompactionStats>(),
    register::<Flush>(),
    register::<Compact>(),
    register::<CompactFiles>(),
    register::<GarbageCollect>(),
    register::<SetAutoCompaction>(),
    register::<StatusAutoCompaction>(),
    register::<StopCompaction>(),
    register::<SetCompactionThroughput>(),
];

/// Compaction statistics (`nodetool compactionstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CompactionStatsReport {
    /// Maximum number of concurrent compactions.
    pub concurrent_compactors: u64,
    /// Combined write rate limit in bytes per second, or `None` if unlimited.
    pub compaction_throughput: Option<u64>,
    /// Estimated number of pending compactions, by `keyspace.table`.
    pub pending_tasks: BTreeMap<String, u64>,
    /// Compactions completed since startup.
    pub compactions_completed: u64,
    /// Compactions that failed. They are retried.
    pub compactions_failed: u64,
    /// Compactions stopped by an operator.
    pub compactions_stopped: u64,
    /// SSTable bytes read by compactions.
    pub bytes_compacted: u64,
    /// Compactions and index builds in progress.
    pub active: Vec<ActiveCompaction>,
}

fn stats(engine: &Engine, schema: &Schema, compactors: usize) -> CompactionStatsReport {
    let metrics = engine.metrics();
    let pending = schema.tables().values().filter_map(|table| {
        let pending = engine.table_stats(table.id)?.compactions_pending;
        (pending > 0).then(|| (format!("{}.{}", table.keyspace, table.name), pending))
    });
    CompactionStatsReport {
        concurrent_compactors: compactors as u64,
        compaction_throughput: Some(engine.compaction_rate()).filter(|rate| *rate > 0),
        pending_tasks: pending.collect(),
        compactions_completed: metrics.compactions.get(),
        compactions_failed: metrics.compaction_failures.get(),
        compactions_stopped: metrics.compactions_stopped.get(),
        bytes_compacted: metrics.compaction_bytes_read.get(),
        active: sstable_tasks(engine, schema).into_iter().map(|(_, task)| task).collect(),
    }
}

/// Returns [`CompactionStatsReport`].
#[derive(Debug, Serialize, Deserialize)]
pub struct CompactionStats;

impl Command for CompactionStats {
    const NAME: &str = "compactionstats";
    const ACCESS: Access = Access::Read;
    type Output = CompactionStatsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let schema = node.store.metadata.schema();
        Ok(Reply::Done(stats(&node.store.engine, &schema, node.maintenance.compactors)))
    }
}

/// Flushes memtables and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct Flush(pub TableSelection);

impl Command for Flush {
    const NAME: &str = "flush";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.0)?;
        for table in tables {
            node.maintenance.flush(Some(table.id)).await?;
        }
        Ok(Reply::Done(()))
    }
}

/// Runs a major compaction of each table, as a task.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Compact {
    /// The keyspace, or `None` for all keyspaces.
    pub keyspace: Option<String>,
    /// Tables in the keyspace. Empty selects all.
    pub tables: Vec<String>,
    /// Limits the compaction to SSTables that overlap the token range `(start, end]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<(i64, i64)>,
}

impl Command for Compact {
    const NAME: &str = "compact";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let selection =
            TableSelection { keyspace: self.keyspace.clone(), tables: self.tables.clone() };
        let tokens = self.tokens;
        let tables = resolve_selection(&node.store.metadata.schema(), &selection)?;
        spawn_task(node, "compact", selection.to_string(), |node, task| async move {
            compact_tables(&node, &tables, Goal::Merge(tokens), &task).await
        })
    }
}

/// The purpose of a requested compaction.
#[derive(Clone, Copy)]
enum Goal {
    /// Merge the SSTables that overlap a token range, or all of them.
    Merge(Option<(i64, i64)>),
    /// Remove deleted data, but keep time windows apart so that they still expire as a whole.
    CollectGarbage,
}

async fn compact_table(node: &ManagedServices, table: &Table, goal: Goal) -> Result<()> {
    let has_windows =
        matches!(table.engine_options().compaction.strategy, StrategyOptions::TimeWindow(_));
    let maintenance = &node.maintenance;
    match goal {
        Goal::Merge(tokens) => maintenance.compact(table.id, tokens).await?,
        Goal::CollectGarbage if has_windows => maintenance.compact_separately(table.id).await?,
        Goal::CollectGarbage => maintenance.compact(table.id, None).await?,
    }
    Ok(())
}

/// Flushes and compacts each table. Cancellation stops the current table's compactions.
async fn compact_tables(
    node: &ManagedServices,
    tables: &[Arc<Table>],
    goal: Goal,
    task: &Task,
) -> Result<()> {
    task.set_total(tables.len() as u64, "tables");
    for table in tables {
        begin_table(task, table)?;
        node.maintenance.flush(Some(table.id)).await?;
        let compaction = compact_table(node, table, goal);
        let Some(outcome) = task.unless_cancelled(compaction).await else {
            node.store.engine.stop_compactions(Some(table.id))?;
            return Err(AdminError::TablesSkipped);
        };
        outcome?;
        task.advance(1);
    }
    Ok(())
}

/// Removes deleted and overwritten data from each table, as a task. Tombstones are purged under the
/// same conditions as in any compaction.
#[derive(Debug, Serialize, Deserialize)]
pub struct GarbageCollect(pub TableSelection);

impl Command for GarbageCollect {
    const NAME: &str = "garbagecollect";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.0)?;
        spawn_task(node, "garbagecollect", self.0.to_string(), |node, task| async move {
            compact_tables(&node, &tables, Goal::CollectGarbage, &task).await
        })
    }
}

/// Pauses or resumes the automatic compaction of existing tables until the next restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetAutoCompaction {
    /// The tables.
    pub selection: TableSelection,
    /// Whether to resume it.
    pub enabled: bool,
}

impl Command for SetAutoCompaction {
    const NAME: &str = "setautocompaction";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        for table in resolve_selection(&node.store.metadata.schema(), &self.selection)? {
            node.maintenance.set_compaction_paused(table.id, !self.enabled)?;
        }
        tracing::info!(tables = %self.selection, enabled = self.enabled, "automatic compaction changed");
        Ok(Reply::Done(()))
    }
}

/// Whether a table is compacted automatically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoCompactionStatus {
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// False if an operator or the table's options have disabled automatic compaction.
    pub running: bool,
}

/// Returns an [`AutoCompactionStatus`] for each table.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusAutoCompaction(pub TableSelection);

impl Command for StatusAutoCompaction {
    const NAME: &str = "statusautocompaction";
    const ACCESS: Access = Access::Read;
    type Output = Vec<AutoCompactionStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut statuses = Vec::new();
        for table in resolve_selection(&node.store.metadata.schema(), &self.0)? {
            if let Some(running) = node.maintenance.compacts_automatically(table.id)? {
                let keyspace = table.keyspace.clone();
                statuses.push(AutoCompactionStatus {
                    keyspace,
                    table: table.name.clone(),
                    running,
                });
            }
        }
        Ok(Reply::Done(statuses))
    }
}

/// Compacts the given SSTables, grouped by table, and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompactFiles {
    /// SSTable paths or file names.
    pub files: Vec<String>,
}

impl Command for CompactFiles {
    const NAME: &str = "compactfiles";
    const ACCESS: Access = Access::Superuser;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        node.maintenance.compact_files(&self.files).await?;
        Ok(Reply::Done(()))
    }
}

/// Stops the running compactions and returns their number.
#[derive(Debug, Serialize, Deserialize)]
pub struct StopCompaction;

impl Command for StopCompaction {
    const NAME: &str = "stopcompaction";
    const ACCESS: Access = Access::Execute;
    type Output = usize;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let stopped = node.store.engine.stop_compactions(None)?;
        tracing::warn!(stopped, "compactions stopped; resuming in one minute");
        Ok(Reply::Done(stopped))
    }
}

/// Sets the compaction rate limit until the next reload or restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetCompactionThroughput {
    /// The limit; 0 is unlimited.
    pub bytes_per_second: u64,
}

impl Command for SetCompactionThroughput {
    const NAME: &str = "setcompactionthroughput";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "compaction.throughput", &self.bytes_per_second.to_string()).await?;
        tracing::info!(bytes_per_second = self.bytes_per_second, "compaction throughput changed");
        Ok(Reply::Done(()))
    }
}
