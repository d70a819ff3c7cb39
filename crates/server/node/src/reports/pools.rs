//! Task counts of the thread pools, named as in Cassandra.

use std::sync::atomic::Ordering::Relaxed;

use helenus_telemetry::Gauge;
use serde::{Deserialize, Serialize};

use super::tables::pending_compactions;
use crate::managed::ManagedServices;
use crate::replication::Replication;

/// Task counts for one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRow {
    /// The pool name.
    pub pool: String,
    /// Running tasks.
    pub active: u64,
    /// Queued tasks.
    pub pending: u64,
    /// Completed tasks.
    pub completed: u64,
    /// Clients currently blocked by backpressure.
    pub blocked: u64,
    /// Tasks rejected because of overload.
    pub all_time_blocked: u64,
}

/// Returns the task counts of every pool that the node runs.
pub fn pool_rows(node: &ManagedServices) -> Vec<PoolRow> {
    let store = &node.store;
    let engine = &store.engine;
    let metrics = engine.metrics();
    let tables = engine.tables();
    let stats = tables.iter().filter_map(|table| engine.statistics().table_stats(*table));
    let active_compactions =
        tables.iter().filter(|table| engine.compactions().is_compacting(**table)).count() as u64;
    let row = |pool: &str, active, pending, completed| PoolRow {
        pool: pool.to_owned(),
        active,
        pending,
        completed,
        blocked: 0,
        all_time_blocked: 0,
    };
    let mut pools = Vec::new();
    if node.readiness.is_listening() {
        let server = &node.server_metrics;
        let read = |gauge: &Gauge| u64::try_from(gauge.get()).unwrap_or(0);
        pools.push(PoolRow {
            blocked: read(&server.paused),
            all_time_blocked: server.overloaded.get(),
            ..row("Native-Transport-Requests", read(&server.deferred), 0, server.completed_total())
        });
    }
    for (name, pool) in store.workers.stats() {
        let name = match name {
            "disk" => "DiskReads",
            "scan" => "ScanDiskReads",
            "expensive" => "ExpensiveRequests",
            _ => "LongRequests",
        };
        pools.push(PoolRow {
            all_time_blocked: pool.rejected,
            ..row(name, pool.active, pool.pending as u64, pool.completed)
        });
    }
    let pending_flushes = stats.map(|stats| stats.pending_flushes()).sum();
    let active_flushes = u64::from(pending_flushes > 0);
    pools.push(row("MemtableFlush", active_flushes, pending_flushes, metrics.flushes.get()));
    let pending = pending_compactions(engine);
    pools.push(row("Compaction", active_compactions, pending, metrics.compactions.get()));
    if let Some(Replication { hints, range_movements, .. }) = node.replication.as_deref() {
        let pending = hints.report_backlog().values().map(|backlog| backlog.pending).sum();
        let delivered = hints.stats().delivered.load(Relaxed);
        let rejected = hints.stats().rejected.load(Relaxed);
        let hints = row("HintedHandoff", hints.in_flight(), pending, delivered);
        pools.push(PoolRow { all_time_blocked: rejected, ..hints });
        let remaining = range_movements.progress().unwrap_or_default().ranges_remaining();
        let active = u64::from(remaining > 0);
        let received = range_movements.stats().ranges_received.load(Relaxed);
        pools.push(row("Streaming", active, remaining - active, received));
    }
    pools
}
