//! Compactions as an operator asks for them, watches them and stops them.

use std::collections::BTreeMap;

use cql_lite::types::text::print_uuid;
use helenus_storage::RunningCompaction;
use helenus_storage::compaction::Reason;
use helenus_storage::model::{TableId, Token};
use serde::{Deserialize, Serialize};

use super::commands::{LOOK_EVERY, unless_dropped};
use crate::Node;
use crate::views::task_id;
use helenus_common::error::{Error, Result};
use helenus_schema::Schema;

/// What is being compacted (`nodetool compactionstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CompactionStats {
    /// Compactions that there can be at a time.
    pub concurrent_compactors: u64,
    /// Bytes a second that all of them together may write; none: as many as they can.
    pub compaction_throughput: Option<u64>,
    /// Compactions that are waiting to be done, estimated, by `keyspace.table`.
    pub pending_tasks: BTreeMap<String, u64>,
    /// Since the start of the node.
    pub compactions_completed: u64,
    /// Those that failed; they are tried again.
    pub compactions_failed: u64,
    /// Those that somebody stopped.
    pub compactions_stopped: u64,
    /// Bytes of SSTables that they read.
    pub bytes_compacted: u64,
    /// Those that are being carried out.
    pub active: Vec<ActiveCompaction>,
}

/// A compaction that is being carried out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActiveCompaction {
    /// As in `system_views.sstable_tasks`.
    pub id: String,
    /// `compaction`, `major compaction`, `tombstone compaction` or `cleanup`.
    pub compaction_type: String,
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// How many SSTables are merged.
    pub sstables: u64,
    /// Bytes of them that are done, estimated.
    pub completed: u64,
    /// Bytes of them.
    pub total: u64,
    /// Seconds that it will take from now on, estimated; none if it has hardly begun.
    pub remaining_seconds: Option<f64>,
}

/// Cassandra's name for a compaction that runs for this reason.
pub(crate) fn kind(reason: Reason) -> &'static str {
    match reason {
        Reason::Tombstones => "tombstone compaction",
        Reason::Request => "major compaction",
        Reason::Discarded => "cleanup",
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
        let active = |one: RunningCompaction| {
            let table = schema.tables().get(&one.table)?;
            Some(ActiveCompaction {
                id: print_uuid(&task_id(&one)),
                compaction_type: kind(one.reason).to_owned(),
                keyspace: table.keyspace.clone(),
                table: table.name.clone(),
                sstables: one.sstables as u64,
                completed: one.bytes_done,
                total: one.bytes,
                remaining_seconds: one.left.map(|left| left.as_secs_f64()),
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

    /// Merges the SSTables of a table, or those with such tokens, and waits for it.
    pub(super) async fn compact_table(
        &self,
        table: TableId,
        tokens: Option<(i64, i64)>,
    ) -> Result<()> {
        let engine = self.engine();
        self.compacted(|| {
            unless_dropped(match tokens {
                None => engine.compact(table),
                Some((after, to)) => engine.compact_tokens(table, Token(after), Token(to)),
            })?;
            Ok(vec![table])
        })
        .await
    }

    /// Merges these SSTables, and waits for it.
    pub(super) async fn compact_files(&self, files: &[String]) -> Result<()> {
        self.compacted(|| Ok(self.engine().compact_files(files)?)).await
    }

    /// Waits for the compactions of tables that `ask` asks for.
    async fn compacted(&self, ask: impl FnOnce() -> Result<Vec<TableId>>) -> Result<()> {
        let (engine, runtime) = (self.engine(), self.world().runtime.as_ref());
        let before = engine.compactions_ended_early();
        let tables = ask()?;
        loop {
            let is_over = !tables.iter().any(|table| engine.is_compacting(*table));
            let now = engine.compactions_ended_early();
            for table in &tables {
                let (Some(before), Some(now)) = (before.get(table), now.get(table)) else {
                    continue;
                };
                if now.failed > before.failed {
                    return Err(Error::server("a compaction failed; the log says why"));
                }
                if now.stopped > before.stopped {
                    return Err(Error::server("the compaction was stopped"));
                }
            }
            if is_over {
                return Ok(());
            }
            self.check_running()?;
            runtime.sleep(LOOK_EVERY).await;
        }
    }

    pub(super) fn stop_compactions(&self) -> Result<usize> {
        let stopped = self.engine().stop_compactions(None)?;
        tracing::warn!(stopped, "compactions were stopped; they begin again after a minute");
        Ok(stopped)
    }
}
