//! Admin commands that inspect compactions.

use std::collections::BTreeMap;

use cql_lite::types::text::print_uuid;
use helenus_storage::compaction::Reason;
use helenus_storage::{Engine, RunningCompaction};
use serde::{Deserialize, Serialize};

use crate::virtual_tables::task_id;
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
        Reason::Manual => "major compaction",
        Reason::Cleanup => "cleanup",
        _ => "compaction",
    }
}

pub(super) fn stats(engine: &Engine, schema: &Schema, compactors: usize) -> CompactionStats {
    let metrics = engine.metrics();
    let pending = schema.tables().values().filter_map(|table| {
        let pending = engine.table_stats(table.id)?.compactions_pending;
        (pending > 0).then(|| (format!("{}.{}", table.keyspace, table.name), pending))
    });
    let to_active_compaction = |compaction: RunningCompaction| {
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
        concurrent_compactors: compactors as u64,
        compaction_throughput: Some(engine.compaction_rate()).filter(|rate| *rate > 0),
        pending_tasks: pending.collect(),
        compactions_completed: metrics.compactions.get(),
        compactions_failed: metrics.compaction_failures.get(),
        compactions_stopped: metrics.compactions_stopped.get(),
        bytes_compacted: metrics.compaction_bytes_read.get(),
        active: engine.running_compactions().into_iter().filter_map(to_active_compaction).collect(),
    }
}
