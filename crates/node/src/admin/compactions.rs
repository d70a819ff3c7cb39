//! Admin commands that start, inspect and stop compactions.

use std::collections::BTreeMap;

use cql_lite::types::text::print_uuid;
use helenus_storage::RunningCompaction;
use helenus_storage::compaction::Reason;
use helenus_storage::model::{TableId, Token};
use serde::{Deserialize, Serialize};

use super::commands::{POLL_INTERVAL, unless_dropped};
use crate::Node;
use crate::virtual_tables::task_id;
use helenus_common::error::{Error, Result};
use helenus_schema::Schema;

/// Compaction statistics (`nodetool compactionstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CompactionStats {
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
    /// Compactions in progress.
    pub active: Vec<ActiveCompaction>,
}

/// A compaction in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActiveCompaction {
    /// The task id, as in `system_views.sstable_tasks`.
    pub id: String,
    /// `compaction`, `major compaction`, `tombstone compaction` or `cleanup`.
    pub compaction_type: String,
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// Number of input SSTables.
    pub sstables: u64,
    /// Estimated input bytes processed.
    pub completed: u64,
    /// Total input bytes.
    pub total: u64,
    /// Estimated time remaining, or `None` if it is too early to estimate.
    pub remaining_seconds: Option<f64>,
}

/// Returns Cassandra's compaction type name for `reason`.
pub(crate) fn compaction_type(reason: Reason) -> &'static str {
    match reason {
        Reason::Tombstones => "tombstone compaction",
        Reason::Request => "major compaction",
        Reason::Cleanup => "cleanup",
        _ => "compaction",
    }
}

impl Node {
    pub(super) fn compaction_stats(&self, schema: &Schema) -> CompactionStats {
        let (engine, metrics) = (self.engine(), self.engine().metrics());
        let pending = schema.tables().values().filter_map(|table| {
            let pending = engine.table_stats(table.id)?.compactions_pending;
            (pending > 0).then(|| (format!("{}.{}", table.keyspace, table.name), pending))
        });
        let active = |compaction: RunningCompaction| {
            let table = schema.tables().get(&compaction.table)?;
            Some(ActiveCompaction {
                id: print_uuid(&task_id(&compaction)),
                compaction_type: compaction_type(compaction.reason).to_owned(),
                keyspace: table.keyspace.clone(),
                table: table.name.clone(),
                sstables: compaction.sstables as u64,
                completed: compaction.bytes_done,
                total: compaction.bytes,
                remaining_seconds: compaction.remaining.map(|remaining| remaining.as_secs_f64()),
            })
        };
        CompactionStats {
            concurrent_compactors: self.compactors() as u64,
            compaction_throughput: Some(engine.compaction_rate()).filter(|rate| *rate > 0),
            pending_tasks: pending.collect(),
            compactions_completed: metrics.compactions.get(),
            compactions_failed: metrics.compaction_failures.get(),
            compactions_stopped: metrics.compactions_stopped.get(),
            bytes_compacted: metrics.compaction_bytes_read.get(),
            active: engine.running_compactions().into_iter().filter_map(active).collect(),
        }
    }

    /// Runs a major compaction of `table`, optionally limited to a token range, and waits for it.
    pub(super) async fn compact_table(
        &self,
        table: TableId,
        tokens: Option<(i64, i64)>,
    ) -> Result<()> {
        let engine = self.engine();
        self.await_compactions(|| {
            unless_dropped(match tokens {
                None => engine.compact(table),
                Some((after, to)) => engine.compact_tokens(table, Token(after), Token(to)),
            })?;
            Ok(vec![table])
        })
        .await
    }

    /// Compacts the given SSTables and waits for completion.
    pub(super) async fn compact_files(&self, files: &[String]) -> Result<()> {
        self.await_compactions(|| Ok(self.engine().compact_files(files)?)).await
    }

    /// Calls `submit` and waits for the compactions of the tables that it returns.
    async fn await_compactions(&self, submit: impl FnOnce() -> Result<Vec<TableId>>) -> Result<()> {
        let (engine, runtime) = (self.engine(), self.platform().runtime.as_ref());
        let before = engine.aborted_compactions();
        let tables = submit()?;
        loop {
            let is_done = !tables.iter().any(|table| engine.is_compacting(*table));
            let now = engine.aborted_compactions();
            for table in &tables {
                let (Some(before), Some(now)) = (before.get(table), now.get(table)) else {
                    continue;
                };
                if now.failed > before.failed {
                    return Err(Error::server("compaction failed; see the node's log"));
                }
                if now.stopped > before.stopped {
                    return Err(Error::server("the compaction was stopped"));
                }
            }
            if is_done {
                return Ok(());
            }
            self.check_running()?;
            runtime.sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn stop_compactions(&self) -> Result<usize> {
        let stopped = self.engine().stop_compactions(None)?;
        tracing::warn!(stopped, "compactions stopped; resuming in one minute");
        Ok(stopped)
    }
}
