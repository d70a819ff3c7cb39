//! Admin commands that inspect compactions and index builds.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::text::print_uuid;
use helenus_storage::compaction::Reason;
use helenus_storage::{Engine, RunningCompaction};
use serde::{Deserialize, Serialize};

use super::indexes::pending_build;
use helenus_schema::{Schema, Table};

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
    /// Compactions and index builds in progress.
    pub active: Vec<ActiveCompaction>,
}

/// A compaction or index build in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActiveCompaction {
    /// The task id, as in `system_views.sstable_tasks`.
    pub id: String,
    /// `compaction`, `major compaction`, `tombstone compaction`, `cleanup` or
    /// `secondary index build`.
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
fn compaction_type(reason: Reason) -> &'static str {
    match reason {
        Reason::Tombstones => "tombstone compaction",
        Reason::Manual => "major compaction",
        Reason::Cleanup => "cleanup",
        _ => "compaction",
    }
}

/// Returns the running compactions and the unfinished index builds, each with its binary task id,
/// which is stable while it runs.
pub(crate) fn sstable_tasks(engine: &Engine, schema: &Schema) -> Vec<([u8; 16], ActiveCompaction)> {
    let compaction = |compaction: RunningCompaction| {
        let table = schema.tables().get(&compaction.table)?;
        let id = timeuuid_at(compaction.started_at.saturating_mul(10), compaction.id.to_be_bytes());
        let task = ActiveCompaction {
            id: print_uuid(&id),
            compaction_type: compaction_type(compaction.reason).to_owned(),
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            sstables: compaction.sstables as u64,
            completed: compaction.bytes_done,
            total: compaction.bytes,
            remaining_seconds: compaction.remaining.map(|remaining| remaining.as_secs_f64()),
        };
        Some((id, task))
    };
    let index_build = |table: &Arc<Table>| {
        let status = pending_build(engine, table)?;
        // A build has no start time: it spans many jobs, and restarts.
        let id = timeuuid_at(0, u64::from(table.id.0).to_be_bytes());
        let task = ActiveCompaction {
            id: print_uuid(&id),
            compaction_type: "secondary index build".to_owned(),
            keyspace: table.keyspace.clone(),
            table: table.name.clone(),
            sstables: status.sstables as u64,
            completed: status.data_bytes_indexed,
            total: status.data_bytes,
            remaining_seconds: None,
        };
        Some((id, task))
    };
    let compactions = engine.running_compactions().into_iter().filter_map(compaction);
    compactions.chain(schema.tables().values().filter_map(index_build)).collect()
}

pub(super) fn stats(engine: &Engine, schema: &Schema, compactors: usize) -> CompactionStats {
    let metrics = engine.metrics();
    let pending = schema.tables().values().filter_map(|table| {
        let pending = engine.table_stats(table.id)?.compactions_pending;
        (pending > 0).then(|| (format!("{}.{}", table.keyspace, table.name), pending))
    });
    CompactionStats {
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
