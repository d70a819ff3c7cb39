//! Commands that flush and compact tables, and that inspect and control compactions.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_common::task::Task;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{ActiveCompaction, sstable_tasks};
use helenus_schema::{Schema, Table};
use helenus_storage::Engine;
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
            compact_tables(&node, &tables, tokens, &task).await
        })
    }
}

/// Runs a major compaction of each table. Cancellation stops the current table's compactions.
async fn compact_tables(
    node: &ManagedServices,
    tables: &[Arc<Table>],
    tokens: Option<(i64, i64)>,
    task: &Task,
) -> Result<()> {
    task.set_total(tables.len() as u64, "tables");
    for table in tables {
        begin_table(task, table)?;
        node.maintenance.flush(Some(table.id)).await?;
        let compaction = node.maintenance.compact(table.id, tokens);
        let Some(outcome) = task.unless_cancelled(compaction).await else {
            node.store.engine.stop_compactions(Some(table.id))?;
            return Err(AdminError::TablesSkipped);
        };
        outcome?;
        task.advance(1);
    }
    Ok(())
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

/// Sets the compaction rate limit until the next restart.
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
        change_setting(node, "compaction.throughput", &self.bytes_per_second.to_string())?;
        tracing::info!(bytes_per_second = self.bytes_per_second, "compaction throughput changed");
        Ok(Reply::Done(()))
    }
}
