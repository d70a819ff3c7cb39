//! A monitoring system that reads the virtual tables of every node during the faults.
//!
//! A stream or repair that has ended must keep its status. After the faults, every table must be
//! readable, and no stream or repair may be shown as running for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_platform::runtime::Runtime;

use super::Simulation;
use super::workload::{Inspector, WorkloadContext};
use crate::workload::locked;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The tables in `system_views` whose rows have an `id` and a `status`.
const ACTIVITY_TABLES: [&str; 3] = ["streaming", "repairs", "repair_sessions"];
const OTHER_TABLES: [&str; 9] = [
    "system.compaction_history",
    "system_views.snapshots",
    "system_views.pending_hints",
    "system_views.rows_per_read",
    "system_views.tombstones_per_read",
    "system_views.max_sstable_size",
    "system_views.internode_inbound",
    "system_views.internode_outbound",
    "system_views.cql_metrics",
];

/// The status of a node's streams and repairs, by table and id.
type Activities = BTreeMap<(&'static str, Vec<u8>), String>;

fn has_ended(status: &str) -> bool {
    matches!(status, "success" | "failure" | "skipped")
}

async fn read_tables(context: WorkloadContext, node: usize) -> Result<Activities, String> {
    let mut inspector = Inspector::connect(context, node).await?;
    for table in OTHER_TABLES {
        inspector.execute(&format!("SELECT * FROM {table}"), Consistency::One).await?;
    }
    let mut activities = Activities::new();
    for table in ACTIVITY_TABLES {
        let cql = format!("SELECT id, status FROM system_views.{table}");
        let rows = inspector.execute(&cql, Consistency::One).await?;
        for row in rows.iter() {
            let [Some(id), Some(status)] = row[..] else {
                return Err(format!("{cql} returned {row:?}"));
            };
            activities.insert((table, id.to_vec()), String::from_utf8_lossy(status).into_owned());
        }
    }
    Ok(activities)
}

async fn monitor(context: WorkloadContext, node: usize) {
    let mut previous = Activities::new();
    while !context.stop.load(Ordering::SeqCst) {
        context.runtime.sleep(POLL_INTERVAL).await;
        let Ok(current) = read_tables(context.clone(), node).await else { continue };
        for (activity, status) in &current {
            if let Some(earlier) = previous.get(activity)
                && has_ended(earlier)
                && earlier != status
            {
                let message = format!("node {node}: {activity:?} went from {earlier} to {status}");
                locked(&context.oracle).record_violation(message);
            }
        }
        previous = current;
    }
    context.active_clients.fetch_sub(1, Ordering::SeqCst);
}

impl Simulation {
    fn is_monitored(&self) -> bool {
        self.options.mix.is_some_and(|mix| mix.monitoring)
    }

    pub(super) fn start_monitoring(&self, context: &WorkloadContext) {
        if !self.is_monitored() {
            return;
        }
        for node in 0..context.nodes.len() {
            context.active_clients.fetch_add(1, Ordering::SeqCst);
            self.cluster.runtime.spawn("monitoring", Box::pin(monitor(context.clone(), node)));
        }
    }

    /// Checks that each stream and repair that a node shows now comes to an end.
    pub(super) fn check_virtual_tables(&self) -> Result<(), String> {
        if !self.is_monitored() {
            return Ok(());
        }
        for node in self.members() {
            let description = format!("the virtual tables of node {node}");
            let read = || read_tables(self.workload_context(), node);
            let shown: BTreeSet<_> = self.retry_until_ok(&description, read)?.into_keys().collect();
            self.retry_until_ok(&description, || {
                let (reading, shown) = (read(), shown.clone());
                async move {
                    for (activity, status) in reading.await? {
                        if shown.contains(&activity) && !has_ended(&status) {
                            return Err(format!("{activity:?} stays in the status {status}"));
                        }
                    }
                    Ok(())
                }
            })?;
            self.count("streams and repairs monitored", shown.len() as u64);
        }
        Ok(())
    }
}
